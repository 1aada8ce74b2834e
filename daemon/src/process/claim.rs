//! Ensures that one process serves a node, and records its disks' progress in the metadata. See
//! `docs/adr/0033-claims-and-disk-checks.md`.

use super::waiting::retry_until_response;
use crate::config::NodeFile;
use anyhow::Result;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::claims::{ClaimStatus, DiskProgress, NodeClaim};
use tenfour_metadata_client::api::cluster::Heartbeat;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_node::DiskChecks;
use tenfour_types::level::DISK_PROGRESS_LEVEL;
use tenfour_types::limits::NODE_HEARTBEAT_MS;
use tenfour_types::{DiskId, NodeId, Scaled};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(NODE_HEARTBEAT_MS);
/// A holder that has been silent for this long is replaced. If it was only cut off, it finds out
/// from its next heartbeat.
const HOLDER_SILENCE_MAX: Duration = Duration::from_secs(2);
/// A process waits this long for a running holder to stop, as when a pod is rescheduled.
const HOLDER_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between renewals, while the disks are being written.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// Without a release, the next start merely checks the disks.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// A hung disk must not keep the node from stopping.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// This process's claim on its node.
pub(super) struct ClaimHolder<'a> {
    metadata: &'a Metadata,
    node_file: &'a NodeFile,
    /// Computed at the first claim, when the directories of new disks exist.
    location: OnceCell<[u8; 8]>,
    /// The claim that the metadata service is known to have stored.
    stored: RefCell<NodeClaim>,
    /// The nonce of a renewal whose outcome is not known yet.
    pending_nonce: Cell<Option<u64>>,
    /// Whether `stored` is this process's claim, rather than its predecessor's.
    is_held: Cell<bool>,
    renewal_requested: Notify,
}

impl<'a> ClaimHolder<'a> {
    /// Waits until no other process serves the node. Returns `None` if one keeps doing so.
    ///
    /// A predecessor at the same location is not waited for, since the disks' locks exclude it. That
    /// does not hold if this process `was_replaced`, while it had those locks.
    pub(super) async fn wait_until_free(
        metadata: &'a Metadata,
        node_file: &'a NodeFile,
        was_replaced: bool,
    ) -> Result<Option<Self>> {
        let node = NodeId(node_file.id);
        let location = location(node_file);
        let mut first_response_at = None;
        let mut previous_claim = None;
        while metadata.level() >= DISK_PROGRESS_LEVEL {
            let ClaimStatus {
                claim,
                holder_silence_ms,
            } = retry_until_response(|| metadata.cluster_query(queries::NodeClaim { node }))
                .await?;
            let waited = first_response_at.get_or_insert_with(Instant::now).elapsed();
            let silence = holder_silence_ms.map_or(waited, Duration::from_millis);
            let is_free = claim.as_ref().is_none_or(|claim| {
                claim.is_released
                    || (claim.location == location && !was_replaced)
                    || silence > HOLDER_SILENCE_MAX.scaled()
            });
            if is_free {
                previous_claim = claim;
                break;
            }
            if waited > HOLDER_EXIT_TIMEOUT.scaled() {
                return Ok(None);
            }
            sleep(HEARTBEAT_INTERVAL.scaled()).await;
        }
        Ok(Some(Self {
            metadata,
            node_file,
            location: OnceCell::new(),
            stored: RefCell::new(previous_claim.unwrap_or_default()),
            pending_nonce: Cell::new(None),
            is_held: Cell::new(false),
            renewal_requested: Notify::new(),
        }))
    }

    /// Returns the predecessor's claim, until this process has stored its own.
    pub(super) fn stored_claim(&self) -> NodeClaim {
        self.stored.borrow().clone()
    }

    /// Returns the serial number for a heartbeat. A renewal under way may already be stored.
    pub(super) fn serial(&self) -> u64 {
        self.stored.borrow().serial + u64::from(self.pending_nonce.get().is_some())
    }

