//! HTTP client for the workload's versioned bucket. This module also defines that bucket's keys,
//! some of which use Object Lock.
//!
//! Requests are never retried, and all bytes read are verified.
//!
//! The workload identifies each object version and delete marker by a `Value`, a unique number. The
//! corresponding S3 version id is recorded when first seen, and must never change.

use crate::cluster::ROOT_CREDENTIALS;
use crate::load::history::{Condition, ListedVersion, Outcome};
use crate::load::sent::VersionRegistry;
use crate::load::value::Value;
use anyhow::{Result, bail};
use tenfour_client::native::parse_etag;
use tenfour_client::{Answer, ClientError, S3};

const VERSIONED_BUCKET: &str = "chaos-versions";
/// Number of keys without Object Lock, whose versions can therefore be deleted.
pub const UNLOCKED_KEY_COUNT: u32 = 4;
/// Keys whose versions are protected by Object Lock, one key for each kind of lock.
pub const LOCKED_KEYS: [(&str, ObjectLockKind); 3] = [
    ("held/0", ObjectLockKind::LegalHold),
    ("governed/0", ObjectLockKind::Governance),
    ("compliant/0", ObjectLockKind::Compliance),
];
/// A retention date that no test run will reach.
const RETAIN_UNTIL_DATE: &str = "2099-01-01T00:00:00Z";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ObjectLockKind {
    LegalHold,
    /// Governance-mode retention, which a privileged user can bypass.
    Governance,
    /// Compliance-mode retention, which cannot be bypassed.
    Compliance,
}

/// Returns the lock applied to all versions of `key`, if any.
pub fn lock_kind_for_key(key: &str) -> Option<ObjectLockKind> {
    LOCKED_KEYS
        .iter()
        .find(|(locked_key, _)| *locked_key == key)
        .map(|(_, lock)| *lock)
}

/// Returns all keys of the versioned bucket.
pub fn versioned_keys() -> Vec<String> {
    let locked_keys = LOCKED_KEYS.iter().map(|(key, _)| (*key).to_owned());
    (0..UNLOCKED_KEY_COUNT)
        .map(|number| format!("version/{number}"))
        .chain(locked_keys)
        .collect()
}

/// Whether `key` belongs to the versioned bucket.
pub fn is_versioned_key(key: &str) -> bool {
    key.starts_with("version/") || lock_kind_for_key(key).is_some()
}

/// A client of the versioned bucket.
#[derive(Clone)]
pub struct VersionedBucketClient {
    s3: S3,
    version_registry: VersionRegistry,
}

impl VersionedBucketClient {
    /// Returns `None` if `address` is not an HTTP address.
    pub fn new(address: &str, version_registry: VersionRegistry) -> Option<Self> {
        Some(Self {
            s3: create_s3_client(address).ok()?,
            version_registry,
        })
    }

