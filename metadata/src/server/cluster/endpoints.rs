//! The leader's list of the gateways that serve the native protocol.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::endpoints::GatewayEndpoints;
use tenfour_types::Scaled as _;

/// Time after which a gateway that has stopped reporting is no longer listed.
const REPORT_TTL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct EndpointDirectory(BTreeMap<String, (Instant, GatewayEndpoints)>);

impl EndpointDirectory {
    pub(super) fn record(&mut self, gateway: String, endpoints: GatewayEndpoints) {
        if self
            .0
            .insert(gateway, (Instant::now(), endpoints))
            .is_none()
        {
            self.discard_old_reports();
        }
    }

    pub(super) fn list(&mut self) -> BTreeMap<String, GatewayEndpoints> {
        self.discard_old_reports();
        self.0
            .iter()
            .map(|(name, (_, endpoints))| (name.clone(), endpoints.clone()))
            .collect()
    }

    fn discard_old_reports(&mut self) {
        self.0
            .retain(|_, (received_at, _)| received_at.elapsed() < REPORT_TTL.scaled());
    }
}
