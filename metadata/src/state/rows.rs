//! Row types of the metadata tables, and their encoding. A row is one format version byte followed
//! by the postcard encoding of its value.

use super::keys;
use crate::table::{RowVisitor, ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use tenfour_types::{
    Attributes, BucketId, Checksum, ChecksumKind, CommandId, ConfigVersion, ETag, Epoch, Extent,
    Headers, LeaseId, Manifest, MetaGroupId, StripeId, StripeRow, UploadId, VersionId,
};

use tenfour_metadata_client::api::index::{STRIPES_MAX, Watermark};

/// Format version of every row, except the row of an object version that has attributes. Part of
/// the on-disk format. `Manifest` and `StripeRow` are encoded identically in rows and on the wire.
const ROW_FORMAT_VERSION: u8 = 1;
/// Format version of a row that has attributes before its manifest. Part of the on-disk format from
/// cluster feature level 3 on.
const ROW_WITH_ATTRIBUTES_FORMAT_VERSION: u8 = 2;
/// Number of zero bytes to append to a version's encoded attributes if they fail to decode. An
/// older release stores attributes without the newer trailing fields. On the second attempt, the
/// padding makes those fields decode as empty.
const ATTRIBUTES_PADDING_BYTES: usize = 64;

/// The header row of an object metadata group (any group but group 0, which holds the cluster
/// configuration). Every command reads this row, so it is kept small.
///
/// A *fence* is a numbered configuration change that group 0 propagates to this group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct GroupHead {
    pub(super) group_id: MetaGroupId,
    /// Version of the bucket and user configuration, as of the last fence.
    pub(super) config_version: ConfigVersion,
    /// Number of the last fence applied.
    pub(super) last_fence_number: u64,
    /// Cluster map epoch as of the last fence.
    pub(super) epoch: Epoch,
    /// The oldest cluster map epoch that a commit may be based on. This group still stores the slot
    /// moves of all later epochs. A *slot move* reassigns one shard position of a placement group
    /// to another disk.
    #[serde(rename = "moves_kept_after")]
    pub(super) oldest_accepted_epoch: Epoch,
    /// The newest epoch that had a slot move.
    pub(super) last_move_epoch: Epoch,
    /// Data that was overwritten or deleted at or below this log index has no readers left, and may
    /// be freed.
    pub(super) release_floor: u64,
    /// All data that was queued to be freed below this log index has been freed.
    pub(super) freed_below_index: u64,
}

/// The state of a gateway's lease (its session) in an object metadata group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LeaseRow {
    /// The number of the fence that ended the lease; `None` while the lease is live.
    pub(super) ended_by_fence: Option<u64>,
    /// The gateway's latest report of which of its commands, stripes and reads have finished.
    pub(super) watermark: Watermark,
    /// Replies are stored so that a retried command gets the same result. The replies to this
    /// lease's commands below this sequence number have been removed.
    pub(super) replies_pruned_below: u64,
}

/// Why a bucket rejects commits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum BucketClosedState {
    Closed,
    Removed,
}

/// A multipart upload in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct UploadRow {
    pub(super) created_ms: u64,
    pub(super) checksum: Option<(ChecksumKind, bool)>,
    pub(super) headers: Headers,
}

/// The result of a completed upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CompletedUploadRow {
    pub(super) manifest_version: CommandId,
    pub(super) etag: ETag,
}

/// The result of a completed upload, with the id of the object version that it created. Written
/// from cluster feature level 3 on. Its encoding starts with a `CompletedUploadRow`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CompletedVersionRow {
    pub(super) completed_upload: CompletedUploadRow,
    pub(super) version_id: VersionId,
}

/// An object version that was overwritten or deleted. Kept until its data has been freed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ReplacedVersionRow {
    /// Log index of the overwrite or delete. Once `GroupHead::release_floor` reaches this index,
    /// the version can no longer be read, because its data may already be partly freed.
    ///
    /// The value is `u64::MAX` while the version is *pinned*, which means that a client still has
    /// it open.
    pub(super) replaced_at_index: u64,
    pub(super) bucket: BucketId,
    pub(super) key: String,
    pub(super) manifest: Manifest,
}

/// An entry of the release queue, which holds data that is waiting to be freed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ReleaseQueueRow {
    pub(super) item: ReleaseItem,
    /// Number of extents or parts already freed.
    pub(super) freed_count: u32,
}