    /// Creates the bucket through the gateway at `address`.
    pub async fn create(address: &str) -> Result<()> {
        let s3 = create_s3_client(address)?;
        match s3
            .ask(
                "PUT",
                None,
                &[],
                &[("x-amz-bucket-object-lock-enabled", "true")],
                no_body(),
            )
            .await
        {
            Ok(_) => {}
            Err(error) if error_code(&error) == "BucketAlreadyOwnedByYou" => {}
            Err(error) => bail!("failed to create the versioned bucket: {error}"),
        }
        let versioning_config =
            "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        s3.ask(
            "PUT",
            None,
            &[("versioning", "")],
            &[],
            versioning_config.to_owned(),
        )
        .await?;
        Ok(())
    }

    /// Writes the content of `value` as a new version of `key`. If the key is in `LOCKED_KEYS`, the
    /// version is locked.
    pub async fn put(&self, key: &str, value: Value, condition: Condition) -> Outcome {
        let etag = value.etag();
        self.version_registry.register(key, value, etag.clone());
        let lock_headers: &[(&str, &str)] = match lock_kind_for_key(key) {
            None => &[],
            Some(ObjectLockKind::LegalHold) => &[("x-amz-object-lock-legal-hold", "ON")],
            Some(ObjectLockKind::Governance) => &[
                ("x-amz-object-lock-mode", "GOVERNANCE"),
                ("x-amz-object-lock-retain-until-date", RETAIN_UNTIL_DATE),
            ],
            Some(ObjectLockKind::Compliance) => &[
                ("x-amz-object-lock-mode", "COMPLIANCE"),
                ("x-amz-object-lock-retain-until-date", RETAIN_UNTIL_DATE),
            ],
        };
        let if_match_etag = match condition {
            Condition::Is(expected_value) => self
                .version_registry
                .etag(expected_value)
                .map(|etag| format!("\"{etag}\"")),
            _ => None,
        };
        let md5 = value.content_md5();
        // S3 requires a checksum on a PUT with Object Lock headers.
        let mut headers = [&[("content-md5", &*md5)], lock_headers].concat();
        match (condition, &if_match_etag) {
            (Condition::Absent, _) => headers.push(("if-none-match", "*")),
            (_, Some(if_match_etag)) => headers.push(("if-match", if_match_etag)),
            _ => {}
        }
        match self
            .s3
            .ask("PUT", Some(key), &[], &headers, value.pattern())
            .await
        {
            Ok(response)
                if response.header("etag").map(|etag| etag.trim_matches('"')) != Some(&*etag) =>
            {
                Outcome::Wrong(format!(
                    "the write was acknowledged with ETag {:?}, expected {etag}",
                    response.header("etag")
                ))
            }
            Ok(response) => self.record_returned_version_id(key, value, &response),
            Err(error) => classify_write_error(&error, condition != Condition::None),
        }
    }

    /// Deletes the object, which adds a delete marker.
    pub async fn put_delete_marker(&self, key: &str, delete_marker: Value) -> Outcome {
        match self.s3.ask("DELETE", Some(key), &[], &[], no_body()).await {
            Ok(response) if response.header("x-amz-delete-marker") != Some("true") => {
                Outcome::Wrong("the DELETE did not create a delete marker".to_owned())
            }
            Ok(response) => self.record_returned_version_id(key, delete_marker, &response),
            Err(error) => classify_write_error(&error, false),
        }
    }

    /// Records the version id reported in a write's response. The outcome is `Wrong` if the id is
    /// missing or conflicts with an earlier one.
    fn record_returned_version_id(&self, key: &str, version: Value, response: &Answer) -> Outcome {
        match response
            .header(VERSION_ID_HEADER)
            .map(|id| self.version_registry.record_version_id(key, version, id))
        {
            Some(Ok(())) => Outcome::Done,
            Some(Err(problem)) => Outcome::Wrong(problem),
            None => Outcome::Wrong("the write's response has no version id".to_owned()),
        }
    }

    /// Reads the given version, or the current object if `version` is `None`.
    ///
    /// If the version is a delete marker, S3 responds with 405. That counts as a successful read of
    /// the delete marker.
    pub async fn get(&self, key: &str, version: Option<Value>) -> Outcome {
        self.read_and_verify("GET", key, version).await
    }

    /// Reads the ETag and size of the current object or the given version.
    pub async fn head(&self, key: &str, version: Option<Value>) -> Outcome {
        self.read_and_verify("HEAD", key, version).await
    }

    async fn read_and_verify(&self, method: &str, key: &str, version: Option<Value>) -> Outcome {
        let requested_version_id = match version.map(|version| self.known_version_id(key, version))
        {
            Some(None) => {
                return Outcome::Failed(
                    "the request was not sent because the version's id is not known".to_owned(),
                );
            }
            lookup_result => lookup_result.flatten(),
        };
        let query: Vec<(&str, &str)> = requested_version_id
            .iter()
            .map(|id| ("versionId", &**id))
            .collect();
        let response = match self.s3.ask(method, Some(key), &query, &[], no_body()).await {
            Ok(response) => response,
            Err(error) => return classify_read_error(&error, version),
        };
        let etag = response.header("etag").and_then(parse_etag);
        let content_length = response.header("content-length");
        let (Some(etag), Some(size)) = (etag, content_length.and_then(|size| size.parse().ok()))
        else {
            return Outcome::Wrong("the read's response has no ETag or Content-Length".to_owned());
        };
        let Some(version_id) = response.header(VERSION_ID_HEADER) else {
            return Outcome::Wrong("the read's response has no version id".to_owned());
        };
        let observed_version = self.version_registry.identify_version(key, etag, size).and_then(|observed_version| {
            self.version_registry.record_version_id(key, observed_version, version_id)?;
            let is_intact = observed_version.object_bytes() == response.body.len() as u64
                && observed_version.pattern().matches(0, &response.body);
            if method == "GET" && !is_intact {
                return Err(format!(
                    "the GET returned {} bytes that do not match version {observed_version:?}",
                    response.body.len()
                ));
            }
            match version {
                Some(requested_version) if requested_version != observed_version => {
                    Err(format!("the read returned version {observed_version:?}, but {requested_version:?} was requested"))
                }
                _ => Ok(observed_version),
            }
        });
        observed_version.map_or_else(Outcome::Wrong, |observed_version| {
            Outcome::Observed(Some(observed_version))
        })
    }

    fn known_version_id(&self, key: &str, version: Value) -> Option<String> {
        self.version_registry
            .versions_with_ids(key)
            .into_iter()
            .find(|(known_version, _)| *known_version == version)
            .map(|(_, id)| id)
    }

    /// Permanently deletes a version.
    pub async fn delete_version(
        &self,
        key: &str,
        version: Value,
        bypass_governance: bool,
    ) -> Outcome {
        let Some(version_id) = self.known_version_id(key, version) else {
            return Outcome::Failed(
                "the request was not sent because the version's id is not known".to_owned(),
            );
        };
        let headers: &[(&str, &str)] = if bypass_governance {
            &[("x-amz-bypass-governance-retention", "true")]
        } else {
            &[]
        };
        match self
            .s3
            .ask(
                "DELETE",
                Some(key),
                &[("versionId", &version_id)],
                headers,
                no_body(),
            )
            .await
        {
            Ok(_) => Outcome::Done,
            Err(error) if error_code(&error) == "AccessDenied" => Outcome::Rejected,
            Err(error) => classify_write_error(&error, false),
        }
    }

    /// Lists the current objects.
    pub async fn list_objects(&self) -> Outcome {
        let pages_future = self.fetch_all_pages(
            &[("list-type", "2")],
            &[("NextContinuationToken", "continuation-token")],
        );
        let listing_pages = match pages_future.await {
            Ok(pages) => pages,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let entries = listing_pages
            .iter()
            .flat_map(|page| all_element_texts(page, "Contents"));
        let parse_key_and_value = |entry: &str| {
            self.parse_listing_entry(entry)
                .map(|(key, value)| (key.to_owned(), value))
        };
        entries
            .map(parse_key_and_value)
            .collect::<Result<_, _>>()
            .map_or_else(Outcome::Wrong, Outcome::Listed)
    }

    pub async fn list_versions(&self) -> Outcome {
        let pagination_params = [
            ("NextKeyMarker", "key-marker"),
            ("NextVersionIdMarker", "version-id-marker"),
        ];
        let pages = match self
            .fetch_all_pages(&[("versions", "")], &pagination_params)
            .await
        {
            Ok(pages) => pages,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        let entries = pages.iter().flat_map(|page| {
            let versions = all_element_texts(page, "Version")
                .into_iter()
                .map(|entry| (entry, false));
            versions.chain(
                all_element_texts(page, "DeleteMarker")
                    .into_iter()
                    .map(|entry| (entry, true)),
            )
        });
        let parse_version = |(entry, is_delete_marker)| {
            let version_id = first_element_text(entry, "VersionId")
                .ok_or("a version listing entry has no VersionId")?;
            let (key, version) = if is_delete_marker {
                let key =
                    first_element_text(entry, "Key").ok_or("a listed delete marker has no Key")?;
                let known_delete_marker = self
                    .version_registry
                    .versions_with_ids(key)
                    .into_iter()
                    .find(|(_, candidate_id)| candidate_id == version_id);
                (
                    key,
                    known_delete_marker
                        .map(|(delete_marker, _)| delete_marker)
                        .unwrap_or_default(),
                )
            } else {
                let (key, version) = self.parse_listing_entry(entry)?;
                self.version_registry
                    .record_version_id(key, version, version_id)?;
                (key, version)
            };
            let is_latest = first_element_text(entry, "IsLatest") == Some("true");
            Ok::<_, String>(ListedVersion {
                key: key.to_owned(),
                version,
                is_latest,
            })
        };
        entries
            .map(parse_version)
            .collect::<Result<_, _>>()
            .map_or_else(Outcome::Wrong, Outcome::ListedVersions)
    }

    /// Parses one object or version entry of a listing. Returns its key, and the `Value` that its
    /// ETag identifies.
    fn parse_listing_entry<'a>(&self, entry: &'a str) -> Result<(&'a str, Value), String> {
        let key = first_element_text(entry, "Key").ok_or("a listed object has no Key")?;
        let etag = first_element_text(entry, "ETag").map(|etag| etag.replace("&quot;", "\""));
        let size = first_element_text(entry, "Size").and_then(|size| size.parse().ok());
        let (Some(etag), Some(size)) = (etag.as_deref().and_then(parse_etag), size) else {
            return Err(format!("the listing entry for {key} has no ETag or Size"));
        };
        Ok((
            key,
            self.version_registry.identify_version(key, etag, size)?,
        ))
    }

    /// Fetches all pages of a listing.
    ///
    /// Each entry of `pagination_params` is (XML element, query parameter). The request for the
    /// next page sets that parameter to the element's text from the previous page.
    async fn fetch_all_pages(
        &self,
        query: &[(&str, &str)],
        pagination_params: &[(&str, &str)],
    ) -> Result<Vec<String>, ClientError> {
        let mut pages: Vec<String> = Vec::new();
        loop {
            let mut query = query.to_vec();
            let previous_page = pages.last().map(String::as_str).unwrap_or_default();
            query.extend(
                pagination_params
                    .iter()
                    .filter_map(|(element_name, parameter)| {
                        Some((*parameter, first_element_text(previous_page, element_name)?))
                    }),
            );
            let response = self.s3.ask("GET", None, &query, &[], no_body()).await?;
            let page = String::from_utf8_lossy(&response.body).into_owned();
            let is_last_page = first_element_text(&page, "IsTruncated") != Some("true");
            pages.push(page);
            if is_last_page {
                return Ok(pages);
            }
        }
    }
}

