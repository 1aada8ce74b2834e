//! Handles the control requests of S3 over RDMA. These are HTTP requests that carry all their
//! arguments in headers:
//!
//! - `connect` and `disconnect` open and close a client's RDMA session.
//! - `prepare` negotiates a single transfer.
//! - `ready` runs a prepared transfer, and `cancel` abandons it.
//!
//! The URL path of a control request contains no bucket name. Control requests therefore go to a
//! separate instance of the S3 library (s3s), which accepts any path. The library verifies the
//! signature, which covers every `x-amz-*` header, and then routes the request here.
//!
//! An RDMA session belongs to the access key that signed the request. Sessions and transfers are
//! implemented in the `token` module of `api/rdma`.

use super::rdma_body::{count_rdma_error, record_transfer};
use super::translate;
use crate::body::buffered::verify_digests;
use crate::body::expected::ExpectedDigests;
use crate::errors::{self, Rejection, invalid_argument, to_s3_error};
use crate::query::{Query, percent_decode};
use crate::request::auth::parse_bucket_name;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue, TRANSFER_ENCODING};
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use s3s::route::S3Route;
use s3s::validation::NameValidation;
use s3s::{Body, S3ErrorCode, S3Request, S3Response, S3Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_api_rdma::token::{ExpectedChecksums, NegotiatedTransfer, TokenService, TransferError};
use tenfour_metadata_client::api::Precondition;
use tenfour_ops::encryption::{ReadScope, WriteEncryption, unlock_for_read};
use tenfour_ops::reading::{authorize_before_body, open};
use tenfour_ops::requester::{AccessRequest, Requester};
use tenfour_ops::transfer::{ReadError, ReadRange, WriteDestination};
use tenfour_ops::{Backend, actions, condition_keys, upload};
use tenfour_types::rdma_token::HIPOBJ_RC_V2;
use tenfour_types::rdma_token::control::{
    Connect, ControlError, HeaderList, HeaderLookup, PrepareRequest, ReadyRequest,
    TransferDirection, check_hipobj_protocol, parse_session_id,
};
use tenfour_types::rdma_token::headers::{
    CANCEL_PATH, CONNECT_PATH, COOKIE, DISCONNECT_PATH, ETAG, PREPARE_PATH, PROTOCOL,
    PROTOCOL_STATUS, READY_PATH, REPLY,
};
use tenfour_types::{ChecksumKind, Headers, ObjectKey, UploadId, VersionRef};

/// Disables bucket name validation, because the URL path of a control request is not a bucket name.
pub struct AnyBucketName;

impl NameValidation for AnyBucketName {
    fn validate_bucket_name(&self, _: &str) -> bool {
        true
    }
}

/// The s3s route that handles control requests.
pub struct RdmaControlRoute {
    backend: Arc<dyn Backend>,
    rdma_token_service: Arc<TokenService>,
}

/// The response to a control request, which never has a body.
struct ControlResponse {
    status: StatusCode,
    headers: HeaderMap,
}

impl ControlResponse {
    fn new(status: StatusCode, header_list: HeaderList) -> Self {
        let mut headers = HeaderMap::new();
        for (name, value) in header_list {
            if let Ok(value) = HeaderValue::from_str(&value) {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
        Self { status, headers }
    }
}

/// Header lookup that treats a repeated header as absent.
struct SingleValueHeaders<'a>(&'a HeaderMap);

impl HeaderLookup for SingleValueHeaders<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        let mut values = self.0.get_all(name).iter();
        let value = values.next()?;
        value.to_str().ok().filter(|_| values.next().is_none())
    }
}

#[async_trait::async_trait]
impl S3Route for RdmaControlRoute {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let Some(credentials) = &request.credentials else {
            return Err(to_s3_error(errors::rejection(
                S3ErrorCode::AccessDenied,
                "Access Denied",
            )));
        };
        let requester = Requester::new(&credentials.access_key, credentials.secret_key.expose());
        let requester = requester
            .with_request_context(request.extensions.get())
            .with_session(request.extensions.get());
        match self.handle_request(&request, &requester).await {
            Ok(control_response) => {
                let mut response =
                    S3Response::with_headers(Body::empty(), control_response.headers);
                response.status = Some(control_response.status);
                Ok(response)
            }
            Err(error) => {
                count_rdma_error(self.rdma_token_service.counters(), &error);
                Err(to_s3_error(error))
            }
        }
    }
}

impl RdmaControlRoute {
    pub fn new(backend: Arc<dyn Backend>, rdma_token_service: Arc<TokenService>) -> Self {
        Self {
            backend,
            rdma_token_service,
        }
    }

