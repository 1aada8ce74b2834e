//! Fills a stripe from an RDMA client without a copy. The stripe's data shards are lent to the client's
//! connection, a few at a time, and its transfers land in them. If no more memory may be lent, or the
//! connection cannot use it, the data is copied instead.
//!
//! A transfer cannot be cancelled without breaking its connection. So when memory is scarce and the
//! client stalls, the request releases the stripe and leaves the lent shards to the connection. Their
//! data is later copied into the next stripe.
//!
//! Invariant: apart from a grace period, stalled clients hold only lent memory, whose total is
//! limited.

use super::log_internal_error;
use super::planner::{SHORT_STRIPE_BYTES_MIN, StripePlanner};
use crate::memory::UserFlow;
use crate::shared::GatewayState;
use crate::stripe::{LendingBuilder, StripeBuilder, StripeError, buffer_sizes};
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_ops::counters::increment;
use tenfour_ops::transfer::{ObjectSource, SourceError, WriteError};
use tenfour_rdma::Buffer;
use tokio::time::Instant;

/// A request lends no further shard while it has lent this much.
const LENT_BYTES_MAX: usize = 3 << 20;
/// For shorter shards, one copy is cheaper than a transfer for each shard.
const LENT_SHARD_BYTES_MIN: usize = 64 << 10;
/// An empty stripe gets this fraction (1/N) of the grace period for slow clients, because releasing
/// it costs little.
const EMPTY_GRACE_PERIOD_DIVISOR: u32 = 20;

impl StripePlanner {
    /// Like [`StripePlanner::fill_stripe`], for a source that receives in place.
    pub(super) async fn fill_in_place(
        &mut self,
        gateway_state: &GatewayState,
        user_flow: UserFlow,
        (buffers, geometry): (Vec<Buffer>, StripeGeometry),
        source: &mut dyn ObjectSource,
    ) -> Result<StripeBuilder, WriteError> {
        let allocator = &gateway_state.memory;
        let grace_period = allocator.slow_client_grace_period();
        let mut stripe = LendingBuilder::new(new_builder(buffers, geometry)?);
        let mut started_at = Instant::now();
        while stripe.filled_bytes() < geometry.data_bytes {
            while geometry.shard_bytes >= LENT_SHARD_BYTES_MIN
                && stripe.lent_bytes() < LENT_BYTES_MAX
                && let Some(part) = stripe.lend_next()
            {
                let offset = self.consumed_bytes() + part.offset_in_stripe as u64;
                let is_accepted =
                    match allocator.try_lend_part(part.buffer, part.shard_buffer_bytes) {
                        Some(buffer) => source.offer_buffer(offset, buffer).await,
                        None => false,
                    };
                if !is_accepted {
                    stripe.cancel_last_loan().map_err(log_internal_error)?;
                    break;
                }
            }

            let overdue_at = if stripe.filled_bytes() == 0 {
                Some(started_at + grace_period / EMPTY_GRACE_PERIOD_DIVISOR)
            } else {
                (geometry.data_bytes > SHORT_STRIPE_BYTES_MIN).then(|| started_at + grace_period)
            };
            if !self
                .wait_for_data_or_scarcity(allocator, overdue_at, source)
                .await?
            {
                receive_next(&mut stripe, source).await?;
                continue;
            }

            let data = stripe.into_filled_data();
            if let Some(short_geometry) = StripeGeometry::with_shape(data.len(), geometry.shape) {
                self.record_received(data.len(), started_at.elapsed(), grace_period);
                let mut builder = allocate_stripe(gateway_state, user_flow, short_geometry).await?;
                builder.append(&data);
                return Ok(builder);
            }
            source.wait_for_data().await?;
            stripe =
                LendingBuilder::new(allocate_stripe(gateway_state, user_flow, geometry).await?);
            started_at = Instant::now();
        }
        self.record_received(geometry.data_bytes, started_at.elapsed(), grace_period);
        Ok(stripe.into_builder())
    }
}

async fn receive_next(
    stripe: &mut LendingBuilder,
    source: &mut dyn ObjectSource,
) -> Result<(), WriteError> {
    let Some(builder) = stripe.idle_builder() else {
        let part = source.receive_in_place().await?;
        return stripe.record_received(part).map_err(log_internal_error);
    };
    match source.read(builder.unfilled_space()).await? {
        0 => return Err(SourceError::Truncated.into()),
        read_bytes => builder.mark_filled(read_bytes),
    }
    Ok(())
}

/// Waiting here cannot deadlock. The request's earlier stripes are written meanwhile, and its lent
/// shards are within the limit on lent memory.
async fn allocate_stripe(
    gateway_state: &GatewayState,
    user_flow: UserFlow,
    geometry: StripeGeometry,
) -> Result<StripeBuilder, WriteError> {
    let buffer_lengths = buffer_sizes(geometry);
    let allocation = gateway_state
        .memory
        .take_for_user(user_flow, &buffer_lengths);
    let buffers = allocation.await.map_err(|_| {
        increment(&gateway_state.counters.memory_timeouts);
        WriteError::Overloaded
    })?;
    new_builder(buffers, geometry)
}

fn new_builder(
    buffers: Vec<Buffer>,
    geometry: StripeGeometry,
) -> Result<StripeBuilder, WriteError> {
    StripeBuilder::new(buffers, geometry)
        .ok_or_else(|| log_internal_error(StripeError::BufferTooSmall))
}
