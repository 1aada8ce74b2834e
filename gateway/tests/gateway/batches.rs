//! Tests the batch operations against an in-process cluster: the client's `get_many` and
//! `put_many`, and the S3 extension `?bundle`, which returns many objects as a tar archive.

use crate::support::client::TestRequest;
use crate::support::harness::{Cluster, pseudo_random_bytes};
use crate::support::model::READ_FAILS_SUFFIX;
use crate::support::rdma_front::{RawClient, RdmaTestServer, scale_timeouts};
use crate::support::{front, scripts};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_client::native::{
    BATCH_ITEMS_MAX, BUFFER_TOO_SMALL, Client, ClientConfig, CustomerKey, Error, GetItem, Headers,
    Precondition, PutItem, PutOptions, Range, WireEncryption,
};
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_node::disk::Faults;
use tenfour_ops::audit::AuditLog;
use tenfour_rdma::Provider;
use tenfour_types::native::batch::ReadItem;
use tenfour_types::native::{Operation, Request, ToClient, ToGateway};

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const READER_CREDENTIALS: (&str, &str) = ("reader", "the-secret-of-the-reader");

struct BatchFixture {
    cluster: Cluster,
    gateway: Gateway,
    rdma_server: RdmaTestServer,
    http_address: SocketAddr,
    audit_log: AuditLog,
}

impl BatchFixture {
    async fn start() -> Self {
        Self::start_with_nodes(14).await
    }

    async fn start_with_nodes(node_count: u32) -> Self {
        scale_timeouts();
        let cluster = Cluster::start(node_count, 1).await;
        let gateway = cluster.start_gateway().await;
        let audit_log = AuditLog::default().with_recent_requests();
        let rdma_server = RdmaTestServer::start(gateway.clone(), |config| {
            config.audit = audit_log.clone();
            config.request_counters = gateway.counters().requests.clone();
        })
        .await;
        let (http_address, _) = front::spawn_http_server(&gateway).await;
        Self {
            cluster,
            gateway,
            rdma_server,
            http_address,
            audit_log,
        }
    }

    async fn http_client(&self) -> Client {
        let mut config = ClientConfig::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1);
        config.fallback_http = Some(format!("http://{}", self.http_address));
        Client::connect(config).await.unwrap()
    }

    async fn add_reader_user(&self) {
        let user = User {
            access_key: READER_CREDENTIALS.0.to_owned(),
            secret_key: READER_CREDENTIALS.1.to_owned(),
            display_name: READER_CREDENTIALS.0.to_owned(),
            enabled: true,
            root: false,
        };
        self.cluster
            .run_cluster_command(ClusterCommand::PutUser { user })
            .await;
    }

    /// Sets a bucket policy that lets the user `reader` read the keys that match `key_pattern`, if
    /// `condition` holds.
    async fn allow_reads(&self, key_pattern: &str, condition: Option<Value>) {
        let mut statement = json!({
            "Effect": "Allow",
            "Principal": { "AWS": "arn:aws:iam::000000000000:user/reader" },
            "Action": "s3:GetObject",
            "Resource": format!("arn:aws:s3:::bucket/{key_pattern}"),
        });
        if let Some(condition) = condition {
            statement["Condition"] = condition;
        }
        let policy = json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
        let request = TestRequest::new("PUT", "/bucket?policy", ROOT_CREDENTIALS).body(policy);
        let response = request.send(self.http_address).await;
        assert!(response.status.is_success(), "{}", response.text());
    }
}

fn generate_objects(
    prefix: &str,
    sizes: impl IntoIterator<Item = usize>,
) -> Vec<(String, Vec<u8>)> {
    let make_object = |(number, size)| {
        (
            format!("{prefix}/{number}"),
            pseudo_random_bytes(number as u64, size),
        )
    };
    sizes.into_iter().enumerate().map(make_object).collect()
}

fn new_put_item(client: &Client, key: &str, bytes: &[u8]) -> PutItem {
    PutItem::new(key, client.adopt_bytes(bytes.into()).freeze())
}

async fn put_objects(client: &Client, objects: &[(String, Vec<u8>)], options: &PutOptions) {
    let items = objects
        .iter()
        .map(|(key, bytes)| new_put_item(client, key, bytes).with_options(options.clone()));
    for result in client
        .put_many("bucket", &items.collect::<Vec<_>>())
        .await
        .unwrap()
    {
        result.unwrap();
    }
}

