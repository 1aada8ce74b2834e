//! Checks that RoCE traffic uses a lossless traffic class. Inspects these properties of the network
//! card:
//!
//! - its trust mode, which says whether it prioritizes packets by their DSCP;
//! - its mapping from DSCP values to priorities;
//! - Priority Flow Control (PFC);
//! - Explicit Congestion Notification (ECN);
//! - its packet loss counters.

use super::dcb::DcbSettings;
use super::devices::{Kind, RdmaPort};
use super::finding::Finding;
use super::root::HostRoot;
use std::io;

const TOPIC: &str = "lossless";
/// The 802.1p priority that NIC vendors recommend for RDMA traffic (docs/operations/rdma.md).
const PRIORITY_RECOMMENDED: u8 = 3;
/// Packet loss counters of mlx5 (kernel: drivers/infiniband/hw/mlx5/counters.c) and Soft-RoCE
/// (sw/rxe/rxe_hw_counters.c).
const LOSS_COUNTER_NAMES: [&str; 5] = [
    "out_of_sequence",
    "packet_seq_err",
    "local_ack_timeout_err",
    "out_of_seq_request",
    "rcvd_seq_err",
];

/// Runs all checks. `traffic_class` is the IP traffic class (ToS) byte of RDMA packets. Its upper
/// six bits are the DSCP. `query_dcb_settings` returns an interface's Data Center Bridging (DCB)
/// settings.
pub fn check_lossless_roce(
    host_root: &HostRoot,
    ports: &[RdmaPort],
    traffic_class: u8,
    query_dcb_settings: impl Fn(&str) -> io::Result<DcbSettings>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for port in ports.iter().filter(|port| port.kind == Kind::Roce) {
        findings.extend(check_packet_loss(host_root, port));
        match &port.interface {
            Some(interface) if !port.is_software => {
                findings.extend(check_card_qos(
                    host_root,
                    interface,
                    traffic_class >> 2,
                    query_dcb_settings(interface),
                ));
                findings.extend(congestion_counters_finding(host_root, port));
            }
            _ => {
                let text = format!(
                    "{} is a software RDMA device or has no network interface: PFC, ECN and trust mode were not checked",
                    port.name()
                );
                findings.push(Finding::unchecked(TOPIC, text));
            }
        }
    }
    findings
}

fn check_packet_loss(host_root: &HostRoot, port: &RdmaPort) -> Option<Finding> {
    let read_counter = |name: &&'static str| {
        Some((
            *name,
            host_root.read_number(port.sysfs_path(&format!("hw_counters/{name}")))?,
        ))
    };
    let loss_counters: Vec<_> = LOSS_COUNTER_NAMES.iter().filter_map(read_counter).collect();
    let nonzero_counters: Vec<String> = loss_counters
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| format!("{name} {count}"))
        .collect();
    if loss_counters.is_empty() {
        return Some(Finding::unchecked(
            TOPIC,
            format!("{} does not report packet loss counters", port.name()),
        ));
    }
    if nonzero_counters.is_empty() {
        return Some(Finding::ok(
            TOPIC,
            format!("{} has lost no packets", port.name()),
        ));
    }
    let text = format!(
        "{} has lost packets since its counters were reset ({}): if these counters grow, a switch \
         is dropping RDMA packets, or has PFC disabled for their priority",
        port.name(),
        nonzero_counters.join(", ")
    );
    Some(Finding::warning(TOPIC, text))
}

