//! Encrypts the plaintext versions of a bucket in place.
//!
//! Each version's data is rewritten as ciphertext. One command then points the version at the new
//! data, provided that the version has not changed since it was read. The command changes nothing
//! else, so concurrent changes to tags, ACLs and locks are kept. An interrupted run leaves only
//! uncommitted stripes, which are garbage-collected; the next run skips versions that are already
//! encrypted.

use crate::gateway::Gateway;
use crate::put::DurableData;
use std::time::Duration;
use tenfour_kms::EncryptionRequest;
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::{EncryptedCopy, VersionEntry, VersionListEntry};
use tenfour_ops::copy::Relay;
use tenfour_ops::encryption::WriteEncryption;
use tenfour_ops::encryption::bucket_default::Rule;
use tenfour_ops::listing::{self, PageRequest};
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::{AuthorizedBucket, ReadError, ReadRange};
use tenfour_ops::{Backend as _, OpError, reading};
use tenfour_types::level::ENCRYPT_IN_PLACE;
use tenfour_types::limits::{LIST_KEYS_MAX, PUT_BYTES_MAX};
use tenfour_types::{Checksum, ObjectKey, Scaled, VersionRef};
use tokio::time::{Instant, sleep, sleep_until};

/// Attempts per version, if errors are transient.
const ATTEMPTS_MAX: u32 = 5;
/// Delay before the second attempt. Doubles with each further attempt.
const FIRST_BACKOFF: Duration = Duration::from_millis(500);

/// Selects the objects to encrypt.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// Only keys with this prefix.
    pub prefix: String,
    /// Only keys after this one.
    pub after: Option<String>,
    /// Rate limit in bytes per second.
    pub bandwidth: Option<u64>,
}

/// Progress of a run. Current and noncurrent versions count alike; delete markers do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Versions encrypted by this run.
    pub encrypted: u64,
    /// Total size of the versions encrypted by this run.
    pub bytes: u64,
    /// Versions that were already encrypted, or were replaced or deleted during the run.
    pub skipped: u64,
    /// Versions that are still plaintext because of an error.
    pub failed: u64,
    /// All versions of all keys up to this one have been processed without error.
    pub resume_after: Option<String>,
}

impl Gateway {
    /// Encrypts a bucket's plaintext versions with its default encryption, or with SSE-S3 if it has
    /// none. `on_progress` is called after each version, with the error if that version failed.
    pub async fn encrypt_bucket(
        &self,
        access: &AccessRequest,
        scope: &Scope,
        mut report: impl FnMut(&Progress, &VersionEntry, Option<OpError>),
    ) -> Result<Progress, OpError> {
        let level_check = self.metadata().require_level(ENCRYPT_IN_PLACE).await;
        level_check.map_err(|error| OpError::LevelTooLow(error.to_string()))?;
        let config = self.refresh_config().await?;
        let bucket = access.resolve_bucket(self).await?;
        let mode = Rule::from_settings(&config.settings_of(bucket.id))
            .unwrap_or_default()
            .to_request();
        let (started, mut progress) = (Instant::now(), Progress::default());
        let request = PageRequest {
            prefix: scope.prefix.clone(),
            limit: LIST_KEYS_MAX as u32,
            ..PageRequest::default()
        };
        let mut marker = scope.after.clone().map(|key| (key, None));
        loop {
            let listed = listing::versions(self, access, &request, marker.clone()).await?;
            let is_last = !listed.is_truncated || listed.entries.is_empty();
            for entry in listed.entries {
                let VersionListEntry::Version(entry) = entry else {
                    continue;
                };
                let previous =
                    marker.replace((entry.key.clone(), Some(VersionRef::Id(entry.attributes.id))));
                if let Some((key, _)) =
                    previous.filter(|(key, _)| *key != entry.key && progress.failed == 0)
                {
                    progress.resume_after = Some(key);
                }
                if entry.attributes.is_marker {
                    continue;
                }
                let outcome = self.encrypt_with_retries(access, &mode, &entry).await;
                match outcome {
                    Ok(true) => {
                        progress.encrypted += 1;
                        progress.bytes += entry.size;
                    }
                    Ok(false) => progress.skipped += 1,
                    Err(_) => progress.failed += 1,
                }
                report(&progress, &entry, outcome.err());
                if let Some(bandwidth) = scope.bandwidth.filter(|bandwidth| *bandwidth > 0) {
                    sleep_until(
                        started + Duration::from_secs_f64(progress.bytes as f64 / bandwidth as f64),
                    )
                    .await;
                }
            }
            if is_last {
                return Ok(progress);
            }
        }
    }

