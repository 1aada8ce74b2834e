//! Tickets are guards for the commands, stripes and reads that are in progress under a lease. A
//! lease is a gateway's session with the metadata service.
//!
//! An operation is *decided* once its outcome is known. The lease reports a *watermark* to the
//! metadata Raft groups. All of the lease's operations below the watermark are decided, so the
//! groups can free the data that those operations needed. A ticket keeps the watermark from passing
//! its operation.

use super::Lease;
use tenfour_types::{CommandId, MetaGroupId, StripeId};

/// An allocated command id. The lease's watermark cannot pass this id until the command is decided,
/// or is abandoned without having been sent.
#[must_use]
pub struct CommandTicket {
    pub(super) id: CommandId,
    pub(super) lease: Lease,
}

impl CommandTicket {
    pub fn id(&self) -> CommandId {
        self.id
    }
    /// Marks the command as decided. Call this after receiving its reply.
    pub fn mark_decided(self) {
        self.release_id();
    }
    /// Releases the id of a command that was never sent, and never will be.
    pub fn abandon(self) {
        self.release_id();
    }
    fn release_id(&self) {
        let mut state = self.lease.inner.state.lock();
        state.command_numbers.release(self.id.sequence);
        state.has_newly_finished_operations = true;
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StripeTicketState {
    /// No commit that references the stripe has been sent.
    CommitNotSent,
    /// A commit was sent, and its outcome is not known yet.
    CommitSent,
    Released,
}

/// An allocated stripe id. Dropping the ticket abandons the stripe, unless a commit has been sent.
/// Once a commit has been sent, the caller must record its outcome explicitly.
#[must_use]
pub struct StripeTicket {
    pub(super) id: StripeId,
    pub(super) lease: Lease,
    pub(super) state: StripeTicketState,
}

impl StripeTicket {
    pub fn id(&self) -> StripeId {
        self.id
    }
    /// Returns another ticket for the same stripe, so that another command can reference the
    /// stripe. The stripe is decided once all its tickets are released. Must be called before this
    /// ticket is released.
    pub fn clone_for_another_command(&self) -> Self {
        let mut state = self.lease.inner.state.lock();
        state.stripe_numbers.add_ref(self.id.counter);
        drop(state);
        Self {
            id: self.id,
            lease: self.lease.clone(),
            state: StripeTicketState::CommitNotSent,
        }
    }
    /// Call this before sending a commit that references the stripe. From then on, dropping the
    /// ticket leaves the stripe undecided instead of abandoning it.
    pub fn mark_commit_sent(&mut self) {
        self.state = StripeTicketState::CommitSent;
    }
    /// Reverses [`StripeTicket::mark_commit_sent`] after the commit was rejected and will not be
    /// resent. The stripe may then be used in another commit, or abandoned by dropping the ticket.
    /// Call this only after a reply, never after [`crate::client::MetadataError::OutcomeUnknown`].
    pub fn mark_commit_rejected(&mut self) {
        self.state = StripeTicketState::CommitNotSent;
    }
    pub fn mark_committed(mut self) {
        self.release_id();
    }
    /// Abandons a stripe that was not and will never be committed, which makes its shards garbage.
    pub fn abandon(mut self) {
        self.release_id();
    }
    fn release_id(&mut self) {
        self.state = StripeTicketState::Released;
        let mut state = self.lease.inner.state.lock();
        state.stripe_numbers.release(self.id.counter);
        state.has_newly_finished_operations = true;
    }
}

impl Drop for StripeTicket {
    fn drop(&mut self) {
        if self.state == StripeTicketState::CommitNotSent {
            self.release_id();
        }
    }
}

/// Until this ticket is dropped, the object data found by a metadata lookup is not freed.
#[must_use]
pub struct ReadTicket {
    pub(super) read_number: u64,
    pub(super) group: MetaGroupId,
    pub(super) pinned_log_index: u64,
    pub(super) lease: Lease,
}

impl ReadTicket {
    /// Returns the metadata group that served the read.
    pub fn group(&self) -> MetaGroupId {
        self.group
    }

    /// Moves the ticket to the group and Raft log index of the query's response. From now on, the
    /// ticket protects the data that is visible at that index.
    pub(super) fn repin(&mut self, group: MetaGroupId, log_index: u64) {
        let mut state = self.lease.inner.state.lock();
        state.group_state_mut(group).pin_log_index(log_index);
        state
            .group_state_mut(self.group)
            .unpin_log_index(self.pinned_log_index);
        (self.group, self.pinned_log_index) = (group, log_index);
    }
}

impl Clone for ReadTicket {
    /// The clone keeps the original's read number, so it counts as having started at the same time.
    /// This matters if a group split has since moved the data to a new group. The new group retains
    /// deleted data only for reads that started before the split.
    fn clone(&self) -> Self {
        let Self {
            read_number,
            group,
            pinned_log_index: log_index,
            lease,
        } = self;
        let mut state = lease.inner.state.lock();
        state.read_numbers.add_ref(*read_number);
        state.group_state_mut(*group).pin_log_index(*log_index);
        drop(state);
        Self {
            read_number: *read_number,
            group: *group,
            pinned_log_index: *log_index,
            lease: lease.clone(),
        }
    }
}

impl Drop for ReadTicket {
    fn drop(&mut self) {
        let mut state = self.lease.inner.state.lock();
        state.read_numbers.release(self.read_number);
        state
            .group_state_mut(self.group)
            .unpin_log_index(self.pinned_log_index);
        state.has_newly_finished_operations = true;
    }
}
