//! Object lock: that of a bucket, and retention and legal holds of versions.

use super::operations::{Operations, wants};
use super::translate;
use crate::errors::{self, Refusal, custom, s3};
use hyper::HeaderMap;
use s3s::dto::{
    self, GetObjectLegalHoldInput, GetObjectLegalHoldOutput, GetObjectLockConfigurationInput,
    GetObjectLockConfigurationOutput, GetObjectRetentionInput, GetObjectRetentionOutput,
    ObjectLockConfiguration, ObjectLockEnabled, ObjectLockLegalHold, ObjectLockLegalHoldStatus,
    ObjectLockRetention, ObjectLockRetentionMode, ObjectLockRule, PutObjectLegalHoldInput,
    PutObjectLegalHoldOutput, PutObjectLockConfigurationInput, PutObjectLockConfigurationOutput,
    PutObjectRetentionInput, PutObjectRetentionOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};
use tenfour_metadata_client::api::cluster::{BucketChange, DefaultRetention, ObjectLock};
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_ops::reading::open;
use tenfour_ops::requester::Wants;
use tenfour_ops::transfer::Wanted;
use tenfour_ops::{amend, attributes, buckets, dates, facts, retention};
use tenfour_types::{Attributes, Retention, RetentionMode};

/// Longest default retention (the S3 limit).
const DAYS_MAX: i32 = 36_500;
const YEARS_MAX: i32 = 100;

