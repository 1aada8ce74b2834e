//! **The protocol of a GET**, step by step. It changes nothing, so a crash leaves nothing.
//!
//! Invariant: what is yielded is one version, byte for byte, verified against the digests that its commit brought (of a part
//! of a lost shard: the ten are verified that it is computed from); or the stream ends with an error.

mod buffer;
mod encrypted;
mod pin;
mod range;
mod version;

use crate::cache::{self, CACHED_BYTES_MAX};
use crate::commit::QueryError;
use crate::gateway::Gateway;
use crate::gather::{Gather, GatherError};
use crate::memory::DECRYPT_BATCH_PACKAGES;
use crate::memory::readahead_pool::Pooled;
use buffer::{Prefetch, ReadBuffer, ReadStep};
use bytes::Bytes;
use encrypted::{EncryptedPackages, KeyState, whole_packages};
use pin::VersionPin;
use range::{initial_range, resolve_range};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_encryption::{DataKey, PLAIN_BYTES, stored_bytes};
use tenfour_metadata_client::api::index::IndexResponseAt;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse, ObjectView, Segment};
use tenfour_ops::counters::count;
use tenfour_ops::trace;
use tenfour_ops::transfer::{Authorise, OpenBucket, OpenObject, ReadError, ReadRange, Sink};
use tenfour_ops::transport::Transports;
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tenfour_types::{Body, Extent, ObjectKey, VersionRef};
use tokio::time::Instant;
use version::ObjectVersion;

/// Bytes that are copied for a client at once: when too much of the pool is on its way to clients, or no more are left. Who has lost what it had
/// gathered goes on with as many, and then with twice as many each time.
const COPY_CHUNK_BYTES: usize = 64 << 10;

impl Gateway {
    /// Opens an object to read it.
    pub async fn get(
        &self,
        authoriser: &dyn Authorise,
        key: &ObjectKey,
        requested: ReadRange,
    ) -> Result<OpenObject<ObjectReader>, ReadError> {
        self.get_version(authoriser, key, None, requested).await
    }

    /// The same, of one of its versions; `None` for the current one.
    pub async fn get_version(
        &self,
        authoriser: &dyn Authorise,
        key: &ObjectKey,
        version: Option<VersionRef>,
        requested: ReadRange,
    ) -> Result<OpenObject<ObjectReader>, ReadError> {
        // 1. The manifest and where its bytes are: one linearizable read at the leader of the key's group, authorised by a
        //    version of buckets and users that is not older than the answer. What was found stays readable while the ticket lives,
        //    also when the object is replaced meanwhile.
        let queried_versions = AtomicBool::new(false);
        let build_query = |bucket: &OpenBucket| {
            let group = self.metadata().group_of(bucket.id, key);
            let (has_versions, bucket, key) = (bucket.has_versions(), bucket.id, key.clone());
            queried_versions.store(has_versions, Ordering::Relaxed);
            let part = if let ReadRange::Part(number) = requested { Some(number) } else { None };
            let range = initial_range(requested);
            let query = match part {
                _ if has_versions => IndexQuery::Version { bucket, key, version, range, part },
                Some(number) => IndexQuery::ObjectPart { bucket, key, number },
                None => IndexQuery::Object { bucket, key, range },
            };
            (group, query)
        };
        let (authorised, response, ticket) = loop {
            let lookup = self.counters().lookup.measure(self.query_at(authoriser, build_query));
            let found = trace::timed("look up", lookup).await?;
            // It may be told with the answer that the bucket has versions: then it is not known which one that was.
            if found.0.bucket.has_versions() == queried_versions.load(Ordering::Relaxed) {
                break found;
            }
        };
        let has_versions = authorised.bucket.has_versions();
        // A bucket without versions has the null version alone.
        let view = view_of(response)?.filter(|_| has_versions || !matches!(version, Some(VersionRef::Id(_))));
        let missing = if version.is_some() { ReadError::NoSuchVersion } else { ReadError::NoSuchKey };
        let view = view.ok_or(missing)?;
        let id = view.attributes.id;
        if view.attributes.is_marker {
            let (modified_ms, has_version_id) = (view.manifest.modified_ms, version.is_some());
            return Err(ReadError::Marker { id, modified_ms, has_version_id });
        }

        // 2. The range, now that the size is known.
        let range @ (first, end) = resolve_range(requested, &view)?;

        // 3. The bytes come when they are asked for: stripe by stripe, the next one while the one before goes out.
        let ObjectView { mut manifest, parts, segments, attributes } = view;
        // A read of one part keeps the reference to it, by which its checksum is found.
        if !matches!((requested, &manifest.body), (ReadRange::Part(_), Body::Parts { .. })) {
            manifest.body = Body::Extents(Vec::new());
        }
        let mut body = ObjectReader {
            gateway: self.clone(),
            object: ObjectVersion::new(self, &authorised, key, (manifest.version, id)),
            segments: segments.into(),
            delivered: first,
            position: first,
            end,
            key_state: if attributes.encryption.is_some() { KeyState::Locked } else { KeyState::Unencrypted },
            is_cacheable: end - first <= CACHED_BYTES_MAX as u64,
            max_step_bytes: STRIPE_DATA_BYTES_MAX,
            copied_until: first,
            buffered: ReadBuffer::default(),
            ready_at: Instant::now(),
            parked: None,
            version_pin: VersionPin::new(ticket),
        };
        count(&self.counters().gets);
        // What is in the cache is there at once: its key is the stripe that the manifest names now.
        let transports = body.open();
        let version_id = has_versions.then_some(id);
        Ok(OpenObject {
            manifest: Arc::new(manifest),
            attributes,
            version_id,
            parts,
            range,
            transports,
            body,
        })
    }
}

