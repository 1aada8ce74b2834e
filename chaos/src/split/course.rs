//! The split while it lasts: which phase took how long, what the replicas needed for it, and who was killed.

use super::tables::replicas;
use crate::cluster::{Cluster, METAS};
use crate::faults::Done;
use crate::load::workload::Journal;
use crate::resources::peak_kib;
use crate::schedule::Kind;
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

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A leader is killed while the replicas copy: when the first of them has its copy, or after this.
const COPIED_FOR: Duration = Duration::from_secs(30);

/// What was seen of it.
#[derive(Default)]
pub(super) struct Course {
    /// Each phase with the time that it took.
    pub(super) phases: Vec<(SplitPhase, Duration)>,
    /// The most memory of a metadata replica, KiB.
    pub(super) memory_kib: u64,
    /// The most that a replica's folder took on its disk, bytes.
    pub(super) disk_bytes: u64,
    /// The leaders that were killed.
    pub(super) killed: Vec<Done>,
}

/// What a phase is, for people.
pub(super) fn name(phase: SplitPhase) -> &'static str {
    match phase {
        SplitPhase::Copying => "the replicas copied the group",
        SplitPhase::Founding => "the new group began",
        SplitPhase::Trimming => "each removed the other's rows",
    }
}

impl Course {
    /// Looks on until the split is complete. With `kills`, whoever leads the group is killed while it is copied, and while rows are removed.
    pub(super) async fn follow(
        cluster: &Cluster,
        metadata: &Metadata,
        journal: &Journal,
        kills: bool,
        patience: Duration,
    ) -> Result<Self> {
        let (mut seen, began) = (Self::default(), Instant::now());
        let mut last = began;
        loop {
            let split = splitting::of(metadata).await;
            let now = Instant::now();
            let passed = now - std::mem::replace(&mut last, now);
            seen.measure(cluster);
            let why = match split.map(|splits| splits.current) {
                Ok(None) => return Ok(seen),
                Ok(Some(split)) => {
                    seen.note(split.phase, passed);
                    if kills && seen.may_kill(&split) {
                        // Else nobody leads just then.
                        seen.killed.extend(kill_leader(cluster, metadata, split.parent, journal).await);
                    }
                    format!("{split:?}")
                }
                // Where nobody leads just then.
                Err(error) => error.to_string(),
            };
            if began.elapsed() > patience {
                bail!("the split is not complete after {} s: {why}", patience.as_secs());
            }
            sleep(LOOK_EVERY).await;
        }
    }

    fn note(&mut self, phase: SplitPhase, passed: Duration) {
        match self.phases.last_mut().filter(|(last, _)| *last == phase) {
            Some((_, took)) => *took += passed,
            None => {
                if let Some((last, took)) = self.phases.last() {
                    println!("  {} in {:.0} s", name(*last), took.as_secs_f64());
                }
                self.phases.push((phase, passed));
            }
        }
    }

    fn may_kill(&self, split: &Split) -> bool {
        let took = self.phases.last().map_or(Duration::ZERO, |(_, took)| *took);
        match split.phase {
            SplitPhase::Copying => self.killed.is_empty() && (!split.copied.is_empty() || took > COPIED_FOR),
            SplitPhase::Founding => false,
            SplitPhase::Trimming => self.killed.len() < 2,
        }
    }

    fn measure(&mut self, cluster: &Cluster) {
        let metas = cluster.pids().into_iter().filter(|(name, _)| name.starts_with("meta"));
        let memory = metas.filter_map(|(_, pid)| peak_kib(pid)).max();
        self.memory_kib = self.memory_kib.max(memory.unwrap_or(0));
        self.disk_bytes = self.disk_bytes.max(largest(cluster));
    }
}

/// What the largest folder of a replica takes on its disk now, bytes.
pub(super) fn largest(cluster: &Cluster) -> u64 {
    replicas(&cluster.folder).iter().map(|folder| bytes_in(folder)).max().unwrap_or(0)
}

/// Files may go meanwhile.
fn bytes_in(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    });
    bytes.sum()
}

async fn kill_leader(
    cluster: &Cluster,
    metadata: &Metadata,
    group: MetaGroupId,
    journal: &Journal,
) -> Result<Done> {
    let leader = metadata.status().await?.leader(group).context("nobody leads the group")?;
    let victim = format!("meta-{leader}");
    let pid = cluster.pids().get(&victim).copied();
    let pid = pid.and_then(Pid::from_raw).with_context(|| format!("{victim} of {METAS} does not run"))?;
    kill_process(pid, Signal::KILL)?;
    println!("  {victim} was killed, which led the group");
    let at = journal.now();
    Ok(Done { kind: Kind::KillMeta, victim, at, until: at, note: String::new(), happened: true })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_killed_once_in_each_phase_that_lasts() {
        let split = |phase, copied: &[u64]| Split {
            parent: MetaGroupId(1),
            child: MetaGroupId(3),
            phase,
            copied: copied.iter().copied().collect(),
        };
        let mut seen = Course::default();
        seen.note(SplitPhase::Copying, Duration::from_secs(1));
        assert!(!seen.may_kill(&split(SplitPhase::Copying, &[])));
        assert!(seen.may_kill(&split(SplitPhase::Copying, &[2])));
        seen.note(SplitPhase::Copying, COPIED_FOR);
        assert!(seen.may_kill(&split(SplitPhase::Copying, &[])));
        let (kind, victim, note) = (Kind::KillMeta, "meta-1".to_owned(), String::new());
        seen.killed.push(Done { kind, victim, at: 0, until: 0, note, happened: true });
        assert!(!seen.may_kill(&split(SplitPhase::Copying, &[2])));
        assert!(!seen.may_kill(&split(SplitPhase::Founding, &[1, 2, 3])));
        assert!(seen.may_kill(&split(SplitPhase::Trimming, &[1, 2, 3])));
        assert_eq!(seen.phases, [(SplitPhase::Copying, Duration::from_secs(1) + COPIED_FOR)]);
    }
}
