//! **The protocol of a GET**, step by step. It changes nothing, so a crash leaves nothing.
//!
//! Invariant: what is yielded is one version, byte for byte, verified against the digests that its commit brought (of a part
//! of a lost shard: the ten are verified that it is computed from); or the stream ends with an error.

mod encrypted;
mod held;
mod range;
mod stock;
mod version;

use crate::cache::{self, CACHED_BYTES_MAX};
use crate::commit::QueryError;
use crate::gateway::Gateway;
use crate::gather::{Gather, GatherError};
use crate::memory::PACKAGES_AT_ONCE;
use crate::memory::readahead_pool::Pooled;
use bytes::Bytes;
use encrypted::{Lock, Packages, whole_packages};
use held::Held;
use range::{guess, range_of};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use stock::{Ahead, Step, Stock};
use tenfour_encryption::{DataKey, PLAIN_BYTES, stored_bytes};
use tenfour_metadata_client::api::index::IndexAnswerAt;
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery, ObjectView, Segment};
use tenfour_ops::counters::count;
use tenfour_ops::trace;
use tenfour_ops::transfer::{Authorise, OpenBucket, ReadError, Reading, Sink, Wanted};
use tenfour_ops::transport::Transports;
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tenfour_types::{Body, Extent, ObjectKey, VersionRef};
use tokio::time::Instant;
use version::ObjectVersion;

/// Bytes that are copied for a client at once: when too much of the pool is on its way to clients, or no more are left. Who has lost what it had
/// gathered goes on with as many, and then with twice as many each time.
const COPIED_BYTES: usize = 64 << 10;

impl Gateway {
    /// Opens an object to read it.
    pub async fn get(
        &self,
        who: &dyn Authorise,
        key: &ObjectKey,
        wanted: Wanted,
    ) -> Result<Reading<ObjectReader>, ReadError> {
        self.get_version(who, key, None, wanted).await
    }

    /// The same, of one of its versions; `None` for the current one.
    pub async fn get_version(
        &self,
        who: &dyn Authorise,
        key: &ObjectKey,
        version: Option<VersionRef>,
        wanted: Wanted,
    ) -> Result<Reading<ObjectReader>, ReadError> {
        // 1. The manifest and where its bytes are: one linearizable read at the leader of the key's group, authorised by a
        //    version of buckets and users that is not older than the answer. What was found stays readable while the ticket lives,
        //    also when the object is replaced meanwhile.
        let asked_versions = AtomicBool::new(false);
        let ask = |bucket: &OpenBucket| {
            let group = self.metadata().group_of(bucket.id, key);
            let (has_versions, bucket, key) = (bucket.has_versions(), bucket.id, key.clone());
            asked_versions.store(has_versions, Ordering::Relaxed);
            let part = if let Wanted::Part(number) = wanted { Some(number) } else { None };
            let range = guess(wanted);
            let query = match part {
                _ if has_versions => IndexQuery::Version { bucket, key, version, range, part },
                Some(number) => IndexQuery::ObjectPart { bucket, key, number },
                None => IndexQuery::Object { bucket, key, range },
            };
            (group, query)
        };
        let (authorised, answer, ticket) = loop {
            let asking = self.counters().lookup.measure(self.query_at(who, ask));
            let found = trace::waited("look up", asking).await?;
            // It may be told with the answer that the bucket has versions: then it is not known which one that was.
            if found.0.bucket.has_versions() == asked_versions.load(Ordering::Relaxed) {
                break found;
            }
        };
        let has_versions = authorised.bucket.has_versions();
        // A bucket without versions has the null version alone.
        let view = view_of(answer)?.filter(|_| has_versions || !matches!(version, Some(VersionRef::Id(_))));
        let missing = if version.is_some() { ReadError::NoSuchVersion } else { ReadError::NoSuchKey };
        let view = view.ok_or(missing)?;
        let id = view.attributes.id;
        if view.attributes.is_marker {
            let (modified_ms, is_named) = (view.manifest.modified_ms, version.is_some());
            return Err(ReadError::Marker { id, modified_ms, is_named });
        }

        // 2. The range, now that the size is known.
        let range @ (first, end) = range_of(wanted, &view)?;

        // 3. The bytes come when they are asked for: stripe by stripe, the next one while the one before goes out.
        let ObjectView { mut manifest, parts, segments, attributes } = view;
        // A read of one part keeps the reference to it, by which its checksum is found.
        if !matches!((wanted, &manifest.body), (Wanted::Part(_), Body::Parts { .. })) {
            manifest.body = Body::Extents(Vec::new());
        }
        let mut body = ObjectReader {
            gateway: self.clone(),
            place: ObjectVersion::of(self, &authorised, key, (manifest.version, id)),
            segments: segments.into(),
            passed: first,
            position: first,
            end,
            lock: if attributes.encryption.is_some() { Lock::Locked } else { Lock::None },
            is_cached: end - first <= CACHED_BYTES_MAX as u64,
            most: STRIPE_DATA_BYTES_MAX,
            copied_until: first,
            stock: Stock::default(),
            gathered: Instant::now(),
            pooled: None,
            held: Held::new(ticket),
        };
        count(&self.counters().gets);
        // What is in the cache is there at once: its key is the stripe that the manifest names now.
        let transports = body.open();
        let version_id = has_versions.then_some(id);
        Ok(Reading { manifest: Arc::new(manifest), attributes, version_id, parts, range, transports, body })
    }
}

