//! Runs the stripe repairs of a round, within the concurrency limit. A round is one repair pass
//! over this node's shards.
//!
//! Stripes are repaired in order of their *urgency rank*. The lower the rank, the fewer further
//! node losses the stripe can survive. If space is short, that order holds within each batch of
//! slots (see [`backlog`]).
//!
//! Once a shard is back on its home disk, its override is cleared.

mod backlog;

pub(super) use backlog::Backlog;

use super::assignment::{RepairAssignment, ShardToRepair};
use super::concurrency::ConcurrencyLimit;
use super::help::HelperLoads;
use super::postponed::FailedShards;
use super::rebuild::{RepairContext, RepairJob, RepairJobResult};
use super::sources::ShardSources;
use super::{RepairWorker, RoundError};
use crate::stripe_table::fetch_stripe_row;
use backlog::SlotKey;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::index::DisplacedShard;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{Envelope, IndexCommand};
use tenfour_metadata_client::jobs::RateLimiter;
use tenfour_placement::ClusterMap;
use tenfour_types::{CommandId, Epoch, LeaseId, MetaGroupId, Scaled, StripeId};
use tokio::task::JoinSet;

/// Number of overrides that are cleared in one metadata command.
const CLEAR_OVERRIDES_BATCH_SIZE: usize = 128;
/// A round scans the stripe table once per urgency rank, and remembers which stripes it has
/// handled. This is the maximum number that it remembers. Any further stripes are checked again by
/// the round's final scan.
const HANDLED_STRIPES_MAX: usize = 1 << 20;
/// Interval at which a scan checks whether an operator has changed the rebalance rate.
const RATE_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct RoundScheduler<'a> {
    worker: &'a RepairWorker,
    context: Arc<RepairContext>,
    concurrency_limit: ConcurrencyLimit,
    running_jobs: JoinSet<RepairJobResult>,
    /// Sum of the shard sizes of the stripes being repaired.
    bytes_in_flight: usize,
    /// Overrides that are obsolete because their shards are back on their home disks, by metadata
    /// group.
    overrides_to_clear: BTreeMap<MetaGroupId, Vec<DisplacedShard>>,
    pub(super) failed_shards: FailedShards,
    rate_refreshed_at: Option<Instant>,
    /// Epoch of the newest map that was checked for new losses.
    last_checked_epoch: Epoch,
    /// Set if more shards were lost during the round. The round then ends early, without telling
    /// the metadata service that any placement group slot is repaired.
    pub(super) must_restart: bool,
}

impl<'a> RoundScheduler<'a> {
    pub(super) fn new(worker: &'a RepairWorker, map: &Arc<ClusterMap>) -> Result<Self, RoundError> {
        let config = &worker.config;
        let sources = ShardSources {
            map: Arc::clone(map),
            local_disks: worker.disks.clone(),
            resources: Arc::clone(&worker.resources),
            pool: worker.resources.get_or_create_pool()?,
            feature_level: worker.metadata.level(),
        };
        let rebalance_limiter = RateLimiter::new(config.repair.rebalance_bytes_per_second);
        let context = RepairContext {
            sources,
            rebalance_limiter,
            helper_loads: HelperLoads::default(),
            rejecting_disks: Mutex::default(),
        };
        Ok(Self {
            worker,
            context: Arc::new(context),
            concurrency_limit: ConcurrencyLimit::new(
                config.disks.len(),
                config.repair.bytes_per_second > 0,
            ),
            running_jobs: JoinSet::new(),
            bytes_in_flight: 0,
            overrides_to_clear: BTreeMap::new(),
            failed_shards: FailedShards::default(),
            rate_refreshed_at: None,
            last_checked_epoch: map.epoch,
            must_restart: false,
        })
    }

    pub(super) fn context(&self) -> &RepairContext {
        &self.context
    }

