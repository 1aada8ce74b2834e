//! The ports of a host's RDMA devices, read from `/sys/class/infiniband` (see the kernel's
//! Documentation/ABI/stable/sysfs-class-infiniband).
//!
//! Tests can substitute another root directory for `/`. This module does not need libibverbs.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

/// A port's RDMA protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PortKind {
    /// InfiniBand, which needs a subnet manager. Its port addresses (GIDs) contain no IP addresses.
    InfiniBand,
    /// RDMA over Ethernet.
    Roce,
    /// RDMA over TCP, which is not supported.
    Iwarp,
}

#[derive(Clone, Debug)]
pub struct RdmaPort {
    /// Name of the RDMA device, such as `mlx5_0`.
    pub device: String,
    port_number: String,
    pub kind: PortKind,
    /// Whether the device is emulated, such as Soft-RoCE.
    pub is_software: bool,
    /// Whether the link is up and configured.
    pub is_active: bool,
    /// The device's NUMA node, or `None` if the host has only one NUMA node.
    pub numa_node: Option<usize>,
    /// The port's network interface, such as `eth1`.
    pub interface: Option<String>,
    /// The port's GIDs (RDMA addresses), each with its type: `RoCE v2` or `IB/RoCE v1`.
    pub gids: Vec<(Ipv6Addr, String)>,
}

impl RdmaPort {
    fn read(root_dir: &Path, device_name: &str, port_number: &str) -> Self {
        let device_dir = root_dir.join("sys/class/infiniband").join(device_name);
        let read_device_attribute = |name: &str| read_trimmed(&device_dir.join(name));
        let read_port_attribute =
            |name: &str| read_device_attribute(&format!("ports/{port_number}/{name}"));
        let kind = match () {
            () if is_iwarp_device(&device_dir) => PortKind::Iwarp,
            () if read_port_attribute("link_layer") == "InfiniBand" => PortKind::InfiniBand,
            () => PortKind::Roce,
        };
        let gid_indexes =
            sorted_dir_entries(&device_dir.join("ports").join(port_number).join("gids"));
        let gids = gid_indexes.iter().filter_map(|index| {
            let gid: Ipv6Addr = read_port_attribute(&format!("gids/{index}")).parse().ok()?;
            (!gid.is_unspecified()).then(|| {
                (
                    gid,
                    read_port_attribute(&format!("gid_attrs/types/{index}")),
                )
            })
        });
        let interface_of_gid = |index: &String| {
            Some(read_port_attribute(&format!("gid_attrs/ndevs/{index}")))
                .filter(|name| !name.is_empty())
        };
        // A multi-port device has one interface per port. An interface's `dev_port` attribute
        // counts ports from 0, whereas `port_number` counts from 1.
        let belongs_to_port = |interface_name: &&String| {
            let dev_port = read_device_attribute(&format!("device/net/{interface_name}/dev_port"))
                .parse::<u32>();
            dev_port.is_ok_and(|dev_port| port_number.parse() == Ok(dev_port + 1))
        };
        let find_device_interface = || {
            let interface_names = sorted_dir_entries(&device_dir.join("device/net"));
            interface_names
                .iter()
                .find(belongs_to_port)
                .or(interface_names.first())
                .cloned()
        };
        Self {
            device: device_name.to_owned(),
            port_number: port_number.to_owned(),
            kind,
            // An emulated device's sysfs directory has no `device/` symlink to a physical device.
            // verbs/device.rs uses the same check.
            is_software: !device_dir.join("device").exists(),
            is_active: read_port_attribute("state").ends_with("ACTIVE"),
            // On hosts with a single NUMA node the file contains -1, which fails to parse and
            // yields `None`.
            numa_node: read_device_attribute("device/numa_node").parse().ok(),
            interface: gid_indexes
                .iter()
                .find_map(interface_of_gid)
                .or_else(find_device_interface),
            gids: gids.collect(),
        }
    }

