//! The IAM API: users, groups, roles and policies.
//!
//! Each operation receives a snapshot of the [`Directory`](tenfour_access::Directory), which holds
//! all IAM entities. An operation never modifies the snapshot. Instead it returns its changes, and
//! the [`change`] module commits them. The caller is authorized before the operation runs.

mod accounts;
mod allowed;
mod change;
mod details;
mod groups;
mod keys;
mod page;
mod permissions;
mod policies;
mod providers;
mod render;
mod roles;
mod simulation;
mod table;
mod tags;
mod users;
mod view;

pub use allowed::allowed_actions;

use crate::call::Call;
use crate::response::{ApiError, Xml};
use crate::signature::unknown_key_error;
use crate::{ApiHandler, caller};
use tenfour_access::session::SessionSubject;
use view::{CallContext, GeneratedValues, ResourceKind};

/// The implementation of an IAM operation.
#[derive(Clone, Copy)]
enum OperationHandler {
    /// A read-only operation.
    Read(fn(&CallContext<'_>) -> Result<Xml, ApiError>),
    /// An operation that returns changes to commit.
    Change(fn(&CallContext<'_>) -> ChangeResult),
}

/// The changes to commit, and the response to send once they are committed.
type ChangeResult = Result<(tenfour_access::directory::DirectoryChanges, Xml), ApiError>;

/// Returns false if the call was signed with temporary credentials from `GetSessionToken` or
/// `GetFederationToken`. If such a session could use IAM, it could create an access key that
/// outlives the session. AWS restricts these sessions too, unless they were authenticated with MFA.
pub fn may_use_iam(call: &Call) -> bool {
    !matches!(
        call.session.as_ref().map(|session| &session.subject),
        Some(SessionSubject::User { .. } | SessionSubject::Federated { .. })
    )
}

/// Handles an IAM call.
pub async fn handle(api: &ApiHandler, call: &Call) -> Result<Xml, ApiError> {
    let (requester, _) = call.require_signer()?;
    if !may_use_iam(call) {
        return Err(unknown_key_error());
    }
    let table_entry = table::OPERATIONS
        .iter()
        .find(|(name, ..)| *name == call.operation_name);
    let Some((_, resource_kind, handler)) = table_entry else {
        let message = format!(
            "Could not find operation {} for version 2010-05-08",
            call.operation_name
        );
        return Err(ApiError::new("InvalidAction", 400, message));
    };
    let generated_values = GeneratedValues::new();
    let authorize_and_run = |ctx: &CallContext<'_>| {
        authorize(ctx, *resource_kind, &ctx.resource_arn(*resource_kind))?;
        if let Some(new_arn) = ctx.arn_after_rename() {
            authorize(ctx, *resource_kind, &new_arn)?;
        }
        match handler {
            OperationHandler::Read(read) => Ok((None, read(ctx)?)),
            OperationHandler::Change(compute_changes) => {
                compute_changes(ctx).map(|(changes, response)| (Some(changes), response))
            }
        }
    };
    let is_mutating = matches!(handler, OperationHandler::Change(_));
    let response = change::run_and_commit(
        api,
        call,
        requester,
        &generated_values,
        is_mutating,
        authorize_and_run,
    )
    .await?;
    if call.operation_name == "GetAccessKeyLastUsed" {
        return keys::append_last_use(api.backend(), call, response).await;
    }
    Ok(response)
}

/// Authorizes the call against the caller's own policies. Root is allowed implicitly; other
/// principals need an explicit allow.
fn authorize(
    ctx: &CallContext<'_>,
    resource_kind: ResourceKind,
    resource_arn: &str,
) -> Result<(), ApiError> {
    let action = format!("iam:{}", ctx.call.operation_name);
    caller::authorize_and_record(
        ctx.call,
        ctx.caller_identity,
        &action,
        resource_arn,
        &ctx.build_condition_keys(resource_kind),
    )
}
