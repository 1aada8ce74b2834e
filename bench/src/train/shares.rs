//! `tenfour bench train --shares`: two tenants that are different users, with weights 3 and 1.
//! First both save checkpoints. Then one reads images, alone and beside the other's checkpoints.

use super::tally::RequestStats;
use super::tenants::read_random_objects;
use super::{RdmaEndpointOrHttp, WorkloadRunner, store};
use crate::gateway::BenchGateway;
use crate::load::LoadClient as _;
use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use std::ops::Range;
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_daemon::config::Credentials;
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_ops::share::Share;
use tenfour_types::level::SHARES_LEVEL;
use tokio::task::JoinSet;

const WEIGHTS: [u8; 2] = [3, 1];
/// Enough for either tenant to saturate a small machine.
const WRITERS_PER_RANK: usize = 2;
const WARM_UP: Duration = Duration::from_secs(2);

/// Prints the ratios for each transport, and returns them as JSON.
pub(super) async fn run(
    runner: &WorkloadRunner<'_>,
    transports: Vec<(RdmaEndpointOrHttp, String)>,
) -> Result<Vec<Value>> {
    let data_dir = runner
        .arguments
        .gateway
        .data
        .as_ref()
        .context("--shares needs --data")?;
    let metadata = connect(&read_local_cluster_section(data_dir)?).await?;
    metadata.require_level(SHARES_LEVEL).await?;
    let gateways = WEIGHTS.map(|weight| {
        let name = format!("{}-weight-{weight}", runner.gateway.bucket_name());
        let mut gateway = runner.gateway.with_bucket(name.clone());
        gateway.credentials = Credentials {
            access_key: name,
            secret_key: hex::encode(rand::random::<[u8; 20]>()),
        };
        gateway
    });
    set_users_enabled(&metadata, &gateways, true).await?;
    let arguments = runner.arguments.clone();
    let data_set = runner.data_set.clone();
    let tenant_gateways = gateways.clone();
    let measure_all = move || {
        let [heavy, light] = tenant_gateways.each_ref().map(|gateway| WorkloadRunner {
            arguments: &arguments,
            gateway,
            data_set: data_set.clone(),
        });
        run_tenant(async || {
            light.gateway.create_bucket_and_client().await?;
            store::upload_missing_objects(
                &data_set,
                &heavy.gateway.create_bucket_and_client().await?,
            )
            .await
        })?;
        transports
            .iter()
            .map(|(endpoint, name)| measure(&heavy, &light, endpoint, name))
            .collect()
    };
    let result = tokio::task::spawn_blocking(measure_all).await;
    set_users_enabled(&metadata, &gateways, false).await?;
    result?
}

/// Between runs the users have no weights and are disabled, but keep their buckets.
async fn set_users_enabled(
    metadata: &Metadata,
    gateways: &[BenchGateway],
    enabled: bool,
) -> Result<()> {
    let mut change = IdentityChange {
        expected_revision: metadata.refresh_config().await?.identities.revision,
        ..IdentityChange::default()
    };
    for (gateway, weight) in gateways.iter().zip(WEIGHTS) {
        let Credentials {
            access_key,
            secret_key,
        } = gateway.credentials.clone();
        let share = Share {
            weight: enabled.then_some(weight),
            ..Share::default()
        };
        change.documents.push(share.to_document(&access_key));
        change.put_users.push(User {
            display_name: access_key.clone(),
            access_key,
            secret_key,
            enabled,
            root: false,
        });
    }
    metadata
        .cluster_command(ClusterCommand::ChangeIdentities { change })
        .await??;
    Ok(())
}

