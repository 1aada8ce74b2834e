//! Multipart uploads. Parts are committed as they arrive, and CompleteMultipartUpload atomically
//! turns an ordered list of parts into the object.
//!
//! After completion, the parts stay in their own table. The object's manifest, which lists where
//! its data is, references them. Each reference holds the part's number and its `version`, which is
//! the id of the command that stored the part.
//!
//! A row for the completed upload is kept until the object has been deleted and its data freed. A
//! client that retries the completion after a lost response therefore gets the original reply, even
//! under a new command id.

use super::insertion::VersionInsertion;
use super::object::CurrentObject;
use super::release::queue_data_release;
use super::usage::{self, UsageRow};
use super::{ObjectGroupTxn, check_bucket_and_key, malformed, reject, stripes};
use crate::state::keys::{self, upload_tag};
use crate::state::rows::{
    self, CompletedUploadRow, CompletedVersionRow, LeaseRow, PartHead, ReleaseItem, UploadRow,
};
use crate::table::{ScanControl, Space, TableError};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::index::{
    IndexRejection, IndexReply, IndexSuccess, Part, Precondition, Usage,
};
use tenfour_types::limits::{PART_BYTES_MIN, PARTS_MAX};
use tenfour_types::{
    Body, BucketId, CommandId, Extent, Manifest, ObjectKey, PartRef, StripeRow, UploadId,
    VersionId, invariant,
};

pub(super) fn create(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: (BucketId, &ObjectKey),
    upload_row: &UploadRow,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    rows::put(
        txn.table,
        Space::Uploads,
        open_upload_key(bucket_and_key, UploadId(command_id)),
        upload_row,
    )?;
    Ok(Ok(IndexSuccess::Done))
}

/// Stores a part, replacing any earlier part with the same number.
pub(super) fn put_part(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key: (BucketId, &ObjectKey),
    upload_id: UploadId,
    part: &Part,
    stripes: &[StripeRow],
) -> Result<IndexReply, TableError> {
    if part.command_id != command_id || !(1..=PARTS_MAX).contains(&part.number) {
        return Ok(Err(malformed(
            "the part number is out of range, or the part's version is not the id of the command that stores it",
        )));
    }
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    reject!(check_upload_exists(txn, bucket_and_key, upload_id)?);
    let validated_stripes = reject!(stripes::validate_stripes(
        txn,
        command_id,
        lease_row,
        part.size,
        &part.extents,
        stripes
    )?);

    let part_row_key = keys::part(upload_id, part.number);
    let old_part: Option<Part> = rows::get(txn.table, Space::Parts, &part_row_key)?;
    let usage_before = Usage::of_parts(old_part.as_ref().map_or(0, |old_part| old_part.size));
    reject!(usage::check_quota(
        txn.table,
        bucket_and_key.0,
        usage_before,
        Usage::of_parts(part.size)
    )?);
    validated_stripes.write(txn.table)?;
    let upload_row_key = open_upload_key(bucket_and_key, upload_id);
    usage::record_change(
        txn.table,
        bucket_and_key.0,
        UsageRow::Upload(&upload_row_key),
        usage_before,
        Usage::of_parts(part.size),
    )?;
    rows::put(txn.table, Space::Parts, part_row_key, part)?;
    if let Some(old_part) = old_part {
        queue_data_release(
            txn,
            bucket_and_key.0,
            command_id,
            0,
            ReleaseItem::Extents(old_part.extents),
        )?;
    }
    Ok(Ok(IndexSuccess::Done))
}

