//! Where rows are: the keys of each space. All numbers big-endian, so that the order of bytes is the order of what they name.
//!
//! A key that is followed by something else is escaped (0x00 becomes 0x00 0xff, and 0x00 0x00 ends it), which keeps its order.

use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_types::{
    BucketId, CommandId, Epoch, GroupId, LeaseId, MetaGroupId, NodeId, ShardIndex, StripeId, TargetId,
    UploadId, VersionId,
};

/// Rows of `Space::State`: the first byte says which.
pub(super) mod tag {
    /// Index group: `Head`.
    pub(in crate::state) const HEAD: u8 = 1;
    /// Index group: the metadata group of each key slot, two bytes each.
    pub(in crate::state) const SLOTS: u8 = 2;
    /// Index group: lease → `LeaseRow`.
    pub(in crate::state) const LEASE: u8 = 3;
    /// Index group: bucket → `BucketFence`.
    pub(in crate::state) const BUCKET: u8 = 4;
    /// Index group: epoch, placement group, shard → its target before and since.
    pub(in crate::state) const MOVE: u8 = 5;
    /// Index group: the epochs whose moves are kept.
    pub(in crate::state) const MOVE_EPOCHS: u8 = 6;
    /// Index group: a stripe whose row has overrides.
    pub(in crate::state) const OVERRIDDEN: u8 = 7;
    /// Index group: a target that takes no shards any more.
    pub(in crate::state) const CLOSED_TARGET: u8 = 8;
    /// Index group: a selector, and a stripe that it finds.
    pub(in crate::state) const STRIPE_INDEX: u8 = 9;
    /// Index group: how far the secondary index of the stripe table is complete.
    pub(in crate::state) const STRIPE_INDEX_PROGRESS: u8 = 10;
    /// Index group: what time it is, milliseconds since 1970.
    pub(in crate::state) const TIME: u8 = 11;
    /// Index group: target, number → `Event` that waits to be delivered.
    pub(in crate::state) const EVENT: u8 = 12;
    /// Index group: the `Outbox` of events.
    pub(in crate::state) const OUTBOX: u8 = 13;
    /// Index group: the `LifecycleRound`.
    pub(in crate::state) const LIFECYCLE: u8 = 14;
    /// Index group: bucket → `BucketUsage`.
    pub(in crate::state) const USAGE: u8 = 15;
    /// Index group: how far the rows are `Counted`.
    pub(in crate::state) const COUNT_PROGRESS: u8 = 16;
    /// Index group: the `LeavingKeys` keys, while it is about to be split.
    pub(in crate::state) const LEAVING: u8 = 17;
    /// Index group: bucket → `BucketUsage` of the keys that leave, or have left.
    pub(in crate::state) const LEAVING_USAGE: u8 = 18;
    /// Index group: how far the rows of the leaving keys are `Counted`.
    pub(in crate::state) const LEAVING_COUNTED: u8 = 19;
    /// Index group: the version of the config since which the groups are those of the slots; none before the first split.
    pub(in crate::state) const GROUPING_VERSION: u8 = 20;
    /// Index group: the groups that it came out of, whose stripes it may name.
    pub(in crate::state) const ANCESTORS: u8 = 21;
    /// Index group: how far rows of keys that are another group's are removed, while there are some.
    pub(in crate::state) const TRIM: u8 = 22;
    /// Index group: a group that came out of it → the log index at which.
    pub(in crate::state) const SPLIT_AT: u8 = 23;

