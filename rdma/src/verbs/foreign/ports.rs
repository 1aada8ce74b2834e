//! Serves third-party clients on all RDMA ports of the host, from one memory pool.
//!
//! A port has one [`ForeignDomain`] for each of its IP subnets, because the subnet determines the
//! source address. A domain is opened, and the pool registered with it, when a client first needs
//! it. [`super::port_choice`] decides which one a client gets.

use super::super::cm::device_port_for;
use super::super::context::OpenDevice;
use super::super::device::available;
use super::mlx5::Mlx5Library;
use super::port::Port;
use super::port_choice::{Attachment, ClientPort, InterfaceAddress, choose_ports};
use super::{ForeignDomain, ForeignPair, create_pool, find_device};
use crate::OpenError;
use crate::foreign::{DcTarget, ForeignConfig, ForeignError, PeerAccess};
use crate::memory::Pool;
use crate::port::is_iwarp;
use crate::rails::source_address_for;
use if_addrs::{IfAddr, get_if_addrs};
use parking_lot::Mutex;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;

/// How long the list of ports is used. Ports go up and down, and when a card recovers from a fault,
/// the kernel replaces its device.
const RESCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between a failure to open a port and the next attempt.
const REOPEN_INTERVAL: Duration = Duration::from_secs(10);
const NO_PORT_MESSAGE: &str = "no RDMA device on this machine has an active port with an address";

/// The host's RDMA ports, for serving third-party clients. Clones share them.
#[derive(Clone)]
pub struct ForeignPorts(Arc<SharedPorts>);

struct SharedPorts {
    config: ForeignConfig,
    preferred_addresses: Vec<IpAddr>,
    pool: Pool,
    scan: Mutex<Scan>,
    next_turn: AtomicUsize,
}

struct Scan {
    ports: Arc<[Arc<ServingPort>]>,
    started_at: Instant,
}

struct ServingPort {
    device: OpenDevice,
    port: Port,
    attachment: Attachment,
    state: tokio::sync::Mutex<PortState>,
}

enum PortState {
    Closed,
    Failed(Instant, String),
    Open(ForeignDomain),
}

impl ForeignPorts {
    /// Creates the pool, and registers it with the first port. If `config` has an address, only its
    /// port is used. Otherwise all are, and those with `preferred_addresses` win where several could
    /// serve a client.
    pub fn open(
        config: ForeignConfig,
        preferred_addresses: Vec<IpAddr>,
    ) -> Result<Self, OpenError> {
        available()?;
        let device_error = |source| OpenError::Device {
            bytes: config.pool_bytes,
            source,
        };
        let mut ports = find_ports(&config, &preferred_addresses).map_err(device_error)?;
        let first = ports
            .first_mut()
            .ok_or_else(|| device_error(io::Error::other(NO_PORT_MESSAGE)))?;
        let pool = create_pool(&config, &first.device)?;
        *first.state.get_mut() = PortState::Open(first.open(&config, &pool)?);
        let scan = Scan {
            ports: ports.into_iter().map(Arc::new).collect(),
            started_at: Instant::now(),
        };
        Ok(Self(Arc::new(SharedPorts {
            config,
            preferred_addresses,
            pool,
            scan: Mutex::new(scan),
            next_turn: AtomicUsize::new(0),
        })))
    }

    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    /// Creates an unconnected queue pair on a port that reaches the peer's port.
    pub async fn create_queue_pair(
        &self,
        peer_access: PeerAccess,
        peer_gid: &[u8; 16],
        peer_lid: u16,
    ) -> Result<ForeignPair, ForeignError> {
        let client = ClientPort {
            gid: Some(*peer_gid),
            lid: peer_lid,
            needs_dc: false,
        };
        let domain = self.domain_for(client).await?;
        domain.create_queue_pair(peer_access, Some(peer_gid))
    }

    /// Like [`ForeignDomain::connect_dc_target`], on a port that reaches `target`.
    pub async fn connect_dc_target(&self, target: &DcTarget) -> Result<ForeignPair, ForeignError> {
        let client = ClientPort {
            gid: target.gid,
            lid: target.lid,
            needs_dc: true,
        };
        let domain = self.domain_for(client).await?;
        domain.connect_dc_target(target).await
    }

    async fn domain_for(&self, client: ClientPort) -> Result<ForeignDomain, ForeignError> {
        let ports = self.current_ports().await;
        let attachments: Vec<Attachment> = ports.iter().map(|port| port.attachment).collect();
        let turn = self.0.next_turn.fetch_add(1, Ordering::Relaxed);
        let mut first_failure = None;
        for index in choose_ports(&attachments, client, source_address_for, turn) {
            match self.get_or_open(&ports[index]).await {
                Ok(domain) => return Ok(domain),
                Err(reason) => first_failure = first_failure.or(Some(reason)),
            }
        }
        Err(ForeignError::NotSupported(
            first_failure.unwrap_or_else(|| NO_PORT_MESSAGE.to_owned()),
        ))
    }

    /// The caller that finds the list outdated scans the ports, while the others use the old list.
    async fn current_ports(&self) -> Arc<[Arc<ServingPort>]> {
        {
            let mut scan = self.0.scan.lock();
            if scan.started_at.elapsed() < RESCAN_INTERVAL {
                return scan.ports.clone();
            }
            scan.started_at = Instant::now();
        }
        let shared = self.0.clone();
        let _ = spawn_blocking(move || shared.rescan()).await;
        self.0.scan.lock().ports.clone()
    }

