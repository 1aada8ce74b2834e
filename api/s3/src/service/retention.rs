//! Handlers for Object Lock: a bucket's lock configuration, and each object version's retention and
//! legal hold.

use super::operations::{Operations, extract_access_request};
use super::translate;
use crate::body::expected::checksum_headers;
use crate::errors::{self, HandlerResult, Rejection, custom_rejection};
use hyper::HeaderMap;
use s3s::dto::{
    self, GetObjectLegalHoldInput, GetObjectLegalHoldOutput, GetObjectLockConfigurationInput,
    GetObjectLockConfigurationOutput, GetObjectRetentionInput, GetObjectRetentionOutput,
    ObjectLockConfiguration, ObjectLockEnabled, ObjectLockLegalHold, ObjectLockLegalHoldStatus,
    ObjectLockRetention, ObjectLockRetentionMode, ObjectLockRule, PutObjectLegalHoldInput,
    PutObjectLegalHoldOutput, PutObjectLockConfigurationInput, PutObjectLockConfigurationOutput,
    PutObjectRetentionInput, PutObjectRetentionOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_metadata_client::api::cluster::{BucketChange, DefaultRetention, ObjectLock};
use tenfour_metadata_client::api::index::AttributeChange;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::{amend, attributes, buckets, condition_keys, dates, retention};
use tenfour_types::{Attributes, Retention, RetentionMode};

/// Maximum default retention period of a bucket. The limit is the same as in AWS S3.
const DEFAULT_RETENTION_DAYS_MAX: i32 = 36_500;
const DEFAULT_RETENTION_YEARS_MAX: i32 = 100;

impl Operations {
    pub(super) async fn on_get_object_lock_configuration(
        &self,
        request: S3Request<GetObjectLockConfigurationInput>,
    ) -> HandlerResult<GetObjectLockConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let object_lock = settings.object_lock.ok_or_else(|| {
            let message = "Object Lock configuration does not exist for this bucket";
            custom_rejection("ObjectLockConfigurationNotFoundError", 404, message)
        })?;
        let object_lock_configuration = Some(ObjectLockConfiguration {
            object_lock_enabled: Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED)),
            rule: object_lock.default_retention.map(default_retention_to_dto),
        });
        Ok(S3Response::new(GetObjectLockConfigurationOutput {
            object_lock_configuration,
        }))
    }

    pub(super) async fn on_put_object_lock_configuration(
        &self,
        request: S3Request<PutObjectLockConfigurationInput>,
    ) -> HandlerResult<PutObjectLockConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let object_lock =
            parse_object_lock(request.input.object_lock_configuration.unwrap_or_default())?;
        buckets::change_settings(
            &*self.backend,
            &access_request,
            BucketChange::ObjectLock(object_lock),
        )
        .await?;
        Ok(S3Response::new(PutObjectLockConfigurationOutput::default()))
    }

    pub(super) async fn on_get_object_retention(
        &self,
        request: S3Request<GetObjectRetentionInput>,
    ) -> HandlerResult<GetObjectRetentionOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let key = &request.input.key;
        let raw_version_id = request.input.version_id.as_deref();
        let retention = self
            .load_lock_attributes(&access_request, key, raw_version_id)
            .await?
            .retention
            .ok_or_else(no_lock_configuration_error)?;
        let retention_dto = ObjectLockRetention {
            mode: Some(mode_to_dto(retention.mode)),
            retain_until_date: Some(dates::datetime_from_ms(retention.until_ms).into()),
        };
        Ok(S3Response::new(GetObjectRetentionOutput {
            retention: Some(retention_dto),
        }))
    }

    pub(super) async fn on_put_object_retention(
        &self,
        request: S3Request<PutObjectRetentionInput>,
    ) -> HandlerResult<PutObjectRetentionOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let retention_result = parse_retention(input.retention.unwrap_or_default());
        let access_request = match &retention_result {
            Ok(Some(Retention { mode, until_ms })) => {
                let mode = attributes::retention_mode_name(*mode);
                let retain_until = dates::iso_date(*until_ms);
                access.with_condition_keys(condition_keys::from_headers(|name| match name {
                    attributes::LOCK_MODE_HEADER => Some(mode),
                    attributes::RETAIN_UNTIL_HEADER => Some(&*retain_until),
                    _ => None,
                }))
            }
            _ => access,
        };
        retention::require_object_lock(&*self.backend, &access_request).await?;
        let new_retention = retention_result?;
        let bypass_governance = input.bypass_governance_retention == Some(true);
        let key = translate::parse_key(&input.key)?;
        let version = translate::parse_version_id(input.version_id.as_deref())?;
        retention::set_retention(
            &*self.backend,
            &access_request,
            &key,
            version,
            new_retention,
            bypass_governance,
        )
        .await?;
        Ok(S3Response::new(PutObjectRetentionOutput::default()))
    }

    pub(super) async fn on_get_object_legal_hold(
        &self,
        request: S3Request<GetObjectLegalHoldInput>,
    ) -> HandlerResult<GetObjectLegalHoldOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let key = &request.input.key;
        let raw_version_id = request.input.version_id.as_deref();
        let version_attributes = self
            .load_lock_attributes(&access_request, key, raw_version_id)
            .await?;
        if !version_attributes.legal_hold && !version_attributes.hold_was_set {
            return Err(no_lock_configuration_error());
        }
        let status = ObjectLockLegalHoldStatus::from_static(attributes::legal_hold_status(
            version_attributes.legal_hold,
        ));
        let legal_hold = Some(ObjectLockLegalHold {
            status: Some(status),
        });
        Ok(S3Response::new(GetObjectLegalHoldOutput { legal_hold }))
    }

    pub(super) async fn on_put_object_legal_hold(
        &self,
        request: S3Request<PutObjectLegalHoldInput>,
    ) -> HandlerResult<PutObjectLegalHoldOutput> {
        let access = extract_access_request(&request, &request.input.bucket)?;
        let input = request.input;
        let status = input.legal_hold.and_then(|hold| hold.status);
        let status_text = status.as_ref().map(ObjectLockLegalHoldStatus::as_str);
        let access_request = access.with_condition_keys(condition_keys::from_headers(|name| {
            status_text.filter(|_| name == attributes::LEGAL_HOLD_HEADER)
        }));
        retention::require_object_lock(&*self.backend, &access_request).await?;
        let is_hold_on =
            status.and_then(|status| attributes::parse_legal_hold(status.as_str()).ok());
        let change = AttributeChange::LegalHold(is_hold_on.ok_or_else(malformed_xml)?);
        let key = translate::parse_key(&input.key)?;
        let version = translate::parse_version_id(input.version_id.as_deref())?;
        amend::change_attributes(&*self.backend, &access_request, &key, version, change).await?;
        Ok(S3Response::new(PutObjectLegalHoldOutput::default()))
    }

    /// Returns an object version's attributes. Fails unless the bucket has Object Lock enabled.
    async fn load_lock_attributes(
        &self,
        access_request: &AccessRequest,
        key: &str,
        raw_version_id: Option<&str>,
    ) -> Result<Attributes, Rejection> {
        retention::require_object_lock(&*self.backend, access_request).await?;
        let object = self
            .head_version(access_request, key, raw_version_id)
            .await?;
        Ok(object.attributes)
    }
}

