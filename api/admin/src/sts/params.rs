//! Parses the parameters of STS calls: duration, session policies and tags. Limits and errors match
//! AWS.

use super::super::call::Parameters;
use super::super::caller::TRANSITIVE_TAG_KEYS;
use super::super::response::ApiError;
use std::ops::RangeInclusive;
use tenfour_access::{ConditionContext, Policy};

/// Maximum length of an inline session policy. In addition, all session policies together must fit
/// in the session token.
const POLICY_CHARACTERS_MAX: usize = 2048;
/// Maximum number of managed session policies.
const POLICY_ARNS_MAX: usize = 10;
const TAGS_MAX: usize = 50;
/// Prefix of the condition keys for session tags.
pub const PRINCIPAL_TAG_PREFIX: &str = "aws:PrincipalTag/";
/// Condition key for the source identity, which names the original caller. When a session assumes a
/// role, the new session always inherits this key.
pub const SOURCE_IDENTITY_KEY: &str = "aws:SourceIdentity";

/// Builds a `ValidationError` in AWS's format.
pub fn validation_error(parameter_name: &str, value: &str, constraint: &str) -> ApiError {
    let message = format!(
        "1 validation error detected: Value '{value}' at '{parameter_name}' failed to satisfy constraint: \
         {constraint}"
    );
    ApiError::new("ValidationError", 400, message)
}

/// Returns the value of the required parameter `parameter_name`. The value must consist of ASCII
/// letters, digits and `+=,.@-_`.
pub fn parse_name_parameter<'a>(
    parameters: &'a Parameters,
    parameter_name: &str,
    allowed_lengths: RangeInclusive<usize>,
) -> Result<&'a str, ApiError> {
    let value = parameters.get_required(parameter_name)?;
    let is_allowed_char =
        |character: char| character.is_ascii_alphanumeric() || "_+=,.@-".contains(character);
    if !allowed_lengths.contains(&value.len()) {
        let constraint = format!(
            "Member must have length between {} and {}",
            allowed_lengths.start(),
            allowed_lengths.end()
        );
        return Err(validation_error(parameter_name, value, &constraint));
    }
    match value.chars().all(is_allowed_char) {
        true => Ok(value),
        false => Err(validation_error(
            parameter_name,
            value,
            "Member must satisfy regular expression pattern: [\\w+=,.@-]*",
        )),
    }
}

/// Reads `DurationSeconds`, the lifetime of the credentials.
pub fn parse_duration_seconds(
    parameters: &Parameters,
    default_seconds: u64,
    allowed_seconds: RangeInclusive<u64>,
) -> Result<u64, ApiError> {
    let Some(value) = parameters.get("DurationSeconds") else {
        return Ok(default_seconds.min(*allowed_seconds.end()));
    };
    let constraint = || {
        format!(
            "Member must have value between {} and {}",
            allowed_seconds.start(),
            allowed_seconds.end()
        )
    };
    let seconds = value
        .parse()
        .ok()
        .filter(|seconds| allowed_seconds.contains(seconds));
    seconds.ok_or_else(|| validation_error("durationSeconds", value, &constraint()))
}

/// Validates the inline session policy, and returns its original text.
pub fn parse_session_policy(parameters: &Parameters) -> Result<Option<String>, ApiError> {
    let Some(text) = parameters.get("Policy") else {
        return Ok(None);
    };
    if text.chars().count() > POLICY_CHARACTERS_MAX {
        let constraint =
            format!("Member must have length less than or equal to {POLICY_CHARACTERS_MAX}");
        return Err(validation_error("policy", "…", &constraint));
    }
    Policy::parse_identity(text)
        .map_err(|error| ApiError::new("MalformedPolicyDocument", 400, error.to_string()))?;
    Ok(Some(text.to_owned()))
}

/// Returns the ARNs of the managed session policies.
pub fn parse_policy_arns(parameters: &Parameters) -> Result<Vec<&str>, ApiError> {
    let arns = parameters.get_struct_list("PolicyArns", ["arn"]);
    if arns.len() > POLICY_ARNS_MAX {
        let constraint = format!("Member must have length less than or equal to {POLICY_ARNS_MAX}");
        return Err(validation_error("policyArns", "…", &constraint));
    }
    Ok(arns.into_iter().filter_map(|[arn]| arn).collect())
}