    /// Claims the node, if the cluster's level allows. Returns false if a rival was faster.
    pub(super) async fn acquire(&self, checks: &DiskChecks) -> Result<bool> {
        if self.metadata.level() < DISK_PROGRESS_LEVEL {
            return Ok(true);
        }
        Ok(retry_until_response(|| self.store(self.next_claim(checks.progress()))).await?)
    }

    /// Renews the claim soon if the leader doubts it, or if the cluster's level has just made claims
    /// possible.
    pub(super) fn on_heartbeat_response(&self, is_claim_stale: bool) {
        let can_acquire = !self.is_held.get() && self.metadata.level() >= DISK_PROGRESS_LEVEL;
        if is_claim_stale || can_acquire {
            self.renewal_requested.notify_one();
        }
    }

    /// Keeps the recorded progress current. Returns when this process has lost the claim.
    pub(super) async fn renew_until_replaced(&self, checks: &DiskChecks) {
        loop {
            let is_requested =
                timeout(RENEWAL_INTERVAL.scaled(), self.renewal_requested.notified())
                    .await
                    .is_ok();
            let progress = checks.progress();
            let has_progressed = self.is_held.get() && progress != self.stored.borrow().disks;
            if is_requested || has_progressed {
                match self.store(self.next_claim(progress)).await {
                    Ok(true) => {}
                    Ok(false) => return,
                    Err(error) => {
                        tracing::debug!(%error, "failed to record the progress of the disks; will retry");
                    }
                }
            }
        }
    }

    /// Records the final progress and findings of the disks, which must have been closed.
    pub(super) async fn release(&self, checks: &DiskChecks) {
        if timeout(SAVE_TIMEOUT.scaled(), checks.save_findings())
            .await
            .is_err()
        {
            tracing::warn!(
                "timed out saving the list of bad shards; run `tenfour admin scrub` after the next start"
            );
        }
        if !self.is_held.get() {
            return;
        }
        let claim = NodeClaim {
            is_released: true,
            closed_disks: checks.complete_disks(),
            ..self.next_claim(checks.progress())
        };
        let result = timeout(RELEASE_TIMEOUT.scaled(), self.store(claim)).await;
        if !matches!(result, Ok(Ok(true))) {
            tracing::info!("could not record a clean stop; the next start will check the disks");
        }
    }

    fn next_claim(&self, disks: BTreeMap<DiskId, DiskProgress>) -> NodeClaim {
        NodeClaim {
            serial: self.stored.borrow().serial + 1,
            nonce: self.pending_nonce.get().unwrap_or_else(rand::random),
            location: *self.location.get_or_init(|| location(self.node_file)),
            disks,
            ..NodeClaim::default()
        }
    }

    /// Returns whether the claim was accepted.
    async fn store(&self, claim: NodeClaim) -> Result<bool, MetadataError> {
        self.pending_nonce.set(Some(claim.nonce));
        let command = ClusterCommand::ClaimNode {
            node: NodeId(self.node_file.id),
            claim: claim.clone(),
        };
        let reply = self.metadata.cluster_command_with_id(None, command).await?;
        self.pending_nonce.set(None);
        self.is_held.set(reply.is_ok());
        if reply.is_ok() {
            self.stored.replace(claim);
        }
        Ok(reply.is_ok())
    }
}

fn location(node_file: &NodeFile) -> [u8; 8] {
    let mut hasher = DefaultHasher::new();
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    boot_id.ok().hash(&mut hasher);
    node_file.listen.hash(&mut hasher);
    for disk in &node_file.disks {
        disk.dir.hash(&mut hasher);
        let identity = std::fs::metadata(&disk.dir).map(|dir| (dir.dev(), dir.ino()));
        identity.ok().hash(&mut hasher);
    }
    hasher.finish().to_le_bytes()
}

/// Makes `status` name this process as a rejected copy of the node, for as long as it runs.
pub(super) async fn report_rejection_forever(metadata: &Metadata, node: NodeId) -> Infallible {
    loop {
        let heartbeat = Heartbeat {
            node,
            is_rejected_copy: true,
            ..Heartbeat::default()
        };
        drop(metadata.send_heartbeat(heartbeat).await);
        sleep(HOLDER_SILENCE_MAX.scaled()).await;
    }
}
