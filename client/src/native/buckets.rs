//! Creates, lists and deletes buckets.
//!
//! Over RDMA, each of these operations is sent as an object operation (PUT, LIST or DELETE) with the
//! bucket as its target.

use super::config::ListOptions;
use super::error::{AttemptFailure, Error, permanent_error, unexpected_response};
use super::http::HttpClient;
use super::link::{Link, RequestEvent};
use super::objects::object_request;
use super::results::Bucket;
use super::retry::{RetrySafety, RetryState};
use super::{Client, Route};
use std::sync::Arc;
use tenfour_types::BucketName;
use tenfour_types::native::{
    Content, Entry, Operation, Precondition, Response, TransferMode, suffixes,
};

/// Returns whether `failure` means that the gateway is too old to support bucket operations over
/// RDMA. Such a gateway rejects them with `InvalidBucketName` even if the name is valid. `bucket`
/// is empty for ListBuckets.
fn is_unsupported_by_gateway(bucket: &str, failure: &AttemptFailure) -> bool {
    failure.error.code() == Some("InvalidBucketName")
        && (bucket.is_empty() || BucketName::new(bucket).is_ok())
}

impl Client {
    /// Returns the HTTP client if `failure` only means that the gateway is too old.
    fn bucket_fallback(
        &self,
        bucket: &str,
        failure: AttemptFailure,
    ) -> Result<&HttpClient, AttemptFailure> {
        let message = "The gateway runs an older release that does not support bucket operations over RDMA. \
             Upgrade the gateway, or configure the client with the gateway's HTTP address.";
        match &self.inner.http_client {
            _ if !is_unsupported_by_gateway(bucket, &failure) => Err(failure),
            Some(http) => Ok(http),
            None => Err(permanent_error("NotImplemented", message.to_owned()).into()),
        }
    }

    /// Creates a bucket owned by this user; succeeds if the user already owns it.
    pub async fn create_bucket(&self, bucket: &str) -> Result<(), Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::Safe);
        let attempt_once = |route| async move {
            let http = match route {
                Route::Http(http) => http,
                Route::Rdma(link) => {
                    let transfer_mode = TransferMode::Pull(Vec::new());
                    let empty_body_digest = *blake3::hash(&[]).as_bytes();
                    let content = Content {
                        size: 0,
                        digest: empty_body_digest,
                        md5: None,
                        checksum: None,
                        checksum_kind: None,
                        mode: transfer_mode,
                    };
                    let operation = Operation::Put {
                        headers: Default::default(),
                        precondition: Precondition::None,
                        content,
                    };
                    match self.send_bucket_request(&link, bucket, operation).await {
                        Ok(Response::Stored { .. }) => return Ok(()),
                        Ok(_) => return Err(unexpected_response()),
                        Err(failure) => self.bucket_fallback(bucket, failure)?,
                    }
                }
            };
            http.create_bucket(bucket).await
        };
        match self.with_retries(&mut retry_state, attempt_once).await {
            Err(Error::Refused(rejection)) if rejection.code == "BucketAlreadyOwnedByYou" => Ok(()),
            result => retry_state.ok_if_applied(result, "BucketAlreadyOwnedByYou"),
        }
    }

    /// Deletes an empty bucket, along with its incomplete multipart uploads.
    pub async fn delete_bucket(&self, bucket: &str) -> Result<(), Error> {
        let is_retry_safe = self.config().retry.overwrite;
        let mut retry_state = RetryState::new(self, RetrySafety::safe_if(is_retry_safe));
        let attempt_once = |route| async move {
            let http = match route {
                Route::Http(http) => http,
                Route::Rdma(link) => {
                    let operation = Operation::Delete {
                        precondition: Precondition::None,
                    };
                    match self.send_bucket_request(&link, bucket, operation).await {
                        Ok(Response::Deleted) => return Ok(()),
                        Ok(_) => return Err(unexpected_response()),
                        Err(failure) => self.bucket_fallback(bucket, failure)?,
                    }
                }
            };
            http.delete_bucket(bucket).await
        };
        let result = self.with_retries(&mut retry_state, attempt_once).await;
        retry_state.ok_if_applied(result, "NoSuchBucket")
    }

    /// Returns the buckets visible to this user, sorted by name.
    pub async fn list_buckets(&self) -> Result<Vec<Bucket>, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        let attempt_once = |route| async move {
            let http = match route {
                Route::Http(http) => http,
                Route::Rdma(link) => match self.list_buckets_over_rdma(&link).await {
                    Ok(buckets) => return Ok(buckets),
                    Err(failure) => self.bucket_fallback("", failure)?,
                },
            };
            http.list_buckets().await
        };
        self.with_retries(&mut retry_state, attempt_once).await
    }

    async fn send_bucket_request(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        operation: Operation,
    ) -> Result<Response, AttemptFailure> {
        let request = object_request(&suffixes::encode_bucket_field(bucket), "", operation);
        Ok(self.send_simple_request(link, request, true).await?.0)
    }

    async fn list_buckets_over_rdma(
        &self,
        link: &Arc<Link>,
    ) -> Result<Vec<Bucket>, AttemptFailure> {
        let mut buckets = Vec::new();
        let options = ListOptions {
            most: u64::MAX,
            ..ListOptions::default()
        };
        let on_event = &mut |event| {
            let RequestEvent::ObjectEntries(entries) = event else {
                return None;
            };
            let entry_count = entries.len();
            buckets.extend(entries.into_iter().filter_map(|entry| match entry {
                Entry::Object {
                    key, modified_ms, ..
                } => Some(Bucket {
                    name: key,
                    created_ms: modified_ms,
                }),
                Entry::CommonPrefix(_) => None,
            }));
            Some(entry_count)
        };
        self.stream_listing_over_rdma(link, &suffixes::encode_bucket_field(""), &options, on_event)
            .await?;
        Ok(buckets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_by_old_gateway_is_not_mistaken_for_invalid_name() {
        let failure_with_code =
            |code: &str| AttemptFailure::from(permanent_error(code, String::new()));
        assert!(is_unsupported_by_gateway(
            "photos",
            &failure_with_code("InvalidBucketName")
        ));
        assert!(is_unsupported_by_gateway(
            "",
            &failure_with_code("InvalidBucketName")
        ));
        assert!(!is_unsupported_by_gateway(
            "No_Bucket",
            &failure_with_code("InvalidBucketName")
        ));
        assert!(!is_unsupported_by_gateway(
            "photos",
            &failure_with_code("NoSuchBucket")
        ));
    }
}
