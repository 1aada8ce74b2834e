//! Builds and parses the row keys of the metadata tables. Each `Space` is a separate key space. All
//! numbers are big-endian, so that byte order matches numeric order.
//!
//! If other fields follow an S3 object key within a row key, the object key is escaped: `0x00`
//! becomes `0x00 0xff`, and `0x00 0x00` terminates it. This escaping preserves the sort order.

use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_types::{
    BucketId, CommandId, DiskId, Epoch, ForeignId, LeaseId, MetaGroupId, NodeId, PlacementGroupId,
    ShardIndex, StripeId, UploadId, VersionId,
};

/// Tags of the rows in `Space::State`. A tag is the first byte of a row key.
///
/// The comment on each tag starts with the metadata groups that store the row. Group 0 holds the
/// cluster configuration, and groups 1..n hold object metadata. "A → B" means that A follows the
/// tag in the row key, and B is the value. Without an arrow, the tag is the whole key, and the
/// comment describes the value.
///
/// Terms:
/// - A *fence* is a configuration change that group 0 propagates to the other groups.
/// - A *lease* is a gateway's session.
/// - A *key slot* is a hash bucket of object keys.
/// - A *split* moves some of a group's key slots to a new group (the child).
/// - An *epoch* is a version of the cluster map, which assigns shards to disks.
/// - A *placement slot* is one shard position of a placement group.
/// - A *manifest version* is the id of the command that wrote an object version.
pub(super) mod tag {
    /// Groups 1..n: the `GroupHead`.
    pub(in crate::state) const GROUP_HEAD: u8 = 1;
    /// Groups 1..n: the metadata group that owns each key slot, two bytes per slot.
    pub(in crate::state) const KEY_SLOT_OWNERS: u8 = 2;
    /// Groups 1..n: lease → `LeaseRow`.
    pub(in crate::state) const LEASE: u8 = 3;
    /// Groups 1..n: bucket → `BucketClosedState`.
    pub(in crate::state) const CLOSED_BUCKET: u8 = 4;
    /// Groups 1..n: epoch, placement group, shard index → the old and the new disk. A row exists
    /// only if that epoch moved the placement slot to another disk.
    pub(in crate::state) const PLACEMENT_SLOT_MOVE: u8 = 5;
    /// Groups 1..n: the epochs whose `PLACEMENT_SLOT_MOVE` rows are still stored.
    pub(in crate::state) const MOVE_EPOCHS: u8 = 6;
    /// Groups 1..n: stripe id → (empty). Marks a stripe that has placement overrides, which means
    /// that some of its shards are not on their assigned disks.
    pub(in crate::state) const STRIPE_WITH_OVERRIDES: u8 = 7;
    /// Groups 1..n: disk → (empty). Marks a disk that no longer accepts shards.
    pub(in crate::state) const CLOSED_DISK: u8 = 8;
    /// Groups 1..n: `StripeSelector`, stripe id → (empty). An entry of the stripe table's secondary
    /// index.
    pub(in crate::state) const STRIPE_INDEX: u8 = 9;
    /// Groups 1..n: progress of the scan that adds existing stripes to the secondary index.
    pub(in crate::state) const STRIPE_INDEX_PROGRESS: u8 = 10;
    /// Groups 1..n: cluster time, in milliseconds since the Unix epoch.
    pub(in crate::state) const OBJECT_GROUP_TIME: u8 = 11;
    /// Groups 1..n: notification target, event number → undelivered `Event`.
    pub(in crate::state) const EVENT: u8 = 12;
    /// Groups 1..n: the `EventOutbox`, which holds the event counter and the backlog of each
    /// notification target.
    pub(in crate::state) const EVENT_OUTBOX: u8 = 13;
    /// Groups 1..n: the `LifecycleScanProgress`.
    pub(in crate::state) const LIFECYCLE_PROGRESS: u8 = 14;
    /// Groups 1..n: bucket → `BucketUsage`.
    pub(in crate::state) const USAGE: u8 = 15;
    /// Groups 1..n: the `UsageBackfillProgress` of the scan that adds existing rows to the bucket
    /// usage.
    pub(in crate::state) const USAGE_BACKFILL_PROGRESS: u8 = 16;
    /// Groups 1..n: the `LeavingKeys`, which are the object keys that a pending split will move to
    /// the child.
    pub(in crate::state) const LEAVING_KEYS: u8 = 17;
    /// Groups 1..n: bucket → `BucketUsage` of the keys that a split moves or has moved.
    pub(in crate::state) const LEAVING_USAGE: u8 = 18;
    /// Groups 1..n: the `UsageBackfillProgress` of the keys that a pending split will move.
    pub(in crate::state) const LEAVING_BACKFILL_PROGRESS: u8 = 19;
    /// Groups 1..n: the config version at which the last split reassigned key slots; absent before
    /// the first split.
    pub(in crate::state) const LAST_SPLIT_VERSION: u8 = 20;
    /// Groups 1..n: the groups from which this group descends through splits. Its objects may
    /// reference stripes that were created in those groups.
    pub(in crate::state) const ANCESTOR_GROUPS: u8 = 21;
    /// Groups 1..n: the `TrimProgress`. Present only while this group is deleting the rows that
    /// belong to another group after a split.
    pub(in crate::state) const TRIM_PROGRESS: u8 = 22;
    /// Groups 1..n: child group → Raft log index at which it was split off.
    pub(in crate::state) const SPLIT_LOG_INDEX: u8 = 23;
    /// Groups 1..n: the `ShapeCounter`, which counts stripes by their number of data and parity
    /// shards.
    pub(in crate::state) const SHAPE_COUNTS: u8 = 24;
    /// Groups 1..n: manifest version, pin id → (empty). A pin keeps an overwritten or deleted
    /// version readable.
    pub(in crate::state) const PIN: u8 = 27;
    /// Groups 1..n: row kind, bucket, … → a row of the replication queue.
    pub(in crate::state) const REPLICATION: u8 = 29;
    /// Group 1: bucket → `ImportProgress`.
    pub(in crate::state) const IMPORT_PROGRESS: u8 = 30;
    /// Groups 1..n: manifest version, end offset → `ChunkRow` of an appended object.
    pub(in crate::state) const CHUNK: u8 = 80;
    /// Groups 1..n: manifest version → `AppendState`.
    pub(in crate::state) const APPEND_STATE: u8 = 81;
    /// Groups 1..n: manifest version → bucket and key. The queue of objects to merge.
    pub(in crate::state) const UNMERGED: u8 = 82;
    /// Groups 1..n: manifest version → the offset below which a replaced object's chunks are freed.
    pub(in crate::state) const CHUNKS_FREED_BELOW: u8 = 83;
    /// Groups 1..n: the `CacheReleaseHead`.
    pub(in crate::state) const CACHE_RELEASE_HEAD: u8 = 90;
    /// Groups 1..n: the release queue of cache buckets, keyed like `Space::ReleaseQueue`.
    pub(in crate::state) const CACHE_RELEASE_QUEUE: u8 = 91;
    /// Groups 1..n: bucket → `CacheRow`. Its age index follows: bucket, modification time, object
    /// key → (empty).
    pub(in crate::state) const CACHE: u8 = 92;
    /// Groups 1..n: position in a ring → a stripe that a cache bucket has freed.
    pub(in crate::state) const FREED_CACHE_STRIPE: u8 = 93;

