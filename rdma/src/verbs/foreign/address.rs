//! Address handles for dynamically connected (DC) targets. DC is an mlx5 transport in which one
//! queue pair can reach many remote endpoints (*targets*). Every work request to a DC target needs
//! that target's address handle.
//!
//! On Ethernet, the address is the target's global identifier (GID), from which the kernel resolves
//! the link-layer address. On InfiniBand, the address is the local identifier (LID) of the target's
//! port, plus the GID if the target is in another subnet.

use super::super::ffi::ProtectionDomain;
use super::port::{Gid, Port};
use crate::foreign::DcTarget;
use crate::verbs::sys::{ibv_ah, ibv_ah_attr, ibv_create_ah, ibv_destroy_ah, ibv_gid};
use std::io;
use std::mem::zeroed;
use std::ptr::NonNull;
use std::sync::Arc;

const HOP_LIMIT: u8 = 64;
/// Length of a GID's subnet prefix.
const SUBNET_PREFIX_BYTES: usize = 8;

/// A DC target and its address handle.
pub(super) struct DcDestination {
    pub(super) address: AddressHandle,
    pub(super) dc_target: DcTarget,
}

/// An owned `ibv_ah`.
pub(super) struct AddressHandle {
    handle: NonNull<ibv_ah>,
    _protection_domain: Arc<ProtectionDomain>,
}

// SAFETY: libibverbs is thread-safe, and the address never changes.
unsafe impl Send for AddressHandle {}
// SAFETY: as above.
unsafe impl Sync for AddressHandle {}

impl AddressHandle {
    /// Creates an address handle. May block on address resolution.
    pub(super) fn create(
        protection_domain: &Arc<ProtectionDomain>,
        mut attributes: ibv_ah_attr,
    ) -> io::Result<Self> {
        // SAFETY: the domain is live, and `attributes` is valid for the call. The library copies
        // it.
        let handle = unsafe { ibv_create_ah(protection_domain.as_ptr(), &raw mut attributes) };
        let handle = NonNull::new(handle).ok_or_else(io::Error::last_os_error)?;
        Ok(Self {
            handle,
            _protection_domain: protection_domain.clone(),
        })
    }

    pub(super) fn as_ptr(&self) -> *mut ibv_ah {
        self.handle.as_ptr()
    }
}

impl Drop for AddressHandle {
    fn drop(&mut self) {
        // SAFETY: we created the handle, and posted requests have their own copy of the address.
        let return_code = unsafe { ibv_destroy_ah(self.handle.as_ptr()) };
        if return_code != 0 {
            tracing::error!(
                code = return_code,
                "failed to destroy an RDMA address handle"
            );
        }
    }
}

/// Builds the address attributes for reaching `target` from the local `port`, with `local_gid` as
/// the source GID.
pub(super) fn address_attributes(
    target: &DcTarget,
    port: &Port,
    local_gid: Gid,
) -> Result<ibv_ah_attr, &'static str> {
    let target_gid = target.gid.filter(|gid| *gid != [0; 16]);
    if port.is_ethernet && target_gid.is_none() {
        return Err("the DC target has no GID, which is required on Ethernet");
    }
    if !port.is_ethernet && target.lid == 0 {
        return Err("the DC target has no LID, which is required on InfiniBand");
    }
    // SAFETY: a plain structure of numbers; zero is a valid value of each.
    let mut attributes = unsafe { zeroed::<ibv_ah_attr>() };
    attributes.port_num = port.number;
    (attributes.grh.traffic_class, attributes.sl) = port.traffic_class_and_sl;
    if !port.is_ethernet {
        attributes.dlid = target.lid;
    }
    let is_in_local_subnet = |other_gid: &[u8; 16]| {
        !port.is_ethernet
            && other_gid[..SUBNET_PREFIX_BYTES] == local_gid.bytes[..SUBNET_PREFIX_BYTES]
    };
    if let Some(target_gid) = target_gid.filter(|target_gid| !is_in_local_subnet(target_gid)) {
        attributes.is_global = 1;
        attributes.grh.dgid = ibv_gid { raw: target_gid };
        attributes.grh.sgid_index = local_gid.index;
        attributes.grh.hop_limit = HOP_LIMIT;
    }
    Ok(attributes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv6Addr;

    #[test]
    fn target_is_addressed_by_gid_or_lid() {
        let make_port = |is_ethernet| Port::for_tests(is_ethernet, (106, 3));
        let parse_gid = |address: &str| address.parse::<Ipv6Addr>().unwrap().octets();
        let local_gid = Gid {
            index: 3,
            bytes: parse_gid("fe80::1"),
            is_roce_v2: true,
        };
        let make_target = |gid: Option<&str>, lid| DcTarget {
            number: 7,
            key: 9,
            gid: gid.map(parse_gid),
            lid,
        };
        let attributes = address_attributes(
            &make_target(Some("::ffff:10.0.0.7"), 5),
            &make_port(true),
            local_gid,
        )
        .unwrap();
        assert_eq!(
            (
                attributes.is_global,
                attributes.grh.sgid_index,
                attributes.dlid,
                attributes.port_num
            ),
            (1, 3, 0, 1)
        );
        assert_eq!(
            (
                attributes.grh.traffic_class,
                attributes.sl,
                attributes.grh.hop_limit
            ),
            (106, 3, HOP_LIMIT)
        );
        let gid = attributes.grh.dgid.raw;
        assert_eq!(gid[10..], [0xff, 0xff, 10, 0, 0, 7]);
        let attributes = address_attributes(
            &make_target(Some("fe80::9"), 5),
            &make_port(false),
            local_gid,
        )
        .unwrap();
        assert_eq!(
            (attributes.is_global, attributes.dlid, attributes.sl),
            (0, 5, 3),
            "a target in the same subnet must be addressed by LID only"
        );
        assert_eq!(
            address_attributes(&make_target(None, 5), &make_port(false), local_gid)
                .unwrap()
                .is_global,
            0
        );
        let attributes = address_attributes(
            &make_target(Some("fec0::9"), 5),
            &make_port(false),
            local_gid,
        )
        .unwrap();
        assert_eq!(
            (attributes.is_global, attributes.dlid),
            (1, 5),
            "a target in another subnet must be addressed by LID and GID"
        );
        let error_for = |gid, lid, is_ethernet| {
            address_attributes(&make_target(gid, lid), &make_port(is_ethernet), local_gid)
                .err()
                .unwrap()
        };
        assert!(error_for(None, 5, true).contains("Ethernet"));
        assert!(error_for(Some("::"), 5, true).contains("Ethernet"));
        assert!(error_for(Some("::ffff:10.0.0.7"), 0, false).contains("InfiniBand"));
    }
}
