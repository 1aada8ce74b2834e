//! Verifies a bucket that was imported from another S3 store (the source). Compares every version
//! at the source with the imported version in this cluster.

use super::attributes::first_differing_attribute;
use super::copy::SourceObject;
use super::history::{SourceScan, SourceVersion};
use super::{Import, ImportError};
use crate::client::{Method, ObjectHead};
use aws_lc_rs::digest::{Context, SHA256};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use tenfour_metadata_client::api::ObjectView;
use tenfour_metadata_client::api::index::{ListVersionsRequest, VersionListEntry};
use tenfour_ops::OpError;
use tenfour_ops::headers::is_stored;
use tenfour_ops::transfer::ReadRange;
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{Headers, ObjectKey, VersionRef};

const CONCURRENT_LOOKUPS: usize = 64;
const CONCURRENT_READS: usize = 4;
/// Maximum length of `ImportComparison::problems`, and of `ImportComparison::warnings`.
const LISTED_PROBLEMS_MAX: usize = 100;

/// The result of verifying an import. Each number is a count of versions, including delete markers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ImportComparison {
    pub equal: u64,
    /// Versions that clients of this cluster have deleted or overwritten.
    pub changed_by_clients: u64,
    pub missing: u64,
    pub different: u64,
    /// Versions that exist only in this cluster, because they were deleted at the source after
    /// being imported.
    pub only_here: u64,
    /// The first `LISTED_PROBLEMS_MAX` missing or different versions.
    pub problems: Vec<VersionDiscrepancy>,
    /// Versions that differ only in tags or Object Lock settings, where a client has changed the
    /// key locally. These differences are not errors.
    pub different_attributes: u64,
    /// The first `LISTED_PROBLEMS_MAX` of the versions counted in `different_attributes`.
    pub warnings: Vec<VersionDiscrepancy>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct VersionDiscrepancy {
    pub key: String,
    pub version_id: String,
    pub reason: String,
}

