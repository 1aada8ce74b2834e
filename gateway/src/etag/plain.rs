//! Queues the plaintext of encrypted objects for the MD5. Stripes contain only ciphertext, so the
//! plaintext is kept in separate buffers until it is hashed. A package is one unit of encryption,
//! and a run is a batch of packages.
//!
//! Invariant: however many clients are slow, a request holds at most [`PENDING_RUNS_PER_STREAM`]
//! runs plus the run being filled (1.5 MiB). If there are fewer than eight requests, they share a
//! budget of [`PENDING_RUNS_TOTAL`] runs (8 MiB) instead.

use super::{Chunk, HashError, PendingHash, StripeSubmitter};
use crate::memory::buffer_pool::PooledBuffer;
use std::collections::VecDeque;

/// Packages per run: about 512 KiB.
const RUN_PACKAGES: usize = 8;
/// Maximum number of pending runs per request. Beyond the limit, the request waits until only half
/// are left; those keep the MD5 threads busy while more data is received. Waiting for several runs
/// at once saves waits, each of which costs two context switches and stalls the client.
const PENDING_RUNS_PER_STREAM: usize = 2;
/// Pending runs shared by all requests, when only a few objects are being hashed.
const PENDING_RUNS_TOTAL: usize = 16;

/// One object's plaintext packages that await hashing.
#[derive(Default)]
pub(super) struct PlaintextQueue {
    current_run: Vec<Chunk>,
    /// Number of runs submitted so far.
    submitted_runs: usize,
    pending_runs: VecDeque<PendingHash>,
}

impl PlaintextQueue {
    /// Queues the next package, and waits if too many runs are pending.
    pub(super) async fn push(
        &mut self,
        package: PooledBuffer,
        submitter: &StripeSubmitter,
    ) -> Result<(), HashError> {
        self.current_run
            .push(Chunk::Plaintext(package.mark_cross_thread()));
        if self.current_run.len() == RUN_PACKAGES {
            self.submit_run(submitter);
            let limit =
                (PENDING_RUNS_TOTAL / submitter.0.stream_count()).max(PENDING_RUNS_PER_STREAM);
            if self.pending_runs.len() > limit {
                self.wait_for_pending(limit / 2).await?;
            }
        }
        Ok(())
    }

    /// Submits the last run, and waits until all packages are hashed.
    pub(super) async fn finish(&mut self, submitter: &StripeSubmitter) -> Result<(), HashError> {
        if !self.current_run.is_empty() {
            self.submit_run(submitter);
        }
        self.wait_for_pending(0).await
    }

    fn submit_run(&mut self, submitter: &StripeSubmitter) {
        self.pending_runs.push_back(
            submitter
                .0
                .submit(self.submitted_runs, self.current_run.drain(..)),
        );
        self.submitted_runs += 1;
    }

    /// Waits until at most `max_pending` runs are pending. Runs are hashed in order, so awaiting
    /// the last excess run is enough.
    async fn wait_for_pending(&mut self, max_pending: usize) -> Result<(), HashError> {
        let Some(last_excess_run) = self
            .pending_runs
            .drain(..self.pending_runs.len().saturating_sub(max_pending))
            .next_back()
        else {
            return Ok(());
        };
        last_excess_run.wait().await.then_some(()).ok_or(HashError)
    }

    /// Returns an upper bound on the number of packages not yet hashed.
    #[cfg(test)]
    pub(super) fn pending_packages(&self) -> usize {
        self.pending_runs.len() * RUN_PACKAGES + self.current_run.len()
    }
}
