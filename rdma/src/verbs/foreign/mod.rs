//! Implements `crate::foreign`: RDMA queue pairs for third-party ("foreign") clients. These queue
//! pairs are connected manually instead of through the RDMA connection manager.
//!
//! A `ForeignDomain` consists of one device, one protection domain and one memory pool. The pool is
//! registered for local access only.
//!
//! For each queue pair, a `Link` ([`link`]) tracks the outstanding operations. Each queue pair has
//! its own completion queue, so that none can starve another. All completion queues signal one
//! completion channel. The *completion task* waits on that channel, and passes each event to the
//! `Link` that it concerns.
//!
//! [`ports`] serves clients on all ports of the host, with a domain for each.
//!
//! The [`port`] module selects a queue pair's source address (GID). The [`queue_pair`] module moves
//! the queue pair to the ready-to-send state.
//!
//! mlx5 devices ([`mlx5`]) also support the dynamically connected (DC) transport. A DC queue pair,
//! called an initiator, can reach any remote DC endpoint (a DC target). Each transfer leases an
//! initiator from [`initiator_pool`].
//!
//! Invariant: everything that the device can still access stays alive. A queue pair is destroyed
//! before its operations' memory, its completion queue and its protection domain are released.
//! Resources that the device fails to release are leaked rather than freed.

mod address;
mod initiator;
mod initiator_pool;
mod link;
mod mlx5;
mod port;
mod port_choice;
mod ports;
mod queue_pair;
mod target;
mod transport;

pub use ports::ForeignPorts;
pub use target::LocalDcTarget;

use super::cm::device_port_for;
use super::completion::ReadableChannel;
use super::context::OpenDevice;
use super::device::{SYSFS_DEVICES_DIR, available, device_numa_node};
use super::events::DeviceEvents;
use super::ffi::{Access, CompletionChannel, CompletionQueue, MemoryRegion, ProtectionDomain};
use crate::engine::grants::ADDRESS_BASE;
use crate::foreign::{
    DcTarget, ForeignConfig, ForeignError, PeerAccess, QueuePairAddress, ReceivedImmediate,
    RemoteAddress,
};
use crate::memory::Pool;
use crate::{Buffer, Frozen, OpenError, OperationError};
use address::{AddressHandle, DcDestination, address_attributes};
use initiator::InitiatorQueuePair;
use initiator_pool::{Initiator, InitiatorPool};
use link::{Link, OperationMemory, ResultSender};
use parking_lot::{Mutex, RwLock};
use port::{Gid, Port};
use queue_pair::{ManualQueuePair, OUTSTANDING_RECEIVES_MAX, OUTSTANDING_SENDS_MAX};
use std::collections::HashMap;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use transport::Transport;

/// An RDMA device and a memory pool, for transfers with third-party clients. Clones share both.
#[derive(Clone)]
pub struct ForeignDomain(Arc<ForeignDomainState>);

/// The state behind a `ForeignDomain`, shared with its queue pairs. Each field is declared before
/// the fields that it depends on, so that it is dropped first.
pub(super) struct ForeignDomainState {
    initiator_pool: Arc<InitiatorPool>,
    /// Has the device's events read and reported.
    _events: Arc<DeviceEvents>,
    device: OpenDevice,
    port: Port,
    pool_region: MemoryRegion,
    protection_domain: Arc<ProtectionDomain>,
    links_by_id: RwLock<HashMap<usize, Weak<Link>>>,
    next_link_id: AtomicUsize,
    completion_task: Mutex<Option<JoinHandle<()>>>,
    completion_channel: Arc<CompletionChannel>,
    /// Whether the device is emulated, such as Soft-RoCE. Such a device executes each work request
    /// on the thread that posts it.
    is_software: bool,
    operation_timeout: Duration,
    pool: Pool,
}

impl ForeignDomain {
    /// Opens the RDMA device that `config` selects, creates the memory pool, and registers the pool
    /// with the device.
    pub fn open(config: ForeignConfig) -> Result<Self, OpenError> {
        available()?;
        let (device, port) = find_device(&config).map_err(|source| OpenError::Device {
            bytes: config.pool_bytes,
            source,
        })?;
        let pool = create_pool(&config, &device)?;
        Self::open_on(&config, device, port, pool)
    }

