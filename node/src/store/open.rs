//! Disk recovery: finds the segments, their contents and the end of the log.
//!
//! It reads the superblock, the index up to its checkpoint, and the segment headers that the
//! checkpoint lacks, and then replays what was written since. A crash at any point changes nothing
//! that the next start relies on.
//!
//! Invariants: a segment that may hold a record is never removed or overwritten. One whose two
//! headers are both damaged or unreadable is quarantined under another name, unless there are so
//! many that the disk must be failing. Replayed records are made durable first: a crash before a
//! flush, or a failed flush, leaves readable records that a power loss could still drop.

use super::errors::{OpenError, is_out_of_descriptors};
use super::generation_journal::GenerationJournal;
use super::index::{Index, REBUILD_MESSAGE};
use super::progress::Progress;
use super::replay::{LogEnd, Replay};
use super::segment::{FIRST_RECORD, SegmentHeader, file_name, parse_segment_number};
use super::shared::target_span;
use super::space::{Segment, Space, WriteHead};
use super::superblock::Superblock;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, read_one};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;

/// Added to the highest sequence number found, so that unacknowledged records that a crash left
/// past the end stay below all later ones.
const SEQUENCE_GAP: u64 = 1 << 20;

/// A disk's recovered state.
pub(super) struct Recovered<D: Disk> {
    pub(super) index: Index,
    pub(super) space: Space<D::File>,
    /// Offsets of unacknowledged or corrupt records in the active segment. They must be erased
    /// before anything is appended.
    pub(super) torn_offsets: Vec<u32>,
}

/// Number of segment headers read concurrently.
const HEADER_BATCH: usize = 32;
/// Number of retries for unreadable headers. Kept low, since a drive may take seconds to give up on
/// a block.
const HEADER_RETRIES: u32 = 2;
const HEADER_RETRY_DELAY: Duration = Duration::from_secs(1);
/// With more unreadable segment headers than this, the disk is considered failed. Matches the daily
/// limit on unreadable copies.
const UNREADABLE_SEGMENTS_MAX: usize = 8;

/// Recovers an opened disk. If more than `segments_max` segments follow the last checkpoint, they
/// are left for backfill.
pub(super) fn recover<D: Disk>(
    disk: &D,
    superblock: &Superblock,
    capacity_bytes: u64,
    progress: &Progress,
    segments_max: usize,
) -> Result<Recovered<D>, OpenError> {
    let _span = target_span(superblock.target, &disk.dir()).entered();
    let dir = disk.index_dir();
    let opened_index = Index::open(&dir, superblock.generation)?;
    // Keep a damaged index until the segment headers have been read, since the disk itself may be
    // failing.
    let segments = load_segments(disk, superblock, opened_index.as_ref().ok(), progress)?;
    let index = opened_index.or_else(|reason| {
        tracing::warn!(folder = %dir.display(), why = reason.to_string(), "{REBUILD_MESSAGE}");
        Index::create(&dir, superblock.generation)
    })?;
    let replay = |index| {
        let mut replay = Replay::<D>::new(disk, index, segments.clone(), progress)?;
        replay.run(segments_max).map(|end| (replay, end))
    };
    let (replay, end) = match replay(index) {
        // fjall detects corruption only when it reads the data.
        Err(OpenError::Index(error)) if !is_out_of_descriptors(&error) => {
            tracing::warn!(folder = %dir.display(), %error, "{REBUILD_MESSAGE}");
            replay(Index::create(&dir, superblock.generation)?)?
        }
        replayed => replayed?,
    };
    let Replay {
        index,
        mut state,
        torn_offsets,
        ..
    } = replay;
    state.next_sequence += SEQUENCE_GAP;
    if let Some(LogEnd { number, offset }) = end {
        let file = Arc::new(disk.open(&file_name(number))?);
        state.cache_file(number, Arc::clone(&file));
        // Zero again from here, since the space past the end may never have been flushed.
        state.active = Some(WriteHead {
            number,
            file,
            end: offset,
            zeroed: offset,
            limit: superblock.segment_bytes,
        });
    }
    let space = Space::new(superblock.segment_bytes, capacity_bytes, state);
    Ok(Recovered {
        index,
        space,
        torn_offsets,
    })
}

