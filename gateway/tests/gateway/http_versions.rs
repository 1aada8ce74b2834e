//! Tests of object versioning with boto3, against a real gateway, nodes and metadata replicas.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::bind_http;
use crate::support::harness::Cluster;
use hyper::StatusCode;
use std::net::SocketAddr;
use std::process::{Command, Output};
use std::time::Duration;
use tenfour_gateway::Gateway;
use tenfour_s3::HttpConfig;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");

/// A gateway and its HTTP server.
struct HttpGateway {
    gateway: Gateway,
    address: SocketAddr,
    stop_tx: oneshot::Sender<()>,
    server_task: JoinHandle<()>,
}

impl HttpGateway {
    async fn start_on_cluster(cluster: &Cluster) -> Self {
        let gateway = cluster.start_gateway().await;
        let config = HttpConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            ..HttpConfig::default()
        };
        let http_server = bind_http(gateway.clone(), config).await.unwrap();
        let address = http_server.local_addr();
        let (stop_tx, stop_rx) = oneshot::channel::<()>();
        let server_task = tokio::spawn(http_server.run(async move {
            let _ = stop_rx.await;
        }));
        Self {
            gateway,
            address,
            stop_tx,
            server_task,
        }
    }

    async fn request(&self, method: &'static str, path: &str, body: &str) -> TestResponse {
        TestRequest::new(method, path, ROOT_CREDENTIALS)
            .body(body.to_owned())
            .send(self.address)
            .await
    }

    async fn stop(self) {
        let _ = self.stop_tx.send(());
        self.server_task.await.unwrap();
        self.gateway.shutdown().await;
    }
}

/// Returns whether boto3 is installed. The repository's `./check` script installs it. Without
/// boto3, the test that needs it is skipped.
fn has_boto3() -> bool {
    Command::new("python3")
        .args(["-c", "import boto3"])
        .output()
        .is_ok_and(|output| output.status.success())
}

fn stdout_and_stderr(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versioning_matches_s3_for_boto3() {
    if !has_boto3() {
        eprintln!("test skipped: boto3 is not installed for python3 (pip install boto3)");
        return;
    }
    let cluster = Cluster::start_small().await;
    let http_gateway = HttpGateway::start_on_cluster(&cluster).await;
    let mut command = tokio::process::Command::new("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/s3_versions.py"));
    command.args([
        &format!("http://{}", http_gateway.address),
        ROOT_CREDENTIALS.0,
        ROOT_CREDENTIALS.1,
    ]);
    if let Ok(test_name_filter) = std::env::var("ONLY") {
        command.args(["--only", &test_name_filter]);
    }
    let output = timeout(
        Duration::from_secs(110),
        command.kill_on_drop(true).output(),
    )
    .await;
    let output = output.expect("the boto3 script timed out").unwrap();
    println!("{}", stdout_and_stderr(&output));
    assert!(output.status.success(), "{}", stdout_and_stderr(&output));
    http_gateway.stop().await;
}

/// Gateways cache bucket settings, and learn of a change only from their next metadata response.
/// Here, the first gateway enables versioning while the second still has the bucket cached as
/// unversioned.
///
/// Each check needs a new bucket, because a request to the second gateway refreshes its cache.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versioning_applies_despite_stale_bucket_settings_cache() {
    let cluster = Cluster::start_small().await;
    let first_gateway = HttpGateway::start_on_cluster(&cluster).await;
    let second_gateway = HttpGateway::start_on_cluster(&cluster).await;
    let versioning_xml =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let mut bucket_number = 0;
    let mut create_bucket_with_versions = async || {
        bucket_number += 1;
        let path = format!("/bucket-{bucket_number}");
        assert_eq!(
            first_gateway.request("PUT", &path, "").await.status,
            StatusCode::OK
        );
        // After this request, the second gateway has the bucket cached as unversioned.
        assert_eq!(
            second_gateway
                .request("PUT", &format!("{path}/k"), "0")
                .await
                .status,
            StatusCode::OK
        );
        assert_eq!(
            first_gateway
                .request("PUT", &format!("{path}?versioning"), versioning_xml)
                .await
                .status,
            StatusCode::OK
        );
        let put_response = first_gateway
            .request("PUT", &format!("{path}/k"), "1")
            .await;
        let version_id = put_response.headers["x-amz-version-id"]
            .to_str()
            .unwrap()
            .to_owned();
        first_gateway
            .request("PUT", &format!("{path}/k"), "2")
            .await;
        (path, version_id)
    };
    let (path, version_id) = create_bucket_with_versions().await;
    assert_eq!(
        second_gateway
            .request("GET", &format!("{path}/k?versionId={version_id}"), "")
            .await
            .text(),
        "1"
    );
    let (path, _) = create_bucket_with_versions().await;
    assert_eq!(
        second_gateway
            .request("GET", &format!("{path}/k?versionId=null"), "")
            .await
            .text(),
        "0"
    );
    let (path, _) = create_bucket_with_versions().await;
    let listing_xml = second_gateway
        .request("GET", &format!("{path}?versions"), "")
        .await
        .text();
    assert_eq!(listing_xml.matches("<Version>").count(), 3, "{listing_xml}");
    let (path, version_id) = create_bucket_with_versions().await;
    assert_eq!(
        second_gateway
            .request("DELETE", &format!("{path}/k"), "")
            .await
            .headers["x-amz-delete-marker"],
        "true"
    );
    assert_eq!(
        first_gateway
            .request("GET", &format!("{path}/k?versionId={version_id}"), "")
            .await
            .text(),
        "1"
    );
    let (path, _) = create_bucket_with_versions().await;
    assert_eq!(
        second_gateway.request("DELETE", &path, "").await.code(),
        "BucketNotEmpty"
    );
    first_gateway.stop().await;
    second_gateway.stop().await;
}
