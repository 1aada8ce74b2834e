//! Schedules the deletion of an encryption key from the cluster's keyring, after a waiting period.
//!
//! The period is measured in cluster time, a clock that the metadata service keeps. This machine's
//! clock is not used.

use crate::KeyError;
use crate::keyring::{DELETION_TIME_UNSET, DocumentChanges, KeyState, Keyring};
use crate::store::{KeyringStore, update_keyring};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::{Instant, sleep};

/// How long to wait for cluster time to advance. While a key is pending deletion and a majority of
/// the nodes is up, cluster time advances every 30 seconds.
const CLUSTER_TIME_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Disables a key immediately, and schedules its deletion after `waiting_period`.
///
/// The metadata service advances cluster time only on demand, for example while a key is pending
/// deletion. Cluster time may therefore be arbitrarily stale. A waiting period that started from a
/// stale time would end too early, so this function takes three steps:
///
/// 1. Mark the key as pending deletion, without a deletion time. This makes cluster time advance.
/// 2. Wait until cluster time has advanced.
/// 3. Set the deletion time.
///
/// If the call is interrupted between steps 1 and 3, the key stays disabled but is not deleted.
pub async fn schedule_deletion(
    store: &dyn KeyringStore,
    key_id: &str,
    waiting_period: Duration,
) -> Result<(), KeyError> {
    schedule_deletion_with_timeout(store, key_id, waiting_period, CLUSTER_TIME_TIMEOUT.scaled())
        .await
}

async fn schedule_deletion_with_timeout(
    store: &dyn KeyringStore,
    key_id: &str,
    waiting_period: Duration,
    cluster_time_timeout: Duration,
) -> Result<(), KeyError> {
    let initial_time_s = store.cluster_time_s().await?;
    update_keyring(store, |keyring| {
        Ok(keyring.changes_to_store_key(
            &keyring
                .find(key_id)?
                .with_deletion_scheduled(DELETION_TIME_UNSET)?,
        ))
    })
    .await?;
    let now_s = wait_for_time_advance(store, initial_time_s, cluster_time_timeout).await?;
    let delete_at_s = now_s
        .saturating_add(waiting_period.as_secs())
        .min(DELETION_TIME_UNSET - 1);
    update_keyring(store, |keyring| {
        set_deletion_time(keyring, key_id, delete_at_s)
    })
    .await
    .map(drop)
}

fn set_deletion_time(
    keyring: &Keyring,
    key_id: &str,
    delete_at_s: u64,
) -> Result<DocumentChanges, KeyError> {
    let key = keyring.find(key_id)?;
    if (key.state, key.delete_at_s) != (KeyState::PendingDeletion, Some(DELETION_TIME_UNSET)) {
        return Err(KeyError::Rejected(format!(
            "cannot schedule the deletion of the encryption key {key_id}: another command changed \
             the key at the same time"
        )));
    }
    Ok(keyring.changes_to_store_key(&key.with_deletion_scheduled(delete_at_s)?))
}

async fn wait_for_time_advance(
    store: &dyn KeyringStore,
    initial_time_s: Option<u64>,
    timeout: Duration,
) -> Result<u64, KeyError> {
    let deadline = Instant::now() + timeout;
    loop {
        match store.cluster_time_s().await? {
            Some(now_s) if Some(now_s) > initial_time_s => return Ok(now_s),
            _ if Instant::now() > deadline => {
                let reason = "the cluster time is not advancing, which happens while at least half of the nodes are \
                     down. The key is disabled, but will not be deleted until you repeat this \
                     command";
                return Err(KeyError::Unavailable(reason.to_owned()));
            }
            _ => sleep(POLL_INTERVAL.scaled()).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::MemoryKeyringStore;
    use async_trait::async_trait;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tenfour_metadata_client::api::Config;

    /// A store whose `cluster_time_s` returns the given times in order, and then repeats the last
    /// time.
    struct MockClockStore(MemoryKeyringStore, Mutex<Vec<Option<u64>>>);

    #[async_trait]
    impl KeyringStore for MockClockStore {
        fn cached_config(&self) -> Arc<Config> {
            self.0.cached_config()
        }

        async fn latest_config(&self) -> Result<Arc<Config>, KeyError> {
            self.0.latest_config().await
        }

        async fn cluster_time_s(&self) -> Result<Option<u64>, KeyError> {
            let mut remaining_times = self.1.lock();
            Ok(if remaining_times.len() > 1 {
                remaining_times.remove(0)
            } else {
                remaining_times[0]
            })
        }

        async fn commit_changes(
            &self,
            expected_revision: u64,
            changes: DocumentChanges,
        ) -> Result<bool, KeyError> {
            self.0.commit_changes(expected_revision, changes).await
        }
    }

    #[tokio::test]
    async fn waiting_period_starts_after_cluster_time_advances() {
        let waiting_period = Duration::from_secs(100);
        let long_timeout = Duration::from_secs(60);
        // The three cases: cluster time is stale, has never been set, or does not advance.
        for (cluster_times, expected_delete_at_s, timeout) in [
            (
                vec![Some(1000), Some(1000), Some(90_000)],
                Some(90_100),
                long_timeout,
            ),
            (
                vec![None, None, Some(5000), Some(6000)],
                Some(5100),
                long_timeout,
            ),
            (vec![Some(1000)], None, Duration::ZERO),
        ] {
            let store = MockClockStore(MemoryKeyringStore::default(), Mutex::new(cluster_times));
            let key_document = (
                "key/a".to_owned(),
                Some("{\"id\":\"a\",\"state\":\"enabled\"}".to_owned()),
            );
            assert!(store.commit_changes(0, vec![key_document]).await.unwrap());
            assert_eq!(
                schedule_deletion_with_timeout(&store, "a", waiting_period, timeout)
                    .await
                    .is_ok(),
                expected_delete_at_s.is_some()
            );
            let key = Keyring::from_config(&store.cached_config())
                .find("a")
                .unwrap()
                .clone();
            assert_eq!(
                (key.state, key.delete_at_s),
                (
                    KeyState::PendingDeletion,
                    expected_delete_at_s.or(Some(DELETION_TIME_UNSET))
                )
            );
        }
    }
}
