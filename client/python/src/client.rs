//! The class `tenfour._native.NativeClient`. Its methods take plain arguments and return tuples,
//! which `python/tenfour` wraps in named types.

use crate::calls::{BUFFER_TOO_SMALL, ClientCore, INITIAL_READ_BYTES, ReadRequest, ReadResult};
use crate::completion::{Call, Cleanup};
use crate::errors;
use crate::memory::{Memory, PythonMemory, writable_slice};
use crate::parts::Upload;
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::{Bound, PyAny, PyErr, PyResult, Python, pyclass, pymethods};
use pyo3::types::PyBytes;
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tenfour_client::native::{
    Client, ClientConfig, CustomerKey, ETag, Endpoint, Entry, Error, From as ListFrom, GetOptions,
    Headers, ListOptions, ObjectInfo, Precondition, PutMode, PutOptions, Stored, VersionEntry,
    parse_etag,
};
use tenfour_types::limits::{PART_BYTES_MIN, PUT_BYTES_MAX};
use tenfour_types::native::VersionSelector;

/// The result of a GET or HEAD as returned to Python: size, ETag, modification time (Unix ms),
/// headers, the range that was read, the client-to-gateway transport, and the gateway-to-node
/// transport.
pub type ReadResultTuple = (
    u64,
    String,
    u64,
    Vec<(String, String)>,
    (u64, u64),
    String,
    String,
);
/// The ETag, the client-to-gateway transport, the gateway-to-node transport, and the version id.
pub type StoredTuple = (String, String, String, Option<String>);
/// An object's size, ETag, modification time (Unix ms) and headers.
pub type ObjectTuple = (u64, String, u64, Vec<(String, String)>);
/// One page of an object listing: the objects, the common prefixes, and the continuation token.
/// Each object is (key, size, ETag, modification time in Unix ms).
type ObjectPage = (Vec<(String, u64, String, u64)>, Vec<String>, Option<String>);
/// One object version: version id, whether it is the latest, whether it is a delete marker, size,
/// ETag, and modification time (Unix ms).
type VersionTuple = (String, bool, bool, u64, String, u64);
/// One page of a version listing: the entries and the continuation token. An entry is either (key,
/// `Some(version)`) or (common prefix, `None`).
type VersionPage = (Vec<(String, Option<VersionTuple>)>, Option<String>);

/// The client class that Python sees. Its methods may be called concurrently from any number of
/// threads.
#[pyclass(frozen, module = "tenfour._native")]
pub struct NativeClient {
    shared_core: Mutex<Option<Arc<ClientCore>>>,
    /// Used to detect a fork. A child process inherits the client's memory, but none of the
    /// client's threads.
    creator_pid: u32,
}

#[pymethods]
impl NativeClient {
    #[new]
    #[allow(clippy::too_many_arguments)] // Only the Python wrapper class calls this, and it provides the keyword arguments.
    fn new(
        py: Python<'_>,
        endpoints: Vec<String>,
        http: Option<String>,
        access_key: &str,
        secret_key: &str,
        session_token: Option<String>,
        region: String,
        pool_bytes: usize,
        zero_copy_from: usize,
        kept_bytes: usize,
        part_bytes: usize,
        connect_timeout_s: f64,
        answer_timeout_s: f64,
        attempts: u32,
        patience_s: f64,
        overwrite: bool,
        traffic_class: u8,
        wire_encryption: &str,
        customer_key: Option<&[u8]>,
        discover: bool,
        ca_bundle: Option<PathBuf>,
    ) -> PyResult<Self> {
        if pool_bytes < INITIAL_READ_BYTES {
            let message =
                format!("pool_bytes must be at least {INITIAL_READ_BYTES}, got {pool_bytes}");
            return Err(PyValueError::new_err(message));
        }
        if !(PART_BYTES_MIN..=PUT_BYTES_MAX).contains(&(part_bytes as u64)) {
            let message = format!(
                "part_bytes must be between {PART_BYTES_MIN} and {PUT_BYTES_MAX}, got {part_bytes}"
            );
            return Err(PyValueError::new_err(message));
        }
        let mut config = ClientConfig {
            session_token,
            ..ClientConfig::new(access_key, secret_key)
        };
        let parse_endpoint = |text: &String| text.parse::<Endpoint>();
        let endpoints: Result<Vec<Endpoint>, _> = endpoints.iter().map(parse_endpoint).collect();
        config.endpoints = endpoints.map_err(|error| PyValueError::new_err(error.to_string()))?;
        config.fallback_http = http;
        config.region = region;
        config.pool_bytes = pool_bytes;
        config.tunables.traffic_class = traffic_class;
        config.encryption = wire_encryption.parse().map_err(|error| {
            PyValueError::new_err(format!("invalid wire_encryption option: {error}"))
        })?;
        config.customer_key = customer_key.map(parse_customer_key).transpose()?;
        config.connect_deadline = parse_timeout(connect_timeout_s)?;
        config.answer_deadline = parse_timeout(answer_timeout_s)?;
        config.retry.attempts_max = attempts;
        config.retry.overwrite = overwrite;
        config.retry.patience = Duration::try_from_secs_f64(patience_s).map_err(|_| {
            PyValueError::new_err(format!(
                "invalid retry timeout (the patience option): {patience_s} seconds; it must be finite and \
                 not negative"
            ))
        })?;
        let connect = async move {
            match discover {
                true => Client::discover(config, ca_bundle.as_deref()).await,
                false => Client::connect(config).await,
            }
        };
        let core = ClientCore::connect(py, connect, zero_copy_from, kept_bytes, part_bytes)?;
        Ok(Self {
            shared_core: Mutex::new(Some(Arc::new(core))),
            creator_pid: std::process::id(),
        })
    }

