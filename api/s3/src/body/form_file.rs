//! Finds the end of the file in a streamed browser form upload (`multipart/form-data`).
//!
//! More form fields may follow the file. The file's size is therefore known only when the delimiter
//! after the file arrives.
//!
//! Invariant: the last byte of the file is withheld until that delimiter arrives. A caller that has
//! received the whole file can therefore also get its size.

use bytes::Bytes;

/// Length of the `--` or CRLF that follows a delimiter.
const DELIMITER_SUFFIX_BYTES: usize = 2;

/// Separates the file of a form upload from the rest of the body.
pub struct FormFileScanner {
    /// CRLF, two hyphens and the boundary.
    delimiter: Vec<u8>,
    /// The last bytes received. They are not returned yet, because they may be the start of the
    /// delimiter.
    withheld_bytes: Vec<u8>,
    returned_len: u64,
    has_found_end: bool,
}

impl FormFileScanner {
    /// `boundary` includes its two leading hyphens.
    pub fn new(boundary: &[u8]) -> Self {
        Self {
            delimiter: [b"\r\n", boundary].concat(),
            withheld_bytes: Vec::new(),
            returned_len: 0,
            has_found_end: false,
        }
    }

    /// Consumes the next bytes of the body, and returns the bytes that are now known to belong to
    /// the file.
    pub fn push(&mut self, data: &[u8]) -> Bytes {
        if self.has_found_end {
            return Bytes::new();
        }
        let mut bytes = [&self.withheld_bytes, data].concat();
        let delimiter_len = self.delimiter.len();
        let has_delimiter_suffix = |offset: &usize| {
            matches!(
                bytes.get(offset + delimiter_len..offset + delimiter_len + DELIMITER_SUFFIX_BYTES),
                Some(b"--" | b"\r\n")
            )
        };
        let file_end =
            memchr::memmem::find_iter(&bytes, &self.delimiter).find(has_delimiter_suffix);
        self.has_found_end = file_end.is_some();
        match file_end {
            Some(end) => bytes.truncate(end),
            None => {
                self.withheld_bytes = bytes.split_off(
                    bytes
                        .len()
                        .saturating_sub(delimiter_len + DELIMITER_SUFFIX_BYTES),
                );
            }
        }
        self.returned_len += bytes.len() as u64;
        bytes.into()
    }

    /// Returns the file size, once the end of the file has been found.
    pub fn file_size(&self) -> Option<u64> {
        self.has_found_end.then_some(self.returned_len)
    }

    /// Returns an upper bound on the file size, given that `unread_len` bytes of the body have
    /// not arrived yet.
    pub fn max_file_size(&self, unread_len: u64) -> u64 {
        let received_len = self.returned_len + self.withheld_bytes.len() as u64;
        self.file_size().unwrap_or(
            (received_len + unread_len)
                .saturating_sub((self.delimiter.len() + DELIMITER_SUFFIX_BYTES) as u64),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_is_independent_of_frame_boundaries() {
        let file = b"a\r\n--xy\r\n--x-\r\n--\r";
        for tail in [
            "--",
            "--\r\n",
            "\r\nContent-Disposition: form-data; name=submit\r\n\r\nOK\r\n--x--\r\n",
        ] {
            let body = [&file[..], b"\r\n--x", tail.as_bytes()].concat();
            for frame_len in 1..=body.len() {
                let mut scanner = FormFileScanner::new(b"--x");
                let mut output = Vec::new();
                assert!(scanner.max_file_size(body.len() as u64) >= file.len() as u64);
                for frame in body.chunks(frame_len) {
                    output.extend(scanner.push(frame));
                    assert_eq!(scanner.file_size().is_some(), output.len() == file.len());
                }
                assert_eq!(output, file);
            }
        }
    }
}
