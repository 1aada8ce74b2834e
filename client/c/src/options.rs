//! Options as C gives them, and as the SDK takes them.
//!
//! Invariant: an option that is added later stands behind the end of the structure as programs know it that were compiled before: not in the room
//! that is left behind its last field, where these have anything.
#![allow(unsafe_code)] // They are read from memory of C.

use crate::problem::Problem;
use crate::raw::{Array, Options, Text};
use std::time::Duration;
use tenfour_client::native::{
    ClientConfig, Conditions, CustomerKey, ETag, Endpoint, From, GetOptions, Headers, ListOptions,
    Precondition, PutOptions, Range, Tag, parse_etag,
};
use tenfour_types::native::Versions;

/// Below this nothing can be read whose size is not known.
const POOL_BYTES_MIN: usize = 64 << 10;

/// `tenfour_client_options`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ForClient {
    struct_size: usize,
    endpoints: Array<Text>,
    http: Text,
    access_key: Text,
    secret_key: Text,
    session_token: Text,
    region: Text,
    pool_bytes: usize,
    connect_timeout_ms: u32,
    answer_timeout_ms: u32,
    patience_ms: u32,
    attempts: u32,
    overwrite: u8,
    wire_encryption: Text,
    customer_key: Array<[u8; 32]>,
}

// SAFETY: as the header has it; zeros are numbers and NULL.
unsafe impl Options for ForClient {}

/// `tenfour_header`
#[repr(C)]
#[derive(Clone, Copy)]
struct Header {
    name: Text,
    value: Text,
}

/// `tenfour_put_options`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ForPut {
    struct_size: usize,
    headers: Array<Header>,
    headers_count: usize,
    if_match: Text,
    only_if_absent: u8,
}

// SAFETY: as above.
unsafe impl Options for ForPut {}

/// `tenfour_get_options`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ForGet {
    struct_size: usize,
    start: u64,
    length: u64,
    last: u64,
    if_match: Text,
    if_none_match: Text,
    version_id: Text,
}

// SAFETY: as above.
unsafe impl Options for ForGet {}

/// `tenfour_delete_options`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ForDelete {
    struct_size: usize,
    if_match: Text,
    version_id: Text,
}

// SAFETY: as above.
unsafe impl Options for ForDelete {}

/// `tenfour_list_options`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ForList {
    struct_size: usize,
    prefix: Text,
    delimiter: Text,
    start_after: Text,
    token: Text,
    limit: u64,
    versions: u8,
}

// SAFETY: as above.
unsafe impl Options for ForList {}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn key(given: Option<String>, name: &str, from: &str) -> Result<String, Problem> {
    given
        .or_else(|| variable(from))
        .ok_or_else(|| Problem::argument(format!("{name} is needed: give it, or set {from}")))
}

impl ForClient {
    /// With the keys and the region of the environment where none are given.
    pub fn config(self) -> Result<ClientConfig, Problem> {
        let given = self.access_key.optional("access_key")?;
        let token = self.session_token.optional("session_token")?;
        let token = token.or_else(|| variable("AWS_SESSION_TOKEN").filter(|_| given.is_none()));
        let access_key = key(given, "access_key", "AWS_ACCESS_KEY_ID")?;
        let secret_key = key(self.secret_key.optional("secret_key")?, "secret_key", "AWS_SECRET_ACCESS_KEY")?;
        let mut config = ClientConfig { session_token: token, ..ClientConfig::new(&access_key, &secret_key) };
        let endpoint =
            |text: &String| text.parse::<Endpoint>().map_err(|error| Problem::argument(error.to_string()));
        config.endpoints =
            self.endpoints.texts("endpoints")?.iter().map(endpoint).collect::<Result<_, _>>()?;
        config.fallback_http = self.http.optional("http")?;
        let region = self.region.optional("region")?;
        let region = region.or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
        config.region = region.unwrap_or(config.region);
        match self.pool_bytes {
            0 => {}
            POOL_BYTES_MIN.. => config.pool_bytes = self.pool_bytes,
            few => {
                return Err(Problem::argument(format!(
                    "pool_bytes is {few}: a client needs {POOL_BYTES_MIN} at least"
                )));
            }
        }
        let or = |milliseconds: u32, default: Duration| match milliseconds {
            0 => default,
            some => Duration::from_millis(some.into()),
        };
        config.connect_deadline = or(self.connect_timeout_ms, config.connect_deadline);
        config.answer_deadline = or(self.answer_timeout_ms, config.answer_deadline);
        config.retry.patience = or(self.patience_ms, config.retry.patience);
        config.retry.overwrite = self.overwrite != 0;
        if self.attempts > 0 {
            config.retry.attempts_max = self.attempts;
        }
        if let Some(text) = self.wire_encryption.optional("wire_encryption")? {
            config.encryption = text.parse().map_err(|error| Problem::argument(format!("wire_{error}")))?;
        }
        config.customer_key = self.customer_key.first().map(CustomerKey);
        Ok(config)
    }
}

