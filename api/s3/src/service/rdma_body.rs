//! Transfers object data by RDMA for requests that carry an RDMA descriptor. A descriptor, also
//! called a token, identifies a buffer in the client's memory. Clients send it in
//! `x-amz-rdma-token`, or in a vendor-specific header.
//!
//! Only GetObject, PutObject and UploadPart have an RDMA data path. All other operations ignore the
//! header.
//!
//! Invariant: an upload with an RDMA descriptor and no HTTP body either stores the data from the
//! client's memory, or fails. It never stores an empty object or part instead.

use super::operations::{Operations, extract_requester, map_write_error, open_body};
use crate::body::expected::ExpectedDigests;
use crate::body::payload::{Framing, RawBody};
use crate::errors::{self, Rejection};
use crate::request::headers::has_rdma_word;
use crate::request::normalize::canonical_headers;
use crate::request::signature::RDMA_INFO_HEADER;
use crate::response::headers::{self, TRANSPORT_HEADER, transport_value_for_protocol};
use aws_lc_rs::digest::{SHA256, digest};
use hyper::HeaderMap;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use s3s::{S3ErrorCode, S3Request};
use std::sync::atomic::Ordering;
use tenfour_api_rdma::token::{
    DescriptorMemory, ExpectedChecksums, TransferError, WriteToClientError,
};
use tenfour_ops::counters::RdmaTokenCounters;
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::headers::USER_METADATA_PREFIX;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{BodyStream, PutResult, WriteDestination};
use tenfour_ops::transport::TransportSet;
use tenfour_types::ChecksumKind;
use tenfour_types::rdma_token::headers::{BYTES_TRANSFERRED, REPLY, TOKEN};
use tenfour_types::rdma_token::{DcDescriptor, Token};

/// Response header that explains why a body was transferred over HTTP although the request had an
/// RDMA descriptor.
const DECLINE_REASON_HEADER: HeaderName = HeaderName::from_static("x-tenfour-rdma-reason");

/// The header in which Dell's benchmark tool sends its descriptor.
const DELL_DESCRIPTOR_HEADER: &str = "x-amz-meta-rdma-token";

/// How a body is transferred.
pub(super) enum BodyTransport {
    /// HTTP, because the request has no RDMA descriptor.
    Http,
    /// The request's RDMA descriptor cannot be used, for the given reason. The body is transferred
    /// over HTTP if the client can fall back; otherwise the request fails.
    Declined(String),
    /// RDMA, to or from the given client memory.
    Rdma(DescriptorMemory),
}

/// Determines the requested body transport from the headers.
pub(super) fn requested_body_transport(headers: &HeaderMap) -> Result<BodyTransport, Rejection> {
    if let Some(value) = headers.get(TOKEN) {
        return parse_descriptor(value);
    }
    let Some((header_name, value)) = find_vendor_descriptor(headers) else {
        return Ok(BodyTransport::Http);
    };
    Ok(match parse_descriptor(value) {
        Ok(transport)
            if header_name == RDMA_INFO_HEADER || header_name == DELL_DESCRIPTOR_HEADER =>
        {
            transport
        }
        _ => BodyTransport::Declined(format!(
            "The header {header_name} is not a supported RDMA descriptor: send the body over HTTP."
        )),
    })
}

/// Finds a vendor-specific RDMA header. Clients that send such a header cannot fall back to HTTP.
/// They ignore the `x-amz-rdma-reply` response header, and treat any successful response as a
/// completed RDMA transfer.
fn find_vendor_descriptor(headers: &HeaderMap) -> Option<(&HeaderName, &HeaderValue)> {
    let find_header = |wanted: &str| headers.iter().find(|(name, _)| name.as_str() == wanted);
    let first_descriptor = headers
        .iter()
        .find(|(name, value)| is_vendor_descriptor(name.as_str(), value))?;
    find_header(RDMA_INFO_HEADER)
        .or_else(|| find_header(DELL_DESCRIPTOR_HEADER))
        .or(Some(first_descriptor))
}

