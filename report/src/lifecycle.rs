//! Reports the progress of lifecycle scans, and how much they have removed.

use futures::future::join_all;
use serde_json::{Value, json};
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::LifecycleRound;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tokio::time::timeout;

/// Keeps a leaderless group, which does not respond, from blocking the report on the others.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The latest lifecycle round of each metadata group that has run one.
#[derive(Default)]
pub struct LifecycleProgress {
    rounds: Vec<LifecycleRound>,
}

impl LifecycleProgress {
    /// Queries all groups, and skips those that fail or time out. Empty during an upgrade from a
    /// version without lifecycle rules.
    pub async fn fetch(metadata: &Metadata) -> Self {
        let queries = metadata.index_groups().into_iter().map(async |group| {
            let response =
                timeout(QUERY_TIMEOUT, metadata.query(group, IndexQuery::Lifecycle)).await;
            match response.ok()?.ok()?.response {
                IndexResponse::Lifecycle(round) => {
                    Some(round).filter(|round| round.midnight_ms > 0)
                }
                _ => None,
            }
        });
        Self {
            rounds: join_all(queries).await.into_iter().flatten().collect(),
        }
    }

    /// Returns the midnight at which the latest round started, in milliseconds since the Unix
    /// epoch.
    pub fn midnight_ms(&self) -> Option<u64> {
        self.rounds.iter().map(|round| round.midnight_ms).max()
    }

    /// Returns the number of groups that have finished the latest round.
    pub fn groups_done(&self) -> usize {
        let latest_midnight_ms = self.midnight_ms();
        self.rounds
            .iter()
            .filter(|round| round.is_done && Some(round.midnight_ms) == latest_midnight_ms)
            .count()
    }

    fn sum_latest_round(&self, field: impl Fn(&LifecycleRound) -> u64) -> u64 {
        let latest_midnight_ms = self.midnight_ms();
        self.rounds
            .iter()
            .filter(|round| Some(round.midnight_ms) == latest_midnight_ms)
            .map(field)
            .sum()
    }

    /// Formats the lifecycle line of `tenfour status`, or returns `None` before the first round.
    /// `format_date` formats milliseconds since the Unix epoch.
    pub fn to_text(&self, format_date: impl Fn(u64) -> String) -> Option<String> {
        let midnight = format_date(self.midnight_ms()?);
        let (done_groups, total_groups) = (self.groups_done(), self.rounds.len());
        let progress = if done_groups == total_groups {
            "done".to_owned()
        } else {
            format!("{done_groups} of {total_groups} groups done")
        };
        Some(format!(
            "lifecycle: round of {midnight} {progress}, {} versions and uploads scanned, {} \
             removed",
            self.sum_latest_round(|round| round.rows),
            self.sum_latest_round(|round| round.removed)
        ))
    }

    pub fn as_json(&self) -> Value {
        json!(self.midnight_ms().map(|midnight_ms| json!({
            "midnight_ms": midnight_ms, "groups": self.rounds.len(), "groups_done": self.groups_done(),
            "rows": self.sum_latest_round(|round| round.rows), "removed": self.sum_latest_round(|round| round.removed),
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_round_is_reported() {
        let round = |midnight_ms, is_done, rows, removed| LifecycleRound {
            midnight_ms,
            is_done,
            rows,
            removed,
            ..LifecycleRound::default()
        };
        let day_ms = 86_400_000;
        let format_date = |ms: u64| format!("day {}", ms / day_ms);
        let render = |rounds: &[LifecycleRound]| {
            LifecycleProgress {
                rounds: rounds.to_vec(),
            }
            .to_text(format_date)
        };
        assert_eq!(render(&[]), None);
        assert_eq!(
            render(&[
                round(2 * day_ms, true, 7, 1),
                round(2 * day_ms, false, 5, 2),
                round(day_ms, true, 100, 100)
            ])
            .as_deref(),
            Some(
                "lifecycle: round of day 2 1 of 3 groups done, 12 versions and uploads scanned, 3 \
                 removed"
            )
        );
        let line = render(&[round(day_ms, true, 7, 0)]).expect("a line");
        assert!(line.contains("day 1 done, 7 "), "{line}");
    }
}
