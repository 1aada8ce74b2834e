//! Lists the gateways' RDMA endpoints for a client, in an order that spreads clients over gateways.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use tenfour_metadata_client::api::endpoints::GatewayEndpoints;
use tenfour_metadata_client::api::queries;
use tenfour_ops::AdminHandles;

pub struct Discovery {
    own_endpoints: Option<GatewayEndpoints>,
    request_count: AtomicUsize,
}

impl Discovery {
    pub fn new(own_endpoints: Option<GatewayEndpoints>) -> Self {
        Self {
            own_endpoints,
            request_count: AtomicUsize::new(0),
        }
    }

    pub(super) async fn endpoints(
        &self,
        handles: &AdminHandles<'_>,
        client_host_id: &str,
    ) -> Vec<String> {
        // Until the cluster's level allows the query, a gateway knows only itself.
        let reports = handles.metadata.cluster_query(queries::Endpoints).await;
        let mut reports = reports.unwrap_or_default();
        reports.remove(handles.gateway_name);
        let mut gateways: Vec<_> = self.own_endpoints.iter().chain(reports.values()).collect();
        let turn = self.request_count.fetch_add(1, Ordering::Relaxed);
        if let Some(first) = turn.checked_rem(gateways.len()) {
            gateways.swap(0, first);
            // The clients of a failed gateway must not all move to the same one.
            let random = RandomState::new();
            gateways[1..].sort_by_key(|gateway| random.hash_one((&gateway.local, &gateway.remote)));
        }
        let mut endpoints = Vec::new();
        for gateway in gateways {
            if !client_host_id.is_empty() && gateway.host_id == client_host_id {
                endpoints.extend_from_slice(&gateway.local);
            }
            endpoints.extend_from_slice(&gateway.remote);
        }
        if let Some(own_endpoints) = &self.own_endpoints {
            endpoints.extend_from_slice(&own_endpoints.wildcard);
        }
        endpoints
    }
}
