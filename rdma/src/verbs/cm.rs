//! Wrappers for the RDMA connection manager (CM). Each CM id (the CM's equivalent of a socket) has
//! its own event channel. A connection can therefore wait for its own events without a dispatcher.
//!
//! Events are copied and acknowledged immediately, so no pointer to librdmacm's event data is held
//! across an `.await`.
//!
//! Invariant: a connection's queue pair is destroyed first, then its CM id, then the id's event
//! channel. The `link` module is responsible for the first step.

use super::context::{Context, claim_devices_for_process};
use super::ffi::set_non_blocking;
use super::message::{GREETING_BYTES, Greeting};
use super::return_code::check_return_code;
use crate::verbs::sys::{
    rdma_accept, rdma_ack_cm_event, rdma_bind_addr, rdma_cm_event,
    rdma_cm_event_type as event_type, rdma_cm_id, rdma_conn_param, rdma_connect,
    rdma_create_event_channel, rdma_create_id, rdma_destroy_event_channel, rdma_destroy_id,
    rdma_disconnect, rdma_event_channel, rdma_get_cm_event, rdma_get_src_port, rdma_listen,
    rdma_migrate_id, rdma_port_space, rdma_reject, rdma_resolve_addr, rdma_resolve_route,
    rdma_set_option,
};
use std::ffi::c_int;
use std::io;
use std::mem::zeroed;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::ptr::{NonNull, null_mut};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::io::unix::AsyncFd;

/// Exponent of the default local ACK timeout: 4.096 µs × 2^16, or 0.27 s per attempt.
const ACK_TIMEOUT_EXPONENT: u8 = 16;
/// Maximum ACK timeout exponent, which gives 4.096 µs × 2^20, or 4.3 s per attempt. This cap
/// matters only when all of the process's timeouts are lengthened by a `TimeScale` factor.
const ACK_TIMEOUT_EXPONENT_MAX: u8 = 20;
/// Transport retry count. It must not be 7, which Soft-RoCE treats as infinite.
pub(super) const TRANSPORT_RETRY_COUNT: u8 = 6;
/// Receiver-not-ready (RNR) retry count. Credit-based flow control normally ensures that the peer
/// has posted a receive buffer. The retries only cover a buffer that is posted slightly late.
pub(super) const RNR_RETRY_COUNT: u8 = 6;
/// The values of `RDMA_OPTION_ID`, `RDMA_OPTION_ID_TOS` and `RDMA_OPTION_ID_ACK_TIMEOUT` in
/// librdmacm.
const OPTION_LEVEL_ID: c_int = 0;
const OPTION_TOS: c_int = 0;
const OPTION_ACK_TIMEOUT: c_int = 3;
/// Timeout for address resolution, and separately for route resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

struct EventChannel(NonNull<rdma_event_channel>);

// SAFETY: librdmacm is thread-safe.
unsafe impl Send for EventChannel {}
// SAFETY: as above.
unsafe impl Sync for EventChannel {}

impl EventChannel {
    fn create() -> io::Result<AsyncFd<Self>> {
        // SAFETY: the call has no preconditions.
        let channel = unsafe { rdma_create_event_channel() };
        let channel = Self(NonNull::new(channel).ok_or_else(io::Error::last_os_error)?);
        set_non_blocking(channel.as_fd())?;
        // SAFETY: the descriptor stays open as long as the channel exists, and the returned
        // `AsyncFd` owns the channel.
        Ok(unsafe { AsyncFd::register(channel)? })
    }
}

impl AsRawFd for EventChannel {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl AsFd for EventChannel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: a live channel, which owns its descriptor.
        unsafe { BorrowedFd::borrow_raw((*self.0.as_ptr()).fd) }
    }
}

impl Drop for EventChannel {
    fn drop(&mut self) {
        // SAFETY: we created the channel, and the CM id that used it has already been destroyed.
        unsafe { rdma_destroy_event_channel(self.0.as_ptr()) }
    }
}

