//! Test fixtures: principals, request contexts and sets of policies.

use std::sync::Arc;
use tenfour_access::{
    ACCOUNT_ID, ApplicablePolicies, ConditionContext, Decision, NamedPolicy, Policy, Principal,
    PrincipalKind, Request, authorize_request,
};

pub fn user(name: &str) -> Principal {
    Principal {
        kind: PrincipalKind::User,
        arn: format!("arn:aws:iam::{ACCOUNT_ID}:user/{name}"),
        role_arn: None,
        issuer: None,
        id: format!("AIDA{name}"),
        user_name: Some(name.to_owned()),
        canonical_id: Some(format!("key-{name}")),
    }
}

/// The session `job` of the role `reader`.
pub fn role_session_principal() -> Principal {
    Principal {
        kind: PrincipalKind::AssumedRole,
        arn: format!("arn:aws:sts::{ACCOUNT_ID}:assumed-role/reader/job"),
        role_arn: Some(format!("arn:aws:iam::{ACCOUNT_ID}:role/reader")),
        issuer: None,
        id: "AROAreader:job".to_owned(),
        user_name: None,
        canonical_id: None,
    }
}

pub fn root() -> Principal {
    let arn = format!("arn:aws:iam::{ACCOUNT_ID}:root");
    Principal {
        kind: PrincipalKind::Root,
        arn,
        user_name: None,
        ..user("root")
    }
}

pub fn context(entries: &[(&str, &str)]) -> ConditionContext {
    let mut context = ConditionContext::default();
    for (key, value) in entries {
        context.add(key, *value);
    }
    context
}

/// The policies that apply to a request, each given as comma-separated JSON statements. `""` means
/// no policy.
#[derive(Clone, Copy, Default)]
pub struct Scenario<'a> {
    pub identity_policy: &'a str,
    pub boundary_policy: &'a str,
    pub session_policies: &'a [&'a str],
    /// The bucket policy, or a role's trust policy.
    pub resource_policy: &'a str,
    pub is_bucket_owner: bool,
    pub has_acl_grant: bool,
    pub restrict_public_buckets: bool,
}

/// Wraps `statements` in a policy document.
pub fn policy_document(statements: &str) -> String {
    format!(r#"{{"Version": "2012-10-17", "Statement": [{statements}]}}"#)
}

fn parse_named_policy(name: &str, statements: &str) -> Option<Arc<NamedPolicy>> {
    let parser = if name == "resource" {
        Policy::parse_resource
    } else {
        Policy::parse_identity
    };
    let parse_policy = || {
        parser(&policy_document(statements)).unwrap_or_else(|error| panic!("{error}: {statements}"))
    };
    (!statements.is_empty()).then(|| {
        Arc::new(NamedPolicy {
            name: name.to_owned(),
            policy: parse_policy(),
        })
    })
}

impl Scenario<'_> {
    pub fn decide(
        &self,
        principal: &Principal,
        action: &str,
        resource: &str,
        context: &ConditionContext,
    ) -> Decision {
        let identity_policies: Vec<_> = parse_named_policy("identity", self.identity_policy)
            .into_iter()
            .collect();
        let session_policies: Vec<_> = self
            .session_policies
            .iter()
            .filter_map(|text| parse_named_policy("session", text))
            .collect();
        let boundary_policy = parse_named_policy("boundary", self.boundary_policy);
        let resource_policy = parse_named_policy("resource", self.resource_policy);
        let applicable_policies = ApplicablePolicies {
            identity_policies: &identity_policies,
            permissions_boundary: boundary_policy.as_deref(),
            session_policies: &session_policies,
            resource_policy: resource_policy.as_deref(),
            is_bucket_owner: self.is_bucket_owner,
            acl_allow_reason: self.has_acl_grant.then_some("the ACL"),
            restrict_public_buckets: self.restrict_public_buckets,
        };
        authorize_request(
            &applicable_policies,
            &Request {
                principal,
                action,
                resource,
                context,
            },
        )
    }

    /// Returns whether `principal` may read an object in the bucket `data`.
    pub fn can_get_object(&self, principal: &Principal) -> bool {
        self.decide(
            principal,
            "s3:GetObject",
            "arn:aws:s3:::data/a",
            &ConditionContext::default(),
        )
        .is_allowed
    }
}
