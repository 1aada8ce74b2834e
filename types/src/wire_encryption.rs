//! Whether this process encrypts what it sends to others over TCP.
//!
//! It belongs to the process, as [`crate::TimeScale`] does: it is set once, from its configuration, before anybody connects.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicU8, Ordering};
use thiserror::Error;

static PROCESS_MODE: AtomicU8 = AtomicU8::new(0);

/// What an operator asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WireEncryption {
    /// Between hosts, where the peer can; on one host when the peer wants it.
    #[default]
    Auto,
    /// On one host too. A peer that speaks plain text is refused.
    Always,
    /// Never. A peer that asks for `always` refuses this process.
    Never,
}

/// None of the three.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("invalid encryption mode {0:?}: must be auto, always or never")]
pub struct WireEncryptionError(String);

impl WireEncryption {
    /// All of them.
    const ALL: [Self; 3] = [Self::Auto, Self::Always, Self::Never];

    /// From now on connections of this process are made so, unless said otherwise for them.
    pub fn set_for_process(self) {
        PROCESS_MODE.store(self as u8, Ordering::Relaxed);
    }

    /// That of this process.
    pub fn of_process() -> Self {
        let set = PROCESS_MODE.load(Ordering::Relaxed);
        Self::ALL.into_iter().find(|each| *each as u8 == set).unwrap_or_default()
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
        let found = Self::ALL.into_iter().find(|each| each.to_string() == text);
        found.ok_or_else(|| WireEncryptionError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_parse_by_name() {
        for each in WireEncryption::ALL {
            assert_eq!(each.to_string().parse(), Ok(each));
            each.set_for_process();
            assert_eq!(WireEncryption::of_process(), each);
        }
        WireEncryption::default().set_for_process();
        let rejected = "on".parse::<WireEncryption>().unwrap_err().to_string();
        assert_eq!(rejected, "invalid encryption mode \"on\": must be auto, always or never");
    }
}
