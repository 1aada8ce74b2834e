//! What two doctors say to each other: lines of JSON, encrypted, after both have proved the cluster's key.

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;
use tenfour_rdma::handshake::{accept_session, initiate_session};
use tenfour_rdma::{ClusterKey, Opener, Sealer};
use tenfour_types::Scaled;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Says who speaks: other processes of a cluster know the same key.
const HELLO: &[u8] = b"doctor 1";
/// As with all connections of a cluster.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// More than any of these lines has.
const LINE_BYTES_MAX: usize = 256 << 10;

/// What the host that is asked says first.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct PeerInfo {
    /// Datagrams that begin with it are returned.
    pub token: [u8; 16],
    /// The size of packets that its interface sends.
    pub mtu: Option<usize>,
    /// Whether datagrams to RoCE's port are returned too: where there is no device that takes them.
    pub returns_roce: bool,
    /// Where its processes listen, or are to: somebody does as long as this talk lasts.
    pub offers: Vec<TestPort>,
}

/// One of these places.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct TestPort {
    /// Whose it is.
    pub role: String,
    /// The address.
    pub address: SocketAddr,
}

/// The question what time it is, answered by microseconds since 1970.
#[derive(Serialize, Deserialize, Debug)]
pub struct TimeRequest;

/// Who began it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// This end connected.
    Client,
    /// The other did.
    Server,
}

/// A connection.
pub struct DoctorSession {
    stream: TcpStream,
    sealer: Sealer,
    opener: Opener,
    buffer: Vec<u8>,
}

impl DoctorSession {
    /// Proves the key, and has the other end prove it.
    pub async fn handshake(mut stream: TcpStream, key: &ClusterKey, side: Side) -> Result<Self> {
        stream.set_nodelay(true)?;
        let authenticated = async {
            match side {
                Side::Client => initiate_session(&mut stream, key, HELLO).await,
                Side::Server => accept_session(&mut stream, key, HELLO).await,
            }
        };
        let authenticated = timeout(HANDSHAKE_TIMEOUT.scaled(), authenticated).await;
        let session = authenticated.context("handshake timed out")??;
        if session.peer_hello() != HELLO {
            bail!("the peer is another process of the cluster, not `tenfour doctor --serve`");
        }
        let (sealer, opener) = session.encrypt(&mut stream).await?;
        Ok(Self { stream, sealer, opener, buffer: Vec::new() })
    }

    /// Says something.
    pub async fn send(&mut self, message: &impl Serialize) -> Result<()> {
        let (mut line, mut sealed) = (serde_json::to_vec(message)?, Vec::new());
        line.push(b'\n');
        self.sealer.seal([&line[..]], usize::MAX, &mut sealed);
        Ok(self.stream.write_all(&sealed).await?)
    }

    /// What the other end says next; `None` when it has hung up.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        let mut chunk = [0; 4096];
        loop {
            if let Some(newline) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=newline).collect();
                return Ok(Some(
                    serde_json::from_slice(&line)
                        .context("failed to parse the peer's message: it may run a different version")?,
                ));
            }
            if self.buffer.len() > LINE_BYTES_MAX {
                bail!("the peer's message is too long");
            }
            let stream = &self.stream;
            match self.opener.fetch_keys(&mut chunk, |into| stream.try_read(into)) {
                Ok(0) => return Ok(None),
                Ok(bytes) => self.buffer.extend_from_slice(chunk.get(..bytes).unwrap_or_default()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.stream.readable().await?,
                Err(error) => return Err(error.into()),
            }
        }
    }
}
