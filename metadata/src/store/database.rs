//! The sled database, with the extra syncs and checks that make acknowledged writes durable.
//!
//! On-disk layout: tree `log` maps (group, index, chunk) to a chunk of an entry, and tree `notes`
//! (the `records` field) maps (group, name) to a small record. Numbers in keys are big-endian. Each
//! value starts with the CRC-32C of the key and the rest of the value. In an entry's first chunk,
//! the chunk count follows the CRC.

use crate::raft_types::{Entry, LogId, Vote};
use crate::store::StoreError;
use crate::store::archive::Segments;
use crate::store::checksum::{CRC_BYTES, checksum};
use crate::store::loaded::{Departure, LoadedLog};
use crate::store::lock::wait_until_free;
use crate::store::mark::Marks;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tenfour_types::limits::SLED_VALUE_BYTES_MAX;

const SEGMENT_BYTES: usize = 16 << 20;
const CACHE_BYTES: u64 = 16 << 20;
/// Maximum entry bytes per value. Leaves space for the key, the CRC and sled's own headers.
pub(crate) const CHUNK_BYTES: usize = SLED_VALUE_BYTES_MAX - 64;
const KEY_BYTES: usize = 12;

/// Record name for a group's vote.
const VOTE: u8 = b'v';
/// Record name for a group's last purged log id.
const PURGED: u8 = b'p';
/// Record name for the `Departure` of a group that the replica has left.
const DEPARTURE: u8 = b'l';
/// Pseudo group id for process-wide records.
pub(crate) const PROCESS_GROUP_ID: u16 = u16::MAX;

pub(crate) struct Database {
    db: sled::Db,
    log: sled::Tree,
    records: sled::Tree,
    /// The file that sled appends to. Synced after each sled flush.
    file: File,
    dir: PathBuf,
    archive: Arc<Segments>,
}

