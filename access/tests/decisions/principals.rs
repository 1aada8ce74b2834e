//! Tests that the principals named in a policy are bound to their unique ids when the policy is
//! stored. Also tests that the policy linter reports statements that have no effect.

use crate::scenario::policy_document;
use std::collections::BTreeMap;
use tenfour_access::directory::PolicyHolder;
use tenfour_access::{
    ApplicablePolicies, ConditionContext, Directory, NamedPolicy, Policy, Request,
    authorize_request,
};

const IAM_ARN_PREFIX: &str = "arn:aws:iam::000000000000";

/// Builds an IAM directory with one user and the role `Reader`. `name`, `path` and `id` describe
/// the user. The role's unique id is derived from `id`.
fn directory_with_user(name: &str, path: &str, id: &str) -> Directory {
    let entity_json = |name: &str, path: &str, id: &str| {
        format!(r#"{{"entity": {{"name": "{name}", "path": "{path}", "id": "{id}"}}}}"#)
    };
    let documents = BTreeMap::from([
        (
            format!("user/{}", name.to_lowercase()),
            entity_json(name, path, id),
        ),
        (
            "role/reader".to_owned(),
            entity_json("Reader", "/jobs/", &format!("AROA{id}")),
        ),
    ]);
    Directory::load(std::iter::empty(), &documents)
}

fn deny_policy(principal_json: &str) -> String {
    policy_document(&format!(
        r#"{{"Effect": "Deny", "Principal": {principal_json}, "Action": "s3:*", "Resource": "arn:aws:s3:::data/*"}}"#
    ))
}

fn deny_policy_for_arn(arn: &str) -> String {
    deny_policy(&format!(r#"{{"AWS": "{arn}"}}"#))
}

fn is_denied(policy: &Policy, directory: &Directory, requester: PolicyHolder<'_>) -> bool {
    let named_policy = NamedPolicy {
        name: "the policy".to_owned(),
        policy: policy.clone(),
    };
    let applicable_policies = ApplicablePolicies {
        resource_policy: Some(&named_policy),
        is_bucket_owner: true,
        ..ApplicablePolicies::default()
    };
    let principal = &directory.identity_for_holder(requester).unwrap().principal;
    let request = Request {
        principal,
        action: "s3:GetObject",
        resource: "arn:aws:s3:::data/a",
        context: &ConditionContext::default(),
    };
    !authorize_request(&applicable_policies, &request).is_allowed
}

#[test]
fn principal_arn_must_match_exactly() {
    let directory = directory_with_user("Alice", "/staff/", "1");
    let is_valid = |policy_json: &str| {
        directory
            .bind_bucket_policy_principals(&Policy::parse_resource(policy_json).unwrap())
            .is_ok()
    };
    for (arn, expected_valid) in [
        ("arn:aws:iam::000000000000:user/staff/Alice", true),
        ("arn:aws:iam::000000000000:role/jobs/Reader", true),
        ("arn:aws:sts::000000000000:assumed-role/Reader/job", true),
        ("arn:aws:sts::000000000000:federated-user/guest", true),
        ("arn:aws:iam::000000000000:user/Alice", false),
        ("arn:aws:iam::000000000000:user/staff/alice", false),
        ("arn:aws:iam::000000000000:role/Reader", false),
        ("arn:aws:sts::000000000000:assumed-role/reader/job", false),
        ("arn:aws:sts::000000000000:federated-user/a/guest", false),
        ("arn:aws-cn:iam::000000000000:user/staff/Alice", false),
        ("arn:aws:iam::111122223333:user/staff/Alice", false),
    ] {
        assert_eq!(is_valid(&deny_policy_for_arn(arn)), expected_valid, "{arn}");
    }
    assert!(!is_valid(&deny_policy(r#"{"CanonicalUser": "nobody"}"#)));
}

#[test]
fn bound_policy_follows_renamed_user_but_not_recreated_user() {
    let original_directory = directory_with_user("Alice", "/", "1");
    let renamed_directory = directory_with_user("Carol", "/hr/", "1");
    let recreated_directory = directory_with_user("Alice", "/", "2");
    let policy_json = deny_policy_for_arn(&format!("{IAM_ARN_PREFIX}:user/Alice"));
    let policy = Policy::parse_resource(&policy_json).unwrap();
    let principal_ids = original_directory.bind_principals(&policy).unwrap();
    let policy = policy.with_principal_ids(&principal_ids);
    assert!(
        is_denied(&policy, &original_directory, PolicyHolder::User("Alice"))
            && !is_denied(&policy, &original_directory, PolicyHolder::Role("Reader"))
    );
    assert!(is_denied(
        &policy,
        &renamed_directory,
        PolicyHolder::User("Carol")
    ));
    assert!(!is_denied(
        &policy,
        &recreated_directory,
        PolicyHolder::User("Alice")
    ));
    assert_eq!(
        original_directory.render_with_current_principals(&policy_json, &principal_ids),
        policy_json
    );
    assert!(
        renamed_directory
            .render_with_current_principals(&policy_json, &principal_ids)
            .contains(":user/hr/Carol")
    );
    assert!(
        !recreated_directory
            .render_with_current_principals(&policy_json, &principal_ids)
            .contains("Alice")
    );
    assert_eq!(
        [&renamed_directory, &recreated_directory]
            .map(|directory| directory.lint_policy(Ok(policy.clone())).len()),
        [0, 1]
    );

    for arn in [
        "arn:aws:iam::000000000000:role/jobs/Reader",
        "arn:aws:sts::000000000000:assumed-role/Reader/session",
    ] {
        let policy = Policy::parse_resource(&deny_policy_for_arn(arn)).unwrap();
        let policy = policy
            .clone()
            .with_principal_ids(&original_directory.bind_principals(&policy).unwrap());
        assert!(
            is_denied(&policy, &original_directory, PolicyHolder::Role("Reader")),
            "{arn}"
        );
        assert!(
            !is_denied(&policy, &recreated_directory, PolicyHolder::Role("Reader")),
            "{arn}"
        );
    }
}

#[test]
fn ineffective_statements_are_reported() {
    let directory = directory_with_user("Alice", "/staff/", "1");
    for (principal_json, expected_finding_count) in [
        (
            r#"{"AWS": "arn:aws:iam::000000000000:user/staff/Alice"}"#,
            0,
        ),
        (r#"{"Service": "logging.s3.amazonaws.com"}"#, 0),
        (
            r#"{"AWS": ["arn:aws:iam::000000000000:user/Alice", "111122223333"]}"#,
            2,
        ),
        (r#"{"Service": "cloudtrail.amazonaws.com"}"#, 1),
        (r#"{"Federated": "id.example"}"#, 1),
    ] {
        assert_eq!(
            directory
                .lint_policy(Policy::parse_resource(&deny_policy(principal_json)))
                .len(),
            expected_finding_count,
            "{principal_json}"
        );
    }
    for (action, condition_json, expected_finding_count) in [
        ("s3:*", r#"{"Bool": {"aws:ViaAWSService": "false"}}"#, 0),
        (
            "s3:*",
            r#"{"StringNotEquals": {"aws:SourceVpce": "vpce-1"}}"#,
            0,
        ),
        (
            "*",
            r#"{"StringEquals": {"aws:ResourceTag/team": "a", "iam:PolicyARN": "b"}}"#,
            0,
        ),
        ("s3:ListAllMyBuckets", "{}", 0),
        (
            "s3:*",
            r#"{"StringEquals": {"aws:SourceVpce": "vpce-1"}}"#,
            1,
        ),
        (
            "*",
            r#"{"IpAddress": {"aws:SourceAddress": "10.0.0.0/8"}}"#,
            1,
        ),
        (
            "s3:*",
            r#"{"StringEquals": {"aws:ResourceTag/team": "a"}}"#,
            1,
        ),
        (
            "s3:DeleteObject",
            r#"{"Null": {"s3:ExistingObjectTag/keep": "false"}}"#,
            1,
        ),
        ("s3:GetObjekt", "{}", 1),
    ] {
        let policy_json = policy_document(&format!(
            r#"{{"Effect": "Deny", "Action": "{action}", "Resource": "*", "Condition": {condition_json}}}"#
        ));
        assert_eq!(
            directory
                .lint_policy(Policy::parse_identity(&policy_json))
                .len(),
            expected_finding_count,
            "{action} {condition_json}"
        );
    }
}
