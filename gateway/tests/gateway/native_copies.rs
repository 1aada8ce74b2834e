//! Tests that RDMA clients' data moves in and out of the stripe pool and the cache without a copy, and
//! that this gives clients no hold on that memory. `native_cluster::verbs` runs the same checks on a
//! device.

use crate::support::client::TestRequest;
use crate::support::front::bind_http;
use crate::support::harness::{Cluster, assert_reads_back, pseudo_random_bytes, read, round_trip};
use crate::support::rdma_front::{self, RawClient, RdmaTestServer, eventually};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_client::native::{GetOptions, PutMode, PutOptions};
use tenfour_client::token::{TokenClient, TokenClientConfig};
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_ops::transfer::{ReadError, ReadRange};
use tenfour_rdma::{Provider, Remote};
use tenfour_s3::HttpConfig;
use tenfour_types::Headers;
use tenfour_types::native::{
    Content, Operation, Precondition, Request, ToClient, ToGateway, TransferMode,
};

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const POOL_BYTES: usize = 32 << 20;
/// Fills one stripe of short shards, whose ends fall inside the protocol's chunks.
const OBJECT_BYTES: usize = (2 << 20) + 300_001;

pub struct Fixture {
    _cluster: Cluster,
    gateway: Gateway,
    server: RdmaTestServer,
}

impl Fixture {
    pub async fn start() -> Self {
        rdma_front::scale_timeouts();
        let cluster = Cluster::start_small().await;
        let config = GatewayConfig {
            pool_bytes: POOL_BYTES,
            cache_bytes: 32 << 20,
            memory_timeout: Duration::from_secs(6),
            // A hedged read may return reconstructed data, which can take a copy.
            min_hedge_delay: Duration::from_secs(20),
            max_hedge_delay: Duration::from_secs(20),
            ..cluster.gateway_config()
        };
        let gateway = cluster.start_gateway_with(config).await;
        let server = RdmaTestServer::start(gateway.clone(), |config| {
            config.request_counters = gateway.counters().requests.clone();
            config.idle_timeout = Duration::from_secs(120);
        })
        .await;
        Self {
            _cluster: cluster,
            gateway,
            server,
        }
    }

    pub async fn stop(self) {
        self.server.wait_until_idle().await;
        self.server.stop().await;
        self.gateway.shutdown().await;
    }

    fn take_copied_bytes(&self) -> usize {
        let copied_bytes = &self.gateway.counters().requests.rdma_copied_bytes;
        copied_bytes.swap(0, Ordering::Relaxed) as usize
    }

    async fn start_put(&self, provider: Provider, key: &str, body: &[u8]) -> RawClient {
        let mut client = self.log_in(provider).await;
        let request = put_request(key, body, TransferMode::Push);
        client.send_request(1, request).await;
        client
    }

    async fn log_in(&self, provider: Provider) -> RawClient {
        let endpoint = self.server.endpoint(provider);
        RawClient::log_in(&endpoint, ROOT_CREDENTIALS)
            .await
            .unwrap()
    }

    async fn assert_absent(&self, key: &str) {
        let result = read(&self.gateway, key, ReadRange::Head).await;
        assert!(matches!(result, Err(ReadError::NoSuchKey)), "{key}");
    }

    /// Checks pushed and pulled PUTs, GETs from the nodes, and cache hits.
    pub async fn assert_no_copies(&self, provider: Provider, size: usize) {
        let client = self.server.connect_client(provider, ROOT_CREDENTIALS).await;
        // Over `shm`, one copy is the transfer itself, except where the transport makes it.
        let shm_copy_bytes = if provider == Provider::Shm { size } else { 0 };
        for (mode, put_copy_bytes) in [(PutMode::Push, 0), (PutMode::Pull, shm_copy_bytes)] {
            let key = format!("{provider}-{mode:?}");
            let bytes = pseudo_random_bytes(mode as u64 + 1, size);
            let mut body = client.buffer(size).await.unwrap();
            body.copy_from_slice(&bytes);
            let options = PutOptions {
                mode,
                ..PutOptions::default()
            };
            self.take_copied_bytes();
            let put_result = client
                .put_object("bucket", &key, &body.freeze(), &options)
                .await;
            put_result.unwrap();
            assert_eq!(self.take_copied_bytes(), put_copy_bytes, "PUT {key}");
            // The second read fills the cache.
            for is_cache_hit in [false, false, true] {
                let mut destination = client.buffer(size).await.unwrap();
                destination.fill(0);
                let (destination, result) = client
                    .get_object("bucket", &key, destination, &GetOptions::default())
                    .await;
                result.unwrap();
                assert!(destination.unwrap()[..] == bytes, "{key}");
                let hit_bytes = &self.gateway.counters().cache_hit_bytes;
                assert_eq!(hit_bytes.swap(0, Ordering::Relaxed) > 0, is_cache_hit);
                assert_eq!(self.take_copied_bytes(), shm_copy_bytes, "GET {key}");
            }
        }
    }

