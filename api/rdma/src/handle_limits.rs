//! Per-user limits on object handles. A handle keeps one object version readable (*pins* it), even
//! if the version is deleted. The limits apply to the number of handles on this gateway, and to the
//! total size of the pinned versions.
//!
//! The gateway reports handle usage to the metadata service, so that `tenfour status` can show it.

use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tenfour_metadata_client::api::ClusterQuery;
use tenfour_metadata_client::api::handles::{HandleUsage, REPORTED_USERS_MAX, UserHandles};
use tenfour_ops::Backend;
use tenfour_ops::counters::{HandleCounters, increment};
use tenfour_ops::rejection::Rejection;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// A gateway's limits on object handles.
#[derive(Debug, Clone, Copy)]
pub struct HandleLimits {
    pub handles_per_user: u64,
    /// Limit on the total size of the objects that a user's handles refer to.
    pub pinned_bytes_per_user: u64,
    /// Memory budget for the in-memory copies of objects that clients read with one-sided RDMA
    /// READs, in bytes. 0 disables such reads.
    pub one_sided_memory_bytes: u64,
    /// Maximum number of such copies. Each needs a file descriptor, a memory mapping and possibly an
    /// RDMA registration.
    pub one_sided_objects: u64,
}

impl Default for HandleLimits {
    fn default() -> Self {
        Self {
            handles_per_user: 65_536,
            pinned_bytes_per_user: 64 << 40,
            one_sided_memory_bytes: 1 << 30,
            one_sided_objects: 1024,
        }
    }
}

pub(super) struct HandleUsageTracker {
    limits: HandleLimits,
    pub(super) counters: Arc<HandleCounters>,
    /// The number of handles and the pinned bytes, by user.
    usage_by_user: Mutex<BTreeMap<String, (u64, u64)>>,
}

/// Counts one handle against its user's limits until dropped.
pub(super) struct HandleCharge {
    tracker: Arc<HandleUsageTracker>,
    user: String,
    bytes: u64,
}

impl HandleUsageTracker {
    pub(super) fn new(limits: HandleLimits, counters: Arc<HandleCounters>) -> Arc<Self> {
        Arc::new(Self {
            limits,
            counters,
            usage_by_user: Mutex::default(),
        })
    }

    pub(super) fn try_charge(
        self: &Arc<Self>,
        user: &str,
        object_bytes: u64,
    ) -> Result<HandleCharge, Rejection> {
        let mut usage_by_user = self.usage_by_user.lock();
        let (handle_count, pinned_bytes) = usage_by_user.get(user).copied().unwrap_or_default();
        if handle_count >= self.limits.handles_per_user
            || object_bytes > self.limits.pinned_bytes_per_user - pinned_bytes
        {
            increment(&self.counters.rejected_opens);
            let message = format!(
                "Cannot open an object of {object_bytes} bytes: a per-user limit on this gateway would \
                 be exceeded. Open handles: {handle_count} (handles_per_user = {}). Bytes in open \
                 objects: {pinned_bytes} (pinned_per_user = {}). Close some handles, or raise the \
                 limit.",
                self.limits.handles_per_user, self.limits.pinned_bytes_per_user
            );
            return Err(Rejection::new("TooManyHandles", message));
        }
        usage_by_user.insert(
            user.to_owned(),
            (handle_count + 1, pinned_bytes + object_bytes),
        );
        increment(&self.counters.handles_opened_total);
        increment(&self.counters.open_handles);
        self.counters
            .pinned_object_bytes
            .fetch_add(object_bytes, Relaxed);
        Ok(HandleCharge {
            tracker: self.clone(),
            user: user.to_owned(),
            bytes: object_bytes,
        })
    }

    fn usage_snapshot(&self) -> HandleUsage {
        let to_user_handles = |(user, &(handle_count, pinned_bytes)): (&String, _)| UserHandles {
            user: user.clone(),
            handles: handle_count,
            pinned_bytes,
        };
        let mut top_users: Vec<_> = self
            .usage_by_user
            .lock()
            .iter()
            .map(to_user_handles)
            .collect();
        top_users
            .sort_by_key(|user_handles| Reverse((user_handles.handles, user_handles.pinned_bytes)));
        top_users.truncate(REPORTED_USERS_MAX);
        HandleUsage {
            handles: self.counters.open_handles.load(Relaxed),
            pinned_bytes: self.counters.pinned_object_bytes.load(Relaxed),
            loaded_bytes: self.counters.in_memory_copy_bytes.load(Relaxed),
            loaded_bytes_max: self.limits.one_sided_memory_bytes,
            handles_per_user_max: self.limits.handles_per_user,
            pinned_bytes_per_user_max: self.limits.pinned_bytes_per_user,
            top_users,
        }
    }

    /// Reports the usage periodically while any handle is open, and once more after the last one is
    /// closed.
    pub(super) async fn report_usage_loop(self: Arc<Self>, backend: Arc<dyn Backend>) {
        let Some(gateway_services) = backend.admin_handles() else {
            return;
        };
        let mut had_handles = false;
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let usage = self.usage_snapshot();
            let has_handles = usage.handles > 0;
            if std::mem::replace(&mut had_handles, has_handles) || has_handles {
                let gateway_name = gateway_services.gateway_name.to_owned();
                let report = ClusterQuery::ReportHandles {
                    gateway: gateway_name,
                    usage,
                };
                if let Err(error) = gateway_services.metadata.cluster_query(report).await {
                    tracing::debug!(%error, "failed to report object handle usage to the metadata service");
                }
            }
        }
    }
}

impl Drop for HandleCharge {
    fn drop(&mut self) {
        let mut usage_by_user = self.tracker.usage_by_user.lock();
        if let Some((handle_count, pinned_bytes)) = usage_by_user.get_mut(&self.user) {
            *handle_count -= 1;
            *pinned_bytes -= self.bytes;
            if *handle_count == 0 {
                usage_by_user.remove(&self.user);
            }
        }
        let counters = &self.tracker.counters;
        counters.open_handles.fetch_sub(1, Relaxed);
        counters.pinned_object_bytes.fetch_sub(self.bytes, Relaxed);
    }
}
