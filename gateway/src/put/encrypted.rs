//! Fills a stripe of an encrypted object, one package at a time. A package is the unit of
//! encryption, like a TLS record.
//!
//! Each package is received into ordinary memory and hashed there. Only its ciphertext is written
//! to the stripe.
//!
//! Invariant: plaintext never enters the stripe's buffers, even briefly. Nodes that use the
//! shared-memory transport (`shm`) can read all stripe buffers.

use super::log_internal_error;
use super::planner::StripePlanner;
use crate::etag::EtagHasher;
use crate::shared::GatewayState;
use crate::stripe::{StripeBuilder, StripeError};
use std::sync::atomic::Ordering;
use tenfour_encryption::{ExtentEncryptor, PACKAGE_PLAINTEXT_BYTES, TRAILER_BYTES};
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_ops::transfer::{ObjectSource, SourceError, WriteError};
use tenfour_rdma::Buffer;
use tenfour_types::invariant;
use tokio::time::Instant;

impl StripePlanner {
    /// Like [`StripePlanner::fill_stripe`], for an encrypted object. Also feeds the plaintext to
    /// `etag_hasher`.
    pub(super) async fn fill_encrypted(
        &mut self,
        gateway_state: &GatewayState,
        (buffers, geometry): (Vec<Buffer>, StripeGeometry),
        source: &mut dyn ObjectSource,
        mut encryptor: ExtentEncryptor,
        etag_hasher: &mut EtagHasher,
    ) -> Result<StripeBuilder, WriteError> {
        let allocator = &gateway_state.memory;
        let mut builder = StripeBuilder::new(buffers, geometry)
            .ok_or_else(|| log_internal_error(StripeError::BufferTooSmall))?;
        let planned_bytes = self.object_bytes_fitting_in(geometry.data_bytes);
        let mut ciphertext_scratch = Vec::new(); // For packages that span two shards.
        let started_at = Instant::now();
        let mut filled_bytes = 0;
        let mut stripe_ends_early = false;
        while filled_bytes < planned_bytes && !stripe_ends_early {
            let package_bytes = PACKAGE_PLAINTEXT_BYTES.min(planned_bytes - filled_bytes);
            let mut received_bytes = 0;
            let mut package = allocator.encrypt_buffers.take(package_bytes);
            while received_bytes < package_bytes && !stripe_ends_early {
                let read_bytes = source
                    .read(package.unfilled_space(package_bytes - received_bytes))
                    .await?;
                if read_bytes == 0 {
                    return Err(SourceError::Truncated.into());
                }
                package.mark_filled(read_bytes);
                received_bytes += read_bytes;
                stripe_ends_early = filled_bytes + received_bytes < planned_bytes
                    && (self.is_source_exhausted(source, filled_bytes + received_bytes)
                        || self
                            .wait_for_data_or_end_early(allocator, geometry, started_at, source)
                            .await?);
            }
            filled_bytes += received_bytes;
            let is_last_package = stripe_ends_early || filled_bytes == planned_bytes;
            let ciphertext_bytes = received_bytes + TRAILER_BYTES;
            if let Some(destination) = builder.unfilled_space().get_mut(..ciphertext_bytes) {
                encryptor.encrypt_package_into(package.filled(), is_last_package, destination);
                builder.mark_filled(ciphertext_bytes);
            } else {
                ciphertext_scratch.clear();
                encryptor.encrypt_package(
                    package.filled(),
                    is_last_package,
                    &mut ciphertext_scratch,
                );
                builder.append(&ciphertext_scratch);
            }
            etag_hasher
                .add_plaintext(package)
                .await
                .map_err(log_internal_error)?;
        }
        if stripe_ends_early {
            builder = builder
                .shrink_to_filled()
                .ok_or_else(|| log_internal_error(StripeError::BufferTooSmall))?;
        }
        invariant!(
            builder.is_full(),
            "the ciphertext must fill its stripe, or stale memory would be stored"
        );
        gateway_state
            .counters
            .encrypted_bytes
            .fetch_add(filled_bytes as u64, Ordering::Relaxed);
        self.record_received(
            filled_bytes,
            started_at.elapsed(),
            allocator.slow_client_grace_period(),
        );
        Ok(builder)
    }
}
