//! Tests SSE-C over RDMA. An object written over RDMA can be read over HTTP and vice versa, and
//! customer keys are never sent over an unencrypted connection.

use crate::native_cluster::buffer_from_bytes;
use crate::native_front::{ALICE, PROVIDERS, model_with_bucket, put_bytes};
use crate::support::client::TestRequest;
use crate::support::front::spawn_http_server;
use crate::support::harness::{Cluster, pseudo_random_bytes};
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

const ROOT_CREDENTIALS: (&str, &str) = ("root", "secret");
const CUSTOMER_KEY: CustomerKey = CustomerKey([0; 32]);
const ALGORITHM_HEADER: &str = "x-amz-server-side-encryption-customer-algorithm";

async fn connect_with_customer_key(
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
fn sse_c_http_request(method: &'static str, object_key: &str) -> TestRequest {
    TestRequest::new(method, &format!("/bucket/{object_key}"), ROOT_CREDENTIALS)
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

async fn read_with_client(
    client: &Client,
    (bucket, object_key): (&str, &str),
    range: Range,
) -> Result<Vec<u8>, Error> {
    let destination_buffer = client.buffer(6 << 20).await?;
    let options = GetOptions {
        range,
        ..GetOptions::default()
    };
    let (buffer, result) = client
        .get_object(bucket, object_key, destination_buffer, &options)
        .await;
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
    let cluster = Cluster::start_small().await;
    let encryption = EncryptionSettings {
        allow_sse_c_over_http: true,
        ..EncryptionSettings::default()
    };
    let gateway = cluster
        .start_gateway_with(GatewayConfig {
            encryption,
            ..cluster.gateway_config()
        })
        .await;
    let (http_address, http_server_task) = spawn_http_server(&gateway).await;
    let rdma_server = RdmaTestServer::start_with_gateway(gateway.clone()).await;
    let bytes = pseudo_random_bytes(1, (5 << 20) + 70_000);
    let put_options = PutOptions::default();
    let put_response = sse_c_http_request("PUT", "theirs")
        .body("hello")
        .send(http_address)
        .await;
    assert!(put_response.status.is_success(), "{}", put_response.text());
    for provider in PROVIDERS {
        let client = connect_with_customer_key(
            rdma_server.client_config(provider, ROOT_CREDENTIALS),
            CUSTOMER_KEY,
        )
        .await
        .unwrap();
        let wrong_key_client = connect_with_customer_key(
            rdma_server.client_config(provider, ROOT_CREDENTIALS),
            CustomerKey([1; 32]),
        )
        .await
        .unwrap();
        let keyless_client = rdma_server.connect_client(provider, ROOT_CREDENTIALS).await;
        assert_eq!(
            read_with_client(&client, ("bucket", "theirs"), Range::All)
                .await
                .unwrap(),
            b"hello"
        );

        // The sizes cover each way of storing an object: sent inline with the request, packed into
        // a stripe with other objects, and written to a stripe of its own.
        for length in [0, 1000, 70_000, 1 << 20] {
            let body = buffer_from_bytes(&client, &bytes[..length]).await;
            client
                .put_object("bucket", &length.to_string(), &body, &put_options)
                .await
                .unwrap();
        }
        let multipart_object_key = &bytes.len().to_string();
        let upload_id = client
            .create_upload("bucket", multipart_object_key, &Headers::default(), None)
            .await
            .unwrap();
        let mut parts = Vec::new();
        for (part_number, part_bytes) in (1..).zip(bytes.chunks(5 << 20)) {
            for client_without_valid_key in [&wrong_key_client, &keyless_client] {
                let body = buffer_from_bytes(client_without_valid_key, b"x").await;
                let result = client_without_valid_key
                    .upload_part(
                        "bucket",
                        multipart_object_key,
                        &upload_id,
                        part_number,
                        &body,
                        &put_options,
                    )
                    .await;
                assert_eq!(error_code_or_message(result), "InvalidRequest");
            }
            let body = buffer_from_bytes(&client, part_bytes).await;
            let put_result = client
                .upload_part(
                    "bucket",
                    multipart_object_key,
                    &upload_id,
                    part_number,
                    &body,
                    &put_options,
                )
                .await;
            parts.push(NamedPart {
                number: part_number,
                etag: put_result.unwrap().etag,
                checksum: None,
            });
        }
        client
            .complete_upload(
                "bucket",
                multipart_object_key,
                &upload_id,
                &parts,
                &CompleteOptions::default(),
            )
            .await
            .unwrap();

        for length in [0, 1000, 70_000, 1 << 20, bytes.len()] {
            let object_key = &*length.to_string();
            let get_options = GetOptions::default();
            assert!(
                read_with_client(&client, ("bucket", object_key), Range::All)
                    .await
                    .unwrap()
                    == bytes[..length],
                "{object_key}"
            );
            assert!(
                sse_c_http_request("GET", object_key)
                    .send(http_address)
                    .await
                    .body
                    .unwrap()
                    == bytes[..length],
                "{object_key}"
            );
            let head_output = client
                .head_object("bucket", object_key, &get_options)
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
                        read_with_client(
                            client_without_valid_key,
                            ("bucket", object_key),
                            Range::All
                        )
                        .await
                    ),
                    expected_code,
                    "{object_key}"
                );
                assert_eq!(
                    error_code_or_message(
                        client_without_valid_key
                            .head_object("bucket", object_key, &get_options)
                            .await
                    ),
                    expected_code,
                    "{object_key}"
                );
            }
        }
        let range_across_part_boundary = Range::From((5 << 20) - 2, Some((5 << 20) + 2));
        assert_eq!(
            read_with_client(
                &client,
                ("bucket", multipart_object_key),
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
                &buffer_from_bytes(&keyless_client, b"x").await,
                &put_options,
            )
            .await
            .unwrap();
        assert_eq!(
            error_code_or_message(read_with_client(&client, ("bucket", "plain"), Range::All).await),
            "InvalidRequest"
        );
        for (header_name, expected_code) in [
            ("x-amz-server-side-encryption", "InvalidArgument"),
            (ALGORITHM_HEADER, "InvalidRequest"),
        ] {
            let headers = Headers(vec![(header_name.to_owned(), "AES256".to_owned())]);
            let body = buffer_from_bytes(&client, b"x").await;
            let options = PutOptions {
                headers,
                ..PutOptions::default()
            };
            assert_eq!(
                error_code_or_message(client.put_object("bucket", "both", &body, &options).await),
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
    http_server_task.abort();
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn customer_key_requires_encrypted_connection() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
        config.encryption = WireEncryption::Never;
    })
    .await;
    for provider in PROVIDERS {
        let default_config = || rdma_server.client_config(provider, ALICE);
        for (client_config, expected_message) in [
            (default_config(), "supports only plain text"),
            (
                ClientConfig {
                    encryption: WireEncryption::Never,
                    ..default_config()
                },
                "`never`",
            ),
            (
                ClientConfig {
                    fallback_http: Some("http://127.0.0.1:9".into()),
                    ..default_config()
                },
                "is unencrypted",
            ),
        ] {
            let error_message =
                error_code_or_message(connect_with_customer_key(client_config, CUSTOMER_KEY).await);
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
                request_id: 1,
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

/// Sets a bucket policy that denies all object actions when `condition` holds.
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
    let default_config = || rdma_server.client_config(Provider::Tcp, ALICE);
    let clients = [
        Client::connect(default_config()).await.unwrap(),
        Client::connect(ClientConfig {
            encryption: WireEncryption::Always,
            ..default_config()
        })
        .await
        .unwrap(),
        connect_with_customer_key(default_config(), CUSTOMER_KEY)
            .await
            .unwrap(),
    ];
    for (condition, expected_code_per_client) in [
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
        for (client, expected_code) in clients.iter().zip(expected_code_per_client) {
            assert_eq!(
                error_code_or_message(put_bytes(client, "k", b"hello").await),
                expected_code,
                "{condition}"
            );
            assert_eq!(
                error_code_or_message(read_with_client(client, ("photos", "k"), Range::All).await),
                expected_code,
                "{condition}"
            );
            let result = client
                .create_upload("photos", "k", &Headers::default(), None)
                .await;
            assert_eq!(error_code_or_message(result), expected_code, "{condition}");
        }
    }
    drop(clients);
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fast_etag_is_given_only_to_requests_that_ask_for_it() {
    let cluster = Cluster::start_small().await;
    let rdma_server =
        RdmaTestServer::start_with_gateway(cluster.start_gateway_without_hedging().await).await;
    for provider in PROVIDERS {
        let client = Client::connect(rdma_server.client_config(provider, ROOT_CREDENTIALS))
            .await
            .unwrap();
        let fast_client = client.with_fast_etags();
        for size in [100, 300_000, 5 << 20] {
            let bytes = pseudo_random_bytes(1, size);
            let body = buffer_from_bytes(&client, &bytes).await;
            let options = PutOptions::default();
            let usual = client
                .put_object("bucket", "usual", &body, &options)
                .await
                .unwrap();
            let fast = fast_client
                .put_object("bucket", "fast", &body, &options)
                .await
                .unwrap();
            assert_eq!(
                (usual.etag.parts, fast.etag.parts),
                (None, Some(1)),
                "{size}"
            );
            assert_ne!(usual.etag.md5, fast.etag.md5);
            assert_eq!(usual.checksums, fast.checksums);
            assert_eq!(
                read_with_client(&client, ("bucket", "fast"), Range::All)
                    .await
                    .unwrap(),
                bytes
            );
        }
    }
}
