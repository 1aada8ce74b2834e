//! Checks that each process can bind its configured listen addresses.

use super::finding::Finding;
use super::processes::{Process, find_socket_owner};
use super::roles::{HostConfig, ListenEndpoint, Role};
use super::root::HostRoot;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use tenfour_types::HostPort;

const TOPIC: &str = "ports";
/// The `TCP_LISTEN` state, as shown in `/proc/net/tcp`.
const TCP_LISTEN: &str = "0A";

/// A listening TCP socket.
struct ListeningSocket {
    address: IpAddr,
    port: u16,
    inode: String,
}

/// Checks every configured listen address.
pub fn check_listen_ports(
    host_root: &HostRoot,
    host_config: &HostConfig,
    processes: &[Process],
) -> Vec<Finding> {
    let listening_sockets = read_listening_sockets(host_root);
    let local_ips = read_local_ips(host_root);
    let endpoints = host_config
        .roles
        .iter()
        .flat_map(|role| role.all_endpoints().map(move |endpoint| (role, endpoint)));
    endpoints
        .map(|(role, endpoint)| {
            check_endpoint(
                host_root,
                role,
                endpoint,
                &listening_sockets,
                &local_ips,
                processes,
            )
        })
        .collect()
}

fn check_endpoint(
    host_root: &HostRoot,
    role: &Role,
    endpoint: &ListenEndpoint,
    listening_sockets: &[ListeningSocket],
    local_ips: &[IpAddr],
    processes: &[Process],
) -> Finding {
    let role_name = role.name;
    let address = &endpoint.address;
    let port = endpoint.port();
    let ip = match address {
        HostPort::Ip(address) => Some(address.ip()),
        HostPort::Name(_) => None,
    };
    let is_local = |ip: &IpAddr| ip.is_unspecified() || ip.is_loopback() || local_ips.contains(ip);
    if let Some(ip) = ip.filter(|ip| !local_ips.is_empty() && !is_local(ip)) {
        let text = format!(
            "the {role_name} is configured to listen on {address}, but {ip} is not an address of this \
             host"
        );
        return Finding::fatal(TOPIC, text)
            .with_fix(format!("ip address add {ip}/BITS dev DEVICE"));
    }
    let is_conflicting = |listener: &&ListeningSocket| {
        let overlaps_listener = |ip: IpAddr| {
            ip == listener.address || ip.is_unspecified() || listener.address.is_unspecified()
        };
        listener.port == port && ip.is_none_or(overlaps_listener)
    };
    let Some(conflicting_listener) = listening_sockets
        .iter()
        .filter(|_| endpoint.is_tcp)
        .find(is_conflicting)
    else {
        return Finding::ok(
            TOPIC,
            format!("the {role_name} can listen on {address}: the port is not in use"),
        );
    };
    match find_socket_owner(host_root, processes, &conflicting_listener.inode) {
        None => {
            let text = format!(
                "{address}, which the {role_name} needs, is in use; run as root to see which process \
                 holds it"
            );
            Finding::unchecked(TOPIC, text).with_fix(format!("ss -ltnp 'sport = :{port}'"))
        }
        Some(process) if process.role.as_deref() == Some(role_name) => Finding::ok(
            TOPIC,
            format!(
                "the {role_name} is listening on {address} (process {})",
                process.pid
            ),
        ),
        Some(process) => {
            let owner_name = match &process.role {
                Some(role) => format!("`tenfour {role}`"),
                None => process.name.clone(),
            };
            let text = format!(
                "{address}, which the {role_name} needs, is in use by {owner_name} (process {}): configure \
                 another port, or stop that process",
                process.pid
            );
            // Commands that stop the other process are suggested only as shell comments, since
            // someone may depend on that process.
            Finding::fatal(TOPIC, text).with_fix(match process.systemd_service(host_root) {
                // If Docker publishes the port, suggest a command that shows the container instead.
                // `docker-proxy` belongs to the Docker service, and stopping that service would
                // stop every container.
                _ if process.name == "docker-proxy" => format!("docker ps --filter publish={port}"),
                Some(service) => format!("# systemctl disable --now {service}"),
                None => format!("# kill {}", process.pid),
            })
        }
    }
}

fn read_listening_sockets(host_root: &HostRoot) -> Vec<ListeningSocket> {
    let socket_tables =
        ["proc/net/tcp", "proc/net/tcp6"].map(|file| host_root.read_text(file).unwrap_or_default());
    socket_tables
        .iter()
        .flat_map(|text| text.lines().skip(1))
        .filter_map(parse_listening_socket)
        .collect()
}

/// Parses a line such as `0: 0100007F:2382 00000000:0000 0A …`. The inode is the tenth field.
fn parse_listening_socket(line: &str) -> Option<ListeningSocket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (hex_ip, hex_port) = fields.get(1)?.split_once(':')?;
    let inode = (*fields.get(9)?).to_owned();
    let port = u16::from_str_radix(hex_port, 16).ok()?;
    (fields.get(3) == Some(&TCP_LISTEN)).then_some(ListeningSocket {
        address: parse_hex_ip(hex_ip)?,
        port,
        inode,
    })
}

