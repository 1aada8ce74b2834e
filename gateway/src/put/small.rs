//! **The PUT protocol for small objects** and parts. The data is received and verified before it
//! enters a stripe, since it shares that stripe with other objects. The steps are those of
//! [`super`], in a different order.

use super::{DurableData, Source};
use crate::etag::EtagOptions;
use crate::failpoints;
use crate::gateway::Gateway;
use crate::pack::{PackedObject, SmallObject};
use tenfour_ops::trace;
use tenfour_ops::transfer::{BodySummary, SourceError, WriteError};
use tenfour_types::MetaGroupId;

impl Gateway {
    /// The branch of [`Gateway::write_stripes`] for a small object, whose memory was reserved with
    /// [`crate::pack::Packer::reserve`].
    pub(super) async fn write_small(
        &self,
        group: MetaGroupId,
        source: &mut dyn Source,
        mut small_object: SmallObject,
    ) -> Result<(BodySummary, DurableData), WriteError> {
        let shared = &self.shared;

        // 2. Receive all data into a private buffer, so that a slow client delays only itself. A
        //    crash leaves nothing.
        trace::with_span(
            "receive",
            shared
                .counters
                .receive
                .measure(receive_into(&mut small_object, source)),
        )
        .await?;
        failpoints::trigger(failpoints::RECEIVED);

        // Verify the client's checksums and signature before the data joins other objects. A crash
        // leaves nothing.
        let digests = shared.etag_factory.digest_bytes(
            &small_object.bytes,
            EtagOptions::for_source(source),
            &shared.counters,
        );
        let summary = source.finish(digests).await?;
        failpoints::trigger(failpoints::VERIFIED);

        // 1, 3 to 6. Pack the data, with objects that arrived meanwhile, into a stripe of the
        // group, and make it durable. A crash leaves 0 to 14 shards as garbage, since no manifest
        // references them.
        let write_future = shared
            .counters
            .fanout
            .measure(self.packer.write(group, small_object).wait());
        let packed_object = trace::with_span("write stripe", write_future).await?;

        // Step 7 commits the row and only this manifest, with its precondition, in one command; the
        // stripe's other objects commit separately. The first commit inserts the row, and each adds
        // its bytes to the stripe's live bytes. The bytes of a rejected object remain as garbage. A
        // crash leaves each committed object complete, and a row if any was committed.
        let PackedObject {
            ticket,
            row,
            extent,
            transports,
            batch,
        } = packed_object;
        let (tickets, rows, extents) = (vec![ticket], vec![row], vec![extent]);
        Ok((
            summary,
            DurableData {
                tickets,
                rows,
                extents,
                transports,
                batch: Some(batch),
            },
        ))
    }
}

/// Fills the object's buffer completely from the source.
async fn receive_into(
    small_object: &mut SmallObject,
    source: &mut dyn Source,
) -> Result<(), SourceError> {
    let mut unfilled = small_object.bytes.as_mut_slice();
    while !unfilled.is_empty() {
        let read_bytes = source.read(unfilled).await?;
        if read_bytes == 0 {
            return Err(SourceError::Truncated);
        }
        unfilled = unfilled.get_mut(read_bytes..).unwrap_or_default();
    }
    Ok(())
}
