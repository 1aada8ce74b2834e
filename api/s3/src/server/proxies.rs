//! Determines a client's address and path, and whether it used TLS, when its request comes through a
//! trusted proxy such as a load balancer. `X-Forwarded-*` headers from any other peer are ignored.

use crate::request::host;
use crate::request::path_prefix::{FORWARDED_PREFIX_HEADER, PathPrefix};
use crate::request::signature::RequestRules;
use hyper::HeaderMap;
use std::net::{IpAddr, SocketAddr};
use tenfour_access::Network;
use tenfour_metadata_client::api::Config;
use tenfour_types::BucketName;
use thiserror::Error;

/// Each proxy appends the address of its own client to this header.
const FORWARDED_FOR_HEADER: &str = "x-forwarded-for";
/// The scheme that the client used.
const FORWARDED_PROTO_HEADER: &str = "x-forwarded-proto";

/// The proxies that a gateway trusts; none by default.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TrustedProxies {
    trusted_networks: Vec<Network>,
    terminates_tls: bool,
    path_prefix: Option<PathPrefix>,
}

/// An entry in the list of trusted proxies is neither an IP address nor a network.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("the trusted proxy {0:?} is neither an IP address nor a network such as 10.0.0.0/24")]
pub struct InvalidProxyError(String);

/// The configured path prefix is not an absolute path.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("the path prefix {0:?} is not a URL path such as /storage")]
pub struct InvalidPathPrefixError(String);

/// The original client of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct OriginalClient {
    /// `None` if the proxy reported an invalid address.
    pub(super) address: Option<IpAddr>,
    /// Whether the client used TLS.
    pub(super) is_tls: bool,
}

impl TrustedProxies {
    /// Trusts proxies at the given addresses and networks. With `terminates_tls`, the clients of
    /// those proxies are assumed to use TLS unless `X-Forwarded-Proto` says otherwise.
    pub fn new<T: AsRef<str>>(
        trusted_networks: &[T],
        terminates_tls: bool,
    ) -> Result<Self, InvalidProxyError> {
        let parse_network = |text: &T| {
            let text = text.as_ref();
            Network::parse(text).ok_or_else(|| InvalidProxyError(text.to_owned()))
        };
        Ok(Self {
            trusted_networks: trusted_networks
                .iter()
                .map(parse_network)
                .collect::<Result<_, _>>()?,
            terminates_tls,
            path_prefix: None,
        })
    }

    /// Honours only this value of `X-Forwarded-Prefix`, whatever buckets exist.
    pub fn with_path_prefix(self, text: &str) -> Result<Self, InvalidPathPrefixError> {
        let prefix =
            PathPrefix::parse(text).ok_or_else(|| InvalidPathPrefixError(text.to_owned()))?;
        Ok(Self {
            path_prefix: Some(prefix),
            ..self
        })
    }

    /// Returns the prefix that a trusted proxy has removed from the request's path.
    pub(super) fn resolve_path_prefix(
        &self,
        peer_ip: IpAddr,
        headers: &HeaderMap,
        rules: &RequestRules,
        config: &Config,
    ) -> Option<PathPrefix> {
        if !self.is_trusted(peer_ip) {
            return None;
        }
        // The last value is the proxy's. The client could have forged those before it.
        let text = header_values_reversed(headers, FORWARDED_PREFIX_HEADER).next()?;
        PathPrefix::parse(text)?.accept(
            self.path_prefix.as_ref(),
            host::is_virtual_hosted(headers, rules),
            |name| BucketName::new(name).is_ok_and(|name| config.buckets.contains_key(&name)),
        )
    }

    fn is_trusted(&self, address: IpAddr) -> bool {
        self.trusted_networks
            .iter()
            .any(|network| network.contains(address))
    }

    /// Determines the original client of a request received from `peer_ip`. `is_peer_tls` says
    /// whether the connection from that peer uses TLS.
    pub(super) fn resolve_client(
        &self,
        peer_ip: IpAddr,
        is_peer_tls: bool,
        headers: &HeaderMap,
    ) -> OriginalClient {
        if !self.is_trusted(peer_ip) {
            return OriginalClient {
                address: Some(peer_ip),
                is_tls: is_peer_tls,
            };
        }
        let used_plain_http = header_values_reversed(headers, FORWARDED_PROTO_HEADER)
            .any(|scheme| !scheme.eq_ignore_ascii_case("https"));
        // Scan `X-Forwarded-For` from right to left. The first untrusted address is the client.
        // Entries further left are ignored, because the client could have forged them.
        let mut address = Some(peer_ip);
        for forwarded_entry in header_values_reversed(headers, FORWARDED_FOR_HEADER) {
            address = parse_address(forwarded_entry);
            if address.is_none_or(|address| !self.is_trusted(address)) {
                break;
            }
        }
        OriginalClient {
            address,
            is_tls: (is_peer_tls || self.terminates_tls) && !used_plain_http,
        }
    }
}