impl Operations {
    pub(super) async fn on_get_object_lock_configuration(
        &self,
        request: S3Request<GetObjectLockConfigurationInput>,
    ) -> S3Result<S3Response<GetObjectLockConfigurationOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let settings = buckets::settings(&*self.backend, &wants).await.map_err(s3)?;
        let lock = settings.object_lock.ok_or_else(|| {
            let text = "Object Lock configuration does not exist for this bucket";
            s3(custom("ObjectLockConfigurationNotFoundError", 404, text))
        })?;
        let object_lock_configuration = Some(ObjectLockConfiguration {
            object_lock_enabled: Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED)),
            rule: lock.default.map(rule),
        });
        Ok(S3Response::new(GetObjectLockConfigurationOutput { object_lock_configuration }))
    }

    pub(super) async fn on_put_object_lock_configuration(
        &self,
        request: S3Request<PutObjectLockConfigurationInput>,
    ) -> S3Result<S3Response<PutObjectLockConfigurationOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let lock = lock(request.input.object_lock_configuration.unwrap_or_default()).map_err(s3)?;
        buckets::change(&*self.backend, &wants, BucketChange::ObjectLock(lock)).await.map_err(s3)?;
        Ok(S3Response::new(PutObjectLockConfigurationOutput::default()))
    }

    pub(super) async fn on_get_object_retention(
        &self,
        request: S3Request<GetObjectRetentionInput>,
    ) -> S3Result<S3Response<GetObjectRetentionOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let (key, version) = (&request.input.key, request.input.version_id.as_deref());
        let retention =
            self.lockable(&wants, key, version).await?.retention.ok_or_else(|| s3(not_locked()))?;
        let retention = ObjectLockRetention {
            mode: Some(mode(retention.mode)),
            retain_until_date: Some(dates::date(retention.until_ms).into()),
        };
        Ok(S3Response::new(GetObjectRetentionOutput { retention: Some(retention) }))
    }

    pub(super) async fn on_put_object_retention(
        &self,
        request: S3Request<PutObjectRetentionInput>,
    ) -> S3Result<S3Response<PutObjectRetentionOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let input = request.input;
        let retention = wanted(input.retention.unwrap_or_default());
        let wants = match &retention {
            Ok(Some(Retention { mode, until_ms })) => {
                let (mode, until) = (attributes::mode_name(*mode), dates::iso_date(*until_ms));
                wants.knowing(facts::of_headers(|name| match name {
                    attributes::LOCK_MODE => Some(mode),
                    attributes::LOCK_UNTIL => Some(&*until),
                    _ => None,
                }))
            }
            _ => wants,
        };
        retention::must_lock(&*self.backend, &wants).await.map_err(s3)?;
        let retention = retention.map_err(s3)?;
        let bypass = input.bypass_governance_retention == Some(true);
        let key = translate::key(&input.key).map_err(s3)?;
        let version = translate::version(input.version_id.as_deref()).map_err(s3)?;
        retention::set(&*self.backend, &wants, &key, version, retention, bypass).await.map_err(s3)?;
        Ok(S3Response::new(PutObjectRetentionOutput::default()))
    }

    pub(super) async fn on_get_object_legal_hold(
        &self,
        request: S3Request<GetObjectLegalHoldInput>,
    ) -> S3Result<S3Response<GetObjectLegalHoldOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let (key, version) = (&request.input.key, request.input.version_id.as_deref());
        let found = self.lockable(&wants, key, version).await?;
        if !found.legal_hold && !found.hold_was_set {
            return Err(s3(not_locked()));
        }
        let status = ObjectLockLegalHoldStatus::from_static(attributes::hold_name(found.legal_hold));
        let legal_hold = Some(ObjectLockLegalHold { status: Some(status) });
        Ok(S3Response::new(GetObjectLegalHoldOutput { legal_hold }))
    }

    pub(super) async fn on_put_object_legal_hold(
        &self,
        request: S3Request<PutObjectLegalHoldInput>,
    ) -> S3Result<S3Response<PutObjectLegalHoldOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let input = request.input;
        let status = input.legal_hold.and_then(|hold| hold.status);
        let told = status.as_ref().map(ObjectLockLegalHoldStatus::as_str);
        let wants = wants.knowing(facts::of_headers(|name| told.filter(|_| name == attributes::LEGAL_HOLD)));
        retention::must_lock(&*self.backend, &wants).await.map_err(s3)?;
        let is_held = status.and_then(|status| attributes::read_hold(status.as_str()).ok());
        let change = AttributeChange::LegalHold(is_held.ok_or_else(|| s3(malformed()))?);
        let key = translate::key(&input.key).map_err(s3)?;
        let version = translate::version(input.version_id.as_deref()).map_err(s3)?;
        amend::version(&*self.backend, &wants, &key, version, change).await.map_err(s3)?;
        Ok(S3Response::new(PutObjectLegalHoldOutput::default()))
    }

    /// What belongs to a version in a bucket with object lock.
    async fn lockable(&self, wants: &Wants, key: &str, version: Option<&str>) -> S3Result<Attributes> {
        retention::must_lock(&*self.backend, wants).await.map_err(s3)?;
        let key = translate::key(key).map_err(s3)?;
        let version = translate::version(version).map_err(s3)?;
        let reading = open(&*self.backend, wants, &key, version, Wanted::Head).await.map_err(s3)?;
        Ok(reading.attributes)
    }
}

/// What is locked could not be sent again if it came damaged: S3 wants to know what it should be.
pub(super) fn must_have_checksum(headers: &HeaderMap) -> Result<(), Refusal> {
    let is_checksum = |name: &str| name.starts_with("x-amz-checksum-") || name == "content-md5";
    let trailer = headers.get("x-amz-trailer").and_then(|value| value.to_str().ok());
    if headers.keys().any(|name| is_checksum(name.as_str())) || trailer.is_some_and(is_checksum) {
        return Ok(());
    }
    let text = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters";
    Err(errors::refusal(S3ErrorCode::InvalidRequest, text))
}

fn not_locked() -> Refusal {
    let text = "The specified object does not have a ObjectLock configuration";
    custom("NoSuchObjectLockConfiguration", 404, text)
}

fn malformed() -> Refusal {
    let text = "The XML you provided was not well-formed or did not validate against our published schema";
    errors::refusal(S3ErrorCode::MalformedXML, text)
}

fn mode(mode: RetentionMode) -> ObjectLockRetentionMode {
    ObjectLockRetentionMode::from_static(attributes::mode_name(mode))
}

fn read_mode(mode: &ObjectLockRetentionMode) -> Result<RetentionMode, Refusal> {
    attributes::read_mode(mode.as_str()).map_err(|_| malformed())
}

