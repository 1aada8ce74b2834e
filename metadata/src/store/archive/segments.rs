//! Tracks the files (segments) of the Raft log archive, for all metadata groups of a process.
//! Evicts segments when the archive exceeds its size limit.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

const ARCHIVE_DIR_NAME: &str = "archive";
const SEGMENT_EXTENSION: &str = ".entries";
/// The archive may use at most `1 / FREE_SPACE_DIVISOR` of the space available to it. The available
/// space is the disk's free space plus the archive's current size.
const FREE_SPACE_DIVISOR: u64 = 16;
/// Minimum interval between the size limit checks that `pin_from` triggers. Those checks enforce
/// the limit even while no segments are being created.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The group id, and the log index of the segment's first entry.
type SegmentId = (u16, u64);

/// The segment files of all groups. A segment is *open* while it is being written, and *closed*
/// afterwards. Evicting a closed segment only unlinks it, so a reader that is using the file can
/// keep reading. Evicting an open segment also truncates it.
pub(crate) struct SegmentFiles {
    dir: PathBuf,
    bytes_max: AtomicU64,
    inventory: Mutex<SegmentInventory>,
}

#[derive(Default)]
struct SegmentInventory {
    segments: BTreeMap<SegmentId, SegmentInfo>,
    total_bytes: u64,
    /// Log index of each group's first pinned entry. A lagging replica still needs the pinned
    /// entries, so they are evicted last.
    first_pinned_indexes: BTreeMap<u16, u64>,
    last_space_check_at: Option<Instant>,
}

struct SegmentInfo {
    bytes: u64,
    created_at: SystemTime,
}

