//! Distributes bucket quotas to metadata groups 1..n. Only those groups store their shares; group 0
//! stores the revision of the last distribution, in order to reject distributions based on stale
//! data.

use super::{ClusterTxn, splitting};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, ClusterSuccess};
use tenfour_metadata_client::api::index::{Fence, QuotaShare};
use tenfour_types::{BucketId, MetaGroupId};

/// Distributes the quota of an existing bucket, unless another distribution has happened since
/// `revision`.
pub(super) fn allocate(
    cluster: &mut ClusterTxn<'_>,
    bucket: BucketId,
    revision: u64,
    shares: &[(MetaGroupId, QuotaShare)],
) -> Result<ClusterReply, TableError> {
    let key = keys::state_number(tag::QUOTA_SHARES_REVISION, bucket.0);
    let stored_revision: u64 = rows::get(cluster.table, Space::State, &key)?.unwrap_or(0);
    // Accept a revision later than the stored one: after a restore from a backup that started
    // before that revision, the groups may be ahead of group 0. After a split, require a share for
    // every group, because a caller that is unaware of the split would leave the new group without
    // a limit.
    let (total_groups, was_split) = (
        splitting::group_count(cluster.table)?,
        splitting::was_split(cluster.table)?,
    );
    let has_share = |group| shares.iter().any(|(share_group, _)| *share_group == group);
    if revision < stored_revision
        || (was_split && !(1..=total_groups).map(MetaGroupId).all(has_share))
    {
        return Ok(Err(ClusterRejection::QuotaChanged));
    }
    let revision = revision.saturating_add(1);
    rows::put(cluster.table, Space::State, key, &revision)?;
    cluster.append_fence(&Fence::QuotaShares {
        bucket,
        revision,
        shares: shares.to_vec(),
    })?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Deletes the revision of a removed bucket.
pub(super) fn remove(cluster: &mut ClusterTxn<'_>, bucket: BucketId) {
    cluster.table.remove(
        Space::State,
        &keys::state_number(tag::QUOTA_SHARES_REVISION, bucket.0),
    );
}
