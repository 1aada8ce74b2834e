//! Fills a stripe of an object that is encrypted: package by package.
//!
//! A package is received into ordinary memory, where it is hashed, and encrypted from there into the stripe.
//!
//! Invariant: nothing of it lies in a stripe's memory before it is encrypted, not even for a moment: over `shm`, nodes can look at all of that.

use super::bug;
use super::rest::Rest;
use crate::etag::EtagOf;
use crate::shared::Shared;
use crate::stripe::{Filling, StripeError};
use std::sync::atomic::Ordering;
use tenfour_encryption::{PLAIN_BYTES, SEAL_BYTES, Sealer};
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_ops::transfer::{Source, SourceError, WriteError};
use tenfour_rdma::Buffer;
use tokio::time::Instant;

impl Rest {
    /// [`Rest::fill`], of what is encrypted: the ETag has seen its bytes when this returns.
    pub(super) async fn fill_encrypted(
        &mut self,
        shared: &Shared,
        (buffers, geometry): (Vec<Buffer>, StripeGeometry),
        source: &mut dyn Source,
        mut sealer: Sealer,
        etag: &mut EtagOf,
    ) -> Result<Filling, WriteError> {
        let memory = &shared.memory;
        let mut filling = Filling::new(buffers, geometry).ok_or_else(|| bug(StripeError::Memory))?;
        let planned = self.object_bytes(geometry.data_bytes);
        let mut split = Vec::new(); // For packages that lie in two shards.
        let (begun, mut filled, mut ends) = (Instant::now(), 0, false);
        while filled < planned && !ends {
            let (wanted, mut came) = (PLAIN_BYTES.min(planned - filled), 0);
            let mut package = memory.to_encrypt.take(wanted);
            while came < wanted && !ends {
                let bytes = source.read(package.space(wanted - came)).await?;
                if bytes == 0 {
                    return Err(SourceError::Truncated.into());
                }
                package.advance(bytes);
                came += bytes;
                ends = filled + came < planned
                    && (self.is_exhausted(source, filled + came)
                        || self.ends_early(memory, geometry, begun, source).await?);
            }
            filled += came;
            let (is_last, sealed) = (ends || filled == planned, came + SEAL_BYTES);
            if let Some(place) = filling.space().get_mut(..sealed) {
                sealer.seal_into(package.filled(), is_last, place);
                filling.advance(sealed);
            } else {
                split.clear();
                sealer.seal(package.filled(), is_last, &mut split);
                filling.put(&split);
            }
            etag.take_plain(package).await.map_err(bug)?;
        }
        if ends {
            filling = filling.cut().ok_or_else(|| bug(StripeError::Memory))?;
        }
        shared.counters.encrypted_bytes.fetch_add(filled as u64, Ordering::Relaxed);
        self.came(filled, begun.elapsed(), memory.patience());
        Ok(filling)
    }
}
