//! HTTP request bodies. A body comes from memory, from a file, or from a `Pattern`. A pattern is
//! test data that is generated on the fly. It costs almost no memory or CPU at any size, which
//! suits load tests.

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::io::Read;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};

/// Size of the pseudo-random block that every `Pattern` repeats. The size is prime, so that data
/// misplaced by a power-of-two offset cannot match by accident.
const PATTERN_BLOCK_BYTES: usize = 1_048_573;
/// Size of an outgoing body frame.
const FRAME_BYTES: usize = 256 << 10;

/// Deterministic test data, defined by a seed and a length. The first eight bytes are the seed, in
/// little-endian order. After that, byte *i* is `block[(seed + i) mod PATTERN_BLOCK_BYTES]`, where
/// `block` is a fixed pseudo-random sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pattern {
    seed: u64,
    len: u64,
}

impl Pattern {
    /// Creates the pattern for `seed`, `len` bytes long.
    pub fn new(seed: u64, len: u64) -> Self {
        Self { seed, len }
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether the length is zero.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether `data` equals the pattern at offset `position`.
    pub fn matches(&self, mut position: u64, mut data: &[u8]) -> bool {
        while !data.is_empty() {
            let expected_chunk = self.chunk_at(position, data.len());
            let (compared_data, rest) = data.split_at(expected_chunk.len());
            if expected_chunk.is_empty() || compared_data != &expected_chunk[..] {
                return false;
            }
            position += compared_data.len() as u64;
            data = rest;
        }
        true
    }

    /// Returns the whole pattern in memory; intended for small objects.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(usize::try_from(self.len).unwrap_or(0));
        while (bytes.len() as u64) < self.len {
            bytes.extend_from_slice(&self.chunk_at(bytes.len() as u64, usize::MAX));
        }
        bytes.into()
    }

    /// Copies as much of the pattern as fits into `destination`.
    pub fn copy_to(&self, mut destination: &mut [u8]) {
        let mut position = 0;
        while !destination.is_empty() {
            let chunk = self.chunk_at(position, destination.len());
            if chunk.is_empty() {
                return;
            }
            let (head, rest) = destination.split_at_mut(chunk.len().min(destination.len()));
            head.copy_from_slice(chunk.get(..head.len()).unwrap_or_default());
            position += chunk.len() as u64;
            destination = rest;
        }
    }

    /// Returns up to `max_len` bytes of the pattern, starting at `position`. The chunk ends early
    /// at the end of the eight-byte seed prefix, or where the repeated block wraps around. Block
    /// data is not copied. At the end of the pattern, the chunk is empty.
    fn chunk_at(&self, position: u64, max_len: usize) -> Bytes {
        let chunk_len = usize::try_from(self.len.saturating_sub(position))
            .unwrap_or(usize::MAX)
            .min(max_len);
        let seed_bytes = self.seed.to_le_bytes();
        if let Some(seed_suffix) = usize::try_from(position)
            .ok()
            .and_then(|position| seed_bytes.get(position..))
            .filter(|seed_suffix| !seed_suffix.is_empty())
        {
            return Bytes::copy_from_slice(seed_suffix.get(..chunk_len).unwrap_or(seed_suffix));
        }
        let block_offset = ((self.seed % PATTERN_BLOCK_BYTES as u64 + position)
            % PATTERN_BLOCK_BYTES as u64) as usize;
        pattern_block()
            .slice(block_offset..PATTERN_BLOCK_BYTES.min(block_offset.saturating_add(chunk_len)))
    }
}

/// Returns the block that all patterns repeat. Its pseudo-random bytes come from splitmix64
/// (Steele, Lea and Flood 2014), and are the same on every machine.
fn pattern_block() -> &'static Bytes {
    static BLOCK: OnceLock<Bytes> = OnceLock::new();
    BLOCK.get_or_init(|| {
        let mut state = 0x1004_u64;
        let words = std::iter::repeat_with(|| {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut word = state;
            word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            word ^ (word >> 31)
        });
        words
            .flat_map(u64::to_le_bytes)
            .take(PATTERN_BLOCK_BYTES)
            .collect::<Vec<u8>>()
            .into()
    })
}

