//! Classifies the errors that occur while replicating an object version. The class decides whether
//! the version stays pending or is marked as failed.

use crate::client::RemoteError;
use tenfour_kms::KeyError;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::IndexRejection;
use tenfour_ops::OpError;
use tenfour_ops::transfer::ReadError;

/// Error codes that come with HTTP status 400, but are not caused by the version being sent. A
/// retry may therefore succeed.
const RETRYABLE_ERROR_CODES: [&str; 10] = [
    // A response without an S3 error, as from a proxy.
    "",
    "AuthorizationHeaderMalformed",
    "BadDigest",
    "ExpiredToken",
    "IncompleteBody",
    "InvalidToken",
    "RequestTimeout",
    "XAmzContentChecksumMismatch",
    "XAmzContentSHA256Mismatch",
    "XMinioAdminBucketQuotaExceeded",
];

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ReplicationFailure {
    /// The version stays pending. Wrong credentials and a missing bucket count as temporary, so
    /// that replication resumes by itself once an operator has fixed them.
    Temporary(String),
    /// Sending this version again would fail in the same way.
    Permanent(String),
    /// The version was deleted, or another gateway or worker is replicating it.
    Superseded,
}

impl ReplicationFailure {
    /// The failure to report when the destination responds with `PreconditionFailed`. Replicas are
    /// sent without preconditions, so only another tenfour cluster responds this way. The response
    /// means that the cluster will never store this version.
    pub(super) fn replica_rejected() -> Self {
        Self::Permanent(
            "the destination has a newer null version of the key, or has deleted the key during an import"
                .to_owned(),
        )
    }
}

impl From<RemoteError> for ReplicationFailure {
    fn from(error: RemoteError) -> Self {
        match &error {
            RemoteError::ErrorResponse { status: 412, .. } => Self::replica_rejected(),
            RemoteError::ErrorResponse {
                status: 411 | 413 | 501,
                ..
            } => Self::Permanent(error.to_string()),
            RemoteError::ErrorResponse {
                status: 400, code, ..
            } if !RETRYABLE_ERROR_CODES.contains(&code.as_str()) => {
                Self::Permanent(error.to_string())
            }
            _ => Self::Temporary(error.to_string()),
        }
    }
}

impl From<OpError> for ReplicationFailure {
    fn from(error: OpError) -> Self {
        let reason = format!("failed to read the object version to replicate: {error}");
        match error {
            OpError::Read(ReadError::NoSuchKey | ReadError::NoSuchVersion) | OpError::NoSuchKey => {
                Self::Superseded
            }
            // These errors are caused by the gateway or its key management service, not by this
            // version. They affect all encrypted versions until an operator fixes the cause.
            OpError::EncryptionKey(
                KeyError::Unavailable(_)
                | KeyError::DeniedByService(_)
                | KeyError::NoMasterKey
                | KeyError::WrongMasterKey(_),
            ) => Self::Temporary(reason),
            OpError::EncryptionKey(_) | OpError::Read(ReadError::Undecryptable(_)) => {
                Self::Permanent(reason)
            }
            _ => Self::Temporary(reason),
        }
    }
}

impl From<ReadError> for ReplicationFailure {
    fn from(error: ReadError) -> Self {
        OpError::Read(error).into()
    }
}

impl From<MetadataError> for ReplicationFailure {
    fn from(error: MetadataError) -> Self {
        Self::Temporary(format!("failed to update the replication queue: {error}"))
    }
}

impl From<IndexRejection> for ReplicationFailure {
    fn from(rejection: IndexRejection) -> Self {
        match rejection {
            IndexRejection::NoSuchVersion | IndexRejection::PreconditionFailed => Self::Superseded,
            _ => Self::Temporary(format!(
                "failed to update the replication queue: {rejection}"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_errors_of_a_misconfigured_gateway_are_temporary() {
        let is_permanent = |error| {
            matches!(
                ReplicationFailure::from(OpError::EncryptionKey(error)),
                ReplicationFailure::Permanent(_)
            )
        };
        assert!(!is_permanent(KeyError::WrongMasterKey("1".to_owned())));
        assert!(!is_permanent(KeyError::DeniedByService(String::new())));
        assert!(is_permanent(KeyError::Damaged));
    }

    #[test]
    fn only_errors_about_the_version_are_permanent() {
        let is_permanent = |status, code: &str| {
            let code = code.to_owned();
            let message = String::new();
            let error = RemoteError::ErrorResponse {
                status,
                code,
                message,
            };
            matches!(
                ReplicationFailure::from(error),
                ReplicationFailure::Permanent(_)
            )
        };
        assert!(is_permanent(400, "InvalidStorageClass") && is_permanent(501, "NotImplemented"));
        assert!(is_permanent(412, "PreconditionFailed"));
        for (status, code) in [
            (400, "RequestTimeout"),
            (403, "InvalidAccessKeyId"),
            (404, "NoSuchBucket"),
            (409, "InvalidBucketState"),
            (503, "SlowDown"),
        ] {
            assert!(!is_permanent(status, code), "{code}");
        }
    }
}
