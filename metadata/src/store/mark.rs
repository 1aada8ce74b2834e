//! Durability marks: a file next to the log store that records how far it was durable, so that data
//! lost by sled is detected.
//!
//! sled treats a message with a bad checksum as the end of its log, and silently drops everything
//! after it. A voter that forgets what it acknowledged breaks Raft, so each group's last index and
//! vote are recorded here after every flush. Invariant: the marks never claim more than the log
//! store holds. They are written without a sync (a power cut may leave older, lower marks), except
//! before a truncation, when they must be lowered durably first.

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

const FILE: &str = "mark";
/// Unit of writing. No mark spans two blocks.
const BLOCK_BYTES: usize = 4096;
/// Number of consecutive groups whose marks share a block. At worst they fill a little over half of
/// it.
const GROUPS_PER_BLOCK: u16 = 64;

/// The minimum state that a group's log must have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) vote: Option<Vote>,
    pub(crate) last: Option<u64>,
}

/// The marks file, and its contents.
pub(super) struct Marks {
    file: File,
    pub(super) groups: BTreeMap<u16, Mark>,
}

impl Marks {
    /// Opens or creates the file. Unreadable blocks are ignored, which only loses their protection.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join(FILE))?;
        let mut blocks = Vec::new();
        loop {
            let mut block = vec![0; BLOCK_BYTES];
            match file.read_exact_at(&mut block, (blocks.len() * BLOCK_BYTES) as u64) {
                Ok(()) => blocks.push(block),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(error),
            }
        }
        // Earlier versions wrote all groups to the first block. If a group appears both there and
        // in a later block, the first block is newer and takes precedence.
        let groups = blocks
            .iter()
            .rev()
            .filter_map(|block| decode(block))
            .flatten()
            .collect();
        Ok(Self { file, groups })
    }

    /// Writes `groups`, all of which must already be durable in the log store.
    pub(super) fn write(&self) -> io::Result<()> {
        let last_block = self
            .groups
            .keys()
            .next_back()
            .map_or(0, |last_group| last_group / GROUPS_PER_BLOCK);
        for block_number in 0..=last_block {
            let first_group = block_number * GROUPS_PER_BLOCK;
            let groups = self
                .groups
                .range(first_group..=first_group + (GROUPS_PER_BLOCK - 1));
            let groups: BTreeMap<u16, Mark> = groups.map(|(group, mark)| (*group, *mark)).collect();
            let mut block =
                postcard::to_extend(&groups, vec![0; CRC_BYTES]).map_err(io::Error::other)?;
            if block.len() > BLOCK_BYTES {
                return Err(io::Error::other("the durability marks exceed a block"));
            }
            block.resize(BLOCK_BYTES, 0);
            self.file.write_all_at(
                &with_checksum(&block),
                u64::from(block_number) * BLOCK_BYTES as u64,
            )?;
        }
        Ok(())
    }

    /// Durably lowers a group's mark. Must be called before entries from `from` on are truncated.
    pub(super) fn lower(&mut self, group: u16, from: u64) -> io::Result<()> {
        let mark = self.groups.entry(group).or_default();
        mark.last = mark.last.min(from.checked_sub(1));
        self.write()?;
        self.file.sync_data()
    }

    /// Fails if the loaded log store is behind the recorded marks.
    pub(super) fn check(
        &self,
        dir: &Path,
        loaded_logs: &BTreeMap<u16, LoadedLog>,
    ) -> Result<(), StoreError> {
        for (group, mark) in &self.groups {
            let (vote, last_index) = loaded_logs.get(group).map_or((None, None), |loaded| {
                let purged = loaded.last_purged.map(|purged| purged.index);
                (
                    loaded.vote,
                    loaded.last_log_id.map(|last| last.index).or(purged),
                )
            });
            if last_index < mark.last || vote < mark.vote {
                let reason = format!(
                    "group {group} had entries up to {:?} and vote {:?}, but only entries up to \
                     {last_index:?} and vote {vote:?} remain",
                    mark.last, mark.vote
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

/// Returns the block with its checksum filled into the first bytes.
pub(crate) fn with_checksum(block: &[u8]) -> Vec<u8> {
    let rest = block.get(CRC_BYTES..).unwrap_or_default();
    [&checksum(&[], rest)[..], rest].concat()
}

pub(crate) fn decode(block: &[u8]) -> Option<BTreeMap<u16, Mark>> {
    let (crc, rest) = block.split_first_chunk::<CRC_BYTES>()?;
    if *crc != checksum(&[], rest) {
        return None;
    }
    postcard::take_from_bytes(rest)
        .ok()
        .map(|(groups, _)| groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(groups: impl Iterator<Item = u16>, last_index: u64) -> BTreeMap<u16, Mark> {
        groups
            .map(|group| {
                (
                    group,
                    Mark {
                        vote: Some(Vote::new(u64::MAX, u64::MAX)),
                        last: Some(last_index),
                    },
                )
            })
            .collect()
    }

    #[test]
    fn marks_of_many_groups_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let mut written_marks = Marks::open(dir.path()).unwrap();
        assert!(written_marks.groups.is_empty());
        written_marks.groups = marks(0..1000, u64::MAX);
        written_marks.write().unwrap();
        assert_eq!(
            Marks::open(dir.path()).unwrap().groups,
            written_marks.groups
        );

        // Simulate an earlier version that rewrote the first block with all its groups.
        let mut block = postcard::to_extend(&marks(0..70, 7), vec![0; CRC_BYTES]).unwrap();
        block.resize(BLOCK_BYTES, 0);
        written_marks
            .file
            .write_all_at(&with_checksum(&block), 0)
            .unwrap();
        let loaded_marks = Marks::open(dir.path()).unwrap().groups;
        assert_eq!(
            (loaded_marks[&69].last, loaded_marks[&70].last),
            (Some(7), Some(u64::MAX))
        );
    }
}
