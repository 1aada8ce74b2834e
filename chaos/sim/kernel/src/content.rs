//! File contents, and the loss of unflushed writes on a power cut.
//!
//! Contents are stored as sparse pages. Each page written since the last flush has an undo record
//! with its previous contents. A flush drops the undo records. A power cut applies all, some or
//! none of them, depending on the seed.

use super::random::Random;
use std::collections::BTreeMap;

pub const PAGE_BYTES: usize = 4096;
/// Unit of atomic writes.
const SECTOR_BYTES: usize = 512;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

type Page = Option<Box<[u8; PAGE_BYTES]>>;

/// Previous file length and page contents for a set of unflushed changes.
#[derive(Default)]
struct UndoRecord {
    bytes: u64,
    pages: BTreeMap<usize, Page>,
}

#[derive(Default)]
pub struct FileContent {
    /// File length.
    pub bytes: u64,
    pages: Vec<Page>,
    /// Undo records, oldest first. There can be several while a flush is in progress.
    undo: Vec<UndoRecord>,
    /// Number of undo records, counted from the oldest, that the flush in progress covers.
    flushing_records: usize,
}

impl FileContent {
    /// Reads at `offset`, and returns the number of bytes read.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> usize {
        let available = self.bytes.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let mut copied = 0;
        while copied < available {
            let (page, page_offset) = page_and_offset(offset + copied as u64);
            let chunk = (PAGE_BYTES - page_offset).min(available - copied);
            let buffer = &mut buffer[copied..copied + chunk];
            match self.pages.get(page) {
                Some(Some(page)) => buffer.copy_from_slice(&page[page_offset..page_offset + chunk]),
                _ => buffer.fill(0),
            }
            copied += chunk;
        }
        available
    }

    pub fn write(&mut self, offset: u64, data: &[u8]) {
        self.begin_undo();
        let mut written = 0;
        while written < data.len() {
            let (page, page_offset) = page_and_offset(offset + written as u64);
            let chunk = (PAGE_BYTES - page_offset).min(data.len() - written);
            let bytes = &data[written..written + chunk];
            written += chunk;
            if self.pages.get(page).is_none_or(Option::is_none) && *bytes == ZEROS[..chunk] {
                continue;
            }
            self.save_page(page);
            self.pages[page].get_or_insert_with(|| Box::new([0; PAGE_BYTES]))
                [page_offset..page_offset + chunk]
                .copy_from_slice(bytes);
        }
        self.bytes = self.bytes.max(offset + data.len() as u64);
    }

    /// Extends or truncates the file.
    pub fn resize(&mut self, bytes: u64) {
        self.begin_undo();
        if bytes < self.bytes {
            let (first_page, page_offset) = page_and_offset(bytes);
            for page in first_page..self.pages.len() {
                if self.pages[page].is_some() {
                    self.save_page(page);
                    match &mut self.pages[page] {
                        Some(data) if page == first_page && page_offset > 0 => {
                            data[page_offset..].fill(0);
                        }
                        slot => *slot = None,
                    }
                }
            }
        }
        self.bytes = bytes;
    }

    fn begin_undo(&mut self) {
        if self.undo.len() == self.flushing_records {
            self.undo.push(UndoRecord {
                bytes: self.bytes,
                pages: BTreeMap::new(),
            });
        }
    }

    fn save_page(&mut self, page: usize) {
        if self.pages.len() <= page {
            self.pages.resize_with(page + 1, || None);
        }
        if let Some(undo) = self.undo.last_mut()
            && !undo.pages.contains_key(&page)
        {
            undo.pages.insert(page, self.pages[page].clone());
        }
    }

    /// Starts a flush, which does not cover later writes. Returns whether there are unflushed
    /// changes.
    pub fn begin_flush(&mut self) -> bool {
        self.flushing_records = self.undo.len();
        self.flushing_records > 0
    }

    /// Completes all flushes in progress.
    pub fn end_flush(&mut self) {
        self.undo.drain(..self.flushing_records);
        self.flushing_records = 0;
    }

    /// Simulates a power cut: randomly keeps, reverts or tears each unflushed page.
    pub fn power_cut(&mut self, random: &mut Random) {
        for undo in std::mem::take(&mut self.undo).into_iter().rev() {
            // An unflushed extension may survive, possibly filled with zeros. An unflushed
            // truncation is always reverted.
            if self.bytes < undo.bytes || random.once_in(2) {
                self.bytes = undo.bytes;
            }
            for (number, old) in undo.pages {
                match random.below(8) {
                    0..3 => {}
                    3..7 => self.pages[number] = old,
                    _ => tear(&mut self.pages[number], &old, random),
                }
            }
        }
        self.flushing_records = 0;
        let (first_page, page_offset) = page_and_offset(self.bytes);
        for (page, content) in self.pages.iter_mut().enumerate().skip(first_page) {
            match content {
                Some(data) if page == first_page => data[page_offset..].fill(0),
                slot => *slot = None,
            }
        }
    }
}

/// Simulates a torn write by reverting a random subset of the page's sectors.
fn tear(page: &mut Page, old: &Page, random: &mut Random) {
    let new = page.get_or_insert_with(|| Box::new([0; PAGE_BYTES]));
    for sector in (0..PAGE_BYTES).step_by(SECTOR_BYTES) {
        if random.once_in(2) {
            let range = sector..sector + SECTOR_BYTES;
            match old {
                Some(old) => new[range.clone()].copy_from_slice(&old[range]),
                None => new[range].fill(0),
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
        let mut bytes = vec![9; content.bytes as usize + 3];
        let read = content.read(0, &mut bytes);
        bytes.truncate(read);
        bytes
    }

    #[test]
    fn only_flushed_data_is_sure_to_survive_power_cut() {
        let (mut lost, mut kept) = (0, 0);
        for seed in 0..64 {
            let mut content = FileContent::default();
            content.write(0, b"flushed");
            assert!(content.begin_flush());
            content.write(10_000, b"during the flush");
            content.end_flush();
            content.power_cut(&mut Random::new(seed));
            assert!(read_all(&content).starts_with(b"flushed"));
            let survived = read_all(&content).ends_with(b"during the flush");
            (lost, kept) = (lost + usize::from(!survived), kept + usize::from(survived));
        }
        assert!(lost > 8 && kept > 8, "{lost} {kept}");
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
