//! Handlers for a bucket's ownership controls, which determine who owns its objects and whether
//! ACLs are enabled.

use super::operations::{Operations, extract_access_request};
use super::settings::{DELETED_SETTING, malformed_xml};
use crate::errors::{self, HandlerResult, Rejection, custom_rejection};
use s3s::dto::{
    DeleteBucketOwnershipControlsInput, DeleteBucketOwnershipControlsOutput,
    GetBucketOwnershipControlsInput, GetBucketOwnershipControlsOutput, ObjectOwnership,
    OwnershipControls, OwnershipControlsRule, PutBucketOwnershipControlsInput,
    PutBucketOwnershipControlsOutput,
};
use s3s::{S3Request, S3Response};
use tenfour_access::acl_request::{AclError, Ownership};
use tenfour_ops::buckets;
use tenfour_ops::stored_acls::{OWNERSHIP_DOCUMENT, bucket_acl, ownership};
use tenfour_ops::transfer::Authorize as _;

/// Parses the `x-amz-object-ownership` header of CreateBucket.
pub(super) fn parse_ownership_header(
    header_value: Option<&str>,
) -> Result<Option<Ownership>, Rejection> {
    let invalid_header_error = || errors::invalid_argument("Invalid x-amz-object-ownership header");
    header_value
        .map(|header_value| Ownership::from_name(header_value).ok_or_else(invalid_header_error))
        .transpose()
}

impl Operations {
    pub(super) async fn on_get_bucket_ownership_controls(
        &self,
        request: S3Request<GetBucketOwnershipControlsInput>,
    ) -> HandlerResult<GetBucketOwnershipControlsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        if settings
            .documents
            .get(OWNERSHIP_DOCUMENT)
            .is_some_and(|text| text == DELETED_SETTING)
        {
            let message = "The bucket ownership controls were not found";
            return Err(custom_rejection(
                "OwnershipControlsNotFoundError",
                404,
                message,
            ));
        }
        let object_ownership = ObjectOwnership::from_static(ownership(&settings).name());
        let controls = OwnershipControls {
            rules: vec![OwnershipControlsRule { object_ownership }],
        };
        Ok(S3Response::new(GetBucketOwnershipControlsOutput {
            ownership_controls: Some(controls),
        }))
    }

    pub(super) async fn on_put_bucket_ownership_controls(
        &self,
        request: S3Request<PutBucketOwnershipControlsInput>,
    ) -> HandlerResult<PutBucketOwnershipControlsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let [OwnershipControlsRule { object_ownership }] =
            request.input.ownership_controls.rules.as_slice()
        else {
            return Err(malformed_xml(
                "ownership controls must have exactly one rule",
            ));
        };
        let new_ownership = Ownership::from_name(object_ownership.as_str());
        let new_ownership = new_ownership.ok_or_else(|| {
            malformed_xml(
                "ObjectOwnership must be BucketOwnerEnforced, BucketOwnerPreferred or ObjectWriter",
            )
        })?;
        if new_ownership == Ownership::BucketOwnerEnforced {
            let config = self.backend.refresh_config().await?;
            let bucket = access_request.check(&config)?;
            if !bucket_acl(&bucket, &config.bucket_settings(bucket.id)).is_private() {
                return Err(AclError::BucketOwnerEnforced.into());
            }
        }
        self.set_setting(
            &access_request,
            OWNERSHIP_DOCUMENT,
            Some(new_ownership.name().to_owned()),
        )
        .await?;
        Ok(S3Response::new(PutBucketOwnershipControlsOutput::default()))
    }

    pub(super) async fn on_delete_bucket_ownership_controls(
        &self,
        request: S3Request<DeleteBucketOwnershipControlsInput>,
    ) -> HandlerResult<DeleteBucketOwnershipControlsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.set_setting(
            &access_request,
            OWNERSHIP_DOCUMENT,
            Some(DELETED_SETTING.to_owned()),
        )
        .await?;
        Ok(S3Response::new(
            DeleteBucketOwnershipControlsOutput::default(),
        ))
    }
}
