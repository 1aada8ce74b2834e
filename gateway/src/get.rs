//! **The GET protocol**, step by step. A GET changes no state, so a crash leaves nothing behind.
//!
//! Terms:
//!
//! - An extent is the part of an object that is stored in one stripe.
//! - A segment is an extent together with its offset in the object and the stripe's metadata row.
//! - A step is one read of part of an extent, from the storage nodes or from the cache.
//! - A package is a separately encrypted chunk of an encrypted object.
//!
//! Data is read into buffers of the gateway's memory pool. These are normally lent to the client's
//! connection, which sends them without a copy.
//!
//! Invariant: a GET either yields exactly the bytes of one version, or ends with an error. The
//! bytes are verified against the digests committed with that version. When only part of a lost
//! shard is reconstructed, the ten input shards are verified instead.

mod batch;
mod buffer;
mod direct;
mod encrypted;
mod metadata_pin;
mod pin;
mod pinned;
mod range;
mod version;

use crate::cache::{PAGE_BYTES, PagedExtent, StripeRange};
use crate::commit::{Authorization, QueryError};
use crate::gateway::Gateway;
use crate::gather::{Gather, GatherError};
use crate::memory::readahead_pool::ReadaheadHandle;
use crate::memory::{DECRYPT_BATCH_PACKAGES, UserFlow};
use crate::shares::{Turn, Work};
use buffer::{Prefetch, ReadBuffer, ReadStep};
use bytes::Bytes;
use encrypted::{EncryptedPackages, KeyState, next_encrypted_read_range};
use pin::VersionPin;
use pinned::PinnedObject;
use range::{lookup_range, resolve_range};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_encryption::{DataKey, PACKAGE_PLAINTEXT_BYTES, stored_bytes};
use tenfour_metadata_client::ReadTicket;
use tenfour_metadata_client::api::index::VersionedIndexResponse;
use tenfour_metadata_client::api::index::replication::ReplicationStatus;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse, ObjectView, Segment};
use tenfour_ops::counters::increment;
use tenfour_ops::direct::ClientRoute;
use tenfour_ops::trace;
use tenfour_ops::transfer::{
    Authorize, AuthorizedBucket, BodyStream, DirectStripe, OpenObject, PinnedBody, ReadError,
    ReadRange,
};
use tenfour_ops::transport::TransportSet;
use tenfour_types::limits::{SHARD_BYTES_MAX, STRIPE_DATA_BYTES_MAX, TOTAL_SHARDS};
use tenfour_types::{Body, Extent, ObjectKey, VersionRef};
use tokio::time::Instant;
use version::ObjectVersion;

/// Size of the chunks in which data is copied for a client when it is not lent. Data is copied if
/// too much of the pool is already lent, or if at most this many bytes of the read remain.
///
/// This is also the size of a reader's first step after its buffered data was evicted. Each further
/// step doubles in size.
const COPY_CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of stripes that are read ahead of the one being sent.
const PREFETCHES_MAX: usize = 3;
/// Plaintext bytes in one page of the read cache, for an encrypted object. A page holds a whole
/// number of packages.
const PAGE_PLAINTEXT_BYTES: usize =
    PAGE_BYTES / tenfour_encryption::PACKAGE_BYTES * PACKAGE_PLAINTEXT_BYTES;

impl Gateway {
    /// Opens the current version of an object for reading.
    pub async fn get(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        requested_range: ReadRange,
    ) -> Result<OpenObject<ObjectReader>, ReadError> {
        self.get_version(authorizer, key, None, requested_range)
            .await
    }

