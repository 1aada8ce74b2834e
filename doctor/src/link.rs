//! Checks RDMA devices: drivers, link state, MTU, GIDs and PCIe slots.

use super::devices::{Kind, RdmaPort};
use super::finding::Finding;
use super::roles::HostConfig;
use super::root::HostRoot;
use std::net::IpAddr;
use std::path::Path;
use tenfour_rdma::Provider;
use tenfour_types::HostPort;

const TOPIC: &str = "link";
/// Smallest Ethernet MTU that allows 4 KiB RDMA payloads. The kernel reserves 96 bytes for headers
/// (`iboe_get_mtu` in include/rdma/ib_addr.h).
pub const MTU_MIN: u64 = 4096 + 96;
/// The MTU that the manual recommends: `MTU_MIN`, rounded up.
const MTU_RECOMMENDED: u64 = 4200;

/// Runs all link checks. Unless the configuration requires RDMA, fatal findings become warnings,
/// because the cluster can fall back to TCP.
pub fn check_links(
    host_root: &HostRoot,
    ports: &[RdmaPort],
    host_config: &HostConfig,
) -> Vec<Finding> {
    if ports.is_empty() {
        return vec![no_device_finding(host_root, host_config.needs_rdma)];
    }
    let mut findings = Vec::new();
    // The libraries read the real `/sys`, so they can be asked only about this host.
    if host_root.path("") == Path::new("/")
        && let Err(reason) = Provider::Verbs.check_available()
    {
        let mut finding =
            Finding::fatal(TOPIC, format!("the RDMA devices cannot be used: {reason}"));
        if host_root.exists("etc/debian_version") {
            finding = finding.with_fix("apt-get install libibverbs1 librdmacm1 ibverbs-providers");
        } else if host_root.exists("etc/redhat-release") {
            finding = finding.with_fix("dnf install libibverbs librdmacm");
        }
        findings.push(finding);
    }

    // The RDMA libraries find devices through these sysfs files, which the kernel modules create.
    for (sysfs_file, module) in [
        ("sys/class/infiniband_verbs/abi_version", "ib_uverbs"),
        ("sys/class/misc/rdma_cm", "rdma_ucm"),
    ] {
        if !host_root.exists(sysfs_file) {
            let text = format!(
                "the kernel module {module} is not loaded, so programs cannot find the RDMA devices"
            );
            let persist_command = format!("echo {module} > /etc/modules-load.d/{module}.conf");
            findings.push(
                Finding::fatal(TOPIC, text)
                    .with_fix(format!("modprobe {module}"))
                    .with_fix(persist_command),
            );
        }
    }
    let has_active_port = ports.iter().any(|port| port.is_active);
    for port in ports {
        if port.kind == Kind::Iwarp {
            let text = format!(
                "{} is an iWARP port, which is not supported: switch the card to RoCE v2 if it has \
                 that mode",
                port.name()
            );
            let has_other_port = ports.iter().any(|other| other.kind != Kind::Iwarp);
            findings.push(match has_other_port {
                true => Finding::warning(TOPIC, text),
                false => Finding::fatal(TOPIC, text),
            });
        } else if port.is_active {
            findings.extend(check_active_port(host_root, port));
        } else {
            findings.push(check_inactive_port(host_root, port, has_active_port));
        }
        findings.extend(check_pcie_slot(host_root, port));
    }
    findings.extend(check_listen_addresses(ports, host_config));
    let adjust_severity = |finding: Finding| {
        if host_config.needs_rdma {
            finding
        } else {
            finding.downgrade_to_warning()
        }
    };
    findings.into_iter().map(adjust_severity).collect()
}

