//! Tests of multipart uploads, and of when the data of overwritten and deleted objects is released
//! (freed).
//!
//! Such data waits in the release queue until no read needs it. Each gateway holds a lease (a
//! session), and publishes a *read watermark*. The watermark is a Raft log index. It says that the
//! gateway has finished all reads that started before that index.

use super::*;
use tenfour_metadata_client::api::index::{IndexRejection, IndexSuccess};
use tenfour_types::limits::PART_BYTES_MIN;

fn create_upload(replica: &mut Replica, sequence: u64, key_name: &str) -> UploadId {
    replica
        .run_command(id(1, sequence), create_upload_command(key_name))
        .unwrap();
    UploadId(id(1, sequence))
}

#[test]
fn replaced_version_is_readable_until_all_read_watermarks_pass_it() {
    let mut replica = Replica::new();
    replica
        .apply_envelope(&put_envelope(id(1, 1), "k", 25 * MIB, etag(1)))
        .unwrap();
    replica
        .apply_envelope(&put_envelope(id(1, 2), "k", 7, etag(2)))
        .unwrap();
    let overwrite_log_index = replica.applied_index;
    assert_eq!(replica.readable_bytes("k", id(1, 1)), Some(25 * MIB));
    assert_eq!(replica.readable_bytes("other", id(1, 1)), None);
    replica
        .publish_watermark(1, 0, overwrite_log_index)
        .unwrap();
    replica
        .publish_watermark(2, 0, overwrite_log_index - 1)
        .unwrap();
    assert_eq!(
        replica.readable_bytes("k", id(1, 1)),
        Some(25 * MIB),
        "the old version should stay readable while a read of lease 2 may still be running"
    );
    replica
        .publish_watermark(2, 0, overwrite_log_index)
        .unwrap();
    assert_eq!(replica.readable_bytes("k", id(1, 1)), None);
    assert_eq!(replica.live_bytes_per_stripe().len(), 1);
    assert_eq!(
        (
            replica.row_count(Space::ReplacedVersions),
            replica.row_count(Space::ReleaseQueue)
        ),
        (0, 0)
    );

    // An ended lease does not delay freeing a deleted object's data. Neither does a lease that was
    // granted after the delete.
    replica.run_command(id(1, 3), delete_command("k")).unwrap();
    replica
        .publish_watermark(1, 0, replica.applied_index)
        .unwrap();
    assert_eq!(replica.readable_bytes("k", id(1, 2)), Some(7));
    replica.apply_fence(Fence::LeaseGranted(LeaseId(3)));
    replica.apply_fence(Fence::LeaseEnded(LeaseId(2)));
    assert_eq!(replica.readable_bytes("k", id(1, 2)), None);
    assert_eq!(replica.live_bytes_per_stripe(), []);
}

#[test]
fn read_watermark_is_capped_at_current_log_index() {
    let mut replica = Replica::new();
    replica.publish_watermark(1, 0, u64::MAX).unwrap();
    replica.publish_watermark(2, 0, u64::MAX).unwrap();
    replica
        .apply_envelope(&put_envelope(id(1, 1), "k", 7, etag(1)))
        .unwrap();
    replica
        .apply_envelope(&put_envelope(id(1, 2), "k", 7, etag(1)))
        .unwrap();
    assert_eq!(replica.readable_bytes("k", id(1, 1)), Some(7));
}

#[test]
fn freeing_data_is_bounded_per_command_and_keeps_up_despite_rare_watermarks() {
    let mut replica = Replica::new();
    let huge_size = 4000 * 10 * MIB;
    replica
        .apply_envelope(&put_envelope(id(1, 1), "huge", huge_size, etag(1)))
        .unwrap();
    replica
        .run_command(id(1, 2), delete_command("huge"))
        .unwrap();
    let applied_index = replica.applied_index;
    replica.publish_watermark(1, 0, applied_index).unwrap();
    replica.publish_watermark(2, 0, applied_index).unwrap();
    assert_eq!(
        replica.readable_bytes("huge", id(1, 1)),
        None,
        "a version whose data is partly freed should be unreadable"
    );
    let remaining_stripe_count = replica.row_count(Space::Stripes);
    assert_eq!(
        remaining_stripe_count,
        4000 - 256,
        "one command should free 256 stripes"
    );
    replica.publish_watermark(1, 0, applied_index).unwrap();
    assert_eq!(
        replica.row_count(Space::Stripes),
        remaining_stripe_count - 256
    );
    replica.drain_release_queue();
    assert_eq!(
        (
            replica.live_bytes_per_stripe().len(),
            replica.row_count(Space::ReplacedVersions)
        ),
        (0, 0)
    );

    // Even if gateways rarely publish watermarks, the release queue holds only the items that reads
    // in progress may still need.
    for sequence in 3..2003 {
        replica
            .apply_envelope(&put_envelope(id(1, sequence), "k", 5, etag(1)))
            .unwrap();
        if sequence == 1000 {
            let applied_index = replica.applied_index;
            replica.publish_watermark(1, 0, applied_index).unwrap();
            replica.publish_watermark(2, 0, applied_index).unwrap();
        }
    }
    assert!(
        replica.row_count(Space::ReleaseQueue) <= 1003,
        "the release queue holds {} items",
        replica.row_count(Space::ReleaseQueue)
    );
}

