//! Connection setup: connects through the connection manager, authenticates with the cluster key
//! over the new queue pair, and exchanges `Setup` messages.

use super::cm::{CmEndpoint, Event};
use super::context::OpenDevice;
use super::device::Devices;
use super::link::{DATA_RECEIVES, VerbsLink};
use super::message::Greeting;
use super::queue_pair::{COMPLETIONS_MAX, DeviceQueuePair};
use super::stream::MessageStream;
use crate::handshake::{Session, accept_session};
use crate::local::LocalEnd;
use crate::setup::{Role, SETUP_BYTES, Setup, SetupKind};
use crate::wire::Protection;
use crate::{ClusterKey, ConnectError, ConnectionError, OperationError, Provider};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

/// Interval at which a listener whose device was removed tries to bind again.
const RELISTEN_INTERVAL: Duration = Duration::from_secs(1);
const GREETING: Greeting = Greeting {
    receives: DATA_RECEIVES as u16,
};

/// A connection whose setup is not finished. Dropping it closes the connection.
pub(crate) struct PendingConnection {
    link: Option<Arc<VerbsLink>>,
    stream: MessageStream,
}

impl PendingConnection {
    fn new(link: Arc<VerbsLink>) -> Self {
        Self {
            stream: MessageStream::new(link.clone()),
            link: Some(link),
        }
    }

