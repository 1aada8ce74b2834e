//! What a process logs, as its file says: when it starts, and again whenever it is told to look (SIGHUP).
//!
//! Nothing else of the file changes before the next start.

use super::ProcessArguments;
use crate::config::{LogOptions, ProcessFile};
use crate::log;
use anyhow::Result;
use std::io::IsTerminal;
use tokio::signal::unix::{SignalKind, signal};

/// Logs as the file says from now on, and follows what becomes of it.
pub(super) fn reload_on_sighup<T: ProcessFile + LogOptions>(
    arguments: &ProcessArguments,
    file: &T,
) -> Result<()> {
    log::reconfigure(file.log_level(), file.log_format())?;
    // Whoever has started it in a terminal wants it to end with that.
    if std::io::stdin().is_terminal() {
        return Ok(());
    }
    let (mut hangups, arguments) = (signal(SignalKind::hangup())?, arguments.clone());
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            let changed = arguments.file::<T>().and_then(|(path, file)| {
                log::reconfigure(file.log_level(), file.log_format())?;
                Ok((path, file.log_level().unwrap_or_default().to_owned()))
            });
            match changed {
                // An error is logged whatever was asked for, but for `off`.
                Ok((path, level)) => {
                    tracing::warn!(path = %path.display(), log_level = level, "reloaded the logging options; all other changes take effect at the next start");
                }
                Err(error) => tracing::error!(
                    "failed to reload the logging options; keeping the current ones: {error:#}"
                ),
            }
        }
    });
    Ok(())
}
