//! Starting a replica: folder, identity, stores, groups, listener, and a new cluster if it is told to.

mod bootstrap;
mod damaged_tables;
mod error;
mod folder;
mod founded;
mod past;
mod rejoin;

pub use error::StartError;

use crate::raft::{AnswerCluster, Links, send_heartbeats};
use crate::server::cluster::Cluster;
use crate::server::groups::Groups;
use crate::server::leader::detector::SilenceLimits;
use crate::server::leader::joint_consensus::JointConsensus;
use crate::server::leader::{balancer, detector, fences, listing, time};
use crate::server::service::export::Exports;
use crate::server::service::peers::Receiving;
use crate::server::splits::{self, Founder};
use crate::server::{
    Core, LOOK_EVERY, MetadataServer, MetadataServerConfig, levels, locations, service, shrink,
};
use crate::state::cluster_level;
use crate::store::{Database, Identity, Writer};
use crate::table::Table;
use folder::{OpenGroup, ReplicaFolder};
use past::Past;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;
use tenfour_metadata_client::api::ClusterQuery;
use tenfour_metadata_client::api::cluster::INDEX_GROUPS_MAX;
use tenfour_metadata_client::net::{Hello, Identity as Introduction, Role};
use tenfour_types::bugs::{self, RAFT_PANIC_FILE};
use tenfour_types::limits::ACCESS_KEY_BYTES_MAX;
use tenfour_types::{Level, MetaGroupId, Scaled};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

pub(super) async fn start(mut config: MetadataServerConfig) -> Result<MetadataServer, StartError> {
    check(&config)?;
    let configured = config.id;
    let has_joined_anew = rejoin::as_in_folder(&mut config);
    if !config.replace_lost {
        return start_whole(config, if has_joined_anew { Past::Given } else { Past::Kept }).await;
    }
    match start_whole(config.clone(), Past::Wanted).await {
        Err(error) if error.is_loss() => {
            tracing::warn!(%error, "the replica's store is lost");
            rejoin::begin_anew(&mut config, configured).await?;
            start_whole(config, Past::Given).await
        }
        started => started,
    }
}

/// Starts, with tables from the other replicas in the place of damaged ones. Where the others do not give them it serves what can be read.
async fn start_whole(config: MetadataServerConfig, past: Past) -> Result<MetadataServer, StartError> {
    let mut kept = BTreeSet::new();
    loop {
        match start_as(config.clone(), past, kept.clone()).await {
            Err(StartError::DamagedTables { group, why, .. }) if !kept.contains(&group) => {
                if let Err(error) = damaged_tables::take_from_others(&config, group).await {
                    tracing::error!(%group, why, %error, "the replica's tables are damaged, and not replaced");
                    kept.insert(group);
                }
            }
            started => return started,
        }
    }
}

