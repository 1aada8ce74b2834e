//! A socket that detects a stalled client, meaning one that has stopped reading. A stalled client
//! is disconnected if new connections are waiting at the connection limit. Otherwise it may pause
//! for a long time, as training jobs do while they checkpoint.
//!
//! Only time spent blocked on writes counts toward a stall.
//!
//! [`SocketControl`] does what the HTTP library offers no way to do.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tenfour_ops::pace::ShortageSignal;
use tenfour_types::Scaled;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_rustls::rustls::ServerConnection;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// A client counts as stalled once writes to it have blocked for this long in total. The total is
/// reset each time the client accepts `STALL_RESET_BYTES`. No client is disconnected sooner, even
/// if other connections are waiting.
///
/// The window is long because progress is visible only in large steps. The kernel unblocks a writer
/// only after a sizeable part of the send buffer has drained.
const STALL_WINDOW: Duration = Duration::from_secs(20);
/// Number of bytes that a client must accept to restart the stall window.
const STALL_RESET_BYTES: usize = 640 << 10;
/// When no other connection is waiting, a stalled client is disconnected only after writes have
/// blocked for this long.
const STALL_DURATION_MAX: Duration = Duration::from_secs(3600);
/// Once a client is stalled, its socket checks this many times per `STALL_WINDOW` whether other
/// connections are waiting.
const SHORTAGE_CHECKS_PER_WINDOW: u32 = 20;

/// How long [`linger`] reads and discards the rest of a request after the response has been sent.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// A client connection, with or without TLS.
pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Returns the TLS session, if the connection has one.
pub fn tls_session(stream: &Stream) -> Option<&ServerConnection> {
    match stream {
        Either::Left(_) => None,
        Either::Right(stream) => Some(stream.get_ref().1),
    }
}

const CONTINUE_RESPONSE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// An unread body has ended when nothing arrives for this long.
const UNREAD_BODY_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The body of a rejected request. If the response came first, a proxy would close the connection
/// to a client that is still sending, and the client would not see the error.
struct UnreadBody {
    remaining_bytes: u64,
    deadline: Instant,
    pause_timer: Pin<Box<Sleep>>,
}

impl UnreadBody {
    fn new(remaining_bytes: u64) -> Self {
        Self {
            remaining_bytes,
            deadline: Instant::now() + LINGER_TIMEOUT.scaled(),
            pause_timer: Box::pin(tokio::time::sleep(UNREAD_BODY_PAUSE_MAX)),
        }
    }

    /// Reads until the body has ended, or for at most `LINGER_TIMEOUT`.
    fn poll_discard(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<()>> {
        let mut storage = [0; 16 << 10];
        while self.remaining_bytes > 0 && Instant::now() < self.deadline {
            let mut buffer = ReadBuf::new(&mut storage);
            if Pin::new(&mut *stream)
                .poll_read(context, &mut buffer)?
                .is_pending()
            {
                return self.pause_timer.as_mut().poll(context).map(Ok);
            }
            self.remaining_bytes = match buffer.filled().len() {
                0 => 0,
                length => self.remaining_bytes.saturating_sub(length as u64),
            };
            let pause_end = Instant::now() + UNREAD_BODY_PAUSE_MAX;
            self.pause_timer.as_mut().reset(pause_end);
        }
        Poll::Ready(Ok(()))
    }
}

/// Controls a [`Socket`] that the HTTP library owns.
#[derive(Default)]
pub struct SocketControl {
    is_write_blocked: AtomicBool,
    owes_continue: AtomicBool,
    /// The size of the body that the owed `100 Continue` asks for.
    awaited_body_bytes: AtomicU64,
    resets_unless_shut_down: AtomicBool,
}

impl SocketControl {
    /// Whether a part of a response is waiting for the client to read.
    pub fn is_write_blocked(&self) -> bool {
        self.is_write_blocked.load(Relaxed)
    }

    /// Makes the next response start with `100 Continue`, even if the request's body is never read.
    /// An unread body of `body_bytes` is then discarded before the final response.
    pub fn ensure_continue(&self, body_bytes: u64) {
        self.awaited_body_bytes.store(body_bytes, Relaxed);
        // The next bytes would otherwise be from the middle of the previous response.
        self.owes_continue.store(!self.is_write_blocked(), Relaxed);
    }

