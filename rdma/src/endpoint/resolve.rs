//! Host name resolution. Names are resolved for each connection, since a restarted container may
//! have a new address.
//!
//! The system resolver may take many seconds and cannot be interrupted, so concurrent callers share
//! one lookup per name. If a lookup fails or is slow, the cached addresses from the last successful
//! lookup are used. A stale address is safe, because the peer must authenticate anyway.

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

/// How long to wait for a lookup before using the cached addresses.
const CACHE_FALLBACK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of host names in the address cache.
const CACHE_ENTRIES_MAX: usize = 4096;

static ADDRESS_CACHE: Mutex<BTreeMap<String, CacheEntry>> = Mutex::new(BTreeMap::new());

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

/// The most recent lookup of a name, which may still be running, and the addresses from the last
/// successful one.
struct CacheEntry {
    lookup_rx: watch::Receiver<Option<LookupResult>>,
    cached_addresses: Vec<IpAddr>,
}

/// Returns a host's addresses in the order to try them. The list is never empty.
pub async fn resolve(host_name: &HostName) -> io::Result<Vec<SocketAddr>> {
    resolve_with_resolver(host_name, system_lookup).await
}

async fn resolve_with_resolver<F: Future<Output = LookupResult> + Send + 'static>(
    host_name: &HostName,
    resolver: impl FnOnce(String) -> F,
) -> io::Result<Vec<SocketAddr>> {
    let (mut lookup_rx, cached_addresses) = join_or_start_lookup(host_name.name(), resolver);
    let addresses = match timeout(
        CACHE_FALLBACK_TIMEOUT.scaled(),
        wait_for_lookup(&mut lookup_rx),
    )
    .await
    {
        Ok(Ok(addresses)) => addresses,
        Ok(Err(_)) | Err(_) if !cached_addresses.is_empty() => cached_addresses,
        Ok(Err(lookup_error)) => return Err(resolve_error(host_name, &lookup_error)),
        Err(_) => wait_for_lookup(&mut lookup_rx)
            .await
            .map_err(|lookup_error| resolve_error(host_name, &lookup_error))?,
    };
    Ok(addresses
        .into_iter()
        .map(|address| SocketAddr::new(address, host_name.port()))
        .collect())
}

/// Connects to the first of a host's addresses that accepts the connection. For a host name,
/// `total_timeout` is split among the addresses, so that an unresponsive address cannot use all of
/// it. For a numeric address, `total_timeout` is not applied.
pub async fn connect_stream(
    host_port: &HostPort,
    total_timeout: Duration,
) -> io::Result<TcpStream> {
    match host_port {
        HostPort::Ip(address) => TcpStream::connect(address).await,
        HostPort::Name(name) => {
            connect_to_first_reachable(&resolve(name).await?, total_timeout, TcpStream::connect)
                .await
        }
    }
}

async fn connect_to_first_reachable<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    total_timeout: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let per_address_timeout = total_timeout / addresses.len().max(1) as u32;
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        result = timeout(per_address_timeout, connect(*address))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Returns the addresses to listen on when the host name `name` is advertised to peers. `addresses`
/// is what `name` resolves to on this machine. Peers resolve `name` on their own hosts, and may get
/// a different result.
///
/// Many systems map their own name to a loopback address (127.0.1.1 in Debian's `/etc/hosts`),
/// which other machines cannot reach. If `name` resolves only to loopback addresses, the result
/// depends on the name:
///
/// - If the name contains `localhost`, the loopback addresses are returned.
/// - If it is this machine's own name, the wildcard address is returned.
/// - Any other name is an error. The wildcard would be unsafe here, because the operator may have
///   meant the listener to stay local.
pub fn listen_addresses_for_name(name: &str, addresses: Vec<IpAddr>) -> io::Result<Vec<IpAddr>> {
    listen_addresses_given_hostname(
        &rustix::system::uname().nodename().to_string_lossy(),
        name,
        addresses,
    )
}

