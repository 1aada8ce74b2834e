//! Reports whether the cluster survives the loss of a whole rack.

use crate::model::ClusterHealth;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tenfour_placement::NodeState;

/// What the loss of one rack would do to a cluster whose nodes are in several racks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RackTolerance {
    pub rack_count: usize,
    /// Racks without which some objects could not be read.
    pub essential_for_data: BTreeSet<String>,
    /// Whether some stripes with misplaced shards depend on one rack, or may do so.
    pub has_concentrated_stripes: bool,
    /// Racks without which a metadata group would have no majority.
    pub essential_for_metadata: BTreeSet<String>,
    /// Whether a voter does not respond, or has no `rack` option. It counts as lost with any rack.
    pub has_voter_without_rack: bool,
}

impl RackTolerance {
    /// Returns `None` if all nodes are in one rack.
    pub fn of(health: &ClusterHealth) -> Option<Self> {
        let map = &health.effective_map;
        let members = map
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Out);
        let mut racks: BTreeSet<&str> = members.map(|node| node.rack.as_str()).collect();
        let rack_count = racks.len();
        if rack_count < 2 || map.groups.is_empty() {
            return None;
        }
        let replicas = &health.status.links.replicas;
        racks.extend(
            replicas
                .values()
                .filter_map(|report| report.rack.as_deref()),
        );
        let rack_of = |id: &u64| replicas.get(id)?.rack.as_deref();
        let voter_lists = || {
            health
                .metadata_status
                .group_statuses()
                .map(|group| &group.voters)
        };
        racks.retain(|rack| {
            voter_lists().any(|voters| {
                let is_elsewhere = |id: &&u64| rack_of(id).is_some_and(|other| other != *rack);
                voters.iter().filter(is_elsewhere).count() <= voters.len() / 2
            })
        });
        let stripes = &health.stripe_redundancy;
        let essential_for_data = map.essential_racks(health.shapes.widest);
        Some(Self {
            rack_count,
            essential_for_data: essential_for_data.into_iter().map(str::to_owned).collect(),
            has_concentrated_stripes: stripes.has_stripe_dependent_on_rack
                || !stripes.has_scanned_all_misplaced,
            essential_for_metadata: racks.into_iter().map(str::to_owned).collect(),
            has_voter_without_rack: voter_lists().flatten().any(|id| rack_of(id).is_none()),
        })
    }

    pub fn survives_rack_loss(&self) -> bool {
        self.essential_for_data.is_empty()
            && !self.has_concentrated_stripes
            && self.essential_for_metadata.is_empty()
    }

    /// Whether the cluster depends on one rack only because of where the replicas run.
    pub fn has_concentrated_replicas(&self) -> bool {
        self.rack_count >= 3
            && self.essential_for_data.is_empty()
            && !self.essential_for_metadata.is_empty()
            && !self.has_voter_without_rack
    }

    /// Returns the line for `tenfour status`.
    pub fn to_text(&self) -> String {
        let list = |racks: &BTreeSet<String>| {
            let quoted_racks: Vec<String> = racks.iter().map(|rack| format!("{rack:?}")).collect();
            quoted_racks.join(" or ")
        };
        let mut reasons = Vec::new();
        if !self.essential_for_data.is_empty() {
            let racks = list(&self.essential_for_data);
            reasons.push(format!(
                "without {racks}, some objects would have too few shards"
            ));
        } else if self.has_concentrated_stripes {
            reasons.push("repair has not yet spread all objects over the racks".to_owned());
        }
        if !self.essential_for_metadata.is_empty() {
            reasons.push(if self.has_voter_without_rack {
                "a metadata replica is not responding, or has no `rack` option".to_owned()
            } else {
                let racks = list(&self.essential_for_metadata);
                format!("without {racks}, the metadata would have no majority")
            });
        }
        if reasons.is_empty() {
            return format!("racks: {}; any one may be lost", self.rack_count);
        }
        format!(
            "racks: {}; the loss of one may stop the cluster: {}",
            self.rack_count,
            reasons.join("; ")
        )
    }

    pub fn as_json(&self) -> Value {
        json!({
            "count": self.rack_count,
            "one_may_be_lost": self.survives_rack_loss(),
            "needed_for_data": self.essential_for_data,
            "needed_for_metadata": self.essential_for_metadata,
        })
    }
}
