//! Errors as reported to C: a kind, a message, and whether the failed call may still have taken
//! effect.

use tenfour_client::ClientError;
use tenfour_client::native::Error;
use tenfour_rdma::LeaseError;

/// The category of an error (`tenfour_kind` in C).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    InvalidArgument = 1,
    InvalidRequest = 2,
    BufferTooSmall = 3,
    NotFound = 4,
    AccessDenied = 5,
    PreconditionFailed = 6,
    NotModified = 7,
    Unreachable = 8,
    Busy = 9,
    OutcomeUnknown = 10,
    Corrupt = 11,
    Protocol = 12,
    Cancelled = 13,
    Server = 14,
    Bug = 15,
    InvalidWriteOffset = 16,
}

/// The error of a failed call.
#[derive(Clone, Debug)]
pub struct CallError {
    pub kind: ErrorKind,
    pub message: String,
    pub code: Option<String>,
    pub is_retryable: bool,
    pub outcome_unknown: bool,
    pub needed_bytes: u64,
}

impl CallError {
    fn new(kind: ErrorKind, message: String) -> Self {
        Self {
            kind,
            message,
            code: None,
            is_retryable: false,
            outcome_unknown: false,
            needed_bytes: 0,
        }
    }

    /// Creates an error for an invalid argument.
    pub fn invalid_argument(message: String) -> Self {
        Self::new(ErrorKind::InvalidArgument, message)
    }

    /// Creates an error for a required argument that is NULL.
    pub fn null_argument(argument_name: &str) -> Self {
        Self::invalid_argument(format!("{argument_name} must not be NULL"))
    }

    /// Creates an error for a buffer that is too small for the requested range.
    pub fn buffer_too_small(needed_bytes: u64, capacity: usize) -> Self {
        let message = format!(
            "the read needs {needed_bytes} bytes, but the buffer has {capacity}: pass a larger buffer, \
             or request a range"
        );
        Self {
            needed_bytes,
            ..Self::new(ErrorKind::BufferTooSmall, message)
        }
    }

    /// Creates an error for a cancelled call. `outcome_unknown` means that the call was in flight
    /// and may have taken effect.
    pub fn cancelled(outcome_unknown: bool) -> Self {
        let message = match outcome_unknown {
            true => {
                "the call was cancelled in flight: the change was applied either completely or \
                 not at all"
            }
            false => "the call was cancelled",
        };
        Self {
            outcome_unknown,
            ..Self::new(ErrorKind::Cancelled, message.to_owned())
        }
    }

    /// Creates an error for a bug in this library, such as a panic.
    pub fn bug() -> Self {
        let message =
            "internal error in the client library: this is a bug; see standard error for details";
        Self::new(ErrorKind::Bug, message.to_owned())
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self {
            code: error.code().map(str::to_owned),
            is_retryable: error.is_retryable(),
            outcome_unknown: matches!(error, Error::OutcomeUnknown),
            ..Self::new(error_kind(&error), error.to_string())
        }
    }
}

fn error_kind(error: &Error) -> ErrorKind {
    match error {
        Error::Refused(rejection) => error_kind_for_code(&rejection.code),
        Error::Connect(_)
        | Error::Broken
        | Error::Http(
            ClientError::Unreachable(_) | ClientError::Connection(_) | ClientError::TimedOut,
        ) => ErrorKind::Unreachable,
        Error::OutcomeUnknown => ErrorKind::OutcomeUnknown,
        Error::Corrupt => ErrorKind::Corrupt,
        Error::Memory(LeaseError::Overloaded) | Error::Grant(_) => ErrorKind::Busy,
        Error::Memory(LeaseError::LargerThanPool { .. })
        | Error::Config(_)
        | Error::Buffer(_)
        | Error::Http(ClientError::Endpoint(_)) => ErrorKind::InvalidRequest,
        Error::NotModified => ErrorKind::NotModified,
        Error::Untrusted(_) | Error::Http(_) => ErrorKind::Protocol,
    }
}

/// Maps an S3 error code to a kind.
fn error_kind_for_code(code: &str) -> ErrorKind {
    match code {
        "NoSuchKey" | "NoSuchVersion" | "NoSuchBucket" | "NoSuchUpload" | "NotFound" => {
            ErrorKind::NotFound
        }
        "AccessDenied"
        | "InvalidAccessKeyId"
        | "SignatureDoesNotMatch"
        | "RequestTimeTooSkewed"
        | "AccountProblem"
        | "ExpiredToken" => ErrorKind::AccessDenied,
        "PreconditionFailed" | "StaleHandle" => ErrorKind::PreconditionFailed,
        "InvalidWriteOffset" => ErrorKind::InvalidWriteOffset,
        "BufferTooSmall" => ErrorKind::BufferTooSmall,
        "SlowDown" | "ServiceUnavailable" | "OperationAborted" | "RequestTimeout" => {
            ErrorKind::Busy
        }
        "XAmzContentSHA256Mismatch" => ErrorKind::Corrupt,
        "InternalError" | "InsufficientStorage" => ErrorKind::Server,
        _ => ErrorKind::InvalidRequest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that each `TENFOUR_*` constant in the header has the value of the `ErrorKind` variant
    /// with the same name.
    #[test]
    fn kind_values_match_the_c_header() {
        let header = include_str!("../include/tenfour.h");
        let mut constant_count = 0;
        for line in header
            .lines()
            .filter(|line| line.starts_with("    TENFOUR_"))
        {
            let (constant_name, value_text) = line.trim().split_once(" = ").unwrap();
            let header_value: i32 = value_text
                .split([',', ' '])
                .next()
                .unwrap()
                .parse()
                .unwrap();
            let words = constant_name.strip_prefix("TENFOUR_").unwrap().split('_');
            let variant_name: String = words
                .map(|word| format!("{}{}", &word[..1], word[1..].to_lowercase()))
                .collect();
            let kind = ALL_KINDS
                .iter()
                .find(|kind| format!("{kind:?}") == variant_name)
                .expect(&variant_name);
            assert_eq!(*kind as i32, header_value, "{constant_name}");
            constant_count += 1;
        }
        assert_eq!(constant_count, ALL_KINDS.len());
    }

    const ALL_KINDS: [ErrorKind; 16] = [
        ErrorKind::InvalidArgument,
        ErrorKind::InvalidRequest,
        ErrorKind::BufferTooSmall,
        ErrorKind::NotFound,
        ErrorKind::AccessDenied,
        ErrorKind::PreconditionFailed,
        ErrorKind::NotModified,
        ErrorKind::Unreachable,
        ErrorKind::Busy,
        ErrorKind::OutcomeUnknown,
        ErrorKind::Corrupt,
        ErrorKind::Protocol,
        ErrorKind::Cancelled,
        ErrorKind::Server,
        ErrorKind::Bug,
        ErrorKind::InvalidWriteOffset,
    ];
}
