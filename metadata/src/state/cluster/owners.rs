//! Tracks each owner's bucket count and total size of bucket settings, in order to enforce the
//! per-owner limits. These totals are maintained from feature level
//! [`CONFIG_ENTRIES_LEVEL`](tenfour_types::level::CONFIG_ENTRIES_LEVEL) on.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::cluster::{BucketSettings, ClusterRejection, User};
use tenfour_types::limits::{
    BUCKET_SETTINGS_EXEMPT_BYTES, OWNER_SETTINGS_BYTES_MAX, ROOT_SETTINGS_BYTES_MAX,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct OwnerUsage {
    pub(super) buckets: u64,
    /// Total size of the buckets' settings. The first `BUCKET_SETTINGS_EXEMPT_BYTES` of each
    /// bucket's settings do not count.
    settings_bytes: u64,
}

impl OwnerUsage {
    pub(super) fn for_bucket(settings: &BucketSettings) -> Self {
        Self {
            buckets: 1,
            settings_bytes: settings
                .size_limited_bytes()
                .saturating_sub(BUCKET_SETTINGS_EXEMPT_BYTES) as u64,
        }
    }
}

pub(super) fn usage(table: &dyn Table, owner: &str) -> Result<OwnerUsage, TableError> {
    Ok(rows::get(
        table,
        Space::State,
        &keys::state_text(tag::OWNER_USAGE, owner),
    )?
    .unwrap_or_default())
}

/// Checks a change of one bucket's usage from `old_usage` to `new_usage`. Rejects it if it would
/// raise the total size of the owner's bucket settings above the limit. Does not check the bucket
/// count.
pub(super) fn check_settings_limit(
    table: &dyn Table,
    owner: &str,
    old_usage: OwnerUsage,
    new_usage: OwnerUsage,
) -> Result<Result<(), ClusterRejection>, TableError> {
    if new_usage.settings_bytes <= old_usage.settings_bytes {
        return Ok(Ok(()));
    }
    let user: Option<User> = rows::get(table, Space::State, &keys::state_text(tag::USER, owner))?;
    let is_root = user.is_some_and(|user| user.root);
    let limit_bytes = if is_root {
        ROOT_SETTINGS_BYTES_MAX
    } else {
        OWNER_SETTINGS_BYTES_MAX
    };
    let is_within_limit = usage(table, owner)?.settings_bytes
        + (new_usage.settings_bytes - old_usage.settings_bytes)
        <= limit_bytes;
    Ok(if is_within_limit {
        Ok(())
    } else {
        Err(ClusterRejection::OwnerSettingsFull { limit_bytes })
    })
}

/// Records that the usage of one bucket of `owner` changed from `old_usage` to `new_usage`.
pub(super) fn update_owner_usage(
    txn: &mut ClusterTxn<'_>,
    owner: &str,
    old_usage: OwnerUsage,
    new_usage: OwnerUsage,
) -> Result<(), TableError> {
    if !txn.tracks_config_entries() || old_usage == new_usage {
        return Ok(());
    }
    let OwnerUsage {
        buckets,
        settings_bytes,
    } = usage(txn.table, owner)?;
    let usage = OwnerUsage {
        buckets: (buckets + new_usage.buckets).saturating_sub(old_usage.buckets),
        settings_bytes: (settings_bytes + new_usage.settings_bytes)
            .saturating_sub(old_usage.settings_bytes),
    };
    let key = keys::state_text(tag::OWNER_USAGE, owner);
    if usage == OwnerUsage::default() {
        txn.table.remove(Space::State, &key);
        return Ok(());
    }
    rows::put(txn.table, Space::State, key, &usage)
}
