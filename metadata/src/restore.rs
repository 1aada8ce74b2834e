//! Founds the replicas of the metadata service again while none of them runs, from a backup or from the one replica that is left.
//!
//! Every replica that is built gets a whole copy: the first one's is read from there and made a state to go on from, the others are copies of it. Those
//! that are not built are members whose stores were lost: they join the others when they start with empty folders, as any such replica does.
//! They are built beside their places, under another name, and put there when all are whole ([`Restored::publish`]): a restoration that was cut off is
//! started over, or taken up where only that last step was left. Invariant: no folder that holds a replica is ever written to, and until all are
//! whole, whatever is in their places stays there.
//!
//! The cluster keeps its id. The replicas are other lives of their ids, so that none of the old ones, should it turn up, is let in.

mod compare;
mod load;
mod replica_dir;
mod staging;
mod survivor;
#[cfg(test)]
mod tests;

pub use compare::{Comparison, Mismatch};
pub use load::OpenPart;
pub use survivor::{Survivor, running_replicas};

use crate::raft_types::Replica;
use crate::store::{Database, Identity, IdentityError, StoreError};
use crate::table::TableError;
use replica_dir::{ReplicaDir, marker_time_ms, read_marker, write_marker};
use staging::StagedReplica;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tenfour_metadata_client::backup::{Chain, StoredShard, UsedIds};
use tenfour_types::{ClusterId, HostPort, MetaGroupId};
use thiserror::Error;

/// In the mark of what was not restored from a backup.
const FROM_REPLICA_SUFFIX: &str = " of a replica";
/// Said of a place where there is neither the replica nor what was built for it: in a mount point it is built inside, else beside the folder.
const STAGING_MISSING: &str = "its staging directory is missing: a disk may have been mounted or unmounted there during the restore. Nothing was installed. Run the command again";

/// Where a replica is to be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaLocation {
    /// Where it will listen.
    pub address: HostPort,
    /// Its folder: there is none, or it is empty.
    pub dir: PathBuf,
}

/// Why nothing was restored.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// There is something that might be needed.
    #[error("{} already contains a replica of the metadata service; it was not modified", .0.display())]
    Occupied(PathBuf),
    /// The backup, or the disks that it is read from.
    #[error("failed to restore the backup of group {group}: {error}")]
    Backup {
        /// Which group.
        group: u16,
        /// What is wrong.
        error: TableError,
    },
    /// There is no replica of this cluster.
    #[error("{} does not contain a metadata replica of this cluster", .0.display())]
    NoReplica(PathBuf),
    /// The replica that was left.
    #[error("failed to recover group {group} from the replica: {error}. Restore a backup instead")]
    Survivor {
        /// Which group.
        group: u16,
        /// What is wrong.
        error: TableError,
    },
    /// The groups of the replica that was left are not of one time.
    #[error(
        "the replica was still catching up: its copy of group {0} is inconsistent with the other groups. Restore a backup instead"
    )]
    Behind(MetaGroupId),
    /// The log store, old or new.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The new identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The folders.
    #[error("{}: {error}", dir.display())]
    Directory {
        /// Which.
        dir: PathBuf,
        /// What happened.
        error: io::Error,
    },
}

/// The state that the replicas are founded with.
pub enum RestoreFrom<'a> {
    /// A backup's.
    Backup {
        /// It, and those that it follows on.
        chain: &'a Chain,
        /// Reads them.
        open: &'a mut OpenPart<'a>,
    },
    /// That of the replica that is left.
    Replica(&'a Survivor),
}

impl RestoreFrom<'_> {
    fn cluster(&self) -> ClusterId {
        match self {
            Self::Backup { chain, .. } => chain.newest().catalogue.cluster,
            Self::Replica(survivor) => survivor.cluster(),
        }
    }

    /// Of a replica those with which it began: what has come by splits since is added as its group 0 knows it.
    fn index_groups(&self) -> u16 {
        match self {
            Self::Backup { chain, .. } => chain.newest().catalogue.parts.len().saturating_sub(1) as u16,
            Self::Replica(survivor) => survivor.index_groups(),
        }
    }
}

