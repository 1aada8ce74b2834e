//! Applies changes to users, groups, roles and policies with optimistic concurrency. A change is
//! computed from the latest revision of the IAM data, and is committed only if that revision is
//! still the latest.

use super::view::{CallContext, GeneratedValues};
use crate::ApiHandler;
use crate::call::Call;
use crate::response::{ApiError, Xml};
use std::time::Duration;
use tenfour_access::directory::{AccessKeyChange, DirectoryChanges};
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config, User};
use tenfour_ops::requester::{Requester, iam_directory};
use tenfour_ops::{Backend, OpError};
use tenfour_types::Scaled as _;
use tokio::time::timeout;

/// Maximum number of attempts to commit a change that conflicts with other gateways' changes.
const ATTEMPTS_MAX: usize = 10;
/// How long a change waits for this gateway's earlier changes to finish.
const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs an IAM operation and commits its changes, if any. Runs it again if another change was
/// committed in the meantime. Returns once the changes are in effect on all gateways.
pub async fn run_and_commit(
    api: &ApiHandler,
    call: &Call,
    requester: &Requester,
    generated_values: &GeneratedValues,
    is_mutating: bool,
    operation: impl Fn(&CallContext<'_>) -> Result<(Option<DirectoryChanges>, Xml), ApiError> + Sync,
) -> Result<Xml, ApiError> {
    let backend = api.backend();
    // Run this gateway's changes one at a time, because concurrent changes would force each other
    // to retry.
    let _guard = match is_mutating {
        true => Some(
            timeout(
                CHANGE_LOCK_TIMEOUT.scaled(),
                api.change_lock
                    .acquire_many(requester.account_name(&backend.config()), 1),
            )
            .await
            .map_err(|_| throttling_error())?,
        ),
        false => None,
    };
    for _ in 0..ATTEMPTS_MAX {
        let config = backend.refresh_config().await?;
        let identity = requester.identity(&config).map_err(OpError::from)?;
        let (identity_change, response) = {
            let directory = iam_directory(&config);
            let ctx = CallContext {
                call,
                caller_identity: &identity,
                directory: &directory,
                config: &config,
                generated_values,
            };
            let (changes, response) = operation(&ctx)?;
            match changes {
                Some(changes) => (
                    to_identity_change(changes, &config, generated_values),
                    response,
                ),
                None => return Ok(response),
            }
        };
        if try_commit_change(backend, identity_change).await? {
            return Ok(response);
        }
    }
    Err(throttling_error())
}

fn throttling_error() -> ApiError {
    let message = "Too many concurrent changes to users, groups, roles and policies. Nothing was changed; \
         try again.";
    ApiError::new("Throttling", 400, message)
}

/// Returns false if a conflicting change was committed first.
async fn try_commit_change(
    backend: &dyn Backend,
    mut change: IdentityChange,
) -> Result<bool, ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        match backend
            .commit_cluster_command(ClusterCommand::ChangeIdentities {
                change: change.clone(),
            })
            .await
        {
            Ok(_) => return Ok(true),
            Err(OpError::Cluster(ClusterRejection::IdentitiesChanged)) => {}
            Err(OpError::Cluster(
                ClusterRejection::ConfigTooLarge | ClusterRejection::TooManyBuckets,
            )) => {
                let message = "The cluster's limit on users, groups, roles and policies has been reached. Delete \
                     some that are no longer needed.";
                return Err(ApiError::new("LimitExceeded", 409, message));
            }
            Err(OpError::Cluster(rejection @ ClusterRejection::IdentityTooLarge)) => {
                return Err(ApiError::new("LimitExceeded", 409, rejection.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
        // The conflict may be with this same change, if an earlier attempt was committed but its
        // response was lost. If the change is already applied, submit it again at the new revision.
        // The resubmission alters nothing, but its response confirms that the change is in effect
        // on all gateways.
        let config = backend.refresh_config().await?;
        if !is_applied(&change, &config) {
            return Ok(false);
        }
        change.expected_revision = config.identities.revision;
    }
    Err(throttling_error())
}

fn is_applied(change: &IdentityChange, config: &Config) -> bool {
    let documents = &config.identities.documents;
    change
        .documents
        .iter()
        .all(|(name, document)| documents.get(name) == document.as_ref())
        && change
            .put_users
            .iter()
            .all(|key_record| config.users.get(&key_record.access_key) == Some(key_record))
        && change
            .removed_access_keys
            .iter()
            .all(|access_key| !config.users.contains_key(access_key))
}

/// Converts changes to the IAM directory into the payload of the metadata service's
/// `ChangeIdentities` command.
fn to_identity_change(
    changes: DirectoryChanges,
    config: &Config,
    generated_values: &GeneratedValues,
) -> IdentityChange {
    let mut identity_change = IdentityChange {
        expected_revision: config.identities.revision,
        documents: changes.documents,
        ..IdentityChange::default()
    };
    for (access_key, key_change) in changes.access_keys {
        let existing_key_record = || config.users.get(&access_key).cloned();
        let key_record = match key_change {
            AccessKeyChange::Create(display_name) => Some(User {
                access_key: access_key.clone(),
                secret_key: generated_values.secret_key.clone(),
                display_name,
                enabled: true,
                root: false,
            }),
            AccessKeyChange::SetEnabled(enabled) => existing_key_record().map(|key_record| User {
                enabled,
                ..key_record
            }),
            AccessKeyChange::RenameUser(display_name) => {
                existing_key_record().map(|key_record| User {
                    display_name,
                    ..key_record
                })
            }
            AccessKeyChange::Remove => None,
            AccessKeyChange::Retire => existing_key_record().map(|key_record| User {
                enabled: false,
                secret_key: generated_values.secret_key.clone(),
                ..key_record
            }),
        };
        match key_record {
            Some(key_record) => identity_change.put_users.push(key_record),
            None => identity_change.removed_access_keys.push(access_key),
        }
    }
    identity_change
}
