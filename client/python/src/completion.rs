//! Data calls that are prepared first, and then either waited for or submitted to a queue.
//!
//! A waiting thread polls the call itself. A submitted call runs on the client's runtime, and signals
//! its completion through an eventfd, so that it occupies no thread.

use crate::calls::ClientCore;
use crate::errors;
use crate::memory::with_deferred_release;
use crate::parts::Upload;
use crate::waiting::{Cancellation, disconnect};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyInterruptedError, PyRuntimeError};
use pyo3::prelude::{IntoPyObject, Py, PyAny, PyResult, Python, pyclass, pymethods};
use rustix::event::{EventfdFlags, eventfd};
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_client::native::{Client, Error, GetOptions};
use tenfour_types::Scaled as _;
use tenfour_types::native::suffixes::PROBE_BUCKET_NAME;
use tokio::time::{sleep, timeout};

const INTERRUPTED_READ_WAIT_MAX: Duration = Duration::from_mins(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Converts a call's result once the GIL is held.
type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// What has to happen before an interrupted call returns.
pub enum Cleanup {
    None,
    /// The gateway must stop writing to the caller's memory. The flag is set to keep a batch from
    /// starting further items.
    StopWrites(Arc<AtomicBool>),
    Abort(Arc<Upload>),
}

struct Operation {
    future: BoxFuture<'static, Output>,
    cleanup: Cleanup,
    core: Arc<ClientCore>,
}

impl Operation {
    async fn interrupt(mut self) {
        match self.cleanup {
            Cleanup::None => {}
            Cleanup::StopWrites(is_interrupted) => {
                is_interrupted.store(true, Ordering::Relaxed);
                // Closing the connection also releases the versions that open handles pin. So if
                // there are any, let the call end by itself, as long as its gateway responds.
                let has_open_handles = Arc::strong_count(&self.core.open_handle_token) > 1;
                let has_ended = has_open_handles
                    && tokio::select! {
                        _ = &mut self.future => true,
                        () = until_unresponsive(&self.core.client) => false,
                        () = sleep(INTERRUPTED_READ_WAIT_MAX.scaled()) => false,
                    };
                if !has_ended {
                    drop(self.future);
                    disconnect(&self.core.client).await;
                }
            }
            Cleanup::Abort(upload) => {
                drop(self.future);
                drop(upload.abort().await);
            }
        }
    }
}

/// Returns once the client has no RDMA connection on which the gateway responds.
async fn until_unresponsive(client: &Client) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let probe = Box::pin(async {
            // Any response will do. This one needs no lookup.
            drop(
                client
                    .head_object(PROBE_BUCKET_NAME, "", &GetOptions::default())
                    .await,
            );
            client.transport().await.is_ok_and(|name| name != "http")
        });
        if !timeout(PROBE_TIMEOUT.scaled(), probe)
            .await
            .unwrap_or(false)
        {
            return;
        }
    }
}

/// A call that has not been started. It can run once.
#[pyclass(frozen, module = "tenfour._native")]
pub struct Call(Mutex<Option<Operation>>);

/// A result that needed no request, or the call that produces it.
#[derive(IntoPyObject)]
pub enum MaybeReady<T> {
    Ready(T),
    Pending(Call),
}

impl Call {
    pub fn new<T, U, F>(
        core: Arc<ClientCore>,
        cleanup: Cleanup,
        run: impl FnOnce(Arc<ClientCore>) -> F,
        convert: fn(Python<'_>, T) -> PyResult<U>,
    ) -> Self
    where
        T: Send + 'static,
        U: for<'py> IntoPyObject<'py> + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let to_output = move |result: Result<T, Error>| -> Output {
            Box::new(move |py| {
                let value = result.map_err(|error| errors::to_exception(py, &error))?;
                convert(py, value)?.into_py_any(py)
            })
        };
        let future = run(core.clone()).map(to_output).boxed();
        Self(Mutex::new(Some(Operation {
            future,
            cleanup,
            core,
        })))
    }

    fn take(&self) -> PyResult<Operation> {
        self.0
            .lock()
            .take()
            .ok_or_else(|| PyRuntimeError::new_err("the call has already been started"))
    }
}

#[pymethods]
impl Call {
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut operation = self.take()?;
        let core = operation.core.clone();
        let future = &mut operation.future;
        let interruption = match core.wait(py, || future.map(Ok)) {
            Ok(output) => return output(py),
            Err(interruption) => interruption,
        };
        let writes_memory = matches!(operation.cleanup, Cleanup::StopWrites(_));
        // A second signal cuts the cleanup short.
        let cleanup_result = core.wait(py, || operation.interrupt().map(Ok));
        if cleanup_result.is_err() && writes_memory {
            py.detach(|| core.runtime_handle.block_on(disconnect(&core.client)));
        }
        cleanup_result?;
        Err(interruption)
    }
}

struct Completions {
    event_fd: OwnedFd,
    outputs: Mutex<Vec<(u64, Output)>>,
}

/// Every submitted call completes exactly once. The submitter limits how many are outstanding.
#[pyclass(frozen, module = "tenfour._native")]
pub struct CompletionQueue(Arc<Completions>);

#[pymethods]
impl CompletionQueue {
    #[new]
    fn new() -> std::io::Result<Self> {
        Ok(Self(Arc::new(Completions {
            event_fd: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            outputs: Mutex::default(),
        })))
    }

    /// Returns an eventfd that is readable while there are completions to drain.
    fn fileno(&self) -> RawFd {
        self.0.event_fd.as_raw_fd()
    }

    /// A cancelled call completes with `InterruptedError`, after its cleanup.
    fn submit(&self, call: &Call, token: u64) -> PyResult<Cancellation> {
        let mut operation = call.take()?;
        let runtime = operation.core.runtime_handle.clone();
        let cancellation = Cancellation::default();
        let cancel_signal = cancellation.0.clone();
        let run = async move {
            tokio::select! {
                output = &mut operation.future => return Some(output),
                () = cancel_signal.notified() => {}
            }
            operation.interrupt().await;
            None
        };
        let completions = self.0.clone();
        runtime.spawn(async move {
            let output: Output = match AssertUnwindSafe(with_deferred_release(run))
                .catch_unwind()
                .await
            {
                Ok(Some(output)) => output,
                Ok(None) => {
                    Box::new(|_| Err(PyInterruptedError::new_err("the call was cancelled")))
                }
                Err(_) => Box::new(|_| Err(PyRuntimeError::new_err("the call panicked"))),
            };
            completions.outputs.lock().push((token, output));
            // This fails only if the counter is full, and then the descriptor is readable.
            let _ = rustix::io::write(&completions.event_fd, &1_u64.to_ne_bytes());
        });
        Ok(cancellation)
    }

    /// Returns the token of each completed call, with its result or exception. Does not block.
    fn drain(&self, py: Python<'_>) -> Vec<(u64, Py<PyAny>)> {
        // Acquiring the GIL again releases the buffers of these calls.
        let outputs = py.detach(|| {
            // Reset the counter first, so that a concurrent completion leaves it readable.
            let _ = rustix::io::read(&self.0.event_fd, &mut [0_u8; 8]);
            std::mem::take(&mut *self.0.outputs.lock())
        });
        let convert = |(token, output): (u64, Output)| {
            (
                token,
                output(py).unwrap_or_else(|error| error.into_value(py).into_any()),
            )
        };
        outputs.into_iter().map(convert).collect()
    }
}
