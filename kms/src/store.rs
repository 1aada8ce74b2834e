//! Storage for the keyring, which holds the cluster's encryption keys. Each key is one JSON
//! document in the cluster configuration.
//!
//! Updates use optimistic concurrency. A change is computed from the latest revision of the
//! documents, and is committed only if that revision is still the latest.

use crate::keyring::{DocumentChanges, Keyring};
use crate::{KeyError, now_s};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::{Identities, IdentityChange};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config};
use tenfour_types::ConfigVersion;

/// Maximum number of commit attempts when other writers keep changing the documents.
const COMMIT_ATTEMPTS_MAX: usize = 10;

/// Stores the keyring's documents.
#[async_trait]
pub trait KeyringStore: Send + Sync {
    /// Returns the locally cached cluster configuration, which contains the keyring.
    fn cached_config(&self) -> Arc<Config>;

    /// Fetches the latest cluster configuration.
    async fn latest_config(&self) -> Result<Arc<Config>, KeyError>;

    /// Returns the cluster time, in Unix seconds. This is the time on which a majority of the
    /// cluster's machines agree. Returns `None` if it is not known yet.
    async fn cluster_time_s(&self) -> Result<Option<u64>, KeyError>;

    /// Commits the changes if the documents are still at `expected_revision`. Returns `true` once
    /// the changes are in effect on all gateways, or `false` if the revision has changed.
    async fn commit_changes(
        &self,
        expected_revision: u64,
        changes: DocumentChanges,
    ) -> Result<bool, KeyError>;
}

/// Calls `compute_changes` on the latest keyring and commits the result, retrying on conflicts.
/// Commits nothing if there are no changes. Returns the latest cluster configuration.
pub async fn update_keyring(
    store: &dyn KeyringStore,
    compute_changes: impl Fn(&Keyring) -> Result<DocumentChanges, KeyError> + Send,
) -> Result<Arc<Config>, KeyError> {
    for _ in 0..COMMIT_ATTEMPTS_MAX {
        let config = store.latest_config().await?;
        let changes = compute_changes(&Keyring::from_config(&config))?;
        if changes.is_empty()
            || store
                .commit_changes(config.identities.revision, changes)
                .await?
        {
            return store.latest_config().await;
        }
    }
    Err(KeyError::Unavailable(
        "failed to update the keyring: too many concurrent changes to users and keys; try again"
            .to_owned(),
    ))
}

#[async_trait]
impl KeyringStore for Metadata {
    fn cached_config(&self) -> Arc<Config> {
        self.config()
    }

    async fn latest_config(&self) -> Result<Arc<Config>, KeyError> {
        self.refresh_config()
            .await
            .map_err(|error| KeyError::Unavailable(error.to_string()))
    }

    async fn cluster_time_s(&self) -> Result<Option<u64>, KeyError> {
        let Some(metadata_group_id) = self.index_groups().into_iter().next() else {
            return Ok(None);
        };
        let result = self.query(metadata_group_id, queries::Time).await;
        let now_ms = result
            .map_err(|error| KeyError::Unavailable(error.to_string()))?
            .response;
        Ok((now_ms > 0).then_some(now_ms / 1000))
    }

    async fn commit_changes(
        &self,
        expected_revision: u64,
        changes: DocumentChanges,
    ) -> Result<bool, KeyError> {
        let identity_change = IdentityChange {
            expected_revision,
            documents: changes,
            ..IdentityChange::default()
        };
        match self
            .cluster_command(ClusterCommand::ChangeIdentities {
                change: identity_change,
            })
            .await
        {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(ClusterRejection::IdentitiesChanged)) => Ok(false),
            Ok(Err(rejection)) => Err(KeyError::Rejected(rejection.to_string())),
            Err(error) => Err(KeyError::Unavailable(error.to_string())),
        }
    }
}

/// An in-memory [`KeyringStore`]. The keyring is lost when the store is dropped.
#[derive(Default)]
pub struct MemoryKeyringStore(Mutex<Arc<Config>>);

#[async_trait]
impl KeyringStore for MemoryKeyringStore {
    fn cached_config(&self) -> Arc<Config> {
        self.0.lock().clone()
    }

    async fn latest_config(&self) -> Result<Arc<Config>, KeyError> {
        Ok(self.cached_config())
    }

    async fn cluster_time_s(&self) -> Result<Option<u64>, KeyError> {
        Ok(Some(now_s()))
    }

    async fn commit_changes(
        &self,
        expected_revision: u64,
        changes: DocumentChanges,
    ) -> Result<bool, KeyError> {
        let mut config = self.0.lock();
        if config.identities.revision != expected_revision {
            return Ok(false);
        }
        let mut identities = Identities {
            revision: expected_revision + 1,
            ..(*config.identities).clone()
        };
        for (document_name, text) in changes {
            match text {
                Some(text) => drop(identities.documents.insert(document_name, text)),
                None => drop(identities.documents.remove(&document_name)),
            }
        }
        let version = ConfigVersion(config.version.0 + 1);
        *config = Arc::new(Config {
            version,
            identities: Arc::new(identities),
            ..Config::default()
        });
        Ok(true)
    }
}