    fn open_on(
        config: &ForeignConfig,
        device: OpenDevice,
        port: Port,
        pool: Pool,
    ) -> Result<Self, OpenError> {
        let device_error = |source| OpenError::Device {
            bytes: config.pool_bytes,
            source,
        };
        let protection_domain =
            Arc::new(ProtectionDomain::allocate(&device).map_err(device_error)?);
        let pool_base = pool.mapping().base_address().as_ptr();
        // SAFETY: the field order ensures that the pool's mapping outlives the region.
        let pool_region = unsafe {
            MemoryRegion::register(
                &protection_domain,
                pool_base,
                pool.capacity_bytes(),
                ADDRESS_BASE,
                Access::Local,
            )
        };
        let completion_channel =
            Arc::new(CompletionChannel::create(&device).map_err(device_error)?);
        let is_software = !Path::new(SYSFS_DEVICES_DIR)
            .join(device.name())
            .join("device")
            .exists();
        tracing::info!(
            device = device.name(),
            ?port,
            is_software,
            "using RDMA device for transfers to third-party clients (cuObject, hipObject)"
        );
        Ok(Self(Arc::new(ForeignDomainState {
            initiator_pool: Arc::default(),
            _events: DeviceEvents::of(&device),
            device,
            port,
            pool_region: pool_region.map_err(device_error)?,
            protection_domain,
            links_by_id: RwLock::default(),
            next_link_id: AtomicUsize::new(1),
            completion_task: Mutex::default(),
            completion_channel,
            is_software,
            operation_timeout: config.tunables.operation_timeout.scaled(),
            pool,
        })))
    }

    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    /// Creates an unconnected queue pair. If `peer_gid` is given, the source GID is chosen from the
    /// same address family as `peer_gid`. Must be called within a tokio runtime.
    pub fn create_queue_pair(
        &self,
        peer_access: PeerAccess,
        peer_gid: Option<&[u8; 16]>,
    ) -> Result<ForeignPair, ForeignError> {
        let domain_state = &self.0;
        domain_state
            .ensure_completion_task()
            .map_err(ForeignError::Device)?;
        let link_id = domain_state.next_link_id.fetch_add(1, Ordering::Relaxed);
        let create_link = || {
            let local_gid = domain_state
                .port
                .select_source_gid(peer_gid)
                .ok_or(io::ErrorKind::AddrNotAvailable)?;
            let protection_domain = match peer_access {
                PeerAccess::WriteOnly => {
                    Arc::new(ProtectionDomain::allocate(&domain_state.device)?)
                }
                PeerAccess::None | PeerAccess::ReadWrite => domain_state.protection_domain.clone(),
            };
            let completion_queue = CompletionQueue::create(
                *domain_state.device,
                OUTSTANDING_SENDS_MAX + OUTSTANDING_RECEIVES_MAX,
                &domain_state.completion_channel,
                link_id,
                0,
            )?;
            completion_queue.arm()?;
            let queue_pair = ManualQueuePair::create(
                &protection_domain,
                &completion_queue,
                &domain_state.port,
                peer_access,
            )?;
            io::Result::Ok(domain_state.add_link(
                link_id,
                Transport::Rc(queue_pair, completion_queue),
                protection_domain,
                local_gid,
            ))
        };
        create_link().map_err(ForeignError::Device)
    }

    /// Leases a dynamically connected (DC) queue pair for one transfer to `target`. The queue pair
    /// needs no `connect` call, allows no remote access and does not support immediate data. If all
    /// DC queue pairs are in use, waits up to the operation timeout for one.
    pub async fn connect_dc_target(&self, target: &DcTarget) -> Result<ForeignPair, ForeignError> {
        let domain_state = self.0.clone();
        let target = *target;
        domain_state
            .ensure_completion_task()
            .map_err(ForeignError::Device)?;
        let permit = timeout(
            domain_state.operation_timeout,
            domain_state
                .initiator_pool
                .transfer_permits
                .clone()
                .acquire_owned(),
        )
        .await;
        let permit = permit.ok().and_then(Result::ok);
        let permit = permit.ok_or_else(|| ForeignError::Device(io::ErrorKind::TimedOut.into()))?;
        // May block while the kernel resolves the target's address.
        let lease_task = tokio::task::spawn_blocking(move || {
            let local_gid = domain_state
                .port
                .select_source_gid(target.gid.as_ref())
                .ok_or(ForeignError::State)?;
            let attributes = address_attributes(&target, &domain_state.port, local_gid);
            let attributes =
                attributes.map_err(|reason| ForeignError::NotSupported(reason.to_owned()))?;
            let address_handle = AddressHandle::create(&domain_state.protection_domain, attributes)
                .map_err(ForeignError::Peer)?;
            let destination = DcDestination {
                address: address_handle,
                dc_target: target,
            };
            let initiator_lease = domain_state.initiator_pool.lease(
                || domain_state.create_initiator(),
                &domain_state.port,
                destination,
                permit,
            )?;
            let link_id = initiator_lease.initiator.number;
            Ok(domain_state.add_link(
                link_id,
                Transport::Dc(initiator_lease),
                domain_state.protection_domain.clone(),
                local_gid,
            ))
        });
        lease_task.await.map_err(|_| ForeignError::State)?
    }
}

