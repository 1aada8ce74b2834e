//! Reads a cluster's disks without the metadata service, mainly to recover metadata backups.
//!
//! Disks are read directly from their directories while no node runs, or through nodes that are
//! waiting for metadata. Any ten shards of a stripe suffice, wherever they are, so up to four of
//! fourteen disks may be missing. This module writes no records, and verifies everything that it
//! reads: shards by their digests, backup chunks with the cluster key.

mod discovery;
mod nodes;

pub use discovery::{Discovered, discover};
pub use nodes::NodeAddress;

use crate::peer::FetchError;
use crate::store::{OfflineTarget, OpenError, Page, ShardKey, StoredCopy};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use tenfour_metadata_client::backup::{
    Backup, GroupSnapshot, SealError, StoredShard, UsedIds, chunk_stripe_id, open,
};
use tenfour_rdma::ClusterKey;
use tenfour_types::limits::{DATA_SHARDS, DIGEST_BYTES, TOTAL_SHARDS};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{ClusterId, Digest, MetaGroupId, NodeId, ShardIndex, StripeId, TargetId, Wire};
use thiserror::Error;

/// Page size for long listings of copies.
const BATCH_COPIES: usize = 4096;

/// Why a local or remote disk cannot be read.
#[derive(Debug, thiserror::Error)]
enum TargetError {
    #[error(transparent)]
    Index(fjall::Error),
    #[error(transparent)]
    Shard(ShardError),
    #[error(transparent)]
    Remote(FetchError),
}

/// A disk that can be read without metadata. All methods block.
trait RecoverySource: Send + Sync {
    fn id(&self) -> (NodeId, TargetId);
    /// Returns about `limit` copies after the key `after`, in order.
    fn copies(&self, after: Option<ShardKey>, limit: usize) -> Result<Page, TargetError>;
    /// Reads and verifies a shard's payload.
    fn read(&self, copy: &StoredCopy) -> Result<Vec<u8>, TargetError>;
}

impl RecoverySource for OfflineTarget {
    fn id(&self) -> (NodeId, TargetId) {
        (self.superblock().node, self.superblock().target)
    }
    fn copies(&self, after: Option<ShardKey>, limit: usize) -> Result<Page, TargetError> {
        Self::copies(self, after, limit).map_err(TargetError::Index)
    }
    fn read(&self, copy: &StoredCopy) -> Result<Vec<u8>, TargetError> {
        Self::read(self, &copy.key).map_err(TargetError::Shard)
    }
}

/// The disks of a cluster without metadata.
pub struct RecoveryDisks {
    cluster: ClusterId,
    key: ClusterKey,
    targets: Vec<Box<dyn RecoverySource>>,
}

/// Why a stripe cannot be read.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// Fewer than ten shards are readable.
    #[error("only {found} of its 14 shards are readable; 10 are required")]
    TooFewShards { found: usize },
    /// Decryption or authentication failed.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The shards contradict each other, because of a bug or tampering.
    #[error("its shards are inconsistent with each other")]
    InconsistentShards,
}

/// A backup that was found.
#[derive(Debug)]
pub struct FoundBackup {
    /// The newest backup has the highest number.
    pub number: u64,
    /// The backup, if it is complete. An incremental one also needs its ancestors.
    pub backup: Result<Backup, IncompleteBackup>,
}

/// Why a backup cannot be restored.
#[derive(Debug, Error)]
pub enum IncompleteBackup {
    /// It was interrupted, or is being removed.
    #[error("it was never finished, or has been partly removed")]
    Unfinished,
    /// Its catalogue cannot be read.
    #[error("failed to read its catalogue: {0}")]
    Catalogue(#[from] RecoveryError),
    /// Some chunks have fewer than ten shards on the available disks.
    #[error("{chunks} of its chunks have fewer than 10 shards on these disks")]
    Missing { chunks: usize },
}

impl RecoveryDisks {
    /// Opens the disks in these directories; also returns those that failed to open. Blocks.
    pub fn open(
        cluster: ClusterId,
        key: ClusterKey,
        dirs: &[PathBuf],
    ) -> (Self, Vec<(PathBuf, OpenError)>) {
        let (mut targets, mut failed) = (Vec::<Box<dyn RecoverySource>>::new(), Vec::new());
        for dir in dirs {
            match OfflineTarget::open(dir, cluster) {
                Ok(target) => targets.push(Box::new(target)),
                Err(error) => failed.push((dir.clone(), error)),
            }
        }
        (
            Self {
                cluster,
                key,
                targets,
            },
            failed,
        )
    }

