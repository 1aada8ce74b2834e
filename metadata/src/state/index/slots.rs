//! Key ownership. Each object key hashes to a key slot. Metadata group 0, which holds the cluster
//! configuration, assigns each key slot to one of the other metadata groups. That group stores the
//! slot's keys.

use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use tenfour_types::limits::KEY_SLOTS;
use tenfour_types::{BucketId, ConfigVersion, MetaGroupId, invariant, key_slot};

/// The owner of each key slot, as of the last assignment that this metadata group has applied.
pub(super) struct KeySlotMap {
    own_group_id: MetaGroupId,
    /// One big-endian `u16` group id per slot.
    encoded_slot_owners: Vec<u8>,
}

impl KeySlotMap {
    /// Returns `None` if group 0 has not assigned the slots yet. In that case, this group owns all
    /// keys.
    pub(super) fn load(
        table: &dyn Table,
        own_group_id: MetaGroupId,
    ) -> Result<Option<Self>, TableError> {
        let slot_owners = table.get(Space::State, &keys::state(tag::KEY_SLOT_OWNERS))?;
        Ok(slot_owners.map(|slot_owners| Self {
            own_group_id,
            encoded_slot_owners: slot_owners,
        }))
    }

    pub(super) fn new(own_group_id: MetaGroupId, slot_owners: &[MetaGroupId]) -> Self {
        Self {
            own_group_id,
            encoded_slot_owners: slot_owners
                .iter()
                .flat_map(|group_id| group_id.0.to_be_bytes())
                .collect(),
        }
    }

    pub(super) fn save(&self, table: &mut dyn crate::table::TableMut) {
        invariant!(
            self.encoded_slot_owners.len() == 2 * usize::from(KEY_SLOTS),
            "each key slot must have an owner"
        );
        table.put(
            Space::State,
            keys::state(tag::KEY_SLOT_OWNERS),
            self.encoded_slot_owners.clone(),
        );
    }

    pub(super) fn owns_slot(&self, key_slot: u16) -> bool {
        let offset = usize::from(key_slot) * 2;
        self.encoded_slot_owners.get(offset..offset + 2) == Some(&self.own_group_id.0.to_be_bytes())
    }

    pub(super) fn owned_slot_count(&self) -> usize {
        let own_id = self.own_group_id.0.to_be_bytes();
        let (owners, _) = self.encoded_slot_owners.as_chunks();
        owners.iter().filter(|owner| **owner == own_id).count()
    }

    pub(super) fn owns_key(&self, bucket_id: BucketId, key: &str) -> bool {
        self.owns_slot(key_slot(bucket_id, key))
    }

    /// Whether the group owns a row of the objects table.
    pub(super) fn owns_object_row(&self, row_key: &[u8]) -> bool {
        keys::parse_bucket_and_key(row_key)
            .is_none_or(|(bucket_id, key)| self.owns_key(bucket_id, &key))
    }

    /// Whether the group owns a row of the uploads table.
    pub(super) fn owns_upload_row(&self, row_key: &[u8]) -> bool {
        let parsed_key = keys::bucket_of_upload(row_key).zip(keys::parse_upload(row_key));
        parsed_key.is_none_or(|(bucket_id, (key, _))| self.owns_key(bucket_id, &key))
    }
}

/// Returns the key slot map that scans must use to skip rows that a split has moved to another
/// group. Returns `None` if no such rows remain, so that no filtering is needed.
pub(super) fn ownership_filter(table: &dyn Table) -> Result<Option<KeySlotMap>, TableError> {
    if table
        .get(Space::State, &keys::state(tag::TRIM_PROGRESS))?
        .is_none()
    {
        return Ok(None);
    }
    KeySlotMap::load(table, rows::GroupHead::load(table)?.group_id)
}

/// Returns the config version of the last split that this group knows of; 0 before the first split.
pub(super) fn last_split_version(table: &dyn Table) -> Result<ConfigVersion, TableError> {
    Ok(rows::get_singleton(table, tag::LAST_SPLIT_VERSION)?.unwrap_or_default())
}

/// Whether this group may hold rows of stripes that were created in `origin_group_id`. It may if
/// the origin is this group, or a group from which it was split.
pub(super) fn may_hold_stripes_of(
    table: &dyn Table,
    own_group_id: MetaGroupId,
    origin_group_id: MetaGroupId,
) -> Result<bool, TableError> {
    Ok(origin_group_id == own_group_id
        || load_ancestor_group_ids(table)?.contains(&origin_group_id))
}

/// Returns the metadata groups from which this one was split, directly or indirectly.
pub(super) fn load_ancestor_group_ids(table: &dyn Table) -> Result<Vec<MetaGroupId>, TableError> {
    Ok(rows::get_singleton(table, tag::ANCESTOR_GROUPS)?.unwrap_or_default())
}

/// Keys that a pending split will move out of the group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LeavingKeys {
    /// The group that will own the keys.
    pub(super) child_id: MetaGroupId,
    /// The key slots that move, sorted.
    pub(super) key_slots: Vec<u16>,
}

impl LeavingKeys {
    pub(super) fn load(table: &dyn Table) -> Result<Option<Self>, TableError> {
        rows::get_singleton(table, tag::LEAVING_KEYS)
    }

    /// Whether the split moves this key.
    pub(super) fn moves_key(&self, bucket_id: BucketId, key: &str) -> bool {
        self.key_slots
            .binary_search(&key_slot(bucket_id, key))
            .is_ok()
    }
}
