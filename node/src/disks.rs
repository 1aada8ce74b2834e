//! Opens a node's disks independently: an open disk is served however long the others take, and a
//! missing disk is awaited.
//!
//! Opening takes seconds, or many minutes if all segment headers must be read. A disk is marked as
//! lost only after a long time without a response, and without affecting the others. Invariant: a
//! disk that appears in time is never reported as lost, since a lost disk is never trusted again.

use crate::StartError;
use crate::config::{NodeConfig, TargetConfig};
use crate::disk::Disk;
use crate::disk_state::{DiskState, DiskStates};
use crate::missing::{is_missing, wait_for_any_disk};
use crate::service::NodeState;
use crate::store::{OnPoison, OpenError, Progress, SUPERBLOCK, Target, TargetSettings};
use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::OfflineDisk;
use tenfour_rdma::Buffer;
use tenfour_types::{Scaled, TargetId};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long to retry a disk that is locked: the node's previous process may not have released it
/// yet.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Retry interval after `IN_USE_TIMEOUT`. A killed process exits, and releases its disks, only once
/// all of its disks have responded.
const REOPEN_INTERVAL: Duration = Duration::from_secs(10);
/// Once the first disk is open, the node waits this long for the others before it starts serving.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(5);
/// If no disk is open after this long, the node starts without one. A node that cannot start and is
/// being restarted in a loop exits sooner.
pub(crate) const FIRST_DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for the other disks to open before a disk is marked lost, since it may turn up
/// in one of their directories.
const MISPLACED_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// If the index lacks more segments than this, the disk is served while they are replayed. A crash
/// alone never leaves this many segments unindexed.
const FOREGROUND_REPLAY_SEGMENTS_MAX: usize = 64;
/// Maximum length of a disk's reason in a heartbeat.
const REASON_CHARS_MAX: usize = 300;

type OpenFn = dyn Fn(&TargetConfig, &Progress) -> Result<Target<Buffer>, OpenError> + Send + Sync;

/// Returns the configured disks that are not fully in service, with the reasons.
pub(crate) fn offline_disks(config: &NodeConfig, node_state: &NodeState) -> Vec<OfflineDisk> {
    let (targets, disk_states) = (
        node_state.targets(),
        node_state.disk_states.borrow().clone(),
    );
    let describe_closed = |target: &TargetConfig| {
        let (is_opening, reason) = match (targets.get(&target.id), disk_states.get(&target.id)?) {
            (None, DiskState::Opening(progress)) => (true, describe_progress("opening", progress)),
            (None, DiskState::Hung) => (false, "the disk is not responding".to_owned()),
            (None, DiskState::OpenFailed(reason) | DiskState::Misplaced(_, reason)) => {
                (false, reason.clone())
            }
            _ => return None,
        };
        Some(offline_disk(target, is_opening, reason))
    };
    let closed = config.targets.iter().filter_map(describe_closed);
    let open = config.targets.iter().filter_map(|target| {
        let open = targets.get(&target.id)?;
        match (open.poison_reason(), open.rebuild_progress()) {
            (Some(reason), _) => Some(offline_disk(target, false, reason.to_owned())),
            (None, Some(progress)) => {
                let activity =
                    "rebuilding its index, and serving only some of its shards meanwhile";
                Some(offline_disk(
                    target,
                    true,
                    describe_progress(activity, progress),
                ))
            }
            (None, None) => None,
        }
    });
    closed.chain(open).collect()
}

fn offline_disk(target: &TargetConfig, is_opening: bool, reason: String) -> OfflineDisk {
    let dir = target.dir.display().to_string();
    OfflineDisk {
        target: target.id,
        folder: dir,
        is_late: is_opening,
        why: reason.chars().take(REASON_CHARS_MAX).collect(),
    }
}

fn describe_progress(activity: &str, progress: &Progress) -> String {
    match progress.segments() {
        (_, 0) => activity.to_owned(),
        (read, total) => format!("{activity}: {read} of {total} segments read"),
    }
}

