//! The bucket that keeps versions, through a gateway over HTTP, and which of its keys are locked.
//!
//! Nothing is sent again and all bytes are compared. What a version is called is noted when it is first seen, and has to
//! stay so.

use crate::cluster::KEYS;
use crate::load::history::{Condition, ListedVersion, Outcome};
use crate::load::sent::VersionRegistry;
use crate::load::value::Value;
use anyhow::{Result, bail};
use tenfour_client::native::parse_etag;
use tenfour_client::{Answer, ClientError, S3};

/// Its name.
const BUCKET: &str = "chaos-versions";
/// Keys whose versions come and go.
pub const UNLOCKED_KEYS: u32 = 4;
/// Keys whose versions are locked, each in its way.
pub const LOCKED_KEYS: [(&str, Lock); 3] =
    [("held/0", Lock::Hold), ("governed/0", Lock::Governance), ("compliant/0", Lock::Compliance)];
/// No run lasts until then.
const RETAINED_UNTIL: &str = "2099-01-01T00:00:00Z";

/// How a version is locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lock {
    /// By a legal hold.
    Hold,
    /// Retained, unless somebody bypasses that who may.
    Governance,
    /// Retained from everybody.
    Compliance,
}

/// How all versions of a key are locked, if they are.
pub fn lock_of(key: &str) -> Option<Lock> {
    LOCKED_KEYS.iter().find(|(locked, _)| *locked == key).map(|(_, lock)| *lock)
}

/// Its keys.
pub fn keys() -> Vec<String> {
    let locked = LOCKED_KEYS.iter().map(|(key, _)| (*key).to_owned());
    (0..UNLOCKED_KEYS).map(|number| format!("version/{number}")).chain(locked).collect()
}

/// Whether a key of the history is one of this bucket.
pub fn is_versioned(key: &str) -> bool {
    key.starts_with("version/") || lock_of(key).is_some()
}

/// The bucket, as a client sees it.
#[derive(Clone)]
pub struct VersionedBucket {
    s3: S3,
    versions: VersionRegistry,
}

impl VersionedBucket {
    /// Through a gateway; `None` when the address is not one of HTTP.
    pub fn new(address: &str, versions: VersionRegistry) -> Option<Self> {
        Some(Self { s3: client(address).ok()?, versions })
    }

    /// Makes the bucket, at the address of a gateway.
    pub async fn create(address: &str) -> Result<()> {
        let s3 = client(address)?;
        match s3.ask("PUT", None, &[], &[("x-amz-bucket-object-lock-enabled", "true")], no_body()).await {
            Ok(_) => {}
            Err(error) if code(&error) == "BucketAlreadyOwnedByYou" => {}
            Err(error) => bail!("failed to create the versioned bucket: {error}"),
        }
        let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        s3.ask("PUT", None, &[("versioning", "")], &[], enabled.to_owned()).await?;
        Ok(())
    }

    /// Stores a value as a new version, locked as its key wants it.
    pub async fn put(&self, key: &str, value: Value, condition: Condition) -> Outcome {
        let etag = value.etag();
        self.versions.add(key, value, etag.clone());
        let lock: &[(&str, &str)] = match lock_of(key) {
            None => &[],
            Some(Lock::Hold) => &[("x-amz-object-lock-legal-hold", "ON")],
            Some(Lock::Governance) => &[
                ("x-amz-object-lock-mode", "GOVERNANCE"),
                ("x-amz-object-lock-retain-until-date", RETAINED_UNTIL),
            ],
            Some(Lock::Compliance) => &[
                ("x-amz-object-lock-mode", "COMPLIANCE"),
                ("x-amz-object-lock-retain-until-date", RETAINED_UNTIL),
            ],
        };
        let expected = match condition {
            Condition::Is(expected) => self.versions.etag(expected).map(|etag| format!("\"{etag}\"")),
            _ => None,
        };
        let md5 = value.content_md5();
        // Who locks an object has to say what it should be.
        let mut headers = [&[("content-md5", &*md5)], lock].concat();
        match (condition, &expected) {
            (Condition::Absent, _) => headers.push(("if-none-match", "*")),
            (_, Some(expected)) => headers.push(("if-match", expected)),
            _ => {}
        }
        match self.s3.ask("PUT", Some(key), &[], &headers, value.pattern()).await {
            Ok(response) if response.header("etag").map(|etag| etag.trim_matches('"')) != Some(&*etag) => {
                Outcome::Wrong(format!(
                    "acknowledged with ETag {:?}, expected {etag}",
                    response.header("etag")
                ))
            }
            Ok(response) => self.record_version(key, value, &response),
            Err(error) => write_failed(&error, condition != Condition::None),
        }
    }

