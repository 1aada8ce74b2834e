//! Test helpers that run real clusters from the built binary, each in a temporary directory. A
//! cluster is stopped even if its test fails.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tenfour_client::{ClientError, S3};
use tenfour_daemon::config::{self, Credentials};

/// How long the helpers wait for a cluster to stop, or for a retried operation to succeed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Allows only one cluster to run at a time, because a cluster has 18 processes and test machines
/// are small.
static CLUSTER_LOCK: Mutex<()> = Mutex::new(());

pub fn tenfour_binary() -> &'static str {
    env!("CARGO_BIN_EXE_tenfour")
}

/// A cluster that `tenfour up` runs.
pub struct TestCluster {
    pub data_dir: PathBuf,
    pub credentials: Credentials,
    /// One URL per gateway.
    pub endpoints: Vec<String>,
    up_process: Child,
    /// Kept open, because `tenfour up` keeps writing to its standard output.
    _stdout: BufReader<ChildStdout>,
}

/// A temporary directory for one test. Holds `CLUSTER_LOCK` until dropped, so that no other test in
/// this binary starts a cluster meanwhile.
pub struct TestDirectory {
    _cluster_lock_guard: MutexGuard<'static, ()>,
    dir: TempDir,
}

impl TestDirectory {
    pub fn new() -> Self {
        let guard = CLUSTER_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        Self {
            _cluster_lock_guard: guard,
            dir: tempfile::tempdir().expect("a temporary directory"),
        }
    }
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl TestCluster {
    /// Starts a cluster in the test directory, or restarts the one that is already there.
    pub fn start(test_dir: &TestDirectory, gateway_count: u16, extra_args: &[&str]) -> Self {
        Self::try_start(test_dir, gateway_count, extra_args, &[])
            .unwrap_or_else(|startup_log| panic!("the cluster did not start: {startup_log}"))
    }

    /// Like `start`, but passes extra environment variables to the cluster's processes. If the
    /// cluster does not start, the error holds the standard error output of `tenfour up`.
    pub fn try_start(
        test_dir: &TestDirectory,
        gateway_count: u16,
        extra_args: &[&str],
        env_vars: &[(&str, &str)],
    ) -> Result<Self, String> {
        let data_dir = test_dir.path().join("data");
        let first_port = first_free_port(gateway_count);
        let mut up_process = Command::new(tenfour_binary())
            .args(["up", "--end-with-stdin", "--segment", "8MiB", "--data"])
            .arg(&data_dir)
            .args([
                "--s3",
                &format!("127.0.0.1:{first_port}"),
                "--gateways",
                &gateway_count.to_string(),
            ])
            .args(extra_args)
            .envs(env_vars.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(
                std::fs::File::create(test_dir.path().join("up.log"))
                    .map_err(|error| error.to_string())?,
            )
            .spawn()
            .map_err(|error| error.to_string())?;
        let mut stdout = BufReader::new(up_process.stdout.take().expect("piped"));
        let is_up = stdout
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .any(|line| line.starts_with("tenfour is up"));
        if !is_up {
            up_process.wait().map_err(|error| error.to_string())?;
            return std::fs::read_to_string(test_dir.path().join("up.log"))
                .map_or_else(|error| Err(error.to_string()), Err);
        }
        let credentials = config::read_toml_file(&data_dir.join("credentials"))
            .map_err(|error| error.to_string())?;
        let s3_endpoints = (0..gateway_count)
            .map(|gateway_index| format!("http://127.0.0.1:{}", first_port + gateway_index))
            .collect();
        Ok(Self {
            data_dir,
            credentials,
            endpoints: s3_endpoints,
            up_process,
            _stdout: stdout,
        })
    }

    pub fn client(&self, gateway_index: usize, bucket: &str) -> S3 {
        let credentials = &self.credentials;
        S3::new(
            &self.endpoints[gateway_index],
            "us-east-1",
            bucket,
            &credentials.access_key,
            &credentials.secret_key,
        )
        .expect("a client")
    }

    /// Shuts the cluster down gracefully.
    pub fn stop(mut self) {
        self.shut_down();
    }

    /// Returns the pids of this cluster's processes that have the given role: `gateway`, `meta` or
    /// `node`.
    pub fn pids_by_role(&self, role: &str) -> Vec<u32> {
        self.find_processes(role)
            .into_iter()
            .map(|(pid, _)| pid)
            .collect()
    }

    /// Returns the pids of the given storage nodes. For example, node number 5 is the process named
    /// `node-05`.
    pub fn node_pids(&self, node_numbers: &[u32]) -> Vec<u32> {
        node_numbers
            .iter()
            .flat_map(|node_number| self.pids_by_name(&format!("node-{node_number:02}")))
            .collect()
    }

    /// Returns the pid of the process called `process_name`, such as `meta-1`, as a one-element
    /// list. The list is empty if that process is not running.
    pub fn pids_by_name(&self, process_name: &str) -> Vec<u32> {
        let process_dir = self.data_dir.join(process_name);
        let role = process_name.split('-').next().unwrap_or_default();
        let processes = self.find_processes(role).into_iter();
        processes
            .filter(|(_, config_path)| config_path.starts_with(&process_dir))
            .map(|(pid, _)| pid)
            .collect()
    }

    /// Scans `/proc` for this cluster's processes with the given role. Returns the pid and
    /// configuration file path of each.
    fn find_processes(&self, role: &str) -> Vec<(u32, PathBuf)> {
        let mut pids_and_config_paths = Vec::new();
        for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
            let Some(pid) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<u32>().ok())
            else {
                continue;
            };
            let cmdline_bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let cmdline = String::from_utf8_lossy(&cmdline_bytes).into_owned();
            let args: Vec<&str> = cmdline.split('\0').collect();
            let config_path = args.get(3).map(PathBuf::from).unwrap_or_default();
            if args.get(1) == Some(&role) && config_path.starts_with(&self.data_dir) {
                pids_and_config_paths.push((pid, config_path));
            }
        }
        pids_and_config_paths
    }

