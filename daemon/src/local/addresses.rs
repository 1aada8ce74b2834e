//! Free ports for the internal listeners of a cluster on this machine.
//!
//! They are free when they are looked for; who is faster afterwards may still take one, which its listener then says.

use anyhow::{Context, Result};
use rand::RngExt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

/// Where ports for internal listeners are looked for: below the range that outgoing connections are given.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Ports tried for one listener.
const ATTEMPTS_MAX: usize = 200;

/// Free addresses on the loopback interface, all different, none of them in `taken`.
pub fn free_addresses(count: usize, reserved: &[SocketAddr]) -> Result<Vec<SocketAddr>> {
    free_addresses_on(&vec![IpAddr::from(Ipv4Addr::LOCALHOST); count], reserved)
}

/// So many of the named addresses, dealt out in turn; those of the loopback interface when none is named.
pub fn round_robin(configured: &[IpAddr], count: usize) -> Vec<IpAddr> {
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST)];
    let hosts = if configured.is_empty() { &loopback[..] } else { configured };
    hosts.iter().copied().cycle().take(count).collect()
}

/// A free address for each of these, all different, none of them in `taken`.
pub fn free_addresses_on(hosts: &[IpAddr], reserved: &[SocketAddr]) -> Result<Vec<SocketAddr>> {
    let mut random = rand::rng();
    // Held until all are drawn, so that none is drawn twice.
    let mut listeners = Vec::new();
    for host in hosts {
        let listener = (0..ATTEMPTS_MAX)
            .map(|_| SocketAddr::new(*host, random.random_range(PORTS)))
            .filter(|address| !reserved.contains(address))
            .find_map(|address| TcpListener::bind(address).ok());
        let (first, last) = (PORTS.start, PORTS.end);
        listeners.push(listener.with_context(|| {
            format!(
                "{host} is not an address of this machine, or has no free TCP port between {first} and {last}"
            )
        })?);
    }
    listeners.iter().map(|listener| Ok(listener.local_addr()?)).collect()
}
