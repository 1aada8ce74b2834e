//! `SimulatePrincipalPolicy`: reports whether a principal's policies would allow the given actions,
//! without performing them.

use super::view::{CallContext, parse_policy_source_arn};
use crate::response::{ApiError, Xml};
use tenfour_access::{
    ApplicablePolicies, ConditionContext, Identity, MatchedStatement, Request, authorize_request,
    builtin, matching_statements,
};

/// Maximum number of (action, resource) pairs per call.
const EVALUATIONS_MAX: usize = 1_000;

pub(super) fn simulate_principal_policy(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let identity = ctx.directory.identity_for_holder(parse_policy_source_arn(
        ctx.required_parameter("PolicySourceArn")?,
    ))?;
    let parameters = &ctx.call.parameters;
    let actions = parameters.get_list("ActionNames");
    let mut resources = parameters.get_list("ResourceArns");
    if resources.is_empty() {
        resources.push("*");
    }
    if actions.is_empty() || actions.len() * resources.len() > EVALUATIONS_MAX {
        let message = format!(
            "The number of ActionNames times the number of ResourceArns must be between 1 and {EVALUATIONS_MAX}."
        );
        return Err(ApiError::new("InvalidInput", 400, message));
    }
    let mut condition_keys = ConditionContext::default();
    for member_number in 1_usize.. {
        let entry_prefix = format!("ContextEntries.member.{member_number}");
        let Some(key) = ctx.optional_parameter(&format!("{entry_prefix}.ContextKeyName")) else {
            break;
        };
        for value in parameters.get_list(&format!("{entry_prefix}.ContextKeyValues")) {
            condition_keys.add(key, value);
        }
    }
    let action_resource_pairs = actions
        .iter()
        .flat_map(|action| resources.iter().map(move |resource| (*action, *resource)));
    let evaluation_results = action_resource_pairs.map(|(action, resource)| {
        let request = Request {
            principal: &identity.principal,
            action,
            resource,
            context: &condition_keys,
        };
        Xml::default()
            .text_element("EvalActionName", action)
            .text_element("EvalResourceName", resource)
            .append(render_evaluation_result(&identity, &request))
            .member_list("MissingContextValues", [])
    });
    Ok(Xml::default()
        .member_list("EvaluationResults", evaluation_results)
        .text_element("IsTruncated", "false"))
}

fn render_evaluation_result(identity: &Identity, request: &Request<'_>) -> Xml {
    let Identity {
        identity_policies,
        permissions_boundary,
        ..
    } = identity;
    let applicable_policies = ApplicablePolicies {
        identity_policies,
        permissions_boundary: permissions_boundary.as_deref(),
        ..ApplicablePolicies::default()
    };
    let is_allowed = authorize_request(&applicable_policies, request).is_allowed;
    let policies_and_boundary = identity_policies
        .iter()
        .chain(permissions_boundary)
        .map(|policy| &**policy);
    let (allow_statements, deny_statements): (Vec<_>, Vec<_>) =
        matching_statements(policies_and_boundary, request)
            .into_iter()
            .partition(|statement| statement.is_allow);
    // For an explicit deny, report only the `Deny` statements that matched.
    let (decision, statements) = match (is_allowed, deny_statements.is_empty()) {
        (true, _) => ("allowed", allow_statements),
        (false, true) => ("implicitDeny", allow_statements),
        (false, false) => ("explicitDeny", deny_statements),
    };
    Xml::default()
        .text_element("EvalDecision", decision)
        .member_list(
            "MatchedStatements",
            statements.iter().map(render_source_policy),
        )
}

/// Renders the name and type of the policy that contains `statement`. Both are parsed from
/// `statement.policy_name`, which is a human-readable label such as `policy P of the user alice`.
fn render_source_policy(statement: &MatchedStatement<'_>) -> Xml {
    let policy_label = statement
        .policy_name
        .strip_prefix("policy ")
        .unwrap_or(statement.policy_name);
    let (policy_name, policy_type) = match policy_label.split_once(" of the ") {
        Some((name, holder_label)) => (name, holder_label.split(' ').next().unwrap_or_default()),
        None if builtin::find(policy_label).is_some() => (policy_label, "aws-managed"),
        None => (policy_label, "user-managed"),
    };
    Xml::default()
        .text_element("SourcePolicyId", policy_name)
        .text_element("SourcePolicyType", policy_type)
}
