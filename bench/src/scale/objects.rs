//! Fills a metadata group (a Raft group that holds object metadata) with synthetic objects. It uses
//! the same commands as gateways do.
//!
//! At any object count, the keys are spread evenly over all prefixes, as if many clients wrote to
//! one bucket. Ten objects share each erasure-coded stripe.

use super::RunControl;
use super::growth::{GrowthLimit, Measurement, format_with_separators};
use crate::processes::cpu_seconds;
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenfour_metadata::server::bench::{OBJECT_GROUP_ID, ObjectGroup};
use tenfour_metadata_client::api::{Envelope, Fence, IndexCommand, Precondition, Watermark};
use tenfour_report::units::ByteSize;
use tenfour_types::limits::{KEY_SLOTS, TOTAL_SHARDS};
use tenfour_types::{
    Body, BucketId, CommandId, ConfigVersion, Digest, ETag, Epoch, Extent, Headers, LeaseId,
    Manifest, ObjectKey, PlacementGroupId, StripeId, StripeRow,
};

pub(super) const BUCKET_ID: BucketId = BucketId(1);
pub(super) const PLACEMENT_GROUP_COUNT: u64 = 64;
pub(super) const OBJECTS_PER_STRIPE: u64 = 10;
const GATEWAY_LEASE_ID: LeaseId = LeaseId(1);
const OBJECT_BYTES: u32 = 100 << 10;
/// Each object's key encodes a 32-bit number, its position on a ring of size 2³². This constant is
/// the distance between the positions of consecutive objects. Being odd, it makes all positions
/// distinct. Being close to 2³² divided by the golden ratio, it spreads them evenly.
const GOLDEN_RATIO_STEP: u32 = 0x9e37_79b1;
/// Number of PUT commands applied together. The metadata group stores each command's response, to
/// deduplicate retries. The benchmark tells it to discard those responses after each batch.
const COMMANDS_PER_BATCH: u64 = 4096;
/// Disk space per object, including headroom for compaction.
const ESTIMATED_DISK_BYTES_PER_OBJECT: u64 = 250;
/// Disk space that must remain free.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Maximum time to wait for background compaction.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(900);
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Compaction counts as finished once this process uses less CPU time than this in one poll
/// interval.
const IDLE_CPU_SECONDS: f64 = 0.1;

/// Returns the position of an object's key on the ring.
fn ring_position(object_number: u64) -> u32 {
    (object_number as u32).wrapping_mul(GOLDEN_RATIO_STEP)
}

pub(super) fn key_at_ring_position(position: u32) -> String {
    format!("data/{:04x}/{:04x}.jpg", position >> 16, position & 0xffff)
}

pub(super) fn key(object_number: u64) -> Result<ObjectKey> {
    Ok(ObjectKey::new(&key_at_ring_position(ring_position(
        object_number,
    )))?)
}

/// Fails before anything is written if the objects would not fit on the disk.
pub(super) fn check_free_space(dir: &Path, object_count: u64) -> Result<()> {
    let available_bytes = free_bytes(dir)?;
    let needed_bytes = object_count * ESTIMATED_DISK_BYTES_PER_OBJECT + FREE_BYTES_MIN;
    if available_bytes < needed_bytes {
        bail!(
            "{} has {} free, but {} objects need about {}; lower --objects, or use --data for a \
             directory on another disk",
            dir.display(),
            ByteSize(available_bytes),
            format_with_separators(object_count),
            ByteSize(needed_bytes)
        );
    }
    Ok(())
}

