//! Uploads an object version's data to the bucket that it is replicated to (the destination). A
//! multipart version is uploaded with its original part boundaries, which preserves its ETag and
//! checksum.

use super::claim::Claim;
use super::destination::{DestinationBucket, VERSION_ID_HEADER};
use super::failure::ReplicationFailure;
use super::source::SourceBucket;
use crate::client::{Method, RemoteError, Request, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::Part;
use tenfour_metadata_client::api::index::replication::Task;
use tenfour_ops::checksum;
use tenfour_ops::transfer::ReadError;
use tenfour_types::xml::{element_text, has_complete_root};
use tenfour_types::{Checksum, Manifest, Scaled as _};
use tokio::time::{Instant, sleep, sleep_until};

/// Maximum number of parts of one version that are uploaded at once.
const PARTS_IN_FLIGHT_MAX: usize = 4;
/// Maximum number of attempts per part. Parts are retried so that a short outage does not restart a
/// large upload.
const PART_ATTEMPTS_MAX: u32 = 5;
/// Delay before the first retry of a part. It doubles with each further retry.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// A request fails if the destination neither accepts data nor responds for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct ReplicaUpload<'a> {
    pub(super) source: &'a SourceBucket,
    pub(super) destination_bucket: &'a DestinationBucket,
    pub(super) task: &'a Task,
    pub(super) manifest: &'a Manifest,
    /// The replica's metadata, tags, Object Lock and encryption settings, as request headers.
    pub(super) headers: Vec<(String, String)>,
}

/// Progress of a streamed request body, used to detect stalls and to report local read errors.
struct BodyProgress {
    last_chunk_at: Instant,
    read_error: Option<ReadError>,
}

