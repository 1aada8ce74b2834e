//! Encrypts the plaintext object versions of a bucket in place.
//!
//! The command that switches a version to its ciphertext changes nothing else, so concurrent changes
//! to tags, ACLs and locks are kept. A later run skips the versions that are already encrypted.

use super::rewrite::{RewriteUnit, SourceVersion};
use crate::gateway::Gateway;
use crate::put::DurableData;
use std::time::Duration;
use tenfour_encryption::DataKey;
use tenfour_kms::EncryptionRequest;
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::Part;
use tenfour_metadata_client::api::index::{EncryptedCopy, VersionEntry, VersionListEntry};
use tenfour_metadata_client::jobs::{JobKind, RateLimiter};
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::encryption::bucket_default::DefaultEncryptionRule;
use tenfour_ops::listing::{self, PageRequest};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::Authorize;
use tenfour_ops::transfer::{ReadError, ReadRange};
use tenfour_ops::{Backend as _, OpError};
use tenfour_types::level::{ENCRYPT_IN_PLACE_LEVEL, STAGED_ENCRYPTION_LEVEL};
use tenfour_types::limits::{LIST_KEYS_MAX, PUT_BYTES_MAX};
use tenfour_types::{BucketId, ETag, Headers, PartRef, UploadId};
use tenfour_types::{Scaled, VersionRef};
use tokio::time::{Instant, sleep};

/// Maximum number of attempts per version. Only transient errors are retried.
const ATTEMPTS_MAX: u32 = 5;
/// Delay before the second attempt. Doubles with each further attempt.
const FIRST_BACKOFF: Duration = Duration::from_millis(500);

/// How long a check for free space stays valid.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Selects the objects to encrypt.
#[derive(Clone, Debug, Default)]
pub struct EncryptionScope {
    /// Encrypt only keys with this prefix.
    pub prefix: String,
    /// Encrypt only keys that sort after this one.
    pub start_after: Option<String>,
    /// Rate limit. `None` or 0 means unlimited.
    pub max_bytes_per_second: Option<u64>,
    /// Larger multipart objects are staged in an upload, since the rows of their stripes may not fit
    /// into one command. The default is 5 GiB.
    pub single_commit_bytes_max: Option<u64>,
}

/// Progress of a run. The counts include current and noncurrent versions, but not delete markers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionProgress {
    /// Versions encrypted by this run.
    pub encrypted_versions: u64,
    /// Total size of the versions encrypted by this run.
    pub encrypted_bytes: u64,
    /// Versions that were already encrypted, or were replaced or deleted during the run.
    pub skipped_versions: u64,
    /// Versions that are still plaintext because of an error.
    pub failed_versions: u64,
    /// The key after which an interrupted run can resume. Every version of this key and of the
    /// earlier keys has been processed without error.
    pub resume_after: Option<String>,
}

