//! A connection as its users see it: an RC queue pair with tokio's waiting and Rust's ownership.

use crate::completion::{Completion, Interest};
use crate::config::MESSAGE_BYTES_MAX;
use crate::domain::OpenLink;
use crate::engine::QueuePair;
use crate::engine::grants::{
    DeviceGrant, Grant, Open, ReadGrant, Right, grant_device, grant_read, grant_write,
};
use crate::engine::receive_queue::Received;
use crate::engine::send_queue::{Completer, Operation};
use crate::link::Link;
use crate::sealed;
use crate::{
    Buffer, ConnectionError, DeviceRegion, Frozen, GrantError, NotGranted, OperationError, Pool, Provider,
    Remote,
};
use bytes::Bytes;
use std::fmt;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// `close` waits so long for the peer to let go of our memory; it goes on without anyone waiting for it.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

/// One end of a reliable, ordered connection. Clones share it; the last one dropped closes it.
#[derive(Clone)]
pub struct Connection {
    handle: Arc<OpenLink>,
}

impl Connection {
    pub(crate) fn new(link: OpenLink) -> Self {
        Self { handle: Arc::new(link) }
    }

    #[cfg(all(test, feature = "verbs"))]
    pub(crate) fn link(&self) -> &Link {
        &self.handle.link
    }

    /// The peer may WRITE to exactly this range of the buffer, over this connection. What is not granted comes back.
    pub fn grant_write(
        &self,
        buffer: Buffer,
        range: Range<usize>,
        expires: Duration,
    ) -> Result<Grant<Open>, NotGranted> {
        let queue_pair = self.queue_pair();
        if !queue_pair.pool.owns(&buffer) {
            return Err(NotGranted { error: GrantError::OtherDomain, buffer });
        }
        let link = &self.handle.link;
        let keys = link.key_allocator(buffer.host().cloned());
        let granted = grant_write(&queue_pair.grants, buffer, range, expires, keys)?;
        link.schedule_expiry(expires);
        Ok(granted)
    }

    /// The peer may READ exactly this range, over this connection.
    #[allow(clippy::needless_pass_by_value)] // The grant becomes an owner of the memory; the signature says so.
    pub fn grant_read(
        &self,
        source: Frozen,
        range: Range<usize>,
        expires: Duration,
    ) -> Result<ReadGrant, GrantError> {
        let queue_pair = self.queue_pair();
        if !queue_pair.pool.owns_frozen(&source) {
            return Err(GrantError::OtherDomain);
        }
        if self.is_inaccessible(&source) || queue_pair.payload_cipher().is_some() {
            return Err(GrantError::NotShared);
        }
        let link = &self.handle.link;
        let keys = link.key_allocator(source.host().cloned());
        let granted = grant_read(&queue_pair.grants, &source, range, expires, keys)?;
        link.schedule_expiry(expires);
        Ok(granted)
    }

    /// The peer may READ exactly this range of a device's memory, over this connection: one of an RDMA device, in plain text. Others have to be
    /// given a copy ([`GrantError::NotShared`]).
    pub fn grant_device_read(
        &self,
        region: &DeviceRegion,
        range: Range<usize>,
        expires: Duration,
    ) -> Result<DeviceGrant, GrantError> {
        self.grant_device(region, &range, Right::Read, expires)
    }

    /// The same for WRITEs.
    pub fn grant_device_write(
        &self,
        region: &DeviceRegion,
        range: Range<usize>,
        expires: Duration,
    ) -> Result<DeviceGrant, GrantError> {
        if !region.is_writable() {
            return Err(GrantError::OutOfRange);
        }
        self.grant_device(region, &range, Right::Write, expires)
    }

    fn grant_device(
        &self,
        region: &DeviceRegion,
        range: &Range<usize>,
        access: Right,
        expires: Duration,
    ) -> Result<DeviceGrant, GrantError> {
        let queue_pair = self.queue_pair();
        if !queue_pair.pool.owns_region(region) {
            return Err(GrantError::OtherDomain);
        }
        if self.provider() != Provider::Verbs || queue_pair.payload_cipher().is_some() {
            return Err(GrantError::NotShared);
        }
        let link = &self.handle.link;
        let keys = link.key_allocator(Some(region.host().clone()));
        let granted = grant_device(&queue_pair.grants, region, range, access, expires, keys)?;
        link.schedule_expiry(expires);
        Ok(granted)
    }

    /// Whether a WRITE can be made of these bytes, without a copy in the pool: those of the pool always; memory of others not over
    /// shared memory, and over a device if it takes it. On a connection that encrypts payloads: whole buffers that nobody else holds.
    pub fn can_send(&self, source: &Frozen) -> bool {
        !self.is_inaccessible(source) && self.handle.link.prepare(source.host()).is_ok()
    }

