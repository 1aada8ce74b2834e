//! The disks of a node, each for itself: one that is open is served, however long another one takes, and one that is missing is waited for.
//!
//! To open a disk takes seconds, or many minutes where the headers of all its segments have to be read. It is given up only when it has not answered for
//! long, and then alone.
//! Invariant: a disk that comes in time was never called lost, since a target that is called so is never trusted again.

use crate::StartError;
use crate::config::{NodeConfig, TargetConfig};
use crate::disk::Disk;
use crate::disk_state::{DiskState, DiskStates};
use crate::missing::{is_missing, one_comes};
use crate::service::Inner;
use crate::store::{OnPoison, OpenError, Progress, SUPERBLOCK, Target, TargetSettings};
use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::DiskOut;
use tenfour_rdma::Buffer;
use tenfour_types::{Scaled, TargetId};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// For how long a target is tried again that somebody else has open: an earlier life of the node may not have let go of it yet.
const IN_USE_FOR: Duration = Duration::from_secs(5);
const TRY_AGAIN: Duration = Duration::from_millis(50);
/// And after that from time to time: a process that was killed ends, and lets go of its disks, only when the last of them has answered.
const OPEN_AGAIN: Duration = Duration::from_secs(10);
/// Targets open together, or nearly. Where one takes so much longer than the first, the others are served before it.
const OPEN_TOGETHER: Duration = Duration::from_secs(5);
/// Where none is open after so long, the node is there without one. One that cannot start, and is started again and again, has ended before.
pub(crate) const ALL_LATE: Duration = Duration::from_secs(60);

/// What another disk's folder holds is known within this, however long that disk takes to open.
const FOUND_ELSEWHERE_WITHIN: Duration = Duration::from_secs(5);
/// Where the index lacks more segments than these, the disk is served while they are read: a crash leaves fewer.
const SEGMENTS_READ_FIRST: usize = 64;
/// A heartbeat says no more of a disk.
const WHY_CHARS_MAX: usize = 300;

type OpenOne = dyn Fn(&TargetConfig, &Progress) -> Result<Target<Buffer>, OpenError> + Send + Sync;

/// The configured disks that are not in service now, or not with all that they hold, and why.
pub(crate) fn out(config: &NodeConfig, inner: &Inner) -> Vec<DiskOut> {
    let (targets, disk_states) = (inner.targets(), inner.disk_states.borrow().clone());
    let out = |target: &TargetConfig| {
        let (is_late, why) = match (targets.get(&target.id), disk_states.get(&target.id)?) {
            (None, DiskState::Opening(progress)) => (true, told("it is being opened", progress)),
            (None, DiskState::Hanging) => (false, "the disk does not answer".to_owned()),
            (None, DiskState::Unopened(why) | DiskState::Misplaced(_, why)) => (false, why.clone()),
            _ => return None,
        };
        Some(named(target, is_late, why))
    };
    let closed = config.targets.iter().filter_map(out);
    let open = config.targets.iter().filter_map(|target| {
        let open = targets.get(&target.id)?;
        match (open.poison_reason(), open.rebuilding()) {
            (Some(why), _) => Some(named(target, false, why.to_owned())),
            (None, Some(progress)) => {
                let what = "its index is rebuilt, and a part of its shards served meanwhile";
                Some(named(target, true, told(what, progress)))
            }
            (None, None) => None,
        }
    });
    closed.chain(open).collect()
}

fn named(target: &TargetConfig, is_late: bool, why: String) -> DiskOut {
    let folder = target.folder.display().to_string();
    DiskOut { target: target.id, folder, is_late, why: why.chars().take(WHY_CHARS_MAX).collect() }
}

fn told(what: &str, progress: &Progress) -> String {
    match progress.segments() {
        (_, 0) => what.to_owned(),
        (read, all) => format!("{what}: {read} of {all} segments are read"),
    }
}

/// Who opens the disks of a node. Dropping it ends that.
pub(crate) struct Disks {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    inner: Arc<Inner>,
    /// Why targets are not open, by their position in the configuration: for a node that has none.
    errors: parking_lot::Mutex<BTreeMap<usize, StartError>>,
    open: Box<OpenOne>,
    on_poison: OnPoison,
    missing_for: Duration,
    hung_after: Duration,
}

impl Disks {
    /// Begins to open all targets, side by side.
    pub(crate) fn open<D: Disk>(
        config: &NodeConfig,
        inner: &Arc<Inner>,
        disk: impl Fn(&TargetConfig) -> io::Result<D> + Send + Sync + 'static,
        on_poison: OnPoison,
    ) -> Self {
        let (settings, poison) = (config.clone(), Arc::clone(&on_poison));
        let open = move |target: &TargetConfig, progress: &Progress| {
            open_one(&settings, target, &disk, &poison, progress)
        };
        let shared = Arc::new(Shared {
            inner: Arc::clone(inner),
            errors: parking_lot::Mutex::default(),
            open: Box::new(open),
            on_poison,
            missing_for: config.missing_for.scaled(),
            hung_after: config.hung_after.scaled(),
        });
        let mut tasks = JoinSet::new();
        for (position, target) in config.targets.iter().cloned().enumerate() {
            tasks.spawn(Arc::clone(&shared).attend(position, target));
        }
        Self { shared, tasks }
    }