    /// Group 0: the `ClusterIdentity`.
    pub(in crate::state) const CLUSTER_IDENTITY: u8 = 32;
    /// Group 0: `Counters`.
    pub(in crate::state) const COUNTERS: u8 = 33;
    /// Group 0: the `ClusterMap`.
    pub(in crate::state) const CLUSTER_MAP: u8 = 34;
    /// Group 0: bucket name → `BucketRow`.
    pub(in crate::state) const BUCKET_NAME: u8 = 35;
    /// Group 0: access key → `User`.
    pub(in crate::state) const USER: u8 = 36;
    /// Group 0: lease → the gateway that holds it.
    pub(in crate::state) const LEASE_HOLDER: u8 = 37;
    /// Group 0: fence number → `Fence`.
    pub(in crate::state) const FENCE: u8 = 38;
    /// Group 0: metadata group → the last fence that the group has committed.
    pub(in crate::state) const LAST_COMMITTED_FENCE: u8 = 39;
    /// Group 0: reply sequence number → command id. Replies are stored for retried commands, and
    /// these rows order them so that the oldest can be evicted.
    pub(in crate::state) const REPLY_ORDER: u8 = 40;
    /// Group 0: lost disk → id of its replacement.
    pub(in crate::state) const REPLACED_DISK: u8 = 41;
    /// Group 0: placement group, shard index → the epoch in which that placement slot last moved to
    /// another disk. Kept until the slot's shards have been repaired onto that disk.
    pub(in crate::state) const SLOT_MOVE_EPOCH: u8 = 42;
    /// Group 0: the `StateMark`, which lets nodes detect that the metadata was restored or
    /// reinitialized.
    pub(in crate::state) const STATE_MARK: u8 = 43;
    /// Group 0: the cluster feature level; absent at the lowest level.
    pub(in crate::state) const FEATURE_LEVEL: u8 = 48;
    /// Group 0: the list of metadata backups (`Backups`).
    pub(in crate::state) const BACKUPS: u8 = 52;
    /// Group 0: the highest backup number at the time of the last restore.
    pub(in crate::state) const LAST_BACKUP_BEFORE_RESTORE: u8 = 53;
    /// Group 0: node → (empty). Marks a node that was removed.
    pub(in crate::state) const REMOVED_NODE: u8 = 44;
    /// Group 0: disk → (empty). Marks a disk that was removed with its node.
    pub(in crate::state) const REMOVED_DISK: u8 = 45;
    /// Group 0: the `RebalanceRate`.
    pub(in crate::state) const REBALANCE_RATE: u8 = 46;
    /// Group 0: the number of the last scrub request.
    pub(in crate::state) const LAST_SCRUB_REQUEST: u8 = 49;
    /// Group 0: bucket → its `BucketSettings`.
    pub(in crate::state) const BUCKET_SETTINGS: u8 = 50;
    /// Group 0: cluster time, in milliseconds since the Unix epoch.
    pub(in crate::state) const CLUSTER_TIME: u8 = 51;
    /// Group 0: IAM document name → the document's name and text.
    pub(in crate::state) const IDENTITY_DOCUMENT: u8 = 54;
    /// Group 0: the revision of the last change to users or IAM documents.
    pub(in crate::state) const IDENTITIES_REVISION: u8 = 55;
    /// Group 0: bucket → a revision number that increases whenever the bucket's quota is
    /// redistributed among the groups. Absent if the bucket has never had a quota.
    pub(in crate::state) const QUOTA_SHARES_REVISION: u8 = 56;
    /// Group 0: the `KeySlotAssignment`; absent before the first split.
    pub(in crate::state) const KEY_SLOT_ASSIGNMENT: u8 = 57;
    /// Group 0: the split in progress.
    pub(in crate::state) const PENDING_SPLIT: u8 = 58;
    /// Group 0: the object count above which a metadata group is split.
    pub(in crate::state) const SPLIT_THRESHOLD: u8 = 59;
    /// Group 0: the `FullBackups`.
    pub(in crate::state) const FULL_BACKUPS: u8 = 60;
    /// Group 0: the `GroupLocations`, which say which replicas host each group. Absent while all
    /// replicas host every group.
    pub(in crate::state) const GROUP_LOCATIONS: u8 = 61;
    /// Group 0: the `BackupAudit`.
    pub(in crate::state) const BACKUP_AUDIT: u8 = 62;
    /// Group 0: config version → the `ConfigKey`s that changed in that version.
    pub(in crate::state) const CONFIG_LOG: u8 = 70;
    /// Group 0: the number of entries in the cluster configuration.
    pub(in crate::state) const CONFIG_ENTRY_COUNT: u8 = 71;
    /// Group 0: bucket id → bucket name.
    pub(in crate::state) const BUCKET_ID: u8 = 72;
    /// Group 0: access key → the `OwnerUsage` of that user's buckets.
    pub(in crate::state) const OWNER_USAGE: u8 = 73;
    /// Group 0: the `JobSettings`.
    pub(in crate::state) const JOB_SETTINGS: u8 = 74;
    /// Group 0: the `HostRegistry`.
    pub(in crate::state) const HOSTS: u8 = 77;
    /// Group 0: node → its `NodeClaim`.
    pub(in crate::state) const NODE_CLAIM: u8 = 79;
}