#[test]
fn complete_upload_is_atomic() {
    let mut replica = Replica::new();
    let upload = create_upload(&mut replica, 1, "k");
    let listed_part = |part_number, sequence, bytes| (part_number, id(1, sequence), bytes);
    for (sequence, part_number, bytes) in [
        (2, 1, 12 * MIB),
        (3, 2, PART_BYTES_MIN),
        (4, 7, 3),
        (5, 9, 8),
        (6, 1, 15 * MIB),
    ] {
        replica
            .run_command(
                id(1, sequence),
                put_part_command(id(1, sequence), "k", upload, part_number, bytes),
            )
            .unwrap();
    }
    let rejected_cases: [(Vec<_>, IndexRejection); 5] = [
        (
            vec![
                listed_part(2, 3, PART_BYTES_MIN),
                listed_part(1, 6, 15 * MIB),
            ],
            IndexRejection::InvalidPartOrder,
        ),
        (
            vec![listed_part(1, 2, 12 * MIB)],
            IndexRejection::InvalidPart(1),
        ),
        (
            vec![listed_part(3, 2, 12 * MIB)],
            IndexRejection::InvalidPart(3),
        ),
        (
            vec![listed_part(7, 4, 3), listed_part(9, 5, 8)],
            IndexRejection::PartTooSmall(7),
        ),
        (vec![listed_part(7, 4, 4)], IndexRejection::InvalidPart(7)),
    ];
    for (case_index, (listed_parts, expected_rejection)) in rejected_cases.into_iter().enumerate() {
        let command_id = id(1, 10 + case_index as u64);
        assert_eq!(
            replica.run_command(
                command_id,
                complete_upload_command(command_id, "k", upload, &listed_parts)
            ),
            Err(expected_rejection)
        );
    }
    assert_eq!(replica.object_version_and_size("k"), None);
    let listed_parts = [
        listed_part(1, 6, 15 * MIB),
        listed_part(2, 3, PART_BYTES_MIN),
        listed_part(7, 4, 3),
    ];
    let multipart_etag = ETag {
        parts: Some(3),
        ..etag(20)
    };
    let completion_reply = Ok(IndexSuccess::Completed {
        version_command_id: id(1, 20),
        etag: multipart_etag,
    });
    assert_eq!(
        replica.run_command(
            id(1, 20),
            complete_upload_command(id(1, 20), "k", upload, &listed_parts)
        ),
        completion_reply
    );
    assert_eq!(
        replica.object_version_and_size("k"),
        Some((id(1, 20), 20 * MIB + 3))
    );
    // Repeating CompleteUpload, even with another command id and from another gateway, returns the
    // original reply and changes nothing.
    assert_eq!(
        replica.run_command(
            id(2, 1),
            complete_upload_command(id(2, 1), "k", upload, &listed_parts)
        ),
        completion_reply
    );
    assert_eq!(
        replica.run_command(id(1, 21), put_part_command(id(1, 21), "k", upload, 1, 5)),
        Err(IndexRejection::NoSuchUpload)
    );
    let abort_command = IndexCommand::AbortUpload {
        bucket: BUCKET,
        key: key("k"),
        upload,
    };
    assert_eq!(
        replica.run_command(id(1, 22), abort_command),
        Err(IndexRejection::NoSuchUpload)
    );
    // Two parts are freed. One is the first upload of part 1, which was overwritten. The other is
    // part 9, which CompleteUpload did not list. The remaining parts stay live.
    replica.drain_release_queue();
    let live_bytes: u64 = replica
        .live_bytes_per_stripe()
        .iter()
        .map(|(_, bytes)| u64::from(*bytes))
        .sum();
    assert_eq!(
        (live_bytes, replica.row_count(Space::Parts)),
        (20 * MIB + 3, 3)
    );
    let response = replica.query(&IndexQuery::Object {
        bucket: BUCKET,
        key: key("k"),
        range: Some((15 * MIB - 1, 15 * MIB + 1)),
    });
    let IndexResponse::Object(Some(object_view)) = response else {
        panic!("{response:?}")
    };
    let segment_offsets: Vec<u64> = object_view
        .segments
        .iter()
        .map(|segment| segment.object_offset)
        .collect();
    assert_eq!(
        (object_view.part_count, segment_offsets),
        (Some(3), vec![10 * MIB, 15 * MIB])
    );
    // Repeating CompleteUpload still succeeds after the object is deleted. It fails once the
    // object's data is freed, because the upload's rows are removed with the data.
    replica.run_command(id(1, 23), delete_command("k")).unwrap();
    assert_eq!(
        replica.run_command(
            id(2, 2),
            complete_upload_command(id(2, 2), "k", upload, &listed_parts)
        ),
        completion_reply
    );
    replica.drain_release_queue();
    assert_eq!(replica.live_bytes_per_stripe(), []);
    assert_eq!(
        (
            replica.row_count(Space::Parts),
            replica.row_count(Space::Uploads)
        ),
        (0, 0)
    );
    let late_reply = replica.run_command(
        id(2, 3),
        complete_upload_command(id(2, 3), "k", upload, &listed_parts),
    );
    assert_eq!(late_reply, Err(IndexRejection::NoSuchUpload));
}

