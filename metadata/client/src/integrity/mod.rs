//! Verifies checksums that fjall 3 writes but never checks itself. This runs before the database is
//! opened.
//!
//! A table is an SST file, and a table list is the file that names a keyspace's current tables.
//! Both have a checksum over their metadata. If a table list is damaged, fjall silently omits
//! tables. If a length field is damaged, fjall tries to allocate that much memory, which crashes
//! the process at every start.
//!
//! ```text
//! keyspaces/N/current    list number u64 | list XXH3 u128 | 0 u8
//! keyspaces/N/vNUMBER    the list
//! any list or table      ... | contents | "SFA!" | 1 u8 | 0 u8 | contents XXH3 u128 | contents offset u64 | contents length u64
//! contents               "TOC!" | sections u32 | (offset u64 | length u64 | name length u16 | name)*
//! section "tables"       levels u8 | (runs u8 | (tables u32 | (number u64 | 25 bytes)*)*)*
//! ```

pub mod journal;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_128;

const TRAILER_BYTES: u64 = 38;
const TRAILER_MAGIC: &[u8] = b"SFA!\x01\0";
/// Far larger than any valid table of contents.
const TABLE_OF_CONTENTS_BYTES_MAX: u64 = 1 << 20;

/// Verifies the checksum of each table list, and of the table of contents in each listed SST file.
/// Blocking.
///
/// Unlisted SST files are ignored. They are half-written leftovers of a power cut, and fjall
/// removes them.
pub fn check_tables(database_dir: &Path) -> io::Result<()> {
    for keyspace_dir in list_dir(&database_dir.join("keyspaces"))? {
        let table_ids = read_verified_table_list(&keyspace_dir)?;
        let is_listed = |table_path: &&PathBuf| {
            let table_id = table_path
                .file_name()
                .and_then(|name| name.to_str()?.parse().ok());
            table_id.is_some_and(|table_id| table_ids.contains(&table_id))
        };
        let table_paths = list_dir(&keyspace_dir.join("tables"))?;
        table_paths
            .iter()
            .filter(is_listed)
            .try_for_each(|table_path| check_table_of_contents(table_path))?;
    }
    Ok(())
}

