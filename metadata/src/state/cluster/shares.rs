//! Quotas of buckets on their way to the index groups. What each group has is in the groups alone; here is which dealing was the last, so that nobody deals
//! by what was true before it.

use super::{ClusterTxn, splitting};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::cluster::{ClusterDone, ClusterRejection, ClusterReply};
use tenfour_metadata_client::api::index::{Fence, QuotaShare};
use tenfour_types::{BucketId, MetaGroupId};

/// Deals the quota of a bucket that is there out, if nobody else did since.
pub(super) fn allocate(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
    revision: u64,
    shares: &[(MetaGroupId, QuotaShare)],
) -> Result<ClusterReply, TableError> {
    let key = keys::state_number(tag::SHARES, bucket.0);
    let known: u64 = rows::get(cluster.table, Space::State, &key)?.unwrap_or(0);
    // Groups may know a later one than this, when this state was restored from a backup that was begun before.
    // Who does not know all groups since a split would leave the new one without a limit.
    let (groups, was_split) = (splitting::group_count(cluster.table)?, splitting::was_split(cluster.table)?);
    let includes = |group| shares.iter().any(|(listed, _)| *listed == group);
    if revision < known || (was_split && !(1..=groups).map(MetaGroupId).all(includes)) {
        return Ok(Err(ClusterRejection::QuotaChanged));
    }
    let revision = revision.saturating_add(1);
    rows::put(cluster.table, Space::State, key, &revision)?;
    cluster.fence(&Fence::QuotaShares { bucket, revision, shares: shares.to_vec() })?;
    Ok(Ok(ClusterDone::Done))
}

/// The bucket is removed.
pub(super) fn remove(cluster: &mut ClusterTxn<'_>, bucket: BucketId) {
    cluster.table.remove(Space::State, &keys::state_number(tag::SHARES, bucket.0));
}
