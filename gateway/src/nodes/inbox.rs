//! Collects the storage nodes' responses for one stripe write or read.
//!
//! The waiting task states how many responses it needs, so that it is woken once instead of once
//! per shard. Only an urgent response (a failure) wakes it earlier.
//!
//! Invariant: no delivered response is lost, even if a wait is cancelled.

use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

pub(crate) struct Inbox<T> {
    state: Mutex<InboxState<T>>,
}

struct InboxState<T> {
    responses: Vec<T>,
    has_urgent_response: bool,
    min_response_count: usize,
    waker: Option<Waker>,
}

impl<T> Inbox<T> {
    pub(crate) fn new() -> Arc<Self> {
        let state = InboxState {
            responses: Vec::new(),
            has_urgent_response: false,
            min_response_count: 1,
            waker: None,
        };
        Arc::new(Self {
            state: Mutex::new(state),
        })
    }

    /// Adds a response. An urgent one wakes the waiter at once.
    pub(crate) fn deliver(&self, response: T, is_urgent: bool) {
        let waker = {
            let mut state = self.state.lock();
            state.responses.push(response);
            state.has_urgent_response |= is_urgent;
            if state.should_wake() {
                state.waker.take()
            } else {
                None
            }
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Waits for `min_response_count` responses or for one urgent response, then takes all that
    /// have arrived.
    pub(crate) async fn wait_and_take(&self, min_response_count: usize) -> Vec<T> {
        poll_fn(|context| {
            let mut state = self.state.lock();
            state.min_response_count = min_response_count.max(1);
            if state.should_wake() {
                state.has_urgent_response = false;
                return Poll::Ready(std::mem::take(&mut state.responses));
            }
            if !state
                .waker
                .as_ref()
                .is_some_and(|waker| waker.will_wake(context.waker()))
            {
                state.waker = Some(context.waker().clone());
            }
            Poll::Pending
        })
        .await
    }

    /// Takes all responses that have arrived, without waiting.
    pub(crate) fn take_now(&self) -> Vec<T> {
        let mut state = self.state.lock();
        state.has_urgent_response = false;
        std::mem::take(&mut state.responses)
    }
}

impl<T> InboxState<T> {
    fn should_wake(&self) -> bool {
        self.responses.len() >= self.min_response_count
            || (self.has_urgent_response && !self.responses.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn waiter_wakes_on_threshold_or_urgent_response() {
        let inbox = Inbox::new();
        let mut take_future = Box::pin(inbox.wait_and_take(3));
        for number in 0..2 {
            inbox.deliver(number, false);
            assert!((&mut take_future).now_or_never().is_none());
        }
        inbox.deliver(2, false);
        assert_eq!(take_future.await, [0, 1, 2]);
        inbox.deliver(3, true);
        assert_eq!(inbox.wait_and_take(3).await, [3]);
        inbox.deliver(4, false);
        assert!(
            inbox.wait_and_take(2).now_or_never().is_none(),
            "urgency should be cleared once the urgent response is taken"
        );
        assert_eq!(inbox.take_now(), [4]);
    }
}
