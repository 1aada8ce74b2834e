//! The control requests of S3 over RDMA by HTTP headers: connect and disconnect, prepare, ready and cancel.
//!
//! Their paths name no bucket, so they go to a service of their own, which takes any path and ends here; the signature is verified there as
//! everywhere, over every `x-amz-*` header, and sessions are the signer's. What each does is in `tenfour_api_rdma::token`.

use super::rdma_body::{count_refusal, moved};
use super::translate;
use crate::body::buffered::verify;
use crate::body::expected::Expected;
use crate::errors::{self, Refusal, s3};
use crate::query::{Query, percent_decode};
use crate::request::auth::bucket_name;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue, TRANSFER_ENCODING};
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use s3s::route::S3Route;
use s3s::validation::NameValidation;
use s3s::{Body, S3ErrorCode, S3Request, S3Response, S3Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_api_rdma::token::{Agreed, Checks, TokenRefusal, Tokens};
use tenfour_metadata_client::api::Precondition;
use tenfour_ops::encryption::{Encrypting, Sought, unlock};
use tenfour_ops::reading::{admitted, open};
use tenfour_ops::requester::{Requester, Wants};
use tenfour_ops::transfer::{Destination, ReadError, Wanted};
use tenfour_ops::{Backend, actions, facts, upload};
use tenfour_types::rdma_token::HIPOBJ_RC_V2;
use tenfour_types::rdma_token::control::{
    Connect, ControlError, Lookup, Op, Prepare, Ready, Words, session, speaks_hipobj,
};
use tenfour_types::rdma_token::headers::{
    CANCEL_PATH, CONNECT_PATH, COOKIE, DISCONNECT_PATH, ETAG, PREPARE_PATH, PROTOCOL, PROTOCOL_STATUS,
    READY_PATH, REPLY,
};
use tenfour_types::{ChecksumKind, Headers, ObjectKey, UploadId, VersionRef};

/// Takes paths that name no bucket.
pub struct AnyName;

impl NameValidation for AnyName {
    fn validate_bucket_name(&self, _: &str) -> bool {
        true
    }
}

/// Answers control requests.
pub struct Control {
    backend: Arc<dyn Backend>,
    tokens: Arc<Tokens>,
}

/// An answer without a body.
struct ControlAnswer {
    status: StatusCode,
    headers: HeaderMap,
}

impl ControlAnswer {
    fn new(status: StatusCode, words: Words) -> Self {
        let mut headers = HeaderMap::new();
        for (name, value) in words {
            if let Ok(value) = HeaderValue::from_str(&value) {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
        Self { status, headers }
    }
}

/// A header that comes once.
struct SingleHeaders<'a>(&'a HeaderMap);

impl Lookup for SingleHeaders<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        let mut values = self.0.get_all(name).iter();
        let value = values.next()?;
        value.to_str().ok().filter(|_| values.next().is_none())
    }
}

#[async_trait::async_trait]
impl S3Route for Control {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let Some(known) = &request.credentials else {
            return Err(s3(errors::refusal(S3ErrorCode::AccessDenied, "Access Denied")));
        };
        let requester = Requester::new(&known.access_key, known.secret_key.expose());
        let requester = requester.by(request.extensions.get()).within(request.extensions.get());
        match self.answer(&request, &requester).await {
            Ok(told) => {
                let mut response = S3Response::with_headers(Body::empty(), told.headers);
                response.status = Some(told.status);
                Ok(response)
            }
            Err(refusal) => {
                count_refusal(self.tokens.counters(), &refusal);
                Err(s3(refusal))
            }
        }
    }
}

impl Control {
    /// Over a backend.
    pub fn new(backend: Arc<dyn Backend>, tokens: Arc<Tokens>) -> Self {
        Self { backend, tokens }
    }

    async fn answer(
        &self,
        request: &S3Request<Body>,
        requester: &Requester,
    ) -> Result<ControlAnswer, Refusal> {
        let (headers, user) = (SingleHeaders(&request.headers), &*requester.access_key);
        let path = request.uri.path();
        if ![CONNECT_PATH, DISCONNECT_PATH, PREPARE_PATH, READY_PATH, CANCEL_PATH].contains(&path) {
            return Err(errors::custom("NoSuchControl", 404, "There is no such control request."));
        }
        if request.method != Method::POST {
            return Err(errors::refusal(S3ErrorCode::MethodNotAllowed, "Control requests are POSTs."));
        }
        let length = headers.header(CONTENT_LENGTH.as_str()).unwrap_or("0");
        if length != "0" || request.headers.contains_key(TRANSFER_ENCODING) {
            return Err(errors::refusal(S3ErrorCode::InvalidRequest, "A control request has no body."));
        }
        // So a checksum in its headers is that of nothing, and not of the memory.
        verify(b"", &Expected::of(&request.headers)?, &[])?;
        match path {
            CONNECT_PATH => {
                let wanted = Connect::read(&headers).map_err(refused)?;
                let connected = self.tokens.connect(user, &wanted).await?;
                Ok(ControlAnswer::new(StatusCode::OK, connected.words()))
            }
            DISCONNECT_PATH => {
                self.tokens.disconnect(user, session(&headers).map_err(refused)?);
                Ok(ControlAnswer::new(StatusCode::NO_CONTENT, Vec::new()))
            }
            CANCEL_PATH => {
                speaks_hipobj(&headers).map_err(refused)?;
                self.tokens.cancel(user, session(&headers).map_err(refused)?);
                let words = vec![(PROTOCOL, HIPOBJ_RC_V2.to_owned())];
                Ok(ControlAnswer::new(StatusCode::NO_CONTENT, words))
            }
            PREPARE_PATH => self.prepare(requester, &headers).await.map_err(marked),
            _ => self.ready(requester, &headers).await.map_err(marked),
        }
    }

