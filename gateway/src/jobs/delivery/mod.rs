//! Delivers events out of the outboxes of the index groups: each at least once, and those of a key in order.
//!
//! An outbox has a *backlog* for each target, so one that is away holds back its own events alone. The gateways that live deal the backlogs out among
//! them. Two can work on one for a while, when a gateway is slow or comes back: then events come twice, and still in order from each.
//!
//! Nothing is asked as long as no bucket has a notification configuration, but for a look every minute.

mod backlog;
mod record;
mod refusals;

use crate::gateway::Gateway;
use backlog::{Pace, Turn};
use futures::future::join_all;
use refusals::Refusals;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_metadata_client::api::index::{Backlog, Event, EventPage};
use tenfour_metadata_client::api::{
    ClusterAnswer, ClusterQuery, Envelope, IndexAnswer, IndexCommand, IndexQuery,
};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_ops::counters::Counters;
use tenfour_ops::notification::{DOCUMENT, Rule, Rules, parse_arn};
use tenfour_outbound::events::{EventTargets, SendError};
use tenfour_types::{CommandId, ConfigVersion, LeaseId, MetaGroupId, Scaled as _};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

/// The pause between two looks at the outboxes, while buckets have notification configurations.
const LOOK: Duration = Duration::from_millis(300);
/// And while none has.
const IDLE_LOOK: Duration = Duration::from_secs(60);
/// Changes of buckets are noticed within this, and only looked up in what is cached.
const CONFIG_LOOK: Duration = Duration::from_secs(1);
/// Who lives is asked so often, while something waits.
const LIVING_FOR: Duration = Duration::from_secs(10);
/// A gateway that was silent for so long is not counted on.
const SILENT_AFTER: Duration = Duration::from_secs(45);
/// Events that are read at once.
const PAGE: u32 = 500;
/// Messages that a target gets at once out of one backlog, of different keys.
const LANES: usize = 16;

/// Delivers events for as long as it is held.
pub struct EventDelivery(JoinHandle<()>);

impl Drop for EventDelivery {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Gateway {
    /// Delivers events from now on, together with the other gateways of the cluster.
    pub fn deliver_events(&self) -> EventDelivery {
        let delivery = Delivery {
            gateway: self.clone(),
            paces: HashMap::new(),
            jobs: JoinSet::new(),
            living: (None, Vec::new()),
        };
        EventDelivery(tokio::spawn(delivery.run()))
    }
}

/// A backlog: that of a target in a group.
type Name = (MetaGroupId, String);

struct Delivery {
    gateway: Gateway,
    /// Of the backlogs in which something waits.
    paces: HashMap<Name, Pace>,
    /// Pages that are being delivered, one of a backlog at most.
    jobs: JoinSet<(Name, Delivered)>,
    /// The leases of the gateways that live, and when they were asked for.
    living: (Option<Instant>, Vec<LeaseId>),
}

/// What came of a page.
struct Delivered {
    /// All events below this number are delivered.
    below: u64,
    /// Those of later ones that are, too.
    beyond: BTreeSet<u64>,
    /// What is known of those that the target refuses.
    refusals: Refusals,
    /// Why one was not.
    failed: bool,
    /// Whether there was a full page.
    is_full: bool,
}

impl Delivery {
    async fn run(mut self) {
        loop {
            let next = Instant::now() + if self.is_wanted() { LOOK } else { IDLE_LOOK }.scaled();
            if let Err(error) = self.look().await {
                tracing::debug!(%error, "the outboxes were not read");
            }
            while Instant::now() < next {
                tokio::select! {
                    Some(done) = self.jobs.join_next() => {
                        // There may be more of a full page.
                        if self.note(done.ok()) { break }
                    }
                    () = sleep(CONFIG_LOOK.scaled().min(next - Instant::now())) => {
                        if self.is_wanted() && next - Instant::now() > LOOK.scaled() { break }
                    }
                }
            }
        }
    }

    /// Whether there can be events.
    fn is_wanted(&self) -> bool {
        let config = self.gateway.metadata().config();
        !self.paces.is_empty() || !config.buckets_with(DOCUMENT).is_empty()
    }

    /// Notes what came of a page; says whether there may be another at once.
    fn note(&mut self, done: Option<(Name, Delivered)>) -> bool {
        let Some((name, delivered)) = done else {
            // It panicked, and nobody knows of which backlog it was.
            self.paces.clear();
            return false;
        };
        let goes_on = delivered.is_full && !delivered.failed;
        if let Some(pace) = self.paces.get_mut(&name) {
            pace.worked(delivered.below, delivered.failed, Instant::now());
            (pace.beyond, pace.refusals) = (delivered.beyond, delivered.refusals);
        }
        goes_on
    }

