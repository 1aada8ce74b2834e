//! Condition keys that describe the caller, and authorization against the caller's policies.

use crate::call::Call;
use crate::response::ApiError;
use std::collections::BTreeMap;
use tenfour_access::{
    ApplicablePolicies, ConditionContext, Decision, Directory, Identity, Principal, Request,
    authorize_request,
};
use tenfour_ops::requester::Verdict;

/// The condition key that lists transitive session tags. When a session assumes another role, the
/// new session inherits these tags. The key has two uses:
///
/// - In `Session::context`, it lists the session's existing transitive tags.
/// - Among the condition keys of an STS call, it lists the tags that the call makes transitive.
pub const TRANSITIVE_TAG_KEYS: &str = "sts:TransitiveTagKeys";

/// Returns the call's global condition keys, plus the principal's tags. If the call was signed with
/// temporary credentials, the result also includes the condition keys of that session.
pub fn condition_keys(
    call: &Call,
    directory: &Directory,
    principal: &Principal,
) -> ConditionContext {
    let mut condition_keys = call.condition_keys.clone();
    let session_condition_keys = call.session.iter().flat_map(|session| &session.context);
    for (key, value) in session_condition_keys.filter(|(key, _)| key != TRANSITIVE_TAG_KEYS) {
        condition_keys.add(key, value.clone());
    }
    for (tag_name, value) in directory.principal_tags(principal).into_iter().flatten() {
        let key = format!("aws:PrincipalTag/{tag_name}");
        // Session tags override the role's tags.
        if condition_keys.get(&key).is_none() {
            condition_keys.add(&key, value.clone());
        }
    }
    condition_keys
}

/// Adds condition keys for the tags of the user, role, policy or identity provider that the call
/// acts on.
pub fn add_resource_tags(condition_keys: &mut ConditionContext, tags: &BTreeMap<String, String>) {
    for (tag_name, value) in tags {
        condition_keys.add(&format!("aws:ResourceTag/{tag_name}"), value.clone());
        condition_keys.add(&format!("iam:ResourceTag/{tag_name}"), value.clone());
    }
}

/// Evaluates the caller's identity policies, permissions boundary and session policies. Resource
/// policies are not considered. Root is allowed implicitly; other principals need an explicit
/// allow.
pub fn evaluate_identity_policies(
    identity: &Identity,
    action: &str,
    resource: &str,
    condition_keys: &ConditionContext,
) -> Decision {
    let Identity {
        principal,
        identity_policies,
        permissions_boundary,
        session_policies,
        ..
    } = identity;
    let applicable_policies = ApplicablePolicies {
        identity_policies,
        permissions_boundary: permissions_boundary.as_deref(),
        session_policies,
        ..ApplicablePolicies::default()
    };
    authorize_request(
        &applicable_policies,
        &Request {
            principal,
            action,
            resource,
            context: condition_keys,
        },
    )
}

/// Authorizes the call, and records the decision for the audit log. Fails with `AccessDenied` if
/// the call is not allowed.
pub fn authorize_and_record(
    call: &Call,
    identity: &Identity,
    action: &str,
    resource: &str,
    condition_keys: &ConditionContext,
) -> Result<(), ApiError> {
    let principal_arn = &identity.principal.arn;
    let decision = evaluate_identity_policies(identity, action, resource, condition_keys);
    let denial_error = (!decision.is_allowed).then(|| {
        let message = format!(
            "User: {principal_arn} is not authorized to perform: {action} on resource: {resource}: {}",
            decision.reason
        );
        ApiError::new("AccessDenied", 403, message)
    });
    call.request_context.record_verdict(Verdict {
        principal_arn: principal_arn.clone(),
        action: action.to_owned(),
        resource_arn: resource.to_owned(),
        decision,
    });
    denial_error.map_or(Ok(()), Err)
}
