//! Tests the SDK's appends and waiting reads over `shm`, `tcp` and HTTP, against one in-process
//! cluster.

use crate::native_cluster::buffer_from_bytes;
use crate::support::client::TestRequest;
use crate::support::front::spawn_http_server;
use crate::support::harness::{Cluster, pseudo_random_bytes};
use crate::support::rdma_front::{RawClient, RdmaTestServer, retry_until};
use futures::future::join_all;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tenfour_client::native::{
    Appended, Appender, AppenderOptions, ChecksumKind, Client, ClientConfig, CustomerKey, Endpoint,
    Error, GetOptions, Headers, OpenOptions, Precondition, PutItem, PutMode, PutOptions, Range,
    ReadMode,
};
use tenfour_encryption::DataKey;
use tenfour_gateway::Gateway;
use tenfour_kms::master::MasterKeys;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_rdma::Provider;
use tenfour_types::append::{OFFSET_HEADER, WAIT_MS_MAX, WRITER_HEADER};
use tenfour_types::level::STRICT_APPEND_LEVEL;
use tenfour_types::native::request::RequestOptions;
use tenfour_types::native::{Operation, Read, Request, Response, ToClient, ToGateway};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const ROOT: (&str, &str) = ("root", "secret");
const WRITER: (&str, &str) = ("writer", "writers-secret");
const BUCKET: &str = "bucket";
const LONG_WAIT: Duration = Duration::from_secs(120);
const SHORT_WAIT: Duration = Duration::from_millis(50);
/// Exceeded by anything that depends on a waiting request's timeout.
const PROMPT: Duration = Duration::from_millis(WAIT_MS_MAX * 3 / 4);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sdk_appends_and_follows_over_every_transport() {
    let cluster = Cluster::start_small().await;
    let mut config = cluster.gateway_config();
    config.keys.master_keys = MasterKeys::from_single_key(&DataKey::random());
    let gateway = cluster.start_gateway_with(config).await;
    let other_gateway = cluster.start_gateway().await;
    for gateway in [&gateway, &other_gateway] {
        gateway
            .metadata()
            .require_level(STRICT_APPEND_LEVEL)
            .await
            .unwrap();
    }
    let server = RdmaTestServer::start_with_gateway(gateway.clone()).await;
    let other_server = RdmaTestServer::start_with_gateway(other_gateway.clone()).await;
    let (http_address, _) = spawn_http_server(&gateway).await;
    let shm = server.connect_client(Provider::Shm, ROOT).await;
    let tcp = server.connect_client(Provider::Tcp, ROOT).await;
    let http = connect_over_http(http_address).await;
    let other = other_server.connect_client(Provider::Shm, ROOT).await;

    add_append_only_user(&cluster, http_address).await;
    let mut config = ClientConfig::new(WRITER.0, WRITER.1);
    config.fallback_http = Some(format!("http://{http_address}"));
    let writer = Client::connect(config).await.unwrap();
    append_only_user_meets_its_conditions(&writer, "guarded/http").await;
    let writer = server.connect_client(Provider::Shm, WRITER).await;
    append_only_user_meets_its_conditions(&writer, "guarded/shm").await;

    for client in [&shm, &tcp, &http] {
        let transport = client.transport().await.unwrap();
        eprintln!("over {transport}");
        let key = |name: &str| format!("{transport}/{name}");
        append_needs_the_objects_size(client, &key("single")).await;
        follower_sees_records_in_order(client, &key("plain"), header("x-amz-meta-a", "b")).await;
        let sse = header("x-amz-server-side-encryption", "AES256");
        follower_sees_records_in_order(client, &key("encrypted"), sse).await;
        append(client, &key("encrypted"), 200_000, b"no header")
            .await
            .unwrap();
        assert!(
            read_all(client, &key("encrypted"))
                .await
                .ends_with(b"no header")
        );
        new_writer_fences_the_old_one(client, &other, &key("fenced")).await;
        waiting_read_times_out_or_reports_truncation(client, &key("short")).await;
        other_calls_reject_append_headers(client, &key("headers")).await;
    }
    let mut config = server.client_config(Provider::Tcp, ROOT);
    config.customer_key = Some(CustomerKey([7; 32]));
    let sse_c = Client::connect(config).await.unwrap();
    let appends_before = gateway.counters().appends.load(SeqCst);
    follower_sees_records_in_order(&sse_c, "sse-c", Headers::default()).await;
    let request_count = gateway.counters().appends.load(SeqCst) - appends_before;
    assert!(
        request_count < 500,
        "1,001 records took {request_count} requests"
    );
    assert_eq!(
        code(read(&shm, "sse-c", 0, SHORT_WAIT).await),
        "InvalidRequest"
    );

    let proxy = LossyProxy::start(http_address).await;
    let client = connect_over_http(proxy.address).await;
    lost_response_causes_no_duplicate(&client, &other, &proxy, "lost/http", false).await;
    let Endpoint::Tcp(tcp_address) = server.tcp_endpoint else {
        panic!("expected a TCP endpoint")
    };
    let proxy = LossyProxy::start(tcp_address).await;
    let mut config = other_server.client_config(Provider::Tcp, ROOT);
    config.endpoints.insert(0, Endpoint::Tcp(proxy.address));
    let client = Client::connect(config).await.unwrap();
    lost_response_causes_no_duplicate(&client, &other, &proxy, "lost/tcp", true).await;

    handle_keeps_its_size(&gateway, &shm, ReadMode::Mapped).await;
    handle_keeps_its_size(&gateway, &tcp, ReadMode::RdmaRead).await;
    handle_keeps_its_size(&gateway, &shm, ReadMode::Request).await;
    split_read_is_not_restarted_by_appends(&server, &other).await;
    waiting_reads_do_not_starve_other_calls(&server).await;
    gateway_waits_until_an_append_or_shutdown(&gateway, &other).await;
}

