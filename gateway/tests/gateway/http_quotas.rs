//! Tests bucket quotas with boto3 against a real cluster.

use crate::support::client::TestRequest;
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::scripts;
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{BucketChange, Quota};
use tenfour_types::{BucketId, BucketName};
use tokio::time::{sleep, timeout};

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bucket_quota_limits_uploads_copies_and_versions() {
    if !scripts::python_has_modules("awscli, boto3") {
        return;
    }
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;

    let bucket_quotas = [
        (
            "small",
            Quota {
                max_bytes: Some(20 << 20),
                ..Quota::default()
            },
        ),
        (
            "few",
            Quota {
                max_objects: Some(3),
                ..Quota::default()
            },
        ),
    ];
    for (bucket_name, quota) in bucket_quotas {
        let create_response = TestRequest::new("PUT", &format!("/{bucket_name}"), ROOT_CREDENTIALS)
            .send(address)
            .await;
        assert!(
            create_response.status.is_success(),
            "{}",
            create_response.text()
        );
        let config = gateway.metadata().refresh_config().await.unwrap();
        let bucket: BucketId = config.buckets[&BucketName::new(bucket_name).unwrap()].id;
        let wait_for_usage_count = async || {
            while gateway
                .metadata()
                .bucket_usages(&[bucket])
                .await
                .unwrap()
                .is_none()
            {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), wait_for_usage_count())
            .await
            .unwrap();
        // Storing the quota in the bucket's settings is enough. The gateway divides the quota among
        // the metadata groups when it first enforces it.
        let change = BucketChange::Document {
            name: Quota::BUCKET_DOCUMENT_NAME.to_owned(),
            text: Some(quota.to_string()),
        };
        cluster
            .run_cluster_command(ClusterCommand::ChangeBucket { bucket, change })
            .await;
    }
    scripts::run_python_script(
        "s3_quotas.py",
        &[
            &format!("http://{address}"),
            "small",
            "few",
            ROOT_CREDENTIALS.0,
            ROOT_CREDENTIALS.1,
        ],
    )
    .await;
    server_task.abort();
    gateway.shutdown().await;
}
