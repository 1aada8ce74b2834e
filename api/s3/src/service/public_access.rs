//! Handlers for a bucket's public access block, which restricts public policies and ACLs.

use super::operations::{Operations, extract_access_request};
use super::settings::{DELETED_SETTING, parse_document, serialize_document};
use crate::errors::{HandlerResult, custom_rejection};
use s3s::dto::{
    DeletePublicAccessBlockInput, DeletePublicAccessBlockOutput, GetPublicAccessBlockInput,
    GetPublicAccessBlockOutput, PublicAccessBlockConfiguration, PutPublicAccessBlockInput,
    PutPublicAccessBlockOutput,
};
use s3s::{S3Request, S3Response};
use tenfour_ops::requester::PUBLIC_ACCESS_DOCUMENT;

impl Operations {
    pub(super) async fn on_get_public_access_block(
        &self,
        request: S3Request<GetPublicAccessBlockInput>,
    ) -> HandlerResult<GetPublicAccessBlockOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let configuration = match self
            .get_setting(&access_request, PUBLIC_ACCESS_DOCUMENT)
            .await?
            .as_deref()
        {
            Some(DELETED_SETTING) => {
                let message = "The public access block configuration was not found";
                return Err(custom_rejection(
                    "NoSuchPublicAccessBlockConfiguration",
                    404,
                    message,
                ));
            }
            Some(configuration_xml) => parse_document(configuration_xml)?,
            None => block_all_configuration(),
        };
        Ok(S3Response::new(GetPublicAccessBlockOutput {
            public_access_block_configuration: Some(configuration),
        }))
    }

    pub(super) async fn on_put_public_access_block(
        &self,
        request: S3Request<PutPublicAccessBlockInput>,
    ) -> HandlerResult<PutPublicAccessBlockOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let configuration = request.input.public_access_block_configuration;
        let default_to_false = |setting: Option<bool>| Some(setting == Some(true));
        let normalized_configuration = PublicAccessBlockConfiguration {
            block_public_acls: default_to_false(configuration.block_public_acls),
            block_public_policy: default_to_false(configuration.block_public_policy),
            ignore_public_acls: default_to_false(configuration.ignore_public_acls),
            restrict_public_buckets: default_to_false(configuration.restrict_public_buckets),
        };
        self.set_setting(
            &access_request,
            PUBLIC_ACCESS_DOCUMENT,
            Some(serialize_document(&normalized_configuration)?),
        )
        .await?;
        Ok(S3Response::new(PutPublicAccessBlockOutput::default()))
    }

    pub(super) async fn on_delete_public_access_block(
        &self,
        request: S3Request<DeletePublicAccessBlockInput>,
    ) -> HandlerResult<DeletePublicAccessBlockOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.set_setting(
            &access_request,
            PUBLIC_ACCESS_DOCUMENT,
            Some(DELETED_SETTING.to_owned()),
        )
        .await?;
        Ok(S3Response::new(DeletePublicAccessBlockOutput::default()))
    }
}

/// Returns the configuration that blocks all public access, which is the default for a new bucket.
fn block_all_configuration() -> PublicAccessBlockConfiguration {
    PublicAccessBlockConfiguration {
        block_public_acls: Some(true),
        block_public_policy: Some(true),
        ignore_public_acls: Some(true),
        restrict_public_buckets: Some(true),
    }
}
