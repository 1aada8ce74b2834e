//! Identifies the host that a process runs on, and keeps the cluster informed of a node's host.

use crate::config::hostname;
use anyhow::{Result, ensure};
use std::time::Duration;
use tenfour_metadata_client::api::cluster::HostIdentity;
use tenfour_metadata_client::api::{ClusterCommand, queries};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_rdma::HostId;
use tenfour_types::level::HOSTS_LEVEL;
use tenfour_types::{NodeId, Scaled};
use tokio::time::sleep;

/// The length of the longest DNS name.
const NAME_BYTES_MAX: usize = 253;
/// How often a node checks its record. It becomes wrong if another node leaves the host, or if the
/// metadata is restored.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn validate_option(physical_host: Option<&str>) -> Result<()> {
    let is_valid = |name: &str| {
        !name.trim().is_empty() && name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control)
    };
    ensure!(
        physical_host.is_none_or(is_valid),
        "`physical_host` must be a name of 1 to {NAME_BYTES_MAX} bytes; omit it to have the host detected"
    );
    Ok(())
}

pub(super) fn identify(physical_host: Option<&str>) -> HostIdentity {
    HostIdentity {
        name: physical_host.map_or_else(hostname, str::to_owned),
        is_configured: physical_host.is_some(),
        boot_id: HostId::current().map(|id| id.to_string()),
    }
}

/// Records the node's host unless it is recorded already. Returns false if the cluster's feature
/// level is too low for that.
pub(super) async fn report(
    metadata: &Metadata,
    node: NodeId,
    host: &HostIdentity,
) -> Result<bool, MetadataError> {
    if metadata.level() < HOSTS_LEVEL {
        return Ok(false);
    }
    let query = queries::IsHostRecorded {
        node,
        host: host.clone(),
    };
    if metadata.cluster_query(query).await? {
        return Ok(true);
    }
    let command = ClusterCommand::SetNodeHost {
        node,
        host: host.clone(),
    };
    Ok(metadata.cluster_command(command).await?.is_ok())
}

pub(super) async fn keep_reported(metadata: Metadata, node: NodeId, host: HostIdentity) {
    loop {
        // The node's heartbeats log it if the metadata service is unreachable.
        let interval = match report(&metadata, node, &host).await {
            Ok(true) => CHECK_INTERVAL,
            Ok(false) | Err(_) => RETRY_INTERVAL,
        };
        sleep(interval.scaled()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_overrides_the_shared_kernel() {
        let [detected, a, b] = [None, Some("a"), Some("b")].map(identify);
        assert!(detected.is_same_host(&a) && a.is_same_host(&a) && !a.is_same_host(&b));
    }

    #[test]
    fn option_must_be_a_name() {
        assert!(validate_option(None).is_ok() && validate_option(Some("kvm-1.lan")).is_ok());
        for name in ["", " ", "a\nb", &"a".repeat(254)] {
            assert!(validate_option(Some(name)).is_err(), "{name:?}");
        }
    }
}
