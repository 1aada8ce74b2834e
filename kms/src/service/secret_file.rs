//! A credentials file for a key service. The file is re-read periodically, because tools such as
//! Vault Agent renew the credentials.

use super::super::KeyError;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

/// How long the file's contents are cached.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of the file.
const FILE_BYTES_MAX: usize = 64 << 10;

/// A secret's text. Never logged, and zeroized when the last reference is dropped.
pub type SecretText = Arc<Zeroizing<String>>;

/// A secret file and its cached contents.
pub struct SecretFile {
    path: PathBuf,
    cached_text: Mutex<Option<(Instant, SecretText)>>,
}

impl SecretFile {
    /// Creates the handle. The file is read on first use.
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            cached_text: Mutex::default(),
        }
    }

    /// Returns the file's contents, which may be up to `RELOAD_INTERVAL` old.
    pub async fn cached_text(&self) -> Result<SecretText, KeyError> {
        let cache_entry = self.cached_text.lock().clone();
        match cache_entry {
            Some((read_at, text)) if read_at.elapsed() < RELOAD_INTERVAL => Ok(text),
            _ => self.read_and_cache().await,
        }
    }

    /// Re-reads the file, and returns its contents if they differ from `current_text`.
    pub async fn reload_if_changed(&self, current_text: &SecretText) -> Option<SecretText> {
        self.read_and_cache()
            .await
            .ok()
            .filter(|text| text != current_text)
    }

    async fn read_and_cache(&self) -> Result<SecretText, KeyError> {
        let path = self.path.clone();
        // Read on a blocking thread, since the file may be on a hung network file system.
        let read_task =
            tokio::task::spawn_blocking(move || std::fs::read_to_string(path).map(Zeroizing::new));
        let display_path = self.path.display();
        let text = match read_task.await {
            Ok(Ok(text)) if text.len() <= FILE_BYTES_MAX => text,
            Ok(Ok(_)) => {
                return Err(KeyError::Unavailable(format!(
                    "{display_path} is too large for a key service credentials file (at most {FILE_BYTES_MAX} bytes)"
                )));
            }
            Ok(Err(error)) => {
                return Err(KeyError::Unavailable(format!(
                    "failed to read the key service's credentials file {display_path}: {error}"
                )));
            }
            Err(error) => return Err(KeyError::Unavailable(error.to_string())),
        };
        let text = Arc::new(text);
        *self.cached_text.lock() = Some((Instant::now(), text.clone()));
        Ok(text)
    }
}
