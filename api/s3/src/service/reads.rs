//! Objects: get and head.

use super::encryption::answered;
use super::operations::{Operations, header, wants};
use super::rdma_body::{Carrier, carrier};
use super::translate;
use crate::body::expected::print;
use crate::errors::{self, s3};
use crate::query::Query;
use crate::request::normalize::as_sent;
use crate::response::headers::{Answer, Partial, transport};
use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::{HeaderMap, Uri};
use s3s::dto::{GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput, Range, StreamingBlob};
use s3s::{Body, S3Error, S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_kms::CustomerKey;
use tenfour_ops::conditions::Conditions;
use tenfour_ops::lifecycle::Subject;
use tenfour_ops::reading::{Asked, Known, Opened};
use tenfour_ops::requester::{Requester, Wants};
use tenfour_ops::transfer::{ReadError, Reading, Sink, Wanted};
use tenfour_ops::{checksum, reading};
use tenfour_types::ObjectKey;

/// Headers of the answer that a query may replace.
const REPLACEABLE: [(&str, &str); 6] = [
    ("content-type", "response-content-type"),
    ("content-language", "response-content-language"),
    ("expires", "response-expires"),
    ("cache-control", "response-cache-control"),
    ("content-disposition", "response-content-disposition"),
    ("content-encoding", "response-content-encoding"),
];

/// What is asked for, and on which conditions.
fn asked<T>(
    request: &S3Request<T>,
    range: Option<Range>,
    part: Option<i32>,
    version: Option<&String>,
    conditions: Conditions,
    key: Option<CustomerKey>,
) -> S3Result<Asked> {
    let version = translate::version(version.map(String::as_str)).map_err(s3)?;
    let wanted = translate::wanted(range, part).map_err(s3)?;
    let if_range = range.and_then(|_| header(request, "if-range")).map(translate::if_range);
    Ok(Asked { version, wanted, conditions, if_range, key, checksums: false })
}

/// The object, or 304.
fn opened(opened: Opened) -> S3Result<(Wanted, Reading)> {
    match opened {
        Opened::Reading(wanted, reading) => Ok((wanted, reading)),
        Opened::NotModified(known) => Err(not_modified(&known)),
    }
}

impl Operations {
    pub(super) async fn on_get_object(
        &self,
        request: S3Request<GetObjectInput>,
    ) -> S3Result<S3Response<GetObjectOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let replaced = replaced(&request.uri, wants.who())?;
        let input = &request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let conditions = translate::conditions(
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
            input.if_modified_since.clone(),
            input.if_unmodified_since.clone(),
        );
        let customer = self.key_to_read(&request)?;
        let version = input.version_id.as_ref();
        let asked = asked(&request, input.range, input.part_number, version, conditions, customer)?;
        let carrier = carrier(as_sent(&request))?;
        let (wanted, reading) = opened(asked.get(&*self.backend, &wants, &key).await.map_err(s3)?)?;
        let Reading { manifest, attributes, version_id, parts, range, transports, mut body } = reading;
        let answer = Answer {
            manifest: &manifest,
            attributes: &wants.visible(&self.backend.config(), &attributes),
            version_id,
            parts: input.part_number.and(parts),
            range: partial(wanted, range, manifest.size),
            checksums: input.checksum_mode.is_some(),
            replaced: &replaced,
            customer: asked.key.as_ref(),
        };
        let mut headers = answer.headers();
        if answer.checksums && matches!(wanted, Wanted::Part(_)) {
            headers.extend(self.part_checksum(&wants, &key, &answer).await?);
        }
        let subject = Subject::new(&input.key, manifest.size, &attributes, manifest.modified_ms);
        self.tell_expiration(&mut headers, &wants, asked.version, &subject);
        headers.extend(transport(transports));
        // The library sets 206 by this field; its value is that of ours.
        let content_range =
            headers.get("content-range").and_then(|value| value.to_str().ok()).map(str::to_owned);
        let (declined, is_delivered) = match carrier {
            Carrier::Rdma(memory) => {
                let answer = (&mut headers, content_range.is_some(), range.1 - range.0, transports);
                let declined = Box::pin(self.deliver(&request, &memory, &mut *body, answer)).await?;
                let is_delivered = declined.is_none();
                (declined, is_delivered)
            }
            Carrier::Declined(reason) => (Some(reason), false),
            Carrier::Http => (None, false),
        };
        if let Some(reason) = declined {
            self.declined(&request, &mut headers, reason)?;
        }
        let is_empty = is_delivered || range.0 == range.1;
        let blob = if is_empty { StreamingBlob::from(Body::empty()) } else { begun(body).await? };
        let output = GetObjectOutput { body: Some(blob), content_range, ..GetObjectOutput::default() };
        Ok(S3Response::with_headers(output, headers))
    }

    pub(super) async fn on_head_object(
        &self,
        request: S3Request<HeadObjectInput>,
    ) -> S3Result<S3Response<HeadObjectOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let replaced = replaced(&request.uri, wants.who())?;
        let input = &request.input;
        let key = translate::key(&input.key).map_err(s3)?;
        let conditions = translate::conditions(
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
            input.if_modified_since.clone(),
            input.if_unmodified_since.clone(),
        );
        let customer = self.key_to_read(&request)?;
        let version = input.version_id.as_ref();
        let asked = asked(&request, input.range, input.part_number, version, conditions, customer)?;
        let asked = Asked { checksums: input.checksum_mode.is_some(), ..asked };
        let (wanted, reading) = opened(asked.head(&*self.backend, &wants, &key).await.map_err(s3)?)?;
        let Reading { manifest, attributes, version_id, parts, range, body, .. } = reading;
        drop(body);
        let range = match wanted {
            Wanted::Part(_) => range,
            _ => {
                let size = manifest.size;
                wanted.range_of(size).ok_or_else(|| s3(ReadError::Range { size }))?
            }
        };
        let range = partial(wanted, range, manifest.size);
        let answer = Answer {
            manifest: &manifest,
            attributes: &wants.visible(&self.backend.config(), &attributes),
            version_id,
            parts: input.part_number.and(parts),
            range,
            checksums: asked.checksums,
            replaced: &replaced,
            customer: asked.key.as_ref(),
        };
        let is_partial = range.is_some();
        let mut headers = answer.headers();
        if answer.checksums && matches!(wanted, Wanted::Part(_)) {
            headers.extend(self.part_checksum(&wants, &key, &answer).await?);
        }
        let subject = Subject::new(&input.key, manifest.size, &attributes, manifest.modified_ms);
        self.tell_expiration(&mut headers, &wants, asked.version, &subject);
        let mut response = S3Response::with_headers(HeadObjectOutput::default(), headers);
        if is_partial {
            response.extensions.insert(Partial);
        }
        Ok(response)
    }

    /// The checksum headers of one part of an object with a composite checksum. The manifest of such a read lists only that part.
    async fn part_checksum(
        &self,
        wants: &Wants,
        key: &ObjectKey,
        answer: &Answer<'_>,
    ) -> S3Result<HeaderMap> {
        let Answer { manifest, attributes, .. } = answer;
        let composite = manifest.checksums.iter().find(|checksum| checksum.parts.is_some());
        let (Some(composite), tenfour_types::Body::Parts { parts, .. }) = (composite, &manifest.body) else {
            return Ok(HeaderMap::new());
        };
        let after = parts.first().map_or(0, |part| part.number.saturating_sub(1));
        let page =
            reading::parts(&*self.backend, wants, key, (manifest.version, attributes.id), after, 1).await;
        let checksums = page.map_err(s3)?.parts.into_iter().flat_map(|part| part.checksums);
        let of_kind = checksums.filter(|checksum| checksum.kind == composite.kind);
        let headers = of_kind.flat_map(|sum| {
            [(checksum::header(sum.kind), print(&sum)), ("x-amz-checksum-type", "COMPOSITE".to_owned())]
        });
        Ok(answered(headers.collect()))
    }
}