    /// The token service's own pool is smaller than a chunk, so a transfer that needs it fails.
    pub async fn assert_token_requests_need_no_buffer(&self) {
        let config = HttpConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            rdma_tokens: TokenConfig {
                memory_bytes: 64 << 10,
                ..TokenConfig::default()
            },
            ..HttpConfig::default()
        };
        let http_server = bind_http(self.gateway.clone(), config).await.unwrap();
        let address = http_server.local_addr();
        let server_task = tokio::spawn(http_server.run(std::future::pending()));
        let (access_key, secret_key) = ROOT_CREDENTIALS;
        let mut config =
            TokenClientConfig::new(&format!("http://{address}"), access_key, secret_key);
        config.pool_bytes = 8 << 20;
        let client = TokenClient::open(config).unwrap();
        let connection = client.connect().await.unwrap();
        let bytes = pseudo_random_bytes(5, OBJECT_BYTES);
        let mut body = client.buffer(OBJECT_BYTES).await.unwrap();
        body.copy_from_slice(&bytes);
        let body = body.freeze();
        let put_result = connection.put_object("bucket", "token", &body, &[]).await;
        put_result.unwrap();
        for _ in 0..3 {
            let mut buffer = client.buffer(OBJECT_BYTES).await.unwrap();
            buffer.fill(0);
            let get_result = connection.get_object("bucket", "token", buffer, None).await;
            assert!(get_result.map_err(|(_, error)| error).unwrap().buffer[..] == bytes);
        }
        let request = TestRequest::new("GET", "/bucket/token", ROOT_CREDENTIALS);
        assert!(request.send(address).await.body.unwrap() == bytes);
        connection.disconnect().await.unwrap();
        server_task.abort();
    }

    /// Checks grants of stripe memory: stale ones, forged ones, and ones that are never written.
    pub async fn assert_grants_are_enforced(&self, provider: Provider) {
        // Leave another object's data in the pool.
        round_trip(&self.gateway, "earlier", 1, OBJECT_BYTES).await;
        self.take_copied_bytes();
        let zeros = vec![0; OBJECT_BYTES];
        let mut client = self.start_put(provider, "skipped", &zeros).await;
        let reply = loop {
            match client.receive().await.unwrap() {
                ToClient::WriteHere { chunk_number, .. } => {
                    client.send(&written(chunk_number)).await;
                }
                reply => break reply,
            }
        };
        assert!(matches!(reply, ToClient::Reply { result: Ok(_), .. }));
        assert_eq!(self.take_copied_bytes(), 0);
        assert_reads_back(&self.gateway, "skipped", &zeros).await;

        for access in ["stale", "header", "beyond", "read", "other connection"] {
            let mut client = self.start_put(provider, "forged", &zeros).await;
            let mut grants = Vec::new();
            for _ in 0..4 {
                grants.push(next_grant(&mut client).await);
            }
            let grant = grants[0];
            let mut target = Remote { bytes: 1, ..grant };
            let mut connection = client.connection.clone();
            let mut other_client = None;
            match access {
                // A fifth chunk is granted only after the first has been sealed.
                "stale" => {
                    client.send(&written(0)).await;
                    next_grant(&mut client).await;
                }
                "header" => target.address -= 1,
                "beyond" => target.address += u64::from(grant.bytes),
                "other connection" => {
                    let other_client = other_client.insert(self.log_in(provider).await);
                    connection = other_client.connection.clone();
                }
                _ => {}
            }
            let buffer = connection.pool().lease(1).await.unwrap();
            let result = match access {
                "read" => connection.read(buffer, target).await.map(drop),
                _ => connection.write(buffer.freeze(), target, None).await,
            };
            assert!(result.is_err(), "{provider}: {access}");
        }
        self.assert_absent("forged").await;
    }
}

fn put_request(key: &str, body: &[u8], mode: TransferMode) -> Request {
    Request {
        bucket: "bucket".into(),
        key: key.into(),
        expected_owner: None,
        operation: Operation::Put {
            headers: Headers::default(),
            precondition: Precondition::None,
            content: Content {
                size: body.len() as u64,
                digest: *blake3::hash(body).as_bytes(),
                md5: None,
                checksum: None,
                checksum_kind: None,
                mode,
            },
        },
    }
}

fn written(chunk_number: u32) -> ToGateway {
    ToGateway::Written {
        request_id: 1,
        chunk_number,
    }
}