    /// Cluster group: `Identity`.
    pub(in crate::state) const IDENTITY: u8 = 32;
    /// Cluster group: `Counters`.
    pub(in crate::state) const COUNTERS: u8 = 33;
    /// Cluster group: the `ClusterMap`.
    pub(in crate::state) const MAP: u8 = 34;
    /// Cluster group: bucket name → `BucketRow`.
    pub(in crate::state) const BUCKET_NAME: u8 = 35;
    /// Cluster group: access key → `User`.
    pub(in crate::state) const USER: u8 = 36;
    /// Cluster group: lease → its holder.
    pub(in crate::state) const HOLDER: u8 = 37;
    /// Cluster group: number → `Fence`.
    pub(in crate::state) const FENCE: u8 = 38;
    /// Cluster group: index group → the fence up to which it has committed.
    pub(in crate::state) const FENCE_DONE: u8 = 39;
    /// Cluster group: number → the id whose reply is kept.
    pub(in crate::state) const REPLY_ORDER: u8 = 40;
    /// Cluster group: a lost target → the id of the one in its place.
    pub(in crate::state) const REPLACED: u8 = 41;
    /// Cluster group: placement group, shard → the epoch in which the slot moved last, as long as it is not whole.
    pub(in crate::state) const SLOT_MOVED: u8 = 42;
    /// Cluster group: the `Founding`.
    pub(in crate::state) const BOOTSTRAP_MARK: u8 = 43;
    /// Cluster group: the cluster's `Level`; the first where there is none.
    pub(in crate::state) const LEVEL: u8 = 48;
    /// Cluster group: the `Backups`.
    pub(in crate::state) const BACKUPS: u8 = 52;
    /// Cluster group: the highest number of a backup when the state was restored.
    pub(in crate::state) const BACKUPS_BEFORE: u8 = 53;
    /// Cluster group: a node that was removed.
    pub(in crate::state) const REMOVED_NODE: u8 = 44;
    /// Cluster group: a target that was removed with its node.
    pub(in crate::state) const REMOVED_TARGET: u8 = 45;
    /// Cluster group: the `Pace`.
    pub(in crate::state) const REBALANCE_RATE: u8 = 46;
    /// Cluster group: the number of the last wish for a scrub.
    pub(in crate::state) const SCRUB: u8 = 49;
    /// Cluster group: bucket → its `BucketSettings`.
    pub(in crate::state) const SETTINGS: u8 = 50;
    /// Cluster group: what time it is, milliseconds since 1970.
    pub(in crate::state) const CLUSTER_TIME: u8 = 51;
    /// Cluster group: a document of IAM's, with its name.
    pub(in crate::state) const IDENTITY_DOCUMENT: u8 = 54;
    /// Cluster group: the number of their last change.
    pub(in crate::state) const IDENTITIES: u8 = 55;
    /// Cluster group: bucket → the revision of its shares, if it has had a quota.
    pub(in crate::state) const SHARES: u8 = 56;
    /// Cluster group: how the index is divided since its first split.
    pub(in crate::state) const GROUPING: u8 = 57;
    /// Cluster group: the split that is under way.
    pub(in crate::state) const SPLIT: u8 = 58;
    /// Cluster group: with how many objects a group is split.
    pub(in crate::state) const OBJECTS_MAX: u8 = 59;
    /// Cluster group: the `FullBackups`.
    pub(in crate::state) const FULL_BACKUPS: u8 = 60;
    /// Cluster group: the `Locations`, once groups need not be on all replicas.
    pub(in crate::state) const LOCATIONS: u8 = 61;
    /// Cluster group: config version → the `ConfigKey`s that it changed.
    pub(in crate::state) const CONFIG_LOG: u8 = 70;
    /// Cluster group: the number of entries of the config.
    pub(in crate::state) const ENTRY_COUNT: u8 = 71;
    /// Cluster group: bucket → its name.
    pub(in crate::state) const BUCKET_ID: u8 = 72;
    /// Cluster group: access key → the `Usage` of the buckets that it owns.
    pub(in crate::state) const OWNER_USAGE: u8 = 73;
}

/// Rows of `Space::Uploads`: the first byte says which.
pub(super) mod upload_tag {
    /// In progress.
    pub(in crate::state) const OPEN: u8 = 0;
    /// Completed, and the object that it became is not yet let go.
    pub(in crate::state) const COMPLETED: u8 = 1;
}

pub(super) fn state(tag: u8) -> Vec<u8> {
    vec![tag]
}

pub(super) fn state_number(tag: u8, number: u64) -> Vec<u8> {
    tagged(tag, &number.to_be_bytes())
}

pub(super) fn state_text(tag: u8, text: &str) -> Vec<u8> {
    tagged(tag, text.as_bytes())
}

/// An event for a target; without a number, where those of the target begin.
pub(super) fn event(target: &str, number: Option<u64>) -> Vec<u8> {
    let mut key = state(tag::EVENT);
    escape(&mut key, target);
    key.extend([0, 0]);
    key.extend(number.into_iter().flat_map(u64::to_be_bytes));
    key
}

pub(super) fn lease(lease: LeaseId) -> Vec<u8> {
    state_number(tag::LEASE, lease.0)
}

pub(super) fn bucket_fence(bucket: BucketId) -> Vec<u8> {
    state_number(tag::BUCKET, bucket.0)
}

/// Where a group came out of this one.
pub(super) fn split_at(child: MetaGroupId) -> Vec<u8> {
    tagged(tag::SPLIT_AT, &child.0.to_be_bytes())
}