/// Opens a node's disks in the background, until dropped.
pub(crate) struct DiskOpener {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    node_state: Arc<NodeState>,
    /// Open errors by position in the configuration; reported if no disk opens.
    errors: parking_lot::Mutex<BTreeMap<usize, StartError>>,
    open: Box<OpenFn>,
    on_poison: OnPoison,
    missing_for: Duration,
    hung_after: Duration,
}

impl DiskOpener {
    /// Starts opening all disks concurrently.
    pub(crate) fn open<D: Disk>(
        config: &NodeConfig,
        node_state: &Arc<NodeState>,
        disk: impl Fn(&TargetConfig) -> io::Result<D> + Send + Sync + 'static,
        on_poison: OnPoison,
    ) -> Self {
        let (settings, poison) = (config.clone(), Arc::clone(&on_poison));
        let open = move |target: &TargetConfig, progress: &Progress| {
            open_one(&settings, target, &disk, &poison, progress)
        };
        let shared = Arc::new(Shared {
            node_state: Arc::clone(node_state),
            errors: parking_lot::Mutex::default(),
            open: Box::new(open),
            on_poison,
            missing_for: config.missing_disk_timeout.scaled(),
            hung_after: config.hung_after.scaled(),
        });
        let mut tasks = JoinSet::new();
        for (position, target) in config.targets.iter().cloned().enumerate() {
            tasks.spawn(Arc::clone(&shared).open_with_retries(position, target));
        }
        Self { shared, tasks }
    }

    /// Resolves when the node can serve: all disks have opened or failed, or one is open and the
    /// others are slow, or none is open after `first_disk_timeout`.
    pub(crate) async fn ready(&self, first_disk_timeout: Duration) -> Result<(), StartError> {
        let first_target_open = async {
            self.shared.node_state.wait_for_any_target().await;
            sleep(STRAGGLER_TIMEOUT.scaled()).await;
        };
        tokio::select! {
            biased;
            () = self.shared.wait_until_settled() => self.shared.startup_error().map_or(Ok(()), Err),
            () = first_target_open => {
                tracing::warn!(disks = ?self.opening(), "some disks are slow to open; serving the others meanwhile");
                Ok(())
            }
            () = sleep(first_disk_timeout) => {
                tracing::warn!(disks = ?self.opening(), "no disk is open yet; each will be served once it opens");
                Ok(())
            }
        }
    }

    /// Resolves if no disk can be opened.
    pub(crate) async fn all_failed(&self) -> StartError {
        self.shared.wait_until_settled().await;
        match self.shared.startup_error() {
            Some(error) => error,
            None => pending().await,
        }
    }

    fn opening(&self) -> Vec<TargetId> {
        let disk_states = self.shared.node_state.disk_states.borrow();
        let opening = disk_states.iter().filter(|(_, state)| state.is_opening());
        opening.map(|(id, _)| *id).collect()
    }

    /// Stops opening disks.
    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

impl Shared {
    /// Returns the error to report if no disk is open.
    fn startup_error(&self) -> Option<StartError> {
        if !self.node_state.targets().is_empty() {
            return None;
        }
        let mut errors = self.errors.lock();
        let first = errors
            .iter()
            .min_by_key(|(position, error)| (error.is_missing(), **position));
        let first = first.map(|(position, _)| *position);
        first.and_then(|position| errors.remove(&position))
    }

    /// Resolves when no disk is being opened.
    async fn wait_until_settled(&self) {
        let is_settled = |states: &DiskStates| !states.values().any(DiskState::is_opening);
        // Cannot fail: `self` holds the sender.
        let _ = self
            .node_state
            .disk_states
            .subscribe()
            .wait_for(is_settled)
            .await;
    }