/// Reads `items` into a buffer of `buffer_bytes` bytes. Returns the data or error code of each
/// item, and the number of bytes that did not fit in the buffer.
async fn get_items(
    client: &Client,
    items: &[GetItem],
    buffer_bytes: usize,
) -> (Vec<Result<Vec<u8>, String>>, u64) {
    let buffer = client.buffer(buffer_bytes).await.unwrap();
    let (buffer, result) = client.get_many("bucket", items, buffer).await;
    let buffer = buffer.unwrap();
    let batch = result.unwrap();
    let results = batch.items.into_iter().map(|result| match result {
        Ok(item) => Ok(buffer[item.span()].to_vec()),
        Err(error) => Err(error
            .code()
            .map_or_else(|| error.to_string(), str::to_owned)),
    });
    (results.collect(), batch.missing_bytes)
}

async fn assert_reads_back(client: &Client, objects: &[(String, Vec<u8>)]) {
    let items: Vec<_> = objects.iter().map(|(key, _)| GetItem::new(key)).collect();
    let total_bytes: usize = objects.iter().map(|(_, bytes)| bytes.len()).sum();
    let (results, _) = get_items(client, &items, total_bytes.max(1)).await;
    for ((key, bytes), result) in objects.iter().zip(results) {
        assert!(
            result.unwrap() == *bytes,
            "{key} was read back with different data"
        );
    }
}

