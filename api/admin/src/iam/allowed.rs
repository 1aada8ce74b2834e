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
pub fn allowed_actions(call: &Call, caller_identity: &Identity, config: &Config) -> Vec<String> {
    let query_to_iam_names = [
        ("user", "UserName"),
        ("group", "GroupName"),
        ("role", "RoleName"),
    ];
    let parameters = query_to_iam_names
        .into_iter()
        .filter_map(|(query_name, iam_name)| {
            Some((
                iam_name.to_owned(),
                call.parameters.get(query_name)?.to_owned(),
            ))
        });
    let call = Call {
        parameters: parameters.collect(),
        ..call.clone()
    };
    let ctx = CallContext {
        call: &call,
        caller_identity,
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
        let resource_arn = ctx.resource_arn(resource_kind);
        let condition_keys = ctx.build_condition_keys(resource_kind);
        let operations = OPERATIONS
            .iter()
            .filter(|(_, operation_resource_kind, _)| *operation_resource_kind == resource_kind);
        let candidate_actions =
            operations.map(|(operation_name, ..)| format!("iam:{operation_name}"));
        actions.extend(candidate_actions.filter(|action| {
            evaluate_identity_policies(caller_identity, action, &resource_arn, &condition_keys)
                .is_allowed
        }));
    }
    actions
}