    /// Resolves when the node can serve: when all disks are open that can be, or one is and the others take long, or none is after `all_late`.
    pub(crate) async fn ready(&self, all_late: Duration) -> Result<(), StartError> {
        let one_is_open = async {
            self.shared.inner.one_opened().await;
            sleep(OPEN_TOGETHER.scaled()).await;
        };
        tokio::select! {
            biased;
            () = self.shared.settled() => self.shared.why_none().map_or(Ok(()), Err),
            () = one_is_open => {
                tracing::warn!(disks = ?self.opening(), "some disks take long to open: the others are served");
                Ok(())
            }
            () = sleep(all_late) => {
                tracing::warn!(disks = ?self.opening(), "no disk is open yet: the node serves each when it is");
                Ok(())
            }
        }
    }

    /// Resolves when it turns out that none of them can be opened.
    pub(crate) async fn none_opens(&self) -> StartError {
        self.shared.settled().await;
        match self.shared.why_none() {
            Some(error) => error,
            None => pending().await,
        }
    }

    fn opening(&self) -> Vec<TargetId> {
        let disk_states = self.shared.inner.disk_states.borrow();
        let opening = disk_states.iter().filter(|(_, state)| state.is_opening());
        opening.map(|(id, _)| *id).collect()
    }

    /// Opens no more.
    pub(crate) async fn end(mut self) {
        self.tasks.shutdown().await;
    }
}

impl Shared {
    /// Why no target is open, if none is.
    fn why_none(&self) -> Option<StartError> {
        if !self.inner.targets().is_empty() {
            return None;
        }
        let mut errors = self.errors.lock();
        let first = errors.iter().min_by_key(|(position, error)| (error.is_missing(), **position));
        let first = first.map(|(position, _)| *position);
        first.and_then(|position| errors.remove(&position))
    }

    /// Resolves when none is being opened.
    async fn settled(&self) {
        let is_settled = |all: &DiskStates| !all.values().any(DiskState::is_opening);
        // The sender is held here, so that the wait ends with that and nothing else.
        let _ = self.inner.disk_states.subscribe().wait_for(is_settled).await;
    }

    /// Opens a target, and waits for its disk when that is missing, read-only, or in use.
    async fn attend(self: Arc<Self>, position: usize, target: TargetConfig) {
        let (mut read_only_since, mut can_pass) = (None, false);
        loop {
            let error = match self.opened(&target, can_pass).await {
                Ok(opened) => {
                    return self.inner.opened(opened);
                }
                Err(error) => error,
            };
            let is_missing = !target.create && error.is_missing();
            // It may only be mounted wrongly: it has as long as one that is missing.
            let may_be_mended = error.is_read_only()
                && read_only_since.get_or_insert_with(Instant::now).elapsed() < self.missing_for;
            can_pass = may_be_mended || error.is_retryable();
            let is_lost = !target.create && !is_missing && !can_pass && error.is_loss();
            tracing::error!(target_id = %target.id, %error, missing = is_missing, lost = is_lost, "a target is not served");
            let state = match &error {
                StartError::Target { source: source @ OpenError::WrongTarget { found, .. }, .. } => {
                    DiskState::Misplaced(found.1, source.to_string())
                }
                StartError::Target { source, .. } => DiskState::Unopened(source.to_string()),
                _ => DiskState::Unopened(error.to_string()),
            };
            self.errors.lock().insert(position, error);
            self.set_state(&target, state);
            if is_lost {
                self.give_up(&target).await;
            }
            if can_pass {
                sleep(OPEN_AGAIN.scaled()).await;
                continue;
            }
            if !is_missing || !self.comes(&target).await {
                return;
            }
            tracing::info!(target_id = %target.id, folder = %target.folder.display(), "a disk that was missing is there");
        }
    }

    fn set_state(&self, target: &TargetConfig, state: DiskState) {
        self.inner.disk_states.send_modify(|all| drop(all.insert(target.id, state)));
    }

    /// Whether a missing disk is there in time; else the target is lost, unless it lies in the folder of another.
    async fn comes(&self, target: &TargetConfig) -> bool {
        if timeout(self.missing_for, one_comes(from_ref(target))).await.is_ok() {
            return true;
        }
        self.give_up(target).await;
        false
    }

