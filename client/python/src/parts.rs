//! Multipart uploads. They store objects that are too large for one PUT. They also limit how much
//! data must be resent after a broken connection.
//!
//! Invariant: a failed upload is aborted before the call returns, because the program may be about
//! to exit. The upload is left behind only if no gateway responds within [`ABORT_TIMEOUT`], or if
//! the process is killed. Any S3 client can then abort it.
//!
//! An upload survives a gateway restart, because each request is retried until the client's retry
//! timeout expires.

use futures::{StreamExt as _, TryStreamExt as _};
use std::sync::OnceLock;
use std::time::Duration;
use tenfour_client::native::{
    Client, CompleteOptions, Error, Headers, NamedPart, PutMode, PutOptions, Source, Stored,
};
use tenfour_types::Scaled as _;
use tenfour_types::limits::PARTS_MAX;
use tokio::time::{sleep, timeout};

/// How long to keep retrying the abort of an upload. Long enough to outlast a gateway restart.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of parts of one object that are uploaded at the same time.
const PARALLEL_PARTS: usize = 4;
/// Delay between attempts to abort.
const ABORT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The destination of a PUT, and its multipart upload if it needs one.
pub struct Upload {
    client: Client,
    bucket: String,
    key: String,
    /// Set once the upload has been created.
    upload_id: OnceLock<String>,
}

/// Neither creating the upload nor uploading a part changes the object. Even if the outcome of such a
/// request is unknown, the object has definitely not been stored.
fn as_not_applied(error: Error) -> Error {
    match error {
        Error::OutcomeUnknown => Error::Broken,
        error => error,
    }
}

impl Upload {
    pub fn new(client: Client, bucket: String, key: String) -> Self {
        Self {
            client,
            bucket,
            key,
            upload_id: OnceLock::new(),
        }
    }

    /// Stores an object, in parts if it is larger than `part_bytes`. The parts are larger if there
    /// would otherwise be more than `PARTS_MAX`. Also returns the version id, if any.
    pub async fn store(
        &self,
        source: &Source,
        options: &PutOptions,
        part_bytes: usize,
    ) -> Result<(Stored, Option<String>), Error> {
        let Self {
            client,
            bucket,
            key,
            ..
        } = self;
        let size = match source {
            Source::Host(body) if body.len() > part_bytes => body.len(),
            Source::Device(region) if region.len() > part_bytes => region.len(),
            Source::Host(body) => return client.put_version(bucket, key, body, options).await,
            Source::Device(region) => {
                return client.put_from_device(bucket, key, region, options).await;
            }
        };
        let part_bytes = part_bytes.max(size.div_ceil(PARTS_MAX as usize));
        let put_part = |(number, start): (u32, usize)| async move {
            let range = start..size.min(start + part_bytes);
            let part = match source {
                Source::Host(body) => body.slice(range).map(Source::Host),
                Source::Device(region) => region.slice(range).map(Source::Device),
            };
            // The ETag of an object in parts is no MD5 of its data anyway.
            self.put_part(number, &part.ok_or(Error::Broken)?, options.mode, true)
                .await
        };
        let store_parts = async {
            self.create(&options.headers).await?;
            let parts: Vec<NamedPart> =
                futures::stream::iter((1..).zip((0..size).step_by(part_bytes)))
                    .map(put_part)
                    .buffered(PARALLEL_PARTS)
                    .try_collect()
                    .await?;
            let options = CompleteOptions {
                precondition: options.precondition.clone(),
                size: Some(size as u64),
                ..CompleteOptions::default()
            };
            self.complete(&parts, &options).await
        };
        let result = Box::pin(store_parts).await;
        if result.is_err() {
            // If the abort fails too, the original error is the more useful one.
            drop(self.abort().await);
        }
        result
    }

    pub async fn create(&self, headers: &Headers) -> Result<(), Error> {
        let result = self
            .client
            .create_upload(&self.bucket, &self.key, headers, None)
            .await;
        let upload_id = result.map_err(as_not_applied)?;
        self.upload_id.get_or_init(|| upload_id);
        Ok(())
    }

    pub async fn put_part(
        &self,
        number: u32,
        source: &Source,
        mode: PutMode,
        wants_fast_etag: bool,
    ) -> Result<NamedPart, Error> {
        let Self {
            client,
            bucket,
            key,
            ..
        } = self;
        let client = if wants_fast_etag {
            &client.with_fast_etags()
        } else {
            client
        };
        let id = self.upload_id.get().ok_or(Error::Broken)?;
        let options = &PutOptions {
            mode,
            ..PutOptions::default()
        };
        let result = match source {
            Source::Host(body) => {
                client
                    .upload_part(bucket, key, id, number, body, options)
                    .await
            }
            Source::Device(region) => {
                client
                    .upload_part_from_device(bucket, key, id, number, region, options)
                    .await
            }
        };
        Ok(NamedPart {
            number,
            etag: result.map_err(as_not_applied)?.etag,
            checksum: None,
        })
    }

    pub async fn complete(
        &self,
        parts: &[NamedPart],
        options: &CompleteOptions,
    ) -> Result<(Stored, Option<String>), Error> {
        let id = self.upload_id.get().ok_or(Error::Broken)?;
        let (completed, version_id) = self
            .client
            .complete_version(&self.bucket, &self.key, id, parts, options)
            .await?;
        let stored = Stored {
            etag: completed.etag,
            checksums: completed.checksum.into_iter().collect(),
            served: completed.served,
        };
        Ok((stored, version_id))
    }

    /// Aborts the upload, if it was created, to free its parts.
    pub async fn abort(&self) -> Result<(), Error> {
        let Some(upload_id) = self.upload_id.get() else {
            return Ok(());
        };
        let abort_with_retries = async {
            while let Err(error) = self
                .client
                .abort_upload(&self.bucket, &self.key, upload_id)
                .await
            {
                if !error.is_retryable() {
                    return Err(error);
                }
                sleep(ABORT_RETRY_DELAY).await;
            }
            Ok(())
        };
        timeout(ABORT_TIMEOUT.scaled(), abort_with_retries)
            .await
            .unwrap_or(Err(Error::Broken))
    }
}