async fn connect_over_http(address: SocketAddr) -> Client {
    let mut config = ClientConfig::new(ROOT.0, ROOT.1);
    config.fallback_http = Some(format!("http://{address}"));
    Client::connect(config).await.unwrap()
}

fn header(name: &str, value: &str) -> Headers {
    Headers(vec![(name.to_owned(), value.to_owned())])
}

#[track_caller]
fn code<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    let error = result.unwrap_err();
    error
        .code()
        .map_or_else(|| error.to_string(), str::to_owned)
}

async fn append(client: &Client, key: &str, offset: u64, bytes: &[u8]) -> Result<Appended, Error> {
    let body = buffer_from_bytes(client, bytes).await;
    Box::pin(client.append_object(BUCKET, key, offset, &body, &PutOptions::default())).await
}

async fn open_appender(client: &Client, key: &str) -> Appender {
    let options = AppenderOptions::default();
    client.appender(BUCKET, key, &options).await.unwrap()
}

async fn read(client: &Client, key: &str, offset: u64, wait: Duration) -> Result<Vec<u8>, Error> {
    Box::pin(client.read_beyond(BUCKET, key, offset, usize::MAX, wait)).await
}

async fn read_all(client: &Client, key: &str) -> Vec<u8> {
    read(client, key, 0, Duration::ZERO).await.unwrap()
}

