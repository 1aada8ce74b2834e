//! Tests SSE-C over RDMA. An object written over RDMA can be read over HTTP and vice versa, and
//! customer keys are never sent over an unencrypted connection.

use crate::native_cluster::buffer_with;
use crate::native_front::{ALICE, PROVIDERS, model_with_bucket, store};
use crate::support::client::TestRequest;
use crate::support::front::serve;
use crate::support::harness::{Cluster, pattern};
use crate::support::model::Model;
use crate::support::rdma_front::{RawClient, RdmaTestServer};
use serde_json::{Value, json};
use std::sync::Arc;
use tenfour_client::native::{
    Client, ClientConfig, CompleteOptions, CustomerKey, Error, GetOptions, Headers, NamedPart,
    Precondition, PutOptions, Range, WireEncryption,
};
use tenfour_gateway::GatewayConfig;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_ops::Backend as _;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_ops::requester::POLICY_DOCUMENT;
use tenfour_rdma::Provider;
use tenfour_types::native::{Operation, Read, Request, ToClient, ToGateway};

const ROOT: (&str, &str) = ("root", "secret");
const CUSTOMER_KEY: CustomerKey = CustomerKey([0; 32]);
const ALGORITHM_HEADER: &str = "x-amz-server-side-encryption-customer-algorithm";

async fn connect_with_key(
    config: ClientConfig,
    customer_key: CustomerKey,
) -> Result<Client, Error> {
    Client::connect(ClientConfig {
        customer_key: Some(customer_key),
        ..config
    })
    .await
}

/// Builds an HTTP request with the SSE-C headers for `CUSTOMER_KEY`.
fn sse_c_http_request(method: &'static str, key: &str) -> TestRequest {
    TestRequest::new(method, &format!("/bucket/{key}"), ROOT)
        .header(ALGORITHM_HEADER, "AES256")
        .header(
            "x-amz-server-side-encryption-customer-key",
            "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
        )
        .header(
            "x-amz-server-side-encryption-customer-key-md5",
            "cLyPS3KoaSFGi/joRB3OUQ==",
        )
}

async fn read(
    client: &Client,
    (bucket, key): (&str, &str),
    range: Range,
) -> Result<Vec<u8>, Error> {
    let (destination, options) = (
        client.buffer(6 << 20).await?,
        GetOptions {
            range,
            ..GetOptions::default()
        },
    );
    let (buffer, result) = client.get_object(bucket, key, destination, &options).await;
    Ok(buffer.unwrap()[..result?.bytes].to_vec())
}

