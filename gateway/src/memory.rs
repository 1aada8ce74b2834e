//! Registered memory for requests, so that none of them waits for ever and none is served twice before another once.
//!
//! **Nobody waits for memory while holding some**, but whoever is at the turnstile, and only one is. So whoever holds memory will
//! finish and return it, and whoever waits is served in the order of arrival. A request that could go faster with more
//! memory takes it only when it is there ([`Memory::try_take`]).
//!
//! Who reads for a client gives back what it has gathered when the client pauses and others need it ([`ReadaheadPool`]); what the client's connection
//! holds meanwhile is bounded ([`Memory::lend`]).
//!
//! The *spares* are set aside at the start, each for one record: a shard that has to be written again, to another target,
//! is copied into one, at a moment when its request holds a whole stripe.

pub(crate) mod buffer_pool;
pub(crate) mod readahead_pool;

use buffer_pool::BufferPool;
use bytes::Bytes;
use parking_lot::Mutex;
use readahead_pool::ReadaheadPool;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_encryption::PLAIN_BYTES;
use tenfour_rdma::{Buffer, Frozen, Pool};
use tenfour_types::record::RECORD_BYTES_MAX;
use tokio::time::{sleep, timeout};

/// Spares, at most; and the share of the pool that they may take.
const SPARES_MAX: usize = 12;
const SPARES_POOL_DIVISOR: usize = 8;
/// The part of the pool that may be on its way to clients, who may take it when they please.
const LENT_POOL_DIVISOR: usize = 4;
/// Packages that are decrypted for a client at once, when connections do not hold too much already: a shard's, as plain text goes out. Each write
/// wakes the client, and with a quarter of this a GET takes a fifth more CPU.
pub(crate) const DECRYPT_BATCH_PACKAGES: usize = 16;
/// Who waits for memory looks this often whether a client has taken long.
const RECLAIM_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a spare is looked for while there is none.
const SPARE_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct Memory {
    pool: Pool,
    turnstile: tokio::sync::Mutex<()>,
    acquire_timeout: Duration,
    readahead: Arc<ReadaheadPool>,
    lent_bytes: Arc<AtomicUsize>,
    spares: Mutex<Spares>,
    /// Not registered: for one package that is to be encrypted.
    pub(crate) to_encrypt: BufferPool,
    /// For [`DECRYPT_BATCH_PACKAGES`] that were decrypted.
    pub(crate) decrypted: BufferPool,
}

#[derive(Default)]
struct Spares {
    free: Vec<Buffer>,
    /// Given back, but an operation may still read them.
    still_in_use: Vec<Frozen>,
}

/// No memory came in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out waiting for free memory")]
pub(crate) struct Exhausted;

impl Memory {
    pub(crate) fn new(pool: Pool, acquire_timeout: Duration) -> Self {
        let count = (pool.capacity_bytes() / SPARES_POOL_DIVISOR / RECORD_BYTES_MAX).clamp(1, SPARES_MAX);
        let free = (0..count).filter_map(|_| pool.try_lease(RECORD_BYTES_MAX)).collect();
        let spares = Mutex::new(Spares { free, still_in_use: Vec::new() });
        let (readahead, lent_bytes) = Default::default();
        let [to_encrypt, decrypted] =
            [1, DECRYPT_BATCH_PACKAGES].map(|count| BufferPool::new(count * PLAIN_BYTES));
        let turnstile = tokio::sync::Mutex::new(());
        Self { pool, turnstile, acquire_timeout, readahead, lent_bytes, spares, to_encrypt, decrypted }
    }

    /// One buffer of each length. The caller holds no other memory.
    pub(crate) async fn take(&self, lengths: &[usize]) -> Result<Vec<Buffer>, Exhausted> {
        if let Some(buffers) = self.try_take(lengths) {
            return Ok(buffers);
        }
        let waiting = async {
            let _guard = self.turnstile.lock().await;
            self.reclaim(lengths.iter().sum());
            let mut buffers = Vec::with_capacity(lengths.len());
            for length in lengths {
                buffers.push(self.lease(*length).await?);
            }
            Ok(buffers)
        };
        timeout(self.acquire_timeout, waiting).await.map_err(|_| Exhausted)?
    }

