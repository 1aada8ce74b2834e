//! Reports each metadata group's leader and the health of its voters.

use serde_json::{Value, json};
use tenfour_metadata_client::{GroupStatus, MetadataStatus};
use tenfour_types::MetaGroupId;

/// The health of one metadata Raft group, as seen by its leader. If the group has no leader,
/// another replica's view is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataGroupHealth {
    pub group: MetaGroupId,
    pub leader_id: Option<u64>,
    /// The leader's term.
    pub term: u64,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    pub voter_count: usize,
    /// Number of voters that are reachable and up to date.
    pub voters_up_to_date: usize,
    /// Number of voters that are reachable but still catching up.
    pub voters_catching_up: usize,
}

impl MetadataGroupHealth {
    fn new(status: &MetadataStatus, group_status: &GroupStatus) -> Self {
        let (voters_up_to_date, voters_catching_up) =
            status.count_current_and_lagging_voters(group_status);
        Self {
            group: group_status.group,
            leader_id: status.leader_id(group_status.group),
            term: group_status.term,
            applied_index: group_status.applied_index,
            voter_count: group_status.voters.len(),
            voters_up_to_date,
            voters_catching_up,
        }
    }

    /// Returns how many more replica failures the group can tolerate without losing its quorum.
    pub fn tolerated_failures(&self) -> usize {
        self.voters_up_to_date
            .saturating_sub(self.voter_count / 2 + 1)
    }

    /// Returns the leader's process name, such as `meta-3`, or `NONE` if the group has no leader.
    pub fn leader_text(&self) -> String {
        self.leader_id
            .map_or("NONE".to_owned(), |leader_id| format!("meta-{leader_id}"))
    }

    /// Formats the number of up-to-date voters, such as `2 of 3, 1 catching up`.
    pub fn voters_text(&self) -> String {
        let catching_up_suffix = match self.voters_catching_up {
            0 => String::new(),
            catching_up_count => format!(", {catching_up_count} catching up"),
        };
        format!(
            "{} of {}{catching_up_suffix}",
            self.voters_up_to_date, self.voter_count
        )
    }

    pub fn as_json(&self) -> Value {
        json!({
            "group": self.group.to_string(), "leader": self.leader_text(), "term": self.term, "applied": self.applied_index,
            "voters": self.voters_text(), "may_lose": self.tolerated_failures(),
            // Numeric equivalents of the text fields above.
            "group_id": self.group.0, "leader_id": self.leader_id, "voters_total": self.voter_count, "voters_there": self.voters_up_to_date,
            "voters_behind": self.voters_catching_up,
        })
    }
}

pub fn health_per_group(status: &MetadataStatus) -> impl Iterator<Item = MetadataGroupHealth> {
    status
        .group_statuses()
        .map(|group_status| MetadataGroupHealth::new(status, group_status))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::ReplicaStatus;

    #[test]
    fn deposed_leader_is_not_shown_as_leader() {
        let group_status = |leader_id, term| GroupStatus {
            group: MetaGroupId(0),
            leader_id: Some(leader_id),
            term,
            voters: vec![1, 2, 3],
            learners: Vec::new(),
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let replica_status = |(replica_id, leader_id, term)| {
            (
                ([127, 0, 0, 1], 9).into(),
                ReplicaStatus {
                    replica_id,
                    groups: vec![group_status(leader_id, term)],
                },
            )
        };
        let leader_lines = |replica_views: &[(u64, u64, u64)]| {
            let replicas = replica_views.iter().copied().map(replica_status).collect();
            let status = MetadataStatus {
                replicas,
                unreachable_addresses: Vec::new(),
            };
            let format_leader_and_term = |group_health: MetadataGroupHealth| {
                format!("{} {}", group_health.leader_text(), group_health.term)
            };
            health_per_group(&status)
                .map(format_leader_and_term)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            leader_lines(&[(1, 2, 7), (2, 2, 7), (3, 3, 6)]),
            ["meta-2 7"]
        );
        assert_eq!(
            leader_lines(&[(1, 2, 7), (3, 2, 7)]),
            ["NONE 7"],
            "an unreachable leader should be shown as NONE"
        );
    }

    #[test]
    fn json_has_numbers_alongside_text() {
        let group_health = MetadataGroupHealth {
            group: MetaGroupId(2),
            leader_id: Some(3),
            term: 7,
            applied_index: 9,
            voter_count: 3,
            voters_up_to_date: 2,
            voters_catching_up: 1,
        };
        let expected_json = json!({
            "group": MetaGroupId(2).to_string(), "leader": "meta-3", "term": 7, "applied": 9, "may_lose": 0,
            "voters": "2 of 3, 1 catching up", "group_id": 2, "leader_id": 3, "voters_total": 3, "voters_there": 2, "voters_behind": 1,
        });
        assert_eq!(group_health.as_json(), expected_json);
        let leaderless_json = MetadataGroupHealth {
            leader_id: None,
            ..group_health
        }
        .as_json();
        assert_eq!(
            (&leaderless_json["leader"], &leaderless_json["leader_id"]),
            (&json!("NONE"), &Value::Null)
        );
    }
}
