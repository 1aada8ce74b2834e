//! Stores bucket settings and the cluster time. A bucket has a settings row only if its settings
//! differ from the defaults. The row is deleted with the bucket.

use super::owners::{self, OwnerUsage};
use super::{ClusterTxn, caches};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{
    BucketChange, BucketSettings, ClusterRejection, ClusterReply, ClusterSuccess, ConfigKey,
    LEGACY_BUCKET_SETTINGS_BYTES_MAX,
};
use tenfour_metadata_client::api::index::Fence;
use tenfour_types::limits::{BUCKET_SETTINGS_BYTES_MAX, MESSAGE_BYTES_MAX};
use tenfour_types::{BucketId, Versioning};

/// Maximum total size of all bucket, user and settings rows while the feature level is below 4. The
/// whole config must then fit in one message. The leader enforces a lower limit before it proposes
/// a command. That check misses commands in flight, so this limit is the backstop.
const UNPAGED_CONFIG_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 8 * 7;

pub(super) fn load_settings(
    table: &dyn Table,
    bucket_id: BucketId,
) -> Result<BucketSettings, TableError> {
    Ok(rows::get(
        table,
        Space::State,
        &keys::state_with_number(tag::BUCKET_SETTINGS, bucket_id.0),
    )?
    .unwrap_or_default())
}

/// Stores a bucket's settings. If the settings are the defaults, the row is removed instead.
pub(super) fn save_settings(
    txn: &mut ClusterTxn<'_>,
    bucket_id: BucketId,
    settings: &BucketSettings,
) -> Result<(), TableError> {
    caches::announce_limits(txn, bucket_id, settings)?;
    let row = Some(settings).filter(|settings| **settings != BucketSettings::default());
    txn.set_entry(ConfigKey::Settings(bucket_id), row)
}

/// Checks whether a bucket's settings may change from `old_settings` to `new_settings`.
/// `old_settings` is `None` for a new bucket.
pub(super) fn check_settings_change(
    txn: &ClusterTxn<'_>,
    owner_access_key: &str,
    old_settings: Option<&BucketSettings>,
    new_settings: &BucketSettings,
) -> Result<Result<(), ClusterRejection>, TableError> {
    let cache_expiry_s = old_settings.and_then(BucketSettings::cache_expiry_s);
    if new_settings.cache_expiry_s() != cache_expiry_s
        || (cache_expiry_s.is_some() && !new_settings.allows_cache())
    {
        return Ok(Err(ClusterRejection::CacheConflict));
    }
    if !txn.tracks_config_entries()
        && total_document_bytes(new_settings) > LEGACY_BUCKET_SETTINGS_BYTES_MAX
    {
        return Ok(Err(ClusterRejection::ConfigTooLarge));
    }
    if new_settings.object_lock.is_some() && new_settings.versioning != Versioning::Enabled {
        return Ok(Err(ClusterRejection::VersioningOff));
    }
    if !txn.tracks_config_entries() {
        let is_within_limit = config_fits_in_message(
            txn.table,
            total_document_bytes(new_settings)
                .saturating_sub(old_settings.map_or(0, total_document_bytes)),
        )?;
        return Ok(if is_within_limit {
            Ok(())
        } else {
            Err(ClusterRejection::ConfigTooLarge)
        });
    }
    if new_settings.size_limited_bytes() > BUCKET_SETTINGS_BYTES_MAX {
        return Ok(Err(ClusterRejection::BucketSettingsTooLarge));
    }
    owners::check_settings_limit(
        txn.table,
        owner_access_key,
        old_settings.map(OwnerUsage::for_bucket).unwrap_or_default(),
        OwnerUsage::for_bucket(new_settings),
    )
}

fn total_document_bytes(settings: &BucketSettings) -> usize {
    settings
        .documents
        .iter()
        .map(|(name, text)| name.len() + text.len())
        .sum()
}

/// Whether all buckets and users still fit into one message after growing by `added_bytes`.
pub(super) fn config_fits_in_message(
    table: &dyn Table,
    added_bytes: usize,
) -> Result<bool, TableError> {
    if added_bytes == 0 {
        return Ok(true);
    }
    let mut total_bytes = added_bytes;
    for tag in [
        tag::BUCKET_SETTINGS,
        tag::BUCKET_NAME,
        tag::USER,
        tag::IDENTITY_DOCUMENT,
    ] {
        rows::scan_prefix(table, Space::State, &[tag], &[tag], &mut |key, value| {
            total_bytes += key.len() + value.len();
            Ok(ScanControl::Continue)
        })?;
    }
    Ok(total_bytes <= UNPAGED_CONFIG_BYTES_MAX)
}

/// Changes the settings of an existing bucket.
pub(super) fn apply_settings_change(
    txn: &mut ClusterTxn<'_>,
    bucket_id: BucketId,
    owner_access_key: &str,
    change: &BucketChange,
) -> Result<ClusterReply, TableError> {
    let old_settings = load_settings(txn.table, bucket_id)?;
    let mut new_settings = old_settings.clone();
    match change {
        // Once versioning has been enabled, it can only be suspended.
        BucketChange::Versioning(Versioning::Off) if old_settings.versioning != Versioning::Off => {
            new_settings.versioning = Versioning::Suspended;
        }
        BucketChange::Versioning(versioning) => new_settings.versioning = *versioning,
        BucketChange::ObjectLock(object_lock) => new_settings.object_lock = Some(*object_lock),
        BucketChange::Document { name, text: None } => drop(new_settings.documents.remove(name)),
        BucketChange::Document {
            name,
            text: Some(text),
        } => {
            new_settings.documents.insert(name.clone(), text.clone());
        }
    }
    if old_settings.object_lock.is_some() && new_settings.versioning != Versioning::Enabled {
        return Ok(Err(ClusterRejection::CannotSuspendVersioning));
    }
    if let Err(rejection) =
        check_settings_change(txn, owner_access_key, Some(&old_settings), &new_settings)?
    {
        return Ok(Err(rejection));
    }
    if new_settings == old_settings {
        txn.wait_for_all_fences();
    } else {
        save_settings(txn, bucket_id, &new_settings)?;
        owners::update_owner_usage(
            txn,
            owner_access_key,
            OwnerUsage::for_bucket(&old_settings),
            OwnerUsage::for_bucket(&new_settings),
        )?;
        txn.bump_config_version()?;
    }
    Ok(Ok(ClusterSuccess::Done))
}

/// Returns the cluster time last sent to the other metadata groups, in milliseconds since the Unix
/// epoch, or 0 if it was never set.
pub(super) fn cluster_time_ms(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get_singleton(table, tag::CLUSTER_TIME)?.unwrap_or(0))
}

/// Advances the cluster time and sends it to every other metadata group.
pub(super) fn advance_cluster_time(
    txn: &mut ClusterTxn<'_>,
    now_ms: u64,
) -> Result<ClusterReply, TableError> {
    if now_ms > cluster_time_ms(txn.table)? {
        rows::put_singleton(txn.table, tag::CLUSTER_TIME, &now_ms)?;
        txn.append_fence(&Fence::Time(now_ms))?;
    }
    Ok(Ok(ClusterSuccess::Done))
}
