//! A replica whose store was lost or damaged takes its place again: under a new id, with an empty folder, a learner before it votes.
//!
//! What the lost store had voted for and acknowledged nobody knows any more, so the replica is never again who it was. The others have
//! everything that was acknowledged, as long as they are a majority of every group; they take the new one in and let the old one go. Nothing is set aside
//! before that majority has answered: with fewer, what is left of a damaged store may be the last of something.
//!
//! What was there is kept in the folder's `lost/`; of several times, the last. The folder also notes which replica of the configuration it is: the copy
//! of a folder on another machine is a second life of whoever it was copied from, and must not vote.

use crate::server::cluster::View;
use crate::server::start::error::StartError;
use crate::server::start::past::{Past, has_past};
use crate::server::{Core, MetadataServerConfig};
use crate::store::Identity;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::{GroupStatus, Metadata, MetadataConfig, MetadataError, MetadataStatus};
use tenfour_types::{MetaGroupId, Scaled};

/// The folder in which what is left of a lost store is kept.
const ASIDE: &str = "lost";
/// The file that has the id under which a replica that began anew is configured.
const CONFIGURED: &str = "configured-id";
/// A majority of the others answers within this, or the start fails and is to be repeated.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(30);
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// A group lets the new replica in within this, or is asked again.
const LET_IN_DEADLINE: Duration = Duration::from_secs(120);
/// After a refusal the group is asked again after this.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);

/// Makes the configuration that of a new replica in the place of the one whose store was lost. `configured`: the id that the configuration gave it.
pub(in crate::server) async fn begin_anew(
    config: &mut MetadataServerConfig,
    configured: u64,
) -> Result<(), StartError> {
    let id = unused_id(config).await?;
    let folder = config.folder.clone();
    let setting_aside = move || {
        set_aside(&folder)
            .and_then(|()| note(&folder, configured))
            .map_err(tenfour_metadata_client::folder::of(&folder))
    };
    tokio::task::spawn_blocking(setting_aside).await.map_err(io::Error::other)??;
    tracing::warn!(was = config.id, id, "the store was lost: this replica joins again under another id");
    config.bootstrap = false;
    become_replica(config, id);
    Ok(())
}

/// The configuration under the id that the folder has: another one than was configured, once the replica has started over. Whether it has.
///
/// It goes on under that id also without `replace_lost`, where the folder notes that it is this replica's, and the configuration gives the id to no other.
/// Any other folder is refused later on. Earlier versions left no note: theirs is made up for while the option is set.
pub(in crate::server) fn as_in_folder(config: &mut MetadataServerConfig) -> bool {
    let found = Identity::found(&config.folder).filter(|found| found.cluster == config.cluster);
    let Some(id) = found.map(|found| found.replica).filter(|id| *id != config.id) else { return false };
    let (noted, is_anothers) = (noted(&config.folder), config.peers.contains_key(&id));
    let is_its_own = match noted {
        Some(noted) => noted == config.id && (config.replace_lost || !is_anothers),
        None => config.replace_lost,
    };
    if !is_its_own {
        return false;
    }
    if noted.is_none()
        && !is_anothers
        && let Err(error) = note(&config.folder, config.id)
    {
        tracing::warn!(%error, "whose folder it is cannot be noted: leave `replace_lost` set");
    }
    become_replica(config, id);
    true
}

fn noted(folder: &Path) -> Option<u64> {
    fs::read_to_string(folder.join(CONFIGURED)).ok()?.trim().parse().ok()
}

fn note(folder: &Path, configured: u64) -> io::Result<()> {
    let draft = folder.join("configured-id.new");
    let mut file = fs::File::create(&draft)?;
    writeln!(file, "{configured}")?;
    file.sync_all()?;
    fs::rename(&draft, folder.join(CONFIGURED))?;
    fs::File::open(folder)?.sync_all()
}

fn become_replica(config: &mut MetadataServerConfig, id: u64) {
    if let Some(address) = config.peers.remove(&config.id) {
        config.id = id;
        config.peers.insert(id, address);
    }
}

