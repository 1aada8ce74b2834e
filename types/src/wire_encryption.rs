//! The setting that decides whether this process encrypts its TCP connections to other processes.
//!
//! Like [`crate::TimeScale`], the setting is process-wide. It is set once from the configuration,
//! before any connection is made.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicU8, Ordering};
use thiserror::Error;

static PROCESS_MODE: AtomicU8 = AtomicU8::new(0);

/// The configured mode of encryption in transit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WireEncryption {
    /// Encrypts connections between hosts if the peer supports encryption. Encrypts connections
    /// within a host only if the peer asks for it.
    #[default]
    Auto,
    /// Encrypts even within a host, and rejects peers that support only plaintext.
    Always,
    /// Never encrypts. Peers set to `always` reject this process.
    Never,
}

#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("invalid encryption mode {0:?}: must be auto, always or never")]
pub struct WireEncryptionError(String);

impl WireEncryption {
    const ALL: [Self; 3] = [Self::Auto, Self::Always, Self::Never];

    /// Makes this the default mode for the process's future connections.
    pub fn set_for_process(self) {
        PROCESS_MODE.store(self as u8, Ordering::Relaxed);
    }

    /// Returns this process's mode.
    pub fn of_process() -> Self {
        let stored_mode = PROCESS_MODE.load(Ordering::Relaxed);
        Self::ALL
            .into_iter()
            .find(|mode| *mode as u8 == stored_mode)
            .unwrap_or_default()
    }
}

impl fmt::Display for WireEncryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Always => "always",
            Self::Never => "never",
        })
    }
}

impl FromStr for WireEncryption {
    type Err = WireEncryptionError;

    fn from_str(text: &str) -> Result<Self, WireEncryptionError> {
        let matching_mode = Self::ALL.into_iter().find(|mode| mode.to_string() == text);
        matching_mode.ok_or_else(|| WireEncryptionError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_parse_by_name() {
        for mode in WireEncryption::ALL {
            assert_eq!(mode.to_string().parse(), Ok(mode));
            mode.set_for_process();
            assert_eq!(WireEncryption::of_process(), mode);
        }
        WireEncryption::default().set_for_process();
        let message = "on".parse::<WireEncryption>().unwrap_err().to_string();
        assert_eq!(
            message,
            "invalid encryption mode \"on\": must be auto, always or never"
        );
    }
}