fn error_code_or_message<T>(result: Result<T, Error>) -> String {
    result.err().map_or("none".to_owned(), |error| {
        error
            .code()
            .map_or_else(|| error.to_string(), str::to_owned)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_and_parts_need_their_customer_key_over_rdma_and_http() {
    let cluster = Cluster::start(14, 1).await;
    let encryption = EncryptionSettings {
        allow_sse_c_over_http: true,
        ..EncryptionSettings::default()
    };
    let gateway = cluster
        .gateway_with(GatewayConfig {
            encryption,
            ..cluster.gateway_config()
        })
        .await;
    let ((http_address, server_task), rdma_server) = (
        serve(&gateway).await,
        RdmaTestServer::start_with_gateway(gateway.clone()).await,
    );
    let (bytes, put_options) = (pattern(1, (5 << 20) + 70_000), PutOptions::default());
    let put_response = sse_c_http_request("PUT", "theirs")
        .body("hello")
        .send(http_address)
        .await;
    assert!(put_response.status.is_success(), "{}", put_response.text());
    for provider in PROVIDERS {
        let client = connect_with_key(rdma_server.config(provider, ROOT), CUSTOMER_KEY)
            .await
            .unwrap();
        let wrong_key_client =
            connect_with_key(rdma_server.config(provider, ROOT), CustomerKey([1; 32]))
                .await
                .unwrap();
        let keyless_client = rdma_server.client(provider, ROOT).await;
        assert_eq!(
            read(&client, ("bucket", "theirs"), Range::All)
                .await
                .unwrap(),
            b"hello"
        );

        // Cover each way of storing an object: sent inline with the request, packed into a stripe
        // with other objects, and written to a stripe of its own. Then store a multipart object.
        for length in [0, 1000, 70_000, 1 << 20] {
            let content = buffer_with(&client, &bytes[..length]).await;
            client
                .put_object("bucket", &length.to_string(), &content, &put_options)
                .await
                .unwrap();
        }
        let multipart_key = &bytes.len().to_string();
        let upload_id = client
            .create_upload("bucket", multipart_key, &Headers::default(), None)
            .await
            .unwrap();
        let mut parts = Vec::new();
        for (number, part) in (1..).zip(bytes.chunks(5 << 20)) {
            for client_without_valid_key in [&wrong_key_client, &keyless_client] {
                let content = buffer_with(client_without_valid_key, b"x").await;
                let result = client_without_valid_key
                    .upload_part(
                        "bucket",
                        multipart_key,
                        &upload_id,
                        number,
                        &content,
                        &put_options,
                    )
                    .await;
                assert_eq!(error_code_or_message(result), "InvalidRequest");
            }
            let content = buffer_with(&client, part).await;
            let put_result = client
                .upload_part(
                    "bucket",
                    multipart_key,
                    &upload_id,
                    number,
                    &content,
                    &put_options,
                )
                .await;
            parts.push(NamedPart {
                number,
                etag: put_result.unwrap().etag,
                checksum: None,
            });
        }
        client
            .complete_upload(
                "bucket",
                multipart_key,
                &upload_id,
                &parts,
                &CompleteOptions::default(),
            )
            .await
            .unwrap();

        for length in [0, 1000, 70_000, 1 << 20, bytes.len()] {
            let (multipart_key, get_options) = (&*length.to_string(), GetOptions::default());
            assert!(
                read(&client, ("bucket", multipart_key), Range::All)
                    .await
                    .unwrap()
                    == bytes[..length],
                "{multipart_key}"
            );
            assert!(
                sse_c_http_request("GET", multipart_key)
                    .send(http_address)
                    .await
                    .body
                    .unwrap()
                    == bytes[..length],
                "{multipart_key}"
            );
            let head_output = client
                .head_object("bucket", multipart_key, &get_options)
                .await
                .unwrap();
            assert_eq!(
                (
                    head_output.object.size,
                    head_output.object.headers.get(ALGORITHM_HEADER)
                ),
                (length as u64, Some("AES256"))
            );
            for (client_without_valid_key, expected_code) in [
                (&wrong_key_client, "AccessDenied"),
                (&keyless_client, "InvalidRequest"),
            ] {
                assert_eq!(
                    error_code_or_message(
                        read(
                            client_without_valid_key,
                            ("bucket", multipart_key),
                            Range::All
                        )
                        .await
                    ),
                    expected_code,
                    "{multipart_key}"
                );
                assert_eq!(
                    error_code_or_message(
                        client_without_valid_key
                            .head_object("bucket", multipart_key, &get_options)
                            .await
                    ),
                    expected_code,
                    "{multipart_key}"
                );
            }
        }
        let range_across_part_boundary = Range::From((5 << 20) - 2, Some((5 << 20) + 2));
        assert_eq!(
            read(
                &client,
                ("bucket", multipart_key),
                range_across_part_boundary
            )
            .await
            .unwrap(),
            bytes[(5 << 20) - 2..(5 << 20) + 2]
        );

        keyless_client
            .put_object(
                "bucket",
                "plain",
                &buffer_with(&keyless_client, b"x").await,
                &put_options,
            )
            .await
            .unwrap();
        assert_eq!(
            error_code_or_message(read(&client, ("bucket", "plain"), Range::All).await),
            "InvalidRequest"
        );
        for (header, expected_code) in [
            ("x-amz-server-side-encryption", "InvalidArgument"),
            (ALGORITHM_HEADER, "InvalidRequest"),
        ] {
            let headers = Headers(vec![(header.to_owned(), "AES256".to_owned())]);
            let (content, options) = (
                buffer_with(&client, b"x").await,
                PutOptions {
                    headers,
                    ..PutOptions::default()
                },
            );
            assert_eq!(
                error_code_or_message(
                    client
                        .put_object("bucket", "both", &content, &options)
                        .await
                ),
                expected_code
            );
        }
        // Operations that need no customer key succeed even if the client is configured with one.
        client.create_bucket("another").await.unwrap();
        client
            .delete_object("bucket", "plain", &Precondition::None)
            .await
            .unwrap();
    }
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
    server_task.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn customer_key_requires_encrypted_connection() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
        config.encryption = WireEncryption::Never;
    })
    .await;
    for provider in PROVIDERS {
        let config = || rdma_server.config(provider, ALICE);
        for (config, expected_message) in [
            (config(), "supports only plain text"),
            (
                ClientConfig {
                    encryption: WireEncryption::Never,
                    ..config()
                },
                "`never`",
            ),
            (
                ClientConfig {
                    fallback_http: Some("http://127.0.0.1:9".into()),
                    ..config()
                },
                "is unencrypted",
            ),
        ] {
            let error_message = error_code_or_message(connect_with_key(config, CUSTOMER_KEY).await);
            assert!(error_message.contains(expected_message), "{error_message}");
        }
        let mut raw_client = RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
            .await
            .ok()
            .unwrap();
        let operation = Operation::Head(Read::default());
        let request = Request {
            bucket: "photos".into(),
            key: "k".into(),
            expected_owner: None,
            operation,
        };
        raw_client
            .send(&ToGateway::RequestWithKey {
                id: 1,
                request,
                key: CUSTOMER_KEY,
            })
            .await;
        let Some(ToClient::Reply {
            result: Err(error), ..
        }) = raw_client.receive().await
        else {
            panic!("the gateway accepted a customer key over an unencrypted connection")
        };
        assert!(
            error.code == "InvalidRequest" && error.message.contains("encrypted connection"),
            "{error}"
        );
    }
    rdma_server.stop().await;
}

/// Sets a bucket policy that denies all object actions under `condition`.
async fn set_deny_policy(model: &Model, condition: Value) {
    let statement = json!({
        "Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::photos/*", "Condition": condition,
    });
    let policy = json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
    model.update_config(|config| {
        let documents = [(POLICY_DOCUMENT.to_owned(), policy)].into();
        let settings = Arc::new(BucketSettings {
            documents,
            ..BucketSettings::default()
        });
        config.settings = config
            .buckets
            .values()
            .map(|bucket| (bucket.id, settings.clone()))
            .collect();
    });
    model.refresh_config().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_can_require_encrypted_connection_and_customer_key() {
    let model = model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    let config = || rdma_server.config(Provider::Tcp, ALICE);
    let clients = [
        Client::connect(config()).await.unwrap(),
        Client::connect(ClientConfig {
            encryption: WireEncryption::Always,
            ..config()
        })
        .await
        .unwrap(),
        connect_with_key(config(), CUSTOMER_KEY).await.unwrap(),
    ];
    for (condition, expected) in [
        (
            json!({ "Bool": { "aws:SecureTransport": "false" } }),
            ["AccessDenied", "none", "none"],
        ),
        (
            json!({ "StringNotEquals": { format!("s3:{ALGORITHM_HEADER}"): "AES256" } }),
            ["AccessDenied", "AccessDenied", "none"],
        ),
    ] {
        set_deny_policy(&model, condition.clone()).await;
        for (client, expected) in clients.iter().zip(expected) {
            assert_eq!(
                error_code_or_message(store(client, "k", b"hello").await),
                expected,
                "{condition}"
            );
            assert_eq!(
                error_code_or_message(read(client, ("photos", "k"), Range::All).await),
                expected,
                "{condition}"
            );
            let result = client
                .create_upload("photos", "k", &Headers::default(), None)
                .await;
            assert_eq!(error_code_or_message(result), expected, "{condition}");
        }
    }
    drop(clients);
    rdma_server.stop().await;
}
