//! Tests that access policies behave as Amazon documents them, over HTTP and RDMA. Covers condition
//! keys, principals, and the permissions that each operation requires.

use crate::native_front::{self, ALICE, PROVIDERS};
use crate::support::client::TestRequest;
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::model::Model;
use crate::support::rdma_front::RdmaTestServer;
use crate::support::{ModelServer, scripts};
use serde_json::{Value, json};
use std::sync::Arc;
use tenfour_access::policy::PrincipalIds;
use tenfour_client::native::{Error, GetOptions, PutOptions};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_ops::requester::{POLICY_DOCUMENT, StoredPolicy};
use tenfour_ops::{Backend as _, policy_check};
use tenfour_rdma::Provider;
use tenfour_s3::HttpConfig;
use tenfour_types::native::Precondition;
use tenfour_types::{BucketName, Headers, Level};

/// Stores a bucket policy that denies `action` on the bucket's objects. The policy is not
/// validated, so that tests can store invalid policies that earlier releases accepted.
async fn set_deny_policy(
    model: &Model,
    bucket_name: &str,
    principal: Value,
    action: &str,
    condition: Value,
) {
    let resource = format!("arn:aws:s3:::{bucket_name}/*");
    let statement = json!({"Effect": "Deny", "Principal": principal, "Action": action, "Resource": resource, "Condition": condition});
    let documents = [(
        POLICY_DOCUMENT.to_owned(),
        json!({"Statement": statement}).to_string(),
    )]
    .into();
    model.update_config(|config| {
        let bucket_id = config.buckets[&BucketName::new(bucket_name).unwrap()].id;
        config.settings.insert(
            bucket_id,
            Arc::new(BucketSettings {
                documents,
                ..BucketSettings::default()
            }),
        );
    });
    model.refresh_config().await.unwrap();
}

