//! Tests repacking, which moves small objects into new shared stripes. An object is moved if it is
//! alone in its stripe, or if its stripe holds mostly deleted data. An "image" in these tests is an
//! object of `SMALL_OBJECT_BYTES`.

use crate::support::harness::{
    AllowAll, Cluster, TestBody, assert_reads_back, pseudo_random_bytes, put,
};
use futures::future::join_all;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_encryption::DataKey;
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_kms::master::MasterKeys;
use tenfour_kms::{EncryptionRequest, KeysConfig};
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_ops::encryption::{ReadScope, WriteEncryption, unlock_for_read};
use tenfour_ops::requester::{AccessRequest, Requester};
use tenfour_ops::transfer::{AuthorizedBucket, ReadRange, WriteDestination};
use tenfour_rdma::Provider;
use tenfour_types::{BucketName, Headers, ObjectKey};
use tokio::time::timeout;

const SMALL_OBJECT_BYTES: usize = 100 << 10;

/// Runs one repack pass over all metadata groups, and returns the number of objects moved.
async fn repack_all_groups(gateway: &Gateway) -> usize {
    let mut moved_count = 0;
    for group_id in gateway.metadata().index_groups() {
        moved_count += gateway.repack_group(group_id).await.unwrap();
    }
    moved_count
}

async fn wait_for_stripe_count(cluster: &Cluster, expected_count: usize) {
    let poll_loop = async {
        while cluster.stripe_rows().await.len() != expected_count {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), poll_loop)
        .await
        .expect("the old stripes were not freed after repacking");
}

/// Reads back all `images`, given as (key, data), and returns the number of shards fetched.
async fn read_and_count_fetched_shards(gateway: &Gateway, images: &[(String, Vec<u8>)]) -> u64 {
    let fetched_shard_count = || {
        gateway
            .counters()
            .node_traffic
            .get(Provider::Shm)
            .fetched_shard_count
            .load(Ordering::Relaxed)
    };
    let fetched_count_before = fetched_shard_count();
    for (key, image) in images {
        assert_reads_back(gateway, key, image).await;
    }
    fetched_shard_count() - fetched_count_before
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_alone_in_its_stripe_needs_one_fetch_after_repacking() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    let images: Vec<_> = (0..36)
        .map(|number| {
            (
                format!("image-{number}"),
                pseudo_random_bytes(number, SMALL_OBJECT_BYTES),
            )
        })
        .collect();
    for (key, image) in &images {
        put(&gateway, key, image.clone()).await.unwrap();
    }
    // An image that is alone in its stripe is stored as 9 data and 4 parity shards.
    assert_eq!(
        read_and_count_fetched_shards(&gateway, &images).await,
        36 * 9
    );
    let manifest_before = gateway
        .get(
            &AllowAll,
            &ObjectKey::new("image-7").unwrap(),
            ReadRange::Head,
        )
        .await
        .unwrap()
        .manifest;

    let moved_count = repack_all_groups(&gateway).await;
    assert!(
        moved_count >= 20 && moved_count.is_multiple_of(10),
        "repacking moved {moved_count} of 36 objects; expected at least 20, and a multiple of ten (objects per stripe)"
    );
    wait_for_stripe_count(&cluster, 36 - moved_count + moved_count / 10).await;
    assert_eq!(
        read_and_count_fetched_shards(&gateway, &images).await as usize,
        moved_count + 9 * (36 - moved_count)
    );
    let manifest_after = gateway
        .get(
            &AllowAll,
            &ObjectKey::new("image-7").unwrap(),
            ReadRange::Head,
        )
        .await
        .unwrap()
        .manifest;
    assert_eq!(
        manifest_after, manifest_before,
        "repacking should not change the manifest"
    );
    assert_eq!(
        repack_all_groups(&gateway).await,
        0,
        "a second repack pass should move nothing"
    );
}

fn root_access_request() -> AccessRequest {
    Requester::new("root", "secret").access_request(BucketName::new("bucket").unwrap(), None)
}

