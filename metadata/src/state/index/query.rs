//! Read-only queries of the object metadata groups (Raft groups 1..n). Every response has a row
//! limit, which also bounds its size in bytes.
//!
//! An object's manifest lists the extents that hold its data. An extent is a byte range of one
//! stripe. Queries return *segments*. A segment is an extent together with its offset in the object
//! and its stripe's row.

use super::release_queue::ReleaseQueue;
use super::{
    cache_release, chunks, dates, events, import, lifecycle, list, list_versions, merge, outcome,
    overrides, release, repack, replication, secondary_index, shapes, slots, usage, versions,
};
use crate::state::keys::{self, upload_tag};
use crate::state::rows::{self, GroupHead, ReplacedVersionRow, UploadRow, VersionRow};
use crate::table::{MemoryTable, ScanControl, Space, Table, TableError};
use std::sync::Arc;
use tenfour_metadata_client::api::index::{
    IndexQuery, IndexResponse, ObjectView, Part, PartPage, SEGMENTS_MAX, Segment, UploadPartsPage,
    UploadView, VersionedIndexResponse,
};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::{LIST_KEYS_MAX, MESSAGE_BYTES_MAX, PARTS_MAX};
use tenfour_types::native::batch::{BATCH_ITEMS_MAX, encoded_bytes};
use tenfour_types::{
    Body, BucketId, CommandId, Extent, Manifest, ObjectKey, PartRef, StripeId, StripeRow, UploadId,
    VersionId, VersionRef,
};

/// The header that holds an upload's storage class. Upload listings include it.
const STORAGE_CLASS_HEADER: &str = "x-amz-storage-class";
/// The header that holds an upload's initiator and ACL grants.
const ACL_HEADER: &str = "x-amz-access-control-policy";
/// Listings omit an [`ACL_HEADER`] longer than this, so that a full page fits into a message.
const LISTED_ACL_BYTES_MAX: usize = 1024;

/// Executes a query on a snapshot of the tables. `applied_index` is the last log index that the
/// snapshot reflects.
pub fn query_object_group(
    table: &dyn Table,
    applied_index: u64,
    query: &IndexQuery,
) -> Result<VersionedIndexResponse, TableError> {
    // An invalid bucket id could match the key prefix of another kind of row, so run such a query
    // against an empty table instead.
    let is_invalid_bucket =
        bucket_id_of(query).is_some_and(|bucket_id| !keys::is_valid_bucket_id(bucket_id));
    let response = if is_invalid_bucket {
        execute_query(&MemoryTable::default(), query)?
    } else {
        execute_query(table, query)?
    };
    Ok(VersionedIndexResponse {
        config_version: GroupHead::load(table)?.config_version,
        applied_index,
        response,
        grouping_version: slots::last_split_version(table)?,
    })
}

/// Returns the bucket that a query refers to.
fn bucket_id_of(query: &IndexQuery) -> Option<BucketId> {
    match query {
        IndexQuery::Object { bucket, .. }
        | IndexQuery::Objects { bucket, .. }
        | IndexQuery::ObjectPart { bucket, .. }
        | IndexQuery::Segments { bucket, .. }
        | IndexQuery::Uploads { bucket, .. }
        | IndexQuery::Parts { bucket, .. }
        | IndexQuery::IsEmpty { bucket }
        | IndexQuery::ImportState { bucket, .. }
        | IndexQuery::Version { bucket, .. }
        | IndexQuery::VersionSegments { bucket, .. }
        | IndexQuery::SizeChange { bucket, .. }
        | IndexQuery::ObjectParts { bucket, .. } => Some(*bucket),
        IndexQuery::List(request) => Some(request.bucket),
        IndexQuery::Versions(request) => Some(request.bucket),
        _ => None,
    }
}

