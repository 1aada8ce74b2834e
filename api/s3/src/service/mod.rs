//! Implements the `S3` trait of the S3 library (s3s), by delegating each operation to a handler in
//! a submodule. For operations that are not listed here, s3s responds with 501 Not Implemented.

mod acls;
mod attributes;
mod buckets;
pub mod bundle;
mod cors;
mod encryption;
mod forms;
mod lifecycle;
mod lifecycle_rules;
mod listings;
mod logging;
mod notification;
mod objects;
mod operations;
mod ownership;
mod policies;
mod public_access;
mod rdma_body;
pub mod rdma_control;
mod reads;
mod replication;
mod retention;
mod settings;
mod tagging;
pub mod translate;
mod uploads;
mod versioning;

use crate::errors::ErrorResponse;
use futures::future::BoxFuture;
pub use operations::Operations;
use s3s::dto;
use s3s::{S3, S3Request, S3Response, S3Result};

/// Defines one `S3` trait method for each line of the form `name = handler(argument): Input ->
/// Output`. The method calls `handler` with the optional `argument` and the request.
///
/// `async_trait` cannot see inside a macro call, so each method has the boxed-future signature that
/// `async_trait` would generate.
macro_rules! operations {
    ($($name:ident = $handler:ident($($argument:expr)?): $input:ident -> $output:ident;)*) => {$(
        fn $name<'this, 'response>(
            &'this self,
            request: S3Request<dto::$input>,
        ) -> BoxFuture<'response, S3Result<S3Response<dto::$output>>>
        where
            'this: 'response,
            Self: 'response,
        {
            Box::pin(async move {
                let result = self.$handler($($argument,)? request).await;
                result.map_err(|error| ErrorResponse::from(error).0)
            })
        }
    )*};
}

