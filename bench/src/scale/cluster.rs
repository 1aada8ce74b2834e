//! A cluster of more and more disks, each in a node of its own: group 0, its map, and what its leader does with what nodes say.
//!
//! Nodes are made up: they register, beat and lose disks by the commands and messages of real ones. That each has a disk alone is the most that the map
//! and the leader can be asked for by so many disks.

use super::growth::{Figure, Growth};
use super::{Course, median};
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata::server::bench::ClusterGroup;
use tenfour_metadata_client::api::cluster::Heartbeat;
use tenfour_metadata_client::api::{ClusterAnswer, ClusterCommand, ClusterQuery};
use tenfour_placement::{ClusterMap, NodeState, next_moves};
use tenfour_types::figures::{DiskFigures, Times};
use tenfour_types::limits::{DATA_SHARDS, NODE_HEARTBEAT_MS, TOTAL_SHARDS};
use tenfour_types::shard_service::TargetStatus;
use tenfour_types::{ClusterId, Epoch, GroupId, Level, NodeId, ShardIndex, TargetId};

const INDEX_GROUPS: u16 = 2;
/// Less does not count as less.
const TINY_MS: f64 = 0.01;
/// Commands that are timed one by one.
const REPEATS: usize = 9;
/// Looks of the failure detector that are timed.
const LOOKS: usize = 21;
/// Nodes that fall silent: as many as every placement group can do without, so that the leader has to look at all groups.
const SILENT: u32 = (TOTAL_SHARDS - DATA_SHARDS) as u32;
/// After the leader's beginning: all have been heard of; the silent ones are down; they are to be taken out.
const HEARD: Duration = Duration::from_secs(1);
const DOWN: Duration = Duration::from_secs(60);
const OUT: Duration = Duration::from_secs(1200);

/// What a cluster of so many disks costs.
pub(super) fn measure(course: &Course<'_>, folder: &Path, disks: u32) -> Result<Vec<Figure>> {
    let mut group = ClusterGroup::open(folder)?;
    let cluster = ClusterId([7; 16]);
    group.apply(&[
        ClusterCommand::RaiseLevel { level: Level::NEWEST },
        ClusterCommand::Bootstrap { cluster, index_groups: INDEX_GROUPS, root: None },
    ])?;
    group.apply(&(0..disks).map(registration).collect::<Vec<_>>())?;
    course.check()?;
    let laid = group.apply(&[ClusterCommand::BuildGroups { count: None }])?;
    let mut figures = vec![milliseconds("placement groups are laid", laid)];

    let (map, bytes) = map_since(&group, Epoch(0))?;
    figures.push(Figure::new("the map: kB", Growth::Counted, bytes as f64 / 1e3));
    let again = repeated(REPEATS, || Ok(group.apply(&[registration(0)])?))?;
    figures.push(milliseconds("a node starts again", again));

    figures.extend(heartbeats(&group, disks)?);
    course.check()?;
    figures.extend(lost_disk(&mut group, &map, disks)?);
    course.check()?;
    figures.push(growth(&mut group, disks)?);
    course.check()?;
    figures.push(silence(&mut group, disks)?);
    Ok(figures)
}

fn milliseconds(what: &str, took: Duration) -> Figure {
    Figure::new(format!("{what}: ms"), Growth::Proportional, took.as_secs_f64() * 1e3).counted_from(TINY_MS)
}

/// The median time of something that is done so often.
fn repeated(times: usize, mut work: impl FnMut() -> Result<Duration>) -> Result<Duration> {
    let mut took = (0..times).map(|_| work()).collect::<Result<Vec<_>>>()?;
    Ok(Duration::from_secs_f64(median(&mut took)))
}

fn registration(node: u32) -> ClusterCommand {
    let [_, high, middle, low] = node.to_be_bytes();
    ClusterCommand::RegisterNode {
        node: NodeId(node),
        endpoints: vec![format!("tcp:127.{high}.{middle}.{low}:9201")],
        rack: format!("rack-{}", node / 12),
        targets: vec![(TargetId(node), 18_627)],
    }
}

/// The map, as a node or gateway gets it that knows the one of an epoch, and how many bytes that takes.
fn map_since(group: &ClusterGroup, known: Epoch) -> Result<(Arc<ClusterMap>, u64)> {
    let asked = group.ask(ClusterQuery::Map { known })?;
    let ClusterAnswer::Map(map) = asked.answer else { bail!("another answer than a map") };
    Ok((map.context("there is no newer map")?, asked.bytes))
}

