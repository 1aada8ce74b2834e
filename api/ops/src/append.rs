//! Appends, and reads that wait for them.

use crate::reading::authorize_before_body;
use crate::rejection::Rejection;
use crate::requester::{AccessRequest, LookupAuthorizer};
pub use crate::transfer::AppendRequest;
use crate::transfer::{AuthorizedBucket, ReadError, ReadRange};
use crate::user_shares::UserShares;
use crate::{Backend, GroupSelector, OpError, attributes, stored_acls};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tenfour_metadata_client::api::index::ExplicitHeaders;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_types::append::{OFFSET_HEADER, WAIT_MS_MAX, WRITER_HEADER};
use tenfour_types::level::APPEND_LEVEL;
use tenfour_types::{ChecksumKind, Headers, Level, ObjectKey};

/// Each waiting read has a request open on the connection that also carries commits.
static WAITING_READS: LazyLock<Arc<UserShares>> = LazyLock::new(|| UserShares::with_reserve(4096));

impl AppendRequest {
    /// Parses the values of [`OFFSET_HEADER`] and [`WRITER_HEADER`]. Returns `None` for a plain PUT.
    pub fn parse(
        offset: Option<&str>,
        writer: Option<&str>,
        checksum_kind: Option<ChecksumKind>,
    ) -> Result<Option<Self>, Rejection> {
        let invalid = |message: String| Rejection::new("InvalidArgument", message);
        let offset = match (offset, writer) {
            (None, None) => return Ok(None),
            (None, Some(_)) => {
                return Err(invalid(format!(
                    "{WRITER_HEADER} requires {OFFSET_HEADER}."
                )));
            }
            (Some(offset), _) => offset
                .parse()
                .map_err(|_| invalid(format!("{OFFSET_HEADER} must be a non-negative integer.")))?,
        };
        let parse_writer = |text: &str| {
            u128::from_str_radix(text, 16)
                .ok()
                .filter(|_| text.len() == 32 && !text.starts_with('+'))
                .ok_or_else(|| invalid(format!("{WRITER_HEADER} must be 32 hexadecimal digits.")))
        };
        Ok(Some(Self {
            offset,
            writer: writer.map(parse_writer).transpose()?,
            checksum_kind,
        }))
    }
}

/// Returns which attributes an append with these stored headers asks for by name.
pub fn explicit_headers(headers: &Headers, bucket: &AuthorizedBucket) -> ExplicitHeaders {
    ExplicitHeaders {
        has_acl: attributes::has_acl_header(headers) && stored_acls::are_enabled(&bucket.settings),
        has_storage_class: headers.get(attributes::STORAGE_CLASS_HEADER).is_some(),
    }
}

/// Returns the reason if the cluster's level does not allow appends.
pub fn check_level(level: Level) -> Result<(), String> {
    if level >= APPEND_LEVEL {
        return Ok(());
    }
    Err(format!(
        "Appends and waiting reads need feature level {APPEND_LEVEL}, and the cluster is at level \
         {level}. Finish its upgrade first."
    ))
}

/// Waits while the object has exactly `size` bytes; a missing object has none. It may return early,
/// and the caller must then read the object as usual. Cancel-safe.
pub async fn wait_for_growth(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    size: u64,
    timeout: Duration,
) -> Result<(), OpError> {
    check_level(backend.feature_level()).map_err(OpError::InsufficientFeatureLevel)?;
    // The length of the wait reveals the object's size.
    authorize_before_body(backend, access_request.clone(), Some(key), None).await?;
    let _permit = WAITING_READS
        .try_acquire(access_request.requester().share_name(&backend.config()))
        .ok_or(ReadError::Overloaded)?;
    let authorizer = LookupAuthorizer(access_request);
    // An object that has yet to be imported is missing from the metadata, but has bytes.
    if size == 0
        && backend
            .get(&authorizer, key, None, ReadRange::Head)
            .await
            .is_ok_and(|object| object.manifest.size > 0)
    {
        return Ok(());
    }
    let build_query = |bucket: &AuthorizedBucket| IndexQuery::SizeChange {
        bucket: bucket.id,
        key: key.clone(),
        size,
    };
    let wait = async {
        loop {
            let response = backend
                .query(&authorizer, GroupSelector::ForKey(key), &build_query)
                .await?;
            if response != IndexResponse::Size(size) || backend.is_draining() {
                return Ok(());
            }
        }
    };
    let timeout = timeout.min(Duration::from_millis(WAIT_MS_MAX));
    tokio::time::timeout(timeout, wait).await.unwrap_or(Ok(()))
}
