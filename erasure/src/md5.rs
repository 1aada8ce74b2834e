//! MD5 of one stream, or of many streams in parallel. MD5 is needed because S3 clients expect it as
//! an object's ETag. tenfour does not rely on it for security, and detects tampering with BLAKE3.
//!
//! MD5 of a single stream takes 40 times as long as erasure coding the same data. However, hashing
//! 16 streams takes hardly longer than hashing one. Callers with several streams should therefore
//! pass them to [`Md5Lanes::update`] together. The caller must collect those streams itself,
//! because this module starts no threads and queues no input.
//!
//! Invariant: the digest follows RFC 1321, no matter how the input is split or interleaved with
//! other streams.

use std::fmt;

use crate::checksum::{crc64, crc64_combine};
use crate::kernel::md5::{self as kernel, BLOCK_BYTES, Kernel, LANES_MAX, Md5State};

/// Incremental MD5 of one stream.
#[derive(Clone)]
pub struct Md5 {
    chain: Md5State,
    /// Buffers the `total_bytes % 64` bytes after the last whole block.
    partial_block: [u8; BLOCK_BYTES],
    total_bytes: u64,
}

impl Md5 {
    /// Creates the state for an empty stream.
    #[must_use]
    pub const fn new() -> Self {
        let initial_chaining_value = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];
        Self {
            chain: initial_chaining_value,
            partial_block: [0; BLOCK_BYTES],
            total_bytes: 0,
        }
    }

    /// Hashes the next bytes of the stream.
    pub fn update(&mut self, bytes: &[u8]) {
        let unconsumed_bytes = self.fill_partial_block(bytes);
        let (whole_blocks, tail) = unconsumed_bytes
            .split_at(unconsumed_bytes.len() - unconsumed_bytes.len() % BLOCK_BYTES);
        kernel::compress(&mut self.chain, whole_blocks);
        self.total_bytes = self.total_bytes.wrapping_add(whole_blocks.len() as u64);
        self.start_partial_block(tail);
    }

    /// Like [`update`](Self::update), but also extends the stream's CRC-64/NVME over `bytes`, and
    /// returns the new CRC. `previous_crc` is the CRC of the stream so far. The CRC adds little to
    /// the cost of the MD5.
    #[must_use]
    pub fn update_with_crc(&mut self, bytes: &[u8], previous_crc: u64) -> u64 {
        let rest = self.fill_partial_block(bytes);
        let (consumed_prefix, unconsumed_bytes) = bytes.split_at(bytes.len() - rest.len());
        let (whole_blocks, tail) = unconsumed_bytes
            .split_at(unconsumed_bytes.len() - unconsumed_bytes.len() % BLOCK_BYTES);
        let crc_after_prefix = crc64_combine(
            previous_crc,
            crc64(consumed_prefix),
            consumed_prefix.len() as u64,
        );
        let crc_after_blocks =
            kernel::compress_with_crc(&mut self.chain, whole_blocks, crc_after_prefix);
        self.total_bytes = self.total_bytes.wrapping_add(whole_blocks.len() as u64);
        self.start_partial_block(tail);
        crc64_combine(crc_after_blocks, crc64(tail), tail.len() as u64)
    }

    /// Former name of [`Self::update_with_crc`].
    #[deprecated(note = "renamed to `update_with_crc`")]
    #[must_use]
    pub fn update_summed(&mut self, bytes: &[u8], previous_crc: u64) -> u64 {
        self.update_with_crc(bytes, previous_crc)
    }

    /// Returns the digest.
    #[must_use]
    pub fn finish(mut self) -> [u8; 16] {
        let length_bits = self.total_bytes.wrapping_mul(8);
        let mut padding = [0; 2 * BLOCK_BYTES];
        padding[0] = 0x80;
        // The padding is one 0x80 byte followed by zeros. It ends 8 bytes before a block boundary,
        // and the message length fills those 8 bytes.
        let two_block_padding_len = BLOCK_BYTES + (BLOCK_BYTES - 8) - self.partial_block_len();
        let padding_len = if two_block_padding_len > BLOCK_BYTES {
            two_block_padding_len - BLOCK_BYTES
        } else {
            two_block_padding_len
        };
        padding[padding_len..padding_len + 8].copy_from_slice(&length_bits.to_le_bytes());
        self.update(&padding[..padding_len + 8]);
        let mut digest = [0; 16];
        for (chunk, word) in digest.chunks_exact_mut(4).zip(self.chain) {
            chunk.copy_from_slice(&word.to_le_bytes());
        }
        digest
    }

    const fn partial_block_len(&self) -> usize {
        (self.total_bytes % BLOCK_BYTES as u64) as usize
    }

    /// Appends bytes to the buffered partial block, if there is one, and hashes that block once it
    /// is full. Returns the unconsumed bytes. If any bytes are unconsumed, no partial block remains
    /// buffered.
    fn fill_partial_block<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let buffered_len = self.partial_block_len();
        if buffered_len == 0 {
            return bytes;
        }
        let (consumed_bytes, unconsumed_bytes) =
            bytes.split_at(bytes.len().min(BLOCK_BYTES - buffered_len));
        self.partial_block[buffered_len..buffered_len + consumed_bytes.len()]
            .copy_from_slice(consumed_bytes);
        self.total_bytes = self.total_bytes.wrapping_add(consumed_bytes.len() as u64);
        if self.partial_block_len() == 0 && !consumed_bytes.is_empty() {
            kernel::compress(&mut self.chain, &self.partial_block);
        }
        unconsumed_bytes
    }

    /// Buffers `tail` as the new partial block. `tail` must be shorter than a block, and must be
    /// empty if a partial block is already buffered.
    fn start_partial_block(&mut self, tail: &[u8]) {
        if !tail.is_empty() {
            self.partial_block[..tail.len()].copy_from_slice(tail);
            self.total_bytes = self.total_bytes.wrapping_add(tail.len() as u64);
        }
    }
}

