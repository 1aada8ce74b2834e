//! Compares the policy evaluator with a slow, simple reference implementation that shares no code
//! with it. The reference reads the JSON for each request and matches wildcards by exhaustive
//! backtracking.

use crate::scenario::{Scenario, context, role_session_principal, root, user};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use tenfour_access::{ConditionContext, Principal, PrincipalKind};

/// Matches `text` against a wildcard pattern by exhaustive backtracking.
fn matches_glob_chars(pattern: &[char], text: &[char]) -> bool {
    match pattern.split_first() {
        None => text.is_empty(),
        Some(('*', pattern_rest)) => {
            (0..=text.len()).any(|skip_count| matches_glob_chars(pattern_rest, &text[skip_count..]))
        }
        Some(('?', pattern_rest)) => {
            !text.is_empty() && matches_glob_chars(pattern_rest, &text[1..])
        }
        Some((pattern_char, pattern_rest)) => {
            text.first() == Some(pattern_char) && matches_glob_chars(pattern_rest, &text[1..])
        }
    }
}

fn matches_glob(pattern: &str, text: &str) -> bool {
    matches_glob_chars(
        &pattern.chars().collect::<Vec<_>>(),
        &text.chars().collect::<Vec<_>>(),
    )
}

fn as_strings(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(list) => list.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

#[derive(Clone, Debug)]
struct TestRequest {
    principal: Principal,
    action: &'static str,
    resource: &'static str,
    context_entries: Vec<(&'static str, &'static str)>,
}

impl TestRequest {
    fn context(&self) -> ConditionContext {
        context(&self.context_entries)
    }

    fn condition_values(&self, key: &str) -> Vec<&'static str> {
        self.context_entries
            .iter()
            .filter(|(name, _)| *name == key)
            .map(|(_, value)| *value)
            .collect()
    }

    /// Expands `${aws:username}` in `pattern`. Returns `None` if the pattern contains that variable
    /// and the principal has no user name.
    fn substitute_username(&self, pattern: &str) -> Option<String> {
        match &self.principal.user_name {
            Some(name) => Some(pattern.replace("${aws:username}", name)),
            None => (!pattern.contains("${aws:username}")).then(|| pattern.to_owned()),
        }
    }

    fn condition_holds(&self, operator: &str, key: &str, policy_values: &[&str]) -> bool {
        let request_values = self.condition_values(key);
        let value_satisfies = |value: &str| match operator
            .trim_start_matches("ForAllValues:")
            .trim_start_matches("ForAnyValue:")
        {
            "StringEquals" => policy_values.iter().any(|policy_value| {
                self.substitute_username(policy_value).as_deref() == Some(value)
            }),
            "StringNotEquals" => !policy_values.iter().any(|policy_value| {
                self.substitute_username(policy_value).as_deref() == Some(value)
            }),
            "StringLike" | "StringLikeIfExists" => policy_values.iter().any(|policy_value| {
                self.substitute_username(policy_value)
                    .is_some_and(|pattern| matches_glob(&pattern, value))
            }),
            other => panic!("the reference evaluator does not support the operator {other}"),
        };
        match operator {
            "Null" => policy_values.contains(&if request_values.is_empty() {
                "true"
            } else {
                "false"
            }),
            _ if operator.starts_with("ForAllValues:") => {
                request_values.iter().all(|value| value_satisfies(value))
            }
            _ if operator.starts_with("ForAnyValue:") => {
                request_values.iter().any(|value| value_satisfies(value))
            }
            "StringLikeIfExists" | "StringNotEquals" if request_values.is_empty() => true,
            _ => request_values
                .first()
                .is_some_and(|value| value_satisfies(value)),
        }
    }

    /// Returns whether the statement's action, resource and conditions match this request. Ignores
    /// the principal.
    fn matches_statement(&self, statement: &Value) -> bool {
        let matches_action =
            |pattern: &str| matches_glob(&pattern.to_lowercase(), &self.action.to_lowercase());
        let matches_resource = |pattern: &str| {
            self.substitute_username(pattern)
                .is_some_and(|pattern| matches_glob(&pattern, self.resource))
        };
        let is_action_match = match (&statement["Action"], &statement["NotAction"]) {
            (Value::Null, exclusions) => !as_strings(exclusions).into_iter().any(matches_action),
            (actions, _) => as_strings(actions).into_iter().any(matches_action),
        };
        let is_resource_match = match (&statement["Resource"], &statement["NotResource"]) {
            (Value::Null, exclusions) => !as_strings(exclusions).into_iter().any(matches_resource),
            (resources, _) => as_strings(resources).into_iter().any(matches_resource),
        };
        let conditions_hold = statement["Condition"]
            .as_object()
            .into_iter()
            .flatten()
            .all(|(operator, values_by_key)| {
                values_by_key
                    .as_object()
                    .into_iter()
                    .flatten()
                    .all(|(key, policy_values)| {
                        self.condition_holds(operator, key, &as_strings(policy_values))
                    })
            });
        is_action_match && is_resource_match && conditions_hold
    }

    /// Returns how strongly `principal_element` matches the requester:
    ///
    /// - 0: it does not match;
    /// - 1: it names the account;
    /// - 2: it names the requester's role;
    /// - 3: it names the requester's own ARN, or `*`.
    fn principal_match_strength(&self, principal_element: &Value) -> u8 {
        let principal = &self.principal;
        let strength_of_entry = |name: &str| match name {
            "*" => 3,
            "000000000000" if principal.kind != PrincipalKind::Anonymous => 1,
            name if name == principal.arn => 3,
            name if Some(name) == principal.role_arn.as_deref() => 2,
            _ => 0,
        };
        as_strings(&principal_element["AWS"])
            .into_iter()
            .map(strength_of_entry)
            .max()
            .unwrap_or(0)
    }

    fn is_allowed_by(&self, statements: &[Value]) -> bool {
        statements
            .iter()
            .any(|statement| statement["Effect"] == "Allow" && self.matches_statement(statement))
    }

    fn is_denied_by(&self, statements: &[Value]) -> bool {
        statements.iter().any(|statement| {
            statement["Effect"] == "Deny"
                && self.matches_statement(statement)
                && (statement["Principal"].is_null()
                    || self.principal_match_strength(&statement["Principal"]) > 0)
        })
    }
}

