//! Reports to the metadata service whom this gateway cannot reach, and compares the gateway's clock
//! with the cluster's.

use crate::gateway::Gateway;
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::links::{LinkReport, REPORT_INTERVAL, Reporter};
use tenfour_ops::now_ms;
use tenfour_types::Scaled;
use tenfour_types::level::LINK_PROBES_LEVEL;
use tokio::time::sleep;

const LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Gateway {
    /// Probes the links to the nodes, and reports the results. Never returns.
    pub(super) async fn report_links(self) {
        while self.metadata().level() < LINK_PROBES_LEVEL {
            sleep(LEVEL_POLL_INTERVAL.scaled()).await;
        }
        self.state.nodes.start_probing_links();
        let mut previously_unreachable = BTreeSet::new();
        loop {
            // Report a node only if it is unreachable twice in a row, and not just reconnecting.
            let unreachable_nodes = self.state.nodes.unreachable_nodes();
            let report = LinkReport {
                unreachable_nodes: &unreachable_nodes & &previously_unreachable,
                unreachable_replicas: self.metadata().unreachable_replicas(),
                clock_ms: now_ms(),
                notices: tenfour_rdma::current_notices(),
            };
            previously_unreachable = unreachable_nodes;
            let reporter = Reporter::Gateway(self.state.name.clone());
            match self.metadata().report_links(reporter, report).await {
                Ok(clock_offset_ms) => self.readiness_checker.set_clock_offset(clock_offset_ms),
                Err(error) => tracing::debug!(%error, "failed to report the gateway's links"),
            }
            sleep(REPORT_INTERVAL.scaled()).await;
        }
    }
}
