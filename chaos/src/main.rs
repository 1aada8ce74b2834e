//! `tenfour-chaos`: runs a cluster under load and faults, and checks its invariants.

// The compiler needs a higher recursion limit, because a test run is one deeply nested future that
// contains the futures of all its clients.
#![recursion_limit = "256"]

use anyhow::Result;
use clap::{Parser, Subcommand};
use std::path::PathBuf;
use std::process::ExitCode;
use tenfour_chaos::load::{expiry, history};
use tenfour_chaos::{bounds, checks, direct_reads, hosts, net, run, split};

#[derive(Parser)]
#[command(
    name = "tenfour-chaos",
    version,
    about = "Runs a tenfour cluster under load and faults, and checks its invariants"
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a cluster under load and injected faults.
    Run(run::RunArguments),
    /// Measure the cluster's recovery times after severe failures, and compare each with its limit.
    Bounds(bounds::BoundsArguments),
    /// Split a metadata group that holds many objects while the cluster is under load, and check
    /// the result.
    Split(split::SplitArguments),
    /// Test host loss under load: kill and wipe the hosts of a three-host cluster, then grow the
    /// cluster to five hosts.
    Hosts(hosts::HostsArguments),
    /// Break one of three hosts only in part: by firewall rules, a wrong MTU or clock, or a slow or
    /// full disk. Check that requests succeed, and compare their latency with the healthy one.
    Partial(hosts::partial::PartialArguments),
    /// Roll back, clone, tear and replace the disks of one of three hosts, or let nodes share hosts.
    /// Check the reported fault tolerance against the disks, and that repair finishes.
    Survival(hosts::survival::SurvivalArguments),
    /// Compare direct reads (from storage nodes to the client) with reads through the gateway:
    /// throughput, CPU time and network traffic.
    DirectReads(direct_reads::DirectReadsArguments),
    /// Internal: a client process of `direct-reads`.
    #[command(hide = true)]
    DirectReadsClient(direct_reads::ClientArguments),
    /// Re-check the recorded operation history of an earlier run.
    Check {
        /// The run's `history.jsonl`.
        history: PathBuf,
    },
}

fn main() -> ExitCode {
    let command = Arguments::parse().command;
    // Enter the private network and mount namespaces before spawning any threads, because existing
    // threads would stay in the old namespaces.
    let namespace_error = match &command {
        Command::Run(run_arguments)
            if run_arguments
                .fault_kinds()
                .is_ok_and(|kinds| kinds.iter().any(|kind| kind.needs_namespaces())) =>
        {
            net::enter_namespaces().err()
        }
        Command::Hosts(_) | Command::Partial(_) | Command::Survival(_) => {
            net::enter_namespaces().err()
        }
        Command::DirectReads(arguments)
            if arguments.transports.iter().any(|name| name == "tcp") =>
        {
            net::enter_namespaces().err()
        }
        _ => None,
    };
    let result = tokio::runtime::Runtime::new()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| runtime.block_on(run_subcommand(command, namespace_error)));
    match result {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("tenfour-chaos: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs the subcommand, and returns the number of failed checks. `namespace_error` is set if the
/// subcommand needs private namespaces and they could not be created.
async fn run_subcommand(command: Command, namespace_error: Option<anyhow::Error>) -> Result<usize> {
    match command {
        Command::Run(arguments) => run::run_chaos_test(arguments, namespace_error).await,
        Command::Bounds(arguments) => bounds::check_recovery_limits(arguments).await,
        Command::Hosts(arguments) => hosts::run_host_loss_test(arguments, namespace_error).await,
        Command::Partial(arguments) => {
            hosts::partial::run_partial_failure_test(arguments, namespace_error).await
        }
        Command::Survival(arguments) => {
            hosts::survival::run_survival_test(arguments, namespace_error).await
        }
        Command::Split(arguments) => split::run_split_test(arguments).await,
        Command::DirectReads(arguments) => {
            direct_reads::run_direct_reads_benchmark(arguments, namespace_error).await
        }
        Command::DirectReadsClient(arguments) => direct_reads::run_client(arguments).await,
        Command::Check { history } => {
            let mut records = history::load(&history)?;
            records.extend(expiry::possible_expirations(&records, true));
            let violations = checks::check(&records);
            for violation in &violations {
                println!(
                    "{} at {:.3} s: {}",
                    violation.invariant,
                    violation.at as f64 / 1e6,
                    violation.text
                );
            }
            println!("{} violations", violations.len());
            Ok(violations.len())
        }
    }
}