    pub(super) async fn repair_backlog(
        &mut self,
        assignment: &RepairAssignment<'_>,
        mut backlog: Backlog,
    ) -> Result<(), RoundError> {
        let disks = &self.worker.disks;
        let free_bytes_of = |disk_id| {
            let status = disks.get(&disk_id).map(|store| store.status());
            status.map_or(0, |status| {
                status.capacity_bytes.saturating_sub(status.used_bytes)
            })
        };
        // Slots are skipped rather than selected, because the backlog lacks those whose first shard
        // to repair was committed after it was measured.
        let mut skipped_slots: HashSet<SlotKey> = backlog.waiting_slots().collect();
        loop {
            let batch = backlog.take_batch(free_bytes_of);
            for slot in &batch {
                skipped_slots.remove(slot);
            }
            self.repair_in_urgency_order(assignment, backlog.urgency_ranks(), &skipped_slots)
                .await?;
            if self.must_restart || backlog.waiting_slots().next().is_none() {
                return Ok(());
            }
            skipped_slots.extend(batch);
        }
    }

    /// Repairs stripes in order of urgency, by scanning the stripe table once per urgency rank. The
    /// last scan repairs all remaining stripes, whatever their rank, since a stripe's rank may have
    /// changed meanwhile.
    async fn repair_in_urgency_order(
        &mut self,
        assignment: &RepairAssignment<'_>,
        urgency_ranks: &BTreeSet<usize>,
        skipped_slots: &HashSet<SlotKey>,
    ) -> Result<(), RoundError> {
        let mut handled_stripe_ids = HashSet::new();
        for rank in urgency_ranks
            .iter()
            .take(urgency_ranks.len().saturating_sub(1))
        {
            self.scan_and_repair(
                assignment,
                skipped_slots,
                Some(*rank),
                &mut handled_stripe_ids,
            )
            .await?;
        }
        self.scan_and_repair(assignment, skipped_slots, None, &mut handled_stripe_ids)
            .await
    }

    async fn scan_and_repair(
        &mut self,
        assignment: &RepairAssignment<'_>,
        skipped_slots: &HashSet<SlotKey>,
        only_rank: Option<usize>,
        handled_stripe_ids: &mut HashSet<StripeId>,
    ) -> Result<(), RoundError> {
        let mut row_scan = assignment.start_row_scan(&self.worker.metadata);
        while !self.check_for_new_losses(assignment)
            && let Some(page) = row_scan.next_page().await?
        {
            self.refresh_rebalance_rate().await;
            for row in page {
                let mut shards_to_repair = assignment.shards_to_repair(&row);
                shards_to_repair.retain(|shard| !skipped_slots.contains(&(row.group, shard.index)));
                let is_selected = only_rank
                    .is_none_or(|rank| assignment.urgency_rank(&row) == rank)
                    && !handled_stripe_ids.contains(&row.id);
                if shards_to_repair.is_empty() || !is_selected {
                    continue;
                }
                if only_rank.is_some() && handled_stripe_ids.len() < HANDLED_STRIPES_MAX {
                    handled_stripe_ids.insert(row.id);
                }
                let urgency_rank = only_rank.unwrap_or_else(|| assignment.urgency_rank(&row));
                self.start_job(
                    RepairJob {
                        row,
                        shards_to_repair,
                    },
                    urgency_rank,
                )
                .await?;
            }
        }
        self.finish_all_jobs().await
    }

    /// Sets `must_restart` if the newest cluster map requires this node to rebuild lost shards that
    /// this round does not cover. Returns `must_restart`.
    ///
    /// Without a restart, those shards would have to wait until the round ends, which may take
    /// hours.
    fn check_for_new_losses(&mut self, assignment: &RepairAssignment<'_>) -> bool {
        let map = self.worker.metadata.map();
        if map.epoch > self.last_checked_epoch {
            self.last_checked_epoch = map.epoch;
            self.must_restart |= assignment.has_new_losses(&map);
        }
        self.must_restart
    }

    /// Fetches the cluster-wide rebalance rate limit, at most once per `RATE_REFRESH_INTERVAL`.
    /// Uses the node's configured rate if no operator has set one.
    async fn refresh_rebalance_rate(&mut self) {
        if self
            .rate_refreshed_at
            .is_some_and(|refreshed_at| refreshed_at.elapsed() < RATE_REFRESH_INTERVAL.scaled())
        {
            return;
        }
        self.rate_refreshed_at = Some(Instant::now());
        if let Ok(rebalancing) = self
            .worker
            .metadata
            .cluster_query(queries::Rebalancing)
            .await
        {
            let configured_rate = self.worker.config.repair.rebalance_bytes_per_second;
            self.context.rebalance_limiter.set_rate(
                rebalancing
                    .limits
                    .max_bytes_per_second
                    .unwrap_or(configured_rate),
            );
        }
    }