    async fn handle_request(
        &self,
        request: &S3Request<Body>,
        requester: &Requester,
    ) -> Result<ControlResponse, Rejection> {
        let headers = SingleValueHeaders(&request.headers);
        let owner = &requester.account_name(&self.backend.config());
        let path = request.uri.path();
        if ![
            CONNECT_PATH,
            DISCONNECT_PATH,
            PREPARE_PATH,
            READY_PATH,
            CANCEL_PATH,
        ]
        .contains(&path)
        {
            return Err(errors::custom_rejection(
                "NoSuchControl",
                404,
                "The URL path does not name an RDMA control request.",
            ));
        }
        if request.method != Method::POST {
            return Err(errors::rejection(
                S3ErrorCode::MethodNotAllowed,
                "RDMA control requests must use POST.",
            ));
        }
        let content_length = headers.header(CONTENT_LENGTH.as_str()).unwrap_or("0");
        if content_length != "0" || request.headers.contains_key(TRANSFER_ENCODING) {
            return Err(errors::invalid_request(
                "An RDMA control request must not have a body.",
            ));
        }
        // A checksum header describes the (empty) HTTP body, not the data sent over RDMA.
        verify_digests(b"", &ExpectedDigests::from_headers(&request.headers)?, &[])?;
        match path {
            CONNECT_PATH => {
                let connect_request =
                    Connect::from_headers(&headers).map_err(control_error_to_rejection)?;
                let connect_response = self
                    .rdma_token_service
                    .connect(owner, &connect_request)
                    .await?;
                Ok(ControlResponse::new(
                    StatusCode::OK,
                    connect_response.to_headers(),
                ))
            }
            DISCONNECT_PATH => {
                self.rdma_token_service.disconnect(
                    owner,
                    parse_session_id(&headers).map_err(control_error_to_rejection)?,
                );
                Ok(ControlResponse::new(StatusCode::NO_CONTENT, Vec::new()))
            }
            CANCEL_PATH => {
                check_hipobj_protocol(&headers).map_err(control_error_to_rejection)?;
                self.rdma_token_service.cancel_transfer(
                    owner,
                    parse_session_id(&headers).map_err(control_error_to_rejection)?,
                );
                let response_headers = vec![(PROTOCOL, HIPOBJ_RC_V2.to_owned())];
                Ok(ControlResponse::new(
                    StatusCode::NO_CONTENT,
                    response_headers,
                ))
            }
            PREPARE_PATH => self
                .handle_prepare(requester, &headers)
                .await
                .map_err(with_unsupported_status_header),
            _ => self
                .handle_ready(requester, &headers)
                .await
                .map_err(with_unsupported_status_header),
        }
    }

    async fn handle_prepare(
        &self,
        requester: &Requester,
        headers: &SingleValueHeaders<'_>,
    ) -> Result<ControlResponse, Rejection> {
        let prepare_request =
            PrepareRequest::from_headers(headers).map_err(control_error_to_rejection)?;
        let transfer_object = TransferObject::from_prepare(&prepare_request)?;
        let access_request = transfer_object.build_access_request(requester, prepare_request.op)?;
        let access_request = authorize_before_body(
            &*self.backend,
            access_request,
            Some(&transfer_object.key),
            transfer_object.version,
        )
        .await?;
        if let Some(reason) = self.rdma_token_service.unavailable_reason() {
            return Err(TransferError::NotSupported(reason).into());
        }
        match (prepare_request.op, transfer_object.upload_id_and_part) {
            (TransferDirection::Get, _) => {
                let mut object = open(
                    &*self.backend,
                    &access_request,
                    &transfer_object.key,
                    transfer_object.version,
                    ReadRange::Head,
                )
                .await?;
                unlock_for_read(
                    &*self.backend,
                    &access_request,
                    &mut object,
                    None,
                    ReadScope::Metadata,
                )
                .await?;
                let object_size = object.manifest.size;
                if prepare_request.offset + prepare_request.bytes > object_size {
                    return Err(ReadError::InvalidRange { size: object_size }.into());
                }
            }
            (TransferDirection::Put, Some((upload_id, _))) => {
                self.load_part_settings(&access_request, &transfer_object.key, upload_id)
                    .await?;
            }
            (TransferDirection::Put, None) => {}
        }
        let prepare_response = self
            .rdma_token_service
            .prepare_transfer(
                &requester.account_name(&self.backend.config()),
                prepare_request,
            )
            .await?;
        Ok(ControlResponse::new(
            StatusCode::OK,
            prepare_response.to_prepare_headers(),
        ))
    }

