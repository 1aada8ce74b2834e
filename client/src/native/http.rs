//! Implements the SDK's calls over HTTP, as a fallback when RDMA is unavailable. Bodies are copied
//! once, to or from the caller's buffers.
//!
//! The SigV4 signature covers all headers and the SHA-256 of uploaded data, so the gateway stores
//! exactly what was sent. A read is verified only if it covers the whole object and the object has
//! a full-object checksum. For a ranged read, only the length is checked.

mod error;
pub(super) mod headers;
mod xml;

use self::error::{classify_http_error, rejection_from_code};
use self::headers::{
    CHECKSUM_KINDS, CHECKSUM_MODE_HEADER, checksum_algorithm_name, checksum_header,
    checksum_type_name, checksums_from_headers, encode_base64, etag_from_headers, parse_checksum,
    parse_etag, parse_iso_date_ms, parse_object_info, precondition_header, read_request_headers,
    validate_stored_headers,
};
use super::config::{
    ClientConfig, CompleteOptions, GetOptions, ListOptions, PutDestination, PutOptions,
};
use super::digest::{ChecksumVerifier, sha256_digest};
use super::error::{
    AttemptFailure, Error, buffer_too_small_failure, permanent_error, unexpected_response,
};
use super::put::StoredWithVersionId;
use super::results::{Bucket, Completed, Deleted, Got, Head, Served, Stored};
use crate::signed::{SignedHttpClient, UnsignedRequest, object_path};
use crate::xml::{check_root, element_text, parse_object_page, parse_upload_id};
use crate::{Body, ClientError, next_frame, read_body};
use bytes::Bytes;
use http::{HeaderMap, Method, Response};
use hyper::body::Incoming;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_rdma::{Buffer, Frozen};
use tenfour_types::append::WAIT_HEADER;
use tenfour_types::native::{
    Entry, From, NamedPart, Precondition, Range, Refusal, VersionEntry, VersionSelector,
};
use tenfour_types::sigv4::payload_hash;
use tenfour_types::{ChecksumKind, Headers};

/// Maximum number of keys that one listing request asks for.
const LIST_PAGE_KEYS_MAX: u64 = 1000;

/// An S3 client for one HTTP endpoint.
pub(crate) struct HttpClient {
    signed_http: SignedHttpClient,
    server_has_responded: AtomicBool,
}

/// Builds a request for an object. `bucket` may end in a `VersionSelector` suffix, as in
/// `photos?versionId=…`. A version id in that suffix becomes the `versionId` query parameter.
fn http_object_request(
    method: Method,
    bucket: &str,
    key: &str,
) -> Result<UnsignedRequest<'static>, AttemptFailure> {
    let (bucket, selector) = VersionSelector::split_bucket_field(bucket);
    let mut request = UnsignedRequest::new(method, object_path(bucket, key)?);
    if let VersionSelector::Id(version_id) = selector {
        request.query.push(("versionId", version_id.to_owned()));
    }
    Ok(request)
}

/// Returns the id of the version that a request created or deleted.
fn version_id_from_headers(headers: &HeaderMap) -> Option<String> {
    headers
        .get("x-amz-version-id")
        .and_then(|header_value| header_value.to_str().ok())
        .map(str::to_owned)
}

/// Builds a GET or HEAD request with its range and conditions.
fn http_read_request(
    method: Method,
    bucket: &str,
    key: &str,
    options: &GetOptions,
) -> Result<UnsignedRequest<'static>, AttemptFailure> {
    let mut request = http_object_request(method, bucket, key)?;
    request.headers = read_request_headers(options)?;
    if let Range::Part(part_number) = options.range {
        request.query.push(("partNumber", part_number.to_string()));
    }
    Ok(request)
}

fn http_list_request(
    bucket: &str,
    options: &ListOptions,
    entries_max: u64,
) -> Result<UnsignedRequest<'static>, AttemptFailure> {
    let delimiter = Some(options.delimiter.as_str()).filter(|text| !text.is_empty());
    Ok(UnsignedRequest::for_listing(bucket, &options.prefix)?
        .query("max-keys", &entries_max.min(LIST_PAGE_KEYS_MAX).to_string())
        .optional_query("delimiter", delimiter))
}

