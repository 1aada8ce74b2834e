//! Runs Rust SDK calls for the Python client, and transfers object data to and from Python memory.
//! The `waiting` module describes how a Python thread blocks on a call.
//!
//! An RDMA device can access only memory that has been registered with it. Registration is slow, so
//! registrations are cached, and small objects are copied instead.

use crate::errors;
use crate::memory::{Memory, PythonMemory, readable_slice, writable_slice};
use crate::registrations::{IDLE_TIMEOUT, RegionSlice, RegistrationCache};
use crate::waiting::{PendingShutdown, block_on_interruptibly};
use pyo3::exceptions::PyBufferError;
use pyo3::prelude::{PyResult, Python};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_client::native::{
    Buffer, Client, Conditions, Destination, DeviceRegion, ETag, Error, Frozen, GetOptions, Got,
    HostMemory, HostRegion, ObjectHandle, ObjectInfo, Range, ReadMode, Refusal, Retry, Source, Tag,
};
use tokio::runtime::{Builder, Handle, Runtime};

/// Size of the first read of an object whose size is unknown. Most objects are smaller than this,
/// so reading them takes one round trip.
pub const INITIAL_READ_BYTES: usize = 64 << 10;
/// Maximum number of times that a read restarts because the object was replaced during the read.
const READ_RESTARTS_MAX: u32 = 5;
/// Attempt numbers for a read that needs several GETs. Such a read restarts if the object is
/// replaced between two GETs.
const READ_ATTEMPTS: RangeInclusive<u32> = 0..=READ_RESTARTS_MAX;
/// Maximum size of one GET; larger reads are split.
const GET_BYTES_MAX: usize = 1 << 30;
/// Error code for a destination buffer that is too small. The client generates it, not the gateway.
pub const BUFFER_TOO_SMALL: &str = "BufferTooSmall";

/// A client's connection, runtime and cache of memory registrations.
pub struct ClientCore {
    pub client: Client,
    registrations: Arc<RegistrationCache>,
    /// Objects smaller than this are copied even when an RDMA device is in use, because registering
    /// their memory would cost more than the copy.
    zero_copy_min_bytes: usize,
    /// Objects larger than this are stored with a multipart upload, in parts of this size.
    pub part_bytes: usize,
    /// Bytes of object data that this Python binding has copied. The Rust SDK counts its own copies
    /// separately.
    copied_bytes: AtomicU64,
    /// Each object handle holds a clone.
    pub open_handle_token: Arc<()>,
    pub runtime_handle: Handle,
    /// `None` after shutdown.
    runtime: Option<Runtime>,
}

/// The source or destination memory of a call, after `ClientCore::resolve_memory` has made it ready
/// for use.
pub enum ResolvedMemory {
    Host(PythonMemory),
    Device(DeviceRegion),
}

/// An object and a byte range to read. `stop` is exclusive, and `None` reads to the end of the
/// object. If `etag` is set, the read fails unless the object has that ETag.
pub struct ReadRequest<'a> {
    pub bucket: &'a str,
    pub key: &'a str,
    pub start: u64,
    pub stop: Option<u64>,
    pub etag: Option<ETag>,
}

impl ReadRequest<'_> {
    fn to_get_options(&self) -> GetOptions {
        let range = match (self.start, self.stop) {
            (0, None) => Range::All,
            (start, stop) => Range::From(start, stop),
        };
        let if_match = self.etag.map(|etag| Tag::OneOf(vec![etag]));
        GetOptions {
            range,
            conditions: Conditions {
                matches: if_match,
                ..Conditions::default()
            },
            if_range: None,
        }
    }

    /// Returns whether the read should restart. It should if `error` shows that the object was
    /// replaced during the read, the caller did not require a specific ETag, and retries remain.
    fn should_restart(&self, error: &Error, attempt: u32) -> bool {
        error.code() == Some("PreconditionFailed")
            && self.etag.is_none()
            && attempt < READ_RESTARTS_MAX
    }
}