    /// Opens a disk, retrying while it is missing, read-only or in use.
    async fn open_with_retries(self: Arc<Self>, position: usize, target: TargetConfig) {
        let (mut read_only_since, mut is_transient) = (None, false);
        loop {
            let error = match self.open_in_thread(&target, is_transient).await {
                Ok(opened) => {
                    return self.node_state.add_target(opened);
                }
                Err(error) => error,
            };
            let is_missing = !target.create && error.is_missing();
            // A read-only disk may merely be mounted wrongly, so it gets the same grace period as a
            // missing one.
            let is_fixable = error.is_read_only()
                && read_only_since.get_or_insert_with(Instant::now).elapsed() < self.missing_for;
            is_transient = is_fixable || error.is_retryable();
            let is_lost = !target.create && !is_missing && !is_transient && error.is_loss();
            tracing::error!(
                target_id = %target.id,
                %error,
                missing = is_missing,
                lost = is_lost,
                "failed to open a disk"
            );
            let state = match &error {
                StartError::Target {
                    source: source @ OpenError::WrongTarget { found, .. },
                    ..
                } => DiskState::Misplaced(found.1, source.to_string()),
                StartError::Target { source, .. } => DiskState::OpenFailed(source.to_string()),
                _ => DiskState::OpenFailed(error.to_string()),
            };
            self.errors.lock().insert(position, error);
            self.set_state(&target, state);
            if is_lost {
                self.mark_lost(&target).await;
            }
            if is_transient {
                sleep(REOPEN_INTERVAL.scaled()).await;
                continue;
            }
            if !is_missing || !self.wait_for_disk(&target).await {
                return;
            }
            tracing::info!(
                target_id = %target.id,
                folder = %target.dir.display(),
                "a missing disk has appeared"
            );
        }
    }

    fn set_state(&self, target: &TargetConfig, state: DiskState) {
        self.node_state
            .disk_states
            .send_modify(|states| drop(states.insert(target.id, state)));
    }

    /// Returns whether a missing disk appears in time. If not, marks it as lost, unless it is in
    /// another disk's directory.
    async fn wait_for_disk(&self, target: &TargetConfig) -> bool {
        if timeout(self.missing_for, wait_for_any_disk(from_ref(target)))
            .await
            .is_ok()
        {
            return true;
        }
        self.mark_lost(target).await;
        false
    }

    /// Marks a disk as lost, unless it is in another disk's directory. Waits briefly for the other
    /// disks to open, which reveals such a mix-up.
    async fn mark_lost(&self, target: &TargetConfig) {
        let _ = timeout(MISPLACED_CHECK_TIMEOUT.scaled(), self.wait_until_settled()).await;
        let is_misplaced = |state: &DiskState| matches!(state, DiskState::Misplaced(found, _) if *found == target.id);
        if !self
            .node_state
            .disk_states
            .borrow()
            .values()
            .any(is_misplaced)
        {
            tracing::error!(
                target_id = %target.id,
                folder = %target.dir.display(),
                "marking a disk as lost: it is still missing"
            );
            (self.on_poison)(target.id);
        }
    }

