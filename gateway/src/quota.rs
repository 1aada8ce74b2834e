//! Enforces bucket and user quotas in the gateway.
//!
//! The gateway rejects a write that cannot fit before it reads the request body. This check uses a
//! *usage sample*, which is a cached measurement that is at most a second old.
//!
//! A bucket's quota is also enforced exactly, at commit time. The quota is divided into one share
//! per metadata group, and each group rejects commits that exceed its share. After such a
//! rejection, the gateway rebalances the shares. It fails the write only if all groups together
//! have too little quota left.

use crate::commit::{CommitError, QueryError};
use crate::gateway::Gateway;
use crate::usage::{QuotaScope, UsageSample};
use std::time::Duration;
use tenfour_metadata_client::api::cluster::Quota;
use tenfour_metadata_client::api::index::Usage;
use tenfour_metadata_client::api::{Config, IndexQuery, IndexResponse};
use tenfour_metadata_client::{MetadataError, QuotaCheck};
use tenfour_ops::transfer::{
    AccessError, Authorize, AuthorizedBucket, WriteDestination, WriteError,
};
use tenfour_types::{
    BucketId, BucketName, MetaGroupId, ObjectKey, Scaled as _, UploadId, VersionRef, Versioning,
};
use tokio::time::{Instant, timeout};

/// How long a usage sample is reused, as long as it shows enough free quota.
const USAGE_TTL: Duration = Duration::from_secs(1);
/// Minimum interval between usage samples while the last sample shows the quota as used up. The
/// interval is short because objects may have been deleted since.
const USAGE_TTL_WHEN_FULL: Duration = Duration::from_millis(50);
const USAGE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether the bucket or its owner has a limit on bytes or objects. Returns true for an
/// unknown bucket, to be safe.
fn may_have_storage_quota(config: &Config, bucket_name: Option<&BucketName>) -> bool {
    bucket_name
        .and_then(|name| config.buckets.get(name))
        .is_none_or(|bucket| {
            let has_bucket_quota = !bucket.id.is_cache()
                && config.settings.get(&bucket.id).is_some_and(|settings| {
                    has_byte_or_object_limit(Quota::from_settings(settings))
                });
            has_bucket_quota
                || has_byte_or_object_limit(owner_quota_from_config(config, &bucket.owner))
        })
}

fn owner_quota_from_config(config: &Config, owner_access_key: &str) -> Quota {
    let document = config
        .identities
        .documents
        .get(&Quota::user_document_name(owner_access_key));
    document.map(|text| Quota::parse(text)).unwrap_or_default()
}

fn has_byte_or_object_limit(quota: Quota) -> bool {
    quota.max_bytes.is_some() || quota.max_objects.is_some()
}

/// A write whose quotas are being checked.
struct PendingWrite<'a> {
    authorizer: &'a dyn Authorize,
    destination: &'a WriteDestination,
    bucket: &'a AuthorizedBucket,
    /// The usage that must fit within the quota. A part counts as one object here, although the
    /// object is created only when the multipart upload is completed.
    required_usage: Usage,
}

impl Gateway {
    /// Rejects an object or part that would exceed a quota. Before rejecting, refreshes the cluster
    /// configuration in case the quota has changed.
    pub(crate) async fn check_quotas(
        &self,
        authorizer: &dyn Authorize,
        destination: &WriteDestination,
        size: u64,
    ) -> Result<(), WriteError> {
        let cached_config_version = self.metadata().config().version;
        let result = self
            .check_quotas_in_cached_config(authorizer, destination, size)
            .await;
        let is_rejected = matches!(
            result,
            Err(WriteError::Access(AccessError::QuotaExceeded(_)))
        );
        if is_rejected
            && self
                .metadata()
                .refresh_config()
                .await
                .is_ok_and(|config| config.version > cached_config_version)
        {
            return self
                .check_quotas_in_cached_config(authorizer, destination, size)
                .await;
        }
        result
    }

    async fn check_quotas_in_cached_config(
        &self,
        authorizer: &dyn Authorize,
        destination: &WriteDestination,
        size: u64,
    ) -> Result<(), WriteError> {
        // Fast path: most buckets have no quota, and then there is no need to authorize here.
        if !may_have_storage_quota(&self.metadata().config(), authorizer.bucket_name()) {
            return Ok(());
        }
        let bucket = &self.authorize(authorizer).await?.bucket;
        let pending_write = PendingWrite {
            authorizer,
            destination,
            bucket,
            required_usage: match destination {
                WriteDestination::Append { request, .. } if request.offset > 0 => {
                    Usage::of_parts(size)
                }
                _ => Usage::of_object(size),
            },
        };
        // A cache evicts at its quota.
        if !bucket.id.is_cache() {
            self.check_quota_of_scope(
                &pending_write,
                QuotaScope::Bucket(bucket.id),
                Quota::from_settings(&bucket.settings),
            )
            .await?;
        }
        let owner_quota = owner_quota_from_config(&self.metadata().config(), &bucket.owner);
        self.check_quota_of_scope(
            &pending_write,
            QuotaScope::Owner(bucket.owner.clone()),
            owner_quota,
        )
        .await
    }

