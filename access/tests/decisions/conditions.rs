//! Tests of conditions, resource patterns and policy variables.

use crate::scenario::{Scenario, context, role_session_principal, user};

/// A test case, with four fields:
///
/// 1. A label, usually the heading in AWS's documentation.
/// 2. The `Condition` element.
/// 3. The request's condition keys and values.
/// 4. Whether the condition is expected to hold.
///
/// The headings are from
/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_elements_condition_operators.html>.
type ConditionCase = (
    &'static str,
    &'static str,
    &'static [(&'static str, &'static str)],
    bool,
);

const OPERATOR_CASES: &[ConditionCase] = &[
    (
        "Conditions_String",
        r#"{"StringEquals": {"aws:PrincipalTag/job-category": "iamuser-admin"}}"#,
        &[("aws:PrincipalTag/job-category", "iamuser-admin")],
        true,
    ),
    (
        "Conditions_String",
        r#"{"StringEquals": {"aws:PrincipalTag/job-category": "iamuser-admin"}}"#,
        &[],
        false,
    ),
    (
        "Conditions_String: exact matching, case sensitive",
        r#"{"StringEquals": {"s3:prefix": "home/"}}"#,
        &[("s3:prefix", "Home/")],
        false,
    ),
    (
        "Conditions_String: wildcards are for StringLike",
        r#"{"StringEquals": {"s3:prefix": "home/*"}}"#,
        &[("s3:prefix", "home/a")],
        false,
    ),
    (
        "Conditions_String: wildcards are for StringLike",
        r#"{"StringEquals": {"s3:prefix": "home/*"}}"#,
        &[("s3:prefix", "home/*")],
        true,
    ),
    (
        "Conditions_String",
        r#"{"StringNotEquals": {"s3:prefix": "home/"}}"#,
        &[("s3:prefix", "home/")],
        false,
    ),
    (
        "Conditions_String",
        r#"{"StringNotEquals": {"s3:prefix": ["a", "b"]}}"#,
        &[("s3:prefix", "b")],
        false,
    ),
    (
        "Conditions_String",
        r#"{"StringNotEquals": {"s3:prefix": ["a", "b"]}}"#,
        &[("s3:prefix", "c")],
        true,
    ),
    (
        "Important: a missing key and a negated operator",
        r#"{"StringNotEquals": {"s3:prefix": "home/"}}"#,
        &[],
        true,
    ),
    (
        "Important: a missing key and a negated operator",
        r#"{"StringNotLike": {"s3:prefix": "*"}}"#,
        &[],
        true,
    ),
    (
        "Important: a missing key and a negated operator",
        r#"{"ArnNotLike": {"aws:SourceArn": "arn:aws:s3:::a"}}"#,
        &[],
        true,
    ),
    (
        "Conditions_String: ignoring case",
        r#"{"StringEqualsIgnoreCase": {"s3:prefix": "Ärzte"}}"#,
        &[("s3:prefix", "äRZTE")],
        true,
    ),
    (
        "Conditions_String: ignoring case",
        r#"{"StringNotEqualsIgnoreCase": {"s3:prefix": "A"}}"#,
        &[("s3:prefix", "a")],
        false,
    ),
    (
        "Conditions_String",
        r#"{"StringLike": {"s3:prefix": ["", "home/", "home/${aws:username}/"]}}"#,
        &[("s3:prefix", "")],
        true,
    ),
    (
        "Conditions_String",
        r#"{"StringLike": {"s3:prefix": ["", "home/", "home/${aws:username}/"]}}"#,
        &[("s3:prefix", "home/alice/")],
        true,
    ),
    (
        "Conditions_String",
        r#"{"StringLike": {"s3:prefix": ["", "home/", "home/${aws:username}/"]}}"#,
        &[("s3:prefix", "home/bob/")],
        false,
    ),
    (
        "Conditions_String: one character",
        r#"{"StringLike": {"s3:prefix": "h?me"}}"#,
        &[("s3:prefix", "höme")],
        true,
    ),
    (
        "Conditions_String: one character",
        r#"{"StringLike": {"s3:prefix": "home?"}}"#,
        &[("s3:prefix", "home")],
        false,
    ),
    (
        "Conditions_Numeric",
        r#"{"NumericLessThanEquals": {"s3:max-keys": "10"}}"#,
        &[("s3:max-keys", "10")],
        true,
    ),
    (
        "Conditions_Numeric",
        r#"{"NumericLessThanEquals": {"s3:max-keys": 10}}"#,
        &[("s3:max-keys", "11")],
        false,
    ),
    (
        "Conditions_Numeric",
        r#"{"NumericLessThanEquals": {"s3:max-keys": "10"}}"#,
        &[],
        false,
    ),
    (
        "Conditions_Numeric: by value, not by text",
        r#"{"NumericEquals": {"s3:max-keys": 10.0}}"#,
        &[("s3:max-keys", "010")],
        true,
    ),
    (
        "Conditions_Numeric",
        r#"{"NumericNotEquals": {"s3:max-keys": "10"}}"#,
        &[("s3:max-keys", "10")],
        false,
    ),
    (
        "Conditions_Numeric",
        r#"{"NumericGreaterThan": {"s3:max-keys": "9"}}"#,
        &[("s3:max-keys", "10")],
        true,
    ),
    (
        "Conditions_Numeric",
        r#"{"NumericLessThan": {"s3:max-keys": "9"}}"#,
        &[("s3:max-keys", "10")],
        false,
    ),
    (
        "Conditions_Numeric",
        r#"{"NumericGreaterThanEquals": {"s3:max-keys": "10.5"}}"#,
        &[("s3:max-keys", "10.5")],
        true,
    ),
    (
        "Conditions_Date",
        r#"{"DateGreaterThan": {"aws:TokenIssueTime": "2020-01-01T00:00:01Z"}}"#,
        &[("aws:TokenIssueTime", "2020-01-01T00:00:02Z")],
        true,
    ),
    (
        "Conditions_Date",
        r#"{"DateGreaterThan": {"aws:TokenIssueTime": "2020-01-01T00:00:01Z"}}"#,
        &[("aws:TokenIssueTime", "2020-01-01T00:00:01Z")],
        false,
    ),
    (
        "Conditions_Date: epoch time",
        r#"{"DateLessThan": {"aws:EpochTime": "1577836801"}}"#,
        &[("aws:EpochTime", "1577836800")],
        true,
    ),
    (
        "Conditions_Date: epoch time",
        r#"{"DateEquals": {"aws:CurrentTime": 1577836800}}"#,
        &[("aws:CurrentTime", "2020-01-01T01:00:00+01:00")],
        true,
    ),
    (
        "Conditions_Boolean",
        r#"{"Bool": {"aws:SecureTransport": "false"}}"#,
        &[("aws:SecureTransport", "false")],
        true,
    ),
    (
        "Conditions_Boolean",
        r#"{"Bool": {"aws:SecureTransport": false}}"#,
        &[("aws:SecureTransport", "true")],
        false,
    ),
    (
        "Conditions_BinaryEquals",
        r#"{"BinaryEquals": {"x:key": "QmluYXJ5VmFsdWVJbkJhc2U2NA=="}}"#,
        &[("x:key", "BinaryValueInBase64")],
        true,
    ),
    (
        "Conditions_IPAddress",
        r#"{"IpAddress": {"aws:SourceIp": "203.0.113.0/24"}}"#,
        &[("aws:SourceIp", "203.0.113.255")],
        true,
    ),
    (
        "Conditions_IPAddress",
        r#"{"IpAddress": {"aws:SourceIp": ["203.0.113.0/24", "2001:DB8:1234:5678::/64"]}}"#,
        &[("aws:SourceIp", "2001:db8:1234:5678::1")],
        true,
    ),
    (
        "Conditions_IPAddress: /32 by default",
        r#"{"IpAddress": {"aws:SourceIp": "203.0.113.7"}}"#,
        &[("aws:SourceIp", "203.0.113.8")],
        false,
    ),
    (
        "Conditions_IPAddress",
        r#"{"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}}"#,
        &[("aws:SourceIp", "203.0.114.1")],
        true,
    ),
    (
        "Conditions_ARN",
        r#"{"StringLike": {"aws:SourceArn": "arn:aws:someservice:*:111122223333:finance/*"}}"#,
        &[(
            "aws:SourceArn",
            "arn:aws:someservice:us-east-2:999999999999:store/abc:111122223333:finance/document.txt",
        )],
        true,
    ),
    (
        "Conditions_ARN",
        r#"{"ArnLike": {"aws:SourceArn": "arn:aws:someservice:*:111122223333:finance/*"}}"#,
        &[(
            "aws:SourceArn",
            "arn:aws:someservice:us-east-2:999999999999:store/abc:111122223333:finance/document.txt",
        )],
        false,
    ),
    (
        "Conditions_ARN: ArnEquals and ArnLike behave identically",
        r#"{"ArnEquals": {"aws:SourceArn": "arn:aws:s3:::a*"}}"#,
        &[("aws:SourceArn", "arn:aws:s3:::abc")],
        true,
    ),
    (
        "Conditions_ARN: ArnNotEquals and ArnNotLike behave identically",
        r#"{"ArnNotEquals": {"aws:SourceArn": "arn:aws:s3:::a*"}}"#,
        &[("aws:SourceArn", "arn:aws:s3:::abc")],
        false,
    ),
    (
        "Conditions_IfExists",
        r#"{"StringLikeIfExists": {"ec2:InstanceType": ["t1.*", "t2.*", "m3.*"]}}"#,
        &[],
        true,
    ),
    (
        "Conditions_IfExists",
        r#"{"StringLikeIfExists": {"ec2:InstanceType": ["t1.*", "t2.*", "m3.*"]}}"#,
        &[("ec2:InstanceType", "c4.large")],
        false,
    ),
    (
        "Conditions_IfExists: with a negated operator",
        r#"{"StringNotEqualsIfExists": {"s3:prefix": "a"}}"#,
        &[],
        true,
    ),
    (
        "Conditions_Null",
        r#"{"Null": {"aws:TokenIssueTime": "true"}}"#,
        &[],
        true,
    ),
    (
        "Conditions_Null",
        r#"{"Null": {"aws:TokenIssueTime": "true"}}"#,
        &[("aws:TokenIssueTime", "2020-01-01T00:00:00Z")],
        false,
    ),
    (
        "Conditions_Null",
        r#"{"Null": {"aws:TokenIssueTime": false}}"#,
        &[("aws:TokenIssueTime", "2020-01-01T00:00:00Z")],
        true,
    ),
];

