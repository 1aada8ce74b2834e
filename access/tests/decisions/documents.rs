//! Tests of policy validation and its error messages.

use crate::scenario::policy_document;
use tenfour_access::{Policy, PolicyError};

fn error_message(result: Result<Policy, PolicyError>) -> String {
    result.map_or_else(|error| error.to_string(), |_| "no error".to_owned())
}

/// Tests the grammar in
/// <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_grammar.html>. The error
/// messages match AWS's where an equivalent exists.
#[test]
fn invalid_identity_policies_are_rejected() {
    let base_fields = r#""Effect": "Allow", "Action": "s3:*", "Resource": "*""#;
    let statement_with_condition =
        |condition_json: &str| format!(r#"{{{base_fields}, "Condition": {condition_json}}}"#);
    let cases = [
        ("{".to_owned(), "Syntax errors in policy."),
        ("[]".to_owned(), "Syntax errors in policy."),
        (
            format!("{} x", policy_document(&format!("{{{base_fields}}}"))),
            "Syntax errors in policy.",
        ),
        (
            r#"{"Version": "2012-10-17"}"#.to_owned(),
            "Missing required field Statement",
        ),
        (
            format!(r#"{{"Version": "2013-01-01", "Statement": {{{base_fields}}}}}"#),
            "Policy document must be version 2012-10-17 or greater.",
        ),
        (
            format!(r#"{{"Id": "x", "Statement": {{{base_fields}}}}}"#),
            "Unknown field Id",
        ),
        (
            format!(r#"{{"Statements": {{{base_fields}}}}}"#),
            "Unknown field Statements",
        ),
        (policy_document(""), "Statement is empty!"),
        (policy_document("1"), "Syntax errors in policy."),
        (
            policy_document(&format!(r#"{{{base_fields}, "Effekt": "Allow"}}"#)),
            "Unknown field Effekt (at Statement[1])",
        ),
        (
            policy_document(&format!(r#"{{{base_fields}, "Effect": "Deny"}}"#)),
            "duplicate field \"Effect\"",
        ),
        (
            policy_document(r#"{"Effect": "allow", "Action": "s3:*", "Resource": "*"}"#),
            "(at Statement[1].Effect)",
        ),
        (
            policy_document(r#"{"Action": "s3:*", "Resource": "*"}"#),
            "Missing required field Effect",
        ),
        (
            policy_document(r#"{"Effect": "Allow", "Resource": "*"}"#),
            "Policy statement must contain actions.",
        ),
        (
            policy_document(r#"{"Effect": "Allow", "Action": [], "Resource": "*"}"#),
            "Policy statement must contain actions.",
        ),
        (
            policy_document(r#"{"Effect": "Allow", "Action": "s3:*"}"#),
            "Policy statement must contain resources.",
        ),
        (
            policy_document(r#"{"Effect": "Allow", "Action": "GetObject", "Resource": "*"}"#),
            "Actions/Conditions must be prefaced by a vendor, e.g., iam, sdb, ec2, etc.",
        ),
        (
            policy_document(r#"{"Effect": "Allow", "Action": "s3:a:b", "Resource": "*"}"#),
            "Actions/Condition can contain only one colon.",
        ),
        (
            policy_document(r#"{"Effect": "Allow", "Action": 1, "Resource": "*"}"#),
            "Syntax errors in policy.",
        ),
        (
            policy_document(r#"{"Effect": "Allow", "Action": "s3:*", "Resource": "data/*"}"#),
            "Resource data/* must be in ARN format or \"*\".",
        ),
        (
            policy_document(
                r#"{"Effect": "Allow", "Action": "s3:*", "Resource": ["*", "arn:aws:s3"]}"#,
            ),
            "(at Statement[1].Resource)",
        ),
        (
            policy_document(
                r#"{"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::a/${aws:username"}"#,
            ),
            "Invalid policy variable",
        ),
        (
            policy_document(
                r#"{"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3::${aws:userid}:a"}"#,
            ),
            "must be in ARN format",
        ),
        (
            policy_document(&format!(r#"{{{base_fields}, "NotAction": "s3:*"}}"#)),
            "Action and NotAction are mutually exclusive",
        ),
        (
            policy_document(&format!(r#"{{{base_fields}, "Principal": "*"}}"#)),
            "Policy document should not specify a principal.",
        ),
        (
            policy_document(&format!(r#"{{{base_fields}, "Sid": "a b"}}"#)),
            "Statement IDs (SID) must be alpha-numeric.",
        ),
        (
            policy_document(&format!(
                r#"{{{base_fields}, "Sid": "a"}}, {{{base_fields}, "Sid": "a"}}"#
            )),
            "Statement IDs (SID) in a single policy must be unique. (at Statement[2])",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"StringEqual": {"a:b": "c"}}"#,
            )),
            "Invalid Condition type : StringEqual (at Statement[1].Condition.StringEqual.a:b)",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"NullIfExists": {"a:b": "true"}}"#,
            )),
            "Invalid Condition type : NullIfExists",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"ForSomeValues:Bool": {"a:b": "true"}}"#,
            )),
            "Invalid Condition type : ForSomeValues:Bool",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"StringEquals": {"prefix": "c"}}"#,
            )),
            "must be prefaced by a vendor",
        ),
        (
            policy_document(&statement_with_condition(r#"{"StringEquals": "c"}"#)),
            "Syntax errors in policy.",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"StringEquals": {"a:b": []}}"#,
            )),
            "Syntax errors in policy.",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"StringEquals": {"a:b": null}}"#,
            )),
            "Syntax errors in policy.",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"IpAddress": {"aws:SourceIp": "10.0.0.0/33"}}"#,
            )),
            "\"10.0.0.0/33\" is not an IP address or CIDR range",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"DateLessThan": {"aws:CurrentTime": "soon"}}"#,
            )),
            "\"soon\" is not a date",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"NumericEquals": {"s3:max-keys": "1e3"}}"#,
            )),
            "\"1e3\" is not a number",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"Bool": {"aws:SecureTransport": "yes"}}"#,
            )),
            "\"yes\" is not a boolean",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"BinaryEquals": {"a:b": "%"}}"#,
            )),
            "\"%\" is not base64",
        ),
        (
            policy_document(&statement_with_condition(
                r#"{"ArnLike": {"aws:SourceArn": "x"}}"#,
            )),
            "\"x\" is not an ARN",
        ),
        (
            policy_document(&statement_with_condition(&"[".repeat(200))),
            "nesting is too deep",
        ),
        (
            policy_document(&format!(
                r#"{{{base_fields}, "Sid": "{}"}}"#,
                "a".repeat(20 << 10)
            )),
            "Policy exceeds the maximum allowed document size.",
        ),
        (
            policy_document(&statement_with_condition(&format!(
                r#"{{"StringLike": {{"a:b": "{}"}}}}"#,
                "?".repeat(200)
            ))),
            "at most 128 wildcards",
        ),
    ];
    for (policy_json, expected_message) in cases {
        let actual_message = error_message(Policy::parse_identity(&policy_json));
        assert!(
            actual_message.contains(expected_message),
            "got error: {actual_message}\n  expected: {expected_message}\n  policy: {policy_json}"
        );
    }
}

