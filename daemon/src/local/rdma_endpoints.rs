//! RDMA endpoints of the gateways in a single-machine cluster. Each gateway has a Unix socket and a
//! network address. The gateways share one IP address, and use consecutive ports.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The endpoints on which one gateway serves S3 over RDMA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RdmaEndpoints {
    /// Network address for the `tcp` transport. The `verbs` transport uses it too, if the IP
    /// address belongs to an RDMA device.
    pub address: SocketAddr,
    /// Unix socket for clients on this host (the `shm` transport).
    pub socket_path: PathBuf,
}

impl RdmaEndpoints {
    /// Returns the value of the gateway's `rdma_listen` option.
    pub fn to_listen_option(&self) -> Vec<String> {
        vec![
            self.address.to_string(),
            self.socket_path.display().to_string(),
        ]
    }

    /// Formats the endpoints in the syntax that clients use.
    pub fn to_client_string(&self) -> String {
        format!("tcp:{}  shm:{}", self.address, self.socket_path.display())
    }
}

/// Returns the endpoints of the named gateways, or none if `first_address` is `None`.
pub fn rdma_endpoints(
    first_address: Option<SocketAddr>,
    gateway_names: &[String],
    socket_dir: &Path,
) -> Vec<RdmaEndpoints> {
    let Some(first_address) = first_address else {
        return Vec::new();
    };
    let endpoints_for_gateway = |(offset, name): (u16, &String)| RdmaEndpoints {
        address: SocketAddr::new(
            first_address.ip(),
            first_address.port().saturating_add(offset),
        ),
        socket_path: socket_dir.join(name).with_extension("s3"),
    };
    (0..)
        .zip(gateway_names)
        .map(endpoints_for_gateway)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_increment_and_sockets_are_named_after_gateways() {
        let gateway_names = ["gateway-1".to_owned(), "gateway-2".to_owned()];
        let first_address = "127.0.0.1:9100".parse().unwrap();
        assert_eq!(rdma_endpoints(None, &gateway_names, Path::new("/run")), []);
        let endpoints = rdma_endpoints(Some(first_address), &gateway_names, Path::new("/run"));
        assert_eq!(
            endpoints[1].to_listen_option(),
            ["127.0.0.1:9101", "/run/gateway-2.s3"]
        );
        assert_eq!(
            endpoints[0].to_client_string(),
            "tcp:127.0.0.1:9100  shm:/run/gateway-1.s3"
        );
    }
}