impl fmt::Debug for ForeignDomain {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "ForeignDomain({}, {:?})",
            self.0.device.name(),
            self.0.pool
        )
    }
}

/// Creates the memory pool on the device's NUMA node.
fn create_pool(config: &ForeignConfig, device: &OpenDevice) -> Result<Pool, OpenError> {
    Pool::create_preferring_hugetlb(
        &format!("tenfour-{}", config.name),
        config.pool_bytes,
        device_numa_node(&device.name()),
    )
    .map_err(|source| OpenError::Memory {
        bytes: config.pool_bytes,
        source,
    })
}

/// Returns the device and port that have the configured address. If no address is configured,
/// returns the first device with an active port.
fn find_device(config: &ForeignConfig) -> io::Result<(OpenDevice, Port)> {
    let traffic_class_and_sl = (config.tunables.traffic_class, config.tunables.service_level);
    // Holding this list keeps the devices open, so that the context from `device_port_for` stays
    // valid.
    let devices = OpenDevice::open_all()?;
    let Some(address) = config.address else {
        for device in devices {
            if let Some(port) = Port::first_active(*device, traffic_class_and_sl)? {
                return Ok((device, port));
            }
        }
        let message = "no RDMA device on this machine has an active port with an address";
        return Err(io::Error::other(message));
    };
    let not_found_error = |reason_suffix: &str| {
        io::Error::other(format!(
            "no active RDMA device has the address {address}{reason_suffix}"
        ))
    };
    let (context, port_number) =
        device_port_for(address).map_err(|error| not_found_error(&format!(" ({error})")))?;
    let device = devices
        .into_iter()
        .find(|candidate| **candidate == context)
        .ok_or_else(|| not_found_error(""))?;
    let port = Port::query_if_active(*device, port_number, Some(address), traffic_class_and_sl)?;
    Ok((
        device,
        port.ok_or_else(|| not_found_error(": its port is down"))?,
    ))
}

impl ForeignDomainState {
    /// Starts the completion task, or restarts it if its runtime has shut down.
    fn ensure_completion_task(self: &Arc<Self>) -> io::Result<()> {
        let mut task = self.completion_task.lock();
        if task.as_ref().is_none_or(JoinHandle::is_finished) {
            // SAFETY: the descriptor stays open as long as the channel lives, and the `AsyncFd`
            // holds a reference to the channel.
            let channel =
                unsafe { AsyncFd::register(ReadableChannel(self.completion_channel.clone()))? };
            *task = Some(tokio::spawn(dispatch_completion_events(
                Arc::downgrade(self),
                channel,
            )));
        }
        Ok(())
    }

    /// Creates the `Link` for a queue pair, and adds it to `links_by_id`. The completion task then
    /// passes every event that is tagged with `link_id` to that `Link`.
    fn add_link(
        self: &Arc<Self>,
        link_id: usize,
        transport: Transport,
        protection_domain: Arc<ProtectionDomain>,
        local_gid: Gid,
    ) -> ForeignPair {
        let link = Arc::new(Link::new(
            link_id,
            self.clone(),
            transport,
            protection_domain,
            local_gid,
        ));
        self.links_by_id
            .write()
            .insert(link_id, Arc::downgrade(&link));
        ForeignPair(Arc::new(LinkOwner(link)))
    }

    fn create_initiator(&self) -> Result<Initiator, ForeignError> {
        let link_id = self.next_link_id.fetch_add(1, Ordering::Relaxed);
        let completion_queue = CompletionQueue::create(
            *self.device,
            OUTSTANDING_SENDS_MAX,
            &self.completion_channel,
            link_id,
            0,
        );
        let completion_queue = completion_queue.map_err(ForeignError::Device)?;
        let queue_pair = InitiatorQueuePair::create(
            *self.device,
            &self.protection_domain,
            &completion_queue,
            OUTSTANDING_SENDS_MAX,
        )?;
        Ok(Initiator {
            queue_pair,
            completion_queue,
            _protection_domain: self.protection_domain.clone(),
            number: link_id,
        })
    }

