//! The hello message, in which each end of a connection identifies itself. The two ends exchange
//! hellos during the handshake, while they prove that they hold the cluster key.

use serde::{Deserialize, Serialize};
use tenfour_rdma::EncryptionOffer;
use tenfour_types::{ClusterId, Level};

/// Version of the wire protocol. It must match at both ends.
pub(crate) const PROTOCOL_VERSION: u16 = 1;

/// Identifies one end of a connection. Authenticated by the handshake.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    pub protocol_version: u16,
    pub cluster: ClusterId,
    pub role: Role,
    /// The highest cluster feature level that the sender supports. `to_bytes` appends it after the
    /// other fields, so that older releases ignore it.
    #[serde(skip)]
    pub max_feature_level: Level,
    /// Whether the sender supports or prefers encryption on this connection. `to_bytes` appends it
    /// after the feature level, so that older releases ignore it.
    #[serde(skip)]
    pub encryption_offer: EncryptionOffer,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// A gateway, storage node or CLI command.
    Client,
    /// A metadata replica. `incarnation` identifies the replica's local database. It changes if the
    /// database is lost and recreated.
    Replica { id: u64, incarnation: u128 },
}

/// Why a peer's hello is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    #[error("failed to decode the peer's handshake message")]
    Malformed,
    #[error("the peer uses protocol version {peer}, but this process uses version {local}")]
    ProtocolMismatch {
        /// The peer's version.
        peer: u16,
        /// This process's version.
        local: u16,
    },
    #[error("the peer belongs to cluster {peer}, but this process belongs to cluster {local}")]
    ClusterMismatch {
        /// The peer's cluster.
        peer: ClusterId,
        /// This process's cluster.
        local: ClusterId,
    },
}

impl Hello {
    pub fn new(cluster: ClusterId, role: Role) -> Self {
        let max_feature_level = Level::process_max();
        let encryption_offer = EncryptionOffer::PlainText;
        Self {
            protocol_version: PROTOCOL_VERSION,
            cluster,
            role,
            max_feature_level,
            encryption_offer,
        }
    }

    pub fn with_encryption_offer(&self, encryption_offer: EncryptionOffer) -> Self {
        Self {
            encryption_offer,
            ..self.clone()
        }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = postcard::to_stdvec(&(self, self.max_feature_level)).unwrap_or_default();
        // Omit a `PlainText` offer, so that the encoding matches that of releases without
        // encryption support.
        if self.encryption_offer != EncryptionOffer::PlainText {
            bytes.push(self.encryption_offer.code());
        }
        bytes
    }

    /// Decodes the peer's hello, and checks that its cluster and protocol match ours.
    pub fn decode_and_check_peer(&self, encoded_hello: &[u8]) -> Result<Self, HelloError> {
        let (mut peer_hello, rest): (Self, _) =
            postcard::take_from_bytes(encoded_hello).map_err(|_| HelloError::Malformed)?;
        let (max_feature_level, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let encryption_offer = rest
            .first()
            .copied()
            .map_or(EncryptionOffer::PlainText, EncryptionOffer::from_code);
        (peer_hello.max_feature_level, peer_hello.encryption_offer) =
            (max_feature_level, encryption_offer);
        if peer_hello.protocol_version != self.protocol_version {
            return Err(HelloError::ProtocolMismatch {
                peer: peer_hello.protocol_version,
                local: self.protocol_version,
            });
        }
        if peer_hello.cluster != self.cluster {
            return Err(HelloError::ClusterMismatch {
                peer: peer_hello.cluster,
                local: self.cluster,
            });
        }
        Ok(peer_hello)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes a hello as releases without encryption support do (such as commit d270f17).
    fn decode_as_old_release(encoded_hello: &[u8]) -> Option<(Hello, Level)> {
        let (peer_hello, rest) = postcard::take_from_bytes(encoded_hello).ok()?;
        Some((peer_hello, postcard::from_bytes(rest).unwrap_or_default()))
    }

    #[test]
    fn peer_without_encryption_support_decodes_hello() {
        let local_hello = Hello::new(ClusterId([7; 16]), Role::Client);
        for offer in [
            EncryptionOffer::PlainText,
            EncryptionOffer::Supported,
            EncryptionOffer::Preferred,
        ] {
            let sent_hello = local_hello.with_encryption_offer(offer);
            assert_eq!(
                local_hello.decode_and_check_peer(&sent_hello.to_bytes()),
                Ok(sent_hello.clone())
            );
            let (old_release_hello, max_feature_level) =
                decode_as_old_release(&sent_hello.to_bytes())
                    .expect("the hello message should encode and decode");
            assert_eq!(
                (
                    old_release_hello.cluster,
                    old_release_hello.role,
                    max_feature_level
                ),
                (
                    local_hello.cluster,
                    local_hello.role,
                    local_hello.max_feature_level
                )
            );
        }
        let encoded_old_hello = postcard::to_stdvec(&(&local_hello, Level(2)))
            .expect("the hello message should encode and decode");
        let received_hello = local_hello
            .decode_and_check_peer(&encoded_old_hello)
            .expect("the hello message should encode and decode");
        assert_eq!(
            (
                received_hello.max_feature_level,
                received_hello.encryption_offer
            ),
            (Level(2), EncryptionOffer::PlainText)
        );
    }
}
