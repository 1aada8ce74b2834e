//! ARN patterns in policies. An ARN has six colon-separated parts, and a wildcard in one part never
//! matches into the next.

use super::bigrams::Bigrams;
use super::error::ParseError;
use super::pattern::{Pattern, PatternSyntax};
use crate::request::Request;

const PART_COUNT: usize = 6;

/// A pattern that matches one or more resources.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ArnPattern {
    /// The pattern `*`, which matches every resource.
    All,
    /// The first five parts have no wildcards or variables, so the whole ARN can be matched as one
    /// string.
    SinglePattern(Pattern),
    /// One pattern per ARN part, so that a wildcard cannot match across parts.
    PerPart(Box<[Pattern; PART_COUNT]>),
}

impl ArnPattern {
    pub(super) fn parse(text: &str, has_variables: bool) -> Result<Self, ParseError> {
        if text == "*" {
            return Ok(Self::All);
        }
        let parts = split_arn(text, has_variables);
        let invalid_arn_error = || invalid_arn_format_error(text);
        if parts.len() != PART_COUNT
            || !["arn", "*"].contains(&parts[0])
            || parts[PART_COUNT - 1].is_empty()
        {
            return Err(invalid_arn_error());
        }
        let syntax = PatternSyntax {
            supports_wildcards: true,
            supports_variables: has_variables,
        };
        if !parts[..PART_COUNT - 1]
            .iter()
            .any(|part| part.contains(['*', '?', '$']))
        {
            return Ok(Self::SinglePattern(Pattern::parse(text, syntax)?));
        }
        let parts: Vec<Pattern> = parts
            .iter()
            .map(|part| Pattern::parse(part, syntax))
            .collect::<Result<_, _>>()?;
        let parts: Box<[Pattern; PART_COUNT]> =
            parts.try_into().map_err(|_| invalid_arn_error())?;
        Ok(Self::PerPart(parts))
    }

    /// Rejects a pattern that has policy variables outside the last (resource) part. `text` is the
    /// pattern's source text, for the error message.
    pub(super) fn check_variable_position(self, text: &str) -> Result<Self, ParseError> {
        match &self {
            Self::PerPart(parts) if parts[..PART_COUNT - 1].iter().any(Pattern::has_variable) => {
                Err(invalid_arn_format_error(text))
            }
            _ => Ok(self),
        }
    }

    pub(super) fn is_literal(&self) -> bool {
        matches!(self, Self::SinglePattern(pattern) if pattern.is_literal())
    }

    /// Whether the pattern matches only `bucket` or objects in it.
    pub(super) fn is_within_bucket(&self, bucket: &str) -> bool {
        let Self::SinglePattern(pattern) = self else {
            return false;
        };
        let after_bucket_name = pattern
            .literal_prefix()
            .strip_prefix("arn:aws:s3:::")
            .and_then(|name| name.strip_prefix(bucket));
        after_bucket_name
            .is_some_and(|rest| rest.starts_with('/') || rest.is_empty() && pattern.is_literal())
    }

    /// Whether the pattern is exactly the ARN of `bucket`, as opposed to objects in it.
    pub(super) fn is_bucket(&self, bucket: &str) -> bool {
        self.is_literal()
            && self.is_within_bucket(bucket)
            && !matches!(self, Self::SinglePattern(pattern) if pattern.literal_prefix().contains('/'))
    }

    /// Returns bigrams (pairs of adjacent bytes) that occur in every ARN that matches this pattern.
    pub(super) fn bigrams(&self) -> Bigrams {
        let mut bigrams = Bigrams::default();
        match self {
            Self::All => {}
            Self::SinglePattern(pattern) => pattern.literals().for_each(|text| bigrams.add(text)),
            Self::PerPart(parts) => parts
                .iter()
                .flat_map(Pattern::literals)
                .for_each(|text| bigrams.add(text)),
        }
        bigrams
    }

    pub(super) fn matches(&self, text: &str, request: &Request<'_>) -> bool {
        match self {
            Self::All => true,
            Self::SinglePattern(pattern) => pattern.matches(text, request),
            Self::PerPart(patterns) => {
                let mut parts = text.splitn(PART_COUNT, ':');
                patterns.iter().all(|pattern| {
                    parts
                        .next()
                        .is_some_and(|part| pattern.matches(part, request))
                })
            }
        }
    }
}

fn invalid_arn_format_error(text: &str) -> ParseError {
    ParseError::new(format!("Resource {text} must be in ARN format or \"*\"."))
}

/// Splits at the first five colons that are outside policy variables.
fn split_arn(text: &str, has_variables: bool) -> Vec<&str> {
    let (mut parts, mut part_start, mut is_in_variable) = (Vec::new(), 0, false);
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if has_variables && text[..index].ends_with('$') => is_in_variable = true,
            b'}' => is_in_variable = false,
            b':' if !is_in_variable && parts.len() < PART_COUNT - 1 => {
                parts.push(&text[part_start..index]);
                part_start = index + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[part_start..]);
    parts
}