/// Cases from
/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_multi-value-conditions.html>.
const SET_OPERATOR_CASES: &[ConditionCase] = &[
    (
        "every requested attribute is listed",
        r#"{"ForAllValues:StringLike": {"dynamodb:requestedAttributes": ["PostDateTime", "Message", "Tags"]}}"#,
        &[
            ("dynamodb:requestedAttributes", "PostDateTime"),
            ("dynamodb:requestedAttributes", "Message"),
        ],
        true,
    ),
    (
        "UserName matches none",
        r#"{"ForAllValues:StringLike": {"dynamodb:requestedAttributes": ["PostDateTime", "Message", "Tags"]}}"#,
        &[
            ("dynamodb:requestedAttributes", "PostDateTime"),
            ("dynamodb:requestedAttributes", "UserName"),
        ],
        false,
    ),
    (
        "any combination",
        r#"{"ForAnyValue:StringLike": {"dynamodb:requestedAttributes": ["ID", "PostDateTime"]}}"#,
        &[
            ("dynamodb:requestedAttributes", "UserName"),
            ("dynamodb:requestedAttributes", "Message"),
            ("dynamodb:requestedAttributes", "PostDateTime"),
        ],
        true,
    ),
    (
        "just UserName",
        r#"{"ForAnyValue:StringLike": {"dynamodb:requestedAttributes": ["ID", "PostDateTime"]}}"#,
        &[("dynamodb:requestedAttributes", "UserName")],
        false,
    ),
    (
        "an empty data set",
        r#"{"ForAllValues:StringLike": {"aws:TagKeys": "a"}}"#,
        &[],
        true,
    ),
    (
        "an empty data set, for example an empty string",
        r#"{"ForAllValues:StringLike": {"aws:TagKeys": "a"}}"#,
        &[("aws:TagKeys", "")],
        true,
    ),
    (
        "an empty data set",
        r#"{"ForAnyValue:StringNotLike": {"aws:TagKeys": "a"}}"#,
        &[],
        false,
    ),
    (
        "operators are joined by AND",
        r#"{"StringEquals": {"s3:prefix": "a"}, "Bool": {"aws:SecureTransport": "true"}}"#,
        &[("s3:prefix", "a")],
        false,
    ),
    (
        "keys are joined by AND",
        r#"{"StringEquals": {"s3:prefix": "a", "s3:delimiter": "/"}}"#,
        &[("s3:prefix", "a"), ("s3:delimiter", "/")],
        true,
    ),
];

