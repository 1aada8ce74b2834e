//! Client side of `tenfour doctor --peer`: probes the network path to another host, and turns the
//! results into findings.

use super::datagrams::{find_outgoing_interface, probe_path_mtu, read_interface_mtu};
use super::server::now_micros;
use super::session::{DoctorSession, HandshakeRole, PeerInfo, TestPort, TimeRequest};
use super::{DEFAULT_PORT, ROCE_PORT, cluster_key};
use crate::finding::Finding;
use crate::link::MTU_MIN;
use crate::roles::HostConfig;
use crate::root::HostRoot;
use anyhow::{Context, Result};
use futures::future::join_all;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use tenfour_rdma::connect_stream;
use tenfour_types::{HostPort, Scaled};
use tokio::net::TcpStream;
use tokio::time::timeout;

const TOPIC: &str = "path";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for probing a port. A firewall that silently drops packets can be detected only by a
/// timeout.
const PORT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const CLOCK_SAMPLE_COUNT: usize = 21;
/// Round-trip time above which a warning is reported. A local network is far faster.
const LATENCY_WARNING_THRESHOLD: Duration = Duration::from_millis(5);
/// Clock skew that causes a warning. Skew matters because object version timestamps, Object Lock
/// retention and lifecycle rules depend on synchronised clocks.
const SKEW_WARNING_THRESHOLD: Duration = Duration::from_secs(1);
/// Clock skew at which signed S3 requests are rejected, because their timestamps are too far from
/// the gateway's clock.
const SKEW_FATAL_THRESHOLD: Duration = Duration::from_mins(15);

/// Checks the network path to the host `peer`.
pub async fn check_network_path(
    host_root: &HostRoot,
    host_config: &HostConfig,
    peer: &str,
) -> Result<Vec<Finding>> {
    let cluster_key = cluster_key(host_config)?;
    let peer_host_port = parse_peer_address(peer)?;
    let connect_timeout = CONNECT_TIMEOUT.scaled();
    let connect_result = timeout(
        connect_timeout,
        connect_stream(&peer_host_port, connect_timeout),
    )
    .await;
    let connect_result = connect_result.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    let stream = connect_result.with_context(|| {
        format!(
            "failed to connect to {peer_host_port}: run `tenfour doctor --serve` on that host, and allow TCP \
             and UDP to that port"
        )
    })?;
    let local_ip = stream.local_addr()?.ip().to_canonical();
    let raw_peer_address = stream.peer_addr()?;
    let peer_address = SocketAddr::new(
        raw_peer_address.ip().to_canonical(),
        raw_peer_address.port(),
    );
    let mut session = DoctorSession::handshake(stream, &cluster_key, HandshakeRole::Client)
        .await
        .with_context(|| peer_host_port.to_string())?;
    let peer_info: Option<PeerInfo> = timeout(connect_timeout, session.receive())
        .await
        .context("timed out waiting for the peer to send its interface and port information")??;
    let peer_info = peer_info.with_context(|| {
        format!(
            "{peer_host_port} closed the connection: see the output of `tenfour doctor --serve` on that \
             host"
        )
    })?;
    let mut findings = check_latency_and_clock_skew(&mut session, peer_address.ip()).await?;
    findings.extend(
        check_mtu(
            host_root,
            local_ip,
            peer_address,
            &peer_info,
            host_config.needs_rdma,
        )
        .await?,
    );
    findings.push(check_roce_port(local_ip, peer_address.ip(), &peer_info).await?);
    if peer_info.test_ports.is_empty() {
        let text = format!(
            "the configuration on {} has no usable TCP listen address, so no ports were checked",
            peer_address.ip()
        );
        findings.push(Finding::unchecked(TOPIC, text));
    }
    findings.extend(
        join_all(
            peer_info
                .test_ports
                .iter()
                .map(|test_port| check_tcp_port_reachable(test_port, peer_address.ip())),
        )
        .await,
    );
    Ok(findings)
}