/// Requires a checksum on a PUT with Object Lock parameters, as S3 does. Without a checksum, an
/// object corrupted in transit would be locked and could not be replaced.
pub(super) fn require_checksum(headers: &HeaderMap) -> Result<(), Rejection> {
    let is_checksum_header =
        |name: &str| name.starts_with("x-amz-checksum-") || name == "content-md5";
    let trailer = headers
        .get("x-amz-trailer")
        .and_then(|value| value.to_str().ok());
    if headers.contains_key("content-md5")
        || checksum_headers(headers).next().is_some()
        || trailer.is_some_and(is_checksum_header)
    {
        return Ok(());
    }
    let message = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with \
         Object Lock parameters";
    Err(errors::invalid_request(message))
}

fn no_lock_configuration_error() -> Rejection {
    let message = "The specified object does not have a ObjectLock configuration";
    custom_rejection("NoSuchObjectLockConfiguration", 404, message)
}

fn malformed_xml() -> Rejection {
    let message =
        "The XML you provided was not well-formed or did not validate against our published schema";
    errors::rejection(S3ErrorCode::MalformedXML, message)
}

fn mode_to_dto(mode: RetentionMode) -> ObjectLockRetentionMode {
    ObjectLockRetentionMode::from_static(attributes::retention_mode_name(mode))
}

fn parse_mode(mode: &ObjectLockRetentionMode) -> Result<RetentionMode, Rejection> {
    attributes::parse_retention_mode(mode.as_str()).map_err(|_| malformed_xml())
}

/// Parses the requested retention. An empty `Retention` element removes the current retention.
fn parse_retention(retention_dto: ObjectLockRetention) -> Result<Option<Retention>, Rejection> {
    let (mode, retain_until) = match (retention_dto.mode, retention_dto.retain_until_date) {
        (None, None) => return Ok(None),
        (Some(mode), Some(retain_until)) => {
            (parse_mode(&mode)?, time::OffsetDateTime::from(retain_until))
        }
        _ => return Err(malformed_xml()),
    };
    let until_ms = u64::try_from(retain_until.unix_timestamp_nanos() / 1_000_000).unwrap_or(0);
    let new_retention = Retention { mode, until_ms };
    retention::require_future_date(new_retention)?;
    Ok(Some(new_retention))
}

