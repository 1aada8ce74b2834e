//! Negotiated transfers (the `hipobj-rc-v2` protocol). Each moves the body of one HTTP request over
//! RDMA. The client first prepares the transfer, and chooses a 32-bit *cookie* to identify it. The
//! client then either runs the transfer once or cancels it.
//!
//! For a PUT, the gateway exposes a buffer to the client's queue pair when the transfer is
//! prepared. The client sends the data in an RDMA WRITE, with the cookie as immediate data. When
//! that WRITE arrives, the gateway revokes the client's access.
//!
//! The buffer need not be zeroed first. It is exactly as long as the object, so the WRITE
//! overwrites all of its previous contents.
//!
//! Invariant: a transfer runs only once, and only for the user who prepared it.

use super::super::memory::user_share_bytes;
use super::incoming::{ExpectedChecksums, RdmaBodySource};
use super::negotiated::{NegotiatedTransfer, PendingTransfer, SessionPermits};
use super::{
    TokenService, TransferError, WriteToClientError, outgoing, queue_pair_token, to_peer_address,
};
use std::time::{Duration, Instant};
use tenfour_ops::transfer::BodyStream;
use tenfour_rdma::{PeerAccess, RemoteAddress};
use tenfour_types::Scaled;
use tenfour_types::rdma_token::control::{
    ConnectResponse, PrepareRequest, ReadyRequest, TransferDirection,
};
use tenfour_types::rdma_token::{Psn, QueuePairToken, SessionId};
use tokio::time::{sleep, timeout};

/// How long a queue pair stays open after its transfer. If the acknowledgement of the client's
/// WRITE was lost, the queue pair can then send it again.
const LINGER_TIME: Duration = Duration::from_secs(2);

impl TokenService {
    /// Prepares a transfer for a user who has already been authorized.
    pub async fn prepare_transfer(
        &self,
        owner: &str,
        prepare_request: PrepareRequest,
    ) -> Result<ConnectResponse, TransferError> {
        let device = self.get_or_open_device().await?;
        let max_bytes = user_share_bytes(device.ports.pool()) as u64;
        if prepare_request.op == TransferDirection::Put && prepare_request.bytes > max_bytes {
            return Err(TransferError::TooLarge { max_bytes });
        }
        let user_connection = device.register_connection(owner)?;
        let session_permit = self.sessions.acquire_permit()?;
        let allocator = device.new_allocator(&user_connection);
        let peer_access = if prepare_request.op == TransferDirection::Put {
            PeerAccess::WriteOnly
        } else {
            PeerAccess::None
        };
        let peer = &prepare_request.queue_pair;
        let queue_pair = device
            .ports
            .create_queue_pair(peer_access, &peer.gid, peer.lid)
            .await?;
        let local_address = queue_pair.local_address();
        let mut staging_buffer = None;
        let mut token = queue_pair_token(&local_address);
        if prepare_request.op == TransferDirection::Put {
            let buffer_len = usize::try_from(prepare_request.bytes).unwrap_or(usize::MAX);
            let lease_result = allocator.lease(buffer_len).await;
            let (buffer, permit) = lease_result.map_err(|_| {
                TransferError::ResourcesExhausted("no registered memory is available")
            })?;
            queue_pair.post_receive().map_err(transfer_failed_error)?;
            let exposed_buffer = queue_pair.expose_for_write(buffer)?;
            let RemoteAddress { address, key } = exposed_buffer.remote_address();
            token = QueuePairToken {
                key,
                address,
                bytes: prepare_request.bytes,
                ..token
            };
            staging_buffer = Some((exposed_buffer, permit));
        }
        let negotiated_transfer = NegotiatedTransfer {
            prepare_request,
            staging_buffer,
            queue_pair,
            allocator,
            client_buffer: RemoteAddress { address: 0, key: 0 },
            write_timeout: self.config.write_timeout.scaled(),
            session_permits: SessionPermits {
                _per_user_permit: user_connection,
                _gateway_permit: session_permit,
            },
        };
        let expires_at = Instant::now() + self.config.ready_timeout.scaled();
        let session_id = self.sessions.add_prepared_transfer(PendingTransfer {
            owner: owner.to_owned(),
            transfer: negotiated_transfer,
            expires_at,
        });
        Ok(ConnectResponse {
            session: session_id,
            queue_pair: token,
            psn: Psn::new(local_address.psn),
        })
    }

