//! A request that is served in its own task, with helpers to respond to it.

use crate::raft::{RequestError, enqueue_response};
use crate::server::ReplicaCore;
use serde::Serialize;
use std::sync::Arc;
use tenfour_metadata_client::net::{Frame, Outbox};

pub(in crate::server) struct InboundRequest {
    pub(super) core: Arc<ReplicaCore>,
    outbox: Arc<Outbox>,
    pub(super) frame: Frame,
}

impl InboundRequest {
    pub(super) fn new(core: &Arc<ReplicaCore>, outbox: &Arc<Outbox>, frame: Frame) -> Self {
        Self {
            core: Arc::clone(core),
            outbox: Arc::clone(outbox),
            frame,
        }
    }

    pub(super) fn respond<T: Serialize>(&self, value: &T) {
        enqueue_response(
            &self.outbox,
            self.frame.request_id,
            self.frame.group_id,
            value,
            &RequestError::response_too_large(),
        );
        self.outbox.schedule_flush();
    }

    /// Responds with another replica's response.
    pub(super) fn respond_with_frame(&self, response: &Frame) {
        self.outbox
            .enqueue(|out| response.write_relayed(out, self.frame.request_id));
        self.outbox.schedule_flush();
    }

    pub(super) fn respond_with_error(&self, error: &RequestError) {
        self.outbox
            .enqueue(|out| error.write_frame(out, self.frame.request_id, self.frame.group_id));
        self.outbox.schedule_flush();
    }

    pub(super) fn reject(&self, reason: impl Into<String>) {
        self.respond_with_error(&RequestError::Rejected(reason.into()));
    }
}
