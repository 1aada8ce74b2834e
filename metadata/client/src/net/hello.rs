//! What both ends of a connection say while they prove the cluster key to each other.

use serde::{Deserialize, Serialize};
use tenfour_rdma::EncryptionOffer;
use tenfour_types::{ClusterId, Level};

/// The version of frames and messages; both ends must speak the same.
pub(crate) const PROTOCOL: u16 = 1;

/// Who is at this end. Authenticated by the handshake.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    pub protocol: u16,
    pub cluster: ClusterId,
    pub role: Role,
    /// The newest level that it speaks. Sent behind the rest, where those who know nothing of levels do not look.
    #[serde(skip)]
    pub max_level: Level,
    /// Whether it can and wants to encrypt what follows on this connection. Sent behind the level, in the same way.
    #[serde(skip)]
    pub encryption: EncryptionOffer,
}

/// A client or a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// A gateway, a node, an operator.
    Client,
    /// A replica, and which life of its store: a store that was lost and recreated has another incarnation.
    Replica { id: u64, incarnation: u128 },
}

/// Why a peer's hello is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// It cannot be decoded.
    #[error("failed to decode the peer's hello")]
    Malformed,
    /// The protocol versions differ.
    #[error("the peer uses protocol version {theirs}, but this process uses version {ours}")]
    Protocol {
        /// The peer's version.
        theirs: u16,
        /// This process's version.
        ours: u16,
    },
    /// The cluster IDs differ.
    #[error("the peer belongs to cluster {theirs}, but this process belongs to {ours}")]
    Cluster {
        /// The peer's cluster.
        theirs: ClusterId,
        /// This process's cluster.
        ours: ClusterId,
    },
}

impl Hello {
    pub fn new(cluster: ClusterId, role: Role) -> Self {
        let (max_level, encryption) = (Level::process_max(), EncryptionOffer::PlainText);
        Self { protocol: PROTOCOL, cluster, role, max_level, encryption }
    }

    /// The same on a connection where this is offered.
    pub fn with_encryption(&self, encryption: EncryptionOffer) -> Self {
        Self { encryption, ..self.clone() }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = postcard::to_stdvec(&(self, self.max_level)).unwrap_or_default();
        // As those say it who know nothing else.
        if self.encryption != EncryptionOffer::PlainText {
            bytes.push(self.encryption.code());
        }
        bytes
    }

    /// The peer's hello, when it is of our cluster and speaks our protocol; else why not.
    pub fn check(&self, theirs: &[u8]) -> Result<Self, HelloError> {
        let (mut theirs, rest): (Self, _) =
            postcard::take_from_bytes(theirs).map_err(|_| HelloError::Malformed)?;
        let (max_level, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let encryption = rest.first().copied().map_or(EncryptionOffer::PlainText, EncryptionOffer::from_code);
        (theirs.max_level, theirs.encryption) = (max_level, encryption);
        if theirs.protocol != self.protocol {
            return Err(HelloError::Protocol { theirs: theirs.protocol, ours: self.protocol });
        }
        if theirs.cluster != self.cluster {
            return Err(HelloError::Cluster { theirs: theirs.cluster, ours: self.cluster });
        }
        Ok(theirs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As release d270f17 reads it.
    fn as_released(hello: &[u8]) -> Option<(Hello, Level)> {
        let (theirs, rest) = postcard::take_from_bytes(hello).ok()?;
        Some((theirs, postcard::from_bytes(rest).unwrap_or_default()))
    }

    #[test]
    fn peer_without_encryption_support_decodes_hello() {
        let ours = Hello::new(ClusterId([7; 16]), Role::Client);
        for offer in [EncryptionOffer::PlainText, EncryptionOffer::Supported, EncryptionOffer::Preferred] {
            let sent = ours.with_encryption(offer);
            assert_eq!(ours.check(&sent.to_bytes()), Ok(sent.clone()));
            let (released, level) = as_released(&sent.to_bytes()).expect("a hello");
            assert_eq!((released.cluster, released.role, level), (ours.cluster, ours.role, ours.max_level));
        }
        let released = postcard::to_stdvec(&(&ours, Level(2))).expect("a hello");
        let received = ours.check(&released).expect("a hello");
        assert_eq!((received.max_level, received.encryption), (Level(2), EncryptionOffer::PlainText));
    }
}