    /// Removes the object, which leaves a marker.
    pub async fn put_delete_marker(&self, key: &str, marker: Value) -> Outcome {
        match self.s3.ask("DELETE", Some(key), &[], &[], no_body()).await {
            Ok(response) if response.header("x-amz-delete-marker") != Some("true") => {
                Outcome::Wrong("the DELETE did not create a delete marker".to_owned())
            }
            Ok(response) => self.record_version(key, marker, &response),
            Err(error) => write_failed(&error, false),
        }
    }

    /// Notes what the new version is called.
    fn record_version(&self, key: &str, version: Value, response: &Answer) -> Outcome {
        match response.header(VERSION_ID).map(|id| self.versions.record_id(key, version, id)) {
            Some(Ok(())) => Outcome::Done,
            Some(Err(problem)) => Outcome::Wrong(problem),
            None => Outcome::Wrong("missing version id".to_owned()),
        }
    }

    /// Reads the object, or this version of it; a marker is seen when its id is answered as one.
    pub async fn get(&self, key: &str, version: Option<Value>) -> Outcome {
        self.read("GET", key, version).await
    }

    /// Asks for its ETag and size.
    pub async fn head(&self, key: &str, version: Option<Value>) -> Outcome {
        self.read("HEAD", key, version).await
    }

    async fn read(&self, method: &str, key: &str, version: Option<Value>) -> Outcome {
        let id = match version.map(|version| self.id_of(key, version)) {
            Some(None) => return Outcome::Failed("the version's id is not known".to_owned()),
            id => id.flatten(),
        };
        let query: Vec<(&str, &str)> = id.iter().map(|id| ("versionId", &**id)).collect();
        let response = match self.s3.ask(method, Some(key), &query, &[], no_body()).await {
            Ok(response) => response,
            Err(error) => return read_failed(&error, version),
        };
        let (tag, size) = (response.header("etag").and_then(parse_etag), response.header("content-length"));
        let (Some(tag), Some(size)) = (tag, size.and_then(|size| size.parse().ok())) else {
            return Outcome::Wrong("missing ETag or size".to_owned());
        };
        let Some(version_id) = response.header(VERSION_ID) else {
            return Outcome::Wrong("missing version id".to_owned());
        };
        let seen = self.versions.find(key, tag, size).and_then(|seen| {
            self.versions.record_id(key, seen, version_id)?;
            let is_intact =
                seen.bytes() == response.body.len() as u64 && seen.pattern().matches(0, &response.body);
            if method == "GET" && !is_intact {
                return Err(format!("received {} bytes that do not match {seen:?}", response.body.len()));
            }
            match version {
                Some(requested) if requested != seen => Err(format!("got {seen:?}, requested {requested:?}")),
                _ => Ok(seen),
            }
        });
        seen.map_or_else(Outcome::Wrong, |seen| Outcome::Saw(Some(seen)))
    }

    fn id_of(&self, key: &str, version: Value) -> Option<String> {
        self.versions
            .version_ids(key)
            .into_iter()
            .find(|(candidate, _)| *candidate == version)
            .map(|(_, id)| id)
    }

    /// Removes a version for ever.
    pub async fn remove(&self, key: &str, version: Value, bypass: bool) -> Outcome {
        let Some(id) = self.id_of(key, version) else {
            return Outcome::Failed("the version's id is not known".to_owned());
        };
        let headers: &[(&str, &str)] =
            if bypass { &[("x-amz-bypass-governance-retention", "true")] } else { &[] };
        match self.s3.ask("DELETE", Some(key), &[("versionId", &id)], headers, no_body()).await {
            Ok(_) => Outcome::Done,
            Err(error) if code(&error) == "AccessDenied" => Outcome::Refused,
            Err(error) => write_failed(&error, false),
        }
    }

