//! The end that asks, and what follows from the answers.

use super::datagrams::{interface_to, largest, mtu_of};
use super::server::now_micros;
use super::talk::{End, Introduction, Offer, Talk, WhatTime};
use super::{PORT, ROCE_PORT, key_of};
use crate::finding::Finding;
use crate::link::MTU_WANTED;
use crate::roles::Configured;
use crate::root::Root;
use anyhow::{Context, Result};
use futures::future::join_all;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use tenfour_rdma::connect_stream;
use tenfour_types::{HostPort, Scaled};
use tokio::net::TcpStream;
use tokio::time::timeout;

const ABOUT: &str = "path";
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// A firewall that drops packets says nothing.
const PORT_ANSWERS_WITHIN: Duration = Duration::from_secs(2);
const QUESTIONS: usize = 21;
/// Within one network an answer takes a small part of this.
const SLOW: Duration = Duration::from_millis(5);
/// From here on somebody notices: versions of objects, locks and lifecycle rules go by the clocks.
const CLOCKS_MAY_DIFFER: Duration = Duration::from_secs(1);
/// Signatures that are older are refused.
const CLOCKS_MUST_NOT_DIFFER: Duration = Duration::from_mins(15);

/// Measures the path to a host.
pub async fn check(root: &Root, configured: &Configured, peer: &str) -> Result<Vec<Finding>> {
    let (key, at) = (key_of(configured)?, address_of(peer)?);
    let within = CONNECT_WITHIN.scaled();
    let connected = timeout(within, connect_stream(&at, within)).await;
    let connected = connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    let stream = connected.with_context(|| {
        format!("nobody answers at {at}: run `tenfour doctor --serve` there, and let TCP and UDP through to that port")
    })?;
    let (own, peer) = (stream.local_addr()?.ip().to_canonical(), stream.peer_addr()?);
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let mut talk = Talk::begin(stream, &key, End::Asks).await.with_context(|| at.to_string())?;
    let introduction: Option<Introduction> =
        timeout(within, talk.hear()).await.context("it says nothing")??;
    let introduction = introduction.with_context(|| format!("{at} hung up: its log says why"))?;
    let mut found = clocks(&mut talk, peer.ip()).await?;
    found.extend(packets(root, own, peer, &introduction, configured.needs_rdma).await?);
    found.push(roce(own, peer.ip(), &introduction).await?);
    if introduction.offers.is_empty() {
        let text = format!("no process is configured on {}: its ports are not looked at", peer.ip());
        found.push(Finding::unseen(ABOUT, text));
    }
    found.extend(join_all(introduction.offers.iter().map(|offer| reached(offer, peer.ip()))).await);
    Ok(found)
}

/// An address with or without a port.
fn address_of(text: &str) -> Result<HostPort> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(HostPort::Ip(SocketAddr::new(ip, PORT)));
    }
    Ok(text.parse().or_else(|_| format!("{text}:{PORT}").parse())?)
}

async fn clocks(talk: &mut Talk, peer: IpAddr) -> Result<Vec<Finding>> {
    let mut answers = Vec::with_capacity(QUESTIONS);
    for _ in 0..QUESTIONS {
        let (begun, asked) = (Instant::now(), now_micros());
        talk.say(&WhatTime).await?;
        let told: Option<u64> =
            timeout(CONNECT_WITHIN.scaled(), talk.hear()).await.context("it says nothing")??;
        let (took, told) = (begun.elapsed(), told.context("it hung up")?);
        answers.push((took, told.abs_diff(asked + took.as_micros() as u64 / 2)));
    }
    answers.sort_unstable();
    // The quickest answer tells the time best.
    let (best, differ) = answers.first().copied().unwrap_or_default();
    let median = answers.get(QUESTIONS / 2).map_or(best, |(took, _)| *took);
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let text = format!("{peer} answers within {:.3} ms, and {:.3} ms at best", ms(median), ms(best));
    let latency = match median {
        _ if median > SLOW.scaled() => Finding::warning(
            ABOUT,
            format!("{text}: too far away, or too busy, for every PUT and GET to wait for it"),
        ),
        _ => Finding::well(ABOUT, text),
    };
    Ok(vec![latency, difference(Duration::from_micros(differ), best, peer)])
}

/// Between two clocks, known as well as the quickest answer was quick.
fn difference(differ: Duration, best: Duration, peer: IpAddr) -> Finding {
    let text = format!("the clocks differ by {:.1} ms", differ.as_secs_f64() * 1e3);
    let mend =
        |finding: Finding| finding.mend("chronyc makestep").mend(format!("ssh {peer} chronyc makestep"));
    match differ.saturating_sub(best) {
        differ if differ >= CLOCKS_MUST_NOT_DIFFER => {
            mend(Finding::stops(ABOUT, format!("{text}: requests are refused")))
        }
        differ if differ >= CLOCKS_MAY_DIFFER => mend(Finding::warning(ABOUT, text)),
        _ => Finding::well(ABOUT, text),
    }
}

async fn packets(
    root: &Root,
    own: IpAddr,
    peer: SocketAddr,
    introduction: &Introduction,
    needs_rdma: bool,
) -> Result<Vec<Finding>> {
    let interface = interface_to(root, own, peer.ip());
    let (Some(here), Some(there)) = (mtu_of(root, interface.as_deref()), introduction.mtu) else {
        return Ok(vec![Finding::unseen(
            ABOUT,
            format!("by which interfaces {own} and {} reach each other, and their MTU", peer.ip()),
        )]);
    };
    let most = here.min(there);
    let largest = largest(own, peer, introduction.token, most).await?;
    Ok(judged(&interface.unwrap_or_default(), peer.ip(), (here, there), largest, needs_rdma))
}

