//! C functions that PUT, GET, HEAD and DELETE an object. Also the function that reports which
//! transport the client uses.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.
#![allow(clippy::too_many_arguments)] // The signatures mirror the C API.

use crate::call::{Call, PreparedCall, run_call};
use crate::client::Client;
use crate::error::CallError;
use crate::memory::{ReadDestination, ReleaseFlag, WriteSource, ZERO_COPY_BYTES_MIN};
use crate::options::{CDeleteOptions, CGetOptions, CPutOptions, ObjectName};
use crate::raw::{CStrPtr, DataPtr, Handle, OptionsPtr, OutPtr, ViewPtr};
use crate::views::{ErrorView, ObjectView, object_view, stored_object_view};
use std::ffi::c_char;
use std::sync::Arc;
use tenfour_client::native::{Buffer, Error, GetOptions, Got};

/// Reads an object into the start of `destination`. If the SDK returns the caller's host buffer
/// after the read, nothing accesses that memory any more, so `release_flag` is set.
async fn read_object(
    client: &Client,
    object_name: &ObjectName,
    destination: ReadDestination,
    options: &GetOptions,
    is_registered: bool,
    release_flag: &ReleaseFlag,
) -> Result<Got, CallError> {
    let ObjectName { bucket, key } = object_name;
    let (buffer_bytes, result) = match destination {
        ReadDestination::Host(destination) => (
            destination.len(),
            read_to_host(
                client,
                object_name,
                destination,
                options,
                is_registered,
                release_flag,
            )
            .await,
        ),
        ReadDestination::Device(destination) => (
            destination.len(),
            client
                .sdk
                .get_to_device(bucket, key, &destination, options)
                .await,
        ),
    };
    match result {
        // `InvalidRequest` may mean that the range does not fit in the buffer. To find out, get the
        // range's size with a HEAD.
        Err(error) if error.code() == Some("InvalidRequest") => {
            let (start, end) = client.sdk.head_object(bucket, key, options).await?.range;
            let needed_bytes = end.saturating_sub(start);
            Err(if needed_bytes > buffer_bytes as u64 {
                CallError::buffer_too_small(needed_bytes, buffer_bytes)
            } else {
                error.into()
            })
        }
        result => Ok(result?),
    }
}

async fn read_to_host(
    client: &Client,
    object_name: &ObjectName,
    mut host_buffer: Buffer,
    options: &GetOptions,
    is_registered: bool,
    release_flag: &ReleaseFlag,
) -> Result<Got, Error> {
    let buffer_bytes = host_buffer.len();
    let ObjectName { bucket, key } = object_name;
    let is_too_small_to_register =
        (1..ZERO_COPY_BYTES_MIN).contains(&buffer_bytes) && !is_registered;
    if is_too_small_to_register && client.sdk.transport().await? == "verbs" {
        let pool_buffer = client.sdk.buffer(buffer_bytes).await?;
        let (pool_buffer, result) = client
            .sdk
            .get_object(bucket, key, pool_buffer, options)
            .await;
        if let (Ok(response), Some(filled_pool_buffer)) = (&result, pool_buffer)
            && let (Some(destination), Some(received_data)) = (
                host_buffer.get_mut(..response.bytes),
                filled_pool_buffer.get(..response.bytes),
            )
        {
            destination.copy_from_slice(received_data);
        }
        result
    } else {
        let (returned_buffer, result) = client
            .sdk
            .get_object(bucket, key, host_buffer, options)
            .await;
        if returned_buffer.is_some() {
            drop(returned_buffer);
            release_flag.set();
        }
        result
    }
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_client_transport(
    client: Handle<Client>,
    name: OutPtr<*const c_char>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let name_out = name.require_non_null("name")?;
        let sdk_client = client.sdk.clone();
        let future = async move {
            let transport = sdk_client.transport().await?;
            let transport_names = [c"verbs", c"shm", c"tcp"];
            let c_transport_name = transport_names
                .into_iter()
                .find(|candidate_name| candidate_name.to_bytes() == transport.as_bytes());
            name_out.set(|| c_transport_name.unwrap_or(c"http").as_ptr());
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_get_object(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    data: DataPtr,
    size: usize,
    options: OptionsPtr<CGetOptions>,
    object: OutPtr<ViewPtr<ObjectView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let options = options.read()?;
        let object_name = options.object_name(bucket, key)?;
        let options = options.to_sdk_options()?;
        let (destination, borrowed_memory) =
            client.memory.borrow_for_read(data.to_raw_slice(size)?)?;
        let client = Arc::clone(client);
        let in_reusable_buffer = borrowed_memory.is_registered();
        let release_flag = borrowed_memory.release_flag();
        let future = async move {
            let response = read_object(
                &client,
                &object_name,
                destination,
                &options,
                in_reusable_buffer,
                &release_flag,
            )
            .await?;
            object.set(|| object_view(&response.object, response.range, &response.served.carrier));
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
extern "C" fn tenfour_put_object(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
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
        let (body, borrowed_memory) = client.memory.borrow_for_write(data.to_raw_slice(size)?)?;
        let sdk_client = client.sdk.clone();
        let future = async move {
            let (put_result, version_id) = match &body {
                WriteSource::Host(bytes) => {
                    sdk_client
                        .put_version(&bucket, &key, bytes, &options)
                        .await?
                }
                WriteSource::Device(region) => {
                    sdk_client
                        .put_from_device(&bucket, &key, region, &options)
                        .await?
                }
            };
            let etag = put_result.etag.to_string();
            object.set(|| {
                stored_object_view(
                    size as u64,
                    &etag,
                    version_id.as_deref(),
                    &put_result.served.carrier,
                )
            });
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
extern "C" fn tenfour_head_object(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    options: OptionsPtr<CGetOptions>,
    object: OutPtr<ViewPtr<ObjectView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let options = options.read()?;
        let ObjectName { bucket, key } = options.object_name(bucket, key)?;
        let options = options.to_sdk_options()?;
        let sdk_client = client.sdk.clone();
        let future = async move {
            let head_response = sdk_client.head_object(&bucket, &key, &options).await?;
            object.set(|| {
                object_view(
                    &head_response.object,
                    head_response.range,
                    &head_response.served.carrier,
                )
            });
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_delete_object(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    options: OptionsPtr<CDeleteOptions>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let key = key.to_required_string("key")?;
        let (version_id, precondition) = options.read()?.to_sdk_options()?;
        let sdk_client = client.sdk.clone();
        let future = async move {
            sdk_client
                .delete_version(&bucket, &key, version_id.as_deref(), &precondition)
                .await?;
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, true))
    })
}