    /// Returns the port number on its device, starting at 1.
    pub fn number(&self) -> &str {
        &self.port_number
    }

    /// Returns the sysfs path of the port attribute `name`, without the leading `/`.
    pub fn sysfs_path(&self, name: &str) -> String {
        format!(
            "sys/class/infiniband/{}/ports/{}/{name}",
            self.device, self.port_number
        )
    }

    /// Returns the sysfs path of the physical device's attribute `name`, without the leading `/`.
    pub fn device_sysfs_path(&self, name: &str) -> String {
        format!("sys/class/infiniband/{}/device/{name}", self.device)
    }

    /// Returns a name that identifies the port in log and error messages.
    pub fn name(&self) -> String {
        match &self.interface {
            Some(interface) => format!("{} ({interface})", self.device),
            None => format!("port {} of {}", self.port_number, self.device),
        }
    }

    /// Returns the port's routable RoCE v2 addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let routable_gids = self
            .gids
            .iter()
            .filter(|(gid, gid_type)| gid_type == "RoCE v2" && !gid.is_unicast_link_local());
        routable_gids.map(|(gid, _)| IpAddr::V6(*gid).to_canonical())
    }
}

/// Returns all RDMA ports in the sysfs tree under `root_dir`.
pub fn list_ports(root_dir: &Path) -> Vec<RdmaPort> {
    let devices_dir = root_dir.join("sys/class/infiniband");
    let mut ports = Vec::new();
    for device_name in sorted_dir_entries(&devices_dir) {
        let port_numbers = sorted_dir_entries(&devices_dir.join(&device_name).join("ports"));
        ports.extend(
            port_numbers
                .iter()
                .map(|port_number| RdmaPort::read(root_dir, &device_name, port_number)),
        );
    }
    ports
}

/// Why iWARP devices are not used. They need other access rights for READs, may lack WRITE with
/// immediate data, and share their port numbers with TCP.
pub(crate) const IWARP_UNSUPPORTED: &str =
    "iWARP devices are not supported: switch the card to RoCE v2 if it has that mode";

/// Whether the device of this name is an iWARP device. With `None`, whether any is.
pub(crate) fn is_iwarp(root_dir: &Path, device_name: Option<&str>) -> bool {
    let devices_dir = root_dir.join("sys/class/infiniband");
    sorted_dir_entries(&devices_dir).iter().any(|name| {
        device_name.is_none_or(|wanted| wanted == name) && is_iwarp_device(&devices_dir.join(name))
    })
}

/// Whether the host has RDMA devices, and all of them are iWARP devices.
pub(crate) fn has_only_iwarp(root_dir: &Path) -> bool {
    let devices_dir = root_dir.join("sys/class/infiniband");
    let names = sorted_dir_entries(&devices_dir);
    !names.is_empty()
        && names
            .iter()
            .all(|name| is_iwarp_device(&devices_dir.join(name)))
}

fn is_iwarp_device(device_dir: &Path) -> bool {
    // Node type 4 is RDMA_NODE_RNIC.
    read_trimmed(&device_dir.join("node_type")).starts_with('4')
}

/// Reads and trims a file. Returns an empty string on any error.
fn read_trimmed(path: &Path) -> String {
    fs::read(path)
        .map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned())
        .unwrap_or_default()
}

