//! [`Connection`] behaves like an RDMA reliable connected (RC) queue pair, with async operations
//! and owned buffers. It runs over one of three providers (transports): `verbs` for an RDMA device,
//! `shm` for shared memory, or `tcp`. The provider's implementation of a connection is called a
//! `Link`.
//!
//! A connection belongs to a domain, which owns a pool of registered memory. The application can
//! also let the domain use its own memory, which is then called *adopted*. A `Buffer` is writable
//! memory, and a `Frozen` is a shared, immutable view of a buffer.
//!
//! A *grant* permits the peer to access one range of local memory until the grant's TTL expires.

use crate::completion::{Completion, WaiterNotifier};
use crate::config::MESSAGE_BYTES_MAX;
use crate::domain::OpenLink;
use crate::engine::QueuePair;
use crate::engine::grants::{
    AccessRight, DeviceGrant, Grant, ReadGrant, Unsealed, grant_gpu_memory, grant_read, grant_write,
};
use crate::engine::receive_queue::Received;
use crate::engine::send_queue::{CompletionSender, Operation};
use crate::link::Link;
use crate::memory::AdoptedMemory;
use crate::sealed;
use crate::{
    Buffer, ConnectionError, DeviceRegion, Export, Frozen, GrantError, OperationError, Pool,
    Provider, Remote, WriteGrantError,
};
use bytes::Bytes;
use std::fmt;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long `close` waits for the peer to stop using this process's memory. After this time,
/// `close` returns anyway. The memory is then released in the background, once the peer has stopped
/// using it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// One end of a reliable, ordered connection. Clones share the connection, and dropping the last
/// clone closes it.
#[derive(Clone)]
pub struct Connection {
    open_link: Arc<OpenLink>,
}

impl Connection {
    pub(crate) fn new(open_link: OpenLink) -> Self {
        Self {
            open_link: Arc::new(open_link),
        }
    }

    #[cfg(test)]
    pub(crate) fn link(&self) -> &Link {
        &self.open_link.link
    }

    /// Allows the peer to WRITE to exactly this range of the buffer, over this connection. On
    /// failure, the buffer is handed back inside the error.
    pub fn grant_write(
        &self,
        buffer: Buffer,
        range: Range<usize>,
        ttl: Duration,
    ) -> Result<Grant<Unsealed>, WriteGrantError> {
        let queue_pair = self.queue_pair();
        if !queue_pair.pool.owns_buffer(&buffer) {
            return Err(WriteGrantError {
                error: GrantError::OtherDomain,
                buffer,
            });
        }
        let link = &self.open_link.link;
        let adopted_memory = buffer.adopted_memory().cloned();
        let is_buffer_part = buffer.is_part();
        let key_allocator = link.key_allocator(adopted_memory.clone());
        let grant = grant_write(&queue_pair.grants, buffer, range, ttl, key_allocator)?;
        if !is_buffer_part {
            self.count_zero_copy_grant(adopted_memory.as_ref(), grant.remote());
        }
        link.schedule_grant_expiry(ttl);
        Ok(grant)
    }

    /// Allows the peer to READ exactly this range, over this connection.
    #[allow(clippy::needless_pass_by_value)] // `source` is taken by value, to show that the grant shares ownership of the memory.
    pub fn grant_read(
        &self,
        source: Frozen,
        range: Range<usize>,
        ttl: Duration,
    ) -> Result<ReadGrant, GrantError> {
        let queue_pair = self.queue_pair();
        if !queue_pair.pool.owns_frozen(&source) {
            return Err(GrantError::OtherDomain);
        }
        if self.needs_copy(&source) || queue_pair.payload_cipher().is_some() {
            return Err(GrantError::NotShared);
        }
        let link = &self.open_link.link;
        let key_allocator = link.key_allocator(source.adopted_memory().cloned());
        let grant = grant_read(&queue_pair.grants, &source, range, ttl, key_allocator)?;
        self.count_zero_copy_grant(source.adopted_memory(), grant.remote());
        link.schedule_grant_expiry(ttl);
        Ok(grant)
    }

