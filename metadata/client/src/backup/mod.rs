//! Metadata backups: their stripe ids, catalogue and encryption.
//!
//! A backup consists of one snapshot of every Raft group, and is split into chunks. Each chunk is
//! stored as a regular stripe. All chunks of a backup have the same shape (number of data shards).
//!
//! A backup must be discoverable without any metadata, so no table references its stripes. Instead,
//! the fields of each [`StripeId`] identify the backup:
//!
//! - `meta_group` is the reserved value [`MetaGroupId::BACKUP_STRIPES`];
//! - `lease` is the backup number;
//! - `counter` is the chunk number.
//!
//! Chunk 0 is the catalogue, which lists the other chunks. It is written last, so a backup without
//! a catalogue is incomplete.
//!
//! A [`Backup`] is either full or incremental. An incremental backup is restored on top of earlier
//! ones, which [`SmallestChains`] selects. `docs/adr/0009-metadata-backup.md` explains the design.
//!
//! This module does no I/O. Gateways write the stripes, and a restore reads them from the disks.

mod chain;
mod inventory;
mod seal;

pub use chain::{BackupChain, SmallestChains};
pub use inventory::{StoredShard, UsedIds};
pub use seal::{ChunkSealer, SealError, chunk_bytes_max, decrypt_chunk};

use serde::{Deserialize, Serialize};
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::{ClusterId, LeaseId, MetaGroupId, Shape, StripeId, Wire};

/// Bit position of the shape within a backup stripe's `counter`. The bits from here up hold the
/// number of omitted data shards, which is `DATA_SHARDS` minus the stripe's data shard count. The
/// shape must be in the id, because no metadata describes backup stripes. This is part of the
/// on-disk format.
const OMITTED_SHARDS_SHIFT: u32 = 56;

/// Returns the stripe id that a backup's chunk has if it is stored as a full 10+4 stripe. For other
/// shapes, pass the result to [`stripe_id_with_shape`], which returns a higher id.
pub fn chunk_stripe_id(backup_number: u64, chunk_number: u64) -> StripeId {
    StripeId {
        meta_group: MetaGroupId::BACKUP_STRIPES,
        lease: LeaseId(backup_number),
        counter: chunk_number,
    }
}

/// Encodes `shape` in a chunk's stripe id. The chunk is encrypted and stored under the returned id.
pub fn stripe_id_with_shape(base_stripe_id: StripeId, shape: Shape) -> StripeId {
    let omitted_shards = (DATA_SHARDS - shape.data_shard_count()) as u64;
    StripeId {
        counter: base_stripe_id.counter | omitted_shards << OMITTED_SHARDS_SHIFT,
        ..base_stripe_id
    }
}

/// Returns the shape of a stored chunk, or `None` if its id is invalid.
pub fn chunk_shape(stripe_id: StripeId) -> Option<Shape> {
    Shape::new(DATA_SHARDS.checked_sub((stripe_id.counter >> OMITTED_SHARDS_SHIFT) as usize)?)
}

/// The content of chunk 0: the backup's catalogue, and its relation to earlier backups.
///
/// Before feature level 3, chunk 0 holds just a [`Catalogue`]. That is version 1 of the format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Backup {
    pub catalogue: Catalogue,
    /// Identifies the series of backups taken since the cluster was created or last restored. A
    /// backup builds only on backups of its own series. The id is 0 for backups taken before
    /// feature level 3.
    pub series_id: u128,
    /// For an incremental backup, the number of the backup that it is based on; 0 for a full
    /// backup.
    pub parent_number: u64,
    /// For each metadata group that holds objects, the Raft log index after which this incremental
    /// backup holds the group's changes. Empty for a full backup.
    pub base_log_indexes: Vec<(MetaGroupId, u64)>,
}

impl Wire for Backup {
    const NAME: &'static str = "metadata backup catalogue";
    const VERSION: u8 = 2;

    fn from_body(version: u8, body: &[u8]) -> Option<Self> {
        match version {
            1 => Catalogue::from_body(version, body).map(Self::from),
            _ => match postcard::take_from_bytes(body) {
                Ok((backup, [])) => Some(backup),
                _ => None,
            },
        }
    }
}

impl From<Catalogue> for Backup {
    fn from(catalogue: Catalogue) -> Self {
        Self {
            catalogue,
            series_id: 0,
            parent_number: 0,
            base_log_indexes: Vec::new(),
        }
    }
}

impl Backup {
    pub fn is_full(&self) -> bool {
        self.base_log_indexes.is_empty()
    }

    /// Returns the Raft log index after which the backup holds the changes of `group`. Returns
    /// `None` if the backup holds a full snapshot of that group.
    pub fn base_log_index(&self, group: MetaGroupId) -> Option<u64> {
        self.base_log_indexes
            .iter()
            .find(|(group_id, _)| *group_id == group)
            .map(|(_, log_index)| *log_index)
    }
}

/// The list of a backup's snapshots and chunks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Catalogue {
    pub cluster: ClusterId,
    /// Later backups have higher numbers.
    pub number: u64,
    /// Snapshot time by the gateway's clock, in milliseconds since the Unix epoch. Informational
    /// only.
    pub created_ms: u64,
    /// The snapshot of metadata group 0, followed by those of the other groups in id order.
    pub snapshots: Vec<GroupSnapshot>,
}

impl Wire for Catalogue {
    const NAME: &'static str = "metadata backup catalogue";
}

/// Describes one metadata group's snapshot, and the consecutive chunks that store it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupSnapshot {
    pub group: MetaGroupId,
    /// The last Raft log index that the snapshot includes.
    pub applied_index: u64,
    pub first_chunk_number: u64,
    pub chunk_count: u64,
    pub bytes: u64,
}

impl Catalogue {
    /// Returns the stripe ids of all chunks except the catalogue.
    pub fn chunk_stripe_ids(&self) -> impl Iterator<Item = StripeId> {
        let chunk_numbers = self.snapshots.iter().flat_map(|snapshot| {
            snapshot.first_chunk_number
                ..snapshot
                    .first_chunk_number
                    .saturating_add(snapshot.chunk_count)
        });
        chunk_numbers.map(|chunk_number| chunk_stripe_id(self.number, chunk_number))
    }

    /// Returns the total size of the snapshots.
    pub fn total_bytes(&self) -> u64 {
        self.snapshots
            .iter()
            .fold(0, |sum: u64, snapshot| sum.saturating_add(snapshot.bytes))
    }
}