async fn next_grant(client: &mut RawClient) -> Remote {
    match client.receive().await {
        Some(ToClient::WriteHere { remote, .. }) => remote,
        other => panic!("expected a grant, got {other:?}"),
    }
}

/// A push that proceeds only when the test says so.
struct ManualPush<'a> {
    client: RawClient,
    unsent_bytes: &'a [u8],
    next_grant: Option<Remote>,
    chunk_number: u32,
}

impl ManualPush<'_> {
    async fn write_chunk(&mut self) {
        let grant = match self.next_grant.take() {
            Some(grant) => grant,
            None => next_grant(&mut self.client).await,
        };
        let (chunk, rest) = self.unsent_bytes.split_at(grant.bytes as usize);
        let source = self.client.copy_to_registered_buffer(chunk).await;
        let write_result = self.client.connection.write(source, grant, None).await;
        write_result.unwrap();
        self.client.send(&written(self.chunk_number)).await;
        self.unsent_bytes = rest;
        self.chunk_number += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_objects_move_in_place_and_only_through_their_grants() {
    let fixture = Fixture::start().await;
    fixture.assert_no_copies(Provider::Shm, OBJECT_BYTES).await;
    let two_stripes_bytes = (10 << 20) + OBJECT_BYTES;
    fixture
        .assert_no_copies(Provider::Tcp, two_stripes_bytes)
        .await;
    for provider in [Provider::Shm, Provider::Tcp] {
        fixture.assert_grants_are_enforced(provider).await;

        // A pull's ranges may end anywhere in a shard, but none may start before its grant.
        let bytes = pseudo_random_bytes(3, OBJECT_BYTES);
        for ungranted_bytes in [1, 0] {
            let mut client = fixture.log_in(provider).await;
            let body = client.copy_to_registered_buffer(&bytes).await;
            let grants = [0..300_001, 300_001 + ungranted_bytes..OBJECT_BYTES].map(|range| {
                let ttl = Duration::from_secs(60);
                let grant = client.connection.grant_read(body.clone(), range, ttl);
                grant.unwrap()
            });
            let mut ranges = vec![grants[0].remote(), grants[1].remote()];
            ranges[1].address -= ungranted_bytes as u64;
            ranges[1].bytes += ungranted_bytes as u32;
            let key = format!("ranges-{provider}");
            let frame = client.build_frame(&ToGateway::Request {
                request_id: 1,
                request: put_request(&key, &bytes, TransferMode::Pull(ranges)),
            });
            // A rejected READ breaks the connection, perhaps before this SEND completes.
            let _ = client.connection.send(frame.into()).await;
            let reply = client.receive().await;
            if ungranted_bytes == 0 {
                assert_reads_back(&fixture.gateway, &key, &bytes).await;
            } else {
                assert!(!matches!(
                    reply,
                    Some(ToClient::Reply { result: Ok(_), .. })
                ));
                fixture.assert_absent(&key).await;
            }
        }
    }
    fixture.stop().await;
}

/// One stripe of these objects takes more than half of the free pool, which makes memory scarce.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_clients_release_their_stripes_and_can_resume() {
    let fixture = Fixture::start().await;
    let idle_free_bytes = fixture.gateway.free_bytes();
    let bytes = pseudo_random_bytes(7, 10 << 20);
    let mut pushes = Vec::new();
    for (index, written_chunk_count) in [0, 3, 0, 0].into_iter().enumerate() {
        let key = format!("stalled-{index}");
        let mut client = fixture.start_put(Provider::Tcp, &key, &bytes).await;
        let mut push = ManualPush {
            next_grant: Some(next_grant(&mut client).await),
            client,
            unsent_bytes: &bytes,
            chunk_number: 0,
        };
        for _ in 0..written_chunk_count {
            push.write_chunk().await;
        }
        eventually("stalled clients hold at most a quarter of the pool", || {
            fixture.gateway.free_bytes() + POOL_BYTES / 4 >= idle_free_bytes
        })
        .await;
        pushes.push((key, push));
    }
    round_trip(&fixture.gateway, "other", 8, 10 << 20).await;

    for (key, mut push) in pushes {
        while !push.unsent_bytes.is_empty() {
            push.write_chunk().await;
        }
        let reply = push.client.receive().await;
        assert!(
            matches!(reply, Some(ToClient::Reply { result: Ok(_), .. })),
            "{key}: {reply:?}"
        );
        assert_reads_back(&fixture.gateway, &key, &bytes).await;
    }
    eventually("all stripe memory is free", || {
        fixture.gateway.free_bytes() >= idle_free_bytes
    })
    .await;
    fixture.stop().await;
}
