//! Object lock, tags and settings of buckets over a real cluster.

use crate::support::client::{Answer, Call};
use crate::support::front::serve;
use crate::support::harness::Cluster;
use crate::support::scripts;
use hyper::StatusCode;
use std::net::SocketAddr;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_ops::dates::iso_date;
use tenfour_ops::now_ms;

const ROOT: (&str, &str) = ("root", "secret");
const HOUR_MS: u64 = 3_600_000;

async fn ok(call: Call, address: SocketAddr) -> Answer {
    let answer = call.send(address).await;
    assert!(answer.status.is_success(), "{} {}", answer.status, answer.text());
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_s_time_ends_a_retention_and_boto3_finds_locks_as_s3_has_them() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.gateway().await;
    let (address, serving) = serve(&gateway).await;

    ok(Call::new("PUT", "/locked", ROOT).header("x-amz-bucket-object-lock-enabled", "true"), address).await;
    cluster.command(ClusterCommand::SetTime { now_ms: now_ms() }).await;
    boto3(address).await;

    let until_ms = now_ms() + HOUR_MS;
    let put = Call::new("PUT", "/locked/k", ROOT)
        .header("x-amz-object-lock-mode", "COMPLIANCE")
        .header("x-amz-object-lock-retain-until-date", &iso_date(until_ms))
        .header("content-md5", "XUFAKrxLKna5cZ2REBfFkg==")
        .body("hello");
    let stored = ok(put, address).await;
    let version = format!("/locked/k?versionId={}", stored.headers["x-amz-version-id"].to_str().unwrap());
    let delete = async || Call::new("DELETE", &version, ROOT).send(address).await;
    for time_ms in [None, Some(until_ms - 1)] {
        if let Some(now_ms) = time_ms {
            cluster.command(ClusterCommand::SetTime { now_ms }).await;
        }
        let refused = delete().await;
        assert_eq!((refused.status, refused.code().as_str()), (StatusCode::FORBIDDEN, "AccessDenied"));
    }

    cluster.command(ClusterCommand::SetTime { now_ms: until_ms }).await;
    let gone = delete().await;
    assert_eq!(gone.status, StatusCode::NO_CONTENT, "{}", gone.text());
    serving.abort();
    gateway.shutdown().await;
}

async fn boto3(address: SocketAddr) {
    if !scripts::python_has("awscli, boto3") {
        return;
    }
    scripts::run("s3_settings.py", &[&format!("http://{address}"), ROOT.0, ROOT.1]).await;
}
