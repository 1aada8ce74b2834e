//! A journal of recently created or recycled segments, which saves startup from reading every
//! segment's header.
//!
//! Segment files are recycled, and each use of a file is a *generation*. A disk numbers its
//! generations consecutively. That number is the generation's *order*.
//!
//! The shard index's last checkpoint holds the segment headers as of that time. The journal tells
//! startup which segments have started a new generation since then. Startup reads the headers of
//! only those segments from their files.
//!
//! File layout, by byte offset:
//!
//! - 0: a ring of 1024 segment headers, 64 bytes each. The header with order N is at position N %
//!   1024. Unused entries are zero.
//! - 65536: a second copy of the ring.
//!
//! Each generation is recorded here durably before its segment header is written.
//!
//! Invariant: while the journal file exists, every new generation is recorded in it. When the file
//! is recreated, its first entry is the newest generation.
//!
//! The journal therefore lists all generations since a checkpoint if it contains the checkpoint's
//! last generation, and no later order is missing.

use super::errors::is_out_of_descriptors;
use super::segment::SegmentHeader;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, IoEngine, read_one_range};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

const FILE_NAME: &str = "lives";
const HEADER_BYTES: usize = 64;
const HEADERS_PER_BLOCK: usize = BLOCK_BYTES / HEADER_BYTES;
/// Number of entries in the ring. It is much larger than the number of generations that start
/// between two checkpoints.
const RING_ENTRIES: usize = 1024;
const RING_BYTES: usize = RING_ENTRIES * HEADER_BYTES;
const RING_COPY_COUNT: usize = 2;

pub(super) struct GenerationJournal<F> {
    file: F,
    ring: Vec<Option<SegmentHeader>>,
}

impl<F> GenerationJournal<F> {
    /// Reads the journal. Returns `None` if it is missing, damaged, or belongs to another disk.
    ///
    /// Despite its name, `format_id` is unrelated to segment generations. It is the random id
    /// in the disk's superblock.
    pub(super) fn read<D: Disk<File = F>>(disk: &D, format_id: u64) -> io::Result<Option<Self>> {
        match try_read_journal(disk, format_id) {
            Err(error) if is_out_of_descriptors(&error) => Err(error),
            result => Ok(result.unwrap_or(None)),
        }
    }

    /// Opens the journal for writing. Creates a new journal if the file is missing or does not
    /// contain `newest_header`. If creation fails, removes the partial file, so that startup does
    /// not rely on it.
    pub(super) fn open_or_create<D: Disk<File = F>>(
        disk: &D,
        engine: &mut D::IoEngine,
        newest_header: &SegmentHeader,
    ) -> io::Result<Self> {
        let existing_journal = Self::read(disk, newest_header.format_id)?;
        if let Some(journal) = existing_journal
            .filter(|journal| journal.header_for_order(newest_header.order) == Some(newest_header))
        {
            return Ok(journal);
        }
        remove_journal(disk)?;
        Self::create(disk, engine, newest_header)
            .or_else(|error| remove_journal(disk).and(Err(error)))
    }

    fn create<D: Disk<File = F>>(
        disk: &D,
        engine: &mut D::IoEngine,
        newest_header: &SegmentHeader,
    ) -> io::Result<Self> {
        let mut journal = Self {
            file: disk.create(FILE_NAME)?,
            ring: vec![None; RING_ENTRIES],
        };
        engine.write(
            &journal.file,
            0,
            &[&AlignedBuffer::zeroed(RING_COPY_COUNT * RING_BYTES)],
        )?;
        disk.flush_dir()?;
        journal.record_generation(engine, newest_header)?;
        Ok(journal)
    }

    /// Durably records the start of a generation.
    pub(super) fn record_generation<E: IoEngine<File = F>>(
        &mut self,
        engine: &mut E,
        header: &SegmentHeader,
    ) -> io::Result<()> {
        let ring_index = ring_index_of(header.order);
        if let Some(entry) = self.ring.get_mut(ring_index) {
            *entry = Some(*header);
        }
        let first_entry_in_block = ring_index / HEADERS_PER_BLOCK * HEADERS_PER_BLOCK;
        let mut block = AlignedBuffer::zeroed(BLOCK_BYTES);
        for (entry_bytes, entry) in block
            .chunks_exact_mut(HEADER_BYTES)
            .zip(self.ring.iter().skip(first_entry_in_block))
        {
            if let Some(header) = entry {
                entry_bytes.copy_from_slice(&header.to_bytes());
            }
        }
        for copy_index in 0..RING_COPY_COUNT {
            engine.write(
                &self.file,
                (copy_index * RING_BYTES + first_entry_in_block * HEADER_BYTES) as u64,
                &[&block],
            )?;
        }
        engine.flush(&self.file)
    }

