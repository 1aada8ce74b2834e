//! A fault-injecting proxy between clients and a gateway. It delays data, drops connections, and
//! flips bits in requests.
//!
//! Responses are delayed and truncated but never corrupted. A range GET over HTTP has no checksum
//! other than TCP's, so a client could not detect the corruption.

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
/// Each chunk has a 1 in N chance of each kind of fault. The three values are N for a delay, N for
/// a dropped connection, and N for a bit flip (in requests only).
const CHUNKS_PER_FAULT: (u32, u32, u32) = (40, 400, 200);
/// A delayed chunk is held back for a random time in this range.
const DELAY_RANGE_MS: std::ops::Range<u64> = 5..400;

/// A proxy that listens on localhost until dropped.
pub struct Proxy {
    /// URL that clients connect to.
    pub address: String,
    _task: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy in front of the gateway with the given URL.
    pub async fn start(gateway_url: &str, seed: u64) -> Result<Self> {
        let gateway_address = gateway_url
            .strip_prefix("http://")
            .context("the gateway URL must start with http://")?
            .to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = format!("http://{}", listener.local_addr()?);
        let mut accept_task = JoinSet::new();
        accept_task.spawn(async move {
            let mut connections = JoinSet::new();
            for connection_number in 0.. {
                let Ok((client, _)) = listener.accept().await else {
                    return;
                };
                let random = StdRng::seed_from_u64(seed ^ connection_number << 20);
                connections.spawn(proxy_connection(client, gateway_address.clone(), random));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self {
            address,
            _task: accept_task,
        })
    }
}

/// Forwards data in both directions, and closes the connection when either direction ends.
async fn proxy_connection(mut client: TcpStream, gateway_address: String, mut random: StdRng) {
    let Ok(mut gateway) = TcpStream::connect(&gateway_address).await else {
        return;
    };
    let response_random = StdRng::seed_from_u64(random.random());
    let ((from_client, to_client), (from_gateway, to_gateway)) = (client.split(), gateway.split());
    tokio::select! {
        () = forward(from_client, to_gateway, random, true) => {}
        () = forward(from_gateway, to_client, response_random, false) => {}
    }
}

async fn forward(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    mut random: StdRng,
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
        if random.random_ratio(1, CHUNKS_PER_FAULT.0) {
            sleep(Duration::from_millis(random.random_range(DELAY_RANGE_MS))).await;
        }
        if random.random_ratio(1, CHUNKS_PER_FAULT.1) {
            return;
        }
        if may_corrupt && random.random_ratio(1, CHUNKS_PER_FAULT.2) {
            let index = random.random_range(0..chunk.len());
            chunk[index] ^= 1 << random.random_range(0..8);
        }
        if writer.write_all(chunk).await.is_err() {
            return;
        }
    }
}