/// Vendors name their headers freely, so either the name or a value in cuObject's format suffices.
/// Users also name their metadata freely, so it needs both.
fn is_vendor_descriptor(name: &str, value: &HeaderValue) -> bool {
    let has_descriptor_value = || {
        value
            .to_str()
            .is_ok_and(|text| text.parse::<DcDescriptor>().is_ok())
    };
    if name.starts_with(USER_METADATA_PREFIX) {
        name == DELL_DESCRIPTOR_HEADER || has_rdma_word(name) && has_descriptor_value()
    } else {
        has_rdma_word(name) || has_descriptor_value()
    }
}

fn parse_descriptor(value: &HeaderValue) -> Result<BodyTransport, Rejection> {
    let invalid_descriptor_error =
        |message: String| Rejection::from(TransferError::InvalidDescriptor(message));
    let descriptor_text = value.to_str().map_err(|_| {
        invalid_descriptor_error("The RDMA descriptor contains invalid characters.".to_owned())
    })?;
    Ok(match descriptor_text.parse().map_err(|error| invalid_descriptor_error(format!("The RDMA descriptor (token) is not valid: {error}.")))? {
        Token::Rc(token) => BodyTransport::Rdma(token.into()),
        Token::Dc(descriptor) => match DescriptorMemory::from_dc_descriptor(&descriptor) {
            Some(client_memory) => BodyTransport::Rdma(client_memory),
            None => BodyTransport::Declined("The RDMA descriptor names no memory region: send the body over HTTP.".to_owned()),
        },
        Token::Fabric(_) => BodyTransport::Declined(
            "The RDMA descriptor names a libfabric endpoint, but only queue pairs of an RDMA device \
             are supported: send the body over HTTP.".to_owned(),
        ),
        Token::QueuePair(..) => BodyTransport::Declined(
            "The RDMA descriptor names a queue pair that is not connected: connect with POST \
             /.s3rdma-rc/connect, negotiate a transfer with POST /.hipobj-rc/prepare, or send the \
             body over HTTP."
                .to_owned(),
        ),
    })
}

/// Adds the response headers that report a declined RDMA transfer.
fn add_declined_headers(headers: &mut HeaderMap, reason: &str) {
    headers.insert(REPLY, HeaderValue::from_static("501"));
    if let Ok(reason) = HeaderValue::from_str(reason) {
        headers.insert(DECLINE_REASON_HEADER, reason);
    }
}

/// Adds the bytes of a completed RDMA transfer to `counters`, and returns the response headers that
/// report the transfer. `reply_status` is the value of `x-amz-rdma-reply`. `shard_transports` lists
/// the transports that carried shards between the gateway and the storage nodes.
pub(crate) fn record_transfer(
    counters: &RdmaTokenCounters,
    reply_status: &'static str,
    byte_count: u64,
    shard_transports: TransportSet,
) -> HeaderMap {
    counters.bytes.fetch_add(byte_count, Ordering::Relaxed);
    let mut headers = HeaderMap::new();
    headers.insert(REPLY, HeaderValue::from_static(reply_status));
    headers.insert(BYTES_TRANSFERRED, byte_count.into());
    headers.insert(
        TRANSPORT_HEADER,
        transport_value_for_protocol("http+verbs", shard_transports),
    );
    headers
}

