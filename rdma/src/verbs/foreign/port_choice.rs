//! Chooses the local port that reaches a third-party client. The client names only its own port, by
//! GID and LID.
//!
//! - On Ethernet, the ports in the client's IP subnet reach it. For any other client, the kernel's
//!   route decides.
//! - On InfiniBand, the ports with the client's subnet prefix reach it. Unconnected fabrics often
//!   all have the default prefix, and their LIDs overlap. With that prefix, only a common IPoIB
//!   subnet shows that two ports are on the same fabric.
//!
//! Among the ports that reach a client, those that the operator named win, and take turns.

use std::net::{IpAddr, Ipv6Addr};

const DEFAULT_SUBNET_PREFIX: [u8; 8] = [0xfe, 0x80, 0, 0, 0, 0, 0, 0];

/// A local IP address with the length of its subnet's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InterfaceAddress {
    pub(super) ip: IpAddr,
    pub(super) prefix_bits: u8,
}

impl InterfaceAddress {
    fn is_in_subnet(self, other: IpAddr) -> bool {
        let common_bits = match (self.ip, other) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= u32::from(self.prefix_bits)
    }
}

/// The network that a port is attached to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Attachment {
    pub(super) address: Option<InterfaceAddress>,
    /// `None` on Ethernet.
    pub(super) infiniband_prefix: Option<[u8; 8]>,
    pub(super) supports_dc: bool,
    /// Whether the operator named the port's address.
    pub(super) is_preferred: bool,
}