fn check_card_qos(
    host_root: &HostRoot,
    interface: &str,
    dscp: u8,
    dcb_settings_result: io::Result<DcbSettings>,
) -> Vec<Finding> {
    // The way to find the trust mode depends on the driver. NVIDIA's driver package shows it in
    // sysfs, and also provides the `mlnx_qos` tool. With the in-kernel driver, the card trusts DSCP
    // as soon as at least one DSCP value is mapped to a priority (kernel commit "net/mlx5e: Add
    // dcbnl dscp to priority support").
    let has_mlnx_qos = host_root.exists("usr/bin/mlnx_qos");
    let trust_mode = host_root.read_text(format!("sys/class/net/{interface}/qos/trust"));
    let dcb_settings = match dcb_settings_result {
        Ok(dcb_settings) => dcb_settings,
        Err(error) => {
            let text = format!(
                "cannot read the PFC and trust mode of {interface}: its driver does not report \
                 them ({error})"
            );
            return vec![Finding::unchecked(TOPIC, text)];
        }
    };
    let mapped_priority = dcb_settings.dscp_to_priority.get(&dscp).copied();
    let trusts_dscp = trust_mode.map_or(!dcb_settings.dscp_to_priority.is_empty(), |mode| {
        mode == "dscp"
    });
    let priority = mapped_priority
        .filter(|priority| trusts_dscp && *priority > 0)
        .unwrap_or(PRIORITY_RECOMMENDED);
    let mut findings = Vec::new();
    if !trusts_dscp || mapped_priority.is_none_or(|priority| priority == 0) {
        let problem = match trusts_dscp {
            false => "ignores the DSCP of packets".to_owned(),
            true => {
                format!("gives RDMA packets (DSCP {dscp}) the same priority as all other traffic")
            }
        };
        let fix_command = match has_mlnx_qos {
            true if !trusts_dscp => format!("mlnx_qos -i {interface} --trust dscp"),
            true => format!("mlnx_qos -i {interface} --dscp2prio set,{dscp},{priority}"),
            false => format!("dcb app replace dev {interface} dscp-prio {dscp}:{priority}"),
        };
        findings
            .push(Finding::warning(TOPIC, format!("{interface} {problem}")).with_fix(fix_command));
    } else {
        findings.push(Finding::ok(
            TOPIC,
            format!("{interface} maps RDMA packets (DSCP {dscp}) to priority {priority}"),
        ));
    }
    let (pauses_sent, pauses_received) = dcb_settings
        .pause_frame_counts
        .get(usize::from(priority))
        .copied()
        .unwrap_or_default();
    match dcb_settings.pfc_priorities {
        None => findings.push(Finding::unchecked(
            TOPIC,
            format!("cannot read the PFC settings of {interface}: its driver does not report them"),
        )),
        Some(enabled_mask) if enabled_mask >> priority & 1 == 1 => {
            let text = format!(
                "{interface} has PFC enabled for priority {priority}: {pauses_sent} pause frames sent, \
                 {pauses_received} received"
            );
            findings.push(Finding::ok(TOPIC, text));
        }
        Some(_) => {
            let text = format!(
                "{interface} has PFC disabled for priority {priority}: under congestion, packets \
                 are dropped and retransmitted"
            );
            let pfc_enable_list = (0..8)
                .map(|flag_priority| if flag_priority == priority { "1" } else { "0" })
                .collect::<Vec<_>>()
                .join(",");
            findings.push(Finding::warning(TOPIC, text).with_fix(match has_mlnx_qos {
                true => format!("mlnx_qos -i {interface} --pfc {pfc_enable_list}"),
                false => format!("dcb pfc set dev {interface} prio-pfc {priority}:on"),
            }));
        }
    }
    findings.extend(check_ecn(host_root, interface, priority));
    findings
}

/// Checks the ECN settings, which only NVIDIA's driver package exposes. ECN is enabled separately
/// for the receiver (notification point, `roce_np`) and the sender (reaction point, `roce_rp`). See
/// "Explicit Congestion Notification" at docs.nvidia.com.
fn check_ecn(host_root: &HostRoot, interface: &str, priority: u8) -> Option<Finding> {
    let enable_files = ["roce_np", "roce_rp"]
        .map(|ecn_role| format!("sys/class/net/{interface}/ecn/{ecn_role}/enable/{priority}"));
    let mut disabled_files = enable_files
        .iter()
        .filter(|file| host_root.read_text(file).as_deref() == Some("0"))
        .peekable();
    if !enable_files.iter().any(|file| host_root.exists(file)) {
        let text = format!(
            "cannot check ECN on {interface}: only NVIDIA's out-of-tree driver exposes the \
             settings. If you use the in-kernel driver, ECN is enabled and no action is needed"
        );
        return Some(Finding::unchecked(TOPIC, text));
    }
    if disabled_files.peek().is_none() {
        return Some(Finding::ok(
            TOPIC,
            format!(
                "{interface} has ECN enabled: it reduces its send rate when switches signal congestion"
            ),
        ));
    }
    let text = format!(
        "{interface} has ECN disabled for priority {priority}, so pause frames will spread \
         through the network under congestion"
    );
    Some(
        disabled_files.fold(Finding::warning(TOPIC, text), |finding, file| {
            finding.with_fix(format!("echo 1 > /{file}"))
        }),
    )
}

