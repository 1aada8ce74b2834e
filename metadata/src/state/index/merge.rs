//! Merging of appended chunks: the queue of objects, and the switch to a merged copy. Clients see no
//! change.

use super::chunks::{self, AppendState};
use super::release::queue_data_release;
use super::versions::{self, BucketAndKey};
use super::{ObjectGroupTxn, check_bucket_and_key, reject, slots, stripes};
use crate::state::keys::{self, tag};
use crate::state::rows::{self, LeaseRow, ReleaseItem};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::{
    CHUNKS_MAX, IndexRejection, IndexReply, IndexSuccess, MergedChunk, UnmergedObject, UnmergedPage,
};
use tenfour_types::{Body, BucketId, CommandId, Manifest, ObjectKey, VersionRef};

const OBJECTS_PER_PAGE: usize = 512;
/// An item of the release queue is rewritten whenever a few of its extents are freed, so it should
/// be small.
const EXTENTS_PER_RELEASE_ITEM: usize = 64;
/// A command queues at most 256 items.
const REPLACED_EXTENTS_MAX: usize = 256 * EXTENTS_PER_RELEASE_ITEM;
const _: () = assert!(CHUNKS_MAX <= REPLACED_EXTENTS_MAX);

/// Appends happen only without versioning, so a chunked object is always its key's null version.
fn find_chunked(
    table: &dyn Table,
    bucket_and_key: BucketAndKey<'_>,
    version: CommandId,
) -> Result<Option<Manifest>, TableError> {
    let found = versions::find_version(table, bucket_and_key, Some(VersionRef::Null))?;
    Ok(found
        .map(|found| found.row.manifest)
        .filter(|manifest| manifest.version == version && manifest.body == Body::Chunks))
}

pub(super) fn list_unmerged(
    table: &dyn Table,
    start: Option<CommandId>,
) -> Result<UnmergedPage, TableError> {
    let prefix = keys::state(tag::UNMERGED);
    let start_key = start.map_or(prefix.clone(), |start| {
        keys::state_of_version(tag::UNMERGED, start)
    });
    let mut page = UnmergedPage::default();
    let mut entries: Vec<(CommandId, (BucketId, ObjectKey))> = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        &prefix,
        &start_key,
        &mut |row_key, value| {
            let version = row_key.get(1..).and_then(keys::parse_command_id);
            if entries.len() == OBJECTS_PER_PAGE {
                page.next_start = version;
                return Ok(ScanControl::Stop);
            }
            entries.extend(version.zip(Some(rows::decode(value)?)));
            Ok(ScanControl::Continue)
        },
    )?;
    let owned_key_slots = slots::ownership_filter(table)?;
    for (manifest_version, (bucket, key)) in entries {
        let is_owned = owned_key_slots
            .as_ref()
            .is_none_or(|key_slots| key_slots.owns_key(bucket, key.as_str()));
        if is_owned && let Some(manifest) = find_chunked(table, (bucket, &key), manifest_version)? {
            let state = AppendState::load(table, manifest_version)?;
            page.objects.push(UnmergedObject {
                bucket,
                key,
                manifest_version,
                size: manifest.size,
                modified_ms: manifest.modified_ms,
                merged_below: state.merged_below,
                new_append_count: state.new_append_count,
            });
        }
    }
    Ok(page)
}

pub(super) fn replace_chunks(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key: BucketAndKey<'_>,
    copy: &MergedChunk,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let version = copy.source_manifest_version;
    let range = (copy.chunk.offset, copy.chunk.end());
    let old_rows = chunks::load(txn.table, version, range, REPLACED_EXTENTS_MAX)?;
    let old_range = old_rows
        .first()
        .zip(old_rows.last())
        .map(|(first, last)| (first.chunk.offset, last.chunk.end()));
    let old_extents: Vec<_> = old_rows
        .iter()
        .flat_map(|row| &row.extents)
        .copied()
        .collect();
    // Another gateway may have merged across either end of the range.
    if find_chunked(txn.table, bucket_and_key, version)?.is_none()
        || old_range != Some(range)
        || old_extents.len() > REPLACED_EXTENTS_MAX
    {
        return Ok(Err(IndexRejection::PreconditionFailed));
    }
    reject!(stripes::validate_stripes(
        txn,
        command_id,
        lease_row,
        copy.chunk.size,
        &copy.extents,
        &copy.stripes
    )?)
    .write(txn.table)?;
    for row in &old_rows {
        txn.table
            .remove(Space::State, &keys::chunk(version, row.chunk.end()));
    }
    let crc = copy.chunk.crc.clone();
    chunks::put(
        txn.table,
        version,
        copy.chunk.offset,
        copy.extents.clone(),
        crc,
    )?;
    // The old extents stay readable until reads that started earlier have finished.
    for (item_number, extents) in (0..=u8::MAX).zip(old_extents.chunks(EXTENTS_PER_RELEASE_ITEM)) {
        queue_data_release(
            txn,
            bucket_and_key.0,
            command_id,
            item_number,
            ReleaseItem::Extents(extents.to_vec()),
        )?;
    }
    Ok(Ok(IndexSuccess::Done))
}

pub(super) fn record_merge(
    txn: &mut ObjectGroupTxn<'_>,
    object: &UnmergedObject,
) -> Result<IndexReply, TableError> {
    let bucket_and_key = (object.bucket, &object.key);
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let version = object.manifest_version;
    let Some(manifest) = find_chunked(txn.table, bucket_and_key, version)? else {
        return Ok(Err(IndexRejection::PreconditionFailed));
    };
    let mut state = AppendState::load(txn.table, version)?;
    state.merged_below = state.merged_below.max(object.merged_below);
    if manifest.size == object.size {
        state.new_append_count = 0;
        txn.table.remove(
            Space::State,
            &keys::state_of_version(tag::UNMERGED, version),
        );
    } else if state.new_append_count > 0 {
        // Two gateways may report the same appends.
        state.new_append_count = state
            .new_append_count
            .saturating_sub(object.new_append_count)
            .max(1);
    }
    state.save(txn.table, version)?;
    Ok(Ok(IndexSuccess::Done))
}
