//! Reads the only surviving metadata replica (the survivor) after the others are permanently lost.
//!
//! The survivor's Raft logs may end with entries that it does not know to be committed. Some of
//! them may in fact have been committed and acknowledged to clients, so the restore applies all of
//! them. Entries that only the other replicas had are lost.
//!
//! Opening the survivor modifies its directory no more than a normal start would.

use super::RestoreError;
use crate::raft::{GroupTables, last_applied_log_id, read_member_addresses, tables_dir};
use crate::raft_types::{Entry, LogId, SnapshotStream};
use crate::state::{convert_to_child_tables, load_backup_catalog, load_group_id, split_log_index};
use crate::store::{LoadedLog, LogDatabase, ReplicaIdentity};
use crate::table::{Overlay, TableError};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tenfour_metadata_client::api::BackupCatalog;
use tenfour_metadata_client::client::{Metadata, MetadataClientOptions, MetadataStatus};
use tenfour_types::{ClusterId, HostPort, MetaGroupId};

/// Number of log entries read and applied per batch.
const ENTRIES_PER_BATCH: u64 = 256;

/// Returns the status of the replicas that respond at the configured addresses, or `None` if none
/// responds. This works without a leader.
pub async fn query_running_replicas(options: &MetadataClientOptions) -> Option<MetadataStatus> {
    Metadata::unconnected(options).status().await.ok()
}

/// A stopped surviving replica.
pub struct SurvivingReplica {
    identity: ReplicaIdentity,
    dir: PathBuf,
    database: Arc<LogDatabase>,
    /// The Raft groups that have started on this replica, by id.
    groups: BTreeMap<u16, SurvivingGroup>,
}

struct SurvivingGroup {
    tables: GroupTables,
    /// The id of the last entry in the group's log.
    last_log_id: LogId,
}

impl SurvivingReplica {
    /// Opens the stopped replica of `cluster` in `dir`. Blocks.
    pub fn open(dir: &Path, cluster: ClusterId) -> Result<Self, RestoreError> {
        let log_dir = dir.join("log");
        let identity =
            ReplicaIdentity::read_unchecked(dir).filter(|identity| identity.cluster_id == cluster);
        let identity = identity.filter(|_| log_dir.join("db").exists());
        let identity = identity.ok_or_else(|| RestoreError::NoReplica(dir.to_owned()))?;
        let database = Arc::new(LogDatabase::open(&log_dir)?);
        identity.check_log_store(dir, &database)?;
        let logs = database.recover_logs()?;
        let has_vote = |group_id: &&u16| logs.get(*group_id).is_some_and(|log| log.vote.is_some());
        let started_child_group_ids = logs
            .keys()
            .filter(|group_id| **group_id > identity.object_group_count)
            .filter(has_vote)
            .copied();
        let mut groups = BTreeMap::new();
        for group_id in (0..=identity.object_group_count).chain(started_child_group_ids) {
            let to_restore_error = |error| RestoreError::Survivor {
                group: group_id,
                error,
            };
            // If the group was moved to other replicas, it cannot be restored from this one.
            let has_moved_away = |log: &LoadedLog| {
                log.departure.is_some() && log.last_log_id.or(log.last_purged).is_none()
            };
            if logs.get(&group_id).is_some_and(has_moved_away) {
                return Err(to_restore_error(TableError::Store(
                    "this replica does not host the group, which was moved to other replicas"
                        .to_owned(),
                )));
            }
            let tables = GroupTables::open(group_id, &database, dir).map_err(to_restore_error)?;
            if let Some(reason) = tables.repairable_damage() {
                return Err(to_restore_error(TableError::Damaged(reason)));
            }
            let last_applied = tables
                .read(|table| last_applied_log_id(table))
                .map_err(to_restore_error)?;
            let (last_log_id, purged_log_id) = logs
                .get(&group_id)
                .map_or((None, None), |log| (log.last_log_id, log.last_purged));
            if last_applied.map(|id| id.index) < purged_log_id.map(|id| id.index) {
                return Err(to_restore_error(TableError::Damaged(
                    "the tables are older than the start of the retained log".to_owned(),
                )));
            }
            match last_log_id.max(last_applied) {
                Some(last_log_id) => drop(groups.insert(
                    group_id,
                    SurvivingGroup {
                        tables,
                        last_log_id,
                    },
                )),
                // The survivor had not yet received this group's state from the other replicas.
                None if group_id <= identity.object_group_count => {
                    return Err(RestoreError::SurvivorLagging(MetaGroupId(group_id)));
                }
                None => {}
            }
        }
        Ok(Self {
            identity,
            dir: dir.to_owned(),
            database,
            groups,
        })
    }

