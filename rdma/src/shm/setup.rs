//! Setup of a shared-memory connection, over a Unix socket. After the authentication handshake,
//! each end sends the other three file descriptors: its control block (the connection's shared
//! state), its memory pool, and the eventfd that wakes it.

use super::control::{LocalControlBlock, PeerControlBlock};
use super::eventfd::{Doorbell, WakeEvent};
use super::peer::PeerMapping;
use super::{ShmLink, UnixStream};
use crate::handshake::Session;
use crate::local::LocalEnd;
use crate::setup::{Role, SETUP_BYTES, SetupKind, SetupMessage};
use crate::{ClusterKey, ConnectError, Provider};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use tokio::io::Interest;
use tokio::net::UnixListener;

/// Number of file descriptors that each end sends: control block, pool and eventfd.
const SETUP_FD_COUNT: usize = 3;
/// Number of file descriptors that the ancillary data buffer of `recvmsg` can hold. It exceeds
/// `SETUP_FD_COUNT`, so that a peer that sends too many is detected.
const RECEIVED_FDS_MAX: usize = 8;

/// Unvalidated file descriptors received from a peer.
pub(crate) struct SetupFds(Vec<OwnedFd>);

/// The peer's control block, pool and eventfd, after its memfds have been validated and mapped.
pub(super) struct PeerResources {
    pub(super) control: PeerControlBlock,
    pub(super) pool: PeerMapping,
    pub(super) doorbell: Doorbell,
}

/// Binds a socket at `path`, replacing any socket file that nobody is listening on. Creates the
/// parent directory, since `/run` is empty after each boot.
pub(crate) fn bind_socket(path: &Path) -> io::Result<UnixListener> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    if std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) {
        match std::os::unix::net::UnixStream::connect(path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path)?;
            }
            _ => return Err(io::ErrorKind::AddrInUse.into()),
        }
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

pub(crate) async fn connect(
    local_end: &LocalEnd,
    path: &Path,
    private_data: Vec<u8>,
) -> Result<Arc<ShmLink>, ConnectError> {
    let mut socket = UnixStream::connect(path).await?;
    let session = local_end.authenticate_as_initiator(&mut socket).await?;
    let own_control = LocalControlBlock::create()?;
    let wake_event = WakeEvent::new()?;
    let encryption_offer = local_end.payload_encryption_offer();
    let request = SetupMessage {
        encryption: encryption_offer,
        ..local_end.build_setup_message(SetupKind::Request, Provider::Shm, private_data)
    };
    let request_bytes = request
        .encode(&session.key, Role::Initiator)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    send_with_fds(
        &socket,
        &request_bytes,
        &[
            own_control.file(),
            local_end.pool.mapping().file(),
            wake_event.file(),
        ],
    )
    .await?;
    let (response, setup_fds) =
        receive_setup_message(&socket, &session.key, Role::Acceptor).await?;
    let encryption_state = session
        .into_encryption_state(
            &mut socket,
            encryption_offer,
            response.check_response(encryption_offer)?,
        )
        .await?;
    let peer_resources = map_peer_resources(&response, setup_fds)?;
    let queue_pair = local_end.new_connected_queue_pair(response.private_data, encryption_state);
    Ok(ShmLink::start(
        queue_pair,
        own_control,
        wake_event,
        peer_resources,
        socket,
        Role::Initiator,
    ))
}

