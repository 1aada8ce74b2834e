//! The ports of an RDMA device, and selection of a queue pair's source GID (global identifier, the
//! RDMA network address).
//!
//! RoCE requires both ends to use the same address family and RoCE version, but the peer's GID
//! reveals only the family. We therefore choose the version that clients are known to use:
//!
//! - For IPv4 and global IPv6 peers, we select RoCE v2, which all known clients use.
//! - For link-local peers, we select the port's first link-local GID, preferring RoCE v1. That GID
//!   is normally at index 0, which the test clients of AMD's hipObject library also use.

use super::super::context::Context;
use super::super::device::SYSFS_DEVICES_DIR;
use super::super::return_code::check_return_code;
use crate::verbs::sys::{
    ibv_gid, ibv_mtu, ibv_port_attr, ibv_port_state, ibv_query_gid, ibv_query_port,
};
use std::io;
use std::mem::zeroed;
use std::net::IpAddr;
use std::path::Path;

/// Maximum number of GID table entries scanned per port.
const GID_TABLE_ENTRIES_MAX: i32 = 256;
/// `IBV_LINK_LAYER_ETHERNET`.
const LINK_LAYER_ETHERNET: u8 = 2;

/// A port that queue pairs can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Port {
    pub(super) number: u8,
    pub(super) lid: u16,
    /// False for InfiniBand.
    pub(super) is_ethernet: bool,
    /// The active MTU, as the verbs enum value rather than in bytes.
    pub(super) mtu: ibv_mtu::Type,
    /// Traffic class and service level (SL) of outgoing packets.
    pub(super) traffic_class_and_sl: (u8, u8),
    gids: Vec<Gid>,
    /// The source GID to use, unless the peer's address family requires another.
    preferred_gid: Option<[u8; 16]>,
}

/// An entry of a port's GID table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Gid {
    pub(super) index: u8,
    pub(super) bytes: [u8; 16],
    pub(super) is_roce_v2: bool,
}

impl Port {
    /// Returns the device's first active port.
    pub(super) fn first_active(
        context: Context,
        traffic_class_and_sl: (u8, u8),
    ) -> io::Result<Option<Self>> {
        for port_number in 1..=context.query_attributes()?.phys_port_cnt {
            if let Some(port) =
                Self::query_if_active(context, port_number, None, traffic_class_and_sl)?
            {
                return Ok(Some(port));
            }
        }
        Ok(None)
    }

    /// Returns the port, or `None` if it is not active or has no GIDs. If `address` is given, its
    /// GID becomes the preferred source GID. That has no effect on InfiniBand, where GIDs contain
    /// no IP addresses.
    pub(super) fn query_if_active(
        context: Context,
        port_number: u8,
        address: Option<IpAddr>,
        traffic_class_and_sl: (u8, u8),
    ) -> io::Result<Option<Self>> {
        let attributes = query_port(context, port_number)?;
        let gids = read_gid_table(context, port_number, attributes.gid_tbl_len);
        let is_active = attributes.state == ibv_port_state::IBV_PORT_ACTIVE && !gids.is_empty();
        let lid = attributes.lid;
        let mtu = attributes.active_mtu.max(ibv_mtu::IBV_MTU_256);
        let is_ethernet = attributes.link_layer == LINK_LAYER_ETHERNET;
        let preferred_gid = address.map(address_to_gid);
        Ok(is_active.then_some(Self {
            number: port_number,
            lid,
            is_ethernet,
            mtu,
            traffic_class_and_sl,
            gids,
            preferred_gid,
        }))
    }

    #[cfg(test)]
    pub(super) fn for_tests(is_ethernet: bool, traffic_class_and_sl: (u8, u8)) -> Self {
        let mtu = ibv_mtu::IBV_MTU_256;
        let gids = Vec::new();
        Self {
            number: 1,
            lid: 0,
            is_ethernet,
            mtu,
            traffic_class_and_sl,
            gids,
            preferred_gid: None,
        }
    }

    /// Returns the subnet prefix of an InfiniBand port, or `None` on Ethernet.
    pub(super) fn infiniband_prefix(&self) -> Option<[u8; 8]> {
        let gid = self.gids.first().filter(|_| !self.is_ethernet)?;
        gid.bytes.first_chunk().copied()
    }

    /// Selects the source GID for `peer_gid`, which is `None` if the peer is not known yet.
    pub(super) fn select_source_gid(&self, peer_gid: Option<&[u8; 16]>) -> Option<Gid> {
        select_gid_from_table(
            &self.gids,
            self.preferred_gid.as_ref(),
            peer_gid.filter(|gid| **gid != [0; 16]),
        )
    }
}