    /// Returns the last log index of each group.
    pub fn last_log_indexes(&self) -> impl Iterator<Item = (MetaGroupId, u64)> + '_ {
        self.groups.iter().map(|(group_id, surviving_group)| {
            (MetaGroupId(*group_id), surviving_group.last_log_id.index)
        })
    }

    /// Returns the backups known to the replica. After a crash, the tables may lag behind the log,
    /// so the result includes backups recorded only in unapplied log entries. Blocks.
    pub fn read_backup_catalog(&self) -> Result<BackupCatalog, RestoreError> {
        let to_restore_error = |error| RestoreError::Survivor { group: 0, error };
        let Some(tables) = self.tables(0) else {
            return Ok(BackupCatalog::default());
        };
        let last_applied = tables
            .read(|table| last_applied_log_id(table))
            .map_err(to_restore_error)?;
        let mut unapplied_entries = Vec::new();
        self.for_each_unapplied_batch(0, last_applied, u64::MAX, &mut |entries| {
            unapplied_entries.extend(entries);
            Ok(())
        })?;
        tables
            .read_as_if_applied(&unapplied_entries, |table| load_backup_catalog(table))
            .map_err(to_restore_error)
    }

    /// Returns the other members' last known addresses, by id. Blocks.
    pub fn other_member_addresses(&self) -> Result<BTreeMap<u64, HostPort>, RestoreError> {
        let to_restore_error = |error| RestoreError::Survivor { group: 0, error };
        let all_members = self
            .tables(0)
            .map(|tables| tables.read(|table| read_member_addresses(table)));
        let all_members = all_members
            .transpose()
            .map_err(to_restore_error)?
            .unwrap_or_default()
            .into_iter();
        let other_members = all_members.filter(|(id, _)| *id != self.identity.replica_id);
        Ok(other_members
            .filter_map(|(id, address)| Some((id, address.parse().ok()?)))
            .collect())
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.identity.cluster_id
    }

    /// Returns the number of metadata groups at bootstrap, not counting group 0.
    pub(super) fn initial_object_group_count(&self) -> u16 {
        self.identity.object_group_count
    }

    fn tables(&self, group_id: u16) -> Option<&GroupTables> {
        self.groups
            .get(&group_id)
            .map(|surviving_group| &surviving_group.tables)
    }

    /// Copies a group's tables into the empty `destination_tables`, and then applies the group's
    /// remaining log entries to the copy. Blocks.
    pub(super) fn copy_group_to(
        &self,
        group: u16,
        destination_tables: &GroupTables,
    ) -> Result<(), RestoreError> {
        let Some(source_tables) = self.tables(group) else {
            return Ok(());
        };
        copy_tables(source_tables, destination_tables)
            .map_err(|error| RestoreError::Survivor { group, error })?;
        self.replay_log(group, destination_tables, u64::MAX)
    }

    /// Like `copy_group_to`, but for a child group, which was created by splitting a parent group.
    /// Blocks.
    ///
    /// If the child has not started on this replica, its state is derived from the parent's tables
    /// and log. `parent_tables` must be the parent's restored tables, with its whole log applied.
    ///
    /// Returns `true` if `child_tables` now holds the child's own state. Returns `false` if the
    /// parent has not applied the split yet. In that case `child_tables` is a copy of the parent's
    /// tables, and can be brought up to date with the parent's later log entries.
    pub(super) fn copy_split_child_to(
        &self,
        child: MetaGroupId,
        parent: MetaGroupId,
        parent_tables: &GroupTables,
        child_tables: &GroupTables,
    ) -> Result<bool, RestoreError> {
        if self.groups.contains_key(&child.0) {
            return self.copy_group_to(child.0, child_tables).map(|()| true);
        }
        let to_restore_error = |error| RestoreError::Survivor {
            group: child.0,
            error,
        };
        let (actual_parent_group, split_index) = parent_tables
            .read(|table| Ok((load_group_id(table)?, split_log_index(table, child)?)))
            .map_err(to_restore_error)?;
        if actual_parent_group != parent {
            return Err(RestoreError::SurvivorLagging(child));
        }
        let Some(split_index) = split_index else {
            return copy_tables(parent_tables, child_tables)
                .map(|()| false)
                .map_err(to_restore_error);
        };
        let has_applied_nothing_after_split = |source_tables: &&GroupTables| {
            let group_and_last_applied = source_tables
                .read(|table| Ok((load_group_id(table)?, last_applied_log_id(table)?)));
            group_and_last_applied.is_ok_and(|(group, last_applied)| {
                [parent, child].contains(&group)
                    && last_applied.is_some_and(|last_applied| last_applied.index <= split_index)
            })
        };
        // Start from tables that have applied nothing after the split's log entry, and replay the
        // parent's log up to that entry. First try the copy of the parent's tables that was made
        // for the split. Then try the parent's own tables.
        let split_copy = self.open_split_copy(child).map_err(to_restore_error)?;
        for source_tables in split_copy
            .iter()
            .chain(self.tables(parent.0))
            .filter(has_applied_nothing_after_split)
        {
            copy_tables(source_tables, child_tables).map_err(to_restore_error)?;
            self.replay_log(parent.0, child_tables, split_index)?;
            let last_applied = child_tables
                .read(|table| last_applied_log_id(table))
                .map_err(to_restore_error)?;
            if last_applied.is_some_and(|last_applied| last_applied.index == split_index) {
                let changes = child_tables.read(|table| {
                    let mut overlay = Overlay::new(table);
                    convert_to_child_tables(&mut overlay, child)?;
                    Ok(overlay.into_changes())
                });
                return changes
                    .and_then(|changes| child_tables.commit(changes))
                    .map(|()| true)
                    .map_err(to_restore_error);
            }
        }
        Err(RestoreError::SurvivorLagging(child))
    }

    /// Opens the copy of the parent's tables that a split prepares for `child` to start from.
    /// Returns `None` if that copy is missing or damaged.
    fn open_split_copy(&self, child: MetaGroupId) -> Result<Option<GroupTables>, TableError> {
        if !tables_dir(&self.dir, child.0).exists() {
            return Ok(None);
        }
        match GroupTables::open(child.0, &self.database, &self.dir) {
            Err(TableError::Damaged(_) | TableError::Corrupt(_)) => Ok(None),
            result => result
                .map(|tables| Some(tables).filter(|tables| tables.repairable_damage().is_none())),
        }
    }

    /// Applies the group's log entries that `tables` has not applied yet, up to and including
    /// `last_index`.
    fn replay_log(
        &self,
        group: u16,
        tables: &GroupTables,
        last_index: u64,
    ) -> Result<(), RestoreError> {
        let to_restore_error = |error| RestoreError::Survivor { group, error };
        let last_applied = tables
            .read(|table| last_applied_log_id(table))
            .map_err(to_restore_error)?;
        self.for_each_unapplied_batch(group, last_applied, last_index, &mut |entries| {
            tables
                .apply_entries(entries)
                .map(drop)
                .map_err(to_restore_error)
        })
    }

    /// Visits the entries after `last_applied`, up to and including `last_index`, in batches.
    fn for_each_unapplied_batch(
        &self,
        group_id: u16,
        last_applied: Option<LogId>,
        last_index: u64,
        visit_batch: &mut dyn FnMut(Vec<Entry>) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        let mut next_log_index = last_applied.map_or(0, |log_id| log_id.index);
        // If the tables came from another replica's snapshot, the local log may have a different
        // entry at their last applied index. The log's later entries are then stale too, and must
        // not be applied.
        let entries_at_applied_index =
            self.database
                .read_entries(group_id, next_log_index, next_log_index + 1)?;
        if entries_at_applied_index
            .first()
            .is_some_and(|(entry, _)| Some(entry.log_id) != last_applied)
            && last_applied.is_some()
        {
            return Ok(());
        }
        next_log_index += u64::from(last_applied.is_some());
        while next_log_index <= last_index {
            let end_index = next_log_index
                .saturating_add(ENTRIES_PER_BATCH)
                .min(last_index.saturating_add(1));
            let entries = self
                .database
                .read_entries(group_id, next_log_index, end_index)?;
            let (Some((first_entry, _)), Some((last_entry, _))) = (entries.first(), entries.last())
            else {
                return Ok(());
            };
            // If the tables are older than the start of the retained log, the entries in between
            // are missing, so stop.
            if last_applied.is_some() && first_entry.log_id.index != next_log_index {
                return Ok(());
            }
            next_log_index = last_entry.log_id.index + 1;
            visit_batch(entries.into_iter().map(|(entry, _)| entry).collect())?;
        }
        Ok(())
    }
}

/// Replaces the contents of `destination_tables` with those of `source_tables`. Blocks.
pub(super) fn copy_tables(
    source_tables: &GroupTables,
    destination_tables: &GroupTables,
) -> Result<(), TableError> {
    let mut snapshot_reader =
        SnapshotStream::from_frozen_table(source_tables.freeze()?).into_reader()?;
    destination_tables.install(&mut *snapshot_reader).map(drop)
}
