//! ARN patterns in policies. An ARN has six colon-separated parts, and a wildcard in one part never
//! matches into the next.

use super::bigrams::BigramFilter;
use super::error::ParseError;
use super::pattern::{Pattern, PatternSyntax};
use crate::request::Request;

const ARN_PART_COUNT: usize = 6;

/// A pattern that matches one or more resources.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ArnPattern {
    /// The pattern `*`, which matches every resource.
    All,
    /// Used if the first five parts have no wildcards or variables. The whole ARN can then be
    /// matched as one string.
    SinglePattern(Pattern),
    /// One pattern per ARN part, so that a wildcard cannot match across parts.
    PerPart(Box<[Pattern; ARN_PART_COUNT]>),
}

impl ArnPattern {
    pub(super) fn parse(text: &str, supports_variables: bool) -> Result<Self, ParseError> {
        if text == "*" {
            return Ok(Self::All);
        }
        let parts = split_arn(text, supports_variables);
        let invalid_arn_error = || invalid_arn_format_error(text);
        if parts.len() != ARN_PART_COUNT
            || !["arn", "*"].contains(&parts[0])
            || parts[ARN_PART_COUNT - 1].is_empty()
        {
            return Err(invalid_arn_error());
        }
        let syntax = PatternSyntax {
            supports_wildcards: true,
            supports_variables,
        };
        if !parts[..ARN_PART_COUNT - 1]
            .iter()
            .any(|part| part.contains(['*', '?', '$']))
        {
            return Ok(Self::SinglePattern(Pattern::parse(text, syntax)?));
        }
        let part_patterns: Vec<Pattern> = parts
            .iter()
            .map(|part| Pattern::parse(part, syntax))
            .collect::<Result<_, _>>()?;
        let part_patterns: Box<[Pattern; ARN_PART_COUNT]> =
            part_patterns.try_into().map_err(|_| invalid_arn_error())?;
        Ok(Self::PerPart(part_patterns))
    }

    /// Rejects a pattern that has a policy variable outside the last ARN part (the resource name).
    /// `text` is the pattern's source text, for the error message.
    pub(super) fn check_variable_position(self, text: &str) -> Result<Self, ParseError> {
        match &self {
            Self::PerPart(part_patterns)
                if part_patterns[..ARN_PART_COUNT - 1]
                    .iter()
                    .any(Pattern::has_variable) =>
            {
                Err(invalid_arn_format_error(text))
            }
            _ => Ok(self),
        }
    }

    pub(super) fn is_literal(&self) -> bool {
        matches!(self, Self::SinglePattern(pattern) if pattern.is_literal())
    }

    /// Whether the pattern matches only `bucket_name` or objects in it.
    pub(super) fn is_within_bucket(&self, bucket_name: &str) -> bool {
        let Self::SinglePattern(pattern) = self else {
            return false;
        };
        let after_bucket_name = pattern
            .literal_prefix()
            .strip_prefix("arn:aws:s3:::")
            .and_then(|resource_part| resource_part.strip_prefix(bucket_name));
        after_bucket_name
            .is_some_and(|rest| rest.starts_with('/') || rest.is_empty() && pattern.is_literal())
    }

    /// Whether the pattern is exactly the ARN of the bucket itself, and so matches none of its
    /// objects.
    pub(super) fn is_bucket_arn(&self, bucket_name: &str) -> bool {
        self.is_literal()
            && self.is_within_bucket(bucket_name)
            && !matches!(self, Self::SinglePattern(pattern) if pattern.literal_prefix().contains('/'))
    }

    /// Returns bigrams (pairs of adjacent bytes) that occur in every ARN that matches this pattern.
    pub(super) fn bigrams(&self) -> BigramFilter {
        let mut bigrams = BigramFilter::default();
        match self {
            Self::All => {}
            Self::SinglePattern(pattern) => pattern
                .literals()
                .for_each(|text| bigrams.add_bigrams_of(text)),
            Self::PerPart(part_patterns) => part_patterns
                .iter()
                .flat_map(Pattern::literals)
                .for_each(|text| bigrams.add_bigrams_of(text)),
        }
        bigrams
    }

    pub(super) fn matches(&self, arn: &str, request: &Request<'_>) -> bool {
        match self {
            Self::All => true,
            Self::SinglePattern(pattern) => pattern.matches(arn, request),
            Self::PerPart(part_patterns) => {
                let mut parts = arn.splitn(ARN_PART_COUNT, ':');
                part_patterns.iter().all(|pattern| {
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
fn split_arn(text: &str, supports_variables: bool) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut part_start = 0;
    let mut is_in_variable = false;
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if supports_variables && text[..index].ends_with('$') => is_in_variable = true,
            b'}' => is_in_variable = false,
            b':' if !is_in_variable && parts.len() < ARN_PART_COUNT - 1 => {
                parts.push(&text[part_start..index]);
                part_start = index + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[part_start..]);
    parts
}