impl Gateway {
    /// Encrypts a bucket's plaintext versions with the bucket's default encryption, or with SSE-S3
    /// if no default is set. `on_progress` is called after each version. If that version failed,
    /// the callback's last argument holds the error.
    pub async fn encrypt_bucket(
        &self,
        access_request: &AccessRequest,
        scope: &EncryptionScope,
        mut on_progress: impl FnMut(&EncryptionProgress, &VersionEntry, Option<OpError>),
    ) -> Result<EncryptionProgress, OpError> {
        let level_check = self.metadata().require_level(ENCRYPT_IN_PLACE_LEVEL).await;
        level_check.map_err(|error| OpError::InsufficientFeatureLevel(error.to_string()))?;
        let config = self.refresh_config().await?;
        let bucket = access_request.authorize_with_refresh(self).await?;
        let encryption_request =
            DefaultEncryptionRule::from_settings(&config.bucket_settings(bucket.id))
                .unwrap_or_default()
                .to_request();
        let limiter = RateLimiter::new(scope.max_bytes_per_second.unwrap_or(0));
        let mut next_space_check_at = Instant::now();
        let mut progress = EncryptionProgress::default();
        let page_request = PageRequest {
            prefix: scope.prefix.clone(),
            limit: LIST_KEYS_MAX as u32,
            ..PageRequest::default()
        };
        let mut list_marker = scope.start_after.clone().map(|key| (key, None));
        loop {
            let page =
                listing::list_versions(self, access_request, &page_request, list_marker.clone())
                    .await?;
            let is_last_page = !page.has_more || page.entries.is_empty();
            for entry in page.entries {
                let VersionListEntry::Version(entry) = entry else {
                    continue;
                };
                let previous_marker = list_marker
                    .replace((entry.key.clone(), Some(VersionRef::Id(entry.attributes.id))));
                if let Some((key, _)) = previous_marker
                    .filter(|(key, _)| *key != entry.key && progress.failed_versions == 0)
                {
                    progress.resume_after = Some(key);
                }
                if entry.attributes.is_marker {
                    continue;
                }
                if entry.attributes.encryption.is_none() {
                    limiter.acquire(entry.size as usize).await;
                    if Instant::now() >= next_space_check_at {
                        self.require_space_to_encrypt().await?;
                        next_space_check_at = Instant::now() + SPACE_CHECK_INTERVAL;
                    }
                }
                let encrypt_result = self
                    .encrypt_with_retries(
                        access_request,
                        bucket.id,
                        &encryption_request,
                        &entry,
                        scope,
                    )
                    .await;
                match encrypt_result {
                    Ok(true) => {
                        progress.encrypted_versions += 1;
                        progress.encrypted_bytes += entry.size;
                    }
                    Ok(false) => progress.skipped_versions += 1,
                    Err(_) => progress.failed_versions += 1,
                }
                on_progress(&progress, &entry, encrypt_result.err());
            }
            if is_last_page {
                // The last version counts towards the rate too.
                limiter.acquire(0).await;
                return Ok(progress);
            }
        }
    }

    async fn require_space_to_encrypt(&self) -> Result<(), OpError> {
        if self.has_space_for(JobKind::Encrypt).await? {
            return Ok(());
        }
        Err(OpError::InvalidRequest(
            "less than a fifth of the cluster's capacity is free, and the plaintext keeps its space until \
             the next metadata backup: run `tenfour admin backup-metadata` or add disks, and then run this again".to_owned(),
        ))
    }

    /// Encrypts one version, retrying after transient errors. Returns false if the version was
    /// skipped.
    async fn encrypt_with_retries(
        &self,
        access_request: &AccessRequest,
        bucket: BucketId,
        encryption_request: &EncryptionRequest,
        entry: &VersionEntry,
        scope: &EncryptionScope,
    ) -> Result<bool, OpError> {
        if entry.attributes.encryption.is_some() {
            return Ok(false);
        }
        let mut attempt_number = 1;
        let mut backoff = FIRST_BACKOFF.scaled();
        loop {
            match self
                .encrypt_version(access_request, bucket, encryption_request, entry, scope)
                .await
            {
                Err(error) if is_replaced_or_deleted(&error) => return Ok(false),
                Err(error) if error.is_retryable() && attempt_number < ATTEMPTS_MAX => {
                    sleep(backoff).await;
                }
                outcome => return outcome,
            }
            (attempt_number, backoff) = (attempt_number + 1, backoff * 2);
        }
    }

    async fn encrypt_version(
        &self,
        access_request: &AccessRequest,
        bucket: BucketId,
        encryption_request: &EncryptionRequest,
        entry: &VersionEntry,
        scope: &EncryptionScope,
    ) -> Result<bool, OpError> {
        let source = SourceVersion::new(bucket, &entry.key, entry.attributes.id)?;
        // Look the version up again. If it is the null version, it may have been overwritten since
        // it was listed, and the new data may already be encrypted.
        let version = source.version_ref();
        let object = self
            .get_version(access_request, &source.key, Some(version), ReadRange::Head)
            .await?;
        if object.attributes.encryption.is_some() {
            return Ok(false);
        }
        let size = object.manifest.size;
        let source_manifest_version = object.manifest.version;
        drop(object);
        let units = self
            .list_units(&source, source_manifest_version, size)
            .await?;
        if units.is_empty() {
            return Ok(false);
        }

        let write_encryption =
            WriteEncryption::new(self, access_request, Some(encryption_request.clone())).await?;
        let (encryption, data_key) = write_encryption
            .encryption_params()
            .zip(write_encryption.data_key())
            .ok_or_else(|| OpError::unexpected_response("a data key request"))?;
        let authorizer = write_encryption.wrap_authorizer(access_request);
        let mut copy = EncryptedCopy {
            source_manifest_version,
            encryption: encryption.clone(),
            extents: Vec::new(),
            stripes: Vec::new(),
        };
        if units.len() > 1 && size > scope.single_commit_bytes_max.unwrap_or(PUT_BYTES_MAX) {
            self.encrypt_through_upload(&authorizer, &source, &units, data_key, copy)
                .await?;
            return Ok(true);
        }
        let mut data = DurableData::default();
        for unit in &units {
            let job = self.metadata().job(JobKind::Encrypt);
            data.append(self.copy_unit(job, &source, unit, Some(data_key)).await?);
        }
        copy.extents = data.extents;
        copy.stripes = data.stripe_rows;
        let build_command = |_| IndexCommand::Encrypt {
            bucket,
            key: source.key.clone(),
            version,
            copy: copy.clone(),
        };
        self.commit_rewrite(&authorizer, &source, data.stripe_tickets, &build_command)
            .await?;
        Ok(true)
    }

