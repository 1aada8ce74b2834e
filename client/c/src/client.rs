//! C functions that create and free a client and its buffers.
//!
//! Invariant: a client shuts down only after its last call has completed and that call's callback
//! has returned. `tenfour_client_free` therefore waits for all calls to complete. When it runs
//! inside a call's completion callback, it waits only for the other calls.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.

use crate::error::CallError;
use crate::memory::{MemoryTracker, RegisteredBuffer};
use crate::options::CClientOptions;
use crate::raw::{DataPtr, Handle, OptionsPtr, OutPtr, ViewPtr};
use crate::views::{ErrorView, catch_errors, catch_panic_or};
use std::cell::Cell;
use std::ffi::c_char;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::runtime::{Builder, Handle as RuntimeHandle, Runtime};
use tokio::sync::watch;
use tokio::time::timeout;

/// Timeout for each of the two shutdown steps: disconnecting, and stopping the runtime's threads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "\0");

thread_local! {
    /// The client whose completion callback this thread is running.
    static CALLBACK_CLIENT: Cell<*const Client> = const { Cell::new(std::ptr::null()) };
}

/// A connected client (`tenfour_client` in C).
pub struct Client {
    /// The Rust SDK's client.
    pub sdk: tenfour_client::native::Client,
    /// Tracks which of the caller's memory is in use by calls.
    pub memory: Arc<MemoryTracker>,
    /// Handle to the Tokio runtime that runs this client's calls.
    pub runtime_handle: RuntimeHandle,
    runtime: Mutex<Option<Runtime>>,
    /// Number of calls in flight.
    in_flight_call_count: watch::Sender<usize>,
    shutdown_tx: watch::Sender<bool>,
}

/// Counts as a call in flight until dropped.
pub struct CallGuard(Arc<Client>);

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.in_flight_call_count.send_modify(|count| *count -= 1);
    }
}

impl Client {
    fn connect(options: CClientOptions) -> Result<Self, CallError> {
        let config = options.to_config()?;
        let core_count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let runtime = Builder::new_multi_thread()
            .worker_threads(core_count.clamp(1, 4))
            .thread_name("tenfour")
            .enable_all()
            .build()
            .map_err(|error| {
                CallError::invalid_argument(format!(
                    "failed to start the client's threads: {error}"
                ))
            })?;
        let sdk_client = runtime.block_on(tenfour_client::native::Client::connect(config))?;
        Ok(Self {
            memory: Arc::new(MemoryTracker::new(sdk_client.clone())),
            sdk: sdk_client,
            runtime_handle: runtime.handle().clone(),
            runtime: Mutex::new(Some(runtime)),
            in_flight_call_count: watch::Sender::new(0),
            shutdown_tx: watch::Sender::new(false),
        })
    }

    /// Counts a call as in flight until the returned guard is dropped. Fails if the client is
    /// shutting down, or was inherited across a fork.
    pub fn register_call(self: &Arc<Self>) -> Result<CallGuard, CallError> {
        if self.memory.is_inherited() {
            let message =
                "this client was created before a fork: create a new one in the child process";
            return Err(CallError::invalid_argument(message.to_owned()));
        }
        self.in_flight_call_count.send_modify(|count| *count += 1);
        let guard = CallGuard(self.clone());
        if *self.shutdown_tx.borrow() {
            Err(CallError::cancelled(false))
        } else {
            Ok(guard)
        }
    }

    /// Waits until the client starts to shut down.
    pub async fn wait_closed(&self) {
        // `wait_for` cannot fail, because `self` keeps the sender alive.
        drop(
            self.shutdown_tx
                .subscribe()
                .wait_for(|is_shutting_down| *is_shutting_down)
                .await,
        );
    }

    /// Cancels all calls in flight, and waits until at most `max_remaining` of them are still
    /// running.
    fn cancel_calls_and_wait(&self, max_remaining: usize) {
        self.shutdown_tx.send_replace(true);
        drop(
            self.runtime_handle.block_on(
                self.in_flight_call_count
                    .subscribe()
                    .wait_for(|count| *count <= max_remaining),
            ),
        );
    }

