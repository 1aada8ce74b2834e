//! Reads a cluster's disks without the metadata service, mainly to recover metadata backups.
//!
//! If a disk's node is stopped, the disk is read directly from its directory. If the node is
//! running and waiting for the metadata service, the disk is read through the node.
//!
//! A backup consists of encrypted *chunks*, each stored as one erasure-coded stripe. A chunk stays
//! readable with up to four of its shards missing.
//!
//! The `lease` field of a stripe id normally identifies the lease of the gateway that wrote the
//! stripe. In a backup's stripes, that field holds the backup number instead.
//!
//! This module writes no shards. It verifies shards by their digests, and authenticates chunks with
//! the cluster key.

mod discovery;
mod nodes;

pub use discovery::{DiscoveredCluster, discover_cluster};
pub use nodes::NodeAddress;

use crate::peer::FetchError;
use crate::store::{CopyPage, OfflineDiskStore, OpenError, ShardKey, StoredCopy};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use tenfour_erasure::{best_codec, reconstruct_shortened};
use tenfour_metadata_client::backup::{
    Backup, GroupSnapshot, SealError, StoredShard, UsedIds, chunk_shape, chunk_stripe_id,
    decrypt_chunk, stripe_id_with_shape,
};
use tenfour_rdma::ClusterKey;
use tenfour_types::limits::{DIGEST_BYTES, TOTAL_SHARDS};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{
    ClusterId, Digest, DiskId, MetaGroupId, NodeId, Shape, ShardIndex, StripeId, Wire,
};
use thiserror::Error;

/// Page size when listing all shard copies of a disk.
const COPIES_PER_PAGE: usize = 4096;

/// Why a local or remote disk cannot be read.
#[derive(Debug, thiserror::Error)]
enum RecoverySourceError {
    #[error(transparent)]
    IndexDatabase(fjall::Error),
    #[error(transparent)]
    Shard(ShardError),
    #[error(transparent)]
    Remote(FetchError),
}

/// A local or remote disk that can be read without the metadata service. All methods block.
trait RecoverySource: Send + Sync {
    fn node_and_disk_id(&self) -> (NodeId, DiskId);
    /// Returns a page of about `limit` shard copies that follow `cursor`, in key order.
    fn list_copies(
        &self,
        cursor: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, RecoverySourceError>;
    /// Reads and verifies a shard's payload.
    fn read_shard(&self, copy: &StoredCopy) -> Result<Vec<u8>, RecoverySourceError>;
}

impl RecoverySource for OfflineDiskStore {
    fn node_and_disk_id(&self) -> (NodeId, DiskId) {
        (self.superblock().node_id, self.superblock().disk_id)
    }
    fn list_copies(
        &self,
        cursor: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, RecoverySourceError> {
        Self::list_copies(self, cursor, limit).map_err(RecoverySourceError::IndexDatabase)
    }
    fn read_shard(&self, copy: &StoredCopy) -> Result<Vec<u8>, RecoverySourceError> {
        Self::read_shard(self, &copy.key).map_err(RecoverySourceError::Shard)
    }
}

/// A cluster's disks, opened for reading without the metadata service.
pub struct RecoveryDisks {
    cluster: ClusterId,
    cluster_key: ClusterKey,
    sources: Vec<Box<dyn RecoverySource>>,
    unreadable_shards: Mutex<BTreeMap<DiskId, UnreadableShards>>,
}

/// The shards of backups that a disk lists, but that could not be read.
#[derive(Debug, Default)]
pub struct UnreadableShards {
    pub keys: BTreeSet<ShardKey>,
    pub last_error: String,
}

/// Why a stripe cannot be read.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// More than four shards are missing or damaged.
    #[error("only {readable_shards} of the stripe's {} shards are readable; {} are required", .shape.total_shard_count(), .shape.data_shard_count())]
    TooFewShards {
        readable_shards: usize,
        shape: Shape,
    },
    /// Decryption or authentication failed.
    #[error(transparent)]
    Decryption(#[from] SealError),
    /// The shards contradict each other, because of a bug or tampering.
    #[error("the shards of a metadata backup's stripe are inconsistent with each other")]
    InconsistentShards,
}

/// A metadata backup that was found on the disks.
#[derive(Debug)]
pub struct FoundBackup {
    /// The backup's sequence number; the newest backup has the highest.
    pub number: u64,
    /// The backup, if it is complete. Restoring an incremental backup also requires the backups
    /// that it is based on.
    pub backup: Result<Backup, IncompleteBackup>,
}

/// Why a backup cannot be restored.
#[derive(Debug, Error)]
pub enum IncompleteBackup {
    /// The backup was interrupted, or is being removed.
    #[error("the metadata backup was never finished, or has been partly removed")]
    Unfinished,
    /// The backup's catalogue (the chunk that lists its other chunks) cannot be read.
    #[error("failed to read the metadata backup's catalogue (its list of chunks): {0}")]
    Catalogue(#[from] RecoveryError),
    /// Some chunks have too few shards on the available disks.
    #[error(
        "{chunks} of the backup's chunks cannot be reconstructed: too few of their shards are on \
         the available disks"
    )]
    MissingChunks { chunks: usize },
}

impl RecoveryDisks {
    /// Opens the disks in these directories. Also returns the directories that failed to open, with
    /// their errors. This call blocks.
    pub fn open(
        cluster: ClusterId,
        cluster_key: ClusterKey,
        dirs: &[PathBuf],
    ) -> (Self, Vec<(PathBuf, OpenError)>) {
        let mut sources = Vec::<Box<dyn RecoverySource>>::new();
        let mut open_failures = Vec::new();
        for dir in dirs {
            match OfflineDiskStore::open(dir, cluster) {
                Ok(source) => sources.push(Box::new(source)),
                Err(error) => open_failures.push((dir.clone(), error)),
            }
        }
        (
            Self {
                cluster,
                cluster_key,
                sources,
                unreadable_shards: Mutex::default(),
            },
            open_failures,
        )
    }

