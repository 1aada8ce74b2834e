//! Delivers S3 server access logs. The log lines of a source bucket are buffered, and then stored
//! as objects in the configured target bucket. The objects are written through the regular PUT
//! path, on behalf of the source bucket's owner. That user must also own the target bucket.

use super::{AccessLogBuffer, LogKeyFormat, LogStream, LogTarget, PendingLines};
use crate::dates::datetime_from_ms;
use crate::encryption::WriteEncryption;
use crate::requester::LogDeliveryDecision;
use crate::transfer::{
    AccessError, Authorize, BodySummary, ComputedDigests, ObjectSource, SourceError,
    WriteDestination, WriteError,
};
use crate::{Backend, OpError, now_ms};
use std::time::Duration;
use tenfour_access::ACCOUNT_ID;
use tenfour_metadata_client::api::{Bucket, Config, Precondition};
use tenfour_types::{BucketName, Headers, ObjectKey};
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Default interval between deliveries.
pub const DELIVERY_INTERVAL: Duration = Duration::from_mins(5);

const DATE_PATH_FORMAT: &[BorrowedFormatItem<'_>] = format_description!("[year]/[month]/[day]");
const TIME_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year]-[month]-[day]-[hour]-[minute]-[second]");

/// Flushes the buffered lines every `interval`, and once more at shutdown. Also flushes early when
/// a log stream reaches `FLUSH_THRESHOLD_BYTES`. A log stream is the set of lines that go into the
/// same log object.
pub async fn run_delivery_loop(
    backend: &dyn Backend,
    log_buffer: &AccessLogBuffer,
    region: &str,
    interval: Duration,
    shutdown_signal: &Notify,
) {
    loop {
        let is_shutting_down = tokio::select! {
            () = sleep(interval) => false,
            () = log_buffer.0.flush_needed.notified() => false,
            () = shutdown_signal.notified() => true,
        };
        log_buffer.flush(backend, region).await;
        if is_shutting_down {
            return;
        }
    }
}

impl AccessLogBuffer {
    /// Writes each log stream's buffered lines as one object. If the target bucket is missing or
    /// the write is denied, drops the lines. After any other error, keeps them for the next flush.
    pub async fn flush(&self, backend: &dyn Backend, region: &str) {
        let PendingLines {
            lines_by_stream,
            dropped_since_flush: dropped_line_count,
            ..
        } = std::mem::take(&mut *self.0.pending_lines.lock());
        if dropped_line_count > 0 {
            tracing::warn!(
                lines = dropped_line_count,
                "dropped bucket access log lines: the gateway's log buffer was full"
            );
        }
        for (stream, lines) in lines_by_stream {
            let Some(key) = stream.generate_object_key(region, now_ms()) else {
                self.record_dropped_lines(&lines);
                continue;
            };
            match stream.put_log_object(backend, key, &lines).await {
                Ok(()) => {}
                Err(WriteError::Access(error)) => {
                    self.record_dropped_lines(&lines);
                    let source = &stream.source_bucket;
                    let target = &stream.target.bucket;
                    tracing::warn!(
                        %source,
                        target,
                        %error,
                        "dropped a bucket's access log file because it cannot be written to the \
                         logging target bucket"
                    );
                }
                Err(error) => {
                    tracing::info!(
                        source = %stream.source_bucket,
                        %error,
                        "failed to write access log lines to the target bucket; will retry"
                    );
                    self.append(stream, &lines);
                }
            }
        }
    }
}

impl LogTarget {
    /// Generates the key for a new object that holds access logs of `source_bucket`. Returns `None`
    /// if the configured prefix makes the key too long.
    pub fn generate_object_key(
        &self,
        source_bucket: &BucketName,
        region: &str,
        time_ms: u64,
    ) -> Option<ObjectKey> {
        let datetime = datetime_from_ms(time_ms);
        let timestamp = datetime.format(TIME_FORMAT).ok()?;
        let random_suffix = rand::random::<u64>();
        let partition_prefix = match self.keys {
            LogKeyFormat::Unspecified | LogKeyFormat::Simple => String::new(),
            LogKeyFormat::ByEventTime | LogKeyFormat::ByDeliveryTime => {
                format!(
                    "{ACCOUNT_ID}/{region}/{source_bucket}/{}/",
                    datetime.format(DATE_PATH_FORMAT).ok()?
                )
            }
        };
        ObjectKey::new(&format!(
            "{}{partition_prefix}{timestamp}-{random_suffix:016X}",
            self.prefix
        ))
        .ok()
    }
}