#[derive(Debug)]
pub(super) enum CmEvent {
    AddressResolved,
    RouteResolved,
    /// A connection request, with the peer's `Greeting` decoded from the private data. The
    /// request's CM id uses the listener's event channel until `CmEndpoint::from_request` gives it
    /// its own.
    ConnectRequest(CmId, Option<Greeting>),
    /// The connection is established. On the connecting side, the event carries the peer's
    /// `Greeting`, decoded from the private data of its reply.
    Established(Option<Greeting>),
    /// The peer rejected the connection or was unreachable, or address or route resolution failed.
    Rejected(io::Error),
    Disconnected,
    /// The device is being removed.
    DeviceRemoved,
    Other,
}

/// An RDMA CM id: one end of a connection, or a listener. An id that arrives with a connection
/// request does not have its own event channel yet.
#[derive(Debug)]
pub(super) struct CmId(NonNull<rdma_cm_id>);

// SAFETY: librdmacm is thread-safe.
unsafe impl Send for CmId {}
// SAFETY: as above. The library changes an id's fields only before it delivers the event that
// reports the change.
unsafe impl Sync for CmId {}

impl CmId {
    pub(super) fn as_ptr(&self) -> *mut rdma_cm_id {
        self.0.as_ptr()
    }

    /// Returns the context of the device that this CM id uses, or `None` until its address is
    /// resolved or bound.
    pub(super) fn context(&self) -> Option<Context> {
        // SAFETY: a live id.
        NonNull::new(unsafe { (*self.as_ptr()).verbs }).map(Context)
    }

    /// Returns the number of the device's port that this CM id uses.
    pub(super) fn port(&self) -> u8 {
        // SAFETY: a live id.
        unsafe { (*self.as_ptr()).port_num }
    }

    /// Rejects the connection request.
    pub(super) fn reject(self) {
        // SAFETY: a live id with a pending request.
        let return_code = unsafe { rdma_reject(self.as_ptr(), std::ptr::null(), 0) };
        if let Err(error) = check_return_code(return_code) {
            tracing::debug!(%error, "failed to reject an RDMA connection request");
        }
    }
}

impl Drop for CmId {
    fn drop(&mut self) {
        // SAFETY: we own the id, it has no queue pair, and all its events were acknowledged on
        // receipt.
        if let Err(error) = check_return_code(unsafe { rdma_destroy_id(self.as_ptr()) }) {
            tracing::error!(%error, "failed to destroy an RDMA CM id");
        }
    }
}

/// An RDMA CM id with its own event channel.
pub(super) struct CmEndpoint {
    pub(super) id: CmId,
    /// Declared after `id`, which must be destroyed first.
    channel: AsyncFd<EventChannel>,
}

impl CmEndpoint {
    /// Creates an id and its event channel. Must be called within a tokio runtime.
    pub(super) fn create() -> io::Result<Self> {
        claim_devices_for_process()?;
        let channel = EventChannel::create()?;
        let mut id = null_mut();
        // SAFETY: a live channel, and a valid output pointer.
        check_return_code(unsafe {
            rdma_create_id(
                channel.get_ref().0.as_ptr(),
                &raw mut id,
                null_mut(),
                rdma_port_space::RDMA_PS_TCP,
            )
        })?;
        let id = CmId(NonNull::new(id).ok_or(io::ErrorKind::OutOfMemory)?);
        Ok(Self { id, channel })
    }

