//! Entry point: parses the command line, sets up logging, and dispatches the command.
//!
//! This module is in the library, not the binary, so that the binary and the tests share one
//! compilation of the commands.

use crate::commands::operation::{self, Operation, format_error_chain, gateway_command_registry};
use crate::commands::{config, generate, join, support, up};
use crate::demo;
use anyhow::Result;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::umask;
use std::process::ExitCode;
use tenfour_daemon::config::{NoConfigFileError, RoleNotOnHostError};
use tenfour_daemon::exit::CheckFailed;
use tenfour_daemon::process::removed::NodeRemovedError;
use tenfour_daemon::process::{self, ProcessArguments};
use tenfour_daemon::{exporter, log};

/// Exit status of a server that should not run on this host. This happens if the configuration does
/// not give the host that server's role, or if the storage node was removed from the cluster. The
/// service manager does not restart a process that exits with this status.
const EXIT_DO_NOT_RESTART: u8 = 77;
/// Exit status for a usage error.
const EXIT_USAGE: u8 = 2;

/// A distributed, erasure-coded S3 object store.
#[derive(Parser)]
#[command(
    name = "tenfour",
    version = crate::version::text(),
    about,
    propagate_version = true,
    arg_required_else_help = true
)]
struct CliArguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a complete cluster on this machine: 3 metadata replicas, 14 nodes and 1 gateway.
    Up(Box<up::UpArguments>),
    #[command(flatten)]
    Operation(Operation),
    /// Check this host, or the network path to another host, before running a cluster over RDMA.
    Doctor(tenfour_doctor::DoctorArguments),
    /// Serve Prometheus metrics for the cluster and its gateways.
    Exporter(exporter::ExporterArguments),
    /// Create a support bundle with logs, configuration (without secrets), status and metrics.
    Support(support::SupportArguments),
    /// Run a demo: store objects, kill four nodes, and read everything back.
    Demo(demo::DemoArguments),
    /// Run benchmarks.
    #[command(subcommand)]
    Bench(tenfour_bench::BenchCommand),
    /// Create, validate or show the configuration of a cluster's hosts.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Join this machine to a running cluster: fetch its configuration and keys, and register it.
    Join(join::JoinArguments),
    /// Run one metadata replica.
    Meta(ProcessArguments),
    /// Run one storage node.
    Node(ProcessArguments),
    /// Run one gateway.
    Gateway(ProcessArguments),
    #[command(flatten)]
    Generate(generate::GenerateCommand),
    #[command(name = "demo-compare", hide = true)]
    DemoCompare(demo::compare::CompareArguments),
}

impl Command {
    /// Whether this is a long-running server, as opposed to an interactive command.
    fn is_server(&self) -> bool {
        matches!(self, Self::Meta(_) | Self::Node(_) | Self::Gateway(_))
    }

    /// Whether the command writes files that only their owner may read. Such files hold keys,
    /// objects or metadata. The metadata includes all users' secret keys.
    fn needs_private_umask(&self) -> bool {
        let writes_private_files = matches!(
            self,
            Self::Up(_)
                | Self::Demo(_)
                | Self::Operation(_)
                | Self::Config(_)
                | Self::Support(_)
                | Self::Join(_)
        );
        self.is_server() || writes_private_files
    }
}

/// Runs the command that the process was started with.
pub fn main() -> ExitCode {
    disable_oversized_huge_pages();
    let matches = CliArguments::command().get_matches();
    let arguments = CliArguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let log_level = if arguments.command.is_server() {
        log::SERVER_DEFAULT_LEVEL
    } else {
        "warn"
    };
    if arguments.command.needs_private_umask() {
        umask(Mode::RWXG | Mode::RWXO);
    }
    let log_init_result = log::init(log_level);
    if !arguments.command.is_server() {
        install_broken_pipe_hook();
    }
    match log_init_result.and_then(|()| run_command(arguments.command, &matches)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<CheckFailed>() => ExitCode::FAILURE,
        Err(error) if error.is::<RoleNotOnHostError>() || error.is::<NodeRemovedError>() => {
            log::report_error(&format!("tenfour: {}", format_error_chain(&error)));
            ExitCode::from(EXIT_DO_NOT_RESTART)
        }
        Err(error) if error.is::<NoConfigFileError>() => {
            log::report_error(&format!("tenfour: {}", format_error_chain(&error)));
            ExitCode::from(EXIT_USAGE)
        }
        Err(error) => {
            log::report_error(&format!("tenfour: {}", format_error_chain(&error)));
            ExitCode::FAILURE
        }
    }
}

