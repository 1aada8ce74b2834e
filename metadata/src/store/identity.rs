//! A metadata replica's permanent identity. It is stored in a small file in the replica's data
//! directory, and again in the Raft log store.
//!
//! The file is written once, before the replica contacts any peer. Comparing it with the log
//! store's copy detects a log store that was removed, or replaced with another replica's.
//!
//! If a directory has no identity file, the replica is new and gets a new random
//! [`ReplicaIdentity::incarnation`]. Its peers must then check that its replica id is not already
//! in use.

use crate::store::{LogDatabase, REJOIN_HELP, StoreError, database::PROCESS_GROUP_ID};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use tenfour_types::{ClusterId, Wire};
use thiserror::Error;

const IDENTITY_FILE_NAME: &str = "identity";
const IDENTITY_RECORD: u8 = b'i';

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaIdentity {
    pub(crate) cluster_id: ClusterId,
    pub(crate) replica_id: u64,
    /// Random value chosen each time the log store is created. It distinguishes a wiped replica
    /// from its predecessor with the same id.
    pub(crate) incarnation: u128,
    /// Initial number of metadata groups that store objects.
    pub(crate) object_group_count: u16,
}

impl Wire for ReplicaIdentity {
    const NAME: &'static str = "replica identity";
}

/// Failure to read, create or verify a replica's identity.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// The directory belongs to another replica or cluster.
    #[error("{} belongs to replica {found_replica} of cluster {found_cluster}, not to replica \
         {replica} of cluster {cluster}: check the configured directory", dir.display())]
    WrongReplicaOrCluster {
        dir: PathBuf,
        /// Replica id stored in the directory.
        found_replica: u64,
        /// Cluster id stored in the directory.
        found_cluster: ClusterId,
        /// Configured replica id.
        replica: u64,
        /// Configured cluster id.
        cluster: ClusterId,
    },
    /// The configured number of metadata groups conflicts with the stored one.
    #[error(
        "the cluster was created with {found} metadata groups for objects, but {expected} are \
         configured: restore the original setting"
    )]
    GroupCountMismatch {
        /// Number of groups when the cluster was created.
        found: u16,
        /// Number of groups in the configuration.
        expected: u16,
    },
    /// The identity file exists, but the matching log store does not.
    #[error(
        "the log store in {} is missing. This replica must not rejoin under its old identity: \
         {REJOIN_HELP}",
        dir.display()
    )]
    LogStoreMissing { dir: PathBuf },
    /// The identity file cannot be read or written.
    #[error("failed to access the replica identity in {}: {error}", dir.display())]
    Io { dir: PathBuf, error: io::Error },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ReplicaIdentity {
    /// Reads the identity in `dir` without checking it against the configuration.
    pub(crate) fn read_unchecked(dir: &Path) -> Option<Self> {
        Self::from_bytes(&fs::read(dir.join(IDENTITY_FILE_NAME)).ok()?).ok()
    }

    pub(crate) fn is_identity_file(name: &OsStr) -> bool {
        name == IDENTITY_FILE_NAME
    }

    /// Reads the identity in `dir` and checks it against the configuration. Returns `None` for a
    /// new directory.
    pub(crate) fn read_and_check(
        dir: &Path,
        configured_identity: &Self,
    ) -> Result<Option<Self>, IdentityError> {
        let io_error = |error| IdentityError::Io {
            dir: dir.to_owned(),
            error,
        };
        let bytes = match fs::read(dir.join(IDENTITY_FILE_NAME)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error(error)),
        };
        let stored_identity =
            Self::from_bytes(&bytes).map_err(|error| io_error(io::Error::other(error)))?;
        if (stored_identity.cluster_id, stored_identity.replica_id)
            != (
                configured_identity.cluster_id,
                configured_identity.replica_id,
            )
        {
            return Err(IdentityError::WrongReplicaOrCluster {
                dir: dir.to_owned(),
                found_replica: stored_identity.replica_id,
                found_cluster: stored_identity.cluster_id,
                replica: configured_identity.replica_id,
                cluster: configured_identity.cluster_id,
            });
        }
        // The stored group count may exceed the configured one. That happens if the replica was
        // restored from a backup that was taken after metadata groups were split.
        if stored_identity.object_group_count < configured_identity.object_group_count {
            return Err(IdentityError::GroupCountMismatch {
                found: stored_identity.object_group_count,
                expected: configured_identity.object_group_count,
            });
        }
        Ok(Some(stored_identity))
    }

    /// Durably writes this identity to a new data directory, and returns the identity to use. Fails
    /// if the log store already holds Raft state or another replica's identity.
    ///
    /// The log store's copy is written first, so that the identity file never exists without it.
    /// After a crash between the two writes, the next call returns the log store's copy, with its
    /// original `incarnation`.
    pub(crate) fn create(self, dir: &Path, database: &LogDatabase) -> Result<Self, IdentityError> {
        let io_error = |error| IdentityError::Io {
            dir: dir.to_owned(),
            error,
        };
        let identity = match database.get_record::<Self>(PROCESS_GROUP_ID, IDENTITY_RECORD)? {
            None => self,
            Some(stored_identity)
                if database.has_no_raft_state()?
                    && Self {
                        incarnation: self.incarnation,
                        ..stored_identity
                    } == self =>
            {
                stored_identity
            }
            Some(_) => {
                return Err(io_error(io::Error::other(
                    "the log store already holds a replica's data, but the identity file is missing: restore the `identity` file in this directory",
                )));
            }
        };
        database.put_record(PROCESS_GROUP_ID, IDENTITY_RECORD, &identity)?;
        database.flush_and_sync()?;
        // Setting the limit to zero deletes any leftover archive of applied Raft entries. Those
        // entries belong to an earlier incarnation's log.
        database.archive_segments().set_limit(0);
        let temp_path = dir.join("identity.new");
        let mut file = File::create(&temp_path).map_err(io_error)?;
        file.write_all(&identity.to_bytes())
            .and_then(|()| file.sync_all())
            .map_err(io_error)?;
        fs::rename(&temp_path, dir.join(IDENTITY_FILE_NAME)).map_err(io_error)?;
        File::open(dir)
            .and_then(|dir| dir.sync_all())
            .map_err(io_error)?;
        Ok(identity)
    }

    /// Checks that the log store holds a copy of this identity.
    pub(crate) fn check_log_store(
        self,
        dir: &Path,
        database: &LogDatabase,
    ) -> Result<(), IdentityError> {
        match database.get_record::<Self>(PROCESS_GROUP_ID, IDENTITY_RECORD)? {
            Some(stored_identity) if stored_identity == self => Ok(()),
            _ => Err(IdentityError::LogStoreMissing {
                dir: dir.to_owned(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(incarnation: u128) -> ReplicaIdentity {
        ReplicaIdentity {
            cluster_id: ClusterId([1; 16]),
            replica_id: 2,
            incarnation,
            object_group_count: 3,
        }
    }

    #[test]
    fn identity_in_log_store_is_reused_if_crash_prevented_writing_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let database = LogDatabase::open(&dir.path().join("log")).unwrap();
        identity(7).create(dir.path(), &database).unwrap();
        fs::remove_file(dir.path().join(IDENTITY_FILE_NAME)).unwrap();
        assert_eq!(
            ReplicaIdentity::read_and_check(dir.path(), &identity(8)).unwrap(),
            None
        );
        assert_eq!(
            identity(8).create(dir.path(), &database).unwrap(),
            identity(7)
        );
        assert_eq!(
            ReplicaIdentity::read_and_check(dir.path(), &identity(9)).unwrap(),
            Some(identity(7))
        );
        identity(7).check_log_store(dir.path(), &database).unwrap();
    }

    #[test]
    fn new_incarnation_discards_old_archive() {
        let dir = tempfile::tempdir().unwrap();
        let old_segment_path = dir.path().join("log/archive/1-5.entries");
        fs::create_dir_all(old_segment_path.parent().unwrap()).unwrap();
        fs::write(&old_segment_path, "entries").unwrap();
        let database = LogDatabase::open(&dir.path().join("log")).unwrap();
        identity(7).create(dir.path(), &database).unwrap();
        assert!(!old_segment_path.exists());
    }

    #[test]
    fn log_store_with_raft_state_but_no_identity_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let database = LogDatabase::open(&dir.path().join("log")).unwrap();
        identity(7).create(dir.path(), &database).unwrap();
        database.put_vote(1, &openraft::Vote::new(1, 2)).unwrap();
        fs::remove_file(dir.path().join(IDENTITY_FILE_NAME)).unwrap();
        assert!(identity(8).create(dir.path(), &database).is_err());
    }

    #[test]
    fn mismatched_replica_id_group_count_or_incarnation_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let database = LogDatabase::open(&dir.path().join("log")).unwrap();
        identity(7).create(dir.path(), &database).unwrap();
        let other_identity = ReplicaIdentity {
            replica_id: 3,
            ..identity(8)
        };
        assert!(matches!(
            ReplicaIdentity::read_and_check(dir.path(), &other_identity),
            Err(IdentityError::WrongReplicaOrCluster { .. })
        ));
        let identity_with_more_groups = ReplicaIdentity {
            object_group_count: 4,
            ..identity(8)
        };
        assert!(matches!(
            ReplicaIdentity::read_and_check(dir.path(), &identity_with_more_groups),
            Err(IdentityError::GroupCountMismatch { .. })
        ));
        assert!(matches!(
            identity(8).check_log_store(dir.path(), &database),
            Err(IdentityError::LogStoreMissing { .. })
        ));
    }
}
