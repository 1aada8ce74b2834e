//! Tests of cache buckets. Lease 1 belongs to a gateway, and lease 2 to the newest backup.

use super::cluster::GroupZero;
use super::splits::{split_off_child, trim_after_split};
use super::*;
use crate::state::keys::{self, tag};
use crate::state::{
    CachePurge, cluster_config, is_cache_trim_due, is_usage_consistent, pending_fences, rows,
};
use crate::table::ScanControl;
use std::num::NonZeroU32;
use tenfour_metadata_client::api::backup::BACKUP_LEASE_HOLDER;
use tenfour_metadata_client::api::cluster::{
    BucketChange, ClusterCommand, ClusterRejection, ClusterSuccess, ObjectLock,
};
use tenfour_metadata_client::api::index::{Append, IndexRejection, QuotaShare};
use tenfour_types::{BucketName, Versioning};

const CACHE: BucketId = BucketId(BucketId::CACHE_BIT | BUCKET.0);
const MINUTE_MS: u64 = 60_000;

fn new_cache(max_bytes: u64) -> Replica {
    let mut replica = Replica::new();
    replica.backfill_usage(u32::MAX);
    replica.apply_fence(Fence::BackupLease(LeaseId(2)));
    set_limits(&mut replica, CACHE, max_bytes);
    replica
}

fn set_limits(replica: &mut Replica, bucket: BucketId, max_bytes: u64) {
    let quota = QuotaShare {
        max_objects: None,
        max_bytes: Some(max_bytes),
    };
    replica.apply_fence(Fence::CacheLimits {
        bucket,
        expire_after_s: NonZeroU32::new(60).unwrap(),
        quota,
    });
}

/// Redirects a command to the cache bucket, and returns its id.
fn run(
    replica: &mut Replica,
    build: impl FnOnce(CommandId) -> IndexCommand,
) -> Result<CommandId, IndexRejection> {
    let command_id = id(1, 100 + replica.applied_index);
    let mut command = build(command_id);
    if let IndexCommand::PutObject { bucket, .. }
    | IndexCommand::DeleteObject { bucket, .. }
    | IndexCommand::CreateUpload { bucket, .. }
    | IndexCommand::PutPart { bucket, .. }
    | IndexCommand::CompleteUpload { bucket, .. } = &mut command
    {
        *bucket = CACHE;
    }
    replica.run_command(command_id, command).map(|_| command_id)
}

fn put(replica: &mut Replica, name: &str, size: u64) -> CommandId {
    run(replica, |id| {
        put_command(id, name, size, etag(1), Precondition::None)
    })
    .unwrap()
}

fn append(replica: &mut Replica, name: &str, offset: u64, size: u64) {
    let build = |id| {
        let (stripes, extents) = stripes_with_extents(id, size);
        let append = Box::new(Append {
            offset,
            writer: None,
            precondition: Precondition::None,
            manifest: manifest(id, size, etag(1), Body::Extents(extents)),
            stripes,
            new_version: None,
            checksum_kind: None,
            crcs: Vec::new(),
        });
        IndexCommand::Append {
            bucket: CACHE,
            key: key(name),
            append,
        }
    };
    run(replica, build).unwrap();
}

fn pin(
    replica: &mut Replica,
    name: &str,
    version_command_id: CommandId,
) -> Result<CommandId, IndexRejection> {
    run(replica, |_| IndexCommand::PinVersion {
        bucket: CACHE,
        key: key(name),
        version_command_id,
    })
}

/// Returns the cached keys, oldest first, and checks that the index matches the objects.
fn cached(replica: &Replica) -> Vec<String> {
    let scan = |space, prefix: Vec<u8>, skipped_bytes: usize| {
        let mut names = Vec::new();
        rows::scan_prefix(
            &replica.table,
            space,
            &prefix,
            &prefix,
            &mut |row_key, _| {
                let name = row_key.get(prefix.len() + skipped_bytes..);
                names.extend(name.map(|name| String::from_utf8_lossy(name).into_owned()));
                Ok(ScanControl::Continue)
            },
        )
        .unwrap();
        names
    };
    let by_age = scan(
        Space::State,
        keys::state_with_number(tag::CACHE, CACHE.0),
        8,
    );
    let mut by_name = by_age.clone();
    by_name.sort();
    assert_eq!(by_name, scan(Space::Objects, keys::object(CACHE, ""), 0));
    assert!(is_usage_consistent(&replica.table).unwrap());
    by_age
}