/// Parses `host` or `host:port`. The port defaults to `DEFAULT_PORT`.
fn parse_peer_address(text: &str) -> Result<HostPort> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(HostPort::Ip(SocketAddr::new(ip, DEFAULT_PORT)));
    }
    Ok(text
        .parse()
        .or_else(|_| format!("{text}:{DEFAULT_PORT}").parse())?)
}

async fn check_latency_and_clock_skew(
    session: &mut DoctorSession,
    peer_ip: IpAddr,
) -> Result<Vec<Finding>> {
    let mut round_trips_and_skews = Vec::with_capacity(CLOCK_SAMPLE_COUNT);
    for _ in 0..CLOCK_SAMPLE_COUNT {
        let start_time = Instant::now();
        let sent_at_micros = now_micros();
        session.send(&TimeRequest).await?;
        let peer_response: Option<u64> = timeout(CONNECT_TIMEOUT.scaled(), session.receive())
            .await
            .context("timed out waiting for the peer to report its clock")??;
        let round_trip = start_time.elapsed();
        let peer_time_micros =
            peer_response.context("the peer closed the connection during the clock check")?;
        round_trips_and_skews.push((
            round_trip,
            peer_time_micros.abs_diff(sent_at_micros + round_trip.as_micros() as u64 / 2),
        ));
    }
    round_trips_and_skews.sort_unstable();
    // The sample with the shortest round trip gives the most accurate skew.
    let (min_round_trip, skew_micros) = round_trips_and_skews.first().copied().unwrap_or_default();
    let median_round_trip = round_trips_and_skews
        .get(CLOCK_SAMPLE_COUNT / 2)
        .map_or(min_round_trip, |(round_trip, _)| *round_trip);
    let to_ms = |duration: Duration| duration.as_secs_f64() * 1e3;
    let text = format!(
        "round trip to {peer_ip}: {:.3} ms median, {:.3} ms best",
        to_ms(median_round_trip),
        to_ms(min_round_trip)
    );
    let latency_finding = match median_round_trip {
        _ if median_round_trip > LATENCY_WARNING_THRESHOLD.scaled() => Finding::warning(
            TOPIC,
            format!(
                "{text}: this high latency slows down every PUT and GET; the peer may be too far \
                 away or overloaded"
            ),
        ),
        _ => Finding::ok(TOPIC, text),
    };
    Ok(vec![
        latency_finding,
        skew_finding(Duration::from_micros(skew_micros), min_round_trip, peer_ip),
    ])
}

/// Returns the finding for a clock skew. The measured skew may be off by up to `min_round_trip`, so
/// that amount is subtracted before the skew is compared with the thresholds.
fn skew_finding(skew: Duration, min_round_trip: Duration, peer_ip: IpAddr) -> Finding {
    let text = format!(
        "the two hosts' clocks differ by {:.1} ms",
        skew.as_secs_f64() * 1e3
    );
    let with_clock_fix = |finding: Finding| {
        finding
            .with_fix("chronyc makestep")
            .with_fix(format!("ssh {peer_ip} chronyc makestep"))
    };
    match skew.saturating_sub(min_round_trip) {
        skew if skew >= SKEW_FATAL_THRESHOLD => with_clock_fix(Finding::fatal(
            TOPIC,
            format!("{text}, so signed S3 requests are rejected"),
        )),
        skew if skew >= SKEW_WARNING_THRESHOLD => with_clock_fix(Finding::warning(TOPIC, text)),
        _ => Finding::ok(TOPIC, text),
    }
}

