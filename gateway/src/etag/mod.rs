//! Computes the ETag of an object or part while its stripes are written. There are three kinds of
//! ETag:
//!
//! - An MD5 ETag is the MD5 of the data, which is what clients expect.
//! - A fast ETag is a hash of the per-block CRCs that the erasure encoder computes anyway.
//! - A random ETag reveals nothing about the data. Some encrypted objects get one.
//!
//! The MD5 is computed on dedicated threads that hash many requests at once ([`lanes`]), unless the
//! object is small. The threads read each stripe from the buffer from which it is sent to the
//! storage nodes. The MD5 is not needed until the object is committed.
//!
//! The object's CRC-64/NVME is derived from the encoder's per-block CRCs.
//!
//! For encrypted objects, all digests are computed over the plaintext ([`plain`]).
//!
//! Invariant: clients can tell when an ETag is not an MD5. A fast ETag ends in `-1`, like a
//! multipart ETag. A random ETag looks like an MD5, but the response's encryption headers tell
//! clients that it is not one.

mod lanes;
mod plain;

use crate::memory::buffer_pool::PooledBuffer;
use crate::stripe::{AddressedStripe, EncodedStripe};
use plain::PlaintextQueue;
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_erasure::{Md5, block_sums, crc64, crc64_combine};
use tenfour_ops::counters::GatewayCounters;
use tenfour_ops::transfer::{ComputedDigests, ObjectSource};
use tenfour_rdma::Frozen;
use tenfour_types::ETag;
use tenfour_types::limits::DATA_SHARDS;

/// BLAKE3 key-derivation context for fast ETags. The hash input is the object's size, followed by
/// the CRC-64/NVME of each block of each data shard, in data order. The ETag is the first 16 bytes
/// of the hash.
const FAST_ETAG_CONTEXT: &str = "tenfour etag of block checksums v1";

/// How ETags are computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EtagKind {
    /// The MD5 of the object's data.
    #[default]
    Md5,
    /// A hash of the stripes' per-block CRCs, which costs almost nothing to compute. The ETag is
    /// not an MD5, so clients must not verify data against it.
    Fast,
}

/// Creates ETag hashers, and owns the gateway's MD5 threads.
pub(crate) struct EtagFactory {
    kind: EtagKind,
    md5_threads: lanes::Md5Threads<HashInputChunk>,
}

/// The digests to compute for one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct EtagOptions {
    /// Compute the MD5 even if the ETag does not need it.
    pub(crate) needs_md5: bool,
    /// Compute the CRC-64/NVME.
    pub(crate) needs_crc64: bool,
    /// Use a random ETag, which reveals nothing about the data.
    pub(crate) uses_random_etag: bool,
    /// Use the fast ETag, whatever the gateway's default is.
    pub(crate) wants_fast_etag: bool,
    /// The object is encrypted. The erasure encoder's per-block CRCs then cover ciphertext, so the
    /// digests cannot be derived from them.
    pub(crate) is_encrypted: bool,
}

impl EtagOptions {
    pub(crate) fn for_source(source: &dyn ObjectSource) -> Self {
        Self {
            needs_md5: source.wants_md5(),
            needs_crc64: source.wants_crc64(),
            uses_random_etag: source.needs_random_etag(),
            wants_fast_etag: source.wants_fast_etag(),
            is_encrypted: source.data_key().is_some(),
        }
    }
}

/// A buffer to be hashed.
pub(crate) enum HashInputChunk {
    /// Data in a stripe's send buffer.
    Stripe(Frozen),
    /// Plaintext of an encrypted object.
    Plaintext(PooledBuffer),
    /// A whole object that will share a stripe.
    Object(Arc<Vec<u8>>),
}

impl AsRef<[u8]> for HashInputChunk {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Stripe(bytes) => bytes.as_ref(),
            Self::Plaintext(bytes) => bytes.filled(),
            Self::Object(bytes) => bytes,
        }
    }
}

/// What an object's digests need of one stripe, besides the MD5. Stripes are encoded in parallel, so
/// these are kept until they can be added in order.
pub(crate) struct StripeChecksums {
    crc64: u64,
    data_bytes: u64,
    encoded_block_crcs: Vec<u8>,
}

impl StripeChecksums {
    pub(crate) fn of(stripe: &EncodedStripe) -> Self {
        Self {
            crc64: stripe.object_crc64(0),
            data_bytes: stripe.data_bytes() as u64,
            encoded_block_crcs: stripe
                .data_block_checksums()
                .flat_map(u64::to_le_bytes)
                .collect(),
        }
    }
}

