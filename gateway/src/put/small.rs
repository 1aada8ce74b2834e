//! **The PUT protocol for small objects** and parts. The data is received and verified before it
//! enters a stripe, because the stripe is shared with other objects. The step numbers are those of
//! the general PUT protocol in [`super`], but the steps run in a different order.

use super::log_internal_error;
use super::{DurableData, ObjectSource};
use crate::etag::EtagOptions;
use crate::failpoints;
use crate::gateway::Gateway;
use crate::pack::SMALL_BYTES_MAX;
use crate::pack::{PackedObject, SmallObject};
use crate::shares::Turn;
use std::sync::Arc;
use tenfour_ops::trace;
use tenfour_ops::transfer::{BodySummary, SourceError, WriteError};
use tenfour_types::MetaGroupId;

impl Gateway {
    /// Does the work of [`Gateway::write_stripes`] for a small object. The object's memory must
    /// have been reserved with [`crate::pack::Packer::reserve_object_buffer`].
    pub(super) async fn write_small_object(
        &self,
        group_id: MetaGroupId,
        source: &mut dyn ObjectSource,
        mut small_object: SmallObject,
        turn: Turn,
    ) -> Result<(BodySummary, DurableData), WriteError> {
        let gateway_state = &self.state;

        // 2. Receive all data into the object's own buffer, so that a slow client delays only
        //    itself. A crash leaves nothing.
        trace::with_span(
            "receive",
            gateway_state
                .counters
                .receive
                .time_future(receive_into(&mut small_object, source)),
        )
        .await?;
        failpoints::trigger(failpoints::RECEIVED);
        turn.mark_busy();

        // Verify the client's checksums and signature before the data is packed with other objects.
        // A crash leaves nothing.
        let etag_factory = &gateway_state.etag_factory;
        let options = EtagOptions::for_source(source);
        let digests = if small_object.bytes.len() <= SMALL_BYTES_MAX {
            etag_factory.digest_bytes(&small_object.bytes, options, &gateway_state.counters)
        } else {
            // The MD5 threads hash many objects at once, and keep the event loop free.
            let mut hasher = etag_factory.new_hasher(source.size(), options);
            let bytes = Arc::new(std::mem::take(&mut small_object.bytes));
            hasher
                .add_object(&bytes)
                .await
                .map_err(log_internal_error)?;
            small_object.bytes = Arc::unwrap_or_clone(bytes);
            hasher.finish().await.map_err(log_internal_error)?
        };
        let body_summary = source.finish(digests).await?;
        failpoints::trigger(failpoints::VERIFIED);

        // Steps 1 and 3 to 6: pack the data into a stripe, and make the stripe durable. The stripe
        // is shared with other waiting objects of the same metadata group. A crash leaves 0 to 14
        // shards as garbage, since no manifest references them.
        let write_future = gateway_state.counters.fanout.time_future(
            self.packer
                .write(group_id, small_object)
                .wait_until_durable(),
        );
        let packed_object = trace::with_span("write stripe", write_future).await?;

        // The caller runs step 7, the commit. One command checks the precondition, and commits the
        // stripe's metadata row and this object's manifest.
        //
        // Each object in the stripe commits separately. The first commit inserts the row, and every
        // commit adds its object's size to the stripe's live bytes. The bytes of a rejected object
        // remain as garbage. After a crash, each committed object is complete, and the row exists
        // if any object was committed.
        let PackedObject {
            stripe_ticket,
            stripe_row,
            extent,
            transports,
            batch,
        } = packed_object;
        let stripe_tickets = vec![stripe_ticket];
        let stripe_rows = vec![stripe_row];
        let extents = vec![extent];
        Ok((
            body_summary,
            DurableData {
                stripe_tickets,
                stripe_rows,
                extents,
                transports,
                crcs: Vec::new(),
                batch: Some(batch),
            },
        ))
    }
}

/// Fills the object's buffer completely from the source.
async fn receive_into(
    small_object: &mut SmallObject,
    source: &mut dyn ObjectSource,
) -> Result<(), SourceError> {
    let mut unfilled_space = small_object.bytes.as_mut_slice();
    while !unfilled_space.is_empty() {
        let read_bytes = source.read(unfilled_space).await?;
        if read_bytes == 0 {
            return Err(SourceError::Truncated);
        }
        unfilled_space = unfilled_space.get_mut(read_bytes..).unwrap_or_default();
    }
    Ok(())
}
