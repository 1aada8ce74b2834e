//! Tests of joining a new machine to the cluster. The machine authenticates with a join token,
//! because it does not have the cluster key yet.

use crate::harness::{Cluster, cluster_key};
use std::sync::Arc;
use tenfour_metadata::{JoinHandler, JoinRequest, MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::{JoinError, JoinToken, request_join};
use tenfour_rdma::ClusterKey;
use tenfour_types::HostPort;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn valid_token_receives_join_handler_payload() {
    let mut cluster = Cluster::new_unstarted_with_replicas(1, 2_000).await;
    // A payload larger than a socket buffer.
    let payload = vec![7; 3 << 20];
    let expected_payload = payload.clone();
    let join_handler: JoinHandler = Arc::new(move |join_request: &JoinRequest| {
        match (join_request.token_id, &join_request.body[..]) {
            (7, b"node") if !join_request.config.users.is_empty() => Ok(payload.clone()),
            _ => Err("it was revoked".into()),
        }
    });
    let config = MetadataServerConfig {
        may_bootstrap: true,
        join_handler: Some(join_handler),
        ..cluster.server_config(1)
    };
    cluster
        .servers
        .insert(1, MetadataServer::start(config).await.unwrap());
    cluster.connect().await;

    let address = HostPort::from(cluster.addresses[&1]);
    let try_join = async |key: ClusterKey, token_id| {
        request_join(&address, &JoinToken::new(&key, token_id), b"node").await
    };
    let join_response = try_join(cluster_key(), 7)
        .await
        .expect("joining should be allowed");
    assert!(join_response.payload == expected_payload && join_response.local_address.is_loopback());
    assert_eq!(
        try_join(cluster_key(), 8).await.err(),
        Some(JoinError::Rejected("it was revoked".to_owned()))
    );
    let foreign_cluster_key = ClusterKey::from_bytes([8; 32]);
    assert_eq!(
        try_join(foreign_cluster_key, 7).await.err(),
        Some(JoinError::UnknownToken(address.clone()))
    );
}