fn beat(group: &ClusterGroup, node: u32, after: Duration) -> Result<u64> {
    let target = TargetId(node);
    let (used_bytes, capacity_bytes) = (12 << 40, 18 << 40);
    let status = TargetStatus {
        target,
        healthy: true,
        shards: 12 << 20,
        used_bytes,
        capacity_bytes,
        flushes: 1 << 20,
    };
    // Of a disk that has worked for weeks.
    let times = || Times { counts: Times::default().counts.map(|_| 1 << 20), nanos: 1 << 50 };
    let figures =
        DiskFigures { target, writes: times(), flushes: times(), reads: times(), ..DiskFigures::default() };
    let heartbeat = Heartbeat {
        node: NodeId(node),
        epoch: Epoch(1 << 20),
        targets: vec![status],
        clock_ms: 1_800_000_000_000,
        figures: vec![figures],
        ..Heartbeat::default()
    };
    Ok(group.hear(heartbeat, after)?)
}

/// What nodes tell, and what the leader does with it as long as all is well.
fn heartbeats(group: &ClusterGroup, disks: u32) -> Result<Vec<Figure>> {
    let bytes = (0..disks).map(|node| beat(group, node, HEARD)).sum::<Result<u64>>()? as f64;
    let look = repeated(LOOKS, || {
        let (decided, took) = group.detect(HEARD)?;
        ensure!(decided.is_empty(), "the failure detector takes nodes that speak for silent: {decided:?}");
        Ok(took)
    })?;
    let status = group.ask(ClusterQuery::Status)?;
    let a_second = bytes * 1000.0 / NODE_HEARTBEAT_MS as f64;
    Ok(vec![
        Figure::new("a heartbeat: bytes", Growth::Fixed, bytes / f64::from(disks)),
        Figure::new("all heartbeats: kB/s", Growth::Counted, a_second / 1e3),
        milliseconds("a look of the failure detector", look),
        Figure::new("what `status` asks for: kB", Growth::Counted, status.bytes as f64 / 1e3),
    ])
}

/// A disk is lost: its slots move, everybody hears of it, and those that rebuild it say so when they are done.
fn lost_disk(group: &mut ClusterGroup, before: &ClusterMap, disks: u32) -> Result<Vec<Figure>> {
    let moved = group.apply(&[ClusterCommand::PoisonTarget { target: TargetId(0) }])?;
    let followed = group.follow()?;
    let told = group.ask(ClusterQuery::MapSince { known: before.epoch })?;
    ensure!(matches!(told.answer, ClusterAnswer::MapChanges(_)), "nodes are not told what has changed");
    let (map, _) = map_since(group, before.epoch)?;
    let mut homes: BTreeMap<TargetId, Vec<(GroupId, ShardIndex)>> = BTreeMap::new();
    for (number, row) in (0..).zip(&map.groups) {
        for index in ShardIndex::all().filter(|index| !row.slot(*index).sources.is_empty()) {
            homes.entry(row.slot(index).target).or_default().push((GroupId(number), index));
        }
    }
    ensure!(!homes.is_empty(), "nothing moved from a lost disk");
    let epoch = map.epoch;
    let whole = homes.into_iter().map(|(target, slots)| ClusterCommand::SlotsWhole { target, epoch, slots });
    let mut took = whole.map(|command| Ok(group.apply(&[command])?)).collect::<Result<Vec<_>>>()?;
    Ok(vec![
        milliseconds("a disk is lost: its slots move", moved),
        milliseconds("a disk is lost: each replica follows", followed),
        Figure::new(
            "a disk is lost: all nodes hear of it, MB",
            Growth::Counted,
            told.bytes as f64 * f64::from(disks) / 1e6,
        ),
        milliseconds("a disk has rebuilt its part", Duration::from_secs_f64(median(&mut took))),
    ])
}

/// A node comes: what the balancer computes before each step.
fn growth(group: &mut ClusterGroup, disks: u32) -> Result<Figure> {
    group.apply(&[registration(disks), ClusterCommand::AdmitNodes { nodes: vec![NodeId(disks)] }])?;
    let (map, _) = map_since(group, Epoch(0))?;
    let began = Instant::now();
    let moves = next_moves(&map, map.slots_at_once());
    let took = began.elapsed();
    ensure!(!moves.next.is_empty(), "nothing moves to a new node");
    Ok(milliseconds("a node comes: the balancer's next step", took))
}

/// Some nodes are silent for so long that they are to be taken out: at each look the leader finds out whether enough is left.
fn silence(group: &mut ClusterGroup, disks: u32) -> Result<Figure> {
    for node in SILENT..=disks {
        beat(group, node, DOWN)?;
    }
    let (decided, _) = group.detect(DOWN)?;
    let down = |command: &&ClusterCommand| {
        matches!(command, ClusterCommand::SetNodeState { state: NodeState::Down, .. })
    };
    let found = decided.iter().filter(down).count();
    ensure!(found == SILENT as usize, "{found} of {SILENT} silent nodes were called down");
    group.apply(&decided)?;
    for node in SILENT..=disks {
        beat(group, node, OUT)?;
    }
    let took = repeated(REPEATS, || {
        let (decided, took) = group.detect(OUT)?;
        ensure!(decided.len() == SILENT as usize, "not all silent nodes are to be taken out: {decided:?}");
        Ok(took)
    })?;
    Ok(milliseconds(&format!("a look with {SILENT} nodes silent"), took))
}