    /// Returns the event channel's file descriptor. The kernel disconnects the peer once all copies
    /// of the descriptor are closed, which tells the peer that this process has exited.
    pub(super) fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }

    /// Creates an endpoint for an incoming connection request, by migrating its id to a new event
    /// channel.
    pub(super) fn from_request(id: CmId) -> io::Result<Self> {
        let channel = EventChannel::create()?;
        // SAFETY: the id and the channel are live. The request's event was acknowledged, so this
        // call does not block.
        check_return_code(unsafe { rdma_migrate_id(id.as_ptr(), channel.get_ref().0.as_ptr()) })?;
        Ok(Self { id, channel })
    }

    pub(super) fn bind(&self, local_address: SocketAddr) -> io::Result<()> {
        let mut sockaddr = to_sockaddr_storage(local_address);
        // SAFETY: a live id; the address is copied.
        check_return_code(unsafe { rdma_bind_addr(self.id.as_ptr(), (&raw mut sockaddr).cast()) })
    }

    pub(super) fn listen(&self, backlog: usize) -> io::Result<()> {
        // SAFETY: a live, bound id.
        check_return_code(unsafe { rdma_listen(self.id.as_ptr(), backlog as c_int) })
    }

    pub(super) fn local_port(&self) -> u16 {
        // SAFETY: a live, bound id.
        u16::from_be(unsafe { rdma_get_src_port(self.id.as_ptr()) })
    }

    /// Resolves the local device and the route to a peer, for the given traffic class (IP type of
    /// service). On InfiniBand, the subnet manager maps the class to a service level.
    ///
    /// The peer uses the same class, since it takes its route from the connection request. See
    /// `cma_resolve_iboe_route` and `cma_ib_new_conn_id` in Linux.
    pub(super) async fn resolve_address_and_route(
        &self,
        peer_address: SocketAddr,
        traffic_class: u8,
    ) -> io::Result<()> {
        self.set_option(OPTION_TOS, traffic_class, "traffic class");
        {
            let mut sockaddr = to_sockaddr_storage(peer_address);
            // SAFETY: a live id; the address is copied.
            check_return_code(unsafe {
                rdma_resolve_addr(
                    self.id.as_ptr(),
                    null_mut(),
                    (&raw mut sockaddr).cast(),
                    RESOLVE_TIMEOUT.scaled().as_millis() as c_int,
                )
            })?;
        }
        self.expect_event(|event| matches!(event, CmEvent::AddressResolved))
            .await?;
        self.set_ack_timeout();
        // SAFETY: a live id with a resolved address.
        check_return_code(unsafe {
            rdma_resolve_route(
                self.id.as_ptr(),
                RESOLVE_TIMEOUT.scaled().as_millis() as c_int,
            )
        })?;
        self.expect_event(|event| matches!(event, CmEvent::RouteResolved))
            .await
    }

    /// Sets the local ACK timeout. Failure is only logged, because old kernels lack this option.
    /// They keep their own, longer default.
    pub(super) fn set_ack_timeout(&self) {
        self.set_option(OPTION_ACK_TIMEOUT, ack_timeout_exponent(), "ACK timeout");
    }

    fn set_option(&self, option_id: c_int, mut value: u8, option_name: &str) {
        let value_ptr = (&raw mut value).cast();
        // SAFETY: the id is live, and `value_ptr` refers to one byte, which the library copies.
        let return_code = unsafe {
            rdma_set_option(
                self.id.as_ptr(),
                OPTION_LEVEL_ID,
                option_id,
                value_ptr,
                size_of::<u8>(),
            )
        };
        if let Err(error) = check_return_code(return_code) {
            tracing::debug!(%error, "failed to set the {option_name} of an RDMA connection");
        }
    }

    async fn expect_event(&self, is_expected: impl Fn(&CmEvent) -> bool) -> io::Result<()> {
        match self.next_event().await? {
            CmEvent::Rejected(error) => Err(error),
            event if is_expected(&event) => Ok(()),
            event => Err(io::Error::other(format!(
                "unexpected RDMA CM event {event:?}"
            ))),
        }
    }

    /// Starts connecting the id's queue pair. Each direction allows up to `max_outstanding_reads`
    /// READs in flight. The result arrives later, as a `CmEvent::Established` or
    /// `CmEvent::Rejected` event.
    pub(super) fn connect(&self, greeting: Greeting, max_outstanding_reads: u8) -> io::Result<()> {
        let private_data = greeting.encode();
        let mut parameters = connection_parameters(&private_data, max_outstanding_reads);
        // SAFETY: a live id with a route and a queue pair; the private data is copied.
        check_return_code(unsafe { rdma_connect(self.id.as_ptr(), &raw mut parameters) })
    }

    /// Accepts the connection on the id's queue pair. An `Established` event follows.
    pub(super) fn accept(&self, greeting: Greeting, max_outstanding_reads: u8) -> io::Result<()> {
        let private_data = greeting.encode();
        let mut parameters = connection_parameters(&private_data, max_outstanding_reads);
        // SAFETY: a live id with a request and a queue pair; the private data is copied.
        check_return_code(unsafe { rdma_accept(self.id.as_ptr(), &raw mut parameters) })
    }

    /// Moves the queue pair to the error state, and notifies the peer.
    pub(super) fn disconnect(&self) {
        // SAFETY: a live id with a queue pair.
        if let Err(error) = check_return_code(unsafe { rdma_disconnect(self.id.as_ptr()) }) {
            tracing::debug!(%error, "failed to close an RDMA connection cleanly");
        }
    }

    pub(super) async fn next_event(&self) -> io::Result<CmEvent> {
        loop {
            let mut ready = self.channel.readable().await?;
            match ready.try_io(|channel| read_and_ack_event(channel.get_ref())) {
                Ok(event) => return event,
                Err(_would_block) => {}
            }
        }
    }
}

