//! The audit log, which has one JSON line per request. A request that touches several objects has
//! one line per object. A line records the principal, source address, action, authorization
//! decision and result.
//!
//! A request appends its line to an in-memory queue and does not wait for the write. A single task
//! writes the queued lines to the audit target, which is a file, a syslog server or a webhook. The
//! task retries until the write succeeds.
//!
//! By default, lines are dropped and counted when the queue is full. With `OnFailure::Reject`, the
//! gateway instead rejects requests before the queue fills up.
//!
//! Lines never contain secrets: no signatures, tokens or query strings.

pub mod buckets;
mod file;
mod queue;
mod recent;
mod record;
mod syslog;
mod webhook;
mod writer;

pub use file::LogFileConfig;
pub use recent::RECENT_REQUESTS_MAX;
pub use record::AuditRecord;
pub use syslog::{SyslogAddress, SyslogAddressError};

use crate::requester::AuditEntry;
use buckets::AccessLogBuffer;
use parking_lot::Mutex;
use queue::AuditQueue;
use recent::RecentRequests;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_outbound::events::{EventsConfigError, SecretToken};
use tenfour_types::Scaled as _;
use thiserror::Error;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use writer::{AuditSink, AuditWriter};

/// Error message for requests that are rejected because they cannot be logged.
pub const UNAVAILABLE_MESSAGE: &str =
    "The gateway cannot write its audit log. Please try again shortly.";

/// Time allowed for flushing the queue at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct AuditConfig {
    pub target: AuditTarget,
    pub on_failure: OnFailure,
}

/// Destination of the audit log.
#[derive(Clone, Debug)]
pub enum AuditTarget {
    File(LogFileConfig),
    /// A syslog server, which receives each line as an RFC 5424 message.
    Syslog(SyslogAddress),
    /// An HTTP endpoint, which receives batches of lines as POSTs.
    Webhook {
        /// An `http://` or `https://` URL.
        url: String,
        /// A bearer token to send in the `Authorization` header.
        token: Option<SecretToken>,
    },
}

/// What the gateway does while the audit log cannot be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// Keep serving requests. When the queue is full, drop their log lines and count the drops.
    #[default]
    DropLines,
    /// Reject requests with 503.
    Reject,
}

/// Why the audit log could not be opened.
#[derive(Debug, Error)]
pub enum AuditError {
    #[error("failed to open the audit log {}: {source}", path.display())]
    File {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("invalid audit log webhook: {0}")]
    Webhook(EventsConfigError),
}

/// A gateway's audit log. Clones share the same log. The default value discards all records.
#[derive(Clone, Default)]
pub struct AuditLog {
    active_log: Option<Arc<ActiveLog>>,
    /// Recent requests, which the web console displays. `None` unless `with_recent_requests` was
    /// called.
    recent_requests: Option<Arc<RecentRequests>>,
    /// Number of lines dropped from S3 server access logs (see [`buckets`]). This counter is not
    /// part of `active_log`, because access logs work even without an audit target.
    access_log_lines_dropped: Arc<AtomicU64>,
}

struct ActiveLog {
    queue: Arc<AuditQueue>,
    on_failure: OnFailure,
    writer_task: Mutex<Option<JoinHandle<()>>>,
}

impl std::fmt::Debug for AuditLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("AuditLog").field(&self.is_enabled()).finish()
    }
}

impl AuditLog {
    /// Starts writing to the configured target. Fails if a file target cannot be opened or created.
    /// A remote target need not be reachable yet.
    pub fn open(config: AuditConfig) -> Result<Self, AuditError> {
        let sink = AuditSink::open(config.target)?;
        let queue = Arc::new(AuditQueue::new(config.on_failure == OnFailure::Reject));
        let writer_task = tokio::spawn(AuditWriter::new(sink, queue.clone()).run());
        let active_log = ActiveLog {
            queue,
            on_failure: config.on_failure,
            writer_task: Mutex::new(Some(writer_task)),
        };
        Ok(Self {
            active_log: Some(Arc::new(active_log)),
            ..Self::default()
        })
    }