impl HttpClient {
    pub(super) fn new(url: &str, config: &ClientConfig) -> Result<Self, Error> {
        let signed_http = SignedHttpClient::new(
            &config.http_config(url),
            config.connect_deadline,
            config.answer_deadline,
        );
        let signed_http = signed_http.map_err(|error| Error::Config(error.to_string()))?;
        Ok(Self::from_signed(signed_http))
    }

    pub(super) fn from_signed(signed_http: SignedHttpClient) -> Self {
        Self {
            signed_http,
            server_has_responded: AtomicBool::new(false),
        }
    }

    /// Returns whether any request to this endpoint has ever received a response, even an error
    /// status.
    pub(super) fn server_has_responded(&self) -> bool {
        self.server_has_responded.load(Ordering::Relaxed)
    }

    /// Sends a request. If `is_mutation` is set, a broken connection or a timeout is reported as
    /// `Error::OutcomeUnknown` instead of `Error::Broken`.
    async fn send(
        &self,
        request: UnsignedRequest<'_>,
        is_mutation: bool,
    ) -> Result<Response<Incoming>, AttemptFailure> {
        let response = self.signed_http.send(request).await;
        if matches!(response, Ok(_) | Err(ClientError::Status { .. })) {
            self.server_has_responded.store(true, Ordering::Relaxed);
        }
        // The caller sees only `Error::Broken`, so log the cause here. The cause may show that the
        // endpoint's address is wrong.
        if let Err(error @ ClientError::Unreachable(_)) = &response
            && !self.server_has_responded()
        {
            tracing::warn!(%error, "cannot connect to the HTTP endpoint (no connection has succeeded yet); \
                 check its address");
        }
        response.map_err(|error| classify_http_error(error, is_mutation))
    }

    pub(super) async fn get(
        &self,
        bucket: &str,
        key: &str,
        mut destination: Buffer,
        options: &GetOptions,
    ) -> (Option<Buffer>, Result<Got, AttemptFailure>) {
        let result = self
            .get_into(bucket, key, &mut destination, options, 0)
            .await;
        (Some(destination), result)
    }

    /// A `wait_ms` above 0 asks the server to wait while the object ends at the range's start.
    pub(super) async fn get_into(
        &self,
        bucket: &str,
        key: &str,
        destination: &mut [u8],
        options: &GetOptions,
        wait_ms: u32,
    ) -> Result<Got, AttemptFailure> {
        let request = http_read_request(Method::GET, bucket, key, options)?
            .optional_header(WAIT_HEADER, (wait_ms > 0).then_some(wait_ms));
        let response = self.send(request, false).await?;
        let (object, object_range) = parse_object_info(response.headers())?;
        let body_len =
            usize::try_from(object_range.1 - object_range.0).map_err(|_| unexpected_response())?;
        let buffer_bytes = destination.len();
        let mut unfilled_buffer = destination.get_mut(..body_len).ok_or_else(|| {
            buffer_too_small_failure(object_range.1 - object_range.0, buffer_bytes)
        })?;
        let is_whole_object = object_range == (0, object.size);
        let mut verifier =
            ChecksumVerifier::for_checksums(&object.checksums).filter(|_| is_whole_object);
        let mut body = response.into_body();
        while let Some(frame) = next_frame(&mut body)
            .await
            .map_err(|error| classify_http_error(error, false))?
        {
            let Ok(data) = frame.into_data() else {
                continue;
            };
            let (frame_buffer, rest) = unfilled_buffer
                .split_at_mut_checked(data.len())
                .ok_or_else(unexpected_response)?;
            frame_buffer.copy_from_slice(&data);
            if let Some(verifier) = &mut verifier {
                verifier.update(frame_buffer);
            }
            unfilled_buffer = rest;
        }
        if !unfilled_buffer.is_empty() {
            return Err(AttemptFailure::connection_broken(false));
        }
        if !verifier.is_none_or(ChecksumVerifier::matches) {
            return Err(AttemptFailure::not_applied(Error::Corrupt));
        }
        Ok(Got {
            object,
            range: object_range,
            bytes: body_len,
            served: http_transport_info(),
        })
    }