    #[allow(clippy::too_many_arguments)] // As above.
    fn put(
        &self,
        py: Python<'_>,
        bucket: String,
        key: String,
        data: &Bound<'_, PyAny>,
        headers: Vec<(String, String)>,
        if_match: Option<&str>,
        only_if_absent: bool,
        mode: &str,
        wants_fast_etag: bool,
    ) -> PyResult<Call> {
        let core = self.core(py)?;
        let precondition = parse_precondition(if_match, only_if_absent)?;
        let mode = match mode {
            "auto" => PutMode::Auto,
            "push" => PutMode::Push,
            "pull" => PutMode::Pull,
            _ => {
                return Err(PyValueError::new_err(format!(
                    "invalid mode {mode:?}: must be auto, push or pull"
                )));
            }
        };
        let memory = core.resolve_memory(py, Memory::from_object(data)?)?;
        let options = PutOptions {
            headers: Headers(headers),
            precondition,
            mode,
            ..PutOptions::default()
        };
        let upload = Arc::new(Upload::new(
            core.client_for_puts(wants_fast_etag),
            bucket,
            key,
        ));
        let cleanup = Cleanup::Abort(upload.clone());
        let run = |core: Arc<ClientCore>| async move {
            let source = core.prepare_source(memory).await?;
            upload.store(&source, &options, core.part_bytes).await
        };
        Ok(Call::new(core, cleanup, run, |_, stored| {
            Ok(to_stored_tuple(stored))
        }))
    }

    /// Reads up to `INITIAL_READ_BYTES` of a range. The result is the bytes and the object's metadata.
    fn first(&self, py: Python<'_>, read: ReadTuple) -> PyResult<Call> {
        let read = OwnedRead::parse(read)?;
        let run =
            |core: Arc<ClientCore>| async move { core.read_first_chunk(&read.request()).await };
        Ok(Call::new(
            self.core(py)?,
            Cleanup::None,
            run,
            |py, (buffer, result)| {
                let bytes = PyBytes::new(py, buffer.get(..result.bytes()).unwrap_or_default());
                Ok((bytes.unbind(), to_read_result_tuple(result)))
            },
        ))
    }

    /// The result is a new `bytes` object of `size` bytes: `first`, followed by the range `read`.
    fn rest(&self, py: Python<'_>, read: ReadTuple, first: &[u8], size: usize) -> PyResult<Call> {
        let read = OwnedRead::parse(read)?;
        let first = first.to_vec();
        let (bytes, memory) = PythonMemory::new_bytes(py, size)?;
        let run = move |core: Arc<ClientCore>| async move {
            let region = core.client.adopt(memory.zeroed().await);
            writable_slice(&region, 0..first.len())?.copy_from_slice(&first);
            core.read_exact_into(&read.request(), &region, first.len()..size)
                .await?;
            Ok(bytes)
        };
        Ok(Call::new(self.core(py)?, Cleanup::None, run, |_, bytes| {
            Ok(bytes)
        }))
    }

