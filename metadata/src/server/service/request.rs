//! A request that is served in its own task, with helpers to respond to it.

use crate::raft::{RequestError, enqueue_response};
use crate::server::ReplicaCore;
use serde::Serialize;
use std::sync::Arc;
use tenfour_metadata_client::net::{Frame, Outbox};

pub(in crate::server) struct Request {
    pub(super) core: Arc<ReplicaCore>,
    outbox: Arc<Outbox>,
    pub(super) frame: Frame,
}

impl Request {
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
            self.frame.id,
            self.frame.group,
            value,
            &RequestError::response_too_large(),
        );
        self.outbox.schedule_flush();
    }

    pub(super) fn fail(&self, error: &RequestError) {
        self.outbox
            .enqueue(|out| error.write(out, self.frame.id, self.frame.group));
        self.outbox.schedule_flush();
    }

    pub(super) fn reject(&self, reason: impl Into<String>) {
        self.fail(&RequestError::Rejected(reason.into()));
    }
}