impl ClientCore {
    /// Starts a runtime and connects to a gateway. Releases the GIL while connecting.
    pub fn connect(
        py: Python<'_>,
        connect: impl Future<Output = Result<Client, Error>> + Send,
        zero_copy_min_bytes: usize,
        cache_bytes: usize,
        part_bytes: usize,
    ) -> PyResult<Self> {
        let cpu_count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let tokio_runtime = Builder::new_multi_thread()
            .worker_threads(cpu_count.clamp(1, 4))
            .thread_name("tenfour")
            .enable_all()
            .build()?;
        let client = block_on_interruptibly(py, tokio_runtime.handle(), || connect)?
            .map_err(|error| errors::to_exception(py, &error))?;
        let registration_cache = RegistrationCache::new(cache_bytes);
        let weak_registration_cache = Arc::downgrade(&registration_cache);
        tokio_runtime.spawn(async move {
            while let Some(registration_cache) = weak_registration_cache.upgrade() {
                registration_cache.evict_idle();
                drop(registration_cache);
                tokio::time::sleep(IDLE_TIMEOUT / 4).await;
            }
        });
        let runtime_handle = tokio_runtime.handle().clone();
        let copied_bytes = AtomicU64::new(0);
        let runtime = Some(tokio_runtime);
        Ok(Self {
            client,
            registrations: registration_cache,
            zero_copy_min_bytes,
            part_bytes,
            copied_bytes,
            open_handle_token: Arc::default(),
            runtime_handle,
            runtime,
        })
    }

    /// Blocks until the future that `call` returns has completed. Converts the future's error to a
    /// Python exception.
    pub fn wait<T: Send, C: Future<Output = Result<T, Error>>>(
        &self,
        py: Python<'_>,
        call: impl FnOnce() -> C + Send,
    ) -> PyResult<T> {
        block_on_interruptibly(py, &self.runtime_handle, call)?
            .map_err(|error| errors::to_exception(py, &error))
    }

    /// Makes memory ready for a transfer. For GPU memory, validates the address with the CUDA
    /// driver, and waits for pending writes on the array's CUDA stream. Host memory is returned
    /// unchanged.
    pub fn resolve_memory(&self, py: Python<'_>, memory: Memory) -> PyResult<ResolvedMemory> {
        match memory {
            Memory::Host(memory) => Ok(ResolvedMemory::Host(memory)),
            Memory::Device(array) => {
                let device_region_result = py.detach(|| self.client.adopt_device(array));
                device_region_result
                    .map(ResolvedMemory::Device)
                    .map_err(|error| PyBufferError::new_err(error.to_string()))
            }
        }
    }

    pub fn client_for_puts(&self, wants_fast_etag: bool) -> Client {
        if wants_fast_etag {
            self.client.with_fast_etags()
        } else {
            self.client.clone()
        }
    }

    pub async fn prepare_source(&self, memory: ResolvedMemory) -> Result<Source, Error> {
        Ok(match memory {
            ResolvedMemory::Host(memory) => Source::Host(self.prepare_put_body(memory).await?),
            ResolvedMemory::Device(region) => Source::Device(region),
        })
    }

    /// Takes no pool buffer, since a batch holds all of its sources at once.
    pub async fn prepare_batch_source(&self, memory: ResolvedMemory) -> Result<Source, Error> {
        match memory {
            ResolvedMemory::Host(memory) if memory.bytes() < self.zero_copy_min_bytes => {
                let region = self.client.adopt(memory);
                readable_slice(&region, 0..region.bytes()).map(Source::Host)
            }
            memory => self.prepare_source(memory).await,
        }
    }

    pub async fn prepare_batch_destination(
        &self,
        memory: ResolvedMemory,
    ) -> Result<Destination, Error> {
        Ok(match memory {
            ResolvedMemory::Host(memory) => {
                Destination::Host(self.prepare_destination(memory).await?)
            }
            ResolvedMemory::Device(region) => Destination::Device(region),
        })
    }

    pub async fn prepare_put_body(&self, memory: PythonMemory) -> Result<Frozen, Error> {
        let len = memory.bytes();
        if !self.uses_rdma_device().await? {
            return readable_slice(&self.client.adopt(memory), 0..len);
        }
        if len < self.zero_copy_min_bytes {
            let mut buffer = self.client.buffer(len).await?;
            buffer.copy_from_slice(&readable_slice(&self.client.adopt(memory), 0..len)?);
            self.record_copy(len);
            return Ok(buffer.freeze());
        }
        let RegionSlice { region, offset } = self.registrations.get(&self.client, memory);
        readable_slice(&region, offset..offset + len)
    }