    /// Returns an object's metadata. If the user may not use the object's encryption key, the
    /// checksums are omitted, as they are over RDMA.
    pub(super) async fn head(
        &self,
        bucket: &str,
        key: &str,
        options: &GetOptions,
    ) -> Result<Head, AttemptFailure> {
        let request = http_read_request(Method::HEAD, bucket, key, options)?;
        let mut response = self.send(request, false).await;
        // The request asked for checksums, which requires access to the object's encryption key.
        // That may be why it was rejected, but a HEAD error has no body that could confirm it.
        // Retry without asking for checksums.
        let may_lack_key_access = |failure: &AttemptFailure| {
            matches!(
                failure.error.code(),
                Some("AccessDenied" | "InvalidRequest")
            )
        };
        if response.as_ref().is_err_and(may_lack_key_access) {
            let mut request = http_read_request(Method::HEAD, bucket, key, options)?;
            request
                .headers
                .retain(|(name, _)| name != CHECKSUM_MODE_HEADER);
            response = self.send(request, false).await;
        }
        let (object, object_range) = parse_object_info(response?.headers())?;
        Ok(Head {
            object,
            range: object_range,
            served: http_transport_info(),
        })
    }

    pub(super) async fn put(
        &self,
        put_destination: PutDestination<'_>,
        bucket: &str,
        key: &str,
        body: &Frozen,
        options: &PutOptions,
    ) -> Result<StoredWithVersionId, AttemptFailure> {
        let kind_to_compute = options.keep.filter(|_| options.checksum.is_none());
        let algorithm = kind_to_compute.map(checksum_algorithm_name);
        let request = http_object_request(Method::PUT, bucket, key)?
            .headers(options.checksum.as_ref().map(checksum_header))
            .optional_header("x-amz-sdk-checksum-algorithm", algorithm)
            .optional_header("content-md5", options.md5.map(|md5| encode_base64(&md5)));
        let mut request = match put_destination {
            PutDestination::Object | PutDestination::Append { .. } => request
                .headers(put_destination.append_headers())
                .headers(validate_stored_headers(&options.headers)?)
                .headers(precondition_header(&options.precondition)),
            PutDestination::Part(upload_id, part_number) => request
                .query("partNumber", &part_number.to_string())
                .query("uploadId", upload_id),
        };
        request.payload_hash = payload_hash(Some(sha256_digest(body).await));
        request.body = Body::from(Bytes::from_owner(body.clone()));
        let response = self.send(request, true).await?;
        // An S3 server always sends an ETag. A response without one may come from a proxy, so the
        // PUT's outcome is unknown.
        let headers = response.headers();
        let etag =
            etag_from_headers(headers).ok_or_else(|| AttemptFailure::connection_broken(true))?;
        if put_destination.is_append() && !headers.contains_key("x-amz-object-size") {
            let message = format!(
                "The server does not support appends: its response has no x-amz-object-size. It \
                 may have replaced {key} with the appended bytes."
            );
            return Err(permanent_error("NotImplemented", message).into());
        }
        Ok((
            Stored {
                etag,
                checksums: checksums_from_headers(headers),
                served: http_transport_info(),
            },
            version_id_from_headers(headers),
        ))
    }

    pub(super) async fn delete(
        &self,
        bucket: &str,
        key: &str,
        precondition: &Precondition,
    ) -> Result<Deleted, AttemptFailure> {
        let mut request = http_object_request(Method::DELETE, bucket, key)?;
        request.headers.extend(precondition_header(precondition));
        let response = self.send(request, true).await?;
        let is_delete_marker = response
            .headers()
            .get("x-amz-delete-marker")
            .is_some_and(|value| value == "true");
        Ok(Deleted {
            version_id: version_id_from_headers(response.headers()),
            is_marker: is_delete_marker,
        })
    }

    /// Returns the outcome for each key, in order.
    pub(super) async fn delete_objects(
        &self,
        bucket: &str,
        keys: &[&str],
    ) -> Result<Vec<Result<(), Refusal>>, AttemptFailure> {
        let body = xml::build_delete_body(keys);
        let checksum = encode_base64(&sha256_digest(body.as_bytes()).await);
        let request = UnsignedRequest::for_bucket(Method::POST, bucket)?
            .query("delete", "")
            .header("x-amz-checksum-sha256", checksum)
            .signed_body(body);
        let response_xml = read_response_text(self.send(request, true).await?, true).await?;
        xml::parse_delete_result(&response_xml, keys)
            .ok_or_else(|| AttemptFailure::connection_broken(true))
    }

