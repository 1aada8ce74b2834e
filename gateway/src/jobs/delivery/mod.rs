//! Delivers bucket event notifications to their event targets, such as webhooks. Each event is
//! delivered at least once, and events for the same object key are delivered in order.
//!
//! Each metadata group keeps its undelivered events in an outbox. An outbox has one queue per event
//! target, called a *backlog*. An unavailable target therefore delays only its own events.
//!
//! Backlogs are distributed among the live gateways. Two gateways may briefly deliver the same
//! backlog if one of them is slow or restarts. Events are then duplicated, but each gateway still
//! sends them in order.
//!
//! While no bucket has a notification configuration, the outboxes are polled only once a minute.

mod backlog;
mod record;
mod rejections;

use crate::gateway::Gateway;
use backlog::{BacklogAction, BacklogState};
use futures::future::join_all;
use rejections::RejectedEvents;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_metadata_client::api::index::{Event, EventBacklog, EventPage};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{Envelope, IndexCommand};
use tenfour_metadata_client::jobs::{BackgroundTask, JobKind};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_ops::counters::GatewayCounters;
use tenfour_ops::notification::{
    DOCUMENT_NAME, NotificationRule, NotificationRules, parse_event_target_arn,
};
use tenfour_outbound::events::{EventTargets, SendError};
use tenfour_types::{CommandId, LeaseId, MetaGroupId, Scaled as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

/// Interval between polls of the outboxes while any bucket has a notification configuration.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between polls while no bucket has a notification configuration.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between checks of the cached configuration for new notification rules. When a rule
/// appears, polling resumes without waiting for `IDLE_POLL_INTERVAL` to end.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the list of live gateways is cached.
const LIVE_GATEWAYS_TTL: Duration = Duration::from_secs(10);
/// Maximum number of events in a page. A backlog is read and delivered one page at a time.
const EVENTS_PER_PAGE: u32 = 500;
/// Number of lanes per backlog. A lane sends its share of a page's events one at a time, and all
/// lanes run concurrently. Events for the same key use the same lane, which keeps them in order.
const LANE_COUNT: usize = 16;

impl Gateway {
    /// Starts delivering events, in cooperation with the cluster's other gateways.
    pub fn start_event_delivery(&self) -> BackgroundTask {
        let new_task = |gateway| DeliveryTask {
            gateway,
            backlogs: HashMap::new(),
            page_deliveries: JoinSet::new(),
            live_gateways: (None, Vec::new()),
        };
        self.spawn_job(JobKind::Events, move |gateway| new_task(gateway).run())
    }
}

/// Identifies a backlog by its metadata group and the name of its event target.
type BacklogId = (MetaGroupId, String);

struct DeliveryTask {
    gateway: Gateway,
    /// State of the non-empty backlogs.
    backlogs: HashMap<BacklogId, BacklogState>,
    /// Page deliveries in progress, at most one per backlog.
    page_deliveries: JoinSet<(BacklogId, PageOutcome)>,
    /// When the list of live gateways was last refreshed, and the list itself. A gateway is
    /// identified by the id of the lease that it holds from the metadata service.
    live_gateways: (Option<Instant>, Vec<LeaseId>),
}

/// Result of delivering one page.
struct PageOutcome {
    /// All events with a lower sequence number have been delivered or dropped.
    delivered_below: u64,
    /// Sequence numbers of the events that were delivered or dropped although an earlier event
    /// failed.
    delivered_out_of_order: BTreeSet<u64>,
    rejected_events: RejectedEvents,
    /// Whether any event remains undelivered because of an error.
    has_failed: bool,
    is_page_full: bool,
}

impl DeliveryTask {
    async fn run(mut self) {
        loop {
            let next_poll_at = Instant::now()
                + if self.may_have_events() {
                    POLL_INTERVAL
                } else {
                    IDLE_POLL_INTERVAL
                }
                .scaled();
            if let Err(error) = self.poll_outboxes().await {
                tracing::debug!(%error, "failed to read the event backlogs");
            }
            while Instant::now() < next_poll_at {
                tokio::select! {
                    Some(join_result) = self.page_deliveries.join_next() => {
                        // After a full page, poll again immediately.
                        match join_result {
                            Ok((backlog_id, outcome)) => if self.record_outcome(&backlog_id, outcome) { break },
                            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                            Err(_) => return,
                        }
                    }
                    () = sleep(CONFIG_POLL_INTERVAL.scaled().min(next_poll_at - Instant::now())) => {
                        if self.may_have_events() && next_poll_at - Instant::now() > POLL_INTERVAL.scaled() { break }
                    }
                }
            }
        }
    }

    /// Returns true if events may be pending, because a backlog exists or a bucket has a
    /// notification configuration.
    fn may_have_events(&self) -> bool {
        let config = self.gateway.metadata().config();
        !self.backlogs.is_empty() || !config.buckets_with_document(DOCUMENT_NAME).is_empty()
    }

    /// Records the result of a page. Returns whether the next page can be delivered immediately.
    fn record_outcome(&mut self, backlog_id: &BacklogId, outcome: PageOutcome) -> bool {
        let has_more = outcome.is_page_full && !outcome.has_failed;
        if let Some(state) = self.backlogs.get_mut(backlog_id) {
            state.record_attempt(outcome.delivered_below, outcome.has_failed, Instant::now());
            (state.delivered_out_of_order, state.rejected_events) =
                (outcome.delivered_out_of_order, outcome.rejected_events);
        }
        has_more
    }

    async fn poll_outboxes(&mut self) -> Result<(), MetadataError> {
        let metadata = self.gateway.metadata().clone();
        let backlog_queries = metadata.index_groups().into_iter().map(async |group_id| {
            let page = read_event_page(&metadata, group_id, "", 0).await?;
            Ok::<_, MetadataError>((group_id, page.backlogs))
        });
        let mut pending_backlogs = BTreeMap::new();
        let mut last_error = None;
        for result in join_all(backlog_queries).await {
            match result {
                Ok((group_id, backlogs)) => {
                    let non_empty_backlogs = backlogs
                        .into_iter()
                        .filter(|(_, backlog)| backlog.pending_count > 0);
                    pending_backlogs.extend(
                        non_empty_backlogs
                            .map(|(event_target, backlog)| ((group_id, event_target), backlog)),
                    );
                }
                Err(error) => last_error = Some(error),
            }
        }
        if last_error.is_none() {
            self.backlogs
                .retain(|id, state| state.is_attempt_running || pending_backlogs.contains_key(id));
        }
        if !pending_backlogs.is_empty() {
            self.refresh_live_gateways().await?;
        }
        for (backlog_id, backlog) in pending_backlogs {
            self.start_page_if_due(backlog_id, backlog);
        }
        last_error.map_or(Ok(()), Err)
    }

    async fn refresh_live_gateways(&mut self) -> Result<(), MetadataError> {
        let now = Instant::now();
        if self
            .live_gateways
            .0
            .is_some_and(|fetched_at| now - fetched_at < LIVE_GATEWAYS_TTL.scaled())
        {
            return Ok(());
        }
        self.live_gateways = (Some(now), self.gateway.live_gateway_leases().await?);
        Ok(())
    }

    /// Starts delivering a page of a backlog, if this gateway should deliver it now. If the
    /// backlog's event target no longer exists, starts discarding a page instead.
    fn start_page_if_due(&mut self, backlog_id: BacklogId, backlog: EventBacklog) {
        let now = Instant::now();
        let state = self
            .backlogs
            .entry(backlog_id.clone())
            .or_insert_with(|| BacklogState::new(&backlog, now));
        state.observe_progress(&backlog, now);
        let own_rank = rendezvous_rank(
            &self.live_gateways.1,
            self.gateway.lease().id(),
            &backlog_id,
        );
        let is_target_configured = self.gateway.state.event_targets.has_target(&backlog_id.1);
        let action = state.next_action(own_rank, is_target_configured, now);
        let should_discard = action == BacklogAction::Discard
            && !has_notification_rule_for(&self.gateway, &backlog_id.1);
        if action != BacklogAction::Deliver && !should_discard {
            return;
        }
        state.is_attempt_running = true;
        let gateway = self.gateway.clone();
        let delivered_out_of_order = std::mem::take(&mut state.delivered_out_of_order);
        let rejected_events = std::mem::take(&mut state.rejected_events);
        self.page_deliveries.spawn(async move {
            let worker = PageWorker {
                gateway: &gateway,
                group_id: backlog_id.0,
                event_target: &backlog_id.1,
            };
            let outcome = if should_discard {
                worker.discard_page(&backlog).await
            } else {
                worker
                    .deliver_page(&backlog, delivered_out_of_order, rejected_events)
                    .await
            };
            let outcome = outcome.unwrap_or_else(|error| {
                tracing::debug!(
                    %error,
                    target = backlog_id.1,
                    "failed to read events from the outbox, or to remove delivered events from it"
                );
                PageOutcome {
                    delivered_below: backlog.delivered_below,
                    delivered_out_of_order: BTreeSet::new(),
                    rejected_events: RejectedEvents::default(),
                    has_failed: true,
                    is_page_full: false,
                }
            });
            (backlog_id, outcome)
        });
    }
}

/// Returns this gateway's rank for a backlog, by rendezvous hashing over the live gateways. Rank 0
/// is the primary.
fn rendezvous_rank(
    live_gateway_leases: &[LeaseId],
    own_lease_id: LeaseId,
    (group_id, event_target): &BacklogId,
) -> u32 {
    let rendezvous_hash =
        |lease: LeaseId| xxh3_64(format!("{} {} {event_target}", lease.0, group_id.0).as_bytes());
    let higher_ranked_gateways = live_gateway_leases.iter().filter(|lease| {
        **lease != own_lease_id && rendezvous_hash(**lease) < rendezvous_hash(own_lease_id)
    });
    u32::try_from(higher_ranked_gateways.count()).unwrap_or(u32::MAX)
}

/// Whether any bucket has a notification rule for this event target.
fn has_notification_rule_for(gateway: &Gateway, event_target: &str) -> bool {
    let config = gateway.metadata().config();
    let matches_target = |rule: &NotificationRule| {
        parse_event_target_arn(&rule.arn).is_some_and(|(name, _)| name == event_target)
    };
    let buckets_with_notifications = config.buckets_with_document(DOCUMENT_NAME);
    let mut bucket_rules = buckets_with_notifications
        .keys()
        .filter_map(|bucket_id| NotificationRules::from_settings(config.settings.get(bucket_id)?));
    bucket_rules.any(|rules| rules.0.iter().any(matches_target))
}

async fn read_event_page(
    metadata: &Metadata,
    group_id: MetaGroupId,
    event_target: &str,
    limit: u32,
) -> Result<EventPage, MetadataError> {
    let query = queries::Events {
        notification_target: event_target.to_owned(),
        limit,
    };
    Ok(metadata.query(group_id, query).await?.response)
}

/// Delivers or discards one page of a backlog.
struct PageWorker<'a> {
    gateway: &'a Gateway,
    group_id: MetaGroupId,
    event_target: &'a str,
}

