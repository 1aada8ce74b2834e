//! Tests the native (RDMA) client against the in-memory `Model` backend: connection loss, gateway
//! shutdown, and writes whose outcome is unknown.

use crate::native_front::{ALICE, PROVIDERS, model_with_bucket, put_bytes};
use crate::support::rdma_front::{self, RdmaTestServer, eventually};
use std::time::Duration;
use tenfour_client::native::{Client, Error, GetOptions, PutOptions};
use tenfour_rdma::Provider;
use tenfour_types::native::{OUTSTANDING_REQUESTS_MAX, Precondition};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_calls_share_one_connection() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for provider in PROVIDERS {
        let client = rdma_server.connect_client(provider, ALICE).await;
        let round_trips = (0..200_usize).map(|object_number| {
            let client = client.clone();
            async move {
                let bytes: Vec<u8> = (0..object_number * 137)
                    .map(|index| (index + object_number) as u8)
                    .collect();
                let key = format!("{object_number:03}");
                put_bytes(&client, &key, &bytes).await.unwrap();
                let destination_buffer = client.buffer(bytes.len() + 5).await.unwrap();
                let (buffer, result) = client
                    .get_object("photos", &key, destination_buffer, &GetOptions::default())
                    .await;
                let result = result.unwrap();
                assert_eq!(&buffer.unwrap()[..result.bytes], &bytes[..]);
                assert_eq!(
                    (result.served.carrier, result.served.fabric.as_str()),
                    (provider.to_string(), "")
                );
            }
        });
        futures::future::join_all(round_trips).await;
        assert_eq!(rdma_server.status.connection_count(), 1);
        drop(client);
        rdma_server.wait_until_idle().await;
    }
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buckets_are_created_listed_and_removed() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for provider in PROVIDERS {
        let client = rdma_server.connect_client(provider, ALICE).await;
        let unwrap_error_code =
            |result: Result<(), Error>| result.unwrap_err().code().unwrap_or_default().to_owned();
        client.create_bucket("made").await.unwrap();
        client
            .create_bucket("made")
            .await
            .expect("recreating an owned bucket should succeed");
        let buckets = client.list_buckets().await.unwrap();
        let bucket_names: Vec<_> = buckets.iter().map(|bucket| bucket.name.as_str()).collect();
        assert_eq!(bucket_names, ["made", "photos"]);
        assert!(buckets.iter().all(|bucket| bucket.created_ms > 0));
        client.delete_bucket("made").await.unwrap();
        assert_eq!(
            unwrap_error_code(client.delete_bucket("made").await),
            "NoSuchBucket"
        );
        assert_eq!(
            unwrap_error_code(client.create_bucket("No_Bucket").await),
            "InvalidBucketName"
        );
        put_bytes(&client, "k", &[7; 10]).await.unwrap();
        assert_eq!(
            unwrap_error_code(client.delete_bucket("photos").await),
            "BucketNotEmpty"
        );
        drop(client);
        rdma_server.wait_until_idle().await;
    }
    rdma_server.stop().await;
}

/// When the connection is lost, both the reads in flight and those still queued must succeed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_survive_connection_loss() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    for provider in PROVIDERS {
        let client = rdma_server.connect_client(provider, ALICE).await;
        put_bytes(&client, "k", &[7; 1000]).await.unwrap();
        let reads = (0..4 * OUTSTANDING_REQUESTS_MAX).map(|_| {
            let client = client.clone();
            async move {
                let destination_buffer = client.buffer(1000).await.unwrap();
                let (buffer, result) = client
                    .get_object("photos", "k", destination_buffer, &GetOptions::default())
                    .await;
                let buffer = buffer.expect("the buffer should be returned");
                assert_eq!((result.unwrap().bytes, &buffer[..]), (1000, &[7; 1000][..]));
            }
        });
        let reads_task = tokio::spawn(futures::future::join_all(reads));
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(2)).await;
            client.disconnect().await;
        }
        timeout(Duration::from_secs(30), reads_task)
            .await
            .unwrap()
            .unwrap();
        drop(client);
        rdma_server.wait_until_idle().await;
    }
    rdma_server.stop().await;
}