/// First key byte of the rows in `Space::Uploads`.
pub(super) mod upload_tag {
    /// An upload in progress.
    pub(in crate::state) const OPEN: u8 = 0;
    /// A completed upload. The row is kept until the resulting object has been deleted and its data
    /// freed.
    pub(in crate::state) const COMPLETED: u8 = 1;
}

pub(super) fn state(tag: u8) -> Vec<u8> {
    vec![tag]
}

pub(super) fn state_with_number(tag: u8, number: u64) -> Vec<u8> {
    tagged_key(tag, &number.to_be_bytes())
}

pub(super) fn state_with_text(tag: u8, text: &str) -> Vec<u8> {
    tagged_key(tag, text.as_bytes())
}

/// Key of an event queued for a notification target. If `event_number` is `None`, returns the key
/// prefix of all events for that target.
pub(super) fn event(target_name: &str, event_number: Option<u64>) -> Vec<u8> {
    let mut key = state(tag::EVENT);
    append_escaped(&mut key, target_name);
    key.extend([0, 0]);
    key.extend(event_number.into_iter().flat_map(u64::to_be_bytes));
    key
}

pub(super) fn lease(lease: LeaseId) -> Vec<u8> {
    state_with_number(tag::LEASE, lease.0)
}

pub(super) fn closed_bucket(bucket: BucketId) -> Vec<u8> {
    state_with_number(tag::CLOSED_BUCKET, bucket.0)
}

