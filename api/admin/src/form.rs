//! Reads the body of an API call. The body is size-limited and fully buffered, because the
//! signature covers all of it.

use crate::call::Parameters;
use crate::response::ApiError;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::http::request::Parts;
use hyper::{Method, header};
use std::sync::Arc;
use tenfour_s3::body::buffered::{self, BodyLimits, BodyState};
use tenfour_s3::body::expected::ExpectedDigests;
use tenfour_s3::body::memory::MemoryBudget;
use tenfour_s3::body::progress::BodyProgress;
use tenfour_s3::errors::Rejection;

/// Maximum size of a request body.
const BODY_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of parameters in a call.
const PARAMETERS_MAX: usize = 10_000;

/// A call's raw body, which may be a form or JSON, and the call's parsed parameters.
pub struct CallPayload {
    pub body_bytes: Bytes,
    /// Parameters from the query string and the body.
    pub parameters: Parameters,
    /// Keeps the body's memory reserved until this value is dropped.
    _body_state: Option<Arc<BodyState>>,
}

/// Reads a form-encoded call. Its parameters come from the query string and, for a POST, from the
/// body. The signature covers both.
pub async fn read_form(
    parts: &Parts,
    body: Incoming,
    memory_budget: &MemoryBudget,
) -> Result<CallPayload, ApiError> {
    let (body_bytes, body_state) = read_limited_body(parts, body, memory_budget).await?;
    let query = parts.uri.query().unwrap_or_default().as_bytes();
    let form_body = if parts.method == Method::GET {
        &[][..]
    } else {
        &body_bytes[..]
    };
    Ok(CallPayload {
        parameters: parse_parameters(&[query, form_body])?,
        body_bytes,
        _body_state: body_state,
    })
}

/// Reads a call with a JSON body. Its parameters come only from the query string.
pub async fn read_json(
    parts: &Parts,
    body: Incoming,
    memory_budget: &MemoryBudget,
) -> Result<CallPayload, ApiError> {
    let (body_bytes, body_state) = read_limited_body(parts, body, memory_budget).await?;
    let parameters = parse_parameters(&[parts.uri.query().unwrap_or_default().as_bytes()])?;
    Ok(CallPayload {
        body_bytes,
        parameters,
        _body_state: body_state,
    })
}

async fn read_limited_body(
    parts: &Parts,
    body: Incoming,
    memory_budget: &MemoryBudget,
) -> Result<(Bytes, Option<Arc<BodyState>>), ApiError> {
    let content_length = parts
        .headers
        .get(header::CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    if content_length.is_some_and(|body_len: u64| body_len > BODY_BYTES_MAX) {
        let message = format!("The request body must not exceed {BODY_BYTES_MAX} bytes.");
        return Err(ApiError::new("RequestEntityTooLarge", 413, message));
    }
    if body.is_end_stream() {
        Ok((Bytes::new(), None))
    } else {
        receive_body(parts, body, memory_budget).await
    }
}

fn parse_parameters(encoded_forms: &[&[u8]]) -> Result<Parameters, ApiError> {
    if encoded_forms
        .iter()
        .copied()
        .flatten()
        .filter(|&&byte| byte == b'&')
        .count()
        >= PARAMETERS_MAX
    {
        return Err(ApiError::new(
            "MalformedQueryString",
            400,
            format!("The request must not have more than {PARAMETERS_MAX} parameters."),
        ));
    }
    let pairs = encoded_forms
        .iter()
        .copied()
        .flat_map(form_urlencoded::parse);
    Ok(pairs
        .map(|(name, value)| {
            // Some editors start a file with a byte order mark, so strip it from policy documents.
            let is_policy = name == "Policy" || name.ends_with("PolicyDocument");
            let value_without_bom = value.strip_prefix('\u{feff}').filter(|_| is_policy);
            (
                name.into_owned(),
                value_without_bom.unwrap_or(&value).to_owned(),
            )
        })
        .collect())
}

async fn receive_body(
    parts: &Parts,
    body: Incoming,
    memory_budget: &MemoryBudget,
) -> Result<(Bytes, Option<Arc<BodyState>>), ApiError> {
    let limits = BodyLimits {
        max_bytes: BODY_BYTES_MAX,
        max_xml_tags: usize::MAX,
        budget: memory_budget.clone(),
    };
    let progress = parts
        .extensions
        .get::<BodyProgress>()
        .cloned()
        .unwrap_or_default();
    let (body, body_state) =
        buffered::buffer_and_verify_body(body, limits, ExpectedDigests::default(), false, progress);
    match body.collect().await {
        Ok(collected) => Ok((collected.to_bytes(), Some(body_state))),
        Err(error) => Err(match body_state.error() {
            Some(error) => Rejection::from(error.clone()).into(),
            None => ApiError::new("IncompleteBody", 400, error.to_string()),
        }),
    }
}
