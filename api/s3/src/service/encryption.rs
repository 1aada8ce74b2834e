//! Server-side encryption: request headers, and handlers for a bucket's default encryption.

use super::operations::{Operations, extract_access_request};
use super::settings::malformed_xml;
use crate::errors::{self, HandlerResult, Rejection, custom_rejection};
use crate::request::headers::joined_header_values;
use crate::request::normalize::canonical_headers;
use crate::request::normalize::document::BlockedEncryptionTypes;
use crate::response::xml::InsertedElement;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::Extensions;
use s3s::dto::{
    DeleteBucketEncryptionInput, DeleteBucketEncryptionOutput, GetBucketEncryptionInput,
    GetBucketEncryptionOutput, PutBucketEncryptionInput, PutBucketEncryptionOutput,
    ServerSideEncryption, ServerSideEncryptionByDefault, ServerSideEncryptionConfiguration,
    ServerSideEncryptionRule,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_kms::{CustomerKey, EncryptionRequest};
use tenfour_ops::buckets;
use tenfour_ops::encryption::bucket_default::{
    BLOCKED_ENCRYPTION_TYPES_LEVEL, DOCUMENT_NAME, DefaultEncryptionRule,
};
use tenfour_ops::encryption::request_headers::{
    self, ALGORITHM_AES256, ALGORITHM_AWS_KMS, BUCKET_KEY_HEADER, CustomerKeyHeaderNames,
    SSE_C_HEADERS, SSE_METHOD_HEADER,
};
use tenfour_ops::encryption::response_headers::ResponseHeader;
use tenfour_ops::encryption::{fallback_encryption_rule, validate_default_rule};
use tenfour_ops::requester::{AccessRequest, RequestContext};

/// Values of `<EncryptionType>` inside `<BlockedEncryptionTypes>`.
const BLOCKED_TYPE_SSE_C: &str = "SSE-C";
const BLOCKED_TYPE_NONE: &str = "NONE";

impl Operations {
    /// Returns whether the request may carry an SSE-C key. That requires TLS, unless the
    /// configuration allows SSE-C over plain HTTP. Behind a trusted proxy, what counts is whether
    /// the client reached the proxy over TLS.
    fn may_accept_customer_keys(&self, extensions: &Extensions) -> bool {
        let is_tls = extensions
            .get::<RequestContext>()
            .is_some_and(|context| context.is_tls);
        is_tls || self.backend.encryption_settings().allow_sse_c_over_http
    }

    /// Parses the encryption that the headers request for a new object.
    pub(super) fn parse_requested_encryption(
        &self,
        extensions: &Extensions,
        headers: &HeaderMap,
    ) -> Result<Option<EncryptionRequest>, Rejection> {
        let parse_result = request_headers::parse_for_write(
            |name| joined_header_values(headers, name),
            self.may_accept_customer_keys(extensions),
        );
        let mut encryption_request = parse_result?;
        if let Some(EncryptionRequest::SseKms {
            is_bucket_key_enabled,
            ..
        }) = &mut encryption_request
            && !headers.contains_key(BUCKET_KEY_HEADER)
            && let Some(access_request) = extensions.get::<AccessRequest>()
        {
            *is_bucket_key_enabled =
                DefaultEncryptionRule::for_bucket(&self.backend.config(), access_request.bucket())
                    .is_some_and(|rule| rule.bucket_key);
        }
        Ok(encryption_request)
    }

    /// Parses the SSE-C key that a client sends for an existing object. `header_names` selects
    /// either the object's own SSE-C headers or those of a copy source.
    pub(super) fn parse_customer_key<T>(
        &self,
        request: &S3Request<T>,
        header_names: CustomerKeyHeaderNames,
    ) -> Result<Option<CustomerKey>, Rejection> {
        let headers = canonical_headers(request);
        let accepts_customer_keys = self.may_accept_customer_keys(&request.extensions);
        request_headers::parse_customer_key(
            |name| joined_header_values(headers, name),
            header_names,
            accepts_customer_keys,
        )
    }

    /// Parses the SSE-C key of a read or a part upload. Such a request cannot choose an encryption
    /// method, so it is rejected if it has `x-amz-server-side-encryption`.
    pub(super) fn parse_object_customer_key<T>(
        &self,
        request: &S3Request<T>,
    ) -> Result<Option<CustomerKey>, Rejection> {
        if canonical_headers(request).contains_key(SSE_METHOD_HEADER) {
            let message =
                format!("{SSE_METHOD_HEADER} header is not supported for this operation.");
            return Err(errors::invalid_argument(message));
        }
        self.parse_customer_key(request, SSE_C_HEADERS)
    }

    pub(super) async fn on_get_bucket_encryption(
        &self,
        request: S3Request<GetBucketEncryptionInput>,
    ) -> HandlerResult<GetBucketEncryptionOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let Some(rule) = DefaultEncryptionRule::from_settings(&settings)
            .or_else(|| fallback_encryption_rule(&*self.backend))
        else {
            let message = "The server side encryption configuration was not found";
            return Err(custom_rejection(
                "ServerSideEncryptionConfigurationNotFoundError",
                404,
                message,
            ));
        };
        let blocked_type = rule.blocks_customer_keys.map(|blocks_customer_keys| {
            if blocks_customer_keys {
                BLOCKED_TYPE_SSE_C
            } else {
                BLOCKED_TYPE_NONE
            }
        });
        let configuration = Some(ServerSideEncryptionConfiguration {
            rules: vec![rule_to_dto(rule)],
        });
        let mut response = S3Response::new(GetBucketEncryptionOutput {
            server_side_encryption_configuration: configuration,
        });
        if let Some(blocked_type) = blocked_type {
            let xml = format!(
                "<BlockedEncryptionTypes><EncryptionType>{blocked_type}</EncryptionType></BlockedEncryptionTypes>"
            );
            response.extensions.insert(InsertedElement {
                before_tag: "</Rule>",
                xml,
            });
        }
        Ok(response)
    }

    pub(super) async fn on_put_bucket_encryption(
        &self,
        request: S3Request<PutBucketEncryptionInput>,
    ) -> HandlerResult<PutBucketEncryptionOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let mut rule = parse_rule(request.input.server_side_encryption_configuration)?;
        let is_sse_c_blocked = request
            .extensions
            .get()
            .map(parse_sse_c_blocked)
            .transpose()?;
        if self.backend.feature_level() >= BLOCKED_ENCRYPTION_TYPES_LEVEL {
            rule.blocks_customer_keys = is_sse_c_blocked;
        } else if is_sse_c_blocked == Some(true) {
            let message = format!(
                "Blocking SSE-C requires cluster feature level {BLOCKED_ENCRYPTION_TYPES_LEVEL}: finish upgrading the cluster \
                 first."
            );
            return Err(errors::rejection(S3ErrorCode::NotImplemented, message));
        }
        validate_default_rule(&*self.backend, &rule).await?;
        self.set_setting(&access_request, DOCUMENT_NAME, Some(rule.to_json()))
            .await?;
        Ok(S3Response::new(PutBucketEncryptionOutput::default()))
    }

    pub(super) async fn on_delete_bucket_encryption(
        &self,
        request: S3Request<DeleteBucketEncryptionInput>,
    ) -> HandlerResult<DeleteBucketEncryptionOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        self.remove_setting(&access_request, DOCUMENT_NAME).await?;
        Ok(S3Response::new(DeleteBucketEncryptionOutput::default()))
    }
}

