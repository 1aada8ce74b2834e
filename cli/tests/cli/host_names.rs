//! Tests host name resolution in two cases: a process starts before the names can be resolved, or a
//! host changes its address.
//!
//! Each process runs with a test file mounted over `/etc/hosts`, and resolves names only through
//! that file. Mounting requires root.

use crate::common::{
    ChildGuard, TestDirectory, block_on, first_free_port, retry_until_success, send_signal,
    tenfour_binary,
};
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};

/// Long enough for a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Shell script that bind-mounts its first two arguments over `/etc/hosts` and
/// `/etc/nsswitch.conf`, and then executes the remaining arguments.
const BIND_MOUNT_SCRIPT: &str = "mount --bind \"$0\" /etc/hosts && mount --bind \"$1\" /etc/nsswitch.conf && shift && exec \
     \"$@\"";

/// A cluster whose processes use a private hosts file. Its metadata replica, node and gateway
/// listen on three consecutive ports, in that order, starting at `first_port`.
struct NamedHostCluster {
    dir: TestDirectory,
    first_port: u16,
}

impl NamedHostCluster {
    fn file_path(&self, file_name: &str) -> PathBuf {
        self.dir.path().join(file_name)
    }

    fn write_file(&self, file_name: &str, text: &str) {
        // Overwrite the file in place. If it were replaced by a rename, the bind mount would keep
        // showing the old file.
        std::fs::write(self.file_path(file_name), text).expect("failed to write the file");
    }

    /// Replaces the entries of the hosts file.
    fn write_hosts(&self, entries: &str) {
        self.write_file("hosts", &format!("127.0.0.1 localhost\n{entries}"));
    }

