//! Tests that transfer data with `TokenClient` over an RDMA device (not the mock NIC), and verify
//! the data over plain HTTP. Each transfer's HTTP request carries a token, which describes the
//! client's memory.
//!
//! The tests cover both protocols:
//!
//! - `s3rdma-rc` uses a long-lived RDMA connection.
//! - The protocol of AMD's hipObject library negotiates each transfer separately, with a "prepare"
//!   request and a "ready" request. `put_agreed` and `get_agreed` use this protocol.
// Without the `verbs` feature, the RDMA types that these tests pass to `drop` have no destructor,
// which would trigger this lint.
#![allow(clippy::drop_non_drop)]

use super::{
    TOKEN_HEADER, create_photos_bucket, create_upload, rdma_put_request, read_over_http, send_ok,
    status_error_and_reply,
};
use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::bind_http;
use crate::support::harness::{Cluster, pseudo_random_bytes};
use crate::support::model::{Model, READ_FAILS_SUFFIX, WRITE_TIMES_OUT_SUFFIX};
use crate::support::{ALICE, BOB, ModelServer};
use hyper::StatusCode;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_client::token::{TokenCallError, TokenClient, TokenClientConfig, TokenConnection};
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_rdma::{
    ExposedMemory, ForeignConfig, ForeignDomain, ForeignPair, Frozen, OperationError, PeerAccess,
    QueuePairAddress, RemoteAddress, Tunables,
};
use tenfour_s3::HttpConfig;
use tenfour_types::TimeScale;
use tenfour_types::rdma_token::control::{Connect, ConnectResponse};
use tenfour_types::rdma_token::{Psn, QueuePairToken, RcToken};
use tokio::sync::oneshot;
use tokio::time::timeout;

const TIMEOUT_MESSAGE: &str = "the test timed out; it needs an RDMA device (see tools/with-rxe)";
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the factor by which timeouts are scaled on this machine. The first call also applies the
/// factor to the whole process.
fn init_time_scale() -> u32 {
    static TIME_SCALE: OnceLock<u32> = OnceLock::new();
    *TIME_SCALE.get_or_init(|| {
        let scale_factor = if std::env::var_os("RXE_GUEST").is_some() {
            8
        } else {
            1
        };
        TimeScale::try_from(f64::from(scale_factor))
            .unwrap()
            .set_for_process();
        scale_factor
    })
}

pub(super) async fn with_timeout<F: Future>(future: F) -> F::Output {
    timeout(TEST_TIMEOUT * init_time_scale(), future)
        .await
        .expect(TIMEOUT_MESSAGE)
}

async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..3000 * init_time_scale() {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for: {description}");
}

pub(super) fn base_token_config() -> TokenConfig {
    init_time_scale();
    TokenConfig {
        memory_bytes: 64 << 20,
        ..TokenConfig::default()
    }
}

pub(super) async fn start(token_config: TokenConfig) -> ModelServer {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(BOB.0, BOB.1, false);
    create_photos_bucket(
        ModelServer::start_with_model(
            model,
            HttpConfig {
                rdma_tokens: token_config,
                ..HttpConfig::default()
            },
        )
        .await,
    )
    .await
}

fn open_client(address: SocketAddr, credentials: (&str, &str), pool_bytes: usize) -> TokenClient {
    let mut config =
        TokenClientConfig::new(&format!("http://{address}"), credentials.0, credentials.1);
    config.pool_bytes = pool_bytes;
    TokenClient::open(config).unwrap()
}

pub(super) async fn copy_to_registered_buffer(client: &TokenClient, bytes: &[u8]) -> Frozen {
    let mut buffer = client.buffer(bytes.len()).await.unwrap();
    buffer.copy_from_slice(bytes);
    buffer.freeze()
}

/// Waits until the gateway has released all RDMA sessions and their buffers.
async fn wait_for_sessions_to_end(server: &ModelServer) {
    let token_service = server.token_service.clone();
    eventually("all sessions have ended", || {
        token_service.session_count() == 0 && token_service.used_bytes() == 0
    })
    .await;
}

/// Sends a PUT whose token describes `size` bytes at `remote_address`. Does not check that the
/// client has exposed that memory to the gateway.
async fn put_with_token(
    server: &ModelServer,
    connection: &TokenConnection<'_>,
    remote_address: RemoteAddress,
    size: u64,
    path: &str,
) -> TestResponse {
    rdma_put_request(path, &connection.token(remote_address, size).to_string())
        .send(server.address)
        .await
}

