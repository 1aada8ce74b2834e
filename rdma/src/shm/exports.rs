//! Passes an [`Export`] (an immutable shared-memory buffer) to the peer. The sender passes the
//! export's memfd over the connection's Unix socket, together with a random 8-byte token. A later
//! SEND operation refers to the export by that token. The memfd always arrives before the SEND.

use super::ShmLink;
use super::peer::PeerMapping;
use super::setup::send_with_fds;
use crate::Export;
use bytes::Bytes;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;

/// Maximum number of received exports that have not been mapped yet. Beyond this limit, the oldest
/// export is dropped and its memfd is closed.
const UNMAPPED_EXPORTS_MAX: usize = 64;

impl ShmLink {
    pub(crate) async fn send_export(&self, export: &Export) -> io::Result<u64> {
        let token: u64 = rand::random();
        send_with_fds(&self.socket, &token.to_le_bytes(), &[export.file()]).await?;
        Ok(token)
    }

    /// Reads one token and its memfd from the socket without waiting. If this end initiated the
    /// connection, it stores both in `received_exports`. Otherwise it discards them. Returns the
    /// number of bytes read, which is 0 if the peer has closed the socket.
    pub(super) fn receive_export(&self) -> io::Result<usize> {
        let mut token_bytes = [0; size_of::<u64>()];
        let mut cmsg_buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary_data = RecvAncillaryBuffer::new(&mut cmsg_buffer);
        // Lock before reading. Otherwise `map_export` could miss a file descriptor that has left
        // the socket but is not yet in `received_exports`.
        let mut received_exports = self.received_exports.lock();
        let result = recvmsg(
            &self.socket,
            &mut [IoSliceMut::new(&mut token_bytes)],
            &mut ancillary_data,
            RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT,
        )?;
        if let Some(exports) = &mut *received_exports
            && let Some(RecvAncillaryMessage::ScmRights(mut fds)) = ancillary_data.drain().next()
            && let Some(memfd) = fds.next()
        {
            if exports.len() == UNMAPPED_EXPORTS_MAX {
                exports.pop_front();
            }
            exports.push_back((u64::from_le_bytes(token_bytes), memfd));
        }
        Ok(result.bytes)
    }

    pub(crate) async fn map_export(&self, token: u64, bytes: usize) -> io::Result<Bytes> {
        for _ in 0..UNMAPPED_EXPORTS_MAX {
            if !matches!(self.receive_export(), Ok(1..)) {
                break;
            }
        }
        let token_and_memfd = self.received_exports.lock().as_mut().and_then(|exports| {
            let index = exports
                .iter()
                .position(|(received_token, _)| *received_token == token)?;
            exports.remove(index)
        });
        let (_, memfd) = token_and_memfd.ok_or_else(|| {
            io::Error::other(
                "did not receive the shared memory file descriptor from the peer; check the limit on open files",
            )
        })?;
        let mapping = PeerMapping::map(memfd.as_fd(), bytes)?;
        Ok(tokio::task::spawn_blocking(move || mapping.into_immutable_bytes()).await?)
    }
}