#[test]
fn aborted_upload_leaves_no_rows() {
    let mut replica = Replica::new();
    let upload = create_upload(&mut replica, 1, "k");
    for part_number in 1..=600 {
        let command_id = id(1, 1 + u64::from(part_number));
        replica
            .run_command(
                command_id,
                put_part_command(command_id, "k", upload, part_number, 5),
            )
            .unwrap();
    }
    let IndexResponse::IsEmpty(false) = replica.query(&IndexQuery::IsEmpty { bucket: BUCKET })
    else {
        panic!()
    };
    replica
        .run_command(
            id(1, 700),
            IndexCommand::AbortUpload {
                bucket: BUCKET,
                key: key("k"),
                upload,
            },
        )
        .unwrap();
    let IndexResponse::IsEmpty(true) = replica.query(&IndexQuery::IsEmpty { bucket: BUCKET })
    else {
        panic!()
    };
    let late_part_command = put_part_command(id(1, 701), "k", upload, 1, 5);
    assert_eq!(
        replica.run_command(id(1, 701), late_part_command),
        Err(IndexRejection::NoSuchUpload)
    );
    replica.drain_release_queue();
    assert_eq!(
        (
            replica.live_bytes_per_stripe().len(),
            replica.row_count(Space::Parts)
        ),
        (0, 0)
    );
}

#[test]
fn partly_released_multipart_object_is_unreadable() {
    let mut replica = Replica::new();
    let upload_id = create_upload(&mut replica, 1, "k");
    let parts: Vec<_> = (1..=400)
        .map(|part_number| {
            (
                part_number,
                id(1, 1 + u64::from(part_number)),
                PART_BYTES_MIN,
            )
        })
        .collect();
    for &(part_number, command_id, bytes) in &parts {
        replica
            .run_command(
                command_id,
                put_part_command(command_id, "k", upload_id, part_number, bytes),
            )
            .unwrap();
    }
    replica
        .run_command(
            id(1, 500),
            complete_upload_command(id(1, 500), "k", upload_id, &parts),
        )
        .unwrap();
    replica
        .run_command(id(1, 501), delete_command("k"))
        .unwrap();
    // A response holds at most 256 segments (ranges of the object that lie in one stripe). Each
    // part here is one segment, so only 256 parts are returned.
    assert_eq!(
        replica.readable_bytes("k", id(1, 500)),
        Some(256 * PART_BYTES_MIN)
    );
    let applied_index = replica.applied_index;
    replica.publish_watermark(1, 0, applied_index).unwrap();
    replica.publish_watermark(2, 0, applied_index).unwrap();
    assert!(
        (1..400).contains(&replica.row_count(Space::Parts)),
        "only some of the 400 parts should be freed; {} remain",
        replica.row_count(Space::Parts)
    );
    assert_eq!(replica.readable_bytes("k", id(1, 500)), None);
    replica.drain_release_queue();
    assert_eq!(
        (
            replica.live_bytes_per_stripe().len(),
            replica.row_count(Space::Parts),
            replica.row_count(Space::Uploads)
        ),
        (0, 0, 0)
    );
}

