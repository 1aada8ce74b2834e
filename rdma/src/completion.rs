//! The future that reports the result of a posted WRITE, READ or SEND. Dropping the future does not
//! cancel the operation.

use crate::OperationError;
use crate::domain::OpenLink;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// Resolves when the peer has executed the operation: a WRITE's data is in the peer's memory, a
/// READ's data has arrived, or a message is in the peer's receive queue. This does not imply
/// durability.
///
/// With the shared-memory (`shm`) transport, the peer wakes this process only for completions that
/// a task awaits.
///
/// A caller that learns the outcome from the peer's next message may drop the completion at any
/// time, without awaiting it. The operation's memory is then released within one second. It is
/// released earlier if the connection handles an event, or if a task waits for pool memory.
pub struct Completion<T> {
    receiver: oneshot::Receiver<Result<T, OperationError>>,
    /// Tells the connection, on the first pending poll, that a task is waiting for this operation.
    /// `None` once the connection has been notified or the operation has completed.
    notifier: Option<CompletionNotifier>,
}

pub(crate) struct CompletionNotifier {
    pub(crate) open_link: Arc<OpenLink>,
    pub(crate) sequence_number: u64,
}

impl<T> Completion<T> {
    pub(crate) fn new(
        receiver: oneshot::Receiver<Result<T, OperationError>>,
        notifier: Option<CompletionNotifier>,
    ) -> Self {
        Self { receiver, notifier }
    }
}

impl<T> Future for Completion<T> {
    type Output = Result<T, OperationError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut poll_result = Pin::new(&mut self.receiver).poll(context);
        if poll_result.is_pending()
            && let Some(notifier) = self.notifier.take()
        {
            notifier
                .open_link
                .link
                .request_completion(notifier.sequence_number);
            poll_result = Pin::new(&mut self.receiver).poll(context);
        }
        poll_result.map(|result| {
            self.notifier = None;
            result.unwrap_or(Err(OperationError::Flushed))
        })
    }
}

impl<T> fmt::Debug for Completion<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Completion")
    }
}