impl ReplicaUpload<'_> {
    /// Sends the version with one PUT. Returns the version id that the destination responded with.
    pub(super) async fn send_single_put(&self) -> Result<Option<String>, ReplicationFailure> {
        let request = self.request_with_object_headers(Method::PUT);
        let request = match self.manifest.checksums.first() {
            // An empty multipart version has a composite checksum, which a PUT cannot carry.
            Some(checksum) if checksum.parts.is_some() && self.manifest.size == 0 => {
                request.header("content-md5", &BASE64.encode(Md5::digest(b"")))
            }
            checksum => with_checksum(
                request,
                checksum.filter(|checksum| checksum.parts.is_none()),
            ),
        };
        let response = self.send_range(request, 0, self.manifest.size).await?;
        Ok(response.header(VERSION_ID_HEADER).map(str::to_owned))
    }

    /// Sends the version as a multipart upload, after aborting any upload left by an earlier
    /// attempt. Returns the version id that the destination responded with.
    pub(super) async fn send_multipart(
        &self,
        claim: &Claim<'_>,
    ) -> Result<Option<String>, ReplicationFailure> {
        let attempt = self.task.claim.as_ref();
        if let Some(old_upload_id) = attempt.and_then(|attempt| attempt.upload_id.as_deref()) {
            self.abort_multipart_upload(old_upload_id).await;
        }
        let mut parts = self.source.list_parts(self.task, self.manifest).await?;
        parts.retain(|part| part.size > 0 || self.destination_bucket.keeps_version_identity());
        let mut request = self
            .request_with_object_headers(Method::POST)
            .query("uploads", "");
        if let Some(Checksum {
            kind,
            parts: part_count,
            ..
        }) = self.manifest.checksums.first()
        {
            let checksum_type = if part_count.is_some() {
                "COMPOSITE"
            } else {
                "FULL_OBJECT"
            };
            request = request
                .header(
                    "x-amz-checksum-algorithm",
                    &checksum::name(*kind).to_ascii_uppercase(),
                )
                .header("x-amz-checksum-type", checksum_type);
        }
        let upload_id = element_text(&request.send().await?.read_text().await?, "UploadId")
            .ok_or_else(|| {
                RemoteError::InvalidResponse(
                    "the CreateMultipartUpload response has no UploadId".to_owned(),
                )
            })?;
        let upload_future = async {
            claim.record_upload_id(&upload_id).await?;
            self.send_parts_and_complete(&upload_id, &parts).await
        };
        let result = upload_future.await;
        if result.is_err() {
            self.abort_multipart_upload(&upload_id).await;
        }
        result
    }

    async fn send_parts_and_complete(
        &self,
        upload_id: &str,
        parts: &[Part],
    ) -> Result<Option<String>, ReplicationFailure> {
        let mut part_uploads = Vec::new();
        let mut offset = 0;
        for part in parts {
            part_uploads.push(self.send_part(upload_id, part, offset).boxed());
            offset += part.size;
        }
        let part_uploads = futures::stream::iter(part_uploads).buffered(PARTS_IN_FLIGHT_MAX);
        let part_elements: Vec<String> = part_uploads.try_collect().await?;
        let request_xml = format!(
            "<CompleteMultipartUpload>{}</CompleteMultipartUpload>",
            part_elements.concat()
        );
        let mut request = self.request(Method::POST).query("uploadId", upload_id);
        if let Some(checksum) = self
            .manifest
            .checksums
            .first()
            .filter(|checksum| checksum.parts.is_none())
        {
            request =
                with_checksum(request, Some(checksum)).header("x-amz-checksum-type", "FULL_OBJECT");
        }
        let response = request.body(request_xml).send().await?;
        let version_id = response.header(VERSION_ID_HEADER).map(str::to_owned);
        // CompleteMultipartUpload can report an error in the body of a 200 response.
        let response_xml = response.read_text().await?;
        if !has_complete_root(&response_xml, "CompleteMultipartUploadResult") {
            let code = element_text(&response_xml, "Code").unwrap_or_default();
            if code == "PreconditionFailed" {
                return Err(ReplicationFailure::replica_rejected());
            }
            return Err(ReplicationFailure::Temporary(format!(
                "the replication destination failed to complete a multipart upload: error code {code:?}"
            )));
        }
        Ok(version_id)
    }

    /// Uploads one part, with retries. Returns its `<Part>` element for CompleteMultipartUpload.
    async fn send_part(
        &self,
        upload_id: &str,
        part: &Part,
        offset: u64,
    ) -> Result<String, ReplicationFailure> {
        let checksum_kind = self
            .manifest
            .checksums
            .first()
            .map(|checksum| checksum.kind);
        let checksum = part
            .checksums
            .iter()
            .find(|checksum| Some(checksum.kind) == checksum_kind);
        let mut attempt_number = 1;
        let response = loop {
            let request = self
                .request(Method::PUT)
                .query("uploadId", upload_id)
                .query("partNumber", &part.number.to_string());
            match self
                .send_range(with_checksum(request, checksum), offset, part.size)
                .await
            {
                Err(ReplicationFailure::Temporary(_)) if attempt_number < PART_ATTEMPTS_MAX => {}
                result => break result?,
            }
            sleep(FIRST_BACKOFF.scaled() * (1 << (attempt_number - 1))).await;
            attempt_number += 1;
        };
        let etag = response.header("etag").unwrap_or_default();
        let checksum_element = checksum.map_or_else(String::new, |checksum| {
            let name = checksum::name(checksum.kind).to_ascii_uppercase();
            let value = BASE64.encode(&checksum.value);
            format!("<Checksum{name}>{value}</Checksum{name}>")
        });
        let part_number = part.number;
        Ok(format!(
            "<Part><PartNumber>{part_number}</PartNumber><ETag>{etag}</ETag>{checksum_element}</Part>"
        ))
    }

    /// Aborts a multipart upload. A failure is only logged, because it merely wastes space at the
    /// destination.
    async fn abort_multipart_upload(&self, upload_id: &str) {
        let request = self.request(Method::DELETE).query("uploadId", upload_id);
        if let Err(error) = request.send().await {
            tracing::debug!(%error, upload_id, "failed to abort a replica's multipart upload");
        }
    }

    fn request(&self, method: Method) -> Request<'_> {
        self.destination_bucket
            .request(method, self.task.key.as_str())
    }

    fn request_with_object_headers(&self, method: Method) -> Request<'_> {
        let headers = self.headers.iter();
        headers.fold(self.request(method), |request, (name, value)| {
            request.header(name, value)
        })
    }

    /// Sends a request whose body is `size` bytes of the version's data, starting at `offset`.
    async fn send_range(
        &self,
        request: Request<'_>,
        offset: u64,
        size: u64,
    ) -> Result<Response, ReplicationFailure> {
        if size == 0 {
            return Ok(request.send().await?);
        }
        let (object, _permit) = self
            .source
            .open_decrypted_range(self.task, offset, size)
            .await?;
        let progress = Arc::new(Mutex::new(BodyProgress {
            last_chunk_at: Instant::now(),
            read_error: None,
        }));
        let chunks = futures::stream::unfold(
            (object.body, progress.clone()),
            |(mut body, progress)| async move {
                let chunk = body.next().await?;
                *progress.lock() = BodyProgress {
                    last_chunk_at: Instant::now(),
                    read_error: chunk.as_ref().err().cloned(),
                };
                Some((chunk, (body, progress)))
            },
        );
        let stall_deadline = || progress.lock().last_chunk_at + STALL_TIMEOUT;
        let wait_for_stall = async {
            while Instant::now() < stall_deadline() {
                sleep_until(stall_deadline()).await;
            }
        };
        let result = tokio::select! {
            result = request.streaming_body(size, chunks.fuse()).send() => result,
            () = wait_for_stall => Err(RemoteError::Unreachable("the upload made no progress for 120 s".to_owned())),
        };
        let read_error = progress.lock().read_error.take();
        result.map_err(|error| read_error.map_or_else(|| error.into(), ReplicationFailure::from))
    }
}

/// Adds a checksum header, so that the destination can verify the body. This is needed because the
/// request's signature does not cover a streamed body.
fn with_checksum<'a>(request: Request<'a>, checksum: Option<&Checksum>) -> Request<'a> {
    match checksum {
        Some(Checksum { kind, value, .. }) => {
            request.header(checksum::header(*kind), &BASE64.encode(value))
        }
        None => request,
    }
}
