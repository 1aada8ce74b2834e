//! Starts and ends imports, and stores their progress.

use super::copy::JOB_HEADER;
use super::{CleanupAccess, Import};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_metadata_client::api::index::{
    IMPORT_DOCUMENT, IMPORT_PROGRESS_GROUP, ImportProgress, IndexDone,
};
use tenfour_metadata_client::api::{
    ClusterCommand, Envelope, IndexCommand, IndexQuery, IndexRejection, IndexResponse, UploadView,
};
use tenfour_ops::identity::VersionIdentity;
use tenfour_ops::{OpError, now_ms, upload};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, CommandId, ConfigVersion, Headers, LeaseId, ObjectKey};

/// Maximum number of times that the removal of tombstones is interrupted by changes of the config.
const CONFLICTS_MAX: usize = 100;
/// Age at which the upload of a copy for a request is taken to be left over from a crash.
const ABANDONED_AFTER_MS: u64 = 24 * 60 * 60 * 1000;

/// Selects among the import's uploads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Uploads {
    All,
    /// Those of earlier runs of the job, and very old ones. Others may be running on any gateway.
    Abandoned,
}

impl Uploads {
    fn includes(self, headers: &Headers, age_ms: u64) -> bool {
        self == Self::All || headers.get(JOB_HEADER).is_some() || age_ms >= ABANDONED_AFTER_MS
    }
}

async fn load_progress(
    metadata: &Metadata,
    bucket: BucketId,
) -> Result<Option<ImportProgress>, OpError> {
    match metadata
        .query(IMPORT_PROGRESS_GROUP, IndexQuery::ImportProgress { bucket })
        .await?
        .response
    {
        IndexResponse::ImportProgress(progress) => Ok(progress.map(|progress| *progress)),
        _ => Err(OpError::unexpected("ImportProgress")),
    }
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
    let envelope = without_lease(
        IndexCommand::RecordImport { bucket, progress },
        ConfigVersion(u64::MAX),
    );
    metadata.commit(IMPORT_PROGRESS_GROUP, envelope).await??;
    Ok(())
}

fn without_lease(command: IndexCommand, config: ConfigVersion) -> Envelope<IndexCommand> {
    Envelope {
        id: CommandId {
            lease: LeaseId(0),
            sequence: 0,
        },
        config,
        command,
    }
}

impl Import {
    /// Starts the import, or changes the settings of the running one. A new pass number makes the
    /// job start over. In effect on every gateway when this returns.
    pub async fn start(&self) -> Result<(), OpError> {
        // An earlier import may have been interrupted while it ended.
        self.clear().await?;
        self.set_document(Some(serde_json::json!(*self.settings).to_string()))
            .await
    }

    /// Cuts the link to the source, and removes the import's tombstones and uploads.
    pub async fn end(&self) -> Result<(), OpError> {
        self.set_document(None).await?;
        self.abort_uploads(Uploads::All).await?;
        self.clear().await
    }

    /// Returns the progress of the current pass.
    pub async fn progress(&self) -> Result<ImportProgress, OpError> {
        let (progress, pass) = (
            load_progress(&self.metadata, self.bucket.id).await?,
            self.settings.pass,
        );
        Ok(progress
            .filter(|progress| progress.pass == pass)
            .unwrap_or_else(|| ImportProgress {
                pass,

                ..ImportProgress::default()
            }))
    }

    async fn set_document(&self, text: Option<String>) -> Result<(), OpError> {
        let change = BucketChange::Document {
            name: IMPORT_DOCUMENT.to_owned(),
            text,
        };
        self.backend
            .commit_cluster_command(ClusterCommand::ChangeBucket {
                bucket: self.bucket.id,
                change,
            })
            .await
            .map(drop)
    }

    /// Removes the tombstones and the progress, unless the bucket is being imported.
    async fn clear(&self) -> Result<(), OpError> {
        let bucket = self.bucket.id;
        'attempts: for _ in 0..CONFLICTS_MAX {
            let config = self.metadata.refresh_config().await?;
            if config
                .bucket_settings(bucket)
                .documents
                .contains_key(IMPORT_DOCUMENT)
            {
                return Ok(());
            }
            for group in self.metadata.index_groups() {
                loop {
                    let envelope =
                        without_lease(IndexCommand::ClearImport { bucket }, config.version);
                    match self.metadata.commit(group, envelope).await? {
                        Ok(IndexDone::Deleted { existed: true }) => {}
                        Ok(_) => break,
                        Err(IndexRejection::StaleConfig { .. }) => continue 'attempts,
                        Err(rejection) => return Err(rejection.into()),
                    }
                }
            }
            return Ok(());
        }
        Err(OpError::Metadata("failed to remove the import's tombstones: too many concurrent changes to buckets and users".to_owned()))
    }

    /// Aborts the uploads of interrupted copies. Clients' uploads carry no identity.
    pub(super) async fn abort_uploads(&self, selection: Uploads) -> Result<(), OpError> {
        for group in self.metadata.index_groups() {
            let mut after = None;
            loop {
                let query = IndexQuery::Uploads {
                    bucket: self.bucket.id,
                    prefix: String::new(),
                    after,
                    limit: LIST_KEYS_MAX as u32,
                };
                let IndexResponse::Uploads(uploads) =
                    self.metadata.query(group, query).await?.response
                else {
                    return Err(OpError::unexpected("Uploads"));
                };
                let Some(last_upload) = uploads.last() else {
                    break;
                };
                after = Some((last_upload.key.clone(), Some(last_upload.upload)));
                for view in &uploads {
                    self.abort_if_imported(view, selection).await?;
                }
            }
        }
        Ok(())
    }

    async fn abort_if_imported(
        &self,
        view: &UploadView,
        selection: Uploads,
    ) -> Result<(), OpError> {
        let age_ms = now_ms().saturating_sub(view.created_ms);
        let key = ObjectKey::new(&view.key).map_err(|error| OpError::Invalid(error.to_string()))?;
        match upload::list_parts(
            &*self.backend,
            &CleanupAccess(&self.bucket),
            &key,
            view.upload,
            0,
            0,
        )
        .await
        {
            Ok(page)
                if VersionIdentity::from_headers(&page.upload.headers)
                    .is_some_and(|identity| identity.id.foreign.is_some())
                    && selection.includes(&page.upload.headers, age_ms) =>
            {
                self.abort_upload(&key, view.upload).await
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
    fn job_spares_recent_uploads_of_requests() {
        let job_headers = Headers(vec![(JOB_HEADER.to_owned(), "1".to_owned())]);
        let request_headers = Headers::default();
        assert!(Uploads::Abandoned.includes(&job_headers, 0));
        assert!(!Uploads::Abandoned.includes(&request_headers, 60_000));
        assert!(Uploads::Abandoned.includes(&request_headers, ABANDONED_AFTER_MS));
        assert!(Uploads::All.includes(&request_headers, 0));
    }
}
