//! Endpoints of the fabric, the network over which tenfour's processes exchange data. An endpoint
//! names a provider (transport) and an address, for example `shm:/path/fabric.sock`,
//! `tcp:127.0.0.1:7001`, `tcp:node-4.lan:7001` or `verbs:10.77.0.1:7001`.
//!
//! Every build can parse all kinds of endpoint. [`Provider::check_available`] reports whether this
//! build and host can use a provider.

pub(crate) mod advertised;
pub(crate) mod resolve;

use resolve::{listen_addresses_for_name, reachable_addresses, resolve};
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use tenfour_types::{HostName, HostPort};
use thiserror::Error;

/// A transport that carries the fabric's READ, WRITE and SEND operations.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Provider {
    /// Shared memory between processes of one host.
    Shm,
    /// A TCP stream.
    Tcp,
    /// An RDMA device: InfiniBand, RoCE, Soft-RoCE.
    Verbs,
}

/// The reason why this process cannot use a provider, such as a missing build feature or device.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{reason}")]
pub struct Unavailable {
    reason: String,
}

impl Unavailable {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
        }
    }
}

impl fmt::Display for Provider {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Shm => "shm",
            Self::Tcp => "tcp",
            Self::Verbs => "verbs",
        })
    }
}

impl FromStr for Provider {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        match text {
            "shm" => Ok(Self::Shm),
            "tcp" => Ok(Self::Tcp),
            "verbs" => Ok(Self::Verbs),
            _ => Err(EndpointError::new(text)),
        }
    }
}

/// An address to listen on or connect to.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Endpoint {
    /// The path of the unix socket through which the shared memory is set up.
    Shm(PathBuf),
    /// An IP address and port.
    Tcp(SocketAddr),
    /// An RDMA device's IP address, and an RDMA connection manager (CM) port.
    Verbs(SocketAddr),
    /// Like `Tcp`, with a host name that is resolved for each connection.
    TcpHost(HostName),
    /// Like `Verbs`, with a host name for the device's address.
    VerbsHost(HostName),
}

/// An endpoint could not be parsed. The valid forms are `shm:PATH`, `tcp:ADDRESS:PORT` and
/// `verbs:ADDRESS:PORT`, where `ADDRESS` is an IP address or a host name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid fabric endpoint {text:?}: expected shm:PATH, tcp:ADDRESS:PORT or verbs:ADDRESS:PORT"
)]
pub struct EndpointError {
    text: String,
}

impl EndpointError {
    pub(crate) fn new(text: &str) -> Self {
        Self {
            text: text.to_owned(),
        }
    }
}

impl Endpoint {
    /// Creates a `tcp` endpoint.
    pub fn tcp(host_port: HostPort) -> Self {
        match host_port {
            HostPort::Ip(address) => Self::Tcp(address),
            HostPort::Name(name) => Self::TcpHost(name),
        }
    }

    /// Creates a `verbs` endpoint.
    pub fn verbs(host_port: HostPort) -> Self {
        match host_port {
            HostPort::Ip(address) => Self::Verbs(address),
            HostPort::Name(name) => Self::VerbsHost(name),
        }
    }

    pub fn provider(&self) -> Provider {
        match self {
            Self::Shm(_) => Provider::Shm,
            Self::Tcp(_) | Self::TcpHost(_) => Provider::Tcp,
            Self::Verbs(_) | Self::VerbsHost(_) => Provider::Verbs,
        }
    }

    /// Resolves the host name, and returns one endpoint for each of its addresses, in the order to
    /// try them. An endpoint without a host name is returned unchanged.
    pub async fn resolve(&self) -> io::Result<Vec<Self>> {
        Ok(match self {
            Self::TcpHost(name) => resolve(name).await?.into_iter().map(Self::Tcp).collect(),
            Self::VerbsHost(name) => resolve(name).await?.into_iter().map(Self::Verbs).collect(),
            Self::Shm(_) | Self::Tcp(_) | Self::Verbs(_) => vec![self.clone()],
        })
    }

    /// Resolves a host name into the addresses to listen on. For `verbs`, the name must resolve to
    /// an IP address of the RDMA device.
    pub(crate) async fn resolve_for_listen(&self) -> io::Result<Vec<Self>> {
        let resolved_endpoints = self.resolve().await?;
        let resolved_ips = resolved_endpoints.iter().filter_map(Self::ip).collect();
        Ok(match self {
            Self::TcpHost(name) => {
                let listen_ips = listen_addresses_for_name(name.name(), resolved_ips)?.into_iter();
                listen_ips
                    .map(|ip| Self::Tcp(SocketAddr::new(ip, name.port())))
                    .collect()
            }
            Self::VerbsHost(name) => {
                let listen_ips = reachable_addresses(name.name(), resolved_ips)?.into_iter();
                listen_ips
                    .map(|ip| Self::Verbs(SocketAddr::new(ip, name.port())))
                    .collect()
            }
            Self::Shm(_) | Self::Tcp(_) | Self::Verbs(_) => resolved_endpoints,
        })
    }

    /// Returns the IP address, or `None` for a socket path or a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::Tcp(address) | Self::Verbs(address) => Some(address.ip()),
            Self::Shm(_) | Self::TcpHost(_) | Self::VerbsHost(_) => None,
        }
    }

    /// Returns the endpoint to advertise to peers. `self` is the configured endpoint, and
    /// `bound_endpoint` is where the listener was actually bound. If `self` has a host name, the
    /// result is that name with the bound port. Otherwise it is `bound_endpoint`.
    pub(crate) fn endpoint_to_advertise(&self, bound_endpoint: Self) -> Self {
        match (self, bound_endpoint) {
            (Self::TcpHost(name), Self::Tcp(address)) => {
                Self::TcpHost(name.with_port(address.port()))
            }
            (Self::VerbsHost(name), Self::Verbs(address)) => {
                Self::VerbsHost(name.with_port(address.port()))
            }
            (_, bound_endpoint) => bound_endpoint,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shm(path) => write!(out, "shm:{}", path.display()),
            Self::Tcp(address) => write!(out, "tcp:{address}"),
            Self::Verbs(address) => write!(out, "verbs:{address}"),
            Self::TcpHost(name) => write!(out, "tcp:{name}"),
            Self::VerbsHost(name) => write!(out, "verbs:{name}"),
        }
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let parse_error = || EndpointError::new(text);
        match text.split_once(':').ok_or_else(parse_error)? {
            ("shm", path) if !path.is_empty() => Ok(Self::Shm(path.into())),
            ("tcp", address) => address.parse().map(Self::tcp).map_err(|_| parse_error()),
            ("verbs", address) => address.parse().map(Self::verbs).map_err(|_| parse_error()),
            _ => Err(parse_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_round_trip() {
        for text in [
            "shm:/run/tenfour/fabric.sock",
            "tcp:127.0.0.1:7001",
            "tcp:[::1]:7001",
            "verbs:10.77.0.1:7001",
            "tcp:node-4.lan:7001",
            "verbs:node-4.ib:7001",
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "shm:",
            "tcp:",
            "tcp:10.0.0:1",
            "verbs:rxe0",
            "udp:127.0.0.1:1",
            "/run/x",
        ] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }
}
