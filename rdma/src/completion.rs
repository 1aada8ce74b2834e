//! The future of a posted operation. Dropping it stops waiting, but does not cancel the operation.

use crate::OperationError;
use crate::domain::OpenLink;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// Resolves when the peer has executed the operation: a WRITE is in its memory, a READ's bytes have
/// arrived, or a message is in its receive queue. This does not imply durability.
///
/// On `shm`, a completion costs a wake-up only if it is awaited. A caller that learns the outcome
/// from the peer's next message may keep the completion until then, or drop it at once. The
/// operation's memory is released when the connection's next event is handled, when a task waits
/// for pool memory, or after at most a second.
pub struct Completion<T> {
    receiver: oneshot::Receiver<Result<T, OperationError>>,
    /// Used to tell the connection that a task is waiting. `None` once the connection has been
    /// notified or the operation has completed.
    interest: Option<CompletionInterest>,
}

pub(crate) struct CompletionInterest {
    pub(crate) connection: Arc<OpenLink>,
    pub(crate) sequence: u64,
}

impl<T> Completion<T> {
    pub(crate) fn new(
        receiver: oneshot::Receiver<Result<T, OperationError>>,
        interest: Option<CompletionInterest>,
    ) -> Self {
        Self { receiver, interest }
    }
}

impl<T> Future for Completion<T> {
    type Output = Result<T, OperationError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut poll_result = Pin::new(&mut self.receiver).poll(context);
        if poll_result.is_pending()
            && let Some(interest) = self.interest.take()
        {
            interest
                .connection
                .link
                .request_completion(interest.sequence);
            poll_result = Pin::new(&mut self.receiver).poll(context);
        }
        poll_result.map(|result| {
            self.interest = None;
            result.unwrap_or(Err(OperationError::Flushed))
        })
    }
}

impl<T> fmt::Debug for Completion<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Completion")
    }
}
