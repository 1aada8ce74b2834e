//! Durability marks, which detect Raft state that sled (the log store's database) has lost. A mark
//! is a metadata group's last durable log index and vote. Marks are kept in a file outside sled,
//! and are compared with the logs at startup.
//!
//! sled treats a record with a bad checksum as the end of its own write-ahead log, and silently
//! drops everything after it. Raft is unsafe if a voter forgets what it has acknowledged. The marks
//! are therefore updated after every flush.
//!
//! Invariant: a mark is never ahead of the log store. Marks are normally written without a sync. A
//! power failure may therefore leave older, lower marks, which is safe. Before a group's log is
//! truncated, its mark must be lowered and synced.

use crate::raft_types::Vote;
use crate::store::StoreError;
use crate::store::checksum::{CRC_BYTES, checksum};
use crate::store::loaded::LoadedLog;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const MARKS_FILE_NAME: &str = "mark";
/// The file is written in blocks of this size. No mark spans two blocks.
const BLOCK_BYTES: usize = 4096;
/// Number of consecutive groups whose marks share a block. At their largest encoded size, these
/// marks fill a little over half of the block.
const GROUPS_PER_BLOCK: u16 = 64;

/// The vote and last log index that a group's log had durably reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DurabilityMark {
    pub(crate) vote: Option<Vote>,
    pub(crate) last_durable_index: Option<u64>,
}

/// The marks file, and its contents.
pub(super) struct MarksFile {
    file: File,
    pub(super) marks_by_group: BTreeMap<u16, DurabilityMark>,
}

impl MarksFile {
    /// Opens or creates the file. Corrupt blocks are ignored, so data loss in their groups' logs
    /// would go undetected.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join(MARKS_FILE_NAME))?;
        let mut blocks = Vec::new();
        loop {
            let mut block = vec![0; BLOCK_BYTES];
            match file.read_exact_at(&mut block, (blocks.len() * BLOCK_BYTES) as u64) {
                Ok(()) => blocks.push(block),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(error),
            }
        }
        // Older releases write the marks of all groups to the first block. If a group appears both
        // there and in a later block, an older release must have been the last to write the file.
        // The later block is then stale. Decode the blocks in reverse, so that the first block
        // wins.
        let marks_by_group = blocks
            .iter()
            .rev()
            .filter_map(|block| decode_block(block))
            .flatten()
            .collect();
        Ok(Self {
            file,
            marks_by_group,
        })
    }

    /// Writes all marks, without a sync. The votes and log indexes in them must already be durable
    /// in the log store.
    pub(super) fn write_marks(&self) -> io::Result<()> {
        let last_block_number = self
            .marks_by_group
            .keys()
            .next_back()
            .map_or(0, |last_group_id| last_group_id / GROUPS_PER_BLOCK);
        for block_number in 0..=last_block_number {
            let first_group_id = block_number * GROUPS_PER_BLOCK;
            let marks_in_block = self
                .marks_by_group
                .range(first_group_id..=first_group_id + (GROUPS_PER_BLOCK - 1));
            let marks_in_block: BTreeMap<u16, DurabilityMark> = marks_in_block
                .map(|(group_id, mark)| (*group_id, *mark))
                .collect();
            let mut block = postcard::to_extend(&marks_in_block, vec![0; CRC_BYTES])
                .map_err(io::Error::other)?;
            if block.len() > BLOCK_BYTES {
                return Err(io::Error::other(
                    "the log store's durability marks do not fit in one block of their file",
                ));
            }
            block.resize(BLOCK_BYTES, 0);
            self.file.write_all_at(
                &with_checksum(&block),
                u64::from(block_number) * BLOCK_BYTES as u64,
            )?;
        }
        Ok(())
    }

    /// Durably lowers a group's mark. Must be called before removing the entries at and after
    /// `first_removed_index`.
    pub(super) fn lower_mark(&mut self, group_id: u16, first_removed_index: u64) -> io::Result<()> {
        let mark = self.marks_by_group.entry(group_id).or_default();
        mark.last_durable_index = mark
            .last_durable_index
            .min(first_removed_index.checked_sub(1));
        self.write_marks()?;
        self.file.sync_data()
    }

    /// Fails if any group's loaded log or vote is behind its mark, which means that sled has lost
    /// data.
    pub(super) fn check_no_data_lost(
        &self,
        dir: &Path,
        loaded_logs: &BTreeMap<u16, LoadedLog>,
    ) -> Result<(), StoreError> {
        for (group_id, mark) in &self.marks_by_group {
            let (vote, last_index) = loaded_logs
                .get(group_id)
                .map_or((None, None), |loaded_log| {
                    let purged_index = loaded_log.last_purged.map(|purged_id| purged_id.index);
                    (
                        loaded_log.vote,
                        loaded_log
                            .last_log_id
                            .map(|last_id| last_id.index)
                            .or(purged_index),
                    )
                });
            if last_index < mark.last_durable_index || vote < mark.vote {
                let reason = format!(
                    "metadata group {group_id} has lost Raft state: last log index {last_index:?}, \
                     expected at least {:?}; vote {vote:?}, expected at least {:?}",
                    mark.last_durable_index, mark.vote
                );
                return Err(StoreError::Damaged {
                    dir: dir.to_owned(),
                    reason,
                });
            }
        }
        Ok(())
    }
}

/// Returns a copy of `block`, with its first four bytes replaced by the checksum of the rest.
pub(crate) fn with_checksum(block: &[u8]) -> Vec<u8> {
    let payload = block.get(CRC_BYTES..).unwrap_or_default();
    [&checksum(&[], payload)[..], payload].concat()
}

pub(crate) fn decode_block(block: &[u8]) -> Option<BTreeMap<u16, DurabilityMark>> {
    let (crc, payload) = block.split_first_chunk::<CRC_BYTES>()?;
    if *crc != checksum(&[], payload) {
        return None;
    }
    postcard::take_from_bytes(payload)
        .ok()
        .map(|(marks_by_group, _)| marks_by_group)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_marks(
        group_ids: impl Iterator<Item = u16>,
        last_index: u64,
    ) -> BTreeMap<u16, DurabilityMark> {
        group_ids
            .map(|group_id| {
                (
                    group_id,
                    DurabilityMark {
                        vote: Some(Vote::new(u64::MAX, u64::MAX)),
                        last_durable_index: Some(last_index),
                    },
                )
            })
            .collect()
    }

    #[test]
    fn marks_of_many_groups_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let mut marks_file = MarksFile::open(dir.path()).unwrap();
        assert!(marks_file.marks_by_group.is_empty());
        marks_file.marks_by_group = build_marks(0..1000, u64::MAX);
        marks_file.write_marks().unwrap();
        assert_eq!(
            MarksFile::open(dir.path()).unwrap().marks_by_group,
            marks_file.marks_by_group
        );

        // Simulate an older release that rewrote the first block with all its groups.
        let mut block = postcard::to_extend(&build_marks(0..70, 7), vec![0; CRC_BYTES]).unwrap();
        block.resize(BLOCK_BYTES, 0);
        marks_file
            .file
            .write_all_at(&with_checksum(&block), 0)
            .unwrap();
        let loaded_marks = MarksFile::open(dir.path()).unwrap().marks_by_group;
        assert_eq!(
            (
                loaded_marks[&69].last_durable_index,
                loaded_marks[&70].last_durable_index
            ),
            (Some(7), Some(u64::MAX))
        );
    }
}
