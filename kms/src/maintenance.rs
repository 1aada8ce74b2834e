//! What has to be done about keys as time passes: what was cached long enough is cleared, and keys are removed whose waiting time is over.

use crate::keyring::Keyring;
use crate::{KeyError, KeyManager, store};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::sleep;

/// How often somebody looks.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(20);

/// Whether the cluster's own keys can be opened here.
enum MasterState {
    Usable,
    /// There is no master key for so many keys.
    Missing {
        keys: usize,
    },
    /// There are others than this one.
    Wrong {
        missing: String,
    },
}

impl KeyManager {
    /// Looks after them as long as somebody holds them.
    pub fn spawn_maintenance(self: &Arc<Self>) {
        tokio::spawn(run(Arc::downgrade(self)));
    }

    /// Says in the log if the cluster's own cannot be used here.
    pub fn log_master_key_problems(&self) {
        match self.state() {
            MasterState::Missing { keys: 0 } => tracing::warn!(
                "this gateway has no master key; requests for encryption are rejected unless they provide their own key (SSE-C). Set `master_key_file`"
            ),
            MasterState::Missing { keys } => tracing::error!(
                keys,
                "THIS GATEWAY HAS NO MASTER KEY, but the cluster has encryption keys: it cannot read objects encrypted with them. Set `master_key_file`"
            ),
            MasterState::Wrong { missing } => tracing::error!(
                missing,
                "THIS GATEWAY HAS THE WRONG MASTER KEY: it cannot read objects encrypted with the cluster's keys. Add the master key that seals them to the file named by `master_key_file`"
            ),
            MasterState::Usable => {}
        }
    }

    fn state(&self) -> MasterState {
        let ring = Keyring::from_config(&self.store.cached());
        if self.masters.is_empty() {
            return MasterState::Missing { keys: ring.keys().count() };
        }
        let missing = ring.masters().into_iter().find(|name| self.masters.find(name).is_none());
        missing.map_or(MasterState::Usable, |name| MasterState::Wrong { missing: name.to_owned() })
    }

    /// Whether this gateway lacks a master key, and whether it has another one than the cluster's keys need: 1 or 0 each, with their names.
    pub fn master_key_metrics(&self) -> [(String, u64); 2] {
        let state = self.state();
        let is_missing = matches!(state, MasterState::Missing { .. });
        let is_wrong = matches!(state, MasterState::Wrong { .. });
        [("master_key_missing", is_missing), ("master_key_wrong", is_wrong)]
            .map(|(name, flag)| (name.to_owned(), flag.into()))
    }

    /// Removes keys for good whose time has come. Any gateway may be the first.
    pub(super) async fn remove_overdue(&self) {
        match self.try_remove_overdue().await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!("permanently deleted the encryption keys whose waiting period has ended")
            }
            Err(error) => {
                tracing::warn!(%error, "failed to delete the encryption keys whose waiting period has ended; will retry")
            }
        }
    }

    /// Whether there were any. What time it is the cluster says, and never this machine's own clock: what is deleted does not come back.
    async fn try_remove_overdue(&self) -> Result<bool, KeyError> {
        let overdue = |now_s| Keyring::from_config(&self.store.cached()).remove_overdue(now_s);
        if overdue(u64::MAX).is_empty() {
            return Ok(false);
        }
        let Some(now_s) = self.store.time_s().await? else { return Ok(false) };
        if overdue(now_s).is_empty() {
            return Ok(false);
        }
        store::change(&*self.store, |ring| Ok(ring.remove_overdue(now_s))).await.map(|_| true)
    }
}

async fn run(keys: Weak<KeyManager>) {
    loop {
        sleep(MAINTENANCE_INTERVAL.scaled()).await;
        let Some(keys) = keys.upgrade() else { return };
        keys.services.sweep();
        keys.remove_overdue().await;
    }
}