fn default_retention_to_dto(
    DefaultRetention {
        mode: retention_mode,
        period,
        is_years,
    }: DefaultRetention,
) -> ObjectLockRule {
    let period = i32::try_from(period).ok();
    let (days, years) = if is_years {
        (None, period)
    } else {
        (period, None)
    };
    ObjectLockRule {
        default_retention: Some(dto::DefaultRetention {
            days,
            mode: Some(mode_to_dto(retention_mode)),
            years,
        }),
    }
}

fn parse_object_lock(configuration: ObjectLockConfiguration) -> Result<ObjectLock, Rejection> {
    if configuration
        .object_lock_enabled
        .is_none_or(|status| status.as_str() != ObjectLockEnabled::ENABLED)
    {
        return Err(malformed_xml());
    }
    let Some(rule) = configuration.rule else {
        return Ok(ObjectLock::default());
    };
    let default_retention = rule.default_retention.ok_or_else(malformed_xml)?;
    let mode = parse_mode(default_retention.mode.as_ref().ok_or_else(malformed_xml)?)?;
    let (period, max_period, is_years) = match (default_retention.days, default_retention.years) {
        (Some(days), None) => (days, DEFAULT_RETENTION_DAYS_MAX, false),
        (None, Some(years)) => (years, DEFAULT_RETENTION_YEARS_MAX, true),
        _ => return Err(malformed_xml()),
    };
    let invalid_period_error =
        |message: String| Err(custom_rejection("InvalidRetentionPeriod", 400, message));
    match u32::try_from(period) {
        Err(_) | Ok(0) => invalid_period_error(
            "Default retention period must be a positive integer value.".to_owned(),
        ),
        Ok(_) if period > max_period => invalid_period_error(format!(
            "Default retention period must be at most {DEFAULT_RETENTION_DAYS_MAX} days or {DEFAULT_RETENTION_YEARS_MAX} years."
        )),
        Ok(valid_period) => Ok(ObjectLock {
            default_retention: Some(DefaultRetention {
                mode,
                period: valid_period,
                is_years,
            }),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_lock_requires_a_header_that_carries_a_checksum() {
        for (name, value, is_accepted) in [
            ("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==", true),
            ("x-amz-checksum-crc32", "AAAAAA==", true),
            ("x-amz-trailer", "x-amz-checksum-crc32", true),
            ("x-amz-checksum-crc32", "", false),
            ("x-amz-checksum-algorithm", "CRC32", false),
            ("x-amz-checksum-type", "FULL_OBJECT", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, hyper::header::HeaderValue::from_static(value));
            assert_eq!(require_checksum(&headers).is_ok(), is_accepted, "{name}");
        }
    }

    fn parse_default_retention(
        days: Option<i32>,
        years: Option<i32>,
        mode_name: &'static str,
    ) -> Result<Option<DefaultRetention>, String> {
        let mode = Some(ObjectLockRetentionMode::from_static(mode_name));
        let configuration = ObjectLockConfiguration {
            object_lock_enabled: Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED)),
            rule: Some(ObjectLockRule {
                default_retention: Some(dto::DefaultRetention { days, mode, years }),
            }),
        };
        parse_object_lock(configuration)
            .map(|lock| lock.default_retention)
            .map_err(|error| error.code().to_owned())
    }

    #[test]
    fn default_retention_needs_days_or_years() {
        let two_year_retention = parse_default_retention(None, Some(2), "COMPLIANCE")
            .unwrap()
            .unwrap();
        assert_eq!(
            (two_year_retention.mode, two_year_retention.period_days()),
            (RetentionMode::Compliance, 730)
        );
        assert_eq!(
            default_retention_to_dto(two_year_retention)
                .default_retention
                .unwrap()
                .years,
            Some(2)
        );
        assert_eq!(
            parse_default_retention(Some(36_500), None, "GOVERNANCE")
                .unwrap()
                .unwrap()
                .period_days(),
            36_500
        );
        for (days, years, mode, expected_code) in [
            (Some(1), Some(1), "GOVERNANCE", "MalformedXML"),
            (None, None, "GOVERNANCE", "MalformedXML"),
            (Some(1), None, "governance", "MalformedXML"),
            (Some(0), None, "GOVERNANCE", "InvalidRetentionPeriod"),
            (None, Some(-1), "GOVERNANCE", "InvalidRetentionPeriod"),
            (Some(36_501), None, "GOVERNANCE", "InvalidRetentionPeriod"),
            (None, Some(101), "GOVERNANCE", "InvalidRetentionPeriod"),
        ] {
            assert_eq!(
                parse_default_retention(days, years, mode).unwrap_err(),
                expected_code,
                "{days:?} {years:?} {mode}"
            );
        }
        assert_eq!(
            parse_object_lock(ObjectLockConfiguration::default())
                .unwrap_err()
                .code(),
            "MalformedXML"
        );
    }
}
