//! Events that wait for their targets.

use futures::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::Backlog;
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};

/// What waits for each target, in all groups that answer. Empty below the level that knows events.
pub async fn backlogs(metadata: &Metadata) -> BTreeMap<String, Backlog> {
    let query = IndexQuery::Events { target: String::new(), most: 0 };
    let asked = metadata.index_groups().into_iter().map(|group| metadata.query(group, query.clone()));
    let mut sums = BTreeMap::<String, Backlog>::new();
    for answer in join_all(asked).await.into_iter().flatten() {
        let IndexAnswer::Events(page) = answer.answer else { continue };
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

/// A line for each target that has not taken everything.
pub fn in_words(backlogs: &BTreeMap<String, Backlog>) -> Vec<String> {
    let behind = |backlog: &&Backlog| backlog.waiting > 0 || backlog.dropped > 0 || !backlog.error.is_empty();
    let behind = backlogs.iter().filter(|(_, backlog)| behind(backlog));
    behind
        .map(|(target, Backlog { waiting, dropped, error, .. })| {
            let fails = if error.is_empty() { String::new() } else { format!("; it fails: {error}") };
            format!("events for {target:?}: {waiting} wait, {dropped} were dropped{fails}")
        })
        .collect()
}

/// All of it, for programs.
pub fn as_json(backlogs: &BTreeMap<String, Backlog>) -> Value {
    let one = |(target, backlog): (&String, &Backlog)| {
        let Backlog { waiting, dropped, error, .. } = backlog;
        (target.clone(), json!({ "waiting": waiting, "dropped": dropped, "error": error }))
    };
    Value::Object(backlogs.iter().map(one).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_that_keep_up_are_not_told_of() {
        let behind = Backlog { waiting: 3, error: "connection refused".into(), ..Backlog::default() };
        let fine = Backlog { delivered_below: 7, ..Backlog::default() };
        let backlogs = BTreeMap::from([("audit".to_owned(), behind), ("fine".to_owned(), fine)]);
        let told = "events for \"audit\": 3 wait, 0 were dropped; it fails: connection refused";
        assert_eq!(in_words(&backlogs), [told]);
        assert_eq!(as_json(&backlogs)["audit"]["waiting"], 3);
    }
}
