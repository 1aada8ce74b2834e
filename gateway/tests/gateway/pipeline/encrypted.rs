//! Tests encrypted objects in the PUT and GET pipelines: data round-trips, and storage nodes never
//! see the plaintext.
//!
//! Data is encrypted in packages, which are separately authenticated units like TLS records.

use crate::support::harness::{AllowAll, Cluster, TestBody, pseudo_random_bytes, put, round_trip};
use futures::future::join_all;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_encryption::{DataKey, PACKAGE_PLAINTEXT_BYTES, stored_bytes};
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_ops::transfer::{
    AuthorizedBucket, BodyStream as _, BodySummary, ComputedDigests, ObjectSource, PutResult,
    ReadError, ReadRange, SourceError, WriteDestination, WriteError,
};
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tenfour_types::{
    Attributes, CommandId, ETag, Encryption, EncryptionKind, Headers, Manifest, ObjectKey, PartRef,
    UploadId,
};

const MIB: usize = 1 << 20;
/// Plaintext bytes in a full stripe.
const STRIPE_PLAINTEXT_BYTES: usize = STRIPE_DATA_BYTES_MAX / (64 << 10) * PACKAGE_PLAINTEXT_BYTES;

/// A request body to encrypt. The fields are the plaintext, its data key, and the address range of
/// the gateway's buffer pool. Nodes can access that pool, so it must never hold plaintext.
struct BodyToEncrypt(TestBody, DataKey, Range<usize>);

#[async_trait::async_trait]
impl ObjectSource for BodyToEncrypt {
    fn size(&self) -> u64 {
        self.0.size()
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        assert!(
            !self.2.contains(&buffer.as_ptr().addr()),
            "plaintext was read into memory that nodes can access"
        );
        self.0.read(buffer).await
    }

    fn wants_md5(&self) -> bool {
        self.0.wants_md5()
    }

    fn data_key(&self) -> Option<&DataKey> {
        Some(&self.1)
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        self.0.finish(digests).await
    }
}

/// A multipart upload whose parts are all encrypted with the same data key.
struct EncryptedUpload {
    gateway: Gateway,
    object_key: ObjectKey,
    upload_id: UploadId,
    data_key: DataKey,
}

impl EncryptedUpload {
    async fn create(gateway: &Gateway, object_key: &str, data_key: &DataKey) -> Self {
        let object_key = ObjectKey::new(object_key).unwrap();
        let upload_id_cell = Mutex::new(None);
        let make_create_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
            *upload_id_cell.lock().unwrap() = Some(UploadId(command_id));
            let bucket = bucket.id;
            let object_key = object_key.clone();
            let headers = Headers::default();
            IndexCommand::CreateUpload {
                bucket,
                key: object_key,
                headers,
                checksum: None,
                created_ms: 1,
            }
        };
        gateway
            .commit(&AllowAll, &object_key, make_create_command)
            .await
            .unwrap();
        let upload_id = upload_id_cell.lock().unwrap().take().unwrap();
        Self {
            gateway: gateway.clone(),
            object_key,
            upload_id,
            data_key: data_key.clone(),
        }
    }

    async fn upload_part(&self, part_number: u32, body: TestBody) -> Result<PutResult, WriteError> {
        let destination = WriteDestination::Part {
            key: self.object_key.clone(),
            upload_id: self.upload_id,
            part_number,
        };
        let pool_addresses = self.gateway.pool().address_range();
        self.gateway
            .put(
                &AllowAll,
                destination,
                &mut BodyToEncrypt(body, self.data_key.clone(), pool_addresses),
            )
            .await
    }

    async fn complete(self, parts: Vec<PartRef>) {
        let encryption = Encryption {
            kind: EncryptionKind::S3,
            data_key: Vec::new(),
            key_id: String::new(),
            context: None,
            bucket_key: false,
        };
        let attributes = Attributes {
            encryption: Some(Box::new(encryption)),
            ..Attributes::default()
        };
        let upload = self.upload_id;
        let make_complete_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
            let manifest = Manifest {
                version: command_id,
                size: parts.iter().map(|part| part.bytes).sum(),
                etag: ETag {
                    md5: [2; 16],
                    parts: Some(parts.len() as u32),
                },
                modified_ms: 1,
                checksums: Vec::new(),
                headers: Headers::default(),
                body: tenfour_types::Body::Parts {
                    upload,
                    parts: parts.clone(),
                },
            };
            let new_version = bucket
                .new_version_params(&self.object_key, attributes.clone(), 1)
                .unwrap();
            let bucket = bucket.id;
            let key = self.object_key.clone();
            let precondition = Precondition::None;
            IndexCommand::CompleteVersionedUpload {
                bucket,
                key,
                upload,
                precondition,
                manifest,
                new_version,
            }
        };
        self.gateway
            .commit(&AllowAll, &self.object_key, make_complete_command)
            .await
            .unwrap();
    }
}

