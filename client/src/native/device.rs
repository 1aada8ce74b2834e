//! Transfers to and from CUDA device memory, such as a training job's tensors.
//!
//! Over an RDMA device, the gateway reads and writes GPU memory in place, and the GPU computes the
//! digests, so no data passes through the host. This requires a GPU driver that exports its memory
//! (DMA-BUF) and a NIC that can register that memory; support is detected by attempting the
//! registration. Otherwise, and for small transfers, data is copied through host memory. The
//! fallback is logged once with its reason, and [`super::HostMemoryCounters`] counts both paths.
//!
//! Invariant: as with host memory (`host`), the memory's owner is dropped only after all access has
//! ended.

use super::config::{GetOptions, PutMode, PutOptions, PutTarget};
use super::error::{Error, Failure, unexpected_response};
use super::link::{GRANT_TTL, Link, RANGE_BYTES_MAX, RequestGrants};
use super::objects::{object_request, parse_read_response};
use super::put::{PutCall, StoredVersion, await_put_response};
use super::ranged_read::PinnedVersion;
use super::results::{Got, Served, Stored};
use super::retry::{Attempts, RetrySafety};
use super::versions::{is_unsupported_by_gateway, translate_unsupported_error};
use super::{Client, Route};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Once, OnceLock};
use tenfour_gpu::{CudaMemory, CudaRegion, PointerError};
use tenfour_rdma::{
    DeviceGrant, DeviceMemory, DeviceRegion as Grantable, Frozen, GrantError, Pool,
};
use tenfour_types::Scaled as _;
use tenfour_types::native::{Operation, TransferMode, VersionSelector};
use tokio::time::timeout;

/// Smaller transfers are copied, since registering the memory would take longer.
const DIRECT_BYTES_MIN: usize = 64 << 10;
/// Required alignment of data that is digested on the GPU.
const ALIGN_BYTES: usize = 16;
/// Chunk size of reads that are copied through the host.
const CHUNK_BYTES: usize = 4 << 20;

/// CUDA device memory, or a range of it, for use in one client's calls. Clones share the memory.
#[derive(Clone)]
pub struct DeviceRegion {
    shared: Arc<SharedDeviceMemory>,
    range: Range<usize>,
    keepalive: Option<Arc<dyn Send + Sync>>,
}

struct SharedDeviceMemory {
    memory: Arc<CudaRegion>,
    /// The memory in a form that can be granted to gateways, set on first use; `None` if it must be
    /// copied instead.
    grantable: OnceLock<Option<Grantable>>,
}

impl SharedDeviceMemory {
    fn grantable(&self, pool: &Pool) -> Option<Grantable> {
        let export_dma_buf = || {
            let memory = &self.memory;
            let dma_buf = memory
                .share()
                .inspect_err(|error| log_copy_fallback(&error.to_string()))
                .ok()?;
            Some(pool.adopt_device(DeviceMemory {
                address: memory.address(),
                bytes: memory.bytes(),
                is_writable: memory.is_writable(),
                dma_buf_fd: dma_buf.file,
                offset: dma_buf.offset,
                owner: Box::new(memory.clone()),
            }))
        };
        self.grantable.get_or_init(export_dma_buf).clone()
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

    /// Returns a subrange, or `None` if `range` is out of bounds.
    pub fn slice(&self, range: Range<usize>) -> Option<Self> {
        let start = self.range.start.checked_add(range.start)?;
        let end = self.range.start.checked_add(range.end)?;
        (start <= end && end <= self.range.end).then(|| Self {
            range: start..end,
            ..self.clone()
        })
    }

    /// Returns the same memory with a guard attached. The guard is dropped once nothing uses the
    /// returned region or its slices, regardless of other regions of the same memory.
    pub fn holding(&self, guard: impl Send + Sync + 'static) -> Self {
        Self {
            keepalive: Some(Arc::new(guard)),
            ..self.clone()
        }
    }
}

impl fmt::Debug for DeviceRegion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "DeviceRegion({} bytes)", self.len())
    }
}

fn log_copy_fallback(reason: &str) {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| tracing::info!(reason, "copying GPU memory through host memory"));
}

fn gpu_failure(error: &PointerError) -> Failure {
    Failure::not_applied(Error::Config(format!("cannot use the GPU memory: {error}")))
}

