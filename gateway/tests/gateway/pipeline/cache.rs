//! Tests the gateway's read cache. Its entries belong to one version of an object, so an overwrite
//! never makes them stale.

use crate::support::harness::{
    AllowAll, Cluster, assert_reads_back, object_destination, pseudo_random_bytes, put, read,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_ops::transfer::{AuthorizedBucket, ReadError, ReadRange};
use tenfour_types::ObjectKey;

async fn start_caching_gateway(cluster: &Cluster) -> Gateway {
    cluster
        .start_gateway_with(GatewayConfig {
            cache_bytes: 16 << 20,
            ..cluster.gateway_config()
        })
        .await
}

fn cache_hits(gateway: &Gateway) -> u64 {
    gateway.counters().cache_hits.load(Ordering::Relaxed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_version_is_never_served_from_cache() {
    let cluster = Cluster::start(14, 1).await;
    let first_gateway = start_caching_gateway(&cluster).await;
    let second_gateway = start_caching_gateway(&cluster).await;
    let key = ObjectKey::new("hot").unwrap();
    for seed in 0..12 {
        // Keep the object's length constant, and overwrite the object through each gateway in turn.
        let writing_gateway = if seed % 2 == 0 {
            &first_gateway
        } else {
            &second_gateway
        };
        let body = pseudo_random_bytes(seed, 5000);
        put(writing_gateway, "hot", body.clone()).await.unwrap();
        let hits_before = (cache_hits(&first_gateway), cache_hits(&second_gateway));
        for _ in 0..4 {
            assert_reads_back(&first_gateway, "hot", &body).await;
            assert_reads_back(&second_gateway, "hot", &body).await;
            assert!(
                read(&first_gateway, "hot", ReadRange::From(4000, Some(4100)))
                    .await
                    .unwrap()
                    == body[4000..4100]
            );
        }
        assert!(
            cache_hits(&first_gateway) >= hits_before.0 + 2 + 2
                && cache_hits(&second_gateway) == hits_before.1 + 2,
            "each version should be served from the cache"
        );
    }
    let make_delete_command = |bucket: &AuthorizedBucket, _| IndexCommand::DeleteObject {
        bucket: bucket.id,
        key: key.clone(),
        precondition: Precondition::None,
    };
    second_gateway
        .commit(&AllowAll, &key, make_delete_command)
        .await
        .unwrap();
    assert!(matches!(
        read(&first_gateway, "hot", ReadRange::All).await,
        Err(ReadError::NoSuchKey)
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_hit_works_with_all_nodes_down_and_reports_cache_as_transport() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = start_caching_gateway(&cluster).await;
    let object_sizes = [1, 4096, 100_000, 1 << 20];
    for size in object_sizes {
        put(
            &gateway,
            &size.to_string(),
            pseudo_random_bytes(size as u64, size),
        )
        .await
        .unwrap();
    }
    let large_body = pseudo_random_bytes(9, 12 << 20);
    gateway
        .put(
            &AllowAll,
            object_destination("large"),
            &mut crate::support::harness::TestBody::new(large_body.clone()),
        )
        .await
        .unwrap();
    // A range that crosses the boundary between the large object's two stripes.
    let boundary_range = (10 << 20) - 5000..(10 << 20) + 7000;
    let requested_range =
        ReadRange::From(boundary_range.start as u64, Some(boundary_range.end as u64));
    for _ in 0..2 {
        for size in object_sizes {
            assert_reads_back(
                &gateway,
                &size.to_string(),
                &pseudo_random_bytes(size as u64, size),
            )
            .await;
        }
        assert!(
            read(&gateway, "large", requested_range).await.unwrap()
                == large_body[boundary_range.clone()]
        );
    }
    assert_eq!(cache_hits(&gateway), 0);
    for node_id in 0..14 {
        cluster.stop_node(node_id).await;
    }
    for size in object_sizes {
        let key = size.to_string();
        let body = pseudo_random_bytes(size as u64, size);
        assert_reads_back(&gateway, &key, &body).await;
        let last_bytes = read(&gateway, &key, ReadRange::Suffix(1000)).await.unwrap();
        assert!(last_bytes == body[size.saturating_sub(1000)..]);
        let open_object = gateway
            .get(&AllowAll, &ObjectKey::new(&key).unwrap(), ReadRange::All)
            .await
            .unwrap();
        assert_eq!(open_object.transports.to_string(), "cache");
    }
    assert!(read(&gateway, "large", requested_range).await.unwrap() == large_body[boundary_range]);
    assert_eq!(cache_hits(&gateway), 4 * 3 + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partly_cached_object_is_read_from_both_cache_and_nodes() {
    let mut cluster = Cluster::start(14, 1).await;
    let config = GatewayConfig {
        cache_bytes: 64 << 20,
        ..cluster.gateway_config()
    };
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(3, (33 << 20) + 77);
    put(&gateway, "weights", body.clone()).await.unwrap();
    let assert_range_reads_back = async |start: usize, end: usize| {
        let range = ReadRange::From(start as u64, Some(end as u64));
        assert!(read(&gateway, "weights", range).await.unwrap() == body[start..end]);
    };
    // The gateway caches a range only on its second read, so read this one twice. The range spans
    // two stripes, and is not aligned to cache pages. The next read, of the whole object, then hits
    // the pages cached here.
    for _ in 0..2 {
        assert_range_reads_back((7 << 20) + 5, (13 << 20) - 9).await;
    }
    assert_eq!(cache_hits(&gateway), 0);
    assert_range_reads_back(0, body.len()).await;
    assert_eq!(
        cache_hits(&gateway),
        4,
        "the read should hit the four cache pages that lie entirely within the cached range"
    );
    assert_range_reads_back(0, body.len()).await;
    for node_id in 0..14 {
        cluster.stop_node(node_id).await;
    }
    assert_range_reads_back(0, body.len()).await;
    assert_range_reads_back(999_999, 22_222_222).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_readers_share_work_and_never_see_old_version() {
    const READER_COUNT: usize = 200;
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let initial_free_bytes = gateway.free_bytes();
    put(&gateway, "hot", pseudo_random_bytes(0, 40_000))
        .await
        .unwrap();
    let acknowledged_version = Arc::new(AtomicU64::new(0));
    let reader_tasks = (0..READER_COUNT).map(|_| {
        let gateway = gateway.clone();
        let acknowledged_version = acknowledged_version.clone();
        tokio::spawn(async move {
            for _ in 0..10 {
                let min_version = acknowledged_version.load(Ordering::SeqCst);
                let data = read(&gateway, "hot", ReadRange::All).await.unwrap();
                let version = (min_version..100)
                    .find(|version| data == pseudo_random_bytes(*version, 40_000));
                assert!(
                    version.is_some(),
                    "read data older than version {min_version}, or mixed from several versions"
                );
            }
        })
    });
    let reader_tasks: Vec<_> = reader_tasks.collect();
    for version in 1..10 {
        put(&gateway, "hot", pseudo_random_bytes(version, 40_000))
            .await
            .unwrap();
        acknowledged_version.store(version, Ordering::SeqCst);
    }
    for reader_task in reader_tasks {
        reader_task.await.unwrap();
    }
    let counters = gateway.counters();
    let coalesced_counts = [&counters.coalesced_lookups, &counters.coalesced_reads]
        .map(|counter| counter.load(Ordering::Relaxed));
    assert!(
        coalesced_counts.iter().all(|count| *count > 0),
        "expected some coalesced lookups and coalesced reads, but counted {coalesced_counts:?} in {} GETs",
        10 * READER_COUNT
    );
    // Shard fetches that are still outstanding hold gateway buffers until the nodes respond.
    let deadline = Instant::now() + Duration::from_secs(20);
    while gateway.free_bytes() < initial_free_bytes {
        assert!(
            Instant::now() < deadline,
            "only {} of {initial_free_bytes} bytes of the gateway's pool are free again after the reads",
            gateway.free_bytes()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