/// Stores an encrypted multipart object with one part for each of `part_bodies`.
async fn store_encrypted(
    gateway: &Gateway,
    key: &str,
    data_key: &DataKey,
    part_bodies: &[Vec<u8>],
) {
    let upload = EncryptedUpload::create(gateway, key, data_key).await;
    let mut parts = Vec::new();
    for (part_number, body) in (1..).zip(part_bodies) {
        let put_result = upload
            .upload_part(part_number, TestBody::new(body.clone()))
            .await
            .unwrap();
        assert_eq!(
            put_result.summary.etag.md5[..],
            <md5::Md5 as md5::Digest>::digest(body)[..],
            "{key}"
        );
        parts.push(PartRef {
            number: part_number,
            version: put_result.command_id,
            bytes: body.len() as u64,
        });
    }
    upload.complete(parts).await;
}

async fn read_decrypted(
    gateway: &Gateway,
    key: &str,
    data_key: Option<&DataKey>,
    range: ReadRange,
) -> Result<Vec<u8>, ReadError> {
    let mut object = gateway
        .get(&AllowAll, &ObjectKey::new(key).unwrap(), range)
        .await?;
    if let Some(data_key) = data_key {
        object.body.set_data_key(data_key.clone());
    }
    let mut data = Vec::new();
    while let Some(bytes) = object.body.next().await {
        data.extend_from_slice(&bytes?);
    }
    assert_eq!(data.len() as u64, object.range.1 - object.range.0);
    Ok(data)
}

async fn assert_reads_back(gateway: &Gateway, key: &str, data_key: &DataKey, body: &[u8]) {
    let read_result = read_decrypted(gateway, key, Some(data_key), ReadRange::All).await;
    let read_data = read_result.unwrap_or_else(|error| panic!("{key}: {error}"));
    assert!(
        read_data == body,
        "{key}: the data read back differs from the data stored ({} bytes stored, {} bytes read)",
        body.len(),
        read_data.len()
    );
}

