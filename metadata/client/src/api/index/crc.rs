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

/// A reflected generator polynomial: the highest bit of a value stands for x⁰.
struct Polynomial {
    bits: u64,
    width: usize,
}

impl Polynomial {
    fn of(kind: ChecksumKind) -> Option<Self> {
        let bits = match kind {
            ChecksumKind::Crc32 => 0xedb8_8320,
            ChecksumKind::Crc32c => 0x82f6_3b78,
            ChecksumKind::Crc64Nvme => 0x9a6c_9329_ac4b_c9b5,
            ChecksumKind::Sha1 | ChecksumKind::Sha256 => return None,
        };
        let width = 8 * kind.bytes();
        Some(Self { bits, width })
    }

    fn multiply(&self, left: u64, mut right: u64) -> u64 {
        let mut product = 0;
        for bit in (0..self.width).rev() {
            product ^= right * ((left >> bit) & 1);
            right = (right >> 1) ^ (self.bits * (right & 1));
        }
        product
    }

    /// Multiplies `crc` by x to the power of 8 × `byte_count`.
    fn shift(&self, mut crc: u64, mut byte_count: u64) -> u64 {
        let mut power = 1 << (self.width - 9);
        while byte_count > 0 && crc != 0 {
            if byte_count & 1 == 1 {
                crc = self.multiply(crc, power);
            }
            power = self.multiply(power, power);
            byte_count >>= 1;
        }
        crc
    }
}
