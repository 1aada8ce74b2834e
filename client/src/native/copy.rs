//! Server-side copies, which only HTTP offers.

use super::Client;
use super::error::{Error, permanent_error};
use super::http::HttpClient;
use super::retry::{RetrySafety, RetryState};
use tenfour_types::Headers;

impl Client {
    /// Copies an object of at most 5 GiB within the cluster, with its metadata and tags. `source` is
    /// a bucket, a key and optionally a version id. `headers` may choose the copy's encryption,
    /// storage class and Object Lock settings.
    ///
    /// Fails with `NotImplemented` if the client has no HTTP address.
    pub async fn copy_object(
        &self,
        source: (&str, &str, Option<&str>),
        bucket: &str,
        key: &str,
        headers: &Headers,
    ) -> Result<(), Error> {
        let http = self.require_http("CopyObject")?;
        let safety = RetrySafety::safe_if(self.config().retry.overwrite);
        let mut retry_state = RetryState::new(self, safety);
        let attempt_once = |_| http.copy_object(source, bucket, key, headers);
        self.with_retries(&mut retry_state, attempt_once).await
    }

    pub(super) fn require_http(&self, operation: &str) -> Result<&HttpClient, Error> {
        self.inner.http_client.as_ref().ok_or_else(|| {
            let message = format!(
                "{operation} is available only over HTTP. Configure the client with the gateway's \
                 HTTP address."
            );
            permanent_error("NotImplemented", message)
        })
    }
}
