//! Failback: fetches what clients wrote to a replication destination while the replicated bucket
//! was away. The destination must be a tenfour cluster. Here it plays the part of an import's
//! source.
//!
//! A failback only adds. A version keeps its id, which holds the time of its write, so the later of
//! two writes is current at both sites. No version is deleted, and no lock is weakened.

use super::copy::SourceObject;
use super::history::{SourceScan, SourceVersion};
use super::pace::TransferLimiter;
use super::settings::S3Bucket;
use super::verify::{VersionDiscrepancy, add_to_list};
use super::{Import, ImportError, ImportSettings};
use crate::client::{Method, ObjectHead, RemoteError};
use futures::StreamExt as _;
use serde::Serialize;
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_metadata_client::api::index::replication::ReplicationStatus;
use tenfour_metadata_client::api::{IndexCommand, ObjectView};
use tenfour_ops::now_ms;
use tenfour_ops::rejection::REPLICA_MARKER_HEADER;
use tenfour_ops::replication::ReplicationDestination;
use tenfour_ops::replication::replica::FINGERPRINT_HEADER;
use tenfour_ops::transfer::AuthorizedBucket;
use tenfour_types::{Attributes, ObjectKey, VersionRef};

/// The result of a failback. Each number is a count of versions, including delete markers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct FailbackReport {
    pub checked: u64,
    pub copied: u64,
    /// Versions that got the tags or locks of their replicas.
    pub updated: u64,
    pub failed: u64,
    /// The first of the versions counted in `failed`.
    pub problems: Vec<VersionDiscrepancy>,
}

enum VersionOutcome {
    Unchanged,
    Copied,
    Updated,
}

impl ImportSettings {
    pub fn for_failback(destination: &ReplicationDestination) -> Self {
        Self {
            pass: 0,
            remote: destination.remote.clone(),
            bucket: destination.bucket.clone(),
            is_versioned: true,
            // The destination may use fast ETags. Its objects are verified by their checksums.
            has_opaque_etags: true,
            bytes_per_second: None,
            concurrency: 32,
            started: None,
        }
    }
}

impl Import {
    /// Runs a failback. It is safe to interrupt and to repeat.
    pub async fn fail_back(
        &self,
        on_progress: impl Fn(&FailbackReport),
    ) -> Result<FailbackReport, ImportError> {
        let client = self.source_client().await?;
        let remote_bucket = S3Bucket {
            client: &client,
            name: &self.settings.bucket,
        };
        let is_versioned = remote_bucket.is_versioned().await?;
        if !is_versioned
            || !remote_bucket
                .identifying_headers()
                .await?
                .contains_key(FINGERPRINT_HEADER)
        {
            return Err(ImportError::Rejected(
                "the destination is not a versioned bucket of a tenfour cluster; fill an empty bucket from it with `tenfour import`".to_owned(),
            ));
        }
        let lock_xml = client
            .get_subresource(remote_bucket.name, "object-lock", "ObjectLockConfiguration")
            .await?;
        let has_default_retention = lock_xml.is_some_and(|xml| xml.contains("<DefaultRetention"));
        let limiter = TransferLimiter::new(None);
        let mut report = FailbackReport::default();
        let mut scan = SourceScan::of_all_versions(self, None);
        loop {
            let page = scan.next_page().await?;
            let mut version_futures = Vec::new();
            for history in &page.histories {
                for &version in &history.versions {
                    let replica = SourceObject {
                        import: self,
                        client: &client,
                        key: &history.key,
                        version,
                    };
                    let outcome = self.fail_back_version(replica, has_default_retention, &limiter);
                    version_futures.push(async move { (&history.key, version.id, outcome.await) });
                }
            }
            let mut outcomes = futures::stream::iter(version_futures)
                .buffer_unordered(self.settings.concurrency.into());
            while let Some((key, version_id, outcome)) = outcomes.next().await {
                report.checked += 1;
                match outcome {
                    Ok(VersionOutcome::Unchanged) => {}
                    Ok(VersionOutcome::Copied) => report.copied += 1,
                    Ok(VersionOutcome::Updated) => report.updated += 1,
                    Err(ImportError::Source(error @ RemoteError::Unreachable(_))) => {
                        return Err(error.into());
                    }
                    Err(error) => {
                        report.failed += 1;
                        add_to_list(
                            &mut report.problems,
                            key.as_str(),
                            &version_id.to_string(),
                            describe_failure(&error),
                        );
                    }
                }
                on_progress(&report);
            }
            for (key, error) in &page.rejected_keys {
                report.failed += 1;
                add_to_list(&mut report.problems, key, "", error.to_string());
            }
            if page.resume_after.is_none() {
                return Ok(report);
            }
        }
    }

