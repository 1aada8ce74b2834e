//! Encrypts outgoing operations and decrypts received messages on shared-memory (`shm`) and RDMA
//! (`verbs`) connections, in the format of [`crate::wire::payload`].
//!
//! A *chain* is a list of operations that are posted together. Each encrypted WRITE is followed by
//! a SEND that carries its *write notice*. The notice holds the WRITE's authentication tag.

use crate::OperationError;
use crate::engine::QueuePair;
use crate::engine::receive_queue::Received;
use crate::engine::send_queue::{CompletionSender, Operation};
use crate::wire::payload::{EncryptGuard, MessageBody, PayloadCipher, WriteNotice};

/// Returns the number of send queue entries that a chain needs once it is encrypted. The result has
/// one extra entry if the chain ends with a WRITE. That WRITE's notice needs its own SEND, whereas
/// other notices are normally added to the chain's next SEND.
pub(crate) fn encrypted_queue_entry_count(chain: &[(Operation, CompletionSender)]) -> u32 {
    let ends_with_write = matches!(chain.last(), Some((Operation::Write { .. }, _)));
    chain.len() as u32 + u32::from(ends_with_write)
}

/// Encrypts a chain of operations. The result must be posted before the next chain is encrypted.
pub(crate) fn encrypt_chain(
    encryption_guard: &mut EncryptGuard<'_>,
    chain: Vec<(Operation, CompletionSender)>,
) -> Result<Vec<(Operation, CompletionSender)>, OperationError> {
    let mut encrypted_chain = Vec::with_capacity(chain.len() + 1);
    // The latest WRITE's notice, which has not been sent yet. It is added to the next SEND if
    // possible, and otherwise gets a SEND of its own.
    let mut pending_notice: Option<(WriteNotice, MessageBody, CompletionSender)> = None;
    for (operation, completion_sender) in chain {
        match operation {
            Operation::Write {
                source,
                destination,
                immediate,
            } => {
                push_notice_as_send(
                    encryption_guard,
                    &mut encrypted_chain,
                    pending_notice.take(),
                );
                let mut buffer = source
                    .try_unfreeze()
                    .map_err(|_| OperationError::LocalProtection)?;
                let write_notice = encryption_guard.encrypt_write(
                    &mut buffer,
                    destination.key,
                    destination.address,
                );
                let write_operation = Operation::Write {
                    source: buffer.freeze(),
                    destination,
                    immediate: None,
                };
                encrypted_chain.push((write_operation, CompletionSender::Unsignaled));
                pending_notice = Some((
                    write_notice,
                    immediate.map_or(MessageBody::Empty, MessageBody::Immediate),
                    completion_sender,
                ));
            }
            Operation::Send { message } => {
                let write_notice = match pending_notice.take() {
                    Some((write_notice, MessageBody::Empty, CompletionSender::Unsignaled)) => {
                        Some(write_notice)
                    }
                    earlier_notice => {
                        push_notice_as_send(encryption_guard, &mut encrypted_chain, earlier_notice);
                        None
                    }
                };
                let message = encryption_guard
                    .encrypt_message(
                        write_notice.as_ref(),
                        &MessageBody::Message(message.to_vec()),
                    )
                    .into();
                encrypted_chain.push((Operation::Send { message }, completion_sender));
            }
            Operation::Read { .. } => return Err(OperationError::LocalProtection),
        }
    }
    push_notice_as_send(encryption_guard, &mut encrypted_chain, pending_notice);
    Ok(encrypted_chain)
}

fn push_notice_as_send(
    encryption_guard: &mut EncryptGuard<'_>,
    encrypted_chain: &mut Vec<(Operation, CompletionSender)>,
    pending_notice: Option<(WriteNotice, MessageBody, CompletionSender)>,
) {
    if let Some((write_notice, body, completion_sender)) = pending_notice {
        let message = encryption_guard
            .encrypt_message(Some(&write_notice), &body)
            .into();
        encrypted_chain.push((Operation::Send { message }, completion_sender));
    }
}

/// Decrypts a received message. If the message carries a write notice, records the notice on the
/// memory grant that the WRITE targeted. Returns `Ok(None)` if the notice is all that the message
/// carries. Fails if the message is not authentic or is out of order.
pub(crate) fn open(
    queue_pair: &QueuePair,
    cipher: &PayloadCipher,
    received: &Received,
) -> Result<Option<Received>, OperationError> {
    let Received::Message(message) = received else {
        return Err(OperationError::RemoteOperation);
    };
    let (write_notice, body) = cipher
        .open(message)
        .ok_or(OperationError::RemoteOperation)?;
    let written_bytes = write_notice
        .as_ref()
        .map_or(0, |(write_notice, _)| write_notice.bytes);
    if let Some((write_notice, decryption_key)) = write_notice {
        queue_pair
            .grants
            .record_encrypted_write(&write_notice, decryption_key)?;
    }
    Ok(match body {
        MessageBody::Message(message) => Some(Received::Message(message.into())),
        MessageBody::Immediate(value) => Some(Received::Immediate {
            value,
            bytes: written_bytes,
        }),
        MessageBody::Empty => None,
    })
}
