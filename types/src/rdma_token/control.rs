//! Control messages that set up an RDMA connection or transfer. Used by both client and gateway.
//!
//! Each message is an HTTP request or response that has only headers and no body. The
//! `/.hipobj-rc/` paths belong to `hipobj-rc-v2`, the protocol of AMD's hipObject client.
//!
//! | path | request | response |
//! |---|---|---|
//! | `/.s3rdma-rc/connect` | [`Connect`] | [`ConnectResponse`] |
//! | `/.hipobj-rc/prepare` | [`PrepareRequest`] | [`ConnectResponse`], with memory for a PUT |
//! | `/.hipobj-rc/ready` | [`ReadyRequest`] | cookie, bytes, ETag |

use super::headers::{
    COOKIE, MR_ADDR, MR_RKEY, OFFSET, OP, PROTOCOL, PSN, QPN, REPLY, SESSION, SIZE, TARGET, TOKEN,
};
use super::{
    HIPOBJ_RC_V2, Psn, QueuePairToken, QueuePairTransport, SessionId, Token, TokenError, parse_hex,
};
use thiserror::Error;

/// Maximum size of one `hipobj-rc-v2` transfer, in bytes.
pub const HIPOBJ_BYTES_MAX: u64 = (1 << 31) - 1;

/// Names and values of the HTTP headers to send.
pub type HeaderList = Vec<(&'static str, String)>;

/// Why the headers of a control request or response are invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ControlError {
    /// The protocol header is missing or names another protocol.
    #[error("the x-amz-rdma-protocol header must be hipobj-rc-v2")]
    Protocol,
    /// A header is missing.
    #[error("missing RDMA control header {0}")]
    Missing(&'static str),
    /// A header has an invalid value. Holds the header's name and the expected format.
    #[error("invalid RDMA control header {0}: expected {1}")]
    Malformed(&'static str, &'static str),
    /// A header holds an invalid queue pair descriptor, session id or packet sequence number.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The queue pair does not use the reliable connection (RC) transport.
    #[error(
        "the queue pair uses DC transport, but this request requires a reliable connection (RC)"
    )]
    NotReliable,
}

/// Provides access to HTTP headers by name.
pub trait HeaderLookup {
    /// Returns the header's value, or `None` if it is missing or not text.
    fn header(&self, name: &str) -> Option<&str>;

    /// Returns the header's value, or an error if it is missing.
    fn required_header(&self, name: &'static str) -> Result<&str, ControlError> {
        self.header(name).ok_or(ControlError::Missing(name))
    }
}

impl HeaderLookup for [(&str, String)] {
    fn header(&self, name: &str) -> Option<&str> {
        self.iter()
            .find(|(header_name, _)| *header_name == name)
            .map(|(_, value)| value.as_str())
    }
}

/// A request to connect a client's queue pair to the gateway. The connection is reused for many
/// transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connect {
    pub queue_pair: QueuePairToken,
    /// The client's initial packet sequence number.
    pub psn: Psn,
}

impl Connect {
    pub fn from_headers(headers: &(impl HeaderLookup + ?Sized)) -> Result<Self, ControlError> {
        Ok(Self {
            queue_pair: parse_rc_queue_pair(headers)?,
            psn: headers.required_header(PSN)?.parse()?,
        })
    }

    pub fn to_headers(&self) -> HeaderList {
        vec![
            (TOKEN, self.queue_pair.to_string()),
            (PSN, self.psn.to_string()),
        ]
    }
}

/// The gateway's response to `Connect` or `PrepareRequest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectResponse {
    /// Identifies the connection or transfer in later requests.
    pub session: SessionId,
    /// The gateway's queue pair. For a `hipobj-rc-v2` PUT, this field also describes the gateway
    /// memory that the client writes to.
    pub queue_pair: QueuePairToken,
    /// The gateway's initial packet sequence number.
    pub psn: Psn,
}

