//! Where the console of a cluster on this machine is.

use crate::hosts::parse_to_listen;
use anyhow::Result;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener};
use std::str::FromStr;

/// Where it is when nobody says otherwise.
const PORT: u16 = 9001;
/// So many ports from there on are looked at: other clusters have consoles too.
const PORTS: u16 = 20;

/// What somebody wishes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ConsoleWish {
    /// None.
    #[default]
    Nowhere,
    /// At 127.0.0.1:9001, or the next port that is free.
    Anywhere,
    /// There.
    At(SocketAddr),
}

impl FromStr for ConsoleWish {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> Result<Self> {
        if text == "none" { Ok(Self::Nowhere) } else { parse_to_listen(text).map(Self::At) }
    }
}

/// Keeps other clusters that are starting from choosing the same port, for as long as it lives: between the look whether a port is free and
/// the gateway that listens there, processes are started.
#[derive(Debug)]
pub struct Claim {
    _name: UnixListener,
}

impl Claim {
    fn on(port: u16) -> Option<Self> {
        let name = UnixAddress::from_abstract_name(format!("tenfour-console-{port}")).ok()?;
        Some(Self { _name: UnixListener::bind_addr(&name).ok()? })
    }
}

impl ConsoleWish {
    /// The address, where there is to be a console and room for it, and the claim on it if it was chosen here. `taken`: what the cluster itself
    /// is going to listen at.
    pub fn address(self, taken: &[SocketAddr]) -> Option<(SocketAddr, Option<Claim>)> {
        match self {
            Self::Nowhere => None,
            Self::At(address) => Some((address, None)),
            Self::Anywhere => (PORT..PORT + PORTS).find_map(|port| {
                let at = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                let claim = Claim::on(port)?;
                let is_free =
                    !taken.iter().any(|taken| taken.port() == port) && TcpListener::bind(at).is_ok();
                is_free.then_some((at, Some(claim)))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(wish: ConsoleWish, taken: &[SocketAddr]) -> Option<SocketAddr> {
        wish.address(taken).map(|(at, _claim)| at)
    }

    #[test]
    fn it_makes_way_for_what_the_cluster_needs() {
        assert_eq!(address("none".parse().unwrap(), &[]), None);
        let named: ConsoleWish = "127.0.0.1:9100".parse().unwrap();
        assert_eq!(address(named, &[]), Some(SocketAddr::from(([127, 0, 0, 1], 9100))));
        assert!("9100".parse::<ConsoleWish>().is_err());
        let taken: Vec<SocketAddr> = (PORT..PORT + 2).map(|port| ([0, 0, 0, 0], port).into()).collect();
        let found = address(ConsoleWish::Anywhere, &taken);
        assert!(found.is_none_or(|at| at.port() >= PORT + 2 && at.ip().is_loopback()), "{found:?}");
    }

    #[test]
    fn clusters_that_start_at_the_same_time_choose_different_ports() {
        let chosen: Vec<_> = (0..4).filter_map(|_| ConsoleWish::Anywhere.address(&[])).collect();
        let mut ports: Vec<u16> = chosen.iter().map(|(at, _)| at.port()).collect();
        ports.dedup();
        assert!(!chosen.is_empty() && ports.len() == chosen.len(), "{chosen:?}");
    }
}
