//! This end of all connections of a domain: what it was opened with, its memory, and what every provider makes of them.

use crate::config::DomainConfig;
use crate::engine::QueuePair;
use crate::handshake::{Session, initiate_session};
use crate::memory::Pool;
use crate::setup::{Kind, Setup};
use crate::wire::{EncryptionOffer, Protection};
use crate::{ConnectError, Provider};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncRead, AsyncWrite};

static NEXT_CONNECTION: AtomicU64 = AtomicU64::new(1);

/// See the module.
pub(crate) struct LocalEnd {
    pub(crate) config: DomainConfig,
    pub(crate) pool: Pool,
}

impl LocalEnd {
    /// Proves the cluster key as the side that connected.
    pub(crate) async fn authenticate<S>(&self, stream: &mut S) -> Result<Session, ConnectError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        Ok(initiate_session(stream, &self.config.cluster_key, b"fabric").await?)
    }

    /// This end's message of the set-up.
    pub(crate) fn setup(&self, kind: Kind, provider: Provider, private_data: Vec<u8>) -> Setup {
        let pool_bytes = self.pool.capacity_bytes() as u64;
        Setup { kind, provider, private_data, encryption: EncryptionOffer::PlainText, pool_bytes }
    }

    /// The answer that accepts a request, and says whether what follows is encrypted.
    pub(crate) fn accept(&self, provider: Provider, encrypts: bool, private_data: Vec<u8>) -> Setup {
        let encryption = if encrypts { EncryptionOffer::Preferred } else { EncryptionOffer::PlainText };
        Setup { encryption, ..self.setup(Kind::Accept, provider, private_data) }
    }

    /// The answer to who speaks plain text only, where that is refused.
    pub(crate) fn reject_plain_text(&self, provider: Provider) -> Setup {
        Setup { encryption: EncryptionOffer::Required, ..self.setup(Kind::Reject, provider, Vec::new()) }
    }

    /// What it offers where the peer reaches into memory.
    pub(crate) fn offer(&self) -> EncryptionOffer {
        match self.config.encrypts_payloads {
            true => EncryptionOffer::for_payloads(self.config.encryption),
            false => EncryptionOffer::PlainText,
        }
    }

    /// The engine of a new connection, before the peer's set-up has come.
    pub(crate) fn unconnected_queue_pair(&self) -> QueuePair {
        let id = NEXT_CONNECTION.fetch_add(1, Ordering::Relaxed);
        QueuePair::new(id, self.pool.clone(), self.config.tunables.clone())
    }

    /// The engine of a new connection.
    pub(crate) fn queue_pair(&self, peer_private_data: Vec<u8>, protection: Protection) -> QueuePair {
        let pair = self.unconnected_queue_pair();
        // A blank one has neither yet.
        let _ = (pair.peer_private_data.set(peer_private_data), pair.protection.set(protection));
        pair
    }
}
