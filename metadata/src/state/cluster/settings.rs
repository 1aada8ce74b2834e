//! Bucket settings: one row for each bucket with non-default settings, deleted with the bucket.

use super::ClusterTxn;
use super::owners::{self, OwnerUsage};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{
    BucketChange, BucketSettings, ClusterRejection, ClusterReply, ClusterSuccess, ConfigKey,
    SETTING_BYTES_MAX,
};
use tenfour_metadata_client::api::index::Fence;
use tenfour_types::limits::{BUCKET_SETTINGS_BYTES_MAX, MESSAGE_BYTES_MAX};
use tenfour_types::{BucketId, Versioning};

/// Below feature level 4, the maximum total size of all bucket, user and settings rows. The leader
/// enforces a lower limit, but cannot see in-flight commands.
const CONFIG_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 8 * 7;

pub(super) fn load(table: &dyn Table, bucket: BucketId) -> Result<BucketSettings, TableError> {
    Ok(rows::get(
        table,
        Space::State,
        &keys::state_number(tag::SETTINGS, bucket.0),
    )?
    .unwrap_or_default())
}

/// Stores a bucket's settings. Default settings have no row.
pub(super) fn save(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
    settings: &BucketSettings,
) -> Result<(), TableError> {
    let row = Some(settings).filter(|settings| **settings != BucketSettings::default());
    cluster.set_entry(ConfigKey::Settings(bucket), row)
}

/// Checks whether a bucket of `owner` may change from `old` to `new` settings. `old` is `None` for
/// a new bucket.
pub(super) fn check(
    cluster: &ClusterTxn<'_>,
    owner: &str,
    old: Option<&BucketSettings>,
    new: &BucketSettings,
) -> Result<Result<(), ClusterRejection>, TableError> {
    if !cluster.tracks_entries() && documents_bytes(new) > SETTING_BYTES_MAX {
        return Ok(Err(ClusterRejection::SettingTooLong));
    }
    if new.object_lock.is_some() && new.versioning != Versioning::Enabled {
        return Ok(Err(ClusterRejection::VersioningOff));
    }
    if !cluster.tracks_entries() {
        let fits = fits_in_message(
            cluster.table,
            documents_bytes(new).saturating_sub(old.map_or(0, documents_bytes)),
        )?;
        return Ok(if fits {
            Ok(())
        } else {
            Err(ClusterRejection::SettingTooLong)
        });
    }
    if new.size_limited_bytes() > BUCKET_SETTINGS_BYTES_MAX {
        return Ok(Err(ClusterRejection::BucketSettingsTooLarge));
    }
    owners::check(
        cluster.table,
        owner,
        old.map(OwnerUsage::for_bucket).unwrap_or_default(),
        OwnerUsage::for_bucket(new),
    )
}

fn documents_bytes(settings: &BucketSettings) -> usize {
    settings
        .documents
        .iter()
        .map(|(name, text)| name.len() + text.len())
        .sum()
}

/// Whether all buckets and users still fit into one message after adding `bytes`.
pub(super) fn fits_in_message(table: &dyn Table, bytes: usize) -> Result<bool, TableError> {
    if bytes == 0 {
        return Ok(true);
    }
    let mut total = bytes;
    for tag in [
        tag::SETTINGS,
        tag::BUCKET_NAME,
        tag::USER,
        tag::IDENTITY_DOCUMENT,
    ] {
        rows::scan_prefix(table, Space::State, &[tag], &[tag], &mut |key, value| {
            total += key.len() + value.len();
            Ok(ScanControl::Continue)
        })?;
    }
    Ok(total <= CONFIG_BYTES_MAX)
}

/// Changes the settings of an existing bucket.
pub(super) fn change(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
    owner: &str,
    change: &BucketChange,
) -> Result<ClusterReply, TableError> {
    let old_settings = load(cluster.table, bucket)?;
    let mut settings = old_settings.clone();
    match change {
        // Once versioning has been enabled, it can only be suspended.
        BucketChange::Versioning(Versioning::Off) if old_settings.versioning != Versioning::Off => {
            settings.versioning = Versioning::Suspended;
        }
        BucketChange::Versioning(versioning) => settings.versioning = *versioning,
        BucketChange::ObjectLock(lock) => settings.object_lock = Some(*lock),
        BucketChange::Document { name, text: None } => drop(settings.documents.remove(name)),
        BucketChange::Document {
            name,
            text: Some(text),
        } => {
            settings.documents.insert(name.clone(), text.clone());
        }
    }
    if old_settings.object_lock.is_some() && settings.versioning != Versioning::Enabled {
        return Ok(Err(ClusterRejection::CannotSuspendVersioning));
    }
    if let Err(error) = check(cluster, owner, Some(&old_settings), &settings)? {
        return Ok(Err(error));
    }
    if settings == old_settings {
        cluster.wait_for_all_fences();
    } else {
        save(cluster, bucket, &settings)?;
        owners::record(
            cluster,
            owner,
            OwnerUsage::for_bucket(&old_settings),
            OwnerUsage::for_bucket(&settings),
        )?;
        cluster.bump_config_version()?;
    }
    Ok(Ok(ClusterSuccess::Done))
}

/// Returns the cluster time last sent to the groups, or 0 if never set.
pub(super) fn cluster_time_ms(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::CLUSTER_TIME))?.unwrap_or(0))
}

/// Advances the cluster time and sends it to every group.
pub(super) fn set_time(
    cluster: &mut ClusterTxn<'_>,
    now_ms: u64,
) -> Result<ClusterReply, TableError> {
    if now_ms > cluster_time_ms(cluster.table)? {
        rows::put(
            cluster.table,
            Space::State,
            keys::state(tag::CLUSTER_TIME),
            &now_ms,
        )?;
        cluster.append_fence(&Fence::Time(now_ms))?;
    }
    Ok(Ok(ClusterSuccess::Done))
}
