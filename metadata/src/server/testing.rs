//! Starts in-process replicas for tests that need access to a replica's internals.

use crate::server::{MetadataServer, MetadataServerConfig};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;
use tenfour_metadata_client::api::User;
use tenfour_rdma::ClusterKey;
use tenfour_types::ClusterId;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

static USED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns an address with a port that this function has not returned before. The loopback IP
/// address is derived from the process id, so that other test processes cannot take the port.
pub(crate) fn free_address() -> SocketAddr {
    let [.., pid_high_byte, pid_middle_byte, pid_low_byte] = std::process::id().to_be_bytes();
    let loopback_ip = Ipv4Addr::new(
        127,
        1 + pid_high_byte % 250,
        pid_middle_byte,
        pid_low_byte.max(1),
    );
    loop {
        let address = TcpListener::bind((loopback_ip, 0))
            .unwrap()
            .local_addr()
            .unwrap();
        if USED_PORTS.lock().insert(address.port()) {
            return address;
        }
    }
}

/// Starts a replica in a subdirectory of `dir`. Replica 1 bootstraps a cluster whose members are
/// all of `replica_addresses`.
pub(crate) async fn start_test_replica(
    replica_id: u64,
    replica_addresses: &BTreeMap<u64, SocketAddr>,
    dir: &Path,
) -> MetadataServer {
    let cluster_id = ClusterId([1; 16]);
    let cluster_key = ClusterKey::from_bytes([7; 32]);
    let replica_dir = dir.join(format!("{replica_id}"));
    let config = MetadataServerConfig::new(
        replica_id,
        cluster_id,
        cluster_key,
        replica_addresses.clone(),
        replica_addresses[&replica_id],
        replica_dir,
    );
    let root_user = User {
        access_key: "root".to_owned(),
        display_name: "root".to_owned(),
        secret_key: "secret".to_owned(),
        enabled: true,
        root: true,
    };
    let config = MetadataServerConfig {
        may_bootstrap: replica_id == 1,
        root_user: Some(root_user),
        ..config
    };
    MetadataServer::start(config).await.unwrap()
}
