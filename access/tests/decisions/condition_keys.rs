//! Checks tenfour's table of condition keys against AWS's documentation. Also tests the policy
//! validation that uses the table.

use crate::scenario::{Scenario, context, policy_document, user};
use tenfour_access::condition_keys::{
    KeyAvailability, applies_to_action, availability_of_key, with_dependent_actions,
};
use tenfour_access::{Policy, Principal};

/// Condition keys that AWS documents for actions that tenfour supports, but that tenfour never
/// supplies. They belong to features that tenfour lacks.
const UNSUPPORTED_KEYS: [&str; 14] = [
    "aws:ResourceTag/team",
    "s3:AccessGrantsInstanceArn",
    "s3:AccessPointNetworkOrigin",
    "s3:AccessPointTag/team",
    "s3:BucketTag/team",
    "s3:DataAccessPointAccount",
    "s3:DataAccessPointArn",
    "s3:InventoryAccessibleOptionalFields",
    "s3:isReplicationPauseRequest",
    "s3:object-lock-event-hold",
    "s3:object-lock-event-hold-duration-days",
    "s3:x-amz-bucket-namespace",
    "s3:x-amz-object-annotation-directive",
    "s3:x-amz-object-if-match",
];

#[test]
fn documented_keys_are_available_for_their_actions() {
    let lines: Vec<&str> = include_str!("amazon_condition_keys.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert!(lines.len() > 100);
    for line in lines {
        let mut columns = line.split(' ');
        let condition_key = columns.next().unwrap();
        let key_availability = availability_of_key(condition_key)
            .unwrap_or_else(|| panic!("{condition_key} is unknown"));
        for action in columns {
            let is_supplied = match key_availability {
                KeyAvailability::AnyAction => true,
                KeyAvailability::OnlyActions(actions) => with_dependent_actions(actions)
                    .any(|supplying_action| supplying_action[3..] == *action),
                KeyAvailability::UnsupportedFeature | KeyAvailability::BucketTag => false,
            };
            assert_eq!(
                is_supplied,
                !UNSUPPORTED_KEYS.contains(&condition_key),
                "{condition_key} for {action}"
            );
        }
    }
}

#[test]
fn condition_keys_apply_only_to_actions_that_use_them() {
    assert!(
        applies_to_action("s3:x-amz-acl", "s3:PutObject")
            && applies_to_action("aws:referer", "s3:GetObject")
    );
    for key in [
        "s3:x-amz-server-side-encryption-aws-kms-key-id",
        "s3:prefix",
        "s3:requestobjecttag/a",
        "s3:versionid",
    ] {
        assert!(!applies_to_action(key, "s3:GetObject"), "{key}");
    }
}

fn bucket_policy(effect: &str, action: &str, condition_json: &str) -> Policy {
    let statement_json = format!(
        r#"{{"Effect": "{effect}", "Principal": "*", "Action": "{action}", "Resource": "arn:aws:s3:::data/*", "Condition": {condition_json}}}"#
    );
    Policy::parse_bucket(&policy_document(&statement_json), "data").unwrap()
}

#[test]
fn bucket_policy_rejects_unknown_or_inapplicable_keys() {
    for (action, condition_key, is_valid) in [
        ("s3:GetObject", "AWS:SOURCEVPCE", true),
        ("s3:GetObject", "aws:PrincipalTag/team", true),
        ("s3:GetObject", "id.example:8443/realm/:sub", true),
        ("s3:*", "s3:ExistingObjectTag/class", true),
        ("s3:PutObjectTagging", "s3:x-amz-acl", true),
        ("s3:GetObject", "aws:SourceIpp", false),
        ("s3:GetObject", "aws:PrincipalTag", false),
        ("s3:GetObject", "s3:sub", false),
        ("s3:GetObject", "id.example:groups", false),
        ("s3:GetObject", "aws:ResourceTag/team", false),
        ("s3:GetObject", "s3:prefix", false),
        ("s3:DeleteObject", "s3:ExistingObjectTag/class", false),
    ] {
        let policy = bucket_policy(
            "Deny",
            action,
            &format!(r#"{{"StringEquals": {{"{condition_key}": "a"}}}}"#),
        );
        assert_eq!(
            policy.check_bucket_conditions().is_ok(),
            is_valid,
            "{action} {condition_key}"
        );
    }
}

#[test]
fn policy_stays_public_if_anonymous_caller_can_satisfy_its_condition() {
    for (condition_json, is_public) in [
        (
            r#"{"StringEquals": {"s3:x-amz-server-side-encryption-aws-kms-key-id": "default"}}"#,
            true,
        ),
        (
            r#"{"StringEquals": {"aws:userid": ["AIDAalice", "anonymous"]}}"#,
            true,
        ),
        (
            r#"{"StringEqualsIgnoreCase": {"aws:PrincipalAccount": "ANONYMOUS"}}"#,
            true,
        ),
        (r#"{"StringEquals": {"aws:userid": "AIDAalice"}}"#, false),
        (
            r#"{"StringEquals": {"aws:PrincipalAccount": "000000000000"}}"#,
            false,
        ),
    ] {
        assert_eq!(
            bucket_policy("Allow", "s3:*", condition_json).is_public(),
            is_public,
            "{condition_json}"
        );
    }
}

#[test]
fn oidc_provider_name_may_have_trailing_slash() {
    let provider_arn = "arn:aws:iam::000000000000:oidc-provider/id.example";
    for trailing_slash in ["", "/"] {
        let trust_policy = format!(
            r#"{{"Effect": "Allow", "Principal": {{"Federated": "{provider_arn}{trailing_slash}"}}, "Action": "sts:AssumeRoleWithWebIdentity",
                "Condition": {{"StringNotEquals": {{"id.example{trailing_slash}:sub": "mallory"}}}}}}"#
        );
        let may_assume = |subject| {
            let principal = Principal::web_identity(provider_arn, subject);
            let claims = context(&[("id.example:sub", subject)]);
            let scenario = Scenario {
                resource_policy: &trust_policy,
                ..Scenario::default()
            };
            scenario
                .decide(
                    &principal,
                    "sts:AssumeRoleWithWebIdentity",
                    "arn:aws:iam::000000000000:role/r",
                    &claims,
                )
                .is_allowed
        };
        assert!(
            may_assume("alice") && !may_assume("mallory"),
            "{trailing_slash:?}"
        );
        let home_dir_policy = format!(
            r#"{{"Effect": "Allow", "Action": "*", "Resource": "arn:aws:s3:::data/${{id.example{trailing_slash}:sub}}"}}"#
        );
        let claims = context(&[("id.example:sub", "a")]);
        let scenario = Scenario {
            identity_policy: &home_dir_policy,
            ..Scenario::default()
        };
        assert!(
            scenario
                .decide(
                    &user("alice"),
                    "s3:GetObject",
                    "arn:aws:s3:::data/a",
                    &claims
                )
                .is_allowed
        );
    }
}
