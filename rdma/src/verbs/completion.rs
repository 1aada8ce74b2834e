//! Polls RDMA completion queues, and dispatches the completions to their connections.
//!
//! A device has up to one poller per CPU core. A poller owns a completion channel and the queues
//! that report to it. Its task runs on the device's NUMA node ([`super::threads`]), and waits on
//! that channel. Once all its queues are empty, the task keeps polling them for
//! `busy_poll_duration` before it sleeps.
//!
//! A caller that waits for a completion may also poll the queue directly (`poll_all`).
//!
//! Invariant: each queue's completions are handled one at a time, in queue order. A lock ensures
//! this when several threads poll.

use super::context::{Context, OpenDevice};
use super::ffi::{CompletionChannel, CompletionQueue};
use super::threads::runtime_for_numa_node;
use crate::verbs::sys::ibv_wc;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::io;
use std::mem::zeroed;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;
use tokio::task::JoinHandle;

/// Entries per completion queue. Once connections have reserved all of a queue's entries, another
/// queue is created. mlx5 adds one entry, and rounds up to a power of two.
const CQ_ENTRIES_MAX: u32 = 8191;
/// Maximum number of completions fetched per poll.
const POLL_BATCH_SIZE: usize = 32;

/// Handles the completions of one connection.
pub(super) trait CompletionHandler: Send + Sync {
    /// Handles a completed work request of this connection.
    fn complete(&self, completion: &ibv_wc);
}

/// The completion handlers of a device's connections, keyed by connection number. The upper 32 bits
/// of each work request id hold that number, so a completion can be routed to its connection.
#[derive(Default)]
pub(super) struct CompletionHandlerTable {
    handlers_by_connection_number: RwLock<HashMap<u32, Weak<dyn CompletionHandler>>>,
    next_connection_number: AtomicU32,
}

impl CompletionHandlerTable {
    /// Returns a unique connection number.
    pub(super) fn allocate_connection_number(&self) -> u32 {
        self.next_connection_number.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn insert(&self, connection_number: u32, handler: Weak<dyn CompletionHandler>) {
        self.handlers_by_connection_number
            .write()
            .insert(connection_number, handler);
    }

    pub(super) fn remove(&self, connection_number: u32) {
        self.handlers_by_connection_number
            .write()
            .remove(&connection_number);
    }

    fn get(&self, connection_number: u32) -> Option<Arc<dyn CompletionHandler>> {
        self.handlers_by_connection_number
            .read()
            .get(&connection_number)
            .and_then(Weak::upgrade)
    }
}

/// A completion channel, the completion queues that report to it, and the task that polls them.
pub(super) struct CompletionPoller {
    context: Context,
    /// The NUMA node of the device.
    numa_node: Option<usize>,
    completion_vector: u32,
    entries_per_queue: u32,
    completion_handlers: Arc<CompletionHandlerTable>,
    busy_poll_duration: Duration,
    queues: Mutex<Vec<Arc<SharedCompletionQueue>>>,
    polling_task: Mutex<Option<JoinHandle<()>>>,
    channel: Arc<CompletionChannel>,
}

/// A completion queue shared by connections, which reserve its entries.
pub(super) struct SharedCompletionQueue {
    pub(super) queue: CompletionQueue,
    /// Held while completions are polled and handled.
    poll_lock: Mutex<()>,
    reserved_entry_count: Mutex<u32>,
    capacity: u32,
    completion_handlers: Arc<CompletionHandlerTable>,
}

/// Completion queue entries that one connection has reserved, enough for all its outstanding work
/// requests.
pub(super) struct CqReservation {
    pub(super) shared_queue: Arc<SharedCompletionQueue>,
    entry_count: u32,
}

impl Drop for CqReservation {
    fn drop(&mut self) {
        *self.shared_queue.reserved_entry_count.lock() -= self.entry_count;
    }
}

impl CompletionPoller {
    pub(super) fn create(
        device: &OpenDevice,
        numa_node: Option<usize>,
        completion_vector: u32,
        device_cq_entries_max: u32,
        completion_handlers: Arc<CompletionHandlerTable>,
        busy_poll_duration: Duration,
    ) -> io::Result<Arc<Self>> {
        let channel = Arc::new(CompletionChannel::create(device)?);
        let entries_per_queue = CQ_ENTRIES_MAX.min(device_cq_entries_max);
        let queues = Mutex::default();
        let polling_task = Mutex::default();
        let context = **device;
        Ok(Arc::new(Self {
            context,
            numa_node,
            completion_vector,
            entries_per_queue,
            completion_handlers,
            busy_poll_duration,
            queues,
            polling_task,
            channel,
        }))
    }

    /// Returns the number of entries that connections have reserved across all of this poller's
    /// queues.
    pub(super) fn reserved_entry_count(&self) -> u32 {
        self.queues
            .lock()
            .iter()
            .map(|queue| *queue.reserved_entry_count.lock())
            .sum()
    }