    /// Reads into the start of `buffer`. The result is the object's metadata, with the range read.
    fn get_into(
        &self,
        py: Python<'_>,
        read: ReadTuple,
        buffer: &Bound<'_, PyAny>,
    ) -> PyResult<Call> {
        let core = self.core(py)?;
        let read = OwnedRead::parse(read)?;
        let destination = core.resolve_memory(py, Memory::from_writable_object(buffer)?)?;
        let run = |core: Arc<ClientCore>| async move {
            Ok(core.read_into(&read.request(), destination).await)
        };
        let cleanup = Cleanup::StopWrites(Arc::default());
        Ok(Call::new(core, cleanup, run, |py, result| match result {
            Ok((_, read_result)) => Ok(to_read_result_tuple(read_result)),
            Err(Error::Refused(rejection)) if rejection.code == BUFFER_TOO_SMALL => Err(
                errors::new_exception(py, BUFFER_TOO_SMALL, &rejection.message, None, false),
            ),
            Err(error) => Err(errors::to_exception(py, &error)),
        }))
    }

    fn head(
        &self,
        py: Python<'_>,
        bucket: &str,
        key: String,
        version: Option<&str>,
    ) -> PyResult<Call> {
        let bucket = bucket_with_version_selector(bucket, version);
        let run = |core: Arc<ClientCore>| async move {
            core.client
                .head_object(&bucket, &key, &GetOptions::default())
                .await
        };
        Ok(Call::new(self.core(py)?, Cleanup::None, run, |_, head| {
            Ok(to_object_tuple(head.object))
        }))
    }

    /// Deletes an object, or permanently deletes one version.
    fn delete(
        &self,
        py: Python<'_>,
        bucket: String,
        key: String,
        if_match: Option<&str>,
        version: Option<String>,
    ) -> PyResult<Call> {
        let precondition = parse_if_match(if_match)?;
        let run = |core: Arc<ClientCore>| async move {
            core.client
                .delete_version(&bucket, &key, version.as_deref(), &precondition)
                .await
        };
        Ok(Call::new(self.core(py)?, Cleanup::None, run, |py, _| {
            Ok(py.None())
        }))
    }

    /// Copies within the cluster. `source` is a bucket, a key and a version id.
    fn copy(
        &self,
        py: Python<'_>,
        source: (String, String, Option<String>),
        bucket: &str,
        key: &str,
        headers: Vec<(String, String)>,
    ) -> PyResult<()> {
        let core = self.core(py)?;
        let source = (source.0.as_str(), source.1.as_str(), source.2.as_deref());
        let headers = Headers(headers);
        core.wait(py, || {
            core.client.copy_object(source, bucket, key, &headers)
        })
    }

    /// Lists keys in order. `most` is the maximum number of keys. If `token` is given, it is the
    /// previous page's continuation token, and the listing resumes there. Otherwise the listing
    /// starts after the key `after`, or at the first key if that is not given either.
    #[allow(clippy::too_many_arguments)] // As above.
    fn list(
        &self,
        py: Python<'_>,
        bucket: &str,
        prefix: String,
        delimiter: String,
        after: Option<String>,
        token: Option<String>,
        most: u64,
    ) -> PyResult<ObjectPage> {
        let core = self.core(py)?;
        let options = ListOptions {
            prefix,
            delimiter,
            from: list_start(token, after),
            most,
        };
        let page = core.wait(py, || core.client.list(bucket, &options))?;
        let mut objects = Vec::new();
        let mut prefixes = Vec::new();
        for entry in page.entries {
            match entry {
                Entry::Object {
                    key,
                    size,
                    etag,
                    modified_ms,
                    ..
                } => {
                    objects.push((key, size, etag.to_string(), modified_ms));
                }
                Entry::CommonPrefix(prefix) => prefixes.push(prefix),
            }
        }
        Ok((objects, prefixes, page.next))
    }