/// Returns the finding for a host without RDMA devices. If an NVIDIA (Mellanox) card is installed,
/// suggests loading its driver, which some systems do not load automatically.
fn no_device_finding(host_root: &HostRoot, needs_rdma: bool) -> Finding {
    let is_nvidia_nic = |pci_address: &String| {
        let read_attribute = |name: &str| {
            host_root
                .read_text(format!("sys/bus/pci/devices/{pci_address}/{name}"))
                .unwrap_or_default()
        };
        read_attribute("vendor") == "0x15b3" && read_attribute("class").starts_with("0x02")
    };
    if host_root
        .list_dir("sys/bus/pci/devices")
        .iter()
        .any(is_nvidia_nic)
    {
        let text = "an NVIDIA network card is installed, but its RDMA driver is not loaded";
        let finding = Finding::fatal(TOPIC, text).with_fix("modprobe mlx5_ib");
        return if needs_rdma {
            finding
        } else {
            finding.downgrade_to_warning()
        };
    }
    let text = "this host has no RDMA device";
    match needs_rdma {
        true => Finding::fatal(
            TOPIC,
            format!(
                "{text}, but its configuration requires one: to run without RDMA, remove `fabric \
                 = \"verbs\"`, `client_token_memory`, and any listen address that starts with \
                 `verbs:` or `auto:`"
            ),
        ),
        false => Finding::unchecked(
            TOPIC,
            format!("{text}: link, GIDs, PFC, ECN and DSCP trust mode were not checked"),
        ),
    }
}

fn check_inactive_port(
    host_root: &HostRoot,
    port: &RdmaPort,
    host_has_active_port: bool,
) -> Finding {
    let read_attribute = |name: &str| {
        host_root
            .read_text(port.sysfs_path(name))
            .unwrap_or_default()
    };
    let state = read_attribute("state");
    let physical_state = read_attribute("phys_state");
    let (reason, fix_command) = match (port.kind, &port.interface) {
        (Kind::InfiniBand, _) if state.contains("INIT") => (
            "no subnet manager has configured the port: start a subnet manager on a host or \
             switch in the network",
            Some("systemctl enable --now opensm".to_owned()),
        ),
        (_, Some(interface))
            if !physical_state.contains("LinkUp") && is_admin_down(host_root, interface) =>
        {
            (
                "its interface is down",
                Some(format!("ip link set dev {interface} up")),
            )
        }
        _ if physical_state.contains("LinkUp") => {
            ("the physical link is up, but the RDMA port is not", None)
        }
        _ => ("no link partner: check the cable and the switch port", None),
    };
    let text = format!(
        "{} is not active ({state}, {physical_state}): {reason}",
        port.name()
    );
    let finding = if host_has_active_port {
        Finding::warning(TOPIC, text)
    } else {
        Finding::fatal(TOPIC, text)
    };
    match fix_command {
        Some(fix_command) => finding.with_fix(fix_command),
        None => finding,
    }
}

/// Whether the interface is administratively down, that is, its `IFF_UP` flag (bit 0) is clear.
fn is_admin_down(host_root: &HostRoot, interface_name: &str) -> bool {
    let flags_hex = host_root.read_text(format!("sys/class/net/{interface_name}/flags"));
    let flags =
        flags_hex.and_then(|hex| u32::from_str_radix(hex.trim_start_matches("0x"), 16).ok());
    flags.is_some_and(|flags| flags & 1 == 0)
}

fn check_active_port(host_root: &HostRoot, port: &RdmaPort) -> Vec<Finding> {
    let port_name = port.name();
    let link_rate = host_root
        .read_text(port.sysfs_path("rate"))
        .unwrap_or_else(|| "an unknown rate".to_owned());
    let mut findings = vec![Finding::ok(
        TOPIC,
        format!("{port_name} is active at {link_rate}"),
    )];
    if port.kind == Kind::Roce {
        findings.extend(check_gids(host_root, port));
    }
    let Some(interface) = port
        .interface
        .as_deref()
        .filter(|_| port.kind != Kind::InfiniBand)
    else {
        return findings;
    };
    match host_root.read_number(format!("sys/class/net/{interface}/mtu")) {
        Some(mtu) if mtu < MTU_MIN => {
            let text = format!(
                "{interface} has an MTU of {mtu}, so RDMA packets carry less than 4 KiB each: an MTU \
                 of {MTU_RECOMMENDED} or more on all hosts and switches at least halves the \
                 packet count"
            );
            findings.push(
                Finding::warning(TOPIC, text)
                    .with_fix(format!("ip link set dev {interface} mtu 9000")),
            );
        }
        Some(mtu) => findings.push(Finding::ok(
            TOPIC,
            format!("{interface} has an MTU of {mtu}"),
        )),
        None => findings.push(Finding::unchecked(
            TOPIC,
            format!("cannot read the MTU of {interface}"),
        )),
    }
    findings
}

