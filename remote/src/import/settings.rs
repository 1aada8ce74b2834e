//! Copies a bucket's settings to this cluster, from the S3 store that the bucket is imported from
//! (the source). The settings are written through this cluster's S3 API, so that they get the same
//! validation as a client's request.

use crate::client::{HeaderMap, ListQuery, Method, RemoteClient, RemoteError};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Serialize;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_ops::checksum::{self, ChecksumHasher};
use tenfour_types::xml::{element_contents, element_text};
use tenfour_types::{ChecksumKind, Versioning};

/// Describes how to request a bucket setting, and how to tell whether it is configured.
struct SettingSpec {
    subresource: &'static str,
    /// The expected XML root element, or empty if the setting is JSON.
    root_element: &'static str,
    /// An element that the XML must contain for the setting to count as configured. Empty if no
    /// element is required.
    required_element: &'static str,
    /// The reason why this setting is never copied, or `None` if it can be copied.
    skip_reason: Option<&'static str>,
}

const fn setting_spec(
    subresource: &'static str,
    root_element: &'static str,
    required_element: &'static str,
    skip_reason: Option<&'static str>,
) -> SettingSpec {
    SettingSpec {
        subresource,
        root_element,
        required_element,
        skip_reason,
    }
}

const VERSIONING_SETTING: SettingSpec =
    setting_spec("versioning", "VersioningConfiguration", "Status", None);
const OBJECT_LOCK_SETTING: SettingSpec = setting_spec(
    "object-lock",
    "ObjectLockConfiguration",
    "ObjectLockEnabled",
    None,
);
/// All other settings, in the order in which they are copied. The bucket policy is last, because it
/// may deny the requests that copy the others.
const OTHER_SETTINGS: [SettingSpec; 12] = [
    setting_spec(
        "encryption",
        "ServerSideEncryptionConfiguration",
        "Rule",
        None,
    ),
    setting_spec("tagging", "Tagging", "Tag", None),
    setting_spec("cors", "CORSConfiguration", "CORSRule", None),
    setting_spec("lifecycle", "LifecycleConfiguration", "Rule", None),
    setting_spec("ownershipControls", "OwnershipControls", "Rule", None),
    setting_spec(
        "publicAccessBlock",
        "PublicAccessBlockConfiguration",
        "BlockPublicPolicy",
        None,
    ),
    setting_spec(
        "acl",
        "AccessControlPolicy",
        "Grant",
        Some("the ACL refers to accounts at the source; use a bucket policy instead"),
    ),
    setting_spec(
        "notification",
        "NotificationConfiguration",
        "Event",
        Some(
            "the notification targets belong to the source; configure targets on this cluster, then recreate the notification rules",
        ),
    ),
    setting_spec(
        "logging",
        "BucketLoggingStatus",
        "TargetBucket",
        Some("the log target bucket is at the source; configure logging again on this cluster"),
    ),
    setting_spec(
        "replication",
        "ReplicationConfiguration",
        "Rule",
        Some(
            "the replication destinations belong to the source; add a remote, then recreate the replication rules",
        ),
    ),
    setting_spec(
        "website",
        "WebsiteConfiguration",
        "",
        Some("static website hosting is not supported"),
    ),
    setting_spec("policy", "", "", None),
];

/// The result of copying one of the source bucket's settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SettingOutcome {
    pub name: &'static str,
    /// Why the setting was not copied; `None` if it was.
    pub problem: Option<String>,
}

/// A bucket, and the S3 client used to access it.
#[derive(Clone, Copy)]
pub struct S3Bucket<'a> {
    pub client: &'a RemoteClient,
    pub name: &'a str,
}

impl S3Bucket<'_> {
    /// Whether versioning has ever been enabled, even if it is now suspended.
    pub async fn is_versioned(&self) -> Result<bool, RemoteError> {
        if self.get_setting(&VERSIONING_SETTING).await?.is_some() {
            return Ok(true);
        }
        // A wrong "no" would lose every noncurrent version, so look for a contradiction.
        let query = ListQuery {
            with_versions: true,
            max_keys: 1000,
            ..ListQuery::default()
        };
        let versions = match self.client.list(self.name, &query).await {
            Err(error) if error.is_transient() => return Err(error),
            result => result.unwrap_or_default().versions,
        };
        if versions
            .iter()
            .any(|version| version.is_delete_marker || !version.is_latest)
        {
            return Err(RemoteError::InvalidResponse(
                "the bucket reports that it has no versioning, but lists noncurrent versions or delete markers".to_owned(),
            ));
        }
        Ok(false)
    }

    /// Returns the response headers of GetBucketVersioning, which identify the store and its time.
    pub async fn identifying_headers(&self) -> Result<HeaderMap, RemoteError> {
        let request = self.client.request(Method::GET, self.name, "");
        let request = request.query("versioning", "");
        Ok(request.send_ignoring_status().await?.headers)
    }

    async fn get_setting(&self, setting: &SettingSpec) -> Result<Option<String>, RemoteError> {
        let setting_text = self
            .client
            .get_subresource(self.name, setting.subresource, setting.root_element)
            .await?;
        // Every bucket has one grant, to its owner, so only additional grants count.
        let default_count = usize::from(setting.subresource == "acl");
        Ok(setting_text.filter(|text| {
            setting.required_element.is_empty()
                || element_contents(text, setting.required_element).count() > default_count
        }))
    }

    async fn put_setting(
        &self,
        setting: &SettingSpec,
        setting_text: String,
    ) -> Result<(), RemoteError> {
        let mut hasher = ChecksumHasher::new(ChecksumKind::Crc32);
        hasher.update(setting_text.as_bytes());
        let request = self
            .client
            .request(Method::PUT, self.name, "")
            .query(setting.subresource, "")
            .header(
                checksum::header(ChecksumKind::Crc32),
                &BASE64.encode(hasher.finish().value),
            );
        request
            .body(setting_text)
            .idempotent()
            .send()
            .await
            .map(drop)
    }
}

