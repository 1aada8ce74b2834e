//! Opens a node's disks independently of each other. Each disk is served as soon as it opens.
//! Opening takes seconds, or many minutes if the headers in all segment files must be read.
//!
//! A disk that does not open can be in one of these states:
//!
//! - *Missing*: its directory is absent or empty, perhaps because it is not mounted yet. The node
//!   waits for it.
//! - *Misplaced*: it was found in a directory that is configured for another disk.
//! - *Lost*: the node has given up on it, and has reported that through the `on_poison` callback.
//!   The cluster never trusts a lost disk again.
//!
//! A disk that stops responding while it is being opened is marked as lost after
//! `hung_disk_timeout`.
//!
//! Invariant: a missing disk is not marked as lost until `missing_disk_timeout` has passed.

use crate::StartError;
use crate::config::{DiskConfig, NodeConfig};
use crate::disk::Disk;
use crate::disk_state::{DiskOpenState, DiskOpenStates};
use crate::missing::{is_missing_disk_error, wait_for_any_disk};
use crate::service::SharedNodeState;
use crate::store::{
    DiskSettings, DiskStore, OpenError, PoisonCallback, SUPERBLOCK_FILE_NAME, ScanProgress,
};
use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::OfflineDisk;
use tenfour_rdma::Buffer;
use tenfour_types::{DiskId, Scaled};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long to keep retrying at `FAST_RETRY_INTERVAL` when another process holds a disk's lock.
/// Just after a restart, that may be the node's previous process.
const FAST_RETRY_PERIOD: Duration = Duration::from_secs(5);
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Retry interval once `FAST_RETRY_PERIOD` has passed. A disk can stay locked for a long time,
/// because a killed process exits only after all its disk I/O has returned.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Once the first disk is open, the node waits this long for the others before it starts serving.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(5);
/// If no disk is open after this long, the node starts anyway and continues to open the disks in
/// the background. If every disk fails to open before then, startup fails immediately.
pub(crate) const FIRST_DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for the other disks to open before a disk is marked as lost. Opening them may
/// reveal that the supposedly lost disk is merely mounted in the wrong directory.
const MISPLACED_DISK_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of unindexed segment files that are added to the shard index before the disk is
/// served. If more segments are unindexed, they are scanned in the background instead. A crash
/// alone never leaves that many.
const FOREGROUND_REPLAY_SEGMENTS_MAX: usize = 64;
/// Maximum length of the reason that a heartbeat reports for an offline disk.
const OFFLINE_REASON_CHARS_MAX: usize = 300;

type OpenDiskFn =
    dyn Fn(&DiskConfig, &ScanProgress) -> Result<DiskStore<Buffer>, OpenError> + Send + Sync;

/// Returns the configured disks that are not fully in service, with the reasons.
pub(crate) fn offline_disks(config: &NodeConfig, node_state: &SharedNodeState) -> Vec<OfflineDisk> {
    let open_disks = node_state.open_disks();
    let unopened_disk_states = node_state.unopened_disk_states.borrow().clone();
    let describe_unopened_disk = |disk_config: &DiskConfig| {
        let (is_opening, reason) = match (
            open_disks.get(&disk_config.id),
            unopened_disk_states.get(&disk_config.id)?,
        ) {
            (None, DiskOpenState::Opening(progress)) => {
                (true, describe_progress("opening", progress))
            }
            (None, DiskOpenState::Hung) => (false, "the disk is not responding".to_owned()),
            (None, DiskOpenState::OpenFailed(reason) | DiskOpenState::Misplaced(_, reason)) => {
                (false, reason.clone())
            }
            _ => return None,
        };
        Some(new_offline_disk(disk_config, is_opening, reason))
    };
    let unopened_disks = config.disks.iter().filter_map(describe_unopened_disk);
    let poisoned_or_rebuilding_disks = config.disks.iter().filter_map(|disk_config| {
        let store = open_disks.get(&disk_config.id)?;
        match (store.poison_reason(), store.rebuild_progress()) {
            (Some(reason), _) => Some(new_offline_disk(disk_config, false, reason.to_owned())),
            (None, Some(progress)) => {
                let activity =
                    "rebuilding its index, and serving only some of its shards meanwhile";
                Some(new_offline_disk(
                    disk_config,
                    true,
                    describe_progress(activity, progress),
                ))
            }
            (None, None) => None,
        }
    });
    unopened_disks.chain(poisoned_or_rebuilding_disks).collect()
}

