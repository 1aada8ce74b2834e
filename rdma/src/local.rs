//! The configuration and memory pool that all connections of a `Domain` share at their local end.
//! This module also has the helpers with which the providers (`shm`, `tcp` and `verbs`) set up a
//! connection.

use crate::config::DomainConfig;
use crate::engine::QueuePair;
use crate::handshake::{Session, initiate_session};
use crate::memory::Pool;
use crate::setup::{SetupKind, SetupMessage};
use crate::wire::{ConnectionEncryption, EncryptionOffer};
use crate::{ConnectError, Provider};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncRead, AsyncWrite};

static NEXT_CONNECTION_ID: AtomicU64 = AtomicU64::new(1);

pub(crate) struct LocalEnd {
    pub(crate) config: DomainConfig,
    pub(crate) pool: Pool,
}

impl LocalEnd {
    /// Runs the connecting side of the cluster key handshake.
    pub(crate) async fn authenticate_as_initiator<S>(
        &self,
        stream: &mut S,
    ) -> Result<Session, ConnectError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        Ok(initiate_session(stream, &self.config.cluster_key, b"fabric").await?)
    }

    /// Builds the message that this end sends after the handshake, to request, accept or reject a
    /// connection.
    pub(crate) fn build_setup_message(
        &self,
        kind: SetupKind,
        provider: Provider,
        private_data: Vec<u8>,
    ) -> SetupMessage {
        let pool_bytes = self.pool.capacity_bytes() as u64;
        SetupMessage {
            kind,
            provider,
            private_data,
            encryption: EncryptionOffer::PlainText,
            pool_bytes,
        }
    }

    /// Builds the setup message that accepts a connection request. The message also tells the peer
    /// whether the connection is encrypted.
    pub(crate) fn build_accept_message(
        &self,
        provider: Provider,
        is_encrypted: bool,
        private_data: Vec<u8>,
    ) -> SetupMessage {
        let encryption = if is_encrypted {
            EncryptionOffer::Preferred
        } else {
            EncryptionOffer::PlainText
        };
        SetupMessage {
            encryption,
            ..self.build_setup_message(SetupKind::Accept, provider, private_data)
        }
    }

    /// Builds the message that rejects a peer because this end requires encryption and the peer
    /// does not support it.
    pub(crate) fn build_encryption_required_message(&self, provider: Provider) -> SetupMessage {
        SetupMessage {
            encryption: EncryptionOffer::Required,
            ..self.build_setup_message(SetupKind::Reject, provider, Vec::new())
        }
    }

    /// Returns this end's preference for encrypting individual payloads. This applies to `shm` and
    /// `verbs`, whose peers access memory directly. A `tcp` connection encrypts its whole stream
    /// instead.
    pub(crate) fn payload_encryption_offer(&self) -> EncryptionOffer {
        match self.config.allows_payload_encryption {
            true => EncryptionOffer::for_direct_memory_access(self.config.encryption),
            false => EncryptionOffer::PlainText,
        }
    }

    /// Creates a queue pair before the peer's setup message has arrived.
    pub(crate) fn new_unconnected_queue_pair(&self) -> QueuePair {
        let id = NEXT_CONNECTION_ID.fetch_add(1, Ordering::Relaxed);
        QueuePair::new(id, self.pool.clone(), self.config.tunables.clone())
    }

    /// Creates the queue pair of an established connection.
    pub(crate) fn new_connected_queue_pair(
        &self,
        peer_private_data: Vec<u8>,
        encryption_state: ConnectionEncryption,
    ) -> QueuePair {
        let queue_pair = self.new_unconnected_queue_pair();
        // Neither `set` can fail, because the queue pair is new.
        let _ = (
            queue_pair.peer_private_data.set(peer_private_data),
            queue_pair.encryption_state.set(encryption_state),
        );
        queue_pair
    }
}
