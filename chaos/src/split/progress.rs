//! Monitors the split of a metadata Raft group. Records the duration of each phase and the
//! replicas' resource usage. If requested, also kills the group's leader during the split.
//!
//! A split has three phases: copy the group, bootstrap the new group from the copy, and trim the
//! rows that each group no longer owns.

use super::tables::replica_dirs;
use crate::cluster::{Cluster, META_REPLICA_COUNT};
use crate::faults::InjectedFault;
use crate::load::workload::HistoryRecorder;
use crate::resources::peak_memory_kib;
use crate::schedule::FaultKind;
use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::{Split, SplitPhase};
use tenfour_report::splitting;
use tenfour_types::MetaGroupId;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time in the copy phase before `--kill-leader` kills the group's leader. The leader is
/// killed sooner if a replica finishes copying.
const COPY_PHASE_KILL_DELAY: Duration = Duration::from_secs(30);

/// Observations made during a split.
#[derive(Default)]
pub(super) struct SplitProgress {
    pub(super) phase_durations: Vec<(SplitPhase, Duration)>,
    /// Peak memory of any metadata replica.
    pub(super) peak_memory_kib: u64,
    /// Peak disk usage of any replica's directory.
    pub(super) peak_disk_bytes: u64,
    pub(super) leader_kills: Vec<InjectedFault>,
}

/// Returns the phase's label in the report.
pub(super) fn phase_label(phase: SplitPhase) -> &'static str {
    match phase {
        SplitPhase::Copying => "copied the metadata group",
        SplitPhase::Bootstrapping => "bootstrapped the new metadata group",
        SplitPhase::Trimming => "trimmed the rows that each group no longer owns",
    }
}

