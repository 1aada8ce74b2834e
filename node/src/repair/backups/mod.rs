//! Repairs and moves the shards of metadata backups.
//!
//! A backup's stripes have no rows, so the disks' listings are the only record of where its shards
//! are. One node therefore does this work for the whole cluster: the first that is up. A *pass*
//! lists the backups' shards on all disks, records in group 0 what they can restore ([`audit`]), and
//! then stores further copies ([`plan`]).
//!
//! A pass deletes no intact copy, so it may be interrupted, and two nodes may run one at the same
//! time. A node that finds [`damage`] on its own disks therefore runs one at once. Surplus copies are
//! deleted when their backup expires.

mod audit;
mod damage;
mod plan;
mod transfer;

use crate::OpenDisks;
use crate::config::NodeConfig;
use audit::Inventory;
use damage::LocalDamage;
use plan::Planner;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_metadata_client::api::backup::BackupAudit;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::{BackupSeries, ClusterCommand, queries};
use tenfour_metadata_client::backup::Backup;
use tenfour_metadata_client::jobs::Job;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::level::DURABLE_BACKUPS_LEVEL;
use tenfour_types::record::RECORD_BYTES_MAX;
use tenfour_types::{DiskId, MetaGroupId, NodeId, Scaled};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use transfer::{ChunkError, ShardTransfers};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Bounds of the time between two passes while nothing else changes. Such passes find shards that
/// a disk has lost unnoticed.
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(15);
const IDLE_INTERVAL_MAX: Duration = Duration::from_mins(10);
/// Within those bounds, the interval is this multiple of the time that the listing took.
const IDLE_INTERVAL_PER_LISTING: u32 = 50;
/// Likewise if a disk in service could not be listed, since health warns until it is.
const RETRY_INTERVAL_PER_LISTING: u32 = 5;

