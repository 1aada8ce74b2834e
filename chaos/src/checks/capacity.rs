//! Fills a cluster, and checks that it has no dead end (invariant I23 in `docs/TESTING.md`): repair
//! finishes if the data fits, the health report says so if it does not, and deleting small objects
//! makes space for new ones.

use crate::checks::Violation;
use crate::checks::convergence::{REPAIR_TIMEOUT, wait_while_pending};
use crate::cluster::ROOT_CREDENTIALS;
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_client::{ClientError, Pattern, S3};
use tenfour_metadata_client::Metadata;
use tenfour_placement::{ClusterMap, DiskState};
use tenfour_report::fetch_cluster_status;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::space::RepairShortfall;
use tenfour_report::stripes::fetch_stored_bytes;
use tenfour_report::verdict::{FindingKind, Verdict};
use tenfour_types::limits::PARITY_SHARDS;

/// The `segment` option of the disks of a cluster that is to be filled: nearly the smallest allowed.
const SMALL_SEGMENT_KIB: u32 = 4352;
/// The fewest segments with which a disk keeps a reserve for repacking.
pub const SEGMENT_COUNT_MIN: u8 = 16;

const BUCKET: &str = "filler";
const SMALL_OBJECT_BYTES: u64 = 60_000;
/// Too large to share a stripe.
const LARGE_OBJECT_BYTES: u64 = 1_100_000;
/// Small objects that are stored at the same time, so that they share a stripe, or deleted.
const SMALL_BATCH_LEN: u64 = 20;
/// Small objects take this fraction of the space that is filled.
const SMALL_SHARE_DIVISOR: u64 = 3;
/// One small object in this many is never deleted, and keeps its stripe alive.
const KEPT_OBJECT_INTERVAL: u64 = 4;
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(120);
/// Time in which a node that was just started registers a replacement disk.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const INSUFFICIENT_STORAGE: u16 = 507;

/// The objects that fill a cluster. Each kind is numbered from 0.
pub struct Filler {
    metadata: Metadata,
    client: S3,
    disk_count: u64,
    disk_capacity_bytes: u64,
    /// The usage that makes a disk as full as requested.
    disk_target_bytes: u64,
    small_count: u64,
    large_count: u64,
}

fn small_object(number: u64) -> (String, Pattern) {
    let body = Pattern::new(number, SMALL_OBJECT_BYTES);
    (format!("small/{number}"), body)
}

fn large_object(number: u64) -> (String, Pattern) {
    let body = Pattern::new(number, LARGE_OBJECT_BYTES);
    (format!("large/{number}"), body)
}

/// Returns the options `segment` and `capacity` of a disk that is small enough to be filled.
pub fn small_disk_options(segment_count: u8) -> (String, String) {
    let capacity_kib = SMALL_SEGMENT_KIB * u32::from(segment_count);
    (
        format!("{SMALL_SEGMENT_KIB}KiB"),
        format!("{capacity_kib}KiB"),
    )
}

impl Filler {
    /// Fills `percent` of the disks' capacity. If PUTs are rejected before that, it leaves `percent`
    /// of what the cluster has accepted. All disks must be empty and of one size.
    pub async fn fill(metadata: Metadata, s3_url: &str, percent: u8) -> Result<Self> {
        let (access_key, secret_key) = ROOT_CREDENTIALS;
        let client = S3::new(s3_url, "us-east-1", BUCKET, access_key, secret_key)?;
        client.create_bucket().await?;
        let (disk_capacity_bytes, disk_count) = wait_for_disks(&metadata).await?;
        let mut filler = Self {
            metadata,
            client,
            disk_count,
            disk_capacity_bytes,
            disk_target_bytes: disk_capacity_bytes * u64::from(percent) / 100,
            small_count: 0,
            large_count: 0,
        };
        let target_bytes = filler.bytes_that_fit(filler.disk_target_bytes).await?;
        while filler.stored_bytes().await? < target_bytes / SMALL_SHARE_DIVISOR {
            let numbers = filler.small_count..filler.small_count + SMALL_BATCH_LEN;
            let client = &filler.client;
            let put = async |(key, body): (String, Pattern)| client.put(&key, body).await;
            try_join_all(numbers.map(small_object).map(put)).await?;
            filler.small_count += SMALL_BATCH_LEN;
        }
        loop {
            let free_bytes = target_bytes.saturating_sub(filler.stored_bytes().await?);
            if free_bytes == 0 {
                return Ok(filler);
            }
            // Parity at most doubles an object, so this stays within one object of the target.
            for _ in 0..free_bytes.div_ceil(2 * LARGE_OBJECT_BYTES) {
                if !filler.try_put_large_object().await? {
                    let accepted_bytes = filler.stored_bytes().await?;
                    let disk_bytes = disk_capacity_bytes.min(accepted_bytes / disk_count);
                    filler.disk_target_bytes = disk_bytes * u64::from(percent) / 100;
                    filler.delete_excess().await?;
                    return Ok(filler);
                }
            }
        }
    }

