//! Tests logins, framing and memory safety of S3 over RDMA, against the in-memory `Model` backend.
//! Low-level test clients (`RawClient`) deliberately violate the protocol.
//!
//! A PUT transfers its body in one of three modes:
//!
//! - Inline: the client writes the request and its body into a request slot, which is a buffer in
//!   the gateway's memory.
//! - Push: the gateway grants a buffer for each chunk of the body, and the client writes into it.
//! - Pull: the gateway reads the body from the client's memory.

use crate::support::model::{Model, WRITE_TIMES_OUT_SUFFIX};
use crate::support::rdma_front::{
    self, RawClient, RdmaTestServer, build_login_request, connect_unauthenticated,
    current_utc_date, derive_login_secrets, eventually, send_login,
};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::native::{Client, Error, GetOptions, PutMode, PutOptions};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_ops::Backend as _;
use tenfour_rdma::{Endpoint, OperationError, Provider, Remote};
use tenfour_types::native::request::RequestOptions;
use tenfour_types::native::{
    Content, Greeting, HEADER_BYTES, LoginResponse, OUTSTANDING_REQUESTS_MAX, Operation,
    Precondition, REQUEST_SLOT_BYTES, Range, Read, Request, Response, ToClient, ToGateway,
    TransferMode, crc64_digest, slot_body_offset,
};
use tenfour_types::{BucketName, Headers, Wire as _};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::timeout;

pub const ALICE: (&str, &str) = ("ALICE", "alice-secret-key");
const BOB: (&str, &str) = ("BOB", "bob-secret-key");
pub const PROVIDERS: [Provider; 2] = [Provider::Shm, Provider::Tcp];
/// Environment variable that passes the gateway's endpoint to the child process that
/// `kill_client_mid_put` starts.
const CHILD_ENDPOINT_VAR: &str = "TENFOUR_NATIVE_VICTIM";

pub async fn model_with_bucket() -> Model {
    let model = Model::default();
    model.add_user(ALICE.0, ALICE.1, false);
    model.add_user(BOB.0, BOB.1, false);
    let bucket_name = BucketName::new("photos").unwrap();
    model
        .commit_cluster_command(ClusterCommand::CreateBucket {
            name: bucket_name,
            owner_access_key: ALICE.0.into(),
            created_ms: 1,
        })
        .await
        .unwrap();
    model.refresh_config().await.unwrap();
    model
}

fn photos_request(key: &str, operation: Operation) -> Request {
    Request {
        bucket: "photos".into(),
        key: key.into(),
        expected_owner: None,
        operation,
    }
}

fn put_operation(bytes_to_hash: &[u8], declared_size: u64, mode: TransferMode) -> Operation {
    let digest = *blake3::hash(bytes_to_hash).as_bytes();
    let content = Content {
        size: declared_size,
        digest,
        md5: None,
        checksum: None,
        checksum_kind: None,
        mode,
    };
    Operation::Put {
        headers: Headers::default(),
        precondition: Precondition::None,
        content,
    }
}

fn head_operation() -> Operation {
    Operation::Head(Read::default())
}

/// Builds the bytes that a client writes into a request slot for an inline PUT: frame header,
/// message and body.
fn build_slot_contents(
    raw_client: &mut RawClient,
    request_id: u32,
    request: Request,
    body: &[u8],
) -> Vec<u8> {
    let message = ToGateway::Request {
        request_id,
        request,
    };
    let mut slot_bytes = raw_client.build_frame(&message);
    slot_bytes.resize(slot_body_offset(slot_bytes.len() - HEADER_BYTES), 0);
    slot_bytes.extend_from_slice(body);
    slot_bytes
}

pub async fn put_bytes(client: &Client, key: &str, bytes: &[u8]) -> Result<(), Error> {
    let mut buffer = client.buffer(bytes.len()).await?;
    buffer.copy_from_slice(bytes);
    client
        .put_object("photos", key, &buffer.freeze(), &PutOptions::default())
        .await
        .map(drop)
}

#[tokio::test]
async fn login_for_another_region_needs_any_region() {
    for accepts_any_region in [false, true] {
        let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
            config.region = "eu-test-1".to_owned();
            config.accepts_any_region = accepts_any_region;
        })
        .await;
        let endpoint = &rdma_server.tcp_endpoint;
        assert_eq!(
            RawClient::log_in(endpoint, ALICE).await.is_ok(),
            accepts_any_region
        );
        assert!(
            RawClient::log_in(endpoint, (ALICE.0, "wrong"))
                .await
                .is_err()
        );
        rdma_server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_requires_secret_key_and_failures_are_indistinguishable() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for provider in PROVIDERS {
        assert!(
            RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
                .await
                .is_ok()
        );
        let mut login_errors = Vec::new();
        for credentials in [
            ("ALICE", "another secret"),
            ("NOBODY", "alice-secret-key"),
            ("", "x"),
            (&"A".repeat(500), "x"),
        ] {
            let error = RawClient::log_in(&rdma_server.endpoint(provider), credentials)
                .await
                .err()
                .unwrap();
            login_errors.push(error);
        }
        assert!(
            login_errors
                .iter()
                .all(|error| error.code == "AccessDenied" && *error == login_errors[0]),
            "{login_errors:?}"
        );
        let domain = rdma_front::open_client_domain(provider);
        for date in ["19700101", "nonsense", "99999999"] {
            let (connection, client_greeting, server_greeting) =
                connect_unauthenticated(&domain, &rdma_server.endpoint(provider)).await;
            let secrets = derive_login_secrets(
                &connection,
                (&client_greeting, &server_greeting),
                ALICE,
                date,
            );
            let response =
                send_login(&connection, &build_login_request(&secrets, ALICE.0, date)).await;
            assert!(
                matches!(response, Some(LoginResponse::Rejected(_))),
                "a login dated {date} should be rejected"
            );
        }
        // A login request cannot be replayed on another connection.
        let date = current_utc_date();
        let (first_connection, client_greeting, server_greeting) =
            connect_unauthenticated(&domain, &rdma_server.endpoint(provider)).await;
        let recorded_login_request = build_login_request(
            &derive_login_secrets(
                &first_connection,
                (&client_greeting, &server_greeting),
                ALICE,
                &date,
            ),
            ALICE.0,
            &date,
        );
        let (second_connection, ..) =
            connect_unauthenticated(&domain, &rdma_server.endpoint(provider)).await;
        assert!(matches!(
            send_login(&second_connection, &recorded_login_request).await,
            Some(LoginResponse::Rejected(_))
        ));
        assert!(matches!(
            send_login(&first_connection, &recorded_login_request).await,
            Some(LoginResponse::Accepted(_))
        ));
    }
    assert!(matches!(
        Client::connect(rdma_server.client_config(Provider::Tcp, ("ALICE", "wrong"))).await,
        Err(Error::Refused(error)) if error.code == "AccessDenied"
    ));
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

