//! Runs API calls, either synchronously on the caller's thread, or asynchronously. An asynchronous
//! call reports its completion through a callback or a queue. This module also implements
//! cancellation.
//!
//! Invariant: a call's completion is reported to C only after its future has been dropped and
//! nothing accesses the caller's memory any more. This holds whether the call succeeded, failed,
//! panicked or was cancelled.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.

use crate::client::{Client, run_callback};
use crate::error::CallError;
use crate::memory::BorrowedMemory;
use crate::raw::{Handle, OutPtr, UserData, ViewPtr};
use crate::views::{ErrorView, catch_errors, catch_panic_or, error_view};
use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::watch;

type CallResult = Result<(), CallError>;
/// The completion callback (`tenfour_done` in C).
type DoneCallback = extern "C" fn(UserData, ViewPtr<ErrorView>);

/// A handle for cancelling a call and reporting its completion (`tenfour_call` in C).
pub struct Call {
    cancel_tx: watch::Sender<bool>,
    /// How completion is reported; `None` for a synchronous call.
    notifier: Option<CompletionNotifier>,
}

impl Call {
    /// Returns whether the call is synchronous and has not been cancelled. Only then may a C
    /// function take a fast path that bypasses `run_call`.
    pub fn may_return_directly(&self) -> bool {
        self.notifier.is_none() && !*self.cancel_tx.borrow()
    }
}

#[derive(Clone)]
enum CompletionNotifier {
    Callback(DoneCallback, UserData),
    Queue(Arc<Queue>, UserData),
}

/// A queue of completed calls that the caller has not collected yet (`tenfour_queue` in C).
#[derive(Default)]
pub struct Queue {
    completed_calls: Mutex<VecDeque<(UserData, CallResult)>>,
    not_empty: Condvar,
}

/// A call's future, and the caller's memory that the future uses.
pub struct PreparedCall<C> {
    /// Performs the call. Its last step writes the C function's output parameters.
    pub future: C,
    /// The caller's buffers that `future` reads or writes. The call completes only once nothing
    /// accesses them any more.
    pub borrowed_memory: Vec<BorrowedMemory>,
    /// Whether the call modifies stored data. If such a call is cancelled in flight, the
    /// modification may or may not have been applied.
    pub is_mutating: bool,
}

impl<C> PreparedCall<C> {
    /// Creates a call that borrows no buffer from the caller.
    pub fn without_memory(future: C, is_mutating: bool) -> Self {
        Self {
            future,
            borrowed_memory: Vec::new(),
            is_mutating,
        }
    }
}

/// Runs the call that `prepare` builds. If `call_handle` has a callback or a queue, the call runs
/// asynchronously. Otherwise it runs on this thread.
///
/// `prepare` fails if the C caller's arguments are invalid. That error is returned directly, and
/// never goes to the callback or queue.
pub fn run_call<C: Future<Output = CallResult> + Send + 'static>(
    client: Result<Arc<Client>, CallError>,
    call_handle: &Handle<Call>,
    prepare: impl FnOnce(&Arc<Client>) -> Result<PreparedCall<C>, CallError>,
) -> ViewPtr<ErrorView> {
    catch_errors(|| {
        let client = client?;
        let call_guard = client.register_call()?;
        let prepared_call = prepare(&client)?;
        let call_handle = call_handle.clone_arc();
        let runtime_handle = client.runtime_handle.clone();
        let Some(notifier) = call_handle
            .as_ref()
            .and_then(|call_handle| call_handle.notifier.clone())
        else {
            return runtime_handle.block_on(run_to_completion(
                &client,
                call_handle.as_deref(),
                prepared_call,
            ));
        };
        runtime_handle.spawn(async move {
            let call_result =
                run_to_completion(&client, call_handle.as_deref(), prepared_call).await;
            notifier.notify(client, call_result).await;
            drop(call_guard);
        });
        Ok(())
    })
}

