//! Making a connection: by connection management, then the proof of the cluster key over the new queue pair, and what both ends want.

use super::cm::{Cm, Event};
use super::context::OpenDevice;
use super::device::Devices;
use super::link::{DATA_RECEIVES, VerbsLink};
use super::message::Greeting;
use super::queue_pair::{COMPLETIONS, DeviceQueuePair};
use super::stream::MessageStream;
use crate::handshake::{Session, accept_session};
use crate::local::LocalEnd;
use crate::setup::{Kind, Role, SETUP_BYTES, Setup};
use crate::wire::Protection;
use crate::{ClusterKey, ConnectError, ConnectionError, OperationError, Provider};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

/// How often a listener without a device looks for one.
const RELISTEN_INTERVAL: Duration = Duration::from_secs(1);
const GREETING: Greeting = Greeting { receives: DATA_RECEIVES as u16 };

/// A connection that is not handed out yet; dropping it hangs up.
pub(crate) struct PendingConnection {
    link: Option<Arc<VerbsLink>>,
    stream: MessageStream,
}

impl PendingConnection {
    fn new(link: Arc<VerbsLink>) -> Self {
        Self { stream: MessageStream::new(link.clone()), link: Some(link) }
    }

    /// The peer's set-up has come: from here on it is a connection like any other.
    fn finish(
        mut self,
        peer_private_data: Vec<u8>,
        protection: Protection,
    ) -> Result<Arc<VerbsLink>, ConnectError> {
        let link = self.link.take().ok_or(ConnectError::Timeout)?;
        // Nobody else sets them.
        let _ = (link.pair.peer_private_data.set(peer_private_data), link.pair.protection.set(protection));
        Ok(link)
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            link.fail(ConnectionError::Closed, OperationError::Flushed);
        }
    }
}

/// The queue pair of an id, with receives and nothing else.
fn create_link(
    local: &LocalEnd,
    devices: &Devices,
    cm: Cm,
    credits: u16,
) -> Result<Arc<VerbsLink>, ConnectError> {
    let context = cm.id.context().ok_or(io::Error::from(io::ErrorKind::HostUnreachable))?;
    let device = devices.device(context)?;
    let reservation = device.reserve(COMPLETIONS)?;
    let slots = device.slots()?;
    let queue_pair = DeviceQueuePair::create(&device, &cm.id, &reservation)?;
    let mut pair = local.unconnected_queue_pair();
    pair.pool = device.local_pool();
    let link = VerbsLink::new(pair, &device, cm, reservation, queue_pair, slots, u32::from(credits));
    link.post_receives()?;
    link.preallocate_windows();
    Ok(link)
}

pub(crate) async fn connect(
    local: &LocalEnd,
    devices: &Devices,
    address: SocketAddr,
    private_data: Vec<u8>,
) -> Result<Arc<VerbsLink>, ConnectError> {
    let cm = Cm::create()?;
    cm.resolve(address, local.config.tunables.traffic_class).await?;
    let link = create_link(local, devices, cm, 0)?;
    link.cm.connect(GREETING, link.device.reads)?;
    let greeting = match link.cm.next_event().await? {
        Event::Established(greeting) => greeting.ok_or(ConnectError::Setup("missing greeting"))?,
        Event::Rejected(error) => return Err(error.into()),
        _ => return Err(ConnectError::Setup("unexpected RDMA CM event")),
    };
    link.add_credits(greeting.receives);
    link.start();
    let mut pending = PendingConnection::new(link);
    let session = local.authenticate(&mut pending.stream).await?;
    let offer = local.offer();
    let request = Setup { encryption: offer, ..local.setup(Kind::Request, Provider::Verbs, private_data) };
    let request = request.encode(&session.key, Role::Initiator).ok_or(ConnectError::PrivateDataTooLong)?;
    pending.stream.write_all(&request).await?;
    let response = read_setup(&mut pending, &session.key, Role::Acceptor).await?;
    let protection = session.protection(&mut pending.stream, offer, response.encrypts(offer)?).await?;
    pending.finish(response.private_data, protection)
}

/// Listens until it is dropped.
pub(crate) struct VerbsListener {
    devices: Arc<Devices>,
    /// None while there is no device.
    cm: Option<Cm>,
    address: SocketAddr,
    backlog: usize,
}

