//! Chooses the console address of a single-machine cluster.

use crate::hosts::parse_listen_address;
use anyhow::Result;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener};
use std::str::FromStr;

const DEFAULT_CONSOLE_PORT: u16 = 9001;
/// Number of consecutive ports to try, since other clusters on this machine may already use the
/// first ones.
const PORTS_TO_TRY: u16 = 20;

/// The value of `--console-listen`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ConsoleListen {
    #[default]
    Disabled,
    /// 127.0.0.1:9001, or the next free port.
    Auto,
    Address(SocketAddr),
}

impl FromStr for ConsoleListen {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> Result<Self> {
        if text == "none" {
            Ok(Self::Disabled)
        } else {
            parse_listen_address(text).map(Self::Address)
        }
    }
}

/// An advisory lock on a port number, held until dropped. It keeps other clusters on this machine
/// from choosing the same console port before the gateway has bound it.
#[derive(Debug)]
pub struct PortReservation {
    _socket: UnixListener,
}

impl PortReservation {
    fn try_acquire(port: u16) -> Option<Self> {
        let name = UnixAddress::from_abstract_name(format!("tenfour-console-{port}")).ok()?;
        Some(Self {
            _socket: UnixListener::bind_addr(&name).ok()?,
        })
    }
}

impl ConsoleListen {
    /// Returns the console's address, or `None` if the console is disabled or no port is free.
    ///
    /// An automatically chosen address comes with a `PortReservation`. It avoids the ports in
    /// `reserved_addresses`, on which the cluster's other services listen.
    pub fn choose_address(
        self,
        reserved_addresses: &[SocketAddr],
    ) -> Option<(SocketAddr, Option<PortReservation>)> {
        match self {
            Self::Disabled => None,
            Self::Address(address) => Some((address, None)),
            Self::Auto => {
                (DEFAULT_CONSOLE_PORT..DEFAULT_CONSOLE_PORT + PORTS_TO_TRY).find_map(|port| {
                    let socket_address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                    let reservation = PortReservation::try_acquire(port)?;
                    let is_free = !reserved_addresses
                        .iter()
                        .any(|address| address.port() == port)
                        && TcpListener::bind(socket_address).is_ok();
                    is_free.then_some((socket_address, Some(reservation)))
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen_address(
        listen: ConsoleListen,
        reserved_addresses: &[SocketAddr],
    ) -> Option<SocketAddr> {
        listen
            .choose_address(reserved_addresses)
            .map(|(socket_address, _reservation)| socket_address)
    }

    #[test]
    fn auto_port_avoids_cluster_ports() {
        assert_eq!(chosen_address("none".parse().unwrap(), &[]), None);
        let explicit_listen: ConsoleListen = "127.0.0.1:9100".parse().unwrap();
        assert_eq!(
            chosen_address(explicit_listen, &[]),
            Some(SocketAddr::from(([127, 0, 0, 1], 9100)))
        );
        assert!("9100".parse::<ConsoleListen>().is_err());
        let reserved_addresses: Vec<SocketAddr> = (DEFAULT_CONSOLE_PORT..DEFAULT_CONSOLE_PORT + 2)
            .map(|port| ([0, 0, 0, 0], port).into())
            .collect();
        let auto_address = chosen_address(ConsoleListen::Auto, &reserved_addresses);
        assert!(
            auto_address.is_none_or(|socket_address| socket_address.port()
                >= DEFAULT_CONSOLE_PORT + 2
                && socket_address.ip().is_loopback()),
            "{auto_address:?}"
        );
    }

    #[test]
    fn concurrent_clusters_choose_different_ports() {
        let choices: Vec<_> = (0..4)
            .filter_map(|_| ConsoleListen::Auto.choose_address(&[]))
            .collect();
        let mut ports: Vec<u16> = choices
            .iter()
            .map(|(socket_address, _)| socket_address.port())
            .collect();
        ports.dedup();
        assert!(
            !choices.is_empty() && ports.len() == choices.len(),
            "{choices:?}"
        );
    }
}