fn measure(
    heavy: &WorkloadRunner<'_>,
    light: &WorkloadRunner<'_>,
    endpoint: &RdmaEndpointOrHttp,
    transport_name: &str,
) -> Result<Value> {
    let write_light = async || write_parts(light, endpoint).await;
    let read_heavy = async || read_images(heavy, endpoint).await;
    let rate_alone = run_tenant(write_light)?;
    let (heavy_rate, light_rate) =
        run_tenant_pair(async || write_parts(heavy, endpoint).await, write_light)?;
    // Fill the cache, so that both measurements find it in the same state.
    run_tenant(read_heavy)?;
    let reads_alone = run_tenant(read_heavy)?;
    let (reads_beside, rate_beside) = run_tenant_pair(read_heavy, write_light)?;
    let share_ratio = heavy_rate / light_rate;
    let p99_alone = reads_alone.quantile_ms(0.99);
    let p99_beside = reads_beside.quantile_ms(0.99);
    let p99_ratio = p99_beside / p99_alone;
    let p999_beside = reads_beside.quantile_ms(0.999);
    println!(
        "{transport_name}: weights 3 and 1 write {heavy_rate:.0} and {light_rate:.0} MB/s, ratio {share_ratio:.2} (one user alone: {rate_alone:.0} MB/s)"
    );
    println!(
        "{transport_name}: p99 of an image is {p99_alone:.2} ms alone and {p99_beside:.2} ms beside checkpoints, ratio {p99_ratio:.2} \
         (p99.9: {p999_beside:.2} ms; checkpoints: {rate_beside:.0} MB/s)"
    );
    Ok(json!({
        "transport": transport_name, "share_ratio": share_ratio, "p99_ratio": p99_ratio,
        "mb_per_s": { "alone": rate_alone, "weight_3": heavy_rate, "weight_1": light_rate, "beside_reader": rate_beside },
        "p99_ms": { "alone": p99_alone, "beside_checkpoints": p99_beside },
    }))
}

/// Each tenant has its own event loop, so that one's work does not count as the other's latency.
fn run_tenant<T>(job: impl AsyncFnOnce() -> Result<T>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(job())
}

fn run_tenant_pair<A: Send, B>(
    first: impl AsyncFnOnce() -> Result<A> + Send,
    second: impl AsyncFnOnce() -> Result<B>,
) -> Result<(A, B)> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| run_tenant(first));
        let second_result = run_tenant(second);
        let first_result = thread
            .join()
            .map_err(|_| anyhow!("a tenant's thread panicked"))?;
        Ok((first_result?, second_result?))
    })
}

fn measured_period(tenant: &WorkloadRunner<'_>) -> Range<Instant> {
    let start = Instant::now() + WARM_UP;
    start..start + Duration::from_secs(tenant.arguments.seconds.max(1))
}

async fn read_images(
    tenant: &WorkloadRunner<'_>,
    endpoint: &RdmaEndpointOrHttp,
) -> Result<RequestStats> {
    let period = measured_period(tenant);
    let transport = tenant.connect(endpoint, 1).await?;
    let mut stats = RequestStats::new()?;
    for (worker, deadline) in transport
        .create_workers(2)
        .into_iter()
        .zip([period.start, period.end])
    {
        stats = read_random_objects(&tenant.data_set, tenant.data_set.images(), worker, deadline)
            .await?;
    }
    Ok(stats)
}

/// Overwrites objects of one part's size, and returns the rate in MB/s.
async fn write_parts(tenant: &WorkloadRunner<'_>, endpoint: &RdmaEndpointOrHttp) -> Result<f64> {
    let Range { start, end } = measured_period(tenant);
    let writer_count = WRITERS_PER_RANK * usize::from(tenant.arguments.ranks.max(1));
    let transport = tenant.connect(endpoint, writer_count).await?;
    let part_bytes = tenant.arguments.part.min(tenant.arguments.checkpoint).0;
    let mut tasks = JoinSet::new();
    for (number, mut worker) in (0..).zip(transport.create_workers(writer_count)) {
        tasks.spawn(async move {
            let content = Pattern::new(number, part_bytes);
            let mut part_count = 0u32;
            while Instant::now() < end {
                worker.prepare_put_buffer(content).await?;
                worker
                    .put(&format!("train/shares/{number}"), content)
                    .await?;
                part_count += u32::from((start..end).contains(&Instant::now()));
            }
            anyhow::Ok(part_count)
        });
    }
    let part_count = tasks.join_all().await.into_iter().sum::<Result<u32>>()?;
    Ok(f64::from(part_count) * part_bytes as f64 / 1e6 / (end - start).as_secs_f64())
}
