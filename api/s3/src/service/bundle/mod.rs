//! Bundle requests (`POST /BUCKET?bundle`), which return many objects as one tar stream. The API is
//! compatible with the Tigris object store.
//!
//! Keys are looked up in batches of a few hundred. Each key is authorized and audited as a GET. A
//! background task writes the archive only as fast as the client reads it.
//!
//! If an error occurs after the HTTP status line was sent, the connection is closed. The client
//! therefore cannot mistake a truncated archive for a complete one.

mod output;
mod request;
mod tar;

pub use request::parse_keys;

use super::Operations;
use crate::body::memory::MemoryBudget;
use crate::errors::{self, Rejection, to_s3_error};
use crate::query::Query;
use crate::request::active::ConnectionUser;
use crate::request::headers::joined_header_values;
use crate::request::host;
use crate::request::normalize::document::XML_BYTES_MAX;
use crate::request::signature::RequestRules;
use crate::response::xml::echo_if_valid_xml;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::Extensions;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use output::{BundleTotals, BundleWriter};
use quick_xml::escape::minimal_escape;
use request::{BundleOptions, KeyErrorMode};
use s3s::route::S3Route;
use s3s::{Body, S3ErrorCode, S3Request, S3Response, S3Result};
use serde_json::json;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_kms::CustomerKey;
use tenfour_ops::batch::{self, BatchRead, OpenResult};
use tenfour_ops::counters::{
    BucketCounters, CompletedRequest, MetricsOperation, RequestCounters, RequestTransport,
    SlowRequest,
};
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_ops::rejection::slow_down;
use tenfour_ops::requester::{LookupAuthorizer, Requester};
use tenfour_ops::transfer::{OpenObject, ReadRange, SourceError};
use tenfour_ops::{Backend, actions, now_ms};
use tenfour_outbound::percent::percent_encode;
use tenfour_types::{BucketName, ObjectKey, Scaled as _};
use tokio::time::timeout;

/// Number of keys that are looked up together.
const KEYS_PER_BATCH: usize = 256;
/// Maximum duration of a response, the same as in Tigris. It also limits how long a slow client can
/// keep deleted data on disk, because an object that a bundle has open cannot be garbage-collected.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(15);
/// Memory budget for all bundles in progress, excluding object data in the gateway's buffer pool.
const GATEWAY_BUDGET_BYTES: u64 = 1 << 30;
/// Memory charged per bundle for its output buffers and open objects. Each key costs an additional
/// `KEY_OVERHEAD_BYTES + COPIES_PER_KEY * key.len()` bytes.
const BUNDLE_OVERHEAD_BYTES: usize = 2 << 20;
const KEY_OVERHEAD_BYTES: usize = 1 << 10;
/// Number of copies of each key that a bundle keeps in memory, in its access requests and audit
/// entries.
const COPIES_PER_KEY: usize = 5;

pub fn is_bundle_request(parts: &Parts, rules: &RequestRules) -> bool {
    parts.method == Method::POST
        && Query::parse(parts.uri.query()).is_some_and(|query| query.has("bundle"))
        && !host::addresses_object(parts, rules)
}

/// Handles bundle requests, as a custom route of the S3 library (s3s). s3s verifies the request's
/// signature before it calls the route.
pub struct BundleRoute {
    operations: Operations,
    key_usage_recorder: KeyUsageRecorder,
    request_counters: Arc<RequestCounters>,
    memory_budget: MemoryBudget,
}

#[async_trait::async_trait]
impl S3Route for BundleRoute {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let customer_key = self
            .operations
            .parse_object_customer_key(&request)
            .map_err(to_s3_error)?;
        self.respond(request, customer_key)
            .await
            .map_err(to_s3_error)
    }
}

impl BundleRoute {
    pub fn new(
        operations: Operations,
        key_usage_recorder: KeyUsageRecorder,
        request_counters: Arc<RequestCounters>,
    ) -> Self {
        Self {
            operations,
            key_usage_recorder,
            request_counters,
            memory_budget: MemoryBudget::new(GATEWAY_BUDGET_BYTES),
        }
    }

