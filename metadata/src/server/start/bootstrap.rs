//! Cluster bootstrap.
//!
//! One metadata replica is configured to bootstrap a new cluster. *All* its peers must first
//! confirm that they know of no existing cluster, since an unreachable peer might know of one.
//! Bootstrap happens only once (see `bootstrap_marker`).
//!
//! A replica's *store* is its data on disk. Each store has a random id, its *incarnation*. The
//! first log entry of every Raft group records each member's incarnation. A replica that later
//! loses its store is therefore never mistaken for the original member.
//!
//! The initial leaders of the Raft groups are spread across the replicas.

use crate::raft::InvalidAddress;
use crate::raft_types::Replica;
use crate::server::greeting::{IDENTIFY_RETRY_INTERVAL, IDENTIFY_TIMEOUT, fetch_greeting};
use crate::server::start::bootstrap_marker::{self, EmptyStoreReason};
use crate::server::start::error::StartError;
use crate::server::start::lost_store::{EmptyStorePolicy, check_for_lost_store};
use crate::server::{GroupInitError, MetadataServerConfig, ReplicaCore, levels};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_metadata_client::client::MetadataError;
use tenfour_metadata_client::net::{FrameKind, LinkError, postcard_encoder};
use tenfour_types::{CommandId, LeaseId, Level, Scaled};
use tokio::task::JoinSet;

/// Bootstrap fails unless all peers respond within this time.
const PEER_GREETING_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a new cluster's first command, after which it is resent.
const BOOTSTRAP_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Bootstraps the cluster if this replica is configured to. Call this after the Raft groups have
/// started. Fails if the cluster knows this replica's id under a different incarnation, which means
/// that the replica's store was lost.
pub(in crate::server) async fn bootstrap_if_configured(
    core: &Arc<ReplicaCore>,
    config: &MetadataServerConfig,
    is_bootstrapped: bool,
    empty_store_policy: EmptyStorePolicy,
    tasks: &mut JoinSet<()>,
) -> Result<(), StartError> {
    if empty_store_policy == EmptyStorePolicy::AlreadyReplaced {
        return Ok(());
    }
    if is_bootstrapped {
        // Resume an interrupted bootstrap. This has no effect on a running cluster.
        if config.may_bootstrap
            && core
                .cluster_state
                .local_view()?
                .overview
                .cluster_id
                .is_none()
        {
            bootstrap_marker::require_root_user(config)?;
            spawn_finish_bootstrap(core, config, tasks);
        }
        return Ok(());
    }
    if bootstrap_marker::has_marker(config) {
        let empty_store_reason =
            bootstrap_marker::diagnose_empty_store(core, config, empty_store_policy).await?;
        // If this replica is configured to bootstrap but the cluster exists without it,
        // `collect_initial_members` fails below.
        if empty_store_reason == EmptyStoreReason::JustBootstrapped || !config.may_bootstrap {
            return Ok(());
        }
    } else if !config.may_bootstrap {
        return check_for_lost_store(core, empty_store_policy, tasks).await;
    }
    let members = collect_initial_members(core, config).await?;
    bootstrap_marker::require_root_user(config)?;
    core.initialize_group(0, members)
        .await
        .map_err(|error| StartError::Raft(error.to_string()))?;
    spawn_finish_bootstrap(core, config, tasks);
    Ok(())
}

/// Waits until Raft has loaded the first log entry of group 0 (the cluster configuration group),
/// and returns the members that it lists.
async fn wait_for_initial_members(core: &ReplicaCore) -> BTreeMap<u64, Replica> {
    let mut metrics_receiver = core.cluster_group().raft.metrics();
    let membership_wait = metrics_receiver.wait_for(|current_metrics| {
        current_metrics
            .membership_config
            .membership()
            .nodes()
            .next()
            .is_some()
    });
    let Ok(metrics) = membership_wait.await else {
        return BTreeMap::new();
    };
    metrics
        .membership_config
        .membership()
        .nodes()
        .map(|(id, replica)| (*id, replica.clone()))
        .collect()
}

