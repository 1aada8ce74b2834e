//! Builds one restored metadata replica, from a backup or from a surviving replica. Loads each Raft
//! group's tables, prepares them for restart, and initializes each group's log to start after the
//! last applied entry. Group 0 holds the cluster configuration, and the other groups hold object
//! metadata.
//!
//! A group created by a split is called a child. It is restored from its own tables if it has any.
//! Otherwise it is restored from its parent's tables as of the split.
//!
//! On a surviving replica, the parent may not have applied the split yet. The child is then left
//! *unstarted*. It starts after the restart, once the parent has applied the split
//! (`metadata/src/server/splits/follow.rs`).

use super::later::{Relocations, Search};
use super::survivor::copy_tables;
use super::{
    ComparisonTotals, ListShards, Mismatch, ReplicaLocation, RestoreError, RestoreSource,
    SurvivingReplica,
};
use super::{backup_error, compare, dir_error, load};
use crate::raft::{GroupTables, last_applied_log_id, replace_membership};
use crate::raft_types::{Replica, Vote};
use crate::state::{
    CachePurge, cluster_config, cluster_map, cluster_overview, find_lost_data,
    load_last_fence_number, pending_fences, prepare_restored_state, reset_series_after_restore,
    resume_fence_forwarding,
};
use crate::store::{LogDatabase, ReplicaIdentity};
use crate::table::{Overlay, TableError, TableMut};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tenfour_metadata_client::api::backup::BackupInfo;
use tenfour_metadata_client::api::index::Fence;
use tenfour_metadata_client::backup::{Backup, UsedIds};
use tenfour_types::MetaGroupId;

pub(super) struct StagedReplica {
    dir: PathBuf,
    database: Arc<LogDatabase>,
    tables_by_group_id: Vec<GroupTables>,
    /// Maps each child group that has not started yet to its parent.
    unstarted_child_groups: BTreeMap<u16, MetaGroupId>,
}

impl StagedReplica {
    pub(super) fn create(
        dir: &Path,
        replica_id: u64,
        members: &BTreeMap<u64, Replica>,
        source: &RestoreSource<'_>,
    ) -> Result<Self, RestoreError> {
        fs::create_dir_all(dir).map_err(|error| dir_error(dir, error))?;
        let database = Arc::new(LogDatabase::open(&dir.join("log"))?);
        let identity = ReplicaIdentity {
            cluster_id: source.cluster(),
            replica_id,
            incarnation: members
                .get(&replica_id)
                .map_or(0, |replica| replica.incarnation),
            object_group_count: source.object_metadata_group_count(),
        };
        identity.create(dir, &database)?;
        let dir = dir.to_owned();
        let tables_by_group_id = Vec::new();
        let unstarted_child_groups = BTreeMap::new();
        let mut staged_replica = Self {
            dir,
            database,
            tables_by_group_id,
            unstarted_child_groups,
        };
        staged_replica.open_groups_up_to(identity.object_group_count)?;
        Ok(staged_replica)
    }

    fn open_groups_up_to(&mut self, last_group_id: u16) -> Result<(), RestoreError> {
        for group_id in self.tables_by_group_id.len() as u16..=last_group_id {
            let tables = GroupTables::open(group_id, &self.database, &self.dir);
            self.tables_by_group_id
                .push(tables.map_err(|error| backup_error(group_id, error))?);
        }
        Ok(())
    }

    /// Loads the tables from a backup or from a surviving replica.
    pub(super) fn load_from_source(
        &mut self,
        source: &mut RestoreSource<'_>,
    ) -> Result<(), RestoreError> {
        for (group_id, tables) in (0..).zip(&self.tables_by_group_id) {
            match source {
                RestoreSource::Backup {
                    chain,
                    open_snapshot,
                    ..
                } => {
                    load::load_tables(MetaGroupId(group_id), tables, chain, &mut **open_snapshot)?;
                }
                RestoreSource::Replica(survivor) => survivor.copy_group_to(group_id, tables)?,
            }
        }
        match source {
            RestoreSource::Backup { .. } => Ok(()),
            RestoreSource::Replica(survivor) => self.load_child_groups(survivor),
        }
    }

    /// Loads every child group that is listed in the split history of the restored group 0.
    fn load_child_groups(&mut self, survivor: &SurvivingReplica) -> Result<(), RestoreError> {
        let Some(cluster_tables) = self.tables_by_group_id.first() else {
            return Ok(());
        };
        let config = cluster_tables
            .read(|table| cluster_config(table))
            .map_err(|error| backup_error(0, error))?;
        for (child, parent) in &config.split_history.parents {
            if usize::from(child.0) < self.tables_by_group_id.len() {
                continue;
            }
            self.open_groups_up_to(child.0)?;
            let tables_of = |group: &MetaGroupId| self.tables_by_group_id.get(usize::from(group.0));
            let (Some(parent_tables), Some(child_tables)) = (tables_of(parent), tables_of(child))
            else {
                return Err(RestoreError::SurvivorLagging(*child));
            };
            if !survivor.copy_split_child_to(*child, *parent, parent_tables, child_tables)? {
                self.unstarted_child_groups.insert(child.0, *parent);
            }
        }
        Ok(())
    }

