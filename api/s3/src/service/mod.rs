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
            Box::pin(self.$handler($($argument,)? request))
        }
    )*};
}

#[async_trait::async_trait]
impl S3 for Operations {
    async fn list_buckets(
        &self,
        request: S3Request<dto::ListBucketsInput>,
    ) -> S3Result<S3Response<dto::ListBucketsOutput>> {
        self.on_list_buckets(request).await
    }
    async fn create_bucket(
        &self,
        request: S3Request<dto::CreateBucketInput>,
    ) -> S3Result<S3Response<dto::CreateBucketOutput>> {
        self.on_create_bucket(request).await
    }
    async fn head_bucket(
        &self,
        request: S3Request<dto::HeadBucketInput>,
    ) -> S3Result<S3Response<dto::HeadBucketOutput>> {
        self.on_head_bucket(request).await
    }
    async fn delete_bucket(
        &self,
        request: S3Request<dto::DeleteBucketInput>,
    ) -> S3Result<S3Response<dto::DeleteBucketOutput>> {
        self.on_delete_bucket(request).await
    }
    async fn get_bucket_location(
        &self,
        request: S3Request<dto::GetBucketLocationInput>,
    ) -> S3Result<S3Response<dto::GetBucketLocationOutput>> {
        self.on_get_bucket_location(request).await
    }
    async fn get_bucket_versioning(
        &self,
        request: S3Request<dto::GetBucketVersioningInput>,
    ) -> S3Result<S3Response<dto::GetBucketVersioningOutput>> {
        self.on_get_bucket_versioning(request).await
    }
    async fn put_bucket_versioning(
        &self,
        request: S3Request<dto::PutBucketVersioningInput>,
    ) -> S3Result<S3Response<dto::PutBucketVersioningOutput>> {
        self.on_put_bucket_versioning(request).await
    }
    async fn get_bucket_acl(
        &self,
        request: S3Request<dto::GetBucketAclInput>,
    ) -> S3Result<S3Response<dto::GetBucketAclOutput>> {
        self.on_get_bucket_acl(request).await
    }
    async fn get_object_acl(
        &self,
        request: S3Request<dto::GetObjectAclInput>,
    ) -> S3Result<S3Response<dto::GetObjectAclOutput>> {
        self.on_get_object_acl(request).await
    }
    async fn get_bucket_policy(
        &self,
        request: S3Request<dto::GetBucketPolicyInput>,
    ) -> S3Result<S3Response<dto::GetBucketPolicyOutput>> {
        self.on_get_bucket_policy(request).await
    }
    async fn get_bucket_lifecycle_configuration(
        &self,
        request: S3Request<dto::GetBucketLifecycleConfigurationInput>,
    ) -> S3Result<S3Response<dto::GetBucketLifecycleConfigurationOutput>> {
        self.on_get_bucket_lifecycle_configuration(request).await
    }
    async fn put_bucket_lifecycle_configuration(
        &self,
        request: S3Request<dto::PutBucketLifecycleConfigurationInput>,
    ) -> S3Result<S3Response<dto::PutBucketLifecycleConfigurationOutput>> {
        self.on_put_bucket_lifecycle_configuration(request).await
    }
    async fn delete_bucket_lifecycle(
        &self,
        request: S3Request<dto::DeleteBucketLifecycleInput>,
    ) -> S3Result<S3Response<dto::DeleteBucketLifecycleOutput>> {
        self.on_delete_bucket_lifecycle(request).await
    }
    async fn get_bucket_cors(
        &self,
        request: S3Request<dto::GetBucketCorsInput>,
    ) -> S3Result<S3Response<dto::GetBucketCorsOutput>> {
        self.on_get_bucket_cors(request).await
    }
    async fn get_bucket_notification_configuration(
        &self,
        request: S3Request<dto::GetBucketNotificationConfigurationInput>,
    ) -> S3Result<S3Response<dto::GetBucketNotificationConfigurationOutput>> {
        self.on_get_bucket_notification_configuration(request).await
    }
    async fn put_bucket_notification_configuration(
        &self,
        request: S3Request<dto::PutBucketNotificationConfigurationInput>,
    ) -> S3Result<S3Response<dto::PutBucketNotificationConfigurationOutput>> {
        self.on_put_bucket_notification_configuration(request).await
    }
    async fn list_objects(
        &self,
        request: S3Request<dto::ListObjectsInput>,
    ) -> S3Result<S3Response<dto::ListObjectsOutput>> {
        self.on_list_objects(request).await
    }
    async fn list_objects_v2(
        &self,
        request: S3Request<dto::ListObjectsV2Input>,
    ) -> S3Result<S3Response<dto::ListObjectsV2Output>> {
        self.on_list_objects_v2(request).await
    }
    async fn list_object_versions(
        &self,
        request: S3Request<dto::ListObjectVersionsInput>,
    ) -> S3Result<S3Response<dto::ListObjectVersionsOutput>> {
        self.on_list_object_versions(request).await
    }
    async fn list_multipart_uploads(
        &self,
        request: S3Request<dto::ListMultipartUploadsInput>,
    ) -> S3Result<S3Response<dto::ListMultipartUploadsOutput>> {
        self.on_list_multipart_uploads(request).await
    }
    async fn list_parts(
        &self,
        request: S3Request<dto::ListPartsInput>,
    ) -> S3Result<S3Response<dto::ListPartsOutput>> {
        self.on_list_parts(request).await
    }
    async fn put_object(
        &self,
        request: S3Request<dto::PutObjectInput>,
    ) -> S3Result<S3Response<dto::PutObjectOutput>> {
        self.on_put_object(request).await
    }
    async fn post_object(
        &self,
        request: S3Request<dto::PostObjectInput>,
    ) -> S3Result<S3Response<dto::PostObjectOutput>> {
        self.on_post_object(request).await
    }
    async fn get_object(
        &self,
        request: S3Request<dto::GetObjectInput>,
    ) -> S3Result<S3Response<dto::GetObjectOutput>> {
        self.on_get_object(request).await
    }
    async fn head_object(
        &self,
        request: S3Request<dto::HeadObjectInput>,
    ) -> S3Result<S3Response<dto::HeadObjectOutput>> {
        self.on_head_object(request).await
    }
    async fn get_object_attributes(
        &self,
        request: S3Request<dto::GetObjectAttributesInput>,
    ) -> S3Result<S3Response<dto::GetObjectAttributesOutput>> {
        self.on_get_object_attributes(request).await
    }
    async fn delete_object(
        &self,
        request: S3Request<dto::DeleteObjectInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectOutput>> {
        self.on_delete_object(request).await
    }
    async fn delete_objects(
        &self,
        request: S3Request<dto::DeleteObjectsInput>,
    ) -> S3Result<S3Response<dto::DeleteObjectsOutput>> {
        self.on_delete_objects(request).await
    }
    async fn copy_object(
        &self,
        request: S3Request<dto::CopyObjectInput>,
    ) -> S3Result<S3Response<dto::CopyObjectOutput>> {
        self.on_copy_object(request).await
    }
    async fn create_multipart_upload(
        &self,
        request: S3Request<dto::CreateMultipartUploadInput>,
    ) -> S3Result<S3Response<dto::CreateMultipartUploadOutput>> {
        self.on_create_multipart_upload(request).await
    }
    async fn upload_part(
        &self,
        request: S3Request<dto::UploadPartInput>,
    ) -> S3Result<S3Response<dto::UploadPartOutput>> {
        self.on_upload_part(request).await
    }
    async fn upload_part_copy(
        &self,
        request: S3Request<dto::UploadPartCopyInput>,
    ) -> S3Result<S3Response<dto::UploadPartCopyOutput>> {
        self.on_upload_part_copy(request).await
    }
    async fn complete_multipart_upload(
        &self,
        request: S3Request<dto::CompleteMultipartUploadInput>,
    ) -> S3Result<S3Response<dto::CompleteMultipartUploadOutput>> {
        self.on_complete_multipart_upload(request).await
    }
    async fn abort_multipart_upload(
        &self,
        request: S3Request<dto::AbortMultipartUploadInput>,
    ) -> S3Result<S3Response<dto::AbortMultipartUploadOutput>> {
        self.on_abort_multipart_upload(request).await
    }
    operations! {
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
