//! Memory window tests. Run them in a VM with an RDMA device: `tools/with-rxe --
//! target/release/deps/tenfour_rdma-… --ignored verbs::`.

use crate::config::{TRAFFIC_CLASS_DEFAULT, Tunables};
use crate::link::Link;
use crate::verbs::device::EMULATE_HARDWARE;
use crate::verbs::ffi::FIRMWARE_COMMAND_COUNT;
use crate::{
    Buffer, ClusterKey, ConnectOptions, Connection, Domain, DomainConfig, GRANT_TTL_UNLIMITED,
    Provider,
};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_types::TimeScale;
use tokio::time::timeout;

const BUFFER_BYTES: usize = 4096;

fn open_domain(name: &str, cluster_key: &ClusterKey, tunables: Tunables) -> Domain {
    let mut config = DomainConfig::new(Provider::Verbs, name, cluster_key.clone(), 4 << 20);
    config.tunables = tunables;
    Domain::open(config).unwrap()
}

async fn connect_two_domains(tunables: Tunables) -> ([Domain; 2], [Connection; 2]) {
    TimeScale::try_from(8.0).unwrap().set_for_process();
    let cluster_key = ClusterKey::generate();
    let local_domain = open_domain("local", &cluster_key, tunables.clone());
    let remote_domain = open_domain("remote", &cluster_key, Tunables::default());
    let mut listener = remote_domain
        .listen(&"verbs:10.77.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let endpoint = listener.local_endpoint();
    let accept_future = async {
        listener
            .accept()
            .await
            .unwrap()
            .accept(Vec::new())
            .await
            .unwrap()
    };
    let (local_connection, remote_connection) = tokio::join!(
        local_domain.connect(&endpoint, ConnectOptions::default()),
        accept_future
    );
    (
        [local_domain, remote_domain],
        [local_connection.unwrap(), remote_connection],
    )
}

fn filled_buffer(domain: &Domain, fill_byte: u8) -> Buffer {
    let mut buffer = domain.pool().try_lease(BUFFER_BYTES).unwrap();
    buffer.fill(fill_byte);
    buffer
}

/// Mimics a PUT and a GET. The local end grants access to two buffers in turn. The remote end
/// writes the first and reads the second. Each grant is revoked after use.
async fn run_write_and_read(
    [local_domain, remote_domain]: &[Domain; 2],
    [local_connection, remote_connection]: &[Connection; 2],
    fill_byte: u8,
) {
    let grant = local_connection
        .grant_write(
            filled_buffer(local_domain, 0),
            0..BUFFER_BYTES,
            GRANT_TTL_UNLIMITED,
        )
        .unwrap();
    let pending_write = remote_connection
        .post_write(
            filled_buffer(remote_domain, fill_byte).freeze(),
            grant.remote(),
            None,
        )
        .await
        .unwrap();
    pending_write.await.unwrap();
    assert!(grant.seal().await.iter().all(|byte| *byte == fill_byte));
    let grant = local_connection
        .grant_read(
            filled_buffer(local_domain, !fill_byte).freeze(),
            0..BUFFER_BYTES,
            GRANT_TTL_UNLIMITED,
        )
        .unwrap();
    let pending_read = remote_connection
        .post_read(filled_buffer(remote_domain, 0), grant.remote())
        .await
        .unwrap();
    assert!(
        pending_read
            .await
            .unwrap()
            .iter()
            .all(|byte| *byte == !fill_byte)
    );
    grant.revoke();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn transfers_issue_no_firmware_commands() {
    EMULATE_HARDWARE.store(true, Ordering::Relaxed);
    let (domains, connections) = connect_two_domains(Tunables::default()).await;
    EMULATE_HARDWARE.store(false, Ordering::Relaxed);
    run_write_and_read(&domains, &connections, 1).await;
    let initial_command_count = FIRMWARE_COMMAND_COUNT.load(Ordering::Relaxed);
    // A memory window has only 256 distinct keys. Run more transfers than that, so that the keys
    // wrap around.
    for round in 0..=600_u32 {
        let time_limit = Duration::from_secs(60);
        timeout(
            time_limit,
            run_write_and_read(&domains, &connections, round as u8),
        )
        .await
        .expect("transfer timed out");
    }
    assert_eq!(
        FIRMWARE_COMMAND_COUNT.load(Ordering::Relaxed),
        initial_command_count
    );
    let are_all_buffers_released = || {
        domains
            .iter()
            .all(|domain| domain.pool().free_bytes() == domain.pool().capacity_bytes())
    };
    while !are_all_buffers_released() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn revoked_key_cannot_access_later_grants() {
    let (domains, [local_connection, remote_connection]) =
        connect_two_domains(Tunables::default()).await;
    let old_grant = local_connection
        .grant_write(
            filled_buffer(&domains[0], 0),
            0..BUFFER_BYTES,
            GRANT_TTL_UNLIMITED,
        )
        .unwrap();
    let old_remote_range = old_grant.remote();
    drop(old_grant);
    let new_grants: Vec<_> = (0..32)
        .map(|_| {
            local_connection
                .grant_write(
                    filled_buffer(&domains[0], 0),
                    0..BUFFER_BYTES,
                    GRANT_TTL_UNLIMITED,
                )
                .unwrap()
        })
        .collect();
    assert!(
        new_grants
            .iter()
            .all(|grant| grant.remote().key != old_remote_range.key)
    );
    let post_result = remote_connection
        .post_write(
            filled_buffer(&domains[1], 9).freeze(),
            old_remote_range,
            None,
        )
        .await;
    let write_result = timeout(Duration::from_secs(60), async { post_result?.await })
        .await
        .expect("the write should complete or fail in time");
    assert!(write_result.is_err());
    for grant in new_grants {
        assert!(grant.seal().await.iter().all(|byte| *byte == 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn both_ends_use_traffic_class_of_connecting_end() {
    for traffic_class in [TRAFFIC_CLASS_DEFAULT, 0x20] {
        let (_domains, connections) = connect_two_domains(Tunables {
            traffic_class,
            ..Tunables::default()
        })
        .await;
        for connection in &connections {
            let Link::Verbs(link) = connection.link() else {
                panic!("expected a verbs link")
            };
            assert_eq!(link.device_qp.traffic_class(), traffic_class);
        }
    }
}

#[tokio::test]
#[ignore = "needs a dedicated machine: tools/with-rxe"]
async fn pool_uses_reserved_huge_pages() {
    let nr_hugepages_path = "/proc/sys/vm/nr_hugepages";
    std::fs::write(nr_hugepages_path, "4").unwrap();
    assert_eq!(
        std::fs::read_to_string(nr_hugepages_path).unwrap().trim(),
        "4",
        "the machine should have memory for 4 huge pages"
    );
    let domain = open_domain("huge", &ClusterKey::generate(), Tunables::default());
    let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let (_, pool_smaps_entry) = smaps
        .split_once("tenfour-huge")
        .expect("the pool should be mapped");
    let page_size = pool_smaps_entry
        .lines()
        .find_map(|line| line.strip_prefix("KernelPageSize:"))
        .unwrap();
    assert_eq!(page_size.trim(), "2048 kB");
    drop(domain);
    std::fs::write(nr_hugepages_path, "0").unwrap();
}
