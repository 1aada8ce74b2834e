//! In-memory copies of objects for which a client has opened a handle. Clients read a copy without
//! involving the gateway's CPU (*one-sided reads*). There is one copy per user and object version.
//! It exists as long as a handle uses it.
//!
//! The gateway does not see one-sided reads, so it cannot evict the least recently used copy. It
//! evicts for fairness instead. A user's copy is evicted only if that user holds more memory than
//! the requesting user would hold after the load.
//!
//! Invariant: a copy's memory holds the verified plaintext of one object version, and is never
//! reused for anything else.

use crate::HandleLimits;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tenfour_ops::Backend;
use tenfour_ops::counters::{HandleCounters, increment};
use tenfour_ops::pinned::PinnedVersion;
use tenfour_ops::reading::{ReadOutcome, ReadRequest};
use tenfour_ops::rejection::Rejection;
use tenfour_ops::transfer::ReadError;
use tenfour_rdma::notices;
use tenfour_rdma::{Export, ExportBuffer, Frozen, Pool, ReadGrant};
use tenfour_types::native::block_table::BlockChecksumKind;
use tenfour_types::native::handles::{LOADED_OBJECT_BYTES_MAX, ONE_SIDED_UNAVAILABLE};
use tenfour_types::{BucketId, CommandId, Scaled as _};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// Delay before the RDMA read grants are revoked when a handle loses access to a copy. The delay
/// lets READs in flight finish. A READ that arrives after its grant is revoked breaks the client's
/// connection.
const GRANT_GRACE_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time that `get_or_reserve` waits for other copies to release their memory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CopyKey {
    user: String,
    bucket: BucketId,
    object_key: String,
    manifest_version: CommandId,
    /// An append changes the size, but not `manifest_version`.
    size: u64,
}

pub(super) struct ObjectCopies {
    capacity_bytes: u64,
    max_count: u64,
    /// The RDMA memory pool of the client connections. A copy must be registered with this pool
    /// before those connections can be granted access to it.
    pool: Pool,
    counters: Arc<HandleCounters>,
    /// Never holds more than `max_count` live copies.
    copies_by_key: Mutex<BTreeMap<CopyKey, Weak<ObjectCopy>>>,
    /// Number of dropped `CopyLease`s that are still waiting out `GRANT_GRACE_PERIOD`. Their
    /// copies' memory may be released soon.
    pending_revocation_count: AtomicUsize,
}

pub(super) struct ObjectCopy {
    pub(super) checksum_seed: u64,
    object_size: usize,
    /// Memory that clients can map or read remotely. It holds the object's data, followed by a
    /// table with the CRC of each block. Unset until the object is loaded.
    exported_memory: OnceCell<Export>,
    blake3_table: OnceCell<Frozen>,
    is_evicted: AtomicBool,
    charged_bytes: u64,
    object_copies: Arc<ObjectCopies>,
}

/// One handle's access to a copy.
pub(super) struct CopyLease {
    pub(super) copy: Arc<ObjectCopy>,
    pub(super) grants: Vec<ReadGrant>,
}

pub(super) fn one_sided_unavailable_error(reason: impl std::fmt::Display) -> Rejection {
    let message = format!("One-sided RDMA reads are not available for this object: {reason}.");
    Rejection::new(ONE_SIDED_UNAVAILABLE, message)
}

impl ObjectCopies {
    pub(super) fn new(
        limits: HandleLimits,
        pool: Pool,
        counters: Arc<HandleCounters>,
    ) -> Arc<Self> {
        Arc::new(Self {
            capacity_bytes: limits.one_sided_memory_bytes,
            max_count: limits.one_sided_objects,
            pool,
            counters,
            copies_by_key: Mutex::default(),
            pending_revocation_count: AtomicUsize::new(0),
        })
    }