    /// Like [`Connection::grant_read`], for a range of gigabytes. On `verbs`, registering it takes
    /// seconds, so that runs on a blocking thread.
    pub async fn grant_large_read(
        &self,
        source: Frozen,
        range: Range<usize>,
        ttl: Duration,
    ) -> Result<ReadGrant, GrantError> {
        if self.provider() != Provider::Verbs {
            return self.grant_read(source, range, ttl);
        }
        let connection = self.clone();
        let grant = tokio::task::spawn_blocking(move || connection.grant_read(source, range, ttl));
        grant.await.map_err(|_| GrantError::Disconnected)?
    }

    /// Allows the peer to READ exactly this range of GPU memory. Requires an unencrypted `verbs`
    /// connection. On other connections, this fails with [`GrantError::NotShared`], and the caller
    /// must send a copy of the data instead.
    pub fn grant_device_read(
        &self,
        region: &DeviceRegion,
        range: Range<usize>,
        ttl: Duration,
    ) -> Result<DeviceGrant, GrantError> {
        self.grant_device_access(region, &range, AccessRight::Read, ttl)
    }

    /// Like `grant_device_read`, but allows the peer to WRITE. Fails with
    /// [`GrantError::OutOfRange`] if the region is read-only.
    pub fn grant_device_write(
        &self,
        region: &DeviceRegion,
        range: Range<usize>,
        ttl: Duration,
    ) -> Result<DeviceGrant, GrantError> {
        if !region.is_writable() {
            return Err(GrantError::OutOfRange);
        }
        self.grant_device_access(region, &range, AccessRight::Write, ttl)
    }

    fn grant_device_access(
        &self,
        region: &DeviceRegion,
        range: &Range<usize>,
        access: AccessRight,
        ttl: Duration,
    ) -> Result<DeviceGrant, GrantError> {
        let queue_pair = self.queue_pair();
        if !queue_pair.pool.owns_device_region(region) {
            return Err(GrantError::OtherDomain);
        }
        if self.provider() != Provider::Verbs || queue_pair.payload_cipher().is_some() {
            return Err(GrantError::NotShared);
        }
        let link = &self.open_link.link;
        let key_allocator = link.key_allocator(Some(region.adopted_memory().clone()));
        let grant = grant_gpu_memory(
            &queue_pair.grants,
            region,
            range,
            access,
            ttl,
            key_allocator,
        )?;
        self.count_zero_copy_grant(Some(region.adopted_memory()), grant.remote());
        link.schedule_grant_expiry(ttl);
        Ok(grant)
    }

    /// Counts a grant as a zero-copy transfer, if it covers adopted memory on a `verbs` connection.
    /// Only in that case does the RDMA device access the application's memory directly.
    fn count_zero_copy_grant(
        &self,
        adopted_memory: Option<&Arc<AdoptedMemory>>,
        granted_range: Remote,
    ) {
        if let Some(counters) = adopted_memory.and_then(|memory| memory.counters())
            && self.provider() == Provider::Verbs
            && granted_range.bytes > 0
        {
            counters.record_zero_copy_transfer(granted_range.bytes as usize);
        }
    }