    /// Returns false if the version was skipped.
    async fn encrypt_with_retries(
        &self,
        access: &AccessRequest,
        mode: &EncryptionRequest,
        entry: &VersionEntry,
    ) -> Result<bool, OpError> {
        if entry.attributes.encryption.is_some() {
            return Ok(false);
        }
        let (mut attempt, mut backoff) = (1, FIRST_BACKOFF.scaled());
        loop {
            match self.encrypt_version(access, mode, entry).await {
                Err(error) if is_replaced_or_deleted(&error) => return Ok(false),
                Err(error) if error.is_retryable() && attempt < ATTEMPTS_MAX => {
                    sleep(backoff).await;
                }
                outcome => return outcome,
            }
            (attempt, backoff) = (attempt + 1, backoff * 2);
        }
    }

    async fn encrypt_version(
        &self,
        access: &AccessRequest,
        mode: &EncryptionRequest,
        entry: &VersionEntry,
    ) -> Result<bool, OpError> {
        let key =
            ObjectKey::new(&entry.key).map_err(|error| OpError::Invalid(error.to_string()))?;
        let id = entry.attributes.id;
        let version = if id.is_null() {
            VersionRef::Null
        } else {
            VersionRef::Id(id)
        };
        // The null version may have been overwritten since it was listed, possibly with plaintext
        // again.
        let head = self
            .get_version(access, &key, Some(version), ReadRange::Head)
            .await?;
        let source = head.manifest.version;
        if head.attributes.encryption.is_some() {
            return Ok(false);
        }
        // The rows of all new stripes must fit into one Raft entry.
        if head.manifest.size > PUT_BYTES_MAX {
            return Err(OpError::Invalid(
                "objects of more than 5 GiB cannot be encrypted in place".to_owned(),
            ));
        }

        // Size and checksums of each part. Parts are written separately, since an extent cannot
        // span two parts.
        let mut parts: Vec<(u64, Vec<Checksum>)> = Vec::new();
        let (mut after, mut has_more) = (0, head.parts.is_some());
        if !has_more {
            parts.push((head.manifest.size, head.manifest.checksums.clone()));
        }
        while has_more {
            let source_version = (source, head.attributes.id);
            let page = reading::list_parts(
                self,
                access,
                &key,
                source_version,
                after,
                LIST_KEYS_MAX as u32,
            )
            .await?;
            (after, has_more) = (
                page.parts.last().map_or(after, |part| part.number),
                page.has_more,
            );
            parts.extend(
                page.parts
                    .into_iter()
                    .map(|part| (part.size, part.checksums)),
            );
        }
        drop(head);

        let write_encryption = WriteEncryption::new(self, access, Some(mode.clone())).await?;
        let encryption = write_encryption
            .encryption()
            .ok_or_else(|| OpError::unexpected("a data key request"))?;
        let authorizer = write_encryption.guard(access);
        let authorized = self.authorize(&authorizer).await.map_err(ReadError::from)?;
        let bucket = authorized.bucket.id;
        let group = self.metadata().group_of(bucket, &key);
        let (mut written, mut offset) = (DurableData::default(), 0);
        for (size, checksums) in parts.into_iter().filter(|(size, _)| *size > 0) {
            let range = ReadRange::From(offset, Some(offset + size));
            offset += size;
            let opened_object = self.get_version(access, &key, Some(version), range).await?;
            if opened_object.manifest.version != source {
                return Err(OpError::PreconditionFailed);
            }
            let mut relay = Relay::new(
                Box::new(opened_object.body),
                size,
                checksums.iter().map(|checksum| checksum.kind).collect(),
            );
            let outcome = self
                .write_stripes(group, &mut write_encryption.attach_key(&mut relay))
                .await;
            let (summary, durable) = outcome.map_err(|error| relay.root_cause(error))?;
            // Verify the checksums, because the plaintext is the only other copy and is about to be
            // released.
            if summary.checksums != checksums {
                return Err(OpError::ChecksumMismatch("checksum"));
            }
            written.append(durable);
        }

        let DurableData {
            tickets,
            rows: stripes,
            extents,
            ..
        } = written;
        let copy = EncryptedCopy {
            source,
            encryption: encryption.clone(),
            extents,
            stripes,
        };
        let command = |_: &AuthorizedBucket, _| IndexCommand::Encrypt {
            bucket,
            key: key.clone(),
            version,
            copy: copy.clone(),
        };
        self.commit_stripes(
            &authorizer,
            authorized,
            &key,
            Some(bucket),
            tickets,
            command,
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
                ReadError::NoSuchVersion | ReadError::Marker { .. } | ReadError::Range { .. }
            )
    )
}
