//! Writes the headers of a POSIX (pax) tar archive for a bundle, which is a multi-object download.
//! Each object becomes one archive entry (a member), and every member is a regular file.
//!
//! Invariant: extracting the archive gives each key its own file, and writes nothing outside the
//! extraction directory.

use std::borrow::Cow;
use std::fmt::Write as _;

const BLOCK_BYTES: usize = 512;
pub(super) const END_OF_ARCHIVE: [u8; 2 * BLOCK_BYTES] = [0; _];
/// Name of the last member, which lists the keys that were skipped.
pub(super) const ERRORS_MEMBER_NAME: &str = "__bundle_errors.json";
const RESERVED_NAME_PREFIX: &str = "__bundle_";
/// The archive directory for objects whose keys are not safe as paths.
const ESCAPED_DIRECTORY: &str = "__bundle_escaped/";
/// Maximum length of one path component on Linux file systems (NAME_MAX).
const FILE_NAME_BYTES_MAX: usize = 255;
const NAME_FIELD_BYTES: usize = 100;
/// The largest value that fits the ustar size and mtime fields, which hold 11 octal digits.
const OCTAL_FIELD_MAX: u64 = (1 << 33) - 1;
const TYPE_REGULAR_FILE: u8 = b'0';
const TYPE_PAX_HEADER: u8 = b'x';

/// Maps the object keys of one bundle to tar member names.
pub(super) struct MemberNames<'a> {
    /// The keys that are safe as paths, sorted.
    safe_keys: Vec<&'a str>,
}

impl<'a> MemberNames<'a> {
    pub(super) fn new(keys: &'a [String]) -> Self {
        let keys = keys.iter().map(String::as_str);
        let mut safe_keys: Vec<_> = keys.filter(|key| is_safe_path(key)).collect();
        safe_keys.sort_unstable();
        Self { safe_keys }
    }

    /// Returns the member name for `key`, which is normally the key itself. The key is escaped if
    /// it is unsafe as a path, or if another key needs it as a parent directory.
    pub(super) fn for_key<'key>(&self, key: &'key str) -> Cow<'key, str> {
        if is_safe_path(key) && !self.is_parent_of_another_key(key) {
            key.into()
        } else {
            escape_key(key).into()
        }
    }

    fn is_parent_of_another_key(&self, key: &str) -> bool {
        let prefix = format!("{key}/");
        let first_child_index = self
            .safe_keys
            .partition_point(|other_key| *other_key < prefix.as_str());
        self.safe_keys
            .get(first_child_index)
            .is_some_and(|other_key| other_key.starts_with(&prefix))
    }
}

fn is_safe_path(key: &str) -> bool {
    let is_valid_component = |component: &str| {
        !matches!(component, "" | "." | "..") && component.len() <= FILE_NAME_BYTES_MAX
    };
    key.split('/').all(is_valid_component)
        && !key.starts_with(RESERVED_NAME_PREFIX)
        && !key.contains(|character: char| character == '\\' || character.is_control())
}

/// Percent-encodes a key as a file name in `ESCAPED_DIRECTORY`. A name that is too long is split
/// into nested directories. Each directory's name ends with `+`. No escaped file name contains `+`,
/// so a directory cannot collide with a file.
fn escape_key(key: &str) -> String {
    let mut member_path = ESCAPED_DIRECTORY.to_owned();
    let mut component_start = member_path.len();
    for byte in key.bytes() {
        if member_path.len() - component_start + "%XX+".len() > FILE_NAME_BYTES_MAX {
            member_path.push_str("+/");
            component_start = member_path.len();
        }
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_') {
            member_path.push(byte.into());
        } else {
            let _ = write!(member_path, "%{byte:02X}");
        }
    }
    member_path
}

/// Returns the blocks that precede a member's data: a pax header if one is needed, then the ustar
/// header.
pub(super) fn member_header_blocks(name: &str, size: u64, modified_ms: u64) -> Vec<u8> {
    let fits_name_field = name.len() <= NAME_FIELD_BYTES && name.is_ascii();
    let mut pax_records = String::new();
    if !fits_name_field {
        pax_records += &pax_record("path", name);
    }
    if size > OCTAL_FIELD_MAX {
        pax_records += &pax_record("size", &size.to_string());
    }
    let mut blocks = Vec::with_capacity(BLOCK_BYTES);
    if !pax_records.is_empty() {
        let records_size = pax_records.len() as u64;
        blocks.extend(ustar_block("PaxHeader", records_size, 0, TYPE_PAX_HEADER));
        blocks.extend_from_slice(pax_records.as_bytes());
        blocks.extend_from_slice(block_padding(records_size));
    }
    // If the name does not fit, readers without pax support see a placeholder. Truncating the name
    // would be unsafe, because the result could end in `/..`.
    let ustar_name = if fits_name_field {
        name
    } else {
        "__bundle_long_name"
    };
    blocks.extend(ustar_block(
        ustar_name,
        size,
        modified_ms / 1000,
        TYPE_REGULAR_FILE,
    ));
    blocks
}