/// An id above all that are known, when every group has a majority without this replica.
async fn unused_id(config: &MetadataServerConfig) -> Result<u64, StartError> {
    let metadata = Metadata::unconnected(&MetadataConfig {
        cluster: config.cluster,
        cluster_key: config.cluster_key.clone(),
        peers: config.others(),
        deadline: OTHERS_TIMEOUT,
    });
    let deadline = Instant::now() + OTHERS_TIMEOUT.scaled();
    loop {
        let missing = match metadata.status().await {
            Ok(status) => match without_majority(&status) {
                None => return Ok(above_all(&status, config)),
                Some(missing) => missing,
            },
            Err(error) => error.to_string(),
        };
        if Instant::now() > deadline {
            return Err(StartError::PeersUnreachable(format!(
                "the store of replica {} was lost, and without it there is no majority: {missing}. Start the others; if they are \
                 gone for good, one that is left can go on alone: `tenfour admin restore-metadata --from-replica FOLDER` on its host",
                config.id
            )));
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
}

/// A group that has no majority, in words. Who only learns does not count, nor who has left.
pub(in crate::server) fn without_majority(status: &MetadataStatus) -> Option<String> {
    let there = |group: &GroupStatus| status.voters(group).0;
    let group = status.groups().find(|group| there(group) <= group.voters.len() / 2)?;
    Some(format!(
        "{} of {} voters of {} answer and are up to date",
        there(group),
        group.voters.len(),
        group.group
    ))
}

fn above_all(status: &MetadataStatus, config: &MetadataServerConfig) -> u64 {
    let replicas = status.replicas.iter().map(|(_, replica)| replica);
    let members = replicas.clone().flat_map(|replica| &replica.groups);
    let members = members.flat_map(|group| group.voters.iter().chain(&group.learners));
    let known = members.chain(config.peers.keys()).copied().chain(replicas.map(|replica| replica.replica));
    known.max().unwrap_or(0) + 1
}

/// Moves everything in the folder into `lost/`. The folder itself stays, since it may be a mount point.
fn set_aside(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let entries: Vec<_> = fs::read_dir(folder)?.collect::<io::Result<_>>()?;
    let left: Vec<_> = entries.into_iter().filter(|entry| entry.file_name() != ASIDE).collect();
    if left.is_empty() {
        return Ok(());
    }
    let aside = folder.join(ASIDE);
    match fs::remove_dir_all(&aside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => fs::create_dir(&aside)?,
    }
    // The identity last: while it is there, a start that was cut off here finds a lost store again.
    let (identity, others): (Vec<_>, Vec<_>) =
        left.into_iter().partition(|entry| Identity::is_file(&entry.file_name()));
    for entry in others.into_iter().chain(identity) {
        fs::rename(entry.path(), aside.join(entry.file_name()))?;
    }
    fs::File::open(folder)?.sync_all()
}

fn has_group(core: &Core, group: MetaGroupId) -> bool {
    let is_known = |view: Arc<View>| view.overview.index_groups.contains(&group);
    core.group(group.0).is_some() || core.cluster.local().is_ok_and(is_known)
}

/// Has every group take this replica in, in the place of the member whose address it answers at; where that is done, nothing happens.
pub(in crate::server) async fn take_place(core: Arc<Core>) {
    let metadata = Metadata::unconnected(&MetadataConfig {
        cluster: core.hello.cluster,
        cluster_key: core.introduction.key.clone(),
        peers: core.peers.get(&core.id).into_iter().chain(&core.others).cloned().collect(),
        deadline: LET_IN_DEADLINE,
    });
    let mut next = 0;
    // Group 0, which comes first, knows which have come by splits.
    while let Some(group) = Some(MetaGroupId(next)).filter(|group| has_group(&core, *group)) {
        let mut told = String::new();
        loop {
            let asked = metadata.take_place(group, core.id).await;
            // Another that lost its store at the same time may have chosen the same id, and been first.
            if has_past(&core, Past::Given).await == Some(true) {
                return core.die(StartError::LostStore { id: core.id }.to_string());
            }
            let Err(error) = asked else { break };
            let why = error.to_string();
            if matches!(error, MetadataError::Refused(_)) && why != told {
                tracing::warn!(%group, why, "this replica is not let in yet");
                told = why;
            }
            tokio::time::sleep(REFUSED_PAUSE.scaled()).await;
        }
        next += 1;
    }
    tracing::info!(id = core.id, "this replica has its place in every group");
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::client::ReplicaStatus;
    use tenfour_types::MetaGroupId;

    #[test]
    fn a_majority_of_those_who_vote_is_there_in_every_group() {
        let view = |group, voters: &[u64]| GroupStatus {
            group: MetaGroupId(group),
            leader: Some(1),
            term: 1,
            voters: voters.to_vec(),
            learners: vec![8, 9],
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let missing = |index_voters: &[u64]| {
            let groups = vec![view(0, &[1, 2, 3]), view(1, index_voters)];
            let replica =
                |replica| (([127, 0, 0, 1], 9).into(), ReplicaStatus { replica, groups: groups.clone() });
            without_majority(&MetadataStatus { replicas: [1, 2].map(replica).into(), silent: Vec::new() })
        };
        assert_eq!(missing(&[1, 2, 3]), None);
        assert_eq!(missing(&[2, 3, 4]).unwrap(), "1 of 3 voters of mg1 answer and are up to date");
    }

    #[test]
    fn what_is_left_is_set_aside_once_and_again() {
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path().join("data");
        set_aside(&place).unwrap();
        assert!(!place.join(ASIDE).exists(), "there was nothing");
        for life in ["first", "second"] {
            fs::create_dir(place.join("log")).unwrap();
            fs::write(place.join("log/db"), life).unwrap();
            fs::write(place.join("identity"), life).unwrap();
            set_aside(&place).unwrap();
            assert_eq!(fs::read_dir(&place).unwrap().count(), 1);
            assert_eq!(fs::read_to_string(place.join("lost/log/db")).unwrap(), life);
            assert_eq!(fs::read_to_string(place.join("lost/identity")).unwrap(), life);
        }
    }
}
