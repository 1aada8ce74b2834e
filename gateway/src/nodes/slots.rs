//! The staging slots that one connection holds on a node.
//!
//! The first few slots are *kept*: they hold any record and are never returned, so a stripe can
//! always be written. Further slots are borrowed while writes wait, in the size that those need, and
//! are returned when the node recalls them.

use std::collections::VecDeque;
use std::time::Duration;
use tenfour_rdma::Remote;
use tenfour_types::limits::STAGING_SLOTS_MAX;
use tenfour_types::record::RECORD_BYTES_MAX;
use tenfour_types::shard_service::ToNode;
use tokio::time::Instant;

const LOAN_SLOT_BYTES_MIN: usize = 16 << 10;
const LOAN_COUNT_MIN: usize = 4;
/// How long a recall limits the bytes that the connection holds.
const RECALL_TTL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct NodeSlots {
    /// Slots of one size are used in FIFO order, because a node of an older release revokes access
    /// to a slot that has been unused for 7 days, and closes the connection if it is then written.
    free: VecDeque<(u16, Remote)>,
    held_count: usize,
    held_bytes: u64,
    /// The slots with lower numbers are never returned.
    kept_count: usize,
    loan: LoanState,
    /// The share that the last recall named, and when it came.
    recall: Option<(u64, Instant)>,
    /// Messages that must be sent to the node.
    pub(super) outbox: Vec<ToNode>,
}

#[derive(Default, PartialEq, Eq)]
enum LoanState {
    /// The cluster's feature level does not allow loans.
    #[default]
    Disabled,
    Idle,
    Requested,
}

impl NodeSlots {
    pub(super) fn new(addresses: &[Remote]) -> Self {
        let mut slots = Self {
            kept_count: addresses.len(),
            ..Self::default()
        };
        slots.add((0..).zip(addresses.iter().copied()));
        slots
    }

    /// Returns how many slots one request can count on.
    pub(super) fn kept_count(&self) -> usize {
        self.kept_count
    }

    /// Forgets the slots of a connection that is being closed.
    pub(super) fn disconnected(&self) -> Self {
        Self {
            kept_count: self.kept_count,
            ..Self::default()
        }
    }

    pub(super) fn free_count(&self, record_bytes: usize) -> usize {
        self.free
            .iter()
            .filter(|(_, slot)| slot.bytes as usize >= record_bytes)
            .count()
    }

    /// Takes the smallest free slot that holds the record.
    pub(super) fn take(&mut self, record_bytes: usize) -> Option<(u16, Remote)> {
        let fitting = self
            .free
            .iter()
            .enumerate()
            .filter(|(_, (_, slot))| slot.bytes as usize >= record_bytes);
        let (position, _) = fitting.min_by_key(|(_, (_, slot))| slot.bytes)?;
        self.free.remove(position)
    }

    pub(super) fn release(&mut self, number: u16, address: Remote) {
        self.free.push_back((number, address));
        let is_over_share = self.recall.is_some_and(|(share_bytes, at)| {
            self.held_bytes > share_bytes && at.elapsed() < RECALL_TTL
        });
        if is_over_share {
            self.return_free_slots(|(free_number, _)| *free_number == number);
        }
    }

    /// Tells the node that this connection takes part in loans.
    pub(super) fn enable_loans(&mut self, kept_count: usize) {
        if self.loan == LoanState::Disabled {
            self.kept_count = self.kept_count.min(kept_count);
            self.request(0, RECORD_BYTES_MAX);
        }
    }

    /// Asks for more slots of this size, unless a request is outstanding. Each loan doubles the slots.
    pub(super) fn borrow(&mut self, record_bytes: usize) {
        if self.loan != LoanState::Idle {
            return;
        }
        if self.held_count >= STAGING_SLOTS_MAX {
            self.return_free_slots(|(_, slot)| (slot.bytes as usize) < record_bytes);
        }
        let count = self
            .held_count
            .max(LOAN_COUNT_MIN)
            .min(STAGING_SLOTS_MAX.saturating_sub(self.held_count));
        if count > 0 {
            self.request(
                count,
                record_bytes
                    .next_power_of_two()
                    .clamp(LOAN_SLOT_BYTES_MIN, RECORD_BYTES_MAX),
            );
        }
    }

    fn request(&mut self, count: usize, slot_bytes: usize) {
        self.loan = LoanState::Requested;
        self.outbox.push(ToNode::BorrowSlots {
            count: count as u16,
            slot_bytes: slot_bytes as u32,
        });
    }

    pub(super) fn on_lent(&mut self, slots: Vec<(u16, Remote)>) {
        self.loan = LoanState::Idle;
        self.add(slots);
    }

    pub(super) fn on_recall(&mut self, share_bytes: u64, has_waiters: bool) {
        self.recall = Some((share_bytes, Instant::now()));
        if !has_waiters || self.held_bytes > share_bytes {
            self.return_free_slots(|_| true);
        }
    }

    fn add(&mut self, slots: impl IntoIterator<Item = (u16, Remote)>) {
        for (number, address) in slots {
            self.held_count += 1;
            self.held_bytes += u64::from(address.bytes);
            self.free.push_back((number, address));
        }
    }

    fn return_free_slots(&mut self, should_return: impl Fn(&(u16, Remote)) -> bool) {
        let mut slot_indexes = Vec::new();
        self.free.retain(|slot @ (number, address)| {
            let is_returned = usize::from(*number) >= self.kept_count && should_return(slot);
            if is_returned {
                slot_indexes.push(*number);
                self.held_count -= 1;
                self.held_bytes -= u64::from(address.bytes);
            }
            !is_returned
        });
        if !slot_indexes.is_empty() {
            self.outbox.push(ToNode::ReturnSlots { slot_indexes });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(bytes: usize) -> Remote {
        Remote {
            address: 0,
            bytes: bytes as u32,
            key: 0,
        }
    }

    #[test]
    fn slots_are_borrowed_in_the_needed_size_and_recalled_down_to_the_kept_ones() {
        let mut slots = NodeSlots::new(&[slot(RECORD_BYTES_MAX); 3]);
        slots.borrow(40_000);
        assert_eq!(slots.outbox, []);
        slots.enable_loans(2);
        slots.on_lent(Vec::new());
        slots.outbox.clear();

        slots.borrow(40_000);
        slots.borrow(40_000);
        assert_eq!(
            std::mem::take(&mut slots.outbox),
            [ToNode::BorrowSlots {
                count: 4,
                slot_bytes: 64 << 10
            }]
        );
        slots.on_lent(vec![(3, slot(64 << 10)), (4, slot(64 << 10))]);
        assert_eq!(slots.free_count(100_000), 3);
        let (number, address) = slots.take(40_000).unwrap();
        assert_eq!(number, 3);

        slots.on_recall(0, false);
        slots.release(number, address);
        let returned =
            [vec![2, 4], vec![3]].map(|slot_indexes| ToNode::ReturnSlots { slot_indexes });
        assert_eq!(slots.outbox, returned);
        assert_eq!(slots.free_count(RECORD_BYTES_MAX), 2);
    }
}