impl VerbsListener {
    /// Registers the pool with the address's device first: peers wait meanwhile for nothing.
    pub(crate) fn bind(devices: Arc<Devices>, at: SocketAddr, backlog: usize) -> io::Result<Self> {
        let cm = Cm::create()?;
        cm.bind(at)?;
        if let Some(context) = cm.id.context() {
            devices.device(context)?;
        }
        cm.set_ack_timeout();
        cm.listen(backlog)?;
        let address = SocketAddr::new(at.ip(), cm.local_port());
        Ok(Self { devices, cm: Some(cm), address, backlog })
    }

    pub(crate) fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// The next request for a connection.
    pub(crate) async fn accept(&mut self) -> io::Result<ConnectRequest> {
        loop {
            let Some(cm) = &self.cm else {
                self.relisten().await;
                continue;
            };
            match cm.next_event().await? {
                // Moved to a channel of its own here, where the listener's still exists.
                Event::Request(id, Some(greeting)) => match Cm::from_request(id) {
                    Ok(cm) => return Ok(ConnectRequest { cm, greeting }),
                    Err(error) => tracing::warn!(%error, "failed to accept an RDMA connection request"),
                },
                Event::Request(id, None) => id.reject(),
                Event::DeviceRemoved => {
                    tracing::warn!(address = %self.address, "the RDMA device was removed");
                    if let Some(context) = cm.id.context() {
                        self.devices.remove(context);
                    }
                    self.cm = None;
                }
                _ => {}
            }
        }
    }

    /// A card that recovers from an error, or is reconfigured, takes its device away and brings another.
    async fn relisten(&mut self) {
        sleep(RELISTEN_INTERVAL).await;
        // The library looks for devices, and closes what is gone: Soft-RoCE brings no other before.
        drop(OpenDevice::all());
        match Self::bind(self.devices.clone(), self.address, self.backlog) {
            Ok(listener) => {
                tracing::info!(address = %self.address, "listening on the RDMA device again");
                *self = listener;
            }
            Err(error) => {
                tracing::debug!(%error, address = %self.address, "waiting for the RDMA device to return")
            }
        }
    }
}

/// A peer that asked for a connection. Dropping it says no.
pub(crate) struct ConnectRequest {
    cm: Cm,
    greeting: Greeting,
}

/// Takes the connection, and lets its peer prove the key and say what it wants.
pub(crate) async fn handshake(
    local: &LocalEnd,
    devices: &Devices,
    request: ConnectRequest,
    key: &ClusterKey,
) -> Result<(Session, Setup, PendingConnection), ConnectError> {
    let ConnectRequest { cm, greeting } = request;
    cm.set_ack_timeout();
    let link = create_link(local, devices, cm, greeting.receives)?;
    link.cm.accept(GREETING, link.device.reads)?;
    match link.cm.next_event().await? {
        Event::Established(_) => {}
        Event::Rejected(error) => return Err(error.into()),
        _ => return Err(ConnectError::Setup("unexpected RDMA CM event")),
    }
    link.start();
    let mut pending = PendingConnection::new(link);
    let session = accept_session(&mut pending.stream, key, b"fabric").await?;
    let request = read_setup(&mut pending, &session.key, Role::Initiator).await?;
    Ok((session, request, pending))
}

pub(crate) async fn accept(
    local: &LocalEnd,
    mut pending: PendingConnection,
    session: Session,
    request: Setup,
    private_data: Vec<u8>,
) -> Result<Arc<VerbsLink>, ConnectError> {
    let offer = local.offer();
    let encrypts = match offer.negotiate(request.encryption) {
        Ok(encrypts) => encrypts,
        Err(rejected) => {
            write_setup(&mut pending, &local.reject_plain_text(Provider::Verbs), &session.key).await?;
            return Err(rejected.into());
        }
    };
    let response = local.accept(Provider::Verbs, encrypts, private_data);
    write_setup(&mut pending, &response, &session.key).await?;
    let protection = session.protection(&mut pending.stream, offer, encrypts).await?;
    pending.finish(request.private_data, protection)
}

/// Sends the acceptor's answer.
pub(crate) async fn write_setup(
    pending: &mut PendingConnection,
    setup: &Setup,
    key: &ClusterKey,
) -> Result<(), ConnectError> {
    let bytes = setup.encode(key, Role::Acceptor).ok_or(ConnectError::PrivateDataTooLong)?;
    Ok(pending.stream.write_all(&bytes).await?)
}

async fn read_setup(
    pending: &mut PendingConnection,
    key: &ClusterKey,
    role: Role,
) -> Result<Setup, ConnectError> {
    let mut bytes = [0; SETUP_BYTES];
    pending.stream.read_exact(&mut bytes).await?;
    Setup::decode(&bytes, key, role).ok_or(ConnectError::Setup("malformed setup message"))
}
