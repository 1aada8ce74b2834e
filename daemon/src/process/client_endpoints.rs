//! Publishes a gateway's RDMA endpoints, which clients discover through the S3 endpoint.

use std::net::{IpAddr, SocketAddr};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::endpoints::GatewayEndpoints;
use tenfour_metadata_client::api::links::REPORT_INTERVAL;
use tenfour_metadata_client::api::queries::ReportEndpoints;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_rdma::{Endpoint, host_id, source_address_for};
use tenfour_types::{HostPort, Scaled as _};

/// A wildcard listener is also published under the address from which this host reaches `replicas`.
pub(super) async fn describe(listeners: Vec<Endpoint>, replicas: &[HostPort]) -> GatewayEndpoints {
    let mut endpoints = GatewayEndpoints {
        host_id: host_id(),
        ..GatewayEndpoints::default()
    };
    for mut endpoint in listeners {
        let text = endpoint.to_string();
        if let Endpoint::Tcp(address) | Endpoint::Verbs(address) = &mut endpoint
            && address.ip().is_unspecified()
        {
            endpoints.wildcard.push(text);
            let Some(ip) = own_address(replicas).await else {
                continue;
            };
            *address = SocketAddr::new(ip, address.port());
        }
        if matches!(endpoint, Endpoint::Shm(_)) || endpoint.ip().is_some_and(|ip| ip.is_loopback())
        {
            endpoints.local.push(endpoint.to_string());
        } else {
            endpoints.remote.push(endpoint.to_string());
        }
    }
    endpoints
}

async fn own_address(replicas: &[HostPort]) -> Option<IpAddr> {
    for replica in replicas {
        let resolved = Endpoint::tcp(replica.clone())
            .resolve()
            .await
            .unwrap_or_default();
        if let Some(ip) = resolved
            .iter()
            .filter_map(Endpoint::ip)
            .find_map(source_address_for)
        {
            return Some(ip);
        }
    }
    None
}

pub(super) fn start_reports(
    metadata: Metadata,
    gateway: String,
    endpoints: GatewayEndpoints,
) -> BackgroundTask {
    let report = ReportEndpoints { gateway, endpoints };
    BackgroundTask::spawn(async move {
        loop {
            if let Err(error) = metadata.cluster_query(report.clone()).await {
                tracing::debug!(%error, "failed to report the gateway's RDMA endpoints");
            }
            tokio::time::sleep(REPORT_INTERVAL.scaled()).await;
        }
    })
}
