//! Tests encryption at rest as clients see it. Some tests use a real cluster. The others use the
//! in-memory `Model` backend, which stores each object's encryption attributes.

use crate::native_cluster::buffer_from_bytes;
use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::spawn_http_server;
use crate::support::harness::Cluster;
use crate::support::model::Model;
use crate::support::rdma_front::RdmaTestServer;
use crate::support::{ALICE, ModelServer, scripts};
use hyper::StatusCode;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use tenfour_client::native::{CompleteOptions, Error, GetOptions, PutOptions};
use tenfour_encryption::DataKey;
use tenfour_gateway::GatewayConfig;
use tenfour_kms::KeysConfig;
use tenfour_kms::master::MasterKeys;
use tenfour_kms::store::update_keyring;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_ops::Backend as _;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_rdma::Provider;
use tenfour_s3::{HttpConfig, TrustedProxies};
use tenfour_types::Headers;
use tenfour_types::native::NamedPart;

const SSE_HEADER: &str = "x-amz-server-side-encryption";
const SSE_KEY_ID_HEADER: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CHECKSUM_MODE_HEADER: (&str, &str) = ("x-amz-checksum-mode", "ENABLED");

/// The `KEY_*` constants are JSON documents that describe the default KMS key, one for each state.
/// A restricted key can be used only if a policy explicitly allows it.
const KEY_ENABLED: &str = r#"{"id":"default"}"#;
const KEY_DISABLED: &str = r#"{"id":"default","state":"disabled"}"#;
const KEY_PENDING_DELETION: &str = r#"{"id":"default","state":"pending-deletion"}"#;
const KEY_RESTRICTED: &str = r#"{"id":"default","restricted":true}"#;

