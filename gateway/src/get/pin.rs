//! Pins the object version being read, which keeps it from being garbage collected. Other data that
//! is deleted during the read can still be collected.
//!
//! Each metadata lookup returns a read ticket. A ticket protects all data that its metadata group
//! replaces or deletes after the ticket was taken. A client may read for hours, so one ticket could
//! keep a lot of garbage from being collected. The reader therefore renews its ticket periodically,
//! by exchanging it for a new one. That is safe as long as the version is still current.
//!
//! Once the version is replaced, a GET keeps its last ticket for a limited time. An object handle,
//! which keeps a version open for many reads, has no such limit. It exchanges its last ticket for a
//! [`MetadataPin`], which protects only that version.
//!
//! A segment is the location of a part of the object's data within a stripe. Background jobs can
//! move the data of a current version to other stripes, and a new ticket protects only the data's
//! current location. Readers must therefore look up their segments again after each renewal. The
//! *generation* is a counter that tells them when to do so. It increases with each renewal.

use super::ObjectVersion;
use super::metadata_pin::MetadataPin;
use crate::gateway::Gateway;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tenfour_metadata_client::api::{IndexResponse, Segment};
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_metadata_client::{MetadataError, ReadTicket};
use tokio::time::sleep;

/// Keeps a version readable for one reader, until dropped.
pub(super) struct VersionPin {
    /// The ticket from the initial lookup. When the first bytes are delivered, the ticket is either
    /// handed to `renewal` or released.
    initial_ticket: Option<ReadTicket>,
    renewal: Option<Arc<TicketRenewal>>,
    initial_generation: u64,
    /// The generation at the last call of `take_renewed_flag`.
    seen_generation: u64,
    last_retried_fetch_offset: Option<u64>,
}

/// A background task that holds a read ticket and keeps renewing it, until this value is dropped.
pub(super) struct TicketRenewal {
    _task: BackgroundTask,
    location: Arc<Mutex<PinnedLocation>>,
}

/// The location of the version's data that the current ticket protects.
#[derive(Default)]
struct PinnedLocation {
    generation: u64,
    /// The segments that an object handle has looked up in this generation, keyed by object offset.
    /// Always `Some` for a handle, and `None` for a plain GET.
    handle_segments: Option<BTreeMap<u64, Segment>>,
}

impl PinnedLocation {
    fn add_segments<'a>(&mut self, new_segments: impl IntoIterator<Item = &'a Segment>) {
        if let Some(segments) = &mut self.handle_segments {
            for segment in new_segments {
                segments.insert(segment.object_offset, segment.clone());
            }
        }
    }
}

impl VersionPin {
    pub(super) fn new(ticket: ReadTicket) -> Self {
        Self {
            initial_ticket: Some(ticket),
            renewal: None,
            initial_generation: 0,
            seen_generation: 0,
            last_retried_fetch_offset: None,
        }
    }

    /// Creates the pin for one read through an object handle, sharing the handle's `renewal`.
    pub(super) fn for_handle_read(renewal: &Arc<TicketRenewal>) -> Self {
        let generation = renewal.location.lock().generation;
        Self {
            initial_ticket: None,
            renewal: Some(renewal.clone()),
            initial_generation: generation,
            seen_generation: generation,
            last_retried_fetch_offset: None,
        }
    }

    /// Creates a pin for a second reader, which reads part of the same range. The new pin shares
    /// this one's `renewal`, which must already have started.
    pub(super) fn share_renewal(&self) -> Self {
        Self {
            initial_ticket: None,
            renewal: self.renewal.clone(),
            last_retried_fetch_offset: None,
            ..*self
        }
    }

    /// Starts renewing the ticket if more data remains to be read, and otherwise releases the
    /// ticket. Call this when data is delivered, because from then on a slow client can prolong the
    /// read.
    pub(super) fn renew_or_release(
        &mut self,
        gateway: &Gateway,
        object_version: &ObjectVersion,
        has_more_data: bool,
    ) {
        if let Some(ticket) = self.initial_ticket.take()
            && has_more_data
        {
            self.renewal = Some(TicketRenewal::start(
                gateway,
                object_version,
                ticket,
                PinnedLocation::default(),
            ));
        }
    }

    /// Starts renewing the initial ticket on behalf of an object handle. Returns `None` if data has
    /// already been delivered.
    pub(super) fn renew_for_handle(
        &mut self,
        gateway: &Gateway,
        object_version: &ObjectVersion,
        segments: &VecDeque<Segment>,
    ) -> Option<Arc<TicketRenewal>> {
        let ticket = self.initial_ticket.take()?;
        let mut location = PinnedLocation {
            generation: 0,
            handle_segments: Some(BTreeMap::new()),
        };
        location.add_segments(segments);
        Some(TicketRenewal::start(
            gateway,
            object_version,
            ticket,
            location,
        ))
    }

    pub(super) fn generation(&self) -> u64 {
        let renewal = self.renewal.as_ref();
        renewal.map_or(0, |renewal| renewal.location.lock().generation)
    }

    /// Whether the ticket was renewed since the last call.
    pub(super) fn take_renewed_flag(&mut self) -> bool {
        let generation = self.generation();
        std::mem::replace(&mut self.seen_generation, generation) != generation
    }