/// Returns the RDMA device and port number that own a local IP address.
///
/// The lookup uses the CM instead of the ports' GID tables, because InfiniBand GIDs contain no IP
/// addresses. The CM finds an InfiniBand port through its IPoIB interface (see
/// `rdma_bind_addr(3)`).
pub(super) fn device_port_for(address: IpAddr) -> io::Result<(Context, u8)> {
    claim_devices_for_process()?;
    let mut id = null_mut();
    // SAFETY: the output pointer is valid. An id without an event channel works synchronously, and
    // none of the calls below waits for the network.
    check_return_code(unsafe {
        rdma_create_id(
            null_mut(),
            &raw mut id,
            null_mut(),
            rdma_port_space::RDMA_PS_TCP,
        )
    })?;
    let id = CmId(NonNull::new(id).ok_or(io::ErrorKind::OutOfMemory)?);
    let mut sockaddr = to_sockaddr_storage(SocketAddr::new(address, 0));
    // SAFETY: a live id; the address is copied.
    check_return_code(unsafe { rdma_bind_addr(id.as_ptr(), (&raw mut sockaddr).cast()) })?;
    let context = id.context().ok_or(io::ErrorKind::AddrNotAvailable)?;
    Ok((context, id.port()))
}

/// Returns the exponent `n` of the local ACK timeout (4.096 µs × 2^n), adjusted for the process's
/// `TimeScale`.
pub(super) fn ack_timeout_exponent() -> u8 {
    let scale_exponent = Duration::from_secs(1).scaled().as_secs().max(1).ilog2() as u8;
    ACK_TIMEOUT_EXPONENT
        .saturating_add(scale_exponent)
        .min(ACK_TIMEOUT_EXPONENT_MAX)
}

fn read_and_ack_event(channel: &EventChannel) -> io::Result<CmEvent> {
    let mut event: *mut rdma_cm_event = null_mut();
    // SAFETY: the channel is live. The event is valid until it is acknowledged, and it is
    // acknowledged exactly once, after it has been copied.
    unsafe {
        check_return_code(rdma_get_cm_event(channel.0.as_ptr(), &raw mut event))?;
        let event_copy = copy_event(&*event);
        check_return_code(rdma_ack_cm_event(event))?;
        Ok(event_copy)
    }
}

