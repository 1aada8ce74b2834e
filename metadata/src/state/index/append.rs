//! Applies appends. Everything that depends on the existing object is checked here, so that no
//! change can come between the check and the append.

use super::chunks::{self, AppendState};
use super::insertion::VersionInsertion;
use super::query::load_part_row;
use super::usage::{self, UsageRow};
use super::versions::{self, BucketAndKey};
use super::{
    ObjectGroupTxn, check_bucket_and_key, conditions, events, malformed, object, reject, stripes,
};
use crate::state::keys::{self, tag, upload_tag};
use crate::state::rows::{self, LeaseRow, ManifestHead, VersionRow};
use crate::table::{Space, TableError, TableMut};
use tenfour_metadata_client::api::index::{
    Append, AppendRejection, Chunk, ExplicitHeaders, IndexRejection, IndexReply, IndexSuccess,
    Usage, concat_crcs,
};
use tenfour_types::append::WRITERS_MAX;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::OBJECT_BYTES_MAX;
use tenfour_types::{
    Attributes, Body, Checksum, CommandId, ETag, EncryptionKind, Manifest, VersionId, Versioning,
    invariant,
};

/// SDKs send these when the caller has named no content type.
const DEFAULT_CONTENT_TYPES: [&str; 2] = ["application/octet-stream", "binary/octet-stream"];

/// `strict` is `None` for the command `Append`, whose results must stay those of level 5.
pub(super) fn append(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key @ (bucket, key): BucketAndKey<'_>,
    append: &Append,
    strict: Option<ExplicitHeaders>,
) -> Result<IndexReply, TableError> {
    reject!(check_bucket_and_key(txn, bucket_and_key)?);
    let row_key = keys::object(bucket, key.as_str());
    let existing_row = VersionRow::get(txn.table, &row_key)?;
    let mut state = match &existing_row {
        Some(row) => AppendState::load(txn.table, row.manifest.version)?,
        None => AppendState::default(),
    };
    let original_etag = original_etag(&state, append);
    let new_version = append.new_version.as_ref();
    if new_version.is_some_and(|new_version| new_version.versioning != Versioning::Off)
        && (strict.is_none() || original_etag.is_none())
    {
        return Ok(Err(AppendRejection::VersionedBucket.into()));
    }
    let row = if let Some(mut row) = existing_row {
        match original_etag {
            Some(_) if is_planted(Bug::AppendDuplicated) => {}
            Some(etag) => return Ok(Ok(IndexSuccess::Appended(etag))),
            None if append.offset < row.manifest.size && is_planted(Bug::AppendLost) => {
                return Ok(Ok(IndexSuccess::Appended(row.manifest.etag)));
            }
            None => {
                let head = ManifestHead::from_manifest(&row.manifest);
                reject!(conditions::check_precondition(
                    Some(&head),
                    &append.precondition
                ));
                reject!(check_against_object(append, strict, &row).map_err(IndexRejection::from));
            }
        }
        reject!(extend(
            txn,
            command_id,
            lease_row,
            bucket_and_key,
            append,
            &mut row
        )?);
        row
    } else {
        reject!(create(txn, command_id, lease_row, bucket_and_key, append)?)
    };
    row.put(txn.table, row_key)?;
    state.survives_encryption |= strict.is_some();
    if row.manifest.body == Body::Chunks || strict.is_some() {
        record_append(txn.table, bucket_and_key, append, &row, state)?;
    }
    Ok(Ok(IndexSuccess::Appended(row.manifest.etag)))
}

/// Returns the result of the original append, if `append` is a retry.
fn original_etag(state: &AppendState, append: &Append) -> Option<ETag> {
    let [.., etag] = state.last_appends.iter().find(|[writer, digest, _]| {
        Some(u128::from_be_bytes(*writer)) == append.writer && *digest == digest_of(append)
    })?;
    Some(to_etag(*etag))
}

fn create(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key @ (bucket, key): BucketAndKey<'_>,
    append: &Append,
) -> Result<Result<VersionRow, IndexRejection>, TableError> {
    if append.offset > 0 {
        return Ok(Err(IndexRejection::NoSuchKey));
    }
    let manifest = Manifest {
        etag: next_etag([0; 16], append),
        ..append.manifest.clone()
    };
    reject!(object::put(
        txn,
        command_id,
        lease_row,
        bucket_and_key,
        &append.precondition,
        &manifest,
        &append.stripes,
        append.new_version.as_ref().map(VersionInsertion::Newest),
    )?);
    let mut row = VersionRow::get(txn.table, &keys::object(bucket, key.as_str()))?
        .ok_or_else(|| TableError::Corrupt("the row of a new object is missing".into()))?;
    if row.manifest.size > 0 {
        move_body_to_chunks(txn.table, bucket_and_key, &mut row.manifest)?;
    }
    Ok(Ok(row))
}