fn execute_query(table: &dyn Table, query: &IndexQuery) -> Result<IndexResponse, TableError> {
    Ok(match query {
        IndexQuery::Object { bucket, key, range } => {
            IndexResponse::Object(query_object(table, *bucket, key, *range)?)
        }
        IndexQuery::Objects {
            bucket,
            keys_and_ranges,
        } => IndexResponse::Objects(query_objects(table, *bucket, keys_and_ranges)?),
        IndexQuery::ObjectPart {
            bucket,
            key,
            part_position,
        } => IndexResponse::Object(query_object_part(table, *bucket, key, *part_position)?),
        IndexQuery::Segments {
            bucket,
            key,
            version_command_id,
            range,
        } => {
            let manifest = find_manifest(table, *bucket, key, *version_command_id, None)?;
            IndexResponse::Segments(
                manifest
                    .map(|manifest| segments_in_range(table, &manifest, *range))
                    .transpose()?,
            )
        }
        IndexQuery::List(request) => IndexResponse::List(list::list_objects(table, request)?),
        IndexQuery::Uploads {
            bucket,
            prefix,
            after: start_after,
            limit,
        } => IndexResponse::Uploads(list_uploads(
            table,
            *bucket,
            prefix,
            start_after.as_ref(),
            *limit,
        )?),
        IndexQuery::Parts {
            bucket,
            key,
            upload,
            after_part_number,
            limit,
        } => IndexResponse::Parts(list_upload_parts(
            table,
            *bucket,
            key,
            *upload,
            *after_part_number,
            *limit,
        )?),
        IndexQuery::IsEmpty { bucket } => IndexResponse::IsEmpty(is_bucket_empty(table, *bucket)?),
        IndexQuery::Stripes {
            after: start_after,
            limit,
        } => IndexResponse::Stripes(rows::list_stripes(table, *start_after, *limit)?),
        IndexQuery::StripesWithOverrides {
            after: start_after,
            limit,
        } => IndexResponse::Stripes(overrides::list_stripes_with_overrides(
            table,
            *start_after,
            *limit,
        )?),
        IndexQuery::StripesMatching {
            selectors,
            after: start_after,
            limit,
        } => IndexResponse::StripesMatching(secondary_index::list_matching_stripes(
            table,
            selectors,
            *start_after,
            *limit,
        )?),
        IndexQuery::StripeIds {
            placement_groups,
            after: start_after,
            up_to,
            limit,
        } => IndexResponse::StripeIds(secondary_index::stripes_in_placement_groups(
            table,
            placement_groups,
            (*start_after, *up_to),
            *limit,
        )?),
        IndexQuery::PendingRelease => {
            IndexResponse::PendingRelease(release::oldest_pending_release(table)?)
        }
        IndexQuery::StripeStates { stripes } => {
            IndexResponse::StripeStates(outcome::stripe_states(table, stripes)?)
        }
        IndexQuery::Version {
            bucket,
            key,
            version: version_ref,
            range,
            part_position,
        } => IndexResponse::Object(query_version(
            table,
            (*bucket, key),
            *version_ref,
            *range,
            *part_position,
        )?),
        IndexQuery::VersionSegments {
            bucket,
            key,
            version_command_id,
            version_id,
            range,
        } => {
            let manifest =
                find_manifest(table, *bucket, key, *version_command_id, Some(*version_id))?;
            IndexResponse::Segments(
                manifest
                    .map(|manifest| segments_in_range(table, &manifest, *range))
                    .transpose()?,
            )
        }
        IndexQuery::Versions(request) => {
            IndexResponse::Versions(list_versions::list_versions_page(table, request)?)
        }
        IndexQuery::Time => IndexResponse::Time(dates::load_cluster_time_ms(table)?),
        IndexQuery::Events {
            notification_target,
            limit,
        } => IndexResponse::Events(events::list_events(table, notification_target, *limit)?),
        IndexQuery::ObjectParts {
            bucket,
            key,
            version_command_id,
            version_id,
            after_part_number,
            limit,
        } => {
            let manifest =
                find_manifest(table, *bucket, key, *version_command_id, Some(*version_id))?;
            let parts = manifest
                .map(|manifest| list_object_parts(table, &manifest, *after_part_number, *limit))
                .transpose()?;
            IndexResponse::ObjectParts(parts)
        }
        IndexQuery::Lifecycle => IndexResponse::Lifecycle(lifecycle::load_progress(table)?),
        IndexQuery::Usage { buckets } => {
            IndexResponse::Usage(usage::usage_of_buckets(table, buckets)?)
        }
        IndexQuery::Repackable {
            after: start_after,
            limit,
            bytes_max,
        } => IndexResponse::Repackable(repack::find_candidates(
            table,
            start_after.as_deref(),
            *limit,
            *bytes_max,
        )?),
        IndexQuery::Reclaimable {
            after: start_after,
            limit,
            bytes_max,
        } => IndexResponse::Reclaimable(repack::find_reclaimable(
            table,
            start_after.as_deref(),
            *limit,
            *bytes_max,
        )?),
        IndexQuery::FreedCacheStripes { start } => {
            cache_release::list_freed_stripes(table, *start)?
        }
        IndexQuery::Shapes => IndexResponse::Shapes(shapes::shape_counts_if_complete(table)?),
        IndexQuery::ReplicationBacklogs { after } => {
            IndexResponse::ReplicationBacklogs(replication::list_backlogs(table, *after)?)
        }
        IndexQuery::ReplicationTasks {
            bucket,
            state,
            after,
        } => IndexResponse::ReplicationTasks(replication::list_tasks(
            table,
            *bucket,
            *state,
            after.as_deref(),
        )?),
        IndexQuery::ImportState {
            bucket,
            keys,
            prefixes,
        } => {
            IndexResponse::ImportState(import::query_import_state(table, *bucket, keys, prefixes)?)
        }
        IndexQuery::Chunks {
            version_command_id,
            offset,
            ..
        } => IndexResponse::Chunks(chunks::list(table, *version_command_id, *offset)?),
        IndexQuery::Unmerged { start } => {
            IndexResponse::Unmerged(merge::list_unmerged(table, *start)?)
        }
        IndexQuery::SizeChange { bucket, key, .. } => {
            let view = query_object(table, *bucket, key, None)?;
            IndexResponse::Size(view.map_or(0, |view| view.manifest.size))
        }
        IndexQuery::ImportProgress { bucket } => {
            IndexResponse::ImportProgress(import::load_progress(table, *bucket)?)
        }
    })
}

