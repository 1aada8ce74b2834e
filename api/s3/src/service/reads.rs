//! Handlers for GetObject and HeadObject.

use super::encryption::to_header_map;
use super::operations::{Operations, extract_access_request, header};
use super::rdma_body::{BodyTransport, requested_body_transport};
use super::translate;
use crate::body::expected::to_header_value;
use crate::errors::{self, ErrorResponse, HandlerResult, Rejection};
use crate::query::Query;
use crate::request::normalize::canonical_headers;
use crate::response::headers::{ObjectHeaderInputs, PartialContent, transport_headers};
use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::{HeaderMap, Uri};
use s3s::dto::{
    GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput, Range, StreamingBlob,
};
use s3s::{Body, S3Error, S3ErrorCode, S3Request, S3Response};
use std::time::Duration;
use tenfour_kms::CustomerKey;
use tenfour_ops::conditions::ReadConditions;
use tenfour_ops::lifecycle::LifecycleObject;
use tenfour_ops::reading::{ObjectMetadata, ReadOutcome, ReadRequest};
use tenfour_ops::requester::{AccessRequest, Requester};
use tenfour_ops::transfer::{BodyStream, OpenObject, ReadError, ReadRange};
use tenfour_ops::{append, checksum, reading};
use tenfour_types::append::{WAIT_HEADER, WAIT_MS_MAX};
use tenfour_types::{Attributes, ObjectKey};

/// Pairs of a response header and the query parameter that overrides it.
const OVERRIDABLE_HEADERS: [(&str, &str); 6] = [
    ("content-type", "response-content-type"),
    ("content-language", "response-content-language"),
    ("expires", "response-expires"),
    ("cache-control", "response-cache-control"),
    ("content-disposition", "response-content-disposition"),
    ("content-encoding", "response-content-encoding"),
];

fn build_read_request<T>(
    request: &S3Request<T>,
    range_header: Option<Range>,
    part_number: Option<i32>,
    version_id: Option<&str>,
    conditions: ReadConditions,
    customer_key: Option<CustomerKey>,
) -> Result<ReadRequest, Rejection> {
    let version = translate::parse_version_id(version_id)?;
    let requested_range = translate::parse_read_range(range_header, part_number)?;
    let if_range = range_header
        .and_then(|_| header(request, "if-range"))
        .map(translate::parse_if_range);
    Ok(ReadRequest {
        version,
        range: requested_range,
        conditions,
        if_range,
        customer_key,
        wants_checksums: false,
    })
}

/// Returns the opened object, or a 304 Not Modified error.
fn object_or_not_modified(outcome: ReadOutcome) -> Result<(ReadRange, OpenObject), ErrorResponse> {
    match outcome {
        ReadOutcome::Open(requested_range, object) => Ok((requested_range, object)),
        ReadOutcome::NotModified(metadata) => Err(ErrorResponse(not_modified_error(&metadata))),
    }
}

impl Operations {
    /// Waits for bytes at the start of the range, if the request has [`WAIT_HEADER`].
    async fn wait_if_requested(
        &self,
        headers: &HeaderMap,
        access_request: &AccessRequest,
        key: &ObjectKey,
        read_request: &ReadRequest,
    ) -> Result<(), Rejection> {
        let Some(value) = headers.get(WAIT_HEADER) else {
            return Ok(());
        };
        let wait_ms = value.to_str().ok().and_then(|text| text.parse().ok());
        let (Some(wait_ms @ ..=WAIT_MS_MAX), ReadRange::From(offset, _), None) =
            (wait_ms, read_request.range, read_request.version)
        else {
            let message = format!(
                "{WAIT_HEADER} must be between 0 and {WAIT_MS_MAX}. It requires a Range header with a \
                 start offset, and no version id."
            );
            return Err(errors::invalid_argument(message));
        };
        let timeout = Duration::from_millis(wait_ms);
        let wait = append::wait_for_growth(&*self.backend, access_request, key, offset, timeout);
        Ok(Box::pin(wait).await?)
    }

