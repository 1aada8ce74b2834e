//! Runs a whole cluster as processes on this machine: metadata replicas, storage nodes and
//! gateways. The cluster's plan, the file `cluster.toml`, says which nodes it has.

use crate::config::Credentials;
use crate::connect::{READY_TIMEOUT, connect_with_retry};
use crate::local::layout::{ClusterLayout, LocalClusterOptions, remove_node};
use crate::local::lost_metadata::ensure_metadata_not_lost;
use crate::local::rdma_endpoints::RdmaEndpoints;
use crate::local::stopped::ensure_no_unfinished_restore;
use crate::local::supervisor::{ProcessSpec, SupervisedProcess};
use crate::process::removed::was_removed;
use anyhow::{Context, Result, bail};
use futures::future::{LocalBoxFuture, join_all};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_placement::NodeState;
use tenfour_report::health::has_unreadable_placement_group;
use tenfour_report::shapes::ShapesInUse;
use tenfour_types::{Level, NodeId, Scaled};
use tokio::time::{Instant, sleep};

/// When an existing cluster restarts, how long to wait for a node before trying to continue without
/// it.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the plan is polled for added or removed nodes.
const PLAN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The processes of a single-machine cluster. They are children of the current process.
pub struct LocalCluster {
    /// The cluster's directory layout.
    pub layout: ClusterLayout,
    pub meta_replicas: Vec<SupervisedProcess>,
    pub nodes: Vec<SupervisedProcess>,
    pub gateways: Vec<SupervisedProcess>,
    metadata: Metadata,
    restart_on_exit: bool,
}

