//! Policy parsing errors.

use std::fmt::Display;
use thiserror::Error;

/// Describes why a policy is invalid, and where the error is. If AWS has an equivalent error, its
/// message is reused.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct PolicyError(pub String);

/// A parse error and its location in the policy. As the error propagates, each enclosing policy
/// element prepends its name to the location. The error is finally converted to a `PolicyError`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ParseError {
    message: String,
    location: String,
}

impl ParseError {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            location: String::new(),
        }
    }

    /// Prepends the name of the enclosing policy element to the error's location.
    pub(super) fn prepend_location(self, element_name: impl Display) -> Self {
        let separator = if self.location.is_empty() { "" } else { "." };
        Self {
            location: format!("{element_name}{separator}{}", self.location),
            ..self
        }
    }
}

impl From<ParseError> for PolicyError {
    fn from(ParseError { message, location }: ParseError) -> Self {
        Self(if location.is_empty() {
            message
        } else {
            format!("{message} (at {location})")
        })
    }
}
