//! Multipart upload calls, over RDMA or HTTP.

use super::config::{CompleteOptions, PutDestination, PutOptions};
use super::error::{AttemptFailure, Error, unexpected_response};
use super::link::RequestGrants;
use super::objects::object_request;
use super::put::PutCall;
use super::results::{Completed, Stored};
use super::retry::{RetrySafety, RetryState};
use super::{Client, Route};
use tenfour_rdma::Frozen;
use tenfour_types::native::{NamedPart, Operation, PARTS_PER_MESSAGE_MAX, Response, ToGateway};
use tenfour_types::{ChecksumKind, Headers};

impl Client {
    /// Starts a multipart upload and returns its id. `checksum` holds the object's checksum
    /// algorithm and a flag, which is `true` for a full-object checksum and `false` for a composite
    /// one.
    pub async fn create_upload(
        &self,
        bucket: &str,
        key: &str,
        headers: &Headers,
        checksum: Option<(ChecksumKind, bool)>,
    ) -> Result<String, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::Safe);
        let attempt_once = |route| async move {
            match route {
                Route::Http(http) => http.create_upload(bucket, key, headers, checksum).await,
                Route::Rdma(link) => {
                    let operation = Operation::CreateUpload {
                        headers: headers.clone(),
                        checksum,
                    };
                    match self
                        .send_simple_request(&link, object_request(bucket, key, operation), true)
                        .await?
                        .0
                    {
                        Response::UploadCreated { upload } => Ok(upload),
                        _ => Err(unexpected_response()),
                    }
                }
            }
        };
        self.with_retries(&mut retry_state, attempt_once).await
    }

    /// Stores `body` as one part of a multipart upload. Part numbers run from 1 to 10,000.
    pub async fn upload_part(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
        part_number: u32,
        body: &Frozen,
        options: &PutOptions,
    ) -> Result<Stored, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::Safe);
        let put_call = PutCall {
            object_or_part: PutDestination::Part(upload_id, part_number),
            bucket,
            key,
            options,
        };
        Ok(self.put(&mut retry_state, put_call, body).await?.0)
    }

    /// Completes an upload from `parts`, which must be in ascending order of part number.
    pub async fn complete_upload(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
        parts: &[NamedPart],
        options: &CompleteOptions,
    ) -> Result<Completed, Error> {
        Ok(self
            .complete_upload_with_selector(bucket, key, upload_id, parts, options)
            .await?
            .0)
    }

    /// Like `complete_upload`, but also returns the new version's id, if the gateway reports one.
    /// To ask for that id, append a `VersionSelector` suffix to `bucket`, as in `photos?versions`.
    pub(super) async fn complete_upload_with_selector(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
        parts: &[NamedPart],
        options: &CompleteOptions,
    ) -> Result<(Completed, Option<String>), Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::Safe);
        let attempt_once = |route| async move {
            match route {
                Route::Http(http) => {
                    http.complete_upload(bucket, key, upload_id, parts, options)
                        .await
                }
                Route::Rdma(link) => {
                    let mut part_batches = parts.chunks(PARTS_PER_MESSAGE_MAX);
                    let operation = Operation::CompleteUpload {
                        upload: upload_id.to_owned(),
                        count: u32::try_from(parts.len()).unwrap_or(u32::MAX),
                        parts: part_batches.next().unwrap_or_default().to_vec(),
                        precondition: options.precondition.clone(),
                        checksum: options.checksum.clone(),
                        full_object: options.full_object,
                        size: options.size,
                    };
                    let mut call = link.register_call(RequestGrants::default()).await?;
                    call.send(object_request(bucket, key, operation)).await?;
                    for part_batch in part_batches {
                        let message = ToGateway::MoreParts {
                            request_id: call.request_id,
                            parts: part_batch.to_vec(),
                        };
                        call.send_followup(&message)
                            .await
                            .map_err(|_| AttemptFailure::connection_broken(false))?;
                    }
                    let reply = call.wait_for_reply(self.config().answer_deadline).await;
                    let reply = reply.map_err(|_| AttemptFailure::connection_broken(true))?;
                    let served = link.served(reply.node_transport);
                    let (etag, checksum, version) = match reply.result? {
                        Response::Completed { etag, checksum } => (etag, checksum, None),
                        Response::VersionCompleted {
                            etag,
                            checksum,
                            version,
                        } => (etag, checksum, version),
                        _ => return Err(unexpected_response()),
                    };
                    let completed = Completed {
                        etag,
                        checksum,
                        served,
                    };
                    Ok((completed, version))
                }
            }
        };
        self.with_retries(&mut retry_state, attempt_once).await
    }

    /// Aborts an upload and deletes its parts.
    pub async fn abort_upload(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
    ) -> Result<(), Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::Safe);
        let attempt_once = |route| async move {
            match route {
                Route::Http(http) => http.abort_upload(bucket, key, upload_id).await,
                Route::Rdma(link) => {
                    let upload = upload_id.to_owned();
                    let request = object_request(bucket, key, Operation::AbortUpload { upload });
                    self.send_simple_request(&link, request, true)
                        .await
                        .map(drop)
                }
            }
        };
        let result = self.with_retries(&mut retry_state, attempt_once).await;
        retry_state.ok_if_applied(result, "NoSuchUpload")
    }
}
