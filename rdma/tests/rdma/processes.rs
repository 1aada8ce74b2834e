//! Tests of connections between real processes, with peers that are killed, or paused and later
//! resumed.
//!
//! The peer is a second instance of this test binary, started with `TENFOUR_FABRIC_PEER` set. A
//! *grant* lets the other process read or write one range of a buffer.

use crate::common::{
    self, LONG_GRANT_TTL, endpoint, frozen_buffer, open, pseudorandom_bytes, scale_by_slowdown,
    scaled_repeat_count, wait_until, with_step_timeout,
};
use bytes::Bytes;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tenfour_rdma::{
    ClusterKey, ConnectOptions, Connection, ConnectionError, Domain, Endpoint, Frozen, Listener,
    OperationError, Provider, Received, Remote, Tunables,
};

const PEER_ENV_VAR: &str = "TENFOUR_FABRIC_PEER";
const CLUSTER_KEY_BYTES: [u8; 32] = [42; 32];

struct ParentWithPeer {
    domain: Domain,
    listener: Listener,
    peer_process: Child,
    _dir: TempDir,
}

impl ParentWithPeer {
    /// Spawns a peer process, and accepts its connection. `role` selects what the peer does, and is
    /// one of "grants", "writes" and "receives".
    async fn spawn_peer(provider: Provider, role: &str, tunables: Tunables) -> (Self, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let domain = open(
            provider,
            &ClusterKey::from_bytes(CLUSTER_KEY_BYTES),
            "parent",
            tunables,
        );
        let mut listener = domain.listen(&endpoint(provider, &dir)).await.unwrap();
        let peer_process = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "processes::peer",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(
                PEER_ENV_VAR,
                format!("{role} {}", listener.local_endpoint()),
            )
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let connect_request = with_step_timeout(listener.accept()).await.unwrap();
        let connection = connect_request.accept(Vec::new()).await.unwrap();
        (
            Self {
                domain,
                listener,
                peer_process,
                _dir: dir,
            },
            connection,
        )
    }

    fn signal_peer(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.peer_process);
        rustix::process::kill_process(pid, signal).unwrap();
    }

    async fn wait_for_memory_release(&self) {
        let pool = self.domain.pool();
        wait_until("all memory returns to the pool", || {
            pool.free_bytes() == pool.capacity_bytes()
        })
        .await;
    }
}

impl Drop for ParentWithPeer {
    fn drop(&mut self) {
        let _ = self.peer_process.kill();
        let _ = self.peer_process.wait();
    }
}

/// The entry point of the peer process, rather than a real test. Returns immediately unless
/// `PEER_ENV_VAR` is set.
#[test]
fn peer() {
    let Ok(peer_spec) = std::env::var(PEER_ENV_VAR) else {
        return;
    };
    let (role, endpoint_text) = peer_spec.split_once(' ').unwrap();
    let endpoint: Endpoint = endpoint_text.parse().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let domain = open(
            endpoint.provider(),
            &ClusterKey::from_bytes(CLUSTER_KEY_BYTES),
            "peer",
            common::tunables(),
        );
        let connection = domain
            .connect(&endpoint, ConnectOptions::default())
            .await
            .unwrap();
        match role {
            "grants" => run_granting_peer(&domain, &connection).await,
            "writes" => run_writing_peer(&domain, &connection).await,
            "receives" => while connection.recv().await.is_ok() {},
            other => panic!("no such role: {other}"),
        }
    });
}

fn encode_remote_range(remote_range: Remote) -> Bytes {
    let mut bytes = remote_range.address.to_le_bytes().to_vec();
    bytes.extend_from_slice(&remote_range.key.to_le_bytes());
    bytes.extend_from_slice(&remote_range.bytes.to_le_bytes());
    bytes.into()
}

fn decode_remote_range(bytes: &[u8]) -> Remote {
    Remote {
        address: u64::from_le_bytes(bytes[..8].try_into().unwrap()),
        key: u64::from_le_bytes(bytes[8..16].try_into().unwrap()),
        bytes: u32::from_le_bytes(bytes[16..20].try_into().unwrap()),
    }
}