fn free_bytes(dir: &Path) -> Result<u64> {
    let stats = rustix::fs::statvfs(dir)
        .with_context(|| format!("failed to get the free space of {}", dir.display()))?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Stores the objects numbered `first_object_number..end_object_number`, and measures the cost of
/// storing them. Then measures reads over all objects stored so far.
pub(super) fn measure_object_costs(
    run_control: &RunControl<'_>,
    dir: &Path,
    first_object_number: u64,
    end_object_number: u64,
) -> Result<Vec<Measurement>> {
    let pid = std::process::id();
    let initial_cpu_seconds = cpu_seconds(pid)?;
    let mut apply_time = Duration::ZERO;
    let mut group = ObjectGroup::open(dir)?;
    if first_object_number == 0 {
        group.apply_commands(&initial_commands())?;
    }
    for batch_start in (first_object_number..end_object_number).step_by(COMMANDS_PER_BATCH as usize)
    {
        run_control.check_interrupted()?;
        ensure!(
            free_bytes(dir)? > FREE_BYTES_MIN,
            "the file system that holds {} is nearly full",
            dir.display()
        );
        let batch_end = end_object_number.min(batch_start + COMMANDS_PER_BATCH);
        apply_time += store_objects(&mut group, batch_start, batch_end)?;
        run_control.progress_bar.inc(batch_end - batch_start);
    }
    wait_for_compaction(run_control)?;
    drop(group);
    let added_object_count = (end_object_number - first_object_number) as f64;
    let used_cpu_seconds = cpu_seconds(pid)? - initial_cpu_seconds;
    let mut measurements = vec![
        Measurement::new(
            "PUT: µs",
            GrowthLimit::Constant,
            apply_time.as_secs_f64() * 1e6 / added_object_count,
        ),
        Measurement::new(
            "PUT: CPU µs, including compaction",
            GrowthLimit::Constant,
            used_cpu_seconds * 1e6 / added_object_count,
        ),
        Measurement::new(
            "disk: bytes per object",
            GrowthLimit::Constant,
            disk_bytes(dir)? as f64 / end_object_number as f64,
        ),
    ];
    measurements.extend(measure_reads_in_child(run_control, dir, end_object_number)?);
    Ok(measurements)
}

/// Returns the commands that initialise a new metadata group. Each `Fence` command is a numbered
/// configuration change. The first assigns all keys to this group. The second grants the simulated
/// gateway a lease, which it needs in order to send commands.
fn initial_commands() -> Vec<Envelope<IndexCommand>> {
    let key_slot_owners = Fence::KeySlotOwners(vec![OBJECT_GROUP_ID; usize::from(KEY_SLOTS)]);
    let unlimited_rows = u32::MAX;
    let commands = [
        IndexCommand::Fence {
            fence_number: 1,
            fence: key_slot_owners,
        },
        IndexCommand::Fence {
            fence_number: 2,
            fence: Fence::LeaseGranted(GATEWAY_LEASE_ID),
        },
        // The first `CountUsage` counts object versions, and the second counts multipart uploads.
        IndexCommand::CountUsage {
            limit: unlimited_rows,
        },
        IndexCommand::CountUsage {
            limit: unlimited_rows,
        },
        IndexCommand::BuildStripeIndex {
            limit: unlimited_rows,
        },
    ];
    commands.into_iter().map(internal_command).collect()
}

fn internal_command(command: IndexCommand) -> Envelope<IndexCommand> {
    Envelope {
        id: CommandId {
            lease: LeaseId(0),
            sequence: 0,
        },
        config_version: ConfigVersion(0),
        command,
    }
}

/// Stores the objects numbered `start..end`, and returns the time spent applying the commands.
///
/// Like a gateway, it then sends `AdvanceWatermark` to promise that it will not retry these
/// commands. The group then discards their stored responses.
pub(super) fn store_objects(
    group: &mut ObjectGroup,
    first_object_number: u64,
    end_object_number: u64,
) -> Result<Duration> {
    let commands = (first_object_number..end_object_number)
        .map(put_command)
        .collect::<Result<Vec<_>>>()?;
    let watermark = Watermark {
        commands_below: end_object_number + 1,
        stripes_below: end_object_number / OBJECTS_PER_STRIPE,
        reads_below: u64::MAX,
    };
    let put_time = group.apply_commands(&commands)?;
    Ok(put_time
        + group.apply_commands(&[internal_command(IndexCommand::AdvanceWatermark {
            lease: GATEWAY_LEASE_ID,
            watermark,
        })])?)
}

/// Builds the PUT command for a small object that shares a stripe with the objects numbered next to
/// it.
fn put_command(object_number: u64) -> Result<Envelope<IndexCommand>> {
    let command_id = CommandId {
        lease: GATEWAY_LEASE_ID,
        sequence: object_number + 1,
    };
    let stripe_number = object_number / OBJECTS_PER_STRIPE;
    let stripe = StripeId {
        meta_group: OBJECT_GROUP_ID,
        lease: GATEWAY_LEASE_ID,
        counter: stripe_number,
    };
    let offset = (object_number % OBJECTS_PER_STRIPE) as u32 * OBJECT_BYTES;
    let stripe_row = StripeRow {
        id: stripe,
        group: PlacementGroupId((stripe_number % PLACEMENT_GROUP_COUNT) as u32),
        epoch: Epoch(0),
        data_bytes: OBJECTS_PER_STRIPE as u32 * OBJECT_BYTES,
        live_bytes: 0,
        digests: std::array::from_fn(|shard_index| {
            Digest(fake_digest(
                stripe_number * TOTAL_SHARDS as u64 + shard_index as u64,
            ))
        }),
        overrides: Vec::new(),
    };
    let manifest = Manifest {
        version: command_id,
        size: OBJECT_BYTES.into(),
        etag: ETag {
            md5: fake_digest(!object_number),
            parts: None,
        },
        modified_ms: 1_800_000_000_000 + object_number,
        checksums: Vec::new(),
        headers: Headers(vec![("content-type".to_owned(), "image/jpeg".to_owned())]),
        body: Body::Extents(vec![Extent {
            stripe,
            offset,
            bytes: OBJECT_BYTES,
        }]),
    };
    let key = key(object_number)?;
    let precondition = Precondition::None;
    let command = IndexCommand::PutObject {
        bucket: BUCKET_ID,
        key,
        precondition,
        manifest,
        stripes: vec![stripe_row],
    };
    Ok(Envelope {
        id: command_id,
        config_version: ConfigVersion(0),
        command,
    })
}

/// Returns deterministic, incompressible bytes to use as a fake digest.
fn fake_digest(seed: u64) -> [u8; 16] {
    let mix = |salt: u64| {
        let product = (seed ^ salt).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (product ^ (product >> 29)).wrapping_mul(0x94d0_49bb_1331_11eb)
    };
    let [low, high] = [mix(0x9e37_79b9_7f4a_7c15), mix(0x2545_f491_4f6c_dd1d)];
    ((u128::from(high) << 64) | u128::from(low)).to_le_bytes()
}

/// Waits until compaction is idle, for at most `COMPACTION_TIMEOUT`.
fn wait_for_compaction(run_control: &RunControl<'_>) -> Result<()> {
    let start_time = Instant::now();
    let pid = std::process::id();
    let mut previous_cpu_seconds = cpu_seconds(pid)?;
    while start_time.elapsed() < COMPACTION_TIMEOUT {
        run_control.check_interrupted()?;
        std::thread::sleep(COMPACTION_POLL_INTERVAL);
        let current_cpu_seconds = cpu_seconds(pid)?;
        if current_cpu_seconds - previous_cpu_seconds < IDLE_CPU_SECONDS {
            break;
        }
        previous_cpu_seconds = current_cpu_seconds;
    }
    Ok(())
}

/// Returns the disk space used by a directory, recursively.
fn disk_bytes(dir: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() {
            disk_bytes(&entry.path())?
        } else {
            metadata.blocks() * 512
        };
    }
    Ok(bytes)
}

