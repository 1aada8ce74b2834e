//! C functions that open objects and read from the resulting handles. A read either copies into the
//! caller's buffer, or returns a read-only pointer to the data (`tenfour_view`).
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.

use crate::call::{Call, PreparedCall, run_call};
use crate::client::Client;
use crate::error::CallError;
use crate::memory::{ReadDestination, ZERO_COPY_BYTES_MIN};
use crate::options::COpenOptions;
use crate::raw::{ArrayPtr, CStrPtr, DataPtr, Handle, OptionsPtr, OutPtr, View, ViewPtr};
use crate::views::{
    BatchView, ErrorView, ObjectView, ResultView, batch_view, catch_panic_or, object_view,
};
use std::ffi::c_char;
use std::sync::Arc;
use tenfour_client::native::{Error, ObjectHandle, OpenOptions, ReadMode};

/// An open object (`tenfour_handle` in C).
struct OpenObject {
    client: Arc<Client>,
    sdk_handle: ObjectHandle,
    /// The object key as a NUL-terminated string, for `tenfour_handle_key`.
    c_key: String,
}

/// Mirrors `tenfour_view` in `tenfour.h`.
#[repr(C)]
struct DataView {
    data: *const u8,
    size: usize,
}

impl View for DataView {
    type Owner = Box<dyn AsRef<[u8]> + Send>;
}

fn wrap_sdk_handle(client: &Arc<Client>, handle: ObjectHandle) -> Handle<OpenObject> {
    Handle::new(OpenObject {
        client: client.clone(),
        c_key: format!("{}\0", handle.key()),
        sdk_handle: handle,
    })
}

fn object_view_from_handle(handle: &ObjectHandle) -> ViewPtr<ObjectView> {
    object_view(handle.object(), (0, handle.size()), "")
}

fn batch_view_from_open_results(
    client: &Arc<Client>,
    results: impl IntoIterator<Item = Result<ObjectHandle, Error>>,
) -> ViewPtr<BatchView> {
    let to_result_view = |result: Result<ObjectHandle, Error>| match result {
        Ok(sdk_handle) => ResultView::success(object_view_from_handle(&sdk_handle), 0)
            .with_handle(wrap_sdk_handle(client, sdk_handle)),
        Err(error) => ResultView::failure(&error.into()),
    };
    batch_view(results.into_iter().map(to_result_view).collect())
}

fn parse_batch_open_options(options: OptionsPtr<COpenOptions>) -> Result<OpenOptions, CallError> {
    let options = options.read()?.to_sdk_options()?;
    if options.version.is_some() {
        let message = "a version id belongs to one object: pass it to tenfour_open, or omit it";
        return Err(CallError::invalid_argument(message.to_owned()));
    }
    Ok(options)
}

