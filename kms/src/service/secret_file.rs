//! A file with what a key service knows us by. Others renew it (Vault's agent does), so it is read again.

use super::super::KeyError;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

/// How long what was read counts as new.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// Longer files are none.
const BYTES_MAX: usize = 64 << 10;

/// A secret's text. It is never shown, and cleared when nobody holds it.
pub type SecretText = Arc<Zeroizing<String>>;

/// The file, and what it had when it was last read.
pub struct SecretFile {
    path: PathBuf,
    cached: Mutex<Option<(Instant, SecretText)>>,
}

impl SecretFile {
    /// Not read yet.
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), cached: Mutex::default() }
    }

    /// What it has, as of a few seconds ago.
    pub async fn text(&self) -> Result<SecretText, KeyError> {
        let cached = self.cached.lock().clone();
        match cached {
            Some((at, text)) if at.elapsed() < RELOAD_INTERVAL => Ok(text),
            _ => self.read().await,
        }
    }

    /// What it has now, if that is not `known`.
    pub async fn reload_if_changed(&self, known: &SecretText) -> Option<SecretText> {
        self.read().await.ok().filter(|text| text != known)
    }

    async fn read(&self) -> Result<SecretText, KeyError> {
        let path = self.path.clone();
        // The file may be on a network's folder that hangs.
        let read = tokio::task::spawn_blocking(move || std::fs::read_to_string(path).map(Zeroizing::new));
        let display_path = self.path.display();
        let text = match read.await {
            Ok(Ok(text)) if text.len() <= BYTES_MAX => text,
            Ok(Ok(_)) => {
                return Err(KeyError::Unavailable(format!("{display_path} is too large for a secret file")));
            }
            Ok(Err(error)) => {
                return Err(KeyError::Unavailable(format!("failed to read {display_path}: {error}")));
            }
            Err(error) => return Err(KeyError::Unavailable(error.to_string())),
        };
        let text = Arc::new(text);
        *self.cached.lock() = Some((Instant::now(), text.clone()));
        Ok(text)
    }
}