/// Grants the parent write access to 1 MiB and read access to one page, and sends both remote
/// ranges to the parent. Then waits until the connection closes or this process is killed.
async fn run_granting_peer(domain: &Domain, connection: &Connection) {
    let buffer = domain.pool().lease(1 << 20).await.unwrap();
    let write_grant = connection
        .grant_write(buffer, 0..1 << 20, LONG_GRANT_TTL)
        .unwrap();
    let read_grant = connection
        .grant_read(
            frozen_buffer(domain, &pseudorandom_bytes(8, 4096)),
            0..4096,
            LONG_GRANT_TTL,
        )
        .unwrap();
    connection
        .send(encode_remote_range(write_grant.remote()))
        .await
        .unwrap();
    connection
        .send(encode_remote_range(read_grant.remote()))
        .await
        .unwrap();
    connection.closed().await;
}

/// Receives a remote range that the parent has granted, and writes to it until the connection
/// fails.
async fn run_writing_peer(domain: &Domain, connection: &Connection) {
    let Ok(Received::Message(message)) = connection.recv().await else {
        return;
    };
    let source = frozen_buffer(domain, &[0xbb; 1 << 20]);
    while connection
        .write(source.clone(), decode_remote_range(&message), Some(1))
        .await
        .is_ok()
    {}
}

async fn recv_message(connection: &Connection) -> Bytes {
    match with_step_timeout(connection.recv()).await.unwrap() {
        Received::Message(message) => message,
        other @ Received::Immediate { .. } => panic!("{other:?}"),
    }
}

async fn killed_peer_is_detected_during_transfers(provider: Provider) {
    let (mut parent, connection) =
        ParentWithPeer::spawn_peer(provider, "grants", common::tunables()).await;
    let write_range = decode_remote_range(&recv_message(&connection).await);
    let read_range = decode_remote_range(&recv_message(&connection).await);
    let source = frozen_buffer(&parent.domain, &pseudorandom_bytes(1, 1 << 20));
    connection
        .write(source.clone(), write_range, None)
        .await
        .unwrap();
    let read_buffer = parent.domain.pool().lease(4096).await.unwrap();
    assert_eq!(
        &connection.read(read_buffer, read_range).await.unwrap()[..],
        pseudorandom_bytes(8, 4096)
    );

    // Kill the peer in the middle of a burst of writes.
    let write_burst = tokio::spawn({
        let connection = connection.clone();
        async move {
            let mut last_result = Ok(());
            while last_result.is_ok() {
                let mut post_results = Vec::new();
                for _ in 0..16 {
                    post_results.push(
                        connection
                            .post_write(source.clone(), write_range, None)
                            .await,
                    );
                }
                for post_result in post_results {
                    last_result = match post_result {
                        Ok(completion) => completion.await,
                        Err(error) => Err(error),
                    };
                }
            }
            last_result
        }
    });
    tokio::time::sleep(scale_by_slowdown(Duration::from_millis(30))).await;
    parent.signal_peer(rustix::process::Signal::KILL);
    let killed_at = Instant::now();
    let last_result = with_step_timeout(write_burst).await.unwrap();
    // On verbs, the kernel may release the killed process's memory before it destroys the process's
    // queue pair. In between, the queue pair rejects incoming writes.
    let verbs_only_error = (provider == Provider::Verbs).then_some(OperationError::RemoteAccess);
    let error = last_result.unwrap_err();
    assert!(
        matches!(
            error,
            OperationError::Flushed | OperationError::RetryExceeded
        ) || Some(error) == verbs_only_error,
        "{error:?}"
    );
    with_step_timeout(connection.closed()).await;
    assert!(
        killed_at.elapsed() < scale_by_slowdown(Duration::from_secs(2)),
        "the peer's death was detected only after {:?}",
        killed_at.elapsed()
    );
    let connection_error = connection.error().unwrap();
    assert!(
        connection_error == ConnectionError::PeerGone
            || Some(connection_error) == verbs_only_error.map(ConnectionError::Operation),
        "{connection_error:?}"
    );
    assert_eq!(connection.recv().await, Err(connection_error));
    parent.peer_process.wait().unwrap();
    parent.wait_for_memory_release().await;
    assert!(
        parent
            .listener
            .local_endpoint()
            .to_string()
            .starts_with(&provider.to_string())
    );
}

