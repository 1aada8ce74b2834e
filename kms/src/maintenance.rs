//! Periodic key maintenance: clears expired cache entries, and removes keys whose waiting period
//! has ended.

use crate::keyring::Keyring;
use crate::{KeyError, KeyManager, store};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::sleep;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(20);

/// Whether this gateway's master keys can unseal the keyring.
enum MasterState {
    Usable,
    /// No master key is configured. `key_count` is the number of keys in the keyring.
    Missing {
        keys: usize,
    },
    /// Master keys are configured, but not the one named `missing_name`.
    Wrong {
        missing: String,
    },
}

impl KeyManager {
    /// Spawns the maintenance task, which ends when the manager is dropped.
    pub fn spawn_maintenance(self: &Arc<Self>) {
        tokio::spawn(run(Arc::downgrade(self)));
    }

    /// Logs a message if this gateway cannot use the keyring.
    pub fn log_master_key_problems(&self) {
        match self.master_key_state() {
            MasterState::Missing { keys: 0 } => tracing::warn!(
                "this gateway has no master key; requests for encryption are rejected unless they \
                 provide their own key (SSE-C). Set `master_key_file`"
            ),
            MasterState::Missing { keys } => tracing::error!(
                keys,
                "THIS GATEWAY HAS NO MASTER KEY, but the cluster has encryption keys: it cannot \
                 read objects encrypted with them. Set `master_key_file`"
            ),
            MasterState::Wrong { missing } => tracing::error!(
                missing,
                "THIS GATEWAY HAS THE WRONG MASTER KEY: it cannot read objects encrypted with the \
                 cluster's keys. Add the master key that seals them to the file named by \
                 `master_key_file`"
            ),
            MasterState::Usable => {}
        }
    }

    fn master_key_state(&self) -> MasterState {
        let ring = Keyring::from_config(&self.store.cached());
        if self.masters.is_empty() {
            return MasterState::Missing {
                keys: ring.keys().count(),
            };
        }
        let missing = ring
            .master_key_names()
            .into_iter()
            .find(|name| self.masters.find(name).is_none());
        missing.map_or(MasterState::Usable, |name| MasterState::Wrong {
            missing: name.to_owned(),
        })
    }

    /// Returns two 0/1 gauges by name: whether the master key is missing, and whether it is the
    /// wrong one.
    pub fn master_key_metrics(&self) -> [(String, u64); 2] {
        let state = self.master_key_state();
        let is_missing = matches!(state, MasterState::Missing { .. });
        let is_wrong = matches!(state, MasterState::Wrong { .. });
        [
            ("master_key_missing", is_missing),
            ("master_key_wrong", is_wrong),
        ]
        .map(|(name, flag)| (name.to_owned(), flag.into()))
    }

    /// Permanently removes keys whose deletion time has passed. Any gateway may do this.
    pub(super) async fn remove_overdue(&self) {
        match self.try_remove_overdue().await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!(
                    "permanently deleted the encryption keys whose waiting period has ended"
                );
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to delete the encryption keys whose waiting period has ended; will \
                     retry"
                );
            }
        }
    }

    /// Returns whether any keys were overdue. Uses cluster time and never the local clock, because
    /// deletion is irreversible.
    async fn try_remove_overdue(&self) -> Result<bool, KeyError> {
        let overdue = |now_s| Keyring::from_config(&self.store.cached()).remove_overdue(now_s);
        if overdue(u64::MAX).is_empty() {
            return Ok(false);
        }
        let Some(now_s) = self.store.time_s().await? else {
            return Ok(false);
        };
        if overdue(now_s).is_empty() {
            return Ok(false);
        }
        store::change(&*self.store, |ring| Ok(ring.remove_overdue(now_s)))
            .await
            .map(|_| true)
    }
}

async fn run(manager: Weak<KeyManager>) {
    loop {
        sleep(MAINTENANCE_INTERVAL.scaled()).await;
        let Some(manager) = manager.upgrade() else {
            return;
        };
        manager.services.sweep();
        manager.remove_overdue().await;
    }
}
