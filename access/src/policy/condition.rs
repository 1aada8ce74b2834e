//! Parsing and evaluation of policy conditions.

use super::arn::ArnPattern;
use super::error::ParseError;
use super::json::Json;
use super::pattern::{Pattern, PatternSyntax};
use super::values::{Network, parse_boolean, parse_date, parse_number};
use crate::condition_keys::normalize_key;
use crate::request::{ConditionValues, Request};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::cmp::Ordering;

/// The condition key for the source object of a server-side copy. Its values have the form
/// `bucket/key`. Some clients add a leading slash, so a leading slash is ignored in the values that
/// a policy lists.
pub const COPY_SOURCE_KEY: &str = "s3:x-amz-copy-source";

/// One condition operator applied to one condition key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Condition {
    /// The condition key, in lower case.
    pub(super) key: Box<str>,
    quantifier: Quantifier,
    if_exists: bool,
    is_negated: bool,
    pub(super) operator: Operator,
}

/// How many of the request's values for a key must satisfy the condition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Quantifier {
    /// The operator has no `ForAllValues:` or `ForAnyValue:` prefix. The request must have exactly
    /// one value for the key.
    Single,
    ForAllValues,
    ForAnyValue,
}

/// A condition operator, with the values that the policy lists for it. A request value must match
/// at least one of these values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Operator {
    String(Box<[Pattern]>),
    StringIgnoreCase(Box<[Pattern]>),
    Arn(Box<[ArnPattern]>),
    Number(Comparison, Box<[i128]>),
    Date(Comparison, Box<[i128]>),
    Bool(Box<[bool]>),
    Binary(Box<[Box<[u8]>]>),
    Ip(Box<[Network]>),
    /// The `Null` operator: `true` requires the key to be missing, and `false` requires it to be
    /// present.
    Null(Box<[bool]>),
}

