//! The contents of a simulated file, including the loss of unflushed writes on a power cut.
//!
//! A file is stored as pages, and a page that was never written takes no memory. An undo record
//! holds the previous contents of the pages written since the last flush. A flush (`fsync`) drops
//! the undo records. A power cut reverts all, some or none of those pages, depending on the
//! simulation's random seed.

use super::random::Random;
use std::collections::BTreeMap;

pub const PAGE_BYTES: usize = 4096;
/// A power cut never tears a write within one sector.
const SECTOR_BYTES: usize = 512;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

type SparsePage = Option<Box<[u8; PAGE_BYTES]>>;

/// The file length and page contents as they were before some unflushed changes. A power cut uses
/// them to undo those changes.
#[derive(Default)]
struct UndoRecord {
    old_len: u64,
    old_pages: BTreeMap<usize, SparsePage>,
}

#[derive(Default)]
pub struct FileContent {
    pub len: u64,
    pages: Vec<SparsePage>,
    /// Undo records, oldest first. A write during a flush starts a new record, because that flush
    /// does not make the write durable.
    undo_records: Vec<UndoRecord>,
    /// Number of undo records, counted from the oldest, that the flush in progress covers.
    flushing_record_count: usize,
}

impl FileContent {
    /// Reads at `offset`, and returns the number of bytes read.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> usize {
        let readable_len = self.len.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let mut copied_bytes = 0;
        while copied_bytes < readable_len {
            let (page_index, page_offset) = page_and_offset(offset + copied_bytes as u64);
            let chunk_len = (PAGE_BYTES - page_offset).min(readable_len - copied_bytes);
            let destination = &mut buffer[copied_bytes..copied_bytes + chunk_len];
            match self.pages.get(page_index) {
                Some(Some(page)) => {
                    destination.copy_from_slice(&page[page_offset..page_offset + chunk_len]);
                }
                _ => destination.fill(0),
            }
            copied_bytes += chunk_len;
        }
        readable_len
    }

    pub fn write(&mut self, offset: u64, data: &[u8]) {
        self.ensure_undo_record();
        let mut written_bytes = 0;
        while written_bytes < data.len() {
            let (page_index, page_offset) = page_and_offset(offset + written_bytes as u64);
            let chunk_len = (PAGE_BYTES - page_offset).min(data.len() - written_bytes);
            let chunk = &data[written_bytes..written_bytes + chunk_len];
            written_bytes += chunk_len;
            if self.pages.get(page_index).is_none_or(Option::is_none)
                && *chunk == ZEROS[..chunk_len]
            {
                continue;
            }
            self.save_page_for_undo(page_index);
            self.pages[page_index].get_or_insert_with(|| Box::new([0; PAGE_BYTES]))
                [page_offset..page_offset + chunk_len]
                .copy_from_slice(chunk);
        }
        self.len = self.len.max(offset + data.len() as u64);
    }

    /// Extends or truncates the file.
    pub fn resize(&mut self, new_len: u64) {
        self.ensure_undo_record();
        if new_len < self.len {
            let (first_page_index, page_offset) = page_and_offset(new_len);
            for page_index in first_page_index..self.pages.len() {
                if self.pages[page_index].is_some() {
                    self.save_page_for_undo(page_index);
                    match &mut self.pages[page_index] {
                        Some(data) if page_index == first_page_index && page_offset > 0 => {
                            data[page_offset..].fill(0);
                        }
                        page_to_clear => *page_to_clear = None,
                    }
                }
            }
        }
        self.len = new_len;
    }

    fn ensure_undo_record(&mut self) {
        if self.undo_records.len() == self.flushing_record_count {
            self.undo_records.push(UndoRecord {
                old_len: self.len,
                old_pages: BTreeMap::new(),
            });
        }
    }

    fn save_page_for_undo(&mut self, page_index: usize) {
        if self.pages.len() <= page_index {
            self.pages.resize_with(page_index + 1, || None);
        }
        if let Some(undo_record) = self.undo_records.last_mut()
            && !undo_record.old_pages.contains_key(&page_index)
        {
            undo_record
                .old_pages
                .insert(page_index, self.pages[page_index].clone());
        }
    }

    /// Starts a flush. Writes made after this call are not part of the flush. Returns whether there
    /// is anything to flush.
    pub fn start_flush(&mut self) -> bool {
        self.flushing_record_count = self.undo_records.len();
        self.flushing_record_count > 0
    }

    /// Makes the writes before the most recent `start_flush` durable, by dropping their undo
    /// records.
    pub fn finish_flush(&mut self) {
        self.undo_records.drain(..self.flushing_record_count);
        self.flushing_record_count = 0;
    }

    /// Randomly keeps, reverts or tears each unflushed page.
    pub fn simulate_power_cut(&mut self, rng: &mut Random) {
        for undo_record in std::mem::take(&mut self.undo_records).into_iter().rev() {
            // An unflushed truncation is always undone. An unflushed extension is undone half of
            // the time. If the new length survives but the data does not, the added range reads as
            // zeros.
            if self.len < undo_record.old_len || rng.once_in(2) {
                self.len = undo_record.old_len;
            }
            for (page_index, old_page) in undo_record.old_pages {
                match rng.below(8) {
                    0..3 => {}
                    3..7 => self.pages[page_index] = old_page,
                    _ => tear_page(&mut self.pages[page_index], &old_page, rng),
                }
            }
        }
        self.flushing_record_count = 0;
        let (first_page_index, page_offset) = page_and_offset(self.len);
        for (page_index, page) in self.pages.iter_mut().enumerate().skip(first_page_index) {
            match page {
                Some(data) if page_index == first_page_index => data[page_offset..].fill(0),
                page_to_clear => *page_to_clear = None,
            }
        }
    }
}

