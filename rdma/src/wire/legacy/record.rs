//! Encrypts a byte stream for peers that run the legacy release (commit be64bb09), which has no
//! TLS. The stream is a sequence of records, each encrypted separately. All numbers are
//! little-endian.
//!
//! ```text
//! record = plaintext length (4 bytes; 1 to 16,384) ‖ AES-256-GCM ciphertext ‖ tag (16 bytes)
//! nonce  = 4 zero bytes ‖ record number in this direction (8 bytes; starts at 0)
//! AAD    = the plaintext length
//! key    = expand(secret, "key"), 32 bytes
//! ```
//!
//! After every 2^20 records, `secret` is replaced by `expand(secret, "next")`, and the key is
//! derived again. No key therefore encrypts more than 16 GiB.
//!
//! A modified, replayed, dropped or reordered record fails authentication and ends the stream.
//! Records are limited to 16 KiB so that each stays in a core's L1 cache while it is copied,
//! encrypted and copied again.

use crate::wire::keys::RecordKeys;
use aws_lc_rs::aead::Aad;
use std::io;
use std::ops::Range;

pub(crate) const PLAINTEXT_BYTES_MAX: usize = 16 << 10;
const HEADER_BYTES: usize = 4;
const TAG_BYTES: usize = 16;
/// Bytes that a record adds to its plaintext.
const OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;
/// Capacity of the receive buffer, in full-size records.
const RECEIVE_BUFFER_RECORDS: usize = 8;

/// Encrypts outgoing records.
pub struct Sealer(RecordKeys);

impl Sealer {
    pub(crate) fn new(keys: RecordKeys) -> Self {
        Self(keys)
    }

    /// Encrypts the concatenation of `parts` into records, and appends them to `out`. Returns the
    /// number of input bytes consumed.
    ///
    /// Stops when the input ends, or once at least `input_limit_bytes` bytes are consumed. The
    /// limit is checked only between records, so it can be exceeded.
    pub fn seal<'a>(
        &mut self,
        parts: impl IntoIterator<Item = &'a [u8]>,
        input_limit_bytes: usize,
        out: &mut Vec<u8>,
    ) -> usize {
        let mut parts = parts.into_iter();
        let mut part = &[][..];
        let mut consumed_bytes = 0;
        while consumed_bytes < input_limit_bytes {
            let record_start = out.len();
            out.extend_from_slice(&[0; HEADER_BYTES]);
            let mut remaining_capacity = PLAINTEXT_BYTES_MAX;
            while remaining_capacity > 0 {
                if part.is_empty() {
                    match parts.next() {
                        Some(next_part) => part = next_part,
                        None => break,
                    }
                }
                let (head, tail) = part.split_at(part.len().min(remaining_capacity));
                out.extend_from_slice(head);
                (part, remaining_capacity) = (tail, remaining_capacity - head.len());
            }
            let plaintext_len = PLAINTEXT_BYTES_MAX - remaining_capacity;
            if plaintext_len == 0 {
                out.truncate(record_start);
                break;
            }
            self.finish_record(out, record_start, plaintext_len);
            consumed_bytes += plaintext_len;
        }
        consumed_bytes
    }

    /// Finishes the record that starts at `record_start` in `out`. Fills in its header, encrypts it
    /// in place and appends the tag.
    #[allow(clippy::expect_used)] // AES-GCM's length limit is far above the size of a record.
    fn finish_record(&mut self, out: &mut Vec<u8>, record_start: usize, plaintext_len: usize) {
        let header = (plaintext_len as u32).to_le_bytes();
        let (key, nonce) = self.0.next_key_and_nonce();
        let (header_space, plaintext) = out[record_start..].split_at_mut(HEADER_BYTES);
        header_space.copy_from_slice(&header);
        let tag = key
            .seal_in_place_separate_tag(nonce, Aad::from(header), plaintext)
            .expect("a record is within AES-GCM's length limit");
        out.extend_from_slice(tag.as_ref());
    }
}

