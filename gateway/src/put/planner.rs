//! Cuts the remaining data of a PUT into stripes.
//!
//! A stripe is normally as long as possible, and holds RDMA-registered memory while it waits for
//! the client's data. When memory is scarce, a stripe that is not full after a grace period is *cut
//! short*. It is then written with the data received so far. The next stripe is sized to the amount
//! that the client can send within one grace period. Slow clients therefore hold little memory, and
//! no client has to be rejected for being slow.

use super::log_internal_error;
use crate::memory::MemoryAllocator;
use crate::stripe::{StripeBuilder, StripeError};
use std::pin::pin;
use std::time::Duration;
use tenfour_encryption::{plaintext_bytes, stored_bytes};
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_ops::transfer::{ObjectSource, SourceError, WriteError};
use tenfour_rdma::Buffer;
use tenfour_types::{Shape, invariant};
use tokio::time::{Instant, timeout};

/// Minimum planned length of a stripe when memory is scarce, in bytes. A stripe of this length is
/// never cut short.
pub(super) const SHORT_STRIPE_BYTES_MIN: usize = 256 << 10;
/// Maximum number of stripes per request that are cut short. The limit is needed because the
/// metadata rows of all the request's stripes must fit into one metadata command.
const SHORT_STRIPES_MAX: usize = 256;
/// Interval at which memory pressure is checked while a client is idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks a PUT's remaining bytes, and sizes its stripes.
pub(super) struct StripePlanner {
    /// The shape of the stripe that was planned last.
    shape: Shape,
    remaining_bytes: u64,
    /// Number of object bytes in the stripes filled so far.
    consumed_bytes: u64,
    is_encrypted: bool,
    /// Bytes that the client is expected to send within the slow-client grace period, estimated
    /// from the last stripe.
    bytes_per_grace_period: usize,
    short_stripe_count: usize,
    /// Limits the next stripe's length while the user waits for its ceiling.
    turn_bytes: usize,
}

impl StripePlanner {
    pub(super) fn new(size: u64, is_encrypted: bool) -> Self {
        Self {
            shape: Shape::FULL,
            remaining_bytes: size,
            consumed_bytes: 0,
            is_encrypted,
            bytes_per_grace_period: Shape::FULL.data_bytes_max(),
            short_stripe_count: 0,
            turn_bytes: usize::MAX,
        }
    }

    /// Recomputes the remaining bytes from the source's current `size`. The size can shrink,
    /// because a source may at first know only an upper bound.
    pub(super) fn update_source_size(&mut self, size: u64) {
        self.remaining_bytes = size.saturating_sub(self.consumed_bytes);
    }

    pub(super) fn consumed_bytes(&self) -> u64 {
        self.consumed_bytes
    }

    /// Shortens the next stripe towards `turn_bytes`, as far as the request's short stripes suffice
    /// for its remaining data.
    pub(super) fn limit_to_turn(&mut self, turn_bytes: Option<u64>) {
        let short_stripes_left = SHORT_STRIPES_MAX.saturating_sub(self.short_stripe_count);
        let bytes_min = self.remaining_bytes.checked_div(short_stripes_left as u64);
        self.turn_bytes = turn_bytes
            .zip(bytes_min)
            .map_or(usize::MAX, |(bytes, bytes_min)| {
                bytes.max(bytes_min) as usize
            });
    }

    pub(super) fn has_remaining_bytes(&self) -> bool {
        self.remaining_bytes > 0
    }

    /// Whether the source ends after `filled_bytes` bytes of the current stripe.
    pub(super) fn is_source_exhausted(
        &self,
        source: &dyn ObjectSource,
        filled_bytes: usize,
    ) -> bool {
        self.consumed_bytes + filled_bytes as u64 == source.size()
    }

    /// Returns the next stripe's geometry, or `None` if no data remains.
    pub(super) fn plan_next_stripe(
        &mut self,
        allocator: &MemoryAllocator,
        choose_shape: impl FnOnce() -> Shape,
    ) -> Option<StripeGeometry> {
        if self.remaining_bytes == 0 {
            return None;
        }
        self.shape = choose_shape();
        let max_bytes = if self.evict_and_check_scarcity(allocator) {
            self.bytes_per_grace_period.min(self.shape.data_bytes_max())
        } else {
            self.shape.data_bytes_max()
        };
        let max_bytes = max_bytes.min(self.turn_bytes);
        let object_bytes =
            self.remaining_bytes
                .min(self.object_bytes_fitting_in(max_bytes) as u64) as usize;
        let data_bytes = if self.is_encrypted {
            stored_bytes(object_bytes)
        } else {
            object_bytes
        };
        invariant!(
            (1..=self.shape.data_bytes_max()).contains(&data_bytes),
            "remaining data must yield a stripe, or the object would be truncated"
        );
        StripeGeometry::with_shape(data_bytes, self.shape)
    }