/// The headers read (`None` where neither copy is valid), and the segments with read errors.
type Headers = (Vec<(u32, Option<SegmentHeader>)>, Vec<(u32, io::Error)>);

fn load_segments<D: Disk>(
    disk: &D,
    superblock: &Superblock,
    index: Option<&Index>,
    progress: &Progress,
) -> Result<BTreeMap<u32, Segment>, OpenError> {
    let mut engine = disk.engine()?;
    let mut changed = false;
    let mut names: BTreeSet<String> = disk.list()?.into_iter().collect();
    let mut numbers: Vec<u32> = names
        .iter()
        .filter_map(|name| parse_segment_number(name))
        .collect();
    // Creation order, which approximates the order on disk.
    numbers.sort_unstable();
    let mut checkpointed = match index {
        Some(index) => checkpointed_headers(disk, superblock, index)?,
        None => BTreeMap::new(),
    };
    checkpointed.retain(|number, _| numbers.binary_search(number).is_ok());
    let unchecked_segments: Vec<u32> = numbers
        .iter()
        .copied()
        .filter(|number| !checkpointed.contains_key(number))
        .collect();
    let mut read = read_headers(disk, &mut engine, &unchecked_segments, progress);
    if !checkpointed.is_empty()
        && !read
            .as_ref()
            .is_ok_and(|(_, unreadable)| unreadable.is_empty())
    {
        // A few segments are not enough to tell whether the disk is failing.
        tracing::warn!("failed to read recently written segment headers; reading all headers");
        checkpointed.clear();
        read = read_headers(disk, &mut engine, &numbers, progress);
    }
    let (headers, unreadable) = read?;
    let mut segments: BTreeMap<u32, Segment> = checkpointed
        .into_iter()
        .map(|(number, header)| (number, Segment::new(header)))
        .collect();
    for (number, error) in unreadable {
        tracing::error!(
            segment = number,
            %error,
            "failed to read a segment header; quarantining the segment"
        );
        quarantine(disk, &mut names, number)?;
        changed = true;
    }
    for (number, header) in headers {
        match header.filter(|header| {
            header.number == number && header.target_generation == superblock.generation
        }) {
            Some(header) => {
                segments.insert(number, Segment::new(header));
            }
            None => {
                changed = true;
                let name = file_name(number);
                if header.is_none() && is_blank(disk, &mut engine, &disk.open(&name)?)? {
                    disk.remove(&name)?;
                } else {
                    tracing::error!(
                        name,
                        "a segment header is damaged or belongs to another disk; quarantining the \
                         segment"
                    );
                    quarantine(disk, &mut names, number)?;
                }
            }
        }
    }
    if changed {
        disk.flush_dir()?;
    }
    Ok(segments)
}

/// Returns the checkpointed headers of the segments that have not been reused since, and so need
/// not be read.
fn checkpointed_headers<D: Disk>(
    disk: &D,
    superblock: &Superblock,
    index: &Index,
) -> Result<BTreeMap<u32, SegmentHeader>, OpenError> {
    let checkpointed = index.checkpoint().and_then(|checkpoint| {
        let generations_below = checkpoint.and_then(|checkpoint| checkpoint.generations_below);
        generations_below
            .map(|generations_below| Ok((generations_below, index.segment_summaries()?)))
            .transpose()
    });
    let (generations_below, summaries) = match checkpointed {
        Ok(Some(checkpointed)) => checkpointed,
        Err(error) if is_out_of_descriptors(&error) => return Err(error.into()),
        // After an error, replay rebuilds the index.
        Ok(None) | Err(_) => return Ok(BTreeMap::new()),
    };
    let journal = GenerationJournal::read(disk, superblock.generation)?;
    let Some(recent) = journal.and_then(|journal| journal.segments_since(generations_below)) else {
        tracing::warn!(
            "cannot tell which segments were reused since the last checkpoint; reading all \
             segment headers"
        );
        return Ok(BTreeMap::new());
    };
    let matches_superblock = |header: &SegmentHeader| {
        (header.target_generation, header.segment_bytes)
            == (superblock.generation, superblock.segment_bytes)
    };
    let headers = summaries
        .into_iter()
        .filter_map(|(number, checkpointed)| Some((number, checkpointed.header?)));
    let is_trusted = |(number, header): &(u32, SegmentHeader)| {
        header.number == *number && matches_superblock(header) && !recent.contains(number)
    };
    Ok(headers.filter(is_trusted).collect())
}

