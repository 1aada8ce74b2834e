//! Maps every operation error to a [`Rejection`], which is an S3 error code with an actionable
//! message. All protocol front ends share this mapping.
//!
//! If it is unknown whether a request took effect, the error is `InternalError` (HTTP 500). S3
//! clients retry both 500 and `ServiceUnavailable` (503), but a 503 would wrongly claim that the
//! request had no effect.
//!
//! An error with a `retry-after` header always means that the request had no effect.

use crate::OpError;
use crate::dates::http_date;
use crate::transfer::{AccessError, ReadError, SourceError, WriteError};
use std::borrow::Cow;
use tenfour_access::directory::escape_unprintable;
use tenfour_kms::KeyError;
use tenfour_metadata_client::api::ClusterRejection;
use tenfour_metadata_client::api::index::AppendRejection;
pub use tenfour_types::native::Retry;
use tenfour_types::{VersionId, native};

/// Says whether a delete marker that was requested by its id is a replica: `true` or `false`.
pub const REPLICA_MARKER_HEADER: &str = "x-tenfour-replica";

/// Maximum length of an error message in the native RDMA protocol, in bytes.
const NATIVE_MESSAGE_BYTES_MAX: usize = 1024;

/// An S3 error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    code: Cow<'static, str>,
    status_override: Option<u16>,
    message: Cow<'static, str>,
    headers: Vec<(&'static str, String)>,
    retry: Retry,
}

impl Rejection {
    /// Creates an error with S3's standard HTTP status for `code`.
    pub fn new(code: impl Into<Cow<'static, str>>, message: impl Into<Cow<'static, str>>) -> Self {
        let code = code.into();
        let mut message = message.into();
        // The message may quote text from the request. Escape any characters that would make the
        // XML response unparsable.
        if message.contains(|character| matches!(character, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')) {
            message = Cow::Owned(escape_unprintable(&message).into_owned());
        }
        Self {
            code,
            status_override: None,
            message,
            headers: Vec::new(),
            retry: Retry::Never,
        }
    }
    pub fn code(&self) -> &str {
        &self.code
    }
    pub fn message(&self) -> &str {
        &self.message
    }
    /// Returns the HTTP status, or `None` to use S3's standard status for the error code.
    pub fn status_override(&self) -> Option<u16> {
        self.status_override
    }
    /// Returns extra HTTP response headers.
    pub fn headers(&self) -> &[(&'static str, String)] {
        &self.headers
    }
    pub fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }
    pub fn with_status(self, status: u16) -> Self {
        Self {
            status_override: Some(status),
            ..self
        }
    }
    pub fn with_retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }
}

impl From<Rejection> for native::Refusal {
    fn from(rejection: Rejection) -> Self {
        let mut message = rejection.message.into_owned();
        let truncated_len = (0..=NATIVE_MESSAGE_BYTES_MAX.min(message.len()))
            .rev()
            .find(|offset| message.is_char_boundary(*offset));
        message.truncate(truncated_len.unwrap_or(0));
        Self {
            code: rejection.code.into_owned(),
            message,
            retry: rejection.retry,
        }
    }
}

fn new_rejection(code: &'static str, message: impl Into<Cow<'static, str>>) -> Rejection {
    Rejection::new(code, message)
}

fn rejection_with_status(
    code: &'static str,
    status: u16,
    message: impl Into<Cow<'static, str>>,
) -> Rejection {
    Rejection::new(code, message).with_status(status)
}

fn service_unavailable(reason: &str) -> Rejection {
    let message = format!("{reason}. Nothing was changed; try again shortly.");
    new_rejection("ServiceUnavailable", message)
        .with_header("retry-after", "1")
        .with_retry(Retry::Later)
}

/// Returns the `SlowDown` error for a gateway that is short of memory.
pub fn slow_down() -> Rejection {
    slow_down_with_reason("too many requests are waiting for memory")
}

/// Returns a `SlowDown` error. `reason` says what the gateway is short of.
pub fn slow_down_with_reason(reason: &str) -> Rejection {
    new_rejection(
        "SlowDown",
        format!("The gateway is overloaded: {reason}. Please reduce your request rate."),
    )
    .with_header("retry-after", "1")
    .with_retry(Retry::Later)
}