/// What follows from the MTU of both ends, and the largest packet that went there and back.
fn judged(
    interface: &str,
    peer: IpAddr,
    (here, there): (usize, usize),
    largest: Option<usize>,
    needs_rdma: bool,
) -> Vec<Finding> {
    let mut found = Vec::new();
    let most = here.min(there);
    if here != there {
        let text = format!(
            "this host sends packets of up to {here} bytes, and {peer} of up to {there}: the larger ones are lost"
        );
        // The two ends of a TCP connection tell each other what they take.
        let finding = if needs_rdma && (most as u64) < MTU_WANTED {
            Finding::stops(ABOUT, text)
        } else {
            Finding::warning(ABOUT, text)
        };
        found.push(match here < there {
            true => finding.mend(format!("ip link set dev {interface} mtu {there}")),
            false => finding.mend(format!("ssh {peer} ip link set dev DEVICE mtu {here}")),
        });
    }
    let shown = most.min(usize::from(u16::MAX));
    found.push(match largest {
        Some(largest) if largest >= shown => {
            Finding::well(ABOUT, format!("packets of {shown} bytes pass in both directions, in one piece"))
        }
        Some(largest) => {
            let text = format!(
                "packets of more than {largest} bytes are lost on the way, and both hosts send up to {most}: raise the MTU of the switches between them, or \
                 lower that of the hosts"
            );
            Finding::stops(ABOUT, text)
                .mend(format!("ip link set dev {interface} mtu {largest}"))
                .mend(format!("ssh {peer} ip link set dev DEVICE mtu {largest}"))
        }
        None => Finding::unseen(ABOUT, format!("how large packets may be: {peer} returns no datagrams, so let UDP through to port {PORT}")),
    });
    found
}

async fn roce(own: IpAddr, peer: IpAddr, introduction: &Introduction) -> Result<Finding> {
    if !introduction.returns_roce {
        let text = format!(
            "whether RoCE's packets (UDP port {ROCE_PORT}) reach {peer}, whose device takes them: try `rping -s` there, and this here"
        );
        return Ok(Finding::unseen(ABOUT, text).mend(format!("rping -c -v -C 3 -a {peer}")));
    }
    let to = SocketAddr::new(peer, ROCE_PORT);
    let small = super::datagrams::PACKET_BYTES_MIN;
    Ok(match largest(own, to, introduction.token, small).await? {
        Some(_) => Finding::well(ABOUT, format!("RoCE's packets (UDP port {ROCE_PORT}) reach {peer}")),
        None => {
            let text = format!(
                "RoCE's packets (UDP port {ROCE_PORT}) do not reach {peer}, or its answers this host"
            );
            Finding::warning(ABOUT, text)
                .mend(format!("ssh {peer} iptables -I INPUT -p udp --dport {ROCE_PORT} -j ACCEPT"))
        }
    })
}

async fn reached(Offer { role, address }: &Offer, peer: IpAddr) -> Finding {
    let connected = timeout(PORT_ANSWERS_WITHIN.scaled(), TcpStream::connect(address)).await;
    let why = match connected {
        Ok(Ok(_)) => return Finding::well(ABOUT, format!("the {role} at {address} can be reached")),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no answer".to_owned(),
    };
    let text = format!(
        "the {role} at {address} cannot be reached ({why}), though something listens there: a firewall is between"
    );
    let open = format!("ssh {peer} iptables -I INPUT -p tcp --dport {} -j ACCEPT", address.port());
    Finding::stops(ABOUT, text).mend(open)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Verdict, found};

    #[test]
    fn addresses_need_no_port() {
        for (text, meant) in [
            ("10.0.0.5", "10.0.0.5:9301"),
            ("10.0.0.5:9400", "10.0.0.5:9400"),
            ("fd00::5", "[fd00::5]:9301"),
            ("storage-2.lan", "storage-2.lan:9301"),
        ] {
            assert_eq!(address_of(text).unwrap().to_string(), meant);
        }
        assert!(address_of("10.0.0.300").is_err());
    }

    #[test]
    fn packets_that_are_lost_stop_a_cluster() {
        let peer: IpAddr = "10.0.0.5".parse().unwrap();
        let switch = judged("eth1", peer, (9000, 9000), Some(1500), false);
        let lost = found(&switch, "packets of more than 1500 bytes are lost");
        assert_eq!((lost.verdict, &*lost.commands[0]), (Verdict::Stops, "ip link set dev eth1 mtu 1500"));
        for (needs_rdma, verdict) in [(false, Verdict::Warning), (true, Verdict::Stops)] {
            let uneven = judged("eth1", peer, (1500, 9000), Some(1500), needs_rdma);
            let told = found(&uneven, "this host sends packets of up to 1500");
            assert_eq!((told.verdict, &*told.commands[0]), (verdict, "ip link set dev eth1 mtu 9000"));
            assert_eq!(found(&uneven, "packets of 1500 bytes pass").verdict, Verdict::Well);
        }
        assert_eq!(judged("eth1", peer, (9000, 9000), None, false)[0].verdict, Verdict::Unseen);
    }

    #[test]
    fn clocks_are_compared() {
        let (peer, quick) = ("10.0.0.5".parse().unwrap(), Duration::from_millis(1));
        let of = |seconds| difference(Duration::from_secs(seconds), quick, peer).verdict;
        assert_eq!((of(0), of(5), of(1000)), (Verdict::Well, Verdict::Warning, Verdict::Stops));
    }
}