fn item_error(code: &str) -> Result<Vec<u8>, String> {
    Err(code.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_transport_gives_each_item_its_own_result() {
    let fixture = BatchFixture::start().await;
    let mut encrypted_config = fixture
        .rdma_server
        .client_config(Provider::Shm, ROOT_CREDENTIALS);
    encrypted_config.encryption = WireEncryption::Always;
    let clients = [
        fixture
            .rdma_server
            .connect_client(Provider::Shm, ROOT_CREDENTIALS)
            .await,
        fixture
            .rdma_server
            .connect_client(Provider::Tcp, ROOT_CREDENTIALS)
            .await,
        Client::connect(encrypted_config).await.unwrap(),
        fixture.http_client().await,
    ];
    for (client_index, client) in clients.iter().enumerate() {
        let sizes = [4096, 0, 100_000, 1, 700_000, 256 << 10, 17 << 20, 5000];
        let objects = generate_objects(&format!("mixed-{client_index}"), sizes);
        put_objects(client, &objects, &PutOptions::default()).await;
        assert_reads_back(client, &objects).await;

        let get_item = |index: usize| GetItem::new(&objects[index].0);
        let items = [
            get_item(2).with_range(Range::From(10, Some(20))),
            GetItem::new("missing"),
            get_item(4),
            get_item(6).with_range(Range::Last(7)),
            get_item(0).with_range(Range::From(4096, None)),
            GetItem::new("k".repeat(2000)),
            get_item(0),
            get_item(0),
        ];
        let expected = vec![
            Ok(objects[2].1[10..20].to_vec()),
            item_error("NoSuchKey"),
            item_error(BUFFER_TOO_SMALL),
            Ok(objects[6].1[(17 << 20) - 7..].to_vec()),
            item_error("InvalidRange"),
            item_error("KeyTooLongError"),
            Ok(objects[0].1.clone()),
            item_error(BUFFER_TOO_SMALL),
        ];
        assert_eq!(
            get_items(client, &items, 5000).await,
            (expected, 700_000 + 4096),
            "client {client_index}"
        );

        let if_absent_options = PutOptions {
            precondition: Precondition::Absent,
            ..PutOptions::default()
        };
        let new_key = format!("new-{client_index}");
        let items = [&objects[0].0, &new_key]
            .map(|key| new_put_item(client, key, b"new").with_options(if_absent_options.clone()));
        let results = client.put_many("bucket", &items).await.unwrap();
        assert_eq!(
            results[0].as_ref().unwrap_err().code(),
            Some("PreconditionFailed")
        );
        assert_reads_back(client, &[objects[0].clone(), (new_key, b"new".to_vec())]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_batch_is_packed_into_few_stripes_and_read_with_few_fetches() {
    let fixture = BatchFixture::start().await;
    let client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    let objects = generate_objects(&"long-prefix".repeat(80), [1000; BATCH_ITEMS_MAX]);
    put_objects(&client, &objects, &PutOptions::default()).await;
    let stripe_count = fixture.cluster.stripe_rows().await.len();
    assert!(
        stripe_count <= BATCH_ITEMS_MAX / 8,
        "too many stripes for one batch: {stripe_count}"
    );

    assert_reads_back(&client, &objects[..256]).await;
    let fetch_count = fixture
        .gateway
        .counters()
        .batched_fetches
        .load(Ordering::Relaxed);
    assert!(
        (1..=14).contains(&fetch_count),
        "expected at most one fetch for each of the 14 nodes, got {fetch_count}"
    );
    assert_reads_back(&client, &objects).await;

    let items = vec![GetItem::new("key"); BATCH_ITEMS_MAX + 1];
    let (buffer, result) = client
        .get_many("bucket", &items, client.buffer(1).await.unwrap())
        .await;
    assert!(buffer.is_some() && matches!(result, Err(Error::Buffer(_))));
    assert_eq!(get_items(&client, &[], 1).await, (Vec::new(), 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_read_reconstructs_data_of_lost_damaged_and_slow_disks() {
    let mut fixture = BatchFixture::start().await;
    let client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    let objects = generate_objects("faults", (0..120).map(|number| 1000 + number * 900));
    put_objects(&client, &objects, &PutOptions::default()).await;
    fixture.cluster.stop_node(0).await;
    let disks = &fixture.cluster.disks;
    disks[&1].set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    disks[&2].set_faults(Faults {
        read_delay: Duration::from_secs(4),
        ..Faults::default()
    });
    for name in disks[&3]
        .file_names()
        .iter()
        .filter(|name| name.contains("seg"))
    {
        disks[&3].corrupt_file(name, |bytes| {
            bytes
                .iter_mut()
                .skip(10_000)
                .step_by(8192)
                .for_each(|byte| *byte ^= 1);
        });
    }
    assert_reads_back(&client, &objects).await;
    let counters = fixture.gateway.counters();
    assert!(counters.batched_fetches.load(Ordering::Relaxed) > 0);
    assert!(counters.reconstructing_reads.load(Ordering::Relaxed) > 0);
    disks[&2].set_faults(Faults::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_is_authorized_and_audited() {
    let fixture = BatchFixture::start().await;
    fixture.add_reader_user().await;
    let root_client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    let tagging_options = PutOptions {
        headers: Headers(vec![("x-amz-tagging".to_owned(), "shared=yes".to_owned())]),
        ..PutOptions::default()
    };
    put_objects(
        &root_client,
        &[("open/a".to_owned(), b"a".to_vec())],
        &PutOptions::default(),
    )
    .await;
    put_objects(
        &root_client,
        &[("closed/b".to_owned(), b"b".to_vec())],
        &tagging_options,
    )
    .await;
    fixture.allow_reads("open/*", None).await;

    let reader_client = fixture
        .rdma_server
        .connect_client(Provider::Shm, READER_CREDENTIALS)
        .await;
    let mut items = ["open/a", "closed/b", "open/missing", "closed/b"].map(GetItem::new);
    // Request a range beyond the end of the object. The reader must get `AccessDenied`, because
    // `InvalidRange` would reveal the object's size.
    items[3].range = Range::From(100, None);
    let denied = || item_error("AccessDenied");
    assert_eq!(
        get_items(&reader_client, &items, 100).await.0,
        [Ok(b"a".to_vec()), denied(), denied(), denied()]
    );
    let reader_audit_lines = || {
        let lines = fixture.audit_log.recent_request_lines(100).unwrap();
        lines
            .iter()
            .rev()
            .filter(|line| line.contains(READER_CREDENTIALS.0))
            .cloned()
            .collect::<Vec<_>>()
    };
    crate::support::rdma_front::eventually("the audit log has a line for each key", || {
        reader_audit_lines().len() == 4
    })
    .await;
    for (position, (line, item)) in reader_audit_lines().iter().zip(&items).enumerate() {
        assert!(line.contains(&item.key), "{line}");
        assert_eq!(line.contains("AccessDenied"), position > 0, "{line}");
    }
    let results = reader_client
        .put_many("bucket", &[new_put_item(&reader_client, "open/a", b"x")])
        .await
        .unwrap();
    assert_eq!(
        results[0].as_ref().unwrap_err().code(),
        Some("AccessDenied")
    );

    let condition = json!({ "StringEquals": { "s3:ExistingObjectTag/shared": "yes" } });
    fixture.allow_reads("*", Some(condition)).await;
    let expected = [
        denied(),
        Ok(b"b".to_vec()),
        denied(),
        item_error("InvalidRange"),
    ];
    assert_eq!(get_items(&reader_client, &items, 100).await.0, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn customer_key_applies_to_every_item() {
    let fixture = BatchFixture::start().await;
    let mut config = fixture
        .rdma_server
        .client_config(Provider::Tcp, ROOT_CREDENTIALS);
    config.customer_key = Some(CustomerKey([7; 32]));
    let client = Client::connect(config).await.unwrap();
    let objects = generate_objects("secret", [10, 70_000, 300_000]);
    put_objects(&client, &objects, &PutOptions::default()).await;
    assert_reads_back(&client, &objects).await;
    let keyless_client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    let (results, _) = get_items(&keyless_client, &[GetItem::new("secret/0")], 100).await;
    assert!(results[0].is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn item_that_fails_midway_takes_no_buffer_space() {
    let model_backend = crate::native_front::model_with_bucket().await;
    let server = RdmaTestServer::start(model_backend, |_| {}).await;
    let mut config = server.client_config(Provider::Shm, crate::native_front::ALICE);
    (config.retry.attempts_max, config.retry.patience) = (2, Duration::ZERO);
    let client = Client::connect(config).await.unwrap();
    let failing_key = format!("first{READ_FAILS_SUFFIX}");
    let objects = [
        (failing_key.as_str(), pseudo_random_bytes(1, 150_000)),
        ("second", pseudo_random_bytes(2, 200_000)),
        ("third", pseudo_random_bytes(3, 10)),
    ];
    let items = objects
        .each_ref()
        .map(|(key, bytes)| new_put_item(&client, key, bytes));
    for result in client.put_many("photos", &items).await.unwrap() {
        result.unwrap();
    }

    let items = objects.each_ref().map(|(key, _)| GetItem::new(*key));
    let buffer = client.buffer(350_010).await.unwrap();
    let (buffer, result) = client.get_many("photos", &items, buffer).await;
    let buffer = buffer.unwrap();
    let batch = result.unwrap();
    let error = batch.items[0].as_ref().unwrap_err();
    assert_eq!(error.code(), Some("ServiceUnavailable"));
    assert_eq!(batch.missing_bytes, 0);
    for (index, span) in [(1, 0..200_000), (2, 200_000..200_010)] {
        assert_eq!(batch.items[index].as_ref().unwrap().span(), span);
        assert!(buffer[span] == objects[index].1[..]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_rejects_batches_that_break_the_limits() {
    let model_backend = crate::native_front::model_with_bucket().await;
    let server = RdmaTestServer::start(model_backend, |config| {
        config.idle_timeout = Duration::from_millis(300);
    })
    .await;
    let mut client = RawClient::log_in(&server.tcp_endpoint, crate::native_front::ALICE)
        .await
        .unwrap();
    for (request_id, announced_count, sent_count, expected_code) in [
        (1, u32::MAX, 1, "InvalidArgument"),
        (2, 1, 2, "InvalidArgument"),
        (3, 2, 1, "RequestTimeout"),
    ] {
        let request = Request {
            bucket: "photos".to_owned(),
            key: String::new(),
            expected_owner: None,
            operation: Operation::GetMany {
                count: announced_count,
                destination: None,
            },
        };
        client.send_request(request_id, request).await;
        let items = vec![
            ReadItem {
                key: "key".to_owned(),
                range: Range::All
            };
            sent_count
        ];
        client
            .send(&ToGateway::ReadItems { request_id, items })
            .await;
        let reply = client.receive().await;
        assert!(
            matches!(&reply, Some(ToClient::Reply { result: Err(error), .. }) if error.code == expected_code),
            "{reply:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundles_are_read_by_tar_libraries() {
    if !scripts::python_has_modules("boto3") {
        return;
    }
    let fixture = BatchFixture::start().await;
    fixture.add_reader_user().await;
    fixture.allow_reads("open/*", None).await;
    let endpoint = format!("http://{}", fixture.http_address);
    scripts::run_python_script(
        "s3_bundle.py",
        &[
            &endpoint,
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
            READER_CREDENTIALS.0,
            READER_CREDENTIALS.1,
        ],
    )
    .await;
    assert!(
        fixture
            .gateway
            .counters()
            .batched_fetches
            .load(Ordering::Relaxed)
            > 0
    );
}

mod verbs {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn batches_round_trip_through_pool_and_caller_memory() {
        let fixture = BatchFixture::start_with_nodes(3).await;
        let client = fixture
            .rdma_server
            .connect_client(Provider::Verbs, ROOT_CREDENTIALS)
            .await;
        let objects = generate_objects("verbs", [4096, 0, 1, 100_000, 1_200_000, 5000]);
        put_objects(&client, &objects, &PutOptions::default()).await;
        assert_reads_back(&client, &objects).await;

        let items = ["verbs/0", "missing", "verbs/3", "verbs/5"].map(GetItem::new);
        let buffer = client.adopt_bytes(vec![0; 10_000].into());
        let (buffer, result) = client.get_many("bucket", &items, buffer).await;
        let buffer = buffer.unwrap();
        let batch = result.unwrap();
        let error_codes: Vec<_> = batch
            .items
            .iter()
            .map(|item| item.as_ref().err().and_then(Error::code))
            .collect();
        assert_eq!(
            error_codes,
            [None, Some("NoSuchKey"), Some(BUFFER_TOO_SMALL), None]
        );
        assert!(buffer[..4096] == objects[0].1[..] && buffer[4096..9096] == objects[5].1[..]);
        assert_eq!(batch.served.carrier, "verbs");
        let counters = fixture.gateway.counters();
        assert!(counters.batched_fetches.load(Ordering::Relaxed) > 0);
    }
}
