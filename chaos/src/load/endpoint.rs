//! An endpoint of the store: one gateway, over HTTP or over RDMA; each operation once, with what came of it.
//!
//! Nothing is sent again, so that an outcome is that of one request. Every version that is read is known by its ETag, and its bytes are
//! compared with those that follow from its number.

use crate::cluster::KEYS;
use crate::load::history::{Condition, Outcome};
use crate::load::sent::VersionRegistry;
use crate::load::value::Value;
use crate::load::versioned::VersionedBucket;
use anyhow::Result;
use std::time::Duration;
use tenfour_client::native::{
    Client, ClientConfig, CompleteOptions, ETag, Entry, Error, GetOptions, Headers, ListOptions, NamedPart,
    ObjectInfo, Precondition, PutOptions, Range, Retry,
};

/// The bucket of all operations.
pub const BUCKET: &str = "chaos";
/// The largest body, bytes: two stripes.
pub const BYTES_MAX: u64 = 11 << 20;
/// Bytes of a part that is not the last.
pub const PART_BYTES: usize = 5 << 20;

/// One gateway over one protocol.
#[derive(Clone)]
pub struct Endpoint {
    /// For people.
    pub name: String,
    /// What all endpoints of the run know of its versions.
    pub versions: VersionRegistry,
    /// The bucket that keeps versions, through the same gateway over HTTP.
    pub versioned: Option<VersionedBucket>,
    client: Client,
}

impl Endpoint {
    /// Opens one at an address: `http://…` or an endpoint of the fabric.
    pub async fn open(name: String, address: &str, versions: VersionRegistry) -> Result<Self> {
        let mut config = ClientConfig::new(KEYS.0, KEYS.1);
        config.retry.attempts_max = 1;
        config.connect_deadline = Duration::from_secs(5);
        config.answer_deadline = Duration::from_secs(15);
        if address.starts_with("http:") {
            config.fallback_http = Some(address.to_owned());
        } else {
            config.endpoints = vec![address.parse()?];
        }
        let client = Client::connect(config).await?;
        Ok(Self { name, versions, versioned: None, client })
    }

    /// With the bucket that keeps versions, if `address` is one of HTTP.
    pub fn with_versions(mut self, address: &str) -> Self {
        self.versioned = VersionedBucket::new(address, self.versions.clone());
        self
    }