/// Results for the events of one lane.
#[derive(Default)]
struct LaneOutcome {
    accepted_event_numbers: Vec<u64>,
    rejected_event_numbers: Vec<u64>,
    /// The errors, each with its event's sequence number. There is one for each rejected event, and
    /// one for the event that stopped the lane.
    errors: Vec<(u64, SendError)>,
}

impl PageWorker<'_> {
    async fn deliver_page(
        &self,
        backlog: &EventBacklog,
        mut delivered_out_of_order: BTreeSet<u64>,
        mut rejected_events: RejectedEvents,
    ) -> Result<PageOutcome, MetadataError> {
        let EventPage { events, .. } = read_event_page(
            self.gateway.metadata(),
            self.group_id,
            self.event_target,
            EVENTS_PER_PAGE,
        )
        .await?;
        let mut lanes: Vec<Vec<&Event>> = vec![Vec::new(); LANE_COUNT];
        for event in events
            .iter()
            .filter(|event| !delivered_out_of_order.contains(&event.number))
        {
            let lane_index = xxh3_64(event.key.as_str().as_bytes()) as usize % LANE_COUNT;
            lanes
                .get_mut(lane_index)
                .into_iter()
                .for_each(|lane| lane.push(event));
        }
        let lane_outcomes = join_all(
            lanes
                .into_iter()
                .map(|lane| self.send_lane(lane, &rejected_events)),
        )
        .await;
        let any_accepted = lane_outcomes
            .iter()
            .any(|lane_outcome| !lane_outcome.accepted_event_numbers.is_empty());
        let rejected_event_numbers: Vec<u64> = lane_outcomes
            .iter()
            .flat_map(|lane_outcome| &lane_outcome.rejected_event_numbers)
            .copied()
            .collect();
        let newly_dropped_numbers =
            rejected_events.record_attempt(&rejected_event_numbers, any_accepted, Instant::now());
        let mut errors_by_event_number = BTreeMap::new();
        for lane_outcome in lane_outcomes {
            delivered_out_of_order.extend(lane_outcome.accepted_event_numbers);
            errors_by_event_number.extend(lane_outcome.errors);
        }
        for event_number in newly_dropped_numbers {
            if let Some(error) = errors_by_event_number.remove(&event_number) {
                tracing::warn!(
                    target = self.event_target,
                    %error,
                    "dropping an event: the notification target accepts other events, but has \
                     repeatedly rejected this one"
                );
            }
            delivered_out_of_order.insert(event_number);
        }
        let first_failure = errors_by_event_number.into_iter().next();
        let page_end_number = events
            .last()
            .map_or(backlog.delivered_below, |last_event| last_event.number + 1);
        let delivered_below = first_failure
            .as_ref()
            .map_or(page_end_number, |(number, _)| *number);
        let error_message = first_failure
            .as_ref()
            .map(|(_, error)| error.to_string())
            .unwrap_or_default();
        if delivered_below > backlog.delivered_below || error_message != backlog.error {
            self.trim_backlog(
                delivered_below,
                error_message,
                rejected_events.dropped_below(delivered_below),
            )
            .await?;
            rejected_events.trim_below(delivered_below);
        }
        let is_page_full = events.len() == EVENTS_PER_PAGE as usize;
        let delivered_out_of_order = delivered_out_of_order.split_off(&delivered_below);
        Ok(PageOutcome {
            delivered_below,
            delivered_out_of_order,
            rejected_events,
            has_failed: first_failure.is_some(),
            is_page_full,
        })
    }

    /// Sends a lane's events in order, and stops at the first failure. The exception is an event
    /// that the target has kept rejecting for a long time (see [`RejectedEvents::is_overdue`]). The
    /// lane continues past such an event.
    async fn send_lane(
        &self,
        events: Vec<&Event>,
        rejected_events: &RejectedEvents,
    ) -> LaneOutcome {
        let event_targets: &EventTargets = &self.gateway.state.event_targets;
        let counters: &Arc<GatewayCounters> = &self.gateway.state.counters;
        let mut outcome = LaneOutcome::default();
        for event in events {
            let bucket_and_key =
                format!("{}/{}", event.notification.bucket_name, event.key.as_str());
            let message = record::format_message(event, event_targets.region());
            let Err(error) = event_targets
                .send(self.event_target, &bucket_and_key, message)
                .await
            else {
                counters.events_delivered.fetch_add(1, Ordering::Relaxed);
                outcome.accepted_event_numbers.push(event.number);
                continue;
            };
            counters.events_failed.fetch_add(1, Ordering::Relaxed);
            let is_rejected = error.is_rejection();
            outcome.errors.push((event.number, error));
            if is_rejected {
                outcome.rejected_event_numbers.push(event.number);
            }
            if !is_rejected || !rejected_events.is_overdue(event.number, Instant::now()) {
                break;
            }
        }
        outcome
    }

    /// Drops a page of events whose event target is no longer configured.
    async fn discard_page(&self, backlog: &EventBacklog) -> Result<PageOutcome, MetadataError> {
        let EventPage { events, .. } = read_event_page(
            self.gateway.metadata(),
            self.group_id,
            self.event_target,
            EVENTS_PER_PAGE,
        )
        .await?;
        let delivered_below = events
            .last()
            .map_or(backlog.delivered_below, |last_event| last_event.number + 1);
        tracing::warn!(
            target = self.event_target,
            events = events.len(),
            "dropping events: their event target is not configured on this gateway, and no bucket has a rule for it"
        );
        self.trim_backlog(
            delivered_below,
            String::new(),
            events.iter().map(|event| event.number).collect(),
        )
        .await?;
        let is_page_full = events.len() == EVENTS_PER_PAGE as usize;
        let delivered_out_of_order = BTreeSet::new();
        Ok(PageOutcome {
            delivered_below,
            delivered_out_of_order,
            rejected_events: RejectedEvents::default(),
            has_failed: false,
            is_page_full,
        })
    }

    async fn trim_backlog(
        &self,
        delivered_below: u64,
        error_message: String,
        dropped_event_numbers: Vec<u64>,
    ) -> Result<(), MetadataError> {
        let command = IndexCommand::RemoveEvents {
            notification_target: self.event_target.to_owned(),
            below_event_number: delivered_below,
            error: error_message,
            dropped_event_numbers,
        };
        let command_id = CommandId {
            lease: LeaseId(0),
            sequence: 0,
        };
        let envelope = Envelope::internal(command_id, command);
        let result = self
            .gateway
            .metadata()
            .commit(self.group_id, envelope)
            .await?;
        result
            .map(drop)
            .map_err(|rejection| MetadataError::Rejected(rejection.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_backlog_has_one_primary_gateway() {
        let live_gateway_leases = [3, 9, 12].map(LeaseId);
        let mut primary_leases = BTreeSet::new();
        for group_number in 1..30 {
            let backlog_id = (MetaGroupId(group_number), "audit".to_owned());
            let ranks = live_gateway_leases
                .map(|lease| rendezvous_rank(&live_gateway_leases, lease, &backlog_id));
            assert_eq!(BTreeSet::from(ranks), BTreeSet::from([0, 1, 2]));
            primary_leases.extend(
                live_gateway_leases
                    .iter()
                    .zip(ranks)
                    .filter(|(_, rank)| *rank == 0)
                    .map(|(lease, _)| *lease),
            );
        }
        assert_eq!(
            primary_leases.len(),
            3,
            "every gateway is primary for some backlog"
        );
    }
}
