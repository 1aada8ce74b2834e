//! Object handles. An [`ObjectHandle`] refers to one version of an object, as a file descriptor
//! refers to a file, and reads any range of it.
//!
//! A version is *pinned* if the gateway keeps it readable, even after an overwrite or a delete. It
//! is *loaded* if the gateway also holds a copy of it in memory. The client reads that copy
//! one-sided, that is, without sending a request. The gateway may *withdraw* the copy, which ends
//! the client's access to it.
//!
//! A read works in one of these ways ([`ReadMode`]):
//!
//! - `Mapped` (loaded, over `shm`): copies from a read-only mapping, or returns a view of it.
//! - `RdmaRead` (loaded, over `verbs`): posts an RDMA READ.
//! - `Request` (pinned, but not loaded): sends a request that needs no metadata lookup.
//! - `Unpinned` (over HTTP, or with an older gateway): sends a ranged GET with `If-Match`.
//!
//! Invariant: a read returns bytes of the opened version, or fails. A failed one-sided read is
//! repeated as a request. If the handle's gateway session has ended, the object is opened again. If
//! the version is gone by then, reads fail with the code `StaleHandle`.
//!
//! A pinned version keeps its size while the object grows. An append changes the ETag like an
//! overwrite, so the earlier state cannot be opened again.

mod loaded;
mod open;

pub use open::OpenOptions;

use super::binding::{HandleBinding, is_version_gone};
use super::config::GetOptions;
use super::error::{AttemptFailure, Error, permanent_error, unexpected_response};
use super::results::Got;
use super::retry::{RetrySafety, RetryState};
use super::{Buffer, Client, DeviceRegion, Route};
use bytes::Bytes;
use loaded::LoadedCopy;
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;
use tenfour_types::native::handles::{NO_SUCH_HANDLE, ONE_SIDED_UNAVAILABLE};
use tenfour_types::native::{self, Conditions, ObjectInfo, Tag};
use tokio::time::Instant;

/// Maximum size of one request in `read_at`. That function receives the data into a staging buffer
/// from the client's pool, and then copies it out.
const STAGING_BYTES_MAX: usize = 8 << 20;
/// After a gateway withdraws its in-memory copy of an object, the client waits at least this long
/// before asking it to load the object again.
const RELOAD_DELAY: Duration = Duration::from_secs(2);

/// An open version of an object. Clones share the handle, which is closed when the last one is
/// dropped.
#[derive(Clone)]
pub struct ObjectHandle {
    inner: Arc<HandleInner>,
}

struct HandleInner {
    client: Client,
    bucket: String,
    key: String,
    object: ObjectInfo,
    options: OpenOptions,
    /// How reads reach the opened version: through a gateway session that pins it, or with
    /// conditional GETs. `None` once the handle is closed.
    binding: RwLock<Option<Arc<HandleBinding>>>,
    /// Held while the object is opened again, so that concurrent reads do that only once.
    reopen_lock: tokio::sync::Mutex<()>,
    /// Held while asking the gateway to load the object. Each load returns RDMA read permissions,
    /// and a concurrent second load would invalidate the permissions of the first.
    load_lock: tokio::sync::Mutex<()>,
    /// Whether a load was ever requested. If so, the object is loaded again after it is reopened.
    was_load_requested: AtomicBool,
    loaded_copy: RwLock<Option<Arc<LoadedCopy>>>,
    /// Earliest time to load the object again. Set when the gateway withdraws its in-memory copy.
    /// After this time, the next successful read request starts a load in the background.
    reload_at: RwLock<Option<Instant>>,
    checksum_mismatch_count: AtomicU64,
}

/// How a handle's reads are currently served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadMode {
    /// From a read-only mapping of the gateway's memory.
    Mapped,
    /// By RDMA READs of the gateway's memory.
    RdmaRead,
    /// By requests to a gateway, which keeps the version readable.
    Request,
    /// By conditional GETs. Nothing keeps the version readable. In a bucket without versioning,
    /// reads fail with `StaleHandle` after an overwrite, an append or a delete.
    Unpinned,
    /// The handle is closed, so reads fail.
    Closed,
}

impl ReadMode {
    /// Returns `mapped`, `rdma-read`, `request`, `unpinned` or `closed`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mapped => "mapped",
            Self::RdmaRead => "rdma-read",
            Self::Request => "request",
            Self::Unpinned => "unpinned",
            Self::Closed => "closed",
        }
    }
}

fn read_lock<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn replace_locked<T>(lock: &RwLock<T>, value: T) -> T {
    let mut guard = lock.write().unwrap_or_else(PoisonError::into_inner);
    std::mem::replace(&mut guard, value)
}