/// The statements of each policy that applies to one request. An empty list means no policy.
#[derive(Clone, Debug)]
struct ReferencePolicies {
    identity_statements: Vec<Value>,
    boundary_statements: Vec<Value>,
    session_statements: Vec<Value>,
    bucket_statements: Vec<Value>,
    is_bucket_owner: bool,
}

impl ReferencePolicies {
    fn is_allowed(&self, request: &TestRequest) -> bool {
        let principal_kind = request.principal.kind;
        if principal_kind == PrincipalKind::Root && self.session_statements.is_empty() {
            return true;
        }
        let limiting_policies = [&self.boundary_statements, &self.session_statements];
        let boundary_and_session_allow = limiting_policies
            .iter()
            .all(|policy| policy.is_empty() || request.is_allowed_by(policy));
        if principal_kind == PrincipalKind::Root {
            return boundary_and_session_allow && !request.is_denied_by(&self.session_statements);
        }
        let all_policies = [
            &self.identity_statements,
            &self.boundary_statements,
            &self.session_statements,
            &self.bucket_statements,
        ];
        if all_policies
            .iter()
            .any(|policy| request.is_denied_by(policy))
        {
            return false;
        }
        let is_matching_allow = |statement: &&Value| {
            statement["Effect"] == "Allow" && request.matches_statement(statement)
        };
        let best_match_strength = self
            .bucket_statements
            .iter()
            .filter(is_matching_allow)
            .map(|statement| request.principal_match_strength(&statement["Principal"]))
            .max();
        let bypasses_boundary_and_session =
            self.session_statements.is_empty() || principal_kind == PrincipalKind::AssumedRole;
        match best_match_strength.unwrap_or(0) {
            3 if bypasses_boundary_and_session => true,
            2 | 3 => boundary_and_session_allow,
            _ => {
                boundary_and_session_allow
                    && (self.is_bucket_owner || request.is_allowed_by(&self.identity_statements))
            }
        }
    }
}

fn arb_string_or_list(choices: &'static [&'static str]) -> impl Strategy<Value = Value> {
    prop_oneof![
        select(choices).prop_map(|value| json!(value)),
        prop::collection::vec(select(choices), 1..3).prop_map(|values| json!(values))
    ]
}

