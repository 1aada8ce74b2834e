//! The damage on this node's disks that no pass has accounted for yet.
//!
//! Invariant: a damaged shard of a backup counts as awaiting repair until a pass has rebuilt it, or
//! has recorded in the audit that it is missing. Health therefore reports it throughout.

use super::audit::Inventory;
use crate::OpenDisks;
use crate::store::{DiskStore, ShardKey};
use std::sync::Arc;
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;

pub(super) struct LocalDamage(Vec<DiskDamage>);

struct DiskDamage {
    store: Arc<DiskStore<Buffer>>,
    keys: Vec<ShardKey>,
    audit_request_count: u64,
}

impl LocalDamage {
    /// Omits the disks that a pass would not list.
    pub(super) fn collect(disks: &OpenDisks, map: &ClusterMap) -> Self {
        let collect_disk = |store: &Arc<DiskStore<Buffer>>| {
            let mut keys = store.damaged_keys();
            keys.retain(|key| key.stripe.is_backup());
            let audit_request_count = store.backup_audit_request_count();
            (!keys.is_empty() || audit_request_count > 0).then(|| DiskDamage {
                store: Arc::clone(store),
                keys,
                audit_request_count,
            })
        };
        let stores = disks.values();
        let listed =
            stores.filter(|store| map.is_usable(store.id()) && store.is_fully_functional());
        Self(listed.filter_map(collect_disk).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Ends the wait for repair. Deletes the damaged copies whose shards `inventory` has on another
    /// disk. The others stay marked, so that listings keep omitting them.
    pub(super) async fn settle(self, inventory: &Inventory) {
        for damage in self.0 {
            let store = &damage.store;
            let mut replaced_keys = damage.keys.clone();
            replaced_keys.retain(|key| inventory.has_copy_elsewhere(key, store.id()));
            if !replaced_keys.is_empty()
                && let Err(error) = store.delete_async(replaced_keys).await
            {
                tracing::debug!(target_id = %store.id(), %error, "failed to delete damaged shards of a metadata backup; they expire with it");
            }
            let keys = damage.keys;
            // Ignore errors: if the disk is failing, its store reports that itself.
            let _ = store
                .run_blocking(move |store| keys.iter().for_each(|key| store.mark_unreferenced(key)))
                .await;
            store.complete_backup_audit_requests(damage.audit_request_count);
        }
    }
}