    /// Reads up to `INITIAL_READ_BYTES` of the requested range into a new buffer, and returns it
    /// with the object's metadata.
    pub async fn read_first_chunk(
        &self,
        request: &ReadRequest<'_>,
    ) -> Result<(Buffer, ReadResult), Error> {
        let ReadRequest {
            bucket,
            key,
            start,
            stop,
            etag,
        } = *request;
        let chunk_end = start.saturating_add(INITIAL_READ_BYTES as u64);
        let stop = Some(stop.map_or(chunk_end, |stop| stop.min(chunk_end)));
        let buffer = self.client.buffer(INITIAL_READ_BYTES).await?;
        let first_chunk_request = ReadRequest {
            bucket,
            key,
            start,
            stop,
            etag,
        };
        let (buffer, result) = self
            .client
            .get_object(bucket, key, buffer, &first_chunk_request.to_get_options())
            .await;
        match (result, buffer) {
            (Ok(response), Some(buffer)) => {
                self.record_copy(response.bytes);
                Ok((buffer, response.into()))
            }
            // `InvalidRange` at offset 0 may only mean that the object is empty. Check its size
            // with a HEAD.
            (Err(Error::Refused(rejection)), Some(buffer))
                if rejection.code == "InvalidRange" && start == 0 =>
            {
                let head_request = ReadRequest {
                    stop: None,
                    ..first_chunk_request
                };
                let head_response = self
                    .client
                    .head_object(bucket, key, &head_request.to_get_options())
                    .await?;
                match head_response.object.size {
                    0 => Ok((
                        buffer,
                        ReadResult {
                            object: head_response.object,
                            range: (0, 0),
                            transport_info: head_response.served,
                        },
                    )),
                    _ => Err(Error::Refused(rejection)),
                }
            }
            (Err(error), _) => Err(error),
            (Ok(_), None) => Err(Error::Broken),
        }
    }

    /// Fills `range` of `region` with the object's bytes, starting at `request.start`. Returns the
    /// response to the last GET, or `None` if `range` is empty.
    pub async fn read_exact_into(
        &self,
        request: &ReadRequest<'_>,
        region: &HostRegion,
        range: std::ops::Range<usize>,
    ) -> Result<Option<Got>, Error> {
        let ReadRequest {
            bucket, key, etag, ..
        } = *request;
        let mut start = request.start;
        let mut last_response = None;
        for chunk_region_start in range.clone().step_by(GET_BYTES_MAX) {
            let chunk_region_end = range.end.min(chunk_region_start + GET_BYTES_MAX);
            let chunk_object_end = start + (chunk_region_end - chunk_region_start) as u64;
            let chunk_request = ReadRequest {
                bucket,
                key,
                start,
                stop: Some(chunk_object_end),
                etag,
            };
            let chunk_buffer = writable_slice(region, chunk_region_start..chunk_region_end)?;
            let response = self
                .client
                .get_object(bucket, key, chunk_buffer, &chunk_request.to_get_options())
                .await
                .1?;
            if response.bytes != chunk_region_end - chunk_region_start {
                return Err(Error::Broken);
            }
            start = chunk_object_end;
            last_response = Some(response);
        }
        Ok(last_response)
    }

    /// Reads the requested range into the start of the caller's memory. Returns the number of bytes
    /// read and the object's metadata.
    pub async fn read_into(
        &self,
        request: &ReadRequest<'_>,
        destination: ResolvedMemory,
    ) -> Result<(usize, ReadResult), Error> {
        let (destination_bytes, result) = match destination {
            ResolvedMemory::Host(memory) => {
                (memory.bytes(), self.read_into_host(request, memory).await)
            }
            ResolvedMemory::Device(region) => {
                let ReadRequest { bucket, key, .. } = *request;
                let get_result = self
                    .client
                    .get_to_device(bucket, key, &region, &request.to_get_options())
                    .await;
                (
                    region.len(),
                    get_result.map(|response| (response.bytes, response.into())),
                )
            }
        };
        match result {
            // `InvalidRequest` may mean that the requested range does not fit in the destination.
            // Get the range's size with a HEAD to find out.
            Err(Error::Refused(rejection)) if rejection.code == "InvalidRequest" => {
                let head_response = self
                    .client
                    .head_object(request.bucket, request.key, &request.to_get_options())
                    .await?;
                let needed_bytes = head_response.range.1.saturating_sub(head_response.range.0);
                Err(Error::Refused(if needed_bytes > destination_bytes as u64 {
                    buffer_too_small_error(needed_bytes, destination_bytes)
                } else {
                    rejection
                }))
            }
            result => result,
        }
    }

