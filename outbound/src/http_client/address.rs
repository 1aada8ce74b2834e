//! Detects *host-relative* names and addresses: those whose meaning depends on the machine that
//! connects, such as loopback and link-local addresses. Through a proxy, a request to one of them
//! would reach the wrong machine.

use hyper::Uri;
use std::net::{IpAddr, Ipv6Addr};

/// The IPv6 address of EC2's instance metadata service. Its IPv4 address is link-local, so the
/// link-local check already covers that one.
const EC2_METADATA_IPV6_ADDRESS: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);
const HOST_RELATIVE_NAMES: [&str; 4] = [
    "localhost",
    "instance-data",
    "metadata",
    "metadata.google.internal",
];

/// The host of a URL, without the brackets of an IPv6 address.
pub fn unbracketed_host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// The port of a URL, or the default of its scheme.
pub fn port_or_default(uri: &Uri) -> u16 {
    uri.port_u16()
        .unwrap_or(if uri.scheme_str() == Some("https") {
            443
        } else {
            80
        })
}

/// Whether an address is loopback, link-local, unspecified (including all of `0.0.0.0/8`),
/// broadcast, or EC2's instance metadata service.
pub fn is_host_relative(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            address.is_loopback()
                || address.is_link_local()
                || address.octets()[0] == 0
                || address.is_broadcast()
        }
        IpAddr::V6(address) => {
            address.is_loopback()
                || address.is_unicast_link_local()
                || address.is_unspecified()
                || address == EC2_METADATA_IPV6_ADDRESS
        }
    }
}

/// Whether the URL's host is a name or address whose meaning depends on the machine that connects.
/// Does not resolve the name, because DNS is often unavailable on machines behind a proxy.
pub(super) fn is_host_relative_url(uri: &Uri) -> bool {
    let host = unbracketed_host(uri)
        .trim_end_matches('.')
        .to_ascii_lowercase();
    match host.parse() {
        Ok(address) => is_host_relative(address),
        Err(_) => HOST_RELATIVE_NAMES.contains(&host.as_str()) || host.ends_with(".localhost"),
    }
}