fn query_object(
    table: &dyn Table,
    bucket_id: BucketId,
    key: &ObjectKey,
    range: Option<(u64, u64)>,
) -> Result<Option<ObjectView>, TableError> {
    let row = VersionRow::get(table, &keys::object(bucket_id, key.as_str()))?;
    row.map(|row| build_object_view(table, row, range))
        .transpose()
}

/// Looks up the current version of each key, in order, with the segments that overlap the key's
/// byte range. Stops when the response is full.
fn query_objects(
    table: &dyn Table,
    bucket_id: BucketId,
    keys_and_ranges: &[(ObjectKey, (u64, u64))],
) -> Result<Vec<Option<ObjectView>>, TableError> {
    let mut views = Vec::new();
    let mut response_bytes = 0_usize;
    let mut cached_stripe_row = None;
    for (key, range) in keys_and_ranges.iter().take(BATCH_ITEMS_MAX) {
        let view = match versions::find_version(table, (bucket_id, key), None)? {
            Some(found_version) => Some(ObjectView {
                segments: collect_segments(
                    table,
                    &found_version.row.manifest,
                    *range,
                    &mut cached_stripe_row,
                )?,
                ..build_object_view(table, found_version.row, None)?
            }),
            None => None,
        };
        if view.is_none() && is_planted(Bug::BatchOmitsMissingKeys) {
            continue;
        }
        response_bytes = response_bytes.saturating_add(encoded_bytes(&view));
        if response_bytes > MESSAGE_BYTES_MAX / 2 {
            break;
        }
        views.push(view);
    }
    Ok(views)
}

/// Returns the current version with the segments of one part. `part_position` counts the object's
/// parts from 1, regardless of the numbers under which they were uploaded.
fn query_object_part(
    table: &dyn Table,
    bucket_id: BucketId,
    key: &ObjectKey,
    part_position: u32,
) -> Result<Option<ObjectView>, TableError> {
    let row = VersionRow::get(table, &keys::object(bucket_id, key.as_str()))?;
    row.map(|row| build_part_view(table, row, part_position))
        .transpose()
}

fn query_version(
    table: &dyn Table,
    bucket_and_key: (BucketId, &ObjectKey),
    version_ref: Option<VersionRef>,
    range: Option<(u64, u64)>,
    part_position: Option<u32>,
) -> Result<Option<ObjectView>, TableError> {
    let version_row = versions::find_version(table, bucket_and_key, version_ref)?
        .map(|found_version| found_version.row);
    let to_view = |row| match part_position {
        None => build_object_view(table, row, range),
        Some(position) => build_part_view(table, row, position),
    };
    version_row.map(to_view).transpose()
}