/// Stores an object, optionally encrypted with SSE-S3.
async fn put_with_optional_encryption(
    gateway: &Gateway,
    key: &ObjectKey,
    object_data: &[u8],
    is_encrypted: bool,
) {
    let encryption_request = is_encrypted.then_some(EncryptionRequest::S3);
    let encryption = WriteEncryption::new(gateway, &root_access_request(), encryption_request)
        .await
        .unwrap();
    let mut headers = Headers::default();
    encryption.add_to_headers(&mut headers);
    let destination = WriteDestination::Object {
        key: key.clone(),
        headers,
        precondition: Precondition::None,
    };
    encryption
        .store(
            gateway,
            &AllowAll,
            destination,
            &mut TestBody::new(object_data.to_vec()),
        )
        .await
        .unwrap();
}

async fn delete_object(gateway: &Gateway, key: &ObjectKey) {
    let make_delete_command = |bucket: &AuthorizedBucket, _| IndexCommand::DeleteObject {
        bucket: bucket.id,
        key: key.clone(),
        precondition: Precondition::None,
    };
    gateway
        .commit(&AllowAll, key, make_delete_command)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reclaiming_empties_half_deleted_stripes_and_then_stops() {
    let cluster = Cluster::start_small().await;
    let gateway = cluster.start_gateway().await;
    let metadata = gateway.metadata();
    let bucket_id = metadata.config().buckets.values().next().unwrap().id;
    let group_id = metadata.index_groups()[0];
    let keys = (0..).map(|number| ObjectKey::new(&format!("image-{number}")).unwrap());
    let keys = keys.filter(|key| metadata.group_of(bucket_id, key) == group_id);
    let images = (0..32).map(|seed| pseudo_random_bytes(seed, SMALL_OBJECT_BYTES));
    let objects: Vec<_> = keys.zip(images).collect();
    for batch in objects.chunks(16) {
        let puts = batch
            .iter()
            .map(|(key, image)| put_with_optional_encryption(&gateway, key, image, false));
        join_all(puts).await;
    }
    for (key, _) in objects.iter().step_by(2) {
        delete_object(&gateway, key).await;
    }
    let live_bytes = 16 * SMALL_OBJECT_BYTES;
    let data_bytes_once_released = async || loop {
        let rows = cluster.stripe_rows().await;
        if rows
            .iter()
            .map(|row| row.live_bytes as usize)
            .sum::<usize>()
            == live_bytes
        {
            break rows
                .iter()
                .map(|row| row.data_bytes as usize)
                .sum::<usize>();
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let data_bytes = async || {
        let result = timeout(Duration::from_secs(60), data_bytes_once_released()).await;
        result.expect("replaced data was not released")
    };
    assert!(data_bytes().await > live_bytes * 5 / 4);
    assert!(gateway.reclaim_group(group_id).await.unwrap() > 0);
    assert!(data_bytes().await <= live_bytes * 9 / 8);
    assert_eq!(gateway.reclaim_group(group_id).await.unwrap(), 0);
    for (key, image) in objects.iter().skip(1).step_by(2) {
        assert_reads_back(&gateway, key.as_str(), image).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repacking_frees_mostly_deleted_stripes_even_with_encrypted_objects() {
    let cluster = Cluster::start(14, 1).await;
    let master_keys = MasterKeys::from_single_key(&DataKey::random());
    let config = GatewayConfig {
        keys: KeysConfig {
            master_keys,
            ..KeysConfig::default()
        },
        ..cluster.gateway_config()
    };
    let gateway = cluster.start_gateway_with(config).await;
    // Store 100 objects in one metadata group, ten at a time. Then delete eight of every ten.
    let metadata = gateway.metadata();
    let bucket_id = metadata.config().buckets.values().next().unwrap().id;
    let group_id = metadata.index_groups()[0];
    let keys = (0..).map(|number| ObjectKey::new(&format!("image-{number}")).unwrap());
    let keys: Vec<_> = keys
        .filter(|key| metadata.group_of(bucket_id, key) == group_id)
        .take(100)
        .collect();
    let images: Vec<_> = (0..100)
        .map(|seed| pseudo_random_bytes(seed, SMALL_OBJECT_BYTES))
        .collect();
    let numbered_objects: Vec<_> = keys.iter().zip(&images).enumerate().collect();
    for batch in numbered_objects.chunks(10) {
        join_all(batch.iter().map(|(number, (key, image))| {
            put_with_optional_encryption(&gateway, key, image, number % 2 == 0)
        }))
        .await;
    }
    let (kept_objects, deleted_objects): (Vec<_>, Vec<_>) = numbered_objects
        .into_iter()
        .partition(|(number, _)| number % 10 < 2);
    for (_, (key, _)) in deleted_objects {
        delete_object(&gateway, key).await;
    }
    let total_live_bytes = async || -> usize {
        cluster
            .stripe_rows()
            .await
            .iter()
            .map(|row| row.live_bytes as usize)
            .sum()
    };
    let release_future = async {
        while total_live_bytes().await != kept_objects.len() * SMALL_OBJECT_BYTES {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), release_future)
        .await
        .expect("the stripes still count the deleted objects as live bytes");

    assert_eq!(repack_all_groups(&gateway).await, 20);
    wait_for_stripe_count(&cluster, 2).await;
    for (_, (key, image)) in kept_objects {
        let mut object = gateway
            .get(&AllowAll, key, ReadRange::All)
            .await
            .unwrap()
            .boxed();
        unlock_for_read(
            &gateway,
            &root_access_request(),
            &mut object,
            None,
            ReadScope::Data,
        )
        .await
        .unwrap();
        let mut read_data = Vec::new();
        while let Some(bytes) = object.body.next().await {
            read_data.extend_from_slice(&bytes.unwrap());
        }
        assert!(read_data == *image, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_object_does_not_block_repacking() {
    let cluster = Cluster::start(14, 1).await;
    let master_keys = MasterKeys::from_single_key(&DataKey::random());
    let config = GatewayConfig {
        keys: KeysConfig {
            master_keys,
            ..KeysConfig::default()
        },
        ..cluster.gateway_config()
    };
    let gateway = cluster.start_gateway_with(config).await;
    let metadata = gateway.metadata();
    let bucket_id = metadata.config().buckets.values().next().unwrap().id;
    let group_id = metadata.index_groups()[0];
    let keys = (0..).map(|number| ObjectKey::new(&format!("image-{number:03}")).unwrap());
    let keys: Vec<_> = keys
        .filter(|key| metadata.group_of(bucket_id, key) == group_id)
        .take(11)
        .collect();
    let images: Vec<_> = (0..11)
        .map(|seed| pseudo_random_bytes(seed, SMALL_OBJECT_BYTES))
        .collect();
    for (number, (key, image)) in keys.iter().zip(&images).enumerate() {
        put_with_optional_encryption(&gateway, key, image, number == 3).await;
    }
    // This gateway has no master key, so it cannot read the one encrypted object.
    let keyless_gateway = cluster.start_gateway_with(cluster.gateway_config()).await;
    assert_eq!(repack_all_groups(&keyless_gateway).await, 10);
    for (key, image) in keys.iter().zip(&images) {
        let mut object = gateway
            .get(&AllowAll, key, ReadRange::All)
            .await
            .unwrap()
            .boxed();
        unlock_for_read(
            &gateway,
            &root_access_request(),
            &mut object,
            None,
            ReadScope::Data,
        )
        .await
        .unwrap();
        let mut read_data = Vec::new();
        while let Some(bytes) = object.body.next().await {
            read_data.extend_from_slice(&bytes.unwrap());
        }
        assert!(read_data == *image, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn medium_objects_share_stripes_when_they_arrive_together_or_are_repacked() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    let create_objects = |prefix: &str, count| -> Vec<_> {
        (0..count)
            .map(|number| {
                (
                    format!("{prefix}-{number}"),
                    pseudo_random_bytes(number, 323_000),
                )
            })
            .collect()
    };
    let lone_objects = create_objects("lone", 30);
    for (key, data) in &lone_objects {
        put(&gateway, key, data.clone()).await.unwrap();
    }
    assert_eq!(
        read_and_count_fetched_shards(&gateway, &lone_objects).await,
        300
    );
    assert!(repack_all_groups(&gateway).await >= 10);

    let objects = create_objects("together", 64);
    let results = join_all(
        objects
            .iter()
            .map(|(key, data)| put(&gateway, key, data.clone())),
    )
    .await;
    for (result, (_, data)) in results.into_iter().zip(&objects) {
        let mut md5 = tenfour_erasure::Md5::new();
        md5.update(data);
        assert_eq!(result.unwrap().summary.etag.md5, md5.finish());
    }
    let fetched_count = read_and_count_fetched_shards(&gateway, &objects).await;
    assert!(fetched_count < 64 * 6, "{fetched_count}");
}
