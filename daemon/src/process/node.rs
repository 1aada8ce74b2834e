//! `tenfour node`: a storage server: its targets, its place in the map, its heartbeat, and what it does in the background: repair, garbage collection, scrub.

use super::departed::{Removed, was_removed};
use super::duplicate_id::refuse_copied;
use super::readiness::{NotReady, Readiness};
use super::registration::Registration;
use super::targets::{ConfiguredTarget, configured_targets};
use super::unconfigured_targets::{UnconfiguredTargets, kept};
use super::waiting::{connect_when_ready, until_answered};
use super::{ProcessArguments, allow_descriptors, announce_ready, logging, replicas, shutdown_signal};
use crate::config::NodeFile;
use crate::connect::{READY_DEADLINE, connect_scope_within};
use anyhow::{Context, Result, bail};
use std::future::Future;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::{DiskOut, Heartbeat};
use tenfour_metadata_client::{ConfigScope, Metadata};
use tenfour_node::{
    CollectConfig, Collector, Node, NodeConfig, Repair, RepairConfig, Scrub, ScrubConfig, StartError,
    TargetConfig, one_comes,
};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_rdma::{Fabric, ListenAt};
use tenfour_report::units::now_ms;
use tenfour_types::limits::NODE_HEARTBEAT_MS;
use tenfour_types::{Level, LogLimiter, NodeId, Scaled, TargetId};
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, sleep};

/// Descriptors of a target: 64 segments and 64 files of the index are kept open, and a few more are its journals and its own.
pub const DESCRIPTORS_PER_TARGET: usize = 150;
/// How often a node that does not serve looks whether it was taken out, or let in again.
const OUT_LOOK: Duration = Duration::from_millis(500);
/// A node that has opened its disks for so long says so. One that cannot start, and is started again and again, is as good as silent.
const OPENING_TOLD_AFTER: Duration = Duration::from_secs(60);

/// Runs the node until it is asked to end, or has to. One that is taken out stops serving and stays, idle: whoever supervises it has
/// nothing to start again, and it serves as soon as an operator lets it in.
pub async fn run(arguments: ProcessArguments) -> Result<()> {
    let (path, file) = arguments.file::<NodeFile>()?;
    let (readiness, address) = (Readiness::new(), file.ready_listen.clone());
    tokio::select! {
        biased;
        Err(error) = readiness.serve(address.as_ref()) => Err(error),
        ended = run_node(arguments, path, file, &readiness) => ended,
    }
}

async fn run_node(
    arguments: ProcessArguments,
    path: PathBuf,
    mut file: NodeFile,
    readiness: &Readiness,
) -> Result<()> {
    readiness.set(Err(NotReady::WaitingForMetadata));
    logging::follow(&arguments, &file)?;
    file.cluster.add_known_replicas(&path);
    file.cluster.set_for_process();
    allow_descriptors(file.targets.len() * DESCRIPTORS_PER_TARGET);
    let id = NodeId(file.id);
    let mut ending = pin!(shutdown_signal(arguments.end_with_stdin));
    let connect =
        async || connect_scope_within(&file.cluster, ConfigScope::Slots, READY_DEADLINE.scaled()).await;
    let connected = async {
        tokio::select! {
            asked = ending.as_mut() => Err(asked),
            metadata = connect_when_ready(connect) => Ok(metadata),
        }
    };
    let metadata =
        match super::without_metadata::give_backups_until(&file, &listen_at(&file)?, connected).await {
            Ok(metadata) => metadata?,
            Err(asked) => return asked,
        };
    tokio::spawn(replicas::note(path, file.cluster.id.clone(), metadata.replicas()));
    loop {
        let map = tokio::select! {
            asked = ending.as_mut() => return asked,
            map = until_answered(|| metadata.refresh_map()) => map?,
        };
        // Errors are ignored: it is refused when it registers.
        if !map.nodes.contains_key(&id) && was_removed(&metadata, id).await.unwrap_or(false) {
            return Err(Removed(id).into());
        }
        if !is_out(&map, id) {
            match serve(&file, &metadata, &map, readiness, ending.as_mut()).await? {
                Ended::Shutdown => return Ok(()),
                Ended::TakenOut | Ended::DiskCame => continue,
            }
        }
        tracing::error!("{}", NotReady::TakenOut(id.0));
        readiness.set(Err(NotReady::TakenOut(id.0)));
        announce_ready();
        tokio::select! {
            asked = ending.as_mut() => return asked,
            () = until_out(&metadata, id, false) => tracing::info!(node = %id, "the node was let in again, and serves"),
        }
    }
}