/// Turns the upload's parts into the object. `insertion` is `None` for an unversioned write.
#[allow(clippy::too_many_arguments)] // The command's fields, plus the transaction.
pub(super) fn complete(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: (BucketId, &ObjectKey),
    upload_id: UploadId,
    precondition: &Precondition,
    manifest: &Manifest,
    insertion: Option<VersionInsertion<'_>>,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let completed_row_key = keys::upload(
        upload_tag::COMPLETED,
        bucket_and_key.0,
        bucket_and_key.1.as_str(),
        upload_id,
    );
    if let Some(encoded_row) = txn.table.get(Space::Uploads, &completed_row_key)? {
        let CompletedUploadRow {
            manifest_version: version_command_id,
            etag,
        } = rows::decode_leading_fields(&encoded_row)?;
        let version_id = rows::decode(&encoded_row).map_or(
            VersionId::default(),
            |CompletedVersionRow { version_id, .. }| version_id,
        );
        return Ok(Ok(match insertion {
            None => IndexSuccess::Completed {
                version_command_id,
                etag,
            },
            Some(_) => IndexSuccess::CompletedVersion {
                version_command_id,
                etag,
                version_id,
            },
        }));
    }
    reject!(check_upload_exists(txn, bucket_and_key, upload_id)?);
    let parts = match &manifest.body {
        Body::Parts {
            upload: manifest_upload_id,
            parts,
        } if *manifest_upload_id == upload_id
            && manifest.version == command_id
            && !parts.is_empty() =>
        {
            parts
        }
        _ => {
            return Ok(Err(malformed(
                "a completed object must consist of its upload's parts, and its version must be \
                 the command id",
            )));
        }
    };
    let (unlisted_part_numbers, all_parts_bytes) =
        reject!(validate_listed_parts(txn, upload_id, manifest.size, parts)?);
    let current_object = CurrentObject::load(txn.table, bucket_and_key)?;
    reject!(current_object.check_precondition(precondition));

    invariant!(
        manifest.size <= all_parts_bytes,
        "a completed object must not be larger than its upload's parts"
    );
    let completed_row = CompletedUploadRow {
        manifest_version: command_id,
        etag: manifest.etag,
    };
    let parts_usage = Usage::of_parts(all_parts_bytes);
    let object_usage = Usage::of_object(manifest.size);
    let success = match insertion {
        None => {
            reject!(current_object.check_replaceable(txn)?);
            reject!(usage::check_quota(
                txn.table,
                bucket_and_key.0,
                current_object.usage().saturating_add(parts_usage),
                object_usage
            )?);
            current_object.replace_or_delete(txn, command_id, bucket_and_key, Some(manifest))?;
            rows::put(txn.table, Space::Uploads, completed_row_key, &completed_row)?;
            IndexSuccess::Completed {
                version_command_id: command_id,
                etag: manifest.etag,
            }
        }
        Some(insertion) => {
            let checked_insertion = reject!(insertion.check(txn, bucket_and_key)?);
            reject!(usage::check_quota(
                txn.table,
                bucket_and_key.0,
                checked_insertion
                    .replaced_usage()
                    .saturating_add(parts_usage),
                object_usage
            )?);
            let version_id = checked_insertion.apply(txn, command_id, bucket_and_key, manifest)?;
            let row = CompletedVersionRow {
                completed_upload: completed_row,
                version_id,
            };
            rows::put(txn.table, Space::Uploads, completed_row_key, &row)?;
            IndexSuccess::CompletedVersion {
                version_command_id: command_id,
                etag: manifest.etag,
                version_id,
            }
        }
    };
    let upload_row_key = open_upload_key(bucket_and_key, upload_id);
    usage::record_change(
        txn.table,
        bucket_and_key.0,
        UsageRow::Upload(&upload_row_key),
        parts_usage,
        Usage::default(),
    )?;
    txn.table.remove(Space::Uploads, &upload_row_key);
    if !unlisted_part_numbers.is_empty() {
        queue_data_release(
            txn,
            bucket_and_key.0,
            command_id,
            1,
            ReleaseItem::Parts {
                upload_id,
                part_numbers: unlisted_part_numbers,
            },
        )?;
    }
    Ok(Ok(success))
}

/// Removes an upload that consists of exactly `parts`, and returns their extents. The caller takes
/// over their references to stripes.
pub(super) fn take_parts(
    txn: &mut ObjectGroupTxn<'_>,
    bucket_and_key: (BucketId, &ObjectKey),
    upload_id: UploadId,
    parts: &[PartRef],
) -> Result<Result<Vec<Vec<Extent>>, IndexRejection>, TableError> {
    reject!(check_upload_exists(txn, bucket_and_key, upload_id)?);
    let size = parts
        .iter()
        .fold(0_u64, |size, part| size.saturating_add(part.bytes));
    let (unlisted_part_numbers, _) = reject!(validate_listed_parts(txn, upload_id, size, parts)?);
    if let Some(part_number) = unlisted_part_numbers.first() {
        return Ok(Err(IndexRejection::InvalidPart(*part_number)));
    }
    let upload_row_key = open_upload_key(bucket_and_key, upload_id);
    let usage_row = UsageRow::Upload(&upload_row_key);
    usage::record_change(
        txn.table,
        bucket_and_key.0,
        usage_row,
        Usage::of_parts(size),
        Usage::default(),
    )?;
    txn.table.remove(Space::Uploads, &upload_row_key);
    let mut extents_by_part = Vec::new();
    for part_ref in parts {
        extents_by_part.push(super::query::load_part_row(txn.table, upload_id, part_ref)?.extents);
        txn.table
            .remove(Space::Parts, &keys::part(upload_id, part_ref.number));
    }
    Ok(Ok(extents_by_part))
}

