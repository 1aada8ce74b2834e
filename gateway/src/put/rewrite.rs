//! Writes a stripe's data again, in narrower stripes, after nodes have become unusable during its
//! write. The client's request continues, although its body cannot be read twice.
//!
//! The new stripes get new ids. The shards of the abandoned stripe become garbage.

use super::StripeWriter;
use crate::fanout::{
    DurableStripe, FanoutError, REWRITES_MAX, write_shape, write_stripe_shards_for_flow,
};
use crate::stripe::{StripeBuilder, StripeError, buffer_sizes};
use tenfour_encryption::{DataKey, DecryptError, PACKAGE_BYTES, plaintext_bytes};
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_metadata_client::StripeTicket;
use tenfour_rdma::Frozen;
use tenfour_types::{Extent, Shape, StripeId};

impl StripeWriter<'_> {
    /// Stores the data of the stripe `abandoned_id`, given as one chunk per data shard.
    pub(super) async fn rewrite(
        &self,
        abandoned_id: StripeId,
        stored_chunks: Vec<Frozen>,
    ) -> Result<Vec<(StripeTicket, DurableStripe)>, FanoutError> {
        // Return the stripe's memory to the pool before waiting for more.
        let mut data = Vec::new();
        for chunk in stored_chunks {
            data.extend_from_slice(&chunk);
        }
        if let Some(data_key) = self.data_key {
            // Ciphertext is bound to its stripe id.
            data = decrypt(data_key, abandoned_id, &data)
                .map_err(|error| FanoutError::Unavailable(error.to_string()))?;
        }
        let mut durable_stripes = Vec::new();
        let mut remaining_data = &data[..];
        let mut rewrite_count = 1;
        while !remaining_data.is_empty() {
            let shape = write_shape(self.gateway_state);
            let max_bytes = match self.data_key {
                Some(_) => plaintext_bytes(shape.data_bytes_max()),
                None => shape.data_bytes_max(),
            };
            let (stripe_data, rest) = remaining_data.split_at(remaining_data.len().min(max_bytes));
            let ticket = self.lease.allocate_stripe(self.group_id);
            match self.encode_and_write(ticket.id(), shape, stripe_data).await {
                Ok(durable_stripe) => {
                    durable_stripes.push((ticket, durable_stripe));
                    remaining_data = rest;
                }
                Err(FanoutError::NeedsRewrite(_)) if rewrite_count < REWRITES_MAX => {
                    rewrite_count += 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(durable_stripes)
    }

    async fn encode_and_write(
        &self,
        stripe_id: StripeId,
        shape: Shape,
        plaintext: &[u8],
    ) -> Result<DurableStripe, FanoutError> {
        let encrypt = |key: &DataKey| key.extent_encryptor(stripe_id, 0).encrypt_extent(plaintext);
        let ciphertext = self.data_key.map(encrypt);
        let data = ciphertext.as_deref().unwrap_or(plaintext);
        let geometry =
            StripeGeometry::with_shape(data.len(), shape).ok_or(StripeError::BufferTooSmall)?;
        let memory = &self.gateway_state.memory;
        let buffers = memory
            .take_for_user(self.user_flow, &buffer_sizes(geometry))
            .await
            .map_err(|error| FanoutError::Unavailable(error.to_string()))?;
        let mut builder =
            StripeBuilder::new(buffers, geometry).ok_or(StripeError::BufferTooSmall)?;
        builder.append(data);
        let encoded_stripe = builder
            .encode_yielding(stripe_id, &*self.gateway_state.codec)
            .await?;
        write_stripe_shards_for_flow(
            self.gateway_state,
            self.user_flow.node_flow(),
            encoded_stripe,
            |_| {},
        )
        .await
    }
}

/// Decrypts a stripe that holds one extent.
fn decrypt(
    data_key: &DataKey,
    stripe_id: StripeId,
    ciphertext: &[u8],
) -> Result<Vec<u8>, DecryptError> {
    let mut plaintext = vec![0; plaintext_bytes(ciphertext.len())];
    let decryptor = data_key.extent_decryptor(&Extent {
        stripe: stripe_id,
        offset: 0,
        bytes: plaintext.len() as u32,
    });
    let mut offset = 0;
    for (package_number, package) in (0..).zip(ciphertext.chunks(PACKAGE_BYTES)) {
        offset += decryptor.decrypt_package(package_number, package, &mut plaintext[offset..])?;
    }
    Ok(plaintext)
}
