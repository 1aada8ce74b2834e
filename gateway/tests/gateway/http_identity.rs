//! Tests access key rotation, user quotas, retention changes, user names and STS queries with boto3
//! against a real cluster.

use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::scripts;
use tenfour_metadata_client::api::cluster::{IdentityChange, Quota};
use tenfour_metadata_client::api::{ClusterCommand, User};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_quotas_are_enforced_and_retention_changes_require_bypass() {
    if !scripts::python_has_modules("awscli, boto3, rsa") {
        return;
    }
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    let to_user = |(access_key, display_name): (&str, &str)| User {
        access_key: access_key.to_owned(),
        secret_key: "owner-secret".to_owned(),
        display_name: display_name.to_owned(),
        enabled: true,
        root: false,
    };
    let to_quota_document = |(access_key, quota_text): (&str, &str)| {
        (
            Quota::user_document_name(access_key),
            Some(quota_text.to_owned()),
        )
    };
    let change = IdentityChange {
        expected_revision: gateway
            .metadata()
            .refresh_config()
            .await
            .unwrap()
            .identities
            .revision,
        put_users: [("TEAM", "team"), ("FEW", "few"), ("ODD", "ann\x1b[31m")]
            .map(to_user)
            .into(),
        documents: [("TEAM", "bytes=1000"), ("FEW", "objects=1")]
            .map(to_quota_document)
            .into(),
        ..IdentityChange::default()
    };
    cluster
        .run_cluster_command(ClusterCommand::ChangeIdentities { change })
        .await;
    // Wait until the cluster has counted its usage for the first time. User quotas are not enforced
    // before then.
    let bucket_id = gateway
        .metadata()
        .config()
        .buckets
        .values()
        .next()
        .unwrap()
        .id;
    let usage_counted_future = async {
        while gateway
            .metadata()
            .bucket_usages(&[bucket_id])
            .await
            .unwrap()
            .is_none()
        {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), usage_counted_future)
        .await
        .unwrap();
    scripts::run_python_script(
        "s3_identity.py",
        &[&format!("http://{address}"), "root", "secret"],
    )
    .await;
    server_task.abort();
    gateway.shutdown().await;
}
