//! Runs one server process (metadata replica, node or gateway), from reading its configuration to
//! orderly shutdown.

mod caught_up;
mod claim;
mod client_endpoints;
pub mod codec;
pub mod console;
mod counter_socket;
mod deployment;
mod disk_ids;
mod disks;
mod duplicate_id;
pub mod gateway;
mod host;
mod logging;
pub mod meta;
mod monitoring;
pub mod node;
mod readiness;
mod registration;
pub mod removed;
mod replicas;
mod unconfigured_disks;
pub mod validate;
mod waiting;
mod without_metadata;

pub use disks::check_capacity_fits_filesystem;

use crate::config::limits::CONNECTION_DESCRIPTORS;
use crate::config::{ProcessFile, default_config_path, read_process_config};
use anyhow::Result;
use futures::future::LocalBoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::future::Future;
use std::io::Write;
use std::path::PathBuf;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

/// Line that a server process prints on standard output once it is serving. `tenfour up`, which
/// supervises the processes of a single-machine cluster, waits for this line.
pub const READY_LINE: &str = "tenfour: ready";

/// Options common to all server processes.
#[derive(clap::Args, Clone, Debug)]
pub struct ProcessArguments {
    /// This process's TOML configuration file, or the file shared by all hosts of the cluster.
    /// Defaults to meta.toml, node.toml or gateway.toml in /etc/tenfour, or else
    /// /etc/tenfour/cluster.toml. See docs/operations/configuration.md for all options.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Which host's section of a shared configuration file to use. Defaults to this machine's host
    /// name.
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    pub host: Option<String>,
    /// Exit when standard input is closed, so that the process does not outlive its supervisor.
    #[arg(long, hide = true)]
    pub end_with_stdin: bool,
}

impl ProcessArguments {
    /// Returns the path and contents of the process's configuration file.
    fn read_config_file<T: ProcessFile>(&self) -> Result<(PathBuf, T)> {
        let path = self
            .config
            .clone()
            .map_or_else(|| default_config_path(T::ROLE), Ok)?;
        let process_file = read_process_config(&path, self.host.as_deref())?;
        Ok((path, process_file))
    }
}

/// Creates a Tokio runtime with `worker_count` threads, and runs `main_future` on it.
pub fn run_on_new_runtime(
    worker_count: usize,
    main_future: impl Future<Output = Result<()>>,
) -> Result<()> {
    block_on(worker_count, Box::pin(main_future))
}

// Not generic, so that the runtime's code is compiled once, and with this crate's optimization.
#[inline(never)]
fn block_on(worker_count: usize, main_future: LocalBoxFuture<'_, Result<()>>) -> Result<()> {
    let mut builder = match worker_count {
        0 | 1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder
        .worker_threads(worker_count.max(1))
        .enable_all()
        .build()?;
    let result = runtime.block_on(main_future);
    runtime.shutdown_timeout(std::time::Duration::from_secs(2));
    result
}

/// Raises the soft limit on open files, often 1,024 by default, to the hard limit. Warns if the
/// hard limit is less than `extra_descriptor_count` plus `CONNECTION_DESCRIPTORS`.
pub fn raise_descriptor_limit(extra_descriptor_count: usize) {
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: hard_limit,
            maximum: hard_limit,
        },
    ) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
    let required_limit = (extra_descriptor_count + CONNECTION_DESCRIPTORS) as u64;
    if let Some(hard_limit) = hard_limit.filter(|hard_limit| *hard_limit < required_limit) {
        tracing::warn!(
            hard_limit,
            needed = required_limit,
            "the open file limit is lower than this process may need: raise its hard limit"
        );
    }
}

/// Tells the supervisor that this process is now serving requests. Write errors are ignored:
/// without a supervisor, standard output may be a log file on a full disk.
pub fn announce_ready() {
    let _ = writeln!(std::io::stdout(), "{READY_LINE}");
}

/// The kind of shutdown that was requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShutdownKind {
    /// SIGTERM, as sent by service managers. The rest of the cluster keeps running, so the process
    /// may need to let traffic move away before it exits.
    Graceful,
    /// SIGINT, or the supervisor closed standard input. Exit without draining.
    Immediate,
}

/// Listens for shutdown requests.
pub struct ShutdownSignals {
    sigint: Signal,
    sigterm: Signal,
    stdin_closed_receiver: Option<oneshot::Receiver<()>>,
}

impl ShutdownSignals {
    /// Installs the signal handlers. From now on, SIGINT and SIGTERM no longer terminate the
    /// process directly. With `end_with_stdin`, closing standard input also requests a shutdown.
    pub fn install(end_with_stdin: bool) -> Result<Self> {
        let sigint = signal(SignalKind::interrupt())?;
        let sigterm = signal(SignalKind::terminate())?;
        let stdin_closed_receiver = end_with_stdin.then(|| {
            let (closed_sender, closed_receiver) = oneshot::channel();
            // Use a dedicated thread: reading standard input cannot be cancelled, and must not
            // block runtime shutdown.
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                let _ = closed_sender.send(());
            });
            closed_receiver
        });
        Ok(Self {
            sigint,
            sigterm,
            stdin_closed_receiver,
        })
    }

    /// Waits for a shutdown request. Returns immediately if one has arrived since the last call.
    pub async fn recv(&mut self) -> ShutdownKind {
        let wait_for_stdin_close = async {
            match self.stdin_closed_receiver.as_mut() {
                Some(receiver) => drop(receiver.await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.sigint.recv() => ShutdownKind::Immediate,
            _ = self.sigterm.recv() => ShutdownKind::Graceful,
            () = wait_for_stdin_close => {
                self.stdin_closed_receiver = None;
                ShutdownKind::Immediate
            }
        }
    }
}

/// Resolves on SIGINT or SIGTERM, or when the supervisor closes standard input.
pub async fn wait_for_shutdown_signal(end_with_stdin: bool) -> Result<()> {
    ShutdownSignals::install(end_with_stdin)?.recv().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::{GatewayFile, MetaFile, NodeFile};
    use serde::de::DeserializeOwned;

    #[test]
    fn example_configs_are_valid() {
        fn parse_example<T: DeserializeOwned>(role: &str) -> T {
            let manual_text = include_str!("../../../docs/operations/configuration.md");
            let (_, section) = manual_text
                .split_once(&format!("## `tenfour {role}`"))
                .expect("the manual should have a section for this role");
            let text = section
                .split("```")
                .nth(1)
                .and_then(|text| text.strip_prefix("toml"));
            toml::from_str(text.expect("the section has a TOML example")).expect(role)
        }
        let meta: MetaFile = parse_example("meta");
        let node: NodeFile = parse_example("node");
        let gateway: GatewayFile = parse_example("gateway");
        for cluster_section in [meta.cluster, node.cluster, gateway.cluster] {
            assert!(cluster_section.cluster_id().is_ok());
        }
    }
}