async fn run_to_completion<C: Future<Output = CallResult>>(
    client: &Client,
    call_handle: Option<&Call>,
    prepared_call: PreparedCall<C>,
) -> CallResult {
    let PreparedCall {
        future: call_future,
        borrowed_memory,
        is_mutating,
    } = prepared_call;
    let wait_for_cancel = async {
        match call_handle.map(|call_handle| call_handle.cancel_tx.subscribe()) {
            // `wait_for` cannot fail, because the borrowed `Call` keeps the sender alive.
            Some(mut cancel_rx) => drop(cancel_rx.wait_for(|is_cancelled| *is_cancelled).await),
            None => pending().await,
        }
    };
    let call_result = if call_handle.is_some_and(|call_handle| *call_handle.cancel_tx.borrow()) {
        drop(call_future);
        Err(CallError::cancelled(false))
    } else {
        let mut pinned_future = Box::pin(call_future);
        let panic_safe_future = poll_fn(move |context| {
            let poll_result =
                catch_unwind(AssertUnwindSafe(|| pinned_future.as_mut().poll(context)));
            poll_result.unwrap_or_else(|_| Poll::Ready(Err(CallError::bug())))
        });
        tokio::select! {
            biased;
            outcome = panic_safe_future => outcome,
            () = wait_for_cancel => Err(CallError::cancelled(is_mutating)),
            () = client.wait_closed() => Err(CallError::cancelled(is_mutating)),
        }
    };
    for borrowed_buffer in borrowed_memory {
        if call_result.is_ok() {
            borrowed_buffer.release_flag().set();
        }
        client.memory.wait_for_release(borrowed_buffer).await;
    }
    call_result
}

impl CompletionNotifier {
    async fn notify(self, client: Arc<Client>, outcome: CallResult) {
        match self {
            Self::Callback(done_callback, user_data) => {
                let invoke_callback = move || {
                    done_callback(
                        user_data,
                        outcome.map_or_else(|err| error_view(&err), |()| ViewPtr::NULL),
                    );
                };
                // Use a blocking thread, because the C callback may block or make further calls.
                drop(
                    tokio::task::spawn_blocking(move || run_callback(&client, invoke_callback))
                        .await,
                );
            }
            Self::Queue(queue, user_data) => {
                queue
                    .completed_calls
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push_back((user_data, outcome));
                queue.not_empty.notify_one();
            }
        }
    }
}

impl Queue {
    /// Removes and returns the oldest completed call, blocking until there is one. Returns `None`
    /// on timeout.
    fn wait_for_next(&self, timeout: Option<Duration>) -> Option<(UserData, CallResult)> {
        let completed_calls = self
            .completed_calls
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_empty = |calls: &mut VecDeque<_>| calls.is_empty();
        let mut completed_calls = match timeout {
            Some(timeout) => {
                let wait_result =
                    self.not_empty
                        .wait_timeout_while(completed_calls, timeout, is_empty);
                wait_result.unwrap_or_else(PoisonError::into_inner).0
            }
            None => self
                .not_empty
                .wait_while(completed_calls, is_empty)
                .unwrap_or_else(PoisonError::into_inner),
        };
        completed_calls.pop_front()
    }
}

fn new_call_handle(notifier: Option<CompletionNotifier>) -> Handle<Call> {
    Handle::new(Call {
        cancel_tx: watch::Sender::new(false),
        notifier,
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_call_new(done: Option<DoneCallback>, context: UserData) -> Handle<Call> {
    new_call_handle(done.map(|done| CompletionNotifier::Callback(done, context)))
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_call_queued(queue: Handle<Queue>, context: UserData) -> Handle<Call> {
    new_call_handle(
        queue
            .clone_arc()
            .map(|queue| CompletionNotifier::Queue(queue, context)),
    )
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_call_cancel(call: Handle<Call>) {
    catch_panic_or((), || {
        if let Some(call) = call.clone_arc() {
            call.cancel_tx.send_replace(true);
        }
    });
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_call_free(call: Handle<Call>) {
    catch_panic_or((), || drop(call.take()));
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_queue_new() -> Handle<Queue> {
    Handle::new(Queue::default())
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_queue_next(
    queue: Handle<Queue>,
    timeout_ms: i64,
    context: OutPtr<UserData>,
    err: OutPtr<ViewPtr<ErrorView>>,
) -> bool {
    catch_panic_or(false, || {
        let completed_call = queue.clone_arc().and_then(|queue| {
            queue.wait_for_next(u64::try_from(timeout_ms).ok().map(Duration::from_millis))
        });
        let Some((user_data, call_result)) = completed_call else {
            return false;
        };
        context.set(|| user_data);
        err.set(|| call_result.map_or_else(|err| error_view(&err), |()| ViewPtr::NULL));
        true
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_queue_free(queue: Handle<Queue>) {
    catch_panic_or((), || drop(queue.take()));
}
