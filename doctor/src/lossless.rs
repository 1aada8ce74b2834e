//! Whether RoCE's packets are in a class of traffic that is paused instead of dropped: trust mode, DSCP, PFC and ECN, and what was lost.

use super::dcb::Classes;
use super::devices::{Kind, Port};
use super::finding::Finding;
use super::root::Root;
use std::io;

const ABOUT: &str = "lossless";
/// Where the vendors' guides put RDMA (docs/operations/rdma.md).
const PRIORITY_ADVISED: u8 = 3;
/// What cards (kernel: drivers/infiniband/hw/mlx5/counters.c) and Soft-RoCE (sw/rxe/rxe_hw_counters.c) call packets that did not arrive.
const LOSSES: [&str; 5] =
    ["out_of_sequence", "packet_seq_err", "local_ack_timeout_err", "out_of_seq_request", "rcvd_seq_err"];

/// All of that; `ask` gives what an interface does with classes.
pub fn check(
    root: &Root,
    ports: &[Port],
    traffic_class: u8,
    ask: impl Fn(&str) -> io::Result<Classes>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    for port in ports.iter().filter(|port| port.kind == Kind::Roce) {
        found.extend(losses(root, port));
        match &port.interface {
            Some(interface) if !port.is_software => {
                found.extend(of_card(root, interface, traffic_class >> 2, ask(interface)));
                found.extend(congestion(root, port));
            }
            _ => {
                let text = format!(
                    "{} has no classes of traffic: PFC, ECN and trust mode are not looked at",
                    port.name()
                );
                found.push(Finding::unseen(ABOUT, text));
            }
        }
    }
    found
}

fn losses(root: &Root, port: &Port) -> Option<Finding> {
    let count = |name: &&'static str| Some((*name, root.number(port.file(&format!("hw_counters/{name}")))?));
    let counts: Vec<_> = LOSSES.iter().filter_map(count).collect();
    let lost: Vec<String> = counts
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| format!("{name} {count}"))
        .collect();
    if counts.is_empty() {
        return Some(Finding::unseen(ABOUT, format!("{} does not tell what was lost", port.name())));
    }
    if lost.is_empty() {
        return Some(Finding::well(ABOUT, format!("{} has lost no packets", port.name())));
    }
    let text = format!(
        "packets to or from {} were lost since it was started ({}): if these numbers grow, a switch drops this class of traffic, or has no PFC for it",
        port.name(),
        lost.join(", ")
    );
    Some(Finding::warning(ABOUT, text))
}

fn of_card(root: &Root, interface: &str, dscp: u8, classes: io::Result<Classes>) -> Vec<Finding> {
    // NVIDIA's package has a tool of its own, and shows the mode in this file. Else the first DSCP with a priority switches the card over
    // ("net/mlx5e: Add dcbnl dscp to priority support").
    let has_tool = root.has("usr/bin/mlnx_qos");
    let shown = root.text(format!("sys/class/net/{interface}/qos/trust"));
    let classes = match classes {
        Ok(classes) => classes,
        Err(error) => {
            let text = format!("PFC and trust mode of {interface}: its driver does not tell ({error})");
            return vec![Finding::unseen(ABOUT, text)];
        }
    };
    let known = classes.priority_of_dscp.get(&dscp).copied();
    let is_trusted = shown.map_or(!classes.priority_of_dscp.is_empty(), |mode| mode == "dscp");
    let priority = known.filter(|priority| is_trusted && *priority > 0).unwrap_or(PRIORITY_ADVISED);
    let mut found = Vec::new();
    if !is_trusted || known.is_none_or(|priority| priority == 0) {
        let why = match is_trusted {
            false => "does not look at the DSCP of packets".to_owned(),
            true => format!("gives packets with DSCP {dscp}, as RDMA's have, the priority of all others"),
        };
        let command = match has_tool {
            true if !is_trusted => format!("mlnx_qos -i {interface} --trust dscp"),
            true => format!("mlnx_qos -i {interface} --dscp2prio set,{dscp},{priority}"),
            false => format!("dcb app replace dev {interface} dscp-prio {dscp}:{priority}"),
        };
        found.push(Finding::warning(ABOUT, format!("{interface} {why}")).mend(command));
    } else {
        found.push(Finding::well(
            ABOUT,
            format!("{interface} gives RDMA's packets (DSCP {dscp}) priority {priority}"),
        ));
    }
    let (sent, received) = classes.pauses.get(usize::from(priority)).copied().unwrap_or_default();
    match classes.paused {
        None => found.push(Finding::unseen(ABOUT, format!("PFC of {interface}: its driver does not tell"))),
        Some(paused) if paused >> priority & 1 == 1 => {
            let text = format!(
                "{interface} pauses priority {priority} (PFC): {sent} pauses were sent, {received} received"
            );
            found.push(Finding::well(ABOUT, text));
        }
        Some(_) => {
            let text = format!(
                "{interface} does not pause priority {priority} (PFC): what is too much is dropped, and sent again"
            );
            let on =
                (0..8).map(|each| if each == priority { "1" } else { "0" }).collect::<Vec<_>>().join(",");
            found.push(Finding::warning(ABOUT, text).mend(match has_tool {
                true => format!("mlnx_qos -i {interface} --pfc {on}"),
                false => format!("dcb pfc set dev {interface} prio-pfc {priority}:on"),
            }));
        }
    }
    found.extend(notification(root, interface, priority));
    found
}

