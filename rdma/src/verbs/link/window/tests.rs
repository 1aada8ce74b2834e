//! Memory window tests. Run them in a VM with an RDMA device: `tools/with-rxe --
//! target/release/deps/tenfour_rdma-… --ignored verbs::`.

use crate::config::{TRAFFIC_CLASS_DEFAULT, Tunables};
use crate::link::Link;
use crate::memory::release::RELEASE_THREAD_NAME;
use crate::verbs::device::EMULATE_HARDWARE;
use crate::verbs::events::DeviceEvent;
use crate::verbs::ffi::{FIRMWARE_COMMAND_COUNT, REGISTRATION_LOG};
use crate::verbs::link::VerbsLink;
use crate::verbs::link::posting::POSTED_BYTES_MAX;
use crate::verbs::link::state::State;
use crate::verbs::sys::ibv_access_flags;
use crate::{
    Buffer, ClusterKey, ConnectOptions, Connection, Domain, DomainConfig, GRANT_TTL_UNLIMITED,
    Provider,
};
use crate::{ConnectionError, ExportBuffer, HostMemory, Remote, current_notices};
use rustix::mm::{MapFlags, ProtFlags};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_types::TimeScale;
use tokio::time::timeout;

const BUFFER_BYTES: usize = 4096;

/// Counts this process's busy-waits.
pub(super) static SPIN_COUNT: AtomicU64 = AtomicU64::new(0);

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
            assert_eq!(
                verbs_link(connection).device_qp.traffic_class(),
                traffic_class
            );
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

fn verbs_link(connection: &Connection) -> &VerbsLink {
    let Link::Verbs(link) = connection.link() else {
        panic!("expected a verbs link")
    };
    link
}

async fn connect_emulating(is_hardware: bool) -> ([Domain; 2], [Connection; 2]) {
    EMULATE_HARDWARE.store(is_hardware, Ordering::Relaxed);
    let ends = connect_two_domains(Tunables::default()).await;
    EMULATE_HARDWARE.store(false, Ordering::Relaxed);
    ends
}

async fn read_first_page(connection: &Connection, range: Remote) -> Buffer {
    let buffer = connection.pool().lease(BUFFER_BYTES).await.unwrap();
    let first_page = Remote {
        bytes: BUFFER_BYTES as u32,
        ..range
    };
    connection.read(buffer, first_page).await.unwrap()
}

/// A file of sevens, mapped without write permission. It is never unmapped.
struct ReadOnlyFile(usize);

impl ReadOnlyFile {
    fn map() -> Self {
        let mut file = tempfile::tempfile().unwrap();
        std::io::Write::write_all(&mut file, &[7; BUFFER_BYTES]).unwrap();
        // SAFETY: a new mapping, at an address that the kernel chooses.
        let start = unsafe {
            rustix::mm::mmap(
                std::ptr::null_mut(),
                BUFFER_BYTES,
                ProtFlags::READ,
                MapFlags::PRIVATE,
                &file,
                0,
            )
        };
        Self(start.unwrap() as usize)
    }
}

// SAFETY: the mapping is initialised and permanent.
unsafe impl HostMemory for ReadOnlyFile {
    fn start(&self) -> NonNull<u8> {
        NonNull::new(self.0 as *mut u8).unwrap()
    }

    fn bytes(&self) -> usize {
        BUFFER_BYTES
    }