fn condition_holds(effect: &str, condition_json: &str, context_entries: &[(&str, &str)]) -> bool {
    let statement_json = format!(
        r#"{{"Effect": "{effect}", "Action": "*", "Resource": "*", "Condition": {condition_json}}}"#
    );
    let allow_all_statement = r#"{"Effect": "Allow", "Action": "*", "Resource": "*"}"#;
    let identity_statements = if effect == "Deny" {
        format!("{statement_json}, {allow_all_statement}")
    } else {
        statement_json
    };
    let scenario = Scenario {
        identity_policy: &identity_statements,
        ..Scenario::default()
    };
    let decision = scenario.decide(
        &user("alice"),
        "s3:ListBucket",
        "arn:aws:s3:::data",
        &context(context_entries),
    );
    decision.is_allowed == (effect == "Allow")
}

#[test]
fn operators_evaluate_as_documented() {
    for (label, condition_json, context_entries, should_hold) in
        OPERATOR_CASES.iter().chain(SET_OPERATOR_CASES)
    {
        assert_eq!(
            condition_holds("Allow", condition_json, context_entries),
            *should_hold,
            "{label}: {condition_json} with {context_entries:?}"
        );
        assert_eq!(
            condition_holds("Deny", condition_json, context_entries),
            *should_hold,
            "{label}: {condition_json} with {context_entries:?}, in a Deny"
        );
    }
}

