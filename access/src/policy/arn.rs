//! Amazon Resource Names with wildcards: each of the six parts is compared for itself.

use super::bigrams::Bigrams;
use super::error::ParseError;
use super::pattern::{Pattern, Syntax};
use crate::request::Request;

const PARTS: usize = 6;

/// A resource, or several.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Arn {
    /// `*`
    All,
    /// The first five parts are what they are, so the whole can be compared at once.
    Whole(Pattern),
    /// Wildcards end with the part that they stand in.
    Parts(Box<[Pattern; PARTS]>),
}

impl Arn {
    pub(super) fn parse(text: &str, has_variables: bool) -> Result<Self, ParseError> {
        if text == "*" {
            return Ok(Self::All);
        }
        let parts = split(text, has_variables);
        let invalid = || not_an_arn(text);
        if parts.len() != PARTS || !["arn", "*"].contains(&parts[0]) || parts[PARTS - 1].is_empty() {
            return Err(invalid());
        }
        let syntax = Syntax { has_wildcards: true, has_variables };
        if !parts[..PARTS - 1].iter().any(|part| part.contains(['*', '?', '$'])) {
            return Ok(Self::Whole(Pattern::parse(text, syntax)?));
        }
        let parts: Vec<Pattern> =
            parts.iter().map(|part| Pattern::parse(part, syntax)).collect::<Result<_, _>>()?;
        let parts: Box<[Pattern; PARTS]> = parts.try_into().map_err(|_| invalid())?;
        Ok(Self::Parts(parts))
    }

    /// Refuses variables that stand before the name of the resource.
    pub(super) fn check_variable_position(self, text: &str) -> Result<Self, ParseError> {
        match &self {
            Self::Parts(parts) if parts[..PARTS - 1].iter().any(Pattern::has_variable) => {
                Err(not_an_arn(text))
            }
            _ => Ok(self),
        }
    }

    pub(super) fn is_fixed(&self) -> bool {
        matches!(self, Self::Whole(pattern) if pattern.is_fixed())
    }

    /// Whether it is a bucket or objects in it, and no other's.
    pub(super) fn is_within_bucket(&self, bucket: &str) -> bool {
        let Self::Whole(pattern) = self else { return false };
        let name =
            pattern.literal_prefix().strip_prefix("arn:aws:s3:::").and_then(|name| name.strip_prefix(bucket));
        name.is_some_and(|rest| rest.starts_with('/') || rest.is_empty() && pattern.is_fixed())
    }

    /// Whether it is the bucket itself.
    pub(super) fn is_bucket(&self, bucket: &str) -> bool {
        self.is_fixed()
            && self.is_within_bucket(bucket)
            && !matches!(self, Self::Whole(name) if name.literal_prefix().contains('/'))
    }

    /// What stands in all that match.
    pub(super) fn bigrams(&self) -> Bigrams {
        let mut all = Bigrams::default();
        match self {
            Self::All => {}
            Self::Whole(pattern) => pattern.literals().for_each(|text| all.add(text)),
            Self::Parts(parts) => parts.iter().flat_map(Pattern::literals).for_each(|text| all.add(text)),
        }
        all
    }

    pub(super) fn matches(&self, text: &str, request: &Request<'_>) -> bool {
        match self {
            Self::All => true,
            Self::Whole(pattern) => pattern.matches(text, request),
            Self::Parts(patterns) => {
                let mut parts = text.splitn(PARTS, ':');
                patterns.iter().all(|pattern| parts.next().is_some_and(|part| pattern.matches(part, request)))
            }
        }
    }
}

fn not_an_arn(text: &str) -> ParseError {
    ParseError::new(format!("Resource {text} must be in ARN format or \"*\"."))
}

/// At the first five colons that are not a variable's.
fn split(text: &str, has_variables: bool) -> Vec<&str> {
    let (mut parts, mut from, mut in_variable) = (Vec::new(), 0, false);
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if has_variables && text[..at].ends_with('$') => in_variable = true,
            b'}' => in_variable = false,
            b':' if !in_variable && parts.len() < PARTS - 1 => {
                parts.push(&text[from..at]);
                from = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[from..]);
    parts
}
