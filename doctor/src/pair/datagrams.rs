//! Probes the path MTU by sending UDP datagrams with fragmentation disabled, which the peer echoes.

use crate::root::HostRoot;
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum size of an IP packet.
const PACKET_BYTES_MAX: usize = 65_535;
/// Smallest probe size. Every IP network is expected to carry packets of this size.
pub const PACKET_BYTES_MIN: usize = 576;
/// Combined size of the IP and UDP headers.
const HEADER_BYTES_V4: usize = 28;
const HEADER_BYTES_V6: usize = 48;
/// Each packet size is tried several times, since a datagram may be lost by chance.
const ATTEMPTS_PER_SIZE: usize = 3;
const ECHO_TIMEOUT: Duration = Duration::from_millis(200);
/// Delay after a socket error, to avoid spinning if it recurs.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// Binds a UDP socket that never fragments its datagrams and ignores the cached path MTU. See
/// `IP_PMTUDISC_PROBE` in ip(7).
pub async fn bind_no_fragment(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address).await?;
    match address {
        SocketAddr::V4(_) => set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?,
        SocketAddr::V6(_) => set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?,
    }
    Ok(socket)
}

/// Echoes the datagrams from `peer_ip` that start with `session_token`. The token is a random value
/// that identifies the session. Never returns. If `socket` is `None`, just waits forever.
pub async fn echo_datagrams(
    socket: Option<&UdpSocket>,
    session_token: [u8; 16],
    peer_ip: IpAddr,
) -> Infallible {
    let Some(socket) = socket else {
        return std::future::pending().await;
    };
    let mut buf = vec![0; PACKET_BYTES_MAX];
    loop {
        match socket.recv_from(&mut buf).await {
            Ok((len, source))
                if source.ip().to_canonical() == peer_ip && buf.starts_with(&session_token) =>
            {
                // Ignore send errors. If the datagram exceeds this host's MTU, the missing echo
                // correctly tells the peer that the size is too large.
                let _ = socket
                    .send_to(buf.get(..len).unwrap_or_default(), source)
                    .await;
            }
            Ok(_) => {}
            Err(_) => sleep(ERROR_BACKOFF).await,
        }
    }
}

/// Returns the size of the largest IP packet that `destination` echoes, up to `max_bytes`. Returns
/// `None` if even a packet of `PACKET_BYTES_MIN` is not echoed.
pub async fn probe_path_mtu(
    source_ip: IpAddr,
    destination: SocketAddr,
    session_token: [u8; 16],
    max_bytes: usize,
) -> io::Result<Option<usize>> {
    let socket = bind_no_fragment(SocketAddr::new(source_ip, 0)).await?;
    socket.connect(destination).await?;
    let header_bytes = if destination.is_ipv4() {
        HEADER_BYTES_V4
    } else {
        HEADER_BYTES_V6
    };
    let max_bytes = max_bytes.min(PACKET_BYTES_MAX);
    if !send_and_await_echo(&socket, session_token, PACKET_BYTES_MIN - header_bytes).await {
        return Ok(None);
    }
    if send_and_await_echo(
        &socket,
        session_token,
        max_bytes.saturating_sub(header_bytes),
    )
    .await
    {
        return Ok(Some(max_bytes));
    }
    let mut largest_echoed_bytes = PACKET_BYTES_MIN;
    let mut smallest_lost_bytes = max_bytes;
    while smallest_lost_bytes - largest_echoed_bytes > 1 {
        let probe_bytes = largest_echoed_bytes.midpoint(smallest_lost_bytes);
        if send_and_await_echo(&socket, session_token, probe_bytes - header_bytes).await {
            largest_echoed_bytes = probe_bytes;
        } else {
            smallest_lost_bytes = probe_bytes;
        }
    }
    Ok(Some(largest_echoed_bytes))
}

async fn send_and_await_echo(
    socket: &UdpSocket,
    session_token: [u8; 16],
    payload_bytes: usize,
) -> bool {
    let mut datagram = vec![0; payload_bytes.max(session_token.len())];
    let mut response = vec![0; PACKET_BYTES_MAX];
    datagram[..session_token.len()].copy_from_slice(&session_token);
    for _ in 0..ATTEMPTS_PER_SIZE {
        if let Err(error) = socket.send(&datagram).await
            && error.raw_os_error() == Some(libc::EMSGSIZE)
        {
            return false;
        }
        let deadline = Instant::now() + ECHO_TIMEOUT.scaled();
        // Ignore late echoes of earlier probes, which have a different length.
        while let Ok(recv_result) = timeout_at(deadline, socket.recv(&mut response)).await {
            match recv_result {
                Ok(received_bytes) if received_bytes == datagram.len() => return true,
                Ok(_) => {}
                Err(_) => sleep(ERROR_BACKOFF).await,
            }
        }
    }
    false
}