    fn is_writable(&self) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn read_only_mapping_is_read_in_place() {
    for is_hardware in [false, true] {
        let (domains, [local, remote]) = connect_emulating(is_hardware).await;
        let region = domains[0].pool().adopt(ReadOnlyFile::map());
        // SAFETY: nothing can write to the mapping.
        let source = unsafe { region.frozen(0..BUFFER_BYTES) }.unwrap();
        assert!(local.can_send_in_place(&source));
        let grant = local
            .grant_read(source, 0..BUFFER_BYTES, GRANT_TTL_UNLIMITED)
            .unwrap();
        assert_eq!(
            read_first_page(&remote, grant.remote()).await[..],
            [7; BUFFER_BYTES]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn all_memory_is_registered_with_relaxed_ordering() {
    REGISTRATION_LOG.lock().clear();
    let (domains, [local, _remote]) = connect_emulating(true).await;
    let pool = domains[0].pool();
    let export = ExportBuffer::new(3 * BUFFER_BYTES).unwrap().freeze(pool);
    assert!(local.can_send_in_place(export.data()));
    assert!(local.can_send_in_place(&pool.adopt_bytes(vec![1; 12_345].into()).freeze()));
    let log = REGISTRATION_LOG.lock();
    for bytes in [pool.capacity_bytes(), 3 * BUFFER_BYTES, 12_345] {
        let flags = log
            .iter()
            .find_map(|record| record.flags.filter(|_| record.bytes == bytes));
        assert_ne!(
            flags.unwrap() as u32 & ibv_access_flags::IBV_ACCESS_RELAXED_ORDERING.0,
            0,
            "{bytes}"
        );
    }
}

/// The runtime has one thread, so everything else, including the polling of completions, runs on it.
#[tokio::test]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn large_export_is_registered_and_released_off_the_event_loop() {
    const EXPORT_BYTES: usize = 64 << 20;
    for is_hardware in [false, true] {
        let (domains, [local, remote]) = connect_emulating(is_hardware).await;
        REGISTRATION_LOG.lock().clear();
        let mut buffer = ExportBuffer::new(EXPORT_BYTES).unwrap();
        buffer[..BUFFER_BYTES].fill(5);
        let export = buffer.freeze(domains[0].pool());
        let grant = local
            .grant_large_read(export.data().clone(), 0..EXPORT_BYTES, GRANT_TTL_UNLIMITED)
            .await
            .unwrap();
        assert_eq!(
            read_first_page(&remote, grant.remote()).await[..],
            [5; BUFFER_BYTES]
        );
        drop((export, grant));
        let threads = || -> Vec<_> {
            let log = REGISTRATION_LOG.lock();
            log.iter()
                .filter(|record| record.bytes == EXPORT_BYTES)
                .map(|record| record.thread.clone())
                .collect()
        };
        let released = async {
            while threads().len() < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), released).await.unwrap();
        assert_ne!(threads()[0].id(), std::thread::current().id());
        assert_eq!(threads()[1].name(), Some(RELEASE_THREAD_NAME));
    }
}

/// The runtime has one thread, so no completion is handled between the posts and the grant.
#[tokio::test]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn bind_neither_spins_nor_queues_behind_all_data() {
    const WRITE_BYTES: usize = 1 << 20;
    let (domains, [local, remote]) = connect_emulating(true).await;
    let lease = |domain: &Domain| domain.pool().try_lease(WRITE_BYTES).unwrap();
    let destination = remote
        .grant_write(lease(&domains[1]), 0..WRITE_BYTES, GRANT_TTL_UNLIMITED)
        .unwrap();
    let source = lease(&domains[0]).freeze();
    let mut writes = Vec::new();
    for _ in 0..12 {
        writes.push(
            local
                .post_write(source.clone(), destination.remote(), None)
                .await
                .unwrap(),
        );
    }
    let state = &verbs_link(&local).state;
    // Soft-RoCE posts on another thread.
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    let is_full = |state: &State| !state.is_posting && state.posted_bytes >= POSTED_BYTES_MAX;
    while !is_full(&state.lock()) && std::time::Instant::now() < deadline {
        std::thread::yield_now();
    }
    assert_eq!(state.lock().posted_bytes, POSTED_BYTES_MAX);
    let spin_count = SPIN_COUNT.load(Ordering::Relaxed);
    let grant = local
        .grant_read(
            filled_buffer(&domains[0], 3).freeze(),
            0..BUFFER_BYTES,
            GRANT_TTL_UNLIMITED,
        )
        .unwrap();
    assert_eq!(SPIN_COUNT.load(Ordering::Relaxed), spin_count);
    assert!(
        state.lock().control_queue.is_empty(),
        "the bind should be posted"
    );
    assert_eq!(state.lock().data_queue.len(), 8);
    for write in writes {
        write.await.unwrap();
    }
    assert_eq!(
        read_first_page(&remote, grant.remote()).await[..],
        [3; BUFFER_BYTES]
    );
}

/// Soft-RoCE's queue pairs never fail by themselves, so the event is injected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn failed_queue_pair_is_not_blamed_on_the_peer() {
    let (_domains, [local, remote]) = connect_emulating(false).await;
    let link = verbs_link(&local);
    link.device.events.inject(DeviceEvent::QueuePairFailed {
        number: link.device_qp.number().unwrap(),
    });
    link.device_qp.move_to_error_state();
    let both_closed = async { tokio::join!(local.closed(), remote.closed()) };
    timeout(Duration::from_secs(120), both_closed)
        .await
        .unwrap();
    assert_eq!(local.error(), Some(ConnectionError::LocalDevice));
    assert_ne!(remote.error(), Some(ConnectionError::LocalDevice));
    assert!(current_notices().iter().any(|notice| {
        notice.is_warning
            && notice
                .text
                .starts_with("a queue pair of the RDMA device rxe0")
    }));
}