fn trim_at(replica: &mut Replica, now_ms: u64) {
    replica.apply_fence(Fence::Time(now_ms));
    for _ in 0..10 {
        if !is_cache_trim_due(&replica.table, CACHE).unwrap() {
            return;
        }
        run(replica, |_| IndexCommand::TrimCache { bucket: CACHE }).unwrap();
    }
    panic!("trimming does not end");
}

fn live_bytes(replica: &Replica) -> u32 {
    replica
        .live_bytes_per_stripe()
        .iter()
        .map(|(_, bytes)| bytes)
        .sum()
}

fn live_bytes_after_reads(replica: &mut Replica) -> u32 {
    for _ in 0..8 {
        replica.publish_watermark(1, 0, u64::MAX).unwrap();
    }
    live_bytes(replica)
}

#[test]
fn writes_evict_the_least_recently_written() {
    let replica = &mut new_cache(35);
    for name in ["c", "b", "a", "c", "d"] {
        put(replica, name, 10);
    }
    assert_eq!(cached(replica), ["a", "c", "d"]);
    append(replica, "a", 10, 10);
    assert_eq!(cached(replica), ["d", "a"]);
    run(replica, |_| delete_command("d")).unwrap();
    let oversized = run(replica, |id| {
        put_command(id, "e", 36, etag(1), Precondition::None)
    });
    assert!(matches!(oversized, Err(IndexRejection::QuotaExceeded(_))));
    assert_eq!(cached(replica), ["a"]);
    put(replica, "e", 35);
    assert_eq!(cached(replica), ["e"]);
    assert_eq!(live_bytes_after_reads(replica), 35);
}

#[test]
fn expiry_and_a_lower_quota_apply_without_writes() {
    let replica = &mut new_cache(1000);
    for number in 0..600 {
        put(replica, &number.to_string(), 1);
    }
    set_limits(replica, CACHE, 300);
    trim_at(replica, MINUTE_MS / 2);
    assert_eq!(cached(replica)[0], "300");
    put(replica, "young", 1);
    trim_at(replica, MINUTE_MS * 3 / 2 - 1);
    assert_eq!(cached(replica), ["young"]);
    trim_at(replica, MINUTE_MS * 3 / 2);
    assert_eq!(live_bytes_after_reads(replica), 0);
    let response = replica.query(&IndexQuery::FreedCacheStripes { start: 599 });
    assert!(
        matches!(response, IndexResponse::FreedCacheStripes { stripes, next_start: 601 } if stripes.len() == 2)
    );
}

#[test]
fn evictions_in_one_log_entry_are_all_released() {
    let replica = &mut new_cache(10);
    for (sequence, name) in (1..).zip(["a", "a", "b", "b", "c"]) {
        let mut envelope = put_envelope(id(1, sequence), name, 10, etag(1));
        if let IndexCommand::PutObject { bucket, .. } = &mut envelope.command {
            *bucket = CACHE;
        }
        replica.applied_index = 50;
        replica.apply_envelope(&envelope).unwrap();
    }
    assert_eq!(live_bytes_after_reads(replica), 10);
}

#[test]
fn ordinary_bucket_ignores_cache_commands() {
    let replica = &mut new_cache(10);
    set_limits(replica, BUCKET, 1);
    for (sequence, name) in [(1, "a"), (2, "b")] {
        replica
            .apply_envelope(&put_envelope(id(1, sequence), name, 10, etag(1)))
            .unwrap();
    }
    trim_at(replica, 100 * MINUTE_MS);
    run(replica, |_| IndexCommand::TrimCache { bucket: BUCKET }).unwrap();
    assert_eq!(replica.usage().unwrap().objects, 2);
}

