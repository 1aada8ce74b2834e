//! Key ownership: a group owns the keys in the slots that the cluster configuration group (group 0)
//! has assigned to it.

use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use tenfour_types::{BucketId, ConfigVersion, MetaGroupId, key_slot};

/// The group of each key slot, as of this group's last fence.
pub(super) struct SlotMap {
    group: MetaGroupId,
    /// One big-endian `u16` group id per slot.
    slot_owners: Vec<u8>,
}

impl SlotMap {
    /// Returns `None` if group 0 has not assigned the slots yet; the group then owns all keys.
    pub(super) fn load(table: &dyn Table, group: MetaGroupId) -> Result<Option<Self>, TableError> {
        let slot_owners = table.get(Space::State, &keys::state(tag::SLOTS))?;
        Ok(slot_owners.map(|slot_owners| Self { group, slot_owners }))
    }

    pub(super) fn new(own_group: MetaGroupId, groups: &[MetaGroupId]) -> Self {
        Self {
            group: own_group,
            slot_owners: groups
                .iter()
                .flat_map(|group| group.0.to_be_bytes())
                .collect(),
        }
    }

    pub(super) fn save(&self, table: &mut dyn crate::table::TableMut) {
        table.put(
            Space::State,
            keys::state(tag::SLOTS),
            self.slot_owners.clone(),
        );
    }

    pub(super) fn owns(&self, slot: u16) -> bool {
        let offset = usize::from(slot) * 2;
        self.slot_owners.get(offset..offset + 2) == Some(&self.group.0.to_be_bytes())
    }

    pub(super) fn owns_key(&self, bucket: BucketId, key: &str) -> bool {
        self.owns(key_slot(bucket, key))
    }

    /// Whether the group owns a row of the objects table.
    pub(super) fn owns_row(&self, row_key: &[u8]) -> bool {
        keys::parse_bucket_and_key(row_key).is_none_or(|(bucket, key)| self.owns_key(bucket, &key))
    }

    /// Whether the group owns a row of the uploads table.
    pub(super) fn owns_upload(&self, row_key: &[u8]) -> bool {
        let parsed = keys::bucket_of_upload(row_key).zip(keys::parse_upload(row_key));
        parsed.is_none_or(|(bucket, (key, _))| self.owns_key(bucket, &key))
    }
}

/// Returns a filter for the group's own rows, or `None` if no rows are left over from a split.
pub(super) fn ownership_filter(table: &dyn Table) -> Result<Option<SlotMap>, TableError> {
    if table.get(Space::State, &keys::state(tag::TRIM))?.is_none() {
        return Ok(None);
    }
    SlotMap::load(table, rows::GroupHead::load(table)?.group)
}

/// Returns the config version of the last split that this group knows of; 0 before the first split.
pub(super) fn grouping_version(table: &dyn Table) -> Result<ConfigVersion, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::GROUPING_VERSION))?.unwrap_or_default())
}

/// Whether stripes created in `origin` may have rows here: `origin` is this group or one of its
/// ancestors.
pub(super) fn may_hold_stripes_of(
    table: &dyn Table,
    group: MetaGroupId,
    origin: MetaGroupId,
) -> Result<bool, TableError> {
    Ok(origin == group || ancestors(table)?.contains(&origin))
}

/// Returns the groups from which this one was split, directly or indirectly.
pub(super) fn ancestors(table: &dyn Table) -> Result<Vec<MetaGroupId>, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::ANCESTORS))?.unwrap_or_default())
}

/// Keys that a pending split will move out of the group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LeavingKeys {
    /// The group that will own the keys.
    pub(super) child: MetaGroupId,
    /// The keys' slots, sorted.
    pub(super) slots: Vec<u16>,
}

impl LeavingKeys {
    pub(super) fn load(table: &dyn Table) -> Result<Option<Self>, TableError> {
        rows::get(table, Space::State, &keys::state(tag::LEAVING_KEYS))
    }

    /// Whether the split moves this key.
    pub(super) fn has_key(&self, bucket: BucketId, key: &str) -> bool {
        self.slots.binary_search(&key_slot(bucket, key)).is_ok()
    }
}
