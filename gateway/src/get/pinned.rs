//! The state behind an open object handle. It pins one object version against garbage collection,
//! and creates readers for any range of that version.

use super::ObjectReader;
use super::buffer::ReadBuffer;
use super::encrypted::KeyState;
use super::pin::{TicketRenewal, VersionPin};
use super::version::ObjectVersion;
use crate::gateway::Gateway;
use crate::memory::UserFlow;
use std::sync::Arc;
use tenfour_ops::counters::increment;
use tenfour_ops::transfer::{BodyStream, PinnedBody};
use tenfour_ops::transport::TransportSet;
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tokio::time::Instant;

pub(super) struct PinnedObject {
    gateway: Gateway,
    object_version: ObjectVersion,
    key_state: KeyState,
    user_flow: UserFlow,
    ticket_renewal: Arc<TicketRenewal>,
}

impl PinnedObject {
    /// Returns `None` if the reader has already delivered data.
    pub(super) fn new(mut reader: ObjectReader, keeps_data_key: bool) -> Option<Self> {
        let version_pin = &mut reader.version_pin;
        let ticket_renewal = version_pin.renew_for_handle(
            &reader.gateway,
            &reader.object_version,
            &reader.segments,
        )?;
        Some(Self {
            gateway: reader.gateway,
            object_version: reader.object_version,
            key_state: match reader.key_state {
                KeyState::Unlocked(_) if !keeps_data_key => KeyState::Locked,
                key_state => key_state,
            },
            user_flow: reader.user_flow,
            ticket_renewal,
        })
    }
}

impl PinnedBody for PinnedObject {
    fn read(&self, range @ (start, end_offset): (u64, u64)) -> (Box<dyn BodyStream>, TransportSet) {
        let version_pin = VersionPin::for_handle_read(&self.ticket_renewal);
        let mut reader = ObjectReader {
            gateway: self.gateway.clone(),
            object_version: self.object_version.clone(),
            segments: version_pin.cached_segments(range).unwrap_or_default(),
            are_segments_stale: false,
            delivered_offset: start,
            fetch_offset: start,
            end_offset,
            key_state: self.key_state.clone(),
            user_flow: self
                .gateway
                .state
                .shares
                .flow_for_account(self.user_flow.account),
            charged_offset: start,
            max_step_bytes: STRIPE_DATA_BYTES_MAX,
            copy_end_offset: start,
            buffer: ReadBuffer::default(),
            buffer_ready_at: Instant::now(),
            parked_buffer: None,
            version_pin,
            direct_read: None,
        };
        increment(&self.gateway.counters().gets);
        let transports = reader.prepare_first_stripe();
        (Box::new(reader), transports)
    }
}
