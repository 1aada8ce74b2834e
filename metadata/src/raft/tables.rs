//! The key-value tables of one metadata group's state machine. They include two rows for Raft
//! itself: the last applied log id and the membership.
//!
//! Group 0 holds the cluster configuration, and is stored in sled. The other groups hold the object
//! index, and are stored in fjall. Both sled and fjall are embedded key-value stores.

use crate::raft_types::{
    CommandBatch, Entry, LogId, MalformedBatch, Replica, Replies, StoredMembership,
};
use crate::state::{apply_cluster_command, apply_object_group_command};
use crate::store::LogDatabase;
use crate::table::{
    Changes, CompactionThresholds, FjallStore, Overlay, SledStore, SnapshotSummary, Space, Store,
    Table, TableError, TableMut,
};
use openraft::Membership;
use openraft::entry::EntryPayload;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{ClusterEnvelope, Envelope, IndexCommand};

/// Maximum number of entries applied per table commit.
const ENTRIES_PER_COMMIT_MAX: usize = 128;
pub(super) const APPLIED_KEY: &[u8] = b"applied";
pub(super) const MEMBERSHIP_KEY: &[u8] = b"membership";

pub(crate) enum GroupTables {
    Cluster(SledStore),
    Index(FjallStore),
}

impl GroupTables {
    /// Opens a group's tables in a replica's directory, creating them if needed. Blocks.
    pub(crate) fn open(
        group_id: u16,
        database: &Arc<LogDatabase>,
        replica_dir: &Path,
    ) -> Result<Self, TableError> {
        Ok(if group_id == 0 {
            let (sled_db, sync_fn) = database.sled_handle_and_sync_fn();
            Self::Cluster(SledStore::open(sled_db, "cluster", sync_fn)?)
        } else {
            Self::Index(FjallStore::open(&tables_dir(replica_dir, group_id))?)
        })
    }
    pub(crate) fn read<R>(
        &self,
        read_table: impl FnOnce(&dyn Table) -> Result<R, TableError>,
    ) -> Result<R, TableError> {
        match self {
            Self::Cluster(store) => store.read(read_table),
            Self::Index(store) => store.read(read_table),
        }
    }
    pub(crate) fn commit(&self, changes: Changes) -> Result<(), TableError> {
        match self {
            Self::Cluster(store) => store.commit(changes),
            Self::Index(store) => store.commit(changes),
        }
    }
    /// Like `commit`, but also records which keys were changed by the log entries at `log_indexes`.
    /// Incremental backups need that record. Group 0 keeps none.
    fn commit_entries(
        &self,
        log_indexes: &RangeInclusive<u64>,
        changes: Changes,
    ) -> Result<(), TableError> {
        match self {
            Self::Cluster(store) => store.commit(changes),
            Self::Index(store) => store.commit_entries(log_indexes, changes),
        }
    }
    pub(crate) fn checkpoint(&self) -> Result<(), TableError> {
        match self {
            Self::Cluster(store) => store.checkpoint(),
            Self::Index(store) => store.checkpoint(),
        }
    }
    pub(crate) fn freeze(&self) -> Result<Box<dyn Table + Send>, TableError> {
        match self {
            Self::Cluster(store) => store.freeze(),
            Self::Index(store) => store.freeze(),
        }
    }
    pub(crate) fn apply_entries(&self, entries: Vec<Entry>) -> Result<Vec<Replies>, TableError> {
        self.apply_and_inspect(entries, &mut |_| {})
    }

    /// Like `apply_entries`, and shows `inspect` the changes before they become visible.
    pub(super) fn apply_and_inspect(
        &self,
        entries: Vec<Entry>,
        inspect: &mut dyn FnMut(&Changes),
    ) -> Result<Vec<Replies>, TableError> {
        let mut replies = Vec::with_capacity(entries.len());
        let mut last_log_id = None;
        let mut entries = entries.into_iter().peekable();
        while let Some(first_index) = entries.peek().map(|entry| entry.log_id.index) {
            let changes = self.read(|table| {
                let mut overlay = Overlay::new(table);
                for entry in entries.by_ref().take(ENTRIES_PER_COMMIT_MAX) {
                    replies.push(self.apply_entry(&mut overlay, &entry)?);
                    last_log_id = Some(entry.log_id);
                }
                overlay.put(Space::Raft, APPLIED_KEY.to_vec(), encode(&last_log_id)?);
                Ok(overlay.into_changes())
            })?;
            let last_index = last_log_id.map_or(first_index, |log_id| log_id.index);
            inspect(&changes);
            self.commit_entries(&(first_index..=last_index), changes)?;
        }
        Ok(replies)
    }

