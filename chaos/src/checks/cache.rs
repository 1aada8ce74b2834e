//! Workload and checks for a cache bucket (invariant I20 in `docs/TESTING.md`). The other workloads
//! run beside it, and show that ordinary buckets lose nothing.

use crate::checks::Violation;
use crate::checks::convergence::{GC_TIMEOUT, wait_while_pending};
use crate::cluster::ROOT_CREDENTIALS;
use crate::load::value::{OBJECT_BYTES_MIN, Value};
use crate::load::versioned::error_code;
use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;
use tenfour_client::S3;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::{BucketChange, ClusterSuccess, Quota};
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery};
use tenfour_types::BucketName;
use tokio::time::{Instant, sleep, timeout};

const BUCKET: &str = "chaos-cache";
const EXPIRE_AFTER_S: u32 = 2;
const QUOTA: &str = "bytes=600000 objects=12";
const KEYS_PER_CLIENT: usize = 12;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct CacheCounts {
    stored: Cell<usize>,
    hits: Cell<usize>,
    misses: Cell<usize>,
}

impl fmt::Display for CacheCounts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [stored, hits, misses] = [&self.stored, &self.hits, &self.misses].map(Cell::get);
        write!(
            formatter,
            "cache bucket: {stored} objects stored; {hits} hits, {misses} misses"
        )
    }
}

pub struct CacheWorkload {
    metadata: Metadata,
    gateways: Vec<S3>,
    counts: CacheCounts,
    failure: Option<anyhow::Error>,
}

/// The values that a read of one key may return.
#[derive(Clone, Default)]
struct KeyState {
    acknowledged: Option<Value>,
    /// Failed PUTs may take effect at any later time.
    undecided: Vec<Value>,
}

impl CacheWorkload {
    pub async fn start(metadata: Metadata, gateway_urls: &[String]) -> Result<Self> {
        let (access_key, secret_key) = ROOT_CREDENTIALS;
        let connect = |url: &String| S3::new(url, "us-east-1", BUCKET, access_key, secret_key);
        let gateways: Vec<S3> = gateway_urls.iter().map(connect).collect::<Result<_, _>>()?;
        let first_gateway = gateways.first().context("the cluster has no gateway")?;
        first_gateway.create_bucket().await?;
        let expiry = NonZeroU32::new(EXPIRE_AFTER_S);
        let ClusterSuccess::Bucket(bucket) = metadata
            .set_cache(&BucketName::new(BUCKET)?, expiry)
            .await??
        else {
            bail!("unexpected response type from the metadata service");
        };
        let change = BucketChange::Document {
            name: Quota::BUCKET_DOCUMENT_NAME.to_owned(),
            text: Some(QUOTA.to_owned()),
        };
        metadata
            .cluster_command(ClusterCommand::ChangeBucket {
                bucket: bucket.id,
                change,
            })
            .await??;
        Ok(Self {
            metadata,
            gateways,
            counts: CacheCounts::default(),
            failure: None,
        })
    }

    /// Runs one client per gateway, which writes and reads one object per `tick`.
    pub async fn run(mut self, seed: u64, tick: Duration, deadline: Instant) -> Self {
        let clients =
            (0..self.gateways.len()).map(|client| self.run_client(client, seed, tick, deadline));
        self.failure = try_join_all(clients).await.err();
        self
    }

    async fn run_client(
        &self,
        client: usize,
        seed: u64,
        tick: Duration,
        deadline: Instant,
    ) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(!seed ^ client as u64);
        let mut states = vec![KeyState::default(); KEYS_PER_CLIENT];
        let mut sequence_number = 0;
        while Instant::now() < deadline {
            sequence_number += 1;
            // Most objects share stripes.
            let bytes_max = if rng.random_ratio(1, 8) {
                400 << 10
            } else {
                8 << 10
            };
            let value = Value::new(
                client as u16,
                sequence_number,
                rng.random_range(OBJECT_BYTES_MIN..bytes_max),
            );
            let number = rng.random_range(0..KEYS_PER_CLIENT);
            let key = format!("{client}/{number}");
            match timeout(
                REQUEST_TIMEOUT,
                self.gateways[client].put(&key, value.pattern()),
            )
            .await
            {
                Ok(Ok(_)) => {
                    states[number].acknowledged = Some(value);
                    self.counts.stored.update(|count| count + 1);
                }
                Ok(Err(error)) if error_code(&error) == "QuotaExceeded" => {
                    bail!("PUT {key}: {error}")
                }
                _ => states[number].undecided.push(value),
            }
            let number = rng.random_range(0..KEYS_PER_CLIENT);
            let gateway = &self.gateways[rng.random_range(0..self.gateways.len())];
            self.read(gateway, &format!("{client}/{number}"), &states[number])
                .await?;
            if rng.random_ratio(1, 24) {
                let refresh = self.metadata.cluster_query(ClusterQuery::RefreshTime);
                let _ = timeout(REQUEST_TIMEOUT, refresh).await;
            }
            sleep(tick).await;
        }
        Ok(())
    }

    async fn read(&self, gateway: &S3, key: &str, state: &KeyState) -> Result<()> {
        match timeout(REQUEST_TIMEOUT, gateway.get_bytes(key, None)).await {
            Ok(Ok(bytes)) => {
                let mut values = state.acknowledged.iter().chain(&state.undecided);
                ensure!(
                    values.any(|value| value.pattern().to_bytes() == bytes),
                    "GET {key} returned stale or wrong bytes"
                );
                self.counts.hits.update(|count| count + 1);
            }
            Ok(Err(error)) if error_code(&error) == "NoSuchKey" && state.acknowledged.is_some() => {
                self.counts.misses.update(|count| count + 1);
            }
            _ => {}
        }
        Ok(())
    }

    /// Waits until the bucket is empty and can stop being a cache, so that nothing expires during the
    /// final checks. Objects that a skewed clock may have dated in the future are deleted instead.
    pub async fn finish(self, are_clocks_correct: bool) -> (CacheCounts, Option<Violation>) {
        let disable_cache = async || {
            for (client, gateway) in self
                .gateways
                .iter()
                .enumerate()
                .filter(|_| !are_clocks_correct)
            {
                for number in 0..KEYS_PER_CLIENT {
                    gateway.delete(&format!("{client}/{number}")).await?;
                }
            }
            self.metadata
                .cluster_query(ClusterQuery::RefreshTime)
                .await?;
            let reply = self
                .metadata
                .set_cache(&BucketName::new(BUCKET)?, None)
                .await?;
            Ok(reply
                .err()
                .map(|error| format!("cached objects have not expired: {error}")))
        };
        let expiry_error = wait_while_pending(GC_TIMEOUT, disable_cache).await.err();
        let error = self.failure.or(expiry_error);
        (
            self.counts,
            error.map(|error| Violation::new("I20", format!("{error:#}"))),
        )
    }
}