/// Key of the row that stores the log index at which the group `child_id` was split off.
pub(super) fn split_at(child_id: MetaGroupId) -> Vec<u8> {
    tagged_key(tag::SPLIT_LOG_INDEX, &child_id.0.to_be_bytes())
}

pub(super) fn last_committed_fence(meta_group_id: MetaGroupId) -> Vec<u8> {
    tagged_key(tag::LAST_COMMITTED_FENCE, &meta_group_id.0.to_be_bytes())
}

pub(super) fn replaced_disk(disk: DiskId) -> Vec<u8> {
    tagged_key(tag::REPLACED_DISK, &disk.0.to_be_bytes())
}

pub(super) fn slot_move_epoch(
    placement_group_id: PlacementGroupId,
    shard_index: ShardIndex,
) -> Vec<u8> {
    let mut key = tagged_key(tag::SLOT_MOVE_EPOCH, &placement_group_id.0.to_be_bytes());
    key.push(u8::from(shard_index));
    key
}

pub(super) fn closed_disk(disk: DiskId) -> Vec<u8> {
    tagged_key(tag::CLOSED_DISK, &disk.0.to_be_bytes())
}

pub(super) fn removed_node(node: NodeId) -> Vec<u8> {
    tagged_key(tag::REMOVED_NODE, &node.0.to_be_bytes())
}

pub(super) fn removed_disk(disk: DiskId) -> Vec<u8> {
    tagged_key(tag::REMOVED_DISK, &disk.0.to_be_bytes())
}

/// Key of the row that marks a stripe as having placement overrides.
pub(super) fn stripe_with_overrides(stripe: StripeId) -> Vec<u8> {
    tagged_key(tag::STRIPE_WITH_OVERRIDES, &stripe.to_bytes())
}

/// The inverse of [`stripe_with_overrides`].
pub(super) fn parse_stripe_with_overrides(key: &[u8]) -> Option<StripeId> {
    let (&tag::STRIPE_WITH_OVERRIDES, id_bytes) = key.split_first()? else {
        return None;
    };
    Some(StripeId::from_bytes(id_bytes.try_into().ok()?))
}

/// Key of an entry in the stripe table's secondary index. Entries sort by selector, then by stripe.
/// If `stripe` is `None`, returns the prefix of all of the selector's entries.
pub(super) fn stripe_index_entry(selector: StripeSelector, stripe: Option<StripeId>) -> Vec<u8> {
    let (selector_kind, group_or_disk_id, shard_index) = match selector {
        StripeSelector::PlacementGroup(group) => (0, group.0, None),
        StripeSelector::OverridesOfSlot(group, index) => (1, group.0, Some(index)),
        StripeSelector::OverridesToDisk(disk) => (2, disk.0, None),
    };
    let mut key = tagged_key(tag::STRIPE_INDEX, &[selector_kind]);
    key.extend(group_or_disk_id.to_be_bytes());
    key.extend(shard_index.map(u8::from));
    key.extend(stripe.into_iter().flat_map(StripeId::to_bytes));
    key
}

