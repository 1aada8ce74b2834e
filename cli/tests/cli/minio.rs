//! Runs a real MinIO server on loopback, as the remote store in import and replication tests.

use crate::common::{ChildGuard, find_installed_tool, first_free_port};
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tenfour_client::S3;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A MinIO server with one disk, which supports versioning and object lock. Dropping it kills the
/// server and deletes its data.
pub struct MinioServer {
    /// Has the form `http://127.0.0.1:PORT`. It stays the same after a restart.
    pub endpoint: String,
    /// The directory that holds the `minio` server and its command-line client, `mc`.
    program_dir: PathBuf,
    // Declared before `dir`, so that the server is killed before its data is deleted.
    server_process: Option<ChildGuard>,
    dir: TempDir,
}

impl MinioServer {
    pub const ACCESS_KEY: &str = "minio-root";
    pub const SECRET_KEY: &str = "minio-root-secret";

    /// Returns `None` if MinIO is not installed, so that the caller skips the test.
    pub fn start() -> Option<Self> {
        let mut minio = Self {
            endpoint: format!("http://127.0.0.1:{}", first_free_port(1)),
            program_dir: find_program_dir()?,
            server_process: None,
            dir: tempfile::tempdir().expect("a temporary directory"),
        };
        minio.restart();
        Some(minio)
    }

    /// Kills the server with SIGKILL, and keeps its data.
    pub fn kill(&mut self) {
        self.server_process = None;
    }

    /// Starts the server with the same port and data directory as before, and waits until it serves
    /// requests.
    pub fn restart(&mut self) {
        self.kill();
        let log_path = self.dir.path().join("minio.log");
        let log_file = File::create(&log_path).expect("failed to create MinIO's log");
        let child = self
            .isolated_command("minio")
            .args(["server", "--quiet", "--address", self.address(), "data"])
            .env("MINIO_ROOT_USER", Self::ACCESS_KEY)
            .env("MINIO_ROOT_PASSWORD", Self::SECRET_KEY)
            .env("MINIO_BROWSER", "off")
            .env("MINIO_UPDATE", "off")
            .env("MINIO_CALLHOME_ENABLE", "off")
            // With this setting, MinIO accepts a data directory on the root file system and
            // preallocates less memory.
            .env("MINIO_CI_CD", "on")
            .stdout(log_file.try_clone().expect("failed to share MinIO's log"))
            .stderr(log_file)
            .spawn()
            .expect("failed to run minio");
        let mut server_process = ChildGuard(child);
        let started_at = Instant::now();
        while !self.is_ready() {
            let is_running = matches!(server_process.0.try_wait(), Ok(None));
            assert!(
                is_running && started_at.elapsed() < START_TIMEOUT,
                "MinIO did not start: {}",
                std::fs::read_to_string(&log_path).unwrap_or_default()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        self.server_process = Some(server_process);
    }

    /// Returns a client with the root user's key.
    pub fn client(&self, bucket: &str) -> S3 {
        let access_key = Self::ACCESS_KEY;
        let secret_key = Self::SECRET_KEY;
        S3::new(&self.endpoint, "us-east-1", bucket, access_key, secret_key).expect("a client")
    }

    /// Returns the working directory of `mc`. Relative paths in the arguments of `mc` refer to this
    /// directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Runs MinIO's client `mc`, asserts that it succeeds, and returns its standard output. In
    /// `args`, this server has the alias `minio`, so `minio/photos` names the bucket `photos`.
    pub fn run_mc(&self, args: &[&str]) -> String {
        let output = self.run_mc_unchecked(args);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "mc {args:?}: {stdout}{stderr}");
        stdout
    }

    pub fn run_mc_unchecked(&self, args: &[&str]) -> Output {
        let access_key = Self::ACCESS_KEY;
        let secret_key = Self::SECRET_KEY;
        let url = format!("http://{access_key}:{secret_key}@{}", self.address());
        self.isolated_command("mc")
            .args(["--config-dir", "mc-config", "--no-color"])
            .args(args)
            .env("MC_HOST_minio", url)
            .output()
            .expect("failed to run mc")
    }

    /// Returns a command with a cleared environment, so that it does not inherit the developer's
    /// settings, credentials or proxies.
    fn isolated_command(&self, program_name: &str) -> Command {
        let mut command = Command::new(self.program_dir.join(program_name));
        command
            .current_dir(self.path())
            .env_clear()
            .env("HOME", self.path())
            .env("PATH", "/usr/bin:/bin")
            .stdin(Stdio::null());
        command
    }

    fn address(&self) -> &str {
        self.endpoint.trim_start_matches("http://")
    }

    /// Queries the health endpoint. An open port is not enough, because MinIO accepts connections
    /// before it has loaded its buckets and users.
    fn is_ready(&self) -> bool {
        let fetch_health = || {
            let mut stream = TcpStream::connect(self.address())?;
            stream.set_read_timeout(Some(Duration::from_secs(5)))?;
            stream.write_all(b"GET /minio/health/cluster HTTP/1.0\r\nHost: minio\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response).map(|_| response)
        };
        fetch_health().is_ok_and(|response| response.starts_with("HTTP/1.0 200"))
    }
}

/// Finds the directory that holds `minio` and `mc`. Both must be in the same directory, because an
/// `mc` on its own may be Midnight Commander.
///
/// Searches `PATH` first, because `./check` prepends the directory with the pinned versions to it.
/// Then searches Cargo's `target` directory.
fn find_program_dir() -> Option<PathBuf> {
    let find_in_path = |program_names: &[&str]| {
        std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).find(|dir| {
            program_names
                .iter()
                .all(|program| dir.join(program).is_file())
        })
    };
    find_in_path(&["minio", "mc"]).or_else(|| {
        if find_in_path(&["micromamba"]).is_none() {
            eprintln!("SKIPPED: neither MinIO nor micromamba, which installs it, is on the PATH");
            return None;
        }
        find_installed_tool("minio/bin")
    })
}

#[test]
fn minio_keeps_locked_versions_across_a_restart() {
    let Some(mut minio) = MinioServer::start() else {
        return;
    };
    minio.run_mc(&["mb", "--with-lock", "minio/photos"]);
    let client = minio.client("photos");
    crate::common::block_on(async {
        for content in ["first", "second"] {
            client.put("cat", content.to_owned()).await.expect("PUT");
        }
    });
    minio.run_mc(&["legalhold", "set", "minio/photos/cat"]);
    minio.kill();
    minio.restart();
    let version_listing = minio.run_mc(&["ls", "--versions", "minio/photos"]);
    assert_eq!(version_listing.lines().count(), 2, "{version_listing}");
    let legal_hold_info = minio.run_mc(&["legalhold", "info", "minio/photos/cat"]);
    assert!(legal_hold_info.contains("ON"), "{legal_hold_info}");
}