    fn tenfour_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            BIND_MOUNT_SCRIPT,
        ]);
        command
            .args([self.file_path("hosts"), self.file_path("nsswitch")])
            .arg(tenfour_binary())
            .args(arguments);
        command.stdin(Stdio::null());
        command
    }

    /// Starts the cluster's `meta`, `node` or `gateway` process.
    fn start_process(&self, role: &str) -> ChildGuard {
        let log_file = File::create(self.file_path(&format!("{role}.log")))
            .expect("failed to create the log file");
        let config_path = self.file_path(role).display().to_string();
        let mut command = self.tenfour_command(&[role, "--config", &config_path]);
        command
            .stdout(
                log_file
                    .try_clone()
                    .expect("failed to clone the log file handle"),
            )
            .stderr(log_file);
        ChildGuard(command.spawn().expect("failed to start the process"))
    }

    fn read_log(&self, role: &str) -> String {
        std::fs::read_to_string(self.file_path(&format!("{role}.log"))).unwrap_or_default()
    }

    fn wait_until_ready(&self, role: &str) {
        self.wait_for(role, || self.read_log(role).contains("tenfour: ready"));
    }

    fn wait_for(&self, awaited_state: &str, is_done: impl Fn() -> bool) {
        let started_at = Instant::now();
        while !is_done() {
            let logs = ["meta.log", "node.log", "gateway.log"]
                .map(|log_name| std::fs::read_to_string(self.file_path(log_name)));
            assert!(
                started_at.elapsed() < WAIT_TIMEOUT,
                "timed out waiting for '{awaited_state}'; logs: {logs:?}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns the gateway's raw HTTP response to `/-/ready`, or an empty string if the request
    /// fails.
    fn fetch_readiness(&self) -> String {
        let send_readiness_request = || {
            let mut stream = TcpStream::connect(("127.0.0.1", self.first_port + 2))?;
            stream.write_all(b"GET /-/ready HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response).map(|_| response)
        };
        send_readiness_request().unwrap_or_default()
    }
}

/// Stops a process gracefully.
fn stop_process(mut process: ChildGuard) {
    send_signal(&[process.0.id()], "-TERM");
    assert!(process.0.wait().expect("the process should exit").success());
}

fn configure_cluster() -> NamedHostCluster {
    let cluster = NamedHostCluster {
        dir: TestDirectory::new(),
        first_port: first_free_port(3),
    };
    let root_dir = cluster.dir.path().display();
    let meta_port = cluster.first_port;
    let node_port = cluster.first_port + 1;
    let gateway_port = cluster.first_port + 2;
    cluster.write_file("nsswitch", "hosts: files\n");
    cluster.write_file("key", &"5e".repeat(32));
    cluster.write_file(
        "credentials",
        "access_key = 'names-root'\nsecret_key = 'names-secret-key'\n",
    );
    let cluster_section = format!(
        "[cluster]\nid = '000000000000000000000000000000f1'\nkey_file = '{root_dir}/key'\nmetadata = \
         ['Meta-1.localhost:{meta_port}']\n"
    );
    let replica_config = format!(
        "id = 1\nlisten = 'meta-1.localhost:{meta_port}'\nfolder = '{root_dir}/replica'\nbootstrap = \
         true\nindex_groups = 1\ncredentials_file = '{root_dir}/credentials'\npeers = {{ 1 = \
         'meta-1.localhost:{meta_port}' }}\n{cluster_section}"
    );
    let node_config = format!(
        "id = 1\nlisten = ['node-1.localhost:{node_port}']\n[[target]]\nid = 1\nfolder = \
         '{root_dir}/target'\ncapacity = '512MiB'\n{cluster_section}"
    );
    cluster.write_file("meta", &replica_config);
    cluster.write_file("node", &node_config);
    cluster.write_file(
        "gateway",
        &format!("listen = 'localhost:{gateway_port}'\ncache = 0\ndrain = 0\n{cluster_section}"),
    );
    cluster
}

#[test]
fn processes_wait_for_host_names_and_follow_address_changes() {
    if !rustix::process::geteuid().is_root() {
        assert!(
            std::env::var_os("TENFOUR_MUST_RUN").is_none(),
            "only root can mount a file"
        );
        eprintln!("SKIPPED: only root can mount a file");
        return;
    }
    let cluster = configure_cluster();
    cluster.write_hosts("");
    let replica_config_path = cluster.file_path("meta").display().to_string();
    let unresolved_start_output = cluster
        .tenfour_command(&["meta", "--config", &replica_config_path])
        .output()
        .expect("failed to run the command");
    let stderr = String::from_utf8_lossy(&unresolved_start_output.stderr);
    assert!(
        stderr.contains("listen: failed to resolve the host name \"meta-1.localhost\""),
        "{stderr}"
    );
    let node_process = cluster.start_process("node");
    let gateway_process = cluster.start_process("gateway");
    for role in ["node", "gateway"] {
        cluster.wait_for("the process logs the unresolved host name", || {
            cluster
                .read_log(role)
                .contains("failed to resolve the host name \"meta-1.localhost\"")
        });
    }
    assert!(
        cluster.fetch_readiness().starts_with("HTTP/1.1 503"),
        "{}",
        cluster.fetch_readiness()
    );

    cluster.write_hosts("127.0.0.1 meta-1.localhost node-1.localhost\n");
    let replica_process = cluster.start_process("meta");
    cluster.wait_until_ready("meta");
    cluster.wait_until_ready("node");
    let node_config_path = cluster.file_path("node").display().to_string();
    let create_groups_output = cluster
        .tenfour_command(&["admin", "lay-groups", "--config", &node_config_path])
        .output()
        .expect("failed to run the command");
    assert!(
        create_groups_output.status.success(),
        "{create_groups_output:?}"
    );
    cluster.wait_for("the gateway is ready", || {
        cluster.fetch_readiness().starts_with("HTTP/1.1 200")
    });
    let client = S3::new(
        &format!("http://127.0.0.1:{}", cluster.first_port + 2),
        "us-east-1",
        "names",
        "names-root",
        "names-secret-key",
    );
    let client = client.expect("a client");
    let content = Pattern::new(1, 300_000);
    block_on(async {
        retry_until_success(async || client.create_bucket().await).await;
        retry_until_success(async || client.put("object", content).await).await;
    });

    stop_process(node_process);
    cluster.write_hosts("127.0.0.1 meta-1.localhost\n127.0.0.2 node-1.localhost\n");
    let node_process = cluster.start_process("node");
    cluster.wait_until_ready("node");
    block_on(retry_until_success(async || {
        client.get_compare("object", &content).await
    }));

    stop_process(replica_process);
    cluster.write_hosts("127.0.0.3 meta-1.localhost\n127.0.0.2 node-1.localhost\n");
    let replica_process = cluster.start_process("meta");
    cluster.wait_until_ready("meta");
    block_on(async {
        retry_until_success(async || client.put("after", content).await).await;
        retry_until_success(async || client.get_compare("after", &content).await).await;
    });
    for process in [gateway_process, node_process, replica_process] {
        stop_process(process);
    }
}
