//! Tests wire encryption of the native protocol (S3 over RDMA), mostly over TCP. The tests check
//! what an attacker between the client and the gateway can read or do.

#[path = "../../../rdma/tests/rdma/recorder.rs"]
mod recorder;

use crate::native_front::{ALICE, model_with_bucket, put_bytes};
use crate::support::rdma_front::{RdmaTestServer, connect_unauthenticated, open_client_domain};
use recorder::RecordingProxy;
use tenfour_client::native::{Client, ClientConfig, CustomerKey, Error, GetOptions};
use tenfour_rdma::{
    ClusterKey, ConnectError, ConnectOptions, Connection, Domain, DomainConfig, Endpoint, Provider,
    Received,
};
use tenfour_types::WireEncryption::{self, Always, Auto, Never};
use tenfour_types::native::PUBLIC_HANDSHAKE_KEY;

/// Returns the configuration of a client that logs in to `endpoint` as Alice and never retries.
fn single_attempt_config(endpoint: Endpoint, encryption: WireEncryption) -> ClientConfig {
    let mut config = ClientConfig::new(ALICE.0, ALICE.1);
    (config.endpoints, config.encryption) = (vec![endpoint], encryption);
    config.retry.attempts_max = 1;
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_and_object_names_are_encrypted_on_the_wire() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let Endpoint::Tcp(gateway_address) = rdma_server.endpoint(Provider::Tcp) else {
        panic!("expected a TCP endpoint")
    };
    let data: Vec<u8> = (0..100_000_u32)
        .flat_map(|index| index.wrapping_mul(0x9e37_79b9).to_le_bytes())
        .collect();
    let object_key = "a name of sixty-four bytes, so that pieces of it would be noticed";
    for (encryption, is_plaintext_on_wire) in [(Always, false), (Never, true)] {
        let recording_proxy = RecordingProxy::start(gateway_address).await;
        let client = Client::connect(single_attempt_config(
            Endpoint::Tcp(recording_proxy.address),
            encryption,
        ))
        .await
        .unwrap();
        // The two sizes take different paths. For the small PUT, the client writes the data into a
        // request slot, which is a buffer in the gateway's memory. For the large PUT, the gateway
        // fetches the data from the client's memory with an RDMA READ.
        for size in [2_000, data.len()] {
            put_bytes(&client, object_key, &data[..size]).await.unwrap();
            let destination_buffer = client.buffer(size).await.unwrap();
            let (buffer, result) = client
                .get_object(
                    "photos",
                    object_key,
                    destination_buffer,
                    &GetOptions::default(),
                )
                .await;
            assert_eq!(result.unwrap().bytes, size);
            assert!(buffer.unwrap()[..] == data[..size]);
        }
        assert_eq!(
            recording_proxy.count_leaked_chunks(&data) > 0,
            is_plaintext_on_wire,
            "{encryption}"
        );
        assert_eq!(
            recording_proxy.count_leaked_chunks(object_key.as_bytes()) > 0,
            is_plaintext_on_wire,
            "{encryption}"
        );
    }
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn customer_key_forces_encryption_on_loopback() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let Endpoint::Tcp(gateway_address) = rdma_server.endpoint(Provider::Tcp) else {
        panic!("expected a TCP endpoint")
    };
    let recording_proxy = RecordingProxy::start(gateway_address).await;
    let customer_key_bytes = *blake3::hash(b"a key").as_bytes();
    let customer_key = Some(CustomerKey(customer_key_bytes));
    let client = Client::connect(ClientConfig {
        customer_key,
        ..single_attempt_config(Endpoint::Tcp(recording_proxy.address), Auto)
    });
    let client = client.await.unwrap();
    // The client sends a customer key in two ways. A PUT writes it into a request slot, which is a
    // buffer in the gateway's memory. A HEAD sends it in a message.
    put_bytes(&client, "k", b"hello").await.unwrap();
    client
        .head_object("photos", "k", &GetOptions::default())
        .await
        .unwrap();
    assert_eq!(recording_proxy.count_leaked_chunks(&customer_key_bytes), 0);
    rdma_server.stop().await;
}

/// The gateway encrypts data before writing it into the client's memory, and the client decrypts it
/// in place. This test also runs over verbs if an RDMA device is present.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_one_sided_writes_round_trip() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let bytes: Vec<u8> = (0..3_000_000_u32)
        .map(|index| (index ^ (index >> 9)) as u8)
        .collect();
    let verbs_provider = rdma_server.verbs_endpoint.as_ref().map(|_| Provider::Verbs);
    for provider in [Provider::Shm].into_iter().chain(verbs_provider) {
        let client = Client::connect(single_attempt_config(
            rdma_server.endpoint(provider),
            Always,
        ))
        .await
        .unwrap();
        // The small lengths are sent inline with the request. The large ones are transferred in
        // chunks.
        for length in [0, 1, 10_000, 70_000, bytes.len()] {
            let object_key = format!("{provider}-{length}");
            put_bytes(&client, &object_key, &bytes[..length])
                .await
                .unwrap();
            let destination_buffer = client.buffer(length + 9).await.unwrap();
            let (buffer, result) = client
                .get_object(
                    "photos",
                    &object_key,
                    destination_buffer,
                    &GetOptions::default(),
                )
                .await;
            assert!(
                buffer.unwrap()[..result.unwrap().bytes] == bytes[..length],
                "{object_key}"
            );
        }
        // A client without encryption reads the same data.
        let plaintext_client =
            Client::connect(single_attempt_config(rdma_server.endpoint(provider), Never))
                .await
                .unwrap();
        let destination_buffer = plaintext_client.buffer(70_000).await.unwrap();
        let object_key = format!("{provider}-70000");
        let (buffer, result) = plaintext_client
            .get_object(
                "photos",
                &object_key,
                destination_buffer,
                &GetOptions::default(),
            )
            .await;
        assert!(buffer.unwrap()[..result.unwrap().bytes] == bytes[..70_000]);
        drop((client, plaintext_client));
    }
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

