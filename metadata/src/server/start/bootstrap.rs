//! How a cluster begins.
//!
//! A new cluster is begun by one replica that is told to, after *all* its peers have answered that they know of none: a peer
//! that does not answer might. And it is begun once (`founded`). The members' incarnations are part of the first entry of every group, so
//! a replica whose store is lost later can never be taken for the member that it was. The first leaders are spread over the replicas.

use crate::raft::InvalidAddress;
use crate::raft_types::Replica;
use crate::server::greeting::{ASK_AGAIN, GREET_TIMEOUT, greet};
use crate::server::start::error::StartError;
use crate::server::start::founded::{self, Settled};
use crate::server::start::past::{Past, look_for_past};
use crate::server::{Core, InitialiseError, MetadataServerConfig, levels};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{ClusterCommand, ClusterRefusal};
use tenfour_metadata_client::client::{Metadata, MetadataConfig, MetadataError};
use tenfour_metadata_client::net::{Kind, LinkError};
use tenfour_types::{CommandId, LeaseId, Level, Scaled};
use tokio::task::JoinSet;

/// All peers of a new cluster answer within this, or it is not begun.
const GATHER_TIMEOUT: Duration = Duration::from_secs(30);
/// The first command of a new cluster is decided within this, or sent again.
const BEGIN_DEADLINE: Duration = Duration::from_secs(5);

/// After the groups have started: begins the cluster if told to, and refuses to run where the id is another's.
pub(in crate::server) async fn run(
    core: &Arc<Core>,
    config: &MetadataServerConfig,
    begun: bool,
    past: Past,
    tasks: &mut JoinSet<()>,
) -> Result<(), StartError> {
    if past == Past::Given {
        return Ok(());
    }
    if begun {
        // A bootstrap that was cut off goes on where it was; on a cluster that runs it changes nothing.
        if config.bootstrap && core.cluster.local()?.overview.cluster.is_none() {
            founded::refuse_without_root(config)?;
            spawn_begin(core, config, tasks);
        }
        return Ok(());
    }
    if founded::is_noted(config) {
        let settled = founded::settle(core, config, past).await?;
        // Another cluster of that id, which this replica was to begin, is refused below.
        if settled == Settled::Runs || !config.bootstrap {
            return Ok(());
        }
    } else if !config.bootstrap {
        return look_for_past(core, past, tasks).await;
    }
    let plan = gather(core, config).await?;
    founded::refuse_without_root(config)?;
    core.initialise(0, plan).await.map_err(|error| StartError::Raft(error.to_string()))?;
    spawn_begin(core, config, tasks);
    Ok(())
}

/// The members as group 0's first entry names them: Raft tells of none until it has read that.
async fn plan_of(core: &Core) -> BTreeMap<u64, Replica> {
    let mut metrics = core.cluster_group().raft.metrics();
    let is_read = metrics.wait_for(|now| now.membership_config.membership().nodes().next().is_some());
    let Ok(metrics) = is_read.await else { return BTreeMap::new() };
    metrics.membership_config.membership().nodes().map(|(id, replica)| (*id, replica.clone())).collect()
}