    async fn prepare(
        &self,
        requester: &Requester,
        headers: &SingleHeaders<'_>,
    ) -> Result<ControlAnswer, Refusal> {
        let prepare = Prepare::read(headers).map_err(refused)?;
        let target = Target::of(&prepare)?;
        let wants = target.wants(requester, prepare.op)?;
        let wants = admitted(&*self.backend, wants, Some(&target.key), target.version).await?;
        if let Some(reason) = self.tokens.unavailable() {
            return Err(TokenRefusal::NotSupported(reason).into());
        }
        match (prepare.op, target.part) {
            (Op::Get, _) => {
                let mut known =
                    open(&*self.backend, &wants, &target.key, target.version, Wanted::Head).await?;
                unlock(&*self.backend, &wants, &mut known, None, Sought::Description).await?;
                let size = known.manifest.size;
                if prepare.offset + prepare.bytes > size {
                    return Err(ReadError::Range { size }.into());
                }
            }
            (Op::Put, Some((upload, _))) => {
                self.part(&wants, &target.key, upload).await?;
            }
            (Op::Put, None) => {}
        }
        let prepared = self.tokens.prepare(&requester.access_key, prepare).await?;
        Ok(ControlAnswer::new(StatusCode::OK, prepared.prepared_words()))
    }

    async fn ready(
        &self,
        requester: &Requester,
        headers: &SingleHeaders<'_>,
    ) -> Result<ControlAnswer, Refusal> {
        let ready = Ready::read(headers).map_err(refused)?;
        let mut agreed = self.tokens.ready(&requester.access_key, &ready).await?;
        let target = Target::of(agreed.prepare())?;
        let wants = target.wants(requester, agreed.prepare().op)?;
        let (moved, etag) = match agreed.prepare().op {
            Op::Get => self.send(&wants, &target, &agreed).await?,
            Op::Put => self.store(&wants, target, &mut agreed).await?,
        };
        agreed.finish();
        let mut told = ControlAnswer::new(
            StatusCode::OK,
            vec![
                (PROTOCOL, HIPOBJ_RC_V2.to_owned()),
                (COOKIE, format!("{:08x}", ready.cookie)),
                (ETAG, etag),
            ],
        );
        told.headers.extend(moved);
        Ok(told)
    }

    async fn send(
        &self,
        wants: &Wants,
        target: &Target,
        agreed: &Agreed,
    ) -> Result<(HeaderMap, String), Refusal> {
        let Prepare { bytes, offset, .. } = *agreed.prepare();
        let wanted = Wanted::From(offset, Some(offset + bytes));
        let mut reading = open(&*self.backend, wants, &target.key, target.version, wanted).await?;
        if reading.range != (offset, offset + bytes) {
            return Err(ReadError::Range { size: reading.manifest.size }.into());
        }
        unlock(&*self.backend, wants, &mut reading, None, Sought::Bytes).await?;
        agreed.deliver(&mut *reading.body, bytes).await?;
        let counters = self.tokens.counters();
        counters.gets.fetch_add(1, Ordering::Relaxed);
        let etag = format!("\"{}\"", reading.manifest.etag);
        Ok((moved(counters, "200", bytes, reading.transports), etag))
    }