    /// Returns whether to look up the segments again and retry a failed fetch at `offset`. That is
    /// worthwhile only if the ticket was renewed during the read, because the data may then have
    /// moved. Also records the retry, so that the same offset is not retried twice in a row.
    pub(super) fn try_claim_fetch_retry(&mut self, offset: u64) -> bool {
        self.generation() != self.initial_generation
            && self.last_retried_fetch_offset.replace(offset) != Some(offset)
    }

    /// Returns the byte range for a segment lookup. For a handle, the range extends to the end of
    /// the object, so that later reads can reuse the segments.
    pub(super) fn lookup_range(&self, (start, end): (u64, u64)) -> (u64, u64) {
        let is_handle =
            |renewal: &Arc<TicketRenewal>| renewal.location.lock().handle_segments.is_some();
        if self.renewal.as_ref().is_some_and(is_handle) {
            (start, u64::MAX)
        } else {
            (start, end)
        }
    }

    /// Returns a handle's cached segments for the range `start..end`, or `None` if the segment at
    /// `start` is not cached.
    pub(super) fn cached_segments(&self, (start, end): (u64, u64)) -> Option<VecDeque<Segment>> {
        let location = self.renewal.as_ref()?.location.lock();
        let segments = location.handle_segments.as_ref()?;
        let (first_offset, first_segment) = segments.range(..=start).next_back()?;
        (start < end && start < first_offset + u64::from(first_segment.extent.bytes)).then(|| {
            let segments_in_range = segments.range(*first_offset..end);
            segments_in_range
                .map(|(_, segment)| segment.clone())
                .collect()
        })
    }

    /// Caches segments for a handle. `lookup_generation` is the generation in which their lookup
    /// started. If the ticket has been renewed since then, the segments may be stale and are not
    /// cached.
    pub(super) fn cache_segments<'a>(
        &self,
        lookup_generation: u64,
        segments: impl IntoIterator<Item = &'a Segment>,
    ) {
        if let Some(renewal) = &self.renewal {
            let mut location = renewal.location.lock();
            if location.generation == lookup_generation {
                location.add_segments(segments);
            }
        }
    }
}

impl TicketRenewal {
    fn start(
        gateway: &Gateway,
        object_version: &ObjectVersion,
        ticket: ReadTicket,
        location: PinnedLocation,
    ) -> Arc<Self> {
        let location = Arc::new(Mutex::new(location));
        let renewal_future = renew_while_current(
            gateway.clone(),
            object_version.clone(),
            ticket,
            location.clone(),
        );
        Arc::new(Self {
            _task: BackgroundTask::spawn(renewal_future),
            location,
        })
    }
}

async fn renew_while_current(
    gateway: Gateway,
    object_version: ObjectVersion,
    mut ticket: ReadTicket,
    location: Arc<Mutex<PinnedLocation>>,
) {
    let is_handle = location.lock().handle_segments.is_some();
    let range = is_handle.then_some((0, u64::MAX));
    let start_next_generation = |segments: &[Segment]| {
        let mut location = location.lock();
        location.generation += 1;
        location.handle_segments = is_handle.then(BTreeMap::new);
        location.add_segments(segments);
    };
    loop {
        // The jitter spreads out the renewals of handles that were opened together.
        let interval = gateway.state.read_renewal_interval;
        sleep(interval.mul_f64(rand::random_range(0.5..1.0))).await;
        // Boxed, so that the task of an idle handle stays small.
        match Box::pin(renew_ticket(&gateway, &object_version, range)).await {
            Ok(Some((new_ticket, segments))) => {
                start_next_generation(&segments);
                ticket = new_ticket;
            }
            Ok(None) => break,
            Err(error) => tracing::debug!(%error, "failed to renew a read ticket; will retry"),
        }
    }
    if is_handle && let Some(_pin) = MetadataPin::acquire(&gateway, &object_version).await {
        // Look the segments up again: the data may have moved between the last renewal and the
        // version's replacement.
        start_next_generation(&Box::pin(look_up_first_segments(&gateway, &object_version)).await);
        drop(ticket);
        return std::future::pending().await;
    }
    sleep(gateway.state.replaced_read_timeout).await;
    tracing::info!(
        "a read of an overwritten or deleted object has exceeded its time limit; the read \
         continues, but may fail if garbage collection removes the data"
    );
    drop(ticket);
}

/// Takes a new ticket, and returns it with the first few segments in `range`. Returns `None` if the
/// version has already been replaced or deleted.
async fn renew_ticket(
    gateway: &Gateway,
    object_version: &ObjectVersion,
    range: Option<(u64, u64)>,
) -> Result<Option<(ReadTicket, Vec<Segment>)>, MetadataError> {
    let lease = gateway.lease();
    let query = object_version.manifest_query(gateway.metadata().level(), range);
    let (response, ticket) = gateway
        .single_flight
        .query(&lease, object_version.group_id, query)
        .await?;
    Ok(match response.response {
        IndexResponse::Object(Some(view))
            if view.manifest.version == object_version.creating_command_id =>
        {
            Some((ticket, view.segments))
        }
        _ => None,
    })
}

/// Looks up the first segments of a pinned version, as many as one query returns. Returns an empty
/// list on failure, in which case each reader does its own lookup.
async fn look_up_first_segments(gateway: &Gateway, object_version: &ObjectVersion) -> Vec<Segment> {
    let query = object_version.segments_query((0, u64::MAX));
    let result = gateway
        .metadata()
        .query(object_version.group_id, query)
        .await;
    match result.map(|response| response.response) {
        Ok(IndexResponse::Segments(Some(segments))) => segments,
        _ => Vec::new(),
    }
}
