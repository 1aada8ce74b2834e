//! Finds lost versions in backups that are later than the restored one.
//!
//! A background job that rewrites a version frees its old stripes after the next backup, although
//! earlier backups still point to them. The newest backup knows where the copy is. It is loaded one
//! group at a time into a scratch directory, and only if something is lost.

use super::load::{OpenSnapshot, load_tables};
use super::{RestoreError, backup_error, remove_dir_if_exists};
use crate::raft::GroupTables;
use crate::state::{
    LostData, LostId, Relocation, apply_cluster_command, cluster_config, load_backup_catalog,
    relocate_version, was_garbage_before_backup,
};
use crate::table::{FjallStore, Overlay, Table, TableError};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, Config};
use tenfour_metadata_client::backup::{Backup, BackupChain};
use tenfour_types::{MetaGroupId, ObjectKey, StripeId, key_slot};

/// Given the restored and a later configuration, returns the documents that add the later one's
/// encryption keys to the restored one.
pub type AdoptKeys<'a> = dyn Fn(&Config, &Config) -> Vec<(String, Option<String>)> + 'a;

/// The backups that were taken after the restored one.
pub struct LaterBackups<'a> {
    /// Newest first. Of each series, the first that can be read is used.
    pub chains: &'a [BackupChain],
    pub adopt_keys: &'a AdoptKeys<'a>,
}

/// The outcome of the search in later backups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Relocations {
    /// Number of versions whose data was found.
    pub version_count: u64,
    /// Those of them that are longer than in the restored backup. See `Relocation::has_grown`.
    pub grown_versions: Vec<LostData>,
    /// The number of each later backup that could not be read, and the reason.
    pub failures: Vec<(u64, String)>,
    /// Stripes that lost their rows, and would otherwise pass for newer than the restored backup.
    pub(super) freed_stripes: BTreeSet<StripeId>,
}

pub(super) struct Search<'a, 's> {
    /// The restored tables, starting with group 0.
    pub(super) tables_by_group_id: &'a [GroupTables],
    pub(super) restored_backup: &'a Backup,
    pub(super) later_backups: &'a LaterBackups<'a>,
    pub(super) open_snapshot: &'a mut OpenSnapshot<'s>,
    pub(super) scratch_dir: &'a Path,
    /// What is still lost, each with its group in the restored tables.
    pub(super) lost: Vec<(&'a GroupTables, LostData)>,
    pub(super) relocations: Relocations,
}

impl Search<'_, '_> {
    pub(super) fn run(mut self) -> Result<Relocations, RestoreError> {
        let mut searched_series = BTreeSet::new();
        for chain in self.later_backups.chains {
            let backup = chain.newest_backup();
            if self.lost.is_empty() || searched_series.contains(&backup.series_id) {
                continue;
            }
            // The operator may have chosen an earlier backup because this one is damaged.
            match self.search_backup(chain) {
                Ok(()) => _ = searched_series.insert(backup.series_id),
                Err(error) => {
                    let failure = (backup.catalogue.number, error.to_string());
                    self.relocations.failures.push(failure);
                }
            }
        }
        remove_dir_if_exists(self.scratch_dir)?;
        Ok(self.relocations)
    }

