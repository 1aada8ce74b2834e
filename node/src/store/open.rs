//! Recovers a disk's state at startup. The disk's log consists of segment files, and its shard
//! index maps each shard to a record in that log.
//!
//! Recovery reads the superblock and the shard index's last checkpoint. It takes segment headers
//! from the checkpoint if it can, and from the segment files otherwise. It then replays the records
//! written since the checkpoint. It is safe to crash at any point during recovery.
//!
//! Invariant: a segment that may hold a record is never removed or overwritten.
//!
//! A segment's header is stored twice. If both copies are damaged or unreadable, the segment is
//! quarantined, which means that its file is renamed and ignored. If too many headers are
//! unreadable, the disk is considered failed instead.
//!
//! Invariant: recovery flushes records before it replays them. This is needed because, after a
//! process crash or a failed flush, a record may exist only in the page cache.

use super::errors::{OpenError, is_out_of_descriptors};
use super::generation_journal::GenerationJournal;
use super::index::{Index, REBUILD_MESSAGE};
use super::progress::ScanProgress;
use super::replay::{LogEnd, LogReplay};
use super::segment::{FIRST_RECORD_OFFSET, SegmentHeader, parse_segment_number, segment_file_name};
use super::shared::disk_span;
use super::space::{Segment, SpaceAccounting, WriteHead};
use super::superblock::Superblock;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, read_one_range};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;

/// Number of record sequence numbers that recovery skips. A crash may leave unacknowledged records
/// past the end of the log, and all new records must have higher numbers than those.
pub(super) const RESTART_SEQUENCE_SKIP: u64 = 1 << 20;

/// A disk's recovered state.
pub(super) struct RecoveredState<D: Disk> {
    pub(super) index: Index,
    pub(super) space: SpaceAccounting<D::File>,
    /// Offsets of the unacknowledged or corrupt records in the log's last segment. They must be
    /// erased before anything is appended.
    pub(super) torn_record_offsets: Vec<u32>,
}

/// Number of segment headers read concurrently.
const HEADER_BATCH_SIZE: usize = 32;
/// Number of retries for unreadable headers. Kept low, since a drive may take seconds to give up on
/// a block.
const HEADER_RETRIES: u32 = 2;
const HEADER_RETRY_DELAY: Duration = Duration::from_secs(1);
/// If more segment headers than this are unreadable, the disk is considered failed. The value
/// matches `UNREADABLE_COPIES_MAX` in `reader/unreadable.rs`.
const UNREADABLE_SEGMENTS_MAX: usize = 8;

/// Recovers an opened disk. Skips the replay if it would cover more than `foreground_segments_max`
/// segments. Those segments are then scanned in the background, once the disk is in service.
pub(super) fn recover_disk<D: Disk>(
    disk: &D,
    superblock: &Superblock,
    capacity_bytes: u64,
    progress: &ScanProgress,
    foreground_segments_max: usize,
) -> Result<RecoveredState<D>, OpenError> {
    let _span = disk_span(superblock.disk_id, &disk.dir()).entered();
    let index_dir = disk.index_dir();
    let index_open_result = Index::open(&index_dir, superblock.format_id)?;
    // Read the segment headers before replacing a damaged index. If the whole disk is failing, this
    // step returns an error and the index is left alone.
    let segments = load_segments(disk, superblock, index_open_result.as_ref().ok(), progress)?;
    let index = index_open_result.or_else(|rebuild_reason| {
        tracing::warn!(directory = %index_dir.display(), reason = rebuild_reason.to_string(), "{REBUILD_MESSAGE}");
        Index::create(&index_dir, superblock.format_id)
    })?;
    let run_replay = |index| {
        let mut replay = LogReplay::<D>::new(disk, index, segments.clone(), progress)?;
        replay
            .run(foreground_segments_max)
            .map(|log_end| (replay, log_end))
    };
    let (replay, log_end) = match run_replay(index) {
        // Replay can fail on an index that opened cleanly, because the index's storage engine,
        // fjall, detects corruption only when it reads the data.
        Err(OpenError::Index(error)) if !is_out_of_descriptors(&error) => {
            tracing::warn!(directory = %index_dir.display(), %error, "{REBUILD_MESSAGE}");
            run_replay(Index::create(&index_dir, superblock.format_id)?)?
        }
        result => result?,
    };
    let LogReplay {
        index,
        mut state,
        torn_record_offsets,
        ..
    } = replay;
    state.next_sequence += RESTART_SEQUENCE_SKIP;
    if let Some(LogEnd {
        segment_number,
        offset: end_offset,
    }) = log_end
    {
        let file = Arc::new(disk.open(&segment_file_name(segment_number))?);
        state.cache_file(segment_number, Arc::clone(&file));
        // Do not assume that the space past the log's end is zeroed. The node zeroes space before
        // it appends there, but it may have crashed before those zeroes were flushed.
        state.active_head = Some(WriteHead {
            segment_number,
            file,
            end_offset,
            ready_end_offset: end_offset,
            limit_offset: superblock.segment_bytes,
        });
    }
    let space = SpaceAccounting::new(superblock.segment_bytes, capacity_bytes, state);
    Ok(RecoveredState {
        index,
        space,
        torn_record_offsets,
    })
}

