//! Tests direct reads, in which storage nodes write object data straight into the client's buffer.
//! The gateway, the nodes and a metadata replica run in this process.
//!
//! Each node delivers a chunk, which is a byte range of one shard. If a chunk does not arrive
//! within a time limit (the hedge delay), the gateway sends it instead. On a loaded machine, that
//! can happen even with healthy nodes. The tests therefore default to a very long hedge delay. A
//! test that checks exact byte counts also retries its read.

use crate::native_cluster::buffer_from_bytes;
use crate::support::harness::{Cluster, pseudo_random_bytes, put};
use crate::support::rdma_front::{self, RdmaTestServer, eventually, retry_until, scaled_for_vm};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_client::native::{
    Buffer, Client, GetOptions, Headers, OpenOptions, PutOptions, Range, WireEncryption,
};
use tenfour_encryption::DataKey;
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_kms::master::MasterKeys;
use tenfour_node::NodeConfig;
use tenfour_node::disk::{Faults, FaultyDisk};
use tenfour_rdma::{
    ClusterKey, ConnectError, ConnectOptions, Domain, DomainConfig, Endpoint, Provider,
};
use tenfour_types::direct::DirectReadTicket;
use tenfour_types::native::PUBLIC_HANDSHAKE_KEY;
use tenfour_types::{DiskId, Wire as _};
use tokio::time::{sleep, timeout};

const MIB: usize = 1 << 20;
/// An object of this size fills two stripes and part of a third. The last shard of the third stripe
/// is padded.
const OBJECT_BYTES: usize = 21 * MIB + 12_345;
const UNWRITTEN_BYTE: u8 = 0xa5;

struct DirectReadFixture {
    cluster: Cluster,
    gateway: Gateway,
    rdma_server: RdmaTestServer,
    object_data: Vec<u8>,
}

/// Configures the endpoints on which a node accepts clients: shared memory, TCP, and the RDMA
/// device if there is one.
pub fn configure_client_listeners(config: &mut NodeConfig) {
    let socket_path = config.disks[0]
        .dir
        .join(format!("node-{}.s3", config.node.0));
    let endpoints = [
        Endpoint::Shm(socket_path),
        "tcp:127.0.0.1:0".parse().unwrap(),
    ];
    let endpoints = endpoints
        .into_iter()
        .chain(rdma_front::rdma_device_endpoint());
    config.client_listen = endpoints.map(Into::into).collect();
    config.client_bytes = 32 * MIB;
}

impl DirectReadFixture {
    async fn start(node_count: u32, configure: impl FnOnce(&mut GatewayConfig)) -> Self {
        rdma_front::scale_timeouts();
        let cluster = Cluster::start_configured(node_count, configure_client_listeners).await;
        Self::start_on_cluster(cluster, configure).await
    }

    async fn start_on_cluster(
        cluster: Cluster,
        configure: impl FnOnce(&mut GatewayConfig),
    ) -> Self {
        let mut config = cluster.gateway_config();
        config.min_hedge_delay = Duration::from_secs(20);
        configure(&mut config);
        let gateway = cluster.start_gateway_with(config).await;
        let rdma_server = RdmaTestServer::start_with_gateway(gateway.clone()).await;
        let object_data = pseudo_random_bytes(1, OBJECT_BYTES);
        let fixture = Self {
            cluster,
            gateway,
            rdma_server,
            object_data,
        };
        fixture
            .put_test_object("object", &PutOptions::default())
            .await;
        fixture
    }

    async fn connect_client(&self, provider: Provider) -> Client {
        self.rdma_server
            .connect_client(provider, ("root", "secret"))
            .await
    }

    async fn put_test_object(&self, key: &str, options: &PutOptions) {
        let client = self.connect_client(Provider::Shm).await;
        let body = buffer_from_bytes(&client, &self.object_data).await;
        client
            .put_object("bucket", key, &body, options)
            .await
            .unwrap();
    }