    /// Opens a version of an object for reading; `None` selects the current one.
    pub async fn get_version(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        version: Option<VersionRef>,
        requested_range: ReadRange,
    ) -> Result<OpenObject<ObjectReader>, ReadError> {
        // 1. Look up the manifest and its stripe rows, with one linearizable read at the leader of
        //    the key's metadata group. Authorize against a configuration of buckets and users that
        //    is at least as new as that group's. The lookup returns a read ticket, which protects
        //    the version's data from garbage collection even if the object is overwritten.
        let used_versioned_query = AtomicBool::new(false);
        let build_query = |bucket: &AuthorizedBucket| {
            let group_id = self.metadata().group_of(bucket.id, key);
            let is_versioned = bucket.is_versioned();
            let bucket = bucket.id;
            let key = key.clone();
            used_versioned_query.store(is_versioned, Ordering::Relaxed);
            let part_position = if let ReadRange::Part(number) = requested_range {
                Some(number)
            } else {
                None
            };
            let range_to_look_up = lookup_range(requested_range);
            let query = match part_position {
                _ if is_versioned => IndexQuery::Version {
                    bucket,
                    key,
                    version,
                    range: range_to_look_up,
                    part_position,
                },
                Some(number) => IndexQuery::ObjectPart {
                    bucket,
                    key,
                    part_position: number,
                },
                None => IndexQuery::Object {
                    bucket,
                    key,
                    range: range_to_look_up,
                },
            };
            (group_id, query)
        };
        let started_at = Instant::now();
        let (authorization, response, read_ticket) = loop {
            let lookup_future = self
                .counters()
                .lookup
                .time_future(self.query_with_ticket(authorizer, build_query));
            let lookup_result = trace::with_span("look up", lookup_future).await?;
            // The response may show that the bucket is versioned although the cached configuration
            // said that it was not. The unversioned query returns no version id, so the lookup must
            // then be repeated.
            if lookup_result.0.bucket.is_versioned() == used_versioned_query.load(Ordering::Relaxed)
            {
                break lookup_result;
            }
        };
        let view_and_ticket = (extract_object_view(response)?, read_ticket);
        let read_request = (key, version, requested_range);
        let object =
            self.open_looked_up_version(authorizer, &authorization, read_request, view_and_ticket)?;
        let (start, end) = object.range;
        self.state
            .shares
            .record_lookup(object.body.user_flow, end - start, started_at);
        Ok(object)
    }

    /// Opens the version that a metadata lookup returned.
    fn open_looked_up_version(
        &self,
        authorizer: &dyn Authorize,
        authorization: &Authorization,
        (key, version, requested_range): (&ObjectKey, Option<VersionRef>, ReadRange),
        (view, read_ticket): (Option<ObjectView>, ReadTicket),
    ) -> Result<OpenObject<ObjectReader>, ReadError> {
        let is_versioned = authorization.bucket.is_versioned();
        // An unversioned bucket has only the null version.
        let view =
            view.filter(|_| is_versioned || matches!(version, None | Some(VersionRef::Null)));
        let not_found_error = if version.is_some() {
            ReadError::NoSuchVersion
        } else {
            ReadError::NoSuchKey
        };
        let view = view.ok_or(not_found_error)?;
        let object_version_id = view.attributes.id;
        if view.attributes.is_marker {
            let modified_ms = view.manifest.modified_ms;
            let has_version_id = version.is_some();
            return Err(ReadError::DeleteMarker {
                id: object_version_id,
                modified_ms,
                has_version_id,
                is_replica: ReplicationStatus::from_headers(&view.manifest.headers)
                    == Some(ReplicationStatus::Replica),
            });
        }

        // 2. Resolve the range, now that the size is known.
        let range @ (start, end_offset) = resolve_range(requested_range, &view)?;

        // 3. Fetch data on demand, stripe by stripe, prefetching the next stripes while the current
        //    one is sent.
        let ObjectView {
            mut manifest,
            part_count,
            segments,
            attributes,
        } = view;
        // Drop the list of extents or parts from the manifest. Keep the list for a read of one
        // part, because it holds the part's checksum.
        if !matches!(
            (requested_range, &manifest.body),
            (ReadRange::Part(_), Body::Parts { .. })
        ) {
            manifest.body = Body::Omitted;
        }
        let mut reader = ObjectReader {
            gateway: self.clone(),
            object_version: ObjectVersion::new(
                read_ticket.group(),
                authorization,
                key,
                (manifest.version, object_version_id),
            ),
            segments: segments.into(),
            are_segments_stale: false,
            delivered_offset: start,
            fetch_offset: start,
            end_offset,
            key_state: if attributes.encryption.is_some() {
                KeyState::Locked
            } else {
                KeyState::Unencrypted
            },
            user_flow: self.state.shares.flow_for_request(authorizer),
            charged_offset: start,
            max_step_bytes: STRIPE_DATA_BYTES_MAX,
            copy_end_offset: start,
            buffer: ReadBuffer::default(),
            buffer_ready_at: Instant::now(),
            parked_buffer: None,
            version_pin: VersionPin::new(read_ticket),
            direct_read: None,
        };
        increment(&self.counters().gets);
        // Take the first page from the cache if it is there. It cannot be stale, because the cache
        // is keyed by stripe, and stripes are immutable.
        let transports = reader.prepare_first_stripe();
        let version_id = is_versioned.then_some(object_version_id);
        Ok(OpenObject {
            manifest: Arc::new(manifest),
            attributes,
            version_id,
            part_count,
            range,
            transports,
            body: reader,
        })
    }
}