fn no_such_key() -> Rejection {
    new_rejection("NoSuchKey", "The specified key does not exist.")
}

fn object_locked() -> Rejection {
    new_rejection(
        "AccessDenied",
        "Access Denied because object protected by object lock.",
    )
}

fn no_such_version() -> Rejection {
    new_rejection("NoSuchVersion", "The specified version does not exist.")
}

fn delete_marker_error(
    version_id: VersionId,
    modified_ms: u64,
    request_has_version_id: bool,
    is_replica: bool,
) -> Rejection {
    let base_rejection = if request_has_version_id {
        let message = "The specified method is not allowed against this resource: the version is a delete \
             marker.";
        new_rejection("MethodNotAllowed", message)
            .with_header("allow", "DELETE")
            .with_header("last-modified", &http_date(modified_ms))
            .with_header(REPLICA_MARKER_HEADER, &is_replica.to_string())
    } else {
        no_such_key()
    };
    base_rejection
        .with_header("x-amz-delete-marker", "true")
        .with_header("x-amz-version-id", &version_id.to_string())
}

fn no_such_upload() -> Rejection {
    let message = "The specified upload does not exist. The upload ID may be invalid, or the upload may \
         have been aborted or completed.";
    new_rejection("NoSuchUpload", message)
}

fn precondition_failed() -> Rejection {
    let message = "At least one of the pre-conditions you specified did not hold";
    new_rejection("PreconditionFailed", message)
}

fn outcome_unknown() -> Rejection {
    let message = "The metadata service did not respond in time. The change may or may not have been applied, but it was not applied \
         in part. Read it back to check, or retry the request.";
    new_rejection("InternalError", message).with_retry(Retry::OutcomeUnknown)
}

impl From<KeyError> for Rejection {
    fn from(error: KeyError) -> Self {
        match error {
            // Do not log a missing or wrong master key here. The gateway already logs it elsewhere,
            // and `tenfour status` reports it.
            KeyError::NoMasterKey | KeyError::WrongMasterKey(_) => {
                new_rejection("NotImplemented", error.to_string())
            }
            KeyError::NoSuchKey(key_id) => rejection_with_status(
                "KMS.NotFoundException",
                400,
                format!("Key '{key_id}' does not exist"),
            ),
            KeyError::Disabled(key_id) => rejection_with_status(
                "KMS.DisabledException",
                400,
                format!("Key '{key_id}' is disabled."),
            ),
            KeyError::DeniedByService(_) => {
                new_rejection("AccessDenied", format!("Access Denied: {error}"))
            }
            KeyError::Unavailable(_) => service_unavailable(&error.to_string()),
            KeyError::WrongCustomerKey => {
                let message = "Access Denied: Requests specifying Server Side Encryption with Customer \
                     provided keys must provide the correct secret key.";
                new_rejection("AccessDenied", message)
            }
            KeyError::CustomerKeyNeeded => {
                let message = "The object was stored using a form of Server Side Encryption. The correct \
                     parameters must be provided to retrieve the object.";
                new_rejection("InvalidRequest", message)
            }
            KeyError::Damaged | KeyError::Rejected(_) => {
                new_rejection("InternalError", error.to_string())
            }
        }
    }
}

impl From<AccessError> for Rejection {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::Denied => new_rejection("AccessDenied", "Access Denied"),
            AccessError::NoSuchBucket => {
                new_rejection("NoSuchBucket", "The specified bucket does not exist")
            }
            AccessError::ImportSourceUnavailable(_) => service_unavailable(&error.to_string()),
            AccessError::QuotaExceeded(reason) => {
                rejection_with_status("QuotaExceeded", 403, reason)
            }
        }
    }
}