fn build_object_view(
    table: &dyn Table,
    VersionRow {
        attributes,
        mut manifest,
    }: VersionRow,
    range: Option<(u64, u64)>,
) -> Result<ObjectView, TableError> {
    let segments = range.map_or(Ok(Vec::new()), |range| {
        segments_in_range(table, &manifest, range)
    })?;
    let part_count = match &manifest.body {
        Body::Extents(_) | Body::Chunks | Body::Omitted => None,
        Body::Parts { parts, .. } => Some(parts.len() as u32),
    };
    manifest.body = Body::Omitted;
    Ok(ObjectView {
        manifest,
        part_count,
        segments,
        attributes,
    })
}

fn build_part_view(
    table: &dyn Table,
    row: VersionRow,
    part_position: u32,
) -> Result<ObjectView, TableError> {
    let Body::Parts { upload, parts } = &row.manifest.body else {
        return build_object_view(table, row, Some((0, u64::MAX)));
    };
    let mut part_offset = 0;
    let mut requested_part = None;
    for (position, part_ref) in (1..).zip(parts) {
        if position == part_position {
            requested_part = Some(*part_ref);
            break;
        }
        part_offset += part_ref.bytes;
    }
    let range = requested_part.map(|part| (part_offset, part_offset + part.bytes));
    let body = Body::Parts {
        upload: *upload,
        parts: requested_part.into_iter().collect(),
    };
    let view = build_object_view(table, row, range)?;
    Ok(ObjectView {
        manifest: Manifest {
            body,
            ..view.manifest
        },
        ..view
    })
}

/// Finds a manifest by its `version` field, which is the id of the command that created it. The
/// manifest may belong to the current version or a noncurrent one. It may also belong to an
/// overwritten or deleted version that has not been freed yet.
fn find_manifest(
    table: &dyn Table,
    bucket_id: BucketId,
    key: &ObjectKey,
    manifest_version: CommandId,
    version_id: Option<VersionId>,
) -> Result<Option<Manifest>, TableError> {
    let current_row = VersionRow::get(table, &keys::object(bucket_id, key.as_str()))?;
    let find_noncurrent = || match version_id {
        // A query without a version id comes from a read that started before versioning was enabled
        // on the bucket. Such a read is for the null version.
        None => {
            let null_version =
                versions::find_version(table, (bucket_id, key), Some(VersionRef::Null))?;
            Ok(null_version.map(|found_version| found_version.row))
        }
        Some(id) => VersionRow::get(
            table,
            &keys::noncurrent_version(bucket_id, key.as_str(), id),
        ),
    };
    let is_requested = |row: &VersionRow| row.manifest.version == manifest_version;
    if let Some(row) = current_row
        .filter(is_requested)
        .map_or_else(find_noncurrent, |row| Ok(Some(row)))?
        .filter(is_requested)
    {
        return Ok(Some(row.manifest));
    }
    let replaced_row: Option<ReplacedVersionRow> = rows::get(
        table,
        Space::ReplacedVersions,
        &keys::encode_command_id(manifest_version),
    )?;
    let release_floor = ReleaseQueue::of(bucket_id).floor(table, &GroupHead::load(table)?)?;
    let is_readable = |replaced_row: &ReplacedVersionRow| {
        replaced_row.replaced_at_index > release_floor
            && replaced_row.bucket == bucket_id
            && replaced_row.key == key.as_str()
    };
    Ok(replaced_row
        .filter(is_readable)
        .map(|replaced_row| replaced_row.manifest))
}

fn list_object_parts(
    table: &dyn Table,
    manifest: &Manifest,
    after_part_number: u32,
    limit: u32,
) -> Result<PartPage, TableError> {
    let Body::Parts { upload, parts } = &manifest.body else {
        return Ok(PartPage::default());
    };
    let mut remaining_parts = parts
        .iter()
        .filter(|part| part.number > after_part_number)
        .peekable();
    let mut page = PartPage::default();
    while page.parts.len() < (limit as usize).min(LIST_KEYS_MAX)
        && let Some(part_ref) = remaining_parts.next()
    {
        page.parts.push(Part {
            extents: Vec::new(),
            ..load_part_row(table, *upload, part_ref)?
        });
    }
    page.has_more = remaining_parts.peek().is_some();
    Ok(page)
}

