//! Checks the network path between two hosts: MTU, latency, clock skew and ports. The peer must be
//! running `tenfour doctor --serve`.

mod client;
mod datagrams;
mod server;
mod session;

pub use client::check_network_path;
pub use server::serve;

use super::roles::HostConfig;
use anyhow::{Context, Result};
use tenfour_rdma::ClusterKey;

/// Default address of `--serve`, for both TCP and UDP.
pub const DEFAULT_LISTEN_ADDRESS: &str = "0.0.0.0:9301";
const DEFAULT_PORT: u16 = 9301;
/// UDP destination port of RoCE v2.
const ROCE_PORT: u16 = 4791;

/// Returns the cluster key, which the two hosts use to authenticate each other.
fn cluster_key(host_config: &HostConfig) -> Result<ClusterKey> {
    let cluster_section = host_config.cluster_section.as_ref();
    let cluster_section = cluster_section.context(
        "both hosts need the cluster key to authenticate: pass a configuration file with --config",
    )?;
    cluster_section.read_cluster_key()
}

#[cfg(test)]
mod tests {
    use super::server::{accept_loop, open_test_ports};
    use super::*;
    use crate::finding::{Finding, Severity, find_by_prefix};
    use crate::roles::{ListenEndpoint, Role};
    use crate::root::HostRoot;
    use std::sync::Arc;
    use tokio::net::TcpListener;

    fn host_config_with_key(
        key_byte: u8,
        dir: &tempfile::TempDir,
        listen_ports: &[u16],
    ) -> HostConfig {
        let key_file = dir.path().join(format!("{key_byte}.key"));
        std::fs::write(&key_file, hex::encode([key_byte; 32])).unwrap();
        let cluster_toml = format!(
            "id = '00'\nkey_file = '{}'\nmetadata = []",
            key_file.display()
        );
        let make_endpoint = |port: &u16| ListenEndpoint {
            address: format!("127.0.0.1:{port}").parse().unwrap(),
            is_tcp: true,
            is_rdma: false,
        };
        let role = Role {
            name: "node",
            endpoints: listen_ports.iter().map(make_endpoint).collect(),
            ..Role::default()
        };
        HostConfig {
            roles: vec![role],
            cluster_section: toml::from_str(&cluster_toml).ok(),
            ..HostConfig::default()
        }
    }

    async fn check_loopback_path(client_key_byte: u8) -> Result<Vec<Finding>> {
        let dir = tempfile::tempdir()?;
        let host_root = Arc::new(HostRoot::new("/"));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let peer_address = listener.local_addr()?.to_string();
        // Configure one port that is in use and one that is free.
        let occupied_listener = TcpListener::bind("127.0.0.1:0").await?;
        let free_port = TcpListener::bind("127.0.0.1:0").await?.local_addr()?.port();
        let server_config = host_config_with_key(
            7,
            &dir,
            &[occupied_listener.local_addr()?.port(), free_port],
        );
        let server_host_root = host_root.clone();
        let server_task = tokio::spawn(async move {
            accept_loop(
                &server_host_root,
                &server_config,
                &cluster_key(&server_config)?,
                &listener,
            )
            .await
        });
        let check_result = check_network_path(
            &host_root,
            &host_config_with_key(client_key_byte, &dir, &[]),
            &peer_address,
        )
        .await;
        server_task.abort();
        check_result
    }

    #[tokio::test]
    async fn path_is_measured() {
        let findings = check_loopback_path(7).await.unwrap();
        // The severity depends on this machine's load, so it is not checked.
        assert_eq!(
            find_by_prefix(&findings, "round trip to 127.0.0.1").topic,
            "path"
        );
        assert_eq!(
            find_by_prefix(&findings, "the two hosts' clocks differ by").severity,
            Severity::Ok
        );
        assert_eq!(
            find_by_prefix(&findings, "packets of ").severity,
            Severity::Ok
        );
        let reachable_count = findings
            .iter()
            .filter(|finding| finding.text.contains("is reachable"))
            .count();
        assert_eq!(reachable_count, 2, "{findings:#?}");
    }

    #[tokio::test]
    async fn wrong_key_is_rejected() {
        let error = format!("{:#}", check_loopback_path(8).await.unwrap_err());
        assert!(error.contains("key"), "{error}");
    }

    #[tokio::test]
    async fn loopback_ports_are_offered_only_to_a_local_peer() {
        let dir = tempfile::tempdir().unwrap();
        let config = host_config_with_key(7, &dir, &[0]);
        for (local_ip, port_count) in [("127.0.0.1", 1), ("192.0.2.1", 0)] {
            let (ports, _) = open_test_ports(&config, local_ip.parse().unwrap()).await;
            assert_eq!(ports.len(), port_count, "{local_ip}");
        }
    }
}
