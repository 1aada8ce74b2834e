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
    Client, CompleteOptions, DeviceRegion, Error, Frozen, NamedPart, PutOptions, Stored,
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

/// The data to store, in host or GPU memory.
pub enum Body {
    Host(Frozen),
    Device(DeviceRegion),
}

impl Body {
    pub fn len(&self) -> usize {
        match self {
            Self::Host(bytes) => bytes.len(),
            Self::Device(region) => region.len(),
        }
    }

    /// Stores the body with a single PUT.
    pub async fn store(
        &self,
        client: &Client,
        (bucket, key): (&str, &str),
        options: &PutOptions,
    ) -> Result<(Stored, Option<String>), Error> {
        match self {
            Self::Host(bytes) => client.put_version(bucket, key, bytes, options).await,
            Self::Device(region) => client.put_from_device(bucket, key, region, options).await,
        }
    }
}

/// A multipart upload. It is created on the server only when `store` is called.
pub struct Upload<'a> {
    client: &'a Client,
    bucket: &'a str,
    key: &'a str,
    /// Set once the upload has been created.
    upload_id: OnceLock<String>,
}

impl<'a> Upload<'a> {
    pub fn new(client: &'a Client, bucket: &'a str, key: &'a str) -> Self {
        Self {
            client,
            bucket,
            key,
            upload_id: OnceLock::new(),
        }
    }

    /// Stores an object in parts of `part_bytes`, or in larger parts if there would otherwise be
    /// more than `PARTS_MAX`.
    pub async fn store(
        &self,
        body: &Body,
        options: &PutOptions,
        part_bytes: usize,
    ) -> Result<(Stored, Option<String>), Error> {
        let Self {
            client,
            bucket,
            key,
            ..
        } = *self;
        let upload_parts_future = self.create_and_upload_parts(
            body,
            options,
            part_bytes.max(body.len().div_ceil(PARTS_MAX as usize)),
        );
        let uploaded_parts = upload_parts_future.await.map_err(|error| match error {
            // Neither creating the upload nor uploading a part changes the object. Even if the
            // outcome of such a request is unknown, the object has definitely not been stored.
            Error::OutcomeUnknown => Error::Broken,
            error => error,
        })?;
        let complete_options = CompleteOptions {
            precondition: options.precondition.clone(),
            size: Some(body.len() as u64),
            ..CompleteOptions::default()
        };
        let upload_id = self.upload_id.get().ok_or(Error::Broken)?;
        let (completed_object, version_id) = client
            .complete_version(bucket, key, upload_id, &uploaded_parts, &complete_options)
            .await?;
        let checksums = completed_object.checksum.into_iter().collect();
        Ok((
            Stored {
                etag: completed_object.etag,
                checksums,
                served: completed_object.served,
            },
            version_id,
        ))
    }

    async fn create_and_upload_parts(
        &self,
        body: &Body,
        options: &PutOptions,
        part_bytes: usize,
    ) -> Result<Vec<NamedPart>, Error> {
        let Self {
            client,
            bucket,
            key,
            ..
        } = *self;
        let new_upload_id = client
            .create_upload(bucket, key, &options.headers, None)
            .await?;
        let upload_id = self.upload_id.get_or_init(|| new_upload_id);
        let part_options = PutOptions {
            mode: options.mode,
            ..PutOptions::default()
        };
        // The ETag of an object in parts is no MD5 of its data anyway.
        let client = &client.with_fast_etags();
        let part_options = &part_options;
        let upload_part = |(part_number, start): (u32, usize)| async move {
            let range = start..body.len().min(start + part_bytes);
            let stored_part = match body {
                Body::Host(bytes) => {
                    let part_data = bytes.slice(range).ok_or(Error::Broken)?;
                    client
                        .upload_part(
                            bucket,
                            key,
                            upload_id,
                            part_number,
                            &part_data,
                            part_options,
                        )
                        .await?
                }
                Body::Device(region) => {
                    let part_region = region.slice(range).ok_or(Error::Broken)?;
                    client
                        .upload_part_from_device(
                            bucket,
                            key,
                            upload_id,
                            part_number,
                            &part_region,
                            part_options,
                        )
                        .await?
                }
            };
            Ok(NamedPart {
                number: part_number,
                etag: stored_part.etag,
                checksum: None,
            })
        };
        let numbered_offsets = (1..).zip((0..body.len()).step_by(part_bytes));
        futures::stream::iter(numbered_offsets)
            .map(upload_part)
            .buffered(PARALLEL_PARTS)
            .try_collect()
            .await
    }

    /// Aborts the upload, if it was created, to free its parts.
    pub async fn abort(&self) -> Result<(), Error> {
        let Some(upload_id) = self.upload_id.get() else {
            return Ok(());
        };
        let abort_with_retries = async {
            while let Err(error) = self
                .client
                .abort_upload(self.bucket, self.key, upload_id)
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
