//! Runs operations against one gateway, over HTTP or the native (RDMA) protocol, and classifies
//! their outcomes.
//!
//! Requests are never retried, so each outcome belongs to exactly one request.
//!
//! Each object version is generated from a `Value`, a unique number that determines its content. A
//! read uses the returned ETag to look up the `Value`, and then compares the returned bytes with
//! that value's content.

use crate::cluster::ROOT_CREDENTIALS;
use crate::load::history::{Condition, Outcome};
use crate::load::sent::VersionRegistry;
use crate::load::value::Value;
use crate::load::versioned::VersionedBucketClient;
use anyhow::Result;
use std::time::Duration;
use tenfour_client::native::{
    BUFFER_TOO_SMALL, Client, ClientConfig, CompleteOptions, ETag, Entry, Error, GetItem,
    GetOptions, Headers, ListOptions, NamedPart, ObjectInfo, Precondition, PutItem, PutOptions,
    Range, Retry, Stored,
};

/// The unversioned bucket of the main workload.
pub const BUCKET: &str = "chaos";
/// Maximum object size; an object of this size spans two stripes.
pub const OBJECT_BYTES_MAX: u64 = 11 << 20;
/// Size of every part of a multipart upload except the last.
pub const PART_BYTES: usize = 5 << 20;

/// A connection to one gateway over one protocol.
#[derive(Clone)]
pub struct Endpoint {
    /// Display name.
    pub name: String,
    /// The object versions that all clients of the run have tried to store so far. Reads look up
    /// their ETags here.
    pub version_registry: VersionRegistry,
    /// The versioned bucket, accessed through the same gateway over HTTP.
    pub versioned_bucket: Option<VersionedBucketClient>,
    client: Client,
}

