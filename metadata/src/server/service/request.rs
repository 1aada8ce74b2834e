//! A request that is served by a task of its own, and its answer.

use crate::raft::{Failure, put_done};
use crate::server::Core;
use serde::Serialize;
use std::sync::Arc;
use tenfour_metadata_client::net::{Frame, Outbox};

/// A request that is served by a task.
pub(in crate::server) struct Request {
    pub(super) core: Arc<Core>,
    outbox: Arc<Outbox>,
    pub(super) frame: Frame,
}

impl Request {
    pub(super) fn new(core: &Arc<Core>, outbox: &Arc<Outbox>, frame: Frame) -> Self {
        Self { core: Arc::clone(core), outbox: Arc::clone(outbox), frame }
    }

    pub(super) fn done<T: Serialize>(&self, value: &T) {
        put_done(&self.outbox, self.frame.id, self.frame.group, value, &Failure::too_large());
        self.outbox.send_soon();
    }

    pub(super) fn fail(&self, failure: &Failure) {
        self.outbox.put(|out| failure.write(out, self.frame.id, self.frame.group));
        self.outbox.send_soon();
    }

    pub(super) fn refuse(&self, why: impl Into<String>) {
        self.fail(&Failure::Refused(why.into()));
    }
}
