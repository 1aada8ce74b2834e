//! One client, from its making to its end, and its buffers.
//!
//! Invariant: a client ends after its last call, and after whoever was told of that has returned. Whoever frees it finds all of its calls through,
//! but for the one that it is being told of.
#![allow(unsafe_code)] // Functions that C finds by name.

use crate::error::CallError;
use crate::memory::{Memory, RegisteredBuffer};
use crate::options::CClientOptions;
use crate::raw::{Data, Handle, In, OutPtr, ViewPtr};
use crate::views::{ErrorView, catch_or, returned};
use std::cell::Cell;
use std::ffi::c_char;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::runtime::{Builder, Handle as Threads, Runtime};
use tokio::sync::watch;
use tokio::time::timeout;

/// The end of a connection, and of threads, is waited for so long.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "\0");

thread_local! {
    /// The client that this thread is telling C of a call of.
    static TELLS: Cell<*const Client> = const { Cell::new(std::ptr::null()) };
}

/// `tenfour_client`
pub struct Client {
    /// The SDK's.
    pub sdk: tenfour_client::native::Client,
    /// What its calls work in.
    pub memory: Arc<Memory>,
    /// Of its runtime.
    pub threads: Threads,
    runtime: Mutex<Option<Runtime>>,
    /// Calls that run.
    running: watch::Sender<usize>,
    is_closed: watch::Sender<bool>,
}

/// A call runs.
pub struct CallGuard(Arc<Client>);

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.running.send_modify(|count| *count -= 1);
    }
}

impl Client {
    fn connect(options: CClientOptions) -> Result<Self, CallError> {
        let config = options.config()?;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let runtime = Builder::new_multi_thread()
            .worker_threads(cores.clamp(1, 4))
            .thread_name("tenfour")
            .enable_all()
            .build()
            .map_err(|error| CallError::argument(format!("failed to start the client's threads: {error}")))?;
        let sdk = runtime.block_on(tenfour_client::native::Client::connect(config))?;
        Ok(Self {
            memory: Arc::new(Memory::new(sdk.clone())),
            sdk,
            threads: runtime.handle().clone(),
            runtime: Mutex::new(Some(runtime)),
            running: watch::Sender::new(0),
            is_closed: watch::Sender::new(false),
        })
    }

    /// Begins a call, if there can be one.
    pub fn enter(self: &Arc<Self>) -> Result<CallGuard, CallError> {
        if self.memory.is_inherited() {
            let text = "this client was created before a fork: create a new one in the child process";
            return Err(CallError::argument(text.to_owned()));
        }
        self.running.send_modify(|count| *count += 1);
        let running = CallGuard(self.clone());
        if *self.is_closed.borrow() { Err(CallError::cancelled(false)) } else { Ok(running) }
    }

    /// Until the client is freed.
    pub async fn wait_closed(&self) {
        // The sender is ours.
        drop(self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await);
    }

    /// Cancels the calls that run, until no more than so many are left.
    fn cancel_all_but(&self, remaining: usize) {
        self.is_closed.send_replace(true);
        drop(self.threads.block_on(self.running.subscribe().wait_for(|count| *count <= remaining)));
    }

    fn close(&self) {
        let runtime = self.runtime.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(runtime) = runtime else { return };
        self.cancel_all_but(0);
        runtime.block_on(async { drop(timeout(SHUTDOWN_TIMEOUT.scaled(), self.sdk.disconnect()).await) });
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Tells C of a call. Meanwhile this thread may make calls, and even free the client.
pub fn tell(client: &Client, callback: impl FnOnce()) {
    TELLS.set(client);
    catch_or((), callback);
    TELLS.set(std::ptr::null());
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_client_new(
    options: In<CClientOptions>,
    client: OutPtr<Handle<Client>>,
) -> ViewPtr<ErrorView> {
    returned(|| {
        let client = client.required("client")?;
        let connected = Client::connect(options.read()?)?;
        client.set(|| Handle::new(connected));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_client_free(client: Handle<Client>) {
    catch_or((), || {
        let Some(client) = client.take() else { return };
        if client.memory.is_inherited() {
            client.memory.close_inherited();
            // Its threads are the parent's, and so is what devices know of it: nothing can be ended here.
            std::mem::forget(client);
        } else if std::ptr::eq(TELLS.get(), &*client) {
            client.cancel_all_but(1);
            // The last of its calls is through when this has returned.
            drop(std::thread::Builder::new().name("tenfour-end".to_owned()).spawn(move || client.close()));
        } else {
            client.close();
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
    returned(|| {
        let client = client.required("client")?;
        let _running = client.enter()?;
        let buffer = buffer.required("buffer")?;
        let registered = client.memory.allocate(size)?;
        buffer.set(|| Handle::new(registered));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_of(
    client: Handle<Client>,
    data: Data,
    size: usize,
    buffer: OutPtr<Handle<RegisteredBuffer>>,
) -> ViewPtr<ErrorView> {
    returned(|| {
        let client = client.required("client")?;
        let _running = client.enter()?;
        let buffer = buffer.required("buffer")?;
        let registered = client.memory.adopt(data.place(size)?)?;
        buffer.set(|| Handle::new(registered));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_of_device(
    client: Handle<Client>,
    data: Data,
    size: usize,
    buffer: OutPtr<Handle<RegisteredBuffer>>,
) -> ViewPtr<ErrorView> {
    returned(|| {
        let client = client.required("client")?;
        let _running = client.enter()?;
        let buffer = buffer.required("buffer")?;
        let registered = client.memory.adopt_device(data.place(size)?)?;
        buffer.set(|| Handle::new(registered));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_data(buffer: Handle<RegisteredBuffer>) -> Data {
    buffer.share().map_or(Data::NULL, |buffer| Data::of(buffer.place()))
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_size(buffer: Handle<RegisteredBuffer>) -> usize {
    buffer.share().map_or(0, |buffer| buffer.place().bytes)
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_buffer_free(buffer: Handle<RegisteredBuffer>) {
    catch_or((), || {
        let Some(buffer) = buffer.take() else { return };
        if buffer.is_inherited() {
            // A device knows it for the parent.
            return std::mem::forget(buffer);
        }
        buffer.end();
    });
}
