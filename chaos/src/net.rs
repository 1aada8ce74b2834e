//! A private network for a chaos test run, in which processes can be partitioned from each other.
//!
//! The harness re-executes itself in new network and mount namespaces, so that it leaves nothing
//! behind, no matter how it exits. Each cluster process gets its own network namespace, connected
//! to the harness's namespace by a veth pair.
//!
//! The harness's namespace acts as the router. A partition is a set of routing rules there. Each
//! rule silently drops the traffic from one process to another, in one direction. The clients run
//! in the harness's namespace, so they can still reach every process.
//!
//! Requires root, `ip` (iproute2), `unshare` and `nsenter` (util-linux). Without them, the faults
//! that need this network are skipped.

use anyhow::{Context, Result, bail};
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Set in the environment once the harness runs in its own namespaces.
const IN_NAMESPACE_ENV: &str = "TENFOUR_CHAOS_INSIDE";
const UNSHARE_ARGS: [&str; 4] = ["--net", "--mount", "--propagation", "private"];
/// Address of the router, as seen by the cluster's processes.
const ROUTER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 44, 0, 1);

/// Re-executes this program in new network and mount namespaces. Returns `Ok` if the program is
/// already running in them. Otherwise, returns only on failure.
pub fn enter_namespaces() -> Result<()> {
    if std::env::var_os(IN_NAMESPACE_ENV).is_some() {
        // Bring up the loopback interface, which starts down in a new namespace. If the cluster's
        // processes do not get their own namespaces, they use it for all their traffic.
        return run_command("ip", &["link", "set", "lo", "up"], "");
    }
    if !rustix::process::geteuid().is_root() {
        bail!("creating network namespaces requires root");
    }
    let probe_result = Command::new("unshare")
        .args(UNSHARE_ARGS)
        .args(["ip", "link", "set", "lo", "up"])
        .output();
    let probe_output = probe_result.context("failed to run unshare (util-linux)")?;
    if !probe_output.status.success() {
        bail!(
            "failed to create a network namespace: {}",
            String::from_utf8_lossy(&probe_output.stderr).trim()
        );
    }
    let current_exe = std::env::current_exe()?;
    let error = Command::new("unshare")
        .args(UNSHARE_ARGS)
        .arg(current_exe)
        .args(std::env::args_os().skip(1))
        .env(IN_NAMESPACE_ENV, "1")
        .exec();
    Err(error).context("failed to run unshare")
}

pub struct TestNetwork {
    process_addresses: Vec<(String, Ipv4Addr)>,
}

/// A network partition, which lasts until this value is passed to `end_partition`.
#[derive(Clone, Copy, Debug)]
pub struct Partition {
    routing_rule_priority: u32,
    routing_rule_count: usize,
}

impl TestNetwork {
    /// Creates a network for the named processes. The harness must be running in its own
    /// namespaces.
    pub fn create(process_names: &[String]) -> Result<Self> {
        if std::env::var_os(IN_NAMESPACE_ENV).is_none() {
            bail!("the harness is not running in its own network namespace");
        }
        let address_for = |process_index: usize| {
            Ipv4Addr::from_bits(ROUTER_ADDRESS.to_bits() + 9 + process_index as u32)
        };
        let process_addresses: Vec<(String, Ipv4Addr)> = process_names
            .iter()
            .enumerate()
            .map(|(process_index, name)| (name.clone(), address_for(process_index)))
            .collect();
        let mut setup_script = format!(
            "set -e\nip link set lo up\nip addr replace {ROUTER_ADDRESS}/32 dev lo\nmkdir -p /run/netns\n\
             mountpoint -q /run/netns || mount -t tmpfs tenfour-chaos /run/netns\n\
             echo 1 > /proc/sys/net/ipv4/ip_forward\necho 1 > /proc/sys/net/ipv4/ip_nonlocal_bind\n"
        );
        for (name, address) in &process_addresses {
            let _ = write!(
                setup_script,
                "ip netns del {name} 2>/dev/null || true\nip link del {name} 2>/dev/null || \
                 true\nip netns add {name}\nip link add {name} type veth peer name eth0 netns \
                 {name}\nip link set {name} up\nip route replace {address}/32 dev {name} src \
                 {ROUTER_ADDRESS}\nip -n {name} -batch - <<END\nlink set lo up\nlink set eth0 up\naddr \
                 add {address}/32 dev eth0\nroute add {ROUTER_ADDRESS}/32 dev eth0\nroute add default via \
                 {ROUTER_ADDRESS} dev eth0\nEND\n"
            );
        }
        run_command("sh", &[], &setup_script)
            .context("failed to set up the network namespaces of the cluster's processes")?;
        Ok(Self { process_addresses })
    }

    /// Returns the address of a process.
    pub fn address(&self, process_name: &str) -> Option<Ipv4Addr> {
        self.process_addresses
            .iter()
            .find(|(candidate_name, _)| candidate_name == process_name)
            .map(|(_, address)| *address)
    }

    /// Returns the addresses of all processes whose name starts with `role`, such as "node" or
    /// "meta". The addresses are in order and separated by commas.
    pub fn comma_separated_addresses(&self, role: &str) -> String {
        let role_entries = self
            .process_addresses
            .iter()
            .filter(|(name, _)| name.starts_with(role));
        role_entries
            .map(|(_, address)| address.to_string())
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Starts dropping traffic. Each entry of `blocked_pairs` names a source process and a
    /// destination process. `partition_id` must be unique among concurrent partitions.
    pub fn start_partition(
        &self,
        partition_id: u16,
        blocked_pairs: &[(&str, &str)],
    ) -> Result<Partition> {
        let partition = Partition {
            routing_rule_priority: 1000 + u32::from(partition_id),
            routing_rule_count: blocked_pairs.len(),
        };
        let mut ip_commands = String::new();
        for (source, destination) in blocked_pairs {
            let destination_address = self.address(destination).with_context(|| {
                format!(
                    "cannot partition {destination}: the process has no address in the test network"
                )
            })?;
            let _ = writeln!(
                ip_commands,
                "rule add pref {} iif {source} to {destination_address} blackhole",
                partition.routing_rule_priority
            );
        }
        run_command("ip", &["-batch", "-"], &ip_commands)?;
        Ok(partition)
    }

    pub fn end_partition(&self, partition: Partition) -> Result<()> {
        run_command(
            "ip",
            &["-batch", "-"],
            &format!("rule del pref {}\n", partition.routing_rule_priority)
                .repeat(partition.routing_rule_count),
        )
    }
}

/// Runs a program with `input` on its standard input.
pub(crate) fn run_command(program: &str, arguments: &[&str], input: &str) -> Result<()> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("failed to run {program}"))?;
    child
        .stdin
        .take()
        .context("failed to open the command's standard input")?
        .write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!(
            "{program} failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}