    fn shut_down(&self) {
        let runtime = self
            .runtime
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        let Some(runtime) = runtime else { return };
        self.cancel_calls_and_wait(0);
        runtime.block_on(async {
            drop(timeout(SHUTDOWN_TIMEOUT.scaled(), self.sdk.disconnect()).await);
        });
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Runs a C completion callback with `CALLBACK_CLIENT` set, so that `tenfour_client_free` can
/// detect when it is called from that callback. In that case, waiting for the callback to return
/// would deadlock.
pub fn run_callback(client: &Client, callback: impl FnOnce()) {
    CALLBACK_CLIENT.set(client);
    catch_panic_or((), callback);
    CALLBACK_CLIENT.set(std::ptr::null());
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_client_new(
    options: OptionsPtr<CClientOptions>,
    client: OutPtr<Handle<Client>>,
) -> ViewPtr<ErrorView> {
    catch_errors(|| {
        let client_out = client.require_non_null("client")?;
        let new_client = Client::connect(options.read()?)?;
        client_out.set(|| Handle::new(new_client));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_client_free(client: Handle<Client>) {
    catch_panic_or((), || {
        let Some(client) = client.take() else { return };
        if client.memory.is_inherited() {
            client.memory.close_inherited_fds();
            // This is a forked child. The client's threads and RDMA memory registrations belong to
            // the parent, so leak the client instead of shutting it down.
            std::mem::forget(client);
        } else if std::ptr::eq(CALLBACK_CLIENT.get(), &*client) {
            client.cancel_calls_and_wait(1);
            // The client is being freed from one of its own completion callbacks. `shut_down` waits
            // for that callback to return, so run `shut_down` on another thread.
            drop(
                std::thread::Builder::new()
                    .name("tenfour-end".to_owned())
                    .spawn(move || client.shut_down()),
            );
        } else {
            client.shut_down();
        }
    });
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_version() -> *const c_char {
    VERSION.as_ptr().cast()
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_new(
    client: Handle<Client>,
    size: usize,
    buffer: OutPtr<Handle<RegisteredBuffer>>,
) -> ViewPtr<ErrorView> {
    catch_errors(|| {
        let client = client.required("client")?;
        let _guard = client.register_call()?;
        let buffer_out = buffer.require_non_null("buffer")?;
        let reusable_buffer = client.memory.allocate(size)?;
        buffer_out.set(|| Handle::new(reusable_buffer));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_of(
    client: Handle<Client>,
    data: DataPtr,
    size: usize,
    buffer: OutPtr<Handle<RegisteredBuffer>>,
) -> ViewPtr<ErrorView> {
    catch_errors(|| {
        let client = client.required("client")?;
        let _guard = client.register_call()?;
        let buffer_out = buffer.require_non_null("buffer")?;
        let reusable_buffer = client
            .memory
            .register_host_memory(data.to_raw_slice(size)?)?;
        buffer_out.set(|| Handle::new(reusable_buffer));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_of_device(
    client: Handle<Client>,
    data: DataPtr,
    size: usize,
    buffer: OutPtr<Handle<RegisteredBuffer>>,
) -> ViewPtr<ErrorView> {
    catch_errors(|| {
        let client = client.required("client")?;
        let _guard = client.register_call()?;
        let buffer_out = buffer.require_non_null("buffer")?;
        let reusable_buffer = client
            .memory
            .register_device_memory(data.to_raw_slice(size)?)?;
        buffer_out.set(|| Handle::new(reusable_buffer));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_data(buffer: Handle<RegisteredBuffer>) -> DataPtr {
    buffer.clone_arc().map_or(DataPtr::NULL, |buffer| {
        DataPtr::from_slice(buffer.raw_slice())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_size(buffer: Handle<RegisteredBuffer>) -> usize {
    buffer
        .clone_arc()
        .map_or(0, |buffer| buffer.raw_slice().bytes)
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_free(buffer: Handle<RegisteredBuffer>) {
    catch_panic_or((), || {
        let Some(buffer) = buffer.take() else { return };
        if buffer.is_inherited() {
            // This is a forked child. The RDMA memory registration belongs to the parent, so leak
            // the buffer.
            return std::mem::forget(buffer);
        }
        buffer.unregister();
    });
}