/// Ciphertext is bound to its stripe, so it has to be encrypted again for the narrower stripes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stripe_that_is_too_wide_for_the_usable_nodes_is_rewritten() {
    for size in [1000, 9 * MIB + 1] {
        let mut cluster = Cluster::start(3, 1).await;
        let gateway = cluster.start_gateway().await;
        // The gateway learns of the full disk only from the first stripe.
        super::spread::fill_disk(&cluster, 0);
        let data_key = DataKey::random();
        let body = pseudo_random_bytes(1, size);
        store_encrypted(&gateway, "key", &data_key, std::slice::from_ref(&body)).await;
        cluster.stop_node(1).await;
        assert_reads_back(&gateway, "key", &data_key, &body).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_sizes_and_boundary_ranges_read_back() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let data_key = DataKey::random();
    let sizes_around =
        |boundary_offset: usize| [boundary_offset - 1, boundary_offset, boundary_offset + 1];
    let sizes = [
        [1, 2, 64 << 10],
        sizes_around(PACKAGE_PLAINTEXT_BYTES),
        sizes_around(2 * PACKAGE_PLAINTEXT_BYTES),
        sizes_around(STRIPE_PLAINTEXT_BYTES),
    ];
    let sizes: Vec<usize> = sizes
        .concat()
        .into_iter()
        .chain([(64 << 10) + 1, 25 * MIB])
        .collect();
    for size in &sizes {
        store_encrypted(
            &gateway,
            &size.to_string(),
            &data_key,
            &[pseudo_random_bytes(*size as u64, *size)],
        )
        .await;
    }
    let stripe_rows = cluster.stripe_rows().await;
    let live_bytes: usize = stripe_rows.iter().map(|row| row.live_bytes as usize).sum();
    assert_eq!(
        live_bytes,
        sizes.iter().sum::<usize>(),
        "the stripes' live bytes should count plaintext, without the encryption overhead"
    );
    assert!(
        stripe_rows
            .iter()
            .all(|row| row.data_bytes as usize == stored_bytes(row.live_bytes as usize))
    );
    assert!(
        stripe_rows
            .iter()
            .any(|row| row.data_bytes as usize == STRIPE_DATA_BYTES_MAX)
    );
    // The second pass runs with four nodes down, so that shards must be reconstructed.
    for is_degraded in [false, true] {
        for size in &sizes {
            let key = size.to_string();
            let body = pseudo_random_bytes(*size as u64, *size);
            assert_reads_back(&gateway, &key, &data_key, &body).await;
            let boundary_offsets = [
                0,
                1,
                PACKAGE_PLAINTEXT_BYTES,
                2 * PACKAGE_PLAINTEXT_BYTES,
                STRIPE_PLAINTEXT_BYTES,
                2 * STRIPE_PLAINTEXT_BYTES,
                *size,
            ];
            for boundary_offset in boundary_offsets
                .into_iter()
                .filter(|boundary| boundary <= size)
            {
                for (start, end) in [
                    (boundary_offset.saturating_sub(1), boundary_offset),
                    (boundary_offset, boundary_offset + 1),
                    (boundary_offset / 2, boundary_offset + 9),
                ] {
                    let (start, end) = (
                        start.min(size - 1),
                        end.clamp(start.min(size - 1) + 1, *size),
                    );
                    let range = ReadRange::From(start as u64, Some(end as u64));
                    let read_data = read_decrypted(&gateway, &key, Some(&data_key), range)
                        .await
                        .unwrap();
                    assert!(read_data == body[start..end], "{start}..{end} of {size}");
                }
            }
        }
        if !is_degraded {
            for node_id in [0, 3, 7, 13] {
                cluster.stop_node(node_id).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parts_share_one_data_key_and_can_be_read_and_reuploaded() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let data_key = DataKey::random();
    let part_bodies = [
        pseudo_random_bytes(1, 6 * MIB),
        pseudo_random_bytes(2, 11 * MIB + 1),
        pseudo_random_bytes(3, 70),
    ];
    let upload = EncryptedUpload::create(&gateway, "object", &data_key).await;
    // Part 1 is uploaded again below, with different data that goes into another stripe.
    upload
        .upload_part(1, TestBody::new(pseudo_random_bytes(9, 6 * MIB)))
        .await
        .unwrap();
    let mut parts = Vec::new();
    for (part_number, body) in (1..).zip(&part_bodies) {
        let put_result = upload
            .upload_part(part_number, TestBody::new(body.clone()))
            .await
            .unwrap();
        parts.push(PartRef {
            number: part_number,
            version: put_result.command_id,
            bytes: body.len() as u64,
        });
    }
    upload.complete(parts).await;
    let object_data = part_bodies.concat();
    assert_reads_back(&gateway, "object", &data_key, &object_data).await;
    for (part_number, body) in (1..).zip(&part_bodies) {
        let part_data = read_decrypted(
            &gateway,
            "object",
            Some(&data_key),
            ReadRange::Part(part_number),
        )
        .await
        .unwrap();
        assert!(part_data == *body, "part {part_number}");
    }
    for part_boundary_offset in [
        part_bodies[0].len(),
        part_bodies[0].len() + part_bodies[1].len(),
    ] {
        let range = ReadRange::From(
            part_boundary_offset as u64 - 3,
            Some(part_boundary_offset as u64 + 3),
        );
        let read_data = read_decrypted(&gateway, "object", Some(&data_key), range)
            .await
            .unwrap();
        assert!(read_data == object_data[part_boundary_offset - 3..part_boundary_offset + 3]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_wrong_data_key_fails_and_unneeded_key_is_ignored() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let data_key = DataKey::random();
    let object_sizes = [100, 12 * MIB];
    for size in object_sizes {
        store_encrypted(
            &gateway,
            &size.to_string(),
            &data_key,
            &[pseudo_random_bytes(1, size)],
        )
        .await;
        for wrong_data_key in [None, Some(&DataKey::random())] {
            for range in [ReadRange::All, ReadRange::Suffix(1)] {
                let result =
                    read_decrypted(&gateway, &size.to_string(), wrong_data_key, range).await;
                assert!(
                    matches!(result, Err(ReadError::Undecryptable(_))),
                    "{result:?}"
                );
            }
        }
    }
    assert_eq!(
        gateway
            .counters()
            .decryption_failures
            .load(Ordering::Relaxed),
        8
    );
    assert!(
        read_decrypted(&gateway, "100", None, ReadRange::Head)
            .await
            .unwrap()
            .is_empty()
    );
    put(&gateway, "plain", pseudo_random_bytes(2, 100))
        .await
        .unwrap();
    assert_eq!(
        read_decrypted(&gateway, "plain", Some(&data_key), ReadRange::All)
            .await
            .unwrap(),
        pseudo_random_bytes(2, 100)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_encrypted_and_unencrypted_objects_share_stripes() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let object_sizes = [
        1,
        100,
        3904,
        4096,
        5000,
        20_000,
        PACKAGE_PLAINTEXT_BYTES,
        65_536,
        100_000,
        262_144,
    ];
    let put_tasks = (0..64_u64).map(|object_number| {
        let gateway = gateway.clone();
        let size = object_sizes[object_number as usize % object_sizes.len()];
        tokio::spawn(async move {
            let key = format!("object-{object_number}");
            let body = pseudo_random_bytes(object_number, size);
            if object_number % 3 == 0 {
                put(&gateway, &key, body.clone()).await.unwrap();
                return (key, body, None);
            }
            let data_key = DataKey::random();
            store_encrypted(&gateway, &key, &data_key, std::slice::from_ref(&body)).await;
            (key, body, Some(data_key))
        })
    });
    let put_results = join_all(put_tasks.collect::<Vec<_>>()).await;
    assert!(gateway.counters().shared_stripes.load(Ordering::Relaxed) > 0);
    for put_result in put_results {
        let (key, body, data_key) = put_result.unwrap();
        assert!(
            read_decrypted(&gateway, &key, data_key.as_ref(), ReadRange::All)
                .await
                .unwrap()
                == body,
            "{key}"
        );
        let start = body.len() / 3;
        let end = body.len() / 2 + 1;
        let range = ReadRange::From(start as u64, Some(end as u64));
        assert!(
            read_decrypted(&gateway, &key, data_key.as_ref(), range)
                .await
                .unwrap()
                == body[start..end],
            "{key}"
        );
    }
}

/// Counts the occurrences of `text` on the nodes' disks. Calls the mock disk's `corrupt_file` only
/// to access each file's bytes, and changes nothing.
fn count_occurrences_on_disks(cluster: &Cluster, text: &[u8]) -> usize {
    let finder = memchr::memmem::Finder::new(text);
    let mut occurrence_count = 0;
    for disk in cluster.disks.values() {
        for file_name in disk.file_names() {
            disk.corrupt_file(&file_name, |bytes| {
                occurrence_count += finder.find_iter(bytes).count();
            });
        }
    }
    occurrence_count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_disks_hold_no_plaintext() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let secret_text = b"nobody but the client knows this";
    let public_text = b"whoever has the disk reads this!";
    let data_key = DataKey::random();
    for (key, size) in [("small", 5000), ("large", 11 * MIB)] {
        store_encrypted(
            &gateway,
            key,
            &data_key,
            &[secret_text.repeat(size / secret_text.len() + 1)[..size].to_vec()],
        )
        .await;
        put(
            &gateway,
            "plain",
            public_text.repeat(size / public_text.len() + 1)[..size].to_vec(),
        )
        .await
        .unwrap();
    }
    let mut secret_body = Vec::new();
    while secret_body.len() < 2 * MIB {
        secret_body.extend_from_slice(secret_text);
    }
    let incomplete_upload = EncryptedUpload::create(&gateway, "never completed", &data_key).await;
    incomplete_upload
        .upload_part(1, TestBody::new(secret_body))
        .await
        .unwrap();
    assert!(
        count_occurrences_on_disks(&cluster, public_text) > 11 * MIB / public_text.len(),
        "unencrypted data should be found on disk"
    );
    assert_eq!(count_occurrences_on_disks(&cluster, secret_text), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_uploads_use_smaller_stripes_and_leave_memory_for_others() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    config.pool_bytes = 36 * MIB;
    config.memory_timeout = Duration::from_secs(6);
    let gateway = cluster.start_gateway_with(config).await;
    let data_key = DataKey::random();
    let slow_upload_tasks = (0..2).map(|upload_number| {
        let gateway = gateway.clone();
        let data_key = data_key.clone();
        tokio::spawn(async move {
            let upload =
                EncryptedUpload::create(&gateway, &format!("slow-{upload_number}"), &data_key)
                    .await;
            let mut body = TestBody::new(pseudo_random_bytes(upload_number, 11 * MIB));
            body.delay_per_read = Some(Duration::from_millis(60));
            let put_result = upload.upload_part(1, body).await.unwrap();
            upload
                .complete(vec![PartRef {
                    number: 1,
                    version: put_result.command_id,
                    bytes: 11 * MIB as u64,
                }])
                .await;
        })
    });
    let slow_upload_tasks: Vec<_> = slow_upload_tasks.collect();
    while gateway.free_bytes() > 8 * MIB
        && !slow_upload_tasks
            .iter()
            .all(tokio::task::JoinHandle::is_finished)
    {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    round_trip(&gateway, "fast", 7, 6 * MIB).await;
    for (upload_number, slow_upload_task) in (0..).zip(slow_upload_tasks) {
        slow_upload_task.await.unwrap();
        assert_reads_back(
            &gateway,
            &format!("slow-{upload_number}"),
            &data_key,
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
    config.pool_bytes = 36 * MIB;
    config.memory_timeout = Duration::from_secs(60);
    let gateway = cluster.start_gateway_with(config).await;
    let data_key = DataKey::random();
    let body = pseudo_random_bytes(1, 25 * MIB);
    store_encrypted(&gateway, "object", &data_key, std::slice::from_ref(&body)).await;
    let key = ObjectKey::new("object").unwrap();
    let mut paused_readers = Vec::new();
    for _ in 0..5 {
        let mut reader = gateway
            .get(&AllowAll, &key, ReadRange::From(5, None))
            .await
            .unwrap()
            .body;
        reader.set_data_key(data_key.clone());
        let first_chunk = reader.next().await.unwrap().unwrap();
        paused_readers.push((reader, vec![first_chunk]));
    }
    round_trip(&gateway, "other", 2, 12 * MIB).await;
    for (mut reader, mut chunks) in paused_readers {
        while let Some(bytes) = reader.next().await {
            chunks.push(bytes.unwrap());
        }
        assert!(chunks.concat() == body[5..]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_holds_ciphertext() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster
        .start_gateway_with(GatewayConfig {
            cache_bytes: 16 << 20,
            ..cluster.gateway_config()
        })
        .await;
    let data_key = DataKey::random();
    let object_sizes = [1, 4096, 100_000, 900_000, 3_300_000];
    for size in object_sizes {
        store_encrypted(
            &gateway,
            &size.to_string(),
            &data_key,
            &[pseudo_random_bytes(size as u64, size)],
        )
        .await;
        for _ in 0..2 {
            assert_reads_back(
                &gateway,
                &size.to_string(),
                &data_key,
                &pseudo_random_bytes(size as u64, size),
            )
            .await;
        }
    }
    for node_id in 0..14 {
        cluster.stop_node(node_id).await;
    }
    for size in object_sizes {
        let key = size.to_string();
        let body = pseudo_random_bytes(size as u64, size);
        assert_reads_back(&gateway, &key, &data_key, &body).await;
        let last_bytes = read_decrypted(&gateway, &key, Some(&data_key), ReadRange::Suffix(1000))
            .await
            .unwrap();
        assert!(last_bytes == body[size.saturating_sub(1000)..]);
        let result = read_decrypted(&gateway, &key, None, ReadRange::All).await;
        assert!(
            matches!(result, Err(ReadError::Undecryptable(_))),
            "reading cached ciphertext without the data key should fail: {result:?}"
        );
    }
}
