//! `tenfour completion`, `man` and `openapi`: generate shell completions, manual pages and the
//! OpenAPI document from the command-line definition.

use super::operation::openapi_paths;
use anyhow::Result;
use std::path::PathBuf;
use tenfour_daemon::files::PathContext;

/// Subcommands that generate completions or documentation.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum GenerateCommand {
    /// Print a shell's completion script, as in: source <(tenfour completion bash)
    Completion {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of all commands.
    Man {
        /// Directory for the pages, such as /usr/local/share/man/man1.
        dir: PathBuf,
    },
    /// Print the OpenAPI description of the gateways' admin API.
    Openapi,
}

/// Generates the requested output. `cli_definition` describes the whole `tenfour` command line.
pub fn run(command: GenerateCommand, mut cli_definition: clap::Command) -> Result<()> {
    match command {
        GenerateCommand::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut cli_definition, "tenfour", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
        }
        GenerateCommand::Man { dir } => {
            std::fs::create_dir_all(&dir).with_path(&dir)?;
            clap_mangen::generate_to(cli_definition, &dir).with_path(&dir)?;
        }
        GenerateCommand::Openapi => {
            println!(
                "{:#}",
                tenfour_admin::commands::openapi_document(openapi_paths())
            );
        }
    }
    Ok(())
}
