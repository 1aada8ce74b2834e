//! Tests transfers to RDMA dynamically connected (DC) targets. A client exposes its memory through
//! a DC target, which is the receiving end of the DC transport. The client describes that memory in
//! a token, which it sends in an HTTP header. The gateway accesses the memory through a DC
//! initiator, the sending end.
//!
//! These tests need a mock RDMA NIC. The parent module runs them in a child process that has the
//! mock preloaded.

use super::super::{
    DC_TOKEN, TOKEN_HEADER, create_photos_bucket, create_upload, rdma_put_request, read_over_http,
    send_ok, status_error_and_reply,
};
use super::CLIENT_PATH_ENV;
use crate::support::client::{TestRequest, TestResponse};
use crate::support::harness::pseudo_random_bytes;
use crate::support::model::Model;
use crate::support::{ALICE, ModelServer};
use futures::future::join_all;
use hyper::StatusCode;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tempfile::NamedTempFile;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_rdma::Tunables;
use tenfour_s3::HttpConfig;

/// The default DC key of NVIDIA's cuObject library. A DC initiator must present this key to the DC
/// target. It is unrelated to S3 access keys.
const DEFAULT_DC_KEY: &str = "0xffeeddcc";
const GATEWAY_POOL_BYTES: usize = 32 << 20;

