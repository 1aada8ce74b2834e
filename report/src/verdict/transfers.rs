//! Health checks of what the cluster exchanges with other services: events, replication and
//! imports.

use crate::imports::ImportStatus;
use crate::model::ClusterHealth;
use crate::replication::BucketReplicationStatus;

pub(super) fn describe_failing_events(health: &ClusterHealth) -> Option<String> {
    let mut backlogs = health.event_backlogs.values();
    backlogs
        .any(|backlog| !backlog.error.is_empty())
        .then(|| "a bucket notification target is not accepting events".to_owned())
}

pub(super) fn describe_failing_replication(health: &ClusterHealth) -> Option<String> {
    let text = match &health.replication {
        // If a metadata group is unavailable, another finding reports that cause.
        None if health.unavailable_groups.is_empty() => "the replication queues could not be read",
        Some(statuses_by_bucket)
            if statuses_by_bucket
                .values()
                .any(BucketReplicationStatus::needs_attention) =>
        {
            "replication is failing or lagging; see `tenfour admin replication status`"
        }
        _ => return None,
    };
    Some(text.to_owned())
}

pub(super) fn describe_failing_imports(health: &ClusterHealth) -> Vec<String> {
    let imports = health.imports.iter();
    imports.filter_map(ImportStatus::describe_problem).collect()
}