impl Endpoint {
    /// Connects to `address`, which is either an `http://` URL or an endpoint of the native (RDMA)
    /// protocol.
    pub async fn open(
        name: String,
        address: &str,
        version_registry: VersionRegistry,
    ) -> Result<Self> {
        let mut config = ClientConfig::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1);
        config.retry.attempts_max = 1;
        config.connect_deadline = Duration::from_secs(5);
        config.answer_deadline = Duration::from_secs(15);
        if address.starts_with("http:") {
            config.fallback_http = Some(address.to_owned());
        } else {
            config.endpoints = vec![address.parse()?];
        }
        let client = Client::connect(config).await?;
        Ok(Self {
            name,
            version_registry,
            versioned_bucket: None,
            client,
        })
    }

    /// Adds access to the versioned bucket, if `address` is an HTTP address.
    pub fn with_versioned_bucket(mut self, address: &str) -> Self {
        self.versioned_bucket = VersionedBucketClient::new(address, self.version_registry.clone());
        self
    }

    pub async fn put(&self, key: &str, value: Value, condition: Condition) -> Outcome {
        match self.prepare_put(key, value, condition).await {
            Ok(item) => {
                let result = self
                    .client
                    .put_object(BUCKET, key, &item.body, &item.options)
                    .await;
                classify_put_result(result, value, condition)
            }
            Err(reason) => Outcome::Failed(reason),
        }
    }

    /// Stores the values with one `put_many`, and returns an outcome for each.
    pub async fn put_many(&self, writes: &[(String, Value, Condition)]) -> Vec<Outcome> {
        let mut items = Vec::new();
        for (key, value, condition) in writes {
            match self.prepare_put(key, *value, *condition).await {
                Ok(item) => items.push(item),
                Err(reason) => return vec![Outcome::Failed(reason); writes.len()],
            }
        }
        match self.client.put_many(BUCKET, &items).await {
            Ok(results) => results
                .into_iter()
                .zip(writes)
                .map(|(result, (_, value, condition))| {
                    classify_put_result(result, *value, *condition)
                })
                .collect(),
            Err(error) => vec![Outcome::Failed(error.to_string()); writes.len()],
        }
    }

    async fn prepare_put(
        &self,
        key: &str,
        value: Value,
        condition: Condition,
    ) -> Result<PutItem, String> {
        self.version_registry.register(key, value, value.etag());
        let buffer = self.client.buffer(value.object_bytes() as usize).await;
        let mut buffer = buffer.map_err(|error| error.to_string())?;
        value.pattern().copy_to(&mut buffer);
        let precondition = match condition {
            Condition::None => Precondition::None,
            Condition::Absent => Precondition::Absent,
            Condition::Is(expected_version) => {
                let etag = self.version_registry.etag(expected_version);
                Precondition::Match(vec![
                    etag.ok_or("the If-Match condition names a version that was never stored")?,
                ])
            }
        };
        let options = PutOptions {
            precondition,
            ..PutOptions::default()
        };
        Ok(PutItem::new(key, buffer.freeze()).with_options(options))
    }

    /// Stores a value with a multipart upload of two parts. Calls `before_complete` just before
    /// sending CompleteMultipartUpload.
    pub async fn put_multipart(
        &self,
        key: &str,
        value: Value,
        before_complete: impl FnOnce(),
    ) -> Outcome {
        let content = value.pattern().to_bytes();
        let part_end_offsets = [PART_BYTES.min(content.len()), content.len()];
        self.version_registry
            .register(key, value, value.multipart_etag(&part_end_offsets));
        let upload_id = match self
            .client
            .create_upload(BUCKET, key, &Headers::default(), None)
            .await
        {
            Ok(upload_id) => upload_id,
            Err(error) => return Outcome::Failed(format!("failed to create the upload: {error}")),
        };
        let mut parts = Vec::new();
        for (part_number, (start, end)) in (1..).zip([
            (0, part_end_offsets[0]),
            (part_end_offsets[0], part_end_offsets[1]),
        ]) {
            match self
                .put_part(
                    key,
                    &upload_id,
                    part_number,
                    content.get(start..end).unwrap_or_default(),
                )
                .await
            {
                Ok(etag) => parts.push(NamedPart {
                    number: part_number,
                    etag,
                    checksum: None,
                }),
                Err(error) => {
                    let _ = self.client.abort_upload(BUCKET, key, &upload_id).await;
                    return Outcome::Failed(format!(
                        "failed to upload part {part_number}: {error}"
                    ));
                }
            }
        }
        before_complete();
        let options = CompleteOptions::default();
        let complete_future = self
            .client
            .complete_upload(BUCKET, key, &upload_id, &parts, &options);
        match complete_future.await {
            Ok(_) => Outcome::Done,
            Err(error) if error.code() == Some("NoSuchUpload") => Outcome::Wrong(
                "the multipart upload disappeared before it was completed or aborted".to_owned(),
            ),
            Err(error) => classify_write_error(&error, false),
        }
    }

    async fn put_part(
        &self,
        key: &str,
        upload_id: &str,
        part_number: u32,
        content: &[u8],
    ) -> Result<ETag, Error> {
        let mut buffer = self.client.buffer(content.len()).await?;
        buffer.copy_from_slice(content);
        let body = buffer.freeze();
        let options = PutOptions::default();
        let response = self
            .client
            .upload_part(BUCKET, key, upload_id, part_number, &body, &options)
            .await?;
        Ok(response.etag)
    }

    pub async fn delete(&self, key: &str) -> Outcome {
        match self
            .client
            .delete_object(BUCKET, key, &Precondition::None)
            .await
        {
            Ok(()) => Outcome::Done,
            Err(error) => classify_write_error(&error, false),
        }
    }

    /// Reads the object or a range of it. The ETag identifies the `Value` that was read, and the
    /// data must match that value's content.
    pub async fn get(&self, key: &str, range: Range) -> Outcome {
        let buffer = match self.client.buffer(OBJECT_BYTES_MAX as usize).await {
            Ok(buffer) => buffer,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let options = GetOptions {
            range,
            ..GetOptions::default()
        };
        let (buffer, get_result) = self.client.get_object(BUCKET, key, buffer, &options).await;
        let response = match get_result {
            Ok(response) => response,
            Err(error) => return classify_read_error(&error),
        };
        let data = buffer
            .as_deref()
            .and_then(|buffer| buffer.get(..response.bytes))
            .unwrap_or_default();
        self.verify_returned_range(key, range, &response.object, response.range, data)
    }

    /// Reads the items with one `get_many`, and returns an outcome for each. The outcome is `None`
    /// for an item that did not fit in the buffer.
    pub async fn get_many(&self, items: &[GetItem]) -> Vec<Option<Outcome>> {
        let fail_all_items =
            |error: Error| vec![Some(Outcome::Failed(error.to_string())); items.len()];
        let (buffer, result) = match self.client.buffer(OBJECT_BYTES_MAX as usize).await {
            Ok(buffer) => self.client.get_many(BUCKET, items, buffer).await,
            Err(error) => return fail_all_items(error),
        };
        let results = match result {
            Ok(batch_response) => batch_response.items,
            Err(error) => return fail_all_items(error),
        };
        let buffer = buffer.as_deref().unwrap_or_default();
        let outcomes = items
            .iter()
            .zip(results)
            .map(|(item, result)| match result {
                Ok(item_response) => {
                    let data = buffer.get(item_response.span()).unwrap_or_default();
                    Some(self.verify_returned_range(
                        &item.key,
                        item.range,
                        &item_response.object,
                        item_response.range,
                        data,
                    ))
                }
                Err(error) if error.code() == Some(BUFFER_TOO_SMALL) => None,
                Err(error) => Some(classify_read_error(&error)),
            });
        outcomes.collect()
    }

    fn verify_returned_range(
        &self,
        key: &str,
        requested_range: Range,
        object: &ObjectInfo,
        returned_range: (u64, u64),
        data: &[u8],
    ) -> Outcome {
        let expected_range = |value: Value| match requested_range {
            Range::From(start, end) => (start, end.unwrap_or(u64::MAX).min(value.object_bytes())),
            _ => (0, value.object_bytes()),
        };
        self.identify_and_verify_version(key, object, |value| {
            if returned_range != expected_range(value)
                || data.len() as u64 != returned_range.1 - returned_range.0
            {
                return Err(format!(
                    "the GET returned {} bytes for range {:?}, but {requested_range:?} was requested",
                    data.len(),
                    returned_range
                ));
            }
            let is_match = value.pattern().matches(returned_range.0, data);
            is_match.then_some(()).ok_or_else(|| {
                format!(
                    "the returned data does not match version {value:?} in range {returned_range:?}"
                )
            })
        })
    }

    /// Reads the object's ETag and size.
    pub async fn head(&self, key: &str) -> Outcome {
        match self
            .client
            .head_object(BUCKET, key, &GetOptions::default())
            .await
        {
            Ok(response) => self.identify_and_verify_version(key, &response.object, |_| Ok(())),
            Err(error) => classify_read_error(&error),
        }
    }

    fn identify_and_verify_version(
        &self,
        key: &str,
        object: &ObjectInfo,
        verify_content: impl Fn(Value) -> Result<(), String>,
    ) -> Outcome {
        let identify_result = self
            .version_registry
            .identify_version(key, object.etag, object.size);
        match identify_result.and_then(|value| verify_content(value).map(|()| value)) {
            Ok(value) => Outcome::Observed(Some(value)),
            Err(problem) => Outcome::Wrong(problem),
        }
    }

    /// Lists every key.
    pub async fn list(&self) -> Outcome {
        let options = ListOptions {
            most: u64::MAX,
            ..ListOptions::default()
        };
        let listing = match self.client.list(BUCKET, &options).await {
            Ok(listing) => listing,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let to_key_and_value = |entry: Entry| match entry {
            Entry::Object {
                key, size, etag, ..
            } => self
                .version_registry
                .identify_version(&key, etag, size)
                .map(|value| (key, value)),
            Entry::CommonPrefix(prefix) => Err(format!(
                "the listing unexpectedly contains the common prefix {prefix}"
            )),
        };
        match listing.entries.into_iter().map(to_key_and_value).collect() {
            Ok(keys_and_values) => Outcome::Listed(keys_and_values),
            Err(problem) => Outcome::Wrong(problem),
        }
    }
}

fn classify_put_result(
    result: Result<Stored, Error>,
    value: Value,
    condition: Condition,
) -> Outcome {
    match result {
        Ok(response) if response.etag.to_string() != value.etag() => Outcome::Wrong(format!(
            "the write was acknowledged with ETag {}, expected {}",
            response.etag,
            value.etag()
        )),
        Ok(_) => Outcome::Done,
        Err(error) => classify_write_error(&error, condition != Condition::None),
    }
}

/// Classifies a write error. The outcome is `Failed` only if the write certainly did not take
/// effect.
fn classify_write_error(error: &Error, has_condition: bool) -> Outcome {
    match error {
        Error::Refused(rejection) if has_condition && is_precondition_failure(&rejection.code) => {
            Outcome::Rejected
        }
        Error::Refused(rejection) if rejection.retry != Retry::OutcomeUnknown => {
            Outcome::Failed(error.to_string())
        }
        Error::Broken | Error::Connect(_) | Error::Memory(_) | Error::Grant(_) => {
            Outcome::Failed(error.to_string())
        }
        _ => Outcome::Unknown(error.to_string()),
    }
}

/// Whether the error code means that a precondition failed. S3 returns 404 for `If-Match` on a
/// missing key.
fn is_precondition_failure(code: &str) -> bool {
    matches!(code, "PreconditionFailed" | "NoSuchKey")
}

fn classify_read_error(error: &Error) -> Outcome {
    match error.code() {
        Some("NoSuchKey") => Outcome::Observed(None),
        // The range starts beyond the end of the current object.
        Some("InvalidRange") => Outcome::Rejected,
        _ => Outcome::Failed(error.to_string()),
    }
}
