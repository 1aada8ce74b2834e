//! Formats for moving the data of HTTP S3 requests over RDMA. A client describes its memory in the
//! `x-amz-rdma-token` header. The format of this descriptor (or token) depends on the client's
//! vendor. Some clients first set up a reliable connection (RC) with [`control`] messages.
//!
//! The formats are taken from NVIDIA's cuObject documents, NooBaa's design, AMD's hipObject and
//! elbencho's `tools/s3rdma`. Where these sources differ, all variants are accepted.
//!
//! Numbers are hexadecimal unless noted. They are written in lower case and parsed in either case.
//! Every decoded value round-trips through its text form.
//!
//! This module does no I/O. No decoder panics, or allocates more than the size of its input.

pub mod control;
mod descriptor;
pub mod headers;

mod tests;

pub use descriptor::{DcDescriptor, QueuePairToken, QueuePairTransport, RcToken};
pub use headers::HIPOBJ_RC_V2;

use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// The value of `x-amz-rdma-token`: a descriptor of a client's memory or queue pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Token {
    /// cuObject's format: memory reached over the dynamically connected (DC) transport.
    Dc(DcDescriptor),
    /// elbencho's format: memory reached over an established RC connection.
    Rc(RcToken),
    /// libfabric's format, as sent by Ceph clients: `ADDRESS:SIZE:ofi1:WIRE:ENDPOINT:KEY`. Any
    /// version number may follow `ofi`. The text is stored unparsed.
    Fabric(String),
    /// hipObject's format: a queue pair that is not connected yet, optionally followed by a
    /// buffer's address and length.
    QueuePair(QueuePairToken, Option<(u64, u64)>),
}

/// Why a descriptor is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TokenError {
    /// The descriptor matches no known format.
    #[error(
        "unrecognized RDMA descriptor ({characters} characters in {fields} fields); expected one \
         of: a cuObject descriptor (81 or 115 characters); a hipObject descriptor (88 digits); \
         rc:CONNECTION:ADDRESS:SIZE:RKEY"
    )]
    Form {
        characters: usize,
        /// Number of colon-separated fields.
        fields: usize,
    },
    /// A field has an invalid value. Holds the field's name and the expected format.
    #[error("invalid {0} in the RDMA descriptor: expected {1}")]
    Field(&'static str, &'static str),
    /// The buffer is empty, or extends beyond the address space.
    #[error("the RDMA descriptor's buffer is empty or extends beyond the address space")]
    Range,
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        if let Some(rest) = text.strip_prefix("rc:") {
            return rest.parse().map(Self::Rc);
        }
        let ofi_version = text
            .split(':')
            .nth(2)
            .and_then(|field| field.strip_prefix("ofi"));
        if ofi_version.is_some_and(|version| version.parse::<u32>().is_ok()) {
            return Ok(Self::Fabric(text.to_owned()));
        }
        let field_count = text.split(':').count();
        match (text.split(':').next().map(str::len), field_count) {
            (Some(QueuePairToken::HEX_DIGIT_COUNT), 1 | 3) => {
                let (queue_pair_text, buffer_text) = text
                    .split_once(':')
                    .map_or((text, None), |(head, tail)| (head, Some(tail)));
                let buffer_range = buffer_text.map(parse_buffer_range).transpose()?;
                Ok(Self::QueuePair(queue_pair_text.parse()?, buffer_range))
            }
            (_, 7 | 9) => text.parse().map(Self::Dc),
            _ => Err(TokenError::Form {
                characters: text.len(),
                fields: field_count,
            }),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dc(descriptor) => descriptor.fmt(out),
            Self::Rc(token) => token.fmt(out),
            Self::Fabric(text) => text.fmt(out),
            Self::QueuePair(token, None) => token.fmt(out),
            Self::QueuePair(token, Some((address, bytes))) => {
                write!(out, "{token}:{address:x}:{bytes:x}")
            }
        }
    }
}

/// Parses `ADDRESS:SIZE`.
fn parse_buffer_range(text: &str) -> Result<(u64, u64), TokenError> {
    let (address, bytes) = text
        .split_once(':')
        .ok_or(TokenError::Field("buffer", "ADDRESS:SIZE"))?;
    let parse_field = |name, text| {
        parse_hex(text, 1..=16).ok_or(TokenError::Field(name, "1 to 16 hexadecimal digits"))
    };
    Ok((
        parse_field("address", address)?,
        parse_field("size", bytes)?,
    ))
}

/// Parses a hexadecimal number. Returns `None` if its number of digits is outside
/// `allowed_digit_counts`.
pub(crate) fn parse_hex(
    text: &str,
    allowed_digit_counts: std::ops::RangeInclusive<usize>,
) -> Option<u64> {
    let is_number = allowed_digit_counts.contains(&text.len())
        && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_number
        .then(|| u64::from_str_radix(text, 16).ok())
        .flatten()
}

/// Parses exactly `N` bytes from `2 * N` hexadecimal digits.
pub(crate) fn parse_hex_bytes<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.len() != 2 * N {
        return None;
    }
    let mut bytes = [0; N];
    for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks_exact(2)) {
        *byte = parse_hex(std::str::from_utf8(digits).ok()?, 2..=2)?
            .try_into()
            .ok()?;
    }
    Some(bytes)
}

/// Displays bytes in lower-case hexadecimal.
pub(crate) struct HexDisplay<'a>(pub(crate) &'a [u8]);

impl fmt::Display for HexDisplay<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(out, "{byte:02x}"))
    }
}

/// Identifies a negotiated connection or transfer. The id is random, and valid only for the user
/// who obtained it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId(pub [u8; 16]);

impl FromStr for SessionId {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        parse_hex_bytes(text)
            .map(Self)
            .ok_or(TokenError::Field("session", "32 hexadecimal digits"))
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        HexDisplay(&self.0).fmt(out)
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Keep the full id out of logs.
        let [first_byte, second_byte, ..] = self.0;
        write!(out, "SessionId({first_byte:02x}{second_byte:02x}…)")
    }
}

/// An initial packet sequence number: 24 bits, never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Psn(u32);

impl Psn {
    /// Creates a sequence number from the low 24 bits of `number`. Uses 1 if those bits are all
    /// zero.
    pub fn new(number: u32) -> Self {
        Self((number & 0xff_ffff).max(1))
    }

    pub fn get(self) -> u32 {
        self.0
    }
}

impl FromStr for Psn {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let number = parse_hex(text, 1..=6).and_then(|number| u32::try_from(number).ok());
        let number = number.filter(|number| *number != 0);
        number.map(Self).ok_or(TokenError::Field(
            "packet sequence number",
            "1 to 6 hexadecimal digits, not zero",
        ))
    }
}

impl fmt::Display for Psn {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:06x}", self.0)
    }
}
