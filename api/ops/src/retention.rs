//! S3 Object Lock: validates and applies retention requests.

use crate::actions::BYPASS_GOVERNANCE;
use crate::rejection::Rejection;
use crate::requester::{AccessRequest, LookupAuthorizer};
use crate::transfer::{AccessError, Authorize as _, ReadRange};
use crate::{Backend, OpError, amend, attributes, now_ms, reading};
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_types::{Headers, ObjectKey, Retention, RetentionMode, VersionRef};

/// Validates the Object Lock headers of a write: the bucket must have Object Lock enabled, and the
/// retention date must be in the future.
pub async fn validate_lock_headers(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    headers: &Headers,
) -> Result<(), Rejection> {
    if !attributes::requests_object_lock(headers) {
        return Ok(());
    }
    require_object_lock(backend, access_request).await?;
    attributes::parse_attributes(headers)?
        .retention
        .map_or(Ok(()), require_future_date)
}

/// Fails if the bucket does not have Object Lock enabled.
pub async fn require_object_lock(
    backend: &dyn Backend,
    access_request: &AccessRequest,
) -> Result<(), OpError> {
    let is_object_lock_enabled = |config: &Config| -> Result<bool, AccessError> {
        Ok(config
            .bucket_settings(access_request.check(config)?.id)
            .object_lock
            .is_some())
    };
    // Once enabled, Object Lock cannot be disabled. The cached configuration therefore needs a
    // refresh only if it shows Object Lock as disabled.
    if is_object_lock_enabled(&backend.config()) == Ok(true)
        || is_object_lock_enabled(&*backend.refresh_config().await?)?
    {
        return Ok(());
    }
    Err(OpError::InvalidRequest(
        "Bucket is missing Object Lock Configuration".to_owned(),
    ))
}

/// Returns the access request to authorize, and whether governance-mode retention is bypassed.
///
/// The bypass applies only if the requester asked for it and has `s3:BypassGovernanceRetention`.
/// Otherwise the request proceeds without the bypass.
///
/// If the bypass applies, the returned request requires that permission. The request therefore
/// fails if the permission is revoked before the commit.
pub fn resolve_governance_bypass(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    is_bypass_requested: bool,
) -> (AccessRequest, bool) {
    if is_bypass_requested && access_request.also_allows(&backend.config(), BYPASS_GOVERNANCE) {
        return (access_request.with_required_action(BYPASS_GOVERNANCE), true);
    }
    (access_request.clone(), false)
}

/// Sets or removes the retention of a version. `is_bypass_requested` is the request's
/// `x-amz-bypass-governance-retention`.
pub async fn set_retention(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    mut version_ref: Option<VersionRef>,
    retention: Option<Retention>,
    is_bypass_requested: bool,
) -> Result<(), OpError> {
    let (access_request, bypass_governance) =
        resolve_governance_bypass(backend, access_request, is_bypass_requested);
    // S3 requires the bypass permission to change GOVERNANCE to COMPLIANCE, because that change
    // rules out any later bypass. The gateway must check this itself, because the metadata service
    // accepts any change to a stricter retention.
    if !bypass_governance
        && retention.is_some_and(|new_retention| new_retention.mode == RetentionMode::Compliance)
    {
        let object =
            reading::open(backend, &access_request, key, version_ref, ReadRange::Head).await?;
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
        // Refer to the checked version by id, in case a PUT adds a newer version meanwhile.
        version_ref = Some(VersionRef::Id(object.attributes.id));
    }
    let change = AttributeChange::Retention {
        retention,
        bypass_governance,
    };
    let try_change =
        || amend::change_attributes(backend, &access_request, key, version_ref, change.clone());
    match try_change().await {
        Err(OpError::Locked)
            if wait_if_retention_just_expired(backend, &access_request, key, version_ref).await =>
        {
            try_change().await.map(drop)
        }
        result => result.map(drop),
    }
}

/// Returns whether to retry a request that failed with `Locked`.
///
/// Retention is enforced by the metadata service's clock (*cluster time*), which lags behind the
/// local clock. If the retention has expired by the local clock, this waits for cluster time to
/// catch up. Returns `true` if cluster time reaches the expiry.
pub(super) async fn wait_if_retention_just_expired(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    key: &ObjectKey,
    version_ref: Option<VersionRef>,
) -> bool {
    let lookup_authorizer = LookupAuthorizer(access_request);
    let lookup_result = backend
        .get(&lookup_authorizer, key, version_ref, ReadRange::Head)
        .await;
    let retention = lookup_result
        .ok()
        .and_then(|object| object.attributes.retention);
    match retention.filter(|retention| retention.until_ms <= now_ms()) {
        Some(retention) => {
            backend
                .wait_for_cluster_time(&lookup_authorizer, key, retention.until_ms)
                .await
        }
        None => false,
    }
}

/// Rejects a retention date that is in the past by the local clock. A wrong local clock cannot
/// release a lock, because locks are enforced by the metadata service's clock.
pub fn require_future_date(retention: Retention) -> Result<(), Rejection> {
    if retention.until_ms > now_ms() {
        return Ok(());
    }
    Err(Rejection::new(
        "InvalidArgument",
        "The retain until date must be in the future!",
    ))
}
