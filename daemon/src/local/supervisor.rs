//! Supervises the processes of a single-machine cluster: starts them, restarts them when they die,
//! and stops them gracefully.
//!
//! A child signals readiness by printing `READY_LINE` on its standard output. It exits when its
//! standard input closes. The supervisor holds the write end of that pipe, so the children exit
//! even if the supervisor crashes.

use crate::files::{PathContext, free_bytes, write_private_text};
use crate::process::READY_LINE;
use anyhow::{Context, Result, bail};
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

/// How long a graceful stop may take before the child is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of bytes at the end of a process's log that are searched for the reason why it exited.
const LOG_TAIL_BYTES: u64 = 4096;
/// Initial and maximum restart delay. The delay doubles with each restart, and resets once the
/// process has run for a minute.
const RESTART_BACKOFF_MIN_MAX: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_secs(10));

/// Environment variable that names a launcher, a wrapper program through which each process is
/// started. The launcher's arguments are the process's name followed by the command line to
/// execute. The test harness uses a launcher to enter network namespaces and to mount size-limited
/// test disks.
const LAUNCHER_ENV_VAR: &str = "TENFOUR_LAUNCHER";

/// Describes a process to supervise.
#[derive(Clone, Debug)]
pub struct ProcessSpec {
    /// Name used in messages.
    pub name: String,
    /// Arguments for the `tenfour` binary.
    pub arguments: Vec<String>,
    /// File that the child's standard error is appended to.
    pub log_path: PathBuf,
    /// Whether to restart the process when it dies.
    pub restart_on_exit: bool,
    /// The process's configuration file. If the file is missing at a restart, the supervisor
    /// recreates it with the contents that it had at the first start.
    pub config_file_to_restore: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ProcessState {
    Starting,
    Ready {
        pid: u32,
    },
    /// Stopped or killed on request.
    Stopped,
    /// Exited unexpectedly.
    Died {
        /// The exit status and the last log line.
        reason: String,
    },
}

enum ControlMessage {
    Start,
    Kill(oneshot::Sender<()>),
    Stop(oneshot::Sender<()>),
}

/// Handle to a supervised process.
pub struct SupervisedProcess {
    pub name: String,
    restart_on_exit: bool,
    control_tx: mpsc::Sender<ControlMessage>,
    state_rx: watch::Receiver<ProcessState>,
}

impl SupervisedProcess {
    /// Starts the process and its supervisor task.
    pub fn spawn(spec: ProcessSpec) -> Self {
        let (control_tx, control_rx) = mpsc::channel(8);
        let (state_tx, state_rx) = watch::channel(ProcessState::Starting);
        let name = spec.name.clone();
        let restart_on_exit = spec.restart_on_exit;
        let saved_config_file = spec
            .config_file_to_restore
            .clone()
            .and_then(|path| std::fs::read_to_string(&path).ok().map(|text| (path, text)));
        tokio::spawn(
            Supervisor {
                spec,
                saved_config_file,
                state_tx,
            }
            .run(control_rx),
        );
        Self {
            name,
            restart_on_exit,
            control_tx,
            state_rx,
        }
    }

    /// Returns the process id if the process is ready.
    pub fn pid(&self) -> Option<u32> {
        match *self.state_rx.borrow() {
            ProcessState::Ready { pid } => Some(pid),
            _ => None,
        }
    }

    /// Waits until the process is ready, and returns its PID. Fails immediately if the process dies
    /// and will not be restarted. After a timeout, the error includes the reason for the process's
    /// last exit.
    pub async fn wait_ready(&self, max_wait: Duration) -> Result<u32> {
        let mut state_rx = self.state_rx.clone();
        let mut last_exit_reason = None;
        let ready_future = async {
            loop {
                match state_rx.borrow_and_update().clone() {
                    ProcessState::Ready { pid } => return Ok(pid),
                    ProcessState::Died { reason } if !self.restart_on_exit => {
                        bail!("{} exited: {reason}", self.name)
                    }
                    ProcessState::Died {
                        reason: exit_reason,
                    } => last_exit_reason = Some(exit_reason),
                    ProcessState::Starting | ProcessState::Stopped => {}
                }
                state_rx.changed().await.with_context(|| {
                    format!(
                        "the task that supervises {} stopped before the process was ready",
                        self.name
                    )
                })?;
            }
        };
        let outcome = timeout(max_wait, ready_future).await;
        outcome.unwrap_or_else(|_| {
            let exit_suffix =
                last_exit_reason.map_or(String::new(), |reason| format!("; last exit: {reason}"));
            bail!(
                "{} did not become ready within {} s{exit_suffix}",
                self.name,
                max_wait.as_secs()
            )
        })
    }

    /// Sends SIGKILL. The process is not restarted until `start` is called.
    pub async fn kill(&self) {
        self.send_control_and_wait(ControlMessage::Kill).await;
    }

