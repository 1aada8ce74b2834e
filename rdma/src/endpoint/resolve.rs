//! Host name resolution. Names are resolved for each connection, since a restarted container may
//! have a new address.
//!
//! The system resolver may take many seconds and cannot be interrupted, so concurrent callers share
//! one lookup per name. If it fails or is slow, the last known addresses are used. That is safe
//! because the peer must authenticate anyway.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::{HostName, HostPort, Scaled};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

/// How long to wait for a lookup before using the last known addresses.
const CACHE_FALLBACK_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of cached names.
const CACHE_ENTRIES_MAX: usize = 4096;

static CACHE: Mutex<BTreeMap<String, CacheEntry>> = Mutex::new(BTreeMap::new());

type LookupResult = Result<Vec<IpAddr>, LookupError>;

#[derive(Debug, Clone, thiserror::Error)]
enum LookupError {
    #[error("{0}")]
    Resolver(Arc<io::Error>),
    #[error("no addresses found")]
    NoAddress,
    #[error("the lookup was cancelled")]
    Cancelled,
}

/// The latest lookup of a name, and its last known addresses.
struct CacheEntry {
    lookup: watch::Receiver<Option<LookupResult>>,
    last_known: Vec<IpAddr>,
}

/// Returns a host's addresses in the order to try them. The list is never empty.
pub async fn resolve(name: &HostName) -> io::Result<Vec<SocketAddr>> {
    resolve_with(name, system_lookup).await
}

async fn resolve_with<F: Future<Output = LookupResult> + Send + 'static>(
    name: &HostName,
    resolver: impl FnOnce(String) -> F,
) -> io::Result<Vec<SocketAddr>> {
    let (mut lookup, last) = start_lookup(name.name(), resolver);
    let found = match timeout(CACHE_FALLBACK_AFTER.scaled(), wait_for_lookup(&mut lookup)).await {
        Ok(Ok(found)) => found,
        Ok(Err(_)) | Err(_) if !last.is_empty() => last,
        Ok(Err(reason)) => return Err(resolve_error(name, &reason)),
        Err(_) => wait_for_lookup(&mut lookup)
            .await
            .map_err(|reason| resolve_error(name, &reason))?,
    };
    Ok(found
        .into_iter()
        .map(|address| SocketAddr::new(address, name.port()))
        .collect())
}

/// Connects to the first of a host's addresses that accepts. The timeout is split among the
/// addresses, so that an unresponsive one cannot use all of it.
pub async fn connect_stream(to: &HostPort, timeout: Duration) -> io::Result<TcpStream> {
    match to {
        HostPort::Ip(address) => TcpStream::connect(address).await,
        HostPort::Name(name) => {
            connect_first(&resolve(name).await?, timeout, TcpStream::connect).await
        }
    }
}

async fn connect_first<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    total_timeout: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let per_address_timeout = total_timeout / addresses.len().max(1) as u32;
    let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        connected = timeout(per_address_timeout, connect(*address))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if connected.is_ok() {
            break;
        }
    }
    connected
}

/// Returns the addresses to listen on for a name that peers resolve themselves. Many systems map
/// their own name to a loopback address (127.0.1.1 in Debian's `/etc/hosts`), which other machines
/// cannot reach. If the machine's own name has no other address, the result is the wildcard
/// address. Any other name with only loopback addresses is rejected, because it may be meant to
/// stay local.
pub fn listen_addresses_for_name(name: &str, found: Vec<IpAddr>) -> io::Result<Vec<IpAddr>> {
    listen_addresses_on_host(
        &rustix::system::uname().nodename().to_string_lossy(),
        name,
        found,
    )
}

fn listen_addresses_on_host(
    machine: &str,
    name: &str,
    found: Vec<IpAddr>,
) -> io::Result<Vec<IpAddr>> {
    let without_domain = |name: &str| {
        name.split('.')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase()
    };
    let first = found.first().copied();
    reachable_addresses(name, found).or_else(|error| {
        if without_domain(machine) != without_domain(name) {
            return Err(error);
        }
        let wildcard: IpAddr = match first {
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        tracing::info!(
            name, here = ?first, listens_at = %wildcard,
            "this machine's host name resolves to a loopback address; listening on all addresses \
             and advertising the name"
        );
        Ok(vec![wildcard])
    })
}

/// Returns the addresses of a name that other machines can reach. Loopback addresses are accepted
/// only for `localhost`.
pub fn reachable_addresses(name: &str, found: Vec<IpAddr>) -> io::Result<Vec<IpAddr>> {
    let is_local = name.to_ascii_lowercase().contains("localhost");
    let (loopback, others): (Vec<_>, Vec<_>) = found
        .into_iter()
        .partition(|address| !is_local && address.to_canonical().is_loopback());
    match (loopback.first(), others.is_empty()) {
        (Some(address), true) => Err(io::Error::new(
            io::ErrorKind::AddrNotAvailable,
            format!(
                "{name:?} resolves to {address} on this machine, which other machines cannot \
                 reach: map it to this machine's address in /etc/hosts, or listen on a numeric \
                 address"
            ),
        )),
        _ => Ok(others),
    }
}

fn resolve_error(name: &HostName, reason: &LookupError) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!(
            "failed to resolve the host name {:?}: {reason}",
            name.name()
        ),
    )
}

async fn wait_for_lookup(lookup: &mut watch::Receiver<Option<LookupResult>>) -> LookupResult {
    match lookup.wait_for(Option::is_some).await {
        Ok(found) => found.clone().unwrap_or(Err(LookupError::Cancelled)),
        Err(_) => Err(LookupError::Cancelled),
    }
}

