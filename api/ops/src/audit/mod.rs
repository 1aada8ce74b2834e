//! The audit log: one line of JSON for each request and each further object that it touches, with who asked, from where, for what, and what was decided and done.
//!
//! A request writes its line into a queue in memory and goes on. One task takes what is there and hands it to the target, again and again until
//! the target has it. When the queue is full, lines are dropped and counted; or, where that is wished, requests are refused before it is.
//!
//! No line has a secret: no signature, no token, no query.

pub mod buckets;
mod file;
mod queue;
mod recent;
mod record;
mod syslog;
mod webhook;
mod writer;

pub use file::FileTarget;
pub use recent::RECENT_REQUESTS_MAX;
pub use record::Record;
pub use syslog::{SyslogAddress, SyslogAddressError};

use crate::requester::Entry;
use buckets::BucketLogs;
use parking_lot::Mutex;
use queue::Queue;
use recent::RecentRequests;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_outbound::events::{EventsConfigError, Token};
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use writer::{Sink, Writer};

/// Said while nothing is served since nothing could be logged.
pub const UNAVAILABLE_MESSAGE: &str = "The gateway cannot write its audit log. Please try again shortly.";

/// What is in the queue when the gateway ends has so long to be written.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// How requests are logged.
#[derive(Clone, Debug)]
pub struct AuditConfig {
    /// Where to.
    pub target: AuditTarget,
    /// What happens while lines cannot be written.
    pub on_failure: OnFailure,
}

/// Where lines go.
#[derive(Clone, Debug)]
pub enum AuditTarget {
    /// A file.
    File(FileTarget),
    /// A syslog server, each line as a message of RFC 5424.
    Syslog(SyslogAddress),
    /// POSTs with lists of lines.
    Webhook {
        /// Where to, `http://` or `https://`.
        url: String,
        /// Sent as `Authorization: Bearer`.
        token: Option<Token>,
    },
}

/// What happens while lines cannot be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// Requests are served. When the queue is full, their lines are dropped and counted.
    #[default]
    Drop,
    /// Requests are answered with 503.
    Refuse,
}

/// Why there is no log.
#[derive(Debug, Error)]
pub enum AuditError {
    /// The file cannot be written.
    #[error("failed to open the audit log {}: {source}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// No webhook can be called so.
    #[error("invalid audit log webhook: {0}")]
    Webhook(EventsConfigError),
}

/// The log of a gateway; without a target by default. A clone writes to the same.
#[derive(Clone, Default)]
pub struct AuditLog {
    log: Option<Arc<Log>>,
    /// The last requests, where somebody may want to see them.
    recent: Option<Arc<RecentRequests>>,
    /// Lines that are missing in the logs of buckets, which there are without a target as well.
    bucket_lines_dropped: Arc<AtomicU64>,
}

struct Log {
    queue: Arc<Queue>,
    on_failure: OnFailure,
    writer: Mutex<Option<JoinHandle<()>>>,
}

impl std::fmt::Debug for AuditLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("AuditLog").field(&self.is_enabled()).finish()
    }
}

impl AuditLog {
    /// Writes to a target from now on. A file has to be there, or to be creatable; whoever else is away may come later.
    pub fn open(config: AuditConfig) -> Result<Self, AuditError> {
        let sink = Sink::open(config.target)?;
        let queue = Arc::new(Queue::new(config.on_failure == OnFailure::Refuse));
        let writer = tokio::spawn(Writer::new(sink, queue.clone()).run());
        let log = Log { queue, on_failure: config.on_failure, writer: Mutex::new(Some(writer)) };
        Ok(Self { log: Some(Arc::new(log)), ..Self::default() })
    }

    /// The same, which remembers the last requests too.
    pub fn with_recent(self) -> Self {
        Self { recent: Some(Arc::default()), ..self }
    }

    /// The newest so many requests, as lines; `None` where they are not remembered.
    pub fn recent(&self, limit: usize) -> Option<Vec<String>> {
        self.recent.as_ref().map(|recent| recent.lines(limit))
    }

    /// Whether requests are logged, or remembered.
    pub fn is_enabled(&self) -> bool {
        self.log.is_some() || self.recent.is_some()
    }

    /// Whether requests may be served: not while their lines would be lost, where that is not wished.
    pub fn accepts_requests(&self) -> bool {
        self.log.as_ref().is_none_or(|log| log.on_failure == OnFailure::Drop || log.queue.has_space())
    }

    /// Logs a request with one line for each of its entries. Only the first line counts the bytes.
    pub fn write_entries(&self, request: &Record<'_>, entries: &[Entry]) {
        if entries.is_empty() {
            self.write(request);
        }
        for (index, entry) in entries.iter().enumerate() {
            let base = match index {
                0 => *request,
                _ => Record { entry: index, version_id: None, bytes_in: None, bytes_out: 0, ..*request },
            };
            self.write(&Record {
                verdict: Some(&entry.verdict),
                version_id: entry.version_id.as_deref().or(base.version_id),
                error: entry.error.as_deref().or(base.error),
                ..base
            });
        }
    }

    /// Logs one line.
    pub fn write(&self, record: &Record<'_>) {
        if let Some(log) = &self.log {
            log.queue.push(&record.line(), record.is_shed);
        }
        if let Some(recent) = &self.recent {
            recent.push(record);
        }
    }

    /// Lines that were written, and dropped, by the names of their counters.
    pub fn counters(&self) -> Vec<(String, u64)> {
        let log_counters = self.log.iter().flat_map(|log| {
            [("audit_lines", &log.queue.written), ("audit_lines_dropped", &log.queue.dropped)]
        });
        let all = log_counters.chain([("bucket_log_lines_dropped", &*self.bucket_lines_dropped)]);
        all.map(|(name, count)| (name.to_owned(), count.load(Ordering::Relaxed))).collect()
    }

    /// An empty collection of logs of buckets, whose missing lines are counted here.
    pub fn bucket_logs(&self) -> BucketLogs {
        BucketLogs::new(self.bucket_lines_dropped.clone())
    }

    /// Writes what is left, when no request runs any more. What cannot be written within seconds is dropped.
    pub async fn close(&self) {
        let Some(log) = &self.log else { return };
        log.queue.close();
        let writer = log.writer.lock().take();
        if let Some(mut writer) = writer
            && timeout(SHUTDOWN_TIMEOUT.scaled(), &mut writer).await.is_err()
        {
            writer.abort();
            tracing::warn!("failed to flush the audit log before shutdown; its last lines are lost");
        }
    }
}