fn listen_addresses_given_hostname(
    local_hostname: &str,
    name: &str,
    addresses: Vec<IpAddr>,
) -> io::Result<Vec<IpAddr>> {
    let first_dns_label = |name: &str| {
        name.split('.')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase()
    };
    let first_address = addresses.first().copied();
    reachable_addresses(name, addresses).or_else(|error| {
        if first_dns_label(local_hostname) != first_dns_label(name) {
            return Err(error);
        }
        let wildcard_address: IpAddr = match first_address {
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        tracing::info!(
            name, resolved = ?first_address, listen_address = %wildcard_address,
            "this machine's host name resolves to a loopback address; listening on all addresses \
             and advertising the name"
        );
        Ok(vec![wildcard_address])
    })
}

/// Returns `addresses` without the loopback addresses, which other machines cannot reach. Fails if
/// all of them are loopback addresses. If `name` contains `localhost`, returns `addresses`
/// unchanged.
pub fn reachable_addresses(name: &str, addresses: Vec<IpAddr>) -> io::Result<Vec<IpAddr>> {
    let is_localhost = name.to_ascii_lowercase().contains("localhost");
    let (loopback_addresses, other_addresses): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| !is_localhost && address.to_canonical().is_loopback());
    match (loopback_addresses.first(), other_addresses.is_empty()) {
        (Some(address), true) => Err(io::Error::new(
            io::ErrorKind::AddrNotAvailable,
            format!(
                "host name {name:?} resolves to {address} on this machine, which other machines cannot \
                 reach: map the name to this machine's address in /etc/hosts, or listen on a numeric \
                 address"
            ),
        )),
        _ => Ok(other_addresses),
    }
}

fn resolve_error(host_name: &HostName, reason: &LookupError) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!(
            "failed to resolve the host name {:?}: {reason}",
            host_name.name()
        ),
    )
}

async fn wait_for_lookup(lookup_rx: &mut watch::Receiver<Option<LookupResult>>) -> LookupResult {
    match lookup_rx.wait_for(Option::is_some).await {
        Ok(result) => result.clone().unwrap_or(Err(LookupError::Cancelled)),
        Err(_) => Err(LookupError::Cancelled),
    }
}

async fn system_lookup(name: String) -> LookupResult {
    let socket_addresses = lookup_host((&*name, 0))
        .await
        .map_err(|error| LookupError::Resolver(error.into()))?;
    let addresses: Vec<_> = socket_addresses.map(|address| address.ip()).collect();
    if addresses.is_empty() {
        Err(LookupError::NoAddress)
    } else {
        Ok(addresses)
    }
}

