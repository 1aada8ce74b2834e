//! Delivers buffered access logs as objects, through the regular PUT path, on behalf of the
//! bucket's owner.

use super::{BucketLogs, LogKeyFormat, LogStream, LogTarget, PendingLines};
use crate::dates::date;
use crate::encryption::WriteEncryption;
use crate::requester::LogDelivery;
use crate::transfer::{
    AccessError, Authorize, BodySummary, ComputedDigests, Destination, Source, SourceError,
    WriteError,
};
use crate::{Backend, OpError, now_ms};
use std::time::Duration;
use tenfour_access::ACCOUNT;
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

/// Flushes the logs after each `interval`, whenever a stream has buffered enough for a log object,
/// and once more at shutdown.
pub async fn run_delivery_loop(
    backend: &dyn Backend,
    logs: &BucketLogs,
    region: &str,
    interval: Duration,
    shutdown: &Notify,
) {
    loop {
        let is_shutdown = tokio::select! {
            () = sleep(interval) => false,
            () = logs.0.flush_needed.notified() => false,
            () = shutdown.notified() => true,
        };
        logs.flush(backend, region).await;
        if is_shutdown {
            return;
        }
    }
}

impl BucketLogs {
    /// Stores all buffered lines. Lines that cannot be stored are kept for the next flush, unless
    /// the failure is an access error.
    pub async fn flush(&self, backend: &dyn Backend, region: &str) {
        let PendingLines {
            streams, dropped, ..
        } = std::mem::take(&mut *self.0.pending.lock());
        if dropped > 0 {
            tracing::warn!(
                lines = dropped,
                "dropped bucket access log lines: the buffer was full"
            );
        }
        for (streams, text) in streams {
            let Some(key) = streams.key(region, now_ms()) else {
                self.drop_lines(&text);
                continue;
            };
            match streams.store(backend, key, &text).await {
                Ok(()) => {}
                Err(WriteError::Access(error)) => {
                    self.drop_lines(&text);
                    let (source, target) = (&streams.source, &streams.target.bucket);
                    tracing::warn!(
                        %source,
                        target,
                        %error,
                        "dropped a bucket access log: it cannot be written to the configured \
                         target bucket"
                    );
                }
                Err(error) => {
                    tracing::info!(
                        source = %streams.source,
                        %error,
                        "failed to deliver a bucket access log; will retry"
                    );
                    self.append(streams, &text);
                }
            }
        }
    }
}

impl LogTarget {
    /// Generates a key for a log object of `source`. Returns `None` if the prefix is too long.
    pub fn key(&self, source: &BucketName, region: &str, time_ms: u64) -> Option<ObjectKey> {
        let datetime = date(time_ms);
        let (time, suffix) = (datetime.format(TIME_FORMAT).ok()?, rand::random::<u64>());
        let partition_prefix = match self.keys {
            LogKeyFormat::Unsaid | LogKeyFormat::Simple => String::new(),
            LogKeyFormat::ByEventTime | LogKeyFormat::ByDeliveryTime => {
                format!(
                    "{ACCOUNT}/{region}/{source}/{}/",
                    datetime.format(DATE_PATH_FORMAT).ok()?
                )
            }
        };
        ObjectKey::new(&format!(
            "{}{partition_prefix}{time}-{suffix:016X}",
            self.prefix
        ))
        .ok()
    }
}

impl LogStream {
    fn key(&self, region: &str, now_ms: u64) -> Option<ObjectKey> {
        const DAY_MS: u64 = 86_400_000;
        self.target.key(
            &self.source,
            region,
            self.day.map_or(now_ms, |day| day * DAY_MS),
        )
    }

    async fn store(
        &self,
        backend: &dyn Backend,
        key: ObjectKey,
        text: &str,
    ) -> Result<(), WriteError> {
        let mut headers = Headers(vec![("content-type".to_owned(), "text/plain".to_owned())]);
        let target = BucketName::new(&self.target.bucket).map_err(|_| AccessError::NoSuchBucket)?;
        let encryption = WriteEncryption::for_bucket_default(backend, &target)
            .await
            .map_err(|error| match error {
                OpError::Write(error) => error,
                error => WriteError::Metadata(error.to_string()),
            })?;
        encryption.add_to_headers(&mut headers);
        let authorizer = LogDeliveryAuthorizer {
            stream: self,
            target,
            key: key.clone(),
        };
        let destination = Destination::Object {
            key,
            headers,
            precondition: Precondition::None,
        };
        let mut text = TextSource {
            remaining: text.as_bytes(),
            size: text.len() as u64,
        };
        encryption
            .store(backend, &authorizer, destination, &mut text)
            .await
            .map(drop)
    }
}

/// Allows delivery if the target bucket has the same owner as the source bucket, and the target's
/// policy does not deny the write.
struct LogDeliveryAuthorizer<'a> {
    stream: &'a LogStream,
    target: BucketName,
    key: ObjectKey,
}

impl Authorize for LogDeliveryAuthorizer<'_> {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let target = config.buckets.get(&self.target);
        let target = target.ok_or(AccessError::NoSuchBucket)?;
        let is_denied = LogDelivery::evaluate(config, &self.stream.source, target, &self.key)
            == LogDelivery::Denied;
        if target.owner == self.stream.owner && !is_denied {
            Ok(target.clone())
        } else {
            Err(AccessError::Denied)
        }
    }

    fn bucket_name(&self) -> Option<&BucketName> {
        Some(&self.target)
    }
}

struct TextSource<'a> {
    remaining: &'a [u8],
    size: u64,
}

#[async_trait::async_trait]
impl Source for TextSource<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        let (chunk, rest) = self
            .remaining
            .split_at(self.remaining.len().min(buffer.len()));
        buffer[..chunk.len()].copy_from_slice(chunk);
        self.remaining = rest;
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
        let key = |keys, day| {
            let target = LogTarget {
                bucket: "logs".into(),
                prefix: "p/".into(),
                keys,
            };
            let stream = LogStream {
                source: BucketName::new("photos").unwrap(),
                owner: "a".into(),
                target,
                day,
            };
            let key = stream.key("us-east-1", 784_111_777_000).unwrap();
            let (prefix, suffix) = key.as_str().rsplit_once('-').unwrap();
            assert!(
                suffix.len() == 16 && suffix.chars().all(|ch| ch.is_ascii_hexdigit()),
                "{suffix}"
            );
            prefix.to_owned()
        };
        assert_eq!(key(LogKeyFormat::Simple, None), "p/1994-11-06-08-49-37");
        let partition_prefix = "p/000000000000/us-east-1/photos";
        assert_eq!(
            key(LogKeyFormat::ByDeliveryTime, None),
            format!("{partition_prefix}/1994/11/06/1994-11-06-08-49-37")
        );
        assert_eq!(
            key(LogKeyFormat::ByEventTime, Some(9074)),
            format!("{partition_prefix}/1994/11/05/1994-11-05-00-00-00")
        );
    }
}
