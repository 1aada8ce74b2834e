//! Starts and removes a replica's metadata Raft groups, both at startup and at run time. A group's
//! state consists of its Raft log, and the tables to which that log is applied.

use crate::raft::{
    ClusterQueryHandler, GroupConfig, GroupError, GroupTables, PeerLinks, RaftGroup, RaftTiming,
    StateMachine, tables_dir,
};
use crate::raft_types::Vote;
use crate::store::{Departure, LogDatabase, LogStore, StoreError, Writer};
use crate::table::TableError;
use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use std::path::PathBuf;
use std::sync::Arc;
use tenfour_types::MetaGroupId;
use tokio::task::JoinError;

/// Failure to start or remove a group on this replica.
#[derive(Debug, thiserror::Error)]
pub(in crate::server) enum GroupFactoryError {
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
    #[error("no Raft log entry has been applied to the metadata group's tables yet")]
    NothingApplied,
}

/// Settings and resources shared by all groups of a replica.
pub(in crate::server) struct GroupFactory {
    pub(in crate::server) replica_id: u64,
    pub(in crate::server) timing: RaftTiming,
    pub(in crate::server) log_retained_entries: u64,
    pub(in crate::server) log_archive_bytes: u64,
    pub(in crate::server) peer_links: Arc<PeerLinks>,
    pub(in crate::server) cluster_query_handler: ClusterQueryHandler,
    pub(in crate::server) database: Arc<LogDatabase>,
    pub(in crate::server) log_writer: Writer,
    /// The replica's data directory.
    pub(in crate::server) dir: PathBuf,
}

impl GroupFactory {
    pub(in crate::server) async fn start_group(
        &self,
        group: MetaGroupId,
        log_store: LogStore,
        state_machine: StateMachine,
    ) -> Result<RaftGroup, GroupFactoryError> {
        let config = GroupConfig {
            group,
            local_replica_id: self.replica_id,
            timing: self.timing,
            log_retained_entries: self.log_retained_entries,
            log_archive_bytes: self.log_archive_bytes,
            peer_links: Arc::clone(&self.peer_links),
            log: log_store,
            state_machine,
            cluster_query_handler: Arc::clone(&self.cluster_query_handler),
        };
        Ok(RaftGroup::start(config).await?)
    }

    /// Starts a group from tables that already hold its full state. The group's log starts right
    /// after the tables' last applied entry, and in the same term. All replicas with identical
    /// tables therefore start at the same log position.
    ///
    /// The group counts as started once its Raft vote is on disk. If the replica crashes before
    /// then, it calls this function again after the restart.
    pub(super) async fn start_from_tables(
        &self,
        group_id: MetaGroupId,
        tables: GroupTables,
    ) -> Result<RaftGroup, GroupFactoryError> {
        let (state_machine, last_applied) = self
            .open_state_machine(group_id, move |_| Ok(tables))
            .await?;
        let last_applied = last_applied.ok_or(GroupFactoryError::NothingApplied)?;
        let mut log_store = self.new_log_store(group_id)?;
        log_store.purge(last_applied).await.map_err(Box::new)?;
        let vote = Vote::new(last_applied.leader_id.term, last_applied.leader_id.node_id);
        log_store.save_vote(&vote).await.map_err(Box::new)?;
        self.start_group(group_id, log_store, state_machine).await
    }

    /// Starts an empty group that receives its state from the other replicas. The group has no
    /// membership yet, so it never starts an election.
    pub(in crate::server) async fn start_empty(
        &self,
        group_id: MetaGroupId,
    ) -> Result<RaftGroup, GroupFactoryError> {
        let database = Arc::clone(&self.database);
        let dir = self.dir.clone();
        let open_empty_tables = move |tables_path: PathBuf| {
            remove_dir_if_exists(&tables_path)?;
            GroupTables::open(group_id.0, &database, &dir)
        };
        let (state_machine, _) = self.open_state_machine(group_id, open_empty_tables).await?;
        let log_store = self.new_log_store(group_id)?;
        self.start_group(group_id, log_store, state_machine).await
    }

    /// Creates an empty log store. If this replica hosted the group before, its previous Raft vote
    /// is preserved.
    fn new_log_store(&self, group_id: MetaGroupId) -> Result<LogStore, StoreError> {
        let retained_log_state = self.database.load_departed_group(group_id.0)?;
        Ok(LogStore::new(
            group_id.0,
            Arc::clone(&self.database),
            self.log_writer.clone(),
            retained_log_state,
        ))
    }

    /// Deletes the data of a group that has moved off this replica, except for the Raft vote.
    /// `departure_index` is the log index at which this replica stopped being a member. If a crash
    /// interrupts the removal, it is repeated after the restart.
    pub(in crate::server) async fn remove_group(
        &self,
        group_id: MetaGroupId,
        departure_index: u64,
    ) -> Result<(), GroupFactoryError> {
        let pending_departure = Departure {
            left_at_index: departure_index,
            is_cleaned_up: false,
        };
        let completed_departure = Departure {
            left_at_index: departure_index,
            is_cleaned_up: true,
        };
        self.log_writer
            .record_departure(group_id.0, pending_departure)
            .await?;
        let tables_path = tables_dir(&self.dir, group_id.0);
        let removal_result =
            tokio::task::spawn_blocking(move || remove_dir_if_exists(&tables_path)).await;
        removal_result??;
        Ok(self
            .log_writer
            .record_departure(group_id.0, completed_departure)
            .await?)
    }

    /// Returns the log index at which this replica stopped being a member of `group_id`, or 0 if it
    /// never left the group.
    pub(in crate::server) fn departure_index(
        &self,
        group_id: MetaGroupId,
    ) -> Result<u64, GroupFactoryError> {
        let retained_log_state = self.database.load_departed_group(group_id.0)?;
        Ok(retained_log_state
            .departure
            .map_or(0, |departure| departure.left_at_index))
    }

    async fn open_state_machine(
        &self,
        group_id: MetaGroupId,
        open_tables: impl FnOnce(PathBuf) -> Result<GroupTables, TableError> + Send + 'static,
    ) -> Result<(StateMachine, Option<crate::raft_types::LogId>), GroupFactoryError> {
        let dir = self.dir.clone();
        let open_task = tokio::task::spawn_blocking(move || {
            let state_machine =
                StateMachine::open(group_id, open_tables(tables_dir(&dir, group_id.0))?, &dir)?;
            let last_applied = state_machine.last_applied_log_id()?;
            Ok::<_, TableError>((state_machine, last_applied))
        });
        Ok(open_task.await??)
    }
}

pub(super) fn remove_dir_if_exists(dir: &std::path::Path) -> Result<(), TableError> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}