fn extract_object_view(response: VersionedIndexResponse) -> Result<Option<ObjectView>, ReadError> {
    match response.response {
        IndexResponse::Object(view) => Ok(view),
        _ => Err(unexpected_response_error()),
    }
}

fn unexpected_response_error() -> ReadError {
    ReadError::MetadataUnavailable("unexpected response type from the metadata service".to_owned())
}

/// Streams an object's data to a client. Holds at most four stripes in memory, and more than one
/// only if memory is plentiful. While the client pauses, other requests can reclaim that memory.
pub struct ObjectReader {
    gateway: Gateway,
    object_version: ObjectVersion,
    /// The segments that have been looked up so far, starting at `fetch_offset`.
    segments: VecDeque<Segment>,
    /// Set if the read ticket was renewed after `segments` was looked up. The data may have moved,
    /// and the new ticket protects only the data's current location.
    are_segments_stale: bool,
    /// Offset of the first byte not yet delivered.
    delivered_offset: u64,
    /// Offset of the first byte whose fetch has not started.
    fetch_offset: u64,
    end_offset: u64,
    key_state: KeyState,
    user_flow: UserFlow,
    /// Offset of the first byte that no turn has covered.
    charged_offset: u64,
    /// Maximum number of bytes in the next step.
    max_step_bytes: usize,
    /// Data before this offset is delivered as a copy, rather than lent to the client from the
    /// memory pool.
    copy_end_offset: u64,
    buffer: ReadBuffer,
    /// When the currently buffered data became ready for the client.
    buffer_ready_at: Instant,
    /// Holds the contents of `buffer` while the client consumes the data already delivered. Other
    /// requests may evict a parked buffer to reclaim its memory.
    parked_buffer: Option<ReadaheadHandle<ReadBuffer>>,
    version_pin: VersionPin,
    /// Set for a direct read, in which nodes write the data into the client's memory.
    direct_read: Option<direct::DirectRead>,
}

#[async_trait::async_trait]
impl BodyStream for ObjectReader {
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        // Wait while the buffer is parked, so that other users can reclaim its memory.
        let _turn = match self.take_turn_if_due().await {
            Ok(turn) => turn,
            Err(error) => return Some(Err(error)),
        };
        self.unpark_buffer();
        loop {
            if let Some(bytes) = self.buffer.ready_chunks.pop_front() {
                return Some(Ok(self.lend_or_copy(bytes)));
            }
            let result = match self.buffer.packages.pop_front() {
                Some(packages) => self.decrypt_next_packages(packages).map(Some),
                // Boxed, so that returning buffered data does not allocate this large future.
                None => match Box::pin(self.fill_buffer()).await {
                    Ok(true) => continue,
                    Ok(false) => return None,
                    Err(error) => Err(error),
                },
            };
            if result.is_err() {
                (self.fetch_offset, self.buffer) = (self.end_offset, ReadBuffer::default());
            }
            return result.transpose();
        }
    }

    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        Some(self)
    }

    async fn start_direct_read(&mut self, route: ClientRoute) -> bool {
        self.try_start_direct(route).await
    }

    async fn next_direct_stripe(&mut self) -> Result<Option<Box<dyn DirectStripe>>, ReadError> {
        self.plan_next_direct_stripe().await
    }

    fn set_data_key(&mut self, key: DataKey) {
        if !matches!(self.key_state, KeyState::Unencrypted) {
            self.key_state = KeyState::Unlocked(key);
        }
    }

    fn into_pinned(self: Box<Self>, keeps_data_key: bool) -> Option<Box<dyn PinnedBody>> {
        Some(Box::new(PinnedObject::new(*self, keeps_data_key)?))
    }
}

