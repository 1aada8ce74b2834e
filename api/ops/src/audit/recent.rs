//! Keeps the audit records of recent requests in memory for the web console, even if no audit log
//! is configured.
//!
//! Records are stored unformatted, and rendered only when they are viewed.

use super::record::{
    ARGUMENTS_BYTES_MAX, AuditRecord, FIELD_BYTES_MAX, METHOD_BYTES_MAX, SHORT_FIELD_BYTES_MAX,
    truncate_with_ellipsis,
};
use crate::requester::Verdict;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;
use tenfour_access::Decision;

/// Number of requests kept. A typical record takes a few hundred bytes, and none exceeds 10 KiB.
pub const RECENT_REQUESTS_MAX: usize = 1000;
/// Number of records kept for one request, so that a request for thousands of keys does not push
/// out everybody else's.
const ENTRIES_PER_REQUEST_MAX: usize = 20;

#[derive(Default)]
pub(super) struct RecentRequests(Mutex<VecDeque<OwnedAuditRecord>>);

#[derive(Default)]
struct OwnedAuditRecord {
    time_ms: u64,
    request_id: String,
    entry_index: usize,
    version_id: Option<String>,
    client_ip: Option<IpAddr>,
    transport: String,
    access_key: Option<String>,
    verdict: Option<Verdict>,
    method: String,
    path: String,
    admin_arguments: Option<String>,
    status: Option<u16>,
    error_code: Option<String>,
    bytes_in: Option<u64>,
    bytes_out: u64,
    duration: Duration,
    user_agent: Option<String>,
}

impl RecentRequests {
    /// Adds a request, evicting the oldest if the buffer is full. Successful admin API reads are
    /// skipped, because the console's polling would crowd out all other requests.
    pub(super) fn push(&self, record: &AuditRecord<'_>) {
        if record.entry_index >= ENTRIES_PER_REQUEST_MAX {
            return;
        }
        // A path that starts with `/-/` does not prove that this is an admin API request, because
        // an object in a virtual-hosted bucket can have such a path too. So check the IAM action as
        // well. Object requests have an `s3:` action, whereas admin requests have a `tenfour:`
        // action or none.
        let has_admin_action_or_none = record
            .verdict
            .is_none_or(|verdict| verdict.action.starts_with("tenfour:"));
        let is_read_only_command = record.path.starts_with("/-/admin/v1/commands/")
            && record
                .verdict
                .is_some_and(|verdict| verdict.action == "tenfour:GetCluster");
        if has_admin_action_or_none
            && (record.method == "GET" || is_read_only_command)
            && record.status == Some(200)
            && record.path.starts_with("/-/")
        {
            return;
        }
        let mut records = self.0.lock();
        let mut owned_record = if records.len() >= RECENT_REQUESTS_MAX {
            records.pop_front().unwrap_or_default()
        } else {
            OwnedAuditRecord::default()
        };
        owned_record.copy_from(record);
        records.push_back(owned_record);
    }

    /// Returns the log lines of the `limit` most recent requests, newest first.
    pub(super) fn format_lines(&self, limit: usize) -> Vec<String> {
        self.0
            .lock()
            .iter()
            .rev()
            .take(limit)
            .map(|owned_record| owned_record.as_record().format_json_line())
            .collect()
    }
}

fn assign_truncated(destination: &mut String, text: &str, max_bytes: usize) {
    let text = truncate_with_ellipsis(text, max_bytes);
    destination.clear();
    destination.reserve_exact(text.len());
    destination.push_str(&text);
}

