//! Checks the resource usage and exits of the cluster's processes, using `/proc` and their logs.
//! Problems are reported as violations of invariant I9 (process stability) in `docs/TESTING.md`.

use crate::checks::Violation;
use crate::cluster::Cluster;
use crate::faults::InjectedFault;
use crate::schedule::FaultKind;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::DirEntry;
use tenfour_types::native::login::parse_date_to_epoch_days;

/// Maximum growth of a process's file descriptor count during the run. Restarted processes are not
/// checked.
const FD_COUNT_GROWTH_MAX: u64 = 200;
/// Maximum resident memory of a process: twice the size of its buffer pools.
const MEMORY_KIB_MAX: u64 = 1 << 20;

/// A wipe fault removes a process's data directory. The process must then exit within this time.
const WIPE_EXIT_TIMEOUT_US: u64 = 60_000_000;

/// Resource usage of one process.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ProcessUsage {
    pub pid: i32,
    /// Resident memory.
    pub memory_kib: u64,
    /// Number of open file descriptors. The table files of the metadata database are not counted,
    /// because each metadata group may keep up to 900 of them open.
    pub descriptors: u64,
}

/// Returns the current usage of each process, by name.
pub fn usage_by_process(cluster: &Cluster) -> BTreeMap<String, ProcessUsage> {
    cluster
        .running_pids()
        .into_iter()
        .filter_map(|(name, pid)| Some((name, process_usage(pid)?)))
        .collect()
}

fn process_usage(pid: i32) -> Option<ProcessUsage> {
    let memory_kib = read_status_kib(pid, "VmRSS:")?;
    let is_metadata_table_file = |entry: &DirEntry| {
        std::fs::read_link(entry.path()).is_ok_and(|file_path| {
            file_path
                .parent()
                .is_some_and(|dir| dir.ends_with("tables"))
        })
    };
    let open_fds = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let fd_count = open_fds
        .filter(|entry| !is_metadata_table_file(entry))
        .count() as u64;
    Some(ProcessUsage {
        pid,
        memory_kib,
        descriptors: fd_count,
    })
}

/// Returns the peak resident memory of a process.
pub fn peak_memory_kib(pid: i32) -> Option<u64> {
    read_status_kib(pid, "VmHWM:")
}

fn read_status_kib(pid: i32, field_prefix: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field_value = status
        .lines()
        .find_map(|line| line.strip_prefix(field_prefix))?;
    field_value.split_whitespace().next()?.parse().ok()
}

/// Reports processes that use too much memory or leak file descriptors.
pub fn check_usage(
    initial_usage: &BTreeMap<String, ProcessUsage>,
    final_usage: &BTreeMap<String, ProcessUsage>,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (name, usage_at_end) in final_usage {
        if usage_at_end.memory_kib > MEMORY_KIB_MAX {
            violations.push(Violation::new(
                "I9",
                format!(
                    "{name} uses {} MiB of resident memory, which exceeds the limit",
                    usage_at_end.memory_kib >> 10
                ),
            ));
        }
        let Some(usage_at_start) = initial_usage
            .get(name)
            .filter(|usage_at_start| usage_at_start.pid == usage_at_end.pid)
        else {
            continue;
        };
        if usage_at_end.descriptors > usage_at_start.descriptors + FD_COUNT_GROWTH_MAX {
            let text = format!(
                "{name} may be leaking file descriptors: it has {} open, up from {}",
                usage_at_end.descriptors, usage_at_start.descriptors
            );
            violations.push(Violation::new("I9", text));
        }
    }
    violations
}

/// Reports panics, and process exits that no injected fault caused. A process that has to be killed
/// at shutdown is reported too.
///
/// The times in `faults` are relative to `run_start_unix_us`.
pub fn check_exits(
    cluster: &Cluster,
    faults: &[InjectedFault],
    run_start_unix_us: u64,
) -> Vec<Violation> {
    let mut violations: Vec<Violation> =
        find_unexplained_exits(&cluster.exit_log_lines(), faults, run_start_unix_us)
            .into_iter()
            .map(|text| Violation::new("I9", text))
            .collect();
    for (name, log) in cluster.logs() {
        let panic_lines = log.lines().filter(|line| line.contains("panicked at"));
        violations.extend(panic_lines.map(|line| Violation::new("I9", format!("{name}: {line}"))));
    }
    violations
}

