//! Logs of requests to a bucket, written into a bucket: the operations that set where to.

use super::operations::{Operations, wants};
use super::settings::malformed;
use crate::errors::{Refusal, custom, not_implemented, s3};
use crate::request::auth::bucket_name;
use s3s::dto::{
    GetBucketLoggingInput, GetBucketLoggingOutput, LoggingEnabled, PartitionDateSource, PartitionedPrefix,
    PutBucketLoggingInput, PutBucketLoggingOutput, SimplePrefix, TargetObjectKeyFormat,
};
use s3s::{S3Request, S3Response, S3Result};
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_ops::actions::PUT_OBJECT;
use tenfour_ops::audit::buckets::{DOCUMENT, LogKeys, LogTarget};
use tenfour_ops::requester::{LogDelivery, Wants};
use tenfour_ops::transfer::Authorise as _;
use tenfour_ops::{OpError, buckets, facts, now_ms};

/// There has to be room for the time behind it.
const PREFIX_BYTES_MAX: usize = 800;

impl Operations {
    /// The answer of a bucket without logs is empty.
    pub(super) async fn on_get_bucket_logging(
        &self,
        request: S3Request<GetBucketLoggingInput>,
    ) -> S3Result<S3Response<GetBucketLoggingOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let settings = buckets::settings(&*self.backend, &wants).await.map_err(s3)?;
        let target = LogTarget::of(&settings).and_then(|target| (*target).clone());
        Ok(S3Response::new(GetBucketLoggingOutput { logging_enabled: target.map(told) }))
    }

    /// An empty status ends them.
    pub(super) async fn on_put_bucket_logging(
        &self,
        request: S3Request<PutBucketLoggingInput>,
    ) -> S3Result<S3Response<PutBucketLoggingOutput>> {
        let wants = wants(&request, &request.input.bucket)?;
        let text = match request.input.bucket_logging_status.logging_enabled {
            Some(given) => {
                let target = read(given).map_err(s3)?;
                let config = self.backend.refresh_config().await.map_err(s3)?;
                check_target(&config, &wants, &target, &self.region).map_err(s3)?;
                Some(serde_json::to_string(&target).unwrap_or_default())
            }
            None => None,
        };
        let is_there = buckets::settings(&*self.backend, &wants).await.map_err(s3)?;
        if text.is_some() || is_there.documents.contains_key(DOCUMENT) {
            let change = BucketChange::Document { name: DOCUMENT.to_owned(), text };
            buckets::change(&*self.backend, &wants, change).await.map_err(s3)?;
            self.looks_again().await;
        }
        Ok(S3Response::new(PutBucketLoggingOutput::default()))
    }

    /// What this gateway does by a setting that was just changed, without asking for the newest one, it does by that from now on. Others notice it
    /// with their next request. Nothing is lost if it fails.
    pub(super) async fn looks_again(&self) {
        drop(self.backend.refresh_config().await);
    }
}

/// The target must have the same owner, and must not deny log delivery. That alone keeps no team out, since root owns the buckets of all IAM
/// users: the target must also allow log delivery, or the requester must be allowed to write the logs itself.
fn check_target(config: &Config, wants: &Wants, target: &LogTarget, region: &str) -> Result<(), Refusal> {
    let invalid = |text: &'static str| custom("InvalidTargetBucketForLogging", 400, text);
    let source = wants.check(config).map_err(OpError::from)?;
    let bucket = config.buckets.get(&bucket_name(&target.bucket)?);
    let bucket = bucket.ok_or_else(|| invalid("The target bucket for logging does not exist"))?;
    if bucket.owner != source.owner {
        return Err(invalid("The owner for the bucket to be logged and the target bucket must be the same."));
    }
    let key = target.key(&source.name, region, now_ms());
    let key = key.ok_or_else(|| invalid("The TargetPrefix does not give valid object keys."))?;
    let write = wants.who().wants(bucket.name.clone(), None).asking(&[PUT_OBJECT], Some(key.as_str()));
    // The headers of this request say nothing about the log objects.
    let write = write.replacing(
        &["s3:x-amz-", "s3:requestobjecttag", "s3:object-lock-", "s3:if-"],
        facts::of_creation("PutObject"),
    );
    match LogDelivery::of(config, &source.name, bucket, &key) {
        LogDelivery::Denied => {
            Err(invalid("The policy of the target bucket denies s3:PutObject to logging.s3.amazonaws.com."))
        }
        LogDelivery::Unspecified if write.check(config).is_err() => Err(invalid(
            "You must have s3:PutObject permission for the target prefix, or the target bucket must grant it to logging.s3.amazonaws.com.",
        )),
        LogDelivery::Granted | LogDelivery::Unspecified => Ok(()),
    }
}

fn read(given: LoggingEnabled) -> Result<LogTarget, Refusal> {
    if given.target_grants.is_some_and(|grants| !grants.is_empty()) {
        return Err(not_implemented(
            "TargetGrants (a policy of the target bucket says who may read its logs)",
        ));
    }
    if given.target_prefix.len() > PREFIX_BYTES_MAX {
        return Err(custom("InvalidArgument", 400, "The TargetPrefix is longer than 800 bytes."));
    }
    let keys = match given.target_object_key_format {
        None => LogKeys::Unsaid,
        Some(TargetObjectKeyFormat { simple_prefix: Some(_), partitioned_prefix: None }) => LogKeys::Simple,
        Some(TargetObjectKeyFormat { simple_prefix: None, partitioned_prefix: Some(partitioned) }) => {
            match partitioned.partition_date_source.as_ref().map(PartitionDateSource::as_str) {
                Some(PartitionDateSource::EVENT_TIME) => LogKeys::ByEventTime,
                Some(PartitionDateSource::DELIVERY_TIME) | None => LogKeys::ByDeliveryTime,
                Some(_) => return Err(malformed("the PartitionDateSource is EventTime or DeliveryTime")),
            }
        }
        Some(_) => return Err(malformed("the TargetObjectKeyFormat is SimplePrefix or PartitionedPrefix")),
    };
    Ok(LogTarget { bucket: given.target_bucket, prefix: given.target_prefix, keys })
}

fn told(target: LogTarget) -> LoggingEnabled {
    let partitioned = |source| TargetObjectKeyFormat {
        partitioned_prefix: Some(PartitionedPrefix {
            partition_date_source: Some(PartitionDateSource::from_static(source)),
        }),
        simple_prefix: None,
    };
    let format = match target.keys {
        LogKeys::Unsaid => None,
        LogKeys::Simple => {
            Some(TargetObjectKeyFormat { partitioned_prefix: None, simple_prefix: Some(SimplePrefix {}) })
        }
        LogKeys::ByEventTime => Some(partitioned(PartitionDateSource::EVENT_TIME)),
        LogKeys::ByDeliveryTime => Some(partitioned(PartitionDateSource::DELIVERY_TIME)),
    };
    LoggingEnabled {
        target_bucket: target.bucket,
        target_prefix: target.prefix,
        target_grants: None,
        target_object_key_format: format,
    }
}
