//! Finds free ports for the internal listeners of a single-machine cluster.
//!
//! The ports are not reserved. If another process takes one first, the listener reports the error.

use anyhow::{Context, Result};
use rand::RngExt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

/// Port range for internal listeners, below the ephemeral range.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Ports tried for one listener.
const ATTEMPTS_MAX: usize = 200;

/// Returns `count` distinct free loopback addresses that are not in `reserved_addresses`.
pub fn free_addresses(count: usize, reserved: &[SocketAddr]) -> Result<Vec<SocketAddr>> {
    free_addresses_on(&vec![IpAddr::from(Ipv4Addr::LOCALHOST); count], reserved)
}

/// Assigns `count` addresses round-robin from `configured_hosts`, or the loopback address if it is
/// empty.
pub fn round_robin(configured: &[IpAddr], count: usize) -> Vec<IpAddr> {
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST)];
    let hosts = if configured.is_empty() {
        &loopback[..]
    } else {
        configured
    };
    hosts.iter().copied().cycle().take(count).collect()
}

/// Returns a distinct free address on each of `hosts`, avoiding `reserved_addresses`.
pub fn free_addresses_on(hosts: &[IpAddr], reserved: &[SocketAddr]) -> Result<Vec<SocketAddr>> {
    let mut random = rand::rng();
    // Keep the listeners open until all ports are chosen, so that none is chosen twice.
    let mut listeners = Vec::new();
    for host in hosts {
        let listener = (0..ATTEMPTS_MAX)
            .map(|_| SocketAddr::new(*host, random.random_range(PORTS)))
            .filter(|address| !reserved.contains(address))
            .find_map(|address| TcpListener::bind(address).ok());
        let (first, last) = (PORTS.start, PORTS.end);
        listeners.push(listener.with_context(|| {
            format!(
                "{host} is not an address of this machine, or has no free TCP port between \
                 {first} and {last}"
            )
        })?);
    }
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?))
        .collect()
}