async fn memory_granted_to_killed_peer_is_reclaimed(provider: Provider) {
    let (parent, connection) =
        ParentWithPeer::spawn_peer(provider, "writes", common::tunables()).await;
    let buffer = parent.domain.pool().lease(1 << 20).await.unwrap();
    let grant = connection
        .grant_write(buffer, 0..1 << 20, LONG_GRANT_TTL)
        .unwrap();
    connection
        .send(encode_remote_range(grant.remote()))
        .await
        .unwrap();
    for _ in 0..5 {
        with_step_timeout(connection.recv()).await.unwrap();
    }
    parent.signal_peer(rustix::process::Signal::KILL);
    // After the peer's death is detected, `seal` must still revoke the grant and return its buffer.
    loop {
        if let Err(error) = with_step_timeout(connection.recv()).await {
            assert_eq!(error, ConnectionError::PeerGone);
            break;
        }
    }
    let sealed_grant = with_step_timeout(grant.seal()).await;
    assert!(sealed_grant.iter().all(|byte| *byte == 0xbb));
    drop(sealed_grant);
    parent.wait_for_memory_release().await;
}

fn tunables_with_short_timeout() -> Tunables {
    Tunables {
        operation_timeout: Duration::from_millis(300),
        ..common::tunables()
    }
}

async fn a_paused_peer_times_out(provider: Provider) {
    if provider == Provider::Verbs {
        return verbs_write_to_a_paused_peer_succeeds_but_sends_fail().await;
    }
    let (parent, connection) =
        ParentWithPeer::spawn_peer(provider, "grants", tunables_with_short_timeout()).await;
    let write_range = decode_remote_range(&recv_message(&connection).await);
    parent.signal_peer(rustix::process::Signal::STOP);
    tokio::time::sleep(Duration::from_millis(20)).await;
    let source: Frozen = frozen_buffer(&parent.domain, &pseudorandom_bytes(1, 1 << 20));
    let first_write = connection
        .post_write(source.clone(), write_range, None)
        .await
        .unwrap();
    let second_write = connection
        .post_write(source, write_range, None)
        .await
        .unwrap();
    // On TCP, the socket may have buffered the whole first write. That write still times out,
    // because the paused peer never acknowledges it.
    assert_eq!(
        with_step_timeout(first_write).await,
        Err(OperationError::RetryExceeded)
    );
    assert_eq!(
        with_step_timeout(second_write).await,
        Err(OperationError::Flushed)
    );
    let pool = parent.domain.pool();
    if provider == Provider::Shm {
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert_eq!(
            pool.capacity_bytes() - pool.free_bytes(),
            1 << 20,
            "the source buffer should not return to the pool while the paused peer may still read it"
        );
    }
    parent.signal_peer(rustix::process::Signal::CONT);
    parent.wait_for_memory_release().await;
}

/// An RDMA device executes READs and WRITEs even while the target process is paused. Only
/// operations that need that process to run, such as SENDs, stall.
async fn verbs_write_to_a_paused_peer_succeeds_but_sends_fail() {
    let (parent, connection) =
        ParentWithPeer::spawn_peer(Provider::Verbs, "grants", common::tunables()).await;
    let write_range = decode_remote_range(&recv_message(&connection).await);
    parent.signal_peer(rustix::process::Signal::STOP);
    let source = frozen_buffer(&parent.domain, &pseudorandom_bytes(1, 1 << 20));
    connection.write(source, write_range, None).await.unwrap();
    let error = loop {
        if let Err(error) =
            with_step_timeout(connection.send(Bytes::from_static(b"anyone there?"))).await
        {
            break error;
        }
    };
    assert_eq!(error, OperationError::ReceiverNotReady);
    parent.signal_peer(rustix::process::Signal::CONT);
    parent.wait_for_memory_release().await;
}

async fn closed_connections_leak_no_fds_or_mappings(provider: Provider) {
    let count_open_fds = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let count_mappings = || {
        std::fs::read_to_string("/proc/self/maps")
            .unwrap()
            .matches("tenfour-connection")
            .count()
    };
    let mut fabric = common::TestFabric::new(provider).await;
    drop(fabric.connect().await);
    let baseline_fd_count = count_open_fds();
    for _ in 0..scaled_repeat_count(1000) {
        let (client, server) = fabric.connect().await;
        client.send(Bytes::from_static(b"hello")).await.unwrap();
        drop(server);
    }
    // The margin of 100 allows for connections that are still closing, and for the connections of
    // tests that run in parallel.
    wait_until("the connections' file descriptors are closed", || {
        count_open_fds() < baseline_fd_count + 100
    })
    .await;
    wait_until("the connections' shared memory is unmapped", || {
        count_mappings() < 100
    })
    .await;
}

on_every_provider!(
    killed_peer_is_detected_during_transfers,
    memory_granted_to_killed_peer_is_reclaimed,
    a_paused_peer_times_out,
    closed_connections_leak_no_fds_or_mappings,
);