fn new_offline_disk(disk_config: &DiskConfig, is_opening: bool, reason: String) -> OfflineDisk {
    let dir = disk_config.dir.display().to_string();
    OfflineDisk {
        disk: disk_config.id,
        dir,
        is_opening,
        reason: reason.chars().take(OFFLINE_REASON_CHARS_MAX).collect(),
    }
}

fn describe_progress(activity: &str, progress: &ScanProgress) -> String {
    match progress.segment_counts() {
        (_, 0) => activity.to_owned(),
        (segments_read, total_segments) => {
            format!("{activity}: {segments_read} of {total_segments} segments read")
        }
    }
}

/// Opens a node's disks in the background, until dropped.
pub(crate) struct DiskOpener {
    opener_state: Arc<OpenerState>,
    open_tasks: JoinSet<()>,
}

struct OpenerState {
    node_state: Arc<SharedNodeState>,
    /// The error of each disk that failed to open, keyed by the disk's index in the configuration.
    /// One of these errors is reported if no disk opens.
    open_errors: parking_lot::Mutex<BTreeMap<usize, StartError>>,
    open_disk: Box<OpenDiskFn>,
    on_poison: PoisonCallback,
    missing_disk_timeout: Duration,
    hung_disk_timeout: Duration,
}

impl DiskOpener {
    /// Starts opening all disks concurrently.
    pub(crate) fn open<D: Disk>(
        config: &NodeConfig,
        node_state: &Arc<SharedNodeState>,
        open_device: impl Fn(&DiskConfig) -> io::Result<D> + Send + Sync + 'static,
        on_poison: PoisonCallback,
    ) -> Self {
        let node_config = config.clone();
        let store_on_poison = Arc::clone(&on_poison);
        let open_disk = move |disk_config: &DiskConfig, progress: &ScanProgress| {
            open_disk_with_fast_retries(
                &node_config,
                disk_config,
                &open_device,
                &store_on_poison,
                progress,
            )
        };
        let opener_state = Arc::new(OpenerState {
            node_state: Arc::clone(node_state),
            open_errors: parking_lot::Mutex::default(),
            open_disk: Box::new(open_disk),
            on_poison,
            missing_disk_timeout: config.missing_disk_timeout.scaled(),
            hung_disk_timeout: config.hung_disk_timeout.scaled(),
        });
        let mut open_tasks = JoinSet::new();
        for (config_index, disk_config) in config.disks.iter().cloned().enumerate() {
            open_tasks
                .spawn(Arc::clone(&opener_state).open_with_retries(config_index, disk_config));
        }
        Self {
            opener_state,
            open_tasks,
        }
    }

    /// Resolves when the node can start serving, which is at the earliest of these events:
    ///
    /// - every disk has either opened or failed;
    /// - `STRAGGLER_TIMEOUT` has passed since the first disk opened;
    /// - `first_disk_timeout` has passed.
    ///
    /// Fails if every disk has failed.
    pub(crate) async fn wait_until_ready(
        &self,
        first_disk_timeout: Duration,
    ) -> Result<(), StartError> {
        let straggler_timeout = async {
            self.opener_state.node_state.wait_for_any_open_disk().await;
            sleep(STRAGGLER_TIMEOUT.scaled()).await;
        };
        tokio::select! {
            biased;
            () = self.opener_state.wait_until_no_disk_is_opening() => self.opener_state.take_startup_error().map_or(Ok(()), Err),
            () = straggler_timeout => {
                tracing::warn!(disks = ?self.opening_disk_ids(), "some disks are slow to open; the node serves its other disks in the meantime");
                Ok(())
            }
            () = sleep(first_disk_timeout) => {
                tracing::warn!(disks = ?self.opening_disk_ids(), "starting the node with no disk open yet; each disk will be served once it opens");
                Ok(())
            }
        }
    }