impl Default for Md5 {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Md5 {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Md5 of {} bytes", self.total_bytes)
    }
}

/// Hashes several streams in parallel, one per SIMD lane.
#[derive(Debug)]
pub struct Md5Lanes {
    kernel: Box<dyn Kernel>,
}

impl Md5Lanes {
    /// Returns the fastest hasher that runs on this machine and passes a self-test.
    #[must_use]
    pub fn best() -> Self {
        let verified_kernel = Self::all().into_iter().find(Self::passes_self_test);
        verified_kernel.unwrap_or_else(|| Self {
            kernel: Box::new(kernel::Portable4),
        })
    }

    /// Whether this hasher gives the same digests as sequential hashing. This is checked at run
    /// time, because its SIMD code may never have been tested on this processor. Wrong digests
    /// would cause valid uploads to be rejected.
    fn passes_self_test(&self) -> bool {
        let test_pattern: Vec<u8> = (0..=u8::MAX)
            .cycle()
            .map(|byte| byte.wrapping_mul(167))
            .take(1024)
            .collect();
        let inputs: Vec<&[u8]> = (0..self.lanes())
            .filter_map(|lane| test_pattern.get(lane * 7..lane * 7 + 640))
            .collect();
        let mut streams = vec![Md5::new(); inputs.len()];
        self.update(
            &mut streams
                .iter_mut()
                .zip(inputs.iter().copied())
                .collect::<Vec<_>>(),
        );
        streams
            .into_iter()
            .zip(inputs)
            .all(|(parallel_md5, input)| {
                let mut sequential_md5 = Md5::new();
                sequential_md5.update(input);
                parallel_md5.finish() == sequential_md5.finish()
            })
    }

