//! Index groups that are on some of the replicas, and move between them.
//!
//! Who votes in a group is decided by its own log. The leader of group 0 has groups moved, one at a time, and notes where they are ([`mover`]). Each replica
//! begins a group when its leader takes it for a member, and lets go of one that it is no member of any more ([`host`]).

mod host;
mod mover;
mod plan;
mod stalled;

pub(super) use host::run as host;
pub(super) use mover::run as lead;

use crate::raft::RequestError;
use crate::server::Core;
use rand::seq::IndexedRandom;
use tenfour_metadata_client::api::cluster::INDEX_GROUPS_MAX;
use tenfour_metadata_client::net::Kind;
use tenfour_types::MetaGroupId;

/// The answer to who asks for a group that does not run here.
pub(super) fn not_hosted(core: &Core, kind: Kind, group: u16, from_peer: bool) -> RequestError {
    if group > INDEX_GROUPS_MAX {
        return RequestError::Rejected("no such metadata group".to_owned());
    }
    if !from_peer {
        return RequestError::NotLeader(find_host(core, MetaGroupId(group)));
    }
    if matches!(kind, Kind::Append | Kind::SnapshotBegin) {
        core.groups.request_start(group);
    }
    RequestError::NotLeader(None)
}

/// A replica that has a group, and where it is, as far as this one knows. One that comes by a split has begun on some replicas before others: nobody is named then.
fn find_host(core: &Core, group: MetaGroupId) -> Option<(u64, String)> {
    let view = core.cluster.local_view().ok()?;
    let location = view.locations.as_ref()?.groups.get(&group)?;
    let others = location.replicas.iter().filter(|replica| **replica != core.id);
    let others: Vec<(u64, String)> = others.filter_map(|id| Some((*id, core.member(*id)?.address))).collect();
    others.choose(&mut rand::rng()).cloned()
}
