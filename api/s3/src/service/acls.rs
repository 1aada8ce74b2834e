//! Access control lists of buckets and objects: get and put.

use super::operations::{Operations, owner, wants};
use super::translate;
use crate::errors::{self, Refusal, custom, s3};
use crate::request::headers::asked_acl;
use hyper::HeaderMap;
use s3s::dto::{
    self, AccessControlPolicy, GetBucketAclInput, GetBucketAclOutput, GetObjectAclInput, GetObjectAclOutput,
    Owner, PutBucketAclInput, PutBucketAclOutput, PutObjectAclInput, PutObjectAclOutput, Type,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_access::Acl;
use tenfour_access::acl::{Grant, Grantee, Permission};
use tenfour_access::acl_request::{AclError, Asked, grantee};
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_ops::reading::open;
use tenfour_ops::requester::Wants;
use tenfour_ops::stored_acls::{ACL, of_bucket, of_object};
use tenfour_ops::transfer::{Authorise as _, Wanted};
use tenfour_ops::{acls, amend, buckets};
use tenfour_types::Headers;

impl Operations {
    pub(super) async fn on_get_bucket_acl(
        &self,
        request: S3Request<GetBucketAclInput>,
    ) -> S3Result<S3Response<GetBucketAclOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let config = self.backend.refresh_config().await.map_err(s3)?;
        let bucket = wants.check(&config).map_err(s3)?;
        let list = of_bucket(&bucket, &config.settings_of(bucket.id));
        let (owner, grants) = self.told(&list);
        Ok(S3Response::new(GetBucketAclOutput { owner: Some(owner), grants: Some(grants) }))
    }

    pub(super) async fn on_put_bucket_acl(
        &self,
        request: S3Request<PutBucketAclInput>,
    ) -> S3Result<S3Response<PutBucketAclOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let (asked, named) = asked(&request.headers, request.input.access_control_policy).map_err(s3)?;
        let list = acls::for_bucket(&*self.backend, &wants, &asked).await.map_err(s3)?;
        stays(named.as_deref(), &list).map_err(s3)?;
        let change = BucketChange::Document { name: ACL.to_owned(), text: list.to_text() };
        buckets::change(&*self.backend, &wants, change).await.map_err(s3)?;
        Ok(S3Response::new(PutBucketAclOutput::default()))
    }

    pub(super) async fn on_get_object_acl(
        &self,
        request: S3Request<GetObjectAclInput>,
    ) -> S3Result<S3Response<GetObjectAclOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let key = translate::key(&request.input.key).map_err(s3)?;
        let version = translate::version(request.input.version_id.as_deref()).map_err(s3)?;
        let reading = open(&*self.backend, &wants, &key, version, Wanted::Head).await.map_err(s3)?;
        let bucket = wants.bucket_now(&*self.backend).await.map_err(s3)?;
        let settings = self.backend.config().settings_of(bucket.id);
        let (owner, grants) = self.told(&of_object(&bucket, &settings, &reading.attributes));
        Ok(S3Response::new(GetObjectAclOutput {
            owner: Some(owner),
            grants: Some(grants),
            ..GetObjectAclOutput::default()
        }))
    }

    pub(super) async fn on_put_object_acl(
        &self,
        request: S3Request<PutObjectAclInput>,
    ) -> S3Result<S3Response<PutObjectAclOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let key = translate::key(&request.input.key).map_err(s3)?;
        let version = translate::version(request.input.version_id.as_deref()).map_err(s3)?;
        let (asked, named) = asked(&request.headers, request.input.access_control_policy).map_err(s3)?;
        let reading = open(&*self.backend, &wants, &key, version, Wanted::Head).await.map_err(s3)?;
        let list = acls::for_object(&*self.backend, &wants, &asked, &reading.attributes).await.map_err(s3)?;
        stays(named.as_deref(), &list).map_err(s3)?;
        let change = AttributeChange::Grants(list.to_text());
        amend::version(&*self.backend, &wants, &key, version, change).await.map_err(s3)?;
        Ok(S3Response::new(PutObjectAclOutput::default()))
    }

    /// Puts the list that a request asks for among the headers of the object that it stores.
    pub(super) async fn give_acl(
        &self,
        wants: &Wants,
        sent: &HeaderMap,
        headers: &mut Headers,
    ) -> S3Result<()> {
        let asked = asked_acl(sent).map_err(s3)?;
        acls::admit(&*self.backend, wants, &asked, headers).await.map_err(s3)
    }

    /// A list as answers have it: its owner, and its grants.
    fn told(&self, list: &Acl) -> (Owner, Vec<dto::Grant>) {
        let config = self.backend.config();
        let user = |id: &str| owner(id, config.users.get(id).map_or("", |user| user.display_name.as_str()));
        let grant = |grant: &Grant| {
            let (kind, user, uri) = match &grant.grantee {
                Grantee::User(id) => (Type::CANONICAL_USER, Some(user(id)), None),
                Grantee::Group(group) => (Type::GROUP, None, Some(group.uri().to_owned())),
            };
            let (id, display_name) = user.map_or((None, None), |user| (user.id, user.display_name));
            let type_ = Type::from_static(kind);
            dto::Grant {
                grantee: Some(dto::Grantee { type_, id, display_name, email_address: None, uri }),
                permission: Some(dto::Permission::from_static(grant.permission.name())),
            }
        };
        (user(&list.owner), list.grants.iter().map(grant).collect())
    }
}

/// What a request asks for, in its headers or its document, and whom that names as the owner.
fn asked(
    headers: &HeaderMap,
    document: Option<AccessControlPolicy>,
) -> Result<(Asked, Option<String>), Refusal> {
    match (asked_acl(headers)?, document) {
        (Asked::Nothing, None) => {
            Err(custom("MissingSecurityHeader", 400, "Your request was missing a required header"))
        }
        (Asked::Nothing, Some(AccessControlPolicy { grants, owner })) => {
            let owner = owner.and_then(|owner| owner.id).ok_or(AclError::Malformed)?;
            let grants = grants.unwrap_or_default().into_iter().map(read).collect::<Result<_, _>>()?;
            Ok((Asked::grants(grants)?, Some(owner)))
        }
        (asked, None) => Ok((asked, None)),
        (_, Some(_)) => Err(custom("UnexpectedContent", 400, "This request does not support content")),
    }
}

fn read(given: dto::Grant) -> Result<Grant, AclError> {
    let given_to = given.grantee.ok_or(AclError::Malformed)?;
    let named = [("id", given_to.id), ("uri", given_to.uri), ("emailAddress", given_to.email_address)];
    let mut named = named.into_iter().filter_map(|(kind, value)| Some((kind, value?)));
    let (Some((kind, value)), None) = (named.next(), named.next()) else { return Err(AclError::Malformed) };
    let permission = given.permission.and_then(|permission| Permission::named(permission.as_str()));
    Ok(Grant { grantee: grantee(kind, &value)?, permission: permission.ok_or(AclError::Malformed)? })
}

/// Refuses a document that names another owner: nothing changes hands so.
fn stays(named: Option<&str>, list: &Acl) -> Result<(), Refusal> {
    match named {
        Some(named) if named != list.owner => {
            Err(errors::refusal(S3ErrorCode::AccessDenied, "Access Denied: the ACL names another owner."))
        }
        _ => Ok(()),
    }
}