async fn check_mtu(
    host_root: &HostRoot,
    local_ip: IpAddr,
    peer_address: SocketAddr,
    peer_info: &PeerInfo,
    needs_rdma: bool,
) -> Result<Vec<Finding>> {
    let interface = find_outgoing_interface(host_root, local_ip, peer_address.ip());
    let (Some(local_mtu), Some(peer_mtu)) = (
        read_interface_mtu(host_root, interface.as_deref()),
        peer_info.mtu,
    ) else {
        return Ok(vec![Finding::unchecked(
            TOPIC,
            format!(
                "cannot check the MTU between {local_ip} and {}: the network interface or MTU of at least one host is unknown",
                peer_address.ip()
            ),
        )]);
    };
    let min_host_mtu = local_mtu.min(peer_mtu);
    let largest_echoed_bytes =
        probe_path_mtu(local_ip, peer_address, peer_info.token, min_host_mtu).await?;
    Ok(mtu_findings(
        &interface.unwrap_or_default(),
        peer_address,
        (local_mtu, peer_mtu),
        largest_echoed_bytes,
        needs_rdma,
    ))
}

/// Returns findings that compare the two hosts' MTUs with each other and with the path MTU.
/// `largest_echoed_bytes` is the measured path MTU, or `None` if no probe was echoed.
fn mtu_findings(
    interface: &str,
    peer_address: SocketAddr,
    (local_mtu, peer_mtu): (usize, usize),
    largest_echoed_bytes: Option<usize>,
    needs_rdma: bool,
) -> Vec<Finding> {
    let peer_ip = peer_address.ip();
    let port = peer_address.port();
    let mut findings = Vec::new();
    let min_host_mtu = local_mtu.min(peer_mtu);
    if local_mtu != peer_mtu {
        let text = format!(
            "this host has an MTU of {local_mtu}, but {peer_ip} has {peer_mtu}: larger packets are \
             dropped"
        );
        // An MTU mismatch breaks only RDMA, because TCP negotiates its segment size.
        let finding = if needs_rdma && (min_host_mtu as u64) < MTU_MIN {
            Finding::fatal(TOPIC, text)
        } else {
            Finding::warning(TOPIC, text)
        };
        findings.push(match local_mtu < peer_mtu {
            true => finding.with_fix(format!("ip link set dev {interface} mtu {peer_mtu}")),
            false => finding.with_fix(format!(
                "ssh {peer_ip} ip link set dev DEVICE mtu {local_mtu}"
            )),
        });
    }
    let max_probe_bytes = min_host_mtu.min(usize::from(u16::MAX));
    findings.push(match largest_echoed_bytes {
        Some(echoed_bytes) if echoed_bytes >= max_probe_bytes => Finding::ok(
            TOPIC,
            format!("packets of {max_probe_bytes} bytes pass unfragmented in both directions"),
        ),
        Some(echoed_bytes) => {
            let text = format!(
                "packets larger than {echoed_bytes} bytes are dropped on the path, but both hosts send \
                 up to {min_host_mtu}: raise the MTU of the switches between them, or lower the \
                 hosts' MTU"
            );
            Finding::fatal(TOPIC, text)
                .with_fix(format!("ip link set dev {interface} mtu {echoed_bytes}"))
                .with_fix(format!("ssh {peer_ip} ip link set dev DEVICE mtu {echoed_bytes}"))
        }
        None => Finding::unchecked(
            TOPIC,
            format!(
                "cannot measure the path MTU: {peer_ip} did not respond to any UDP probe. Allow \
                 UDP to port {port}"
            ),
        ),
    });
    findings
}

async fn check_roce_port(
    local_ip: IpAddr,
    peer_ip: IpAddr,
    peer_info: &PeerInfo,
) -> Result<Finding> {
    if !peer_info.echoes_roce {
        let text = format!(
            "cannot check whether RoCE packets (UDP port {ROCE_PORT}) reach {peer_ip}, because \
             its RDMA device intercepts the probes: run `rping -s` on that host, and the command \
             below on this one"
        );
        return Ok(
            Finding::unchecked(TOPIC, text).with_fix(format!("rping -c -v -C 3 -a {peer_ip}"))
        );
    }
    let peer_roce_address = SocketAddr::new(peer_ip, ROCE_PORT);
    let probe_bytes = super::datagrams::PACKET_BYTES_MIN;
    Ok(
        match probe_path_mtu(local_ip, peer_roce_address, peer_info.token, probe_bytes).await? {
            Some(_) => Finding::ok(
                TOPIC,
                format!("RoCE packets (UDP port {ROCE_PORT}) reach {peer_ip}"),
            ),
            None => {
                let text = format!(
                    "RoCE packets (UDP port {ROCE_PORT}) do not reach {peer_ip}, or its replies do \
                     not reach this host"
                );
                Finding::warning(TOPIC, text).with_fix(format!(
                    "ssh {peer_ip} iptables -I INPUT -p udp --dport {ROCE_PORT} -j ACCEPT"
                ))
            }
        },
    )
}