    /// Lets an `shm` peer map `export`, an immutable shared-memory buffer. Returns a token that
    /// identifies the buffer. The peer passes that token to [`Connection::map_export`].
    ///
    /// Only the end that accepted the connection can call this method. The peer's access cannot be
    /// revoked.
    pub async fn send_export(&self, export: &Export) -> io::Result<u64> {
        match &self.open_link.link {
            Link::Shm(link) => link.send_export(export).await,
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Maps a buffer that the peer has shared. `token` is the result of the peer's
    /// [`Connection::send_export`] call, and `bytes` is the length to map. The mapping outlives the
    /// connection.
    pub async fn map_export(&self, token: u64, bytes: usize) -> io::Result<Bytes> {
        match &self.open_link.link {
            Link::Shm(link) => link.map_export(token, bytes).await,
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Whether `source` can be used for a WRITE without first being copied into a pool buffer. On
    /// `verbs`, this call also registers memory outside the pool with the RDMA device. A copy is
    /// needed in these cases:
    ///
    /// - on `shm`, for any memory outside the pool;
    /// - on `verbs`, for memory outside the pool that the device cannot register;
    /// - with payload encryption, unless `source` is a whole, exclusively owned buffer.
    pub fn can_send_in_place(&self, source: &Frozen) -> bool {
        !self.needs_copy(source)
            && self
                .open_link
                .link
                .register_host_memory(source.adopted_memory())
                .is_ok()
    }

    /// Like [`Connection::can_send_in_place`], but registers the memory on a blocking thread.
    pub async fn prepare_to_send(&self, source: &Frozen) -> bool {
        !self.needs_copy(source) && self.register_in_background(source.adopted_memory()).await
    }

    /// Whether `buffer` can be the destination of a READ or of a peer's WRITE. On `verbs`, registers
    /// memory outside the pool on a blocking thread.
    pub async fn prepare_to_receive(&self, buffer: &Buffer) -> bool {
        self.pool().owns_buffer(buffer)
            && self.register_in_background(buffer.adopted_memory()).await
    }

    async fn register_in_background(&self, adopted_memory: Option<&Arc<AdoptedMemory>>) -> bool {
        match (&self.open_link.link, adopted_memory) {
            (Link::Verbs(link), Some(memory)) => link.register_in_background(memory).await,
            _ => true,
        }
    }

    /// Whether `source` must be copied before this connection can send it. There are two reasons:
    ///
    /// - An `shm` peer can map only the pool, so it cannot read adopted memory.
    /// - Payload encryption works in place, so it would corrupt the data for other owners of
    ///   `source`.
    fn needs_copy(&self, source: &Frozen) -> bool {
        (source.is_externally_owned() && matches!(self.open_link.link, Link::Shm(_)))
            || (self.queue_pair().payload_cipher().is_some() && !source.is_exclusively_owned())
    }

    /// Waits for space in the send queue, and posts a one-sided WRITE. The WRITE copies all of
    /// `source` to the start of `destination`, a range that the peer has granted. An empty WRITE
    /// needs no grant.
    ///
    /// If `immediate` is given, the peer receives that value through [`Connection::recv`].
    pub async fn post_write(
        &self,
        source: Frozen,
        destination: Remote,
        immediate: Option<u32>,
    ) -> Result<Completion<()>, OperationError> {
        self.validate_and_register_source(&source, destination)?;
        self.post_with_completion(
            [],
            Operation::Write {
                source,
                destination,
                immediate,
            },
        )
        .await
    }

    /// Waits for space in the send queue, and posts a one-sided READ. The READ copies all of
    /// `source`, a range that the peer has granted, to the start of `buffer`. The completion
    /// returns the buffer.
    pub async fn post_read(
        &self,
        buffer: Buffer,
        source: Remote,
    ) -> Result<Completion<Buffer>, OperationError> {
        if !self.queue_pair().pool.owns_buffer(&buffer) || buffer.len() < source.bytes as usize {
            return Err(OperationError::LocalProtection);
        }
        if self.queue_pair().payload_cipher().is_some() {
            return Err(OperationError::LocalProtection);
        }
        self.open_link
            .link
            .register_host_memory(buffer.adopted_memory())?;
        let (result_tx, result_rx) = oneshot::channel();
        let operations = [(
            Operation::Read { buffer, source },
            CompletionSender::Buffer(result_tx),
        )];
        let sequence_number = self.post_chain(operations).await?;
        Ok(Completion::new(
            result_rx,
            self.waiter_notifier(sequence_number),
        ))
    }

    /// Fills `destination` from the start of `source` without a READ, so that it need not be pool
    /// memory. Returns `false` unless this is an unencrypted `shm` connection, `source` is long
    /// enough, and the bytes are in the peer's pool.
    ///
    /// The peer does not check the grant, and may have reused the memory. So trust the bytes only
    /// once READs under the same grant have succeeded at or before the range's start, and, after the
    /// copy, at or beyond its end.
    pub fn copy_unchecked(&self, source: Remote, destination: &mut [u8]) -> bool {
        let Link::Shm(link) = &self.open_link.link else {
            return false;
        };
        self.queue_pair().payload_cipher().is_none()
            && self.is_connected()
            && destination.len() <= source.bytes as usize
            && link.copy_from_peer(source.address, destination)
    }

    /// Waits for space in the send queue, and posts a message of at most [`MESSAGE_BYTES_MAX`]
    /// bytes.
    pub async fn post_send(&self, message: Bytes) -> Result<Completion<()>, OperationError> {
        check_message_size(&message)?;
        self.post_with_completion([], Operation::Send { message })
            .await
    }

    /// Posts a WRITE followed by a SEND. The RDMA device or the peer is notified only once, and
    /// both operations share one completion. The WRITE's data is in the peer's memory before the
    /// peer receives the message.
    pub async fn post_write_then_send(
        &self,
        source: Frozen,
        destination: Remote,
        message: Bytes,
    ) -> Result<Completion<()>, OperationError> {
        self.validate_and_register_source(&source, destination)?;
        check_message_size(&message)?;
        let write_operation = (
            Operation::Write {
                source,
                destination,
                immediate: None,
            },
            CompletionSender::Unsignaled,
        );
        self.post_with_completion([write_operation], Operation::Send { message })
            .await
    }

    /// Calls [`Connection::post_write`] and waits for the completion.
    pub async fn write(
        &self,
        source: Frozen,
        destination: Remote,
        immediate: Option<u32>,
    ) -> Result<(), OperationError> {
        self.post_write(source, destination, immediate).await?.await
    }

    /// Calls [`Connection::post_read`] and waits for the completion.
    pub async fn read(&self, buffer: Buffer, source: Remote) -> Result<Buffer, OperationError> {
        self.post_read(buffer, source).await?.await
    }

    /// Calls [`Connection::post_send`] and waits for the completion.
    pub async fn send(&self, message: Bytes) -> Result<(), OperationError> {
        self.post_send(message).await?.await
    }

    /// Returns the next message or immediate value, in the order in which the peer posted them.
    /// Anything that arrived before a connection failure is still delivered.
    ///
    /// Only one task should call this method, because concurrent callers would each get only some
    /// of the messages. The method is cancel safe.
    pub async fn recv(&self) -> Result<Received, ConnectionError> {
        let queue_pair = self.queue_pair();
        loop {
            let received = queue_pair.receive_queue.receive().await?;
            let Some(cipher) = queue_pair.payload_cipher() else {
                return Ok(received);
            };
            match sealed::open(queue_pair, cipher, &received) {
                Ok(Some(decrypted)) => return Ok(decrypted),
                Ok(None) => {}
                Err(error) => self
                    .open_link
                    .link
                    .fail(ConnectionError::Rejected(error), OperationError::Flushed),
            }
        }
    }

    /// Returns the domain's memory pool. On a NUMA machine, allocations through the returned `Pool`
    /// prefer the NUMA node of this connection's RDMA device.
    pub fn pool(&self) -> &Pool {
        &self.queue_pair().pool
    }

    /// Returns the application-defined data that the peer sent when it connected or accepted.
    pub fn peer_private_data(&self) -> &[u8] {
        self.queue_pair()
            .peer_private_data
            .get()
            .map_or(&[], Vec::as_slice)
    }

    pub fn provider(&self) -> Provider {
        self.open_link.link.provider()
    }

    /// Returns a value that is unique to this encrypted connection and known only to its two ends.
    /// Returns `None` on a plaintext connection.
    ///
    /// Include this value in an authentication proof to prevent a man in the middle from relaying
    /// the proof. This works even if the attacker has the cluster's shared key.
    pub fn channel_binding(&self) -> Option<[u8; 32]> {
        self.queue_pair().encryption_state.get()?.channel_binding
    }

    /// Whether all traffic on the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.channel_binding().is_some()
    }

    /// Whether this end requested encryption. If it did and the connection is unencrypted, then
    /// either the peer does not support encryption, or the handshake was tampered with.
    pub fn requested_encryption(&self) -> bool {
        self.queue_pair()
            .encryption_state
            .get()
            .is_some_and(|encryption_state| encryption_state.prefers_encryption)
    }

    /// Returns the file descriptor by which the peer detects that this process is alive. When the
    /// process exits, the kernel closes the descriptor, and the peer notices.
    ///
    /// A forked child inherits the descriptor. A killed parent therefore appears alive until the
    /// child closes its copy.
    pub fn liveness_fd(&self) -> BorrowedFd<'_> {
        self.open_link.link.liveness_fd()
    }

    /// Returns the connection's id, which is unique within this process.
    pub fn id(&self) -> u64 {
        self.queue_pair().id
    }

    /// Whether the connection is still usable, meaning that it is not in the error state. This does
    /// not probe the peer, so it reflects only failures that were already noticed.
    pub fn is_connected(&self) -> bool {
        self.queue_pair().error().is_none()
    }

    /// Returns the error that ended the connection, if any.
    pub fn error(&self) -> Option<ConnectionError> {
        self.queue_pair().error()
    }

    /// Waits until the connection enters the error state.
    pub async fn closed(&self) {
        self.queue_pair().wait_for_failure().await;
    }

    /// Puts the connection in the error state, which fails all outstanding operations and notifies
    /// the peer. Then waits briefly for the peer to stop using this process's memory. Memory is not
    /// reused for as long as the peer can still access it.
    pub async fn close(&self) {
        let link = &self.open_link.link;
        link.fail(ConnectionError::Closed, OperationError::Flushed);
        // A timeout is harmless, because the memory is not reused until the peer releases it.
        let _ = timeout(CLOSE_TIMEOUT.scaled(), link.wait_for_shutdown()).await;
    }

    fn queue_pair(&self) -> &QueuePair {
        self.open_link.link.queue_pair()
    }

    fn waiter_notifier(&self, sequence_number: u64) -> Option<WaiterNotifier> {
        match self.open_link.link {
            Link::Shm(_) => Some(WaiterNotifier {
                open_link: self.open_link.clone(),
                sequence_number,
            }),
            Link::Tcp(_) | Link::Verbs(_) => None,
        }
    }

    fn validate_and_register_source(
        &self,
        source: &Frozen,
        destination: Remote,
    ) -> Result<(), OperationError> {
        let is_usable_source =
            self.queue_pair().pool.owns_frozen(source) && !self.needs_copy(source);
        if !is_usable_source || source.len() > destination.bytes as usize {
            return Err(OperationError::LocalProtection);
        }
        self.open_link
            .link
            .register_host_memory(source.adopted_memory())
    }

    async fn post_with_completion<const N: usize>(
        &self,
        leading_operations: [(Operation, CompletionSender); N],
        last_operation: Operation,
    ) -> Result<Completion<()>, OperationError> {
        let (result_tx, result_rx) = oneshot::channel();
        let sequence_number = self
            .post_chain(
                leading_operations
                    .into_iter()
                    .chain([(last_operation, CompletionSender::WithoutBuffer(result_tx))]),
            )
            .await?;
        Ok(Completion::new(
            result_rx,
            self.waiter_notifier(sequence_number),
        ))
    }

    /// Posts the operations in `chain` back to back, with no other operation in between, and
    /// notifies the peer once. Returns the sequence number that identifies the chain's completion.
    async fn post_chain(
        &self,
        chain: impl IntoIterator<Item = (Operation, CompletionSender), IntoIter: ExactSizeChain>,
    ) -> Result<u64, OperationError> {
        let chain = chain.into_iter();
        let link = &self.open_link.link;
        let send_queue = &self.queue_pair().send_queue;
        if let Some(cipher) = self.queue_pair().payload_cipher() {
            let chain: Vec<_> = chain.collect();
            let queue_entry_count = sealed::encrypted_queue_entry_count(&chain);
            if !send_queue.has_space_for(queue_entry_count) {
                link.request_completion(u64::MAX);
            }
            let reservation = send_queue.reserve(queue_entry_count).await?;
            // Hold the cipher's lock while posting, so that operations are posted in the order in
            // which they were encrypted.
            let mut encryption_guard = cipher.lock_for_encryption();
            let sequence_number =
                link.post(sealed::encrypt_chain(&mut encryption_guard, chain)?.into_iter())?;
            reservation.commit();
            return Ok(sequence_number);
        }
        let queue_entry_count = chain.queue_entry_count();
        if !send_queue.try_reserve(queue_entry_count)? {
            // The send queue is full, and an entry is freed only when its operation completes. Ask
            // the provider to report completions promptly. `u64::MAX` selects all posted
            // operations.
            link.request_completion(u64::MAX);
            let reservation = send_queue.reserve(queue_entry_count).await?;
            let sequence_number = link.post(chain)?;
            reservation.commit();
            return Ok(sequence_number);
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

/// An iterator over operations to post, which knows how many send queue entries they need.
trait ExactSizeChain: Iterator<Item = (Operation, CompletionSender)> {
    fn queue_entry_count(&self) -> u32;
}

impl<I: Iterator<Item = (Operation, CompletionSender)>> ExactSizeChain for I {
    fn queue_entry_count(&self) -> u32 {
        self.size_hint().0 as u32
    }
}

fn check_message_size(message: &Bytes) -> Result<(), OperationError> {
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(OperationError::MessageTooLong);
    }
    Ok(())
}
