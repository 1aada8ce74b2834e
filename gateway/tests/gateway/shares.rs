//! Tests that a user's ceilings count every way of moving data, and delay nobody else.

use crate::native_cluster::buffer_from_bytes;
use crate::native_direct::configure_client_listeners;
use crate::support::BOB;
use crate::support::client::{TestRequest, send_on_new_connection};
use crate::support::front::bind_http;
use crate::support::harness::{Cluster, assert_reads_back, pseudo_random_bytes, put};
use crate::support::rdma_front::{RdmaTestServer, retry_until};
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use tenfour_client::native::{GetItem, GetOptions, OpenOptions, PutOptions, ReadMode};
use tenfour_gateway::{Gateway, POOL_BYTES_MIN};
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, User};
use tenfour_ops::requester::ANONYMOUS_SHARE_NAME;
use tenfour_ops::share::Share;
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;
use tenfour_types::Level;
use tokio::task::JoinSet;

const ROOT: (&str, &str) = ("root", "secret");
const MIB: usize = 1 << 20;

async fn set_share(gateway: &Gateway, share: Share) {
    let change = IdentityChange {
        documents: vec![share.to_document(ROOT.0)],
        ..IdentityChange::default()
    };
    change_identities(gateway, change).await;
}

async fn change_identities(gateway: &Gateway, change: IdentityChange) {
    let metadata = gateway.metadata();
    loop {
        let change = IdentityChange {
            expected_revision: metadata.refresh_config().await.unwrap().identities.revision,
            ..change.clone()
        };
        match metadata
            .cluster_command(ClusterCommand::ChangeIdentities { change })
            .await
            .unwrap()
        {
            Err(ClusterRejection::IdentitiesChanged) => {}
            result => break assert!(result.is_ok()),
        }
    }
    metadata.refresh_config().await.unwrap();
}

async fn serve_http(gateway: &Gateway) -> SocketAddr {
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
    let address = http_server.local_addr();
    tokio::spawn(http_server.run(std::future::pending()));
    address
}