/// # Safety
/// The event must come from the library, and must not have been acknowledged yet.
unsafe fn copy_event(event: &rdma_cm_event) -> CmEvent {
    // SAFETY: for `RDMA_PS_TCP` ids, `conn` is the active union member, and its private data is
    // `private_data_len` bytes long.
    let decode_greeting = || unsafe {
        let conn = &event.param.conn;
        let length = usize::from(conn.private_data_len).min(GREETING_BYTES);
        let private_data = NonNull::new(conn.private_data.cast_mut().cast::<u8>())?;
        Greeting::decode(std::slice::from_raw_parts(private_data.as_ptr(), length))
    };
    let to_failure_event = |default_kind: io::ErrorKind| match event.status {
        status if status < 0 => CmEvent::Rejected(io::Error::from_raw_os_error(-status)),
        _ => CmEvent::Rejected(default_kind.into()),
    };
    match event.event {
        event_type::RDMA_CM_EVENT_ADDR_RESOLVED => CmEvent::AddressResolved,
        event_type::RDMA_CM_EVENT_ROUTE_RESOLVED => CmEvent::RouteResolved,
        event_type::RDMA_CM_EVENT_CONNECT_REQUEST => match NonNull::new(event.id) {
            Some(id) => CmEvent::ConnectRequest(CmId(id), decode_greeting()),
            None => CmEvent::Other,
        },
        event_type::RDMA_CM_EVENT_ESTABLISHED => CmEvent::Established(decode_greeting()),
        event_type::RDMA_CM_EVENT_REJECTED => to_failure_event(io::ErrorKind::ConnectionRefused),
        event_type::RDMA_CM_EVENT_ADDR_ERROR
        | event_type::RDMA_CM_EVENT_ROUTE_ERROR
        | event_type::RDMA_CM_EVENT_UNREACHABLE
        | event_type::RDMA_CM_EVENT_CONNECT_ERROR => {
            to_failure_event(io::ErrorKind::HostUnreachable)
        }
        event_type::RDMA_CM_EVENT_DISCONNECTED => CmEvent::Disconnected,
        event_type::RDMA_CM_EVENT_DEVICE_REMOVAL => CmEvent::DeviceRemoved,
        _ => CmEvent::Other,
    }
}

fn connection_parameters(
    private_data: &[u8; GREETING_BYTES],
    max_outstanding_reads: u8,
) -> rdma_conn_param {
    // SAFETY: the struct has only integers and a pointer, so all zeroes is a valid value.
    let mut parameters = unsafe { zeroed::<rdma_conn_param>() };
    parameters.private_data = private_data.as_ptr().cast();
    parameters.private_data_len = GREETING_BYTES as u8;
    parameters.initiator_depth = max_outstanding_reads;
    parameters.responder_resources = max_outstanding_reads;
    parameters.retry_count = TRANSPORT_RETRY_COUNT;
    parameters.rnr_retry_count = RNR_RETRY_COUNT;
    parameters
}

fn to_sockaddr_storage(address: SocketAddr) -> libc::sockaddr_storage {
    // SAFETY: plain bytes; zero is a valid value of each field.
    let mut storage = unsafe { zeroed::<libc::sockaddr_storage>() };
    match address {
        SocketAddr::V4(v4) => {
            let sockaddr = libc::sockaddr_in {
                sin_family: libc::AF_INET as libc::sa_family_t,
                sin_port: v4.port().to_be(),
                sin_addr: libc::in_addr {
                    s_addr: u32::from_ne_bytes(v4.ip().octets()),
                },
                sin_zero: [0; 8],
            };
            // SAFETY: `sockaddr_storage` is large enough and aligned for every kind of address.
            unsafe {
                (&raw mut storage)
                    .cast::<libc::sockaddr_in>()
                    .write(sockaddr);
            };
        }
        SocketAddr::V6(v6) => {
            let sockaddr = libc::sockaddr_in6 {
                sin6_family: libc::AF_INET6 as libc::sa_family_t,
                sin6_port: v6.port().to_be(),
                sin6_flowinfo: v6.flowinfo(),
                sin6_addr: libc::in6_addr {
                    s6_addr: v6.ip().octets(),
                },
                sin6_scope_id: v6.scope_id(),
            };
            // SAFETY: as above.
            unsafe {
                (&raw mut storage)
                    .cast::<libc::sockaddr_in6>()
                    .write(sockaddr);
            };
        }
    }
    storage
}