fn not_modified(Known { manifest, attributes, version_id }: &Known) -> S3Error {
    let mut error = S3Error::new(S3ErrorCode::NotModified);
    let version_id = *version_id;
    let answer = Answer {
        manifest,
        attributes,
        version_id,
        parts: None,
        range: None,
        checksums: false,
        replaced: &[],
        customer: None,
    };
    let mut headers = answer.headers();
    headers.remove("content-length");
    headers.remove("content-type");
    error.set_headers(headers);
    error
}

/// The range to name in the answer: none when the whole object was asked for, or there is no byte to name.
fn partial(wanted: Wanted, range: (u64, u64), size: u64) -> Option<(u64, u64)> {
    match wanted {
        Wanted::Head | Wanted::All => None,
        _ if size == 0 => None,
        _ => Some(range),
    }
}

/// The headers that a query replaces. Only who signs may: strangers would choose what a browser takes a public object for.
fn replaced(uri: &Uri, who: &Requester) -> S3Result<Vec<(&'static str, String)>> {
    let query = Query::parse(uri.query());
    let value = |parameter: &str| query.as_ref().and_then(|query| query.get(parameter)).map(str::to_owned);
    let named = REPLACEABLE.into_iter().filter_map(|(name, parameter)| Some((name, value(parameter)?)));
    let replaced: Vec<_> = named.collect();
    if who.is_anonymous() && !replaced.is_empty() {
        let text = "Request specific response headers cannot be used for anonymous GET requests.";
        return Err(s3(errors::refusal(S3ErrorCode::InvalidRequest, text)));
    }
    Ok(replaced)
}

/// The bytes, the first of which are there before the head is sent: an object that cannot be read is answered with an error.
async fn begun(mut sink: Box<dyn Sink>) -> S3Result<StreamingBlob> {
    let first = sink.next().await.transpose().map_err(s3)?;
    Ok(stream(first, sink))
}

/// The bytes as they come; an error breaks the connection, since the length was announced.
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
                tracing::warn!(%error, "an answer breaks off");
                Some((Err(error), (None, None)))
            }
        }
    });
    StreamingBlob::from(Body::http_body_unsync(StreamBody::new(frames)))
}
