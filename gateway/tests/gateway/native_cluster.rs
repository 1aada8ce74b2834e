//! Tests the native client over RDMA against an in-process gateway, storage nodes and metadata
//! replicas. The tests also read the same objects over HTTP.

use crate::support::client::TestRequest;
use crate::support::front::bind_http;
use crate::support::harness::{Cluster, pseudo_random_bytes};
use crate::support::rdma_front::{self, RdmaTestServer};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tenfour_client::native::{
    Checksum, ChecksumKind, Client, ClientConfig, CompleteOptions, Conditions, Entry, Error, From,
    Frozen, GetOptions, Headers, ListOptions, NamedPart, Precondition, PutMode, PutOptions, Range,
    Tag,
};
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const PROVIDERS: [Provider; 2] = [Provider::Shm, Provider::Tcp];
const PUT_MODES: [PutMode; 3] = [PutMode::Auto, PutMode::Push, PutMode::Pull];

pub struct ClusterFixture {
    cluster: Cluster,
    gateway: Gateway,
    pub http_address: SocketAddr,
    rdma_server: RdmaTestServer,
    http_stop_tx: oneshot::Sender<()>,
    http_server_task: tokio::task::JoinHandle<()>,
}

impl ClusterFixture {
    pub async fn start() -> Self {
        Self::start_with_nodes(14).await
    }

    async fn start_with_nodes(node_count: u32) -> Self {
        rdma_front::scale_timeouts();
        let cluster = Cluster::start(node_count, 1).await;
        let gateway = cluster.start_gateway().await;
        let config = HttpConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            ..HttpConfig::default()
        };
        let http_server = bind_http(gateway.clone(), config).await.unwrap();
        let http_address = http_server.local_addr();
        let (http_stop_tx, http_stop_rx) = oneshot::channel::<()>();
        let http_server_task = tokio::spawn(http_server.run(async move {
            let _ = http_stop_rx.await;
        }));
        let rdma_server = RdmaTestServer::start_with_gateway(gateway.clone()).await;
        Self {
            cluster,
            gateway,
            http_address,
            rdma_server,
            http_stop_tx,
            http_server_task,
        }
    }

    pub async fn connect_client(&self, provider: Provider) -> Client {
        let mut config = self.rdma_server.client_config(provider, ROOT_CREDENTIALS);
        config.pool_bytes = 160 << 20;
        Client::connect(config).await.unwrap()
    }

    async fn read_over_http(&self, key: &str) -> Vec<u8> {
        let response = TestRequest::new("GET", &format!("/bucket/{key}"), ROOT_CREDENTIALS)
            .send(self.http_address)
            .await;
        assert!(
            response.status.is_success(),
            "{} {}",
            response.status,
            response.text()
        );
        response.body.unwrap().to_vec()
    }

    pub async fn stop(self) {
        self.rdma_server.wait_until_idle().await;
        self.rdma_server.stop().await;
        let _ = self.http_stop_tx.send(());
        self.http_server_task.await.unwrap();
        self.gateway.shutdown().await;
    }
}

pub async fn buffer_from_bytes(client: &Client, bytes: &[u8]) -> Frozen {
    let mut buffer = client.buffer(bytes.len()).await.unwrap();
    buffer.copy_from_slice(bytes);
    buffer.freeze()
}

