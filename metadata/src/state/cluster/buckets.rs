//! Bucket creation and removal. Names are unique in the cluster, and a recreated bucket gets a new
//! id.
//!
//! Removal has two steps. First the bucket is closed, and a fence (an ordered change that every
//! other metadata group commits) propagates the close. The caller then queries every group for
//! whether the bucket is empty, and finishes the close with the result. Nothing is committed to a
//! closed bucket, so the result is valid for that round of closing; a late finish from another
//! round is rejected.

use super::owners::{self, OwnerUsage};
use super::{ClusterTxn, for_each_row, identities, settings, shares};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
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
    /// Number of the current or most recent attempt to close the bucket.
    closing_round: u64,
}

pub(super) fn create(
    cluster: &mut ClusterTxn<'_>,
    name: &BucketName,
    owner: &str,
    created_ms: u64,
    initial_settings: &BucketSettings,
) -> Result<ClusterReply, TableError> {
    if let Err(error) = settings::check(cluster, owner, None, initial_settings)? {
        return Ok(Err(error));
    }
    if cluster
        .table
        .get(Space::State, &keys::state_text(tag::USER, owner))?
        .is_none()
    {
        return Ok(Err(ClusterRejection::NoSuchUser));
    }
    let key = keys::state_text(tag::BUCKET_NAME, name.as_str());
    if let Some(row) = rows::get::<BucketRow>(cluster.table, Space::State, &key)? {
        let is_same_owner = row.bucket.owner == owner;
        return Ok(Err(if is_same_owner {
            ClusterRejection::BucketOwnedByYou
        } else {
            ClusterRejection::BucketExists
        }));
    }
    if !is_below_bucket_limit(cluster, owner)?
        || cluster.would_exceed_limit([ConfigKey::Bucket(name.clone())])?
    {
        return Ok(Err(ClusterRejection::TooManyBuckets));
    }
    cluster.counters.bucket += 1;
    let id = BucketId(cluster.counters.bucket);
    let bucket = Bucket {
        id,
        name: name.clone(),
        owner: owner.to_owned(),
        created_ms,
        state: BucketState::Open,
    };
    save(
        cluster,
        &BucketRow {
            bucket: bucket.clone(),
            closing_round: 0,
        },
    )?;
    settings::save(cluster, id, initial_settings)?;
    add_to_index(cluster, &bucket)?;
    cluster.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Bucket(bucket)))
}

/// Changes a bucket's settings.
pub(super) fn change_settings(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
    change: &BucketChange,
) -> Result<ClusterReply, TableError> {
    let Some(row) = find(cluster, bucket)? else {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    };
    settings::change(cluster, bucket, &row.bucket.owner, change)
}

/// Distributes a bucket's quota among the groups, unless the quota has changed.
pub(super) fn allocate_quota(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
    quota: Quota,
    revision: u64,
    shares: &[(MetaGroupId, QuotaShare)],
) -> Result<ClusterReply, TableError> {
    if find(cluster, bucket)?.is_none() {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    }
    if Quota::from_settings(&settings::load(cluster.table, bucket)?) != quota {
        return Ok(Err(ClusterRejection::QuotaChanged));
    }
    shares::allocate(cluster, bucket, revision, shares)
}

pub(super) fn close(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
) -> Result<ClusterReply, TableError> {
    let Some(mut row) = find(cluster, bucket)? else {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    };
    if row.bucket.state == BucketState::Closing {
        cluster.wait_for_all_fences();
        return Ok(Ok(ClusterSuccess::Closing {
            round: row.closing_round,
        }));
    }
    cluster.counters.closing_round += 1;
    row.closing_round = cluster.counters.closing_round;
    row.bucket.state = BucketState::Closing;
    save(cluster, &row)?;
    cluster.append_fence(&Fence::BucketClosed(bucket))?;
    cluster.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Closing {
        round: row.closing_round,
    }))
}

