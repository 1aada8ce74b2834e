//! This host's *rails*. A rail is an RDMA port, which provides an independent network path to the
//! other hosts.
//!
//! If a peer has several addresses, successive connections use them round-robin, to spread traffic
//! over all rails. The kernel's routing table determines which local port leads to each address.
//! Routes are tried in this order:
//!
//! 1. Routes through active RDMA ports, nearest to this process's CPUs (by NUMA distance) first.
//! 2. Routes through interfaces without RDMA.
//! 3. Routes through RDMA ports that are down.

use crate::numa::NumaTopology;
use crate::port::{RdmaPort, list_ports};
use crate::{Endpoint, Provider};
use if_addrs::get_if_addrs;
use parking_lot::Mutex;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the list of ports is cached. Building it reads hundreds of small sysfs files, and a
/// process may connect to many peers at once.
const RAILS_CACHE_TTL: Duration = Duration::from_secs(1);
/// Destination port of the UDP socket that is connected to look up a route. Nothing is sent to it.
const ROUTE_LOOKUP_UDP_PORT: u16 = 9;

/// A snapshot of the host's rails.
pub(crate) struct Rails {
    rails: Vec<Rail>,
    /// Returns the source address that packets to a destination would use.
    source_address_for: fn(IpAddr) -> Option<IpAddr>,
}

struct Rail {
    name: String,
    addresses: Vec<IpAddr>,
    is_active: bool,
    // Used to choose the NUMA nodes for the registered memory pool.
    numa_node: Option<usize>,
    numa_distance: u32,
}

/// The route that a connection would take. The variants are ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Route {
    /// Through an active RDMA port. The value is the port's NUMA distance from this process's CPUs.
    ActiveRail(u32),
    /// Not through any known RDMA port.
    NonRdma,
    /// Through a port that is down.
    InactiveRail,
}

impl Rails {
    pub(crate) fn discover() -> Self {
        Self::read(
            Path::new("/"),
            interface_addresses,
            source_address_for,
            NumaTopology::for_process(),
        )
    }

    /// Like `discover`, but cached for `RAILS_CACHE_TTL`.
    fn discover_cached() -> Arc<Self> {
        static CACHE: Mutex<Option<(Instant, Arc<Rails>)>> = Mutex::new(None);
        let mut cache = CACHE.lock();
        if let Some((read_at, rails)) = &*cache
            && read_at.elapsed() < RAILS_CACHE_TTL
        {
            return rails.clone();
        }
        let rails = Arc::new(Self::discover());
        *cache = Some((Instant::now(), rails.clone()));
        rails
    }

    fn read(
        root_dir: &Path,
        interface_addresses: impl Fn(&str) -> Vec<IpAddr>,
        source_address_for: fn(IpAddr) -> Option<IpAddr>,
        numa_topology: &NumaTopology,
    ) -> Self {
        let to_rail = |port: RdmaPort| {
            let mut addresses: Vec<IpAddr> = port.addresses().collect();
            if addresses.is_empty() {
                // InfiniBand GIDs, for example, contain no IP addresses.
                addresses = port
                    .interface
                    .as_deref()
                    .map(&interface_addresses)
                    .unwrap_or_default();
            }
            addresses.sort_by_key(IpAddr::is_ipv6);
            let name = port.name();
            let is_active = port.is_active;
            let numa_node = port.numa_node;
            Rail {
                name,
                addresses,
                is_active,
                numa_node,
                numa_distance: numa_topology.distance_to(numa_node),
            }
        };
        Self {
            rails: list_ports(root_dir).into_iter().map(to_rail).collect(),
            source_address_for,
        }
    }

    /// Returns one listen address for each active port.
    pub(crate) fn listen_addresses(&self) -> Vec<IpAddr> {
        let listen_address = |rail: &Rail| {
            let address = rail.addresses.first().copied().filter(|_| rail.is_active);
            if address.is_none() {
                tracing::info!(
                    port = rail.name,
                    "not listening on this RDMA port until the process restarts: the port is down or has no IP \
                     address"
                );
            }
            address
        };
        self.rails.iter().filter_map(listen_address).collect()
    }

