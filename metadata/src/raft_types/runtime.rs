//! Tokio as openraft's runtime, with supervision of the tasks that openraft spawns.
//!
//! openraft does not notice when one of its tasks panics. If a leader's core task dies, the replica
//! still reports that it is the leader. If the task that replicates to a follower dies, that
//! follower receives no more entries.
//!
//! With this runtime, each task inherits the [`Supervisor`] of the task that spawned it, and
//! reports panics to that supervisor.

use futures::FutureExt;
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

tokio::task_local! {
    static SUPERVISOR: Supervisor;
}

/// Records the first failure among the tasks of one Raft group. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct Supervisor(Arc<OnceLock<String>>);

impl Supervisor {
    /// Runs a future. A panic in it, or in any task that openraft spawns from it, is recorded and
    /// then propagates as usual.
    pub(crate) async fn supervise<F: Future>(self, future: F) -> F::Output {
        let unwind_result = SUPERVISOR
            .scope(self.clone(), AssertUnwindSafe(future).catch_unwind())
            .await;
        unwind_result.unwrap_or_else(|panic_payload| {
            let formatted_message = panic_payload.downcast_ref::<String>().map(String::as_str);
            let message =
                formatted_message.or_else(|| panic_payload.downcast_ref::<&str>().copied());
            self.record_failure(format!(
                "a task panicked: {}",
                message.unwrap_or("no message")
            ));
            resume_unwind(panic_payload)
        })
    }

    pub(crate) fn record_failure(&self, reason: String) {
        let _ = self.0.set(reason);
    }

    pub(crate) fn first_failure(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}

/// [`TokioRuntime`], except that spawned tasks are supervised.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SupervisedRuntime;

impl AsyncRuntime for SupervisedRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = tokio::time::Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = tokio::sync::oneshot::Receiver<T>;
    type OneshotReceiverError = tokio::sync::oneshot::error::RecvError;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let supervisor = SUPERVISOR.try_with(Supervisor::clone).unwrap_or_default();
        // Box the future, because openraft's futures are large. Each future that wraps an unboxed
        // one would reserve space for it again.
        tokio::spawn(supervisor.supervise(future.boxed()))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}
