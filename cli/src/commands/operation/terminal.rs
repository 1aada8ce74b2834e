//! Shows a command's events (output, progress, notices and the JSON result) on standard output and
//! standard error.

use indicatif::ProgressBar;
use std::io::{IsTerminal, stdout};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use tenfour_admin::commands::CommandEvent;
use tenfour_daemon::log::report_info;

/// Clears the screen and scrollback, and moves the cursor to the top left.
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[3J\x1b[H";

pub(super) struct Terminal {
    prints_json: bool,
    /// Whether each JSON value is printed as one line.
    prints_json_lines: bool,
    /// Set if the next output should replace the screen's contents. Clearing is deferred until that
    /// output is ready, so that the screen is never left blank.
    should_clear_screen: AtomicBool,
    progress_spinner: Mutex<Option<ProgressBar>>,
}

impl Terminal {
    pub(super) fn new(prints_json: bool, prints_json_lines: bool) -> Self {
        Self {
            prints_json,
            prints_json_lines,
            should_clear_screen: AtomicBool::new(false),
            progress_spinner: Mutex::new(None),
        }
    }

    /// Makes the next output replace what is on the screen.
    pub(super) fn clear_before_next_output(&self) {
        self.should_clear_screen
            .store(stdout().is_terminal(), Ordering::Relaxed);
    }

    pub(super) fn clear_progress(&self) {
        if let Some(spinner) = self
            .progress_spinner
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
        {
            spinner.finish_and_clear();
        }
    }

    pub(super) fn show_event(&self, event: CommandEvent) {
        if !matches!(event, CommandEvent::Progress(_)) {
            self.clear_progress();
        }
        match event {
            CommandEvent::Progress(text) => {
                let mut spinner = self
                    .progress_spinner
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                spinner
                    .get_or_insert_with(ProgressBar::new_spinner)
                    .set_message(replace_control_characters(&text));
            }
            CommandEvent::Output(text) if !self.prints_json => {
                if self.should_clear_screen.swap(false, Ordering::Relaxed) {
                    print!("{CLEAR_SCREEN}");
                }
                println!("{}", replace_control_characters(&text));
            }
            CommandEvent::Result(result) if self.prints_json && self.prints_json_lines => {
                println!("{result}");
            }
            CommandEvent::Result(result) if self.prints_json => println!("{result:#}"),
            CommandEvent::Notice(text) => report_info(&replace_control_characters(&text)),
            CommandEvent::Output(_) | CommandEvent::Result(_) | CommandEvent::End(_) => {}
        }
    }
}

/// Replaces all control characters except newlines, to prevent terminal escape injection.
pub(super) fn replace_control_characters(text: &str) -> String {
    text.replace(
        |character: char| character.is_control() && character != '\n',
        "\u{fffd}",
    )
}