#[derive(Default, Debug, PartialEq, Eq)]
pub struct SessionTags {
    pub key_value_pairs: Vec<(String, String)>,
    /// Keys of the tags that are passed on when this session assumes a role.
    pub transitive_tag_keys: Vec<String>,
}

impl SessionTags {
    pub fn from_parameters(parameters: &Parameters) -> Result<Self, ApiError> {
        let tag_params = parameters.get_struct_list("Tags", ["Key", "Value"]);
        let key_value_pairs: Vec<(String, String)> = tag_params
            .into_iter()
            .map(|[key, value]| {
                (
                    key.unwrap_or_default().to_owned(),
                    value.unwrap_or_default().to_owned(),
                )
            })
            .collect();
        let transitive_tag_keys = parameters
            .get_list("TransitiveTagKeys")
            .into_iter()
            .map(str::to_owned)
            .collect();
        Self {
            key_value_pairs,
            transitive_tag_keys,
        }
        .into_validated()
    }

    /// Checks the tags against AWS's rules, and returns them unchanged if they are valid.
    pub fn into_validated(self) -> Result<Self, ApiError> {
        let validation_failure =
            |message: &str| Err(ApiError::new("ValidationError", 400, message.to_owned()));
        if self.key_value_pairs.len() > TAGS_MAX || self.transitive_tag_keys.len() > TAGS_MAX {
            return validation_failure("A session can have at most 50 tags.");
        }
        let is_valid_key = |key: &str| {
            (1..=128).contains(&key.chars().count()) && !key.to_lowercase().starts_with("aws:")
        };
        if self
            .key_value_pairs
            .iter()
            .any(|(key, value)| !is_valid_key(key) || value.chars().count() > 256)
        {
            return validation_failure(
                "A tag key must have 1 to 128 characters and must not begin with aws:. A tag \
                 value can have at most 256 characters.",
            );
        }
        let mut lowercase_keys: Vec<String> = self
            .key_value_pairs
            .iter()
            .map(|(key, _)| key.to_lowercase())
            .collect();
        lowercase_keys.sort_unstable();
        if lowercase_keys.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(ApiError::new(
                "InvalidParameterValue",
                400,
                "Duplicate tag keys found. Please note that Tag keys are case insensitive.",
            ));
        }
        if self
            .transitive_tag_keys
            .iter()
            .any(|key| !lowercase_keys.contains(&key.to_lowercase()))
        {
            return validation_failure(
                "The specified transitive tag key must be included in the requested tags.",
            );
        }
        Ok(self)
    }

    /// Adds the condition keys that describe the requested tags, for authorizing the STS call
    /// itself.
    pub fn add_request_condition_keys(&self, condition_keys: &mut ConditionContext) {
        for (key, value) in &self.key_value_pairs {
            condition_keys.add(&format!("aws:RequestTag/{key}"), value.clone());
            condition_keys.add("aws:TagKeys", key.clone());
        }
        for key in &self.transitive_tag_keys {
            condition_keys.add(TRANSITIVE_TAG_KEYS, key.clone());
        }
    }

    /// Returns the new session's condition keys. These are `inherited_keys`, one `aws:PrincipalTag`
    /// key per requested tag, and the list of transitive tag keys. Fails if a requested tag would
    /// override an inherited tag.
    pub fn new_session_condition_keys(
        &self,
        inherited_keys: &[(String, String)],
    ) -> Result<Vec<(String, String)>, ApiError> {
        let is_condition_key_for_tag = |condition_key: &str, requested_tag_key: &str| {
            condition_key
                .strip_prefix(PRINCIPAL_TAG_PREFIX)
                .is_some_and(|tag_key| tag_key.eq_ignore_ascii_case(requested_tag_key))
        };
        if self.key_value_pairs.iter().any(|(key, _)| {
            inherited_keys
                .iter()
                .any(|(condition_key, _)| is_condition_key_for_tag(condition_key, key))
        }) {
            let message = "One of the specified transitive tag keys can't be set because it conflicts with \
                 a transitive tag key from the calling session.";
            return Err(ApiError::new("InvalidParameterValue", 400, message));
        }
        let requested_tag_entries = self
            .key_value_pairs
            .iter()
            .map(|(key, value)| (format!("{PRINCIPAL_TAG_PREFIX}{key}"), value.clone()));
        let transitive_tag_entries = self
            .transitive_tag_keys
            .iter()
            .map(|key| (TRANSITIVE_TAG_KEYS.to_owned(), key.clone()));
        Ok(inherited_keys
            .iter()
            .cloned()
            .chain(requested_tag_entries)
            .chain(transitive_tag_entries)
            .collect())
    }
}

