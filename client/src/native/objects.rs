//! GET, HEAD and DELETE of objects. PUT is in the module `put`.

use super::config::GetOptions;
use super::digest::DigestKind;
use super::direct::{self, ReadResponse};
use super::error::{AttemptFailure, Error, unexpected_response};
use super::link::{GRANT_BYTES_MAX, GRANT_TTL, Link, RequestGrants};
use super::results::{Deleted, Got, Head, Served};
use super::retry::{RetrySafety, RetryState};
use super::versions::translate_unsupported_selector_error;
use super::{Client, Route};
use std::sync::Arc;
use tenfour_rdma::{Buffer, GrantError};
use tenfour_types::native::{Operation, Precondition, Read, Request, Response};

pub(super) fn object_request(bucket: &str, key: &str, operation: Operation) -> Request {
    Request {
        bucket: bucket.to_owned(),
        key: key.to_owned(),
        expected_owner: None,
        operation,
    }
}

impl From<&GetOptions> for Read {
    fn from(options: &GetOptions) -> Self {
        Read {
            range: options.range,
            conditions: options.conditions.clone(),
            if_range: options.if_range,
        }
    }
}

impl Client {
    /// Reads an object, or a range of it, into the start of a buffer.
    ///
    /// The buffer is returned on both success and failure, unless it could not be reclaimed after
    /// the connection broke. After a failure, its content is unspecified. If this future is
    /// dropped, the buffer goes back to the client's pool once the gateway has finished with it.
    ///
    /// A range longer than the buffer is rejected with `InvalidRequest`, and an empty range with
    /// `InvalidArgument`.
    pub async fn get_object(
        &self,
        bucket: &str,
        key: &str,
        destination: Buffer,
        options: &GetOptions,
    ) -> (Option<Buffer>, Result<Got, Error>) {
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        let is_caller_memory = destination.is_externally_owned();
        let mut reclaimed_buffer = Some(destination);
        loop {
            let Some(destination) = reclaimed_buffer.take() else {
                return (None, Err(Error::Broken));
            };
            let (returned_buffer, result) = match self.choose_route().await {
                Ok(Route::Rdma(link)) => {
                    self.get_over_rdma(&link, bucket, key, destination, options)
                        .await
                }
                Ok(Route::Http(http)) => http.get(bucket, key, destination, options).await,
                Err(failure) => (Some(destination), Err(failure)),
            };
            reclaimed_buffer = returned_buffer;
            match result.and_then(|result| result.check_range(options)) {
                Ok(read_output) => {
                    self.record_transfer_if_copied(
                        is_caller_memory,
                        &read_output.served,
                        read_output.bytes,
                    );
                    return (reclaimed_buffer, Ok(read_output));
                }
                Err(failure) => {
                    if let Err(error) = retry_state.wait_for_retry(failure).await {
                        return (
                            reclaimed_buffer,
                            Err(translate_unsupported_selector_error(bucket, error)),
                        );
                    }
                }
            }
        }
    }

    pub(super) async fn get_over_rdma(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        key: &str,
        destination: Buffer,
        options: &GetOptions,
    ) -> (Option<Buffer>, Result<Got, AttemptFailure>) {
        if destination.len() > GRANT_BYTES_MAX {
            return self
                .get_in_chunks(link, (bucket, key), destination, options, GRANT_BYTES_MAX)
                .await;
        }
        let full_range = 0..destination.len();
        self.get_into_buffer_range(link, (bucket, key), destination, full_range, options)
            .await
    }

    /// Sends one GET, whose data the gateway writes to `buffer_range` of the buffer.
    pub(super) async fn get_into_buffer_range(
        &self,
        link: &Arc<Link>,
        (bucket, key): (&str, &str),
        destination: Buffer,
        buffer_range: std::ops::Range<usize>,
        options: &GetOptions,
    ) -> (Option<Buffer>, Result<Got, AttemptFailure>) {
        let range_len = buffer_range.len();
        let grant =
            match link
                .core
                .connection
                .grant_write(destination, buffer_range.clone(), GRANT_TTL)
            {
                Ok(grant) => grant,
                Err(grant_failure)
                    if grant_failure.error == GrantError::NoResources
                        && grant_failure.buffer.is_externally_owned() =>
                {
                    return self
                        .get_via_pool_buffer(
                            link,
                            (bucket, key),
                            grant_failure.buffer,
                            buffer_range,
                            options,
                        )
                        .await;
                }
                Err(grant_failure) => {
                    return (Some(grant_failure.buffer), Err(grant_failure.error.into()));
                }
            };
        let read_options = options.into();
        let remote_destination = (range_len > 0).then(|| grant.remote());
        let operation = match link.digest_kind {
            DigestKind::Blake3 => Operation::Get {
                read: read_options,
                destination: remote_destination,
            },
            DigestKind::Crc64 => Operation::GetCrc64 {
                read: read_options,
                destination: remote_destination,
            },
        };
        let request = object_request(bucket, key, operation);
        let response_timeout = self.response_timeout(range_len);
        let (buffer, result) = direct::read(
            link,
            request,
            (grant, buffer_range.clone()),
            response_timeout,
        )
        .await;
        let result = match result {
            Ok(response) => {
                let data = buffer.as_ref().and_then(|buffer| buffer.get(buffer_range));
                verify_direct_or_gateway_read(link, response, data.unwrap_or_default()).await
            }
            Err(failure) => Err(failure),
        };
        (buffer, result)
    }