impl ObjectReader {
    /// Takes a turn, unless earlier ones cover the next chunk. Cancel safe.
    async fn take_turn_if_due(&mut self) -> Result<Turn, ReadError> {
        let chunk_end = self
            .end_offset
            .min(self.delivered_offset + SHARD_BYTES_MAX as u64);
        if self.user_flow.weight.is_none() || chunk_end <= self.charged_offset {
            return Ok(Turn::default());
        }
        let shares = &self.gateway.state.shares;
        let bytes = shares
            .read_turn_bytes(self.user_flow.account)
            .min(self.end_offset - self.charged_offset);
        let turn = shares.take_turn(self.user_flow, Work::Read(bytes)).await?;
        self.charged_offset += bytes;
        turn.mark_busy();
        // A cache hit waits only for the CPU. Yielding makes that wait a part of the turn.
        tokio::task::yield_now().await;
        Ok(turn)
    }

    /// Takes back the parked buffer. If the buffer was evicted, its data is fetched again in small
    /// steps, which grow while the client keeps up. Whole-stripe steps would waste most of a stripe
    /// at each eviction of a slow client's buffer.
    fn unpark_buffer(&mut self) {
        if let Some(handle) = self.parked_buffer.take() {
            match handle.into_data() {
                Some(buffer) => self.buffer = buffer,
                None => {
                    (self.fetch_offset, self.max_step_bytes) =
                        (self.delivered_offset, COPY_CHUNK_BYTES);
                }
            }
        }
        if self.max_step_bytes < STRIPE_DATA_BYTES_MAX {
            // Look the segments up again. A small object may have been moved to another stripe
            // since the last lookup, and a renewed read ticket protects only its new location.
            self.segments.clear();
        }
    }

    /// Returns the next data for the client. `bytes` is pool memory, and is lent to the client if
    /// possible. Otherwise this copies the start of `bytes`, and puts the rest back into the
    /// buffer. The total amount lent is limited, because a slow client may hold the memory for a
    /// long time.
    fn lend_or_copy(&mut self, mut bytes: Bytes) -> Bytes {
        let ready_chunks = &mut self.buffer.ready_chunks;
        let is_fully_fetched =
            self.fetch_offset == self.end_offset && self.buffer.prefetches.is_empty();
        if is_fully_fetched
            && self.end_offset - self.delivered_offset <= COPY_CHUNK_BYTES as u64
            && !ready_chunks.is_empty()
        {
            // For a small remainder, one copy is cheaper than sending many fragments.
            ready_chunks.push_front(bytes);
            bytes = ready_chunks.make_contiguous().concat().into();
            ready_chunks.clear();
        }
        let memory = &self.gateway.state.memory;
        let lent_bytes = if self.delivered_offset < self.copy_end_offset {
            None
        } else {
            memory.try_lend(&bytes)
        };
        let delivered_bytes = lent_bytes.unwrap_or_else(|| {
            self.copy_end_offset = self.delivered_offset + bytes.len() as u64;
            let copied_bytes =
                Bytes::copy_from_slice(&bytes.split_to(bytes.len().min(COPY_CHUNK_BYTES)));
            if !bytes.is_empty() {
                ready_chunks.push_front(bytes);
            }
            copied_bytes
        });
        self.record_delivered(delivered_bytes.len());
        delivered_bytes
    }