impl LocalCluster {
    /// Starts the cluster in `cluster_dir`, creating it if needed, and waits until the gateways
    /// serve S3. In a new cluster, every node must start. An existing cluster can run without some
    /// nodes, as long as every object is readable.
    #[inline(never)]
    pub fn start(
        cluster_dir: &Path,
        options: LocalClusterOptions,
        restart_on_exit: bool,
    ) -> LocalBoxFuture<'_, Result<Self>> {
        Box::pin(Self::start_processes(cluster_dir, options, restart_on_exit))
    }

    async fn start_processes(
        cluster_dir: &Path,
        options: LocalClusterOptions,
        restart_on_exit: bool,
    ) -> Result<Self> {
        let mut layout = ClusterLayout::open_or_create(cluster_dir, options)?;
        ensure_no_unfinished_restore(&layout.cluster_dir, layout.replica_names().len())?;
        // The configuration files are now written, so the child processes have the feature level
        // cap from `--level`. The cap is not meant for this process, so lift it.
        Level::NEWEST.set_process_max();
        ensure_metadata_not_lost(
            &layout.cluster_dir,
            &layout.replica_names(),
            &layout.node_names(),
        )?;
        let s3_addresses = layout.s3_addresses();
        let rdma_endpoints = layout.gateway_rdma_endpoints()?;
        let rdma_addresses: Vec<_> = rdma_endpoints
            .iter()
            .map(|endpoints| endpoints.address)
            .collect();
        if let Some(address) = s3_addresses
            .iter()
            .find(|address| rdma_addresses.contains(address))
        {
            bail!("--s3 and --rdma both use {address}: choose another address for one of them");
        }
        ensure_ports_free(
            &s3_addresses,
            "cannot serve S3",
            "choose another address with --s3 ADDRESS:PORT",
        )?;
        ensure_ports_free(
            &rdma_addresses,
            "cannot serve S3 over RDMA",
            "choose another address with --rdma ADDRESS:PORT",
        )?;
        ensure_ports_free(
            layout.console_address().as_slice(),
            "cannot serve the console",
            "choose another address with --console-listen ADDRESS:PORT",
        )?;
        let metadata_port_hint = format!(
            "choose other ports in {}",
            layout.cluster_dir.join("cluster.toml").display()
        );
        ensure_ports_free(
            &layout.plan.metadata,
            "a metadata replica cannot listen",
            &metadata_port_hint,
        )?;
        let spawn_all = |layout: &ClusterLayout,
                         role: &str,
                         process_names: Vec<String>|
         -> Vec<SupervisedProcess> {
            process_names
                .into_iter()
                .map(|name| spawn_process(layout, role, name, restart_on_exit))
                .collect()
        };
        let meta_replicas = spawn_all(&layout, "meta", layout.replica_names());
        wait_until_all_ready(&meta_replicas).await?;
        let metadata =
            connect_with_retry(&layout.cluster_section(), READY_TIMEOUT.scaled()).await?;
        apply_node_removals(&mut layout, &metadata).await?;
        let nodes = spawn_all(&layout, "node", layout.node_names());
        wait_for_enough_nodes(&nodes, &layout.plan.node_ids(), &metadata).await?;
        match metadata
            .cluster_command(ClusterCommand::BuildPlacementGroups { count: None })
            .await?
        {
            Ok(ClusterSuccess::Epoch(_) | _) | Err(ClusterRejection::PlacementGroupsExist) => {}
            Err(error) => bail!("failed to create the placement groups: {error}"),
        }
        let gateways = spawn_all(&layout, "gateway", layout.gateway_names());
        wait_until_all_ready(&gateways).await?;
        layout.mark_bootstrapped()?;
        Ok(Self {
            layout,
            meta_replicas,
            nodes,
            gateways,
            metadata,
            restart_on_exit,
        })
    }

    /// Watches the plan (`cluster.toml`), starting added nodes and stopping removed ones. Runs
    /// until the future is dropped.
    pub async fn sync_nodes_with_plan(&mut self) {
        loop {
            sleep(PLAN_POLL_INTERVAL).await;
            if let Err(error) = self.layout.reload_plan() {
                tracing::warn!("failed to apply the changes in cluster.toml: {error:#}");
                continue;
            }
            let planned_node_names = self.layout.node_names();
            while let Some(index) = self
                .nodes
                .iter()
                .position(|process| !planned_node_names.contains(&process.name))
            {
                self.nodes[index].stop().await;
                self.nodes.remove(index);
            }
            for name in planned_node_names {
                if !self.nodes.iter().any(|process| process.name == name) {
                    self.nodes.push(spawn_process(
                        &self.layout,
                        "node",
                        name,
                        self.restart_on_exit,
                    ));
                }
            }
        }
    }

    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// The root user's keys.
    pub fn credentials(&self) -> &Credentials {
        &self.layout.credentials
    }

    pub fn s3_endpoints(&self) -> Vec<String> {
        self.layout.s3_endpoints()
    }

    /// Returns the endpoints for S3 over RDMA.
    pub fn rdma_endpoints(&self) -> Vec<String> {
        self.layout
            .gateway_rdma_endpoints()
            .unwrap_or_default()
            .iter()
            .map(RdmaEndpoints::to_client_string)
            .collect()
    }

    /// Returns the PIDs of all running processes.
    pub fn pids(&self) -> Vec<u32> {
        self.meta_replicas
            .iter()
            .chain(&self.nodes)
            .chain(&self.gateways)
            .filter_map(SupervisedProcess::pid)
            .collect()
    }

    /// Waits until every placement group has all 14 of its disks in service. A placement group is
    /// the set of disks that hold the shards of a stripe.
    pub async fn wait_for_all_disks_in_service(&self, max_wait: Duration) -> Result<()> {
        let deadline = Instant::now() + max_wait;
        loop {
            let map = self.metadata.refresh_map().await?;
            let healthy_group_count = map.healthy_group_count();
            let group_count = map.groups.len();
            if healthy_group_count == group_count {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!(
                    "only {healthy_group_count} of {group_count} placement groups have all 14 disks in service \
                     after {} s",
                    max_wait.as_secs()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the gateways first, then the nodes, and last the metadata replicas. Gateways finish
    /// their requests before they exit, and nodes flush their writes.
    pub async fn stop(self) {
        for processes in [&self.gateways, &self.nodes, &self.meta_replicas] {
            join_all(processes.iter().map(SupervisedProcess::stop)).await;
        }
    }
}

/// Updates the plan for nodes that were removed with `tenfour admin node remove --config`. That
/// command does not know the cluster's directory, so it cannot update the plan itself.
async fn apply_node_removals(layout: &mut ClusterLayout, metadata: &Metadata) -> Result<()> {
    let map = metadata.refresh_map().await?;
    for raw_node_id in layout.plan.node_ids() {
        let node_id = NodeId(raw_node_id);
        if !map.nodes.contains_key(&node_id) && was_removed(metadata, node_id).await? {
            remove_node(&layout.cluster_dir, raw_node_id)?;
        }
    }
    layout.reload_plan()
}

fn spawn_process(
    layout: &ClusterLayout,
    role: &str,
    name: String,
    restart_on_exit: bool,
) -> SupervisedProcess {
    let config_path = layout.config_file(&name);
    SupervisedProcess::spawn(ProcessSpec {
        arguments: [
            role,
            "--config",
            &config_path.display().to_string(),
            "--end-with-stdin",
        ]
        .map(str::to_owned)
        .to_vec(),
        // Before restarting a process, the supervisor recreates a missing configuration file from a
        // copy saved at the first start. Skip this for the replica `meta-1`. Its saved copy may
        // still have `bootstrap` set, so it could bootstrap the cluster a second time.
        config_file_to_restore: (name != "meta-1").then_some(config_path),
        log_path: layout.log_file(&name),
        restart_on_exit,
        name,
    })
}

async fn wait_until_all_ready(processes: &[SupervisedProcess]) -> Result<()> {
    for process in processes {
        process.wait_ready(READY_TIMEOUT.scaled()).await?;
    }
    Ok(())
}

/// Waits for the nodes to become ready. An existing cluster may start without nodes that are slow
/// to start or have failed, provided that every placement group is readable without them. Such
/// nodes are logged, and the supervisor keeps restarting them.
async fn wait_for_enough_nodes(
    nodes: &[SupervisedProcess],
    node_ids: &[u32],
    metadata: &Metadata,
) -> Result<()> {
    if metadata.refresh_map().await?.groups.is_empty() {
        return wait_until_all_ready(nodes).await;
    }
    let ready_results = join_all(
        nodes
            .iter()
            .map(|node| node.wait_ready(NODE_START_TIMEOUT.scaled())),
    )
    .await;
    let mut map_with_late_nodes_down = (*metadata.refresh_map().await?).clone();
    for (node_id, ready_result) in node_ids.iter().zip(ready_results) {
        let Err(error) = ready_result else { continue };
        tracing::warn!("starting the cluster without one of its nodes: {error:#}");
        if let Some(node) = map_with_late_nodes_down.nodes.get_mut(&NodeId(*node_id)) {
            node.state = NodeState::Down;
        }
    }
    if has_unreadable_placement_group(
        &map_with_late_nodes_down,
        ShapesInUse::fetch(metadata, &map_with_late_nodes_down)
            .await
            .widest,
    ) {
        wait_until_all_ready(nodes).await
    } else {
        Ok(())
    }
}

/// Fails if one of `addresses` is in use, so that the conflict is reported before any of the
/// cluster's processes starts.
fn ensure_ports_free(addresses: &[SocketAddr], error_prefix: &str, hint: &str) -> Result<()> {
    for address in addresses {
        std::net::TcpListener::bind(address).with_context(|| {
            format!("{error_prefix} on {address}; stop the process that uses it, or {hint}")
        })?;
    }
    Ok(())
}
