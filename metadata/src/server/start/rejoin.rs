//! Rejoins the cluster after a metadata replica's store (its data on disk) was lost or damaged. The
//! replica rejoins under a new id, with an empty directory. It is a Raft learner until it has
//! caught up.
//!
//! The old id is never reused, because the replica no longer knows which Raft votes it cast or
//! which log entries it acknowledged. The other replicas add the new id and remove the old one. As
//! long as they form a majority of every Raft group, they hold every acknowledged write.
//!
//! The old store is moved aside only after that majority has responded, since it might otherwise
//! hold the last copy of some data. The most recent old store is kept in the `lost/` subdirectory.
//!
//! After a rejoin, the stored replica id differs from the id in the configuration file. The data
//! directory therefore also records the configured id. Startup compares that record with the
//! configuration file, to detect a directory that was copied to another machine. A replica started
//! on such a copy would duplicate the original, and must not vote.

use crate::server::cluster::ClusterView;
use crate::server::start::error::StartError;
use crate::server::start::lost_store::{EmptyStorePolicy, was_store_lost};
use crate::server::{MetadataServerConfig, ReplicaCore};
use crate::store::ReplicaIdentity;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::{
    GroupStatus, Metadata, MetadataClientOptions, MetadataError, MetadataStatus,
};
use tenfour_types::{MetaGroupId, Scaled};

/// Subdirectory into which the files of a lost or damaged store are moved.
const LOST_DIR: &str = "lost";
/// File that records the replica's id from the configuration file, once the replica has rejoined
/// under a different id.
const CONFIGURED_ID_FILE: &str = "configured-id";
/// How long to wait for a majority of the other replicas. After that, startup fails with a
/// retryable error.
const PEER_MAJORITY_TIMEOUT: Duration = Duration::from_secs(30);
const MAJORITY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a group to admit the new replica, after which the request is retried.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before asking a group again to admit the new replica.
const ADMISSION_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Moves the lost store aside and switches `config` to a new replica id. Records `configured_id`,
/// the id from the configuration file, in the data directory.
pub(in crate::server) async fn reset_with_new_id(
    config: &mut MetadataServerConfig,
    configured_id: u64,
) -> Result<(), StartError> {
    let new_id = wait_for_quorum_and_choose_id(config).await?;
    let dir = config.dir.clone();
    let move_old_store = move || {
        move_store_to_lost_dir(&dir)
            .and_then(|()| write_configured_id(&dir, configured_id))
            .map_err(tenfour_metadata_client::dir::add_path_context(&dir))
    };
    tokio::task::spawn_blocking(move_old_store)
        .await
        .map_err(io::Error::other)??;
    tracing::warn!(
        old_id = config.id,
        id = new_id,
        "this metadata replica's store was lost; rejoining the cluster under a new replica id"
    );
    config.may_bootstrap = false;
    set_replica_id(config, new_id);
    Ok(())
}

/// If the replica has rejoined under a new id, switches `config` to the id stored in its data
/// directory. Returns whether the id was switched.
///
/// The stored id is adopted only if the directory's `CONFIGURED_ID_FILE` matches `config.id`.
/// Unless `replace_lost` is set, the stored id must also differ from the ids of all other
/// configured peers. If the id is not adopted, startup rejects the directory later.
///
/// Earlier releases did not write `CONFIGURED_ID_FILE`. If the file is missing, the id is adopted
/// only if `replace_lost` is set. This function then creates the file.
pub(in crate::server) fn adopt_stored_id(config: &mut MetadataServerConfig) -> bool {
    let stored_identity = ReplicaIdentity::read_unchecked(&config.dir)
        .filter(|stored_identity| stored_identity.cluster_id == config.cluster);
    let Some(stored_id) = stored_identity
        .map(|stored_identity| stored_identity.replica_id)
        .filter(|id| *id != config.id)
    else {
        return false;
    };
    let recorded_configured_id = read_configured_id(&config.dir);
    let is_id_of_other_peer = config.peers.contains_key(&stored_id);
    let is_own_directory = match recorded_configured_id {
        Some(recorded_configured_id) => {
            recorded_configured_id == config.id && (config.replace_lost || !is_id_of_other_peer)
        }
        None => config.replace_lost,
    };
    if !is_own_directory {
        return false;
    }
    if recorded_configured_id.is_none()
        && !is_id_of_other_peer
        && let Err(error) = write_configured_id(&config.dir, config.id)
    {
        tracing::warn!(
            %error,
            "failed to save the configured replica id in the data directory; this replica can \
             restart only while `replace_lost` is set"
        );
    }
    set_replica_id(config, stored_id);
    true
}

