//! Checks that a disk still has every shard that it acknowledged, as soon as it opens.
//!
//! A disk is trusted without a check only if it is new, or if it is exactly as its node closed it.
//! Any other disk may have lost writes: it may be a restored snapshot or a clone, its drive may have
//! dropped its cache, or recovery may have erased a record. No record outside the disk is recent
//! enough to rule that out, except the stripe table. The check therefore compares the disk's index
//! with that table and with the ends of the segments, and waits until repair has rebuilt what is
//! missing. The disk serves meanwhile.
//!
//! Invariant: a disk is reported as unverified from when it opens until its check has finished.

mod findings;
mod segments;

use crate::OpenDisks;
use crate::config::{DiskConfig, NodeConfig};
use crate::missing_shards::MissingShardScan;
use crate::store::DiskStore;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::claims::{DiskProgress, NodeClaim, UnverifiedDisk};
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_placement::{ClusterMap, Slot};
use tenfour_rdma::Buffer;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::level::DISK_PROGRESS_LEVEL;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Scaled};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The scan pauses while more shards than this await repair. The store lists twice as many.
const PENDING_REPAIRS_MAX: usize = 32 << 10;
/// Bounds the memory for the copies of damaged segments. Each batch reads the whole index.
const SEGMENTS_PER_BATCH: usize = 1024;
/// Pauses before further passes, during which the disk counts as verified unless they find
/// something. They cover uploads that stored a shard before the restart, and committed later.
const FOLLOW_UP_DELAYS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(3600)];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum DiskTrust {
    Verified,
    /// Nothing is known to be missing yet.
    Unverified,
    /// The disk has lost writes.
    Incomplete,
}

/// Returns how far a disk can be trusted, given its progress when it opened and the claim of the
/// node's previous process.
fn initial_trust(disk: DiskId, opened: DiskProgress, previous_claim: &NodeClaim) -> DiskTrust {
    let Some(recorded) = previous_claim.disks.get(&disk) else {
        return DiskTrust::Unverified;
    };
    let has_same_shards =
        opened.shard_count == recorded.shard_count && opened.shard_bytes == recorded.shard_bytes;
    if opened.sequence < recorded.sequence {
        DiskTrust::Incomplete
    } else if has_same_shards && previous_claim.closed_disks.contains(&disk) {
        DiskTrust::Verified
    } else {
        DiskTrust::Unverified
    }
}

/// A node's disk checks. Dropping this value stops them.
pub struct DiskChecks {
    checker: Arc<DiskChecker>,
    _spawner_task: BackgroundTask,
}

struct DiskChecker {
    metadata: Metadata,
    configs: Vec<DiskConfig>,
    previous_claim: NodeClaim,
    open_disks: watch::Receiver<OpenDisks>,
    /// Has no entry for a disk that has only just opened.
    trust_by_disk: Mutex<BTreeMap<DiskId, DiskTrust>>,
    /// The disks whose saved [`findings`] have been queued for repair again.
    disks_with_restored_findings: Mutex<BTreeSet<DiskId>>,
    check_requests: watch::Sender<()>,
}

impl DiskChecks {
    pub(crate) fn start(
        config: &NodeConfig,
        open_disks: watch::Receiver<OpenDisks>,
        metadata: &Metadata,
        previous_claim: NodeClaim,
    ) -> Self {
        let checker = Arc::new(DiskChecker {
            metadata: metadata.clone(),
            configs: config.disks.clone(),
            previous_claim,
            open_disks,
            trust_by_disk: Mutex::default(),
            disks_with_restored_findings: Mutex::default(),
            check_requests: watch::Sender::new(()),
        });
        Self {
            _spawner_task: BackgroundTask::spawn(Arc::clone(&checker).spawn_as_disks_open()),
            checker,
        }
    }

    /// Checks all disks again.
    pub fn request_check(&self) {
        self.checker.check_requests.send_replace(());
    }