    async fn respond(
        &self,
        mut request: S3Request<Body>,
        customer_key: Option<CustomerKey>,
    ) -> Result<S3Response<Body>, Rejection> {
        let backend = self.operations.backend.clone();
        let access_denied_error = || errors::rejection(S3ErrorCode::AccessDenied, "Access Denied");
        let credentials = request
            .credentials
            .as_ref()
            .ok_or_else(access_denied_error)?;
        let requester = Requester::new(&credentials.access_key, credentials.secret_key.expose())
            .with_request_context(request.extensions.get())
            .with_session(request.extensions.get());
        self.key_usage_recorder.record_use(&requester, "s3");
        request::check_query(request.uri.query())?;
        let options = BundleOptions::from_headers(&request.headers)?;
        let domain = self.operations.virtual_host_domain.as_deref();
        let (bucket, _) = host::bucket_and_encoded_key(&request.headers, &request.uri, domain)
            .ok_or_else(|| {
                errors::rejection(
                    S3ErrorCode::InvalidBucketName,
                    "A bundle request must name a valid bucket.",
                )
            })?;
        let expected_owner = joined_header_values(&request.headers, "x-amz-expected-bucket-owner");
        let bucket_access_request =
            requester.access_request(bucket.clone(), expected_owner.as_deref());
        LookupAuthorizer(&bucket_access_request)
            .resolve_bucket(&*backend)
            .await?;
        if let Some(connection_user) = request.extensions.get::<Arc<ConnectionUser>>() {
            connection_user.admit(&requester, &backend.config())?;
        }

        // s3s does not report why reading the body failed, so assume a signature mismatch. If the
        // cause was different, the outer HTTP handler replaces this error with the real one.
        let read_body_result = request
            .input
            .store_all_limited(XML_BYTES_MAX as usize)
            .await;
        let keys = parse_keys(&read_body_result.map_err(|_| SourceError::SignatureMismatch)?)?;
        tenfour_ops::admit(&*backend, &requester, keys.len().max(1)).await?;
        let memory_per_key = keys
            .iter()
            .map(|key| KEY_OVERHEAD_BYTES + COPIES_PER_KEY * key.len());
        let memory_bytes = BUNDLE_OVERHEAD_BYTES + memory_per_key.sum::<usize>();
        let account_name = requester.account_name(&backend.config());
        let budget = self.memory_budget.for_user(account_name);
        let memory_permit = budget.acquire(memory_bytes as u64).await;
        let memory_permit = memory_permit.ok_or_else(slow_down)?;
        let read_request_for_key = |key: &String| {
            let key_access_request = bucket_access_request
                .with_separate_audit_entry(None)
                .for_actions(&[actions::GET_OBJECT], Some(key));
            let key = ObjectKey::new(key)
                .map_err(|error| Rejection::new("InvalidArgument", error.to_string()))
                .inspect_err(|error| key_access_request.record_failure(error.code()))?;
            Ok(BatchRead {
                access_request: key_access_request,
                key,
                range: ReadRange::All,
            })
        };
        let bucket_exists = |name: &str| {
            BucketName::new(name).is_ok_and(|name| backend.config().buckets.contains_key(&name))
        };
        let bundle = BundleDownload {
            read_requests: keys.iter().map(read_request_for_key).collect(),
            keys,
            bucket_counters: self
                .request_counters
                .ensure_bucket_counters(bucket.as_str(), bucket_exists),
            request_counters: self.request_counters.clone(),
            backend,
            customer_key,
            key_error_mode: options.key_error_mode,
        };
        let opened_at = Instant::now();
        let first_batch = bundle.open_batch(0).await;
        if options.key_error_mode == KeyErrorMode::Fail {
            let first_batch_errors: Vec<_> = first_batch
                .iter()
                .map(|open_result| open_result.as_ref().err().cloned())
                .collect();
            if let Some(response) = bundle
                .check_objects_are_readable(first_batch_errors)
                .await?
            {
                return Ok(response);
            }
        }
        let (writer, response) = BundleWriter::new(options.compression);
        tokio::spawn(async move {
            let _memory_permit = memory_permit;
            match timeout(
                RESPONSE_TIMEOUT.scaled(),
                bundle.write_archive(first_batch, opened_at, writer),
            )
            .await
            {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::debug!(%bucket, %error, "aborted a multi-object download (POST ?bundle) before the archive was complete");
                }
                Err(_) => {
                    tracing::info!(%bucket, "aborted a multi-object download (POST ?bundle) because the response timed out");
                }
            }
        });
        Ok(response)
    }
}

