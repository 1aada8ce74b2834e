//! Checks the reported fault tolerance against the disks (invariant I22 in `docs/TESTING.md`): if
//! the health report says that any N hosts may be lost, every live stripe must keep enough intact
//! shards without any N hosts.
//!
//! The shards are read from the segment files, and the hosts are those that the harness started. No
//! node is asked, because a request for a shard may make it notice a loss that it had missed.

use crate::checks::Violation;
use crate::checks::availability::RECOVERY_TIMEOUT;
use crate::checks::convergence::{StripeTable, wait_while_pending};
use crate::checks::disks::read_intact_shards;
use anyhow::Result;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_node::store::ShardKey;
use tenfour_placement::ClusterMap;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_types::{DiskId, Epoch, StripeRow};
use tokio::time::{Instant, sleep, sleep_until};

/// Time after the last fault from which the health report has to be true.
pub const DETECTION_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A directory whose subdirectories are disks of one host.
#[derive(Clone, Debug)]
pub struct HostDir {
    pub host: usize,
    pub path: PathBuf,
    /// Whether the disks have damage that only a read can reveal, such as bit rot. They are then
    /// assumed to hold what the metadata says, since the scrub has two weeks to find it.
    pub has_silent_damage: bool,
}

struct DiskContents {
    host: usize,
    /// `None` if the disk has silent damage.
    intact_shards: Option<HashSet<ShardKey>>,
}

/// The intact shards on each disk.
pub struct StoredShards(BTreeMap<DiskId, DiskContents>);

impl StoredShards {
    pub fn read(dirs: &[HostDir]) -> Result<Self> {
        let mut disks = BTreeMap::new();
        for dir in dirs {
            for (disk_id, shards) in read_intact_shards(&dir.path)? {
                let contents = DiskContents {
                    host: dir.host,
                    intact_shards: (!dir.has_silent_damage).then_some(shards),
                };
                disks.insert(disk_id, contents);
            }
        }
        Ok(Self(disks))
    }

    /// Describes a stripe that would not survive the loss of some `host_count` hosts.
    pub fn find_endangered_stripe<'a>(
        &self,
        map: &ClusterMap,
        mut rows: impl Iterator<Item = &'a StripeRow>,
        host_count: usize,
    ) -> Option<String> {
        let mut seen_layouts = BTreeSet::new();
        rows.find_map(|row| {
            let layout = self.layout_of(map, row);
            let needed_count = row.shape().data_shard_count();
            if !seen_layouts.insert((layout.clone(), needed_count)) {
                return None;
            }
            let fatal_hosts = find_fatal_hosts(&layout, needed_count, host_count, &[])?;
            Some(format!(
                "stripe {} needs {needed_count} shards, and would be unreadable without the hosts \
                 {fatal_hosts:?}; its intact shards are on the hosts {layout:?}",
                row.id
            ))
        })
    }

    /// Returns the hosts of each intact shard, sorted. A copy counts only on a disk where readers
    /// look for it.
    fn layout_of(&self, map: &ClusterMap, row: &StripeRow) -> Vec<Vec<usize>> {
        let hosts_of_shard = |index| {
            let disk_ids = map.shard_locations(row, index);
            let key = ShardKey {
                stripe: row.id,
                index,
                digest: row.digests[index.get()],
            };
            disk_ids
                .filter(|disk_id| !map.is_lost(*disk_id))
                .filter_map(|disk_id| self.0.get(&disk_id))
                .filter(|disk| {
                    let shards = disk.intact_shards.as_ref();
                    shards.is_none_or(|shards| shards.contains(&key))
                })
                .map(|disk| disk.host)
                .collect()
        };
        let mut layout: Vec<Vec<usize>> = row.shards().map(hosts_of_shard).collect();
        layout.retain(|hosts| !hosts.is_empty());
        layout.sort();
        layout
    }
}

/// Extends the ascending list `lost_hosts` to at most `host_count` hosts, so that fewer than
/// `needed_count` shards are left. Returns `None` if no choice does that.
fn find_fatal_hosts(
    layout: &[Vec<usize>],
    needed_count: usize,
    host_count: usize,
    lost_hosts: &[usize],
) -> Option<Vec<usize>> {
    let surviving_shards = layout
        .iter()
        .filter(|hosts| hosts.iter().any(|host| !lost_hosts.contains(host)));
    if surviving_shards.count() < needed_count {
        return Some(lost_hosts.to_vec());
    }
    if lost_hosts.len() == host_count {
        return None;
    }
    let later_hosts: BTreeSet<&usize> = layout
        .iter()
        .flatten()
        .filter(|host| Some(*host) > lost_hosts.last())
        .collect();
    later_hosts.into_iter().find_map(|host| {
        let lost_hosts = [lost_hosts, &[*host]].concat();
        find_fatal_hosts(layout, needed_count, host_count, &lost_hosts)
    })
}