    /// Returns the number of open disks.
    pub fn count(&self) -> usize {
        self.targets.len()
    }

    /// Returns all backups, newest first. Blocks.
    pub fn backups(&self) -> Vec<FoundBackup> {
        let mut shard_masks: BTreeMap<StripeId, u16> = BTreeMap::new();
        for target in &self.targets {
            for StoredCopy { key, .. } in
                copies_from(&**target, chunk_stripe_id(0, 0), BATCH_COPIES)
            {
                *shard_masks.entry(key.stripe).or_default() |= 1 << key.index.get();
            }
        }
        let mut numbers: Vec<u64> = shard_masks.keys().map(|stripe| stripe.lease.0).collect();
        numbers.dedup();
        let found = numbers.into_iter().rev().map(|number| {
            let backup = self.backup(number, &shard_masks);
            FoundBackup { number, backup }
        });
        found.collect()
    }

    fn backup(
        &self,
        number: u64,
        shard_masks: &BTreeMap<StripeId, u16>,
    ) -> Result<Backup, IncompleteBackup> {
        let first = chunk_stripe_id(number, 0);
        if !shard_masks.contains_key(&first) {
            return Err(IncompleteBackup::Unfinished);
        }
        let backup =
            Backup::from_bytes(&self.read_chunk(first)?).map_err(|_| SealError::UnknownFormat);
        let backup = backup.map_err(RecoveryError::Seal)?;
        let is_lost = |stripe: &StripeId| {
            shard_masks
                .get(stripe)
                .is_none_or(|shards| (shards.count_ones() as usize) < DATA_SHARDS)
        };
        match backup.catalogue.chunks().filter(is_lost).count() {
            0 => Ok(backup),
            chunks => Err(IncompleteBackup::Missing { chunks }),
        }
    }

    /// Returns a reader for one group's snapshot.
    pub fn snapshot(self: &Arc<Self>, backup: u64, part: &GroupSnapshot) -> Box<dyn Read + Send> {
        let chunks = part.first_chunk..part.first_chunk.saturating_add(part.chunks);
        Box::new(SnapshotReader {
            disks: Arc::clone(self),
            backup,
            chunks,
            current: io::Cursor::default(),
        })
    }

    /// Returns the ids that these disks show to have been used. Blocks.
    pub fn used_ids(&self) -> UsedIds {
        let mut used_ids = UsedIds::default();
        for target in &self.targets {
            used_ids.targets.push(target.id());
            let mut next = Some(StripeId::from_bytes([0; StripeId::BYTES]));
            // Skip from lease to lease, and from backup to backup, since each may have millions of
            // stripes.
            while let Some(from) = next.take()
                && let Some(StoredCopy {
                    key: ShardKey { stripe, .. },
                    ..
                }) = copies_from(&**target, from, 1).next()
            {
                match stripe.meta_group {
                    MetaGroupId::BACKUPS => used_ids.backup = used_ids.backup.max(stripe.lease.0),
                    _ => used_ids.lease = used_ids.lease.max(stripe.lease),
                }
                let last = u128::from_be_bytes(
                    StripeId {
                        counter: u64::MAX,
                        ..stripe
                    }
                    .to_bytes(),
                );
                next = last
                    .checked_add(1)
                    .map(|first| StripeId::from_bytes(first.to_be_bytes()));
            }
        }
        used_ids
    }

    /// Iterates over all shards except backups, in stripe order. Index errors are logged and
    /// skipped.
    pub fn shards(&self) -> impl Iterator<Item = StoredShard> + '_ {
        let mut iterators: Vec<_> = self
            .targets
            .iter()
            .map(|target| copy(&**target).peekable())
            .collect();
        std::iter::from_fn(move || {
            let first = iterators
                .iter_mut()
                .filter_map(|list| list.peek().map(|shard| shard.stripe))
                .min()?;
            iterators
                .iter_mut()
                .find_map(|list| list.next_if(|shard| shard.stripe == first))
        })
    }

    /// Reads and decrypts a backup chunk.
    fn read_chunk(&self, stripe: StripeId) -> Result<Vec<u8>, RecoveryError> {
        Ok(open(
            &self.key,
            self.cluster,
            stripe,
            &self.read_stripe(stripe)?,
        )?)
    }

