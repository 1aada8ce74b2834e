//! Parses the encryption parameters of a request. They can come from HTTP headers, from the fields
//! of a POST form, or from the equivalent fields of another protocol.

use crate::rejection::Rejection;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::collections::BTreeMap;
use tenfour_encryption::DataKey;
use tenfour_erasure::Md5;
use tenfour_kms::{CustomerKey, EncryptionRequest};

/// Selects the encryption method. Its value is `AES256` for SSE-S3, or `aws:kms` for SSE-KMS.
pub const SSE_METHOD_HEADER: &str = "x-amz-server-side-encryption";
/// The SSE-KMS key id.
pub const KMS_KEY_ID_HEADER: &str = "x-amz-server-side-encryption-aws-kms-key-id";
/// The SSE-KMS encryption context: base64-encoded JSON.
pub const ENCRYPTION_CONTEXT_HEADER: &str = "x-amz-server-side-encryption-context";
/// Whether SSE-KMS should use an S3 Bucket Key.
pub const BUCKET_KEY_HEADER: &str = "x-amz-server-side-encryption-bucket-key-enabled";
/// The encryption algorithm name for SSE-S3 and SSE-C.
pub const ALGORITHM_AES256: &str = "AES256";
/// The encryption algorithm name for SSE-KMS.
pub const ALGORITHM_AWS_KMS: &str = "aws:kms";
const ALGORITHM_AWS_KMS_DSSE: &str = "aws:kms:dsse";
/// Maximum size of the encryption context's JSON in bytes. The context is stored with each object.
const CONTEXT_BYTES_MAX: usize = 4 << 10;

/// Names of the three headers that carry an SSE-C key.
#[derive(Clone, Copy)]
pub struct CustomerKeyHeaderNames {
    /// Header for the algorithm, which must be [`ALGORITHM_AES256`].
    pub algorithm: &'static str,
    /// Header for the key: 32 bytes in base64.
    pub key: &'static str,
    /// Header for the key's MD5, in base64.
    pub md5: &'static str,
}

/// The SSE-C headers for the object that the request reads or writes.
pub const SSE_C_HEADERS: CustomerKeyHeaderNames = CustomerKeyHeaderNames {
    algorithm: "x-amz-server-side-encryption-customer-algorithm",
    key: "x-amz-server-side-encryption-customer-key",
    md5: "x-amz-server-side-encryption-customer-key-md5",
};
/// The SSE-C headers for the source of a copy.
pub const SOURCE_SSE_C_HEADERS: CustomerKeyHeaderNames = CustomerKeyHeaderNames {
    algorithm: "x-amz-copy-source-server-side-encryption-customer-algorithm",
    key: "x-amz-copy-source-server-side-encryption-customer-key",
    md5: "x-amz-copy-source-server-side-encryption-customer-key-md5",
};

/// Whether this is one of the server-side encryption headers. `name` must be in lower case.
pub fn is_encryption_header(name: &str) -> bool {
    name.contains("-server-side-encryption")
}

fn invalid_argument_error(message: impl Into<String>) -> Rejection {
    Rejection::new("InvalidArgument", message.into())
}

/// Returns the error for combining SSE-C with another encryption method.
pub fn conflicting_methods_error() -> Rejection {
    invalid_argument_error(
        "Server Side Encryption with Customer provided key is incompatible with the encryption \
         method specified",
    )
}

/// Parses the encryption that a request specifies for a new object. Returns `None` if it specifies
/// none.
///
/// An SSE-C key is accepted only if `is_connection_secure` is true. Callers pass true if the
/// connection is encrypted, or if the `allow_sse_c_over_http` option is on.
pub fn parse_for_write<T: AsRef<str>>(
    get_header: impl Fn(&str) -> Option<T>,
    is_connection_secure: bool,
) -> Result<Option<EncryptionRequest>, Rejection> {
    let header_value = |name: &str| get_header(name).map(|value| value.as_ref().to_owned());
    let sse_method = header_value(SSE_METHOD_HEADER);
    let key_id = header_value(KMS_KEY_ID_HEADER);
    let context_base64 = header_value(ENCRYPTION_CONTEXT_HEADER);
    if let Some(customer_key) =
        parse_customer_key(header_value, SSE_C_HEADERS, is_connection_secure)?
    {
        if sse_method.is_some() || key_id.is_some() {
            return Err(conflicting_methods_error());
        }
        return Ok(Some(EncryptionRequest::SseC(customer_key)));
    }
    match sse_method.as_deref() {
        Some(ALGORITHM_AWS_KMS) => {
            let is_bucket_key_enabled = header_value(BUCKET_KEY_HEADER)
                .is_some_and(|value| value.eq_ignore_ascii_case("true"));
            let encryption_context = context_base64
                .as_deref()
                .map(parse_encryption_context)
                .transpose()?;
            Ok(Some(EncryptionRequest::SseKms {
                key_id: key_id.filter(|id| !id.is_empty()),
                encryption_context,
                is_bucket_key_enabled,
            }))
        }
        Some(ALGORITHM_AWS_KMS_DSSE) => {
            let message = "Dual-layer encryption (aws:kms:dsse) is not supported. Use aws:kms, which is \
                 AES-256-GCM.";
            Err(Rejection::new("NotImplemented", message))
        }
        None | Some(ALGORITHM_AES256) if key_id.is_some() || context_base64.is_some() => {
            Err(invalid_argument_error(
                "Server Side Encryption with AWS KMS managed key requires HTTP header \
             x-amz-server-side-encryption : aws:kms",
            ))
        }
        Some(ALGORITHM_AES256) => Ok(Some(EncryptionRequest::S3)),
        None => Ok(None),
        Some(_) => Err(invalid_argument_error(
            "The encryption method specified is not supported: use AES256 or aws:kms.",
        )),
    }
}