    async fn lease(&self, bytes: usize) -> Result<Buffer, Exhausted> {
        let mut lease = pin!(self.pool.lease(bytes));
        loop {
            match timeout(RECLAIM_POLL_INTERVAL, lease.as_mut()).await {
                Ok(lease) => return lease.map_err(|_| Exhausted),
                Err(_) => {
                    // One at least: there may be enough, and not in one piece.
                    self.readahead.reclaim_oldest();
                    self.reclaim(bytes);
                }
            }
        }
    }

    /// Takes from readers whose clients take long until so much is free, or will be as soon as the nodes are done with it.
    fn reclaim(&self, bytes: usize) {
        let mut free = self.pool.free_bytes();
        while free < bytes
            && let Some(bytes) = self.readahead.reclaim_oldest()
        {
            free += bytes;
        }
    }

    /// Where readers put what they have gathered while their client takes its time.
    pub(crate) fn readahead(&self) -> &Arc<ReadaheadPool> {
        &self.readahead
    }

    /// Whether clients' connections hold so little that one of them may have so much more.
    pub(crate) fn can_lend(&self, bytes: usize) -> bool {
        self.lent_bytes.load(Ordering::Relaxed) + bytes <= self.pool.capacity_bytes() / LENT_POOL_DIVISOR
    }

    /// The same bytes for a client's connection, which holds them for as long as it takes; `None` when connections hold enough already.
    pub(crate) fn lend(&self, bytes: &Bytes) -> Option<Bytes> {
        let before = self.lent_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        let lent = LentBytes { bytes: bytes.clone(), lent_bytes: self.lent_bytes.clone() };
        (before + bytes.len() <= self.pool.capacity_bytes() / LENT_POOL_DIVISOR)
            .then(|| Bytes::from_owner(lent))
    }

    /// The same, if there is so much now and nobody waits.
    pub(crate) fn try_take(&self, lengths: &[usize]) -> Option<Vec<Buffer>> {
        lengths.iter().map(|length| self.pool.try_lease(*length)).collect()
    }

    /// Whether more than half of it is free, or can be had from readers whose clients pause: who reads ahead then takes it from nobody.
    pub(crate) fn has_headroom(&self) -> bool {
        let half = self.pool.capacity_bytes() / 2;
        self.reclaim(half + 1);
        self.pool.free_bytes() > half
    }

    /// Whoever holds memory for a client that sends slowly keeps it for so long, even when others wait: less than they do.
    pub(crate) fn slow_client_grace(&self) -> Duration {
        self.acquire_timeout / 3
    }

    /// All of it.
    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// What nobody holds, bytes.
    pub(crate) fn free_bytes(&self) -> usize {
        self.pool.free_bytes()
    }

    /// Memory for a copy of one record: of the pool if it has any, else a spare, as soon as there is one.
    pub(crate) async fn spare(&self, bytes: usize) -> Spare<'_> {
        loop {
            if let Some(buffer) = self.pool.try_lease(bytes) {
                return Spare { owner: None, buffer: Some(buffer) };
            }
            if let Some(buffer) = self.spares.lock().take() {
                return Spare { owner: Some(self), buffer: Some(buffer) };
            }
            sleep(SPARE_POLL_INTERVAL).await;
        }
    }
}