    /// Returns the user's copy of a version. If there is none, reserves memory for one, which
    /// [`ObjectCopy::load`] then fills.
    pub(super) async fn get_or_reserve(
        self: &Arc<Self>,
        user: &str,
        version: &PinnedVersion,
    ) -> Result<Arc<ObjectCopy>, Rejection> {
        let copy_key = CopyKey {
            user: user.to_owned(),
            bucket: version.bucket_id,
            object_key: version.key.to_string(),
            manifest_version: version.manifest.version,
            size: version.manifest.size,
        };
        let size = version.manifest.size as usize;
        let table_bytes = BlockChecksumKind::Crc64.table_bytes(size)
            + BlockChecksumKind::Blake3.table_bytes(size);
        let needed_bytes = (size + table_bytes).max(1).next_multiple_of(4096) as u64;
        let deadline = Instant::now() + RELEASE_TIMEOUT.scaled();
        let is_within_size_limit = needed_bytes <= self.capacity_bytes.min(LOADED_OBJECT_BYTES_MAX);
        while is_within_size_limit && Instant::now() < deadline {
            if let Some(copy) = self.try_get_or_reserve(&copy_key, size, needed_bytes) {
                return Ok(copy);
            }
            if self.pending_revocation_count.load(Relaxed) == 0
                && !self.evict_from_largest_user(user, needed_bytes)
            {
                break;
            }
            sleep(RELEASE_POLL_INTERVAL).await;
        }
        increment(&self.counters.declined_loads);
        let used_bytes = self.counters.in_memory_copy_bytes.load(Relaxed);
        let is_count_exceeded =
            is_within_size_limit && used_bytes + needed_bytes <= self.capacity_bytes;
        if self.capacity_bytes > 0 {
            let option = if is_count_exceeded {
                "one_sided_objects"
            } else {
                "one_sided_memory"
            };
            notices::warn(format!(
                "an object was not loaded for one-sided reads, and is read by requests instead: raise `{option}`"
            ));
        }
        let reason = if is_count_exceeded {
            format!(
                "the gateway already holds its maximum of {} objects (one_sided_objects) in memory",
                self.max_count
            )
        } else {
            format!(
                "loading the object needs {needed_bytes} bytes of gateway memory, but \
                 {used_bytes} of {} bytes (one_sided_memory) are in use",
                self.capacity_bytes
            )
        };
        Err(one_sided_unavailable_error(reason))
    }

    fn try_get_or_reserve(
        self: &Arc<Self>,
        copy_key: &CopyKey,
        object_size: usize,
        charged_bytes: u64,
    ) -> Option<Arc<ObjectCopy>> {
        let mut copies_by_key = self.copies_by_key.lock();
        if let Some(copy) = copies_by_key.get(copy_key).and_then(Weak::upgrade) {
            return (!copy.is_evicted()).then_some(copy);
        }
        copies_by_key.retain(|_, copy| copy.strong_count() > 0);
        let used_bytes = &self.counters.in_memory_copy_bytes;
        if used_bytes.load(Relaxed) + charged_bytes > self.capacity_bytes
            || copies_by_key.len() as u64 >= self.max_count
        {
            return None;
        }
        used_bytes.fetch_add(charged_bytes, Relaxed);
        let copy = Arc::new(ObjectCopy {
            checksum_seed: rand::random(),
            object_size,
            exported_memory: OnceCell::new(),
            blake3_table: OnceCell::new(),
            is_evicted: AtomicBool::new(false),
            charged_bytes,
            object_copies: self.clone(),
        });
        copies_by_key.insert(copy_key.clone(), Arc::downgrade(&copy));
        Some(copy)
    }

    /// Evicts the largest copy of the user who holds the most memory. Does nothing in either of
    /// these cases:
    ///
    /// - An earlier eviction is still in progress.
    /// - That user holds no more than `requesting_user` would after adding `needed_bytes`.
    ///
    /// Returns whether any eviction is now in progress.
    fn evict_from_largest_user(&self, requesting_user: &str, needed_bytes: u64) -> bool {
        // Each copy counts as at least 1/`max_count` of the capacity. Otherwise one user could
        // reach `max_count` with small objects, and none of them would ever be evicted.
        let weighted_bytes = |bytes: u64| bytes.max(self.capacity_bytes / self.max_count);
        let copies_by_key = self.copies_by_key.lock();
        let mut copies_by_user: BTreeMap<&str, Vec<Arc<ObjectCopy>>> = BTreeMap::new();
        for (copy_key, copy) in &*copies_by_key {
            let copies = copies_by_user.entry(&copy_key.user).or_default();
            copies.extend(copy.upgrade());
        }
        if copies_by_user
            .values()
            .flatten()
            .any(|copy| copy.is_evicted())
        {
            return true;
        }
        let total_weighted_bytes = |copies: &[Arc<ObjectCopy>]| -> u64 {
            copies
                .iter()
                .map(|copy| weighted_bytes(copy.charged_bytes))
                .sum()
        };
        let requesting_user_weighted_bytes = copies_by_user
            .get(requesting_user)
            .map_or(0, |copies| total_weighted_bytes(copies));
        let copy_to_evict = copies_by_user
            .values()
            .filter(|copies| {
                total_weighted_bytes(copies)
                    > requesting_user_weighted_bytes + weighted_bytes(needed_bytes)
            })
            .max_by_key(|copies| total_weighted_bytes(copies))
            .and_then(|copies| copies.iter().max_by_key(|copy| copy.charged_bytes));
        if let Some(copy_to_evict) = copy_to_evict {
            copy_to_evict.is_evicted.store(true, Relaxed);
            increment(&self.counters.evicted_copies);
        }
        copy_to_evict.is_some()
    }
}