/// Parses and validates the SSE-C key, if the request has one.
pub fn parse_customer_key<T: AsRef<str>>(
    get_header: impl Fn(&str) -> Option<T>,
    header_names: CustomerKeyHeaderNames,
    is_connection_secure: bool,
) -> Result<Option<CustomerKey>, Rejection> {
    let algorithm = get_header(header_names.algorithm);
    let key_base64 = get_header(header_names.key);
    let provided_md5 = get_header(header_names.md5);
    if algorithm.is_none() && key_base64.is_none() && provided_md5.is_none() {
        return Ok(None);
    }
    let requirement_error = |requirement: &str| {
        invalid_argument_error(format!(
            "Requests specifying Server Side Encryption with Customer provided keys must \
             {requirement}."
        ))
    };
    if !is_connection_secure {
        return Err(Rejection::new(
            "InvalidRequest",
            requirement_error("be made over a secure connection")
                .message()
                .to_owned(),
        ));
    }
    let key_base64 =
        key_base64.ok_or_else(|| requirement_error("provide an appropriate secret key"))?;
    let algorithm =
        algorithm.ok_or_else(|| requirement_error("provide a valid encryption algorithm"))?;
    if algorithm.as_ref() != ALGORITHM_AES256 {
        let message = "The Encryption request you specified is not valid. Supported value: AES256.";
        return Err(Rejection::new("InvalidEncryptionAlgorithmError", message).with_status(400));
    }
    let provided_md5 = provided_md5
        .ok_or_else(|| requirement_error("provide the client calculated MD5 of the secret key"))?;
    let key_bytes = BASE64
        .decode(key_base64.as_ref())
        .ok()
        .and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    let key_bytes = key_bytes.ok_or_else(|| {
        invalid_argument_error("The secret key was invalid for the specified algorithm.")
    })?;
    let customer_key = CustomerKey(DataKey::new(key_bytes));
    if key_md5_base64(&customer_key) != provided_md5.as_ref() {
        return Err(invalid_argument_error(
            "The calculated MD5 hash of the key did not match the hash that was provided.",
        ));
    }
    Ok(Some(customer_key))
}

/// Returns the key's MD5 in base64, which clients use to identify the key.
pub fn key_md5_base64(customer_key: &CustomerKey) -> String {
    let mut hasher = Md5::new();
    hasher.update(customer_key.0.bytes());
    BASE64.encode(hasher.finish())
}