fn check_gids(host_root: &HostRoot, port: &RdmaPort) -> Vec<Finding> {
    let port_name = port.name();
    let interface = port.interface.as_deref().unwrap_or("DEVICE");
    let mut findings = Vec::new();
    let address_texts: Vec<String> = port
        .addresses()
        .map(|address| address.to_string())
        .collect();
    if !address_texts.is_empty() {
        findings.push(Finding::ok(
            TOPIC,
            format!("{port_name} uses RoCE v2 on {}", address_texts.join(", ")),
        ));
    } else if port.gids.iter().any(|(_, gid_type)| gid_type == "RoCE v2") {
        let text = format!("{port_name} has no IP address, so it cannot accept RDMA connections");
        findings.push(
            Finding::fatal(TOPIC, text)
                .with_fix(format!("ip address add ADDRESS/BITS dev {interface}")),
        );
    } else {
        let text = format!(
            "{port_name} has no RoCE v2 GID, but tenfour requires RoCE v2 (v1 is not routable)"
        );
        findings.push(
            Finding::fatal(TOPIC, text)
                .with_fix(format!("ip address add ADDRESS/BITS dev {interface}")),
        );
    }
    // If this configfs file exists, it sets the RoCE version of new connections.
    let roce_mode_path = format!(
        "sys/kernel/config/rdma_cm/{}/ports/{}/default_roce_mode",
        port.device,
        port.number()
    );
    if host_root
        .read_text(&roce_mode_path)
        .is_some_and(|mode| mode.ends_with("v1"))
    {
        let text =
            format!("connections from {port_name} default to RoCE v1, which is not routable");
        findings.push(
            Finding::fatal(TOPIC, text).with_fix(format!("echo 'RoCE v2' > /{roce_mode_path}")),
        );
    }
    findings
}

fn check_pcie_slot(host_root: &HostRoot, port: &RdmaPort) -> Option<Finding> {
    let read_lane_count = |current_or_max: &str| {
        host_root.read_number(port.device_sysfs_path(&format!("{current_or_max}_link_width")))
    };
    let read_link_speed = |current_or_max: &str| {
        let text =
            host_root.read_text(port.device_sysfs_path(&format!("{current_or_max}_link_speed")))?;
        text.split(' ').next()?.parse::<f64>().ok()
    };
    let current_lane_count = read_lane_count("current")?;
    let max_lane_count = read_lane_count("max")?;
    let degraded_speed = read_link_speed("current")
        .zip(read_link_speed("max"))
        .filter(|(current_speed, max_speed)| current_speed < max_speed);
    let degraded_pcie_text = match degraded_speed {
        _ if current_lane_count < max_lane_count => {
            format!("{current_lane_count} of its {max_lane_count} PCI Express lanes")
        }
        Some((current_speed, max_speed)) => {
            format!("{current_speed} GT/s on a PCI Express link that supports {max_speed} GT/s")
        }
        None => return None,
    };
    let text = format!(
        "network adapter {} runs at only {degraded_pcie_text}: move it to another PCI Express \
         slot, or check the slot's BIOS settings",
        port.name()
    );
    Some(Finding::warning(TOPIC, text))
}

