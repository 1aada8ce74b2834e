//! Bucket creation and removal. Names are unique in the cluster, and a recreated bucket gets a new
//! id.
//!
//! Removal has two steps:
//!
//! 1. The cluster configuration group (group 0) closes the bucket to writes. It informs the other
//!    metadata groups with a fence, which is a change that each of them commits in order.
//! 2. The client that is deleting the bucket checks in every group whether the bucket is empty, and
//!    reports the result to group 0. An empty bucket is removed, and a non-empty one is reopened.
//!
//! Nothing is committed to a closed bucket, so the result of the check stays valid until the bucket
//! is reopened. Deletion attempts are numbered, so that a late result from an earlier attempt can
//! be rejected.

use super::owners::{self, OwnerUsage};
use super::{ClusterTxn, for_each_row, identities, settings, shares};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;
use tenfour_metadata_client::api::cluster::{
    Bucket, BucketChange, BucketSettings, BucketState, ClusterRejection, ClusterReply,
    ClusterSuccess, ConfigKey, Quota,
};
use tenfour_metadata_client::api::index::{Fence, QuotaShare};
use tenfour_types::limits::BUCKETS_PER_USER_MAX;
use tenfour_types::{BucketId, BucketName, MetaGroupId};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct BucketRow {
    pub(super) bucket: Bucket,
    /// Number of the current or most recent attempt to delete the bucket.
    closing_round: u64,
}

pub(super) fn create(
    txn: &mut ClusterTxn<'_>,
    name: &BucketName,
    owner_access_key: &str,
    created_ms: u64,
    initial_settings: &BucketSettings,
) -> Result<ClusterReply, TableError> {
    if let Err(rejection) =
        settings::check_settings_change(txn, owner_access_key, None, initial_settings)?
    {
        return Ok(Err(rejection));
    }
    if txn
        .table
        .get(
            Space::State,
            &keys::state_with_text(tag::USER, owner_access_key),
        )?
        .is_none()
    {
        return Ok(Err(ClusterRejection::NoSuchUser));
    }
    let name_key = keys::state_with_text(tag::BUCKET_NAME, name.as_str());
    if let Some(row) = rows::get::<BucketRow>(txn.table, Space::State, &name_key)? {
        let is_same_owner = row.bucket.owner == owner_access_key;
        return Ok(Err(if is_same_owner {
            ClusterRejection::BucketOwnedByYou
        } else {
            ClusterRejection::BucketExists
        }));
    }
    if !is_below_bucket_limit(txn, owner_access_key)?
        || txn.would_exceed_entry_limit([ConfigKey::Bucket(name.clone())])?
    {
        return Ok(Err(ClusterRejection::TooManyBuckets));
    }
    txn.counters.last_bucket_id += 1;
    let bucket_id = BucketId(txn.counters.last_bucket_id);
    let bucket = Bucket {
        id: bucket_id,
        name: name.clone(),
        owner: owner_access_key.to_owned(),
        created_ms,
        state: BucketState::Open,
    };
    save_bucket_row(
        txn,
        &BucketRow {
            bucket: bucket.clone(),
            closing_round: 0,
        },
    )?;
    settings::save_settings(txn, bucket_id, initial_settings)?;
    index_and_count_bucket(txn, &bucket)?;
    txn.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Bucket(bucket)))
}

pub(super) fn change_settings(
    txn: &mut ClusterTxn<'_>,
    bucket_id: BucketId,
    change: &BucketChange,
) -> Result<ClusterReply, TableError> {
    let Some(row) = find_by_id(txn, bucket_id)? else {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    };
    settings::apply_settings_change(txn, bucket_id, &row.bucket.owner, change)
}

/// Stores each metadata group's share of a bucket's quota. Rejected if the bucket's quota no longer
/// equals `expected_quota`, the value from which the shares were computed.
pub(super) fn check_and_distribute_quota(
    txn: &mut ClusterTxn<'_>,
    bucket_id: BucketId,
    expected_quota: Quota,
    base_revision: u64,
    shares: &[(MetaGroupId, QuotaShare)],
) -> Result<ClusterReply, TableError> {
    if find_by_id(txn, bucket_id)?.is_none() {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    }
    if Quota::from_settings(&settings::load_settings(txn.table, bucket_id)?) != expected_quota {
        return Ok(Err(ClusterRejection::QuotaChanged));
    }
    shares::distribute_quota(txn, bucket_id, base_revision, shares)
}