/// Measures reads in a child process, so that the caches start cold. The child also uses only as
/// much memory as a metadata replica with `object_count` objects would.
fn measure_reads_in_child(
    run_control: &RunControl<'_>,
    dir: &Path,
    object_count: u64,
) -> Result<Vec<Measurement>> {
    let output = Command::new(std::env::current_exe()?)
        .args([
            "bench",
            "scale-reader",
            "--objects",
            &object_count.to_string(),
            "--folder",
        ])
        .arg(dir)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("failed to start the benchmark's metadata reader process")?;
    run_control.check_interrupted()?;
    ensure!(
        output.status.success(),
        "the benchmark's metadata reader process failed: {}",
        output.status
    );
    serde_json::from_slice(&output.stdout)
        .context("the output of the benchmark's metadata reader process could not be parsed")
}

#[cfg(test)]
mod tests {
    use super::super::reading;
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn keys_are_unique_and_evenly_spread() {
        let keys: BTreeSet<String> = (0..20_000)
            .map(|object_number| key_at_ring_position(ring_position(object_number)))
            .collect();
        assert_eq!(keys.len(), 20_000);
        let first_half_count = keys.range(..key_at_ring_position(1 << 31)).count();
        assert!(
            (9_990..10_010).contains(&first_half_count),
            "{first_half_count}"
        );
    }

    #[test]
    fn objects_stored_in_two_batches_are_all_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut group = ObjectGroup::open(dir.path()).unwrap();
        group.apply_commands(&initial_commands()).unwrap();
        store_objects(&mut group, 0, 3_333).unwrap();
        drop(group);
        let mut group = ObjectGroup::open(dir.path()).unwrap();
        store_objects(&mut group, 3_333, 10_000).unwrap();
        drop(group);
        let measurements = reading::measure_reads(dir.path(), 10_000).unwrap();
        assert!(measurements.len() > 10, "{measurements:?}");
    }

    #[test]
    fn insufficient_free_space_is_rejected() {
        let error = check_free_space(Path::new("/"), 1 << 50)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("--objects") && error.contains("--data"),
            "{error}"
        );
    }
}
