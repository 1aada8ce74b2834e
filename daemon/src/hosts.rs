//! Resolves listen addresses, which operators give as IP addresses or host names.
//!
//! A host name is resolved immediately, and must resolve to an address of this machine. Only the
//! name `localhost` may resolve to a loopback address.
//!
//! There is one exception. On some systems, such as Debian, `/etc/hosts` maps the machine's own
//! name only to loopback. A service that authenticates its peers then listens on the wildcard
//! address instead of failing.

use anyhow::{Context, Result};
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs};
use tenfour_rdma::{listen_addresses_for_name, reachable_addresses};
use tenfour_types::{HostPort, is_host_name};

pub fn resolve_listen_address(host_port: &HostPort) -> Result<SocketAddr> {
    match host_port {
        HostPort::Ip(address) => Ok(*address),
        HostPort::Name(name) => Ok(SocketAddr::new(
            resolve_to_local_ip(name.name())?,
            name.port(),
        )),
    }
}

/// Like `resolve_listen_address`, but returns the wildcard address if the machine's own name
/// resolves only to loopback. Use it only for a service that authenticates its peers.
pub fn resolve_or_use_wildcard(host_port: &HostPort) -> Result<SocketAddr> {
    match host_port {
        HostPort::Ip(address) => Ok(*address),
        HostPort::Name(name) => {
            let addresses = listen_addresses_for_name(name.name(), lookup_host(name.name())?)?;
            Ok(SocketAddr::new(
                first_bindable_address(name.name(), addresses)?,
                name.port(),
            ))
        }
    }
}

/// Parses and resolves a listen address from the command line.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr> {
    resolve_listen_address(&text.parse()?)
}

/// Parses an IP address, or resolves a host name of this machine. `text` has no port.
pub fn parse_or_resolve_ip(text: &str) -> Result<IpAddr> {
    let text = text.trim();
    match text.trim_start_matches('[').trim_end_matches(']').parse() {
        Ok(address) => Ok(address),
        Err(_) if is_host_name(text) => resolve_to_local_ip(text),
        Err(_) => anyhow::bail!("{text:?} is neither an IP address nor a host name"),
    }
}

fn resolve_to_local_ip(name: &str) -> Result<IpAddr> {
    first_bindable_address(name, reachable_addresses(name, lookup_host(name)?)?)
}

fn lookup_host(name: &str) -> Result<Vec<IpAddr>> {
    let addresses = (name, 0)
        .to_socket_addrs()
        .with_context(|| format!("failed to resolve the host name {name:?}"))?;
    Ok(addresses.map(|address| address.ip()).collect())
}

/// Returns the first address that can be bound. Prefers IPv4, since not every client supports IPv6.
fn first_bindable_address(name: &str, mut addresses: Vec<IpAddr>) -> Result<IpAddr> {
    addresses.sort_by_key(IpAddr::is_ipv6);
    let local_address = addresses
        .iter()
        .find(|address| TcpListener::bind((**address, 0)).is_ok());
    local_address.copied().with_context(|| {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        format!(
            "{name:?} resolves to {}, which is not an address of this machine",
            addresses.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_names_and_addresses_resolve() {
        assert_eq!(
            parse_listen_address("localhost:9000").unwrap().to_string(),
            "127.0.0.1:9000"
        );
        assert_eq!(
            parse_listen_address("[::1]:9000").unwrap().to_string(),
            "[::1]:9000"
        );
        assert_eq!(
            parse_or_resolve_ip("localhost").unwrap().to_string(),
            "127.0.0.1"
        );
        assert_eq!(parse_or_resolve_ip("[::1]").unwrap().to_string(), "::1");
        for invalid_text in ["9000", "localhost", "10.0.0:9000"] {
            assert!(
                parse_listen_address(invalid_text)
                    .unwrap_err()
                    .to_string()
                    .contains("expected a host and port"),
                "{invalid_text}"
            );
        }
        assert!(
            parse_or_resolve_ip("10.0.0.300")
                .unwrap_err()
                .to_string()
                .contains("neither")
        );
    }
}