/// Aborts the upload and queues its parts to be freed.
pub(super) fn abort(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: (BucketId, &ObjectKey),
    upload_id: UploadId,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    reject!(check_upload_exists(txn, bucket_and_key, upload_id)?);
    remove_upload(txn, command_id, bucket_and_key, upload_id)?;
    Ok(Ok(IndexSuccess::Done))
}

pub(super) fn remove_upload(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    bucket_and_key: (BucketId, &ObjectKey),
    upload_id: UploadId,
) -> Result<(), TableError> {
    let upload_row_key = open_upload_key(bucket_and_key, upload_id);
    let (parts_bytes, _) = usage::parts_size_and_count(txn.table, upload_id)?;
    let parts_usage = Usage::of_parts(parts_bytes);
    usage::record_change(
        txn.table,
        bucket_and_key.0,
        UsageRow::Upload(&upload_row_key),
        parts_usage,
        Usage::default(),
    )?;
    txn.table.remove(Space::Uploads, &upload_row_key);
    queue_data_release(
        txn,
        bucket_and_key.0,
        command_id,
        0,
        ReleaseItem::Upload(upload_id),
    )
}

fn open_upload_key((bucket_id, key): (BucketId, &ObjectKey), upload_id: UploadId) -> Vec<u8> {
    keys::upload(upload_tag::OPEN, bucket_id, key.as_str(), upload_id)
}

fn check_upload_exists(
    txn: &ObjectGroupTxn<'_>,
    bucket_and_key: (BucketId, &ObjectKey),
    upload_id: UploadId,
) -> Result<Result<(), IndexRejection>, TableError> {
    let encoded_upload_row = txn
        .table
        .get(Space::Uploads, &open_upload_key(bucket_and_key, upload_id))?;
    Ok(if encoded_upload_row.is_some() {
        Ok(())
    } else {
        Err(IndexRejection::NoSuchUpload)
    })
}

/// Validates the parts that the client listed. Returns the numbers of the uploaded parts that were
/// not listed, and the total size of all uploaded parts.
fn validate_listed_parts(
    txn: &ObjectGroupTxn<'_>,
    upload_id: UploadId,
    object_size: u64,
    listed_parts: &[PartRef],
) -> Result<Result<(Vec<u32>, u64), IndexRejection>, TableError> {
    if !listed_parts.is_sorted_by(|previous, next| previous.number < next.number) {
        return Ok(Err(IndexRejection::InvalidPartOrder));
    }
    let mut stored_parts: BTreeMap<u32, PartHead> = BTreeMap::new();
    let prefix = keys::encode_command_id(upload_id.0);
    rows::scan_prefix(
        txn.table,
        Space::Parts,
        &prefix,
        &prefix,
        &mut |_, value| {
            let part_head: PartHead = rows::decode_leading_fields(value)?;
            stored_parts.insert(part_head.part_number, part_head);
            Ok(ScanControl::Continue)
        },
    )?;
    let all_parts_bytes = stored_parts
        .values()
        .fold(0u64, |sum, part_head| sum.saturating_add(part_head.size));
    let mut listed_bytes = 0u64;
    for (index, part_ref) in listed_parts.iter().enumerate() {
        match stored_parts.remove(&part_ref.number) {
            Some(part_head)
                if part_head.version == part_ref.version && part_head.size == part_ref.bytes => {}
            _ => return Ok(Err(IndexRejection::InvalidPart(part_ref.number))),
        }
        if index + 1 < listed_parts.len() && part_ref.bytes < PART_BYTES_MIN {
            return Ok(Err(IndexRejection::PartTooSmall(part_ref.number)));
        }
        listed_bytes = listed_bytes.saturating_add(part_ref.bytes);
    }
    if listed_bytes != object_size {
        return Ok(Err(malformed(
            "the sizes of the listed parts do not add up to the object size",
        )));
    }
    Ok(Ok((stored_parts.into_keys().collect(), all_parts_bytes)))
}