fn read_configured_id(dir: &Path) -> Option<u64> {
    fs::read_to_string(dir.join(CONFIGURED_ID_FILE))
        .ok()?
        .trim()
        .parse()
        .ok()
}

fn write_configured_id(dir: &Path, configured_id: u64) -> io::Result<()> {
    let temp_path = dir.join("configured-id.new");
    let mut file = fs::File::create(&temp_path)?;
    writeln!(file, "{configured_id}")?;
    file.sync_all()?;
    fs::rename(&temp_path, dir.join(CONFIGURED_ID_FILE))?;
    fs::File::open(dir)?.sync_all()
}

fn set_replica_id(config: &mut MetadataServerConfig, new_id: u64) {
    if let Some(address) = config.peers.remove(&config.id) {
        config.id = new_id;
        config.peers.insert(new_id, address);
    }
}

/// Waits until every group has a majority without this replica, and returns a replica id that is
/// higher than any known id.
async fn wait_for_quorum_and_choose_id(config: &MetadataServerConfig) -> Result<u64, StartError> {
    let metadata_client = Metadata::unconnected(&MetadataClientOptions {
        cluster: config.cluster,
        cluster_key: config.cluster_key.clone(),
        replica_addresses: config.other_peer_addresses(),
        timeout: PEER_MAJORITY_TIMEOUT,
    });
    let deadline = Instant::now() + PEER_MAJORITY_TIMEOUT.scaled();
    loop {
        let quorum_problem = match metadata_client.status().await {
            Ok(status) => match describe_missing_quorum(&status) {
                None => return Ok(next_free_id(&status, config)),
                Some(quorum_problem) => quorum_problem,
            },
            Err(error) => error.to_string(),
        };
        if Instant::now() > deadline {
            return Err(StartError::PeersUnreachable(format!(
                "the store of replica {} was lost, and the other replicas have no majority: \
                 {quorum_problem}. Start the other replicas; if they are permanently lost, a surviving replica can \
                 continue alone: run `tenfour admin restore-metadata --from-replica DIR` on \
                 its host",
                config.id
            )));
        }
        tokio::time::sleep(MAJORITY_POLL_INTERVAL).await;
    }
}

/// Describes the first group in which fewer than a majority of voters are reachable and up to date,
/// if any. Learners and removed replicas do not count.
pub(in crate::server) fn describe_missing_quorum(status: &MetadataStatus) -> Option<String> {
    let caught_up_voter_count =
        |group_status: &GroupStatus| status.count_current_and_lagging_voters(group_status).0;
    let group_status = status.group_statuses().find(|group_status| {
        caught_up_voter_count(group_status) <= group_status.voters.len() / 2
    })?;
    Some(format!(
        "{} of {} voters of {} are reachable and up to date",
        caught_up_voter_count(group_status),
        group_status.voters.len(),
        group_status.group
    ))
}

fn next_free_id(status: &MetadataStatus, config: &MetadataServerConfig) -> u64 {
    let replica_statuses = status.replicas.iter().map(|(_, replica)| replica);
    let group_statuses = replica_statuses.clone().flat_map(|replica| &replica.groups);
    let member_ids = group_statuses
        .flat_map(|group_status| group_status.voters.iter().chain(&group_status.learners));
    let known_ids = member_ids
        .chain(config.peers.keys())
        .copied()
        .chain(replica_statuses.map(|replica| replica.replica_id));
    known_ids.max().unwrap_or(0) + 1
}

/// Moves the directory's contents into `lost/`. The directory itself stays, since it may be a mount
/// point.
fn move_store_to_lost_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let entries: Vec<_> = fs::read_dir(dir)?.collect::<io::Result<_>>()?;
    let store_entries: Vec<_> = entries
        .into_iter()
        .filter(|entry| entry.file_name() != LOST_DIR)
        .collect();
    if store_entries.is_empty() {
        return Ok(());
    }
    let lost_dir = dir.join(LOST_DIR);
    match fs::remove_dir_all(&lost_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => fs::create_dir(&lost_dir)?,
    }
    // Move the identity file last, so that the next start detects the lost store again if this
    // process crashes midway.
    let (identity_files, other_entries): (Vec<_>, Vec<_>) = store_entries
        .into_iter()
        .partition(|entry| ReplicaIdentity::is_identity_file(&entry.file_name()));
    for entry in other_entries.into_iter().chain(identity_files) {
        fs::rename(entry.path(), lost_dir.join(entry.file_name()))?;
    }
    fs::File::open(dir)?.sync_all()
}