    /// Returns a log that also keeps recent requests in memory, for the console.
    pub fn with_recent_requests(self) -> Self {
        Self {
            recent_requests: Some(Arc::default()),
            ..self
        }
    }

    /// Returns the log lines of the `limit` most recent requests, or `None` if this log does not
    /// keep recent requests.
    pub fn recent_request_lines(&self, limit: usize) -> Option<Vec<String>> {
        self.recent_requests
            .as_ref()
            .map(|recent_requests| recent_requests.format_lines(limit))
    }

    /// Whether requests are recorded at all, either in an audit target or in the console's list of
    /// recent requests.
    pub fn is_enabled(&self) -> bool {
        self.active_log.is_some() || self.recent_requests.is_some()
    }

    /// Whether new requests may be served. With `OnFailure::Reject`, returns `false` while writes
    /// to the audit target are failing, or while the queue is too full to guarantee that new lines
    /// are kept.
    pub fn accepts_requests(&self) -> bool {
        self.active_log.as_ref().is_none_or(|active_log| {
            active_log.on_failure == OnFailure::DropLines || active_log.queue.can_admit_request()
        })
    }

    /// Logs one line per element of `entries`. Each entry describes one object that the request
    /// touched. Only the first line includes the request's byte counts. If `entries` is empty, logs
    /// `request_record` alone.
    pub fn write_entries(&self, request_record: &AuditRecord<'_>, entries: &[AuditEntry]) {
        if entries.is_empty() {
            self.write_record(request_record);
        }
        for (index, entry) in entries.iter().enumerate() {
            let base_record = match index {
                0 => *request_record,
                _ => AuditRecord {
                    entry_index: index,
                    version_id: None,
                    bytes_in: None,
                    bytes_out: 0,
                    ..*request_record
                },
            };
            self.write_record(&AuditRecord {
                verdict: Some(&entry.verdict),
                admin_arguments: entry.admin_arguments.as_deref(),
                version_id: entry.version_id.as_deref().or(base_record.version_id),
                error_code: entry.error_code.as_deref().or(base_record.error_code),
                ..base_record
            });
        }
    }

    /// Logs one line.
    pub fn write_record(&self, record: &AuditRecord<'_>) {
        if let Some(active_log) = &self.active_log {
            active_log.queue.push(
                &record.format_json_line(),
                record.is_rejected_because_log_unavailable,
            );
        }
        if let Some(recent_requests) = &self.recent_requests {
            recent_requests.push(record);
        }
    }

    /// Returns the counts of written and dropped lines, by counter name.
    pub fn counters(&self) -> Vec<(String, u64)> {
        let log_counters = self.active_log.iter().flat_map(|active_log| {
            [
                ("audit_lines", &active_log.queue.lines_written),
                ("audit_lines_dropped", &active_log.queue.lines_dropped),
            ]
        });
        let all_counters =
            log_counters.chain([("bucket_log_lines_dropped", &*self.access_log_lines_dropped)]);
        all_counters
            .map(|(name, counter)| (name.to_owned(), counter.load(Ordering::Relaxed)))
            .collect()
    }

    /// Creates a buffer for bucket access logs. Lines that the buffer drops are counted in this
    /// log's counters.
    pub fn new_access_log_buffer(&self) -> AccessLogBuffer {
        AccessLogBuffer::new(self.access_log_lines_dropped.clone())
    }

    /// Flushes the queue. Call it after the last request has finished. Lines not written within
    /// `SHUTDOWN_TIMEOUT` are lost.
    pub async fn close(&self) {
        let Some(active_log) = &self.active_log else {
            return;
        };
        active_log.queue.close();
        let writer_task = active_log.writer_task.lock().take();
        if let Some(mut writer_task) = writer_task
            && timeout(SHUTDOWN_TIMEOUT.scaled(), &mut writer_task)
                .await
                .is_err()
        {
            writer_task.abort();
            tracing::warn!(
                "failed to flush the audit log before shutdown; its last lines are lost"
            );
        }
    }
}