/// The inverse of [`stripe_index_entry`], for a complete key.
pub(super) fn parse_stripe_index_entry(key: &[u8]) -> Option<(StripeSelector, StripeId)> {
    let (&[tag::STRIPE_INDEX, selector_kind], rest) = key.split_first_chunk()? else {
        return None;
    };
    let (&id_bytes, rest) = rest.split_first_chunk()?;
    let group_or_disk_id = u32::from_be_bytes(id_bytes);
    let (selector, stripe_bytes) = match selector_kind {
        0 => (
            StripeSelector::PlacementGroup(PlacementGroupId(group_or_disk_id)),
            rest,
        ),
        1 => {
            let (&shard_index, rest) = rest.split_first()?;
            (
                StripeSelector::OverridesOfSlot(
                    PlacementGroupId(group_or_disk_id),
                    ShardIndex::try_from(shard_index).ok()?,
                ),
                rest,
            )
        }
        2 => (
            StripeSelector::OverridesToDisk(DiskId(group_or_disk_id)),
            rest,
        ),
        _ => return None,
    };
    Some((
        selector,
        StripeId::from_bytes(stripe_bytes.try_into().ok()?),
    ))
}

/// Key prefix of an epoch's `PLACEMENT_SLOT_MOVE` rows. `placement_group_id` narrows the prefix to
/// one placement group. Passing `shard_index` as well gives a complete key.
pub(super) fn placement_slot_moves(
    epoch: Epoch,
    placement_group_id: Option<PlacementGroupId>,
    shard_index: Option<ShardIndex>,
) -> Vec<u8> {
    let mut key = state_with_number(tag::PLACEMENT_SLOT_MOVE, epoch.0);
    key.extend(
        placement_group_id
            .into_iter()
            .flat_map(|group| group.0.to_be_bytes()),
    );
    key.extend(shard_index.map(u8::from));
    key
}

/// The inverse of [`placement_slot_moves`], for a complete key.
pub(super) fn parse_placement_slot_move(
    key: &[u8],
) -> Option<(Epoch, PlacementGroupId, ShardIndex)> {
    let (&tag::PLACEMENT_SLOT_MOVE, rest) = key.split_first()? else {
        return None;
    };
    let (&epoch_bytes, rest) = rest.split_first_chunk::<8>()?;
    let (&group_bytes, rest) = rest.split_first_chunk::<4>()?;
    let shard_index = ShardIndex::try_from(*rest.first()?).ok()?;
    Some((
        Epoch(u64::from_be_bytes(epoch_bytes)),
        PlacementGroupId(u32::from_be_bytes(group_bytes)),
        shard_index,
    ))
}

pub(super) fn encode_command_id(id: CommandId) -> Vec<u8> {
    let mut key = Vec::with_capacity(16);
    key.extend_from_slice(&id.lease.0.to_be_bytes());
    key.extend_from_slice(&id.sequence.to_be_bytes());
    key
}

/// The inverse of [`encode_command_id`].
pub(super) fn parse_command_id(key: &[u8]) -> Option<CommandId> {
    let (&lease_bytes, sequence_bytes) = key.split_first_chunk::<8>()?;
    let sequence = u64::from_be_bytes(sequence_bytes.try_into().ok()?);
    Some(CommandId {
        lease: LeaseId(u64::from_be_bytes(lease_bytes)),
        sequence,
    })
}

pub(super) fn state_of_version(tag: u8, manifest_version: CommandId) -> Vec<u8> {
    tagged_key(tag, &encode_command_id(manifest_version))
}

pub(super) fn chunk(manifest_version: CommandId, end_offset: u64) -> Vec<u8> {
    let mut row_key = state_of_version(tag::CHUNK, manifest_version);
    row_key.extend(end_offset.to_be_bytes());
    row_key
}