/// Computes one object's ETag incrementally, stripe by stripe.
pub(crate) struct EtagHasher {
    /// Running CRC-64/NVME. `None` if it is not needed, or if the MD5 threads compute it.
    crc64: Option<u64>,
    fast_etag_hasher: Option<Box<blake3::Hasher>>,
    /// `None` if no MD5 is needed.
    md5_stream: Option<lanes::Md5Stream<HashInputChunk>>,
    is_random: bool,
    plaintext_queue: PlaintextQueue,
}

/// Handle to one stripe's queued MD5 work.
pub(crate) type PendingHash = lanes::PendingHash<HashInputChunk>;

/// The hashing thread has exited, which indicates a bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("failed to compute the MD5 for an object's ETag: the hashing thread has exited")]
pub(crate) struct HashError;

impl EtagFactory {
    pub(crate) fn start(kind: EtagKind, counters: Arc<GatewayCounters>) -> std::io::Result<Self> {
        Ok(Self {
            kind,
            md5_threads: lanes::Md5Threads::start(counters)?,
        })
    }

    /// Starts hashing an object of `object_bytes` bytes.
    pub(crate) fn new_hasher(&self, object_bytes: u64, options: EtagOptions) -> EtagHasher {
        let EtagOptions {
            needs_md5,
            needs_crc64,
            uses_random_etag,
            wants_fast_etag,
            is_encrypted,
        } = options;
        let uses_fast_etag = (wants_fast_etag || self.kind == EtagKind::Fast) && !uses_random_etag;
        let fast_etag_hasher = uses_fast_etag.then(|| Box::new(new_fast_etag_hasher(object_bytes)));
        let computes_md5 = needs_md5 || !(uses_fast_etag || uses_random_etag);
        let md5_thread_computes_crc = is_encrypted && computes_md5 && !uses_fast_etag;
        let md5_stream = computes_md5.then(|| {
            self.md5_threads
                .open_stream(needs_crc64 && md5_thread_computes_crc)
        });
        EtagHasher {
            crc64: (needs_crc64 && !md5_thread_computes_crc).then_some(0),
            fast_etag_hasher,
            md5_stream,
            is_random: uses_random_etag,
            plaintext_queue: PlaintextQueue::default(),
        }
    }

    /// Computes the digests of an object that is entirely in memory. The result is the same as if
    /// the object were encoded as a single stripe and passed to an [`EtagHasher`].
    pub(crate) fn digest_bytes(
        &self,
        bytes: &[u8],
        options: EtagOptions,
        counters: &GatewayCounters,
    ) -> ComputedDigests {
        let compute_md5 = || {
            let mut md5 = Md5::new();
            md5.update(bytes);
            md5.finish()
        };
        let crc64 = options.needs_crc64.then(|| crc64(bytes));
        let kind = if options.wants_fast_etag {
            EtagKind::Fast
        } else {
            self.kind
        };
        counters.hash.time_closure(|| match kind {
            _ if options.uses_random_etag => ComputedDigests {
                etag: random_etag(),
                md5: options.needs_md5.then(compute_md5),
                crc64,
            },
            EtagKind::Md5 => {
                let md5 = compute_md5();
                ComputedDigests {
                    etag: ETag { md5, parts: None },
                    md5: Some(md5),
                    crc64,
                }
            }
            EtagKind::Fast => ComputedDigests {
                etag: fast_etag_of_bytes(bytes),
                md5: options.needs_md5.then(compute_md5),
                crc64,
            },
        })
    }
}

impl EtagHasher {
    /// Adds the checksums of the next stripe.
    pub(crate) fn add_stripe(&mut self, checksums: &StripeChecksums) {
        self.crc64 = self
            .crc64
            .map(|crc| crc64_combine(crc, checksums.crc64, checksums.data_bytes));
        if let Some(hasher) = &mut self.fast_etag_hasher {
            hasher.update(&checksums.encoded_block_crcs);
        }
    }

    /// Adds all plaintext of an object that shares a stripe.
    pub(crate) async fn add_object(&mut self, bytes: &Arc<Vec<u8>>) -> Result<(), HashError> {
        self.crc64 = self.crc64.map(|_| crc64(bytes));
        if let Some(hasher) = &mut self.fast_etag_hasher {
            add_block_crcs(hasher, bytes);
        }
        let Some(submitter) = self.submitter() else {
            return Ok(());
        };
        let pending_hash = submitter
            .0
            .submit(0, [HashInputChunk::Object(Arc::clone(bytes))]);
        pending_hash.wait().await.then_some(()).ok_or(HashError)
    }