    fn remove_link(&self, link_id: usize) {
        self.links_by_id.write().remove(&link_id);
    }
}

impl Drop for ForeignDomainState {
    fn drop(&mut self) {
        if let Some(task) = self.completion_task.lock().take() {
            task.abort();
        }
    }
}

async fn dispatch_completion_events(
    domain_state: Weak<ForeignDomainState>,
    channel: AsyncFd<ReadableChannel>,
) {
    loop {
        let Ok(mut ready) = channel.readable().await else {
            return;
        };
        let Some(link_id) = channel.get_ref().0.take_event() else {
            ready.clear_ready();
            continue;
        };
        let Some(domain_state) = domain_state.upgrade() else {
            return;
        };
        let link = domain_state
            .links_by_id
            .read()
            .get(&link_id)
            .and_then(Weak::upgrade);
        if let Some(link) = link {
            link.on_completion_event();
        }
        tokio::task::yield_now().await;
    }
}

/// Shared by the clones of a `ForeignPair`. Closes the queue pair when the last clone is dropped,
/// even if a background task still holds the `Link`.
struct LinkOwner(Arc<Link>);

impl Drop for LinkOwner {
    fn drop(&mut self) {
        self.0.close_with_error(None, OperationError::Flushed);
    }
}

/// A queue pair to a third-party client, connected without the RDMA connection manager. Clones
/// share it, and dropping the last one closes it.
#[derive(Clone)]
pub struct ForeignPair(Arc<LinkOwner>);

impl ForeignPair {
    fn link(&self) -> &Arc<Link> {
        &self.0.0
    }

    /// Returns the local address, for the peer to connect to.
    pub fn local_address(&self) -> QueuePairAddress {
        self.link().local_address()
    }

    /// Connects the queue pair to `peer`. May be called only once. The peer need not be ready yet,
    /// since packets that arrive too early are retransmitted.
    pub async fn connect(&self, peer: QueuePairAddress) -> Result<(), ForeignError> {
        let link = self.link().clone();
        // May block while the kernel resolves the peer's address.
        let connect_task = tokio::task::spawn_blocking(move || link.connect(&peer));
        connect_task.await.map_err(|_| ForeignError::State)?
    }

    /// Posts a READ of `bytes` bytes from the peer's memory into the start of a buffer.
    pub async fn post_read(
        &self,
        buffer: Buffer,
        bytes: usize,
        remote_address: RemoteAddress,
    ) -> Result<ForeignCompletion<Buffer>, OperationError> {
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        self.link()
            .post(
                OperationMemory::Buffer(buffer),
                ResultSender::Buffer(result_tx),
                bytes,
                remote_address,
                None,
            )
            .await?;
        Ok(ForeignCompletion {
            result_rx,
            queue_pair: self.clone(),
        })
    }

    /// Posts a WRITE to the peer's memory, with optional immediate data.
    pub async fn post_write(
        &self,
        source: Frozen,
        remote_address: RemoteAddress,
        immediate: Option<u32>,
    ) -> Result<ForeignCompletion<()>, OperationError> {
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        let bytes = source.len();
        self.link()
            .post(
                OperationMemory::Frozen(source),
                ResultSender::WithoutBuffer(result_tx),
                bytes,
                remote_address,
                immediate,
            )
            .await?;
        Ok(ForeignCompletion {
            result_rx,
            queue_pair: self.clone(),
        })
    }

    /// Posts a receive for one incoming WRITE with immediate data.
    pub fn post_receive(&self) -> Result<(), OperationError> {
        self.link().post_receive()
    }

    /// Waits for the next incoming WRITE with immediate data.
    pub async fn next_immediate(&self) -> Result<ReceivedImmediate, OperationError> {
        self.link().next_immediate().await
    }

    /// Lets the peer write to `memory` until the returned `ExposedMemory` is revoked or dropped.
    /// The queue pair must have been created with `PeerAccess::WriteOnly` or
    /// `PeerAccess::ReadWrite`.
    pub fn expose_for_write(&self, memory: Buffer) -> Result<ExposedMemory<Buffer>, ForeignError> {
        let pool_offset = memory.pool_offset();
        let bytes = memory.len();
        if memory.is_externally_owned() || !self.link().pool().owns_buffer(&memory) {
            return Err(ForeignError::OtherDomain);
        }
        self.expose(memory, pool_offset, bytes, Access::RemoteWrite)
    }

