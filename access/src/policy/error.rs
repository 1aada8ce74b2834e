//! What is wrong with a policy, and where.

use std::fmt::Display;
use thiserror::Error;

/// What is wrong with a policy, in Amazon's words where it has some, and where.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct PolicyError(pub String);

/// The same while the document is read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ParseError {
    text: String,
    location: String,
}

impl ParseError {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), location: String::new() }
    }

    /// The same, in this element.
    pub(super) fn at(self, element: impl Display) -> Self {
        let dot = if self.location.is_empty() { "" } else { "." };
        Self { location: format!("{element}{dot}{}", self.location), ..self }
    }
}

impl From<ParseError> for PolicyError {
    fn from(ParseError { text, location }: ParseError) -> Self {
        Self(if location.is_empty() { text } else { format!("{text} (at {location})") })
    }
}
