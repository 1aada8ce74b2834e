//! Handlers for GetObject and HeadObject.

use super::encryption::to_header_map;
use super::operations::{Operations, access_request, header};
use super::rdma_body::{BodyTransport, body_transport};
use super::translate;
use crate::body::expected::to_header_value;
use crate::errors::{self, s3};
use crate::query::Query;
use crate::request::normalize::as_sent;
use crate::response::headers::{ObjectResponse, PartialContent, transport};
use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::{HeaderMap, Uri};
use s3s::dto::{
    GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput, Range, StreamingBlob,
};
use s3s::{Body, S3Error, S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_kms::CustomerKey;
use tenfour_ops::conditions::Conditions;
use tenfour_ops::lifecycle::Subject;
use tenfour_ops::reading::{ObjectMetadata, ReadOutcome, ReadRequest};
use tenfour_ops::requester::{AccessRequest, Requester};
use tenfour_ops::transfer::{OpenObject, ReadError, ReadRange, Sink};
use tenfour_ops::{checksum, reading};
use tenfour_types::ObjectKey;

/// Response headers, and the query parameters that override them.
const OVERRIDABLE_HEADERS: [(&str, &str); 6] = [
    ("content-type", "response-content-type"),
    ("content-language", "response-content-language"),
    ("expires", "response-expires"),
    ("cache-control", "response-cache-control"),
    ("content-disposition", "response-content-disposition"),
    ("content-encoding", "response-content-encoding"),
];

/// Builds a read request from the version, range and conditions.
fn build_read_request<T>(
    request: &S3Request<T>,
    range: Option<Range>,
    part: Option<i32>,
    version: Option<&String>,
    conditions: Conditions,
    key: Option<CustomerKey>,
) -> S3Result<ReadRequest> {
    let version = translate::version(version.map(String::as_str)).map_err(s3)?;
    let requested = translate::read_range(range, part).map_err(s3)?;
    let if_range = range
        .and_then(|_| header(request, "if-range"))
        .map(translate::if_range);
    Ok(ReadRequest {
        version,
        range: requested,
        conditions,
        if_range,
        customer_key: key,
        checksums: false,
    })
}

/// Returns the opened object, or a 304 error.
fn opened(opened: ReadOutcome) -> S3Result<(ReadRange, OpenObject)> {
    match opened {
        ReadOutcome::Reading(requested, object) => Ok((requested, object)),
        ReadOutcome::NotModified(metadata) => Err(not_modified(&metadata)),
    }
}

impl Operations {
    pub(super) async fn on_get_object(
        &self,
        request: S3Request<GetObjectInput>,
    ) -> S3Result<S3Response<GetObjectOutput>> {
        let access = access_request(&request, &request.input.bucket)?;
        let overrides = header_overrides(&request.uri, access.requester())?;
        let input = &request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let conditions = translate::conditions(
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
            input.if_modified_since.clone(),
            input.if_unmodified_since.clone(),
        );
        let customer = self.customer_key_for_read(&request)?;
        let version = input.version_id.as_ref();
        let read_request = build_read_request(
            &request,
            input.range,
            input.part_number,
            version,
            conditions,
            customer,
        )?;
        let transport_choice = body_transport(as_sent(&request))?;
        let (requested, object) = opened(
            read_request
                .get(&*self.backend, &access, &key)
                .await
                .map_err(s3)?,
        )?;
        let OpenObject {
            manifest,
            attributes,
            version_id,
            parts,
            range,
            transports,
            mut body,
        } = object;
        let response = ObjectResponse {
            manifest: &manifest,
            attributes: &access.visible(&self.backend.config(), &attributes),
            version_id,
            parts: input.part_number.and(parts),
            range: response_range(requested, range, manifest.size),
            checksums: input.checksum_mode.is_some(),
            overrides: &overrides,
            customer: read_request.customer_key.as_ref(),
        };
        let mut headers = response.headers();
        if response.checksums && matches!(requested, ReadRange::Part(_)) {
            headers.extend(self.part_checksum(&access, &key, &response).await?);
        }
        let subject = Subject::new(&input.key, manifest.size, &attributes, manifest.modified_ms);
        self.add_expiration_header(&mut headers, &access, read_request.version, &subject);
        headers.extend(transport(transports));
        // s3s responds with 206 if this output field is set, so copy our header into it.
        let content_range = headers
            .get("content-range")
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        let (declined, is_delivered) = match transport_choice {
            BodyTransport::Rdma(memory) => {
                let response = (
                    &mut headers,
                    content_range.is_some(),
                    range.1 - range.0,
                    transports,
                );
                let declined =
                    Box::pin(self.deliver(&request, &memory, &mut *body, response)).await?;
                let is_delivered = declined.is_none();
                (declined, is_delivered)
            }
            BodyTransport::Declined(reason) => (Some(reason), false),
            BodyTransport::Http => (None, false),
        };
        if let Some(reason) = declined {
            self.fall_back_to_http(&request, &mut headers, reason)?;
        }
        let is_empty = is_delivered || range.0 == range.1;
        let blob = if is_empty {
            StreamingBlob::from(Body::empty())
        } else {
            prefetched_stream(body).await?
        };
        let output = GetObjectOutput {
            body: Some(blob),
            content_range,
            ..GetObjectOutput::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn on_head_object(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> S3Result<S3Response<HeadObjectOutput>> {
        let access = access_request(&request, &request.input.bucket)?;
        let overrides = header_overrides(&request.uri, access.requester())?;
        let input = &request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let conditions = translate::conditions(
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
            input.if_modified_since.clone(),
            input.if_unmodified_since.clone(),
        );
        let customer = self.customer_key_for_read(&request)?;
        let version = input.version_id.as_ref();
        let read_request = build_read_request(
            &request,
            input.range,
            input.part_number,
            version,
            conditions,
            customer,
        )?;
        let read_request = ReadRequest {
            checksums: input.checksum_mode.is_some(),
            ..read_request
        };
        let (requested, object) = opened(
            read_request
                .head(&*self.backend, &access, &key)
                .await
                .map_err(s3)?,
        )?;
        let OpenObject {
            manifest,
            attributes,
            version_id,
            parts,
            range,
            body,
            ..
        } = object;
        drop(body);
        let range = match requested {
            ReadRange::Part(_) => range,
            _ => {
                let size = manifest.size;
                requested
                    .resolve(size)
                    .ok_or_else(|| s3(ReadError::Range { size }))?
            }
        };
        let range = response_range(requested, range, manifest.size);
        let reply = ObjectResponse {
            manifest: &manifest,
            attributes: &access.visible(&self.backend.config(), &attributes),
            version_id,
            parts: input.part_number.and(parts),
            range,
            checksums: read_request.checksums,
            overrides: &overrides,
            customer: read_request.customer_key.as_ref(),
        };
        let is_partial = range.is_some();
        let mut headers = reply.headers();
        if reply.checksums && matches!(requested, ReadRange::Part(_)) {
            headers.extend(self.part_checksum(&access, &key, &reply).await?);
        }
        let subject = Subject::new(&input.key, manifest.size, &attributes, manifest.modified_ms);
        self.add_expiration_header(&mut headers, &access, read_request.version, &subject);
        let mut response = S3Response::with_headers(HeadObjectOutput::default(), headers);
        if is_partial {
            response.extensions.insert(PartialContent);
        }
        Ok(response)
    }

    /// Returns the checksum headers for one part of an object with a composite checksum. The
    /// manifest of such a read lists only that part.
    async fn part_checksum(
        &self,
        access: &AccessRequest,
        key: &ObjectKey,
        response: &ObjectResponse<'_>,
    ) -> S3Result<HeaderMap> {
        let ObjectResponse {
            manifest,
            attributes,
            ..
        } = response;
        let composite = manifest
            .checksums
            .iter()
            .find(|checksum| checksum.parts.is_some());
        let (Some(composite), tenfour_types::Body::Parts { parts, .. }) =
            (composite, &manifest.body)
        else {
            return Ok(HeaderMap::new());
        };
        let after = parts
            .first()
            .map_or(0, |part| part.number.saturating_sub(1));
        let page = reading::parts(
            &*self.backend,
            access,
            key,
            (manifest.version, attributes.id),
            after,
            1,
        )
        .await;
        let checksums = page
            .map_err(s3)?
            .parts
            .into_iter()
            .flat_map(|part| part.checksums);
        let matching = checksums.filter(|checksum| checksum.kind == composite.kind);
        let headers = matching.flat_map(|sum| {
            [
                (checksum::header(sum.kind), to_header_value(&sum)),
                ("x-amz-checksum-type", "COMPOSITE".to_owned()),
            ]
        });
        Ok(to_header_map(headers.collect()))
    }
}

fn not_modified(
    ObjectMetadata {
        manifest,
        attributes,
        version_id,
    }: &ObjectMetadata,
) -> S3Error {
    let mut error = S3Error::new(S3ErrorCode::NotModified);
    let version_id = *version_id;
    let response = ObjectResponse {
        manifest,
        attributes,
        version_id,
        parts: None,
        range: None,
        checksums: false,
        overrides: &[],
        customer: None,
    };
    let mut headers = response.headers();
    headers.remove("content-length");
    headers.remove("content-type");
    error.set_headers(headers);
    error
}

/// Returns the range for `Content-Range`, or `None` if the whole object was requested or the object
/// is empty.
fn response_range(requested: ReadRange, range: (u64, u64), size: u64) -> Option<(u64, u64)> {
    match requested {
        ReadRange::Head | ReadRange::All => None,
        _ if size == 0 => None,
        _ => Some(range),
    }
}

/// Returns the response header overrides in the query. They require a signature; otherwise anyone
/// could choose how a browser interprets a public object.
fn header_overrides(uri: &Uri, requester: &Requester) -> S3Result<Vec<(&'static str, String)>> {
    let query = Query::parse(uri.query());
    let value = |parameter: &str| {
        query
            .as_ref()
            .and_then(|query| query.get(parameter))
            .map(str::to_owned)
    };
    let overrides = OVERRIDABLE_HEADERS
        .into_iter()
        .filter_map(|(name, parameter)| Some((name, value(parameter)?)));
    let replaced: Vec<_> = overrides.collect();
    if requester.is_anonymous() && !replaced.is_empty() {
        let text = "Request specific response headers cannot be used for anonymous GET requests.";
        return Err(s3(errors::rejection(S3ErrorCode::InvalidRequest, text)));
    }
    Ok(replaced)
}

/// Returns the body stream after reading its first chunk, so that an unreadable object gets an
/// error status.
async fn prefetched_stream(mut sink: Box<dyn Sink>) -> S3Result<StreamingBlob> {
    let first = sink.next().await.transpose().map_err(s3)?;
    Ok(stream(first, sink))
}

/// Streams the body. An error closes the connection, since the length has already been sent.
fn stream(first: Option<Bytes>, sink: Box<dyn Sink>) -> StreamingBlob {
    let frames = futures::stream::unfold((first, Some(sink)), |(first, sink)| async move {
        let mut sink = sink?;
        let next = match first {
            Some(bytes) => Ok(bytes),
            None => sink.next().await?,
        };
        match next {
            Ok(bytes) => Some((Ok(Frame::data(bytes)), (None, Some(sink)))),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "read failed in the middle of a response; closing the connection"
                );
                Some((Err(error), (None, None)))
            }
        }
    });
    StreamingBlob::from(Body::http_body_unsync(StreamBody::new(frames)))
}