/// The headers that were read, and the I/O errors for the rest. Each entry starts with its segment
/// number. A header is `None` if both of its stored copies are invalid.
type HeaderReadResults = (Vec<(u32, Option<SegmentHeader>)>, Vec<(u32, io::Error)>);

fn load_segments<D: Disk>(
    disk: &D,
    superblock: &Superblock,
    index: Option<&Index>,
    progress: &ScanProgress,
) -> Result<BTreeMap<u32, Segment>, OpenError> {
    let mut engine = disk.new_engine()?;
    let mut needs_dir_flush = false;
    let mut file_names: BTreeSet<String> = disk.list()?.into_iter().collect();
    let mut segment_numbers: Vec<u32> = file_names
        .iter()
        .filter_map(|name| parse_segment_number(name))
        .collect();
    // Sort into creation order, which approximates the physical order on the disk.
    segment_numbers.sort_unstable();
    let mut headers_from_checkpoint = match index {
        Some(index) => load_checkpointed_headers(disk, superblock, index)?,
        None => BTreeMap::new(),
    };
    headers_from_checkpoint.retain(|number, _| segment_numbers.binary_search(number).is_ok());
    let segments_to_read: Vec<u32> = segment_numbers
        .iter()
        .copied()
        .filter(|number| !headers_from_checkpoint.contains_key(number))
        .collect();
    let mut header_read_result = read_headers(disk, &mut engine, &segments_to_read, progress);
    if !headers_from_checkpoint.is_empty()
        && !header_read_result
            .as_ref()
            .is_ok_and(|(_, unreadable_segments)| unreadable_segments.is_empty())
    {
        // Only a few recent headers were read, which is too few to tell whether the whole disk is
        // failing. Read all of them.
        tracing::warn!("failed to read recently written segment headers; reading all headers");
        headers_from_checkpoint.clear();
        header_read_result = read_headers(disk, &mut engine, &segment_numbers, progress);
    }
    let (headers, unreadable_segments) = header_read_result?;
    let mut segments: BTreeMap<u32, Segment> = headers_from_checkpoint
        .into_iter()
        .map(|(segment_number, header)| (segment_number, Segment::new(header)))
        .collect();
    for (segment_number, error) in unreadable_segments {
        tracing::error!(
            segment = segment_number,
            %error,
            "failed to read a segment header; quarantining the segment"
        );
        quarantine_segment(disk, &mut file_names, segment_number)?;
        needs_dir_flush = true;
    }
    for (segment_number, header) in headers {
        match header.filter(|header| {
            header.number == segment_number && header.format_id == superblock.format_id
        }) {
            Some(header) => {
                segments.insert(segment_number, Segment::new(header));
            }
            None => {
                needs_dir_flush = true;
                let name = segment_file_name(segment_number);
                if header.is_none() && is_segment_blank(disk, &mut engine, &disk.open(&name)?)? {
                    disk.remove(&name)?;
                } else {
                    tracing::error!(
                        name,
                        "a segment header is damaged or belongs to another disk; quarantining the \
                         segment"
                    );
                    quarantine_segment(disk, &mut file_names, segment_number)?;
                }
            }
        }
    }
    if needs_dir_flush {
        disk.flush_dir()?;
    }
    Ok(segments)
}

/// Returns the segment headers stored in the checkpoint, for segments that have not been reused
/// since. Those headers need not be read from the segments.
fn load_checkpointed_headers<D: Disk>(
    disk: &D,
    superblock: &Superblock,
    index: &Index,
) -> Result<BTreeMap<u32, SegmentHeader>, OpenError> {
    let checkpoint_load_result = index.load_checkpoint_marker().and_then(|checkpoint| {
        let checkpointed_generation_limit =
            checkpoint.and_then(|checkpoint| checkpoint.checkpointed_generation_limit);
        checkpointed_generation_limit
            .map(|generation_limit| Ok((generation_limit, index.segment_summaries()?)))
            .transpose()
    });
    let (checkpointed_generation_limit, segment_summaries) = match checkpoint_load_result {
        Ok(Some(checkpoint_data)) => checkpoint_data,
        Err(error) if is_out_of_descriptors(&error) => return Err(error.into()),
        // If the index is unreadable, replay will rebuild it.
        Ok(None) | Err(_) => return Ok(BTreeMap::new()),
    };
    let journal = GenerationJournal::read(disk, superblock.format_id)?;
    let Some(possibly_reused_segments) =
        journal.and_then(|journal| journal.segments_since(checkpointed_generation_limit))
    else {
        tracing::warn!(
            "cannot tell which segments were reused since the last checkpoint; reading all \
             segment headers"
        );
        return Ok(BTreeMap::new());
    };
    let matches_superblock = |header: &SegmentHeader| {
        (header.format_id, header.segment_bytes) == (superblock.format_id, superblock.segment_bytes)
    };
    let headers = segment_summaries
        .into_iter()
        .filter_map(|(number, summary)| Some((number, summary.header?)));
    let is_header_current = |(number, header): &(u32, SegmentHeader)| {
        header.number == *number
            && matches_superblock(header)
            && !possibly_reused_segments.contains(number)
    };
    Ok(headers.filter(is_header_current).collect())
}

