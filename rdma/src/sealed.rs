//! Encryption of posted and received operations on `shm` and `verbs` connections, using
//! [`crate::wire::payload`].

use crate::OperationError;
use crate::engine::QueuePair;
use crate::engine::receive_queue::Received;
use crate::engine::send_queue::{Completer, Operation};
use crate::wire::payload::{MessageBody, PayloadCipher, SealGuard, WriteNotice};

/// Returns the number of send queue entries for an encrypted chain. A trailing WRITE needs an extra
/// entry, for the message that announces it.
pub(crate) fn queue_entry_count(chain: &[(Operation, Completer)]) -> u32 {
    let ends_with_write = matches!(chain.last(), Some((Operation::Write { .. }, _)));
    chain.len() as u32 + u32::from(ends_with_write)
}

/// Encrypts a chain of operations. The result must be posted before the next chain is encrypted.
pub(crate) fn seal(
    seal_guard: &mut SealGuard<'_>,
    chain: Vec<(Operation, Completer)>,
) -> Result<Vec<(Operation, Completer)>, OperationError> {
    let mut sealed_chain = Vec::with_capacity(chain.len() + 1);
    // A WRITE that no message has announced yet.
    let mut pending_notice: Option<(WriteNotice, MessageBody, Completer)> = None;
    for (operation, completer) in chain {
        match operation {
            Operation::Write {
                source,
                destination: to,
                immediate,
            } => {
                push_write_notice(seal_guard, &mut sealed_chain, pending_notice.take());
                let mut buffer = source
                    .try_unfreeze()
                    .map_err(|_| OperationError::LocalProtection)?;
                let write_notice = seal_guard.seal_write(&mut buffer, to.key, to.address);
                let write = Operation::Write {
                    source: buffer.freeze(),
                    destination: to,
                    immediate: None,
                };
                sealed_chain.push((write, Completer::Unsignaled));
                pending_notice = Some((
                    write_notice,
                    immediate.map_or(MessageBody::Empty, MessageBody::Immediate),
                    completer,
                ));
            }
            Operation::Send { message } => {
                let write_notice = match pending_notice.take() {
                    Some((write_notice, MessageBody::Empty, Completer::Unsignaled)) => {
                        Some(write_notice)
                    }
                    earlier_notice => {
                        push_write_notice(seal_guard, &mut sealed_chain, earlier_notice);
                        None
                    }
                };
                let message = seal_guard
                    .seal_message(
                        write_notice.as_ref(),
                        &MessageBody::Message(message.to_vec()),
                    )
                    .into();
                sealed_chain.push((Operation::Send { message }, completer));
            }
            Operation::Read { .. } => return Err(OperationError::LocalProtection),
        }
    }
    push_write_notice(seal_guard, &mut sealed_chain, pending_notice);
    Ok(sealed_chain)
}

fn push_write_notice(
    seal_guard: &mut SealGuard<'_>,
    sealed_chain: &mut Vec<(Operation, Completer)>,
    pending_notice: Option<(WriteNotice, MessageBody, Completer)>,
) {
    if let Some((write_notice, body, completer)) = pending_notice {
        let message = seal_guard.seal_message(Some(&write_notice), &body).into();
        sealed_chain.push((Operation::Send { message }, completer));
    }
}

/// Decrypts a received message. Returns `Ok(None)` if the message only announces a WRITE and has
/// nothing to deliver to `recv`. Fails if it is not authentic or is out of order.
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
    let bytes = write_notice
        .as_ref()
        .map_or(0, |(write_notice, _)| write_notice.bytes);
    if let Some((write_notice, write_key)) = write_notice {
        queue_pair
            .grants
            .record_encrypted_write(&write_notice, write_key)?;
    }
    Ok(match body {
        MessageBody::Message(message) => Some(Received::Message(message.into())),
        MessageBody::Immediate(value) => Some(Received::Immediate { value, bytes }),
        MessageBody::Empty => None,
    })
}