impl ObjectCopy {
    pub(super) fn is_evicted(&self) -> bool {
        self.is_evicted.load(Relaxed)
    }

    /// Returns the copy's memory. The first caller loads the object into it, while concurrent
    /// callers wait.
    pub(super) async fn load(
        &self,
        backend: &dyn Backend,
        version: &PinnedVersion,
    ) -> Result<&Export, Rejection> {
        let read_object = || self.read_into_memory(backend, version);
        self.exported_memory.get_or_try_init(read_object).await
    }

    async fn read_into_memory(
        &self,
        backend: &dyn Backend,
        version: &PinnedVersion,
    ) -> Result<Export, Rejection> {
        let size = self.object_size;
        let seed = self.checksum_seed;
        let mut buffer = ExportBuffer::new(size + BlockChecksumKind::Crc64.table_bytes(size))
            .map_err(one_sided_unavailable_error)?;
        let mut filled_bytes = 0;
        let outcome = version.read(backend, &ReadRequest::default()).await?;
        if let ReadOutcome::Open(_, mut object) = outcome {
            while let Some(chunk) = object.body.next().await {
                let chunk = chunk?;
                let range = filled_bytes..filled_bytes + chunk.len();
                filled_bytes = range.end;
                if let Some(destination) = buffer.get_mut(range) {
                    destination.copy_from_slice(&chunk);
                }
                // Yield explicitly, because reading cached data never yields to the runtime.
                tokio::task::yield_now().await;
            }
        }
        if filled_bytes != size {
            let reason =
                format!("the gateway read {filled_bytes} bytes of the object, but expected {size}");
            return Err(ReadError::ShardsUnavailable(reason).into());
        }
        let append_crc_table = move || {
            let (data, table) = buffer.split_at_mut(size);
            BlockChecksumKind::Crc64.fill_table(seed, data, table);
            buffer
        };
        let buffer = spawn_blocking(append_crc_table)
            .await
            .map_err(one_sided_unavailable_error)?;
        increment(&self.object_copies.counters.loaded_copies);
        Ok(buffer.freeze(&self.object_copies.pool))
    }

    /// Returns the table of block checksums. `export` must be the result of [`ObjectCopy::load`].
    pub(super) async fn checksum_table(
        &self,
        export: &Export,
        kind: BlockChecksumKind,
    ) -> Result<Frozen, Rejection> {
        let size = self.object_size;
        let seed = self.checksum_seed;
        let data = export.data().clone();
        if kind == BlockChecksumKind::Crc64 {
            let table = data.slice(size..size + kind.table_bytes(size));
            return table.ok_or_else(|| {
                one_sided_unavailable_error("the in-memory copy has no block checksums")
            });
        }
        let compute_table = move || {
            let mut table = vec![0; kind.table_bytes(size)];
            kind.fill_table(seed, &data[..size], &mut table);
            table.into_boxed_slice()
        };
        let init_table = || async move {
            let table = spawn_blocking(compute_table)
                .await
                .map_err(one_sided_unavailable_error)?;
            Ok(self.object_copies.pool.adopt_bytes(table).freeze())
        };
        self.blake3_table.get_or_try_init(init_table).await.cloned()
    }
}

impl Drop for ObjectCopy {
    fn drop(&mut self) {
        let used_bytes = &self.object_copies.counters.in_memory_copy_bytes;
        used_bytes.fetch_sub(self.charged_bytes, Relaxed);
    }
}

impl Drop for CopyLease {
    /// Revokes the grants after `GRANT_GRACE_PERIOD`.
    fn drop(&mut self) {
        if !self.grants.is_empty()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let grants = std::mem::take(&mut self.grants);
            let copy = self.copy.clone();
            let object_copies = copy.object_copies.clone();
            object_copies.pending_revocation_count.fetch_add(1, Relaxed);
            runtime.spawn(async move {
                sleep(GRANT_GRACE_PERIOD.scaled()).await;
                drop((grants, copy));
                object_copies.pending_revocation_count.fetch_sub(1, Relaxed);
            });
        }
    }
}
