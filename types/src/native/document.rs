//! Reads the test vectors in docs/PROTOCOL.md, section "Test vectors". Each vector starts with its
//! name, followed by hexadecimal digits on the same line and on the indented lines below.
//!
//! Invariant: the vectors exist only in that document. Tests compare the code's output with the
//! document, so neither can change without the other.
#![cfg(test)]

use std::fmt::Write as _;
use std::iter::once;

const PROTOCOL_DOC: &str = include_str!("../../../docs/PROTOCOL.md");

/// Returns the hexadecimal digits of the named vector.
pub(crate) fn documented_vector_hex(name: &str) -> String {
    let section = PROTOCOL_DOC
        .split("\n### ")
        .find(|section| section.starts_with("Test vectors\n"));
    let is_vector_start = |line: &&str| {
        line.strip_prefix(name)
            .is_some_and(|rest| rest.starts_with("  "))
    };
    let mut lines = section
        .unwrap_or_default()
        .lines()
        .skip_while(|line| !is_vector_start(line));
    let first_line = lines
        .next()
        .and_then(|line| line.strip_prefix(name))
        .unwrap_or_default();
    let continuation_lines = lines.take_while(|line| line.starts_with("  "));
    once(first_line)
        .chain(continuation_lines)
        .flat_map(str::split_whitespace)
        .collect()
}

/// Formats bytes as lower-case hexadecimal, as in docs/PROTOCOL.md.
pub(crate) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut digits, byte| {
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}

/// Asserts that each named byte string equals the test vector of that name in docs/PROTOCOL.md.
pub(crate) fn assert_documented(vectors: &[(&str, &[u8])]) {
    let is_mismatch = |(name, bytes): &&(&str, &[u8])| documented_vector_hex(name) != to_hex(bytes);
    let mismatches: Vec<String> = vectors
        .iter()
        .filter(is_mismatch)
        .map(|(name, bytes)| format!("{name}  {}", to_hex(bytes)))
        .collect();
    assert!(
        mismatches.is_empty(),
        "docs/PROTOCOL.md should contain\n{}",
        mismatches.join("\n")
    );
}
