//! Reports the backlog of undelivered S3 event notifications. The backlog is shown for each
//! notification target, which is a destination such as a webhook.

use futures::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::EventBacklog;
use tenfour_metadata_client::api::queries;

/// Returns each notification target's backlog, summed over the metadata groups that respond.
/// Returns an empty map if the cluster's feature level is too low for event notifications.
pub async fn fetch_backlogs(metadata: &Metadata) -> BTreeMap<String, EventBacklog> {
    let backlogs_query = queries::Events {
        notification_target: String::new(),
        limit: 0,
    };
    let queries = metadata
        .index_groups()
        .into_iter()
        .map(|group| metadata.query(group, backlogs_query.clone()));
    let mut totals_by_target = BTreeMap::<String, EventBacklog>::new();
    for query_reply in join_all(queries).await.into_iter().flatten() {
        let page = query_reply.response;
        for (target_name, backlog) in page.backlogs {
            let total = totals_by_target.entry(target_name).or_default();
            total.pending_count += backlog.pending_count;
            total.dropped_count += backlog.dropped_count;
            if total.error.is_empty() {
                total.error = backlog.error;
            }
        }
    }
    totals_by_target
}

/// Formats a line for each notification target that has pending or dropped events, or a delivery
/// error.
pub fn to_text(backlogs: &BTreeMap<String, EventBacklog>) -> Vec<String> {
    let needs_attention = |backlog: &&EventBacklog| {
        backlog.pending_count > 0 || backlog.dropped_count > 0 || !backlog.error.is_empty()
    };
    let targets_to_report = backlogs
        .iter()
        .filter(|(_, backlog)| needs_attention(backlog));
    targets_to_report
        .map(
            |(
                target_name,
                EventBacklog {
                    pending_count,
                    dropped_count,
                    error,
                    ..
                },
            )| {
                let failure_suffix = if error.is_empty() {
                    String::new()
                } else {
                    format!("; delivery is failing: {error}")
                };
                format!(
                    "events for {target_name:?}: {pending_count} pending, {dropped_count} dropped{failure_suffix}"
                )
            },
        )
        .collect()
}

pub fn as_json(backlogs: &BTreeMap<String, EventBacklog>) -> Value {
    let backlog_to_json_entry = |(target_name, backlog): (&String, &EventBacklog)| {
        let EventBacklog {
            pending_count,
            dropped_count,
            error,
            ..
        } = backlog;
        (
            target_name.clone(),
            json!({ "waiting": pending_count, "dropped": dropped_count, "error": error }),
        )
    };
    Value::Object(backlogs.iter().map(backlog_to_json_entry).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_targets_without_backlog_are_omitted() {
        let lagging_backlog = EventBacklog {
            pending_count: 3,
            error: "connection refused".into(),
            ..EventBacklog::default()
        };
        let empty_backlog = EventBacklog {
            delivered_below: 7,
            ..EventBacklog::default()
        };
        let backlogs = BTreeMap::from([
            ("audit".to_owned(), lagging_backlog),
            ("fine".to_owned(), empty_backlog),
        ]);
        let expected_line =
            "events for \"audit\": 3 pending, 0 dropped; delivery is failing: connection refused";
        assert_eq!(to_text(&backlogs), [expected_line]);
        assert_eq!(as_json(&backlogs)["audit"]["waiting"], 3);
    }
}
