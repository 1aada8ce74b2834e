//! Backups of the metadata: their names on the disks, their table of contents, and how they are closed.
//!
//! A backup is one snapshot of every Raft group, cut into pieces; each piece is a stripe like any other, 10+4, on the nodes' disks. It has
//! to be found when no metadata is left, so no table names its stripes: they lie under a metadata group of their own
//! ([`MetaGroupId::BACKUPS`]), the number of the backup stands where others have their lease, and the piece's number is the counter. Piece 0 is
//! the catalogue, written last: a backup without one is none. A [`Backup`] is full, or an increment: then it is restored on top of others
//! ([`Chains`]). `docs/adr/0009-metadata-backup.md` tells why it is so.
//!
//! Nothing here stores or reads: gateways write the stripes, and whoever restores reads them off the disks.

mod chain;
mod inventory;
mod seal;

pub use chain::{Chain, Chains};
pub use inventory::{StoredShard, UsedIds};
pub use seal::{CHUNK_BYTES_MAX, SealError, Sealer, open};

use serde::{Deserialize, Serialize};
use tenfour_types::{ClusterId, LeaseId, MetaGroupId, StripeId, Wire};

/// The stripe that a piece of a backup is stored as; piece 0 is the catalogue.
pub fn chunk_stripe_id(backup: u64, number: u64) -> StripeId {
    StripeId { meta_group: MetaGroupId::BACKUPS, lease: LeaseId(backup), counter: number }
}

/// What piece 0 holds: what a whole backup consists of, and what it builds on.
///
/// Before level 3 it is a [`Catalogue`] alone, which is version 1 of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Backup {
    /// What it consists of.
    pub catalogue: Catalogue,
    /// The series that it belongs to, 0 when it was taken before level 3: only backups of one series build on each other. A restoration begins another.
    pub series: u128,
    /// Of an increment: the backup on which it was taken.
    pub parent: u64,
    /// Of an increment: the log index of each index group after which it has what changed. A full one has none.
    pub since: Vec<(MetaGroupId, u64)>,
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
        Self { catalogue, series: 0, parent: 0, since: Vec::new() }
    }
}

impl Backup {
    /// Whether it needs no other.
    pub fn is_full(&self) -> bool {
        self.since.is_empty()
    }

    /// After which log index it has what changed in a group; `None` when it has everything.
    pub fn since(&self, group: MetaGroupId) -> Option<u64> {
        self.since.iter().find(|(of, _)| *of == group).map(|(_, since)| *since)
    }
}

/// What a whole backup consists of.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Catalogue {
    /// Of which cluster.
    pub cluster: ClusterId,
    /// Its number: a later backup has a higher one.
    pub number: u64,
    /// When the groups were cut, by the clock of who did it, milliseconds since 1970. For people.
    pub taken_ms: u64,
    /// Group 0, then the index groups, in order.
    pub parts: Vec<GroupSnapshot>,
}

impl Wire for Catalogue {
    const NAME: &'static str = "metadata backup catalogue";
}

/// One group's snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupSnapshot {
    /// The group.
    pub group: MetaGroupId,
    /// The log index that it was cut at.
    pub applied: u64,
    /// Its first piece.
    pub first_chunk: u64,
    /// How many there are.
    pub chunks: u64,
    /// Length of the snapshot, bytes.
    pub bytes: u64,
}

impl Catalogue {
    /// All pieces but the catalogue itself.
    pub fn chunks(&self) -> impl Iterator<Item = StripeId> {
        let numbers =
            self.parts.iter().flat_map(|part| part.first_chunk..part.first_chunk.saturating_add(part.chunks));
        numbers.map(|number| chunk_stripe_id(self.number, number))
    }

    /// Length of all snapshots together, bytes.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().fold(0, |sum: u64, part| sum.saturating_add(part.bytes))
    }
}
