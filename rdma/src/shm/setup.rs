//! Connection setup over a Unix socket: the handshake, then three file descriptors in each
//! direction.

use super::control::{OwnControl, PeerControl};
use super::eventfd::{Doorbell, WakeEvent};
use super::peer::PeerMapping;
use super::{ShmLink, UnixStream};
use crate::handshake::Session;
use crate::local::LocalEnd;
use crate::setup::{Kind, Role, SETUP_BYTES, Setup};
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
const EXPORTS: usize = 3;
/// Capacity of the receive buffer, in descriptors. Larger than `EXPORT_COUNT`, so that excess
/// descriptors can be detected.
const EXPORTS_MAX: usize = 8;

/// Unvalidated file descriptors received from a peer.
pub(crate) struct Exports(Vec<OwnedFd>);

/// A peer's exports, validated and mapped.
pub(super) struct Peer {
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
    local: &LocalEnd,
    path: &Path,
    private_data: Vec<u8>,
) -> Result<Arc<ShmLink>, ConnectError> {
    let mut socket = UnixStream::connect(path).await?;
    let session = local.authenticate(&mut socket).await?;
    let (own, wake_event) = (OwnControl::create()?, WakeEvent::new()?);
    let offer = local.offer();
    let request = Setup {
        encryption: offer,
        ..local.setup(Kind::Request, Provider::Shm, private_data)
    };
    let request = request
        .encode(&session.key, Role::Initiator)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    send_exports(
        &socket,
        &request,
        &[own.file(), local.pool.mapping().file(), wake_event.file()],
    )
    .await?;
    let (response, exports) = receive(&socket, &session.key, Role::Acceptor).await?;
    let protection = session
        .protection(&mut socket, offer, response.encrypts(offer)?)
        .await?;
    let peer = map_exports(&response, exports)?;
    let queue_pair = local.queue_pair(response.private_data, protection);
    Ok(ShmLink::start(queue_pair, own, wake_event, peer, socket))
}

pub(crate) async fn accept(
    local: &LocalEnd,
    mut socket: UnixStream,
    exports: Exports,
    session: Session,
    request: Setup,
    private_data: Vec<u8>,
) -> Result<Arc<ShmLink>, ConnectError> {
    let offer = local.offer();
    let encrypts = match offer.negotiate(request.encryption) {
        Ok(encrypts) => encrypts,
        Err(rejected) => {
            write_reject(
                &socket,
                &local.reject_plain_text(Provider::Shm),
                &session.key,
            )
            .await?;
            return Err(rejected.into());
        }
    };
    let peer = match map_exports(&request, exports) {
        Ok(peer) => peer,
        Err(error) => {
            write_reject(
                &socket,
                &local.setup(Kind::Reject, Provider::Shm, Vec::new()),
                &session.key,
            )
            .await?;
            return Err(error);
        }
    };
    let (own, wake_event) = (OwnControl::create()?, WakeEvent::new()?);
    let response = local.accept(Provider::Shm, encrypts, private_data);
    let response = response
        .encode(&session.key, Role::Acceptor)
        .ok_or(ConnectError::PrivateDataTooLong)?;
    send_exports(
        &socket,
        &response,
        &[own.file(), local.pool.mapping().file(), wake_event.file()],
    )
    .await?;
    let protection = session.protection(&mut socket, offer, encrypts).await?;
    let queue_pair = local.queue_pair(request.private_data, protection);
    Ok(ShmLink::start(queue_pair, own, wake_event, peer, socket))
}

pub(crate) async fn read_request(
    socket: &UnixStream,
    key: &ClusterKey,
) -> Result<(Setup, Exports), ConnectError> {
    receive(socket, key, Role::Initiator).await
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

fn map_exports(setup: &Setup, exports: Exports) -> Result<Peer, ConnectError> {
    let Ok([control, pool, wake_event]) = <[OwnedFd; EXPORTS]>::try_from(exports.0) else {
        return Err(ConnectError::Setup("expected three file descriptors"));
    };
    let pool_bytes =
        usize::try_from(setup.pool_bytes).map_err(|_| ConnectError::Setup("pool too large"))?;
    Ok(Peer {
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
    let sent = socket
        .async_io(Interest::WRITABLE, || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(EXPORTS))];
            let mut control = SendAncillaryBuffer::new(&mut space);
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
    if sent == bytes.len() {
        Ok(())
    } else {
        Err(io::ErrorKind::WriteZero.into())
    }
}

async fn receive(
    socket: &UnixStream,
    key: &ClusterKey,
    role: Role,
) -> Result<(Setup, Exports), ConnectError> {
    let mut bytes = [0; SETUP_BYTES];
    let mut exports = Vec::new();
    let mut filled = 0;
    while let Some(rest) = bytes.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        let received = socket
            .async_io(Interest::READABLE, || {
                let mut space =
                    [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(EXPORTS_MAX))];
                let mut control = RecvAncillaryBuffer::new(&mut space);
                let received = recvmsg(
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
                Ok(received.bytes)
            })
            .await?;
        if received == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        filled += received;
        if exports.len() > EXPORTS {
            return Err(ConnectError::Setup("too many file descriptors"));
        }
    }
    let setup =
        Setup::decode(&bytes, key, role).ok_or(ConnectError::Setup("malformed setup message"))?;
    Ok((setup, Exports(exports)))
}