/// The data or rows that an entry of the release queue frees.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum ReleaseItem {
    /// An overwritten or deleted version, identified by the key of its row in
    /// `Space::ReplacedVersions`.
    Version(CommandId),
    /// The old extents of a part that was overwritten, or of an object that was repacked into
    /// another stripe.
    Extents(Vec<Extent>),
    /// All parts of an aborted upload.
    Upload(UploadId),
    /// Uploaded parts that CompleteMultipartUpload did not list.
    Parts {
        upload_id: UploadId,
        part_numbers: Vec<u32>,
    },
    /// The `LeaseRow` and stored replies of a lease that ended long ago. Only the most recently
    /// ended leases keep these rows.
    Lease(LeaseId),
    /// The slot moves of an old epoch. They are no longer needed, because commits based on a
    /// cluster map from before that epoch are rejected.
    PlacementSlotMoves(Epoch),
    /// Pins (clients' holds on open versions) that are no longer needed. Either their lease has
    /// ended, or their object key has moved to another metadata group in a split. `next_row_key` is
    /// the row key of the next pin to examine.
    StalePins { next_row_key: Vec<u8> },
}

/// The leading fields of a manifest row, which listings and preconditions can read without decoding
/// the rest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ManifestHead {
    pub(super) version: CommandId,
    pub(super) size: u64,
    pub(super) etag: ETag,
    pub(super) modified_ms: u64,
    pub(super) checksums: Vec<Checksum>,
}

impl ManifestHead {
    pub(super) fn from_manifest(manifest: &Manifest) -> Self {
        let Manifest {
            version,
            size,
            etag,
            modified_ms,
            ref checksums,
            ..
        } = *manifest;
        Self {
            version,
            size,
            etag,
            modified_ms,
            checksums: checksums.clone(),
        }
    }
}

/// The leading fields of a part row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct PartHead {
    pub(super) part_number: u32,
    pub(super) version: CommandId,
    pub(super) size: u64,
}

/// A version of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct VersionRow {
    pub(super) attributes: Attributes,
    pub(super) manifest: Manifest,
}