    async fn check_quota_of_scope(
        &self,
        pending_write: &PendingWrite<'_>,
        scope: QuotaScope,
        quota: Quota,
    ) -> Result<(), WriteError> {
        if !has_byte_or_object_limit(quota) {
            return Ok(());
        }
        let called_at = Instant::now();
        let sample_mutex = self.state.usage_cache.get_or_insert(scope.clone());
        let measured_usage = {
            let mut cached_sample = sample_mutex.lock().await;
            let has_enough_quota = |sample: &UsageSample| {
                fits_within_quota(
                    quota,
                    sample.measured_usage.saturating_add(sample.admitted_usage),
                    pending_write.required_usage,
                )
            };
            // A sample is always fresh if another request took it while this request waited for the
            // lock.
            let is_fresh = |sample: &UsageSample| {
                sample.measured_at >= called_at
                    || (sample.measured_at.elapsed() < USAGE_TTL && has_enough_quota(sample))
            };
            if !cached_sample.as_ref().is_some_and(is_fresh) {
                if let Some(sample) = &*cached_sample {
                    tokio::time::sleep_until(sample.measured_at + USAGE_TTL_WHEN_FULL).await;
                }
                let measured_at = Instant::now();
                // If the query fails, or the metadata groups are still counting their existing
                // objects, admit the write. The commit still enforces the bucket's quota.
                let fetched_usage = timeout(
                    USAGE_QUERY_TIMEOUT.scaled(),
                    self.fetch_usage(&scope, quota),
                )
                .await
                .ok()
                .and_then(Result::ok)
                .flatten();
                *cached_sample = Some(UsageSample {
                    measured_at,
                    measured_usage: fetched_usage.unwrap_or_default(),
                    admitted_usage: Usage::default(),
                });
            }
            let Some(sample) = cached_sample.as_mut() else {
                return Ok(());
            };
            if has_enough_quota(sample) {
                sample.admitted_usage = sample
                    .admitted_usage
                    .saturating_add(pending_write.added_usage());
                return Ok(());
            }
            sample.measured_usage
        };
        if fits_within_quota(quota, measured_usage, pending_write.required_usage) {
            return Ok(());
        }
        let net_added_usage = pending_write
            .required_usage
            .saturating_sub(self.replaced_usage(pending_write).await?);
        if fits_within_quota(quota, measured_usage, net_added_usage) {
            return Ok(());
        }
        Err(quota_exceeded_error(
            pending_write.bucket,
            &scope,
            quota,
            measured_usage,
            net_added_usage,
        )
        .into())
    }

    /// Returns the current usage, or `None` while the metadata groups are still counting their
    /// existing objects.
    async fn fetch_usage(
        &self,
        scope: &QuotaScope,
        quota: Quota,
    ) -> Result<Option<Usage>, MetadataError> {
        let metadata = self.metadata();
        match scope {
            // `allocate_quota` returns the usage. It also corrects the metadata groups' shares if
            // they do not add up to the quota. Run it in its own task, so that the caller's timeout
            // cannot cancel that correction.
            QuotaScope::Bucket(bucket_id) => {
                let metadata = metadata.clone();
                let bucket_id = *bucket_id;
                let allocation_task =
                    tokio::spawn(
                        async move { metadata.allocate_quota(bucket_id, quota, None).await },
                    );
                Ok(match allocation_task.await {
                    Ok(Ok(
                        QuotaCheck::Available(current_usage) | QuotaCheck::Exceeded(current_usage),
                    )) => Some(current_usage),
                    Ok(Err(error)) => return Err(error),
                    // A panic in the task has already been reported.
                    Ok(Ok(QuotaCheck::NotCounted)) | Err(_) => None,
                })
            }
            QuotaScope::Owner(owner) => {
                let config = metadata.config();
                let owned_buckets = config.buckets_owned_by(owner).into_iter();
                let owned_bucket_ids: Vec<BucketId> =
                    owned_buckets.map(|bucket| bucket.id).collect();
                let bucket_usages = metadata.bucket_usages(&owned_bucket_ids).await?;
                Ok(bucket_usages.map(|bucket_usages| {
                    bucket_usages
                        .into_iter()
                        .fold(Usage::default(), Usage::saturating_add)
                }))
            }
        }
    }

