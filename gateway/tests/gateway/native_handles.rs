//! Tests the native client's object handles, against an in-process cluster. A handle pins one
//! version of an object, so that the version stays readable after an overwrite or a delete.
//!
//! A handle may use one-sided reads, which need no requests to the gateway. For these, the gateway
//! loads a copy of the object into its memory. The client maps that in-memory copy, or reads it
//! with RDMA READs. If the gateway withdraws the copy, the handle falls back to sending requests.

use crate::support::client::TestRequest;
use crate::support::front::bind_http;
use crate::support::harness::{Cluster, pseudo_random_bytes, put};
use crate::support::rdma_front::{RdmaTestServer, eventually};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tenfour_api_rdma::HandleLimits;
use tenfour_client::native::{
    Client, ClientConfig, CustomerKey, ObjectHandle, OpenOptions, Precondition, PutOptions,
    ReadMode,
};
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_ops::counters::HandleCounters;
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;
use tenfour_types::Level;
use tokio::time::{sleep, timeout};

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const ALICE_CREDENTIALS: (&str, &str) = ("alice", "alice-secret");
const MIB: usize = 1 << 20;
/// Each case holds the transport, whether one-sided reads are requested, and the expected read
/// mode.
const READ_MODE_CASES: [(Provider, bool, ReadMode); 4] = [
    (Provider::Shm, true, ReadMode::Mapped),
    (Provider::Tcp, true, ReadMode::RdmaRead),
    (Provider::Shm, false, ReadMode::Request),
    (Provider::Tcp, false, ReadMode::Request),
];

struct HandleFixture {
    cluster: Cluster,
    gateway: Gateway,
    rdma_server: RdmaTestServer,
    http_address: SocketAddr,
}

impl HandleFixture {
    async fn start(limits: HandleLimits) -> Self {
        Self::start_with_renewal_interval(limits, Duration::from_millis(100)).await
    }

    async fn start_with_renewal_interval(limits: HandleLimits, renewal_interval: Duration) -> Self {
        let cluster = Cluster::start(14, 1).await;
        let gateway_config = GatewayConfig {
            read_renewal_interval: renewal_interval,
            replaced_read_timeout: Duration::from_millis(100),
            ..cluster.gateway_config()
        };
        let user = User {
            access_key: ALICE_CREDENTIALS.0.to_owned(),
            secret_key: ALICE_CREDENTIALS.1.to_owned(),
            display_name: ALICE_CREDENTIALS.0.to_owned(),
            enabled: true,
            root: false,
        };
        cluster
            .run_cluster_command(ClusterCommand::PutUser { user })
            .await;
        let gateway = cluster.start_gateway_with(gateway_config).await;
        gateway
            .metadata()
            .require_level(Level::NEWEST)
            .await
            .unwrap();
        let http_config = HttpConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            ..HttpConfig::default()
        };
        let http_server = bind_http(gateway.clone(), http_config).await.unwrap();
        let http_address = http_server.local_addr();
        tokio::spawn(http_server.run(std::future::pending()));
        let rdma_server = RdmaTestServer::start(gateway.clone(), |config| {
            config.handle_limits = limits;
            config.handle_counters = gateway.counters().object_handles.clone();
        })
        .await;
        Self {
            cluster,
            gateway,
            rdma_server,
            http_address,
        }
    }

    async fn put_pseudo_random_object(&self, key: &str, seed: u64, size: usize) -> Vec<u8> {
        let content = pseudo_random_bytes(seed, size);
        put(&self.gateway, key, content.clone()).await.unwrap();
        content
    }

    fn handle_counter_value(&self, select_counter: fn(&HandleCounters) -> &AtomicU64) -> u64 {
        select_counter(&self.gateway.counters().object_handles).load(Relaxed)
    }

    /// Waits until the live (not yet released) object data in all stripes totals exactly
    /// `expected_bytes`.
    async fn wait_for_live_bytes(&self, expected_bytes: usize) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let stripes = self.cluster.stripe_rows().await;
            let live_bytes: usize = stripes.iter().map(|row| row.live_bytes as usize).sum();
            if live_bytes == expected_bytes || Instant::now() > deadline {
                return assert_eq!(live_bytes, expected_bytes);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn put_over_http(&self, path: &str, body: String) {
        let request = TestRequest::new("PUT", path, ROOT_CREDENTIALS).body(body);
        let response = request.send(self.http_address).await;
        assert!(response.status.is_success(), "{}", response.text());
    }

    /// Sets a bucket policy that lets Alice read the keys that match `key_pattern`.
    /// `condition_json` is appended to the policy's statement, so it is either empty or of the form
    /// `,"Condition":{...}`.
    async fn allow_alice_to_read(&self, key_pattern: &str, condition_json: &str) {
        let policy = format!(
            r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Action":"s3:GetObject",
            "Principal":{{"AWS":"arn:aws:iam::000000000000:user/alice"}},
            "Resource":"arn:aws:s3:::bucket/{key_pattern}"{condition_json}}}]}}"#
        );
        self.put_over_http("/bucket?policy", policy).await;
    }

    async fn open_in_every_mode(&self, credentials: (&str, &str), key: &str) -> Vec<ObjectHandle> {
        let mut handles = Vec::new();
        for (provider, is_one_sided, mode) in READ_MODE_CASES {
            let client = self.rdma_server.connect_client(provider, credentials).await;
            let handle = open_handle(&client, key, is_one_sided).await;
            assert_eq!(handle.mode(), mode);
            handles.push(handle);
        }
        handles
    }
}