    /// Stores the ciphertext as the parts of an upload, and then switches the version to them. A
    /// crash leaves an incomplete upload behind.
    async fn encrypt_through_upload(
        &self,
        authorizer: &dyn Authorize,
        source: &SourceVersion,
        units: &[RewriteUnit],
        data_key: &DataKey,
        copy: EncryptedCopy,
    ) -> Result<(), OpError> {
        self.metadata()
            .require_level(STAGED_ENCRYPTION_LEVEL)
            .await
            .map_err(|error| OpError::InsufficientFeatureLevel(error.to_string()))?;
        let bucket = source.bucket;
        let key = &source.key;
        let created_ms = tenfour_ops::now_ms();
        let create = |_| IndexCommand::CreateUpload {
            bucket,
            key: key.clone(),
            headers: Headers::default(),
            checksum: None,
            created_ms,
        };
        let upload = UploadId(
            self.commit_rewrite(source, source, Vec::new(), &create)
                .await?,
        );
        let stage_and_switch = async {
            let mut parts = Vec::new();
            for (position, unit) in (1..).zip(units) {
                self.require_space_to_encrypt().await?;
                let job = self.metadata().job(JobKind::Encrypt);
                let data = self.copy_unit(job, source, unit, Some(data_key)).await?;
                let number = unit.part_number().unwrap_or(position);
                let put_part = |command_id| IndexCommand::PutPart {
                    bucket,
                    key: key.clone(),
                    upload,
                    // Only the extents are used. The object keeps its own ETags and checksums.
                    part: Part {
                        number,
                        command_id,
                        size: unit.size,
                        etag: ETag {
                            md5: [0; 16],
                            parts: None,
                        },
                        checksums: Vec::new(),
                        modified_ms: created_ms,
                        extents: data.extents.clone(),
                    },
                    stripes: data.stripe_rows.clone(),
                };
                let version = self
                    .commit_rewrite(source, source, data.stripe_tickets, &put_part)
                    .await?;
                parts.push(PartRef {
                    number,
                    version,
                    bytes: unit.size,
                });
            }
            let switch = |_| IndexCommand::EncryptFromUpload {
                bucket,
                key: key.clone(),
                version: source.version_ref(),
                copy: copy.clone(),
                upload,
                parts: parts.clone(),
            };
            self.commit_rewrite(authorizer, source, Vec::new(), &switch)
                .await
        };
        let Err(error) = stage_and_switch.await else {
            return Ok(());
        };
        let abort = |_| IndexCommand::AbortUpload {
            bucket,
            key: key.clone(),
            upload,
        };
        if let Err(error) = self
            .commit_rewrite(source, source, Vec::new(), &abort)
            .await
        {
            tracing::warn!(key = key.as_str(), %error, "failed to abort the upload that staged an encrypted copy");
        }
        Err(error)
    }
}

/// Whether a client replaced or deleted the version.
fn is_replaced_or_deleted(error: &OpError) -> bool {
    matches!(
        error,
        OpError::PreconditionFailed
            | OpError::NoSuchKey
            | OpError::Read(
                ReadError::NoSuchVersion
                    | ReadError::DeleteMarker { .. }
                    | ReadError::InvalidRange { .. }
            )
    )
}