pub(super) fn close_for_removal(
    txn: &mut ClusterTxn<'_>,
    bucket_id: BucketId,
) -> Result<ClusterReply, TableError> {
    let Some(mut row) = find_by_id(txn, bucket_id)? else {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    };
    if row.bucket.state == BucketState::Closing {
        txn.wait_for_all_fences();
        return Ok(Ok(ClusterSuccess::Closing {
            deletion_attempt: row.closing_round,
        }));
    }
    txn.counters.last_bucket_deletion_attempt += 1;
    row.closing_round = txn.counters.last_bucket_deletion_attempt;
    row.bucket.state = BucketState::Closing;
    save_bucket_row(txn, &row)?;
    txn.append_fence(&Fence::BucketClosed(bucket_id))?;
    txn.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Closing {
        deletion_attempt: row.closing_round,
    }))
}

pub(super) fn remove_or_reopen(
    txn: &mut ClusterTxn<'_>,
    bucket_id: BucketId,
    deletion_attempt: u64,
    is_empty: bool,
) -> Result<ClusterReply, TableError> {
    let Some(mut row) = find_by_id(txn, bucket_id)? else {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    };
    if row.bucket.state != BucketState::Closing || row.closing_round != deletion_attempt {
        return Ok(Err(ClusterRejection::DeletionAttemptSuperseded));
    }
    if is_empty {
        retire_id(txn, &row.bucket)?;
        txn.remove_entry(ConfigKey::Bucket(row.bucket.name))?;
    } else {
        row.bucket.state = BucketState::Open;
        save_bucket_row(txn, &row)?;
        txn.append_fence(&Fence::BucketReopened(bucket_id))?;
    }
    txn.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Removes everything that is stored under an empty bucket's id.
fn retire_id(txn: &mut ClusterTxn<'_>, bucket: &Bucket) -> Result<(), TableError> {
    unindex_and_uncount_bucket(txn, bucket)?;
    settings::save_settings(txn, bucket.id, &BucketSettings::default())?;
    shares::remove_quota_revision(txn, bucket.id);
    txn.append_fence(&Fence::BucketRemoved(bucket.id))
}

pub(super) fn set_cache(
    txn: &mut ClusterTxn<'_>,
    bucket_id: BucketId,
    expire_after_s: Option<NonZeroU32>,
    deletion_attempt: Option<u64>,
) -> Result<ClusterReply, TableError> {
    let Some(mut row) = find_by_id(txn, bucket_id)? else {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    };
    let mut new_settings = settings::load_settings(txn.table, bucket_id)?;
    let name = BucketSettings::CACHE_DOCUMENT_NAME;
    match expire_after_s {
        Some(_) if !new_settings.allows_cache() => return Ok(Err(ClusterRejection::CacheConflict)),
        Some(seconds) => new_settings
            .documents
            .insert(name.to_owned(), seconds.to_string()),
        None => new_settings.documents.remove(name),
    };
    if bucket_id.is_cache() == expire_after_s.is_some() {
        settings::save_settings(txn, bucket_id, &new_settings)?;
    } else {
        if row.bucket.state != BucketState::Closing || deletion_attempt != Some(row.closing_round) {
            return Ok(Err(ClusterRejection::DeletionAttemptSuperseded));
        }
        retire_id(txn, &row.bucket)?;
        txn.counters.last_bucket_id += 1;
        let cache_bit = expire_after_s.map_or(0, |_| BucketId::CACHE_BIT);
        row.bucket.id = BucketId(txn.counters.last_bucket_id | cache_bit);
        row.bucket.state = BucketState::Open;
        save_bucket_row(txn, &row)?;
        settings::save_settings(txn, row.bucket.id, &new_settings)?;
        index_and_count_bucket(txn, &row.bucket)?;
    }
    txn.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Bucket(row.bucket)))
}

