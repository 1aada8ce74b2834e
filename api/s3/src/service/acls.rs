//! Handlers for getting and setting bucket and object ACLs.

use super::operations::{Operations, extract_access_request};
use super::translate;
use crate::errors::{self, HandlerResult, Rejection, custom_rejection};
use crate::request::headers::requested_acl;
use hyper::HeaderMap;
use s3s::dto::{
    self, AccessControlPolicy, GetBucketAclInput, GetBucketAclOutput, GetObjectAclInput,
    GetObjectAclOutput, Owner, PutBucketAclInput, PutBucketAclOutput, PutObjectAclInput,
    PutObjectAclOutput, Type,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_access::Acl;
use tenfour_access::acl::{Grant, Grantee, Permission};
use tenfour_access::acl_request::{AclError, RequestedAcl, parse_grantee};
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_ops::reading::open;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::stored_acls::{ACL_DOCUMENT, bucket_acl, object_acl};
use tenfour_ops::transfer::{Authorize as _, ReadRange};
use tenfour_ops::{acls, amend};
use tenfour_types::Headers;

impl Operations {
    pub(super) async fn on_get_bucket_acl(
        &self,
        request: S3Request<GetBucketAclInput>,
    ) -> HandlerResult<GetBucketAclOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let config = self.backend.refresh_config().await?;
        let bucket = access_request.check(&config)?;
        let acl = bucket_acl(&bucket, &config.bucket_settings(bucket.id));
        let (owner, grants) = self.acl_to_dto(&acl);
        Ok(S3Response::new(GetBucketAclOutput {
            owner: Some(owner),
            grants: Some(grants),
        }))
    }

    pub(super) async fn on_put_bucket_acl(
        &self,
        request: S3Request<PutBucketAclInput>,
    ) -> HandlerResult<PutBucketAclOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let (acl_request, requested_owner_id) =
            parse_acl_and_owner(&request.headers, request.input.access_control_policy)?;
        let acl = acls::resolve_bucket_acl(&*self.backend, &access_request, &acl_request).await?;
        check_owner_unchanged(requested_owner_id.as_deref(), &acl)?;
        self.set_setting(&access_request, ACL_DOCUMENT, acl.encode_grants())
            .await?;
        Ok(S3Response::new(PutBucketAclOutput::default()))
    }

    pub(super) async fn on_get_object_acl(
        &self,
        request: S3Request<GetObjectAclInput>,
    ) -> HandlerResult<GetObjectAclOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let input = &request.input;
        let object = self
            .head_version(&access_request, &input.key, input.version_id.as_deref())
            .await?;
        let bucket = access_request
            .authorize_with_refresh(&*self.backend)
            .await?;
        let settings = self.backend.config().bucket_settings(bucket.id);
        let (owner, grants) = self.acl_to_dto(&object_acl(&bucket, &settings, &object.attributes));
        Ok(S3Response::new(GetObjectAclOutput {
            owner: Some(owner),
            grants: Some(grants),
            ..GetObjectAclOutput::default()
        }))
    }

    pub(super) async fn on_put_object_acl(
        &self,
        request: S3Request<PutObjectAclInput>,
    ) -> HandlerResult<PutObjectAclOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let key = translate::parse_key(&request.input.key)?;
        let version_id = translate::parse_version_id(request.input.version_id.as_deref())?;
        let (acl_request, requested_owner_id) =
            parse_acl_and_owner(&request.headers, request.input.access_control_policy)?;
        let object = open(
            &*self.backend,
            &access_request,
            &key,
            version_id,
            ReadRange::Head,
        )
        .await?;
        let acl = acls::resolve_object_acl(
            &*self.backend,
            &access_request,
            &acl_request,
            &object.attributes,
        )
        .await?;
        check_owner_unchanged(requested_owner_id.as_deref(), &acl)?;
        let attribute_change = AttributeChange::Grants(acl.encode_grants());
        amend::change_attributes(
            &*self.backend,
            &access_request,
            &key,
            version_id,
            attribute_change,
        )
        .await?;
        Ok(S3Response::new(PutObjectAclOutput::default()))
    }

    /// Adds the ACL that the request specifies to `stored_headers`, which will be saved with the
    /// new object.
    pub(super) async fn add_acl_to_stored_headers(
        &self,
        access_request: &AccessRequest,
        request_headers: &HeaderMap,
        stored_headers: &mut Headers,
    ) -> Result<(), Rejection> {
        let acl_request = requested_acl(request_headers)?;
        acls::apply_new_object_acl(&*self.backend, access_request, &acl_request, stored_headers)
            .await
    }

    /// Converts an ACL to the `Owner` and `Grants` elements of a response.
    fn acl_to_dto(&self, acl: &Acl) -> (Owner, Vec<dto::Grant>) {
        let grant_to_dto = |grant: &Grant| {
            let (grantee_type, user, uri) = match &grant.grantee {
                Grantee::User(user_id) => {
                    (Type::CANONICAL_USER, Some(self.user_dto(user_id)), None)
                }
                Grantee::Group(group) => (Type::GROUP, None, Some(group.uri().to_owned())),
            };
            let (id, display_name) = user.map_or((None, None), |user| (user.id, user.display_name));
            let type_ = Type::from_static(grantee_type);
            dto::Grant {
                grantee: Some(dto::Grantee {
                    type_,
                    id,
                    display_name,
                    email_address: None,
                    uri,
                }),
                permission: Some(dto::Permission::from_static(grant.permission.name())),
            }
        };
        (
            self.user_dto(&acl.owner_id),
            acl.grants.iter().map(grant_to_dto).collect(),
        )
    }
}

