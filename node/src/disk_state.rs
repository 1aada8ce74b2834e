//! Why a configured disk is not served: who opens the disks notes it, and the service answers by it.

use crate::store::Progress;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_types::TargetId;

/// How a configured disk that is not open stands; in words why, without its name.
#[derive(Clone, Debug)]
pub(crate) enum DiskState {
    /// It is being read.
    Opening(Arc<Progress>),
    /// As `Opening`, and it has not answered for so long that the target counts as lost.
    Hung,
    /// It may not be mounted yet, or somebody has to mend something.
    OpenFailed(String),
    /// Its folder holds another target of this node, or of another.
    Misplaced(TargetId, String),
}

impl DiskState {
    /// Whether it may be open one day without anybody's doing.
    pub(crate) fn is_opening(&self) -> bool {
        matches!(self, Self::Opening(_) | Self::Hung)
    }
}

/// The disks that are not open.
pub(crate) type DiskStates = BTreeMap<TargetId, DiskState>;