    /// Returns an object's metadata.
    pub async fn head_object(
        &self,
        bucket: &str,
        key: &str,
        options: &GetOptions,
    ) -> Result<Head, Error> {
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        let attempt_once = |route| async move {
            match route {
                Route::Http(http) => http.head(bucket, key, options).await,
                Route::Rdma(link) => self.head_over_rdma(&link, bucket, key, options).await,
            }
        };
        self.with_retries(&mut retry_state, attempt_once)
            .await
            .map_err(|error| translate_unsupported_selector_error(bucket, error))
    }

    pub(super) async fn head_over_rdma(
        &self,
        link: &Arc<Link>,
        bucket: &str,
        key: &str,
        options: &GetOptions,
    ) -> Result<Head, AttemptFailure> {
        let operation = Operation::Head(options.into());
        let (response, transport_info) = self
            .send_simple_request(link, object_request(bucket, key, operation), false)
            .await?;
        match response {
            Response::Object { object, range } => Ok(Head {
                object,
                range,
                served: transport_info,
            }),
            Response::NotModified { .. } => Err(AttemptFailure::not_applied(Error::NotModified)),
            _ => Err(unexpected_response()),
        }
    }

    /// Deletes an object. If the object does not exist, the call still succeeds, unless the
    /// precondition requires an existing object.
    pub async fn delete_object(
        &self,
        bucket: &str,
        key: &str,
        precondition: &Precondition,
    ) -> Result<(), Error> {
        self.delete_object_or_version(bucket, key, precondition, false)
            .await
            .map(drop)
    }

    /// Like `delete_object`, but `bucket` may end in a `VersionSelector` suffix, as in
    /// `photos?versionId=…`. In that case, only that version is deleted.
    ///
    /// Set `is_permanent_delete` when deleting a specific version, unless it is the `null` version.
    /// The ids of all other versions are never reused, so deleting them is safe to retry.
    pub(super) async fn delete_object_or_version(
        &self,
        bucket: &str,
        key: &str,
        precondition: &Precondition,
        is_permanent_delete: bool,
    ) -> Result<Deleted, Error> {
        let is_idempotent = is_permanent_delete || matches!(precondition, Precondition::Match(_));
        let is_retry_safe = is_idempotent || self.config().retry.overwrite;
        let mut retry_state = RetryState::new(self, RetrySafety::safe_if(is_retry_safe));
        let attempt_once = |route| async move {
            match route {
                Route::Http(http) => http.delete(bucket, key, precondition).await,
                Route::Rdma(link) => {
                    let operation = Operation::Delete {
                        precondition: precondition.clone(),
                    };
                    match self
                        .send_simple_request(&link, object_request(bucket, key, operation), true)
                        .await?
                        .0
                    {
                        Response::Deleted => Ok(Deleted::default()),
                        Response::VersionDeleted { version, is_marker } => Ok(Deleted {
                            version_id: version,
                            is_marker,
                        }),
                        _ => Err(unexpected_response()),
                    }
                }
            }
        };
        let result = self.with_retries(&mut retry_state, attempt_once).await;
        retry_state.ok_if_applied(result, "NoSuchKey")
    }

    /// Sends a request that transfers no object data and has a single response message. If
    /// `is_mutation` is set, a broken connection is reported as an unknown outcome.
    pub(super) async fn send_simple_request(
        &self,
        link: &Arc<Link>,
        request: Request,
        is_mutation: bool,
    ) -> Result<(Response, Served), AttemptFailure> {
        let mut call = link.register_call(RequestGrants::default()).await?;
        call.send(request).await?;
        let reply = call
            .wait_for_reply(self.config().answer_deadline)
            .await
            .map_err(|_| AttemptFailure::connection_broken(is_mutation))?;
        let transport_info = link.served(reply.node_transport);
        Ok((reply.result?, transport_info))
    }
}

/// Parses the response to a GET whose destination buffer is `buffer_bytes` bytes long. Returns the
/// result, and the digest that the data must match.
pub(super) fn parse_read_response(
    response: Response,
    buffer_bytes: usize,
    transport_info: Served,
) -> Result<(Got, [u8; 32]), AttemptFailure> {
    let (object, range, expected_digest) = match response {
        Response::Read {
            object,
            range,
            digest,
        } => (object, range, digest),
        Response::NotModified { .. } => {
            return Err(AttemptFailure::not_applied(Error::NotModified));
        }
        _ => return Err(unexpected_response()),
    };
    let range_len = range
        .1
        .checked_sub(range.0)
        .and_then(|len| usize::try_from(len).ok());
    let bytes_read = range_len
        .filter(|len| *len <= buffer_bytes)
        .ok_or_else(unexpected_response)?;
    Ok((
        Got {
            object,
            range,
            bytes: bytes_read,
            served: transport_info,
        },
        expected_digest,
    ))
}

pub(super) async fn verify_gateway_read(
    response: Response,
    buffer: &[u8],
    transport_info: Served,
    digest_kind: DigestKind,
) -> Result<Got, AttemptFailure> {
    let (read_output, expected_digest) =
        parse_read_response(response, buffer.len(), transport_info)?;
    let data = buffer
        .get(..read_output.bytes)
        .ok_or_else(unexpected_response)?;
    if digest_kind.digest(data).await == expected_digest {
        Ok(read_output)
    } else {
        Err(AttemptFailure::not_applied(Error::Corrupt))
    }
}

/// Like [`verify_gateway_read`], but the data may have come directly from the storage nodes.
async fn verify_direct_or_gateway_read(
    link: &Link,
    read_response: ReadResponse,
    buffer: &[u8],
) -> Result<Got, AttemptFailure> {
    let (read_output, expected_digest) =
        parse_read_response(read_response.response, buffer.len(), read_response.served)?;
    let data = buffer
        .get(..read_output.bytes)
        .ok_or_else(unexpected_response)?;
    read_response
        .verifier
        .verify(link, data, expected_digest)
        .await?;
    Ok(read_output)
}