/// The prefix of all [`pin`] keys of a version.
pub(super) fn pins_prefix(manifest_version: CommandId) -> Vec<u8> {
    state_of_version(tag::PIN, manifest_version)
}

pub(super) fn pin(manifest_version: CommandId, pin_id: CommandId) -> Vec<u8> {
    [pins_prefix(manifest_version), encode_command_id(pin_id)].concat()
}

/// The inverse of [`pin`].
pub(super) fn parse_pin(key: &[u8]) -> Option<(CommandId, CommandId)> {
    let (manifest_version_bytes, pin_id_bytes) = key.get(1..)?.split_at_checked(16)?;
    parse_command_id(manifest_version_bytes).zip(parse_command_id(pin_id_bytes))
}

/// Row key of a current object. An empty or partial `key` gives a prefix for scans.
pub(super) fn object(bucket: BucketId, key: &str) -> Vec<u8> {
    let mut row_key = Vec::with_capacity(8 + key.len() + 1);
    row_key.extend_from_slice(&bucket.0.to_be_bytes());
    row_key.extend_from_slice(key.as_bytes());
    row_key
}

/// Flag bit in the bucket id of a row key. Marks the row as a noncurrent version or a delete
/// marker.
const NONCURRENT_BIT: u64 = 1 << 62;
/// Flag bit in the bucket id of a row key. Marks the row as a pointer. A pointer locates a
/// noncurrent version whose row key cannot be derived from its version id. If `NONCURRENT_BIT` is
/// also set, that version was imported from another S3 store. Otherwise it is the null version.
const POINTER_BIT: u64 = 1 << 61;
/// Flag bit in the bucket id of a row key. Marks the row as an import tombstone, which keeps a
/// running import from undoing a client's change to the object key.
const TOMBSTONE_BIT: u64 = 1 << 60;

/// Whether the bucket id is small enough not to collide with the flag bits above.
pub(super) fn is_valid_bucket_id(bucket: BucketId) -> bool {
    bucket.0 < TOMBSTONE_BIT
}

/// Row key of a noncurrent version. Versions of one object key sort newest first.
pub(super) fn noncurrent_version(bucket: BucketId, key: &str, version_id: VersionId) -> Vec<u8> {
    let mut row_key = noncurrent_of_key(bucket, key);
    if version_id.foreign_id.is_some() {
        // Imported versions count as the oldest. These bytes sort them after every locally created
        // version.
        row_key.extend_from_slice(&[u8::MAX; 16]);
    }
    row_key.extend_from_slice(&(!version_id.sequence).to_be_bytes());
    row_key.extend_from_slice(&version_id.nonce.to_be_bytes());
    if let Some(foreign_id) = version_id.foreign_id {
        row_key.extend_from_slice(foreign_id.as_str().as_bytes());
    }
    row_key
}

/// Row key prefix of the noncurrent versions of exactly this object key.
pub(super) fn noncurrent_of_key(bucket: BucketId, key: &str) -> Vec<u8> {
    let mut row_key = noncurrent_of_prefix(bucket, key);
    row_key.extend_from_slice(&[0, 0]);
    row_key
}

/// Row key prefix of the noncurrent versions of all object keys that start with `prefix`.
pub(super) fn noncurrent_of_prefix(bucket: BucketId, prefix: &str) -> Vec<u8> {
    let mut row_key = Vec::with_capacity(8 + prefix.len() + 18);
    row_key.extend_from_slice(&(bucket.0 | NONCURRENT_BIT).to_be_bytes());
    append_escaped(&mut row_key, prefix);
    row_key
}

/// Extracts the object key from a [`noncurrent_version`] row key.
pub(super) fn parse_noncurrent(row_key: &[u8]) -> Option<String> {
    unescape(row_key.get(8..)?).map(|(key, _)| key)
}

/// Key of the row that points to an object's null version while that version is noncurrent.
pub(super) fn null_version_pointer(bucket: BucketId, key: &str) -> Vec<u8> {
    object(BucketId(bucket.0 | POINTER_BIT), key)
}

/// Key of the row that points to an imported version while that version is noncurrent.
pub(super) fn imported_version_pointer(
    bucket: BucketId,
    key: &str,
    foreign_id: ForeignId,
) -> Vec<u8> {
    let mut row_key = noncurrent_of_key(BucketId(bucket.0 | POINTER_BIT), key);
    row_key.extend_from_slice(foreign_id.as_str().as_bytes());
    row_key
}