/// Reads these segments' headers. Fails if so many are unreadable that the disk must be failing.
fn read_headers<D: Disk>(
    disk: &D,
    engine: &mut D::Engine,
    numbers: &[u32],
    progress: &Progress,
) -> Result<Headers, OpenError> {
    let (mut headers, mut unreadable) = (Vec::new(), Vec::new());
    for batch in numbers.chunks(HEADER_BATCH) {
        progress.step()?;
        for (number, header) in read_with_retries(disk, engine, batch)? {
            match header {
                Ok(header) => headers.push((number, header)),
                Err(error) => unreadable.push((number, error)),
            }
        }
        let is_failing =
            unreadable.len() > UNREADABLE_SEGMENTS_MAX || unreadable.len() == numbers.len();
        if is_failing && let Some((_, error)) = unreadable.pop() {
            return Err(error.into());
        }
    }
    Ok((headers, unreadable))
}

/// Reads these segments' headers, retrying after a pause so that a transient fault does not cost an
/// intact segment.
fn read_with_retries<D: Disk>(
    disk: &D,
    engine: &mut D::Engine,
    numbers: &[u32],
) -> io::Result<BTreeMap<u32, io::Result<Option<SegmentHeader>>>> {
    let mut read = |numbers: &[u32]| {
        let files = numbers
            .iter()
            .map(|number| disk.open(&file_name(*number)))
            .collect::<io::Result<Vec<_>>>()?;
        io::Result::Ok(
            numbers
                .iter()
                .copied()
                .zip(SegmentHeader::read(engine, &files))
                .collect::<Vec<_>>(),
        )
    };
    let mut headers: BTreeMap<_, _> = read(numbers)?.into_iter().collect();
    for _ in 0..HEADER_RETRIES {
        let unreadable: Vec<u32> = headers
            .iter()
            .filter(|(_, header)| header.is_err())
            .map(|(number, _)| *number)
            .collect();
        if unreadable.is_empty() {
            break;
        }
        tracing::warn!(segments = ?unreadable, "failed to read some segment headers; retrying");
        std::thread::sleep(HEADER_RETRY_DELAY.scaled());
        headers.extend(read(&unreadable)?);
    }
    Ok(headers)
}

/// Renames a segment to a unique name that recovery ignores, which frees its number for reuse.
fn quarantine<D: Disk>(disk: &D, names: &mut BTreeSet<String>, number: u32) -> io::Result<()> {
    let name = file_name(number);
    let mut new_name = format!("damaged-{name}");
    for suffix in 2.. {
        if !names.contains(&new_name) {
            break;
        }
        new_name = format!("damaged-{name}-{suffix}");
    }
    disk.rename(&name, &new_name)?;
    names.insert(new_name);
    Ok(())
}

/// Returns whether nothing follows the header, as after a crash during segment creation.
fn is_blank<D: Disk>(disk: &D, engine: &mut D::Engine, file: &D::File) -> Result<bool, OpenError> {
    if disk.length(file)? <= u64::from(FIRST_RECORD) {
        return Ok(true);
    }
    let mut first = AlignedBuffer::zeroed(BLOCK_BYTES);
    let read = read_one(engine, file, u64::from(FIRST_RECORD), &mut first);
    Ok(read.is_ok() && first.iter().all(|byte| *byte == 0))
}
