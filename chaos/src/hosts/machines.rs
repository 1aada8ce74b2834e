//! Simulates hosts with network namespaces. The first three hosts each run a metadata replica, a
//! storage node and a gateway. The other hosts run only a storage node. Each host is in a rack of
//! its own. Each process is started from its own configuration file, and no supervisor restarts it.

use crate::checks::capacity::{SEGMENT_COUNT_MIN, small_disk_options};
use crate::checks::spread;
use crate::checks::survival::HostDir;
use crate::cluster::ROOT_CREDENTIALS;
use crate::net::TestNetwork;
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tenfour_client::S3;
use tenfour_daemon::config::{self, ClusterSection, CommonConfig, Credentials, write_private_toml};
use tenfour_daemon::files::write_private_text;
use tokio::process::{Child, Command};

/// The cluster starts with this many hosts, and is later expanded to `FINAL_HOST_COUNT`.
pub(super) const INITIAL_HOST_COUNT: u32 = 3;
pub(super) const FINAL_HOST_COUNT: u32 = 5;
const DISKS_PER_HOST: u32 = 2;
/// Difference between the ids of the nodes of one host. The first has the host's number.
const NODE_ID_STEP: u32 = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    NodePerHost,
    /// The nodes of a host share it.
    NodePerDisk,
    /// One node per host, with disks that are small enough to be filled.
    SmallDisks,
}

pub(super) struct SimulatedHosts {
    /// Must not change once a host has started.
    pub(super) layout: Layout,
    /// The `replace_lost` option of the nodes that are started from now on.
    pub(super) replaces_lost_disks: bool,
    tenfour_binary: PathBuf,
    dir: PathBuf,
    addresses: BTreeMap<u32, Ipv4Addr>,
    /// The running processes, by host number. They are killed on drop.
    processes_by_host: BTreeMap<u32, Vec<Child>>,
}

impl SimulatedHosts {
    /// Creates the network and the cluster's secrets.
    pub(super) fn create(tenfour_binary: PathBuf, dir: &Path) -> Result<Self> {
        let host_names: Vec<String> = (1..=FINAL_HOST_COUNT).map(host_name).collect();
        let network = TestNetwork::create(&host_names)?;
        let addresses = (1..)
            .zip(host_names.iter().filter_map(|name| network.address(name)))
            .collect();
        let hosts = Self {
            layout: Layout::NodePerHost,
            replaces_lost_disks: true,
            tenfour_binary,
            dir: dir.to_owned(),
            addresses,
            processes_by_host: BTreeMap::new(),
        };
        write_private_text(&dir.join("cluster.key"), &"5a".repeat(32))?;
        let credentials = Credentials {
            access_key: ROOT_CREDENTIALS.0.to_owned(),
            secret_key: ROOT_CREDENTIALS.1.to_owned(),
        };
        write_private_toml(&dir.join("credentials"), &credentials)?;
        write_private_text(&dir.join("cluster.toml"), &hosts.cluster_section_toml())?;
        Ok(hosts)
    }

    pub(super) fn read_cluster_section(&self) -> Result<ClusterSection> {
        Ok(config::read_toml_file::<CommonConfig>(&self.dir.join("cluster.toml"))?.cluster)
    }