fn arb_condition() -> impl Strategy<Value = Value> {
    let operators = [
        "StringEquals",
        "StringNotEquals",
        "StringLike",
        "StringLikeIfExists",
        "ForAllValues:StringLike",
        "ForAnyValue:StringEquals",
    ];
    let condition_for_operator = |operator: &'static str| {
        let (keys, values) = if operator.starts_with("For") {
            (&["aws:TagKeys"][..], &["a", "b", "a*"][..])
        } else {
            (
                &["s3:prefix", "s3:delimiter"][..],
                &["a", "a*", "?", "${aws:username}", "*b*a"][..],
            )
        };
        (select(keys), arb_string_or_list(values))
            .prop_map(move |(key, values)| json!({ operator: { key: values } }))
    };
    let null_condition = select(&["true", "false"][..])
        .prop_map(|expected| json!({"Null": {"s3:prefix": expected}}));
    prop_oneof![3 => Just(json!({})), 1 => null_condition, 3 => select(operators.to_vec()).prop_flat_map(condition_for_operator)]
}

fn arb_statement(has_principal: bool) -> impl Strategy<Value = Value> {
    let actions = arb_string_or_list(&[
        "*",
        "s3:*",
        "s3:Get*",
        "s3:GETOBJECT",
        "s3:*Object",
        "s3:PutObject",
        "s3:?etObject",
    ]);
    let resources = arb_string_or_list(&[
        "*",
        "arn:aws:s3:::data/*",
        "arn:aws:s3:::data",
        "arn:aws:s3:::data/${aws:username}/*",
        "arn:aws:s3:::d*/a?b",
        "arn:aws:s3:::*a*b*a",
    ]);
    let principals = arb_string_or_list(&[
        "*",
        "000000000000",
        "arn:aws:iam::000000000000:user/alice",
        "arn:aws:iam::000000000000:role/reader",
        "arn:aws:sts::000000000000:assumed-role/reader/job",
    ]);
    let negation_and_deny_flags = (
        prop::bool::weighted(0.2),
        prop::bool::weighted(0.2),
        prop::bool::weighted(0.3),
    );
    (negation_and_deny_flags, actions, resources, principals, arb_condition()).prop_map(
        move |(
            (uses_not_action, uses_not_resource, is_deny),
            actions,
            resources,
            principals,
            condition,
        )| {
            let mut statement =
                json!({ "Effect": if is_deny { "Deny" } else { "Allow" }, "Condition": condition });
            statement[if uses_not_action { "NotAction" } else { "Action" }] = actions;
            statement[if uses_not_resource {
                "NotResource"
            } else {
                "Resource"
            }] = resources;
            if has_principal {
                statement["Principal"] = json!({ "AWS": principals });
            }
            statement
        },
    )
}

fn arb_statements(has_principal: bool) -> impl Strategy<Value = Vec<Value>> {
    prop::collection::vec(arb_statement(has_principal), 0..4)
}

fn arb_policies() -> impl Strategy<Value = ReferencePolicies> {
    let strategies = (
        arb_statements(false),
        arb_statements(false),
        arb_statements(false),
        arb_statements(true),
        any::<bool>(),
    );
    strategies.prop_map(
        |(
            identity_statements,
            boundary_statements,
            session_statements,
            bucket_statements,
            is_bucket_owner,
        )| {
            ReferencePolicies {
                identity_statements,
                boundary_statements,
                session_statements,
                bucket_statements,
                is_bucket_owner,
            }
        },
    )
}

fn arb_request() -> impl Strategy<Value = TestRequest> {
    let principals = vec![
        user("alice"),
        user("bob"),
        role_session_principal(),
        root(),
        Principal::anonymous(),
    ];
    let resources = [
        "arn:aws:s3:::data",
        "arn:aws:s3:::data/alice/x",
        "arn:aws:s3:::data/aéb",
        "arn:aws:s3:::b/aabbaba",
    ];
    let arb_optional_context_entry = |key: &'static str| {
        let value = select(&["", "a", "alice", "ab", "bab", "ababba"][..]);
        prop::option::of(value).prop_map(move |value| value.map(|value| (key, value)))
    };
    let tag_key_entries = prop::collection::vec(
        select(&["a", "b", "ab"][..]).prop_map(|tag| ("aws:TagKeys", tag)),
        0..3,
    );
    let actions = [
        "s3:GetObject",
        "s3:PutObject",
        "s3:ListBucket",
        "iam:GetUser",
    ];
    (
        select(principals),
        select(actions.to_vec()),
        select(resources.to_vec()),
        arb_optional_context_entry("s3:prefix"),
        arb_optional_context_entry("s3:delimiter"),
        tag_key_entries,
    )
        .prop_map(|(principal, action, resource, prefix, delimiter, tags)| {
            let context_entries = prefix.into_iter().chain(delimiter).chain(tags).collect();
            TestRequest {
                principal,
                action,
                resource,
                context_entries,
            }
        })
}