impl SplitProgress {
    /// Polls until the split is complete. If `should_kill_leaders` is set, kills the group's leader
    /// twice: once while the group is being copied, and once while the moved rows are being
    /// trimmed.
    pub(super) async fn monitor_until_complete(
        cluster: &Cluster,
        metadata_client: &Metadata,
        recorder: &HistoryRecorder,
        should_kill_leaders: bool,
        timeout: Duration,
    ) -> Result<Self> {
        let mut progress = Self::default();
        let started_at = Instant::now();
        let mut last_poll_at = started_at;
        loop {
            let split_status_result = splitting::fetch_split_status(metadata_client).await;
            let now = Instant::now();
            let time_since_last_poll = now - std::mem::replace(&mut last_poll_at, now);
            progress.record_resource_usage(cluster);
            let status_text = match split_status_result.map(|splits| splits.current_split) {
                Ok(None) => return Ok(progress),
                Ok(Some(split)) => {
                    progress.add_phase_time(split.phase, time_since_last_poll);
                    if should_kill_leaders && progress.is_leader_kill_due(&split) {
                        // Ignore a failure to kill the leader, because the group may have none at
                        // the moment.
                        progress.leader_kills.extend(
                            kill_leader(cluster, metadata_client, split.parent, recorder).await,
                        );
                    }
                    format!("{split:?}")
                }
                // Fetching the status is expected to fail while there is no leader.
                Err(error) => error.to_string(),
            };
            if started_at.elapsed() > timeout {
                bail!(
                    "the split did not complete within {} s: {status_text}",
                    timeout.as_secs()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn add_phase_time(&mut self, phase: SplitPhase, elapsed: Duration) {
        match self
            .phase_durations
            .last_mut()
            .filter(|(last_phase, _)| *last_phase == phase)
        {
            Some((_, duration)) => *duration += elapsed,
            None => {
                if let Some((last_phase, duration)) = self.phase_durations.last() {
                    println!(
                        "  {} in {:.0} s",
                        phase_label(*last_phase),
                        duration.as_secs_f64()
                    );
                }
                self.phase_durations.push((phase, elapsed));
            }
        }
    }

    fn is_leader_kill_due(&self, split: &Split) -> bool {
        let phase_duration = self
            .phase_durations
            .last()
            .map_or(Duration::ZERO, |(_, duration)| *duration);
        match split.phase {
            SplitPhase::Copying => {
                self.leader_kills.is_empty()
                    && (!split.replicas_with_copy.is_empty()
                        || phase_duration > COPY_PHASE_KILL_DELAY)
            }
            SplitPhase::Bootstrapping => false,
            SplitPhase::Trimming => self.leader_kills.len() < 2,
        }
    }

    fn record_resource_usage(&mut self, cluster: &Cluster) {
        let replica_processes = cluster
            .running_pids()
            .into_iter()
            .filter(|(name, _)| name.starts_with("meta"));
        let max_memory_kib = replica_processes
            .filter_map(|(_, pid)| peak_memory_kib(pid))
            .max();
        self.peak_memory_kib = self.peak_memory_kib.max(max_memory_kib.unwrap_or(0));
        self.peak_disk_bytes = self.peak_disk_bytes.max(largest_replica_bytes(cluster));
    }
}

/// Returns the current disk usage of the largest replica directory.
pub(super) fn largest_replica_bytes(cluster: &Cluster) -> u64 {
    replica_dirs(&cluster.dir)
        .iter()
        .map(|dir| disk_usage_bytes(dir))
        .max()
        .unwrap_or(0)
}

/// Returns the bytes allocated to the files under `dir`. Ignores errors, since files may be deleted
/// concurrently.
fn disk_usage_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let entry_sizes = entries.map(|entry| match entry.metadata() {
        Ok(stat) if stat.is_dir() => disk_usage_bytes(&entry.path()),
        Ok(stat) => stat.blocks() * 512,
        Err(_) => 0,
    });
    entry_sizes.sum()
}

async fn kill_leader(
    cluster: &Cluster,
    metadata_client: &Metadata,
    group_id: MetaGroupId,
    recorder: &HistoryRecorder,
) -> Result<InjectedFault> {
    let leader_id = metadata_client
        .status()
        .await?
        .leader_id(group_id)
        .context("the group has no leader")?;
    let leader_process_name = format!("meta-{leader_id}");
    let pid = cluster.running_pids().get(&leader_process_name).copied();
    let pid = pid.and_then(Pid::from_raw).with_context(|| {
        format!(
            "cannot kill the leader: process {leader_process_name} is not running (the cluster has {META_REPLICA_COUNT} metadata replicas)"
        )
    })?;
    kill_process(pid, Signal::KILL)?;
    println!("  killed {leader_process_name}, the metadata group's leader");
    let now_us = recorder.now_us();
    Ok(InjectedFault {
        kind: FaultKind::KillMeta,
        victim: leader_process_name,
        at: now_us,
        until: now_us,
        note: String::new(),
        was_injected: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_killed_once_while_copying_and_once_while_trimming() {
        let split_in_phase = |phase, replica_ids: &[u64]| Split {
            parent: MetaGroupId(1),
            child: MetaGroupId(3),
            phase,
            replicas_with_copy: replica_ids.iter().copied().collect(),
        };
        let mut progress = SplitProgress::default();
        progress.add_phase_time(SplitPhase::Copying, Duration::from_secs(1));
        assert!(!progress.is_leader_kill_due(&split_in_phase(SplitPhase::Copying, &[])));
        assert!(progress.is_leader_kill_due(&split_in_phase(SplitPhase::Copying, &[2])));
        progress.add_phase_time(SplitPhase::Copying, COPY_PHASE_KILL_DELAY);
        assert!(progress.is_leader_kill_due(&split_in_phase(SplitPhase::Copying, &[])));
        let kind = FaultKind::KillMeta;
        let victim = "meta-1".to_owned();
        let note = String::new();
        progress.leader_kills.push(InjectedFault {
            kind,
            victim,
            at: 0,
            until: 0,
            note,
            was_injected: true,
        });
        assert!(!progress.is_leader_kill_due(&split_in_phase(SplitPhase::Copying, &[2])));
        assert!(
            !progress.is_leader_kill_due(&split_in_phase(SplitPhase::Bootstrapping, &[1, 2, 3]))
        );
        assert!(progress.is_leader_kill_due(&split_in_phase(SplitPhase::Trimming, &[1, 2, 3])));
        assert_eq!(
            progress.phase_durations,
            [(
                SplitPhase::Copying,
                Duration::from_secs(1) + COPY_PHASE_KILL_DELAY
            )]
        );
    }
}
