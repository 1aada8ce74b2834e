//! What a lease has given out and not got back: names of commands and stripes, and reads that run.

use super::Lease;
use tenfour_types::{CommandId, MetaGroupId, StripeId};

/// The name of one command. Until it is decided, or abandoned before it was sent, it holds the watermark back.
#[must_use]
pub struct CommandTicket {
    pub(super) id: CommandId,
    pub(super) lease: Lease,
}

impl CommandTicket {
    /// The command's name.
    pub fn id(&self) -> CommandId {
        self.id
    }
    /// Its reply was seen.
    pub fn decided(self) {
        self.close();
    }
    /// It was never sent, and never will be.
    pub fn abandon(self) {
        self.close();
    }
    fn close(&self) {
        let mut state = self.lease.shared.state.lock();
        state.commands.close(self.id.sequence);
        state.has_new_decisions = true;
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TicketState {
    /// No commit that names it was sent.
    Open,
    /// A commit was sent, and its outcome is not known yet.
    CommitSent,
    Closed,
}

/// The name of one stripe. Dropped before a commit that names it was sent, it is given up; after that, only a word decides.
#[must_use]
pub struct StripeTicket {
    pub(super) id: StripeId,
    pub(super) lease: Lease,
    pub(super) state: TicketState,
}

impl StripeTicket {
    /// The stripe's name.
    pub fn id(&self) -> StripeId {
        self.id
    }
    /// A share in it, for another command that names it: the stripe is decided when all shares are. To be called before this one is.
    pub fn share(&self) -> Self {
        let mut state = self.lease.shared.state.lock();
        state.stripes.share(self.id.counter);
        drop(state);
        Self { id: self.id, lease: self.lease.clone(), state: TicketState::Open }
    }
    /// A commit that names it is about to be sent: from here on dropping the ticket decides nothing.
    pub fn mark_commit_sent(&mut self) {
        self.state = TicketState::CommitSent;
    }
    /// The commit that names it was refused, and will not be sent again: it is as before [`StripeTicket::mark_commit_sent`], may be named
    /// by another commit, and is given up when it is dropped. Only after an answer, never after
    /// [`crate::client::MetadataError::OutcomeUnknown`].
    pub fn mark_commit_rejected(&mut self) {
        self.state = TicketState::Open;
    }
    /// The commit that names it succeeded.
    pub fn committed(mut self) {
        self.close();
    }
    /// No commit that names it happened, nor ever will: its shards are garbage.
    pub fn abandon(mut self) {
        self.close();
    }
    fn close(&mut self) {
        self.state = TicketState::Closed;
        let mut state = self.lease.shared.state.lock();
        state.stripes.close(self.id.counter);
        state.has_new_decisions = true;
    }
}

impl Drop for StripeTicket {
    fn drop(&mut self) {
        if self.state == TicketState::Open {
            self.close();
        }
    }
}

/// Holds what a read saw. Ends when it is dropped.
#[must_use]
pub struct ReadTicket {
    pub(super) number: u64,
    pub(super) group: MetaGroupId,
    pub(super) applied: u64,
    pub(super) lease: Lease,
}

impl ReadTicket {
    /// The answer has come: from this group, of this log index.
    pub(super) fn move_to(&mut self, group: MetaGroupId, applied: u64) {
        let mut state = self.lease.shared.state.lock();
        state.group(group).hold(applied);
        state.group(self.group).release(self.applied);
        (self.group, self.applied) = (group, applied);
    }
}

impl Clone for ReadTicket {
    /// Holds the same for somebody else, who has got the same answer. It counts as begun when this one was: a group that came by a split since then may have
    /// what was read, and keeps it for reads from before.
    fn clone(&self) -> Self {
        let Self { number, group, applied, lease } = self;
        let mut state = lease.shared.state.lock();
        state.reads.share(*number);
        state.group(*group).hold(*applied);
        drop(state);
        Self { number: *number, group: *group, applied: *applied, lease: lease.clone() }
    }
}

impl Drop for ReadTicket {
    fn drop(&mut self) {
        let mut state = self.lease.shared.state.lock();
        state.reads.close(self.number);
        state.group(self.group).release(self.applied);
        state.has_new_decisions = true;
    }
}
