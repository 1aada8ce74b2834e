//! Connection lifecycle tests. Run them in a VM with an RDMA device: `tools/with-rxe --
//! target/release/deps/tenfour_rdma-… --ignored verbs::`.

use crate::config::Tunables;
use crate::link::Link;
use crate::verbs::link::DATA_RECEIVE_COUNT;
use crate::verbs::{VerbsListener, accept_and_authenticate, accept_setup_request};
use crate::{
    ClusterKey, ConnectOptions, Connection, ConnectionError, Domain, DomainConfig, Endpoint,
    GRANT_TTL_UNLIMITED, Provider,
};
use bytes::Bytes;
use std::time::Duration;
use tenfour_types::TimeScale;
use tokio::time::{sleep, timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn idle_connection_detects_loss_of_peer_host() {
    TimeScale::try_from(8.0).unwrap().set_for_process();
    let cluster_key = ClusterKey::generate();
    let open_domain = |name, operation_timeout| {
        let mut config = DomainConfig::new(Provider::Verbs, name, cluster_key.clone(), 1 << 20);
        config.tunables = Tunables {
            operation_timeout,
            ..Tunables::default()
        };
        Domain::open(config).unwrap()
    };
    // The long timeout keeps the server from probing the connection. The test later destroys the
    // server's queue pair to simulate a dead host. A probe would then fail and make the server
    // disconnect, which a dead host cannot do.
    let server_domain = open_domain("server", Duration::from_secs(3600));
    let client_domain = open_domain("client", Duration::from_secs(1));
    let mut listener = VerbsListener::bind(
        server_domain.devices().unwrap().clone(),
        "10.77.0.1:0".parse().unwrap(),
        1,
    )
    .unwrap();
    let endpoint = Endpoint::Verbs(listener.local_address());
    let accept_future = async {
        let request = listener.accept().await.unwrap();
        let (session, setup_request, pending_connection) = accept_and_authenticate(
            server_domain.local_end(),
            server_domain.devices().unwrap(),
            request,
            &cluster_key,
        )
        .await
        .unwrap();
        let server_link = accept_setup_request(
            server_domain.local_end(),
            pending_connection,
            session,
            setup_request,
            Vec::new(),
        )
        .await
        .unwrap();
        (
            Connection::new(
                server_domain
                    .reserve_connection()
                    .unwrap()
                    .register_link(Link::Verbs(server_link.clone())),
            ),
            server_link,
        )
    };
    let (client_connection, (_server_connection, server_link)) = tokio::join!(
        client_domain.connect(&endpoint, ConnectOptions::default()),
        accept_future
    );
    let client_connection = client_connection.unwrap();
    let buffer = client_domain.pool().try_lease(4096).unwrap();
    let grant = client_connection
        .grant_write(buffer, 0..4096, GRANT_TTL_UNLIMITED)
        .unwrap();
    // Simulate a power failure: the server sends no disconnect and stops responding.
    server_link
        .device
        .completion_handlers
        .remove(server_link.number);
    server_link.device_qp.destroy();
    timeout(Duration::from_secs(300), client_connection.closed())
        .await
        .expect("the client should detect the loss of its peer");
    assert_eq!(client_connection.error(), Some(ConnectionError::PeerGone));
    drop((grant, client_connection));
    let pool = client_domain.pool();
    let wait_until_pool_is_free = async {
        while pool.free_bytes() < pool.capacity_bytes() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), wait_until_pool_is_free)
        .await
        .expect("the grant's memory should return to the pool");
}

/// Covers a race in flow control. The receiver queues a message that returns credits to the sender,
/// but another thread is posting at that moment. By the time that thread finishes, the receive
/// queue is full, so the credits are held back. They must still be returned once the application
/// drains the queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an RDMA device: tools/with-rxe"]
async fn deferred_credits_are_returned_when_queue_drains() {
    TimeScale::try_from(8.0).unwrap().set_for_process();
    let cluster_key = ClusterKey::generate();
    let open_domain = |name| {
        Domain::open(DomainConfig::new(
            Provider::Verbs,
            name,
            cluster_key.clone(),
            1 << 20,
        ))
        .unwrap()
    };
    let sender_domain = open_domain("near");
    let receiver_domain = open_domain("far");
    let mut listener = receiver_domain
        .listen(&"verbs:10.77.0.1:0".parse().unwrap())
        .await
        .unwrap();
    let endpoint = listener.local_endpoint();
    let accept_future = async {
        listener
            .accept()
            .await
            .unwrap()
            .accept(Vec::new())
            .await
            .unwrap()
    };
    let (sender, receiver) = tokio::join!(
        sender_domain.connect(&endpoint, ConnectOptions::default()),
        accept_future
    );
    let sender = sender.unwrap();
    let Link::Verbs(receiver_link) = receiver.link() else {
        panic!("expected a verbs link")
    };
    // Nearly fill the receive queue. It must still have space when the receiver queues its next
    // credit return, and must be full once the sender has used all its credits.
    for _ in 0..230 {
        sender.send(Bytes::new()).await.unwrap();
    }
    receiver_link.cq_reservation.shared_queue.poll_all();
    while std::mem::replace(&mut receiver_link.state.lock().is_posting, true) {
        sleep(Duration::from_millis(1)).await;
    }
    let mut pending_sends = Vec::new();
    for _ in 0..100 {
        pending_sends.push(sender.post_send(Bytes::new()).await.unwrap());
    }
    while receiver_link.state.lock().owed_credits < DATA_RECEIVE_COUNT {
        sleep(Duration::from_millis(1)).await;
    }
    assert!(
        receiver_link.state.lock().is_credit_return_queued
            && !receiver_link.pair.receive_queue.has_space()
    );
    // Let the connection's task handle all pending notifications.
    sleep(Duration::from_millis(500)).await;
    receiver_link.state.lock().is_posting = false;
    receiver_link.post_queued();
    for _ in 0..330 {
        receiver
            .recv()
            .await
            .expect("the sender should get credits rather than time out");
    }
    for send in pending_sends {
        send.await.unwrap();
    }
}
