//! Handlers for a bucket's CORS configuration.

use super::operations::{Operations, extract_access_request};
use super::settings::{parse_document, serialize_document};
use crate::cors::{self, CORS_DOCUMENT_NAME};
use crate::errors::{HandlerResult, custom_rejection};
use s3s::dto::{
    CORSConfiguration, DeleteBucketCorsInput, DeleteBucketCorsOutput, GetBucketCorsInput,
    GetBucketCorsOutput, PutBucketCorsInput, PutBucketCorsOutput,
};
use s3s::{S3Request, S3Response};

/// Maximum size of a CORS configuration (the S3 limit).
const CORS_CONFIG_BYTES_MAX: usize = 64 << 10;

impl Operations {
    pub(super) async fn on_get_bucket_cors(
        &self,
        request: S3Request<GetBucketCorsInput>,
    ) -> HandlerResult<GetBucketCorsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let Some(cors_xml) = self
            .get_setting(&access_request, CORS_DOCUMENT_NAME)
            .await?
        else {
            let message = "The CORS configuration does not exist";
            return Err(custom_rejection("NoSuchCORSConfiguration", 404, message));
        };
        let CORSConfiguration { cors_rules } = parse_document(&cors_xml)?;
        Ok(S3Response::new(GetBucketCorsOutput {
            cors_rules: Some(cors_rules),
        }))
    }

    pub(super) async fn on_put_bucket_cors(
        &self,
        request: S3Request<PutBucketCorsInput>,
    ) -> HandlerResult<PutBucketCorsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let configuration = &request.input.cors_configuration;
        cors::validate_cors_config(configuration)?;
        let cors_xml = serialize_document(configuration)?;
        if cors_xml.len() > CORS_CONFIG_BYTES_MAX {
            let message = "The CORS configuration is larger than 64 KiB.";
            return Err(custom_rejection("InvalidRequest", 400, message));
        }
        self.set_setting(&access_request, CORS_DOCUMENT_NAME, Some(cors_xml))
            .await?;
        self.refresh_config_best_effort().await;
        Ok(S3Response::new(PutBucketCorsOutput::default()))
    }

    pub(super) async fn on_delete_bucket_cors(
        &self,
        request: S3Request<DeleteBucketCorsInput>,
    ) -> HandlerResult<DeleteBucketCorsOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        if self
            .remove_setting(&access_request, CORS_DOCUMENT_NAME)
            .await?
        {
            self.refresh_config_best_effort().await;
        }
        Ok(S3Response::new(DeleteBucketCorsOutput {}))
    }
}
