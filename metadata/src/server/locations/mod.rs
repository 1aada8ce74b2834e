//! Places each metadata group on a subset of the replicas, and moves groups between replicas.
//!
//! A group's *location* is the set of replicas that host it. The leader of group 0 (the cluster
//! configuration group) moves one group at a time, and records each group's location in group 0
//! ([`mover`]).
//!
//! The recorded location may be stale. Only the membership in the group's own Raft log is
//! authoritative. A replica starts a group when the group's leader treats the replica as a member.
//! It removes the group once it is no longer a member ([`host`]).

mod host;
mod mover;
mod plan;
mod stalled;

pub(super) use host::manage_hosted_groups as host;
pub(super) use mover::run_mover as lead;

use crate::raft::RequestError;
use crate::server::ReplicaCore;
use rand::seq::IndexedRandom;
use tenfour_metadata_client::api::cluster::METADATA_GROUPS_MAX;
use tenfour_metadata_client::net::FrameKind;
use tenfour_types::MetaGroupId;

/// Returns the error for a request to a group that this replica does not host. If a peer is
/// replicating the group to this replica, also requests that the group be started here.
pub(super) fn handle_unhosted_group_request(
    core: &ReplicaCore,
    request_kind: FrameKind,
    group_id: u16,
    is_from_peer: bool,
) -> RequestError {
    if group_id > METADATA_GROUPS_MAX {
        return RequestError::Rejected("no such metadata group".to_owned());
    }
    if !is_from_peer {
        return RequestError::NotLeader(pick_other_hosting_replica(core, MetaGroupId(group_id)));
    }
    if matches!(request_kind, FrameKind::Append | FrameKind::SnapshotBegin) {
        core.groups.request_start(group_id);
    }
    RequestError::NotLeader(None)
}

/// Returns the id and address of a random other replica that hosts the group, according to group 0.
/// May return `None` while a split is creating the group, because the new group starts on some
/// replicas before others.
fn pick_other_hosting_replica(core: &ReplicaCore, group_id: MetaGroupId) -> Option<(u64, String)> {
    let view = core.cluster_state.local_view().ok()?;
    let location = view.group_locations.as_ref()?.groups.get(&group_id)?;
    let other_ids = location
        .voter_ids
        .iter()
        .filter(|replica_id| **replica_id != core.id);
    let other_hosts: Vec<(u64, String)> = other_ids
        .filter_map(|id| Some((*id, core.member(*id)?.address)))
        .collect();
    other_hosts.choose(&mut rand::rng()).cloned()
}