impl ObjectHandle {
    /// Returns the name of the object's bucket.
    pub fn bucket(&self) -> &str {
        &self.inner.bucket
    }

    /// Returns the object's key.
    pub fn key(&self) -> &str {
        &self.inner.key
    }

    /// Returns the metadata that the version had when it was opened.
    pub fn object(&self) -> &ObjectInfo {
        &self.inner.object
    }

    /// Returns the object's size in bytes.
    pub fn size(&self) -> u64 {
        self.inner.object.size
    }

    /// Returns how reads are served at the moment.
    pub fn mode(&self) -> ReadMode {
        match (self.usable_loaded_copy(), self.current_binding().as_deref()) {
            (Some(copy), _) if copy.is_mapped() => ReadMode::Mapped,
            (Some(_), _) => ReadMode::RdmaRead,
            (None, Ok(HandleBinding::Pinned(_))) => ReadMode::Request,
            (None, Ok(HandleBinding::Unpinned { .. })) => ReadMode::Unpinned,
            (None, Err(_)) => ReadMode::Closed,
        }
    }

    /// Returns the number of one-sided reads whose data did not match its checksums. Each of them
    /// was repeated as an ordinary request to the gateway.
    pub fn validation_failures(&self) -> u64 {
        self.inner.checksum_mismatch_count.load(Ordering::Relaxed)
    }

    /// Asks the gateway to load the object into its memory for one-sided reads. If that is
    /// impossible, fails with the code `OneSidedUnavailable` and the reason. After such a failure,
    /// the handle remains usable, and reads send requests.
    pub async fn load(&self) -> Result<(), Error> {
        self.inner.was_load_requested.store(true, Ordering::Relaxed);
        let _guard = self.inner.load_lock.lock().await;
        if self.usable_loaded_copy().is_some() {
            return Ok(());
        }
        let binding = self.binding_or_reopen().await?;
        let HandleBinding::Pinned(pin) = &*binding else {
            let message = "One-sided reads need a gateway that supports object handles, and a connection over shm or \
                           verbs.";
            return Err(permanent_error(ONE_SIDED_UNAVAILABLE, message.to_owned()));
        };
        let inner = &self.inner;
        let (unmap_tx, unmap_rx) = tokio::sync::oneshot::channel();
        let load_future =
            LoadedCopy::load(&inner.client, pin, self.size(), &inner.options, unmap_tx);
        replace_locked(&inner.loaded_copy, Some(Arc::new(load_future.await?)));
        // When the gateway withdraws its in-memory copy, it counts that memory as free. But the
        // memory stays allocated while this client has it mapped. Spawn a task that unmaps the copy
        // promptly, even if the handle is idle.
        let weak_inner = Arc::downgrade(inner);
        tokio::spawn(async move {
            let _ = unmap_rx.await;
            if let Some(inner) = weak_inner.upgrade() {
                let mut loaded_copy_guard = inner
                    .loaded_copy
                    .write()
                    .unwrap_or_else(PoisonError::into_inner);
                if loaded_copy_guard
                    .take_if(|copy| copy.is_withdrawn())
                    .is_some()
                {
                    replace_locked(&inner.reload_at, Some(Instant::now() + RELOAD_DELAY));
                }
            }
        });
        Ok(())
    }

    /// Reads from `offset` into `destination`, like `pread`. Returns the number of bytes read,
    /// which is less than the destination's length only at the end of the object. After a failure,
    /// the destination's content is unspecified.
    pub async fn read_at(&self, offset: u64, destination: &mut [u8]) -> Result<usize, Error> {
        if let Some(bytes_read) = self.read_one_sided(offset, destination).await {
            return Ok(bytes_read);
        }
        self.current_binding()?;
        let client = &self.inner.client;
        let length = self.clamp_to_object_end(offset, destination.len());
        let pool_bytes = client.inner.domain.pool().capacity_bytes();
        let chunk_bytes = STAGING_BYTES_MAX.min(pool_bytes.div_ceil(2));
        let mut position = offset;
        for chunk in destination[..length].chunks_mut(chunk_bytes) {
            let staging_buffer = client.buffer(chunk.len()).await?;
            let (staging_buffer, result) = self.read_by_request(position, staging_buffer).await;
            result?;
            chunk.copy_from_slice(&staging_buffer.ok_or_else(unexpected_response)?);
            position += chunk.len() as u64;
        }
        Ok(length)
    }