/// Decrypts incoming records.
pub struct Opener {
    keys: RecordKeys,
    buffer: Box<[u8]>,
    /// The range of `buffer` that is received but not yet decrypted.
    ciphertext_range: Range<usize>,
    /// The range of `buffer` that is decrypted but not yet consumed. It precedes
    /// `ciphertext_range`.
    plaintext_range: Range<usize>,
}

impl Opener {
    pub(crate) fn new(keys: RecordKeys) -> Self {
        let buffer = vec![0; RECEIVE_BUFFER_RECORDS * (PLAINTEXT_BYTES_MAX + OVERHEAD_BYTES)]
            .into_boxed_slice();
        Self {
            keys,
            buffer,
            ciphertext_range: 0..0,
            plaintext_range: 0..0,
        }
    }

    /// Returns the next decrypted bytes without consuming them, like `BufRead::fill_buf`. The slice
    /// is empty only at end of stream.
    ///
    /// Calls `read_ciphertext` to read ciphertext from the stream, and propagates its errors. After
    /// `WouldBlock`, the call can be retried.
    pub fn fill(
        &mut self,
        mut read_ciphertext: impl FnMut(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<&[u8]> {
        while self.plaintext_range.is_empty() && !self.decrypt_next_record()? {
            self.buffer.copy_within(self.ciphertext_range.clone(), 0);
            self.ciphertext_range = 0..self.ciphertext_range.len();
            match read_ciphertext(&mut self.buffer[self.ciphertext_range.end..])? {
                0 if self.ciphertext_range.is_empty() => return Ok(&[]),
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                received_len => self.ciphertext_range.end += received_len,
            }
        }
        Ok(&self.buffer[self.plaintext_range.clone()])
    }

    /// Consumes the first `byte_count` bytes of the slice that [`Opener::fill`] returned.
    pub fn consume(&mut self, byte_count: usize) {
        self.plaintext_range.start =
            (self.plaintext_range.start + byte_count).min(self.plaintext_range.end);
    }

    /// Decrypts the next record. Returns false if it has not been fully received.
    fn decrypt_next_record(&mut self) -> io::Result<bool> {
        let ciphertext = &mut self.buffer[self.ciphertext_range.clone()];
        let Some((header, rest)) = ciphertext.split_first_chunk_mut::<HEADER_BYTES>() else {
            return Ok(false);
        };
        let plaintext_len = u32::from_le_bytes(*header) as usize;
        if !(1..=PLAINTEXT_BYTES_MAX).contains(&plaintext_len) {
            return Err(authentication_error());
        }
        let Some(ciphertext_and_tag) = rest.get_mut(..plaintext_len + TAG_BYTES) else {
            return Ok(false);
        };
        let (key, nonce) = self.keys.next_key_and_nonce();
        key.open_in_place(nonce, Aad::from(*header), ciphertext_and_tag)
            .map_err(|_| authentication_error())?;
        let plaintext_start = self.ciphertext_range.start + HEADER_BYTES;
        self.plaintext_range = plaintext_start..plaintext_start + plaintext_len;
        self.ciphertext_range.start += plaintext_len + OVERHEAD_BYTES;
        Ok(true)
    }
}

fn authentication_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "failed to authenticate an encrypted record: the connection's data was corrupted or tampered with",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::keys::RECORDS_PER_KEY;
    use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};
    use proptest::prelude::*;

    fn cipher_pair() -> (Sealer, Opener) {
        let make_keys = || RecordKeys::new(Prk::new_less_safe(HKDF_SHA256, &[7; 32]));
        (Sealer::new(make_keys()), Opener::new(make_keys()))
    }

