//! Tests Object Lock, tags and bucket settings against a real cluster.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::scripts;
use hyper::StatusCode;
use std::net::SocketAddr;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_ops::dates::iso_date;
use tenfour_ops::now_ms;

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const HOUR_MS: u64 = 3_600_000;

async fn send_ok(request: TestRequest, address: SocketAddr) -> TestResponse {
    let response = request.send(address).await;
    assert!(
        response.status.is_success(),
        "{} {}",
        response.status,
        response.text()
    );
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_expires_according_to_cluster_time_and_object_lock_matches_s3() {
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;

    send_ok(
        TestRequest::new("PUT", "/locked", ROOT_CREDENTIALS)
            .header("x-amz-bucket-object-lock-enabled", "true"),
        address,
    )
    .await;
    cluster
        .run_cluster_command(ClusterCommand::SetTime { now_ms: now_ms() })
        .await;
    run_boto3_script(address).await;

    let retain_until_ms = now_ms() + HOUR_MS;
    let put_request = TestRequest::new("PUT", "/locked/k", ROOT_CREDENTIALS)
        .header("x-amz-object-lock-mode", "COMPLIANCE")
        .header(
            "x-amz-object-lock-retain-until-date",
            &iso_date(retain_until_ms),
        )
        .header("content-md5", "XUFAKrxLKna5cZ2REBfFkg==")
        .body("hello");
    let put_response = send_ok(put_request, address).await;
    let version_path = format!(
        "/locked/k?versionId={}",
        put_response.headers["x-amz-version-id"].to_str().unwrap()
    );
    let try_delete_version = async || {
        TestRequest::new("DELETE", &version_path, ROOT_CREDENTIALS)
            .send(address)
            .await
    };
    for cluster_time_ms in [None, Some(retain_until_ms - 1)] {
        if let Some(now_ms) = cluster_time_ms {
            cluster
                .run_cluster_command(ClusterCommand::SetTime { now_ms })
                .await;
        }
        let error_response = try_delete_version().await;
        assert_eq!(
            (error_response.status, error_response.code().as_str()),
            (StatusCode::FORBIDDEN, "AccessDenied")
        );
    }

    cluster
        .run_cluster_command(ClusterCommand::SetTime {
            now_ms: retain_until_ms,
        })
        .await;
    let delete_response = try_delete_version().await;
    assert_eq!(
        delete_response.status,
        StatusCode::NO_CONTENT,
        "{}",
        delete_response.text()
    );
    server_task.abort();
    gateway.shutdown().await;
}

async fn run_boto3_script(address: SocketAddr) {
    if !scripts::python_has_modules("awscli, boto3") {
        return;
    }
    scripts::run_python_script(
        "s3_settings.py",
        &[
            &format!("http://{address}"),
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
        ],
    )
    .await;
}
