//! The background task that writes queued audit lines to the audit target, which is a file, a
//! syslog server or a webhook. It writes in batches, and retries each write until it succeeds.

use super::file::LogFile;
use super::queue::AuditQueue;
use super::syslog::SyslogSender;
use super::webhook::{WebhookSink, WriteOutcome};
use super::{AuditError, AuditTarget};
use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_outbound::events::SendError;
use tenfour_types::Scaled as _;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, timeout};

/// Delay between batches, during which lines accumulate.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for sending to a syslog server or a webhook.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between warnings while writes keep failing.
const WARN_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    BlockingTask(#[from] JoinError),
    #[error(transparent)]
    Webhook(#[from] SendError),
    #[error("timed out sending the audit log to the syslog server")]
    SyslogTimeout,
    #[error("timed out waiting for a response from the audit log webhook")]
    WebhookTimeout,
}

pub(super) enum AuditSink {
    File(Arc<Mutex<LogFile>>),
    Syslog(SyslogSender),
    Webhook(Box<WebhookSink>),
}

impl AuditSink {
    pub(super) fn open(target: AuditTarget) -> Result<Self, AuditError> {
        Ok(match target {
            AuditTarget::File(file_config) => {
                let path = file_config.path.clone();
                let file = LogFile::open(file_config)
                    .map_err(|source| AuditError::File { path, source })?;
                Self::File(Arc::new(Mutex::new(file)))
            }
            AuditTarget::Syslog(address) => Self::Syslog(SyslogSender::new(address)),
            AuditTarget::Webhook { url, token } => {
                Self::Webhook(Box::new(WebhookSink::new(&url, token)?))
            }
        })
    }

    /// Writes one or more lines from the start of `lines`. After an error, the same lines can be
    /// retried.
    async fn write_leading_lines(&mut self, lines: &Bytes) -> Result<WriteOutcome, WriteError> {
        match self {
            Self::File(file) => {
                let file = file.clone();
                let lines = lines.clone();
                let write_task = tokio::task::spawn_blocking(move || {
                    let write_result = file.lock().write(&lines);
                    write_result.map(|()| WriteOutcome::Written(lines.len()))
                });
                Ok(write_task.await??)
            }
            Self::Syslog(syslog) => {
                let line_end = lines
                    .iter()
                    .position(|&byte| byte == b'\n')
                    .unwrap_or(lines.len());
                let line = String::from_utf8_lossy(&lines[..line_end]);
                let send_result = timeout(SEND_TIMEOUT.scaled(), syslog.send(&line)).await;
                let send_result = send_result.map_err(|_| WriteError::SyslogTimeout)?;
                let consumed_bytes = lines.len().min(line_end + 1);
                let to_outcome = |was_sent| {
                    if was_sent {
                        WriteOutcome::Written(consumed_bytes)
                    } else {
                        WriteOutcome::Rejected(consumed_bytes)
                    }
                };
                Ok(to_outcome(send_result?))
            }
            Self::Webhook(webhook) => {
                let send_result = timeout(SEND_TIMEOUT.scaled(), webhook.send_batch(lines)).await;
                Ok(send_result.map_err(|_| WriteError::WebhookTimeout)??)
            }
        }
    }
}

pub(super) struct AuditWriter {
    sink: AuditSink,
    queue: Arc<AuditQueue>,
    last_failure_warning_at: Option<Instant>,
    /// Value of `AuditQueue::lines_dropped` when dropped lines were last reported.
    dropped_lines_at_last_warning: u64,
}

impl AuditWriter {
    pub(super) fn new(sink: AuditSink, queue: Arc<AuditQueue>) -> Self {
        Self {
            sink,
            queue,
            last_failure_warning_at: None,
            dropped_lines_at_last_warning: 0,
        }
    }

    /// Runs until the queue is closed and empty.
    pub(super) async fn run(mut self) {
        while let Some(mut lines) = self.queue.take_all_lines().await {
            while !lines.is_empty() {
                match self.sink.write_leading_lines(&lines).await {
                    Ok(outcome) => {
                        let (consumed_bytes, line_counter) = match outcome {
                            WriteOutcome::Written(byte_count) => {
                                (byte_count, &self.queue.lines_written)
                            }
                            WriteOutcome::Rejected(byte_count) => {
                                (byte_count, &self.queue.lines_dropped)
                            }
                        };
                        let line_count = lines[..consumed_bytes]
                            .iter()
                            .filter(|&&byte| byte == b'\n')
                            .count() as u64;
                        line_counter.fetch_add(line_count, Ordering::Relaxed);
                        lines.advance(consumed_bytes);
                        if self.queue.last_write_failed.swap(false, Ordering::Relaxed) {
                            tracing::info!("writes to the audit log have resumed");
                        }
                    }
                    Err(error) => {
                        self.queue.last_write_failed.store(true, Ordering::Relaxed);
                        self.warn_about_write_failure(&error.to_string());
                        sleep(RETRY_DELAY.scaled()).await;
                    }
                }
            }
            self.warn_about_dropped_lines();
            sleep(BATCH_DELAY).await;
        }
    }

    fn warn_about_write_failure(&mut self, error: &str) {
        if self
            .last_failure_warning_at
            .is_none_or(|warned_at| warned_at.elapsed() >= WARN_INTERVAL)
        {
            self.last_failure_warning_at = Some(Instant::now());
            tracing::warn!(
                error,
                "failed to write the audit log; buffering its lines and retrying"
            );
            self.warn_about_dropped_lines();
        }
    }

    fn warn_about_dropped_lines(&mut self) {
        let total_dropped_lines = self.queue.lines_dropped.load(Ordering::Relaxed);
        let newly_dropped_lines = total_dropped_lines
            - std::mem::replace(&mut self.dropped_lines_at_last_warning, total_dropped_lines);
        if newly_dropped_lines > 0 {
            tracing::warn!(
                lines = newly_dropped_lines,
                "dropped audit log lines: the audit log's destination rejected them or was \
                 unavailable for too long"
            );
        }
    }
}