    /// A synchronous [`ObjectHandle::read_at`] for a mapped object. Returns `None` if the object is
    /// not mapped or its data fails verification. The caller must then use `read_at`.
    ///
    /// A task on the client's Tokio runtime learns when the gateway withdraws its copy. If that
    /// runtime is not running, this function does not notice a withdrawal.
    pub fn try_read_at(&self, offset: u64, destination: &mut [u8]) -> Option<usize> {
        let length = self.clamp_to_object_end(offset, destination.len());
        let is_valid = self
            .usable_loaded_copy()?
            .read_from_mapping(offset.min(self.size()), &mut destination[..length])?;
        self.report_if_invalid(is_valid).then_some(length)
    }

    /// Like [`ObjectHandle::read_at`], but reads into a buffer that the gateway can write to
    /// directly. The buffer is returned with the result, as in [`Client::get_object`].
    pub async fn read_into(
        &self,
        offset: u64,
        mut destination: Buffer,
    ) -> (Option<Buffer>, Result<usize, Error>) {
        match self.read_one_sided(offset, &mut destination).await {
            Some(bytes_read) => (Some(destination), Ok(bytes_read)),
            None => self.read_by_request(offset, destination).await,
        }
    }

    /// Like [`ObjectHandle::read_at`], but reads into GPU memory. Always sends a request, even if
    /// the object is loaded.
    pub async fn read_to_device(
        &self,
        offset: u64,
        destination: &DeviceRegion,
    ) -> Result<usize, Error> {
        destination.check_writable()?;
        let client = &self.inner.client;
        let Some(options) = self.request_options(offset, destination.len())? else {
            return Ok(0);
        };
        let mut retry_state = RetryState::new(client, RetrySafety::ReadOnly);
        loop {
            let binding = self.binding_or_reopen().await?;
            let result = match binding.route(client).await {
                Ok(route) => {
                    let bucket_and_key = (binding.bucket_with_selector(), self.key());
                    client
                        .get_to_device_once(&route, bucket_and_key, destination, &options)
                        .await
                }
                Err(failure) => Err(failure),
            };
            match result.and_then(|result| result.check_range(&options)) {
                Ok(read_output) => return Ok(read_output.bytes),
                Err(failure) => {
                    self.prepare_retry(&binding, failure, &mut retry_state)
                        .await?;
                }
            }
        }
    }

    /// Returns the bytes of a range, clamped to the object's size. If the object is mapped, the
    /// result is a view of the mapping; otherwise it is a copy. A view stays valid and unchanged
    /// for as long as it is held, even after the handle is closed or its session has ended.
    pub async fn view(&self, range: Range<u64>) -> Result<Bytes, Error> {
        if let Some(view) = self.try_view(range.clone()) {
            return Ok(view);
        }
        let length = range.end.min(self.size()).saturating_sub(range.start);
        let mut data = vec![0; length as usize];
        self.read_at(range.start, &mut data).await?;
        Ok(data.into())
    }

    /// Like [`ObjectHandle::view`], but returns `None` instead of copying the data.
    pub fn try_view(&self, range: Range<u64>) -> Option<Bytes> {
        let end = range.end.min(self.size());
        let (view, is_valid) = self
            .usable_loaded_copy()?
            .verified_view(range.start.min(end)..end)?;
        self.report_if_invalid(is_valid).then_some(view)
    }

    /// Closes the handle for all its clones, and waits until the gateway has released it. Later
    /// reads fail with the code `NoSuchHandle`.
    pub async fn close(&self) {
        let binding = replace_locked(&self.inner.binding, None);
        replace_locked(&self.inner.loaded_copy, None);
        if let Some(HandleBinding::Pinned(pin)) = binding.as_deref() {
            pin.close().await;
        }
    }

    fn clamp_to_object_end(&self, offset: u64, length: usize) -> usize {
        self.size().saturating_sub(offset).min(length as u64) as usize
    }

    fn usable_loaded_copy(&self) -> Option<Arc<LoadedCopy>> {
        let copy = read_lock(&self.inner.loaded_copy).clone();
        copy.filter(|copy| !copy.is_withdrawn())
    }

