//! Transfers to and from CUDA device memory, such as a training job's tensors.
//!
//! With an RDMA NIC, the gateway reads and writes GPU memory in place, and the GPU computes the
//! data's digest. No data passes through the host. For each request, the client gives the gateway
//! temporary RDMA access to the memory (a grant).
//!
//! In-place transfers need a GPU driver that exports its memory through DMA-BUF, and a NIC that can
//! register that memory. The client detects this support by attempting the registration. Without
//! it, data is copied through host memory, and the client logs the reason once. Small transfers are
//! always copied. [`super::HostMemoryCounters`] counts both in-place and copied transfers.
//!
//! Invariant: the value that owns the GPU memory is dropped only after all access to the memory has
//! ended.

use super::config::{GetOptions, PutDestination, PutMode, PutOptions};
use super::error::{AttemptFailure, Error, unexpected_response};
use super::link::{GRANT_BYTES_MAX, GRANT_TTL, Link, RequestGrants};
use super::objects::{object_request, parse_read_response};
use super::put::{PutCall, StoredWithVersionId, await_put_response};
use super::ranged_read::SplitRead;
use super::results::{Got, Stored};
use super::retry::{RetrySafety, RetryState};
use super::versions::{is_selector_unsupported_error, translate_unsupported_selector_error};
use super::{Client, Route};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Once, OnceLock};
use tenfour_gpu::{CudaMemory, CudaRegion, PointerError};
use tenfour_rdma::{
    DeviceGrant, DeviceMemory, DeviceRegion as ExportedRegion, Frozen, GrantError, Pool,
};
use tenfour_types::Scaled as _;
use tenfour_types::native::{Operation, TransferMode, VersionSelector};
use tokio::time::timeout;

/// Transfers smaller than this are copied through host memory, which is faster than registering the
/// GPU memory.
const ZERO_COPY_BYTES_MIN: usize = 64 << 10;
/// Required alignment of data that is hashed on the GPU.
const GPU_HASH_ALIGN_BYTES: usize = 16;
/// Chunk size of reads that are copied through the host.
const HOST_COPY_CHUNK_BYTES: usize = 4 << 20;

/// CUDA device memory, or a range of it, for use in one client's calls. Clones share the memory.
#[derive(Clone)]
pub struct DeviceRegion {
    allocation: Arc<DeviceAllocation>,
    range: Range<usize>,
    keepalive: Option<Arc<dyn Send + Sync>>,
}

struct DeviceAllocation {
    cuda_region: Arc<CudaRegion>,
    /// The memory as exported through DMA-BUF, which lets an RDMA NIC access it. Set on first use.
    /// Holds `None` if the export failed, in which case data is copied through host memory.
    exported_memory: OnceLock<Option<ExportedRegion>>,
}

impl DeviceAllocation {
    fn export_once(&self, pool: &Pool) -> Option<ExportedRegion> {
        let export_dma_buf = || {
            let cuda_region = &self.cuda_region;
            let dma_buf = cuda_region
                .export_dma_buf()
                .inspect_err(|error| log_copy_fallback(&error.to_string()))
                .ok()?;
            Some(pool.adopt_device_memory(DeviceMemory {
                address: cuda_region.address(),
                bytes: cuda_region.bytes(),
                is_writable: cuda_region.is_writable(),
                dma_buf_fd: dma_buf.file,
                offset: dma_buf.offset,
                owner: Box::new(cuda_region.clone()),
            }))
        };
        self.exported_memory.get_or_init(export_dma_buf).clone()
    }
}

impl DeviceRegion {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.range.len()
    }

    /// Returns whether the length is zero.
    pub fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    pub(super) fn check_writable(&self) -> Result<(), Error> {
        if self.allocation.cuda_region.is_writable() {
            Ok(())
        } else {
            Err(Error::Buffer(
                "cannot read an object into read-only GPU memory",
            ))
        }
    }

    /// Returns a subrange, or `None` if `range` is out of bounds.
    pub fn slice(&self, range: Range<usize>) -> Option<Self> {
        let start = self.range.start.checked_add(range.start)?;
        let end = self.range.start.checked_add(range.end)?;
        (start <= end && end <= self.range.end).then(|| Self {
            range: start..end,
            ..self.clone()
        })
    }

    /// Returns a region for the same memory that also owns `guard`. The guard is dropped once the
    /// returned region and its slices are no longer in use, even if other regions of the same
    /// memory still exist.
    pub fn holding(&self, guard: impl Send + Sync + 'static) -> Self {
        Self {
            keepalive: Some(Arc::new(guard)),
            ..self.clone()
        }
    }
}