/// Parses an address written as hexadecimal 32-bit words in native byte order.
fn parse_hex_ip(text: &str) -> Option<IpAddr> {
    let word_at = |offset: usize| {
        Some(
            u32::from_str_radix(text.get(offset..offset + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    };
    match text.len() {
        8 => Some(Ipv4Addr::from(word_at(0)?).into()),
        32 => {
            let address_bytes = [word_at(0)?, word_at(8)?, word_at(16)?, word_at(24)?].concat();
            Some(Ipv6Addr::from(<[u8; 16]>::try_from(address_bytes).ok()?).to_canonical())
        }
        _ => None,
    }
}

/// Returns this host's IP addresses, or an empty list if they cannot be read.
fn read_local_ips(host_root: &HostRoot) -> Vec<IpAddr> {
    // In `/proc/net/fib_trie`, a local address appears as a line such as `|-- 10.0.0.4`, followed
    // by the line `/32 host LOCAL`.
    let fib_trie = host_root.read_text("proc/net/fib_trie").unwrap_or_default();
    let lines: Vec<&str> = fib_trie.lines().map(str::trim).collect();
    let is_local_route = |line_pair: &&[&str]| {
        line_pair
            .get(1)
            .is_some_and(|next_line| next_line.starts_with("/32 host LOCAL"))
    };
    let ipv4_addresses = lines
        .windows(2)
        .filter(is_local_route)
        .filter_map(|line_pair| line_pair.first()?.strip_prefix("|-- ")?.parse().ok());
    let ipv6_interface_table = host_root.read_text("proc/net/if_inet6").unwrap_or_default();
    let ipv6_addresses = ipv6_interface_table.lines().filter_map(|line| {
        let address_bits = u128::from_str_radix(line.split(' ').next()?, 16).ok()?;
        Some(IpAddr::V6(Ipv6Addr::from(address_bits)))
    });
    let ipv4_addresses: Vec<IpAddr> = ipv4_addresses.collect();
    if ipv4_addresses.is_empty() {
        ipv4_addresses
    } else {
        ipv4_addresses.into_iter().chain(ipv6_addresses).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Severity;
    use crate::processes::list_processes;
    use crate::root::fake_host;
    use std::os::unix::fs::symlink;

    const SAMPLE_PROC_NET_TCP: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  \
         timeout inode\n0: 00000000:2328 00000000:0000 0A 00000000:00000000 00:00000000 00000000  \
         0  0 777 1 0 100 0 0 10 0\n1: 0400000A:23F1 00000000:0000 0A 00000000:00000000 \
         00:00000000 00000000  0  0 888 1 0 100 0 0 10 0\n2: 0400000A:2500 0400000A:2500 01 \
         00000000:00000000 00:00000000 00000000  0  0 999 1 0 100 0 0 10 0\n";
    const SAMPLE_FIB_TRIE: &str = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.0.0\n        /24 link UNICAST\n     |-- \
         10.0.0.4\n        /32 host LOCAL\n";

    fn run_check(role_name: &'static str, address: &str) -> Finding {
        let (_dir, host_root) = fake_host(&[
            ("proc/net/tcp", SAMPLE_PROC_NET_TCP),
            ("proc/net/fib_trie", SAMPLE_FIB_TRIE),
            ("proc/41/comm", "nginx\n"),
            ("proc/41/cmdline", "nginx: master\0"),
            ("proc/41/cgroup", "0::/system.slice/nginx.service\n"),
            ("proc/42/comm", "tenfour\n"),
            (
                "proc/42/cmdline",
                "/usr/local/bin/tenfour\0node\0--config\0x\0",
            ),
        ]);
        for (pid, inode) in [(41, 777), (42, 888)] {
            let fd_dir = host_root.path(format!("proc/{pid}/fd"));
            std::fs::create_dir_all(&fd_dir).unwrap();
            symlink(format!("socket:[{inode}]"), fd_dir.join("3")).unwrap();
        }
        let endpoint = ListenEndpoint {
            address: address.parse().unwrap(),
            is_tcp: true,
            is_rdma: false,
        };
        let role = Role {
            name: role_name,
            endpoints: vec![endpoint],
            ..Role::default()
        };
        let host_config = HostConfig {
            roles: vec![role],
            ..HostConfig::default()
        };
        check_listen_ports(&host_root, &host_config, &list_processes(&host_root)).remove(0)
    }

    #[test]
    fn port_conflicts_are_reported_with_their_owner() {
        let nginx_finding = run_check("gateway", "10.0.0.4:9000");
        assert!(
            nginx_finding
                .text
                .contains("is in use by nginx (process 41)"),
            "{}",
            nginx_finding.text
        );
        assert_eq!(
            (nginx_finding.severity, &*nginx_finding.commands[0]),
            (Severity::Fatal, "# systemctl disable --now nginx.service")
        );
        let node_finding = run_check("meta", "10.0.0.4:9201");
        assert!(
            node_finding.text.contains("in use by `tenfour node`")
                && node_finding.commands == ["# kill 42"],
            "{node_finding:?}"
        );
        assert!(
            run_check("node", "10.0.0.4:9201")
                .text
                .starts_with("the node is listening on")
        );
        assert!(
            run_check("meta", "10.0.0.4:9472")
                .text
                .contains("not in use"),
            "an established connection must not count as a listener"
        );
        assert!(
            run_check("meta", "127.0.0.2:9101")
                .text
                .contains("not in use"),
            "every address in 127.0.0.0/8 should count as local"
        );
        let non_local_finding = run_check("meta", "10.0.0.5:9101");
        assert!(
            non_local_finding.severity == Severity::Fatal
                && non_local_finding
                    .text
                    .contains("not an address of this host")
        );
    }

    #[test]
    fn kernel_address_format_is_parsed() {
        assert_eq!(parse_hex_ip("0100007F"), Some("127.0.0.1".parse().unwrap()));
        assert_eq!(
            parse_hex_ip("00000000000000000000000001000000"),
            Some("::1".parse().unwrap())
        );
        assert_eq!(
            parse_hex_ip("0000000000000000FFFF00000400000A"),
            Some("10.0.0.4".parse().unwrap())
        );
        assert_eq!(parse_hex_ip("é00007F"), None);
    }
}