    /// Returns the number of open disks.
    pub fn disk_count(&self) -> usize {
        self.sources.len()
    }

    /// Returns the shards that were skipped since the last call.
    pub fn take_unreadable_shards(&self) -> BTreeMap<DiskId, UnreadableShards> {
        std::mem::take(&mut self.unreadable_shards.lock())
    }

    /// Returns all backups, newest first. This call blocks.
    pub fn list_backups(&self) -> Vec<FoundBackup> {
        let mut present_shard_masks: BTreeMap<StripeId, u16> = BTreeMap::new();
        for source in &self.sources {
            for StoredCopy { key, .. } in
                iter_copies_from(&**source, chunk_stripe_id(0, 0), COPIES_PER_PAGE)
            {
                *present_shard_masks.entry(key.stripe).or_default() |= 1 << key.index.get();
            }
        }
        let mut backup_numbers: Vec<u64> = present_shard_masks
            .keys()
            .map(|stripe_id| stripe_id.lease.0)
            .collect();
        backup_numbers.dedup();
        let backups = backup_numbers.into_iter().rev().map(|backup_number| {
            let backup = self.load_backup(backup_number, &present_shard_masks);
            FoundBackup {
                number: backup_number,
                backup,
            }
        });
        backups.collect()
    }

    fn load_backup(
        &self,
        backup_number: u64,
        present_shard_masks: &BTreeMap<StripeId, u16>,
    ) -> Result<Backup, IncompleteBackup> {
        let shape = self.find_backup_shape(backup_number);
        let catalogue_stripe_id = stripe_id_with_shape(chunk_stripe_id(backup_number, 0), shape);
        if !present_shard_masks.contains_key(&catalogue_stripe_id) {
            return Err(IncompleteBackup::Unfinished);
        }
        let backup = Backup::from_bytes(&self.read_chunk(catalogue_stripe_id, shape)?)
            .map_err(|_| SealError::UnknownFormat);
        let backup = backup.map_err(RecoveryError::Decryption)?;
        let has_too_few_shards = |stripe_id: &StripeId| {
            present_shard_masks
                .get(&stripe_id_with_shape(*stripe_id, shape))
                .is_none_or(|shard_mask| {
                    (shard_mask.count_ones() as usize) < shape.data_shard_count()
                })
        };
        match backup
            .catalogue
            .chunk_stripe_ids()
            .filter(has_too_few_shards)
            .count()
        {
            0 => Ok(backup),
            missing_chunk_count => Err(IncompleteBackup::MissingChunks {
                chunks: missing_chunk_count,
            }),
        }
    }

    /// Returns the erasure-code layout (shape) of a backup's stripes, which sets their number of
    /// data shards. The shape is read from a chunk's stripe id.
    ///
    /// The shape cannot be inferred from the surviving shards, because a stripe that has lost
    /// shards looks like one that was written with fewer data shards.
    fn find_backup_shape(&self, backup_number: u64) -> Shape {
        let first_copies = self.sources.iter().filter_map(|source| {
            iter_copies_from(&**source, chunk_stripe_id(backup_number, 0), 1).next()
        });
        first_copies
            .map(|copy| copy.key.stripe)
            .find(|stripe_id| stripe_id.lease.0 == backup_number)
            .and_then(chunk_shape)
            .unwrap_or(Shape::FULL)
    }