/// The gateway serves unencrypted connections unless it is configured to require encryption. A
/// client that requires encryption never falls back to plaintext.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_side_can_require_encryption() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
        config.encryption = Always;
    })
    .await;
    let endpoint = rdma_server.endpoint(Provider::Tcp);
    put_bytes(
        &Client::connect(single_attempt_config(endpoint.clone(), Auto))
            .await
            .unwrap(),
        "k",
        b"said in private",
    )
    .await
    .unwrap();
    let error = Client::connect(single_attempt_config(endpoint.clone(), Never))
        .await
        .err()
        .unwrap();
    assert!(
        error.to_string().contains("supports only plain text"),
        "{error}"
    );
    put_bytes(
        &rdma_server.connect_client(Provider::Shm, ALICE).await,
        "k",
        b"said in private",
    )
    .await
    .unwrap();
    let error = Client::connect(single_attempt_config(
        rdma_server.endpoint(Provider::Shm),
        Never,
    ))
    .await
    .err()
    .unwrap();
    assert!(
        error.to_string().contains("supports only plain text"),
        "{error}"
    );
    rdma_server.stop().await;

    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |config| {
        config.encryption = Never;
    })
    .await;
    let endpoint = rdma_server.endpoint(Provider::Tcp);
    drop(connect_unauthenticated(&open_client_domain(Provider::Tcp), &endpoint).await);
    let error = Client::connect(single_attempt_config(endpoint, Always))
        .await
        .err()
        .unwrap();
    assert!(
        error.to_string().contains("supports only plain text"),
        "{error}"
    );
    rdma_server.stop().await;
}

/// Starts a man-in-the-middle proxy that relays messages between a client and the gateway. The
/// handshake key for client connections is public, so the proxy can set up an encrypted connection
/// with each side.
async fn start_mitm_proxy(gateway_endpoint: Endpoint, encryption: WireEncryption) -> Endpoint {
    let handshake_key = ClusterKey::from_bytes(PUBLIC_HANDSHAKE_KEY);
    let mut config = DomainConfig::new(Provider::Tcp, "in-between", handshake_key, 4 << 20);
    config.encryption = encryption;
    let domain = Domain::open(config).unwrap();
    let mut listener = domain
        .listen(&"tcp:127.0.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let proxy_endpoint = listener.local_endpoint();
    tokio::spawn(async move {
        while let Ok(incoming) = listener.accept().await {
            let private_data = incoming.private_data().to_vec();
            let options = ConnectOptions {
                private_data,
                ..ConnectOptions::default()
            };
            let gateway_connection = domain.connect(&gateway_endpoint, options).await.unwrap();
            let client_connection = incoming
                .accept(gateway_connection.peer_private_data().to_vec())
                .await
                .unwrap();
            tokio::spawn(relay_messages(
                client_connection.clone(),
                gateway_connection.clone(),
            ));
            tokio::spawn(relay_messages(gateway_connection, client_connection));
        }
    });
    proxy_endpoint
}

async fn relay_messages(source: Connection, destination: Connection) {
    while let Ok(Received::Message(message)) = source.recv().await {
        if destination.send(message).await.is_err() {
            break;
        }
    }
    destination.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_detects_man_in_the_middle() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let proxy_endpoint = start_mitm_proxy(rdma_server.endpoint(Provider::Tcp), Always).await;
    let connect_error = Client::connect(single_attempt_config(proxy_endpoint, Auto))
        .await
        .err()
        .unwrap();
    assert!(
        matches!(&connect_error, Error::Refused(rejection) if rejection.code == "AccessDenied"),
        "{connect_error}"
    );
    // Without encryption, the login does not detect the proxy. The messages are still signed, but
    // the proxy can read them.
    let proxy_endpoint = start_mitm_proxy(rdma_server.endpoint(Provider::Tcp), Never).await;
    drop(
        Client::connect(single_attempt_config(proxy_endpoint.clone(), Auto))
            .await
            .unwrap(),
    );
    let connect_error = Client::connect(single_attempt_config(proxy_endpoint, Always))
        .await
        .err()
        .unwrap();
    assert!(
        matches!(&connect_error, Error::Connect(error) if matches!(**error, ConnectError::Setup(_))),
        "{connect_error}"
    );
    rdma_server.stop().await;
}
