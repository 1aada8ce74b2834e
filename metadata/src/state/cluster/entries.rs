//! Writes the entries of the cluster configuration. There is one entry for each bucket, user and
//! IAM document, and one for each bucket's settings. An entry is stored as one row.
//!
//! From feature level [`CONFIG_ENTRIES_LEVEL`] on, the entries are counted, and a change log
//! records the keys that each config version changes.

use super::{ClusterTxn, parse_key_number};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use serde::Serialize;
use tenfour_metadata_client::api::cluster::ConfigKey;
use tenfour_types::invariant;
use tenfour_types::level::CONFIG_ENTRIES_LEVEL;
use tenfour_types::limits::{CONFIG_ENTRIES_MAX, CONFIG_LOG_VERSIONS};

/// The first byte (tag) of the row key for each kind of config entry, in the order of the variants
/// of [`ConfigKey`]. `ConfigKey::KeySlots` is not included.
pub(super) const CONFIG_ENTRY_TAGS: [u8; 4] = [
    tag::BUCKET_NAME,
    tag::BUCKET_SETTINGS,
    tag::USER,
    tag::IDENTITY_DOCUMENT,
];

pub(super) fn row_key(key: &ConfigKey) -> Vec<u8> {
    match key {
        ConfigKey::KeySlots => keys::state(tag::KEY_SLOT_ASSIGNMENT),
        ConfigKey::Bucket(name) => keys::state_with_text(tag::BUCKET_NAME, name.as_str()),
        ConfigKey::Settings(bucket_id) => {
            keys::state_with_number(tag::BUCKET_SETTINGS, bucket_id.0)
        }
        ConfigKey::User(access_key) => keys::state_with_text(tag::USER, access_key),
        ConfigKey::IamDocument(name) => keys::state_with_text(tag::IDENTITY_DOCUMENT, name),
    }
}

fn load_entry_count(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get_singleton(table, tag::CONFIG_ENTRY_COUNT)?.unwrap_or(0))
}

impl ClusterTxn<'_> {
    /// Whether config entries are tracked individually, which is the case from feature level
    /// `CONFIG_ENTRIES_LEVEL` on. Changes are then logged, buckets are indexed by id, and the
    /// number of entries is limited. Below that level, the config is sent as a single message, and
    /// its total size is limited instead.
    pub(super) fn tracks_config_entries(&self) -> bool {
        self.cluster_feature_level >= CONFIG_ENTRIES_LEVEL
    }

    /// Writes an entry's row, or removes the entry if `row` is `None`. The caller must then call
    /// [`ClusterTxn::bump_config_version`].
    pub(super) fn set_entry<T: Serialize>(
        &mut self,
        key: ConfigKey,
        row: Option<&T>,
    ) -> Result<(), TableError> {
        let row_key = row_key(&key);
        if self.tracks_config_entries() {
            let entry_existed = self.has_entry(&key)?;
            if entry_existed != row.is_some() && key != ConfigKey::KeySlots {
                let old_count = load_entry_count(self.table)?;
                invariant!(
                    !entry_existed || old_count > 0,
                    "the entry count must include each stored config entry"
                );
                let new_count = if entry_existed {
                    old_count.saturating_sub(1)
                } else {
                    old_count + 1
                };
                rows::put_singleton(self.table, tag::CONFIG_ENTRY_COUNT, &new_count)?;
            }
            self.changed_keys.insert(key);
        }
        match row {
            Some(row) => rows::put(self.table, Space::State, row_key, row)?,
            None => self.table.remove(Space::State, &row_key),
        }
        Ok(())
    }

    pub(super) fn remove_entry(&mut self, key: ConfigKey) -> Result<(), TableError> {
        self.set_entry::<()>(key, None)
    }

    fn has_entry(&self, key: &ConfigKey) -> Result<bool, TableError> {
        Ok(self.table.get(Space::State, &row_key(key))?.is_some())
    }

    /// Whether writing these entries would exceed [`CONFIG_ENTRIES_MAX`]. Existing entries can
    /// always be changed.
    pub(super) fn would_exceed_entry_limit(
        &self,
        keys: impl IntoIterator<Item = ConfigKey>,
    ) -> Result<bool, TableError> {
        if !self.tracks_config_entries() {
            return Ok(false);
        }
        let mut added_entry_count = 0;
        for key in keys {
            added_entry_count += u64::from(!self.has_entry(&key)?);
        }
        Ok(added_entry_count > 0
            && load_entry_count(self.table)? + added_entry_count > CONFIG_ENTRIES_MAX)
    }

    /// Initializes the entry count by counting the entries that were written before the feature
    /// level was raised to `CONFIG_ENTRIES_LEVEL`.
    pub(super) fn init_entry_count(&mut self) -> Result<(), TableError> {
        let mut entry_count = 0u64;
        for tag in CONFIG_ENTRY_TAGS {
            rows::scan_prefix(self.table, Space::State, &[tag], &[tag], &mut |_, _| {
                entry_count += 1;
                Ok(ScanControl::Continue)
            })?;
        }
        rows::put_singleton(self.table, tag::CONFIG_ENTRY_COUNT, &entry_count)
    }

    /// Appends the keys that changed in the current config version to the change log, and removes
    /// the versions that are more than `CONFIG_LOG_VERSIONS` old.
    pub(super) fn log_changed_entries(&mut self) -> Result<(), TableError> {
        if !self.tracks_config_entries() {
            return Ok(());
        }
        let config_version = self.counters.config_version.0;
        let changed_keys = std::mem::take(&mut self.changed_keys);
        rows::put(
            self.table,
            Space::State,
            keys::state_with_number(tag::CONFIG_LOG, config_version),
            &changed_keys,
        )?;
        let mut expired_log_row_keys = Vec::new();
        rows::scan_prefix(
            self.table,
            Space::State,
            &[tag::CONFIG_LOG],
            &[tag::CONFIG_LOG],
            &mut |key, _| {
                if parse_key_number(key)? + CONFIG_LOG_VERSIONS > config_version {
                    return Ok(ScanControl::Stop);
                }
                expired_log_row_keys.push(key.to_vec());
                Ok(ScanControl::Continue)
            },
        )?;
        for key in expired_log_row_keys {
            self.table.remove(Space::State, &key);
        }
        Ok(())
    }
}