/// What a restoration is made of.
pub struct RestoreInput<'a, 's> {
    /// The state.
    pub state: RestoreFrom<'s>,
    /// The other replicas, by number, which join when they start with empty folders.
    pub others: &'a BTreeMap<u64, HostPort>,
    /// What was in use when everything stopped.
    pub in_use: &'a UsedIds,
    /// All shards that the disks hold, in the order of their stripes; `None`: the state is not held against them.
    pub shards: Option<&'a mut dyn Iterator<Item = StoredShard>>,
    /// Told of each stripe that the restored table and the disks do not agree on.
    pub on_mismatch: &'a mut dyn FnMut(Mismatch),
}

/// Replicas that are whole, beside their places.
#[must_use]
#[derive(Debug)]
pub struct Restored {
    locations: BTreeMap<u64, ReplicaLocation>,
    marker: String,
}

impl Restored {
    /// Whether they were made from the replica that was left, not from a backup.
    pub fn is_from_replica(&self) -> bool {
        self.marker.contains(FROM_REPLICA_SUFFIX)
    }

    /// When all of them were whole, milliseconds since 1970: what the cluster has done since, if it went on without them, they do not know.
    pub fn completed_ms(&self) -> Result<u64, RestoreError> {
        let unpublished = self.unpublished()?;
        unpublished.first().map_or(Ok(0), |location| marker_time_ms(&staging_dir(&location.dir)))
    }

    /// Folders in which something is that has to be moved away first.
    pub fn occupied_dirs(&self) -> Result<Vec<&Path>, RestoreError> {
        let mut found = Vec::new();
        for ReplicaLocation { dir, .. } in self.unpublished()? {
            if ReplicaDir::new(dir).is_occupied()? {
                found.push(&**dir);
            }
        }
        Ok(found)
    }

    /// Moves that away, under a name with this time, and says where it is now.
    pub fn move_aside(&self, dir: &Path, seconds: u64) -> Result<PathBuf, RestoreError> {
        ReplicaDir::new(dir).move_aside(seconds)
    }

    /// Puts the replicas into their places, one after the other.
    pub fn publish(self) -> Result<(), RestoreError> {
        self.unpublished()?.into_iter().try_for_each(|location| ReplicaDir::new(&location.dir).install())
    }

    /// The places of those that are not there yet.
    fn unpublished(&self) -> Result<Vec<&ReplicaLocation>, RestoreError> {
        let mut unpublished = Vec::new();
        for location in self.locations.values() {
            if read_marker(&staging_dir(&location.dir))?.as_ref() == Some(&self.marker) {
                unpublished.push(location);
            } else if read_marker(&location.dir)?.as_ref() != Some(&self.marker) {
                return Err(dir_error(&location.dir, io::Error::other(STAGING_MISSING)));
            }
        }
        Ok(unpublished)
    }
}

/// A restoration that was cut off when all replicas were whole.
pub fn resume(locations: &BTreeMap<u64, ReplicaLocation>) -> Result<Option<Restored>, RestoreError> {
    Ok(unfinished_marker(locations)?.map(|marker| Restored { locations: locations.clone(), marker }))
}