/// Why a node no longer serves, and nothing is wrong with it.
enum Ended {
    Shutdown,
    TakenOut,
    /// None of its disks is there: it waits for one, and starts with it.
    DiskCame,
}

/// Serves until it is asked to end, is taken out, or has to end for another reason, which is the error.
async fn serve(
    file: &NodeFile,
    metadata: &Metadata,
    map: &Arc<ClusterMap>,
    readiness: &Readiness,
    mut asked: Pin<&mut impl Future<Output = Result<()>>>,
) -> Result<Ended> {
    readiness.set(Err(NotReady::OpeningDisks));
    let started = tokio::select! {
        asked = asked.as_mut() => return asked.map(|()| Ended::Shutdown),
        started = start(file, metadata, map) => started?,
    };
    let Some(mut member) = started else { return Ok(Ended::DiskCame) };
    let node = &member.node;
    let work = BackgroundTasks {
        repair: node.repair(metadata.clone()),
        collector: node.collect(metadata.clone()),
        scrub: node.scrub(metadata),
    };
    let backups = node.retain_backups(metadata.clone());
    let topology = node.record_topology(metadata.clone());
    announce_ready();
    let outcome = tokio::select! {
        asked = asked => asked.map(|()| Ended::Shutdown),
        ended = beat(metadata, file, &mut member, &work, readiness) => ended,
    };
    readiness.set(Err(NotReady::Stopping));
    drop((work, backups, topology));
    member.node.shutdown().await;
    outcome
}

/// A node that serves its disks, and that the cluster knows of.
struct RunningNode<'a> {
    node: Node,
    targets: Vec<ConfiguredTarget<'a>>,
    registration: Registration,
    patience: Duration,
}

/// Opens the disks, and registers the node. `None` when none of its disks was there: now one is, or the node was taken out meanwhile.
async fn start<'a>(
    file: &'a NodeFile,
    metadata: &Metadata,
    map: &Arc<ClusterMap>,
) -> Result<Option<RunningNode<'a>>> {
    let fabric = listen_at(file)?;
    refuse_copied(file, map, &fabric).await?;
    let configured = configured_targets(file, map, metadata).await?;
    let config = NodeConfig { fabric, ..node_config(file, &configured, map)? };
    for target in config.targets.iter().filter(|target| target.create) {
        tenfour_metadata_client::folder::create(&target.folder)
            .context("cannot create the folder of a new target")?;
    }
    let (id, epoch) = (NodeId(file.id), map.epoch);
    let (targets, patience) = (config.targets.clone(), config.missing_for);
    let is_read = |target: &TargetConfig| DiskOut {
        target: target.id,
        folder: target.folder.display().to_string(),
        is_late: true,
        why: "it is being opened".to_owned(),
    };
    let disks_out = targets.iter().map(is_read).collect();
    let opening = Heartbeat { node: id, epoch, is_opening: true, disks_out, ..Heartbeat::default() };
    let tell = || metadata.heartbeat(Heartbeat { clock_ms: now_ms(), ..opening.clone() });
    let join = async {
        let node = match Node::start(config).await {
            Err(error) if is_waited_for(&error, file) => return Ok(None),
            node => node.context("the node cannot start")?,
        };
        refuse_forgotten(until_answered(|| node.forgotten(metadata)).await?)?;
        let mut registration = Registration::default();
        registration.renew(metadata, file, &configured, &node).await?;
        anyhow::Ok(Some((node, registration)))
    };
    if let Some((node, registration)) = beat_until(OPENING_TOLD_AFTER.scaled(), tell, join).await? {
        return Ok(Some(RunningNode { node, targets: configured, registration, patience }));
    }
    tracing::error!(
        "none of the node's disks is there: is none mounted yet? The node waits for them. If its file was copied from another node, it needs an `id` of \
         its own, and so do its disks"
    );
    tokio::select! {
        () = one_comes(&targets) => tracing::info!("a disk is there: the node starts with it"),
        () = until_out(metadata, id, true) => {}
    }
    Ok(None)
}

/// Whether none of a node's disks is there, and that may change without anybody's doing.
fn is_waited_for(error: &StartError, file: &NodeFile) -> bool {
    error.is_missing() && !file.targets.iter().any(|target| target.replace_lost)
}

