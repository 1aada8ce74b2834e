//! What conditions of policies may ask about who calls, and what these policies decide.

use crate::call::Call;
use crate::response::ApiError;
use std::collections::BTreeMap;
use tenfour_access::{
    ApplicablePolicies, Context, Decision, Directory, Identity, Principal, Request, decide,
};
use tenfour_ops::requester::Verdict;

/// Names the tags that a session hands on to those that it begins. Of a call it says which ones the new session is to hand on.
pub const TRANSITIVE_TAG_KEYS: &str = "sts:TransitiveTagKeys";

/// What is known of a call, with what the session brings that signed it, and the tags of who calls.
pub fn context(call: &Call, directory: &Directory, principal: &Principal) -> Context {
    let mut context = call.context.clone();
    let session_keys = call.session.iter().flat_map(|session| &session.context);
    for (key, value) in session_keys.filter(|(key, _)| key != TRANSITIVE_TAG_KEYS) {
        context.add(key, value.clone());
    }
    for (name, value) in directory.tags_of(principal).into_iter().flatten() {
        let key = format!("aws:PrincipalTag/{name}");
        // A session's own tags count for more than those of its role.
        if context.get(&key).is_none() {
            context.add(&key, value.clone());
        }
    }
    context
}

/// Adds the tags of the user, role, policy or identity provider that a call is about.
pub fn add_resource_tags(context: &mut Context, tags: &BTreeMap<String, String>) {
    for (name, value) in tags {
        context.add(&format!("aws:ResourceTag/{name}"), value.clone());
        context.add(&format!("iam:ResourceTag/{name}"), value.clone());
    }
}

/// What the policies of who calls say by themselves: root may, and everybody else needs one.
pub fn evaluate_identity(identity: &Identity, action: &str, resource: &str, context: &Context) -> Decision {
    let Identity { principal, policies, boundary, session, .. } = identity;
    let rules = ApplicablePolicies {
        identity: policies,
        boundary: boundary.as_deref(),
        session,
        ..ApplicablePolicies::default()
    };
    decide(&rules, &Request { principal, action, resource, context })
}

/// Refuses who may not, and tells the audit log what was decided.
pub fn authorise(
    call: &Call,
    identity: &Identity,
    action: &str,
    resource: &str,
    context: &Context,
) -> Result<(), ApiError> {
    let principal = &identity.principal.arn;
    let decision = evaluate_identity(identity, action, resource, context);
    let denial = (!decision.is_allowed).then(|| {
        let text = format!(
            "User: {principal} is not authorized to perform: {action} on resource: {resource}: {}",
            decision.reason
        );
        ApiError::new("AccessDenied", 403, text)
    });
    call.arrival.record_verdict(Verdict {
        principal: principal.clone(),
        action: action.to_owned(),
        resource: resource.to_owned(),
        decision,
    });
    denial.map_or(Ok(()), Err)
}
