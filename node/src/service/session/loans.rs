//! Lends staging slots to a busy peer, and takes them back.

use super::{PeerSession, SessionError};
use std::future::pending;
use std::time::Duration;
use tenfour_types::limits::{RECORD_ALIGN_BYTES, STAGING_SLOTS_MAX};
use tenfour_types::record::RECORD_BYTES_MAX;
use tenfour_types::shard_service::FromNode;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// A request that cannot be met at once is tried again, while other peers return their slots. The
/// delay also limits how often a peer without success asks.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const ATTEMPTS_MAX: u32 = 10;

#[derive(Clone, Copy)]
pub(super) struct PendingLoan {
    count: usize,
    slot_bytes: usize,
    attempt_count: u32,
    next_attempt_at: Instant,
}

impl PeerSession {
    pub(super) async fn on_borrow(
        &mut self,
        count: u16,
        slot_bytes: u32,
    ) -> Result<(), SessionError> {
        // A record is padded to whole blocks in its slot.
        let slot_bytes = (slot_bytes as usize).next_multiple_of(RECORD_ALIGN_BYTES);
        if self.is_background_peer
            || self.pending_loan.is_some()
            || !(1..=RECORD_BYTES_MAX).contains(&slot_bytes)
        {
            return Err(SessionError::Protocol("invalid request for staging slots"));
        }
        self.recalls
            .get_or_insert_with(|| self.slot_reservation.subscribe_to_recalls());
        if count == 0 {
            return self
                .send_message(&FromNode::SlotsLent { slots: Vec::new() })
                .await;
        }
        self.pending_loan = Some(PendingLoan {
            count: count.into(),
            slot_bytes,
            attempt_count: 0,
            next_attempt_at: Instant::now(),
        });
        self.try_to_lend().await
    }

    pub(super) async fn try_to_lend(&mut self) -> Result<(), SessionError> {
        let Some(mut loan) = self.pending_loan.take() else {
            return Ok(());
        };
        let held_count = self.staging_slot_grants.len() - self.unused_slot_indexes.len();
        let count = loan.count.min(STAGING_SLOTS_MAX.saturating_sub(held_count));
        let buffers = self
            .slot_reservation
            .borrow(&self.connection, count, loan.slot_bytes);
        loan.attempt_count += 1;
        if buffers.is_empty() && loan.attempt_count < ATTEMPTS_MAX {
            loan.next_attempt_at = Instant::now() + RETRY_INTERVAL;
            self.pending_loan = Some(loan);
            return Ok(());
        }
        let mut slots = Vec::new();
        for buffer in buffers {
            let grant = self.grant_slot(buffer)?;
            let slot_index = self.unused_slot_indexes.pop().unwrap_or_else(|| {
                self.staging_slot_grants.push(None);
                self.staging_slot_grants.len() as u16 - 1
            });
            slots.push((slot_index, grant.remote()));
            self.staging_slot_grants[usize::from(slot_index)] = Some(grant);
        }
        self.send_message(&FromNode::SlotsLent { slots }).await
    }

    pub(super) async fn on_return(&mut self, slot_indexes: Vec<u16>) -> Result<(), SessionError> {
        for slot_index in slot_indexes {
            let grant = self
                .staging_slot_grants
                .get_mut(usize::from(slot_index))
                .and_then(Option::take);
            let grant = grant.ok_or(SessionError::Protocol(
                "return of a staging slot that was not granted",
            ))?;
            let slot_bytes = grant.seal().await.into_buffer().len();
            self.slot_reservation.release(slot_bytes);
            self.unused_slot_indexes.push(slot_index);
        }
        Ok(())
    }
}

pub(super) async fn wait_for_next_attempt(loan: Option<PendingLoan>) {
    match loan {
        Some(loan) => sleep_until(loan.next_attempt_at).await,
        None => pending().await,
    }
}

/// Waits for a shortage, and returns a busy peer's share in bytes.
pub(super) async fn wait_for_recall(recalls: &mut Option<watch::Receiver<u64>>) -> u64 {
    if let Some(recalls) = recalls
        && recalls.changed().await.is_ok()
    {
        return *recalls.borrow_and_update();
    }
    pending().await
}
