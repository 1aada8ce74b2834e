//! [`Completion`] is the future that reports the result of an RDMA WRITE, READ or SEND that has
//! been posted on a connection. Dropping the future does not cancel the operation.

use crate::OperationError;
use crate::domain::OpenLink;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// Resolves when the peer has executed the operation. A WRITE's data is then in the peer's memory,
/// a READ's data has arrived, or a SEND's message is in the peer's receive queue. This does not
/// imply durability.
///
/// With the shared-memory (`shm`) transport, the peer wakes this process only if a task is awaiting
/// the completion.
///
/// A caller need not await the completion, for example if the peer's next message reports the
/// outcome. If the completion is dropped, the operation's buffers are released within one second.
/// They are released earlier if the connection handles another event, or if a task is waiting for
/// memory from the buffer pool.
pub struct Completion<T> {
    result_rx: oneshot::Receiver<Result<T, OperationError>>,
    /// Used once, to tell the connection that a task is waiting for this operation. That happens on
    /// the first poll that returns `Pending`. `None` afterwards, and once the operation has
    /// completed.
    waiter_notifier: Option<WaiterNotifier>,
}

pub(crate) struct WaiterNotifier {
    pub(crate) open_link: Arc<OpenLink>,
    pub(crate) sequence_number: u64,
}

impl<T> Completion<T> {
    pub(crate) fn new(
        result_rx: oneshot::Receiver<Result<T, OperationError>>,
        waiter_notifier: Option<WaiterNotifier>,
    ) -> Self {
        Self {
            result_rx,
            waiter_notifier,
        }
    }
}

impl<T> Future for Completion<T> {
    type Output = Result<T, OperationError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut poll_result = Pin::new(&mut self.result_rx).poll(context);
        if poll_result.is_pending()
            && let Some(notifier) = self.waiter_notifier.take()
        {
            notifier
                .open_link
                .link
                .request_completion(notifier.sequence_number);
            poll_result = Pin::new(&mut self.result_rx).poll(context);
        }
        poll_result.map(|result| {
            self.waiter_notifier = None;
            result.unwrap_or(Err(OperationError::Flushed))
        })
    }
}

impl<T> fmt::Debug for Completion<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Completion")
    }
}
