//! The groups of this replica that come from other replicas, and those that go there.
//!
//! **What a replica forgets.** One that goes keeps its vote of the group, and nothing else. It could come back as a voter with an empty log, and help somebody to be elected who
//! has not heard of what it had acknowledged. So it notes an index of the group's log at which it was no member, and has no part in elections until its log has a
//! later entry by which it is one (`Group::may_vote`).
//!
//! **When it may go.** By the word of the group's leader alone, asked while this replica takes nothing from peers: whatever it took before that as a member was
//! sent before the question, so the leader would call it one. Nothing goes that a leader counts on.

use crate::raft::Group;
use crate::server::Core;
use crate::server::cluster::View;
use crate::server::splits::{Founder, FounderError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::{Metadata, MetadataConfig, MetadataError};
use tenfour_types::{LogLimiter, MetaGroupId, Scaled};
use tokio::task::JoinSet;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Whether groups may go is looked at so often: one that is left alone for longer stands for election, and its vote disturbs the group when it comes back.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// The leader of a group says within this who its members are.
const ASK_DEADLINE: Duration = Duration::from_secs(5);
/// Readers of a group that has gone end soon; only exports take longer.
const RELEASE_PAUSE: Duration = Duration::from_millis(50);

pub(in crate::server) async fn run(core: Arc<Core>, founder: Arc<Founder>) {
    futures::join!(take(&core, &founder), give(&core, &founder));
}

/// Begins the groups that come.
async fn take(core: &Core, founder: &Founder) {
    let mut told = LogLimiter::default();
    loop {
        tokio::time::sleep(LOOK_EVERY.scaled()).await;
        let wanted = core.groups.wanted();
        let Some(view) = core.cluster.local().ok().filter(|_| !wanted.is_empty()) else { continue };
        for group in wanted.into_iter().filter(|group| view.overview.index_groups.contains(group)) {
            if let Err(why) = begin(core, founder, &view, group).await
                && let Some(left_out) = told.admit(&why.to_string(), Instant::now())
            {
                tracing::warn!(%group, why = why.to_string(), left_out, "a metadata group cannot begin here yet");
            }
        }
    }
}

/// Lets go of the groups that have gone.
async fn give(core: &Arc<Core>, founder: &Arc<Founder>) {
    let metadata = Metadata::unconnected(&MetadataConfig {
        cluster: core.hello.cluster,
        cluster_key: core.introduction.key.clone(),
        peers: core.peers.values().cloned().collect(),
        deadline: ASK_DEADLINE,
    });
    // What an earlier life of the process had begun to clear.
    let mut clearing = JoinSet::new();
    for group in core.groups.remains() {
        clearing.spawn(clear(Arc::clone(core), Arc::clone(founder), group, None));
    }
    loop {
        tokio::time::sleep(ASK_EVERY.scaled()).await;
        while let Some(cleared) = clearing.try_join_next() {
            if let Err(error) = cleared {
                core.die(format!("failed to remove a metadata group that has moved away: {error}"));
            }
        }
        let Some(view) = core.cluster.local().ok().filter(|view| view.locations.is_some()) else { continue };
        let is_elsewhere = |group: &Arc<Group>| {
            let locations = view.locations.as_ref();
            group.id.0 > 0 && locations.is_some_and(|locations| locations.is_elsewhere(group.id, core.id))
        };
        for group in core.groups.iter().filter(is_elsewhere) {
            // Without an answer it stays, and is asked about again.
            if let Ok(Some(since)) = leave(core, &metadata, &group).await {
                let (id, core, founder) = (group.id, Arc::clone(core), Arc::clone(founder));
                clearing.spawn(clear(core, founder, id, Some((group, since))));
            }
        }
    }
}

/// Begins a group that its leader speaks of. One that comes by a split begins with its copy instead.
async fn begin(core: &Core, founder: &Founder, view: &View, group: MetaGroupId) -> Result<(), FounderError> {
    if core.comes_by_split(view, group) {
        return Ok(());
    }
    let Some(_turn) = core.groups.turn_for(group.0).await else { return Ok(()) };
    let begun = founder.begin_empty(group).await?;
    tracing::info!(%group, "a metadata group comes to this replica");
    core.groups.add(begun);
    Ok(())
}

/// Lets go of a group, if its leader says that this replica is no member: as of which index of the log.
async fn leave(core: &Core, metadata: &Metadata, group: &Group) -> Result<Option<u64>, MetadataError> {
    if no_member_since(core, metadata, group.id).await?.is_none() {
        return Ok(None);
    }
    group.hold(true);
    let since = no_member_since(core, metadata, group.id).await;
    match since {
        Ok(Some(_)) => core.groups.remove(group.id.0),
        _ => group.hold(false),
    }
    since
}

async fn no_member_since(
    core: &Core,
    metadata: &Metadata,
    group: MetaGroupId,
) -> Result<Option<u64>, MetadataError> {
    let members = metadata.members_of(group).await?;
    Ok(members.filter(|members| !members.has(core.id)).map(|members| members.since))
}

/// Ends a group that has gone, and removes what there is of it.
async fn clear(core: Arc<Core>, founder: Arc<Founder>, id: MetaGroupId, gone: Option<(Arc<Group>, u64)>) {
    let since = match gone {
        Some((group, since)) => {
            group.stop().await;
            let tables = group.machine.tables();
            drop(group);
            while tables.are_in_use() {
                tokio::time::sleep(RELEASE_PAUSE).await;
            }
            let _ = tokio::task::spawn_blocking(move || drop(tables)).await;
            Ok(since)
        }
        None => founder.left_at(id),
    };
    let cleared = match since {
        Ok(since) => founder.clear(id, since).await,
        Err(why) => Err(why),
    };
    match cleared {
        Ok(()) => {
            tracing::info!(group = %id, "a metadata group has left this replica");
            core.groups.is_gone(id.0);
        }
        Err(why) => core.die(format!("what is left of metadata group {id} cannot be removed: {why}")),
    }
}