    /// Lets the peer read `memory` until the returned `ExposedMemory` is revoked or dropped. The
    /// queue pair must have been created with `PeerAccess::ReadWrite`.
    pub fn expose_for_read(&self, memory: Frozen) -> Result<ExposedMemory<Frozen>, ForeignError> {
        let pool_offset = memory.pool_offset();
        let bytes = memory.len();
        if memory.is_externally_owned() || !self.link().pool().owns_frozen(&memory) {
            return Err(ForeignError::OtherDomain);
        }
        self.expose(memory, pool_offset, bytes, Access::RemoteRead)
    }

    fn expose<M>(
        &self,
        memory: M,
        pool_offset: usize,
        bytes: usize,
        access: Access,
    ) -> Result<ExposedMemory<M>, ForeignError> {
        let region = self
            .link()
            .register(pool_offset, bytes, access)
            .map_err(ForeignError::Device)?;
        let remote_address = RemoteAddress {
            address: ADDRESS_BASE + pool_offset as u64,
            key: region.remote_key(),
        };
        Ok(ExposedMemory {
            region: Some(region),
            memory: Some(memory),
            remote_address,
            queue_pair: self.clone(),
        })
    }

    /// Returns whether the queue pair can no longer transfer data.
    pub fn is_broken(&self) -> bool {
        self.link().is_broken()
    }

    /// Closes the queue pair and flushes outstanding operations. No data is transferred after this
    /// returns.
    pub fn close(&self) {
        self.link().close_with_error(None, OperationError::Flushed);
    }
}

impl fmt::Debug for ForeignPair {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "ForeignPair({})", self.local_address().number)
    }
}

/// Memory that one peer may access for the lifetime of this value.
pub struct ExposedMemory<M> {
    /// Must be deregistered before the memory is dropped.
    region: Option<MemoryRegion>,
    memory: Option<M>,
    remote_address: RemoteAddress,
    queue_pair: ForeignPair,
}

impl<M> ExposedMemory<M> {
    /// Returns the address and key with which the peer accesses the memory.
    pub fn remote_address(&self) -> RemoteAddress {
        self.remote_address
    }

    /// Revokes the peer's access and returns the memory. If the device fails to deregister the
    /// memory, closes the queue pair and retries once. If that also fails, leaks the memory and
    /// returns `None`.
    pub fn revoke(mut self) -> Option<M> {
        if self.deregister_or_leak() {
            self.memory.take()
        } else {
            None
        }
    }

    fn deregister_or_leak(&mut self) -> bool {
        let Some(region) = self.region.take() else {
            return true;
        };
        let Err((region, error)) = region.deregister() else {
            return true;
        };
        tracing::warn!(%error, "failed to deregister memory exposed to an RDMA client; closing the client's queue pair and retrying");
        self.queue_pair.close();
        match region.deregister() {
            Ok(()) => true,
            Err((region, error)) => {
                tracing::error!(%error, "the RDMA device failed to deregister memory exposed to a client; leaking the memory");
                std::mem::forget((region, self.memory.take()));
                false
            }
        }
    }
}

impl<M> Drop for ExposedMemory<M> {
    fn drop(&mut self) {
        self.deregister_or_leak();
    }
}

impl<M> fmt::Debug for ExposedMemory<M> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "ExposedMemory({:?})", self.remote_address)
    }
}

/// The pending result of a posted operation. Dropping it does not cancel the operation.
pub struct ForeignCompletion<T> {
    result_rx: tokio::sync::oneshot::Receiver<Result<T, OperationError>>,
    queue_pair: ForeignPair,
}

impl<T> ForeignCompletion<T> {
    /// Waits for the operation to complete, and returns its result. Later calls fail with
    /// `Flushed`.
    ///
    /// If the operation times out, the queue pair is closed. After any error, the operation
    /// transfers no more data.
    pub async fn wait(&mut self) -> Result<T, OperationError> {
        if self.result_rx.is_terminated() {
            return Err(OperationError::Flushed);
        }
        let link = self.queue_pair.link();
        let operation_timeout = link.operation_timeout();
        match timeout(operation_timeout, &mut self.result_rx).await {
            Ok(received_result) => received_result.unwrap_or(Err(OperationError::Flushed)),
            Err(_) => {
                link.close_with_error(None, OperationError::RetryExceeded);
                Err(OperationError::RetryExceeded)
            }
        }
    }
}

impl<T> fmt::Debug for ForeignCompletion<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "ForeignCompletion({:?})", self.queue_pair)
    }
}