    /// Returns a reader for one metadata group's snapshot within a backup.
    pub fn snapshot_reader(
        self: &Arc<Self>,
        backup_number: u64,
        snapshot: &GroupSnapshot,
    ) -> Box<dyn Read + Send> {
        let chunk_numbers = snapshot.first_chunk_number
            ..snapshot
                .first_chunk_number
                .saturating_add(snapshot.chunk_count);
        Box::new(SnapshotReader {
            disks: Arc::clone(self),
            backup_number,
            shape: None,
            remaining_chunk_numbers: chunk_numbers,
            current_chunk: io::Cursor::default(),
        })
    }

    /// Scans these disks for the ids that are in use. Returns the disk ids, the highest backup
    /// number, and the highest gateway lease id. This call blocks.
    pub fn scan_used_ids(&self) -> UsedIds {
        let mut used_ids = UsedIds::default();
        for source in &self.sources {
            used_ids.disks.push(source.node_and_disk_id());
            let mut next_start_stripe_id = Some(StripeId::from_bytes([0; StripeId::BYTES]));
            // Stripes with the same lease id or backup number are adjacent in key order, and there
            // may be millions of them. Read only the first of each such run, and then seek past the
            // rest.
            while let Some(start_stripe_id) = next_start_stripe_id.take()
                && let Some(StoredCopy {
                    key: ShardKey { stripe, .. },
                    ..
                }) = iter_copies_from(&**source, start_stripe_id, 1).next()
            {
                match stripe.meta_group {
                    MetaGroupId::BACKUP_STRIPES => {
                        used_ids.highest_backup_number =
                            used_ids.highest_backup_number.max(stripe.lease.0);
                    }
                    _ => used_ids.highest_lease_id = used_ids.highest_lease_id.max(stripe.lease),
                }
                let last_stripe_id_of_lease = u128::from_be_bytes(
                    StripeId {
                        counter: u64::MAX,
                        ..stripe
                    }
                    .to_bytes(),
                );
                next_start_stripe_id = last_stripe_id_of_lease
                    .checked_add(1)
                    .map(|next_id| StripeId::from_bytes(next_id.to_be_bytes()));
            }
        }
        used_ids
    }

    /// Iterates over all shards except those of backups, in stripe order. If a disk's shard index
    /// cannot be read, the error is logged and the rest of that disk is skipped.
    pub fn shards(&self) -> impl Iterator<Item = StoredShard> + '_ {
        let mut shards_per_disk: Vec<_> = self
            .sources
            .iter()
            .map(|source| non_backup_shards(&**source).peekable())
            .collect();
        std::iter::from_fn(move || {
            let lowest_stripe_id = shards_per_disk
                .iter_mut()
                .filter_map(|disk_shards| disk_shards.peek().map(|shard| shard.stripe))
                .min()?;
            shards_per_disk.iter_mut().find_map(|disk_shards| {
                disk_shards.next_if(|shard| shard.stripe == lowest_stripe_id)
            })
        })
    }

    /// Reads and decrypts a backup chunk.
    fn read_chunk(&self, stripe_id: StripeId, shape: Shape) -> Result<Vec<u8>, RecoveryError> {
        Ok(decrypt_chunk(
            &self.cluster_key,
            self.cluster,
            stripe_id,
            &self.read_stripe(stripe_id, shape)?,
        )?)
    }

    /// Reads a stripe's data, including padding, from any shards that are readable.
    fn read_stripe(&self, stripe_id: StripeId, shape: Shape) -> Result<Vec<u8>, RecoveryError> {
        let mut shards: [Option<Vec<u8>>; TOTAL_SHARDS] = [const { None }; TOTAL_SHARDS];
        let mut readable_shard_count = 0;
        for source in &self.sources {
            for copy in iter_copies_from(&**source, stripe_id, TOTAL_SHARDS) {
                if copy.key.stripe != stripe_id || readable_shard_count == shape.data_shard_count()
                {
                    break;
                }
                let Some(empty_entry @ None) = shards.get_mut(copy.key.index.get()) else {
                    continue;
                };
                match source.read_shard(&copy) {
                    Ok(payload) => {
                        *empty_entry = Some(payload);
                        readable_shard_count += 1;
                    }
                    Err(error) => {
                        let mut shards_by_disk = self.unreadable_shards.lock();
                        let unreadable = shards_by_disk
                            .entry(source.node_and_disk_id().1)
                            .or_default();
                        unreadable.keys.insert(copy.key);
                        unreadable.last_error = error.to_string();
                    }
                }
            }
        }
        if readable_shard_count < shape.data_shard_count() {
            return Err(RecoveryError::TooFewShards {
                readable_shards: readable_shard_count,
                shape,
            });
        }
        decode_stripe_data(&shards, shape).ok_or(RecoveryError::InconsistentShards)
    }
}

