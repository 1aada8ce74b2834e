//! What a client is made with, and what a call may say.

use super::error::Error;
use std::time::Duration;
use tenfour_rdma::{Endpoint, Tunables};
use tenfour_types::native::{Conditions, CustomerKey, From, IfRange, Precondition, Range};
use tenfour_types::{Checksum, ChecksumKind, Headers, WireEncryption};

/// What a client is made with.
#[derive(Clone)]
pub struct ClientConfig {
    /// Gateways, in the order in which they are tried; but of addresses over `verbs` that stand side by side, those first that lead over RDMA devices
    /// near the processors that this process may run on.
    pub endpoints: Vec<Endpoint>,
    /// The user.
    pub access_key: String,
    /// The user's secret. It never travels.
    pub secret_key: String,
    /// The session token of temporary credentials, as STS issues them; none by default. When they expire, calls are refused with `ExpiredToken`:
    /// make another client, with new ones, before.
    pub session_token: Option<String>,
    /// The region of the cluster; `us-east-1` by default.
    pub region: String,
    /// Where the same calls go when no gateway can be reached by RDMA, or not within a second, such as `http://127.0.0.1:9000`; nowhere by
    /// default: a client that asked for RDMA is not served by something else in silence. Over HTTP nobody proves to the client who answers,
    /// nothing is encrypted, and only whole objects are compared with their checksums: whoever can keep RDMA from a client brings it there.
    pub fallback_http: Option<String>,
    /// Registered memory, bytes: all buffers together. 64 MiB by default.
    pub pool_bytes: usize,
    /// A connection stands, login included, after so long. 10 s by default. Before anybody has answered a client, neither making it nor its
    /// calls have more patience than this: the addresses may be wrong.
    pub connect_deadline: Duration,
    /// A call that was not answered for so long ends its connection; each message of a call counts as an answer. One that moves bytes
    /// before it is answered has a second more for every 256 KiB. 120 s by default.
    pub answer_deadline: Duration,
    /// What is sent again.
    pub retry: RetryPolicy,
    /// Whether connections are encrypted. By default those over `tcp` are, where the gateway is on another host and can, and others when the gateway
    /// wants it: over `verbs` and `shm` it costs a pass over all bytes, and a copy of those that are stored. With [`WireEncryption::Always`] there
    /// can be no `fallback_http`.
    pub encryption: WireEncryption,
    /// A key of your own (SSE-C), by which all objects are stored and read; none by default. The cluster does not keep it: without it they are lost.
    /// As on S3, objects that were stored otherwise cannot be read with it. It is sent over encrypted connections alone, as with
    /// [`WireEncryption::Always`].
    pub customer_key: Option<CustomerKey>,
    /// Times of the fabric.
    pub tunables: Tunables,
}

impl std::fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut out = f.debug_struct("ClientConfig");
        out.field("endpoints", &self.endpoints).field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

impl ClientConfig {
    /// Of a user, with defaults for the rest and no endpoint yet.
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

    /// Has connections encrypted where a key is to be sent, and refuses what could bring plain text about all the same.
    pub(super) fn resolve_encryption(&mut self) -> Result<(), Error> {
        let reason = match (&self.customer_key, self.encryption) {
            (Some(_), WireEncryption::Never) => {
                let message = "a customer key requires an encrypted connection, but encryption is `never`";
                return Err(Error::Config(message.to_owned()));
            }
            (Some(_), _) => "a customer key requires an encrypted connection",
            (None, WireEncryption::Always) => "encryption is `always`",
            (None, _) => return Ok(()),
        };
        self.encryption = WireEncryption::Always;
        match &self.fallback_http {
            Some(url) => {
                Err(Error::Config(format!("{reason}, but {url} is unencrypted: remove the HTTP address")))
            }
            None => Ok(()),
        }
    }
}

/// What is sent again, and how often; [`super::retry`] tells why.
#[derive(Clone, Debug)]
pub struct RetryPolicy {
    /// Attempts of one call, the first included, but not those within `patience` after it failed. 5 by default; with 1 there is no second.
    pub attempts_max: u32,
    /// A gateway that is away, or cannot serve, is waited for so long: it may be restarted. A minute by default.
    pub patience: Duration,
    /// The pause before the second; doubled each time, up to a second. 50 ms by default.
    pub pause: Duration,
    /// Send unconditional PUTs and DELETEs again though the outcome of the first is unknown. Off by default: the second could
    /// undo what somebody else wrote in between.
    pub overwrite: bool,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        let (timeout, pause) = (Duration::from_secs(60), Duration::from_millis(50));
        Self { attempts_max: 5, patience: timeout, pause, overwrite: false }
    }
}

/// How the bytes of a PUT travel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PutMode {
    /// Small objects in a slot, one round trip; others by pull.
    #[default]
    Auto,
    /// The client writes into memory that the gateway grants: small objects in a slot, others chunk by chunk.
    Push,
    /// The gateway reads the client's memory; memory of the caller that it cannot read goes by push.
    Pull,
}

/// What a PUT or a part may say.
#[derive(Clone, Debug, Default)]
pub struct PutOptions {
    /// Standard headers and `x-amz-meta-*`, lower-case names. Not of parts.
    pub headers: Headers,
    /// What must hold of the object there. Not of parts.
    pub precondition: Precondition,
    /// A checksum of the bytes, verified and kept by the gateway.
    pub checksum: Option<Checksum>,
    /// The kind to compute and keep when none is given; CRC-64/NVME by default.
    pub keep: Option<ChecksumKind>,
    /// MD5 of the bytes, verified by the gateway.
    pub md5: Option<[u8; 16]>,
    /// How the bytes travel.
    pub mode: PutMode,
}

/// What completing an upload may say.
#[derive(Clone, Debug, Default)]
pub struct CompleteOptions {
    /// What must hold of the object there.
    pub precondition: Precondition,
    /// The checksum of the whole, verified by the gateway.
    pub checksum: Option<Checksum>,
    /// Whether that is one of all bytes.
    pub full_object: Option<bool>,
    /// The size of the whole, verified by the gateway.
    pub size: Option<u64>,
}

/// Where the bytes of a PUT go.
#[derive(Clone, Copy)]
pub(super) enum PutTarget<'a> {
    Object,
    Part(&'a str, u32),
}

/// What a GET or HEAD may say.
#[derive(Clone, Debug, Default)]
pub struct GetOptions {
    /// Which bytes.
    pub range: Range,
    /// What must hold of the object.
    pub conditions: Conditions,
    /// Of another object than this, all is wanted.
    pub if_range: Option<IfRange>,
}

/// What a listing may say.
#[derive(Clone, Debug)]
pub struct ListOptions {
    /// Keys that begin with this.
    pub prefix: String,
    /// Rolled up at this; empty: not.
    pub delimiter: String,
    /// Where to begin.
    pub from: From,
    /// At most so many keys and common prefixes; 1,000 by default, `u64::MAX` for all.
    pub most: u64,
}

impl Default for ListOptions {
    fn default() -> Self {
        Self { prefix: String::new(), delimiter: String::new(), from: From::Start, most: 1000 }
    }
}
