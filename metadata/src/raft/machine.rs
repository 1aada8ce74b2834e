//! A Raft group's state machine for openraft. It applies log entries to the group's key-value
//! tables. The log id of the last applied entry is stored in the same write as the changes.
//!
//! Table writes are not flushed. A checkpoint makes them durable before openraft may purge the log.
//! After a crash, the entries after the checkpoint are replayed from the log.
//!
//! When openraft asks for a snapshot, the state machine takes a checkpoint and freezes a
//! point-in-time view of the tables. It copies no rows at that time. The rows are streamed from the
//! frozen view later, and only if a replica needs them.
//!
//! All table access runs on blocking threads.

use super::object_changes::ObjectChanges;
use crate::raft::tables::{APPLIED_KEY, GroupTables, MEMBERSHIP_KEY, read_raft_row};
use crate::raft_types::{
    Entry, LogId, Replies, SnapshotMeta, SnapshotStream, StorageError, StoredMembership, TypeConfig,
};
use crate::state::init_object_group_tables;
use crate::store::GroupArchive;
use crate::table::{Overlay, Table, TableError, digest};
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageIOError,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tenfour_types::MetaGroupId;
use tokio::sync::watch;

/// A group's state machine. Clones share state.
#[derive(Clone)]
pub(crate) struct StateMachine {
    group: MetaGroupId,
    tables: Arc<GroupTables>,
    /// Where an incoming snapshot is stored while it is being received.
    incoming_snapshot_path: PathBuf,
    /// Publishes the index of the last applied entry.
    applied_index_sender: Arc<watch::Sender<u64>>,
    /// Keeps applied entries for lagging replicas after the log is purged.
    archive: Option<GroupArchive>,
    pub(crate) object_changes: Arc<ObjectChanges>,
}

impl StateMachine {
    /// Wraps newly opened tables. Blocks until their contents are durable, because openraft may
    /// purge the log up to the last entry applied to the tables.
    pub(crate) fn open(
        group: MetaGroupId,
        tables: GroupTables,
        dir: &Path,
    ) -> Result<Self, TableError> {
        if matches!(tables, GroupTables::Index(_))
            && tables
                .read(|table| read_raft_row::<LogId>(table, APPLIED_KEY))?
                .is_none()
        {
            let changes = tables.read(|table| {
                let mut overlay = Overlay::new(table);
                init_object_group_tables(&mut overlay, group)?;
                Ok(overlay.into_changes())
            })?;
            tables.commit(changes)?;
        }
        tables.checkpoint()?;
        // Read everything that openraft needs at startup, to detect damage now.
        tables.read(|table| read_raft_row::<StoredMembership>(table, MEMBERSHIP_KEY))?;
        let applied_log_id = tables.read(|table| read_raft_row::<LogId>(table, APPLIED_KEY))?;
        let applied_index_sender =
            watch::Sender::new(applied_log_id.map_or(0, |log_id| log_id.index));
        let incoming_snapshot_path = dir.join(format!("incoming-{}.snapshot", group.0));
        Ok(Self {
            group,
            tables: Arc::new(tables),
            incoming_snapshot_path,
            applied_index_sender: Arc::new(applied_index_sender),
            archive: None,
            object_changes: Arc::default(),
        })
    }

    /// Enables archiving of applied entries.
    pub(crate) fn with_archive(self, archive: GroupArchive) -> Self {
        Self {
            archive: Some(archive),
            ..self
        }
    }

    /// Calls `read_table` with a consistent view of the tables, and with the index of the last
    /// entry applied to that view. Blocks.
    pub(crate) fn read<R>(
        &self,
        read_table: impl FnOnce(&dyn Table, u64) -> Result<R, TableError>,
    ) -> Result<R, TableError> {
        self.tables.read(|table| {
            let applied_log_id = read_raft_row::<LogId>(table, APPLIED_KEY)?;
            read_table(table, applied_log_id.map_or(0, |log_id| log_id.index))
        })
    }

    /// Returns the last applied index and the digest of all rows. Replicas at the same applied
    /// index have the same digest. Blocks while it scans all rows.
    pub(crate) fn applied_index_and_digest(&self) -> Result<(u64, [u8; 16]), TableError> {
        let table = self.tables.freeze()?;
        let applied_log_id = read_raft_row::<LogId>(&*table, APPLIED_KEY)?;
        Ok((
            applied_log_id.map_or(0, |log_id| log_id.index),
            digest(&*table)?,
        ))
    }

    /// Returns a point-in-time view of the tables, and the index of the last entry applied to it.
    /// Blocks.
    pub(crate) fn freeze(&self) -> Result<(Box<dyn Table + Send>, u64), TableError> {
        let table = self.tables.freeze()?;
        let applied_log_id = read_raft_row::<LogId>(&*table, APPLIED_KEY)?;
        Ok((table, applied_log_id.map_or(0, |log_id| log_id.index)))
    }

    /// Returns a shared handle to the tables. They stay open until the last handle is dropped.
    pub(crate) fn tables(&self) -> Arc<GroupTables> {
        Arc::clone(&self.tables)
    }

    pub(crate) fn subscribe_applied_index(&self) -> watch::Receiver<u64> {
        self.applied_index_sender.subscribe()
    }

