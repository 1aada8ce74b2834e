//! Network addresses as configured: an IP address or a host name, and a port.
//!
//! Host names are stored and sent unresolved. A name is resolved for each new connection, since its
//! IP address may change.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use thiserror::Error;

/// Maximum length of a host name, in bytes.
const HOST_NAME_BYTES_MAX: usize = 253;

/// A host name and a port, such as `meta-1.lan:9101`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HostName {
    /// Stored in lower case, since host names are case-insensitive.
    name: String,
    port: u16,
}

/// An address to connect to, or to listen on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum HostPort {
    /// `10.0.0.1:9101` or `[2001:db8::1]:9101`.
    Ip(SocketAddr),
    /// A host name, resolved on use.
    Name(HostName),
}

/// Error for text that cannot be parsed as `host:port`.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error(
    "invalid address {text:?}: expected a host and port, such as 10.0.0.1:9101, \
     [2001:db8::1]:9101 or meta-1.lan:9101"
)]
pub struct HostPortError {
    text: String,
}

impl HostName {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the same host with another port.
    pub fn with_port(&self, port: u16) -> Self {
        Self {
            name: self.name.clone(),
            port,
        }
    }
}

/// Whether `text` is a valid host name. A name whose last label is numeric is rejected as a
/// malformed IP address.
pub fn is_host_name(text: &str) -> bool {
    let is_allowed_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let last_label = text
        .trim_end_matches('.')
        .rsplit('.')
        .next()
        .unwrap_or_default();
    text.len() <= HOST_NAME_BYTES_MAX
        && text.bytes().all(is_allowed_byte)
        && !text.starts_with(['.', '-'])
        && last_label.bytes().any(|byte| !byte.is_ascii_digit())
}

impl<A: Into<SocketAddr>> From<A> for HostPort {
    fn from(address: A) -> Self {
        Self::Ip(address.into())
    }
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        let make_error = || HostPortError {
            text: text.to_owned(),
        };
        let text = text.trim();
        if let Ok(address) = text.parse() {
            return Ok(Self::Ip(address));
        }
        let (name, port) = text
            .rsplit_once(':')
            .filter(|(name, _)| is_host_name(name))
            .ok_or_else(make_error)?;
        let is_port_numeric = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        let port = port
            .parse()
            .ok()
            .filter(|_| is_port_numeric)
            .ok_or_else(make_error)?;
        Ok(Self::Name(HostName {
            name: name.to_ascii_lowercase(),
            port,
        }))
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.name, self.port)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(out),
            Self::Name(name) => name.fmt(out),
        }
    }
}

/// Serialized as text in all formats.
impl Serialize for HostPort {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for HostPort {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_round_trip() {
        for text in [
            "10.0.0.1:9101",
            "[::1]:9101",
            "[2001:db8::1]:9101",
            "meta-1.lan:9101",
            "tenfour_meta_1:9101",
        ] {
            let address: HostPort = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
            assert_eq!(
                matches!(address, HostPort::Name(_)),
                text.contains("meta"),
                "{text}"
            );
            let encoded = postcard::to_stdvec(&address).unwrap();
            assert_eq!(postcard::from_bytes::<HostPort>(&encoded).unwrap(), address);
        }
        assert_eq!(
            " Meta-1.LAN:9101\t"
                .parse::<HostPort>()
                .unwrap()
                .to_string(),
            "meta-1.lan:9101"
        );
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for text in [
            "",
            "meta-1",
            "meta-1:",
            ":9101",
            "10.0.0.300:9101",
            "10.0.0.1",
            "::1:9101",
            "meta-1:99999",
            "meta-1:+80",
            "http://meta-1:9101",
            "meta 1:9101",
            "[meta-1]:9101",
        ] {
            assert!(text.parse::<HostPort>().is_err(), "{text:?}");
        }
    }
}
