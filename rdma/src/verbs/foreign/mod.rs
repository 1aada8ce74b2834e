//! What `crate::foreign` promises, on a device.
//!
//! A domain is one device, one protection domain and one pool, which is registered there for our own operations only. Each queue pair has a
//! completion queue of its own, so that none can starve another; they ring one channel, which a task waits on ([`link`] handles what
//! comes). [`port`] says which GID a queue pair speaks from, [`pair`] brings it up. Dynamically connected targets are reached by queue pairs that are
//! lent ([`initiator_pool`]), where the device is one of mlx5 ([`mlx5`]).
//!
//! Invariant: whatever the device could still touch is alive: a queue pair goes before what its operations hold, and before its
//! completion queue and its protection domain. What cannot be taken from the device is leaked rather than freed.

mod address;
mod initiator;
mod initiator_pool;
mod link;
mod mlx5;
mod port;
mod queue_pair;
mod transport;

use super::cm::port_of;
use super::completion::ReadableChannel;
use super::context::OpenDevice;
use super::device::{SYSFS, available, numa_node};
use super::ffi::{Access, CompletionChannel, CompletionQueue, ProtectionDomain, Region};
use crate::engine::grants::ADDRESS_BASE;
use crate::foreign::{
    Admits, Arrival, DynamicTarget, ForeignConfig, ForeignError, PairAddress, RemoteAddress,
};
use crate::memory::Pool;
use crate::{Buffer, Frozen, OpenError, OperationError};
use address::{AddressHandle, Destination, address_attributes};
use initiator::InitiatorQueuePair;
use initiator_pool::{Initiator, InitiatorPool};
use link::{Link, OperationMemory, Waiter};
use parking_lot::{Mutex, RwLock};
use port::{Gid, Port};
use queue_pair::{ManualQueuePair, RECEIVES_MAX, SENDS_MAX};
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

/// One device with a pool, for queue pairs that are connected manually. Clones share it.
#[derive(Clone)]
pub struct ForeignDomain(Arc<Shared>);

/// Fields that hold what was made of others come first.
pub(super) struct Shared {
    initiators: Arc<InitiatorPool>,
    context: OpenDevice,
    port: Port,
    region: Region,
    domain: Arc<ProtectionDomain>,
    links: RwLock<HashMap<usize, Weak<Link>>>,
    next: AtomicUsize,
    task: Mutex<Option<JoinHandle<()>>>,
    channel: Arc<CompletionChannel>,
    /// Sends are executed by the thread that posts them.
    is_software: bool,
    operation_timeout: Duration,
    pool: Pool,
}

impl ForeignDomain {
    /// Finds the device, and registers the pool with it.
    pub fn open(config: ForeignConfig) -> Result<Self, OpenError> {
        available()?;
        let bytes = config.pool_bytes;
        let failed = |source| OpenError::Device { bytes, source };
        let (context, port) = find_device(&config).map_err(failed)?;
        let pool =
            Pool::create_for_devices(&format!("tenfour-{}", config.name), bytes, numa_node(&context.name()))
                .map_err(|source| OpenError::Memory { bytes, source })?;
        let domain = Arc::new(ProtectionDomain::allocate(&context).map_err(failed)?);
        let memory = pool.mapping().base().as_ptr();
        // SAFETY: the pool's mapping outlives the region by the order of the fields.
        let region = unsafe {
            Region::register_pool(&domain, memory, pool.capacity_bytes(), ADDRESS_BASE, Access::Local)
        };
        let channel = Arc::new(CompletionChannel::create(&context).map_err(failed)?);
        let is_software = !Path::new(SYSFS).join(context.name()).join("device").exists();
        tracing::info!(
            device = context.name(),
            ?port,
            is_software,
            "using RDMA device for foreign queue pairs"
        );
        Ok(Self(Arc::new(Shared {
            initiators: Arc::default(),
            context,
            port,
            region: region.map_err(failed)?,
            domain,
            links: RwLock::default(),
            next: AtomicUsize::new(1),
            task: Mutex::default(),
            channel,
            is_software,
            operation_timeout: config.tunables.operation_timeout.scaled(),
            pool,
        })))
    }