fn is_known_group(core: &ReplicaCore, group_id: MetaGroupId) -> bool {
    let is_listed_in_view =
        |view: Arc<ClusterView>| view.overview.object_groups.contains(&group_id);
    core.hosted_group(group_id.0).is_some()
        || core.cluster_state.local_view().is_ok_and(is_listed_in_view)
}

/// Asks every Raft group to admit this replica in place of the lost member that had the same
/// address. Repeating the request is harmless.
pub(in crate::server) async fn rejoin_groups(core: Arc<ReplicaCore>) {
    let metadata_client = Metadata::unconnected(&MetadataClientOptions {
        cluster: core.hello.cluster,
        cluster_key: core.link_identity.cluster_key.clone(),
        replica_addresses: core
            .configured_replica_addresses
            .get(&core.id)
            .into_iter()
            .chain(&core.other_peer_addresses)
            .cloned()
            .collect(),
        timeout: ADMISSION_TIMEOUT,
    });
    let mut next_group_id = 0;
    // Rejoin the cluster configuration group (group 0) first, since it lists the groups that were
    // created by splits.
    while let Some(group_id) =
        Some(MetaGroupId(next_group_id)).filter(|group_id| is_known_group(&core, *group_id))
    {
        let mut last_logged_reason = String::new();
        loop {
            let result = metadata_client.rejoin_group(group_id, core.id).await;
            // Stop if the new id now belongs to another replica. That replica may have lost its
            // store at the same time, and claimed the id first.
            if was_store_lost(&core, EmptyStorePolicy::AlreadyReplaced).await == Some(true) {
                return core.report_fatal_error(StartError::LostStore { id: core.id }.to_string());
            }
            let Err(error) = result else { break };
            let reason = error.to_string();
            if matches!(error, MetadataError::Rejected(_)) && reason != last_logged_reason {
                tracing::warn!(
                    group = %group_id,
                    reason,
                    "this replica is rejoining the cluster, but a metadata group has not accepted \
                     it yet; will retry"
                );
                last_logged_reason = reason;
            }
            tokio::time::sleep(ADMISSION_RETRY_INTERVAL.scaled()).await;
        }
        next_group_id += 1;
    }
    tracing::info!(
        id = core.id,
        "this replica has rejoined all metadata groups"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::client::ReplicaStatus;
    use tenfour_types::MetaGroupId;

    #[test]
    fn quorum_of_voters_is_required_in_every_group() {
        let group_status = |group_id, voter_ids: &[u64]| GroupStatus {
            group: MetaGroupId(group_id),
            leader_id: Some(1),
            term: 1,
            voters: voter_ids.to_vec(),
            learners: vec![8, 9],
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let quorum_problem_with = |group_1_voters: &[u64]| {
            let groups = vec![group_status(0, &[1, 2, 3]), group_status(1, group_1_voters)];
            let address_and_status = |replica_id| {
                (
                    ([127, 0, 0, 1], 9).into(),
                    ReplicaStatus {
                        replica_id,
                        groups: groups.clone(),
                    },
                )
            };
            describe_missing_quorum(&MetadataStatus {
                replicas: [1, 2].map(address_and_status).into(),
                unreachable_addresses: Vec::new(),
            })
        };
        assert_eq!(quorum_problem_with(&[1, 2, 3]), None);
        assert_eq!(
            quorum_problem_with(&[2, 3, 4]).unwrap(),
            "1 of 3 voters of mg1 are reachable and up to date"
        );
    }

    #[test]
    fn lost_store_can_be_moved_aside_repeatedly() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        move_store_to_lost_dir(&data_dir).unwrap();
        assert!(
            !data_dir.join(LOST_DIR).exists(),
            "`lost/` should not be created when there is nothing to move"
        );
        for file_contents in ["first", "second"] {
            fs::create_dir(data_dir.join("log")).unwrap();
            fs::write(data_dir.join("log/db"), file_contents).unwrap();
            fs::write(data_dir.join("identity"), file_contents).unwrap();
            move_store_to_lost_dir(&data_dir).unwrap();
            assert_eq!(fs::read_dir(&data_dir).unwrap().count(), 1);
            assert_eq!(
                fs::read_to_string(data_dir.join("lost/log/db")).unwrap(),
                file_contents
            );
            assert_eq!(
                fs::read_to_string(data_dir.join("lost/identity")).unwrap(),
                file_contents
            );
        }
    }
}