/// Returns the IAM action that changes a setting.
fn action_to_change(setting: &SettingSpec) -> &'static str {
    match setting.subresource {
        "versioning" => "s3:PutBucketVersioning",
        "object-lock" => "s3:PutBucketObjectLockConfiguration",
        "encryption" => "s3:PutEncryptionConfiguration",
        "tagging" => "s3:PutBucketTagging",
        "cors" => "s3:PutBucketCORS",
        "lifecycle" => "s3:PutLifecycleConfiguration",
        "ownershipControls" => "s3:PutBucketOwnershipControls",
        _ => "s3:PutBucketPolicy",
    }
}

/// Copies the source bucket's settings. Fails if versioning or Object Lock cannot be copied,
/// because the imported versions depend on them.
///
/// `existing_settings` is `None` if the bucket was created for this import. Otherwise the bucket
/// keeps the settings that it has, and gets only those whose IAM action `is_allowed`.
pub async fn copy_settings(
    source_bucket: S3Bucket<'_>,
    destination_bucket: S3Bucket<'_>,
    existing_settings: Option<&BucketSettings>,
    is_allowed: &(dyn Fn(&'static str) -> bool + Sync),
) -> Result<Vec<SettingOutcome>, RemoteError> {
    let is_existing_bucket = existing_settings.is_some();
    let default_settings = BucketSettings::default();
    let existing_settings = existing_settings.unwrap_or(&default_settings);
    let check_permission = |setting: &SettingSpec| match action_to_change(setting) {
        action if is_existing_bucket && !is_allowed(action) => Err(RemoteError::Configuration(
            format!("the bucket already exists, and you are not allowed {action} on it"),
        )),
        _ => Ok(()),
    };
    let mut outcomes = Vec::new();
    let mut record_outcome = |name, not_copied_reason: Option<&str>| {
        outcomes.push(SettingOutcome {
            name,
            problem: not_copied_reason.map(str::to_owned),
        });
    };
    let already_set_reason = Some("the destination bucket already has this setting");
    if let Some(versioning_xml) = source_bucket.get_setting(&VERSIONING_SETTING).await? {
        let status = element_text(&versioning_xml, "Status").unwrap_or_default();
        if existing_settings.versioning == Versioning::Off {
            check_permission(&VERSIONING_SETTING)?;
            let status = tenfour_types::xml::escape(&status);
            destination_bucket.put_setting(&VERSIONING_SETTING, format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>")).await?;
        }
        let has_same_status = existing_settings.versioning == Versioning::Off
            || (existing_settings.versioning == Versioning::Enabled) == (status == "Enabled");
        record_outcome(
            VERSIONING_SETTING.subresource,
            already_set_reason.filter(|_| !has_same_status),
        );
        if element_text(&versioning_xml, "MfaDelete").as_deref() == Some("Enabled") {
            record_outcome(
                "mfa-delete",
                Some("MFA delete is not supported; use object lock instead"),
            );
        }
        if element_contents(&versioning_xml, "ExcludedPrefixes")
            .chain(element_contents(&versioning_xml, "ExcludeFolders"))
            .any(|content| content != "false")
        {
            record_outcome(
                "versioning-exclusions",
                Some(
                    "excluding prefixes from versioning is not supported; all keys will be versioned",
                ),
            );
        }
    }
    if let Some(object_lock_xml) = source_bucket.get_setting(&OBJECT_LOCK_SETTING).await? {
        if existing_settings.object_lock.is_none() {
            check_permission(&OBJECT_LOCK_SETTING)?;
            destination_bucket
                .put_setting(&OBJECT_LOCK_SETTING, object_lock_xml)
                .await?;
        }
        record_outcome(
            OBJECT_LOCK_SETTING.subresource,
            already_set_reason.filter(|_| existing_settings.object_lock.is_some()),
        );
    }
    for setting in &OTHER_SETTINGS {
        let not_copied_reason = match (
            source_bucket.get_setting(setting).await,
            setting.skip_reason,
        ) {
            (Ok(None), _) => continue,
            (Err(error), _) if error.is_transient() => return Err(error),
            (Err(error), _) => Some(format!(
                "failed to read this bucket setting from the import source: {error}"
            )),
            (Ok(Some(_)), Some(skip_reason)) => Some(skip_reason.to_owned()),
            // A bucket has a public access block even if none is stored for it.
            (Ok(Some(_)), None)
                if existing_settings
                    .documents
                    .contains_key(setting.subresource)
                    || (is_existing_bucket && setting.subresource == "publicAccessBlock") =>
            {
                already_set_reason.map(str::to_owned)
            }
            (Ok(Some(_)), None) if check_permission(setting).is_err() => check_permission(setting)
                .err()
                .map(|error| error.to_string()),
            (Ok(Some(text)), None) => match destination_bucket.put_setting(setting, text).await {
                Ok(()) => None,
                Err(RemoteError::ErrorResponse {
                    status: 400..=499 | 501,
                    code,
                    message,
                }) => Some(match setting.subresource {
                    "encryption" => format!(
                        "{code}: {message} (new objects are stored unencrypted until you set the bucket's default encryption)"
                    ),
                    _ => format!("{code}: {message}"),
                }),
                Err(error) => return Err(error),
            },
        };
        record_outcome(setting.subresource, not_copied_reason.as_deref());
    }
    Ok(outcomes)
}