/// Builds response headers, skipping values that are not valid in a header.
pub(super) fn to_header_map(header_pairs: Vec<ResponseHeader>) -> HeaderMap {
    let to_typed_header = |(name, value): ResponseHeader| {
        Some((
            HeaderName::from_static(name),
            HeaderValue::from_bytes(value.as_bytes()).ok()?,
        ))
    };
    header_pairs
        .into_iter()
        .filter_map(to_typed_header)
        .collect()
}

fn parse_sse_c_blocked(
    BlockedEncryptionTypes(xml): &BlockedEncryptionTypes,
) -> Result<bool, Rejection> {
    let elements = xml.trim().split_terminator("</EncryptionType>");
    let blocked_types: Vec<_> = elements
        .map(|element| element.trim().strip_prefix("<EncryptionType>"))
        .collect();
    match [BLOCKED_TYPE_NONE, BLOCKED_TYPE_SSE_C]
        .into_iter()
        .find(|candidate| blocked_types.iter().all(|value| *value == Some(*candidate)))
    {
        Some(blocked_type) => Ok(blocked_type == BLOCKED_TYPE_SSE_C),
        None => Err(malformed_xml(
            "the blocked EncryptionType must be NONE or SSE-C",
        )),
    }
}

fn rule_to_dto(
    DefaultEncryptionRule {
        is_kms,
        key_id,
        bucket_key,
        ..
    }: DefaultEncryptionRule,
) -> ServerSideEncryptionRule {
    let encryption_by_default = ServerSideEncryptionByDefault {
        kms_master_key_id: key_id,
        sse_algorithm: ServerSideEncryption::from_static(if is_kms {
            ALGORITHM_AWS_KMS
        } else {
            ALGORITHM_AES256
        }),
    };
    ServerSideEncryptionRule {
        apply_server_side_encryption_by_default: Some(encryption_by_default),
        bucket_key_enabled: Some(bucket_key),
    }
}

fn parse_rule(
    configuration: ServerSideEncryptionConfiguration,
) -> Result<DefaultEncryptionRule, Rejection> {
    let Ok([rule]) = <[ServerSideEncryptionRule; 1]>::try_from(configuration.rules) else {
        return Err(malformed_xml(
            "the encryption configuration must have exactly one rule",
        ));
    };
    let is_bucket_key_enabled = rule.bucket_key_enabled == Some(true);
    let Some(encryption_by_default) = rule.apply_server_side_encryption_by_default else {
        return Ok(DefaultEncryptionRule {
            bucket_key: is_bucket_key_enabled,
            ..DefaultEncryptionRule::default()
        });
    };
    let key_id = encryption_by_default
        .kms_master_key_id
        .filter(|id| !id.is_empty());
    match encryption_by_default.sse_algorithm.as_str() {
        ALGORITHM_AWS_KMS => Ok(DefaultEncryptionRule {
            is_kms: true,
            key_id,
            bucket_key: is_bucket_key_enabled,
            ..DefaultEncryptionRule::default()
        }),
        ALGORITHM_AES256 if key_id.is_some() => {
            let message = "a KMSMasterKeyID is not applicable if the default sse algorithm is not aws:kms \
                 or aws:kms:dsse";
            Err(errors::invalid_argument(message))
        }
        ALGORITHM_AES256 => Ok(DefaultEncryptionRule {
            bucket_key: is_bucket_key_enabled,
            ..DefaultEncryptionRule::default()
        }),
        ServerSideEncryption::AWS_KMS_DSSE => {
            let message = "Dual-layer encryption (aws:kms:dsse) is not supported. Use aws:kms, which is \
                 AES-256-GCM.";
            Err(errors::rejection(S3ErrorCode::NotImplemented, message))
        }
        _ => Err(malformed_xml("SSEAlgorithm must be AES256 or aws:kms")),
    }
}
