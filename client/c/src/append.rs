//! C functions that append to an object, singly or as a stream, and that wait for appended bytes.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.
#![allow(clippy::too_many_arguments)] // The signatures mirror the C API.

use crate::call::{Call, PreparedCall, run_call};
use crate::client::Client;
use crate::error::CallError;
use crate::memory::{BorrowedMemory, ReadDestination, WriteSource};
use crate::options::{CAppenderOptions, CPutOptions};
use crate::raw::{CStrPtr, DataPtr, Handle, OptionsPtr, OutPtr, ViewPtr};
use crate::views::{ErrorView, ObjectView, catch_panic_or, written_range_view};
use std::sync::Arc;
use std::time::Duration;
use tenfour_client::native::{Appender, Frozen};

/// A stream of appends (`tenfour_appender` in C).
struct OpenAppender {
    sdk: Appender,
    client: Arc<Client>,
}

fn device_memory_error() -> CallError {
    let message = "appends and waiting reads need host memory, but this is GPU memory";
    CallError::invalid_argument(message.to_owned())
}

fn borrow_record(
    client: &Client,
    data: DataPtr,
    size: usize,
) -> Result<(Frozen, BorrowedMemory), CallError> {
    match client.memory.borrow_for_write(data.to_raw_slice(size)?)? {
        (WriteSource::Host(record), borrowed_memory) => Ok((record, borrowed_memory)),
        (WriteSource::Device(_), _) => Err(device_memory_error()),
    }
}

/// Like `run_call`, but takes the client from an appender.
fn run_appender_call<C: Future<Output = Result<(), CallError>> + Send + 'static>(
    appender: &Handle<OpenAppender>,
    call: &Handle<Call>,
    prepare: impl FnOnce(Arc<OpenAppender>) -> Result<PreparedCall<C>, CallError>,
) -> ViewPtr<ErrorView> {
    let appender = appender.required("appender");
    let client = appender.clone().map(|appender| appender.client.clone());
    run_call(client, call, |_| prepare(appender?))
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_append_object(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    offset: u64,
    data: DataPtr,
    size: usize,
    options: OptionsPtr<CPutOptions>,
    object: OutPtr<ViewPtr<ObjectView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let key = key.to_required_string("key")?;
        let options = options.read()?.to_sdk_options()?;
        let (body, borrowed_memory) = borrow_record(client, data, size)?;
        let sdk_client = client.sdk.clone();
        let future = async move {
            let appended = sdk_client
                .append_object(&bucket, &key, offset, &body, &options)
                .await?;
            let etag = appended.etag.to_string();
            let transport = &appended.served.carrier;
            object.set(|| written_range_view(offset, appended.size, &etag, None, transport));
            Ok(())
        };
        Ok(PreparedCall {
            future,
            borrowed_memory: vec![borrowed_memory],
            is_mutating: true,
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_read_beyond(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    offset: u64,
    data: DataPtr,
    size: usize,
    timeout_ms: i64,
    count: OutPtr<usize>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let key = key.to_required_string("key")?;
        let count_out = count.require_non_null("count")?;
        if size == 0 {
            let message = "the buffer of a waiting read must not be empty";
            return Err(CallError::invalid_argument(message.to_owned()));
        }
        let timeout = u64::try_from(timeout_ms).map_or(Duration::MAX, Duration::from_millis);
        let (ReadDestination::Host(mut buffer), borrowed_memory) =
            client.memory.borrow_for_read(data.to_raw_slice(size)?)?
        else {
            return Err(device_memory_error());
        };
        let sdk_client = client.sdk.clone();
        let future = async move {
            let bytes = sdk_client
                .read_beyond(&bucket, &key, offset, size, timeout)
                .await?;
            let destination = buffer.get_mut(..bytes.len()).ok_or_else(CallError::bug)?;
            destination.copy_from_slice(&bytes);
            count_out.set(|| bytes.len());
            Ok(())
        };
        Ok(PreparedCall {
            future,
            borrowed_memory: vec![borrowed_memory],
            is_mutating: false,
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_new(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    options: OptionsPtr<CAppenderOptions>,
    appender: OutPtr<Handle<OpenAppender>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let key = key.to_required_string("key")?;
        let options = options.read()?.to_sdk_options()?;
        let appender_out = appender.require_non_null("appender")?;
        let client = client.clone();
        let future = async move {
            let sdk = client.sdk.appender(&bucket, &key, &options).await?;
            appender_out.set(|| Handle::new(OpenAppender { sdk, client }));
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_append(
    appender: Handle<OpenAppender>,
    data: DataPtr,
    size: usize,
    end_offset: OutPtr<u64>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_appender_call(&appender, &call, |appender| {
        let (record, borrowed_memory) = borrow_record(&appender.client, data, size)?;
        let future = async move {
            let record_end = appender.sdk.append(&record).await?;
            end_offset.set(|| record_end);
            Ok(())
        };
        Ok(PreparedCall {
            future,
            borrowed_memory: vec![borrowed_memory],
            // A cancelled call has queued nothing.
            is_mutating: false,
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_end_offset(appender: Handle<OpenAppender>) -> u64 {
    let appender = appender.clone_arc();
    appender.map_or(0, |appender| appender.sdk.end_offset())
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_durable_offset(appender: Handle<OpenAppender>) -> u64 {
    let appender = appender.clone_arc();
    appender.map_or(0, |appender| appender.sdk.durable_offset())
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_wait_durable(
    appender: Handle<OpenAppender>,
    offset: u64,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_appender_call(&appender, &call, |appender| {
        let future = async move {
            appender.sdk.wait_durable(offset).await?;
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, true))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_flush(
    appender: Handle<OpenAppender>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_appender_call(&appender, &call, |appender| {
        let future = async move {
            appender.sdk.flush().await?;
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, true))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_close(
    appender: Handle<OpenAppender>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_appender_call(&appender, &call, |appender| {
        let future = async move {
            appender.sdk.close().await?;
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, true))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_appender_free(appender: Handle<OpenAppender>) {
    catch_panic_or((), || {
        if let Some(appender) = appender.take()
            && appender.client.memory.is_inherited()
        {
            // In a forked child, the appender's locks may be held by the parent's threads.
            std::mem::forget(appender);
        }
    });
}