fn parse_encryption_context(header_value: &str) -> Result<String, Rejection> {
    let json = BASE64
        .decode(header_value)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    let valid_json =
        json.filter(|json| serde_json::from_str::<BTreeMap<String, String>>(json).is_ok());
    let json = valid_json.ok_or_else(|| {
        invalid_argument_error(format!(
            "{ENCRYPTION_CONTEXT_HEADER} must be a base64-encoded JSON object with string values, such as \
             {{\"project\":\"a\"}}."
        ))
    })?;
    if json.len() > CONTEXT_BYTES_MAX {
        return Err(invalid_argument_error(format!(
            "{ENCRYPTION_CONTEXT_HEADER} is longer than {CONTEXT_BYTES_MAX} bytes."
        )));
    }
    Ok(json)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO_KEY_BASE64: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    const ZERO_KEY_MD5: &str = "cLyPS3KoaSFGi/joRB3OUQ==";

    fn parse(headers: &[(&str, &str)]) -> Result<Option<EncryptionRequest>, String> {
        let get_header = |name: &str| {
            headers
                .iter()
                .find(|(header_name, _)| *header_name == name)
                .map(|(_, value)| *value)
        };
        parse_for_write(get_header, true)
            .map_err(|error| format!("{}: {}", error.code(), error.message()))
    }

    fn assert_rejected(headers: &[(&str, &str)], expected_code: &str, expected_message_part: &str) {
        let error = parse(headers).unwrap_err();
        assert!(
            error.starts_with(expected_code) && error.contains(expected_message_part),
            "{headers:?}: {error}"
        );
    }

    #[test]
    fn each_method_is_parsed_from_its_headers() {
        assert!(matches!(parse(&[]), Ok(None)));
        assert!(matches!(
            parse(&[(SSE_METHOD_HEADER, ALGORITHM_AES256)]),
            Ok(Some(EncryptionRequest::S3))
        ));
        let context_base64 = BASE64.encode("{\"a\":\"b\"}");
        let kms_result = parse(&[
            (SSE_METHOD_HEADER, ALGORITHM_AWS_KMS),
            (KMS_KEY_ID_HEADER, "k"),
            (ENCRYPTION_CONTEXT_HEADER, &context_base64),
            (BUCKET_KEY_HEADER, "True"),
        ]);
        let Ok(Some(EncryptionRequest::SseKms {
            key_id,
            encryption_context,
            is_bucket_key_enabled: true,
        })) = kms_result
        else {
            panic!("{kms_result:?}")
        };
        assert_eq!(
            (key_id.as_deref(), encryption_context.as_deref()),
            (Some("k"), Some("{\"a\":\"b\"}"))
        );
        let sse_c_result = parse(&[
            (SSE_C_HEADERS.algorithm, ALGORITHM_AES256),
            (SSE_C_HEADERS.key, ZERO_KEY_BASE64),
            (SSE_C_HEADERS.md5, ZERO_KEY_MD5),
        ]);
        let Ok(Some(EncryptionRequest::SseC(customer_key))) = sse_c_result else {
            panic!("{sse_c_result:?}")
        };
        assert_eq!(key_md5_base64(&customer_key), ZERO_KEY_MD5);
    }

    #[test]
    fn invalid_headers_are_rejected_like_s3() {
        assert_rejected(
            &[(SSE_METHOD_HEADER, "aes256")],
            "InvalidArgument",
            "not supported",
        );
        assert_rejected(
            &[(SSE_METHOD_HEADER, ALGORITHM_AWS_KMS_DSSE)],
            "NotImplemented",
            "aws:kms",
        );
        assert_rejected(
            &[
                (SSE_METHOD_HEADER, ALGORITHM_AES256),
                (KMS_KEY_ID_HEADER, "k"),
            ],
            "InvalidArgument",
            "requires HTTP header",
        );
        assert_rejected(
            &[(KMS_KEY_ID_HEADER, "k")],
            "InvalidArgument",
            "requires HTTP header",
        );
        for malformed_context in ["{}", "e30", "WzFd", "eyJhIjoxfQ=="] {
            assert_rejected(
                &[
                    (SSE_METHOD_HEADER, ALGORITHM_AWS_KMS),
                    (ENCRYPTION_CONTEXT_HEADER, malformed_context),
                ],
                "InvalidArgument",
                "JSON",
            );
        }
        let long_context =
            BASE64.encode(format!("{{\"a\":\"{}\"}}", "x".repeat(CONTEXT_BYTES_MAX)));
        assert_rejected(
            &[
                (SSE_METHOD_HEADER, ALGORITHM_AWS_KMS),
                (ENCRYPTION_CONTEXT_HEADER, &long_context),
            ],
            "InvalidArgument",
            "longer",
        );
        let algorithm_header = (SSE_C_HEADERS.algorithm, ALGORITHM_AES256);
        let key_header = (SSE_C_HEADERS.key, ZERO_KEY_BASE64);
        let md5_header = (SSE_C_HEADERS.md5, ZERO_KEY_MD5);
        assert_rejected(
            &[
                algorithm_header,
                key_header,
                md5_header,
                (SSE_METHOD_HEADER, ALGORITHM_AES256),
            ],
            "InvalidArgument",
            "incompatible",
        );
        assert_rejected(
            &[algorithm_header, md5_header],
            "InvalidArgument",
            "appropriate secret key",
        );
        assert_rejected(
            &[key_header, md5_header],
            "InvalidArgument",
            "valid encryption algorithm",
        );
        assert_rejected(
            &[algorithm_header, key_header],
            "InvalidArgument",
            "client calculated MD5",
        );
        assert_rejected(
            &[(SSE_C_HEADERS.algorithm, "AES128"), key_header, md5_header],
            "InvalidEncryptionAlgorithmError",
            "AES256",
        );
        assert_rejected(
            &[algorithm_header, (SSE_C_HEADERS.key, "AAAA"), md5_header],
            "InvalidArgument",
            "secret key was invalid",
        );
        assert_rejected(
            &[algorithm_header, key_header, (SSE_C_HEADERS.md5, "AAAA")],
            "InvalidArgument",
            "did not match",
        );
        let get_header = |name: &str| (name == SSE_C_HEADERS.key).then_some(ZERO_KEY_BASE64);
        let error = parse_for_write(get_header, false).unwrap_err();
        assert!(error.code() == "InvalidRequest" && error.message().contains("secure connection"));
    }
}