/// While the first gateway shuts down, new requests fail over to the second gateway. A request that
/// is already in progress stays on the first gateway until the client disconnects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_over_from_stopping_gateway() {
    use std::sync::atomic::Ordering::Relaxed;
    let model = model_with_bucket().await;
    let first_gateway = RdmaTestServer::start(model.clone(), |config| {
        config.shutdown_timeout = Duration::from_secs(3600);
    })
    .await;
    let second_gateway = RdmaTestServer::start(model.clone(), |_| {}).await;
    let mut config = first_gateway.client_config(Provider::Tcp, ALICE);
    config
        .endpoints
        .push(second_gateway.endpoint(Provider::Tcp));
    config.retry.attempts_max = u32::MAX;
    let client = Client::connect(config).await.unwrap();
    let body = client.buffer(100).await.unwrap().freeze();
    let options = PutOptions::default();
    model.hang_next_write.store(true, Relaxed);
    let mut hanging_put = Box::pin(client.put_object("photos", "long", &body, &options));
    tokio::select! {
        result = &mut hanging_put => panic!("the PUT should hang, but it returned {result:?}"),
        () = eventually("the object is stored", || model.put_count.load(Relaxed) == 1) => {}
    }
    let first_gateway_status = first_gateway.status.clone();
    let stop_task = tokio::spawn(first_gateway.stop());
    let failover_future = async {
        while second_gateway.status.connection_count() == 0 {
            client
                .head_object("photos", "long", &GetOptions::default())
                .await
                .unwrap();
        }
    };
    tokio::select! {
        result = &mut hanging_put => panic!("the PUT should still hang during the failover, but it returned {result:?}"),
        failover_result = timeout(rdma_front::scaled_for_vm(Duration::from_secs(30)), failover_future) => failover_result.expect("the client should fail over to the second gateway"),
    }
    assert_eq!(
        first_gateway_status.connection_count(),
        1,
        "the hanging PUT should keep its connection to the first gateway open"
    );
    client.disconnect().await;
    let result = hanging_put.await;
    assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    timeout(
        rdma_front::scaled_for_vm(Duration::from_secs(30)),
        stop_task,
    )
    .await
    .expect("the gateway should stop once its connections are closed")
    .unwrap();
    drop((client, body));
    second_gateway.wait_until_idle().await;
    second_gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_outcome_is_retried_only_when_safe() {
    use std::sync::atomic::Ordering::Relaxed;
    let model = model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    let mut config = rdma_server.client_config(Provider::Tcp, ALICE);
    config.answer_deadline = Duration::from_millis(300);
    let client = Client::connect(config.clone()).await.unwrap();
    let body = client.buffer(100).await.unwrap().freeze();
    let put_options = |precondition| PutOptions {
        precondition,
        ..PutOptions::default()
    };
    // An unconditional PUT is not retried, and reports an unknown outcome.
    model.hang_next_write.store(true, Relaxed);
    let result = client
        .put_object("photos", "a", &body, &put_options(Precondition::None))
        .await;
    assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    assert_eq!(model.put_count.load(Relaxed), 1);
    // A conditional PUT is retried. The retry finds an existing object. Either the first attempt or
    // another client could have written it, so the outcome stays unknown.
    model.hang_next_write.store(true, Relaxed);
    let result = client
        .put_object("photos", "b", &body, &put_options(Precondition::Absent))
        .await;
    assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    assert_eq!(
        model.put_count.load(Relaxed),
        2,
        "the retry should not store the object again"
    );
    let stored_object = client
        .head_object("photos", "b", &GetOptions::default())
        .await
        .unwrap()
        .object;
    let new_body = client.buffer(50).await.unwrap().freeze();
    model.hang_next_write.store(true, Relaxed);
    let if_match_options = put_options(Precondition::Match(vec![stored_object.etag]));
    let result = client
        .put_object("photos", "b", &new_body, &if_match_options)
        .await;
    assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    assert_eq!(model.put_count.load(Relaxed), 3);
    // If the precondition fails on the first attempt, the PUT has definitely failed.
    let precondition_error = client
        .put_object("photos", "b", &body, &put_options(Precondition::Absent))
        .await
        .unwrap_err();
    assert_eq!(precondition_error.code(), Some("PreconditionFailed"));
    // Like an unconditional PUT, an unconditional delete is not retried.
    model.hang_next_write.store(true, Relaxed);
    let result = client
        .delete_object("photos", "a", &Precondition::None)
        .await;
    assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    // If the client opts in with `retry.overwrite`, an unconditional PUT is retried.
    config.retry.overwrite = true;
    let retrying_client = Client::connect(config).await.unwrap();
    let body = retrying_client.buffer(100).await.unwrap().freeze();
    model.hang_next_write.store(true, Relaxed);
    retrying_client
        .put_object("photos", "a", &body, &put_options(Precondition::None))
        .await
        .unwrap();
    assert_eq!(model.put_count.load(Relaxed), 5);
    drop((retrying_client, client));
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outcome_stays_unknown_when_the_retry_is_denied() {
    use std::sync::atomic::Ordering::Relaxed;
    let model = model_with_bucket().await;
    let rdma_server = RdmaTestServer::start(model.clone(), |_| {}).await;
    let mut config = rdma_server.client_config(Provider::Tcp, ALICE);
    config.retry.overwrite = true;
    let client = Client::connect(config).await.unwrap();
    let body = client.buffer(100).await.unwrap().freeze();
    model.hang_next_write.store(true, Relaxed);
    let options = PutOptions::default();
    let disable_user_after_first_attempt = async {
        eventually("the object is stored", || {
            model.put_count.load(Relaxed) == 1
        })
        .await;
        model.update_config(|config| config.users.get_mut("ALICE").unwrap().enabled = false);
    };
    let (put_result, ()) = tokio::join!(
        client.put_object("photos", "a", &body, &options),
        disable_user_after_first_attempt
    );
    assert!(
        matches!(put_result, Err(Error::OutcomeUnknown)),
        "{put_result:?}"
    );
    let error = client
        .put_object("photos", "a", &body, &options)
        .await
        .unwrap_err();
    assert_eq!(
        error.code(),
        Some("AccessDenied"),
        "a call that was never sent should have a definite outcome"
    );
    drop((client, body));
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_from_unregistered_memory_waits_for_client_pool_until_timeout() {
    let rdma_server = RdmaTestServer::start(model_with_bucket().await, |_| {}).await;
    let mut config = rdma_server.client_config(Provider::Shm, ALICE);
    (config.pool_bytes, config.answer_deadline) = (1 << 20, Duration::from_millis(300));
    config.retry.attempts_max = 1;
    let client = Client::connect(config).await.unwrap();
    let whole_pool_buffer = client.buffer(1 << 20).await.unwrap();
    let unregistered_buffer = client
        .adopt_bytes(vec![7; 3 << 20].into_boxed_slice())
        .freeze();
    let options = PutOptions::default();
    let put_result = timeout(
        Duration::from_secs(20),
        client.put_object("photos", "k", &unregistered_buffer, &options),
    )
    .await;
    assert!(
        matches!(put_result, Ok(Err(Error::Memory(_)))),
        "{put_result:?}"
    );
    drop(whole_pool_buffer);
    client
        .put_object("photos", "k", &unregistered_buffer, &options)
        .await
        .unwrap();
    drop((client, unregistered_buffer));
    rdma_server.wait_until_idle().await;
    rdma_server.stop().await;
}