impl Client {
    /// Makes CUDA device memory usable in this client's calls. Waits for the CUDA stream that fills
    /// the memory, if one is specified; any other work on the memory must finish before a call is
    /// made.
    pub fn adopt_device(&self, memory: impl CudaMemory) -> Result<DeviceRegion, PointerError> {
        let memory = Arc::new(self.inner.cuda_devices.region(memory)?);
        let range = 0..memory.bytes();
        let shared = Arc::new(SharedDeviceMemory {
            memory,
            grantable: OnceLock::new(),
        });
        Ok(DeviceRegion {
            shared,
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
        dest: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Got, Error> {
        if !dest.shared.memory.is_writable() {
            return Err(Error::Buffer("the memory is read-only"));
        }
        let mut attempts = Attempts::new(self, RetrySafety::ReadOnly);
        loop {
            let result = match self.route().await {
                Ok(route) => {
                    self.get_to_device_once(&route, (bucket, key), dest, options)
                        .await
                }
                Err(failure) => Err(failure),
            };
            match result.and_then(|result| result.check_range(options)) {
                Ok(result) => return Ok(result),
                Err(failure) => attempts
                    .wait_for_retry(failure)
                    .await
                    .map_err(|error| translate_unsupported_error(bucket, error))?,
            }
        }
    }

    /// Stores device memory as an object, like [`Client::put_version`].
    pub async fn put_from_device(
        &self,
        bucket: &str,
        key: &str,
        source: &DeviceRegion,
        options: &PutOptions,
    ) -> Result<(Stored, Option<String>), Error> {
        let resource = VersionSelector::ReportVersions.append_to(bucket);
        let call = PutCall {
            target: PutTarget::Object,
            bucket: &resource,
            key,
            options,
        };
        match self
            .put_device(self.put_attempts(options), call, source)
            .await
        {
            Err(error) if is_unsupported_by_gateway(&resource, &error) => {
                self.put_device(
                    self.put_attempts(options),
                    PutCall { bucket, ..call },
                    source,
                )
                .await
            }
            result => result,
        }
    }

    /// Stores device memory as a part, like [`Client::upload_part`].
    pub async fn upload_part_from_device(
        &self,
        bucket: &str,
        key: &str,
        upload: &str,
        number: u32,
        source: &DeviceRegion,
        options: &PutOptions,
    ) -> Result<Stored, Error> {
        let call = PutCall {
            target: PutTarget::Part(upload, number),
            bucket,
            key,
            options,
        };
        Ok(self
            .put_device(Attempts::new(self, RetrySafety::Safe), call, source)
            .await?
            .0)
    }

    async fn put_device(
        &self,
        mut attempts: Attempts,
        call: PutCall<'_>,
        source: &DeviceRegion,
    ) -> Result<StoredVersion, Error> {
        call.check_size(source.len())?;
        let mut digest = None;
        loop {
            let result = match self.route().await {
                Ok(Route::Rdma(link)) => {
                    self.pull_from_device(&link, call, source, &mut digest)
                        .await
                }
                Ok(Route::Http(_)) => Ok(None),
                Err(failure) => Err(failure),
            };
            match result {
                Ok(Some(stored_version)) => return Ok(stored_version),
                Ok(None) => break,
                Err(failure) => attempts.wait_for_retry(failure).await?,
            }
        }
        let host_copy = self.copy_to_host(source).await?;
        self.put(&mut attempts, call, &host_copy).await
    }

    /// Lets the gateway read the memory in place. Returns `None` if it must be copied instead.
    async fn pull_from_device(
        &self,
        link: &Arc<Link>,
        put_call: PutCall<'_>,
        source: &DeviceRegion,
        digest: &mut Option<[u8; 32]>,
    ) -> Result<Option<StoredVersion>, Failure> {
        if put_call.options.mode == PutMode::Push {
            return Ok(None);
        }
        let Some(grantable) = self.grantable_for_link(link, source).await? else {
            return Ok(None);
        };
        let digest = match *digest {
            Some(digest) => digest,
            None => *digest.insert(self.digest_on_gpu(source, source.len()).await?),
        };
        let mut grants = RequestGrants::default();
        for offset in source.range.clone().step_by(RANGE_BYTES_MAX) {
            let range = offset..source.range.end.min(offset + RANGE_BYTES_MAX);
            let grant = link
                .core
                .connection
                .grant_device_read(&grantable, range, GRANT_TTL);
            let Some(grant) = optional_grant(grant)? else {
                return Ok(None);
            };
            grants.device_grants.push(grant);
        }
        let ranges = grants
            .device_grants
            .iter()
            .map(DeviceGrant::remote)
            .collect();
        let mut call = link.register_call(grants).await?;
        call.send(put_call.request(source.len(), digest, TransferMode::Pull(ranges)))
            .await?;
        await_put_response(self, link, &mut call, source.len())
            .await
            .map(Some)
    }

    async fn get_to_device_once(
        &self,
        route: &Route<'_>,
        bucket_and_key: (&str, &str),
        dest: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Got, Failure> {
        if let Route::Rdma(link) = route
            && let Some(grantable) = self.grantable_for_link(link, dest).await?
            && let Some(result) = self
                .get_in_place(link, bucket_and_key, (&grantable, dest), options)
                .await?
        {
            return Ok(result);
        }
        let chunk_bytes = CHUNK_BYTES.min(self.inner.domain.pool().capacity_bytes());
        if dest.len() <= chunk_bytes {
            return self
                .get_via_host_buffer(route, bucket_and_key, dest, options)
                .await;
        }
        let head = match route {
            Route::Rdma(link) => {
                self.head_over_rdma(link, bucket_and_key.0, bucket_and_key.1, options)
                    .await?
            }
            Route::Http(http) => {
                http.head(bucket_and_key.0, bucket_and_key.1, options)
                    .await?
            }
        };
        let version = PinnedVersion::from_head(head, dest.len())?;
        for chunk in version.chunks(chunk_bytes) {
            let destination = dest.slice(chunk.clone()).ok_or_else(unexpected_response)?;
            let result = self
                .get_via_host_buffer(
                    route,
                    bucket_and_key,
                    &destination,
                    &version.chunk_options(&chunk),
                )
                .await;
            version.check_chunk(&chunk, result)?;
        }
        Ok(version.into_result())
    }

    /// Lets the gateway write directly into the memory. Returns `None` if the NIC cannot register
    /// it.
    async fn get_in_place(
        &self,
        link: &Arc<Link>,
        bucket_and_key: (&str, &str),
        (grantable, dest): (&Grantable, &DeviceRegion),
        options: &GetOptions,
    ) -> Result<Option<Got>, Failure> {
        if dest.len() <= RANGE_BYTES_MAX {
            return self
                .get_with_grant(link, bucket_and_key, (grantable, dest), options)
                .await;
        }
        let version =
            PinnedVersion::pin_current(self, link, bucket_and_key, options, dest.len()).await?;
        for chunk in version.chunks(RANGE_BYTES_MAX) {
            let destination = dest.slice(chunk.clone()).ok_or_else(unexpected_response)?;
            let result = self
                .get_with_grant(
                    link,
                    bucket_and_key,
                    (grantable, &destination),
                    &version.chunk_options(&chunk),
                )
                .await;
            let Some(result) = result.transpose() else {
                return Ok(None);
            };
            version.check_chunk(&chunk, result)?;
        }
        Ok(Some(version.into_result()))
    }

    async fn get_with_grant(
        &self,
        link: &Arc<Link>,
        (bucket, key): (&str, &str),
        (grantable, dest): (&Grantable, &DeviceRegion),
        options: &GetOptions,
    ) -> Result<Option<Got>, Failure> {
        let grant =
            link.core
                .connection
                .grant_device_write(grantable, dest.range.clone(), GRANT_TTL);
        let Some(grant) = optional_grant(grant)? else {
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
        let reply = call.wait_for_reply(self.response_timeout(dest.len())).await;
        let reply = reply.map_err(|_| Failure::connection_broken(false))?;
        for grant in reply.grants.device_grants {
            grant.revoke().await;
        }
        let transport_info = Served {
            carrier: link.transport_name().to_owned(),
            fabric: reply.node_transport,
        };
        let (result, digest) = parse_read_response(reply.result?, dest.len(), transport_info)?;
        // The grants have ended, so the data can no longer change.
        self.call_gpu(dest, 0, |shared, _| Ok(shared.memory.order_writes()?))
            .await?;
        if self.digest_on_gpu(dest, result.bytes).await? == digest {
            Ok(Some(result))
        } else {
            Err(Failure::not_applied(Error::Corrupt))
        }
    }

    /// Reads into a buffer from the client's pool, and copies it to the device.
    async fn get_via_host_buffer(
        &self,
        route: &Route<'_>,
        (bucket, key): (&str, &str),
        dest: &DeviceRegion,
        options: &GetOptions,
    ) -> Result<Got, Failure> {
        let buffer = self.buffer(dest.len()).await?;
        let (buffer, result) = match route {
            Route::Rdma(link) => self.get_over_rdma(link, bucket, key, buffer, options).await,
            Route::Http(http) => http.get(bucket, key, buffer, options).await,
        };
        let (result, mut buffer) = (result?, buffer.ok_or_else(unexpected_response)?);
        buffer.truncate(result.bytes);
        self.call_gpu(dest, result.bytes, move |shared, offset| {
            shared.memory.write(offset, &buffer)
        })
        .await?;
        self.inner.record_copy(result.bytes);
        Ok(result)
    }

    /// Copies the region to host memory, for an ordinary PUT.
    async fn copy_to_host(&self, source: &DeviceRegion) -> Result<Frozen, Error> {
        let bytes = source.len();
        let read_to_host = move |shared: &SharedDeviceMemory, offset: usize| {
            let mut copy = Vec::new();
            if copy.try_reserve_exact(bytes).is_err() {
                return Ok(None);
            }
            copy.resize(bytes, 0);
            shared.memory.read(offset, &mut copy).map(|()| Some(copy))
        };
        let copy = self.call_gpu(source, bytes, read_to_host).await?;
        let copy = copy.ok_or(Error::Buffer(
            "not enough host memory for a copy: upload smaller parts",
        ))?;
        self.inner.record_copy(bytes);
        Ok(self.adopt_bytes(copy.into_boxed_slice()).freeze())
    }

    /// Returns the region in a form that can be granted over this connection, or `None` if the
    /// region must be copied. The reason for copying is logged, except for small regions.
    async fn grantable_for_link(
        &self,
        link: &Link,
        region: &DeviceRegion,
    ) -> Result<Option<Grantable>, Failure> {
        if region.len() < DIRECT_BYTES_MIN {
            return Ok(None);
        }
        if !link.is_device() {
            log_copy_fallback("the connection does not use an RDMA device");
            return Ok(None);
        }
        if !region.range.start.is_multiple_of(ALIGN_BYTES) {
            log_copy_fallback("the region is not aligned to 16 bytes");
            return Ok(None);
        }
        let exported = match region.shared.grantable.get() {
            Some(grantable) => grantable.clone(),
            None => {
                let pool = self.inner.domain.pool().clone();
                self.call_gpu(region, 0, move |shared, _| Ok(shared.grantable(&pool)))
                    .await?
            }
        };
        let with_keepalive = |grantable: Grantable| match &region.keepalive {
            Some(keepalive) => grantable.with_keepalive(keepalive.clone()),
            None => grantable,
        };
        Ok(exported.map(with_keepalive))
    }

    /// Computes the BLAKE3 digest of the first `bytes` bytes on the GPU.
    async fn digest_on_gpu(
        &self,
        region: &DeviceRegion,
        bytes: usize,
    ) -> Result<[u8; 32], Failure> {
        let compute_digest = move |shared: &SharedDeviceMemory, offset: usize| {
            shared.memory.blake3(offset..offset + bytes)
        };
        self.call_gpu(region, bytes, compute_digest).await
    }

    /// Calls the GPU driver on a blocking thread, with the timeout of a gateway transfer of
    /// `bytes`. `call` receives the region's start offset.
    async fn call_gpu<T: Send + 'static>(
        &self,
        region: &DeviceRegion,
        bytes: usize,
        call: impl FnOnce(&SharedDeviceMemory, usize) -> Result<T, PointerError> + Send + 'static,
    ) -> Result<T, Failure> {
        let region = region.clone();
        let task = tokio::task::spawn_blocking(move || call(&region.shared, region.range.start));
        match timeout(self.response_timeout(bytes).scaled(), task).await {
            Ok(Ok(response)) => response.map_err(|error| gpu_failure(&error)),
            Ok(Err(_)) | Err(_) => Err(Failure::not_applied(Error::Config(
                "the GPU driver did not respond".to_owned(),
            ))),
        }
    }
}

/// Returns `None` for grant errors after which the data should be copied through host memory
/// instead.
fn optional_grant(grant: Result<DeviceGrant, GrantError>) -> Result<Option<DeviceGrant>, Failure> {
    match grant {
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
