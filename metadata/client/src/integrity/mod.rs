//! Checks a fjall database's files before opening it, since fjall 3 does not verify these checksums
//! itself.
//!
//! Each table and each table list has a checksum over its own metadata. fjall trusts a damaged
//! list, and silently omits tables. It also allocates as much memory as a damaged length field
//! specifies, which crashes the process at every start.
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
const CONTENTS_BYTES_MAX: u64 = 1 << 20;

/// Verifies the checksums of the table lists, and of each listed table's table of contents.
/// Unlisted tables are ignored: a power cut leaves them half written, and fjall removes them.
/// Blocking.
pub fn check_tables(database: &Path) -> io::Result<()> {
    for keyspace in list_dir(&database.join("keyspaces"))? {
        let table_ids = check_table_list(&keyspace)?;
        let is_listed = |table: &&PathBuf| {
            let number = table
                .file_name()
                .and_then(|name| name.to_str()?.parse().ok());
            number.is_some_and(|number| table_ids.contains(&number))
        };
        let tables = list_dir(&keyspace.join("tables"))?;
        tables
            .iter()
            .filter(is_listed)
            .try_for_each(|table| check_table_of_contents(table))?;
    }
    Ok(())
}

/// Lists a directory; empty if it does not exist.
fn list_dir(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Verifies a keyspace's table list, and returns the table ids in it.
fn check_table_list(keyspace: &Path) -> io::Result<BTreeSet<u64>> {
    let current = match fs::read(keyspace.join("current")) {
        // The keyspace was still being created.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        current => current?,
    };
    let Some((number, checksum)) = current.split_first_chunk() else {
        return Err(corruption_error(keyspace));
    };
    let Some((checksum, [0])) = checksum.split_first_chunk() else {
        return Err(corruption_error(keyspace));
    };
    let list = keyspace.join(format!("v{}", u64::from_le_bytes(*number)));
    let bytes = fs::read(&list)?;
    let is_intact = xxh3_128(&bytes) == u128::from_le_bytes(*checksum);
    is_intact
        .then(|| parse_table_ids(&bytes))
        .flatten()
        .ok_or_else(|| corruption_error(&list))
}

/// Returns the table ids in a list.
fn parse_table_ids(list: &[u8]) -> Option<BTreeSet<u64>> {
    let trailer = list.get(list.len().checked_sub(TRAILER_BYTES as usize)?..)?;
    let start = trailer
        .strip_prefix(TRAILER_MAGIC)?
        .get(16..)?
        .first_chunk()?;
    let mut sections = list
        .get(u64::from_le_bytes(*start) as usize..)?
        .strip_prefix(b"TOC!")?;
    let mut tables: &[u8] = &[];
    for _ in 0..u32::from_le_bytes(take_array(&mut sections)?) {
        let (start, length) = (
            u64::from_le_bytes(take_array(&mut sections)?),
            u64::from_le_bytes(take_array(&mut sections)?),
        );
        let name_bytes = u16::from_le_bytes(take_array(&mut sections)?);
        let (name, rest) = sections.split_at_checked(name_bytes.into())?;
        if name == b"tables" {
            tables = list.get(start as usize..)?.get(..length as usize)?;
        }
        sections = rest;
    }
    let mut table_ids = BTreeSet::new();
    let [level_count] = take_array(&mut tables)?;
    for _ in 0..level_count {
        let [run_count] = take_array(&mut tables)?;
        for _ in 0..run_count {
            for _ in 0..u32::from_le_bytes(take_array(&mut tables)?) {
                table_ids.insert(u64::from_le_bytes(take_array(&mut tables)?));
                take_array::<25>(&mut tables)?;
            }
        }
    }
    Some(table_ids)
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

fn check_table_of_contents(table: &Path) -> io::Result<()> {
    let file = File::open(table)?;
    let Some(end) = file.metadata()?.len().checked_sub(TRAILER_BYTES) else {
        return Ok(());
    };
    let mut trailer = [0; TRAILER_BYTES as usize];
    file.read_exact_at(&mut trailer, end)?;
    // Without the magic number, the table is either unfinished and unlisted, or fjall reports the
    // error itself.
    let Some(fields) = trailer.strip_prefix(TRAILER_MAGIC) else {
        return Ok(());
    };
    let Some((checksum, fields)) = fields.split_first_chunk() else {
        return Ok(());
    };
    let Some((start, _)) = fields.split_first_chunk() else {
        return Ok(());
    };
    let start = u64::from_le_bytes(*start);
    let length = end
        .checked_sub(start)
        .filter(|length| *length <= CONTENTS_BYTES_MAX);
    let mut contents = vec![0; length.ok_or_else(|| corruption_error(table))? as usize];
    file.read_exact_at(&mut contents, start)?;
    match xxh3_128(&contents) == u128::from_le_bytes(*checksum) {
        true => Ok(()),
        false => Err(corruption_error(table)),
    }
}

fn corruption_error(path: &Path) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("{} is damaged", path.display()),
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
        let keyspace = dir.path().join("keyspaces/1");
        let current = fs::read(keyspace.join("current")).unwrap();
        let list = keyspace.join(format!("v{}", current[0]));
        let table = list_dir(&keyspace.join("tables")).unwrap().remove(0);
        for (path, tail_bytes) in [(&list, 0), (&table, 60)] {
            let original_bytes = fs::read(path).unwrap();
            let first_offset = if tail_bytes == 0 {
                0
            } else {
                original_bytes.len() - tail_bytes
            };
            for offset in (first_offset..original_bytes.len()).filter(|offset| {
                tail_bytes == 0 || !is_unchecked_trailer_byte(original_bytes.len() - offset)
            }) {
                let mut flipped = original_bytes.clone();
                flipped[offset] ^= 1;
                fs::write(path, flipped).unwrap();
                assert!(
                    check_tables(dir.path()).is_err(),
                    "{} at {offset}",
                    path.display()
                );
            }
            fs::write(path, original_bytes).unwrap();
        }
        let mut half_written = fs::read(&table).unwrap();
        let contents_offset = half_written.len() - 60;
        half_written[contents_offset..contents_offset + 8].fill(0);
        fs::write(table.with_file_name("77"), half_written).unwrap();
        check_tables(dir.path()).expect("unlisted tables are ignored");
    }

    /// Whether this offset from the end is in a trailer field that fjall checks itself or nothing
    /// uses: the magic number, versions and contents length.
    fn is_unchecked_trailer_byte(from_end: usize) -> bool {
        from_end <= 8 || (33..=38).contains(&from_end)
    }
}