    /// Returns one hasher for each instruction set that this machine supports, fastest first.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let mut kernels: Vec<Box<dyn Kernel>> = vec![Box::new(kernel::Portable4)];
        #[cfg(target_arch = "x86_64")]
        {
            kernels
                .extend(kernel::Avx2::detect().map(|kernel| Box::new(kernel) as Box<dyn Kernel>));
            kernels
                .extend(kernel::Avx512::detect().map(|kernel| Box::new(kernel) as Box<dyn Kernel>));
        }
        #[cfg(target_arch = "aarch64")]
        kernels.extend(kernel::Neon::detect().map(|kernel| Box::new(kernel) as Box<dyn Kernel>));
        kernels
            .into_iter()
            .rev()
            .map(|kernel| Self { kernel })
            .collect()
    }

    /// Returns the name of the instruction set that this hasher uses.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.kernel.name()
    }

    /// Returns the number of streams that are hashed in parallel.
    #[must_use]
    pub fn lanes(&self) -> usize {
        self.kernel.lanes()
    }

    /// Hashes the next bytes of each stream. This is equivalent to calling [`Md5::update`] on each
    /// stream, but faster. It is fastest with at most [`Md5Lanes::lanes`] streams and inputs of
    /// equal length.
    pub fn update(&self, streams: &mut [(&mut Md5, &[u8])]) {
        for (md5, bytes) in streams.iter_mut() {
            *bytes = md5.fill_partial_block(bytes);
        }
        while self.hash_next_blocks(streams) {}
        for (md5, bytes) in streams {
            md5.start_partial_block(bytes);
        }
    }

    /// Selects up to one stream per lane, and hashes the same number of blocks from each. The
    /// selected stream with the least input determines that number. Returns false if no stream has
    /// a whole block left.
    fn hash_next_blocks(&self, streams: &mut [(&mut Md5, &[u8])]) -> bool {
        let whole_blocks_len = |bytes: &[u8]| bytes.len() / BLOCK_BYTES * BLOCK_BYTES;
        let has_whole_block = |stream: &&mut (&mut Md5, &[u8])| stream.1.len() >= BLOCK_BYTES;
        let mut selected_streams: Vec<_> = streams
            .iter_mut()
            .filter(has_whole_block)
            .take(self.lanes())
            .collect();
        let stream_count = selected_streams.len();
        match selected_streams.as_mut_slice() {
            [] => false,
            // There are too few streams for the SIMD kernel to be faster, so hash the first stream
            // on its own.
            [(md5, bytes), other_streams @ ..]
                if other_streams.len() + 1 < self.kernel.min_streams() =>
            {
                let (blocks, rest) = bytes.split_at(whole_blocks_len(bytes));
                md5.update(blocks);
                *bytes = rest;
                true
            }
            selected_streams => {
                let bytes_per_stream = selected_streams
                    .iter()
                    .map(|(_, bytes)| whole_blocks_len(bytes))
                    .min()
                    .unwrap_or_default();
                let mut chaining_values = [Md5State::default(); LANES_MAX];
                let mut lane_inputs: [&[u8]; LANES_MAX] = [&[]; LANES_MAX];
                for ((chaining_value, input), (md5, bytes)) in chaining_values
                    .iter_mut()
                    .zip(&mut lane_inputs)
                    .zip(&mut *selected_streams)
                {
                    (*input, *bytes) = bytes.split_at(bytes_per_stream);
                    *chaining_value = md5.chain;
                }
                self.kernel.advance(
                    &mut chaining_values[..stream_count],
                    &lane_inputs[..stream_count],
                );
                for (chaining_value, (md5, _)) in chaining_values.into_iter().zip(selected_streams)
                {
                    md5.chain = chaining_value;
                    md5.total_bytes = md5.total_bytes.wrapping_add(bytes_per_stream as u64);
                }
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ::md5::{Digest as _, Md5 as ReferenceMd5};
    use proptest::prelude::*;

    use super::*;

    fn reference_digest(bytes: &[u8]) -> [u8; 16] {
        ReferenceMd5::digest(bytes).into()
    }

    fn test_bytes(length: usize, seed: u64) -> Vec<u8> {
        (0..length as u64)
            .map(|i| (i.wrapping_add(seed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 41) as u8)
            .collect()
    }

    #[test]
    fn digests_match_rfc_1321_test_vectors() {
        let md5_hex = |text: &str| {
            let mut md5 = Md5::new();
            md5.update(text.as_bytes());
            md5.finish()
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        assert_eq!(md5_hex(""), "d41d8cd98f00b204e9800998ecf8427e");
        assert_eq!(md5_hex("abc"), "900150983cd24fb0d6963f7d28e17f72");
        assert_eq!(
            md5_hex("abcdefghijklmnopqrstuvwxyz"),
            "c3fcd3d76192e4007dfb496cca67e13b"
        );
        assert_eq!(
            md5_hex(&"1234567890".repeat(8)),
            "57edf4a22be3c955ac49da2e2107b67a"
        );
    }

    #[test]
    fn digest_is_correct_around_block_boundaries() {
        for length in 0..300 {
            let bytes = test_bytes(length, 1);
            let mut md5 = Md5::new();
            md5.update(&bytes);
            assert_eq!(md5.finish(), reference_digest(&bytes), "{length} bytes");
        }
    }

    #[test]
    fn all_kernels_pass_self_test() {
        assert!(Md5Lanes::all().iter().all(Md5Lanes::passes_self_test));
        assert_eq!(Md5Lanes::best().name(), Md5Lanes::all()[0].name());
    }

    #[test]
    fn all_kernels_handle_any_stream_count() {
        for parallel_hasher in Md5Lanes::all() {
            for stream_count in 0..=2 * LANES_MAX + 1 {
                let inputs: Vec<Vec<u8>> = (0..stream_count)
                    .map(|stream_index| test_bytes(64 * 7, stream_index as u64))
                    .collect();
                let mut streams = vec![Md5::new(); stream_count];
                let mut stream_updates: Vec<_> = streams
                    .iter_mut()
                    .zip(inputs.iter().map(Vec::as_slice))
                    .collect();
                parallel_hasher.update(&mut stream_updates);
                for (md5, input) in streams.into_iter().zip(&inputs) {
                    assert_eq!(
                        md5.finish(),
                        reference_digest(input),
                        "kernel {} computed a wrong digest with {stream_count} streams",
                        parallel_hasher.name()
                    );
                }
            }
        }
    }

    proptest! {
        #[test]
        fn combined_update_gives_correct_md5_and_crc(length in 0..2000_usize, split_points: [prop::sample::Index; 2]) {
            let bytes = test_bytes(length, 3);
            let [a, b] = split_points.map(|split_point| split_point.index(length + 1));
            let mut md5 = Md5::new();
            let mut crc = 0;
            for chunk in [&bytes[..a.min(b)], &bytes[a.min(b)..a.max(b)], &bytes[a.max(b)..]] {
                crc = md5.update_with_crc(chunk, crc);
            }
            prop_assert_eq!((md5.finish(), crc), (reference_digest(&bytes), crc64(&bytes)));
        }

        #[test]
        fn digest_is_independent_of_chunk_boundaries(length in 0..2000_usize, split_points in prop::collection::vec(any::<prop::sample::Index>(), 0..6)) {
            let bytes = test_bytes(length, 7);
            let mut offsets: Vec<usize> = split_points.iter().map(|split_point| split_point.index(length + 1)).chain([0, length]).collect();
            offsets.sort_unstable();
            let mut md5 = Md5::new();
            for pair in offsets.windows(2) {
                md5.update(&bytes[pair[0]..pair[1]]);
            }
            prop_assert_eq!(md5.finish(), reference_digest(&bytes));
        }

        #[test]
        fn parallel_streams_match_sequential_digests(
            lengths in prop::collection::vec(prop::collection::vec(prop_oneof![0..200_usize, Just(64), Just(640), 0..3000_usize], 0..5), 0..40),
            seed in any::<u64>(),
        ) {
            for lanes in Md5Lanes::all() {
                let mut streams = vec![Md5::new(); lengths.len()];
                let inputs: Vec<Vec<u8>> =
                    lengths.iter().enumerate().map(|(stream, chunk_lengths)| test_bytes(chunk_lengths.iter().sum(), seed ^ stream as u64)).collect();
                let mut offsets = vec![0; lengths.len()];
                for round in 0..5 {
                    let mut stream_updates = Vec::new();
                    for ((md5, input), (chunk_lengths, offset)) in streams.iter_mut().zip(&inputs).zip(lengths.iter().zip(&mut offsets)) {
                        if let Some(length) = chunk_lengths.get(round) {
                            stream_updates.push((md5, &input[*offset..*offset + length]));
                            *offset += length;
                        }
                    }
                    lanes.update(&mut stream_updates);
                }
                for (md5, input) in streams.into_iter().zip(&inputs) {
                    prop_assert_eq!(md5.finish(), reference_digest(input), "{}", lanes.name());
                }
            }
        }
    }
}
