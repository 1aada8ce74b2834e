//! The bytes of an object that is encrypted, on their way through the MD5: they lie in no stripe, so they are held in memory of their own until
//! they are hashed.
//!
//! Invariant: a request holds no more than [`LYING_MAX`] runs and the one that is being filled, however many clients are slow: 1.5 MiB. Only where there are
//! fewer than eight requests, they share [`LYING_ALL`] runs: 8 MiB.

use super::{Hashing, Piece, Taker, Unhashed};
use crate::memory::buffer_pool::PooledBuffer;
use std::collections::VecDeque;

/// Packages that are handed over together: about 512 KiB.
const RUN_PACKAGES: usize = 8;
/// Whoever has more runs there waits until half of them are left, which keep the MD5 busy while the next are received: each wait costs both processors
/// a switch, and has the client begin anew.
const LYING_MAX: usize = 2;
/// So many may lie there where few objects are hashed, all requests together.
const LYING_ALL: usize = 16;

/// Packages of one object.
#[derive(Default)]
pub(super) struct PlainText {
    run: Vec<Piece>,
    /// How many were handed over.
    runs: usize,
    lying: VecDeque<Hashing>,
}

impl PlainText {
    /// The next package.
    pub(super) async fn hash(&mut self, package: PooledBuffer, taker: &Taker) -> Result<(), Unhashed> {
        self.run.push(Piece::Plain(package.passed_on()));
        if self.run.len() == RUN_PACKAGES {
            self.hand_over(taker);
            let most = (LYING_ALL / taker.0.streams()).max(LYING_MAX);
            if self.lying.len() > most {
                self.wait(most / 2).await?;
            }
        }
        Ok(())
    }

    /// Waits until all are hashed.
    pub(super) async fn end(&mut self, taker: &Taker) -> Result<(), Unhashed> {
        if !self.run.is_empty() {
            self.hand_over(taker);
        }
        self.wait(0).await
    }

    fn hand_over(&mut self, taker: &Taker) {
        self.lying.push_back(taker.0.take(self.runs, self.run.drain(..)));
        self.runs += 1;
    }

    /// Until no more than so many runs are left. They are hashed in their order, so the last of the others is the only one to wait for.
    async fn wait(&mut self, left: usize) -> Result<(), Unhashed> {
        let Some(last) = self.lying.drain(..self.lying.len().saturating_sub(left)).next_back() else {
            return Ok(());
        };
        last.done().await.then_some(()).ok_or(Unhashed)
    }

    /// Packages that may not be hashed yet.
    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        self.lying.len() * RUN_PACKAGES + self.run.len()
    }
}
