//! Encryption in transit, and its negotiation.
//!
//! Each end sends an [`EncryptionOffer`], authenticated with the cluster key. From the two offers,
//! both ends reach the same decision on whether to encrypt. Without the cluster key, a man in the
//! middle can neither downgrade the connection to plaintext nor read encrypted traffic.
//!
//! The encryption keys come from the [`tls`] module, or from [`legacy`] if the peer runs an old
//! release without TLS. A TCP connection is encrypted as one byte stream ([`stream`]).
//! Shared-memory and RDMA connections encrypt each message and each WRITE separately ([`payload`]).

pub(crate) mod keys;
pub(crate) mod legacy;
pub(crate) mod payload;
pub(crate) mod stream;
pub(crate) mod tls;

use payload::PayloadCipher;
use std::io;
use std::net::IpAddr;
use tenfour_types::WireEncryption;
use thiserror::Error;
use tokio::net::TcpStream;

/// The encryption state of a connection.
#[derive(Default)]
pub(crate) struct ConnectionEncryption {
    /// A value derived from this connection's keys. Clients include it in their login messages, so
    /// that a login cannot be replayed on another connection. `None` if the connection is not
    /// encrypted.
    pub(crate) channel_binding: Option<[u8; 32]>,
    /// Whether this end prefers or requires encryption, as opposed to merely supporting it.
    pub(crate) prefers_encryption: bool,
    /// Set for encrypted shared-memory (`shm`) and RDMA (`verbs`) connections, which encrypt each
    /// payload rather than a stream.
    pub(crate) payload_cipher: Option<PayloadCipher>,
}

/// One end's support and preference for encryption.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum EncryptionOffer {
    /// Plain text only: encryption is disabled or not supported.
    #[default]
    PlainText,
    /// Encrypts if the peer prefers or requires it.
    Supported,
    /// Encrypts if the peer supports it.
    Preferred,
    /// Rejects plain-text connections.
    Required,
}

/// One end requires encryption, but the other does not support it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{}", Self::MESSAGE)]
pub struct PlainTextRejected;

impl PlainTextRejected {
    pub(crate) const MESSAGE: &str = "one side requires encryption, but the other supports only plain text: that side runs an older \
         version or has encryption set to never";
}

impl EncryptionOffer {
    /// Returns this end's offer for a TCP stream, given its `encryption` setting. With `Auto`, the
    /// offer is `Preferred` if the peer is on another host, and `Supported` otherwise.
    pub fn for_stream(stream: &TcpStream, encryption: WireEncryption) -> io::Result<Self> {
        Ok(match encryption {
            WireEncryption::Never => Self::PlainText,
            WireEncryption::Always => Self::Required,
            WireEncryption::Auto
                if is_same_host(stream.local_addr()?.ip(), stream.peer_addr()?.ip()) =>
            {
                Self::Supported
            }
            WireEncryption::Auto => Self::Preferred,
        })
    }

    /// Returns this end's offer for a shared-memory or RDMA connection. With `Auto`, the offer is
    /// only `Supported`, because encrypting would remove the speed advantage of these transports.
    pub(crate) fn for_direct_memory_access(encryption: WireEncryption) -> Self {
        match encryption {
            WireEncryption::Never => Self::PlainText,
            WireEncryption::Auto => Self::Supported,
            WireEncryption::Always => Self::Required,
        }
    }

    /// Returns whether the connection must be encrypted, given this end's offer and the peer's.
    /// Both ends get the same result, because the order of the two offers does not matter.
    pub fn negotiate(self, peer_offer: Self) -> Result<bool, PlainTextRejected> {
        match (self.min(peer_offer), self.max(peer_offer)) {
            (Self::PlainText, Self::Required) => Err(PlainTextRejected),
            (weaker, stronger) => Ok(weaker > Self::PlainText && stronger > Self::Supported),
        }
    }

    /// Returns the offer's code on the wire. Releases that predate encryption always send zero
    /// (`PlainText`), and ignore the peer's offer.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// Decodes an offer. Unknown codes are treated as `Required`.
    pub fn from_code(code: u8) -> Self {
        match code {
            0 => Self::PlainText,
            1 => Self::Supported,
            2 => Self::Preferred,
            _ => Self::Required,
        }
    }
}

/// Returns whether the peer has a loopback address or the same address as this end.
fn is_same_host(local_ip: IpAddr, peer_ip: IpAddr) -> bool {
    let local_ip = local_ip.to_canonical();
    let peer_ip = peer_ip.to_canonical();
    local_ip == peer_ip || peer_ip.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;
    use WireEncryption::{Always, Auto, Never};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn both_ends_negotiate_the_same_result() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let offers = [Never, Auto, Always]
            .map(|setting| EncryptionOffer::for_stream(&stream, setting).unwrap());
        assert_eq!(
            offers,
            [
                EncryptionOffer::PlainText,
                EncryptionOffer::Supported,
                EncryptionOffer::Required
            ]
        );
        let plain = offers[0];
        let supported = offers[1];
        let preferred = EncryptionOffer::Preferred;
        let required = offers[2];
        for (left, right, expected) in [
            (plain, plain, Ok(false)),
            (plain, supported, Ok(false)),
            (plain, preferred, Ok(false)),
            (plain, required, Err(PlainTextRejected)),
            (supported, supported, Ok(false)),
            (supported, preferred, Ok(true)),
            (supported, required, Ok(true)),
            (preferred, preferred, Ok(true)),
            (required, required, Ok(true)),
        ] {
            assert_eq!(left.negotiate(right), expected, "{left:?}, {right:?}");
            assert_eq!(right.negotiate(left), expected, "{right:?}, {left:?}");
        }
        for offer in [plain, supported, preferred, required] {
            assert_eq!(EncryptionOffer::from_code(offer.code()), offer);
        }
    }

    /// Tests the address comparison directly, because simulating a connection from another host
    /// would need network namespaces.
    #[test]
    fn same_host_is_detected_by_address() {
        let are_on_same_host = |local_ip: &str, peer_ip: &str| {
            is_same_host(local_ip.parse().unwrap(), peer_ip.parse().unwrap())
        };
        assert!(
            are_on_same_host("127.0.0.1", "127.0.0.2")
                && are_on_same_host("::1", "::1")
                && are_on_same_host("::ffff:127.0.0.1", "127.0.0.1")
        );
        assert!(
            are_on_same_host("10.0.0.4", "10.0.0.4")
                && are_on_same_host("::ffff:10.0.0.4", "10.0.0.4")
        );
        assert!(
            !are_on_same_host("10.0.0.4", "10.0.0.5") && !are_on_same_host("fd00::4", "fd00::5")
        );
    }
}
