//! Opens object handles, each of which reads one version of an object. A handle is normally bound
//! to a gateway session, which keeps the version readable. If that session ends, the handle reopens
//! the same version and is bound to the new session.

use super::{HandleInner, ObjectHandle, replace_locked};
use crate::native::binding::{HandleBinding, OpenItemResult, SessionPin, is_version_gone};
use crate::native::error::permanent_error;
use crate::native::{Client, Error, ListOptions};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use tenfour_types::native::batch::BATCH_ITEMS_MAX;
use tenfour_types::native::{self, Conditions, Entry, ObjectInfo};
use tokio::task::JoinSet;

/// Maximum number of objects that one `open_many` call opens or loads concurrently. It is half of a
/// connection's limit on requests in flight, which leaves the other half for other calls.
const CONCURRENT_OPENS_MAX: usize = native::OUTSTANDING_REQUESTS_MAX / 2;

/// Options for opening objects.
#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    /// The id of the version to open; the current version by default. Only [`Client::open`] accepts
    /// a version id.
    pub version: Option<String>,
    /// Whether to load the object into the gateway's memory, where the client can read it without
    /// sending requests (one-sided reads). If set, the open returns only once the object is loaded.
    /// If loading fails, the open still succeeds, and reads send requests. [`ObjectHandle::mode`]
    /// shows how reads are served, and [`ObjectHandle::load`] reports why loading failed.
    pub one_sided: bool,
    /// Uses RDMA READs over `tcp` too, where the gateway's CPU emulates them. This lets tests run
    /// the `verbs` code path without an RDMA device.
    #[doc(hidden)]
    pub emulates_one_sided: bool,
}

impl Client {
    /// Opens an object. The handle keeps reading the opened version even after an overwrite, an
    /// append or a delete. That guarantee lasts until the handle is closed, its connection ends, or
    /// the user loses permission to read the object.
    pub async fn open(
        &self,
        bucket: &str,
        key: &str,
        options: &OpenOptions,
    ) -> Result<ObjectHandle, Error> {
        let version_id = options.version.as_deref();
        let binding_and_object =
            HandleBinding::open(self, (bucket, key), version_id, Conditions::default()).await?;
        Ok(self
            .finish_opening(bucket, key, binding_and_object, options)
            .await)
    }

    /// Creates the handle. If `options.one_sided` is set, also asks the gateway to load the object.
    async fn finish_opening(
        &self,
        bucket: &str,
        key: &str,
        (binding, object): (HandleBinding, ObjectInfo),
        options: &OpenOptions,
    ) -> ObjectHandle {
        let handle = ObjectHandle {
            inner: Arc::new(HandleInner {
                client: self.clone(),
                bucket: bucket.to_owned(),
                key: key.to_owned(),
                object,
                options: options.clone(),
                binding: RwLock::new(Some(Arc::new(binding))),
                reopen_lock: tokio::sync::Mutex::default(),
                load_lock: tokio::sync::Mutex::default(),
                was_load_requested: AtomicBool::new(false),
                loaded_copy: RwLock::default(),
                reload_at: RwLock::default(),
                checksum_mismatch_count: AtomicU64::new(0),
            }),
        };
        if options.one_sided {
            handle.clone().load_if_possible().await;
        }
        handle
    }

    /// Opens several objects, with one request for every 1,024 keys, and returns a result for each
    /// key, in order. The objects are not opened atomically, so the handles do not form a snapshot.
    pub async fn open_many(
        &self,
        bucket: &str,
        keys: &[impl AsRef<str> + Sync],
        options: &OpenOptions,
    ) -> Vec<Result<ObjectHandle, Error>> {
        if let Err(error) = require_no_version_id(options) {
            return vec![Err(error); keys.len()];
        }
        let keys: Vec<String> = keys.iter().map(|key| key.as_ref().to_owned()).collect();
        let mut results = Vec::with_capacity(keys.len());
        for batch_keys in keys.chunks(BATCH_ITEMS_MAX) {
            // Open in a separate task. If this call is cancelled, the task still receives the
            // gateway's handles and closes them, so they do not leak.
            let open_future =
                SessionPin::open_batch(self.clone(), bucket.to_owned(), batch_keys.to_vec());
            // If the whole batch fails, ignore the error. `finish_opening_batch` then opens each
            // key individually, with retries.
            let batch_results = match tokio::spawn(open_future).await {
                Ok(Ok(Some(item_results))) => item_results,
                _ => Vec::new(),
            };
            results.extend(
                self.finish_opening_batch(bucket, batch_keys, batch_results, options)
                    .await,
            );
        }
        results
    }

