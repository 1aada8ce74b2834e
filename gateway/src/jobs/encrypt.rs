//! Encrypts the plaintext object versions of a bucket in place.
//!
//! Each version's data is rewritten as ciphertext. One metadata command then points the version at
//! the new data, provided that the version has not changed since it was read. The command changes
//! nothing else, so concurrent changes to tags, ACLs and locks are kept.
//!
//! An interrupted run leaves only uncommitted stripes, which are garbage collected. The next run
//! skips versions that are already encrypted.

use crate::gateway::Gateway;
use crate::memory::UserFlow;
use crate::put::DurableData;
use std::time::Duration;
use tenfour_kms::EncryptionRequest;
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::{EncryptedCopy, VersionEntry, VersionListEntry};
use tenfour_ops::copy::RelaySource;
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::encryption::bucket_default::DefaultEncryptionRule;
use tenfour_ops::listing::{self, PageRequest};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{AuthorizedBucket, ReadError, ReadRange};
use tenfour_ops::{Backend as _, OpError, reading};
use tenfour_types::level::ENCRYPT_IN_PLACE_LEVEL;
use tenfour_types::limits::{LIST_KEYS_MAX, PUT_BYTES_MAX};
use tenfour_types::{Checksum, ObjectKey, Scaled, VersionRef};
use tokio::time::{Instant, sleep, sleep_until};

/// Maximum number of attempts per version. Only transient errors are retried.
const ATTEMPTS_MAX: u32 = 5;
/// Delay before the second attempt. Doubles with each further attempt.
const FIRST_BACKOFF: Duration = Duration::from_millis(500);

/// Selects the objects to encrypt.
#[derive(Clone, Debug, Default)]
pub struct EncryptionScope {
    /// Encrypt only keys with this prefix.
    pub prefix: String,
    /// Encrypt only keys that sort after this one.
    pub start_after: Option<String>,
    /// Rate limit. `None` or 0 means unlimited.
    pub max_bytes_per_second: Option<u64>,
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
        let started_at = Instant::now();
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
                let encrypt_result = self
                    .encrypt_with_retries(access_request, &encryption_request, &entry)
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
                if let Some(bytes_per_second) =
                    scope.max_bytes_per_second.filter(|limit| *limit > 0)
                {
                    sleep_until(
                        started_at
                            + Duration::from_secs_f64(
                                progress.encrypted_bytes as f64 / bytes_per_second as f64,
                            ),
                    )
                    .await;
                }
            }
            if is_last_page {
                return Ok(progress);
            }
        }
    }

    /// Encrypts one version, retrying after transient errors. Returns false if the version was
    /// skipped.
    async fn encrypt_with_retries(
        &self,
        access_request: &AccessRequest,
        encryption_request: &EncryptionRequest,
        entry: &VersionEntry,
    ) -> Result<bool, OpError> {
        if entry.attributes.encryption.is_some() {
            return Ok(false);
        }
        let mut attempt_number = 1;
        let mut backoff = FIRST_BACKOFF.scaled();
        loop {
            match self
                .encrypt_version(access_request, encryption_request, entry)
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
        encryption_request: &EncryptionRequest,
        entry: &VersionEntry,
    ) -> Result<bool, OpError> {
        let key = ObjectKey::new(&entry.key)
            .map_err(|error| OpError::InvalidRequest(error.to_string()))?;
        let version_id = entry.attributes.id;
        let version = if version_id.is_null() {
            VersionRef::Null
        } else {
            VersionRef::Id(version_id)
        };
        // Look the version up again. If it is the null version, it may have been overwritten since
        // it was listed, and the new data may already be encrypted.
        let object_metadata = self
            .get_version(access_request, &key, Some(version), ReadRange::Head)
            .await?;
        let plaintext_command_id = object_metadata.manifest.version;
        if object_metadata.attributes.encryption.is_some() {
            return Ok(false);
        }
        // The commit carries the metadata rows of all new stripes, and must fit into one Raft log
        // entry. That limits the size of the objects that can be encrypted.
        if object_metadata.manifest.size > PUT_BYTES_MAX {
            return Err(OpError::InvalidRequest(
                "objects of more than 5 GiB cannot be encrypted in place".to_owned(),
            ));
        }

        // Size and checksums of each part. Each part is written separately, because the metadata
        // records the data's locations per part.
        let mut parts: Vec<(u64, Vec<Checksum>)> = Vec::new();
        let mut part_number_marker = 0;
        let mut has_more_parts = object_metadata.part_count.is_some();
        if !has_more_parts {
            parts.push((
                object_metadata.manifest.size,
                object_metadata.manifest.checksums.clone(),
            ));
        }
        while has_more_parts {
            let source_version = (plaintext_command_id, object_metadata.attributes.id);
            let part_page = reading::list_parts(
                self,
                access_request,
                &key,
                source_version,
                part_number_marker,
                LIST_KEYS_MAX as u32,
            )
            .await?;
            (part_number_marker, has_more_parts) = (
                part_page
                    .parts
                    .last()
                    .map_or(part_number_marker, |part| part.number),
                part_page.has_more,
            );
            parts.extend(
                part_page
                    .parts
                    .into_iter()
                    .map(|part| (part.size, part.checksums)),
            );
        }
        drop(object_metadata);

        let write_encryption =
            WriteEncryption::new(self, access_request, Some(encryption_request.clone())).await?;
        let encryption = write_encryption
            .encryption_params()
            .ok_or_else(|| OpError::unexpected_response("a data key request"))?;
        let authorizer = write_encryption.wrap_authorizer(access_request);
        let authorization = self.authorize(&authorizer).await.map_err(ReadError::from)?;
        let bucket = authorization.bucket.id;
        let group_id = self.metadata().group_of(bucket, &key);
        let mut written_data = DurableData::default();
        let mut offset = 0;
        for (size, checksums) in parts.into_iter().filter(|(size, _)| *size > 0) {
            let range = ReadRange::From(offset, Some(offset + size));
            offset += size;
            let opened_object = self
                .get_version(access_request, &key, Some(version), range)
                .await?;
            if opened_object.manifest.version != plaintext_command_id {
                return Err(OpError::PreconditionFailed);
            }
            let mut relay_source = RelaySource::new(
                Box::new(opened_object.body),
                size,
                checksums.iter().map(|checksum| checksum.kind).collect(),
            );
            let write_result = self
                .write_stripes(
                    group_id,
                    UserFlow::default(),
                    &mut write_encryption.attach_data_key(&mut relay_source),
                )
                .await;
            let (summary, part_data) =
                write_result.map_err(|error| relay_source.root_cause(error))?;
            // Verify the checksums before committing. The commit frees the plaintext, which leaves
            // the encrypted data as the only copy.
            if summary.checksums != checksums {
                return Err(OpError::ChecksumMismatch("checksum"));
            }
            written_data.append(part_data);
        }

        let DurableData {
            stripe_tickets,
            stripe_rows,
            extents,
            ..
        } = written_data;
        let encrypted_copy = EncryptedCopy {
            source_manifest_version: plaintext_command_id,
            encryption: encryption.clone(),
            extents,
            stripes: stripe_rows,
        };
        let build_command = |_: &AuthorizedBucket, _| IndexCommand::Encrypt {
            bucket,
            key: key.clone(),
            version,
            copy: encrypted_copy.clone(),
        };
        self.commit_with_stripes(
            &authorizer,
            authorization,
            &key,
            Some(bucket),
            stripe_tickets,
            build_command,
        )
        .await?;
        Ok(true)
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