    /// Returns a client for the gateway of a host.
    pub(super) fn create_s3_client(&self, host_number: u32) -> Result<S3> {
        Ok(S3::new(
            &self.s3_url(host_number),
            "us-east-1",
            "hosts",
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
        )?)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn s3_url(&self, host_number: u32) -> String {
        format!("http://{}:9000", self.addresses[&host_number])
    }

    pub(super) fn nodes_per_host(&self) -> u32 {
        match self.layout {
            Layout::NodePerDisk => DISKS_PER_HOST,
            Layout::NodePerHost | Layout::SmallDisks => 1,
        }
    }

    pub(super) fn host_dir(&self, host_number: u32) -> PathBuf {
        self.dir.join(host_name(host_number))
    }

    pub(super) fn disk_dirs(&self, host_number: u32) -> Vec<PathBuf> {
        let disk_dir = |number| self.host_dir(host_number).join(format!("disk-{number}"));
        (1..=DISKS_PER_HOST).map(disk_dir).collect()
    }

    /// Returns the directories of the first three hosts.
    pub(super) fn host_dirs(&self) -> Vec<HostDir> {
        let to_host_dir = |host_number: u32| HostDir {
            host: host_number as usize,
            path: self.host_dir(host_number),
            has_silent_damage: false,
        };
        (1..=INITIAL_HOST_COUNT).map(to_host_dir).collect()
    }

    pub(super) fn address(&self, host_number: u32) -> Ipv4Addr {
        self.addresses[&host_number]
    }

    /// Returns the process id of a running host's metadata replica (0), node (1) or gateway (2).
    pub(super) fn process_id(&self, host_number: u32, role_index: usize) -> Result<u32> {
        let processes = self.processes_by_host.get(&host_number);
        let process = processes.and_then(|processes| processes.get(role_index));
        process
            .and_then(Child::id)
            .context("the process is not running")
    }

    /// Fails if a gateway has stored a stripe that would not survive the loss of a host.
    pub(super) fn check_spread(&self) -> Result<()> {
        let log_path = |number| self.dir.join(format!("{}-gateway.log", host_name(number)));
        let logs = (1..=INITIAL_HOST_COUNT).map(|number| fs::read_to_string(log_path(number)));
        let logs: Vec<String> = logs.collect::<Result<_, _>>()?;
        let host_of = |node_id| node_id % NODE_ID_STEP as usize;
        match spread::check_spread(logs.iter().flat_map(|log| log.lines()), false, host_of) {
            Some(violation) => bail!("{}", violation.text),
            None => Ok(()),
        }
    }

    /// Starts all processes of a host.
    pub(super) fn start_host(&mut self, host_number: u32) -> Result<()> {
        self.start_host_with_environment(host_number, &[])
    }

    pub(super) fn start_host_with_environment(
        &mut self,
        host_number: u32,
        environment: &[(&str, &str)],
    ) -> Result<()> {
        let is_first_boot = !self.processes_by_host.contains_key(&host_number);
        let has_all_roles = host_number <= INITIAL_HOST_COUNT;
        let mut configs = Vec::new();
        if has_all_roles {
            configs.push(("meta", self.replica_toml(host_number, is_first_boot)));
        }
        for node_index in 0..self.nodes_per_host() {
            configs.push(("node", self.node_toml(host_number, node_index, host_number)));
        }
        if has_all_roles {
            configs.push(("gateway", self.gateway_toml(host_number)));
        }
        fs::create_dir_all(self.host_dir(host_number))?;
        configs
            .into_iter()
            .try_for_each(|(role, config)| self.spawn(host_number, role, &config, environment))
    }

    /// Starts the node of `original_number` on another host, which must have a copy of its disks.
    pub(super) fn start_clone(&mut self, original_number: u32, host_number: u32) -> Result<()> {
        let config = self.node_toml(original_number, 0, host_number);
        self.spawn(host_number, "node", &config, &[])
    }

    fn spawn(
        &mut self,
        host_number: u32,
        role: &str,
        config: &str,
        environment: &[(&str, &str)],
    ) -> Result<()> {
        let name = host_name(host_number);
        let config = format!("{config}\n{}", self.cluster_section_toml());
        let processes = self.processes_by_host.entry(host_number).or_default();
        let config_path = self
            .dir
            .join(format!("{name}-{role}-{}.toml", processes.len()));
        write_private_text(&config_path, &config)?;
        let log_file = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join(format!("{name}-{role}.log")))?;
        let child = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{name}"))
            .arg(&self.tenfour_binary)
            .args([role, "--end-with-stdin", "--config"])
            .arg(config_path)
            .env("TENFOUR_LOG", crate::cluster::LOG_FILTER)
            .envs(environment.iter().copied())
            .stdin(Stdio::piped())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .kill_on_drop(true)
            .spawn()
            .context("failed to run nsenter (util-linux)")?;
        processes.push(child);
        Ok(())
    }