    async fn read_into_host(
        &self,
        request: &ReadRequest<'_>,
        memory: PythonMemory,
    ) -> Result<(usize, ReadResult), Error> {
        let destination_bytes = memory.bytes();
        let uses_rdma_device = self.uses_rdma_device().await?;
        let RegionSlice { region, offset } = self.adopt(memory, uses_rdma_device);
        if destination_bytes > GET_BYTES_MAX {
            return self
                .read_in_chunks(request, &region, offset..offset + destination_bytes)
                .await;
        }
        let host_buffer = writable_slice(&region, offset..offset + destination_bytes)?;
        if uses_rdma_device && destination_bytes < self.zero_copy_min_bytes {
            let (buffer, result) = self
                .get_into_buffer(request, self.client.buffer(destination_bytes).await?)
                .await;
            let response = result?;
            let buffer = buffer.ok_or(Error::Broken)?;
            let mut host_buffer = host_buffer;
            if let (Some(destination), Some(bytes)) = (
                host_buffer.get_mut(..response.bytes),
                buffer.get(..response.bytes),
            ) {
                destination.copy_from_slice(bytes);
            }
            self.record_copy(response.bytes);
            return Ok((response.bytes, response.into()));
        }
        let response = self.get_into_buffer(request, host_buffer).await.1?;
        Ok((response.bytes, response.into()))
    }

    /// Wraps `memory` in a region that the SDK can transfer data to. Uses the registration cache if
    /// an RDMA device will access the memory, unless the memory is smaller than
    /// `zero_copy_min_bytes`.
    fn adopt(&self, memory: PythonMemory, uses_rdma_device: bool) -> RegionSlice {
        match uses_rdma_device && memory.bytes() >= self.zero_copy_min_bytes {
            true => self.registrations.get(&self.client, memory),
            false => RegionSlice {
                region: self.client.adopt(memory),
                offset: 0,
            },
        }
    }

    /// Returns the caller's memory as a buffer that the gateway can write to.
    pub async fn prepare_destination(&self, memory: PythonMemory) -> Result<Buffer, Error> {
        let destination_bytes = memory.bytes();
        let RegionSlice { region, offset } = self.adopt(memory, self.uses_rdma_device().await?);
        writable_slice(&region, offset..offset + destination_bytes)
    }

    /// Reads from an open object, starting at `position`, into the start of the caller's memory.
    /// Returns the number of bytes read.
    pub async fn read_handle_into(
        &self,
        handle: &ObjectHandle,
        position: u64,
        destination: ResolvedMemory,
    ) -> Result<usize, Error> {
        let memory = match destination {
            ResolvedMemory::Host(memory) => memory,
            ResolvedMemory::Device(region) => {
                return handle.read_to_device(position, &region).await;
            }
        };
        let destination_bytes = memory.bytes();
        let uses_rdma_device =
            !self.read_uses_cpu_copy(handle, destination_bytes) && self.uses_rdma_device().await?;
        let RegionSlice { region, offset } = self.adopt(memory, uses_rdma_device);
        self.read_handle_range(
            handle,
            position,
            &region,
            offset..offset + destination_bytes,
        )
        .await
    }

    /// Reads from an open object, starting at `position`, into `range` of `region`. Returns the
    /// number of bytes read.
    pub async fn read_handle_range(
        &self,
        handle: &ObjectHandle,
        position: u64,
        region: &HostRegion,
        range: std::ops::Range<usize>,
    ) -> Result<usize, Error> {
        if self.read_uses_cpu_copy(handle, range.len()) {
            let mut destination = writable_slice(region, range)?;
            let read_future = handle.read_at(position, &mut destination);
            return read_future
                .await
                .inspect(|bytes_read| self.record_copy(*bytes_read));
        }
        let mut total_bytes_read = 0;
        for start in range.clone().step_by(GET_BYTES_MAX) {
            let chunk = writable_slice(region, start..range.end.min(start + GET_BYTES_MAX))?;
            total_bytes_read += handle
                .read_into(position + total_bytes_read as u64, chunk)
                .await
                .1?;
        }
        Ok(total_bytes_read)
    }

    /// Returns whether a read from an open object is copied into the destination by the CPU. If so,
    /// the destination needs no RDMA registration.
    fn read_uses_cpu_copy(&self, handle: &ObjectHandle, length: usize) -> bool {
        length < self.zero_copy_min_bytes.max(1)
            || matches!(handle.mode(), ReadMode::Mapped | ReadMode::RdmaRead)
    }

    async fn get_into_buffer(
        &self,
        request: &ReadRequest<'_>,
        destination: Buffer,
    ) -> (Option<Buffer>, Result<Got, Error>) {
        self.client
            .get_object(
                request.bucket,
                request.key,
                destination,
                &request.to_get_options(),
            )
            .await
    }

    /// Reads into a destination larger than `GET_BYTES_MAX`, with several GETs. Restarts if the
    /// object is replaced during the read.
    async fn read_in_chunks(
        &self,
        request: &ReadRequest<'_>,
        region: &HostRegion,
        range: std::ops::Range<usize>,
    ) -> Result<(usize, ReadResult), Error> {
        for attempt in READ_ATTEMPTS {
            match self
                .try_read_in_chunks(request, region, range.clone())
                .await
            {
                Err(error) if request.should_restart(&error, attempt) => {}
                result => return result,
            }
        }
        Err(Error::Broken)
    }