    /// Returns the process's log, or an empty string if the log cannot be read.
    pub fn read_log(&self, process_name: &str) -> String {
        std::fs::read_to_string(
            self.data_dir
                .join("logs")
                .join(format!("{process_name}.log")),
        )
        .unwrap_or_default()
    }

    fn shut_down(&mut self) {
        drop(self.up_process.stdin.take());
        let started_at = Instant::now();
        while matches!(self.up_process.try_wait(), Ok(None)) {
            if started_at.elapsed() > WAIT_TIMEOUT {
                let _ = self.up_process.kill();
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Starts the metrics exporter (`tenfour exporter`) on a free port. Returns the process and its
    /// `host:port` address.
    pub fn start_exporter(&self) -> (ChildGuard, String) {
        let mut command = Command::new(tenfour_binary());
        command
            .args(["exporter", "--listen", "127.0.0.1:0", "--data"])
            .arg(&self.data_dir)
            .stdout(Stdio::piped());
        let mut exporter = ChildGuard(command.spawn().expect("failed to start the exporter"));
        let mut url = String::new();
        BufReader::new(exporter.0.stdout.as_mut().expect("piped"))
            .read_line(&mut url)
            .expect("failed to read the exporter's output");
        let address = url
            .split('/')
            .nth(2)
            .expect("the exporter should print its URL");
        (exporter, address.trim().to_owned())
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.shut_down();
        if std::thread::panicking() {
            for log_entry in std::fs::read_dir(self.data_dir.join("logs"))
                .into_iter()
                .flatten()
                .flatten()
            {
                let text = std::fs::read_to_string(log_entry.path()).unwrap_or_default();
                let last_lines: Vec<&str> = text.lines().rev().take(8).collect();
                eprintln!(
                    "--- {}\n{}",
                    log_entry.path().display(),
                    last_lines.into_iter().rev().collect::<Vec<_>>().join("\n")
                );
            }
        }
    }
}

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends a signal to each process. `signal_flag` is an option of the `kill` command, such as
/// `-TERM`.
pub fn send_signal(pids: &[u32], signal_flag: &str) {
    let pids = pids.iter().map(u32::to_string);
    let status = Command::new("kill")
        .arg(signal_flag)
        .args(pids)
        .status()
        .expect("failed to run kill");
    assert!(status.success());
}

/// Removes the directory of a running process, which may still be creating files in it.
pub fn remove_dir_of_running_process(dir: &Path) {
    let renamed_dir = dir.with_extension("wiped");
    std::fs::rename(dir, &renamed_dir).expect("failed to rename the directory");
    let started_at = Instant::now();
    while let Err(error) = std::fs::remove_dir_all(&renamed_dir) {
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "timed out removing {}: {error}",
            renamed_dir.display()
        );
    }
}

/// Retries `attempt` until it succeeds, and panics after `WAIT_TIMEOUT`. Tests need this because
/// requests can fail during a metadata leader election.
pub async fn retry_until_success<T>(attempt: impl AsyncFn() -> Result<T, ClientError>) -> T {
    let started_at = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error}"),
        }
    }
}

/// Sends an HTTP GET, and returns the raw response including the status line.
pub fn http_get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the server should be listening");
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n"
    )
    .expect("failed to send the request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

/// Returns the first of `port_count` consecutive free ports.
pub fn first_free_port(port_count: u16) -> u16 {
    (0..1000)
        .map(|_| rand::random_range(10_000..19_000u16))
        .find(|first_port| {
            (0..port_count)
                .all(|offset| TcpListener::bind(("127.0.0.1", first_port + offset)).is_ok())
        })
        .expect("failed to find consecutive free ports")
}

/// Runs `future` to completion on a new runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

/// Returns the path of a tool in the Python environment that `./check` sets up.
pub fn find_python_tool(name: &str) -> Option<PathBuf> {
    find_installed_tool(&format!("venv/bin/{name}"))
}

/// Returns the path of a tool that `./check` installs in Cargo's `target` directory. If the tool is
/// missing, panics in CI. Elsewhere, prints a message and returns `None`, so that the caller skips
/// the test.
pub fn find_installed_tool(relative_path: &str) -> Option<PathBuf> {
    let tool_path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../target")
        .join(relative_path);
    if tool_path.exists() {
        return Some(tool_path);
    }
    assert!(
        std::env::var_os("CI").is_none(),
        "{} is missing: run ./check, which installs it",
        tool_path.display()
    );
    eprintln!(
        "SKIPPED: {} is missing: run ./check, which installs it",
        tool_path.display()
    );
    None
}