/// How the request's value must compare with the policy's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparison {
    Equal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    fn holds(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::Less => ordering.is_lt(),
            Self::LessOrEqual => ordering.is_le(),
            Self::Greater => ordering.is_gt(),
            Self::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

impl Condition {
    /// Parses the keys and values listed under one operator of a `Condition` element. Returns one
    /// condition per key.
    pub(super) fn parse_operator_block(
        full_operator_name: &str,
        values_by_key: &Json,
        supports_variables: bool,
    ) -> Result<Vec<Self>, ParseError> {
        let Json::Object(keys_and_values) = values_by_key else {
            return Err(ParseError::new(
                "Syntax errors in policy. A condition operator must map keys to values",
            ));
        };
        let parse_condition = |(key, values): &(String, Json)| {
            Self::parse(full_operator_name, key, values, supports_variables)
                .map_err(|error| error.prepend_location(key))
        };
        keys_and_values.iter().map(parse_condition).collect()
    }

    fn parse(
        full_operator_name: &str,
        key: &str,
        values: &Json,
        supports_variables: bool,
    ) -> Result<Self, ParseError> {
        if !key.contains(':') || key.contains('*') {
            let message =
                "Actions/Conditions must be prefaced by a vendor, e.g., iam, sdb, ec2, etc.";
            return Err(ParseError::new(message));
        }
        let (quantifier, unquantified_name) = match full_operator_name.split_once(':') {
            Some(("ForAllValues", name)) => (Quantifier::ForAllValues, name),
            Some(("ForAnyValue", name)) => (Quantifier::ForAnyValue, name),
            _ => (Quantifier::Single, full_operator_name),
        };
        let (if_exists, base_operator_name) = unquantified_name
            .strip_suffix("IfExists")
            .map_or((false, unquantified_name), |name| (true, name));
        let (is_negated, non_negated_name) = split_negation(base_operator_name);
        let mut policy_values = scalar_strings(values)?;
        if key.eq_ignore_ascii_case(COPY_SOURCE_KEY) {
            policy_values
                .iter_mut()
                .for_each(|value| *value = value.strip_prefix('/').unwrap_or(value));
        }
        let parsed_operator =
            Operator::parse(non_negated_name, &policy_values, supports_variables)?;
        let parsed_operator = parsed_operator.filter(|parsed_operator| {
            !matches!(parsed_operator, Operator::Null(_))
                || quantifier == Quantifier::Single && !if_exists
        });
        let parsed_operator = parsed_operator.ok_or_else(|| {
            ParseError::new(format!("Invalid Condition type : {full_operator_name}"))
        })?;
        Ok(Self {
            key: normalize_key(key),
            quantifier,
            if_exists,
            is_negated,
            operator: parsed_operator,
        })
    }

    /// Evaluates the condition. If a request value has the wrong type for the operator, the
    /// condition fails closed. That is, it is false in an `Allow` statement and true in a `Deny`
    /// statement.
    pub(super) fn holds(&self, request: &Request<'_>, is_allow_statement: bool) -> bool {
        if request.context.favors_requester(&self.key) {
            return is_allow_statement;
        }
        let request_values = request
            .condition_values(&self.key)
            .filter(|values| values.iter().next().is_some());
        if let Operator::Null(expected_missing) = &self.operator {
            return expected_missing.contains(&request_values.is_none());
        }
        // For `ForAllValues` and `ForAnyValue`, a key whose values are all empty strings counts as
        // missing.
        let request_values = request_values.filter(|values| {
            self.quantifier == Quantifier::Single || values.iter().any(|value| !value.is_empty())
        });
        let Some(request_values) = request_values else {
            return self.holds_if_key_is_missing();
        };
        self.holds_for_values(request_values, request)
            .unwrap_or(!is_allow_statement)
    }

    /// Whether the condition holds for a request that lacks its key.
    pub(super) fn holds_if_key_is_missing(&self) -> bool {
        match (&self.operator, self.quantifier) {
            (Operator::Null(expected_missing), _) => expected_missing.contains(&true),
            (_, Quantifier::ForAllValues) => true,
            (_, Quantifier::ForAnyValue) => self.if_exists,
            (_, Quantifier::Single) => self.if_exists || self.is_negated,
        }
    }

    fn holds_for_values(
        &self,
        request_values: ConditionValues<'_>,
        request: &Request<'_>,
    ) -> Option<bool> {
        let value_satisfies = |value| {
            self.operator
                .matches(value, request)
                .map(|is_match| is_match != self.is_negated)
        };
        match self.quantifier {
            Quantifier::Single => value_satisfies(request_values.single()?),
            Quantifier::ForAllValues => request_values
                .iter()
                .map(value_satisfies)
                .try_fold(true, |all_hold, holds| Some(all_hold & holds?)),
            Quantifier::ForAnyValue => request_values
                .iter()
                .map(value_satisfies)
                .try_fold(false, |any_holds, holds| Some(any_holds | holds?)),
        }
    }

    /// Whether the condition holds only for requests whose value for the key matches one of the
    /// values that the policy lists.
    pub(super) fn requires_listed_value(&self) -> bool {
        !self.is_negated && !self.if_exists && self.quantifier != Quantifier::ForAllValues
    }
}

/// Returns whether the operator is negated, and the name of its non-negated form.
fn split_negation(operator_name: &str) -> (bool, &str) {
    match operator_name {
        "StringNotEquals" => (true, "StringEquals"),
        "StringNotEqualsIgnoreCase" => (true, "StringEqualsIgnoreCase"),
        "StringNotLike" => (true, "StringLike"),
        "NumericNotEquals" => (true, "NumericEquals"),
        "DateNotEquals" => (true, "DateEquals"),
        "NotIpAddress" => (true, "IpAddress"),
        "ArnNotEquals" | "ArnNotLike" => (true, "ArnLike"),
        name => (false, name),
    }
}

/// Returns a condition key's values as strings. The policy may write numbers and booleans without
/// quotes.
fn scalar_strings(values: &Json) -> Result<Vec<&str>, ParseError> {
    fn scalar_string(value: &Json) -> Result<&str, ParseError> {
        match value {
            Json::String(text) | Json::Number(text) => Ok(text),
            Json::Bool(true) => Ok("true"),
            Json::Bool(false) => Ok("false"),
            _ => Err(ParseError::new(
                "Syntax errors in policy. Condition values must be strings, numbers or booleans",
            )),
        }
    }
    match values {
        Json::List(values) if values.is_empty() => Err(ParseError::new(
            "Syntax errors in policy. A condition key must have at least one value",
        )),
        Json::List(values) => values.iter().map(scalar_string).collect(),
        value => Ok(vec![scalar_string(value)?]),
    }
}

impl Operator {
    /// Parses the values that the policy lists for an operator. Returns `None` if the operator is
    /// unknown.
    fn parse(
        operator_name: &str,
        policy_values: &[&str],
        supports_variables: bool,
    ) -> Result<Option<Self>, ParseError> {
        let parse_patterns = |supports_wildcards| {
            let parse_pattern = |text: &&str| {
                Pattern::parse(
                    text,
                    PatternSyntax {
                        supports_wildcards,
                        supports_variables,
                    },
                )
            };
            policy_values
                .iter()
                .map(parse_pattern)
                .collect::<Result<Box<[_]>, _>>()
        };
        let parse_comparison = |name: &str| {
            Some(match name {
                "Equals" => Comparison::Equal,
                "LessThan" => Comparison::Less,
                "LessThanEquals" => Comparison::LessOrEqual,
                "GreaterThan" => Comparison::Greater,
                "GreaterThanEquals" => Comparison::GreaterOrEqual,
                _ => return None,
            })
        };
        if let Some(comparison) = operator_name
            .strip_prefix("Numeric")
            .and_then(parse_comparison)
        {
            return Ok(Some(Self::Number(
                comparison,
                parse_each(policy_values, "a number", parse_number)?,
            )));
        }
        if let Some(comparison) = operator_name
            .strip_prefix("Date")
            .and_then(parse_comparison)
        {
            return Ok(Some(Self::Date(
                comparison,
                parse_each(policy_values, "a date", parse_date)?,
            )));
        }
        let parse_binary = |text: &str| STANDARD.decode(text).ok().map(Into::into);
        Ok(Some(match operator_name {
            "StringEquals" => Self::String(parse_patterns(false)?),
            "StringEqualsIgnoreCase" => Self::StringIgnoreCase(parse_patterns(false)?),
            "StringLike" => Self::String(parse_patterns(true)?),
            "ArnEquals" | "ArnLike" => {
                let parse_arn = |text: &str| ArnPattern::parse(text, supports_variables).ok();
                Self::Arn(parse_each(policy_values, "an ARN", parse_arn)?)
            }
            "Bool" => Self::Bool(parse_each(policy_values, "a boolean", parse_boolean)?),
            "BinaryEquals" => Self::Binary(parse_each(policy_values, "base64", parse_binary)?),
            "IpAddress" => Self::Ip(parse_each(
                policy_values,
                "an IP address or CIDR range",
                Network::parse,
            )?),
            "Null" => Self::Null(parse_each(policy_values, "a boolean", parse_boolean)?),
            _ => return Ok(None),
        }))
    }

    /// Whether `request_value` matches any of the values that the policy lists. Returns `None` if
    /// `request_value` has the wrong type for the operator.
    fn matches(&self, request_value: &str, request: &Request<'_>) -> Option<bool> {
        Some(match self {
            Self::String(patterns) => patterns
                .iter()
                .any(|pattern| pattern.matches(request_value, request)),
            Self::StringIgnoreCase(patterns) => patterns
                .iter()
                .any(|pattern| pattern.matches_ignore_case(request_value, request)),
            Self::Arn(arn_patterns) => arn_patterns
                .iter()
                .any(|arn_pattern| arn_pattern.matches(request_value, request)),
            Self::Number(comparison, numbers) => {
                let value = parse_number(request_value)?;
                numbers
                    .iter()
                    .any(|number| comparison.holds(value.cmp(number)))
            }
            Self::Date(comparison, dates) => {
                let value = parse_date(request_value)?;
                dates.iter().any(|date| comparison.holds(value.cmp(date)))
            }
            Self::Bool(booleans) => booleans.contains(&parse_boolean(request_value)?),
            Self::Binary(binaries) => binaries
                .iter()
                .any(|binary| **binary == *request_value.as_bytes()),
            Self::Ip(networks) => {
                let address = request_value.parse().ok()?;
                networks.iter().any(|network| network.contains(address))
            }
            Self::Null(_) => return None,
        })
    }
}

fn parse_each<T>(
    values: &[&str],
    expected_type: &str,
    parse_value: impl Fn(&str) -> Option<T>,
) -> Result<Box<[T]>, ParseError> {
    let parse_or_error = |text: &&str| {
        parse_value(text).ok_or_else(|| {
            ParseError::new(format!(
                "Invalid value in policy condition: {text:?} is not {expected_type}"
            ))
        })
    };
    values.iter().map(parse_or_error).collect()
}
