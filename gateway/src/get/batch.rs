//! **The GET protocol for a batch of objects.** The protocol is that of [`super`], with fewer round
//! trips. Each metadata group gets one query for all of its keys. Each storage node gets one
//! message for all of its ranges.
//!
//! If an object cannot be looked up or fetched this way, it is left to the ordinary read path,
//! which retries, hedges and reconstructs.

use super::ObjectReader;
use super::buffer::ReadStep;
use super::range::lookup_range;
use crate::commit::Authorization;
use crate::gateway::Gateway;
use crate::gather::gather_many;
use crate::memory::UserFlow;
use crate::shares::Work;
use futures::StreamExt as _;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse, Segment};
use tenfour_ops::trace;
use tenfour_ops::transfer::{
    Authorize, AuthorizedBucket, BatchLookup, BodyStream, OpenObject, ReadError, ReadRange,
};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::level::BATCHED_READS_LEVEL;
use tenfour_types::{MetaGroupId, ObjectKey};
use tokio::time::Instant;

/// A batch looks up the stripe locations of at most this many bytes of each object. The object's
/// reader looks up the remaining locations on demand.
const LOOKUP_RANGE_BYTES_MAX: u64 = 16 << 20;
/// Maximum length of a read that is fetched as part of a batch. Longer reads gain nothing from
/// sharing a message.
const BATCHED_READ_BYTES_MAX: u64 = 1 << 20;
/// Number of ordinary reads that a batch runs at the same time.
const CONCURRENT_ORDINARY_READS_MAX: usize = 32;

impl Gateway {
    /// Implements [`tenfour_ops::Backend::look_up_many`].
    pub(crate) async fn look_up_many(
        &self,
        authorizer: &dyn Authorize,
        reads: &[(&ObjectKey, ReadRange)],
    ) -> Result<BatchLookup, ReadError> {
        let metadata = self.metadata();
        if metadata.level() < BATCHED_READS_LEVEL {
            return Ok(BatchLookup::skipped(metadata.config(), reads.len()));
        }
        let bucket = self.authorize(authorizer).await?.bucket.id;
        let routing_config = metadata.config();
        let mut reads_by_group: BTreeMap<MetaGroupId, (Vec<usize>, Vec<_>)> = BTreeMap::new();
        // Sorted keys are faster to look up: adjacent keys share blocks of the metadata store, and
        // often a stripe.
        let mut sorted_reads: Vec<_> = reads.iter().enumerate().collect();
        sorted_reads.sort_unstable_by_key(|&(_, &(key, _))| key);
        for (read_index, &(key, range)) in sorted_reads {
            if !matches!(range, ReadRange::Part(_)) {
                let (start, end) = lookup_range(range).unwrap_or_default();
                let group_id = metadata.group_of(bucket, key);
                let (read_indexes, group_reads) = reads_by_group.entry(group_id).or_default();
                let end = end.min(start.saturating_add(LOOKUP_RANGE_BYTES_MAX));
                read_indexes.push(read_index);
                group_reads.push((key.clone(), (start, end)));
            }
        }
        let lease = &self.lease();
        let queries =
            reads_by_group
                .into_iter()
                .map(|(group_id, (read_indexes, group_reads))| async move {
                    let query = IndexQuery::Objects {
                        bucket,
                        keys_and_ranges: group_reads,
                    };
                    (group_id, read_indexes, lease.query(group_id, query).await)
                });
        let lookup_future = self.counters().lookup.time_future(join_all(queries));
        let responses = trace::with_span("look up", lookup_future).await;

        let mut config = metadata.config();
        let is_config_stale = responses.iter().any(|(_, _, result)| {
            matches!(result, Ok((response, _)) if response.config_version > config.version)
        });
        if is_config_stale && !is_planted(Bug::StalePermissions) {
            let refresh_result = metadata.refresh_config().await;
            config = refresh_result
                .map_err(|error| ReadError::MetadataUnavailable(error.to_string()))?;
        }
        let authorization = Authorization {
            config_version: config.version,
            bucket: AuthorizedBucket::new(authorizer.check(&config)?, &config),
        };
        let groups_may_have_split = !Arc::ptr_eq(&routing_config, &metadata.config());
        let mut lookup = BatchLookup::skipped(config, reads.len());
        if authorization.bucket.id != bucket {
            // The bucket was recreated.
            return Ok(lookup);
        }
        for (group_id, read_indexes, result) in responses {
            let (response, read_ticket) = match result {
                Ok(response_and_ticket) => response_and_ticket,
                Err(error @ MetadataError::Unavailable(_)) => {
                    // Fail these reads now. Looking them up one by one would only wait for the same
                    // unavailable group again.
                    for read_index in read_indexes {
                        let error = ReadError::MetadataUnavailable(error.to_string());
                        lookup.open_results[read_index] = Some(Err(error));
                    }
                    continue;
                }
                Err(_) => continue,
            };
            let IndexResponse::Objects(views) = response.response else {
                return Err(super::unexpected_response_error());
            };
            for (read_index, view) in read_indexes.into_iter().zip(views) {
                let (key, range) = reads[read_index];
                // A split of the metadata group may have moved the key to another group since the
                // query was built.
                if !groups_may_have_split || metadata.group_of(bucket, key) == group_id {
                    let read_request = (key, None, range);
                    let view_and_ticket = (view, read_ticket.clone());
                    let result = self.open_looked_up_version(
                        authorizer,
                        &authorization,
                        read_request,
                        view_and_ticket,
                    );
                    lookup.open_results[read_index] = Some(result.map(OpenObject::boxed));
                }
            }
        }
        Ok(lookup)
    }