/// Transfers a removed user's buckets to another user, so that a later user with the same access
/// key does not inherit them.
pub(super) fn transfer_ownership(
    txn: &mut ClusterTxn<'_>,
    old_owner_access_key: &str,
    new_owner_access_key: &str,
) -> Result<(), TableError> {
    for mut row in scan_buckets(txn.table, |bucket| bucket.owner == old_owner_access_key)? {
        unindex_and_uncount_bucket(txn, &row.bucket)?;
        new_owner_access_key.clone_into(&mut row.bucket.owner);
        save_bucket_row(txn, &row)?;
        index_and_count_bucket(txn, &row.bucket)?;
    }
    Ok(())
}

/// Calls `index_and_count_bucket` for every bucket. This is needed when the feature level is raised
/// to `CONFIG_ENTRIES_LEVEL`, because buckets are not indexed or counted below that level.
pub(super) fn index_and_count_all(txn: &mut ClusterTxn<'_>) -> Result<(), TableError> {
    scan_buckets(txn.table, |_| true)?
        .iter()
        .try_for_each(|row| index_and_count_bucket(txn, &row.bucket))
}

/// Adds a bucket to the index that maps bucket ids to names, and counts it in its owner's usage.
fn index_and_count_bucket(txn: &mut ClusterTxn<'_>, bucket: &Bucket) -> Result<(), TableError> {
    if !txn.tracks_config_entries() {
        return Ok(());
    }
    rows::put(
        txn.table,
        Space::State,
        keys::state_with_number(tag::BUCKET_ID, bucket.id.0),
        &bucket.name,
    )?;
    let usage = OwnerUsage::for_bucket(&settings::load_settings(txn.table, bucket.id)?);
    owners::update_owner_usage(txn, &bucket.owner, OwnerUsage::default(), usage)
}

fn unindex_and_uncount_bucket(txn: &mut ClusterTxn<'_>, bucket: &Bucket) -> Result<(), TableError> {
    if !txn.tracks_config_entries() {
        return Ok(());
    }
    txn.table.remove(
        Space::State,
        &keys::state_with_number(tag::BUCKET_ID, bucket.id.0),
    );
    let usage = OwnerUsage::for_bucket(&settings::load_settings(txn.table, bucket.id)?);
    owners::update_owner_usage(txn, &bucket.owner, usage, OwnerUsage::default())
}

fn is_below_bucket_limit(txn: &ClusterTxn<'_>, owner_access_key: &str) -> Result<bool, TableError> {
    let bucket_limit = identities::load_user_quota(txn.table, owner_access_key)?
        .max_buckets
        .unwrap_or(BUCKETS_PER_USER_MAX as u64);
    if txn.tracks_config_entries() {
        return Ok(
            owners::load_owner_usage(txn.table, owner_access_key)?.bucket_count < bucket_limit,
        );
    }
    let bucket_count = scan_buckets(txn.table, |bucket| bucket.owner == owner_access_key)?.len();
    Ok(bucket_count < BUCKETS_PER_USER_MAX && (bucket_count as u64) < bucket_limit)
}

fn find_by_id(txn: &ClusterTxn<'_>, bucket_id: BucketId) -> Result<Option<BucketRow>, TableError> {
    if !txn.tracks_config_entries() {
        return Ok(scan_buckets(txn.table, |candidate| candidate.id == bucket_id)?.pop());
    }
    let id_key = keys::state_with_number(tag::BUCKET_ID, bucket_id.0);
    match rows::get::<BucketName>(txn.table, Space::State, &id_key)? {
        Some(name) => rows::get(
            txn.table,
            Space::State,
            &keys::state_with_text(tag::BUCKET_NAME, name.as_str()),
        ),
        None => Ok(None),
    }
}

/// Reads all buckets, and returns those for which `predicate` is true.
fn scan_buckets(
    table: &dyn Table,
    predicate: impl Fn(&Bucket) -> bool,
) -> Result<Vec<BucketRow>, TableError> {
    let mut matching_rows = Vec::new();
    for_each_row(table, tag::BUCKET_NAME, |_, row: BucketRow| {
        if predicate(&row.bucket) {
            matching_rows.push(row);
        }
        Ok(())
    })?;
    Ok(matching_rows)
}

fn save_bucket_row(txn: &mut ClusterTxn<'_>, row: &BucketRow) -> Result<(), TableError> {
    txn.set_entry(ConfigKey::Bucket(row.bucket.name.clone()), Some(row))
}
