//! Presents a new RDMA connection's messages as a byte stream. Used only for authentication and
//! connection setup.

use super::link::VerbsLink;
use crate::ConnectionError;
use crate::config::MESSAGE_BYTES_MAX;
use crate::engine::receive_queue::Received;
use crate::engine::send_queue::{CompletionSender, Operation};
use bytes::{Buf, Bytes};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

type ReceiveFuture = Pin<Box<dyn Future<Output = Result<Received, ConnectionError>> + Send>>;

pub(super) struct MessageStream {
    link: Arc<VerbsLink>,
    /// The unread part of the last message.
    unread_bytes: Bytes,
    pending_receive: Option<ReceiveFuture>,
}

impl MessageStream {
    pub(super) fn new(link: Arc<VerbsLink>) -> Self {
        Self {
            link,
            unread_bytes: Bytes::new(),
            pending_receive: None,
        }
    }
}

impl AsyncRead for MessageStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread_bytes.is_empty() {
            let link = self.link.clone();
            let pending_receive = self.pending_receive.get_or_insert_with(|| {
                Box::pin(async move { link.pair.receive_queue.receive().await })
            });
            let received = ready!(pending_receive.as_mut().poll(context));
            self.pending_receive = None;
            match received {
                Ok(Received::Message(message)) => self.unread_bytes = message,
                Ok(Received::Immediate { .. }) => {
                    return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
                }
                // Report a closed connection as end of stream.
                Err(_) => return Poll::Ready(Ok(())),
            }
        }
        let len = self.unread_bytes.len().min(buf.remaining());
        buf.put_slice(self.unread_bytes.get(..len).unwrap_or_default());
        self.unread_bytes.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MessageStream {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let bytes = bytes.get(..MESSAGE_BYTES_MAX).unwrap_or(bytes);
        let to_broken_pipe = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        // Setup takes only a few messages, so it never fills the send queue.
        if !self
            .link
            .pair
            .send_queue
            .try_reserve(1)
            .map_err(to_broken_pipe)?
        {
            return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        let (completion_tx, _) = oneshot::channel();
        let message = Bytes::copy_from_slice(bytes);
        self.link
            .post(
                [(
                    Operation::Send { message },
                    CompletionSender::WithoutBuffer(completion_tx),
                )]
                .into_iter(),
            )
            .map_err(to_broken_pipe)?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
