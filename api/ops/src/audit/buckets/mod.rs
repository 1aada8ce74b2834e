//! S3 server access logging. A bucket that has logging enabled is a source bucket. Each gateway
//! buffers the log lines of a source bucket in Amazon's format, and then stores them as objects in
//! the configured target bucket.
//!
//! Delivery is best effort, as on S3: buffered lines are lost if a gateway crashes, and new lines
//! are dropped while the buffer is full.

mod delivery;
mod line;

pub use delivery::{DELIVERY_INTERVAL, run_delivery_loop};
pub use line::{AccessLogEntry, operation_name};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::BucketName;
use tokio::sync::Notify;

/// Name of the document that holds the logging configuration in a bucket's settings.
pub const LOGGING_DOCUMENT_NAME: &str = "logging";
/// Maximum total size of the buffered lines.
const BUFFER_BYTES_MAX: usize = 16 << 20;
/// Maximum size of the buffered lines of one log stream (the lines that go into the same log
/// object). The limit keeps a busy bucket from filling the whole buffer.
const STREAM_BYTES_MAX: usize = BUFFER_BYTES_MAX / 4;
/// When one log stream reaches this size, all streams are flushed without waiting for the next
/// periodic delivery.
const FLUSH_THRESHOLD_BYTES: usize = 1 << 20;

/// The destination of a bucket's access logs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogTarget {
    pub bucket: String,
    /// Key prefix of the log objects.
    pub prefix: String,
    #[serde(default)]
    pub keys: LogKeyFormat,
}

/// Key format of log objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LogKeyFormat {
    /// Not specified; treated as `Simple`.
    #[default]
    #[serde(rename = "Unsaid")]
    Unspecified,
    /// The configured prefix, followed by the delivery time and a random suffix.
    Simple,
    /// Keys are partitioned by account, region, source bucket, and the day on which the requests
    /// arrived.
    ByEventTime,
    /// Keys are partitioned by account, region, source bucket, and the day of delivery.
    ByDeliveryTime,
}

impl LogTarget {
    /// Returns the log target in a bucket's settings. The outer `Option` is `None` if logging is
    /// not configured. The inner `Option` is `None` if the configuration cannot be parsed.
    pub fn from_settings(settings: &BucketSettings) -> Option<Arc<Option<Self>>> {
        let text = settings.documents.get(LOGGING_DOCUMENT_NAME)?;
        Some(
            settings
                .parsed_cache
                .get_or_init(|| serde_json::from_str(text).ok()),
        )
    }
}

/// Identifies a log stream. The lines of one stream are buffered together, and delivered in the
/// same object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LogStream {
    source_bucket: BucketName,
    source_owner: String,
    target: LogTarget,
    /// The day of the requests, in days since the Unix epoch. Set only with
    /// `LogKeyFormat::ByEventTime`.
    event_day: Option<u64>,
}

/// The buffer of undelivered access log lines of all buckets. Clones share the buffer.
#[derive(Clone, Default)]
pub struct AccessLogBuffer(Arc<SharedBuffer>);

#[derive(Default)]
struct SharedBuffer {
    pending_lines: Mutex<PendingLines>,
    /// Notified when a stream reaches `FLUSH_THRESHOLD_BYTES`.
    flush_needed: Notify,
    /// Number of lines dropped for any reason since the gateway started.
    total_dropped_lines: Arc<AtomicU64>,
}

#[derive(Default)]
struct PendingLines {
    lines_by_stream: BTreeMap<LogStream, String>,
    total_bytes: usize,
    /// Lines dropped since the last flush because the buffer was full.
    dropped_since_flush: u64,
}

/// A handle for writing to one bucket's access log.
pub struct BucketLogWriter {
    buffer: AccessLogBuffer,
    source_bucket: BucketName,
    source_owner: String,
    target: LogTarget,
}

impl AccessLogBuffer {
    /// Creates an empty buffer that counts dropped lines in `total_dropped_lines`.
    pub fn new(total_dropped_lines: Arc<AtomicU64>) -> Self {
        Self(Arc::new(SharedBuffer {
            total_dropped_lines,
            ..SharedBuffer::default()
        }))
    }

