//! Paginated listings of keys and versions, and their continuation tokens.

use crate::requester::AccessRequest;
use crate::transfer::Authorize as _;
use crate::{Backend, OpError};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::future::Future;
use tenfour_metadata_client::api::index::{IMPORT_DOCUMENT, ListVersionsRequest, VersionPage};
use tenfour_metadata_client::api::{Config, ListPage, ListRequest};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{BucketId, ConfigVersion, VersionRef};

/// Marks a listing request from another cluster that is importing this bucket's objects. See
/// [`check_import_source`].
pub const IMPORT_HEADER: &str = "x-tenfour-import";
/// Maximum number of attempts to read a page. A page may have to be read again if the cluster
/// configuration (buckets and users) changed during the read.
const ATTEMPTS_MAX: usize = 4;
/// The first byte of a continuation token.
const TOKEN_FORMAT_VERSION: u8 = 1;

/// Parameters of one listing page.
#[derive(Debug, Clone, Default)]
pub struct PageRequest {
    pub prefix: String,
    /// Keys are rolled up into common prefixes at this delimiter.
    pub delimiter: Option<String>,
    /// Start after this key or common prefix.
    pub start_after: Option<String>,
    /// Maximum number of entries, capped at 1,000.
    pub limit: u32,
}

/// Lists one page of keys. The page reflects every PUT that was acknowledged before the call.
pub async fn list_page(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    page_request: &PageRequest,
) -> Result<ListPage, OpError> {
    let limit = page_request
        .limit
        .min(u32::try_from(LIST_KEYS_MAX).unwrap_or(u32::MAX));
    let fetch_page = |bucket| {
        let PageRequest {
            prefix,
            delimiter,
            start_after,
            ..
        } = page_request.clone();
        backend.list(ListRequest {
            bucket,
            prefix,
            delimiter,
            after: start_after,
            limit,
        })
    };
    fetch_authorized_page(backend, access_request, limit, fetch_page).await
}

/// Lists one page of versions, starting after the key and version in the `start_after` argument.
/// The field of the same name in `page_request` is ignored.
pub async fn list_versions(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    page_request: &PageRequest,
    start_after: Option<(String, Option<VersionRef>)>,
) -> Result<VersionPage, OpError> {
    let limit = page_request
        .limit
        .min(u32::try_from(LIST_KEYS_MAX).unwrap_or(u32::MAX));
    let fetch_page = |bucket| {
        let PageRequest {
            prefix, delimiter, ..
        } = page_request.clone();
        let start_after_marker = start_after.clone();
        let request = ListVersionsRequest {
            bucket,
            prefix,
            delimiter,
            after: start_after_marker,
            limit,
            with_tags: false,
        };
        backend.list_versions(request)
    };
    fetch_authorized_page(backend, access_request, limit, fetch_page).await
}

async fn fetch_authorized_page<P, F>(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    limit: u32,
    fetch_page: impl Fn(BucketId) -> F,
) -> Result<P, OpError>
where
    P: Default,
    F: Future<Output = Result<(ConfigVersion, P), OpError>> + Send,
{
    if limit == 0 {
        access_request.check(&*backend.refresh_config().await?)?;
        return Ok(P::default());
    }
    access_request.authorize_with_refresh(backend).await?;
    for _ in 0..ATTEMPTS_MAX {
        let config = backend.config();
        let bucket = access_request.check(&config)?;
        let (page_config_version, page) = fetch_page(bucket.id).await?;
        if page_config_version <= config.version {
            return Ok(page);
        }
        let latest_config = backend.refresh_config().await?;
        // Keep the page only if the new configuration still authorizes the listing of the same
        // bucket.
        //
        // Also read the page again if an import from another store has started or ended. During an
        // import, listings include the keys that exist only in the other store. A page read with
        // the old configuration may lack them.
        let is_importing = |config: &Config| {
            config
                .bucket_settings(bucket.id)
                .documents
                .contains_key(IMPORT_DOCUMENT)
        };
        if access_request.check(&latest_config)?.id == bucket.id
            && is_importing(&config) == is_importing(&latest_config)
            && page_config_version <= latest_config.version
        {
            return Ok(page);
        }
    }
    Err(OpError::Metadata(
        "failed to authorize the listing: too many concurrent changes to buckets and users".into(),
    ))
}

/// Checks that another cluster may import from this bucket. Fails if this bucket is itself
/// importing from another store. Otherwise, two buckets could import from each other and forward
/// requests in a loop.
///
/// Only listings need this check, because an import lists a key before it reads the object.
pub async fn check_import_source(
    backend: &dyn Backend,
    access_request: &AccessRequest,
) -> Result<(), OpError> {
    let config = backend.refresh_config().await?;
    let settings = config.bucket_settings(access_request.check(&config)?.id);
    if settings.documents.contains_key(IMPORT_DOCUMENT) {
        return Err(OpError::InvalidRequest(
            "An import into this bucket is in progress. Finish or cancel it before importing from this bucket.".to_owned(),
        ));
    }
    Ok(())
}

/// Encodes a continuation token for the page that follows `last_key`.
pub fn encode_continuation_token(last_key: &str) -> String {
    let mut bytes = vec![TOKEN_FORMAT_VERSION];
    bytes.extend_from_slice(last_key.as_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the last key of the previous page, or `None` if the token is invalid.
pub fn decode_continuation_token(token: &str) -> Option<String> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    match bytes.split_first() {
        Some((&TOKEN_FORMAT_VERSION, key_bytes)) => String::from_utf8(key_bytes.to_vec()).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn tokens_round_trip(last_key in ".*") {
            prop_assert_eq!(decode_continuation_token(&encode_continuation_token(&last_key)), Some(last_key));
        }

        #[test]
        fn parse_token_never_panics(text in ".*") {
            let _ = decode_continuation_token(&text);
        }
    }

    #[test]
    fn invalid_tokens_are_rejected() {
        for invalid_token in ["", "abc", "1ueGcxLPRx1Tr", &URL_SAFE_NO_PAD.encode([9, 65])] {
            assert_eq!(
                decode_continuation_token(invalid_token),
                None,
                "{invalid_token}"
            );
        }
    }
}
