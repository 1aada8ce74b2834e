//! Ends access through an object handle within a second after its user loses read permission.
//!
//! A user can lose permission without a change to the cluster configuration. A time condition in a
//! policy may expire, or the object's tags or ACL may change. Every request through a handle is
//! therefore authorized when it arrives.
//!
//! A handle is *loaded* if the client can read an in-memory copy of its object with one-sided RDMA
//! READs. The gateway does not see those reads, so it periodically reauthorizes (*reviews*) all
//! loaded handles. If a handle cannot be reviewed in time, the gateway *withdraws* its access to
//! the copy.

use crate::context::SessionContext;
use crate::handle_table::{HandleEntry, no_such_handle_error};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::Config;
use tenfour_ops::counters::increment;
use tenfour_ops::pinned::{PinnedVersion, refresh_attributes_in_batches};
use tenfour_ops::rejection::Rejection;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::native::ToClient;
use tenfour_types::native::handles::WITHDRAWALS_PER_MESSAGE_MAX;
use tenfour_types::{BucketName, Scaled as _};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

/// Interval between reviews. It is also the maximum age of the cached tags and ACL used to
/// authorize a request.
const REVIEW_INTERVAL: Duration = Duration::from_millis(400);
/// Timeout for looking up the tags and ACLs of all loaded handles. The sum of this timeout,
/// `REVIEW_INTERVAL` and `GRANT_GRACE_PERIOD` must not exceed a second.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(400);
/// Number of handles to authorize before yielding to the runtime. `review_unloaded_handles` also
/// reviews this many per interval.
const HANDLES_PER_PAGE: usize = 1024;

impl SessionContext {
    /// Returns the object version that a handle refers to, if the user may still read it.
    pub(super) async fn authorize_handle(
        &self,
        handle_id: u64,
        bucket_name: &BucketName,
        key: &str,
    ) -> Result<Arc<PinnedVersion>, Rejection> {
        let backend = &*self.server.backend;
        let version = self.handles.get(handle_id, bucket_name, key)?;
        let oldest_acceptable_lookup_time = Instant::now().checked_sub(REVIEW_INTERVAL);
        if oldest_acceptable_lookup_time.is_none_or(|fresh_since| {
            version.needs_attribute_refresh(&backend.config(), fresh_since)
        }) {
            Box::pin(version.refresh_attributes(backend)).await?;
        }
        if self.is_denied(&version) {
            return Err(no_such_handle_error());
        }
        Ok(version)
    }

    fn is_denied(&self, version: &PinnedVersion) -> bool {
        !version.is_still_authorized(&*self.server.backend)
            && !is_planted(Bug::HandleOutlivesPermission)
    }

    /// Closes handles whose user has lost read permission, and withdraws access to evicted copies.
    /// Never returns. The work is split into three concurrent loops, so that none delays another.
    pub(super) async fn review_handles(
        self: Arc<Self>,
        mut config_updates: watch::Receiver<Arc<Config>>,
    ) {
        let review_on_config_change = async {
            while config_updates.changed().await.is_ok() {
                // Review loaded handles first. The others are less urgent, because each request
                // through them is authorized anyway.
                self.revoke_denied_handles(&self.handles.loaded_handles())
                    .await;
                self.revoke_denied_handles(&self.handles.handles_after(0, usize::MAX))
                    .await;
            }
        };
        tokio::join!(
            review_on_config_change,
            self.review_loaded_handles(),
            self.review_unloaded_handles()
        );
    }

    async fn review_loaded_handles(self: &Arc<Self>) {
        let backend = &*self.server.backend;
        loop {
            self.handles.wait_until_not_empty().await;
            let started_at = Instant::now();
            let interval_timer = sleep(REVIEW_INTERVAL);
            self.notify_withdrawn(self.handles.release_evicted_copies());
            let handles = self.handles.loaded_handles();
            let config = backend.config();
            self.refresh_attributes(&handles, &config, started_at).await;
            let has_ceiling = self.has_ceiling();
            let mut withdrawn_ids = Vec::new();
            for (id, version) in &handles {
                if (has_ceiling || version.needs_attribute_refresh(&config, started_at))
                    && self.handles.release_copy(*id)
                {
                    withdrawn_ids.push(*id);
                }
            }
            self.notify_withdrawn(withdrawn_ids);
            self.revoke_denied_handles(&handles).await;
            drop((handles, config));
            interval_timer.await;
        }
    }

