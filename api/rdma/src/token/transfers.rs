//! Individually negotiated transfers (`hipobj-rc-v2`): each is prepared, then run once or
//! cancelled.
//!
//! A PUT's buffer is exposed to the client's queue pair when the transfer is prepared, and revoked
//! when the immediate data of the client's WRITE signals completion. The buffer is exactly as long
//! as the object, so a WRITE of that length has overwritten every byte of it.
//!
//! Invariant: a transfer runs only once, and only for the user who prepared it.

use super::super::memory::user_share_bytes;
use super::incoming::{ExpectedChecksums, TokenSource};
use super::negotiated::{NegotiatedTransfer, PendingTransfer, SessionPermits};
use super::{DeliverError, TokenService, TransferError, outgoing, peer_address, queue_pair_token};
use std::time::{Duration, Instant};
use tenfour_ops::transfer::BodyStream;
use tenfour_rdma::{Admits, RemoteAddress};
use tenfour_types::Scaled;
use tenfour_types::rdma_token::control::{Connected, Op, Prepare, Ready};
use tenfour_types::rdma_token::{Psn, QueuePairToken, SessionId};
use tokio::time::{sleep, timeout};

/// A queue pair is kept this long after its transfer, so that it can acknowledge the client's WRITE
/// again if the first acknowledgement was lost.
const LINGER: Duration = Duration::from_secs(2);

impl TokenService {
    /// Prepares a transfer for a user who has already been authorized.
    pub async fn prepare(&self, owner: &str, prepare: Prepare) -> Result<Connected, TransferError> {
        let device = self.open_device().await?;
        let max_bytes = user_share_bytes(device.domain.pool()) as u64;
        if prepare.op == Op::Put && prepare.bytes > max_bytes {
            return Err(TransferError::TooLarge { max_bytes });
        }
        let (user_connection, session_permit) = (
            device.register_connection(owner)?,
            self.sessions.acquire_permit()?,
        );
        let allocator = device.allocator(&user_connection);
        let remote_access = if prepare.op == Op::Put {
            Admits::WriteOnly
        } else {
            Admits::None
        };
        let queue_pair = device
            .domain
            .queue_pair(remote_access, Some(&prepare.queue_pair.gid))?;
        let (local, mut staging) = (queue_pair.local(), None);
        let mut token = queue_pair_token(&local);
        if prepare.op == Op::Put {
            let bytes = usize::try_from(prepare.bytes).unwrap_or(usize::MAX);
            let leased = allocator.lease(bytes).await;
            let (buffer, permit) = leased
                .map_err(|_| TransferError::Exhausted("no registered memory is available"))?;
            queue_pair.post_receive().map_err(transfer_failed)?;
            let exposed = queue_pair.expose_to_write(buffer)?;
            let RemoteAddress { address, key } = exposed.place();
            token = QueuePairToken {
                key,
                address,
                bytes: prepare.bytes,
                ..token
            };
            staging = Some((exposed, permit));
        }
        let negotiated = NegotiatedTransfer {
            prepare,
            staging,
            queue_pair,
            allocator,
            client_buffer: RemoteAddress { address: 0, key: 0 },
            write_timeout: self.config.write_timeout.scaled(),
            permits: SessionPermits {
                _user_connection: user_connection,
                _permit: session_permit,
            },
        };
        let expires_at = Instant::now() + self.config.ready_timeout.scaled();
        let session = self.sessions.add_transfer(PendingTransfer {
            owner: owner.to_owned(),
            negotiated,
            expires_at,
        });
        Ok(Connected {
            session,
            queue_pair: token,
            psn: Psn::new(local.psn),
        })
    }

    /// Connects the local queue pair once the client's queue pair is ready. Removes the transfer
    /// from the table, whatever the result.
    pub async fn ready(
        &self,
        owner: &str,
        ready: &Ready,
    ) -> Result<NegotiatedTransfer, TransferError> {
        let transfer = self
            .sessions
            .take_transfer(owner, ready.session)
            .ok_or(TransferError::NoSuchTransfer)?;
        let mut negotiated = transfer.negotiated;
        if negotiated.prepare.cookie != ready.cookie {
            return Err(TransferError::WrongCookie);
        }
        let prepare = &negotiated.prepare;
        let number = ready.queue_pair.unwrap_or(prepare.queue_pair.number);
        negotiated
            .queue_pair
            .connect(peer_address(&prepare.queue_pair, number, prepare.psn)?)
            .await?;
        negotiated.client_buffer = RemoteAddress {
            address: ready.address,
            key: ready.key,
        };
        Ok(negotiated)
    }

    /// Cancels a transfer, if it exists and belongs to this user.
    pub fn cancel(&self, owner: &str, session: SessionId) {
        drop(self.sessions.take_transfer(owner, session));
    }
}

impl NegotiatedTransfer {
    /// Returns the negotiated parameters.
    pub fn prepare(&self) -> &Prepare {
        &self.prepare
    }

    /// Waits for the client's WRITE, then revokes its access, so that the data can no longer
    /// change.
    pub async fn receive(
        &mut self,
        expected: ExpectedChecksums,
    ) -> Result<TokenSource, TransferError> {
        let arrival_result = timeout(self.write_timeout, self.queue_pair.arrival()).await;
        let arrival_result = arrival_result.map_err(|_| {
            TransferError::Failed("timed out waiting for the client's write".to_owned())
        })?;
        let arrival = arrival_result.map_err(transfer_failed)?;
        if arrival.value != self.prepare.cookie || u64::from(arrival.bytes) != self.prepare.bytes {
            let text = format!(
                "received {} bytes with the immediate data {:08x}, but expected {} bytes with the \
                 cookie",
                arrival.bytes, arrival.value, self.prepare.bytes
            );
            return Err(TransferError::Failed(text));
        }
        let (exposed, permit) = self.staging.take().ok_or(TransferError::NoSuchTransfer)?;
        let buffer = exposed.end();
        let buffer = buffer.ok_or_else(|| {
            TransferError::Failed("the device did not release the memory".to_owned())
        })?;
        Ok(TokenSource::staged(
            buffer,
            permit,
            self.prepare.bytes,
            expected,
        ))
    }

    /// Writes `bytes` of an object into the client's memory. The last WRITE carries the cookie.
    pub async fn deliver(&self, body: &mut dyn BodyStream, bytes: u64) -> Result<(), DeliverError> {
        let cookie = Some(self.prepare.cookie);
        outgoing::deliver(
            body,
            bytes,
            (&self.queue_pair, self.client_buffer),
            &self.allocator,
            cookie,
        )
        .await
    }

    /// Ends a successful transfer.
    pub fn finish(self) {
        let Self {
            queue_pair,
            permits,
            ..
        } = self;
        tokio::spawn(async move {
            sleep(LINGER.scaled()).await;
            drop((queue_pair, permits));
        });
    }
}

fn transfer_failed(error: tenfour_rdma::OperationError) -> TransferError {
    TransferError::Failed(error.to_string())
}