/// Returns a description of each process exit that no fault explains.
fn find_unexplained_exits(
    exit_log_lines: &[String],
    faults: &[InjectedFault],
    run_start_unix_us: u64,
) -> Vec<String> {
    let faults_of_kind = |kinds: &'static [FaultKind]| {
        faults
            .iter()
            .filter(|fault| fault.was_injected && kinds.contains(&fault.kind))
    };
    let injected_kill_count = faults_of_kind(&[
        FaultKind::KillNode,
        FaultKind::KillMeta,
        FaultKind::KillGateway,
        FaultKind::CrashGatewayAtFailpoint,
        FaultKind::KillMany,
        FaultKind::KillAll,
    ])
    .count();
    let mentions_victim =
        |line: &str, fault: &InjectedFault| line.contains(&format!("process=\"{}\"", fault.victim));
    let is_explained = |line: &String| {
        let exited_at_failpoint = line.contains("TENFOUR_STOP_AT")
            && faults_of_kind(&[FaultKind::CrashGatewayAtFailpoint])
                .any(|fault| mentions_victim(line, fault));
        // A process exits when a wipe fault removes its data directory, and then restarts with
        // empty state. Such an exit is expected.
        let exited_soon_after_fault = |fault: &InjectedFault| {
            let elapsed_us = parse_log_timestamp(line)
                .and_then(|logged_us| logged_us.checked_sub(run_start_unix_us + fault.at));
            elapsed_us.is_some_and(|elapsed_us| elapsed_us < WIPE_EXIT_TIMEOUT_US)
        };
        let mut wipe_faults = faults_of_kind(&[FaultKind::WipeNode, FaultKind::WipeMeta]);
        exited_at_failpoint
            || wipe_faults
                .any(|fault| mentions_victim(line, fault) && exited_soon_after_fault(fault))
    };
    let (sigkill_exits, other_exits): (Vec<&String>, Vec<&String>) = exit_log_lines
        .iter()
        .partition(|line| line.contains("SIGKILL"));
    let mut unexplained_exits: Vec<String> = other_exits
        .into_iter()
        .filter(|line| !is_explained(line))
        .cloned()
        .collect();
    if sigkill_exits.len() > injected_kill_count {
        unexplained_exits.push(format!(
            "{} processes died from SIGKILL, but the injected faults explain only {injected_kill_count}",
            sigkill_exits.len()
        ));
    }
    unexplained_exits
}

/// Parses a log line's leading timestamp (`2026-12-20T08:15:30.123456Z`) into µs since the Unix
/// epoch.
fn parse_log_timestamp(line: &str) -> Option<u64> {
    let (date, time) = line.split_once('Z')?.0.split_once('T')?;
    let (time, micros) = time.split_once('.')?;
    let epoch_days = u64::try_from(parse_date_to_epoch_days(&date.replace('-', ""))?).ok()?;
    let seconds_since_midnight = time
        .split(':')
        .try_fold(0, |sum, part| Some(sum * 60 + part.parse::<u64>().ok()?))?;
    Some((epoch_days * 86_400 + seconds_since_midnight) * 1_000_000 + micros.parse::<u64>().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_unexplained_exit() {
        let kill_fault = InjectedFault {
            kind: FaultKind::KillNode,
            victim: "node-01".to_owned(),
            at: 0,
            until: 0,
            note: String::new(),
            was_injected: true,
        };
        let pause_fault = InjectedFault {
            kind: FaultKind::PauseNode,
            ..kill_fault.clone()
        };
        let run_start_unix_us = parse_log_timestamp("2026-12-20T23:59:00.000000Z").unwrap();
        let exit_line_at = |day_and_time: &str, status: &str| {
            format!(
                "2026-12-{day_and_time}.500000Z  WARN a process exited unexpectedly process=\"node-01\" \
                 reason=\"{status}\""
            )
        };
        let exit_line_with_status = |status: &str| exit_line_at("20T23:59:30", status);
        let count_unexplained = |line: String, faults: &[InjectedFault]| {
            find_unexplained_exits(&[line], faults, run_start_unix_us).len()
        };
        assert_eq!(
            count_unexplained(
                exit_line_with_status("signal: 9 (SIGKILL)"),
                &[kill_fault.clone(), pause_fault.clone()]
            ),
            0
        );
        assert_eq!(
            count_unexplained(exit_line_with_status("signal: 9 (SIGKILL)"), &[pause_fault]),
            1
        );
        assert_eq!(
            count_unexplained(
                exit_line_with_status("exit status: 101"),
                std::slice::from_ref(&kill_fault)
            ),
            1
        );
        let wipe_fault = |victim_name: &str| InjectedFault {
            kind: FaultKind::WipeNode,
            victim: victim_name.to_owned(),
            at: 20_000_000,
            ..kill_fault.clone()
        };
        assert_eq!(
            count_unexplained(
                exit_line_with_status("exit status: 1"),
                &[wipe_fault("node-01")]
            ),
            0
        );
        assert_eq!(
            count_unexplained(
                exit_line_with_status("exit status: 1"),
                &[wipe_fault("node-02")]
            ),
            1
        );
        assert_eq!(
            count_unexplained(
                exit_line_at("21T00:00:19", "exit status: 1"),
                &[wipe_fault("node-01")]
            ),
            0
        );
        assert_eq!(
            count_unexplained(
                exit_line_at("21T00:00:20", "exit status: 1"),
                &[wipe_fault("node-01")]
            ),
            1,
            "a wipe should not explain an exit a minute later"
        );
        assert_eq!(
            count_unexplained(
                exit_line_at("20T23:59:19", "exit status: 1"),
                &[wipe_fault("node-01")]
            ),
            1,
            "a wipe should not explain an earlier exit"
        );
    }

    #[test]
    fn detects_process_killed_at_shutdown() {
        let line = "2026-12-20T08:15:30.123456Z  WARN a process did not stop in time; killing it \
             process=\"node-01\"";
        assert_eq!(find_unexplained_exits(&[line.to_owned()], &[], 0).len(), 1);
    }
}
