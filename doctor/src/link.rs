//! RDMA devices: drivers, links, packet sizes, GIDs, and the slot that a card is in.

use super::devices::{Kind, Port};
use super::finding::Finding;
use super::roles::Configured;
use super::root::Root;
use std::net::IpAddr;
use tenfour_types::HostPort;

const ABOUT: &str = "link";
/// What lets packets carry 4 KiB: `iboe_get_mtu` of the kernel (include/rdma/ib_addr.h) takes 96 bytes for headers.
pub const MTU_WANTED: u64 = 4096 + 96;
/// A little more, which is what the manual says.
const MTU_ADVISED: u64 = 4200;

/// All of that. While a cluster may go by TCP, nothing of it stops one.
pub fn check(root: &Root, ports: &[Port], configured: &Configured) -> Vec<Finding> {
    if ports.is_empty() {
        return vec![no_device(root, configured.needs_rdma)];
    }
    let mut found = Vec::new();
    if !cfg!(feature = "verbs") {
        let text =
            "this host has RDMA devices, and this program was built without `verbs`: it does not use them";
        found.push(Finding::warning(ABOUT, text).mend("cargo build --release --features verbs"));
    }
    // The libraries look for these files.
    for (file, module) in
        [("sys/class/infiniband_verbs/abi_version", "ib_uverbs"), ("sys/class/misc/rdma_cm", "rdma_ucm")]
    {
        if !root.has(file) {
            let text =
                format!("the kernel module {module} is not loaded: programs do not find the RDMA devices");
            let at_boot = format!("echo {module} > /etc/modules-load.d/{module}.conf");
            found.push(Finding::stops(ABOUT, text).mend(format!("modprobe {module}")).mend(at_boot));
        }
    }
    let works = ports.iter().any(|port| port.is_active);
    for port in ports {
        if port.is_active {
            found.extend(of_active(root, port));
        } else {
            found.push(of_inactive(root, port, works));
        }
        found.extend(of_slot(root, port));
    }
    found.extend(listens_elsewhere(ports, configured));
    let judge = |finding: Finding| if configured.needs_rdma { finding } else { finding.bearable() };
    found.into_iter().map(judge).collect()
}

/// Devices of NVIDIA's (Mellanox's) cards need a driver that not every system loads by itself.
fn no_device(root: &Root, is_needed: bool) -> Finding {
    let is_card = |address: &String| {
        let text =
            |name: &str| root.text(format!("sys/bus/pci/devices/{address}/{name}")).unwrap_or_default();
        text("vendor") == "0x15b3" && text("class").starts_with("0x02")
    };
    if root.names("sys/bus/pci/devices").iter().any(is_card) {
        let text = "a network card from NVIDIA is plugged in, and its RDMA driver is not loaded";
        let finding = Finding::stops(ABOUT, text).mend("modprobe mlx5_ib");
        return if is_needed { finding } else { finding.bearable() };
    }
    let text = "this host has no RDMA device";
    match is_needed {
        true => Finding::stops(
            ABOUT,
            format!(
                "{text}, and its configuration demands one: let `fabric` be \"auto\", and `listen` name addresses"
            ),
        ),
        false => {
            Finding::unseen(ABOUT, format!("{text}: link, GIDs, PFC, ECN and trust mode are not looked at"))
        }
    }
}

fn of_inactive(root: &Root, port: &Port, others_work: bool) -> Finding {
    let text = |name: &str| root.text(port.file(name)).unwrap_or_default();
    let (state, physical) = (text("state"), text("phys_state"));
    let (why, command) = match (port.kind, &port.interface) {
        (Kind::InfiniBand, _) if state.contains("INIT") => (
            "no subnet manager has set it up: one host or switch of the network runs it",
            Some("systemctl enable --now opensm".to_owned()),
        ),
        (_, Some(interface)) if !physical.contains("LinkUp") && is_off(root, interface) => {
            ("it is switched off", Some(format!("ip link set dev {interface} up")))
        }
        _ if physical.contains("LinkUp") => ("the link is up, and the port is not", None),
        _ => ("nothing answers at the other end: look at the cable and at the switch's port", None),
    };
    let text = format!("{} is not active ({state}, {physical}): {why}", port.name());
    let finding = if others_work { Finding::warning(ABOUT, text) } else { Finding::stops(ABOUT, text) };
    match command {
        Some(command) => finding.mend(command),
        None => finding,
    }
}

