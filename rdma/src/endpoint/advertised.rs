//! The endpoints that a process advertises to its peers. A shared-memory (`shm`) endpoint includes
//! a host id, as in `shm@41d6a3c8b2f0917e:/run/tenfour/node.sock`. Network endpoints, such as
//! `tcp:10.0.0.4:9201` and `verbs:10.0.0.4:9201`, have no host id.
//!
//! A socket path is meaningful on one host only. The host id keeps other hosts from trying the
//! path, where they might find an unrelated socket.
//!
//! The host id is only a hint, not a security measure. Peers authenticate with the cluster's shared
//! key during the handshake. The listening service also makes its own checks before it accepts a
//! connection.

use crate::{Endpoint, EndpointError};
use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

/// Identifies a host until its next reboot. Processes with the same id can share memory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct HostId(u64);

/// An endpoint as advertised to peers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdvertisedEndpoint {
    pub endpoint: Endpoint,
    /// The host on which the endpoint's unix socket exists. `None` for network endpoints, and if
    /// the host id is unknown.
    pub host: Option<HostId>,
}

impl HostId {
    /// Returns this host's id, which is derived from the kernel's boot id and changes at reboot.
    /// Returns `None` if the boot id cannot be read.
    pub fn current() -> Option<Self> {
        static CURRENT_HOST_ID: OnceLock<Option<HostId>> = OnceLock::new();
        *CURRENT_HOST_ID.get_or_init(|| {
            let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
            let boot_id_hash =
                blake3::derive_key("tenfour host identity v1", boot_id.trim().as_bytes());
            Some(Self(u64::from_le_bytes(*boot_id_hash.first_chunk()?)))
        })
    }
}

impl AdvertisedEndpoint {
    /// Returns the advertised form of an endpoint that this process listens on.
    pub fn local(endpoint: Endpoint) -> Self {
        let host_id = match endpoint {
            Endpoint::Shm(_) => HostId::current(),
            _ => None,
        };
        Self {
            endpoint,
            host: host_id,
        }
    }

    /// Returns false if the endpoint is a unix socket on another host, and true otherwise. Does not
    /// contact the peer.
    pub fn is_reachable(&self) -> bool {
        self.host.is_none() || self.host == HostId::current()
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}", self.0)
    }
}

impl fmt::Display for AdvertisedEndpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.endpoint, self.host) {
            (Endpoint::Shm(path), Some(host_id)) => write!(out, "shm@{host_id}:{}", path.display()),
            (endpoint, _) => endpoint.fmt(out),
        }
    }
}

impl FromStr for AdvertisedEndpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let Some(host_id_and_path) = text.strip_prefix("shm@") else {
            return Ok(Self {
                endpoint: text.parse()?,
                host: None,
            });
        };
        let (host_id_hex, path) = host_id_and_path.split_once(':').unwrap_or_default();
        let endpoint = format!("shm:{path}").parse()?;
        let is_valid_hex =
            host_id_hex.len() == 16 && host_id_hex.bytes().all(|byte| byte.is_ascii_hexdigit());
        let parsed_id = u64::from_str_radix(host_id_hex, 16)
            .ok()
            .filter(|_| is_valid_hex);
        let host_id = parsed_id
            .map(HostId)
            .ok_or_else(|| EndpointError::new(text))?;
        Ok(Self {
            endpoint,
            host: Some(host_id),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_is_reachable_only_on_its_host() {
        let local_endpoint = AdvertisedEndpoint::local("shm:/run/a.sock".parse().unwrap());
        let parsed: AdvertisedEndpoint = local_endpoint.to_string().parse().unwrap();
        assert_eq!(parsed, local_endpoint);
        assert!(local_endpoint.host.is_some() && local_endpoint.is_reachable());
        let remote_endpoint: AdvertisedEndpoint =
            "shm@0123456789abcdef:/run/a.sock".parse().unwrap();
        assert!(!remote_endpoint.is_reachable());
        assert_eq!(
            remote_endpoint.to_string(),
            "shm@0123456789abcdef:/run/a.sock"
        );
    }

    #[test]
    fn host_id_is_optional_and_validated() {
        for text in [
            "tcp:127.0.0.1:7001",
            "verbs:10.77.0.1:7001",
            "shm:/run/a.sock",
        ] {
            let advertised: AdvertisedEndpoint = text.parse().unwrap();
            assert_eq!(
                (advertised.to_string().as_str(), advertised.is_reachable()),
                (text, true)
            );
        }
        for text in [
            "shm@:/run/a",
            "shm@12:/run/a",
            "shm@0123456789abcdef",
            "shm@0123456789abcdef:",
            "shm@+123456789abcdef:/a",
        ] {
            assert!(text.parse::<AdvertisedEndpoint>().is_err(), "{text}");
        }
    }
}