    /// Makes one attempt for `read_in_chunks`. It fetches the ETag with a HEAD, and makes every GET
    /// conditional on it, so that all chunks come from the same version.
    async fn try_read_in_chunks(
        &self,
        request: &ReadRequest<'_>,
        region: &HostRegion,
        range: std::ops::Range<usize>,
    ) -> Result<(usize, ReadResult), Error> {
        let ReadRequest { bucket, key, .. } = *request;
        let head_response = self
            .client
            .head_object(bucket, key, &request.to_get_options())
            .await?;
        let needed_bytes = head_response.range.1.saturating_sub(head_response.range.0);
        let read_len = usize::try_from(needed_bytes)
            .ok()
            .filter(|len| *len <= range.len());
        let read_len = read_len
            .ok_or_else(|| Error::Refused(buffer_too_small_error(needed_bytes, range.len())))?;
        let request_with_etag = ReadRequest {
            bucket,
            key,
            start: head_response.range.0,
            stop: None,
            etag: Some(head_response.object.etag),
        };
        self.read_exact_into(
            &request_with_etag,
            region,
            range.start..range.start + read_len,
        )
        .await?;
        Ok((
            read_len,
            ReadResult {
                object: head_response.object,
                range: head_response.range,
                transport_info: head_response.served,
            },
        ))
    }

    /// Returns whether the current transport is an RDMA device.
    async fn uses_rdma_device(&self) -> Result<bool, Error> {
        Ok(self.client.transport().await? == "verbs")
    }

    pub fn record_copy(&self, bytes: usize) {
        self.copied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns statistics on how Python memory has been copied and registered, as (name, value)
    /// pairs.
    pub fn counters(&self) -> [(&'static str, u64); 5] {
        let counters = self.client.host_memory_counters();
        [
            ("zero_copy_transfers", counters.zero_copy_transfers),
            ("zero_copy_bytes", counters.zero_copy_bytes),
            (
                "copied_bytes",
                counters.copied_bytes + self.copied_bytes.load(Ordering::Relaxed),
            ),
            ("registrations", counters.registrations),
            ("held_bytes", counters.held_bytes),
        ]
    }

    /// Releases the cached memory registrations.
    pub fn release_registrations(&self) {
        self.registrations.clear();
    }

    /// Closes the connection gracefully and stops the runtime's threads. Blocks until both are
    /// done.
    pub fn close(mut self) {
        let pending_shutdown = self.take_shutdown();
        drop(self);
        if let Some(pending_shutdown) = pending_shutdown {
            pending_shutdown.run();
        }
    }

    fn take_shutdown(&mut self) -> Option<PendingShutdown> {
        let runtime = self.runtime.take()?;
        Some(PendingShutdown {
            client: self.client.clone(),
            registrations: self.registrations.clone(),
            runtime,
        })
    }
}

impl Drop for ClientCore {
    /// Shuts down on a separate thread, because the current thread may hold the GIL and must not
    /// block.
    fn drop(&mut self) {
        let Some(pending_shutdown) = self.take_shutdown() else {
            return;
        };
        // If the thread cannot be spawned, the client is dropped without a graceful shutdown, and
        // the gateway sees its socket close.
        drop(
            std::thread::Builder::new()
                .name("tenfour-end".to_owned())
                .spawn(|| pending_shutdown.run()),
        );
    }
}

/// An object's metadata, and the range that was read.
pub struct ReadResult {
    pub object: ObjectInfo,
    pub range: (u64, u64),
    pub transport_info: tenfour_client::native::Served,
}

impl ReadResult {
    /// Returns the number of bytes read.
    pub fn bytes(&self) -> usize {
        usize::try_from(self.range.1.saturating_sub(self.range.0)).unwrap_or(usize::MAX)
    }
}

impl From<Got> for ReadResult {
    fn from(response: Got) -> Self {
        Self {
            object: response.object,
            range: response.range,
            transport_info: response.served,
        }
    }
}

fn buffer_too_small_error(needed_bytes: u64, capacity: usize) -> Refusal {
    let message = format!(
        "the buffer is too small: {needed_bytes} bytes are to be read, but it holds {capacity}; pass a \
         larger buffer or request a range"
    );
    Refusal {
        code: BUFFER_TOO_SMALL.to_owned(),
        message,
        retry: Retry::Never,
    }
}