/// Builds all replicas beside their places. Blocks; to be called on a thread of a tokio runtime that may.
pub fn restore(
    locations: &BTreeMap<u64, ReplicaLocation>,
    source: RestoreInput<'_, '_>,
) -> Result<(Restored, Comparison), RestoreError> {
    let RestoreInput { mut state, others, in_use, shards, on_mismatch } = source;
    // Each is finished where it was begun, whatever is mounted meanwhile.
    let staging_dirs: Vec<PathBuf> = locations.values().map(|location| staging_dir(&location.dir)).collect();
    for (ReplicaLocation { dir, .. }, staged) in locations.values().zip(&staging_dirs) {
        remove(staged)?;
        let parent = staged.parent().unwrap_or(dir);
        tenfour_metadata_client::dir::create(parent).map_err(|error| dir_error(parent, error))?;
    }
    let built = locations.iter().map(|(id, location)| (id, &location.address));
    let members: BTreeMap<u64, Replica> = others
        .iter()
        .chain(built)
        .map(|(id, address)| {
            // One that is not built is another life of its id than any that there was: its store is lost.
            let replica = Replica { address: address.to_string(), incarnation: rand::random() };
            (*id, replica)
        })
        .collect();
    let (mut first, mut comparison, mut shards): (Option<StagedReplica>, _, _) =
        (None, Comparison::default(), shards);
    for (id, dir) in locations.keys().zip(&staging_dirs) {
        let mut staged = StagedReplica::create(dir, *id, &members, &state)?;
        match &first {
            None => {
                staged.load(&mut state)?;
                staged.prepare_state(&state, in_use, locations, &members)?;
                comparison = staged.compare(shards.take(), on_mismatch)?;
            }
            Some(first) => staged.copy_from(first)?,
        }
        staged.init_logs()?;
        first.get_or_insert(staged);
    }
    drop(first);
    let origin = if matches!(state, RestoreFrom::Replica(_)) { FROM_REPLICA_SUFFIX } else { "" };
    let marker = format!("restoration {:032x}{origin}\n", rand::random::<u128>());
    for staged in &staging_dirs {
        write_marker(staged, &marker)?;
    }
    Ok((Restored { locations: locations.clone(), marker }, comparison))
}

/// The mark of a restoration that had all replicas whole and was cut off while it put them into their places.
fn unfinished_marker(locations: &BTreeMap<u64, ReplicaLocation>) -> Result<Option<String>, RestoreError> {
    let (mut markers, mut is_left) = (Vec::new(), false);
    for location in locations.values() {
        let unpublished = read_marker(&staging_dir(&location.dir))?;
        is_left |= unpublished.is_some();
        match unpublished {
            Some(marker) => markers.push(marker),
            None => markers.extend(read_marker(&location.dir)?),
        }
    }
    let is_one =
        markers.len() == locations.len() && markers.windows(2).all(|pair| matches!(pair, [a, b] if a == b));
    Ok(markers.pop().filter(|_| is_left && is_one))
}

fn staging_dir(dir: &Path) -> PathBuf {
    ReplicaDir::new(dir).staging_dir()
}

/// Whether the folder of a replica waits for the rest of a restoration that was cut off.
pub fn is_unfinished(dir: &Path) -> bool {
    staging_dir(dir).exists()
}

/// Whether a replica can be put there: there is no such folder, or an empty one.
pub fn is_vacant(dir: &Path) -> Result<bool, RestoreError> {
    ReplicaDir::new(dir).is_vacant()
}

/// Whether a replica's folder is vacant, or holds a store in which no group ever began: replicas that were started after all of them had lost
/// theirs leave such ones behind. Blocks.
pub fn is_uninitialised(dir: &Path) -> Result<bool, RestoreError> {
    let log = dir.join("log");
    let Some(identity) = Identity::peek(dir).filter(|_| log.join("db").exists()) else {
        return is_vacant(dir);
    };
    let database = Database::open(&log)?;
    // One that is damaged may look unused.
    identity.check_store(dir, &database)?;
    Ok(database.is_unused()?)
}

fn remove(dir: &Path) -> Result<(), RestoreError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(dir_error(dir, error)),
        _ => Ok(()),
    }
}

fn dir_error(dir: &Path, error: io::Error) -> RestoreError {
    RestoreError::Directory { dir: dir.to_owned(), error }
}

fn group_error(group: u16, error: TableError) -> RestoreError {
    RestoreError::Backup { group, error }
}