impl Database {
    /// Opens or creates the database in `dir`. A new database and its directory are durable on
    /// return. Blocking; also waits for the previous owner to release the lock.
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        let failed = |reason: String| StoreError::Failed {
            dir: dir.to_owned(),
            reason,
        };
        let damaged = |reason: String| StoreError::Damaged {
            dir: dir.to_owned(),
            reason,
        };
        tenfour_metadata_client::dir::create(dir).map_err(|error| failed(error.to_string()))?;
        wait_until_free(&dir.join("db"));
        let config = sled::Config::default()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .print_profile_on_drop(false);
        let opened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let db = config.open()?;
            let trees = (db.open_tree("log")?, db.open_tree("notes")?);
            sled::Result::Ok((db, trees))
        }));
        let (db, (log, records)) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(sled::Error::Io(error))) => return Err(failed(error.to_string())),
            Ok(Err(error)) => return Err(damaged(error.to_string())),
            Err(_) => return Err(damaged("sled failed to read it".to_owned())),
        };
        let file = File::open(dir.join("db")).map_err(|error| failed(error.to_string()))?;
        let archive = Arc::new(Segments::open(dir));
        let this = Self {
            db,
            log,
            records,
            file,
            dir: dir.to_owned(),
            archive,
        };
        this.persist()?;
        this.check_blobs()?;
        // sled does not sync its configuration file, without which the database is unreadable after
        // a power failure.
        let config_file = dir.join("conf");
        for path in [config_file.as_path(), dir] {
            File::open(path)
                .and_then(|opened| opened.sync_all())
                .map_err(|error| failed(error.to_string()))?;
        }
        Ok(this)
    }

    /// Makes all writes durable: flushes sled, then calls `fdatasync`, which sled omits.
    pub(crate) fn persist(&self) -> Result<(), StoreError> {
        self.db.flush().map_err(|error| self.sled_error(&error))?;
        self.file
            .sync_data()
            .map_err(|error| self.io_error(&error))?;
        self.check_dir_exists()
    }

    /// Fails if the database directory has been removed.
    pub(crate) fn check_dir_exists(&self) -> Result<(), StoreError> {
        match self.file.metadata() {
            Ok(metadata) if metadata.nlink() == 0 => {
                Err(self.io_error(&"its directory was removed"))
            }
            Ok(_) => Ok(()),
            Err(error) => Err(self.io_error(&error)),
        }
    }

    pub(crate) fn free_disk_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Returns the sled handle and a function that makes its flushes durable, for the tables of
    /// group 0, which share this database.
    pub(crate) fn shared_handle(
        self: &Arc<Self>,
    ) -> (sled::Db, Arc<dyn Fn() -> io::Result<()> + Send + Sync>) {
        let this = Arc::clone(self);
        (self.db.clone(), Arc::new(move || this.file.sync_data()))
    }

    /// Returns the archive of recently applied entries of all groups.
    pub(super) fn archive(&self) -> &Arc<Segments> {
        &self.archive
    }

    pub(super) fn marks(&self) -> io::Result<Marks> {
        Marks::open(&self.dir)
    }

    /// Fails if `blobs/` is not empty, because values stored there are never synced.
    pub(crate) fn check_blobs(&self) -> Result<(), StoreError> {
        let blobs = self.dir.join("blobs");
        match fs::read_dir(&blobs) {
            Ok(mut files) => match files.next() {
                None => Ok(()),
                Some(_) => Err(self.damage_error(format!(
                    "{} is not empty: sled stored a value outside its log",
                    blobs.display()
                ))),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(self.io_error(&error)),
        }
    }

    /// Writes an entry. It is not durable until [`Database::persist`] returns.
    pub(crate) fn put_entry(&self, group: u16, index: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let chunks = bytes.len().div_ceil(CHUNK_BYTES).max(1);
        let mut parts = bytes.chunks(CHUNK_BYTES);
        for chunk in 0..chunks {
            let key = entry_key(group, index, chunk as u16);
            let mut rest = Vec::with_capacity(CHUNK_BYTES.min(bytes.len()) + 2);
            if chunk == 0 {
                rest.extend_from_slice(&(chunks as u16).to_le_bytes());
            }
            rest.extend_from_slice(parts.next().unwrap_or_default());
            self.log
                .insert(key, prepend_checksum(&key, &rest))
                .map_err(|error| self.sled_error(&error))?;
        }
        Ok(())
    }

    /// Removes a group's entries `from..to` in one batch.
    pub(crate) fn remove_entries(&self, group: u16, from: u64, to: u64) -> Result<(), StoreError> {
        let mut batch = sled::Batch::default();
        for item in self
            .log
            .range(entry_key(group, from, 0)..entry_key(group, to, 0))
            .rev()
        {
            let (key, _) = item.map_err(|error| self.sled_error(&error))?;
            batch.remove(key);
        }
        self.log
            .apply_batch(batch)
            .map_err(|error| self.sled_error(&error))
    }

    /// Removes at most `limit` chunks of the entries `from..to`, oldest first. Returns whether any
    /// remain.
    pub(crate) fn purge_batch(
        &self,
        group: u16,
        from: u64,
        to: u64,
        limit: usize,
    ) -> Result<bool, StoreError> {
        let purged = self
            .log
            .range(entry_key(group, from, 0)..entry_key(group, to, 0));
        for (count, item) in purged.enumerate() {
            let (key, _) = item.map_err(|error| self.sled_error(&error))?;
            if count == limit {
                return Ok(true);
            }
            self.log
                .remove(key)
                .map_err(|error| self.sled_error(&error))?;
        }
        Ok(false)
    }

    /// Reads the stored entries in `from..to`, omitting an incomplete final entry.
    pub(crate) fn read_entries(
        &self,
        group: u16,
        from: u64,
        to: u64,
    ) -> Result<Vec<(Entry, usize)>, StoreError> {
        let mut entries = Vec::new();
        self.for_each_entry(group, from, to, |entry, bytes| entries.push((entry, bytes)))?;
        Ok(entries)
    }

    /// Streaming version of [`Database::read_entries`].
    fn for_each_entry(
        &self,
        group: u16,
        from: u64,
        to: u64,
        mut visit: impl FnMut(Entry, usize),
    ) -> Result<(), StoreError> {
        let mut chunks = self
            .log
            .range(entry_key(group, from, 0)..entry_key(group, to, 0));
        let mut expected = None;
        while let Some(item) = chunks.next() {
            let (key, value) = item.map_err(|error| self.sled_error(&error))?;
            let (_, index, chunk) = self.parse_key(&key)?;
            if chunk != 0 || expected.is_some_and(|expected| expected != index) {
                return Err(self.damage_error(format!(
                    "group {group}: a chunk of entry {index} is missing"
                )));
            }
            let rest = self.verify_checksum(&key, &value)?;
            let Some((count, head)) = rest.split_first_chunk::<2>() else {
                return Err(self.damage_error(format!("group {group}: entry {index} is truncated")));
            };
            let mut bytes = head.to_vec();
            for number in 1..u16::from_le_bytes(*count) {
                let Some(item) = chunks.next() else {
                    return Ok(());
                };
                let (key, value) = item.map_err(|error| self.sled_error(&error))?;
                if self.parse_key(&key)? != (group, index, number) {
                    return Err(self.damage_error(format!(
                        "group {group}: chunk {number} of entry {index} is missing"
                    )));
                }
                bytes.extend_from_slice(self.verify_checksum(&key, &value)?);
            }
            let entry: Entry = postcard::from_bytes(&bytes).map_err(|_| {
                self.damage_error(format!("group {group}: failed to decode entry {index}"))
            })?;
            if entry.log_id.index != index {
                return Err(self.damage_error(format!(
                    "group {group}: entry {index} has log index {}",
                    entry.log_id.index
                )));
            }
            expected = Some(index + 1);
            visit(entry, bytes.len());
        }
        Ok(())
    }

    /// Loads and verifies all groups. Removes partial, unacknowledged entries left by a power
    /// failure.
    pub(crate) fn load(&self) -> Result<BTreeMap<u16, LoadedLog>, StoreError> {
        let mut groups: BTreeMap<u16, LoadedLog> = BTreeMap::new();
        for item in &self.records {
            let (key, value) = item.map_err(|error| self.sled_error(&error))?;
            let rest = self.verify_checksum(&key, &value)?;
            let Some((group, [name])) = key.split_first_chunk::<2>() else {
                return Err(self.damage_error("record with an unknown name".to_owned()));
            };
            let group = u16::from_be_bytes(*group);
            if group == PROCESS_GROUP_ID {
                continue;
            }
            let malformed =
                || self.damage_error(format!("group {group}: failed to decode a record"));
            let loaded = groups.entry(group).or_default();
            match *name {
                VOTE => loaded.vote = Some(postcard::from_bytes(rest).map_err(|_| malformed())?),
                PURGED => {
                    loaded.purged = Some(postcard::from_bytes(rest).map_err(|_| malformed())?);
                }
                DEPARTURE => {
                    loaded.departure = Some(postcard::from_bytes(rest).map_err(|_| malformed())?);
                }
                _ => return Err(malformed()),
            }
        }
        let mut after = None;
        while let Some(group) = self.next_group(after)? {
            groups.entry(group).or_default();
            after = Some(group);
        }
        for (&group, loaded) in &mut groups {
            let first = loaded.purged.map_or(0, |purged| purged.index + 1);
            self.remove_entries(group, 0, first)?;
            let (mut first_index, mut last) = (None, None);
            self.for_each_entry(group, first, u64::MAX, |entry, bytes| {
                first_index.get_or_insert(entry.log_id.index);
                last = Some(entry.log_id);
                loaded.recent.push(entry, bytes);
                loaded.recent.shrink();
            })?;
            loaded.last = last;
            if let (Some(purged), Some(first_index)) = (loaded.purged, first_index)
                && first_index != purged.index + 1
            {
                return Err(self.damage_error(format!(
                    "group {group}: the entries after {purged} are missing"
                )));
            }
            let end = last.map_or(first, |last| last.index + 1);
            self.remove_entries(group, end, u64::MAX)?;
        }
        Marks::open(&self.dir)
            .map_err(|error| self.io_error(&error))?
            .check(&self.dir, &groups)?;
        self.persist()?;
        Ok(groups)
    }

    fn next_group(&self, after: Option<u16>) -> Result<Option<u16>, StoreError> {
        let from = match after {
            None => 0,
            Some(u16::MAX) => return Ok(None),
            Some(group) => group + 1,
        };
        let Some(item) = self.log.range(entry_key(from, 0, 0)..).next() else {
            return Ok(None);
        };
        let (key, _) = item.map_err(|error| self.sled_error(&error))?;
        Ok(Some(self.parse_key(&key)?.0))
    }

    pub(crate) fn put_vote(&self, group: u16, vote: &Vote) -> Result<(), StoreError> {
        self.put_record(group, VOTE, vote)
    }

    pub(crate) fn put_purged(&self, group: u16, purged: &LogId) -> Result<(), StoreError> {
        self.put_record(group, PURGED, purged)
    }

    pub(crate) fn put_departure(
        &self,
        group: u16,
        departure: &Departure,
    ) -> Result<(), StoreError> {
        self.put_record(group, DEPARTURE, departure)
    }

    /// Loads what remains of a group that the replica has left: its vote and departure record.
    pub(crate) fn load_departed(&self, group: u16) -> Result<LoadedLog, StoreError> {
        let (vote, departure) = (
            self.get_record(group, VOTE)?,
            self.get_record(group, DEPARTURE)?,
        );
        Ok(LoadedLog {
            vote,
            departure,
            ..LoadedLog::default()
        })
    }

    /// Removes a group's log but keeps its vote.
    pub(crate) fn remove_log(&self, group: u16) -> Result<(), StoreError> {
        self.records
            .remove(record_key(group, PURGED))
            .map_err(|error| self.sled_error(&error))?;
        self.remove_entries(group, 0, u64::MAX)
    }

    pub(crate) fn put_record<T: serde::Serialize>(
        &self,
        group: u16,
        name: u8,
        value: &T,
    ) -> Result<(), StoreError> {
        let key = record_key(group, name);
        let rest = postcard::to_stdvec(value).map_err(|error| self.io_error(&error))?;
        self.records
            .insert(key, prepend_checksum(&key, &rest))
            .map(drop)
            .map_err(|error| self.sled_error(&error))
    }

    pub(crate) fn get_record<T: serde::de::DeserializeOwned>(
        &self,
        group: u16,
        name: u8,
    ) -> Result<Option<T>, StoreError> {
        let key = record_key(group, name);
        let Some(value) = self
            .records
            .get(key)
            .map_err(|error| self.sled_error(&error))?
        else {
            return Ok(None);
        };
        let rest = self.verify_checksum(&key, &value)?;
        postcard::from_bytes(rest)
            .map(Some)
            .map_err(|_| self.damage_error("failed to decode a record".to_owned()))
    }

    /// Returns `true` if no group has a vote or an entry.
    pub(crate) fn is_unused(&self) -> Result<bool, StoreError> {
        let group_keys = self.records.iter().keys().filter(
            |key| !matches!(key, Ok(key) if key.starts_with(&PROCESS_GROUP_ID.to_be_bytes())),
        );
        let first_key = group_keys
            .chain(self.log.iter().keys())
            .next()
            .transpose()
            .map_err(|error| self.sled_error(&error))?;
        Ok(first_key.is_none())
    }

    fn parse_key(&self, key: &[u8]) -> Result<(u16, u64, u16), StoreError> {
        let bytes: [u8; KEY_BYTES] = key
            .try_into()
            .map_err(|_| self.damage_error("invalid key length".to_owned()))?;
        let [a, b, index @ .., y, z] = bytes;
        Ok((
            u16::from_be_bytes([a, b]),
            u64::from_be_bytes(index),
            u16::from_be_bytes([y, z]),
        ))
    }

    fn verify_checksum<'a>(&self, key: &[u8], value: &'a [u8]) -> Result<&'a [u8], StoreError> {
        let (crc, rest) = value
            .split_first_chunk::<CRC_BYTES>()
            .ok_or_else(|| self.damage_error("truncated value".to_owned()))?;
        if *crc == checksum(key, rest) {
            Ok(rest)
        } else {
            Err(self.damage_error(format!("checksum mismatch (key {key:02x?})")))
        }
    }

    fn sled_error(&self, error: &sled::Error) -> StoreError {
        match error {
            sled::Error::Corruption { .. } => self.damage_error(error.to_string()),
            _ => self.io_error(error),
        }
    }

    fn io_error(&self, error: &dyn std::fmt::Display) -> StoreError {
        StoreError::Failed {
            dir: self.dir.clone(),
            reason: error.to_string(),
        }
    }

    fn damage_error(&self, reason: String) -> StoreError {
        StoreError::Damaged {
            dir: self.dir.clone(),
            reason,
        }
    }
}

fn entry_key(group: u16, index: u64, chunk: u16) -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    let number = (u128::from(group) << 80) | (u128::from(index) << 16) | u128::from(chunk);
    key.copy_from_slice(&number.to_be_bytes()[16 - KEY_BYTES..]);
    key
}

fn record_key(group: u16, name: u8) -> [u8; 3] {
    let [a, b] = group.to_be_bytes();
    [a, b, name]
}

fn prepend_checksum(key: &[u8], rest: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(CRC_BYTES + rest.len());
    value.extend_from_slice(&checksum(key, rest));
    value.extend_from_slice(rest);
    value
}