    /// Its memory.
    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    /// Whether its device was taken away: nothing works any more, and another domain may.
    pub fn is_gone(&self) -> bool {
        self.0.context.attributes().is_err()
    }

    /// A queue pair that is not connected yet, of an end that speaks to a GID like `peer`'s where that is known. Needs a runtime.
    pub fn queue_pair(&self, access: Admits, peer: Option<&[u8; 16]>) -> Result<ForeignPair, ForeignError> {
        let shared = &self.0;
        shared.ensure_task().map_err(ForeignError::Device)?;
        let number = shared.next.fetch_add(1, Ordering::Relaxed);
        let create = || {
            let gid = shared.port.gid_for(peer).ok_or(io::ErrorKind::AddrNotAvailable)?;
            let domain = match access {
                Admits::WriteOnly => Arc::new(ProtectionDomain::allocate(&shared.context)?),
                Admits::None | Admits::ReadWrite => shared.domain.clone(),
            };
            let queue = CompletionQueue::create(
                *shared.context,
                SENDS_MAX + RECEIVES_MAX,
                &shared.channel,
                number,
                0,
            )?;
            queue.arm()?;
            let pair = ManualQueuePair::create(&domain, &queue, &shared.port, access)?;
            io::Result::Ok(shared.add_link(number, Transport::Rc(pair, queue), domain, gid))
        };
        create().map_err(ForeignError::Device)
    }

    /// A queue pair that reaches this target, for one transfer: it is connected, admits nothing, and carries no immediate data. Waits for a place as
    /// long as an operation may take.
    pub async fn reach(&self, target: &DynamicTarget) -> Result<ForeignPair, ForeignError> {
        let (shared, target) = (self.0.clone(), *target);
        shared.ensure_task().map_err(ForeignError::Device)?;
        let permit =
            timeout(shared.operation_timeout, shared.initiators.permits.clone().acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok);
        let permit = permit.ok_or_else(|| ForeignError::Device(io::ErrorKind::TimedOut.into()))?;
        // The kernel may have to ask the network where the target is.
        let reached = tokio::task::spawn_blocking(move || {
            let gid = shared.port.gid_for(target.gid.as_ref()).ok_or(ForeignError::State)?;
            let attributes = address_attributes(&target, &shared.port, gid);
            let attributes = attributes.map_err(|reason| ForeignError::NotSupported(reason.to_owned()))?;
            let address = AddressHandle::create(&shared.domain, attributes).map_err(ForeignError::Peer)?;
            let to = Destination { address, target };
            let lease = shared.initiators.lease(|| shared.create_initiator(), &shared.port, to, permit)?;
            let number = lease.initiator.number;
            Ok(shared.add_link(number, Transport::Dc(lease), shared.domain.clone(), gid))
        });
        reached.await.map_err(|_| ForeignError::State)?
    }
}

impl fmt::Debug for ForeignDomain {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "ForeignDomain({}, {:?})", self.0.context.name(), self.0.pool)
    }
}

/// The device that the address leads to, or the first that serves.
fn find_device(config: &ForeignConfig) -> io::Result<(OpenDevice, Port)> {
    let class = (config.tunables.traffic_class, config.tunables.service_level);
    // They stay open meanwhile.
    let all = OpenDevice::all()?;
    let Some(address) = config.address else {
        for context in all {
            if let Some(port) = Port::first(*context, class)? {
                return Ok((context, port));
            }
        }
        let text = "no RDMA device on this machine has an active port with an address";
        return Err(io::Error::other(text));
    };
    let not_found =
        |reason: &str| io::Error::other(format!("no active RDMA device has the address {address}{reason}"));
    let (context, number) = port_of(address).map_err(|error| not_found(&format!(" ({error})")))?;
    let context = all.into_iter().find(|opened| **opened == context).ok_or_else(|| not_found(""))?;
    let port = Port::active(*context, number, Some(address), class)?;
    Ok((context, port.ok_or_else(|| not_found(": its port is down"))?))
}

impl Shared {
    /// Starts the task that handles completions, again if the runtime that ran it has ended.
    fn ensure_task(self: &Arc<Self>) -> io::Result<()> {
        let mut task = self.task.lock();
        if task.as_ref().is_none_or(JoinHandle::is_finished) {
            // SAFETY: the descriptor is open for as long as the channel, which the result owns a share of.
            let channel = unsafe { AsyncFd::register(ReadableChannel(self.channel.clone()))? };
            *task = Some(tokio::spawn(run(Arc::downgrade(self), channel)));
        }
        Ok(())
    }

