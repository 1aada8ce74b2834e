//! `tenfour admin node`: grows and shrinks a cluster.
//!
//! Each command submits one change through [`crate::report::node_actions`], and prints its
//! consequences. The cluster then moves shards in the background, and `tenfour status` shows the
//! progress. The unit of movement is a slot, which holds one shard of every stripe in a placement
//! group.
//!
//! A new node first registers with the cluster, and holds no data until it is admitted.
//!
//! This module also implements `--wait`. If `tenfour up` manages the cluster, the module also
//! starts and stops node processes.

mod leave;

use crate::commands::session::{Session, noteln, outln};
use anyhow::{Context, Result, bail};
use std::time::Duration;
use tenfour_daemon::connect::READY_TIMEOUT;
use tenfour_daemon::local::layout::add_nodes;
use tenfour_metadata_client::Metadata;
use tenfour_placement::ClusterMap;
use tenfour_report::node_actions::{
    self, describe_nodes, is_leaving, node_disk_ids, pending_slot_move_count, require_node_state,
};
use tenfour_report::rebalancing::{self, nodes_awaiting_admission};
use tenfour_types::{NodeId, Scaled};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Subcommands of `tenfour admin node`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// List the nodes, with their hosts, state and usage.
    List,
    /// Admit new nodes to the cluster, and rebalance onto them, moving as few shards as possible.
    /// In a cluster run by `tenfour up`, this command starts the nodes first.
    Add {
        /// Ids of the nodes to admit. Naming a draining node cancels its drain. Without ids, the
        /// command admits every node that has registered and is waiting. If no node is waiting and
        /// `tenfour up` runs the cluster, the command starts a new node.
        #[arg(value_parser = parse_node_id)]
        nodes: Vec<u32>,
        /// Number of node processes to start in a cluster run by `tenfour up` [default: 1].
        #[arg(long, value_name = "N", conflicts_with = "nodes")]
        count: Option<u32>,
        /// Start the nodes without admitting them. They wait for a later `tenfour admin node add`
        /// or `tenfour admin node replace`.
        #[arg(long)]
        hold: bool,
        /// Wait until rebalancing has finished.
        #[arg(long)]
        wait: bool,
    },
    /// Move all shards off a node. The node keeps serving its shards until they have moved. To
    /// cancel a drain, run `tenfour admin node add` with the node's id.
    Drain {
        /// Node id.
        #[arg(value_parser = parse_node_id)]
        node: u32,
        /// Drain even if objects will then tolerate fewer node failures, or free space will run
        /// low.
        #[arg(long)]
        force: bool,
        /// Wait until the node is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Replace a node with a new one. Shards move directly to the new node, so each is copied only
    /// once. Draining the old node and then adding the new one would copy more data.
    Replace {
        /// Id of the node to replace.
        #[arg(value_parser = parse_node_id)]
        old: u32,
        /// Id of a registered node that is waiting to be admitted. If omitted in a cluster run by
        /// `tenfour up`, a new node is started.
        #[arg(value_parser = parse_node_id)]
        new: Option<u32>,
        /// Wait until the old node is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Permanently remove a drained node from the cluster.
    Remove {
        /// Node id.
        #[arg(value_parser = parse_node_id)]
        node: u32,
        /// Declare the node and its disks lost, and rebuild its shards on the other nodes.
        #[arg(long)]
        force: bool,
        /// With --force: proceed even if objects will be lost.
        #[arg(long, requires = "force")]
        accept_loss: bool,
        /// Wait until the node's shards have been moved or rebuilt, then remove it.
        #[arg(long)]
        wait: bool,
    },
    /// Return a node or its disks to service. The disks must be intact.
    ///
    /// After an outage so long that the node was taken out, run this command and then start the
    /// node. After a disk failed temporarily, for example by turning read-only, mount it again,
    /// restart its node, and then run this command.
    Return {
        /// Node id.
        #[arg(value_parser = parse_node_id)]
        node: u32,
    },
}

/// Parses a node id in either form: `7`, as `tenfour admin node list` prints it, or `n7`, as
/// `tenfour status` does.
fn parse_node_id(text: &str) -> Result<u32, &'static str> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    digits
        .parse::<u32>()
        .map_err(|_| "expected a node id such as 7 or n7; `tenfour admin node list` shows them")
}