    fn search_backup(&mut self, chain: &BackupChain) -> Result<(), RestoreError> {
        let cluster_tables = self.load_group(chain, MetaGroupId(0))?;
        let (config, catalog) = cluster_tables
            .read(|table| Ok((cluster_config(table)?, load_backup_catalog(table)?)))
            .map_err(|error| backup_error(0, error))?;
        drop(cluster_tables);
        // After a restore of an even earlier backup, a log may have grown by other bytes.
        let restored = &self.restored_backup.catalogue;
        let series_id = self.restored_backup.series_id;
        let is_descendant = (series_id != 0 && series_id == chain.newest_backup().series_id)
            || catalog.retained.iter().any(|backup| {
                (backup.number, backup.taken_ms) == (restored.number, restored.created_ms)
            });
        if !is_descendant {
            return Ok(());
        }
        let group_of = |data: &LostData| {
            let slot = usize::from(key_slot(data.bucket, &data.key));
            config.key_slot_owners.get(slot).copied()
        };
        let lost = self.lost.iter();
        let groups: BTreeSet<MetaGroupId> = lost.filter_map(|(_, data)| group_of(data)).collect();
        let mut has_keys = false;
        for group in groups {
            let later_tables = self.load_group(chain, group)?;
            let mut result = Ok(());
            let mut lost = std::mem::take(&mut self.lost);
            lost.retain(|(tables, data)| {
                if result.is_err() || group_of(data) != Some(group) {
                    return true;
                }
                let outcome = later_tables.read(|later_table| {
                    self.relocate(tables, later_table, data, (&config, &mut has_keys))
                });
                let is_found = matches!(outcome, Ok(true));
                result = outcome.map(drop);
                !is_found
            });
            self.lost = lost;
            result.map_err(|error| backup_error(group.0, error))?;
        }
        Ok(())
    }

    /// Replaces the scratch directory's contents. The previous group must have been dropped.
    fn load_group(
        &mut self,
        chain: &BackupChain,
        group: MetaGroupId,
    ) -> Result<GroupTables, RestoreError> {
        remove_dir_if_exists(self.scratch_dir)?;
        let name = format!("{}-{}", chain.newest_backup().catalogue.number, group.0);
        let store = FjallStore::open(&self.scratch_dir.join(name));
        let tables = GroupTables::Index(store.map_err(|error| backup_error(group.0, error))?);
        load_tables(group, &tables, chain, &mut *self.open_snapshot)?;
        Ok(tables)
    }

    /// Returns whether the version was found. `has_keys` says whether the keys of `later_config`
    /// have been adopted.
    fn relocate(
        &mut self,
        tables: &GroupTables,
        later_table: &dyn Table,
        data: &LostData,
        (later_config, has_keys): (&Arc<Config>, &mut bool),
    ) -> Result<bool, TableError> {
        let (LostId::Version(id), Ok(key)) = (data.id, ObjectKey::new(&data.key)) else {
            return Ok(false);
        };
        let (relocation, changes) = tables.read(|table| {
            let mut overlay = Overlay::new(table);
            let relocation = relocate_version(&mut overlay, later_table, (data.bucket, &key), id)?;
            Ok((relocation, overlay.into_changes()))
        })?;
        let Some(Relocation {
            is_newly_encrypted,
            has_grown,
            freed_stripes,
        }) = relocation
        else {
            return Ok(false);
        };
        if is_newly_encrypted && !*has_keys {
            self.adopt_keys(later_config)?;
            *has_keys = true;
        }
        tables.commit(changes)?;
        for stripe in freed_stripes {
            if !tables.read(|table| was_garbage_before_backup(table, stripe))? {
                self.relocations.freed_stripes.insert(stripe);
            }
        }
        self.relocations.version_count += 1;
        if has_grown {
            self.relocations.grown_versions.push(data.clone());
        }
        Ok(true)
    }

    fn adopt_keys(&self, later_config: &Config) -> Result<(), TableError> {
        let Some(cluster_tables) = self.tables_by_group_id.first() else {
            return Ok(());
        };
        let changes = cluster_tables.read(|table| {
            let config = cluster_config(table)?;
            let change = IdentityChange {
                expected_revision: config.identities.revision,
                documents: (self.later_backups.adopt_keys)(&config, later_config),
                ..IdentityChange::default()
            };
            let mut overlay = Overlay::new(table);
            let command = ClusterCommand::ChangeIdentities { change };
            let outcome = apply_cluster_command(&mut overlay, None, &command)?;
            outcome.reply.map_err(|rejection| {
                TableError::Store(format!("failed to add the encryption keys: {rejection}"))
            })?;
            Ok(overlay.into_changes())
        })?;
        cluster_tables.commit(changes)
    }
}