/// Sends heartbeats until something is done, the first one after a while. To open large disks takes longer than a node may be silent before it is
/// taken out.
async fn beat_until<T, B: Future>(after: Duration, beat: impl Fn() -> B, done: impl Future<Output = T>) -> T {
    let every = Duration::from_millis(NODE_HEARTBEAT_MS).scaled();
    let (mut done, mut ticks) = (pin!(done), interval_at(Instant::now() + after, every));
    loop {
        let beat = async {
            ticks.tick().await;
            beat().await
        };
        tokio::select! {
            done = &mut done => return done,
            _ = beat => {}
        }
    }
}

/// What the node does by itself, for as long as this is held.
struct BackgroundTasks {
    repair: Repair,
    collector: Collector,
    scrub: Scrub,
}

/// Whether the node has opened its disks, and fetched the shards that were stored elsewhere while it was away.
fn check_caught_up(node: &Node, repair: &Repair, map: &ClusterMap, id: NodeId) -> Result<(), NotReady> {
    if let Some(disk) = node.disks_out().into_iter().find(|disk| disk.is_late) {
        return Err(NotReady::DiskLate { path: disk.folder, reason: disk.why });
    }
    if map.nodes.get(&id).is_none_or(|node| node.state != NodeState::Up) {
        return Err(NotReady::NotUp);
    }
    match node.targets().iter().filter(|target| target.healthy).count() {
        0 => Err(NotReady::NoDisks),
        healthy if repair.targets_checked() < healthy => {
            Err(NotReady::Repairing { shards_left: repair.progress().shards_left })
        }
        _ => Ok(()),
    }
}

fn is_out(map: &ClusterMap, id: NodeId) -> bool {
    map.nodes.get(&id).is_some_and(|node| node.state == NodeState::Out)
}

/// Resolves when the map calls a node out, or no longer does.
async fn until_out(metadata: &Metadata, id: NodeId, out: bool) {
    while is_out(&metadata.map(), id) != out {
        sleep(OUT_LOOK.scaled()).await;
    }
}

