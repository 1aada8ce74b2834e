//! Tests connection attempts, against mock gateways that count connections and close them
//! immediately.

use super::*;
use crate::native::{GetOptions, ListOptions, WireEncryption};
use std::sync::atomic::{AtomicU32, Ordering};
use tenfour_rdma::{ConnectionError, Provider};
use tokio::net::TcpListener;

const MAX_ATTEMPTS: u32 = 3;
/// Longer than any test takes.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Starts a mock gateway that closes each connection as soon as it has accepted it. Returns its
/// endpoint and its connection counter.
async fn start_disconnecting_gateway() -> (Endpoint, Arc<AtomicU32>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::Tcp(listener.local_addr().unwrap());
    let connection_count = Arc::new(AtomicU32::new(0));
    let task_connection_count = connection_count.clone();
    tokio::spawn(async move {
        while let Ok(connection) = listener.accept().await {
            task_connection_count.fetch_add(1, Ordering::Relaxed);
            drop(connection);
        }
    });
    (endpoint, connection_count)
}

fn test_config(endpoints: Vec<Endpoint>) -> ClientConfig {
    let mut config = ClientConfig::new("user", "secret");
    config.endpoints = endpoints;
    (config.retry.attempts_max, config.retry.pause) = (MAX_ATTEMPTS, Duration::from_millis(1));
    config.retry.patience = Duration::ZERO;
    config
}

/// Returns a client for `endpoints` that has no connection, but behaves as if it had reached a
/// gateway before.
async fn disconnected_client(endpoints: Vec<Endpoint>) -> Client {
    let http_config = ClientConfig {
        fallback_http: Some("http://127.0.0.1:1".to_owned()),
        ..test_config(Vec::new())
    };
    let mut client = Client::connect(http_config).await.unwrap();
    let inner = Arc::get_mut(&mut client.inner).unwrap();
    (inner.config, inner.http_client) = (test_config(endpoints), None);
    inner.lock_shared_link().has_connected = true;
    client
}

#[tokio::test]
async fn each_call_tries_to_connect_the_configured_number_of_times() {
    let (endpoint, connection_count) = start_disconnecting_gateway().await;
    // The `verbs` endpoint fails permanently if this machine or build has no RDMA device. That must
    // not stop the retries of the TCP endpoint.
    let endpoints = vec![endpoint.clone(), "verbs:127.0.0.1:9".parse().unwrap()];
    let error = Client::connect(test_config(endpoints.clone()))
        .await
        .err()
        .unwrap();
    assert!(error.to_string().contains(&endpoint.to_string()), "{error}");
    assert_eq!(
        (
            error.is_retryable(),
            connection_count.swap(0, Ordering::Relaxed)
        ),
        (true, MAX_ATTEMPTS),
        "{error}"
    );
    let client = disconnected_client(endpoints).await;
    let error = client.transport().await.unwrap_err();
    assert_eq!(
        (
            error.is_retryable(),
            connection_count.swap(0, Ordering::Relaxed)
        ),
        (true, MAX_ATTEMPTS),
        "{error}"
    );
    let error = client
        .list_each("bucket", &ListOptions::default(), &mut drop)
        .await
        .unwrap_err();
    assert_eq!(
        (
            error.is_retryable(),
            connection_count.load(Ordering::Relaxed)
        ),
        (true, MAX_ATTEMPTS),
        "{error}"
    );
}

/// `tcp` takes the place of `verbs`.
#[tokio::test]
async fn calls_use_http_while_the_only_path_is_suspended() {
    let (endpoint, connection_count) = start_disconnecting_gateway().await;
    let client = disconnected_client(Vec::new()).await;
    let path_health = Arc::new(PathHealth::new(Provider::Tcp, LONG_TIMEOUT));
    path_health.record_disconnect(&endpoint, Some(ConnectionError::PeerGone));
    let mut connector = Connector {
        path_health,
        has_http_fallback: true,
        ..client.inner.connector(&SharedLink::default())
    };
    let endpoints = vec![(0, endpoint)];
    let result = connector.connect_to_first_available(endpoints.clone());
    assert!(result.await.is_err_and(|error| error.is_retryable()));
    assert_eq!(connection_count.load(Ordering::Relaxed), 0);
    // Without HTTP, a suspended path is the last resort.
    connector.has_http_fallback = false;
    let result = connector.connect_to_first_available(endpoints);
    assert!(result.await.is_err());
    assert_eq!(connection_count.load(Ordering::Relaxed), 1);
}

#[test]
fn fallback_retries_only_rdma_paths_whose_suspension_is_over() {
    let endpoints: Vec<Endpoint> = ["verbs:10.0.0.1:1", "tcp:10.0.0.1:1"]
        .map(|text| text.parse().unwrap())
        .into();
    let config = test_config(endpoints.clone());
    let due_upgrade = |suspension, error| {
        let mut shared_link = SharedLink {
            path_health: Arc::new(PathHealth::new(Provider::Verbs, suspension)),
            first_endpoint_index: 1,
            next_upgrade_time: Some(Instant::now()),
            ..SharedLink::default()
        };
        let health = &shared_link.path_health;
        health.record_disconnect(&endpoints[0], Some(error));
        health.record_success(&endpoints[1], &endpoints);
        let upgrade = shared_link.take_due_upgrade(&config);
        (
            upgrade.map(|(index, _)| index),
            shared_link.next_upgrade_time.is_some(),
        )
    };
    let broken = ConnectionError::PeerGone;
    assert_eq!(due_upgrade(LONG_TIMEOUT, broken), (None, true));
    assert_eq!(due_upgrade(Duration::ZERO, broken), (Some(0), true));
    let closed = ConnectionError::PeerClosed;
    assert_eq!(due_upgrade(Duration::ZERO, closed), (None, false));
}

#[tokio::test]
async fn required_encryption_rejects_plain_http() {
    let mut config = test_config(Vec::new());
    config.encryption = WireEncryption::Always;
    config.fallback_http = Some("http://127.0.0.1:1".to_owned());
    let error = Client::connect(config).await.err().unwrap();
    assert!(
        matches!(&error, Error::Config(message) if message.contains("is unencrypted")),
        "{error}"
    );
}

#[tokio::test]
async fn concurrent_calls_share_one_connection_attempt() {
    let (endpoint, connection_count) = start_disconnecting_gateway().await;
    let mut client = disconnected_client(vec![endpoint]).await;
    let retry_policy = &mut Arc::get_mut(&mut client.inner).unwrap().config.retry;
    (retry_policy.attempts_max, retry_policy.patience) = (1, LONG_TIMEOUT);
    let options = GetOptions::default();
    let send_head = || client.head_object("bucket", "key", &options);
    let (first_result, second_result, third_result) =
        tokio::join!(send_head(), send_head(), send_head());
    for error in [first_result, second_result, third_result].map(Result::unwrap_err) {
        assert!(error.is_retryable(), "{error}");
    }
    assert_eq!(connection_count.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn retries_continue_past_attempt_limit_within_retry_timeout() {
    let (endpoint, connection_count) = start_disconnecting_gateway().await;
    let mut client = disconnected_client(vec![endpoint]).await;
    Arc::get_mut(&mut client.inner)
        .unwrap()
        .config
        .retry
        .patience = LONG_TIMEOUT;
    let options = GetOptions::default();
    let wait_for_attempts = async {
        while connection_count.load(Ordering::Relaxed) <= 3 * MAX_ATTEMPTS {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        result = client.head_object("bucket", "key", &options) => panic!("{result:?}"),
        () = wait_for_attempts => {}
    }
}