    /// Peers that share memory map the pool and nothing else; and nobody else's bytes are encrypted where they lie.
    fn is_inaccessible(&self, source: &Frozen) -> bool {
        (source.is_host() && matches!(self.handle.link, Link::Shm(_)))
            || (self.queue_pair().payload_cipher().is_some() && !source.is_unique())
    }

    /// Waits for a place in the send queue and posts a one-sided WRITE of all of `source` to the beginning of `to`; with
    /// immediate data, the peer's [`Connection::recv`] learns of it. An empty WRITE needs no grant.
    pub async fn post_write(
        &self,
        source: Frozen,
        to: Remote,
        immediate: Option<u32>,
    ) -> Result<Completion<()>, OperationError> {
        self.check_write(&source, to)?;
        self.post_unit([], Operation::Write { source, to, immediate }).await
    }

    /// Waits for a place and posts a one-sided READ of all of `from` into the beginning of `into`, which comes back with the
    /// completion.
    pub async fn post_read(&self, into: Buffer, from: Remote) -> Result<Completion<Buffer>, OperationError> {
        if !self.queue_pair().pool.owns(&into) || into.len() < from.bytes as usize {
            return Err(OperationError::LocalProtection);
        }
        if self.queue_pair().payload_cipher().is_some() {
            return Err(OperationError::LocalProtection);
        }
        self.handle.link.prepare(into.host())?;
        let (done, receiver) = oneshot::channel();
        let operations = [(Operation::Read { into, from }, Completer::Buffer(done))];
        let sequence = self.post(operations).await?;
        Ok(Completion::new(receiver, self.interest(sequence)))
    }

    /// Waits for a place and posts a message of at most [`MESSAGE_BYTES_MAX`] bytes.
    pub async fn post_send(&self, message: Bytes) -> Result<Completion<()>, OperationError> {
        check_message(&message)?;
        self.post_unit([], Operation::Send { message }).await
    }

    /// A WRITE and then a SEND, with one doorbell and one completion: the WRITE is placed before the message is received.
    pub async fn post_write_then_send(
        &self,
        source: Frozen,
        to: Remote,
        message: Bytes,
    ) -> Result<Completion<()>, OperationError> {
        self.check_write(&source, to)?;
        check_message(&message)?;
        let write = (Operation::Write { source, to, immediate: None }, Completer::ByNext);
        self.post_unit([write], Operation::Send { message }).await
    }

    /// [`Connection::post_write`] and its completion.
    pub async fn write(
        &self,
        source: Frozen,
        to: Remote,
        immediate: Option<u32>,
    ) -> Result<(), OperationError> {
        self.post_write(source, to, immediate).await?.await
    }

    /// [`Connection::post_read`] and its completion.
    pub async fn read(&self, into: Buffer, from: Remote) -> Result<Buffer, OperationError> {
        self.post_read(into, from).await?.await
    }

    /// [`Connection::post_send`] and its completion.
    pub async fn send(&self, message: Bytes) -> Result<(), OperationError> {
        self.post_send(message).await?.await
    }

    /// The next message or immediate, in the order of the peer's posts. What arrived before the connection failed is still
    /// delivered. Meant for one consumer: two would share what arrives. Dropping the future loses nothing.
    pub async fn recv(&self) -> Result<Received, ConnectionError> {
        let queue_pair = self.queue_pair();
        loop {
            let received = queue_pair.receives.receive().await?;
            let Some(payloads) = queue_pair.payload_cipher() else { return Ok(received) };
            match sealed::open(queue_pair, payloads, &received) {
                Ok(Some(received)) => return Ok(received),
                Ok(None) => {}
                Err(error) => {
                    self.handle.link.fail(ConnectionError::Rejected(error), OperationError::Flushed)
                }
            }
        }
    }

    /// The domain's memory. Of several NUMA nodes, what is near the device of this connection is given out first.
    pub fn pool(&self) -> &Pool {
        &self.queue_pair().pool
    }

    /// What the peer said when it connected or accepted.
    pub fn peer_private_data(&self) -> &[u8] {
        self.queue_pair().peer_private_data.get().map_or(&[], Vec::as_slice)
    }

    /// What carries it.
    pub fn provider(&self) -> Provider {
        self.handle.link.provider()
    }

    /// Of an encrypted connection: a value that only its two ends have, and of no other one. Two that prove something over it to each
    /// other know that nobody is between them, also where everybody has the cluster key. None of a connection in plain text.
    pub fn channel_binding(&self) -> Option<[u8; 32]> {
        self.queue_pair().protection.get()?.binding
    }

