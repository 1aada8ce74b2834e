//! A fault-injecting proxy between clients and a gateway. It delays data, drops connections, and
//! flips bits in requests.
//!
//! Responses are delayed and truncated, but never corrupted. A client could not detect such
//! corruption, because a range GET over HTTP has no checksum other than TCP's.

use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Maximum size of a forwarded chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// How rare each fault is: on average, one forwarded chunk in this many is affected. The entries
/// are for (delay, dropped connection, bit flip). Bits are flipped only in requests.
const CHUNKS_PER_FAULT: (u32, u32, u32) = (40, 400, 200);
/// A delayed chunk is held back for a random time in this range.
const DELAY_RANGE_MS: std::ops::Range<u64> = 5..400;

/// A proxy that listens on localhost until dropped.
pub struct FaultInjectingProxy {
    /// URL that clients connect to.
    pub url: String,
    _accept_task: JoinSet<()>,
}

impl FaultInjectingProxy {
    /// Starts a proxy in front of the gateway with the given URL.
    pub async fn start(gateway_url: &str, seed: u64) -> Result<Self> {
        let gateway_address = gateway_url
            .strip_prefix("http://")
            .context("the gateway URL must start with http://")?
            .to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let mut accept_task = JoinSet::new();
        accept_task.spawn(async move {
            let mut connection_tasks = JoinSet::new();
            for connection_number in 0.. {
                let Ok((client_stream, _)) = listener.accept().await else {
                    return;
                };
                let rng = StdRng::seed_from_u64(seed ^ connection_number << 20);
                connection_tasks.spawn(proxy_connection(
                    client_stream,
                    gateway_address.clone(),
                    rng,
                ));
                while connection_tasks.try_join_next().is_some() {}
            }
        });
        Ok(Self {
            url,
            _accept_task: accept_task,
        })
    }
}

/// Forwards data in both directions, and closes the connection when either direction ends.
async fn proxy_connection(mut client_stream: TcpStream, gateway_address: String, mut rng: StdRng) {
    let Ok(mut gateway_stream) = TcpStream::connect(&gateway_address).await else {
        return;
    };
    let response_rng = StdRng::seed_from_u64(rng.random());
    let (from_client, to_client) = client_stream.split();
    let (from_gateway, to_gateway) = gateway_stream.split();
    tokio::select! {
        () = forward_with_faults(from_client, to_gateway, rng, true) => {}
        () = forward_with_faults(from_gateway, to_client, response_rng, false) => {}
    }
}

async fn forward_with_faults(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    mut rng: StdRng,
    may_corrupt: bool,
) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(bytes_read) = reader.read(&mut buffer).await {
        let Some(chunk) = buffer
            .get_mut(..bytes_read)
            .filter(|chunk| !chunk.is_empty())
        else {
            return;
        };
        if rng.random_ratio(1, CHUNKS_PER_FAULT.0) {
            sleep(Duration::from_millis(rng.random_range(DELAY_RANGE_MS))).await;
        }
        if rng.random_ratio(1, CHUNKS_PER_FAULT.1) {
            return;
        }
        if may_corrupt && rng.random_ratio(1, CHUNKS_PER_FAULT.2) {
            let byte_index = rng.random_range(0..chunk.len());
            chunk[byte_index] ^= 1 << rng.random_range(0..8);
        }
        if writer.write_all(chunk).await.is_err() {
            return;
        }
    }
}
