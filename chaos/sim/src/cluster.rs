//! A cluster of the real servers on simulated machines. Each machine runs one server: a metadata
//! replica, a storage node or a gateway. Each server starts from its configuration file, as it does
//! under `tenfour meta`, `tenfour node` or `tenfour gateway`. A server that exits is restarted, as
//! it would be under a supervisor.
//!
//! Several nodes' machines can belong to one host, as containers do.

use crate::kernel::{self, MachineId};
use anyhow::{Result, bail};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_chaos::checks::capacity::small_disk_options;
use tenfour_chaos::checks::survival::HostDir;
use tenfour_chaos::cluster::ROOT_CREDENTIALS;
use tenfour_chaos::load::expiry;
use tenfour_daemon::config::{self, ClusterSection, CommonConfig, Credentials, write_private_toml};
use tenfour_daemon::connect::connect_with_retry;
use tenfour_daemon::files::write_private_text;
use tenfour_daemon::process::{self, ProcessArguments};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_types::TimeScale;
use tokio::time::{Instant, sleep};

/// The port on which every server listens.
pub const SERVER_PORT: u16 = 9000;
/// With four racks, 14 nodes survive the loss of any one.
const RACK_COUNT: usize = 4;
/// The port for tenfour's native (non-S3) client protocol. That protocol is designed for RDMA, but
/// runs over TCP in the simulation. Gateways listen on this port. Storage nodes do too, if clients
/// may read directly from them.
const RDMA_PORT: u16 = 9100;
/// File with the `[cluster]` section that all configurations share.
const CLUSTER_SECTION_FILE: &str = "/common/cluster.toml";
/// The clone of a node's machine has this much added to its number.
const CLONE_MACHINE_OFFSET: MachineId = 100;
/// Difference between the ids of a node's disks. The first disk has the node's id.
const DISK_ID_STEP: usize = 100;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before an exited server is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Meta,
    Node,
    Gateway,
}

/// Number of machines in each role.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    pub meta_replica_count: usize,
    /// Whether there is a spare metadata replica. The spare initially hosts no metadata group (Raft
    /// group), so groups can be moved to it. It gets the highest machine number, so that adding it
    /// does not renumber the other machines.
    pub has_spare_replica: bool,
    pub node_count: usize,
    /// Number of hosts among which the nodes are dealt out.
    pub host_count: usize,
    pub disks_per_node: usize,
    pub gateway_count: usize,
}

/// The servers' options that differ between runs.
#[derive(Clone, Copy, Debug)]
pub struct ServerOptions {
    pub use_direct_reads: bool,
    pub use_backups: bool,
    /// Whether odd-numbered gateways encrypt new objects by default.
    pub has_encrypting_gateways: bool,
    /// Whether a node that stays down is marked out, so that its shards are rebuilt elsewhere.
    pub marks_nodes_out: bool,
    /// Set if the disks are small enough to be filled.
    pub small_disk_segment_count: Option<u8>,
    /// Whether a node replaces a lost disk by itself.
    pub replaces_lost_disks: bool,
}

/// The cluster's machines, numbered from 1: metadata replicas first, then nodes, then gateways.
pub struct Cluster {
    size: ClusterSize,
    options: ServerOptions,
    /// The `[cluster]` section of every configuration file.
    cluster_section: String,
    /// Machines that are stopped, or whose server has exited and is about to be restarted.
    stopped_machines: RefCell<BTreeSet<MachineId>>,
    /// The stopped machines that `restart_exited_servers` is about to restart. Calling
    /// `mark_stopped` cancels such a restart.
    pending_restarts: RefCell<BTreeSet<MachineId>>,
    /// Nodes that replace lost disks although `ServerOptions` says otherwise.
    disk_replacing_machines: RefCell<BTreeSet<MachineId>>,
    /// Nodes whose disks have damage that only a read can reveal.
    silently_damaged_machines: RefCell<BTreeSet<MachineId>>,
}

