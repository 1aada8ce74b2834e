//! What every replica does in a split, whoever leads: it keeps a copy of the group, and begins the new one.

use super::copy::{CopyError, GroupCopy, Progress};
use super::founder::{Founder, FounderError, remove};
use super::{FREE_BYTES_MIN, Needed};
use crate::raft::tables_folder;
use crate::server::Core;
use crate::server::cluster::View;
use crate::server::leader::fences;
use crate::table::TableError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::{Split, SplitPhase, Splits};
use tenfour_metadata_client::api::{ClusterAnswer, ClusterCommand, ClusterQuery, ClusterRefusal};
use tenfour_metadata_client::client::{Metadata, MetadataConfig, MetadataError};
use tenfour_types::{LogLimiter, MetaGroupId, Scaled};
use tokio::task::{JoinError, JoinSet, spawn_blocking};

const LOOK_EVERY: Duration = Duration::from_millis(50);
/// After something failed it is tried again after this.
const TRY_AGAIN: Duration = Duration::from_secs(1);
/// A replica says within this that it has its copy, or says it again.
const TELL_DEADLINE: Duration = Duration::from_secs(5);

pub(in crate::server) async fn run(core: Arc<Core>, founder: Arc<Founder>) {
    let config = MetadataConfig {
        cluster: core.hello.cluster,
        cluster_key: core.introduction.key.clone(),
        peers: core.peers.values().cloned().collect(),
        deadline: TELL_DEADLINE,
    };
    let mut follower = Follower {
        driven: core.index_groups().collect(),
        core,
        founder,
        metadata: Metadata::unconnected(&config),
        copy: None,
        has_failed: false,
        is_clear: false,
        drivers: JoinSet::new(),
    };
    let mut told = LogLimiter::default();
    loop {
        tokio::time::sleep(LOOK_EVERY.scaled()).await;
        let done = follower.step().await;
        follower.note_needed();
        let Err(error) = done else { continue };
        let why = error.to_string();
        if let Some(left_out) = told.admit(&why, Instant::now()) {
            tracing::warn!(why, left_out, "the split of a metadata group goes on later");
        }
        tokio::time::sleep(TRY_AGAIN.scaled()).await;
    }
}