    /// Whether all that goes over it is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.channel_binding().is_some()
    }

    /// Whether this end wanted the connection to be encrypted. With a peer that can encrypt, it is then, unless somebody between them
    /// changed what they said.
    pub fn wanted_encryption(&self) -> bool {
        self.queue_pair().protection.get().is_some_and(|protection| protection.is_preferred)
    }

    /// Closed by the system when this process is gone, which tells the peer. A child after a fork has a copy: while it is open there, a
    /// parent that was killed seems to live.
    pub fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.handle.link.liveness_fd()
    }

    /// Unique in this process.
    pub fn id(&self) -> u64 {
        self.queue_pair().id
    }

    /// Whether it is not in its error state. Knows only what the peer, its death or a failed operation has told.
    pub fn is_connected(&self) -> bool {
        self.queue_pair().error().is_none()
    }

    /// Why it is in its error state, if it is.
    pub fn error(&self) -> Option<ConnectionError> {
        self.queue_pair().error()
    }

    /// Waits until it is in its error state.
    pub async fn closed(&self) {
        self.queue_pair().failed().await;
    }

    /// Moves to the error state: everything outstanding is flushed, the peer is told. Waits a moment for the peer to let go
    /// of our memory; what it still holds stays in quarantine.
    pub async fn close(&self) {
        let link = &self.handle.link;
        link.fail(ConnectionError::Closed, OperationError::Flushed);
        // Elapsed: the quarantine goes on without us.
        let _ = timeout(CLOSE_WAIT.scaled(), link.wait_for_shutdown()).await;
    }

    fn queue_pair(&self) -> &QueuePair {
        self.handle.link.queue_pair()
    }

    fn interest(&self, sequence: u64) -> Option<Interest> {
        match self.handle.link {
            Link::Shm(_) => Some(Interest { connection: self.handle.clone(), sequence }),
            Link::Tcp(_) => None,
            #[cfg(feature = "verbs")]
            Link::Verbs(_) => None,
        }
    }

    fn check_write(&self, source: &Frozen, to: Remote) -> Result<(), OperationError> {
        let is_local = self.queue_pair().pool.owns_frozen(source) && !self.is_inaccessible(source);
        if !is_local || source.len() > to.bytes as usize {
            return Err(OperationError::LocalProtection);
        }
        self.handle.link.prepare(source.host())
    }

    async fn post_unit<const N: usize>(
        &self,
        chain: [(Operation, Completer); N],
        last: Operation,
    ) -> Result<Completion<()>, OperationError> {
        let (done, receiver) = oneshot::channel();
        let sequence = self.post(chain.into_iter().chain([(last, Completer::Unit(done))])).await?;
        Ok(Completion::new(receiver, self.interest(sequence)))
    }

    /// Posts a chain as one: nothing comes between, and the peer is notified once.
    async fn post(
        &self,
        chain: impl IntoIterator<Item = (Operation, Completer), IntoIter: ExactSizeChain>,
    ) -> Result<u64, OperationError> {
        let chain = chain.into_iter();
        let (link, sends) = (&self.handle.link, &self.queue_pair().sends);
        if let Some(payloads) = self.queue_pair().payload_cipher() {
            let chain: Vec<_> = chain.collect();
            let queue_entries = sealed::queue_entries(&chain);
            if !sends.has_capacity(queue_entries) {
                link.request_completion(u64::MAX);
            }
            let reserved = sends.reserve(queue_entries).await?;
            // Posted in the order in which it is sealed.
            let mut sealing = payloads.seal();
            let posted = link.post(sealed::seal(&mut sealing, chain)?.into_iter())?;
            reserved.commit();
            return Ok(posted);
        }
        let queue_entries = chain.queue_entries();
        if !sends.try_reserve(queue_entries)? {
            // Whoever waits for a place wants the oldest completions noticed.
            link.request_completion(u64::MAX);
            let reserved = sends.reserve(queue_entries).await?;
            let posted = link.post(chain)?;
            reserved.commit();
            return Ok(posted);
        }
        link.post(chain)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Connection({} #{}", self.provider(), self.id())?;
        match self.error() {
            Some(error) => write!(out, ", {error})"),
            None => out.write_str(")"),
        }
    }
}

/// A chain of operations that knows its length.
trait ExactSizeChain: Iterator<Item = (Operation, Completer)> {
    fn queue_entries(&self) -> u32;
}

impl<I: Iterator<Item = (Operation, Completer)>> ExactSizeChain for I {
    fn queue_entries(&self) -> u32 {
        self.size_hint().0 as u32
    }
}

fn check_message(message: &Bytes) -> Result<(), OperationError> {
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(OperationError::MessageTooLong);
    }
    Ok(())
}
