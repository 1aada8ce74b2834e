//! The path between two hosts: packet sizes, latency, clocks and ports, measured with `tenfour doctor --serve` at the other end.

mod client;
mod datagrams;
mod server;
mod talk;

pub use client::check;
pub use server::serve;

use super::roles::Configured;
use anyhow::{Context, Result};
use tenfour_rdma::ClusterKey;

/// Where it is served, if nothing else is said: TCP and UDP.
pub const SERVED_AT: &str = "0.0.0.0:9301";
const PORT: u16 = 9301;
/// Where RoCE v2 sends its packets.
const ROCE_PORT: u16 = 4791;

/// Only members of the cluster are answered.
fn key_of(configured: &Configured) -> Result<ClusterKey> {
    let cluster = configured.cluster.as_ref();
    let cluster =
        cluster.context("both ends prove the cluster's key: name a configuration file with --config")?;
    cluster.cluster_key()
}

#[cfg(test)]
mod tests {
    use super::server::answer_all;
    use super::*;
    use crate::finding::{Finding, Verdict, found};
    use crate::roles::{Place, Role};
    use crate::root::Root;
    use std::sync::Arc;
    use tokio::net::TcpListener;

    fn configured(key: u8, folder: &tempfile::TempDir, ports: &[u16]) -> Configured {
        let file = folder.path().join(format!("{key}.key"));
        std::fs::write(&file, hex::encode([key; 32])).unwrap();
        let cluster = format!("id = '00'\nkey_file = '{}'\nmetadata = []", file.display());
        let place = |port: &u16| Place {
            address: format!("127.0.0.1:{port}").parse().unwrap(),
            is_tcp: true,
            is_rdma: false,
        };
        let role = Role { name: "node", places: ports.iter().map(place).collect(), ..Role::default() };
        Configured { roles: vec![role], cluster: toml::from_str(&cluster).ok(), needs_rdma: false }
    }

    async fn checked(own_key: u8) -> Result<Vec<Finding>> {
        let folder = tempfile::tempdir()?;
        let root = Arc::new(Root::new("/"));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let peer = listener.local_addr()?.to_string();
        // One port that something listens at, and one that is free.
        let taken = TcpListener::bind("127.0.0.1:0").await?;
        let free = TcpListener::bind("127.0.0.1:0").await?.local_addr()?.port();
        let theirs = configured(7, &folder, &[taken.local_addr()?.port(), free]);
        let served = root.clone();
        let server =
            tokio::spawn(async move { answer_all(&served, &theirs, &key_of(&theirs)?, &listener).await });
        let findings = check(&root, &configured(own_key, &folder, &[]), &peer).await;
        server.abort();
        findings
    }

    #[tokio::test]
    async fn a_path_is_measured() {
        let findings = checked(7).await.unwrap();
        // How quickly depends on what else this machine does.
        assert_eq!(found(&findings, "127.0.0.1 answers within").about, "path");
        assert_eq!(found(&findings, "the clocks differ by").verdict, Verdict::Well);
        assert_eq!(found(&findings, "packets of ").verdict, Verdict::Well);
        let reached = findings.iter().filter(|finding| finding.text.contains("can be reached")).count();
        assert_eq!(reached, 2, "{findings:#?}");
    }

    #[tokio::test]
    async fn strangers_are_not_answered() {
        let error = format!("{:#}", checked(8).await.unwrap_err());
        assert!(error.contains("key"), "{error}");
    }
}
