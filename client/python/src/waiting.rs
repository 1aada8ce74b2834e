//! How a thread of Python waits for a call, and for the end of a client.
//!
//! Each call runs on the thread that makes it; the runtime's threads serve the connection. Signals are looked for while it waits, so that
//! Ctrl-C ends the wait, and so does a [`Cancellation`] from another thread. They end nothing else: what the call was working in is held until
//! its transfer has ended.
//!
//! Invariant: whoever waits here holds no lock of Python's, and is not inside of the runtime while Python runs.

use crate::registrations::RegistrationCache;
use pyo3::exceptions::PyInterruptedError;
use pyo3::prelude::{Bound, Py, PyAny, PyAnyMethods as _, PyResult, Python, pyclass, pymethods};
use std::cell::RefCell;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tenfour_client::native::{Client, Error};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Notify;
use tokio::time::timeout;

/// How often a wait looks for signals.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A connection is waited for so long to let go of memory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    /// What may cancel the calls of this thread.
    static CANCELLED: RefCell<Option<Arc<Notify>>> = const { RefCell::new(None) };
}

/// Ends the waits of a call that another thread makes.
#[pyclass(frozen, module = "tenfour._native")]
#[derive(Default)]
pub struct Cancellation(Arc<Notify>);

#[pymethods]
impl Cancellation {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Calls it, on this thread.
    fn run(&self, call: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        let before = CANCELLED.replace(Some(self.0.clone()));
        let returned = call.call0();
        CANCELLED.set(before);
        returned.map(Bound::unbind)
    }

    /// Ends what is waited for now, or next: a second time what the call does to tidy up.
    fn cancel(&self) {
        self.0.notify_one();
    }
}

/// Without Python's lock, until the call is through or a signal's handler raises. The call is made on this thread, and stays there.
/// Handlers run outside of the runtime: they may make calls of their own.
#[allow(clippy::redundant_closure_for_method_calls, reason = "the method is not general over lifetimes")]
pub fn wait_on<T: Send, C: Future<Output = Result<T, Error>>>(
    py: Python<'_>,
    runtime_handle: &Handle,
    call: impl FnOnce() -> C + Send,
) -> PyResult<Result<T, Error>> {
    let cancelled = CANCELLED.with_borrow(Option::clone);
    py.detach(|| {
        // What a call that is given up leaves to be done is done by its runtime.
        let _inside = runtime_handle.enter();
        let mut call = pin!(call());
        loop {
            let step = async {
                tokio::select! {
                    biased;
                    done = timeout(SIGNAL_POLL_INTERVAL, call.as_mut()) => Some(done),
                    () = async { if let Some(cancellation) = &cancelled { cancellation.notified().await } else { pending().await } } => None,
                }
            };
            match runtime_handle.block_on(step) {
                Some(Ok(done)) => return Ok(done),
                Some(Err(_)) => {}
                None => return Err(PyInterruptedError::new_err("the call was cancelled")),
            }
            // No Python to attach to: it ends, and nobody has signals to handle.
            Python::try_attach(|py| py.check_signals()).unwrap_or(Ok(()))?;
        }
    })
}

/// The parts of a client that take time to end.
pub struct Shutdown {
    pub client: Client,
    pub registrations: Arc<RegistrationCache>,
    pub runtime: Runtime,
}

impl Shutdown {
    /// Ends the connection in order, and the threads. Waits.
    pub fn run(self) {
        self.registrations.clear();
        disconnect(self.runtime.handle(), &self.client);
        drop(self.client);
        self.runtime.shutdown_timeout(RELEASE_TIMEOUT);
        // What was let go of here is Python's from now on, and not from its next call of this package.
        let _ = Python::try_attach(|_| ());
    }
}

/// Ends a connection, and waits until it has let go of memory, or for long enough.
pub fn disconnect(runtime_handle: &Handle, client: &Client) {
    let disconnected = runtime_handle.block_on(async { timeout(RELEASE_TIMEOUT, client.disconnect()).await });
    // Elapsed: what it still holds is held until it lets go.
    drop(disconnected);
}