/// Returns the zeros that pad `size` bytes of member data to a whole block.
pub(super) fn block_padding(size: u64) -> &'static [u8] {
    &END_OF_ARCHIVE[..(size.next_multiple_of(BLOCK_BYTES as u64) - size) as usize]
}

/// Formats a pax record. A record starts with its total length, which includes the digits of the
/// length itself.
fn pax_record(keyword: &str, value: &str) -> String {
    let text_after_length = format!(" {keyword}={value}\n");
    let digit_count = |number: usize| number.ilog10() as usize + 1;
    let length = text_after_length.len()
        + digit_count(text_after_length.len() + digit_count(text_after_length.len()));
    format!("{length}{text_after_length}")
}

fn ustar_block(name: &str, size: u64, modified_s: u64, type_flag: u8) -> [u8; BLOCK_BYTES] {
    let mut block = [0; BLOCK_BYTES];
    let size = size.min(OCTAL_FIELD_MAX);
    let modified_s = modified_s.min(OCTAL_FIELD_MAX);
    // The ustar fields mode, uid, gid, size and mtime. The checksum field follows, and holds spaces
    // while the checksum is computed.
    let numeric_fields =
        format!("0000644\x000000000\x000000000\0{size:011o}\0{modified_s:011o}\0        ");
    block[..name.len()].copy_from_slice(name.as_bytes());
    block[100..156].copy_from_slice(numeric_fields.as_bytes());
    block[156] = type_flag;
    block[257..265].copy_from_slice(b"ustar\x0000");
    let checksum: u32 = block.iter().copied().map(u32::from).sum();
    block[148..155].copy_from_slice(format!("{checksum:06o}\0").as_bytes());
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member_name(key: &str) -> String {
        MemberNames::new(&[key.to_owned()]).for_key(key).into()
    }

    #[test]
    fn key_that_is_parent_directory_of_another_is_escaped() {
        let keys = ["a/b", "a.txt", "a", "a/b/c", "d", "d/", "a/b/c"].map(str::to_owned);
        let names = MemberNames::new(&keys);
        assert_eq!(
            keys.each_ref().map(|key| names.for_key(key)),
            [
                "__bundle_escaped/a%2Fb",
                "a.txt",
                "__bundle_escaped/a",
                "a/b/c",
                "d",
                "__bundle_escaped/d%2F",
                "a/b/c"
            ]
        );
    }

    #[test]
    fn long_file_names_are_split() {
        assert_eq!(member_name(&"x".repeat(255)), "x".repeat(255));
        assert_eq!(
            member_name(&"x".repeat(256)),
            format!("{ESCAPED_DIRECTORY}{}+/xxxx", "x".repeat(252))
        );
        let name = member_name(&".".repeat(1024));
        assert!(name.len() < 4096 && name.split('/').all(|segment| segment.len() <= 255));
        assert_eq!(
            name.replace("+/", ""),
            format!("{ESCAPED_DIRECTORY}{}", "%2E".repeat(1024))
        );
    }

    #[test]
    fn unsafe_keys_become_single_file_names() {
        for key in ["a/b.jpg", "..a/b..", "größe 1"] {
            assert_eq!(member_name(key), key);
        }
        for (key, escaped_name) in [
            ("../a", "%2E%2E%2Fa"),
            ("/a", "%2Fa"),
            ("a/", "a%2F"),
            ("a//b", "a%2F%2Fb"),
            ("a\\b\n", "a%5Cb%0A"),
            (ERRORS_MEMBER_NAME, "__bundle_errors%2Ejson"),
            ("__bundle_escaped/%2Fa", "__bundle_escaped%2F%252Fa"),
        ] {
            assert_eq!(
                member_name(key),
                format!("{ESCAPED_DIRECTORY}{escaped_name}")
            );
        }
    }

    #[test]
    fn pax_records_state_their_own_length() {
        for value_bytes in 0..1100 {
            let record = pax_record("path", &"a".repeat(value_bytes));
            assert_eq!(record.split(' ').next().unwrap().parse(), Ok(record.len()));
        }
    }

    #[test]
    fn size_above_8_gib_is_in_a_pax_record() {
        let blocks = member_header_blocks("a", 1 << 33, 0);
        assert_eq!(blocks.len(), 3 * BLOCK_BYTES);
        assert!(blocks[BLOCK_BYTES..].starts_with(b"19 size=8589934592\n"));
    }
}