    /// Opens a disk on its own thread, with no time limit while it makes progress. A disk that
    /// hangs is marked as lost, but is still served if it opens later, since it may hold the last
    /// good copy of a shard.
    async fn open_in_thread(
        self: &Arc<Self>,
        target: &TargetConfig,
        was_in_use: bool,
    ) -> Result<Target<Buffer>, StartError> {
        let progress = Arc::<Progress>::default();
        let _cancel_guard = CancelOnDrop(Arc::clone(&progress));
        let (sender, mut receiver) = oneshot::channel();
        let (this, target_config, thread_progress) =
            (Arc::clone(self), target.clone(), Arc::clone(&progress));
        let open = move || drop(sender.send((this.open)(&target_config, &thread_progress)));
        let start_error = |source: OpenError| {
            let (target, dir) = (target.id, target.dir.clone());
            StartError::Target {
                target,
                dir,
                source,
            }
        };
        std::thread::Builder::new()
            .name(format!("open-{}", target.id))
            .spawn(open)
            .map_err(|error| start_error(error.into()))?;
        // A disk that was in use stays reported as out of service, not as opening, until it
        // responds. Otherwise each retry would reset the alert.
        let deadline = Instant::now()
            + if was_in_use {
                REOPEN_INTERVAL.scaled()
            } else {
                Duration::ZERO
            };
        while progress.steps() == 0 && Instant::now() < deadline {
            if let Ok(opened) = timeout(RETRY_INTERVAL, &mut receiver).await {
                return opened
                    .map_err(|_| StartError::Panicked)?
                    .map_err(start_error);
            }
        }
        self.set_state(target, DiskState::Opening(Arc::clone(&progress)));
        let (mut steps, mut is_lost) = (progress.steps(), false);
        loop {
            match timeout(self.hung_after, &mut receiver).await {
                Ok(opened) => {
                    return opened
                        .map_err(|_| StartError::Panicked)?
                        .map_err(start_error);
                }
                Err(_) if !is_lost && progress.steps() == steps => {
                    tracing::error!(
                        target_id = %target.id,
                        folder = %target.dir.display(),
                        silent_for = ?self.hung_after,
                        "marking a disk as lost: it stopped responding while being opened"
                    );
                    is_lost = true;
                    self.set_state(target, DiskState::Hung);
                    (self.on_poison)(target.id);
                }
                Err(_) => steps = progress.steps(),
            }
        }
    }
}

/// Cancels opening when dropped.
struct CancelOnDrop(Arc<Progress>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

fn open_one<D: Disk>(
    config: &NodeConfig,
    target: &TargetConfig,
    disk: &impl Fn(&TargetConfig) -> io::Result<D>,
    on_poison: &OnPoison,
    progress: &Progress,
) -> Result<Target<Buffer>, OpenError> {
    let started = Instant::now();
    loop {
        match try_open(config, target, disk, on_poison, progress) {
            Err(error) if error.is_retryable() && started.elapsed() < IN_USE_TIMEOUT.scaled() => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            opened => return opened,
        }
    }
}

fn try_open<D: Disk>(
    config: &NodeConfig,
    target: &TargetConfig,
    disk: &impl Fn(&TargetConfig) -> io::Result<D>,
    on_poison: &OnPoison,
    progress: &Progress,
) -> Result<Target<Buffer>, OpenError> {
    let settings = TargetSettings {
        cluster: config.cluster,
        node: config.node,
        target: target.id,
        capacity_bytes: target.capacity_bytes,
        segment_bytes: config.segment_bytes,
    };
    let disk =
        disk(target).map_err(|error| match !target.create && is_missing(target, &error) {
            true => OpenError::Missing,
            false => error.into(),
        })?;
    let has_superblock = disk.list()?.iter().any(|name| name == SUPERBLOCK);
    let opened = match target.create && !has_superblock {
        true => Target::create(disk, settings, Arc::clone(on_poison)),
        false => Target::open_with_progress(
            disk,
            settings,
            Arc::clone(on_poison),
            progress,
            FOREGROUND_REPLAY_SEGMENTS_MAX,
        ),
    }?;
    opened.set_compaction_rate(config.collect.moved_bytes_per_second);
    Ok(opened)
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
        let (id, path) = (TargetId(1), dir.path().to_owned());
        config.targets = vec![TargetConfig {
            id,
            dir: path,
            capacity_bytes: 256 << 20,
            create: true,
        }];
        let node_state = Arc::new(NodeState::new(&config));
        let (open, gate) = mpsc::channel::<()>();
        let gate = parking_lot::Mutex::new(gate);
        let disk = move |target: &TargetConfig| {
            gate.lock().recv().map_err(io::Error::other)?;
            RealDisk::open(&target.dir)
        };
        let disks = DiskOpener::open(&config, &node_state, disk, Arc::new(|_| {}));
        disks.ready(Duration::from_millis(50)).await.unwrap();
        let offline = offline_disks(&config, &node_state);
        assert!(
            offline.len() == 1 && offline[0].is_late && offline[0].target == id,
            "{offline:?}"
        );
        open.send(()).unwrap();
        node_state.wait_for_any_target().await;
        assert_eq!(offline_disks(&config, &node_state), []);
        disks.stop().await;
    }
}
