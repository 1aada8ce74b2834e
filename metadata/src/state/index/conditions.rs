//! Evaluates the preconditions of conditional commands against the existing object.

use crate::state::rows::ManifestHead;
use tenfour_metadata_client::api::index::{IndexRejection, Precondition};

/// Checks a precondition against the existing object, if any.
pub(super) fn check_precondition(
    existing_object: Option<&ManifestHead>,
    precondition: &Precondition,
) -> Result<(), IndexRejection> {
    let is_satisfied = match (precondition, existing_object) {
        (Precondition::None, _)
        | (Precondition::Absent, None)
        | (Precondition::Present, Some(_)) => true,
        (Precondition::Match(_) | Precondition::Present, None) => {
            return Err(IndexRejection::NoSuchKey);
        }
        (Precondition::Absent, Some(_)) | (Precondition::Version(_), None) => false,
        (Precondition::Match(etags), Some(manifest_head)) => etags.contains(&manifest_head.etag),
        (Precondition::Version(expected_version), Some(manifest_head)) => {
            manifest_head.version == *expected_version
        }
    };
    if is_satisfied {
        Ok(())
    } else {
        Err(IndexRejection::PreconditionFailed)
    }
}
