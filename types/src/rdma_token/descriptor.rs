//! Text formats of the RDMA memory descriptors (tokens) that three S3 clients send: NVIDIA's
//! cuObject, elbencho and AMD's hipObject. Fields are hexadecimal, with the number of digits in
//! parentheses.
//!
//! ```text
//! cuObject   ADDRESS(16):SIZE(8):RKEY(8):LID(4):DCTN(6):HAS_GID(1):GID(32)                    81 characters
//!            the same, then :ADDRESS(16):SIZE(16)                                             115; either may end with one ';'
//! elbencho   rc:CONNECTION(32):ADDRESS(1..16):SIZE(1..16):RKEY(1..8)
//! hipObject  transport u8, queue pair u32, GID [16], rkey u32, address u64, length u64, port u8, LID u16,
//!            little-endian, as 88 digits; a client may append :ADDRESS:SIZE
//! ```

use super::{HexDisplay, SessionId, TokenError, parse_hex, parse_hex_bytes};
use std::fmt;
use std::str::FromStr;

/// cuObject's descriptor. It describes a client's registered memory, and the endpoint through which
/// the memory is reached. That endpoint is a dynamically connected (DC) target. Only NVIDIA
/// (Mellanox) adapters support DC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DcDescriptor {
    pub address: u64,
    pub bytes: u32,
    pub key: u32,
    /// The port's local identifier.
    pub lid: u16,
    /// The DC target number (DCTN), 24 bits.
    pub dc_target_number: u32,
    /// The port's GID, or `None` if the descriptor's `HAS_GID` field is 0.
    pub gid: Option<[u8; 16]>,
    /// Address and length of the buffer to transfer. Older clients append these two fields to the
    /// descriptor.
    pub appended_buffer: Option<(u64, u64)>,
}

impl DcDescriptor {
    /// Returns the address and length of the buffer to transfer. The fields `address` and `bytes`
    /// describe the client's registered memory. The result is `appended_buffer` if that lies within
    /// the registered memory, and the whole registered memory otherwise.
    ///
    /// Returns `None` if the buffer is empty or extends beyond the address space.
    pub fn buffer(&self) -> Option<(u64, u64)> {
        let registered_range = (self.address, u64::from(self.bytes));
        let last_address =
            |(address, bytes): (u64, u64)| address.checked_add(bytes.checked_sub(1)?);
        let is_within_registered_range = |buffer: &(u64, u64)| {
            buffer.0 >= registered_range.0
                && last_address(*buffer)
                    .is_some_and(|last| Some(last) <= last_address(registered_range))
        };
        let buffer = self
            .appended_buffer
            .filter(is_within_registered_range)
            .unwrap_or(registered_range);
        last_address(buffer).map(|_| buffer)
    }
}

impl FromStr for DcDescriptor {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.strip_suffix(';').unwrap_or(text);
        let mut fields = text.split(':');
        let mut parse_field = |name, digit_count: usize, expected_format| {
            fields
                .next()
                .and_then(|field| parse_hex(field, digit_count..=digit_count))
                .ok_or(TokenError::Field(name, expected_format))
        };
        let address = parse_field("address", 16, "16 hexadecimal digits")?;
        let bytes = parse_field("size", 8, "8 hexadecimal digits")?;
        let remote_key = parse_field("rkey", 8, "8 hexadecimal digits")?;
        let lid = parse_field("LID", 4, "4 hexadecimal digits")?;
        let dc_target_number = parse_field("DC target", 6, "6 hexadecimal digits")?;
        let has_gid = match parse_field("GID flag", 1, "0 or 1")? {
            0 => false,
            1 => true,
            _ => return Err(TokenError::Field("GID flag", "0 or 1")),
        };
        let gid = fields
            .next()
            .and_then(parse_hex_bytes)
            .ok_or(TokenError::Field("GID", "32 hexadecimal digits"))?;
        let appended_buffer = match (fields.next(), fields.next(), fields.next()) {
            (None, ..) => None,
            (Some(address), Some(bytes), None) => {
                let parse_number = |text| parse_hex(text, 16..=16);
                let address_and_size = parse_number(address).zip(parse_number(bytes));
                Some(address_and_size.ok_or(TokenError::Field(
                    "appended buffer",
                    "two fields of 16 hexadecimal digits",
                ))?)
            }
            _ => {
                return Err(TokenError::Field(
                    "appended buffer",
                    "two fields of 16 hexadecimal digits",
                ));
            }
        };
        let to_u32 = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        let bytes = to_u32(bytes);
        let key = to_u32(remote_key);
        let dc_target_number = to_u32(dc_target_number);
        let lid = u16::try_from(lid).unwrap_or(u16::MAX);
        Ok(Self {
            address,
            bytes,
            key,
            lid,
            dc_target_number,
            gid: has_gid.then_some(gid),
            appended_buffer,
        })
    }
}

impl fmt::Display for DcDescriptor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            address,
            bytes,
            key,
            lid,
            dc_target_number,
            gid,
            appended_buffer,
        } = self;
        let has_gid = u8::from(gid.is_some());
        write!(
            out,
            "{address:016x}:{bytes:08x}:{key:08x}:{lid:04x}:{dc_target_number:06x}:{has_gid}:"
        )?;
        HexDisplay(&gid.unwrap_or_default()).fmt(out)?;
        appended_buffer.map_or(Ok(()), |(address, bytes)| {
            write!(out, ":{address:016x}:{bytes:016x}")
        })
    }
}