struct BundleDownload {
    backend: Arc<dyn Backend>,
    keys: Vec<String>,
    /// For each of `keys`, its read request, or the error if the key is invalid.
    read_requests: Vec<Result<BatchRead, Rejection>>,
    customer_key: Option<CustomerKey>,
    key_error_mode: KeyErrorMode,
    request_counters: Arc<RequestCounters>,
    bucket_counters: Option<Arc<BucketCounters>>,
}

impl BundleDownload {
    /// Opens up to `KEYS_PER_BATCH` objects, starting with the key at `first_key_index`.
    async fn open_batch(&self, first_key_index: usize) -> Vec<OpenResult> {
        let batch_read_requests = &self.read_requests[first_key_index
            ..self
                .read_requests
                .len()
                .min(first_key_index + KEYS_PER_BATCH)];
        batch::open_many(
            &*self.backend,
            batch_read_requests,
            self.customer_key.as_ref(),
        )
        .await
    }

    /// Checks that every object can be opened. The caller has already opened the first objects, and
    /// `open_errors` has one entry for each of them (`None` on success). The remaining objects are
    /// opened here and immediately closed.
    ///
    /// Returns `None` if all objects exist, and otherwise a 404 response that lists the missing
    /// keys. Any other error takes precedence and is returned as `Err`.
    async fn check_objects_are_readable(
        &self,
        mut open_errors: Vec<Option<Rejection>>,
    ) -> Result<Option<S3Response<Body>>, Rejection> {
        let started_at = Instant::now();
        while open_errors.len() < self.keys.len() {
            let open_results = self.open_batch(open_errors.len()).await;
            open_errors.extend(open_results.into_iter().map(Result::err));
        }
        let mut missing_keys = Vec::new();
        let mut other_error = None;
        for (key_index, error) in open_errors.into_iter().enumerate() {
            let Some(error) = error else { continue };
            self.record_key_outcome(key_index, Some(&error), started_at.elapsed());
            if error.code() == "NoSuchKey" {
                missing_keys.push(self.keys[key_index].as_str());
            } else {
                other_error.get_or_insert(error);
            }
        }
        match other_error {
            Some(error) => Err(error),
            None => Ok((!missing_keys.is_empty()).then(|| missing_keys_response(&missing_keys))),
        }
    }

    async fn write_archive(
        &self,
        first_batch: Vec<OpenResult>,
        mut opened_at: Instant,
        mut writer: BundleWriter,
    ) -> io::Result<()> {
        let mut unsent_batch_results = first_batch.into_iter();
        let mut key_index = 0;
        let mut totals = BundleTotals::default();
        let mut skipped_keys = Vec::new();
        let member_names = tar::MemberNames::new(&self.keys);
        while key_index < self.keys.len() {
            let started_at = Instant::now();
            if unsent_batch_results.len() == 0 {
                opened_at = started_at;
                unsent_batch_results = self.open_batch(key_index).await.into_iter();
            }
            let prefetched_results =
                batch::prefetch_next_window(&*self.backend, &mut unsent_batch_results).await;
            let fetch_duration = started_at.elapsed();
            for open_result in prefetched_results {
                let key = &self.keys[key_index];
                let authorized_result = self
                    .authorize_again(key_index, open_result, opened_at)
                    .await;
                self.record_key_outcome(
                    key_index,
                    authorized_result.as_ref().err(),
                    fetch_duration,
                );
                match authorized_result {
                    Ok(object) => {
                        totals.object_count += 1;
                        totals.object_bytes += object.manifest.size;
                        write_object(&mut writer, &member_names.for_key(key), object).await?;
                    }
                    Err(error) if self.key_error_mode == KeyErrorMode::Skip => {
                        skipped_keys.push(json!({ "key": key, "reason": error.code() }));
                    }
                    Err(error) => return Err(io::Error::other(error.message().to_owned())),
                }
                key_index += 1;
            }
        }
        totals.skipped_count = skipped_keys.len();
        if !skipped_keys.is_empty() {
            let skipped_keys_json = json!({ "skipped": skipped_keys }).to_string();
            let size = skipped_keys_json.len() as u64;
            writer
                .write(&tar::member_header_blocks(
                    tar::ERRORS_MEMBER_NAME,
                    size,
                    now_ms(),
                ))
                .await?;
            writer.write(skipped_keys_json.as_bytes()).await?;
            writer.write(tar::block_padding(size)).await?;
        }
        writer.write(&tar::END_OF_ARCHIVE).await?;
        writer.finish(&totals).await
    }

