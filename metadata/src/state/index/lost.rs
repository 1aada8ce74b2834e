//! Finds the versions and uploads of a restored group whose data cannot be read. Data that was
//! already deleted, overwritten or rewritten still has stripe rows, but is no loss.

use super::query::load_part_row;
use super::{chunks, slots};
use crate::state::keys::{self, upload_tag};
use crate::state::rows::{self, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::Part;
use tenfour_types::{Body, BucketId, Extent, Manifest, StripeId, UploadId, VersionId};

/// A version or an unfinished multipart upload that is unreadable, in whole or in part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostData {
    pub bucket: BucketId,
    pub key: String,
    pub id: LostId,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LostId {
    Version(VersionId),
    Upload(UploadId),
}

/// Calls `visit` with everything that has data in one of `unreadable_stripes`, which must be sorted,
/// and with those stripes.
pub fn find_lost_data(
    table: &dyn Table,
    unreadable_stripes: &[StripeId],
    visit: &mut dyn FnMut(LostData, Vec<StripeId>),
) -> Result<(), TableError> {
    if unreadable_stripes.is_empty() {
        return Ok(());
    }
    let owned_key_slots = slots::ownership_filter(table)?;
    let mut check = |data: LostData, extents: Vec<Extent>| {
        let mut stripes: Vec<StripeId> = extents.iter().map(|extent| extent.stripe).collect();
        stripes.retain(|stripe| unreadable_stripes.binary_search(stripe).is_ok());
        let is_owned = owned_key_slots
            .as_ref()
            .is_none_or(|key_slots| key_slots.owns_key(data.bucket, &data.key));
        if is_owned && !stripes.is_empty() {
            visit(data, stripes);
        }
    };
    table.scan(Space::Objects, &[], &mut |row_key, value| {
        if let Some((bucket, key)) = keys::parse_version(row_key) {
            let row = VersionRow::decode(value)?;
            let id = LostId::Version(row.attributes.id);
            check(
                LostData { bucket, key, id },
                extents_of(table, &row.manifest)?,
            );
        }
        Ok(ScanControl::Continue)
    })?;
    let prefix = [upload_tag::OPEN];
    rows::scan_prefix(
        table,
        Space::Uploads,
        &prefix,
        &prefix,
        &mut |row_key, _| {
            if let Some(bucket) = keys::bucket_of_upload(row_key)
                && let Some((key, upload)) = keys::parse_upload(row_key)
            {
                let id = LostId::Upload(upload);
                check(
                    LostData { bucket, key, id },
                    extents_of_upload(table, upload)?,
                );
            }
            Ok(ScanControl::Continue)
        },
    )
}

pub(super) fn extents_of(
    table: &dyn Table,
    manifest: &Manifest,
) -> Result<Vec<Extent>, TableError> {
    match &manifest.body {
        Body::Omitted => Err(super::omitted_body()),
        Body::Chunks => {
            let chunk_rows = chunks::load(table, manifest.version, (0, manifest.size), usize::MAX)?;
            Ok(chunk_rows.into_iter().flat_map(|row| row.extents).collect())
        }
        Body::Extents(extents) => Ok(extents.clone()),
        Body::Parts { upload, parts } => {
            let mut extents = Vec::new();
            for part_ref in parts {
                extents.extend(load_part_row(table, *upload, part_ref)?.extents);
            }
            Ok(extents)
        }
    }
}

fn extents_of_upload(table: &dyn Table, upload: UploadId) -> Result<Vec<Extent>, TableError> {
    let prefix = keys::encode_command_id(upload.0);
    let mut extents = Vec::new();
    rows::scan_prefix(table, Space::Parts, &prefix, &prefix, &mut |_, value| {
        extents.extend(rows::decode::<Part>(value)?.extents);
        Ok(ScanControl::Continue)
    })?;
    Ok(extents)
}