    /// Lists every key that has an object.
    pub async fn list(&self) -> Outcome {
        let listed = self.pages(&[("list-type", "2")], &[("NextContinuationToken", "continuation-token")]);
        let entries = match listed.await {
            Ok(pages) => pages,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let entries = entries.iter().flat_map(|page| elements(page, "Contents"));
        let entry = |entry: &str| self.entry(entry).map(|(key, value)| (key.to_owned(), value));
        entries.map(entry).collect::<Result<_, _>>().map_or_else(Outcome::Wrong, Outcome::Listed)
    }

    /// Lists every version.
    pub async fn list_versions(&self) -> Outcome {
        let next = [("NextKeyMarker", "key-marker"), ("NextVersionIdMarker", "version-id-marker")];
        let pages = match self.pages(&[("versions", "")], &next).await {
            Ok(pages) => pages,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let listed = pages.iter().flat_map(|page| {
            let versions = elements(page, "Version").into_iter().map(|entry| (entry, false));
            versions.chain(elements(page, "DeleteMarker").into_iter().map(|entry| (entry, true)))
        });
        let entry = |(entry, is_marker)| {
            let id = text(entry, "VersionId").ok_or("missing version id")?;
            let (key, version) = if is_marker {
                let key = text(entry, "Key").ok_or("delete marker without a key")?;
                let candidate =
                    self.versions.version_ids(key).into_iter().find(|(_, candidate)| candidate == id);
                (key, candidate.map(|(marker, _)| marker).unwrap_or_default())
            } else {
                let (key, version) = self.entry(entry)?;
                self.versions.record_id(key, version, id)?;
                (key, version)
            };
            let is_latest = text(entry, "IsLatest") == Some("true");
            Ok::<_, String>(ListedVersion { key: key.to_owned(), version, is_latest })
        };
        listed.map(entry).collect::<Result<_, _>>().map_or_else(Outcome::Wrong, Outcome::ListedVersions)
    }

    /// Key and version of an element of a listing.
    fn entry<'a>(&self, entry: &'a str) -> Result<(&'a str, Value), String> {
        let key = text(entry, "Key").ok_or("object without a key")?;
        let tag = text(entry, "ETag").map(|tag| tag.replace("&quot;", "\""));
        let size = text(entry, "Size").and_then(|size| size.parse().ok());
        let (Some(tag), Some(size)) = (tag.as_deref().and_then(parse_etag), size) else {
            return Err(format!("{key} has no ETag or size"));
        };
        Ok((key, self.versions.find(key, tag, size)?))
    }

    /// All pages of a listing: the elements of one that are named in `next` are where the next one begins.
    async fn pages(&self, query: &[(&str, &str)], next: &[(&str, &str)]) -> Result<Vec<String>, ClientError> {
        let mut pages: Vec<String> = Vec::new();
        loop {
            let mut query = query.to_vec();
            let last = pages.last().map(String::as_str).unwrap_or_default();
            query.extend(next.iter().filter_map(|(name, option)| Some((*option, text(last, name)?))));
            let response = self.s3.ask("GET", None, &query, &[], no_body()).await?;
            let page = String::from_utf8_lossy(&response.body).into_owned();
            let is_last = text(&page, "IsTruncated") != Some("true");
            pages.push(page);
            if is_last {
                return Ok(pages);
            }
        }
    }
}

const VERSION_ID: &str = "x-amz-version-id";

fn client(address: &str) -> Result<S3, ClientError> {
    S3::new(address, "us-east-1", BUCKET, KEYS.0, KEYS.1)
}

fn no_body() -> String {
    String::new()
}

/// The text of the first element of this name. Nothing that the load stores has to be escaped.
fn text<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once(&format!("</{name}>")).map(|(text, _)| text)
}

/// All elements of this name.
fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(&start).skip(1).filter_map(|rest| rest.split_once(&end).map(|(element, _)| element)).collect()
}

/// S3's code of a refusal; empty when there is none.
pub(super) fn code(error: &ClientError) -> &str {
    match error {
        ClientError::Status { text: body, .. } => text(body, "Code").unwrap_or_default(),
        _ => "",
    }
}

/// What an error says of a write. Only what certainly did not happen has failed.
fn write_failed(error: &ClientError, has_condition: bool) -> Outcome {
    let is_certain = match error {
        ClientError::Status { status, .. } => {
            !status.is_server_error() || !matches!(code(error), "" | "InternalError")
        }
        ClientError::Connection(_) | ClientError::TimedOut => false,
        _ => true,
    };
    match code(error) {
        "PreconditionFailed" | "NoSuchKey" if has_condition => Outcome::Refused,
        _ if is_certain => Outcome::Failed(error.to_string()),
        _ => Outcome::Unknown(error.to_string()),
    }
}

/// What an error says of a read. An answer to a HEAD has no code.
fn read_failed(error: &ClientError, version: Option<Value>) -> Outcome {
    let status = match error {
        ClientError::Status { status, .. } => status.as_u16(),
        _ => 0,
    };
    match (status, version) {
        (404, None) if matches!(code(error), "" | "NoSuchKey") => Outcome::Saw(None),
        (404, Some(_)) if matches!(code(error), "" | "NoSuchVersion") => Outcome::Saw(None),
        (405, Some(version)) if version.is_marker() => Outcome::Saw(Some(version)),
        (405, _) => Outcome::Wrong("a version that is not a delete marker was reported as one".to_owned()),
        _ => Outcome::Failed(error.to_string()),
    }
}