    /// Returns the usage that the write frees by replacing an existing object or part.
    async fn replaced_usage(&self, pending_write: &PendingWrite<'_>) -> Result<Usage, QueryError> {
        let (key, upload_and_part_number) = match pending_write.destination {
            WriteDestination::Object { key, .. } => (key, None),
            WriteDestination::Append { key, request, .. } => {
                let usage = self
                    .null_version_usage(pending_write.authorizer, key)
                    .await?;
                // Bytes that the object already has come from a retry, which adds nothing.
                let bytes = usage.bytes.saturating_sub(request.offset);
                return Ok(Usage { bytes, ..usage });
            }
            WriteDestination::Part {
                key,
                upload_id,
                part_number,
            } => (key, Some((*upload_id, *part_number))),
        };
        let replaced_object_usage = match pending_write.bucket.settings.versioning {
            Versioning::Enabled => Usage::default(),
            Versioning::Off | Versioning::Suspended => {
                self.null_version_usage(pending_write.authorizer, key)
                    .await?
            }
        };
        let Some((upload_id, part_number)) = upload_and_part_number else {
            return Ok(replaced_object_usage);
        };
        let bytes = self
            .existing_part_bytes(pending_write.authorizer, key, upload_id, part_number)
            .await?;
        Ok(Usage {
            objects: replaced_object_usage.objects,
            bytes,
        })
    }

    async fn null_version_usage(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
    ) -> Result<Usage, QueryError> {
        let response_future = self.query_group(authorizer, |bucket| {
            let bucket = bucket.id;
            let version = Some(VersionRef::Null);
            let key = key.clone();
            let group = self.metadata().group_of(bucket, &key);
            (
                group,
                IndexQuery::Version {
                    bucket,
                    key,
                    version,
                    range: None,
                    part_position: None,
                },
            )
        });
        Ok(match response_future.await? {
            IndexResponse::Object(Some(object_view)) => Usage::of_object(object_view.manifest.size),
            _ => Usage::default(),
        })
    }

    async fn existing_part_bytes(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        upload: UploadId,
        part_number: u32,
    ) -> Result<u64, QueryError> {
        let response_future = self.query_group(authorizer, |bucket| {
            let bucket = bucket.id;
            let key = key.clone();
            let group = self.metadata().group_of(bucket, &key);
            (
                group,
                IndexQuery::Parts {
                    bucket,
                    key,
                    upload,
                    after_part_number: part_number.saturating_sub(1),
                    limit: 1,
                },
            )
        });
        let IndexResponse::Parts(Some(parts_view)) = response_future.await? else {
            return Ok(0);
        };
        Ok(parts_view
            .parts
            .first()
            .filter(|part| part.number == part_number)
            .map_or(0, |part| part.size))
    }

    /// Increases a metadata group's share of the bucket's quota by `extra_usage`, at the expense of
    /// the other groups. Called after `group` rejected a commit for exceeding its share.
    pub(crate) async fn rebalance_quota(
        &self,
        bucket: &AuthorizedBucket,
        group: MetaGroupId,
        extra_usage: Usage,
    ) -> Result<(), CommitError> {
        let scope = QuotaScope::Bucket(bucket.id);
        let quota = Quota::from_settings(&bucket.settings);
        // Lock the bucket's cached usage sample, so that only one request rebalances at a time. One
        // rebalancing may be enough for the waiting requests too.
        let sample_mutex = self.state.usage_cache.get_or_insert(scope.clone());
        let _guard = sample_mutex.lock().await;
        match self
            .metadata()
            .allocate_quota(bucket.id, quota, Some((group, extra_usage)))
            .await
        {
            Ok(QuotaCheck::Available(_) | QuotaCheck::NotCounted) => Ok(()),
            Ok(QuotaCheck::Exceeded(current_usage)) => {
                // The quota may have changed meanwhile.
                let quota =
                    Quota::from_settings(&self.metadata().config().bucket_settings(bucket.id));
                Err(quota_exceeded_error(bucket, &scope, quota, current_usage, extra_usage).into())
            }
            Err(error) => Err(CommitError::Metadata(error.to_string())),
        }
    }
}

impl PendingWrite<'_> {
    /// Returns the usage that the write adds. A part counts as zero objects here, but as one in
    /// `required_usage`.
    fn added_usage(&self) -> Usage {
        match self.destination {
            WriteDestination::Object { .. } | WriteDestination::Append { .. } => {
                self.required_usage
            }
            WriteDestination::Part { .. } => Usage::of_parts(self.required_usage.bytes),
        }
    }
}

fn exceeds_limit(limit: Option<u64>, current_usage: u64, extra_usage: u64) -> bool {
    extra_usage > 0 && limit.is_some_and(|limit| current_usage.saturating_add(extra_usage) > limit)
}

fn fits_within_quota(quota: Quota, current_usage: Usage, extra_usage: Usage) -> bool {
    !exceeds_limit(quota.max_bytes, current_usage.bytes, extra_usage.bytes)
        && !exceeds_limit(
            quota.max_objects,
            current_usage.objects,
            extra_usage.objects,
        )
}