async fn append_needs_the_objects_size(client: &Client, key: &str) {
    assert_eq!(code(append(client, key, 1, b"a").await), "NoSuchKey");
    let mut expected = Vec::new();
    let mut options = PutOptions::default();
    for (mode, length) in [
        (PutMode::Auto, 3),
        (PutMode::Push, 70_000),
        (PutMode::Pull, 4 << 20),
    ] {
        options.mode = mode;
        let body = buffer_from_bytes(client, &pseudo_random_bytes(1, length)).await;
        let appended = client
            .append_object(BUCKET, key, expected.len() as u64, &body, &options)
            .await
            .unwrap();
        expected.extend_from_slice(&body);
        assert_eq!(appended.size, expected.len() as u64);
        options.precondition = Precondition::Match(vec![appended.etag]);
    }
    let size = expected.len() as u64;
    for offset in [0, size - 1, size + 1, u64::MAX] {
        assert_eq!(
            code(append(client, key, offset, b"a").await),
            "InvalidWriteOffset"
        );
    }
    assert_eq!(
        code(append(client, key, size, b"").await),
        "InvalidArgument"
    );
    assert!(read_all(client, key).await == expected);

    let size = append(client, key, size, b"a").await.unwrap().size;
    let body = buffer_from_bytes(client, b"b").await;
    let result = client.append_object(BUCKET, key, size, &body, &options);
    assert_eq!(code(result.await), "PreconditionFailed");
    options.precondition = Precondition::None;
    options.keep = Some(ChecksumKind::Sha256);
    let result = client.append_object(BUCKET, key, size, &body, &options);
    assert_eq!(code(result.await), "InvalidRequest");
}

async fn follower_sees_records_in_order(client: &Client, key: &str, headers: Headers) {
    const QUEUE_BYTES: usize = 20_000;
    let options = AppenderOptions {
        offset: Some(0),
        headers,
        queue_bytes: QUEUE_BYTES,
    };
    let expected = pseudo_random_bytes(2, 200_000);
    let (small_records, large_record) = expected.split_at(100_000);
    let write = async {
        let appender = client.appender(BUCKET, key, &options).await.unwrap();
        for (count, record) in (1..).zip(small_records.chunks(100)) {
            let end = appender.append(record).await.unwrap();
            assert_eq!(end, count * 100);
            assert!(end - appender.durable_offset() <= 2 * QUEUE_BYTES as u64);
        }
        let end = appender.append(large_record).await.unwrap();
        assert_eq!(appender.append(b"").await.unwrap(), end);
        assert_eq!(
            code(appender.wait_durable(end + 1).await),
            "InvalidArgument"
        );
        assert_eq!(appender.close().await.unwrap(), end);
        assert_eq!(code(appender.append(b"late").await), "InvalidRequest");
    };
    let follow = async {
        let mut bytes = Vec::new();
        while bytes.len() < expected.len() {
            let next = timeout(PROMPT, read(client, key, bytes.len() as u64, LONG_WAIT));
            bytes.extend(next.await.unwrap().unwrap());
            assert_eq!(bytes.len() % 100, 0, "a record was split");
        }
        bytes
    };
    assert!(tokio::join!(follow, write).0 == expected);
    assert!(read_all(client, key).await == expected);
    let head = client
        .head_object(BUCKET, key, &GetOptions::default())
        .await
        .unwrap();
    for (name, value) in &options.headers.0 {
        assert_eq!(head.object.headers.get(name), Some(value.as_str()));
    }
}

/// Every request of [`WRITER`] must also name a storage class.
async fn add_append_only_user(cluster: &Cluster, http_address: SocketAddr) {
    let user = User {
        access_key: WRITER.0.into(),
        secret_key: WRITER.1.into(),
        display_name: WRITER.0.into(),
        enabled: true,
        root: false,
    };
    cluster
        .run_cluster_command(ClusterCommand::PutUser { user })
        .await;
    let principal = json!({"AWS": "arn:aws:iam::000000000000:user/writer"});
    let resources = ["arn:aws:s3:::bucket", "arn:aws:s3:::bucket/*"];
    let policy = json!({"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Principal": principal, "Action": ["s3:GetObject", "s3:ListBucket"], "Resource": resources},
        {"Effect": "Allow", "Principal": principal, "Action": "s3:PutObject", "Resource": resources[1],
         "Condition": {"Null": {"s3:x-amz-write-offset-bytes": "false", "s3:x-amz-storage-class": "false"}}},
    ]});
    let request = TestRequest::new("PUT", "/bucket?policy", ROOT).body(policy.to_string());
    let response = request.send(http_address).await;
    assert!(response.status.is_success(), "{}", response.text());
}

