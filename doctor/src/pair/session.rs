//! The protocol between two `tenfour doctor` processes: encrypted JSON lines, after mutual
//! authentication with the cluster key.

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

/// Identifies this protocol in the handshake. The cluster key alone does not prove that the peer is
/// `tenfour doctor`, because every process of the cluster has that key.
const PROTOCOL_HELLO: &[u8] = b"doctor 1";
/// Matches the handshake timeout of all other cluster connections.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum line length. Every valid message is shorter.
const LINE_BYTES_MAX: usize = 256 << 10;

/// The server's first message.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct PeerInfo {
    /// The server echoes datagrams that start with this token.
    pub token: [u8; 16],
    /// MTU of the server's interface.
    pub mtu: Option<usize>,
    /// Whether the server also echoes datagrams sent to the RoCE port. False if the host has an
    /// RDMA device, because the device intercepts those datagrams.
    #[serde(rename = "returns_roce")]
    pub echoes_roce: bool,
    /// TCP listen addresses configured for the tenfour processes on the server's host. If such a
    /// process is not running, the server listens on its address for the duration of the session.
    #[serde(rename = "offers")]
    pub test_ports: Vec<TestPort>,
}

/// A TCP address whose reachability the client tests.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct TestPort {
    /// Role of the process that is configured to listen on `address`, such as `node`.
    pub role: String,
    pub address: SocketAddr,
}

/// Requests the server's time. The response is in microseconds since the Unix epoch.
#[derive(Serialize, Deserialize, Debug)]
pub struct TimeRequest;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandshakeRole {
    Client,
    Server,
}

/// An authenticated, encrypted connection.
pub struct DoctorSession {
    stream: TcpStream,
    encryptor: Sealer,
    decryptor: Opener,
    received_plaintext: Vec<u8>,
}

impl DoctorSession {
    /// Authenticates both ends with the cluster key.
    pub async fn handshake(
        mut stream: TcpStream,
        cluster_key: &ClusterKey,
        handshake_role: HandshakeRole,
    ) -> Result<Self> {
        stream.set_nodelay(true)?;
        let handshake_future = async {
            match handshake_role {
                HandshakeRole::Client => {
                    initiate_session(&mut stream, cluster_key, PROTOCOL_HELLO).await
                }
                HandshakeRole::Server => {
                    accept_session(&mut stream, cluster_key, PROTOCOL_HELLO).await
                }
            }
        };
        let handshake_result = timeout(HANDSHAKE_TIMEOUT.scaled(), handshake_future).await;
        let authenticated_session =
            handshake_result.context("the handshake with the peer timed out")??;
        if authenticated_session.peer_hello() != PROTOCOL_HELLO {
            bail!("the peer is another process of the cluster, not `tenfour doctor --serve`");
        }
        let (encryptor, decryptor) = authenticated_session.encrypt(&mut stream).await?;
        Ok(Self {
            stream,
            encryptor,
            decryptor,
            received_plaintext: Vec::new(),
        })
    }

    pub async fn send(&mut self, message: &impl Serialize) -> Result<()> {
        let mut line = serde_json::to_vec(message)?;
        let mut ciphertext = Vec::new();
        line.push(b'\n');
        self.encryptor
            .seal([&line[..]], usize::MAX, &mut ciphertext);
        Ok(self.stream.write_all(&ciphertext).await?)
    }

    /// Returns the next message, or `None` if the peer closed the connection.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        let mut chunk = [0; 4096];
        loop {
            if let Some(newline_index) = self
                .received_plaintext
                .iter()
                .position(|byte| *byte == b'\n')
            {
                let line: Vec<u8> = self.received_plaintext.drain(..=newline_index).collect();
                return Ok(Some(serde_json::from_slice(&line).context(
                    "failed to parse the peer's message: the peer may be running a different version of tenfour",
                )?));
            }
            if self.received_plaintext.len() > LINE_BYTES_MAX {
                bail!("the peer's message exceeds the maximum length");
            }
            let stream = &self.stream;
            match self
                .decryptor
                .read(&mut chunk, |buffer| stream.try_read(buffer))
            {
                Ok(0) => return Ok(None),
                Ok(bytes_read) => self
                    .received_plaintext
                    .extend_from_slice(chunk.get(..bytes_read).unwrap_or_default()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.stream.readable().await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