/// elbencho's descriptor. It describes the memory of a client that already has a reliable
/// connection (RC) to the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RcToken {
    pub session: SessionId,
    pub address: u64,
    /// Length in bytes, never zero. For a PUT, this is the object size.
    pub bytes: u64,
    pub key: u32,
}

/// Parses the token, with or without its `rc:` prefix.
impl FromStr for RcToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.strip_prefix("rc:").unwrap_or(text);
        let mut fields = text.split(':');
        let session_id = fields.next().unwrap_or_default().parse()?;
        let mut parse_field = |name, max_digits: usize, expected_format| {
            fields
                .next()
                .and_then(|field| parse_hex(field, 1..=max_digits))
                .ok_or(TokenError::Field(name, expected_format))
        };
        let address = parse_field("address", 16, "1 to 16 hexadecimal digits")?;
        let bytes = parse_field("size", 16, "1 to 16 hexadecimal digits")?;
        let remote_key = parse_field("rkey", 8, "1 to 8 hexadecimal digits")?;
        if fields.next().is_some() {
            return Err(TokenError::Form {
                characters: text.len() + 3,
                fields: text.split(':').count() + 1,
            });
        }
        if bytes == 0 || address.checked_add(bytes - 1).is_none() {
            return Err(TokenError::Range);
        }
        Ok(Self {
            session: session_id,
            address,
            bytes,
            key: u32::try_from(remote_key).unwrap_or(u32::MAX),
        })
    }
}

impl fmt::Display for RcToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            session,
            address,
            bytes,
            key,
        } = self;
        write!(out, "rc:{session}:{address:016x}:{bytes:08x}:{key:08x}")
    }
}

/// The transport type of a queue pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueuePairTransport {
    /// Dynamically connected.
    Dc,
    /// Reliable connection.
    Rc,
}

/// hipObject's descriptor. It holds the address of a queue pair, and optionally describes memory
/// that is accessible through that queue pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueuePairToken {
    pub transport: QueuePairTransport,
    pub number: u32,
    pub gid: [u8; 16],
    /// The remote key (rkey) of the memory that `address` and `bytes` describe.
    pub key: u32,
    pub address: u64,
    pub bytes: u64,
    /// The device's port.
    pub port: u8,
    /// The port's local identifier, if it has one.
    pub lid: u16,
}

impl QueuePairToken {
    /// Length of the text form.
    pub const HEX_DIGIT_COUNT: usize = 88;

    /// Creates a token for an RC queue pair. The token describes no memory.
    pub fn new(queue_pair_number: u32, gid: [u8; 16], port: u8, lid: u16) -> Self {
        Self {
            transport: QueuePairTransport::Rc,
            number: queue_pair_number,
            gid,
            key: 0,
            address: 0,
            bytes: 0,
            port,
            lid,
        }
    }

    /// Whether the GID is all zeros. Some clients send a zero GID to indicate that they use the
    /// same RDMA device as the gateway.
    pub fn has_zero_gid(&self) -> bool {
        self.gid == [0; 16]
    }

    fn encode(&self) -> [u8; 44] {
        let mut bytes = [0; 44];
        let transport_byte = [u8::from(self.transport == QueuePairTransport::Rc)];
        let fields: [&[u8]; 8] = [
            &transport_byte,
            &self.number.to_le_bytes(),
            &self.gid,
            &self.key.to_le_bytes(),
            &self.address.to_le_bytes(),
            &self.bytes.to_le_bytes(),
            &[self.port],
            &self.lid.to_le_bytes(),
        ];
        let field_bytes = fields.into_iter().flatten();
        bytes
            .iter_mut()
            .zip(field_bytes)
            .for_each(|(byte, source_byte)| *byte = *source_byte);
        bytes
    }

    fn decode(bytes: &[u8; 44]) -> Option<Self> {
        let (&[transport_byte], rest) = bytes.split_first_chunk()?;
        let (queue_pair_number, rest) = rest.split_first_chunk()?;
        let (gid, rest) = rest.split_first_chunk()?;
        let (remote_key, rest) = rest.split_first_chunk()?;
        let (address, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (&[port], rest) = rest.split_first_chunk()?;
        let transport = match transport_byte {
            0 => QueuePairTransport::Dc,
            1 => QueuePairTransport::Rc,
            _ => return None,
        };
        Some(Self {
            transport,
            number: u32::from_le_bytes(*queue_pair_number),
            gid: *gid,
            key: u32::from_le_bytes(*remote_key),
            address: u64::from_le_bytes(*address),
            bytes: u64::from_le_bytes(*length),
            port,
            lid: u16::from_le_bytes(rest.try_into().ok()?),
        })
    }
}

impl FromStr for QueuePairToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let bytes = parse_hex_bytes(text)
            .ok_or(TokenError::Field("queue pair", "88 hexadecimal digits"))?;
        Self::decode(&bytes).ok_or(TokenError::Field("transport", "0 (DC) or 1 (RC)"))
    }
}

impl fmt::Display for QueuePairToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        HexDisplay(&self.encode()).fmt(out)
    }
}
