//! Parses and evaluates the POST policy of a browser form upload. Like S3, the parser accepts some
//! policies that are not strict JSON.

use super::form::FormFields;
use super::normalize::dates;
use crate::errors::{self, Rejection};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use s3s::S3ErrorCode;
use serde_json::Value;
use std::ops::RangeInclusive;
use tenfour_types::limits::PUT_BYTES_MAX;
use time::OffsetDateTime;

/// Form fields that need no matching condition in the policy. `EXEMPT_PREFIXES` exempts further
/// fields by prefix.
const EXEMPT_FIELDS: [&str; 5] = [
    "awsaccesskeyid",
    "policy",
    "signature",
    "submit",
    "x-amz-signature",
];
const EXEMPT_PREFIXES: [&str; 2] = ["x-ignore-", "x-amz-server-side-encryption"];

enum PolicyCondition {
    Field {
        name: String,
        value: String,
        is_prefix_match: bool,
    },
    ContentLengthRange(u64, u64),
}

/// Checks a form's fields against its POST policy, if it has one. `bucket` is the bucket that the
/// form was posted to. Returns the allowed range of file sizes in bytes.
pub fn enforce_policy(fields: &FormFields, bucket: &str) -> Result<RangeInclusive<u64>, Rejection> {
    let mut min_bytes = 0;
    let mut max_bytes = PUT_BYTES_MAX;
    let Some(encoded_policy) = fields.get("policy") else {
        return Ok(min_bytes..=max_bytes);
    };
    let (expiration, conditions) = parse_policy(encoded_policy)?;
    if OffsetDateTime::now_utc() >= expiration {
        return Err(access_denied_error("Policy expired."));
    }
    let mut fields_with_condition = Vec::new();
    for condition in &conditions {
        match condition {
            PolicyCondition::ContentLengthRange(range_min, range_max) => {
                (min_bytes, max_bytes) = (min_bytes.max(*range_min), max_bytes.min(*range_max));
            }
            PolicyCondition::Field {
                name,
                value,
                is_prefix_match,
            } => {
                let actual_value = if name == "bucket" {
                    bucket
                } else {
                    fields.get(name).map_or("", String::as_str)
                };
                let is_satisfied = if *is_prefix_match {
                    actual_value.starts_with(value.as_str())
                } else {
                    actual_value == value
                };
                if !is_satisfied {
                    let failed_condition = [
                        if *is_prefix_match {
                            "starts-with"
                        } else {
                            "eq"
                        },
                        &format!("${name}"),
                        value,
                    ];
                    return Err(access_denied_error(&format!(
                        "Policy Condition failed: {failed_condition:?}"
                    )));
                }
                fields_with_condition.push(name);
            }
        }
    }
    let is_exempt = |name: &str| {
        EXEMPT_FIELDS.contains(&name)
            || EXEMPT_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix))
    };
    match fields
        .keys()
        .find(|name| !is_exempt(name) && !fields_with_condition.contains(name))
    {
        Some(name) => Err(access_denied_error(&format!("Extra input fields: {name}"))),
        None => Ok(min_bytes..=max_bytes),
    }
}

fn parse_policy(encoded_policy: &str) -> Result<(OffsetDateTime, Vec<PolicyCondition>), Rejection> {
    let encoded_policy: String = encoded_policy.split_ascii_whitespace().collect();
    let json = STANDARD
        .decode(encoded_policy)
        .map_err(|_| invalid_policy_error("Invalid base64 encoding."))?;
    let policy: Value = serde_json::from_slice(&to_strict_json(&json))
        .map_err(|error| invalid_policy_error(&format!("Invalid JSON: {error}.")))?;
    let expiration = policy
        .get("expiration")
        .and_then(Value::as_str)
        .and_then(dates::parse_iso);
    let expiration = expiration
        .ok_or_else(|| invalid_policy_error("'expiration' must be a date in ISO 8601 format."))?;
    let condition_array = policy.get("conditions").and_then(Value::as_array);
    let condition_values = condition_array
        .ok_or_else(|| invalid_policy_error("'conditions' must be a list."))?
        .iter();
    let parse_or_reject_condition = |condition_json| {
        parse_condition(condition_json)
            .ok_or_else(|| invalid_policy_error(&format!("Invalid condition: {condition_json}")))
    };
    Ok((
        expiration,
        condition_values
            .map(parse_or_reject_condition)
            .collect::<Result<_, _>>()?,
    ))
}

/// Converts a policy to strict JSON. S3 accepts two extensions, which this removes: trailing
/// commas, and a backslash before `$`.
fn to_strict_json(json: &[u8]) -> Vec<u8> {
    let mut strict_json = Vec::with_capacity(json.len());
    let mut in_string = false;
    let mut rest = json;
    while let [byte, tail @ ..] = rest {
        rest = tail;
        match (*byte, tail) {
            (b'\\', [b'$', ..]) => {}
            (b'\\', [escaped_byte, tail @ ..]) => {
                strict_json.extend([b'\\', *escaped_byte]);
                rest = tail;
            }
            (b',', _) if !in_string && matches!(tail.trim_ascii_start(), [b']' | b'}', ..]) => {}
            (byte, _) => {
                in_string ^= byte == b'"';
                strict_json.push(byte);
            }
        }
    }
    strict_json
}

fn parse_condition(condition_json: &Value) -> Option<PolicyCondition> {
    let field_condition = |name: &str, value, is_prefix_match| {
        let name = name.strip_prefix('$').unwrap_or(name).to_ascii_lowercase();
        Some(PolicyCondition::Field {
            name,
            value: scalar_to_string(value)?,
            is_prefix_match,
        })
    };
    if let Some(object) = condition_json.as_object() {
        let (name, value) = object.iter().next().filter(|_| object.len() == 1)?;
        return field_condition(name, value, false);
    }
    let [operator, first_operand, second_operand] = condition_json.as_array()?.as_slice() else {
        return None;
    };
    match operator.as_str()?.to_ascii_lowercase().as_str() {
        "eq" => field_condition(first_operand.as_str()?, second_operand, false),
        "starts-with" => field_condition(first_operand.as_str()?, second_operand, true),
        "content-length-range" => Some(PolicyCondition::ContentLengthRange(
            parse_size(first_operand)?,
            parse_size(second_operand)?,
        )),
        _ => None,
    }
}

fn scalar_to_string(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Parses a non-negative integer, which may be quoted or written as a float.
fn parse_size(value: &Value) -> Option<u64> {
    let number: f64 = scalar_to_string(value)?.trim().parse().ok()?;
    (number >= 0.0 && number.fract() == 0.0).then_some(number as u64)
}

fn invalid_policy_error(reason: &str) -> Rejection {
    errors::rejection(
        S3ErrorCode::InvalidPolicyDocument,
        format!("Invalid Policy: {reason}"),
    )
}

fn access_denied_error(reason: &str) -> Rejection {
    errors::rejection(
        S3ErrorCode::AccessDenied,
        format!("Invalid according to Policy: {reason}"),
    )
}