    /// Repeats the access check just before the object is sent. With a slow client, an object may
    /// be sent minutes after it was opened. The client's permission may have been revoked in that
    /// time.
    async fn authorize_again(
        &self,
        key_index: usize,
        open_result: OpenResult,
        opened_at: Instant,
    ) -> OpenResult {
        let object = open_result?;
        if let Ok(read_request) = &self.read_requests[key_index] {
            read_request
                .authorize_again(&*self.backend, &object.attributes, opened_at)
                .await?;
        }
        Ok(object)
    }

    /// Counts the read of one key as a GET in the metrics, and adds any error to the key's audit
    /// entry. The bytes sent are counted under the bundle request, not under this GET.
    fn record_key_outcome(&self, key_index: usize, error: Option<&Rejection>, duration: Duration) {
        let read_request = self.read_requests[key_index].as_ref().ok();
        let request_context =
            read_request.and_then(|read| read.access_request.requester().request_context());
        if let Some((read_request, error)) = read_request.zip(error) {
            read_request.access_request.record_failure(error.code());
        }
        let status = error.map_or(StatusCode::OK, |error| {
            let status = to_s3_error(error.clone()).status_code();
            status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
        });
        let completed_request = CompletedRequest {
            operation: MetricsOperation::GetObject,
            transport: RequestTransport::Http,
            status: Some(status.as_u16()),
            error_code: error.map(Rejection::code),
            time_to_first_byte: Some(duration),
            duration,
            bytes_received: 0,
            bytes_sent: 0,
            bucket_counters: self.bucket_counters.as_deref(),
        };
        self.request_counters
            .record(&completed_request, || SlowRequest {
                time_ms: now_ms(),
                id: request_context
                    .map_or_else(String::new, |context| context.request_id.to_string()),
                path: read_request.map_or_else(String::new, |read| {
                    percent_encode(&format!("/{}/{}", read.access_request.bucket(), read.key))
                }),
                ..SlowRequest::default()
            });
    }
}

async fn write_object(
    writer: &mut BundleWriter,
    member_name: &str,
    mut object: OpenObject,
) -> io::Result<()> {
    let size = object.manifest.size;
    let mut written_bytes = 0;
    let header = tar::member_header_blocks(member_name, size, object.manifest.modified_ms);
    writer.write(&header).await?;
    while written_bytes < size {
        let data = object
            .body
            .next()
            .await
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let data = data.map_err(io::Error::other)?;
        written_bytes += data.len() as u64;
        writer.write(&data).await?;
    }
    writer.write(tar::block_padding(size)).await
}

fn missing_keys_response(missing_keys: &[&str]) -> S3Response<Body> {
    let mut xml = String::from(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><Error><Code>BundleKeyNotFound</Code>\
         <Message>One or more keys of the bundle do not exist.</Message><MissingKeys>",
    );
    for key in missing_keys {
        let key = echo_if_valid_xml(key).unwrap_or_else(|| percent_encode(key));
        xml.extend(["<Key>", &minimal_escape(key), "</Key>"]);
    }
    let headers =
        HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/xml"))]);
    let mut response =
        S3Response::with_headers(Body::from(xml + "</MissingKeys></Error>"), headers);
    response.status = Some(StatusCode::NOT_FOUND);
    response
}
