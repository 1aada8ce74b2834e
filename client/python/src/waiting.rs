//! Blocks a Python thread until an SDK call, or a client's shutdown, completes.
//!
//! The calling thread polls the call's future itself. The Tokio runtime's threads only drive the
//! connection. The calling thread checks for signals while it waits, so Ctrl-C interrupts the wait.
//! Another thread can also interrupt the wait with a [`Cancellation`]. After an interruption, the
//! call's Python buffer stays pinned until any transfer in flight has ended.
//!
//! Invariant: a waiting thread does not hold the GIL, and Python code never runs inside the Tokio
//! runtime's `block_on`.

use crate::registrations::RegistrationCache;
use pyo3::exceptions::PyInterruptedError;
use pyo3::prelude::{Bound, Py, PyAny, PyAnyMethods as _, PyResult, Python, pyclass, pymethods};
use std::cell::RefCell;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tenfour_client::native::{Client, Error};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Notify;
use tokio::time::timeout;

/// Interval at which a wait checks for signals.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for each of two shutdown steps. The first waits for the closed connection to stop
/// accessing Python buffers. The second waits for the runtime's threads to stop.
const SHUTDOWN_STEP_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    /// Notified to cancel the SDK call on this thread. Set only while `Cancellation::run` is
    /// executing on this thread.
    static CANCEL_SIGNAL: RefCell<Option<Arc<Notify>>> = const { RefCell::new(None) };
}

/// A token with which one thread interrupts a call that another thread is blocked on.
#[pyclass(frozen, module = "tenfour._native")]
#[derive(Default)]
pub struct Cancellation(pub Arc<Notify>);

#[pymethods]
impl Cancellation {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Runs the Python callable `call` on this thread. Any SDK call that it makes can be
    /// interrupted with `cancel`.
    fn run(&self, call: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let previous_signal = CANCEL_SIGNAL.replace(Some(self.0.clone()));
        let result = call.call0();
        CANCEL_SIGNAL.set(previous_signal);
        result.map(Bound::unbind)
    }

    /// Interrupts the SDK call in progress, or the next one if there is none. An interrupted call
    /// may still clean up, for example by aborting a multipart upload. A second `cancel` interrupts
    /// that cleanup too.
    fn cancel(&self) {
        self.0.notify_one();
    }
}

/// Runs the future that `call` returns on this thread, with the GIL released. Returns early if it
/// is cancelled, or if a Python signal handler raises an exception. Signal handlers run outside the
/// Tokio runtime's `block_on`, so they may make SDK calls of their own.
#[allow(
    clippy::redundant_closure_for_method_calls,
    reason = "passing the method directly does not compile: it is not generic over all lifetimes"
)]
pub fn block_on_interruptibly<T: Send, C: Future<Output = Result<T, Error>>>(
    py: Python<'_>,
    runtime_handle: &Handle,
    call: impl FnOnce() -> C + Send,
) -> PyResult<Result<T, Error>> {
    let cancel_signal = CANCEL_SIGNAL.with_borrow(Option::clone);
    py.detach(|| {
        // Enter the runtime context, so that an interrupted call's future can spawn cleanup tasks
        // when it is dropped.
        let _runtime_guard = runtime_handle.enter();
        let mut call_future = Box::pin(call());
        let interruption = loop {
            let wait_once = async {
                tokio::select! {
                    biased;
                    result = timeout(SIGNAL_POLL_INTERVAL, call_future.as_mut()) => Some(result),
                    () = async { if let Some(cancellation) = &cancel_signal { cancellation.notified().await } else { pending().await } } => None,
                }
            };
            match runtime_handle.block_on(wait_once) {
                Some(Ok(result)) => return Ok(result),
                Some(Err(_)) => {}
                None => break PyInterruptedError::new_err("the call was cancelled"),
            }
            // Acquiring the GIL (`try_attach`) fails only while the interpreter is exiting, when no
            // signals need handling.
            if let Some(Err(exception)) = Python::try_attach(|py| py.check_signals()) {
                break exception;
            }
        };
        Err(interruption)
    })
}

/// The parts of a client that are slow to shut down. They are moved out of the client, so that
/// another thread can shut them down.
pub struct PendingShutdown {
    pub client: Client,
    pub registrations: Arc<RegistrationCache>,
    pub runtime: Runtime,
}

impl PendingShutdown {
    /// Closes the connection gracefully and stops the runtime's threads. Blocks until both are
    /// done.
    pub fn run(self) {
        self.registrations.clear();
        self.runtime.block_on(disconnect(&self.client));
        drop(self.client);
        self.runtime.shutdown_timeout(SHUTDOWN_STEP_TIMEOUT);
        // Acquire the GIL once, so that the Python objects dropped above are released now instead
        // of on the next call into this package.
        let _ = Python::try_attach(|_| ());
    }
}

/// Closes the connection, and waits up to `SHUTDOWN_STEP_TIMEOUT` for it to stop accessing Python
/// buffers.
pub async fn disconnect(client: &Client) {
    let result = timeout(SHUTDOWN_STEP_TIMEOUT, client.disconnect()).await;
    // A timeout can be ignored, because the buffers stay pinned until the connection releases them.
    drop(result);
}
