//! Tests that a user's ceilings count every way of moving data. Each check sets a ceiling so low
//! that one operation uses it up for minutes, and expects the next request to be rejected.

use crate::native_cluster::buffer_from_bytes;
use crate::native_direct::configure_client_listeners;
use crate::support::client::TestRequest;
use crate::support::front::bind_http;
use crate::support::harness::{Cluster, pseudo_random_bytes, put};
use crate::support::rdma_front::{RdmaTestServer, retry_until};
use std::sync::atomic::Ordering::Relaxed;
use tenfour_client::native::{GetItem, GetOptions, OpenOptions, PutOptions, ReadMode};
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_ops::share::Share;
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;
use tenfour_types::Level;

const ROOT: (&str, &str) = ("root", "secret");
const MIB: usize = 1 << 20;

async fn set_share(gateway: &Gateway, share: Share) {
    let metadata = gateway.metadata();
    loop {
        let change = IdentityChange {
            expected_revision: metadata.refresh_config().await.unwrap().identities.revision,
            documents: vec![share.to_document(ROOT.0)],
            ..IdentityChange::default()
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ceilings_count_http_rdma_batches_and_direct_reads() {
    let cluster = Cluster::start_configured(3, configure_client_listeners).await;
    let gateway = cluster.start_gateway_with(cluster.gateway_config()).await;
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
        rate += 1;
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
    get_batch(200).await;
    assert_charged("items of a batch").await;
    assert!(gateway.counters().throttled_rejections.load(Relaxed) >= 7);

    set_share(&gateway, Share::default()).await;
    assert!(get_request.send(address).await.body.unwrap() == data);
}