impl Cluster {
    /// Writes each machine's configuration, and starts the servers as `tenfour up` does.
    pub async fn start(
        size: ClusterSize,
        time_scale: TimeScale,
        options: ServerOptions,
    ) -> Result<(Self, Metadata)> {
        std::fs::create_dir("/common")?;
        write_private_text(Path::new("/common/cluster.key"), &"5a".repeat(32))?;
        let credentials = Credentials {
            access_key: ROOT_CREDENTIALS.0.to_owned(),
            secret_key: ROOT_CREDENTIALS.1.to_owned(),
        };
        write_private_toml(Path::new("/common/credentials"), &credentials)?;
        write_private_text(Path::new("/common/master.key"), &"a5".repeat(32))?;
        let replica_addresses: Vec<String> = (1..=size.meta_replica_count)
            .map(|machine| format!("\"{}\"", socket_address(machine, SERVER_PORT)))
            .collect();
        let cluster_section = format!(
            "[cluster]\nid = \"{}\"\nkey_file = \"/common/cluster.key\"\nmetadata = \
             [{}]\ntimeout_scale = {:?}\n",
            "51".repeat(16),
            replica_addresses.join(", "),
            f64::from(time_scale)
        );
        write_private_text(Path::new(CLUSTER_SECTION_FILE), &cluster_section)?;
        let cluster = Self {
            size,
            options,
            cluster_section,
            stopped_machines: RefCell::default(),
            pending_restarts: RefCell::default(),
            disk_replacing_machines: RefCell::default(),
            silently_damaged_machines: RefCell::default(),
        };
        for machine in cluster.machines() {
            std::fs::create_dir(cluster.machine_dir(machine))?;
            cluster.write_config(machine)?;
        }
        (1..=size.meta_replica_count).for_each(|machine| cluster.start_server(machine));
        let metadata = connect_with_retry(&Self::read_cluster_section()?, START_TIMEOUT).await?;
        cluster
            .machines_with_role(Role::Node)
            .for_each(|machine| cluster.start_server(machine));
        let deadline = Instant::now() + START_TIMEOUT;
        while metadata.refresh_map().await?.nodes.len() < size.node_count {
            if Instant::now() > deadline {
                bail!(
                    "timed out after {} s waiting for all nodes to register",
                    START_TIMEOUT.as_secs()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        match metadata
            .cluster_command(ClusterCommand::BuildPlacementGroups { count: Some(64) })
            .await?
        {
            Ok(_) | Err(ClusterRejection::PlacementGroupsExist) => {}
            Err(rejection) => bail!("failed to create the placement groups: {rejection}"),
        }
        if size.has_spare_replica {
            cluster.add_spare_replica(&metadata).await?;
        }
        cluster
            .machines_with_role(Role::Gateway)
            .for_each(|machine| cluster.start_server(machine));
        Ok((cluster, metadata))
    }

    /// Adds the spare replica. Disables automatic rebalancing of metadata groups, so that groups
    /// move to the spare only when a test requests it.
    async fn add_spare_replica(&self, metadata: &Metadata) -> Result<()> {
        let machine = *self.machines().end();
        let deadline = Instant::now() + START_TIMEOUT;
        self.start_server(machine);
        if let Err(rejection) = metadata
            .cluster_command(ClusterCommand::SetAutoSpread { is_enabled: false })
            .await?
        {
            bail!("failed to disable automatic rebalancing of metadata groups: {rejection}");
        }
        while let Err(error) = metadata
            .add_non_voting_replica(
                self.id_in_role(machine) as u64,
                socket_address(machine, SERVER_PORT),
            )
            .await
        {
            if Instant::now() > deadline {
                bail!("failed to add the spare metadata replica: {error}");
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the number of voters in each metadata group.
    pub fn voter_count(&self) -> usize {
        self.size.meta_replica_count
    }

    pub fn machines(&self) -> std::ops::RangeInclusive<MachineId> {
        1..=self.size.meta_replica_count
            + self.size.node_count
            + self.size.gateway_count
            + usize::from(self.size.has_spare_replica)
    }

    pub fn role(&self, machine: MachineId) -> Role {
        match original_of(machine) {
            machine if machine <= self.size.meta_replica_count => Role::Meta,
            machine if machine <= self.size.meta_replica_count + self.size.node_count => Role::Node,
            machine if self.size.has_spare_replica && machine == *self.machines().end() => {
                Role::Meta
            }
            _ => Role::Gateway,
        }
    }

    pub fn machines_with_role(&self, role: Role) -> impl Iterator<Item = MachineId> + use<'_> {
        self.machines()
            .filter(move |machine| self.role(*machine) == role)
    }

    /// Returns the machine's 1-based index within its role, which is also its node or replica id.
    pub fn id_in_role(&self, machine: MachineId) -> usize {
        self.machines_with_role(self.role(machine))
            .take_while(|other_machine| *other_machine <= original_of(machine))
            .count()
    }

    pub fn host_count(&self) -> usize {
        self.size.host_count
    }

    /// Returns the 1-based number of the host that runs the node with this id.
    pub fn host_of_node(&self, node_id: usize) -> usize {
        (node_id - 1) % self.size.host_count + 1
    }

    /// Returns a node's host, or `None` for a machine with another role.
    pub fn host(&self, machine: MachineId) -> Option<usize> {
        (self.role(machine) == Role::Node).then(|| self.host_of_node(self.id_in_role(machine)))
    }

    pub fn rack(&self, machine: MachineId) -> usize {
        self.host(machine).unwrap_or(self.id_in_role(machine)) % RACK_COUNT
    }

    /// Returns the directory of each of a node's disks.
    pub fn disk_dirs(&self, machine: MachineId) -> Vec<PathBuf> {
        let disk_dir = |disk_index| match disk_index {
            0 => format!("{}/target", self.machine_dir(machine)),
            _ => format!("{}/target-{disk_index}", self.machine_dir(machine)),
        };
        let dirs = (0..self.size.disks_per_node).map(disk_dir);
        dirs.map(PathBuf::from).collect()
    }

    /// Returns the directories of all nodes.
    pub fn host_dirs(&self) -> Vec<HostDir> {
        let to_host_dir = |machine| {
            Some(HostDir {
                host: self.host(machine)?,
                path: self.machine_dir(machine).into(),
                has_silent_damage: self.silently_damaged_machines.borrow().contains(&machine),
            })
        };
        self.machines().filter_map(to_host_dir).collect()
    }

    pub fn mark_silently_damaged(&self, machine: MachineId) {
        self.silently_damaged_machines.borrow_mut().insert(machine);
    }

    /// Returns the URL of each gateway's S3 endpoint.
    pub fn s3_endpoints(&self) -> Vec<String> {
        self.machines_with_role(Role::Gateway)
            .map(|machine| format!("http://{}", socket_address(machine, SERVER_PORT)))
            .collect()
    }

    /// Returns the gateways' endpoints for the native protocol.
    pub fn rdma_endpoints(&self) -> Vec<String> {
        self.machines_with_role(Role::Gateway)
            .map(|machine| format!("tcp:{}", socket_address(machine, RDMA_PORT)))
            .collect()
    }

    /// Returns the machine's directory. A storage node's directory name must start with `node-`,
    /// because the disk check at the end of a run finds the nodes by that prefix.
    pub fn machine_dir(&self, machine: MachineId) -> String {
        let role_name = match self.role(machine) {
            _ if original_of(machine) != machine => "clone",
            Role::Meta => "meta",
            Role::Node => "node",
            Role::Gateway => "gateway",
        };
        format!("/{role_name}-{machine}")
    }

    pub fn config_path(&self, machine: MachineId) -> PathBuf {
        Path::new(&self.machine_dir(machine)).join("config.toml")
    }

    /// Reads the shared `[cluster]` section.
    pub fn read_cluster_section() -> Result<ClusterSection> {
        Ok(config::read_toml_file::<CommonConfig>(Path::new(CLUSTER_SECTION_FILE))?.cluster)
    }

    /// Marks a machine as deliberately stopped, so that `restart_exited_servers` does not restart
    /// its server. [`Cluster::start_server`] clears the mark.
    pub fn mark_stopped(&self, machine: MachineId) {
        self.stopped_machines.borrow_mut().insert(machine);
        self.pending_restarts.borrow_mut().remove(&machine);
    }

    /// Kills a machine's server and prevents its restart.
    pub fn kill_server(&self, machine: MachineId) {
        self.mark_stopped(machine);
        kernel::faults::kill(machine);
    }

    pub fn shutdown(&self) {
        self.machines()
            .for_each(|machine| self.kill_server(machine));
    }

    /// Deletes each storage node's shard index. On its next start, the node rebuilds the index from
    /// the segment files that hold its shards.
    pub fn delete_node_indexes(&self) -> Result<()> {
        for machine in self.machines_with_role(Role::Node) {
            for disk_dir in self.disk_dirs(machine) {
                std::fs::remove_dir_all(disk_dir.join("index"))?;
            }
        }
        Ok(())
    }

    /// Restarts servers that exit without having been killed, and records each exit in `exit_log`.
    /// Never returns.
    pub async fn restart_exited_servers(&self, exit_log: &RefCell<Vec<(MachineId, i32)>>) {
        loop {
            for (machine, exit_status) in kernel::take_exited_processes() {
                exit_log.borrow_mut().push((machine, exit_status));
                if self.stopped_machines.borrow().contains(&machine) {
                    continue;
                }
                self.mark_stopped(machine);
                self.pending_restarts.borrow_mut().insert(machine);
                sleep(RESTART_DELAY).await;
                if self.pending_restarts.borrow_mut().remove(&machine) {
                    // A fault may have restarted the server before its exit was noticed.
                    kernel::faults::kill(machine);
                    self.start_server(machine);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub fn start_server(&self, machine: MachineId) {
        self.stopped_machines.borrow_mut().remove(&machine);
        let role = self.role(machine);
        let config_path = self.config_path(machine);
        kernel::start_process(machine, move || {
            let arguments = ProcessArguments {
                config: Some(config_path),
                host: None,
                end_with_stdin: false,
            };
            let result = match role {
                Role::Meta => process::run_on_new_runtime(1, process::meta::run(arguments)),
                Role::Node => process::run_on_new_runtime(1, process::node::run(arguments)),
                Role::Gateway => {
                    process::run_on_new_runtime(1, process::gateway::run(arguments, None))
                }
            };
            match result {
                Ok(()) => 0,
                Err(error) => {
                    tracing::error!("{error:#}");
                    1
                }
            }
        });
    }

    /// Returns the options of a node's configuration file that describe its disks.
    fn disk_options(&self, machine: MachineId) -> String {
        let replaces_lost_disks = self.options.replaces_lost_disks
            || self
                .disk_replacing_machines
                .borrow()
                .contains(&original_of(machine));
        let (segment, capacity) = match self.options.small_disk_segment_count {
            Some(segment_count) => small_disk_options(segment_count),
            None => ("8MiB".to_owned(), "1GiB".to_owned()),
        };
        let disk_ids = (self.id_in_role(machine)..).step_by(DISK_ID_STEP);
        let sections = disk_ids.zip(self.disk_dirs(machine)).map(|(id, dir)| {
            format!(
                "[[target]]\nid = {id}\nfolder = \"{}\"\ncapacity = \"{capacity}\"\nreplace_lost = \
                 {replaces_lost_disks}\n",
                dir.display()
            )
        });
        format!("segment = \"{segment}\"\n{}", sections.collect::<String>())
    }

    /// Makes a node replace lost disks from its next start on.
    pub fn enable_disk_replacement(&self, machine: MachineId) -> Result<()> {
        self.disk_replacing_machines.borrow_mut().insert(machine);
        self.write_config(machine)
    }

    /// Writes a machine's configuration file. Options that the simulation does not need keep their
    /// defaults.
    pub fn write_config(&self, machine: MachineId) -> Result<()> {
        let id_in_role = self.id_in_role(machine);
        let listen_address = socket_address(machine, SERVER_PORT);
        let dir = self.machine_dir(machine);
        let peer_machines = self.machines_with_role(Role::Meta).filter(|peer_machine| {
            *peer_machine <= self.size.meta_replica_count || *peer_machine == machine
        });
        let peer_lines = peer_machines.map(|peer_machine| {
            format!(
                "{} = \"{}\"\n",
                self.id_in_role(peer_machine),
                socket_address(peer_machine, SERVER_PORT)
            )
        });
        let rack = self.rack(machine);
        let node_out_after_ms = if self.options.marks_nodes_out {
            10_000
        } else {
            0
        };
        let backup_interval_s = if self.options.use_backups { 2 } else { 0 };
        let role_section = match self.role(machine) {
            Role::Meta => format!(
                "id = {id_in_role}\nlisten = \"{listen_address}\"\nfolder = \"{dir}/data\"\nbootstrap = \
                 {}\nrack = \"r{rack}\"\nnode_out_after_ms = {node_out_after_ms}\ncredentials_file = \
                 \"/common/credentials\"\n[peers]\n{}",
                id_in_role == 1,
                peer_lines.collect::<String>()
            ),
            Role::Node => format!(
                "id = {id_in_role}\nrack = \"r{rack}\"\nlisten = [\"{listen_address}\"]\nfabric = \"tcp\"\nstaging = \
                 \"64MiB\"\n{}",
                self.disk_options(machine)
            ),
            // Only odd-numbered gateways encrypt new objects. This tests that gateways with and
            // without encryption can read each other's objects.
            Role::Gateway => format!(
                "name = \"gateway-{id_in_role}\"\nlisten = \"{listen_address}\"\nfabric = \"tcp\"\npool = \
                 \"128MiB\"\ncache = \"16MiB\"\ncodec = \"cpu\"\nmetadata_backup_every = \
                 \"{backup_interval_s}s\"\nlifecycle_day = \"{}s\"\nmaster_key_file = \
                 \"/common/master.key\"\nencrypt = {}\nrdma_listen = [\"tcp:{}\"]\n\
                 rdma_memory = \"32MiB\"\nrdma_token_memory = \"0B\"\n",
                expiry::LIFECYCLE_DAY.as_secs(),
                self.options.has_encrypting_gateways && id_in_role % 2 == 1,
                socket_address(machine, RDMA_PORT)
            ),
        };
        let client_endpoint = format!("[\"tcp:{}\"]", socket_address(machine, RDMA_PORT));
        let direct_read_options = match self.role(machine) {
            Role::Node if self.options.use_direct_reads => {
                format!("client_listen = {client_endpoint}\nclient_memory = \"16MiB\"\n")
            }
            _ => String::new(),
        };
        // A node that names no host is alone on its own.
        let host_option = self
            .host(machine)
            .filter(|_| self.size.host_count < self.size.node_count)
            .map_or_else(String::new, |host| {
                format!("physical_host = \"host-{host}\"\n")
            });
        write_private_text(
            &self.config_path(machine),
            &format!(
                "{host_option}{direct_read_options}{role_section}{}",
                self.cluster_section
            ),
        )
    }
}

/// Returns the machine on which a copy of a node's machine runs.
pub fn clone_of(machine: MachineId) -> MachineId {
    machine + CLONE_MACHINE_OFFSET
}

/// Returns the machine that `machine` is a clone of, or else `machine` itself.
fn original_of(machine: MachineId) -> MachineId {
    machine % CLONE_MACHINE_OFFSET
}

fn socket_address(machine: MachineId, port: u16) -> SocketAddr {
    SocketAddrV4::new(Ipv4Addr::from(kernel::ip_of(machine)), port).into()
}
