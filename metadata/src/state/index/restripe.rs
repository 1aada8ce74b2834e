//! Restriping: points an object version, or one of its parts, at a new copy of its data. The copy
//! is stored in stripes with fewer data shards, which survive more node losses in a small cluster.
//! Clients see no change.

use super::query::load_part_row;
use super::release::queue_data_release;
use super::versions::{self, FoundVersion};
use super::{ObjectGroupTxn, check_bucket_and_key, malformed, reject, stripes};
use crate::state::keys;
use crate::state::rows::{self, LeaseRow, ReleaseItem};
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::index::{
    IndexRejection, IndexReply, IndexSuccess, RestripedCopy,
};
use tenfour_types::{Body, BucketId, CommandId, ObjectKey, VersionRef};

pub(super) fn switch_to_restriped_copy(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key: (BucketId, &ObjectKey),
    version_ref: VersionRef,
    restriped_copy: &RestripedCopy,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    // `manifest.version` is the id of the command that stored the data. If that id is unchanged,
    // the data and its encryption key are unchanged too, even if the data has since moved to other
    // stripes.
    let is_source_of_copy = |FoundVersion { row, .. }: &FoundVersion| {
        row.manifest.version == restriped_copy.source_manifest_version
            && !row.attributes.is_marker
            && row.manifest.body != Body::Chunks
    };
    let Some(FoundVersion {
        mut row,
        is_current,
    }) = versions::find_version(txn.table, bucket_and_key, Some(version_ref))?
        .filter(is_source_of_copy)
    else {
        return Ok(Err(IndexRejection::PreconditionFailed));
    };
    let validate_copy = |txn: &ObjectGroupTxn<'_>, size| {
        stripes::validate_stripes(
            txn,
            command_id,
            lease_row,
            size,
            &restriped_copy.extents,
            &restriped_copy.stripes,
        )
    };
    let old_extents = match (&mut row.manifest.body, restriped_copy.part_number) {
        (Body::Extents(extents), None) => {
            reject!(validate_copy(txn, row.manifest.size)?).write(txn.table)?;
            let old_extents = std::mem::replace(extents, restriped_copy.extents.clone());
            row.put(txn.table, row.row_key(bucket_and_key, is_current))?;
            old_extents
        }
        (Body::Parts { upload, parts }, Some(part_number)) => {
            let Some(part_ref) = parts.iter().find(|part| part.number == part_number) else {
                return Ok(Err(malformed(
                    "the part to restripe does not exist in the object",
                )));
            };
            reject!(validate_copy(txn, part_ref.bytes)?).write(txn.table)?;
            let mut part = load_part_row(txn.table, *upload, part_ref)?;
            let old_extents = std::mem::replace(&mut part.extents, restriped_copy.extents.clone());
            rows::put(
                txn.table,
                Space::Parts,
                keys::part(*upload, part_number),
                &part,
            )?;
            old_extents
        }
        _ => {
            return Ok(Err(malformed(
                "a restripe command must name a part if and only if the object is multipart",
            )));
        }
    };
    // The old extents stay readable until reads that started earlier have finished.
    queue_data_release(
        txn,
        bucket_and_key.0,
        command_id,
        0,
        ReleaseItem::Extents(old_extents),
    )?;
    Ok(Ok(IndexSuccess::Done))
}