impl SegmentFiles {
    /// Lists the existing segment files of the log store in `log_dir`. Archiving is disabled until
    /// [`SegmentFiles::set_limit`] is called.
    pub(crate) fn open(log_dir: &Path) -> Self {
        let dir = log_dir.join(ARCHIVE_DIR_NAME);
        let mut inventory = SegmentInventory::default();
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let (Some(segment_id), Ok(metadata)) = (
                parse_file_name(&entry.file_name().to_string_lossy()),
                entry.metadata(),
            ) else {
                continue;
            };
            let created_at = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
            inventory.total_bytes += metadata.len();
            inventory.segments.insert(
                segment_id,
                SegmentInfo {
                    bytes: metadata.len(),
                    created_at,
                },
            );
        }
        Self {
            dir,
            bytes_max: AtomicU64::new(0),
            inventory: Mutex::new(inventory),
        }
    }

    /// Sets the size limit. Zero disables the archive and removes all segments.
    pub(crate) fn set_limit(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
        let mut inventory = self.inventory.lock();
        if bytes_max == 0 {
            let segment_ids: Vec<SegmentId> = inventory.segments.keys().copied().collect();
            segment_ids
                .into_iter()
                .for_each(|id| self.remove_segment(&mut inventory, id));
        }
        self.enforce_size_limit(&mut inventory);
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.bytes_max.load(Ordering::Relaxed) > 0
    }

    /// Creates a segment that starts at `first_index`. First removes the group's segments that
    /// start at or after that index, because their entries are being applied again after a restart.
    ///
    /// `follows_gap` means that entries are missing before `first_index`. In that case, all of the
    /// group's segments are removed.
    pub(super) fn create_segment(
        &self,
        group_id: u16,
        first_index: u64,
        follows_gap: bool,
    ) -> io::Result<File> {
        let mut inventory = self.inventory.lock();
        let first_outdated_index = if follows_gap { 0 } else { first_index };
        let outdated_segment_ids: Vec<SegmentId> = inventory
            .segments
            .range((group_id, first_outdated_index)..=(group_id, u64::MAX))
            .map(|(id, _)| *id)
            .collect();
        outdated_segment_ids
            .into_iter()
            .for_each(|id| self.remove_segment(&mut inventory, id));
        match fs::create_dir(&self.dir) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let file = File::create(self.segment_path((group_id, first_index)))?;
        inventory.segments.insert(
            (group_id, first_index),
            SegmentInfo {
                bytes: 0,
                created_at: SystemTime::now(),
            },
        );
        self.enforce_size_limit(&mut inventory);
        Ok(file)
    }

    /// Accounts for bytes written to a segment. Fails if the segment was evicted, in which case the
    /// write is lost.
    pub(super) fn account_for_write(
        &self,
        group_id: u16,
        first_index: u64,
        written_bytes: u64,
    ) -> io::Result<()> {
        let mut inventory = self.inventory.lock();
        let segment = inventory
            .segments
            .get_mut(&(group_id, first_index))
            .ok_or(ErrorKind::StorageFull)?;
        segment.bytes += written_bytes;
        inventory.total_bytes += written_bytes;
        Ok(())
    }

    pub(super) fn pin_from(&self, group_id: u16, from_index: Option<u64>) {
        let mut inventory = self.inventory.lock();
        match from_index {
            Some(from_index) => inventory.first_pinned_indexes.insert(group_id, from_index),
            None => inventory.first_pinned_indexes.remove(&group_id),
        };
        if inventory
            .last_space_check_at
            .is_none_or(|last_space_check_at| last_space_check_at.elapsed() > SPACE_CHECK_INTERVAL)
        {
            self.enforce_size_limit(&mut inventory);
        }
    }

    /// Returns the index of a group's oldest archived entry.
    pub(super) fn oldest_log_index(&self, group_id: u16) -> Option<u64> {
        let inventory = self.inventory.lock();
        inventory
            .segments
            .range((group_id, 0)..=(group_id, u64::MAX))
            .next()
            .map(|((_, first_index), _)| *first_index)
    }

    /// Finds the segment that would hold `log_index`. Returns the first log index of that segment,
    /// and that of the following segment if there is one.
    pub(super) fn find_segment(&self, group_id: u16, log_index: u64) -> Option<(u64, Option<u64>)> {
        let inventory = self.inventory.lock();
        let (_, first_index) = *inventory
            .segments
            .range((group_id, 0)..=(group_id, log_index))
            .next_back()?
            .0;
        let next_segment = inventory
            .segments
            .range((group_id, first_index)..=(group_id, u64::MAX))
            .nth(1);
        Some((
            first_index,
            next_segment.map(|((_, next_first_index), _)| *next_first_index),
        ))
    }

    pub(super) fn segment_path(&self, (group_id, first_index): SegmentId) -> PathBuf {
        self.dir
            .join(format!("{group_id}-{first_index}{SEGMENT_EXTENSION}"))
    }

    fn remove_segment(&self, inventory: &mut SegmentInventory, segment_id: SegmentId) {
        if let Err(error) = fs::remove_file(self.segment_path(segment_id))
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(
                %error,
                "failed to remove a Raft log archive segment; removal will not be retried until the process restarts"
            );
        }
        inventory.total_bytes -= inventory
            .segments
            .remove(&segment_id)
            .map_or(0, |segment| segment.bytes);
    }

    /// Evicts segments to enforce the size limit. Segments that are open or hold pinned entries are
    /// evicted only while the archive exceeds twice the limit.
    fn enforce_size_limit(&self, inventory: &mut SegmentInventory) {
        inventory.last_space_check_at = Some(Instant::now());
        let free_bytes = rustix::fs::statvfs(&self.dir)
            .map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize));
        let disk_limit_bytes = free_bytes.map_or(u64::MAX, |free_bytes| {
            (free_bytes + inventory.total_bytes) / FREE_SPACE_DIVISOR
        });
        let bytes_max = self.bytes_max.load(Ordering::Relaxed).min(disk_limit_bytes);
        while inventory.total_bytes > bytes_max {
            let exceeds_twice_the_limit = inventory.total_bytes > bytes_max.saturating_mul(2);
            let oldest_including_pinned = || {
                exceeds_twice_the_limit
                    .then(|| inventory.oldest_closed_segment(true))
                    .flatten()
            };
            if let Some(oldest_id) = inventory
                .oldest_closed_segment(false)
                .or_else(oldest_including_pinned)
            {
                self.remove_segment(inventory, oldest_id);
                continue;
            }
            let Some(open_segment_id) = inventory
                .oldest_open_segment()
                .filter(|_| exceeds_twice_the_limit)
            else {
                return;
            };
            // The writer may keep the file open for a long time, so truncate it to free the space
            // now.
            let truncate_result = File::options()
                .write(true)
                .open(self.segment_path(open_segment_id))
                .and_then(|file| file.set_len(0));
            if let Err(error) = truncate_result {
                tracing::debug!(
                    %error,
                    "failed to truncate a Raft log archive segment; its space will be freed when the file is closed"
                );
            }
            self.remove_segment(inventory, open_segment_id);
        }
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> u64 {
        self.inventory.lock().total_bytes
    }

    #[cfg(test)]
    pub(super) fn count(&self, group_id: u16) -> usize {
        self.inventory
            .lock()
            .segments
            .keys()
            .filter(|(segment_group_id, _)| *segment_group_id == group_id)
            .count()
    }
}

impl SegmentInventory {
    /// Returns the oldest segment that is not being written. Skips pinned segments unless
    /// `include_pinned` is set.
    fn oldest_closed_segment(&self, include_pinned: bool) -> Option<SegmentId> {
        let segments_with_successor = self.segments.iter().zip(self.segments.keys().skip(1));
        let evictable_segments = segments_with_successor.filter(|((id, _), next_id)| {
            let is_pinned = self
                .first_pinned_indexes
                .get(&id.0)
                .is_some_and(|first_pinned_index| next_id.1 > *first_pinned_index);
            id.0 == next_id.0 && (include_pinned || !is_pinned)
        });
        evictable_segments
            .min_by_key(|((_, segment), _)| segment.created_at)
            .map(|((id, _), _)| *id)
    }

    /// Returns the oldest non-empty segment. The caller has already evicted all closed segments, so
    /// the result is an open one.
    fn oldest_open_segment(&self) -> Option<SegmentId> {
        let non_empty_segments = self
            .segments
            .iter()
            .filter(|(_, segment)| segment.bytes > 0);
        non_empty_segments
            .min_by_key(|(_, segment)| segment.created_at)
            .map(|(id, _)| *id)
    }
}

fn parse_file_name(name: &str) -> Option<SegmentId> {
    let (group_id, first_index) = name.strip_suffix(SEGMENT_EXTENSION)?.split_once('-')?;
    Some((group_id.parse().ok()?, first_index.parse().ok()?))
}