    /// Reviews one page of handles in each interval. This closes idle handles whose user has lost
    /// read permission.
    ///
    /// The review also keeps the cached tags and ACLs fresh. Once a version is deleted, they can no
    /// longer be looked up, so authorization then relies on the cached values.
    async fn review_unloaded_handles(self: &Arc<Self>) {
        let mut cursor_id = 0;
        let mut round_end_id = 0;
        loop {
            self.handles.wait_until_not_empty().await;
            // Use the time before the sleep as the freshness cutoff. `review_loaded_handles`
            // refreshes the loaded handles during the sleep, so they need no second lookup here.
            let sleep_started_at = Instant::now();
            sleep(REVIEW_INTERVAL).await;
            // A round (one pass over the table) covers only the handles that were open at its
            // start. Otherwise a client that keeps opening objects could prevent its older handles
            // from being reviewed again.
            if cursor_id == 0 {
                round_end_id = self.handles.last_id();
            }
            let page = self.handles.handles_after(cursor_id, HANDLES_PER_PAGE);
            let page_end_id = page.get(HANDLES_PER_PAGE - 1).map(|(id, _)| *id);
            cursor_id = page_end_id.filter(|id| *id < round_end_id).unwrap_or(0);
            let config = self.server.backend.config();
            self.refresh_attributes(&page, &config, sleep_started_at)
                .await;
            self.revoke_denied_handles(&page).await;
        }
    }

    /// Refreshes the cached tags and ACLs of the handles' objects. Skips an object if they were
    /// looked up after `fresh_since`, or if its authorization does not depend on them.
    async fn refresh_attributes(
        &self,
        handles: &[HandleEntry],
        config: &Config,
        fresh_since: Instant,
    ) {
        let mut versions: Vec<&PinnedVersion> = Vec::new();
        for (_, version) in handles {
            if version.needs_attribute_refresh(config, fresh_since) {
                versions.push(version);
            }
        }
        let refresh = Box::pin(refresh_attributes_in_batches(
            &*self.server.backend,
            versions,
        ));
        if timeout(LOOKUP_TIMEOUT.scaled(), refresh).await.is_err() {
            tracing::debug!("timed out looking up the tags and ACLs of open objects");
        }
    }

    async fn revoke_denied_handles(self: &Arc<Self>, handles: &[HandleEntry]) {
        for page in handles.chunks(HANDLES_PER_PAGE) {
            let mut revoked_ids = Vec::new();
            for (id, version) in page {
                if self.is_denied(version) && self.handles.remove(*id) {
                    increment(&self.server.handle_usage_tracker.counters.revoked_handles);
                    revoked_ids.push(*id);
                }
            }
            self.notify_withdrawn(revoked_ids);
            yield_now().await;
        }
    }

    /// Tells the client to stop one-sided reads through these handles. Runs in the background, so
    /// that a client that stops receiving cannot delay revocations.
    fn notify_withdrawn(self: &Arc<Self>, handle_ids: Vec<u64>) {
        if handle_ids.is_empty() {
            return;
        }
        let session = self.clone();
        tokio::spawn(async move {
            for chunk in handle_ids.chunks(WITHDRAWALS_PER_MESSAGE_MAX) {
                let ids_in_message = chunk.to_vec();
                if let Err(error) = session
                    .sender
                    .send(&ToClient::Withdrawn {
                        handle_ids: ids_in_message,
                    })
                    .await
                {
                    return tracing::debug!(%error, "failed to notify a client that object handles were withdrawn");
                }
            }
        });
    }
}
