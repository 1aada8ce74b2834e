//! `tenfour bench clients`: holds thousands of native connections of one user to one gateway, and
//! measures what each costs.

use super::gateway::{BenchGateway, GatewayArguments};
use super::processes::{GATEWAY_ROLE, SERVER_ROLE, proportional_memory_kib};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::time::Instant;
use tenfour_client::native::{Client, GetOptions};
use tenfour_daemon::config::limits::DESCRIPTORS_PER_CLIENT;
use tenfour_daemon::{process, table};
use tenfour_rdma::Endpoint;
use tenfour_report::units::ByteSize;

const KEY: &str = "bench/clients";
const CONCURRENT_LOGINS: usize = 32;
/// Size of a client's pool, beyond the buffer for the object.
const POOL_EXTRA_BYTES: usize = 2 << 20;

/// Options of `tenfour bench clients`.
#[derive(clap::Args, Clone, Debug)]
pub struct ClientsArguments {
    #[command(flatten)]
    gateway: GatewayArguments,
    /// Number of clients on each transport. The transports take turns.
    #[arg(long, value_name = "COUNT", default_value_t = 4096, value_parser = clap::value_parser!(u16).range(1..))]
    count: u16,
    /// Size of the object that all clients read at once, at most 64MiB.
    #[arg(long, value_name = "SIZE", default_value = "4KiB")]
    size: ByteSize,
}

pub async fn run(arguments: ClientsArguments) -> Result<()> {
    ensure!(
        (1..=64 << 20).contains(&arguments.size.0),
        "invalid --size {}: must be between 1 byte and 64MiB",
        arguments.size
    );
    let client_count = usize::from(arguments.count);
    process::raise_descriptor_limit(client_count * DESCRIPTORS_PER_CLIENT);
    let gateway = BenchGateway::select(&arguments.gateway)?;
    gateway.require_rdma()?;
    let mut object = vec![0; arguments.size.as_usize()];
    rand::fill(&mut object[..]);
    let object = Bytes::from(object);
    gateway
        .create_bucket_and_client()
        .await?
        .put(KEY, object.clone())
        .await?;

    let mut rows = Vec::new();
    for endpoint in &gateway.rdma_endpoints {
        rows.push(measure(&gateway, endpoint, client_count, &object).await?);
    }
    let titles = [
        "transport",
        "clients",
        "logins/s",
        "reads/s",
        "gateway KiB per client",
        "client KiB",
    ];
    table::print(&titles, &rows);
    println!(
        "\nClients reuse memory that earlier ones have freed. For exact figures, pass one --fabric, and use a new gateway."
    );
    Ok(())
}

async fn measure(
    gateway: &BenchGateway,
    endpoint: &Endpoint,
    client_count: usize,
    object: &[u8],
) -> Result<Vec<String>> {
    let read_memory_kib = || {
        [
            gateway
                .server_processes
                .memory_kib(&[GATEWAY_ROLE, SERVER_ROLE]),
            proportional_memory_kib(std::process::id()),
        ]
    };
    let memory_before = read_memory_kib();
    let mut config = gateway.native_client_config(endpoint);
    config.pool_bytes = object.len() + POOL_EXTRA_BYTES;
    let connect = async |_| {
        let client = Client::connect(config.clone()).await?;
        client.transport().await?;
        anyhow::Ok(client)
    };
    let started_at = Instant::now();
    let mut clients = Vec::new();
    let mut first_error = None;
    let mut logins = stream::iter(0..client_count)
        .map(connect)
        .buffer_unordered(CONCURRENT_LOGINS);
    while let Some(result) = logins.next().await {
        match result {
            Ok(client) => clients.push(client),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    if let Some(error) = first_error {
        return Err(error.context(format!(
            "only {} of {client_count} clients could log in",
            clients.len()
        )));
    }
    let login_seconds = started_at.elapsed().as_secs_f64();
    let read = async |client: &Client| {
        let buffer = client.buffer(object.len()).await?;
        let (buffer, result) = client
            .get_object(gateway.bucket_name(), KEY, buffer, &GetOptions::default())
            .await;
        result.with_context(|| format!("a read over {endpoint} failed"))?;
        ensure!(
            buffer.as_deref() == Some(object),
            "a read over {endpoint} returned wrong data"
        );
        Ok(())
    };
    let started_at = Instant::now();
    futures::future::try_join_all(clients.iter().map(read)).await?;
    let read_seconds = started_at.elapsed().as_secs_f64();
    let mut row = vec![
        endpoint.provider().to_string(),
        clients.len().to_string(),
        format!("{:.0}", client_count as f64 / login_seconds),
        format!("{:.0}", client_count as f64 / read_seconds),
    ];
    for (after, before) in read_memory_kib().into_iter().zip(memory_before) {
        let growth_kib = after
            .zip(before)
            .map(|(after, before)| after.saturating_sub(before));
        row.push(growth_kib.map_or("-".to_owned(), |kib| {
            format!("{:.0}", kib as f64 / client_count as f64)
        }));
    }
    Ok(row)
}
