//! IAM: users, groups, roles and policies.
//!
//! Each operation is a function over one version of the [`Directory`](tenfour_access::Directory): it looks something up, or says what is to be
//! changed. Who may call it is decided before, and [`change`] does what it said.

mod accounts;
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
mod users;
mod view;

use crate::call::Call;
use crate::response::{ApiError, Xml};
use crate::signature::unknown_key;
use crate::{Api, caller};
use tenfour_access::session::SessionSubject;
use view::{CallContext, GeneratedValues, Target};

/// What an operation does.
#[derive(Clone, Copy)]
enum Handler {
    /// It looks.
    Read(fn(&CallContext<'_>) -> Result<Xml, ApiError>),
    /// It says what is to be changed.
    Change(fn(&CallContext<'_>) -> ChangeResult),
}

/// What is to be changed, and the answer when that is done.
type ChangeResult = Result<(tenfour_access::directory::Changes, Xml), ApiError>;

/// Answers a call of IAM.
pub async fn handle(service: &Api, call: &Call) -> Result<Xml, ApiError> {
    let (requester, _) = call.signer()?;
    // They would outlive themselves: with IAM, a user's session could make itself an access key. Amazon asks for a second factor.
    if matches!(
        call.session.as_ref().map(|session| &session.of),
        Some(SessionSubject::User { .. } | SessionSubject::Federated { .. })
    ) {
        return Err(unknown_key());
    }
    let found = table::OPERATIONS.iter().find(|(name, ..)| *name == call.action);
    let Some((_, target, handler)) = found else {
        let text = format!("Could not find operation {} for version 2010-05-08", call.action);
        return Err(ApiError::new("InvalidAction", 400, text));
    };
    let fresh = GeneratedValues::new();
    let operation = |view: &CallContext<'_>| {
        authorise(view, *target, &view.resource(*target))?;
        if let Some(renamed) = view.renamed_arn() {
            authorise(view, *target, &renamed)?;
        }
        match handler {
            Handler::Read(read) => Ok((None, read(view)?)),
            Handler::Change(decide) => decide(view).map(|(changes, response)| (Some(changes), response)),
        }
    };
    let is_change = matches!(handler, Handler::Change(_));
    let response = change::run(service, call, requester, &fresh, is_change, operation).await?;
    if call.action == "GetAccessKeyLastUsed" {
        return keys::with_last_use(service.backend(), call, response).await;
    }
    Ok(response)
}

/// Whether who calls may do it, by its policies alone: root may, and everybody else needs one.
fn authorise(view: &CallContext<'_>, target: Target, resource: &str) -> Result<(), ApiError> {
    let action = format!("iam:{}", view.call.action);
    caller::authorise(view.call, view.identity, &action, resource, &view.context(target))
}