pub(super) fn fence_done(group: MetaGroupId) -> Vec<u8> {
    tagged(tag::FENCE_DONE, &group.0.to_be_bytes())
}

pub(super) fn replaced(target: TargetId) -> Vec<u8> {
    tagged(tag::REPLACED, &target.0.to_be_bytes())
}

pub(super) fn slot_moved(group: GroupId, index: ShardIndex) -> Vec<u8> {
    let mut key = tagged(tag::SLOT_MOVED, &group.0.to_be_bytes());
    key.push(u8::from(index));
    key
}

pub(super) fn closed_target(target: TargetId) -> Vec<u8> {
    tagged(tag::CLOSED_TARGET, &target.0.to_be_bytes())
}

pub(super) fn removed_node(node: NodeId) -> Vec<u8> {
    tagged(tag::REMOVED_NODE, &node.0.to_be_bytes())
}

pub(super) fn removed_target(target: TargetId) -> Vec<u8> {
    tagged(tag::REMOVED_TARGET, &target.0.to_be_bytes())
}

/// The mark of a stripe that has overrides.
pub(super) fn overridden(stripe: StripeId) -> Vec<u8> {
    tagged(tag::OVERRIDDEN, &stripe.to_bytes())
}

/// The inverse of [`overridden`].
pub(super) fn parse_overridden(key: &[u8]) -> Option<StripeId> {
    let (&tag::OVERRIDDEN, id) = key.split_first()? else { return None };
    Some(StripeId::from_bytes(id.try_into().ok()?))
}

/// A stripe that a selector finds; without one, where these begin. The order is that of selectors, then that of stripes.
pub(super) fn stripe_index(selector: StripeSelector, stripe: Option<StripeId>) -> Vec<u8> {
    let (kind, number, index) = match selector {
        StripeSelector::Group(group) => (0, group.0, None),
        StripeSelector::OverrideFrom(group, index) => (1, group.0, Some(index)),
        StripeSelector::OverrideOn(target) => (2, target.0, None),
    };
    let mut key = tagged(tag::STRIPE_INDEX, &[kind]);
    key.extend(number.to_be_bytes());
    key.extend(index.map(u8::from));
    key.extend(stripe.into_iter().flat_map(StripeId::to_bytes));
    key
}

/// The inverse of [`stripe_index`], with a stripe.
pub(super) fn parse_stripe_index(key: &[u8]) -> Option<(StripeSelector, StripeId)> {
    let (&[tag::STRIPE_INDEX, kind], rest) = key.split_first_chunk()? else { return None };
    let (&number, rest) = rest.split_first_chunk()?;
    let number = u32::from_be_bytes(number);
    let (selector, stripe) = match kind {
        0 => (StripeSelector::Group(GroupId(number)), rest),
        1 => {
            let (&index, rest) = rest.split_first()?;
            (StripeSelector::OverrideFrom(GroupId(number), ShardIndex::try_from(index).ok()?), rest)
        }
        2 => (StripeSelector::OverrideOn(TargetId(number)), rest),
        _ => return None,
    };
    Some((selector, StripeId::from_bytes(stripe.try_into().ok()?)))
}

/// Moves of an epoch; with a placement group, those of the group; with a shard, the one.
pub(super) fn moves(epoch: Epoch, group: Option<GroupId>, index: Option<ShardIndex>) -> Vec<u8> {
    let mut key = state_number(tag::MOVE, epoch.0);
    key.extend(group.into_iter().flat_map(|group| group.0.to_be_bytes()));
    key.extend(index.map(u8::from));
    key
}

/// The inverse of [`moves`], whole.
pub(super) fn parse_move(key: &[u8]) -> Option<(Epoch, GroupId, ShardIndex)> {
    let (&tag::MOVE, rest) = key.split_first()? else { return None };
    let (&epoch, rest) = rest.split_first_chunk::<8>()?;
    let (&group, rest) = rest.split_first_chunk::<4>()?;
    let index = ShardIndex::try_from(*rest.first()?).ok()?;
    Some((Epoch(u64::from_be_bytes(epoch)), GroupId(u32::from_be_bytes(group)), index))
}

pub(super) fn command(id: CommandId) -> Vec<u8> {
    let mut key = Vec::with_capacity(16);
    key.extend_from_slice(&id.lease.0.to_be_bytes());
    key.extend_from_slice(&id.sequence.to_be_bytes());
    key
}

