//! Rebuilds the replicas of a stopped metadata service, from a backup or from a surviving replica.
//!
//! Each rebuilt replica gets a full copy of the state. The first replica is loaded from the source
//! and prepared for restart, and the others are copied from it. Replicas that are not rebuilt are
//! treated as members that have lost their data. They rejoin when they start with empty
//! directories.
//!
//! A restore has two phases. *Staging* builds every replica in a temporary staging directory.
//! *Installation* then moves them into place ([`StagedRestore::install`]). An interrupted staging
//! starts over, whereas an interrupted installation resumes.
//!
//! Invariant: an existing replica's files are never modified, and are moved aside only after all
//! new replicas are complete.
//!
//! The cluster keeps its id. Each replica gets a new incarnation, which is the random id of its
//! database. An old replica that comes back is therefore not accepted.

mod compare;
mod later;
mod load;
mod replica_dir;
mod staging;
mod survivor;
#[cfg(test)]
mod tests;

pub use crate::state::{LostData, LostId};
pub use compare::{ComparisonTotals, ListShards, Mismatch};
pub use later::{AdoptKeys, LaterBackups, Relocations};
pub use load::OpenSnapshot;
pub use survivor::{SurvivingReplica, query_running_replicas};

use crate::raft_types::Replica;
use crate::store::{IdentityError, LogDatabase, ReplicaIdentity, StoreError};
use crate::table::TableError;
use replica_dir::{ReplicaDir, marker_modified_ms, read_marker, write_marker};
use staging::StagedReplica;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tenfour_metadata_client::backup::{BackupChain, UsedIds};
use tenfour_types::{ClusterId, HostPort, MetaGroupId};
use thiserror::Error;

/// Each directory that a restore builds has a *marker file*, whose text identifies the restore. The
/// text includes this suffix if the source is a surviving replica rather than a backup.
const FROM_REPLICA_MARKER_SUFFIX: &str = " of a replica";
/// Error message for when neither the restored replica nor its staging directory exists.
///
/// If the replica's directory is a mount point, the staging directory is inside it. Otherwise the
/// staging directory is next to it. Mounting or unmounting a disk at the replica's directory during
/// a restore therefore changes the staging path.
const STAGING_MISSING_MESSAGE: &str = "the restore's staging directory is missing: a disk may have been mounted or unmounted at this path during the \
     restore. Nothing was installed. Run the command again";

/// The address and directory of a replica to restore.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaLocation {
    pub address: HostPort,
    /// The replica's directory. It must be missing or empty when the replica is installed.
    pub dir: PathBuf,
}

/// Why a restore failed.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// The destination directory holds data that might still be needed.
    #[error("{} already contains a replica of the metadata service; it was not modified", .0.display())]
    DestinationOccupied(PathBuf),
    /// Reading the backup failed.
    #[error("failed to restore the backup of metadata group {group}: {error}")]
    Backup { group: u16, error: TableError },
    /// The directory holds no replica of this cluster.
    #[error("{} does not contain a metadata replica of this cluster", .0.display())]
    NoReplica(PathBuf),
    /// Reading the surviving replica failed.
    #[error(
        "failed to recover metadata group {group} from the surviving replica: {error}. Restore a backup instead"
    )]
    Survivor { group: u16, error: TableError },
    /// The surviving replica's groups are not from the same point in time.
    #[error(
        "the surviving replica was still catching up: its copy of metadata group {0} is inconsistent with the other \
         groups. Restore a backup instead"
    )]
    SurvivorLagging(MetaGroupId),
    /// An error in the Raft log database of the surviving or the restored replica.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{}: {error}", dir.display())]
    Directory { dir: PathBuf, error: io::Error },
}

/// The source of the restored state.
pub enum RestoreSource<'a> {
    Backup {
        /// The backup to restore, and the earlier backups that it depends on.
        chain: &'a BackupChain,
        /// Opens a group's snapshot within a backup.
        open_snapshot: &'a mut OpenSnapshot<'a>,
        /// Where to look for versions that were rewritten after the backup.
        later_backups: Option<LaterBackups<'a>>,
    },
    Replica(&'a SurvivingReplica),
}

impl RestoreSource<'_> {
    fn cluster(&self) -> ClusterId {
        match self {
            Self::Backup { chain, .. } => chain.newest_backup().catalogue.cluster,
            Self::Replica(survivor) => survivor.cluster(),
        }
    }

    /// Returns the number of metadata groups that store objects (all but group 0). For a surviving
    /// replica, this counts only the groups created at bootstrap. Groups created by later splits
    /// are found afterwards, in the replica's group 0.
    fn object_metadata_group_count(&self) -> u16 {
        match self {
            Self::Backup { chain, .. } => chain
                .newest_backup()
                .catalogue
                .snapshots
                .len()
                .saturating_sub(1) as u16,
            Self::Replica(survivor) => survivor.initial_object_group_count(),
        }
    }
}

