//! Multipart uploads. Parts are committed as they arrive, and Complete atomically turns an ordered
//! list of parts into the object.
//!
//! Parts stay in their own table after Complete: the object's manifest references them by number
//! and version. A completed upload is remembered until its object is released, so a repeated
//! Complete gets the original reply, even under a new command id (as when a client retries after a
//! lost response).

use super::object::CurrentObject;
use super::release::queue_release;
use super::usage::{self, UsageRow};
use super::{IndexTxn, check_bucket_and_key, malformed, reject, stripes, versions};
use crate::state::keys::{self, upload_tag};
use crate::state::rows::{
    self, CompletedRow, CompletedVersionRow, LeaseRow, PartHead, ReleaseItem, UploadRow,
};
use crate::table::{ScanControl, Space, TableError};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{
    IndexDone, IndexRejection, IndexReply, NewVersion, Part, Precondition, Usage,
};
use tenfour_types::limits::{PART_BYTES_MIN, PARTS_MAX};
use tenfour_types::{
    Body, BucketId, CommandId, Manifest, ObjectKey, PartRef, StripeRow, UploadId, VersionId,
};

pub(super) fn create(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    object: (BucketId, &ObjectKey),
    row: &UploadRow,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(group, object)?);
    rows::put(
        group.table,
        Space::Uploads,
        open_upload_key(object, UploadId(id)),
        row,
    )?;
    Ok(Ok(IndexDone::Done))
}

/// Stores a part, replacing any earlier part with the same number.
pub(super) fn put_part(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    lease: &LeaseRow,
    object: (BucketId, &ObjectKey),
    upload: UploadId,
    part: &Part,
    stripes: &[StripeRow],
) -> Result<IndexReply, TableError> {
    if part.version != id || !(1..=PARTS_MAX).contains(&part.number) {
        return Ok(Err(malformed(
            "invalid part number, or the part's version is not the command id",
        )));
    }
    reject!(check_bucket_and_key(group, object)?);
    reject!(check_upload_exists(group, object, upload)?);
    let validated_stripes = reject!(stripes::check(
        group,
        id,
        lease,
        part.size,
        &part.extents,
        stripes
    )?);

    let key = keys::part(upload, part.number);
    let old_part: Option<Part> = rows::get(group.table, Space::Parts, &key)?;
    let usage_before = Usage::parts(old_part.as_ref().map_or(0, |old_part| old_part.size));
    reject!(usage::check_quota(
        group.table,
        object.0,
        usage_before,
        Usage::parts(part.size)
    )?);
    validated_stripes.write(group.table)?;
    let upload_key = open_upload_key(object, upload);
    usage::record_change(
        group.table,
        object.0,
        UsageRow::Upload(&upload_key),
        usage_before,
        Usage::parts(part.size),
    )?;
    rows::put(group.table, Space::Parts, key, part)?;
    if let Some(old_part) = old_part {
        queue_release(group, id, 0, ReleaseItem::Extents(old_part.extents))?;
    }
    Ok(Ok(IndexDone::Done))
}

/// Turns the upload's parts into the object. `new_version` holds the versioning details, if any.
#[allow(clippy::too_many_arguments)] // The command's fields, plus the transaction.
pub(super) fn complete(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    bucket_and_key: (BucketId, &ObjectKey),
    upload: UploadId,
    precondition: &Precondition,
    manifest: &Manifest,
    new_version: Option<&NewVersion>,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(group, bucket_and_key)?);
    let completed_key = keys::upload(
        upload_tag::COMPLETED,
        bucket_and_key.0,
        bucket_and_key.1.as_str(),
        upload,
    );
    if let Some(row) = group.table.get(Space::Uploads, &completed_key)? {
        let CompletedRow { version, etag } = rows::decode_head(&row)?;
        let id =
            rows::decode(&row).map_or(VersionId::default(), |CompletedVersionRow { id, .. }| id);
        return Ok(Ok(match new_version {
            None => IndexDone::Completed { version, etag },
            Some(_) => IndexDone::CompletedVersion { version, etag, id },
        }));
    }
    reject!(check_upload_exists(group, bucket_and_key, upload)?);
    let parts = match &manifest.body {
        Body::Parts {
            upload: body_upload,
            parts,
        } if *body_upload == upload && manifest.version == id && !parts.is_empty() => parts,
        _ => {
            return Ok(Err(malformed(
                "a completed object must consist of its upload's parts, and its version must be \
                 the command id",
            )));
        }
    };
    let (unlisted_parts, all_parts_bytes) =
        reject!(check_parts(group, upload, manifest.size, parts)?);
    let current = CurrentObject::load(group.table, bucket_and_key)?;
    reject!(current.check_precondition(precondition));

    let completed_row = CompletedRow {
        version: id,
        etag: manifest.etag,
    };
    let (parts_usage, object_usage) = (Usage::parts(all_parts_bytes), Usage::object(manifest.size));
    let result = match new_version {
        None => {
            reject!(current.check_replaceable(group)?);
            reject!(usage::check_quota(
                group.table,
                bucket_and_key.0,
                current.usage().saturating_add(parts_usage),
                object_usage
            )?);
            current.replace(group, id, bucket_and_key, Some(manifest))?;
            rows::put(group.table, Space::Uploads, completed_key, &completed_row)?;
            IndexDone::Completed {
                version: id,
                etag: manifest.etag,
            }
        }
        Some(new_version) => {
            let prior_versions = reject!(versions::prior_versions(
                group,
                bucket_and_key,
                new_version.versioning
            )?);
            reject!(usage::check_quota(
                group.table,
                bucket_and_key.0,
                prior_versions.replaced_usage().saturating_add(parts_usage),
                object_usage
            )?);
            let version = versions::add_object(
                group,
                id,
                bucket_and_key,
                prior_versions,
                new_version,
                manifest,
            )?;
            let row = CompletedVersionRow {
                completed: completed_row,
                id: version,
            };
            rows::put(group.table, Space::Uploads, completed_key, &row)?;
            IndexDone::CompletedVersion {
                version: id,
                etag: manifest.etag,
                id: version,
            }
        }
    };
    let upload_key = open_upload_key(bucket_and_key, upload);
    usage::record_change(
        group.table,
        bucket_and_key.0,
        UsageRow::Upload(&upload_key),
        parts_usage,
        Usage::default(),
    )?;
    group.table.remove(Space::Uploads, &upload_key);
    if !unlisted_parts.is_empty() {
        queue_release(
            group,
            id,
            1,
            ReleaseItem::Parts {
                upload,
                numbers: unlisted_parts,
            },
        )?;
    }
    Ok(Ok(result))
}