/// Returns the condition keys that a session passes on when it assumes a role: the source identity
/// and the transitive tags.
pub fn inherited_condition_keys(
    session_condition_keys: &[(String, String)],
) -> Vec<(String, String)> {
    let transitive_tag_keys: Vec<&str> = session_condition_keys
        .iter()
        .filter(|(condition_key, _)| condition_key == TRANSITIVE_TAG_KEYS)
        .map(|(_, tag_key)| tag_key.as_str())
        .collect();
    let is_inherited = |condition_key: &str| {
        let tag_key = condition_key.strip_prefix(PRINCIPAL_TAG_PREFIX);
        condition_key == TRANSITIVE_TAG_KEYS
            || condition_key == SOURCE_IDENTITY_KEY
            || tag_key.is_some_and(|tag_key| {
                transitive_tag_keys
                    .iter()
                    .any(|transitive_tag_key| transitive_tag_key.eq_ignore_ascii_case(tag_key))
            })
    };
    session_condition_keys
        .iter()
        .filter(|(condition_key, _)| is_inherited(condition_key))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parameters_from(pairs: &[(&str, &str)]) -> Parameters {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn duration_and_name_limits_match_aws() {
        let parse_seconds = |text| {
            parse_duration_seconds(
                &parameters_from(&[("DurationSeconds", text)]),
                3600,
                900..=7200,
            )
        };
        assert_eq!(
            [
                parse_seconds(""),
                parse_seconds("900"),
                parse_seconds("7200")
            ],
            [Ok(3600), Ok(900), Ok(7200)]
        );
        for invalid_value in ["899", "7201", "-1", "1h", "99999999999999999999999"] {
            assert_eq!(
                parse_seconds(invalid_value).unwrap_err().code(),
                "ValidationError",
                "{invalid_value}"
            );
        }
        let is_valid_name =
            |text| parse_name_parameter(&parameters_from(&[("Name", text)]), "Name", 2..=8).is_ok();
        assert!(
            is_valid_name("a.b@c-_")
                && !is_valid_name("a")
                && !is_valid_name("")
                && !is_valid_name("a b")
                && !is_valid_name("a/b")
                && !is_valid_name("123456789")
        );
    }

    #[test]
    fn only_transitive_tags_are_inherited() {
        let tags = SessionTags::from_parameters(&parameters_from(&[
            ("Tags.member.1.Key", "Team"),
            ("Tags.member.1.Value", "a"),
            ("Tags.member.2.Key", "Cost"),
            ("Tags.member.2.Value", ""),
            ("TransitiveTagKeys.member.1", "team"),
        ]));
        let mut session_condition_keys = tags.unwrap().new_session_condition_keys(&[]).unwrap();
        session_condition_keys.push((SOURCE_IDENTITY_KEY.to_owned(), "me".to_owned()));
        let inherited_keys = inherited_condition_keys(&session_condition_keys);
        let inherited_key_names: Vec<&str> = inherited_keys
            .iter()
            .map(|(name, _)| name.as_str())
            .collect();
        assert_eq!(
            inherited_key_names,
            [
                "aws:PrincipalTag/Team",
                TRANSITIVE_TAG_KEYS,
                SOURCE_IDENTITY_KEY
            ]
        );
        let conflicting_tags = SessionTags {
            key_value_pairs: vec![("TEAM".into(), "b".into())],
            transitive_tag_keys: Vec::new(),
        };
        assert_eq!(
            conflicting_tags
                .new_session_condition_keys(&inherited_keys)
                .unwrap_err()
                .code(),
            "InvalidParameterValue"
        );
        for invalid_tag in [("aws:a", "b"), ("", "b")] {
            let tags = SessionTags {
                key_value_pairs: vec![(invalid_tag.0.into(), invalid_tag.1.into())],
                transitive_tag_keys: Vec::new(),
            };
            assert!(tags.into_validated().is_err());
        }
    }
}