/// Checks that nodes and gateways listen on an address of an RDMA device. Otherwise they cannot be
/// reached over RDMA.
fn check_listen_addresses(ports: &[RdmaPort], host_config: &HostConfig) -> Vec<Finding> {
    let rdma_device_ips: Vec<IpAddr> = ports.iter().flat_map(RdmaPort::addresses).collect();
    if rdma_device_ips.is_empty() || ports.iter().any(|port| port.kind != Kind::Roce) {
        return Vec::new();
    }
    let mut findings = Vec::new();
    // A node has one listener for gateways, and one for clients that read from it directly. Each
    // needs an address of an RDMA device.
    let endpoints_by_listener = host_config.roles.iter().flat_map(|role| {
        [
            (role.name, "", &role.endpoints),
            (role.name, " for clients", &role.client_endpoints),
        ]
    });
    for (role_name, purpose_suffix, endpoints) in endpoints_by_listener {
        let mut listen_addresses = endpoints
            .iter()
            .filter(|endpoint| endpoint.is_rdma)
            .filter_map(|endpoint| match endpoint.address {
                HostPort::Ip(address) => Some((address.ip().to_canonical(), endpoint.is_tcp)),
                HostPort::Name(_) => None,
            });
        let first_address = listen_addresses.next();
        let is_rdma_address = |(address, _): (IpAddr, bool)| {
            address.is_unspecified() || rdma_device_ips.contains(&address)
        };
        let Some((address, also_accepts_tcp)) = first_address.filter(|candidate| {
            !is_rdma_address(*candidate) && !listen_addresses.any(is_rdma_address)
        }) else {
            continue;
        };
        let rdma_address_texts: Vec<String> =
            rdma_device_ips.iter().map(ToString::to_string).collect();
        let rdma_address_list = rdma_address_texts.join(", ");
        let text = format!(
            "the {role_name} listens{purpose_suffix} on {address}, which is not an address of an RDMA \
             device: configure it to listen on {rdma_address_list}"
        );
        findings.push(if also_accepts_tcp {
            Finding::warning(
                TOPIC,
                format!("{text}, or it will be reachable over TCP only"),
            )
        } else {
            Finding::fatal(TOPIC, text)
        });
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::{HEALTHY_NIC_FILES, list_rdma_ports};
    use crate::finding::{Severity, find_by_prefix};
    use crate::roles::{ListenEndpoint, Role};
    use crate::root::fake_host;

    const PORT_DIR: &str = "sys/class/infiniband/mlx5_0/ports/1";

    fn run_checks(file_overrides: &[(&str, &str)], host_config: &HostConfig) -> Vec<Finding> {
        let (_dir, host_root) = fake_host(&[HEALTHY_NIC_FILES, file_overrides].concat());
        check_links(&host_root, &list_rdma_ports(&host_root), host_config)
    }

    #[test]
    fn healthy_card_passes() {
        let findings = run_checks(&[], &HostConfig::default());
        let is_ok = |finding: &Finding| {
            finding.severity == Severity::Ok || finding.text.contains("built without")
        };
        assert!(
            findings.len() > 2 && findings.iter().all(is_ok),
            "{findings:#?}"
        );
    }

    #[test]
    fn iwarp_card_is_fatal_only_if_rdma_is_required() {
        for (needs_rdma, severity) in [(false, Severity::Warning), (true, Severity::Fatal)] {
            let host_config = HostConfig {
                needs_rdma,
                ..HostConfig::default()
            };
            let node_type = ("sys/class/infiniband/mlx5_0/node_type", "4: RNIC");
            let findings = run_checks(&[node_type], &host_config);
            let finding = find_by_prefix(&findings, "mlx5_0 (eth1) is an iWARP port");
            assert_eq!(finding.severity, severity);
        }
    }

    #[test]
    fn each_misconfiguration_has_message_and_fix() {
        let rdma_required_config = HostConfig {
            needs_rdma: true,
            ..HostConfig::default()
        };
        let findings = run_checks(
            &[
                (
                    &format!("{PORT_DIR}/gids/1"),
                    "fe80:0000:0000:0000:0ac0:ebff:fe12:3456",
                ),
                ("sys/class/net/eth1/mtu", "1500"),
                ("sys/class/infiniband/mlx5_0/device/current_link_width", "8"),
                (
                    "sys/kernel/config/rdma_cm/mlx5_0/ports/1/default_roce_mode",
                    "IB/RoCE v1",
                ),
            ],
            &rdma_required_config,
        );
        let mtu_finding = find_by_prefix(&findings, "eth1 has an MTU of 1500");
        assert_eq!(
            (mtu_finding.severity, &mtu_finding.commands[..]),
            (
                Severity::Warning,
                &["ip link set dev eth1 mtu 9000".to_owned()][..]
            )
        );
        assert_eq!(
            find_by_prefix(&findings, "mlx5_0 (eth1) has no IP address").severity,
            Severity::Fatal
        );
        assert!(
            find_by_prefix(&findings, "network adapter mlx5_0 (eth1) runs at only")
                .text
                .contains("8 of its 16 PCI Express lanes")
        );
        assert!(
            find_by_prefix(&findings, "connections from mlx5_0").commands[0]
                .starts_with("echo 'RoCE v2' > /sys/kernel/config")
        );

        let port_down_files = [
            (&*format!("{PORT_DIR}/state"), "1: DOWN"),
            (&*format!("{PORT_DIR}/phys_state"), "3: Disabled"),
        ];
        let port_down_files = [
            &port_down_files[..],
            &[("sys/class/net/eth1/flags", "0x1002")],
        ]
        .concat();
        for (host_config, expected_severity) in [
            (rdma_required_config, Severity::Fatal),
            (HostConfig::default(), Severity::Warning),
        ] {
            let findings = run_checks(&port_down_files, &host_config);
            let finding = find_by_prefix(&findings, "mlx5_0 (eth1) is not active");
            assert_eq!(
                (finding.severity, &*finding.commands[0]),
                (expected_severity, "ip link set dev eth1 up")
            );
        }
    }

    #[test]
    fn missing_device_is_fatal_only_if_rdma_is_required() {
        let (_dir, host_root) = fake_host(&[]);
        assert_eq!(
            check_links(&host_root, &[], &HostConfig::default())[0].severity,
            Severity::Unchecked
        );
        let rdma_required_config = HostConfig {
            needs_rdma: true,
            ..HostConfig::default()
        };
        assert_eq!(
            check_links(&host_root, &[], &rdma_required_config)[0].severity,
            Severity::Fatal
        );
        let card_dir = "sys/bus/pci/devices/0000:3b:00.0";
        let (_dir, host_root) = fake_host(&[
            (&format!("{card_dir}/vendor"), "0x15b3"),
            (&format!("{card_dir}/class"), "0x020000"),
        ]);
        let finding = &check_links(&host_root, &[], &rdma_required_config)[0];
        assert_eq!(
            (finding.severity, &*finding.commands[0]),
            (Severity::Fatal, "modprobe mlx5_ib")
        );
    }

    #[test]
    fn listener_on_non_rdma_address_is_reported() {
        let config_listening_on = |address: &str, client_address: &str| {
            let to_endpoint = |address: &str| ListenEndpoint {
                address: address.parse().unwrap(),
                is_tcp: true,
                is_rdma: true,
            };
            HostConfig {
                roles: vec![Role {
                    name: "node",
                    endpoints: vec![to_endpoint(address)],
                    client_endpoints: vec![to_endpoint(client_address)],
                    ..Role::default()
                }],
                ..HostConfig::default()
            }
        };
        for (address, client_address, expected_prefix) in [
            (
                "192.168.0.4:9201",
                "10.0.0.4:9203",
                "the node listens on 192.168.0.4",
            ),
            (
                "10.0.0.4:9201",
                "192.168.0.4:9203",
                "the node listens for clients on 192.168.0.4",
            ),
        ] {
            let findings = run_checks(&[], &config_listening_on(address, client_address));
            let text = &find_by_prefix(&findings, expected_prefix).text;
            assert!(
                text.contains("configure it to listen on 10.0.0.4"),
                "{text}"
            );
        }
        assert!(
            !run_checks(&[], &config_listening_on("10.0.0.4:9201", "10.0.0.4:9203"))
                .iter()
                .any(|finding| finding.text.contains("listens"))
        );
    }
}