#[test]
fn invalid_bucket_policies_are_rejected() {
    let build_policy_json = |principal_element: &str, resource_json: &str| {
        policy_document(&format!(
            r#"{{"Effect": "Allow", {principal_element} "Action": "s3:GetObject", "Resource": {resource_json}}}"#
        ))
    };
    let wildcard_principal = r#""Principal": "*","#;
    let object_resource = r#""arn:aws:s3:::data/*""#;
    let cases = [
        (
            build_policy_json("", object_resource),
            "Missing required field Principal",
        ),
        (
            build_policy_json(r#""Principal": "alice","#, object_resource),
            "Invalid principal in policy",
        ),
        (
            build_policy_json(r#""Principal": {"AWS": "alice"},"#, object_resource),
            "Invalid principal in policy: \"AWS\":\"alice\" (at Statement[1].Principal)",
        ),
        (
            build_policy_json(r#""Principal": {"AWS": []},"#, object_resource),
            "Invalid principal in policy",
        ),
        (
            build_policy_json(
                r#""Principal": {"AWS": "arn:aws:iam::000000000000:user/*"},"#,
                object_resource,
            ),
            "Invalid principal in policy",
        ),
        (
            build_policy_json(
                r#""Principal": {"AWS": "arn:aws:iam::000000000000:group/a"},"#,
                object_resource,
            ),
            "Invalid principal in policy",
        ),
        (
            build_policy_json(
                r#""Principal": {"AWS": "arn:aws:sts::000000000000:assumed-role/a"},"#,
                object_resource,
            ),
            "Invalid principal in policy",
        ),
        (
            build_policy_json(r#""Principal": {"Users": "a"},"#, object_resource),
            "Invalid principal in policy",
        ),
        (
            build_policy_json(
                r#""NotPrincipal": {"AWS": "000000000000"},"#,
                object_resource,
            ),
            "NotPrincipal must be used with \"Effect\":\"Deny\"",
        ),
        (
            build_policy_json(wildcard_principal, r#""*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(wildcard_principal, r#""arn:aws:s3:::other/*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(wildcard_principal, r#""arn:aws:s3:::data*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(wildcard_principal, r#""arn:aws:s3:::data-2/*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(wildcard_principal, r#""arn:*:s3:::data/*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(
                wildcard_principal,
                r#"["arn:aws:s3:::data/*", "arn:aws:s3:::dat?/a"]"#,
            ),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(wildcard_principal, r#""arn:aws:s3:::data""#),
            "Action does not apply to any resource(s) in statement (at statement 1)",
        ),
        (
            build_policy_json(wildcard_principal, object_resource)
                .replace("s3:GetObject", "s3:ListBucket"),
            "Action does not apply to any resource(s) in statement",
        ),
        (
            build_policy_json(wildcard_principal, object_resource)
                .replace("s3:GetObject", "s3:GetObjekt"),
            "Policy has invalid action",
        ),
        (
            build_policy_json(wildcard_principal, object_resource)
                .replace("s3:GetObject", "iam:GetUser"),
            "Policy has invalid action",
        ),
    ];
    for (policy_json, expected_message) in cases {
        let actual_message = error_message(Policy::parse_bucket(&policy_json, "data"));
        assert!(
            actual_message.contains(expected_message),
            "got error: {actual_message}\n  expected: {expected_message}\n  policy: {policy_json}"
        );
    }
    let valid_policy_json = build_policy_json(
        wildcard_principal,
        r#"["arn:aws:s3:::data", "arn:aws:s3:::data/*", "arn:aws:s3:::data/${aws:username}/?"]"#,
    );
    assert_eq!(
        error_message(Policy::parse_bucket(&valid_policy_json, "data")),
        "no error"
    );
    assert_eq!(
        error_message(Policy::parse_resource(&valid_policy_json)),
        "no error"
    );
    for action_pattern in ["*", "s3:*", "s3:Get*", "s3:getobject"] {
        let policy_json = build_policy_json(wildcard_principal, object_resource)
            .replace("s3:GetObject", action_pattern);
        assert_eq!(
            error_message(Policy::parse_bucket(&policy_json, "data")),
            "no error",
            "{action_pattern}"
        );
    }
}

#[test]
fn invalid_trust_policies_are_rejected() {
    let valid_statement = r#"{"Effect": "Allow", "Principal": {"AWS": "000000000000"}, "Action": ["sts:AssumeRole", "sts:TagSession"]}"#;
    assert_eq!(
        error_message(Policy::parse_trust(&policy_document(valid_statement))),
        "no error"
    );
    assert_eq!(
        error_message(Policy::parse_resource(&policy_document(valid_statement))),
        "no error"
    );
    for (original_text, replacement, expected_message) in [
        (
            "\"sts:TagSession\"",
            "\"s3:GetObject\"",
            "AssumeRole policy may only specify STS AssumeRole actions.",
        ),
        (
            "\"Action\"",
            "\"Resource\": \"*\", \"Action\"",
            "Has prohibited field Resource",
        ),
        ("\"Principal\"", "\"NotPrincipal\"", "NotPrincipal"),
        (
            "\"Principal\": {\"AWS\": \"000000000000\"},",
            "",
            "Missing required field Principal",
        ),
    ] {
        let actual_message = error_message(Policy::parse_trust(&policy_document(
            &valid_statement.replace(original_text, replacement),
        )));
        assert!(
            actual_message.contains(expected_message),
            "got error: {actual_message}\n  expected: {expected_message}"
        );
    }
}

/// A single statement or value is equivalent to a list of one.
#[test]
fn single_values_equal_one_element_lists() {
    let scalar_form = r#"{"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}, "Version": "2008-10-17"}"#;
    let list_form = r#"{"Version": "2008-10-17", "Statement": [{"Resource": ["*"], "Action": ["s3:*"], "Effect": "Allow"}]}"#;
    assert_eq!(
        Policy::parse_identity(scalar_form),
        Policy::parse_identity(list_form)
    );
    assert!(Policy::parse_identity(scalar_form).is_ok());
    assert_eq!(
        tenfour_access::policy::limits::count_non_whitespace_chars(" {\n\t\"a\": 1 }"),
        7
    );
}