#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error("failed to check the metadata backups: {0}")]
    Metadata(#[from] MetadataError),
    #[error("failed to allocate registered memory for the repair of metadata backups: {0}")]
    Memory(#[from] tenfour_rdma::OpenError),
    #[error("failed to read the catalogue of metadata backup {0}: {1}")]
    Catalogue(u64, ChunkError),
}

pub(super) async fn repair_forever(
    config: NodeConfig,
    open_disks: watch::Receiver<OpenDisks>,
    metadata: Metadata,
    job: Job,
) {
    let mut worker = None;
    loop {
        let map = metadata.map();
        let damage = LocalDamage::collect(&open_disks.borrow(), &map);
        let result = if metadata.level() < DURABLE_BACKUPS_LEVEL {
            damage.settle(&Inventory::default()).await;
            Ok(())
        } else if responsible_node(&map) == Some(config.node) || !damage.is_empty() {
            run_pass_if_due(&mut worker, damage, &config, &metadata, &job).await
        } else {
            worker = None;
            Ok(())
        };
        job.record_pass(MetaGroupId(0), result);
        let newer_map = metadata.wait_for_map_after(map.epoch);
        let _ = timeout(POLL_INTERVAL.scaled(), newer_map).await;
    }
}

fn responsible_node(map: &ClusterMap) -> Option<NodeId> {
    let mut nodes = map.nodes.iter();
    let (node_id, _) = nodes.find(|(_, node)| node.state == NodeState::Up)?;
    Some(*node_id)
}

/// Creates the worker only once there is a backup, since it holds memory and connections.
async fn run_pass_if_due(
    worker: &mut Option<BackupWorker>,
    damage: LocalDamage,
    config: &NodeConfig,
    metadata: &Metadata,
    job: &Job,
) -> Result<(), PassError> {
    let series = metadata.cluster_query(queries::BackupSeries).await?;
    if series.backups.last_started_number == 0 {
        damage.settle(&Inventory::default()).await;
        return Ok(());
    }
    let worker = match worker {
        Some(worker) => worker,
        None => worker.insert(BackupWorker {
            transfers: ShardTransfers::open(config, job.clone())?,
            catalogues: BTreeMap::new(),
            last_idle_pass: None,
        }),
    };
    let is_due = match &worker.last_idle_pass {
        None => true,
        Some((inputs, _)) if *inputs != PassInputs::new(&series, &metadata.map()) => {
            // A node that could not be reached may be back.
            worker.transfers.close_readers().await;
            true
        }
        Some((_, due_at)) => !damage.is_empty() || Instant::now() >= *due_at,
    };
    if is_due {
        worker.run_pass(metadata, series, damage).await?;
    }
    Ok(())
}

/// What a pass depends on, apart from the contents of the disks.
#[derive(PartialEq, Eq)]
struct PassInputs {
    last_started_number: u64,
    retained_numbers: Vec<u64>,
    /// For each disk: whether it is usable, whether it stays, and whether it is lost.
    disk_states: BTreeMap<DiskId, [bool; 3]>,
    disks_with_slots: BTreeSet<DiskId>,
    /// Differs from this node's last result if another node has run a pass.
    audit: BackupAudit,
}

impl PassInputs {
    fn new(series: &BackupSeries, map: &ClusterMap) -> Self {
        let state_of = |&disk: &DiskId| {
            let is_staying = plan::is_staying(map, disk);
            (disk, [map.is_usable(disk), is_staying, map.is_lost(disk)])
        };
        let retained = series.backups.retained.iter();
        Self {
            last_started_number: series.backups.last_started_number,
            retained_numbers: retained.map(|backup| backup.number).collect(),
            disk_states: map.disks.keys().map(state_of).collect(),
            disks_with_slots: audit::disks_with_slots(map),
            audit: series.audit.clone(),
        }
    }
}

struct BackupWorker {
    transfers: ShardTransfers,
    /// The catalogues of retained backups, by backup number.
    catalogues: BTreeMap<u64, Backup>,
    /// The inputs of the last pass if it stored nothing, and when to repeat it.
    last_idle_pass: Option<(PassInputs, Instant)>,
}

impl BackupWorker {
    /// `series`, `damage` and the map are read before the disks are listed, so the listing has every
    /// shard of a retained backup and of a disk without slots, and none of the damaged ones.
    async fn run_pass(
        &mut self,
        metadata: &Metadata,
        mut series: BackupSeries,
        damage: LocalDamage,
    ) -> Result<(), PassError> {
        let status = metadata.cluster_query(queries::Status).await?;
        let map = &*status.map;
        let started_at = Instant::now();
        let inventory = self.transfers.list_shards(map, &series).await;
        let listing_time = started_at.elapsed();
        let interval = (listing_time * IDLE_INTERVAL_PER_LISTING)
            .clamp(IDLE_INTERVAL_MIN.scaled(), IDLE_INTERVAL_MAX.scaled());
        self.load_catalogues(map, &series, &inventory).await?;
        let audit = inventory.audit(map, &series, &self.catalogues);
        if audit != series.audit {
            // A rejection means that another node has recorded a newer audit.
            let command = ClusterCommand::RecordBackupAudit(audit.clone());
            let _reply = metadata.cluster_command(command).await?;
            series.audit = audit;
        }
        let unreachable_disks = &series.audit.unreachable_disks;
        let planner = Planner::new(map, unreachable_disks);
        let deadline = Instant::now() + interval;
        let has_stored = self
            .store_copies(&status, &series, &inventory, &planner, deadline)
            .await;
        self.transfers.close_writers().await;
        if !has_stored || series.audit.degraded_count == 0 {
            damage.settle(&inventory).await;
        }
        let pause = if unreachable_disks.iter().any(|disk| map.is_usable(*disk)) {
            interval.min(listing_time * RETRY_INTERVAL_PER_LISTING)
        } else {
            interval
        };
        self.last_idle_pass =
            (!has_stored).then(|| (PassInputs::new(&series, map), Instant::now() + pause));
        Ok(())
    }

    async fn load_catalogues(
        &mut self,
        map: &ClusterMap,
        series: &BackupSeries,
        inventory: &Inventory,
    ) -> Result<(), PassError> {
        self.catalogues
            .retain(|number, _| !series.is_obsolete(*number));
        for retained_backup in &series.backups.retained {
            let number = retained_backup.number;
            let unread_chunk = inventory
                .readable_chunk(number, 0)
                .filter(|_| !self.catalogues.contains_key(&number));
            let Some(chunk) = unread_chunk else {
                continue;
            };
            match self.transfers.read_catalogue(map, chunk).await {
                Ok(backup) => drop(self.catalogues.insert(number, backup)),
                // A backup without a catalogue counts as unrestorable.
                Err(ChunkError::Corrupt) => {}
                Err(error) => return Err(PassError::Catalogue(number, error)),
            }
        }
        Ok(())
    }

    /// Stores the copies that the chunks need, first for the chunks with the fewest spare shards.
    /// Stops early after `deadline`, so that the audit stays current. Returns whether it stored any.
    async fn store_copies(
        &mut self,
        status: &ClusterStatus,
        series: &BackupSeries,
        inventory: &Inventory,
        planner: &Planner<'_>,
        deadline: Instant,
    ) -> bool {
        let map = &*status.map;
        let mut free_permille = free_permille_by_disk(status);
        let retained = series.backups.retained.iter();
        let complete_numbers: BTreeSet<u64> = retained.map(|backup| backup.number).collect();
        let mut chunks: Vec<_> = inventory.chunks.values().rev().collect();
        chunks.sort_by_cached_key(|chunk| chunk.spare_shard_count());
        let mut has_stored = false;
        for chunk in chunks {
            if has_stored && Instant::now() >= deadline {
                break;
            }
            let is_complete = complete_numbers.contains(&chunk.backup_number());
            let weight_of = |disk| free_permille.get(&disk).copied().unwrap_or(0);
            let destinations = planner.new_copies(chunk, is_complete, weight_of);
            if destinations.is_empty() {
                tokio::task::coop::consume_budget().await;
                continue;
            }
            let indexes: Vec<_> = destinations.iter().map(|(index, _)| *index).collect();
            let payloads = match self.transfers.read_shards(map, chunk, &indexes).await {
                Ok(payloads) => payloads,
                Err(error) => {
                    tracing::warn!(stripe = %chunk.stripe, %error, "failed to read a chunk of a metadata backup for its repair; will retry");
                    continue;
                }
            };
            for ((index, disk), payload) in destinations.into_iter().zip(payloads) {
                let result = self
                    .transfers
                    .store(map, (chunk.stripe, index), disk, &payload)
                    .await;
                has_stored |= result.is_ok();
                if let Err(error) = result {
                    tracing::warn!(target_id = %disk, %error, "failed to store a shard of a metadata backup; will retry");
                    free_permille.remove(&disk);
                }
            }
        }
        has_stored
    }
}

/// Returns the free part of each healthy disk that has space for a shard.
fn free_permille_by_disk(status: &ClusterStatus) -> BTreeMap<DiskId, u64> {
    let healthy_disks = status.disks.values().flatten().filter(|disk| disk.healthy);
    healthy_disks
        .filter_map(|disk| {
            let free_bytes = disk.capacity_bytes.saturating_sub(disk.used_bytes);
            (free_bytes > RECORD_BYTES_MAX as u64)
                .then(|| (disk.disk, (free_bytes * 1000).div_ceil(disk.capacity_bytes)))
        })
        .collect()
}
