//! Tests of policy validation and its error messages.

use crate::scenario::document;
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
            format!("{} x", document(&format!("{{{base_fields}}}"))),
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
        (document(""), "Statement is empty!"),
        (document("1"), "Syntax errors in policy."),
        (
            document(&format!(r#"{{{base_fields}, "Effekt": "Allow"}}"#)),
            "Unknown field Effekt (at Statement[1])",
        ),
        (
            document(&format!(r#"{{{base_fields}, "Effect": "Deny"}}"#)),
            "duplicate field \"Effect\"",
        ),
        (
            document(r#"{"Effect": "allow", "Action": "s3:*", "Resource": "*"}"#),
            "(at Statement[1].Effect)",
        ),
        (
            document(r#"{"Action": "s3:*", "Resource": "*"}"#),
            "Missing required field Effect",
        ),
        (
            document(r#"{"Effect": "Allow", "Resource": "*"}"#),
            "Policy statement must contain actions.",
        ),
        (
            document(r#"{"Effect": "Allow", "Action": [], "Resource": "*"}"#),
            "Policy statement must contain actions.",
        ),
        (
            document(r#"{"Effect": "Allow", "Action": "s3:*"}"#),
            "Policy statement must contain resources.",
        ),
        (
            document(r#"{"Effect": "Allow", "Action": "GetObject", "Resource": "*"}"#),
            "Actions/Conditions must be prefaced by a vendor, e.g., iam, sdb, ec2, etc.",
        ),
        (
            document(r#"{"Effect": "Allow", "Action": "s3:a:b", "Resource": "*"}"#),
            "Actions/Condition can contain only one colon.",
        ),
        (
            document(r#"{"Effect": "Allow", "Action": 1, "Resource": "*"}"#),
            "Syntax errors in policy.",
        ),
        (
            document(r#"{"Effect": "Allow", "Action": "s3:*", "Resource": "data/*"}"#),
            "Resource data/* must be in ARN format or \"*\".",
        ),
        (
            document(r#"{"Effect": "Allow", "Action": "s3:*", "Resource": ["*", "arn:aws:s3"]}"#),
            "(at Statement[1].Resource)",
        ),
        (
            document(
                r#"{"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::a/${aws:username"}"#,
            ),
            "Invalid policy variable",
        ),
        (
            document(
                r#"{"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3::${aws:userid}:a"}"#,
            ),
            "must be in ARN format",
        ),
        (
            document(&format!(r#"{{{base_fields}, "NotAction": "s3:*"}}"#)),
            "Action and NotAction are mutually exclusive",
        ),
        (
            document(&format!(r#"{{{base_fields}, "Principal": "*"}}"#)),
            "Policy document should not specify a principal.",
        ),
        (
            document(&format!(r#"{{{base_fields}, "Sid": "a b"}}"#)),
            "Statement IDs (SID) must be alpha-numeric.",
        ),
        (
            document(&format!(
                r#"{{{base_fields}, "Sid": "a"}}, {{{base_fields}, "Sid": "a"}}"#
            )),
            "Statement IDs (SID) in a single policy must be unique. (at Statement[2])",
        ),
        (
            document(&statement_with_condition(
                r#"{"StringEqual": {"a:b": "c"}}"#,
            )),
            "Invalid Condition type : StringEqual (at Statement[1].Condition.StringEqual.a:b)",
        ),
        (
            document(&statement_with_condition(
                r#"{"NullIfExists": {"a:b": "true"}}"#,
            )),
            "Invalid Condition type : NullIfExists",
        ),
        (
            document(&statement_with_condition(
                r#"{"ForSomeValues:Bool": {"a:b": "true"}}"#,
            )),
            "Invalid Condition type : ForSomeValues:Bool",
        ),
        (
            document(&statement_with_condition(
                r#"{"StringEquals": {"prefix": "c"}}"#,
            )),
            "must be prefaced by a vendor",
        ),
        (
            document(&statement_with_condition(r#"{"StringEquals": "c"}"#)),
            "Syntax errors in policy.",
        ),
        (
            document(&statement_with_condition(
                r#"{"StringEquals": {"a:b": []}}"#,
            )),
            "Syntax errors in policy.",
        ),
        (
            document(&statement_with_condition(
                r#"{"StringEquals": {"a:b": null}}"#,
            )),
            "Syntax errors in policy.",
        ),
        (
            document(&statement_with_condition(
                r#"{"IpAddress": {"aws:SourceIp": "10.0.0.0/33"}}"#,
            )),
            "\"10.0.0.0/33\" is not an IP address or CIDR range",
        ),
        (
            document(&statement_with_condition(
                r#"{"DateLessThan": {"aws:CurrentTime": "soon"}}"#,
            )),
            "\"soon\" is not a date",
        ),
        (
            document(&statement_with_condition(
                r#"{"NumericEquals": {"s3:max-keys": "1e3"}}"#,
            )),
            "\"1e3\" is not a number",
        ),
        (
            document(&statement_with_condition(
                r#"{"Bool": {"aws:SecureTransport": "yes"}}"#,
            )),
            "\"yes\" is not a boolean",
        ),
        (
            document(&statement_with_condition(
                r#"{"BinaryEquals": {"a:b": "%"}}"#,
            )),
            "\"%\" is not base64",
        ),
        (
            document(&statement_with_condition(
                r#"{"ArnLike": {"aws:SourceArn": "x"}}"#,
            )),
            "\"x\" is not an ARN",
        ),
        (
            document(&statement_with_condition(&"[".repeat(200))),
            "nesting is too deep",
        ),
        (
            document(&format!(
                r#"{{{base_fields}, "Sid": "{}"}}"#,
                "a".repeat(20 << 10)
            )),
            "Policy exceeds the maximum allowed document size.",
        ),
        (
            document(&statement_with_condition(&format!(
                r#"{{"StringLike": {{"a:b": "{}"}}}}"#,
                "?".repeat(200)
            ))),
            "at most 128 wildcards",
        ),
    ];
    for (policy_json, expected_message) in cases {
        let error = error_message(Policy::parse_identity(&policy_json));
        assert!(
            error.contains(expected_message),
            "got error: {error}\n  expected: {expected_message}\n  policy: {policy_json}"
        );
    }
}

#[test]
fn invalid_bucket_policies_are_rejected() {
    let build_policy_json = |principal_element: &str, resource_json: &str| {
        document(&format!(
            r#"{{"Effect": "Allow", {principal_element} "Action": "s3:GetObject", "Resource": {resource_json}}}"#
        ))
    };
    let (any_principal, object_resource) = (r#""Principal": "*","#, r#""arn:aws:s3:::data/*""#);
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
            build_policy_json(any_principal, r#""*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(any_principal, r#""arn:aws:s3:::other/*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(any_principal, r#""arn:aws:s3:::data*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(any_principal, r#""arn:aws:s3:::data-2/*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(any_principal, r#""arn:*:s3:::data/*""#),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(
                any_principal,
                r#"["arn:aws:s3:::data/*", "arn:aws:s3:::dat?/a"]"#,
            ),
            "Policy has invalid resource",
        ),
        (
            build_policy_json(any_principal, r#""arn:aws:s3:::data""#),
            "Action does not apply to any resource(s) in statement (at statement 1)",
        ),
        (
            build_policy_json(any_principal, object_resource)
                .replace("s3:GetObject", "s3:ListBucket"),
            "Action does not apply to any resource(s) in statement",
        ),
        (
            build_policy_json(any_principal, object_resource)
                .replace("s3:GetObject", "s3:GetObjekt"),
            "Policy has invalid action",
        ),
        (
            build_policy_json(any_principal, object_resource)
                .replace("s3:GetObject", "iam:GetUser"),
            "Policy has invalid action",
        ),
    ];
    for (policy_json, expected_message) in cases {
        let error = error_message(Policy::parse_bucket(&policy_json, "data"));
        assert!(
            error.contains(expected_message),
            "got error: {error}\n  expected: {expected_message}\n  policy: {policy_json}"
        );
    }
    let valid_policy = build_policy_json(
        any_principal,
        r#"["arn:aws:s3:::data", "arn:aws:s3:::data/*", "arn:aws:s3:::data/${aws:username}/?"]"#,
    );
    assert_eq!(
        error_message(Policy::parse_bucket(&valid_policy, "data")),
        "no error"
    );
    assert_eq!(
        error_message(Policy::parse_resource(&valid_policy)),
        "no error"
    );
    for action_pattern in ["*", "s3:*", "s3:Get*", "s3:getobject"] {
        let policy_json = build_policy_json(any_principal, object_resource)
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
        error_message(Policy::parse_trust(&document(valid_statement))),
        "no error"
    );
    assert_eq!(
        error_message(Policy::parse_resource(&document(valid_statement))),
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
        let error = error_message(Policy::parse_trust(&document(
            &valid_statement.replace(original_text, replacement),
        )));
        assert!(
            error.contains(expected_message),
            "got error: {error}\n  expected: {expected_message}"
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