impl From<SourceError> for Rejection {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Truncated | SourceError::TooLong => {
                let message = "You did not provide the number of bytes specified by the Content-Length HTTP \
                     header.";
                new_rejection("IncompleteBody", message)
            }
            SourceError::Md5Mismatch => new_rejection(
                "BadDigest",
                "The Content-MD5 you specified did not match what we received.",
            ),
            SourceError::ChecksumMismatch(checksum_name) => {
                let checksum_name = checksum_name.to_uppercase();
                new_rejection(
                    "BadDigest",
                    format!(
                        "The {checksum_name} you specified did not match the calculated checksum."
                    ),
                )
            }
            SourceError::SignatureMismatch => {
                let message = "The provided 'x-amz-content-sha256' header, or the signature of a chunk, \
                     does not match what was computed.";
                rejection_with_status("XAmzContentSHA256Mismatch", 400, message)
            }
            SourceError::Malformed(reason) => new_rejection("InvalidRequest", reason),
            SourceError::NoMemory => slow_down(),
            SourceError::TimedOut => {
                let message = "Your socket connection to the server was not written to within the timeout \
                     period.";
                new_rejection("RequestTimeout", message).with_retry(Retry::Later)
            }
        }
    }
}

impl From<AppendRejection> for Rejection {
    fn from(error: AppendRejection) -> Self {
        let code = match error {
            AppendRejection::WrongOffset => "InvalidWriteOffset",
            AppendRejection::EmptyBody => "InvalidArgument",
            AppendRejection::ChecksumMismatch(_)
            | AppendRejection::ChangesMetadata(_)
            | AppendRejection::VersionedBucket => "InvalidRequest",
            AppendRejection::EncryptionMismatch => "EncryptionTypeMismatch",
            AppendRejection::ObjectTooLarge => "EntityTooLarge",
            AppendRejection::DataKeyChanged => return service_unavailable(&error.to_string()),
        };
        rejection_with_status(code, 400, error.to_string())
    }
}

impl From<WriteError> for Rejection {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Access(error) => error.into(),
            WriteError::Source(error) => error.into(),
            WriteError::Append(error) => error.into(),
            WriteError::PreconditionFailed => precondition_failed(),
            WriteError::NoSuchKey => no_such_key(),
            WriteError::NoSuchUpload => no_such_upload(),
            WriteError::Locked => object_locked(),
            WriteError::InsufficientFeatureLevel(reason) => new_rejection("NotImplemented", reason),
            WriteError::TooLarge => {
                let message = "Your proposed upload exceeds the maximum allowed size for a single PUT. Use \
                     a multipart upload.";
                new_rejection("EntityTooLarge", message)
            }
            WriteError::DisksFull(reason) => {
                let message =
                    format!("Nothing was stored: {reason}. Delete objects, or add nodes or disks.");
                rejection_with_status("InsufficientStorage", 507, message)
            }
            WriteError::Overloaded => slow_down(),
            WriteError::DisksUnavailable(_)
            | WriteError::MetadataUnavailable(_)
            | WriteError::EncryptionChanged => service_unavailable(&error.to_string()),
            WriteError::OutcomeUnknown => outcome_unknown(),
        }
    }
}

impl From<ReadError> for Rejection {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Access(error) => error.into(),
            ReadError::NoSuchKey => no_such_key(),
            ReadError::NoSuchVersion => no_such_version(),
            ReadError::DeleteMarker {
                id,
                modified_ms,
                has_version_id,
                is_replica,
            } => delete_marker_error(id, modified_ms, has_version_id, is_replica),
            ReadError::InvalidRange { size } => {
                new_rejection("InvalidRange", "The requested range is not satisfiable")
                    .with_header("content-range", &format!("bytes */{size}"))
            }
            ReadError::NoSuchPart => rejection_with_status(
                "InvalidPartNumber",
                416,
                "The requested partnumber is not satisfiable",
            ),
            ReadError::Overloaded => slow_down(),
            ReadError::ShardsUnavailable(_) | ReadError::MetadataUnavailable(_) => {
                service_unavailable(&error.to_string())
            }
            ReadError::Undecryptable(_) => new_rejection("InternalError", error.to_string()),
        }
    }
}