fn congestion_counters_finding(host_root: &HostRoot, port: &RdmaPort) -> Option<Finding> {
    let read_counter =
        |name: &str| host_root.read_number(port.sysfs_path(&format!("hw_counters/{name}")));
    let marked_packet_count = read_counter("np_ecn_marked_roce_packets")?;
    let notifications_sent = read_counter("np_cnp_sent")?;
    let notifications_handled = read_counter("rp_cnp_handled")?;
    let port_name = port.name();
    let text = format!(
        "{port_name}: {marked_packet_count} ECN-marked packets received, {notifications_sent} congestion notifications sent, \
         {notifications_handled} congestion notifications handled"
    );
    Some(Finding::ok(TOPIC, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::{HEALTHY_NIC_FILES, list_rdma_ports};
    use crate::finding::{Severity, find_by_prefix};
    use crate::root::fake_host;
    use std::collections::BTreeMap;

    fn run_checks(extra_files: &[(&str, &str)], dcb_settings: &DcbSettings) -> Vec<Finding> {
        let (_dir, host_root) = fake_host(&[HEALTHY_NIC_FILES, extra_files].concat());
        check_lossless_roce(&host_root, &list_rdma_ports(&host_root), 106, |interface| {
            assert_eq!(interface, "eth1");
            Ok(dcb_settings.clone())
        })
    }

    fn healthy_dcb_settings() -> DcbSettings {
        DcbSettings {
            pfc_priorities: Some(8),
            dscp_to_priority: BTreeMap::from([(26, 3)]),
            ..DcbSettings::default()
        }
    }

    #[test]
    fn configured_card_passes() {
        let extra_files = [
            ("sys/class/net/eth1/ecn/roce_np/enable/3", "1"),
            ("sys/class/net/eth1/ecn/roce_rp/enable/3", "1"),
            (
                "sys/class/infiniband/mlx5_0/ports/1/hw_counters/out_of_sequence",
                "0",
            ),
        ];
        let findings = run_checks(&extra_files, &healthy_dcb_settings());
        assert!(
            findings.len() > 3
                && findings
                    .iter()
                    .all(|finding| finding.severity == Severity::Ok),
            "{findings:#?}"
        );
    }

    #[test]
    fn each_misconfiguration_has_message_and_fix() {
        let extra_files = [
            ("sys/class/net/eth1/ecn/roce_np/enable/3", "1"),
            ("sys/class/net/eth1/ecn/roce_rp/enable/3", "0"),
            (
                "sys/class/infiniband/mlx5_0/ports/1/hw_counters/packet_seq_err",
                "12",
            ),
        ];
        let unconfigured_dcb_settings = DcbSettings {
            pfc_priorities: Some(0),
            ..DcbSettings::default()
        };
        let findings = run_checks(&extra_files, &unconfigured_dcb_settings);
        let fix_commands =
            |findings: &[Finding], prefix| find_by_prefix(findings, prefix).commands.join("; ");
        assert_eq!(
            fix_commands(&findings, "eth1 ignores the DSCP"),
            "dcb app replace dev eth1 dscp-prio 26:3"
        );
        assert_eq!(
            fix_commands(&findings, "eth1 has PFC disabled for priority 3"),
            "dcb pfc set dev eth1 prio-pfc 3:on"
        );
        assert_eq!(
            fix_commands(&findings, "eth1 has ECN disabled"),
            "echo 1 > /sys/class/net/eth1/ecn/roce_rp/enable/3"
        );
        assert!(
            find_by_prefix(&findings, "mlx5_0 (eth1) has lost packets")
                .text
                .contains("packet_seq_err 12")
        );

        let mlnx_qos_findings = run_checks(
            &[
                ("usr/bin/mlnx_qos", ""),
                ("sys/class/net/eth1/qos/trust", "pcp"),
            ],
            &unconfigured_dcb_settings,
        );
        assert_eq!(
            fix_commands(&mlnx_qos_findings, "eth1 ignores the DSCP"),
            "mlnx_qos -i eth1 --trust dscp"
        );
        assert_eq!(
            fix_commands(&mlnx_qos_findings, "eth1 has PFC disabled"),
            "mlnx_qos -i eth1 --pfc 0,0,0,1,0,0,0,0"
        );
    }

    #[test]
    fn mapped_priority_is_checked_and_unreadable_dcb_settings_are_reported() {
        let custom_priority_settings = DcbSettings {
            pfc_priorities: Some(8),
            dscp_to_priority: BTreeMap::from([(26, 5)]),
            ..DcbSettings::default()
        };
        assert_eq!(
            find_by_prefix(
                &run_checks(&[], &custom_priority_settings),
                "eth1 has PFC disabled for priority 5"
            )
            .severity,
            Severity::Warning
        );
        let priority_zero_settings = DcbSettings {
            dscp_to_priority: BTreeMap::from([(26, 0)]),
            ..healthy_dcb_settings()
        };
        assert_eq!(
            find_by_prefix(
                &run_checks(&[], &priority_zero_settings),
                "eth1 gives RDMA packets (DSCP 26)"
            )
            .commands,
            ["dcb app replace dev eth1 dscp-prio 26:3"]
        );
        let (_dir, host_root) = fake_host(HEALTHY_NIC_FILES);
        let unsupported_findings =
            check_lossless_roce(&host_root, &list_rdma_ports(&host_root), 106, |_| {
                Err(io::ErrorKind::Unsupported.into())
            });
        assert_eq!(
            find_by_prefix(
                &unsupported_findings,
                "cannot read the PFC and trust mode of eth1"
            )
            .severity,
            Severity::Unchecked
        );
    }
}
