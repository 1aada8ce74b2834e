//! Converts this project's S3 errors (`Rejection`) to the error type of the S3 library (`s3s`).
//! Also has constructors for errors in the HTTP layer.

use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use s3s::{S3Error, S3ErrorCode, S3Response};
use std::borrow::Cow;
pub use tenfour_ops::rejection::Rejection;

pub(crate) type HandlerResult<T, E = Rejection> = Result<S3Response<T>, E>;

/// A rejection, or a 304 Not Modified, which the S3 library also treats as an error.
pub(crate) struct ErrorResponse(pub S3Error);

impl<E: Into<Rejection>> From<E> for ErrorResponse {
    fn from(error: E) -> Self {
        Self(to_s3_error(error))
    }
}

/// Creates an error with a standard S3 error code. The code determines the HTTP status.
pub fn rejection(code: S3ErrorCode, message: impl Into<Cow<'static, str>>) -> Rejection {
    Rejection::new(code.as_str().to_owned(), message)
}

pub fn invalid_argument(message: impl Into<Cow<'static, str>>) -> Rejection {
    Rejection::new("InvalidArgument", message)
}

pub fn invalid_request(message: impl Into<Cow<'static, str>>) -> Rejection {
    Rejection::new("InvalidRequest", message)
}

/// Creates an error with a code that the S3 library does not know.
pub fn custom_rejection(
    code: &'static str,
    status: u16,
    message: impl Into<Cow<'static, str>>,
) -> Rejection {
    Rejection::new(code, message).with_status(status)
}

/// Creates a `NotImplemented` error that names the unsupported `feature`.
pub fn not_implemented(feature: &str) -> Rejection {
    let message = format!("{feature} is not supported: send the request without it.");
    rejection(S3ErrorCode::NotImplemented, message)
}

/// Converts an error to the S3 library's type.
pub fn to_s3_error(error: impl Into<Rejection>) -> S3Error {
    let rejection: Rejection = error.into();
    // Report `InvalidPartNumber` as 400 `InvalidPart`, as Ceph's s3-tests expect. This applies only
    // to HTTP. Clients of tenfour's native protocol get the original code.
    if rejection.code() == "InvalidPartNumber" {
        return S3Error::with_message(S3ErrorCode::InvalidPart, rejection.message().to_owned());
    }
    let code =
        S3ErrorCode::from_bytes(rejection.code().as_bytes()).unwrap_or(S3ErrorCode::InternalError);
    let mut s3_error = S3Error::with_message(code, rejection.message().to_owned());
    if let Some(status) = rejection
        .status_override()
        .and_then(|status| StatusCode::from_u16(status).ok())
    {
        s3_error.set_status_code(status);
    }
    if !rejection.headers().is_empty() {
        // `set_headers` replaces the headers that the S3 library would send, so include the content
        // type. Invalid header values are skipped.
        let base_headers = [("content-type", HeaderValue::from_static("application/xml"))];
        let extra_headers = rejection.headers().iter();
        let extra_headers = extra_headers
            .filter_map(|(name, value)| Some((*name, HeaderValue::from_str(value).ok()?)));
        let headers = base_headers.into_iter().chain(extra_headers);
        s3_error.set_headers(
            headers
                .map(|(name, value)| (HeaderName::from_static(name), value))
                .collect(),
        );
    }
    s3_error
}

/// Response header with a bucket's region.
pub const BUCKET_REGION_HEADER: &str = "x-amz-bucket-region";

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_kms::KeyError;
    use tenfour_metadata_client::api::ClusterRejection;
    use tenfour_ops::OpError;
    use tenfour_ops::transfer::{AccessError, ReadError, SourceError, WriteError};

    #[track_caller]
    fn assert_error(error: impl Into<Rejection>, code: &str, status: u16) {
        let error = to_s3_error(error);
        assert_eq!(error.code().as_str(), code);
        assert_eq!(error.status_code().unwrap().as_u16(), status);
    }

    #[test]
    fn codes_and_statuses_match_s3() {
        assert_error(AccessError::Denied, "AccessDenied", 403);
        assert_error(AccessError::NoSuchBucket, "NoSuchBucket", 404);
        assert_error(
            AccessError::QuotaExceeded(String::new()),
            "QuotaExceeded",
            403,
        );
        assert_error(SourceError::Truncated, "IncompleteBody", 400);
        assert_error(SourceError::Md5Mismatch, "BadDigest", 400);
        assert_error(SourceError::ChecksumMismatch("crc32"), "BadDigest", 400);
        assert_error(
            SourceError::SignatureMismatch,
            "XAmzContentSHA256Mismatch",
            400,
        );
        assert_error(SourceError::TimedOut, "RequestTimeout", 400);
        assert_error(WriteError::PreconditionFailed, "PreconditionFailed", 412);
        assert_error(
            WriteError::DisksFull(String::new()),
            "InsufficientStorage",
            507,
        );
        assert_error(WriteError::OutcomeUnknown, "InternalError", 500);
        assert_error(WriteError::Overloaded, "SlowDown", 503);
        assert_error(
            WriteError::DisksUnavailable(String::new()),
            "ServiceUnavailable",
            503,
        );
        assert_error(ReadError::NoSuchKey, "NoSuchKey", 404);
        assert_error(ReadError::InvalidRange { size: 1 }, "InvalidRange", 416);
        assert_error(ReadError::NoSuchPart, "InvalidPart", 400);
        assert_error(ClusterRejection::BucketExists, "BucketAlreadyExists", 409);
        assert_error(
            ClusterRejection::BucketOwnedByYou,
            "BucketAlreadyOwnedByYou",
            409,
        );
        assert_error(OpError::BucketNotEmpty, "BucketNotEmpty", 409);
        assert_error(OpError::InvalidPartOrder, "InvalidPartOrder", 400);
        assert_error(OpError::PartTooSmall(1), "EntityTooSmall", 400);
        assert_error(not_implemented("x"), "NotImplemented", 501);
        assert_error(
            KeyError::NoSuchKey("k".into()),
            "KMS.NotFoundException",
            400,
        );
        assert_error(KeyError::Disabled("k".into()), "KMS.DisabledException", 400);
        assert_error(KeyError::Unavailable("x".into()), "ServiceUnavailable", 503);
        assert_error(KeyError::WrongCustomerKey, "AccessDenied", 403);
        assert_error(KeyError::CustomerKeyNeeded, "InvalidRequest", 400);
        assert_error(KeyError::NoMasterKey, "NotImplemented", 501);
    }

    #[test]
    fn messages_escape_characters_that_xml_forbids() {
        let error = to_s3_error(rejection(
            S3ErrorCode::MalformedPolicy,
            "Invalid principal: a\u{1}b",
        ));
        assert_eq!(error.message(), Some(r"Invalid principal: a\u{1}b"));
    }

    #[test]
    fn retryable_errors_have_retry_after() {
        for error in [
            WriteError::Overloaded,
            WriteError::MetadataUnavailable("gone".into()),
        ] {
            let error = to_s3_error(error);
            assert_eq!(error.headers().unwrap().get("retry-after").unwrap(), "1");
        }
        let range_error = to_s3_error(ReadError::InvalidRange { size: 7 });
        assert_eq!(
            range_error.headers().unwrap().get("content-range").unwrap(),
            "bytes */7"
        );
    }
}