    /// Reads the tables as if `entries` were applied, without changing them.
    pub(crate) fn read_as_if_applied<R>(
        &self,
        entries: &[Entry],
        read_table: impl FnOnce(&dyn Table) -> Result<R, TableError>,
    ) -> Result<R, TableError> {
        self.read(|table| {
            let mut overlay = Overlay::new(table);
            for entry in entries {
                self.apply_entry(&mut overlay, entry)?;
            }
            read_table(&overlay)
        })
    }

    fn apply_entry(&self, table: &mut impl TableMut, entry: &Entry) -> Result<Replies, TableError> {
        match &entry.payload {
            EntryPayload::Blank => Ok(Replies::None),
            EntryPayload::Membership(membership) => {
                let stored_membership =
                    StoredMembership::new(Some(entry.log_id), membership.clone());
                table.put(
                    Space::Raft,
                    MEMBERSHIP_KEY.to_vec(),
                    encode(&Some(stored_membership))?,
                );
                Ok(Replies::None)
            }
            EntryPayload::Normal(batch) => match *self {
                GroupTables::Index(_) => {
                    decode_and_apply_commands(batch, |envelope: Envelope<IndexCommand>| {
                        apply_object_group_command(table, entry.log_id.index, &envelope)
                    })
                    .map(Replies::Index)
                }
                GroupTables::Cluster(_) => {
                    decode_and_apply_commands(batch, |envelope: ClusterEnvelope| {
                        let result = apply_cluster_command(table, envelope.id, &envelope.command)?;
                        Ok((result.reply, result.awaited_fence_number))
                    })
                    .map(Replies::Cluster)
                }
            },
        }
    }
    /// Whether any other handle to the tables exists, or any point-in-time view of them.
    pub(crate) fn is_in_use(self: &Arc<Self>) -> bool {
        let has_readers = match &**self {
            Self::Cluster(_) => false,
            Self::Index(store) => store.has_readers(),
        };
        has_readers || Arc::strong_count(self) > 1
    }
    pub(crate) fn install(
        &self,
        snapshot_reader: &mut dyn Read,
    ) -> Result<SnapshotSummary, TableError> {
        match self {
            Self::Cluster(store) => store.install(snapshot_reader),
            Self::Index(store) => store.install(snapshot_reader),
        }
    }
    /// Returns a description of the tables' damage, if fetching the tables from another replica can
    /// repair it. Always returns `None` for group 0. Its tables are stored in the Raft log's
    /// database, and are not checked separately.
    pub(crate) fn repairable_damage(&self) -> Option<String> {
        match self {
            Self::Cluster(_) => None,
            Self::Index(store) => store.damage_reason(),
        }
    }
    /// Reclaims some of the space of deleted rows, given `free_bytes` of free disk space. Returns
    /// whether more work may remain. Blocks.
    pub(crate) fn compact_deleted_rows(&self, free_bytes: u64) -> Result<bool, TableError> {
        match self {
            Self::Cluster(_) => Ok(false),
            Self::Index(store) => {
                store.compact_tombstones(&CompactionThresholds::with_free_space(free_bytes))
            }
        }
    }
    /// Returns how long full memtables have been waiting without any flush completing, or zero if
    /// none are waiting.
    pub(crate) fn flush_stall_duration(&self, now: Instant) -> Duration {
        match self {
            Self::Cluster(_) => Duration::ZERO,
            Self::Index(store) => store.flush_stall_duration(now),
        }
    }
}

/// Returns the directory of a metadata group's tables within a replica's directory.
pub(crate) fn tables_dir(replica_dir: &Path, group_id: u16) -> PathBuf {
    replica_dir.join(format!("group-{group_id}"))
}

