//! `tenfour admin node`: a cluster grows and shrinks.
//!
//! Each command gives one order ([`tenfour_report::node_actions`]) and says what follows from it; the cluster does the rest by itself, and `tenfour status`
//! shows how far it is. What is done here beside that is to start and stop processes that `tenfour up` runs, and to wait.

mod leave;

use anyhow::{Result, bail};
use std::time::Duration;
use tenfour_daemon::connect::{ClusterArguments, READY_TIMEOUT, connect};
use tenfour_daemon::local::layout::add_nodes;
use tenfour_metadata_client::Metadata;
use tenfour_placement::ClusterMap;
use tenfour_report::node_actions::{self, describe_nodes, is_leaving, node_state, pending_slots, targets_of};
use tenfour_report::rebalancing::{self, pending_nodes};
use tenfour_types::{NodeId, Scaled};
use tokio::time::{Instant, sleep};

/// How often a command that waits looks again.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Subcommands of `tenfour admin node`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// Let new nodes in: stored shards move to them, no more than have to. On a cluster that `tenfour up` runs it starts them first.
    Add {
        /// Numbers of nodes that have registered and wait, or whose drain is to end [default: all that wait, else a new one that `tenfour up`
        /// starts].
        nodes: Vec<u32>,
        /// How many node processes to start, on a cluster that `tenfour up` runs [default: 1].
        #[arg(long, value_name = "N", conflicts_with = "nodes")]
        count: Option<u32>,
        /// Only start them: they wait, for `add` or `replace`.
        #[arg(long)]
        hold: bool,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// Come back when every shard is where it belongs.
        #[arg(long)]
        wait: bool,
    },
    /// Empty a node: it serves what it holds until that is elsewhere. `add` ends it.
    Drain {
        /// Its number.
        node: u32,
        /// Even if objects survive the loss of fewer nodes then, or space gets scarce.
        #[arg(long)]
        force: bool,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// Come back when it is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Put a new node in the place of another: each byte is copied once.
    Replace {
        /// The one that leaves.
        old: u32,
        /// One that has registered and waits; on a cluster that `tenfour up` runs, one is started when it is left out.
        new: Option<u32>,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// Come back when the old one is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Take a node that was drained out of the cluster for ever.
    Remove {
        /// Its number.
        node: u32,
        /// It is gone with its disks: rebuild its shards on the others.
        #[arg(long)]
        force: bool,
        /// With --force: even if objects are lost with it.
        #[arg(long, requires = "force")]
        accept_loss: bool,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// Wait until nothing needs it, and remove it then.
        #[arg(long)]
        wait: bool,
    },
    /// Let a node that was taken out, and whose disks are sound, serve again: start it after this.
    Return {
        /// Its number.
        node: u32,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
}

pub(super) async fn run(command: NodeCommand) -> Result<()> {
    match command {
        NodeCommand::Add { nodes, count, hold, which: cluster, wait } => {
            let metadata = connect(&cluster.section()?).await?;
            add(&metadata, &cluster, nodes, count, hold).await?;
            if wait && !hold { wait_until_balanced(&metadata).await } else { Ok(()) }
        }
        NodeCommand::Drain { node, force, which: cluster, wait } => {
            let metadata = connect(&cluster.section()?).await?;
            println!("{}", node_actions::drain(&metadata, NodeId(node), force).await?);
            if wait { wait_until_empty(&metadata, NodeId(node)).await } else { Ok(()) }
        }
        NodeCommand::Replace { old, new, which: cluster, wait } => {
            let metadata = connect(&cluster.section()?).await?;
            replace(&metadata, &cluster, NodeId(old), new).await?;
            if wait { wait_until_empty(&metadata, NodeId(old)).await } else { Ok(()) }
        }
        NodeCommand::Remove { node, force, accept_loss, which: cluster, wait } => {
            let metadata = connect(&cluster.section()?).await?;
            if force {
                println!("{}", node_actions::declare_lost(&metadata, NodeId(node), accept_loss).await?);
            }
            if force && !wait {
                println!("when nothing needs it any more, `tenfour admin node remove {node}` takes it out");
                return Ok(());
            }
            leave::remove(&metadata, &cluster, NodeId(node), wait).await
        }
        NodeCommand::Return { node, which: cluster } => {
            let metadata = connect(&cluster.section()?).await?;
            println!("{}", node_actions::return_to_service(&metadata, NodeId(node)).await?);
            Ok(())
        }
    }
}

async fn add(
    metadata: &Metadata,
    cluster: &ClusterArguments,
    nodes: Vec<u32>,
    count: Option<u32>,
    hold: bool,
) -> Result<()> {
    let is_local = cluster.config.is_none();
    if !is_local && (count.is_some() || hold) {
        bail!(
            "--count and --hold are for a cluster that `tenfour up` runs; here, start `tenfour node` on the new machines: they register and wait"
        );
    }
    let nodes: Vec<NodeId> = match (nodes.is_empty(), is_local) {
        (false, _) => nodes.into_iter().map(NodeId).collect(),
        (true, _) => match pending_nodes(&*metadata.refresh_map().await?) {
            waiting_nodes if !is_local || (!waiting_nodes.is_empty() && count.is_none() && !hold) => {
                waiting_nodes
            }
            _ => start(metadata, cluster, count.unwrap_or(1)).await?,
        },
    };
    if nodes.is_empty() {
        bail!(
            "no node waits to be let in: start `tenfour node --config FILE` on the new machine, it registers and waits"
        );
    }
    if hold {
        println!(
            "{} serve and wait: `tenfour admin node add` lets them in, `tenfour admin node replace` puts one in another's place",
            describe_nodes(&nodes)
        );
        return Ok(());
    }
    println!("{}", node_actions::add(metadata, nodes).await?);
    Ok(())
}

/// Has `tenfour up` start more nodes, and waits until they have registered.
async fn start(metadata: &Metadata, cluster: &ClusterArguments, count: u32) -> Result<Vec<NodeId>> {
    let nodes: Vec<NodeId> = add_nodes(&cluster.data, count)?.into_iter().map(NodeId).collect();
    let end = Instant::now() + READY_TIMEOUT.scaled();
    loop {
        let map = metadata.refresh_map().await?;
        let Some(late) = nodes.iter().find(|node| !map.nodes.contains_key(node)) else { return Ok(nodes) };
        if Instant::now() > end {
            bail!(
                "node {0} has not registered after {1} s; its log is in {2}; when it has, `tenfour admin node add {0}` lets it in",
                late.0,
                READY_TIMEOUT.scaled().as_secs(),
                cluster.data.join("logs").display()
            );
        }
        sleep(POLL_INTERVAL / 5).await;
    }
}

async fn replace(
    metadata: &Metadata,
    cluster: &ClusterArguments,
    old: NodeId,
    new: Option<u32>,
) -> Result<()> {
    node_state(&*metadata.refresh_map().await?, old)?;
    let new = match new {
        Some(new) => NodeId(new),
        None if cluster.config.is_none() => match pending_nodes(&*metadata.refresh_map().await?).first() {
            Some(waiting_nodes) => *waiting_nodes,
            None => start(metadata, cluster, 1).await?.first().copied().unwrap_or_default(),
        },
        None => bail!(
            "name the node that takes the place of node {}: it has to have registered, and to wait",
            old.0
        ),
    };
    println!("{}", node_actions::replace(metadata, old, new).await?);
    Ok(())
}

/// Waits until no slot names a target of the node; an error when it is not to be empty, or not any more.
async fn wait_until_empty(metadata: &Metadata, node: NodeId) -> Result<()> {
    wait_until(metadata, |map| {
        let slots = map.slots_referencing(&targets_of(map, node));
        if slots > 0 && !is_leaving(map, node) {
            bail!(
                "node {0} holds {slots} slots and keeps them: empty it with `tenfour admin node drain {0}`",
                node.0
            );
        }
        Ok(slots)
    })
    .await?;
    println!("node {} is empty", node.0);
    Ok(())
}

/// Waits until every slot is whole where it belongs.
async fn wait_until_balanced(metadata: &Metadata) -> Result<()> {
    wait_until(metadata, |map| Ok(map.slots_moving() + pending_slots(map))).await?;
    println!("every shard is where it belongs");
    Ok(())
}

async fn wait_until(metadata: &Metadata, left: impl Fn(&ClusterMap) -> Result<usize>) -> Result<()> {
    let (mut last_reported, mut epoch) = (usize::MAX, None);
    loop {
        let map = metadata.refresh_map().await?;
        if epoch.replace(map.epoch) != Some(map.epoch) {
            let left = left(&map)?;
            if left == 0 {
                return Ok(());
            }
            if left < last_reported / 10 * 9 {
                eprintln!("{left} slots are left");
                last_reported = left;
            }
            if map.slots_moving() == 0 && rebalancing::pace_and_rate(metadata).await?.pace.slots == Some(0) {
                bail!("{left} slots are left, and none moves: `tenfour admin rebalance --resume` lets them");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