    /// If the stripes do not fit on the disks that are in service, waits until the health report
    /// says so, and returns its finding.
    pub async fn verify_shortage_is_reported(&self) -> Result<Option<String>> {
        let mut finding = None;
        wait_while_pending(REPAIR_TIMEOUT, async || {
            let stored_bytes = self.stored_bytes().await?;
            let fitting_bytes = self.bytes_that_fit(self.disk_capacity_bytes).await?;
            let health = self.collect_health().await?;
            if stored_bytes <= fitting_bytes || !has_lost_shards(&health.status.map) {
                return Ok(None);
            }
            finding = find_shortage(&health);
            let describe = || format!("only {fitting_bytes} of {stored_bytes} bytes fit");
            Ok(finding.is_none().then(describe))
        })
        .await
        .context("the health report does not say that repair lacks space")?;
        Ok(finding)
    }

    /// To be called once all faults and other writers have ended.
    pub async fn finish(mut self) -> Option<Violation> {
        let error = self.verify_recovery().await.err()?;
        Some(Violation::new("I23", format!("{error:#}")))
    }

    /// Deletes large objects until the stripes fit into the target again, and returns whether there
    /// were enough. Their space is freed later, so this must not be repeated at once.
    async fn delete_excess(&mut self) -> Result<bool> {
        let target_bytes = self.bytes_that_fit(self.disk_target_bytes).await?;
        let excess_bytes = self.stored_bytes().await?.saturating_sub(target_bytes);
        // Parity makes an object at least 1.4 times as large.
        let excess_count = excess_bytes.div_ceil(LARGE_OBJECT_BYTES * 14 / 10);
        let has_enough = excess_count <= self.large_count;
        let kept_count = self.large_count.saturating_sub(excess_count);
        self.delete_all((kept_count..self.large_count).map(large_object))
            .await?;
        self.large_count = kept_count;
        Ok(has_enough)
    }

    async fn verify_recovery(&mut self) -> Result<()> {
        let replacement = wait_while_pending(REPLACEMENT_TIMEOUT, async || {
            let map = self.metadata.refresh_map().await?;
            let disks = map.disks.values();
            let up_count = disks.filter(|disk| disk.state == DiskState::Up).count();
            Ok(((up_count as u64) < self.disk_count).then(String::new))
        });
        if replacement.await.is_err() {
            self.verify_shortage_is_reported().await?;
        }
        // Other writers may have taken the space that repair needs, and disks may be gone for good.
        ensure!(
            self.delete_excess().await?,
            "too few disks are left for the data, even without the large objects"
        );
        wait_while_pending(REPAIR_TIMEOUT, async || {
            let health = self.collect_health().await?;
            let problem = if has_lost_shards(&health.status.map) {
                "shards are lost"
            } else if health.tolerated_machine_losses() < Some(1) {
                "no host may be lost"
            } else {
                return Ok(find_shortage(&health));
            };
            Ok(Some(format!("{problem}; {}", describe_usage(&health))))
        })
        .await
        .context("repair did not finish, although the data fits")?;

        let (kept_numbers, deleted_numbers): (Vec<u64>, Vec<u64>) =
            (0..self.small_count).partition(|number| number.is_multiple_of(KEPT_OBJECT_INTERVAL));
        let deleted_bytes = deleted_numbers.len() as u64 * SMALL_OBJECT_BYTES;
        self.delete_all(deleted_numbers.into_iter().map(small_object))
            .await?;
        let expected_count = self.large_count + deleted_bytes / 2 / LARGE_OBJECT_BYTES;
        wait_while_pending(RECLAIM_TIMEOUT, async || {
            while self.large_count < expected_count && self.try_put_large_object().await? {}
            let missing_count = expected_count - self.large_count;
            Ok((missing_count > 0).then(|| format!("{missing_count} more objects do not fit")))
        })
        .await
        .with_context(|| {
            format!("deleting {deleted_bytes} bytes of small objects did not free half as much")
        })?;

        let large_objects = (0..self.large_count).map(large_object);
        let small_objects = kept_numbers.into_iter().map(small_object);
        for (key, body) in small_objects.chain(large_objects.clone()) {
            let read = async || Ok(self.client.get_compare(&key, &body).await.map(|_| None)?);
            let result = wait_while_pending(REPAIR_TIMEOUT, read).await;
            result.with_context(|| format!("failed to read {key}"))?;
        }
        // Leave space for every shard to return to its assigned disk.
        self.delete_all(large_objects).await
    }

    async fn collect_health(&self) -> Result<ClusterHealth> {
        let limits = HealthTimeLimits::for_monitoring_check();
        Ok(ClusterHealth::collect(&self.metadata, limits).await?)
    }

