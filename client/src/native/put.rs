//! Uploads objects and parts. Over RDMA, the body is transferred in one of three modes:
//!
//! - inline: it is sent together with the request;
//! - push: the client writes it to the gateway with RDMA WRITEs;
//! - pull: the gateway fetches it with RDMA READs.

use super::config::{PutDestination, PutMode, PutOptions};
use super::error::{AttemptFailure, Error, permanent_error, unexpected_response};
use super::link::{Call, GRANT_BYTES_MAX, GRANT_TTL, Link, Reply, RequestEvent, RequestGrants};
use super::objects::object_request;
use super::results::Stored;
use super::retry::{RetrySafety, RetryState};
use super::{Client, Route};
use std::sync::Arc;
use tenfour_rdma::{Frozen, GrantError, LeaseError};
use tenfour_types::append::{OFFSET_HEADER, WRITER_HEADER};
use tenfour_types::limits::PUT_BYTES_MAX;
use tenfour_types::native::request::RequestOptions;
use tenfour_types::native::{
    Capabilities, Content, Operation, PULL_RANGES_MAX, Precondition, REQUEST_SLOT_BYTES, Request,
    Response, ToGateway, TransferMode, slot_body_offset,
};
use tenfour_types::{Scaled as _, Wire as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// A body of this size or more is hashed while it is sent, if the gateway allows.
const DIGEST_LAST_BYTES_MIN: usize = 4 << 20;

/// The result of a PUT, and the new version's id. The id is set only if the bucket is versioned.
/// Over RDMA, the request must also have asked for the id with `VersionSelector::ReportVersions`.
pub(super) type StoredWithVersionId = (Stored, Option<String>);

impl Client {
    /// Returns a clone whose PUTs and parts ask for the fast ETag, which spares the gateway an MD5. That
    /// ETag ends in `-1`, and is no MD5 of the data. Batches, requests over HTTP and gateways of older
    /// releases keep the gateway's default.
    #[must_use]
    pub fn with_fast_etags(&self) -> Self {
        Self {
            request_flags: self.request_flags | RequestOptions::FAST_ETAG,
            ..self.clone()
        }
    }

    /// Stores `body` as an object. On success, the object is durable and visible. Dropping the
    /// future does not undo the PUT. The object is then stored either completely or not at all.
    pub async fn put_object(
        &self,
        bucket: &str,
        key: &str,
        body: &Frozen,
        options: &PutOptions,
    ) -> Result<Stored, Error> {
        Ok(self
            .put_with_version_selector(bucket, key, body, options)
            .await?
            .0)
    }

    /// Like `put_object`, but also returns the version id. `bucket` may end in a `VersionSelector`
    /// suffix, which asks the gateway to report that id.
    pub(super) async fn put_with_version_selector(
        &self,
        bucket: &str,
        key: &str,
        body: &Frozen,
        options: &PutOptions,
    ) -> Result<StoredWithVersionId, Error> {
        let mut retry_state = self.new_put_retry_state(options);
        self.put(
            &mut retry_state,
            PutCall {
                object_or_part: PutDestination::Object,
                bucket,
                key,
                options,
            },
            body,
        )
        .await
    }

    /// Returns the retry state for a PUT with these options.
    pub(super) fn new_put_retry_state(&self, options: &PutOptions) -> RetryState {
        let is_conditional = matches!(
            options.precondition,
            Precondition::Absent | Precondition::Match(_)
        );
        let is_retry_safe = is_conditional || self.config().retry.overwrite;
        RetryState::new(self, RetrySafety::safe_if(is_retry_safe))
    }

    pub(super) async fn put(
        &self,
        retry_state: &mut RetryState,
        put_call: PutCall<'_>,
        body: &Frozen,
    ) -> Result<StoredWithVersionId, Error> {
        put_call.validate(body.len())?;
        let PutCall {
            object_or_part,
            bucket,
            key,
            options,
        } = put_call;
        let mut cached_digest = None;
        loop {
            let result = match self.choose_route().await {
                Ok(Route::Http(http)) => http.put(object_or_part, bucket, key, body, options).await,
                Ok(Route::Rdma(link)) => {
                    let is_digest_last = body.len() >= DIGEST_LAST_BYTES_MIN
                        && link.capabilities.contains(Capabilities::DIGEST_LAST);
                    let body_digest = match cached_digest {
                        _ if is_digest_last => link.digest_kind.digest(&[]).await,
                        Some((kind, digest)) if kind == link.digest_kind => digest,
                        _ => {
                            cached_digest
                                .insert((link.digest_kind, link.digest_kind.digest(body).await))
                                .1
                        }
                    };
                    let attempt = PutAttempt {
                        client: self,
                        link,
                        put_call,
                        body,
                        body_digest,
                        digest_trigger: None,
                    };
                    if is_digest_last {
                        attempt.run_with_digest_last().await
                    } else {
                        attempt.run().await
                    }
                }
                Err(failure) => Err(failure),
            };
            match result {
                Ok(stored_version) => {
                    self.record_transfer_if_copied(
                        body.is_externally_owned(),
                        &stored_version.0.served,
                        body.len(),
                    );
                    return Ok(stored_version);
                }
                Err(failure) => retry_state.wait_for_retry(failure).await?,
            }
        }
    }
}

/// The destination and options of a PUT.
#[derive(Clone, Copy)]
pub(super) struct PutCall<'a> {
    pub(super) object_or_part: PutDestination<'a>,
    pub(super) bucket: &'a str,
    pub(super) key: &'a str,
    pub(super) options: &'a PutOptions,
}