/// Each check sets a ceiling so low that one operation uses it up for minutes, and expects the next
/// request to be rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ceilings_count_http_rdma_batches_and_direct_reads() {
    let cluster = Cluster::start_configured(3, configure_client_listeners).await;
    let gateway = cluster.start_gateway_with(cluster.gateway_config()).await;
    let address = serve_http(&gateway).await;
    let rdma_server = RdmaTestServer::start_with_gateway(gateway.clone()).await;
    let client = rdma_server.connect_client(Provider::Shm, ROOT).await;
    let data = pseudo_random_bytes(1, MIB);
    put(&gateway, "opened", data.clone()).await.unwrap();
    let options = OpenOptions {
        one_sided: true,
        ..OpenOptions::default()
    };
    let handle = client.open("bucket", "opened", &options).await.unwrap();
    assert_eq!(handle.mode(), ReadMode::Mapped);

    // A changed ceiling starts afresh.
    let mut rate = 10;
    let mut reset_ceiling = async || {
        rate ^= 1;
        set_share(
            &gateway,
            Share {
                bytes_per_second: Some(rate),
                ..Share::default()
            },
        )
        .await;
    };
    let get_request = TestRequest::new("GET", "/bucket/large", ROOT);
    let assert_charged = async |operation: &str| {
        assert_eq!(
            get_request.send(address).await.code(),
            "SlowDown",
            "{operation}"
        );
    };

    reset_ceiling().await;
    retry_until("one-sided reads end", async || {
        handle.mode() == ReadMode::Request
    })
    .await;
    assert_eq!(
        handle.load().await.unwrap_err().code(),
        Some("OneSidedUnavailable")
    );
    handle.read_at(0, &mut [0; 8192]).await.unwrap();
    assert_charged("read through a handle").await;
    handle.close().await;

    reset_ceiling().await;
    let put_request = TestRequest::new("PUT", "/bucket/small", ROOT).body(vec![7; 8192]);
    assert_eq!(put_request.send(address).await.status, 200);
    assert_charged("HTTP PUT").await;

    reset_ceiling().await;
    let body = buffer_from_bytes(&client, &data).await;
    client
        .put_object("bucket", "large", &body, &PutOptions::default())
        .await
        .unwrap();
    assert_charged("native PUT").await;

    retry_until("a read is direct", async || {
        reset_ceiling().await;
        let buffer = client.buffer(MIB).await.unwrap();
        client
            .get_object("bucket", "large", buffer, &GetOptions::default())
            .await
            .1
            .unwrap();
        assert_charged("direct read").await;
        gateway.counters().direct_bytes.load(Relaxed) > 0
    })
    .await;

    reset_ceiling().await;
    assert!(get_request.send(address).await.body.unwrap() == data);
    assert_charged("HTTP GET").await;

    let get_batch = async |item_count| {
        let items: Vec<_> = (0..item_count).map(|_| GetItem::new("small")).collect();
        let buffer = client.buffer(4 * MIB).await.unwrap();
        let (_, result) = client.get_many("bucket", &items, buffer).await;
        assert!(result.unwrap().items.iter().all(Result::is_ok));
    };
    reset_ceiling().await;
    get_batch(1).await;
    assert_charged("bytes of a batch").await;
    set_share(
        &gateway,
        Share {
            requests_per_second: Some(1),
            ..Share::default()
        },
    )
    .await;
    get_batch(400).await;
    assert_charged("items of a batch").await;
    assert!(gateway.counters().throttled_rejections.load(Relaxed) >= 7);

    set_share(&gateway, Share::default()).await;
    assert!(get_request.send(address).await.body.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ceiling_delays_only_its_own_transfers_and_fails_none() {
    let cluster = Cluster::start_small().await;
    let mut config = cluster.gateway_config();
    config.pool_bytes = POOL_BYTES_MIN;
    let gateway = cluster.start_gateway_with(config).await;
    let address = serve_http(&gateway).await;
    let data = pseudo_random_bytes(2, 3 * MIB + 17);
    put(&gateway, "source", data.clone()).await.unwrap();
    let share = Share {
        bytes_per_second: Some(64 << 10),
        requests_per_second: Some(1),
        weight: None,
    };
    let root_share = Share {
        requests_per_second: None,
        ..share
    };
    let change = IdentityChange {
        documents: vec![
            root_share.to_document(ROOT.0),
            share.to_document(ANONYMOUS_SHARE_NAME),
        ],
        put_users: vec![User {
            display_name: BOB.0.to_owned(),
            access_key: BOB.0.to_owned(),
            secret_key: BOB.1.to_owned(),
            enabled: true,
            root: false,
        }],
        ..IdentityChange::default()
    };
    change_identities(&gateway, change).await;
    let throttled_nanos = || gateway.counters().throttled_ceiling_nanos.load(Relaxed);
    retry_until("anonymous requests are delayed", async || {
        let request = hyper::Request::get("/bucket/source").header("host", "x");
        let request = request.body(http_body_util::Full::default()).unwrap();
        assert_eq!(send_on_new_connection(address, request).await.status, 403);
        throttled_nanos() > 0
    })
    .await;

    let copy_request = |path: &str, source, credentials| {
        TestRequest::new("PUT", path, credentials).header("x-amz-copy-source", source)
    };
    let nanos_before = throttled_nanos();
    let mut limited_requests = JoinSet::new();
    for number in 0..8 {
        let path = format!("/bucket/{number}");
        let request = match number {
            0 | 1 => TestRequest::new("PUT", &path, ROOT).body(data.clone()),
            _ => copy_request(&path, "/bucket/source", ROOT),
        };
        limited_requests.spawn(async move { request.send(address).await });
    }
    retry_until("transfers wait", async || throttled_nanos() > nanos_before).await;
    for request in [
        TestRequest::new("HEAD", "/bucket/source", ROOT),
        TestRequest::new("PUT", "/bobs", BOB),
        TestRequest::new("PUT", "/bobs/source", BOB).body(data.clone()),
        copy_request("/bobs/copy", "/bobs/source", BOB),
    ] {
        assert_eq!(request.send(address).await.status, 200);
    }
    let get_request = TestRequest::new("GET", "/bobs/copy", BOB);
    assert!(get_request.send(address).await.body.unwrap() == data);
    assert!(limited_requests.try_join_next().is_none());

    set_share(&gateway, Share::default()).await;
    for response in limited_requests.join_all().await {
        assert_eq!(response.status, 200);
    }
    for number in 0..8 {
        assert_reads_back(&gateway, &number.to_string(), &data).await;
    }
}
