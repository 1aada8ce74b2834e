//! Client configuration and per-call options.

use super::error::Error;
use crate::signed::SignedHttpConfig;
use std::time::Duration;
use tenfour_rdma::{Endpoint, Tunables};
use tenfour_types::append::{OFFSET_HEADER, WRITER_HEADER};
use tenfour_types::native::{Conditions, CustomerKey, From, IfRange, Precondition, Range};
use tenfour_types::{Checksum, ChecksumKind, Headers, WireEncryption};

/// The configuration of a client.
#[derive(Clone)]
pub struct ClientConfig {
    /// The gateways' addresses, in the order in which they are tried. The client may reorder
    /// consecutive `verbs` addresses, to prefer those that it reaches through an RDMA device close
    /// to this process's CPUs.
    pub endpoints: Vec<Endpoint>,
    /// The user's access key.
    pub access_key: String,
    /// The user's secret key. It is never sent.
    pub secret_key: String,
    /// The session token of temporary STS credentials; none by default. Once the credentials
    /// expire, calls fail with `ExpiredToken`. Create a new client with fresh credentials before
    /// that happens.
    pub session_token: Option<String>,
    /// The region of the cluster; `us-east-1` by default.
    pub region: String,
    /// HTTP endpoint, such as `http://127.0.0.1:9000`, to use when no gateway can be reached over
    /// RDMA within a second. None by default, so that a client never falls back silently.
    ///
    /// Over HTTP, the server is not authenticated and nothing is encrypted. Reads of whole objects
    /// are verified against their checksums, but range reads are not. An attacker who can block
    /// RDMA can force this fallback.
    pub fallback_http: Option<String>,
    /// Size in bytes of the client's buffer pool, which is registered for RDMA. 64 MiB by default.
    pub pool_bytes: usize,
    /// Timeout for connecting, including login; 10 s by default. Until the first connection
    /// succeeds, this timeout also applies to the whole of `Client::connect` and of each call,
    /// including their retries. A wrong address therefore fails fast.
    pub connect_deadline: Duration,
    /// Response timeout; 120 s by default. If a call gets no response for this long, the client
    /// closes the connection. Every message that the gateway sends for the call resets the timer.
    /// If the call transfers data, the timeout grows by one second per 256 KiB.
    pub answer_deadline: Duration,
    /// Selects the calls that are retried, and limits the time spent retrying.
    pub retry: RetryPolicy,
    /// Whether connections are encrypted. By default, `tcp` connections are encrypted if the
    /// gateway is on another host and supports encryption. Other connections are encrypted only if
    /// the gateway requires it.
    ///
    /// Over `verbs` and `shm` (shared memory), encryption costs one extra pass over all data, and
    /// one extra copy of uploaded data.
    ///
    /// [`WireEncryption::Always`] cannot be combined with `fallback_http`.
    pub encryption: WireEncryption,
    /// A customer-provided key (SSE-C) used to store and read all objects; none by default. The
    /// cluster does not keep the key, so losing it makes the objects unreadable. As on S3, a client
    /// with a key cannot read objects stored without one. Setting a key implies
    /// [`WireEncryption::Always`].
    pub customer_key: Option<CustomerKey>,
    /// Timeouts and other settings of the transport layer (`verbs`, `shm` and `tcp`).
    pub tunables: Tunables,
}

impl std::fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug_struct = f.debug_struct("ClientConfig");
        debug_struct
            .field("endpoints", &self.endpoints)
            .field("access_key", &self.access_key)
            .finish_non_exhaustive()
    }
}

impl ClientConfig {
    /// Creates a configuration with these credentials, no endpoints, and defaults for the rest.
    pub fn new(access_key: &str, secret_key: &str) -> Self {
        Self {
            endpoints: Vec::new(),
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
            session_token: None,
            region: "us-east-1".to_owned(),
            fallback_http: None,
            pool_bytes: 64 << 20,
            connect_deadline: Duration::from_secs(10),
            answer_deadline: Duration::from_secs(120),
            retry: RetryPolicy::default(),
            encryption: WireEncryption::default(),
            customer_key: None,
            tunables: Tunables::default(),
        }
    }

    pub(super) fn http_config<'a>(&'a self, endpoint: &'a str) -> SignedHttpConfig<'a> {
        SignedHttpConfig {
            endpoint,
            region: &self.region,
            access_key: &self.access_key,
            secret_key: &self.secret_key,
            session_token: self.session_token.as_deref(),
        }
    }

    /// Turns encryption on if there is a customer key. If encryption is required, rejects settings
    /// that could send plaintext.
    pub(super) fn resolve_encryption(&mut self) -> Result<(), Error> {
        let encryption_reason = match (&self.customer_key, self.encryption) {
            (Some(_), WireEncryption::Never) => {
                let message =
                    "a customer key requires an encrypted connection, but encryption is `never`";
                return Err(Error::Config(message.to_owned()));
            }
            (Some(_), _) => "a customer key requires an encrypted connection",
            (None, WireEncryption::Always) => "encryption is `always`",
            (None, _) => return Ok(()),
        };
        self.encryption = WireEncryption::Always;
        match &self.fallback_http {
            Some(url) => Err(Error::Config(format!(
                "{encryption_reason}, but the HTTP fallback {url} is unencrypted: remove the HTTP address"
            ))),
            None => Ok(()),
        }
    }
}