/// The retention that is asked for; an empty one removes what is there.
fn wanted(given: ObjectLockRetention) -> Result<Option<Retention>, Refusal> {
    let (mode, until) = match (given.mode, given.retain_until_date) {
        (None, None) => return Ok(None),
        (Some(mode), Some(until)) => (read_mode(&mode)?, time::OffsetDateTime::from(until)),
        _ => return Err(malformed()),
    };
    let until_ms = u64::try_from(until.unix_timestamp_nanos() / 1_000_000).unwrap_or(0);
    let wanted = Retention { mode, until_ms };
    retention::in_future(wanted)?;
    Ok(Some(wanted))
}

fn rule(DefaultRetention { mode: of, count, is_years }: DefaultRetention) -> ObjectLockRule {
    let count = i32::try_from(count).ok();
    let (days, years) = if is_years { (None, count) } else { (count, None) };
    ObjectLockRule { default_retention: Some(dto::DefaultRetention { days, mode: Some(mode(of)), years }) }
}

fn lock(given: ObjectLockConfiguration) -> Result<ObjectLock, Refusal> {
    if given.object_lock_enabled.is_none_or(|text| text.as_str() != ObjectLockEnabled::ENABLED) {
        return Err(malformed());
    }
    let Some(rule) = given.rule else { return Ok(ObjectLock::default()) };
    let given = rule.default_retention.ok_or_else(malformed)?;
    let mode = read_mode(given.mode.as_ref().ok_or_else(malformed)?)?;
    let (count, most, is_years) = match (given.days, given.years) {
        (Some(days), None) => (days, DAYS_MAX, false),
        (None, Some(years)) => (years, YEARS_MAX, true),
        _ => return Err(malformed()),
    };
    let refused = |text: String| Err(custom("InvalidRetentionPeriod", 400, text));
    match u32::try_from(count) {
        Err(_) | Ok(0) => refused("Default retention period must be a positive integer value.".to_owned()),
        Ok(_) if count > most => {
            refused(format!("Default retention period must be at most {DAYS_MAX} days or {YEARS_MAX} years."))
        }
        Ok(count) => Ok(ObjectLock { default: Some(DefaultRetention { mode, count, is_years }) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured(
        days: Option<i32>,
        years: Option<i32>,
        mode: &'static str,
    ) -> Result<Option<DefaultRetention>, String> {
        let mode = Some(ObjectLockRetentionMode::from_static(mode));
        let given = ObjectLockConfiguration {
            object_lock_enabled: Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED)),
            rule: Some(ObjectLockRule {
                default_retention: Some(dto::DefaultRetention { days, mode, years }),
            }),
        };
        lock(given).map(|lock| lock.default).map_err(|refusal| refusal.code().to_owned())
    }

    #[test]
    fn a_default_retention_has_days_or_years() {
        let years = configured(None, Some(2), "COMPLIANCE").unwrap().unwrap();
        assert_eq!((years.mode, years.days()), (RetentionMode::Compliance, 730));
        assert_eq!(rule(years).default_retention.unwrap().years, Some(2));
        assert_eq!(configured(Some(36_500), None, "GOVERNANCE").unwrap().unwrap().days(), 36_500);
        for (days, years, mode, code) in [
            (Some(1), Some(1), "GOVERNANCE", "MalformedXML"),
            (None, None, "GOVERNANCE", "MalformedXML"),
            (Some(1), None, "governance", "MalformedXML"),
            (Some(0), None, "GOVERNANCE", "InvalidRetentionPeriod"),
            (None, Some(-1), "GOVERNANCE", "InvalidRetentionPeriod"),
            (Some(36_501), None, "GOVERNANCE", "InvalidRetentionPeriod"),
            (None, Some(101), "GOVERNANCE", "InvalidRetentionPeriod"),
        ] {
            assert_eq!(configured(days, years, mode).unwrap_err(), code, "{days:?} {years:?} {mode}");
        }
        assert_eq!(lock(ObjectLockConfiguration::default()).unwrap_err().code(), "MalformedXML");
    }
}