    async fn store(
        &self,
        wants: &Wants,
        target: Target,
        agreed: &mut Agreed,
    ) -> Result<(HeaderMap, String), Refusal> {
        let bytes = agreed.prepare().bytes;
        let (to, kind, encrypting) = match target.part {
            Some((upload, number)) => {
                let (kind, encrypting) = self.part(wants, &target.key, upload).await?;
                (Destination::Part { key: target.key, upload, number }, kind, encrypting)
            }
            None => {
                let encrypting = Encrypting::new(&*self.backend, wants, None).await?;
                let (mut headers, precondition) = (Headers::default(), Precondition::None);
                encrypting.mark(&mut headers);
                let to = Destination::Object { key: target.key, headers, precondition };
                (to, ChecksumKind::Crc64Nvme, encrypting)
            }
        };
        let mut source = agreed.receive(Checks { kept: vec![kind], ..Checks::default() }).await?;
        let stored = encrypting.store(&*self.backend, wants, to, &mut source).await;
        let stored = stored.map_err(|error| source.refusal(error))?;
        let counters = self.tokens.counters();
        counters.puts.fetch_add(1, Ordering::Relaxed);
        let etag = format!("\"{}\"", stored.summary.etag);
        Ok((moved(counters, "200", bytes, stored.transports), etag))
    }

    /// The kind of checksum that parts of an upload have, and how they are encrypted.
    async fn part(
        &self,
        wants: &Wants,
        key: &ObjectKey,
        id: UploadId,
    ) -> Result<(ChecksumKind, Encrypting), Refusal> {
        let view = upload::parts(&*self.backend, wants, key, id, 0, 1).await?.upload;
        let kind = upload::kept_kind(&view, None)?;
        Ok((kind, Encrypting::part(&*self.backend, wants, &view.headers, None).await?))
    }
}

/// What a transfer is for.
struct Target {
    bucket: String,
    key: ObjectKey,
    part: Option<(UploadId, u32)>,
    /// Of a GET.
    version: Option<VersionRef>,
    /// As the client named it.
    version_id: Option<String>,
}

impl Target {
    fn of(prepare: &Prepare) -> Result<Self, Refusal> {
        let invalid = |text: &'static str| errors::refusal(S3ErrorCode::InvalidArgument, text);
        let malformed = || invalid("x-amz-rdma-target is not /BUCKET/KEY, percent-encoded.");
        let (path, query) = prepare.target.split_once('?').unwrap_or((&prepare.target, ""));
        let (bucket, key) =
            path.strip_prefix('/').and_then(|path| path.split_once('/')).ok_or_else(malformed)?;
        let decode = |text| percent_decode(text, false).filter(|text| !text.is_empty()).ok_or_else(malformed);
        let query = Query::parse(Some(query)).ok_or_else(malformed)?;
        let part = match (prepare.op, query.get("uploadId"), query.get("partNumber")) {
            (_, None, None) => None,
            (Op::Put, Some(upload), Some(number)) => {
                let number = number.parse().map_err(|_| invalid("partNumber is not a number."))?;
                Some((translate::upload(upload)?, translate::part_number(number)?))
            }
            _ => {
                return Err(invalid(
                    "x-amz-rdma-target names a part by uploadId and partNumber, of a PUT only.",
                ));
            }
        };
        let version_id = query.get("versionId").filter(|_| prepare.op == Op::Get).map(str::to_owned);
        let version = translate::version(version_id.as_deref())?;
        if query.count() != if part.is_some() { 2 } else { usize::from(version.is_some()) } {
            return Err(invalid("The query of x-amz-rdma-target has parameters that mean nothing here."));
        }
        if prepare.op == Op::Put && prepare.offset != 0 {
            return Err(invalid(
                "x-amz-rdma-offset of a PUT is 0: there is no writing into the middle of an object.",
            ));
        }
        Ok(Self { bucket: decode(bucket)?, key: translate::key(&decode(key)?)?, part, version, version_id })
    }

    fn wants(&self, requester: &Requester, op: Op) -> Result<Wants, Refusal> {
        let operation = match (op, self.part) {
            (Op::Get, _) => "GetObject",
            (Op::Put, Some(_)) => "UploadPart",
            (Op::Put, None) => "PutObject",
        };
        let actions = actions::of(operation, self.version.is_some()).unwrap_or_default();
        let wants = requester.wants(bucket_name(&self.bucket)?, None);
        let known = [facts::of_creation(operation), facts::of_version(self.version_id.as_deref())].concat();
        Ok(wants.asking(actions, Some(self.key.as_str())).knowing(known))
    }
}

/// What is wrong with the words of a control request.
fn refused(error: ControlError) -> Refusal {
    let text = format!("{error}.");
    match error {
        ControlError::Protocol => errors::custom("RDMANotSupported", 501, text)
            .header(PROTOCOL_STATUS, "unsupported")
            .header(REPLY, "501"),
        ControlError::NotReliable => TokenRefusal::NotSupported(text).into(),
        ControlError::Token(_) => TokenRefusal::Invalid(text).into(),
        ControlError::Missing(_) | ControlError::Malformed(..) => {
            errors::refusal(S3ErrorCode::InvalidArgument, text)
        }
    }
}

/// Clients of `hipobj-rc-v2` take a 501 for what it is by this mark.
fn marked(refusal: Refusal) -> Refusal {
    if refusal.status() == Some(501) { refusal.header(PROTOCOL_STATUS, "unsupported") } else { refusal }
}