impl OwnedAuditRecord {
    /// Overwrites `self` with a copy of `record`, reusing the existing string allocations.
    fn copy_from(&mut self, record: &AuditRecord<'_>) {
        self.time_ms = record.time_ms;
        self.entry_index = record.entry_index;
        self.client_ip = record.client_ip;
        self.status = record.status;
        self.bytes_in = record.bytes_in;
        self.bytes_out = record.bytes_out;
        self.duration = record.duration;
        assign_truncated(&mut self.request_id, record.request_id, usize::MAX);
        assign_truncated(&mut self.transport, record.transport, usize::MAX);
        assign_truncated(&mut self.method, record.method, METHOD_BYTES_MAX);
        assign_truncated(&mut self.path, record.path, FIELD_BYTES_MAX);
        for (field, text, max_bytes) in [
            (
                &mut self.version_id,
                record.version_id,
                SHORT_FIELD_BYTES_MAX,
            ),
            (
                &mut self.admin_arguments,
                record.admin_arguments,
                ARGUMENTS_BYTES_MAX,
            ),
            (
                &mut self.user_agent,
                record.user_agent,
                SHORT_FIELD_BYTES_MAX,
            ),
            (&mut self.access_key, record.access_key, usize::MAX),
            (&mut self.error_code, record.error_code, usize::MAX),
        ] {
            match text {
                Some(text) => assign_truncated(field.get_or_insert_default(), text, max_bytes),
                None => *field = None,
            }
        }
        let Some(verdict) = record.verdict else {
            self.verdict = None;
            return;
        };
        let owned_verdict = self.verdict.get_or_insert_with(|| Verdict {
            principal_arn: String::new(),
            action: String::new(),
            resource_arn: String::new(),
            decision: Decision {
                is_allowed: false,
                reason: String::new(),
            },
        });
        assign_truncated(
            &mut owned_verdict.principal_arn,
            &verdict.principal_arn,
            usize::MAX,
        );
        assign_truncated(&mut owned_verdict.action, &verdict.action, usize::MAX);
        assign_truncated(
            &mut owned_verdict.resource_arn,
            &verdict.resource_arn,
            FIELD_BYTES_MAX,
        );
        let owned_decision = &mut owned_verdict.decision;
        let reason = &verdict.decision.reason;
        owned_decision.is_allowed = verdict.decision.is_allowed;
        assign_truncated(&mut owned_decision.reason, reason, SHORT_FIELD_BYTES_MAX);
    }

    fn as_record(&self) -> AuditRecord<'_> {
        AuditRecord {
            time_ms: self.time_ms,
            request_id: &self.request_id,
            entry_index: self.entry_index,
            version_id: self.version_id.as_deref(),
            admin_arguments: self.admin_arguments.as_deref(),
            client_ip: self.client_ip,
            transport: &self.transport,
            access_key: self.access_key.as_deref(),
            verdict: self.verdict.as_ref(),
            method: &self.method,
            path: &self.path,
            status: self.status,
            error_code: self.error_code.as_deref(),
            bytes_in: self.bytes_in,
            bytes_out: self.bytes_out,
            duration: self.duration,
            user_agent: self.user_agent.as_deref(),
            is_rejected_because_log_unavailable: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_get_record<'a>(path: &'a str, status: u16) -> AuditRecord<'a> {
        AuditRecord {
            time_ms: 0,
            request_id: "00AB",
            entry_index: 0,
            version_id: None,
            admin_arguments: None,
            client_ip: None,
            transport: "http",
            access_key: Some("ALICE"),
            verdict: None,
            method: "GET",
            path,
            status: Some(status),
            error_code: None,
            bytes_in: None,
            bytes_out: 7,
            duration: Duration::from_millis(2),
            user_agent: None,
            is_rejected_because_log_unavailable: false,
        }
    }

    #[test]
    fn newest_requests_are_kept_in_log_format() {
        let recent_requests = RecentRequests::default();
        for key_number in 0..=RECENT_REQUESTS_MAX {
            recent_requests.push(&make_get_record(&format!("/photos/{key_number}"), 200));
        }
        let lines = recent_requests.format_lines(usize::MAX);
        assert_eq!(lines.len(), RECENT_REQUESTS_MAX);
        assert_eq!(
            lines[0],
            make_get_record(&format!("/photos/{RECENT_REQUESTS_MAX}"), 200).format_json_line()
        );
        assert!(
            lines[RECENT_REQUESTS_MAX - 1].contains("\"/photos/1\""),
            "the oldest request must have been evicted"
        );
        assert_eq!(recent_requests.format_lines(2).len(), 2);
    }

    #[test]
    fn successful_admin_api_reads_are_not_recorded() {
        let recent_requests = RecentRequests::default();
        recent_requests.push(&make_get_record("/-/admin/v1/cluster", 200));
        assert!(recent_requests.format_lines(9).is_empty());
        recent_requests.push(&make_get_record("/-/admin/v1/cluster", 403));
        assert_eq!(recent_requests.format_lines(9).len(), 1);
        let verdict = Verdict {
            principal_arn: "alice".to_owned(),
            action: "s3:GetObject".to_owned(),
            resource_arn: "arn:aws:s3:::photos/-/a".to_owned(),
            decision: Decision {
                is_allowed: true,
                reason: "alice owns the bucket".into(),
            },
        };
        recent_requests.push(&AuditRecord {
            verdict: Some(&verdict),
            ..make_get_record("/-/a", 200)
        });
        assert_eq!(
            recent_requests.format_lines(9).len(),
            2,
            "a request for a `/-/` key in a virtual-hosted bucket must be recorded"
        );
    }
}
