//! An error that sets a command's exit status without printing a message.

use std::fmt;

/// A health check failed. The reason was already printed to stdout, where monitoring systems expect
/// it.
#[derive(Debug)]
pub struct CheckFailed;

impl fmt::Display for CheckFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the health check failed")
    }
}

impl std::error::Error for CheckFailed {}