async fn open_handle(client: &Client, key: &str, one_sided: bool) -> ObjectHandle {
    let options = OpenOptions {
        one_sided,
        emulates_one_sided: true,
        ..OpenOptions::default()
    };
    client.open("bucket", key, &options).await.unwrap()
}

async fn assert_handle_reads_content(handle: &ObjectHandle, content: &[u8]) {
    let size = content.len();
    for (offset, length) in [
        (0, size),
        (size / 3, 4096),
        (size.saturating_sub(5), 100),
        (size / 2, 0),
        (size, 1),
        (size + 5000, 1),
    ] {
        let expected = &content[offset.min(size)..size.min(offset + length)];
        let mut data = vec![0; length];
        let read_length = handle.read_at(offset as u64, &mut data).await.unwrap();
        assert!(data[..read_length] == *expected, "{handle:?} at {offset}");
        let view = handle.view(offset as u64..(offset + length) as u64).await;
        assert!(view.unwrap() == expected, "{handle:?} at {offset}");
    }
    assert_eq!(handle.validation_failures(), 0);
}

async fn read_error_code(handle: &ObjectHandle) -> String {
    let error = handle.read_at(0, &mut [0; 1]).await.unwrap_err();
    error.code().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_keep_their_version_until_they_are_closed() {
    let fixture = HandleFixture::start(HandleLimits::default()).await;
    let mut handles_and_contents = Vec::new();
    for size in [0, 1, 5000, 11 * MIB + 1] {
        let key = size.to_string();
        let content = fixture.put_pseudo_random_object(&key, 1, size).await;
        handles_and_contents.push((
            fixture.open_in_every_mode(ROOT_CREDENTIALS, &key).await,
            content,
        ));
        fixture.put_pseudo_random_object(&key, 2, size).await;
    }
    assert_eq!(
        fixture.handle_counter_value(|counters| &counters.loaded_copies),
        4,
        "the gateway should load each version into memory once, however many handles are open on that version"
    );
    let client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    for (handles, _) in &handles_and_contents {
        let delete_future = client.delete_object("bucket", handles[0].key(), &Precondition::None);
        delete_future.await.unwrap();
    }
    // The newer version of each key has no handles, so its data is released. The older versions
    // stay pinned by their handles.
    let pinned_bytes = handles_and_contents
        .iter()
        .map(|(_, content)| content.len())
        .sum();
    fixture.wait_for_live_bytes(pinned_bytes).await;
    let lookup_count = || fixture.gateway.counters().lookup.count.load(Relaxed);
    let initial_lookup_count = lookup_count();
    for (handles, content) in &handles_and_contents {
        for handle in handles {
            assert_handle_reads_content(handle, content).await;
        }
    }
    assert_eq!(lookup_count(), initial_lookup_count);

    let (handles, content) = handles_and_contents.pop().unwrap();
    let view = handles[0].try_view(7..MIB as u64).unwrap();
    handles[0].close().await;
    assert_eq!(handles[0].mode(), ReadMode::Closed);
    assert_eq!(read_error_code(&handles[0]).await, "NoSuchHandle");
    drop((handles, handles_and_contents));
    eventually(
        "the gateway releases the handles and its in-memory copies",
        || {
            fixture.handle_counter_value(|counters| &counters.open_handles) == 0
                && fixture.handle_counter_value(|counters| &counters.in_memory_copy_bytes) == 0
        },
    )
    .await;
    fixture.wait_for_live_bytes(0).await;
    assert!(view == content[7..MIB]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_stay_readable_after_objects_are_repacked() {
    let mut fixture = HandleFixture::start(HandleLimits::default()).await;
    let mut contents = Vec::new();
    for object_number in 0..40 {
        contents.push(
            fixture
                .put_pseudo_random_object(
                    &format!("images/{object_number:03}"),
                    object_number,
                    100 << 10,
                )
                .await,
        );
    }
    fixture.put_pseudo_random_object("other", 1, 1).await;
    let client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    let options = OpenOptions::default();
    let lookup_count = || fixture.gateway.counters().lookup.count.load(Relaxed);
    let initial_lookup_count = lookup_count();
    let handles = client
        .open_prefix("bucket", "images/", &options)
        .await
        .unwrap();
    assert!(
        lookup_count() - initial_lookup_count < 10,
        "opening a prefix should batch its metadata lookups"
    );
    assert_eq!(handles.len(), contents.len());
    let mut repacked_object_count = 0;
    for group_id in fixture.gateway.metadata().index_groups() {
        repacked_object_count += fixture.gateway.repack_group(group_id).await.unwrap();
    }
    assert!(repacked_object_count > 0);
    let release_future = async {
        while fixture.cluster.stripe_rows().await.len() > contents.len() - repacked_object_count / 2
        {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), release_future)
        .await
        .expect("open handles must not prevent the release of repacked stripes");
    fixture.cluster.stop_metadata().await;
    for (handle, content) in handles.iter().zip(&contents) {
        assert!(handle.view(0..u64::MAX).await.unwrap() == content);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_are_revoked_within_a_second_of_losing_permission() {
    let mut fixture = HandleFixture::start_with_renewal_interval(
        HandleLimits::default(),
        Duration::from_mins(10),
    )
    .await;
    let content = fixture.put_pseudo_random_object("kept", 1, 5000).await;
    fixture.put_pseudo_random_object("revoked", 2, 5000).await;
    fixture.allow_alice_to_read("*", "").await;
    let client = fixture
        .rdma_server
        .connect_client(Provider::Tcp, ALICE_CREDENTIALS)
        .await;
    let kept_handle = open_handle(&client, "kept", true).await;
    let mut handles = fixture
        .open_in_every_mode(ALICE_CREDENTIALS, "revoked")
        .await;
    handles.push(open_handle(&client, "revoked", true).await);
    fixture.allow_alice_to_read("kept", "").await;
    sleep(Duration::from_secs(1)).await;
    for handle in &handles {
        assert_eq!(handle.try_view(0..1), None);
        assert_eq!(read_error_code(handle).await, "AccessDenied");
    }
    assert_eq!(
        fixture.handle_counter_value(|counters| &counters.revoked_handles),
        5
    );
    assert_eq!(kept_handle.mode(), ReadMode::RdmaRead);
    assert_handle_reads_content(&kept_handle, &content).await;

    // Changing the object's tags must also revoke handles. Unlike a policy change, it does not
    // change the cluster configuration.
    let tagging_xml = |value| {
        format!(
            "<Tagging><TagSet><Tag><Key>shared</Key><Value>{value}</Value></Tag></TagSet></Tagging>"
        )
    };
    fixture
        .put_over_http("/bucket/revoked?tagging", tagging_xml("yes"))
        .await;
    let condition_json = r#","Condition":{"StringEquals":{"s3:ExistingObjectTag/shared":"yes"}}"#;
    fixture.allow_alice_to_read("*", condition_json).await;
    // Open so many handles that the gateway cannot recheck all their permissions within one second.
    let keys = vec!["revoked"; 4000];
    let options = OpenOptions::default();
    let open_results = client.open_many("bucket", &keys, &options).await;
    let mut handles: Vec<_> = open_results.into_iter().map(Result::unwrap).collect();
    handles.push(open_handle(&client, "revoked", true).await);
    for (provider, is_one_sided, _) in READ_MODE_CASES {
        let client = fixture
            .rdma_server
            .connect_client(provider, ALICE_CREDENTIALS)
            .await;
        handles.push(open_handle(&client, "revoked", is_one_sided).await);
    }
    fixture
        .put_over_http("/bucket/revoked?tagging", tagging_xml("no"))
        .await;
    sleep(Duration::from_secs(1)).await;
    for handle in handles
        .iter()
        .rev()
        .take(5)
        .chain(handles.iter().step_by(499))
    {
        assert_eq!(read_error_code(handle).await, "AccessDenied");
    }
    client.disconnect().await;

    // While the metadata service is down, the gateway cannot check the object's tags, so reads must
    // not succeed.
    fixture
        .put_over_http("/bucket/revoked?tagging", tagging_xml("yes"))
        .await;
    let client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ALICE_CREDENTIALS)
        .await;
    let handle = open_handle(&client, "revoked", false).await;
    handle.load().await.unwrap();
    fixture.cluster.stop_metadata().await;
    eventually("the copy is withdrawn", || {
        handle.mode() == ReadMode::Request
    })
    .await;
    sleep(Duration::from_millis(500)).await;
    let mut data = [0; 1];
    let result = timeout(Duration::from_secs(1), handle.read_at(0, &mut data)).await;
    assert!(!matches!(result, Ok(Ok(_))), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_on_loaded_objects_is_enforced_and_reported() {
    let limits = HandleLimits {
        one_sided_objects: 1,
        ..HandleLimits::default()
    };
    let fixture = HandleFixture::start(limits).await;
    let client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    let mut handles = Vec::new();
    for key in ["first", "second"] {
        fixture.put_pseudo_random_object(key, 1, 4096).await;
        handles.push(open_handle(&client, key, true).await);
    }
    assert_eq!(
        [handles[0].mode(), handles[1].mode()],
        [ReadMode::Mapped, ReadMode::Request]
    );
    assert!(
        tenfour_rdma::current_notices()
            .iter()
            .any(|notice| notice.text.contains("`one_sided_objects`"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handle_limits_are_per_user_and_disconnect_releases_handles() {
    let limits = HandleLimits {
        handles_per_user: 3,
        pinned_bytes_per_user: 3 * MIB as u64,
        one_sided_memory_bytes: 5 * MIB as u64 / 2,
        ..HandleLimits::default()
    };
    let fixture = HandleFixture::start(limits).await;
    let large_content = fixture.put_pseudo_random_object("large", 1, 2 * MIB).await;
    let small_content = fixture.put_pseudo_random_object("small", 2, MIB).await;
    fixture.put_pseudo_random_object("empty", 3, 0).await;
    fixture.allow_alice_to_read("*", "").await;
    let root_client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ROOT_CREDENTIALS)
        .await;
    let large_handle = open_handle(&root_client, "large", true).await;
    let small_handle = open_handle(&root_client, "small", true).await;
    assert_eq!(
        (large_handle.mode(), small_handle.mode()),
        (ReadMode::Mapped, ReadMode::Request)
    );
    assert_eq!(
        small_handle.load().await.unwrap_err().code(),
        Some("OneSidedUnavailable")
    );
    let options = OpenOptions::default();
    let error = root_client
        .open("bucket", "small", &options)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some("TooManyHandles"));
    let open_results = root_client
        .open_many("bucket", &["missing", "empty", "empty"], &options)
        .await;
    let error_codes: Vec<_> = open_results
        .iter()
        .map(|result| result.as_ref().err()?.code())
        .collect();
    assert_eq!(
        error_codes,
        [Some("NoSuchKey"), None, Some("TooManyHandles")]
    );

    // The gateway's memory for one-sided reads cannot hold both objects. To load the small object
    // for Alice, the gateway evicts the root user's copy of the large one.
    let alice_client = fixture
        .rdma_server
        .connect_client(Provider::Shm, ALICE_CREDENTIALS)
        .await;
    let alice_handle = open_handle(&alice_client, "small", true).await;
    assert_eq!(alice_handle.mode(), ReadMode::Mapped);
    eventually("the copy is withdrawn", || {
        large_handle.mode() == ReadMode::Request
    })
    .await;
    assert_handle_reads_content(&alice_handle, &small_content).await;
    assert_eq!(
        fixture.handle_counter_value(|counters| &counters.rejected_opens),
        2
    );
    assert_eq!(
        fixture.handle_counter_value(|counters| &counters.declined_loads),
        2
    );
    assert_eq!(
        fixture.handle_counter_value(|counters| &counters.evicted_copies),
        1
    );

    // Closing Alice's handle frees her in-memory copy. Reads through the root user's handle then
    // make the gateway reload the evicted copy.
    alice_handle.close().await;
    assert_handle_reads_content(&large_handle, &large_content).await;
    let read_until_reloaded = async {
        while large_handle.mode() != ReadMode::Mapped {
            large_handle.read_at(0, &mut [0; 1]).await.unwrap();
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), read_until_reloaded)
        .await
        .unwrap();
    assert_handle_reads_content(&large_handle, &large_content).await;
    let _alices_handle = open_handle(&alice_client, "small", false).await;

    root_client.disconnect().await;
    let handle_count = || fixture.handle_counter_value(|counters| &counters.open_handles);
    eventually("root's handles are released", || {
        handle_count() == 1 && large_handle.mode() == ReadMode::Request
    })
    .await;
    fixture.put_pseudo_random_object("large", 4, 2 * MIB).await;
    assert_eq!(read_error_code(&large_handle).await, "StaleHandle");
    assert_handle_reads_content(&small_handle, &small_content).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_without_one_sided_reads_never_return_another_version() {
    let fixture = HandleFixture::start(HandleLimits::default()).await;
    let content = fixture.put_pseudo_random_object("key", 1, 5000).await;
    let mut config = ClientConfig::new(ROOT_CREDENTIALS.0, ROOT_CREDENTIALS.1);
    config.fallback_http = Some(format!("http://{}", fixture.http_address));
    let handle = open_handle(&Client::connect(config).await.unwrap(), "key", true).await;
    assert_eq!(handle.mode(), ReadMode::Unpinned);
    assert_handle_reads_content(&handle, &content).await;
    fixture.put_pseudo_random_object("key", 2, 5000).await;
    assert_eq!(read_error_code(&handle).await, "StaleHandle");

    fixture
        .put_over_http(
            "/bucket?versioning",
            "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
                .to_owned(),
        )
        .await;
    let content = fixture.put_pseudo_random_object("key", 3, 5000).await;
    let client = fixture
        .rdma_server
        .connect_client(Provider::Tcp, ROOT_CREDENTIALS)
        .await;
    let handle = open_handle(&client, "key", false).await;
    fixture.allow_alice_to_read("*", "").await;
    let alice_client = fixture
        .rdma_server
        .connect_client(Provider::Tcp, ALICE_CREDENTIALS)
        .await;
    let alice_handle = open_handle(&alice_client, "key", false).await;
    fixture.put_pseudo_random_object("key", 4, 5000).await;
    client.disconnect().await;
    assert_handle_reads_content(&handle, &content).await;
    // A disconnect releases Alice's handle. She cannot reopen it, because its version has been
    // replaced and she may read only current versions.
    alice_client.disconnect().await;
    assert_eq!(read_error_code(&alice_handle).await, "StaleHandle");

    let mut config = fixture
        .rdma_server
        .client_config(Provider::Shm, ROOT_CREDENTIALS);
    config.customer_key = Some(CustomerKey([7; 32]));
    let client = Client::connect(config).await.unwrap();
    let body = client.adopt_bytes(content.clone().into()).freeze();
    client
        .put_object("bucket", "sse-c", &body, &PutOptions::default())
        .await
        .unwrap();
    let handle = open_handle(&client, "sse-c", true).await;
    assert_eq!(handle.mode(), ReadMode::Request);
    assert_handle_reads_content(&handle, &content).await;

    // The native protocol selects handle operations with a suffix on the bucket name. A delete with
    // such a suffix must be rejected, not treated as a delete of the object.
    for bucket_with_suffix in ["bucket?handle=1", "bucket?open"] {
        let result = client
            .delete_object(bucket_with_suffix, "key", &Precondition::None)
            .await;
        assert_eq!(result.unwrap_err().code(), Some("InvalidRequest"));
    }
}