    /// A link whose completions come by this number.
    fn add_link(
        self: &Arc<Self>,
        number: usize,
        transport: Transport,
        domain: Arc<ProtectionDomain>,
        gid: Gid,
    ) -> ForeignPair {
        let link = Arc::new(Link::new(number, self.clone(), transport, domain, gid));
        self.links.write().insert(number, Arc::downgrade(&link));
        ForeignPair(Arc::new(Owner(link)))
    }

    fn create_initiator(&self) -> Result<Initiator, ForeignError> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let queue = CompletionQueue::create(*self.context, SENDS_MAX, &self.channel, number, 0);
        let queue = queue.map_err(ForeignError::Device)?;
        let pair = InitiatorQueuePair::create(*self.context, &self.domain, &queue, SENDS_MAX)?;
        Ok(Initiator { queue_pair: pair, queue, _domain: self.domain.clone(), number })
    }

    fn remove_link(&self, number: usize) {
        self.links.write().remove(&number);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }
}

async fn run(shared: Weak<Shared>, channel: AsyncFd<ReadableChannel>) {
    loop {
        let Ok(mut ready) = channel.readable().await else { return };
        let Some(number) = channel.get_ref().0.take_event() else {
            ready.clear_ready();
            continue;
        };
        let Some(shared) = shared.upgrade() else { return };
        let link = shared.links.read().get(&number).and_then(Weak::upgrade);
        if let Some(link) = link {
            link.on_completion_event();
        }
        tokio::task::yield_now().await;
    }
}

/// The last handle of a queue pair ends it.
struct Owner(Arc<Link>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.fail(None, OperationError::Flushed);
    }
}

/// One queue pair, connected manually. Clones share it; it ends with the last of them.
#[derive(Clone)]
pub struct ForeignPair(Arc<Owner>);

impl ForeignPair {
    fn link(&self) -> &Arc<Link> {
        &self.0.0
    }

    /// This end, for the other to connect to.
    pub fn local(&self) -> PairAddress {
        self.link().local()
    }

    /// Connects it, once. The other end need not be ready yet: what is sent too early is sent again.
    pub async fn connect(&self, peer: PairAddress) -> Result<(), ForeignError> {
        let link = self.link().clone();
        // The kernel may have to ask the network where the other end is.
        let connected = tokio::task::spawn_blocking(move || link.connect(&peer));
        connected.await.map_err(|_| ForeignError::State)?
    }

    /// Posts a READ of so many bytes from the other end's memory to the beginning of a buffer.
    pub async fn post_read(
        &self,
        into: Buffer,
        bytes: usize,
        from: RemoteAddress,
    ) -> Result<ForeignCompletion<Buffer>, OperationError> {
        let (sender, outcome) = tokio::sync::oneshot::channel();
        self.link().post(OperationMemory::Buffer(into), Waiter::Buffer(sender), bytes, from, None).await?;
        Ok(ForeignCompletion { outcome, pair: self.clone() })
    }

    /// Posts a WRITE into the other end's memory, which also tells it `immediate` if there is one.
    pub async fn post_write(
        &self,
        source: Frozen,
        to: RemoteAddress,
        immediate: Option<u32>,
    ) -> Result<ForeignCompletion<()>, OperationError> {
        let (sender, outcome) = tokio::sync::oneshot::channel();
        let bytes = source.len();
        self.link().post(OperationMemory::Frozen(source), Waiter::Unit(sender), bytes, to, immediate).await?;
        Ok(ForeignCompletion { outcome, pair: self.clone() })
    }

    /// Readies one receive: one WRITE of the other end with immediate data can arrive.
    pub fn post_receive(&self) -> Result<(), OperationError> {
        self.link().post_receive()
    }

    /// The next WRITE with immediate data that has arrived.
    pub async fn arrival(&self) -> Result<Arrival, OperationError> {
        self.link().arrival().await
    }