fn sorted_dir_entries(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

/// Creates a temporary sysfs tree with these files.
#[cfg(test)]
pub(crate) fn mock_sysfs(files: &[(&str, &str)]) -> tempfile::TempDir {
    let root_dir = tempfile::tempdir().unwrap();
    for (path, contents) in files {
        let path = root_dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }
    root_dir
}

/// A mock sysfs tree of two NUMA nodes with one RDMA device each. The first device has two ports,
/// and its second port is down.
#[cfg(test)]
pub(crate) const TWO_NIC_SYSFS: &[(&str, &str)] = &[
    ("sys/devices/system/node/online", "0-1\n"),
    ("sys/devices/system/node/node0/cpulist", "0-1\n"),
    ("sys/devices/system/node/node0/distance", "10 21\n"),
    ("sys/devices/system/node/node1/cpulist", "2-3\n"),
    ("sys/devices/system/node/node1/distance", "21 10\n"),
    ("sys/class/infiniband/mlx4_0/device/numa_node", "0\n"),
    ("sys/class/infiniband/mlx4_0/device/net/ib0/dev_port", "0\n"),
    ("sys/class/infiniband/mlx4_0/device/net/ib1/dev_port", "1\n"),
    (
        "sys/class/infiniband/mlx4_0/ports/1/link_layer",
        "InfiniBand\n",
    ),
    ("sys/class/infiniband/mlx4_0/ports/1/state", "4: ACTIVE\n"),
    (
        "sys/class/infiniband/mlx4_0/ports/2/link_layer",
        "InfiniBand\n",
    ),
    ("sys/class/infiniband/mlx4_0/ports/2/state", "1: DOWN\n"),
    ("sys/class/infiniband/mlx5_1/device/numa_node", "1\n"),
    (
        "sys/class/infiniband/mlx5_1/ports/1/link_layer",
        "Ethernet\n",
    ),
    ("sys/class/infiniband/mlx5_1/ports/1/state", "4: ACTIVE\n"),
    (
        "sys/class/infiniband/mlx5_1/ports/1/gids/0",
        "fe80:0000:0000:0000:0ac0:ebff:fe12:3456\n",
    ),
    (
        "sys/class/infiniband/mlx5_1/ports/1/gids/1",
        "0000:0000:0000:0000:0000:ffff:0a00:0204\n",
    ),
    (
        "sys/class/infiniband/mlx5_1/ports/1/gids/2",
        "0000:0000:0000:0000:0000:0000:0000:0000\n",
    ),
    (
        "sys/class/infiniband/mlx5_1/ports/1/gid_attrs/types/0",
        "IB/RoCE v1\n",
    ),
    (
        "sys/class/infiniband/mlx5_1/ports/1/gid_attrs/types/1",
        "RoCE v2\n",
    ),
    (
        "sys/class/infiniband/mlx5_1/ports/1/gid_attrs/ndevs/1",
        "eth1\n",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iwarp_devices_are_told_from_others() {
        let iwarp = ("sys/class/infiniband/siw0/node_type", "4: RNIC");
        let roce = ("sys/class/infiniband/rxe0/node_type", "1: CA");
        assert!(has_only_iwarp(mock_sysfs(&[iwarp]).path()));
        assert!(!has_only_iwarp(mock_sysfs(&[]).path()));
        let mixed = mock_sysfs(&[iwarp, roce]);
        assert!(!has_only_iwarp(mixed.path()));
        assert_eq!(
            [Some("siw0"), Some("rxe0"), None].map(|name| is_iwarp(mixed.path(), name)),
            [true, false, true]
        );
    }

    #[test]
    fn reads_port_state_interface_and_numa_node() {
        let root_dir = mock_sysfs(TWO_NIC_SYSFS);
        let ports = list_ports(root_dir.path());
        let actual: Vec<_> = ports
            .iter()
            .map(|port| {
                (
                    port.name(),
                    port.kind,
                    port.is_active,
                    port.numa_node,
                    port.gids.len(),
                )
            })
            .collect();
        let expected = [
            (
                "mlx4_0 (ib0)".to_owned(),
                PortKind::InfiniBand,
                true,
                Some(0),
                0,
            ),
            (
                "mlx4_0 (ib1)".to_owned(),
                PortKind::InfiniBand,
                false,
                Some(0),
                0,
            ),
            ("mlx5_1 (eth1)".to_owned(), PortKind::Roce, true, Some(1), 2),
        ];
        assert_eq!(actual, expected);
        assert_eq!(
            ports[2].addresses().collect::<Vec<_>>(),
            ["10.0.2.4".parse::<IpAddr>().unwrap()]
        );
    }
}
