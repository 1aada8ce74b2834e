//! Why a configured disk is not in service. `DiskOpener` records the reason, and the shard service
//! uses it to choose the error for requests to that disk.

use crate::store::ScanProgress;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_types::DiskId;

/// The state of a configured disk that is not open. The error messages stored in the variants do
/// not include the disk's id.
#[derive(Clone, Debug)]
pub(crate) enum DiskOpenState {
    /// Opening is in progress.
    Opening(Arc<ScanProgress>),
    /// Still opening, but unresponsive for so long that the disk counts as lost.
    Hung,
    /// Opening failed. The disk may not be mounted yet, or may need an operator's attention.
    OpenFailed(String),
    /// The directory holds a different disk than the configured one. That disk may belong to this
    /// node or to another. The fields are the id of the disk that was found, and the error message.
    Misplaced(DiskId, String),
}

impl DiskOpenState {
    /// Returns whether the disk may still open without intervention.
    pub(crate) fn is_opening(&self) -> bool {
        matches!(self, Self::Opening(_) | Self::Hung)
    }
}

/// The disks that are not open.
pub(crate) type DiskOpenStates = BTreeMap<DiskId, DiskOpenState>;
