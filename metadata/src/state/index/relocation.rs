//! Points a restored version at the copy of its data that a later backup knows. A background job
//! made that copy after the restored backup, and the old stripes have been freed since.
//!
//! Merging, repacking and restriping keep a manifest's `version`, and appends never change the bytes
//! at an offset. So within one history, a later manifest with the same `version` starts with the
//! same bytes.

use super::chunks::{self, ChunkRow};
use super::lost::extents_of;
use super::query::load_part_row;
use super::usage::{self, UsageRow};
use super::versions::{self, BucketAndKey, FoundVersion};
use super::{secondary_index, shapes, slots, stripes};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, GroupHead, VersionRow};
use crate::table::{Space, Table, TableError, TableMut};
use tenfour_types::{
    Body, BucketId, Extent, ObjectKey, StripeId, StripeRow, VersionId, VersionRef,
};

/// How a version was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relocation {
    /// The copy was made by encryption in place, so it may need a key that was created later.
    pub is_newly_encrypted: bool,
    /// The version now has the size that it has in the later backup, because it is encrypted and
    /// its end was merged with later appends. An encrypted extent cannot be shortened.
    pub has_grown: bool,
    /// The stripes whose rows were removed.
    pub freed_stripes: Vec<StripeId>,
}

/// Returns `None`, and changes nothing, unless the group `later_table` has another copy of the
/// version.
pub fn relocate_version(
    table: &mut dyn TableMut,
    later_table: &dyn Table,
    bucket_and_key @ (bucket, _): (BucketId, &ObjectKey),
    id: VersionId,
) -> Result<Option<Relocation>, TableError> {
    let version_ref = Some(if id.is_null() {
        VersionRef::Null
    } else {
        VersionRef::Id(id)
    });
    let Some(FoundVersion {
        row: old_row,
        is_current,
    }) = versions::find_version(table, bucket_and_key, version_ref)?
    else {
        return Ok(None);
    };
    let Some(later_row) = versions::find_version(later_table, bucket_and_key, version_ref)?
        .map(|found| found.row)
        .filter(|later_row| is_copy_of(later_row, &old_row))
    else {
        return Ok(None);
    };
    let (new_row, chunk_rows) = layout_of_copy(later_table, &later_row, &old_row)?;
    let old_extents = extents_of(table, &old_row.manifest)?;
    let new_extents = if new_row.manifest.body == Body::Chunks {
        let extents = chunk_rows.iter().flat_map(|row| &row.extents);
        extents.copied().collect()
    } else {
        extents_of(later_table, &later_row.manifest)?
    };
    if new_extents == old_extents || !may_hold_all(table, &new_extents)? {
        return Ok(None);
    }

    for extent in &new_extents {
        reference_extent(table, later_table, extent)?;
    }
    let mut freed_stripes = Vec::new();
    for extent in &old_extents {
        stripes::release_extent(table, extent)?;
        let stripe_row = table.get(Space::Stripes, &extent.stripe.to_bytes())?;
        freed_stripes.extend(stripe_row.is_none().then_some(extent.stripe));
    }
    remove_layout_rows(table, bucket_and_key, &old_row, &new_row)?;
    for ChunkRow { chunk, extents } in chunk_rows {
        let version = new_row.manifest.version;
        chunks::put(table, version, chunk.offset, extents, chunk.crc)?;
    }
    if let Body::Parts { upload, parts } = &new_row.manifest.body {
        for part_ref in parts {
            let part = load_part_row(later_table, *upload, part_ref)?;
            rows::put(table, Space::Parts, keys::part(*upload, part.number), &part)?;
        }
    }
    let row_key = old_row.row_key(bucket_and_key, is_current);
    let usage_row = UsageRow::Version(&row_key);
    usage::record_change(table, bucket, usage_row, old_row.usage(), new_row.usage())?;
    new_row.put(table, row_key)?;
    Ok(Some(Relocation {
        is_newly_encrypted: new_row.manifest.version != old_row.manifest.version,
        has_grown: new_row.manifest.size > old_row.manifest.size,
        freed_stripes,
    }))
}

fn is_copy_of(later_row: &VersionRow, old_row: &VersionRow) -> bool {
    let later = &later_row.manifest;
    let old = &old_row.manifest;
    if later.version == old.version {
        return later.size >= old.size;
    }
    // Encryption in place changes the manifest's `version`, but nothing that an overwrite changes.
    old_row.attributes.encryption.is_none()
        && later_row.attributes.encryption.is_some()
        && (later.size, later.etag, later.modified_ms) == (old.size, old.etag, old.modified_ms)
}

