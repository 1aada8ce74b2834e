//! Switches a plaintext object version to an encrypted copy of its data. The S3 version id does not
//! change.
//!
//! An object's manifest lists where its data is stored. The manifest's `version` field is an
//! internal id, unrelated to the S3 version id, and readers use it to look up the data. Encryption
//! gives the manifest a new `version`, so a reader that opened the plaintext is never directed to
//! ciphertext. The old manifest is queued for garbage collection, as in an overwrite.
//!
//! In contrast, repacking moves an object's data but keeps the manifest's `version`.

use super::query::load_part_row;
use super::versions::{self, FoundVersion};
use super::{ObjectGroupTxn, check_bucket_and_key, chunks, malformed, multipart, reject, stripes};
use crate::state::keys;
use crate::state::rows::{self, LeaseRow};
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::index::{
    EncryptedCopy, IndexRejection, IndexReply, IndexSuccess, Part,
};
use tenfour_types::{Body, BucketId, CommandId, Extent, ObjectKey, PartRef, UploadId, VersionRef};

pub(super) fn switch_to_encrypted_copy(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key: (BucketId, &ObjectKey),
    version_ref: VersionRef,
    encrypted_copy: &EncryptedCopy,
    staged_parts: Option<(UploadId, &[PartRef])>,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let is_plaintext_source = |FoundVersion { row, .. }: &FoundVersion| {
        row.manifest.version == encrypted_copy.source_manifest_version
            && !row.attributes.is_marker
            && row.attributes.encryption.is_none()
    };
    let Some(source_version) =
        versions::find_version(txn.table, bucket_and_key, Some(version_ref))?
            .filter(is_plaintext_source)
    else {
        return Ok(Err(IndexRejection::PreconditionFailed));
    };
    let FoundVersion {
        row: old_row,
        is_current,
    } = source_version;
    // Everything that can be rejected is checked before the first change.
    let is_chunked = old_row.manifest.body == Body::Chunks;
    let copied_bytes = match staged_parts {
        Some((_, parts)) => parts
            .iter()
            .map(|part| part.bytes)
            .fold(0, u64::saturating_add),
        None => encrypted_copy
            .extents
            .iter()
            .map(|extent| u64::from(extent.bytes))
            .sum(),
    };
    if is_chunked && copied_bytes != old_row.manifest.size {
        return Ok(Err(IndexRejection::ObjectGrew));
    }
    let mut validated_stripes = None;
    let extents_by_part = match (&old_row.manifest.body, staged_parts) {
        (body, Some((upload, staged_parts))) if is_chunked || has_parts(body, staged_parts) => {
            reject!(multipart::take_parts(
                txn,
                bucket_and_key,
                upload,
                staged_parts
            )?)
        }
        (_, Some(_)) => {
            return Ok(Err(malformed(
                "the encrypted copy has other parts than the object",
            )));
        }
        (body, None) => {
            validated_stripes = Some(reject!(stripes::validate_stripes(
                txn,
                command_id,
                lease_row,
                old_row.manifest.size,
                &encrypted_copy.extents,
                &encrypted_copy.stripes
            )?));
            match body {
                Body::Extents(_) | Body::Chunks => Vec::new(),
                Body::Omitted => return Err(super::omitted_body()),
                Body::Parts { parts, .. } => {
                    reject!(group_extents_by_part(&encrypted_copy.extents, parts))
                }
            }
        }
    };

    let mut new_row = old_row.clone();
    new_row.attributes.encryption = Some(Box::new(encrypted_copy.encryption.clone()));
    new_row.manifest.version = command_id;
    match &mut new_row.manifest.body {
        Body::Chunks if staged_parts.is_some() => {
            let mut offset = 0;
            for extents in extents_by_part {
                offset = chunks::put(txn.table, command_id, offset, extents, None)?.end();
            }
        }
        Body::Extents(_) | Body::Chunks | Body::Omitted => {
            new_row.manifest.body = Body::Extents(encrypted_copy.extents.clone());
        }
        // The old part rows are deleted with the old manifest, so store the new part rows under a
        // new upload id.
        Body::Parts { upload, parts } => {
            for (part_ref, extents) in parts.iter().zip(extents_by_part) {
                let part = Part {
                    extents,
                    ..load_part_row(txn.table, *upload, part_ref)?
                };
                rows::put(
                    txn.table,
                    Space::Parts,
                    keys::part(UploadId(command_id), part.number),
                    &part,
                )?;
            }
            *upload = UploadId(command_id);
        }
    }
    if let Some(validated_stripes) = validated_stripes {
        validated_stripes.write(txn.table)?;
    }
    chunks::copy_writers(txn.table, old_row.manifest.version, command_id)?;
    new_row.put(txn.table, new_row.row_key(bucket_and_key, is_current))?;
    versions::queue_version_release(txn, command_id, bucket_and_key, old_row)?;
    Ok(Ok(IndexSuccess::Done))
}

fn has_parts(body: &Body, expected_parts: &[PartRef]) -> bool {
    let Body::Parts { parts, .. } = body else {
        return false;
    };
    let number_and_size = |part: &PartRef| (part.number, part.bytes);
    parts
        .iter()
        .map(number_and_size)
        .eq(expected_parts.iter().map(number_and_size))
}

fn group_extents_by_part(
    extents: &[Extent],
    parts: &[PartRef],
) -> Result<Vec<Vec<Extent>>, IndexRejection> {
    let mut remaining_extents = extents.iter();
    let take_part_extents = |part_ref: &PartRef| {
        let mut part_extents = Vec::new();
        let mut remaining_bytes = part_ref.bytes;
        while remaining_bytes > 0 {
            let extent = remaining_extents.next()?;
            remaining_bytes = remaining_bytes.checked_sub(extent.bytes.into())?;
            part_extents.push(*extent);
        }
        Some(part_extents)
    };
    parts
        .iter()
        .map(take_part_extents)
        .collect::<Option<_>>()
        .ok_or_else(|| malformed("an extent of the encrypted copy spans two parts"))
}