    /// Returns how many bytes of the object fit in `stripe_bytes` bytes of a stripe.
    pub(super) fn object_bytes_fitting_in(&self, stripe_bytes: usize) -> usize {
        if self.is_encrypted {
            plaintext_bytes(stripe_bytes)
        } else {
            stripe_bytes
        }
    }

    /// Returns whether memory is so scarce that stripes must be cut short. First tries to free
    /// memory by evicting the buffers of paused GET requests.
    ///
    /// Once the request has `SHORT_STRIPES_MAX` short stripes, this evicts nothing and returns
    /// false.
    fn evict_and_check_scarcity(&self, allocator: &MemoryAllocator) -> bool {
        self.short_stripe_count < SHORT_STRIPES_MAX && !allocator.try_free_half_of_pool()
    }

    /// Waits for more data from the client, and returns false once it arrives. Returns true instead
    /// if the stripe must be cut short, because the grace period has passed and memory is scarce.
    pub(super) async fn wait_for_data_or_end_early(
        &self,
        allocator: &MemoryAllocator,
        geometry: StripeGeometry,
        started_at: Instant,
        source: &mut dyn ObjectSource,
    ) -> Result<bool, SourceError> {
        let overdue_at = (geometry.data_bytes > SHORT_STRIPE_BYTES_MIN)
            .then(|| started_at + allocator.slow_client_grace_period());
        self.wait_for_data_or_scarcity(allocator, overdue_at, source)
            .await
    }

    /// Returns false once data arrives, or true if memory is scarce at or after `overdue_at`.
    pub(super) async fn wait_for_data_or_scarcity(
        &self,
        allocator: &MemoryAllocator,
        overdue_at: Option<Instant>,
        source: &mut dyn ObjectSource,
    ) -> Result<bool, SourceError> {
        let mut ready_future = pin!(source.wait_for_data());
        loop {
            let is_overdue = overdue_at.is_some_and(|overdue_at| Instant::now() >= overdue_at);
            if is_overdue && self.evict_and_check_scarcity(allocator) {
                return Ok(true);
            }
            if let Ok(result) = timeout(IDLE_POLL_INTERVAL, ready_future.as_mut()).await {
                return result.map(|()| false);
            }
        }
    }

    /// Fills a stripe from the source. Stops when the stripe is full, when it is cut short, or when
    /// the source ends.
    pub(super) async fn fill_stripe(
        &mut self,
        allocator: &MemoryAllocator,
        buffers: Vec<Buffer>,
        geometry: StripeGeometry,
        source: &mut dyn ObjectSource,
    ) -> Result<StripeBuilder, WriteError> {
        let mut builder = StripeBuilder::new(buffers, geometry)
            .ok_or_else(|| log_internal_error(StripeError::BufferTooSmall))?;
        let started_at = Instant::now();
        let mut filled_bytes = 0;
        while !builder.is_full() {
            let read_bytes = source.read(builder.unfilled_space()).await?;
            if read_bytes == 0 {
                return Err(SourceError::Truncated.into());
            }
            builder.mark_filled(read_bytes);
            filled_bytes += read_bytes;
            if !builder.is_full()
                && (self.is_source_exhausted(source, filled_bytes)
                    || self
                        .wait_for_data_or_end_early(allocator, geometry, started_at, source)
                        .await?)
            {
                builder = builder
                    .shrink_to_filled()
                    .ok_or_else(|| log_internal_error(StripeError::BufferTooSmall))?;
            }
        }
        self.record_received(
            filled_bytes,
            started_at.elapsed(),
            allocator.slow_client_grace_period(),
        );
        Ok(builder)
    }

    /// Records that `received_bytes` of the object were received into a stripe, which took
    /// `elapsed`. Also updates the estimate of the client's rate.
    pub(super) fn record_received(
        &mut self,
        received_bytes: usize,
        elapsed: Duration,
        grace_period: Duration,
    ) {
        self.remaining_bytes -= received_bytes as u64;
        self.consumed_bytes += received_bytes as u64;
        self.short_stripe_count +=
            usize::from(received_bytes < self.object_bytes_fitting_in(self.shape.data_bytes_max()));
        let bytes_per_grace_period =
            received_bytes as u128 * grace_period.as_micros() / elapsed.as_micros().max(1);
        let bytes_per_grace_period = usize::try_from(bytes_per_grace_period).unwrap_or(usize::MAX);
        self.bytes_per_grace_period =
            bytes_per_grace_period.clamp(SHORT_STRIPE_BYTES_MIN, self.shape.data_bytes_max());
    }
}