/// Reads the given segments' headers. Returns an error if all of them are unreadable, or more than
/// `UNREADABLE_SEGMENTS_MAX` are. In that case the disk is probably failing.
fn read_headers<D: Disk>(
    disk: &D,
    engine: &mut D::IoEngine,
    segment_numbers: &[u32],
    progress: &ScanProgress,
) -> Result<HeaderReadResults, OpenError> {
    let mut headers = Vec::new();
    let mut unreadable_segments = Vec::new();
    for batch in segment_numbers.chunks(HEADER_BATCH_SIZE) {
        progress.record_disk_response()?;
        for (number, read_result) in read_headers_with_retries(disk, engine, batch)? {
            match read_result {
                Ok(header) => headers.push((number, header)),
                Err(error) => unreadable_segments.push((number, error)),
            }
        }
        let is_disk_failing = unreadable_segments.len() > UNREADABLE_SEGMENTS_MAX
            || unreadable_segments.len() == segment_numbers.len();
        if is_disk_failing && let Some((_, error)) = unreadable_segments.pop() {
            return Err(error.into());
        }
    }
    Ok((headers, unreadable_segments))
}

/// Reads the given segments' headers. Failed reads are retried after a pause, to avoid quarantining
/// an intact segment because of a transient fault.
fn read_headers_with_retries<D: Disk>(
    disk: &D,
    engine: &mut D::IoEngine,
    segment_numbers: &[u32],
) -> io::Result<BTreeMap<u32, io::Result<Option<SegmentHeader>>>> {
    let mut read_batch = |batch_segment_numbers: &[u32]| {
        let files = batch_segment_numbers
            .iter()
            .map(|number| disk.open(&segment_file_name(*number)))
            .collect::<io::Result<Vec<_>>>()?;
        io::Result::Ok(
            batch_segment_numbers
                .iter()
                .copied()
                .zip(SegmentHeader::read_from_files(engine, &files))
                .collect::<Vec<_>>(),
        )
    };
    let mut read_results: BTreeMap<_, _> = read_batch(segment_numbers)?.into_iter().collect();
    for _ in 0..HEADER_RETRIES {
        let unreadable_segment_numbers: Vec<u32> = read_results
            .iter()
            .filter(|(_, read_result)| read_result.is_err())
            .map(|(number, _)| *number)
            .collect();
        if unreadable_segment_numbers.is_empty() {
            break;
        }
        tracing::warn!(segments = ?unreadable_segment_numbers, "failed to read some segment headers; retrying");
        std::thread::sleep(HEADER_RETRY_DELAY.scaled());
        read_results.extend(read_batch(&unreadable_segment_numbers)?);
    }
    Ok(read_results)
}

/// Renames a segment to a unique name that recovery ignores. The segment's number can then be
/// reused.
fn quarantine_segment<D: Disk>(
    disk: &D,
    file_names: &mut BTreeSet<String>,
    segment_number: u32,
) -> io::Result<()> {
    let old_name = segment_file_name(segment_number);
    let mut new_name = format!("damaged-{old_name}");
    for suffix in 2.. {
        if !file_names.contains(&new_name) {
            break;
        }
        new_name = format!("damaged-{old_name}-{suffix}");
    }
    disk.rename(&old_name, &new_name)?;
    file_names.insert(new_name);
    Ok(())
}

/// Returns whether the segment has no data after its header, as after a crash during segment
/// creation.
fn is_segment_blank<D: Disk>(
    disk: &D,
    engine: &mut D::IoEngine,
    file: &D::File,
) -> Result<bool, OpenError> {
    if disk.length(file)? <= u64::from(FIRST_RECORD_OFFSET) {
        return Ok(true);
    }
    let mut first_block = AlignedBuffer::zeroed(BLOCK_BYTES);
    let read_result = read_one_range(
        engine,
        file,
        u64::from(FIRST_RECORD_OFFSET),
        &mut first_block,
    );
    Ok(read_result.is_ok() && first_block.iter().all(|byte| *byte == 0))
}