fn view_of(answer: IndexAnswerAt) -> Result<Option<ObjectView>, ReadError> {
    match answer.answer {
        IndexAnswer::Object(view) => Ok(view),
        _ => Err(unexpected()),
    }
}

fn unexpected() -> ReadError {
    ReadError::Metadata("an answer to another question".to_owned())
}

/// The bytes of an object on their way out. Holds at most two stripes in memory, more than one only when there is plenty, and none that others
/// need while its client pauses.
pub struct ObjectReader {
    gateway: Gateway,
    place: ObjectVersion,
    /// Where the bytes from `position` on are, as far as it is known.
    segments: VecDeque<Segment>,
    /// The first byte that was not handed out.
    passed: u64,
    /// The first byte that nothing was begun for.
    position: u64,
    end: u64,
    lock: Lock,
    /// Whether it is short enough for the cache.
    is_cached: bool,
    /// Bytes that are gathered at a time, at most.
    most: usize,
    /// Up to here, what is handed out is copied.
    copied_until: u64,
    stock: Stock,
    /// When the client came to what is ready now.
    gathered: Instant,
    /// The stock, while the client takes what it was given.
    pooled: Option<Pooled<Stock>>,
    held: Held,
}

#[async_trait::async_trait]
impl Sink for ObjectReader {
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        self.go_on();
        loop {
            if let Some(bytes) = self.stock.ready.pop_front() {
                return Some(Ok(self.hand_out(bytes)));
            }
            let done = match self.stock.packages.pop_front() {
                Some(packages) => self.decrypt(packages).map(Some),
                None => match self.advance().await {
                    Ok(true) => continue,
                    Ok(false) => return None,
                    Err(error) => Err(error),
                },
            };
            if done.is_err() {
                (self.position, self.stock) = (self.end, Stock::default());
            }
            return done.transpose();
        }
    }

    fn unlock(&mut self, key: DataKey) {
        if !matches!(self.lock, Lock::None) {
            self.lock = Lock::Open(key);
        }
    }
}

impl ObjectReader {
    /// Takes the stock up again. Where others needed its memory, it is gathered again, in steps that grow for as long as the client takes them in
    /// time: who is slow and does not pause would lose most of a stripe each time.
    fn go_on(&mut self) {
        if let Some(pooled) = self.pooled.take() {
            match pooled.take() {
                Some(stock) => self.stock = stock,
                None => (self.position, self.most) = (self.passed, COPIED_BYTES),
            }
        }
        if self.most < STRIPE_DATA_BYTES_MAX {
            // What is small may have been stored again elsewhere since: a renewed ticket holds the new place alone.
            self.segments.clear();
        }
    }

