//! Reads text files as editors and other tools write them.

/// Returns a file's content without byte order marks at the start of its lines. Concatenated files,
/// such as a certificate chain, can have several.
pub fn without_byte_order_marks(content: &[u8]) -> Vec<u8> {
    let lines = content.split_inclusive(|byte| *byte == b'\n');
    let lines = lines.map(|line| line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line));
    lines.collect::<Vec<_>>().concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_concatenated_file_loses_its_mark() {
        let content = "\u{feff}a\r\n\u{feff}b\nc\u{feff}";
        assert_eq!(
            without_byte_order_marks(content.as_bytes()),
            "a\r\nb\nc\u{feff}".as_bytes()
        );
    }
}
