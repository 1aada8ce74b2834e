//! The end that is asked: it returns datagrams, tells the time, and listens where its processes are to, so that a firewall is noticed before they run.

use super::datagrams::{interface_to, mtu_of, return_all, socket_at};
use super::talk::{End, Introduction, Offer, Talk, WhatTime};
use super::{ROCE_PORT, key_of};
use crate::devices;
use crate::roles::Configured;
use crate::root::Root;
use anyhow::{Context, Result};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};
use tenfour_daemon::log::{complain, say};
use tenfour_daemon::process::shutdown_signal;
use tenfour_rdma::ClusterKey;
use tenfour_types::{HostPort, Scaled};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// One host is answered at a time, and not for longer.
const TALK_WITHIN: Duration = Duration::from_secs(60);
/// After a failure to accept a connection.
const PAUSE: Duration = Duration::from_millis(100);

/// Answers other hosts until it is asked to end.
pub async fn serve(root: &Root, configured: &Configured, at: SocketAddr) -> Result<()> {
    let key = key_of(configured)?;
    let listener = TcpListener::bind(at).await.with_context(|| format!("cannot listen at {at}"))?;
    say(&format!(
        "listening at {at}, TCP and UDP: run `tenfour doctor --peer ADDRESS` on another host. Ctrl-C ends it"
    ));
    tokio::select! {
        ended = answer_all(root, configured, &key, &listener) => ended,
        asked = shutdown_signal(false) => asked,
    }
}

/// One after the other.
pub(super) async fn answer_all(
    root: &Root,
    configured: &Configured,
    key: &ClusterKey,
    listener: &TcpListener,
) -> Result<()> {
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        let answered = timeout(TALK_WITHIN.scaled(), answer(root, configured, key, stream, from)).await;
        match answered.context("it took too long").and_then(|answered| answered) {
            Ok(()) => say(&format!("{} has measured the path", from.ip())),
            Err(error) => complain(&format!("{} was not answered to the end: {error:#}", from.ip())),
        }
    }
}

async fn answer(
    root: &Root,
    configured: &Configured,
    key: &ClusterKey,
    stream: TcpStream,
    from: SocketAddr,
) -> Result<()> {
    let own = stream.local_addr()?;
    let (ip, peer, token) = (own.ip().to_canonical(), from.ip().to_canonical(), rand::random());
    let mut talk = Talk::begin(stream, key, End::Answers).await?;
    let echo = socket_at(SocketAddr::new(ip, own.port())).await;
    let echo = echo.with_context(|| format!("cannot take datagrams at port {}", own.port()))?;
    // A device takes these packets from the network by itself.
    let roce = match devices::ports(root).is_empty() {
        true => socket_at(SocketAddr::new(ip, ROCE_PORT)).await.ok(),
        false => None,
    };
    let (offers, _listeners) = offers(configured, ip).await;
    let mtu = mtu_of(root, interface_to(root, ip, peer).as_deref());
    talk.say(&Introduction { token, mtu, returns_roce: roce.is_some(), offers }).await?;
    let telling = async {
        while let Some(WhatTime) = talk.hear().await? {
            talk.say(&now_micros()).await?;
        }
        Ok(())
    };
    tokio::select! {
        told = telling => told,
        never = return_all(Some(&echo), token, peer) => match never {},
        never = return_all(roce.as_ref(), token, peer) => match never {},
    }
}

/// Where the processes of this host listen, and listeners at those places where none does yet.
async fn offers(configured: &Configured, ip: IpAddr) -> (Vec<Offer>, Vec<TcpListener>) {
    let (mut offers, mut listeners) = (Vec::new(), Vec::new());
    for role in &configured.roles {
        for place in role.places.iter().filter(|place| place.is_tcp) {
            let at = match &place.address {
                HostPort::Ip(address) if !address.ip().is_unspecified() => *address,
                _ => SocketAddr::new(ip, place.port()),
            };
            match TcpListener::bind(at).await {
                Ok(listener) => listeners.push(listener),
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                // `tenfour doctor` says here what is wrong with it.
                Err(_) => continue,
            }
            offers.push(Offer { role: role.name.to_owned(), address: at });
        }
    }
    (offers, listeners)
}

/// What the clock shows, microseconds since 1970.
pub(super) fn now_micros() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |now| now.as_micros() as u64)
}