    /// The first of these bytes, or all. Whoever gets them may take long.
    fn hand_out(&mut self, mut bytes: Bytes) -> Bytes {
        let ready = &mut self.stock.ready;
        let is_last = self.position == self.end && self.stock.ahead.is_none();
        if is_last && self.end - self.passed <= COPIED_BYTES as u64 && !ready.is_empty() {
            // Little in many pieces: to copy it costs less than each of them on its way.
            ready.push_front(bytes);
            bytes = ready.make_contiguous().concat().into();
            ready.clear();
        }
        let memory = &self.gateway.shared.memory;
        let lent = if self.passed < self.copied_until { None } else { memory.lend(&bytes) };
        let out = lent.unwrap_or_else(|| {
            self.copied_until = self.passed + bytes.len() as u64;
            let copy = Bytes::copy_from_slice(&bytes.split_to(bytes.len().min(COPIED_BYTES)));
            if !bytes.is_empty() {
                ready.push_front(bytes);
            }
            copy
        });
        self.leave(out.len());
        out
    }

    /// The first bytes of these packages. They are the client's alone, and count as what is lent to it: where that is too much, it gets one
    /// package at a time.
    fn decrypt(&mut self, mut packages: Packages) -> Result<Bytes, ReadError> {
        let shared = self.gateway.shared.clone();
        let at_once = if shared.memory.lends(PACKAGES_AT_ONCE * PLAIN_BYTES) { PACKAGES_AT_ONCE } else { 1 };
        let opened = packages.open(&self.lock, at_once, &shared.memory.decrypted).inspect_err(|error| {
            count(&shared.counters.damaged_packages);
            tracing::error!(%error, key = %self.place.key, "an object is not served");
        })?;
        shared.counters.decrypted_bytes.fetch_add(opened.len() as u64, Ordering::Relaxed);
        if !packages.is_empty() {
            self.stock.packages.push_front(packages);
        }
        self.leave(opened.len());
        Ok(shared.memory.lend(&opened).unwrap_or(opened))
    }

