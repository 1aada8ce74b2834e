//! The C option structures, and their conversion to the Rust SDK's options. `tenfour.h` documents
//! their fields.
//!
//! Invariant: when a field is added to a structure, it must start at or after the structure's
//! previous `sizeof`. It must not reuse trailing padding, because programs compiled against an
//! older header may leave garbage there.
#![allow(unsafe_code)] // Options are read from C memory.

use crate::error::CallError;
use crate::raw::{ArrayPtr, CStrPtr, OptionsStruct};
use std::time::Duration;
use tenfour_client::native::{
    AppenderOptions, ClientConfig, Conditions, CustomerKey, ETag, Endpoint, From, GetOptions,
    Headers, ListOptions, OpenOptions, Precondition, PutOptions, Range, Tag, parse_etag,
};
use tenfour_types::native::VersionSelector;

/// Smallest value accepted for `pool_bytes`. With a smaller buffer pool, the client could not read
/// an object of unknown size.
const POOL_BYTES_MIN: usize = 64 << 10;

/// Mirrors `tenfour_client_options` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CClientOptions {
    struct_size: usize,
    endpoints: ArrayPtr<CStrPtr>,
    http: CStrPtr,
    access_key: CStrPtr,
    secret_key: CStrPtr,
    session_token: CStrPtr,
    region: CStrPtr,
    pool_bytes: usize,
    connect_timeout_ms: u32,
    answer_timeout_ms: u32,
    patience_ms: u32,
    attempts: u32,
    overwrite: u8,
    wire_encryption: CStrPtr,
    customer_key: ArrayPtr<[u8; 32]>,
}

// SAFETY: the layout matches the header, and all-zero bytes are valid integers and NULL pointers.
unsafe impl OptionsStruct for CClientOptions {}

/// Mirrors `tenfour_header` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
struct CHeader {
    name: CStrPtr,
    value: CStrPtr,
}

/// Mirrors `tenfour_put_options` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CPutOptions {
    struct_size: usize,
    headers: ArrayPtr<CHeader>,
    headers_count: usize,
    if_match: CStrPtr,
    only_if_absent: u8,
}

// SAFETY: as above.
unsafe impl OptionsStruct for CPutOptions {}

/// Mirrors `tenfour_get_options` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CGetOptions {
    struct_size: usize,
    start: u64,
    length: u64,
    last: u64,
    if_match: CStrPtr,
    if_none_match: CStrPtr,
    version_id: CStrPtr,
}

// SAFETY: as above.
unsafe impl OptionsStruct for CGetOptions {}

/// Mirrors `tenfour_delete_options` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CDeleteOptions {
    struct_size: usize,
    if_match: CStrPtr,
    version_id: CStrPtr,
}

// SAFETY: as above.
unsafe impl OptionsStruct for CDeleteOptions {}

/// Mirrors `tenfour_list_options` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CListOptions {
    struct_size: usize,
    prefix: CStrPtr,
    delimiter: CStrPtr,
    start_after: CStrPtr,
    token: CStrPtr,
    limit: u64,
    versions: u8,
}

// SAFETY: as above.
unsafe impl OptionsStruct for CListOptions {}

/// Mirrors `tenfour_open_options` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct COpenOptions {
    struct_size: usize,
    version_id: CStrPtr,
    one_sided: u8,
}

// SAFETY: as above.
unsafe impl OptionsStruct for COpenOptions {}

/// Mirrors `tenfour_appender_options` in `tenfour.h`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct CAppenderOptions {
    struct_size: usize,
    headers: ArrayPtr<CHeader>,
    headers_count: usize,
    has_offset: u8,
    offset: u64,
    queue_bytes: usize,
}

// SAFETY: as above.
unsafe impl OptionsStruct for CAppenderOptions {}

fn non_empty_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn credential_or_env(
    explicit_value: Option<String>,
    option_name: &str,
    env_name: &str,
) -> Result<String, CallError> {
    explicit_value
        .or_else(|| non_empty_env_var(env_name))
        .ok_or_else(|| {
            CallError::invalid_argument(format!(
                "{option_name} is required: pass it, or set {env_name}"
            ))
        })
}

