//! State shared by a gateway's read and write paths: the metadata client, node connections, memory,
//! the cache and counters. It also holds the gateway's *lease*, which is its session with the
//! metadata service.

use crate::cache::ReadCache;
use crate::etag::EtagFactory;
use crate::memory::MemoryAllocator;
use crate::nodes::NodeRegistry;
use crate::shares::ShareScheduler;
use crate::usage::UsageCache;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_erasure::Codec;
use tenfour_kms::KeyManager;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_metadata_client::{Lease, Metadata};
use tenfour_ops::counters::GatewayCounters;
use tenfour_ops::direct::DirectReadSettings;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_outbound::events::EventTargets;
use tenfour_placement::ClusterMap;
use tenfour_rdma::ClusterKey;
use tenfour_remote::import::SharedImportState;
use tenfour_types::{ClusterId, Epoch, LeaseId, Scaled};

/// Losing a second lease within this time suggests that another gateway has the same name.
const REPEATED_LEASE_LOSS_WINDOW: Duration = Duration::from_mins(5);

/// Maximum number of concurrent metadata commits that pin or unpin an object version. A pin keeps a
/// version's data from being deleted while a client has an open handle to it. A disconnect closes
/// all of a client's handles at once, which would otherwise flood the metadata service.
pub(crate) const PIN_COMMITS_MAX: usize = 32;

pub(crate) struct GatewayState {
    pub(crate) name: String,
    pub(crate) cluster_id: ClusterId,
    pub(crate) cluster_key: ClusterKey,
    pub(crate) metadata: Metadata,
    pub(crate) lease: ArcSwap<Lease>,
    pub(crate) lease_replacement: LeaseReplacement,
    /// Allows only one cluster map refresh at a time. A refresh starts when a node rejects this
    /// gateway's map as outdated.
    pub(crate) map_refresh_lock: tokio::sync::Mutex<()>,
    pub(crate) nodes: NodeRegistry,
    pub(crate) memory: MemoryAllocator,
    pub(crate) shares: Arc<ShareScheduler>,
    pub(crate) cache: ReadCache,
    pub(crate) codec: Arc<dyn Codec>,
    pub(crate) etag_factory: EtagFactory,
    pub(crate) counters: Arc<GatewayCounters>,
    pub(crate) event_targets: Arc<EventTargets>,
    pub(crate) key_manager: Arc<KeyManager>,
    /// Number of shard writes that were rejected because the disk was full.
    pub(crate) disk_full_rejections: AtomicU64,
    pub(crate) write_timeout: Duration,
    pub(crate) read_timeout: Duration,
    pub(crate) read_renewal_interval: Duration,
    pub(crate) replaced_read_timeout: Duration,
    /// Enforces `PIN_COMMITS_MAX`.
    pub(crate) pin_commit_permits: tokio::sync::Semaphore,
    pub(crate) lifecycle_day_length: Duration,
    pub(crate) encryption: EncryptionSettings,
    pub(crate) direct_reads: DirectReadSettings,
    pub(crate) usage_cache: UsageCache,
    pub(crate) import_state: Arc<SharedImportState>,
    pub(crate) _job_report_task: BackgroundTask,
}

/// State for replacing a lease that the cluster has ended.
#[derive(Default)]
pub(crate) struct LeaseReplacement {
    is_in_progress: AtomicBool,
    /// The last lease that the cluster ended, and when this gateway noticed the loss.
    last_lost_lease: Mutex<Option<(LeaseId, Instant)>>,
}

impl GatewayState {
    /// Returns the current lease, whose id is part of every command id and stripe id.
    ///
    /// If the cluster has ended that lease, this also starts acquiring a new one. Without a live
    /// lease, garbage collection may delete data that this gateway is reading.
    pub(crate) fn lease(self: &Arc<Self>) -> Arc<Lease> {
        let lease = self.lease.load_full();
        if lease.is_ended() {
            self.replace_ended_lease(lease.id());
        }
        lease
    }

    /// Acquires a new lease in the background. Does nothing if a replacement is in progress, or if
    /// `ended_lease_id` is no longer the current lease.
    pub(crate) fn replace_ended_lease(self: &Arc<Self>, ended_lease_id: LeaseId) {
        if self
            .lease_replacement
            .is_in_progress
            .swap(true, Ordering::AcqRel)
        {
            return;
        }
        // The lease may already have been replaced. A command that was sent under the old lease can
        // still fail afterwards, and report that lease as ended.
        if self.lease.load().id() != ended_lease_id {
            return self
                .lease_replacement
                .is_in_progress
                .store(false, Ordering::Release);
        }
        let gateway_state = self.clone();
        tokio::spawn(async move {
            gateway_state.log_lost_lease(ended_lease_id);
            match gateway_state
                .metadata
                .acquire_lease(&gateway_state.name)
                .await
            {
                Ok(lease) => gateway_state.lease.store(Arc::new(lease)),
                Err(error) => {
                    tracing::warn!(%error, "failed to acquire a new gateway lease from the metadata service");
                }
            }
            gateway_state
                .lease_replacement
                .is_in_progress
                .store(false, Ordering::Release);
        });
    }

    /// Logs the loss of a lease. A single loss is caused by a long pause of the gateway, or by an
    /// operator's command. Repeated losses suggest that another gateway has the same name.
    fn log_lost_lease(&self, lease_id: LeaseId) {
        let name = &self.name;
        let previous_loss = self
            .lease_replacement
            .last_lost_lease
            .lock()
            .replace((lease_id, Instant::now()));
        if previous_loss.is_some_and(|(previous_lease_id, lost_at)| {
            previous_lease_id != lease_id && lost_at.elapsed() < REPEATED_LEASE_LOSS_WINDOW.scaled()
        }) {
            tracing::error!(
                name,
                lease = %lease_id,
                "the cluster has ended this gateway's lease (its registration) again. If another \
                 gateway runs under the same name, the two make each other's writes fail: give \
                 each gateway a unique `name`"
            );
        } else {
            tracing::warn!(
                name,
                lease = %lease_id,
                "the cluster has ended this gateway's lease (its registration); acquiring a new \
                 one"
            );
        }
    }

    /// Returns a cluster map whose epoch (version) is newer than `stale_epoch`. Called after a node
    /// has rejected `stale_epoch` as outdated. Returns `None` if the metadata service is
    /// unavailable.
    pub(crate) async fn fetch_newer_map(&self, stale_epoch: Epoch) -> Option<Arc<ClusterMap>> {
        let _guard = self.map_refresh_lock.lock().await;
        let cached_map = self.metadata.map();
        if cached_map.epoch > stale_epoch {
            return Some(cached_map);
        }
        // The node's epoch is already committed, and the refresh is a linearizable read, so the
        // refreshed map is at least as new as the node's.
        self.metadata
            .refresh_map()
            .await
            .ok()
            .filter(|map| map.epoch > stale_epoch)
    }
}