/// ECN, where NVIDIA's package shows it (docs.nvidia.com, Explicit Congestion Notification).
fn notification(root: &Root, interface: &str, priority: u8) -> Option<Finding> {
    let files =
        ["roce_np", "roce_rp"].map(|end| format!("sys/class/net/{interface}/ecn/{end}/enable/{priority}"));
    let mut off = files.iter().filter(|file| root.text(file).as_deref() == Some("0")).peekable();
    if !files.iter().any(|file| root.has(file)) {
        let text = format!(
            "ECN settings of {interface}: only NVIDIA's own driver shows them; the kernel's has it switched on"
        );
        return Some(Finding::unseen(ABOUT, text));
    }
    if off.peek().is_none() {
        return Some(Finding::well(
            ABOUT,
            format!("{interface} slows down when switches mark packets (ECN)"),
        ));
    }
    let text = format!(
        "{interface} takes no notice of congestion (ECN) in priority {priority}, so pauses spread through the network"
    );
    Some(off.fold(Finding::warning(ABOUT, text), |finding, file| finding.mend(format!("echo 1 > /{file}"))))
}

fn congestion(root: &Root, port: &Port) -> Option<Finding> {
    let count = |name: &str| root.number(port.file(&format!("hw_counters/{name}")));
    let (marked, sent) = (count("np_ecn_marked_roce_packets")?, count("np_cnp_sent")?);
    let handled = count("rp_cnp_handled")?;
    let name = port.name();
    let text = format!(
        "{name}: {marked} packets came marked (ECN), {sent} notices of it were sent, {handled} were heeded"
    );
    Some(Finding::well(ABOUT, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::{HEALTHY, ports};
    use crate::finding::{Verdict, found};
    use crate::root::planted;
    use std::collections::BTreeMap;

    fn checked(files: &[(&str, &str)], classes: &Classes) -> Vec<Finding> {
        let (_folder, root) = planted(&[HEALTHY, files].concat());
        check(&root, &ports(&root), 106, |interface| {
            assert_eq!(interface, "eth1");
            Ok(classes.clone())
        })
    }

    fn healthy() -> Classes {
        Classes { paused: Some(8), priority_of_dscp: BTreeMap::from([(26, 3)]), ..Classes::default() }
    }

    #[test]
    fn a_card_that_was_set_up_is_well() {
        let files = [
            ("sys/class/net/eth1/ecn/roce_np/enable/3", "1"),
            ("sys/class/net/eth1/ecn/roce_rp/enable/3", "1"),
            ("sys/class/infiniband/mlx5_0/ports/1/hw_counters/out_of_sequence", "0"),
        ];
        let findings = checked(&files, &healthy());
        assert!(
            findings.len() > 3 && findings.iter().all(|finding| finding.verdict == Verdict::Well),
            "{findings:#?}"
        );
    }

    #[test]
    fn each_mistake_has_its_sentence_and_command() {
        let files = [
            ("sys/class/net/eth1/ecn/roce_np/enable/3", "1"),
            ("sys/class/net/eth1/ecn/roce_rp/enable/3", "0"),
            ("sys/class/infiniband/mlx5_0/ports/1/hw_counters/packet_seq_err", "12"),
        ];
        let untouched = Classes { paused: Some(0), ..Classes::default() };
        let findings = checked(&files, &untouched);
        let commands = |findings: &[Finding], begin| found(findings, begin).commands.join("; ");
        assert_eq!(commands(&findings, "eth1 does not look at"), "dcb app replace dev eth1 dscp-prio 26:3");
        assert_eq!(
            commands(&findings, "eth1 does not pause priority 3"),
            "dcb pfc set dev eth1 prio-pfc 3:on"
        );
        assert_eq!(
            commands(&findings, "eth1 takes no notice"),
            "echo 1 > /sys/class/net/eth1/ecn/roce_rp/enable/3"
        );
        assert!(found(&findings, "packets to or from mlx5_0").text.contains("packet_seq_err 12"));

        let with_tool =
            checked(&[("usr/bin/mlnx_qos", ""), ("sys/class/net/eth1/qos/trust", "pcp")], &untouched);
        assert_eq!(commands(&with_tool, "eth1 does not look at"), "mlnx_qos -i eth1 --trust dscp");
        assert_eq!(commands(&with_tool, "eth1 does not pause"), "mlnx_qos -i eth1 --pfc 0,0,0,1,0,0,0,0");
    }

    #[test]
    fn other_priorities_are_followed_and_silence_is_said() {
        let other =
            Classes { paused: Some(8), priority_of_dscp: BTreeMap::from([(26, 5)]), ..Classes::default() };
        assert_eq!(found(&checked(&[], &other), "eth1 does not pause priority 5").verdict, Verdict::Warning);
        let lowest = Classes { priority_of_dscp: BTreeMap::from([(26, 0)]), ..healthy() };
        assert_eq!(
            found(&checked(&[], &lowest), "eth1 gives packets with DSCP 26").commands,
            ["dcb app replace dev eth1 dscp-prio 26:3"]
        );
        let (_folder, root) = planted(HEALTHY);
        let silent = check(&root, &ports(&root), 106, |_| Err(io::ErrorKind::Unsupported.into()));
        assert_eq!(found(&silent, "PFC and trust mode of eth1").verdict, Verdict::Unseen);
    }
}