#[test]
fn backup_holds_only_the_ordinary_part_of_a_shared_stripe() {
    let replica = &mut new_cache(100);
    let (stripe, whole) = stripe_with_extent(id(1, 1), 0, 30);
    for (sequence, bucket, offset, bytes) in [(1, BUCKET, 0, 10), (2, CACHE, 10, 20)] {
        let body = Body::Extents(vec![Extent {
            offset,
            bytes,
            ..whole
        }]);
        let command = IndexCommand::PutObject {
            bucket,
            key: key("k"),
            precondition: Precondition::None,
            manifest: manifest(id(1, sequence), bytes.into(), etag(1), body),
            stripes: vec![stripe.clone()],
        };
        replica.run_command(id(1, sequence), command).unwrap();
    }
    replica.run_command(id(1, 3), delete_command("k")).unwrap();
    replica.publish_watermark(1, 0, u64::MAX).unwrap();
    trim_at(replica, 2 * MINUTE_MS);
    // An idle gateway must learn that it holds back the cache's queue.
    let pending = replica.query(&IndexQuery::PendingRelease);
    assert!(
        matches!(pending, IndexResponse::PendingRelease(Some(release)) if release.replaced_at_index == replica.applied_index)
    );
    assert_eq!(live_bytes(replica), 30);
    assert_eq!(live_bytes_after_reads(replica), 10);
    for minutes in 3..30 {
        trim_at(replica, minutes * MINUTE_MS);
    }
    assert_eq!(replica.readable_bytes("k", id(1, 1)), Some(10));
    replica.drain_release_queue();
    assert_eq!(live_bytes(replica), 0);
}

#[test]
fn silent_gateway_holds_only_pinned_versions_for_long() {
    let replica = &mut new_cache(100);
    let pinned = put(replica, "pinned", 10);
    let unpinned = put(replica, "unpinned", 20);
    trim_at(replica, 2 * MINUTE_MS);
    let pin_command_id = pin(replica, "pinned", pinned).unwrap();
    for (minutes, expected_bytes) in [(3, 30), (5, 30), (6, 10), (60, 10)] {
        trim_at(replica, minutes * MINUTE_MS);
        assert_eq!(live_bytes(replica), expected_bytes, "{minutes}");
    }
    assert_eq!(
        pin(replica, "unpinned", unpinned),
        Err(IndexRejection::NoSuchVersion)
    );
    let query = IndexQuery::Segments {
        bucket: CACHE,
        key: key("pinned"),
        version_command_id: pinned,
        range: (0, 10),
    };
    assert!(matches!(
        replica.query(&query),
        IndexResponse::Segments(Some(_))
    ));
    run(replica, |_| IndexCommand::UnpinVersion {
        bucket: CACHE,
        key: key("pinned"),
        version_command_id: pinned,
        pin_command_id,
    })
    .unwrap();
    assert_eq!(live_bytes_after_reads(replica), 0);
}

#[test]
fn parts_evict_objects_and_abandoned_uploads_expire() {
    let replica = &mut new_cache(30);
    for name in ["a", "b", "c"] {
        put(replica, name, 10);
    }
    let [finished, abandoned] =
        [(); 2].map(|()| UploadId(run(replica, |_| create_upload_command("m")).unwrap()));
    let part = run(replica, |id| put_part_command(id, "m", finished, 1, 10)).unwrap();
    run(replica, |id| {
        complete_upload_command(id, "m", finished, &[(1, part, 10)])
    })
    .unwrap();
    assert_eq!(cached(replica), ["b", "c", "m"]);
    for number in 1..=4 {
        let result = run(replica, |id| {
            put_part_command(id, "m", abandoned, number, 10)
        });
        assert_eq!(result.is_ok(), number < 4);
    }
    trim_at(replica, 14 * MINUTE_MS);
    assert_eq!(live_bytes_after_reads(replica), 30);
    trim_at(replica, 16 * MINUTE_MS);
    assert_eq!(live_bytes_after_reads(replica), 0);
    assert_eq!(replica.row_count(Space::Uploads), 0);
}

#[test]
fn split_divides_the_index_and_the_quota() {
    let mut parent = new_cache(40);
    for number in 10..50 {
        put(&mut parent, &number.to_string(), 1);
    }
    let child = split_off_child(&mut parent, |_| {});
    for (parity, mut replica) in [(0, parent), (1, child)] {
        // Evict while the other group's rows are still there.
        set_limits(&mut replica, CACHE, 10);
        trim_at(&mut replica, 1);
        trim_after_split(&mut replica);
        let mut names: Vec<_> = (10..50).map(|number| number.to_string()).collect();
        names.retain(|name| tenfour_types::key_slot(CACHE, name) % 2 == parity);
        assert_eq!(cached(&replica), names[names.len() - 5..]);
        trim_at(&mut replica, 2 * MINUTE_MS);
        assert_eq!(live_bytes_after_reads(&mut replica), 0);
    }
}