impl VersionRow {
    /// Encodes the row. A version with default attributes is encoded as a plain manifest, so that
    /// processes at cluster feature level 2 can read it.
    pub(super) fn encode(&self) -> Result<Vec<u8>, TableError> {
        if self.attributes == Attributes::default() {
            return encode(&self.manifest);
        }
        let attribute_bytes = postcard::to_stdvec(&self.attributes).map_err(encode_error)?;
        postcard::to_extend(
            &(attribute_bytes, &self.manifest),
            vec![ROW_WITH_ATTRIBUTES_FORMAT_VERSION],
        )
        .map_err(encode_error)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, TableError> {
        let (attributes, manifest_bytes) = split_attributes_from_manifest(bytes)?;
        match postcard::take_from_bytes(manifest_bytes) {
            Ok((manifest, [])) => Ok(Self {
                attributes,
                manifest,
            }),
            _ => Err(decode_error::<Self>()),
        }
    }

    /// Decodes the attributes and only the leading fields of the manifest.
    pub(super) fn decode_head(bytes: &[u8]) -> Result<(Attributes, ManifestHead), TableError> {
        let (attributes, manifest_bytes) = split_attributes_from_manifest(bytes)?;
        let head = postcard::take_from_bytes(manifest_bytes)
            .map_err(|_| decode_error::<ManifestHead>())?
            .0;
        Ok((attributes, head))
    }

    pub(super) fn get(table: &dyn Table, row_key: &[u8]) -> Result<Option<Self>, TableError> {
        table
            .get(Space::Objects, row_key)?
            .map(|bytes| Self::decode(&bytes))
            .transpose()
    }

    pub(super) fn put(&self, table: &mut dyn TableMut, row_key: Vec<u8>) -> Result<(), TableError> {
        table.put(Space::Objects, row_key, self.encode()?);
        Ok(())
    }
}

/// Splits a version row into its attributes and the encoded manifest.
fn split_attributes_from_manifest(bytes: &[u8]) -> Result<(Attributes, &[u8]), TableError> {
    match bytes.split_first() {
        Some((&ROW_FORMAT_VERSION, manifest_bytes)) => Ok((Attributes::default(), manifest_bytes)),
        Some((&ROW_WITH_ATTRIBUTES_FORMAT_VERSION, rest)) => {
            let (attribute_bytes, manifest_bytes): (&[u8], _) =
                postcard::take_from_bytes(rest).map_err(|_| decode_error::<Attributes>())?;
            let decode_result =
                postcard::take_from_bytes(attribute_bytes).map(|(attributes, _)| attributes);
            let attributes = decode_result.or_else(|_| {
                let padded_bytes = [attribute_bytes, &[0; ATTRIBUTES_PADDING_BYTES]].concat();
                postcard::take_from_bytes(&padded_bytes).map(|(attributes, _)| attributes)
            });
            Ok((
                attributes.map_err(|_| decode_error::<Attributes>())?,
                manifest_bytes,
            ))
        }
        _ => Err(decode_error::<VersionRow>()),
    }
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, TableError> {
    let mut out = Vec::with_capacity(64);
    out.push(ROW_FORMAT_VERSION);
    postcard::to_extend(value, out).map_err(encode_error)
}

#[allow(clippy::needless_pass_by_value)] // `map_err` needs this signature.
fn encode_error(error: postcard::Error) -> TableError {
    TableError::Corrupt(format!("failed to encode a metadata row: {error}"))
}

pub(super) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, TableError> {
    match bytes.split_first() {
        Some((&ROW_FORMAT_VERSION, body)) => match postcard::take_from_bytes(body) {
            Ok((value, [])) => Ok(value),
            _ => Err(decode_error::<T>()),
        },
        _ => Err(decode_error::<T>()),
    }
}

/// Decodes only the leading fields of a row.
pub(super) fn decode_leading_fields<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TableError> {
    match bytes.split_first() {
        Some((&ROW_FORMAT_VERSION, body)) => postcard::take_from_bytes(body)
            .map(|(value, _)| value)
            .map_err(|_| decode_error::<T>()),
        _ => Err(decode_error::<T>()),
    }
}

fn decode_error<T>() -> TableError {
    TableError::Corrupt(format!(
        "failed to decode a metadata row as {}",
        std::any::type_name::<T>()
    ))
}

pub(super) fn get<T: DeserializeOwned>(
    table: &dyn Table,
    space: Space,
    key: &[u8],
) -> Result<Option<T>, TableError> {
    table
        .get(space, key)?
        .map(|bytes| decode(&bytes))
        .transpose()
}

pub(super) fn put<T: Serialize>(
    table: &mut dyn TableMut,
    space: Space,
    key: Vec<u8>,
    value: &T,
) -> Result<(), TableError> {
    table.put(space, key, encode(value)?);
    Ok(())
}

/// Reads a row of which a group has at most one. Its key is only a [`keys::tag`].
pub(super) fn get_singleton<T: DeserializeOwned>(
    table: &dyn Table,
    tag: u8,
) -> Result<Option<T>, TableError> {
    get(table, Space::State, &keys::state(tag))
}

pub(super) fn put_singleton<T: Serialize>(
    table: &mut dyn TableMut,
    tag: u8,
    value: &T,
) -> Result<(), TableError> {
    put(table, Space::State, keys::state(tag), value)
}

/// Visits the rows whose key begins with `prefix`, from `start_key` on.
pub(super) fn scan_prefix(
    table: &dyn Table,
    space: Space,
    prefix: &[u8],
    start_key: &[u8],
    visit: &mut RowVisitor<'_>,
) -> Result<(), TableError> {
    table.scan(space, start_key, &mut |key, value| {
        if key.starts_with(prefix) {
            visit(key, value)
        } else {
            Ok(ScanControl::Stop)
        }
    })
}

/// Returns the first `limit` keys that begin with `prefix`.
pub(super) fn first_keys(
    table: &dyn Table,
    space: Space,
    prefix: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, TableError> {
    let mut row_keys = Vec::new();
    if limit > 0 {
        scan_prefix(table, space, prefix, prefix, &mut |key, _| {
            row_keys.push(key.to_vec());
            Ok(if row_keys.len() < limit {
                ScanControl::Continue
            } else {
                ScanControl::Stop
            })
        })?;
    }
    Ok(row_keys)
}

impl GroupHead {
    pub(super) fn load(table: &dyn Table) -> Result<Self, TableError> {
        Ok(get_singleton(table, keys::tag::GROUP_HEAD)?.unwrap_or_default())
    }
    pub(super) fn save(&self, table: &mut dyn TableMut) -> Result<(), TableError> {
        put_singleton(table, keys::tag::GROUP_HEAD, self)
    }
}

/// Returns all lease rows of a metadata group.
pub(super) fn load_lease_rows(
    table: &dyn Table,
) -> Result<BTreeMap<LeaseId, LeaseRow>, TableError> {
    let prefix = keys::state(keys::tag::LEASE);
    let mut lease_rows = BTreeMap::new();
    scan_prefix(table, Space::State, &prefix, &prefix, &mut |key, value| {
        let lease_id = key
            .get(1..)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u64::from_be_bytes);
        lease_rows.insert(
            LeaseId(
                lease_id
                    .ok_or_else(|| TableError::Corrupt("a lease row has a malformed key".into()))?,
            ),
            decode(value)?,
        );
        Ok(ScanControl::Continue)
    })?;
    Ok(lease_rows)
}

/// Returns up to `limit` stripe rows after `start_after`, in id order.
pub(super) fn list_stripes(
    table: &dyn Table,
    start_after: Option<StripeId>,
    limit: u32,
) -> Result<Vec<StripeRow>, TableError> {
    let mut start_key = start_after.map_or(Vec::new(), |id| id.to_bytes().to_vec());
    if start_after.is_some() {
        start_key.push(0);
    }
    let limit = (limit as usize).min(STRIPES_MAX);
    let mut stripe_rows = Vec::new();
    table.scan(Space::Stripes, &start_key, &mut |_, value| {
        if stripe_rows.len() == limit {
            return Ok(ScanControl::Stop);
        }
        stripe_rows.push(decode(value)?);
        Ok(ScanControl::Continue)
    })?;
    Ok(stripe_rows)
}