impl PutCall<'_> {
    pub(super) fn validate(&self, body_len: usize) -> Result<(), Error> {
        if body_len as u64 > PUT_BYTES_MAX {
            return Err(Error::Buffer(
                "a single PUT is limited to 5 GiB: use a multipart upload",
            ));
        }
        // A gateway would append, but the call would be retried and reported as a PUT.
        let headers = &self.options.headers;
        if headers
            .get(OFFSET_HEADER)
            .or(headers.get(WRITER_HEADER))
            .is_some()
        {
            let message = format!(
                "The headers {OFFSET_HEADER} and {WRITER_HEADER} cannot be set directly. Use the \
                 client's append calls."
            );
            return Err(permanent_error("InvalidArgument", message));
        }
        Ok(())
    }

    /// Builds the request's `Content` field for a body of this size and digest.
    pub(super) fn build_content(
        &self,
        body_len: usize,
        body_digest: [u8; 32],
        transfer_mode: TransferMode,
    ) -> Content {
        let options = self.options;
        Content {
            size: body_len as u64,
            digest: body_digest,
            md5: options.md5,
            checksum: options.checksum.clone(),
            checksum_kind: options.keep,
            mode: transfer_mode,
        }
    }

    /// Builds the request for a body of this size and digest.
    pub(super) fn build_request(
        &self,
        body_len: usize,
        body_digest: [u8; 32],
        transfer_mode: TransferMode,
    ) -> Request {
        let options = self.options;
        let content = self.build_content(body_len, body_digest, transfer_mode);
        let operation = match self.object_or_part {
            PutDestination::Object | PutDestination::Append { .. } => {
                let mut headers = options.headers.clone();
                headers.0.extend(self.object_or_part.append_headers());
                Operation::Put {
                    headers,
                    precondition: options.precondition.clone(),
                    content,
                }
            }
            PutDestination::Part(upload_id, part_number) => Operation::UploadPart {
                upload: upload_id.to_owned(),
                number: part_number,
                content,
            },
        };
        object_request(self.bucket, self.key, operation)
    }
}

/// A single attempt of a PUT over RDMA.
struct PutAttempt<'a> {
    client: &'a Client,
    link: Arc<Link>,
    put_call: PutCall<'a>,
    body: &'a Frozen,
    body_digest: [u8; 32],
    /// If the digest comes last, takes the request's id once the gateway can get the whole body.
    digest_trigger: Option<oneshot::Sender<u32>>,
}

