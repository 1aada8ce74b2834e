//! Prepares client writes and deletes while a bucket is being imported from another S3 store (the
//! source). The result of such a request may depend on versions that exist only at the source.
//!
//! An unconditional PUT or a new delete marker needs no preparation, because it is newer than any
//! version that can be imported. Both succeed while the source is down, as does an unconditional
//! DELETE.
//!
//! A tombstone on a key stops the import from copying that key. A deferred tombstone is inactive at
//! first. It takes effect when a version of the key is deleted permanently.

use super::{Import, ImportError};
use std::time::Duration;
use tenfour_metadata_client::api::index::{AttributeChange, DeleteConditions};
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_ops::transfer::{AccessError, Authorize, AuthorizedBucket};
use tenfour_ops::{Backend, OpError};
use tenfour_types::{ObjectKey, VersionRef, Versioning};

/// How long a client's write or delete waits for the import of the versions that it depends on.
/// This is shorter than the read timeouts of S3 SDKs.
const IMPORT_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// What a metadata command needs before it can be committed to a bucket that is being imported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImportPrerequisite {
    /// The key must not exist at the source.
    AbsentAtSource,
    /// This version must have been imported. `None` means the current version.
    ImportedVersion(Option<VersionRef>),
    /// Like `ImportedVersion`, but the key also gets a deferred tombstone. Here the deferred
    /// tombstone doubles as a flag that a client has changed the key's tags or Object Lock
    /// settings. It deletes nothing.
    VersionAndDeferredTombstone(Option<VersionRef>),
    /// The key must get a tombstone, so that its versions at the source are never imported.
    Tombstone,
    /// All versions of the key must have been imported. The key also gets a deferred tombstone,
    /// which takes effect if the command deletes a version.
    AllVersionsAndTombstone,
}

impl ImportPrerequisite {
    pub fn for_command(command: &IndexCommand) -> Option<Self> {
        match command {
            IndexCommand::PutObject { precondition, .. }
            | IndexCommand::PutVersion { precondition, .. }
            | IndexCommand::CompleteUpload { precondition, .. }
            | IndexCommand::CompleteVersionedUpload { precondition, .. } => match precondition {
                Precondition::None => None,
                Precondition::Absent => Some(Self::AbsentAtSource),
                _ => Some(Self::ImportedVersion(None)),
            },
            IndexCommand::Append { .. } | IndexCommand::StrictAppend { .. } => {
                Some(Self::ImportedVersion(None))
            }
            IndexCommand::ChangeAttributes {
                version, change, ..
            } => match change {
                AttributeChange::Imported { .. } => None,
                AttributeChange::Grants(_) => Some(Self::ImportedVersion(*version)),
                _ => Some(Self::VersionAndDeferredTombstone(*version)),
            },
            IndexCommand::DeleteObject {
                precondition: Precondition::None,
                ..
            } => Some(Self::Tombstone),
            IndexCommand::DeleteObject { .. }
            | IndexCommand::DeleteVersion {
                version: Some(_), ..
            } => Some(Self::AllVersionsAndTombstone),
            IndexCommand::DeleteVersion {
                conditions,
                marker_params,
                ..
            } => {
                let is_conditional = *conditions != DeleteConditions::default();
                match marker_params.versioning {
                    Versioning::Off if is_conditional => Some(Self::AllVersionsAndTombstone),
                    Versioning::Off => Some(Self::Tombstone),
                    _ => is_conditional.then_some(Self::ImportedVersion(None)),
                }
            }
            _ => None,
        }
    }

    /// Adds the tombstone that the command needs, if any.
    ///
    /// `authorizer` must check the client's permissions, because adding a tombstone amounts to
    /// deleting a key that has not been imported yet. If the gateway crashes between this call and
    /// the command's commit, the key is either deleted or keeps all its versions.
    pub async fn add_tombstone_if_needed(
        self,
        backend: &dyn Backend,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
    ) -> Result<(), OpError> {
        let is_deferred = match self {
            Self::AbsentAtSource | Self::ImportedVersion(_) => return Ok(()),
            Self::Tombstone => false,
            Self::VersionAndDeferredTombstone(_) | Self::AllVersionsAndTombstone => true,
        };
        let build_command = |bucket: &AuthorizedBucket, _| IndexCommand::AddImportTombstone {
            bucket: bucket.id,
            key: key.clone(),
            is_deferred,
        };
        backend
            .commit(authorizer, key, &build_command)
            .await
            .map(drop)
    }
}

impl Import {
    /// Checks or imports whatever a command needs from the source. The caller must then call
    /// [`ImportPrerequisite::add_tombstone_if_needed`] before it commits the command.
    pub async fn satisfy_prerequisite(
        &self,
        key: &ObjectKey,
        prerequisite: ImportPrerequisite,
    ) -> Result<(), OpError> {
        let result = match prerequisite {
            ImportPrerequisite::AbsentAtSource => match self.exists_only_at_source(key).await {
                Ok(true) => return Err(OpError::PreconditionFailed),
                result => result.map(drop),
            },
            ImportPrerequisite::ImportedVersion(version)
            | ImportPrerequisite::VersionAndDeferredTombstone(version) => {
                self.import_version(key, version).await
            }
            ImportPrerequisite::AllVersionsAndTombstone => self.import_all_versions(key).await,
            ImportPrerequisite::Tombstone => Ok(()),
        };
        result.map_err(|error| OpError::from(AccessError::from(error)))
    }

    async fn exists_only_at_source(&self, key: &ObjectKey) -> Result<bool, ImportError> {
        let key_state = self.query_key_import_state(key).await?;
        if key_state.has_tombstone || key_state.has_versions {
            return Ok(false);
        }
        Ok(self
            .fetch_source_history(key)
            .await?
            .versions
            .first()
            .is_some_and(|version| !version.is_delete_marker))
    }

    /// Imports a version and all newer versions of its key. `None` means the current version.
    pub async fn import_version(
        &self,
        key: &ObjectKey,
        version: Option<VersionRef>,
    ) -> Result<(), ImportError> {
        let key_state = self.query_key_import_state(key).await?;
        let is_imported = match version {
            Some(version) if key_state.has_versions => {
                self.find_local_version(key, version).await?.is_some()
            }
            _ => key_state.has_versions,
        };
        if is_imported || key_state.has_tombstone {
            return Ok(());
        }
        let mut history = self.fetch_source_history(key).await?;
        let requested_version_index = history
            .versions
            .iter()
            .position(|candidate| version.is_none_or(|version| version.matches(candidate.id)));
        history
            .versions
            .truncate(requested_version_index.map_or(0, |position| position + 1));
        self.pull_on_demand(history, key_state, IMPORT_WAIT_TIMEOUT)
            .await
    }

    async fn import_all_versions(&self, key: &ObjectKey) -> Result<(), ImportError> {
        let key_state = self.query_key_import_state(key).await?;
        if key_state.has_tombstone {
            return Ok(());
        }
        self.pull_on_demand(
            self.fetch_source_history(key).await?,
            key_state,
            IMPORT_WAIT_TIMEOUT,
        )
        .await
    }
}