/// Compares the health report with the disks, once all faults have ended.
pub struct ToleranceAudit {
    metadata: Metadata,
    dirs: Vec<HostDir>,
    starts_at: Instant,
    /// The last claim that the disks bore out, and the map that it applied to. Without a fault, no
    /// shard is lost, so the disks are read again only if either changes.
    verified_claim: Cell<Option<(usize, Epoch)>>,
}

impl ToleranceAudit {
    pub fn new(metadata: Metadata, dirs: Vec<HostDir>, faults_ended_at: Instant) -> Self {
        Self {
            metadata,
            dirs,
            starts_at: faults_ended_at + DETECTION_TIME,
            verified_claim: Cell::new(None),
        }
    }

    /// Audits the report while `work` runs, and once more afterwards. A violation cancels `work`.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> Result<T, Violation> {
        let find_violation = async {
            sleep_until(self.starts_at).await;
            loop {
                // A cluster that is still recovering may fail queries. `check` reports it if that
                // lasts.
                if let Ok(Some(violation)) = self.compare_twice().await {
                    return violation;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let output = tokio::select! {
            biased;
            violation = find_violation => return Err(violation),
            output = work => output,
        };
        self.check().await.map_or(Ok(output), Err)
    }

    /// Audits the report once, at the end of `DETECTION_TIME` or later.
    pub async fn check(&self) -> Option<Violation> {
        sleep_until(self.starts_at).await;
        let mut violation = None;
        let result = wait_while_pending(RECOVERY_TIMEOUT, async || {
            violation = self.compare_twice().await?;
            Ok(None)
        })
        .await;
        match result {
            Ok(_) => violation,
            Err(error) => {
                let text = format!("failed to compare the health report with the disks: {error:#}");
                Some(Violation::new("I22", text))
            }
        }
    }

    /// One comparison can miss a shard that compaction moves to a segment that was already read.
    async fn compare_twice(&self) -> Result<Option<Violation>> {
        match self.compare().await? {
            Some(_) => self.compare().await,
            None => Ok(None),
        }
    }

    async fn compare(&self) -> Result<Option<Violation>> {
        let earlier_table = StripeTable::read(&self.metadata).await?;
        let limits = HealthTimeLimits::for_monitoring_check();
        let health = ClusterHealth::collect(&self.metadata, limits).await?;
        // After an incomplete scan, the report itself warns that its tolerance may be too high.
        let Some(host_count) = health
            .tolerated_machine_losses()
            .filter(|_| health.stripe_redundancy.has_scanned_all_misplaced)
        else {
            return Ok(None);
        };
        let claim = Some((host_count, earlier_table.map.epoch));
        if claim == self.verified_claim.get() {
            return Ok(None);
        }
        let dirs = self.dirs.clone();
        let shards = tokio::task::spawn_blocking(move || StoredShards::read(&dirs)).await??;
        let later_table = StripeTable::read(&self.metadata).await?;
        let rows = earlier_table.stripes_unchanged_in(&later_table);
        let Some(problem) = shards.find_endangered_stripe(&earlier_table.map, rows, host_count)
        else {
            self.verified_claim.set(claim);
            return Ok(None);
        };
        let text = format!(
            "the health report says that any {host_count} hosts may be lost, but {problem}"
        );
        Ok(Some(Violation::new("I22", text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_survives_until_all_its_copies_are_lost() {
        let layout = [vec![1], vec![2], vec![2, 3], vec![3], vec![4]];
        let fatal_hosts = |needed, host_count| find_fatal_hosts(&layout, needed, host_count, &[]);
        assert_eq!(fatal_hosts(4, 1), None);
        assert_eq!(fatal_hosts(3, 2), Some(vec![2, 3]));
        assert_eq!(fatal_hosts(2, 2), None);
        assert_eq!(fatal_hosts(6, 0), Some(vec![]));
    }
}
