//! Sets up an RDMA connection, which the code calls a link, in three steps:
//!
//! 1. The connection manager (CM) connects a queue pair. Each end announces its initial
//!    flow-control credits in a `Greeting`.
//! 2. The two ends authenticate each other with the cluster key, over the new queue pair.
//! 3. They exchange `SetupMessage`s, which negotiate encryption and carry the application's
//!    private data.

use super::cm::{CmEndpoint, CmEvent};
use super::context::{Context, OpenDevice};
use super::device::DeviceSet;
use super::link::{DATA_RECEIVE_COUNT, VerbsLink};
use super::message::Greeting;
use super::queue_pair::{COMPLETIONS_MAX, DeviceQueuePair};
use super::stream::MessageStream;
use crate::handshake::{Session, accept_session};
use crate::local::LocalEnd;
use crate::port::{IWARP_UNSUPPORTED, is_iwarp};
use crate::setup::{Role, SETUP_BYTES, SetupKind, SetupMessage};
use crate::wire::ConnectionEncryption;
use crate::{ClusterKey, ConnectError, ConnectionError, OperationError, Provider};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

/// Interval between a listener's attempts to bind again after its device was removed.
const REBIND_INTERVAL: Duration = Duration::from_secs(1);
const LOCAL_GREETING: Greeting = Greeting {
    initial_credits: DATA_RECEIVE_COUNT as u16,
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

    /// Completes the setup. Call this after the peer's `SetupMessage` has arrived.
    fn into_established_link(
        mut self,
        peer_private_data: Vec<u8>,
        encryption_state: ConnectionEncryption,
    ) -> Result<Arc<VerbsLink>, ConnectError> {
        let link = self.link.take().ok_or(ConnectError::Timeout)?;
        link.preallocate_windows();
        // These two values are set only here, so `set` cannot fail.
        let _ = (
            link.pair.peer_private_data.set(peer_private_data),
            link.pair.encryption_state.set(encryption_state),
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

/// Fails for an iWARP device. `None` stands for all devices, as a wildcard address does.
fn reject_iwarp(device_context: Option<Context>) -> io::Result<()> {
    if is_iwarp(Path::new("/"), device_context.map(Context::name).as_deref()) {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            IWARP_UNSUPPORTED,
        ));
    }
    Ok(())
}

/// Creates the link and its queue pair for the connection manager id in `cm_endpoint`, and posts
/// the link's receives.
fn create_link(
    local_end: &LocalEnd,
    devices: &DeviceSet,
    cm_endpoint: CmEndpoint,
    initial_credits: u16,
) -> Result<Arc<VerbsLink>, ConnectError> {
    let device_context = cm_endpoint
        .id
        .context()
        .ok_or(io::Error::from(io::ErrorKind::HostUnreachable))?;
    reject_iwarp(Some(device_context))?;
    let device = devices.get_or_open(device_context)?;
    let cq_reservation = device.reserve_cq_entries(COMPLETIONS_MAX)?;
    let message_slots = device.allocate_message_slots()?;
    let device_qp = DeviceQueuePair::create(&device, &cm_endpoint.id, &cq_reservation)?;
    let mut queue_pair = local_end.new_unconnected_queue_pair();
    queue_pair.pool = device.numa_local_pool();
    let link = VerbsLink::new(
        queue_pair,
        &device,
        cm_endpoint,
        cq_reservation,
        device_qp,
        message_slots,
        u32::from(initial_credits),
    );
    link.post_all_receives()?;
    Ok(link)
}

pub(crate) async fn connect(
    local_end: &LocalEnd,
    devices: &DeviceSet,
    peer_address: SocketAddr,
    private_data: Vec<u8>,
) -> Result<Arc<VerbsLink>, ConnectError> {
    let cm_endpoint = CmEndpoint::create()?;
    cm_endpoint
        .resolve_address_and_route(peer_address, local_end.config.tunables.traffic_class)
        .await?;
    let link = create_link(local_end, devices, cm_endpoint, 0)?;
    link.cm_endpoint
        .connect(LOCAL_GREETING, link.device.max_outstanding_reads)?;
    let peer_greeting = match link.cm_endpoint.next_event().await? {
        CmEvent::Established(greeting) => greeting.ok_or(ConnectError::Setup(
            "the peer accepted the RDMA connection, but its reply is malformed or has an unsupported version; check that the peer is a tenfour server",
        ))?,
        CmEvent::Rejected(error) => return Err(error.into()),
        _ => {
            return Err(ConnectError::Setup(
                "unexpected RDMA connection manager event while connecting",
            ));
        }
    };
    link.add_credits(peer_greeting.initial_credits);
    link.start();
    let mut pending_connection = PendingConnection::new(link);
    let authenticated_session = local_end
        .authenticate_as_initiator(&mut pending_connection.stream)
        .await?;
    let encryption_offer = local_end.payload_encryption_offer();
    let setup_request = SetupMessage {
        encryption: encryption_offer,
        ..local_end.build_setup_message(SetupKind::Request, Provider::Verbs, private_data)
    };
    let setup_request_bytes = setup_request
        .encode(&authenticated_session.key, Role::Initiator)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    pending_connection
        .stream
        .write_all(&setup_request_bytes)
        .await?;
    let setup_response = read_setup_message(
        &mut pending_connection,
        &authenticated_session.key,
        Role::Acceptor,
    )
    .await?;
    let encryption_state = authenticated_session
        .into_encryption_state(
            &mut pending_connection.stream,
            encryption_offer,
            setup_response.check_response(encryption_offer)?,
        )
        .await?;
    pending_connection.into_established_link(setup_response.private_data, encryption_state)
}

/// Listens for RDMA connections until dropped.
pub(crate) struct VerbsListener {
    devices: Arc<DeviceSet>,
    /// Set to `None` when the RDMA device is removed, until `try_rebind` succeeds.
    cm_endpoint: Option<CmEndpoint>,
    address: SocketAddr,
    backlog: usize,
}

impl VerbsListener {
    /// Starts listening on `bind_address`. First registers the buffer pool with the RDMA device
    /// that owns that address, so that no peer has to wait for the registration.
    pub(crate) fn bind(
        devices: Arc<DeviceSet>,
        bind_address: SocketAddr,
        backlog: usize,
    ) -> io::Result<Self> {
        let cm_endpoint = CmEndpoint::create()?;
        cm_endpoint.bind(bind_address)?;
        reject_iwarp(cm_endpoint.id.context())?;
        if let Some(context) = cm_endpoint.id.context() {
            devices.get_or_open(context)?;
        }
        cm_endpoint.set_ack_timeout();
        cm_endpoint.listen(backlog)?;
        let local_address = SocketAddr::new(bind_address.ip(), cm_endpoint.local_port());
        Ok(Self {
            devices,
            cm_endpoint: Some(cm_endpoint),
            address: local_address,
            backlog,
        })
    }

    pub(crate) fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for the next connection request.
    pub(crate) async fn accept(&mut self) -> io::Result<ConnectRequest> {
        loop {
            let Some(cm_endpoint) = &self.cm_endpoint else {
                self.try_rebind().await;
                continue;
            };
            match cm_endpoint.next_event().await? {
                // The request arrives with a new connection manager id that shares the listener's
                // event channel. Give the id its own channel now, while the listener's channel
                // still exists.
                CmEvent::ConnectRequest(cm_id, Some(peer_greeting)) => {
                    match CmEndpoint::from_request(cm_id) {
                        Ok(cm_endpoint) => {
                            return Ok(ConnectRequest {
                                cm_endpoint,
                                peer_greeting,
                            });
                        }
                        Err(error) => {
                            tracing::warn!(%error, "failed to accept an RDMA connection request");
                        }
                    }
                }
                CmEvent::ConnectRequest(cm_id, None) => cm_id.reject(),
                CmEvent::DeviceRemoved => {
                    tracing::warn!(address = %self.address, "the listener's RDMA device was removed; will listen again when the device returns");
                    if let Some(context) = cm_endpoint.id.context() {
                        self.devices.remove(context);
                    }
                    self.cm_endpoint = None;
                }
                _ => {}
            }
        }
    }

    /// Waits `REBIND_INTERVAL`, then makes one attempt to listen again. Called after the RDMA
    /// device was removed.
    ///
    /// A removal is often temporary. When a NIC recovers from an error or is reconfigured, its
    /// driver removes the device and adds a new one.
    async fn try_rebind(&mut self) {
        sleep(REBIND_INTERVAL).await;
        // Make librdmacm rescan the devices and close the removed ones. Soft-RoCE cannot add a new
        // device until the removed one is closed.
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
                    "failed to listen again after the RDMA device was removed; will retry"
                );
            }
        }
    }
}

