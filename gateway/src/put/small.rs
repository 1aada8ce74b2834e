//! **The protocol of a PUT of a small object**, or of a small part: its bytes are received and verified before they get into a stripe, since
//! they share that with others. The steps are those of [`super`], in another order.

use super::{DurableData, Source};
use crate::etag::EtagOptions;
use crate::failpoints;
use crate::gateway::Gateway;
use crate::pack::{PackedObject, SmallObject};
use tenfour_ops::trace;
use tenfour_ops::transfer::{SourceError, Summary, WriteError};
use tenfour_types::MetaGroupId;

impl Gateway {
    /// [`Gateway::write_stripes`], of an object that [`crate::pack::Packer::reserve`] has given memory.
    pub(super) async fn write_small(
        &self,
        group: MetaGroupId,
        source: &mut dyn Source,
        mut small: SmallObject,
    ) -> Result<(Summary, DurableData), WriteError> {
        let shared = &self.shared;

        // 2. All bytes, into memory of their own, which holds nobody up but this client. A crash leaves nothing.
        trace::timed("receive", shared.counters.receive.measure(fill(&mut small, source))).await?;
        failpoints::reached(failpoints::RECEIVED);

        // The client's word on its bytes is verified before they get among others'. A crash leaves nothing.
        let digested =
            shared.etags.digest_bytes(&small.bytes, EtagOptions::for_source(source), &shared.counters);
        let summary = source.finish(digested).await?;
        failpoints::reached(failpoints::VERIFIED);

        // 1, 3 to 6. A stripe of the group takes them, with those that came meanwhile, and becomes durable. A crash leaves 0 to 14
        //    shards: garbage, since no manifest names them.
        let writing = shared.counters.fanout.measure(self.packer.write(group, small).done());
        let packed = trace::timed("write stripe", writing).await?;

        // Step 7 commits the row and this manifest alone, with its precondition, in one command: others of the stripe commit theirs. The first one brings
        // the row into the table, each adds its own bytes to what lives of it; bytes of one that is refused stay garbage in it. A crash
        // leaves those that were committed, each wholly there, and a row for them, or none.
        let PackedObject { ticket, row, extent, transports, batch } = packed;
        let (tickets, rows, extents) = (vec![ticket], vec![row], vec![extent]);
        Ok((summary, DurableData { tickets, rows, extents, transports, batch: Some(batch) }))
    }
}

/// Reads exactly so many bytes.
async fn fill(small: &mut SmallObject, source: &mut dyn Source) -> Result<(), SourceError> {
    let mut rest = small.bytes.as_mut_slice();
    while !rest.is_empty() {
        let bytes = source.read(rest).await?;
        if bytes == 0 {
            return Err(SourceError::Truncated);
        }
        rest = rest.get_mut(bytes..).unwrap_or_default();
    }
    Ok(())
}
