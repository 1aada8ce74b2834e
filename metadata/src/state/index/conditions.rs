//! Preconditions on the existing object for conditional commands.

use crate::state::rows::ManifestHead;
use tenfour_metadata_client::api::index::{IndexRejection, Precondition};

/// Checks a precondition against the existing object, if any.
pub(super) fn check_precondition(
    existing: Option<&ManifestHead>,
    precondition: &Precondition,
) -> Result<(), IndexRejection> {
    let is_satisfied = match (precondition, existing) {
        (Precondition::None, _)
        | (Precondition::Absent, None)
        | (Precondition::Present, Some(_)) => true,
        (Precondition::Match(_) | Precondition::Present, None) => {
            return Err(IndexRejection::NoSuchKey);
        }
        (Precondition::Absent, Some(_)) | (Precondition::Version(_), None) => false,
        (Precondition::Match(etags), Some(head)) => etags.contains(&head.etag),
        (Precondition::Version(version), Some(head)) => head.version == *version,
    };
    if is_satisfied {
        Ok(())
    } else {
        Err(IndexRejection::PreconditionFailed)
    }
}