/// Why a step of a split failed. It is retried.
#[derive(Debug, thiserror::Error)]
enum SplitError {
    #[error(transparent)]
    Table(#[from] TableError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Founder(#[from] FounderError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Command(#[from] ClusterRefusal),
    #[error(transparent)]
    Task(#[from] JoinError),
}

struct Follower {
    core: Arc<Core>,
    founder: Arc<Founder>,
    metadata: Metadata,
    copy: Option<GroupCopy>,
    /// The last attempt to make one failed, as where the disk has no room.
    has_failed: bool,
    /// Nothing is left of copies that are not wanted any more.
    is_clear: bool,
    /// The groups into which fences are carried: those that were known when the replica started, and those that have come since.
    driven: BTreeSet<MetaGroupId>,
    /// Theirs.
    drivers: JoinSet<()>,
}

/// Set when whoever waits for a thread is gone.
#[derive(Default)]
struct Stop(Arc<AtomicBool>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Follower {
    async fn step(&mut self) -> Result<(), SplitError> {
        let view = self.core.cluster.local()?;
        view.overview.index_groups.iter().for_each(|group| self.drive(*group));
        let is_missing = |group: &&MetaGroupId| {
            self.core.comes_by_split(&view, **group) && self.core.group(group.0).is_none()
        };
        let missing: Vec<MetaGroupId> =
            view.overview.index_groups.iter().filter(is_missing).copied().collect();
        for group in missing {
            self.found(&view, group).await?;
        }
        match &view.splits.current {
            Some(split) if split.phase == SplitPhase::Copying => self.keep_copy(split).await,
            _ => self.drop_copy(&view).await,
        }
    }

    /// Tells which part of the log the copy needs.
    fn note_needed(&self) {
        self.core.log_of_copy.note(match &self.copy {
            Some(copy) => Needed::Behind(copy.parent, copy.child, copy.durable()),
            None if self.has_failed => Needed::Nothing,
            None => Needed::All,
        });
    }

    /// Carries fences into a group that has come later. Whoever leads group 0 does, also while it cannot begin the group itself: all changes of buckets
    /// and users wait for that.
    fn drive(&mut self, group: MetaGroupId) {
        if self.driven.insert(group) {
            let driver = fences::follow(Arc::clone(&self.core), group);
            self.drivers.spawn(Arc::clone(&self.core).watched("fence driver", driver));
        }
    }

    /// Begins a group that half of another one's keys belong to by now.
    async fn found(&mut self, view: &View, child: MetaGroupId) -> Result<(), SplitError> {
        let core = Arc::clone(&self.core);
        let Some(_turn) = core.groups.turn_for(child.0).await else { return Ok(()) };
        // One of the founding that this replica was not told of is learned whole.
        let parent = view.config.grouping.parents.get(&child).copied();
        match parent {
            Some(parent) => self.take_up(parent, child).await?,
            None => self.copy = None,
        }
        let group = match self.replay().await {
            // The group has yet to hear of it here.
            Ok(Some(Progress::Follows | Progress::Behind)) => return Ok(()),
            Ok(Some(Progress::Divided)) => {
                let Some(copy) = self.copy.take() else { return Ok(()) };
                let tables = in_thread(move || copy.split_off()).await?;
                self.founder.found(child, tables).await?
            }
            Ok(None) | Err(CopyError::Gap) => {
                self.copy = None;
                tracing::warn!(%child, "this replica has no copy for a new metadata group: it learns that from the others");
                self.founder.begin_empty(child).await?
            }
            Err(error) => return Err(error.into()),
        };
        tracing::info!(%child, "a metadata group has begun here");
        self.core.groups.add(group);
        Ok(())
    }

    /// Goes on with the copy that is there, if there is one.
    async fn take_up(&mut self, parent: MetaGroupId, child: MetaGroupId) -> Result<(), SplitError> {
        // The number of a split that was given up is the next one's, which may be of another group.
        if self.copy.as_ref().is_none_or(|copy| (copy.parent, copy.child) != (parent, child)) {
            let founder = Arc::clone(&self.founder);
            self.copy = None;
            self.copy = in_thread(move || GroupCopy::resume(&founder, parent, child)).await?;
        }
        Ok(())
    }

    /// Has the copy take what has come since; `None` when there is none. After an error it is closed: tables that have failed once go on to fail, and those on the
    /// disk say whether there still is a copy.
    async fn replay(&mut self) -> Result<Option<Progress>, CopyError> {
        let Some(mut copy) = self.copy.take() else { return Ok(None) };
        let Some(group) = self.core.group(copy.parent.0) else { return Ok(None) };
        let metrics = group.raft.metrics();
        let (machine, founder) = (group.machine.clone(), Arc::clone(&self.founder));
        let replayed = spawn_blocking(move || {
            let purged = || metrics.borrow().purged.map_or(0, |purged| purged.index);
            let progress = copy.replay(&machine, &founder.database, purged);
            (progress.is_ok().then_some(copy), progress)
        });
        let (copy, progress) = replayed.await.map_err(|_| CopyError::Thread)?;
        self.copy = copy;
        progress.map(Some)
    }

    /// Copies the group that is to be split, and keeps the copy up with it.
    async fn keep_copy(&mut self, split: &Split) -> Result<(), SplitError> {
        let (parent, child, core) = (split.parent, split.child, Arc::clone(&self.core));
        // A replica that has yet to learn the group has nothing to copy.
        let Some(group) = core.group(parent.0).filter(|group| group.member(core.id).is_some()) else {
            return Ok(());
        };
        self.is_clear = false;
        self.take_up(parent, child).await?;
        let is_counted_on = split.copied.contains(&core.id);
        let has_room = self.founder.database.free_disk_bytes().unwrap_or(u64::MAX) > FREE_BYTES_MIN;
        if is_counted_on && (self.copy.is_none() || !has_room) {
            return self.tell(child, false).await;
        }
        if self.copy.is_none() {
            self.has_failed = false;
            self.note_needed();
            tracing::info!(%parent, %child, "this replica copies a metadata group that is to be split");
            let (stop, machine, founder) =
                (Stop::default(), group.machine.clone(), Arc::clone(&self.founder));
            let flag = Arc::clone(&stop.0);
            let copying = in_thread(move || GroupCopy::make(&founder, &machine, (parent, child), flag));
            let copied = tokio::select! {
                copied = copying => copied.map(Some),
                () = is_given_up(&core, (parent, child)) => Ok(None),
            };
            drop(stop);
            self.has_failed = copied.is_err();
            self.copy = copied?;
        }
        match self.replay().await {
            Ok(Some(Progress::Follows)) if !is_counted_on && has_room => {
                self.checkpoint().await?;
                self.tell(child, true).await
            }
            Ok(_) if self.copy.as_ref().is_some_and(GroupCopy::is_due) => self.checkpoint().await,
            Ok(_) => Ok(()),
            Err(CopyError::Gap) => self.remove(child).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the copy durable as it is.
    async fn checkpoint(&mut self) -> Result<(), SplitError> {
        let Some(mut copy) = self.copy.take() else { return Ok(()) };
        self.copy = Some(in_thread(move || copy.checkpoint().map(|()| copy)).await?);
        Ok(())
    }

    /// Removes what is left of a copy that nobody has open, unless its group runs here, or is about to.
    async fn remove(&self, child: MetaGroupId) -> Result<(), SplitError> {
        let Some(_turn) = self.core.groups.turn_for(child.0).await else { return Ok(()) };
        let folder = tables_folder(&self.founder.folder, child.0);
        in_thread(move || Ok(remove(&folder)?)).await
    }

    /// Says whether this replica has its copy, and a durable one.
    async fn tell(&self, child: MetaGroupId, has_copy: bool) -> Result<(), SplitError> {
        let command = ClusterCommand::GroupCopied { group: child, replica: self.core.id, has_copy };
        let told = self.metadata.cluster_as(None, command).await?;
        Ok(told.map(drop)?)
    }

    /// Removes what is left of copies with which no group begins here any more.
    async fn clear(&mut self, view: &View) -> Result<(), SplitError> {
        if self.is_clear || view.splits.current.is_some() {
            return Ok(());
        }
        // Those that went to other replicas while this one was away. They may come back, and are learned from the others then.
        let has_gone = |group: &&MetaGroupId| !self.core.comes_by_split(view, **group);
        let gone: Vec<MetaGroupId> = view.overview.index_groups.iter().filter(has_gone).copied().collect();
        for group in gone {
            self.remove(group).await?;
        }
        // That of a split which was given up while the copy was being made, or while this replica was away. What it knows of group 0 may be old, so it asks.
        let next = MetaGroupId(view.overview.index_groups.len() as u16 + 1);
        if self.core.group(next.0).is_none() && tables_folder(&self.founder.folder, next.0).exists() {
            let answer = self.metadata.cluster_query(ClusterQuery::Splits).await?;
            if !matches!(answer, ClusterAnswer::Splits(Splits { current: None, .. })) {
                return Ok(());
            }
            self.remove(next).await?;
        }
        self.is_clear = true;
        Ok(())
    }

    /// Lets go of the copy for a split that was given up, or for a group that has gone to other replicas.
    async fn drop_copy(&mut self, view: &View) -> Result<(), SplitError> {
        let is_unwanted = |copy: &mut GroupCopy| {
            let is_there = view.overview.index_groups.contains(&copy.child);
            !is_there || !self.core.comes_by_split(view, copy.child)
        };
        let Some(copy) = self.copy.take_if(is_unwanted) else { return self.clear(view).await };
        let child = copy.child;
        in_thread(move || {
            drop(copy);
            Ok(())
        })
        .await?;
        self.remove(child).await
    }
}

/// Resolves when a group is not to be copied any more.
async fn is_given_up(core: &Core, groups: (MetaGroupId, MetaGroupId)) {
    let is_wanted = |view: Arc<View>| {
        let is_it =
            |split: &Split| (split.parent, split.child) == groups && split.phase == SplitPhase::Copying;
        view.splits.current.as_ref().is_some_and(is_it)
    };
    while core.cluster.local().is_ok_and(is_wanted) {
        tokio::time::sleep(TRY_AGAIN.scaled()).await;
    }
}

async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CopyError> + Send + 'static,
) -> Result<T, SplitError> {
    Ok(spawn_blocking(work).await??)
}
