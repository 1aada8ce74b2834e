//! Lists the IAM actions that a caller may perform, without performing them.

use super::table::OPERATIONS;
use super::view::{CallContext, GeneratedValues, ResourceKind};
use crate::call::Call;
use crate::caller::evaluate_identity_policies;
use tenfour_access::Identity;
use tenfour_metadata_client::api::Config;
use tenfour_ops::requester::iam_directory;

/// Returns the IAM actions that the caller may perform. The query parameters `user`, `group` and
/// `role` name the resources on which the actions are checked. `user` defaults to the caller.
/// `group` and `role` default to `*`.
pub fn allowed_actions(call: &Call, identity: &Identity, config: &Config) -> Vec<String> {
    let parameter_names = [
        ("user", "UserName"),
        ("group", "GroupName"),
        ("role", "RoleName"),
    ];
    let parameters = parameter_names.into_iter().filter_map(|(name, iam_name)| {
        Some((iam_name.to_owned(), call.parameters.get(name)?.to_owned()))
    });
    let call = Call {
        parameters: parameters.collect(),
        ..call.clone()
    };
    let ctx = CallContext {
        call: &call,
        caller_identity: identity,
        directory: &iam_directory(config),
        config,
        generated_values: &GeneratedValues::new(),
    };
    let mut actions = Vec::new();
    for resource_kind in [
        ResourceKind::All,
        ResourceKind::User,
        ResourceKind::Group,
        ResourceKind::Role,
    ] {
        let (resource, condition_keys) = (
            ctx.resource_arn(resource_kind),
            ctx.condition_context(resource_kind),
        );
        let operations = OPERATIONS
            .iter()
            .filter(|(_, operation_kind, _)| *operation_kind == resource_kind);
        let candidate_actions = operations.map(|(name, ..)| format!("iam:{name}"));
        actions.extend(candidate_actions.filter(|action| {
            evaluate_identity_policies(identity, action, &resource, &condition_keys).is_allowed
        }));
    }
    actions
}