async fn start_server(token_config: TokenConfig) -> ModelServer {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    // Use a short timeout for unresponsive peers.
    let tunables = Tunables {
        operation_timeout: Duration::from_secs(1),
        ..Tunables::default()
    };
    let token_config = TokenConfig {
        memory_bytes: GATEWAY_POOL_BYTES,
        tunables,
        ..token_config
    };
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

/// Waits until the gateway has released all RDMA sessions and their buffers.
async fn wait_until_idle(server: &ModelServer) {
    for _ in 0..3000 {
        if server.token_service.session_count() == 0 && server.token_service.used_bytes() == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!(
        "the gateway did not release its RDMA sessions and buffers within 30 s; {} bytes are still in use",
        server.token_service.used_bytes()
    );
}

/// A client process with registered memory, which the gateway can access with `token`.
struct DcClient {
    process: Child,
    stdout: BufReader<ChildStdout>,
    memory_file: NamedTempFile,
    token: String,
}

impl DcClient {
    fn start(bytes: &[u8], dc_key: &str) -> Self {
        let mut memory_file = NamedTempFile::new().unwrap();
        memory_file.write_all(bytes).unwrap();
        let mut command = Command::new(std::env::var_os(CLIENT_PATH_ENV).expect(
            "TENFOUR_DC_CLIENT is not set; the parent test sets it to the client program's path",
        ));
        let command = command
            .arg(memory_file.path())
            .arg(dc_key)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let mut stdout = BufReader::new(process.stdout.take().unwrap());
        let mut token = String::new();
        stdout.read_line(&mut token).unwrap();
        Self {
            process,
            stdout,
            memory_file,
            token: token.trim().to_owned(),
        }
    }

    fn start_with_default_key(bytes: &[u8]) -> Self {
        Self::start(bytes, DEFAULT_DC_KEY)
    }

    /// Sends a command to the client process (see `client.c`). Returns (number of DC initiators
    /// created, number of DC initiator resets). Both counts cover all processes that use the mock
    /// NIC.
    fn send_command(&mut self, command: &str) -> (u32, u32) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{command}").unwrap();
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        let initiator_counts: Vec<u32> = line
            .split_whitespace()
            .map(|count_text| count_text.parse().unwrap())
            .collect();
        (initiator_counts[0], initiator_counts[1])
    }

    fn read_memory(&self) -> Vec<u8> {
        std::fs::read(self.memory_file.path()).unwrap()
    }

    /// Returns the client's token with one of its colon-separated fields replaced.
    fn token_with_field(&self, field_index: usize, value: &str) -> String {
        let mut fields: Vec<&str> = self.token.split(':').collect();
        fields[field_index] = value;
        fields.join(":")
    }

    /// Stops the client process, and asserts that it leaked none of the mock NIC's resources.
    fn stop(mut self) {
        drop(self.process.stdin.take());
        assert!(self.process.wait().unwrap().success());
    }
}

fn get_request(path: &str, token: &str) -> TestRequest {
    TestRequest::new("GET", path, ALICE).header(TOKEN_HEADER, token)
}

fn assert_served_over_rdma(
    response: &TestResponse,
    expected_rdma_status: &str,
    expected_byte_count: usize,
) {
    let header = |name: &str| response.headers[name].to_str().unwrap();
    assert_eq!(
        (header("x-amz-rdma-reply"), header("content-length")),
        (expected_rdma_status, "0")
    );
    assert_eq!(
        header("x-amz-rdma-bytes-transferred"),
        expected_byte_count.to_string()
    );
    assert!(header("x-tenfour-transport").starts_with("http+verbs"));
    assert!(response.body.as_ref().unwrap().is_empty());
}

/// Asserts that the gateway declines to use RDMA for `token`, with an explanation that contains
/// `reason`. A PUT must fail with status 501 and suggest HTTP. A GET must be served over HTTP.
async fn assert_declined(server: &ModelServer, token: &str, reason: &str) {
    let put_response = rdma_put_request("/photos/new", token)
        .send(server.address)
        .await;
    assert_eq!(
        status_error_and_reply(&put_response),
        (501, "RDMANotSupported".into(), Some("501")),
        "{token}"
    );
    assert!(
        put_response.text().contains(reason) && put_response.text().contains("over HTTP"),
        "{}",
        put_response.text()
    );
    assert_eq!(read_over_http(server, "/photos/new").await, None);
    send_ok(
        TestRequest::new("PUT", "/photos/old", ALICE).body("by http"),
        server,
    )
    .await;
    let response = send_ok(get_request("/photos/old", token), server).await;
    assert_eq!(
        (
            response.text().as_str(),
            &response.headers["x-amz-rdma-reply"]
        ),
        ("by http", &"501".parse().unwrap())
    );
    assert!(
        response.headers["x-tenfour-rdma-reason"]
            .to_str()
            .unwrap()
            .contains(reason)
    );
}

async fn send_all_ok(server: &ModelServer, requests: Vec<TestRequest>) {
    let responses = join_all(requests.iter().map(|request| request.send(server.address))).await;
    assert!(
        responses
            .iter()
            .all(|response| response.status == StatusCode::OK)
    );
}

async fn round_trip_objects(server: &ModelServer, object_sizes: &[usize]) {
    for &size in object_sizes {
        let bytes = pseudo_random_bytes(size as u64, size);
        let path = format!("/photos/{size}");
        let sender = DcClient::start_with_default_key(&bytes);
        let receiver = DcClient::start_with_default_key(&vec![0; size + 5]);
        assert_served_over_rdma(
            &send_ok(rdma_put_request(&path, &sender.token), server).await,
            "200",
            size,
        );
        assert!(
            read_over_http(server, &path).await.unwrap() == bytes,
            "a PUT of {size} bytes over RDMA stored wrong data"
        );
        assert_served_over_rdma(
            &send_ok(get_request(&path, &receiver.token), server).await,
            "200",
            size,
        );
        let received_bytes = receiver.read_memory();
        assert!(
            received_bytes[..size] == bytes && received_bytes[size..] == [0; 5],
            "a GET of {size} bytes over RDMA left wrong data in the client's memory"
        );
        sender.stop();
        receiver.stop();
    }
    wait_until_idle(server).await;
}

/// Tests of direct reads, in which the storage nodes of a real cluster write straight to the
/// client's memory, through its DC target.
mod direct {
    use super::*;
    use crate::support::front::bind_http;
    use crate::support::harness::{Cluster, put};
    use crate::support::rdma_front::retry_until;
    use std::sync::atomic::AtomicU64;
    use std::time::Instant;
    use tenfour_node::disk::Faults;
    use tenfour_types::direct::{DC_WRITE_START_TIMEOUT, DC_WRITE_TIMEOUT};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn nodes_write_to_client_memory_but_never_after_the_response() {
        const READ_DELAY: Duration = Duration::from_secs(3);
        let cluster =
            Cluster::start_configured(3, |config| config.client_dc_bytes = 32 << 20).await;
        let mut gateway_config = cluster.gateway_config();
        gateway_config.min_hedge_delay = Duration::from_millis(250);
        gateway_config.max_hedge_delay = Duration::from_millis(500);
        let gateway = cluster.start_gateway_with(gateway_config).await;
        let config = HttpConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            rdma_tokens: TokenConfig {
                memory_bytes: GATEWAY_POOL_BYTES,
                ..TokenConfig::default()
            },
            ..HttpConfig::default()
        };
        let http_server = bind_http(gateway.clone(), config).await.unwrap();
        let address = http_server.local_addr();
        tokio::spawn(http_server.run(std::future::pending()));
        let object_data = pseudo_random_bytes(1, (5 << 20) + 999);
        put(&gateway, "object", object_data.clone()).await.unwrap();
        let client = DcClient::start_with_default_key(&vec![0; object_data.len() + 5]);
        let get_with_token = async |token: &str| {
            let request = TestRequest::new("GET", "/bucket/object", ("root", "secret"));
            request.header(TOKEN_HEADER, token).send(address).await
        };
        let get_and_verify_memory = async || {
            let response = get_with_token(&client.token).await;
            assert_served_over_rdma(&response, "200", object_data.len());
            assert!(client.read_memory() == [&object_data[..], &[0; 5]].concat());
        };
        let clear_memory = || {
            let file = std::fs::File::options()
                .write(true)
                .open(client.memory_file.path());
            file.unwrap()
                .write_all(&vec![0; object_data.len()])
                .unwrap();
        };
        let counter_value = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as usize;

        retry_until("nodes deliver the whole object", async || {
            let bytes_before = counter_value(&gateway.counters().direct_bytes);
            get_and_verify_memory().await;
            clear_memory();
            counter_value(&gateway.counters().direct_bytes) - bytes_before == object_data.len()
        })
        .await;

        let wrong_rkey_token = client.token_with_field(2, "0badc0de");
        retry_until(
            "after a failed RDMA write, the gateway delays its response until the node's write timeouts have passed",
            async || {
                let started_at = Instant::now();
                let response = get_with_token(&wrong_rkey_token).await;
                assert_eq!(status_error_and_reply(&response).1, "RDMATransferFailed");
                started_at.elapsed() > DC_WRITE_START_TIMEOUT + DC_WRITE_TIMEOUT
            },
        )
        .await;

        cluster.disks[&0].set_faults(Faults {
            read_delay: READ_DELAY,
            ..Faults::default()
        });
        retry_until("the gateway gives up on the slow node", async || {
            let failures_before = counter_value(&gateway.counters().direct_chunk_failures);
            get_and_verify_memory().await;
            clear_memory();
            counter_value(&gateway.counters().direct_chunk_failures) > failures_before
        })
        .await;
        tokio::time::sleep(READ_DELAY).await;
        assert!(client.read_memory().iter().all(|byte| *byte == 0));
        client.stop();
    }
}