    async fn get_or_open(&self, port: &Arc<ServingPort>) -> Result<ForeignDomain, String> {
        let mut state = port.state.lock().await;
        match &*state {
            PortState::Open(domain) => return Ok(domain.clone()),
            PortState::Failed(failed_at, reason) if failed_at.elapsed() < REOPEN_INTERVAL => {
                return Err(reason.clone());
            }
            PortState::Failed(..) | PortState::Closed => {}
        }
        let shared = self.0.clone();
        let port_to_open = port.clone();
        // Registering memory is slow.
        let open_task = spawn_blocking(move || port_to_open.open(&shared.config, &shared.pool));
        let result = open_task.await.map_err(|error| error.to_string())?;
        let result = result.map_err(|error| {
            format!(
                "failed to open port {} of the RDMA device {}: {error}",
                port.port.number,
                port.device.name()
            )
        });
        *state = match &result {
            Ok(domain) => PortState::Open(domain.clone()),
            Err(reason) => {
                tracing::warn!(reason, "cannot serve third-party RDMA clients on a port");
                PortState::Failed(Instant::now(), reason.clone())
            }
        };
        result
    }
}

impl SharedPorts {
    /// Unchanged ports keep their domains. Another port's domain lives until its queue pairs end.
    fn rescan(&self) {
        let old_ports = self.scan.lock().ports.clone();
        let new_ports = match find_ports(&self.config, &self.preferred_addresses) {
            Ok(new_ports) => new_ports,
            Err(error) => {
                // The cause may be a lack of file descriptors, which does not affect open ports.
                tracing::debug!(%error, "failed to list the RDMA ports; keeping the old list");
                return;
            }
        };
        let reuse_or_add = |new: ServingPort| {
            let unchanged = old_ports.iter().find(|old| {
                *old.device == *new.device
                    && old.port == new.port
                    && old.attachment == new.attachment
            });
            unchanged.cloned().unwrap_or_else(|| Arc::new(new))
        };
        let ports = new_ports.into_iter().map(reuse_or_add).collect();
        self.scan.lock().ports = ports;
    }
}

impl ServingPort {
    fn new(
        device: OpenDevice,
        port: Port,
        address: Option<InterfaceAddress>,
        is_preferred: bool,
    ) -> Self {
        let attachment = Attachment {
            address,
            infiniband_prefix: port.infiniband_prefix(),
            supports_dc: Mlx5Library::for_device(*device).is_ok(),
            is_preferred,
        };
        Self {
            device,
            port,
            attachment,
            state: tokio::sync::Mutex::new(PortState::Closed),
        }
    }

    fn open(&self, config: &ForeignConfig, pool: &Pool) -> Result<ForeignDomain, OpenError> {
        ForeignDomain::open_on(config, self.device.clone(), self.port.clone(), pool.clone())
    }
}

/// Lists each active port once per IP subnet, or once if it has no address. Preferred addresses
/// come first, in their given order.
fn find_ports(
    config: &ForeignConfig,
    preferred_addresses: &[IpAddr],
) -> io::Result<Vec<ServingPort>> {
    if config.address.is_some() {
        let (device, port) = find_device(config)?;
        return Ok(vec![ServingPort::new(device, port, None, true)]);
    }
    let traffic_class_and_sl = (config.tunables.traffic_class, config.tunables.service_level);
    // A device that fails a query is being removed, and must not hide the others.
    let query_port = |device: &OpenDevice, number, ip| {
        Port::query_if_active(**device, number, ip, traffic_class_and_sl)
            .ok()
            .flatten()
    };
    // Holding this list keeps the contexts from `device_port_for` valid.
    let mut devices = OpenDevice::open_all()?;
    devices.retain(|device| !is_iwarp(Path::new("/"), Some(&device.name())));
    let mut addresses = interface_addresses()?;
    addresses.sort_by_key(|address| {
        let position = preferred_addresses.iter().position(|ip| *ip == address.ip);
        (position.unwrap_or(usize::MAX), address.ip.is_ipv6())
    });
    let mut ports: Vec<ServingPort> = Vec::new();
    for address in addresses {
        let Ok((context, number)) = device_port_for(address.ip) else {
            continue;
        };
        let is_listed = ports.iter().any(|listed| {
            (*listed.device, listed.port.number) == (context, number)
                && listed.attachment.is_in_subnet(address.ip)
        });
        if !is_listed
            && let Some(device) = devices.iter().find(|device| ***device == context)
            && let Some(port) = query_port(device, number, Some(address.ip))
        {
            let is_preferred = preferred_addresses.contains(&address.ip);
            ports.push(ServingPort::new(
                device.clone(),
                port,
                Some(address),
                is_preferred,
            ));
        }
    }
    for device in &devices {
        let port_count = device
            .query_attributes()
            .map_or(0, |attributes| attributes.phys_port_cnt);
        for number in 1..=port_count {
            let is_listed = ports
                .iter()
                .any(|listed| (*listed.device, listed.port.number) == (**device, number));
            if !is_listed && let Some(port) = query_port(device, number, None) {
                ports.push(ServingPort::new(device.clone(), port, None, false));
            }
        }
    }
    Ok(ports)
}

fn interface_addresses() -> io::Result<Vec<InterfaceAddress>> {
    let interfaces = get_if_addrs()?.into_iter();
    let routable = interfaces.filter(|entry| !entry.is_loopback() && !entry.is_link_local());
    Ok(routable
        .map(|entry| InterfaceAddress {
            ip: entry.ip(),
            prefix_bits: match entry.addr {
                IfAddr::V4(address) => address.prefixlen,
                IfAddr::V6(address) => address.prefixlen,
            },
        })
        .collect())
}
