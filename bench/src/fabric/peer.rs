//! The peer process of `tenfour bench fabric`, which responds to the measuring process. It echoes
//! messages, and also echoes WRITEs that carry immediate data. On request, it creates a grant: a
//! revocable permission to access one of its buffers remotely.
//!
//! First, each process sends a setup message that describes its writable memory region. The peer's
//! setup message also describes its readable region. A region is encoded as its address (8 bytes),
//! length (4 bytes) and remote key (8 bytes).
//!
//! Every later message to the peer starts with a type byte:
//!
//! - `PING`, then any bytes: echoed.
//! - `NO_REPLY`, then any bytes: ignored.
//! - `GRANT_REQUEST`, then a 4-byte length: answered with a writable region of that length.
//!
//! After a `GRANT_REQUEST`, the peer does not echo the next WRITE with immediate data. Instead, it
//! revokes the grant and sends "done".

use super::{OPERATION_BYTES_MAX, open_domain};
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use std::time::Duration;
use tenfour_rdma::{
    ClusterKey, ConnectOptions, Connection, Domain, Endpoint, Frozen, Grant, Received, Remote,
};
use tenfour_types::WireEncryption;

/// Environment variable that passes the connection's authentication key to the peer process.
pub(super) const KEY_ENV_VAR: &str = "TENFOUR_BENCH_KEY";
/// Lifetime of each grant. It is longer than any measurement, so no grant expires while in use.
pub(super) const GRANT_TTL: Duration = Duration::from_secs(24 * 3600);
pub(super) const PING: u8 = 0;
pub(super) const NO_REPLY: u8 = 1;
pub(super) const GRANT_REQUEST: u8 = 2;
/// Size of an encoded `Remote`, which describes a remote memory region.
pub(super) const ENCODED_REMOTE_BYTES: usize = 20;

/// Options of the hidden command `bench fabric-peer`.
#[derive(clap::Args, Clone, Debug)]
pub struct PeerArguments {
    /// Endpoint to connect to.
    #[arg(long)]
    at: String,
    /// Busy-poll for this many microseconds before sleeping.
    #[arg(long)]
    spin_us: u64,
    /// Pin the process to this core.
    #[arg(long)]
    cpu: Option<usize>,
    /// Encrypt with the pre-TLS record format instead of TLS.
    #[arg(long)]
    legacy_records: bool,
}

/// Connects, and serves requests until the other end closes the connection.
pub async fn run(arguments: PeerArguments) -> Result<()> {
    tokio::spawn(connect_and_serve(arguments)).await?
}

async fn connect_and_serve(arguments: PeerArguments) -> Result<()> {
    arguments.cpu.map(super::cores::pin_to_core).transpose()?;
    tenfour_rdma::handshake::use_legacy_records(arguments.legacy_records);
    let endpoint: Endpoint = arguments.at.parse()?;
    let key_hex =
        std::env::var(KEY_ENV_VAR).with_context(|| format!("{KEY_ENV_VAR} is not set"))?;
    // The measuring process decides whether the connection is encrypted.
    let spin_duration = Duration::from_micros(arguments.spin_us);
    let encryption = WireEncryption::Auto;
    let domain = open_domain(
        endpoint.provider(),
        spin_duration,
        ClusterKey::from_hex(&key_hex)?,
        encryption,
    )?;
    let connection = domain.connect(&endpoint, ConnectOptions::default()).await?;
    let writable_buffer = lease_region_buffer(&domain).await?;
    let buffer_len = writable_buffer.len();
    let write_grant = connection.grant_write(writable_buffer, 0..buffer_len, GRANT_TTL)?;
    let echo_payload_buffer = lease_region_buffer(&domain).await?.freeze();
    let read_grant = connection.grant_read(
        echo_payload_buffer.clone(),
        0..echo_payload_buffer.len(),
        GRANT_TTL,
    )?;
    connection
        .send(
            [
                encode_remote(write_grant.remote()),
                encode_remote(read_grant.remote()),
            ]
            .concat()
            .into(),
        )
        .await?;
    let Received::Message(setup_message) = connection.recv().await? else {
        bail!(
            "the benchmark's peer process received a WRITE with immediate data before the setup \
             message"
        )
    };
    let measuring_process_region = decode_remote(&setup_message)
        .context("malformed setup message from the measuring process")?;
    let mut peer = Peer {
        domain,
        connection,
        echo_payload_buffer,
        measuring_process_region,
        pending_grant: None,
    };
    while let Ok(received) = peer.connection.recv().await {
        peer.respond(received).await?;
    }
    Ok(())
}

struct Peer {
    domain: Domain,
    connection: Connection,
    echo_payload_buffer: Frozen,
    /// The measuring process's region, which this peer may write to.
    measuring_process_region: Remote,
    /// The grant created for the last `GRANT_REQUEST`. Kept until the measuring process has written
    /// to the granted buffer.
    pending_grant: Option<Grant>,
}

impl Peer {
    async fn respond(&mut self, received: Received) -> Result<()> {
        match received {
            Received::Immediate { value, bytes } => match self.pending_grant.take() {
                Some(grant) => {
                    drop(grant.seal().await);
                    drop(
                        self.connection
                            .post_send(Bytes::from_static(b"done"))
                            .await?,
                    );
                }
                None => {
                    let payload = self.echo_payload_buffer.slice(0..bytes as usize).context(
                        "the length of the received WRITE exceeds the peer's echo buffer",
                    )?;
                    drop(
                        self.connection
                            .post_write(payload, self.measuring_process_region, Some(value))
                            .await?,
                    );
                }
            },
            Received::Message(message) => match message.split_first() {
                Some((&PING, _)) => drop(self.connection.post_send(message).await?),
                Some((&NO_REPLY, _)) => {}
                Some((&GRANT_REQUEST, payload)) => {
                    let grant_len =
                        u32::from_le_bytes(payload.try_into().context("malformed grant request")?)
                            as usize;
                    let buffer = self.domain.pool().lease(grant_len).await?;
                    let grant = self
                        .connection
                        .grant_write(buffer, 0..grant_len, GRANT_TTL)?;
                    let encoded_remote = encode_remote(grant.remote());
                    self.pending_grant = Some(grant);
                    drop(self.connection.post_send(encoded_remote.into()).await?);
                }
                _ => bail!("received a benchmark message of unknown type"),
            },
        }
        Ok(())
    }
}

/// Allocates a buffer from the domain's pool, large enough for any operation. Fills the buffer so
/// that its pages are resident.
pub(super) async fn lease_region_buffer(domain: &Domain) -> Result<tenfour_rdma::Buffer> {
    let mut buffer = domain.pool().lease(OPERATION_BYTES_MAX as usize).await?;
    buffer.fill(0x5a);
    Ok(buffer)
}

pub(super) fn encode_remote(remote: Remote) -> Vec<u8> {
    [
        &remote.address.to_le_bytes()[..],
        &remote.bytes.to_le_bytes(),
        &remote.key.to_le_bytes(),
    ]
    .concat()
}

pub(super) fn decode_remote(bytes: &[u8]) -> Option<Remote> {
    let (address, rest) = bytes.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let key = rest.first_chunk()?;
    Some(Remote {
        address: u64::from_le_bytes(*address),
        bytes: u32::from_le_bytes(*length),
        key: u64::from_le_bytes(*key),
    })
}
