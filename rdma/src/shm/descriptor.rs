//! A descriptor is an entry in the shared-memory ring that describes a posted WRITE, READ or SEND
//! to the peer. A SEND's message follows its descriptor, padded to a multiple of 8 bytes.
//!
//! A descriptor is 40 bytes, little-endian. The layout, by byte offset:
//!
//! ```text
//! 0       kind
//! 1       flags (bit 0: has immediate data)
//! 2..4    zero
//! 4..8    length in bytes
//! 8..16   remote key (rkey)
//! 16..24  address in the peer's memory
//! 24..32  offset of a WRITE's data in the sender's memory pool
//! 32..36  immediate data
//! 36..40  zero
//! ```

/// Size of an encoded descriptor.
pub(crate) const DESCRIPTOR_BYTES: usize = 40;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Descriptor {
    Write {
        key: u64,
        address: u64,
        bytes: u32,
        offset: u64,
        immediate: Option<u32>,
    },
    Read {
        key: u64,
        address: u64,
        bytes: u32,
    },
    Send {
        bytes: u32,
    },
}

impl Descriptor {
    /// Returns the number of ring bytes that the descriptor occupies, including a SEND's padded
    /// message.
    pub(crate) fn ring_bytes(self) -> u64 {
        let message_bytes = match self {
            Self::Send { bytes } => u64::from(bytes),
            Self::Write { .. } | Self::Read { .. } => 0,
        };
        DESCRIPTOR_BYTES as u64 + message_bytes.next_multiple_of(8)
    }

    pub(crate) fn encode(self) -> [u8; DESCRIPTOR_BYTES] {
        let (kind_code, flags, bytes, key, address, source_offset, immediate_data) = match self {
            Self::Write {
                key,
                address,
                bytes,
                offset,
                immediate,
            } => (
                1,
                u8::from(immediate.is_some()),
                bytes,
                key,
                address,
                offset,
                immediate.unwrap_or(0),
            ),
            Self::Read {
                key,
                address,
                bytes,
            } => (2, 0, bytes, key, address, 0, 0),
            Self::Send { bytes } => (3, 0, bytes, 0, 0, 0, 0),
        };
        let mut encoded = [0; DESCRIPTOR_BYTES];
        encoded[0] = kind_code;
        encoded[1] = flags;
        encoded[4..8].copy_from_slice(&u32::to_le_bytes(bytes));
        encoded[8..16].copy_from_slice(&u64::to_le_bytes(key));
        encoded[16..24].copy_from_slice(&u64::to_le_bytes(address));
        encoded[24..32].copy_from_slice(&u64::to_le_bytes(source_offset));
        encoded[32..36].copy_from_slice(&u32::to_le_bytes(immediate_data));
        encoded
    }

    /// Decodes a descriptor. Returns `None` unless the input is exactly what `encode` would
    /// produce.
    pub(crate) fn decode(encoded: &[u8; DESCRIPTOR_BYTES]) -> Option<Self> {
        let [kind_code, flags, ..] = *encoded;
        let bytes = u32::from_le_bytes(*encoded.get(4..)?.first_chunk()?);
        let key = u64::from_le_bytes(*encoded.get(8..)?.first_chunk()?);
        let address = u64::from_le_bytes(*encoded.get(16..)?.first_chunk()?);
        let source_offset = u64::from_le_bytes(*encoded.get(24..)?.first_chunk()?);
        let immediate_data = u32::from_le_bytes(*encoded.get(32..)?.first_chunk()?);
        let descriptor = match kind_code {
            1 => Self::Write {
                key,
                address,
                bytes,
                offset: source_offset,
                immediate: (flags == 1).then_some(immediate_data),
            },
            2 => Self::Read {
                key,
                address,
                bytes,
            },
            3 => Self::Send { bytes },
            _ => return None,
        };
        (descriptor.encode() == *encoded).then_some(descriptor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_canonically_or_are_rejected(kind in 0u8..5, flags in 0u8..3, rest in prop::array::uniform32(any::<u8>())) {
            let mut encoded = [0; DESCRIPTOR_BYTES];
            encoded[0] = kind;
            encoded[1] = flags;
            encoded[4..36].copy_from_slice(&rest);
            if let Some(descriptor) = Descriptor::decode(&encoded) {
                prop_assert_eq!(descriptor.encode(), encoded);
                prop_assert!(descriptor.ring_bytes() >= DESCRIPTOR_BYTES as u64);
            }
        }

        #[test]
        fn descriptors_round_trip(key in any::<u64>(), address in any::<u64>(), offset in any::<u64>(), bytes in any::<u32>(), immediate in any::<Option<u32>>()) {
            for descriptor in [
                Descriptor::Write { key, address, bytes, offset, immediate },
                Descriptor::Read { key, address, bytes },
                Descriptor::Send { bytes },
            ] {
                prop_assert_eq!(Descriptor::decode(&descriptor.encode()), Some(descriptor));
            }
        }
    }
}
