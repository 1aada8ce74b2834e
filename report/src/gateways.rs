//! Reports the cluster's gateways, and the time since each one's last heartbeat.

use crate::units::format_elapsed;
use serde_json::{Value, json};
use std::time::Duration;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_types::{LeaseId, Scaled};

/// Time without a heartbeat after which a gateway counts as silent (probably down). Gateways send a
/// heartbeat every ten seconds.
const SILENCE_THRESHOLD: Duration = Duration::from_secs(45);

/// A gateway's lease, which is its registration with the metadata service. While the lease exists,
/// garbage collection keeps any data that the gateway may still use.
pub struct GatewayLease<'a> {
    pub id: LeaseId,
    pub gateway_name: &'a str,
    /// Time since the gateway's last heartbeat, if known.
    pub heartbeat_age: Option<Duration>,
}

impl GatewayLease<'_> {
    /// Returns whether the gateway appears to be down.
    pub fn is_silent(&self) -> bool {
        self.heartbeat_age
            .is_some_and(|heartbeat_age| heartbeat_age > SILENCE_THRESHOLD.scaled())
    }
}

pub fn gateway_leases(status: &ClusterStatus) -> impl Iterator<Item = GatewayLease<'_>> {
    status.gateway_leases().map(|(id, gateway_name)| {
        let heartbeat_age = status
            .holder_silence_ms
            .get(&id)
            .copied()
            .map(Duration::from_millis);
        GatewayLease {
            id,
            gateway_name,
            heartbeat_age,
        }
    })
}

/// Formats a line of `tenfour status` for each gateway that has stopped sending heartbeats.
pub fn describe_silent_gateways(status: &ClusterStatus) -> Vec<String> {
    let silent_leases = gateway_leases(status).filter(GatewayLease::is_silent);
    silent_leases.map(|lease| {
        format!(
            "gateway {0:?} has not responded for {1}: the space of deleted objects is not freed \
             until it returns, or until you run `tenfour admin gateway forget {0:?}`",
            lease.gateway_name,
            format_elapsed(lease.heartbeat_age.unwrap_or_default().as_secs())
        )
    })
    .collect()
}

pub fn as_json(status: &ClusterStatus) -> Value {
    let lease_to_json = |(lease_id, gateway_name)| json!({ "gateway": gateway_name, "silent_ms": status.holder_silence_ms.get(&lease_id) });
    status.gateway_leases().map(lease_to_json).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn only_gateways_known_to_be_silent_are_reported() {
        let gateway_names = ["alive", "gone", "new"].map(str::to_owned);
        let status = ClusterStatus {
            leases: (1..).map(LeaseId).zip(gateway_names).collect(),
            holder_silence_ms: BTreeMap::from([(LeaseId(1), 11_000), (LeaseId(2), 7_200_000)]),
            ..ClusterStatus::default()
        };
        let lines = describe_silent_gateways(&status);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(
            lines[0].contains("gateway \"gone\" has not responded for 2 h"),
            "{lines:?}"
        );
    }
}