/// Key of an import tombstone. An empty or partial `key` gives a prefix for scans.
pub(super) fn import_tombstone(bucket: BucketId, key: &str) -> Vec<u8> {
    object(BucketId(bucket.0 | TOMBSTONE_BIT), key)
}

/// Returns the bucket of a version row, or `None` for a pointer or tombstone.
pub(super) fn bucket_of_version(row_key: &[u8]) -> Option<BucketId> {
    let bucket_id = row_key.first_chunk().copied().map(u64::from_be_bytes)? & !NONCURRENT_BIT;
    Some(BucketId(bucket_id)).filter(|bucket| is_valid_bucket_id(*bucket))
}

/// Returns the bucket and object key of a version row, or `None` for a pointer or tombstone.
pub(super) fn parse_version(row_key: &[u8]) -> Option<(BucketId, String)> {
    let bucket = bucket_of_version(row_key)?;
    let (bucket_bytes, key_bytes) = row_key.split_first_chunk()?;
    let is_noncurrent = u64::from_be_bytes(*bucket_bytes) & NONCURRENT_BIT != 0;
    let key = if is_noncurrent {
        parse_noncurrent(row_key)?
    } else {
        String::from_utf8(key_bytes.to_vec()).ok()?
    };
    Some((bucket, key))
}

/// Returns the bucket and object key of any row in `Space::Objects`, including pointers.
pub(super) fn parse_bucket_and_key(row_key: &[u8]) -> Option<(BucketId, String)> {
    let (bucket_bytes, key_bytes) = row_key.split_first_chunk()?;
    let flagged_bucket_id = u64::from_be_bytes(*bucket_bytes);
    let key = if flagged_bucket_id & NONCURRENT_BIT != 0 {
        parse_noncurrent(row_key)?
    } else {
        String::from_utf8(key_bytes.to_vec()).ok()?
    };
    Some((
        BucketId(flagged_bucket_id & !(NONCURRENT_BIT | POINTER_BIT | TOMBSTONE_BIT)),
        key,
    ))
}

pub(super) fn bucket_of_upload(row_key: &[u8]) -> Option<BucketId> {
    row_key
        .get(1..)?
        .first_chunk()
        .copied()
        .map(u64::from_be_bytes)
        .map(BucketId)
}

/// Returns the smallest key that sorts after all keys with this prefix. Trailing 0xff bytes are
/// dropped, because they cannot be incremented.
pub(super) fn prefix_end(mut prefix: Vec<u8>) -> Vec<u8> {
    while let Some(last_byte) = prefix.pop() {
        if last_byte < u8::MAX {
            prefix.push(last_byte + 1);
            break;
        }
    }
    prefix
}

pub(super) fn upload(upload_tag: u8, bucket: BucketId, key: &str, upload: UploadId) -> Vec<u8> {
    let mut row_key = uploads_of_key(upload_tag, bucket, key);
    row_key.extend_from_slice(&encode_command_id(upload.0));
    row_key
}

/// Row key prefix of the uploads of exactly this object key.
pub(super) fn uploads_of_key(upload_tag: u8, bucket: BucketId, key: &str) -> Vec<u8> {
    let mut row_key = uploads_of_prefix(upload_tag, bucket, key);
    row_key.extend_from_slice(&[0, 0]);
    row_key
}

/// Row key prefix of the uploads of all object keys that start with `prefix`.
pub(super) fn uploads_of_prefix(upload_tag: u8, bucket: BucketId, prefix: &str) -> Vec<u8> {
    let mut row_key = Vec::with_capacity(1 + 8 + prefix.len() + 18);
    row_key.push(upload_tag);
    row_key.extend_from_slice(&bucket.0.to_be_bytes());
    append_escaped(&mut row_key, prefix);
    row_key
}

/// Appends escaped text and its terminator to a row key, so that other fields can follow it.
pub(super) fn with_terminated_text(mut row_key: Vec<u8>, text: &str) -> Vec<u8> {
    append_escaped(&mut row_key, text);
    row_key.extend([0, 0]);
    row_key
}

