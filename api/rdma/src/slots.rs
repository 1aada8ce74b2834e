//! A session's request slots. A slot is a gateway buffer into which the client may write a small
//! request and its body, using RDMA WRITE. A *grant* gives the client write access to one slot for
//! one request. *Sealing* the slot revokes that access.
//!
//! A slot is granted, written by the client, sealed, and then read by the request handler. It is
//! then granted again under a new remote key, which is sent with the response.

use crate::memory::ClientAllocator;
use parking_lot::Mutex;
use std::time::Duration;
use tenfour_rdma::{Buffer, Connection, Grant, SealedBuffer, Unsealed};
use tenfour_types::native::{
    REQUEST_SLOT_BYTES, REQUEST_SLOTS_MAX, RequestSlot, SESSION_LIFETIME_MS_MAX,
};

/// Lifetime of a slot's grant, chosen to outlast any session.
const GRANT_TTL: Duration = Duration::from_millis(SESSION_LIFETIME_MS_MAX + 3_600_000);

pub(super) struct RequestSlots {
    connection: Connection,
    grants: Mutex<Vec<Option<Grant<Unsealed>>>>,
}

impl RequestSlots {
    /// Creates a session's slots and grants them to the client. The number of slots depends on the
    /// spare memory, and may be zero.
    pub(super) fn create_and_grant(
        connection: Connection,
        allocator: &ClientAllocator,
    ) -> (Self, Vec<RequestSlot>) {
        let slots = Self {
            connection,
            grants: Mutex::default(),
        };
        let mut granted_slots = Vec::new();
        for slot_index in 0..REQUEST_SLOTS_MAX {
            let Some(buffer) = allocator.try_lease_request_slot(REQUEST_SLOT_BYTES) else {
                break;
            };

            slots.grants.lock().push(None);
            granted_slots.extend(slots.grant_slot(slot_index as u16, buffer));
        }
        (slots, granted_slots)
    }

    /// Revokes the client's access to a slot, and returns the slot's buffer. Returns `None` if the
    /// slot is not currently granted.
    pub(super) async fn seal(&self, slot_index: u32) -> Option<SealedBuffer> {
        let grant = self
            .grants
            .lock()
            .get_mut(usize::try_from(slot_index).ok()?)?
            .take()?;
        Some(grant.seal().await)
    }

    /// Grants the client write access to a slot. Returns `None` if the connection is broken.
    pub(super) fn grant_slot(&self, slot_index: u16, buffer: Buffer) -> Option<RequestSlot> {
        let grant = self
            .connection
            .grant_write(buffer, 0..REQUEST_SLOT_BYTES, GRANT_TTL)
            .ok()?;
        let slot = RequestSlot {
            index: slot_index,
            remote: grant.remote(),
        };
        *self.grants.lock().get_mut(usize::from(slot_index))? = Some(grant);
        Some(slot)
    }
}