    /// Returns the NUMA nodes of the active ports closest to this process.
    pub(crate) fn nearest_numa_nodes(&self) -> Vec<usize> {
        let active_rails = || self.rails.iter().filter(|rail| rail.is_active);
        let min_distance = active_rails().map(|rail| rail.numa_distance).min();
        let nearest_rails = active_rails().filter(|rail| Some(rail.numa_distance) == min_distance);
        let mut numa_nodes: Vec<usize> = nearest_rails.filter_map(|rail| rail.numa_node).collect();
        numa_nodes.sort_unstable();
        numa_nodes.dedup();
        numa_nodes
    }

    fn route_to(&self, endpoint: &Endpoint) -> Route {
        let source_address = endpoint
            .ip()
            .filter(|_| !self.rails.is_empty())
            .and_then(self.source_address_for);
        let rail = source_address.and_then(|source_address| {
            self.rails
                .iter()
                .find(|rail| rail.addresses.contains(&source_address))
        });
        match rail {
            Some(Rail {
                is_active: true,
                numa_distance,
                ..
            }) => Route::ActiveRail(*numa_distance),
            Some(_) => Route::InactiveRail,
            None => Route::NonRdma,
        }
    }
}

/// Returns a peer's endpoints in the order in which to try them.
///
/// Adjacent endpoints that use the same provider (transport) are alternative routes to the peer.
/// They are sorted with the best route first. Equally good endpoints are rotated by `start_index`,
/// so that a caller can use them round-robin.
pub(crate) fn order_endpoints_for_connect(
    endpoints: Vec<Endpoint>,
    start_index: usize,
) -> Vec<Endpoint> {
    if !has_alternative_routes(&endpoints) {
        return endpoints;
    }
    let rails = Rails::discover_cached();
    sort_by_route(endpoints, start_index, |endpoint| rails.route_to(endpoint))
}

/// Sorts each run of adjacent `verbs` endpoints by the local RDMA port that leads to them. Ports
/// nearest to this process's CPUs (by NUMA distance) come first, and ports that are down come last.
/// Endpoints of other providers keep their order.
pub fn sort_nearest_first(endpoints: Vec<Endpoint>) -> Vec<Endpoint> {
    if !has_alternative_routes(&endpoints) {
        return endpoints;
    }
    let rails = Rails::discover();
    sort_by_route(endpoints, 0, |endpoint| match endpoint.provider() {
        Provider::Verbs => rails.route_to(endpoint),
        Provider::Shm | Provider::Tcp => Route::NonRdma,
    })
}

fn has_alternative_routes(endpoints: &[Endpoint]) -> bool {
    endpoints
        .windows(2)
        .any(|pair| matches!(pair, [a, b] if a.provider() == b.provider()))
}

fn sort_by_route(
    endpoints: Vec<Endpoint>,
    start_index: usize,
    route_to: impl Fn(&Endpoint) -> Route,
) -> Vec<Endpoint> {
    let mut routed_endpoints: Vec<_> = endpoints
        .into_iter()
        .map(|endpoint| (route_to(&endpoint), endpoint))
        .collect();
    for alternatives in routed_endpoints.chunk_by_mut(|(_, a), (_, b)| a.provider() == b.provider())
    {
        alternatives.sort_by_key(|(route, _)| *route);
        for equal_routes in alternatives.chunk_by_mut(|(a, _), (b, _)| a == b) {
            equal_routes.rotate_left(start_index % equal_routes.len());
        }
    }
    routed_endpoints
        .into_iter()
        .map(|(_, endpoint)| endpoint)
        .collect()
}

fn interface_addresses(interface_name: &str) -> Vec<IpAddr> {
    let address_entries = get_if_addrs().unwrap_or_default().into_iter();
    let matching_entries =
        address_entries.filter(|entry| entry.name == interface_name && !entry.is_link_local());
    matching_entries.map(|entry| entry.ip()).collect()
}

/// Identifies this host until it reboots, also across containers. Empty if unknown.
pub fn host_id() -> String {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    boot_id.unwrap_or_default().trim().to_owned()
}