    /// Decrypts the whole stream, receiving at most `max_read_bytes` bytes at a time.
    fn decrypt_stream(
        opener: &mut Opener,
        mut stream: &[u8],
        max_read_bytes: usize,
    ) -> io::Result<Vec<u8>> {
        let mut plaintext = Vec::new();
        loop {
            let chunk_plaintext = opener.fill(|buf| {
                let read_len = max_read_bytes.min(buf.len()).min(stream.len());
                let (head, tail) = stream.split_at(read_len);
                buf[..read_len].copy_from_slice(head);
                stream = tail;
                Ok(read_len)
            })?;
            if chunk_plaintext.is_empty() {
                return Ok(plaintext);
            }
            plaintext.extend_from_slice(chunk_plaintext);
            let plaintext_len = chunk_plaintext.len();
            opener.consume(plaintext_len);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_split_of_writes_and_reads_round_trips(
            parts in prop::collection::vec(0usize..40_000, 1..6), limit in 1usize..100_000, max_read_bytes in 1usize..200_000,
        ) {
            let parts: Vec<Vec<u8>> = parts.iter().map(|bytes| vec![*bytes as u8; *bytes]).collect();
            let plaintext = parts.concat();
            let (mut sealer, mut opener) = cipher_pair();
            let mut stream = Vec::new();
            let mut total_consumed = 0;
            while total_consumed < plaintext.len() {
                let rest = parts.iter().scan(total_consumed, |bytes_to_skip, part| {
                    let skipped_bytes = part.len().min(*bytes_to_skip);
                    *bytes_to_skip -= skipped_bytes;
                    Some(&part[skipped_bytes..])
                });
                let consumed = sealer.seal(rest, limit, &mut stream);
                prop_assert!(consumed > 0 && consumed < limit + PLAINTEXT_BYTES_MAX);
                total_consumed += consumed;
            }
            prop_assert_eq!(decrypt_stream(&mut opener, &stream, max_read_bytes).unwrap(), plaintext);
        }

        #[test]
        fn modified_record_is_rejected(position in any::<prop::sample::Index>(), bit in 0u8..8) {
            let (mut sealer, mut opener) = cipher_pair();
            let mut stream = Vec::new();
            sealer.seal([&[3; 1000][..]], usize::MAX, &mut stream);
            stream[position.index(1020)] ^= 1 << bit;
            prop_assert!(decrypt_stream(&mut opener, &stream, usize::MAX).is_err());
        }
    }

    #[test]
    fn dropped_repeated_or_swapped_record_fails() {
        let mut sealer = cipher_pair().0;
        let records: [Vec<u8>; 3] = std::array::from_fn(|record_number| {
            let mut record = Vec::new();
            sealer.seal([&[record_number as u8; 100][..]], usize::MAX, &mut record);
            record
        });
        let decrypt_in_order = |record_numbers: &[usize]| {
            let stream: Vec<u8> = record_numbers
                .iter()
                .flat_map(|record_number| records[*record_number].clone())
                .collect();
            decrypt_stream(&mut cipher_pair().1, &stream, usize::MAX)
                .map(|plaintext| plaintext.len())
        };
        assert_eq!(decrypt_in_order(&[0, 1, 2]).unwrap(), 300);
        for order in [&[0, 2][..], &[0, 0], &[1, 0], &[0, 1, 1]] {
            assert_eq!(
                decrypt_in_order(order).unwrap_err().kind(),
                io::ErrorKind::InvalidData,
                "{order:?}"
            );
        }
        let truncation_error =
            decrypt_stream(&mut cipher_pair().1, &records[0][..90], usize::MAX).unwrap_err();
        assert_eq!(truncation_error.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn both_ends_rotate_keys_at_the_same_record() {
        let (mut sealer, mut opener) = cipher_pair();
        let mut stream = Vec::new();
        (sealer.0.next_record_number, opener.keys.next_record_number) =
            (RECORDS_PER_KEY - 1, RECORDS_PER_KEY - 1);
        for part in [b"last", b"next", b"more"] {
            sealer.seal([&part[..]], usize::MAX, &mut stream);
        }
        assert_eq!(
            decrypt_stream(&mut opener, &stream, 5).unwrap(),
            b"lastnextmore"
        );
        let (_, mut unrotated_opener) = cipher_pair();
        unrotated_opener.keys.next_record_number = RECORDS_PER_KEY + 1;
        assert!(
            decrypt_stream(&mut unrotated_opener, &stream[48..], 5).is_err(),
            "the first key should not decrypt the last record"
        );
    }
}
