//! Lists the ports of this host's RDMA devices, using the same code as the servers' RDMA transport.

use super::root::HostRoot;
pub use tenfour_rdma::{PortKind as Kind, RdmaPort};

pub fn list_rdma_ports(host_root: &HostRoot) -> Vec<RdmaPort> {
    tenfour_rdma::list_ports(&host_root.path(""))
}

/// The sysfs files of a correctly configured RDMA NIC with the address 10.0.0.4. Tests override
/// individual files to inject faults.
#[cfg(test)]
pub const HEALTHY_NIC_FILES: &[(&str, &str)] = &[
    ("sys/class/infiniband_verbs/abi_version", "6"),
    ("sys/class/misc/rdma_cm/abi_version", "4"),
    ("sys/class/infiniband/mlx5_0/node_type", "1: CA"),
    ("sys/class/infiniband/mlx5_0/device/vendor", "0x15b3"),
    (
        "sys/class/infiniband/mlx5_0/device/iommu_group/type",
        "identity",
    ),
    (
        "sys/class/infiniband/mlx5_0/device/current_link_width",
        "16",
    ),
    ("sys/class/infiniband/mlx5_0/device/max_link_width", "16"),
    ("sys/class/infiniband/mlx5_0/ports/1/link_layer", "Ethernet"),
    ("sys/class/infiniband/mlx5_0/ports/1/state", "4: ACTIVE"),
    (
        "sys/class/infiniband/mlx5_0/ports/1/phys_state",
        "5: LinkUp",
    ),
    (
        "sys/class/infiniband/mlx5_0/ports/1/rate",
        "200 Gb/sec (4X HDR)",
    ),
    (
        "sys/class/infiniband/mlx5_0/ports/1/gids/0",
        "fe80:0000:0000:0000:0ac0:ebff:fe12:3456",
    ),
    (
        "sys/class/infiniband/mlx5_0/ports/1/gids/1",
        "0000:0000:0000:0000:0000:ffff:0a00:0004",
    ),
    (
        "sys/class/infiniband/mlx5_0/ports/1/gids/2",
        "0000:0000:0000:0000:0000:0000:0000:0000",
    ),
    (
        "sys/class/infiniband/mlx5_0/ports/1/gid_attrs/types/0",
        "IB/RoCE v1",
    ),
    (
        "sys/class/infiniband/mlx5_0/ports/1/gid_attrs/types/1",
        "RoCE v2",
    ),
    (
        "sys/class/infiniband/mlx5_0/ports/1/gid_attrs/ndevs/0",
        "eth1",
    ),
    ("sys/class/net/eth1/mtu", "9000"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::root::fake_host;
    use std::net::IpAddr;

    #[test]
    fn port_is_read_from_sysfs() {
        let (_dir, host_root) = fake_host(HEALTHY_NIC_FILES);
        let [port] = &list_rdma_ports(&host_root)[..] else {
            panic!("expected exactly one port")
        };
        assert_eq!(
            (port.name().as_str(), port.kind, port.is_software),
            ("mlx5_0 (eth1)", Kind::Roce, false)
        );
        assert_eq!(port.gids.len(), 2);
        assert_eq!(
            port.addresses().collect::<Vec<_>>(),
            ["10.0.0.4".parse::<IpAddr>().unwrap()]
        );
    }
}
