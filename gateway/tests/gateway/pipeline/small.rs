//! Tests small objects, which the gateway packs into shared stripes.

use crate::support::harness::{
    AllowAll, Cluster, TestBody, assert_reads_back, object_destination, pseudo_random_bytes, put,
    read,
};
use bytes::Bytes;
use futures::future::join_all;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_node::Node;
use tenfour_ops::transfer::{
    AuthorizedBucket, ReadError, ReadRange, SourceError, WriteDestination, WriteError,
};
use tenfour_rdma::Provider;
use tenfour_types::ObjectKey;
use tokio::time::timeout;

const OBJECT_SIZES: [usize; 10] = [
    1, 100, 3904, 4096, 4096, 5000, 20_000, 65_536, 65_537, 262_144,
];
const IMAGE_BYTES: usize = 100 << 10;

async fn put_all_concurrently(gateway: &Gateway, objects: &[(String, Vec<u8>)]) {
    let put_tasks = objects.iter().map(|(key, body)| {
        let gateway = gateway.clone();
        let key = key.clone();
        let body = body.clone();
        tokio::spawn(async move {
            gateway
                .put(
                    &AllowAll,
                    object_destination(&key),
                    &mut TestBody::new(body),
                )
                .await
                .unwrap()
        })
    });
    for put_result in join_all(put_tasks).await {
        put_result.unwrap();
    }
}

async fn total_live_bytes(cluster: &Cluster) -> usize {
    cluster
        .stripe_rows()
        .await
        .iter()
        .map(|row| row.live_bytes as usize)
        .sum()
}

fn total_used_disk_bytes(cluster: &Cluster) -> usize {
    cluster
        .nodes
        .values()
        .flat_map(Node::disk_statuses)
        .map(|disk_status| disk_status.used_bytes as usize)
        .sum()
}

/// Returns the number of shards and the number of bytes that were fetched from nodes.
fn fetched_shards_and_bytes(gateway: &Gateway) -> (u64, u64) {
    let traffic = gateway.counters().node_traffic.get(Provider::Shm);
    (
        traffic.fetched_shard_count.load(Ordering::Relaxed),
        traffic.fetched_bytes.load(Ordering::Relaxed),
    )
}