async fn round_trip_objects(
    address: SocketAddr,
    credentials: (&str, &str),
    bucket: &str,
    object_sizes: &[usize],
) {
    let client = open_client(address, credentials, 80 << 20);
    let connection = client.connect().await.unwrap();
    for &size in object_sizes {
        let bytes = pseudo_random_bytes(size as u64 + 1, size);
        let http_get = async |key: &str| {
            let response = TestRequest::new("GET", &format!("/{bucket}/{key}"), credentials)
                .send(address)
                .await;
            assert_eq!(response.status, StatusCode::OK, "{key}");
            response.body.unwrap().to_vec()
        };
        let body = copy_to_registered_buffer(&client, &bytes).await;
        let s3rdma_key = format!("connected-{size}");
        let put_result = connection
            .put_object(bucket, &s3rdma_key, &body, &[("x-amz-meta-of", "me")])
            .await
            .unwrap();
        assert_eq!(
            (
                &put_result.headers["x-amz-rdma-reply"],
                put_result.headers["content-length"].to_str().unwrap()
            ),
            (&"200".parse().unwrap(), "0")
        );
        assert!(
            put_result.headers["x-tenfour-transport"]
                .to_str()
                .unwrap()
                .starts_with("http+verbs")
        );
        assert!(put_result.headers.contains_key("x-amz-checksum-crc64nvme"));
        assert!(
            http_get(&s3rdma_key).await == bytes,
            "{s3rdma_key} over HTTP"
        );
        let hipobject_key = format!("agreed/{size} of ä");
        let hipobject_put_result = client
            .put_agreed((bucket, &hipobject_key), None, &body)
            .await
            .unwrap();
        assert_eq!(hipobject_put_result.etag, put_result.etag);
        let encoded_hipobject_key = format!("agreed/{size}%20of%20%C3%A4");
        assert!(
            http_get(&encoded_hipobject_key).await == bytes,
            "{hipobject_key} over HTTP"
        );
        drop(body);
        // Read each object back with the protocol that was not used to write it.
        let buffer = client.buffer(size + 7).await.unwrap();
        let get_result = connection
            .get_object(bucket, &hipobject_key, buffer, None)
            .await
            .map_err(|(_, error)| error)
            .unwrap();
        assert!(
            get_result.bytes == size && get_result.buffer[..size] == bytes,
            "{hipobject_key}"
        );
        assert_eq!(get_result.headers["content-length"], "0");
        assert_eq!(get_result.headers["x-amz-rdma-reply"], "200");
        let buffer = {
            let mut buffer_to_reuse = get_result.buffer;
            buffer_to_reuse.truncate(size);
            buffer_to_reuse
        };
        let get_result = client
            .get_agreed((bucket, &s3rdma_key), buffer, 0)
            .await
            .map_err(|(_, error)| error)
            .unwrap();
        assert!(
            get_result.bytes == size && get_result.buffer[..] == bytes,
            "{s3rdma_key}"
        );
        let get_result = connection
            .get_object(bucket, &s3rdma_key, get_result.buffer, Some(0..1))
            .await;
        let get_result = get_result.map_err(|(_, error)| error).unwrap();
        assert_eq!((get_result.bytes, get_result.buffer[0]), (1, bytes[0]));
        assert_eq!(get_result.headers["x-amz-rdma-reply"], "206");
        assert_eq!(get_result.headers["x-amz-meta-of"], "me");
        assert_eq!(
            get_result.headers["content-range"],
            format!("bytes 0-0/{size}")
        );
        println!("{size} bytes were written and read with both protocols");
    }
    connection.disconnect().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn objects_of_every_size_round_trip_in_both_protocols() {
    with_timeout(async {
        let server = start(base_token_config()).await;
        round_trip_objects(
            server.address,
            ALICE,
            "photos",
            &[1, 4 << 10, 1 << 20, 32 << 20],
        )
        .await;
        wait_for_sessions_to_end(&server).await;
        server.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn real_cluster_stores_rdma_uploads() {
    init_time_scale();
    with_timeout(async {
        let cluster = Cluster::start(14, 1).await;
        let gateway = cluster.start_gateway().await;
        let listen_address = "127.0.0.1:0".parse().unwrap();
        let config = HttpConfig {
            listen: listen_address,
            rdma_tokens: base_token_config(),
            ..HttpConfig::default()
        };
        let http_server = bind_http(gateway.clone(), config).await.unwrap();
        let address = http_server.local_addr();
        let (stop_tx, stop_rx) = oneshot::channel::<()>();
        let server_task = tokio::spawn(http_server.run(async move {
            let _ = stop_rx.await;
        }));
        let free_bytes_before = gateway.free_bytes();
        round_trip_objects(
            address,
            ("root", "secret"),
            "bucket",
            &[1, 4 << 10, 1 << 20, 32 << 20],
        )
        .await;
        let counter_value = |name: &str| {
            gateway
                .counters()
                .snapshot()
                .into_iter()
                .find(|(counter_name, _)| counter_name == name)
                .unwrap()
                .1
        };
        assert_eq!(
            (
                counter_value("rdma_token_puts"),
                counter_value("rdma_token_gets")
            ),
            (8, 12)
        );
        assert_eq!(
            (
                counter_value("rdma_token_declined"),
                counter_value("rdma_token_failed")
            ),
            (0, 0)
        );
        assert!(
            gateway.free_bytes() >= free_bytes_before,
            "the gateway did not release its pool memory after the transfers"
        );
        let _ = stop_tx.send(());
        server_task.await.unwrap();
        gateway.shutdown().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn ranges_checksums_preconditions_and_multipart_work_over_rdma() {
    with_timeout(async {
        let server = start(base_token_config()).await;
        let client = open_client(server.address, ALICE, 32 << 20);
        let connection = client.connect().await.unwrap();
        let bytes = pseudo_random_bytes(9, 3_000_000);
        let body = copy_to_registered_buffer(&client, &bytes).await;
        let encode_crc = |crc: u32| {
            use base64::Engine as _;
            base64::engine::general_purpose::STANDARD.encode(crc.to_be_bytes())
        };
        let valid_crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &bytes) as u32;
        let invalid_checksums = [
            ("x-amz-checksum-crc32c", encode_crc(valid_crc ^ 1)),
            ("content-md5", "AAAAAAAAAAAAAAAAAAAAAA==".to_owned()),
            ("x-amz-checksum-xxhash3", "AAAAAAAAAAA=".to_owned()),
        ];
        for (header_name, value) in &invalid_checksums {
            let error = connection
                .put_object("photos", "k", &body, &[(header_name, value)])
                .await
                .unwrap_err();
            assert!(error.to_string().contains("BadDigest"), "{error}");
            assert_eq!(read_over_http(&server, "/photos/k").await, None);
        }
        let encoded_checksum = encode_crc(valid_crc);
        let headers = [
            ("x-amz-checksum-crc32c", encoded_checksum.as_str()),
            ("if-none-match", "*"),
        ];
        let put_result = connection
            .put_object("photos", "k", &body, &headers)
            .await
            .unwrap();
        assert_eq!(
            put_result.headers["x-amz-checksum-crc32c"],
            encoded_checksum
        );
        let precondition_error = connection
            .put_object("photos", "k", &body, &headers)
            .await
            .unwrap_err();
        assert!(
            precondition_error
                .to_string()
                .contains("PreconditionFailed"),
            "{precondition_error}"
        );
        // The gateway writes the requested range at offset 0 of the client's buffer, wherever the
        // range lies in the object.
        for range in [10..20, 1_000_000..2_500_000, 2_999_990..3_000_000] {
            let start = range.start as usize;
            let end = range.end as usize;
            let buffer = client.buffer(end - start).await.unwrap();
            let get_result = connection
                .get_object("photos", "k", buffer, Some(range.clone()))
                .await;
            let get_result = get_result.map_err(|(_, error)| error).unwrap();
            assert!(
                get_result.buffer[..get_result.bytes] == bytes[start..end],
                "{range:?}"
            );
            let buffer = {
                let mut buffer_to_reuse = get_result.buffer;
                buffer_to_reuse.truncate(end - start);
                buffer_to_reuse
            };
            let get_result = client
                .get_agreed(("photos", "k"), buffer, range.start)
                .await
                .map_err(|(_, error)| error)
                .unwrap();
            assert!(
                get_result.buffer[..] == bytes[start..end],
                "{range:?}, with the hipObject protocol"
            );
        }
        let error_message = |error: TokenCallError| error.to_string();
        let buffer = client.buffer(100).await.unwrap();
        let (buffer, error) = connection
            .get_object("photos", "k", buffer, None)
            .await
            .unwrap_err();
        assert!(
            error_message(error).contains("InvalidRDMAToken"),
            "a GET into a buffer that is too small should fail with InvalidRDMAToken"
        );
        let (buffer, error) = connection
            .get_object("photos", "none", buffer.unwrap(), None)
            .await
            .unwrap_err();
        assert!(error_message(error).contains("NoSuchKey"));
        let (_, error) = client
            .get_agreed(("photos", "k"), buffer.unwrap(), 2_999_999)
            .await
            .unwrap_err();
        assert!(error_message(error).contains("InvalidRange"));
        let buffer = client.buffer(5).await.unwrap();
        let (_, error) = client
            .get_agreed(("photos", "none"), buffer, 0)
            .await
            .unwrap_err();
        assert!(error_message(error).contains("NoSuchKey"));
        // Upload one part with each RDMA protocol, and a third over plain HTTP.
        let upload_id = create_upload(&server, "/photos/parts").await;
        let part_data = [
            pseudo_random_bytes(1, 5 << 20),
            pseudo_random_bytes(2, 5 << 20),
            pseudo_random_bytes(3, 1000),
        ];
        let part_buffers = [
            copy_to_registered_buffer(&client, &part_data[0]).await,
            copy_to_registered_buffer(&client, &part_data[1]).await,
        ];
        let first_part_result = connection
            .upload_part(("photos", "parts"), (&upload_id, 1), &part_buffers[0])
            .await
            .unwrap();
        let second_part_result = client
            .put_agreed(("photos", "parts"), Some((&upload_id, 2)), &part_buffers[1])
            .await
            .unwrap();
        let third_part_request = TestRequest::new(
            "PUT",
            &format!("/photos/parts?partNumber=3&uploadId={upload_id}"),
            ALICE,
        );
        let third_part_response =
            send_ok(third_part_request.body(part_data[2].clone()), &server).await;
        let etags = [
            first_part_result.etag,
            second_part_result.etag,
            third_part_response.headers["etag"]
                .to_str()
                .unwrap()
                .trim_matches('"')
                .to_owned(),
        ];
        let parts_xml: String = etags
            .iter()
            .enumerate()
            .map(|(i, etag)| {
                format!(
                    "<Part><PartNumber>{}</PartNumber><ETag>\"{etag}\"</ETag></Part>",
                    i + 1
                )
            })
            .collect();
        let complete_request = TestRequest::new(
            "POST",
            &format!("/photos/parts?uploadId={upload_id}"),
            ALICE,
        );
        send_ok(
            complete_request.body(format!(
                "<CompleteMultipartUpload>{parts_xml}</CompleteMultipartUpload>"
            )),
            &server,
        )
        .await;
        assert!(read_over_http(&server, "/photos/parts").await.unwrap() == part_data.concat());
        drop((body, part_buffers));
        connection.disconnect().await.unwrap();
        wait_for_sessions_to_end(&server).await;
        server.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn failed_transfer_is_500_and_keeps_old_object() {
    with_timeout(async {
        let config = base_token_config();
        let counters = config.counters.clone();
        let server = start(config).await;
        send_ok(
            TestRequest::new("PUT", "/photos/old", ALICE).body("old"),
            &server,
        )
        .await;
        let client = open_client(server.address, ALICE, 16 << 20);
        let bytes = pseudo_random_bytes(4, 2 << 20);
        let body = copy_to_registered_buffer(&client, &bytes).await;
        let mut expected_failure_count = 0;
        // Test three faulty tokens:
        // - "key": the remote key is wrong.
        // - "range": the length exceeds the exposed memory.
        // - "permission": the gateway may not read the memory.
        for fault in ["key", "range", "permission"] {
            let connection = client.connect().await.unwrap();
            let queue_pair = connection.pair();
            let (alter_address, size): (fn(RemoteAddress) -> RemoteAddress, u64) = match fault {
                "permission" => {
                    let grant = queue_pair
                        .expose_for_write(client.buffer(bytes.len()).await.unwrap())
                        .unwrap();
                    let response = put_with_token(
                        &server,
                        &connection,
                        grant.remote_address(),
                        bytes.len() as u64,
                        "/photos/old",
                    )
                    .await;
                    assert_eq!(
                        status_error_and_reply(&response),
                        (500, "RDMATransferFailed".into(), None),
                        "{fault}"
                    );
                    expected_failure_count += 1;
                    continue;
                }
                "key" => (
                    |remote| RemoteAddress {
                        key: remote.key ^ 0x5500,
                        ..remote
                    },
                    bytes.len() as u64,
                ),
                _ => (|remote| remote, bytes.len() as u64 + 1),
            };
            let grant = queue_pair.expose_for_read(body.clone()).unwrap();
            let response = put_with_token(
                &server,
                &connection,
                alter_address(grant.remote_address()),
                size,
                "/photos/old",
            )
            .await;
            assert_eq!(
                status_error_and_reply(&response),
                (500, "RDMATransferFailed".into(), None),
                "{fault}"
            );
            expected_failure_count += 1;
            // The failed transfer has closed the RDMA connection, so even a correct token is now
            // rejected.
            let retry_response = put_with_token(
                &server,
                &connection,
                grant.remote_address(),
                bytes.len() as u64,
                "/photos/old",
            )
            .await;
            assert_eq!(
                status_error_and_reply(&retry_response).1,
                "InvalidRDMAToken"
            );
        }
        // A GET into memory that is not writable.
        let connection = client.connect().await.unwrap();
        let grant = connection.pair().expose_for_read(body.clone()).unwrap();
        let token = connection
            .token(grant.remote_address(), bytes.len() as u64)
            .to_string();
        let get_response = TestRequest::new("GET", "/photos/old", ALICE)
            .header(TOKEN_HEADER, &token)
            .send(server.address)
            .await;
        assert_eq!(
            status_error_and_reply(&get_response),
            (500, "RDMATransferFailed".into(), None)
        );
        assert!(
            grant.revoke().unwrap()[..] == bytes,
            "the read-only buffer was modified"
        );
        expected_failure_count += 1;
        assert_eq!(
            counters.failed_transfers.load(Ordering::SeqCst),
            expected_failure_count
        );
        assert_eq!(
            read_over_http(&server, "/photos/old").await.unwrap(),
            b"old"
        );
        assert_eq!(server.model.object_and_upload_counts(), (1, 0));
        // Later requests are unaffected.
        let connection = client.connect().await.unwrap();
        connection
            .put_object("photos", "old", &body, &[])
            .await
            .unwrap();
        assert!(read_over_http(&server, "/photos/old").await.unwrap() == bytes);
        connection.disconnect().await.unwrap();
        wait_for_sessions_to_end(&server).await;
        server.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn disconnected_or_idle_client_fails_only_its_own_transfer() {
    with_timeout(async {
        let mut config = base_token_config();
        (config.ready_timeout, config.write_timeout) =
            (Duration::from_millis(500), Duration::from_millis(500));
        config.idle_timeout = Duration::from_secs(2);
        let server = start(config).await;
        send_ok(
            TestRequest::new("PUT", "/photos/old", ALICE).body("old"),
            &server,
        )
        .await;
        let client = open_client(server.address, ALICE, 24 << 20);
        let bytes = pseudo_random_bytes(5, 8 << 20);
        let body = copy_to_registered_buffer(&client, &bytes).await;
        // The client closes its queue pair while the gateway is reading the PUT body.
        let connection = client.connect().await.unwrap();
        let grant = connection.pair().expose_for_read(body.clone()).unwrap();
        let queue_pair = connection.pair().clone();
        let close_queue_pair = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            queue_pair.close();
        };
        let put_future = put_with_token(
            &server,
            &connection,
            grant.remote_address(),
            bytes.len() as u64,
            "/photos/old",
        );
        let (response, ()) = tokio::join!(put_future, close_queue_pair);
        assert_eq!(
            status_error_and_reply(&response),
            (500, "RDMATransferFailed".into(), None)
        );
        drop(grant);
        // A client connects, and then stays idle.
        let idle_connection = client.connect().await.unwrap();
        // One client closes its queue pair without sending a disconnect request. Another client
        // starts a hipObject PUT with a "prepare" request, but never sends the "ready" request. The
        // gateway has already allocated a buffer for that PUT. It must revoke the client's write
        // access to the buffer, and free the buffer.
        let closed_connection = client.connect().await.unwrap();
        closed_connection.pair().close();
        let transfer = PreparedTransfer::prepare(&server, &client, "/photos/new", 1 << 20).await;
        assert!(server.token_service.used_bytes() >= 1 << 20);
        wait_for_sessions_to_end(&server).await;
        transfer.assert_cannot_write().await;
        // A client sends the `ready` request, but never writes.
        let unwritten_transfer =
            PreparedTransfer::prepare(&server, &client, "/photos/new", 1 << 20).await;
        let response = unwritten_transfer.send_ready(&server).await;
        assert_eq!(
            status_error_and_reply(&response),
            (500, "RDMATransferFailed".into(), None)
        );
        unwritten_transfer.assert_cannot_write().await;
        drop((idle_connection, closed_connection));
        wait_for_sessions_to_end(&server).await;
        assert_eq!(
            read_over_http(&server, "/photos/old").await.unwrap(),
            b"old"
        );
        assert_eq!(read_over_http(&server, "/photos/new").await, None);
        server.stop().await;
    })
    .await;
}

/// Asks the gateway to connect to a new local queue pair, but leaves the local end unconnected. The
/// gateway's RDMA operations therefore stall until the caller connects the local end. Returns the
/// local queue pair, and a response that describes the gateway's queue pair.
async fn open_half_connected_queue_pair(
    server: &ModelServer,
    domain: &ForeignDomain,
) -> (ForeignPair, ConnectResponse) {
    let queue_pair = domain
        .create_queue_pair(PeerAccess::ReadWrite, None)
        .unwrap();
    let local_address = queue_pair.local_address();
    let token = QueuePairToken::new(
        local_address.number,
        local_address.gid,
        local_address.port,
        local_address.lid,
    );
    let request =
        TestRequest::new("POST", "/.s3rdma-rc/connect", ALICE).header("content-length", "0");
    let request_headers = Connect {
        queue_pair: token,
        psn: Psn::new(local_address.psn),
    }
    .to_headers();
    let request = request_headers
        .iter()
        .fold(request, |request, (name, value)| {
            request.header(name, value)
        });
    let response = send_ok(request, server).await;
    let response_headers: Vec<_> = ["x-amz-rdma-session", "x-amz-rdma-reply", "x-amz-rdma-psn"]
        .map(|name| (name, response.headers[name].to_str().unwrap().to_owned()))
        .into();
    (
        queue_pair,
        ConnectResponse::from_headers(&response_headers[..]).unwrap(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn error_response_waits_for_rdma_operations_in_flight() {
    with_timeout(async {
        let server = start(base_token_config()).await;
        let bytes = pseudo_random_bytes(11, 1_200_000);
        let failing_read_path = format!("/photos/k{READ_FAILS_SUFFIX}");
let failing_write_path = format!("/photos/k{WRITE_TIMES_OUT_SUFFIX}");
        send_ok(
            TestRequest::new("PUT", &failing_read_path, ALICE).body(bytes.clone()),
            &server,
        )
        .await;
        let domain = open_raw_domain();
        for (method, path) in [("GET", &failing_read_path), ("PUT", &failing_write_path)] {
            let (queue_pair, connect_response) = open_half_connected_queue_pair(&server, &domain).await;
            let buffer = domain.pool().try_lease(bytes.len()).unwrap();
            let (write_grant, read_grant) = match method {
                "GET" => (Some(queue_pair.expose_for_write(buffer).unwrap()), None),
                _ => (None, Some(queue_pair.expose_for_read(buffer.freeze()).unwrap())),
            };
            let remote_address = write_grant
                .as_ref()
                .map(ExposedMemory::remote_address)
                .or(read_grant.as_ref().map(ExposedMemory::remote_address))
                .unwrap();
            let session_id = connect_response.session;
let size = bytes.len() as u64;
            let token = RcToken {
                session: session_id,
                address: remote_address.address,
                bytes: size,
                key: remote_address.key,
            };
            let build_request = |path: &str| {
                let request = TestRequest::new(method, path, ALICE).header("content-length", "0");
                request.header(TOKEN_HEADER, &token.to_string())
            };
            let failing_request = build_request(path);
let address = server.address;
            let request_task = tokio::spawn(async move { failing_request.send(address).await });
            tokio::time::sleep(Duration::from_millis(300) * init_time_scale()).await;
            assert!(
                !request_task.is_finished(),
                "{method}: the gateway responded while its RDMA operations were still in flight"
            );
            let QueuePairAddress { port, lid, .. } = queue_pair.local_address();
            let queue_pair_number = connect_response.queue_pair.number;
let gid = connect_response.queue_pair.gid;
let psn = connect_response.psn.get();
            queue_pair.connect(QueuePairAddress {
                number: queue_pair_number,
                gid,
                psn,
                port,
                lid,
            })
            .await
            .unwrap();
            assert!(
                request_task.await.unwrap().status.is_server_error(),
                "{method}"
            );
            match write_grant {
                Some(write_grant) => {
                    assert!(
                        write_grant.revoke().unwrap()[..1 << 20] == bytes[..1 << 20],
                        "every RDMA WRITE that the gateway posted should arrive before its error response"
                    );
                }
                // The PUT failed in the backend, not in the transfer, so the RDMA connection is
                // still usable.
                None => drop(send_ok(build_request("/photos/k"), &server).await),
            }
            drop(read_grant);
        }
        server.stop().await;
    })
    .await;
}

fn open_raw_domain() -> ForeignDomain {
    let domain_name = "by-hand".to_owned();
    let tunables = Tunables::default();
    ForeignDomain::open(ForeignConfig {
        name: domain_name,
        pool_bytes: 4 << 20,
        address: None,
        tunables,
    })
    .unwrap()
}

/// A hipObject PUT that the test drives step by step, so that the test can violate the protocol.
///
/// The client chooses a number (the cookie) and sends it in the "prepare" request. It must repeat
/// the cookie in the "ready" request, and as the immediate value of its RDMA WRITE.
struct PreparedTransfer {
    domain: ForeignDomain,
    queue_pair: ForeignPair,
    session_id: String,
    gateway_buffer: RemoteAddress,
    object_size: usize,
}

impl PreparedTransfer {
    async fn prepare(
        server: &ModelServer,
        _: &TokenClient,
        object_path: &str,
        object_size: usize,
    ) -> Self {
        let domain = open_raw_domain();
        let queue_pair = domain
            .create_queue_pair(PeerAccess::ReadWrite, None)
            .unwrap();
        let local_address = queue_pair.local_address();
        let token = QueuePairToken::new(
            local_address.number,
            local_address.gid,
            local_address.port,
            local_address.lid,
        );
        let request = TestRequest::new("POST", "/.hipobj-rc/prepare", ALICE)
            .header("content-length", "0")
            .header("x-amz-rdma-protocol", "hipobj-rc-v2")
            .header(TOKEN_HEADER, &token.to_string())
            .header("x-amz-rdma-psn", &format!("{:06x}", local_address.psn))
            .header("x-amz-rdma-cookie", "0000c00c")
            .header("x-amz-rdma-op", "PUT")
            .header("x-amz-rdma-target", object_path)
            .header("x-amz-rdma-size", &object_size.to_string());
        let response = send_ok(request, server).await;
        let header_text = |name: &str| response.headers[name].to_str().unwrap().to_owned();
        let hex_header = |name: &str| u64::from_str_radix(&header_text(name), 16).unwrap();
        let gateway_queue_pair_token: QueuePairToken = header_text("x-amz-rdma-reply")
            .strip_prefix("200:")
            .unwrap()
            .parse()
            .unwrap();
        assert_eq!(
            u64::from(gateway_queue_pair_token.number),
            hex_header("x-amz-rdma-qpn")
        );
        let peer_address = QueuePairAddress {
            number: gateway_queue_pair_token.number,
            gid: gateway_queue_pair_token.gid,
            psn: hex_header("x-amz-rdma-psn") as u32,
            port: gateway_queue_pair_token.port,
            lid: gateway_queue_pair_token.lid,
        };
        queue_pair.connect(peer_address).await.unwrap();
        let gateway_buffer = RemoteAddress {
            address: hex_header("x-amz-rdma-mr-addr"),
            key: hex_header("x-amz-rdma-mr-rkey") as u32,
        };
        Self {
            domain,
            queue_pair,
            session_id: header_text("x-amz-rdma-session"),
            gateway_buffer,
            object_size,
        }
    }

    async fn send_ready(&self, server: &ModelServer) -> TestResponse {
        self.ready_request("0000c00c").send(server.address).await
    }

    fn ready_request(&self, cookie: &str) -> TestRequest {
        TestRequest::new("POST", "/.hipobj-rc/ready", ALICE)
            .header("content-length", "0")
            .header("x-amz-rdma-protocol", "hipobj-rc-v2")
            .header("x-amz-rdma-session", &self.session_id)
            .header("x-amz-rdma-cookie", cookie)
            .header(
                "x-amz-rdma-qpn",
                &format!("{:x}", self.queue_pair.local_address().number),
            )
    }

    async fn rdma_write(
        &self,
        size: usize,
        remote_buffer: RemoteAddress,
        immediate_value: Option<u32>,
    ) -> Result<(), OperationError> {
        let mut buffer = self.domain.pool().try_lease(size).unwrap();
        buffer.fill(7);
        self.queue_pair
            .post_write(buffer.freeze(), remote_buffer, immediate_value)
            .await?
            .wait()
            .await
    }

    async fn assert_cannot_write(&self) {
        assert!(
            self.rdma_write(self.object_size, self.gateway_buffer, Some(0xc00c))
                .await
                .is_err()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn write_grant_covers_only_its_own_transfer_and_range() {
    with_timeout(async {
        let server = start(TokenConfig {
            ready_timeout: Duration::from_secs(2),
            ..base_token_config()
        })
        .await;
        let client = open_client(server.address, ALICE, 4 << 20);
        let size = 8192;
        let assert_transfer_fails = async |fault: &str| {
            let transfer = PreparedTransfer::prepare(&server, &client, "/photos/k", size).await;
            let other_transfer =
                PreparedTransfer::prepare(&server, &client, "/photos/other", size).await;
            let ready_request = transfer.ready_request("0000c00c");
            let address = server.address;
            let request_task = tokio::spawn(async move { ready_request.send(address).await });
            tokio::time::sleep(Duration::from_millis(100) * init_time_scale()).await;
            let gateway_buffer = transfer.gateway_buffer;
            let write_result = match fault {
                "beyond the end" => {
                    transfer
                        .rdma_write(
                            size,
                            RemoteAddress {
                                address: gateway_buffer.address + 1,
                                ..gateway_buffer
                            },
                            Some(0xc00c),
                        )
                        .await
                }
                "memory of another transfer" => {
                    transfer
                        .rdma_write(size, other_transfer.gateway_buffer, Some(0xc00c))
                        .await
                }
                "too short" => {
                    transfer
                        .rdma_write(size - 1, gateway_buffer, Some(0xc00c))
                        .await
                }
                "wrong cookie" => transfer.rdma_write(size, gateway_buffer, Some(0xbad)).await,
                _ => panic!("unknown fault: {fault}"),
            };
            let is_access_violation =
                ["beyond the end", "memory of another transfer"].contains(&fault);
            assert_eq!(
                write_result.is_err(),
                is_access_violation,
                "{fault}: {write_result:?}"
            );
            if is_access_violation {
                assert_eq!(write_result, Err(OperationError::RemoteAccess), "{fault}");
            }
            let response = request_task.await.unwrap();
            assert_eq!(
                status_error_and_reply(&response),
                (500, "RDMATransferFailed".into(), None),
                "{fault}"
            );
            assert_eq!(read_over_http(&server, "/photos/k").await, None, "{fault}");
            transfer.assert_cannot_write().await;
        };
        for fault in [
            "beyond the end",
            "memory of another transfer",
            "too short",
            "wrong cookie",
        ] {
            assert_transfer_fails(fault).await;
        }
        // If another user sends the "ready" request, it fails as if the session did not exist. If
        // the session's owner sends it with the wrong cookie, the session ends before any data is
        // written.
        let transfer = PreparedTransfer::prepare(&server, &client, "/photos/k", size).await;
        let other_user_request = TestRequest {
            credentials: (BOB.0.into(), BOB.1.into()),
            ..transfer.ready_request("0000c00c")
        };
        assert_eq!(
            status_error_and_reply(&other_user_request.send(server.address).await),
            (404, "NoSuchRDMASession".into(), None)
        );
        assert_eq!(
            status_error_and_reply(
                &transfer
                    .ready_request("deadbeef")
                    .send(server.address)
                    .await
            )
            .1,
            "AccessDenied"
        );
        assert_eq!(
            status_error_and_reply(&transfer.send_ready(&server).await),
            (404, "NoSuchRDMASession".into(), None)
        );
        transfer.assert_cannot_write().await;
        // A transfer that follows the protocol stores the object. The gateway then revokes the
        // client's write access.
        let transfer = PreparedTransfer::prepare(&server, &client, "/photos/k", size).await;
        let ready_request = transfer.ready_request("0000c00c");
        let address = server.address;
        let request_task = tokio::spawn(async move { ready_request.send(address).await });
        tokio::time::sleep(Duration::from_millis(100) * init_time_scale()).await;
        transfer
            .rdma_write(size, transfer.gateway_buffer, Some(0xc00c))
            .await
            .unwrap();
        let response = request_task.await.unwrap();
        assert_eq!(
            (response.status, &response.headers["x-amz-rdma-cookie"]),
            (StatusCode::OK, &"0000c00c".parse().unwrap())
        );
        assert_eq!(response.headers["x-amz-rdma-bytes-transferred"], "8192");
        assert_eq!(
            read_over_http(&server, "/photos/k").await.unwrap(),
            vec![7; size]
        );
        transfer.assert_cannot_write().await;
        // Each fault case above also prepared a transfer to `/photos/other` and never used it. Wait
        // for those sessions to time out.
        wait_for_sessions_to_end(&server).await;
        server.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn prepared_transfer_uses_bucket_encryption() {
    with_timeout(async {
        let model = Model::with_master_key(EncryptionSettings {
            encrypt_by_default: true,
            ..EncryptionSettings::default()
        });
        model.add_user(ALICE.0, ALICE.1, false);
        let config = HttpConfig {
            rdma_tokens: base_token_config(),
            ..HttpConfig::default()
        };
        let server = create_photos_bucket(ModelServer::start_with_model(model, config).await).await;
        let client = open_client(server.address, ALICE, 4 << 20);
        let transfer = PreparedTransfer::prepare(&server, &client, "/photos/k", 8192).await;
        let ready_request = transfer.ready_request("0000c00c");
        let address = server.address;
        let request_task = tokio::spawn(async move { ready_request.send(address).await });
        tokio::time::sleep(Duration::from_millis(100) * init_time_scale()).await;
        transfer
            .rdma_write(8192, transfer.gateway_buffer, Some(0xc00c))
            .await
            .unwrap();
        assert_eq!(request_task.await.unwrap().status, StatusCode::OK);
        let get_response = send_ok(TestRequest::new("GET", "/photos/k", ALICE), &server).await;
        assert_eq!(
            get_response.headers["x-amz-server-side-encryption"],
            "AES256"
        );
        assert_eq!(get_response.body.unwrap(), vec![7; 8192]);
        server.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn sessions_are_private_to_their_user_and_limited_in_count_and_memory() {
    with_timeout(async {
        let mut config = base_token_config();
        (config.max_sessions, config.memory_bytes) = (4, 2 << 20);
        let server = start(config).await;
        send_ok(TestRequest::new("PUT", "/bobs", BOB), &server).await;
        let alice_client = open_client(server.address, ALICE, 4 << 20);
        let bob_client = open_client(server.address, BOB, 4 << 20);
        let connection = alice_client.connect().await.unwrap();
        let body = copy_to_registered_buffer(&alice_client, &pseudo_random_bytes(6, 4096)).await;
        let grant = connection.pair().expose_for_read(body.clone()).unwrap();
        let token = connection.token(grant.remote_address(), 4096).to_string();
        let other_user_request = TestRequest {
            credentials: (BOB.0.into(), BOB.1.into()),
            ..rdma_put_request("/bobs/k", &token)
        };
        assert_eq!(
            status_error_and_reply(&other_user_request.send(server.address).await),
            (400, "InvalidRDMAToken".into(), None)
        );
        drop(grant);
        // Exceed the size limit of a transfer, and then the session limit.
        let result = alice_client
            .put_agreed(
                ("photos", "k"),
                None,
                &copy_to_registered_buffer(&alice_client, &vec![1; (1 << 20) + 1]).await,
            )
            .await;
        assert!(result.unwrap_err().to_string().contains("EntityTooLarge"));
        let extra_connections = [
            alice_client.connect().await.unwrap(),
            alice_client.connect().await.unwrap(),
            alice_client.connect().await.unwrap(),
        ];
        let Err(error) = bob_client.connect().await else {
            panic!("the gateway accepted a fifth session although `max_sessions` is 4")
        };
        assert!(
            error.to_string().contains("SlowDown") && error.is_retryable(),
            "{error}"
        );
        for connection in extra_connections {
            connection.disconnect().await.unwrap();
        }
        // An object larger than the gateway's whole RDMA memory pool is transferred in chunks.
        let bytes = pseudo_random_bytes(8, 3 << 20);
        let body = copy_to_registered_buffer(&alice_client, &bytes).await;
        connection
            .put_object("photos", "large", &body, &[])
            .await
            .unwrap();
        assert!(read_over_http(&server, "/photos/large").await.unwrap() == bytes);
        connection.disconnect().await.unwrap();
        let bob_connection = bob_client.connect().await.unwrap();
        bob_connection.disconnect().await.unwrap();
        wait_for_sessions_to_end(&server).await;
        server.stop().await;
    })
    .await;
}