pub(super) async fn run(session: &Session, command: NodeCommand) -> Result<()> {
    match command {
        NodeCommand::List => super::inventory::list_nodes(session).await,
        NodeCommand::Add {
            nodes,
            count,
            hold,

            wait,
        } => {
            let metadata = session.metadata().await?;
            start_and_admit_nodes(&metadata, session, nodes, count, hold).await?;
            if wait && !hold {
                wait_until_balanced(session, &metadata).await
            } else {
                Ok(())
            }
        }
        NodeCommand::Drain { node, force, wait } => {
            let metadata = session.metadata().await?;
            session.print(node_actions::drain_node(&metadata, NodeId(node), force).await?);
            if wait {
                wait_until_node_empty(session, &metadata, NodeId(node)).await
            } else {
                Ok(())
            }
        }
        NodeCommand::Replace { old, new, wait } => {
            let metadata = session.metadata().await?;
            replace_node(&metadata, session, NodeId(old), new).await?;
            if wait {
                wait_until_node_empty(session, &metadata, NodeId(old)).await
            } else {
                Ok(())
            }
        }
        NodeCommand::Remove {
            node,
            force,
            accept_loss,

            wait,
        } => {
            let metadata = session.metadata().await?;
            if force {
                session
                    .print(node_actions::declare_lost(&metadata, NodeId(node), accept_loss).await?);
            }
            if force && !wait {
                outln!(
                    session,
                    "once its shards are rebuilt, remove the node with `tenfour admin node remove {node}`"
                );
                return Ok(());
            }
            leave::remove_drained_node(&metadata, session, NodeId(node), wait).await
        }
        NodeCommand::Return { node } => {
            let metadata = session.metadata().await?;
            session.print(node_actions::return_to_service(&metadata, NodeId(node)).await?);
            Ok(())
        }
    }
}

async fn start_and_admit_nodes(
    metadata: &Metadata,
    session: &Session,
    requested_node_ids: Vec<u32>,
    start_count: Option<u32>,
    skip_admission: bool,
) -> Result<()> {
    let is_managed_by_up = session.local_cluster_dir().is_some();
    if !is_managed_by_up && (start_count.is_some() || skip_admission) {
        bail!(
            "--count and --hold apply only to a cluster run by `tenfour up`. In other clusters, \
             start `tenfour node` on each new machine, then run this command without these \
             options to admit the nodes"
        );
    }
    let node_ids_to_admit: Vec<NodeId> = match (requested_node_ids.is_empty(), is_managed_by_up) {
        (false, _) => requested_node_ids.into_iter().map(NodeId).collect(),
        (true, _) => match nodes_awaiting_admission(&*metadata.refresh_map().await?) {
            waiting_node_ids
                if !is_managed_by_up
                    || (!waiting_node_ids.is_empty()
                        && start_count.is_none()
                        && !skip_admission) =>
            {
                waiting_node_ids
            }
            _ => start_nodes(metadata, session, start_count.unwrap_or(1)).await?,
        },
    };
    if node_ids_to_admit.is_empty() {
        bail!(
            "no node is waiting to be admitted; start `tenfour node --config FILE` on the new \
             machine, then run this command again"
        );
    }
    if skip_admission {
        outln!(
            session,
            "{} started and waiting: admit them with `tenfour admin node add`, or use one with \
             `tenfour admin node replace`",
            describe_nodes(&node_ids_to_admit)
        );
        return Ok(());
    }
    session.print(node_actions::admit_nodes(metadata, node_ids_to_admit).await?);
    Ok(())
}