    /// Resolves once every disk has failed to open. Never resolves if any disk opens.
    pub(crate) async fn wait_until_all_failed(&self) -> StartError {
        self.opener_state.wait_until_no_disk_is_opening().await;
        match self.opener_state.take_startup_error() {
            Some(error) => error,
            None => pending().await,
        }
    }

    fn opening_disk_ids(&self) -> Vec<DiskId> {
        let unopened_disk_states = self.opener_state.node_state.unopened_disk_states.borrow();
        let opening_disks = unopened_disk_states
            .iter()
            .filter(|(_, state)| state.is_opening());
        opening_disks.map(|(disk_id, _)| *disk_id).collect()
    }

    pub(crate) async fn stop(mut self) {
        self.open_tasks.shutdown().await;
    }
}

impl OpenerState {
    /// Returns the error to report for a failed startup, or `None` if a disk is open. Picks the
    /// error of the first configured disk that is not missing. If all disks are missing, picks the
    /// first disk's error.
    fn take_startup_error(&self) -> Option<StartError> {
        if !self.node_state.open_disks().is_empty() {
            return None;
        }
        let mut open_errors = self.open_errors.lock();
        let preferred_error = open_errors
            .iter()
            .min_by_key(|(config_index, error)| (error.is_missing(), **config_index));
        let preferred_config_index = preferred_error.map(|(config_index, _)| *config_index);
        preferred_config_index.and_then(|config_index| open_errors.remove(&config_index))
    }

    async fn wait_until_no_disk_is_opening(&self) {
        let is_none_opening =
            |states: &DiskOpenStates| !states.values().any(DiskOpenState::is_opening);
        // Cannot fail: `self` keeps the watch channel's sender alive.
        let _ = self
            .node_state
            .unopened_disk_states
            .subscribe()
            .wait_for(is_none_opening)
            .await;
    }

    /// Opens a disk, retrying while it is missing, read-only or in use.
    async fn open_with_retries(self: Arc<Self>, config_index: usize, disk_config: DiskConfig) {
        let mut first_read_only_error_at = None;
        let mut is_transient_error = false;
        loop {
            let error = match self.open_in_thread(&disk_config, is_transient_error).await {
                Ok(store) => {
                    return self.node_state.add_disk(store);
                }
                Err(error) => error,
            };
            let is_missing = !disk_config.may_create && error.is_missing();
            // A read-only disk may merely be mounted with the wrong options, so it gets the same
            // grace period as a missing disk.
            let is_in_read_only_grace_period = error.is_read_only()
                && first_read_only_error_at
                    .get_or_insert_with(Instant::now)
                    .elapsed()
                    < self.missing_disk_timeout;
            is_transient_error = is_in_read_only_grace_period || error.is_retryable();
            let is_lost = !disk_config.may_create
                && !is_missing
                && !is_transient_error
                && error.is_data_loss();
            tracing::error!(
                target_id = %disk_config.id,
                %error,
                missing = is_missing,
                lost = is_lost,
                "failed to open a disk"
            );
            let open_state = match &error {
                StartError::Disk {
                    source: source @ OpenError::WrongDisk { found, .. },
                    ..
                } => DiskOpenState::Misplaced(found.1, source.to_string()),
                StartError::Disk { source, .. } => DiskOpenState::OpenFailed(source.to_string()),
                _ => DiskOpenState::OpenFailed(error.to_string()),
            };
            self.open_errors.lock().insert(config_index, error);
            self.set_open_state(&disk_config, open_state);
            if is_lost {
                self.mark_lost_unless_misplaced(&disk_config).await;
            }
            if is_transient_error {
                sleep(SLOW_RETRY_INTERVAL.scaled()).await;
                continue;
            }
            if !is_missing || !self.wait_for_disk_or_mark_lost(&disk_config).await {
                return;
            }
            tracing::info!(
                target_id = %disk_config.id,
                directory = %disk_config.dir.display(),
                "a disk that was missing is now available"
            );
        }
    }

    fn set_open_state(&self, disk_config: &DiskConfig, open_state: DiskOpenState) {
        self.node_state
            .unopened_disk_states
            .send_modify(|states| drop(states.insert(disk_config.id, open_state)));
    }