/// Returns the paths in a directory, or an empty list if the directory does not exist.
fn list_dir(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Verifies a keyspace's table list, and returns the table ids in it.
fn read_verified_table_list(keyspace_dir: &Path) -> io::Result<BTreeSet<u64>> {
    let current_file_bytes = match fs::read(keyspace_dir.join("current")) {
        // There is no `current` file if the keyspace was still being created.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        read_result => read_result?,
    };
    let Some((list_number_bytes, rest)) = current_file_bytes.split_first_chunk() else {
        return Err(corruption_error(keyspace_dir));
    };
    let Some((checksum, [0])) = rest.split_first_chunk() else {
        return Err(corruption_error(keyspace_dir));
    };
    let list_path = keyspace_dir.join(format!("v{}", u64::from_le_bytes(*list_number_bytes)));
    let list_bytes = fs::read(&list_path)?;
    let is_intact = xxh3_128(&list_bytes) == u128::from_le_bytes(*checksum);
    is_intact
        .then(|| parse_table_ids(&list_bytes))
        .flatten()
        .ok_or_else(|| corruption_error(&list_path))
}

fn parse_table_ids(list_bytes: &[u8]) -> Option<BTreeSet<u64>> {
    let trailer = list_bytes.get(list_bytes.len().checked_sub(TRAILER_BYTES as usize)?..)?;
    let toc_offset = trailer
        .strip_prefix(TRAILER_MAGIC)?
        .get(16..)?
        .first_chunk()?;
    let mut section_entries = list_bytes
        .get(u64::from_le_bytes(*toc_offset) as usize..)?
        .strip_prefix(b"TOC!")?;
    let mut tables_section: &[u8] = &[];
    for _ in 0..u32::from_le_bytes(take_array(&mut section_entries)?) {
        let section_offset = u64::from_le_bytes(take_array(&mut section_entries)?);
        let section_len = u64::from_le_bytes(take_array(&mut section_entries)?);
        let name_len = u16::from_le_bytes(take_array(&mut section_entries)?);
        let (name, rest) = section_entries.split_at_checked(name_len.into())?;
        if name == b"tables" {
            tables_section = list_bytes
                .get(section_offset as usize..)?
                .get(..section_len as usize)?;
        }
        section_entries = rest;
    }
    let mut table_ids = BTreeSet::new();
    let [level_count] = take_array(&mut tables_section)?;
    for _ in 0..level_count {
        let [run_count] = take_array(&mut tables_section)?;
        for _ in 0..run_count {
            for _ in 0..u32::from_le_bytes(take_array(&mut tables_section)?) {
                table_ids.insert(u64::from_le_bytes(take_array(&mut tables_section)?));
                take_array::<25>(&mut tables_section)?;
            }
        }
    }
    Some(table_ids)
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (array, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*array)
}

fn check_table_of_contents(table_path: &Path) -> io::Result<()> {
    let file = File::open(table_path)?;
    let Some(trailer_offset) = file.metadata()?.len().checked_sub(TRAILER_BYTES) else {
        return Ok(());
    };
    let mut trailer = [0; TRAILER_BYTES as usize];
    file.read_exact_at(&mut trailer, trailer_offset)?;
    // If the magic number is missing, fjall reports the error itself when it opens the table.
    let Some(trailer_fields) = trailer.strip_prefix(TRAILER_MAGIC) else {
        return Ok(());
    };
    let Some((checksum, after_checksum)) = trailer_fields.split_first_chunk() else {
        return Ok(());
    };
    let Some((offset_bytes, _)) = after_checksum.split_first_chunk() else {
        return Ok(());
    };
    let toc_offset = u64::from_le_bytes(*offset_bytes);
    let toc_len = trailer_offset
        .checked_sub(toc_offset)
        .filter(|toc_len| *toc_len <= TABLE_OF_CONTENTS_BYTES_MAX);
    let mut toc_bytes = vec![0; toc_len.ok_or_else(|| corruption_error(table_path))? as usize];
    file.read_exact_at(&mut toc_bytes, toc_offset)?;
    match xxh3_128(&toc_bytes) == u128::from_le_bytes(*checksum) {
        true => Ok(()),
        false => Err(corruption_error(table_path)),
    }
}

fn corruption_error(path: &Path) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("the database file {} is damaged", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use fjall::{Database, KeyspaceCreateOptions};

    #[test]
    fn intact_files_pass_and_flipped_bit_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        check_tables(dir.path()).unwrap();
        for round in 0..3 {
            let database = Database::builder(dir.path()).open().unwrap();
            let keyspace = database
                .keyspace("rows", KeyspaceCreateOptions::default)
                .unwrap();
            (0..500).for_each(|key| {
                keyspace
                    .insert(format!("{key}"), format!("{round}"))
                    .unwrap();
            });
            keyspace.rotate_memtable_and_wait().unwrap();
            drop((keyspace, database));
            check_tables(dir.path()).unwrap();
        }
        let keyspace_dir = dir.path().join("keyspaces/1");
        let current_file_bytes = fs::read(keyspace_dir.join("current")).unwrap();
        let list_path = keyspace_dir.join(format!("v{}", current_file_bytes[0]));
        let table_path = list_dir(&keyspace_dir.join("tables")).unwrap().remove(0);
        for (path, corruptible_tail_len) in [(&list_path, 0), (&table_path, 60)] {
            let original_bytes = fs::read(path).unwrap();
            let first_offset = if corruptible_tail_len == 0 {
                0
            } else {
                original_bytes.len() - corruptible_tail_len
            };
            for offset in (first_offset..original_bytes.len()).filter(|offset| {
                corruptible_tail_len == 0
                    || !is_unchecked_trailer_byte(original_bytes.len() - offset)
            }) {
                let mut corrupted_bytes = original_bytes.clone();
                corrupted_bytes[offset] ^= 1;
                fs::write(path, corrupted_bytes).unwrap();
                assert!(
                    check_tables(dir.path()).is_err(),
                    "{} at {offset}",
                    path.display()
                );
            }
            fs::write(path, original_bytes).unwrap();
        }
        let mut half_written_table = fs::read(&table_path).unwrap();
        let toc_offset = half_written_table.len() - 60;
        half_written_table[toc_offset..toc_offset + 8].fill(0);
        fs::write(table_path.with_file_name("77"), half_written_table).unwrap();
        check_tables(dir.path())
            .expect("a damaged table that is not in the table list should be ignored");
    }

    /// Whether the byte at this distance from the end of a table is in a trailer field that
    /// `check_tables` skips. Those fields are the magic number, the versions, and the length of the
    /// table of contents. fjall either checks them itself or does not use them.
    fn is_unchecked_trailer_byte(offset_from_end: usize) -> bool {
        offset_from_end <= 8 || (33..=38).contains(&offset_from_end)
    }
}
