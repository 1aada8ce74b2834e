//! Starts and ends bucket imports, and stores their progress. An import copies a bucket from
//! another S3 store (the source), in a background job and on demand for client requests.
//!
//! An import tombstone marks a key that was deleted locally, so that the key is not copied from the
//! source again.
//!
//! A bucket's settings hold named text entries, called documents. Two of them control an import:
//!
//! - The import runs while `IMPORT_DOCUMENT` exists.
//! - Deletions leave tombstones while `TOMBSTONES_DOCUMENT` exists.

use super::copy::JOB_HEADER;
use super::{CleanupAuthorizer, Import};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_metadata_client::api::index::{
    IMPORT_DOCUMENT, IMPORT_PROGRESS_GROUP, ImportProgress, IndexSuccess, TOMBSTONES_DOCUMENT,
};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{
    ClusterCommand, Envelope, IndexCommand, IndexRejection, UploadView,
};
use tenfour_ops::identity::VersionIdentity;
use tenfour_ops::{Backend, OpError, now_ms, upload};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, ConfigVersion, Headers, ObjectKey};

/// Maximum number of attempts to remove tombstones. Each concurrent change to the cluster
/// configuration forces another attempt.
const CLEAR_TOMBSTONES_ATTEMPTS_MAX: usize = 100;
/// A large object is copied with a multipart upload. If that upload was started for a client
/// request, it counts as abandoned at this age.
const ABANDONED_UPLOAD_AGE_MS: u64 = 24 * 60 * 60 * 1000;

/// Selects which of the import's multipart uploads to abort.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadSelection {
    All,
    /// The uploads left by earlier runs of the background job, and any upload older than
    /// `ABANDONED_UPLOAD_AGE_MS`. Younger uploads that were started for a client request are kept,
    /// because they may still be in progress on another gateway.
    Abandoned,
}

impl UploadSelection {
    fn includes_upload(self, headers: &Headers, age_ms: u64) -> bool {
        self == Self::All || headers.get(JOB_HEADER).is_some() || age_ms >= ABANDONED_UPLOAD_AGE_MS
    }
}

async fn load_progress(
    metadata: &Metadata,
    bucket: BucketId,
) -> Result<Option<ImportProgress>, OpError> {
    let progress = metadata
        .query(IMPORT_PROGRESS_GROUP, queries::ImportProgress { bucket })
        .await?
        .response;
    Ok(progress.map(|progress| *progress))
}

pub(super) async fn record_progress(
    metadata: &Metadata,
    bucket: BucketId,
    progress: ImportProgress,
) -> Result<(), OpError> {
    let progress = Box::new(ImportProgress {
        updated_ms: now_ms(),
        ..progress
    });
    let envelope = Envelope::without_lease(IndexCommand::RecordImportProgress { bucket, progress });
    metadata.commit(IMPORT_PROGRESS_GROUP, envelope).await??;
    Ok(())
}

fn envelope_without_lease(
    command: IndexCommand,
    config_version: ConfigVersion,
) -> Envelope<IndexCommand> {
    Envelope {
        config_version,
        ..Envelope::without_lease(command)
    }
}

async fn set_bucket_document(
    backend: &dyn Backend,
    bucket: BucketId,
    document_name: &str,
    document_text: Option<String>,
) -> Result<(), OpError> {
    let change = BucketChange::Document {
        name: document_name.to_owned(),
        text: document_text,
    };
    backend
        .commit_cluster_command(ClusterCommand::ChangeBucket { bucket, change })
        .await
        .map(drop)
}

/// Stops deletions from leaving tombstones, and removes the existing ones. Call it only after the
/// bucket's import has ended.
pub async fn disable_tombstones(
    backend: &dyn Backend,
    metadata: &Metadata,
    bucket_id: BucketId,
) -> Result<(), OpError> {
    set_bucket_document(backend, bucket_id, TOMBSTONES_DOCUMENT, None).await?;
    clear_tombstones(metadata, bucket_id).await
}

/// Removes a bucket's tombstones and import progress. Does nothing while the bucket's
/// `TOMBSTONES_DOCUMENT` exists.
pub async fn clear_tombstones(metadata: &Metadata, bucket: BucketId) -> Result<(), OpError> {
    'attempts: for _ in 0..CLEAR_TOMBSTONES_ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        if config
            .bucket_settings(bucket)
            .documents
            .contains_key(TOMBSTONES_DOCUMENT)
        {
            return Ok(());
        }
        for group_id in metadata.index_groups() {
            loop {
                let envelope =
                    envelope_without_lease(IndexCommand::ClearImport { bucket }, config.version);
                match metadata.commit(group_id, envelope).await? {
                    Ok(IndexSuccess::Deleted { existed: true }) => {}
                    Ok(_) => break,
                    Err(IndexRejection::StaleConfig { .. }) => continue 'attempts,
                    Err(rejection) => return Err(rejection.into()),
                }
            }
        }
        return Ok(());
    }
    Err(OpError::Metadata("failed to remove the import's tombstones: the configuration of buckets and users kept changing during the removal".to_owned()))
}