fn append_escaped(out: &mut Vec<u8>, text: &str) {
    for &byte in text.as_bytes() {
        out.push(byte);
        if byte == 0 {
            out.push(u8::MAX);
        }
    }
}

/// Extracts the object key and upload id from an upload's row key.
pub(super) fn parse_upload(row_key: &[u8]) -> Option<(String, UploadId)> {
    let (key, id_bytes) = unescape(row_key.get(9..)?)?;
    Some((key, UploadId(parse_command_id(id_bytes)?)))
}

/// Decodes an escaped string, and returns it with the bytes after its terminator.
fn unescape(mut rest: &[u8]) -> Option<(String, &[u8])> {
    let mut text_bytes = Vec::with_capacity(rest.len());
    loop {
        match rest {
            [0, 0, tail @ ..] => return Some((String::from_utf8(text_bytes).ok()?, tail)),
            [0, u8::MAX, tail @ ..] => {
                text_bytes.push(0);
                rest = tail;
            }
            [byte, tail @ ..] => {
                text_bytes.push(*byte);
                rest = tail;
            }
            [] => return None,
        }
    }
}

/// Key of a part. Part number 0 gives a key that sorts before all parts of the upload.
pub(super) fn part(upload_id: UploadId, part_number: u32) -> Vec<u8> {
    let mut row_key = encode_command_id(upload_id.0);
    row_key.extend_from_slice(&part_number.to_be_bytes());
    row_key
}

/// Key of an item in the release queue, which holds data that is waiting to be freed. The command
/// `command_id` added the item at `log_index`. `item_number` distinguishes several items of one
/// command.
pub(super) fn release_queue_item(
    log_index: u64,
    command_id: CommandId,
    item_number: u8,
) -> Vec<u8> {
    let mut row_key = Vec::with_capacity(25);
    row_key.extend_from_slice(&log_index.to_be_bytes());
    row_key.extend_from_slice(&encode_command_id(command_id));
    row_key.push(item_number);
    row_key
}

/// Extracts the log index from a [`release_queue_item`] key.
pub(super) fn parse_release_log_index(key: &[u8]) -> Option<u64> {
    key.first_chunk::<8>()
        .map(|index_bytes| u64::from_be_bytes(*index_bytes))
}

fn tagged_key(tag: u8, suffix: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + suffix.len());
    key.push(tag);
    key.extend_from_slice(suffix);
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn upload_keys_sort_by_object_key_and_round_trip(first_name in "[\\x00-\\x02a/é]{0,6}", second_name in "[\\x00-\\x02a/é]{0,6}", first_sequence: u64, second_sequence: u64) {
            let id = |sequence| UploadId(CommandId { lease: LeaseId(1), sequence });
            let first_key = upload(0, BucketId(7), &first_name, id(first_sequence));
            let second_key = upload(0, BucketId(7), &second_name, id(second_sequence));
            prop_assert_eq!((first_name.as_bytes(), first_sequence).cmp(&(second_name.as_bytes(), second_sequence)), first_key.cmp(&second_key));
            prop_assert_eq!(parse_upload(&first_key), Some((first_name.clone(), id(first_sequence))));
            prop_assert_eq!(second_name.starts_with(&first_name), second_key.starts_with(&uploads_of_prefix(0, BucketId(7), &first_name)));
        }
    }

    #[test]
    fn noncurrent_versions_sort_by_key_then_newest_first() {
        let version_id = |sequence| VersionId::new(sequence, 5);
        let row_keys = [("a", 9), ("a", 2), ("a\0", 3), ("a/b", 1)]
            .map(|(key, sequence)| noncurrent_version(BucketId(7), key, version_id(sequence)));
        assert!(
            row_keys.is_sorted()
                && row_keys
                    .iter()
                    .all(|row| row.starts_with(&noncurrent_of_prefix(BucketId(7), "a")))
        );
        assert_eq!(parse_noncurrent(&row_keys[2]).as_deref(), Some("a\0"));
    }

    #[test]
    fn prefix_end_sorts_after_all_keys_with_prefix() {
        assert_eq!(prefix_end(vec![1, 2]), [1, 3]);
        assert_eq!(prefix_end(vec![1, 0xff]), [2]);
    }
}