    /// Completes the setup after the peer's `Setup` has arrived, and returns the established link.
    fn finish(
        mut self,
        peer_private_data: Vec<u8>,
        protection: Protection,
    ) -> Result<Arc<VerbsLink>, ConnectError> {
        let link = self.link.take().ok_or(ConnectError::Timeout)?;
        // These cannot fail: the cells are set only here.
        let _ = (
            link.pair.peer_private_data.set(peer_private_data),
            link.pair.protection.set(protection),
        );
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

/// Creates the queue pair for a connection manager id, and posts its receives.
fn create_link(
    local: &LocalEnd,
    devices: &Devices,
    cm: CmEndpoint,
    credits: u16,
) -> Result<Arc<VerbsLink>, ConnectError> {
    let context = cm
        .id
        .context()
        .ok_or(io::Error::from(io::ErrorKind::HostUnreachable))?;
    let device = devices.device(context)?;
    let reservation = device.reserve(COMPLETIONS_MAX)?;
    let slots = device.allocate_message_slots()?;
    let queue_pair = DeviceQueuePair::create(&device, &cm.id, &reservation)?;
    let mut pair = local.unconnected_queue_pair();
    pair.pool = device.local_pool();
    let link = VerbsLink::new(
        pair,
        &device,
        cm,
        reservation,
        queue_pair,
        slots,
        u32::from(credits),
    );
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
    let cm = CmEndpoint::create()?;
    cm.resolve(address, local.config.tunables.traffic_class)
        .await?;
    let link = create_link(local, devices, cm, 0)?;
    link.cm
        .connect(GREETING, link.device.max_outstanding_reads)?;
    let greeting = match link.cm.next_event().await? {
        Event::Established(greeting) => greeting.ok_or(ConnectError::Setup("missing greeting"))?,
        Event::Rejected(error) => return Err(error.into()),
        _ => return Err(ConnectError::Setup("unexpected RDMA CM event")),
    };
    link.add_credits(greeting.receives);
    link.start();
    let mut pending = PendingConnection::new(link);
    let session = local.authenticate(&mut pending.stream).await?;
    let offer = local.encryption_offer();
    let request = Setup {
        encryption: offer,
        ..local.setup_message(SetupKind::Request, Provider::Verbs, private_data)
    };
    let request = request
        .encode(&session.key, Role::Initiator)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    pending.stream.write_all(&request).await?;
    let response = read_setup(&mut pending, &session.key, Role::Acceptor).await?;
    let protection = session
        .into_protection(
            &mut pending.stream,
            offer,
            response.negotiate_encryption(offer)?,
        )
        .await?;
    pending.finish(response.private_data, protection)
}

/// Listens for RDMA connections until dropped.
pub(crate) struct VerbsListener {
    devices: Arc<Devices>,
    /// `None` while the device is missing.
    cm: Option<CmEndpoint>,
    address: SocketAddr,
    backlog: usize,
}

impl VerbsListener {
    /// Registers the pool with the address's device before listening, so that no peer has to wait
    /// for the registration.
    pub(crate) fn bind(
        devices: Arc<Devices>,
        bind_address: SocketAddr,
        backlog: usize,
    ) -> io::Result<Self> {
        let cm = CmEndpoint::create()?;
        cm.bind(bind_address)?;
        if let Some(context) = cm.id.context() {
            devices.device(context)?;
        }
        cm.set_ack_timeout();
        cm.listen(backlog)?;
        let address = SocketAddr::new(bind_address.ip(), cm.local_port());
        Ok(Self {
            devices,
            cm: Some(cm),
            address,
            backlog,
        })
    }

    pub(crate) fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for the next connection request.
    pub(crate) async fn accept(&mut self) -> io::Result<ConnectRequest> {
        loop {
            let Some(cm) = &self.cm else {
                self.relisten().await;
                continue;
            };
            match cm.next_event().await? {
                // Migrate the id to its own event channel now, while the listener's channel still
                // exists.
                Event::Request(id, Some(greeting)) => match CmEndpoint::from_request(id) {
                    Ok(cm) => return Ok(ConnectRequest { cm, greeting }),
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept an RDMA connection request");
                    }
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

    /// Tries to bind again. A NIC that recovers from an error or is reconfigured removes its device
    /// and adds a new one.
    async fn relisten(&mut self) {
        sleep(RELISTEN_INTERVAL).await;
        // Make the library rescan devices and close the removed ones. Until then, Soft-RoCE cannot
        // add a new device.
        drop(OpenDevice::open_all());
        match Self::bind(self.devices.clone(), self.address, self.backlog) {
            Ok(listener) => {
                tracing::info!(address = %self.address, "listening on the RDMA device again");
                *self = listener;
            }
            Err(error) => {
                tracing::debug!(
                    %error,
                    address = %self.address,
                    "waiting for the RDMA device to return"
                );
            }
        }
    }
}

/// An incoming connection request. Dropping it rejects the request.
pub(crate) struct ConnectRequest {
    cm: CmEndpoint,
    greeting: Greeting,
}

/// Accepts the connection, authenticates the peer with the cluster key, and reads its `Setup`.
pub(crate) async fn handshake(
    local: &LocalEnd,
    devices: &Devices,
    request: ConnectRequest,
    key: &ClusterKey,
) -> Result<(Session, Setup, PendingConnection), ConnectError> {
    let ConnectRequest { cm, greeting } = request;
    cm.set_ack_timeout();
    let link = create_link(local, devices, cm, greeting.receives)?;
    link.cm
        .accept(GREETING, link.device.max_outstanding_reads)?;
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
    let offer = local.encryption_offer();
    let encrypts = match offer.negotiate(request.encryption) {
        Ok(encrypts) => encrypts,
        Err(error) => {
            write_setup(
                &mut pending,
                &local.plain_text_rejection(Provider::Verbs),
                &session.key,
            )
            .await?;
            return Err(error.into());
        }
    };
    let response = local.accept_message(Provider::Verbs, encrypts, private_data);
    write_setup(&mut pending, &response, &session.key).await?;
    let protection = session
        .into_protection(&mut pending.stream, offer, encrypts)
        .await?;
    pending.finish(request.private_data, protection)
}

/// Sends the acceptor's `Setup` response.
pub(crate) async fn write_setup(
    pending: &mut PendingConnection,
    setup: &Setup,
    key: &ClusterKey,
) -> Result<(), ConnectError> {
    let bytes = setup
        .encode(key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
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