fn node_config(
    file: &NodeFile,
    targets: &[ConfiguredTarget<'_>],
    map: &Arc<ClusterMap>,
) -> Result<NodeConfig> {
    Ok(NodeConfig {
        targets: targets.iter().map(|target| target.config(map)).collect(),
        map: Arc::clone(map),
        staging_bytes: file.staging.as_usize(),
        segment_bytes: u32::try_from(file.segment.0).context("segment: at most 4GiB")?,
        repair: RepairConfig {
            memory_bytes: file.repair_memory.as_usize(),
            bytes_per_second: file.repair_bandwidth.0,
            moving_bytes_per_second: file.rebalance_bandwidth.0,
        },
        collect: CollectConfig {
            copies_per_second: file.collect_rate,
            moved_bytes_per_second: file.compact_bandwidth.0,
            ..CollectConfig::default()
        },
        scrub: ScrubConfig {
            cycle: Some(Duration::from_secs(file.scrub_cycle_hours.saturating_mul(3600)))
                .filter(|cycle| !cycle.is_zero()),
            bytes_per_second: file.scrub_bandwidth.0,
        },
        ..NodeConfig::new(file.cluster.cluster_id()?, file.cluster.cluster_key()?, NodeId(file.id))
    })
}

/// The places to listen at; others are told of them, so that each must mean one machine.
fn listen_at(file: &NodeFile) -> Result<Vec<ListenAt>> {
    let places = file.fabric.parse::<Fabric>()?.endpoints(&file.listen).context("listen")?;
    for ListenAt { endpoint, .. } in &places {
        if endpoint.ip().is_some_and(|address| address.is_unspecified()) {
            bail!(
                "listen: {endpoint} is every address of this machine; name the one that gateways are to connect to"
            );
        }
    }
    Ok(places)
}

/// Refuses a metadata service that was founded again, and empty, since the target served.
fn refuse_forgotten(target: Option<TargetId>) -> Result<()> {
    let Some(target) = target else { return Ok(()) };
    bail!(
        "target {target} has served this cluster, and the metadata service has never heard of it: that was begun anew, and empty. Stop its \
         replicas, and bring back the folders that they had (are their disks mounted?), or restore them from a backup: \
         `tenfour admin restore-metadata`. To give up all that was stored, say `tenfour admin collect resume`"
    )
}

/// Heartbeats until the node is taken out, or this process has to end, and why; a metadata service that does not answer is no reason to
/// stop serving shards.
///
/// The node takes a new map with the next beat. Gateways learn of it at once, so that of a change nobody is refused but those who are
/// behind by more than a beat.
async fn beat(
    metadata: &Metadata,
    file: &NodeFile,
    RunningNode { node, targets, registration, patience }: &mut RunningNode<'_>,
    work: &BackgroundTasks,
    readiness: &Readiness,
) -> Result<Ended> {
    let id = NodeId(file.id);
    let mut ticks = interval(Duration::from_millis(NODE_HEARTBEAT_MS).scaled());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut poisoned, mut opened) = (node.poisoned(), node.opened());
    let (mut left_out, mut told) = (UnconfiguredTargets::new(id, *patience), LogLimiter::default());
    loop {
        // A poisoned target is told at once, not at the next beat, and so is one that was late.
        tokio::select! {
            _ = ticks.tick() => {}
            Ok(()) = poisoned.changed() => {}
            Ok(()) = opened.changed() => {
                // Errors are ignored: a target that served before this metadata service was founded collects no garbage on its word.
                refuse_forgotten(node.forgotten(metadata).await.unwrap_or(None))?;
            }
            error = node.none_opens() => match is_waited_for(&error, file) {
                true => return Ok(Ended::DiskCame),
                false => return Err(error).context("the node cannot go on"),
            },
        }
        registration.renew(metadata, file, targets, node).await?;
        let mut lost: Vec<TargetId> = poisoned.borrow_and_update().clone();
        // The restarted process reports the loss together with the replacement, so that the slots move only once.
        let replaced = targets.iter().find(|target| lost.contains(&target.id) && target.is_to_be_replaced());
        if let Some(target) = replaced {
            let folder = target.section.folder.display();
            bail!(
                "the folder {folder} of target {} is gone: started again, it becomes another one",
                target.id
            );
        }
        let map = metadata.map();
        if is_out(&map, id) {
            return Ok(Ended::TakenOut);
        }
        if registration.is_in(&map) {
            if !map.nodes.contains_key(&id) {
                if was_removed(metadata, id).await? {
                    return Err(Removed(id).into());
                }
                // The metadata was restored, and is older than the node.
                bail!("the cluster does not know node {} any more: started again, it registers anew", id.0);
            }
            lost.extend(left_out.lost(&map, &kept(targets, node, &map)));
        }
        node.follow(&map);
        node.follow_level(metadata.level());
        // A node stays ready during later repairs, which are no reason to hold up work on other nodes.
        if !readiness.is_ready() && registration.is_in(&map) {
            readiness.set(check_caught_up(node, &work.repair, &map, id));
        }
        let (repair, collect) = (work.repair.progress(), work.collector.progress());
        let scrub = work.scrub.progress();
        let heartbeat = Heartbeat {
            node: id,
            epoch: map.epoch,
            poisoned: lost,
            repair,
            collect,
            scrub,
            // The first level does not know this field.
            is_opening: node.is_opening() && metadata.level() > Level::FIRST,
            targets: node.targets().into_iter().chain(left_out.statuses()).collect(),
            disks_out: node.disks_out().into_iter().chain(left_out.disks_out()).collect(),
            clock_ms: now_ms(),
            figures: node.figures(),
        };
        match metadata.heartbeat(heartbeat).await {
            Err(error) => {
                if let Some(left_out) = told.admit(&error.to_string(), Instant::now().into_std()) {
                    tracing::warn!(%error, left_out, "heartbeat not delivered");
                }
            }
            Ok(answer) => {
                work.scrub.wish(answer.scrub);
                if answer.epoch > metadata.map().epoch {
                    // The new map has not been announced here yet. Errors are ignored: the next heartbeat tries again.
                    drop(metadata.refresh_map().await);
                } else if answer.epoch < map.epoch {
                    // The replica lags behind, or the metadata service was founded again after a loss. Errors are ignored, as above.
                    refuse_forgotten(node.forgotten(metadata).await.unwrap_or(None))?;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use tokio::sync::Notify;

    #[tokio::test]
    async fn who_opens_disks_says_so_again_and_again_and_not_at_once() {
        let (began, after) = (Instant::now(), Duration::from_millis(300));
        let (beats, told) = (Mutex::new(Vec::new()), Notify::new());
        let beat = async || {
            let mut beats = beats.lock().unwrap();
            beats.push(began.elapsed());
            if beats.len() == 2 {
                told.notify_one();
            }
        };
        beat_until(after, beat, told.notified()).await;
        assert!(beats.into_inner().unwrap().iter().all(|at| *at >= after));
    }
}
