//! Policy parsing errors.

use std::fmt::Display;
use thiserror::Error;

/// Why a policy is invalid and where, with Amazon's message if there is one.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct PolicyError(pub String);

/// A `PolicyError` whose location is still being accumulated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ParseError {
    text: String,
    location: String,
}

impl ParseError {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            location: String::new(),
        }
    }

    /// Prepends `element` to the error's location.
    pub(super) fn with_location(self, element: impl Display) -> Self {
        let dot = if self.location.is_empty() { "" } else { "." };
        Self {
            location: format!("{element}{dot}{}", self.location),
            ..self
        }
    }
}

impl From<ParseError> for PolicyError {
    fn from(ParseError { text, location }: ParseError) -> Self {
        Self(if location.is_empty() {
            text
        } else {
            format!("{text} (at {location})")
        })
    }
}
