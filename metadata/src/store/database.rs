//! The sled database that stores the Raft logs of all metadata groups, with the extra syncs and
//! checks that make acknowledged writes durable.
//!
//! On-disk layout:
//!
//! - The tree "log" maps (group id, log index, chunk number) to a chunk of an entry. Large entries
//!   are split into several chunks.
//! - The tree "notes" (`records_tree`) maps (group id, one-byte record type) to a small *record*,
//!   such as a vote.
//!
//! Numbers in keys are big-endian. Each value starts with a CRC-32C that covers the key and the
//! rest of the value. In an entry's first chunk, the chunk count follows the CRC.

use crate::raft_types::{Entry, LogId, Vote};
use crate::store::StoreError;
use crate::store::archive::SegmentFiles;
use crate::store::checksum::{CRC_BYTES, checksum};
use crate::store::loaded::{Departure, LoadedLog};
use crate::store::lock::wait_until_unlocked;
use crate::store::mark::MarksFile;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tenfour_types::limits::SLED_VALUE_BYTES_MAX;

const SLED_SEGMENT_BYTES: usize = 16 << 20;
const SLED_CACHE_BYTES: u64 = 16 << 20;
/// Maximum number of an entry's bytes stored in one sled value. Leaves space for the key, the CRC
/// and sled's own headers.
pub(crate) const CHUNK_BYTES: usize = SLED_VALUE_BYTES_MAX - 64;
const ENTRY_KEY_BYTES: usize = 12;

/// Key suffix of the record that holds a group's vote.
const VOTE_RECORD: u8 = b'v';
/// Key suffix of the record that holds a group's last purged log id.
const PURGED_RECORD: u8 = b'p';
/// Key suffix of the `Departure` record, which is written when this replica leaves the group.
const DEPARTURE_RECORD: u8 = b'l';
/// A reserved group id, for records that belong to the whole process instead of one group.
pub(crate) const PROCESS_GROUP_ID: u16 = u16::MAX;

pub(crate) struct LogDatabase {
    db: sled::Db,
    log_tree: sled::Tree,
    records_tree: sled::Tree,
    /// sled's database file, which is synced after each sled flush.
    data_file: File,
    dir: PathBuf,
    archive_segments: Arc<SegmentFiles>,
}

