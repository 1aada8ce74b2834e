//! Starts and ends imports, and stores their progress.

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
use tenfour_types::{BucketId, CommandId, ConfigVersion, LeaseId, ObjectKey};

/// Maximum number of times that the removal of tombstones is interrupted by changes of the config.
const CONFLICTS_MAX: usize = 100;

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
            .await?;
        record_progress(&self.metadata, self.bucket.id, self.progress().await?).await
    }

    /// Cuts the link to the source, and removes the import's tombstones and uploads.
    pub async fn end(&self) -> Result<(), OpError> {
        self.set_document(None).await?;
        self.abort_uploads().await?;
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
                source: self.settings.source(),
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
    pub(super) async fn abort_uploads(&self) -> Result<(), OpError> {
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
                    self.abort_if_imported(view).await?;
                }
            }
        }
        Ok(())
    }

    async fn abort_if_imported(&self, view: &UploadView) -> Result<(), OpError> {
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
                    .is_some_and(|identity| identity.id.foreign.is_some()) =>
            {
                self.abort_upload(&key, view.upload).await
            }
            Ok(_) | Err(OpError::NoSuchUpload) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