    /// Stores a value.
    pub async fn put(&self, key: &str, value: Value, condition: Condition) -> Outcome {
        self.versions.add(key, value, value.etag());
        let mut buffer = match self.client.buffer(usize::try_from(value.bytes()).unwrap_or(0)).await {
            Ok(buffer) => buffer,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        value.pattern().copy_to(&mut buffer);
        let precondition = match condition {
            Condition::None => Precondition::None,
            Condition::Absent => Precondition::Absent,
            Condition::Is(expected) => match self.versions.etag(expected) {
                Some(etag) => Precondition::Match(vec![etag]),
                None => {
                    return Outcome::Failed("the condition names a version that was never stored".to_owned());
                }
            },
        };
        let options = PutOptions { precondition, ..PutOptions::default() };
        match self.client.put_object(BUCKET, key, &buffer.freeze(), &options).await {
            Ok(stored) if stored.etag.to_string() != value.etag() => {
                Outcome::Wrong(format!("acknowledged with ETag {}, expected {}", stored.etag, value.etag()))
            }
            Ok(_) => Outcome::Done,
            Err(error) => write_failed(&error, condition != Condition::None),
        }
    }

    /// Uploads a value in two parts, and calls `completing` before it asks for the object to be made of them.
    pub async fn put_parts(&self, key: &str, value: Value, on_complete: impl FnOnce()) -> Outcome {
        let content = value.pattern().to_bytes();
        let ends = [PART_BYTES.min(content.len()), content.len()];
        self.versions.add(key, value, value.etag_of_parts(&ends));
        let upload = match self.client.create_upload(BUCKET, key, &Headers::default(), None).await {
            Ok(upload) => upload,
            Err(error) => return Outcome::Failed(format!("failed to create the upload: {error}")),
        };
        let mut parts = Vec::new();
        for (number, (start, end)) in (1..).zip([(0, ends[0]), (ends[0], ends[1])]) {
            match self.put_part(key, &upload, number, content.get(start..end).unwrap_or_default()).await {
                Ok(etag) => parts.push(NamedPart { number, etag, checksum: None }),
                Err(error) => {
                    let _ = self.client.abort_upload(BUCKET, key, &upload).await;
                    return Outcome::Failed(format!("part {number}: {error}"));
                }
            }
        }
        on_complete();
        let options = CompleteOptions::default();
        let completed = self.client.complete_upload(BUCKET, key, &upload, &parts, &options);
        match completed.await {
            Ok(_) => Outcome::Done,
            Err(error) if error.code() == Some("NoSuchUpload") => {
                Outcome::Wrong("the upload disappeared before it was completed or aborted".to_owned())
            }
            Err(error) => write_failed(&error, false),
        }
    }

    async fn put_part(&self, key: &str, upload: &str, number: u32, content: &[u8]) -> Result<ETag, Error> {
        let mut buffer = self.client.buffer(content.len()).await?;
        buffer.copy_from_slice(content);
        let body = buffer.freeze();
        let options = PutOptions::default();
        let stored = self.client.upload_part(BUCKET, key, upload, number, &body, &options).await?;
        Ok(stored.etag)
    }

    /// Removes the object.
    pub async fn delete(&self, key: &str) -> Outcome {
        match self.client.delete_object(BUCKET, key, &Precondition::None).await {
            Ok(()) => Outcome::Done,
            Err(error) => write_failed(&error, false),
        }
    }

    /// Reads the object, or a range of it, and compares what came with what its version is.
    pub async fn get(&self, key: &str, range: Range) -> Outcome {
        let buffer = match self.client.buffer(BYTES_MAX as usize).await {
            Ok(buffer) => buffer,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let options = GetOptions { range, ..GetOptions::default() };
        let (buffer, got) = self.client.get_object(BUCKET, key, buffer, &options).await;
        let got = match got {
            Ok(got) => got,
            Err(error) => return read_failed(&error),
        };
        let data = buffer.as_deref().and_then(|buffer| buffer.get(..got.bytes)).unwrap_or_default();
        let expected = |value: Value| match range {
            Range::From(first, end) => (first, end.unwrap_or(u64::MAX).min(value.bytes())),
            _ => (0, value.bytes()),
        };
        self.observe(key, &got.object, |value| {
            if got.range != expected(value) || data.len() as u64 != got.range.1 - got.range.0 {
                return Err(format!("got {} bytes of {:?}, requested {range:?}", data.len(), got.range));
            }
            let matches = value.pattern().matches(got.range.0, data);
            matches.then_some(()).ok_or_else(|| format!("data does not match {value:?} in {:?}", got.range))
        })
    }

    /// Asks for its ETag and size.
    pub async fn head(&self, key: &str) -> Outcome {
        match self.client.head_object(BUCKET, key, &GetOptions::default()).await {
            Ok(head) => self.observe(key, &head.object, |_| Ok(())),
            Err(error) => read_failed(&error),
        }
    }

    fn observe(
        &self,
        key: &str,
        object: &ObjectInfo,
        verify: impl Fn(Value) -> Result<(), String>,
    ) -> Outcome {
        let value = self.versions.find(key, object.etag, object.size);
        match value.and_then(|value| verify(value).map(|()| value)) {
            Ok(value) => Outcome::Saw(Some(value)),
            Err(problem) => Outcome::Wrong(problem),
        }
    }

    /// Lists every key.
    pub async fn list(&self) -> Outcome {
        let options = ListOptions { most: u64::MAX, ..ListOptions::default() };
        let listed = match self.client.list(BUCKET, &options).await {
            Ok(listed) => listed,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let version = |entry: Entry| match entry {
            Entry::Object { key, size, etag, .. } => {
                self.versions.find(&key, etag, size).map(|value| (key, value))
            }
            Entry::CommonPrefix(prefix) => Err(format!("unexpected common prefix {prefix}")),
        };
        match listed.entries.into_iter().map(version).collect() {
            Ok(versions) => Outcome::Listed(versions),
            Err(problem) => Outcome::Wrong(problem),
        }
    }
}

/// What an error says of a write. Only what certainly did not happen has failed.
fn write_failed(error: &Error, has_condition: bool) -> Outcome {
    match error {
        Error::Refused(rejection) if has_condition && is_precondition_failure(&rejection.code) => {
            Outcome::Refused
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

/// Whether a code says that the condition did not hold: S3 answers `If-Match` on nothing with 404.
fn is_precondition_failure(code: &str) -> bool {
    matches!(code, "PreconditionFailed" | "NoSuchKey")
}

fn read_failed(error: &Error) -> Outcome {
    match error.code() {
        Some("NoSuchKey") => Outcome::Saw(None),
        // The object has become shorter than the range begins.
        Some("InvalidRange") => Outcome::Refused,
        _ => Outcome::Failed(error.to_string()),
    }
}