    /// Waits until no check is undecided, or for `limit`. On small disks, this spares the cluster a
    /// warning at every restart.
    pub async fn wait_until_settled(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let checker = &self.checker;
        let is_undecided = |(config, store): (&DiskConfig, Arc<DiskStore<Buffer>>)| {
            checker.trust(config, &store) == DiskTrust::Unverified
                || !checker
                    .disks_with_restored_findings
                    .lock()
                    .contains(&config.id)
        };
        while Instant::now() < deadline && checker.functional_disks().any(is_undecided) {
            sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    /// Saves the bad shards that were found in the last moments before the disks were closed.
    pub async fn save_findings(&self) {
        if self.checker.metadata.level() >= DISK_PROGRESS_LEVEL {
            let disks = self.checker.open_disks.borrow().clone();
            let stores = disks.values().filter(|store| !store.is_poisoned());
            join_all(stores.map(findings::save_now)).await;
        }
    }

    pub fn unverified_disks(&self) -> Vec<UnverifiedDisk> {
        let describe_disk = |(config, store): (&DiskConfig, Arc<DiskStore<Buffer>>)| {
            let trust = self.checker.trust(config, &store);
            (trust != DiskTrust::Verified).then(|| UnverifiedDisk {
                disk: config.id,
                dir: config.dir.display().to_string(),
                is_incomplete: trust == DiskTrust::Incomplete,
                missing_shard_count: store.pending_repair_count() as u64,
            })
        };
        self.checker
            .functional_disks()
            .filter_map(describe_disk)
            .collect()
    }

    /// Returns the progress of each disk. One that is not open keeps its recorded progress.
    pub fn progress(&self) -> BTreeMap<DiskId, DiskProgress> {
        let mut progress = self.checker.previous_claim.disks.clone();
        progress.retain(|id, _| self.checker.configs.iter().any(|config| config.id == *id));
        let disks = self.checker.functional_disks();
        progress.extend(disks.map(|(config, store)| (config.id, store.progress())));
        progress
    }

    /// Returns the disks that are not known or suspected to lack a shard.
    pub fn complete_disks(&self) -> BTreeSet<DiskId> {
        self.checker
            .functional_disks()
            .filter(|(config, store)| {
                self.checker.trust(config, store) == DiskTrust::Verified
                    && store.pending_repair_count() == 0
            })
            .map(|(config, _)| config.id)
            .collect()
    }
}

impl DiskChecker {
    /// Omits disks that are out of service or rebuilding their index, which are reported as such.
    fn functional_disks(&self) -> impl Iterator<Item = (&DiskConfig, Arc<DiskStore<Buffer>>)> {
        self.configs.iter().filter_map(|config| {
            let store = Arc::clone(self.open_disks.borrow().get(&config.id)?);
            store.is_fully_functional().then_some((config, store))
        })
    }

    fn trust(&self, config: &DiskConfig, store: &DiskStore<Buffer>) -> DiskTrust {
        let first_trust = || {
            if config.may_create || is_planted(Bug::TrustRolledBackDisk) {
                return DiskTrust::Verified;
            }
            initial_trust(config.id, store.progress_at_open(), &self.previous_claim)
        };
        *self
            .trust_by_disk
            .lock()
            .entry(config.id)
            .or_insert_with(first_trust)
    }

    fn set_trust(&self, disk_id: DiskId, trust: DiskTrust) {
        self.trust_by_disk.lock().insert(disk_id, trust);
    }

    async fn spawn_as_disks_open(self: Arc<Self>) {
        let mut open_disks = self.open_disks.clone();
        let mut tasks: BTreeMap<DiskId, BackgroundTask> = BTreeMap::new();
        // Housekeeping cannot be paused. A pause must not hide that a disk has lost shards.
        let job = self.metadata.job(JobKind::Housekeeping);
        loop {
            let disks = open_disks.borrow_and_update().clone();
            for config in &self.configs {
                let Some(store) = disks.get(&config.id) else {
                    continue;
                };
                tasks.entry(config.id).or_insert_with(|| {
                    let checker = Arc::clone(&self);
                    let config = config.clone();
                    let store = Arc::clone(store);
                    job.spawn(move || {
                        Arc::clone(&checker).watch_disk(config.clone(), Arc::clone(&store))
                    })
                });
            }
            if open_disks.changed().await.is_err() {
                return;
            }
        }
    }

    async fn watch_disk(self: Arc<Self>, config: DiskConfig, store: Arc<DiskStore<Buffer>>) {
        let requests = self.check_requests.subscribe();
        if self.trust(&config, &store) == DiskTrust::Verified
            && !config.may_create
            && store.run_blocking(DiskStore::has_short_segment).await == Ok(true)
        {
            self.set_trust(config.id, DiskTrust::Incomplete);
        }
        let saved_keys = findings::restore(&store).await;
        self.disks_with_restored_findings.lock().insert(config.id);
        tokio::select! {
            biased;
            never = findings::save_forever(&store, &self.metadata, saved_keys) => match never {},
            () = self.check_forever(&config, &store, requests) => {}
        }
    }

    async fn check_forever(
        &self,
        config: &DiskConfig,
        store: &Arc<DiskStore<Buffer>>,
        mut requests: watch::Receiver<()>,
    ) {
        let mut follow_up_delays = [].iter();
        loop {
            if self.trust(config, store) != DiskTrust::Verified {
                self.check_and_await_repair(config, store).await;
                follow_up_delays = FOLLOW_UP_DELAYS.iter();
            }
            let is_requested = match follow_up_delays.next() {
                Some(delay) => timeout(delay.scaled(), requests.changed()).await.is_ok(),
                None => requests.changed().await.is_ok(),
            };
            if is_requested {
                self.set_trust(config.id, DiskTrust::Unverified);
            } else {
                self.check_and_await_repair(config, store).await;
            }
        }
    }

    /// Queues for repair the copies that the index lists, but that are cut off from their segments.
    async fn check_segments(&self, store: &Arc<DiskStore<Buffer>>) -> Result<(), ShardError> {
        let segment_numbers = segments::find_segments_with_damaged_tail(store).await?;
        for batch in Vec::from_iter(segment_numbers).chunks(SEGMENTS_PER_BATCH) {
            self.set_trust(store.id(), DiskTrust::Incomplete);
            let batch = batch.iter().copied().collect();
            let copies = segments::copies_in_segments(store, &batch).await?;
            for copies in copies.chunks(PENDING_REPAIRS_MAX / 2) {
                wait_until(|| store.damaged_keys().len() <= PENDING_REPAIRS_MAX).await;
                for copy in copies {
                    segments::is_damaged(store, *copy).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns once the disk is verified. Never returns if it is taken out of service first.
    async fn check_and_await_repair(&self, config: &DiskConfig, store: &Arc<DiskStore<Buffer>>) {
        let disk_id = config.id;
        // Repair ignores a disk that the map calls lost. An operator may still return it.
        wait_until(|| store.is_fully_functional() && !self.metadata.map().is_lost(disk_id)).await;
        let map_at_start = self.metadata.map();
        // Follow-up passes look only for stripes that were committed late.
        while self.trust(config, store) != DiskTrust::Verified
            && let Err(error) = self.check_segments(store).await
        {
            tracing::debug!(target_id = %disk_id, %error, "failed to check a disk's segments; will retry");
            sleep(POLL_INTERVAL.scaled()).await;
            wait_until(|| store.is_fully_functional()).await;
        }
        let mut scan = MissingShardScan::new(store, &self.metadata);
        let mut missing_shard_count = 0;
        loop {
            match scan.next_page().await {
                Ok(None) => break,
                Ok(Some(keys)) if keys.is_empty() => {}
                Ok(Some(keys)) => {
                    if missing_shard_count == 0 {
                        tracing::error!(
                            target_id = %disk_id,
                            directory = %config.dir.display(),
                            "a disk lacks shards that it had acknowledged; repair will rebuild \
                             them. Unless it was restored from a snapshot or a copy, check that \
                             its drive honours flushes"
                        );
                    }
                    missing_shard_count += keys.len();
                    self.set_trust(disk_id, DiskTrust::Incomplete);
                    wait_until(|| store.damaged_keys().len() <= PENDING_REPAIRS_MAX).await;
                }
                Err(error) => {
                    tracing::debug!(target_id = %disk_id, %error, "failed to check part of a disk; will retry");
                    sleep(POLL_INTERVAL.scaled()).await;
                }
            }
        }
        if self.trust(config, store) == DiskTrust::Incomplete {
            // The stripe table does not have the shards of metadata backups.
            store.request_backup_audit();
            // The scan leaves moving slots to repair, which goes through all their shards.
            wait_until(|| {
                store.pending_repair_count() == 0
                    && store.backup_audit_request_count() == 0
                    && !is_any_move_unfinished(&map_at_start, &self.metadata.map(), disk_id)
            })
            .await;
            tracing::info!(target_id = %disk_id, missing_shards = missing_shard_count, "finished checking and refilling a disk");
        }
        self.set_trust(disk_id, DiskTrust::Verified);
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Whether a slot that was moving to or from the disk in `earlier_map` is still moving.
fn is_any_move_unfinished(earlier_map: &ClusterMap, map: &ClusterMap, disk_id: DiskId) -> bool {
    let is_moving = |slot: &Slot| {
        !slot.sources.is_empty() && (slot.disk == disk_id || slot.sources.contains(&disk_id))
    };
    let earlier_slots = earlier_map.groups.iter().flat_map(|group| &group.slots);
    let slots = map.groups.iter().flat_map(|group| &group.slots);
    earlier_slots
        .zip(slots)
        .any(|(earlier_slot, slot)| is_moving(earlier_slot) && is_moving(slot))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::fixtures::identity_group;

    #[test]
    fn only_a_disk_that_is_as_it_was_closed_is_trusted() {
        let progress = |sequence, shard_count| DiskProgress {
            sequence,
            shard_count,
            shard_bytes: shard_count * 4096,
        };
        let claim = NodeClaim {
            disks: [1, 2].map(|id| (DiskId(id), progress(50, 7))).into(),
            closed_disks: [DiskId(1)].into(),
            ..NodeClaim::default()
        };
        let trust = |id, opened| initial_trust(DiskId(id), opened, &claim);
        assert_eq!(trust(1, progress(50, 7)), DiskTrust::Verified);
        assert_eq!(trust(1, progress(49, 7)), DiskTrust::Incomplete);
        assert_eq!(trust(1, progress(50, 6)), DiskTrust::Unverified);
        assert_eq!(trust(2, progress(50, 7)), DiskTrust::Unverified);
        assert_eq!(trust(2, progress(49, 6)), DiskTrust::Incomplete);
        assert_eq!(trust(3, progress(50, 7)), DiskTrust::Unverified);
    }

    #[test]
    fn refill_waits_only_for_moves_that_were_under_way() {
        let map_with_move = |slot_index: usize| {
            let mut group = identity_group();
            group.slots[slot_index].sources = vec![DiskId(20)];
            ClusterMap {
                groups: vec![group],
                ..ClusterMap::default()
            }
        };
        let earlier_map = map_with_move(3);
        for disk_id in [DiskId(3), DiskId(20)] {
            assert!(is_any_move_unfinished(&earlier_map, &earlier_map, disk_id));
            assert!(!is_any_move_unfinished(
                &earlier_map,
                &map_with_move(4),
                disk_id
            ));
        }
    }
}