fn view_of(response: IndexResponseAt) -> Result<Option<ObjectView>, ReadError> {
    match response.response {
        IndexResponse::Object(view) => Ok(view),
        _ => Err(unexpected()),
    }
}

fn unexpected() -> ReadError {
    ReadError::Metadata("unexpected response type from the metadata service".to_owned())
}

/// The bytes of an object on their way out. Holds at most two stripes in memory, more than one only when there is plenty, and none that others
/// need while its client pauses.
pub struct ObjectReader {
    gateway: Gateway,
    object: ObjectVersion,
    /// Where the bytes from `position` on are, as far as it is known.
    segments: VecDeque<Segment>,
    /// The first byte that was not handed out.
    delivered: u64,
    /// The first byte that nothing was begun for.
    position: u64,
    end: u64,
    key_state: KeyState,
    /// Whether it is short enough for the cache.
    is_cacheable: bool,
    /// Bytes that are gathered at a time, at most.
    max_step_bytes: usize,
    /// Up to here, what is handed out is copied.
    copied_until: u64,
    buffered: ReadBuffer,
    /// When the client came to what is ready now.
    ready_at: Instant,
    /// The stock, while the client takes what it was given.
    parked: Option<Pooled<ReadBuffer>>,
    version_pin: VersionPin,
}

#[async_trait::async_trait]
impl Sink for ObjectReader {
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        self.resume();
        loop {
            if let Some(bytes) = self.buffered.ready.pop_front() {
                return Some(Ok(self.deliver(bytes)));
            }
            let result = match self.buffered.packages.pop_front() {
                Some(packages) => self.decrypt(packages).map(Some),
                None => match self.advance().await {
                    Ok(true) => continue,
                    Ok(false) => return None,
                    Err(error) => Err(error),
                },
            };
            if result.is_err() {
                (self.position, self.buffered) = (self.end, ReadBuffer::default());
            }
            return result.transpose();
        }
    }

    fn unlock(&mut self, key: DataKey) {
        if !matches!(self.key_state, KeyState::Unencrypted) {
            self.key_state = KeyState::Unlocked(key);
        }
    }
}

impl ObjectReader {
    /// Takes the stock up again. Where others needed its memory, it is gathered again, in steps that grow for as long as the client takes them in
    /// time: who is slow and does not pause would lose most of a stripe each time.
    fn resume(&mut self) {
        if let Some(pooled) = self.parked.take() {
            match pooled.take() {
                Some(buffered) => self.buffered = buffered,
                None => (self.position, self.max_step_bytes) = (self.delivered, COPY_CHUNK_BYTES),
            }
        }
        if self.max_step_bytes < STRIPE_DATA_BYTES_MAX {
            // What is small may have been stored again elsewhere since: a renewed ticket holds the new place alone.
            self.segments.clear();
        }
    }

