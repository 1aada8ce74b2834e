//! A whole cluster of processes on this machine: metadata replicas, nodes, gateways.

use crate::config::Credentials;
use crate::connect::{READY_DEADLINE, connect_within};
use crate::local::layout::{ClusterOptions, Layout, remove_node};
use crate::local::lost_metadata::refuse_lost_metadata;
use crate::local::rdma_endpoints::RdmaEndpoints;
use crate::local::stopped::refuse_unfinished_restoration;
use crate::local::supervisor::{Process, Spec};
use crate::process::departed::was_removed;
use anyhow::{Context, Result, bail};
use futures::future::join_all;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::ClusterDone;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRefusal};
use tenfour_placement::NodeState;
use tenfour_report::health::is_unreadable;
use tenfour_types::{Level, NodeId, Scaled};
use tokio::time::{Instant, sleep};

/// How long the start of an existing cluster waits for a node that it can do without.
const NODE_PATIENCE: Duration = Duration::from_secs(20);
/// How often a wait looks again.
const POLL: Duration = Duration::from_millis(50);
/// How often the plan is looked at for nodes that came or went.
const PLAN_POLL: Duration = Duration::from_millis(500);

/// The processes of a cluster, all children of this one.
pub struct LocalCluster {
    /// Its folder.
    pub layout: Layout,
    /// The metadata replicas.
    pub metas: Vec<Process>,
    /// The nodes.
    pub nodes: Vec<Process>,
    /// The gateways.
    pub gateways: Vec<Process>,
    metadata: Metadata,
    restart: bool,
}

impl LocalCluster {
    /// Starts the cluster in `root`, created there when there is none, and waits until S3 is served: a new one at full width, one that was there
    /// before also without nodes that cannot start, as long as every object can be read.
    pub async fn start(root: &Path, options: ClusterOptions, restart: bool) -> Result<Self> {
        let mut layout = Layout::open_or_create(root, options)?;
        refuse_unfinished_restoration(&layout.root, layout.metas().len())?;
        // `--level` applies to the processes of the cluster, through their configurations, not to this supervisor.
        Level::NEWEST.hold_process();
        refuse_lost_metadata(&layout.root, &layout.metas(), &layout.nodes())?;
        let (http, rdma) = (layout.s3_addresses(), layout.rdma()?);
        let rdma: Vec<_> = rdma.iter().map(|place| place.address).collect();
        if let Some(address) = http.iter().find(|address| rdma.contains(address)) {
            bail!("--s3 and --rdma both need {address}: choose another address for one of them");
        }
        free_to_listen(&http, "S3 cannot be served", "choose another address with --s3 ADDRESS:PORT")?;
        free_to_listen(
            &rdma,
            "S3 cannot be served over RDMA",
            "choose another address with --rdma ADDRESS:PORT",
        )?;
        free_to_listen(
            layout.console().as_slice(),
            "the console cannot be served",
            "choose another address with --console-listen ADDRESS:PORT",
        )?;
        let edit = format!("choose other ports in {}", layout.root.join("cluster.toml").display());
        free_to_listen(&layout.plan.metadata, "a metadata replica cannot listen", &edit)?;
        let spawn_all = |layout: &Layout, kind: &str, names: Vec<String>| -> Vec<Process> {
            names.into_iter().map(|name| spawn(layout, kind, name, restart)).collect()
        };
        let metas = spawn_all(&layout, "meta", layout.metas());
        all_ready(&metas).await?;
        let metadata = connect_within(&layout.cluster_section(), READY_DEADLINE.scaled()).await?;
        follow_removals(&mut layout, &metadata).await?;
        let nodes = spawn_all(&layout, "node", layout.nodes());
        enough_ready(&nodes, &layout.plan.node_numbers(), &metadata).await?;
        match metadata.cluster(ClusterCommand::BuildGroups { count: None }).await? {
            Ok(ClusterDone::Epoch(_) | _) | Err(ClusterRefusal::GroupsExist) => {}
            Err(refusal) => bail!("the placement groups cannot be laid: {refusal}"),
        }
        let gateways = spawn_all(&layout, "gateway", layout.gateways());
        all_ready(&gateways).await?;
        layout.begun()?;
        Ok(Self { layout, metas, nodes, gateways, metadata, restart })
    }