    /// Lets the other end write to exactly these bytes, until the result ends. Of a queue pair that admits writes.
    pub fn expose_to_write(&self, memory: Buffer) -> Result<Exposed<Buffer>, ForeignError> {
        let (offset, bytes) = (memory.pool_offset(), memory.len());
        if !self.link().pool().owns(&memory) {
            return Err(ForeignError::OtherDomain);
        }
        self.expose(memory, offset, bytes, Access::RemoteWrite)
    }

    /// Lets the other end read exactly these bytes, until the result ends. Of a queue pair that admits everything.
    pub fn expose_to_read(&self, memory: Frozen) -> Result<Exposed<Frozen>, ForeignError> {
        let (offset, bytes) = (memory.pool_offset(), memory.len());
        if !self.link().pool().owns_frozen(&memory) {
            return Err(ForeignError::OtherDomain);
        }
        self.expose(memory, offset, bytes, Access::RemoteRead)
    }

    fn expose<M>(
        &self,
        memory: M,
        offset: usize,
        bytes: usize,
        access: Access,
    ) -> Result<Exposed<M>, ForeignError> {
        let region = self.link().register(offset, bytes, access).map_err(ForeignError::Device)?;
        let remote_address =
            RemoteAddress { address: ADDRESS_BASE + offset as u64, key: region.remote_key() };
        Ok(Exposed { region: Some(region), memory: Some(memory), place: remote_address, pair: self.clone() })
    }

    /// Whether nothing can be moved over it any more.
    pub fn is_broken(&self) -> bool {
        self.link().is_broken()
    }

    /// Ends it: what is outstanding is flushed. When it returns, nothing is moved any more.
    pub fn close(&self) {
        self.link().fail(None, OperationError::Flushed);
    }
}

impl fmt::Debug for ForeignPair {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "ForeignPair({})", self.local().number)
    }
}

/// Memory that one other end may reach, as long as this lives.
pub struct Exposed<M> {
    /// Goes before the memory does.
    region: Option<Region>,
    memory: Option<M>,
    place: RemoteAddress,
    pair: ForeignPair,
}

impl<M> Exposed<M> {
    /// Where it is, for the other end.
    pub fn place(&self) -> RemoteAddress {
        self.place
    }

    /// Takes the memory back. When it returns, the other end can neither read nor write it; `None` when the device did not let go of it,
    /// which costs the connection, and the memory.
    pub fn end(mut self) -> Option<M> {
        if self.deregister() { self.memory.take() } else { None }
    }

    fn deregister(&mut self) -> bool {
        let Some(region) = self.region.take() else { return true };
        let Err((region, error)) = region.deregister() else { return true };
        tracing::warn!(%error, "exposed memory is still in use; destroying its queue pair");
        self.pair.close();
        match region.deregister() {
            Ok(()) => true,
            Err((region, error)) => {
                tracing::error!(%error, "leaking memory: the device failed to deregister it");
                std::mem::forget((region, self.memory.take()));
                false
            }
        }
    }
}

impl<M> Drop for Exposed<M> {
    fn drop(&mut self) {
        self.deregister();
    }
}

impl<M> fmt::Debug for Exposed<M> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Exposed({:?})", self.place)
    }
}

/// What becomes of a posted operation. Dropping it stops nothing.
pub struct ForeignCompletion<T> {
    outcome: tokio::sync::oneshot::Receiver<Result<T, OperationError>>,
    pair: ForeignPair,
}

impl<T> ForeignCompletion<T> {
    /// Waits until the device says that it is done, which it says once. An operation that takes too long ends its queue pair. After an error
    /// nothing is moved by it any more.
    pub async fn done(&mut self) -> Result<T, OperationError> {
        if self.outcome.is_terminated() {
            return Err(OperationError::Flushed);
        }
        let link = self.pair.link();
        let operation_timeout = link.operation_timeout();
        match timeout(operation_timeout, &mut self.outcome).await {
            Ok(outcome) => outcome.unwrap_or(Err(OperationError::Flushed)),
            Err(_) => {
                link.fail(None, OperationError::RetryExceeded);
                Err(OperationError::RetryExceeded)
            }
        }
    }
}

impl<T> fmt::Debug for ForeignCompletion<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "ForeignCompletion({:?})", self.pair)
    }
}