    pub(super) async fn copy_object(
        &self,
        (source_bucket, source_key, version_id): (&str, &str, Option<&str>),
        bucket: &str,
        key: &str,
        headers: &Headers,
    ) -> Result<(), AttemptFailure> {
        let mut source = object_path(source_bucket, source_key)?;
        if let Some(version_id) = version_id {
            source = format!("{source}?versionId={version_id}");
        }
        let request = UnsignedRequest::new(Method::PUT, object_path(bucket, key)?)
            .header("x-amz-copy-source", source)
            .headers(validate_stored_headers(headers)?);
        let response_xml = read_response_text(self.send(request, true).await?, true).await?;
        check_late_error(&response_xml)?;
        check_root(&response_xml, "CopyObjectResult")
            .map_err(|_| AttemptFailure::connection_broken(true))
    }

    pub(super) async fn create_bucket(&self, bucket: &str) -> Result<(), AttemptFailure> {
        let request = UnsignedRequest::for_bucket(Method::PUT, bucket)?;
        self.send(request, true).await.map(drop)
    }

    pub(super) async fn delete_bucket(&self, bucket: &str) -> Result<(), AttemptFailure> {
        let request = UnsignedRequest::for_bucket(Method::DELETE, bucket)?;
        self.send(request, true).await.map(drop)
    }

    pub(super) async fn list_buckets(&self) -> Result<Vec<Bucket>, AttemptFailure> {
        let request = UnsignedRequest::new(Method::GET, "/".to_owned());
        let response_xml = read_response_text(self.send(request, false).await?, false).await?;
        xml::parse_buckets(&response_xml).ok_or_else(unexpected_response)
    }

    /// Returns one page of versions, and the continuation token. The token is S3's
    /// `NextVersionIdMarker` and `NextKeyMarker`, joined by a space.
    pub(super) async fn list_versions(
        &self,
        bucket: &str,
        options: &ListOptions,
    ) -> Result<(Vec<VersionEntry>, Option<String>), AttemptFailure> {
        let request = http_list_request(bucket, options, options.most)?.query("versions", "");
        let request = match &options.from {
            From::Start => request,
            From::After(key) => request.query("key-marker", key),
            From::Token(token) => {
                let (version_id, key) = token.split_once(' ').ok_or_else(unexpected_response)?;
                let version_id = Some(version_id).filter(|id| !id.is_empty());
                request
                    .query("key-marker", key)
                    .optional_query("version-id-marker", version_id)
            }
        };
        let response_xml = read_response_text(self.send(request, false).await?, false).await?;
        xml::parse_versions(&response_xml).ok_or_else(unexpected_response)
    }

    pub(super) async fn list(
        &self,
        bucket: &str,
        options: &ListOptions,
        on_page: &mut (dyn FnMut(Vec<Entry>) + Send),
    ) -> Result<(Option<String>, Served), AttemptFailure> {
        let mut cursor = options.from.clone();
        let mut remaining_entry_count = options.most;
        loop {
            let request =
                http_list_request(bucket, options, remaining_entry_count)?.query("list-type", "2");
            let request = match &cursor {
                From::Start => request,
                From::After(key) => request.query("start-after", key),
                From::Token(token) => request.query("continuation-token", token),
            };
            let response_xml = read_response_text(self.send(request, false).await?, false).await?;
            let page = parse_object_page(&response_xml).map_err(|_| unexpected_response())?;
            let mut entries: Vec<Entry> = Vec::new();
            for object in page.objects {
                entries.push(Entry::Object {
                    key: object.key,
                    size: object.size,
                    etag: object
                        .etag
                        .as_deref()
                        .and_then(parse_etag)
                        .ok_or_else(unexpected_response)?,
                    modified_ms: object
                        .last_modified
                        .as_deref()
                        .and_then(parse_iso_date_ms)
                        .unwrap_or(0),
                    checksums: Vec::new(),
                });
            }
            entries.extend(page.prefixes.into_iter().map(Entry::CommonPrefix));
            entries.sort_by(|a, b| key_or_prefix(a).cmp(key_or_prefix(b)));
            remaining_entry_count = remaining_entry_count.saturating_sub(entries.len() as u64);
            on_page(entries);
            match page.next_token {
                Some(token) if remaining_entry_count > 0 => cursor = From::Token(token),
                next_token => return Ok((next_token, http_transport_info())),
            }
        }
    }