async fn system_lookup(name: String) -> LookupResult {
    let found = lookup_host((&*name, 0))
        .await
        .map_err(|error| LookupError::Resolver(error.into()))?;
    let found: Vec<_> = found.map(|address| address.ip()).collect();
    if found.is_empty() {
        Err(LookupError::NoAddress)
    } else {
        Ok(found)
    }
}

/// Joins the running lookup of a name, or starts one. Also returns the last known addresses.
fn start_lookup<F: Future<Output = LookupResult> + Send + 'static>(
    name: &str,
    resolver: impl FnOnce(String) -> F,
) -> (watch::Receiver<Option<LookupResult>>, Vec<IpAddr>) {
    let mut cache = CACHE.lock();
    let entry = cache.get(name);
    let last = entry
        .map(|entry| entry.last_known.clone())
        .unwrap_or_default();
    // A lookup whose runtime has shut down will never finish.
    let is_running =
        |entry: &&CacheEntry| entry.lookup.borrow().is_none() && entry.lookup.has_changed().is_ok();
    if let Some(entry) = entry.filter(is_running) {
        return (entry.lookup.clone(), last);
    }
    let (sender, running) = watch::channel(None);
    if cache.len() >= CACHE_ENTRIES_MAX {
        cache.pop_first();
    }
    cache.insert(
        name.to_owned(),
        CacheEntry {
            lookup: running.clone(),
            last_known: last.clone(),
        },
    );
    let (name, lookup) = (name.to_owned(), resolver(name.to_owned()));
    tokio::spawn(async move {
        let found = lookup.await;
        if let (Ok(found), Some(entry)) = (&found, CACHE.lock().get_mut(&name)) {
            entry.last_known.clone_from(found);
        }
        sender.send_replace(Some(found));
    });
    (running, last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    fn host(text: &str) -> HostName {
        match text.parse() {
            Ok(HostPort::Name(name)) => name,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn connects_to_any_address_of_a_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let to = format!("localhost:{}", address.port()).parse().unwrap();
        assert_eq!(
            connect_stream(&to, Duration::from_secs(60))
                .await
                .unwrap()
                .peer_addr()
                .unwrap(),
            address
        );
    }

    #[tokio::test]
    async fn unresponsive_address_uses_only_its_share_of_timeout() {
        let addresses = [1, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], 9101)));
        let connect = async |address: SocketAddr| match address == addresses[1] {
            true => Ok(address),
            false => std::future::pending().await,
        };
        let connected = connect_first(&addresses, Duration::from_millis(300), connect).await;
        assert_eq!(connected.unwrap(), addresses[1]);
        let failed = connect_first(&addresses[2..], Duration::from_millis(10), connect).await;
        assert_eq!(failed.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn loopback_is_allowed_only_for_localhost() {
        let [loopback, own]: [IpAddr; 2] =
            ["127.0.1.1", "10.0.0.5"].map(|text| text.parse().unwrap());
        assert_eq!(
            reachable_addresses("meta-1", vec![loopback, own]).unwrap(),
            [own]
        );
        assert_eq!(
            reachable_addresses("localhost", vec![loopback]).unwrap(),
            [loopback]
        );
        let reason = reachable_addresses("meta-1", vec![loopback])
            .unwrap_err()
            .to_string();
        assert!(
            reason.contains("127.0.1.1") && reason.contains("/etc/hosts"),
            "{reason}"
        );
    }

    #[test]
    fn loopback_hostname_listens_on_all_addresses() {
        let [loopback, loopback_v6, own]: [IpAddr; 3] =
            ["127.0.1.1", "::1", "10.0.0.5"].map(|text| text.parse().unwrap());
        let listen_addresses = |name: &str, found: &[IpAddr]| {
            listen_addresses_on_host("storage-1", name, found.to_vec())
        };
        assert_eq!(
            listen_addresses("Storage-1.lan", &[loopback]).unwrap(),
            [IpAddr::from([0, 0, 0, 0])]
        );
        assert_eq!(
            listen_addresses("storage-1", &[loopback_v6]).unwrap(),
            ["::".parse::<IpAddr>().unwrap()]
        );
        assert_eq!(
            listen_addresses("storage-1", &[loopback, own]).unwrap(),
            [own]
        );
        assert_eq!(
            listen_addresses("localhost", &[loopback]).unwrap(),
            [loopback]
        );
        assert!(
            listen_addresses("internal", &[loopback]).is_err(),
            "another loopback name must not expose the listener"
        );
    }

    #[tokio::test]
    async fn failed_lookup_falls_back_to_cached_address() {
        let name = host("host-that-moves:9101");
        let at = |last| IpAddr::from([10, 0, 0, last]);
        let lookup = async |found: LookupResult| resolve_with(&name, |_| async { found }).await;
        let unknown = || {
            Err(LookupError::Resolver(
                io::Error::other("no such host").into(),
            ))
        };
        let reason = lookup(unknown()).await.unwrap_err().to_string();
        assert_eq!(
            reason,
            "failed to resolve the host name \"host-that-moves\": no such host"
        );
        for last in [1, 2] {
            assert_eq!(
                lookup(Ok(vec![at(last)])).await.unwrap(),
                [SocketAddr::new(at(last), 9101)]
            );
        }
        assert_eq!(
            lookup(unknown()).await.unwrap(),
            [SocketAddr::new(at(2), 9101)]
        );
        // A hung lookup causes only a short delay, and no second lookup is started.
        let hanging = resolve_with(&name, |_| std::future::pending())
            .await
            .unwrap();
        assert_eq!(hanging, [SocketAddr::new(at(2), 9101)]);
        assert_eq!(
            lookup(Ok(vec![at(3)])).await.unwrap(),
            [SocketAddr::new(at(2), 9101)]
        );
    }
}