    /// Decrypts the first few of `packages`, and puts the rest back into the buffer. The plaintext
    /// counts as memory lent to the client. If too much is lent already, only one package is
    /// decrypted.
    fn decrypt_next_packages(
        &mut self,
        mut packages: EncryptedPackages,
    ) -> Result<Bytes, ReadError> {
        let gateway_state = self.gateway.state.clone();
        let max_packages = if gateway_state
            .memory
            .can_lend(DECRYPT_BATCH_PACKAGES * PACKAGE_PLAINTEXT_BYTES)
        {
            DECRYPT_BATCH_PACKAGES
        } else {
            1
        };
        let plaintext = packages
            .decrypt(
                &self.key_state,
                max_packages,
                &gateway_state.memory.decrypt_buffers,
            )
            .inspect_err(|error| {
                increment(&gateway_state.counters.decryption_failures);
                tracing::error!(%error, key = %self.object_version.key, "failed to decrypt an object");
            })?;
        gateway_state
            .counters
            .decrypted_bytes
            .fetch_add(plaintext.len() as u64, Ordering::Relaxed);
        if !packages.is_empty() {
            self.buffer.packages.push_front(packages);
        }
        self.record_delivered(plaintext.len());
        Ok(gateway_state
            .memory
            .try_lend(&plaintext)
            .unwrap_or(plaintext))
    }

    /// Records `byte_count` bytes as delivered. Then parks the buffer, so that other requests can
    /// evict its remaining data.
    fn record_delivered(&mut self, byte_count: usize) {
        self.delivered_offset += byte_count as u64;
        self.version_pin.renew_or_release(
            &self.gateway,
            &self.object_version,
            self.delivered_offset < self.end_offset,
        );
        self.park_buffer();
    }

    fn park_buffer(&mut self) {
        if !self.buffer.is_empty() {
            let readahead_pool = self.gateway.state.memory.readahead_pool();
            self.parked_buffer =
                Some(readahead_pool.insert(std::mem::take(&mut self.buffer), self.buffer_ready_at));
        }
    }

    /// Buffers the first page from the cache if possible. Returns the transports to report in the
    /// response. A cache hit is reported as "cache". A miss reports the transports to the nodes
    /// that hold the first stripe's shards. Later stripes are assumed to use the same transports.
    fn prepare_first_stripe(&mut self) -> TransportSet {
        let contains_fetch_offset = |segment: &&Segment| {
            (segment.object_offset..segment.object_offset + u64::from(segment.extent.bytes))
                .contains(&self.fetch_offset)
        };
        let segment = self
            .segments
            .iter()
            .find(contains_fetch_offset)
            .filter(|_| self.fetch_offset < self.end_offset)
            .cloned();
        match segment {
            None => TransportSet::default(),
            Some(segment) if self.buffer_cached_page(&segment) => TransportSet::cache_hit(),
            Some(segment) => Gather::expected_transports(
                &self.gateway.state,
                &segment.stripe_row,
                self.plan_next_step(&segment, self.max_step_bytes)
                    .stored_range,
            ),
        }
    }

    /// Buffers the rest of the page at `fetch_offset` from the cache. Returns false on a miss.
    fn buffer_cached_page(&mut self, segment: &Segment) -> bool {
        let step = self.plan_next_step(segment, self.bytes_to_end_of_pages(segment, 1));
        let cache = &self.gateway.state.cache;
        let Some(bytes) =
            cache.get_within_page(self.paged_extent_for(segment), step.stored_range.clone())
        else {
            return false;
        };
        self.advance_past(&step);
        self.buffer.push_step_data(&step, [bytes]);
        true
    }

    /// Moves `fetch_offset` past a step, and doubles the size limit of the next step.
    fn advance_past(&mut self, step: &ReadStep) {
        self.fetch_offset += step.plaintext_bytes as u64;
        self.max_step_bytes = (self.max_step_bytes * 2).min(STRIPE_DATA_BYTES_MAX);
    }

    /// Returns the number of object bytes from `fetch_offset` to the end of the next `page_count`
    /// cache pages. The page that contains `fetch_offset` counts as the first.
    fn bytes_to_end_of_pages(&self, segment: &Segment, page_count: usize) -> usize {
        let page_bytes = match self.key_state {
            KeyState::Unencrypted => PAGE_BYTES,
            KeyState::Locked | KeyState::Unlocked(_) => PAGE_PLAINTEXT_BYTES,
        };
        page_count * page_bytes - (self.fetch_offset - segment.object_offset) as usize % page_bytes
    }