/// The inverse of [`command`].
pub(super) fn parse_command(key: &[u8]) -> Option<CommandId> {
    let (&lease, sequence) = key.split_first_chunk::<8>()?;
    let sequence = u64::from_be_bytes(sequence.try_into().ok()?);
    Some(CommandId { lease: LeaseId(u64::from_be_bytes(lease)), sequence })
}

/// An object; with an empty key or a prefix, where to begin to look for some.
pub(super) fn object(bucket: BucketId, key: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + key.len() + 1);
    out.extend_from_slice(&bucket.0.to_be_bytes());
    out.extend_from_slice(key.as_bytes());
    out
}

/// Beside the objects of a bucket are the versions that are not, or no longer, the current object: under the bucket's number with this bit.
const NONCURRENT_BIT: u64 = 1 << 62;
/// And with this one, where the null version of a key is among them.
const NULL_VERSION_BIT: u64 = 1 << 61;

/// Whether a bucket can have this number: those of the versions are none.
pub(super) fn is_bucket(bucket: BucketId) -> bool {
    bucket.0 < NULL_VERSION_BIT
}

/// A version that is not the current object. The newest of a key comes first.
pub(super) fn noncurrent(bucket: BucketId, key: &str, id: VersionId) -> Vec<u8> {
    let mut out = noncurrent_of_key(bucket, key);
    out.extend_from_slice(&(!id.order).to_be_bytes());
    out.extend_from_slice(&id.nonce.to_be_bytes());
    out
}

/// Where those of exactly this key begin.
pub(super) fn noncurrent_of_key(bucket: BucketId, key: &str) -> Vec<u8> {
    let mut out = noncurrent_of_prefix(bucket, key);
    out.extend_from_slice(&[0, 0]);
    out
}

/// Where those of keys with this prefix begin.
pub(super) fn noncurrent_of_prefix(bucket: BucketId, prefix: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + prefix.len() + 18);
    out.extend_from_slice(&(bucket.0 | NONCURRENT_BIT).to_be_bytes());
    escape(&mut out, prefix);
    out
}

/// The key of a [`noncurrent`] version.
pub(super) fn parse_noncurrent(row: &[u8]) -> Option<String> {
    unescape(row.get(8..)?).map(|(key, _)| key)
}

/// Which version of a key is null, when it is not the current object.
pub(super) fn null_version(bucket: BucketId, key: &str) -> Vec<u8> {
    object(BucketId(bucket.0 | NULL_VERSION_BIT), key)
}

/// The bucket of a row that is a version; `None` where it only says which one is null.
pub(super) fn bucket_of_version(row: &[u8]) -> Option<BucketId> {
    let number = row.first_chunk().copied().map(u64::from_be_bytes)? & !NONCURRENT_BIT;
    Some(BucketId(number)).filter(|bucket| is_bucket(*bucket))
}

/// The bucket and the key of such a row.
pub(super) fn parse_version(row: &[u8]) -> Option<(BucketId, String)> {
    let (bucket, (number, key)) = (bucket_of_version(row)?, row.split_first_chunk()?);
    let is_noncurrent = u64::from_be_bytes(*number) & NONCURRENT_BIT != 0;
    let key = if is_noncurrent { parse_noncurrent(row)? } else { String::from_utf8(key.to_vec()).ok()? };
    Some((bucket, key))
}

/// The bucket and the key of any row among the objects, also of one that only says which version is null.
pub(super) fn parse_bucket_and_key(row: &[u8]) -> Option<(BucketId, String)> {
    let (number, key) = row.split_first_chunk()?;
    let number = u64::from_be_bytes(*number);
    let key = if number & NONCURRENT_BIT != 0 {
        parse_noncurrent(row)?
    } else {
        String::from_utf8(key.to_vec()).ok()?
    };
    Some((BucketId(number & !(NONCURRENT_BIT | NULL_VERSION_BIT)), key))
}

/// The bucket of an upload's row.
pub(super) fn bucket_of_upload(row: &[u8]) -> Option<BucketId> {
    row.get(1..)?.first_chunk().copied().map(u64::from_be_bytes).map(BucketId)
}

/// The first key above all that begin with this one (whose last byte is not 0xff: it ends in UTF-8 or a tag).
pub(super) fn prefix_end(mut key: Vec<u8>) -> Vec<u8> {
    while let Some(last) = key.pop() {
        if last < u8::MAX {
            key.push(last + 1);
            break;
        }
    }
    key
}

