//! Server side of the network path check (`tenfour doctor --serve`). Echoes the client's datagrams,
//! and reports this host's clock. During a session, it also listens on the ports configured for
//! this host's tenfour processes. Firewall problems can thus be found before those processes are
//! started.

use super::datagrams::{
    bind_no_fragment, echo_datagrams, find_outgoing_interface, read_interface_mtu,
};
use super::session::{DoctorSession, HandshakeRole, PeerInfo, TestPort, TimeRequest};
use super::{ROCE_PORT, cluster_key};
use crate::devices;
use crate::roles::HostConfig;
use crate::root::HostRoot;
use anyhow::{Context, Result};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};
use tenfour_daemon::log::{report_error, report_info};
use tenfour_daemon::process::wait_for_shutdown_signal;
use tenfour_rdma::ClusterKey;
use tenfour_types::{HostPort, Scaled};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// Maximum duration of a session. Peers are served one at a time, so this limit keeps one peer from
/// blocking the others.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves `tenfour doctor --peer` sessions from other hosts until a shutdown signal arrives.
pub async fn serve(
    host_root: &HostRoot,
    host_config: &HostConfig,
    address: SocketAddr,
) -> Result<()> {
    let cluster_key = cluster_key(host_config)?;
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("failed to listen on {address}"))?;
    report_info(&format!(
        "listening on {address}, TCP and UDP: run `tenfour doctor --peer ADDRESS` on another host. \
         Press Ctrl-C to stop"
    ));
    tokio::select! {
        result = accept_loop(host_root, host_config, &cluster_key, &listener) => result,
        result = wait_for_shutdown_signal(false) => result,
    }
}

/// Serves peers one at a time.
pub(super) async fn accept_loop(
    host_root: &HostRoot,
    host_config: &HostConfig,
    cluster_key: &ClusterKey,
    listener: &TcpListener,
) -> Result<()> {
    loop {
        let Ok((stream, peer_address)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let result = timeout(
            SESSION_TIMEOUT.scaled(),
            serve_peer(host_root, host_config, cluster_key, stream, peer_address),
        )
        .await;
        match result
            .context("the session timed out")
            .and_then(|result| result)
        {
            Ok(()) => report_info(&format!(
                "{} finished checking the network path to this host",
                peer_address.ip()
            )),
            Err(error) => {
                report_error(&format!(
                    "the session with {} failed: {error:#}",
                    peer_address.ip()
                ));
            }
        }
    }
}

async fn serve_peer(
    host_root: &HostRoot,
    host_config: &HostConfig,
    cluster_key: &ClusterKey,
    stream: TcpStream,
    peer_address: SocketAddr,
) -> Result<()> {
    let local_address = stream.local_addr()?;
    let local_ip = local_address.ip().to_canonical();
    let peer_ip = peer_address.ip().to_canonical();
    let session_token = rand::random();
    let mut session = DoctorSession::handshake(stream, cluster_key, HandshakeRole::Server).await?;
    let echo_socket = bind_no_fragment(SocketAddr::new(local_ip, local_address.port())).await;
    let echo_socket =
        echo_socket.with_context(|| format!("failed to bind UDP port {}", local_address.port()))?;
    // Echo on the RoCE port only if this host has no RDMA device, since such a device would
    // intercept the datagrams.
    let roce_socket = match devices::list_rdma_ports(host_root).is_empty() {
        true => bind_no_fragment(SocketAddr::new(local_ip, ROCE_PORT))
            .await
            .ok(),
        false => None,
    };
    let (test_ports, _listeners) = open_test_ports(host_config, local_ip).await;
    let mtu = read_interface_mtu(
        host_root,
        find_outgoing_interface(host_root, local_ip, peer_ip).as_deref(),
    );
    session
        .send(&PeerInfo {
            token: session_token,
            mtu,
            echoes_roce: roce_socket.is_some(),
            test_ports,
        })
        .await?;
    let serve_time_requests = async {
        while let Some(TimeRequest) = session.receive().await? {
            session.send(&now_micros()).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = serve_time_requests => result,
        never = echo_datagrams(Some(&echo_socket), session_token, peer_ip) => match never {},
        never = echo_datagrams(roce_socket.as_ref(), session_token, peer_ip) => match never {},
    }
}

/// Returns the ports that the peer should test, which are the TCP listen addresses of this host's
/// tenfour processes. Also returns a temporary listener for each address that is not in use yet.
pub(super) async fn open_test_ports(
    host_config: &HostConfig,
    local_ip: IpAddr,
) -> (Vec<TestPort>, Vec<TcpListener>) {
    let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
    let mut test_ports = Vec::new();
    let mut listeners = Vec::new();
    for role in &host_config.roles {
        for endpoint in role.all_endpoints().filter(|endpoint| endpoint.is_tcp) {
            let listen_address = match &endpoint.address {
                HostPort::Ip(address) if !address.ip().is_unspecified() => *address,
                _ => SocketAddr::new(local_ip, endpoint.port()),
            };
            // Skip loopback addresses if the peer is on another host, because the peer would
            // connect to its own loopback interface.
            if is_loopback(listen_address.ip()) && !is_loopback(local_ip) {
                continue;
            }
            match TcpListener::bind(listen_address).await {
                Ok(listener) => listeners.push(listener),
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                // Skip an address that cannot be bound. The local checks (`tenfour doctor` without
                // `--peer`) report such addresses.
                Err(_) => continue,
            }
            test_ports.push(TestPort {
                role: role.name.to_owned(),
                address: listen_address,
            });
        }
    }
    (test_ports, listeners)
}

/// Wall-clock time in microseconds since the Unix epoch.
pub(super) fn now_micros() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since_epoch| since_epoch.as_micros() as u64)
}