/// The inputs of a restore.
pub struct RestoreInput<'a, 's> {
    pub source: RestoreSource<'s>,
    /// The replicas that are not rebuilt, by id. They join when they start with empty directories.
    pub other_replica_addresses: &'a BTreeMap<u64, HostPort>,
    /// The ids of gateway leases, backups and disks that were in use when the cluster stopped. The
    /// restored cluster must not issue them again.
    pub used_ids: &'a UsedIds,
    /// With `None`, the restored metadata is not compared with the disks.
    pub shards_on_disks: Option<&'a ListShards<'a>>,
    pub on_mismatch: &'a mut dyn FnMut(Mismatch<'_>),
}

/// Fully built replicas that wait in their staging directories to be installed.
#[must_use]
#[derive(Debug)]
pub struct StagedRestore {
    locations: BTreeMap<u64, ReplicaLocation>,
    marker_text: String,
}

impl StagedRestore {
    /// Whether the source was a surviving replica rather than a backup.
    pub fn is_from_replica(&self) -> bool {
        self.marker_text.contains(FROM_REPLICA_MARKER_SUFFIX)
    }

    /// Returns when staging completed, in milliseconds since the Unix epoch. The staged replicas
    /// lack any changes that the cluster made after that time.
    pub fn completed_at_ms(&self) -> Result<u64, RestoreError> {
        let locations = self.locations_awaiting_install()?;
        locations.first().map_or(Ok(0), |location| {
            marker_modified_ms(&staging_dir(&location.dir))
        })
    }

    /// Returns the destination directories whose contents must be moved aside before installation.
    pub fn occupied_dirs(&self) -> Result<Vec<&Path>, RestoreError> {
        let mut occupied_dirs = Vec::new();
        for ReplicaLocation { dir, .. } in self.locations_awaiting_install()? {
            if ReplicaDir::new(dir).has_conflicting_entries()? {
                occupied_dirs.push(&**dir);
            }
        }
        Ok(occupied_dirs)
    }

    /// Moves the contents of `dir` to a new directory whose name includes `timestamp_s`, and
    /// returns that directory's path.
    pub fn move_aside(&self, dir: &Path, timestamp_s: u64) -> Result<PathBuf, RestoreError> {
        ReplicaDir::new(dir).move_aside(timestamp_s)
    }

    /// Installs the staged replicas one at a time.
    pub fn install(self) -> Result<(), RestoreError> {
        self.locations_awaiting_install()?
            .into_iter()
            .try_for_each(|location| ReplicaDir::new(&location.dir).install())
    }

    /// Returns the locations whose replicas are not installed yet.
    fn locations_awaiting_install(&self) -> Result<Vec<&ReplicaLocation>, RestoreError> {
        let mut pending_locations = Vec::new();
        for location in self.locations.values() {
            if read_marker(&staging_dir(&location.dir))?.as_ref() == Some(&self.marker_text) {
                pending_locations.push(location);
            } else if read_marker(&location.dir)?.as_ref() != Some(&self.marker_text) {
                return Err(dir_error(
                    &location.dir,
                    io::Error::other(STAGING_MISSING_MESSAGE),
                ));
            }
        }
        Ok(pending_locations)
    }
}

/// Returns a restore that was interrupted after staging had completed, if there is one.
pub fn find_interrupted_restore(
    locations: &BTreeMap<u64, ReplicaLocation>,
) -> Result<Option<StagedRestore>, RestoreError> {
    Ok(
        marker_of_interrupted_install(locations)?.map(|marker_text| StagedRestore {
            locations: locations.clone(),
            marker_text,
        }),
    )
}