    /// Copies the tables from another staged replica.
    pub(super) fn copy_from(&mut self, source_replica: &Self) -> Result<(), RestoreError> {
        self.open_groups_up_to(source_replica.tables_by_group_id.len().saturating_sub(1) as u16)?;
        self.unstarted_child_groups
            .clone_from(&source_replica.unstarted_child_groups);
        for ((group_id, tables), source_tables) in (0..)
            .zip(&self.tables_by_group_id)
            .zip(&source_replica.tables_by_group_id)
        {
            copy_tables(source_tables, tables).map_err(|error| backup_error(group_id, error))?;
        }
        Ok(())
    }

    /// Prepares the loaded tables for restart, and makes the replicas in `rebuilt_locations` the
    /// Raft voters.
    pub(super) fn prepare_for_restart(
        &self,
        source: &RestoreSource<'_>,
        used_ids: &UsedIds,
        rebuilt_locations: &BTreeMap<u64, ReplicaLocation>,
        members: &BTreeMap<u64, Replica>,
    ) -> Result<(), RestoreError> {
        let (restored_backup, earlier_backups) = match source {
            RestoreSource::Backup { chain, .. } => (
                Some(backup_info(chain.newest_backup())),
                chain.earlier_backups().iter().map(backup_info).collect(),
            ),
            RestoreSource::Replica(_) => (None, Vec::new()),
        };
        // A fence is a numbered change that group 0 forwards to all other groups. Collect each
        // group's last committed fence, so that forwarding can resume after it. This is needed only
        // for a surviving replica. In a backup, all groups are at the same fence.
        let mut last_fence_by_group = Vec::new();
        let started_groups = (0..)
            .zip(&self.tables_by_group_id)
            .skip(1)
            .filter(|(group_id, _)| !self.unstarted_child_groups.contains_key(group_id));
        for (group_id, tables) in started_groups.filter(|_| restored_backup.is_none()) {
            let fence_number = tables
                .read(|table| load_last_fence_number(table))
                .map_err(|error| backup_error(group_id, error))?;
            last_fence_by_group.push((MetaGroupId(group_id), fence_number));
        }
        let now_s = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since_epoch| since_epoch.as_secs());
        let mut lagging_group = None;
        for (group_id, tables) in (0..).zip(&self.tables_by_group_id) {
            let table_changes = tables.read(|table| {
                let mut overlay = Overlay::new(table);
                replace_membership(
                    &mut overlay,
                    rebuilt_locations.keys().copied().collect(),
                    members,
                )?;
                if group_id == 0 {
                    let object_groups = cluster_overview(&overlay)?.object_groups;
                    if object_groups.len() + 1 != self.tables_by_group_id.len() {
                        lagging_group = object_groups.last().copied();
                        return Ok(overlay.into_changes());
                    }
                    lagging_group =
                        match resume_fence_forwarding(&mut overlay, &last_fence_by_group)? {
                            None => self.resume_child_fences(&mut overlay)?,
                            lagging_group => lagging_group,
                        };
                    prepare_restored_state(&mut overlay, used_ids, restored_backup.clone(), now_s)?;
                    reset_series_after_restore(&mut overlay, &earlier_backups)?;
                }
                Ok(overlay.into_changes())
            });
            if let Some(lagging_group_id) = lagging_group {
                return Err(RestoreError::SurvivorLagging(lagging_group_id));
            }
            let result = table_changes
                .and_then(|changes| tables.commit(changes))
                .and_then(|()| tables.checkpoint());
            result.map_err(|error| backup_error(group_id, error))?;
        }
        Ok(())
    }

    /// Sets where group 0 resumes forwarding fences to each unstarted child. Forwarding resumes
    /// after the child's split fence, which must be among the fences still pending for the parent.
    /// Returns the first group for which this fails, if any.
    fn resume_child_fences(
        &self,
        cluster_tables: &mut dyn TableMut,
    ) -> Result<Option<MetaGroupId>, TableError> {
        for (child, parent) in &self.unstarted_child_groups {
            let child = MetaGroupId(*child);
            let fences = pending_fences(cluster_tables, *parent, usize::MAX)?;
            let is_split_fence = |fence: &Fence| {
                matches!(
                    fence,
                    Fence::Split { child: split_child, .. }
                    | Fence::SplitWithShares { child: split_child, .. }
                        if *split_child == child
                )
            };
            let Some((fence_number, _)) = fences.iter().find(|(_, fence)| is_split_fence(fence))
            else {
                return Ok(Some(child));
            };
            if let Some(lagging_group) =
                resume_fence_forwarding(cluster_tables, &[(child, *fence_number)])?
            {
                return Ok(Some(lagging_group));
            }
        }
        Ok(None)
    }

    /// Backups do not hold the data of cache buckets, so their stripes could stay degraded forever.
    pub(super) fn empty_cache_buckets(&self) -> Result<(), RestoreError> {
        let purge_group = |tables: &GroupTables| {
            let mut purge = CachePurge::default();
            let mut has_more = true;
            while has_more {
                let changes = tables.read(|table| {
                    let applied_index = last_applied_log_id(table)?.map_or(0, |id| id.index);
                    let mut overlay = Overlay::new(table);
                    has_more = purge.next_batch(&mut overlay, applied_index)?;
                    Ok(overlay.into_changes())
                })?;
                tables.commit(changes)?;
            }
            Ok(())
        };
        for (group_id, tables) in (0..).zip(&self.tables_by_group_id).skip(1) {
            purge_group(tables).map_err(|error| backup_error(group_id, error))?;
        }
        Ok(())
    }

    /// Compares the stripe metadata with the shards found on the disks, corrects the recorded
    /// location of whatever has moved, and reports what is lost. Skips that without `list_shards`.
    pub(super) fn reconcile_with_disks(
        &self,
        source: &mut RestoreSource<'_>,
        list_shards: Option<&ListShards<'_>>,
        on_mismatch: &mut dyn FnMut(Mismatch<'_>),
    ) -> Result<ComparisonTotals, RestoreError> {
        let mut totals = ComparisonTotals::default();
        let Some((cluster_tables, group_tables)) = self.tables_by_group_id.split_first() else {
            return Ok(totals);
        };
        let load_config = || {
            let config = cluster_tables.read(|table| cluster_config(table));
            config.map_err(|error| backup_error(0, error))
        };
        totals.config = load_config()?;
        let Some(list_shards) = list_shards else {
            return Ok(totals);
        };
        let map = cluster_tables
            .read(|table| cluster_map(table))
            .map_err(|error| backup_error(0, error))?;
        if let RestoreSource::Backup {
            chain,
            open_snapshot,
            later_backups: Some(later_backups),
        } = source
            && !later_backups.chains.is_empty()
        {
            let mut first_totals = ComparisonTotals::default();
            let unreadable_stripes = compare::reconcile_with_disks(
                group_tables,
                &map,
                list_shards,
                &mut |_| {},
                &mut first_totals,
            )?;
            let mut lost = Vec::new();
            for (group_id, tables) in (1..).zip(group_tables) {
                let mut add = |data, _| lost.push((tables, data));
                tables
                    .read(|table| find_lost_data(table, &unreadable_stripes, &mut add))
                    .map_err(|error| backup_error(group_id, error))?;
            }
            let search = Search {
                tables_by_group_id: &self.tables_by_group_id,
                restored_backup: chain.newest_backup(),
                later_backups,
                open_snapshot: &mut **open_snapshot,
                scratch_dir: &self.dir.join("later-backup"),
                lost,
                relocations: Relocations::default(),
            };
            totals.relocations = search.run()?;
            totals.moved_shard_count = first_totals.moved_shard_count;
            totals.config = load_config()?;
        }
        let unreadable_stripes = compare::reconcile_with_disks(
            group_tables,
            &map,
            list_shards,
            on_mismatch,
            &mut totals,
        )?;
        compare::report_losses(group_tables, &unreadable_stripes, on_mismatch, &mut totals)?;
        Ok(totals)
    }

    /// Creates an empty Raft log for each group. The log is marked as purged up to the last applied
    /// entry, and the stored vote is set to that entry's term and leader. Unstarted children get no
    /// log, which is how they are recognized after the restart.
    pub(super) fn init_logs(&self) -> Result<(), RestoreError> {
        for (group_id, tables) in (0..).zip(&self.tables_by_group_id) {
            tables
                .checkpoint()
                .map_err(|error| backup_error(group_id, error))?;
            if self.unstarted_child_groups.contains_key(&group_id) {
                continue;
            }
            let last_applied = tables
                .read(|table| last_applied_log_id(table))
                .map_err(|error| backup_error(group_id, error))?;
            let no_applied_entry_error =
                || TableError::Corrupt("the restored tables have no applied log entry".into());
            let applied_log_id =
                last_applied.ok_or_else(|| backup_error(group_id, no_applied_entry_error()))?;
            self.database.put_last_purged(group_id, &applied_log_id)?;
            self.database.put_vote(
                group_id,
                &Vote::new(
                    applied_log_id.leader_id.term,
                    applied_log_id.leader_id.node_id,
                ),
            )?;
        }
        Ok(self.database.flush_and_sync()?)
    }
}

/// Builds the description of `backup` that group 0 stores.
fn backup_info(backup: &Backup) -> BackupInfo {
    let catalogue = &backup.catalogue;
    BackupInfo {
        number: catalogue.number,
        taken_ms: catalogue.created_ms,
        bytes: catalogue.total_bytes(),
        applied_indexes: catalogue
            .snapshots
            .iter()
            .map(|snapshot| (snapshot.group, snapshot.applied_index))
            .collect(),
    }
}