/// Counts the metadata groups that have a table directory under `replica_dir`. This excludes group
/// 0, and includes groups created by splits.
pub fn count_object_metadata_groups(replica_dir: &Path) -> usize {
    let entries = fs::read_dir(replica_dir).into_iter().flatten().flatten();
    let parse_group_id = |entry: fs::DirEntry| {
        entry
            .file_name()
            .to_str()?
            .strip_prefix("group-")?
            .parse::<u16>()
            .ok()
    };
    entries.filter_map(parse_group_id).count()
}

fn decode_and_apply_commands<C: DeserializeOwned, R>(
    batch: &CommandBatch,
    mut apply_command: impl FnMut(C) -> Result<R, TableError>,
) -> Result<Vec<R>, TableError> {
    let corruption_error = |_| TableError::Corrupt(MalformedBatch.to_string());
    batch
        .envelopes()
        .map(|envelope| {
            apply_command(
                postcard::from_bytes(
                    &envelope.map_err(|error| TableError::Corrupt(error.to_string()))?,
                )
                .map_err(corruption_error)?,
            )
        })
        .collect()
}

/// Returns the id of the last entry applied to the tables.
pub(crate) fn last_applied_log_id(
    table: &(impl Table + ?Sized),
) -> Result<Option<LogId>, TableError> {
    read_raft_row(table, APPLIED_KEY)
}

/// Returns each member's address by replica id, as of the last applied entry.
pub(crate) fn read_member_addresses(
    table: &(impl Table + ?Sized),
) -> Result<BTreeMap<u64, String>, TableError> {
    let stored_membership =
        read_raft_row::<StoredMembership>(table, MEMBERSHIP_KEY)?.unwrap_or_default();
    Ok(stored_membership
        .membership()
        .nodes()
        .map(|(id, replica)| (*id, replica.address.clone()))
        .collect())
}

/// Overwrites the Raft membership in restored tables. Members that are not in `voter_ids` become
/// learners. The new membership is recorded under the log id of the last applied entry. Returns
/// that log id.
pub(crate) fn replace_membership(
    table: &mut impl TableMut,
    voter_ids: BTreeSet<u64>,
    members: &BTreeMap<u64, Replica>,
) -> Result<LogId, TableError> {
    let applied_log_id = read_raft_row::<LogId>(table, APPLIED_KEY)?;
    let applied_log_id = applied_log_id.ok_or_else(|| {
        TableError::Corrupt("the tables do not record a last applied log entry".into())
    })?;
    let membership = Membership::new(vec![voter_ids], members.clone());
    let stored_membership = StoredMembership::new(Some(applied_log_id), membership);
    table.put(
        Space::Raft,
        MEMBERSHIP_KEY.to_vec(),
        encode(&Some(stored_membership))?,
    );
    Ok(applied_log_id)
}

fn encode<T: serde::Serialize>(value: &T) -> Result<Vec<u8>, TableError> {
    postcard::to_stdvec(value).map_err(|error| TableError::Corrupt(error.to_string()))
}

/// Reads one of the rows that hold Raft's state: `APPLIED_KEY` or `MEMBERSHIP_KEY`.
pub(super) fn read_raft_row<T: DeserializeOwned>(
    table: &(impl Table + ?Sized),
    key: &[u8],
) -> Result<Option<T>, TableError> {
    let Some(bytes) = table.get(Space::Raft, key)? else {
        return Ok(None);
    };
    postcard::from_bytes::<Option<T>>(&bytes)
        .map_err(|error| TableError::Corrupt(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_counted_from_table_directories() {
        let replica_dir = tempfile::tempdir().unwrap();
        assert_eq!(
            count_object_metadata_groups(&replica_dir.path().join("none")),
            0
        );
        for dir in [1, 2, 11].map(|group_id| tables_dir(replica_dir.path(), group_id)) {
            fs::create_dir(dir).unwrap();
        }
        fs::create_dir(replica_dir.path().join("log")).unwrap();
        assert_eq!(count_object_metadata_groups(replica_dir.path()), 3);
    }
}
