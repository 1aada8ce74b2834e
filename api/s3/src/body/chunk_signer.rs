//! Verifies the chained SigV4 signatures of the chunks and trailers of an `aws-chunked` body.
//!
//! The `chunked` module handles the framing. A chunk's data is hashed as it streams, and its
//! signature is checked at the end of the chunk.

use aws_lc_rs::digest::{Context, SHA256};
use tenfour_types::sigv4::{SigningKey, chunk_string_to_sign, trailer_string_to_sign};
use thiserror::Error;

/// The signature of a chunk or of the trailers does not match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "the signature of an aws-chunked body's chunk or trailer does not match the computed signature"
)]
pub struct WrongSignature;

/// The verified signature of the request's headers. It starts the chain of chunk signatures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedSignature {
    /// `date/region/service/aws4_request`.
    pub credential_scope: String,
    pub signature: String,
}

/// Verifies chunk signatures. Each signature also covers the previous one. See
/// `AWS4-HMAC-SHA256-PAYLOAD` in
/// <https://docs.aws.amazon.com/AmazonS3/latest/API/sigv4-streaming.html>.
pub struct ChunkVerifier {
    signing_key: SigningKey,
    amz_date: String,
    credential_scope: String,
    previous_signature: String,
    claimed_signature: String,
    chunk_hasher: Context,
}

impl ChunkVerifier {
    /// `credential_scope` is `date/region/service/aws4_request`. `seed_signature` is the verified
    /// signature of the request's headers.
    pub fn new(
        secret_key: &str,
        amz_date: &str,
        credential_scope: &str,
        seed_signature: &str,
    ) -> Self {
        Self {
            signing_key: SigningKey::derive_for_scope(secret_key, credential_scope),
            amz_date: amz_date.to_owned(),
            credential_scope: credential_scope.to_owned(),
            previous_signature: seed_signature.to_owned(),
            claimed_signature: String::new(),
            chunk_hasher: Context::new(&SHA256),
        }
    }

    /// Starts a chunk whose header carries `claimed_signature`. `end_chunk` verifies that
    /// signature.
    pub fn start_chunk(&mut self, claimed_signature: &str) {
        claimed_signature.clone_into(&mut self.claimed_signature);
    }

    /// Hashes more of the chunk's data.
    pub fn update(&mut self, bytes: &[u8]) {
        self.chunk_hasher.update(bytes);
    }

    /// Ends the chunk, and verifies its signature.
    pub fn end_chunk(&mut self) -> Result<(), WrongSignature> {
        let chunk_sha256 =
            std::mem::replace(&mut self.chunk_hasher, Context::new(&SHA256)).finish();
        let string_to_sign = chunk_string_to_sign(
            &self.amz_date,
            &self.credential_scope,
            &self.previous_signature,
            chunk_sha256.as_ref(),
        );
        self.previous_signature = self.verify(&string_to_sign, &self.claimed_signature)?;
        Ok(())
    }

    /// Verifies the signature of `trailers`, which must be sorted by name.
    pub fn verify_trailers(
        &self,
        trailers: &[(String, String)],
        claimed_signature: &str,
    ) -> Result<(), WrongSignature> {
        let string_to_sign = trailer_string_to_sign(
            &self.amz_date,
            &self.credential_scope,
            &self.previous_signature,
            trailers,
        );
        self.verify(&string_to_sign, claimed_signature).map(drop)
    }

    #[cfg(test)]
    pub fn key(&self) -> &SigningKey {
        &self.signing_key
    }

    fn verify(
        &self,
        string_to_sign: &str,
        claimed_signature: &str,
    ) -> Result<String, WrongSignature> {
        let signature_bytes = hex::decode(claimed_signature).map_err(|_| WrongSignature)?;
        self.signing_key
            .verify(string_to_sign.as_bytes(), &signature_bytes)
            .then(|| claimed_signature.to_owned())
            .ok_or(WrongSignature)
    }
}