mod ethernet {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn dell_token_headers_are_accepted() {
        let server = start_server(TokenConfig::default()).await;
        for header_name in ["x-rdma-info", "x-amz-meta-rdma-token"] {
            let sender = DcClient::start_with_default_key(header_name.as_bytes());
            let receiver = DcClient::start_with_default_key(&vec![0; header_name.len()]);
            let request = TestRequest::new("PUT", "/photos/k", ALICE).header("content-length", "0");
            assert_served_over_rdma(
                &send_ok(request.header(header_name, &sender.token), &server).await,
                "200",
                header_name.len(),
            );
            let response = send_ok(
                TestRequest::new("GET", "/photos/k", ALICE).header(header_name, &receiver.token),
                &server,
            )
            .await;
            assert_eq!(receiver.read_memory(), header_name.as_bytes());
            assert!(
                !response.headers.contains_key(header_name),
                "the token must not be stored with the object"
            );
            sender.stop();
            receiver.stop();
        }
        server.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn objects_of_every_size_round_trip() {
        let server = start_server(TokenConfig::default()).await;
        round_trip_objects(&server, &[1, 4096, 300_000, (1 << 20) + 1, 11 << 20]).await;
        let counters = server.token_service.counters();
        assert_eq!(counters.puts.load(Ordering::Relaxed), 5);
        assert_eq!(counters.gets.load(Ordering::Relaxed), 5);
        let sender = DcClient::start_with_default_key(b"hello world");
        // Test a range GET, a part upload, and the older token format. A token in that format ends
        // with an extra address and length, which select part of the registered memory.
        assert_served_over_rdma(
            &send_ok(rdma_put_request("/photos/k", &sender.token), &server).await,
            "200",
            11,
        );
        let receiver = DcClient::start_with_default_key(&[b'.'; 8]);
        assert_served_over_rdma(
            &send_ok(
                get_request("/photos/k", &receiver.token).header("range", "bytes=6-"),
                &server,
            )
            .await,
            "206",
            5,
        );
        assert_eq!(receiver.read_memory(), b"world...");
        assert_eq!(
            status_error_and_reply(
                &get_request("/photos/k", &receiver.token)
                    .send(server.address)
                    .await
            )
            .1,
            "InvalidRDMAToken"
        );
        let base_address = u64::from_str_radix(&sender.token[..16], 16).unwrap();
        let subrange_token = format!("{}:{:016x}:{:016x}", sender.token, base_address + 6, 4);
        assert_served_over_rdma(
            &send_ok(rdma_put_request("/photos/part", &subrange_token), &server).await,
            "200",
            4,
        );
        assert_eq!(
            read_over_http(&server, "/photos/part").await.unwrap(),
            b"worl"
        );
        let upload_id = create_upload(&server, "/photos/parts").await;
        let response = send_ok(
            rdma_put_request(
                &format!("/photos/parts?partNumber=1&uploadId={upload_id}"),
                &sender.token,
            ),
            &server,
        )
        .await;
        assert_served_over_rdma(&response, "200", 11);
        let bad_checksum_put =
            rdma_put_request("/photos/k", &sender.token).header("x-amz-checksum-crc32", "AAAAAA==");
        assert_eq!(
            status_error_and_reply(&bad_checksum_put.send(server.address).await).1,
            "BadDigest"
        );
        // If a request has both a body and a token, the body is used.
        let request_with_body = TestRequest::new("PUT", "/photos/both", ALICE)
            .header(TOKEN_HEADER, &sender.token)
            .body("by http");
        assert_eq!(
            send_ok(request_with_body, &server).await.headers["x-amz-rdma-reply"],
            "501"
        );
        assert_eq!(
            read_over_http(&server, "/photos/both").await.unwrap(),
            b"by http"
        );
        sender.stop();
        receiver.stop();
        wait_until_idle(&server).await;
        server.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn transfer_to_inaccessible_memory_fails_and_dc_initiator_is_reset() {
        let server = start_server(TokenConfig::default()).await;
        let mut client = DcClient::start_with_default_key(&pseudo_random_bytes(1, 100_000));
        let initiator_counts_before = client.send_command("count");
        let base_address = u64::from_str_radix(&client.token[..16], 16).unwrap();
        let shifted_token = client.token_with_field(0, &format!("{:016x}", base_address + 1));
        let oversized_token = client.token_with_field(1, "000186a1");
        let wrong_rkey_token = client.token_with_field(2, "0badc0de");
        let wrong_dc_target_token = client.token_with_field(4, "0c0ffe");
        send_ok(
            TestRequest::new("PUT", "/photos/old", ALICE).body("old"),
            &server,
        )
        .await;
        for token in [
            &shifted_token,
            &oversized_token,
            &wrong_rkey_token,
            &wrong_dc_target_token,
        ] {
            let response = rdma_put_request("/photos/old", token)
                .send(server.address)
                .await;
            assert_eq!(
                status_error_and_reply(&response),
                (500, "RDMATransferFailed".into(), None),
                "{token}"
            );
            assert_eq!(
                read_over_http(&server, "/photos/old").await.unwrap(),
                b"old",
                "{token}"
            );
        }
        assert_served_over_rdma(
            &send_ok(rdma_put_request("/photos/k", &client.token), &server).await,
            "200",
            100_000,
        );
        for token in [&shifted_token, &wrong_rkey_token, &wrong_dc_target_token] {
            let response = get_request("/photos/k", token).send(server.address).await;
            assert_eq!(
                status_error_and_reply(&response),
                (500, "RDMATransferFailed".into(), None),
                "{token}"
            );
        }
        client.send_command("close");
        assert_eq!(
            status_error_and_reply(
                &get_request("/photos/k", &client.token)
                    .send(server.address)
                    .await
            )
            .0,
            500
        );
        // Each of the 8 failed transfers resets a DC initiator. The gateway may also create up to 2
        // new initiators. That happens if a request arrives before the previous request has
        // returned its initiator to the gateway's pool.
        let initiator_counts_after = client.send_command("count");
        assert!(
            initiator_counts_after.1 - initiator_counts_before.1 == 8
                && initiator_counts_after.0 - initiator_counts_before.0 <= 2,
            "initiators (created, reset) went from {initiator_counts_before:?} to {initiator_counts_after:?}"
        );
        let other_client = DcClient::start_with_default_key(&pseudo_random_bytes(2, 5000));
        assert_served_over_rdma(
            &send_ok(rdma_put_request("/photos/k", &other_client.token), &server).await,
            "200",
            5000,
        );
        // The client's DC target does not respond if its DC key differs from the gateway's.
        let wrong_key_client = DcClient::start(b"hello", "0x1234");
        assert_eq!(
            status_error_and_reply(
                &rdma_put_request("/photos/k", &wrong_key_client.token)
                    .send(server.address)
                    .await
            )
            .0,
            500
        );
        let custom_key_server = start_server(TokenConfig {
            dc_key: 0x1234,
            ..TokenConfig::default()
        })
        .await;
        assert_served_over_rdma(
            &send_ok(
                rdma_put_request("/photos/k", &wrong_key_client.token),
                &custom_key_server,
            )
            .await,
            "200",
            5,
        );
        for client in [client, other_client, wrong_key_client] {
            client.stop();
        }
        wait_until_idle(&server).await;
        custom_key_server.stop().await;
        server.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn unresponsive_client_fails_only_its_own_transfer() {
        let server = start_server(TokenConfig::default()).await;
        let mut stalled_client = DcClient::start_with_default_key(&pseudo_random_bytes(1, 3 << 20));
        let sender = DcClient::start_with_default_key(&pseudo_random_bytes(2, 1 << 20));
        let receiver = DcClient::start_with_default_key(&vec![0; 1 << 20]);
        assert_served_over_rdma(
            &send_ok(
                rdma_put_request("/photos/large", &stalled_client.token),
                &server,
            )
            .await,
            "200",
            3 << 20,
        );
        stalled_client.send_command("stall");
        let address = server.address;
        let token = stalled_client.token.clone();
        let stalled_put = rdma_put_request("/photos/k", &token);
        let stalled_get = get_request("/photos/large", &token);
        let stalled_requests_task = tokio::spawn(async move {
            tokio::join!(stalled_put.send(address), stalled_get.send(address))
        });
        assert_served_over_rdma(
            &send_ok(rdma_put_request("/photos/k", &sender.token), &server).await,
            "200",
            1 << 20,
        );
        assert_served_over_rdma(
            &send_ok(get_request("/photos/k", &receiver.token), &server).await,
            "200",
            1 << 20,
        );
        assert!(receiver.read_memory() == pseudo_random_bytes(2, 1 << 20));
        let (put_response, get_response) = stalled_requests_task.await.unwrap();
        assert_eq!(
            status_error_and_reply(&put_response),
            (500, "RDMATransferFailed".into(), None)
        );
        assert_eq!(
            status_error_and_reply(&get_response),
            (500, "RDMATransferFailed".into(), None)
        );
        assert!(
            read_over_http(&server, "/photos/k").await.unwrap() == pseudo_random_bytes(2, 1 << 20)
        );
        // When a client closes its HTTP connection, the gateway stops the transfer and frees the
        // transfer's buffers.
        wait_until_idle(&server).await;
        let mut abandoned_connection = TcpStream::connect(address).unwrap();
        abandoned_connection
            .write_all(
                get_request("/photos/large", &token)
                    .request_head_text(address)
                    .as_bytes(),
            )
            .unwrap();
        while server.token_service.used_bytes() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(abandoned_connection);
        wait_until_idle(&server).await;
        stalled_client.send_command("go");
        assert_served_over_rdma(
            &send_ok(
                rdma_put_request("/photos/k", &stalled_client.token),
                &server,
            )
            .await,
            "200",
            3 << 20,
        );
        for client in [stalled_client, sender, receiver] {
            client.stop();
        }
        server.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn concurrent_clients_get_separate_initiators() {
        let server = start_server(TokenConfig::default()).await;
        let clients: Vec<DcClient> = (0..24)
            .map(|i| DcClient::start_with_default_key(&pseudo_random_bytes(i, 700_000)))
            .collect();
        for _ in 0..3 {
            let numbered_clients = clients.iter().enumerate();
            let put_requests = numbered_clients
                .map(|(i, client)| rdma_put_request(&format!("/photos/{i}"), &client.token));
            send_all_ok(&server, put_requests.collect()).await;
            // Each client reads its neighbour's object.
            let numbered_clients = clients.iter().enumerate();
            let get_requests = numbered_clients
                .map(|(i, client)| get_request(&format!("/photos/{}", i ^ 1), &client.token));
            send_all_ok(&server, get_requests.collect()).await;
        }
        for (i, client) in clients.into_iter().enumerate() {
            assert!(
                client.read_memory() == pseudo_random_bytes(i as u64 ^ 1, 700_000),
                "client {i} did not receive its neighbour's object"
            );
            client.stop();
        }
        wait_until_idle(&server).await;
        server.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn dc_targets_in_other_networks_are_declined() {
        let server = start_server(TokenConfig::default()).await;
        let client = DcClient::start_with_default_key(b"hello");
        // This token addresses its DC target by InfiniBand local identifier (LID), but the
        // gateway's NIC is on Ethernet.
        let infiniband_token = client.token_with_field(3, "0005").replace(":1:", ":0:");
        assert_declined(&server, &infiniband_token, "Ethernet").await;
        assert_declined(
            &server,
            &client.token_with_field(6, &"0".repeat(32)),
            "Ethernet",
        )
        .await;
        // The token's GID (its RDMA network address) holds an IP address that the gateway cannot
        // reach.
        assert_declined(
            &server,
            &client.token_with_field(6, "00000000000000000000ffffc0000201"),
            "cannot reach",
        )
        .await;
        // The token's memory region has length zero.
        assert_declined(
            &server,
            &client.token_with_field(1, "00000000"),
            "no memory",
        )
        .await;
        assert_served_over_rdma(
            &send_ok(rdma_put_request("/photos/k", &client.token), &server).await,
            "200",
            5,
        );
        client.stop();
        wait_until_idle(&server).await;
        server.stop().await;
    }
}

mod infiniband {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn dc_target_is_reached_by_lid() {
        let server = start_server(TokenConfig::default()).await;
        round_trip_objects(&server, &[5, 2 << 20]).await;
        let client = DcClient::start_with_default_key(b"hello");
        let token_without_gid = client.token_with_field(5, "0");
        assert_served_over_rdma(
            &send_ok(rdma_put_request("/photos/k", &token_without_gid), &server).await,
            "200",
            5,
        );
        assert_declined(&server, &client.token_with_field(3, "0000"), "InfiniBand").await;
        client.stop();
        server.stop().await;
    }
}

mod without_dc_support {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the mock NIC; run by the tests in tokens::dynamic"]
    async fn every_token_is_declined() {
        let server = start_server(TokenConfig::default()).await;
        assert_declined(&server, DC_TOKEN, "mlx5").await;
        wait_until_idle(&server).await;
        server.stop().await;
    }
}

/// Tests that use NVIDIA's real cuObject library as the client.
mod cuobject {
    use super::*;

    struct CuObjectClient {
        process: Child,
        stdout: BufReader<ChildStdout>,
        memory_file: NamedTempFile,
    }

    impl CuObjectClient {
        fn start(bytes: &[u8]) -> Self {
            let mut memory_file = NamedTempFile::new().unwrap();
            memory_file.write_all(bytes).unwrap();
            let program = std::env::var_os(CLIENT_PATH_ENV)
                .expect("TENFOUR_DC_CLIENT must be the path of the client program that tools/check-cuobject builds");
            let spawn_result = Command::new(program)
                .arg(memory_file.path())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn();
            let mut spawn_result = spawn_result.unwrap();
            let stdout = BufReader::new(spawn_result.stdout.take().unwrap());
            Self {
                process: spawn_result,
                stdout,
                memory_file,
            }
        }

        fn send_command(&mut self, command: &str) -> String {
            writeln!(self.process.stdin.as_ref().unwrap(), "{command}").unwrap();
            let mut line = String::new();
            self.stdout.read_line(&mut line).unwrap();
            line.trim().to_owned()
        }

        /// Makes cuObject transfer the client's whole buffer. `command` is "put" or "get". cuObject
        /// splits the buffer into chunks, and this function sends one HTTP request for each chunk.
        /// Returns the client program's last line, which is "= " followed by cuObject's return
        /// value.
        async fn transfer_whole_buffer(&mut self, server: &ModelServer, command: &str) -> String {
            let mut line = self.send_command(command);
            while !line.starts_with('=') {
                let fields: Vec<&str> = line.split(' ').collect();
                let token = fields[0];
                let offset = fields[1].parse::<usize>().unwrap();
                let chunk_len_text = fields[2];
                let chunk_len: usize = chunk_len_text.parse().unwrap();
                let response = match command {
                    "put" => {
                        send_ok(
                            rdma_put_request(&format!("/photos/{offset}"), token),
                            server,
                        )
                        .await
                    }
                    _ => send_ok(get_request(&format!("/photos/{offset}"), token), server).await,
                };
                assert_served_over_rdma(&response, "200", chunk_len);
                line = self.send_command(chunk_len_text);
            }
            line
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs NVIDIA's library and the mock NIC; run by tools/check-cuobject"]
    async fn cuobject_puts_and_gets_over_rdma() {
        let server = start_server(TokenConfig::default()).await;
        let bytes = pseudo_random_bytes(3, 3_000_000);
        let mut sender = CuObjectClient::start(&bytes);
        assert_eq!(
            sender.transfer_whole_buffer(&server, "put").await,
            "= 3000000"
        );
        let mut receiver = CuObjectClient::start(&vec![0; bytes.len()]);
        assert_eq!(
            receiver.transfer_whole_buffer(&server, "get").await,
            "= 3000000"
        );
        assert_eq!(receiver.send_command("save"), "=");
        assert!(std::fs::read(receiver.memory_file.path()).unwrap() == bytes);
        for mut client in [sender, receiver] {
            drop(client.process.stdin.take());
            assert!(client.process.wait().unwrap().success());
        }
        wait_until_idle(&server).await;
        server.stop().await;
    }
}