/// Counts `error` as a declined or a failed RDMA transfer. Ignores all other errors.
pub(crate) fn count_rdma_error(counters: &RdmaTokenCounters, error: &Rejection) {
    let counter = match error.code() {
        "RDMANotSupported" => &counters.declined_requests,
        "RDMATransferFailed" => &counters.failed_transfers,
        _ => return,
    };
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Operations {
    /// Stores a request's body, received over HTTP or RDMA. Also returns the response headers that
    /// report the transport. `default_checksum_kinds` are the checksums to compute if the client
    /// chose none.
    pub(super) async fn store_body<T>(
        &self,
        request: &S3Request<T>,
        access_request: &AccessRequest,
        destination_and_encryption: (WriteDestination, &WriteEncryption),
        default_checksum_kinds: &[ChecksumKind],
    ) -> Result<(PutResult, HeaderMap), Rejection> {
        let transport = requested_body_transport(canonical_headers(request))?;
        let has_empty_body = request
            .extensions
            .get::<RawBody>()
            .is_none_or(|raw_body| raw_body.payload_info().size == 0);
        let decline_reason = match transport {
            BodyTransport::Rdma(client_memory) if has_empty_body => {
                return self
                    .store_by_rdma(
                        request,
                        access_request,
                        destination_and_encryption,
                        client_memory, default_checksum_kinds,
                    )
                    .await;
            }
            BodyTransport::Declined(reason) if has_empty_body => {
                return Err(self.count_and_convert_error(TransferError::NotSupported(reason)));
            }
            // Clients of NVIDIA's cuObject library may send both a descriptor and a body. Their
            // descriptors are recognized by having no established connection. Store the body.
            BodyTransport::Rdma(client_memory) if !client_memory.is_connected() => {
                Some("The request has an HTTP body, which was stored instead of the data in the RDMA buffer.".to_owned())
            }
            BodyTransport::Rdma(_) => {
                let message =
                    "The request has both an HTTP body and an RDMA descriptor: send only one.";
                return Err(errors::invalid_request(message));
            }
            BodyTransport::Declined(reason) => Some(reason),
            BodyTransport::Http => None,
        };
        let (mut body_source, has_signed_chunks) = open_body(request, default_checksum_kinds)?;
        let (destination, write_encryption) = destination_and_encryption;
        let put_result = write_encryption
            .store(
                &*self.backend,
                access_request,
                destination,
                &mut body_source,
            )
            .await;
        let put_result = put_result.map_err(|error| map_write_error(error, has_signed_chunks))?;
        let mut response_headers = headers::transport_headers(put_result.transports);
        if let Some(reason) = decline_reason {
            self.rdma_token_service
                .counters()
                .declined_requests
                .fetch_add(1, Ordering::Relaxed);
            add_declined_headers(&mut response_headers, &reason);
        }
        Ok((put_result, response_headers))
    }

    async fn store_by_rdma<T>(
        &self,
        request: &S3Request<T>,
        access_request: &AccessRequest,
        (mut destination, write_encryption): (WriteDestination, &WriteEncryption),
        client_memory: DescriptorMemory,
        default_checksum_kinds: &[ChecksumKind],
    ) -> Result<(PutResult, HeaderMap), Rejection> {
        check_empty_payload(request)?;
        if let WriteDestination::Object { headers, .. } | WriteDestination::Append { headers, .. } =
            &mut destination
        {
            // The descriptor grants access to the client's memory, so it must not be stored where
            // readers of the object can see it.
            headers.0.retain(|(name, _)| name != DELL_DESCRIPTOR_HEADER);
        }
        let expected_digests = ExpectedDigests::from_headers(&request.headers)?;
        if expected_digests.expects_trailer() {
            let message = "Trailers are not supported for a body sent over RDMA: send the checksum in an \
                 x-amz-checksum-* header.";
            return Err(errors::invalid_request(message));
        }
        let ExpectedDigests {
            md5,
            checksum,
            transient_checksum,
            sdk_checksum_kind,
            ..
        } = expected_digests;
        let stored_checksum_kinds = default_checksum_kinds
            .iter()
            .copied()
            .chain(sdk_checksum_kind)
            .collect();
        let expected_checksums = ExpectedChecksums {
            md5,
            checksum,
            transient_checksum,
            stored_checksum_kinds,
        };
        let owner = extract_requester(&request.extensions)?.account_name(&self.backend.config());
        let open_result = self
            .rdma_token_service
            .open_body_from_client_memory(&owner, &client_memory, expected_checksums)
            .await;
        let mut rdma_source = open_result.map_err(|error| self.count_and_convert_error(error))?;
        let put_result = write_encryption
            .store(
                &*self.backend,
                access_request,
                destination,
                &mut rdma_source,
            )
            .await;
        if put_result.is_err() {
            rdma_source.drain_transfers().await;
        }
        let put_result = put_result
            .map_err(|error| self.count_and_convert_error(rdma_source.take_rejection(error)))?;
        let counters = self.rdma_token_service.counters();
        counters.puts.fetch_add(1, Ordering::Relaxed);
        let response_headers =
            record_transfer(counters, "200", client_memory.bytes, put_result.transports);
        Ok((put_result, response_headers))
    }

    /// Writes an object or range into the client's memory, and updates `headers` for a response
    /// without an HTTP body.
    ///
    /// Returns `Ok(None)` on success. Returns `Ok(Some(reason))` if RDMA cannot be used for this
    /// transfer, in which case the caller must send the data over HTTP.
    pub(super) async fn deliver_by_rdma<T>(
        &self,
        request: &S3Request<T>,
        client_memory: &DescriptorMemory,
        body: &mut dyn BodyStream,
        (headers, is_range_read, byte_count, shard_transports): (
            &mut HeaderMap,
            bool,
            u64,
            TransportSet,
        ),
    ) -> Result<Option<String>, Rejection> {
        let owner = extract_requester(&request.extensions)?.account_name(&self.backend.config());
        let window_bytes = self.backend.direct_read_settings().window_bytes;
        match self
            .rdma_token_service
            .write_to_client(&owner, client_memory, body, byte_count, window_bytes)
            .await
        {
            Ok(()) => {}
            Err(WriteToClientError::Transfer(TransferError::NotSupported(reason))) => {
                return Ok(Some(reason));
            }
            Err(error) => return Err(self.count_and_convert_error(error)),
        }
        let counters = self.rdma_token_service.counters();
        counters.gets.fetch_add(1, Ordering::Relaxed);
        headers.extend(record_transfer(
            counters,
            if is_range_read { "206" } else { "200" },
            byte_count,
            shard_transports,
        ));
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        Ok(None)
    }

    /// Prepares to serve a GET over HTTP even though the request has an RDMA descriptor. Fails if
    /// the descriptor came in a vendor-specific header, because such a client would not notice the
    /// fallback.
    pub(super) fn fall_back_to_http<T>(
        &self,
        request: &S3Request<T>,
        response_headers: &mut HeaderMap,
        decline_reason: String,
    ) -> Result<(), Rejection> {
        if !request.headers.contains_key(TOKEN) {
            return Err(self.count_and_convert_error(TransferError::NotSupported(decline_reason)));
        }
        self.rdma_token_service
            .counters()
            .declined_requests
            .fetch_add(1, Ordering::Relaxed);
        add_declined_headers(response_headers, &decline_reason);
        Ok(())
    }

    fn count_and_convert_error(&self, error: impl Into<Rejection>) -> Rejection {
        let error = error.into();
        count_rdma_error(self.rdma_token_service.counters(), &error);
        error
    }
}

/// Checks that the request's `x-amz-content-sha256` is `UNSIGNED-PAYLOAD`, absent, or the hash of
/// an empty body. Any other hash would wrongly suggest that the signature protects the data sent
/// over RDMA.
fn check_empty_payload<T>(request: &S3Request<T>) -> Result<(), Rejection> {
    let Some(raw_body) = request.extensions.get::<RawBody>() else {
        return Err(errors::rejection(
            S3ErrorCode::InvalidURI,
            "Couldn't parse the specified URI.",
        ));
    };
    let payload_info = raw_body.payload_info();
    let is_empty_or_unsigned = payload_info
        .sha256
        .is_none_or(|sha256| sha256 == digest(&SHA256, b"").as_ref());
    if payload_info.framing != Framing::Plain || !is_empty_or_unsigned {
        let message = "A request with x-amz-rdma-token must not have a body: send Content-Length: 0 and \
             x-amz-content-sha256: UNSIGNED-PAYLOAD.";
        return Err(errors::invalid_request(message));
    }
    Ok(())
}