    /// Reads a range into an oversized buffer. Checks the data, and that the rest of the buffer is
    /// untouched. Returns the buffer, and whether the read was direct.
    async fn read_and_verify(
        &self,
        client: &Client,
        key: &str,
        start: usize,
        end: usize,
    ) -> (Buffer, bool) {
        let mut buffer = client.buffer(end - start + MIB).await.unwrap();
        buffer.fill(UNWRITTEN_BYTE);
        let options = GetOptions {
            range: Range::From(start as u64, Some(end as u64)),
            ..GetOptions::default()
        };
        let (buffer, result) = client.get_object("bucket", key, buffer, &options).await;
        let buffer = buffer.unwrap();
        let get_output = result.unwrap();
        assert_eq!(get_output.bytes, end - start);
        assert!(
            buffer[..get_output.bytes] == self.object_data[start..end],
            "the read of bytes {start}..{end} returned wrong data"
        );
        assert!(
            is_unwritten(&buffer[get_output.bytes..]),
            "the read of bytes {start}..{end} modified the buffer past the end of the data"
        );
        (buffer, get_output.served.fabric == "direct")
    }

    async fn whole_read_is_direct(&self, client: &Client, key: &str) -> bool {
        self.read_and_verify(client, key, 0, OBJECT_BYTES).await.1
    }

    /// Reads the whole object, and returns whether the gateway chose a direct read. Returns true
    /// even if the gateway then had to send some chunks itself.
    async fn starts_direct_read(&self, client: &Client, key: &str) -> bool {
        let direct_read_counter = &self.gateway.counters().direct_reads;
        let count_before = load_counter(direct_read_counter);
        self.read_and_verify(client, key, 0, OBJECT_BYTES).await;
        load_counter(direct_read_counter) > count_before
    }

    /// Returns the number of bytes that nodes have written directly to clients, and the number that
    /// the gateway has fetched from nodes.
    fn direct_and_gateway_bytes(&self) -> (usize, usize) {
        let counters = self.gateway.counters();
        let fetched_bytes_counter = &counters.node_traffic.get(Provider::Shm).fetched_bytes;
        (
            load_counter(&counters.direct_bytes),
            load_counter(fetched_bytes_counter),
        )
    }

    /// Repeats a read until nodes deliver the whole range directly, with no bytes passing through
    /// the gateway.
    async fn read_until_fully_direct(&self, client: &Client, start: usize, end: usize) {
        retry_until("nodes deliver the whole range", async || {
            let (direct_bytes, gateway_bytes) = self.direct_and_gateway_bytes();
            let (_, is_direct) = self.read_and_verify(client, "object", start, end).await;
            is_direct
                && self.direct_and_gateway_bytes() == (direct_bytes + end - start, gateway_bytes)
        })
        .await;
    }

    /// Returns the id of the node that holds the object's first bytes.
    async fn node_with_first_shard(&self) -> u32 {
        let client = self.connect_client(Provider::Shm).await;
        let read_counts = || self.cluster.disks.values().map(FaultyDisk::read_count);
        let mut reading_node_ids: Vec<u32> = Vec::new();
        retry_until("only one node reads from its disk", async || {
            let counts_before: Vec<u64> = read_counts().collect();
            self.read_and_verify(&client, "object", 0, MIB).await;
            reading_node_ids = (0..)
                .zip(read_counts().zip(counts_before))
                .filter(|(_, (reads_after, reads_before))| reads_after > reads_before)
                .map(|(node_id, _)| node_id)
                .collect();
            reading_node_ids.len() == 1
        })
        .await;
        reading_node_ids[0]
    }

    fn set_read_delay(&self, node_id: u32, read_delay: Duration) {
        self.cluster.disks[&node_id].set_faults(Faults {
            read_delay,
            ..Faults::default()
        });
    }
}

fn is_unwritten(bytes: &[u8]) -> bool {
    bytes == vec![UNWRITTEN_BYTE; bytes.len()]
}

fn load_counter(counter: &AtomicU64) -> usize {
    counter.load(Ordering::Relaxed) as usize
}

async fn assert_nodes_deliver_all_ranges(fixture: &DirectReadFixture, provider: Provider) {
    let client = fixture.connect_client(provider).await;
    for (start, end) in [
        (0, OBJECT_BYTES),
        (0, MIB),
        (1, MIB + 1),
        (9 * MIB + 777, 11 * MIB + 3),
        (OBJECT_BYTES - MIB, OBJECT_BYTES),
    ] {
        fixture.read_until_fully_direct(&client, start, end).await;
    }
}