fn join_statements(statements: &[Value]) -> String {
    statements
        .iter()
        .map(Value::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn decisions_match_reference_evaluator(arb_policies in arb_policies(), test_request in arb_request()) {
        let texts = [&arb_policies.identity_statements, &arb_policies.boundary_statements, &arb_policies.session_statements, &arb_policies.bucket_statements].map(|policy| join_statements(policy));
        let [identity, boundary, session, bucket] = &texts;
        let session: &[&str] = if session.is_empty() { &[] } else { &[session] };
        let scenario = Scenario { identity_policy: identity, boundary_policy: boundary, session_policies: session, resource_policy: bucket, is_bucket_owner: arb_policies.is_bucket_owner, ..Scenario::default() };
        let decision = scenario.decide(&test_request.principal, test_request.action, test_request.resource, &test_request.context());
        prop_assert_eq!(decision.is_allowed, arb_policies.is_allowed(&test_request), "{}", decision);
    }

    #[test]
    fn wildcard_matching_agrees_with_reference(pattern in "[ab*?é]{0,12}", text in "[abé]{0,14}") {
        let condition = json!({ "StringLike": { "x:y": pattern } });
        let statement = json!({ "Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition }).to_string();
        let scenario = Scenario { identity_policy: &statement, ..Scenario::default() };
        let decision = scenario.decide(&user("alice"), "s3:GetObject", "arn:aws:s3:::data", &context(&[("x:y", &text)]));
        prop_assert_eq!(decision.is_allowed, matches_glob(&pattern, &text));
    }

    #[test]
    fn resource_matching_agrees_with_reference(patterns in prop::collection::vec("([ab/é*?]|a/|[$][{]aws:username[}]){1,8}", 1..3), resource_suffix in "([ab/é]|a/|alice){0,12}", is_negated: bool) {
        let patterns: Vec<String> = patterns.iter().map(|pattern| format!("arn:aws:s3:::{pattern}")).collect();
        let resource = format!("arn:aws:s3:::{resource_suffix}");
        let mut statement = json!({ "Effect": "Allow", "Action": "*" });
        statement[if is_negated { "NotResource" } else { "Resource" }] = json!(patterns);
        let statement = statement.to_string();
        let scenario = Scenario { identity_policy: &statement, ..Scenario::default() };
        let decision = scenario.decide(&user("alice"), "s3:GetObject", &resource, &ConditionContext::default());
        let is_any_match = patterns.iter().any(|pattern| matches_glob(&pattern.replace("${aws:username}", "alice"), &resource));
        prop_assert_eq!(decision.is_allowed, is_any_match != is_negated, "{} {}", statement, resource);
    }
}

/// A naive backtracking matcher would take exponential time on this input. Matching must take
/// O(text length × pattern length) time.
#[test]
fn wildcard_matching_is_not_exponential() {
    let pattern = format!("{}b", "*a".repeat(120));
    let condition =
        json!({ "StringLike": { "x:y": [pattern, "*?a?a?a?a?a?a?a?a?a?a?a?a?a?a?a?a?a?a?a?ab"] } });
    let statement =
        json!({ "Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition })
            .to_string();
    let scenario = Scenario {
        identity_policy: &statement,
        ..Scenario::default()
    };
    let request_context = context(&[("x:y", &"a".repeat(16 << 10))]);
    let start_time = std::time::Instant::now();
    assert!(
        !scenario
            .decide(
                &user("alice"),
                "s3:GetObject",
                "arn:aws:s3:::data",
                &request_context
            )
            .is_allowed
    );
    assert!(
        start_time.elapsed().as_secs() < 5,
        "{:?}",
        start_time.elapsed()
    );
}
