//! The stripes of a round, rebuilt side by side, as many at once as the pace allows.

use super::assignment::{Assignment, Wanted};
use super::help::Asked;
use super::pace::Pace;
use super::postponed::Failed;
use super::rebuild::{Done, Job, Tools};
use super::sources::Sources;
use super::{RoundError, Worker};
use crate::rate_limiter::RateLimiter;
use crate::stripe_table::row_of;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::index::ShardAway;
use tenfour_metadata_client::api::{ClusterAnswer, ClusterQuery, Envelope, IndexCommand};
use tenfour_placement::ClusterMap;
use tenfour_types::{CommandId, ConfigVersion, Epoch, LeaseId, MetaGroupId, Scaled, StripeId};
use tokio::task::JoinSet;

/// Shards that are said to be at home in one command.
const HOME_AT_ONCE: usize = 128;
/// Urgent stripes that are remembered as done; of more, the last walk finds that their shards are there.
const SEEN_MAX: usize = 1 << 20;
/// An operator's change of the pace is noticed within this, as long as there are stripes to look at.
const ASK_PACE_EVERY: Duration = Duration::from_secs(5);

/// The work of one round.
pub(super) struct Work<'a> {
    worker: &'a Worker,
    tools: Arc<Tools>,
    pace: Pace,
    jobs: JoinSet<Done>,
    /// The bytes of a shard of each stripe that is being rebuilt.
    bytes: usize,
    /// Of each index group: shards that are at home, and whose overrides are still there.
    home: BTreeMap<MetaGroupId, Vec<ShardAway>>,
    pub(super) failed: Failed,
    /// When the pace was asked for.
    paced: Option<Instant>,
    /// The newest map that was looked at for losses.
    looked_at: Epoch,
    /// More was lost since the round began: it ends early, and calls nothing whole.
    pub(super) is_overtaken: bool,
}

impl<'a> Work<'a> {
    pub(super) fn new(worker: &'a Worker, map: &Arc<ClusterMap>) -> Result<Self, RoundError> {
        let config = &worker.config;
        let sources = Sources {
            map: Arc::clone(map),
            targets: worker.targets.clone(),
            workshop: Arc::clone(&worker.workshop),
            stock: worker.workshop.enter()?,
            level: worker.metadata.level(),
        };
        let moving = RateLimiter::new(config.repair.moving_bytes_per_second);
        let tools = Tools { sources, moving, asked: Asked::default(), closed: Mutex::default() };
        Ok(Self {
            worker,
            tools: Arc::new(tools),
            pace: Pace::new(config.targets.len(), config.repair.bytes_per_second > 0),
            jobs: JoinSet::new(),
            bytes: 0,
            home: BTreeMap::new(),
            failed: Failed::default(),
            paced: None,
            looked_at: map.epoch,
            is_overtaken: false,
        })
    }

    pub(super) fn tools(&self) -> &Tools {
        &self.tools
    }

    /// A walk for each rank but the last, the most urgent first, and then one that leaves nothing out: a row's rank may have changed
    /// since it was counted.
    pub(super) async fn walk_all(
        &mut self,
        assignment: &Assignment<'_>,
        ranks: &BTreeSet<usize>,
    ) -> Result<(), RoundError> {
        let mut seen = HashSet::new();
        for rank in ranks.iter().take(ranks.len().saturating_sub(1)) {
            self.walk(assignment, Some(*rank), &mut seen).await?;
        }
        self.walk(assignment, None, &mut seen).await
    }

    async fn walk(
        &mut self,
        assignment: &Assignment<'_>,
        rank: Option<usize>,
        seen: &mut HashSet<StripeId>,
    ) -> Result<(), RoundError> {
        let mut rows = assignment.rows(&self.worker.metadata);
        while !self.look_for_losses(assignment)
            && let Some(page) = rows.next().await?
        {
            self.follow_pace().await;
            for row in page {
                let wanted = assignment.wanted(&row);
                let is_due = rank.is_none_or(|rank| assignment.rank(&row) == rank) && !seen.contains(&row.id);
                if wanted.is_empty() || !is_due {
                    continue;
                }
                if rank.is_some() && seen.len() < SEEN_MAX {
                    seen.insert(row.id);
                }
                let rank = rank.unwrap_or_else(|| assignment.rank(&row));
                self.begin(Job { row, wanted }, rank).await?;
            }
        }
        self.settle().await
    }

