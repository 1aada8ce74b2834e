//! Changes of users, groups, roles and policies: decided over the newest version, and done if it still is the newest.

use super::view::{CallContext, GeneratedValues};
use crate::Api;
use crate::call::Call;
use crate::response::{ApiError, Xml};
use std::time::Duration;
use tenfour_access::directory::{Changes, KeyChange};
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config, User};
use tenfour_ops::requester::{Requester, directory};
use tenfour_ops::{Backend, OpError};
use tenfour_types::Scaled as _;
use tokio::time::timeout;

/// So often a change is decided anew when other gateways were faster.
const ATTEMPTS_MAX: usize = 10;
/// So long a change waits for those that came to this gateway before.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs an operation, and does what it says is to be changed. Returns when that is in force everywhere.
pub async fn run(
    service: &Api,
    call: &Call,
    requester: &Requester,
    generated: &GeneratedValues,
    is_change: bool,
    operation: impl Fn(&CallContext<'_>) -> Result<(Option<Changes>, Xml), ApiError> + Sync,
) -> Result<Xml, ApiError> {
    let backend = service.backend();
    // One after the other, since each change makes the others look again.
    let _guard = match is_change {
        true => Some(timeout(QUEUE_TIMEOUT.scaled(), service.change_lock.lock()).await.map_err(|_| busy())?),
        false => None,
    };
    for _ in 0..ATTEMPTS_MAX {
        let config = backend.refresh_config().await?;
        let identity = requester.identity(&config).map_err(OpError::from)?;
        let (change, response) = {
            let directory = directory(&config);
            let view =
                CallContext { call, identity: &identity, directory: &directory, config: &config, generated };
            let (changes, response) = operation(&view)?;
            match changes {
                Some(changes) => (to_identity_change(changes, &config, generated), response),
                None => return Ok(response),
            }
        };
        if submit(backend, change).await? {
            return Ok(response);
        }
    }
    Err(busy())
}

fn busy() -> ApiError {
    let text =
        "Too many concurrent changes to users, groups, roles and policies. Nothing was changed; try again.";
    ApiError::new("Throttling", 400, text)
}

/// Whether it was done; not when something else was changed before.
async fn submit(backend: &dyn Backend, mut change: IdentityChange) -> Result<bool, ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        match backend.cluster(ClusterCommand::ChangeIdentities { change: change.clone() }).await {
            Ok(_) => return Ok(true),
            Err(OpError::Cluster(ClusterRejection::IdentitiesChanged)) => {}
            Err(OpError::Cluster(ClusterRejection::SettingTooLong | ClusterRejection::TooManyBuckets)) => {
                let text = "The limit for users, groups, roles and policies has been reached. Delete some that are no longer needed.";
                return Err(ApiError::new("LimitExceeded", 409, text));
            }
            Err(OpError::Cluster(rejection @ ClusterRejection::IdentityTooLarge)) => {
                return Err(ApiError::new("LimitExceeded", 409, rejection.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
        // It may have been this very change, whose answer was lost on its way. Sent again, it changes nothing, and its answer says that it is in
        // force everywhere.
        let config = backend.refresh_config().await?;
        if !is_applied(&change, &config) {
            return Ok(false);
        }
        change.revision = config.identities.revision;
    }
    Err(busy())
}

fn is_applied(change: &IdentityChange, config: &Config) -> bool {
    let documents = &config.identities.documents;
    change.documents.iter().all(|(name, text)| documents.get(name) == text.as_ref())
        && change.put_users.iter().all(|user| config.users.get(&user.access_key) == Some(user))
        && change.removed_users.iter().all(|key| !config.users.contains_key(key))
}

/// A change as group 0 takes it.
fn to_identity_change(changes: Changes, config: &Config, generated: &GeneratedValues) -> IdentityChange {
    let mut identity_change = IdentityChange {
        revision: config.identities.revision,
        documents: changes.documents,
        ..IdentityChange::default()
    };
    for (access_key, change) in changes.keys {
        let existing = || config.users.get(&access_key).cloned();
        let user = match change {
            KeyChange::Create(name) => Some(User {
                access_key: access_key.clone(),
                secret_key: generated.secret_key.clone(),
                display_name: name,
                enabled: true,
                root: false,
            }),
            KeyChange::SetEnabled(enabled) => existing().map(|user| User { enabled, ..user }),
            KeyChange::Rename(display_name) => existing().map(|user| User { display_name, ..user }),
            KeyChange::Remove => None,
            KeyChange::Retire => existing().map(|user| User {
                enabled: false,
                secret_key: generated.secret_key.clone(),
                ..user
            }),
        };
        match user {
            Some(user) => identity_change.put_users.push(user),
            None => identity_change.removed_users.push(access_key),
        }
    }
    identity_change
}
