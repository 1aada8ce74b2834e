//! What is encrypted on its way, and how two ends agree on that.
//!
//! Each end says under its proof of the cluster key what it can and wants ([`Offer`]), and both come to the same decision: who is
//! between them can make two ends that want to encrypt neither speak plain text nor read what they say, unless he has the cluster key.
//! The keys then come from [`tls`], or from [`legacy`] if the peer does not speak TLS. They encrypt a
//! TCP [`stream`], or the [`payload`] of one-sided writes.

pub(crate) mod keys;
pub(crate) mod legacy;
pub(crate) mod payload;
pub(crate) mod stream;
pub(crate) mod tls;

use payload::Payloads;
use std::io;
use std::net::IpAddr;
use tenfour_types::WireEncryption;
use thiserror::Error;
use tokio::net::TcpStream;

/// How what goes over a connection is protected from others on its way.
#[derive(Default)]
pub(crate) struct Protection {
    /// That of an encrypted one.
    pub(crate) binding: Option<[u8; 32]>,
    /// This end wanted to encrypt.
    pub(crate) is_wanted: bool,
    /// Where the peer reaches into memory, and not a stream is encrypted.
    pub(crate) payloads: Option<Payloads>,
}

/// What one end of a connection can and wants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Offer {
    /// Plain text only: it was told to, or knows nothing else.
    #[default]
    PlainText,
    /// It encrypts if the other end wants that.
    Possible,
    /// It wants to encrypt.
    Wanted,
    /// It speaks with nobody in plain text.
    Demanded,
}

/// One end demands what the other does not offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{}", Self::TEXT)]
pub struct PlainTextRefused;

impl PlainTextRefused {
    pub(crate) const TEXT: &str = "one end always encrypts, and the other speaks plain text only: that one is of an older version, or has \
                                   encryption set to never";
}

impl Offer {
    /// That of this end. A stream between two processes of one host is not wanted to be encrypted, unless always.
    pub fn over(stream: &TcpStream, encryption: WireEncryption) -> io::Result<Self> {
        Ok(match encryption {
            WireEncryption::Never => Self::PlainText,
            WireEncryption::Always => Self::Demanded,
            WireEncryption::Auto if stays_here(stream.local_addr()?.ip(), stream.peer_addr()?.ip()) => {
                Self::Possible
            }
            WireEncryption::Auto => Self::Wanted,
        })
    }

    /// That of this end where the peer reaches into memory: it costs what such connections are for.
    pub(crate) fn of_payloads(encryption: WireEncryption) -> Self {
        match encryption {
            WireEncryption::Never => Self::PlainText,
            WireEncryption::Auto => Self::Possible,
            WireEncryption::Always => Self::Demanded,
        }
    }

    /// Whether both ends encrypt: the same at both.
    pub fn agrees(self, theirs: Self) -> Result<bool, PlainTextRefused> {
        match (self.min(theirs), self.max(theirs)) {
            (Self::PlainText, Self::Demanded) => Err(PlainTextRefused),
            (least, most) => Ok(least > Self::PlainText && most > Self::Possible),
        }
    }

    /// On the wire. Older versions write a zero, and look at nothing.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The one with this code; no other is known.
    pub fn from_code(code: u8) -> Self {
        match code {
            0 => Self::PlainText,
            1 => Self::Possible,
            2 => Self::Wanted,
            _ => Self::Demanded,
        }
    }
}

/// Over the loopback device, or from one of a host's addresses to the same.
fn stays_here(here: IpAddr, there: IpAddr) -> bool {
    let (here, there) = (here.to_canonical(), there.to_canonical());
    here == there || there.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;
    use WireEncryption::{Always, Auto, Never};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn both_ends_come_to_one_decision() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let offers = [Never, Auto, Always].map(|each| Offer::over(&stream, each).unwrap());
        assert_eq!(offers, [Offer::PlainText, Offer::Possible, Offer::Demanded]);
        let (plain, possible, wanted, demanded) = (offers[0], offers[1], Offer::Wanted, offers[2]);
        for (one, other, encrypts) in [
            (plain, plain, Ok(false)),
            (plain, possible, Ok(false)),
            (plain, wanted, Ok(false)),
            (plain, demanded, Err(PlainTextRefused)),
            (possible, possible, Ok(false)),
            (possible, wanted, Ok(true)),
            (possible, demanded, Ok(true)),
            (wanted, wanted, Ok(true)),
            (demanded, demanded, Ok(true)),
        ] {
            assert_eq!(one.agrees(other), encrypts, "{one:?}, {other:?}");
            assert_eq!(other.agrees(one), encrypts, "{other:?}, {one:?}");
        }
        for offer in [plain, possible, wanted, demanded] {
            assert_eq!(Offer::from_code(offer.code()), offer);
        }
    }

    /// An address of another host, as a stream between namespaces has it, cannot be had here: what decides is compared alone.
    #[test]
    fn hosts_differ_where_addresses_do() {
        let stays = |here: &str, there: &str| stays_here(here.parse().unwrap(), there.parse().unwrap());
        assert!(
            stays("127.0.0.1", "127.0.0.2") && stays("::1", "::1") && stays("::ffff:127.0.0.1", "127.0.0.1")
        );
        assert!(stays("10.0.0.4", "10.0.0.4") && stays("::ffff:10.0.0.4", "10.0.0.4"));
        assert!(!stays("10.0.0.4", "10.0.0.5") && !stays("fd00::4", "fd00::5"));
    }
}
