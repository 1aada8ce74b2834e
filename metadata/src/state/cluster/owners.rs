//! Tracks how many buckets each user owns, and the total size of those buckets' settings. The
//! totals are used to enforce the per-owner limits. They are maintained from feature level
//! [`CONFIG_ENTRIES_LEVEL`](tenfour_types::level::CONFIG_ENTRIES_LEVEL) on.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::cluster::{BucketSettings, ClusterRejection, User};
use tenfour_types::invariant;
use tenfour_types::limits::{
    BUCKET_SETTINGS_EXEMPT_BYTES, OWNER_SETTINGS_BYTES_MAX, ROOT_SETTINGS_BYTES_MAX,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct OwnerUsage {
    pub(super) bucket_count: u64,
    /// Total size of the buckets' settings. The first `BUCKET_SETTINGS_EXEMPT_BYTES` of each
    /// bucket's settings do not count.
    settings_bytes: u64,
}

impl OwnerUsage {
    pub(super) fn for_bucket(settings: &BucketSettings) -> Self {
        Self {
            bucket_count: 1,
            settings_bytes: settings
                .size_limited_bytes()
                .saturating_sub(BUCKET_SETTINGS_EXEMPT_BYTES) as u64,
        }
    }
}

pub(super) fn load_owner_usage(
    table: &dyn Table,
    owner_access_key: &str,
) -> Result<OwnerUsage, TableError> {
    Ok(rows::get(
        table,
        Space::State,
        &keys::state_with_text(tag::OWNER_USAGE, owner_access_key),
    )?
    .unwrap_or_default())
}

/// Checks whether one bucket's usage may change from `old_usage` to `new_usage`. The change is
/// rejected if it would raise the total size of the owner's bucket settings above the limit. The
/// bucket count is not checked.
pub(super) fn check_settings_limit(
    table: &dyn Table,
    owner_access_key: &str,
    old_usage: OwnerUsage,
    new_usage: OwnerUsage,
) -> Result<Result<(), ClusterRejection>, TableError> {
    if new_usage.settings_bytes <= old_usage.settings_bytes {
        return Ok(Ok(()));
    }
    let user: Option<User> = rows::get(
        table,
        Space::State,
        &keys::state_with_text(tag::USER, owner_access_key),
    )?;
    let is_root = user.is_some_and(|user| user.root);
    let limit_bytes = if is_root {
        ROOT_SETTINGS_BYTES_MAX
    } else {
        OWNER_SETTINGS_BYTES_MAX
    };
    let is_within_limit = load_owner_usage(table, owner_access_key)?.settings_bytes
        + (new_usage.settings_bytes - old_usage.settings_bytes)
        <= limit_bytes;
    Ok(if is_within_limit {
        Ok(())
    } else {
        Err(ClusterRejection::OwnerSettingsFull { limit_bytes })
    })
}

/// Updates the owner's totals after one bucket's usage has changed from `old_usage` to `new_usage`.
pub(super) fn update_owner_usage(
    txn: &mut ClusterTxn<'_>,
    owner_access_key: &str,
    old_usage: OwnerUsage,
    new_usage: OwnerUsage,
) -> Result<(), TableError> {
    if !txn.tracks_config_entries() || old_usage == new_usage {
        return Ok(());
    }
    let OwnerUsage {
        bucket_count,
        settings_bytes,
    } = load_owner_usage(txn.table, owner_access_key)?;
    invariant!(
        bucket_count >= old_usage.bucket_count,
        "an owner's usage must count each bucket that it owns"
    );
    let new_total_usage = OwnerUsage {
        bucket_count: (bucket_count + new_usage.bucket_count)
            .saturating_sub(old_usage.bucket_count),
        settings_bytes: (settings_bytes + new_usage.settings_bytes)
            .saturating_sub(old_usage.settings_bytes),
    };
    let key = keys::state_with_text(tag::OWNER_USAGE, owner_access_key);
    if new_total_usage == OwnerUsage::default() {
        txn.table.remove(Space::State, &key);
        return Ok(());
    }
    rows::put(txn.table, Space::State, key, &new_total_usage)
}