/// Asks `tenfour up` to start more nodes, and waits until they have registered.
async fn start_nodes(
    metadata: &Metadata,
    session: &Session,
    node_count: u32,
) -> Result<Vec<NodeId>> {
    let dir = session.local_cluster_dir().context(
        "only `tenfour up` can start nodes, and it does not manage this cluster; start \
             `tenfour node` on the new machine",
    )?;
    let node_ids: Vec<NodeId> = add_nodes(dir, node_count)?
        .into_iter()
        .map(NodeId)
        .collect();
    let deadline = Instant::now() + READY_TIMEOUT.scaled();
    loop {
        let map = metadata.refresh_map().await?;
        let Some(unregistered_node_id) = node_ids
            .iter()
            .find(|node_id| !map.nodes.contains_key(node_id))
        else {
            return Ok(node_ids);
        };
        if Instant::now() > deadline {
            bail!(
                "node {0} has not registered after {1} s; see its log in {2}. Once it has \
                 registered, admit it with `tenfour admin node add {0}`",
                unregistered_node_id.0,
                READY_TIMEOUT.scaled().as_secs(),
                dir.join("logs").display()
            );
        }
        sleep(POLL_INTERVAL / 5).await;
    }
}

async fn replace_node(
    metadata: &Metadata,
    session: &Session,
    old_node_id: NodeId,
    requested_replacement_id: Option<u32>,
) -> Result<()> {
    require_node_state(&*metadata.refresh_map().await?, old_node_id)?;
    let replacement_node_id = match requested_replacement_id {
        Some(node_id) => NodeId(node_id),
        None if session.local_cluster_dir().is_some() => {
            match nodes_awaiting_admission(&*metadata.refresh_map().await?).first() {
                Some(waiting_node_id) => *waiting_node_id,
                None => start_nodes(metadata, session, 1)
                    .await?
                    .first()
                    .copied()
                    .unwrap_or_default(),
            }
        }
        None => bail!(
            "specify the node that replaces node {}; the new node must be registered and waiting \
             to be admitted",
            old_node_id.0
        ),
    };
    session.print(node_actions::replace_node(metadata, old_node_id, replacement_node_id).await?);
    Ok(())
}

/// Waits until no placement group slot references a disk of the node. Fails if the node is not
/// draining, or if its drain is cancelled during the wait.
async fn wait_until_node_empty(
    session: &Session,
    metadata: &Metadata,
    node_id: NodeId,
) -> Result<()> {
    wait_for_slot_moves(session, metadata, |map| {
        let slot_count = map.count_slots_referencing(&node_disk_ids(map, node_id));
        if slot_count > 0 && !is_leaving(map, node_id) {
            bail!(
                "node {0} holds {slot_count} placement group slots and is not draining; drain it with `tenfour admin \
                 node drain {0}`",
                node_id.0
            );
        }
        Ok(slot_count)
    })
    .await?;
    outln!(session, "node {} is empty", node_id.0);
    Ok(())
}

/// Waits until no placement group slots are moving or due to move.
async fn wait_until_balanced(session: &Session, metadata: &Metadata) -> Result<()> {
    wait_for_slot_moves(session, metadata, |map| {
        Ok(map.moving_slot_count() + pending_slot_move_count(map))
    })
    .await?;
    outln!(session, "rebalancing is complete");
    Ok(())
}

async fn wait_for_slot_moves(
    session: &Session,
    metadata: &Metadata,
    count_remaining_slots: impl Fn(&ClusterMap) -> Result<usize>,
) -> Result<()> {
    let mut last_reported_count = usize::MAX;
    let mut last_map_epoch = None;
    loop {
        let map = metadata.refresh_map().await?;
        if last_map_epoch.replace(map.epoch) != Some(map.epoch) {
            let remaining_slot_count = count_remaining_slots(&map)?;
            if remaining_slot_count == 0 {
                return Ok(());
            }
            if remaining_slot_count < last_reported_count / 10 * 9 {
                noteln!(
                    session,
                    "{remaining_slot_count} placement group slots left to move"
                );
                last_reported_count = remaining_slot_count;
            }
            if map.moving_slot_count() == 0
                && rebalancing::fetch_rates(metadata)
                    .await?
                    .limits
                    .max_moving_slots
                    == Some(0)
            {
                bail!(
                    "{remaining_slot_count} placement group slots are left to move, but rebalancing is paused; resume it with `tenfour \
                     admin rebalance --resume`"
                );
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::parse_node_id;

    #[test]
    fn node_ids_parse_with_or_without_the_prefix() {
        assert_eq!(parse_node_id("7"), Ok(7));
        assert_eq!(parse_node_id("n7"), Ok(7));
        assert!(parse_node_id("n").is_err());
        assert!(parse_node_id("storage-7").is_err());
    }
}