    async fn look(&mut self) -> Result<(), MetadataError> {
        let metadata = self.gateway.metadata().clone();
        let looks = metadata.index_groups().into_iter().map(async |group| {
            let page = page(&metadata, group, "", 0).await?;
            Ok::<_, MetadataError>((group, page.backlogs))
        });
        let (mut waiting, mut failed) = (BTreeMap::new(), None);
        for looked in join_all(looks).await {
            match looked {
                Ok((group, backlogs)) => {
                    let full = backlogs.into_iter().filter(|(_, backlog)| backlog.waiting > 0);
                    waiting.extend(full.map(|(target, backlog)| ((group, target), backlog)));
                }
                Err(error) => failed = Some(error),
            }
        }
        if failed.is_none() {
            self.paces.retain(|name, pace| pace.is_running || waiting.contains_key(name));
        }
        if !waiting.is_empty() {
            self.learn_who_lives().await?;
        }
        for (name, backlog) in waiting {
            self.work_on(name, backlog);
        }
        failed.map_or(Ok(()), Err)
    }

    async fn learn_who_lives(&mut self) -> Result<(), MetadataError> {
        let now = Instant::now();
        if self.living.0.is_some_and(|asked| now - asked < LIVING_FOR.scaled()) {
            return Ok(());
        }
        if let ClusterAnswer::Status(status) =
            self.gateway.metadata().cluster_query(ClusterQuery::Status).await?
        {
            let is_heard = |lease: &LeaseId| {
                let silent = status.holders_silent_ms.get(lease).copied();
                silent.is_none_or(|silent| Duration::from_millis(silent) < SILENT_AFTER.scaled())
            };
            let living = status.gateways().map(|(lease, _)| lease).filter(is_heard).collect();
            self.living = (Some(now), living);
        }
        Ok(())
    }

    /// Begins to deliver a page of a backlog, if it is this gateway's turn.
    fn work_on(&mut self, name: Name, backlog: Backlog) {
        let now = Instant::now();
        let pace = self.paces.entry(name.clone()).or_insert_with(|| Pace::new(&backlog, now));
        pace.saw(&backlog, now);
        let rank = rank(&self.living.1, self.gateway.lease().id(), &name);
        let is_known = self.gateway.shared.events.has(&name.1);
        let turn = pace.turn(rank, is_known, now);
        let is_abandoned = turn == Turn::Abandoned && !is_named(&self.gateway, &name.1);
        if turn != Turn::Deliver && !is_abandoned {
            return;
        }
        pace.is_running = true;
        let (gateway, beyond) = (self.gateway.clone(), std::mem::take(&mut pace.beyond));
        let refusals = std::mem::take(&mut pace.refusals);
        self.jobs.spawn(async move {
            let worker = Worker { gateway: &gateway, group: name.0, target: &name.1 };
            let delivered = if is_abandoned {
                worker.abandon(&backlog).await
            } else {
                worker.deliver(&backlog, beyond, refusals).await
            };
            let delivered = delivered.unwrap_or_else(|error| {
                tracing::debug!(%error, target = name.1, "events were not read, or not forgotten");
                Delivered {
                    below: backlog.delivered_below,
                    beyond: BTreeSet::new(),
                    refusals: Refusals::default(),
                    failed: true,
                    is_full: false,
                }
            });
            (name, delivered)
        });
    }
}

/// Which of the living gateways this is for a backlog; the first one delivers it.
fn rank(living: &[LeaseId], mine: LeaseId, (group, target): &Name) -> u32 {
    let weight = |lease: LeaseId| xxh3_64(format!("{} {} {target}", lease.0, group.0).as_bytes());
    let before = living.iter().filter(|lease| **lease != mine && weight(**lease) < weight(mine));
    u32::try_from(before.count()).unwrap_or(u32::MAX)
}

/// Whether any bucket has a rule for a target.
fn is_named(gateway: &Gateway, target: &str) -> bool {
    let config = gateway.metadata().config();
    let is_it = |rule: &Rule| parse_arn(&rule.arn).is_some_and(|(name, _)| name == target);
    let buckets = config.buckets_with(DOCUMENT);
    let mut rules = buckets.keys().filter_map(|bucket| Rules::of(config.settings.get(bucket)?));
    rules.any(|rules| rules.0.iter().any(is_it))
}

async fn page(
    metadata: &Metadata,
    group: MetaGroupId,
    target: &str,
    most: u32,
) -> Result<EventPage, MetadataError> {
    let query = IndexQuery::Events { target: target.to_owned(), most };
    match metadata.query(group, query).await?.answer {
        IndexAnswer::Events(page) => Ok(page),
        _ => Err(MetadataError::Refused("its answer is not that to a question for events".to_owned())),
    }
}

/// Works on one page of a backlog.
struct Worker<'a> {
    gateway: &'a Gateway,
    group: MetaGroupId,
    target: &'a str,
}

/// What came of the events of one lane.
#[derive(Default)]
struct Sent {
    taken: Vec<u64>,
    /// The target does not want these.
    refused: Vec<u64>,
    /// Why these were not taken: what is refused, and the last one.
    failed: Vec<(u64, SendError)>,
}