/// Asks every peer; all have to answer, and none may know of a cluster.
async fn gather(core: &Core, config: &MetadataServerConfig) -> Result<BTreeMap<u64, Replica>, StartError> {
    let deadline = Instant::now() + GATHER_TIMEOUT.scaled();
    let mut plan = BTreeMap::new();
    for (&id, address) in &config.peers {
        if id == core.id {
            plan.insert(id, Replica { address: address.to_string(), incarnation: core.incarnation });
            continue;
        }
        let (incarnation, greeting) = loop {
            match greet(&core.introduction, address).await {
                // In a cluster that has begun, a replica that joined again has another id.
                Ok(answer) if answer.id == id || answer.greeting.begun => {
                    break (answer.incarnation, answer.greeting);
                }
                Ok(answer) => {
                    let why = format!("replica {} answers at {address}, not replica {id}", answer.id);
                    return Err(StartError::Config(why));
                }
                Err(LinkError::WrongPeer(_, why)) => return Err(StartError::Config(why)),
                Err(error) if Instant::now() > deadline => {
                    let why = format!("a new cluster is begun only when all its replicas answer: {error}");
                    return Err(StartError::PeersUnreachable(why));
                }
                Err(_) => tokio::time::sleep(ASK_AGAIN).await,
            }
        };
        if let Some((_, known)) = greeting.members.iter().find(|(member, _)| *member == core.id)
            && *known != core.incarnation
        {
            return Err(StartError::LostStore { id: core.id });
        }
        if greeting.begun {
            return Err(StartError::ClusterExists { peer: id, address: address.clone() });
        }
        if greeting.index_groups != config.index_groups {
            return Err(StartError::Config(format!(
                "replica {id} has {} index groups",
                greeting.index_groups
            )));
        }
        plan.insert(id, Replica { address: address.to_string(), incarnation });
    }
    Ok(plan)
}

/// Begins what is left to begin: the index groups, each on another replica, and the cluster's first command.
fn spawn_begin(core: &Arc<Core>, config: &MetadataServerConfig, tasks: &mut JoinSet<()>) {
    let command = ClusterCommand::Bootstrap {
        cluster: config.cluster,
        index_groups: config.index_groups,
        root: config.root_user.clone(),
    };
    let core = Arc::clone(core);
    tasks.spawn(Arc::clone(&core).watched("bootstrap", async move {
        let plan = plan_of(&core).await;
        while let Err(why) = begin(&core, &plan, &command).await {
            tracing::warn!(why = why.to_string(), "the new cluster is not complete yet");
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }));
}

/// Why an attempt to complete a new cluster failed. It is retried.
#[derive(Debug, thiserror::Error)]
enum BootstrapError {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Initialise(#[from] InitialiseError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Command(#[from] ClusterRefusal),
    #[error("{}", .0.as_deref().unwrap_or("a peer refused"))]
    PeerRejected(Option<String>),
    #[error("a replica does not answer")]
    ReplicaUnreachable,
}

async fn begin(
    core: &Core,
    plan: &BTreeMap<u64, Replica>,
    command: &ClusterCommand,
) -> Result<(), BootstrapError> {
    for group in core.index_groups() {
        let first = plan.iter().nth(usize::from(group.0) % plan.len().max(1));
        match first {
            Some((id, replica)) if *id != core.id => {
                let pipe = core.links.link(*id, replica)?.pipe().await?;
                let fill = |out: &mut Vec<u8>| {
                    postcard::to_io(plan, out).map(drop).map_err(|_| std::io::ErrorKind::InvalidInput.into())
                };
                let answer = pipe.ask_within(GREET_TIMEOUT.scaled(), Kind::Initialise, group.0, fill).await?;
                if answer.kind != Kind::Done {
                    return Err(BootstrapError::PeerRejected(answer.decode()));
                }
            }
            _ => core.initialise(group.0, plan.clone()).await?,
        }
    }
    let metadata = Metadata::unconnected(&MetadataConfig {
        cluster: core.hello.cluster,
        cluster_key: core.introduction.key.clone(),
        peers: core.peers.values().cloned().collect(),
        deadline: BEGIN_DEADLINE,
    });
    // Before the cluster is there, so that nobody finds it at an older level than it can have.
    let level = levels::lowest_of(core, plan).await.ok_or(BootstrapError::ReplicaUnreachable)?;
    if level > Level::FIRST {
        let raised = metadata.cluster_as(None, ClusterCommand::RaiseLevel { level }).await;
        raised??;
    }
    // The same id from every attempt: it happens once.
    let id = CommandId { lease: LeaseId(0), sequence: 0 };
    match metadata.cluster_as(Some(id), command.clone()).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(refusal)) => {
            core.die(format!("the new cluster cannot be begun: {refusal}"));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}
