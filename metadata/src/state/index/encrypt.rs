//! Switches a plaintext version to an encrypted copy of its data.
//!
//! Unlike repacking, this gives the manifest a new `version` and retires the old manifest, as an
//! overwrite does. Readers look up segments by that field, and a reader that opened the plaintext
//! must never be directed to ciphertext. Clients do not see the field.

use super::query::part_row;
use super::versions::{self, FoundVersion};
use super::{IndexTxn, check_bucket_and_key, malformed, reject, stripes};
use crate::state::keys;
use crate::state::rows::{self, LeaseRow};
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::index::{
    EncryptedCopy, IndexDone, IndexRejection, IndexReply, Part,
};
use tenfour_types::{Body, BucketId, CommandId, Extent, ObjectKey, PartRef, UploadId, VersionRef};

pub(super) fn encrypt(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    lease: &LeaseRow,
    object: (BucketId, &ObjectKey),
    version: VersionRef,
    copy: &EncryptedCopy,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(group, object)?);
    let is_source = |FoundVersion { row, .. }: &FoundVersion| {
        row.manifest.version == copy.source
            && !row.attributes.is_marker
            && row.attributes.encryption.is_none()
    };
    let Some(source_version) =
        versions::find(group.table, object, Some(version))?.filter(is_source)
    else {
        return Ok(Err(IndexRejection::PreconditionFailed));
    };
    let FoundVersion {
        row: old_row,
        is_current,
    } = source_version;
    let validated_stripes = reject!(stripes::check(
        group,
        id,
        lease,
        old_row.manifest.size,
        &copy.extents,
        &copy.stripes
    )?);

    let mut new_row = old_row.clone();
    new_row.attributes.encryption = Some(Box::new(copy.encryption.clone()));
    new_row.manifest.version = id;
    match &mut new_row.manifest.body {
        Body::Extents(extents) => extents.clone_from(&copy.extents),
        // The old part rows belong to the retired manifest, so the new ones go under another upload
        // id.
        Body::Parts { upload, parts } => {
            for (part_ref, extents) in parts
                .iter()
                .zip(reject!(split_by_part(&copy.extents, parts)))
            {
                let part = Part {
                    extents,
                    ..part_row(group.table, *upload, part_ref)?
                };
                rows::put(
                    group.table,
                    Space::Parts,
                    keys::part(UploadId(id), part.number),
                    &part,
                )?;
            }
            *upload = UploadId(id);
        }
    }
    validated_stripes.write(group.table)?;
    new_row.put(group.table, new_row.row_key(object, is_current))?;
    versions::queue_version_release(group, id, object, old_row)?;
    Ok(Ok(IndexDone::Done))
}

fn split_by_part(
    extents: &[Extent],
    parts: &[PartRef],
) -> Result<Vec<Vec<Extent>>, IndexRejection> {
    let mut extents = extents.iter();
    let take_extents = |part: &PartRef| {
        let (mut part_extents, mut remaining) = (Vec::new(), part.bytes);
        while remaining > 0 {
            let extent = extents.next()?;
            remaining = remaining.checked_sub(extent.bytes.into())?;
            part_extents.push(*extent);
        }
        Some(part_extents)
    };
    parts
        .iter()
        .map(take_extents)
        .collect::<Option<_>>()
        .ok_or_else(|| malformed("an extent spans two parts"))
}