    /// Adds the plaintext of the next package of an encrypted object. A package is the unit of
    /// encryption, like a TLS record. Waits while too many packages are queued for hashing.
    pub(crate) async fn add_plaintext(&mut self, package: PooledBuffer) -> Result<(), HashError> {
        if self.crc64.is_some() || self.fast_etag_hasher.is_some() {
            let package_crc = crc64(package.filled());
            self.crc64 = self.crc64.map(|previous_crc| {
                crc64_combine(previous_crc, package_crc, package.filled().len() as u64)
            });
            if let Some(hasher) = &mut self.fast_etag_hasher {
                hasher.update(&package_crc.to_le_bytes());
            }
        }
        match self.submitter() {
            Some(submitter) => self.plaintext_queue.push(package, &submitter).await,
            None => Ok(()),
        }
    }

    /// If an MD5 is needed, returns the submitter with which the caller must queue every stripe.
    pub(crate) fn submitter(&self) -> Option<StripeSubmitter> {
        self.md5_stream
            .as_ref()
            .map(|stream| StripeSubmitter(stream.submitter()))
    }

    /// Returns the digests. All submitted stripes must have been hashed.
    pub(crate) async fn finish(mut self) -> Result<ComputedDigests, HashError> {
        if let Some(submitter) = self.submitter() {
            self.plaintext_queue.finish(&submitter).await?;
        }
        let stream_digests = self
            .md5_stream
            .map(|stream| stream.finish().ok_or(HashError))
            .transpose()?;
        let (md5, crc64) = stream_digests.map_or((None, None), |(md5, crc64)| (Some(md5), crc64));
        let fast_etag = self
            .fast_etag_hasher
            .map(|hasher| finalize_fast_etag(&hasher));
        let etag = self
            .is_random
            .then(random_etag)
            .or(fast_etag)
            .or(md5.map(|md5| ETag { md5, parts: None }))
            .ok_or(HashError)?;
        Ok(ComputedDigests {
            etag,
            md5,
            crc64: self.crc64.or(crc64),
        })
    }
}

fn random_etag() -> ETag {
    ETag {
        md5: rand::random(),
        parts: None,
    }
}

fn new_fast_etag_hasher(object_bytes: u64) -> blake3::Hasher {
    let mut hasher = blake3::Hasher::new_derive_key(FAST_ETAG_CONTEXT);
    hasher.update(&object_bytes.to_le_bytes());
    hasher
}

fn finalize_fast_etag(hasher: &blake3::Hasher) -> ETag {
    let mut etag_bytes = [0; 16];
    hasher.finalize_xof().fill(&mut etag_bytes);
    ETag {
        md5: etag_bytes,
        parts: Some(1),
    }
}

/// Computes the fast ETag of at most one stripe of data.
fn fast_etag_of_bytes(bytes: &[u8]) -> ETag {
    let mut hasher = new_fast_etag_hasher(bytes.len() as u64);
    add_block_crcs(&mut hasher, bytes);
    finalize_fast_etag(&hasher)
}

/// Adds the CRCs that `bytes` would have in a stripe of their own, whose data shards are zero-padded.
fn add_block_crcs(hasher: &mut blake3::Hasher, bytes: &[u8]) {
    let Some(geometry) = StripeGeometry::new(bytes.len()) else {
        return;
    };
    for shard_index in 0..DATA_SHARDS {
        let mut shard = Cow::from(
            bytes
                .get(geometry.shard_data_range(shard_index))
                .unwrap_or_default(),
        );
        if shard.len() < geometry.shard_bytes {
            shard.to_mut().resize(geometry.shard_bytes, 0);
        }
        for crc in block_sums(&shard).iter() {
            hasher.update(&crc.to_le_bytes());
        }
    }
}

/// Submits one object's stripes to the MD5 threads.
#[derive(Clone)]
pub(crate) struct StripeSubmitter(lanes::RunSubmitter<HashInputChunk>);

