//! Versions of objects over a real gateway, real nodes and real metadata replicas, as boto3 sees them.

use crate::support::client::{Answer, Call};
use crate::support::front::open_http;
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

const ROOT: (&str, &str) = ("root", "secret");

/// A gateway and its HTTP front.
struct Front {
    gateway: Gateway,
    at: SocketAddr,
    stop: oneshot::Sender<()>,
    running: JoinHandle<()>,
}

impl Front {
    async fn open(cluster: &Cluster) -> Self {
        let gateway = cluster.gateway().await;
        let config = HttpConfig { listen: "127.0.0.1:0".parse().unwrap(), ..HttpConfig::default() };
        let server = open_http(gateway.clone(), config).await.unwrap();
        let at = server.local_addr();
        let (stop, stopped) = oneshot::channel::<()>();
        let running = tokio::spawn(server.run(async move {
            let _ = stopped.await;
        }));
        Self { gateway, at, stop, running }
    }

    async fn ask(&self, method: &'static str, path: &str, body: &str) -> Answer {
        Call::new(method, path, ROOT).body(body.to_owned()).send(self.at).await
    }

    async fn close(self) {
        let _ = self.stop.send(());
        self.running.await.unwrap();
        self.gateway.shutdown().await;
    }
}

/// Whether Python has boto3 here. `./check` installs it; elsewhere this test has nothing to run.
fn has_boto3() -> bool {
    Command::new("python3").args(["-c", "import boto3"]).output().is_ok_and(|output| output.status.success())
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn boto3_finds_versions_as_s3_has_them() {
    if !has_boto3() {
        eprintln!("python3 has no boto3: not run (pip install boto3)");
        return;
    }
    let cluster = Cluster::start(14, 1).await;
    let front = Front::open(&cluster).await;
    let mut command = tokio::process::Command::new("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/s3_versions.py"));
    command.args([&format!("http://{}", front.at), ROOT.0, ROOT.1]);
    if let Ok(only) = std::env::var("ONLY") {
        command.args(["--only", &only]);
    }
    let output = timeout(Duration::from_secs(110), command.kill_on_drop(true).output()).await;
    let output = output.expect("boto3 takes too long").unwrap();
    println!("{}", text(&output));
    assert!(output.status.success(), "{}", text(&output));
    front.close().await;
}

/// Buckets are cached by gateways, which hear of a change with the next answer of the metadata service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_has_not_heard_of_versions_yet_serves_them() {
    let cluster = Cluster::start(14, 1).await;
    let (one, other) = (Front::open(&cluster).await, Front::open(&cluster).await);
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let mut bucket = 0;
    let mut fresh = async || {
        bucket += 1;
        let path = format!("/bucket-{bucket}");
        assert_eq!(one.ask("PUT", &path, "").await.status, StatusCode::OK);
        // Now the other knows the bucket as one without versions.
        assert_eq!(other.ask("PUT", &format!("{path}/k"), "0").await.status, StatusCode::OK);
        assert_eq!(one.ask("PUT", &format!("{path}?versioning"), enabled).await.status, StatusCode::OK);
        let stored = one.ask("PUT", &format!("{path}/k"), "1").await;
        let id = stored.headers["x-amz-version-id"].to_str().unwrap().to_owned();
        one.ask("PUT", &format!("{path}/k"), "2").await;
        (path, id)
    };
    let (path, id) = fresh().await;
    assert_eq!(other.ask("GET", &format!("{path}/k?versionId={id}"), "").await.text(), "1");
    let (path, _) = fresh().await;
    assert_eq!(other.ask("GET", &format!("{path}/k?versionId=null"), "").await.text(), "0");
    let (path, _) = fresh().await;
    let listed = other.ask("GET", &format!("{path}?versions"), "").await.text();
    assert_eq!(listed.matches("<Version>").count(), 3, "{listed}");
    let (path, id) = fresh().await;
    assert_eq!(other.ask("DELETE", &format!("{path}/k"), "").await.headers["x-amz-delete-marker"], "true");
    assert_eq!(one.ask("GET", &format!("{path}/k?versionId={id}"), "").await.text(), "1");
    let (path, _) = fresh().await;
    assert_eq!(other.ask("DELETE", &path, "").await.code(), "BucketNotEmpty");
    one.close().await;
    other.close().await;
}