    fn report_if_invalid(&self, is_valid: bool) -> bool {
        if !is_valid {
            self.inner
                .checksum_mismatch_count
                .fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                bucket = self.bucket(),
                key = self.key(),
                "the data of a one-sided RDMA read does not match its checksums; falling back to \
                 read requests to the gateway"
            );
        }
        is_valid
    }

    /// Reads from the gateway's in-memory copy, and returns the number of bytes read. Returns
    /// `None` if the data must be read with a request instead.
    async fn read_one_sided(&self, offset: u64, destination: &mut [u8]) -> Option<usize> {
        // Yield occasionally. Mapped reads never wait, so a loop of them would starve the task that
        // learns when the gateway withdraws its copy.
        tokio::task::coop::consume_budget().await;
        if let Some(bytes_read) = self.try_read_at(offset, destination) {
            return Some(bytes_read);
        }
        let length = self.clamp_to_object_end(offset, destination.len());
        let copy = self.usable_loaded_copy()?;
        let is_valid = copy
            .read_remote(offset.min(self.size()), &mut destination[..length])
            .await?;
        self.report_if_invalid(is_valid).then_some(length)
    }

    /// Returns the options for a GET of this range of the opened version, or `None` if the range is
    /// empty or past the end. Fails if the handle is closed.
    fn request_options(&self, offset: u64, length: usize) -> Result<Option<GetOptions>, Error> {
        self.current_binding()?;
        let length = self.clamp_to_object_end(offset, length) as u64;
        Ok((length > 0).then(|| GetOptions {
            range: native::Range::From(offset, Some(offset + length)),
            conditions: self.same_version_conditions(),
            if_range: None,
        }))
    }

    fn same_version_conditions(&self) -> Conditions {
        Conditions {
            matches: Some(Tag::OneOf(vec![self.inner.object.etag])),
            ..Conditions::default()
        }
    }

    async fn read_by_request(
        &self,
        offset: u64,
        mut destination: Buffer,
    ) -> (Option<Buffer>, Result<usize, Error>) {
        let client = &self.inner.client;
        let options = match self.request_options(offset, destination.len()) {
            Ok(Some(options)) => options,
            result => return (Some(destination), result.map(|_| 0)),
        };
        let is_caller_memory = destination.is_externally_owned();
        let mut retry_state = RetryState::new(client, RetrySafety::ReadOnly);
        loop {
            let binding = match self.binding_or_reopen().await {
                Ok(binding) => binding,
                Err(error) => return (Some(destination), Err(error)),
            };
            let bucket_with_selector = binding.bucket_with_selector();
            let key = self.key();
            let (buffer, result) = match binding.route(client).await {
                Ok(Route::Rdma(link)) => {
                    client
                        .get_over_rdma(&link, bucket_with_selector, key, destination, &options)
                        .await
                }
                Ok(Route::Http(http)) => {
                    http.get(bucket_with_selector, key, destination, &options)
                        .await
                }
                Err(failure) => (Some(destination), Err(failure)),
            };
            let attempt_failure = match result.and_then(|result| result.check_range(&options)) {
                Ok(Got { bytes, served, .. }) => {
                    client.record_transfer_if_copied(is_caller_memory, &served, bytes);
                    self.spawn_reload_if_due();
                    return (buffer, Ok(bytes));
                }
                Err(failure) => failure,
            };
            match (
                self.prepare_retry(&binding, attempt_failure, &mut retry_state)
                    .await,
                buffer,
            ) {
                (Ok(()), Some(buffer)) => destination = buffer,
                (Ok(()), None) => return (None, Err(Error::Broken)),
                (Err(error), buffer) => return (buffer, Err(error)),
            }
        }
    }

    fn spawn_reload_if_due(&self) {
        let reload_at = *read_lock(&self.inner.reload_at);
        if reload_at.is_some_and(|time| time <= Instant::now())
            && replace_locked(&self.inner.reload_at, None).is_some()
        {
            tokio::spawn(self.clone().load_if_possible());
        }
    }

    /// Handles a failed read attempt. Reopens the object if the gateway no longer has the handle or
    /// the version, and then waits for the retry delay. Returns the final error if the read must
    /// not be retried.
    async fn prepare_retry(
        &self,
        binding: &Arc<HandleBinding>,
        mut failure: AttemptFailure,
        retry_state: &mut RetryState,
    ) -> Result<(), Error> {
        if failure.error.code() == Some(NO_SUCH_HANDLE) || is_version_gone(&failure.error) {
            self.reopen(binding).await?;
            failure = AttemptFailure::connection_broken(false);
        }
        retry_state.wait_for_retry(failure).await
    }

    fn current_binding(&self) -> Result<Arc<HandleBinding>, Error> {
        read_lock(&self.inner.binding).clone().ok_or_else(|| {
            let message = format!(
                "Cannot use object {}: its handle is closed. Open the object again.",
                self.key()
            );
            permanent_error(NO_SUCH_HANDLE, message)
        })
    }

    async fn binding_or_reopen(&self) -> Result<Arc<HandleBinding>, Error> {
        let binding = self.current_binding()?;
        if !binding.needs_reopening(&self.inner.client).await {
            return Ok(binding);
        }
        self.reopen(&binding).await?;
        self.current_binding()
    }
}

impl fmt::Debug for ObjectHandle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ObjectHandle")
            .field("bucket", &self.bucket())
            .field("key", &self.key())
            .field("size", &self.size())
            .field("mode", &self.mode())
            .finish()
    }
}
