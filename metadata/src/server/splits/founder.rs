//! Starts Raft groups, at the start of the replica and later.

use crate::raft::{
    AnswerCluster, Group, GroupConfig, GroupError, Links, Machine, RaftTiming, Tables, tables_folder,
};
use crate::raft_types::Vote;
use crate::store::{Database, Left, LogStore, StoreError, Writer};
use crate::table::TableError;
use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use std::path::PathBuf;
use std::sync::Arc;
use tenfour_types::MetaGroupId;
use tokio::task::JoinError;

/// Why a group cannot be started or removed on this replica.
#[derive(Debug, thiserror::Error)]
pub(in crate::server) enum FounderError {
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Table(#[from] TableError),
    #[error(transparent)]
    Log(#[from] Box<StorageError<u64>>),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error("nothing was ever applied to its tables")]
    NothingApplied,
}

/// What all groups of a replica are started with.
pub(in crate::server) struct Founder {
    pub(in crate::server) replica: u64,
    pub(in crate::server) timing: RaftTiming,
    pub(in crate::server) log_kept_entries: u64,
    pub(in crate::server) log_archive_bytes: u64,
    pub(in crate::server) links: Arc<Links>,
    pub(in crate::server) answer_cluster: AnswerCluster,
    pub(in crate::server) database: Arc<Database>,
    pub(in crate::server) writer: Writer,
    /// The replica's.
    pub(in crate::server) folder: PathBuf,
}

impl Founder {
    pub(in crate::server) async fn start(
        &self,
        group: MetaGroupId,
        log: LogStore,
        machine: Machine,
    ) -> Result<Group, FounderError> {
        let config = GroupConfig {
            group,
            replica: self.replica,
            timing: self.timing,
            log_kept_entries: self.log_kept_entries,
            log_archive_bytes: self.log_archive_bytes,
            links: Arc::clone(&self.links),
            log,
            machine,
            answer_cluster: Arc::clone(&self.answer_cluster),
        };
        Ok(Group::start(config).await?)
    }

    /// Begins a group whose tables are whole: its log goes on behind them, in the term that wrote their last entry. Every replica that has them does the same. It has
    /// begun when its vote is on the disk; cut off before that, it is done again.
    pub(super) async fn found(&self, group: MetaGroupId, tables: Tables) -> Result<Group, FounderError> {
        let (machine, applied) = self.open(group, move |_| Ok(tables)).await?;
        let applied = applied.ok_or(FounderError::NothingApplied)?;
        let mut log = self.new_log(group)?;
        log.purge(applied).await.map_err(Box::new)?;
        let vote = Vote::new(applied.leader_id.term, applied.leader_id.node_id);
        log.save_vote(&vote).await.map_err(Box::new)?;
        self.start(group, log, machine).await
    }

    /// Begins a group that learns everything from the other replicas. Who has no members never stands for election.
    pub(in crate::server) async fn begin_empty(&self, group: MetaGroupId) -> Result<Group, FounderError> {
        let (database, folder) = (Arc::clone(&self.database), self.folder.clone());
        let empty = move |place: PathBuf| {
            remove(&place)?;
            Tables::open(group.0, &database, &folder)
        };
        let (machine, _) = self.open(group, empty).await?;
        let log = self.new_log(group)?;
        self.start(group, log, machine).await
    }

    /// Without entries; with the vote that was given in it, where the replica had the group before.
    fn new_log(&self, group: MetaGroupId) -> Result<LogStore, StoreError> {
        let kept = self.database.kept_of(group.0)?;
        Ok(LogStore::new(group.0, Arc::clone(&self.database), self.writer.clone(), kept))
    }

    /// Removes what the replica has of a group that does not run here any more, but for its vote; `since`: no member as of this index. Cut off, it is done again.
    pub(in crate::server) async fn clear(&self, group: MetaGroupId, since: u64) -> Result<(), FounderError> {
        let (leaves, has_left) = (Left { since, is_clear: false }, Left { since, is_clear: true });
        self.writer.leave(group.0, leaves).await?;
        let folder = tables_folder(&self.folder, group.0);
        let removed = tokio::task::spawn_blocking(move || remove(&folder)).await;
        removed??;
        Ok(self.writer.leave(group.0, has_left).await?)
    }

    /// As of which index the replica was no member of a group that it has left.
    pub(in crate::server) fn left_at(&self, group: MetaGroupId) -> Result<u64, FounderError> {
        let kept = self.database.kept_of(group.0)?;
        Ok(kept.left.map_or(0, |left| left.since))
    }

    async fn open(
        &self,
        group: MetaGroupId,
        tables: impl FnOnce(PathBuf) -> Result<Tables, TableError> + Send + 'static,
    ) -> Result<(Machine, Option<crate::raft_types::LogId>), FounderError> {
        let folder = self.folder.clone();
        let opened = tokio::task::spawn_blocking(move || {
            let machine = Machine::open(group, tables(tables_folder(&folder, group.0))?, &folder)?;
            let applied = machine.last_applied()?;
            Ok::<_, TableError>((machine, applied))
        });
        Ok(opened.await??)
    }
}

/// Removes a folder, if it is there.
pub(super) fn remove(folder: &std::path::Path) -> Result<(), TableError> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}
