//! Periodic maintenance of encryption keys. Keys from external key services are evicted from the
//! cache when they expire. Keys in the cluster's own keyring are deleted when their scheduled
//! deletion time has passed.

use crate::keyring::Keyring;
use crate::{KeyError, KeyManager, store};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::sleep;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(20);

/// Whether this gateway's master keys can unseal (decrypt) the keyring.
enum MasterKeyState {
    Usable,
    /// No master key is configured. `key_count` is the number of keys in the keyring.
    NotConfigured {
        key_count: usize,
    },
    /// Master keys are configured, but the keyring is sealed with one that is not among them.
    Wrong {
        missing_master_key_name: String,
    },
}

impl KeyManager {
    /// Spawns the maintenance task, which ends when the manager is dropped.
    pub fn spawn_maintenance(self: &Arc<Self>) {
        tokio::spawn(maintenance_loop(Arc::downgrade(self)));
    }

    /// Logs a message if this gateway cannot use the keyring.
    pub fn log_master_key_problems(&self) {
        match self.master_key_state() {
            MasterKeyState::NotConfigured { key_count: 0 } => tracing::warn!(
                "this gateway has no master key; requests for encryption are rejected unless they \
                 provide their own key (SSE-C). Set `master_key_file`"
            ),
            MasterKeyState::NotConfigured { key_count } => tracing::error!(
                keys = key_count,
                "THIS GATEWAY HAS NO MASTER KEY, but the cluster has encryption keys: the gateway cannot \
                 read objects encrypted with them. Set `master_key_file`"
            ),
            MasterKeyState::Wrong {
                missing_master_key_name: missing,
            } => tracing::error!(
                missing,
                "THIS GATEWAY HAS THE WRONG MASTER KEY: it cannot read objects encrypted with the \
                 cluster's keys. Add the master key that encrypts those keys to the file named by \
                 `master_key_file`"
            ),
            MasterKeyState::Usable => {}
        }
    }

    fn master_key_state(&self) -> MasterKeyState {
        let keyring = Keyring::from_config(&self.store.cached_config());
        if self.master_keys.is_empty() {
            return MasterKeyState::NotConfigured {
                key_count: keyring.keys().count(),
            };
        }
        let missing_master_key_name = keyring
            .master_key_names()
            .into_iter()
            .find(|name| self.master_keys.find(name).is_none());
        missing_master_key_name.map_or(MasterKeyState::Usable, |name| MasterKeyState::Wrong {
            missing_master_key_name: name.to_owned(),
        })
    }

    /// Returns two gauges as name-value pairs. `master_key_missing` is 1 if this gateway has no
    /// master key. `master_key_wrong` is 1 if the keyring is sealed with a master key that this
    /// gateway lacks.
    pub fn master_key_metrics(&self) -> [(String, u64); 2] {
        let state = self.master_key_state();
        let is_missing = matches!(state, MasterKeyState::NotConfigured { .. });
        let is_wrong = matches!(state, MasterKeyState::Wrong { .. });
        [
            ("master_key_missing", is_missing),
            ("master_key_wrong", is_wrong),
        ]
        .map(|(name, is_set)| (name.to_owned(), is_set.into()))
    }

    /// Permanently removes keys whose deletion time has passed. This runs on every gateway.
    pub(super) async fn remove_overdue_keys(&self) {
        match self.try_remove_overdue_keys().await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!(
                    "permanently deleted the encryption keys whose deletion waiting period has ended"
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

    /// Removes the keys whose deletion time has passed, and returns whether there were any.
    ///
    /// Deletion is irreversible, and the local clock may be wrong. The deletion time is therefore
    /// compared with the metadata service's clock (cluster time).
    async fn try_remove_overdue_keys(&self) -> Result<bool, KeyError> {
        let removals_due_by = |now_s| {
            Keyring::from_config(&self.store.cached_config()).changes_to_remove_overdue_keys(now_s)
        };
        // Skip the query for cluster time if no deletion is scheduled.
        if removals_due_by(u64::MAX).is_empty() {
            return Ok(false);
        }
        let Some(now_s) = self.store.cluster_time_s().await? else {
            return Ok(false);
        };
        if removals_due_by(now_s).is_empty() {
            return Ok(false);
        }
        store::update_keyring(&*self.store, |keyring| {
            Ok(keyring.changes_to_remove_overdue_keys(now_s))
        })
        .await
        .map(|_| true)
    }
}

async fn maintenance_loop(manager: Weak<KeyManager>) {
    loop {
        sleep(MAINTENANCE_INTERVAL.scaled()).await;
        let Some(manager) = manager.upgrade() else {
            return;
        };
        manager.services.evict_expired();
        manager.remove_overdue_keys().await;
    }
}
