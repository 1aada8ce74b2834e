//! Connection setup over a Unix socket: the handshake, then three file descriptors in each
//! direction.

use super::control::{OwnControl, PeerControl};
use super::eventfd::{Doorbell, WakeEvent};
use super::peer::PeerMapping;
use super::{ShmLink, UnixStream};
use crate::handshake::Session;
use crate::local::LocalEnd;
use crate::setup::{Role, SETUP_BYTES, Setup, SetupKind};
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
const EXPORT_COUNT: usize = 3;
/// Capacity of the receive buffer, in descriptors. Larger than `EXPORT_COUNT`, so that excess
/// descriptors can be detected.
const EXPORTS_MAX: usize = 8;

/// Unvalidated file descriptors received from a peer.
pub(crate) struct ExportedFds(Vec<OwnedFd>);

/// A peer's exports, validated and mapped.
pub(super) struct PeerResources {
    pub(super) control: PeerControl,
    pub(super) pool: PeerMapping,
    pub(super) doorbell: Doorbell,
}

/// Binds a socket at `path`, replacing a stale one. Creates the parent directory, since `/run` is
/// empty after each boot.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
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
    let session = local_end.authenticate(&mut socket).await?;
    let (own_control, wake_event) = (OwnControl::create()?, WakeEvent::new()?);
    let offer = local_end.encryption_offer();
    let request = Setup {
        encryption: offer,
        ..local_end.setup_message(SetupKind::Request, Provider::Shm, private_data)
    };
    let request = request
        .encode(&session.key, Role::Initiator)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    send_exports(
        &socket,
        &request,
        &[
            own_control.file(),
            local_end.pool.mapping().file(),
            wake_event.file(),
        ],
    )
    .await?;
    let (response, exports) = receive_setup(&socket, &session.key, Role::Acceptor).await?;
    let protection = session
        .into_protection(&mut socket, offer, response.negotiate_encryption(offer)?)
        .await?;
    let peer = map_exports(&response, exports)?;
    let queue_pair = local_end.new_queue_pair(response.private_data, protection);
    Ok(ShmLink::start(
        queue_pair,
        own_control,
        wake_event,
        peer,
        socket,
    ))
}

pub(crate) async fn accept(
    local_end: &LocalEnd,
    mut socket: UnixStream,
    exports: ExportedFds,
    session: Session,
    request: Setup,
    private_data: Vec<u8>,
) -> Result<Arc<ShmLink>, ConnectError> {
    let offer = local_end.encryption_offer();
    let is_encrypted = match offer.negotiate(request.encryption) {
        Ok(is_encrypted) => is_encrypted,
        Err(error) => {
            write_reject(
                &socket,
                &local_end.plain_text_rejection(Provider::Shm),
                &session.key,
            )
            .await?;
            return Err(error.into());
        }
    };
    let peer = match map_exports(&request, exports) {
        Ok(peer) => peer,
        Err(error) => {
            write_reject(
                &socket,
                &local_end.setup_message(SetupKind::Reject, Provider::Shm, Vec::new()),
                &session.key,
            )
            .await?;
            return Err(error);
        }
    };
    let (own_control, wake_event) = (OwnControl::create()?, WakeEvent::new()?);
    let response = local_end.accept_message(Provider::Shm, is_encrypted, private_data);
    let response = response
        .encode(&session.key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    send_exports(
        &socket,
        &response,
        &[
            own_control.file(),
            local_end.pool.mapping().file(),
            wake_event.file(),
        ],
    )
    .await?;
    let protection = session
        .into_protection(&mut socket, offer, is_encrypted)
        .await?;
    let queue_pair = local_end.new_queue_pair(request.private_data, protection);
    Ok(ShmLink::start(
        queue_pair,
        own_control,
        wake_event,
        peer,
        socket,
    ))
}

pub(crate) async fn read_request(
    socket: &UnixStream,
    key: &ClusterKey,
) -> Result<(Setup, ExportedFds), ConnectError> {
    receive_setup(socket, key, Role::Initiator).await
}

pub(crate) async fn write_reject(
    socket: &UnixStream,
    setup: &Setup,
    key: &ClusterKey,
) -> Result<(), ConnectError> {
    let bytes = setup
        .encode(key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    Ok(send_exports(socket, &bytes, &[]).await?)
}

fn map_exports(setup: &Setup, exports: ExportedFds) -> Result<PeerResources, ConnectError> {
    let Ok([control, pool, wake_event]) = <[OwnedFd; EXPORT_COUNT]>::try_from(exports.0) else {
        return Err(ConnectError::Setup("expected three file descriptors"));
    };
    let pool_bytes =
        usize::try_from(setup.pool_bytes).map_err(|_| ConnectError::Setup("pool too large"))?;
    Ok(PeerResources {
        control: PeerControl::map(control.as_fd())?,
        pool: PeerMapping::map(pool.as_fd(), pool_bytes)?,
        doorbell: Doorbell::new(wake_event),
    })
}

/// Sends a setup message with the descriptors attached to its first byte. A new socket always takes
/// the whole message at once.
async fn send_exports(
    socket: &UnixStream,
    bytes: &[u8; SETUP_BYTES],
    exports: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let sent_bytes = socket
        .async_io(Interest::WRITABLE, || {
            let mut cmsg_buffer =
                [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(EXPORT_COUNT))];
            let mut control = SendAncillaryBuffer::new(&mut cmsg_buffer);
            if !exports.is_empty() && !control.push(SendAncillaryMessage::ScmRights(exports)) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            Ok(sendmsg(
                socket,
                &[IoSlice::new(bytes)],
                &mut control,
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

async fn receive_setup(
    socket: &UnixStream,
    key: &ClusterKey,
    role: Role,
) -> Result<(Setup, ExportedFds), ConnectError> {
    let mut bytes = [0; SETUP_BYTES];
    let mut exports = Vec::new();
    let mut filled_bytes = 0;
    while let Some(rest) = bytes
        .get_mut(filled_bytes..)
        .filter(|rest| !rest.is_empty())
    {
        let received_bytes = socket
            .async_io(Interest::READABLE, || {
                let mut cmsg_buffer =
                    [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(EXPORTS_MAX))];
                let mut control = RecvAncillaryBuffer::new(&mut cmsg_buffer);
                let result = recvmsg(
                    socket,
                    &mut [IoSliceMut::new(rest)],
                    &mut control,
                    RecvFlags::CMSG_CLOEXEC,
                )?;
                for message in control.drain() {
                    if let RecvAncillaryMessage::ScmRights(files) = message {
                        exports.extend(files);
                    }
                }
                Ok(result.bytes)
            })
            .await?;
        if received_bytes == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        filled_bytes += received_bytes;
        if exports.len() > EXPORT_COUNT {
            return Err(ConnectError::Setup("too many file descriptors"));
        }
    }
    let setup =
        Setup::decode(&bytes, key, role).ok_or(ConnectError::Setup("malformed setup message"))?;
    Ok((setup, ExportedFds(exports)))
}