    /// Starts nodes that an operator adds to the plan in the cluster's folder, and stops those that are taken off it, until it is dropped.
    pub async fn follow_plan(&mut self) {
        loop {
            sleep(PLAN_POLL).await;
            if let Err(error) = self.layout.follow() {
                tracing::warn!("the changed plan cannot be followed: {error:#}");
                continue;
            }
            let wanted = self.layout.nodes();
            while let Some(at) = self.nodes.iter().position(|process| !wanted.contains(&process.name)) {
                self.nodes[at].stop().await;
                self.nodes.remove(at);
            }
            for name in wanted {
                if !self.nodes.iter().any(|process| process.name == name) {
                    self.nodes.push(spawn(&self.layout, "node", name, self.restart));
                }
            }
        }
    }

    /// The handle of the metadata service.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// The root user's keys.
    pub fn credentials(&self) -> &Credentials {
        &self.layout.credentials
    }

    /// Where S3 is served.
    pub fn endpoints(&self) -> Vec<String> {
        self.layout.s3_endpoints()
    }

    /// Where S3 is served over RDMA.
    pub fn rdma_endpoints(&self) -> Vec<String> {
        self.layout.rdma().unwrap_or_default().iter().map(RdmaEndpoints::endpoints).collect()
    }

    /// The process ids of all that serve.
    pub fn pids(&self) -> Vec<u32> {
        self.metas.iter().chain(&self.nodes).chain(&self.gateways).filter_map(Process::pid).collect()
    }

    /// Waits until every placement group has its 14 targets in service.
    pub async fn wait_for_full_width(&self, deadline: Duration) -> Result<()> {
        let end = Instant::now() + deadline;
        loop {
            let map = self.metadata.refresh_map().await?;
            let (full, all) = (map.groups_at_full_width(), map.groups.len());
            if full == all {
                return Ok(());
            }
            if Instant::now() > end {
                bail!("{full} of {all} placement groups are at full width after {} s", deadline.as_secs());
            }
            sleep(POLL).await;
        }
    }

    /// Stops everything in order: gateways finish their requests, nodes flush, metadata last.
    pub async fn stop(self) {
        for tier in [&self.gateways, &self.nodes, &self.metas] {
            join_all(tier.iter().map(Process::stop)).await;
        }
    }
}

/// Takes nodes off the plan that `tenfour admin node remove --config` removed from the cluster: it has no access to the plan.
async fn follow_removals(layout: &mut Layout, metadata: &Metadata) -> Result<()> {
    let map = metadata.refresh_map().await?;
    for number in layout.plan.node_numbers() {
        let node = NodeId(number);
        if !map.nodes.contains_key(&node) && was_removed(metadata, node).await? {
            remove_node(&layout.root, number)?;
        }
    }
    layout.follow()
}

fn spawn(layout: &Layout, kind: &str, name: String, restart: bool) -> Process {
    let config = layout.config_file(&name);
    Process::spawn(Spec {
        arguments: [kind, "--config", &config.display().to_string(), "--end-with-stdin"]
            .map(str::to_owned)
            .to_vec(),
        // The first configuration of meta-1 lets it found the cluster, which it must not do twice.
        kept: (name != "meta-1").then_some(config),
        log: layout.log_file(&name),
        restart,
        name,
    })
}

async fn all_ready(processes: &[Process]) -> Result<()> {
    for process in processes {
        process.ready(READY_DEADLINE.scaled()).await?;
    }
    Ok(())
}

/// Waits for the nodes. Once there are placement groups, those that are late or cannot start are told of, and not waited for while every group
/// can be read without them: they are started again and again.
async fn enough_ready(nodes: &[Process], numbers: &[u32], metadata: &Metadata) -> Result<()> {
    if metadata.refresh_map().await?.groups.is_empty() {
        return all_ready(nodes).await;
    }
    let ready = join_all(nodes.iter().map(|node| node.ready(NODE_PATIENCE.scaled()))).await;
    let mut map = (*metadata.refresh_map().await?).clone();
    for (number, ready) in numbers.iter().zip(ready) {
        let Err(why) = ready else { continue };
        tracing::warn!("the cluster starts without a node: {why:#}");
        if let Some(node) = map.nodes.get_mut(&NodeId(*number)) {
            node.state = NodeState::Down;
        }
    }
    if is_unreadable(&map) { all_ready(nodes).await } else { Ok(()) }
}

/// A port in use is found before 18 processes are started.
fn free_to_listen(addresses: &[SocketAddr], what: &str, help: &str) -> Result<()> {
    for address in addresses {
        std::net::TcpListener::bind(address)
            .with_context(|| format!("{what} on {address}; stop what uses it, or {help}"))?;
    }
    Ok(())
}