    async fn handle_ready(
        &self,
        requester: &Requester,
        headers: &SingleValueHeaders<'_>,
    ) -> Result<ControlResponse, Rejection> {
        let ready_request =
            ReadyRequest::from_headers(headers).map_err(control_error_to_rejection)?;
        let mut transfer = self
            .rdma_token_service
            .take_and_connect_transfer(
                &requester.account_name(&self.backend.config()),
                &ready_request,
            )
            .await?;
        let transfer_object = TransferObject::from_prepare(transfer.prepare_request())?;
        let access_request =
            transfer_object.build_access_request(requester, transfer.prepare_request().op)?;
        let (transfer_headers, etag) = match transfer.prepare_request().op {
            TransferDirection::Get => {
                self.transfer_to_client(&access_request, &transfer_object, &transfer)
                    .await?
            }
            TransferDirection::Put => {
                self.transfer_from_client(&access_request, transfer_object, &mut transfer)
                    .await?
            }
        };
        transfer.finish();
        let mut response = ControlResponse::new(
            StatusCode::OK,
            vec![
                (PROTOCOL, HIPOBJ_RC_V2.to_owned()),
                (COOKIE, format!("{:08x}", ready_request.cookie)),
                (ETAG, etag),
            ],
        );
        response.headers.extend(transfer_headers);
        Ok(response)
    }

    async fn transfer_to_client(
        &self,
        access_request: &AccessRequest,
        transfer_object: &TransferObject,
        transfer: &NegotiatedTransfer,
    ) -> Result<(HeaderMap, String), Rejection> {
        let PrepareRequest { bytes, offset, .. } = *transfer.prepare_request();
        let range = ReadRange::From(offset, Some(offset + bytes));
        let mut object = open(
            &*self.backend,
            access_request,
            &transfer_object.key,
            transfer_object.version,
            range,
        )
        .await?;
        if object.range != (offset, offset + bytes) {
            return Err(ReadError::InvalidRange {
                size: object.manifest.size,
            }
            .into());
        }
        unlock_for_read(
            &*self.backend,
            access_request,
            &mut object,
            None,
            ReadScope::Data,
        )
        .await?;
        transfer.write_to_client(&mut *object.body, bytes).await?;
        let counters = self.rdma_token_service.counters();
        counters.gets.fetch_add(1, Ordering::Relaxed);
        let etag = format!("\"{}\"", object.manifest.etag);
        Ok((
            record_transfer(counters, "200", bytes, object.transports),
            etag,
        ))
    }

    async fn transfer_from_client(
        &self,
        access_request: &AccessRequest,
        transfer_object: TransferObject,
        transfer: &mut NegotiatedTransfer,
    ) -> Result<(HeaderMap, String), Rejection> {
        let byte_count = transfer.prepare_request().bytes;
        let (destination, checksum_kind, encryption) = match transfer_object.upload_id_and_part {
            Some((upload_id, part_number)) => {
                let (checksum_kind, encryption) = self
                    .load_part_settings(access_request, &transfer_object.key, upload_id)
                    .await?;
                (
                    WriteDestination::Part {
                        key: transfer_object.key,
                        upload_id,
                        part_number,
                    },
                    checksum_kind,
                    encryption,
                )
            }
            None => {
                let encryption = WriteEncryption::new(&*self.backend, access_request, None).await?;
                let mut headers = Headers::default();
                let precondition = Precondition::None;
                encryption.add_to_headers(&mut headers);
                let destination = WriteDestination::Object {
                    key: transfer_object.key,
                    headers,
                    precondition,
                };
                (destination, ChecksumKind::Crc64Nvme, encryption)
            }
        };
        let mut body_source = transfer
            .receive_body(ExpectedChecksums {
                stored_checksum_kinds: vec![checksum_kind],
                ..ExpectedChecksums::default()
            })
            .await?;
        let put_result = encryption
            .store(
                &*self.backend,
                access_request,
                destination,
                &mut body_source,
            )
            .await;
        let put_result = put_result.map_err(|error| body_source.take_rejection(error))?;
        let counters = self.rdma_token_service.counters();
        counters.puts.fetch_add(1, Ordering::Relaxed);
        let etag = format!("\"{}\"", put_result.summary.etag);
        Ok((
            record_transfer(counters, "200", byte_count, put_result.transports),
            etag,
        ))
    }

    /// Looks up a multipart upload, and returns the checksum kind and encryption that its parts
    /// must use.
    async fn load_part_settings(
        &self,
        access_request: &AccessRequest,
        key: &ObjectKey,
        upload_id: UploadId,
    ) -> Result<(ChecksumKind, WriteEncryption), Rejection> {
        let upload_view = upload::list_parts(&*self.backend, access_request, key, upload_id, 0, 1)
            .await?
            .upload;
        let checksum_kind = upload::part_checksum_kind(&upload_view, None)?;
        Ok((
            checksum_kind,
            WriteEncryption::for_part(&*self.backend, access_request, &upload_view.headers, None)
                .await?,
        ))
    }
}

