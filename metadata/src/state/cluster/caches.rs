//! Sends the object metadata groups what they need to know about cache buckets. A cluster without
//! cache buckets sends none of these fences.

use super::ClusterTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, TableError};
use tenfour_metadata_client::api::backup::BACKUP_LEASE_HOLDER;
use tenfour_metadata_client::api::cluster::{BucketSettings, Quota};
use tenfour_metadata_client::api::index::{Fence, QuotaShare};
use tenfour_types::{BucketId, LeaseId};

/// Does nothing for an ordinary bucket.
pub(super) fn announce_limits(
    txn: &mut ClusterTxn<'_>,
    bucket: BucketId,
    settings: &BucketSettings,
) -> Result<(), TableError> {
    let Some(expire_after_s) = settings.cache_expiry_s().filter(|_| bucket.is_cache()) else {
        return Ok(());
    };
    for lease_id in txn.leases_held_by(BACKUP_LEASE_HOLDER)? {
        txn.append_fence(&Fence::BackupLease(lease_id))?;
    }
    let Quota {
        max_bytes,
        max_objects,
        ..
    } = Quota::from_settings(settings);
    let quota = QuotaShare {
        max_objects,
        max_bytes,
    };
    txn.append_fence(&Fence::CacheLimits {
        bucket,
        expire_after_s,
        quota,
    })
}

pub(super) fn announce_if_backup_lease(
    txn: &mut ClusterTxn<'_>,
    holder_name: &str,
    lease_id: LeaseId,
) -> Result<(), TableError> {
    if holder_name != BACKUP_LEASE_HOLDER {
        return Ok(());
    }
    let first_cache_key = keys::state_with_number(tag::BUCKET_ID, BucketId::CACHE_BIT);
    let mut has_caches = false;
    rows::scan_prefix(
        txn.table,
        Space::State,
        &[tag::BUCKET_ID],
        &first_cache_key,
        &mut |_, _| {
            has_caches = true;
            Ok(ScanControl::Stop)
        },
    )?;
    if has_caches {
        txn.append_fence(&Fence::BackupLease(lease_id))?;
    }
    Ok(())
}