    async fn fail_back_version(
        &self,
        mut remote_object: SourceObject<'_>,
        has_default_retention: bool,
        limiter: &TransferLimiter,
    ) -> Result<VersionOutcome, ImportError> {
        let SourceVersion {
            id,
            is_delete_marker,
            ..
        } = remote_object.version;
        let version = id.to_string().parse().unwrap_or_else(|_| id.to_ref());
        match self.find_local_version(remote_object.key, version).await? {
            Some(_) if is_delete_marker => Ok(VersionOutcome::Unchanged),
            Some(local) => {
                self.adopt_attributes(&remote_object, &local, has_default_retention)
                    .await
            }
            // The original was deleted here on purpose.
            None if is_replica(&remote_object).await? => Ok(VersionOutcome::Unchanged),
            None => {
                if let VersionRef::Id(native_id) = version {
                    remote_object.version.id = native_id;
                }
                Box::pin(remote_object.copy_to_local(limiter)).await?;
                Ok(VersionOutcome::Copied)
            }
        }
    }

    /// Gives a version the tags and the stronger locks of its replica. A version with changes that
    /// have not been replicated keeps its tags.
    async fn adopt_attributes(
        &self,
        replica: &SourceObject<'_>,
        local: &ObjectView,
        has_default_retention: bool,
    ) -> Result<VersionOutcome, ImportError> {
        if local.attributes.is_marker || replica.version.etag != Some(local.manifest.etag) {
            return Err(ImportError::Rejected(
                "the two sites have different versions with this id; copy the one to keep to a new version, and delete this one at the destination".to_owned(),
            ));
        }
        let response = replica.conditional_request(Method::HEAD).send().await?;
        let mut head = ObjectHead::parse(&response)?;
        replica.fetch_tags_if_any(&mut head).await?;
        if ReplicationStatus::from_headers(&local.manifest.headers)
            != Some(ReplicationStatus::Completed)
        {
            head.attributes.tags.clone_from(&local.attributes.tags);
            head.attributes.legal_hold &= !local.attributes.hold_was_set;
        }
        // The destination's default retention is its own policy, not a client's change.
        head.attributes.retention.take_if(|_| has_default_retention);
        let changes = changes_to_adopt(&local.attributes, head.attributes);
        for change in &changes {
            self.change_attributes(replica.key, local, change).await?;
        }
        Ok(if changes.is_empty() {
            VersionOutcome::Unchanged
        } else {
            VersionOutcome::Updated
        })
    }

    async fn change_attributes(
        &self,
        key: &ObjectKey,
        local: &ObjectView,
        change: &AttributeChange,
    ) -> Result<(), ImportError> {
        let build_command = |bucket: &AuthorizedBucket, _| IndexCommand::ChangeAttributes {
            bucket: bucket.id,
            key: key.clone(),
            version: Some(local.attributes.id.to_ref()),
            change: change.clone(),
            notification: None,
        };
        self.backend.commit(self, key, &build_command).await?;
        Ok(())
    }
}

/// Returns the changes that give `local` the replica's tags, and its locks if they are stronger.
fn changes_to_adopt(local: &Attributes, replica: Attributes) -> Vec<AttributeChange> {
    let now_ms = now_ms();
    let mut changes = Vec::new();
    if replica.retention != local.retention
        && replica
            .retention
            .is_some_and(|retention| retention.until_ms > now_ms)
        && local.can_change_retention(replica.retention, now_ms, false)
    {
        changes.push(AttributeChange::Retention {
            retention: replica.retention,
            bypass_governance: false,
        });
    }
    if replica.legal_hold && !local.legal_hold {
        changes.push(AttributeChange::LegalHold(true));
    }
    if replica.tags.len() != local.tags.len()
        || replica.tags.iter().any(|tag| !local.tags.contains(tag))
    {
        changes.push(AttributeChange::Tags(replica.tags));
    }
    changes
}

fn describe_failure(error: &ImportError) -> String {
    match error {
        ImportError::Source(error) if error.status() == Some(403) => {
            "the remote's user may not read this version; under a restricted key, it also needs kms:Decrypt".to_owned()
        }
        error => error.to_string(),
    }
}

async fn is_replica(object: &SourceObject<'_>) -> Result<bool, ImportError> {
    let request = object.conditional_request(Method::HEAD);
    if !object.version.is_delete_marker {
        return Ok(request.send().await?.header("x-amz-replication-status") == Some("REPLICA"));
    }
    let response = request.send_ignoring_status().await?;
    match response.header(REPLICA_MARKER_HEADER) {
        Some(value) => Ok(value == "true"),
        None if response.status == 405 => Err(ImportError::Rejected(
            "the destination does not say who wrote this delete marker; upgrade it first"
                .to_owned(),
        )),
        None => Err(response.into_error().await.into()),
    }
}
