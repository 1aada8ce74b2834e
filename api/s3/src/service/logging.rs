//! Handlers for a bucket's server access logging configuration.

use super::operations::{Operations, extract_access_request};
use super::settings::malformed_xml;
use crate::errors::{HandlerResult, Rejection, custom_rejection, not_implemented};
use crate::request::auth::parse_bucket_name;
use s3s::dto::{
    GetBucketLoggingInput, GetBucketLoggingOutput, LoggingEnabled, PartitionDateSource,
    PartitionedPrefix, PutBucketLoggingInput, PutBucketLoggingOutput, SimplePrefix,
    TargetObjectKeyFormat,
};
use s3s::{S3Request, S3Response};
use tenfour_metadata_client::api::Config;
use tenfour_ops::actions::PUT_OBJECT;
use tenfour_ops::audit::buckets::{LOGGING_DOCUMENT_NAME, LogKeyFormat, LogTarget};
use tenfour_ops::requester::{AccessRequest, LogDeliveryDecision};
use tenfour_ops::transfer::Authorize as _;
use tenfour_ops::{OpError, buckets, condition_keys, now_ms};

/// Maximum length of `TargetPrefix`. A log object's key is this prefix followed by a timestamp, and
/// the whole key must fit within the key length limit.
const TARGET_PREFIX_BYTES_MAX: usize = 800;

impl Operations {
    /// Returns the bucket's logging configuration, which is empty if logging is disabled.
    pub(super) async fn on_get_bucket_logging(
        &self,
        request: S3Request<GetBucketLoggingInput>,
    ) -> HandlerResult<GetBucketLoggingOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let log_target = LogTarget::from_settings(&settings).and_then(|target| (*target).clone());
        Ok(S3Response::new(GetBucketLoggingOutput {
            logging_enabled: log_target.map(log_target_to_dto),
        }))
    }

    /// Sets the bucket's logging configuration. An empty configuration disables logging.
    pub(super) async fn on_put_bucket_logging(
        &self,
        request: S3Request<PutBucketLoggingInput>,
    ) -> HandlerResult<PutBucketLoggingOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let log_target_json = match request.input.bucket_logging_status.logging_enabled {
            Some(logging_config) => {
                let log_target = parse_log_target(logging_config)?;
                let config = self.backend.refresh_config().await?;
                check_log_target(&config, &access_request, &log_target, &self.region)?;
                Some(serde_json::to_string(&log_target).unwrap_or_default())
            }
            None => None,
        };
        let current_settings =
            buckets::authorized_settings(&*self.backend, &access_request).await?;
        if log_target_json.is_some()
            || current_settings
                .documents
                .contains_key(LOGGING_DOCUMENT_NAME)
        {
            self.set_setting(&access_request, LOGGING_DOCUMENT_NAME, log_target_json)
                .await?;
            self.refresh_config_best_effort().await;
        }
        Ok(S3Response::new(PutBucketLoggingOutput::default()))
    }

    /// Refreshes the cached configuration, so that this gateway applies a changed setting
    /// immediately. Errors are ignored. If the refresh fails, this gateway picks up the change on
    /// its next request, as all other gateways do.
    pub(super) async fn refresh_config_best_effort(&self) {
        drop(self.backend.refresh_config().await);
    }
}