    /// Calls a target lost, unless it lies in the folder of another: whoever opens that one may be about to find it there.
    async fn give_up(&self, target: &TargetConfig) {
        let _ = timeout(FOUND_ELSEWHERE_WITHIN.scaled(), self.settled()).await;
        let is_elsewhere =
            |state: &DiskState| matches!(state, DiskState::Misplaced(found, _) if *found == target.id);
        if !self.inner.disk_states.borrow().values().any(is_elsewhere) {
            tracing::error!(target_id = %target.id, folder = %target.folder.display(), "the target is lost: its disk is not here");
            (self.on_poison)(target.id);
        }
    }

    /// Opens a target on a thread of its own. While its disk answers it may take as long as it likes; one that has not for long is lost, and
    /// served nevertheless if it is open one day: it may have the last good copy of something.
    async fn opened(
        self: &Arc<Self>,
        target: &TargetConfig,
        was_in_use: bool,
    ) -> Result<Target<Buffer>, StartError> {
        let progress = Arc::<Progress>::default();
        let _stopped = Stopped(Arc::clone(&progress));
        let (tell, mut told) = oneshot::channel();
        let (this, here, read) = (Arc::clone(self), target.clone(), Arc::clone(&progress));
        let open = move || drop(tell.send((this.open)(&here, &read)));
        let failed = |source: OpenError| {
            let (target, folder) = (target.id, target.folder.clone());
            StartError::Target { target, folder, source }
        };
        std::thread::Builder::new()
            .name(format!("open-{}", target.id))
            .spawn(open)
            .map_err(|error| failed(error.into()))?;
        // One that was in use is out of service, and not late, until its disk answers: the alert would else never last long enough.
        let until = Instant::now() + if was_in_use { OPEN_AGAIN.scaled() } else { Duration::ZERO };
        while progress.steps() == 0 && Instant::now() < until {
            if let Ok(opened) = timeout(TRY_AGAIN, &mut told).await {
                return opened.map_err(|_| StartError::Panicked)?.map_err(failed);
            }
        }
        self.set_state(target, DiskState::Opening(Arc::clone(&progress)));
        let (mut steps, mut is_lost) = (progress.steps(), false);
        loop {
            match timeout(self.hung_after, &mut told).await {
                Ok(opened) => return opened.map_err(|_| StartError::Panicked)?.map_err(failed),
                Err(_) if !is_lost && progress.steps() == steps => {
                    tracing::error!(
                        target_id = %target.id, folder = %target.folder.display(), silent_for = ?self.hung_after,
                        "the disk does not answer while it is opened: the target is lost"
                    );
                    is_lost = true;
                    self.set_state(target, DiskState::Hanging);
                    (self.on_poison)(target.id);
                }
                Err(_) => steps = progress.steps(),
            }
        }
    }
}

/// Stops the reading when nobody waits for it any more.
struct Stopped(Arc<Progress>);

impl Drop for Stopped {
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
    let began = Instant::now();
    loop {
        match try_one(config, target, disk, on_poison, progress) {
            Err(error) if error.is_retryable() && began.elapsed() < IN_USE_FOR.scaled() => {
                std::thread::sleep(TRY_AGAIN);
            }
            opened => return opened,
        }
    }
}

fn try_one<D: Disk>(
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
    let disk = disk(target).map_err(|error| match !target.create && is_missing(target, &error) {
        true => OpenError::Missing,
        false => error.into(),
    })?;
    let is_there = disk.list()?.iter().any(|name| name == SUPERBLOCK);
    let opened = match target.create && !is_there {
        true => Target::create(disk, settings, Arc::clone(on_poison)),
        false => Target::open_telling(disk, settings, Arc::clone(on_poison), progress, SEGMENTS_READ_FIRST),
    }?;
    opened.move_at_most(config.collect.moved_bytes_per_second);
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
    async fn a_node_whose_only_disk_takes_long_is_there_without_it_and_serves_it_when_it_is_open() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = NodeConfig::new(ClusterId([1; 16]), ClusterKey::from_bytes([3; 32]), NodeId(1));
        let (id, path) = (TargetId(1), folder.path().to_owned());
        config.targets = vec![TargetConfig { id, folder: path, capacity_bytes: 256 << 20, create: true }];
        let inner = Arc::new(Inner::new(&config));
        let (open, held) = mpsc::channel::<()>();
        let held = parking_lot::Mutex::new(held);
        let disk = move |target: &TargetConfig| {
            held.lock().recv().map_err(io::Error::other)?;
            RealDisk::open(&target.folder)
        };
        let disks = Disks::open(&config, &inner, disk, Arc::new(|_| {}));
        disks.ready(Duration::from_millis(50)).await.unwrap();
        let told = out(&config, &inner);
        assert!(told.len() == 1 && told[0].is_late && told[0].target == id, "{told:?}");
        open.send(()).unwrap();
        inner.one_opened().await;
        assert_eq!(out(&config, &inner), []);
        disks.end().await;
    }
}