enum VersionComparison {
    Equal,
    ChangedByClient,
    Missing,
    Different(&'static str),
    DifferentAttributes(&'static str),
}

impl ImportComparison {
    pub fn has_no_problems(&self) -> bool {
        self.missing + self.different == 0
    }

    fn add_problem(&mut self, key: String, version_id: String, reason: String) {
        if self.problems.len() < LISTED_PROBLEMS_MAX {
            self.problems.push(VersionDiscrepancy {
                key,
                version_id,
                reason,
            });
        }
    }
}

impl Import {
    /// Compares each version's id, kind (object or delete marker), size, ETag and modification
    /// time. If `should_compare_data` is set, also reads the version from both stores, and compares
    /// its metadata and bytes.
    ///
    /// Comparing tags and Object Lock settings takes two requests per version. It is therefore done
    /// only if `should_compare_data` is set or the bucket has Object Lock.
    pub async fn compare_with_source(
        &self,
        should_compare_data: bool,
        on_progress: impl Fn(&ImportComparison),
    ) -> Result<ImportComparison, ImportError> {
        let (mut comparison, mut scan) = (
            ImportComparison::default(),
            SourceScan::of_all_versions(self, None),
        );
        // Count the local versions before the scan, so that versions imported during the scan do
        // not inflate `only_here`.
        let imported_count = self.count_imported_versions().await?;
        loop {
            let page = scan.next_page().await?;
            let versions = page.histories.iter().flat_map(|history| {
                history
                    .versions
                    .iter()
                    .map(|version| (&history.key, *version))
            });
            let mut outcomes = futures::stream::iter(versions)
                .map(|(key, version)| async move {
                    self.compare_version(key, version, should_compare_data)
                        .await
                        .map(|outcome| (key, version.id, outcome))
                })
                .buffered(if should_compare_data {
                    CONCURRENT_READS
                } else {
                    CONCURRENT_LOOKUPS
                });
            while let Some((key, version_id, outcome)) = outcomes.try_next().await? {
                let (outcome_count, reason) = match outcome {
                    VersionComparison::Equal => (&mut comparison.equal, None),
                    VersionComparison::ChangedByClient => {
                        (&mut comparison.changed_by_clients, None)
                    }
                    VersionComparison::Missing => {
                        (&mut comparison.missing, Some("missing".to_owned()))
                    }
                    VersionComparison::Different(property) => (
                        &mut comparison.different,
                        Some(format!("different {property}")),
                    ),
                    VersionComparison::DifferentAttributes(property) => {
                        if comparison.warnings.len() < LISTED_PROBLEMS_MAX {
                            comparison.warnings.push(VersionDiscrepancy {
                                key: key.to_string(),
                                version_id: version_id.to_string(),
                                reason: format!(
                                    "different {property} than at the source; not updated, \
                                     because a client has changed the object in this cluster"
                                ),
                            });
                        }
                        (&mut comparison.different_attributes, None)
                    }
                };
                *outcome_count += 1;
                if let Some(reason) = reason {
                    comparison.add_problem(key.to_string(), version_id.to_string(), reason);
                }
                on_progress(&comparison);
            }
            for (key, error) in &page.rejected_keys {
                comparison.missing += 1;
                comparison.add_problem(key.clone(), String::new(), error.to_string());
            }
            if page.resume_after.is_none() {
                comparison.only_here = imported_count.saturating_sub(
                    comparison.equal + comparison.different + comparison.different_attributes,
                );
                return Ok(comparison);
            }
        }
    }

    async fn count_imported_versions(&self) -> Result<u64, ImportError> {
        let (mut count, mut resume_after) = (0, None);
        loop {
            let request = ListVersionsRequest {
                bucket: self.bucket.id,
                prefix: String::new(),
                delimiter: None,
                after: resume_after.take(),
                limit: LIST_KEYS_MAX as u32,
                with_tags: false,
            };
            let (_, page) = self.metadata.list_versions(request).await?;
            for entry in page.entries {
                if let VersionListEntry::Version(version) = entry {
                    count += u64::from(version.attributes.id.foreign_id.is_some());
                    resume_after = Some((version.key, Some(VersionRef::Id(version.attributes.id))));
                }
            }
            if !page.has_more || resume_after.is_none() {
                return Ok(count);
            }
        }
    }

    async fn compare_version(
        &self,
        key: &ObjectKey,
        source_version: SourceVersion,
        should_compare_data: bool,
    ) -> Result<VersionComparison, ImportError> {
        let Some(local_version) = self
            .find_local_version(key, source_version.id.to_ref())
            .await?
        else {
            let has_tombstone = self.query_key_import_state(key).await?.has_tombstone;
            return Ok(if has_tombstone {
                VersionComparison::ChangedByClient
            } else {
                VersionComparison::Missing
            });
        };
        let ObjectView {
            manifest,
            attributes,
            ..
        } = &local_version;
        let outcome = match () {
            () if attributes.id.foreign_id.is_none() => VersionComparison::ChangedByClient,
            () if attributes.is_marker != source_version.is_delete_marker => {
                VersionComparison::Different("kind")
            }
            () if manifest.size != source_version.size => VersionComparison::Different("size"),
            () if source_version
                .etag
                .is_some_and(|etag| etag != manifest.etag) =>
            {
                VersionComparison::Different("ETag")
            }
            () if manifest.modified_ms != source_version.modified_ms => {
                VersionComparison::Different("time")
            }
            () if should_compare_data && !source_version.is_delete_marker => {
                self.compare_data(key, source_version).await?
            }
            () => VersionComparison::Equal,
        };
        let has_object_lock = self
            .backend
            .config()
            .bucket_settings(self.bucket.id)
            .object_lock
            .is_some();
        let should_compare_attributes =
            (should_compare_data || has_object_lock) && !source_version.is_delete_marker;
        if !should_compare_attributes || !matches!(outcome, VersionComparison::Equal) {
            return Ok(outcome);
        }
        let client = self.source_client().await?;
        let source_object = SourceObject {
            import: self,
            client: &client,
            key,
            version: source_version,
        };
        let source_attributes = source_object.fetch_head_and_tags().await?.attributes;
        let Some(property) = first_differing_attribute(&source_attributes, attributes) else {
            return Ok(VersionComparison::Equal);
        };
        let key_state = self.query_key_import_state(key).await?;
        Ok(
            if key_state.has_changed_attributes || key_state.has_tombstone {
                VersionComparison::DifferentAttributes(property)
            } else {
                VersionComparison::Different(property)
            },
        )
    }

    async fn compare_data(
        &self,
        key: &ObjectKey,
        source_version: SourceVersion,
    ) -> Result<VersionComparison, ImportError> {
        let client = self.source_client().await?;
        let mut source_response = SourceObject {
            import: self,
            client: &client,
            key,
            version: source_version,
        }
        .conditional_request(Method::GET)
        .send()
        .await?;
        let source_headers = ObjectHead::parse(&source_response)?.headers;
        let [mut source_hasher, mut local_hasher] = [Context::new(&SHA256), Context::new(&SHA256)];
        while let Some(chunk) = source_response.next_chunk().await? {
            source_hasher.update(&chunk);
        }
        let mut local_object = self
            .backend
            .get(self, key, Some(source_version.id.to_ref()), ReadRange::All)
            .await
            .map_err(OpError::from)?;
        if let Some(encryption) = &local_object.attributes.encryption {
            let data_key = self
                .backend
                .keys()
                .unwrap_data_key(&self.backend.config(), encryption, None)
                .await;
            local_object
                .body
                .set_data_key(data_key.map_err(OpError::from)?);
        }
        while let Some(chunk) = local_object.body.next().await {
            local_hasher.update(&chunk.map_err(OpError::from)?);
        }
        let sorted_headers = |Headers(mut headers): Headers| {
            // Ignore headers that are not object metadata, such as the replication status.
            headers.retain(|(name, _)| is_stored(name));
            headers.sort_unstable();
            headers
        };
        Ok(match () {
            () if source_hasher.finish().as_ref() != local_hasher.finish().as_ref() => {
                VersionComparison::Different("data")
            }
            () if sorted_headers(source_headers)
                != sorted_headers(local_object.manifest.headers.clone()) =>
            {
                VersionComparison::Different("metadata")
            }
            () => VersionComparison::Equal,
        })
    }
}
