//! The SDK's errors, and what each implies about the call's outcome.

use crate::ClientError;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use tenfour_rdma::{ConnectError, Endpoint, GrantError, LeaseError};
use tenfour_types::native::{Refusal, Retry};
use thiserror::Error;

/// The error of a failed call.
#[derive(Debug, Clone, Error)]
pub enum Error {
    /// The configuration is invalid, or cannot be used on this machine.
    #[error("{0}")]
    Config(String),
    /// No gateway could be reached.
    #[error("failed to connect: {0}")]
    Connect(#[source] NotConnected),
    /// The peer violated the protocol, or could not prove that it knows this user's secret key. It
    /// may not be a real gateway.
    #[error("the gateway failed authentication or violated the protocol: {0}")]
    Untrusted(&'static str),
    /// The gateway rejected the request.
    #[error("{0}")]
    Refused(Refusal),
    /// The connection broke, an HTTP connection could not be established, or no response arrived in
    /// time. The request definitely had no effect.
    #[error(
        "the connection to the gateway failed or could not be established; nothing was changed"
    )]
    Broken,
    /// The connection broke or timed out, and the request may have taken effect. It was applied
    /// either completely or not at all.
    #[error(
        "the connection to the gateway failed and the outcome is unknown: the change was applied \
         completely or not at all; read the object to check, or resend the request"
    )]
    OutcomeUnknown,
    /// A conditional read found that the object has not changed.
    #[error("not modified")]
    NotModified,
    /// The received data differs from what the gateway sent.
    #[error("data was corrupted in transit: checksum mismatch")]
    Corrupt,
    /// A buffer could not be allocated from the client's pool of registered memory.
    #[error(transparent)]
    Memory(#[from] LeaseError),
    /// The gateway cannot be granted remote access to the client's memory at the moment.
    #[error("failed to grant the gateway access to client memory: {0}")]
    Grant(GrantError),
    /// The buffer cannot be used for this call. For example, it belongs to another client, or the
    /// object is too large for one call.
    #[error("{0}")]
    Buffer(&'static str),
    /// Any other error of the HTTP transport.
    #[error(transparent)]
    Http(ClientError),
}

impl Error {
    /// Returns whether retrying the call may succeed. After [`Error::OutcomeUnknown`], the original
    /// call may already have succeeded.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(error) => error.is_retryable(),
            Self::Refused(rejection) => rejection.retry != Retry::Never,
            Self::Memory(error) => error.is_retryable(),
            Self::Grant(error) => error.is_retryable(),
            Self::Broken | Self::OutcomeUnknown | Self::Corrupt => true,
            Self::Http(error) => matches!(
                error,
                ClientError::Unreachable(_) | ClientError::Connection(_) | ClientError::TimedOut
            ),
            Self::Config(_) | Self::Untrusted(_) | Self::NotModified | Self::Buffer(_) => false,
        }
    }

    /// Adds the gateway's endpoint to a connection error.
    pub(super) fn with_endpoint(self, endpoint: &Endpoint) -> Self {
        match self {
            Self::Connect(NotConnected { error, .. }) => Self::Connect(NotConnected {
                endpoint: Some(endpoint.clone()),
                error,
            }),
            error => error,
        }
    }

    /// Returns the S3 error code, if the gateway rejected the request.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Refused(rejection) => Some(&rejection.code),
            _ => None,
        }
    }
}

/// The error for a gateway that could not be reached. It dereferences to the underlying
/// [`ConnectError`]. Its message is that error's message, prefixed with the gateway's address.
#[derive(Debug, Clone)]
pub struct NotConnected {
    endpoint: Option<Endpoint>,
    error: Arc<ConnectError>,
}

impl Deref for NotConnected {
    type Target = ConnectError;

    fn deref(&self) -> &ConnectError {
        &self.error
    }
}

impl AsRef<ConnectError> for NotConnected {
    fn as_ref(&self) -> &ConnectError {
        &self.error
    }
}

impl fmt::Display for NotConnected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(endpoint) = &self.endpoint {
            write!(f, "{endpoint}: ")?;
        }
        write!(f, "{}", self.error)?;
        if matches!(*self.error, ConnectError::Rejected) {
            f.write_str(" (the gateway may have too many clients, or too little memory for them: see `tenfour status`)")?;
        }
        Ok(())
    }
}

impl std::error::Error for NotConnected {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        std::error::Error::source(&*self.error)
    }
}

/// The error of one attempt at a call, and whether that attempt may have taken effect.
#[derive(Debug, Clone)]
pub(crate) struct AttemptFailure {
    pub(crate) error: Error,
    /// Whether the request may have taken effect.
    pub(crate) may_have_applied: bool,
}

impl AttemptFailure {
    /// Creates a failure that definitely had no effect.
    pub(crate) fn not_applied(error: Error) -> Self {
        Self {
            error,
            may_have_applied: false,
        }
    }

    /// Creates a failure for a connection that broke during the request.
    pub(crate) fn connection_broken(may_have_applied: bool) -> Self {
        let error = if may_have_applied {
            Error::OutcomeUnknown
        } else {
            Error::Broken
        };
        Self {
            error,
            may_have_applied,
        }
    }
}

impl From<Refusal> for AttemptFailure {
    fn from(rejection: Refusal) -> Self {
        let may_have_applied = rejection.retry == Retry::OutcomeUnknown;
        Self {
            error: Error::Refused(rejection),
            may_have_applied,
        }
    }
}

impl From<GrantError> for AttemptFailure {
    fn from(error: GrantError) -> Self {
        match error {
            GrantError::Disconnected => Self::connection_broken(false),
            GrantError::OtherDomain => {
                Self::not_applied(Error::Buffer("the buffer belongs to another client"))
            }
            error => Self::not_applied(Error::Grant(error)),
        }
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        Self::Connect(NotConnected {
            endpoint: None,
            error: Arc::new(error),
        })
    }
}

impl From<Error> for AttemptFailure {
    fn from(error: Error) -> Self {
        Self::not_applied(error)
    }
}

impl From<AttemptFailure> for Error {
    fn from(failure: AttemptFailure) -> Self {
        failure.error
    }
}

pub(super) fn permanent_error(code: &str, message: String) -> Error {
    Error::Refused(Refusal {
        code: code.to_owned(),
        message,
        retry: Retry::Never,
    })
}

/// Builds the error for a response that does not match its request.
pub(super) fn unexpected_response() -> AttemptFailure {
    AttemptFailure::not_applied(Error::Untrusted("its response does not match the request"))
}

/// Builds the same error that a gateway returns for a range that does not fit in the buffer.
pub(super) fn buffer_too_small_failure(needed_bytes: u64, buffer_bytes: usize) -> AttemptFailure {
    let message = format!(
        "The range has {needed_bytes} bytes, but the client's buffer holds only {buffer_bytes}. Pass a \
         larger buffer or request a smaller range."
    );
    permanent_error("InvalidRequest", message).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_error_is_matchable_and_names_endpoint() {
        let error =
            Error::from(ConnectError::Timeout).with_endpoint(&"tcp:127.0.0.1:9".parse().unwrap());
        assert!(
            matches!(&error, Error::Connect(reason) if matches!(**reason, ConnectError::Timeout))
        );
        let expected_message = "failed to connect: tcp:127.0.0.1:9: connection timed out";
        assert_eq!(
            (error.to_string().as_str(), error.is_retryable()),
            (expected_message, true)
        );
    }
}