fn select_gid_from_table(
    gids: &[Gid],
    preferred_gid: Option<&[u8; 16]>,
    peer_gid: Option<&[u8; 16]>,
) -> Option<Gid> {
    let find_first =
        |predicate: &dyn Fn(&Gid) -> bool| gids.iter().find(|gid| predicate(gid)).copied();
    let find_in_same_family = |reference_gid: &[u8; 16]| {
        let family = AddressFamily::from_gid(reference_gid);
        let prefer_roce_v2 = AddressFamily::from_gid(reference_gid) != AddressFamily::LinkLocalIpv6;
        let preferred_version_gid = find_first(&|candidate| {
            AddressFamily::from_gid(&candidate.bytes) == family
                && candidate.is_roce_v2 == prefer_roce_v2
        });
        preferred_version_gid.or_else(|| {
            find_first(&|candidate| AddressFamily::from_gid(&candidate.bytes) == family)
        })
    };
    let default_gid = || {
        let preferred_entry = preferred_gid.and_then(|preferred_gid| {
            let roce_v2_entry = find_first(&|gid| gid.bytes == *preferred_gid && gid.is_roce_v2);
            roce_v2_entry.or_else(|| find_first(&|gid| gid.bytes == *preferred_gid))
        });
        preferred_entry.or_else(|| find_in_same_family(&address_to_gid(IpAddr::from([0, 0, 0, 0]))))
    };
    let selected_gid = match peer_gid.map(AddressFamily::from_gid) {
        None => default_gid(),
        Some(family) => default_gid()
            .filter(|gid| AddressFamily::from_gid(&gid.bytes) == family)
            .or_else(|| peer_gid.and_then(find_in_same_family)),
    };
    selected_gid
        .or_else(default_gid)
        .or_else(|| find_first(&|gid| gid.is_roce_v2))
        .or_else(|| find_first(&|_| true))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddressFamily {
    Ipv4,
    LinkLocalIpv6,
    GlobalIpv6,
}

impl AddressFamily {
    fn from_gid(gid: &[u8; 16]) -> Self {
        match gid {
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, ..] => Self::Ipv4,
            [0xfe, second_byte, ..] if second_byte & 0xc0 == 0x80 => Self::LinkLocalIpv6,
            _ => Self::GlobalIpv6,
        }
    }
}

fn address_to_gid(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

fn query_port(context: Context, port_number: u8) -> io::Result<ibv_port_attr> {
    // SAFETY: a plain struct of integers.
    let mut attributes = unsafe { zeroed::<ibv_port_attr>() };
    // SAFETY: the context is open. The library's `ibv_query_port` symbol fills in only the fields of an
    // older, shorter version of the struct.
    check_return_code(unsafe {
        ibv_query_port(context.0.as_ptr(), port_number, &raw mut attributes)
    })?;
    Ok(attributes)
}

fn read_gid_table(context: Context, port_number: u8, entry_count: i32) -> Vec<Gid> {
    let gid_types_dir = Path::new(SYSFS_DEVICES_DIR)
        .join(context.name())
        .join(format!("ports/{port_number}/gid_attrs/types"));
    let mut gids = Vec::new();
    for index in 0..entry_count.min(GID_TABLE_ENTRIES_MAX) {
        let mut gid = ibv_gid { raw: [0; 16] };
        // SAFETY: an open context, and space for one GID.
        if check_return_code(unsafe {
            ibv_query_gid(context.0.as_ptr(), port_number, index, &raw mut gid)
        })
        .is_err()
        {
            continue;
        }
        let bytes = gid.raw;
        // GID indexes must fit in a byte. Unused entries read as zeros, and are skipped below.
        let Ok(index) = u8::try_from(index) else {
            break;
        };
        if bytes.iter().any(|byte| *byte != 0) {
            let gid_type =
                std::fs::read_to_string(gid_types_dir.join(index.to_string())).unwrap_or_default();
            gids.push(Gid {
                index,
                bytes,
                is_roce_v2: !gid_type.contains("v1"),
            });
        }
    }
    gids
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gid_entry(index: u8, address: &str, is_roce_v2: bool) -> Gid {
        Gid {
            index,
            bytes: address_to_gid(address.parse().unwrap()),
            is_roce_v2,
        }
    }

    #[test]
    fn gid_matches_peer_family_and_roce_version() {
        let gids = [
            gid_entry(0, "fe80::1", false),
            gid_entry(1, "fe80::1", true),
            gid_entry(2, "10.0.0.1", false),
            gid_entry(3, "10.0.0.1", true),
            gid_entry(4, "10.0.0.2", true),
            gid_entry(5, "2001:db8::1", true),
        ];
        let chosen_index = |preferred_address: Option<&str>, peer_address: Option<&str>| {
            let parse_gid = |text: &str| address_to_gid(text.parse().unwrap());
            let preferred_gid = preferred_address.map(parse_gid);
            let peer_gid = peer_address.map(parse_gid);
            select_gid_from_table(&gids, preferred_gid.as_ref(), peer_gid.as_ref())
                .unwrap()
                .index
        };
        assert_eq!(chosen_index(None, None), 3);
        assert_eq!(chosen_index(None, Some("10.0.0.9")), 3);
        assert_eq!(chosen_index(Some("10.0.0.2"), Some("10.0.0.9")), 4);
        assert_eq!(chosen_index(Some("10.0.0.2"), None), 4);
        assert_eq!(chosen_index(Some("10.0.0.2"), Some("fe80::9")), 0);
        assert_eq!(chosen_index(None, Some("2001:db8::9")), 5);
        assert_eq!(chosen_index(Some("2001:db8::1"), Some("10.0.0.9")), 3);
        assert_eq!(
            chosen_index(Some("192.168.1.1"), None),
            3,
            "an address that matches no GID (as on InfiniBand) must select the default GID"
        );
        assert_eq!(
            select_gid_from_table(&gids[..1], None, None).unwrap().index,
            0
        );
        assert_eq!(select_gid_from_table(&[], None, None), None);
    }
}
