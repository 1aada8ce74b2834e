//! Addresses of this machine, as operators give them: in numbers, or by a host's name.
//!
//! A name to listen at is resolved at once: one that resolves to no address of this machine is an error, and so is one that stands for a loopback address alone. But
//! where that is the machine's own name, as in Debian's `/etc/hosts`, services that ask everybody for a proof or a signature listen at all addresses.

use anyhow::{Context, Result};
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs};
use tenfour_rdma::{listen_addresses_for_name, reachable_addresses};
use tenfour_types::{HostPort, is_host_name};

/// Where to listen.
pub fn listen_address(at: &HostPort) -> Result<SocketAddr> {
    match at {
        HostPort::Ip(address) => Ok(*address),
        HostPort::Name(name) => Ok(SocketAddr::new(resolve_local(name.name())?, name.port())),
    }
}

/// The same, for a service that others find by the machine's name and that asks them who they are.
pub fn cluster_listen_address(at: &HostPort) -> Result<SocketAddr> {
    match at {
        HostPort::Ip(address) => Ok(*address),
        HostPort::Name(name) => {
            let found = listen_addresses_for_name(name.name(), resolve(name.name())?)?;
            Ok(SocketAddr::new(first_local(name.name(), found)?, name.port()))
        }
    }
}

/// The same, from an option of the command line.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr> {
    listen_address(&text.parse()?)
}

/// An address without a port.
pub fn parse_ip(text: &str) -> Result<IpAddr> {
    let text = text.trim();
    match text.trim_start_matches('[').trim_end_matches(']').parse() {
        Ok(address) => Ok(address),
        Err(_) if is_host_name(text) => resolve_local(text),
        Err(_) => anyhow::bail!("{text:?} is neither an IP address nor a host name"),
    }
}

fn resolve_local(name: &str) -> Result<IpAddr> {
    first_local(name, reachable_addresses(name, resolve(name)?)?)
}

fn resolve(name: &str) -> Result<Vec<IpAddr>> {
    let addresses =
        (name, 0).to_socket_addrs().with_context(|| format!("failed to resolve the host name {name:?}"))?;
    Ok(addresses.map(|address| address.ip()).collect())
}

/// IPv4 is preferred: not every client speaks IPv6.
fn first_local(name: &str, mut addresses: Vec<IpAddr>) -> Result<IpAddr> {
    addresses.sort_by_key(IpAddr::is_ipv6);
    let local = addresses.iter().find(|address| TcpListener::bind((**address, 0)).is_ok());
    local.copied().with_context(|| {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        format!("{name:?} resolves to {}, which is not an address of this machine", addresses.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_names_and_addresses_resolve() {
        assert_eq!(parse_listen_address("localhost:9000").unwrap().to_string(), "127.0.0.1:9000");
        assert_eq!(parse_listen_address("[::1]:9000").unwrap().to_string(), "[::1]:9000");
        assert_eq!(parse_ip("localhost").unwrap().to_string(), "127.0.0.1");
        assert_eq!(parse_ip("[::1]").unwrap().to_string(), "::1");
        for wrong in ["9000", "localhost", "10.0.0:9000"] {
            assert!(
                parse_listen_address(wrong).unwrap_err().to_string().contains("expected a host and port"),
                "{wrong}"
            );
        }
        assert!(parse_ip("10.0.0.300").unwrap_err().to_string().contains("neither"));
    }
}
