//! The faults of `tenfour-chaos partial`. Packets are dropped by nftables on the router between the
//! hosts, so the clients still reach every gateway.

use crate::hosts::machines::{SimulatedHosts, host_name};
use crate::net::run_command;
use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

const META_PORT: u16 = 9101;
const NODE_PORT: u16 = 9201;
const FAKETIME_LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
const SMALL_DISK_HOST: u32 = 3;
const SLOW_DISK_IOPS: u32 = 5;
/// The controller of cgroups v1 that limits a device's requests.
const BLKIO_CGROUP_ROOT: &str = "/sys/fs/cgroup/blkio";

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(super) enum PartialFault {
    /// A host accepts no connections from the others, but its own get out.
    Firewall,
    /// Two hosts cannot reach each other; the third reaches both.
    CutPair,
    /// One host cannot connect to the metadata port of another.
    MetadataPort,
    /// No other host can connect to a node's port.
    NodePort,
    /// A host's large packets are dropped, but not its small ones.
    SmallMtu,
    /// A metadata replica stops responding to anybody.
    HungReplica,
    /// A disk serves five reads and five writes a second. Needs cgroups v1.
    SlowDisk,
    /// Another program fills a disk.
    FullDisk,
    /// A host's clock is two hours behind. Needs libfaketime.
    WrongClock,
    /// A rack, with one host, loses power.
    RackLoss,
}

impl PartialFault {
    pub(super) fn needs_small_disk(self) -> bool {
        matches!(self, Self::SlowDisk | Self::FullDisk)
    }

    /// Returns two hosts whose gateways must keep working, if possible those that are hit hardest.
    pub(super) fn intact_gateways(self, victim: u32, other_hosts: [u32; 2]) -> [u32; 2] {
        match self {
            Self::SmallMtu | Self::WrongClock | Self::RackLoss => other_hosts,
            _ => [victim, other_hosts[0]],
        }
    }

    /// Returns text that the health report must contain.
    pub(super) fn expected_report(self) -> &'static str {
        match self {
            Self::Firewall | Self::CutPair | Self::MetadataPort | Self::NodePort => {
                "cannot be reached from"
            }
            // Handshakes are large too, so the node can be either unreachable or silent.
            Self::SmallMtu => "(1 of 3 nodes)",
            Self::HungReplica | Self::RackLoss => "not responding",
            Self::WrongClock => "clock",
            Self::SlowDisk | Self::FullDisk => "",
        }
    }

    pub(super) async fn inject(
        self,
        hosts: &mut SimulatedHosts,
        victim: u32,
        other_hosts: [u32; 2],
        small_disk: Option<&SmallDisk>,
    ) -> Result<()> {
        let victim_address = hosts.address(victim);
        let other_address = hosts.address(other_hosts[0]);
        let to_victim = format!("ip daddr {victim_address}");
        let small_disk = || small_disk.context("the small disk is not mounted");
        match self {
            Self::Firewall => drop_packets(&[format!(
                "{to_victim} tcp dport {{ {META_PORT}, {NODE_PORT} }}"
            )]),
            Self::CutPair => drop_packets(&[format!("ip saddr {other_address} {to_victim}")]),
            Self::MetadataPort => drop_packets(&[format!(
                "ip saddr {other_address} {to_victim} tcp dport {META_PORT}"
            )]),
            Self::NodePort => drop_packets(&[format!("{to_victim} tcp dport {NODE_PORT}")]),
            Self::SmallMtu => drop_packets(&[
                format!("{to_victim} meta length > 1400"),
                format!("ip saddr {victim_address} meta length > 1400"),
            ]),
            Self::HungReplica => send_signal(hosts.process_id(victim, 0)?, Signal::STOP),
            Self::SlowDisk => small_disk()?.throttle(hosts.process_id(SMALL_DISK_HOST, 1)?),
            Self::FullDisk => small_disk()?.fill(),
            Self::WrongClock => {
                fs::metadata(FAKETIME_LIBRARY).context("libfaketime is not installed")?;
                hosts.kill_host(victim).await?;
                let environment = [
                    ("LD_PRELOAD", FAKETIME_LIBRARY),
                    ("FAKETIME", "-2h"),
                    ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
                ];
                hosts.start_host_with_environment(victim, &environment)
            }
            Self::RackLoss => hosts.kill_host(victim).await,
        }
    }

    pub(super) async fn heal(
        self,
        hosts: &mut SimulatedHosts,
        victim: u32,
        small_disk: Option<&SmallDisk>,
    ) -> Result<()> {
        match self {
            Self::HungReplica => send_signal(hosts.process_id(victim, 0)?, Signal::CONT),
            Self::SlowDisk | Self::FullDisk => {
                small_disk.iter().for_each(|disk| disk.restore());
                Ok(())
            }
            Self::WrongClock | Self::RackLoss => {
                hosts.kill_host(victim).await?;
                hosts.start_host(victim)
            }
            _ => run_command("nft", &["delete", "table", "ip", "partial"], ""),
        }
    }
}

