//! Which keys are a group's own: those of the slots that group 0 has given it.

use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use tenfour_types::{BucketId, ConfigVersion, MetaGroupId, key_slot};

/// The group of each slot, as this group was fenced to it.
pub(super) struct SlotMap {
    group: MetaGroupId,
    /// Two bytes each.
    groups: Vec<u8>,
}

impl SlotMap {
    /// `None` where group 0 has not said yet: then all keys are the group's own.
    pub(super) fn load(table: &dyn Table, group: MetaGroupId) -> Result<Option<Self>, TableError> {
        let groups = table.get(Space::State, &keys::state(tag::SLOTS))?;
        Ok(groups.map(|groups| Self { group, groups }))
    }

    pub(super) fn new(own: MetaGroupId, groups: &[MetaGroupId]) -> Self {
        Self { group: own, groups: groups.iter().flat_map(|group| group.0.to_be_bytes()).collect() }
    }

    pub(super) fn save(&self, table: &mut dyn crate::table::TableMut) {
        table.put(Space::State, keys::state(tag::SLOTS), self.groups.clone());
    }

    /// Whether a slot is the group's own.
    pub(super) fn owns(&self, slot: u16) -> bool {
        let at = usize::from(slot) * 2;
        self.groups.get(at..at + 2) == Some(&self.group.0.to_be_bytes())
    }

    pub(super) fn owns_key(&self, bucket: BucketId, key: &str) -> bool {
        self.owns(key_slot(bucket, key))
    }

    /// The same, of a row among the objects.
    pub(super) fn owns_row(&self, row: &[u8]) -> bool {
        keys::parse_bucket_and_key(row).is_none_or(|(bucket, key)| self.owns_key(bucket, &key))
    }

    /// The same, of a row among the uploads.
    pub(super) fn owns_upload(&self, row: &[u8]) -> bool {
        let parsed = keys::bucket_of_upload(row).zip(keys::parse_upload(row));
        parsed.is_none_or(|(bucket, (key, _))| self.owns_key(bucket, &key))
    }
}

/// What tells a group's own rows from others, as long as it has any others since a split.
pub(super) fn ownership_filter(table: &dyn Table) -> Result<Option<SlotMap>, TableError> {
    if table.get(Space::State, &keys::state(tag::TRIM))?.is_none() {
        return Ok(None);
    }
    SlotMap::load(table, rows::GroupHead::load(table)?.group)
}

/// The version of the config since which the groups are those that this one knows; 0 before the first split.
pub(super) fn grouping_version(table: &dyn Table) -> Result<ConfigVersion, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::GROUPING_VERSION))?.unwrap_or_default())
}

/// Whether a stripe of this name may have a row here: one of the group itself, or of one that it came out of.
pub(super) fn may_hold_stripes_of(
    table: &dyn Table,
    group: MetaGroupId,
    origin: MetaGroupId,
) -> Result<bool, TableError> {
    Ok(origin == group || ancestors(table)?.contains(&origin))
}

/// The groups that this one came out of.
pub(super) fn ancestors(table: &dyn Table) -> Result<Vec<MetaGroupId>, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::ANCESTORS))?.unwrap_or_default())
}

/// Keys that are about to leave the group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LeavingKeys {
    /// The group whose they will be.
    pub(super) child: MetaGroupId,
    /// Their slots, in order.
    pub(super) slots: Vec<u16>,
}

impl LeavingKeys {
    pub(super) fn load(table: &dyn Table) -> Result<Option<Self>, TableError> {
        rows::get(table, Space::State, &keys::state(tag::LEAVING))
    }

    /// Whether a key leaves.
    pub(super) fn has_key(&self, bucket: BucketId, key: &str) -> bool {
        self.slots.binary_search(&key_slot(bucket, key)).is_ok()
    }
}