impl CClientOptions {
    /// Builds the SDK's configuration. Credentials and region default to the AWS environment
    /// variables.
    pub fn to_config(self) -> Result<ClientConfig, CallError> {
        let explicit_access_key = self.access_key.to_optional_string("access_key")?;
        let session_token = self.session_token.to_optional_string("session_token")?;
        let session_token = session_token.or_else(|| {
            non_empty_env_var("AWS_SESSION_TOKEN").filter(|_| explicit_access_key.is_none())
        });
        let access_key = credential_or_env(explicit_access_key, "access_key", "AWS_ACCESS_KEY_ID")?;
        let secret_key = credential_or_env(
            self.secret_key.to_optional_string("secret_key")?,
            "secret_key",
            "AWS_SECRET_ACCESS_KEY",
        )?;
        let mut config = ClientConfig {
            session_token,
            ..ClientConfig::new(&access_key, &secret_key)
        };
        let parse_endpoint = |endpoint_text: &String| {
            endpoint_text
                .parse::<Endpoint>()
                .map_err(|error| CallError::invalid_argument(error.to_string()))
        };
        config.endpoints = self
            .endpoints
            .to_strings("endpoints")?
            .iter()
            .map(parse_endpoint)
            .collect::<Result<_, _>>()?;
        config.fallback_http = self.http.to_optional_string("http")?;
        let region = self.region.to_optional_string("region")?;
        let region = region
            .or_else(|| non_empty_env_var("AWS_REGION"))
            .or_else(|| non_empty_env_var("AWS_DEFAULT_REGION"));
        config.region = region.unwrap_or(config.region);
        match self.pool_bytes {
            0 => {}
            POOL_BYTES_MIN.. => config.pool_bytes = self.pool_bytes,
            pool_bytes => {
                return Err(CallError::invalid_argument(format!(
                    "pool_bytes is {pool_bytes}, but must be at least {POOL_BYTES_MIN}"
                )));
            }
        }
        let duration_or_default = |milliseconds: u32, default_duration: Duration| match milliseconds
        {
            0 => default_duration,
            ms => Duration::from_millis(ms.into()),
        };
        config.connect_deadline =
            duration_or_default(self.connect_timeout_ms, config.connect_deadline);
        config.answer_deadline =
            duration_or_default(self.answer_timeout_ms, config.answer_deadline);
        config.retry.patience = duration_or_default(self.patience_ms, config.retry.patience);
        config.retry.overwrite = self.overwrite != 0;
        if self.attempts > 0 {
            config.retry.attempts_max = self.attempts;
        }
        if let Some(encryption_mode_text) =
            self.wire_encryption.to_optional_string("wire_encryption")?
        {
            config.encryption = encryption_mode_text.parse().map_err(|error| {
                CallError::invalid_argument(format!("invalid wire_encryption option: {error}"))
            })?;
        }
        config.customer_key = self.customer_key.first().map(CustomerKey);
        Ok(config)
    }
}

fn parse_etag_argument(text: &str) -> Result<ETag, CallError> {
    parse_etag(text).ok_or_else(|| CallError::invalid_argument(format!("invalid ETag {text:?}")))
}

fn parse_precondition(if_match: CStrPtr, only_if_absent: bool) -> Result<Precondition, CallError> {
    match (
        if_match.to_optional_string("if_match")?.as_deref(),
        only_if_absent,
    ) {
        (None, false) => Ok(Precondition::None),
        (None, true) => Ok(Precondition::Absent),
        (Some("*"), false) => Ok(Precondition::Present),
        (Some(etag_text), false) => Ok(Precondition::Match(vec![parse_etag_argument(etag_text)?])),
        (Some(_), true) => Err(CallError::invalid_argument(
            "if_match and only_if_absent are mutually exclusive".to_owned(),
        )),
    }
}

fn parse_etag_condition(text: CStrPtr, option_name: &str) -> Result<Option<Tag>, CallError> {
    match text.to_optional_string(option_name)?.as_deref() {
        None => Ok(None),
        Some("*") => Ok(Some(Tag::Any)),
        Some(etag_text) => Ok(Some(Tag::OneOf(vec![parse_etag_argument(etag_text)?]))),
    }
}

fn parse_headers(c_headers: ArrayPtr<CHeader>, count: usize) -> Result<Headers, CallError> {
    let mut headers = Vec::new();
    for CHeader { name, value } in c_headers.to_vec(count, "headers")? {
        let name = name.to_required_string("header name")?;
        headers.push((
            name.to_lowercase(),
            value.to_required_string("header value")?,
        ));
    }
    Ok(Headers(headers))
}

impl CAppenderOptions {
    /// Converts to the SDK's options.
    pub fn to_sdk_options(self) -> Result<AppenderOptions, CallError> {
        Ok(AppenderOptions {
            offset: (self.has_offset != 0 || self.offset != 0).then_some(self.offset),
            headers: parse_headers(self.headers, self.headers_count)?,
            queue_bytes: match self.queue_bytes {
                0 => AppenderOptions::default().queue_bytes,
                queue_bytes => queue_bytes,
            },
        })
    }
}

