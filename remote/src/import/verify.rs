//! Verifies a bucket that was imported from another S3 store (the source). Compares every version
//! at the source with the imported version in this cluster.
//!
//! The copy and that comparison list the source in the same way, so both could miss the same keys.
//! A second comparison therefore lists the current objects as a client would, with another
//! operation and page size, and checks what a client of this cluster gets for each.

use super::attributes::first_differing_attribute;
use super::copy::SourceObject;
use super::history::{KeyHistory, SourceScan, SourceVersion};
use super::settings::S3Bucket;
use super::{Import, ImportError};
use crate::client::{ListQuery, ListedVersion, Method, ObjectHead, is_minio};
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
/// Differs from the copy's page size, so that the two listings break at different keys.
const CURRENT_OBJECTS_PER_PAGE: u32 = 997;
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
    /// The first `LISTED_PROBLEMS_MAX` differences that are not errors.
    pub warnings: Vec<VersionDiscrepancy>,
    /// The first `LISTED_PROBLEMS_MAX` keys of a MinIO source that look like placeholders of
    /// directories. MinIO does not list the objects below such a key.
    pub keys_that_may_hide_others: Vec<String>,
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
    /// Written to the source during the import, to a key that a client has changed here.
    WrittenLate,
    /// Hidden by an older object, or by a delete marker, that the bucket had before the import.
    HiddenByOlderObject,
    Different(&'static str),
    DifferentAttributes(&'static str),
    /// An intended difference, which is only reported.
    Notice(&'static str),
}

impl ImportComparison {
    pub fn has_no_problems(&self) -> bool {
        self.missing + self.different == 0
    }

    fn record(&mut self, key: &str, version_id: &str, outcome: VersionComparison) {
        let (count, list, reason) = match outcome {
            VersionComparison::Equal => return self.equal += 1,
            VersionComparison::ChangedByClient => return self.changed_by_clients += 1,
            VersionComparison::Missing => {
                (&mut self.missing, &mut self.problems, "missing".to_owned())
            }
            VersionComparison::WrittenLate => (
                &mut self.missing,
                &mut self.problems,
                "missing: it was written to the source after the import started, and a client has \
                 changed the key in this cluster. Copy it with an S3 client if you need it, and \
                 delete this version at the source, by its id"
                    .to_owned(),
            ),
            VersionComparison::HiddenByOlderObject => (
                &mut self.different,
                &mut self.problems,
                "hidden by an older object or a delete marker that the bucket had before the import. \
                 Overwrite the key, or delete those versions by their ids. Without versioning, \
                 cancel with --forget-deletions, delete the key and start again"
                    .to_owned(),
            ),
            VersionComparison::Different(property) => (
                &mut self.different,
                &mut self.problems,
                format!("different {property}"),
            ),
            VersionComparison::DifferentAttributes(property) => (
                &mut self.different_attributes,
                &mut self.warnings,
                format!(
                    "different {property} than at the source; not updated, because a client has \
                     changed the object in this cluster"
                ),
            ),
            VersionComparison::Notice(reason) => {
                return add_to_list(&mut self.warnings, key, version_id, reason.to_owned());
            }
        };
        *count += 1;
        add_to_list(list, key, version_id, reason);
    }
}

pub(super) fn add_to_list(
    list: &mut Vec<VersionDiscrepancy>,
    key: &str,
    version_id: &str,
    reason: String,
) {
    if list.len() < LISTED_PROBLEMS_MAX {
        list.push(VersionDiscrepancy {
            key: key.to_owned(),
            version_id: version_id.to_owned(),
            reason,
        });
    }
}

/// Whether a key has only ever been empty, and is named like a directory. Names such as `_SUCCESS`
/// and `__init__.py` are usual for empty files.
fn looks_like_directory(history: &KeyHistory) -> bool {
    let name = history.key.as_str().rsplit('/').next().unwrap_or_default();
    history.total_bytes() == 0 && !name.is_empty() && !name.starts_with('_') && !name.contains('.')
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
        let client = self.source_client().await?;
        let source_bucket = S3Bucket {
            client: &client,
            name: &self.settings.bucket,
        };
        if !self.settings.is_versioned && source_bucket.is_versioned().await? {
            return Err(ImportError::Rejected(
                "the source has versioning, but the import copies only current objects; cancel the import, and start it again".to_owned(),
            ));
        }
        let is_minio = is_minio(&source_bucket.identifying_headers().await?);
        let mut comparison = ImportComparison::default();
        let mut scan = SourceScan::of_all_versions(self, None);
        // Count the local versions before the scan, so that versions imported during the scan do
        // not inflate `only_here`.
        let imported_count = self.count_imported_versions().await?;
        loop {
            let mut page = scan.next_page().await?;
            for history in &mut page.histories {
                let suspect_keys = &mut comparison.keys_that_may_hide_others;
                if is_minio
                    && suspect_keys.len() < LISTED_PROBLEMS_MAX
                    && looks_like_directory(history)
                {
                    suspect_keys.push(history.key.to_string());
                }
                for marker in self.remove_late_deletions(history).await? {
                    let notice =
                        "deleted at the source during the import; the deletion is not copied";
                    comparison.record(
                        history.key.as_str(),
                        &marker.id.to_string(),
                        VersionComparison::Notice(notice),
                    );
                }
            }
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
                comparison.record(key.as_str(), &version_id.to_string(), outcome);
                on_progress(&comparison);
            }
            for (key, error) in &page.rejected_keys {
                comparison.missing += 1;
                add_to_list(&mut comparison.problems, key, "", error.to_string());
            }
            if page.resume_after.is_none() {
                break;
            }
        }
        comparison.only_here = imported_count.saturating_sub(
            comparison.equal + comparison.different + comparison.different_attributes,
        );
        // Otherwise the same objects would be counted twice.
        if comparison.has_no_problems() {
            self.compare_current_objects(&mut comparison).await?;
        }
        Ok(comparison)
    }

    async fn compare_current_objects(
        &self,
        comparison: &mut ImportComparison,
    ) -> Result<(), ImportError> {
        let mut query = ListQuery {
            max_keys: CURRENT_OBJECTS_PER_PAGE,
            ..ListQuery::default()
        };
        loop {
            let page = self.list_source(&query).await?;
            let mut outcomes = futures::stream::iter(page.versions)
                .map(|object| async move {
                    let outcome = self.compare_current_object(&object).await?;
                    Ok::<_, ImportError>((object.key, outcome))
                })
                .buffered(CONCURRENT_LOOKUPS);
            while let Some((key, outcome)) = outcomes.try_next().await? {
                if let Some(outcome) = outcome {
                    comparison.record(&key, "current", outcome);
                }
            }
            if page.continuation_params.is_empty() {
                return Ok(());
            }
            query.continuation_params = page.continuation_params;
        }
    }

    /// Returns `None` if clients get this object, or something that a client has put in its place.
    async fn compare_current_object(
        &self,
        object: &ListedVersion,
    ) -> Result<Option<VersionComparison>, ImportError> {
        let Ok(key) = ObjectKey::new(&object.key) else {
            return Ok(Some(VersionComparison::Missing));
        };
        if let Some(ObjectView {
            manifest,
            attributes,
            ..
        }) = self.find_local_version(&key, None).await?
        {
            let is_equal = !attributes.is_marker
                && manifest.size == object.size
                && object.etag.is_none_or(|etag| etag == manifest.etag);
            let is_imported = attributes.id.foreign_id.is_some();
            // Some stores list whole seconds. An imported version has the source's own time.
            let is_source_newer =
                object.modified_ms + if is_imported { 0 } else { 1000 } > manifest.modified_ms;
            let started = self.settings.started;
            let predates_import =
                started.is_some_and(|started| manifest.modified_ms < started.local_ms);
            match (is_imported, is_source_newer) {
                _ if is_equal => return Ok(None),
                (true, true) => {}
                (true, false) => {
                    let notice = "clients get a version or delete marker that has since been deleted at the source";
                    return Ok(Some(VersionComparison::Notice(notice)));
                }
                (false, _) if predates_import && attributes.is_marker => {
                    return Ok(Some(VersionComparison::HiddenByOlderObject));
                }
                (false, true) if predates_import => {
                    return Ok(Some(VersionComparison::HiddenByOlderObject));
                }
                (false, false) if predates_import => {
                    let notice = "clients get a different, newer object, which the bucket had before the import";
                    return Ok(Some(VersionComparison::Notice(notice)));
                }
                _ => return Ok(None),
            }
        }
        let has_tombstone = self.query_key_import_state(&key).await?.has_tombstone;
        Ok((!has_tombstone).then_some(VersionComparison::Missing))
    }

    /// Classifies a version whose key a client has deleted, or has overwritten at `replaced_ms`.
    fn compare_changed_version(
        &self,
        version: SourceVersion,
        replaced_ms: Option<u64>,
    ) -> VersionComparison {
        // The two stores' clocks may differ, so compare the times since the import started.
        let is_replaced_later =
            replaced_ms
                .zip(self.settings.started)
                .is_some_and(|(replaced_ms, started)| {
                    replaced_ms + started.source_ms > version.modified_ms + started.local_ms
                });
        if self.is_written_after_start(version.modified_ms)
            && !version.is_delete_marker
            && !is_replaced_later
        {
            VersionComparison::WrittenLate
        } else {
            VersionComparison::ChangedByClient
        }
    }

    async fn count_imported_versions(&self) -> Result<u64, ImportError> {
        let mut count = 0;
        let mut resume_after = None;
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
                self.compare_changed_version(source_version, None)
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
            () if attributes.id.foreign_id.is_none() => {
                // Unlike an overwrite, an append does not supersede what the source has gained.
                let is_appended =
                    manifest.etag.parts.is_some() && local_version.part_count.is_none();
                self.compare_changed_version(
                    source_version,
                    (!is_appended).then_some(manifest.modified_ms),
                )
            }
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
