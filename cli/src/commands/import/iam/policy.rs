//! Translates a MinIO policy into one that allows the same requests in tenfour.
//!
//! Where no exact translation exists, the result allows less than the original. An `Allow` is
//! narrowed or left out, and a `Deny` is widened. Each such change is reported in the translation's
//! notes.

use super::actions::{self, ActionSet, S3_WILDCARD, S3_WILDCARD_REPLACEMENT};
use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_access::Policy;
use tenfour_access::condition_keys::{KeyAvailability, availability_of_key};

const S3_ARN_PREFIX: &str = "arn:aws:s3:::";
/// The condition keys that hold the requester's user name in MinIO. For a service account, they
/// hold the name of its parent user.
const USER_NAME_CONDITION_KEYS: [&str; 2] = ["aws:username", "aws:userid"];

pub(super) struct TranslatedPolicy {
    pub text: String,
    /// Descriptions of how the translated policy differs from the original.
    pub notes: Vec<String>,
}

/// Condition values by operator and condition key.
type Conditions = BTreeMap<String, BTreeMap<String, Value>>;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct MinioStatement {
    #[serde(default)]
    sid: String,
    effect: Effect,
    action: Option<OneOrMany<String>>,
    not_action: Option<OneOrMany<String>>,
    resource: Option<OneOrMany<String>>,
    not_resource: Option<OneOrMany<String>>,
    condition: Option<Conditions>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
enum Effect {
    Allow,
    Deny,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMany<T> {
    Many(Vec<T>),
    One(T),
}

impl<T> OneOrMany<T> {
    fn as_slice(&self) -> &[T] {
        match self {
            Self::Many(values) => values,
            Self::One(value) => std::slice::from_ref(value),
        }
    }
}

/// A statement element such as `Action` or `NotAction`. MinIO exports lists in random order, so the
/// patterns are kept sorted. A repeated import then produces the same policy text.
struct StatementElement {
    patterns: BTreeSet<String>,
    is_negated: bool,
}

impl StatementElement {
    fn new(
        plain_list: Option<&OneOrMany<String>>,
        negated_list: Option<&OneOrMany<String>>,
    ) -> Result<Self> {
        let [plain_patterns, negated_patterns] = [plain_list, negated_list]
            .map(|list| list.map(OneOrMany::as_slice).unwrap_or_default());
        ensure!(
            plain_patterns.is_empty() || negated_patterns.is_empty(),
            "the statement has both an element and its negation, such as Action and NotAction"
        );
        Ok(Self {
            patterns: plain_patterns
                .iter()
                .chain(negated_patterns)
                .cloned()
                .collect(),
            is_negated: !negated_patterns.is_empty(),
        })
    }

    fn from_patterns(
        patterns: impl IntoIterator<Item = impl Into<String>>,
        is_negated: bool,
    ) -> Self {
        Self {
            patterns: patterns.into_iter().map(Into::into).collect(),
            is_negated,
        }
    }

    /// Writes the element into `statement` under `element_name`, with the prefix `Not` if it is
    /// negated. An empty negated element excludes nothing, so it is written as a wildcard. Returns
    /// false, and writes nothing, if the element matches nothing.
    fn write_to(&self, statement: &mut Value, element_name: &str) -> bool {
        match (self.is_negated, self.patterns.is_empty()) {
            (false, true) => return false,
            (false, false) => statement[element_name] = json!(self.patterns),
            (true, false) => statement[format!("Not{element_name}")] = json!(self.patterns),
            (true, true) if element_name == "Action" => {
                statement[element_name] = json!([S3_WILDCARD]);
            }
            (true, true) => statement[element_name] = json!([format!("{S3_ARN_PREFIX}*")]),
        }
        true
    }
}

/// Translates a MinIO policy. References to the MinIO user name are replaced with the tenfour
/// condition key `user_name_key`.
pub(super) fn translate(policy: &Value, user_name_key: &str) -> Result<TranslatedPolicy> {
    let minio_statements = OneOrMany::<Value>::deserialize(&policy["Statement"])?;
    let mut statements = Vec::new();
    let mut notes = Vec::new();
    let mut used_sids = BTreeSet::new();
    let minio_statements = minio_statements
        .as_slice()
        .iter()
        .filter(|statement_json| !statement_json.is_null());
    for (statement_number, statement_json) in (1..).zip(minio_statements) {
        let error_context = || format!("statement {statement_number} is invalid");
        let minio_statement =
            MinioStatement::deserialize(statement_json).with_context(error_context)?;
        let mut translator = StatementTranslator {
            effect: minio_statement.effect,
            user_name_key,
            notes: Vec::new(),
        };
        let mut translated_statements = translator
            .translate_statement(&minio_statement)
            .with_context(error_context)?;
        let sid = minio_statement
            .sid
            .replace(|c: char| !c.is_ascii_alphanumeric(), "");
        if let Some(first_statement) = translated_statements.first_mut()
            && !sid.is_empty()
            && used_sids.insert(sid.clone())
        {
            first_statement["Sid"] = json!(sid);
        }
        statements.extend(translated_statements);
        let prefix_with_statement_number = |note| {
            format!(
                "statement {statement_number} ({:?}): {note}",
                minio_statement.effect
            )
        };
        notes.extend(
            translator
                .notes
                .into_iter()
                .map(prefix_with_statement_number),
        );
    }
    if statements.is_empty() {
        // A policy must have at least one statement, so add one that matches no request.
        statements.push(json!({ "Effect": "Deny", "NotAction": "*", "Resource": "*" }));
    }
    let text = policy_text(&statements);
    Policy::parse_identity(&text)?;
    Ok(TranslatedPolicy { text, notes })
}

pub(super) fn policy_text(statements: &[Value]) -> String {
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

/// Whether the policy's effect may depend on the user's name.
pub(super) fn uses_user_name(policy: &Value) -> bool {
    let text = policy.to_string().to_ascii_lowercase();
    USER_NAME_CONDITION_KEYS
        .iter()
        .any(|key| text.contains(key))
}

struct StatementTranslator<'a> {
    effect: Effect,
    user_name_key: &'a str,
    notes: Vec<String>,
}

impl StatementTranslator<'_> {
    fn translate_statement(&mut self, minio_statement: &MinioStatement) -> Result<Vec<Value>> {
        let minio_actions = StatementElement::new(
            minio_statement.action.as_ref(),
            minio_statement.not_action.as_ref(),
        )?;
        ensure!(
            !minio_actions.patterns.is_empty(),
            "the statement has no Action"
        );
        let actions = self.translate_actions(&minio_actions);
        if actions.patterns.is_empty() && !actions.is_negated {
            return Ok(Vec::new());
        }
        let resources = StatementElement::new(
            minio_statement.resource.as_ref(),
            minio_statement.not_resource.as_ref(),
        )?;
        if resources.patterns.is_empty() {
            bail!("the statement has no Resource");
        }
        let (Some(object_resources), Some(conditions)) = (
            self.translate_resources(&resources),
            self.translate_conditions(minio_statement.condition.as_ref(), &minio_actions),
        ) else {
            return Ok(Vec::new());
        };
        let bucket_patterns = object_resources
            .patterns
            .iter()
            .filter_map(|arn| bucket_pattern(arn));
        let bucket_resources =
            StatementElement::from_patterns(bucket_patterns, object_resources.is_negated);
        let combined_resources = StatementElement::from_patterns(
            object_resources.patterns.union(&bucket_resources.patterns),
            object_resources.is_negated,
        );

        let mut statements = Vec::new();
        let mut add_statement =
            |actions: &StatementElement, resources: &StatementElement, conditions: &Conditions| {
                let mut statement = json!({ "Effect": format!("{:?}", self.effect) });
                if !conditions.is_empty() {
                    statement["Condition"] = json!(conditions);
                }
                if actions.write_to(&mut statement, "Action")
                    && resources.write_to(&mut statement, "Resource")
                {
                    statements.push(statement);
                }
            };
        let can_combine_exactly = object_resources
            .patterns
            .iter()
            .all(|arn| combines_exactly_with_bucket_pattern(arn));
        // If `can_combine_exactly` is false, `combined_resources` matches more than the MinIO
        // statement does. Matching more is safe only where it reduces access: in a `Deny` with
        // `Resource`, or in an `Allow` with `NotResource`.
        let is_widening_safe = (self.effect == Effect::Deny) != object_resources.is_negated;
        if can_combine_exactly || is_widening_safe {
            add_statement(&actions, &combined_resources, &conditions);
        } else if self.effect == Effect::Deny {
            add_statement(
                &actions,
                &StatementElement::from_patterns([""; 0], true),
                &conditions,
            );
        } else {
            let (object_actions, bucket_actions): (ActionSet, ActionSet) =
                actions::translate_allowed(&actions::actions_matching(&actions.patterns))
                    .into_iter()
                    .partition(|action| actions::is_object_action(action));
            add_statement(
                &StatementElement::from_patterns(object_actions, false),
                &object_resources,
                &conditions,
            );
            add_statement(
                &StatementElement::from_patterns(bucket_actions, false),
                &bucket_resources,
                &conditions,
            );
        }
        // In MinIO, `s3:PutObject` also allows setting tags during the upload. So allow
        // `s3:PutObjectTagging` too, but only for uploads. Only an upload has the condition key
        // `s3:ObjectCreationOperation`.
        let has_action = |action: &str| actions.patterns.contains(action);
        if self.effect == Effect::Allow
            && has_action("s3:PutObject")
            && !has_action("s3:PutObjectTagging")
        {
            let mut conditions = conditions;
            let null_conditions = conditions.entry("Null".to_owned()).or_default();
            null_conditions.insert("s3:ObjectCreationOperation".to_owned(), json!(["false"]));
            add_statement(
                &StatementElement::from_patterns(["s3:PutObjectTagging"], false),
                &object_resources,
                &conditions,
            );
        }
        if !can_combine_exactly && object_resources.is_negated && self.effect == Effect::Deny {
            let note = "its NotResource has wildcards within a bucket's name, so the statement denies its \
                        actions on all resources";
            self.notes.push(note.to_owned());
        }
        Ok(statements)
    }

    fn translate_actions(&mut self, minio_actions: &StatementElement) -> StatementElement {
        let listed_actions = actions::actions_matching(&minio_actions.patterns);
        let covered_actions = if minio_actions.is_negated {
            actions::minio_actions_except(&listed_actions)
        } else {
            listed_actions.clone()
        };
        let has_pattern = |pattern: &str| minio_actions.patterns.contains(pattern);
        if self.effect == Effect::Allow {
            self.note_dropped_actions(minio_actions);
        }
        match (self.effect, minio_actions.is_negated) {
            (Effect::Allow, false) if has_pattern("*") || has_pattern(S3_WILDCARD) => {
                StatementElement::from_patterns(S3_WILDCARD_REPLACEMENT, false)
            }
            (Effect::Deny, false) if has_pattern("*") || has_pattern(S3_WILDCARD) => {
                StatementElement::from_patterns([S3_WILDCARD], false)
            }
            (Effect::Allow, _) => {
                StatementElement::from_patterns(actions::translate_allowed(&covered_actions), false)
            }
            // Keep the `NotAction` or the wildcards of a `Deny`, instead of expanding them into a
            // list. The statement then also denies the tenfour actions that MinIO lacks.
            (Effect::Deny, true) => StatementElement::from_patterns(
                &actions::translate_allowed(&listed_actions)
                    - &actions::translate_denied(&covered_actions),
                true,
            ),
            (Effect::Deny, false) => {
                let patterns = minio_actions.patterns.iter().map(String::as_str);
                let s3_patterns: Vec<&str> = patterns
                    .filter(|pattern| pattern.starts_with("s3:"))
                    .collect();
                let mut denied_actions = StatementElement::from_patterns(
                    actions::translate_denied(&covered_actions),
                    false,
                );
                denied_actions.patterns.retain(|action| {
                    !s3_patterns
                        .iter()
                        .any(|pattern| actions::matches_wildcard_pattern(pattern, action))
                });
                denied_actions
                    .patterns
                    .extend(s3_patterns.into_iter().map(str::to_owned));
                denied_actions
            }
        }
    }

    fn note_dropped_actions(&mut self, allowed_actions: &StatementElement) {
        if allowed_actions.is_negated || allowed_actions.patterns.contains("*") {
            let note = "only its S3 actions are allowed, not MinIO's administrative ones";
            return self.notes.push(note.to_owned());
        }
        let dropped_actions: Vec<&str> = allowed_actions
            .patterns
            .iter()
            .filter(|pattern| actions::actions_matching([*pattern]).is_empty())
            .map(String::as_str)
            .collect();
        if !dropped_actions.is_empty() {
            let dropped_action_list = dropped_actions.join(", ");
            self.notes.push(format!(
                "left out actions that only MinIO has: {dropped_action_list}"
            ));
        }
    }

    /// Translates the resource ARNs. Returns `None` if the whole statement must be left out.
    fn translate_resources(
        &mut self,
        minio_resources: &StatementElement,
    ) -> Option<StatementElement> {
        let mut resources = StatementElement::from_patterns([""; 0], minio_resources.is_negated);
        for arn in &minio_resources.patterns {
            let arn = if arn == "*" { "arn:aws:s3:::*" } else { arn };
            let is_valid = |arn: &String| {
                arn.starts_with(S3_ARN_PREFIX) && parses_as_tenfour_policy(arn, &json!({}))
            };
            if let Some(translated_arn) = self.translate_variables(arn).filter(is_valid) {
                resources.patterns.insert(translated_arn);
                continue;
            }
            let mut add_note = |consequence: &str| {
                self.notes.push(format!(
                    "the resource {arn} has no equivalent, so {consequence}"
                ));
            };
            match (self.effect, minio_resources.is_negated) {
                (Effect::Allow, false) | (Effect::Deny, true) => {
                    add_note("that resource is left out");
                }
                (Effect::Allow, true) => {
                    add_note("the statement is left out");
                    return None;
                }
                (Effect::Deny, false) => {
                    let widened_arn = arn
                        .split_once("${")
                        .map(|(literal_prefix, _)| format!("{literal_prefix}*"))
                        .filter(is_valid)
                        .unwrap_or_else(|| format!("{S3_ARN_PREFIX}*"));
                    add_note(&format!("the statement denies {widened_arn}"));
                    resources.patterns.insert(widened_arn);
                }
            }
        }
        Some(resources)
    }

    /// Translates the conditions. Returns `None` if the whole statement must be left out.
    fn translate_conditions(
        &mut self,
        minio_conditions: Option<&Conditions>,
        minio_actions: &StatementElement,
    ) -> Option<Conditions> {
        let mut conditions = Conditions::new();
        for (operator, values_by_key) in minio_conditions.into_iter().flatten() {
            for (key, values) in values_by_key {
                let translated_condition = self
                    .translate_condition(operator, key, values)
                    .filter(|(key, values)| has_same_outcome(operator, key, values, minio_actions))
                    .filter(|(key, _)| {
                        // Both `USER_NAME_CONDITION_KEYS` translate to the same condition key.
                        // If both appear under one operator, treat the second as
                        // untranslatable, so that it does not overwrite the first.
                        conditions
                            .get(operator)
                            .is_none_or(|existing| !existing.contains_key(key))
                    });
                if let Some((key, values)) = translated_condition {
                    let translated_values_by_key = conditions.entry(operator.clone()).or_default();
                    translated_values_by_key.insert(key, values);
                    continue;
                }
                let consequence = match self.effect {
                    Effect::Allow => "the statement is left out",
                    Effect::Deny => "the statement denies regardless of that condition",
                };
                self.notes.push(format!(
                    "the condition {operator} on {key} has no equivalent, so {consequence}"
                ));
                if self.effect == Effect::Allow {
                    return None;
                }
            }
        }
        Some(conditions)
    }

    fn translate_condition(
        &self,
        operator: &str,
        key: &str,
        values: &Value,
    ) -> Option<(String, Value)> {
        let lowercase_key = key.to_ascii_lowercase();
        let is_supplied_by_tenfour = matches!(
            availability_of_key(key),
            Some(KeyAvailability::AnyAction | KeyAvailability::OnlyActions(_))
        );
        // For service accounts, `aws:principaltype` has different values in tenfour than in MinIO.
        let has_same_meaning = (key.starts_with("aws:") || key.starts_with("s3:"))
            && lowercase_key != "aws:principaltype";
        let key = match USER_NAME_CONDITION_KEYS.contains(&lowercase_key.as_str()) {
            true => self.user_name_key,
            false => (is_supplied_by_tenfour && has_same_meaning).then_some(key)?,
        };
        let translate_value = |value: &Value| match value {
            Value::String(text) => self.translate_variables(text),
            Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
            _ => None,
        };
        let values = OneOrMany::<Value>::deserialize(values).ok()?;
        let values = values.as_slice().iter().map(translate_value);
        let values = json!(values.collect::<Option<BTreeSet<String>>>()?);
        parses_as_tenfour_policy("*", &json!({ operator: { key: values } }))
            .then(|| (key.to_owned(), values))
    }

    /// Translates the policy variables in `text`. Returns `None` if one has no equivalent.
    fn translate_variables(&self, text: &str) -> Option<String> {
        let mut parts = text.split("${");
        let mut translated_text = parts.next()?.to_owned();
        for part in parts {
            let (key, rest) = part.split_once('}')?;
            if !USER_NAME_CONDITION_KEYS.contains(&key) {
                return None;
            }
            translated_text += &format!("${{{}}}{rest}", self.user_name_key);
        }
        Some(translated_text)
    }
}

/// Whether a condition holds for the same requests as in MinIO, which supplies some keys to other
/// requests than S3 does.
fn has_same_outcome(operator: &str, key: &str, values: &Value, actions: &StatementElement) -> bool {
    let key = key.to_ascii_lowercase();
    match key.split('/').next().unwrap_or_default() {
        // MinIO supplies this key only for presigned URLs.
        "s3:signatureage" => false,
        // For other actions, MinIO supplies the tags of the stored object.
        "s3:requestobjecttag" | "s3:requestobjecttagkeys" => {
            let sends_tags =
                |action: &String| action == "s3:PutObject" || action == "s3:PutObjectTagging";
            !actions.is_negated && actions.patterns.iter().all(sends_tags)
        }
        // MinIO supplies an empty string if the request has no value. That acts like an absent key
        // only for a plain string operator whose values do not match the empty string.
        "aws:referer" | "aws:useragent" | "s3:versionid" => {
            let mut values = values
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            operator.starts_with("String")
                && !operator.ends_with("IfExists")
                && values.all(|value| value.contains(|character| character != '*'))
        }
        _ => true,
    }
}

fn parses_as_tenfour_policy(resource: &str, condition: &Value) -> bool {
    let statement =
        json!({ "Effect": "Deny", "Action": "*", "Resource": resource, "Condition": condition });
    Policy::parse_identity(&policy_text(&[statement])).is_ok()
}

/// Splits an ARN at the slash after the bucket name. A slash inside a `${...}` variable does not
/// count.
fn split_bucket_and_key(arn: &str) -> (&str, Option<&str>) {
    let mut is_in_variable = false;
    for (index, character) in arn.char_indices() {
        match character {
            '{' | '}' => is_in_variable = character == '{' && arn[..index].ends_with('$'),
            '/' if !is_in_variable => return (&arn[..index], Some(&arn[index + 1..])),
            _ => {}
        }
    }
    (arn, None)
}

/// Returns a pattern for the buckets that `arn` matches in MinIO, or `None` if it matches no
/// bucket.
///
/// For a request on a bucket, MinIO matches `arn` against the bucket name followed by a slash. So
/// `photos/*` matches the bucket `photos`, and `*-logs` matches no bucket.
fn bucket_pattern(arn: &str) -> Option<&str> {
    match split_bucket_and_key(arn) {
        (bucket, Some(key)) => key.bytes().all(|byte| byte == b'*').then_some(bucket),
        (bucket, None) => (bucket.ends_with('*') || !bucket.contains(['*', '?'])).then_some(bucket),
    }
}

/// Returns whether `arn` and its [`bucket_pattern`] can share one statement. They can if together
/// they match no more buckets or objects than `arn` does in MinIO.
fn combines_exactly_with_bucket_pattern(arn: &str) -> bool {
    match (split_bucket_and_key(arn).1, bucket_pattern(arn)) {
        (None, bucket_arn_pattern) => bucket_arn_pattern.is_some(),
        (Some(_), None) => true,
        (Some(key), Some(bucket_arn_pattern)) => {
            let literal_part = if key.is_empty() {
                bucket_arn_pattern
            } else {
                bucket_arn_pattern.trim_end_matches('*')
            };
            !literal_part.contains(['*', '?'])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_access::{
        ApplicablePolicies, ConditionContext, NamedPolicy, Principal, PrincipalKind, Request,
        authorize_request,
    };

    fn build_statement(effect: &str, action: &str, resource: &str) -> Value {
        json!({ "Effect": effect, "Action": [action], "Resource": [format!("{S3_ARN_PREFIX}{resource}")] })
    }

    fn with_element(mut statement: Value, element_name: &str, value: Value) -> Value {
        statement[element_name] = value;
        statement
    }

    fn with_negated_element(mut statement: Value, element_name: &str) -> Value {
        let value = statement[element_name].take();
        with_element(statement, &format!("Not{element_name}"), value)
    }

    fn translate_statements(statements: &[Value]) -> TranslatedPolicy {
        translate(&json!({ "Statement": statements }), "aws:username").unwrap()
    }

    /// Whether the translated policy allows the user `alice` to perform `action` on `resource`.
    fn allows(translation: &TranslatedPolicy, action: &str, resource: &str) -> bool {
        let policy = NamedPolicy {
            name: String::new(),
            policy: Policy::parse_identity(&translation.text).unwrap(),
        };
        let policies = ApplicablePolicies {
            identity_policies: &[Arc::new(policy)],
            ..ApplicablePolicies::default()
        };
        let principal = Principal {
            kind: PrincipalKind::User,
            user_name: Some("alice".to_owned()),
            ..Principal::anonymous()
        };
        let request = Request {
            principal: &principal,
            action,
            resource: &format!("{S3_ARN_PREFIX}{resource}"),
            context: &ConditionContext::default(),
        };
        authorize_request(&policies, &request).is_allowed
    }

    #[test]
    fn administrative_actions_are_never_allowed() {
        let admin_only = json!({ "Effect": "Allow", "Action": ["admin:*", "kms:*"] });
        let all_but_put =
            with_negated_element(build_statement("Allow", "s3:PutObject", "*"), "Action");
        for (minio_statement, allows_s3) in [
            (admin_only, false),
            (build_statement("Allow", "*", "*"), true),
            (all_but_put, true),
        ] {
            let translation = translate_statements(&[minio_statement]);
            assert_eq!(allows(&translation, "s3:GetObject", "data/a"), allows_s3);
            for action in ["iam:CreateUser", "tenfour:UpdateCluster", "kms:Decrypt"] {
                assert!(!allows(&translation, action, "data"), "{action}");
            }
            assert_eq!(translation.notes.len(), 1);
        }
    }

    #[test]
    fn s3_wildcard_does_not_allow_operations_unknown_to_minio() {
        let translation = translate_statements(&[build_statement("Allow", "s3:*", "data/*")]);
        assert!(allows(&translation, "s3:DeleteObjectVersion", "data/a"));
        assert!(allows(&translation, "s3:PutBucketCORS", "data"));
        assert!(!allows(&translation, "s3:PutObjectAcl", "data/a"));
        for setting in ["Acl", "Logging", "OwnershipControls", "PublicAccessBlock"] {
            let action = format!("s3:PutBucket{setting}");
            assert!(!allows(&translation, &action, "data"), "{action}");
        }
    }

    #[test]
    fn bucket_name_wildcards_do_not_widen_access() {
        let translation = translate_statements(&[build_statement("Allow", "s3:*", "*-logs/*")]);
        assert!(allows(&translation, "s3:ListBucket", "web-logs"));
        assert!(allows(&translation, "s3:GetObjectVersion", "web-logs/a"));
        assert!(!allows(&translation, "s3:GetObject", "secret/web-logs"));
        let translation = translate_statements(&[build_statement("Allow", "s3:*", "*-logs")]);
        assert!(!allows(&translation, "s3:DeleteBucket", "web-logs"));
    }

    #[test]
    fn untranslatable_allow_is_left_out() {
        let allow = build_statement("Allow", "s3:GetObject", "data/*");
        let condition = json!({ "StringNotEquals": { "jwt:sub": ["guest"] } });
        for minio_statement in [
            with_element(allow, "Condition", condition),
            build_statement("Allow", "s3:GetObject", "data/${ldap:user}*"),
            with_negated_element(
                build_statement("Allow", "s3:GetObject", "${jwt:sub}/*"),
                "Resource",
            ),
        ] {
            let translation = translate_statements(&[minio_statement]);
            assert!(!allows(&translation, "s3:GetObject", "data/a"));
            assert_eq!(translation.notes.len(), 1);
        }
    }

    #[test]
    fn untranslatable_deny_is_widened() {
        let deny = build_statement("Deny", "s3:GetObject", "data/*");
        let condition = json!({ "ForAnyValue:StringEquals": { "aws:groups": ["interns"] } });
        for minio_statement in [
            with_element(deny, "Condition", condition),
            build_statement("Deny", "s3:GetObject", "data/${jwt:sub}/*"),
            with_negated_element(
                build_statement("Deny", "s3:GetObject", "${jwt:sub}/*"),
                "Resource",
            ),
            with_negated_element(
                build_statement("Deny", "s3:GetObject", "*-logs/*"),
                "Resource",
            ),
        ] {
            let translation =
                translate_statements(&[build_statement("Allow", "s3:*", "*"), minio_statement]);
            assert!(!allows(&translation, "s3:GetObject", "data/web-logs"));
            assert!(allows(&translation, "s3:PutObject", "data/web-logs"));
            assert_eq!(translation.notes.len(), 1);
        }
    }

    #[test]
    fn deny_covers_actions_that_minio_lacks() {
        for deny in [
            build_statement("Deny", "s3:PutBucketPolicy", "data"),
            build_statement("Deny", "s3:Put*", "data/*"),
            with_negated_element(build_statement("Deny", "s3:GetObject", "data/*"), "Action"),
        ] {
            // Check that the `Deny` overrides an `Allow` for everything, which another policy of
            // the same user might contain.
            let mut translation = translate_statements(&[deny]);
            let policy_json: Value = serde_json::from_str(&translation.text).unwrap();
            let mut statements = policy_json["Statement"].as_array().unwrap().clone();
            statements.push(build_statement("Allow", "s3:*", "*"));
            translation.text = policy_text(&statements);
            assert!(!allows(&translation, "s3:PutBucketAcl", "data"));
            assert!(allows(&translation, "s3:GetObject", "data/a"));
            assert!(allows(&translation, "s3:PutBucketAcl", "other"));
        }
    }

    #[test]
    fn userid_variable_resolves_to_user_name() {
        let translation = translate_statements(&[build_statement(
            "Allow",
            "s3:GetObject",
            "home/${aws:userid}/*",
        )]);
        assert!(allows(&translation, "s3:GetObject", "home/alice/a"));
        assert!(!allows(&translation, "s3:GetObject", "home/bob/a"));
    }

    #[test]
    fn text_does_not_depend_on_the_order_of_lists() {
        let translated_text = |actions: [&str; 2], prefixes: [&str; 2]| {
            let condition = json!({ "StringLike": { "s3:prefix": prefixes } });
            let minio_statement =
                with_element(build_statement("Deny", "", "*"), "Action", json!(actions));
            translate_statements(&[with_element(minio_statement, "Condition", condition)]).text
        };
        assert_eq!(
            translated_text(["s3:ListBucket", "s3:Put*"], ["a", "b"]),
            translated_text(["s3:Put*", "s3:ListBucket"], ["b", "a"])
        );
    }

    #[test]
    fn statement_with_an_unknown_element_is_rejected() {
        let minio_statement = with_element(
            build_statement("Allow", "s3:*", "*"),
            "Principal",
            json!("bob"),
        );
        assert!(translate(&json!({ "Statement": [minio_statement] }), "aws:username").is_err());
    }
}