/// Returns the row of a part that a manifest references.
pub(super) fn load_part_row(
    table: &dyn Table,
    upload_id: UploadId,
    part_ref: &PartRef,
) -> Result<Part, TableError> {
    let row: Option<Part> =
        rows::get(table, Space::Parts, &keys::part(upload_id, part_ref.number))?;
    row.filter(|row| row.command_id == part_ref.version)
        .ok_or_else(|| {
            TableError::Corrupt(format!(
                "the metadata record of part {} of multipart upload {upload_id} is missing",
                part_ref.number
            ))
        })
}

/// Returns up to `SEGMENTS_MAX` segments that overlap a byte range of the object.
fn segments_in_range(
    table: &dyn Table,
    manifest: &Manifest,
    range: (u64, u64),
) -> Result<Vec<Segment>, TableError> {
    collect_segments(table, manifest, range, &mut None)
}

/// Like `segments_in_range`, but keeps the most recently read stripe row in `cached_stripe_row`,
/// for reuse by the next call.
fn collect_segments(
    table: &dyn Table,
    manifest: &Manifest,
    range: (u64, u64),
    cached_stripe_row: &mut Option<Arc<StripeRow>>,
) -> Result<Vec<Segment>, TableError> {
    let mut collector = SegmentCollector {
        table,
        cached_stripe_row,
        range,
        offset: 0,
        segments: Vec::new(),
    };
    match &manifest.body {
        Body::Omitted => return Err(super::omitted_body()),
        Body::Chunks => {
            let range = (range.0, range.1.min(manifest.size));
            for row in chunks::load(table, manifest.version, range, SEGMENTS_MAX)? {
                collector.offset = row.chunk.offset;
                collector.add_extents(&row.extents)?;
            }
        }
        Body::Extents(extents) => collector.add_extents(extents)?,
        Body::Parts { upload, parts } => {
            for part_ref in parts {
                if collector.is_done() {
                    break;
                }
                if collector.offset + part_ref.bytes <= range.0 {
                    collector.offset += part_ref.bytes;
                    continue;
                }
                collector.add_extents(&load_part_row(table, *upload, part_ref)?.extents)?;
            }
        }
    }
    Ok(collector.segments)
}

struct SegmentCollector<'a> {
    table: &'a dyn Table,
    cached_stripe_row: &'a mut Option<Arc<StripeRow>>,
    range: (u64, u64),
    /// Object offset of the next extent.
    offset: u64,
    segments: Vec<Segment>,
}

impl SegmentCollector<'_> {
    fn is_done(&self) -> bool {
        self.offset >= self.range.1 || self.segments.len() == SEGMENTS_MAX
    }

    fn add_extents(&mut self, extents: &[Extent]) -> Result<(), TableError> {
        for extent in extents {
            if self.is_done() {
                break;
            }
            let extent_end = self.offset + u64::from(extent.bytes);
            if extent_end > self.range.0 {
                let stripe_row = self.load_stripe_row(extent.stripe)?;
                self.segments.push(Segment {
                    object_offset: self.offset,
                    extent: *extent,
                    stripe_row,
                });
            }
            self.offset = extent_end;
        }
        Ok(())
    }

    fn load_stripe_row(&mut self, stripe_id: StripeId) -> Result<Arc<StripeRow>, TableError> {
        if let Some(row) = self
            .cached_stripe_row
            .as_ref()
            .filter(|row| row.id == stripe_id)
        {
            return Ok(Arc::clone(row));
        }
        let row: Option<StripeRow> = rows::get(self.table, Space::Stripes, &stripe_id.to_bytes())?;
        let row = row.ok_or_else(|| {
            TableError::Corrupt(format!(
                "the metadata record of stripe {stripe_id} is missing"
            ))
        })?;
        Ok(Arc::clone(self.cached_stripe_row.insert(Arc::new(row))))
    }
}