    /// Implements [`tenfour_ops::Backend::prefetch_bodies`]. Until the client consumes the fetched
    /// data, other requests may evict it to reclaim its memory.
    pub(crate) async fn prefetch_many(
        &self,
        bodies: Vec<&mut Box<dyn BodyStream>>,
    ) -> Vec<Result<(), ReadError>> {
        let mut results = vec![Ok(()); bodies.len()];
        let mut readers: Vec<(usize, &mut ObjectReader)> = Vec::new();
        for (body_index, body) in bodies.into_iter().enumerate() {
            if let Some(reader) = body
                .as_any()
                .and_then(<dyn std::any::Any>::downcast_mut::<ObjectReader>)
                && reader.needs_fetch()
            {
                readers.push((body_index, reader));
            }
        }
        // One turn covers the start of every object. The rest is charged as it is delivered.
        let mut user_flow = UserFlow::default();
        let mut turn_bytes = 0;
        for (_, reader) in &mut readers {
            let bytes = (reader.end_offset - reader.charged_offset).min(BATCHED_READ_BYTES_MAX);
            reader.charged_offset += bytes;
            turn_bytes += bytes;
            user_flow = reader.user_flow;
        }
        let turn = match self
            .state
            .shares
            .take_turn(user_flow, Work::Read(turn_bytes))
            .await
        {
            Ok(turn) => turn,
            Err(error) => return vec![Err(error.into()); results.len()],
        };
        turn.mark_busy();
        if self.metadata().level() >= BATCHED_READS_LEVEL {
            self.fetch_as_batch(&mut readers).await;
        }
        let mut ordinary_reads = Vec::new();
        for (body_index, reader) in readers {
            if reader.needs_fetch() {
                ordinary_reads.push(Box::pin(async move {
                    let result = reader.fill_buffer().await.map(drop);
                    reader.park_buffer();
                    (body_index, result)
                }));
            }
        }
        let mut ordinary_reads =
            futures::stream::iter(ordinary_reads).buffer_unordered(CONCURRENT_ORDINARY_READS_MAX);
        while let Some((body_index, result)) = ordinary_reads.next().await {
            results[body_index] = result;
        }
        results
    }

    async fn fetch_as_batch(&self, readers: &mut [(usize, &mut ObjectReader)]) {
        let mut steps = Vec::new();
        let mut ranges = Vec::new();
        for (_, reader) in readers {
            if let Some((segment, step)) = reader.plan_single_step_read() {
                ranges.push((segment.stripe_row.clone(), step.stored_range.clone()));
                steps.push((reader.paged_extent_for(&segment), step, reader));
            }
        }
        let Some(user_flow) = steps.first().map(|(_, _, reader)| reader.user_flow) else {
            return;
        };
        let gateway_state = &self.state;
        let gather_future = gateway_state.counters.gather.time_future(gather_many(
            gateway_state,
            user_flow,
            &ranges,
        ));
        let chunks_by_range = trace::with_span("read stripes", gather_future).await;
        let now = Instant::now();
        for ((paged_extent, step, reader), chunks) in steps.into_iter().zip(chunks_by_range) {
            let Some(chunks) = chunks else { continue };
            let stored_range = step.stored_range.clone();
            gateway_state
                .cache
                .offer_pages(paged_extent, stored_range, &chunks);
            reader.advance_past(&step);
            reader.buffer.push_step_data(&step, chunks);
            reader.buffer_ready_at = now;
            reader.park_buffer();
        }
    }
}

impl ObjectReader {
    /// Returns whether the reader has data left to read, and none of that data is buffered or being
    /// fetched.
    fn needs_fetch(&self) -> bool {
        self.fetch_offset == self.delivered_offset && self.fetch_offset < self.end_offset
    }

    /// Plans a read that is short and lies within one stripe. Returns the segment that locates the
    /// data in its stripe, and one step that reads all of the data. Returns `None` for any other
    /// read.
    fn plan_single_step_read(&self) -> Option<(Segment, ReadStep)> {
        let segment = self.segments.front().filter(|segment| {
            self.end_offset - self.fetch_offset <= BATCHED_READ_BYTES_MAX
                && segment.object_offset <= self.fetch_offset
                && self.end_offset <= segment.object_offset + u64::from(segment.extent.bytes)
        })?;
        let step = self.plan_next_step(segment, self.max_step_bytes);
        Some((segment.clone(), step))
    }
}
