//! Simulates hosts with network namespaces. The first three hosts each run a metadata replica, a
//! storage node and a gateway. The other hosts run only a storage node. Each host is in a rack of
//! its own. Each process is started from its own configuration file, and no supervisor restarts it.

use crate::checks::spread;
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

pub(super) struct SimulatedHosts {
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
        let gateway_url = format!("http://{}:9000", self.addresses[&host_number]);
        Ok(S3::new(
            &gateway_url,
            "us-east-1",
            "hosts",
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
        )?)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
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
        match spread::check_spread(logs.iter().flat_map(|log| log.lines()), false) {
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
        let name = host_name(host_number);
        let is_first_boot = !self.processes_by_host.contains_key(&host_number);
        let roles: &[&str] = if host_number <= INITIAL_HOST_COUNT {
            &["meta", "node", "gateway"]
        } else {
            &["node"]
        };
        fs::create_dir_all(self.dir.join(&name))?;
        for role in roles {
            let config_path = self.dir.join(format!("{name}-{role}.toml"));
            write_private_text(
                &config_path,
                &self.config_toml(host_number, role, is_first_boot),
            )?;
            let log_file = File::options()
                .create(true)
                .append(true)
                .open(config_path.with_extension("log"))?;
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
            self.processes_by_host
                .entry(host_number)
                .or_default()
                .push(child);
        }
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
        Ok(fs::remove_dir_all(self.dir.join(host_name(host_number)))?)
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

    fn config_toml(&self, host_number: u32, role: &str, is_first_boot: bool) -> String {
        let address = self.addresses[&host_number];
        let root_dir = self.dir.display();
        let host_dir = format!("{root_dir}/{}", host_name(host_number));
        let mut lines = Vec::new();
        match role {
            "meta" => {
                lines.push(format!(
                    "id = {host_number}\nrack = 'rack-{host_number}'\nlisten = '{address}:9101'\nfolder = '{host_dir}/meta'\nbootstrap = {}\n\
                     replace_lost = true\ncredentials_file = '{root_dir}/credentials'\n[peers]",
                    host_number == 1 && is_first_boot
                ));
                lines.extend((1..=INITIAL_HOST_COUNT).map(|peer_number| {
                    format!("{peer_number} = '{}:9101'", self.addresses[&peer_number])
                }));
            }
            "node" => {
                lines.push(format!(
                    "id = {host_number}\nrack = 'rack-{host_number}'\nlisten = ['{address}:9201']\nfabric = 'tcp'\nstaging = '64MiB'\n\
                     segment = '8MiB'"
                ));
                lines.extend((1..=DISKS_PER_HOST).map(|disk_number| {
                    format!(
                        "[[target]]\nid = {host_number}{disk_number}\nfolder = '{host_dir}/disk-{disk_number}'\n\
                         capacity = '2GiB'\nreplace_lost = true"
                    )
                }));
            }
            // Disable the gateway's cache, so that every read reaches the storage nodes.
            _ => lines.push(format!(
                "name = 'gateway-{host_number}'\nlisten = '{address}:9000'\nfabric = 'tcp'\n\
                 pool = '64MiB'\ncache = 0\ncodec = 'cpu'"
            )),
        }
        lines.push(self.cluster_section_toml());
        lines.join("\n")
    }
}

pub(super) fn host_name(host_number: u32) -> String {
    format!("host-{host_number}")
}