impl From<ClusterRejection> for Rejection {
    fn from(error: ClusterRejection) -> Self {
        match error {
            ClusterRejection::BucketExists => {
                let message = "The requested bucket name is not available: it is owned by another user. \
                     Select a different name.";
                new_rejection("BucketAlreadyExists", message)
            }
            ClusterRejection::BucketOwnedByYou => {
                let message = "Your previous request to create the named bucket succeeded and you already \
                     own it.";
                new_rejection("BucketAlreadyOwnedByYou", message)
            }
            ClusterRejection::NoSuchBucket => AccessError::NoSuchBucket.into(),
            ClusterRejection::DeletionAttemptSuperseded => OpError::BucketClosing.into(),
            ClusterRejection::BucketNotEmpty => bucket_not_empty(),
            ClusterRejection::TooManyBuckets => new_rejection(
                "TooManyBuckets",
                "You have attempted to create more buckets than allowed",
            ),
            ClusterRejection::NoSuchUser => AccessError::Denied.into(),
            ClusterRejection::CannotSuspendVersioning => {
                let message = "An Object Lock configuration is present on this bucket, so the versioning \
                     state cannot be changed.";
                rejection_with_status("InvalidBucketState", 409, message)
            }
            ClusterRejection::CacheConflict => {
                rejection_with_status("InvalidBucketState", 409, error.to_string())
            }
            ClusterRejection::VersioningOff => {
                let message = "Versioning must be 'Enabled' on the bucket to apply a Object Lock \
                     configuration";
                rejection_with_status("InvalidBucketState", 409, message)
            }
            ClusterRejection::ConfigTooLarge
            | ClusterRejection::BucketSettingsTooLarge
            | ClusterRejection::OwnerSettingsFull { .. } => {
                new_rejection("EntityTooLarge", error.to_string())
            }
            other => new_rejection("InternalError", other.to_string()),
        }
    }
}

fn bucket_not_empty() -> Rejection {
    let message = "The bucket you tried to delete is not empty. Delete all objects, versions and delete \
         markers first.";
    new_rejection("BucketNotEmpty", message)
}

impl From<OpError> for Rejection {
    fn from(error: OpError) -> Self {
        match error {
            OpError::Access(error) => error.into(),
            OpError::Read(error) => error.into(),
            OpError::Write(error) => error.into(),
            OpError::Cluster(error) => error.into(),
            OpError::EncryptionKey(error) => error.into(),
            OpError::BucketNotEmpty => bucket_not_empty(),
            OpError::BucketClosing => {
                let message = "The bucket is being deleted. Please try again.";
                new_rejection("OperationAborted", message).with_retry(Retry::Later)
            }
            OpError::NoSuchKey => no_such_key(),
            OpError::NoSuchUpload => no_such_upload(),
            OpError::Locked => object_locked(),
            OpError::IsDeleteMarker => {
                let message = "The specified method is not allowed against this resource: the version is a \
                     delete marker.";
                new_rejection("MethodNotAllowed", message)
                    .with_header("allow", "DELETE")
                    .with_header("x-amz-delete-marker", "true")
            }
            OpError::PreconditionFailed => precondition_failed(),
            OpError::InvalidPart(part_number) => {
                let message = format!(
                    "Part {part_number} could not be found. It may not have been uploaded, or its \
                     entity tag or checksum does not match."
                );
                new_rejection("InvalidPart", message)
            }
            OpError::InvalidPartOrder => {
                let message = "The list of parts was not in ascending order. The parts list must be \
                     specified in order by part number.";
                new_rejection("InvalidPartOrder", message)
            }
            OpError::PartTooSmall(part_number) => {
                let message = format!(
                    "Your proposed upload is smaller than the minimum allowed size: part {part_number}."
                );
                new_rejection("EntityTooSmall", message)
            }
            OpError::ObjectTooLarge => new_rejection(
                "EntityTooLarge",
                "The object would exceed the maximum allowed size.",
            ),
            OpError::ChecksumMismatch(checksum_name) => {
                SourceError::ChecksumMismatch(checksum_name).into()
            }
            OpError::InvalidRequest(reason) => new_rejection("InvalidRequest", reason),
            OpError::InsufficientFeatureLevel(reason) => new_rejection("NotImplemented", reason),
            OpError::Metadata(reason) => {
                service_unavailable(&format!("The metadata service is unavailable: {reason}"))
            }
            OpError::OutcomeUnknown => outcome_unknown(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kms_denial_maps_to_access_denied() {
        assert_eq!(
            Rejection::from(KeyError::DeniedByService("no grant".into())).code(),
            "AccessDenied"
        );
    }
}