fn quota_exceeded_error(
    bucket: &AuthorizedBucket,
    scope: &QuotaScope,
    quota: Quota,
    current_usage: Usage,
    extra_usage: Usage,
) -> AccessError {
    let quota_description = match scope {
        QuotaScope::Bucket(_) => format!("The quota of the bucket {}", bucket.name),
        QuotaScope::Owner(owner) => {
            format!("The quota of {owner}, who owns the bucket {},", bucket.name)
        }
    };
    let (limit, unit, used_amount, requested_amount) =
        if exceeds_limit(quota.max_bytes, current_usage.bytes, extra_usage.bytes) {
            (
                quota.max_bytes,
                "bytes",
                current_usage.bytes,
                extra_usage.bytes,
            )
        } else {
            (
                quota.max_objects,
                "objects",
                current_usage.objects,
                extra_usage.objects,
            )
        };
    AccessError::QuotaExceeded(format!(
        "{quota_description} is {} {unit}: {used_amount} are in use, and this request needs {requested_amount} more. Delete \
         objects, or ask an administrator to raise the quota.",
        limit.unwrap_or(0)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_metadata_client::api::cluster::{BucketSettings, Identities};
    use tenfour_metadata_client::api::{Bucket, BucketState};

    #[test]
    fn storage_quota_comes_only_from_bucket_or_its_owner() {
        let mut config = Config::default();
        for (id, name, owner) in [
            (1, "photos", "ann"),
            (2, "films", "ann"),
            (3, "songs", "bob"),
        ] {
            let id = BucketId(id);
            let name = BucketName::new(name).unwrap();
            let owner = owner.to_owned();
            let bucket = Bucket {
                id,
                name: name.clone(),
                owner,
                created_ms: 0,
                state: BucketState::Open,
            };
            config.buckets.insert(name, bucket);
        }
        let has_quota = |config: &Config, name: &str| {
            may_have_storage_quota(config, Some(&BucketName::new(name).unwrap()))
        };
        let documents = [(Quota::BUCKET_DOCUMENT_NAME.to_owned(), "bytes=5".to_owned())]
            .into_iter()
            .collect();
        config.settings.insert(
            BucketId(1),
            Arc::new(BucketSettings {
                documents,
                ..BucketSettings::default()
            }),
        );
        assert!(has_quota(&config, "photos") && !has_quota(&config, "films"));
        let user_quotas = [("ann", "buckets=5"), ("bob", "objects=5")];
        let documents = user_quotas
            .map(|(user_name, text)| (Quota::user_document_name(user_name), text.to_owned()))
            .into_iter()
            .collect();
        config.identities = Arc::new(Identities {
            documents,
            ..Identities::default()
        });
        assert!(has_quota(&config, "songs") && !has_quota(&config, "films"));
        assert!(
            has_quota(&config, "new"),
            "an unknown bucket may have a quota"
        );
    }

    #[test]
    fn quota_error_names_quota_and_usage() {
        let name = BucketName::new("photos").unwrap();
        let bucket = Bucket {
            id: BucketId(1),
            name,
            owner: "ann".into(),
            created_ms: 0,
            state: BucketState::Open,
        };
        let bucket = AuthorizedBucket::new(bucket, &Config::default());
        let quota = Quota {
            max_bytes: Some(100),
            max_objects: Some(3),
            max_buckets: None,
        };
        let current_usage = Usage {
            objects: 3,
            bytes: 40,
        };
        assert!(
            fits_within_quota(quota, current_usage, Usage::of_parts(60))
                && !fits_within_quota(quota, current_usage, Usage::of_parts(61))
        );
        assert!(!fits_within_quota(
            quota,
            current_usage,
            Usage::of_object(0)
        ));
        let usage_over_quota = Usage {
            objects: 5,
            bytes: 500,
        };
        assert!(
            fits_within_quota(quota, usage_over_quota, Usage::default()),
            "a replacement that adds nothing fits"
        );
        let error_message = |scope, extra_usage| match quota_exceeded_error(
            &bucket,
            &scope,
            quota,
            current_usage,
            extra_usage,
        ) {
            AccessError::QuotaExceeded(text) => text,
            other => panic!("{other}"),
        };
        let bytes_message = error_message(QuotaScope::Bucket(BucketId(1)), Usage::of_object(61));
        assert!(bytes_message.starts_with(
            "The quota of the bucket photos is 100 bytes: 40 are in use, and this request needs \
             61 more."
        ));
        let objects_message = error_message(QuotaScope::Owner("ann".into()), Usage::of_object(5));
        assert!(objects_message.starts_with(
            "The quota of ann, who owns the bucket photos, is 3 objects: 3 are in use"
        ));
    }
}