/// Like `run_call`, but takes the client from an open object. `prepare` also receives the Rust
/// SDK's handle for that object.
fn run_handle_call<C: Future<Output = Result<(), CallError>> + Send + 'static>(
    handle: &Handle<OpenObject>,
    call: &Handle<Call>,
    prepare: impl FnOnce(&Arc<Client>, ObjectHandle) -> Result<PreparedCall<C>, CallError>,
) -> ViewPtr<ErrorView> {
    let open_object = handle.required("handle");
    let client = open_object
        .clone()
        .map(|open_object| open_object.client.clone());
    run_call(client, call, |client| {
        prepare(client, open_object?.sdk_handle.clone())
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_open(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    options: OptionsPtr<COpenOptions>,
    handle: OutPtr<Handle<OpenObject>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let key = key.to_required_string("key")?;
        let options = options.read()?.to_sdk_options()?;
        let handle_out = handle.require_non_null("handle")?;
        let client = client.clone();
        let future = async move {
            let sdk_handle = client.sdk.open(&bucket, &key, &options).await?;
            handle_out.set(|| wrap_sdk_handle(&client, sdk_handle));
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_open_many(
    client: Handle<Client>,
    bucket: CStrPtr,
    keys: ArrayPtr<CStrPtr>,
    count: usize,
    options: OptionsPtr<COpenOptions>,
    batch: OutPtr<ViewPtr<BatchView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let keys = keys.to_vec(count, "keys")?.into_iter();
        let keys: Vec<String> = keys
            .map(|key| key.to_required_string("key"))
            .collect::<Result<_, _>>()?;
        let options = parse_batch_open_options(options)?;
        let batch_out = batch.require_non_null("batch")?;
        let client = client.clone();
        let future = async move {
            let open_results = client.sdk.open_many(&bucket, &keys, &options).await;
            batch_out.set(|| batch_view_from_open_results(&client, open_results));
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_open_prefix(
    client: Handle<Client>,
    bucket: CStrPtr,
    prefix: CStrPtr,
    options: OptionsPtr<COpenOptions>,
    batch: OutPtr<ViewPtr<BatchView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let prefix = prefix.to_optional_string("prefix")?.unwrap_or_default();
        let options = parse_batch_open_options(options)?;
        let batch_out = batch.require_non_null("batch")?;
        let client = client.clone();
        let future = async move {
            let sdk_handles = client.sdk.open_prefix(&bucket, &prefix, &options).await?;
            batch_out
                .set(|| batch_view_from_open_results(&client, sdk_handles.into_iter().map(Ok)));
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

/// Fast path for reading an object whose data is memory-mapped into this process. Copies the data
/// without entering the Tokio runtime, because entering it costs more than a small copy.
///
/// Returns the number of bytes read, or `None` if the read must take the normal path. Also returns
/// `None` for invalid arguments, which the normal path then reports.
fn try_read_mapped(
    handle: &Handle<OpenObject>,
    offset: u64,
    data: DataPtr,
    size: usize,
    call: &Handle<Call>,
) -> Option<usize> {
    let open_object = handle.clone_arc()?;
    if call
        .clone_arc()
        .is_some_and(|call| !call.may_return_directly())
    {
        return None;
    }
    let _call_guard = open_object.client.register_call().ok()?;
    let read_mapped =
        |destination: &mut [u8]| open_object.sdk_handle.try_read_at(offset, destination);
    open_object
        .client
        .memory
        .fill_host_memory(data.to_raw_slice(size).ok()?, read_mapped)?
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_read(
    handle: Handle<OpenObject>,
    offset: u64,
    data: DataPtr,
    size: usize,
    count: OutPtr<usize>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    if let Some(bytes_read) =
        catch_panic_or(None, || try_read_mapped(&handle, offset, data, size, &call))
    {
        count.set(|| bytes_read);
        return ViewPtr::NULL;
    }
    run_handle_call(&handle, &call, |client, sdk_handle| {
        let (destination, borrowed_memory) =
            client.memory.borrow_for_read(data.to_raw_slice(size)?)?;
        let uses_intermediate_copy = size < ZERO_COPY_BYTES_MIN && !borrowed_memory.is_registered();
        let future = async move {
            let bytes_read = match destination {
                ReadDestination::Host(mut buffer) if uses_intermediate_copy => {
                    sdk_handle.read_at(offset, &mut buffer).await?
                }
                ReadDestination::Host(buffer) => sdk_handle.read_into(offset, buffer).await.1?,
                ReadDestination::Device(region) => {
                    sdk_handle.read_to_device(offset, &region).await?
                }
            };
            count.set(|| bytes_read);
            Ok(())
        };
        Ok(PreparedCall {
            future,
            borrowed_memory: vec![borrowed_memory],
            is_mutating: false,
        })
    })
}

async fn read_into_new_vec(
    handle: &ObjectHandle,
    offset: u64,
    size: usize,
) -> Result<Vec<u8>, CallError> {
    let mut data = Vec::new();
    data.try_reserve_exact(size).map_err(|_| {
        CallError::invalid_argument(format!(
            "failed to allocate {size} bytes for a view of the object: request a shorter range"
        ))
    })?;
    data.resize(size, 0);
    handle.read_at(offset, &mut data).await?;
    Ok(data)
}

fn new_data_view(owner: Box<dyn AsRef<[u8]> + Send>) -> ViewPtr<DataView> {
    let bytes: &[u8] = (*owner).as_ref();
    let size = bytes.len();
    let data = bytes.first().map_or(std::ptr::null(), |_| bytes.as_ptr());
    ViewPtr::new(DataView { data, size }, owner)
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_view(
    handle: Handle<OpenObject>,
    offset: u64,
    size: usize,
    view: OutPtr<ViewPtr<DataView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_handle_call(&handle, &call, |_, sdk_handle| {
        let view_out = view.require_non_null("view")?;
        let length = sdk_handle.size().saturating_sub(offset).min(size as u64);
        let future = async move {
            let data_owner: Box<dyn AsRef<[u8]> + Send> = match sdk_handle
                .try_view(offset..offset + length)
            {
                Some(mapped_view) => Box::new(mapped_view),
                None => Box::new(read_into_new_vec(&sdk_handle, offset, length as usize).await?),
            };
            view_out.set(|| new_data_view(data_owner));
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_view_free(view: ViewPtr<DataView>) {
    catch_panic_or((), || view.free());
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_load(
    handle: Handle<OpenObject>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_handle_call(&handle, &call, |_, sdk_handle| {
        let future = async move { Ok(sdk_handle.load().await?) };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_close(
    handle: Handle<OpenObject>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_handle_call(&handle, &call, |_, sdk_handle| {
        let future = async move {
            sdk_handle.close().await;
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_key(
    handle: Handle<OpenObject>,
    length: OutPtr<usize>,
) -> *const c_char {
    handle.clone_arc().map_or(std::ptr::null(), |open_object| {
        length.set(|| open_object.sdk_handle.key().len());
        open_object.c_key.as_ptr().cast()
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_object(handle: Handle<OpenObject>) -> ViewPtr<ObjectView> {
    let open_object = handle.clone_arc();
    open_object.map_or(ViewPtr::NULL, |open_object| {
        object_view_from_handle(&open_object.sdk_handle)
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_mode(handle: Handle<OpenObject>) -> *const c_char {
    catch_panic_or(std::ptr::null(), || {
        let open_object = handle.clone_arc();
        match open_object.map(|open_object| open_object.sdk_handle.mode()) {
            Some(ReadMode::Mapped) => c"mapped".as_ptr(),
            Some(ReadMode::RdmaRead) => c"rdma-read".as_ptr(),
            Some(ReadMode::Request) => c"request".as_ptr(),
            Some(ReadMode::Unpinned) => c"unpinned".as_ptr(),
            Some(ReadMode::Closed) => c"closed".as_ptr(),
            None => std::ptr::null(),
        }
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_handle_free(handle: Handle<OpenObject>) {
    catch_panic_or((), || {
        if let Some(open_object) = handle.take()
            && open_object.client.memory.is_inherited()
        {
            // This is a forked child. Dropping the object would close a handle that the parent
            // still uses, so leak it.
            std::mem::forget(open_object);
        }
    });
}