    /// Rebuilds damaged shards on the disks that hold them, at the highest urgency.
    pub(super) async fn repair_damaged_copies(
        &mut self,
        jobs: Vec<RepairJob>,
    ) -> Result<(), RoundError> {
        for job in jobs {
            self.start_job(job, 0).await?;
        }
        self.finish_all_jobs().await
    }

    /// Waits for all jobs, and clears the remaining overrides of repaired shards.
    async fn finish_all_jobs(&mut self) -> Result<(), RoundError> {
        while let Some(job_result) = self.running_jobs.join_next().await {
            self.record_job_result(job_result.ok()).await?;
        }
        self.clear_overrides(1).await
    }

    /// Waits until the concurrency limit for `urgency_rank` permits another job, and then starts
    /// `job`.
    async fn start_job(&mut self, job: RepairJob, urgency_rank: usize) -> Result<(), RoundError> {
        let shard_bytes = job.row.shard_bytes();
        while !self.concurrency_limit.can_start(
            urgency_rank,
            self.running_jobs.len(),
            self.bytes_in_flight + shard_bytes,
        ) {
            let job_result = self.running_jobs.join_next().await.and_then(Result::ok);
            self.record_job_result(job_result).await?;
        }
        self.bytes_in_flight += shard_bytes;
        let context = Arc::clone(&self.context);
        self.running_jobs
            .spawn(async move { job.run(&context).await });
        Ok(())
    }

    async fn record_job_result(
        &mut self,
        job_result: Option<RepairJobResult>,
    ) -> Result<(), RoundError> {
        // `None` means that the job panicked, so it is unknown which shards it left unrepaired.
        // Fail the round, so that no placement group slot is reported as repaired.
        let Some(RepairJobResult {
            row,
            repaired_shards,
            failed_shards,
            latency_sample,
        }) = job_result
        else {
            self.worker
                .resources
                .job
                .record_panic(Box::new("the repair of a stripe panicked"));
            return Err(RoundError::StripeRepairPanicked);
        };
        self.bytes_in_flight = self.bytes_in_flight.saturating_sub(row.shard_bytes());
        if let Some((method, latency)) = latency_sample {
            self.concurrency_limit.record_latency(
                method,
                row.shard_bytes(),
                latency,
                Instant::now(),
            );
        }
        if !failed_shards.is_empty()
            && fetch_stripe_row(&self.worker.metadata, row.id)
                .await?
                .is_none()
        {
            // The object was deleted meanwhile, along with its shards.
            return Ok(());
        }
        for ShardToRepair { index, .. } in &failed_shards {
            self.failed_shards.add(&row, *index);
        }
        let to_stale_override = |shard: ShardToRepair| {
            shard.override_disk.map(|override_disk_id| DisplacedShard {
                stripe: row.id,
                shard_index: shard.index,
                disk: override_disk_id,
            })
        };
        self.overrides_to_clear
            .entry(row.id.meta_group)
            .or_default()
            .extend(repaired_shards.into_iter().filter_map(to_stale_override));
        self.clear_overrides(CLEAR_OVERRIDES_BATCH_SIZE).await
    }

    /// Clears the overrides of repaired shards, in each metadata group that has at least
    /// `min_batch_size` of them to clear.
    async fn clear_overrides(&mut self, min_batch_size: usize) -> Result<(), RoundError> {
        for (&meta_group_id, stale_overrides) in &mut self.overrides_to_clear {
            if stale_overrides.len() < min_batch_size {
                continue;
            }
            let command = IndexCommand::ClearOverrides {
                epoch: self.context.sources.map.epoch,
                shards: std::mem::take(stale_overrides),
            };
            let command_id = CommandId {
                lease: LeaseId(0),
                sequence: 0,
            };
            let envelope = Envelope::internal(command_id, command);
            if let Err(error) = self.worker.metadata.commit(meta_group_id, envelope).await? {
                tracing::warn!(group = %meta_group_id, %error, "failed to record that repaired shards are back on their assigned disks; will retry");
            }
        }
        Ok(())
    }

    pub(super) async fn abort_jobs(&mut self) {
        self.running_jobs.shutdown().await;
    }
}
