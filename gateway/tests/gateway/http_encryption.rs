//! Encryption at rest as clients see it, over the reference model (which stores the objects'
//! encryption attributes) and over a real cluster.

use crate::native_cluster::body;
use crate::support::client::{TestRequest, TestResponse};
use crate::support::front::serve;
use crate::support::harness::Cluster;
use crate::support::model::Model;
use crate::support::rdma_front::RdmaFront;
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
use tenfour_kms::store::change;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_ops::Backend as _;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_rdma::Provider;
use tenfour_s3::{HttpConfig, Proxies};
use tenfour_types::Headers;
use tenfour_types::native::NamedPart;

const SSE: &str = "x-amz-server-side-encryption";
const SSE_KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CHECKSUM_MODE: (&str, &str) = ("x-amz-checksum-mode", "ENABLED");

/// Key documents for each state of the default key.
const ENABLED: &str = r#"{"id":"default"}"#;
const DISABLED: &str = r#"{"id":"default","state":"disabled"}"#;
const PENDING_DELETION: &str = r#"{"id":"default","state":"pending-deletion"}"#;
const RESTRICTED: &str = r#"{"id":"default","restricted":true}"#;

async fn server(encryption: EncryptionSettings, proxies: Proxies) -> ModelServer {
    let model = Model::with_keys(encryption);
    model.add_user(ALICE.0, ALICE.1, false);
    let model_server = ModelServer::with_model(
        model,
        HttpConfig {
            proxies,
            ..HttpConfig::default()
        },
    )
    .await;
    let created = TestRequest::new("PUT", "/photos", ALICE)
        .send(model_server.address)
        .await;
    assert_eq!(created.status, StatusCode::OK, "{}", created.text());
    model_server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encryption_matches_s3_for_boto3_and_aws_cli() {
    if !scripts::python_has_modules("awscli, boto3") {
        return;
    }
    let cluster = Cluster::start(14, 1).await;
    let user = User {
        access_key: ALICE.0.into(),
        secret_key: ALICE.1.into(),
        display_name: ALICE.0.into(),
        enabled: true,
        root: false,
    };
    cluster.command(ClusterCommand::PutUser { user }).await;
    let masters = MasterKeys::single(&DataKey::random());
    let config = GatewayConfig {
        keys: KeysConfig {
            masters,
            ..KeysConfig::default()
        },
        encryption: EncryptionSettings {
            allow_sse_c_over_http: true,
            ..EncryptionSettings::default()
        },
        ..cluster.gateway_config()
    };
    let gateway = cluster.gateway_with(config).await;
    let (address, server_task) = serve(&gateway).await;
    scripts::run(
        "s3_encryption.py",
        &[&format!("http://{address}"), ALICE.0, ALICE.1],
    )
    .await;
    server_task.abort();
    gateway.shutdown().await;
}

/// Allows alice these actions on the key `orders`.
async fn allow(address: SocketAddr, actions: &[&str]) {
    let resource = "arn:aws:kms:us-east-1:000000000000:key/orders";
    let statement = json!({ "Effect": "Allow", "Action": actions, "Resource": resource });
    let policy = json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
    let policy = policy.replace('"', "%22").replace(' ', "%20");
    let form = format!(
        "Version=2010-05-08&Action=PutUserPolicy&UserName=alice&PolicyName=keys&PolicyDocument={policy}"
    );
    let call = TestRequest::new("POST", "/", ("root", "secret"))
        .body(form)
        .service("iam");
    let response = call
        .header("content-type", "application/x-www-form-urlencoded")
        .send(address)
        .await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_key_requires_policy_permission() {
    let cluster = Cluster::start(14, 1).await;
    let user = User {
        access_key: ALICE.0.into(),
        secret_key: ALICE.1.into(),
        display_name: "alice".into(),
        enabled: true,
        root: false,
    };
    cluster.command(ClusterCommand::PutUser { user }).await;
    let masters = MasterKeys::single(&DataKey::random());
    let keys = KeysConfig {
        masters: masters.clone(),
        ..KeysConfig::default()
    };
    let gateway = cluster
        .gateway_with(GatewayConfig {
            keys,
            ..cluster.gateway_config()
        })
        .await;
    let (address, server_task) = serve(&gateway).await;
    for id in ["orders", "open"] {
        change(gateway.metadata(), |ring| ring.create(&masters, id, "", 1))
            .await
            .unwrap();
    }
    let send_with_key = async |method, path: &str, key: &str| {
        let call = TestRequest::new(method, path, ALICE);
        let call = if key.is_empty() {
            call
        } else {
            call.header(SSE, "aws:kms").header(SSE_KEY, key)
        };
        let is_object = method == "PUT" && path != "/shop";
        call.body(if is_object { "hello" } else { "" })
            .send(address)
            .await
            .status
            .as_u16()
    };
    assert_eq!(send_with_key("PUT", "/shop", "").await, 200);
    assert_eq!(
        (
            send_with_key("PUT", "/shop/a", "orders").await,
            send_with_key("GET", "/shop/a", "").await
        ),
        (200, 200)
    );
    change(gateway.metadata(), |ring| {
        Ok(ring.put(&ring.find("orders")?.restricted(true)))
    })
    .await
    .unwrap();
    let put_and_get = async || {
        (
            send_with_key("PUT", "/shop/b", "orders").await,
            send_with_key("GET", "/shop/a", "").await,
        )
    };
    assert_eq!(
        put_and_get().await,
        (403, 403),
        "owning the bucket is not enough"
    );
    assert_eq!(
        send_with_key("HEAD", "/shop/a", "").await,
        200,
        "HEAD needs no key"
    );
    assert_eq!(
        (
            send_with_key("PUT", "/shop/c", "open").await,
            send_with_key("GET", "/shop/c", "").await
        ),
        (200, 200)
    );
    allow(address, &["kms:GenerateDataKey"]).await;
    assert_eq!(put_and_get().await, (200, 403));
    allow(address, &["kms:Decrypt"]).await;
    assert_eq!(put_and_get().await, (403, 200));
    // Multipart uploads need both permissions.
    let create_upload_call = || {
        TestRequest::new("POST", "/shop/d?uploads", ALICE)
            .header(SSE, "aws:kms")
            .header(SSE_KEY, "orders")
    };
    let head = TestRequest::new("HEAD", "/shop/a", ALICE).header(CHECKSUM_MODE.0, CHECKSUM_MODE.1);
    assert_eq!(head.send(address).await.status, StatusCode::OK);
    assert_eq!(
        create_upload_call().send(address).await.status,
        StatusCode::FORBIDDEN
    );
    allow(address, &["kms:Decrypt", "kms:GenerateDataKey"]).await;
    let create_response = create_upload_call().send(address).await.text();
    let id = create_response
        .split_once("<UploadId>")
        .and_then(|(_, rest)| rest.split_once('<'))
        .unwrap()
        .0;
    let part = format!("/shop/d?partNumber=1&uploadId={id}");
    let stored = TestRequest::new("PUT", &part, ALICE)
        .body("hello")
        .send(address)
        .await;
    let complete = complete_call(&format!("/shop/d?uploadId={id}"), &stored);
    assert_eq!(send_with_key("GET", &complete.path, "").await, 200);
    allow(address, &["kms:GenerateDataKey"]).await;
    assert_eq!(
        (
            send_with_key("PUT", &part, "").await,
            send_with_key("GET", &complete.path, "").await
        ),
        (403, 403)
    );
    assert_eq!(
        head.send(address).await.status,
        StatusCode::FORBIDDEN,
        "checksums reveal information about the data"
    );
    assert_eq!(complete.send(address).await.code(), "AccessDenied");
    allow(address, &["kms:Decrypt", "kms:GenerateDataKey"]).await;
    let complete_response = complete.send(address).await;
    assert_eq!(
        (complete_response.status, complete_response.code().as_str()),
        (StatusCode::OK, ""),
        "{}",
        complete_response.text()
    );
    assert_eq!(send_with_key("GET", "/shop/d", "").await, 200);
    server_task.abort();
    gateway.shutdown().await;
}

/// Builds the request that completes a one-part upload.
fn complete_call(path: &str, part: &TestResponse) -> TestRequest {
    let etag = part.headers["etag"].to_str().unwrap();
    let part_xml = format!("<Part><ETag>{etag}</ETag><PartNumber>1</PartNumber></Part>");
    let list = format!("<CompleteMultipartUpload>{part_xml}</CompleteMultipartUpload>");
    TestRequest::new("POST", path, ALICE).body(list)
}

/// Starts an SSE-KMS upload with one part, and returns the request that completes it.
async fn upload(address: SocketAddr) -> TestRequest {
    let create_response = TestRequest::new("POST", "/photos/parts?uploads", ALICE)
        .header(SSE, "aws:kms")
        .send(address)
        .await;
    let create_response = create_response.text();
    let id = create_response
        .split_once("<UploadId>")
        .and_then(|(_, rest)| rest.split_once('<'))
        .unwrap()
        .0;
    let path = format!("/photos/parts?uploadId={id}");
    let part = TestRequest::new("PUT", &format!("{path}&partNumber=1"), ALICE)
        .body("hello")
        .send(address)
        .await;
    complete_call(&path, &part)
}

/// Changes the default key. Gateways see the change on their next refresh.
fn set_key(model: &Model, document: &str) {
    model.update_config(|config| {
        let documents = &mut Arc::make_mut(&mut config.identities).documents;
        documents.insert("key/default".to_owned(), document.to_owned());
    });
}

#[tokio::test]
async fn reading_checksums_requires_the_key() {
    const ATTRIBUTES_HEADER: &str = "x-amz-object-attributes";
    let model_server = server(EncryptionSettings::default(), Proxies::default()).await;
    let put = TestRequest::new("PUT", "/photos/k", ALICE)
        .header(SSE, "aws:kms")
        .body("hello");
    assert_eq!(put.send(model_server.address).await.status, StatusCode::OK);
    let parts = upload(model_server.address).await.path;
    let status_with_header = async |method, path: &str, header: (&str, &str)| {
        let call = TestRequest::new(method, path, ALICE).header(header.0, header.1);
        call.send(model_server.address).await.status.as_u16()
    };
    let responses = async || {
        let key_required_statuses = [
            status_with_header("GET", "/photos/k", CHECKSUM_MODE).await,
            status_with_header("HEAD", "/photos/k", CHECKSUM_MODE).await,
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
            status_with_header("GET", &parts, ("accept", "*/*")).await,
        ];
        let no_key_statuses = [
            status_with_header("HEAD", "/photos/k", ("accept", "*/*")).await,
            status_with_header(
                "GET",
                "/photos/k?attributes",
                (ATTRIBUTES_HEADER, "ObjectSize"),
            )
            .await,
        ];
        (key_required_statuses, no_key_statuses)
    };
    assert_eq!(responses().await, ([200; 5], [200; 2]));
    for (key, status) in [
        (RESTRICTED, 403),
        (DISABLED, 400),
        (PENDING_DELETION, 400),
        (ENABLED, 200),
    ] {
        set_key(&model_server.model, key);
        model_server.model.refresh_config().await.unwrap();
        assert_eq!(responses().await, ([status; 5], [200; 2]), "{key}");
    }
    model_server.stop().await;
}

#[tokio::test]
async fn upload_cannot_complete_while_its_key_is_unusable() {
    let model_server = server(EncryptionSettings::default(), Proxies::default()).await;
    let complete = upload(model_server.address).await;
    let response = async || {
        let response = complete.send(model_server.address).await;
        (response.status.as_u16(), response.code())
    };
    let assert_rejected = async |status: u16, code: &str| {
        assert_eq!(response().await, (status, code.to_owned()));
        assert_eq!(model_server.model.counts(), (0, 1), "{code}");
    };
    // The gateway's cached configuration is stale, but the commit sees the change.
    set_key(&model_server.model, DISABLED);
    assert_rejected(503, "ServiceUnavailable").await;
    for (key, status, code) in [
        (DISABLED, 400, "KMS.DisabledException"),
        (PENDING_DELETION, 400, "KMS.DisabledException"),
        (RESTRICTED, 403, "AccessDenied"),
    ] {
        set_key(&model_server.model, key);
        model_server.model.refresh_config().await.unwrap();
        assert_rejected(status, code).await;
    }
    set_key(&model_server.model, ENABLED);
    model_server.model.refresh_config().await.unwrap();
    set_key(&model_server.model, RESTRICTED);
    assert_rejected(403, "AccessDenied").await;
    set_key(&model_server.model, ENABLED);
    model_server.model.refresh_config().await.unwrap();
    assert_eq!(
        (response().await, model_server.model.counts()),
        ((200, String::new()), (1, 0))
    );
    set_key(&model_server.model, DISABLED);
    model_server.model.refresh_config().await.unwrap();
    assert_eq!(
        response().await,
        (200, String::new()),
        "the upload was already completed"
    );
    model_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusable_key_blocks_checksums_and_completion_over_rdma() {
    let model = Model::with_keys(EncryptionSettings::default());
    model.add_user(ALICE.0, ALICE.1, false);
    model.refresh_config().await.unwrap();
    let listener = RdmaFront::open(model.clone(), |_| {}).await;
    let client = listener.client(Provider::Tcp, ALICE).await;
    client.create_bucket("photos").await.unwrap();
    let headers = Headers(vec![(SSE.to_owned(), "aws:kms".to_owned())]);
    let content = body(&client, b"hello").await;
    let options = PutOptions {
        headers: headers.clone(),
        ..PutOptions::default()
    };
    client
        .put_object("photos", "k", &content, &options)
        .await
        .unwrap();
    let upload = client
        .create_upload("photos", "parts", &headers, None)
        .await
        .unwrap();
    let part = client
        .upload_part(
            "photos",
            "parts",
            &upload,
            1,
            &content,
            &PutOptions::default(),
        )
        .await;
    let parts = [NamedPart {
        number: 1,
        etag: part.unwrap().etag,
        checksum: None,
    }];
    for (key, checksums, code) in [
        (RESTRICTED, 0, Some("AccessDenied")),
        (DISABLED, 0, Some("KMS.DisabledException")),
        (ENABLED, 1, None),
    ] {
        set_key(&model, key);
        model.refresh_config().await.unwrap();
        let head = client
            .head_object("photos", "k", &GetOptions::default())
            .await
            .unwrap();
        assert_eq!(
            (head.object.size, head.object.checksums.len()),
            (5, checksums),
            "{key}"
        );
        let complete_response = client
            .complete_upload(
                "photos",
                "parts",
                &upload,
                &parts,
                &CompleteOptions::default(),
            )
            .await;
        assert_eq!(
            complete_response.as_ref().err().and_then(Error::code),
            code,
            "{key}: {complete_response:?}"
        );
    }
    drop((client, content));
    listener.wait_until_empty().await;
    listener.stop().await;
}

#[tokio::test]
async fn customer_key_is_rejected_without_tls() {
    let model_server = server(EncryptionSettings::default(), Proxies::default()).await;
    let put = TestRequest::new("PUT", "/photos/k", ALICE)
        .header(&format!("{SSE}-customer-key"), "k")
        .body("hello");
    let rejected = put.send(model_server.address).await;
    assert_eq!(
        (rejected.status, rejected.code().as_str()),
        (StatusCode::BAD_REQUEST, "InvalidRequest")
    );
    assert!(
        rejected
            .text()
            .contains("must be made over a secure connection"),
        "{}",
        rejected.text()
    );
    assert_eq!(model_server.model.counts(), (0, 0));
    model_server.stop().await;
}

#[tokio::test]
async fn customer_key_is_accepted_behind_trusted_tls_proxy() {
    let proxies = Proxies::new(&["127.0.0.0/8"], true).unwrap();
    let model_server = server(EncryptionSettings::default(), proxies).await;
    for (scheme, status) in [("https", StatusCode::OK), ("http", StatusCode::BAD_REQUEST)] {
        let put = TestRequest::new("PUT", "/photos/k", ALICE)
            .header("x-forwarded-proto", scheme)
            .header(&format!("{SSE}-customer-algorithm"), "AES256")
            .header(
                &format!("{SSE}-customer-key"),
                "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
            )
            .header(
                &format!("{SSE}-customer-key-md5"),
                "cLyPS3KoaSFGi/joRB3OUQ==",
            )
            .body("hello");
        let response = put.send(model_server.address).await;
        assert_eq!(response.status, status, "{scheme}: {}", response.text());
    }
    model_server.stop().await;
}

#[tokio::test]
async fn gateway_default_encryption_applies_to_new_objects() {
    let rules = EncryptionSettings {
        by_default: true,
        ..EncryptionSettings::default()
    };
    let model_server = server(rules, Proxies::default()).await;
    let configuration = TestRequest::new("GET", "/photos?encryption", ALICE)
        .send(model_server.address)
        .await;
    assert!(
        configuration
            .text()
            .contains("<SSEAlgorithm>AES256</SSEAlgorithm>"),
        "{}",
        configuration.text()
    );
    let stored = TestRequest::new("PUT", "/photos/k", ALICE)
        .body("hello")
        .send(model_server.address)
        .await;
    assert_eq!(stored.headers[SSE], "AES256");
    let fetched = TestRequest::new("GET", "/photos/k", ALICE)
        .send(model_server.address)
        .await;
    assert_eq!(
        (
            fetched.headers[SSE].to_str().unwrap(),
            fetched.text().as_str()
        ),
        ("AES256", "hello")
    );
    model_server.stop().await;
}