    /// Whether the newest map has lost shards for this node that the round does not know of: they do not wait for its end, which may be hours away.
    fn look_for_losses(&mut self, assignment: &Assignment<'_>) -> bool {
        let map = self.worker.metadata.map();
        if map.epoch > self.looked_at {
            self.looked_at = map.epoch;
            self.is_overtaken |= assignment.lacks_losses_of(&map);
        }
        self.is_overtaken
    }

    /// Asks now and then how fast shards may move that are not lost.
    async fn follow_pace(&mut self) {
        if self.paced.is_some_and(|at| at.elapsed() < ASK_PACE_EVERY.scaled()) {
            return;
        }
        self.paced = Some(Instant::now());
        if let Ok(ClusterAnswer::Rebalancing(told)) =
            self.worker.metadata.cluster_query(ClusterQuery::Rebalancing).await
        {
            let configured = self.worker.config.repair.moving_bytes_per_second;
            self.tools.moving.set(told.pace.bytes_per_second.unwrap_or(configured));
        }
    }

    /// Rebuilds damaged copies where they are.
    pub(super) async fn mend(&mut self, damaged: Vec<Job>) -> Result<(), RoundError> {
        for job in damaged {
            self.begin(job, 0).await?;
        }
        self.settle().await
    }

    /// Waits for all jobs.
    async fn settle(&mut self) -> Result<(), RoundError> {
        while let Some(done) = self.jobs.join_next().await {
            self.finish(done.ok()).await?;
        }
        self.bring_home(1).await
    }

    /// Begins with a stripe when there is room for one of its rank.
    async fn begin(&mut self, job: Job, rank: usize) -> Result<(), RoundError> {
        let bytes = job.row.shard_bytes();
        while !self.pace.has_room(rank, self.jobs.len(), self.bytes + bytes) {
            let done = self.jobs.join_next().await.and_then(Result::ok);
            self.finish(done).await?;
        }
        self.bytes += bytes;
        let tools = Arc::clone(&self.tools);
        self.jobs.spawn(async move { job.run(&tools).await });
        Ok(())
    }

    async fn finish(&mut self, done: Option<Done>) -> Result<(), RoundError> {
        // A job that panicked leaves its slots unknown: none of the round's is called whole.
        let Some(Done { row, there, failed, took }) = done else { return Err(RoundError::Job) };
        self.bytes = self.bytes.saturating_sub(row.shard_bytes());
        if let Some((how, time)) = took {
            self.pace.took(how, row.shard_bytes(), time, Instant::now());
        }
        if !failed.is_empty() && row_of(&self.worker.metadata, row.id).await?.is_none() {
            // Its object went meanwhile, and its shards with it.
            return Ok(());
        }
        for Wanted { index, .. } in &failed {
            self.failed.add(&row, *index);
        }
        let away = |wanted: Wanted| {
            wanted.away.map(|target| ShardAway { stripe: row.id, index: wanted.index, target })
        };
        self.home.entry(row.id.meta_group).or_default().extend(there.into_iter().filter_map(away));
        self.bring_home(HOME_AT_ONCE).await
    }

    /// Clears the overrides of shards that are at home, where there are so many of a group.
    async fn bring_home(&mut self, at_least: usize) -> Result<(), RoundError> {
        for (&group, shards) in &mut self.home {
            if shards.len() < at_least {
                continue;
            }
            let command = IndexCommand::BringHome {
                epoch: self.tools.sources.map.epoch,
                shards: std::mem::take(shards),
            };
            let id = CommandId { lease: LeaseId(0), sequence: 0 };
            let envelope = Envelope { id, config: ConfigVersion(u64::MAX), command };
            if let Err(refusal) = self.worker.metadata.commit(group, envelope).await? {
                tracing::warn!(%group, %refusal, "overrides stay for now");
            }
        }
        Ok(())
    }

    pub(super) async fn close(&mut self) {
        self.jobs.shutdown().await;
    }
}