    /// Returns the id of the last applied entry. Blocks.
    pub(crate) fn last_applied_log_id(&self) -> Result<Option<LogId>, TableError> {
        self.tables.read(|table| read_raft_row(table, APPLIED_KEY))
    }

    /// Whether the group has other voters, which can serve requests when this replica cannot.
    /// Blocks.
    pub(crate) fn has_other_voters(&self) -> bool {
        let membership = self
            .tables
            .read(|table| read_raft_row::<StoredMembership>(table, MEMBERSHIP_KEY));
        membership.is_ok_and(|stored_membership| {
            stored_membership.is_some_and(|membership| membership.voter_ids().count() > 1)
        })
    }

    /// Creates the file for an incoming snapshot. Blocks.
    pub(crate) fn create_snapshot_file(&self) -> std::io::Result<SnapshotStream> {
        SnapshotStream::create_incoming_file(&self.incoming_snapshot_path)
    }

    fn archive_and_apply(&self, entries: Vec<Entry>) -> Result<Vec<Replies>, TableError> {
        let last_index = entries.last().map(|entry| entry.log_id.index);
        if let Some(archive) = &self.archive {
            archive.append(&entries);
        }
        let mut notifiers = Vec::new();
        let replies = self.tables.apply_and_inspect(entries, &mut |changes| {
            notifiers.extend(self.object_changes.notifiers_for(changes));
        })?;
        for notifier in notifiers {
            notifier.notify_waiters();
        }
        if let Some(last_index) = last_index {
            self.applied_index_sender.send_replace(last_index);
        }
        Ok(replies)
    }

    /// Creates a snapshot from a point-in-time view of the tables. Rows are read only when the
    /// snapshot is streamed.
    fn create_lazy_snapshot(&self) -> Result<Snapshot<TypeConfig>, TableError> {
        let table = self.tables.freeze()?;
        let last_log_id: Option<LogId> = read_raft_row(&*table, APPLIED_KEY)?;
        let last_membership: StoredMembership =
            read_raft_row(&*table, MEMBERSHIP_KEY)?.unwrap_or_default();
        let last_log_id_text = last_log_id.map_or_else(String::new, |log_id| log_id.to_string());
        let meta = SnapshotMeta {
            last_log_id,
            last_membership,
            snapshot_id: format!("{}-{last_log_id_text}", self.group.0),
        };
        Ok(Snapshot {
            meta,
            snapshot: Box::new(SnapshotStream::from_frozen_table(table)),
        })
    }

    fn current_snapshot(&self) -> Result<Option<Snapshot<TypeConfig>>, TableError> {
        Ok(Some(self.create_lazy_snapshot()?)
            .filter(|snapshot| snapshot.meta.last_log_id.is_some()))
    }

    /// Creates a snapshot, and then takes a checkpoint. Everything in the snapshot must be durable,
    /// because openraft purges the log up to the snapshot.
    fn snapshot_then_checkpoint(&self) -> Result<Snapshot<TypeConfig>, TableError> {
        let frozen_snapshot = self.create_lazy_snapshot()?;
        self.tables.checkpoint()?;
        Ok(frozen_snapshot)
    }

    fn install_and_checkpoint(&self, snapshot: SnapshotStream) -> Result<(), TableError> {
        self.tables.install(&mut *snapshot.into_reader()?)?;
        self.tables.checkpoint()?;
        let applied_log_id = self
            .tables
            .read(|table| read_raft_row::<LogId>(table, APPLIED_KEY))?;
        self.applied_index_sender
            .send_replace(applied_log_id.map_or(0, |log_id| log_id.index));
        Ok(())
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        verb: ErrorVerb,
        operation: impl FnOnce(Self) -> Result<T, TableError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let state_machine = self.clone();
        let storage_error = |message: String| {
            let error = AnyError::error(format!(
                "failed to access the tables of metadata group {}: {message}",
                self.group.0
            ));
            StorageIOError::new(ErrorSubject::StateMachine, verb, error).into()
        };
        match tokio::task::spawn_blocking(move || operation(state_machine)).await {
            Ok(result) => result.map_err(|error| storage_error(error.to_string())),
            Err(error) => Err(storage_error(error.to_string())),
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        self.run_blocking(ErrorVerb::Read, |state_machine| {
            state_machine.tables.read(|table| {
                Ok((
                    read_raft_row(table, APPLIED_KEY)?,
                    read_raft_row(table, MEMBERSHIP_KEY)?.unwrap_or_default(),
                ))
            })
        })
        .await
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Replies>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.run_blocking(ErrorVerb::Write, move |state_machine| {
            state_machine.archive_and_apply(entries)
        })
        .await
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotStream>, StorageError> {
        self.run_blocking(ErrorVerb::Write, |state_machine| {
            Ok(Box::new(state_machine.create_snapshot_file()?))
        })
        .await
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMeta,
        snapshot: Box<SnapshotStream>,
    ) -> Result<(), StorageError> {
        self.run_blocking(ErrorVerb::Write, move |state_machine| {
            state_machine.install_and_checkpoint(*snapshot)
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        self.run_blocking(ErrorVerb::Read, |state_machine| {
            state_machine.current_snapshot()
        })
        .await
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        self.run_blocking(ErrorVerb::Write, |state_machine| {
            state_machine.snapshot_then_checkpoint()
        })
        .await
    }
}