    /// Returns the numbers of the segments that may have changed since a checkpoint. `next_order`
    /// is the order of the first generation started after the checkpoint.
    ///
    /// The result covers all generations with an order of `next_order - 1` or higher. Returns
    /// `None` if the journal lacks any of them.
    pub(super) fn segments_since(&self, next_order: u64) -> Option<BTreeSet<u32>> {
        let newest_order = self
            .ring
            .iter()
            .flatten()
            .map(|header| header.order)
            .max()?;
        let previous_order = next_order
            .checked_sub(1)
            .filter(|previous_order| *previous_order <= newest_order)?;
        (previous_order..=newest_order)
            .map(|order| self.header_for_order(order).map(|header| header.number))
            .collect()
    }

    fn header_for_order(&self, order: u64) -> Option<&SegmentHeader> {
        self.ring
            .get(ring_index_of(order))?
            .as_ref()
            .filter(|header| header.order == order)
    }
}

fn ring_index_of(order: u64) -> usize {
    (order % RING_ENTRIES as u64) as usize
}

/// Returns false only if the journal file is known not to exist.
pub(super) fn may_exist<D: Disk>(disk: &D) -> bool {
    !disk
        .identity(FILE_NAME)
        .is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Durably removes the journal, so that generations may start without being recorded.
fn remove_journal<D: Disk>(disk: &D) -> io::Result<()> {
    if may_exist(disk) {
        disk.remove(FILE_NAME)?;
    }
    disk.flush_dir()
}

fn try_read_journal<D: Disk>(
    disk: &D,
    format_id: u64,
) -> io::Result<Option<GenerationJournal<D::File>>> {
    let file = disk.open(FILE_NAME)?;
    let mut engine = disk.new_engine()?;
    let mut read_ring_copy = |copy_index: usize| {
        let mut ring_buffer = AlignedBuffer::zeroed(RING_BYTES);
        read_one_range(
            &mut engine,
            &file,
            (copy_index * RING_BYTES) as u64,
            &mut ring_buffer,
        )
        .map(|()| ring_buffer)
    };
    let ring_copies = [read_ring_copy(0), read_ring_copy(1)];
    let mut ring = Vec::with_capacity(RING_ENTRIES);
    for entry_offset in (0..RING_BYTES).step_by(HEADER_BYTES) {
        let valid_entries = ring_copies.iter().flatten().filter_map(|ring_copy| {
            let entry_bytes = ring_copy.get(entry_offset..entry_offset + HEADER_BYTES)?;
            let header = SegmentHeader::from_bytes(entry_bytes)
                .filter(|header| header.format_id == format_id);
            (header.is_some() || entry_bytes.iter().all(|byte| *byte == 0)).then_some(header)
        });
        // If the two copies differ, a write was interrupted, so take the newer entry.
        let newest_entry = valid_entries.max_by_key(|header| header.map(|header| header.order));
        let Some(newest_entry) = newest_entry else {
            return Ok(None);
        };
        ring.push(newest_entry);
    }
    Ok(Some(GenerationJournal { file, ring }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Faults, FaultyDisk};

    const FORMAT_ID: u64 = 77;

    fn test_header(order: u64) -> SegmentHeader {
        let segment_number = (order % 10) as u32;
        SegmentHeader {
            generation_id: order << 7,
            order,
            min_sequence: 0,
            format_id: FORMAT_ID,
            segment_bytes: 8 << 20,
            number: segment_number,
        }
    }

    fn segments_since(disk: &FaultyDisk, next_order: u64) -> Option<Vec<u32>> {
        let journal = GenerationJournal::read(disk, FORMAT_ID).unwrap()?;
        Some(journal.segments_since(next_order)?.into_iter().collect())
    }

    #[test]
    fn segments_since_checkpoint_are_complete_or_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        let mut engine = disk.new_engine().unwrap();
        assert_eq!(segments_since(&disk, 1), None, "no journal exists");
        let mut journal =
            GenerationJournal::open_or_create(&disk, &mut engine, &test_header(40)).unwrap();
        assert_eq!(
            segments_since(&disk, 40),
            None,
            "generations before the journal's creation are unknown"
        );
        assert_eq!(segments_since(&disk, 41), Some(vec![0]));
        assert_eq!(
            segments_since(&disk, 42),
            None,
            "the journal must not cover a checkpoint that is newer than its last entry"
        );
        (41..=44).for_each(|order| {
            journal
                .record_generation(&mut engine, &test_header(order))
                .unwrap();
        });
        let disk = disk.after_power_cut(0, dir.path());
        let mut engine = disk.new_engine().unwrap();
        assert_eq!(
            (segments_since(&disk, 45), segments_since(&disk, 43)),
            (Some(vec![4]), Some(vec![2, 3, 4]))
        );
        let mut journal =
            GenerationJournal::open_or_create(&disk, &mut engine, &test_header(44)).unwrap();
        assert_eq!(
            segments_since(&disk, 41),
            Some(vec![0, 1, 2, 3, 4]),
            "reopening should keep the journal's entries"
        );
        (45..45 + RING_ENTRIES as u64).for_each(|order| {
            journal
                .record_generation(&mut engine, &test_header(order))
                .unwrap();
        });
        assert_eq!(
            segments_since(&disk, 45),
            None,
            "overwritten ring entries must be reported as unknown"
        );
        assert_eq!(
            segments_since(&disk, 46).map(|segments| segments.len()),
            Some(10)
        );
        // Simulate an older release, which started generations without journaling them.
        drop(GenerationJournal::open_or_create(&disk, &mut engine, &test_header(2000)).unwrap());
        assert_eq!(
            (segments_since(&disk, 1069), segments_since(&disk, 2001)),
            (None, Some(vec![0]))
        );
    }

    #[test]
    fn journal_is_readable_if_either_copy_is_intact() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        let mut engine = disk.new_engine().unwrap();
        let mut journal =
            GenerationJournal::open_or_create(&disk, &mut engine, &test_header(5)).unwrap();
        journal
            .record_generation(&mut engine, &test_header(6))
            .unwrap();
        let damaged_offset = 6 * HEADER_BYTES + 20;
        for copy_index in 0..RING_COPY_COUNT {
            let damaged_disk = disk.after_power_cut(0, dir.path());
            damaged_disk.corrupt_file(FILE_NAME, |bytes| {
                bytes[copy_index * RING_BYTES + damaged_offset] ^= 1;
            });
            assert_eq!(
                segments_since(&damaged_disk, 6),
                Some(vec![5, 6]),
                "copy {copy_index}"
            );
            damaged_disk.corrupt_file(FILE_NAME, |bytes| {
                bytes[(1 - copy_index) * RING_BYTES + damaged_offset] ^= 1;
            });
            assert_eq!(
                segments_since(&damaged_disk, 6),
                None,
                "both copies are damaged"
            );
        }
        disk.set_faults(Faults {
            unreadable_offset: Some(0),
            ..Faults::default()
        });
        assert_eq!(
            segments_since(&disk, 6),
            Some(vec![5, 6]),
            "the second copy should be used if the first is unreadable"
        );
        disk.set_faults(Faults {
            fail_reads: true,
            ..Faults::default()
        });
        assert_eq!(segments_since(&disk, 6), None);
        disk.set_faults(Faults::default());
        assert!(
            GenerationJournal::read(&disk, FORMAT_ID + 1)
                .unwrap()
                .is_none(),
            "another disk's journal should be ignored"
        );
    }

    #[test]
    fn full_disk_leaves_no_journal() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        let mut engine = disk.new_engine().unwrap();
        drop(GenerationJournal::open_or_create(&disk, &mut engine, &test_header(5)).unwrap());
        disk.set_faults(Faults {
            capacity_bytes: Some(4096),
            ..Faults::default()
        });
        assert!(GenerationJournal::open_or_create(&disk, &mut engine, &test_header(9)).is_err());
        let disk = disk.after_power_cut(0, dir.path());
        assert!(!may_exist(&disk));
    }
}