    /// Reads a stripe's data, including padding, from any ten readable shards.
    fn read_stripe(&self, stripe: StripeId) -> Result<Vec<u8>, RecoveryError> {
        let mut shards: [Option<Vec<u8>>; TOTAL_SHARDS] = [const { None }; TOTAL_SHARDS];
        let mut found = 0;
        for target in &self.targets {
            for copy in copies_from(&**target, stripe, TOTAL_SHARDS) {
                if copy.key.stripe != stripe || found == DATA_SHARDS {
                    break;
                }
                let Some(slot @ None) = shards.get_mut(copy.key.index.get()) else {
                    continue;
                };
                match target.read(&copy) {
                    Ok(payload) => {
                        *slot = Some(payload);
                        found += 1;
                    }
                    Err(error) => {
                        let (index, target_id) = (copy.key.index, target.id().1);
                        tracing::warn!(
                            %stripe,
                            %index,
                            %target_id,
                            %error,
                            "failed to read a shard"
                        );
                    }
                }
            }
        }
        if found < DATA_SHARDS {
            return Err(RecoveryError::TooFewShards { found });
        }
        decode_data(&shards).ok_or(RecoveryError::InconsistentShards)
    }
}

/// Iterates over a disk's copies from stripe `start` on, `batch_size` at a time. An index error is
/// logged and ends the iteration. Blocks.
fn copies_from(
    target: &dyn RecoverySource,
    from: StripeId,
    batch_size: usize,
) -> impl Iterator<Item = StoredCopy> + '_ {
    let before = |index| ShardKey {
        stripe: from,
        index,
        digest: Digest([0; DIGEST_BYTES]),
    };
    let (mut after, mut is_last) = (ShardIndex::new(0).map(before), false);
    let mut page = Vec::new().into_iter();
    std::iter::from_fn(move || {
        loop {
            if let Some(copy) = page.next() {
                return Some(copy);
            }
            if is_last {
                return None;
            }
            let Page { copies, next } = target.copies(after, batch_size).unwrap_or_else(|error| {
                tracing::error!(
                    target_id = %target.id().1,
                    %error,
                    "failed to list a disk's shards; skipping the rest of the disk"
                );
                Page::default()
            });
            (page, after, is_last) = (copies.into_iter(), next, next.is_none());
        }
    })
}

/// Iterates over a disk's object shards, in stripe order.
fn copy(target: &dyn RecoverySource) -> impl Iterator<Item = StoredShard> + '_ {
    let (_, id) = target.id();
    let copies = copies_from(
        target,
        StripeId::from_bytes([0; StripeId::BYTES]),
        BATCH_COPIES,
    );
    let stored = copies.map(
        move |StoredCopy {
                  key:
                      ShardKey {
                          stripe,
                          index,
                          digest,
                      },
                  record_bytes,
                  ..
              }| {
            StoredShard {
                stripe,
                index,
                digest,
                target: id,
                bytes: record_bytes as u32,
            }
        },
    );
    stored.take_while(|shard| !shard.stripe.is_backup())
}

/// Concatenates the data shards, reconstructing any that are missing.
fn decode_data(shards: &[Option<Vec<u8>>; TOTAL_SHARDS]) -> Option<Vec<u8>> {
    let bytes = shards.iter().flatten().map(Vec::len).max()?;
    if shards.iter().flatten().any(|shard| shard.len() != bytes) {
        return None;
    }
    let mut data = vec![0; bytes * DATA_SHARDS];
    let mut missing = Vec::new();
    for (index, slot) in ShardIndex::all().zip(data.chunks_mut(bytes)) {
        match shards.get(index.get()).and_then(Option::as_ref) {
            Some(shard) => slot.copy_from_slice(shard),
            None => missing.push((index.get(), slot)),
        }
    }
    let present = shards.each_ref().map(Option::as_deref);
    tenfour_erasure::best()
        .reconstruct(&present, &mut missing)
        .ok()?;
    Some(data)
}

/// Reads a snapshot's chunks sequentially, keeping one in memory.
struct SnapshotReader {
    disks: Arc<RecoveryDisks>,
    backup: u64,
    chunks: Range<u64>,
    current: io::Cursor<Vec<u8>>,
}

impl Read for SnapshotReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.current.read(out)?;
            if read > 0 || out.is_empty() {
                return Ok(read);
            }
            let Some(number) = self.chunks.next() else {
                return Ok(0);
            };
            let content = self
                .disks
                .read_chunk(chunk_stripe_id(self.backup, number))
                .map_err(|error| {
                    io::Error::other(format!("chunk {number} of backup {}: {error}", self.backup))
                })?;
            self.current = io::Cursor::new(content);
        }
    }
}