/// Rejecting an unknown user must take as long as rejecting a wrong secret key. The median times
/// should differ only by noise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejecting_unknown_user_takes_as_long_as_rejecting_wrong_secret() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let domain = rdma_front::open_client_domain(Provider::Tcp);
    let mut durations_by_case = [Vec::new(), Vec::new()];
    for iteration in 0..60 {
        let case_index = iteration % 2;
        let credentials = [("ALICE", "wrong"), ("NOBODY", "wrong")][case_index];
        let (connection, client_greeting, server_greeting) =
            connect_unauthenticated(&domain, &rdma_server.tcp_endpoint).await;
        let date = current_utc_date();
        let login_request = build_login_request(
            &derive_login_secrets(
                &connection,
                (&client_greeting, &server_greeting),
                credentials,
                &date,
            ),
            credentials.0,
            &date,
        );
        let started_at = Instant::now();
        assert!(matches!(
            send_login(&connection, &login_request).await,
            Some(LoginResponse::Rejected(_))
        ));
        durations_by_case[case_index].push(started_at.elapsed());
    }
    let [wrong_secret_median, unknown_user_median] = durations_by_case.map(|mut durations| {
        durations.sort_unstable();
        durations[durations.len() / 2]
    });
    let median_ratio = wrong_secret_median.as_secs_f64() / unknown_user_median.as_secs_f64();
    assert!(
        (0.25..4.0).contains(&median_ratio),
        "median time to reject a login differs: wrong secret key {wrong_secret_median:?}, unknown user {unknown_user_median:?}"
    );
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_or_malformed_client_is_disconnected() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
        config.max_unauthenticated_connections = 4;
    })
    .await;
    for provider in PROVIDERS {
        let domain = rdma_front::open_client_domain(provider);
        // Garbage instead of a login.
        let (connection, ..) =
            connect_unauthenticated(&domain, &rdma_server.endpoint(provider)).await;
        let _ = connection.send(vec![7; 5000].into()).await;
        timeout(Duration::from_secs(5), connection.closed())
            .await
            .unwrap();
        // A request before the login.
        let (connection, ..) =
            connect_unauthenticated(&domain, &rdma_server.endpoint(provider)).await;
        let message = ToGateway::Request {
            request_id: 1,
            request: photos_request("k", head_operation()),
        }
        .to_bytes();
        let _ = connection.send(message.into()).await;
        timeout(Duration::from_secs(5), connection.closed())
            .await
            .unwrap();
    }
    rdma_server.wait_until_idle().await;
    // The number of unauthenticated connections is limited. At the limit, a new connection evicts
    // the unauthenticated connection that has been idle the longest.
    let domain = rdma_front::open_client_domain(Provider::Tcp);
    let mut silent_connections = Vec::new();
    for _ in 0..8 {
        silent_connections.push(connect_unauthenticated(&domain, &rdma_server.tcp_endpoint).await);
    }
    let raw_client = RawClient::log_in(&rdma_server.tcp_endpoint, ALICE)
        .await
        .unwrap();
    for (connection, ..) in &silent_connections {
        timeout(Duration::from_secs(60), connection.closed())
            .await
            .unwrap();
    }
    drop(raw_client);
    eventually("all connection permits are released", || {
        rdma_server.status.connection_count() == 0
    })
    .await;
    assert!(
        RawClient::log_in(&rdma_server.tcp_endpoint, ALICE)
            .await
            .is_ok()
    );
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tampered_or_out_of_sequence_frame_ends_session() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for provider in PROVIDERS {
        let endpoint = rdma_server.endpoint(provider);
        // A frame with one flipped bit, at various positions.
        for byte_index in [0, 5, 9, 20, HEADER_BYTES, HEADER_BYTES + 3] {
            let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
            let mut frame = raw_client.build_frame(&ToGateway::Request {
                request_id: 1,
                request: photos_request("k", head_operation()),
            });
            frame[byte_index] ^= 1;
            raw_client.assert_frame_causes_disconnect(frame).await;
        }
        // A frame that is sent twice.
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let frame = raw_client.build_frame(&ToGateway::Request {
            request_id: 1,
            request: photos_request("k", head_operation()),
        });
        raw_client
            .connection
            .send(frame.clone().into())
            .await
            .unwrap();
        assert!(matches!(
            raw_client.receive().await,
            Some(ToClient::Reply { request_id: 1, .. })
        ));
        raw_client.assert_frame_causes_disconnect(frame).await;
        // A frame that skips a sequence number.
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let _skipped_frame = raw_client.build_frame(&ToGateway::Request {
            request_id: 1,
            request: photos_request("k", head_operation()),
        });
        let second_frame = raw_client.build_frame(&ToGateway::Request {
            request_id: 2,
            request: photos_request("k", head_operation()),
        });
        raw_client
            .assert_frame_causes_disconnect(second_frame)
            .await;
        // The gateway's own reply frame, reflected back to it.
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let mut reflecting_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        reflecting_client
            .send_request(1, photos_request("k", head_operation()))
            .await;
        let tenfour_rdma::Received::Message(reply_frame) =
            reflecting_client.connection.recv().await.unwrap()
        else {
            panic!()
        };
        reflecting_client
            .assert_frame_causes_disconnect(reply_frame)
            .await;
        // A frame from another session of the same user.
        let mut other_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let frame = other_client.build_frame(&ToGateway::Request {
            request_id: 1,
            request: photos_request("k", head_operation()),
        });
        raw_client.assert_frame_causes_disconnect(frame).await;
        // A frame with a trailing byte. Then, on a new connection, a correctly signed frame whose
        // message cannot be decoded.
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let mut frame = raw_client.build_frame(&ToGateway::Request {
            request_id: 1,
            request: photos_request("k", head_operation()),
        });
        frame.push(0);
        raw_client.assert_frame_causes_disconnect(frame).await;
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let frame_header = raw_client.frame_signer.header(&[1, 200, 200]).unwrap();
        raw_client
            .assert_frame_causes_disconnect([&frame_header[..], &[1, 200, 200]].concat())
            .await;
    }
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crc_digests_are_accepted_only_over_shm_or_a_trusted_network() {
    let data = b"some object data";
    for trusts_network in [false, true] {
        let model = model_with_bucket().await;
        let rdma_server =
            RdmaTestServer::start(model, |config| config.trusts_network = trusts_network).await;
        for provider in PROVIDERS {
            let is_crc_accepted = trusts_network || provider == Provider::Shm;
            for (checksummed_data, expects_success) in
                [(&data[..], is_crc_accepted), (b"other data", false)]
            {
                let mut raw_client = RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
                    .await
                    .unwrap();
                let mut operation = put_operation(data, data.len() as u64, TransferMode::Inline);
                if let Operation::Put { content, .. } = &mut operation {
                    content.digest = crc64_digest(tenfour_erasure::crc64(checksummed_data));
                }
                let slot_contents =
                    build_slot_contents(&mut raw_client, 1, photos_request("key", operation), data);
                let slot = raw_client.welcome.slots[0];
                let source_buffer = raw_client.copy_to_registered_buffer(&slot_contents).await;
                raw_client
                    .connection
                    .write(source_buffer, slot.remote, Some(slot.index.into()))
                    .await
                    .unwrap();
                let Some(ToClient::Reply { result, .. }) = raw_client.receive().await else {
                    panic!("expected a Reply message from the gateway")
                };
                assert_eq!(result.is_ok(), expects_success, "{provider}: {result:?}");
            }
            let client = rdma_server.connect_client(provider, ALICE).await;
            put_bytes(&client, "key", data).await.unwrap();
            for range in [Range::All, Range::Last(4)] {
                let options = GetOptions {
                    range,
                    ..GetOptions::default()
                };
                let buffer = client.buffer(data.len()).await.unwrap();
                let (buffer, result) = client.get_object("photos", "key", buffer, &options).await;
                assert!(data.ends_with(&buffer.unwrap()[..result.unwrap().bytes]));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_are_enforced_and_rejected_puts_store_nothing() {
    let model = model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |config| {
        config.idle_timeout = Duration::from_millis(300);
    })
    .await;
    for provider in PROVIDERS {
        let endpoint = rdma_server.endpoint(provider);
        // Exceed the limit on concurrent requests. These push-mode PUTs stay pending, because the
        // client never writes their data.
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        for request_id in 0..=OUTSTANDING_REQUESTS_MAX as u32 {
            let frame = raw_client.build_frame(&ToGateway::Request {
                request_id,
                request: photos_request("k", put_operation(b"x", 1, TransferMode::Push)),
            });
            if raw_client.connection.send(frame.into()).await.is_err() {
                break;
            }
        }
        raw_client.assert_disconnected().await;
        // Reuse the id of a request that is still in progress.
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        for _ in 0..2 {
            let frame = raw_client.build_frame(&ToGateway::Request {
                request_id: 7,
                request: photos_request("k", put_operation(b"x", 1, TransferMode::Push)),
            });
            let _ = raw_client.connection.send(frame.into()).await;
        }
        raw_client.assert_disconnected().await;
        // Write to a request slot twice. The gateway revokes the client's access to the slot after
        // the first write.
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let slot = raw_client.welcome.slots[0];
        let slot_contents = build_slot_contents(
            &mut raw_client,
            1,
            photos_request("slot", put_operation(b"hello", 5, TransferMode::Inline)),
            b"hello",
        );
        let source_buffer = raw_client.copy_to_registered_buffer(&slot_contents).await;
        raw_client
            .connection
            .write(source_buffer.clone(), slot.remote, Some(0))
            .await
            .unwrap();
        let Some(ToClient::Reply {
            slot: Some(next_slot),
            result: Ok(Response::Stored { .. }),
            ..
        }) = raw_client.receive().await
        else {
            panic!("expected a Stored reply with a new slot")
        };
        assert_ne!(
            next_slot.remote.key, slot.remote.key,
            "the slot should be granted again with a new remote key"
        );
        assert_eq!(
            raw_client
                .connection
                .write(source_buffer, slot.remote, Some(0))
                .await,
            Err(OperationError::RemoteAccess),
            "the old grant should be revoked"
        );
        raw_client.assert_disconnected().await;
        // Send an RDMA WRITE with immediate. The immediate value is the index of a request slot,
        // and this one does not exist.
        //
        // Then, on a new connection, write a request with a truncated body into a slot.
        let raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let zeroed_buffer = raw_client.copy_to_registered_buffer(&[0; 64]).await;
        let _ = raw_client
            .connection
            .write(zeroed_buffer, raw_client.welcome.slots[1].remote, Some(99))
            .await;
        timeout(Duration::from_secs(5), raw_client.connection.closed())
            .await
            .unwrap();
        let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let slot = raw_client.welcome.slots[0];
        let slot_contents = build_slot_contents(
            &mut raw_client,
            1,
            photos_request("cut", put_operation(b"hello", 5, TransferMode::Inline)),
            b"hell",
        );
        let source_buffer = raw_client.copy_to_registered_buffer(&slot_contents).await;
        raw_client
            .connection
            .write(source_buffer, slot.remote, Some(0))
            .await
            .unwrap();
        let reply = raw_client.receive().await;
        assert!(
            matches!(&reply, Some(ToClient::Reply { result: Err(error), .. }) if error.code == "IncompleteBody"),
            "{reply:?}"
        );
        // Send a body that does not match the digest in the request.
        let next_slot = match reply {
            Some(ToClient::Reply {
                slot: Some(next_slot),
                ..
            }) => next_slot,
            other => panic!("expected a reply that grants a new request slot, got {other:?}"),
        };
        let slot_contents = build_slot_contents(
            &mut raw_client,
            2,
            photos_request("forged", put_operation(b"hello", 5, TransferMode::Inline)),
            b"hallo",
        );
        let source_buffer = raw_client.copy_to_registered_buffer(&slot_contents).await;
        raw_client
            .connection
            .write(source_buffer, next_slot.remote, Some(0))
            .await
            .unwrap();
        let reply = raw_client.receive().await;
        assert!(
            matches!(&reply, Some(ToClient::Reply { result: Err(error), .. }) if error.code == "XAmzContentSHA256Mismatch"),
            "{reply:?}"
        );
        // Start a push-mode PUT, but never write its data.
        raw_client
            .send_request(
                3,
                photos_request("slow", put_operation(b"x", 1, TransferMode::Push)),
            )
            .await;
        assert!(matches!(
            raw_client.receive().await,
            Some(ToClient::WriteHere {
                request_id: 3,
                chunk_number: 0,
                ..
            })
        ));
        let started_at = Instant::now();
        let reply = raw_client.receive().await;
        assert!(
            matches!(&reply, Some(ToClient::Reply { request_id: 3, result: Err(error), .. }) if error.code == "RequestTimeout"),
            "{reply:?}"
        );
        assert!(started_at.elapsed() < Duration::from_secs(5));
        // The connection stays open, and invalid requests get error replies.
        raw_client
            .send_request(
                4,
                Request {
                    bucket: "BAD".into(),
                    ..photos_request("k", head_operation())
                },
            )
            .await;
        assert!(
            matches!(raw_client.receive().await, Some(ToClient::Reply { request_id: 4, result: Err(error), .. }) if error.code == "InvalidBucketName")
        );
        raw_client
            .send_request(5, photos_request("slow", head_operation()))
            .await;
        assert!(
            matches!(raw_client.receive().await, Some(ToClient::Reply { request_id: 5, result: Err(error), .. }) if error.code == "NoSuchKey")
        );
    }
    assert_eq!(
        model.object_and_upload_counts().0,
        1,
        "only the valid inline PUT should have stored an object"
    );
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

async fn assert_users_are_isolated(providers: &[Provider]) {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for &provider in providers {
        let alice_client = rdma_server.connect_client(provider, ALICE).await;
        put_bytes(&alice_client, "mine", &[1; 1000]).await.unwrap();
        let bob_client = rdma_server.connect_client(provider, BOB).await;
        let destination_buffer = bob_client.buffer(1000).await.unwrap();
        let (_, result) = bob_client
            .get_object("photos", "mine", destination_buffer, &GetOptions::default())
            .await;
        assert_eq!(result.unwrap_err().code(), Some("AccessDenied"));
        assert_eq!(
            put_bytes(&bob_client, "his", b"x")
                .await
                .unwrap_err()
                .code(),
            Some("AccessDenied")
        );
        // A request slot's remote key is invalid on any other connection, even one of the same
        // user.
        let slot_owner_client = RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
            .await
            .unwrap();
        let slot_region = slot_owner_client.welcome.slots[0].remote;
        for credentials in [ALICE, BOB] {
            let raw_client = RawClient::log_in(&rdma_server.endpoint(provider), credentials)
                .await
                .unwrap();
            let source_buffer = raw_client.copy_to_registered_buffer(&[9; 64]).await;
            assert_eq!(
                raw_client
                    .connection
                    .write(source_buffer, slot_region, None)
                    .await,
                Err(OperationError::RemoteAccess)
            );
            let raw_client = RawClient::log_in(&rdma_server.endpoint(provider), credentials)
                .await
                .unwrap();
            let destination_buffer = raw_client.domain.pool().lease(64).await.unwrap();
            let read_result = raw_client
                .connection
                .read(
                    destination_buffer,
                    Remote {
                        bytes: 64,
                        ..slot_region
                    },
                )
                .await;
            assert!(
                matches!(read_result, Err(OperationError::RemoteAccess)),
                "a slot must never be readable"
            );
        }
        assert!(slot_owner_client.connection.is_connected());
    }
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_cannot_access_each_others_objects_or_memory() {
    assert_users_are_isolated(&PROVIDERS).await;
}

/// Asserts that the gateway denies an RDMA WRITE that has a request slot's address but a random
/// remote key. Each attempt logs in first, because the gateway exposes no memory to a client before
/// its login.
async fn assert_random_remote_keys_denied(providers: &[Provider], attempt_count: usize) {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
        config.max_connections = 400;
    })
    .await;
    for &provider in providers {
        let domain = rdma_front::open_client_domain(provider);
        let source_buffer = {
            let mut buffer = domain.pool().lease(64).await.unwrap();
            buffer.fill(9);
            buffer.freeze()
        };
        let mut not_denied_count = 0;
        for _ in 0..attempt_count {
            let raw_client = RawClient::log_in_with_domain(
                domain.clone(),
                &rdma_server.endpoint(provider),
                ALICE,
            )
            .await
            .unwrap();
            let slot_region = raw_client.welcome.slots.first().map_or(
                Remote {
                    address: 1 << 32,
                    bytes: 64,
                    key: 0,
                },
                |slot| slot.remote,
            );
            let region_with_random_key = Remote {
                key: rand::random(),
                bytes: 64,
                ..slot_region
            };
            not_denied_count += usize::from(
                raw_client
                    .connection
                    .write(source_buffer.clone(), region_with_random_key, None)
                    .await
                    != Err(OperationError::RemoteAccess),
            );
        }
        assert_eq!(
            not_denied_count, 0,
            "{provider}: at least one of {attempt_count} random remote keys gave access to the gateway's memory"
        );
        println!(
            "{provider}: {attempt_count} random remote keys, {not_denied_count} granted access"
        );
    }
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_remote_keys_grant_no_access() {
    assert_random_remote_keys_denied(&PROVIDERS, 500).await;
}

/// This test takes minutes. Run it with `cargo test -p tenfour-gateway --test gateway -- --ignored
/// hundred`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes"]
async fn hundred_thousand_random_remote_keys_grant_no_access() {
    assert_random_remote_keys_denied(&PROVIDERS, 100_000).await;
}

type ConfigChange = fn(&mut tenfour_metadata_client::api::Config);

/// Applies `change` to the cluster configuration. Returns the time until all of Alice's sessions
/// have received a `Closing` message.
async fn measure_time_to_disconnect(change: ConfigChange) -> Duration {
    let model = model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    let mut alice_clients = Vec::new();
    for provider in PROVIDERS {
        alice_clients.push(
            RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
                .await
                .unwrap(),
        );
    }
    let bob_client = RawClient::log_in(&rdma_server.tcp_endpoint, BOB)
        .await
        .unwrap();
    model.update_config(change);
    let started_at = Instant::now();
    for raw_client in &mut alice_clients {
        let closing_message = timeout(Duration::from_secs(60), raw_client.receive())
            .await
            .expect("the gateway sent no Closing message within 60 s");
        assert!(
            matches!(closing_message, Some(ToClient::Closing(error)) if error.code == "AccessDenied")
        );
    }
    let elapsed = started_at.elapsed();
    for raw_client in &mut alice_clients {
        raw_client.assert_disconnected().await;
    }
    assert!(
        bob_client.connection.is_connected(),
        "other users should stay connected"
    );
    assert!(
        RawClient::log_in(&rdma_server.tcp_endpoint, ALICE)
            .await
            .is_err()
    );
    rdma_server.stop().await;
    elapsed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_user_is_disconnected_within_a_second() {
    let changes: [ConfigChange; 3] = [
        |config| config.users.get_mut("ALICE").unwrap().enabled = false,
        |config| config.users.get_mut("ALICE").unwrap().secret_key = "a new secret".into(),
        |config| drop(config.users.remove("ALICE")),
    ];
    for change in changes {
        // Other tests may be using the CPUs, so retry until one attempt is fast enough.
        let started_at = Instant::now();
        while measure_time_to_disconnect(change).await >= Duration::from_secs(1) {
            assert!(
                started_at.elapsed() < Duration::from_secs(60),
                "disconnecting a revoked user took at least 1 s in every attempt for 60 s"
            );
        }
    }
}

/// Asserts that the gateway zeroes a buffer before it lets a client write to it. Otherwise, a
/// client that writes fewer bytes than it declared could store, and then read, an earlier client's
/// data.
async fn assert_granted_memory_zeroed(providers: &[Provider]) {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for &provider in providers {
        let previous_client = rdma_server.connect_client(provider, ALICE).await;
        let secret_data = [0xa5; 60_000];
        futures::future::join_all(
            (0..16).map(|_| put_bytes(&previous_client, "secret", &secret_data)),
        )
        .await;
        let mut large_buffer = previous_client.buffer(6 << 20).await.unwrap();
        large_buffer.fill(0xa5);
        let push_options = PutOptions {
            mode: PutMode::Push,
            ..PutOptions::default()
        };
        previous_client
            .put_object("photos", "secret", &large_buffer.freeze(), &push_options)
            .await
            .unwrap();
        drop(previous_client);
        rdma_server.wait_until_idle().await;
        // Start a push-mode PUT, and write only its first five bytes.
        let mut raw_client = RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
            .await
            .unwrap();
        let mut expected_data = vec![0; 1_300_000];
        expected_data[..5].copy_from_slice(b"hello");
        raw_client
            .send_request(
                1,
                photos_request(
                    "pushed",
                    put_operation(
                        &expected_data,
                        expected_data.len() as u64,
                        TransferMode::Push,
                    ),
                ),
            )
            .await;
        let first_bytes_buffer = raw_client.copy_to_registered_buffer(b"hello").await;
        let reply = loop {
            match raw_client.receive().await {
                Some(ToClient::WriteHere {
                    chunk_number,
                    remote,
                    ..
                }) => {
                    if chunk_number == 0 {
                        raw_client
                            .connection
                            .write(
                                first_bytes_buffer.clone(),
                                remote.subrange(0, 5).unwrap(),
                                None,
                            )
                            .await
                            .unwrap();
                    }
                    raw_client
                        .send(&ToGateway::Written {
                            request_id: 1,
                            chunk_number,
                        })
                        .await;
                }
                other => break other,
            }
        };
        assert!(
            matches!(
                &reply,
                Some(ToClient::Reply {
                    result: Ok(Response::Stored { .. }),
                    ..
                })
            ),
            "{reply:?}"
        );
        // Send an inline PUT, but write only the request and not its body. The gateway processes a
        // slot only after an RDMA WRITE with immediate. Aim that WRITE at the unused end of the
        // slot, so that it does not touch the body.
        let slot_region = raw_client.welcome.slots[0].remote;
        let slot_contents = build_slot_contents(
            &mut raw_client,
            2,
            photos_request(
                "in-slot",
                put_operation(&[0; 1000], 1000, TransferMode::Inline),
            ),
            &[0; 1000],
        );
        let frame_without_body = raw_client
            .copy_to_registered_buffer(&slot_contents[..slot_contents.len() - 1000])
            .await;
        raw_client
            .connection
            .write(frame_without_body, slot_region, None)
            .await
            .unwrap();
        let filler_buffer = raw_client
            .copy_to_registered_buffer(&vec![9; slot_contents.len()])
            .await;
        let slot_tail = slot_region
            .subrange(
                (REQUEST_SLOT_BYTES - slot_contents.len()) as u32,
                slot_contents.len() as u32,
            )
            .unwrap();
        raw_client
            .connection
            .write(filler_buffer, slot_tail, Some(0))
            .await
            .unwrap();
        let reply = raw_client.receive().await;
        assert!(
            matches!(
                &reply,
                Some(ToClient::Reply {
                    result: Ok(Response::Stored { .. }),
                    ..
                })
            ),
            "{reply:?}"
        );
        drop(raw_client);
        let client = rdma_server.connect_client(provider, ALICE).await;
        for (key, expected_data) in [("pushed", &expected_data[..]), ("in-slot", &[0; 1000][..])] {
            let destination_buffer = client.buffer(expected_data.len()).await.unwrap();
            let (buffer, result) = client
                .get_object("photos", key, destination_buffer, &GetOptions::default())
                .await;
            assert!(
                &buffer.unwrap()[..result.unwrap().bytes] == expected_data,
                "{provider} {key}"
            );
        }
        drop(client);
        rdma_server.wait_until_idle().await;
    }
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn granted_memory_is_zeroed() {
    assert_granted_memory_zeroed(&PROVIDERS).await;
}

/// Starts a proxy that forwards the first `ungated_bytes` bytes from the client. It holds back the
/// rest until the caller opens the gate by signalling the returned channel.
async fn start_gated_proxy(
    gateway_endpoint: &Endpoint,
    ungated_bytes: u64,
) -> (Endpoint, oneshot::Sender<()>) {
    let Endpoint::Tcp(gateway_address) = *gateway_endpoint else {
        panic!("expected a TCP endpoint, got {gateway_endpoint}")
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy_endpoint = Endpoint::Tcp(listener.local_addr().unwrap());
    let (gate_tx, gate_rx) = oneshot::channel();
    tokio::spawn(async move {
        let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (mut from_gateway, mut to_gateway) = TcpStream::connect(gateway_address)
            .await
            .unwrap()
            .into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_gateway, &mut to_client).await });
        tokio::io::copy(&mut (&mut from_client).take(ungated_bytes), &mut to_gateway)
            .await
            .unwrap();
        gate_rx.await.unwrap();
        tokio::io::copy(&mut from_client, &mut to_gateway).await
    });
    (proxy_endpoint, gate_tx)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_pull_put_replies_only_after_its_rdma_reads_finish() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let (proxy_endpoint, gate_tx) = start_gated_proxy(&rdma_server.tcp_endpoint, 256 << 10).await;
    let mut raw_client = RawClient::log_in(&proxy_endpoint, ALICE).await.unwrap();
    let bytes = vec![3; 2 << 20];
    let source_buffer = raw_client.copy_to_registered_buffer(&bytes).await;
    let grant = raw_client
        .connection
        .grant_read(source_buffer, 0..bytes.len(), Duration::from_secs(60))
        .unwrap();
    let mode = TransferMode::Pull(vec![grant.remote()]);
    raw_client
        .send_request(
            1,
            photos_request(
                &format!("k{WRITE_TIMES_OUT_SUFFIX}"),
                put_operation(&bytes, bytes.len() as u64, mode),
            ),
        )
        .await;
    tokio::select! {
        biased;
        () = tokio::time::sleep(Duration::from_millis(200)) => {}
        early_reply = raw_client.receive() => panic!("the gateway replied before its RDMA READs finished: {early_reply:?}"),
    }
    gate_tx.send(()).unwrap();
    let reply = raw_client.receive().await;
    assert!(
        matches!(&reply, Some(ToClient::Reply { result: Err(_), .. })),
        "{reply:?}"
    );
    drop((grant, raw_client));
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

/// Not a test: the entry point of the child process that `kill_client_mid_put` starts. It sends the
/// first chunk of a PUT, and then waits to be killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn victim() {
    let Ok(endpoint) = std::env::var(CHILD_ENDPOINT_VAR) else {
        return;
    };
    rdma_front::scale_timeouts();
    let endpoint: Endpoint = endpoint.parse().unwrap();
    let mut raw_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
    raw_client
        .send_request(
            1,
            photos_request("half", put_operation(b"?", 40 << 20, TransferMode::Push)),
        )
        .await;
    let Some(ToClient::WriteHere {
        chunk_number,
        remote,
        ..
    }) = raw_client.receive().await
    else {
        panic!()
    };
    let source_buffer = raw_client
        .copy_to_registered_buffer(&vec![5; remote.bytes as usize])
        .await;
    let written_frame = raw_client.build_frame(&ToGateway::Written {
        request_id: 1,
        chunk_number,
    });
    raw_client
        .connection
        .post_write_then_send(source_buffer, remote, written_frame.into())
        .await
        .unwrap()
        .await
        .unwrap();
    println!("half way");
    std::future::pending::<()>().await;
}

async fn kill_client_mid_put(rdma_server: &RdmaTestServer, provider: Provider) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "native_front::victim",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(
            CHILD_ENDPOINT_VAR,
            rdma_server.endpoint(provider).to_string(),
        )
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let stdout = child.stdout.take().unwrap();
    let first_chunk_watcher = tokio::task::spawn_blocking(move || {
        use std::io::BufRead as _;
        std::io::BufReader::new(stdout)
            .lines()
            .map_while(Result::ok)
            .any(|line| line.contains("half way"))
    });
    assert!(
        timeout(
            rdma_front::scaled_for_vm(Duration::from_secs(20)),
            first_chunk_watcher
        )
        .await
        .unwrap()
        .unwrap()
    );
    assert!(rdma_server.status.used_bytes() > 0);
    child.kill().unwrap();
    child.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_client_leaks_nothing() {
    let model = model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    for provider in PROVIDERS {
        kill_client_mid_put(&rdma_server, provider).await;
        rdma_server.wait_until_idle().await;
        assert_eq!(model.object_and_upload_counts().0, 0);
    }
    rdma_server.stop().await;
}

/// Asserts that the gateway leaks no memory after `connection_count` connections over each
/// transport in `providers`. The connections are closed at different stages of a request. After
/// every 100 connections, a client process is also killed during a PUT.
async fn assert_no_memory_leak(providers: &[Provider], connection_count: usize) {
    let model = model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    assert_eq!(
        (
            rdma_server.status.used_bytes(),
            rdma_server.status.connection_count()
        ),
        (0, 0)
    );
    for &provider in providers {
        for connection_index in 0..connection_count {
            let mut raw_client = RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
                .await
                .unwrap();
            match connection_index % 5 {
                // Close cleanly.
                0 => raw_client.connection.close().await,
                // Disconnect in the middle of a PUT.
                1 => {
                    raw_client
                        .send_request(
                            1,
                            photos_request(
                                "half",
                                put_operation(b"?", 4 << 20, TransferMode::Push),
                            ),
                        )
                        .await;
                }
                // Disconnect with a request in flight.
                2 => {
                    raw_client
                        .send_request(1, photos_request("k", head_operation()))
                        .await;
                }
                // Disconnect after a complete PUT.
                3 => {
                    let slot = raw_client.welcome.slots[0];
                    let slot_contents = build_slot_contents(
                        &mut raw_client,
                        1,
                        photos_request("k", put_operation(b"hello", 5, TransferMode::Inline)),
                        b"hello",
                    );
                    assert!(slot_contents.len() < REQUEST_SLOT_BYTES);
                    let source_buffer = raw_client.copy_to_registered_buffer(&slot_contents).await;
                    raw_client
                        .connection
                        .write(source_buffer, slot.remote, Some(0))
                        .await
                        .unwrap();
                    assert!(matches!(
                        raw_client.receive().await,
                        Some(ToClient::Reply { result: Ok(_), .. })
                    ));
                }
                // Disconnect without sending a request.
                _ => {}
            }
            if connection_index % 100 == 99 {
                kill_client_mid_put(&rdma_server, provider).await;
            }
        }
    }
    rdma_server.wait_until_idle().await;
    println!(
        "the gateway's memory use returned to its baseline after {connection_count} connections on each of {providers:?}"
    );
    // The gateway still serves requests.
    let client = rdma_server.connect_client(providers[0], ALICE).await;
    put_bytes(&client, "after", &[1; 100_000]).await.unwrap();
    let options = PutOptions {
        mode: PutMode::Push,
        ..PutOptions::default()
    };
    let body = client.buffer(3 << 20).await.unwrap().freeze();
    client
        .put_object("photos", "after", &body, &options)
        .await
        .unwrap();
    drop((client, body));
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_memory_leaks_after_a_thousand_connections() {
    assert_no_memory_leak(&PROVIDERS, 500).await;
}

/// Run these tests in a virtual machine with an RDMA device:
///
/// `tools/with-rxe -- target/release/deps/gateway-… --ignored verbs::`
mod verbs {
    use super::*;

    const VERBS_PROVIDERS: [Provider; 1] = [Provider::Verbs];

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn users_are_isolated() {
        assert_users_are_isolated(&VERBS_PROVIDERS).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn random_remote_keys_are_denied() {
        assert_random_remote_keys_denied(&VERBS_PROVIDERS, 500).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn granted_memory_is_zero_filled() {
        assert_granted_memory_zeroed(&VERBS_PROVIDERS).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs an RDMA device: tools/with-rxe"]
    async fn connections_leak_no_memory() {
        assert_no_memory_leak(&VERBS_PROVIDERS, 1000).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_a_newer_release_get_not_implemented() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    // Format version, message, request id, and for a `Request` bucket, key, owner and operation.
    let unknown_message = [1, 99, 7, 0xff];
    let unknown_operation = [1, 0, 7, 1, b'b', 1, b'k', 0, 99];
    for provider in PROVIDERS {
        let endpoint = rdma_server.endpoint(provider);
        let domain = rdma_front::open_client_domain(provider);
        let greeting = Greeting::new(rand::random()).with_capabilities();
        let mut client = RawClient::log_in_with_greeting(domain, &endpoint, ALICE, greeting)
            .await
            .unwrap();
        let mut slot = client.welcome.slots[0];
        for message in [&unknown_message[..], &unknown_operation] {
            for is_in_slot in [false, true] {
                let frame = client.sign(message);
                if is_in_slot {
                    let source = client.copy_to_registered_buffer(&frame).await;
                    client
                        .connection
                        .write(source, slot.remote, Some(slot.index.into()))
                        .await
                        .unwrap();
                } else {
                    client.connection.send(frame.into()).await.unwrap();
                }
                let Some(ToClient::Reply {
                    request_id: 7,
                    slot: renewed_slot,
                    result: Err(error),
                    ..
                }) = client.receive().await
                else {
                    panic!("expected an error reply to request 7");
                };
                assert_eq!(error.code, "NotImplemented");
                assert_eq!(renewed_slot.is_some(), is_in_slot);
                slot = renewed_slot.unwrap_or(slot);
            }
        }
        client
            .send_request(7, photos_request("absent", head_operation()))
            .await;
        let reply = client.receive().await;
        assert!(
            matches!(&reply, Some(ToClient::Reply { result: Err(error), .. }) if error.code == "NoSuchKey"),
            "{reply:?}"
        );

        // A running request cannot get a second reply.
        client
            .send_request(
                7,
                photos_request("k", put_operation(b"x", 1, TransferMode::Push)),
            )
            .await;
        let frame = client.sign(&unknown_message);
        client.assert_frame_causes_disconnect(frame).await;

        let mut released_client = RawClient::log_in(&endpoint, ALICE).await.unwrap();
        let frame = released_client.sign(&unknown_message);
        released_client.assert_frame_causes_disconnect(frame).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_with_the_digest_last_is_stored_only_if_that_digest_matches() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
        config.idle_timeout = Duration::from_secs(2);
    })
    .await;
    let digest_of = |bytes: &[u8]| Some(*blake3::hash(bytes).as_bytes());
    for provider in PROVIDERS {
        let mut client = RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
            .await
            .unwrap();
        let sdk_client = rdma_server.connect_client(provider, ALICE).await;
        let body = client.copy_to_registered_buffer(b"hello").await;
        let grant = client
            .connection
            .grant_read(body, 0..5, Duration::from_secs(60))
            .unwrap();
        for (digest, expected_code) in [
            (None, Some("RequestTimeout")),
            (digest_of(b""), Some("XAmzContentSHA256Mismatch")),
            (digest_of(b"hello"), None),
        ] {
            let key = format!("{provider}-{expected_code:?}");
            let operation = put_operation(b"", 5, TransferMode::Pull(vec![grant.remote()]));
            let options = RequestOptions {
                customer_key: None,
                flags: RequestOptions::DIGEST_LAST,
                wait_ms: 0,
            };
            client
                .send(&ToGateway::RequestWithOptions {
                    request_id: 1,
                    request: photos_request(&key, operation),
                    options,
                })
                .await;
            if let Some(digest) = digest {
                client
                    .send(&ToGateway::Digest {
                        request_id: 1,
                        digest,
                    })
                    .await;
            }
            let Some(ToClient::Reply { result, .. }) = client.receive().await else {
                panic!("expected a Reply message from the gateway")
            };
            assert_eq!(
                result.err().map(|error| error.code).as_deref(),
                expected_code
            );
            let head = sdk_client
                .head_object("photos", &key, &GetOptions::default())
                .await;
            assert_eq!(head.is_ok(), expected_code.is_none(), "{key}");
        }
    }
}

/// Over `shm`, the gateway can copy the right bytes without any grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_of_several_ranges_is_stored_only_if_all_are_still_granted() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let bytes: Vec<u8> = (0..1_500_000_u32)
        .map(|index| (index % 251) as u8)
        .collect();
    let ranges = [0..700_001, 700_001..700_002, 700_002..bytes.len()];
    for provider in PROVIDERS {
        let sdk_client = rdma_server.connect_client(provider, ALICE).await;
        for revoked_index in [None, Some(0), Some(1), Some(2)] {
            let mut client = RawClient::log_in(&rdma_server.endpoint(provider), ALICE)
                .await
                .unwrap();
            let body = client.copy_to_registered_buffer(&bytes).await;
            let ttl = Duration::from_secs(60);
            let mut grants = Vec::from(ranges.clone().map(|range| {
                let grant = client.connection.grant_read(body.clone(), range, ttl);
                grant.unwrap()
            }));
            let mode =
                TransferMode::Pull(grants.iter().map(tenfour_rdma::ReadGrant::remote).collect());
            if let Some(index) = revoked_index {
                drop(grants.remove(index));
            }
            let key = format!("{provider}-{revoked_index:?}");
            let operation = put_operation(&bytes, bytes.len() as u64, mode);
            let frame = client.build_frame(&ToGateway::Request {
                request_id: 1,
                request: photos_request(&key, operation),
            });
            // A READ of a revoked grant breaks the connection, perhaps before this SEND completes.
            let _ = client.connection.send(frame.into()).await;
            let reply = client.receive().await;
            assert_eq!(
                matches!(reply, Some(ToClient::Reply { result: Ok(_), .. })),
                revoked_index.is_none(),
                "{key}: {reply:?}"
            );
            let head = sdk_client
                .head_object("photos", &key, &GetOptions::default())
                .await;
            assert_eq!(head.is_ok(), revoked_index.is_none(), "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_bodies_are_stored_or_rejected_in_both_modes() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for provider in PROVIDERS {
        let client = rdma_server.connect_client(provider, ALICE).await;
        for mode in [PutMode::Push, PutMode::Pull] {
            let mut buffer = client.buffer((4 << 20) + 1).await.unwrap();
            buffer.fill(7);
            let body = buffer.freeze();
            let options = PutOptions {
                mode,
                ..PutOptions::default()
            };
            client
                .put_object("photos", "large", &body, &options)
                .await
                .unwrap();
            let error = client
                .put_object("absent", "large", &body, &options)
                .await
                .unwrap_err();
            assert_eq!(error.code(), Some("NoSuchBucket"));
        }
    }
}