    /// Waits up to `missing_disk_timeout` for a missing disk, and returns whether it appeared. If
    /// it did not appear, calls `mark_lost_unless_misplaced`.
    async fn wait_for_disk_or_mark_lost(&self, disk_config: &DiskConfig) -> bool {
        if timeout(
            self.missing_disk_timeout,
            wait_for_any_disk(from_ref(disk_config)),
        )
        .await
        .is_ok()
        {
            return true;
        }
        self.mark_lost_unless_misplaced(disk_config).await;
        false
    }

    /// Marks a disk as lost, unless the disk turns up in a directory configured for another disk.
    /// First waits briefly for the other disks to open, since only opening them reveals such a
    /// mix-up.
    async fn mark_lost_unless_misplaced(&self, disk_config: &DiskConfig) {
        let _ = timeout(
            MISPLACED_DISK_CHECK_TIMEOUT.scaled(),
            self.wait_until_no_disk_is_opening(),
        )
        .await;
        let holds_this_disk = |state: &DiskOpenState| matches!(state, DiskOpenState::Misplaced(found_disk, _) if *found_disk == disk_config.id);
        if !self
            .node_state
            .unopened_disk_states
            .borrow()
            .values()
            .any(holds_this_disk)
        {
            tracing::error!(
                target_id = %disk_config.id,
                directory = %disk_config.dir.display(),
                "marking a disk as lost: it is still missing, or failed to open with a permanent error"
            );
            (self.on_poison)(disk_config.id);
        }
    }

    /// Opens a disk on its own thread. There is no time limit as long as opening makes progress.
    ///
    /// After `hung_disk_timeout` without progress, the disk is marked as lost. It is still served
    /// if it opens later, since it may hold the last good copy of a shard.
    async fn open_in_thread(
        self: &Arc<Self>,
        disk_config: &DiskConfig,
        is_retry: bool,
    ) -> Result<DiskStore<Buffer>, StartError> {
        let progress = Arc::<ScanProgress>::default();
        let _cancel_guard = CancelOnDrop(Arc::clone(&progress));
        let (result_sender, mut result_receiver) = oneshot::channel();
        let opener_state = Arc::clone(self);
        let thread_disk_config = disk_config.clone();
        let thread_progress = Arc::clone(&progress);
        let open_and_send_result = move || {
            drop(result_sender.send((opener_state.open_disk)(
                &thread_disk_config,
                &thread_progress,
            )));
        };
        let into_start_error = |source: OpenError| {
            let disk = disk_config.id;
            let dir = disk_config.dir.clone();
            StartError::Disk { disk, dir, source }
        };
        std::thread::Builder::new()
            .name(format!("open-{}", disk_config.id))
            .spawn(open_and_send_result)
            .map_err(|error| into_start_error(error.into()))?;
        // On a retry after a transient error, keep the `OpenFailed` state until opening makes
        // progress or `SLOW_RETRY_INTERVAL` passes. Switching to `Opening` at once would clear the
        // cluster's alert about this offline disk on every retry.
        let state_update_deadline = Instant::now()
            + if is_retry {
                SLOW_RETRY_INTERVAL.scaled()
            } else {
                Duration::ZERO
            };
        while progress.disk_response_count() == 0 && Instant::now() < state_update_deadline {
            if let Ok(result) = timeout(FAST_RETRY_INTERVAL, &mut result_receiver).await {
                return result
                    .map_err(|_| StartError::Panicked)?
                    .map_err(into_start_error);
            }
        }
        self.set_open_state(disk_config, DiskOpenState::Opening(Arc::clone(&progress)));
        let mut last_response_count = progress.disk_response_count();
        let mut is_marked_lost = false;
        loop {
            match timeout(self.hung_disk_timeout, &mut result_receiver).await {
                Ok(result) => {
                    return result
                        .map_err(|_| StartError::Panicked)?
                        .map_err(into_start_error);
                }
                Err(_)
                    if !is_marked_lost && progress.disk_response_count() == last_response_count =>
                {
                    tracing::error!(
                        target_id = %disk_config.id,
                        directory = %disk_config.dir.display(),
                        timeout = ?self.hung_disk_timeout,
                        "marking a disk as lost: it stopped responding while being opened"
                    );
                    is_marked_lost = true;
                    self.set_open_state(disk_config, DiskOpenState::Hung);
                    (self.on_poison)(disk_config.id);
                }
                Err(_) => last_response_count = progress.disk_response_count(),
            }
        }
    }
}