async fn check_tcp_port_reachable(
    TestPort { role, address }: &TestPort,
    peer_ip: IpAddr,
) -> Finding {
    let connect_result = timeout(PORT_PROBE_TIMEOUT.scaled(), TcpStream::connect(address)).await;
    let reason = match connect_result {
        Ok(Ok(_)) => return Finding::ok(TOPIC, format!("the {role} at {address} is reachable")),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    let text = format!(
        "the {role} at {address} is unreachable ({reason}), although a process listens on that port: check \
         the firewall"
    );
    let fix_command = format!(
        "ssh {peer_ip} iptables -I INPUT -p tcp --dport {} -j ACCEPT",
        address.port()
    );
    Finding::fatal(TOPIC, text).with_fix(fix_command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Severity, find_by_prefix};

    #[test]
    fn peer_address_uses_default_port_if_omitted() {
        for (text, expected) in [
            ("10.0.0.5", "10.0.0.5:9301"),
            ("10.0.0.5:9400", "10.0.0.5:9400"),
            ("fd00::5", "[fd00::5]:9301"),
            ("storage-2.lan", "storage-2.lan:9301"),
        ] {
            assert_eq!(parse_peer_address(text).unwrap().to_string(), expected);
        }
        assert!(parse_peer_address("10.0.0.300").is_err());
    }

    #[test]
    fn dropped_large_packets_are_fatal() {
        let peer_address: SocketAddr = "10.0.0.5:9400".parse().unwrap();
        let small_path_mtu_findings =
            mtu_findings("eth1", peer_address, (9000, 9000), Some(1500), false);
        let dropped_finding = find_by_prefix(
            &small_path_mtu_findings,
            "packets larger than 1500 bytes are dropped",
        );
        assert_eq!(
            (dropped_finding.severity, &*dropped_finding.commands[0]),
            (Severity::Fatal, "ip link set dev eth1 mtu 1500")
        );
        for (needs_rdma, expected_severity) in [(false, Severity::Warning), (true, Severity::Fatal)]
        {
            let mismatch_findings =
                mtu_findings("eth1", peer_address, (1500, 9000), Some(1500), needs_rdma);
            let mismatch_finding =
                find_by_prefix(&mismatch_findings, "this host has an MTU of 1500");
            assert_eq!(
                (mismatch_finding.severity, &*mismatch_finding.commands[0]),
                (expected_severity, "ip link set dev eth1 mtu 9000")
            );
            assert_eq!(
                find_by_prefix(&mismatch_findings, "packets of 1500 bytes pass").severity,
                Severity::Ok
            );
        }
        assert_eq!(
            mtu_findings("eth1", peer_address, (9000, 9000), None, false)[0].severity,
            Severity::Unchecked
        );
    }

    #[test]
    fn severity_grows_with_clock_skew() {
        let peer_ip = "10.0.0.5".parse().unwrap();
        let round_trip = Duration::from_millis(1);
        let severity_for_skew = |skew_seconds| {
            skew_finding(Duration::from_secs(skew_seconds), round_trip, peer_ip).severity
        };
        assert_eq!(
            (
                severity_for_skew(0),
                severity_for_skew(5),
                severity_for_skew(1000)
            ),
            (Severity::Ok, Severity::Warning, Severity::Fatal)
        );
    }
}