impl LogStream {
    fn generate_object_key(&self, region: &str, now_ms: u64) -> Option<ObjectKey> {
        const DAY_MS: u64 = 86_400_000;
        self.target.generate_object_key(
            &self.source_bucket,
            region,
            self.event_day.map_or(now_ms, |day| day * DAY_MS),
        )
    }

    async fn put_log_object(
        &self,
        backend: &dyn Backend,
        key: ObjectKey,
        lines: &str,
    ) -> Result<(), WriteError> {
        let mut headers = Headers(vec![("content-type".to_owned(), "text/plain".to_owned())]);
        let target_bucket_name =
            BucketName::new(&self.target.bucket).map_err(|_| AccessError::NoSuchBucket)?;
        let encryption = WriteEncryption::for_bucket_default(backend, &target_bucket_name)
            .await
            .map_err(|error| match error {
                OpError::Write(error) => error,
                error => WriteError::MetadataUnavailable(error.to_string()),
            })?;
        encryption.add_to_headers(&mut headers);
        let authorizer = LogDeliveryAuthorizer {
            stream: self,
            target_bucket_name,
            key: key.clone(),
        };
        let destination = WriteDestination::Object {
            key,
            headers,
            precondition: Precondition::None,
        };
        let mut body_source = LogBodySource {
            unread_bytes: lines.as_bytes(),
            total_bytes: lines.len() as u64,
        };
        encryption
            .store(backend, &authorizer, destination, &mut body_source)
            .await
            .map(drop)
    }
}

/// Allows delivery if the target bucket has the same owner as the source bucket, and the target
/// bucket's policy does not deny the write.
struct LogDeliveryAuthorizer<'a> {
    stream: &'a LogStream,
    target_bucket_name: BucketName,
    key: ObjectKey,
}

impl Authorize for LogDeliveryAuthorizer<'_> {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let target_bucket = config.buckets.get(&self.target_bucket_name);
        let target_bucket = target_bucket.ok_or(AccessError::NoSuchBucket)?;
        let is_denied = LogDeliveryDecision::evaluate(
            config,
            &self.stream.source_bucket,
            target_bucket,
            &self.key,
        ) == LogDeliveryDecision::Denied;
        if target_bucket.owner == self.stream.source_owner && !is_denied {
            Ok(target_bucket.clone())
        } else {
            Err(AccessError::Denied)
        }
    }

    fn bucket_name(&self) -> Option<&BucketName> {
        Some(&self.target_bucket_name)
    }
}

struct LogBodySource<'a> {
    unread_bytes: &'a [u8],
    total_bytes: u64,
}

#[async_trait::async_trait]
impl ObjectSource for LogBodySource<'_> {
    fn size(&self) -> u64 {
        self.total_bytes
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        let (chunk, rest) = self
            .unread_bytes
            .split_at(self.unread_bytes.len().min(buffer.len()));
        buffer[..chunk.len()].copy_from_slice(chunk);
        self.unread_bytes = rest;
        Ok(chunk.len())
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        Ok(BodySummary {
            etag: digests.etag,
            checksums: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_match_aws_log_format() {
        let key_without_suffix = |key_format, event_day| {
            let target = LogTarget {
                bucket: "logs".into(),
                prefix: "p/".into(),
                keys: key_format,
            };
            let stream = LogStream {
                source_bucket: BucketName::new("photos").unwrap(),
                source_owner: "a".into(),
                target,
                event_day,
            };
            let key = stream
                .generate_object_key("us-east-1", 784_111_777_000)
                .unwrap();
            let (key_stem, suffix) = key.as_str().rsplit_once('-').unwrap();
            assert!(
                suffix.len() == 16 && suffix.chars().all(|ch| ch.is_ascii_hexdigit()),
                "{suffix}"
            );
            key_stem.to_owned()
        };
        assert_eq!(
            key_without_suffix(LogKeyFormat::Simple, None),
            "p/1994-11-06-08-49-37"
        );
        let partition_prefix = "p/000000000000/us-east-1/photos";
        assert_eq!(
            key_without_suffix(LogKeyFormat::ByDeliveryTime, None),
            format!("{partition_prefix}/1994/11/06/1994-11-06-08-49-37")
        );
        assert_eq!(
            key_without_suffix(LogKeyFormat::ByEventTime, Some(9074)),
            format!("{partition_prefix}/1994/11/05/1994-11-05-00-00-00")
        );
    }
}