/// Controls retries; see [`super::retry`] for the rationale.
#[derive(Clone, Debug)]
pub struct RetryPolicy {
    /// Maximum number of attempts per call, including the first; 5 by default. Retries made within
    /// `patience` of the first failure are not counted. A value of 1 disables all retries.
    pub attempts_max: u32,
    /// The retry timeout, one minute by default. A call is retried for this long while a gateway is
    /// unreachable or unavailable, for example during a restart.
    pub patience: Duration,
    /// Delay before the first retry; it doubles each time, up to one second. 50 ms by default.
    pub pause: Duration,
    /// Whether to retry an unconditional PUT or DELETE whose outcome is unknown. Off by default,
    /// because the retry could undo a write that another client made between the attempts.
    pub overwrite: bool,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        let retry_timeout = Duration::from_secs(60);
        let initial_backoff = Duration::from_millis(50);
        Self {
            attempts_max: 5,
            patience: retry_timeout,
            pause: initial_backoff,
            overwrite: false,
        }
    }
}

/// Selects how the data of a PUT is transferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PutMode {
    /// A small object is written into a request slot, which takes one round trip. A request slot is
    /// a gateway buffer to which the client already has write access. Larger objects are
    /// transferred as with `Pull`.
    #[default]
    Auto,
    /// The client writes into the gateway's memory. A small object goes into a request slot, and a
    /// larger one is written chunk by chunk.
    Push,
    /// The gateway reads the client's memory. If the buffer is not from the client's buffer pool,
    /// the gateway may be unable to read it. In that case the buffer is transferred as with `Push`.
    Pull,
}

/// Options for a PUT or a part upload.
#[derive(Clone, Debug, Default)]
pub struct PutOptions {
    /// Standard headers and `x-amz-meta-*`, with lower-case names. Does not apply to parts.
    pub headers: Headers,
    /// Condition on the existing object. Does not apply to parts.
    pub precondition: Precondition,
    /// A checksum of the data, which the gateway verifies and stores.
    pub checksum: Option<Checksum>,
    /// If `checksum` is not given, the gateway computes and stores a checksum with this algorithm.
    /// CRC-64/NVME by default.
    pub keep: Option<ChecksumKind>,
    /// The MD5 of the data, which the gateway verifies.
    pub md5: Option<[u8; 16]>,
    /// How the data is transferred.
    pub mode: PutMode,
}

/// Options for completing a multipart upload.
#[derive(Clone, Debug, Default)]
pub struct CompleteOptions {
    /// Condition on the existing object.
    pub precondition: Precondition,
    /// The checksum of the whole object, verified by the gateway.
    pub checksum: Option<Checksum>,
    /// `Some(true)` if `checksum` is a full-object checksum, `Some(false)` if it is a composite of
    /// the parts' checksums, or `None` if unspecified.
    pub full_object: Option<bool>,
    /// The size of the whole object, verified by the gateway.
    pub size: Option<u64>,
}

/// The destination of a PUT: an object, its end, or a part of a multipart upload. A part is
/// identified by its upload id and part number.
#[derive(Clone, Copy)]
pub(super) enum PutDestination<'a> {
    Object,
    Append { offset: u64, writer_id: u128 },
    Part(&'a str, u32),
}

impl PutDestination<'_> {
    pub(super) fn is_append(self) -> bool {
        matches!(self, Self::Append { .. })
    }

    /// Empty unless the PUT is an append.
    pub(super) fn append_headers(self) -> Vec<(String, String)> {
        let Self::Append { offset, writer_id } = self else {
            return Vec::new();
        };
        vec![
            (OFFSET_HEADER.to_owned(), offset.to_string()),
            (WRITER_HEADER.to_owned(), format!("{writer_id:032x}")),
        ]
    }
}

/// Options for a GET or HEAD.
#[derive(Clone, Debug, Default)]
pub struct GetOptions {
    /// The byte range to read.
    pub range: Range,
    /// Conditions on the object.
    pub conditions: Conditions,
    /// As HTTP's `If-Range`: if the object does not match, `range` is ignored and the whole object
    /// is read.
    pub if_range: Option<IfRange>,
}

/// Options for a listing.
#[derive(Clone, Debug)]
pub struct ListOptions {
    /// Only keys that start with this prefix are listed.
    pub prefix: String,
    /// Keys are grouped into common prefixes at this delimiter; empty for no grouping.
    pub delimiter: String,
    /// Where the listing starts.
    pub from: From,
    /// Maximum number of keys and common prefixes; 1,000 by default, `u64::MAX` for all.
    pub most: u64,
}

impl Default for ListOptions {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            delimiter: String::new(),
            from: From::Start,
            most: 1000,
        }
    }
}