async fn append_only_user_meets_its_conditions(client: &Client, key: &str) {
    let mut headers = header("x-amz-storage-class", "STANDARD_IA");
    headers.0.extend(header("x-amz-meta-a", "b").0);
    let options = AppenderOptions {
        headers,
        ..AppenderOptions::default()
    };
    for _ in 0..2 {
        let appender = client.appender(BUCKET, key, &options).await.unwrap();
        for record in [b"a", b"b"] {
            appender.append(record).await.unwrap();
            appender.flush().await.unwrap();
        }
    }
    let body = buffer_from_bytes(client, b"x").await;
    let mut options = PutOptions {
        headers: options.headers,
        ..PutOptions::default()
    };
    let result = client.put_object(BUCKET, key, &body, &options);
    assert_eq!(code(result.await), "AccessDenied");
    let result = client.create_upload(BUCKET, key, &options.headers, None);
    assert_eq!(code(result.await), "AccessDenied");
    assert_eq!(code(append(client, key, 4, b"x").await), "AccessDenied");
    options.headers = header("x-amz-storage-class", "STANDARD");
    let result = client.append_object(BUCKET, key, 4, &body, &options);
    assert_eq!(code(result.await), "InvalidRequest");
    assert_eq!(read_all(client, key).await, b"abab");
}

async fn new_writer_fences_the_old_one(client: &Client, other: &Client, key: &str) {
    let old = open_appender(client, key).await;
    old.append(b"old").await.unwrap();
    old.flush().await.unwrap();
    let new = open_appender(other, key).await;
    assert_eq!(new.append(b"new").await.unwrap(), 6);
    // A dropped appender still sends its queue.
    drop(new);
    assert_eq!(read(client, key, 3, LONG_WAIT).await.unwrap(), b"new");
    // The same bytes at the same offset are no retry if they come from another writer.
    old.append(b"new").await.unwrap();
    assert_eq!(code(old.flush().await), "InvalidWriteOffset");
    assert_eq!(code(old.append(b"more").await), "InvalidWriteOffset");
    assert_eq!(code(old.close().await), "InvalidWriteOffset");
    assert_eq!(old.wait_durable(3).await.unwrap(), 3);
    assert_eq!(read_all(client, key).await, b"oldnew");
}

async fn waiting_read_times_out_or_reports_truncation(client: &Client, key: &str) {
    assert_eq!(read(client, key, 0, SHORT_WAIT).await.unwrap(), b"");
    assert_eq!(code(read(client, key, 1, LONG_WAIT).await), "NoSuchKey");
    append(client, key, 0, b"").await.unwrap();
    assert_eq!(read_all(client, key).await, b"");
    append(client, key, 0, b"abc").await.unwrap();
    let started_at = Instant::now();
    assert_eq!(read(client, key, 3, SHORT_WAIT).await.unwrap(), b"");
    assert!(started_at.elapsed() >= SHORT_WAIT);
    let one_byte = client.read_beyond(BUCKET, key, 1, 1, Duration::MAX).await;
    assert_eq!(one_byte.unwrap(), b"b");
    let replace = async {
        sleep(SHORT_WAIT).await;
        let body = buffer_from_bytes(client, b"x").await;
        client
            .put_object(BUCKET, key, &body, &PutOptions::default())
            .await
            .unwrap();
    };
    let (result, ()) = tokio::join!(timeout(PROMPT, read(client, key, 3, LONG_WAIT)), replace);
    assert_eq!(code(result.unwrap()), "InvalidRange");
}

async fn other_calls_reject_append_headers(client: &Client, key: &str) {
    for headers in [
        header(OFFSET_HEADER, "0"),
        header(WRITER_HEADER, &"0".repeat(32)),
    ] {
        let result = client.create_upload(BUCKET, key, &headers, None).await;
        assert_eq!(code(result), "InvalidArgument");
        let mut item = PutItem::new(key, buffer_from_bytes(client, b"a").await);
        item.options.headers = headers;
        let result = client.put_object(BUCKET, key, &item.body, &item.options);
        assert_eq!(code(result.await), "InvalidArgument");
        let mut results = client.put_many(BUCKET, &[item]).await.unwrap();
        assert_eq!(code(results.remove(0)), "InvalidArgument");
    }
    assert_eq!(read_all(client, key).await, b"");
}