/// Asserts that a late node cannot write to the client's buffer after the GET has returned. The
/// node is late because its disk read is delayed until after the gateway has given up on it.
async fn assert_late_node_cannot_write(fixture: &DirectReadFixture, provider: Provider) {
    let client = fixture.connect_client(provider).await;
    let late_node_id = fixture.node_with_first_shard().await;
    let read_delay = scaled_for_vm(Duration::from_millis(1500));
    let failure_counter = &fixture.gateway.counters().direct_chunk_failures;
    retry_until("the gateway gives up on the late node", async || {
        fixture.read_until_fully_direct(&client, 0, 2 * MIB).await;
        let failures_before = load_counter(failure_counter);
        fixture.set_read_delay(late_node_id, read_delay);
        let (mut buffer, _) = fixture.read_and_verify(&client, "object", 0, 2 * MIB).await;
        buffer.fill(UNWRITTEN_BYTE);
        fixture.set_read_delay(late_node_id, Duration::ZERO);
        sleep(2 * read_delay).await;
        assert!(is_unwritten(&buffer));
        load_counter(failure_counter) > failures_before
    })
    .await;
}

fn use_short_hedge_delays(config: &mut GatewayConfig) {
    config.min_hedge_delay = Duration::from_millis(100);
    config.max_hedge_delay = Duration::from_millis(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_deliver_exactly_the_requested_bytes() {
    // `window_bytes` limits the bytes that nodes may have in flight to one client. A window of
    // 1,500,000 bytes is not a multiple of the shard size, so some shards are split between two
    // windows.
    for (node_count, window_bytes) in [(14, 32 << 20), (3, 1_500_000)] {
        let configure =
            |config: &mut GatewayConfig| config.direct_reads.window_bytes = window_bytes;
        let fixture = DirectReadFixture::start(node_count, configure).await;
        for provider in [Provider::Shm, Provider::Tcp] {
            assert_nodes_deliver_all_ranges(&fixture, provider).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_read_through_a_handle_returns_the_opened_version_after_an_overwrite() {
    let fixture = DirectReadFixture::start(3, |_| {}).await;
    let mut clients_and_handles = Vec::new();
    for provider in [Provider::Shm, Provider::Tcp] {
        let client = fixture.connect_client(provider).await;
        let options = OpenOptions::default();
        let handle = client.open("bucket", "object", &options).await.unwrap();
        clients_and_handles.push((client, handle));
    }
    let new_object_data = pseudo_random_bytes(2, OBJECT_BYTES);
    put(&fixture.gateway, "object", new_object_data)
        .await
        .unwrap();

    for (client, handle) in clients_and_handles {
        retry_until("nodes deliver the whole range", async || {
            let (direct_bytes, gateway_bytes) = fixture.direct_and_gateway_bytes();
            let buffer = client.buffer(12 * MIB).await.unwrap();
            let (buffer, result) = handle.read_into(777, buffer).await;
            assert_eq!(result.unwrap(), 12 * MIB);
            assert!(buffer.unwrap()[..] == fixture.object_data[777..][..12 * MIB]);
            fixture.direct_and_gateway_bytes() == (direct_bytes + 12 * MIB, gateway_bytes)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_ranges_and_encrypted_connections_pass_through_the_gateway() {
    let fixture = DirectReadFixture::start(3, |_| {}).await;
    let client = fixture.connect_client(Provider::Tcp).await;
    assert!(
        !fixture
            .read_and_verify(&client, "object", 5, MIB + 4)
            .await
            .1
    );

    let mut config = fixture
        .rdma_server
        .client_config(Provider::Tcp, ("root", "secret"));
    config.encryption = WireEncryption::Always;
    let encrypting_client = Client::connect(config).await.unwrap();
    assert!(
        !fixture
            .whole_read_is_direct(&encrypting_client, "object")
            .await
    );
    assert_eq!(load_counter(&fixture.gateway.counters().direct_reads), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_objects_pass_through_the_gateway_unless_only_their_start_is_cached() {
    let fixture = DirectReadFixture::start(3, |config| config.cache_bytes = 256 * MIB).await;
    let client = fixture.connect_client(Provider::Shm).await;
    let mut config = fixture
        .rdma_server
        .client_config(Provider::Tcp, ("root", "secret"));
    config.encryption = WireEncryption::Always;
    let cache_warming_client = Client::connect(config).await.unwrap();
    for (cached_bytes, expects_direct_read) in [(MIB, true), (OBJECT_BYTES, false)] {
        // The gateway caches a range only on its second read.
        for _ in 0..2 {
            fixture
                .read_and_verify(&cache_warming_client, "object", 0, cached_bytes)
                .await;
        }
        assert!(!fixture.read_and_verify(&client, "object", 0, MIB).await.1);
        assert_eq!(
            fixture.starts_direct_read(&client, "object").await,
            expects_direct_read
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_objects_pass_through_the_gateway() {
    let configure = |config: &mut GatewayConfig| {
        config.keys.master_keys = MasterKeys::from_single_key(&DataKey::random());
    };
    let fixture = DirectReadFixture::start(3, configure).await;
    let sse_header = ("x-amz-server-side-encryption".into(), "AES256".into());
    let options = PutOptions {
        headers: Headers(vec![sse_header]),
        ..PutOptions::default()
    };
    fixture.put_test_object("encrypted", &options).await;
    let client = fixture.connect_client(Provider::Shm).await;
    assert!(!fixture.starts_direct_read(&client, "encrypted").await);
    assert!(fixture.starts_direct_read(&client, "object").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_sends_chunks_that_damaged_or_dead_nodes_cannot_deliver() {
    let mut fixture = DirectReadFixture::start(14, |_| {}).await;
    let client = fixture.connect_client(Provider::Tcp).await;
    let node_id = fixture.node_with_first_shard().await;
    fixture
        .read_until_fully_direct(&client, 0, OBJECT_BYTES)
        .await;
    let fallback_bytes_before = load_counter(&fixture.gateway.counters().direct_fallback_bytes);
    let disk = &fixture.cluster.disks[&node_id];
    for file_name in disk.file_names().iter().filter(|name| name.contains("seg")) {
        disk.corrupt_file(file_name, |bytes| {
            let bytes_to_corrupt = bytes.iter_mut().skip(50_000).step_by(100_000);
            bytes_to_corrupt.for_each(|byte| *byte ^= 0x40);
        });
    }
    assert!(fixture.whole_read_is_direct(&client, "object").await);
    let disk_store = fixture.cluster.nodes[&node_id]
        .disk(DiskId(node_id))
        .unwrap();
    assert!(!disk_store.damaged_keys().is_empty());
    drop(disk_store);
    let fallback_bytes = load_counter(&fixture.gateway.counters().direct_fallback_bytes);
    assert!((MIB..=3 * MIB).contains(&(fallback_bytes - fallback_bytes_before)));

    fixture.cluster.stop_node(node_id).await;
    assert!(fixture.whole_read_is_direct(&client, "object").await);
    for node_id_offset in 1..4 {
        fixture
            .cluster
            .stop_node((node_id + node_id_offset) % 14)
            .await;
    }
    fixture
        .read_and_verify(&client, "object", 0, OBJECT_BYTES)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_node_cannot_write_after_the_call_has_returned() {
    let fixture = DirectReadFixture::start(14, use_short_hedge_delays).await;
    for provider in [Provider::Shm, Provider::Tcp] {
        assert_late_node_cannot_write(&fixture, provider).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_node_cannot_write_after_the_call_was_cancelled() {
    let fixture = DirectReadFixture::start(3, use_short_hedge_delays).await;
    let client = fixture.connect_client(Provider::Shm).await;
    fixture.read_until_fully_direct(&client, 0, MIB).await;
    let pool_bytes = client.free_bytes();
    let read_delay = Duration::from_millis(1500);
    fixture.set_read_delay(fixture.node_with_first_shard().await, read_delay);
    let buffer = client.buffer(pool_bytes).await.unwrap();
    let options = GetOptions::default();
    let get_future = client.get_object("bucket", "object", buffer, &options);
    assert!(
        timeout(Duration::from_millis(200), get_future)
            .await
            .is_err()
    );
    eventually("the buffer is released", || {
        client.free_bytes() == pool_bytes
    })
    .await;
    let mut buffer = client.buffer(pool_bytes).await.unwrap();
    buffer.fill(UNWRITTEN_BYTE);
    sleep(read_delay).await;
    assert!(is_unwritten(&buffer));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_cannot_reach_the_nodes_reads_through_the_gateway() {
    let fixture = DirectReadFixture::start(3, |_| {}).await;
    for node_id in 0..3 {
        std::fs::remove_file(fixture.cluster.socket_path(node_id).with_extension("s3")).unwrap();
    }
    let client = fixture.connect_client(Provider::Shm).await;
    assert!(!fixture.whole_read_is_direct(&client, "object").await);
    let counters = fixture.gateway.counters();
    assert_eq!(load_counter(&counters.direct_fallback_bytes), OBJECT_BYTES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_not_direct_if_most_nodes_have_no_client_listener() {
    // Only five of the 14 nodes accept clients. Of each stripe's ten data shards, between one and
    // five are on those nodes.
    let configure_node = |config: &mut NodeConfig| {
        if config.node.0 < 5 {
            configure_client_listeners(config);
        }
    };
    let cluster = Cluster::start_configured(14, configure_node).await;
    let fixture = DirectReadFixture::start_on_cluster(cluster, |_| {}).await;
    let client = fixture.connect_client(Provider::Shm).await;
    assert!(!fixture.starts_direct_read(&client, "object").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_beyond_a_nodes_limit_are_served_by_the_gateway() {
    let configure_node = |config: &mut NodeConfig| {
        configure_client_listeners(config);
        config.client_connections_max = 1;
    };
    let cluster = Cluster::start_configured(3, configure_node).await;
    let fixture = DirectReadFixture::start_on_cluster(cluster, |_| {}).await;
    let first_client = fixture.connect_client(Provider::Tcp).await;
    fixture
        .read_until_fully_direct(&first_client, 0, OBJECT_BYTES)
        .await;
    let second_client = fixture.connect_client(Provider::Tcp).await;
    let (direct_bytes, _) = fixture.direct_and_gateway_bytes();
    retry_until("the limit is reported", async || {
        fixture
            .read_and_verify(&second_client, "object", 0, OBJECT_BYTES)
            .await;
        tenfour_rdma::current_notices()
            .iter()
            .any(|notice| notice.text.contains("`client_connections_max`"))
    })
    .await;
    assert_eq!(fixture.direct_and_gateway_bytes().0, direct_bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_requires_a_valid_ticket_and_disconnects_clients_that_send_messages() {
    let cluster = Cluster::start_configured(3, configure_client_listeners).await;
    let endpoint = Endpoint::Shm(cluster.socket_path(0).with_extension("s3"));
    let handshake_key = ClusterKey::from_bytes(PUBLIC_HANDSHAKE_KEY);
    let domain =
        Domain::open(DomainConfig::new(Provider::Shm, "test", handshake_key, MIB)).unwrap();
    let connect_with_ticket = |ticket: DirectReadTicket| {
        let options = ConnectOptions {
            private_data: ticket.to_bytes(),
            ..ConnectOptions::default()
        };
        domain.connect(&endpoint, options)
    };
    let cluster_key = crate::support::harness::cluster_key();
    let forged_ticket = DirectReadTicket::issue(&[0; 32], 1, u64::MAX);
    for ticket in [
        forged_ticket,
        DirectReadTicket::issue(cluster_key.expose_secret(), 1, 1),
    ] {
        assert!(matches!(
            connect_with_ticket(ticket).await,
            Err(ConnectError::Rejected)
        ));
    }
    let ticket = DirectReadTicket::issue(cluster_key.expose_secret(), 1, u64::MAX);
    let connection = connect_with_ticket(ticket).await.unwrap();
    drop(connection.post_send("a request".into()).await.unwrap());
    eventually("the node disconnects", || !connection.is_connected()).await;
}

mod verbs {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn nodes_deliver_exactly_the_requested_bytes() {
        let fixture = DirectReadFixture::start(3, |_| {}).await;
        assert_nodes_deliver_all_ranges(&fixture, Provider::Verbs).await;

        let client = fixture.connect_client(Provider::Verbs).await;
        let options = GetOptions::default();
        fixture
            .read_until_fully_direct(&client, 0, OBJECT_BYTES)
            .await;
        let caller_buffer = client.adopt_bytes(vec![0; OBJECT_BYTES].into_boxed_slice());
        let (caller_buffer, result) = client
            .get_object("bucket", "object", caller_buffer, &options)
            .await;
        assert_eq!(result.unwrap().served.fabric, "direct");
        assert!(caller_buffer.unwrap()[..] == fixture.object_data[..]);
        let counters = client.host_memory_counters();
        assert_eq!(
            (counters.zero_copy_transfers, counters.zero_copy_bytes),
            (1, OBJECT_BYTES as u64)
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn late_node_cannot_write_after_the_call_has_returned() {
        let fixture = DirectReadFixture::start(3, use_short_hedge_delays).await;
        assert_late_node_cannot_write(&fixture, Provider::Verbs).await;
    }
}