    /// Returns a writer for the bucket's access log, if logging is enabled for the bucket.
    pub fn writer_for_bucket(
        &self,
        bucket_name: &BucketName,
        config: &Config,
    ) -> Option<BucketLogWriter> {
        let bucket = config.buckets.get(bucket_name)?;
        let target = (*LogTarget::from_settings(config.settings.get(&bucket.id)?)?).clone()?;
        Some(BucketLogWriter {
            buffer: self.clone(),
            source_bucket: bucket_name.clone(),
            source_owner: bucket.owner.clone(),
            target,
        })
    }

    /// Whether no lines are buffered.
    pub fn is_empty(&self) -> bool {
        self.0.pending_lines.lock().lines_by_stream.is_empty()
    }

    fn record_dropped_lines(&self, lines: &str) -> u64 {
        let line_count = lines.matches('\n').count() as u64;
        self.0
            .total_dropped_lines
            .fetch_add(line_count, Ordering::Relaxed);
        line_count
    }

    /// Buffers lines, or drops them if the buffer is full. Returns `true` if this call made the
    /// stream reach `FLUSH_THRESHOLD_BYTES`.
    fn append(&self, stream: LogStream, lines: &str) -> bool {
        let mut pending_lines = self.0.pending_lines.lock();
        let buffered_stream_bytes = pending_lines
            .lines_by_stream
            .get(&stream)
            .map_or(0, String::len);
        if pending_lines.total_bytes + lines.len() > BUFFER_BYTES_MAX
            || buffered_stream_bytes + lines.len() > STREAM_BYTES_MAX
        {
            pending_lines.dropped_since_flush += self.record_dropped_lines(lines);
            return false;
        }
        pending_lines.total_bytes += lines.len();
        let stream_lines = pending_lines.lines_by_stream.entry(stream).or_default();
        let was_over_threshold = stream_lines.len() >= FLUSH_THRESHOLD_BYTES;
        stream_lines.push_str(lines);
        !was_over_threshold && stream_lines.len() >= FLUSH_THRESHOLD_BYTES
    }
}

impl BucketLogWriter {
    /// Logs a request.
    pub fn write(&self, entry: &AccessLogEntry<'_>) {
        const DAY_MS: u64 = 86_400_000;
        let event_day =
            (self.target.keys == LogKeyFormat::ByEventTime).then_some(entry.time_ms / DAY_MS);
        let Self {
            source_bucket: source_bucket_name,
            source_owner,
            target,
            ..
        } = self;
        let stream = LogStream {
            source_bucket: source_bucket_name.clone(),
            source_owner: source_owner.clone(),
            target: target.clone(),
            event_day,
        };
        if self.buffer.append(
            stream,
            &entry.format_line(source_owner, source_bucket_name.as_str()),
        ) {
            self.buffer.0.flush_needed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_bucket_does_not_starve_others() {
        let total_dropped_lines = Arc::<AtomicU64>::default();
        let log_buffer = AccessLogBuffer::new(total_dropped_lines.clone());
        let writer_for_bucket = |name: &str| BucketLogWriter {
            buffer: log_buffer.clone(),
            source_bucket: BucketName::new(name).unwrap(),
            source_owner: "a".into(),
            target: LogTarget {
                bucket: "logs".into(),
                prefix: String::new(),
                keys: LogKeyFormat::Simple,
            },
        };
        let long_field = "x".repeat(64 << 10);
        let entry = AccessLogEntry {
            operation_name: "REST.GET.OBJECT",
            key: Some(&long_field),
            request_line: (&long_field, &long_field, "HTTP/1.1"),
            referer: Some(&long_field),
            user_agent: Some(&long_field),
            host: Some(&long_field),
            ..AccessLogEntry::default()
        };
        let busy_writer = writer_for_bucket("busy");
        let quiet_writer = writer_for_bucket("quiet");
        for _ in 0..500 {
            busy_writer.write(&entry);
        }
        assert_eq!(
            total_dropped_lines.load(Ordering::Relaxed),
            0,
            "500 lines must fit, however long the client's fields are"
        );
        for _ in 0..5000 {
            busy_writer.write(&entry);
        }
        let dropped_from_busy_bucket = total_dropped_lines.load(Ordering::Relaxed);
        assert!(dropped_from_busy_bucket > 0);
        quiet_writer.write(&entry);
        assert_eq!(
            total_dropped_lines.load(Ordering::Relaxed),
            dropped_from_busy_bucket
        );
        let pending_lines = log_buffer.0.pending_lines.lock();
        assert!(
            pending_lines.lines_by_stream.len() == 2
                && pending_lines
                    .lines_by_stream
                    .values()
                    .all(|text| text.ends_with("- -\n"))
        );
    }
}
