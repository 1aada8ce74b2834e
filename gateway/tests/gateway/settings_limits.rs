//! Tests of large bucket settings against a real cluster.

use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use aws_lc_rs::digest::{SHA256, digest};
use std::net::SocketAddr;
use tenfour_metadata_client::api::{ClusterCommand, User};

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const TEAM_CREDENTIALS: (&str, &str) = ("team", "team-secret");

/// Sends a PutBucketLifecycleConfiguration with 1,000 rules, each with a prefix of about
/// `prefix_bytes` bytes.
async fn put_lifecycle_rules(
    address: SocketAddr,
    bucket_name: &str,
    prefix_bytes: usize,
) -> TestResponse {
    let rule_xml = |number: u32| {
        format!(
            "<Rule><ID>expire-exports-of-customer-{number:04}</ID><Status>Enabled</Status><Filter><Prefix>{number:0prefix_bytes$}/</Prefix>\
             </Filter><Expiration><Days>3000</Days></Expiration></Rule>"
        )
    };
    let body = format!(
        "<LifecycleConfiguration>{}</LifecycleConfiguration>",
        (0..1000).map(rule_xml).collect::<String>()
    );
    TestRequest::new(
        "PUT",
        &format!("/{bucket_name}?lifecycle="),
        TEAM_CREDENTIALS,
    )
    .body(body)
    .send(address)
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_lifecycle_configs_do_not_block_policy_changes() {
    let cluster = Cluster::start_small().await;
    let [access_key, secret_key, display_name] =
        [TEAM_CREDENTIALS.0, TEAM_CREDENTIALS.1, TEAM_CREDENTIALS.0].map(str::to_owned);
    let user = User {
        access_key,
        secret_key,
        display_name,
        enabled: true,
        root: false,
    };
    cluster
        .run_cluster_command(ClusterCommand::PutUser { user })
        .await;
    let gateway = cluster.start_gateway().await;
    let other_gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    let (other_address, other_server_task) = spawn_http_server(&other_gateway).await;
    let assert_success =
        |response: TestResponse| assert!(response.status.is_success(), "{}", response.text());

    // Together, these buckets' lifecycle configurations exceed the maximum size of a metadata
    // message.
    for (bucket_number, prefix_bytes) in [55, 700, 700, 700, 700, 700].into_iter().enumerate() {
        assert_success(
            TestRequest::new("PUT", &format!("/team-{bucket_number}"), TEAM_CREDENTIALS)
                .send(address)
                .await,
        );
        assert_success(
            put_lifecycle_rules(address, &format!("team-{bucket_number}"), prefix_bytes).await,
        );
    }
    assert_eq!(
        put_lifecycle_rules(address, "team-0", 1000).await.code(),
        "EntityTooLarge"
    );
    let lifecycle_response = TestRequest::new("GET", "/team-0?lifecycle=", TEAM_CREDENTIALS)
        .send(other_address)
        .await;
    assert_eq!(lifecycle_response.text().matches("<Rule>").count(), 1000);

    let get_object_error_code = async || {
        TestRequest::new("GET", "/team-5/key", TEAM_CREDENTIALS)
            .send(other_address)
            .await
            .code()
    };
    assert_eq!(get_object_error_code().await, "NoSuchKey");
    let deny_policy = r#"{"Version":"2012-10-17","Statement":{"Effect":"Deny","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::team-5/*"}}"#;
    assert_success(
        TestRequest::new("PUT", "/team-5?policy=", ROOT_CREDENTIALS)
            .body(deny_policy)
            .send(address)
            .await,
    );
    assert_eq!(get_object_error_code().await, "AccessDenied");
    let create_user_form = "Action=CreateUser&Version=2010-05-08&UserName=new";
    let iam_request = TestRequest::new("POST", "/", ROOT_CREDENTIALS)
        .service("iam")
        .payload_hash(&hex::encode(digest(&SHA256, create_user_form.as_bytes())));
    assert_success(
        iam_request
            .header("content-type", "application/x-www-form-urlencoded")
            .body(create_user_form)
            .send(address)
            .await,
    );

    server_task.abort();
    other_server_task.abort();
    gateway.shutdown().await;
    other_gateway.shutdown().await;
}