    pub(super) async fn create_upload(
        &self,
        bucket: &str,
        key: &str,
        headers: &Headers,
        checksum_kind_and_type: Option<(ChecksumKind, bool)>,
    ) -> Result<String, AttemptFailure> {
        let mut request = http_object_request(Method::POST, bucket, key)?;
        request.query.push(("uploads", String::new()));
        request.headers = validate_stored_headers(headers)?;
        if let Some((kind, is_full_object)) = checksum_kind_and_type {
            request = request
                .header("x-amz-checksum-algorithm", checksum_algorithm_name(kind))
                .header("x-amz-checksum-type", checksum_type_name(is_full_object));
        }
        let response_xml = read_response_text(self.send(request, true).await?, true).await?;
        parse_upload_id(&response_xml).map_err(|_| unexpected_response())
    }

    pub(super) async fn complete_upload(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
        parts: &[NamedPart],
        options: &CompleteOptions,
    ) -> Result<(Completed, Option<String>), AttemptFailure> {
        let checksum_type = options.full_object.map(checksum_type_name);
        let request = http_object_request(Method::POST, bucket, key)?
            .query("uploadId", upload_id)
            .headers(precondition_header(&options.precondition))
            .headers(options.checksum.as_ref().map(checksum_header))
            .optional_header("x-amz-checksum-type", checksum_type)
            .optional_header("x-amz-mp-object-size", options.size)
            .signed_body(xml::build_complete_upload_body(parts));
        let response = self.send(request, true).await?;
        let completed_version_id = version_id_from_headers(response.headers());
        let response_xml = read_response_text(response, true).await?;
        check_late_error(&response_xml)?;
        let etag = element_text(&response_xml, "ETag")
            .as_deref()
            .and_then(parse_etag)
            .ok_or_else(|| AttemptFailure::connection_broken(true))?;
        let find_checksum = |kind: ChecksumKind| {
            let checksum_text = element_text(
                &response_xml,
                &format!("Checksum{}", checksum_algorithm_name(kind)),
            )?;
            parse_checksum(kind, &checksum_text)
        };
        let completed_upload = Completed {
            etag,
            checksum: CHECKSUM_KINDS.into_iter().find_map(find_checksum),
            served: http_transport_info(),
        };
        Ok((completed_upload, completed_version_id))
    }

    pub(super) async fn abort_upload(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
    ) -> Result<(), AttemptFailure> {
        let mut request = http_object_request(Method::DELETE, bucket, key)?;
        request.query.push(("uploadId", upload_id.to_owned()));
        self.send(request, true).await.map(drop)
    }
}

/// A copy or CompleteMultipartUpload can fail with status 200. If it is slow, the server sends the
/// status early, and reports any error in the body.
fn check_late_error(response_xml: &str) -> Result<(), AttemptFailure> {
    let Some(code) = element_text(response_xml, "Code") else {
        return Ok(());
    };
    let message = element_text(response_xml, "Message").unwrap_or_default();
    Err(rejection_from_code(code, message).into())
}

fn http_transport_info() -> Served {
    Served {
        carrier: "http".to_owned(),
        fabric: String::new(),
    }
}

fn key_or_prefix(entry: &Entry) -> &str {
    match entry {
        Entry::Object { key, .. } | Entry::CommonPrefix(key) => key,
    }
}

/// Reads a response body as text.
async fn read_response_text(
    response: Response<Incoming>,
    is_mutation: bool,
) -> Result<String, AttemptFailure> {
    let bytes = read_body(response.into_body())
        .await
        .map_err(|error| classify_http_error(error, is_mutation))?;
    String::from_utf8(bytes).map_err(|_| unexpected_response())
}

#[cfg(test)]
mod tests;
