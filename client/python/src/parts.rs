//! Objects that are stored in parts, because one PUT does not take them or the user wants to send less again when a connection breaks.
//!
//! Invariant: an upload that does not become an object is aborted before the caller goes on, who may be about to end the process. What is
//! left behind when no gateway answers for [`ABORT_TIMEOUT`], or when the process is killed, is any S3 client's to abort. No upload is given up
//! because a gateway restarts: each of its calls is made again for as long as the client has patience.

use std::sync::OnceLock;
use std::time::Duration;
use tenfour_client::native::{
    Client, CompleteOptions, DeviceRegion, Error, Frozen, NamedPart, PutOptions, Stored,
};
use tenfour_types::Scaled as _;
use tenfour_types::limits::PARTS_MAX;
use tokio::time::{sleep, timeout};

/// An upload is tried to be aborted for so long: a gateway may be started again meanwhile.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two of those tries.
const ABORT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// What is stored, wherever it lies.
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

    /// Stores all of it at once.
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

/// An object on its way in parts, if it goes in parts.
pub struct Upload<'a> {
    client: &'a Client,
    bucket: &'a str,
    key: &'a str,
    /// When it has begun.
    id: OnceLock<String>,
}

impl<'a> Upload<'a> {
    pub fn new(client: &'a Client, bucket: &'a str, key: &'a str) -> Self {
        Self { client, bucket, key, id: OnceLock::new() }
    }

    /// Stores an object in parts of at least so many bytes.
    pub async fn store(
        &self,
        body: &Body,
        options: &PutOptions,
        part_bytes: usize,
    ) -> Result<(Stored, Option<String>), Error> {
        let Self { client, bucket, key, .. } = *self;
        let parts = self.store_parts(body, options, part_bytes.max(body.len().div_ceil(PARTS_MAX as usize)));
        let parts = parts.await.map_err(|error| match error {
            // Of a part, or of the upload: the object is as it was.
            Error::OutcomeUnknown => Error::Broken,
            error => error,
        })?;
        let complete_options = CompleteOptions {
            precondition: options.precondition.clone(),
            size: Some(body.len() as u64),
            ..CompleteOptions::default()
        };
        let id = self.id.get().ok_or(Error::Broken)?;
        let (completed, version) =
            client.complete_version(bucket, key, id, &parts, &complete_options).await?;
        let checksums = completed.checksum.into_iter().collect();
        Ok((Stored { etag: completed.etag, checksums, served: completed.served }, version))
    }

    async fn store_parts(
        &self,
        body: &Body,
        options: &PutOptions,
        part_bytes: usize,
    ) -> Result<Vec<NamedPart>, Error> {
        let Self { client, bucket, key, .. } = *self;
        let id = client.create_upload(bucket, key, &options.headers, None).await?;
        let id = self.id.get_or_init(|| id);
        let part_options = PutOptions { mode: options.mode, ..PutOptions::default() };
        let mut parts = Vec::new();
        for (number, start) in (1..).zip((0..body.len()).step_by(part_bytes)) {
            let range = start..body.len().min(start + part_bytes);
            let stored = match body {
                Body::Host(bytes) => {
                    let part = bytes.slice(range).ok_or(Error::Broken)?;
                    client.upload_part(bucket, key, id, number, &part, &part_options).await?
                }
                Body::Device(region) => {
                    let part = region.slice(range).ok_or(Error::Broken)?;
                    client.upload_part_from_device(bucket, key, id, number, &part, &part_options).await?
                }
            };
            parts.push(NamedPart { number, etag: stored.etag, checksum: None });
        }
        Ok(parts)
    }

    /// Lets go of the parts of an upload that was given up.
    pub async fn abort(&self) -> Result<(), Error> {
        let Some(id) = self.id.get() else { return Ok(()) };
        let aborting = async {
            while let Err(error) = self.client.abort_upload(self.bucket, self.key, id).await {
                if !error.is_retryable() {
                    return Err(error);
                }
                sleep(ABORT_RETRY_DELAY).await;
            }
            Ok(())
        };
        timeout(ABORT_TIMEOUT.scaled(), aborting).await.unwrap_or(Err(Error::Broken))
    }
}