impl fmt::Debug for DeviceRegion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "DeviceRegion({} bytes)", self.len())
    }
}

fn log_copy_fallback(reason: &str) {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| {
        tracing::info!(
            reason,
            "direct RDMA to GPU memory is unavailable; copying through host memory instead"
        );
    });
}

fn gpu_error_to_failure(error: &PointerError) -> AttemptFailure {
    AttemptFailure::not_applied(Error::Config(format!("cannot use the GPU memory: {error}")))
}

impl Client {
    /// Makes CUDA device memory usable in this client's calls. If `memory` specifies the CUDA
    /// stream that writes to it, this function waits for that stream. Any other GPU work on the
    /// memory must have finished before the region is passed to a call.
    pub fn adopt_device(&self, memory: impl CudaMemory) -> Result<DeviceRegion, PointerError> {
        let cuda_region = Arc::new(self.inner.cuda_devices.region(memory)?);
        let range = 0..cuda_region.bytes();
        let allocation = Arc::new(DeviceAllocation {
            cuda_region,
            exported_memory: OnceLock::new(),
        });
        Ok(DeviceRegion {
            allocation,
            range,
            keepalive: None,
        })
    }

    /// Reads an object, or a range of it, into the start of device memory, like
    /// [`Client::get_object`].
    pub async fn get_to_device(
        &self,
        bucket: &str,
        key: &str,
        destination_region: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Got, Error> {
        destination_region.check_writable()?;
        let mut retry_state = RetryState::new(self, RetrySafety::ReadOnly);
        loop {
            let result = match self.choose_route().await {
                Ok(route) => {
                    self.get_to_device_once(&route, (bucket, key), destination_region, options)
                        .await
                }
                Err(failure) => Err(failure),
            };
            match result.and_then(|result| result.check_range(options)) {
                Ok(read_output) => return Ok(read_output),
                Err(failure) => retry_state
                    .wait_for_retry(failure)
                    .await
                    .map_err(|error| translate_unsupported_selector_error(bucket, error))?,
            }
        }
    }

    /// Stores device memory as an object, like [`Client::put_version`].
    pub async fn put_from_device(
        &self,
        bucket: &str,
        key: &str,
        source_region: &DeviceRegion,
        options: &PutOptions,
    ) -> Result<(Stored, Option<String>), Error> {
        let bucket_with_selector = VersionSelector::ReportVersions.append_to(bucket);
        let put_call = PutCall {
            object_or_part: PutDestination::Object,
            bucket: &bucket_with_selector,
            key,
            options,
        };
        match self
            .put_region_with_retries(self.new_put_retry_state(options), put_call, source_region)
            .await
        {
            Err(error) if is_selector_unsupported_error(&bucket_with_selector, &error) => {
                self.put_region_with_retries(
                    self.new_put_retry_state(options),
                    PutCall { bucket, ..put_call },
                    source_region,
                )
                .await
            }
            result => result,
        }
    }

    /// Uploads device memory as one part of a multipart upload, like [`Client::upload_part`].
    pub async fn upload_part_from_device(
        &self,
        bucket: &str,
        key: &str,
        upload_id: &str,
        part_number: u32,
        source_region: &DeviceRegion,
        options: &PutOptions,
    ) -> Result<Stored, Error> {
        let put_call = PutCall {
            object_or_part: PutDestination::Part(upload_id, part_number),
            bucket,
            key,
            options,
        };
        Ok(self
            .put_region_with_retries(
                RetryState::new(self, RetrySafety::Safe),
                put_call,
                source_region,
            )
            .await?
            .0)
    }

    async fn put_region_with_retries(
        &self,
        mut retry_state: RetryState,
        put_call: PutCall<'_>,
        source_region: &DeviceRegion,
    ) -> Result<StoredWithVersionId, Error> {
        put_call.validate(source_region.len())?;
        let mut cached_digest = None;
        loop {
            let result = match self.choose_route().await {
                Ok(Route::Rdma(link)) => {
                    self.put_in_place(&link, put_call, source_region, &mut cached_digest)
                        .await
                }
                Ok(Route::Http(_)) => Ok(None),
                Err(failure) => Err(failure),
            };
            match result {
                Ok(Some(stored_version)) => return Ok(stored_version),
                Ok(None) => break,
                Err(failure) => retry_state.wait_for_retry(failure).await?,
            }
        }
        let host_copy = self.copy_to_host(source_region).await?;
        self.put(&mut retry_state, put_call, &host_copy).await
    }

    /// Sends a PUT in which the gateway reads the GPU memory in place. Returns `None` if the data
    /// must be copied through host memory instead.
    async fn put_in_place(
        &self,
        link: &Arc<Link>,
        put_call: PutCall<'_>,
        source_region: &DeviceRegion,
        cached_digest: &mut Option<[u8; 32]>,
    ) -> Result<Option<StoredWithVersionId>, AttemptFailure> {
        if put_call.options.mode == PutMode::Push {
            return Ok(None);
        }
        let Some(exported_memory) = self.export_for_rdma(link, source_region).await? else {
            return Ok(None);
        };
        let digest = match *cached_digest {
            Some(digest) => digest,
            None => *cached_digest.insert(
                self.digest_on_gpu(source_region, source_region.len())
                    .await?,
            ),
        };
        let mut grants = RequestGrants::default();
        for offset in source_region.range.clone().step_by(GRANT_BYTES_MAX) {
            let range = offset..source_region.range.end.min(offset + GRANT_BYTES_MAX);
            let grant = link
                .core
                .connection
                .grant_device_read(&exported_memory, range, GRANT_TTL);
            let Some(grant) = grant_or_copy_fallback(grant)? else {
                return Ok(None);
            };
            grants.device_grants.push(grant);
        }
        let remote_ranges = grants
            .device_grants
            .iter()
            .map(DeviceGrant::remote)
            .collect();
        let mut call = link.register_call(grants).await?;
        let request = put_call.build_request(
            source_region.len(),
            digest,
            TransferMode::Pull(remote_ranges),
        );
        call.send_message(&call.build_message_with_flags(request, self.request_flags))
            .await?;
        await_put_response(self, link, &mut call, source_region.len())
            .await
            .map(Some)
    }

    pub(super) async fn get_to_device_once(
        &self,
        route: &Route<'_>,
        bucket_and_key: (&str, &str),
        destination_region: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Got, AttemptFailure> {
        if let Route::Rdma(link) = route
            && let Some(exported_memory) = self.export_for_rdma(link, destination_region).await?
            && let Some(read_output) = self
                .get_in_place(
                    link,
                    bucket_and_key,
                    &exported_memory,
                    destination_region,
                    options,
                )
                .await?
        {
            return Ok(read_output);
        }
        let chunk_bytes = HOST_COPY_CHUNK_BYTES.min(self.inner.domain.pool().capacity_bytes());
        if destination_region.len() <= chunk_bytes {
            return self
                .get_via_host_buffer(route, bucket_and_key, destination_region, options)
                .await;
        }
        let split_read = match route {
            Route::Rdma(link) => {
                SplitRead::start_with_head(
                    self,
                    link,
                    bucket_and_key,
                    options,
                    destination_region.len(),
                )
                .await?
            }
            Route::Http(http) => {
                let head_response = http
                    .head(bucket_and_key.0, bucket_and_key.1, options)
                    .await?;
                SplitRead::from_head(head_response, destination_region.len())?
            }
        };
        for chunk_range in split_read.chunk_ranges(chunk_bytes) {
            let chunk_region = destination_region
                .slice(chunk_range.clone())
                .ok_or_else(unexpected_response)?;
            let result = self
                .get_via_host_buffer(
                    route,
                    split_read.source(bucket_and_key),
                    &chunk_region,
                    &split_read.chunk_options(&chunk_range),
                )
                .await;
            split_read.check_chunk(&chunk_range, result)?;
        }
        Ok(split_read.into_result())
    }

    /// Reads with GETs in which the gateway writes directly into the GPU memory. Returns `None` if
    /// the gateway cannot be granted access to that memory.
    async fn get_in_place(
        &self,
        link: &Arc<Link>,
        bucket_and_key: (&str, &str),
        exported_memory: &ExportedRegion,
        destination_region: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Option<Got>, AttemptFailure> {
        if destination_region.len() <= GRANT_BYTES_MAX {
            return self
                .get_chunk_in_place(
                    link,
                    bucket_and_key,
                    exported_memory,
                    destination_region,
                    options,
                )
                .await;
        }
        let split_read = SplitRead::start_with_head(
            self,
            link,
            bucket_and_key,
            options,
            destination_region.len(),
        )
        .await?;
        for chunk_range in split_read.chunk_ranges(GRANT_BYTES_MAX) {
            let chunk_region = destination_region
                .slice(chunk_range.clone())
                .ok_or_else(unexpected_response)?;
            let result = self
                .get_chunk_in_place(
                    link,
                    split_read.source(bucket_and_key),
                    exported_memory,
                    &chunk_region,
                    &split_read.chunk_options(&chunk_range),
                )
                .await;
            let Some(result) = result.transpose() else {
                return Ok(None);
            };
            split_read.check_chunk(&chunk_range, result)?;
        }
        Ok(Some(split_read.into_result()))
    }

    async fn get_chunk_in_place(
        &self,
        link: &Arc<Link>,
        (bucket, key): (&str, &str),
        exported_memory: &ExportedRegion,
        destination_region: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Option<Got>, AttemptFailure> {
        let grant = link.core.connection.grant_device_write(
            exported_memory,
            destination_region.range.clone(),
            GRANT_TTL,
        );
        let Some(grant) = grant_or_copy_fallback(grant)? else {
            return Ok(None);
        };
        let operation = Operation::Get {
            read: options.into(),
            destination: Some(grant.remote()),
        };
        let grants = RequestGrants {
            device_grants: vec![grant],
            ..RequestGrants::default()
        };
        let mut call = link.register_call(grants).await?;
        call.send(object_request(bucket, key, operation)).await?;
        let reply = call
            .wait_for_reply(self.response_timeout(destination_region.len()))
            .await;
        let reply = reply.map_err(|_| AttemptFailure::connection_broken(false))?;
        for grant in reply.grants.device_grants {
            grant.revoke().await;
        }
        let transport_info = link.served(reply.node_transport);
        let (read_output, expected_digest) =
            parse_read_response(reply.result?, destination_region.len(), transport_info)?;
        // The grants are revoked, so the gateway can no longer change the data. Make the gateway's
        // RDMA writes visible to GPU kernels, and then verify the digest.
        self.run_gpu_call(destination_region, 0, |allocation, _| {
            Ok(allocation.cuda_region.flush_rdma_writes()?)
        })
        .await?;
        if self
            .digest_on_gpu(destination_region, read_output.bytes)
            .await?
            == expected_digest
        {
            Ok(Some(read_output))
        } else {
            Err(AttemptFailure::not_applied(Error::Corrupt))
        }
    }

    /// Reads into a buffer from the client's pool, and copies it to the device.
    async fn get_via_host_buffer(
        &self,
        route: &Route<'_>,
        (bucket, key): (&str, &str),
        destination_region: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Got, AttemptFailure> {
        let buffer = self.buffer(destination_region.len()).await?;
        let (buffer, result) = match route {
            Route::Rdma(link) => self.get_over_rdma(link, bucket, key, buffer, options).await,
            Route::Http(http) => http.get(bucket, key, buffer, options).await,
        };
        let read_output = result?;
        let mut buffer = buffer.ok_or_else(unexpected_response)?;
        buffer.truncate(read_output.bytes);
        self.run_gpu_call(
            destination_region,
            read_output.bytes,
            move |allocation, offset| allocation.cuda_region.write(offset, &buffer),
        )
        .await?;
        self.inner.record_copy(read_output.bytes);
        Ok(read_output)
    }

    /// Copies the region to host memory, for an ordinary PUT.
    async fn copy_to_host(&self, source_region: &DeviceRegion) -> Result<Frozen, Error> {
        let len = source_region.len();
        let read_to_host = move |allocation: &DeviceAllocation, offset: usize| {
            let mut host_copy = Vec::new();
            if host_copy.try_reserve_exact(len).is_err() {
                return Ok(None);
            }
            host_copy.resize(len, 0);
            allocation
                .cuda_region
                .read(offset, &mut host_copy)
                .map(|()| Some(host_copy))
        };
        let host_copy = self.run_gpu_call(source_region, len, read_to_host).await?;
        let host_copy = host_copy.ok_or(Error::Buffer(
            "not enough host memory to copy the data from the GPU: upload it in smaller parts",
        ))?;
        self.inner.record_copy(len);
        Ok(self.adopt_bytes(host_copy.into_boxed_slice()).freeze())
    }

    /// Exports the region through DMA-BUF, so that the gateway can access it over the connection
    /// `link`. Returns `None` if the data must be copied through host memory instead. Logs the
    /// reason, unless the region is simply too small.
    async fn export_for_rdma(
        &self,
        link: &Link,
        region: &DeviceRegion,
    ) -> Result<Option<ExportedRegion>, AttemptFailure> {
        if region.len() < ZERO_COPY_BYTES_MIN {
            return Ok(None);
        }
        if !link.uses_rdma_device() {
            log_copy_fallback("the connection does not use an RDMA device");
            return Ok(None);
        }
        if !region.range.start.is_multiple_of(GPU_HASH_ALIGN_BYTES) {
            log_copy_fallback("the region is not aligned to 16 bytes");
            return Ok(None);
        }
        let cached_export = match region.allocation.exported_memory.get() {
            Some(exported_memory) => exported_memory.clone(),
            None => {
                let pool = self.inner.domain.pool().clone();
                self.run_gpu_call(region, 0, move |allocation, _| {
                    Ok(allocation.export_once(&pool))
                })
                .await?
            }
        };
        let with_keepalive = |exported_memory: ExportedRegion| match &region.keepalive {
            Some(keepalive) => exported_memory.with_keepalive(keepalive.clone()),
            None => exported_memory,
        };
        Ok(cached_export.map(with_keepalive))
    }

    /// Computes the BLAKE3 digest of the region's first `len` bytes on the GPU.
    async fn digest_on_gpu(
        &self,
        region: &DeviceRegion,
        len: usize,
    ) -> Result<[u8; 32], AttemptFailure> {
        let compute_digest = move |allocation: &DeviceAllocation, offset: usize| {
            allocation.cuda_region.blake3(offset..offset + len)
        };
        self.run_gpu_call(region, len, compute_digest).await
    }

    /// Runs `gpu_call` on a blocking thread, because GPU driver calls block. `gpu_call` receives
    /// the region's allocation, and the region's offset in it. The timeout is the same as for
    /// transferring `transfer_bytes` bytes to a gateway.
    async fn run_gpu_call<T: Send + 'static>(
        &self,
        region: &DeviceRegion,
        transfer_bytes: usize,
        gpu_call: impl FnOnce(&DeviceAllocation, usize) -> Result<T, PointerError> + Send + 'static,
    ) -> Result<T, AttemptFailure> {
        let region = region.clone();
        let task =
            tokio::task::spawn_blocking(move || gpu_call(&region.allocation, region.range.start));
        match timeout(self.response_timeout(transfer_bytes).scaled(), task).await {
            Ok(Ok(gpu_result)) => gpu_result.map_err(|error| gpu_error_to_failure(&error)),
            Ok(Err(_)) | Err(_) => Err(AttemptFailure::not_applied(Error::Config(
                "a call to the GPU driver timed out or panicked".to_owned(),
            ))),
        }
    }
}

/// Returns `Ok(None)` if the grant failed but the data can still be copied through host memory.
/// Otherwise returns the grant or its error.
fn grant_or_copy_fallback(
    grant_result: Result<DeviceGrant, GrantError>,
) -> Result<Option<DeviceGrant>, AttemptFailure> {
    match grant_result {
        Ok(grant) => Ok(Some(grant)),
        Err(error @ (GrantError::NotShared | GrantError::NoResources)) => {
            log_copy_fallback(match error {
                GrantError::NotShared => "the connection is encrypted",
                _ => "the RDMA device cannot register the memory",
            });
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}