    pub(super) async fn on_get_object(
        &self,
        request: S3Request<GetObjectInput>,
    ) -> HandlerResult<GetObjectOutput, ErrorResponse> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let response_header_overrides =
            parse_header_overrides(&request.uri, access_request.requester())?;
        let input = &request.input;
        let key = translate::parse_key(&input.key)?;
        let conditions = translate::parse_read_conditions(
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
            input.if_modified_since.clone(),
            input.if_unmodified_since.clone(),
        );
        let read_request = build_read_request(
            &request,
            input.range,
            input.part_number,
            input.version_id.as_deref(),
            conditions,
            self.parse_object_customer_key(&request)?,
        )?;
        let requested_transport = requested_body_transport(canonical_headers(&request))?;
        self.wait_if_requested(&request.headers, &access_request, &key, &read_request)
            .await?;
        let (requested_range, object) = object_or_not_modified(
            read_request
                .get(&*self.backend, &access_request, &key)
                .await?,
        )?;
        let OpenObject {
            manifest,
            attributes,
            version_id,
            part_count,
            range: resolved_range,
            transports,
            mut body,
        } = object;
        let header_inputs = ObjectHeaderInputs {
            manifest: &manifest,
            attributes: &access_request.visible_attributes(&self.backend.config(), &attributes),
            version_id,
            part_count: input.part_number.and(part_count),
            range: range_for_content_range(requested_range, resolved_range, manifest.size),
            include_checksums: input.checksum_mode.is_some(),
            header_overrides: &response_header_overrides,
            customer_key: read_request.customer_key.as_ref(),
        };
        let mut headers = self
            .object_headers(
                &access_request,
                &key,
                &read_request,
                &attributes,
                &header_inputs,
            )
            .await?;
        headers.extend(transport_headers(transports));
        // The s3s crate responds with 206 only if the output's `content_range` is set, so copy the
        // header into that field.
        let content_range = headers
            .get("content-range")
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        let (decline_reason, was_delivered_by_rdma) = match requested_transport {
            BodyTransport::Rdma(client_memory) => {
                let rdma_delivery_args = (
                    &mut headers,
                    content_range.is_some(),
                    resolved_range.1 - resolved_range.0,
                    transports,
                );
                let decline_reason = Box::pin(self.deliver_by_rdma(
                    &request,
                    &client_memory,
                    &mut *body,
                    rdma_delivery_args,
                ))
                .await?;
                let was_delivered_by_rdma = decline_reason.is_none();
                (decline_reason, was_delivered_by_rdma)
            }
            BodyTransport::Declined(reason) => (Some(reason), false),
            BodyTransport::Http => (None, false),
        };
        if let Some(reason) = decline_reason {
            self.fall_back_to_http(&request, &mut headers, reason)?;
        }
        let has_empty_body = was_delivered_by_rdma || resolved_range.0 == resolved_range.1;
        let body_stream = if has_empty_body {
            StreamingBlob::from(Body::empty())
        } else {
            prefetch_and_stream_body(body).await?
        };
        let output = GetObjectOutput {
            body: Some(body_stream),
            content_range,
            ..GetObjectOutput::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn on_head_object(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> HandlerResult<HeadObjectOutput, ErrorResponse> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let response_header_overrides =
            parse_header_overrides(&request.uri, access_request.requester())?;
        let input = &request.input;
        let key = translate::parse_key(&input.key)?;
        let conditions = translate::parse_read_conditions(
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
            input.if_modified_since.clone(),
            input.if_unmodified_since.clone(),
        );
        let read_request = build_read_request(
            &request,
            input.range,
            input.part_number,
            input.version_id.as_deref(),
            conditions,
            self.parse_object_customer_key(&request)?,
        )?;
        let read_request = ReadRequest {
            wants_checksums: input.checksum_mode.is_some(),
            ..read_request
        };
        self.wait_if_requested(&request.headers, &access_request, &key, &read_request)
            .await?;
        let (requested_range, object) = object_or_not_modified(
            read_request
                .head(&*self.backend, &access_request, &key)
                .await?,
        )?;
        let OpenObject {
            manifest,
            attributes,
            version_id,
            part_count,
            range,
            body,
            ..
        } = object;
        drop(body);
        let resolved_range = match requested_range {
            ReadRange::Part(_) => range,
            _ => {
                let size = manifest.size;
                requested_range
                    .to_byte_range(size)
                    .ok_or(ReadError::InvalidRange { size })?
            }
        };
        let range = range_for_content_range(requested_range, resolved_range, manifest.size);
        let header_inputs = ObjectHeaderInputs {
            manifest: &manifest,
            attributes: &access_request.visible_attributes(&self.backend.config(), &attributes),
            version_id,
            part_count: input.part_number.and(part_count),
            range,
            include_checksums: read_request.wants_checksums,
            header_overrides: &response_header_overrides,
            customer_key: read_request.customer_key.as_ref(),
        };
        let headers = self
            .object_headers(
                &access_request,
                &key,
                &read_request,
                &attributes,
                &header_inputs,
            )
            .await?;
        let mut response = S3Response::with_headers(HeadObjectOutput::default(), headers);
        if range.is_some() {
            response.extensions.insert(PartialContent);
        }
        Ok(response)
    }

    /// `attributes` includes those that the requester may not see, since lifecycle rules match them.
    async fn object_headers(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
        read_request: &ReadRequest,
        attributes: &Attributes,
        inputs: &ObjectHeaderInputs<'_>,
    ) -> Result<HeaderMap, Rejection> {
        let mut headers = inputs.build_headers();
        if inputs.include_checksums && matches!(read_request.range, ReadRange::Part(_)) {
            headers.extend(
                self.part_checksum_headers(access_request, key, inputs)
                    .await?,
            );
        }
        let manifest = inputs.manifest;
        let object = LifecycleObject::new(
            key.as_str(),
            manifest.size,
            attributes,
            manifest.modified_ms,
        );
        self.add_expiration_header(&mut headers, access_request, read_request.version, &object);
        Ok(headers)
    }

    /// Looks up an object version without reading its data.
    pub(super) async fn head_version(
        &self,
        access_request: &AccessRequest,
        key: &str,
        version_id: Option<&str>,
    ) -> Result<OpenObject, Rejection> {
        let key = translate::parse_key(key)?;
        let version = translate::parse_version_id(version_id)?;
        let backend = &*self.backend;
        Ok(reading::open(backend, access_request, &key, version, ReadRange::Head).await?)
    }

    /// Returns the checksum headers for a read by `partNumber`. The manifest in `header_inputs`
    /// lists only the requested part.
    ///
    /// Returns no headers unless the object has a composite checksum, which is a checksum of its
    /// parts' checksums.
    async fn part_checksum_headers(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
        header_inputs: &ObjectHeaderInputs<'_>,
    ) -> Result<HeaderMap, Rejection> {
        let ObjectHeaderInputs {
            manifest,
            attributes,
            ..
        } = header_inputs;
        let composite_checksum = manifest
            .checksums
            .iter()
            .find(|checksum| checksum.parts.is_some());
        let (Some(composite_checksum), tenfour_types::Body::Parts { parts, .. }) =
            (composite_checksum, &manifest.body)
        else {
            return Ok(HeaderMap::new());
        };
        let part_number_marker = parts
            .first()
            .map_or(0, |part| part.number.saturating_sub(1));
        let parts_result = reading::list_parts(
            &*self.backend,
            access_request,
            key,
            (manifest.version, attributes.id),
            part_number_marker,
            1,
        )
        .await;
        let checksums = parts_result?
            .parts
            .into_iter()
            .flat_map(|part| part.checksums);
        let part_checksums = checksums.filter(|checksum| checksum.kind == composite_checksum.kind);
        let headers = part_checksums.flat_map(|part_checksum| {
            [
                (
                    checksum::header(part_checksum.kind),
                    to_header_value(&part_checksum),
                ),
                ("x-amz-checksum-type", "COMPOSITE".to_owned()),
            ]
        });
        Ok(to_header_map(headers.collect()))
    }
}

fn not_modified_error(
    ObjectMetadata {
        manifest,
        attributes,
        version_id,
    }: &ObjectMetadata,
) -> S3Error {
    let mut error = S3Error::new(S3ErrorCode::NotModified);
    let version_id = *version_id;
    let header_inputs = ObjectHeaderInputs {
        manifest,
        attributes,
        version_id,
        part_count: None,
        range: None,
        include_checksums: false,
        header_overrides: &[],
        customer_key: None,
    };
    let mut headers = header_inputs.build_headers();
    headers.remove("content-length");
    headers.remove("content-type");
    error.set_headers(headers);
    error
}

/// Returns the range to report in `Content-Range`. Returns `None` if the request did not ask for a
/// range or a part, or if the object is empty.
fn range_for_content_range(
    requested_range: ReadRange,
    resolved_range: (u64, u64),
    object_size: u64,
) -> Option<(u64, u64)> {
    match requested_range {
        ReadRange::Head | ReadRange::All => None,
        _ if object_size == 0 => None,
        _ => Some(resolved_range),
    }
}

/// Parses the `response-*` query parameters, which override response headers. Only signed requests
/// may use them. Otherwise anyone could choose how a browser interprets a public object.
fn parse_header_overrides(
    uri: &Uri,
    requester: &Requester,
) -> Result<Vec<(&'static str, String)>, Rejection> {
    let query = Query::parse(uri.query());
    let query_value = |parameter_name: &str| {
        query
            .as_ref()
            .and_then(|query| query.get(parameter_name))
            .map(str::to_owned)
    };
    let requested_overrides = OVERRIDABLE_HEADERS
        .into_iter()
        .filter_map(|(name, parameter)| Some((name, query_value(parameter)?)));
    let response_header_overrides: Vec<_> = requested_overrides.collect();
    if requester.is_anonymous() && !response_header_overrides.is_empty() {
        let message =
            "Request specific response headers cannot be used for anonymous GET requests.";
        return Err(errors::invalid_request(message));
    }
    Ok(response_header_overrides)
}

/// Returns the body as a stream. The first chunk is read in advance, so that an unreadable object
/// fails with an HTTP error status instead of a truncated response.
async fn prefetch_and_stream_body(
    mut body: Box<dyn BodyStream>,
) -> Result<StreamingBlob, Rejection> {
    let first_chunk = body.next().await.transpose()?;
    Ok(stream_body(first_chunk, body))
}

/// Streams the body. A read error closes the connection, since the status and `Content-Length` have
/// already been sent.
fn stream_body(first_chunk: Option<Bytes>, body: Box<dyn BodyStream>) -> StreamingBlob {
    let http_frames = futures::stream::unfold(
        (first_chunk, Some(body)),
        |(first_chunk, body)| async move {
            let mut body = body?;
            let next_chunk = match first_chunk {
                Some(bytes) => Ok(bytes),
                None => body.next().await?,
            };
            match next_chunk {
                Ok(bytes) => Some((Ok(Frame::data(bytes)), (None, Some(body)))),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to read the object after the GET response had started; closing the connection"
                    );
                    Some((Err(error), (None, None)))
                }
            }
        },
    );
    StreamingBlob::from(Body::http_body_unsync(StreamBody::new(http_frames)))
}