impl Worker<'_> {
    async fn deliver(
        &self,
        backlog: &Backlog,
        mut beyond: BTreeSet<u64>,
        mut refusals: Refusals,
    ) -> Result<Delivered, MetadataError> {
        let EventPage { events, .. } = page(self.gateway.metadata(), self.group, self.target, PAGE).await?;
        let mut lanes: Vec<Vec<&Event>> = vec![Vec::new(); LANES];
        for event in events.iter().filter(|event| !beyond.contains(&event.number)) {
            let at = xxh3_64(event.key.as_str().as_bytes()) as usize % LANES;
            lanes.get_mut(at).into_iter().for_each(|lane| lane.push(event));
        }
        let sent = join_all(lanes.into_iter().map(|lane| self.send(lane, &refusals))).await;
        let has_taken = sent.iter().any(|lane| !lane.taken.is_empty());
        let refused: Vec<u64> = sent.iter().flat_map(|lane| &lane.refused).copied().collect();
        let given_up = refusals.note(&refused, has_taken, Instant::now());
        let mut failed = BTreeMap::new();
        for lane in sent {
            beyond.extend(lane.taken);
            failed.extend(lane.failed);
        }
        for number in given_up {
            if let Some(error) = failed.remove(&number) {
                tracing::warn!(target = self.target, %error, "an event is dropped: its target refuses it, and takes others");
            }
            beyond.insert(number);
        }
        let undelivered = failed.into_iter().next();
        let end = events.last().map_or(backlog.delivered_below, |last| last.number + 1);
        let below = undelivered.as_ref().map_or(end, |(number, _)| *number);
        let why = undelivered.as_ref().map(|(_, error)| error.to_string()).unwrap_or_default();
        if below > backlog.delivered_below || why != backlog.error {
            self.forget(below, why, refusals.dropped_below(below)).await?;
            refusals.forget(below);
        }
        let is_full = events.len() == PAGE as usize;
        let beyond = beyond.split_off(&below);
        Ok(Delivered { below, beyond, refusals, failed: undelivered.is_some(), is_full })
    }

    /// Sends events one after the other, until one fails.
    async fn send(&self, events: Vec<&Event>, refusals: &Refusals) -> Sent {
        let (targets, counters): (&EventTargets, &Arc<Counters>) =
            (&self.gateway.shared.events, &self.gateway.shared.counters);
        let mut sent = Sent::default();
        for event in events {
            let key = format!("{}/{}", event.notice.bucket, event.key.as_str());
            let message = record::message(event, targets.region());
            let Err(error) = targets.send(self.target, &key, message).await else {
                counters.events_delivered.fetch_add(1, Ordering::Relaxed);
                sent.taken.push(event.number);
                continue;
            };
            counters.events_failed.fetch_add(1, Ordering::Relaxed);
            let is_refused = error.is_refusal();
            sent.failed.push((event.number, error));
            if is_refused {
                sent.refused.push(event.number);
            }
            if !is_refused || !refusals.is_old(event.number, Instant::now()) {
                break;
            }
        }
        sent
    }

    /// Drops events for a target that is gone.
    async fn abandon(&self, backlog: &Backlog) -> Result<Delivered, MetadataError> {
        let EventPage { events, .. } = page(self.gateway.metadata(), self.group, self.target, PAGE).await?;
        let below = events.last().map_or(backlog.delivered_below, |last| last.number + 1);
        tracing::warn!(
            target = self.target,
            events = events.len(),
            "events are dropped: neither this gateway nor any bucket knows their target any more"
        );
        self.forget(below, String::new(), events.iter().map(|event| event.number).collect()).await?;
        let (is_full, beyond) = (events.len() == PAGE as usize, BTreeSet::new());
        Ok(Delivered { below, beyond, refusals: Refusals::default(), failed: false, is_full })
    }

    async fn forget(&self, below: u64, error: String, dropped: Vec<u64>) -> Result<(), MetadataError> {
        let command = IndexCommand::ForgetEvents { target: self.target.to_owned(), below, error, dropped };
        let id = CommandId { lease: LeaseId(0), sequence: 0 };
        let envelope = Envelope { id, config: ConfigVersion(u64::MAX), command };
        let done = self.gateway.metadata().commit(self.group, envelope).await?;
        done.map(drop).map_err(|refusal| MetadataError::Refused(refusal.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_backlog_has_one_gateway_that_is_the_first_for_it() {
        let living = [3, 9, 12].map(LeaseId);
        let mut firsts = BTreeSet::new();
        for group in 1..30 {
            let name = (MetaGroupId(group), "audit".to_owned());
            let ranks = living.map(|lease| rank(&living, lease, &name));
            assert_eq!(BTreeSet::from(ranks), BTreeSet::from([0, 1, 2]));
            firsts.extend(living.iter().zip(ranks).filter(|(_, rank)| *rank == 0).map(|(lease, _)| *lease));
        }
        assert_eq!(firsts.len(), 3, "all have some");
    }
}
