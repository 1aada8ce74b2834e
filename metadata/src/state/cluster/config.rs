//! Reads the cluster configuration in batches of bounded size.
//!
//! The configuration consists of entries: one for each bucket, user and IAM document, and one for
//! each bucket's settings. A reader gets either all entries, page by page, or only those that
//! changed since a given version. A change log lists the entries that each version changed.

use super::buckets::BucketRow;
use super::entries::{CONFIG_ENTRY_TAGS, row_key};
use super::{ClusterCounters, identities, parse_key_number, splitting};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use std::collections::BTreeSet;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{Config, ConfigBatch, ConfigEntry, ConfigKey, User};
use tenfour_types::{BucketId, ConfigVersion};

/// Target size of a batch. A batch may exceed this size by one entry, or by the changes of one
/// config version.
const BATCH_TARGET_BYTES: usize = 1 << 20;

/// Returns the whole config. It includes buckets, users, and the assignment of key slots to
/// metadata groups. A key slot is a hash partition of the object keys.
pub fn cluster_config(table: &dyn Table) -> Result<Arc<Config>, TableError> {
    Ok(Arc::new(Config::default().apply_batch(read_page(
        table,
        None,
        usize::MAX,
    )?)))
}

/// Returns the current config. It is built incrementally from `base_config` if the change log still
/// has all changes since the version of `base_config`.
pub fn cluster_config_from_base(
    table: &dyn Table,
    base_config: &Arc<Config>,
) -> Result<Arc<Config>, TableError> {
    match read_changed_entries(table, base_config.version, usize::MAX)? {
        Some(batch) if batch.version == base_config.version => Ok(Arc::clone(base_config)),
        Some(batch) => Ok(Arc::new(Config::clone(base_config).apply_batch(batch))),
        None => cluster_config(table),
    }
}

/// Returns the page of entries after `start_after`, or the first page if that is `None`.
pub fn config_page(
    table: &dyn Table,
    start_after: Option<&ConfigKey>,
) -> Result<ConfigBatch, TableError> {
    read_page(table, start_after, BATCH_TARGET_BYTES)
}

/// Returns the entries that changed after the given version, or `None` if the change log no longer
/// covers that version.
pub fn config_updates(
    table: &dyn Table,
    base_version: ConfigVersion,
) -> Result<Option<ConfigBatch>, TableError> {
    read_changed_entries(table, base_version, BATCH_TARGET_BYTES)
}

/// Returns a batch that contains only the current config version and the key slot assignment. Its
/// `is_last` flag is set.
pub fn key_slots_batch(table: &dyn Table) -> Result<ConfigBatch, TableError> {
    Ok(ConfigBatch {
        entries: vec![key_slots_entry(table)?],
        ..empty_batch(table)?
    })
}

fn empty_batch(table: &dyn Table) -> Result<ConfigBatch, TableError> {
    let version = ClusterCounters::load(table)?.config_version;
    let identities_revision = identities::load_revision(table)?;
    Ok(ConfigBatch {
        version,
        identities_revision,
        entries: Vec::new(),
        is_last: true,
    })
}

fn key_slots_entry(table: &dyn Table) -> Result<ConfigEntry, TableError> {
    splitting::key_slot_owners_and_split_history(table).map(|(key_slot_owners, split_history)| {
        ConfigEntry::KeySlots(key_slot_owners, split_history)
    })
}

fn read_page(
    table: &dyn Table,
    start_after: Option<&ConfigKey>,
    max_bytes: usize,
) -> Result<ConfigBatch, TableError> {
    let mut batch = if start_after.is_none() {
        key_slots_batch(table)?
    } else {
        empty_batch(table)?
    };
    let start_after_row_key = start_after
        .filter(|key| **key != ConfigKey::KeySlots)
        .map(row_key);
    let mut batch_bytes = 0;
    for tag in CONFIG_ENTRY_TAGS.into_iter().skip_while(|tag| {
        start_after_row_key
            .as_ref()
            .is_some_and(|key| key.first() != Some(tag))
    }) {
        let start_key = match &start_after_row_key {
            Some(key) if key.first() == Some(&tag) => [&key[..], &[0]].concat(),
            _ => vec![tag],
        };
        rows::scan_prefix(table, Space::State, &[tag], &start_key, &mut |key, row| {
            if batch_bytes >= max_bytes {
                batch.is_last = false;
                return Ok(ScanControl::Stop);
            }
            batch_bytes += key.len() + row.len();
            batch.entries.push(decode_entry(key, row)?);
            Ok(ScanControl::Continue)
        })?;
    }
    Ok(batch)
}

fn read_changed_entries(
    table: &dyn Table,
    base_version: ConfigVersion,
    max_bytes: usize,
) -> Result<Option<ConfigBatch>, TableError> {
    let mut batch = empty_batch(table)?;
    let newest_version = std::mem::replace(&mut batch.version, base_version);
    let mut seen_keys = BTreeSet::new();
    let mut batch_bytes = 0;
    while batch.version < newest_version && batch_bytes < max_bytes {
        batch.version.0 += 1;
        let change_log_key = keys::state_with_number(tag::CONFIG_LOG, batch.version.0);
        let Some(changed_keys) = rows::get::<Vec<ConfigKey>>(table, Space::State, &change_log_key)?
        else {
            return Ok(None);
        };
        for key in changed_keys
            .into_iter()
            .filter(|key| seen_keys.insert(key.clone()))
        {
            let row_key = row_key(&key);
            let row = table.get(Space::State, &row_key)?;
            batch_bytes += row_key.len() + row.as_ref().map_or(0, Vec::len);
            batch.entries.push(match (key, row) {
                (ConfigKey::KeySlots, _) => key_slots_entry(table)?,
                (_, Some(row)) => decode_entry(&row_key, &row)?,
                (ConfigKey::Bucket(name), None) => ConfigEntry::Bucket(name, None),
                (ConfigKey::Settings(bucket_id), None) => ConfigEntry::Settings(bucket_id, None),
                (ConfigKey::User(access_key), None) => ConfigEntry::User(access_key, None),
                (ConfigKey::IamDocument(name), None) => ConfigEntry::IamDocument(name, None),
            });
        }
    }
    batch.is_last = batch.version == newest_version;
    Ok((base_version <= newest_version).then_some(batch))
}

/// Decodes a row whose key starts with one of [`CONFIG_ENTRY_TAGS`].
fn decode_entry(row_key: &[u8], row: &[u8]) -> Result<ConfigEntry, TableError> {
    Ok(match row_key.first() {
        Some(&tag::BUCKET_NAME) => {
            let bucket = rows::decode::<BucketRow>(row)?.bucket;
            ConfigEntry::Bucket(bucket.name.clone(), Some(bucket))
        }
        Some(&tag::BUCKET_SETTINGS) => ConfigEntry::Settings(
            BucketId(parse_key_number(row_key)?),
            Some(rows::decode(row)?),
        ),
        Some(&tag::USER) => {
            let user: User = rows::decode(row)?;
            ConfigEntry::User(user.access_key.clone(), Some(user))
        }
        _ => {
            let (name, text) = rows::decode(row)?;
            ConfigEntry::IamDocument(name, Some(text))
        }
    })
}