/// An incoming connection request. Dropping it rejects the request.
pub(crate) struct ConnectRequest {
    cm_endpoint: CmEndpoint,
    peer_greeting: Greeting,
}

/// Accepts the RDMA connection, authenticates the peer with the cluster key, and reads its setup
/// request. The application then accepts or rejects that request.
pub(crate) async fn accept_and_authenticate(
    local_end: &LocalEnd,
    devices: &DeviceSet,
    connect_request: ConnectRequest,
    cluster_key: &ClusterKey,
) -> Result<(Session, SetupMessage, PendingConnection), ConnectError> {
    let ConnectRequest {
        cm_endpoint,
        peer_greeting,
    } = connect_request;
    cm_endpoint.set_ack_timeout();
    let link = create_link(
        local_end,
        devices,
        cm_endpoint,
        peer_greeting.initial_credits,
    )?;
    link.cm_endpoint
        .accept(LOCAL_GREETING, link.device.max_outstanding_reads)?;
    match link.cm_endpoint.next_event().await? {
        CmEvent::Established(_) => {}
        CmEvent::Rejected(error) => return Err(error.into()),
        _ => {
            return Err(ConnectError::Setup(
                "unexpected RDMA connection manager event while accepting a connection",
            ));
        }
    }
    link.start();
    let mut pending_connection = PendingConnection::new(link);
    let authenticated_session =
        accept_session(&mut pending_connection.stream, cluster_key, b"fabric").await?;
    let setup_request = read_setup_message(
        &mut pending_connection,
        &authenticated_session.key,
        Role::Initiator,
    )
    .await?;
    Ok((authenticated_session, setup_request, pending_connection))
}