/// If the request's value cannot be parsed, a condition is false in an `Allow` statement and true
/// in a `Deny` statement.
#[test]
fn unparsable_values_fail_closed() {
    let cases: [(&str, &[(&str, &str)]); 6] = [
        (
            r#"{"NumericNotEquals": {"s3:max-keys": 10}}"#,
            &[("s3:max-keys", "many")],
        ),
        (
            r#"{"DateLessThan": {"aws:CurrentTime": "2099-01-01"}}"#,
            &[("aws:CurrentTime", "now")],
        ),
        (
            r#"{"NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}}"#,
            &[("aws:SourceIp", "localhost")],
        ),
        (
            r#"{"Bool": {"aws:SecureTransport": "false"}}"#,
            &[("aws:SecureTransport", "no")],
        ),
        (
            r#"{"StringEquals": {"aws:TagKeys": "a"}}"#,
            &[("aws:TagKeys", "a"), ("aws:TagKeys", "b")],
        ),
        (
            r#"{"ForAnyValue:NumericLessThan": {"x:y": 1}}"#,
            &[("x:y", "z")],
        ),
    ];
    for (condition_json, context_entries) in cases {
        assert!(
            !condition_holds("Allow", condition_json, context_entries),
            "{condition_json}"
        );
        assert!(
            condition_holds("Deny", condition_json, context_entries),
            "{condition_json}"
        );
    }
}

