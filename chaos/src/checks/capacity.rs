//! Fills a cluster, and checks that it has no dead end (invariant I23 in `docs/TESTING.md`): repair
//! finishes while the data fits, and deleting small objects makes space for new ones.

use crate::checks::Violation;
use crate::checks::convergence::{REPAIR_TIMEOUT, wait_while_pending};
use crate::cluster::ROOT_CREDENTIALS;
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use std::time::Duration;
use tenfour_client::{ClientError, Pattern, S3};
use tenfour_metadata_client::Metadata;
use tenfour_report::fetch_cluster_status;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::space::SpaceUsage;
use tenfour_report::stripes::fetch_stored_bytes;

/// The `segment` and `capacity` options of the disks of a cluster that is to be filled: nearly the
/// smallest segments, and the fewest with which a disk keeps a reserve for repacking.
pub const SMALL_SEGMENT: &str = "4352KiB";
pub const SMALL_CAPACITY: &str = "136MiB";

const BUCKET: &str = "filler";
const SMALL_OBJECT_BYTES: u64 = 60_000;
/// Too large to share a stripe.
const LARGE_OBJECT_BYTES: u64 = 1_100_000;
/// Small objects that are stored at the same time, so that they share a stripe.
const SMALL_BATCH_LEN: u64 = 20;
/// Small objects take this fraction of the space that is filled.
const SMALL_SHARE_DIVISOR: u64 = 3;
/// One small object in this many is never deleted, and keeps its stripe alive.
const KEPT_OBJECT_INTERVAL: u64 = 4;
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(120);
const INSUFFICIENT_STORAGE: u16 = 507;

/// The objects that fill a cluster. Each kind is numbered from 0.
pub struct Filler {
    metadata: Metadata,
    client: S3,
    /// Size of all stripes on the disks that makes the cluster as full as requested.
    target_bytes: u64,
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

impl Filler {
    /// Fills `percent` of the disks' capacity. If PUTs are rejected before that, it leaves `percent`
    /// of what the cluster has accepted.
    pub async fn fill(metadata: Metadata, s3_url: &str, percent: u8) -> Result<Self> {
        let (access_key, secret_key) = ROOT_CREDENTIALS;
        let client = S3::new(s3_url, "us-east-1", BUCKET, access_key, secret_key)?;
        client.create_bucket().await?;
        let capacity_bytes = wait_for_capacity(&metadata).await?;
        let mut filler = Self {
            metadata,
            client,
            target_bytes: capacity_bytes * u64::from(percent) / 100,
            small_count: 0,
            large_count: 0,
        };
        while filler.stored_bytes().await? < filler.target_bytes / SMALL_SHARE_DIVISOR {
            let numbers = filler.small_count..filler.small_count + SMALL_BATCH_LEN;
            let client = &filler.client;
            let put = async |(key, body): (String, Pattern)| client.put(&key, body).await;
            try_join_all(numbers.map(small_object).map(put)).await?;
            filler.small_count += SMALL_BATCH_LEN;
        }
        while filler.stored_bytes().await? < filler.target_bytes {
            if !filler.try_put_large_object().await? {
                filler.target_bytes = filler.stored_bytes().await? * u64::from(percent) / 100;
                filler.delete_excess().await?;
                break;
            }
        }
        Ok(filler)
    }

    /// To be called once all faults and other writers have ended.
    pub async fn finish(mut self) -> Option<Violation> {
        let error = self.verify_recovery().await.err()?;
        Some(Violation::new("I23", format!("{error:#}")))
    }

    /// Deletes large objects until the stripes fit into the target again. Their space is freed
    /// later, so this must not be repeated at once.
    async fn delete_excess(&mut self) -> Result<()> {
        let excess_bytes = self.stored_bytes().await?.saturating_sub(self.target_bytes);
        // Parity makes an object at least 1.4 times as large.
        let excess_count = excess_bytes.div_ceil(LARGE_OBJECT_BYTES * 14 / 10);
        for _ in 0..excess_count.min(self.large_count) {
            self.large_count -= 1;
            self.delete(&large_object(self.large_count).0).await?;
        }
        Ok(())
    }

    async fn verify_recovery(&mut self) -> Result<()> {
        // Other writers may have taken the space that repair needs.
        self.delete_excess().await?;
        wait_while_pending(REPAIR_TIMEOUT, async || {
            let limits = HealthTimeLimits::for_monitoring_check();
            let health = ClusterHealth::collect(&self.metadata, limits).await?;
            let tolerance = health.tolerated_machine_losses();
            let describe = || format!("no host may be lost; {}", describe_usage(&health));
            Ok((tolerance < Some(1)).then(describe))
        })
        .await
        .context("repair did not finish, although the data fits")?;

        let (kept_numbers, deleted_numbers): (Vec<u64>, Vec<u64>) =
            (0..self.small_count).partition(|number| number.is_multiple_of(KEPT_OBJECT_INTERVAL));
        for number in &deleted_numbers {
            self.delete(&small_object(*number).0).await?;
        }
        let deleted_bytes = deleted_numbers.len() as u64 * SMALL_OBJECT_BYTES;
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
        for (key, body) in small_objects.chain(large_objects) {
            let read = async || Ok(self.client.get_compare(&key, &body).await.map(|_| None)?);
            let result = wait_while_pending(REPAIR_TIMEOUT, read).await;
            result.with_context(|| format!("failed to read {key}"))?;
        }
        // Leave space for every shard to return to its assigned disk.
        for number in 0..self.large_count {
            self.delete(&large_object(number).0).await?;
        }
        Ok(())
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

    async fn delete(&self, key: &str) -> Result<()> {
        let delete = async || Ok(self.client.delete(key).await.map(|()| None)?);
        let result = wait_while_pending(REPAIR_TIMEOUT, delete).await;
        result.with_context(|| format!("failed to delete {key}"))?;
        Ok(())
    }
}

fn describe_usage(health: &ClusterHealth) -> String {
    let disks = health.status.disks.values().flatten();
    let usages: Vec<String> = disks
        .map(|disk| format!("{} {} KiB", disk.disk, disk.used_bytes >> 10))
        .collect();
    format!("the disks hold {}", usages.join(", "))
}

/// Returns the capacity for shards, once every node has reported its disks.
async fn wait_for_capacity(metadata: &Metadata) -> Result<u64> {
    let mut capacity_bytes = 0;
    wait_while_pending(REPAIR_TIMEOUT, async || {
        let status = fetch_cluster_status(metadata).await?;
        let reported_count = status.disks.values().flatten().count();
        ensure!(
            reported_count == status.map.disks.len(),
            "only {reported_count} disks have been reported"
        );
        capacity_bytes = SpaceUsage::for_cluster(&status).capacity_bytes;
        Ok(None)
    })
    .await?;
    Ok(capacity_bytes)
}