fn is_denied<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Refused(error)) if error.code == "AccessDenied")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_enforcement_matches_aws_documentation() {
    if !scripts::python_has_modules("awscli, boto3, rsa") {
        return;
    }
    let cluster = Cluster::start_small().await;
    for (access_key, secret_key) in [ALICE, ("BOB", "bob-secret-key")] {
        let user = User {
            access_key: access_key.into(),
            secret_key: secret_key.into(),
            display_name: access_key.into(),
            enabled: true,
            root: false,
        };
        cluster
            .run_cluster_command(ClusterCommand::PutUser { user })
            .await;
    }
    let gateway = cluster.start_gateway().await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    scripts::run_python_script(
        "s3_policies.py",
        &[&format!("http://{address}"), "root", "secret"],
    )
    .await;
    server_task.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_ip_and_region_conditions_apply_to_rdma_requests() {
    let model = native_front::model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    for provider in PROVIDERS {
        let client = rdma_server.connect_client(provider, ALICE).await;
        for (condition, expects_denial) in [
            (json!({"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}), true),
            (
                json!({"NotIpAddress": {"aws:SourceIp": "127.0.0.0/8"}}),
                false,
            ),
            (
                json!({"StringEquals": {"aws:RequestedRegion": "us-east-1"}}),
                true,
            ),
        ] {
            set_deny_policy(
                &model,
                "photos",
                json!("*"),
                "s3:PutObject",
                condition.clone(),
            )
            .await;
            assert_eq!(
                is_denied(&native_front::put_bytes(&client, "k", b"x").await),
                expects_denial,
                "{condition}"
            );
        }
    }
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rdma_and_http_need_same_permissions() {
    let model = native_front::model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    let client = rdma_server.connect_client(Provider::Shm, ALICE).await;
    let body = client.buffer(1).await.unwrap().freeze();
    let tagged_options = PutOptions {
        headers: Headers(vec![("x-amz-tagging".into(), "a=b".into())]),
        ..PutOptions::default()
    };
    client
        .put_object("photos", "k", &body, &tagged_options)
        .await
        .unwrap();
    let head_object = async || {
        client
            .head_object("photos", "k", &GetOptions::default())
            .await
            .unwrap()
            .object
    };
    let object_info = head_object().await;
    assert_eq!(object_info.headers.get("x-amz-tagging-count"), Some("1"));
    set_deny_policy(
        &model,
        "photos",
        json!("*"),
        "s3:GetObjectTagging",
        json!({}),
    )
    .await;
    assert_eq!(head_object().await.headers.get("x-amz-tagging-count"), None);

    set_deny_policy(&model, "photos", json!("*"), "s3:GetObject", json!({})).await;
    let if_match = Precondition::Match(vec![object_info.etag]);
    let if_match_options = PutOptions {
        precondition: if_match.clone(),
        ..PutOptions::default()
    };
    assert!(is_denied(
        &client
            .put_object("photos", "k", &body, &if_match_options)
            .await
    ));
    assert!(is_denied(
        &client.delete_object("photos", "k", &if_match).await
    ));
    set_deny_policy(
        &model,
        "photos",
        json!("*"),
        "s3:DeleteObject",
        json!({"Null": {"s3:if-match": "true"}}),
    )
    .await;
    assert!(is_denied(
        &client
            .delete_object("photos", "k", &Precondition::None)
            .await
    ));
    client
        .delete_object("photos", "k", &if_match)
        .await
        .unwrap();
    drop(client);
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deny_policy_on_target_bucket_stops_access_log_delivery() {
    let put_request = |path: &str, body: &str| {
        TestRequest::new("PUT", path, ALICE)
            .header("content-length", &body.len().to_string())
            .body(body.to_owned())
    };
    let logging_xml = "<BucketLoggingStatus><LoggingEnabled><TargetBucket>logs</TargetBucket><TargetPrefix>p/</TargetPrefix>\
                  </LoggingEnabled></BucketLoggingStatus>";
    for (condition, expected_log_object_count) in [
        (
            json!({"ArnLike": {"aws:SourceArn": "arn:aws:s3:::photos"}}),
            0,
        ),
        (json!({"Bool": {"aws:SecureTransport": "false"}}), 1),
        (json!({"Bool": {"aws:PrincipalIsAWSService": "false"}}), 1),
    ] {
        let model = native_front::model_with_bucket().await;
        let server = ModelServer::start_with_model(model.clone(), HttpConfig::default()).await;
        for request in [
            put_request("/logs", ""),
            put_request("/photos?logging", logging_xml),
            TestRequest::new("GET", "/photos", ALICE),
        ] {
            assert!(request.send(server.address).await.status.is_success());
        }
        set_deny_policy(
            &model,
            "logs",
            json!("*"),
            "s3:PutObject",
            condition.clone(),
        )
        .await;
        // A gateway delivers its pending bucket access logs when it stops.
        server.stop().await;
        assert_eq!(
            model.object_and_upload_counts().0,
            expected_log_object_count,
            "{condition}"
        );
    }
}

#[tokio::test]
async fn stored_policy_statements_that_can_never_match_are_reported() {
    let model = native_front::model_with_bucket().await;
    let alice_principal = json!({"AWS": "arn:aws:iam::000000000000:user/ALICE"});
    for (principal, condition, expected_problem_text) in [
        (alice_principal.clone(), json!({}), None),
        (
            json!({"AWS": "arn:aws:iam::000000000000:user/alice"}),
            json!({}),
            Some("user/ALICE"),
        ),
        (
            alice_principal,
            json!({"Bool": {"aws:SecureTransprot": "false"}}),
            Some("aws:securetransprot"),
        ),
    ] {
        set_deny_policy(&model, "photos", principal, "s3:GetObject", condition).await;
        let findings = policy_check::lint_stored_policies(&model.config());
        assert_eq!(
            findings.len(),
            usize::from(expected_problem_text.is_some()),
            "{findings:?}"
        );
        for ((policy_name, finding), expected_problem_text) in
            findings.iter().zip(expected_problem_text)
        {
            assert!(
                policy_name.ends_with("photos")
                    && finding.is_deny
                    && finding.problem.contains(expected_problem_text),
                "{findings:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_rename_is_rejected_if_it_would_escape_a_deny_policy() {
    let model = native_front::model_with_bucket().await;
    model.add_user("ROOT", "root-secret-key", true);
    set_deny_policy(
        &model,
        "photos",
        json!({"AWS": "arn:aws:iam::000000000000:user/BOB"}),
        "s3:GetObject",
        json!({}),
    )
    .await;
    let server = ModelServer::start_with_model(model, HttpConfig::default()).await;
    let rename_form = "Action=UpdateUser&Version=2010-05-08&UserName=BOB&NewUserName=robert";
    let request = TestRequest::new("POST", "/", ("ROOT", "root-secret-key"))
        .body(rename_form)
        .service("iam");
    let response = request
        .header("content-type", "application/x-www-form-urlencoded")
        .send(server.address)
        .await;
    assert_eq!(response.code(), "InvalidInput", "{}", response.text());
    assert!(response.text().contains("photos"));
    server.stop().await;
}

#[test]
fn principal_ids_are_stored_only_at_feature_level_4_or_higher() {
    let principal_ids = PrincipalIds::from([(
        "arn:aws:iam::000000000000:user/alice".to_owned(),
        "AIDA1".to_owned(),
    )]);
    let policy = StoredPolicy {
        text: "{ }",
        principal_ids,
    };
    assert_eq!(policy.to_document(Level(3)), "{ }");
    let settings = BucketSettings {
        documents: [(POLICY_DOCUMENT.to_owned(), policy.to_document(Level(4)))].into(),
        ..BucketSettings::default()
    };
    let stored_policy = StoredPolicy::from_settings(&settings).unwrap();
    assert_eq!(
        (stored_policy.text, stored_policy.principal_ids),
        (policy.text, policy.principal_ids)
    );
}
