//! Repacking of small objects. Finds objects that would be stored more efficiently in a stripe
//! shared with other objects. Once such an object has been rewritten, switches the object's
//! metadata to the new copy. Clients see no change.

use super::release::queue_data_release;
use super::versions::{self, FoundVersion};
use super::{ObjectGroupTxn, check_bucket_and_key, reject, slots, stripes};
use crate::state::keys;
use crate::state::rows::{self, LeaseRow, ReleaseItem, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::{
    IndexRejection, IndexReply, IndexSuccess, ReclaimCandidate, ReclaimPage, RepackCandidate,
    RepackPage, is_worth_reclaiming,
};

use tenfour_types::{
    Body, BucketId, CommandId, EncryptionKind, Extent, ObjectKey, Shape, StripeRow, VersionRef,
};

/// Maximum number of rows scanned per query.
const SCANNED_ROWS_MAX: u32 = 1000;
/// A small object that spans more shards than this is repacked.
const SHARDS_PER_OBJECT_MAX: u32 = 2;
/// A well-packed object's disk usage is at most this multiple of its size, plus
/// `SPACE_ALLOWANCE_BYTES`.
const SPACE_AMPLIFICATION_MAX: u64 = 3;
const SPACE_ALLOWANCE_BYTES: u64 = 16 << 10;

/// Scans up to `limit` rows after `start_after`, and returns the objects that should be repacked.
pub(super) fn find_candidates(
    table: &dyn Table,
    start_after: Option<&[u8]>,
    limit: u32,
    object_bytes_max: u32,
) -> Result<RepackPage, TableError> {
    let page = scan_small_objects(table, start_after, limit, object_bytes_max)?;
    let candidates = page
        .objects_and_stripes
        .into_iter()
        .filter(|(object, row)| is_poorly_packed(&object.extent, row, object_bytes_max))
        .map(|(object, _)| object);
    Ok(RepackPage {
        candidates: candidates.collect(),
        next_cursor: page.next_cursor,
    })
}

/// Like [`find_candidates`], but returns the objects whose stripes waste space.
pub(super) fn find_reclaimable(
    table: &dyn Table,
    start_after: Option<&[u8]>,
    limit: u32,
    object_bytes_max: u32,
) -> Result<ReclaimPage, TableError> {
    let page = scan_small_objects(table, start_after, limit, object_bytes_max)?;
    let wastes_space = |row: &StripeRow| {
        let shape = row.shape();
        let dense_bytes = u64::from(row.live_bytes) * shape.total_shard_count() as u64
            / shape.data_shard_count() as u64;
        is_worth_reclaiming(dense_bytes, row.disk_bytes() as u64)
    };
    let candidates = page
        .objects_and_stripes
        .into_iter()
        .filter(|(_, row)| wastes_space(row))
        .map(|(object, row)| ReclaimCandidate {
            object,
            stripe_live_bytes: row.live_bytes,
            stripe_disk_bytes: row.disk_bytes() as u32,
        });
    Ok(ReclaimPage {
        candidates: candidates.collect(),
        next_cursor: page.next_cursor,
    })
}

/// One page of the objects that repacking can move, with their stripes.
struct SmallObjects {
    objects_and_stripes: Vec<(RepackCandidate, StripeRow)>,
    next_cursor: Option<Vec<u8>>,
}

fn scan_small_objects(
    table: &dyn Table,
    start_after: Option<&[u8]>,
    limit: u32,
    object_bytes_max: u32,
) -> Result<SmallObjects, TableError> {
    let start_key = start_after.map_or(Vec::new(), |start_after| [start_after, &[0]].concat());
    let mut small_objects = Vec::new();
    let mut row_count = 0;
    let mut last_key = None;
    let mut has_more = false;
    let owned_key_slots = slots::ownership_filter(table)?;
    table.scan(Space::Objects, &start_key, &mut |row_key, value| {
        has_more = row_count == limit.min(SCANNED_ROWS_MAX);
        if has_more {
            return Ok(ScanControl::Stop);
        }
        (row_count, last_key) = (row_count + 1, Some(row_key.to_vec()));
        // Some rows only point to a key's null version, and hold no version themselves.
        // `keys::parse_version` returns `None` for them.
        let is_owned = owned_key_slots
            .as_ref()
            .is_none_or(|key_slot_map| key_slot_map.owns_object_row(row_key));
        if let Some((bucket, key)) = keys::parse_version(row_key).filter(|_| is_owned)
            && !bucket.is_cache()
        {
            let VersionRow {
                attributes,
                manifest,
            } = VersionRow::decode(value)?;
            // Skip SSE-C objects: only the client has their encryption key.
            let is_sse_c = attributes
                .encryption
                .is_some_and(|encryption| encryption.kind == EncryptionKind::Customer);
            if let Body::Extents(extents) = manifest.body
                && let [extent] = extents[..]
                && extent.bytes <= object_bytes_max
                && !is_sse_c
            {
                let key = ObjectKey::new(&key).map_err(|_| {
                    TableError::Corrupt("invalid object key in the objects table".into())
                })?;
                small_objects.push(RepackCandidate {
                    bucket,
                    key,
                    version_id: attributes.id,
                    extent,
                });
            }
        }
        Ok(ScanControl::Continue)
    })?;
    let mut objects_and_stripes = Vec::new();
    for object in small_objects {
        let stripe_row: Option<StripeRow> =
            rows::get(table, Space::Stripes, &object.extent.stripe.to_bytes())?;
        objects_and_stripes.extend(stripe_row.map(|row| (object, row)));
    }
    Ok(SmallObjects {
        objects_and_stripes,
        next_cursor: last_key.filter(|_| has_more),
    })
}

/// Whether the object spans too many shards, or uses too much disk space. The stripe's disk space
/// is divided among its live objects, in proportion to their sizes.
///
/// A shortened stripe has fewer than the full 10+4 shards. The shard span and the disk space are
/// still computed as if it had 10+4, for two reasons:
///
/// - An object that is alone in a shortened stripe wastes less space, but is still worth repacking.
/// - Repacking cannot reduce the higher parity overhead of a small cluster's stripes.
fn is_poorly_packed(
    Extent { offset, bytes, .. }: &Extent,
    stripe_row: &StripeRow,
    object_bytes_max: u32,
) -> bool {
    let data_bytes = stripe_row.data_bytes as usize;
    // Use the stripe's actual shard size if it is at least `object_bytes_max`. Repacking could not
    // make an object in such a stripe span fewer shards.
    let shard_bytes = match stripe_row.shard_bytes() {
        shard_bytes if shard_bytes >= object_bytes_max as usize => shard_bytes,
        _ => Shape::FULL.shard_bytes(data_bytes),
    };
    let shard_index_at = |stripe_offset: u32| stripe_offset / shard_bytes as u32;
    let spanned_shard_count =
        shard_index_at(offset + bytes.max(&1) - 1) - shard_index_at(*offset) + 1;
    let stripe_disk_bytes = Shape::FULL.disk_bytes(data_bytes) as u64;
    let object_disk_bytes =
        stripe_disk_bytes * u64::from(*bytes) / u64::from(stripe_row.live_bytes.max(1));
    spanned_shard_count > SHARDS_PER_OBJECT_MAX
        || object_disk_bytes > SPACE_AMPLIFICATION_MAX * u64::from(*bytes) + SPACE_ALLOWANCE_BYTES
}

/// Points a version at `new_extents`, provided that it still has `old_extents`.
pub(super) fn switch_to_repacked_extents(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key: (BucketId, &ObjectKey),
    version_ref: VersionRef,
    (old_extents, new_extents): (&[Extent], &[Extent]),
    stripes: &[StripeRow],
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let has_old_extents = |FoundVersion { row, .. }: &FoundVersion| match &row.manifest.body {
        Body::Extents(extents) => extents == old_extents,
        _ => false,
    };
    let Some(found_version) = versions::find_version(txn.table, bucket_and_key, Some(version_ref))?
        .filter(has_old_extents)
    else {
        return Ok(Err(IndexRejection::PreconditionFailed));
    };
    let FoundVersion {
        mut row,
        is_current,
    } = found_version;
    let validated_stripes = reject!(stripes::validate_stripes(
        txn,
        command_id,
        lease_row,
        row.manifest.size,
        new_extents,
        stripes
    )?);
    validated_stripes.write(txn.table)?;
    row.manifest.body = Body::Extents(new_extents.to_vec());
    row.put(txn.table, row.row_key(bucket_and_key, is_current))?;
    // The old extents stay readable until reads that started earlier have finished.
    queue_data_release(
        txn,
        bucket_and_key.0,
        command_id,
        0,
        ReleaseItem::Extents(old_extents.to_vec()),
    )?;
    Ok(Ok(IndexSuccess::Done))
}
