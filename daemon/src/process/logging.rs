//! Applies the logging options of a process's configuration file, at startup and on SIGHUP.
//!
//! Changes to any other option take effect only at the next start.

use super::ProcessArguments;
use crate::config::{LogOptions, ProcessFile};
use crate::log;
use anyhow::Result;
use std::io::IsTerminal;
use tokio::signal::unix::{SignalKind, signal};

/// Applies the logging options in `process_file`, and reloads them from the configuration file on
/// each SIGHUP.
pub(super) fn apply_and_reload_on_sighup<T: ProcessFile + LogOptions>(
    arguments: &ProcessArguments,
    process_file: &T,
) -> Result<()> {
    log::apply_log_options(process_file.log_level(), process_file.log_format())?;
    // If standard input is a terminal, install no handler: the process should exit on the SIGHUP
    // that it gets when the terminal closes.
    if std::io::stdin().is_terminal() {
        return Ok(());
    }
    let mut sighup_signal = signal(SignalKind::hangup())?;
    let arguments = arguments.clone();
    tokio::spawn(async move {
        while sighup_signal.recv().await.is_some() {
            let reload_result = arguments.read_config_file::<T>().and_then(|(path, file)| {
                log::apply_log_options(file.log_level(), file.log_format())?;
                Ok((path, file.log_level().unwrap_or_default().to_owned()))
            });
            match reload_result {
                // Log at `warn` and `error`, so that the outcome is visible at quiet log levels
                // too.
                Ok((path, level)) => {
                    tracing::warn!(
                        path = %path.display(),
                        log_level = level,
                        "reloaded the logging options; other configuration changes take effect at \
                         the next start"
                    );
                }
                Err(error) => tracing::error!(
                    "failed to reload the logging options; keeping the current ones: {error:#}"
                ),
            }
        }
    });
    Ok(())
}
