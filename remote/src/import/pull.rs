//! Copies a key's missing versions from the bucket that is being imported (the source), newest
//! first. This is called pulling the key. If concurrent pulls need the same version, one copies it
//! and the others wait.

use super::copy::SourceObject;
use super::history::{KeyHistory, SourceVersion};
use super::pace::TransferLimiter;
use super::{CopyId, Import, ImportError, Role, SharedImportState};
use std::collections::hash_map::Entry;
use std::time::Duration;
use tenfour_metadata_client::api::index::KeyImportState;
use tenfour_types::{ObjectKey, VersionId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Maximum number of rejected versions that a gateway remembers.
const REJECTED_VERSIONS_MAX: usize = 10_000;

/// The exclusive right to copy a version. Dropping it wakes the pulls that wait for the same
/// version.
struct CopyClaim<'a> {
    shared_state: &'a SharedImportState,
    copy: CopyId,
    _done_sender: watch::Sender<()>,
}

impl Drop for CopyClaim<'_> {
    fn drop(&mut self) {
        self.shared_state
            .copies_in_progress
            .lock()
            .remove(&self.copy);
    }
}

impl Import {
    /// Copies the versions of `history` that are missing locally. Stops at the first failure, so
    /// that no version is imported before a newer one.
    ///
    /// When called by the import's background job, also updates the tags and Object Lock settings
    /// of the versions that are already imported.
    pub(super) async fn pull_key(
        &self,
        history: &KeyHistory,
        key_state: KeyImportState,
        limiter: &TransferLimiter,
    ) -> Result<(), ImportError> {
        for version in history
            .versions
            .iter()
            .take_while(|_| !key_state.has_tombstone)
        {
            let is_imported = match version.id.is_null() {
                true => key_state.null_version >= Some(version.id),
                false => {
                    key_state.has_versions
                        && self.has_local_version(&history.key, version.id).await?
                }
            };
            if !is_imported {
                self.copy_version_or_wait(&history.key, *version, limiter)
                    .await?;
            } else if self.role == Role::BackgroundJob
                && !version.is_delete_marker
                && !key_state.has_changed_attributes
            {
                self.update_attributes(&history.key, *version).await?;
            }
        }
        Ok(())
    }

    /// Pulls a key for a client's request, without the background job's rate limit. Once started,
    /// the pull continues even if `max_wait` expires or the client disconnects. The client's retry
    /// then finds the object.
    pub(super) async fn pull_on_demand(
        &self,
        history: KeyHistory,
        key_state: KeyImportState,
        max_wait: Duration,
    ) -> Result<(), ImportError> {
        let deadline = Instant::now() + max_wait;
        let permits = &self.shared_state.on_demand_pull_permits;
        let Ok(permit) = timeout_at(deadline, permits.acquire_many(self.bucket.id, 1)).await else {
            return Err(ImportError::InProgress);
        };
        let import = self.clone();
        let task = tokio::spawn(async move {
            let _permit = permit;
            import
                .pull_key(&history, key_state, &TransferLimiter::new(None))
                .await
        });
        match timeout_at(deadline, task).await {
            Ok(Ok(result)) => result,
            _ => Err(ImportError::InProgress),
        }
    }

    /// Starts a pull without waiting for it. Does nothing if the key is already being pulled. Also
    /// does nothing if too many such pulls are running; the background job then copies the key
    /// later.
    pub(super) fn spawn_early_pull(&self, history: KeyHistory, key_state: KeyImportState) {
        let is_already_being_pulled = history.versions.iter().any(|version| {
            let copy_id = self.copy_id(&history.key, version.id, false);
            self.shared_state
                .copies_in_progress
                .lock()
                .contains_key(&copy_id)
        });
        let (false, Ok(permit)) = (
            is_already_being_pulled,
            self.shared_state
                .early_pull_permits
                .clone()
                .try_acquire_owned(),
        ) else {
            return;
        };
        let import = self.clone();
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = import
                .pull_key(&history, key_state, &TransferLimiter::new(None))
                .await
            {
                tracing::debug!(%error, "failed to import an object after a client read it; the import job will retry");
            }
        });
    }

    async fn has_local_version(
        &self,
        key: &ObjectKey,
        version_id: VersionId,
    ) -> Result<bool, ImportError> {
        let local_version = self.find_local_version(key, version_id.to_ref()).await?;
        Ok(local_version.is_some_and(|local_version| {
            !version_id.is_null() || local_version.attributes.id >= version_id
        }))
    }

    async fn copy_version_or_wait(
        &self,
        key: &ObjectKey,
        version: SourceVersion,
        limiter: &TransferLimiter,
    ) -> Result<(), ImportError> {
        let _claim = loop {
            match self.try_claim_copy(self.copy_id(key, version.id, limiter.is_rate_limited())) {
                Ok(claim) => break claim,
                Err(mut other_copy_done) => drop(other_copy_done.changed().await),
            }
            if self.has_local_version(key, version.id).await? {
                return Ok(());
            }
        };
        let client = self.source_client().await?;
        let result = SourceObject {
            import: self,
            client: &client,
            key,
            version,
        }
        .copy_to_local(limiter)
        .await;
        let copy_id = self.copy_id(key, version.id, false);
        let mut rejected_versions = self.shared_state.rejected_versions.lock();
        match result {
            Ok(()) => drop(rejected_versions.remove(&copy_id)),
            Err(ImportError::Rejected(_)) => {
                if rejected_versions.len() >= REJECTED_VERSIONS_MAX {
                    rejected_versions.clear();
                }
                rejected_versions.insert(copy_id);
            }
            Err(_) => {}
        }
        result
    }

    /// Whether this gateway's last copy of the version was rejected.
    pub(super) fn was_rejected(&self, key: &ObjectKey, version_id: VersionId) -> bool {
        let copy_id = self.copy_id(key, version_id, false);
        self.shared_state
            .rejected_versions
            .lock()
            .contains(&copy_id)
    }

    fn copy_id(&self, key: &ObjectKey, version_id: VersionId, is_rate_limited: bool) -> CopyId {
        CopyId {
            bucket_id: self.bucket.id,
            key: key.clone(),
            version_id,
            is_rate_limited,
        }
    }

    fn try_claim_copy(&self, copy_id: CopyId) -> Result<CopyClaim<'_>, watch::Receiver<()>> {
        match self
            .shared_state
            .copies_in_progress
            .lock()
            .entry(copy_id.clone())
        {
            Entry::Occupied(entry) => Err(entry.get().clone()),
            Entry::Vacant(entry) => {
                let (sender, receiver) = watch::channel(());
                entry.insert(receiver);
                Ok(CopyClaim {
                    shared_state: &self.shared_state,
                    copy: copy_id,
                    _done_sender: sender,
                })
            }
        }
    }
}
