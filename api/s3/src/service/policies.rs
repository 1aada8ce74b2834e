//! Handlers for bucket policies, including GetBucketPolicyStatus.

use super::operations::{Operations, extract_access_request};
use crate::errors::{self, HandlerResult, Rejection};
use s3s::dto::{
    DeleteBucketPolicyInput, DeleteBucketPolicyOutput, GetBucketPolicyInput, GetBucketPolicyOutput,
    GetBucketPolicyStatusInput, GetBucketPolicyStatusOutput, PolicyStatus, PutBucketPolicyInput,
    PutBucketPolicyOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_access::Policy;
use tenfour_ops::buckets;
use tenfour_ops::requester::{POLICY_DOCUMENT, PublicAccessBlock, StoredPolicy, iam_directory};
use tenfour_ops::stored_acls;
use tenfour_ops::transfer::Authorize as _;

/// Maximum size of a bucket policy (the S3 limit).
const POLICY_BYTES_MAX: usize = 20 << 10;

impl Operations {
    /// Returns the policy text as it was submitted, except that the entries for renamed or deleted
    /// principals are updated.
    pub(super) async fn on_get_bucket_policy(
        &self,
        request: S3Request<GetBucketPolicyInput>,
    ) -> HandlerResult<GetBucketPolicyOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let no_policy_error = || {
            errors::rejection(
                S3ErrorCode::NoSuchBucketPolicy,
                "The bucket policy does not exist",
            )
        };
        let StoredPolicy {
            text,
            principal_ids,
        } = StoredPolicy::from_settings(&settings).ok_or_else(no_policy_error)?;
        let policy_text = iam_directory(&self.backend.config())
            .render_with_current_principals(text, &principal_ids);
        Ok(S3Response::new(GetBucketPolicyOutput {
            policy: Some(policy_text),
        }))
    }

    /// Reports whether the bucket's policy or ACL is public, regardless of its public access block.
    pub(super) async fn on_get_bucket_policy_status(
        &self,
        request: S3Request<GetBucketPolicyStatusInput>,
    ) -> HandlerResult<GetBucketPolicyStatusOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let config = self.backend.refresh_config().await?;
        let bucket = access_request.check(&config)?;
        let settings = config.bucket_settings(bucket.id);
        let policy = StoredPolicy::from_settings(&settings)
            .and_then(|stored_policy| stored_policy.parse().ok());
        let is_public = policy.is_some_and(|policy| policy.is_public())
            || stored_acls::bucket_acl(&bucket, &settings).is_public();
        let policy_status = Some(PolicyStatus {
            is_public: Some(is_public),
        });
        Ok(S3Response::new(GetBucketPolicyStatusOutput {
            policy_status,
        }))
    }

    /// Sets the bucket's policy. The policy is in effect on every gateway by the time the response
    /// is sent.
    pub(super) async fn on_put_bucket_policy(
        &self,
        request: S3Request<PutBucketPolicyInput>,
    ) -> HandlerResult<PutBucketPolicyOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        // Strip the byte order mark that some editors put at the start of a policy file.
        let policy_text = request
            .input
            .policy
            .trim_start_matches('\u{feff}')
            .to_owned();
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let policy = parse_policy(&policy_text, &request.input.bucket)?;
        let bind_result =
            iam_directory(&self.backend.config()).bind_bucket_policy_principals(&policy);
        let principal_ids = bind_result.map_err(|error| malformed_policy(error.to_string()))?;
        if policy.is_public() && PublicAccessBlock::from_settings(&settings).block_public_policy {
            let message = "Access Denied: the policy is public, and the bucket's public access block \
                 (BlockPublicPolicy) does not allow public policies.";
            return Err(errors::rejection(S3ErrorCode::AccessDenied, message));
        }
        let policy_document = StoredPolicy {
            text: &policy_text,
            principal_ids,
        }
        .to_document(self.backend.feature_level());
        self.set_setting(&access_request, POLICY_DOCUMENT, Some(policy_document))
            .await?;
        Ok(S3Response::new(PutBucketPolicyOutput {}))
    }

    pub(super) async fn on_delete_bucket_policy(
        &self,
        request: S3Request<DeleteBucketPolicyInput>,
    ) -> HandlerResult<DeleteBucketPolicyOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.remove_setting(&access_request, POLICY_DOCUMENT)
            .await?;
        Ok(S3Response::new(DeleteBucketPolicyOutput {}))
    }
}

fn malformed_policy(reason: impl Into<std::borrow::Cow<'static, str>>) -> Rejection {
    errors::rejection(S3ErrorCode::MalformedPolicy, reason)
}

/// Parses and validates a new policy for this bucket.
fn parse_policy(policy_text: &str, bucket: &str) -> Result<Policy, Rejection> {
    if policy_text.is_empty() {
        let message = "The request body must contain a policy.";
        return Err(errors::rejection(
            S3ErrorCode::MissingRequestBodyError,
            message,
        ));
    }
    if policy_text.len() > POLICY_BYTES_MAX {
        return Err(malformed_policy(
            "Policy exceeds the maximum allowed document size.",
        ));
    }
    let policy = Policy::parse_bucket(policy_text, bucket)
        .map_err(|error| malformed_policy(error.to_string()))?;
    policy
        .check_bucket_conditions()
        .map_err(|error| malformed_policy(error.to_string()))?;
    Ok(policy)
}
