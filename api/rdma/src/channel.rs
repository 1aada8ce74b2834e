//! Sends a session's messages. Each message is authenticated and has a sequence number, and
//! messages are posted in sequence order.
//!
//! Invariant: a sequence number is consumed exactly when its message is posted. A send first waits
//! for space in the send queue. It then posts the message and consumes the number, with no await in
//! between. A cancelled send has therefore done either both or neither.

use bytes::{BufMut as _, Bytes, BytesMut};
use tenfour_rdma::{Completion, Connection, Frozen, OperationError, Remote};
use tenfour_types::Wire as _;
use tenfour_types::native::{FRAME_BODY_BYTES_MAX, FrameSigner, HEADER_BYTES, ToClient};
use tokio::sync::Mutex;

/// The sending side of a client connection.
pub(super) struct MessageSender {
    pub(super) connection: Connection,
    signer: Mutex<FrameSigner>,
}

impl MessageSender {
    pub(super) fn new(connection: Connection, signing_key: [u8; 32]) -> Self {
        Self {
            connection,
            signer: Mutex::new(FrameSigner::new(signing_key)),
        }
    }

    /// Posts a message without waiting for its completion. If the send fails later, the connection
    /// reports the error.
    pub(super) async fn send(&self, message: &ToClient) -> Result<(), OperationError> {
        let mut signer = self.signer.lock().await;
        let frame = encode_frame(&signer, message)?;
        self.connection.post_send(frame).await?;
        signer.advance_sequence();
        Ok(())
    }

    /// Posts an RDMA WRITE into the client's memory, followed by a message. Either both are posted
    /// or neither is.
    pub(super) async fn write_then_send(
        &self,
        source: Frozen,
        destination: Remote,
        message: &ToClient,
    ) -> Result<Completion<()>, OperationError> {
        let mut signer = self.signer.lock().await;
        let frame = encode_frame(&signer, message)?;
        let completion = self
            .connection
            .post_write_then_send(source, destination, frame)
            .await?;
        signer.advance_sequence();
        Ok(completion)
    }
}

fn encode_frame(signer: &FrameSigner, message: &ToClient) -> Result<Bytes, OperationError> {
    let frame_body = message.to_bytes();
    if frame_body.len() > FRAME_BODY_BYTES_MAX {
        return Err(OperationError::MessageTooLong);
    }
    let header = signer
        .header(&frame_body)
        .map_err(|_| OperationError::MessageTooLong)?;
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + frame_body.len());
    frame.put_slice(&header);
    frame.put_slice(&frame_body);
    Ok(frame.freeze())
}