pub(super) fn finish_close(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
    round: u64,
    is_empty: bool,
) -> Result<ClusterReply, TableError> {
    let Some(mut row) = find(cluster, bucket)? else {
        return Ok(Err(ClusterRejection::NoSuchBucket));
    };
    if row.bucket.state != BucketState::Closing || row.closing_round != round {
        return Ok(Err(ClusterRejection::NotClosing));
    }
    if is_empty {
        remove_from_index(cluster, &row.bucket)?;
        cluster.remove_entry(ConfigKey::Bucket(row.bucket.name))?;
        settings::save(cluster, bucket, &BucketSettings::default())?;
        shares::remove(cluster, bucket);
        cluster.append_fence(&Fence::BucketRemoved(bucket))?;
    } else {
        row.bucket.state = BucketState::Open;
        save(cluster, &row)?;
        cluster.append_fence(&Fence::BucketReopened(bucket))?;
    }
    cluster.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Transfers a removed user's buckets to another user, so that a later user with the same access
/// key does not inherit them.
pub(super) fn transfer_ownership(
    cluster: &mut ClusterTxn<'_>,
    old_owner: &str,
    new_owner: &str,
) -> Result<(), TableError> {
    for mut row in scan(cluster.table, |bucket| bucket.owner == old_owner)? {
        remove_from_index(cluster, &row.bucket)?;
        new_owner.clone_into(&mut row.bucket.owner);
        save(cluster, &row)?;
        add_to_index(cluster, &row.bucket)?;
    }
    Ok(())
}

/// Indexes the buckets that were created before the level was raised.
pub(super) fn index_all(cluster: &mut ClusterTxn<'_>) -> Result<(), TableError> {
    scan(cluster.table, |_| true)?
        .iter()
        .try_for_each(|row| add_to_index(cluster, &row.bucket))
}

/// Adds a bucket to the index by id and to its owner's usage.
fn add_to_index(cluster: &mut ClusterTxn<'_>, bucket: &Bucket) -> Result<(), TableError> {
    if !cluster.tracks_entries() {
        return Ok(());
    }
    rows::put(
        cluster.table,
        Space::State,
        keys::state_number(tag::BUCKET_ID, bucket.id.0),
        &bucket.name,
    )?;
    let usage = OwnerUsage::for_bucket(&settings::load(cluster.table, bucket.id)?);
    owners::record(cluster, &bucket.owner, OwnerUsage::default(), usage)
}

fn remove_from_index(cluster: &mut ClusterTxn<'_>, bucket: &Bucket) -> Result<(), TableError> {
    if !cluster.tracks_entries() {
        return Ok(());
    }
    cluster.table.remove(
        Space::State,
        &keys::state_number(tag::BUCKET_ID, bucket.id.0),
    );
    let usage = OwnerUsage::for_bucket(&settings::load(cluster.table, bucket.id)?);
    owners::record(cluster, &bucket.owner, usage, OwnerUsage::default())
}

fn is_below_bucket_limit(cluster: &ClusterTxn<'_>, owner: &str) -> Result<bool, TableError> {
    let limit = identities::quota(cluster.table, owner)?
        .buckets
        .unwrap_or(BUCKETS_PER_USER_MAX as u64);
    if cluster.tracks_entries() {
        return Ok(owners::usage(cluster.table, owner)?.buckets < limit);
    }
    let bucket_count = scan(cluster.table, |bucket| bucket.owner == owner)?.len();
    Ok(bucket_count < BUCKETS_PER_USER_MAX && (bucket_count as u64) < limit)
}

fn find(cluster: &ClusterTxn<'_>, bucket: BucketId) -> Result<Option<BucketRow>, TableError> {
    if !cluster.tracks_entries() {
        return Ok(scan(cluster.table, |candidate| candidate.id == bucket)?.pop());
    }
    let key = keys::state_number(tag::BUCKET_ID, bucket.0);
    match rows::get::<BucketName>(cluster.table, Space::State, &key)? {
        Some(name) => rows::get(
            cluster.table,
            Space::State,
            &keys::state_text(tag::BUCKET_NAME, name.as_str()),
        ),
        None => Ok(None),
    }
}

/// Reads all buckets, and returns those that match.
fn scan(
    table: &dyn Table,
    matches: impl Fn(&Bucket) -> bool,
) -> Result<Vec<BucketRow>, TableError> {
    let mut matching_rows = Vec::new();
    for_each_row(table, tag::BUCKET_NAME, |_, row: BucketRow| {
        if matches(&row.bucket) {
            matching_rows.push(row);
        }
        Ok(())
    })?;
    Ok(matching_rows)
}

fn save(cluster: &mut ClusterTxn<'_>, row: &BucketRow) -> Result<(), TableError> {
    cluster.set_entry(ConfigKey::Bucket(row.bucket.name.clone()), Some(row))
}