const VERSION_ID_HEADER: &str = "x-amz-version-id";

fn create_s3_client(address: &str) -> Result<S3, ClientError> {
    S3::new(
        address,
        "us-east-1",
        VERSIONED_BUCKET,
        ROOT_CREDENTIALS.0,
        ROOT_CREDENTIALS.1,
    )
}

fn no_body() -> String {
    String::new()
}

/// Returns the text of the first element with this name. The workload's keys need no unescaping.
fn first_element_text<'a>(xml: &'a str, element_name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{element_name}>"))?;
    rest.split_once(&format!("</{element_name}>"))
        .map(|(text, _)| text)
}

/// Returns the text between the start and end tags of every element with this name.
fn all_element_texts<'a>(xml: &'a str, element_name: &str) -> Vec<&'a str> {
    let start_tag = format!("<{element_name}>");
    let end_tag = format!("</{element_name}>");
    xml.split(&start_tag)
        .skip(1)
        .filter_map(|rest| rest.split_once(&end_tag).map(|(element, _)| element))
        .collect()
}

/// Returns the S3 error code, or an empty string if there is none.
pub(crate) fn error_code(error: &ClientError) -> &str {
    match error {
        ClientError::Status { text: body, .. } => {
            first_element_text(body, "Code").unwrap_or_default()
        }
        _ => "",
    }
}

