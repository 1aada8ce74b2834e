//! Changes what a version has beside its bytes.

use crate::requester::AccessRequest;
use crate::transfer::{OpenBucket, ReadError, ReadRange};
use crate::{Backend, OpError, now_ms, reading};
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_metadata_client::api::IndexCommand;
use tenfour_metadata_client::api::index::{AttributeChange, EventKind, IndexDone};
use tenfour_types::{CommandId, ObjectKey, VersionId, VersionRef};

/// So often is looked at the object anew: policies have begun to speak of its tags since the last time.
const ATTEMPTS_MAX: usize = 4;

/// Changes one of its attributes; without a version, those of the current object. Says which version it is, where versions have ids.
pub async fn version(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
    change: AttributeChange,
) -> Result<Option<VersionId>, OpError> {
    let mut attempts = 1;
    loop {
        let access = &*reading::with_object_state(backend, access, key, version).await?;
        let changed = if access.is_object_absent() {
            // What is there now is another object than the one that was decided about.
            Err(not_found_error(backend, access, key, version).await)
        } else {
            amend(backend, access, key, version, &change).await
        };
        if changed.is_ok() || attempts == ATTEMPTS_MAX || !access.depends_on_object(&backend.config()) {
            return changed;
        }
        attempts += 1;
    }
}

/// Why there is nothing to change.
async fn not_found_error(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
) -> OpError {
    let error = match backend.get(access, key, version, ReadRange::Head).await {
        Ok(_) | Err(ReadError::NoSuchKey | ReadError::Marker { has_version_id: false, .. }) => {
            OpError::NoSuchKey
        }
        Err(ReadError::Marker { has_version_id: true, .. }) => OpError::IsMarker,
        Err(error) => error.into(),
    };
    reading::hide_absence(backend, access, key, error)
}

async fn amend(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
    change: &AttributeChange,
) -> Result<Option<VersionId>, OpError> {
    // Of the bucket by which the command was authorised last.
    let has_versions = AtomicBool::new(false);
    let command = |bucket: &OpenBucket, _: CommandId| {
        has_versions.store(bucket.has_versions(), Ordering::Relaxed);
        let kind = match change {
            AttributeChange::Tags(tags) if tags.is_empty() => Some(EventKind::TagsDeleted),
            AttributeChange::Tags(_) => Some(EventKind::TagsPut),
            AttributeChange::Grants(_) => Some(EventKind::AclPut),
            _ => None,
        };
        let notice = kind.and_then(|kind| bucket.notification(kind, key, now_ms()));
        let (key, change) = (key.clone(), change.clone());
        IndexCommand::ChangeAttributes { bucket: bucket.id, key, version, change, notice }
    };
    let done = backend.commit(access, key, &command).await;
    match done.map_err(|error| reading::hide_absence(backend, access, key, error))? {
        IndexDone::Version(id) => Ok(Some(id).filter(|_| has_versions.into_inner())),
        _ => Err(OpError::unexpected("ChangeAttributes")),
    }
}