    /// Returns how many bytes of stripes fit if each disk in service takes `disk_bytes`. Uses neither
    /// the disks' reports nor the product's estimates.
    async fn bytes_that_fit(&self, disk_bytes: u64) -> Result<u64> {
        let map = self.metadata.refresh_map().await?;
        let mut bytes_by_host = BTreeMap::new();
        for (disk_id, disk) in &map.disks {
            if disk.state == DiskState::Up {
                *bytes_by_host.entry(map.host_of_disk(*disk_id)).or_default() += disk_bytes;
            }
        }
        let host_bytes = bytes_by_host.into_values().collect();
        Ok(spread_capacity(host_bytes, map.shape().total_shard_count()))
    }

    async fn stored_bytes(&self) -> Result<u64> {
        Ok(fetch_stored_bytes(&self.metadata).await?)
    }

    /// Returns false if the cluster is full.
    async fn try_put_large_object(&mut self) -> Result<bool> {
        let (key, body) = large_object(self.large_count);
        match self.client.put(&key, body).await {
            Ok(_) => {
                self.large_count += 1;
                Ok(true)
            }
            Err(ClientError::Status { status, .. }) if status == INSUFFICIENT_STORAGE => Ok(false),
            Err(error) => Err(error).with_context(|| format!("failed to store {key}")),
        }
    }

    async fn delete_all(&self, objects: impl Iterator<Item = (String, Pattern)>) -> Result<()> {
        let keys: Vec<String> = objects.map(|(key, _)| key).collect();
        for batch in keys.chunks(SMALL_BATCH_LEN as usize) {
            try_join_all(batch.iter().map(|key| self.delete(key))).await?;
        }
        Ok(())
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let delete = async || Ok(self.client.delete(key).await.map(|()| None)?);
        let result = wait_while_pending(REPAIR_TIMEOUT, delete).await;
        result.with_context(|| format!("failed to delete {key}"))?;
        Ok(())
    }
}

/// Returns how many bytes of stripes fit on hosts with these capacities, if no host may hold more
/// than four of a stripe's `shard_count` shards.
fn spread_capacity(mut host_bytes: Vec<u64>, shard_count: usize) -> u64 {
    host_bytes.sort_unstable();
    let mut capacity_bytes = u64::MAX;
    // The shards that the largest hosts may not take have to fit on the others.
    for other_shard_count in (1..=shard_count as u64).rev().step_by(PARITY_SHARDS) {
        let other_bytes: u64 = host_bytes.iter().sum();
        capacity_bytes = capacity_bytes.min(other_bytes * shard_count as u64 / other_shard_count);
        host_bytes.pop();
    }
    capacity_bytes
}

fn has_lost_shards(map: &ClusterMap) -> bool {
    let shape = map.shape();
    let groups = map.groups.iter();
    let slots = groups.flat_map(|group| shape.shards().map(|index| group.slot(index)));
    let mut disk_ids = slots.flat_map(|slot| slot.sources.iter().chain([&slot.disk]));
    disk_ids.any(|disk_id| map.is_lost(*disk_id))
}

/// Returns the finding of `tenfour status` that repair lacks space.
fn find_shortage(health: &ClusterHealth) -> Option<String> {
    RepairShortfall::of(&health.status)?;
    let verdict = Verdict::new(health).as_json();
    let mut findings = verdict["findings"].as_array()?.iter();
    let finding = findings.find(|finding| finding["kind"] == FindingKind::RepairStalled.name())?;
    finding["sentence"].as_str().map(str::to_owned)
}

fn describe_usage(health: &ClusterHealth) -> String {
    let disks = health.status.disks.values().flatten();
    let usages: Vec<String> = disks
        .map(|disk| format!("{} {} KiB", disk.disk, disk.used_bytes >> 10))
        .collect();
    format!("the disks hold {}", usages.join(", "))
}

/// Returns an empty disk's capacity for shards and the number of disks, once all have been reported.
async fn wait_for_disks(metadata: &Metadata) -> Result<(u64, u64)> {
    let mut capacities = Vec::new();
    wait_while_pending(REPAIR_TIMEOUT, async || {
        let status = fetch_cluster_status(metadata).await?;
        let disks = status.disks.values().flatten();
        capacities = disks.map(|disk| disk.capacity_bytes).collect();
        let is_incomplete = capacities.len() < status.map.disks.len();
        Ok(is_incomplete.then(|| format!("only {} disks have been reported", capacities.len())))
    })
    .await?;
    let capacity_bytes = capacities.first().context("the cluster has no disks")?;
    Ok((*capacity_bytes, capacities.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_host_takes_more_than_four_shards_of_a_stripe() {
        assert_eq!(spread_capacity(vec![200, 200, 200], 12), 600);
        assert_eq!(spread_capacity(vec![200, 100, 200], 12), 300);
        assert_eq!(spread_capacity(vec![200, 200], 12), 0);
        assert_eq!(spread_capacity(vec![200, 100, 200, 200], 14), 700);
        assert_eq!(spread_capacity(vec![900, 100, 100, 100], 14), 420);
    }
}