    /// Makes the connection end with a TCP reset, unless it is shut down in order. That also holds
    /// if the process is killed.
    pub fn reset_unless_shut_down(&self) {
        self.resets_unless_shut_down.store(true, Relaxed);
    }
}

/// A client connection whose writes time out if the client stalls.
pub struct Socket {
    stream: Stream,
    control: Arc<SocketControl>,
    /// The part of `CONTINUE_RESPONSE` that must be written before anything else.
    unsent_continue: &'static [u8],
    unread_body: Option<UnreadBody>,
    resets_on_close: bool,
    connection_shortage: ShortageSignal,
    stall_window: Duration,
    max_stall_duration: Duration,
    stall_check_timer: Pin<Box<Sleep>>,
    blocked_since: Option<Instant>,
    blocked_time_in_window: Duration,
    bytes_written_in_window: usize,
}

impl Socket {
    /// Wraps `stream`. `connection_shortage` signals that other connections are waiting to be
    /// served.
    pub fn new(stream: Stream, connection_shortage: ShortageSignal) -> Self {
        Self {
            stream,
            control: Arc::default(),
            unsent_continue: &[],
            unread_body: None,
            resets_on_close: false,
            connection_shortage,
            stall_window: STALL_WINDOW.scaled(),
            max_stall_duration: STALL_DURATION_MAX.scaled(),
            stall_check_timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            blocked_since: None,
            blocked_time_in_window: Duration::ZERO,
            bytes_written_in_window: 0,
        }
    }

    pub fn control(&self) -> Arc<SocketControl> {
        self.control.clone()
    }

    fn set_resets_on_close(&mut self, resets_on_close: bool) -> io::Result<()> {
        if std::mem::replace(&mut self.resets_on_close, resets_on_close) == resets_on_close {
            return Ok(());
        }
        let tcp_stream = match &self.stream {
            Either::Left(stream) => stream,
            Either::Right(stream) => stream.get_ref().0,
        };
        #[allow(deprecated)] // Only a linger time above zero blocks the thread.
        tcp_stream.set_linger(resets_on_close.then_some(Duration::ZERO))
    }

    /// Carries out the requests of [`SocketControl`], before `next_bytes` are written.
    fn poll_prepare_write(
        &mut self,
        context: &mut Context<'_>,
        next_bytes: &[u8],
    ) -> Poll<io::Result<()>> {
        self.set_resets_on_close(self.control.resets_unless_shut_down.load(Relaxed))?;
        if self.control.owes_continue.swap(false, Relaxed)
            && !next_bytes.starts_with(CONTINUE_RESPONSE)
        {
            self.unsent_continue = CONTINUE_RESPONSE;
            self.unread_body = Some(UnreadBody::new(
                self.control.awaited_body_bytes.load(Relaxed),
            ));
        }
        while !self.unsent_continue.is_empty() {
            let result = Pin::new(&mut self.stream).poll_write(context, self.unsent_continue);
            match ready!(self.track_write(context, result))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written_bytes => self.unsent_continue = &self.unsent_continue[written_bytes..],
            }
        }
        if let Some(unread_body) = &mut self.unread_body {
            self.control.is_write_blocked.store(true, Relaxed);
            ready!(unread_body.poll_discard(context, &mut self.stream))?;
            self.unread_body = None;
        }
        Poll::Ready(Ok(()))
    }

    fn record_write(&mut self, written_bytes: usize) {
        if let Some(blocked_since) = self.blocked_since.take() {
            self.blocked_time_in_window += blocked_since.elapsed();
        }
        self.bytes_written_in_window += written_bytes;
        if self.bytes_written_in_window >= STALL_RESET_BYTES {
            (self.bytes_written_in_window, self.blocked_time_in_window) = (0, Duration::ZERO);
        }
    }