/// `damaged_kept`: the groups whose tables are served although they are damaged.
async fn start_as(
    config: MetadataServerConfig,
    past: Past,
    damaged_kept: BTreeSet<MetaGroupId>,
) -> Result<MetadataServer, StartError> {
    let listener = TcpListener::bind(config.listen)
        .await
        .map_err(|error| StartError::Listen { address: config.listen, error })?;
    let local_addr = listener.local_addr()?;
    let opened = {
        let wanted = Identity {
            cluster: config.cluster,
            replica: config.id,
            incarnation: rand::random(),
            index_groups: config.index_groups,
        };
        let folder = config.folder.clone();
        tokio::task::spawn_blocking(move || ReplicaFolder::open(&folder, wanted, &damaged_kept))
            .await
            .map_err(io::Error::other)??
    };
    let ReplicaFolder { identity, database, writer, groups: mut opened, left } = opened;
    let zero = opened.first().ok_or_else(|| io::Error::other("the replica has no groups"))?;
    let (machine, begun) = (zero.machine.clone(), zero.log.is_begun());
    let (level, speaks) = (machine.read(|table, _| cluster_level(table))?, Level::of_process());
    if level > speaks {
        return Err(StartError::Level { cluster: level, speaks });
    }
    for group in &mut opened {
        group.log.follow(group.applied).await.map_err(|error| StartError::Raft(error.to_string()))?;
    }
    let hello =
        Hello::new(config.cluster, Role::Replica { id: config.id, incarnation: identity.incarnation });
    let introduction = Introduction::new(config.cluster_key.clone(), hello.clone());
    let mut others = config.peers.clone();
    others.remove(&config.id);
    let links = Arc::new(Links::new(introduction.clone(), others));
    let cluster = Arc::new(Cluster::new(machine, config.node_suspect_after.scaled()));
    let answer_cluster: AnswerCluster = {
        let cluster = Arc::clone(&cluster);
        Arc::new(move |table: &dyn Table, applied, query: ClusterQuery| cluster.answer(table, applied, query))
    };
    // It holds the tables of group 0, which a start that fails has to let go of.
    let founder = Arc::new(Founder {
        replica: config.id,
        timing: config.timing,
        log_kept_entries: config.log_kept_entries,
        log_archive_bytes: config.log_archive_bytes,
        links: Arc::clone(&links),
        answer_cluster,
        database: Arc::clone(&database),
        writer: writer.clone(),
        folder: config.folder.clone(),
    });
    let mut started = Vec::new();
    for OpenGroup { group, log, machine, .. } in opened {
        started.push(
            founder.start(group, log, machine).await.map_err(|error| StartError::Raft(error.to_string()))?,
        );
    }
    let known = (1..=identity.index_groups).chain(left.iter().copied());
    let known: BTreeSet<u16> = known.chain(started.iter().map(|group| group.id.0)).collect();
    let known_groups = known.into_iter().filter(|group| *group > 0).map(MetaGroupId).collect();
    let groups = Groups::new(started.remove(0), started, left);
    let core = Arc::new(Core {
        id: config.id,
        incarnation: identity.incarnation,
        peers: config.peers.clone(),
        others: config.others(),
        patience: SilenceLimits {
            down: config.node_down_after.scaled(),
            out: config.node_out_after.map(Scaled::scaled),
            gateway_out: config.gateway_out_after.map(Scaled::scaled),
        },
        introduction,
        hello,
        links,
        voters_change: (0..Groups::numbers()).map(|_| Mutex::default()).collect(),
        receiving: Receiving::new(Groups::numbers()),
        exports: Exports::default(),
        log_of_copy: splits::LogOfCopy::default(),
        hand_out: config.hand_out.clone(),
        groups,
        known_groups,
        cluster,
        fatal: watch::Sender::new(None),
    });
    let mut tasks = JoinSet::new();
    let watched =
        |name, task: Pin<Box<dyn Future<Output = ()> + Send>>| Arc::clone(&core).watched(name, task);
    tasks.spawn(watched("listener", Box::pin(service::listen(Arc::clone(&core), listener))));
    tasks.spawn(watched(
        "watch over the groups",
        Box::pin(watch_over(Arc::clone(&core), Arc::clone(&database), writer.clone(), config.folder.clone())),
    ));
    let heartbeats = send_heartbeats(Arc::clone(&core.links), config.timing);
    tasks.spawn(watched("heartbeats", Box::pin(heartbeats)));
    tasks.spawn(watched("watch over the tables", Box::pin(damaged_tables::run(Arc::clone(&core)))));
    tasks.spawn(watched("view of group 0", Box::pin(Arc::clone(&core.cluster).follow())));
    tasks.spawn(watched("failure detector", Box::pin(detector::run(Arc::clone(&core)))));
    tasks.spawn(watched("watch over the level", Box::pin(levels::run(Arc::clone(&core)))));
    let shrinking = shrink::run(Arc::clone(&core), Arc::clone(&database));
    tasks.spawn(watched("watch over what was removed", Box::pin(shrinking)));
    tasks.spawn(watched("balancer", Box::pin(balancer::run(Arc::clone(&core)))));
    tasks.spawn(watched("watch over the time", Box::pin(time::run(Arc::clone(&core)))));
    tasks.spawn(watched("leader's part in splits", Box::pin(splits::lead(Arc::clone(&core)))));
    tasks.spawn(watched("part in splits", Box::pin(splits::follow(Arc::clone(&core), Arc::clone(&founder)))));
    tasks.spawn(watched("groups that come and go", Box::pin(locations::host(Arc::clone(&core), founder))));
    tasks.spawn(watched("mover of groups", Box::pin(locations::lead(Arc::clone(&core)))));
    let noting = founded::note(Arc::clone(&core), config.clone());
    tasks.spawn(watched("note of the founding", Box::pin(noting)));
    fences::spawn(&core, &mut tasks);
    listing::spawn(&core, &mut tasks);
    let begun = bootstrap::run(&core, &config, begun, past, &mut tasks).await;
    if begun.is_ok() && past != Past::Kept {
        let taking = rejoin::take_place(Arc::clone(&core));
        tasks.spawn(watched("taking of a lost replica's place", Box::pin(taking)));
    }
    let server = MetadataServer { core, database, writer, local_addr, tasks };
    match begun {
        Ok(()) => Ok(server),
        Err(error) => {
            server.shutdown().await;
            Err(error)
        }
    }
}

fn check(config: &MetadataServerConfig) -> Result<(), StartError> {
    let wrong = |text: &str| Err(StartError::Config(text.to_owned()));
    if config.id == 0 {
        return wrong("ids begin at 1");
    }
    if !config.peers.contains_key(&config.id) {
        return wrong("its peers have to contain the replica itself");
    }
    if !(1..=INDEX_GROUPS_MAX).contains(&config.index_groups) {
        return wrong("there are 1 to 64 index groups");
    }
    let root = config.root_user.as_ref().map(|user| user.access_key.len());
    if root.is_some_and(|bytes| !(1..=ACCESS_KEY_BYTES_MAX).contains(&bytes)) {
        return wrong("the root user's access key has 1 to 128 bytes");
    }
    Ok(())
}

/// Notices when a group or the store died, has logs checkpointed and purged, and ends what others left half done.
async fn watch_over(core: Arc<Core>, database: Arc<Database>, writer: Writer, folder: PathBuf) {
    let dead = writer.dead();
    drop(writer);
    let mut joint_consensus = JointConsensus::default();
    let mut ticks = tokio::time::interval(LOOK_EVERY.scaled());
    loop {
        let failed = tokio::select! {
            why = dead.wait() => Some(why.to_string()),
            _ = ticks.tick() => core.groups.iter().find_map(|group| group.fatal()),
        };
        // Looked at also while nothing is written; and a folder that was taken away is the cause of whatever else failed.
        let taken = database.check_place().err().map(|why| why.to_string());
        if let Some(why) = taken.or(failed) {
            return core.die(damaged_tables::explained(&core, why));
        }
        if bugs::ARE_COMPILED_IN && std::fs::remove_file(folder.join(RAFT_PANIC_FILE)).is_ok() {
            core.groups.iter().for_each(|group| group.inject_panic());
        }
        let free = database.free_disk_bytes().unwrap_or(u64::MAX);
        for group in core.groups.iter() {
            let needed = splits::log_needed(&core, &group, free);
            group.checkpoint_if_due(needed).await;
        }
        joint_consensus.look(&core, Instant::now());
        core.receiving.let_go(Instant::now());
    }
}