/// Iterates over a disk's shard copies, starting at `start_stripe_id`. Fetches them in pages of
/// `page_size`. If a page cannot be fetched, the error is logged and the iteration ends. Calls to
/// `next` block.
fn iter_copies_from(
    source: &dyn RecoverySource,
    start_stripe_id: StripeId,
    page_size: usize,
) -> impl Iterator<Item = StoredCopy> + '_ {
    let lowest_key = |index| ShardKey {
        stripe: start_stripe_id,
        index,
        digest: Digest([0; DIGEST_BYTES]),
    };
    let mut cursor = ShardIndex::new(0).map(lowest_key);
    let mut is_last_page = false;
    let mut page_copies = Vec::new().into_iter();
    std::iter::from_fn(move || {
        loop {
            if let Some(copy) = page_copies.next() {
                return Some(copy);
            }
            if is_last_page {
                return None;
            }
            let CopyPage {
                copies,
                next_cursor,
            } = source
                .list_copies(cursor, page_size)
                .unwrap_or_else(|error| {
                    tracing::error!(
                        target_id = %source.node_and_disk_id().1,
                        %error,
                        "failed to list a disk's shards; skipping the rest of the disk"
                    );
                    CopyPage::default()
                });
            page_copies = copies.into_iter();
            cursor = next_cursor;
            is_last_page = next_cursor.is_none();
        }
    })
}

/// Iterates over a disk's shards, excluding those of metadata backups, in stripe order.
fn non_backup_shards(source: &dyn RecoverySource) -> impl Iterator<Item = StoredShard> + '_ {
    let (_, disk) = source.node_and_disk_id();
    let copies = iter_copies_from(
        source,
        StripeId::from_bytes([0; StripeId::BYTES]),
        COPIES_PER_PAGE,
    );
    let shards = copies.map(move |copy| StoredShard {
        stripe: copy.key.stripe,
        shard_index: copy.key.index,
        digest: copy.key.digest,
        disk,
        bytes: copy.record_bytes as u32,
    });
    shards.take_while(|shard| !shard.stripe.is_backup())
}

/// Concatenates the data shards, reconstructing any that are missing.
pub(crate) fn decode_stripe_data(
    shards: &[Option<Vec<u8>>; TOTAL_SHARDS],
    shape: Shape,
) -> Option<Vec<u8>> {
    let shard_bytes = shards.iter().flatten().map(Vec::len).max()?;
    if shards
        .iter()
        .flatten()
        .any(|shard| shard.len() != shard_bytes)
    {
        return None;
    }
    let mut data = vec![0; shard_bytes * shape.data_shard_count()];
    let mut missing_shards = Vec::new();
    for (index, shard_buffer) in ShardIndex::all().zip(data.chunks_mut(shard_bytes)) {
        match shards.get(index.get()).and_then(Option::as_ref) {
            Some(shard) => shard_buffer.copy_from_slice(shard),
            None => missing_shards.push((index.get(), shard_buffer)),
        }
    }
    let present_shards = shards.each_ref().map(Option::as_deref);
    reconstruct_shortened(&*best_codec(), shape, &present_shards, &mut missing_shards).ok()?;
    Some(data)
}

/// Reads a snapshot's chunks sequentially, keeping one in memory.
struct SnapshotReader {
    disks: Arc<RecoveryDisks>,
    backup_number: u64,
    /// The stripes' erasure-code layout. `None` until the first read, because looking it up blocks
    /// on disk or network I/O.
    shape: Option<Shape>,
    remaining_chunk_numbers: Range<u64>,
    current_chunk: io::Cursor<Vec<u8>>,
}

impl Read for SnapshotReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let bytes_read = self.current_chunk.read(out)?;
            if bytes_read > 0 || out.is_empty() {
                return Ok(bytes_read);
            }
            let Some(chunk_number) = self.remaining_chunk_numbers.next() else {
                return Ok(0);
            };
            let shape = *self
                .shape
                .get_or_insert_with(|| self.disks.find_backup_shape(self.backup_number));
            let stripe_id =
                stripe_id_with_shape(chunk_stripe_id(self.backup_number, chunk_number), shape);
            let chunk_data = self.disks.read_chunk(stripe_id, shape).map_err(|error| {
                io::Error::other(format!(
                    "failed to read chunk {chunk_number} of metadata backup {}: {error}",
                    self.backup_number
                ))
            })?;
            self.current_chunk = io::Cursor::new(chunk_data);
        }
    }
}