    /// So many bytes more leave. What is left is there when the client comes back, unless others need the memory.
    fn leave(&mut self, bytes: usize) {
        self.passed += bytes as u64;
        self.held.keep(&self.gateway, &self.place, self.passed < self.end);
        if !self.stock.is_empty() {
            let readahead = self.gateway.shared.memory.readahead();
            self.pooled = Some(readahead.put(std::mem::take(&mut self.stock), self.gathered));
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
                Gather::transports_of(&self.gateway.shared, &segment.row, self.step(&segment).stored)
            }
        }
    }

    /// Makes the bytes of the segment at `position` ready, if the cache has them.
    fn take_cached(&mut self, segment: &Segment) -> bool {
        let step = self.step(segment);
        let Some((extent, wanted)) = self.places(segment, &step) else { return false };
        let Some(bytes) = self.gateway.shared.cache.get(extent, wanted) else { return false };
        self.position += step.bytes as u64;
        self.stock.add(&step, vec![bytes]);
        true
    }

    /// The segment, and what is wanted of it, as the cache knows them: as they lie in the stripe. `None` when it is not to know them.
    fn places(&self, segment: &Segment, step: &Step) -> Option<(cache::StripeRange, cache::StripeRange)> {
        let Extent { stripe, offset, bytes } = segment.extent;
        let bytes = if step.packages.is_some() { stored_bytes(bytes as usize) as u32 } else { bytes };
        let wanted = &step.stored;
        let digest = *segment.row.digests.last()?;
        let place = |first, end| cache::StripeRange { stripe, digest, first, end };
        self.is_cached.then(|| (place(offset, offset + bytes), place(wanted.start as u32, wanted.end as u32)))
    }

    /// What is to be read next, of a segment that holds `position`.
    fn step(&self, segment: &Segment) -> Step {
        let (extent, within) = (segment.extent, self.position - segment.object_offset);
        let end = (u64::from(extent.bytes)).min(within + self.end - self.position);
        let wanted = within as usize..end as usize;
        let (wanted, packages) = if let Lock::None = self.lock {
            (wanted.start..wanted.end.min(wanted.start + self.most), None)
        } else {
            let (wanted, covering) = whole_packages(wanted, self.most, &extent);
            (wanted, Some(covering))
        };
        let stored = packages.as_ref().map_or(&wanted, |covering| &covering.stored);
        let start = extent.offset as usize;
        Step { extent, bytes: wanted.len(), stored: start + stored.start..start + stored.end, packages }
    }

    /// Makes the next stripe's bytes ready, and begins the one after; false at the end. May be dropped and called again.
    async fn advance(&mut self) -> Result<bool, ReadError> {
        if self.stock.ahead.is_none() && !self.begin(true).await? {
            return Ok(false);
        }
        // Else they were in the cache.
        if let Some(ahead) = self.stock.ahead.as_mut() {
            let gathering = self.gateway.shared.counters.gather.measure(ahead.gather.finish());
            let gathered = trace::waited("read stripe", gathering).await;
            let ahead = self.stock.ahead.take();
            let gathered = gathered?;
            if let Some(Ahead { step, place, .. }) = ahead {
                if let Some(place) = place {
                    self.gateway.shared.cache.offer(place, &gathered);
                }
                self.stock.add(&step, gathered);
            }
        }
        self.gathered = Instant::now();
        let is_fast = self.most == STRIPE_DATA_BYTES_MAX;
        if is_fast
            && self.position < self.end
            && self.gateway.shared.memory.is_plenty()
            && let Err(error) = self.begin(false).await
        {
            // What is here goes out all the same. The rest is tried again when it is wanted.
            tracing::debug!(%error, "a stripe is not read ahead");
        }
        Ok(true)
    }

    /// Takes the bytes of the stripe at `position` out of the cache, or begins to gather them; false when there are none, or no memory
    /// and no wait.
    async fn begin(&mut self, wait: bool) -> Result<bool, ReadError> {
        if self.position >= self.end {
            return Ok(false);
        }
        let segment = self.segment().await?;
        if self.take_cached(&segment) {
            return Ok(true);
        }
        let step = self.step(&segment);
        let place = self.places(&segment, &step).map(|(_, wanted)| wanted);
        let Gateway { shared, single_flight, .. } = &self.gateway;
        match single_flight.read(shared, &segment.row, step.stored.clone(), wait).await? {
            Some(gather) => {
                self.position += step.bytes as u64;
                self.stock.ahead = Some(Ahead { gather, step, place });
                self.most = (self.most * 2).min(STRIPE_DATA_BYTES_MAX);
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
            let query = self.place.segments((self.position, self.end));
            let answer = self.gateway.metadata().query(self.place.group, query).await;
            match answer.map_err(|error| ReadError::Metadata(error.to_string()))?.answer {
                IndexAnswer::Segments(Some(segments)) => self.segments = segments.into(),
                IndexAnswer::Segments(None) => break,
                _ => return Err(unexpected()),
            }
        }
        Err(ReadError::Unavailable("the version that was being read is gone".to_owned()))
    }
}

impl From<QueryError> for ReadError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Access(error) => error.into(),
            QueryError::Metadata(why) => Self::Metadata(why),
        }
    }
}

impl From<GatherError> for ReadError {
    fn from(error: GatherError) -> Self {
        match error {
            GatherError::Unavailable(why) => Self::Unavailable(why),
            GatherError::Overloaded => Self::Overloaded,
        }
    }
}
