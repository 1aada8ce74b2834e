//! Distributes bucket quotas to the object metadata groups (1..n). Each of those groups stores its
//! own share of a bucket's quota. The cluster configuration group (group 0) stores only a revision
//! number, which each distribution increments. Group 0 uses the revision to reject a distribution
//! that was computed from outdated shares.

use super::{ClusterTxn, splitting};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, ClusterSuccess};
use tenfour_metadata_client::api::index::{Fence, QuotaShare};
use tenfour_types::{BucketId, MetaGroupId};

/// Sends each group its share of an existing bucket's quota. Rejected if another distribution has
/// happened since `base_revision`.
pub(super) fn distribute_quota(
    txn: &mut ClusterTxn<'_>,
    bucket: BucketId,
    base_revision: u64,
    shares: &[(MetaGroupId, QuotaShare)],
) -> Result<ClusterReply, TableError> {
    let revision_key = keys::state_with_number(tag::QUOTA_SHARES_REVISION, bucket.0);
    let stored_revision: u64 = rows::get(txn.table, Space::State, &revision_key)?.unwrap_or(0);
    // A `base_revision` later than the stored one is accepted, because after a restore from a
    // backup the other groups may be ahead of group 0.
    //
    // Once any metadata group has been split, every group must get a share. Otherwise a caller that
    // is unaware of the split would leave the new group without a limit.
    let object_group_count = splitting::object_group_count(txn.table)?;
    let has_any_group_split = splitting::any_group_was_split(txn.table)?;
    let has_share = |group_id| {
        shares
            .iter()
            .any(|(share_group_id, _)| *share_group_id == group_id)
    };
    if base_revision < stored_revision
        || (has_any_group_split && !(1..=object_group_count).map(MetaGroupId).all(has_share))
    {
        return Ok(Err(ClusterRejection::QuotaChanged));
    }
    let new_revision = base_revision.saturating_add(1);
    rows::put(txn.table, Space::State, revision_key, &new_revision)?;
    txn.append_fence(&Fence::QuotaShares {
        bucket,
        revision: new_revision,
        shares: shares.to_vec(),
    })?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Deletes the quota distribution revision of a removed bucket.
pub(super) fn remove_quota_revision(txn: &mut ClusterTxn<'_>, bucket_id: BucketId) {
    txn.table.remove(
        Space::State,
        &keys::state_with_number(tag::QUOTA_SHARES_REVISION, bucket_id.0),
    );
}
