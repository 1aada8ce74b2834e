//! What is still to come of a PUT's bytes, and how it is cut into stripes.
//!
//! A stripe is as long as it can be, and waits for its client in registered memory. When that is not plenty, a stripe ends after a while
//! with what has come, and the next one is as long as its client fills in the same while. So slow clients hold little, however many
//! they are, and nobody has to be sent away for being slow.

use super::bug;
use crate::memory::Memory;
use crate::stripe::{Filling, StripeError};
use std::pin::pin;
use std::time::Duration;
use tenfour_encryption::{plain_bytes, stored_bytes};
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_ops::transfer::{Source, SourceError, WriteError};
use tenfour_rdma::Buffer;
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tokio::time::{Instant, timeout};

/// For no client is a stripe planned shorter, nor does one of this length end early, bytes.
const SHORT_BYTES: usize = 256 << 10;
/// So many stripes of one request may be short: the rows of all are committed by one command.
const SHORT_MAX: usize = 256;
/// While a client is silent, it is looked so often whether others need the memory.
const SILENCE_LOOK: Duration = Duration::from_millis(100);

/// What is still to come.
pub(super) struct Rest {
    bytes: u64,
    /// Bytes in earlier stripes.
    taken: u64,
    is_encrypted: bool,
    /// What the client sends within the memory's patience, by the last stripe.
    soon_bytes: usize,
    short: usize,
}

impl Rest {
    /// All of it.
    pub(super) fn of(bytes: u64, is_encrypted: bool) -> Self {
        Self { bytes, taken: 0, is_encrypted, soon_bytes: STRIPE_DATA_BYTES_MAX, short: 0 }
    }

    /// Follows a source whose size was an upper bound.
    pub(super) fn shrink_to(&mut self, size: u64) {
        self.bytes = size.saturating_sub(self.taken);
    }

    /// Whether the source ends after `filled` bytes of the current stripe.
    pub(super) fn is_exhausted(&self, source: &dyn Source, filled: usize) -> bool {
        self.taken + filled as u64 == source.size()
    }

    /// The next stripe; `None` at the end.
    pub(super) fn next_stripe(&self, memory: &Memory) -> Option<StripeGeometry> {
        let most = if self.may_be_short(memory) { self.soon_bytes } else { STRIPE_DATA_BYTES_MAX };
        let bytes = self.bytes.min(self.object_bytes(most) as u64) as usize;
        StripeGeometry::new(if self.is_encrypted { stored_bytes(bytes) } else { bytes })
    }

    /// How many bytes of the object so much of a stripe takes.
    pub(super) fn object_bytes(&self, stored: usize) -> usize {
        if self.is_encrypted { plain_bytes(stored) } else { stored }
    }

    fn may_be_short(&self, memory: &Memory) -> bool {
        self.short < SHORT_MAX && !memory.is_plenty()
    }

    /// Whether a stripe that is not full ends with what has come: known when its client has sent more, or has taken long enough.
    pub(super) async fn ends_early(
        &self,
        memory: &Memory,
        geometry: StripeGeometry,
        begun: Instant,
        source: &mut dyn Source,
    ) -> Result<bool, SourceError> {
        let mut ready = pin!(source.ready());
        loop {
            let is_late = begun.elapsed() >= memory.patience() && geometry.data_bytes > SHORT_BYTES;
            if is_late && self.may_be_short(memory) {
                return Ok(true);
            }
            if let Ok(ready) = timeout(SILENCE_LOOK, ready.as_mut()).await {
                return ready.map(|()| false);
            }
        }
    }

    /// Reads the bytes of a stripe: all, or those that came in time.
    pub(super) async fn fill(
        &mut self,
        memory: &Memory,
        buffers: Vec<Buffer>,
        geometry: StripeGeometry,
        source: &mut dyn Source,
    ) -> Result<Filling, WriteError> {
        let mut filling = Filling::new(buffers, geometry).ok_or_else(|| bug(StripeError::Memory))?;
        let (begun, mut filled) = (Instant::now(), 0);
        while !filling.is_full() {
            let bytes = source.read(filling.space()).await?;
            if bytes == 0 {
                return Err(SourceError::Truncated.into());
            }
            filling.advance(bytes);
            filled += bytes;
            if !filling.is_full()
                && (self.is_exhausted(source, filled)
                    || self.ends_early(memory, geometry, begun, source).await?)
            {
                filling = filling.cut().ok_or_else(|| bug(StripeError::Memory))?;
            }
        }
        self.came(filled, begun.elapsed(), memory.patience());
        Ok(filling)
    }

    /// So many bytes of the object came within a while, for one stripe.
    pub(super) fn came(&mut self, bytes: usize, within: Duration, patience: Duration) {
        self.bytes -= bytes as u64;
        self.taken += bytes as u64;
        self.short += usize::from(bytes < self.object_bytes(STRIPE_DATA_BYTES_MAX));
        let soon = bytes as u128 * patience.as_micros() / within.as_micros().max(1);
        let soon = usize::try_from(soon).unwrap_or(usize::MAX);
        self.soon_bytes = soon.clamp(SHORT_BYTES, STRIPE_DATA_BYTES_MAX);
    }
}