/// Parses the requested ACL from the headers or the XML body. If the ACL is in the body, also
/// returns the body's owner id.
fn parse_acl_and_owner(
    headers: &HeaderMap,
    body_acl: Option<AccessControlPolicy>,
) -> Result<(RequestedAcl, Option<String>), Rejection> {
    match (requested_acl(headers)?, body_acl) {
        (RequestedAcl::Unspecified, None) => Err(custom_rejection(
            "MissingSecurityHeader",
            400,
            "Your request was missing a required header",
        )),
        (RequestedAcl::Unspecified, Some(AccessControlPolicy { grants, owner })) => {
            let owner_id = owner
                .and_then(|owner| owner.id)
                .ok_or(AclError::Malformed)?;
            let grants = grants
                .unwrap_or_default()
                .into_iter()
                .map(parse_grant)
                .collect::<Result<_, _>>()?;
            Ok((RequestedAcl::from_grants(grants)?, Some(owner_id)))
        }
        (header_acl, None) => Ok((header_acl, None)),
        (_, Some(_)) => Err(custom_rejection(
            "UnexpectedContent",
            400,
            "This request does not support content",
        )),
    }
}

fn parse_grant(dto_grant: dto::Grant) -> Result<Grant, AclError> {
    let dto_grantee = dto_grant.grantee.ok_or(AclError::Malformed)?;
    let grantee_identifiers = [
        ("id", dto_grantee.id),
        ("uri", dto_grantee.uri),
        ("emailAddress", dto_grantee.email_address),
    ];
    let mut grantee_identifiers = grantee_identifiers
        .into_iter()
        .filter_map(|(kind, value)| Some((kind, value?)));
    let (Some((identifier_kind, identifier)), None) =
        (grantee_identifiers.next(), grantee_identifiers.next())
    else {
        return Err(AclError::Malformed);
    };
    let permission = dto_grant
        .permission
        .and_then(|permission| Permission::from_name(permission.as_str()));
    Ok(Grant {
        grantee: parse_grantee(identifier_kind, &identifier)?,
        permission: permission.ok_or(AclError::Malformed)?,
    })
}

/// Rejects an ACL that names a different owner, since an ACL cannot transfer ownership.
fn check_owner_unchanged(requested_owner_id: Option<&str>, acl: &Acl) -> Result<(), Rejection> {
    match requested_owner_id {
        Some(requested_owner_id) if requested_owner_id != acl.owner_id => Err(errors::rejection(
            S3ErrorCode::AccessDenied,
            "Access Denied: the Owner in the ACL is not the current owner. An ACL cannot transfer ownership.",
        )),
        _ => Ok(()),
    }
}