/// An upload's row.
pub(super) fn upload(upload_tag: u8, bucket: BucketId, key: &str, upload: UploadId) -> Vec<u8> {
    let mut out = uploads_of_key(upload_tag, bucket, key);
    out.extend_from_slice(&command(upload.0));
    out
}

/// Where the uploads of exactly this key begin.
pub(super) fn uploads_of_key(upload_tag: u8, bucket: BucketId, key: &str) -> Vec<u8> {
    let mut out = uploads_of_prefix(upload_tag, bucket, key);
    out.extend_from_slice(&[0, 0]);
    out
}

/// Where the uploads of keys with this prefix begin.
pub(super) fn uploads_of_prefix(upload_tag: u8, bucket: BucketId, prefix: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + 8 + prefix.len() + 18);
    out.push(upload_tag);
    out.extend_from_slice(&bucket.0.to_be_bytes());
    escape(&mut out, prefix);
    out
}

fn escape(out: &mut Vec<u8>, text: &str) {
    for &byte in text.as_bytes() {
        out.push(byte);
        if byte == 0 {
            out.push(u8::MAX);
        }
    }
}

/// Key and upload of an upload's row.
pub(super) fn parse_upload(row: &[u8]) -> Option<(String, UploadId)> {
    let (key, id) = unescape(row.get(9..)?)?;
    Some((key, UploadId(parse_command(id)?)))
}

/// An escaped text up to its end, and what follows.
fn unescape(mut rest: &[u8]) -> Option<(String, &[u8])> {
    let mut key = Vec::with_capacity(rest.len());
    loop {
        match rest {
            [0, 0, after @ ..] => return Some((String::from_utf8(key).ok()?, after)),
            [0, u8::MAX, tail @ ..] => {
                key.push(0);
                rest = tail;
            }
            [byte, tail @ ..] => {
                key.push(*byte);
                rest = tail;
            }
            [] => return None,
        }
    }
}

/// A part; number 0 is where the parts of an upload begin.
pub(super) fn part(upload: UploadId, number: u32) -> Vec<u8> {
    let mut out = command(upload.0);
    out.extend_from_slice(&number.to_be_bytes());
    out
}

/// Something to be let go: replaced at a log index by a command, which may replace several things.
pub(super) fn released(at_index: u64, id: CommandId, ordinal: u8) -> Vec<u8> {
    let mut out = Vec::with_capacity(25);
    out.extend_from_slice(&at_index.to_be_bytes());
    out.extend_from_slice(&command(id));
    out.push(ordinal);
    out
}

/// The log index of [`released`].
pub(super) fn released_index(key: &[u8]) -> Option<u64> {
    key.first_chunk::<8>().map(|index| u64::from_be_bytes(*index))
}

fn tagged(tag: u8, rest: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + rest.len());
    key.push(tag);
    key.extend_from_slice(rest);
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn uploads_are_in_the_order_of_keys_and_come_back(a in "[\\x00-\\x02a/é]{0,6}", b in "[\\x00-\\x02a/é]{0,6}", x: u64, y: u64) {
            let id = |sequence| UploadId(CommandId { lease: LeaseId(1), sequence });
            let (one, other) = (upload(0, BucketId(7), &a, id(x)), upload(0, BucketId(7), &b, id(y)));
            prop_assert_eq!((a.as_bytes(), x).cmp(&(b.as_bytes(), y)), one.cmp(&other));
            prop_assert_eq!(parse_upload(&one), Some((a.clone(), id(x))));
            prop_assert_eq!(b.starts_with(&a), other.starts_with(&uploads_of_prefix(0, BucketId(7), &a)));
        }
    }

    #[test]
    fn noncurrent_versions_sort_by_key_then_newest_first() {
        let id = |order| VersionId { order, nonce: 5 };
        let rows = [("a", 9), ("a", 2), ("a\0", 3), ("a/b", 1)]
            .map(|(key, order)| noncurrent(BucketId(7), key, id(order)));
        assert!(
            rows.is_sorted()
                && rows.iter().all(|row| row.starts_with(&noncurrent_of_prefix(BucketId(7), "a")))
        );
        assert_eq!(parse_noncurrent(&rows[2]).as_deref(), Some("a\0"));
    }

    #[test]
    fn prefix_end_sorts_after_all_keys_with_prefix() {
        assert_eq!(prefix_end(vec![1, 2]), [1, 3]);
        assert_eq!(prefix_end(vec![1, 0xff]), [2]);
    }
}