    /// Called when a write would block. Fails if writes have been blocked for too long.
    fn check_stall(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let now = Instant::now();
        let blocked_since = *self.blocked_since.get_or_insert(now);
        let total_blocked_time = self.blocked_time_in_window + now.duration_since(blocked_since);
        let is_stalled = total_blocked_time >= self.stall_window;
        if is_stalled
            && (self.connection_shortage.is_active()
                || total_blocked_time >= self.max_stall_duration)
        {
            let message = "the client stopped reading the response";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
        }
        let next_check_delay = if is_stalled {
            self.stall_window / SHORTAGE_CHECKS_PER_WINDOW
        } else {
            self.stall_window - total_blocked_time
        };
        self.stall_check_timer
            .as_mut()
            .reset(now + next_check_delay);
        ready!(self.stall_check_timer.as_mut().poll(context));
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn track_write(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.control
            .is_write_blocked
            .store(result.is_pending(), Relaxed);
        match result {
            Poll::Pending => self.check_stall(context),
            Poll::Ready(result) => {
                self.record_write(result.as_ref().copied().unwrap_or(0));
                Poll::Ready(result)
            }
        }
    }

    /// Like `track_write`, for a flush. A flush can block too, because TLS buffers written data.
    fn track_flush(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        self.track_write(context, result.map_ok(|()| 0))
            .map_ok(drop)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_prepare_write(context, bytes))?;
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.track_write(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let first_slice = slices.first().map_or(&[][..], |slice| slice);
        ready!(self.poll_prepare_write(context, first_slice))?;
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.track_write(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(context);
        self.track_flush(context, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.set_resets_on_close(false)?;
        let result = Pin::new(&mut self.stream).poll_shutdown(context);
        self.track_flush(context, result)
    }
}

/// Shuts down the sending side, and discards input until the client closes the connection or
/// `LINGER_TIMEOUT` expires. Closing a socket with unread input would send a TCP reset, and the
/// client could miss the response.
pub async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drain_future = async {
        stream.shutdown().await?;
        let mut discard_buffer = [0; 16 << 10];
        while stream.read(&mut discard_buffer).await? > 0 {}
        io::Result::Ok(())
    };
    let _ = tokio::time::timeout(LINGER_TIMEOUT.scaled(), drain_future).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    async fn socket_pair(shortage: &ShortageSignal) -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let socket = Socket::new(Stream::Left(stream), shortage.clone());
        (
            Socket {
                stall_window: Duration::from_millis(300),
                ..socket
            },
            client,
        )
    }

    async fn write_until_error(mut socket: Socket) -> io::ErrorKind {
        loop {
            if let Err(error) = socket.write_all(&[7; 1 << 20]).await {
                return error.kind();
            }
        }
    }

    #[tokio::test]
    async fn only_stalled_readers_are_dropped_while_connections_wait() {
        let shortage = ShortageSignal::default();
        let waiting_connection = shortage.track_wait(Duration::ZERO, std::future::pending::<()>());
        let read_then_stall = async {
            while !shortage.is_active() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let (mut socket, mut client) = socket_pair(&shortage).await;
            let short_window = std::mem::replace(&mut socket.stall_window, STALL_WINDOW);
            let reader_task = tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 20];
                let mut total_read = 0;
                while total_read < 32 << 20 {
                    total_read += client.read(&mut buffer).await.unwrap();
                }
                client
            });
            for _ in 0..32 {
                socket.write_all(&[7; 1 << 20]).await.unwrap();
            }
            let _client = reader_task.await.unwrap();
            // The client now stops reading.
            socket.stall_window = short_window;
            assert_eq!(write_until_error(socket).await, io::ErrorKind::TimedOut);
        };
        tokio::select! {
            () = waiting_connection => {}
            () = read_then_stall => {}
        }
    }

    #[tokio::test]
    async fn reader_may_pause_until_another_connection_waits() {
        let shortage = ShortageSignal::default();
        let (socket, _client) = socket_pair(&shortage).await;
        let mut writer_task = tokio::spawn(write_until_error(socket));
        assert!(
            timeout(Duration::from_secs(1), &mut writer_task)
                .await
                .is_err(),
            "the client was disconnected without a shortage"
        );
        let waiting_connection = shortage.track_wait(Duration::ZERO, std::future::pending::<()>());
        tokio::select! {
            () = waiting_connection => {}
            error = writer_task => assert_eq!(error.unwrap(), io::ErrorKind::TimedOut),
        }
    }

    #[tokio::test]
    async fn paused_reader_times_out_even_if_no_connection_waits() {
        let (socket, _client) = socket_pair(&ShortageSignal::default()).await;
        let socket = Socket {
            max_stall_duration: Duration::from_millis(600),
            ..socket
        };
        assert_eq!(write_until_error(socket).await, io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn stalled_tls_flush_times_out() {
        let (server_stream, _client) = super::super::tls::tests::connected_pair().await;
        let socket = Socket::new(
            Stream::Right(Box::new(server_stream)),
            ShortageSignal::default(),
        );
        let mut socket = Socket {
            stall_window: Duration::from_millis(300),
            max_stall_duration: Duration::from_millis(600),
            ..socket
        };
        let write_loop = async {
            loop {
                // Each write is small enough for TLS to buffer, even when the socket is full.
                socket.write_all(&[7; 1 << 10]).await?;
                socket.flush().await?;
            }
        };
        let result: io::Result<()> = timeout(Duration::from_secs(120), write_loop)
            .await
            .expect("the flush never timed out");
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