    /// Stops the process gracefully.
    pub async fn stop(&self) {
        self.send_control_and_wait(ControlMessage::Stop).await;
    }

    /// Restarts the process after `kill` or `stop`.
    pub async fn start(&self) {
        let _ = self.control_tx.send(ControlMessage::Start).await;
    }

    async fn send_control_and_wait(
        &self,
        make_message: impl FnOnce(oneshot::Sender<()>) -> ControlMessage,
    ) {
        let (done_sender, done_receiver) = oneshot::channel();
        if self
            .control_tx
            .send(make_message(done_sender))
            .await
            .is_ok()
        {
            let _ = done_receiver.await;
        }
    }
}

struct Supervisor {
    spec: ProcessSpec,
    saved_config_file: Option<(PathBuf, String)>,
    state_tx: watch::Sender<ProcessState>,
}

enum ExitCause {
    Requested,
    Unexpected(String),
}

impl Supervisor {
    async fn run(self, mut control_rx: mpsc::Receiver<ControlMessage>) {
        let mut backoff = RESTART_BACKOFF_MIN_MAX.0;
        loop {
            let started_at = Instant::now();
            let cause = match self.spawn_child() {
                Ok((child, log_offset)) => {
                    self.supervise_until_exit(child, log_offset, &mut control_rx)
                        .await
                }
                Err(error) => ExitCause::Unexpected(format!("{error:#}")),
            };
            let should_restart = match cause {
                ExitCause::Requested => {
                    self.state_tx.send_replace(ProcessState::Stopped);
                    false
                }
                ExitCause::Unexpected(reason) => {
                    tracing::warn!(
                        process = self.spec.name,
                        reason,
                        "a process exited unexpectedly"
                    );
                    self.state_tx.send_replace(ProcessState::Died { reason });
                    self.spec.restart_on_exit
                }
            };
            backoff = if started_at.elapsed() > Duration::from_secs(60) {
                RESTART_BACKOFF_MIN_MAX.0
            } else {
                backoff
            };
            if !wait_for_restart(&mut control_rx, should_restart.then_some(backoff)).await {
                return;
            }
            backoff = (backoff * 2).min(RESTART_BACKOFF_MIN_MAX.1);
            self.state_tx.send_replace(ProcessState::Starting);
        }
    }

    /// Spawns the child, after recreating its configuration file if that is missing. Also returns
    /// the log file offset at which this run's output begins.
    fn spawn_child(&self) -> Result<(Child, u64)> {
        if let Some((path, text)) = self
            .saved_config_file
            .as_ref()
            .filter(|(path, _)| !path.exists())
        {
            path.parent()
                .map_or(Ok(()), std::fs::create_dir_all)
                .with_path(path)?;
            write_private_text(path, text)?;
        }
        let log_file = File::options()
            .create(true)
            .append(true)
            .open(&self.spec.log_path);
        let log_file =
            log_file.with_context(|| format!("failed to open {}", self.spec.log_path.display()))?;
        let log_offset = log_file.metadata().with_path(&self.spec.log_path)?.len();
        let executable_path =
            std::env::current_exe().context("failed to locate the tenfour executable")?;
        let child = build_command(
            std::env::var_os(LAUNCHER_ENV_VAR),
            &self.spec.name,
            executable_path,
        )
        .args(&self.spec.arguments)
        .envs(huge_pages_override(&self.spec.arguments))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log_file)
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("failed to start {}", self.spec.name))?;
        Ok((child, log_offset))
    }

    async fn supervise_until_exit(
        &self,
        mut child: Child,
        log_offset: u64,
        control_rx: &mut mpsc::Receiver<ControlMessage>,
    ) -> ExitCause {
        let pid = child.id().unwrap_or(0);
        // Take stdin out of the child, because `Child::wait` would close it.
        let mut stdin = child.stdin.take();
        let mut stdout_lines = child
            .stdout
            .take()
            .map(|stdout| BufReader::new(stdout).lines());
        loop {
            tokio::select! {
                status = child.wait() => {
                    let exit_status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
                    return ExitCause::Unexpected(format!("{exit_status}; {}", describe_last_log_line(&self.spec.log_path, log_offset)));
                }
                line = next_line_or_pending(&mut stdout_lines) => match line {
                    Some(line) if line == READY_LINE => { self.state_tx.send_replace(ProcessState::Ready { pid }); }
                    Some(_) => {}
                    None => stdout_lines = None,
                },
                control = control_rx.recv() => match control {
                    Some(ControlMessage::Start) => {}
                    Some(ControlMessage::Kill(done_sender)) => {
                        let _ = child.kill().await;
                        self.state_tx.send_replace(ProcessState::Stopped);
                        let _ = done_sender.send(());
                        return ExitCause::Requested;
                    }
                    Some(ControlMessage::Stop(done_sender)) => {
                        drop(stdin.take());
                        self.wait_or_kill(&mut child).await;
                        self.state_tx.send_replace(ProcessState::Stopped);
                        let _ = done_sender.send(());
                        return ExitCause::Requested;
                    }
                    None => {
                        drop(stdin.take());
                        self.wait_or_kill(&mut child).await;
                        return ExitCause::Requested;
                    }
                },
            }
        }
    }

    /// Waits for a child whose standard input was closed, and kills it after `STOP_TIMEOUT`.
    async fn wait_or_kill(&self, child: &mut Child) {
        let max_wait = STOP_TIMEOUT.scaled();
        if timeout(max_wait, child.wait()).await.is_err() {
            let process = &self.spec.name;
            let seconds = max_wait.as_secs();
            tracing::warn!(
                process,
                seconds,
                "a process did not stop in time; killing it"
            );
            let _ = child.kill().await;
        }
    }
}