pub(crate) async fn accept(
    local_end: &LocalEnd,
    mut socket: UnixStream,
    setup_fds: SetupFds,
    session: Session,
    request: SetupMessage,
    private_data: Vec<u8>,
) -> Result<Arc<ShmLink>, ConnectError> {
    let encryption_offer = local_end.payload_encryption_offer();
    let is_encrypted = match encryption_offer.negotiate(request.encryption) {
        Ok(is_encrypted) => is_encrypted,
        Err(error) => {
            send_rejection(
                &socket,
                &local_end.build_encryption_required_message(Provider::Shm),
                &session.key,
            )
            .await?;
            return Err(error.into());
        }
    };
    let peer_resources = match map_peer_resources(&request, setup_fds) {
        Ok(peer_resources) => peer_resources,
        Err(error) => {
            send_rejection(
                &socket,
                &local_end.build_setup_message(SetupKind::Reject, Provider::Shm, Vec::new()),
                &session.key,
            )
            .await?;
            return Err(error);
        }
    };
    let own_control = LocalControlBlock::create()?;
    let wake_event = WakeEvent::new()?;
    let response = local_end.build_accept_message(Provider::Shm, is_encrypted, private_data);
    let response_bytes = response
        .encode(&session.key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    send_with_fds(
        &socket,
        &response_bytes,
        &[
            own_control.file(),
            local_end.pool.mapping().file(),
            wake_event.file(),
        ],
    )
    .await?;
    let encryption_state = session
        .into_encryption_state(&mut socket, encryption_offer, is_encrypted)
        .await?;
    let queue_pair = local_end.new_connected_queue_pair(request.private_data, encryption_state);
    Ok(ShmLink::start(
        queue_pair,
        own_control,
        wake_event,
        peer_resources,
        socket,
        Role::Acceptor,
    ))
}

pub(crate) async fn receive_request(
    socket: &UnixStream,
    session_key: &ClusterKey,
) -> Result<(SetupMessage, SetupFds), ConnectError> {
    receive_setup_message(socket, session_key, Role::Initiator).await
}

pub(crate) async fn send_rejection(
    socket: &UnixStream,
    rejection: &SetupMessage,
    session_key: &ClusterKey,
) -> Result<(), ConnectError> {
    let bytes = rejection
        .encode(session_key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    Ok(send_with_fds(socket, &bytes, &[]).await?)
}

fn map_peer_resources(
    peer_message: &SetupMessage,
    setup_fds: SetupFds,
) -> Result<PeerResources, ConnectError> {
    let Ok([control_fd, pool_fd, event_fd]) = <[OwnedFd; SETUP_FD_COUNT]>::try_from(setup_fds.0)
    else {
        return Err(ConnectError::Setup(
            "the shm setup message must carry three file descriptors (control block, pool and eventfd)",
        ));
    };
    let pool_bytes = usize::try_from(peer_message.pool_bytes)
        .map_err(|_| ConnectError::Setup("the peer's pool is too large to map"))?;
    Ok(PeerResources {
        control: PeerControlBlock::map(control_fd.as_fd())?,
        pool: PeerMapping::map(pool_fd.as_fd(), pool_bytes)?,
        doorbell: Doorbell::new(event_fd),
    })
}

/// Sends a short message with the file descriptors attached to its first byte. The kernel never
/// splits a message this short, so a partial send is treated as an error.
pub(super) async fn send_with_fds(
    socket: &UnixStream,
    bytes: &[u8],
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let sent_bytes = socket
        .async_io(Interest::WRITABLE, || {
            let mut cmsg_buffer =
                [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SETUP_FD_COUNT))];
            let mut ancillary_data = SendAncillaryBuffer::new(&mut cmsg_buffer);
            if !fds.is_empty() && !ancillary_data.push(SendAncillaryMessage::ScmRights(fds)) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            Ok(sendmsg(
                socket,
                &[IoSlice::new(bytes)],
                &mut ancillary_data,
                SendFlags::NOSIGNAL,
            )?)
        })
        .await?;
    if sent_bytes == bytes.len() {
        Ok(())
    } else {
        Err(io::ErrorKind::WriteZero.into())
    }
}

async fn receive_setup_message(
    socket: &UnixStream,
    session_key: &ClusterKey,
    sender_role: Role,
) -> Result<(SetupMessage, SetupFds), ConnectError> {
    let mut bytes = [0; SETUP_BYTES];
    let mut received_fds = Vec::new();
    let mut total_received_bytes = 0;
    while let Some(unfilled_bytes) = bytes
        .get_mut(total_received_bytes..)
        .filter(|rest| !rest.is_empty())
    {
        let received_bytes = socket
            .async_io(Interest::READABLE, || {
                let mut cmsg_buffer =
                    [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(RECEIVED_FDS_MAX))];
                let mut ancillary_data = RecvAncillaryBuffer::new(&mut cmsg_buffer);
                let result = recvmsg(
                    socket,
                    &mut [IoSliceMut::new(unfilled_bytes)],
                    &mut ancillary_data,
                    RecvFlags::CMSG_CLOEXEC,
                )?;
                for message in ancillary_data.drain() {
                    if let RecvAncillaryMessage::ScmRights(fds) = message {
                        received_fds.extend(fds);
                    }
                }
                Ok(result.bytes)
            })
            .await?;
        if received_bytes == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        total_received_bytes += received_bytes;
        if received_fds.len() > SETUP_FD_COUNT {
            return Err(ConnectError::Setup(
                "too many file descriptors were attached to the shm setup message",
            ));
        }
    }
    let setup_message = SetupMessage::decode(&bytes, session_key, sender_role)
        .ok_or(ConnectError::Setup("malformed setup message"))?;
    Ok((setup_message, SetupFds(received_fds)))
}