/// The object or part that a transfer reads or writes.
struct TransferObject {
    bucket: String,
    key: ObjectKey,
    /// The upload id and part number, for UploadPart.
    upload_id_and_part: Option<(UploadId, u32)>,
    /// The version to read, for a GET.
    version: Option<VersionRef>,
    /// The version id as the client sent it.
    raw_version_id: Option<String>,
}

impl TransferObject {
    fn from_prepare(prepare_request: &PrepareRequest) -> Result<Self, Rejection> {
        let malformed_target_error =
            || invalid_argument("x-amz-rdma-target must be /BUCKET/KEY, percent-encoded.");
        let (path, query) = prepare_request
            .object_path
            .split_once('?')
            .unwrap_or((&prepare_request.object_path, ""));
        let (bucket, key) = path
            .strip_prefix('/')
            .and_then(|path| path.split_once('/'))
            .ok_or_else(malformed_target_error)?;
        let decode_non_empty = |text| {
            percent_decode(text, false)
                .filter(|text| !text.is_empty())
                .ok_or_else(malformed_target_error)
        };
        let query = Query::parse(Some(query)).ok_or_else(malformed_target_error)?;
        let upload_id_and_part = match (
            prepare_request.op,
            query.get("uploadId"),
            query.get("partNumber"),
        ) {
            (_, None, None) => None,
            (TransferDirection::Put, Some(upload_id), Some(part_number)) => {
                let part_number = part_number
                    .parse()
                    .map_err(|_| invalid_argument("partNumber is not a number."))?;
                Some((
                    translate::parse_upload_id(upload_id)?,
                    translate::parse_part_number(part_number)?,
                ))
            }
            _ => {
                return Err(invalid_argument(
                    "To upload a part, x-amz-rdma-target must have both uploadId and partNumber, \
                     and the operation must be a PUT.",
                ));
            }
        };
        let raw_version_id = query
            .get("versionId")
            .filter(|_| prepare_request.op == TransferDirection::Get)
            .map(str::to_owned);
        let version = translate::parse_version_id(raw_version_id.as_deref())?;
        if query.parameter_count()
            != if upload_id_and_part.is_some() {
                2
            } else {
                usize::from(version.is_some())
            }
        {
            return Err(invalid_argument(
                "x-amz-rdma-target has unsupported query parameters.",
            ));
        }
        if prepare_request.op == TransferDirection::Put && prepare_request.offset != 0 {
            return Err(invalid_argument(
                "x-amz-rdma-offset must be 0 for a PUT: writing at an offset is not supported.",
            ));
        }
        Ok(Self {
            bucket: decode_non_empty(bucket)?,
            key: translate::parse_key(&decode_non_empty(key)?)?,
            upload_id_and_part,
            version,
            raw_version_id,
        })
    }

    fn build_access_request(
        &self,
        requester: &Requester,
        direction: TransferDirection,
    ) -> Result<AccessRequest, Rejection> {
        let operation_name = match (direction, self.upload_id_and_part) {
            (TransferDirection::Get, _) => "GetObject",
            (TransferDirection::Put, Some(_)) => "UploadPart",
            (TransferDirection::Put, None) => "PutObject",
        };
        let actions =
            actions::for_operation(operation_name, self.version.is_some()).unwrap_or_default();
        let access_request = requester.access_request(parse_bucket_name(&self.bucket)?, None);
        let condition_key_values = [
            condition_keys::from_operation(operation_name),
            condition_keys::from_version_id(self.raw_version_id.as_deref()),
        ]
        .concat();
        Ok(access_request
            .for_actions(actions, Some(self.key.as_str()))
            .with_condition_keys(condition_key_values))
    }
}

/// Maps a parse error of a control request to an S3 error.
fn control_error_to_rejection(error: ControlError) -> Rejection {
    let message = format!("{error}.");
    match error {
        ControlError::Protocol => errors::custom_rejection("RDMANotSupported", 501, message)
            .with_header(PROTOCOL_STATUS, "unsupported")
            .with_header(REPLY, "501"),
        ControlError::NotReliable => TransferError::NotSupported(message).into(),
        ControlError::Token(_) => TransferError::InvalidDescriptor(message).into(),
        ControlError::Missing(_) | ControlError::Malformed(..) => invalid_argument(message),
    }
}

/// If `error` has the status 501, adds a `PROTOCOL_STATUS` header with the value `unsupported`.
/// Clients of AMD's hipObject library use that header to detect that RDMA is not supported.
fn with_unsupported_status_header(error: Rejection) -> Rejection {
    if error.status_override() == Some(501) {
        error.with_header(PROTOCOL_STATUS, "unsupported")
    } else {
        error
    }
}
