//! Computes the CRC of concatenated data from the CRCs of its sections.
//!
//! Every replica does this while it applies an append. `crc_fast::checksum_combine` squares a matrix
//! for each bit of the length, where a multiplication of polynomials is enough.

use tenfour_types::{Checksum, ChecksumKind};

/// Takes each section's length and checksum. Returns `None` unless all are CRCs of one kind.
pub fn concat_crcs<'a>(
    sections: impl IntoIterator<Item = (u64, Option<&'a Checksum>)>,
) -> Option<Checksum> {
    let mut sections = sections.into_iter().peekable();
    let kind = sections.peek()?.1?.kind;
    let polynomial = Polynomial::of(kind)?;
    let padding_bytes = 8 - kind.bytes();
    let mut crc = 0;
    for (len, checksum) in sections {
        let Checksum { value, .. } =
            checksum.filter(|checksum| checksum.kind == kind && checksum.parts.is_none())?;
        let bytes = [&[0; 8][..padding_bytes], value].concat().try_into().ok()?;
        crc = polynomial.shift(crc, len) ^ u64::from_be_bytes(bytes);
    }
    Some(Checksum {
        kind,
        value: crc.to_be_bytes()[padding_bytes..].to_vec(),
        parts: None,
    })
}

static CRC32: Polynomial = Polynomial::new(0xedb8_8320, 32);
static CRC32C: Polynomial = Polynomial::new(0x82f6_3b78, 32);
static CRC64_NVME: Polynomial = Polynomial::new(0x9a6c_9329_ac4b_c9b5, 64);

/// A reflected generator polynomial: the highest bit of a value stands for x⁰.
struct Polynomial {
    bits: u64,
    width: usize,
    /// Element `n` shifts a CRC by 2ⁿ bytes.
    shifts: [u64; 64],
}

impl Polynomial {
    const fn new(bits: u64, width: usize) -> Self {
        let mut polynomial = Self {
            bits,
            width,
            shifts: [1 << (width - 9); 64],
        };
        let mut index = 1;
        while index < 64 {
            let half = polynomial.shifts[index - 1];
            polynomial.shifts[index] = polynomial.multiply(half, half);
            index += 1;
        }
        polynomial
    }

    fn of(kind: ChecksumKind) -> Option<&'static Self> {
        match kind {
            ChecksumKind::Crc32 => Some(&CRC32),
            ChecksumKind::Crc32c => Some(&CRC32C),
            ChecksumKind::Crc64Nvme => Some(&CRC64_NVME),
            ChecksumKind::Sha1 | ChecksumKind::Sha256 => None,
        }
    }

    const fn multiply(&self, left: u64, mut right: u64) -> u64 {
        let mut product = 0;
        let mut bit = self.width;
        while bit > 0 {
            bit -= 1;
            product ^= right * ((left >> bit) & 1);
            right = (right >> 1) ^ (self.bits * (right & 1));
        }
        product
    }

    /// Multiplies `crc` by x to the power of 8 × `byte_count`.
    fn shift(&self, mut crc: u64, mut byte_count: u64) -> u64 {
        while byte_count > 0 && crc != 0 {
            crc = self.multiply(crc, self.shifts[byte_count.trailing_zeros() as usize]);
            byte_count &= byte_count - 1;
        }
        crc
    }
}