impl ConnectResponse {
    pub fn from_headers(headers: &(impl HeaderLookup + ?Sized)) -> Result<Self, ControlError> {
        let queue_pair_text = headers.required_header(REPLY)?.strip_prefix("200:");
        let queue_pair = queue_pair_text
            .ok_or(ControlError::Malformed(
                REPLY,
                "'200:' followed by a queue pair",
            ))?
            .parse()?;
        let session_id = headers.required_header(SESSION)?.parse()?;
        let psn = headers.required_header(PSN)?.parse()?;
        Ok(Self {
            session: session_id,
            queue_pair,
            psn,
        })
    }

    pub fn to_headers(&self) -> HeaderList {
        vec![
            (SESSION, self.session.to_string()),
            (REPLY, format!("200:{}", self.queue_pair)),
            (PSN, self.psn.to_string()),
        ]
    }

    /// Returns the headers of a response to [`PrepareRequest`].
    pub fn to_prepare_headers(&self) -> HeaderList {
        let mut headers = self.to_headers();
        headers.push((PROTOCOL, HIPOBJ_RC_V2.to_owned()));
        headers.push((QPN, format!("{:x}", self.queue_pair.number)));
        if self.queue_pair.bytes > 0 {
            headers.push((MR_ADDR, format!("{:x}", self.queue_pair.address)));
            headers.push((MR_RKEY, format!("{:x}", self.queue_pair.key)));
        }
        headers
    }
}

/// The direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferDirection {
    Get,
    Put,
}

/// A request to set up a single `hipobj-rc-v2` transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrepareRequest {
    /// The client's queue pair.
    pub queue_pair: QueuePairToken,
    /// The client's initial packet sequence number.
    pub psn: Psn,
    /// A value that is sent as RDMA immediate data to signal the end of the transfer.
    pub cookie: u32,
    pub op: TransferDirection,
    /// `/bucket/key`, percent-encoded. A query string is appended to address a part of a multipart
    /// upload.
    pub object_path: String,
    /// Size of the transfer, from 1 to `HIPOBJ_BYTES_MAX`.
    pub bytes: u64,
    /// Offset within the object.
    pub offset: u64,
}

impl PrepareRequest {
    pub fn from_headers(headers: &(impl HeaderLookup + ?Sized)) -> Result<Self, ControlError> {
        check_hipobj_protocol(headers)?;
        let direction = match headers.required_header(OP)? {
            "GET" => TransferDirection::Get,
            "PUT" => TransferDirection::Put,
            _ => return Err(ControlError::Malformed(OP, "GET or PUT")),
        };
        let object_path = headers.required_header(TARGET)?;
        if !object_path.starts_with('/') {
            return Err(ControlError::Malformed(TARGET, "/BUCKET/KEY"));
        }
        let bytes = parse_decimal(headers.required_header(SIZE)?)
            .filter(|bytes| (1..=HIPOBJ_BYTES_MAX).contains(bytes));
        let bytes = bytes.ok_or(ControlError::Malformed(
            SIZE,
            "a number from 1 to 2147483647",
        ))?;
        let offset = headers.header(OFFSET).map_or(Some(0), parse_decimal);
        let offset = offset.filter(|offset| offset.checked_add(bytes).is_some());
        Ok(Self {
            queue_pair: parse_rc_queue_pair(headers)?,
            psn: headers.required_header(PSN)?.parse()?,
            cookie: parse_cookie(headers)?,
            op: direction,
            object_path: object_path.to_owned(),
            bytes,
            offset: offset.ok_or(ControlError::Malformed(OFFSET, "an offset in the object"))?,
        })
    }

    pub fn to_headers(&self) -> HeaderList {
        let operation_name = if self.op == TransferDirection::Get {
            "GET"
        } else {
            "PUT"
        };
        vec![
            (PROTOCOL, HIPOBJ_RC_V2.to_owned()),
            (TOKEN, self.queue_pair.to_string()),
            (PSN, self.psn.to_string()),
            (COOKIE, format!("{:08x}", self.cookie)),
            (OP, operation_name.to_owned()),
            (TARGET, self.object_path.clone()),
            (SIZE, self.bytes.to_string()),
            (OFFSET, self.offset.to_string()),
        ]
    }
}