    /// Reserves `entry_count` entries in a completion queue. Creates a queue if no existing one has
    /// enough unreserved entries.
    pub(super) fn reserve_entries(self: &Arc<Self>, entry_count: u32) -> io::Result<CqReservation> {
        self.ensure_polling_task()?;
        let mut queues = self.queues.lock();
        for shared_queue in queues.iter() {
            let mut reserved_entry_count = shared_queue.reserved_entry_count.lock();
            if *reserved_entry_count + entry_count <= shared_queue.capacity {
                *reserved_entry_count += entry_count;
                return Ok(CqReservation {
                    shared_queue: shared_queue.clone(),
                    entry_count,
                });
            }
        }
        let queue_index = queues.len();
        let queue = CompletionQueue::create(
            self.context,
            self.entries_per_queue,
            &self.channel,
            queue_index,
            self.completion_vector,
        )?;
        queue.arm()?;
        let poll_lock = Mutex::new(());
        let reserved_entry_count = Mutex::new(entry_count);
        let completion_handlers = self.completion_handlers.clone();
        let shared_queue = Arc::new(SharedCompletionQueue {
            queue,
            poll_lock,
            reserved_entry_count,
            capacity: self.entries_per_queue,
            completion_handlers,
        });
        queues.push(shared_queue.clone());
        Ok(CqReservation {
            shared_queue,
            entry_count,
        })
    }

    /// Starts the polling task, or restarts it if its runtime has shut down.
    fn ensure_polling_task(self: &Arc<Self>) -> io::Result<()> {
        let mut polling_task = self.polling_task.lock();
        if polling_task.as_ref().is_none_or(JoinHandle::is_finished) {
            let runtime = runtime_for_numa_node(self.numa_node)?;
            let _runtime_guard = runtime.enter();
            // SAFETY: the descriptor stays open as long as the channel exists, and the `AsyncFd`
            // keeps the channel alive.
            let channel = unsafe { AsyncFd::register(ReadableChannel(self.channel.clone()))? };
            *polling_task = Some(runtime.spawn(run_poller(Arc::downgrade(self), channel)));
        }
        Ok(())
    }

    async fn handle_queue_event(&self, queue_index: usize) {
        let Some(shared_queue) = self.queues.lock().get(queue_index).cloned() else {
            return;
        };
        if let Err(error) = shared_queue.queue.arm() {
            tracing::error!(%error, "failed to arm an RDMA completion queue");
        }
        // Drain the queue after arming it, since completions that arrived before it was armed raise
        // no event. Poll the other queues too. Their events are not read until this loop ends,
        // which under load may never happen.
        let mut last_completion_at = Instant::now();
        loop {
            match self.poll_each_queue_once() {
                0 if last_completion_at.elapsed() >= self.busy_poll_duration => return,
                0 => {}
                _ => last_completion_at = Instant::now(),
            }
            tokio::task::yield_now().await;
        }
    }

    /// Handles up to one batch of completions per queue, and returns how many it handled.
    fn poll_each_queue_once(&self) -> usize {
        // Lock `queues` only during each lookup, so that completion handlers run without that lock.
        let queue_at = |index: usize| self.queues.lock().get(index).cloned();
        (0..)
            .map_while(queue_at)
            .map(|queue| queue.poll_once())
            .sum()
    }
}

impl Drop for CompletionPoller {
    fn drop(&mut self) {
        if let Some(task) = self.polling_task.lock().take() {
            task.abort();
        }
    }
}

/// Adapts a completion channel to `AsyncFd`.
pub(super) struct ReadableChannel(pub(super) Arc<CompletionChannel>);

impl AsRawFd for ReadableChannel {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl AsFd for ReadableChannel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

async fn run_poller(poller: Weak<CompletionPoller>, channel: AsyncFd<ReadableChannel>) {
    loop {
        let Ok(mut ready) = channel.readable().await else {
            return;
        };
        let Some(poller) = poller.upgrade() else {
            return;
        };
        match channel.get_ref().0.take_event() {
            Some(queue_index) => poller.handle_queue_event(queue_index).await,
            None => ready.clear_ready(),
        }
    }
}

impl SharedCompletionQueue {
    /// Handles up to one batch of completions, and returns how many it handled.
    pub(super) fn poll_once(&self) -> usize {
        let _guard = self.poll_lock.lock();
        // SAFETY: plain structures of numbers, for the library to fill in.
        let mut completions: [ibv_wc; POLL_BATCH_SIZE] = unsafe { zeroed() };
        let completion_count = self.queue.poll(&mut completions);
        for completion in completions.iter().take(completion_count) {
            if let Some(handler) = self
                .completion_handlers
                .get((completion.wr_id >> 32) as u32)
            {
                handler.complete(completion);
            }
        }
        completion_count
    }

    /// Handles all available completions.
    pub(super) fn poll_all(&self) {
        while self.poll_once() == POLL_BATCH_SIZE {}
    }
}
