//! Object lock: validates and applies retention requests.

use crate::actions::BYPASS_GOVERNANCE;
use crate::rejection::Rejection;
use crate::requester::{AccessRequest, LookupAccess};
use crate::transfer::{AccessError, Authorize as _, ReadRange};
use crate::{Backend, OpError, amend, attributes, now_ms, reading};
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_types::{Headers, ObjectKey, Retention, RetentionMode, VersionRef};

/// Rejects object lock headers that are invalid for the new version.
pub async fn validate_lock_headers(
    backend: &dyn Backend,
    access: &AccessRequest,
    headers: &Headers,
) -> Result<(), Rejection> {
    if !attributes::requests_lock(headers) {
        return Ok(());
    }
    require_object_lock(backend, access).await?;
    attributes::parse_attributes(headers)?
        .retention
        .map_or(Ok(()), require_future_date)
}

/// Fails if the bucket does not have object lock enabled.
pub async fn require_object_lock(
    backend: &dyn Backend,
    access: &AccessRequest,
) -> Result<(), OpError> {
    let has_lock = |config: &Config| -> Result<bool, AccessError> {
        Ok(config
            .bucket_settings(access.check(config)?.id)
            .object_lock
            .is_some())
    };
    // Object lock cannot be disabled, so a cached "enabled" is never stale.
    if has_lock(&backend.config()) == Ok(true) || has_lock(&*backend.refresh_config().await?)? {
        return Ok(());
    }
    Err(OpError::Invalid(
        "Bucket is missing Object Lock Configuration".to_owned(),
    ))
}

/// Returns the request to authorize, and whether it bypasses governance retention. If the requester
/// lacks the bypass permission, the request proceeds without the bypass. Otherwise the permission
/// becomes required, so revoking it mid-request fails the request.
pub fn with_governance_bypass(
    backend: &dyn Backend,
    access: &AccessRequest,
    is_requested: bool,
) -> (AccessRequest, bool) {
    if is_requested && access.also_allows(&backend.config(), BYPASS_GOVERNANCE) {
        return (access.with_required_action(BYPASS_GOVERNANCE), true);
    }
    (access.clone(), false)
}

/// Sets or removes the retention of a version. `is_bypass_requested` is the request's
/// `x-amz-bypass-governance-retention`.
pub async fn set_retention(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    mut version: Option<VersionRef>,
    retention: Option<Retention>,
    is_bypass_requested: bool,
) -> Result<(), OpError> {
    let (access, bypass_governance) = with_governance_bypass(backend, access, is_bypass_requested);
    // The metadata service accepts any stricter retention. But changing GOVERNANCE to COMPLIANCE
    // rules out any later bypass, so S3 requires the bypass permission for that change.
    if !bypass_governance
        && retention.is_some_and(|new_retention| new_retention.mode == RetentionMode::Compliance)
    {
        let object = reading::open(backend, &access, key, version, ReadRange::Head).await?;
        let is_active_governance = |old_retention: Retention| {
            old_retention.mode == RetentionMode::Governance && old_retention.until_ms > now_ms()
        };
        if object
            .attributes
            .retention
            .is_some_and(is_active_governance)
        {
            return Err(OpError::Locked);
        }
        // Change the version that was checked, even if a PUT replaces it meanwhile.
        version = Some(VersionRef::Id(object.attributes.id));
    }
    let change = AttributeChange::Retention {
        retention,
        bypass_governance,
    };
    let attempt = || amend::change_attributes(backend, &access, key, version, change.clone());
    match attempt().await {
        Err(OpError::Locked) if wait_if_just_expired(backend, &access, key, version).await => {
            attempt().await.map(drop)
        }
        result => result.map(drop),
    }
}

/// Whether a request that was rejected as locked should be retried: the retention has expired by
/// the local clock, and the cluster time, which lags behind, has now caught up.
pub(super) async fn wait_if_just_expired(
    backend: &dyn Backend,
    access: &AccessRequest,
    key: &ObjectKey,
    version: Option<VersionRef>,
) -> bool {
    let lookup = LookupAccess(access);
    let object = backend.get(&lookup, key, version, ReadRange::Head).await;
    let retention = object.ok().and_then(|object| object.attributes.retention);
    match retention.filter(|retention| retention.until_ms <= now_ms()) {
        Some(retention) => {
            backend
                .wait_for_time(&lookup, key, retention.until_ms)
                .await
        }
        None => false,
    }
}

/// Rejects a retention date in the past. A wrong local clock cannot unlock anything here, since
/// locks are enforced by cluster time.
pub fn require_future_date(retention: Retention) -> Result<(), Rejection> {
    if retention.until_ms > now_ms() {
        return Ok(());
    }
    Err(Rejection::new(
        "InvalidArgument",
        "The retain until date must be in the future!",
    ))
}
