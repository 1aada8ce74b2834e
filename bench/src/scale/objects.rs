//! Objects in an index group: made-up ones, stored by the commands that gateways send.
//!
//! Keys are scattered over all folders, and each size has them evenly everywhere, as if the objects of one bucket came from many clients. Ten objects
//! share a stripe.

use super::Course;
use super::growth::{Figure, Growth, grouped};
use crate::processes::cpu_seconds;
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenfour_metadata::server::bench::{INDEX_GROUP, IndexGroup};
use tenfour_metadata_client::api::{Envelope, Fence, IndexCommand, Precondition, Watermark};
use tenfour_report::units::ByteSize;
use tenfour_types::limits::{KEY_SLOTS, TOTAL_SHARDS};
use tenfour_types::{
    Body, BucketId, CommandId, ConfigVersion, Digest, ETag, Epoch, Extent, GroupId, Headers, LeaseId,
    Manifest, ObjectKey, StripeId, StripeRow,
};

pub(super) const BUCKET: BucketId = BucketId(1);
/// Placement groups that the stripes are spread over.
pub(super) const PLACEMENT_GROUPS: u64 = 64;
/// Objects that share a stripe.
pub(super) const PER_STRIPE: u64 = 10;
const LEASE: LeaseId = LeaseId(1);
const OBJECT_BYTES: u32 = 100 << 10;
/// Keys are places in a circle of 2³² that each next one goes on by the golden ratio: they are never the same, and always spread evenly.
const GOLDEN: u32 = 0x9e37_79b1;
/// Commands that are applied together; a gateway's replies are forgotten after as many.
const TOGETHER: u64 = 4096;
/// What an object takes on disk, with what merging tables needs beside them, bytes.
const ROOM_PER_OBJECT: u64 = 250;
/// What has to stay free, bytes.
const ROOM_LEFT: u64 = 1 << 30;
/// Tables are merged in the background: it is waited for, so long at most.
const QUIET_WITHIN: Duration = Duration::from_secs(900);
const QUIET_LOOK: Duration = Duration::from_secs(1);
/// CPU of a look in which nothing was merged, seconds.
const QUIET_CPU: f64 = 0.1;

/// Where a key is in the circle.
fn place(number: u64) -> u32 {
    (number as u32).wrapping_mul(GOLDEN)
}

/// The key at a place.
pub(super) fn key_at(place: u32) -> String {
    format!("data/{:04x}/{:04x}.jpg", place >> 16, place & 0xffff)
}

pub(super) fn key(number: u64) -> Result<ObjectKey> {
    Ok(ObjectKey::new(&key_at(place(number)))?)
}

/// Refuses what the disk has no room for, before anything is written.
pub(super) fn check_room(folder: &Path, objects: u64) -> Result<()> {
    let (free, needed) = (free_bytes(folder)?, objects * ROOM_PER_OBJECT + ROOM_LEFT);
    if free < needed {
        bail!(
            "{} has {} free, and {} objects need about {}: give fewer by --objects, or a folder on another disk by --data",
            folder.display(),
            ByteSize(free),
            grouped(objects),
            ByteSize(needed)
        );
    }
    Ok(())
}