    /// The first of these bytes, or all. Whoever gets them may take long.
    fn deliver(&mut self, mut bytes: Bytes) -> Bytes {
        let ready = &mut self.buffered.ready;
        let is_last = self.position == self.end && self.buffered.prefetch.is_none();
        if is_last && self.end - self.delivered <= COPY_CHUNK_BYTES as u64 && !ready.is_empty() {
            // Little in many pieces: to copy it costs less than each of them on its way.
            ready.push_front(bytes);
            bytes = ready.make_contiguous().concat().into();
            ready.clear();
        }
        let memory = &self.gateway.shared.memory;
        let lent = if self.delivered < self.copied_until { None } else { memory.lend(&bytes) };
        let out = lent.unwrap_or_else(|| {
            self.copied_until = self.delivered + bytes.len() as u64;
            let copy = Bytes::copy_from_slice(&bytes.split_to(bytes.len().min(COPY_CHUNK_BYTES)));
            if !bytes.is_empty() {
                ready.push_front(bytes);
            }
            copy
        });
        self.consume(out.len());
        out
    }

    /// The first bytes of these packages. They are the client's alone, and count as what is lent to it: where that is too much, it gets one
    /// package at a time.
    fn decrypt(&mut self, mut packages: EncryptedPackages) -> Result<Bytes, ReadError> {
        let shared = self.gateway.shared.clone();
        let batch_size = if shared.memory.can_lend(DECRYPT_BATCH_PACKAGES * PLAIN_BYTES) {
            DECRYPT_BATCH_PACKAGES
        } else {
            1
        };
        let plaintext =
            packages.decrypt(&self.key_state, batch_size, &shared.memory.decrypted).inspect_err(|error| {
                count(&shared.counters.damaged_packages);
                tracing::error!(%error, key = %self.object.key, "failed to decrypt an object");
            })?;
        shared.counters.decrypted_bytes.fetch_add(plaintext.len() as u64, Ordering::Relaxed);
        if !packages.is_empty() {
            self.buffered.packages.push_front(packages);
        }
        self.consume(plaintext.len());
        Ok(shared.memory.lend(&plaintext).unwrap_or(plaintext))
    }

    /// So many bytes more leave. What is left is there when the client comes back, unless others need the memory.
    fn consume(&mut self, bytes: usize) {
        self.delivered += bytes as u64;
        self.version_pin.start_renewal(&self.gateway, &self.object, self.delivered < self.end);
        if !self.buffered.is_empty() {
            let readahead = self.gateway.shared.memory.readahead();
            self.parked = Some(readahead.put(std::mem::take(&mut self.buffered), self.ready_at));
        }
    }

    /// Takes the first stripe's bytes out of the cache. Else what carries its shards; the others are asked in the same way.
    fn open(&mut self) -> Transports {
        let is_first = |segment: &&Segment| {
            (segment.object_offset..segment.object_offset + u64::from(segment.extent.bytes))
                .contains(&self.position)
        };
        let segment = self.segments.iter().find(is_first).filter(|_| self.position < self.end).cloned();
        match segment {
            None => Transports::default(),
            Some(segment) if self.take_cached(&segment) => Transports::cached(),
            Some(segment) => {
                Gather::transports_of(&self.gateway.shared, &segment.row, self.next_step(&segment).stored)
            }
        }
    }

    /// Makes the bytes of the segment at `position` ready, if the cache has them.
    fn take_cached(&mut self, segment: &Segment) -> bool {
        let step = self.next_step(segment);
        let Some((extent, requested)) = self.cache_ranges(segment, &step) else { return false };
        let Some(bytes) = self.gateway.shared.cache.get(extent, requested) else { return false };
        self.position += step.bytes as u64;
        self.buffered.add(&step, vec![bytes]);
        true
    }

    /// The segment, and what is wanted of it, as the cache knows them: as they lie in the stripe. `None` when it is not to know them.
    fn cache_ranges(
        &self,
        segment: &Segment,
        step: &ReadStep,
    ) -> Option<(cache::StripeRange, cache::StripeRange)> {
        let Extent { stripe, offset, bytes } = segment.extent;
        let bytes = if step.packages.is_some() { stored_bytes(bytes as usize) as u32 } else { bytes };
        let requested = &step.stored;
        let digest = *segment.row.digests.last()?;
        let cache_range = |first, end| cache::StripeRange { stripe, digest, first, end };
        self.is_cacheable.then(|| {
            (cache_range(offset, offset + bytes), cache_range(requested.start as u32, requested.end as u32))
        })
    }