fn etag(text: &str) -> Result<ETag, Problem> {
    parse_etag(text).ok_or_else(|| Problem::argument(format!("{text:?} is no ETag")))
}

fn precondition(if_match: Text, only_if_absent: bool) -> Result<Precondition, Problem> {
    match (if_match.optional("if_match")?.as_deref(), only_if_absent) {
        (None, false) => Ok(Precondition::None),
        (None, true) => Ok(Precondition::Absent),
        (Some("*"), false) => Ok(Precondition::Present),
        (Some(text), false) => Ok(Precondition::Match(vec![etag(text)?])),
        (Some(_), true) => {
            Err(Problem::argument("if_match and only_if_absent exclude each other: give one".to_owned()))
        }
    }
}

fn tag(text: Text, what: &str) -> Result<Option<Tag>, Problem> {
    match text.optional(what)?.as_deref() {
        None => Ok(None),
        Some("*") => Ok(Some(Tag::Any)),
        Some(text) => Ok(Some(Tag::OneOf(vec![etag(text)?]))),
    }
}

impl ForPut {
    /// As the SDK takes them.
    pub fn options(self) -> Result<PutOptions, Problem> {
        let mut headers = Vec::new();
        for Header { name, value } in self.headers.copied(self.headers_count, "headers")? {
            let name = name.required("the name of a header")?;
            headers.push((name.to_lowercase(), value.required("the value of a header")?));
        }
        let precondition = precondition(self.if_match, self.only_if_absent != 0)?;
        Ok(PutOptions { headers: Headers(headers), precondition, ..PutOptions::default() })
    }
}

/// The name of an object, and of one of its versions.
pub struct Named {
    /// With what is asked of versions.
    pub bucket: String,
    /// Its key.
    pub key: String,
}

impl Named {
    /// As C names it.
    pub fn new(bucket: Text, key: Text, version: Text) -> Result<Self, Problem> {
        let (bucket, version) = (bucket.required("bucket")?, version.optional("version_id")?);
        let asked = version.as_deref().map_or(Versions::None, Versions::Id);
        Ok(Self { bucket: asked.of(&bucket), key: key.required("key")? })
    }
}

impl ForGet {
    /// The object that is meant.
    pub fn named(self, bucket: Text, key: Text) -> Result<Named, Problem> {
        Named::new(bucket, key, self.version_id)
    }

    /// As the SDK takes them.
    pub fn options(self) -> Result<GetOptions, Problem> {
        let range = match (self.start, self.length, self.last) {
            (0, 0, 0) => Range::All,
            (0, 0, last) => Range::Last(last),
            (start, length, 0) => {
                let end = (length > 0).then(|| start.checked_add(length));
                let wrong = || Problem::argument(format!("no object has {length} bytes behind {start}"));
                Range::From(start, end.map(|end| end.ok_or_else(wrong)).transpose()?)
            }
            _ => return Err(Problem::argument("last excludes start and length: give one".to_owned())),
        };
        let matches = tag(self.if_match, "if_match")?;
        let none_matches = tag(self.if_none_match, "if_none_match")?;
        let conditions = Conditions { matches, none_matches, ..Conditions::default() };
        Ok(GetOptions { range, conditions, if_range: None })
    }
}

impl ForDelete {
    /// The version that is to go for ever, and what must hold.
    pub fn options(self) -> Result<(Option<String>, Precondition), Problem> {
        Ok((self.version_id.optional("version_id")?, precondition(self.if_match, false)?))
    }
}

impl ForList {
    /// As the SDK takes them, and whether versions are to be listed.
    pub fn options(self) -> Result<(ListOptions, bool), Problem> {
        let (token, after) = (self.token.optional("token")?, self.start_after.optional("start_after")?);
        let from = match (token, after) {
            (Some(token), _) => From::Token(token),
            (None, Some(key)) => From::After(key),
            (None, None) => From::Start,
        };
        let prefix = self.prefix.optional("prefix")?.unwrap_or_default();
        let delimiter = self.delimiter.optional("delimiter")?.unwrap_or_default();
        let most = if self.limit == 0 { ListOptions::default().most } else { self.limit };
        Ok((ListOptions { prefix, delimiter, from, most }, self.versions != 0))
    }
}
