//! Points a version, or one of its parts, at a copy of its data in narrower stripes. Clients see no
//! change.

use super::query::part_row;
use super::release::queue_release;
use super::versions::{self, FoundVersion};
use super::{IndexTxn, check_bucket_and_key, malformed, reject, stripes};
use crate::state::keys;
use crate::state::rows::{self, LeaseRow, ReleaseItem};
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::index::{IndexDone, IndexRejection, IndexReply, RestripedCopy};
use tenfour_types::{Body, BucketId, CommandId, ObjectKey, VersionRef};

pub(super) fn restripe(
    group: &mut IndexTxn<'_>,
    id: CommandId,
    lease: &LeaseRow,
    object: (BucketId, &ObjectKey),
    version: VersionRef,
    copy: &RestripedCopy,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(group, object)?);
    // The same manifest version has the same bytes and data key, wherever they are stored now.
    let is_source = |FoundVersion { row, .. }: &FoundVersion| {
        row.manifest.version == copy.source && !row.attributes.is_marker
    };
    let Some(FoundVersion {
        mut row,
        is_current,
    }) = versions::find(group.table, object, Some(version))?.filter(is_source)
    else {
        return Ok(Err(IndexRejection::PreconditionFailed));
    };
    let check = |group: &IndexTxn<'_>, size| {
        stripes::check(group, id, lease, size, &copy.extents, &copy.stripes)
    };
    let old_extents = match (&mut row.manifest.body, copy.part) {
        (Body::Extents(extents), None) => {
            reject!(check(group, row.manifest.size)?).write(group.table)?;
            let old_extents = std::mem::replace(extents, copy.extents.clone());
            row.put(group.table, row.row_key(object, is_current))?;
            old_extents
        }
        (Body::Parts { upload, parts }, Some(number)) => {
            let Some(part_ref) = parts.iter().find(|part| part.number == number) else {
                return Ok(Err(malformed("the object has no such part")));
            };
            reject!(check(group, part_ref.bytes)?).write(group.table)?;
            let mut part = part_row(group.table, *upload, part_ref)?;
            let old_extents = std::mem::replace(&mut part.extents, copy.extents.clone());
            rows::put(
                group.table,
                Space::Parts,
                keys::part(*upload, number),
                &part,
            )?;
            old_extents
        }
        _ => {
            return Ok(Err(malformed(
                "only multipart objects are restriped by part",
            )));
        }
    };
    // The old extents stay readable until reads that started earlier have finished.
    queue_release(group, id, 0, ReleaseItem::Extents(old_extents))?;
    Ok(Ok(IndexDone::Done))
}