async fn read_with_client(
    client: &Client,
    key: &str,
    buffer_len: usize,
    range: Range,
) -> Result<Vec<u8>, Error> {
    let destination_buffer = client.buffer(buffer_len).await.unwrap();
    let options = GetOptions {
        range,
        ..GetOptions::default()
    };
    let (buffer, result) = client
        .get_object("bucket", key, destination_buffer, &options)
        .await;
    let result = result?;
    assert_eq!(result.range.1 - result.range.0, result.bytes as u64);
    Ok(buffer.unwrap()[..result.bytes].to_vec())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_every_size_round_trip_in_all_put_modes() {
    let fixture = ClusterFixture::start().await;
    for provider in PROVIDERS {
        let client = fixture.connect_client(provider).await;
        assert_eq!(client.transport().await.unwrap(), provider.to_string());
        for size in [0, 1, 4 << 10, 64 << 10, 1 << 20, 32 << 20] {
            let bytes = pseudo_random_bytes(size as u64 + 1, size);
            for mode in PUT_MODES {
                if size == 32 << 20 && mode == PutMode::Auto {
                    continue;
                }
                let key = format!("{provider}-{size}-{mode:?}");
                let options = PutOptions {
                    mode,
                    ..PutOptions::default()
                };
                let put_result = client
                    .put_object(
                        "bucket",
                        &key,
                        &buffer_from_bytes(&client, &bytes).await,
                        &options,
                    )
                    .await;
                let put_result = put_result.unwrap_or_else(|error| panic!("{key}: {error}"));
                assert_eq!(put_result.checksums[0].kind, ChecksumKind::Crc64Nvme);
                assert_eq!(
                    (
                        put_result.served.carrier.as_str(),
                        put_result.served.fabric.as_str()
                    ),
                    (&*provider.to_string(), if size == 0 { "" } else { "shm" })
                );
                assert!(
                    read_with_client(&client, &key, size + 7, Range::All)
                        .await
                        .unwrap()
                        == bytes,
                    "{key}"
                );
                let last_bytes = read_with_client(&client, &key, 5, Range::Last(5))
                    .await
                    .unwrap();
                assert_eq!(last_bytes, bytes[size.saturating_sub(5)..], "{key}");
                assert!(
                    fixture.read_over_http(&key).await == bytes,
                    "{key} over HTTP"
                );
                let head_output = client
                    .head_object("bucket", &key, &GetOptions::default())
                    .await
                    .unwrap();
                assert_eq!(
                    (head_output.object.size, head_output.object.etag),
                    (size as u64, put_result.etag)
                );
            }
        }
        // Read an object that was stored over HTTP.
        let bytes = pseudo_random_bytes(77, 3_000_000);
        let request = TestRequest::new("PUT", "/bucket/by-http", ROOT_CREDENTIALS)
            .header("content-length", "3000000")
            .body(bytes.clone());
        assert!(request.send(fixture.http_address).await.status.is_success());
        assert!(
            read_with_client(&client, "by-http", 3_000_000, Range::All)
                .await
                .unwrap()
                == bytes
        );
        for (range, expected_byte_range) in [
            (Range::From(10, Some(20)), 10..20),
            (Range::From(2_999_990, None), 2_999_990..3_000_000),
            (Range::Last(700_000), 2_300_000..3_000_000),
            (
                Range::From(1_000_000, Some(2_500_000)),
                1_000_000..2_500_000,
            ),
        ] {
            let range_data = read_with_client(&client, "by-http", 1_500_000, range)
                .await
                .unwrap();
            assert!(
                range_data == bytes[expected_byte_range.clone()],
                "{range:?}"
            );
        }
        let error_code = |result: Result<Vec<u8>, Error>| {
            result.unwrap_err().code().unwrap_or_default().to_owned()
        };
        assert_eq!(
            error_code(read_with_client(&client, "by-http", 100, Range::All).await),
            "InvalidRequest"
        );
        assert_eq!(
            error_code(
                read_with_client(&client, "by-http", 100, Range::From(3_000_000, None)).await
            ),
            "InvalidRange"
        );
        assert_eq!(
            error_code(read_with_client(&client, "absent", 100, Range::All).await),
            "NoSuchKey"
        );
    }
    assert_eq!(
        fixture.gateway.free_bytes(),
        fixture.cluster.gateway_config().pool_bytes - baseline_reserved_bytes(&fixture).await
    );
    fixture.stop().await;
}

/// Transfers must work with caller-provided buffers, even if the objects are far larger than the
/// client's buffer pool. The shared memory and TCP transports cannot use such buffers directly, so
/// they copy the data through the pool.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_provided_buffers_work_with_a_small_client_pool() {
    let fixture = ClusterFixture::start().await;
    for provider in PROVIDERS {
        let mut config = fixture
            .rdma_server
            .client_config(provider, ROOT_CREDENTIALS);
        config.pool_bytes = 1 << 20;
        let client = Client::connect(config).await.unwrap();
        let mut transferred_bytes = 0;
        for size in [0, 1, 4 << 10, 64 << 10, 5 << 20] {
            let bytes = pseudo_random_bytes(size as u64 + 3, size);
            let source_buffer = client
                .adopt_bytes(bytes.clone().into_boxed_slice())
                .freeze();
            for mode in PUT_MODES {
                let key = format!("own-{provider}-{size}-{mode:?}");
                let options = PutOptions {
                    mode,
                    ..PutOptions::default()
                };
                client
                    .put_object("bucket", &key, &source_buffer, &options)
                    .await
                    .unwrap();
                assert!(
                    fixture.read_over_http(&key).await == bytes,
                    "{key} over HTTP"
                );
                let destination_buffer =
                    client.adopt_bytes(vec![0xee; size + 9].into_boxed_slice());
                let original_ptr = destination_buffer.as_ptr();
                let (destination_buffer, result) = client
                    .get_object("bucket", &key, destination_buffer, &GetOptions::default())
                    .await;
                let destination_buffer = destination_buffer.unwrap();
                let result = result.unwrap();
                assert!(
                    result.bytes == size
                        && destination_buffer[..size] == bytes[..]
                        && destination_buffer[size..] == [0xee; 9],
                    "{key}"
                );
                assert_eq!(destination_buffer.as_ptr(), original_ptr);
                transferred_bytes += 2 * size as u64;
            }
        }
        let counters = client.host_memory_counters();
        assert_eq!(
            (counters.zero_copy_bytes, counters.copied_bytes),
            (0, transferred_bytes)
        );
        // Cancelling a call must not free a buffer that the gateway may still access, but every
        // buffer must be freed eventually.
        let source_buffer = client
            .adopt_bytes(pseudo_random_bytes(1, 5 << 20).into_boxed_slice())
            .freeze();
        for cancel_after_ms in [0, 1, 3, 10] {
            let cancel_delay = Duration::from_millis(cancel_after_ms);
            let options = PutOptions::default();
            let put_future = client.put_object("bucket", "cancelled", &source_buffer, &options);
            let _ = tokio::time::timeout(cancel_delay, put_future).await;
            let destination_buffer = client.adopt_bytes(vec![0; 5 << 20].into_boxed_slice());
            let key = format!("own-{provider}-{}-Pull", 5 << 20);
            let options = GetOptions::default();
            let get_future = client.get_object("bucket", &key, destination_buffer, &options);
            let _ = tokio::time::timeout(cancel_delay, get_future).await;
        }
        drop(source_buffer);
        let started_at = Instant::now();
        while client.host_memory_counters().held_bytes > 0 {
            assert!(
                started_at.elapsed() < Duration::from_secs(30),
                "the client did not release the buffers of the cancelled calls within 30 s"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(
            read_with_client(&client, &format!("own-{provider}-1-Push"), 5, Range::All)
                .await
                .unwrap()
                .len()
                == 1
        );
    }
    fixture.stop().await;
}

/// Returns how many bytes of its buffer pool a newly started gateway reserves. If an idle gateway
/// uses more than this, it has leaked memory.
async fn baseline_reserved_bytes(fixture: &ClusterFixture) -> usize {
    let new_gateway = fixture.cluster.start_gateway().await;
    let reserved_bytes = fixture.cluster.gateway_config().pool_bytes - new_gateway.free_bytes();
    new_gateway.shutdown().await;
    reserved_bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_checksums_and_headers_match_s3() {
    let fixture = ClusterFixture::start_with_nodes(4).await;
    let client = fixture.connect_client(Provider::Shm).await;
    let body = buffer_from_bytes(&client, b"hello world").await;
    let crc32_checksum = Checksum {
        kind: ChecksumKind::Crc32,
        value: vec![0x0d, 0x4a, 0x11, 0x85],
        parts: None,
    };
    let options = PutOptions {
        headers: Headers(vec![
            ("content-type".into(), "text/plain".into()),
            ("x-amz-meta-of".into(), "me".into()),
        ]),
        precondition: Precondition::Absent,
        checksum: Some(crc32_checksum.clone()),
        ..PutOptions::default()
    };
    let put_result = client
        .put_object("bucket", "k", &body, &options)
        .await
        .unwrap();
    assert_eq!(
        put_result.etag.to_string(),
        "5eb63bbbe01eeed093cb22bb8f5acdc3"
    );
    assert_eq!(put_result.checksums, std::slice::from_ref(&crc32_checksum));
    let object_metadata = client
        .head_object("bucket", "k", &GetOptions::default())
        .await
        .unwrap()
        .object;
    assert_eq!(
        (object_metadata.headers, object_metadata.checksums),
        (options.headers.clone(), vec![crc32_checksum.clone()])
    );
    let error_code = |error: Error| error.code().unwrap_or("none").to_owned();
    // The same PUT now fails, because the object exists.
    let precondition_error = client
        .put_object("bucket", "k", &body, &options)
        .await
        .unwrap_err();
    assert_eq!(error_code(precondition_error), "PreconditionFailed");
    let customized_options = |customize: fn(&mut PutOptions)| {
        let mut options = PutOptions::default();
        customize(&mut options);
        options
    };
    for (options, expected_code) in [
        (
            customized_options(|options| {
                options.checksum = Some(Checksum {
                    kind: ChecksumKind::Crc32,
                    value: vec![0; 4],
                    parts: None,
                });
            }),
            "BadDigest",
        ),
        (
            customized_options(|options| {
                options.checksum = Some(Checksum {
                    kind: ChecksumKind::Sha1,
                    value: vec![0; 4],
                    parts: None,
                });
            }),
            "InvalidRequest",
        ),
        (
            customized_options(|options| options.md5 = Some([0; 16])),
            "BadDigest",
        ),
        (
            customized_options(|options| options.headers.0.push(("host".into(), "x".into()))),
            "InvalidArgument",
        ),
        (
            customized_options(|options| {
                options
                    .headers
                    .0
                    .push(("x-amz-meta-a".into(), "x".repeat(3000)));
            }),
            "MetadataTooLarge",
        ),
    ] {
        for mode in PUT_MODES {
            let options = PutOptions {
                mode,
                ..options.clone()
            };
            let error = client
                .put_object("bucket", "other", &body, &options)
                .await
                .unwrap_err();
            assert_eq!(error_code(error), expected_code, "{mode:?}");
        }
    }
    for kind in [
        ChecksumKind::Crc32,
        ChecksumKind::Crc32c,
        ChecksumKind::Crc64Nvme,
        ChecksumKind::Sha1,
        ChecksumKind::Sha256,
    ] {
        let options = PutOptions {
            keep: Some(kind),
            ..PutOptions::default()
        };
        let stored_checksums = client
            .put_object("bucket", "kept", &body, &options)
            .await
            .unwrap()
            .checksums;
        assert_eq!(
            (stored_checksums[0].kind, stored_checksums[0].value.len()),
            (kind, kind.bytes())
        );
        let options = PutOptions {
            checksum: Some(stored_checksums[0].clone()),
            ..PutOptions::default()
        };
        assert_eq!(
            client
                .put_object("bucket", "kept", &body, &options)
                .await
                .unwrap()
                .checksums,
            stored_checksums
        );
    }
    let conditional_options = |if_match_etags, if_none_match_etags| GetOptions {
        conditions: Conditions {
            matches: if_match_etags,
            none_matches: if_none_match_etags,
            ..Conditions::default()
        },
        ..GetOptions::default()
    };
    let destination_buffer = client.buffer(100).await.unwrap();
    let if_none_match_options = conditional_options(None, Some(Tag::OneOf(vec![put_result.etag])));
    let (destination_buffer, result) = client
        .get_object("bucket", "k", destination_buffer, &if_none_match_options)
        .await;
    assert!(matches!(result, Err(Error::NotModified)));
    let wrong_etag = tenfour_client::native::ETag {
        md5: [0; 16],
        parts: None,
    };
    let (_, result) = client
        .get_object(
            "bucket",
            "k",
            destination_buffer.unwrap(),
            &conditional_options(Some(Tag::OneOf(vec![wrong_etag])), None),
        )
        .await;
    assert_eq!(error_code(result.unwrap_err()), "PreconditionFailed");
    let etag_mismatch_error = client
        .delete_object("bucket", "k", &Precondition::Match(vec![wrong_etag]))
        .await
        .unwrap_err();
    assert_eq!(error_code(etag_mismatch_error), "PreconditionFailed");
    client
        .delete_object("bucket", "k", &Precondition::Match(vec![put_result.etag]))
        .await
        .unwrap();
    assert_eq!(
        error_code(
            client
                .head_object("bucket", "k", &GetOptions::default())
                .await
                .unwrap_err()
        ),
        "NoSuchKey"
    );
    drop((client, body));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_listings_and_part_lists_span_several_messages() {
    let fixture = ClusterFixture::start_with_nodes(4).await;
    let clients = [
        fixture.connect_client(Provider::Shm).await,
        fixture.connect_client(Provider::Tcp).await,
    ];
    let [shm_client, tcp_client] = &clients;
    let empty_body = buffer_from_bytes(shm_client, b"").await;
    // Use long keys, so that a listing spans many RDMA protocol messages.
    let keys: Vec<String> = (0..300)
        .map(|number| format!("list/{number:04}/{}", "k".repeat(700)))
        .collect();
    let options = PutOptions::default();
    let put_futures = keys
        .iter()
        .map(|key| shm_client.put_object("bucket", key, &empty_body, &options));
    for put_result in futures::future::join_all(put_futures).await {
        put_result.unwrap();
    }
    let list_all_options = ListOptions {
        prefix: "list/".into(),
        most: u64::MAX,
        ..ListOptions::default()
    };
    let entry_key = |entry: &Entry| match entry {
        Entry::Object { key, .. } => key.clone(),
        Entry::CommonPrefix(prefix) => prefix.clone(),
    };
    for client in &clients {
        let listing = client.list("bucket", &list_all_options).await.unwrap();
        assert_eq!(
            listing.entries.iter().map(entry_key).collect::<Vec<_>>(),
            keys
        );
        assert_eq!(listing.next, None);
        let delimiter_options = ListOptions {
            delimiter: "/".into(),
            most: 3,
            ..list_all_options.clone()
        };
        let first_page = client.list("bucket", &delimiter_options).await.unwrap();
        assert_eq!(
            first_page.entries.iter().map(entry_key).collect::<Vec<_>>(),
            ["list/0000/", "list/0001/", "list/0002/"]
        );
        let next_page_options = ListOptions {
            from: From::Token(first_page.next.unwrap()),
            most: u64::MAX,
            ..delimiter_options
        };
        assert_eq!(
            client
                .list("bucket", &next_page_options)
                .await
                .unwrap()
                .entries
                .len(),
            297
        );
        let start_after_options = ListOptions {
            from: From::After(keys[297].clone()),
            ..list_all_options.clone()
        };
        assert_eq!(
            client
                .list("bucket", &start_after_options)
                .await
                .unwrap()
                .entries
                .len(),
            2
        );
        let invalid_token_options = ListOptions {
            from: From::Token("?".into()),
            ..list_all_options.clone()
        };
        assert_eq!(
            client
                .list("bucket", &invalid_token_options)
                .await
                .unwrap_err()
                .code(),
            Some("InvalidArgument")
        );
    }
    // Upload the parts in all PUT modes, over both shared memory and TCP. Also send a part list
    // that is too long for one message.
    let upload_id = shm_client
        .create_upload("bucket", "big", &Headers::default(), None)
        .await
        .unwrap();
    let large_part = pseudo_random_bytes(5, 5 << 20);
    let small_part = pseudo_random_bytes(6, 1000);
    let mut parts = Vec::new();
    for (part_index, (client, mode)) in [
        (shm_client, PutMode::Push),
        (tcp_client, PutMode::Pull),
        (shm_client, PutMode::Auto),
    ]
    .into_iter()
    .enumerate()
    {
        let bytes = if part_index == 2 {
            &small_part
        } else {
            &large_part
        };
        let options = PutOptions {
            mode,
            ..PutOptions::default()
        };
        let part_number = part_index as u32 + 1;
        let put_result = client
            .upload_part(
                "bucket",
                "big",
                &upload_id,
                part_number,
                &buffer_from_bytes(client, bytes).await,
                &options,
            )
            .await
            .unwrap();
        parts.push(NamedPart {
            number: part_number,
            etag: put_result.etag,
            checksum: put_result.checksums.first().cloned(),
        });
    }
    let unordered_parts = [parts[1].clone(), parts[0].clone()];
    let result = shm_client
        .complete_upload(
            "bucket",
            "big",
            &upload_id,
            &unordered_parts,
            &CompleteOptions::default(),
        )
        .await;
    assert_eq!(result.unwrap_err().code(), Some("InvalidPartOrder"));
    let long_invalid_part_list: Vec<NamedPart> = (1..=1000)
        .map(|number| NamedPart {
            number,
            ..parts[0].clone()
        })
        .collect();
    let result = shm_client
        .complete_upload(
            "bucket",
            "big",
            &upload_id,
            &long_invalid_part_list,
            &CompleteOptions::default(),
        )
        .await;
    assert_eq!(
        result.unwrap_err().code(),
        Some("InvalidPart"),
        "the gateway should receive and validate a list of 1,000 parts, which spans several messages"
    );
    let options = CompleteOptions {
        size: Some((10 << 20) + 1000),
        ..CompleteOptions::default()
    };
    let complete_output = tcp_client
        .complete_upload("bucket", "big", &upload_id, &parts, &options)
        .await
        .unwrap();
    assert_eq!(complete_output.etag.parts, Some(3));
    let repeated_complete_output = shm_client
        .complete_upload(
            "bucket",
            "big",
            &upload_id,
            &parts,
            &CompleteOptions::default(),
        )
        .await
        .unwrap();
    assert_eq!(
        repeated_complete_output.etag, complete_output.etag,
        "a repeated completion should return the same ETag"
    );
    let expected_bytes = [&large_part[..], &large_part, &small_part].concat();
    assert!(fixture.read_over_http("big").await == expected_bytes);
    assert!(
        read_with_client(shm_client, "big", expected_bytes.len(), Range::All)
            .await
            .unwrap()
            == expected_bytes
    );
    assert!(
        read_with_client(tcp_client, "big", 1000, Range::Part(3))
            .await
            .unwrap()
            == small_part
    );
    let upload_id = shm_client
        .create_upload("bucket", "gone", &Headers::default(), None)
        .await
        .unwrap();
    shm_client
        .abort_upload("bucket", "gone", &upload_id)
        .await
        .unwrap();
    assert_eq!(
        shm_client
            .abort_upload("bucket", "gone", &upload_id)
            .await
            .unwrap_err()
            .code(),
        Some("NoSuchUpload")
    );
    drop((clients, empty_body));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_fall_back_to_http_without_rdma() {
    let fixture = ClusterFixture::start_with_nodes(4).await;
    let mut config = ClientConfig::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1);
    config.endpoints = vec!["tcp:127.0.0.1:1".parse().unwrap()];
    assert!(
        matches!(
            Client::connect(config.clone()).await,
            Err(Error::Connect(_))
        ),
        "the client must not fall back to HTTP unless configured to"
    );
    config.fallback_http = Some(format!("http://{}", fixture.http_address));
    let http_client = Client::connect(config).await.unwrap();
    assert_eq!(http_client.transport().await.unwrap(), "http");
    let bytes = pseudo_random_bytes(9, 300_000);
    let options = PutOptions {
        headers: Headers(vec![("x-amz-meta-of".into(), "me".into())]),
        keep: Some(ChecksumKind::Sha256),
        precondition: Precondition::Absent,
        ..PutOptions::default()
    };
    let body = buffer_from_bytes(&http_client, &bytes).await;
    let put_result = http_client
        .put_object("bucket", "http", &body, &options)
        .await
        .unwrap();
    assert_eq!(
        (
            put_result.served.carrier.as_str(),
            put_result.checksums[0].kind
        ),
        ("http", ChecksumKind::Sha256)
    );
    let precondition_error = http_client
        .put_object("bucket", "http", &body, &options)
        .await
        .unwrap_err();
    assert_eq!(precondition_error.code(), Some("PreconditionFailed"));
    assert!(
        read_with_client(&http_client, "http", 300_000, Range::All)
            .await
            .unwrap()
            == bytes
    );
    assert!(
        read_with_client(&http_client, "http", 10, Range::Last(10))
            .await
            .unwrap()
            == bytes[299_990..]
    );
    let rdma_client = fixture.connect_client(Provider::Tcp).await;
    let rdma_head = rdma_client
        .head_object("bucket", "http", &GetOptions::default())
        .await
        .unwrap();
    let http_head = http_client
        .head_object("bucket", "http", &GetOptions::default())
        .await
        .unwrap();
    assert_eq!(http_head.object.headers.get("x-amz-meta-of"), Some("me"));
    assert_eq!(
        (
            http_head.object.etag,
            http_head.object.size,
            http_head.object.modified_ms / 1000
        ),
        (
            rdma_head.object.etag,
            rdma_head.object.size,
            rdma_head.object.modified_ms / 1000
        )
    );
    let listing = http_client
        .list("bucket", &ListOptions::default())
        .await
        .unwrap();
    assert_eq!(listing.entries.len(), 1);
    assert_same_rejections(&http_client, &rdma_client).await;
    for key in [
        "http/../http",
        "x/..",
        "..",
        "./http",
        "/http",
        "//",
        "%2e%2e/http",
        "a b+c?d#e&f=g",
    ] {
        let body = buffer_from_bytes(&http_client, key.as_bytes()).await;
        let options = PutOptions::default();
        http_client
            .put_object("bucket", key, &body, &options)
            .await
            .unwrap();
        for client in [&http_client, &rdma_client] {
            assert_eq!(
                read_with_client(client, key, 100, Range::All)
                    .await
                    .unwrap(),
                key.as_bytes(),
                "{key}"
            );
        }
        http_client
            .delete_object("bucket", key, &Precondition::None)
            .await
            .unwrap();
        let error = rdma_client
            .head_object("bucket", key, &GetOptions::default())
            .await
            .unwrap_err();
        assert_eq!(error.code(), Some("NoSuchKey"), "{key}");
        assert!(
            read_with_client(&http_client, "http", 300_000, Range::All)
                .await
                .unwrap()
                == bytes,
            "{key}"
        );
    }
    let upload_id = http_client
        .create_upload("bucket", "parts", &Headers::default(), None)
        .await
        .unwrap();
    let part_result = http_client
        .upload_part(
            "bucket",
            "parts",
            &upload_id,
            7,
            &body,
            &PutOptions::default(),
        )
        .await
        .unwrap();
    let parts = [NamedPart {
        number: 7,
        etag: part_result.etag,
        checksum: None,
    }];
    let complete_output = http_client
        .complete_upload(
            "bucket",
            "parts",
            &upload_id,
            &parts,
            &CompleteOptions::default(),
        )
        .await
        .unwrap();
    assert_eq!(complete_output.etag.parts, Some(1));
    assert!(
        read_with_client(&rdma_client, "parts", 300_000, Range::All)
            .await
            .unwrap()
            == bytes
    );
    http_client
        .delete_object("bucket", "parts", &Precondition::None)
        .await
        .unwrap();
    assert_eq!(
        http_client
            .head_object("bucket", "parts", &GetOptions::default())
            .await
            .unwrap_err()
            .code(),
        Some("NoSuchKey")
    );
    drop((http_client, rdma_client, body));
    fixture.stop().await;
}

/// Asserts that invalid requests get the same error code over HTTP and RDMA.
async fn assert_same_rejections(http_client: &Client, rdma_client: &Client) {
    let error_code = |error: Error| error.code().unwrap_or("none").to_owned();
    for client in [http_client, rdma_client] {
        for (start, end) in [(0, 0), (5, 5), (5, 2)] {
            let range = Range::From(start, Some(end));
            assert_eq!(
                error_code(
                    read_with_client(client, "http", 300_000, range)
                        .await
                        .unwrap_err()
                ),
                "InvalidArgument"
            );
            let options = GetOptions {
                range,
                ..GetOptions::default()
            };
            let head_result = client.head_object("bucket", "http", &options).await;
            assert_eq!(error_code(head_result.unwrap_err()), "InvalidArgument");
        }
        let body = buffer_from_bytes(client, b"x").await;
        for (bucket, key, header, expected_code) in [
            ("..", "k", ("x-amz-meta-a", "v"), "InvalidBucketName"),
            (
                "bucket/http",
                "k",
                ("x-amz-meta-a", "v"),
                "InvalidBucketName",
            ),
            ("bucket", "", ("x-amz-meta-a", "v"), "KeyTooLongError"),
            ("bucket", "k", ("x-amz-meta-a b", "v"), "InvalidArgument"),
            (
                "bucket",
                "k",
                ("x-amz-meta-a", "two\nlines"),
                "InvalidArgument",
            ),
        ] {
            let headers = Headers(vec![(header.0.into(), header.1.into())]);
            let options = PutOptions {
                headers,
                ..PutOptions::default()
            };
            let error = client
                .put_object(bucket, key, &body, &options)
                .await
                .unwrap_err();
            assert_eq!(
                error_code(error),
                expected_code,
                "{bucket} {key} {header:?}"
            );
        }
    }
}

/// Starts a proxy that changes every 0xee byte to 0xef, in both directions. Only bodies are
/// corrupted, because 0xee does not occur in HTTP headers.
async fn start_corrupting_proxy(server_address: SocketAddr) -> SocketAddr {
    async fn copy_with_corruption(
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
    ) {
        let mut bytes = vec![0; 1 << 16];
        while let Ok(len @ 1..) = reader.read(&mut bytes).await {
            bytes[..len]
                .iter_mut()
                .filter(|byte| **byte == 0xee)
                .for_each(|byte| *byte = 0xef);
            if writer.write_all(&bytes[..len]).await.is_err() {
                break;
            }
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy_address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client_stream, _)) = listener.accept().await {
            let (from_client, to_client) = client_stream.into_split();
            let (from_server, to_server) = TcpStream::connect(server_address)
                .await
                .unwrap()
                .into_split();
            tokio::spawn(copy_with_corruption(from_client, to_server));
            tokio::spawn(copy_with_corruption(from_server, to_client));
        }
    });
    proxy_address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_in_transit_over_http_is_detected() {
    let fixture = ClusterFixture::start_with_nodes(4).await;
    let mut config = ClientConfig::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1);
    config.fallback_http = Some(format!(
        "http://{}",
        start_corrupting_proxy(fixture.http_address).await
    ));
    let http_client = Client::connect(config).await.unwrap();
    let body = buffer_from_bytes(&http_client, &[0xee; 1000]).await;
    let put_result = http_client
        .put_object("bucket", "k", &body, &PutOptions::default())
        .await;
    assert_eq!(
        put_result.unwrap_err().code(),
        Some("XAmzContentSHA256Mismatch")
    );
    let rdma_client = fixture.connect_client(Provider::Tcp).await;
    let head_result = rdma_client
        .head_object("bucket", "k", &GetOptions::default())
        .await;
    assert_eq!(head_result.unwrap_err().code(), Some("NoSuchKey"));
    rdma_client
        .put_object(
            "bucket",
            "k",
            &buffer_from_bytes(&rdma_client, &[0xee; 1000]).await,
            &PutOptions::default(),
        )
        .await
        .unwrap();
    let result = read_with_client(&http_client, "k", 1000, Range::All).await;
    assert!(
        matches!(result, Err(Error::Corrupt)),
        "{:?}",
        result.map(|bytes| bytes.len())
    );
    drop((http_client, rdma_client, body));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabled_user_is_disconnected_and_reconnects_once_enabled() {
    let fixture = ClusterFixture::start_with_nodes(4).await;
    let alice_user = |is_enabled| User {
        access_key: "alice".into(),
        secret_key: "alice-secret".into(),
        display_name: "alice".into(),
        enabled: is_enabled,
        root: false,
    };
    let metadata_client = fixture.gateway.metadata();
    metadata_client
        .cluster_command(ClusterCommand::PutUser {
            user: alice_user(true),
        })
        .await
        .unwrap()
        .unwrap();
    let mut raw_client =
        rdma_front::RawClient::log_in(&fixture.rdma_server.tcp_endpoint, ("alice", "alice-secret"))
            .await
            .unwrap();
    let client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ("alice", "alice-secret"))
        .await;
    metadata_client
        .cluster_command(ClusterCommand::PutUser {
            user: alice_user(false),
        })
        .await
        .unwrap()
        .unwrap();
    let started_at = Instant::now();
    tokio::time::timeout(Duration::from_secs(1), raw_client.receive())
        .await
        .expect("the connection should close within a second");
    assert!(started_at.elapsed() < Duration::from_secs(1));
    raw_client.assert_disconnected().await;
    let login_error = client
        .head_object("bucket", "k", &GetOptions::default())
        .await
        .unwrap_err();
    assert_eq!(login_error.code(), Some("AccessDenied"));
    // Once the user is enabled again, the same client reconnects automatically.
    metadata_client
        .cluster_command(ClusterCommand::PutUser {
            user: alice_user(true),
        })
        .await
        .unwrap()
        .unwrap();
    let error = client
        .head_object("bucket", "k", &GetOptions::default())
        .await
        .unwrap_err();
    assert_eq!(
        error.code(),
        Some("AccessDenied"),
        "the new connection should be denied access to another user's bucket"
    );
    let root_client = fixture.connect_client(Provider::Tcp).await;
    let body = buffer_from_bytes(&root_client, b"hello").await;
    root_client
        .put_object("bucket", "k", &body, &PutOptions::default())
        .await
        .unwrap();
    root_client.disconnect().await;
    assert_eq!(
        read_with_client(&root_client, "k", 5, Range::All)
            .await
            .unwrap(),
        b"hello"
    );
    drop((raw_client, client, root_client, body));
    fixture.stop().await;
}

/// Run these tests in a virtual machine with an RDMA device:
///
/// `tools/with-rxe -- target/release/deps/gateway-… --ignored verbs::`
mod verbs {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn large_objects_move_in_place_and_only_through_their_grants() {
        let fixture = crate::native_copies::Fixture::start().await;
        fixture.assert_no_copies(Provider::Verbs, 2 << 20).await;
        fixture.assert_token_requests_need_no_buffer().await;
        fixture.assert_grants_are_enforced(Provider::Verbs).await;
        fixture.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn objects_round_trip_in_push_and_pull_modes() {
        let fixture = ClusterFixture::start_with_nodes(3).await;
        let client = fixture.connect_client(Provider::Verbs).await;
        assert_eq!(client.transport().await.unwrap(), "verbs");
        for size in [1, 4 << 10, 1 << 20, 11 << 20] {
            let bytes = pseudo_random_bytes(size as u64 + 1, size);
            for mode in [PutMode::Push, PutMode::Pull] {
                let key = format!("{size}-{mode:?}");
                let started_at = Instant::now();
                let options = PutOptions {
                    mode,
                    ..PutOptions::default()
                };
                let put_result = client
                    .put_object(
                        "bucket",
                        &key,
                        &buffer_from_bytes(&client, &bytes).await,
                        &options,
                    )
                    .await;
                let put_result = put_result.unwrap_or_else(|error| panic!("{key}: {error}"));
                assert_eq!(
                    (&*put_result.served.carrier, &*put_result.served.fabric),
                    ("verbs", "shm")
                );
                assert!(
                    read_with_client(&client, &key, size, Range::All)
                        .await
                        .unwrap()
                        == bytes,
                    "{key}"
                );
                assert!(
                    fixture.read_over_http(&key).await == bytes,
                    "{key} over HTTP"
                );
                println!(
                    "{key}: identical over verbs and HTTP, took {:?}",
                    started_at.elapsed()
                );
            }
        }
        drop(client);
        fixture.stop().await;
    }
}