impl PutAttempt<'_> {
    /// Hashes in another task. That task also sends the digest, so that the gateway is not left
    /// waiting if the caller drops this future.
    async fn run_with_digest_last(mut self) -> Result<StoredWithVersionId, AttemptFailure> {
        let (trigger, triggered) = oneshot::channel();
        self.digest_trigger = Some(trigger);
        let link = self.link.clone();
        let body = self.body.clone();
        let digest_task = tokio::spawn(async move {
            let digest = link.digest_kind.digest(&body).await;
            drop(body);
            if let Ok(request_id) = triggered.await {
                // A failure breaks the connection, which the request reports.
                let _ = link
                    .sign_and_send(&ToGateway::Digest { request_id, digest })
                    .await;
            }
        });
        let result = self.run().await;
        // The caller may reuse the body's memory as soon as this returns.
        let _ = digest_task.await;
        result
    }

    fn trigger_digest(&mut self, call: &Call) {
        if let Some(trigger) = self.digest_trigger.take() {
            let _ = trigger.send(call.request_id);
        }
    }

    async fn run(mut self) -> Result<StoredWithVersionId, AttemptFailure> {
        if self.put_call.object_or_part.is_append() {
            self.link.check_supports_appends()?;
        }
        let put_mode = self.put_call.options.mode;
        if put_mode != PutMode::Pull
            && let Some(stored_version) = self.try_send_inline().await?
        {
            return Ok(stored_version);
        }
        match put_mode {
            PutMode::Push => self.send_in_push_mode().await,
            PutMode::Auto | PutMode::Pull => self.send_in_pull_mode().await,
        }
    }

    fn build_message(&self, call: &Call, transfer_mode: TransferMode) -> ToGateway {
        let request = self
            .put_call
            .build_request(self.body.len(), self.body_digest, transfer_mode);
        let mut flags = self.client.request_flags;
        if self.digest_trigger.is_some() {
            flags |= RequestOptions::DIGEST_LAST;
        }
        call.build_message_with_flags(request, flags)
    }

    /// Sends the request and body to a slot (a receive buffer on the gateway) in a single RDMA
    /// WRITE. Returns `None` if the object is too large for a slot, or if no slot or staging buffer
    /// is free.
    async fn try_send_inline(&self) -> Result<Option<StoredWithVersionId>, AttemptFailure> {
        if self.body.len() >= REQUEST_SLOT_BYTES {
            return Ok(None);
        }
        let mut call = self.link.register_call(RequestGrants::default()).await?;
        let message_bytes = self.build_message(&call, TransferMode::Inline).to_bytes();
        let required_slot_bytes = slot_body_offset(message_bytes.len()) + self.body.len();
        if required_slot_bytes > REQUEST_SLOT_BYTES {
            return Ok(None);
        }
        let Some(staging_buffer) = self
            .client
            .inner
            .domain
            .pool()
            .try_lease(required_slot_bytes)
        else {
            return Ok(None);
        };
        let Some(slot_guard) = self.link.take_slot() else {
            return Ok(None);
        };
        call.send_in_slot(staging_buffer, slot_guard, &message_bytes, self.body)
            .await?;
        if self.body.is_externally_owned() && self.link.uses_rdma_device() {
            self.client.inner.record_copy(self.body.len());
        }
        self.await_put_response(&mut call).await.map(Some)
    }

    async fn send_in_pull_mode(&mut self) -> Result<StoredWithVersionId, AttemptFailure> {
        let mut grants = RequestGrants::default();
        let mut remote_ranges = Vec::new();
        for start in (0..self.body.len()).step_by(GRANT_BYTES_MAX) {
            let range = start..self.body.len().min(start + GRANT_BYTES_MAX);
            let grant = self
                .link
                .core
                .connection
                .grant_read(self.body.clone(), range, GRANT_TTL);
            let grant = match grant {
                Ok(grant) => grant,
                // Fall back to push mode. The gateway cannot use RDMA READ over an encrypted
                // connection, or on some kinds of caller-owned memory.
                Err(GrantError::NotShared) => return self.send_in_push_mode().await,
                Err(GrantError::NoResources) if self.body.is_externally_owned() => {
                    return self.send_in_push_mode().await;
                }
                Err(error) => return Err(error.into()),
            };
            remote_ranges.push(grant.remote());
            grants.read_grants.push(grant);
        }
        debug_assert!(remote_ranges.len() <= PULL_RANGES_MAX);
        let mut call = self.link.register_call(grants).await?;
        call.send_message(&self.build_message(&call, TransferMode::Pull(remote_ranges)))
            .await?;
        self.trigger_digest(&call);
        self.await_put_response(&mut call).await
    }

    async fn send_in_push_mode(&mut self) -> Result<StoredWithVersionId, AttemptFailure> {
        let mut call = self.link.register_call(RequestGrants::default()).await?;
        call.send_message(&self.build_message(&call, TransferMode::Push))
            .await?;
        let mut written_bytes = 0;
        loop {
            match call.next_event(self.client.config().answer_deadline).await {
                RequestEvent::ChunkDestination(chunk_index, gateway_buffer) => {
                    let chunk_len =
                        (gateway_buffer.bytes as usize).min(self.body.len() - written_bytes);
                    let chunk_data = self.body.slice(written_bytes..written_bytes + chunk_len);
                    let remote_range = gateway_buffer.subrange(0, chunk_len as u32);
                    let (Some(chunk_data), Some(remote_range)) = (chunk_data, remote_range) else {
                        return Err(unexpected_response());
                    };
                    let buffer_timeout = self.client.config().answer_deadline.scaled();
                    let sendable_result = timeout(
                        buffer_timeout,
                        self.client.copy_unless_sendable(&self.link, chunk_data),
                    )
                    .await;
                    let sendable_chunk =
                        sendable_result.map_err(|_| Error::Memory(LeaseError::Overloaded))??;
                    written_bytes += chunk_len;
                    // The gateway commits nothing until it has the last byte, so the outcome is
                    // unknown only if the last chunk may have arrived.
                    let write_result = call
                        .write_chunk(sendable_chunk, remote_range, chunk_index)
                        .await;
                    write_result.map_err(|_| {
                        AttemptFailure::connection_broken(written_bytes == self.body.len())
                    })?;
                    if written_bytes == self.body.len() {
                        self.trigger_digest(&call);
                    }
                }
                RequestEvent::Reply(reply) => return parse_put_response(&self.link, *reply),
                RequestEvent::Broken(_) => {
                    return Err(AttemptFailure::connection_broken(
                        written_bytes == self.body.len(),
                    ));
                }
                _ => return Err(unexpected_response()),
            }
        }
    }

    async fn await_put_response(
        &self,
        call: &mut Call,
    ) -> Result<StoredWithVersionId, AttemptFailure> {
        await_put_response(self.client, &self.link, call, self.body.len()).await
    }
}

/// Waits for the response to a PUT. The gateway must already have the whole body, or be able to
/// read it. The gateway may therefore commit at any time, so a broken connection leaves the outcome
/// unknown.
pub(super) async fn await_put_response(
    client: &Client,
    link: &Link,
    call: &mut Call,
    body_len: usize,
) -> Result<StoredWithVersionId, AttemptFailure> {
    let reply = call.wait_for_reply(client.response_timeout(body_len)).await;
    parse_put_response(
        link,
        reply.map_err(|_| AttemptFailure::connection_broken(true))?,
    )
}

fn parse_put_response(link: &Link, reply: Reply) -> Result<StoredWithVersionId, AttemptFailure> {
    let transport_info = link.served(reply.node_transport);
    match reply.result? {
        Response::Stored { etag, checksums } => Ok((
            Stored {
                etag,
                checksums,
                served: transport_info,
            },
            None,
        )),
        Response::VersionStored {
            etag,
            checksums,
            version,
        } => Ok((
            Stored {
                etag,
                checksums,
                served: transport_info,
            },
            version,
        )),
        _ => Err(unexpected_response()),
    }
}