/// Returns the version's new row and, if the copy has chunks, those that the version covers.
fn layout_of_copy(
    later_table: &dyn Table,
    later_row: &VersionRow,
    old_row: &VersionRow,
) -> Result<(VersionRow, Vec<ChunkRow>), TableError> {
    let later = &later_row.manifest;
    let mut new_row = old_row.clone();
    let encryption = &later_row.attributes.encryption;
    if later.version != old_row.manifest.version {
        new_row.attributes.encryption.clone_from(encryption);
    }
    new_row.manifest.version = later.version;
    new_row.manifest.body = later.body.clone();
    if later.body != Body::Chunks {
        return Ok((new_row, Vec::new()));
    }
    // Like the first append, this discards a checksum of parts.
    let checksums = &mut new_row.manifest.checksums;
    checksums.retain(|checksum| checksum.parts.is_none());
    let load_chunks = |end| chunks::load(later_table, later.version, (0, end), usize::MAX);
    let size = old_row.manifest.size;
    let mut chunk_rows = load_chunks(size)?;
    if let Some(last_row) = chunk_rows.last_mut()
        && shorten_chunk(last_row, size)
        && encryption.is_some()
    {
        new_row.manifest = later.clone();
        chunk_rows = load_chunks(later.size)?;
    }
    Ok((new_row, chunk_rows))
}

/// Drops the chunk's bytes from the offset `end` on. Returns whether that cut through an extent.
fn shorten_chunk(row: &mut ChunkRow, end: u64) -> bool {
    if row.chunk.end() <= end {
        return false;
    }
    row.chunk.size = end - row.chunk.offset;
    row.chunk.crc = None;
    let mut remaining_bytes = row.chunk.size;
    let mut is_extent_cut = false;
    row.extents.retain_mut(|extent| {
        let kept_bytes = remaining_bytes.min(extent.bytes.into()) as u32;
        is_extent_cut |= (1..extent.bytes).contains(&kept_bytes);
        extent.bytes = kept_bytes;
        remaining_bytes -= u64::from(kept_bytes);
        kept_bytes > 0
    });
    is_extent_cut
}

/// False if a stripe was written by a group that a later split created. Nodes would not ask this
/// group about such a stripe.
fn may_hold_all(table: &dyn Table, extents: &[Extent]) -> Result<bool, TableError> {
    let group_id = GroupHead::load(table)?.group_id;
    for extent in extents {
        if !slots::may_hold_stripes_of(table, group_id, extent.stripe.meta_group)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Adds an extent to its stripe's live bytes. Copies the stripe's row if it is new to `table`.
fn reference_extent(
    table: &mut dyn TableMut,
    later_table: &dyn Table,
    extent: &Extent,
) -> Result<(), TableError> {
    let row_key = extent.stripe.to_bytes().to_vec();
    let mut row = if let Some(row) = rows::get(table, Space::Stripes, &row_key)? {
        row
    } else {
        let row: StripeRow =
            rows::get(later_table, Space::Stripes, &row_key)?.ok_or_else(|| {
                TableError::Corrupt(format!("the row of stripe {} is missing", extent.stripe))
            })?;
        secondary_index::update_stripe_index(table, None, Some(&row))?;
        shapes::adjust_shape_count(table, &row, 1)?;
        StripeRow {
            live_bytes: 0,
            ..row
        }
    };
    row.live_bytes = row.live_bytes.saturating_add(extent.bytes);
    rows::put(table, Space::Stripes, row_key, &row)
}

/// Removes the old version's chunks or parts, and the rows about them that the new one cannot use.
fn remove_layout_rows(
    table: &mut dyn TableMut,
    (bucket, key): BucketAndKey<'_>,
    old_row: &VersionRow,
    new_row: &VersionRow,
) -> Result<(), TableError> {
    let old = &old_row.manifest;
    let chunk_prefix = keys::state_of_version(tag::CHUNK, old.version);
    for row_key in rows::first_keys(table, Space::State, &chunk_prefix, usize::MAX)? {
        table.remove(Space::State, &row_key);
    }
    if new_row.manifest.version != old.version {
        for tag in [tag::APPEND_STATE, tag::UNMERGED] {
            table.remove(Space::State, &keys::state_of_version(tag, old.version));
        }
    }
    if let Body::Parts { upload, parts } = &old.body
        && new_row.manifest.body != old.body
    {
        for part_ref in parts {
            table.remove(Space::Parts, &keys::part(*upload, part_ref.number));
        }
        let upload_key = keys::upload(upload_tag::COMPLETED, bucket, key.as_str(), *upload);
        table.remove(Space::Uploads, &upload_key);
    }
    Ok(())
}
