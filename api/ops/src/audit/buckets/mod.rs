//! S3's own logs of requests to a bucket: lines in Amazon's format, which each gateway gathers, and stores as objects in the bucket that the owner
//! has named.
//!
//! Best effort, as on S3: what a gateway has gathered is lost when it dies, and lines are dropped when there are too many.

mod delivery;
mod line;

pub use delivery::{DELIVERY_INTERVAL, deliver};
pub use line::{AccessLogEntry, operation};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::BucketName;
use tokio::sync::Notify;

/// Its name among the documents of a bucket.
pub const DOCUMENT: &str = "logging";
/// Most that is gathered, bytes.
const BYTES_MAX: usize = 16 << 20;
/// Most of it that one bucket's log has, so that there is room for those of others.
const STREAM_BYTES_MAX: usize = BYTES_MAX / 4;
/// An object has not much more than this.
const OBJECT_BYTES: usize = 1 << 20;

/// Where the logs of a bucket go.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogTarget {
    /// The bucket.
    pub bucket: String,
    /// What the keys begin with.
    pub prefix: String,
    /// What they look like.
    #[serde(default)]
    pub keys: LogKeyFormat,
}

/// What keys of logs look like.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LogKeyFormat {
    /// Nothing was said: simple ones.
    #[default]
    Unsaid,
    /// The time behind the prefix.
    Simple,
    /// Folders by account, region, bucket and day, of when the requests came.
    ByEventTime,
    /// The same, of when the object was stored.
    ByDeliveryTime,
}

impl LogTarget {
    /// Where the logs of a bucket with these settings go, if it has any.
    pub fn from_settings(settings: &BucketSettings) -> Option<Arc<Option<Self>>> {
        let text = settings.documents.get(DOCUMENT)?;
        Some(settings.memo.get_or_init(|| serde_json::from_str(text).ok()))
    }
}

/// What lines have in common that go into one object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LogStream {
    source: BucketName,
    owner: String,
    target: LogTarget,
    /// When keys tell the day of the requests: which it is, since 1970.
    day: Option<u64>,
}

/// Lines that were gathered and not stored. A clone is the same.
#[derive(Clone, Default)]
pub struct BucketLogs(Arc<Shared>);

#[derive(Default)]
struct Shared {
    pending: Mutex<PendingLines>,
    /// There is enough for an object.
    is_due: Notify,
    /// All lines that no object has.
    dropped: Arc<AtomicU64>,
}

#[derive(Default)]
struct PendingLines {
    streams: BTreeMap<LogStream, String>,
    bytes: usize,
    /// Lines for which there was no room since the last time.
    dropped: u64,
}

/// The log of the bucket that a request is for.
pub struct BucketLog {
    logs: BucketLogs,
    source: BucketName,
    owner: String,
    target: LogTarget,
}

impl BucketLogs {
    /// Counts the lines there that it drops.
    pub fn new(dropped: Arc<AtomicU64>) -> Self {
        Self(Arc::new(Shared { dropped, ..Shared::default() }))
    }

    /// That of a bucket, if its owner wants one.
    pub fn for_bucket(&self, bucket: &BucketName, config: &Config) -> Option<BucketLog> {
        let entry = config.buckets.get(bucket)?;
        let target = (*LogTarget::from_settings(config.settings.get(&entry.id)?)?).clone()?;
        Some(BucketLog { logs: self.clone(), source: bucket.clone(), owner: entry.owner.clone(), target })
    }

    /// Whether everything was stored.
    pub fn is_empty(&self) -> bool {
        self.0.pending.lock().streams.is_empty()
    }

    fn drop_lines(&self, lines: &str) -> u64 {
        let count = lines.matches('\n').count() as u64;
        self.0.dropped.fetch_add(count, Ordering::Relaxed);
        count
    }

    /// Keeps lines, if there is room, and says whether they are enough for an object now.
    fn append(&self, stream: LogStream, lines: &str) -> bool {
        let mut pending = self.0.pending.lock();
        let stream_bytes = pending.streams.get(&stream).map_or(0, String::len);
        if pending.bytes + lines.len() > BYTES_MAX || stream_bytes + lines.len() > STREAM_BYTES_MAX {
            pending.dropped += self.drop_lines(lines);
            return false;
        }
        pending.bytes += lines.len();
        let text = pending.streams.entry(stream).or_default();
        let was_due = text.len() >= OBJECT_BYTES;
        text.push_str(lines);
        !was_due && text.len() >= OBJECT_BYTES
    }
}

impl BucketLog {
    /// Logs a request.
    pub fn write(&self, entry: &AccessLogEntry<'_>) {
        const DAY_MS: u64 = 86_400_000;
        let day = (self.target.keys == LogKeyFormat::ByEventTime).then_some(entry.time_ms / DAY_MS);
        let Self { source, owner, target, .. } = self;
        let stream = LogStream { source: source.clone(), owner: owner.clone(), target: target.clone(), day };
        if self.logs.append(stream, &entry.line(owner, source.as_str())) {
            self.logs.0.is_due.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_bucket_does_not_starve_others() {
        let dropped = Arc::<AtomicU64>::default();
        let logs = BucketLogs::new(dropped.clone());
        let log = |name: &str| BucketLog {
            logs: logs.clone(),
            source: BucketName::new(name).unwrap(),
            owner: "a".into(),
            target: LogTarget { bucket: "logs".into(), prefix: String::new(), keys: LogKeyFormat::Simple },
        };
        let long = "x".repeat(64 << 10);
        let entry = AccessLogEntry {
            operation: "REST.GET.OBJECT",
            key: Some(&long),
            request: (&long, &long, "HTTP/1.1"),
            referer: Some(&long),
            user_agent: Some(&long),
            host: Some(&long),
            ..AccessLogEntry::default()
        };
        let (busy, quiet) = (log("busy"), log("quiet"));
        for _ in 0..500 {
            busy.write(&entry);
        }
        assert_eq!(
            dropped.load(Ordering::Relaxed),
            0,
            "500 lines must fit, however long the client's fields are"
        );
        for _ in 0..5000 {
            busy.write(&entry);
        }
        let before = dropped.load(Ordering::Relaxed);
        assert!(before > 0);
        quiet.write(&entry);
        assert_eq!(dropped.load(Ordering::Relaxed), before);
        let pending = logs.0.pending.lock();
        assert!(pending.streams.len() == 2 && pending.streams.values().all(|text| text.ends_with("- -\n")));
    }
}
