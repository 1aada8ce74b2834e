//! Sequential reader for a metadata group's archive of applied Raft entries. The archive is a
//! sequence of files (segments). Each entry is stored as one record, which consists of a length, a
//! checksum and the encoded entry.

use super::{GroupArchive, LENGTH_FIELD_BYTES, RECORD_HEADER_BYTES, checksum_prefix};
use crate::raft_types::Entry;
use crate::store::checksum::checksum;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use tenfour_types::limits::RAFT_ENTRY_BYTES_MAX;

const READ_BUFFER_BYTES: usize = 256 << 10;
/// Maximum encoded size of an entry.
const ENTRY_BYTES_MAX: usize = 2 * RAFT_ENTRY_BYTES_MAX;

/// Reads archived entries. Keeps its file position between calls, so that sequential reads do not
/// have to scan the segment from its start.
pub(crate) struct ArchiveReader {
    archive: GroupArchive,
    open_segment: Option<OpenSegment>,
}

/// An open segment, positioned at entry `next_index`.
struct OpenSegment {
    file: BufReader<File>,
    first_index: u64,
    next_index: u64,
    /// Log index at which the following segment starts, if that segment existed when this one was
    /// opened.
    next_segment_first_index: Option<u64>,
}

impl ArchiveReader {
    pub(super) fn new(archive: GroupArchive) -> Self {
        Self {
            archive,
            open_segment: None,
        }
    }

    /// Reads the entries in `start_index..end_index`. Stops at the first unavailable entry, or once
    /// the total size reaches `bytes_max`. The last entry may take the total over that limit.
    /// Blocks on file I/O.
    pub(crate) fn read(
        &mut self,
        start_index: u64,
        end_index: u64,
        bytes_max: usize,
    ) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut total_bytes = 0;
        // Stop at the archive's end index, because a later record may be only partly written.
        for index in start_index..end_index.min(self.archive.end_index()) {
            if total_bytes >= bytes_max {
                break;
            }
            match self.read_entry(index) {
                Ok((entry, encoded_len)) => {
                    entries.push(entry);
                    total_bytes += encoded_len;
                }
                Err(error) => {
                    tracing::debug!(index, %error, "failed to read an entry from the Raft log archive");
                    self.open_segment = None;
                    break;
                }
            }
        }
        entries
    }

    fn read_entry(&mut self, index: u64) -> io::Result<(Entry, usize)> {
        let is_sequential = self.open_segment.as_ref().is_some_and(|segment| {
            segment.next_index == index && segment.next_segment_first_index != Some(index)
        });
        if !is_sequential {
            self.open_segment = Some(self.open_segment_at(index)?);
        }
        let group_id = self.archive.0.group_id;
        let open_segment = self.open_segment.as_mut().ok_or(ErrorKind::NotFound)?;
        match open_segment.read_record(group_id, index) {
            // This segment was the last one when it was opened. It may have filled up since, so
            // look for the entry in a newer segment.
            Err(error)
                if error.kind() == ErrorKind::UnexpectedEof
                    && open_segment.next_segment_first_index.is_none() =>
            {
                let segment = self.open_segment_at(index)?;
                let open_segment = self.open_segment.insert(segment);
                if open_segment.first_index == index {
                    open_segment.read_record(group_id, index)
                } else {
                    Err(error)
                }
            }
            result => result,
        }
    }

    fn open_segment_at(&self, index: u64) -> io::Result<OpenSegment> {
        let state = &*self.archive.0;
        let (first_index, next_segment_first_index) = state
            .segment_files
            .find_segment(state.group_id, index)
            .ok_or(ErrorKind::NotFound)?;
        let file = File::open(
            state
                .segment_files
                .segment_path((state.group_id, first_index)),
        )?;
        let mut segment = OpenSegment {
            file: BufReader::with_capacity(READ_BUFFER_BYTES, file),
            first_index,
            next_index: first_index,
            next_segment_first_index,
        };
        while segment.next_index < index {
            let (encoded_len, _) = segment.read_header()?;
            segment.file.seek_relative(encoded_len as i64)?;
            segment.next_index += 1;
        }
        Ok(segment)
    }
}

impl OpenSegment {
    /// Reads the length and checksum of the next record.
    fn read_header(
        &mut self,
    ) -> io::Result<(usize, [u8; RECORD_HEADER_BYTES - LENGTH_FIELD_BYTES])> {
        let mut length_bytes = [0; LENGTH_FIELD_BYTES];
        let mut crc = [0; RECORD_HEADER_BYTES - LENGTH_FIELD_BYTES];
        self.file.read_exact(&mut length_bytes)?;
        self.file.read_exact(&mut crc)?;
        let encoded_len = u32::from_le_bytes(length_bytes) as usize;
        if encoded_len > ENTRY_BYTES_MAX {
            Err(ErrorKind::InvalidData.into())
        } else {
            Ok((encoded_len, crc))
        }
    }

    fn read_record(&mut self, group_id: u16, index: u64) -> io::Result<(Entry, usize)> {
        let (encoded_len, crc) = self.read_header()?;
        let mut encoded_entry = vec![0; encoded_len];
        self.file.read_exact(&mut encoded_entry)?;
        self.next_index += 1;
        if crc != checksum(&checksum_prefix(group_id, index), &encoded_entry) {
            return Err(ErrorKind::InvalidData.into());
        }
        let entry: Entry = postcard::from_bytes(&encoded_entry).map_err(io::Error::other)?;
        if entry.log_id.index == index {
            Ok((entry, encoded_len))
        } else {
            Err(ErrorKind::InvalidData.into())
        }
    }
}
