//! Assigns each metadata group to one live gateway, for background work that must be done once per
//! group. Every running gateway holds a lease from the metadata service, and is identified here by
//! that lease's id.

use crate::gateway::Gateway;
use std::time::Duration;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::queries;
use tenfour_types::{LeaseId, MetaGroupId, Scaled};

/// A gateway without a heartbeat for this long is considered dead. Gateways send a heartbeat every
/// ten seconds.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(45);

/// Name suffix that marks a gateway embedded in a CLI command. Such a gateway runs no background
/// jobs, so no groups are assigned to it.
pub const COMMAND_GATEWAY_SUFFIX: &str = "/command";

impl Gateway {
    /// Whether the group is currently assigned to this gateway.
    pub(crate) async fn is_group_assigned(
        &self,
        group_id: MetaGroupId,
    ) -> Result<bool, MetadataError> {
        Ok(self.assigned_groups().await?.contains(&group_id))
    }

    /// Returns the groups that are currently assigned to this gateway.
    pub(crate) async fn assigned_groups(&self) -> Result<Vec<MetaGroupId>, MetadataError> {
        let live_leases = self.live_gateway_leases().await?;
        let own_lease_id = self.lease().id();
        let groups = self.metadata().index_groups().into_iter().enumerate();
        Ok(groups
            .filter(|(group_index, _)| {
                assigned_gateway_lease(&live_leases, *group_index) == Some(own_lease_id)
            })
            .map(|(_, group_id)| group_id)
            .collect())
    }

    pub(super) async fn live_gateway_leases(&self) -> Result<Vec<LeaseId>, MetadataError> {
        Ok(live_gateway_leases(
            &self.metadata().cluster_query(queries::Status).await?,
        ))
    }
}

/// Returns the leases of the live gateways, sorted.
fn live_gateway_leases(status: &ClusterStatus) -> Vec<LeaseId> {
    let is_live = |lease: &LeaseId| {
        let heartbeat_age = status
            .holder_silence_ms
            .get(lease)
            .copied()
            .map(Duration::from_millis);
        heartbeat_age.is_none_or(|heartbeat_age| heartbeat_age < LIVENESS_TIMEOUT.scaled())
    };
    let mut live_leases: Vec<LeaseId> = status
        .gateway_leases()
        .filter(|(_, name)| !name.ends_with(COMMAND_GATEWAY_SUFFIX))
        .map(|(lease, _)| lease)
        .filter(is_live)
        .collect();
    live_leases.sort_unstable();
    live_leases
}

/// Returns the lease of the gateway that is responsible for the metadata group at `group_index` in
/// the list of groups.
fn assigned_gateway_lease(live_leases: &[LeaseId], group_index: usize) -> Option<LeaseId> {
    live_leases
        .get(group_index.checked_rem(live_leases.len())?)
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn groups_are_distributed_among_live_gateways() {
        let gateway_names = ["a", "gone", "b", "host/command"].map(str::to_owned);
        let status = ClusterStatus {
            leases: (1..).map(LeaseId).zip(gateway_names).collect(),
            holder_silence_ms: BTreeMap::from([(LeaseId(1), 9_000), (LeaseId(2), 3_600_000)]),
            ..ClusterStatus::default()
        };
        let live_leases = live_gateway_leases(&status);
        let assigned_leases: Vec<_> = (0..4)
            .filter_map(|group_index| assigned_gateway_lease(&live_leases, group_index))
            .collect();
        assert_eq!(assigned_leases, [1, 3, 1, 3].map(LeaseId));
        assert_eq!(assigned_gateway_lease(&[], 0), None);
    }
}