    /// Kills all processes of a host with SIGKILL.
    pub(super) async fn kill_host(&mut self, host_number: u32) -> Result<()> {
        let mut children = std::mem::take(self.processes_by_host.entry(host_number).or_default());
        children.iter_mut().try_for_each(Child::start_kill)?;
        for mut child in children {
            child.wait().await?;
        }
        Ok(())
    }

    /// Deletes everything that a stopped host has stored.
    pub(super) fn wipe_host(&self, host_number: u32) -> Result<()> {
        Ok(fs::remove_dir_all(self.host_dir(host_number))?)
    }

    fn cluster_section_toml(&self) -> String {
        let replica_addresses: Vec<String> = (1..=INITIAL_HOST_COUNT)
            .map(|host_number| format!("'{}:9101'", self.addresses[&host_number]))
            .collect();
        format!(
            "[cluster]\nid = '{}'\nkey_file = '{}/cluster.key'\nmetadata = [{}]\n",
            "53".repeat(16),
            self.dir.display(),
            replica_addresses.join(", ")
        )
    }

    fn replica_toml(&self, host_number: u32, is_first_boot: bool) -> String {
        let peer_lines: Vec<String> = (1..=INITIAL_HOST_COUNT)
            .map(|peer_number| format!("{peer_number} = '{}:9101'", self.addresses[&peer_number]))
            .collect();
        format!(
            "id = {host_number}\nrack = 'rack-{host_number}'\nphysical_host = '{}'\nlisten = '{}:9101'\nfolder = '{}/meta'\n\
             bootstrap = {}\nreplace_lost = true\ncredentials_file = '{}/credentials'\n[peers]\n{}",
            host_name(host_number),
            self.addresses[&host_number],
            self.host_dir(host_number).display(),
            host_number == 1 && is_first_boot,
            self.dir.display(),
            peer_lines.join("\n")
        )
    }

    /// Returns the configuration of a node of the host `owner_number`, for running on `host_number`.
    fn node_toml(&self, owner_number: u32, node_index: u32, host_number: u32) -> String {
        let (segment, capacity) = match self.layout {
            Layout::SmallDisks => small_disk_options(SEGMENT_COUNT_MIN),
            Layout::NodePerHost | Layout::NodePerDisk => ("8MiB".to_owned(), "2GiB".to_owned()),
        };
        let mut lines = vec![format!(
            "id = {}\nrack = 'rack-{owner_number}'\nphysical_host = '{}'\nlisten = ['{}:{}']\nfabric = 'tcp'\n\
             staging = '64MiB'\nsegment = '{segment}'",
            owner_number + NODE_ID_STEP * node_index,
            host_name(host_number),
            self.addresses[&host_number],
            9201 + node_index
        )];
        let disks = (1..).zip(self.disk_dirs(host_number));
        let own_disks = disks
            .skip(node_index as usize)
            .step_by(self.nodes_per_host() as usize);
        lines.extend(own_disks.map(|(disk_number, dir)| {
            format!(
                "[[target]]\nid = {owner_number}{disk_number}\nfolder = '{}'\ncapacity = '{capacity}'\nreplace_lost = {}",
                dir.display(),
                self.replaces_lost_disks
            )
        }));
        lines.join("\n")
    }

    fn gateway_toml(&self, host_number: u32) -> String {
        // Repack often, and do not keep deleted data for a backup.
        let job_options = match self.layout {
            Layout::SmallDisks => "lifecycle_day = '5s'\nmetadata_backup_every = '0s'",
            Layout::NodePerHost | Layout::NodePerDisk => "",
        };
        // Disable the gateway's cache, so that every read reaches the storage nodes.
        format!(
            "name = 'gateway-{host_number}'\nlisten = '{}:9000'\nfabric = 'tcp'\npool = '64MiB'\ncache = 0\n\
             codec = 'cpu'\n{job_options}",
            self.addresses[&host_number]
        )
    }
}

pub(super) fn host_name(host_number: u32) -> String {
    format!("host-{host_number}")
}
