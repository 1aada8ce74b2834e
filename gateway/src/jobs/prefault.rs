//! Gives the read cache its memory while the gateway is idle. The first access to new memory can cost
//! more than the read that fills it, especially in a virtual machine.

use crate::gateway::Gateway;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_metadata_client::jobs::BackgroundTask;

/// The gateway counts as idle once it has moved no data for this long.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// A gateway that has moved less than this takes no memory in advance.
const MOVED_BYTES_MIN: u64 = 256 << 20;

impl Gateway {
    /// Prefaults as much cache memory as this gateway has exchanged with the nodes, so that a gateway
    /// that is hardly used stays small.
    pub fn start_prefaulting_cache(&self) -> BackgroundTask {
        let state = self.state.clone();
        BackgroundTask::spawn(async move {
            let activity = || {
                let hit_count = state.counters.cache_hits.load(Ordering::Relaxed);
                (state.counters.node_traffic.total_bytes(), hit_count)
            };
            loop {
                let before @ (moved_bytes, _) = activity();
                tokio::time::sleep(IDLE_TIME).await;
                while moved_bytes >= MOVED_BYTES_MIN
                    && activity() == before
                    && state.cache.prefault_page(moved_bytes)
                {
                    tokio::task::yield_now().await;
                }
            }
        })
    }
}
