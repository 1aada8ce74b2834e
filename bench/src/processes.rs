//! Reads the CPU time and memory of server processes from /proc, so that any local server can be
//! measured in the same way.

use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The processes under measurement, as `(role, pid)` pairs. In a tenfour cluster, a process's role
/// is the subcommand that started it, such as `gateway`.
#[derive(Clone, Debug, Default)]
pub struct MeasuredProcesses(Vec<(String, u32)>);

/// Role of a cluster's gateway processes.
pub const GATEWAY_ROLE: &str = "gateway";
/// Role of processes that the user selected with `--pids`.
pub const SERVER_ROLE: &str = "server";

pub type CpuSecondsByRole = BTreeMap<String, f64>;

impl MeasuredProcesses {
    /// Selects the given processes for measurement, all with the role `SERVER_ROLE`. Measurements
    /// include their threads, but not their child processes.
    pub fn from_pids(pids: &[u32]) -> Result<Self> {
        for pid in pids {
            cpu_seconds(*pid)?;
        }
        Ok(Self(
            pids.iter()
                .map(|pid| (SERVER_ROLE.to_owned(), *pid))
                .collect(),
        ))
    }

    /// Finds the processes of the cluster in `dir`. A process belongs to the cluster if its
    /// `--config` argument is a path under `dir`.
    pub fn from_cluster(dir: &Path) -> Result<Self> {
        let dir = dir
            .canonicalize()
            .with_context(|| format!("no cluster found in {}", dir.display()))?;
        let mut processes = Vec::new();
        for entry in std::fs::read_dir("/proc")? {
            let Some(pid) = entry?
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<u32>().ok())
            else {
                continue;
            };
            let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let args: Vec<String> = cmdline
                .split(|byte| *byte == 0)
                .map(|word| String::from_utf8_lossy(word).into_owned())
                .collect();
            if let [_, role, flag, config_path, ..] = args.as_slice()
                && flag == "--config"
                && Path::new(config_path).starts_with(&dir)
            {
                processes.push((role.clone(), pid));
            }
        }
        if processes.is_empty() {
            bail!("no process of the cluster in {} is running", dir.display());
        }
        Ok(Self(processes))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the distinct roles, sorted.
    pub fn roles(&self) -> Vec<String> {
        self.0
            .iter()
            .map(|(role, _)| role.clone())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// Returns the CPU time used so far. Fails if a process has exited, because callers subtract
    /// two readings, and the later one would lack that process's time.
    pub fn cpu_seconds_by_role(&self) -> Result<CpuSecondsByRole> {
        let mut totals = CpuSecondsByRole::new();
        for (role, pid) in &self.0 {
            let seconds = cpu_seconds(*pid)
                .with_context(|| format!("a {role} process exited during the measurement"))?;
            *totals.entry(role.clone()).or_default() += seconds;
        }
        Ok(totals)
    }

    /// Returns the number of context switches so far, by role. Threads that have exited are not
    /// counted.
    pub fn context_switches_by_role(&self) -> BTreeMap<String, u64> {
        let mut totals = BTreeMap::new();
        for (role, pid) in &self.0 {
            *totals.entry(role.clone()).or_default() += context_switch_count(*pid);
        }
        totals
    }

    /// Returns the memory of the processes with one of these roles, or `None` if there are none.
    pub fn memory_kib(&self, roles: &[&str]) -> Option<u64> {
        let processes = self
            .0
            .iter()
            .filter(|(role, _)| roles.contains(&role.as_str()));
        processes
            .filter_map(|(_, pid)| proportional_memory_kib(*pid))
            .reduce(|sum, kib| sum + kib)
    }

    /// Returns each role's peak resident memory in MiB, as the maximum over that role's processes.
    pub fn peak_rss_mib_by_role(&self) -> BTreeMap<String, u64> {
        let mut peaks = BTreeMap::new();
        for (role, pid) in &self.0 {
            let peak = peaks.entry(role.clone()).or_insert(0);
            *peak = peak_rss_kib(*pid).unwrap_or(0).div_ceil(1024).max(*peak);
        }
        peaks
    }
}

/// Returns the user plus system CPU time of a process and all its threads, in seconds. Reads
/// `utime` and `stime` from /proc/PID/stat (fields 14 and 15), so the resolution is one clock tick
/// of 10 ms.
pub(super) fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid} not found"))?;
    let fields = stat
        .rsplit_once(')')
        .map(|(_, fields)| fields)
        .unwrap_or_default();
    let cpu_tick_count = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(|field| field.parse::<u64>().unwrap_or(0))
        .sum::<u64>();
    Ok(cpu_tick_count as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns the number of context switches, voluntary and involuntary, summed over a process's live
/// threads.
pub(super) fn context_switch_count(pid: u32) -> u64 {
    let thread_dirs = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let statuses =
        thread_dirs.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    let sum_switch_counts = |status: String| -> u64 {
        let counter_lines = status
            .lines()
            .filter_map(|line| line.split_once("ctxt_switches:"));
        counter_lines
            .filter_map(|(_, count)| count.trim().parse::<u64>().ok())
            .sum()
    };
    statuses.map(sum_switch_counts).sum()
}

/// Returns a process's resident memory. A shared page counts in equal parts for those that map it.
pub(super) fn proportional_memory_kib(pid: u32) -> Option<u64> {
    let totals = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let line = totals.lines().find(|line| line.starts_with("Pss:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

pub(super) fn peak_rss_kib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exited_process_is_an_error() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let processes = MeasuredProcesses::from_pids(&[child.id()]).unwrap();
        assert!(
            processes
                .cpu_seconds_by_role()
                .unwrap()
                .contains_key(SERVER_ROLE)
        );
        child.kill().unwrap();
        child.wait().unwrap();
        let error = format!("{:#}", processes.cpu_seconds_by_role().unwrap_err());
        assert!(
            error.contains("exited during the measurement")
                && error.contains(&child.id().to_string()),
            "{error}"
        );
    }
}