/// Simulates a torn write by reverting a random subset of the page's sectors.
fn tear_page(page: &mut SparsePage, old_page: &SparsePage, rng: &mut Random) {
    let new_page = page.get_or_insert_with(|| Box::new([0; PAGE_BYTES]));
    for sector_offset in (0..PAGE_BYTES).step_by(SECTOR_BYTES) {
        if rng.once_in(2) {
            let range = sector_offset..sector_offset + SECTOR_BYTES;
            match old_page {
                Some(old_page) => new_page[range.clone()].copy_from_slice(&old_page[range]),
                None => new_page[range].fill(0),
            }
        }
    }
}

fn page_and_offset(offset: u64) -> (usize, usize) {
    (
        (offset / PAGE_BYTES as u64) as usize,
        (offset % PAGE_BYTES as u64) as usize,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(content: &FileContent) -> Vec<u8> {
        let mut bytes = vec![9; content.len as usize + 3];
        let bytes_read = content.read(0, &mut bytes);
        bytes.truncate(bytes_read);
        bytes
    }

    #[test]
    fn only_flushed_data_is_guaranteed_to_survive_power_cut() {
        let mut lost_count = 0;
        let mut survived_count = 0;
        for seed in 0..64 {
            let mut content = FileContent::default();
            content.write(0, b"flushed");
            assert!(content.start_flush());
            content.write(10_000, b"during the flush");
            content.finish_flush();
            content.simulate_power_cut(&mut Random::new(seed));
            assert!(read_all(&content).starts_with(b"flushed"));
            let has_survived = read_all(&content).ends_with(b"during the flush");
            (lost_count, survived_count) = (
                lost_count + usize::from(!has_survived),
                survived_count + usize::from(has_survived),
            );
        }
        assert!(
            lost_count > 8 && survived_count > 8,
            "the unflushed write was lost in {lost_count} runs and survived in {survived_count}"
        );
    }

    #[test]
    fn truncated_file_reads_zeros_when_extended() {
        let mut content = FileContent::default();
        content.write(4090, &[7; 20]);
        content.resize(4095);
        content.resize(9000);
        let bytes = read_all(&content);
        assert_eq!(
            (bytes.len(), &bytes[4089..4097]),
            (9000, &[0, 7, 7, 7, 7, 7, 0, 0][..])
        );
    }
}