    /// Connects the local queue pair, after the client has reported that its own queue pair is
    /// ready. Removes the transfer from the session table, even on failure.
    pub async fn take_and_connect_transfer(
        &self,
        owner: &str,
        ready_request: &ReadyRequest,
    ) -> Result<NegotiatedTransfer, TransferError> {
        let prepared_transfer = self
            .sessions
            .take_prepared_transfer(owner, ready_request.session)
            .ok_or(TransferError::NoSuchTransfer)?;
        let mut negotiated_transfer = prepared_transfer.transfer;
        if negotiated_transfer.prepare_request.cookie != ready_request.cookie {
            return Err(TransferError::WrongCookie);
        }
        let prepare_request = &negotiated_transfer.prepare_request;
        let queue_pair_number = ready_request
            .queue_pair_number
            .unwrap_or(prepare_request.queue_pair.number);
        negotiated_transfer
            .queue_pair
            .connect(to_peer_address(
                &prepare_request.queue_pair,
                queue_pair_number,
                prepare_request.psn,
            )?)
            .await?;
        negotiated_transfer.client_buffer = RemoteAddress {
            address: ready_request.address,
            key: ready_request.key,
        };
        Ok(negotiated_transfer)
    }

    /// Cancels a transfer, if it exists and belongs to this user.
    pub fn cancel_transfer(&self, owner: &str, session_id: SessionId) {
        drop(self.sessions.take_prepared_transfer(owner, session_id));
    }
}

impl NegotiatedTransfer {
    pub fn prepare_request(&self) -> &PrepareRequest {
        &self.prepare_request
    }

    /// Waits for the client's WRITE, then revokes the client's access to the buffer, so that the
    /// data can no longer change.
    pub async fn receive_body(
        &mut self,
        expected_checksums: ExpectedChecksums,
    ) -> Result<RdmaBodySource, TransferError> {
        let arrival_result = timeout(self.write_timeout, self.queue_pair.next_immediate()).await;
        let arrival_result = arrival_result.map_err(|_| {
            TransferError::Failed("timed out waiting for the client's RDMA WRITE".to_owned())
        })?;
        let arrival = arrival_result.map_err(transfer_failed_error)?;
        if arrival.value != self.prepare_request.cookie
            || u64::from(arrival.bytes) != self.prepare_request.bytes
        {
            let message = format!(
                "the client's RDMA WRITE had {} bytes and immediate data {:08x}; expected {} \
                 bytes, with the transfer's cookie as immediate data",
                arrival.bytes, arrival.value, self.prepare_request.bytes
            );
            return Err(TransferError::Failed(message));
        }
        let (exposed_buffer, permit) = self
            .staging_buffer
            .take()
            .ok_or(TransferError::NoSuchTransfer)?;
        let buffer = exposed_buffer.revoke();
        let buffer = buffer.ok_or_else(|| {
            TransferError::Failed(
                "the RDMA device failed to deregister the transfer's buffer".to_owned(),
            )
        })?;
        Ok(RdmaBodySource::from_staging_buffer(
            buffer,
            permit,
            self.prepare_request.bytes,
            expected_checksums,
        ))
    }

    /// Writes `body`, which is `body_len` bytes long, into the client's memory. The last WRITE
    /// carries the transfer's cookie as immediate data.
    pub async fn write_to_client(
        &self,
        body: &mut dyn BodyStream,
        body_len: u64,
    ) -> Result<(), WriteToClientError> {
        let cookie = Some(self.prepare_request.cookie);
        outgoing::write_to_client(
            body,
            body_len,
            (&self.queue_pair, self.client_buffer),
            &self.allocator,
            cookie,
        )
        .await
    }

    /// Ends a successful transfer. The queue pair is closed after `LINGER_TIME`.
    pub fn finish(self) {
        let Self {
            queue_pair,
            session_permits,
            ..
        } = self;
        tokio::spawn(async move {
            sleep(LINGER_TIME.scaled()).await;
            drop((queue_pair, session_permits));
        });
    }
}

fn transfer_failed_error(error: tenfour_rdma::OperationError) -> TransferError {
    TransferError::Failed(error.to_string())
}