impl S3 for Operations {
    operations! {
        list_buckets = on_list_buckets(): ListBucketsInput -> ListBucketsOutput;
        create_bucket = on_create_bucket(): CreateBucketInput -> CreateBucketOutput;
        head_bucket = on_head_bucket(): HeadBucketInput -> HeadBucketOutput;
        delete_bucket = on_delete_bucket(): DeleteBucketInput -> DeleteBucketOutput;
        get_bucket_location = on_get_bucket_location(): GetBucketLocationInput -> GetBucketLocationOutput;
        get_bucket_versioning = on_get_bucket_versioning(): GetBucketVersioningInput -> GetBucketVersioningOutput;
        put_bucket_versioning = on_put_bucket_versioning(): PutBucketVersioningInput -> PutBucketVersioningOutput;
        get_bucket_acl = on_get_bucket_acl(): GetBucketAclInput -> GetBucketAclOutput;
        get_object_acl = on_get_object_acl(): GetObjectAclInput -> GetObjectAclOutput;
        get_bucket_policy = on_get_bucket_policy(): GetBucketPolicyInput -> GetBucketPolicyOutput;
        get_bucket_lifecycle_configuration = on_get_bucket_lifecycle_configuration(): GetBucketLifecycleConfigurationInput -> GetBucketLifecycleConfigurationOutput;
        put_bucket_lifecycle_configuration = on_put_bucket_lifecycle_configuration(): PutBucketLifecycleConfigurationInput -> PutBucketLifecycleConfigurationOutput;
        delete_bucket_lifecycle = on_delete_bucket_lifecycle(): DeleteBucketLifecycleInput -> DeleteBucketLifecycleOutput;
        get_bucket_cors = on_get_bucket_cors(): GetBucketCorsInput -> GetBucketCorsOutput;
        get_bucket_notification_configuration = on_get_bucket_notification_configuration(): GetBucketNotificationConfigurationInput -> GetBucketNotificationConfigurationOutput;
        put_bucket_notification_configuration = on_put_bucket_notification_configuration(): PutBucketNotificationConfigurationInput -> PutBucketNotificationConfigurationOutput;
        list_objects = on_list_objects(): ListObjectsInput -> ListObjectsOutput;
        list_objects_v2 = on_list_objects_v2(): ListObjectsV2Input -> ListObjectsV2Output;
        list_object_versions = on_list_object_versions(): ListObjectVersionsInput -> ListObjectVersionsOutput;
        list_multipart_uploads = on_list_multipart_uploads(): ListMultipartUploadsInput -> ListMultipartUploadsOutput;
        list_parts = on_list_parts(): ListPartsInput -> ListPartsOutput;
        put_object = on_put_object(): PutObjectInput -> PutObjectOutput;
        post_object = on_post_object(): PostObjectInput -> PostObjectOutput;
        get_object = on_get_object(): GetObjectInput -> GetObjectOutput;
        head_object = on_head_object(): HeadObjectInput -> HeadObjectOutput;
        get_object_attributes = on_get_object_attributes(): GetObjectAttributesInput -> GetObjectAttributesOutput;
        delete_object = on_delete_object(): DeleteObjectInput -> DeleteObjectOutput;
        delete_objects = on_delete_objects(): DeleteObjectsInput -> DeleteObjectsOutput;
        copy_object = on_copy_object(): CopyObjectInput -> CopyObjectOutput;
        create_multipart_upload = on_create_multipart_upload(): CreateMultipartUploadInput -> CreateMultipartUploadOutput;
        upload_part = on_upload_part(): UploadPartInput -> UploadPartOutput;
        upload_part_copy = on_upload_part_copy(): UploadPartCopyInput -> UploadPartCopyOutput;
        complete_multipart_upload = on_complete_multipart_upload(): CompleteMultipartUploadInput -> CompleteMultipartUploadOutput;
        abort_multipart_upload = on_abort_multipart_upload(): AbortMultipartUploadInput -> AbortMultipartUploadOutput;
        get_object_tagging = on_get_object_tagging(): GetObjectTaggingInput -> GetObjectTaggingOutput;
        put_object_tagging = on_put_object_tagging(): PutObjectTaggingInput -> PutObjectTaggingOutput;
        delete_object_tagging = on_delete_object_tagging(): DeleteObjectTaggingInput -> DeleteObjectTaggingOutput;
        get_bucket_tagging = on_get_bucket_tagging(): GetBucketTaggingInput -> GetBucketTaggingOutput;
        put_bucket_tagging = on_put_bucket_tagging(): PutBucketTaggingInput -> PutBucketTaggingOutput;
        delete_bucket_tagging = on_delete_bucket_tagging(): DeleteBucketTaggingInput -> DeleteBucketTaggingOutput;
        get_object_lock_configuration = on_get_object_lock_configuration(): GetObjectLockConfigurationInput -> GetObjectLockConfigurationOutput;
        put_object_lock_configuration = on_put_object_lock_configuration(): PutObjectLockConfigurationInput -> PutObjectLockConfigurationOutput;
        get_object_retention = on_get_object_retention(): GetObjectRetentionInput -> GetObjectRetentionOutput;
        put_object_retention = on_put_object_retention(): PutObjectRetentionInput -> PutObjectRetentionOutput;
        get_object_legal_hold = on_get_object_legal_hold(): GetObjectLegalHoldInput -> GetObjectLegalHoldOutput;
        put_object_legal_hold = on_put_object_legal_hold(): PutObjectLegalHoldInput -> PutObjectLegalHoldOutput;
        get_bucket_accelerate_configuration = on_get_bucket_accelerate_configuration(): GetBucketAccelerateConfigurationInput -> GetBucketAccelerateConfigurationOutput;
        put_bucket_accelerate_configuration = on_put_bucket_accelerate_configuration(): PutBucketAccelerateConfigurationInput -> PutBucketAccelerateConfigurationOutput;
        get_bucket_request_payment = on_get_bucket_request_payment(): GetBucketRequestPaymentInput -> GetBucketRequestPaymentOutput;
        put_bucket_request_payment = on_put_bucket_request_payment(): PutBucketRequestPaymentInput -> PutBucketRequestPaymentOutput;
        get_bucket_ownership_controls = on_get_bucket_ownership_controls(): GetBucketOwnershipControlsInput -> GetBucketOwnershipControlsOutput;
        put_bucket_ownership_controls = on_put_bucket_ownership_controls(): PutBucketOwnershipControlsInput -> PutBucketOwnershipControlsOutput;
        delete_bucket_ownership_controls = on_delete_bucket_ownership_controls(): DeleteBucketOwnershipControlsInput -> DeleteBucketOwnershipControlsOutput;
        put_bucket_acl = on_put_bucket_acl(): PutBucketAclInput -> PutBucketAclOutput;
        put_object_acl = on_put_object_acl(): PutObjectAclInput -> PutObjectAclOutput;
        get_public_access_block = on_get_public_access_block(): GetPublicAccessBlockInput -> GetPublicAccessBlockOutput;
        put_public_access_block = on_put_public_access_block(): PutPublicAccessBlockInput -> PutPublicAccessBlockOutput;
        delete_public_access_block = on_delete_public_access_block(): DeletePublicAccessBlockInput -> DeletePublicAccessBlockOutput;
        put_bucket_cors = on_put_bucket_cors(): PutBucketCorsInput -> PutBucketCorsOutput;
        delete_bucket_cors = on_delete_bucket_cors(): DeleteBucketCorsInput -> DeleteBucketCorsOutput;
        put_bucket_logging = on_put_bucket_logging(): PutBucketLoggingInput -> PutBucketLoggingOutput;
        get_bucket_logging = on_get_bucket_logging(): GetBucketLoggingInput -> GetBucketLoggingOutput;
        get_bucket_policy_status = on_get_bucket_policy_status(): GetBucketPolicyStatusInput -> GetBucketPolicyStatusOutput;
        put_bucket_policy = on_put_bucket_policy(): PutBucketPolicyInput -> PutBucketPolicyOutput;
        delete_bucket_policy = on_delete_bucket_policy(): DeleteBucketPolicyInput -> DeleteBucketPolicyOutput;
        get_bucket_encryption = on_get_bucket_encryption(): GetBucketEncryptionInput -> GetBucketEncryptionOutput;
        put_bucket_encryption = on_put_bucket_encryption(): PutBucketEncryptionInput -> PutBucketEncryptionOutput;
        delete_bucket_encryption = on_delete_bucket_encryption(): DeleteBucketEncryptionInput -> DeleteBucketEncryptionOutput;
        get_bucket_website = error_response(settings::NO_SUCH_WEBSITE_ERROR): GetBucketWebsiteInput -> GetBucketWebsiteOutput;
        put_bucket_website = error_response(settings::WEBSITES_UNSUPPORTED_ERROR): PutBucketWebsiteInput -> PutBucketWebsiteOutput;
        delete_bucket_website = empty_response(): DeleteBucketWebsiteInput -> DeleteBucketWebsiteOutput;
        get_bucket_replication = on_get_bucket_replication(): GetBucketReplicationInput -> GetBucketReplicationOutput;
        put_bucket_replication = on_put_bucket_replication(): PutBucketReplicationInput -> PutBucketReplicationOutput;
        delete_bucket_replication = on_delete_bucket_replication(): DeleteBucketReplicationInput -> DeleteBucketReplicationOutput;
        list_bucket_analytics_configurations = empty_response(): ListBucketAnalyticsConfigurationsInput -> ListBucketAnalyticsConfigurationsOutput;
        get_bucket_analytics_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): GetBucketAnalyticsConfigurationInput -> GetBucketAnalyticsConfigurationOutput;
        put_bucket_analytics_configuration = error_response(settings::ANALYTICS_UNSUPPORTED_ERROR): PutBucketAnalyticsConfigurationInput -> PutBucketAnalyticsConfigurationOutput;
        delete_bucket_analytics_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): DeleteBucketAnalyticsConfigurationInput -> DeleteBucketAnalyticsConfigurationOutput;
        list_bucket_intelligent_tiering_configurations = empty_response(): ListBucketIntelligentTieringConfigurationsInput -> ListBucketIntelligentTieringConfigurationsOutput;
        get_bucket_intelligent_tiering_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): GetBucketIntelligentTieringConfigurationInput -> GetBucketIntelligentTieringConfigurationOutput;
        put_bucket_intelligent_tiering_configuration = error_response(settings::ANALYTICS_UNSUPPORTED_ERROR): PutBucketIntelligentTieringConfigurationInput -> PutBucketIntelligentTieringConfigurationOutput;
        delete_bucket_intelligent_tiering_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): DeleteBucketIntelligentTieringConfigurationInput -> DeleteBucketIntelligentTieringConfigurationOutput;
        list_bucket_inventory_configurations = empty_response(): ListBucketInventoryConfigurationsInput -> ListBucketInventoryConfigurationsOutput;
        get_bucket_inventory_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): GetBucketInventoryConfigurationInput -> GetBucketInventoryConfigurationOutput;
        put_bucket_inventory_configuration = error_response(settings::ANALYTICS_UNSUPPORTED_ERROR): PutBucketInventoryConfigurationInput -> PutBucketInventoryConfigurationOutput;
        delete_bucket_inventory_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): DeleteBucketInventoryConfigurationInput -> DeleteBucketInventoryConfigurationOutput;
        list_bucket_metrics_configurations = empty_response(): ListBucketMetricsConfigurationsInput -> ListBucketMetricsConfigurationsOutput;
        get_bucket_metrics_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): GetBucketMetricsConfigurationInput -> GetBucketMetricsConfigurationOutput;
        put_bucket_metrics_configuration = error_response(settings::ANALYTICS_UNSUPPORTED_ERROR): PutBucketMetricsConfigurationInput -> PutBucketMetricsConfigurationOutput;
        delete_bucket_metrics_configuration = error_response(settings::NO_SUCH_CONFIGURATION_ERROR): DeleteBucketMetricsConfigurationInput -> DeleteBucketMetricsConfigurationOutput;
    }
}