#[test]
fn purge_removes_all_cached_data_and_nothing_else() {
    let replica = &mut new_cache(400);
    for sequence in [1, 2] {
        replica
            .apply_envelope(&put_envelope(id(1, sequence), "k", 1000, etag(1)))
            .unwrap();
    }
    replica
        .run_command(id(1, 3), create_upload_command("k"))
        .unwrap();
    let pinned = put(replica, "pinned", 1);
    for number in 0..700 {
        put(replica, &number.to_string(), 1);
    }
    pin(replica, "pinned", pinned).unwrap();
    append(replica, "log", 0, 5);
    let upload = UploadId(run(replica, |_| create_upload_command("m")).unwrap());
    run(replica, |id| put_part_command(id, "m", upload, 1, 10)).unwrap();

    let mut purge = CachePurge::default();
    while purge
        .next_batch(&mut replica.table, replica.applied_index)
        .unwrap()
    {}
    assert!(cached(replica).is_empty());
    assert_eq!(live_bytes(replica), 2000);
    assert_eq!(replica.row_count(Space::Uploads), 1);
    put(replica, "new", 1);
    assert_eq!(cached(replica), ["new"]);
}

#[test]
fn only_a_closed_compatible_bucket_becomes_a_cache() {
    let mut group_0 = GroupZero::new();
    let name = BucketName::new("blocks").unwrap();
    group_0
        .run(ClusterCommand::CreateBucket {
            name,
            owner_access_key: "root".into(),
            created_ms: 1,
        })
        .unwrap();
    let document = |name: &str, text: Option<&str>| BucketChange::Document {
        name: name.into(),
        text: text.map(str::to_owned),
    };
    let change = |bucket, change| ClusterCommand::ChangeBucket { bucket, change };
    let set_cache = |deletion_attempt| ClusterCommand::SetCache {
        bucket: BUCKET,
        expire_after_s: NonZeroU32::new(60),
        deletion_attempt,
    };
    let conflict = Err(ClusterRejection::CacheConflict);
    let superseded = Err(ClusterRejection::DeletionAttemptSuperseded);
    assert_eq!(
        group_0.run(change(BUCKET, document("cache", Some("60")))),
        conflict
    );
    assert_eq!(group_0.run(set_cache(Some(0))), superseded);
    group_0
        .run(ClusterCommand::CloseBucket { bucket: BUCKET })
        .unwrap();
    assert_eq!(group_0.run(set_cache(None)), superseded);
    group_0
        .run(change(BUCKET, document("import", Some("x"))))
        .unwrap();
    assert_eq!(group_0.run(set_cache(Some(1))), conflict);
    group_0
        .run(change(BUCKET, document("import", None)))
        .unwrap();
    group_0
        .run(change(BUCKET, document("policy", Some("p"))))
        .unwrap();
    let Ok(ClusterSuccess::Bucket(cache)) = group_0.run(set_cache(Some(1))) else {
        panic!("the bucket should become a cache")
    };
    assert!(cache.id.is_cache());
    let settings = cluster_config(&group_0.table)
        .unwrap()
        .bucket_settings(cache.id);
    assert_eq!(settings.documents["policy"], "p");
    for forbidden in [
        BucketChange::Versioning(Versioning::Enabled),
        BucketChange::Versioning(Versioning::Suspended),
        BucketChange::ObjectLock(ObjectLock::default()),
        document("replication", Some("x")),
        document("import", Some("x")),
        document("cache", None),
    ] {
        assert_eq!(group_0.run(change(cache.id, forbidden)), conflict);
    }
    for holder in ["gateway", BACKUP_LEASE_HOLDER] {
        group_0
            .run(ClusterCommand::GrantLease {
                holder: holder.into(),
            })
            .unwrap();
        let last_fence = pending_fences(&group_0.table, GROUP, 100).unwrap().pop();
        assert_eq!(
            matches!(last_fence, Some((_, Fence::BackupLease(_)))),
            holder == BACKUP_LEASE_HOLDER
        );
    }
}
