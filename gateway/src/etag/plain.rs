//! Queues the plaintext of encrypted objects for MD5 hashing. Stripes contain only ciphertext, so
//! the plaintext is kept in separate buffers until it is hashed.
//!
//! A package is the unit of encryption, like a TLS record. A run is a list of packages that are
//! submitted to the MD5 threads together. A run is pending from its submission until it is known to
//! be hashed.
//!
//! Invariant: memory use is bounded, however slow the clients are. A request holds at most
//! [`PENDING_RUNS_PER_REQUEST`] pending runs plus the run being filled, which is 1.5 MiB in all. If
//! fewer than eight requests are active, the limit is higher. They then share
//! [`PENDING_RUNS_TOTAL`] runs (8 MiB) equally.

use super::{HashError, HashInputChunk, PendingHash, StripeSubmitter};
use crate::memory::buffer_pool::PooledBuffer;
use std::collections::VecDeque;

/// Packages per run: about 512 KiB.
const PACKAGES_PER_RUN: usize = 8;
/// Limit on a request's pending runs, unless its share of [`PENDING_RUNS_TOTAL`] is larger.
///
/// A request that exceeds its limit waits until the pending runs drop to half the limit. The
/// remaining runs keep the MD5 threads busy while more data is received. Waiting for several runs
/// at once is cheaper, because each wait costs two context switches and stalls the client.
const PENDING_RUNS_PER_REQUEST: usize = 2;
/// Budget of pending runs that is split equally among the active requests. A request's share
/// exceeds `PENDING_RUNS_PER_REQUEST` only while few requests are active.
const PENDING_RUNS_TOTAL: usize = 16;

/// One object's plaintext packages that await hashing.
#[derive(Default)]
pub(super) struct PlaintextQueue {
    current_run: Vec<HashInputChunk>,
    submitted_run_count: usize,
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
            .push(HashInputChunk::Plaintext(package.mark_for_other_thread()));
        if self.current_run.len() == PACKAGES_PER_RUN {
            self.submit_run(submitter);
            let max_pending_runs = (PENDING_RUNS_TOTAL / submitter.0.open_stream_count())
                .max(PENDING_RUNS_PER_REQUEST);
            if self.pending_runs.len() > max_pending_runs {
                self.wait_for_pending_runs(max_pending_runs / 2).await?;
            }
        }
        Ok(())
    }

    /// Submits the last run, and waits until all packages are hashed.
    pub(super) async fn finish(&mut self, submitter: &StripeSubmitter) -> Result<(), HashError> {
        if !self.current_run.is_empty() {
            self.submit_run(submitter);
        }
        self.wait_for_pending_runs(0).await
    }

    fn submit_run(&mut self, submitter: &StripeSubmitter) {
        self.pending_runs.push_back(
            submitter
                .0
                .submit(self.submitted_run_count, self.current_run.drain(..)),
        );
        self.submitted_run_count += 1;
    }

    /// Waits until at most `max_pending_runs` runs are pending. Runs are hashed in order, so it is
    /// enough to await the last of the excess runs.
    async fn wait_for_pending_runs(&mut self, max_pending_runs: usize) -> Result<(), HashError> {
        let Some(last_excess_run) = self
            .pending_runs
            .drain(..self.pending_runs.len().saturating_sub(max_pending_runs))
            .next_back()
        else {
            return Ok(());
        };
        last_excess_run.wait().await.then_some(()).ok_or(HashError)
    }

    /// Returns an upper bound on the number of packages not yet hashed.
    #[cfg(test)]
    pub(super) fn pending_package_count(&self) -> usize {
        self.pending_runs.len() * PACKAGES_PER_RUN + self.current_run.len()
    }
}