async fn start_server_with_bucket(
    encryption_settings: EncryptionSettings,
    trusted_proxies: TrustedProxies,
) -> ModelServer {
    let model = Model::with_master_key(encryption_settings);
    model.add_user(ALICE.0, ALICE.1, false);
    let model_server = ModelServer::start_with_model(
        model,
        HttpConfig {
            trusted_proxies,
            ..HttpConfig::default()
        },
    )
    .await;
    let create_response = TestRequest::new("PUT", "/photos", ALICE)
        .send(model_server.address)
        .await;
    assert_eq!(
        create_response.status,
        StatusCode::OK,
        "{}",
        create_response.text()
    );
    model_server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encryption_matches_s3_for_boto3_and_aws_cli() {
    run_script_with_keys("s3_encryption.py", "awscli, boto3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_match_s3_for_boto3_and_opendal() {
    run_script_with_keys("s3_append.py", "awscli, boto3, opendal").await;
}

/// Runs a script against a cluster that supports every kind of encryption.
async fn run_script_with_keys(script_name: &str, python_modules: &str) {
    if !scripts::python_has_modules(python_modules) {
        return;
    }
    let cluster = Cluster::start_small().await;
    let user = User {
        access_key: ALICE.0.into(),
        secret_key: ALICE.1.into(),
        display_name: ALICE.0.into(),
        enabled: true,
        root: false,
    };
    cluster
        .run_cluster_command(ClusterCommand::PutUser { user })
        .await;
    let master_keys = MasterKeys::from_single_key(&DataKey::random());
    let config = GatewayConfig {
        keys: KeysConfig {
            master_keys,
            ..KeysConfig::default()
        },
        encryption: EncryptionSettings {
            allow_sse_c_over_http: true,
            ..EncryptionSettings::default()
        },
        ..cluster.gateway_config()
    };
    let gateway = cluster.start_gateway_with(config).await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    scripts::run_python_script(
        script_name,
        &[&format!("http://{address}"), ALICE.0, ALICE.1],
    )
    .await;
    server_task.abort();
    gateway.shutdown().await;
}

/// Replaces Alice's IAM policy with one that allows only `actions` on the KMS key `orders`.
async fn allow_alice_kms_actions(address: SocketAddr, actions: &[&str]) {
    let resource = "arn:aws:kms:us-east-1:000000000000:key/orders";
    let statement = json!({ "Effect": "Allow", "Action": actions, "Resource": resource });
    let policy = json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
    let encoded_policy = policy.replace('"', "%22").replace(' ', "%20");
    let form = format!(
        "Version=2010-05-08&Action=PutUserPolicy&UserName=alice&PolicyName=keys&PolicyDocument={encoded_policy}"
    );
    let request = TestRequest::new("POST", "/", ("root", "secret"))
        .body(form)
        .service("iam");
    let response = request
        .header("content-type", "application/x-www-form-urlencoded")
        .send(address)
        .await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_key_requires_policy_permission() {
    let cluster = Cluster::start_small().await;
    let user = User {
        access_key: ALICE.0.into(),
        secret_key: ALICE.1.into(),
        display_name: "alice".into(),
        enabled: true,
        root: false,
    };
    cluster
        .run_cluster_command(ClusterCommand::PutUser { user })
        .await;
    let master_keys = MasterKeys::from_single_key(&DataKey::random());
    let keys_config = KeysConfig {
        master_keys: master_keys.clone(),
        ..KeysConfig::default()
    };
    let gateway = cluster
        .start_gateway_with(GatewayConfig {
            keys: keys_config,
            ..cluster.gateway_config()
        })
        .await;
    let (address, server_task) = spawn_http_server(&gateway).await;
    for key_id in ["orders", "open"] {
        update_keyring(gateway.metadata(), |keyring| {
            keyring.changes_to_create_key(&master_keys, key_id, "", 1)
        })
        .await
        .unwrap();
    }
    let send_for_status = async |method, path: &str, kms_key_id_or_empty: &str| {
        let request = TestRequest::new(method, path, ALICE);
        let request = if kms_key_id_or_empty.is_empty() {
            request
        } else {
            request
                .header(SSE_HEADER, "aws:kms")
                .header(SSE_KEY_ID_HEADER, kms_key_id_or_empty)
        };
        let is_object_put = method == "PUT" && path != "/shop";
        request
            .body(if is_object_put { "hello" } else { "" })
            .send(address)
            .await
            .status
            .as_u16()
    };
    assert_eq!(send_for_status("PUT", "/shop", "").await, 200);
    assert_eq!(
        (
            send_for_status("PUT", "/shop/a", "orders").await,
            send_for_status("GET", "/shop/a", "").await
        ),
        (200, 200)
    );
    update_keyring(gateway.metadata(), |keyring| {
        Ok(keyring.changes_to_store_key(&keyring.find("orders")?.with_restricted(true)))
    })
    .await
    .unwrap();
    let put_and_get_statuses = async || {
        (
            send_for_status("PUT", "/shop/b", "orders").await,
            send_for_status("GET", "/shop/a", "").await,
        )
    };
    assert_eq!(
        put_and_get_statuses().await,
        (403, 403),
        "owning the bucket must not grant access to a restricted key"
    );
    assert_eq!(
        send_for_status("HEAD", "/shop/a", "").await,
        200,
        "HEAD should not need permission to use the KMS key"
    );
    assert_eq!(
        (
            send_for_status("PUT", "/shop/c", "open").await,
            send_for_status("GET", "/shop/c", "").await
        ),
        (200, 200)
    );
    allow_alice_kms_actions(address, &["kms:GenerateDataKey"]).await;
    assert_eq!(put_and_get_statuses().await, (200, 403));
    allow_alice_kms_actions(address, &["kms:Decrypt"]).await;
    assert_eq!(put_and_get_statuses().await, (403, 200));
    // Multipart uploads need both `kms:GenerateDataKey` and `kms:Decrypt`.
    let create_upload_request = || {
        TestRequest::new("POST", "/shop/d?uploads", ALICE)
            .header(SSE_HEADER, "aws:kms")
            .header(SSE_KEY_ID_HEADER, "orders")
    };
    let head_request = TestRequest::new("HEAD", "/shop/a", ALICE)
        .header(CHECKSUM_MODE_HEADER.0, CHECKSUM_MODE_HEADER.1);
    assert_eq!(head_request.send(address).await.status, StatusCode::OK);
    assert_eq!(
        create_upload_request().send(address).await.status,
        StatusCode::FORBIDDEN
    );
    allow_alice_kms_actions(address, &["kms:Decrypt", "kms:GenerateDataKey"]).await;
    let create_response_body = create_upload_request().send(address).await.text();
    let upload_id = create_response_body
        .split_once("<UploadId>")
        .and_then(|(_, rest)| rest.split_once('<'))
        .unwrap()
        .0;
    let part_path = format!("/shop/d?partNumber=1&uploadId={upload_id}");
    let part_response = TestRequest::new("PUT", &part_path, ALICE)
        .body("hello")
        .send(address)
        .await;
    let complete_request =
        build_complete_request(&format!("/shop/d?uploadId={upload_id}"), &part_response);
    assert_eq!(
        send_for_status("GET", &complete_request.path, "").await,
        200
    );
    allow_alice_kms_actions(address, &["kms:GenerateDataKey"]).await;
    assert_eq!(
        (
            send_for_status("PUT", &part_path, "").await,
            send_for_status("GET", &complete_request.path, "").await
        ),
        (403, 403)
    );
    assert_eq!(
        head_request.send(address).await.status,
        StatusCode::FORBIDDEN,
        "checksums reveal information about the data, so they must require kms:Decrypt"
    );
    assert_eq!(complete_request.send(address).await.code(), "AccessDenied");
    allow_alice_kms_actions(address, &["kms:Decrypt", "kms:GenerateDataKey"]).await;
    let complete_response = complete_request.send(address).await;
    assert_eq!(
        (complete_response.status, complete_response.code().as_str()),
        (StatusCode::OK, ""),
        "{}",
        complete_response.text()
    );
    assert_eq!(send_for_status("GET", "/shop/d", "").await, 200);
    server_task.abort();
    gateway.shutdown().await;
}

/// Builds the request that completes a one-part upload.
fn build_complete_request(path: &str, part_response: &TestResponse) -> TestRequest {
    let etag = part_response.headers["etag"].to_str().unwrap();
    let part_xml = format!("<Part><ETag>{etag}</ETag><PartNumber>1</PartNumber></Part>");
    let part_list_xml = format!("<CompleteMultipartUpload>{part_xml}</CompleteMultipartUpload>");
    TestRequest::new("POST", path, ALICE).body(part_list_xml)
}

/// Starts an SSE-KMS upload with one part, and returns the request that completes it.
async fn prepare_one_part_upload(address: SocketAddr) -> TestRequest {
    let create_response = TestRequest::new("POST", "/photos/parts?uploads", ALICE)
        .header(SSE_HEADER, "aws:kms")
        .send(address)
        .await;
    let create_response_body = create_response.text();
    let upload_id = create_response_body
        .split_once("<UploadId>")
        .and_then(|(_, rest)| rest.split_once('<'))
        .unwrap()
        .0;
    let path = format!("/photos/parts?uploadId={upload_id}");
    let part_response = TestRequest::new("PUT", &format!("{path}&partNumber=1"), ALICE)
        .body("hello")
        .send(address)
        .await;
    build_complete_request(&path, &part_response)
}

/// Replaces the JSON document that describes the default KMS key. The server sees the change at its
/// next configuration refresh.
fn set_default_key_document(model: &Model, key_document: &str) {
    model.update_config(|config| {
        let documents = &mut Arc::make_mut(&mut config.identities).documents;
        documents.insert("key/default".to_owned(), key_document.to_owned());
    });
}

#[tokio::test]
async fn reading_checksums_requires_usable_kms_key() {
    const ATTRIBUTES_HEADER: &str = "x-amz-object-attributes";
    let model_server =
        start_server_with_bucket(EncryptionSettings::default(), TrustedProxies::default()).await;
    let put_request = TestRequest::new("PUT", "/photos/k", ALICE)
        .header(SSE_HEADER, "aws:kms")
        .body("hello");
    assert_eq!(
        put_request.send(model_server.address).await.status,
        StatusCode::OK
    );
    let list_parts_path = prepare_one_part_upload(model_server.address).await.path;
    let status_with_header = async |method, path: &str, header: (&str, &str)| {
        let request = TestRequest::new(method, path, ALICE).header(header.0, header.1);
        request.send(model_server.address).await.status.as_u16()
    };
    let fetch_statuses = async || {
        let key_dependent_statuses = [
            status_with_header("GET", "/photos/k", CHECKSUM_MODE_HEADER).await,
            status_with_header("HEAD", "/photos/k", CHECKSUM_MODE_HEADER).await,
            status_with_header(
                "GET",
                "/photos/k?attributes",
                (ATTRIBUTES_HEADER, "Checksum"),
            )
            .await,
            status_with_header(
                "GET",
                "/photos/k?attributes",
                (ATTRIBUTES_HEADER, "ObjectParts"),
            )
            .await,
            status_with_header("GET", &list_parts_path, ("accept", "*/*")).await,
        ];
        let key_independent_statuses = [
            status_with_header("HEAD", "/photos/k", ("accept", "*/*")).await,
            status_with_header(
                "GET",
                "/photos/k?attributes",
                (ATTRIBUTES_HEADER, "ObjectSize"),
            )
            .await,
        ];
        (key_dependent_statuses, key_independent_statuses)
    };
    assert_eq!(fetch_statuses().await, ([200; 5], [200; 2]));
    for (key_document, expected_status) in [
        (KEY_RESTRICTED, 403),
        (KEY_DISABLED, 400),
        (KEY_PENDING_DELETION, 400),
        (KEY_ENABLED, 200),
    ] {
        set_default_key_document(&model_server.model, key_document);
        model_server.model.refresh_config().await.unwrap();
        assert_eq!(
            fetch_statuses().await,
            ([expected_status; 5], [200; 2]),
            "{key_document}"
        );
    }
    model_server.stop().await;
}

#[tokio::test]
async fn upload_cannot_complete_while_its_kms_key_is_unusable() {
    let model_server =
        start_server_with_bucket(EncryptionSettings::default(), TrustedProxies::default()).await;
    let complete_request = prepare_one_part_upload(model_server.address).await;
    let try_complete = async || {
        let response = complete_request.send(model_server.address).await;
        (response.status.as_u16(), response.code())
    };
    let assert_completion_rejected = async |expected_status: u16, expected_code: &str| {
        assert_eq!(
            try_complete().await,
            (expected_status, expected_code.to_owned())
        );
        assert_eq!(
            model_server.model.object_and_upload_counts(),
            (0, 1),
            "{expected_code}"
        );
    };
    // The gateway's cached configuration still shows the key as enabled, so the request passes the
    // gateway's check. The commit is then rejected, because the cached configuration is stale.
    set_default_key_document(&model_server.model, KEY_DISABLED);
    assert_completion_rejected(503, "ServiceUnavailable").await;
    for (key_document, expected_status, expected_code) in [
        (KEY_DISABLED, 400, "KMS.DisabledException"),
        (KEY_PENDING_DELETION, 400, "KMS.DisabledException"),
        (KEY_RESTRICTED, 403, "AccessDenied"),
    ] {
        set_default_key_document(&model_server.model, key_document);
        model_server.model.refresh_config().await.unwrap();
        assert_completion_rejected(expected_status, expected_code).await;
    }
    set_default_key_document(&model_server.model, KEY_ENABLED);
    model_server.model.refresh_config().await.unwrap();
    set_default_key_document(&model_server.model, KEY_RESTRICTED);
    assert_completion_rejected(403, "AccessDenied").await;
    set_default_key_document(&model_server.model, KEY_ENABLED);
    model_server.model.refresh_config().await.unwrap();
    assert_eq!(
        (
            try_complete().await,
            model_server.model.object_and_upload_counts()
        ),
        ((200, String::new()), (1, 0))
    );
    set_default_key_document(&model_server.model, KEY_DISABLED);
    model_server.model.refresh_config().await.unwrap();
    assert_eq!(
        try_complete().await,
        (200, String::new()),
        "retrying an already completed upload must succeed even if its key is disabled"
    );
    model_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusable_kms_key_hides_checksums_and_blocks_upload_completion_over_rdma() {
    let model = Model::with_master_key(EncryptionSettings::default());
    model.add_user(ALICE.0, ALICE.1, false);
    model.refresh_config().await.unwrap();
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    let client = rdma_server.connect_client(Provider::Tcp, ALICE).await;
    client.create_bucket("photos").await.unwrap();
    let headers = Headers(vec![(SSE_HEADER.to_owned(), "aws:kms".to_owned())]);
    let body_buffer = buffer_from_bytes(&client, b"hello").await;
    let options = PutOptions {
        headers: headers.clone(),
        ..PutOptions::default()
    };
    client
        .put_object("photos", "k", &body_buffer, &options)
        .await
        .unwrap();
    let upload_id = client
        .create_upload("photos", "parts", &headers, None)
        .await
        .unwrap();
    let part_result = client
        .upload_part(
            "photos",
            "parts",
            &upload_id,
            1,
            &body_buffer,
            &PutOptions::default(),
        )
        .await;
    let parts = [NamedPart {
        number: 1,
        etag: part_result.unwrap().etag,
        checksum: None,
    }];
    for (key_document, expected_checksum_count, expected_error_code) in [
        (KEY_RESTRICTED, 0, Some("AccessDenied")),
        (KEY_DISABLED, 0, Some("KMS.DisabledException")),
        (KEY_ENABLED, 1, None),
    ] {
        set_default_key_document(&model, key_document);
        model.refresh_config().await.unwrap();
        let head_output = client
            .head_object("photos", "k", &GetOptions::default())
            .await
            .unwrap();
        assert_eq!(
            (head_output.object.size, head_output.object.checksums.len()),
            (5, expected_checksum_count),
            "{key_document}"
        );
        let complete_result = client
            .complete_upload(
                "photos",
                "parts",
                &upload_id,
                &parts,
                &CompleteOptions::default(),
            )
            .await;
        assert_eq!(
            complete_result.as_ref().err().and_then(Error::code),
            expected_error_code,
            "{key_document}: {complete_result:?}"
        );
    }
    drop((client, body_buffer));
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

#[tokio::test]
async fn customer_key_is_rejected_without_tls() {
    let model_server =
        start_server_with_bucket(EncryptionSettings::default(), TrustedProxies::default()).await;
    let put_request = TestRequest::new("PUT", "/photos/k", ALICE)
        .header(&format!("{SSE_HEADER}-customer-key"), "k")
        .body("hello");
    let error_response = put_request.send(model_server.address).await;
    assert_eq!(
        (error_response.status, error_response.code().as_str()),
        (StatusCode::BAD_REQUEST, "InvalidRequest")
    );
    assert!(
        error_response
            .text()
            .contains("must be made over a secure connection"),
        "{}",
        error_response.text()
    );
    assert_eq!(model_server.model.object_and_upload_counts(), (0, 0));
    model_server.stop().await;
}

#[tokio::test]
async fn customer_key_is_accepted_behind_trusted_tls_proxy() {
    let trusted_proxies = TrustedProxies::new(&["127.0.0.0/8"], true).unwrap();
    let model_server =
        start_server_with_bucket(EncryptionSettings::default(), trusted_proxies).await;
    for (scheme, expected_status) in [("https", StatusCode::OK), ("http", StatusCode::BAD_REQUEST)]
    {
        let put_request = TestRequest::new("PUT", "/photos/k", ALICE)
            .header("x-forwarded-proto", scheme)
            .header(&format!("{SSE_HEADER}-customer-algorithm"), "AES256")
            .header(
                &format!("{SSE_HEADER}-customer-key"),
                "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
            )
            .header(
                &format!("{SSE_HEADER}-customer-key-md5"),
                "cLyPS3KoaSFGi/joRB3OUQ==",
            )
            .body("hello");
        let response = put_request.send(model_server.address).await;
        assert_eq!(
            response.status,
            expected_status,
            "{scheme}: {}",
            response.text()
        );
    }
    model_server.stop().await;
}

#[tokio::test]
async fn gateway_default_encryption_applies_to_new_objects() {
    let settings = EncryptionSettings {
        encrypt_by_default: true,
        ..EncryptionSettings::default()
    };
    let model_server = start_server_with_bucket(settings, TrustedProxies::default()).await;
    let config_response = TestRequest::new("GET", "/photos?encryption", ALICE)
        .send(model_server.address)
        .await;
    assert!(
        config_response
            .text()
            .contains("<SSEAlgorithm>AES256</SSEAlgorithm>"),
        "{}",
        config_response.text()
    );
    let put_response = TestRequest::new("PUT", "/photos/k", ALICE)
        .body("hello")
        .send(model_server.address)
        .await;
    assert_eq!(put_response.headers[SSE_HEADER], "AES256");
    let get_response = TestRequest::new("GET", "/photos/k", ALICE)
        .send(model_server.address)
        .await;
    assert_eq!(
        (
            get_response.headers[SSE_HEADER].to_str().unwrap(),
            get_response.text().as_str()
        ),
        ("AES256", "hello")
    );
    model_server.stop().await;
}