/// Returns the name and value of the environment variable that disables transparent huge pages in
/// the allocator. With huge pages, each thread takes at least 2 MiB. For 14 nodes and 3 replicas,
/// that would be most of an idle cluster's memory.
///
/// Returns `None` if the variable is already set. Also returns `None` for gateways, which keep huge
/// pages for throughput.
fn huge_pages_override(arguments: &[String]) -> Option<(&'static str, &'static str)> {
    const HUGE_PAGES_ENV_VAR: &str = "MIMALLOC_ALLOW_THP";
    let is_gateway = arguments.first().is_some_and(|role| role == "gateway");
    (!is_gateway && std::env::var_os(HUGE_PAGES_ENV_VAR).is_none())
        .then_some((HUGE_PAGES_ENV_VAR, "0"))
}

fn build_command(
    launcher: Option<OsString>,
    process_name: &str,
    executable_path: PathBuf,
) -> Command {
    let Some(launcher) = launcher else {
        return Command::new(executable_path);
    };
    let mut command = Command::new(launcher);
    command.arg(process_name).arg(executable_path);
    command
}

async fn next_line_or_pending<R: tokio::io::AsyncBufRead + Unpin>(
    lines: &mut Option<tokio::io::Lines<R>>,
) -> Option<String> {
    match lines {
        Some(lines) => lines.next_line().await.ok().flatten(),
        None => std::future::pending().await,
    }
}

/// Waits until the process should be started again: on `ControlMessage::Start`, or after
/// `restart_delay` if it is set. A `Kill` or `Stop` message cancels the automatic restart. Returns
/// `false` if the control channel is closed.
async fn wait_for_restart(
    control_rx: &mut mpsc::Receiver<ControlMessage>,
    restart_delay: Option<Duration>,
) -> bool {
    let mut pending_restart_delay = restart_delay;
    loop {
        let restart_timer = async {
            match pending_restart_delay {
                Some(delay) => sleep(delay).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = restart_timer => return true,
            control = control_rx.recv() => match control {
                Some(ControlMessage::Start) => return true,
                Some(ControlMessage::Kill(done_sender) | ControlMessage::Stop(done_sender)) => {
                    pending_restart_delay = None;
                    let _ = done_sender.send(());
                }
                None => return false,
            },
        }
    }
}

/// Describes the last log line after `log_offset`, which usually says why the process exited. Bytes
/// before `log_offset` belong to a previous run.
fn describe_last_log_line(log_file_path: &Path, log_offset: u64) -> String {
    let tail = read_tail(log_file_path, log_offset).unwrap_or_default();
    let display_path = log_file_path.display();
    let summary = match tail.lines().rev().find(|line| !line.trim().is_empty()) {
        Some(line) => format!("{display_path} ends with: {}", line.trim()),
        None => format!("it wrote nothing to {display_path}"),
    };
    match free_bytes(log_file_path) {
        Ok(available_bytes) if available_bytes < LOG_TAIL_BYTES => {
            format!("{summary}; the file system of {display_path} is full")
        }
        _ => summary,
    }
}

fn read_tail(log_path: &Path, log_offset: u64) -> std::io::Result<String> {
    let mut file = File::open(log_path)?;
    let length = file.metadata()?.len();
    // If the log is shorter than `log_offset`, it was truncated, and all of it belongs to this run.
    let run_start_offset = if length < log_offset { 0 } else { log_offset };
    file.seek(SeekFrom::Start(
        length.saturating_sub(LOG_TAIL_BYTES).max(run_start_offset),
    ))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_reason_ignores_log_lines_of_earlier_runs() {
        let dir = tempfile::tempdir().unwrap();
        let log_path = dir.path().join("log");
        std::fs::write(&log_path, "the network is down\n").unwrap();
        assert!(describe_last_log_line(&log_path, 0).contains("ends with: the network is down"));
        let log_offset = std::fs::metadata(&log_path).unwrap().len();
        assert!(describe_last_log_line(&log_path, log_offset).starts_with("it wrote nothing to"));
        std::fs::write(&log_path, "the network is down\nno such disk\n\n").unwrap();
        assert!(describe_last_log_line(&log_path, log_offset).contains("ends with: no such disk"));
    }
}