    fn paged_extent_for(&self, segment: &Segment) -> PagedExtent {
        let Extent {
            stripe: stripe_id,
            offset,
            bytes,
        } = segment.extent;
        let stored_size = match self.key_state {
            KeyState::Unencrypted => bytes,
            KeyState::Locked | KeyState::Unlocked(_) => stored_bytes(bytes as usize) as u32,
        };
        PagedExtent {
            extent_range: StripeRange {
                stripe_id,
                parity_digest: segment.stripe_row.digests[TOTAL_SHARDS - 1],
                start: offset,
                end: offset + stored_size,
            },
        }
    }

    /// Plans a read of about `max_bytes` within `segment`, which must contain `fetch_offset`.
    fn plan_next_step(&self, segment: &Segment, max_bytes: usize) -> ReadStep {
        let extent = segment.extent;
        let offset_in_segment = self.fetch_offset - segment.object_offset;
        let end_in_segment =
            (u64::from(extent.bytes)).min(offset_in_segment + self.end_offset - self.fetch_offset);
        let requested_range = offset_in_segment as usize..end_in_segment as usize;
        let (requested_range, packages) = if let KeyState::Unencrypted = self.key_state {
            (
                requested_range.start..requested_range.end.min(requested_range.start + max_bytes),
                None,
            )
        } else {
            let (requested_range, package_range) =
                next_encrypted_read_range(requested_range, max_bytes, &extent);
            (requested_range, Some(package_range))
        };
        let stored_range = packages.as_ref().map_or(&requested_range, |package_range| {
            &package_range.stored_range
        });
        let extent_offset = extent.offset as usize;
        ReadStep {
            extent,
            plaintext_bytes: requested_range.len(),
            stored_range: extent_offset + stored_range.start..extent_offset + stored_range.end,
            package_range: packages,
        }
    }

    /// Buffers the next stripe's data or the next cached page, and starts prefetching the stripes
    /// after it. Returns false at the end of the range. Cancel safe.
    async fn fill_buffer(&mut self) -> Result<bool, ReadError> {
        if self.buffer.prefetches.is_empty() {
            if self.fetch_offset >= self.end_offset {
                return Ok(false);
            }
            let segment = self.current_segment().await?;
            if !self.buffer_cached_page(&segment) {
                self.start_fetch(&segment, true).await?;
            }
        }
        // `prefetches` is empty if the data came from the cache.
        if let Some(prefetch) = self.buffer.prefetches.front_mut() {
            let gateway_state = &self.gateway.state;
            let gather_future = gateway_state
                .counters
                .gather
                .time_future(prefetch.shared_read.wait_for_data());
            let gather_result = trace::with_span("read stripe", gather_future).await;
            let prefetch = self.buffer.prefetches.pop_front();
            let chunks = match gather_result {
                Ok(chunks) => chunks,
                // The data may have moved since the fetch was planned, and a renewed read ticket
                // does not protect the old location. Look up the segments again and retry.
                Err(_)
                    if self
                        .version_pin
                        .try_claim_fetch_retry(self.delivered_offset) =>
                {
                    (self.fetch_offset, self.buffer) =
                        (self.delivered_offset, ReadBuffer::default());
                    self.segments.clear();
                    return Ok(true);
                }
                Err(error) => return Err(error.into()),
            };
            if let Some(Prefetch {
                step, paged_extent, ..
            }) = prefetch
            {
                gateway_state
                    .cache
                    .offer_pages(paged_extent, step.stored_range.clone(), &chunks);
                self.buffer.push_step_data(&step, chunks);
            }
        }
        self.buffer_ready_at = Instant::now();
        if let Err(error) = self.read_ahead().await {
            // The buffered data can still be delivered. The failed fetch is retried when its data
            // is needed.
            tracing::debug!(%error, "read-ahead of a stripe failed");
        }
        Ok(true)
    }

    /// Starts as many prefetches as memory allows. Stops at the next cached page.
    async fn read_ahead(&mut self) -> Result<(), ReadError> {
        while self.max_step_bytes == STRIPE_DATA_BYTES_MAX && self.fetch_offset < self.end_offset {
            let memory = &self.gateway.state.memory;
            let has_memory = match self.buffer.prefetches.len() {
                0 => memory.try_free_half_of_pool(),
                PREFETCHES_MAX.. => false,
                _ => memory.has_headroom_for(STRIPE_DATA_BYTES_MAX),
            };
            if !has_memory {
                break;
            }
            let segment = self.current_segment().await?;
            if !self.start_fetch(&segment, false).await? {
                break;
            }
        }
        Ok(())
    }