/// A request body.
pub struct Body(BodyKind);

enum BodyKind {
    Bytes(Full<Bytes>),
    Pattern {
        pattern: Pattern,
        position: u64,
    },
    File {
        file: std::fs::File,
        remaining_bytes: u64,
    },
}

impl Body {
    /// Creates an empty body.
    pub fn empty() -> Self {
        Self(BodyKind::Bytes(Full::default()))
    }

    /// Creates a body that streams a file. The body's length is the file's size when it is opened.
    pub fn file(path: &std::path::Path) -> std::io::Result<Self> {
        let file = std::fs::File::open(path)?;
        let remaining_bytes = file.metadata()?.len();
        Ok(Self(BodyKind::File {
            file,
            remaining_bytes,
        }))
    }
}
impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self(BodyKind::Bytes(Full::new(bytes)))
    }
}
impl From<String> for Body {
    fn from(text: String) -> Self {
        Bytes::from(text).into()
    }
}
impl From<Pattern> for Body {
    fn from(pattern: Pattern) -> Self {
        Self(BodyKind::Pattern {
            pattern,
            position: 0,
        })
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        match &mut self.get_mut().0 {
            BodyKind::Bytes(bytes) => Pin::new(bytes)
                .poll_frame(context)
                .map_err(|never| match never {}),
            BodyKind::File {
                file,
                remaining_bytes,
            } => {
                let frame_len =
                    FRAME_BYTES.min(usize::try_from(*remaining_bytes).unwrap_or(FRAME_BYTES));
                let mut frame = vec![0; frame_len];
                *remaining_bytes -= frame_len as u64;
                Poll::Ready((frame_len > 0).then(|| {
                    file.read_exact(&mut frame)
                        .map(|()| Frame::data(frame.into()))
                }))
            }
            BodyKind::Pattern { pattern, position } => {
                let chunk = pattern.chunk_at(*position, FRAME_BYTES);
                *position += chunk.len() as u64;
                Poll::Ready((!chunk.is_empty()).then(|| Ok(Frame::data(chunk))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodyKind::Bytes(bytes) => bytes.is_end_stream(),
            BodyKind::Pattern { pattern, position } => *position >= pattern.len,
            BodyKind::File {
                remaining_bytes, ..
            } => *remaining_bytes == 0,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            BodyKind::Bytes(bytes) => bytes.size_hint(),
            BodyKind::Pattern { pattern, position } => SizeHint::with_exact(pattern.len - position),
            BodyKind::File {
                remaining_bytes, ..
            } => SizeHint::with_exact(*remaining_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_matches_only_itself() {
        let pattern = Pattern::new(7_777_777, 3_000_001);
        let bytes = pattern.to_bytes();
        assert_eq!(bytes.len(), 3_000_001);
        assert!(pattern.matches(0, &bytes));
        let mut prefix = vec![0; 2_000_000];
        pattern.copy_to(&mut prefix);
        assert!(prefix == bytes[..2_000_000]);
        let mut oversized_buffer = [9; 6];
        Pattern::new(1, 3).copy_to(&mut oversized_buffer);
        assert_eq!(oversized_buffer, [1, 0, 0, 9, 9, 9]);
        assert!(pattern.matches(5, &bytes[5..1_500_000]));
        assert!(!Pattern::new(7_777_778, 3_000_001).matches(0, &bytes));
        assert!(!pattern.matches(1, &bytes));
        assert!(
            !Pattern::new(7_777_777, 3_000_000).matches(0, &bytes),
            "data that extends past the pattern's end must not match"
        );
        let mut corrupted_bytes = bytes.to_vec();
        corrupted_bytes[2_000_000] ^= 1;
        assert!(!pattern.matches(0, &corrupted_bytes));
    }
}
