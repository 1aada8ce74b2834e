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
mod draft;
mod fill;
mod place;
mod survivor;
#[cfg(test)]
mod tests;

pub use compare::{Comparison, Notable};
pub use fill::OpenPart;
pub use survivor::{Survivor, answering};

use crate::raft_types::Replica;
use crate::store::{Database, Identity, IdentityError, StoreError};
use crate::table::TableError;
use draft::Draft;
use place::{Place, marked_ms, read_mark, write_mark};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tenfour_metadata_client::backup::{Chain, HeldShard, InUse};
use tenfour_types::{ClusterId, HostPort, MetaGroupId};
use thiserror::Error;

/// In the mark of what was not restored from a backup.
const OF_REPLICA: &str = " of a replica";
/// Said of a place where there is neither the replica nor what was built for it: in a mount point it is built inside, else beside the folder.
const OUT_OF_SIGHT: &str = "what was built for it is out of sight: was a disk mounted or unmounted there meanwhile? Nothing was put into place. Run the \
                            command again";

/// Where a replica is to be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaPlace {
    /// Where it will listen.
    pub address: HostPort,
    /// Its folder: there is none, or it is empty.
    pub folder: PathBuf,
}

/// Why nothing was restored.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// There is something that might be needed.
    #[error("{} holds a replica of the metadata service already: it is left alone", .0.display())]
    Occupied(PathBuf),
    /// The backup, or the disks that it is read from.
    #[error("the backup of group {group} cannot be restored: {error}")]
    Backup {
        /// Which group.
        group: u16,
        /// What is wrong.
        error: TableError,
    },
    /// There is no replica of this cluster.
    #[error("{} holds no replica of this cluster's metadata service", .0.display())]
    NoReplica(PathBuf),
    /// The replica that was left.
    #[error("what the replica has of group {group} cannot be taken: {error}. Restore a backup")]
    Survivor {
        /// Which group.
        group: u16,
        /// What is wrong.
        error: TableError,
    },
    /// The groups of the replica that was left are not of one time.
    #[error(
        "the replica was still catching up: what it has of group {0} does not fit the rest. Restore a backup"
    )]
    Behind(MetaGroupId),
    /// The log store, old or new.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The new identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The folders.
    #[error("{}: {error}", folder.display())]
    Folder {
        /// Which.
        folder: PathBuf,
        /// What happened.
        error: io::Error,
    },
}

/// The state that the replicas are founded with.
pub enum State<'a> {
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

impl State<'_> {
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
pub struct Source<'a, 's> {
    /// The state.
    pub state: State<'s>,
    /// The other replicas, by number, which join when they start with empty folders.
    pub others: &'a BTreeMap<u64, HostPort>,
    /// What was in use when everything stopped.
    pub in_use: &'a InUse,
    /// All shards that the disks hold, in the order of their stripes; `None`: the state is not held against them.
    pub shards: Option<&'a mut dyn Iterator<Item = HeldShard>>,
    /// Told of each stripe that the restored table and the disks do not agree on.
    pub tell: &'a mut dyn FnMut(Notable),
}

/// Replicas that are whole, beside their places.
#[must_use]
#[derive(Debug)]
pub struct Restored {
    places: BTreeMap<u64, ReplicaPlace>,
    mark: String,
}

impl Restored {
    /// Whether they were made from the replica that was left, not from a backup.
    pub fn is_of_replica(&self) -> bool {
        self.mark.contains(OF_REPLICA)
    }

    /// When all of them were whole, milliseconds since 1970: what the cluster has done since, if it went on without them, they do not know.
    pub fn whole_ms(&self) -> Result<u64, RestoreError> {
        let left = self.left()?;
        left.first().map_or(Ok(0), |place| marked_ms(&draft(&place.folder)))
    }

    /// Folders in which something is that has to be moved away first.
    pub fn in_the_way(&self) -> Result<Vec<&Path>, RestoreError> {
        let mut found = Vec::new();
        for ReplicaPlace { folder, .. } in self.left()? {
            if Place::of(folder).is_occupied()? {
                found.push(&**folder);
            }
        }
        Ok(found)
    }

    /// Moves that away, under a name with this time, and says where it is now.
    pub fn set_aside(&self, folder: &Path, seconds: u64) -> Result<PathBuf, RestoreError> {
        Place::of(folder).set_aside(seconds)
    }

    /// Puts the replicas into their places, one after the other.
    pub fn publish(self) -> Result<(), RestoreError> {
        self.left()?.into_iter().try_for_each(|place| Place::of(&place.folder).put())
    }