/// Builds all replicas in their staging directories. Must be called on a blocking thread of a tokio
/// runtime.
pub fn stage_restore(
    locations: &BTreeMap<u64, ReplicaLocation>,
    input: RestoreInput<'_, '_>,
) -> Result<(StagedRestore, ComparisonTotals), RestoreError> {
    let RestoreInput {
        mut source,
        other_replica_addresses,
        used_ids,
        shards_on_disks,
        on_mismatch,
    } = input;
    // Resolve the staging directories once, in case mounts change meanwhile.
    let staging_dirs: Vec<PathBuf> = locations
        .values()
        .map(|location| staging_dir(&location.dir))
        .collect();
    for (ReplicaLocation { dir, .. }, replica_staging_dir) in locations.values().zip(&staging_dirs)
    {
        remove_dir_if_exists(replica_staging_dir)?;
        let parent = replica_staging_dir.parent().unwrap_or(dir);
        tenfour_metadata_client::dir::create_durably(parent)
            .map_err(|error| dir_error(parent, error))?;
    }
    let rebuilt_addresses = locations
        .iter()
        .map(|(id, location)| (id, &location.address));
    let members: BTreeMap<u64, Replica> = other_replica_addresses
        .iter()
        .chain(rebuilt_addresses)
        .map(|(id, address)| {
            // Replicas that are not rebuilt get a new random incarnation too. It matches no
            // existing database, so the cluster treats those replicas as having lost their data.
            let replica = Replica {
                address: address.to_string(),
                incarnation: rand::random(),
            };
            (*id, replica)
        })
        .collect();
    let mut first_replica: Option<StagedReplica> = None;
    let mut comparison_totals = ComparisonTotals::default();
    for (replica_id, replica_staging_dir) in locations.keys().zip(&staging_dirs) {
        let mut staged_replica =
            StagedReplica::create(replica_staging_dir, *replica_id, &members, &source)?;
        match &first_replica {
            None => {
                staged_replica.load_from_source(&mut source)?;
                staged_replica.prepare_for_restart(&source, used_ids, locations, &members)?;
                staged_replica.empty_cache_buckets()?;
                comparison_totals = staged_replica.reconcile_with_disks(
                    &mut source,
                    shards_on_disks,
                    on_mismatch,
                )?;
            }
            Some(first_replica) => staged_replica.copy_from(first_replica)?,
        }
        staged_replica.init_logs()?;
        first_replica.get_or_insert(staged_replica);
    }
    drop(first_replica);
    let source_suffix = if matches!(source, RestoreSource::Replica(_)) {
        FROM_REPLICA_MARKER_SUFFIX
    } else {
        ""
    };
    let marker_text = format!(
        "restoration {:032x}{source_suffix}\n",
        rand::random::<u128>()
    );
    for replica_staging_dir in &staging_dirs {
        write_marker(replica_staging_dir, &marker_text)?;
    }
    Ok((
        StagedRestore {
            locations: locations.clone(),
            marker_text,
        },
        comparison_totals,
    ))
}

/// If all replicas were staged but some are not installed yet, returns the text of their common
/// marker file.
fn marker_of_interrupted_install(
    locations: &BTreeMap<u64, ReplicaLocation>,
) -> Result<Option<String>, RestoreError> {
    let mut marker_texts = Vec::new();
    let mut has_replica_awaiting_install = false;
    for location in locations.values() {
        let staged_marker_text = read_marker(&staging_dir(&location.dir))?;
        has_replica_awaiting_install |= staged_marker_text.is_some();
        match staged_marker_text {
            Some(marker_text) => marker_texts.push(marker_text),
            None => marker_texts.extend(read_marker(&location.dir)?),
        }
    }
    let all_markers_match = marker_texts.len() == locations.len()
        && marker_texts
            .windows(2)
            .all(|pair| matches!(pair, [a, b] if a == b));
    Ok(marker_texts
        .pop()
        .filter(|_| has_replica_awaiting_install && all_markers_match))
}

fn staging_dir(replica_dir: &Path) -> PathBuf {
    ReplicaDir::new(replica_dir).staging_dir()
}

/// Whether an interrupted restore has left a staging directory for `dir`.
pub fn has_unfinished_restore(dir: &Path) -> bool {
    staging_dir(dir).exists()
}

/// Whether `dir` is missing or empty.
pub fn is_vacant(dir: &Path) -> Result<bool, RestoreError> {
    ReplicaDir::new(dir).is_vacant()
}

/// Whether `dir` is missing or empty, or holds a database in which no Raft group ever started. Such
/// a database is created if all replicas lose their data and are then started again. Blocks.
pub fn is_uninitialised(dir: &Path) -> Result<bool, RestoreError> {
    let log_dir = dir.join("log");
    let Some(identity) =
        ReplicaIdentity::read_unchecked(dir).filter(|_| log_dir.join("db").exists())
    else {
        return is_vacant(dir);
    };
    let database = LogDatabase::open(&log_dir)?;
    // Check the database for damage first, because a damaged database may look unused.
    identity.check_log_store(dir, &database)?;
    Ok(database.has_no_raft_state()?)
}

fn remove_dir_if_exists(dir: &Path) -> Result<(), RestoreError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(dir_error(dir, error)),
        _ => Ok(()),
    }
}

fn dir_error(dir: &Path, error: io::Error) -> RestoreError {
    RestoreError::Directory {
        dir: dir.to_owned(),
        error,
    }
}

fn backup_error(group: u16, error: TableError) -> RestoreError {
    RestoreError::Backup { group, error }
}