    /// Starts fetching the next step's data. The step ends before the next cached page. Returns
    /// whether a fetch was started.
    ///
    /// If `may_wait` is true, this always starts a fetch, and waits for memory and shards if
    /// necessary. If it is false, no fetch is started when the data at `fetch_offset` is cached, or
    /// when the fetch would have to wait.
    async fn start_fetch(&mut self, segment: &Segment, may_wait: bool) -> Result<bool, ReadError> {
        let Gateway {
            state,
            single_flight,
            ..
        } = &self.gateway;
        let mut step = self.plan_next_step(segment, self.max_step_bytes);
        let paged_extent = self.paged_extent_for(segment);
        match state
            .cache
            .first_cached_page_index(paged_extent, step.stored_range.clone())
        {
            Some(0) if !may_wait => return Ok(false),
            None | Some(0) => {}
            Some(uncached_page_count) => {
                step = self.plan_next_step(
                    segment,
                    self.bytes_to_end_of_pages(segment, uncached_page_count),
                );
            }
        }
        let range = step.stored_range.clone();
        let Some(shared_read) = single_flight
            .start_read(state, self.user_flow, &segment.stripe_row, range, may_wait)
            .await?
        else {
            return Ok(false);
        };
        self.advance_past(&step);
        self.buffer.prefetches.push_back(Prefetch {
            shared_read,
            step,
            paged_extent,
        });
        Ok(true)
    }

    /// Returns the segment that contains `fetch_offset`, querying the metadata service for more
    /// segments if needed.
    async fn current_segment(&mut self) -> Result<Segment, ReadError> {
        self.are_segments_stale |= self.version_pin.take_renewed_flag();
        if self.are_segments_stale {
            // Data rarely moves, so keep the known segments if the query fails. Shards
            // are verified against their digests, so an outdated segment cannot yield wrong data.
            match self.query_segments().await {
                Ok(Some(segments)) => self.segments = segments,
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to refresh the stripe locations of an object being read");
                }
            }
            self.are_segments_stale = false;
        }
        for _ in 0..2 {
            while let Some(segment) = self.segments.front() {
                let segment_end = segment.object_offset + u64::from(segment.extent.bytes);
                if segment_end <= self.fetch_offset {
                    self.segments.pop_front();
                } else if segment.object_offset <= self.fetch_offset {
                    return Ok(segment.clone());
                } else {
                    break;
                }
            }
            match self.query_segments().await? {
                Some(segments) => self.segments = segments,
                None => break,
            }
        }
        Err(ReadError::ShardsUnavailable(
            "the object version being read no longer exists".to_owned(),
        ))
    }

    /// Looks up the segments from `fetch_offset` on. Returns `None` if the version no longer
    /// exists.
    async fn query_segments(&mut self) -> Result<Option<VecDeque<Segment>>, ReadError> {
        let range = (self.fetch_offset, self.end_offset);
        if let Some(segments) = self.version_pin.cached_segments(range) {
            return Ok(Some(segments));
        }
        let pin_generation = self.version_pin.generation();
        let query = self
            .object_version
            .segments_query(self.version_pin.lookup_range(range));
        let response = self
            .gateway
            .metadata()
            .query(self.object_version.group_id, query)
            .await;
        match response
            .map_err(|error| ReadError::MetadataUnavailable(error.to_string()))?
            .response
        {
            IndexResponse::Segments(segments) => {
                self.version_pin
                    .cache_segments(pin_generation, segments.iter().flatten());
                Ok(segments.map(VecDeque::from))
            }
            _ => Err(unexpected_response_error()),
        }
    }
}

impl From<QueryError> for ReadError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Access(error) => error.into(),
            QueryError::Metadata(reason) => Self::MetadataUnavailable(reason),
        }
    }
}

impl From<GatherError> for ReadError {
    fn from(error: GatherError) -> Self {
        match error {
            GatherError::Unavailable(reason) => Self::ShardsUnavailable(reason),
            GatherError::Overloaded => Self::Overloaded,
        }
    }
}