/// `IFF_UP` is the lowest bit.
fn is_off(root: &Root, interface: &str) -> bool {
    let flags = root.text(format!("sys/class/net/{interface}/flags"));
    let flags = flags.and_then(|flags| u32::from_str_radix(flags.trim_start_matches("0x"), 16).ok());
    flags.is_some_and(|flags| flags & 1 == 0)
}

fn of_active(root: &Root, port: &Port) -> Vec<Finding> {
    let name = port.name();
    let rate = root.text(port.file("rate")).unwrap_or_else(|| "an unknown rate".to_owned());
    let mut found = vec![Finding::well(ABOUT, format!("{name} is active at {rate}"))];
    if port.kind == Kind::Roce {
        found.extend(of_gids(root, port));
    }
    let Some(interface) = port.interface.as_deref().filter(|_| port.kind != Kind::InfiniBand) else {
        return found;
    };
    match root.number(format!("sys/class/net/{interface}/mtu")) {
        Some(mtu) if mtu < MTU_WANTED => {
            let text = format!(
                "{interface} has an MTU of {mtu}, so RDMA packets carry less than 4 KiB: {MTU_ADVISED} or more, on all hosts and switches, halves \
                 their number or better"
            );
            found.push(Finding::warning(ABOUT, text).mend(format!("ip link set dev {interface} mtu 9000")));
        }
        Some(mtu) => found.push(Finding::well(ABOUT, format!("{interface} has an MTU of {mtu}"))),
        None => found.push(Finding::unseen(ABOUT, format!("the MTU of {interface}"))),
    }
    found
}

fn of_gids(root: &Root, port: &Port) -> Vec<Finding> {
    let (name, interface) = (port.name(), port.interface.as_deref().unwrap_or("DEVICE"));
    let mut found = Vec::new();
    let addresses: Vec<String> = port.addresses().map(|address| address.to_string()).collect();
    if !addresses.is_empty() {
        found.push(Finding::well(ABOUT, format!("{name} speaks RoCE v2 at {}", addresses.join(", "))));
    } else if port.gids.iter().any(|(_, kind)| kind == "RoCE v2") {
        let text = format!("{name} has no IP address, so nobody can connect to it over RDMA");
        found.push(Finding::stops(ABOUT, text).mend(format!("ip address add ADDRESS/BITS dev {interface}")));
    } else {
        let text =
            format!("{name} has no GID of the kind RoCE v2, which is the one that routers and tenfour know");
        found.push(Finding::stops(ABOUT, text).mend(format!("ip address add ADDRESS/BITS dev {interface}")));
    }
    // Where somebody made this folder, connections go by it.
    let mode = format!("sys/kernel/config/rdma_cm/{}/ports/{}/default_roce_mode", port.device, port.number());
    if root.text(&mode).is_some_and(|mode| mode.ends_with("v1")) {
        let text = format!("connections from {name} are made by RoCE v1, which no router passes on");
        found.push(Finding::stops(ABOUT, text).mend(format!("echo 'RoCE v2' > /{mode}")));
    }
    found
}

fn of_slot(root: &Root, port: &Port) -> Option<Finding> {
    let lanes = |which: &str| root.number(port.card(&format!("{which}_link_width")));
    let speed = |which: &str| {
        let text = root.text(port.card(&format!("{which}_link_speed")))?;
        text.split(' ').next()?.parse::<f64>().ok()
    };
    let (now, most) = (lanes("current")?, lanes("max")?);
    let slower = speed("current").zip(speed("max")).filter(|(now, most)| now < most);
    let how = match slower {
        _ if now < most => format!("{now} of its {most} PCI Express lanes"),
        Some((now, most)) => format!("{now} of the {most} GT/s of its PCI Express link"),
        None => return None,
    };
    let text =
        format!("the card of {} has {how}: another slot, or its BIOS setting, gives it all", port.name());
    Some(Finding::warning(ABOUT, text))
}

