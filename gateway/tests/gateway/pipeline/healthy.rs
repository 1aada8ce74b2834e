//! Tests the PUT and GET pipelines on a healthy cluster: sizes, ranges, memory, counters and
//! rejected requests.

use crate::support::harness::{
    AllowAll, Cluster, TestBody, assert_reads_back, object_destination, pseudo_random_bytes, put,
    read, round_trip,
};
use md5::{Digest as _, Md5};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tenfour_gateway::{EtagKind, Gateway, GatewayConfig};
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_ops::transfer::{
    AuthorizedBucket, BodyStream as _, ReadError, ReadRange, SourceError, WriteDestination,
    WriteError,
};
use tenfour_rdma::Provider;
use tenfour_types::{CommandId, ETag, Headers, Manifest, ObjectKey, PartRef, StripeRow, UploadId};
use tokio::task::JoinHandle;
use tokio::time::timeout;

const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_every_size_read_back_and_have_all_their_shards() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    let object_sizes = [
        0,
        1,
        3904,
        4096,
        64 << 10,
        MIB,
        10 * MIB - 1,
        10 * MIB,
        10 * MIB + 1,
        25 * MIB,
    ];
    for (seed, size) in object_sizes.into_iter().enumerate() {
        round_trip(&gateway, &format!("object-{size}"), seed as u64, size).await;
    }
    let stripe_rows = cluster.stripe_rows().await;
    assert_eq!(stripe_rows.len(), 12);
    assert!(stripe_rows.iter().all(|row| row.overrides.is_empty()));
    assert_eq!(
        gateway.count_intact_shards(&stripe_rows).await,
        stripe_rows
            .iter()
            .map(|row| row.shards().count())
            .collect::<Vec<_>>()
    );
    let expected_shard_count = stripe_rows.iter().flat_map(StripeRow::shards).count();
    assert_eq!(cluster.shard_count(), expected_shard_count as u64);
    gateway.shutdown().await;
}

/// In a cluster of more than 64 nodes, a gateway connects to a node only when a request needs it. A
/// node that the gateway has not connected to yet is called dormant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_on_dormant_nodes_are_verified() {
    let cluster = Cluster::start(65, 1).await;
    let writing_gateway = cluster.start_gateway_without_hedging().await;
    round_trip(&writing_gateway, "object", 1, MIB).await;
    let verifying_gateway = cluster.start_gateway().await;
    let stripe_rows = cluster.stripe_rows().await;
    assert_eq!(
        verifying_gateway.count_intact_shards(&stripe_rows).await,
        [14]
    );
    writing_gateway.shutdown().await;
    verifying_gateway.shutdown().await;
}