    /// The places of those that are not there yet.
    fn left(&self) -> Result<Vec<&ReplicaPlace>, RestoreError> {
        let mut left = Vec::new();
        for place in self.places.values() {
            if read_mark(&draft(&place.folder))?.as_ref() == Some(&self.mark) {
                left.push(place);
            } else if read_mark(&place.folder)?.as_ref() != Some(&self.mark) {
                return Err(at(&place.folder, io::Error::other(OUT_OF_SIGHT)));
            }
        }
        Ok(left)
    }
}

/// A restoration that was cut off when all replicas were whole.
pub fn resume(places: &BTreeMap<u64, ReplicaPlace>) -> Result<Option<Restored>, RestoreError> {
    Ok(unfinished(places)?.map(|mark| Restored { places: places.clone(), mark }))
}

/// Builds all replicas beside their places. Blocks; to be called on a thread of a tokio runtime that may.
pub fn restore(
    places: &BTreeMap<u64, ReplicaPlace>,
    source: Source<'_, '_>,
) -> Result<(Restored, Comparison), RestoreError> {
    let Source { mut state, others, in_use, shards, tell } = source;
    // Each is finished where it was begun, whatever is mounted meanwhile.
    let drafts: Vec<PathBuf> = places.values().map(|place| draft(&place.folder)).collect();
    for (ReplicaPlace { folder, .. }, draft) in places.values().zip(&drafts) {
        remove(draft)?;
        let parent = draft.parent().unwrap_or(folder);
        tenfour_metadata_client::folder::create(parent).map_err(|error| at(parent, error))?;
    }
    let built = places.iter().map(|(id, place)| (id, &place.address));
    let members: BTreeMap<u64, Replica> = others
        .iter()
        .chain(built)
        .map(|(id, address)| {
            // One that is not built is another life of its id than any that there was: its store is lost.
            let replica = Replica { address: address.to_string(), incarnation: rand::random() };
            (*id, replica)
        })
        .collect();
    let (mut first, mut comparison, mut shards): (Option<Draft>, _, _) =
        (None, Comparison::default(), shards);
    for (id, folder) in places.keys().zip(&drafts) {
        let mut draft = Draft::begin(folder, *id, &members, &state)?;
        match &first {
            None => {
                draft.fill(&mut state)?;
                draft.go_on_from(&state, in_use, places, &members)?;
                comparison = draft.compare(shards.take(), tell)?;
            }
            Some(first) => draft.copy(first)?,
        }
        draft.begin_logs()?;
        first.get_or_insert(draft);
    }
    drop(first);
    let origin = if matches!(state, State::Replica(_)) { OF_REPLICA } else { "" };
    let mark = format!("restoration {:032x}{origin}\n", rand::random::<u128>());
    for draft in &drafts {
        write_mark(draft, &mark)?;
    }
    Ok((Restored { places: places.clone(), mark }, comparison))
}

/// The mark of a restoration that had all replicas whole and was cut off while it put them into their places.
fn unfinished(places: &BTreeMap<u64, ReplicaPlace>) -> Result<Option<String>, RestoreError> {
    let (mut marks, mut is_left) = (Vec::new(), false);
    for place in places.values() {
        let left = read_mark(&draft(&place.folder))?;
        is_left |= left.is_some();
        match left {
            Some(mark) => marks.push(mark),
            None => marks.extend(read_mark(&place.folder)?),
        }
    }
    let is_one = marks.len() == places.len() && marks.windows(2).all(|pair| matches!(pair, [a, b] if a == b));
    Ok(marks.pop().filter(|_| is_left && is_one))
}

fn draft(folder: &Path) -> PathBuf {
    Place::of(folder).draft()
}

/// Whether the folder of a replica waits for the rest of a restoration that was cut off.
pub fn is_unfinished(folder: &Path) -> bool {
    draft(folder).exists()
}

/// Whether a replica can be put there: there is no such folder, or an empty one.
pub fn is_vacant(folder: &Path) -> Result<bool, RestoreError> {
    Place::of(folder).is_vacant()
}

/// Whether a replica's folder is vacant, or holds a store in which no group ever began: replicas that were started after all of them had lost
/// theirs leave such ones behind. Blocks.
pub fn is_unfounded(folder: &Path) -> Result<bool, RestoreError> {
    let log = folder.join("log");
    let Some(identity) = Identity::found(folder).filter(|_| log.join("db").exists()) else {
        return is_vacant(folder);
    };
    let database = Database::open(&log)?;
    // One that is damaged may look unused.
    identity.check_store(folder, &database)?;
    Ok(database.is_unused()?)
}

fn remove(folder: &Path) -> Result<(), RestoreError> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(at(folder, error)),
        _ => Ok(()),
    }
}

fn at(folder: &Path, error: io::Error) -> RestoreError {
    RestoreError::Folder { folder: folder.to_owned(), error }
}

fn of_group(group: u16, error: TableError) -> RestoreError {
    RestoreError::Backup { group, error }
}