/// Cancels the opening of a disk when dropped.
struct CancelOnDrop(Arc<ScanProgress>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

fn open_disk_with_fast_retries<D: Disk>(
    config: &NodeConfig,
    disk_config: &DiskConfig,
    open_device: &impl Fn(&DiskConfig) -> io::Result<D>,
    on_poison: &PoisonCallback,
    progress: &ScanProgress,
) -> Result<DiskStore<Buffer>, OpenError> {
    let started_at = Instant::now();
    loop {
        match open_or_create_store(config, disk_config, open_device, on_poison, progress) {
            Err(error)
                if error.is_retryable() && started_at.elapsed() < FAST_RETRY_PERIOD.scaled() =>
            {
                std::thread::sleep(FAST_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

fn open_or_create_store<D: Disk>(
    config: &NodeConfig,
    disk_config: &DiskConfig,
    open_device: &impl Fn(&DiskConfig) -> io::Result<D>,
    on_poison: &PoisonCallback,
    progress: &ScanProgress,
) -> Result<DiskStore<Buffer>, OpenError> {
    let settings = DiskSettings {
        cluster: config.cluster,
        node: config.node,
        disk_id: disk_config.id,
        capacity_bytes: disk_config.capacity_bytes,
        segment_bytes: config.segment_bytes,
    };
    let device = open_device(disk_config).map_err(|error| {
        match !disk_config.may_create && is_missing_disk_error(disk_config, &error) {
            true => OpenError::Missing,
            false => error.into(),
        }
    })?;
    let has_superblock = device
        .list()?
        .iter()
        .any(|name| name == SUPERBLOCK_FILE_NAME);
    let store = match disk_config.may_create && !has_superblock {
        true => DiskStore::create(device, settings, Arc::clone(on_poison)),
        false => DiskStore::open_with_progress(
            device,
            settings,
            Arc::clone(on_poison),
            progress,
            FOREGROUND_REPLAY_SEGMENTS_MAX,
        ),
    }?;
    store.set_compaction_rate(config.gc.compaction_bytes_per_second);
    Ok(store)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;
    use std::sync::mpsc;
    use tenfour_rdma::ClusterKey;
    use tenfour_types::{ClusterId, NodeId};

    #[tokio::test]
    async fn node_starts_without_its_slow_disk_and_serves_it_once_open() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = NodeConfig::new(
            ClusterId([1; 16]),
            ClusterKey::from_bytes([3; 32]),
            NodeId(1),
        );
        let id = DiskId(1);
        let disk_dir = dir.path().to_owned();
        config.disks = vec![DiskConfig {
            id,
            dir: disk_dir,
            capacity_bytes: 256 << 20,
            may_create: true,
        }];
        let node_state = Arc::new(SharedNodeState::new(&config));
        let (gate_sender, gate_receiver) = mpsc::channel::<()>();
        let gate_receiver = parking_lot::Mutex::new(gate_receiver);
        let open_device = move |disk_config: &DiskConfig| {
            gate_receiver.lock().recv().map_err(io::Error::other)?;
            RealDisk::open(&disk_config.dir)
        };
        let opener = DiskOpener::open(&config, &node_state, open_device, Arc::new(|_| {}));
        opener
            .wait_until_ready(Duration::from_millis(50))
            .await
            .unwrap();
        let reported_disks = offline_disks(&config, &node_state);
        assert!(
            reported_disks.len() == 1
                && reported_disks[0].is_opening
                && reported_disks[0].disk == id,
            "{reported_disks:?}"
        );
        gate_sender.send(()).unwrap();
        node_state.wait_for_any_open_disk().await;
        assert_eq!(offline_disks(&config, &node_state), []);
        opener.stop().await;
    }
}
