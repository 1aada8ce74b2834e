//! Reports the backlog of undelivered events for each notification target.

use futures::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::Backlog;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};

/// Returns each target's backlog, summed over the groups that respond. Empty at feature levels
/// without events.
pub async fn backlogs(metadata: &Metadata) -> BTreeMap<String, Backlog> {
    let query = IndexQuery::Events {
        target: String::new(),
        limit: 0,
    };
    let queries = metadata
        .index_groups()
        .into_iter()
        .map(|group| metadata.query(group, query.clone()));
    let mut sums = BTreeMap::<String, Backlog>::new();
    for response in join_all(queries).await.into_iter().flatten() {
        let IndexResponse::Events(page) = response.response else {
            continue;
        };
        for (target, backlog) in page.backlogs {
            let sum = sums.entry(target).or_default();
            sum.waiting += backlog.waiting;
            sum.dropped += backlog.dropped;
            if sum.error.is_empty() {
                sum.error = backlog.error;
            }
        }
    }
    sums
}

/// Formats a line for each target that has pending or dropped events, or a delivery error.
pub fn to_text(backlogs: &BTreeMap<String, Backlog>) -> Vec<String> {
    let is_lagging = |backlog: &&Backlog| {
        backlog.waiting > 0 || backlog.dropped > 0 || !backlog.error.is_empty()
    };
    let is_lagging = backlogs.iter().filter(|(_, backlog)| is_lagging(backlog));
    is_lagging
        .map(
            |(
                target,
                Backlog {
                    waiting,
                    dropped,
                    error,
                    ..
                },
            )| {
                let failure = if error.is_empty() {
                    String::new()
                } else {
                    format!("; delivery is failing: {error}")
                };
                format!("events for {target:?}: {waiting} pending, {dropped} dropped{failure}")
            },
        )
        .collect()
}

pub fn as_json(backlogs: &BTreeMap<String, Backlog>) -> Value {
    let entry = |(target, backlog): (&String, &Backlog)| {
        let Backlog {
            waiting,
            dropped,
            error,
            ..
        } = backlog;
        (
            target.clone(),
            json!({ "waiting": waiting, "dropped": dropped, "error": error }),
        )
    };
    Value::Object(backlogs.iter().map(entry).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_targets_are_omitted() {
        let lagging = Backlog {
            waiting: 3,
            error: "connection refused".into(),
            ..Backlog::default()
        };
        let fine = Backlog {
            delivered_below: 7,
            ..Backlog::default()
        };
        let backlogs = BTreeMap::from([("audit".to_owned(), lagging), ("fine".to_owned(), fine)]);
        let expected =
            "events for \"audit\": 3 pending, 0 dropped; delivery is failing: connection refused";
        assert_eq!(to_text(&backlogs), [expected]);
        assert_eq!(as_json(&backlogs)["audit"]["waiting"], 3);
    }
}