    /// Like `list`, but lists versions and delete markers. The versions of each key are listed
    /// newest first.
    #[allow(clippy::too_many_arguments)] // As above.
    fn list_versions(
        &self,
        py: Python<'_>,
        bucket: &str,
        prefix: String,
        delimiter: String,
        after: Option<String>,
        token: Option<String>,
        most: u64,
    ) -> PyResult<VersionPage> {
        let core = self.core(py)?;
        let options = ListOptions {
            prefix,
            delimiter,
            from: list_start(token, after),
            most,
        };
        let page = core.wait(py, || core.client.list_versions(bucket, &options))?;
        let to_tuple = |entry| match entry {
            VersionEntry::Version {
                key,
                version,
                is_latest,
                is_marker,
                size,
                etag,
                modified_ms,
            } => (
                key,
                Some((
                    version,
                    is_latest,
                    is_marker,
                    size,
                    etag.to_string(),
                    modified_ms,
                )),
            ),
            VersionEntry::CommonPrefix(prefix) => (prefix, None),
        };
        Ok((page.entries.into_iter().map(to_tuple).collect(), page.next))
    }

    /// Creates a bucket; succeeds if the user already owns it.
    fn create_bucket(&self, py: Python<'_>, bucket: &str) -> PyResult<()> {
        let core = self.core(py)?;
        core.wait(py, || core.client.create_bucket(bucket))
    }

    /// Deletes an empty bucket.
    fn delete_bucket(&self, py: Python<'_>, bucket: &str) -> PyResult<()> {
        let core = self.core(py)?;
        core.wait(py, || core.client.delete_bucket(bucket))
    }

    /// Returns bucket names with their creation times (Unix ms).
    fn list_buckets(&self, py: Python<'_>) -> PyResult<Vec<(String, u64)>> {
        let core = self.core(py)?;
        let buckets = core.wait(py, || core.client.list_buckets())?;
        Ok(buckets
            .into_iter()
            .map(|bucket| (bucket.name, bucket.created_ms))
            .collect())
    }

    /// Returns the name of the current transport.
    fn transport(&self, py: Python<'_>) -> PyResult<String> {
        let core = self.core(py)?;
        core.wait(py, || core.client.transport())
    }

    fn endpoints(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        let endpoints = self.core(py)?.client.endpoints();
        Ok(endpoints.iter().map(Endpoint::to_string).collect())
    }

    /// Returns statistics on how Python memory has been copied and registered for RDMA.
    fn counters(&self, py: Python<'_>) -> PyResult<Vec<(&'static str, u64)>> {
        Ok(self.core(py)?.counters().into())
    }

    /// Releases the cached RDMA registrations of Python memory.
    fn release_registrations(&self, py: Python<'_>) -> PyResult<()> {
        let core = self.core(py)?;
        py.detach(|| core.release_registrations());
        Ok(())
    }

    /// Abandons the client in a forked child, because the client still belongs to the parent.
    /// Returns the inherited file descriptors that the child must close. A second call returns an
    /// empty list.
    fn left_to_parent(&self) -> Vec<RawFd> {
        let core = self.shared_core.try_lock().and_then(|mut core| core.take());
        let inherited_fds = core
            .as_ref()
            .map_or_else(Vec::new, |core| core.client.lifelines());
        // The runtime's threads exist only in the parent, so the child cannot shut the client down.
        std::mem::forget(core);
        inherited_fds
    }

    /// Returns a second reference that `close` does not affect, for a call of several steps.
    fn retain(&self, py: Python<'_>) -> PyResult<Self> {
        Ok(Self {
            shared_core: Mutex::new(Some(self.core(py)?)),
            creator_pid: self.creator_pid,
        })
    }

    /// Rejects new calls, and closes the connection once the calls in flight have completed.
    fn close(&self, py: Python<'_>) {
        if self.is_forked() {
            return;
        }
        let client_core = self.shared_core.lock().take();
        py.detach(|| {
            if let Some(core) = client_core.and_then(Arc::into_inner) {
                core.close();
            }
        });
    }
}

impl NativeClient {
    pub fn core(&self, py: Python<'_>) -> PyResult<Arc<ClientCore>> {
        let invalid_request =
            |message| errors::new_exception(py, "InvalidRequest", message, None, false);
        if self.is_forked() {
            return Err(invalid_request(
                "this client was created before a fork: create a new one in the child, or call \
                 client.in_this_process()",
            ));
        }
        self.shared_core
            .lock()
            .clone()
            .ok_or_else(|| invalid_request("this client is closed"))
    }