/// Disables transparent huge pages if base pages are larger than 4 KiB. With the 64 KiB pages that
/// are common on AArch64, a huge page is 512 MiB. The allocator would then take memory in steps of
/// that size. Child processes inherit the setting.
fn disable_oversized_huge_pages() {
    if rustix::param::page_size() > 4096 {
        // Failure is harmless: the process only uses more memory.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
}

/// Installs a panic hook that exits silently if standard output is closed early, for example by
/// `head`. The command may not have finished its work, so the hook uses the exit status of a
/// process killed by SIGPIPE.
fn install_broken_pipe_hook() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic_info| {
        let panic_message = panic_info.payload_as_str().unwrap_or_default();
        if panic_message.starts_with("failed printing to std")
            && panic_message.contains(": Broken pipe")
        {
            std::process::exit(128 + libc::SIGPIPE);
        }
        default_hook(panic_info);
    }));
}

fn run_command(command: Command, matches: &ArgMatches) -> Result<()> {
    let core_count = std::thread::available_parallelism().map_or(2, usize::from);
    match command {
        Command::Up(arguments) => process::run_on_new_runtime(1, up::run(*arguments)),
        Command::Operation(selected_operation) => {
            process::run_on_new_runtime(1, operation::run(selected_operation, matches))
        }
        Command::Doctor(arguments) => {
            process::run_on_new_runtime(1, tenfour_doctor::run(arguments))
        }
        Command::Exporter(arguments) => process::run_on_new_runtime(1, exporter::run(arguments)),

        Command::Support(arguments) => process::run_on_new_runtime(1, support::run(arguments)),
        Command::Demo(arguments) => process::run_on_new_runtime(core_count, demo::run(arguments)),
        Command::Bench(command) => process::run_on_new_runtime(
            command.worker_thread_count(core_count),
            tenfour_bench::run(command, crate::version::text()),
        ),
        Command::Generate(command) => generate::run(command, CliArguments::command()),
        Command::Config(command) => config::run(command),
        Command::Join(arguments) => process::run_on_new_runtime(1, join::run(arguments)),
        // Leave half of the cores to the threads that write the log and apply it.
        Command::Meta(arguments) => {
            process::run_on_new_runtime(core_count / 2, process::meta::run(arguments))
        }
        // Run the async runtime on half of the cores, and leave the rest to the storage threads.
        // Each disk has five storage threads.
        Command::Node(arguments) => {
            process::run_on_new_runtime(core_count / 2, process::node::run(arguments))
        }
        Command::Gateway(arguments) => process::run_on_new_runtime(
            core_count,
            process::gateway::run(arguments, Some(gateway_command_registry)),
        ),
        Command::DemoCompare(arguments) => {
            process::run_on_new_runtime(1, demo::compare::run(arguments))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;

    #[test]
    fn command_line_definition_is_consistent() {
        CliArguments::command().debug_assert();
    }

    #[test]
    fn error_causes_are_not_repeated() {
        let distinct_causes = anyhow!("no space")
            .context("the disk")
            .context("the node cannot start");
        assert_eq!(
            format_error_chain(&distinct_causes),
            "the node cannot start: the disk: no space"
        );
        let repeated_causes = anyhow!("no space")
            .context("the disk: no space")
            .context("the node cannot start");
        assert_eq!(
            format_error_chain(&repeated_causes),
            "the node cannot start: the disk: no space"
        );
    }
}
