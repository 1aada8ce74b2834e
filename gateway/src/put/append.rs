//! What an append adds to the PUT protocol: the body's CRCs of every kind. The metadata group picks
//! the one that continues the object's checksum.

use tenfour_encryption::DataKey;
use tenfour_ops::checksum::{ALL_KINDS, MultiChecksumHasher, is_combinable};
use tenfour_ops::transfer::{BodySummary, ComputedDigests, ObjectSource, SourceError};
use tenfour_rdma::Buffer;
use tenfour_types::Checksum;

pub(super) struct AppendBody<'a> {
    source: &'a mut dyn ObjectSource,
    hasher: MultiChecksumHasher,
    /// Empty until the body has been verified.
    pub(super) crcs: Vec<Checksum>,
}

impl<'a> AppendBody<'a> {
    pub(super) fn new(source: &'a mut dyn ObjectSource) -> Self {
        let kinds = ALL_KINDS.into_iter().filter(|kind| is_combinable(*kind));
        Self {
            source,
            hasher: MultiChecksumHasher::new(kinds),
            crcs: Vec::new(),
        }
    }
}

#[async_trait::async_trait]
impl ObjectSource for AppendBody<'_> {
    fn size(&self) -> u64 {
        self.source.size()
    }

    fn is_size_exact(&self) -> bool {
        self.source.is_size_exact()
    }

    async fn wait_for_data(&mut self) -> Result<(), SourceError> {
        self.source.wait_for_data().await
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        let read_bytes = self.source.read(buffer).await?;
        self.hasher.update(&buffer[..read_bytes]);
        Ok(read_bytes)
    }

    fn receives_in_place(&self) -> bool {
        self.source.receives_in_place()
    }

    async fn offer_buffer(&mut self, offset: u64, buffer: Buffer) -> bool {
        self.source.offer_buffer(offset, buffer).await
    }

    async fn receive_in_place(&mut self) -> Result<Buffer, SourceError> {
        let part = self.source.receive_in_place().await?;
        self.hasher.update(&part);
        Ok(part)
    }

    fn wants_md5(&self) -> bool {
        self.source.wants_md5()
    }

    /// The object's ETag cannot be an MD5 anyway.
    fn needs_random_etag(&self) -> bool {
        true
    }

    fn data_key(&self) -> Option<&DataKey> {
        self.source.data_key()
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        let summary = self.source.finish(digests).await?;
        let hasher = std::mem::replace(&mut self.hasher, MultiChecksumHasher::new([]));
        self.crcs = hasher.finish(&digests);
        Ok(summary)
    }
}