/// Aborts the upload and queues its parts for release.
pub(super) fn abort(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    object: (BucketId, &ObjectKey),
    upload: UploadId,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(group, object)?);
    reject!(check_upload_exists(group, object, upload)?);
    let (upload_key, (bytes, _)) = (
        open_upload_key(object, upload),
        usage::parts_size_and_count(group.table, upload)?,
    );
    let parts_usage = Usage::parts(bytes);
    usage::record_change(
        group.table,
        object.0,
        UsageRow::Upload(&upload_key),
        parts_usage,
        Usage::default(),
    )?;
    group.table.remove(Space::Uploads, &upload_key);
    queue_release(group, id, 0, ReleaseItem::Upload(upload))?;
    Ok(Ok(IndexDone::Done))
}

fn open_upload_key((bucket, key): (BucketId, &ObjectKey), upload: UploadId) -> Vec<u8> {
    keys::upload(upload_tag::OPEN, bucket, key.as_str(), upload)
}

fn check_upload_exists(
    group: &IndexTxn<'_>,
    object: (BucketId, &ObjectKey),
    upload: UploadId,
) -> Result<Result<(), IndexRejection>, TableError> {
    let upload_row = group
        .table
        .get(Space::Uploads, &open_upload_key(object, upload))?;
    Ok(if upload_row.is_some() {
        Ok(())
    } else {
        Err(IndexRejection::NoSuchUpload)
    })
}

/// Validates the listed parts. Returns the numbers of the upload's unlisted parts, and the total
/// size of all its parts.
fn check_parts(
    group: &IndexTxn<'_>,
    upload: UploadId,
    size: u64,
    listed_parts: &[PartRef],
) -> Result<Result<(Vec<u32>, u64), IndexRejection>, TableError> {
    if !listed_parts.is_sorted_by(|previous, next| previous.number < next.number) {
        return Ok(Err(IndexRejection::InvalidPartOrder));
    }
    let mut stored_parts: BTreeMap<u32, PartHead> = BTreeMap::new();
    let prefix = keys::command(upload.0);
    rows::scan_prefix(
        group.table,
        Space::Parts,
        &prefix,
        &prefix,
        &mut |_, value| {
            let head: PartHead = rows::decode_head(value)?;
            stored_parts.insert(head.number, head);
            Ok(ScanControl::Continue)
        },
    )?;
    let all_parts_bytes = stored_parts.values().fold(0u64, |all_parts_bytes, head| {
        all_parts_bytes.saturating_add(head.size)
    });
    let mut listed_bytes = 0u64;
    for (index, part) in listed_parts.iter().enumerate() {
        match stored_parts.remove(&part.number) {
            Some(head) if head.version == part.version && head.size == part.bytes => {}
            _ => return Ok(Err(IndexRejection::InvalidPart(part.number))),
        }
        if index + 1 < listed_parts.len() && part.bytes < PART_BYTES_MIN {
            return Ok(Err(IndexRejection::PartTooSmall(part.number)));
        }
        listed_bytes = listed_bytes.saturating_add(part.bytes);
    }
    if listed_bytes != size {
        return Ok(Err(malformed(
            "the part sizes do not add up to the object size",
        )));
    }
    Ok(Ok((stored_parts.into_keys().collect(), all_parts_bytes)))
}