impl CPutOptions {
    /// Converts to the SDK's options.
    pub fn to_sdk_options(self) -> Result<PutOptions, CallError> {
        let precondition = parse_precondition(self.if_match, self.only_if_absent != 0)?;
        Ok(PutOptions {
            headers: parse_headers(self.headers, self.headers_count)?,
            precondition,
            ..PutOptions::default()
        })
    }
}

/// Identifies an object, and optionally one of its versions.
pub struct ObjectName {
    /// The bucket name. If a version is requested, a suffix with the version id is appended,
    /// because the SDK has no separate argument for the version.
    pub bucket: String,
    /// The object key.
    pub key: String,
}

impl ObjectName {
    /// Builds the name from C strings. `version_id` may be NULL.
    pub fn new(
        bucket: CStrPtr,
        object_key: CStrPtr,
        version_id: CStrPtr,
    ) -> Result<Self, CallError> {
        let bucket = bucket.to_required_string("bucket")?;
        let version_id = version_id.to_optional_string("version_id")?;
        let version_selector = version_id
            .as_deref()
            .map_or(VersionSelector::None, VersionSelector::Id);
        Ok(Self {
            bucket: version_selector.append_to(&bucket),
            key: object_key.to_required_string("key")?,
        })
    }
}

/// Converts the range fields of `tenfour_get_options` and `tenfour_get_item`. If `length` is 0, the
/// range extends to the end of the object. If `last` is not 0, the range is the final `last` bytes
/// of the object.
pub fn parse_range(start: u64, length: u64, last: u64) -> Result<Range, CallError> {
    Ok(match (start, length, last) {
        (0, 0, 0) => Range::All,
        (0, 0, suffix_bytes) => Range::Last(suffix_bytes),
        (start, length, 0) => {
            let end = (length > 0).then(|| start.checked_add(length));
            let overflow_error = || {
                CallError::invalid_argument(format!(
                    "invalid range: start {start} plus length {length} overflows"
                ))
            };
            Range::From(
                start,
                end.map(|end| end.ok_or_else(overflow_error)).transpose()?,
            )
        }
        _ => {
            return Err(CallError::invalid_argument(
                "the option `last` cannot be combined with `start` or `length`".to_owned(),
            ));
        }
    })
}

impl COpenOptions {
    /// Converts to the SDK's options.
    pub fn to_sdk_options(self) -> Result<OpenOptions, CallError> {
        Ok(OpenOptions {
            version: self.version_id.to_optional_string("version_id")?,
            one_sided: self.one_sided != 0,
            ..OpenOptions::default()
        })
    }
}

impl CGetOptions {
    /// Combines the bucket and key with these options' `version_id`.
    pub fn object_name(
        self,
        bucket: CStrPtr,
        object_key: CStrPtr,
    ) -> Result<ObjectName, CallError> {
        ObjectName::new(bucket, object_key, self.version_id)
    }

    /// Converts to the SDK's options.
    pub fn to_sdk_options(self) -> Result<GetOptions, CallError> {
        let range = parse_range(self.start, self.length, self.last)?;
        let if_match = parse_etag_condition(self.if_match, "if_match")?;
        let if_none_match = parse_etag_condition(self.if_none_match, "if_none_match")?;
        let conditions = Conditions {
            matches: if_match,
            none_matches: if_none_match,
            ..Conditions::default()
        };
        Ok(GetOptions {
            range,
            conditions,
            if_range: None,
        })
    }
}

impl CDeleteOptions {
    /// Returns the version to delete permanently, if any, and the precondition.
    pub fn to_sdk_options(self) -> Result<(Option<String>, Precondition), CallError> {
        Ok((
            self.version_id.to_optional_string("version_id")?,
            parse_precondition(self.if_match, false)?,
        ))
    }
}

impl CListOptions {
    /// Returns the SDK's options, and whether to list versions instead of objects.
    pub fn to_sdk_options(self) -> Result<(ListOptions, bool), CallError> {
        let continuation_token = self.token.to_optional_string("token")?;
        let start_after = self.start_after.to_optional_string("start_after")?;
        let list_start = match (continuation_token, start_after) {
            (Some(continuation_token), _) => From::Token(continuation_token),
            (None, Some(object_key)) => From::After(object_key),
            (None, None) => From::Start,
        };
        let prefix = self
            .prefix
            .to_optional_string("prefix")?
            .unwrap_or_default();
        let delimiter = self
            .delimiter
            .to_optional_string("delimiter")?
            .unwrap_or_default();
        let limit = if self.limit == 0 {
            ListOptions::default().most
        } else {
            self.limit
        };
        Ok((
            ListOptions {
                prefix,
                delimiter,
                from: list_start,
                most: limit,
            },
            self.versions != 0,
        ))
    }
}