    /// Turns the results of a batch open into handles. Opens a key individually if it has no
    /// result, or if its result is a retryable error.
    async fn finish_opening_batch(
        &self,
        bucket: &str,
        keys: &[String],
        batch_results: Vec<OpenItemResult>,
        options: &OpenOptions,
    ) -> Vec<Result<ObjectHandle, Error>> {
        let mut results = vec![Err(Error::Broken); keys.len()];
        let mut tasks = JoinSet::new();
        let mut batch_results = batch_results.into_iter();
        let mut next_index = 0;
        loop {
            while tasks.len() < CONCURRENT_OPENS_MAX && next_index < keys.len() {
                let client = self.clone();
                let options = options.clone();
                let index = next_index;
                let bucket = bucket.to_owned();
                let key = keys[index].clone();
                let batch_result = batch_results.next();
                tasks.spawn(async move {
                    let result = match batch_result {
                        Some(Ok((pin, object))) => {
                            let binding_and_object = (HandleBinding::Pinned(pin), object);
                            Ok(client
                                .finish_opening(&bucket, &key, binding_and_object, &options)
                                .await)
                        }
                        Some(Err(failure)) if !failure.error.is_retryable() => Err(failure.error),
                        _ => client.open(&bucket, &key, &options).await,
                    };
                    (index, result)
                });
                next_index += 1;
            }
            match tasks.join_next().await {
                Some(Ok((index, result))) => results[index] = result,
                Some(Err(error)) => {
                    tracing::error!(%error, "failed to open an object: its task panicked or was cancelled");
                }
                None => return results,
            }
        }
    }

    /// Opens all objects whose keys start with `prefix`, in key order. Skips objects that are
    /// deleted after they are listed. Any other failure closes all the handles and fails the call.
    pub async fn open_prefix(
        &self,
        bucket: &str,
        prefix: &str,
        options: &OpenOptions,
    ) -> Result<Vec<ObjectHandle>, Error> {
        require_no_version_id(options)?;
        let mut list_options = ListOptions {
            prefix: prefix.to_owned(),
            ..ListOptions::default()
        };
        let mut handles = Vec::new();
        loop {
            let page = self.list(bucket, &list_options).await?;
            let mut keys = Vec::new();
            for entry in page.entries {
                if let Entry::Object { key, .. } = entry {
                    keys.push(key);
                }
            }
            for result in self.open_many(bucket, &keys, options).await {
                match result {
                    Err(error) if error.code() == Some("NoSuchKey") => {}
                    result => handles.push(result?),
                }
            }
            match page.next {
                Some(token) => list_options.from = native::From::Token(token),
                None => return Ok(handles),
            }
        }
    }
}

fn is_access_denied(error: &Error) -> bool {
    error.code() == Some("AccessDenied")
}

fn require_no_version_id(options: &OpenOptions) -> Result<(), Error> {
    match options.version {
        Some(_) => Err(Error::Config(
            "a version id belongs to one object: pass it to `open`, or omit it".to_owned(),
        )),
        None => Ok(()),
    }
}

impl ObjectHandle {
    /// Asks the gateway to load the object, and only logs a failure. The future is boxed because it
    /// is recursive: `load` may call `reopen`, which calls this function.
    pub(super) fn load_if_possible(self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            if let Err(error) = self.load().await {
                tracing::debug!(%error, key = self.key(), "failed to load an open object for one-sided reads; reading it with requests instead");
            }
        })
    }

    /// Opens the same object version again, after a read through `failed_binding` has failed. Does
    /// nothing if another read has already replaced that binding. The gateway checks permissions as
    /// for any other open.
    pub(super) async fn reopen(&self, failed_binding: &Arc<HandleBinding>) -> Result<(), Error> {
        let inner = &*self.inner;
        let _guard = inner.reopen_lock.lock().await;
        if !Arc::ptr_eq(&self.current_binding()?, failed_binding) {
            return Ok(());
        }
        replace_locked(&inner.loaded_copy, None);
        let bucket_and_key = (self.bucket(), self.key());
        let open_version = |version_id| {
            HandleBinding::open(
                &inner.client,
                bucket_and_key,
                version_id,
                self.same_version_conditions(),
            )
        };
        // Opening by version id needs the `s3:GetObjectVersion` permission. If the caller gave no
        // version id, avoid that by first trying the current version, on condition that its ETag is
        // unchanged.
        let mut result = open_version(inner.options.version.as_deref()).await;
        if result.as_ref().is_err_and(is_version_gone)
            && inner.options.version.is_none()
            && let Some(version_id) = inner.object.version_id()
        {
            result = open_version(Some(version_id)).await;
            if result.as_ref().is_err_and(is_access_denied) {
                let message = format!(
                    "Cannot reopen {}: the opened version is no longer current, and opening it by \
                     version id requires the s3:GetObjectVersion permission.",
                    self.key()
                );
                return Err(permanent_error("StaleHandle", message));
            }
        }
        let (binding, _) = result.map_err(|error| self.explain_reopen_error(error))?;
        let binding_guard = inner.binding.write();
        if let Some(current_binding) = &mut *binding_guard.unwrap_or_else(PoisonError::into_inner) {
            *current_binding = Arc::new(binding);
        }
        if inner.was_load_requested.load(Ordering::Relaxed) {
            tokio::spawn(self.clone().load_if_possible());
        }
        Ok(())
    }

    fn explain_reopen_error(&self, error: Error) -> Error {
        if is_access_denied(&error) {
            let message = format!(
                "Access denied while reopening object {}. Either the user has lost permission to \
                 read the object, or it was deleted and the user lacks s3:ListBucket.",
                self.key()
            );
            return permanent_error("AccessDenied", message);
        }
        if !is_version_gone(&error) {
            return error;
        }
        let message = format!(
            "The opened version of {} was overwritten, appended to or deleted, and the gateway no \
             longer retains it for this handle. Open the object again to read its current version.",
            self.key()
        );
        permanent_error("StaleHandle", message)
    }
}