async fn delete_object(gateway: &Gateway, key: &str) {
    let key = ObjectKey::new(key).unwrap();
    let make_delete_command = |bucket: &AuthorizedBucket, _| IndexCommand::DeleteObject {
        bucket: bucket.id,
        key: key.clone(),
        precondition: Precondition::None,
    };
    gateway
        .commit(&AllowAll, &key, make_delete_command)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_objects_share_stripes_and_stay_independent() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let other_gateway = cluster.start_gateway().await;
    let objects: Vec<(String, Vec<u8>)> = (0..96)
        .map(|number| {
            (
                format!("object-{number}"),
                pseudo_random_bytes(number, OBJECT_SIZES[number as usize % OBJECT_SIZES.len()]),
            )
        })
        .collect();
    put_all_concurrently(&gateway, &objects).await;
    let stripe_counter = &gateway.counters().durable_stripes;
    let shared_stripe_counter = &gateway.counters().shared_stripes;
    assert!(shared_stripe_counter.load(Ordering::Relaxed) > 0);
    assert!(
        stripe_counter.load(Ordering::Relaxed) < 48,
        "96 small objects should share stripes, but they use {stripe_counter:?} stripes"
    );
    assert_eq!(
        cluster.stripe_rows().await.len() as u64,
        stripe_counter.load(Ordering::Relaxed)
    );
    assert_eq!(
        total_live_bytes(&cluster).await,
        objects.iter().map(|(_, body)| body.len()).sum::<usize>()
    );
    for (key, body) in &objects {
        assert_reads_back(&other_gateway, key, body).await;
        let start = body.len() / 3;
        let end = body.len() / 2 + 1;
        let range = ReadRange::From(start as u64, Some(end as u64));
        assert!(
            read(&gateway, key, range).await.unwrap() == body[start..end],
            "{key}"
        );
    }
    // With four nodes down, objects are reconstructed from the stripe's other shards.
    for node_id in [0, 3, 7, 13] {
        cluster.stop_node(node_id).await;
    }
    for (key, body) in objects.iter().take(32) {
        assert_reads_back(&other_gateway, key, body).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_or_slow_clients_do_not_block_others() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let slow_put_task = tokio::spawn({
        let gateway = gateway.clone();
        async move {
            let mut body = TestBody::new(pseudo_random_bytes(1, 4096));
            body.delay_per_read = Some(Duration::from_secs(20));
            gateway
                .put(&AllowAll, object_destination("slow"), &mut body)
                .await
        }
    });
    let started_at = Instant::now();
    let objects: Vec<(String, Vec<u8>)> = (0..40)
        .map(|number| {
            (
                format!("object-{number}"),
                pseudo_random_bytes(number, 4096),
            )
        })
        .collect();
    let if_exists_destination = WriteDestination::Object {
        key: ObjectKey::new("refused").unwrap(),
        headers: tenfour_types::Headers::default(),
        precondition: Precondition::Present,
    };
    let mut rejected_body = TestBody::new(pseudo_random_bytes(2, 4096));
    let mut truncated_body = TestBody::new(pseudo_random_bytes(3, 4096)).truncated(1);
    let mut bad_md5_body = TestBody::new(pseudo_random_bytes(4, 4096));
    bad_md5_body.declared_md5 = Some([0; 16]);
    let mut cancelled_body = TestBody::new(pseudo_random_bytes(5, 4096));
    let ((), rejected_result, truncated_result, bad_md5_result, _) = tokio::join!(
        put_all_concurrently(&gateway, &objects),
        gateway.put(&AllowAll, if_exists_destination, &mut rejected_body),
        gateway.put(&AllowAll, object_destination("cut"), &mut truncated_body),
        gateway.put(&AllowAll, object_destination("wrong"), &mut bad_md5_body),
        timeout(
            Duration::from_micros(300),
            gateway.put(&AllowAll, object_destination("gone"), &mut cancelled_body)
        ),
    );
    assert!(
        matches!(rejected_result, Err(WriteError::NoSuchKey)),
        "{rejected_result:?}"
    );
    assert!(
        matches!(
            truncated_result,
            Err(WriteError::Source(SourceError::Truncated))
        ),
        "{truncated_result:?}"
    );
    assert!(
        matches!(
            bad_md5_result,
            Err(WriteError::Source(SourceError::Md5Mismatch))
        ),
        "{bad_md5_result:?}"
    );
    assert!(
        started_at.elapsed() < Duration::from_secs(15),
        "the slow upload delayed the other PUTs: they took {:?}",
        started_at.elapsed()
    );
    assert!(!slow_put_task.is_finished());
    slow_put_task.abort();
    for (key, body) in &objects {
        assert_reads_back(&gateway, key, body).await;
    }
    for key in ["refused", "cut", "wrong", "slow"] {
        assert!(
            matches!(
                read(&gateway, key, ReadRange::All).await,
                Err(ReadError::NoSuchKey)
            ),
            "{key}"
        );
    }
    // The cancelled PUT may already have been committed.
    let cancelled_object_bytes = read(&gateway, "gone", ReadRange::All)
        .await
        .map_or(0, |bytes| bytes.len());
    assert_eq!(
        total_live_bytes(&cluster).await,
        40 * 4096 + cancelled_object_bytes
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packed_objects_use_little_disk_and_few_nodes() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    let images: Vec<(String, Vec<u8>)> = (0..80)
        .map(|number| {
            (
                format!("image-{number}"),
                pseudo_random_bytes(number, IMAGE_BYTES),
            )
        })
        .collect();
    put_all_concurrently(&gateway, &images).await;
    let storage_amplification =
        total_used_disk_bytes(&cluster) as f64 / (images.len() * IMAGE_BYTES) as f64;
    assert!(
        storage_amplification < 1.6,
        "disk usage is {storage_amplification} times the object size; {:?}",
        gateway.counters()
    );

    let fetch_totals_before = fetched_shards_and_bytes(&gateway);
    for (key, image) in &images {
        assert_reads_back(&gateway, key, image).await;
    }
    let fetch_count = fetched_shards_and_bytes(&gateway).0 - fetch_totals_before.0;
    assert!(
        fetch_count < 4 * images.len() as u64,
        "too many shards were fetched: {fetch_count} for {} images",
        images.len()
    );

    let fetch_totals_before = fetched_shards_and_bytes(&gateway);
    let (key, image) = &images[40];
    let one_byte_range = ReadRange::From(50_000, Some(50_001));
    assert!(read(&gateway, key, one_byte_range).await.unwrap() == image[50_000..50_001]);
    let fetch_totals_after = fetched_shards_and_bytes(&gateway);
    assert!(
        fetch_totals_after.0 - fetch_totals_before.0 == 1
            && fetch_totals_after.1 - fetch_totals_before.1 <= 16 << 10,
        "a one-byte read should fetch one block; (shards, bytes) went from {fetch_totals_before:?} to {fetch_totals_after:?}"
    );

    // A stripe's space is freed when its last object is deleted.
    let (last_image, other_images) = images.split_last().unwrap();
    for (key, _) in other_images {
        delete_object(&gateway, key).await;
    }
    let wait_for_stripe_count = async |expected_count: usize| {
        while cluster.stripe_rows().await.len() != expected_count {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let max_wait = Duration::from_secs(60);
    timeout(max_wait, wait_for_stripe_count(1))
        .await
        .expect("only the last image's stripe should remain after the other images are deleted");
    let wait_for_release = async {
        while total_live_bytes(&cluster).await != IMAGE_BYTES {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(max_wait, wait_for_release)
        .await
        .expect("only the last image should remain in its stripe");
    assert_reads_back(&gateway, &last_image.0, &last_image.1).await;
    delete_object(&gateway, &last_image.0).await;
    timeout(max_wait, wait_for_stripe_count(0))
        .await
        .expect("no stripe should remain after all images are deleted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_alone_in_its_stripe_uses_less_than_twice_its_size_on_disk() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    for size in [65_536, 65_537, IMAGE_BYTES, 262_144, 262_145] {
        let used_bytes_before = total_used_disk_bytes(&cluster);
        put(
            &gateway,
            &size.to_string(),
            pseudo_random_bytes(size as u64, size),
        )
        .await
        .unwrap();
        let disk_bytes = total_used_disk_bytes(&cluster) - used_bytes_before;
        assert!(
            disk_bytes < 2 * size,
            "an object of {size} bytes uses {disk_bytes} bytes on disk"
        );
        assert!(
            cluster
                .stripe_rows()
                .await
                .iter()
                .any(|row| row.data_bytes as usize == size)
        );
        assert_reads_back(
            &gateway,
            &size.to_string(),
            &pseudo_random_bytes(size as u64, size),
        )
        .await;
    }
    assert_eq!(gateway.counters().shared_stripes.load(Ordering::Relaxed), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_small_object_uploads_do_not_block_other_puts() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let body = Bytes::from(pseudo_random_bytes(1, 262_144));
    // Together, these uploads exceed the memory budget for small objects.
    let slow_put_tasks: Vec<_> = (0..300)
        .map(|number| {
            let gateway = gateway.clone();
            let mut body = TestBody::new(body.clone());
            body.delay_per_read = Some(Duration::from_secs(600));
            tokio::spawn(async move {
                gateway
                    .put(
                        &AllowAll,
                        object_destination(&format!("slow-{number}")),
                        &mut body,
                    )
                    .await
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(300)).await;
    // This is shorter than the gateway's memory timeout, so a PUT that has to wait for memory fails
    // the test.
    let put_timeout = Duration::from_secs(10);
    for size in [4096, 65_536, 262_144] {
        let put_future = put(&gateway, "quick", pseudo_random_bytes(2, size));
        timeout(put_timeout, put_future)
            .await
            .unwrap_or_else(|_| panic!("a PUT of {size} bytes was blocked"))
            .unwrap();
    }
    assert!(
        slow_put_tasks
            .iter()
            .all(|slow_put| !slow_put.is_finished())
    );
    slow_put_tasks
        .iter()
        .for_each(tokio::task::JoinHandle::abort);
}
