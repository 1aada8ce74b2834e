//! Where the keyring's documents are, and how they are changed: decided over the newest version, and done if it still is the newest.

use crate::keyring::{DocumentChanges, Keyring};
use crate::{KeyError, now_s};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::{Identities, IdentityChange};
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config, IndexQuery, IndexResponse};
use tenfour_types::ConfigVersion;

/// So often a change is decided anew when others were faster.
const ATTEMPTS_MAX: usize = 10;

/// Has the documents.
#[async_trait]
pub trait KeyringStore: Send + Sync {
    /// The newest version that is known here.
    fn cached(&self) -> Arc<Config>;

    /// The newest version that there is.
    async fn latest(&self) -> Result<Arc<Config>, KeyError>;

    /// What time it is by most machines of the cluster, seconds since 1970; `None` while they do not say.
    async fn time_s(&self) -> Result<Option<u64>, KeyError>;

    /// Changes documents that still are of this revision; false when they are not. Returns when the change is in force everywhere.
    async fn change(&self, revision: u64, documents: DocumentChanges) -> Result<bool, KeyError>;
}

/// Changes the keyring as it is now. Nothing is done where nothing is to be changed.
pub async fn change(
    store: &dyn KeyringStore,
    decide: impl Fn(&Keyring) -> Result<DocumentChanges, KeyError> + Send,
) -> Result<Arc<Config>, KeyError> {
    for _ in 0..ATTEMPTS_MAX {
        let config = store.latest().await?;
        let documents = decide(&Keyring::from_config(&config))?;
        if documents.is_empty() || store.change(config.identities.revision, documents).await? {
            return store.latest().await;
        }
    }
    Err(KeyError::Unavailable("too many concurrent changes to users and keys; try again".to_owned()))
}

#[async_trait]
impl KeyringStore for Metadata {
    fn cached(&self) -> Arc<Config> {
        self.config()
    }

    async fn latest(&self) -> Result<Arc<Config>, KeyError> {
        self.refresh_config().await.map_err(|error| KeyError::Unavailable(error.to_string()))
    }

    async fn time_s(&self) -> Result<Option<u64>, KeyError> {
        let Some(group) = self.index_groups().into_iter().next() else { return Ok(None) };
        let result = self.query(group, IndexQuery::Time).await;
        match result.map_err(|error| KeyError::Unavailable(error.to_string()))?.response {
            IndexResponse::Time(now_ms) if now_ms > 0 => Ok(Some(now_ms / 1000)),
            _ => Ok(None),
        }
    }

    async fn change(&self, revision: u64, documents: DocumentChanges) -> Result<bool, KeyError> {
        let change = IdentityChange { revision, documents, ..IdentityChange::default() };
        match self.cluster(ClusterCommand::ChangeIdentities { change }).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(ClusterRejection::IdentitiesChanged)) => Ok(false),
            Ok(Err(rejection)) => Err(KeyError::Rejected(rejection.to_string())),
            Err(error) => Err(KeyError::Unavailable(error.to_string())),
        }
    }
}

/// Documents that are kept nowhere else, and gone with this.
#[derive(Default)]
pub struct MemoryStore(Mutex<Arc<Config>>);

#[async_trait]
impl KeyringStore for MemoryStore {
    fn cached(&self) -> Arc<Config> {
        self.0.lock().clone()
    }

    async fn latest(&self) -> Result<Arc<Config>, KeyError> {
        Ok(self.cached())
    }

    async fn time_s(&self) -> Result<Option<u64>, KeyError> {
        Ok(Some(now_s()))
    }

    async fn change(&self, revision: u64, documents: DocumentChanges) -> Result<bool, KeyError> {
        let mut config = self.0.lock();
        if config.identities.revision != revision {
            return Ok(false);
        }
        let mut identities = Identities { revision: revision + 1, ..(*config.identities).clone() };
        for (name, text) in documents {
            match text {
                Some(text) => drop(identities.documents.insert(name, text)),
                None => drop(identities.documents.remove(&name)),
            }
        }
        let version = ConfigVersion(config.version.0 + 1);
        *config = Arc::new(Config { version, identities: Arc::new(identities), ..Config::default() });
        Ok(true)
    }
}
