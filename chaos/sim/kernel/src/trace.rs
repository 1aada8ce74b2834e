//! The trace of a simulation run. It consists of a digest of all simulated system calls, and an
//! optional text log. Two runs with the same seed must have the same digest; otherwise the
//! simulation is not deterministic.
//!
//! Logging neither allocates nor calls into the simulated system, so enabling it does not change
//! the run.

use super::gate::real_syscall;
use std::fmt::Write;

/// The text log is written to descriptor 0 (standard input), which the parent process opens for
/// writing. The log's path is not passed as a command-line argument, because that would shift this
/// process's memory layout and so change the run.
pub const TRACE_FD: usize = 0;
const BUFFER_BYTES: usize = 1 << 16;
const LINE_BYTES_MAX: usize = 2048;

/// Adds a word to a digest.
pub fn mix(digest: u64, word: u64) -> u64 {
    (digest ^ word)
        .wrapping_mul(0x0000_0100_0000_01b3)
        .rotate_left(23)
}

/// The running digest and the buffered text log.
pub struct Trace {
    digest: u64,
    syscall_count: u64,
    log_buffer: Vec<u8>,
    is_log_enabled: bool,
    /// Lines of the servers' output that contain this text are kept in `watched_lines`.
    pub watched_text: Option<&'static str>,
    pub watched_lines: Vec<String>,
}

impl Trace {
    pub fn new(is_log_enabled: bool) -> Self {
        Self {
            digest: 0xcbf2_9ce4_8422_2325,
            syscall_count: 0,
            log_buffer: Vec::with_capacity(BUFFER_BYTES),
            is_log_enabled,
            watched_text: None,
            watched_lines: Vec::new(),
        }
    }

    /// Adds one system call to the digest. `syscall_fields` holds the call's time, thread id,
    /// number and result.
    pub fn record_syscall(&mut self, syscall_fields: [u64; 4]) {
        self.syscall_count += 1;
        self.digest = syscall_fields.into_iter().fold(self.digest, mix);
    }

    pub fn is_log_enabled(&self) -> bool {
        self.is_log_enabled
    }

    /// Appends a line to the text log.
    pub fn log_line(&mut self, now_ns: u64, source_label: &str, message: std::fmt::Arguments<'_>) {
        if !self.is_log_enabled {
            return;
        }
        if self.log_buffer.len() + LINE_BYTES_MAX > BUFFER_BYTES {
            self.flush();
        }
        let mut line_writer = TruncatingWriter {
            buffer: &mut self.log_buffer,
            remaining_bytes: LINE_BYTES_MAX - 1,
        };
        let _ = write!(
            line_writer,
            "{:4}.{:09} {source_label:<12} {message}",
            now_ns / 1_000_000_000,
            now_ns % 1_000_000_000
        );
        self.log_buffer.push(b'\n');
    }

    /// Writes out the buffered text.
    pub fn flush(&mut self) {
        let mut unwritten_bytes = self.log_buffer.as_slice();
        while !unwritten_bytes.is_empty() {
            let write_result = real_syscall(
                libc::SYS_write,
                [
                    TRACE_FD,
                    unwritten_bytes.as_ptr().addr(),
                    unwritten_bytes.len(),
                    0,
                    0,
                    0,
                ],
            );
            let Ok(written_bytes @ 1..) = usize::try_from(write_result) else {
                break;
            };
            unwritten_bytes = &unwritten_bytes[written_bytes..];
        }
        self.log_buffer.clear();
    }

    pub fn syscall_count_and_digest(&self) -> (u64, u64) {
        (self.syscall_count, self.digest)
    }
}

/// A writer that truncates overlong lines.
struct TruncatingWriter<'a> {
    buffer: &'a mut Vec<u8>,
    remaining_bytes: usize,
}

impl Write for TruncatingWriter<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        let fitting_bytes = text.len().min(self.remaining_bytes);
        self.buffer
            .extend_from_slice(&text.as_bytes()[..fitting_bytes]);
        self.remaining_bytes -= fitting_bytes;
        Ok(())
    }
}