fn md5(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etag_is_md5_under_concurrency() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let object_sizes = [
        0,
        1,
        256 << 10,
        (256 << 10) + 1,
        MIB + 7,
        10 * MIB,
        10 * MIB + 1,
        33 * MIB + 333,
    ];
    let put_tasks =
        object_sizes
            .iter()
            .chain(&object_sizes)
            .enumerate()
            .map(|(seed, object_size)| {
                let gateway = gateway.clone();
                let body = pseudo_random_bytes(seed as u64, *object_size);
                tokio::spawn(async move {
                    let expected_etag = ETag {
                        md5: md5(&body),
                        parts: None,
                    };
                    let put_result = put(&gateway, &format!("object-{seed}"), body)
                        .await
                        .unwrap();
                    assert_eq!(put_result.summary.etag, expected_etag);
                })
            });
    for put_task in put_tasks.collect::<Vec<_>>() {
        put_task.await.unwrap();
    }
    let hashed_bytes = gateway.counters().hash_bytes.load(Ordering::Relaxed);
    let total_large_object_bytes = object_sizes
        .iter()
        .filter(|object_size| **object_size > 256 << 10)
        .sum::<usize>();
    assert_eq!(hashed_bytes, 2 * total_large_object_bytes as u64);
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fast_etag_depends_on_content_and_client_md5_is_still_verified() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster
        .start_gateway_with(GatewayConfig {
            etag: EtagKind::Fast,
            ..cluster.gateway_config()
        })
        .await;
    let mut seen_etags = std::collections::BTreeSet::new();
    for size in [0, 1, 2, 5000, 12 * MIB, 12 * MIB + 1] {
        let body = pseudo_random_bytes(3, size);
        let first_etag = put(&gateway, "object", body.clone())
            .await
            .unwrap()
            .summary
            .etag;
        assert_eq!(
            put(&gateway, "object", body.clone())
                .await
                .unwrap()
                .summary
                .etag,
            first_etag,
            "the same data should give the same ETag"
        );
        assert!(
            first_etag.to_string().ends_with("-1") && first_etag.md5 != md5(&body),
            "{first_etag}"
        );
        assert!(seen_etags.insert(first_etag.to_string()), "{size} bytes");
        if let Some(last_index) = size.checked_sub(1) {
            let mut changed_body = body.clone();
            changed_body[last_index] ^= 1;
            let changed_etag = put(&gateway, "object", changed_body)
                .await
                .unwrap()
                .summary
                .etag;
            assert!(
                seen_etags.insert(changed_etag.to_string()),
                "changing the last of {size} bytes should change the ETag"
            );
        }
        let body_with_md5 = |declared_md5| {
            let mut request_body = TestBody::new(body.clone());
            request_body.declared_md5 = Some(declared_md5);
            request_body
        };
        gateway
            .put(
                &AllowAll,
                object_destination("object"),
                &mut body_with_md5(md5(&body)),
            )
            .await
            .unwrap();
        let result = gateway
            .put(
                &AllowAll,
                object_destination("object"),
                &mut body_with_md5([0; 16]),
            )
            .await;
        assert!(
            matches!(result, Err(WriteError::Source(SourceError::Md5Mismatch))),
            "{result:?}"
        );
    }
    gateway.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_return_the_right_bytes() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let body = pseudo_random_bytes(1, 21 * MIB + 12_345);
    let size = body.len() as u64;
    put(&gateway, "object", body.clone()).await.unwrap();
    let boundary_offsets = [
        0,
        1,
        MIB as u64,
        10 * MIB as u64 - 1,
        10 * MIB as u64,
        15 * MIB as u64 + 77,
        size - 1,
        size,
    ];
    for (start_index, start) in boundary_offsets.iter().enumerate() {
        for end in boundary_offsets.iter().skip(start_index + 1) {
            let read_data = read(&gateway, "object", ReadRange::From(*start, Some(*end)))
                .await
                .unwrap();
            assert!(
                read_data == body[*start as usize..*end as usize],
                "{start}..{end}"
            );
        }
    }
    assert!(
        read(&gateway, "object", ReadRange::Suffix(10))
            .await
            .unwrap()
            == body[body.len() - 10..]
    );
    assert!(
        read(&gateway, "object", ReadRange::From(size - 5, None))
            .await
            .unwrap()
            == body[body.len() - 5..]
    );
    let result = read(&gateway, "object", ReadRange::From(size, None)).await;
    assert!(
        matches!(result, Err(ReadError::InvalidRange { size: reported_size }) if reported_size == size),
        "{result:?}"
    );
    assert!(
        read(&gateway, "object", ReadRange::Head)
            .await
            .unwrap()
            .is_empty()
    );
    assert!(matches!(
        read(&gateway, "none", ReadRange::All).await,
        Err(ReadError::NoSuchKey)
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_immediately_visible_through_other_gateway() {
    let cluster = Cluster::start(14, 3).await;
    let first_gateway = cluster.start_gateway().await;
    let second_gateway = cluster.start_gateway().await;
    for seed in 0..20 {
        let (writing_gateway, reading_gateway) = if seed % 2 == 0 {
            (&first_gateway, &second_gateway)
        } else {
            (&second_gateway, &first_gateway)
        };
        let body = pseudo_random_bytes(seed, 5000 + seed as usize);
        put(writing_gateway, "shared", body.clone()).await.unwrap();
        assert_reads_back(reading_gateway, "shared", &body).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_keeps_reading_old_version_after_overwrite() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let old_body = pseudo_random_bytes(1, 25 * MIB);
    put(&gateway, "object", old_body.clone()).await.unwrap();
    let key = ObjectKey::new("object").unwrap();
    let mut object_reader = gateway.get(&AllowAll, &key, ReadRange::All).await.unwrap();
    put(&gateway, "object", pseudo_random_bytes(2, 100))
        .await
        .unwrap();
    let mut read_data = Vec::new();
    while let Some(bytes) = object_reader.body.next().await {
        read_data.extend_from_slice(&bytes.unwrap());
    }
    assert!(read_data == old_body);
    assert_reads_back(&gateway, "object", &pseudo_random_bytes(2, 100)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_reader_pins_only_its_object_for_a_limited_time() {
    let cluster = Cluster::start(14, 1).await;
    let config = GatewayConfig {
        read_renewal_interval: Duration::from_millis(100),
        replaced_read_timeout: Duration::from_millis(100),
        ..cluster.gateway_config()
    };
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(1, 25 * MIB);
    put(&gateway, "read", body.clone()).await.unwrap();
    let key = ObjectKey::new("read").unwrap();
    let mut object_reader = gateway.get(&AllowAll, &key, ReadRange::All).await.unwrap();
    let mut read_data = object_reader.body.next().await.unwrap().unwrap().to_vec();
    let wait_for_stripe_count_at_most = async |max_stripe_count: usize| {
        while cluster.stripe_rows().await.len() > max_stripe_count {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let max_wait = Duration::from_secs(60);

    // Use enough keys to cover every metadata group.
    for seed in 0..8 {
        put(&gateway, "other", pseudo_random_bytes(seed, 100_000))
            .await
            .unwrap();
        put(
            &gateway,
            &format!("other-{seed}"),
            pseudo_random_bytes(seed, 100_000),
        )
        .await
        .unwrap();
        delete_object(&gateway, &format!("other-{seed}")).await;
    }
    delete_object(&gateway, "other").await;
    timeout(max_wait, wait_for_stripe_count_at_most(3))
        .await
        .expect(
            "the stripes of deleted objects should be freed while another object is being read",
        );
    while let Some(bytes) = object_reader.body.next().await {
        read_data.extend_from_slice(&bytes.unwrap());
    }
    assert!(read_data == body);

    let mut object_reader = gateway.get(&AllowAll, &key, ReadRange::All).await.unwrap();
    object_reader.body.next().await.unwrap().unwrap();
    delete_object(&gateway, "read").await;
    timeout(max_wait, wait_for_stripe_count_at_most(0))
        .await
        .expect("a deleted object's stripes should be freed once its reader exceeds `replaced_read_timeout`");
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
async fn failed_uploads_are_not_visible() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let truncated_result = gateway
        .put(
            &AllowAll,
            object_destination("cut"),
            &mut TestBody::new(pseudo_random_bytes(1, 11 * MIB)).truncated(1),
        )
        .await;
    assert!(
        matches!(
            truncated_result,
            Err(WriteError::Source(SourceError::Truncated))
        ),
        "{truncated_result:?}"
    );
    let mut corrupt_body = TestBody::new(pseudo_random_bytes(1, 5000));
    corrupt_body.finish_result = Err(SourceError::Md5Mismatch);
    let mismatch_result = gateway
        .put(&AllowAll, object_destination("wrong"), &mut corrupt_body)
        .await;
    assert!(
        matches!(
            mismatch_result,
            Err(WriteError::Source(SourceError::Md5Mismatch))
        ),
        "{mismatch_result:?}"
    );
    let oversized_result = gateway
        .put(
            &AllowAll,
            object_destination("large"),
            &mut TestBody::new(Vec::new()).truncated(6 << 30),
        )
        .await;
    assert!(
        matches!(oversized_result, Err(WriteError::TooLarge)),
        "{oversized_result:?}"
    );
    let if_absent_destination = WriteDestination::Object {
        key: ObjectKey::new("once").unwrap(),
        headers: Headers::default(),
        precondition: Precondition::Absent,
    };
    assert!(
        gateway
            .put(
                &AllowAll,
                if_absent_destination.clone(),
                &mut TestBody::new(pseudo_random_bytes(3, 10))
            )
            .await
            .is_ok()
    );
    let precondition_result = gateway
        .put(
            &AllowAll,
            if_absent_destination,
            &mut TestBody::new(pseudo_random_bytes(4, 10)),
        )
        .await;
    assert!(
        matches!(precondition_result, Err(WriteError::PreconditionFailed)),
        "{precondition_result:?}"
    );
    assert_reads_back(&gateway, "once", &pseudo_random_bytes(3, 10)).await;
    for key in ["cut", "wrong", "large"] {
        assert!(
            matches!(
                read(&gateway, key, ReadRange::All).await,
                Err(ReadError::NoSuchKey)
            ),
            "{key}"
        );
    }
    assert_eq!(
        cluster.stripe_rows().await.len(),
        1,
        "only the committed object should have a stripe row"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parts_become_one_object_and_can_be_read_individually() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let key = ObjectKey::new("object").unwrap();
    let captured_upload_id = std::sync::Mutex::new(None);
    let make_create_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
        *captured_upload_id.lock().unwrap() = Some(UploadId(command_id));
        let bucket = bucket.id;
        let key = key.clone();
        let headers = Headers::default();
        IndexCommand::CreateUpload {
            bucket,
            key,
            headers,
            checksum: None,
            created_ms: 1,
        }
    };
    gateway
        .commit(&AllowAll, &key, make_create_command)
        .await
        .unwrap();
    let upload = captured_upload_id.lock().unwrap().take().unwrap();
    let part_bodies = [
        pseudo_random_bytes(1, 6 * MIB),
        pseudo_random_bytes(2, 5 * MIB + 1),
        pseudo_random_bytes(3, 12 * MIB),
    ];
    let mut parts = Vec::new();
    for (part_number, body) in (1..).zip(&part_bodies) {
        let destination = WriteDestination::Part {
            key: key.clone(),
            upload_id: upload,
            part_number,
        };
        let put_result = gateway
            .put(&AllowAll, destination, &mut TestBody::new(body.clone()))
            .await
            .unwrap();
        parts.push(PartRef {
            number: part_number,
            version: put_result.command_id,
            bytes: body.len() as u64,
        });
    }
    let unknown_upload_destination = WriteDestination::Part {
        key: key.clone(),
        upload_id: UploadId(parts[0].version),
        part_number: 1,
    };
    let result = gateway
        .put(
            &AllowAll,
            unknown_upload_destination,
            &mut TestBody::new(pseudo_random_bytes(1, 10)),
        )
        .await;
    assert!(
        matches!(result, Err(WriteError::NoSuchUpload)),
        "{result:?}"
    );
    let object_data = part_bodies.concat();
    let make_complete_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
        let manifest = Manifest {
            version: command_id,
            size: object_data.len() as u64,
            etag: ETag {
                md5: [2; 16],
                parts: Some(3),
            },
            modified_ms: 1,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: tenfour_types::Body::Parts {
                upload,
                parts: parts.clone(),
            },
        };
        let bucket_id = bucket.id;
        let key = key.clone();
        let precondition = Precondition::None;
        IndexCommand::CompleteUpload {
            bucket: bucket_id,
            key,
            upload,
            precondition,
            manifest,
        }
    };
    gateway
        .commit(&AllowAll, &key, make_complete_command)
        .await
        .unwrap();
    assert_reads_back(&gateway, "object", &object_data).await;
    for (part_number, body) in (1..).zip(&part_bodies) {
        assert!(
            read(&gateway, "object", ReadRange::Part(part_number))
                .await
                .unwrap()
                == *body,
            "part {part_number}"
        );
    }
    assert!(matches!(
        read(&gateway, "object", ReadRange::Part(4)).await,
        Err(ReadError::NoSuchPart)
    ));
    let boundary_range = ReadRange::From(6 * MIB as u64 - 3, Some(6 * MIB as u64 + 3));
    assert!(
        read(&gateway, "object", boundary_range).await.unwrap()
            == object_data[6 * MIB - 3..6 * MIB + 3]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_together_exceed_the_memory_pool_all_finish() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    // The memory pool holds only two full stripes, plus the gateway's spare buffers.
    config.pool_bytes = 36 * MIB;
    let gateway = cluster.start_gateway_with(config).await;
    let round_trip_tasks = (0..8).map(|object_number| {
        let gateway = gateway.clone();
        tokio::spawn(async move {
            round_trip(
                &gateway,
                &format!("object-{object_number}"),
                object_number,
                12 * MIB,
            )
            .await;
        })
    });
    for round_trip_task in round_trip_tasks.collect::<Vec<_>>() {
        round_trip_task.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_uploads_leave_memory_for_others_and_finish() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    // The memory pool holds only two full stripes, plus the gateway's spare buffers. A slow upload
    // takes 10 s per stripe, which is longer than other requests wait for memory
    // (`memory_timeout`).
    config.pool_bytes = 36 * MIB;
    config.memory_timeout = Duration::from_secs(6);
    let gateway = cluster.start_gateway_with(config).await;
    let slow_put_tasks = (0..2).map(|upload_number| {
        let gateway = gateway.clone();
        tokio::spawn(async move {
            let mut body = TestBody::new(pseudo_random_bytes(upload_number, 11 * MIB));
            body.delay_per_read = Some(Duration::from_millis(100));
            gateway
                .put(
                    &AllowAll,
                    object_destination(&format!("slow-{upload_number}")),
                    &mut body,
                )
                .await
        })
    });
    let slow_put_tasks: Vec<_> = slow_put_tasks.collect();
    while gateway.free_bytes() > 8 * MIB && !slow_put_tasks.iter().all(JoinHandle::is_finished) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    round_trip(&gateway, "fast", 7, 6 * MIB).await;
    for (upload_number, slow_put_task) in (0..).zip(slow_put_tasks) {
        slow_put_task.await.unwrap().unwrap();
        assert_reads_back(
            &gateway,
            &format!("slow-{upload_number}"),
            &pseudo_random_bytes(upload_number, 11 * MIB),
        )
        .await;
    }
    assert!(
        cluster.stripe_rows().await.len() > 5,
        "under memory pressure, the slow uploads should be split into more, smaller stripes"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_that_pause_leave_memory_for_others_and_finish() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    // The memory pool holds only two full stripes, plus the gateway's spare buffers.
    config.pool_bytes = 36 * MIB;
    config.memory_timeout = Duration::from_secs(60);
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(1, 25 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    let key = ObjectKey::new("object").unwrap();
    let mut paused_readers = Vec::new();
    for _ in 0..5 {
        let mut object_reader = gateway.get(&AllowAll, &key, ReadRange::All).await.unwrap();
        // Keep the chunk allocated, as the connection of a stalled client would.
        let first_chunk = object_reader.body.next().await.unwrap().unwrap();
        paused_readers.push((object_reader.body, first_chunk));
    }
    round_trip(&gateway, "other", 2, 12 * MIB).await;
    let fetched_bytes = || {
        gateway
            .counters()
            .node_traffic
            .get(Provider::Shm)
            .fetched_bytes
            .load(Ordering::Relaxed)
    };
    let fetched_bytes_before = fetched_bytes();
    let (reader, first_chunk) = &mut paused_readers[0];
    *first_chunk = [&first_chunk[..], &reader.next().await.unwrap().unwrap()]
        .concat()
        .into();
    let refetched_bytes = fetched_bytes() - fetched_bytes_before;
    assert!(
        refetched_bytes > 0 && refetched_bytes < MIB as u64,
        "a resumed read refetched {refetched_bytes} bytes; expected more than 0 but less than 1 MiB, because the client may pause again"
    );
    for (mut reader, first_chunk) in paused_readers {
        let mut chunks = vec![first_chunk];
        while let Some(bytes) = reader.next().await {
            chunks.push(bytes.unwrap());
        }
        assert!(chunks.concat() == body);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_steady_readers_leave_memory_for_others() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    config.pool_bytes = 36 * MIB;
    // The slow readers would not release enough memory within this timeout on their own, so the
    // gateway has to reclaim it from them.
    config.memory_timeout = Duration::from_secs(30);
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(1, 25 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    let key = ObjectKey::new("object").unwrap();
    // Response chunks may hold only a limited share of the memory pool. Hold enough chunks here to
    // reach that limit. Later readers then receive copies of the data instead of pool buffers.
    let mut object_reader = gateway
        .get(&AllowAll, &key, ReadRange::From(0, Some(10 * MIB as u64)))
        .await
        .unwrap();
    let mut held_chunks = Vec::new();
    while let Some(bytes) = object_reader.body.next().await {
        held_chunks.push(bytes.unwrap());
    }
    let mut slow_readers = Vec::new();
    for _ in 0..2 {
        let mut reader = gateway
            .get(&AllowAll, &key, ReadRange::All)
            .await
            .unwrap()
            .body;
        let first_chunk = reader.next().await.unwrap().unwrap();
        slow_readers.push((reader, vec![first_chunk]));
    }
    let round_trip_task = tokio::spawn({
        let gateway = gateway.clone();
        async move { round_trip(&gateway, "other", 2, 12 * MIB).await }
    });
    while !round_trip_task.is_finished() {
        for (reader, chunks) in &mut slow_readers {
            chunks.push(reader.next().await.unwrap().unwrap());
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    round_trip_task.await.unwrap();
    for (mut reader, mut chunks) in slow_readers {
        while let Some(bytes) = reader.next().await {
            chunks.push(bytes.unwrap());
        }
        assert!(chunks.concat() == body);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_leaks_over_many_operations() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    round_trip(&gateway, "first", 0, 20_000).await;
    let initial_free_bytes = gateway.free_bytes();
    let initial_free_slots = gateway.free_staging_slot_count();
    assert_eq!(initial_free_slots, 14 * 16);
    for seed in 0..200_u64 {
        round_trip(
            &gateway,
            &format!("object-{}", seed % 10),
            seed,
            1 + seed as usize * 97,
        )
        .await;
    }
    let release_future = async {
        while gateway.free_bytes() != initial_free_bytes
            || gateway.free_staging_slot_count() != initial_free_slots
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let wait_result = tokio::time::timeout(Duration::from_secs(3), release_future).await;
    assert!(
        wait_result.is_ok(),
        "the gateway leaked resources: {} of {initial_free_bytes} pool bytes and {} of {initial_free_slots} staging slots are free",
        gateway.free_bytes(),
        gateway.free_staging_slot_count()
    );
    assert_eq!(gateway.counters().write_hedges.load(Ordering::Relaxed), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fourteen_slow_nodes_are_awaited_in_parallel() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    round_trip(&gateway, "warm", 1, 100_000).await;
    // Wait until the nodes have preallocated their segment files.
    tokio::time::sleep(Duration::from_millis(300)).await;
    for node_id in 0..14 {
        cluster.set_flush_delay(node_id, Duration::from_millis(50));
    }
    let mut min_fanout_time = Duration::MAX;
    // A PUT's fan-out is the step that sends the shards to all 14 nodes. If the nodes' flushes ran
    // one after another, it would take 700 ms. Other tests may be using the CPUs, so retry until
    // one PUT is fast enough.
    let started_at = Instant::now();
    while min_fanout_time >= Duration::from_millis(350) {
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "the flushes did not run in parallel: the fastest fan-out took {min_fanout_time:?}"
        );
        let fanout_nanos_before = gateway.counters().fanout.wall_nanos.load(Ordering::Relaxed);
        // This object is too large to be packed into a shared stripe, so it gets its own stripe
        // with all 14 shards.
        put(&gateway, "object", pseudo_random_bytes(2, 300_000))
            .await
            .unwrap();
        let fanout_time = Duration::from_nanos(
            gateway.counters().fanout.wall_nanos.load(Ordering::Relaxed) - fanout_nanos_before,
        );
        assert!(
            fanout_time >= Duration::from_millis(50),
            "the fan-out took only {fanout_time:?}, so it did not wait for the 50 ms flushes"
        );
        min_fanout_time = min_fanout_time.min(fanout_time);
    }
}
