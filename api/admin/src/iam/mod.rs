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
mod policies;
mod providers;
mod rights;
mod roles;
mod show;
mod simulation;
mod table;
mod users;
mod view;

use crate::answer::{ApiError, Xml};
use crate::call::Call;
use crate::signed::unknown_key;
use crate::{Api, caller};
use tenfour_access::session::SessionOf;
use view::{Fresh, Target, View};

/// What an operation does.
#[derive(Clone, Copy)]
enum Does {
    /// It looks.
    Read(fn(&View<'_>) -> Result<Xml, ApiError>),
    /// It says what is to be changed.
    Change(fn(&View<'_>) -> Changed),
}

/// What is to be changed, and the answer when that is done.
type Changed = Result<(tenfour_access::directory::Changes, Xml), ApiError>;

/// Answers a call of IAM.
pub async fn answer(service: &Api, call: &Call) -> Result<Xml, ApiError> {
    let (requester, _) = call.signer()?;
    // They would outlive themselves: with IAM, a user's session could make itself an access key. Amazon asks for a second factor.
    if matches!(
        call.session.as_ref().map(|session| &session.of),
        Some(SessionOf::User { .. } | SessionOf::Federated { .. })
    ) {
        return Err(unknown_key());
    }
    let found = table::OPERATIONS.iter().find(|(name, ..)| *name == call.action);
    let Some((_, target, does)) = found else {
        let text = format!("Could not find operation {} for version 2010-05-08", call.action);
        return Err(ApiError::new("InvalidAction", 400, text));
    };
    let fresh = Fresh::new();
    let operation = |view: &View<'_>| {
        authorise(view, *target, &view.resource(*target))?;
        if let Some(renamed) = view.renamed() {
            authorise(view, *target, &renamed)?;
        }
        match does {
            Does::Read(look) => Ok((None, look(view)?)),
            Does::Change(decide) => decide(view).map(|(changes, answer)| (Some(changes), answer)),
        }
    };
    let is_change = matches!(does, Does::Change(_));
    let answer = change::run(service, call, requester, &fresh, is_change, operation).await?;
    if call.action == "GetAccessKeyLastUsed" {
        return keys::with_last_use(service.backend(), call, answer).await;
    }
    Ok(answer)
}

/// Whether who calls may do it, by its policies alone: root may, and everybody else needs one.
fn authorise(view: &View<'_>, target: Target, resource: &str) -> Result<(), ApiError> {
    let action = format!("iam:{}", view.call.action);
    caller::authorise(view.call, view.identity, &action, resource, &view.context(target))
}