/// Bytes that a client's connection holds.
struct LentBytes {
    bytes: Bytes,
    lent_bytes: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for LentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for LentBytes {
    fn drop(&mut self) {
        self.lent_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// Memory for one record, to be written.
pub(crate) struct Spare<'a> {
    /// Where it goes back to; to the pool otherwise.
    owner: Option<&'a Memory>,
    buffer: Option<Buffer>,
}

impl<'a> Spare<'a> {
    /// Its bytes.
    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        self.buffer.as_deref_mut().unwrap_or_default()
    }

    /// Shares what was written to its beginning.
    pub(crate) fn share(mut self, bytes: usize) -> Option<(SpareGuard<'a>, Frozen)> {
        let whole = self.buffer.take()?.freeze();
        let record = whole.slice(0..bytes);
        let guard = SpareGuard { owner: self.owner, buffer: Some(whole) };
        Some((guard, record?))
    }
}

impl Drop for Spare<'_> {
    fn drop(&mut self) {
        if let (Some(owner), Some(buffer)) = (self.owner, self.buffer.take()) {
            owner.spares.lock().free.push(buffer);
        }
    }
}

/// Memory of a copy that operations read. A spare is one again when this is dropped and the last of them is done.
pub(crate) struct SpareGuard<'a> {
    owner: Option<&'a Memory>,
    buffer: Option<Frozen>,
}

impl Drop for SpareGuard<'_> {
    fn drop(&mut self) {
        if let (Some(owner), Some(whole)) = (self.owner, self.buffer.take()) {
            owner.spares.lock().still_in_use.push(whole);
        }
    }
}

impl Spares {
    fn take(&mut self) -> Option<Buffer> {
        for spare in std::mem::take(&mut self.still_in_use) {
            match spare.try_unfreeze() {
                Ok(buffer) => self.free.push(buffer),
                Err(spare) => self.still_in_use.push(spare),
            }
        }
        self.free.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Provider};

    fn memory(bytes: usize) -> Memory {
        let config = DomainConfig::new(Provider::Shm, "memory-test", ClusterKey::generate(), bytes);
        Memory::new(Domain::open(config).unwrap().pool().clone(), Duration::from_millis(500))
    }

    #[tokio::test]
    async fn allocation_is_atomic_and_fifo() {
        let memory = Arc::new(memory(16 << 20));
        let spares = memory.pool.capacity_bytes() - memory.pool.free_bytes();
        let large = 12 << 20;
        assert!(spares < 3 << 20);
        let held = memory.take(&[large]).await.unwrap();
        assert!(memory.try_take(&[1 << 20, 1 << 20, 1 << 20]).is_none());
        assert_eq!(
            memory.pool.free_bytes(),
            (16 << 20) - spares - large,
            "a failed allocation should keep no memory"
        );
        let waiting = tokio::spawn({
            let memory = memory.clone();
            async move { memory.take(&[8 << 20, 1 << 20]).await.map(|buffers| buffers.len()) }
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(memory.take(&[8 << 20]).await.is_err(), "the later request should time out");
        drop(held);
        assert!(waiting.await.unwrap().is_err() || memory.try_take(&[8 << 20]).is_some());
    }

    #[tokio::test]
    async fn memory_lent_to_clients_is_bounded() {
        let memory = memory(16 << 20);
        let chunk = Bytes::from(vec![7; 1 << 20]);
        let mut lent: Vec<_> = std::iter::from_fn(|| memory.lend(&chunk)).collect();
        assert_eq!(lent.len(), 4);
        assert_eq!(lent.pop().unwrap(), chunk);
        assert!(memory.lend(&chunk).is_some());
    }

    #[tokio::test]
    async fn spare_returns_when_last_slice_is_dropped() {
        let memory = memory(16 << 20);
        let rest = memory.take(&[12 << 20, memory.pool.free_bytes() - (12 << 20)]).await.unwrap();
        drop(memory.spare(100).await);
        let (lent, slice) = memory.spare(100).await.share(10).unwrap();
        drop(lent);
        assert!(timeout(Duration::from_millis(30), memory.spare(100)).await.is_err());
        drop(slice);
        let mut spare = timeout(Duration::from_secs(1), memory.spare(100)).await.unwrap();
        assert_eq!(spare.bytes().len(), RECORD_BYTES_MAX);
        drop(rest);
        assert_eq!(memory.spare(100).await.bytes().len(), 100, "the pool should be preferred over spares");
    }
}
