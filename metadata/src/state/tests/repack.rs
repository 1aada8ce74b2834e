//! Tests of repacking, which rewrites small objects into new stripes. A *candidate* is a small
//! object that is worth repacking, because it spans several shards or most of its stripe has been
//! deleted.

use super::*;
use tenfour_metadata_client::api::index::{IndexRejection, IndexSuccess, NewVersion, RepackPage};
use tenfour_types::{Attributes, Encryption, EncryptionKind, Versioning};

const SMALL_OBJECT_BYTES: u32 = 100 << 10;

/// Returns the keys of all repack candidates, scanning `rows_per_query` rows at a time.
fn repack_candidates(replica: &Replica, rows_per_query: u32) -> Vec<String> {
    let mut keys = Vec::new();
    let mut cursor = None;
    loop {
        let query = IndexQuery::Repackable {
            after: cursor,
            limit: rows_per_query,
            bytes_max: 256 << 10,
        };
        let IndexResponse::Repackable(page) = replica.query(&query) else {
            panic!("unexpected response type")
        };
        let RepackPage {
            candidates,
            next_cursor,
        } = page;
        keys.extend(
            candidates
                .into_iter()
                .map(|object| object.key.as_str().to_owned()),
        );
        if next_cursor.is_none() {
            return keys;
        }
        cursor = next_cursor;
    }
}

/// Stores ten 100 KiB objects in one stripe, one per data shard.
fn put_ten_small_objects(replica: &mut Replica) {
    for object_index in 0..10 {
        let command_id = id(1, 100 + object_index);
        let (row, extent) = stripe_with_extent(super::id(1, 100), 0, 10 * SMALL_OBJECT_BYTES);
        let extent = Extent {
            offset: object_index as u32 * SMALL_OBJECT_BYTES,
            bytes: SMALL_OBJECT_BYTES,
            ..extent
        };
        let manifest = manifest(
            command_id,
            u64::from(SMALL_OBJECT_BYTES),
            etag(1),
            Body::Extents(vec![extent]),
        );
        let key = key(&format!("ten/{object_index}"));
        let precondition = Precondition::None;
        let put = IndexCommand::PutObject {
            bucket: BUCKET,
            key,
            precondition,
            manifest,
            stripes: vec![row],
        };
        assert_eq!(replica.run_command(command_id, put), Ok(IndexSuccess::Done));
    }
}

#[test]
fn small_objects_spanning_shards_or_in_mostly_dead_stripes_are_repack_candidates() {
    let mut replica = Replica::new();
    put_ten_small_objects(&mut replica);
    for (sequence, (key_name, bytes)) in (1..).zip([
        ("alone", SMALL_OBJECT_BYTES),
        ("empty", 0),
        ("large", 300 << 10),
        ("tiny", 1),
    ]) {
        replica
            .apply_envelope(&put_envelope(
                id(1, sequence),
                key_name,
                u64::from(bytes),
                etag(1),
            ))
            .unwrap();
    }
    for rows_per_query in [1, 3, 1000] {
        assert_eq!(
            repack_candidates(&replica, rows_per_query),
            ["alone", "tiny"],
            "{rows_per_query} rows at a time"
        );
    }
    for object_index in 0..6 {
        replica
            .run_command(
                id(1, 200 + object_index),
                delete_command(&format!("ten/{object_index}")),
            )
            .unwrap();
    }
    replica.drain_release_queue();
    assert_eq!(
        repack_candidates(&replica, 1000),
        ["alone", "ten/6", "ten/7", "ten/8", "ten/9", "tiny"]
    );
}

#[test]
fn noncurrent_versions_are_repack_candidates_unless_they_use_sse_c() {
    let mut replica = Replica::new();
    for (sequence, encryption_kind) in (1..).zip([
        None,
        None,
        Some(EncryptionKind::Customer),
        Some(EncryptionKind::S3),
    ]) {
        let command_id = id(1, sequence);
        let encryption = encryption_kind.map(|kind| {
            let data_key = vec![1];
            let key_id = String::new();
            Box::new(Encryption {
                kind,
                data_key,
                key_id,
                context: None,
                bucket_key: false,
            })
        });
        let IndexCommand::PutObject {
            bucket,
            key,
            precondition,
            manifest,
            stripes,
        } = put_command(
            command_id,
            "versions",
            u64::from(SMALL_OBJECT_BYTES),
            etag(1),
            Precondition::None,
        )
        else {
            panic!("unexpected command")
        };
        let attributes = Attributes {
            encryption,
            ..Attributes::default()
        };
        let new_version = NewVersion {
            versioning: Versioning::Enabled,
            nonce: sequence,
            attributes,
            ..NewVersion::default()
        };
        let put = IndexCommand::PutVersion {
            bucket,
            key,
            precondition,
            manifest,
            stripes,
            new_version,
        };
        replica.run_command(command_id, put).unwrap();
    }
    assert_eq!(repack_candidates(&replica, 2), ["versions"; 3]);
}

#[test]
fn repack_preserves_object_and_releases_old_extents() {
    let mut replica = Replica::new();
    let small_object_bytes = u64::from(SMALL_OBJECT_BYTES);
    replica
        .apply_envelope(&put_envelope(id(1, 1), "k", small_object_bytes, etag(1)))
        .unwrap();
    let first_repack = repack_command(&replica, id(1, 2), "k");
    let stale_repack = repack_command(&replica, id(2, 3), "k");
    assert_eq!(
        replica.run_command(id(1, 2), first_repack),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(
        replica.object_version_and_size("k"),
        Some((id(1, 1), small_object_bytes)),
        "a repack should not change the object's version"
    );
    assert_eq!(
        replica.live_bytes_per_stripe().len(),
        2,
        "the old stripe should be kept for reads in progress"
    );
    assert_eq!(
        replica.run_command(id(2, 3), stale_repack),
        Err(IndexRejection::PreconditionFailed),
        "a second repack that expects the old extents should fail"
    );
    replica.drain_release_queue();
    assert_eq!(
        replica.live_bytes_per_stripe(),
        [(
            stripe_with_extent(id(1, 2), 0, SMALL_OBJECT_BYTES).0.id,
            SMALL_OBJECT_BYTES
        )]
    );

    let outdated_repack = repack_command(&replica, id(1, 4), "k");
    replica
        .apply_envelope(&put_envelope(id(1, 5), "k", 7, etag(1)))
        .unwrap();
    assert_eq!(
        replica.run_command(id(1, 4), outdated_repack),
        Err(IndexRejection::PreconditionFailed),
        "a repack of an object that has since been overwritten should fail"
    );
    replica.drain_release_queue();
    assert_eq!(
        replica
            .live_bytes_per_stripe()
            .iter()
            .map(|(_, bytes)| *bytes)
            .collect::<Vec<_>>(),
        [7]
    );
}
