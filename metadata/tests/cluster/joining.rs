//! Machines that have a token and no key.

use crate::harness::{Cluster, key};
use std::sync::Arc;
use tenfour_metadata::{HandOut, Joiner, MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::{JoinError, JoinToken, ask_to_join};
use tenfour_rdma::ClusterKey;
use tenfour_types::HostPort;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_proves_a_token_is_given_what_the_process_says() {
    let mut cluster = Cluster::prepare_replicas(1, 2_000).await;
    // Some that no socket takes at once.
    let given = vec![7; 3 << 20];
    let expected = given.clone();
    let hand_out: HandOut = Arc::new(move |joiner: &Joiner| match (joiner.token, &joiner.request[..]) {
        (7, b"node") if !joiner.config.users.is_empty() => Ok(given.clone()),
        _ => Err("it was revoked".into()),
    });
    let config = MetadataServerConfig { bootstrap: true, hand_out: Some(hand_out), ..cluster.config(1) };
    cluster.servers.insert(1, MetadataServer::start(config).await.unwrap());
    cluster.connect().await;

    let at = HostPort::from(cluster.addresses[&1]);
    let ask = async |key: ClusterKey, token| ask_to_join(&at, &JoinToken::new(&key, token), b"node").await;
    let welcome = ask(key(), 7).await.expect("it may join");
    assert!(welcome.given == expected && welcome.own_address.is_loopback());
    assert_eq!(ask(key(), 8).await.err(), Some(JoinError::Refused("it was revoked".to_owned())));
    let foreign = ClusterKey::from_bytes([8; 32]);
    assert_eq!(ask(foreign, 7).await.err(), Some(JoinError::Unknown(at.clone())));
}
