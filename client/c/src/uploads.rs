//! C functions for multipart uploads. The upload's handle records the uploaded parts, so the caller
//! does not have to list them to complete the upload.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.

use crate::call::{Call, PreparedCall, run_call};
use crate::client::Client;
use crate::error::CallError;
use crate::memory::WriteSource;
use crate::options::CPutOptions;
use crate::raw::{CStrPtr, DataPtr, Handle, OptionsPtr, OutPtr, ViewPtr};
use crate::views::{ErrorView, ObjectView, catch_panic_or, stored_object_view};
use std::collections::BTreeMap;
use std::ffi::{CString, c_char};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tenfour_client::native::{CompleteOptions, NamedPart, Precondition, PutOptions};

/// A multipart upload in progress (`tenfour_upload` in C).
pub struct Upload {
    client: Arc<Client>,
    bucket: String,
    key: String,
    upload_id: String,
    /// `upload_id` as a C string.
    c_upload_id: CString,
    /// The condition on the existing object (`if_match` or `only_if_absent`). It is checked when
    /// the upload is completed, not when it is created.
    precondition: Precondition,
    /// Uploaded parts and their sizes, by part number.
    parts_and_sizes: Mutex<BTreeMap<u32, (NamedPart, u64)>>,
}

impl Upload {
    fn lock_parts(&self) -> MutexGuard<'_, BTreeMap<u32, (NamedPart, u64)>> {
        self.parts_and_sizes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Like `run_call`, but takes the client from an upload.
fn run_upload_call<C: Future<Output = Result<(), CallError>> + Send + 'static>(
    upload: &Handle<Upload>,
    call: &Handle<Call>,
    prepare: impl FnOnce(Arc<Upload>) -> Result<PreparedCall<C>, CallError>,
) -> ViewPtr<ErrorView> {
    let upload = upload.required("upload");
    let client = upload.clone().map(|upload| upload.client.clone());
    run_call(client, call, |_| prepare(upload?))
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_upload_new(
    client: Handle<Client>,
    bucket: CStrPtr,
    key: CStrPtr,
    options: OptionsPtr<CPutOptions>,
    upload: OutPtr<Handle<Upload>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let key = key.to_required_string("key")?;
        let upload_out = upload.require_non_null("upload")?;
        let PutOptions {
            headers,
            precondition,
            ..
        } = options.read()?.to_sdk_options()?;
        let client = client.clone();
        let future = async move {
            let upload_id = client
                .sdk
                .create_upload(&bucket, &key, &headers, None)
                .await?;
            let c_upload_id = CString::new(upload_id.as_str()).unwrap_or_default();
            let parts_and_sizes = Mutex::default();
            upload_out.set(|| {
                Handle::new(Upload {
                    client,
                    bucket,
                    key,
                    upload_id,
                    c_upload_id,
                    precondition,
                    parts_and_sizes,
                })
            });
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, true))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_upload_part(
    upload: Handle<Upload>,
    part_number: u32,
    data: DataPtr,
    size: usize,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_upload_call(&upload, &call, |upload| {
        let (body, borrowed_memory) = upload
            .client
            .memory
            .borrow_for_write(data.to_raw_slice(size)?)?;
        let future = async move {
            let Upload {
                client,
                bucket,
                key,
                upload_id,
                ..
            } = &*upload;
            let sdk_client = &client.sdk;
            let options = PutOptions::default();
            let uploaded_part = match &body {
                WriteSource::Host(bytes) => {
                    sdk_client
                        .upload_part(bucket, key, upload_id, part_number, bytes, &options)
                        .await?
                }
                WriteSource::Device(region) => {
                    sdk_client
                        .upload_part_from_device(
                            bucket,
                            key,
                            upload_id,
                            part_number,
                            region,
                            &options,
                        )
                        .await?
                }
            };
            let part = NamedPart {
                number: part_number,
                etag: uploaded_part.etag,
                checksum: None,
            };
            upload.lock_parts().insert(part_number, (part, size as u64));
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
extern "C" fn tenfour_upload_complete(
    upload: Handle<Upload>,
    object: OutPtr<ViewPtr<ObjectView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_upload_call(&upload, &call, |upload| {
        let (parts, part_sizes): (Vec<NamedPart>, Vec<u64>) =
            upload.lock_parts().values().cloned().unzip();
        if parts.is_empty() {
            return Err(CallError::invalid_argument(
                "no parts were uploaded: upload at least one, or abort the upload".to_owned(),
            ));
        }
        let future = async move {
            let Upload {
                client,
                bucket,
                key,
                upload_id,
                ..
            } = &*upload;
            let object_size = part_sizes.iter().sum();
            let precondition = upload.precondition.clone();
            let options = CompleteOptions {
                precondition,
                size: Some(object_size),
                ..CompleteOptions::default()
            };
            let (completed_object, version_id) = client
                .sdk
                .complete_version(bucket, key, upload_id, &parts, &options)
                .await?;
            object.set(|| {
                stored_object_view(
                    object_size,
                    &completed_object.etag.to_string(),
                    version_id.as_deref(),
                    &completed_object.served.carrier,
                )
            });
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, true))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_upload_abort(
    upload: Handle<Upload>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_upload_call(&upload, &call, |upload| {
        let future = async move {
            let Upload {
                client,
                bucket,
                key,
                upload_id,
                ..
            } = &*upload;
            Ok(client.sdk.abort_upload(bucket, key, upload_id).await?)
        };
        Ok(PreparedCall::without_memory(future, true))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_upload_id(upload: Handle<Upload>) -> *const c_char {
    // The string stays valid until C frees the upload's handle.
    upload
        .clone_arc()
        .map_or(std::ptr::null(), |upload| upload.c_upload_id.as_ptr())
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_upload_free(upload: Handle<Upload>) {
    catch_panic_or((), || drop(upload.take()));
}