fn free_bytes(folder: &Path) -> Result<u64> {
    let disk = rustix::fs::statvfs(folder).with_context(|| format!("cannot look at {}", folder.display()))?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Stores the objects that are missing up to a number, and measures what these cost and what is read with all of them.
pub(super) fn measure(course: &Course<'_>, folder: &Path, from: u64, to: u64) -> Result<Vec<Figure>> {
    let pid = std::process::id();
    let (began_cpu, mut took) = (cpu_seconds(pid)?, Duration::ZERO);
    let mut group = IndexGroup::open(folder)?;
    if from == 0 {
        group.apply(&founding())?;
    }
    for first in (from..to).step_by(TOGETHER as usize) {
        course.check()?;
        ensure!(free_bytes(folder)? > ROOM_LEFT, "the disk of {} is nearly full", folder.display());
        let next = to.min(first + TOGETHER);
        took += store(&mut group, first, next)?;
        course.bar.inc(next - first);
    }
    until_quiet(course)?;
    drop(group);
    let (stored, cpu) = ((to - from) as f64, cpu_seconds(pid)? - began_cpu);
    let mut figures = vec![
        Figure::new("PUT: µs", Growth::Constant, took.as_secs_f64() * 1e6 / stored),
        Figure::new("PUT: CPU µs, with all that follows", Growth::Constant, cpu * 1e6 / stored),
        Figure::new("disk: bytes an object", Growth::Constant, disk_bytes(folder)? as f64 / to as f64),
    ];
    figures.extend(read_elsewhere(course, folder, to)?);
    Ok(figures)
}

/// What a new group is told first.
fn founding() -> Vec<Envelope<IndexCommand>> {
    let slots = Fence::Slots(vec![INDEX_GROUP; usize::from(KEY_SLOTS)]);
    let most = u32::MAX;
    let commands = [
        IndexCommand::Fence { number: 1, fence: slots },
        IndexCommand::Fence { number: 2, fence: Fence::LeaseGranted(LEASE) },
        // Versions, then uploads.
        IndexCommand::CountUsage { most },
        IndexCommand::CountUsage { most },
        IndexCommand::ListStripes { most },
    ];
    commands.into_iter().map(internal).collect()
}

fn internal(command: IndexCommand) -> Envelope<IndexCommand> {
    Envelope { id: CommandId { lease: LeaseId(0), sequence: 0 }, config: ConfigVersion(0), command }
}

/// Stores objects of these numbers, and lets the group forget its replies, as a gateway does.
pub(super) fn store(group: &mut IndexGroup, from: u64, to: u64) -> Result<Duration> {
    let commands = (from..to).map(put).collect::<Result<Vec<_>>>()?;
    let watermark =
        Watermark { commands_below: to + 1, stripes_below: to / PER_STRIPE, reads_below: u64::MAX };
    let took = group.apply(&commands)?;
    Ok(took + group.apply(&[internal(IndexCommand::Watermark { lease: LEASE, watermark })])?)
}

/// A PUT of a small object that shares its stripe with those beside it.
fn put(number: u64) -> Result<Envelope<IndexCommand>> {
    let id = CommandId { lease: LEASE, sequence: number + 1 };
    let counter = number / PER_STRIPE;
    let stripe = StripeId { meta_group: INDEX_GROUP, lease: LEASE, counter };
    let offset = (number % PER_STRIPE) as u32 * OBJECT_BYTES;
    let row = StripeRow {
        id: stripe,
        group: GroupId((counter % PLACEMENT_GROUPS) as u32),
        epoch: Epoch(0),
        data_bytes: PER_STRIPE as u32 * OBJECT_BYTES,
        live_bytes: 0,
        digests: std::array::from_fn(|shard| Digest(noise(counter * TOTAL_SHARDS as u64 + shard as u64))),
        overrides: Vec::new(),
    };
    let manifest = Manifest {
        version: id,
        size: OBJECT_BYTES.into(),
        etag: ETag { md5: noise(!number), parts: None },
        modified_ms: 1_800_000_000_000 + number,
        checksums: Vec::new(),
        headers: Headers(vec![("content-type".to_owned(), "image/jpeg".to_owned())]),
        body: Body::Extents(vec![Extent { stripe, offset, bytes: OBJECT_BYTES }]),
    };
    let (key, precondition) = (key(number)?, Precondition::None);
    let command = IndexCommand::PutObject { bucket: BUCKET, key, precondition, manifest, stripes: vec![row] };
    Ok(Envelope { id, config: ConfigVersion(0), command })
}

/// Bytes that no compressor makes shorter, as digests are; the same for the same number.
fn noise(number: u64) -> [u8; 16] {
    let mixed = |salt: u64| {
        let x = (number ^ salt).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (x ^ (x >> 29)).wrapping_mul(0x94d0_49bb_1331_11eb)
    };
    let [low, high] = [mixed(0x9e37_79b9_7f4a_7c15), mixed(0x2545_f491_4f6c_dd1d)];
    ((u128::from(high) << 64) | u128::from(low)).to_le_bytes()
}

/// Returns when tables are no longer merged, or when that takes too long to be waited for.
fn until_quiet(course: &Course<'_>) -> Result<()> {
    let (began, pid) = (Instant::now(), std::process::id());
    let mut before = cpu_seconds(pid)?;
    while began.elapsed() < QUIET_WITHIN {
        course.check()?;
        std::thread::sleep(QUIET_LOOK);
        let now = cpu_seconds(pid)?;
        if now - before < QUIET_CPU {
            break;
        }
        before = now;
    }
    Ok(())
}

/// What a folder takes on disk, with all below it.
fn disk_bytes(folder: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { disk_bytes(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(bytes)
}

/// Reads in a process of its own: its memory is that of a replica with so many objects, and its caches are empty at first.
fn read_elsewhere(course: &Course<'_>, folder: &Path, objects: u64) -> Result<Vec<Figure>> {
    let output = Command::new(std::env::current_exe()?)
        .args(["bench", "scale-reader", "--objects", &objects.to_string(), "--folder"])
        .arg(folder)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start the process that reads")?;
    course.check()?;
    ensure!(output.status.success(), "the process that reads has failed: {}", output.status);
    serde_json::from_slice(&output.stdout).context("what the process that reads says")
}

#[cfg(test)]
mod tests {
    use super::super::reading;
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn keys_are_never_the_same_and_spread_evenly() {
        let keys: BTreeSet<String> = (0..20_000).map(|number| key_at(place(number))).collect();
        assert_eq!(keys.len(), 20_000);
        let first_half = keys.range(..key_at(1 << 31)).count();
        assert!((9_990..10_010).contains(&first_half), "{first_half}");
    }

    #[test]
    fn what_was_stored_in_two_goes_is_read_as_one() {
        let folder = tempfile::tempdir().unwrap();
        let mut group = IndexGroup::open(folder.path()).unwrap();
        group.apply(&founding()).unwrap();
        store(&mut group, 0, 3_333).unwrap();
        drop(group);
        let mut group = IndexGroup::open(folder.path()).unwrap();
        store(&mut group, 3_333, 10_000).unwrap();
        drop(group);
        let figures = reading::measure(folder.path(), 10_000).unwrap();
        assert!(figures.len() > 10, "{figures:?}");
    }

    #[test]
    fn a_disk_without_room_is_refused() {
        let error = check_room(Path::new("/"), 1 << 50).unwrap_err().to_string();
        assert!(error.contains("--objects") && error.contains("--data"), "{error}");
    }
}