/// Returns the outgoing interface for `peer_ip`, according to `/proc/net/route`. That table is IPv4
/// only, so this returns `None` for a remote IPv6 peer.
pub fn find_outgoing_interface(
    host_root: &HostRoot,
    local_ip: IpAddr,
    peer_ip: IpAddr,
) -> Option<String> {
    if local_ip == peer_ip || peer_ip.is_loopback() {
        return Some("lo".to_owned());
    }
    let IpAddr::V4(peer_ipv4) = peer_ip else {
        return None;
    };
    let route_table = host_root.read_text("proc/net/route")?;
    let parse_hex_ipv4 = |hex_digits: &str| {
        Some(Ipv4Addr::from(u32::from_str_radix(hex_digits, 16).ok()?.to_ne_bytes()).to_bits())
    };
    let matching_routes = route_table.lines().skip(1).filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let destination = parse_hex_ipv4(columns.get(1)?)?;
        let mask = parse_hex_ipv4(columns.get(7)?)?;
        let interface = (*columns.first()?).to_owned();
        (peer_ipv4.to_bits() & mask == destination).then_some((mask, interface))
    });
    matching_routes
        .max_by_key(|(mask, _)| *mask)
        .map(|(_, interface)| interface)
}

pub fn read_interface_mtu(host_root: &HostRoot, interface_name: Option<&str>) -> Option<usize> {
    host_root
        .read_number(format!("sys/class/net/{}/mtu", interface_name?))?
        .try_into()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::root::fake_host;

    /// Simulates a network that drops packets above 1,500 bytes, as when switches have a smaller
    /// MTU than hosts.
    #[tokio::test]
    async fn path_mtu_is_detected() {
        let small_mtu_echo_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = small_mtu_echo_socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buf = vec![0; PACKET_BYTES_MAX];
            while let Ok((len, source)) = small_mtu_echo_socket.recv_from(&mut buf).await {
                if len + HEADER_BYTES_V4 <= 1500 {
                    small_mtu_echo_socket
                        .send_to(&buf[..len], source)
                        .await
                        .unwrap();
                }
            }
        });
        assert_eq!(
            probe_path_mtu(address.ip(), address, [1; 16], 1600)
                .await
                .unwrap(),
            Some(1500)
        );
        assert_eq!(
            probe_path_mtu(address.ip(), address, [1; 16], 1400)
                .await
                .unwrap(),
            Some(1400)
        );
    }

    #[tokio::test]
    async fn echo_requires_the_token() {
        let local_ip: IpAddr = "127.0.0.1".parse().unwrap();
        let socket = bind_no_fragment((local_ip, 0).into()).await.unwrap();
        let address = socket.local_addr().unwrap();
        let server_task =
            tokio::spawn(async move { echo_datagrams(Some(&socket), [1; 16], local_ip).await });
        assert_eq!(
            probe_path_mtu(local_ip, address, [2; 16], 9000)
                .await
                .unwrap(),
            None
        );
        assert_eq!(
            probe_path_mtu(local_ip, address, [1; 16], 9000)
                .await
                .unwrap(),
            Some(9000)
        );
        server_task.abort();
    }

    #[test]
    fn outgoing_interface_is_found_in_route_table() {
        let (_dir, host_root) = fake_host(&[
            (
                "proc/net/route",
                "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                 eth0 00000000 010200C0 0003 0 0 0 00000000 0 0 0\n\
                 eth1 0000000A 00000000 0001 0 0 0 000000FF 0 0 0\n",
            ),
            ("sys/class/net/eth1/mtu", "9000"),
        ]);
        let interface_to = |peer_ip: &str| {
            find_outgoing_interface(
                &host_root,
                "10.0.0.4".parse().unwrap(),
                peer_ip.parse().unwrap(),
            )
        };
        assert_eq!(
            (
                interface_to("10.0.0.5").as_deref(),
                interface_to("192.0.2.9").as_deref()
            ),
            (Some("eth1"), Some("eth0"))
        );
        assert_eq!(interface_to("10.0.0.4").as_deref(), Some("lo"));
        assert_eq!(read_interface_mtu(&host_root, Some("eth1")), Some(9000));
    }
}