fn extend(
    txn: &mut ObjectGroupTxn<'_>,
    command_id: CommandId,
    lease_row: &LeaseRow,
    bucket_and_key @ (bucket, key): BucketAndKey<'_>,
    append: &Append,
    VersionRow {
        attributes,
        manifest,
    }: &mut VersionRow,
) -> Result<Result<(), IndexRejection>, TableError> {
    let Body::Extents(extents) = &append.manifest.body else {
        return Ok(Err(malformed("an append must list extents")));
    };
    reject!(versions::check_object_lock(txn, attributes, false)?);
    let added_bytes = append.manifest.size;
    let validated_stripes = reject!(stripes::validate_stripes(
        txn,
        command_id,
        lease_row,
        added_bytes,
        extents,
        &append.stripes
    )?);
    let old_usage = Usage::of_object(manifest.size);
    let new_usage = Usage::of_object(manifest.size + added_bytes);
    reject!(usage::check_quota(txn.table, bucket, old_usage, new_usage)?);

    validated_stripes.write(txn.table)?;
    let row_key = keys::object(bucket, key.as_str());
    usage::record_change(
        txn.table,
        bucket,
        UsageRow::Version(&row_key),
        old_usage,
        new_usage,
    )?;
    move_body_to_chunks(txn.table, bucket_and_key, manifest)?;
    let crc = matching_checksum(manifest, &append.crcs);
    let chunk = chunks::put(
        txn.table,
        manifest.version,
        manifest.size,
        extents.clone(),
        crc,
    )?;
    invariant!(
        chunk.size == added_bytes,
        "the new chunk must hold exactly the bytes that were added to the usage"
    );
    // A SHA cannot be continued from its digest, so the object loses it.
    manifest.checksums = Vec::from_iter(concat_crcs([
        (manifest.size, manifest.checksums.first()),
        (chunk.size, chunk.crc.as_ref()),
    ]));
    manifest.size = chunk.end();
    manifest.etag = next_etag(manifest.etag.md5, append);
    manifest.modified_ms = manifest.modified_ms.max(append.manifest.modified_ms);
    // The object is no longer the one that was imported, so the import must not replace it.
    if attributes.id.foreign_id.is_some() {
        attributes.id = VersionId::default();
    }
    let new_version = append.new_version.as_ref();
    if let Some(notification) = new_version.and_then(|version| version.notification.clone()) {
        events::enqueue_event(txn, notification, bucket_and_key, attributes, manifest)?;
    }
    Ok(Ok(()))
}

fn check_against_object(
    append: &Append,
    strict: Option<ExplicitHeaders>,
    row: &VersionRow,
) -> Result<(), AppendRejection> {
    let no_attributes = Attributes::default();
    let new_version = append.new_version.as_ref();
    let requested = new_version.map_or(&no_attributes, |new_version| &new_version.attributes);
    if !row.attributes.id.is_null() {
        return Err(AppendRejection::VersionedBucket);
    }
    if append.offset != row.manifest.size {
        return Err(AppendRejection::WrongOffset);
    }
    if append.manifest.size == 0 {
        return Err(AppendRejection::EmptyBody);
    }
    if append.offset.saturating_add(append.manifest.size) > OBJECT_BYTES_MAX {
        return Err(AppendRejection::ObjectTooLarge);
    }
    match (&requested.encryption, &row.attributes.encryption) {
        (None, None) => {}
        (Some(used), Some(stored)) if used.data_key == stored.data_key => {}
        (Some(_), Some(_)) => return Err(AppendRejection::DataKeyChanged),
        // SSE-S3 needs no header. The object was encrypted after the gateway's lookup.
        (None, Some(stored)) if strict.is_some() && stored.kind == EncryptionKind::S3 => {
            return Err(AppendRejection::DataKeyChanged);
        }
        _ => return Err(AppendRejection::EncryptionMismatch),
    }
    if let Some(checksum) = row.manifest.checksums.first()
        && append
            .checksum_kind
            .is_some_and(|kind| kind != checksum.kind)
    {
        return Err(AppendRejection::ChecksumMismatch(checksum.kind));
    }
    match ineffective_header(append, strict, requested, row) {
        Some(name) => Err(AppendRejection::ChangesMetadata(name.to_owned())),
        None => Ok(()),
    }
}

