//! Reports the progress of the daily scans that apply S3 lifecycle rules, and how many object
//! versions and uploads they have removed. Each metadata Raft group is scanned separately.

use futures::future::join_all;
use serde_json::{Value, json};
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::LifecycleScanProgress;
use tenfour_metadata_client::api::queries;
use tokio::time::timeout;

/// Time limit for each metadata group's query, so that a group without a leader does not delay the
/// report.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The progress of the latest daily lifecycle scan in each metadata group that has run one.
#[derive(Default)]
pub struct LifecycleProgress {
    group_scans: Vec<LifecycleScanProgress>,
    /// Number of metadata groups, including those that did not respond or have not started a scan.
    group_count: usize,
}

impl LifecycleProgress {
    /// Queries all metadata groups, and skips those that fail or time out. The result is empty
    /// during an upgrade from a release without lifecycle rules.
    pub async fn fetch(metadata: &Metadata) -> Self {
        let groups = metadata.index_groups();
        let group_count = groups.len();
        let queries = groups.into_iter().map(async |group| {
            let query_result =
                timeout(QUERY_TIMEOUT, metadata.query(group, queries::Lifecycle)).await;
            let group_scan = query_result.ok()?.ok()?.response;

            (group_scan.midnight_ms > 0).then_some(group_scan)
        });
        Self {
            group_scans: join_all(queries).await.into_iter().flatten().collect(),
            group_count,
        }
    }

    /// Returns the midnight at which the latest scan was scheduled to start, in milliseconds since
    /// the Unix epoch.
    pub fn latest_scan_start_ms(&self) -> Option<u64> {
        self.group_scans.iter().map(|scan| scan.midnight_ms).max()
    }

    /// Returns the number of groups that have finished the latest scan.
    pub fn finished_group_count(&self) -> usize {
        let latest_midnight_ms = self.latest_scan_start_ms();
        self.group_scans
            .iter()
            .filter(|scan| scan.is_done && Some(scan.midnight_ms) == latest_midnight_ms)
            .count()
    }

    fn sum_over_latest_scan(&self, get_field: impl Fn(&LifecycleScanProgress) -> u64) -> u64 {
        let latest_midnight_ms = self.latest_scan_start_ms();
        self.group_scans
            .iter()
            .filter(|scan| Some(scan.midnight_ms) == latest_midnight_ms)
            .map(get_field)
            .sum()
    }

    /// Formats the lifecycle line of `tenfour status`, or returns `None` before the first scan.
    /// `format_date` formats milliseconds since the Unix epoch.
    pub fn to_text(&self, format_date: impl Fn(u64) -> String) -> Option<String> {
        let scan_date = format_date(self.latest_scan_start_ms()?);
        let finished_group_count = self.finished_group_count();
        let total_group_count = self.group_count;
        let progress_text = if finished_group_count == total_group_count {
            "done".to_owned()
        } else {
            format!("scanned {finished_group_count} of {total_group_count} metadata groups")
        };
        Some(format!(
            "lifecycle: scan of {scan_date}: {progress_text}, {} versions and uploads scanned, {} \
             removed",
            self.sum_over_latest_scan(|group_scan| group_scan.scanned_count),
            self.sum_over_latest_scan(|group_scan| group_scan.removed_count)
        ))
    }

    pub fn as_json(&self) -> Value {
        json!(self.latest_scan_start_ms().map(|midnight_ms| json!({
            "midnight_ms": midnight_ms, "groups": self.group_count, "groups_done": self.finished_group_count(),
            "rows": self.sum_over_latest_scan(|group_scan| group_scan.scanned_count), "removed": self.sum_over_latest_scan(|group_scan| group_scan.removed_count),
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_scan_is_reported() {
        let make_scan =
            |midnight_ms, is_done, scanned_count, removed_count| LifecycleScanProgress {
                midnight_ms,
                is_done,
                scanned_count,
                removed_count,
                ..LifecycleScanProgress::default()
            };
        let day_ms = 86_400_000;
        let format_date = |timestamp_ms: u64| format!("day {}", timestamp_ms / day_ms);
        let status_line_for = |scans: &[LifecycleScanProgress]| {
            LifecycleProgress {
                group_scans: scans.to_vec(),
                group_count: scans.len(),
            }
            .to_text(format_date)
        };
        assert_eq!(status_line_for(&[]), None);
        assert_eq!(
            status_line_for(&[
                make_scan(2 * day_ms, true, 7, 1),
                make_scan(2 * day_ms, false, 5, 2),
                make_scan(day_ms, true, 100, 100)
            ])
            .as_deref(),
            Some(
                "lifecycle: scan of day 2: scanned 1 of 3 metadata groups, 12 versions and uploads scanned, 3 \
                 removed"
            )
        );
        let line = status_line_for(&[make_scan(day_ms, true, 7, 0)])
            .expect("a finished scan should have a status line");
        assert!(line.contains("day 1: done, 7 "), "{line}");
        let one_group_unresponsive = LifecycleProgress {
            group_scans: vec![make_scan(day_ms, true, 7, 0)],
            group_count: 2,
        };
        let line = one_group_unresponsive.to_text(format_date).unwrap();
        assert!(
            line.contains("day 1: scanned 1 of 2 metadata groups"),
            "{line}"
        );
    }
}
