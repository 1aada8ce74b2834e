//! Per-owner usage counted against the bucket limits. Tracked from level
//! [`CONFIG_ENTRIES`](tenfour_types::level::CONFIG_ENTRIES) on.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::cluster::{BucketSettings, ClusterRejection, User};
use tenfour_types::limits::{
    BUCKET_ALLOWANCE_BYTES, OWNER_SETTINGS_BYTES_MAX, ROOT_SETTINGS_BYTES_MAX,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Usage {
    pub(super) buckets: u64,
    /// Bytes of settings beyond each bucket's allowance.
    bytes: u64,
}

impl Usage {
    pub(super) fn for_bucket(settings: &BucketSettings) -> Self {
        Self {
            buckets: 1,
            bytes: settings
                .limited_bytes()
                .saturating_sub(BUCKET_ALLOWANCE_BYTES) as u64,
        }
    }
}

pub(super) fn usage(table: &dyn Table, owner: &str) -> Result<Usage, TableError> {
    Ok(rows::get(
        table,
        Space::State,
        &keys::state_text(tag::OWNER_USAGE, owner),
    )?
    .unwrap_or_default())
}

/// Rejects a bucket's change from `old_usage` to `new_usage` if it increases the owner's usage
/// beyond the limit.
pub(super) fn check(
    table: &dyn Table,
    owner: &str,
    old: Usage,
    new: Usage,
) -> Result<Result<(), ClusterRejection>, TableError> {
    if new.bytes <= old.bytes {
        return Ok(Ok(()));
    }
    let user: Option<User> = rows::get(table, Space::State, &keys::state_text(tag::USER, owner))?;
    let is_root = user.is_some_and(|user| user.root);
    let limit_bytes = if is_root {
        ROOT_SETTINGS_BYTES_MAX
    } else {
        OWNER_SETTINGS_BYTES_MAX
    };
    let fits = usage(table, owner)?.bytes + (new.bytes - old.bytes) <= limit_bytes;
    Ok(if fits {
        Ok(())
    } else {
        Err(ClusterRejection::OwnerSettingsFull { limit_bytes })
    })
}

/// Records that the usage of one bucket of `owner` changed from `old_usage` to `new_usage`.
pub(super) fn record(
    cluster: &mut ClusterTxn<'_>,
    owner: &str,
    old: Usage,
    new: Usage,
) -> Result<(), TableError> {
    if !cluster.tracks_entries() || old == new {
        return Ok(());
    }
    let Usage { buckets, bytes } = usage(cluster.table, owner)?;
    let usage = Usage {
        buckets: (buckets + new.buckets).saturating_sub(old.buckets),
        bytes: (bytes + new.bytes).saturating_sub(old.bytes),
    };
    let key = keys::state_text(tag::OWNER_USAGE, owner);
    if usage == Usage::default() {
        cluster.table.remove(Space::State, &key);
        return Ok(());
    }
    rows::put(cluster.table, Space::State, key, &usage)
}
