//! Exposes a gateway's counters on Unix sockets, and logs them periodically. Each client of a
//! socket receives a full snapshot as JSON, and is then disconnected.
//!
//! The sockets are read-only, and accessible only to their owner.

use crate::report::counters::Counters;
use anyhow::{Context, Result};
use serde::Serialize;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::time::timeout;

/// A client that takes longer than this to read the snapshot is disconnected.
const CLIENT_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a failed `accept(2)`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A listening socket whose file is removed on drop.
pub struct CounterSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl CounterSocket {
    /// Listens at `path`, replacing any existing socket. Only one gateway process uses this path at
    /// a time, so an existing socket is always stale.
    pub fn bind(path: &Path) -> Result<Self> {
        let error_context = || format!("failed to listen on {}", path.display());
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).with_context(error_context);
            }
            _ => {}
        }
        // Create the parent directory, since `/run` is empty after each boot.
        path.parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .with_context(error_context)?;
        let listener = UnixListener::bind(path).with_context(error_context)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
            .with_context(error_context)?;
        Ok(Self {
            listener,
            path: path.to_owned(),
        })
    }

    /// Serves clients one at a time. Never returns.
    pub async fn serve<T: Serialize>(&self, take_snapshot: impl Fn() -> T) {
        loop {
            let Ok((mut stream, _)) = self.listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let json = serde_json::to_vec(&take_snapshot()).unwrap_or_default();
            // A failed or timed-out write affects only that client.
            let _ = timeout(CLIENT_READ_TIMEOUT.scaled(), stream.write_all(&json)).await;
        }
    }
}

impl Drop for CounterSocket {
    fn drop(&mut self) {
        // If the removal fails, `bind` replaces the file when the gateway next starts.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Logs the non-zero counters every `LOG_INTERVAL`, if any counter has changed. Never returns.
pub async fn log_periodically(take_snapshot: impl Fn() -> Counters) {
    let mut last_logged_counters = Counters::new();
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        let counters = take_snapshot();
        if counters != last_logged_counters {
            let entries: Vec<String> = counters
                .iter()
                .filter(|(_, value)| **value > 0)
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            tracing::info!(counters = entries.join(" "), "counters since startup");
            last_logged_counters = counters;
        }
    }
}