/// Validates the target bucket, which receives the access logs of the source bucket. The target
/// must meet three conditions:
///
/// - It has the same owner as the source bucket.
/// - Its policy does not deny writes by the logging service (`logging.s3.amazonaws.com`).
/// - It allows writes by either the logging service or the requester.
///
/// The first condition alone is not enough, because the root user owns the buckets of all IAM
/// users. Without the third, one team could write logs into another team's bucket.
fn check_log_target(
    config: &Config,
    access_request: &AccessRequest,
    log_target: &LogTarget,
    region: &str,
) -> Result<(), Rejection> {
    let invalid_target_error =
        |message: &'static str| custom_rejection("InvalidTargetBucketForLogging", 400, message);
    let source_bucket = access_request.check(config).map_err(OpError::from)?;
    let target_bucket = config.buckets.get(&parse_bucket_name(&log_target.bucket)?);
    let target_bucket = target_bucket
        .ok_or_else(|| invalid_target_error("The target bucket for logging does not exist"))?;
    if target_bucket.owner != source_bucket.owner {
        return Err(invalid_target_error(
            "The owner for the bucket to be logged and the target bucket must be the same.",
        ));
    }
    let sample_log_key = log_target.generate_object_key(&source_bucket.name, region, now_ms());
    let sample_log_key = sample_log_key.ok_or_else(|| {
        invalid_target_error(
            "TargetPrefix is invalid: log objects with this prefix would not have valid keys.",
        )
    })?;
    let log_write_request = access_request
        .requester()
        .access_request(target_bucket.name.clone(), None)
        .for_actions(&[PUT_OBJECT], Some(sample_log_key.as_str()));
    // Drop the condition keys derived from this request's headers, since they do not apply to the
    // log objects.
    let log_write_request = log_write_request.with_replaced_condition_keys(
        &[
            "s3:x-amz-",
            "s3:requestobjecttag",
            "s3:object-lock-",
            "s3:if-",
        ],
        condition_keys::from_operation("PutObject"),
    );
    match LogDeliveryDecision::evaluate(config, &source_bucket.name, target_bucket, &sample_log_key)
    {
        LogDeliveryDecision::Denied => Err(invalid_target_error(
            "The policy of the target bucket denies s3:PutObject to logging.s3.amazonaws.com.",
        )),
        LogDeliveryDecision::Unspecified if log_write_request.check(config).is_err() => {
            Err(invalid_target_error(
                "You must have s3:PutObject permission for the target prefix, or the target bucket \
             must grant it to logging.s3.amazonaws.com.",
            ))
        }
        LogDeliveryDecision::Granted | LogDeliveryDecision::Unspecified => Ok(()),
    }
}

fn parse_log_target(logging_config: LoggingEnabled) -> Result<LogTarget, Rejection> {
    if logging_config
        .target_grants
        .is_some_and(|grants| !grants.is_empty())
    {
        return Err(not_implemented(
            "TargetGrants (use a policy on the target bucket to control who can read the logs)",
        ));
    }
    if logging_config.target_prefix.len() > TARGET_PREFIX_BYTES_MAX {
        return Err(custom_rejection(
            "InvalidArgument",
            400,
            "The TargetPrefix is longer than 800 bytes.",
        ));
    }
    let key_format = match logging_config.target_object_key_format {
        None => LogKeyFormat::Unspecified,
        Some(TargetObjectKeyFormat {
            simple_prefix: Some(_),
            partitioned_prefix: None,
        }) => LogKeyFormat::Simple,
        Some(TargetObjectKeyFormat {
            simple_prefix: None,
            partitioned_prefix: Some(partitioned_prefix),
        }) => {
            match partitioned_prefix
                .partition_date_source
                .as_ref()
                .map(PartitionDateSource::as_str)
            {
                Some(PartitionDateSource::EVENT_TIME) => LogKeyFormat::ByEventTime,
                Some(PartitionDateSource::DELIVERY_TIME) | None => LogKeyFormat::ByDeliveryTime,
                Some(_) => {
                    return Err(malformed_xml(
                        "PartitionDateSource must be EventTime or DeliveryTime",
                    ));
                }
            }
        }
        Some(_) => {
            return Err(malformed_xml(
                "TargetObjectKeyFormat must be SimplePrefix or PartitionedPrefix",
            ));
        }
    };
    Ok(LogTarget {
        bucket: logging_config.target_bucket,
        prefix: logging_config.target_prefix,
        keys: key_format,
    })
}

fn log_target_to_dto(log_target: LogTarget) -> LoggingEnabled {
    let partitioned_key_format = |date_source| TargetObjectKeyFormat {
        partitioned_prefix: Some(PartitionedPrefix {
            partition_date_source: Some(PartitionDateSource::from_static(date_source)),
        }),
        simple_prefix: None,
    };
    let key_format = match log_target.keys {
        LogKeyFormat::Unspecified => None,
        LogKeyFormat::Simple => Some(TargetObjectKeyFormat {
            partitioned_prefix: None,
            simple_prefix: Some(SimplePrefix {}),
        }),
        LogKeyFormat::ByEventTime => Some(partitioned_key_format(PartitionDateSource::EVENT_TIME)),
        LogKeyFormat::ByDeliveryTime => {
            Some(partitioned_key_format(PartitionDateSource::DELIVERY_TIME))
        }
    };
    LoggingEnabled {
        target_bucket: log_target.bucket,
        target_prefix: log_target.prefix,
        target_grants: None,
        target_object_key_format: key_format,
    }
}
