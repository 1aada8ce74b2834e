//! The bytes of an object that is encrypted, on their way through the MD5: they lie in no stripe, so they are held in memory of their own until
//! they are hashed.
//!
//! Invariant: a request holds no more than [`PENDING_RUNS_PER_STREAM`] runs and the one that is being filled, however many clients are slow: 1.5 MiB. Only where there are
//! fewer than eight requests, they share [`PENDING_RUNS_TOTAL`] runs: 8 MiB.

use super::{Chunk, HashError, PendingHash, StripeSubmitter};
use crate::memory::buffer_pool::PooledBuffer;
use std::collections::VecDeque;

/// Packages that are handed over together: about 512 KiB.
const RUN_PACKAGES: usize = 8;
/// Whoever has more runs there waits until half of them are left, which keep the MD5 busy while the next are received: each wait costs both processors
/// a switch, and has the client begin anew.
const PENDING_RUNS_PER_STREAM: usize = 2;
/// So many may lie there where few objects are hashed, all requests together.
const PENDING_RUNS_TOTAL: usize = 16;

/// Packages of one object.
#[derive(Default)]
pub(super) struct PlaintextQueue {
    run: Vec<Chunk>,
    /// How many were handed over.
    runs: usize,
    pending: VecDeque<PendingHash>,
}

impl PlaintextQueue {
    /// The next package.
    pub(super) async fn hash(
        &mut self,
        package: PooledBuffer,
        submitter: &StripeSubmitter,
    ) -> Result<(), HashError> {
        self.run.push(Chunk::Plain(package.for_other_thread()));
        if self.run.len() == RUN_PACKAGES {
            self.submit_run(submitter);
            let limit = (PENDING_RUNS_TOTAL / submitter.0.streams()).max(PENDING_RUNS_PER_STREAM);
            if self.pending.len() > limit {
                self.wait(limit / 2).await?;
            }
        }
        Ok(())
    }

    /// Waits until all are hashed.
    pub(super) async fn finish(&mut self, submitter: &StripeSubmitter) -> Result<(), HashError> {
        if !self.run.is_empty() {
            self.submit_run(submitter);
        }
        self.wait(0).await
    }

    fn submit_run(&mut self, submitter: &StripeSubmitter) {
        self.pending.push_back(submitter.0.submit(self.runs, self.run.drain(..)));
        self.runs += 1;
    }

    /// Until no more than so many runs are left. They are hashed in their order, so the last of the others is the only one to wait for.
    async fn wait(&mut self, max_pending: usize) -> Result<(), HashError> {
        let Some(last) = self.pending.drain(..self.pending.len().saturating_sub(max_pending)).next_back()
        else {
            return Ok(());
        };
        last.done().await.then_some(()).ok_or(HashError)
    }

    /// Packages that may not be hashed yet.
    #[cfg(test)]
    pub(super) fn pending_packages(&self) -> usize {
        self.pending.len() * RUN_PACKAGES + self.run.len()
    }
}