/// A node or gateway is reached over RDMA only at addresses of the devices.
fn listens_elsewhere(ports: &[Port], configured: &Configured) -> Vec<Finding> {
    let known: Vec<IpAddr> = ports.iter().flat_map(Port::addresses).collect();
    if known.is_empty() || ports.iter().any(|port| port.kind != Kind::Roce) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for role in &configured.roles {
        let mut addresses =
            role.places.iter().filter(|place| place.is_rdma).filter_map(|place| match place.address {
                HostPort::Ip(address) => Some((address.ip().to_canonical(), place.is_tcp)),
                HostPort::Name(_) => None,
            });
        let first = addresses.next();
        let is_known = |(address, _): (IpAddr, bool)| address.is_unspecified() || known.contains(&address);
        let Some((address, is_tcp)) = first.filter(|first| !is_known(*first) && !addresses.any(is_known))
        else {
            continue;
        };
        let known: Vec<String> = known.iter().map(ToString::to_string).collect();
        let (name, known) = (role.name, known.join(", "));
        let text =
            format!("the {name} listens at {address}, which no RDMA device has: let it listen at {known}");
        found.push(if is_tcp {
            Finding::warning(ABOUT, format!("{text}, or it is reached over TCP only"))
        } else {
            Finding::stops(ABOUT, text)
        });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::{HEALTHY, ports};
    use crate::finding::{Verdict, found};
    use crate::roles::{Place, Role};
    use crate::root::planted;

    const PORT: &str = "sys/class/infiniband/mlx5_0/ports/1";

    fn checked(spoiled: &[(&str, &str)], configured: &Configured) -> Vec<Finding> {
        let (_folder, root) = planted(&[HEALTHY, spoiled].concat());
        check(&root, &ports(&root), configured)
    }

    #[test]
    fn a_healthy_card_is_well() {
        let findings = checked(&[], &Configured::default());
        let is_well =
            |finding: &Finding| finding.verdict == Verdict::Well || finding.text.contains("built without");
        assert!(findings.len() > 2 && findings.iter().all(is_well), "{findings:#?}");
    }

    #[test]
    fn each_mistake_has_its_sentence_and_command() {
        let needs = Configured { needs_rdma: true, ..Configured::default() };
        let findings = checked(
            &[
                (&format!("{PORT}/gids/1"), "fe80:0000:0000:0000:0ac0:ebff:fe12:3456"),
                ("sys/class/net/eth1/mtu", "1500"),
                ("sys/class/infiniband/mlx5_0/device/current_link_width", "8"),
                ("sys/kernel/config/rdma_cm/mlx5_0/ports/1/default_roce_mode", "IB/RoCE v1"),
            ],
            &needs,
        );
        let small = found(&findings, "eth1 has an MTU of 1500");
        assert_eq!(
            (small.verdict, &small.commands[..]),
            (Verdict::Warning, &["ip link set dev eth1 mtu 9000".to_owned()][..])
        );
        assert_eq!(found(&findings, "mlx5_0 (eth1) has no IP address").verdict, Verdict::Stops);
        assert!(found(&findings, "the card of mlx5_0").text.contains("8 of its 16 PCI Express lanes"));
        assert!(
            found(&findings, "connections from mlx5_0").commands[0]
                .starts_with("echo 'RoCE v2' > /sys/kernel/config")
        );

        let off = [(&*format!("{PORT}/state"), "1: DOWN"), (&*format!("{PORT}/phys_state"), "3: Disabled")];
        let off = [&off[..], &[("sys/class/net/eth1/flags", "0x1002")]].concat();
        for (configured, verdict) in [(needs, Verdict::Stops), (Configured::default(), Verdict::Warning)] {
            let findings = checked(&off, &configured);
            let down = found(&findings, "mlx5_0 (eth1) is not active");
            assert_eq!((down.verdict, &*down.commands[0]), (verdict, "ip link set dev eth1 up"));
        }
    }

    #[test]
    fn without_a_device_it_says_so_and_stops_only_who_needs_one() {
        let (_folder, root) = planted(&[]);
        assert_eq!(check(&root, &[], &Configured::default())[0].verdict, Verdict::Unseen);
        let needs = Configured { needs_rdma: true, ..Configured::default() };
        assert_eq!(check(&root, &[], &needs)[0].verdict, Verdict::Stops);
        let card = "sys/bus/pci/devices/0000:3b:00.0";
        let (_folder, root) =
            planted(&[(&format!("{card}/vendor"), "0x15b3"), (&format!("{card}/class"), "0x020000")]);
        let unloaded = &check(&root, &[], &needs)[0];
        assert_eq!((unloaded.verdict, &*unloaded.commands[0]), (Verdict::Stops, "modprobe mlx5_ib"));
    }

    #[test]
    fn a_node_that_listens_beside_the_device_is_told() {
        let listens = |address: &str| {
            let place = Place { address: address.parse().unwrap(), is_tcp: true, is_rdma: true };
            Configured {
                roles: vec![Role { name: "node", places: vec![place], ..Role::default() }],
                ..Configured::default()
            }
        };
        let findings = checked(&[], &listens("192.168.0.4:9201"));
        assert!(
            found(&findings, "the node listens at 192.168.0.4").text.contains("let it listen at 10.0.0.4")
        );
        assert!(
            !checked(&[], &listens("10.0.0.4:9201")).iter().any(|finding| finding.text.contains("listens"))
        );
    }
}