fn list_uploads(
    table: &dyn Table,
    bucket_id: BucketId,
    prefix: &str,
    start_after: Option<&(String, Option<UploadId>)>,
    limit: u32,
) -> Result<Vec<UploadView>, TableError> {
    let row_key_prefix = keys::uploads_of_prefix(upload_tag::OPEN, bucket_id, prefix);
    let start_key = match start_after {
        None => row_key_prefix.clone(),
        Some((key, None)) => {
            keys::prefix_end(keys::uploads_of_key(upload_tag::OPEN, bucket_id, key))
        }
        Some((key, Some(upload_id))) => {
            let mut start_key = keys::upload(upload_tag::OPEN, bucket_id, key, *upload_id);
            start_key.push(0);
            start_key
        }
    };
    let limit = (limit as usize).min(LIST_KEYS_MAX);
    let mut upload_views = Vec::new();
    let owned_key_slots = slots::ownership_filter(table)?;
    rows::scan_prefix(
        table,
        Space::Uploads,
        &row_key_prefix,
        &row_key_prefix.clone().max(start_key),
        &mut |row_key, value| {
            if owned_key_slots
                .as_ref()
                .is_some_and(|key_slot_map| !key_slot_map.owns_upload_row(row_key))
            {
                return Ok(ScanControl::Continue);
            }
            if upload_views.len() == limit {
                return Ok(ScanControl::Stop);
            }
            let mut view = decode_upload_view(row_key, value)?;
            // Drop the headers that listings do not show: with them, a page could exceed the
            // maximum message size.
            view.headers.0.retain(|(name, value)| {
                name == STORAGE_CLASS_HEADER
                    || (name == ACL_HEADER && value.len() <= LISTED_ACL_BYTES_MAX)
            });
            upload_views.push(view);
            Ok(ScanControl::Continue)
        },
    )?;
    Ok(upload_views)
}

fn decode_upload_view(upload_row_key: &[u8], encoded_row: &[u8]) -> Result<UploadView, TableError> {
    let (object_key, upload) = keys::parse_upload(upload_row_key)
        .ok_or_else(|| TableError::Corrupt("invalid row key in the uploads table".into()))?;
    let UploadRow {
        created_ms,
        checksum,
        headers,
    } = rows::decode(encoded_row)?;
    Ok(UploadView {
        key: object_key,
        upload,
        created_ms,
        checksum,
        headers,
    })
}

fn list_upload_parts(
    table: &dyn Table,
    bucket_id: BucketId,
    key: &ObjectKey,
    upload_id: UploadId,
    after_part_number: u32,
    limit: u32,
) -> Result<Option<UploadPartsPage>, TableError> {
    let row_key = keys::upload(upload_tag::OPEN, bucket_id, key.as_str(), upload_id);
    let Some(encoded_upload_row) = table.get(Space::Uploads, &row_key)? else {
        return Ok(None);
    };
    let limit = limit.min(PARTS_MAX) as usize;
    let mut parts = Vec::new();
    let mut has_more = false;
    let start_key = keys::part(upload_id, after_part_number.saturating_add(1));
    rows::scan_prefix(
        table,
        Space::Parts,
        &keys::encode_command_id(upload_id.0),
        &start_key,
        &mut |_, value| {
            if parts.len() == limit {
                has_more = limit > 0;
                return Ok(ScanControl::Stop);
            }
            parts.push(Part {
                extents: Vec::new(),
                ..rows::decode(value)?
            });
            Ok(ScanControl::Continue)
        },
    )?;
    Ok(Some(UploadPartsPage {
        upload: decode_upload_view(&row_key, &encoded_upload_row)?,
        parts,
        has_more,
    }))
}

fn is_bucket_empty(table: &dyn Table, bucket_id: BucketId) -> Result<bool, TableError> {
    let mut is_empty = true;
    let owned_key_slots = slots::ownership_filter(table)?;
    let object_prefix = keys::object(bucket_id, "");
    let noncurrent_prefix = keys::noncurrent_of_prefix(bucket_id, "");
    let upload_prefix = keys::uploads_of_prefix(upload_tag::OPEN, bucket_id, "");
    for (space, prefix) in [
        (Space::Objects, object_prefix),
        (Space::Objects, noncurrent_prefix),
        (Space::Uploads, upload_prefix),
    ] {
        rows::scan_prefix(table, space, &prefix, &prefix, &mut |row_key, _| {
            let is_owned = |key_slot_map: &slots::KeySlotMap| match space {
                Space::Uploads => key_slot_map.owns_upload_row(row_key),
                _ => key_slot_map.owns_object_row(row_key),
            };
            is_empty &= !owned_key_slots.as_ref().is_none_or(is_owned);
            Ok(if is_empty {
                ScanControl::Continue
            } else {
                ScanControl::Stop
            })
        })?;
    }
    Ok(is_empty)
}