    pub fn is_forked(&self) -> bool {
        self.creator_pid != std::process::id()
    }
}

impl Drop for NativeClient {
    /// Leaks the client in a forked child, which cannot shut it down.
    fn drop(&mut self) {
        if self.is_forked() {
            std::mem::forget(self.shared_core.get_mut().take());
        }
    }
}

/// Bucket, key, start, stop, required ETag and version id.
type ReadTuple = (
    String,
    String,
    u64,
    Option<u64>,
    Option<String>,
    Option<String>,
);

struct OwnedRead {
    bucket: String,
    key: String,
    start: u64,
    stop: Option<u64>,
    etag: Option<ETag>,
}

impl OwnedRead {
    fn parse((bucket, key, start, stop, if_match, version): ReadTuple) -> PyResult<Self> {
        Ok(Self {
            bucket: bucket_with_version_selector(&bucket, version.as_deref()),
            key,
            start,
            stop,
            etag: if_match.as_deref().map(parse_etag_argument).transpose()?,
        })
    }

    fn request(&self) -> ReadRequest<'_> {
        ReadRequest {
            bucket: &self.bucket,
            key: &self.key,
            start: self.start,
            stop: self.stop,
            etag: self.etag,
        }
    }
}

/// If `version` is given, appends it to the bucket name as a suffix. The SDK's read methods have no
/// separate argument for the version id, and expect it in this form.
fn bucket_with_version_selector(bucket: &str, version: Option<&str>) -> String {
    version
        .map_or(VersionSelector::None, VersionSelector::Id)
        .append_to(bucket)
}

fn list_start(token: Option<String>, start_after: Option<String>) -> ListFrom {
    match (token, start_after) {
        (Some(token), _) => ListFrom::Token(token),
        (None, Some(key)) => ListFrom::After(key),
        (None, None) => ListFrom::Start,
    }
}

pub fn to_object_tuple(object: ObjectInfo) -> ObjectTuple {
    let etag = object.etag.to_string();
    (object.size, etag, object.modified_ms, object.headers.0)
}

pub fn to_read_result_tuple(read_result: ReadResult) -> ReadResultTuple {
    let ReadResult {
        object,
        range,
        transport_info,
    } = read_result;
    let etag = object.etag.to_string();
    (
        object.size,
        etag,
        object.modified_ms,
        object.headers.0,
        range,
        transport_info.carrier,
        transport_info.fabric,
    )
}

pub fn to_stored_tuple((stored, version_id): (Stored, Option<String>)) -> StoredTuple {
    let Stored { etag, served, .. } = stored;
    (etag.to_string(), served.carrier, served.fabric, version_id)
}

pub fn parse_precondition(if_match: Option<&str>, only_if_absent: bool) -> PyResult<Precondition> {
    match (if_match, only_if_absent) {
        (_, false) => parse_if_match(if_match),
        (None, true) => Ok(Precondition::Absent),
        (Some(_), true) => Err(PyValueError::new_err(
            "if_match and only_if_absent are mutually exclusive",
        )),
    }
}

pub fn parse_if_match(if_match: Option<&str>) -> PyResult<Precondition> {
    Ok(match if_match {
        None => Precondition::None,
        Some("*") => Precondition::Present,
        Some(text) => Precondition::Match(vec![parse_etag_argument(text)?]),
    })
}

fn parse_etag_argument(text: &str) -> PyResult<ETag> {
    parse_etag(text).ok_or_else(|| PyValueError::new_err(format!("invalid ETag {text:?}")))
}

fn parse_customer_key(bytes: &[u8]) -> PyResult<CustomerKey> {
    let length_error_message = |_| {
        format!(
            "customer_key must be 32 raw bytes (not hex or base64), got {} bytes",
            bytes.len()
        )
    };
    bytes
        .try_into()
        .map(CustomerKey)
        .map_err(|error| PyValueError::new_err(length_error_message(error)))
}

fn parse_timeout(seconds: f64) -> Result<Duration, PyErr> {
    Duration::try_from_secs_f64(seconds)
        .ok()
        .filter(|timeout| !timeout.is_zero())
        .ok_or_else(|| {
            PyValueError::new_err(format!(
                "invalid timeout: {seconds} seconds; it must be a finite number greater than 0"
            ))
        })
}