impl Import {
    /// Starts the import, or changes the settings of the running one. If `settings.pass` changes,
    /// the background job restarts its scan of the source. The settings are in effect on every
    /// gateway when this returns.
    pub async fn start(&self) -> Result<(), OpError> {
        let backend = &*self.backend;
        let bucket_id = self.bucket.id;
        // Remove any tombstones that a finished import left behind because of a crash.
        clear_tombstones(&self.metadata, bucket_id).await?;
        let settings_json = serde_json::json!(*self.settings).to_string();
        set_bucket_document(
            backend,
            bucket_id,
            TOMBSTONES_DOCUMENT,
            Some(settings_json.clone()),
        )
        .await?;
        set_bucket_document(backend, bucket_id, IMPORT_DOCUMENT, Some(settings_json)).await
    }

    /// Ends the import, so that the bucket no longer uses the source. Also aborts the import's
    /// multipart uploads.
    ///
    /// Deletions keep leaving tombstones until [`disable_tombstones`] is called. The tombstones
    /// stop a later import from restoring deleted keys.
    pub async fn detach_from_source(&self) -> Result<(), OpError> {
        set_bucket_document(&*self.backend, self.bucket.id, IMPORT_DOCUMENT, None).await?;
        self.abort_uploads(UploadSelection::All).await
    }

    /// Returns the progress of the current pass (one full scan of the source).
    pub async fn current_pass_progress(&self) -> Result<ImportProgress, OpError> {
        let progress = load_progress(&self.metadata, self.bucket.id).await?;
        let pass_number = self.settings.pass;
        Ok(progress
            .filter(|progress| progress.pass_number == pass_number)
            .unwrap_or_else(|| ImportProgress {
                pass_number,
                ..ImportProgress::default()
            }))
    }

    /// Aborts the multipart uploads left behind by interrupted copies from the source. The import's
    /// uploads are recognized by the source's version id in their headers, so clients' uploads are
    /// not affected.
    pub(super) async fn abort_uploads(&self, selection: UploadSelection) -> Result<(), OpError> {
        for group_id in self.metadata.index_groups() {
            let mut resume_after = None;
            loop {
                let query = queries::Uploads {
                    bucket: self.bucket.id,
                    prefix: String::new(),
                    after: resume_after,
                    limit: LIST_KEYS_MAX as u32,
                };
                let uploads = self.metadata.query(group_id, query).await?.response;
                let Some(last_upload) = uploads.last() else {
                    break;
                };
                resume_after = Some((last_upload.key.clone(), Some(last_upload.upload)));
                for listed_upload in &uploads {
                    self.abort_if_import_upload(listed_upload, selection)
                        .await?;
                }
            }
        }
        Ok(())
    }

    async fn abort_if_import_upload(
        &self,
        listed_upload: &UploadView,
        selection: UploadSelection,
    ) -> Result<(), OpError> {
        let age_ms = now_ms().saturating_sub(listed_upload.created_ms);
        let key = ObjectKey::new(&listed_upload.key)
            .map_err(|error| OpError::InvalidRequest(error.to_string()))?;
        match upload::list_parts(
            &*self.backend,
            &CleanupAuthorizer(&self.bucket),
            &key,
            listed_upload.upload,
            0,
            0,
        )
        .await
        {
            Ok(page)
                if VersionIdentity::from_headers(&page.upload.headers)
                    .is_some_and(|identity| identity.id.foreign_id.is_some())
                    && selection.includes_upload(&page.upload.headers, age_ms) =>
            {
                self.abort_upload(&key, listed_upload.upload).await
            }
            Ok(_) | Err(OpError::NoSuchUpload) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_uploads_of_on_demand_copies_are_not_abandoned() {
        let job_headers = Headers(vec![(JOB_HEADER.to_owned(), "1".to_owned())]);
        let on_demand_headers = Headers::default();
        assert!(UploadSelection::Abandoned.includes_upload(&job_headers, 0));
        assert!(!UploadSelection::Abandoned.includes_upload(&on_demand_headers, 60_000));
        assert!(
            UploadSelection::Abandoned.includes_upload(&on_demand_headers, ABANDONED_UPLOAD_AGE_MS)
        );
        assert!(UploadSelection::All.includes_upload(&on_demand_headers, 0));
    }
}