fn drop_packets(matches: &[String]) -> Result<()> {
    let rules = matches.join(" drop\n") + " drop";
    let table = format!(
        "table ip partial {{\nchain forward {{\ntype filter hook forward priority 0\n{rules}\n}}\n}}\n"
    );
    run_command("nft", &["-f", "-"], &table)
}

fn send_signal(process_id: u32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(process_id as i32).context("invalid process id")?;
    Ok(kill_process(pid, signal)?)
}

/// One disk of `SMALL_DISK_HOST`, on a loop device in the harness's mount namespace.
pub(super) struct SmallDisk {
    mount_point: PathBuf,
    cgroup_dir: PathBuf,
}

impl SmallDisk {
    pub(super) fn mount(hosts: &SimulatedHosts) -> Result<Self> {
        let mount_point = hosts.dir().join(host_name(SMALL_DISK_HOST)).join("disk-1");
        let script = r#"set -e; mkdir -p "$1"; truncate -s 1G "$1.img"; mkfs.ext4 -q -m 0 "$1.img"
            mount -o loop "$1.img" "$1"; rmdir "$1/lost+found""#;
        run_command(
            "sh",
            &["-c", script, "sh", &mount_point.to_string_lossy()],
            "",
        )?;
        let cgroup_name = format!("tenfour-chaos-{}", std::process::id());
        Ok(Self {
            mount_point,
            cgroup_dir: PathBuf::from(BLKIO_CGROUP_ROOT).join(cgroup_name),
        })
    }

    fn filler_path(&self) -> PathBuf {
        self.mount_point.join("filler")
    }

    fn fill(&self) -> Result<()> {
        let stats = rustix::fs::statvfs(&self.mount_point)?;
        let filler = fs::File::create(self.filler_path())?;
        let flags = rustix::fs::FallocateFlags::empty();
        match rustix::fs::fallocate(filler, flags, 0, stats.f_bavail * stats.f_frsize) {
            Ok(()) | Err(rustix::io::Errno::NOSPC) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Limits the requests of one process to this disk.
    fn throttle(&self, process_id: u32) -> Result<()> {
        fs::create_dir(&self.cgroup_dir).context("failed to create a blkio cgroup")?;
        let device = fs::metadata(&self.mount_point)?.dev();
        let limit = format!(
            "{}:{} {SLOW_DISK_IOPS}",
            rustix::fs::major(device),
            rustix::fs::minor(device)
        );
        for direction in ["read", "write"] {
            fs::write(
                self.cgroup_dir
                    .join(format!("blkio.throttle.{direction}_iops_device")),
                &limit,
            )?;
        }
        Ok(fs::write(
            self.cgroup_dir.join("cgroup.procs"),
            process_id.to_string(),
        )?)
    }

    /// Undoes `fill` and `throttle`, as far as they were done.
    fn restore(&self) {
        let _ = fs::remove_file(self.filler_path());
        let members = fs::read_to_string(self.cgroup_dir.join("cgroup.procs")).unwrap_or_default();
        for process_id in members.lines() {
            let _ = fs::write(
                PathBuf::from(BLKIO_CGROUP_ROOT).join("cgroup.procs"),
                process_id,
            );
        }
        let _ = fs::remove_dir(&self.cgroup_dir);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        self.restore();
        let _ = run_command(
            "umount",
            &["--lazy", &self.mount_point.to_string_lossy()],
            "",
        );
    }
}