    /// What is to be read next, of a segment that holds `position`.
    fn next_step(&self, segment: &Segment) -> ReadStep {
        let (extent, within) = (segment.extent, self.position - segment.object_offset);
        let end = (u64::from(extent.bytes)).min(within + self.end - self.position);
        let requested = within as usize..end as usize;
        let (requested, packages) = if let KeyState::Unencrypted = self.key_state {
            (requested.start..requested.end.min(requested.start + self.max_step_bytes), None)
        } else {
            let (requested, covering) = whole_packages(requested, self.max_step_bytes, &extent);
            (requested, Some(covering))
        };
        let stored = packages.as_ref().map_or(&requested, |covering| &covering.stored);
        let start = extent.offset as usize;
        ReadStep {
            extent,
            bytes: requested.len(),
            stored: start + stored.start..start + stored.end,
            packages,
        }
    }

    /// Makes the next stripe's bytes ready, and begins the one after; false at the end. May be dropped and called again.
    async fn advance(&mut self) -> Result<bool, ReadError> {
        if self.buffered.prefetch.is_none() && !self.start_fetch(true).await? {
            return Ok(false);
        }
        // Else they were in the cache.
        if let Some(prefetch) = self.buffered.prefetch.as_mut() {
            let gathering = self.gateway.shared.counters.gather.measure(prefetch.gather.finish());
            let gathered = trace::timed("read stripe", gathering).await;
            let prefetch = self.buffered.prefetch.take();
            let gathered = gathered?;
            if let Some(Prefetch { step, cache_range, .. }) = prefetch {
                if let Some(cache_range) = cache_range {
                    self.gateway.shared.cache.offer(cache_range, &gathered);
                }
                self.buffered.add(&step, gathered);
            }
        }
        self.ready_at = Instant::now();
        let is_fast = self.max_step_bytes == STRIPE_DATA_BYTES_MAX;
        if is_fast
            && self.position < self.end
            && self.gateway.shared.memory.has_headroom()
            && let Err(error) = self.start_fetch(false).await
        {
            // What is here goes out all the same. The rest is tried again when it is wanted.
            tracing::debug!(%error, "read-ahead of a stripe failed");
        }
        Ok(true)
    }

    /// Takes the bytes of the stripe at `position` out of the cache, or begins to gather them; false when there are none, or no memory
    /// and no wait.
    async fn start_fetch(&mut self, wait: bool) -> Result<bool, ReadError> {
        if self.position >= self.end {
            return Ok(false);
        }
        let segment = self.segment().await?;
        if self.take_cached(&segment) {
            return Ok(true);
        }
        let step = self.next_step(&segment);
        let cache_range = self.cache_ranges(&segment, &step).map(|(_, requested)| requested);
        let Gateway { shared, single_flight, .. } = &self.gateway;
        match single_flight.read(shared, &segment.row, step.stored.clone(), wait).await? {
            Some(gather) => {
                self.position += step.bytes as u64;
                self.buffered.prefetch = Some(Prefetch { gather, step, cache_range });
                self.max_step_bytes = (self.max_step_bytes * 2).min(STRIPE_DATA_BYTES_MAX);
                Ok(true)
            }
            None => Ok(false),
        }
    }

    /// Where the byte at `position` is; asks metadata for more when it is not known.
    async fn segment(&mut self) -> Result<Segment, ReadError> {
        for _ in 0..2 {
            while let Some(first) = self.segments.front() {
                let end = first.object_offset + u64::from(first.extent.bytes);
                if end <= self.position {
                    self.segments.pop_front();
                } else if first.object_offset <= self.position {
                    return Ok(first.clone());
                } else {
                    break;
                }
            }
            let query = self.object.segments_query((self.position, self.end));
            let response = self.gateway.metadata().query(self.object.group, query).await;
            match response.map_err(|error| ReadError::Metadata(error.to_string()))?.response {
                IndexResponse::Segments(Some(segments)) => self.segments = segments.into(),
                IndexResponse::Segments(None) => break,
                _ => return Err(unexpected()),
            }
        }
        Err(ReadError::Unavailable("the version being read no longer exists".to_owned()))
    }
}

impl From<QueryError> for ReadError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Access(error) => error.into(),
            QueryError::Metadata(reason) => Self::Metadata(reason),
        }
    }
}

impl From<GatherError> for ReadError {
    fn from(error: GatherError) -> Self {
        match error {
            GatherError::Unavailable(reason) => Self::Unavailable(reason),
            GatherError::Overloaded => Self::Overloaded,
        }
    }
}