/// Returns the comma-separated values of a header, last value first.
fn header_values_reversed<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a str> {
    let header_lines: Vec<_> = headers.get_all(name).iter().collect();
    // Replace a non-ASCII value with `?`. Callers then treat it as invalid, because it is neither
    // an address nor `https`.
    header_lines
        .into_iter()
        .rev()
        .flat_map(|line| line.to_str().unwrap_or("?").rsplit(','))
        .map(str::trim)
}

/// Parses an IP address, ignoring the port that some proxies append.
fn parse_address(text: &str) -> Option<IpAddr> {
    let unbracketed_address = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'));
    let address = unbracketed_address.unwrap_or(text).parse().ok();
    address.or_else(|| text.parse().ok().map(|address: SocketAddr| address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve_client(
        proxies: &TrustedProxies,
        peer_ip: &str,
        headers: &[(&'static str, &str)],
    ) -> OriginalClient {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        proxies.resolve_client(peer_ip.parse().unwrap(), false, &headers.collect())
    }

    fn client_address(peer_ip: &str, forwarded_for: &[&str]) -> String {
        let proxies = TrustedProxies::new(&["10.0.0.2", "10.1.0.0/16", "fd00::/8"], true).unwrap();
        let mut headers = HeaderMap::new();
        for line in forwarded_for {
            headers.append(FORWARDED_FOR_HEADER, line.parse().unwrap());
        }
        let client = proxies.resolve_client(peer_ip.parse().unwrap(), false, &headers);
        client
            .address
            .map_or("no address".to_owned(), |address| address.to_string())
    }

    #[test]
    fn forwarded_for_is_honoured_only_from_trusted_proxies() {
        assert_eq!(client_address("192.0.2.1", &["203.0.113.9"]), "192.0.2.1");
        assert_eq!(client_address("10.0.0.2", &["203.0.113.9"]), "203.0.113.9");
        assert_eq!(
            client_address("::ffff:10.0.0.2", &["203.0.113.9"]),
            "203.0.113.9"
        );
        assert_eq!(client_address("10.0.0.2", &[]), "10.0.0.2");
        // Entries that the client forged come first, and are ignored.
        assert_eq!(
            client_address("10.0.0.2", &["127.0.0.1, 203.0.113.9"]),
            "203.0.113.9"
        );
        assert_eq!(
            client_address("10.0.0.2", &["127.0.0.1", "203.0.113.9,10.1.2.3"]),
            "203.0.113.9"
        );
        assert_eq!(
            client_address("10.0.0.2", &["10.1.9.9, 10.1.2.3"]),
            "10.1.9.9"
        );
        assert_eq!(
            client_address("10.0.0.2", &["203.0.113.9:5123"]),
            "203.0.113.9"
        );
        assert_eq!(
            client_address("10.0.0.2", &["[2001:db8::1]:443, fd00::1"]),
            "2001:db8::1"
        );
        assert_eq!(
            client_address("10.0.0.2", &["[2001:db8::1]"]),
            "2001:db8::1"
        );
        for invalid_address in ["unknown", "", "203.0.113.9,", "203.0.113.9 192.0.2.1"] {
            assert_eq!(
                client_address("10.0.0.2", &[invalid_address]),
                "no address",
                "{invalid_address:?}"
            );
        }
    }

    #[test]
    fn proxy_tls_is_assumed_unless_forwarded_proto_differs() {
        let proxies = |terminates_tls| TrustedProxies::new(&["10.0.0.2"], terminates_tls).unwrap();
        let is_tls = |terminates_tls, peer_ip, headers: &[_]| {
            resolve_client(&proxies(terminates_tls), peer_ip, headers).is_tls
        };
        assert!(
            is_tls(true, "10.0.0.2", &[])
                && is_tls(true, "10.0.0.2", &[(FORWARDED_PROTO_HEADER, "HTTPS")])
        );
        assert!(!is_tls(
            true,
            "10.0.0.2",
            &[(FORWARDED_PROTO_HEADER, "http")]
        ));
        assert!(!is_tls(
            true,
            "10.0.0.2",
            &[(FORWARDED_PROTO_HEADER, "https, http")]
        ));
        assert!(!is_tls(
            true,
            "10.0.0.3",
            &[(FORWARDED_PROTO_HEADER, "https")]
        ));
        assert!(!is_tls(
            false,
            "10.0.0.2",
            &[(FORWARDED_PROTO_HEADER, "https")]
        ));
    }

    #[test]
    fn invalid_network_is_named_in_error() {
        let error = TrustedProxies::new(&["10.0.0.2", "balancer"], false)
            .unwrap_err()
            .to_string();
        assert!(error.contains("\"balancer\""), "{error}");
    }
}
