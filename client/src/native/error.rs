//! Why a call failed, and what is known of its outcome.

use crate::ClientError;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use tenfour_rdma::{ConnectError, Endpoint, GrantError, LeaseError};
use tenfour_types::native::{Refusal, Retry};
use thiserror::Error;

/// Why a call failed.
#[derive(Debug, Clone, Error)]
pub enum Error {
    /// The configuration makes no sense here.
    #[error("{0}")]
    Config(String),
    /// No gateway could be reached.
    #[error("failed to connect: {0}")]
    Connect(#[source] NotConnected),
    /// Another end than a gateway that knows this user's secret, or one that breaks the protocol.
    #[error("the gateway cannot be trusted: {0}")]
    Untrusted(&'static str),
    /// The gateway said no.
    #[error("{0}")]
    Refused(Refusal),
    /// The connection broke, none could be made over HTTP, or no answer came in time, and it is certain that nothing happened.
    #[error("the connection failed or could not be established; nothing was changed")]
    Broken,
    /// The same, and the change was made as a whole or not at all.
    #[error(
        "the connection failed and the outcome is unknown: the change was applied completely or not at all; read it back or resend it"
    )]
    OutcomeUnknown,
    /// The condition says that the caller has it already.
    #[error("not modified")]
    NotModified,
    /// The bytes that arrived are not those that the gateway sent.
    #[error("data was corrupted in transit: checksum mismatch")]
    Corrupt,
    /// No registered memory.
    #[error(transparent)]
    Memory(#[from] LeaseError),
    /// Memory cannot be granted to the gateway now.
    #[error("failed to grant memory to the gateway: {0}")]
    Grant(GrantError),
    /// A buffer of another client's memory, or an object too large for one call.
    #[error("{0}")]
    Buffer(&'static str),
    /// Over HTTP.
    #[error(transparent)]
    Http(ClientError),
}

impl Error {
    /// Whether the same call can succeed later. Of [`Error::OutcomeUnknown`] it may also have succeeded already.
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

    /// The same, and which gateway could not be reached.
    pub(super) fn with_endpoint(self, endpoint: &Endpoint) -> Self {
        match self {
            Self::Connect(NotConnected { error, .. }) => {
                Self::Connect(NotConnected { endpoint: Some(endpoint.clone()), error })
            }
            error => error,
        }
    }

    /// The S3 code, when the gateway said no.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Refused(error) => Some(&error.code),
            _ => None,
        }
    }
}

/// A [`ConnectError`], to which it dereferences, and in its text also the gateway that could not be reached.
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
        match &self.endpoint {
            Some(endpoint) => write!(f, "{endpoint}: {}", self.error),
            None => write!(f, "{}", self.error),
        }
    }
}

impl std::error::Error for NotConnected {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        std::error::Error::source(&*self.error)
    }
}

/// A try that failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// Whether the change may have been made.
    pub(crate) may_have_happened: bool,
}

impl Failure {
    /// Nothing happened.
    pub(crate) fn not_applied(error: Error) -> Self {
        Self { error, may_have_happened: false }
    }

    /// The request was on its way.
    pub(crate) fn broken(may_have_happened: bool) -> Self {
        let error = if may_have_happened { Error::OutcomeUnknown } else { Error::Broken };
        Self { error, may_have_happened }
    }
}

impl From<Refusal> for Failure {
    fn from(error: Refusal) -> Self {
        let may_have_happened = error.retry == Retry::OutcomeUnknown;
        Self { error: Error::Refused(error), may_have_happened }
    }
}

impl From<GrantError> for Failure {
    fn from(error: GrantError) -> Self {
        match error {
            GrantError::Disconnected => Self::broken(false),
            GrantError::OtherDomain => {
                Self::not_applied(Error::Buffer("the buffer belongs to another client"))
            }
            error => Self::not_applied(Error::Grant(error)),
        }
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        Self::Connect(NotConnected { endpoint: None, error: Arc::new(error) })
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::not_applied(error)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

/// An answer that does not belong to the request.
pub(super) fn unexpected() -> Failure {
    Failure::not_applied(Error::Untrusted("its response does not match the request"))
}

/// What a gateway, too, says of a range that does not fit.
pub(super) fn buffer_too_small(bytes: u64, capacity: usize) -> Failure {
    let message = format!(
        "The range has {bytes} bytes, but the client's buffer holds only {capacity}. Pass a larger buffer or request a smaller range."
    );
    Refusal { code: "InvalidRequest".to_owned(), message, retry: Retry::Never }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_error_is_matchable_and_names_endpoint() {
        let error = Error::from(ConnectError::Timeout).with_endpoint(&"tcp:127.0.0.1:9".parse().unwrap());
        assert!(matches!(&error, Error::Connect(reason) if matches!(**reason, ConnectError::Timeout)));
        let text = "failed to connect: tcp:127.0.0.1:9: connection timed out";
        assert_eq!((error.to_string().as_str(), error.is_retryable()), (text, true));
    }
}