/// Tells the gateway to start a transfer that was set up with a [`PrepareRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadyRequest {
    pub session: SessionId,
    /// The cookie from `PrepareRequest`.
    pub cookie: u32,
    /// The client's queue pair number, if it was not sent in `PrepareRequest`.
    pub queue_pair_number: Option<u32>,
    /// Address of the client memory that receives the data. Used only for a GET.
    pub address: u64,
    /// The remote key (rkey) of the memory at `address`.
    pub key: u32,
}

impl ReadyRequest {
    pub fn from_headers(headers: &(impl HeaderLookup + ?Sized)) -> Result<Self, ControlError> {
        check_hipobj_protocol(headers)?;
        let parse_hex_header = |name, max_digits: usize, expected_format| match headers.header(name)
        {
            None => Ok(None),
            Some(text) => parse_hex(text, 1..=max_digits)
                .map(Some)
                .ok_or(ControlError::Malformed(name, expected_format)),
        };
        let to_u32 = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        Ok(Self {
            session: headers.required_header(SESSION)?.parse()?,
            cookie: parse_cookie(headers)?,
            queue_pair_number: parse_hex_header(QPN, 8, "1 to 8 hexadecimal digits")?
                .map(to_u32)
                .filter(|number| *number != 0),
            address: parse_hex_header(MR_ADDR, 16, "1 to 16 hexadecimal digits")?.unwrap_or(0),
            key: to_u32(parse_hex_header(MR_RKEY, 8, "1 to 8 hexadecimal digits")?.unwrap_or(0)),
        })
    }

    pub fn to_headers(&self) -> HeaderList {
        let mut headers = vec![
            (PROTOCOL, HIPOBJ_RC_V2.to_owned()),
            (SESSION, self.session.to_string()),
            (COOKIE, format!("{:08x}", self.cookie)),
            (MR_ADDR, format!("{:x}", self.address)),
            (MR_RKEY, format!("{:x}", self.key)),
        ];
        headers.extend(
            self.queue_pair_number
                .map(|number| (QPN, format!("{number:x}"))),
        );
        headers
    }
}

/// Parses the session header of a request that ends a session.
pub fn parse_session_id(headers: &(impl HeaderLookup + ?Sized)) -> Result<SessionId, ControlError> {
    Ok(headers.required_header(SESSION)?.parse()?)
}

/// Checks that the request uses `hipobj-rc-v2`.
pub fn check_hipobj_protocol(headers: &(impl HeaderLookup + ?Sized)) -> Result<(), ControlError> {
    if headers.header(PROTOCOL) == Some(HIPOBJ_RC_V2) {
        Ok(())
    } else {
        Err(ControlError::Protocol)
    }
}

fn parse_rc_queue_pair(
    headers: &(impl HeaderLookup + ?Sized),
) -> Result<QueuePairToken, ControlError> {
    match headers.required_header(TOKEN)?.parse::<Token>()? {
        Token::QueuePair(queue_pair, _)
            if queue_pair.transport == QueuePairTransport::Rc || queue_pair.has_zero_gid() =>
        {
            Ok(queue_pair)
        }
        Token::QueuePair(..) | Token::Dc(_) | Token::Fabric(_) => Err(ControlError::NotReliable),
        Token::Rc(_) => Err(ControlError::Malformed(
            TOKEN,
            "a queue pair of 88 hexadecimal digits",
        )),
    }
}

fn parse_cookie(headers: &(impl HeaderLookup + ?Sized)) -> Result<u32, ControlError> {
    let cookie = parse_hex(headers.required_header(COOKIE)?, 8..=8)
        .and_then(|number| u32::try_from(number).ok());
    cookie.ok_or(ControlError::Malformed(COOKIE, "8 hexadecimal digits"))
}

fn parse_decimal(text: &str) -> Option<u64> {
    let is_number = !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit());
    is_number.then(|| text.parse().ok()).flatten()
}