/// Classifies a write error. The outcome is `Failed` only if the write certainly did not take
/// effect.
fn classify_write_error(error: &ClientError, has_condition: bool) -> Outcome {
    let is_definite_failure = match error {
        ClientError::Status { status, .. } => {
            !status.is_server_error() || !matches!(error_code(error), "" | "InternalError")
        }
        ClientError::Connection(_) | ClientError::TimedOut => false,
        _ => true,
    };
    match error_code(error) {
        "PreconditionFailed" | "NoSuchKey" if has_condition => Outcome::Rejected,
        _ if is_definite_failure => Outcome::Failed(error.to_string()),
        _ => Outcome::Unknown(error.to_string()),
    }
}

/// Classifies a read error by its HTTP status. A 404 may lack an S3 error code, because HEAD
/// responses have no body.
fn classify_read_error(error: &ClientError, requested_version: Option<Value>) -> Outcome {
    let status = match error {
        ClientError::Status { status, .. } => status.as_u16(),
        _ => 0,
    };
    match (status, requested_version) {
        (404, None) if matches!(error_code(error), "" | "NoSuchKey") => Outcome::Observed(None),
        (404, Some(_)) if matches!(error_code(error), "" | "NoSuchVersion") => {
            Outcome::Observed(None)
        }
        (405, Some(version)) if version.is_delete_marker() => Outcome::Observed(Some(version)),
        (405, _) => Outcome::Wrong(
            "the response reports a delete marker for a version that is not a delete marker"
                .to_owned(),
        ),
        _ => Outcome::Failed(error.to_string()),
    }
}