impl Attachment {
    pub(super) fn is_in_subnet(&self, ip: IpAddr) -> bool {
        self.address.is_some_and(|address| address.is_in_subnet(ip))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ClientPort {
    pub(super) gid: Option<[u8; 16]>,
    /// Zero on Ethernet.
    pub(super) lid: u16,
    pub(super) needs_dc: bool,
}

/// Returns the indexes of the ports to try, in order. The last resort is the first port of the
/// client's kind, so the result is empty only if `ports` is. Successive calls increment `turn`.
pub(super) fn choose_ports(
    ports: &[Attachment],
    client: ClientPort,
    source_address_for: impl Fn(IpAddr) -> Option<IpAddr>,
    turn: usize,
) -> Vec<usize> {
    let select = |indexes: &[usize], predicate: &dyn Fn(&Attachment) -> bool| -> Vec<usize> {
        let indexes = indexes.iter().copied();
        indexes.filter(|index| predicate(&ports[*index])).collect()
    };
    let prefer = |indexes: Vec<usize>, predicate: &dyn Fn(&Attachment) -> bool| {
        let selected = select(&indexes, predicate);
        if selected.is_empty() {
            indexes
        } else {
            selected
        }
    };
    let is_infiniband = client.lid != 0;
    let usable = prefer((0..ports.len()).collect(), &|port| {
        port.infiniband_prefix.is_some() == is_infiniband
    });
    let usable = prefer(usable, &|port| port.supports_dc || !client.needs_dc);
    if usable.len() <= 1 {
        return usable;
    }
    let preferred = prefer(usable.clone(), &|port| port.is_preferred);
    let gid = client.gid.filter(|gid| *gid != [0; 16]);
    let mut chosen = if is_infiniband {
        let prefix = gid.and_then(|gid| gid.first_chunk().copied());
        let same_prefix = select(&usable, &|port| {
            prefix.is_none() || port.infiniband_prefix == prefix
        });
        let mut same_prefix = prefer(same_prefix, &|port| port.is_preferred);
        if let Some(&first) = same_prefix.first()
            && prefix.is_none_or(|prefix| prefix == DEFAULT_SUBNET_PREFIX)
        {
            let first_ip = ports[first].address.map(|address| address.ip);
            same_prefix.retain(|&index| {
                index == first || first_ip.is_some_and(|ip| ports[index].is_in_subnet(ip))
            });
        }
        same_prefix
    } else if let Some(ip) = gid.map(|gid| Ipv6Addr::from(gid).to_canonical()) {
        let same_subnet = select(&usable, &|port| port.is_in_subnet(ip));
        if same_subnet.is_empty() {
            // The default route often leaves through a management port, which the operator did not
            // name.
            source_address_for(ip)
                .map(|source| select(&preferred, &|port| port.is_in_subnet(source)))
                .unwrap_or_default()
        } else {
            prefer(same_subnet, &|port| port.is_preferred)
        }
    } else {
        Vec::new()
    };
    let first_index = turn.checked_rem(chosen.len()).unwrap_or(0);
    chosen.rotate_left(first_index);
    if !chosen.contains(&preferred[0]) {
        chosen.push(preferred[0]);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gid(address: &str) -> [u8; 16] {
        match address.parse().unwrap() {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        }
    }

    fn ethernet(subnet: &str) -> Attachment {
        Attachment {
            address: subnet.split_once('/').map(|(ip, bits)| InterfaceAddress {
                ip: ip.parse().unwrap(),
                prefix_bits: bits.parse().unwrap(),
            }),
            infiniband_prefix: None,
            supports_dc: true,
            is_preferred: false,
        }
    }

    fn infiniband(prefix: &str, subnet: &str) -> Attachment {
        Attachment {
            infiniband_prefix: gid(prefix).first_chunk().copied(),
            ..ethernet(subnet)
        }
    }

    /// Returns the first choices of two successive calls. Every route leaves from 10.0.2.1.
    fn first_choices(ports: &[Attachment], client_address: &str, lid: u16) -> [usize; 2] {
        let client = ClientPort {
            gid: Some(gid(client_address)),
            lid,
            needs_dc: true,
        };
        [0, 1].map(|turn| choose_ports(ports, client, |_| "10.0.2.1".parse().ok(), turn)[0])
    }

    #[test]
    fn ethernet_client_is_served_from_its_subnet_or_by_the_route() {
        let subnets = [
            "10.0.1.1/24",
            "10.0.2.1/24",
            "10.0.4.1/23",
            "10.0.5.1/23",
            "fd00::1/64",
        ];
        let mut ports = subnets.map(ethernet);
        assert_eq!(first_choices(&ports, "10.0.1.9", 0), [0, 0]);
        assert_eq!(first_choices(&ports, "10.0.5.9", 0), [2, 3]);
        assert_eq!(first_choices(&ports, "fd00::9", 0), [4, 4]);
        assert_eq!(first_choices(&ports, "10.9.9.9", 0), [1, 1]);
        assert_eq!(first_choices(&ports, "::", 0), [0, 0]);
        ports[3].is_preferred = true;
        assert_eq!(first_choices(&ports, "10.0.1.9", 0), [0, 0]);
        assert_eq!(first_choices(&ports, "10.0.5.9", 0), [3, 3]);
        assert_eq!(first_choices(&ports, "10.9.9.9", 0), [3, 3]);
        ports[1].is_preferred = true;
        assert_eq!(first_choices(&ports, "10.9.9.9", 0), [1, 1]);
    }

    #[test]
    fn infiniband_ports_take_turns_only_on_one_fabric() {
        let mut ports = [
            infiniband("fe80::", "10.0.1.1/24"),
            infiniband("fe80::", "10.0.2.1/24"),
            infiniband("fe80::", "10.0.1.2/24"),
            infiniband("fec0::", ""),
            infiniband("fec0::", ""),
        ];
        assert_eq!(first_choices(&ports, "fe80::9", 7), [0, 2]);
        assert_eq!(first_choices(&ports, "fec0::9", 7), [3, 4]);
        ports[1].is_preferred = true;
        assert_eq!(first_choices(&ports, "fe80::9", 7), [1, 1]);
    }

    #[test]
    fn port_matches_the_link_layer_and_transport() {
        let mut ports = [
            infiniband("fe80::", "10.0.1.1/24"),
            ethernet("10.0.2.1/24"),
            ethernet("10.0.2.2/24"),
        ];
        ports[1].supports_dc = false;
        assert_eq!(first_choices(&ports, "fe80::9", 7), [0, 0]);
        assert_eq!(first_choices(&ports, "10.0.2.9", 0), [2, 2]);
        assert_eq!(first_choices(&ports[..1], "10.0.2.9", 0), [0, 0]);
    }
}