/// sled writes a snapshot whenever it opens. A full disk or a crash can leave that file unfinished,
/// and sled 0.34 would then read it and report the whole store as corrupted.
fn remove_unfinished_snapshots(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "generating")
        {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

impl LogDatabase {
    /// Opens or creates the database in `dir`. A new database and its directory are durable on
    /// return. Blocks on I/O. If a previous process or handle still holds sled's file lock, waits
    /// for its release.
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        let io_error = |reason: String| StoreError::Io {
            dir: dir.to_owned(),
            reason,
        };
        let corruption_error = |reason: String| StoreError::Damaged {
            dir: dir.to_owned(),
            reason,
        };
        tenfour_metadata_client::dir::create_durably(dir)
            .map_err(|error| io_error(error.to_string()))?;
        wait_until_unlocked(&dir.join("db"));
        remove_unfinished_snapshots(dir).map_err(|error| io_error(error.to_string()))?;
        let config = sled::Config::default()
            .path(dir)
            .segment_size(SLED_SEGMENT_BYTES)
            .cache_capacity(SLED_CACHE_BYTES)
            .flush_every_ms(None)
            .print_profile_on_drop(false);
        let open_result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let db = config.open()?;
            let trees = (db.open_tree("log")?, db.open_tree("notes")?);
            sled::Result::Ok((db, trees))
        }));
        let (db, (log_tree, records_tree)) = match open_result {
            Ok(Ok(handles)) => handles,
            Ok(Err(sled::Error::Io(error))) => return Err(io_error(error.to_string())),
            Ok(Err(error)) => return Err(corruption_error(error.to_string())),
            Err(_) => {
                return Err(corruption_error(
                    "the storage engine (sled) panicked while opening the metadata database"
                        .to_owned(),
                ));
            }
        };
        let data_file = File::open(dir.join("db")).map_err(|error| io_error(error.to_string()))?;
        let archive_segments = Arc::new(SegmentFiles::open(dir));
        let database = Self {
            db,
            log_tree,
            records_tree,
            data_file,
            dir: dir.to_owned(),
            archive_segments,
        };
        database.flush_and_sync()?;
        database.check_no_blobs()?;
        // sled does not sync its configuration file. Without that file, the database would be
        // unreadable after a power failure.
        let config_path = dir.join("conf");
        for path in [config_path.as_path(), dir] {
            File::open(path)
                .and_then(|file| file.sync_all())
                .map_err(|error| io_error(error.to_string()))?;
        }
        Ok(database)
    }

    /// Makes all writes durable. Flushes sled, then calls `fdatasync`, because sled's flush does
    /// not.
    pub(crate) fn flush_and_sync(&self) -> Result<(), StoreError> {
        self.db.flush().map_err(|error| self.sled_error(&error))?;
        self.data_file
            .sync_data()
            .map_err(|error| self.io_error(&error))?;
        self.check_not_unlinked()
    }

    /// Fails if the database file has been unlinked, as when its directory was removed.
    pub(crate) fn check_not_unlinked(&self) -> Result<(), StoreError> {
        match self.data_file.metadata() {
            Ok(metadata) if metadata.nlink() == 0 => Err(self
                .io_error(&"the metadata database file or its directory was removed while in use")),
            Ok(_) => Ok(()),
            Err(error) => Err(self.io_error(&error)),
        }
    }

    pub(crate) fn free_disk_bytes(&self) -> io::Result<u64> {
        let stats = rustix::fs::fstatvfs(&self.data_file)?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Returns the sled handle, and a function that syncs the database file. Call that function
    /// after each flush. Metadata group 0 (the cluster configuration) needs these, because it
    /// stores its state machine tables in this database too.
    pub(crate) fn sled_handle_and_sync_fn(
        self: &Arc<Self>,
    ) -> (sled::Db, Arc<dyn Fn() -> io::Result<()> + Send + Sync>) {
        let database = Arc::clone(self);
        (
            self.db.clone(),
            Arc::new(move || database.data_file.sync_data()),
        )
    }

    /// Returns the files of the log archive, which keeps all groups' recently applied entries for
    /// lagging replicas.
    pub(super) fn archive_segments(&self) -> &Arc<SegmentFiles> {
        &self.archive_segments
    }

    pub(super) fn open_durability_marks(&self) -> io::Result<MarksFile> {
        MarksFile::open(&self.dir)
    }

    /// Fails if `blobs/` is not empty. sled stores oversized values there as separate files, and
    /// never syncs them.
    pub(crate) fn check_no_blobs(&self) -> Result<(), StoreError> {
        let blob_dir = self.dir.join("blobs");
        match fs::read_dir(&blob_dir) {
            Ok(mut files) => match files.next() {
                None => Ok(()),
                Some(_) => Err(self.corruption_error(format!(
                    "{} is not empty: the storage engine (sled) stored a large value there, and \
                     such values are not crash-safe because they are never synced",
                    blob_dir.display()
                ))),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(self.io_error(&error)),
        }
    }

    /// Writes an entry. It is not durable until [`LogDatabase::flush_and_sync`] returns.
    pub(crate) fn put_entry(
        &self,
        group_id: u16,
        index: u64,
        encoded_entry: &[u8],
    ) -> Result<(), StoreError> {
        let chunk_count = encoded_entry.len().div_ceil(CHUNK_BYTES).max(1);
        let mut chunks = encoded_entry.chunks(CHUNK_BYTES);
        for chunk_number in 0..chunk_count {
            let key = entry_key(group_id, index, chunk_number as u16);
            let mut payload = Vec::with_capacity(CHUNK_BYTES.min(encoded_entry.len()) + 2);
            if chunk_number == 0 {
                payload.extend_from_slice(&(chunk_count as u16).to_le_bytes());
            }
            payload.extend_from_slice(chunks.next().unwrap_or_default());
            self.log_tree
                .insert(key, prepend_checksum(&key, &payload))
                .map_err(|error| self.sled_error(&error))?;
        }
        Ok(())
    }

    /// Removes a group's entries in `start_index..end_index`, in one batch.
    pub(crate) fn remove_entries(
        &self,
        group_id: u16,
        start_index: u64,
        end_index: u64,
    ) -> Result<(), StoreError> {
        let mut batch = sled::Batch::default();
        for item in self
            .log_tree
            .range(entry_key(group_id, start_index, 0)..entry_key(group_id, end_index, 0))
            .rev()
        {
            let (key, _) = item.map_err(|error| self.sled_error(&error))?;
            batch.remove(key);
        }
        self.log_tree
            .apply_batch(batch)
            .map_err(|error| self.sled_error(&error))
    }

    /// Removes at most `max_chunks` chunks of the entries in `start_index..end_index`, oldest
    /// first. Returns whether any chunks remain in that range.
    pub(crate) fn purge_entry_chunks(
        &self,
        group_id: u16,
        start_index: u64,
        end_index: u64,
        max_chunks: usize,
    ) -> Result<bool, StoreError> {
        let chunks = self
            .log_tree
            .range(entry_key(group_id, start_index, 0)..entry_key(group_id, end_index, 0));
        for (removed_count, item) in chunks.enumerate() {
            let (key, _) = item.map_err(|error| self.sled_error(&error))?;
            if removed_count == max_chunks {
                return Ok(true);
            }
            self.log_tree
                .remove(key)
                .map_err(|error| self.sled_error(&error))?;
        }
        Ok(false)
    }

    /// Reads the stored entries in `start_index..end_index`, with their encoded sizes. Omits the
    /// final entry if some of its trailing chunks were never written.
    pub(crate) fn read_entries(
        &self,
        group_id: u16,
        start_index: u64,
        end_index: u64,
    ) -> Result<Vec<(Entry, usize)>, StoreError> {
        let mut entries = Vec::new();
        self.for_each_entry(group_id, start_index, end_index, |entry, encoded_len| {
            entries.push((entry, encoded_len));
        })?;
        Ok(entries)
    }

    /// Streaming version of [`LogDatabase::read_entries`].
    fn for_each_entry(
        &self,
        group_id: u16,
        start_index: u64,
        end_index: u64,
        mut visit: impl FnMut(Entry, usize),
    ) -> Result<(), StoreError> {
        let mut chunks = self
            .log_tree
            .range(entry_key(group_id, start_index, 0)..entry_key(group_id, end_index, 0));
        let mut expected_index = None;
        while let Some(item) = chunks.next() {
            let (key, value) = item.map_err(|error| self.sled_error(&error))?;
            let (_, index, first_chunk_number) = self.parse_entry_key(&key)?;
            if first_chunk_number != 0
                || expected_index.is_some_and(|expected_index| expected_index != index)
            {
                return Err(self.corruption_error(format!(
                    "metadata group {group_id}: data is missing at or before log entry {index}"
                )));
            }
            let payload = self.verify_checksum(&key, &value)?;
            let Some((chunk_count_bytes, first_chunk)) = payload.split_first_chunk::<2>() else {
                return Err(self.corruption_error(format!(
                    "metadata group {group_id}: log entry {index} is truncated"
                )));
            };
            let mut encoded_entry = first_chunk.to_vec();
            for chunk_number in 1..u16::from_le_bytes(*chunk_count_bytes) {
                let Some(item) = chunks.next() else {
                    return Ok(());
                };
                let (key, value) = item.map_err(|error| self.sled_error(&error))?;
                if self.parse_entry_key(&key)? != (group_id, index, chunk_number) {
                    return Err(self.corruption_error(format!(
                        "metadata group {group_id}: chunk {chunk_number} of log entry {index} is missing"
                    )));
                }
                encoded_entry.extend_from_slice(self.verify_checksum(&key, &value)?);
            }
            let entry: Entry = postcard::from_bytes(&encoded_entry).map_err(|_| {
                self.corruption_error(format!(
                    "metadata group {group_id}: failed to decode log entry {index}"
                ))
            })?;
            if entry.log_id.index != index {
                return Err(self.corruption_error(format!(
                    "metadata group {group_id}: the entry stored at index {index} has log index {}",
                    entry.log_id.index
                )));
            }
            expected_index = Some(index + 1);
            visit(entry, encoded_entry.len());
        }
        Ok(())
    }

    /// Loads and verifies the logs of all groups. Removes entries that a power failure left partly
    /// written. Such entries were never acknowledged.
    pub(crate) fn recover_logs(&self) -> Result<BTreeMap<u16, LoadedLog>, StoreError> {
        let mut logs_by_group: BTreeMap<u16, LoadedLog> = BTreeMap::new();
        for item in &self.records_tree {
            let (key, value) = item.map_err(|error| self.sled_error(&error))?;
            let payload = self.verify_checksum(&key, &value)?;
            let Some((group_id_bytes, [record_type])) = key.split_first_chunk::<2>() else {
                return Err(self.corruption_error(
                    "invalid key length in a Raft state record (vote, last purged entry or group \
                     departure)"
                        .to_owned(),
                ));
            };
            let group_id = u16::from_be_bytes(*group_id_bytes);
            if group_id == PROCESS_GROUP_ID {
                continue;
            }
            let decode_error = || {
                self.corruption_error(format!(
                    "metadata group {group_id}: failed to decode a Raft state record (vote, last \
                     purged entry or group departure)"
                ))
            };
            let log = logs_by_group.entry(group_id).or_default();
            match *record_type {
                VOTE_RECORD => {
                    log.vote = Some(postcard::from_bytes(payload).map_err(|_| decode_error())?);
                }
                PURGED_RECORD => {
                    log.last_purged =
                        Some(postcard::from_bytes(payload).map_err(|_| decode_error())?);
                }
                DEPARTURE_RECORD => {
                    log.departure =
                        Some(postcard::from_bytes(payload).map_err(|_| decode_error())?);
                }
                _ => return Err(decode_error()),
            }
        }
        let mut previous_group_id = None;
        while let Some(group_id) = self.next_group_with_entries(previous_group_id)? {
            logs_by_group.entry(group_id).or_default();
            previous_group_id = Some(group_id);
        }
        for (&group_id, log) in &mut logs_by_group {
            let first_unpurged_index = log.last_purged.map_or(0, |purged_id| purged_id.index + 1);
            self.remove_entries(group_id, 0, first_unpurged_index)?;
            let mut first_index = None;
            let mut last_log_id = None;
            self.for_each_entry(
                group_id,
                first_unpurged_index,
                u64::MAX,
                |entry, encoded_len| {
                    first_index.get_or_insert(entry.log_id.index);
                    last_log_id = Some(entry.log_id);
                    log.recent_entries.push(entry, encoded_len);
                    log.recent_entries.evict_to_limit();
                },
            )?;
            log.last_log_id = last_log_id;
            if let (Some(purged_id), Some(first_index)) = (log.last_purged, first_index)
                && first_index != purged_id.index + 1
            {
                return Err(self.corruption_error(format!(
                    "metadata group {group_id}: log entries are missing after the last purged entry {purged_id}"
                )));
            }
            let end_index = last_log_id.map_or(first_unpurged_index, |log_id| log_id.index + 1);
            self.remove_entries(group_id, end_index, u64::MAX)?;
        }
        MarksFile::open(&self.dir)
            .map_err(|error| self.io_error(&error))?
            .check_no_data_lost(&self.dir, &logs_by_group)?;
        self.flush_and_sync()?;
        Ok(logs_by_group)
    }

    fn next_group_with_entries(
        &self,
        previous_group_id: Option<u16>,
    ) -> Result<Option<u16>, StoreError> {
        let first_group_id = match previous_group_id {
            None => 0,
            Some(u16::MAX) => return Ok(None),
            Some(group_id) => group_id + 1,
        };
        let Some(item) = self
            .log_tree
            .range(entry_key(first_group_id, 0, 0)..)
            .next()
        else {
            return Ok(None);
        };
        let (key, _) = item.map_err(|error| self.sled_error(&error))?;
        Ok(Some(self.parse_entry_key(&key)?.0))
    }

    pub(crate) fn put_vote(&self, group_id: u16, vote: &Vote) -> Result<(), StoreError> {
        self.put_record(group_id, VOTE_RECORD, vote)
    }

    pub(crate) fn put_last_purged(
        &self,
        group_id: u16,
        last_purged: &LogId,
    ) -> Result<(), StoreError> {
        self.put_record(group_id, PURGED_RECORD, last_purged)
    }

    pub(crate) fn put_departure(
        &self,
        group_id: u16,
        departure: &Departure,
    ) -> Result<(), StoreError> {
        self.put_record(group_id, DEPARTURE_RECORD, departure)
    }

    /// Loads the vote and the departure record of a group that this replica has left. Nothing else
    /// remains of such a group.
    pub(crate) fn load_departed_group(&self, group_id: u16) -> Result<LoadedLog, StoreError> {
        let vote = self.get_record(group_id, VOTE_RECORD)?;
        let departure = self.get_record(group_id, DEPARTURE_RECORD)?;
        Ok(LoadedLog {
            vote,
            departure,
            ..LoadedLog::default()
        })
    }

    /// Removes a group's log but keeps its vote.
    pub(crate) fn remove_log(&self, group_id: u16) -> Result<(), StoreError> {
        self.records_tree
            .remove(record_key(group_id, PURGED_RECORD))
            .map_err(|error| self.sled_error(&error))?;
        self.remove_entries(group_id, 0, u64::MAX)
    }

    pub(crate) fn put_record<T: serde::Serialize>(
        &self,
        group_id: u16,
        record_type: u8,
        value: &T,
    ) -> Result<(), StoreError> {
        let key = record_key(group_id, record_type);
        let payload = postcard::to_stdvec(value).map_err(|error| self.io_error(&error))?;
        self.records_tree
            .insert(key, prepend_checksum(&key, &payload))
            .map(drop)
            .map_err(|error| self.sled_error(&error))
    }

    pub(crate) fn get_record<T: serde::de::DeserializeOwned>(
        &self,
        group_id: u16,
        record_type: u8,
    ) -> Result<Option<T>, StoreError> {
        let key = record_key(group_id, record_type);
        let Some(value) = self
            .records_tree
            .get(key)
            .map_err(|error| self.sled_error(&error))?
        else {
            return Ok(None);
        };
        let payload = self.verify_checksum(&key, &value)?;
        postcard::from_bytes(payload).map(Some).map_err(|_| {
            self.corruption_error("failed to decode a Raft state or identity record".to_owned())
        })
    }

    /// Returns `true` if no group has any log entry or record, such as a vote. Records under
    /// `PROCESS_GROUP_ID` do not count.
    pub(crate) fn has_no_raft_state(&self) -> Result<bool, StoreError> {
        let group_record_keys = self.records_tree.iter().keys().filter(
            |key| !matches!(key, Ok(key) if key.starts_with(&PROCESS_GROUP_ID.to_be_bytes())),
        );
        let first_key = group_record_keys
            .chain(self.log_tree.iter().keys())
            .next()
            .transpose()
            .map_err(|error| self.sled_error(&error))?;
        Ok(first_key.is_none())
    }

    fn parse_entry_key(&self, key: &[u8]) -> Result<(u16, u64, u16), StoreError> {
        let bytes: [u8; ENTRY_KEY_BYTES] = key.try_into().map_err(|_| {
            self.corruption_error(
                "the database key of a Raft log entry has an invalid length".to_owned(),
            )
        })?;
        let [
            group_high,
            group_low,
            index_bytes @ ..,
            chunk_high,
            chunk_low,
        ] = bytes;
        Ok((
            u16::from_be_bytes([group_high, group_low]),
            u64::from_be_bytes(index_bytes),
            u16::from_be_bytes([chunk_high, chunk_low]),
        ))
    }

    fn verify_checksum<'a>(&self, key: &[u8], value: &'a [u8]) -> Result<&'a [u8], StoreError> {
        let (crc, payload) = value.split_first_chunk::<CRC_BYTES>().ok_or_else(|| {
            self.corruption_error(
                "a value in the Raft log store is too short to hold its checksum".to_owned(),
            )
        })?;
        if *crc == checksum(key, payload) {
            Ok(payload)
        } else {
            Err(self.corruption_error(format!(
                "checksum mismatch in a value in the Raft log store (key {key:02x?})"
            )))
        }
    }

    fn sled_error(&self, error: &sled::Error) -> StoreError {
        match error {
            sled::Error::Corruption { .. } => self.corruption_error(error.to_string()),
            _ => self.io_error(error),
        }
    }

    fn io_error(&self, error: &dyn std::fmt::Display) -> StoreError {
        StoreError::Io {
            dir: self.dir.clone(),
            reason: error.to_string(),
        }
    }

    fn corruption_error(&self, reason: String) -> StoreError {
        StoreError::Damaged {
            dir: self.dir.clone(),
            reason,
        }
    }
}

fn entry_key(group_id: u16, index: u64, chunk_number: u16) -> [u8; ENTRY_KEY_BYTES] {
    let mut key = [0; ENTRY_KEY_BYTES];
    let packed_key =
        (u128::from(group_id) << 80) | (u128::from(index) << 16) | u128::from(chunk_number);
    key.copy_from_slice(&packed_key.to_be_bytes()[16 - ENTRY_KEY_BYTES..]);
    key
}

fn record_key(group_id: u16, record_type: u8) -> [u8; 3] {
    let [group_high, group_low] = group_id.to_be_bytes();
    [group_high, group_low, record_type]
}

fn prepend_checksum(key: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(CRC_BYTES + payload.len());
    value.extend_from_slice(&checksum(key, payload));
    value.extend_from_slice(payload);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_snapshot_is_not_taken_for_damage() {
        let dir = tempfile::tempdir().unwrap();
        drop(LogDatabase::open(dir.path()).unwrap());
        std::fs::write(dir.path().join("snap.00000000FFFF0000.generating"), "").unwrap();
        LogDatabase::open(dir.path()).unwrap();
    }
}