/// Returns the source address that the kernel would use to reach `destination`. Sends nothing.
pub fn source_address_for(destination: IpAddr) -> Option<IpAddr> {
    let wildcard_address: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((wildcard_address, 0)).ok()?;
    socket.connect((destination, ROUTE_LOOKUP_UDP_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::port::{TWO_NIC_SYSFS, mock_sysfs};

    /// Returns mock rails for three RDMA ports. The ports on 10.0.1.0/24 and 10.0.2.0/24 are
    /// active, and the one on 10.0.3.0/24 is down. The subnet 10.0.9.0/24 is on an interface
    /// without RDMA.
    fn mock_rails(allowed_cpus: &[usize]) -> Rails {
        let root_dir = mock_sysfs(TWO_NIC_SYSFS);
        let numa_topology = NumaTopology::read(root_dir.path(), |cpu| allowed_cpus.contains(&cpu));
        let interface_addresses = |interface: &str| match interface {
            "ib0" => vec!["2001:db8::4".parse().unwrap(), "10.0.1.4".parse().unwrap()],
            "ib1" => vec!["10.0.3.4".parse().unwrap()],
            interface => {
                panic!("unexpected lookup of {interface}, whose GIDs already contain addresses")
            }
        };
        let source_address_for = |destination: IpAddr| match destination {
            IpAddr::V4(destination) => {
                Some(Ipv4Addr::new(10, 0, destination.octets()[2], 4).into())
            }
            IpAddr::V6(_) => None,
        };
        Rails::read(
            root_dir.path(),
            interface_addresses,
            source_address_for,
            &numa_topology,
        )
    }

    fn sorted_endpoints(rails: &Rails, endpoints: &[&str], start_index: usize) -> Vec<String> {
        let endpoints = endpoints.iter().map(|text| text.parse().unwrap()).collect();
        let ordered_endpoints =
            sort_by_route(endpoints, start_index, |endpoint| rails.route_to(endpoint));
        ordered_endpoints.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn peers_are_spread_over_active_ports() {
        let rails = mock_rails(&[0, 1, 2, 3]);
        let expected: Vec<IpAddr> = vec!["10.0.1.4".parse().unwrap(), "10.0.2.4".parse().unwrap()];
        assert_eq!(rails.listen_addresses(), expected);
        let [down_endpoint, first_active_endpoint, second_active_endpoint] =
            ["verbs:10.0.3.7:1", "verbs:10.0.1.7:1", "verbs:10.0.2.7:1"];
        let peer_endpoints = [
            down_endpoint,
            first_active_endpoint,
            second_active_endpoint,
            "shm:/a",
            "tcp:10.0.9.7:1",
            "tcp:10.0.2.7:1",
        ];
        let sorted_non_verbs_endpoints = ["shm:/a", "tcp:10.0.2.7:1", "tcp:10.0.9.7:1"];
        assert_eq!(
            sorted_endpoints(&rails, &peer_endpoints, 6),
            [
                &[first_active_endpoint, second_active_endpoint, down_endpoint][..],
                &sorted_non_verbs_endpoints
            ]
            .concat()
        );
        assert_eq!(
            sorted_endpoints(&rails, &peer_endpoints, 7),
            [
                &[second_active_endpoint, first_active_endpoint, down_endpoint][..],
                &sorted_non_verbs_endpoints
            ]
            .concat()
        );
    }

    #[test]
    fn numa_bound_process_prefers_local_device() {
        let peer_endpoints = ["verbs:10.0.1.7:1", "verbs:10.0.2.7:1"];
        for start_index in 0..2 {
            assert_eq!(
                sorted_endpoints(&mock_rails(&[0]), &peer_endpoints, start_index),
                peer_endpoints
            );
            assert_eq!(
                sorted_endpoints(&mock_rails(&[2, 3]), &peer_endpoints, start_index),
                [peer_endpoints[1], peer_endpoints[0]]
            );
        }
        assert_eq!(
            [&[1][..], &[3], &[0, 3]].map(|cpus| mock_rails(cpus).nearest_numa_nodes()),
            [vec![0], vec![1], vec![0, 1]]
        );
    }

    #[test]
    fn source_address_comes_from_kernel_route() {
        let loopback = "127.0.0.2".parse().unwrap();
        assert!(source_address_for(loopback).is_some_and(|source| source.is_loopback()));
        assert!(interface_addresses("lo").contains(&"127.0.0.1".parse().unwrap()));
    }
}
