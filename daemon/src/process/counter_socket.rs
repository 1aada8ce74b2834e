//! What a gateway has counted, for whoever operates it: Unix sockets that answer a connection with all of it and hang up, and a line in the log
//! from time to time.
//!
//! Who may open the socket is what its mode says: its owner. Nothing can be changed through it.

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

/// A reader takes so long, or is hung up on.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// After a failed `accept(2)`, so long until the next.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How often the counters are logged, when they have changed.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A socket that is taken away when it is dropped.
pub struct CounterSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl CounterSocket {
    /// Listens at a path, in place of a gateway that has ended: gateways of one name never run at the same time.
    pub fn open(path: &Path) -> Result<Self> {
        let context = || format!("failed to listen on {}", path.display());
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error).with_context(context),
            _ => {}
        }
        // `/run` is empty after each boot.
        path.parent().map_or(Ok(()), std::fs::create_dir_all).with_context(context)?;
        let listener = UnixListener::bind(path).with_context(context)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).with_context(context)?;
        Ok(Self { listener, path: path.to_owned() })
    }

    /// Answers one reader after the other, for ever.
    pub async fn serve<T: Serialize>(&self, snapshot: impl Fn() -> T) {
        loop {
            let Ok((mut reader, _)) = self.listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let text = serde_json::to_vec(&snapshot()).unwrap_or_default();
            // A reader that does not read is its own loss.
            let _ = timeout(READ_TIMEOUT.scaled(), reader.write_all(&text)).await;
        }
    }
}

impl Drop for CounterSocket {
    fn drop(&mut self) {
        // What is left there is taken over by the next start.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Logs what the counters have become, for ever.
pub async fn log(snapshot: impl Fn() -> Counters) {
    let mut logged = Counters::new();
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        let all = snapshot();
        if all != logged {
            let entries: Vec<String> = all
                .iter()
                .filter(|(_, value)| **value > 0)
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            tracing::info!(counters = entries.join(" "), "counters since startup");
            logged = all;
        }
    }
}