/// Asks every peer to identify itself, and returns the members of the new cluster. Fails unless all
/// peers respond and none belongs to a cluster.
async fn collect_initial_members(
    core: &ReplicaCore,
    config: &MetadataServerConfig,
) -> Result<BTreeMap<u64, Replica>, StartError> {
    let deadline = Instant::now() + PEER_GREETING_TIMEOUT.scaled();
    let mut members = BTreeMap::new();
    for (&replica_id, address) in &config.peers {
        if replica_id == core.id {
            members.insert(
                replica_id,
                Replica {
                    address: address.to_string(),
                    incarnation: core.incarnation,
                },
            );
            continue;
        }
        let (incarnation, greeting) = loop {
            match fetch_greeting(&core.link_identity, address).await {
                // Tolerate an unexpected id if the peer already belongs to a cluster, because it
                // may have rejoined under a new id. The existing cluster is reported as an error
                // below.
                Ok(response)
                    if response.replica_id == replica_id || response.greeting.is_bootstrapped =>
                {
                    break (response.incarnation, response.greeting);
                }
                Ok(response) => {
                    let reason = format!(
                        "found replica {} at {address}, expected replica {replica_id}",
                        response.replica_id
                    );
                    return Err(StartError::Config(reason));
                }
                Err(LinkError::WrongPeer(_, reason)) => return Err(StartError::Config(reason)),
                Err(error) if Instant::now() > deadline => {
                    let reason = format!(
                        "all replicas must be reachable to bootstrap a new cluster: {error}"
                    );
                    return Err(StartError::PeersUnreachable(reason));
                }
                Err(_) => tokio::time::sleep(IDENTIFY_RETRY_INTERVAL).await,
            }
        };
        if let Some((_, member_incarnation)) = greeting
            .member_ids_and_incarnations
            .iter()
            .find(|(member_id, _)| *member_id == core.id)
            && *member_incarnation != core.incarnation
        {
            return Err(StartError::LostStore { id: core.id });
        }
        if greeting.is_bootstrapped {
            return Err(StartError::ClusterExists {
                peer: replica_id,
                address: address.clone(),
            });
        }
        if greeting.object_group_count != config.index_group_count {
            return Err(StartError::Config(format!(
                "replica {replica_id} is configured with {} metadata groups for objects, but this replica is configured with a different number",
                greeting.object_group_count
            )));
        }
        members.insert(
            replica_id,
            Replica {
                address: address.to_string(),
                incarnation,
            },
        );
    }
    Ok(members)
}

/// Spawns a task that finishes the bootstrap. The task initializes metadata groups 1..n on
/// different replicas, and commits the cluster's first command.
fn spawn_finish_bootstrap(
    core: &Arc<ReplicaCore>,
    config: &MetadataServerConfig,
    tasks: &mut JoinSet<()>,
) {
    let bootstrap_command = ClusterCommand::Bootstrap {
        cluster: config.cluster,
        metadata_group_count: config.index_group_count,
        root_user: config.root_user.clone(),
    };
    let core = Arc::clone(core);
    tasks.spawn(
        Arc::clone(&core).run_with_panic_guard("bootstrap", async move {
            let members = wait_for_initial_members(&core).await;
            while let Err(error) = finish_bootstrap(&core, &members, &bootstrap_command).await {
                tracing::warn!(
                    reason = error.to_string(),
                    "cluster bootstrap is not complete yet; will retry"
                );
                tokio::time::sleep(IDENTIFY_RETRY_INTERVAL).await;
            }
        }),
    );
}

/// Failure of an attempt to finish the bootstrap. The attempt is retried.
#[derive(Debug, thiserror::Error)]
enum BootstrapError {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    GroupInit(#[from] GroupInitError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Command(#[from] ClusterRejection),
    #[error("{}", .0.as_deref().unwrap_or("another replica rejected the request to initialize a metadata group"))]
    PeerRejected(Option<String>),
    #[error("a metadata replica did not report its feature level")]
    FeatureLevelUnknown,
}

async fn finish_bootstrap(
    core: &ReplicaCore,
    members: &BTreeMap<u64, Replica>,
    bootstrap_command: &ClusterCommand,
) -> Result<(), BootstrapError> {
    for group_id in core.startup_object_groups() {
        let initial_leader = members
            .iter()
            .nth(usize::from(group_id.0) % members.len().max(1));
        match initial_leader {
            Some((id, replica)) if *id != core.id => {
                let connection = core
                    .peer_links
                    .control_link(*id, replica)?
                    .get_or_connect()
                    .await?;
                let write_body = postcard_encoder(members);
                let response = connection
                    .request_with_timeout(
                        IDENTIFY_TIMEOUT.scaled(),
                        FrameKind::Initialise,
                        group_id.0,
                        write_body,
                    )
                    .await?;
                if response.kind != FrameKind::Success {
                    return Err(BootstrapError::PeerRejected(response.decode()));
                }
            }
            _ => core.initialize_group(group_id.0, members.clone()).await?,
        }
    }
    let metadata_client = core.new_client(BOOTSTRAP_COMMAND_TIMEOUT);
    // Raise the feature level to the highest that all replicas support. Do this before the
    // bootstrap command, so that no client ever sees the new cluster at a lower level.
    let feature_level = levels::fetch_highest_common_level(core, members)
        .await
        .ok_or(BootstrapError::FeatureLevelUnknown)?;
    if feature_level > Level::FIRST {
        let result = metadata_client
            .cluster_command_with_id(
                None,
                ClusterCommand::RaiseLevel {
                    level: feature_level,
                },
            )
            .await;
        result??;
    }
    // Every attempt uses the same command id, so the command is applied only once.
    let command_id = CommandId {
        lease: LeaseId(0),
        sequence: 0,
    };
    match metadata_client
        .cluster_command_with_id(Some(command_id), bootstrap_command.clone())
        .await
    {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(rejection)) => {
            core.report_fatal_error(format!("failed to bootstrap the cluster: {rejection}"));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}