/// A TCP proxy that can discard what the server sends, and cut its connections.
struct LossyProxy {
    address: SocketAddr,
    drops_responses: Arc<AtomicBool>,
    cut_signal: Arc<Notify>,
    accept_task: JoinHandle<()>,
}

impl LossyProxy {
    async fn start(server_address: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let drops_responses = Arc::new(AtomicBool::new(false));
        let cut_signal = Arc::new(Notify::new());
        Self {
            address: listener.local_addr().unwrap(),
            drops_responses: drops_responses.clone(),
            cut_signal: cut_signal.clone(),
            accept_task: tokio::spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    let server = TcpStream::connect(server_address).await.unwrap();
                    tokio::spawn(Self::forward(
                        client,
                        server,
                        drops_responses.clone(),
                        cut_signal.clone(),
                    ));
                }
            }),
        }
    }

    async fn forward(
        mut client: TcpStream,
        mut server: TcpStream,
        drops_responses: Arc<AtomicBool>,
        cut_signal: Arc<Notify>,
    ) {
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let forward_responses = async {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from_server.read(&mut buffer).await {
                if !drops_responses.load(SeqCst) {
                    let _ = to_client.write_all(&buffer[..length]).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = cut_signal.notified() => {}
            _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
            () = forward_responses => {}
        }
    }
}

async fn lost_response_causes_no_duplicate(
    client: &Client,
    other: &Client,
    proxy: &LossyProxy,
    key: &str,
    changes_gateway: bool,
) {
    let appender = open_appender(client, key).await;
    appender.append(b"one").await.unwrap();
    appender.flush().await.unwrap();
    proxy.drops_responses.store(true, SeqCst);
    if changes_gateway {
        proxy.accept_task.abort();
    }
    appender.append(b"two").await.unwrap();
    assert_eq!(read(other, key, 3, LONG_WAIT).await.unwrap(), b"two");
    appender.append(b"three").await.unwrap();
    proxy.drops_responses.store(changes_gateway, SeqCst);
    proxy.cut_signal.notify_waiters();
    assert_eq!(appender.close().await.unwrap(), 11);
    assert_eq!(read_all(other, key).await, b"onetwothree");
}

async fn handle_keeps_its_size(gateway: &Gateway, client: &Client, mode: ReadMode) {
    let key = mode.name();
    let options = OpenOptions {
        one_sided: mode != ReadMode::Request,
        emulates_one_sided: true,
        version: None,
    };
    let bytes = pseudo_random_bytes(3, 15_000);
    let mut handles = Vec::new();
    let mut size = 0;
    for record in bytes.chunks(5000) {
        size = append(client, key, size, record).await.unwrap().size;
        handles.push((size, client.open(BUCKET, key, &options).await.unwrap()));
    }
    for group_id in gateway.metadata().index_groups() {
        gateway.merge_group(group_id, Duration::ZERO).await.unwrap();
    }
    for (size, handle) in &handles {
        assert_eq!(handle.size(), *size);
        // A slow machine may have had the copy withdrawn.
        retry_until("the handle reads in its mode", async || {
            assert!(handle.view(0..u64::MAX).await.unwrap() == bytes[..*size as usize]);
            handle.mode() == mode
        })
        .await;
        assert_eq!(handle.validation_failures(), 0);
    }
    client.disconnect().await;
    retry_until("the older handle is stale", async || {
        handles[0].1.view(0..1).await.is_err()
    })
    .await;
    assert_eq!(code(handles[0].1.view(0..1).await), "StaleHandle");
    assert!(handles[2].1.view(0..u64::MAX).await.unwrap() == bytes);
}

/// A destination above 1 GiB makes the client send a HEAD and then conditional GETs. The buffer's
/// pages are never touched, except for the first.
async fn split_read_is_not_restarted_by_appends(server: &RdmaTestServer, other: &Client) {
    let mut config = server.client_config(Provider::Tcp, ROOT);
    config.retry.attempts_max = 1;
    let client = Client::connect(config).await.unwrap();
    append(other, "split", 0, b"x").await.unwrap();
    let write = async {
        for offset in 1..30 {
            append(other, "split", offset, b"x").await.unwrap();
        }
    };
    let read = async {
        let mut buffer = client.adopt_bytes(vec![0; (1 << 30) + 1].into());
        let mut size = 0;
        while size < 30 {
            let (returned, result) = client
                .get_object(BUCKET, "split", buffer, &GetOptions::default())
                .await;
            buffer = returned.unwrap();
            size = result.unwrap().bytes;
            assert_eq!(buffer[..size], vec![b'x'; size]);
        }
    };
    tokio::join!(write, read);
}

async fn waiting_reads_do_not_starve_other_calls(server: &RdmaTestServer) {
    let mut config = server.client_config(Provider::Shm, ROOT);
    config.pool_bytes = 1 << 20;
    let client = Client::connect(config).await.unwrap();
    let follow = |key| join_all((0..70).map(|_| read(&client, key, 0, LONG_WAIT)));
    // These requests stay in the gateway after their callers have given up.
    for _ in 0..2 {
        assert!(timeout(SHORT_WAIT, follow("abandoned")).await.is_err());
    }
    let write = timeout(PROMPT, append(&client, "popular", 0, b"news"));
    let (results, written) = tokio::join!(biased; follow("popular"), write);
    written.unwrap().unwrap();
    assert!(results.into_iter().all(|bytes| bytes.unwrap() == b"news"));
}

/// Uses the protocol directly, because the SDK would hide a gateway that does not wait.
async fn gateway_waits_until_an_append_or_shutdown(gateway: &Gateway, other: &Client) {
    let server = RdmaTestServer::start(gateway.clone(), |config| {
        config.shutdown_timeout = LONG_WAIT;
    })
    .await;
    let mut client = RawClient::log_in(&server.shm_endpoint, ROOT).await.unwrap();
    let mut call = async |bucket: &str, operation, wait_ms: u64| {
        let message = ToGateway::RequestWithOptions {
            request_id: 1,
            request: Request {
                bucket: bucket.to_owned(),
                key: "raw".to_owned(),
                expected_owner: None,
                operation,
            },
            options: RequestOptions {
                wait_ms: wait_ms as u32,
                ..RequestOptions::default()
            },
        };
        client.send(&message).await;
        match timeout(PROMPT, client.receive()).await.unwrap() {
            Some(ToClient::Reply { result, .. }) => result.map_err(Error::Refused),
            _ => Err(Error::Broken),
        }
    };
    let head = |range| {
        Operation::Head(Read {
            range,
            ..Read::default()
        })
    };
    let head_from = |offset| head(Range::From(offset, None));
    let delete = Operation::Delete {
        precondition: Precondition::None,
    };
    for (bucket, operation, wait_ms, expected_code) in [
        (BUCKET, delete, 1, "NotImplemented"),
        (BUCKET, head(Range::All), 1, "InvalidArgument"),
        (BUCKET, head_from(0), WAIT_MS_MAX + 1, "InvalidArgument"),
        ("bucket?handle=1", head_from(0), 1, "InvalidArgument"),
        (BUCKET, head_from(0), 1, "NoSuchKey"),
    ] {
        assert_eq!(code(call(bucket, operation, wait_ms).await), expected_code);
    }
    let (response, _) = tokio::join!(call(BUCKET, head_from(0), WAIT_MS_MAX), async {
        sleep(SHORT_WAIT).await;
        append(other, "raw", 0, b"abc").await.unwrap()
    });
    assert!(matches!(
        response.unwrap(),
        Response::Object { range: (0, 3), .. }
    ));
    let (response, ()) = tokio::join!(biased; call(BUCKET, head_from(3), WAIT_MS_MAX), async {
        sleep(SHORT_WAIT).await;
        server.stop().await;
    });
    assert!(response.is_err());
}