impl StripeSubmitter {
    /// Queues a stripe. `stripe_number` counts from 0. Each stripe must be submitted exactly once,
    /// but the order does not matter.
    pub(crate) fn submit(&self, stripe_number: usize, stripe: &AddressedStripe) -> PendingHash {
        self.0.submit(
            stripe_number,
            stripe.object_chunks().map(HashInputChunk::Stripe),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::buffer_pool::BufferPool;
    use crate::stripe::{StripeBuilder, buffer_sizes};
    use tenfour_rdma::{ClusterKey, Domain, DomainConfig, Provider};
    use tenfour_types::limits::TOTAL_SHARDS;
    use tenfour_types::{DiskId, Epoch, LeaseId, MetaGroupId, StripeId};

    const MD5_AND_CRC64_OPTIONS: EtagOptions = EtagOptions {
        needs_md5: true,
        needs_crc64: true,
        uses_random_etag: false,
        is_encrypted: false,
        wants_fast_etag: false,
    };

    #[tokio::test]
    async fn encrypted_object_etag_is_plaintext_md5_or_random() {
        let counters = Arc::<GatewayCounters>::default();
        let etag_factory = EtagFactory::start(EtagKind::Md5, counters.clone()).unwrap();
        let bytes: Vec<u8> = (0..5_000_000)
            .map(|index| (index * 7 % 251) as u8)
            .collect();
        let expected_digests = etag_factory.digest_bytes(&bytes, MD5_AND_CRC64_OPTIONS, &counters);
        let mut seen_etags = Vec::new();
        let pool = BufferPool::new(65_508);
        for (needs_md5, needs_crc64, uses_random_etag) in [
            (false, true, false),
            (true, true, true),
            (false, false, true),
            (false, true, true),
        ] {
            let options = EtagOptions {
                needs_md5,
                needs_crc64,
                uses_random_etag,
                is_encrypted: true,
                wants_fast_etag: false,
            };
            let mut hasher = etag_factory.new_hasher(bytes.len() as u64, options);
            for chunk in bytes.chunks(65_508) {
                let mut package = pool.take(chunk.len());
                package.unfilled_space(chunk.len()).copy_from_slice(chunk);
                package.mark_filled(chunk.len());
                hasher.add_plaintext(package).await.unwrap();
                let pending_count = hasher.plaintext_queue.pending_package_count();
                assert!(
                    pending_count <= 136,
                    "too many packages await hashing: {pending_count}"
                );
            }
            let digests = hasher.finish().await.unwrap();
            assert_eq!(
                digests.crc64,
                expected_digests.crc64.filter(|_| needs_crc64)
            );
            assert_eq!(
                digests.md5,
                (needs_md5 || !uses_random_etag).then_some(expected_digests.etag.md5)
            );
            assert_eq!(digests.etag == expected_digests.etag, !uses_random_etag);
            assert!(!seen_etags.contains(&digests.etag) && digests.etag.parts.is_none());
            seen_etags.push(digests.etag);
        }
        let random_digests = etag_factory.digest_bytes(
            &bytes,
            EtagOptions {
                needs_md5: false,
                uses_random_etag: true,
                ..MD5_AND_CRC64_OPTIONS
            },
            &counters,
        );
        assert!(
            random_digests.md5.is_none()
                && !seen_etags.contains(&random_digests.etag)
                && random_digests.crc64 == expected_digests.crc64
        );
    }

    #[tokio::test]
    async fn buffered_and_striped_objects_have_same_etag() {
        let config =
            DomainConfig::new(Provider::Shm, "etag-test", ClusterKey::generate(), 16 << 20);
        let domain = Domain::open(config).unwrap();
        let counters = Arc::<GatewayCounters>::default();
        let stripe_id = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter: 1,
        };
        for kind in [EtagKind::Md5, EtagKind::Fast] {
            let etag_factory = EtagFactory::start(kind, counters.clone()).unwrap();
            for length in [1_usize, 3904, 3905, 39_040, 39_041, 64 << 10] {
                let bytes: Vec<u8> = (0..length).map(|index| (index * 7 % 251) as u8).collect();
                let geometry = StripeGeometry::new(length).unwrap();
                let buffers = buffer_sizes(geometry)
                    .into_iter()
                    .map(|buffer_bytes| domain.pool().try_lease(buffer_bytes).unwrap());
                let mut builder = StripeBuilder::new(buffers.collect(), geometry).unwrap();
                builder.append(&bytes);
                assert!(builder.is_full());
                let mut hasher = etag_factory.new_hasher(length as u64, MD5_AND_CRC64_OPTIONS);
                let encoded_stripe = builder
                    .encode(stripe_id, &*tenfour_erasure::best_codec())
                    .unwrap();
                hasher.add_stripe(&StripeChecksums::of(&encoded_stripe));
                let submitter = hasher.submitter().unwrap();
                let stripe = encoded_stripe
                    .write_headers(&[DiskId(1); TOTAL_SHARDS], Epoch(1))
                    .unwrap();
                assert!(submitter.submit(0, &stripe).wait().await);
                let buffered_digests =
                    etag_factory.digest_bytes(&bytes, MD5_AND_CRC64_OPTIONS, &counters);
                assert_eq!(buffered_digests, hasher.finish().await.unwrap(), "{length}");
            }
        }
    }
}