pub(crate) async fn accept_setup_request(
    local_end: &LocalEnd,
    mut pending_connection: PendingConnection,
    authenticated_session: Session,
    setup_request: SetupMessage,
    private_data: Vec<u8>,
) -> Result<Arc<VerbsLink>, ConnectError> {
    let encryption_offer = local_end.payload_encryption_offer();
    let is_encrypted = match encryption_offer.negotiate(setup_request.encryption) {
        Ok(is_encrypted) => is_encrypted,
        Err(error) => {
            write_setup_response(
                &mut pending_connection,
                &local_end.build_encryption_required_message(Provider::Verbs),
                &authenticated_session.key,
            )
            .await?;
            return Err(error.into());
        }
    };
    let setup_response =
        local_end.build_accept_message(Provider::Verbs, is_encrypted, private_data);
    write_setup_response(
        &mut pending_connection,
        &setup_response,
        &authenticated_session.key,
    )
    .await?;
    let encryption_state = authenticated_session
        .into_encryption_state(
            &mut pending_connection.stream,
            encryption_offer,
            is_encrypted,
        )
        .await?;
    pending_connection.into_established_link(setup_request.private_data, encryption_state)
}

/// Sends the acceptor's `SetupMessage` response.
pub(crate) async fn write_setup_response(
    pending_connection: &mut PendingConnection,
    setup_response: &SetupMessage,
    session_key: &ClusterKey,
) -> Result<(), ConnectError> {
    let bytes = setup_response
        .encode(session_key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    Ok(pending_connection.stream.write_all(&bytes).await?)
}

async fn read_setup_message(
    pending_connection: &mut PendingConnection,
    session_key: &ClusterKey,
    peer_role: Role,
) -> Result<SetupMessage, ConnectError> {
    let mut bytes = [0; SETUP_BYTES];
    pending_connection.stream.read_exact(&mut bytes).await?;
    SetupMessage::decode(&bytes, session_key, peer_role).ok_or(ConnectError::Setup(
        "the peer sent a malformed RDMA setup message",
    ))
}
