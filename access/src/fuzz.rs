//! The fuzz target for policy parsing and evaluation. A unit test runs it on the inputs in
//! `fuzz/corpus`.

use crate::{
    ApplicablePolicies, ConditionContext, NamedPolicy, Policy, Principal, PrincipalKind, Request,
    authorize_request,
};
use std::sync::Arc;

/// Parses `bytes` as a policy and evaluates it. Returns whether the policy is valid.
///
/// Checks these invariants:
/// - Parsing and evaluation are deterministic and never panic.
/// - An explicit deny overrides bucket ownership and ACL grants.
/// - Using a policy as its own permissions boundary does not change the decision.
pub fn policy(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let identity_parse_result = Policy::parse_identity(text);
    let resource_parse_result = Policy::parse_resource(text);
    assert!(
        identity_parse_result.is_err() || resource_parse_result.is_err(),
        "a policy cannot be both an identity and a resource policy"
    );
    let bucket_parse_result = Policy::parse_bucket(text, "data");
    assert!(
        bucket_parse_result.is_err() || bucket_parse_result == resource_parse_result,
        "the extra checks on bucket policies must not change the parsed policy"
    );
    let is_valid_policy = identity_parse_result.is_ok() || resource_parse_result.is_ok();
    for principal in [anonymous_principal(), user_principal()] {
        for action in ["s3:GetObject", "sts:AssumeRole"] {
            check_decision_invariants(
                identity_parse_result.as_ref().ok(),
                resource_parse_result.as_ref().ok(),
                &principal,
                action,
            );
        }
    }
    is_valid_policy
}

fn anonymous_principal() -> Principal {
    Principal::anonymous()
}

fn user_principal() -> Principal {
    let to_owned = |text: &str| text.to_owned();
    Principal {
        kind: PrincipalKind::User,
        arn: to_owned("arn:aws:iam::000000000000:user/alice"),
        role_arn: None,
        issuer: None,
        id: to_owned("AIDAALICE"),
        user_name: Some(to_owned("alice")),
        canonical_id: Some(to_owned("alice")),
    }
}

fn check_decision_invariants(
    identity_policy: Option<&Policy>,
    resource_policy: Option<&Policy>,
    principal: &Principal,
    action: &str,
) {
    let mut context = ConditionContext::default();
    let context_entries = [
        ("aws:SourceIp", "10.0.0.1"),
        ("s3:prefix", "home/alice/"),
        ("aws:TagKeys", "a"),
        ("aws:TagKeys", ""),
    ];
    for (key, value) in context_entries {
        context.add(key, value);
    }
    let to_named_policy = |policy: &Policy| {
        Arc::new(NamedPolicy {
            name: "the policy".to_owned(),
            policy: policy.clone(),
        })
    };
    let identity_policy = identity_policy.map(to_named_policy);
    let resource_policy = resource_policy.map(to_named_policy);
    let identity_policies: Vec<Arc<NamedPolicy>> = identity_policy.into_iter().collect();
    let applicable_policies = ApplicablePolicies {
        identity_policies: &identity_policies,
        resource_policy: resource_policy.as_deref(),
        ..ApplicablePolicies::default()
    };
    let request = Request {
        principal,
        action,
        resource: "arn:aws:s3:::data/home/alice/a",
        context: &context,
    };
    let decision = authorize_request(&applicable_policies, &request);
    assert_eq!(authorize_request(&applicable_policies, &request), decision);
    let uppercase_action = action.to_uppercase();
    assert_eq!(
        authorize_request(
            &applicable_policies,
            &Request {
                action: &uppercase_action,
                ..request
            }
        ),
        decision,
        "actions must be case-insensitive"
    );
    let is_explicit_deny = decision.reason.starts_with("statement ") && !decision.is_allowed;
    let decision_with_ownership_and_acl = authorize_request(
        &ApplicablePolicies {
            is_bucket_owner: true,
            acl_allow_reason: Some("a grant"),
            ..applicable_policies
        },
        &request,
    );
    assert!(
        !is_explicit_deny || !decision_with_ownership_and_acl.is_allowed,
        "an explicit deny must override bucket ownership and ACL grants"
    );
    assert!(
        !decision.is_allowed || decision_with_ownership_and_acl.is_allowed,
        "bucket ownership and an ACL grant must not turn an allow into a denial"
    );
    let policies_with_boundary = ApplicablePolicies {
        permissions_boundary: identity_policies.first().map(|policy| &**policy),
        ..applicable_policies
    };
    assert_eq!(
        authorize_request(&policies_with_boundary, &request).is_allowed,
        decision.is_allowed,
        "using a policy as its own permissions boundary must not change the decision"
    );
}

#[cfg(test)]
#[path = "../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;

    #[test]
    fn corpus_satisfies_invariants() {
        let builtin_policy = crate::builtin::find("AmazonS3ReadOnlyAccess")
            .unwrap()
            .policy_json;
        let home_directory_policy = r#"{"Version": "2012-10-17", "Statement": [
            {"Sid": "List", "Effect": "Allow", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::data",
             "Condition": {"StringLike": {"s3:prefix": ["", "home/", "home/${aws:username}/"]}, "Bool": {"aws:SecureTransport": true}}},
            {"Effect": "Deny", "NotAction": ["s3:Get*", "s3:?ist*"], "NotResource": "arn:aws:s3:::data/home/${aws:username, 'nobody'}/*",
             "Condition": {"ForAnyValue:StringNotEqualsIfExists": {"aws:TagKeys": "a"}, "Null": {"aws:TokenIssueTime": "true"}}}]}"#;
        let bucket_policy = r#"{"Version": "2008-10-17", "Id": "P", "Statement": {"Effect": "Allow",
            "Principal": {"AWS": ["000000000000", "arn:aws:iam::000000000000:user/alice"], "CanonicalUser": "bob"},
            "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/*",
            "Condition": {"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "2001:db8::/32"]}, "DateLessThan": {"aws:CurrentTime": "2030-01-01T00:00:00Z"},
             "NumericLessThanEquals": {"s3:max-keys": 10}, "ArnNotLike": {"aws:SourceArn": "arn:aws:*:::x"}, "BinaryEquals": {"a:b": "YQ=="}}}}"#;
        let trust_policy = r#"{"Statement": [{"Effect": "Allow", "Principal": {"Federated": "id.example.com"}, "Action": "sts:AssumeRoleWithWebIdentity",
            "Condition": {"StringEquals": {"id.example.com:aud": "sts.amazonaws.com"}}}]}"#;
        let seeds = [
            ("builtin", builtin_policy),
            ("home", home_directory_policy),
            ("bucket", bucket_policy),
            ("trust", trust_policy),
        ];
        let seeds = seeds.map(|(name, text)| (name, text.as_bytes().to_vec()));
        replay("access_policy", policy, &seeds);
    }
}