/// Returns a header of the request that would be ignored, since an append keeps the object's metadata.
fn ineffective_header<'a>(
    append: &'a Append,
    strict: Option<ExplicitHeaders>,
    requested: &Attributes,
    VersionRow {
        attributes,
        manifest,
    }: &VersionRow,
) -> Option<&'a str> {
    // S3 rejects even unchanged user metadata. A stream, which has a writer id, repeats it.
    let may_repeat_metadata = strict.is_some() && append.writer.is_some();
    for (name, value) in &append.manifest.headers.0 {
        let is_default = name == "content-type" && DEFAULT_CONTENT_TYPES.contains(&value.as_str());
        let is_unchanged = manifest.headers.get(name) == Some(value.as_str());
        if (name.starts_with("x-amz-meta-") && !may_repeat_metadata)
            || !(is_default || is_unchanged)
        {
            return Some(name);
        }
    }
    let explicit = strict.unwrap_or_default();
    if !requested.tags.is_empty() && requested.tags != attributes.tags {
        Some("x-amz-tagging")
    } else if (requested.storage_class.is_some() || explicit.has_storage_class)
        && requested.storage_class != attributes.storage_class
    {
        Some("x-amz-storage-class")
    } else if (requested.grants().is_some() && requested.grants() != attributes.grants())
        || (explicit.has_acl && requested.access != attributes.access)
    {
        Some("an ACL")
    } else {
        None
    }
}

/// Turns the object's extents into one chunk, or each of its parts. Does nothing the second time.
fn move_body_to_chunks(
    table: &mut dyn TableMut,
    (bucket, key): BucketAndKey<'_>,
    manifest: &mut Manifest,
) -> Result<(), TableError> {
    match std::mem::replace(&mut manifest.body, Body::Chunks) {
        Body::Chunks => {}
        Body::Omitted => return Err(super::omitted_body()),
        Body::Extents(extents) => {
            let crc = concat_crcs([(manifest.size, manifest.checksums.first())]);
            chunks::put(table, manifest.version, 0, extents, crc)?;
        }
        Body::Parts { upload, parts } => {
            let mut part_chunks = Vec::new();
            for part_ref in &parts {
                let part = load_part_row(table, upload, part_ref)?;
                table.remove(Space::Parts, &keys::part(upload, part.number));
                let offset = part_chunks.last().map_or(0, Chunk::end);
                let checksum = matching_checksum(manifest, &part.checksums);
                let crc = concat_crcs([(part.size, checksum.as_ref())]);
                part_chunks.push(chunks::put(
                    table,
                    manifest.version,
                    offset,
                    part.extents,
                    crc,
                )?);
            }
            let upload_key = keys::upload(upload_tag::COMPLETED, bucket, key.as_str(), upload);
            table.remove(Space::Uploads, &upload_key);
            if manifest
                .checksums
                .iter()
                .any(|checksum| checksum.parts.is_some())
            {
                manifest.checksums = Vec::from_iter(Chunk::concat(&part_chunks).crc);
            }
        }
    }
    Ok(())
}

/// Remembers the append for a retry, and queues the object for merging.
fn record_append(
    table: &mut dyn TableMut,
    bucket_and_key: BucketAndKey<'_>,
    append: &Append,
    VersionRow {
        attributes,
        manifest,
    }: &VersionRow,
    mut state: AppendState,
) -> Result<(), TableError> {
    if let Some(writer) = append.writer.map(u128::to_be_bytes) {
        state.last_appends.retain(|[other, ..]| *other != writer);
        state.last_appends.truncate(WRITERS_MAX - 1);
        let last = [writer, digest_of(append), manifest.etag.md5];
        state.last_appends.insert(0, last);
    }
    // Merging would need the client's key.
    let encryption = attributes.encryption.as_deref();
    if manifest.size > 0
        && encryption.is_none_or(|encryption| encryption.kind != EncryptionKind::Customer)
    {
        if state.new_append_count == 0 {
            let row_key = keys::state_of_version(tag::UNMERGED, manifest.version);
            rows::put(table, Space::State, row_key, &bucket_and_key)?;
        }
        state.new_append_count += 1;
    }
    state.save(table, manifest.version)
}

/// Returns the one of `checksums` that has the object's algorithm.
fn matching_checksum(manifest: &Manifest, checksums: &[Checksum]) -> Option<Checksum> {
    let kind = manifest.checksums.first()?.kind;
    checksums
        .iter()
        .find(|checksum| checksum.kind == kind)
        .cloned()
}

/// The suffix `-1` keeps clients from comparing the ETag with an MD5.
fn to_etag(md5: [u8; 16]) -> ETag {
    ETag {
        md5,
        parts: Some(1),
    }
}

/// The gateway gives each append a random ETag.
fn next_etag(previous: [u8; 16], append: &Append) -> ETag {
    let random = u128::from_be_bytes(append.manifest.etag.md5);
    to_etag(
        random
            .wrapping_add(u128::from_be_bytes(previous))
            .to_be_bytes(),
    )
}

fn digest_of(append: &Append) -> [u8; 16] {
    let mut bytes = [append.offset, append.manifest.size]
        .map(u64::to_be_bytes)
        .concat();
    bytes.extend(append.crcs.iter().flat_map(|crc| &crc.value));
    let hash = blake3::hash(&bytes);
    std::array::from_fn(|index| hash.as_bytes()[index])
}
