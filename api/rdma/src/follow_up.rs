//! What a client says about a request that runs: which chunks it has written, further parts, room for further entries of a listing.

use tenfour_types::limits::PARTS_MAX;
use tenfour_types::native::{
    CHUNKS_OPEN_MAX, LIST_WINDOW_MAX, NamedPart, Operation, PARTS_PER_MESSAGE_MAX, TransferMode,
};
use tokio::sync::mpsc;

/// What follows a request.
pub(super) enum FollowUp {
    Written(u32),
    Parts(Vec<NamedPart>),
    Entries(u32),
}

/// Where what follows a request is queued.
pub(super) type FollowUpSender = (FollowUpKind, mpsc::Sender<FollowUp>);

/// What can follow a request, for as long as it runs.
#[derive(Clone, Copy)]
pub(super) enum FollowUpKind {
    Written,
    Parts,
    Entries,
}

impl FollowUpKind {
    pub(super) fn for_operation(operation: &Operation) -> Option<Self> {
        match operation {
            Operation::Put { content, .. } | Operation::UploadPart { content, .. } => {
                (content.mode == TransferMode::Push).then_some(Self::Written)
            }
            Operation::List { .. } => Some(Self::Entries),
            Operation::CompleteUpload { .. } => Some(Self::Parts),
            _ => None,
        }
    }

    pub(super) fn accepts(self, follow_up: &FollowUp) -> bool {
        match (self, follow_up) {
            (Self::Written, FollowUp::Written(_)) | (Self::Entries, FollowUp::Entries(_)) => true,
            (Self::Parts, FollowUp::Parts(parts)) => parts.len() <= PARTS_PER_MESSAGE_MAX,
            _ => false,
        }
    }

    /// How many an honest client has on their way at once.
    pub(super) fn queued_max(self) -> usize {
        match self {
            Self::Written => CHUNKS_OPEN_MAX,
            Self::Parts => (PARTS_MAX as usize).div_ceil(PARTS_PER_MESSAGE_MAX),
            Self::Entries => LIST_WINDOW_MAX as usize,
        }
    }
}