/// Joins the running lookup of `name`, or starts one. Returns a receiver for the lookup's result,
/// and the name's cached addresses.
fn join_or_start_lookup<F: Future<Output = LookupResult> + Send + 'static>(
    name: &str,
    resolver: impl FnOnce(String) -> F,
) -> (watch::Receiver<Option<LookupResult>>, Vec<IpAddr>) {
    let mut cache = ADDRESS_CACHE.lock();
    let entry = cache.get(name);
    let cached_addresses = entry
        .map(|entry| entry.cached_addresses.clone())
        .unwrap_or_default();
    // A lookup whose tokio runtime has shut down will never finish, so it does not count as
    // running.
    let is_running = |entry: &&CacheEntry| {
        entry.lookup_rx.borrow().is_none() && entry.lookup_rx.has_changed().is_ok()
    };
    if let Some(entry) = entry.filter(is_running) {
        return (entry.lookup_rx.clone(), cached_addresses);
    }
    let (lookup_tx, lookup_rx) = watch::channel(None);
    if cache.len() >= CACHE_ENTRIES_MAX {
        cache.pop_first();
    }
    cache.insert(
        name.to_owned(),
        CacheEntry {
            lookup_rx: lookup_rx.clone(),
            cached_addresses: cached_addresses.clone(),
        },
    );
    let lookup_future = resolver(name.to_owned());
    let name = name.to_owned();
    tokio::spawn(async move {
        let result = lookup_future.await;
        if let (Ok(addresses), Some(entry)) = (&result, ADDRESS_CACHE.lock().get_mut(&name)) {
            entry.cached_addresses.clone_from(addresses);
        }
        lookup_tx.send_replace(Some(result));
    });
    (lookup_rx, cached_addresses)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    fn parse_host_name(text: &str) -> HostName {
        match text.parse() {
            Ok(HostPort::Name(name)) => name,
            other => panic!("expected a host name, got {other:?}"),
        }
    }

    #[tokio::test]
    async fn connects_to_any_address_of_a_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let host_port = format!("localhost:{}", address.port()).parse().unwrap();
        assert_eq!(
            connect_stream(&host_port, Duration::from_secs(60))
                .await
                .unwrap()
                .peer_addr()
                .unwrap(),
            address
        );
    }

    #[tokio::test]
    async fn unresponsive_address_uses_only_its_share_of_the_timeout() {
        let addresses =
            [1, 2, 3].map(|last_octet| SocketAddr::from(([10, 0, 0, last_octet], 9101)));
        let mock_connect = async |address: SocketAddr| match address == addresses[1] {
            true => Ok(address),
            false => std::future::pending().await,
        };
        let result =
            connect_to_first_reachable(&addresses, Duration::from_millis(300), mock_connect).await;
        assert_eq!(result.unwrap(), addresses[1]);
        let timeout_result =
            connect_to_first_reachable(&addresses[2..], Duration::from_millis(10), mock_connect)
                .await;
        assert_eq!(timeout_result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn loopback_is_allowed_only_for_localhost() {
        let [loopback, own_address]: [IpAddr; 2] =
            ["127.0.1.1", "10.0.0.5"].map(|text| text.parse().unwrap());
        assert_eq!(
            reachable_addresses("meta-1", vec![loopback, own_address]).unwrap(),
            [own_address]
        );
        assert_eq!(
            reachable_addresses("localhost", vec![loopback]).unwrap(),
            [loopback]
        );
        let message = reachable_addresses("meta-1", vec![loopback])
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("127.0.1.1") && message.contains("/etc/hosts"),
            "{message}"
        );
    }

    #[test]
    fn own_hostname_resolving_to_loopback_listens_on_all_addresses() {
        let [loopback, loopback_v6, own_address]: [IpAddr; 3] =
            ["127.0.1.1", "::1", "10.0.0.5"].map(|text| text.parse().unwrap());
        let listen_addresses = |name: &str, addresses: &[IpAddr]| {
            listen_addresses_given_hostname("storage-1", name, addresses.to_vec())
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
            listen_addresses("storage-1", &[loopback, own_address]).unwrap(),
            [own_address]
        );
        assert_eq!(
            listen_addresses("localhost", &[loopback]).unwrap(),
            [loopback]
        );
        assert!(
            listen_addresses("internal", &[loopback]).is_err(),
            "a loopback name other than the host's own must not listen on all addresses"
        );
    }

    #[tokio::test]
    async fn failed_lookup_falls_back_to_cached_address() {
        let name = parse_host_name("host-that-moves:9101");
        let test_address = |last_octet| IpAddr::from([10, 0, 0, last_octet]);
        let resolve_with_mock_result =
            async |result: LookupResult| resolve_with_resolver(&name, |_| async { result }).await;
        let unknown_host_error = || {
            Err(LookupError::Resolver(
                io::Error::other("no such host").into(),
            ))
        };
        let message = resolve_with_mock_result(unknown_host_error())
            .await
            .unwrap_err()
            .to_string();
        assert_eq!(
            message,
            "failed to resolve the host name \"host-that-moves\": no such host"
        );
        for last_octet in [1, 2] {
            assert_eq!(
                resolve_with_mock_result(Ok(vec![test_address(last_octet)]))
                    .await
                    .unwrap(),
                [SocketAddr::new(test_address(last_octet), 9101)]
            );
        }
        assert_eq!(
            resolve_with_mock_result(unknown_host_error())
                .await
                .unwrap(),
            [SocketAddr::new(test_address(2), 9101)]
        );
        // A hung lookup falls back to the cached address after a short delay. The next call joins
        // the hung lookup instead of starting another, so it never sees the new address 10.0.0.3.
        let fallback_addresses = resolve_with_resolver(&name, |_| std::future::pending())
            .await
            .unwrap();
        assert_eq!(fallback_addresses, [SocketAddr::new(test_address(2), 9101)]);
        assert_eq!(
            resolve_with_mock_result(Ok(vec![test_address(3)]))
                .await
                .unwrap(),
            [SocketAddr::new(test_address(2), 9101)]
        );
    }
}