/// Each case lists a label, the policy version, the resource pattern, the requested resource, and
/// whether the two match. The label is usually a heading in AWS's documentation.
#[test]
fn resources_match_as_documented() {
    // https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_elements_resource.html
    // https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_variables.html
    let current_policy_version = "2012-10-17";
    let cases = [
        (
            "Resource",
            current_policy_version,
            "arn:aws:s3:::my_corporate_bucket/*",
            "arn:aws:s3:::my_corporate_bucket/a/b",
            true,
        ),
        (
            "Resource",
            current_policy_version,
            "arn:aws:s3:::my_corporate_bucket/*",
            "arn:aws:s3:::my_corporate_bucket",
            false,
        ),
        (
            "Resource: resources are case sensitive",
            current_policy_version,
            "arn:aws:s3:::b/A",
            "arn:aws:s3:::b/a",
            false,
        ),
        (
            "Resource: a wildcard cannot span segments",
            current_policy_version,
            "arn:aws:*:::b/x",
            "arn:aws:s3:::c/:::b/x",
            false,
        ),
        (
            "Resource: a wildcard cannot span segments",
            current_policy_version,
            "arn:aws:*:::b/x",
            "arn:aws:s3:::b/x",
            true,
        ),
        (
            "Resource: all of the last segment",
            current_policy_version,
            "arn:aws:s3:::b/*:z",
            "arn:aws:s3:::b/x:y:z",
            true,
        ),
        (
            "policy-vars-resourceelement",
            current_policy_version,
            "arn:aws:s3:::b/${aws:username}/*",
            "arn:aws:s3:::b/alice/x",
            true,
        ),
        (
            "policy-vars-resourceelement",
            current_policy_version,
            "arn:aws:s3:::b/${aws:username}/*",
            "arn:aws:s3:::b/bob/x",
            false,
        ),
        (
            "policy-vars-infotouse: names are case-insensitive",
            current_policy_version,
            "arn:aws:s3:::b/${AWS:UserName}",
            "arn:aws:s3:::b/alice",
            true,
        ),
        (
            "policy-vars-specialchars",
            current_policy_version,
            "arn:aws:s3:::b/${*}${?}${$}",
            "arn:aws:s3:::b/*?$",
            true,
        ),
        (
            "policy-vars-specialchars",
            current_policy_version,
            "arn:aws:s3:::b/${*}",
            "arn:aws:s3:::b/x",
            false,
        ),
        (
            "policy-vars-default-values",
            current_policy_version,
            "arn:aws:s3:::b/${aws:PrincipalTag/team, 'all'}",
            "arn:aws:s3:::b/all",
            true,
        ),
        (
            "a wildcard in a variable's value is a literal",
            current_policy_version,
            "arn:aws:s3:::b/${s3:prefix}",
            "arn:aws:s3:::b/x",
            false,
        ),
        (
            "a variable without a value",
            current_policy_version,
            "arn:aws:s3:::b/${aws:TokenIssueTime}*",
            "arn:aws:s3:::b/x",
            false,
        ),
        (
            "version 2008-10-17 has no variables",
            "2008-10-17",
            "arn:aws:s3:::b/${aws:username}",
            "arn:aws:s3:::b/alice",
            false,
        ),
        (
            "version 2008-10-17 has no variables",
            "2008-10-17",
            "arn:aws:s3:::b/${aws:username}",
            "arn:aws:s3:::b/${aws:username}",
            true,
        ),
    ];
    let request_context = context(&[("s3:prefix", "*")]);
    for (label, policy_version, resource_pattern, resource, should_match) in cases {
        let policy_json = format!(
            r#"{{"Version": "{policy_version}", "Statement": {{"Effect": "Allow", "Action": "s3:*", "Resource": "{resource_pattern}"}}}}"#
        );
        let policy = tenfour_access::Policy::parse_identity(&policy_json).unwrap();
        let policies = [std::sync::Arc::new(tenfour_access::NamedPolicy {
            name: "P".to_owned(),
            policy,
        })];
        let applicable_policies = tenfour_access::ApplicablePolicies {
            identity_policies: &policies,
            ..Default::default()
        };
        let alice = user("alice");
        let request = tenfour_access::Request {
            principal: &alice,
            action: "s3:GetObject",
            resource,
            context: &request_context,
        };
        let decision = tenfour_access::authorize_request(&applicable_policies, &request);
        assert_eq!(
            decision.is_allowed, should_match,
            "{label}: {resource_pattern} and {resource}"
        );
    }
}

/// The keys that describe the principal are listed in
/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_variables.html#principaltable>.
#[test]
fn request_context_cannot_override_principal_condition_keys() {
    let string_equals_holds = |principal: &tenfour_access::Principal, values_by_key_json: &str| {
        let statement_json = format!(
            r#"{{"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": {{"StringEquals": {values_by_key_json}}}}}"#
        );
        let spoofed_context = context(&[
            ("aws:username", "mallory"),
            ("aws:PrincipalType", "Account"),
            ("aws:userid", "x"),
        ]);
        let scenario = Scenario {
            identity_policy: &statement_json,
            ..Scenario::default()
        };
        scenario
            .decide(principal, "s3:ListAllMyBuckets", "*", &spoofed_context)
            .is_allowed
    };
    assert!(string_equals_holds(
        &user("alice"),
        r#"{"aws:username": "alice", "aws:PrincipalType": "User", "aws:userid": "AIDAalice"}"#
    ));
    assert!(!string_equals_holds(
        &user("alice"),
        r#"{"aws:username": "mallory"}"#
    ));
    assert!(string_equals_holds(
        &role_session_principal(),
        r#"{"aws:userid": "AROAreader:job", "aws:PrincipalType": "AssumedRole"}"#
    ));
    assert!(
        !string_equals_holds(&role_session_principal(), r#"{"aws:username": "mallory"}"#),
        "a role session has no aws:username"
    );
    assert!(
        string_equals_holds(
            &role_session_principal(),
            r#"{"aws:PrincipalArn": "arn:aws:iam::000000000000:role/reader"}"#
        ),
        "aws:PrincipalArn must be the role's ARN, not the session's"
    );
}
