//! Names and limits that clients and gateways share for appends.

/// Makes a PUT an append. The value must equal the object's size.
pub const OFFSET_HEADER: &str = "x-amz-write-offset-bytes";
/// Identifies a writer by 32 hexadecimal digits. If a writer repeats its last append, that succeeds
/// and changes nothing.
pub const WRITER_HEADER: &str = "x-tenfour-writer-id";
/// Makes a GET or HEAD whose range starts at the object's end wait this many milliseconds for more
/// bytes.
pub const WAIT_HEADER: &str = "x-tenfour-wait-ms";

/// Longest wait of one request, milliseconds.
pub const WAIT_MS_MAX: u64 = 20_000;
/// Number of recent writers whose last append an object remembers (*stored*).
pub const WRITERS_MAX: usize = 16;
