//! Follow-up messages, which a client sends for a request that is already in flight:
//!
//! - a notice that it has written a chunk of a PUT's body, or the body's digest;
//! - more of a CompleteUpload's part list;
//! - the items (objects) of a `GetMany` or `PutMany` batch;
//! - flow-control credit for more listing entries;
//! - RDMA access grants, with which storage nodes write object data straight into the client's
//!   memory.

use tenfour_types::direct::ChunkGrant;
use tenfour_types::limits::PARTS_MAX;
use tenfour_types::native::batch::{BATCH_ITEMS_MAX, ITEM_MESSAGES_MAX, ReadItem, WriteItem};
use tenfour_types::native::{
    GRANTED_CHUNKS_MAX, LIST_WINDOW_MAX, NamedPart, Operation, PARTS_PER_MESSAGE_MAX, TransferMode,
};
use tokio::sync::mpsc;

pub(super) enum FollowUp {
    ChunkWritten(u32),
    Digest([u8; 32]),
    Parts(Vec<NamedPart>),
    ListingCredit(u32),
    ReadItems(Vec<ReadItem>),
    WriteItems(Vec<WriteItem>),
    DirectReadGrants(Vec<ChunkGrant>),
}

/// The kind of follow-up message that a request accepts, and the queue for those messages.
pub(super) type FollowUpSender = (FollowUpKind, mpsc::Sender<FollowUp>);

/// The kind of follow-up message that a request accepts.
#[derive(Clone, Copy)]
pub(super) enum FollowUpKind {
    ChunkWritten,
    /// Accepts the notices of any pushed chunks, and then the digest.
    Digest,
    Parts,
    ListingCredit,
    ReadItems,
    /// Accepts the items of a `PutMany`, and then the notice that their bodies were written.
    WriteItems,
    DirectReadGrants,
}

impl FollowUpKind {
    pub(super) fn for_operation(operation: &Operation) -> Option<Self> {
        match operation {
            Operation::Put { content, .. } | Operation::UploadPart { content, .. } => {
                (content.mode == TransferMode::Push).then_some(Self::ChunkWritten)
            }
            Operation::List { .. } => Some(Self::ListingCredit),
            Operation::CompleteUpload { .. } => Some(Self::Parts),
            Operation::GetMany { .. } | Operation::HeadMany { .. } => Some(Self::ReadItems),
            Operation::PutMany { .. } => Some(Self::WriteItems),
            _ => None,
        }
    }

    pub(super) fn accepts(self, follow_up: &FollowUp) -> bool {
        match (self, follow_up) {
            (Self::ChunkWritten | Self::Digest | Self::WriteItems, FollowUp::ChunkWritten(_))
            | (Self::Digest, FollowUp::Digest(_))
            | (Self::DirectReadGrants, FollowUp::DirectReadGrants(_))
            | (Self::ListingCredit, FollowUp::ListingCredit(_)) => true,
            (Self::Parts, FollowUp::Parts(parts)) => parts.len() <= PARTS_PER_MESSAGE_MAX,
            (Self::ReadItems, FollowUp::ReadItems(items)) => {
                (1..=BATCH_ITEMS_MAX).contains(&items.len())
            }
            (Self::WriteItems, FollowUp::WriteItems(items)) => {
                (1..=BATCH_ITEMS_MAX).contains(&items.len())
            }
            _ => false,
        }
    }

    /// Maximum number of follow-up messages of this kind that a conforming client has outstanding.
    pub(super) fn queue_capacity(self) -> usize {
        match self {
            Self::ChunkWritten => GRANTED_CHUNKS_MAX,
            Self::Digest => GRANTED_CHUNKS_MAX + 1,
            Self::Parts => (PARTS_MAX as usize).div_ceil(PARTS_PER_MESSAGE_MAX),
            Self::ReadItems | Self::WriteItems => ITEM_MESSAGES_MAX,
            Self::ListingCredit => LIST_WINDOW_MAX as usize,
            Self::DirectReadGrants => 1,
        }
    }
}
