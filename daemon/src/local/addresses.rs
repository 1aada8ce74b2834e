//! Finds free ports for the internal listeners of a single-machine cluster.
//!
//! A port is only checked, not held. If another process takes it first, the listener fails to bind
//! and reports that error.

use anyhow::{Context, Result};
use rand::RngExt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

/// Port range for internal listeners, below the ephemeral range.
const PORT_RANGE: std::ops::Range<u16> = 20_000..32_000;
/// Maximum number of ports to try for one listener.
const ATTEMPTS_MAX: usize = 200;

/// Returns `count` distinct free loopback addresses that are not in `reserved_addresses`.
pub fn find_free_loopback_addresses(
    count: usize,
    reserved_addresses: &[SocketAddr],
) -> Result<Vec<SocketAddr>> {
    find_free_addresses(
        &vec![IpAddr::from(Ipv4Addr::LOCALHOST); count],
        reserved_addresses,
    )
}

/// Picks an IP address for each of `count` processes, round-robin from `configured_ips`. If that
/// list is empty, every process gets the loopback address.
pub fn assign_ips_round_robin(configured_ips: &[IpAddr], count: usize) -> Vec<IpAddr> {
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST)];
    let ips = if configured_ips.is_empty() {
        &loopback[..]
    } else {
        configured_ips
    };
    ips.iter().copied().cycle().take(count).collect()
}

/// Returns one socket address with a free port for each IP address in `ips`. The results are
/// distinct, and none is in `reserved_addresses`.
pub fn find_free_addresses(
    ips: &[IpAddr],
    reserved_addresses: &[SocketAddr],
) -> Result<Vec<SocketAddr>> {
    let mut rng = rand::rng();
    // Keep the listeners open until all ports are chosen, so that none is chosen twice.
    let mut listeners = Vec::new();
    for ip in ips {
        let listener = (0..ATTEMPTS_MAX)
            .map(|_| SocketAddr::new(*ip, rng.random_range(PORT_RANGE)))
            .filter(|address| !reserved_addresses.contains(address))
            .find_map(|address| TcpListener::bind(address).ok());
        let range_start = PORT_RANGE.start;
        let range_end = PORT_RANGE.end;
        listeners.push(listener.with_context(|| {
            format!(
                "{ip} is not an address of this machine, or has no free TCP port between \
                 {range_start} and {range_end}"
            )
        })?);
    }
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?))
        .collect()
}
