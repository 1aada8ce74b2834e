//! Decides whether a bucket's policy and ACL allow access logs to be written into it.

use super::base_context;
use super::bucket_policies::ParsedBucketPolicy;
use crate::actions::PUT_OBJECT;
use crate::condition_keys;
use crate::stored_acls;
use tenfour_access::acl::AclResource;
use tenfour_access::{ACCOUNT_ID, Principal, Request, matching_statements};
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::{BucketName, ObjectKey};

/// Whether a bucket allows the service principal `logging.s3.amazonaws.com` to write an access log
/// object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogDeliveryDecision {
    /// The bucket's policy or ACL allows the write.
    Granted,
    /// The bucket's policy denies the write, or cannot be parsed.
    Denied,
    /// The bucket's policy and ACL neither allow nor deny the write.
    Unspecified,
}

impl LogDeliveryDecision {
    /// Decides whether the access logs of `source_bucket` may be written to `key` in
    /// `target_bucket`.
    pub fn evaluate(
        config: &Config,
        source_bucket: &BucketName,
        target_bucket: &Bucket,
        key: &ObjectKey,
    ) -> Self {
        let settings = config.bucket_settings(target_bucket.id);
        let parsed_policy = ParsedBucketPolicy::for_bucket(&target_bucket.name, &settings);
        if parsed_policy
            .as_ref()
            .is_some_and(|parsed| parsed.policy.is_none())
        {
            return Self::Denied;
        }
        let mut context = base_context();
        context.add("aws:SourceArn", format!("arn:aws:s3:::{source_bucket}"));
        context.add("aws:SourceAccount", ACCOUNT_ID);
        context.add("aws:SecureTransport", "true");
        context.add("s3:x-amz-acl", "bucket-owner-full-control");
        for (name, value) in condition_keys::from_operation("PutObject") {
            context.add(&name, value);
        }
        let principal = Principal::log_delivery();
        let resource = format!("arn:aws:s3:::{}/{}", target_bucket.name, key.as_str());
        let request = Request {
            principal: &principal,
            action: PUT_OBJECT,
            resource: &resource,
            context: &context,
        };
        let matched_statements = matching_statements(
            parsed_policy
                .as_ref()
                .and_then(|parsed| parsed.policy.as_ref()),
            &request,
        );
        let acl_allow_reason = stored_acls::bucket_acl(target_bucket, &settings).allow_reason(
            AclResource::Bucket,
            (&principal, None),
            PUT_OBJECT,
            true,
        );
        if matched_statements
            .iter()
            .any(|statement| !statement.is_allow)
        {
            Self::Denied
        } else if acl_allow_reason.is_some() || !matched_statements.is_empty() {
            Self::Granted
        } else {
            Self::Unspecified
        }
    }
}