#[test]
fn uploads_and_parts_are_listed_in_pages() {
    let mut replica = Replica::new();
    let key_names = ["a", "a", "a/1", "b", "a\0x"];
    let upload_ids: Vec<UploadId> = (1..)
        .zip(key_names)
        .map(|(sequence, key_name)| create_upload(&mut replica, sequence, key_name))
        .collect();
    let list_uploads = |prefix: &str, start_after: Option<(&str, Option<UploadId>)>, limit| {
        let start_after = start_after.map(|(key, upload_id)| (key.to_owned(), upload_id));
        let query = IndexQuery::Uploads {
            bucket: BUCKET,
            prefix: prefix.into(),
            after: start_after,
            limit,
        };
        let IndexResponse::Uploads(upload_views) = replica.query(&query) else {
            panic!()
        };
        upload_views
            .into_iter()
            .map(|view| (view.key, view.upload))
            .collect::<Vec<_>>()
    };
    let expected_entry = |position: usize| (key_names[position].to_owned(), upload_ids[position]);
    assert_eq!(
        list_uploads("", None, 100),
        [
            expected_entry(0),
            expected_entry(1),
            expected_entry(4),
            expected_entry(2),
            expected_entry(3)
        ]
    );
    assert_eq!(
        list_uploads("", None, 2),
        [expected_entry(0), expected_entry(1)]
    );
    assert_eq!(
        list_uploads("a", Some(("a", Some(upload_ids[0]))), 2),
        [expected_entry(1), expected_entry(4)]
    );
    assert_eq!(
        list_uploads("a", Some(("a", None)), 9),
        [expected_entry(4), expected_entry(2)]
    );
    assert_eq!(list_uploads("b", Some(("a", None)), 9), [expected_entry(3)]);
    assert_eq!(list_uploads("", Some(("b", None)), 9), []);

    for part_number in 1..=5 {
        let command_id = id(1, 10 + u64::from(part_number));
        replica
            .run_command(
                command_id,
                put_part_command(command_id, "b", upload_ids[3], part_number, 5),
            )
            .unwrap();
    }
    let list_parts = |start_after, limit| {
        let query = IndexQuery::Parts {
            bucket: BUCKET,
            key: key("b"),
            upload: upload_ids[3],
            after_part_number: start_after,
            limit,
        };
        let IndexResponse::Parts(Some(parts_view)) = replica.query(&query) else {
            panic!()
        };
        (
            parts_view
                .parts
                .iter()
                .map(|part| part.number)
                .collect::<Vec<_>>(),
            parts_view.has_more,
        )
    };
    assert_eq!(list_parts(0, 2), (vec![1, 2], true));
    assert_eq!(list_parts(2, 3), (vec![3, 4, 5], false));
    assert_eq!(list_parts(9, 3), (vec![], false));
    let wrong_key_query = IndexQuery::Parts {
        bucket: BUCKET,
        key: key("a"),
        upload: upload_ids[3],
        after_part_number: 0,
        limit: 1,
    };
    assert_eq!(replica.query(&wrong_key_query), IndexResponse::Parts(None));
}

#[test]
fn upload_listing_returns_only_storage_class_and_acl_headers() {
    let mut replica = Replica::new();
    let storage_class_header = ("x-amz-storage-class".to_owned(), "STANDARD_IA".to_owned());
    let acl_header = (
        "x-amz-access-control-policy".to_owned(),
        r#"["BOB",null]"#.to_owned(),
    );
    let headers = Headers(vec![
        ("content-type".to_owned(), "text/plain".to_owned()),
        storage_class_header.clone(),
        acl_header.clone(),
    ]);
    let create_command = IndexCommand::CreateUpload {
        bucket: BUCKET,
        key: key("k"),
        headers,
        checksum: None,
        created_ms: 5,
    };
    replica.run_command(id(1, 1), create_command).unwrap();
    let query = IndexQuery::Uploads {
        bucket: BUCKET,
        prefix: String::new(),
        after: None,
        limit: 9,
    };
    let IndexResponse::Uploads(upload_views) = replica.query(&query) else {
        panic!()
    };
    assert_eq!(
        upload_views
            .into_iter()
            .map(|view| view.headers)
            .collect::<Vec<_>>(),
        [Headers(vec![storage_class_header, acl_header])]
    );
}

#[test]
fn large_object_segments_are_paginated() {
    let mut replica = Replica::new();
    let size = 600 * 10 * MIB - 5;
    replica
        .apply_envelope(&put_envelope(id(1, 1), "k", size, etag(1)))
        .unwrap();
    let mut offset = 0;
    let mut page_count = 0;
    while offset < size {
        let query = IndexQuery::Segments {
            bucket: BUCKET,
            key: key("k"),
            version_command_id: id(1, 1),
            range: (offset, size),
        };
        let IndexResponse::Segments(Some(segments)) = replica.query(&query) else {
            panic!()
        };
        assert_eq!(segments[0].object_offset, offset);
        let last_segment = segments.last().unwrap();
        offset = last_segment.object_offset + u64::from(last_segment.extent.bytes);
        page_count += 1;
    }
    assert_eq!((offset, page_count), (size, 3));
}
