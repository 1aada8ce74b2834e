//! Tests of appends and of merging their chunks.

use super::events::{new_version_with_notification, query_events};
use super::splits::{find_key_names, split_off_child};
use super::{
    BUCKET, GROUP, MIB, Replica, complete_upload_command, create_upload_command, delete_command,
    etag, id, key, manifest, put_command, put_part_command, repack_command, stripes_with_extents,
};
use crate::state::keys::{self, tag};
use crate::state::rows::VersionRow;
use crate::state::{Relocation, find_lost_data, is_usage_consistent, relocate_version};
use crate::table::{ScanControl, Space, Table as _};
use tenfour_metadata_client::api::index::{
    Append, AppendRejection, Chunk, EncryptedCopy, EventKind, ExplicitHeaders, Fence, IndexCommand,
    IndexQuery, IndexRejection, IndexReply, IndexResponse, MergedChunk, NewVersion, Precondition,
    QuotaShare, UnmergedObject, Usage,
};
use tenfour_types::{
    Attributes, Body, CommandId, Encryption, EncryptionKind, UploadId, VersionId, VersionRef,
    Versioning,
};

const WRONG_OFFSET: IndexReply = Err(IndexRejection::Append(AppendRejection::WrongOffset));

fn by(writer: u128) -> impl FnOnce(&mut Append) {
    move |append| append.writer = Some(writer)
}

fn with_attributes(attributes: &Attributes) -> impl FnOnce(&mut Append) {
    |append| {
        append.new_version = Some(NewVersion {
            versioning: Versioning::Off,
            attributes: attributes.clone(),
            notification: None,
            ..new_version_with_notification("hook", EventKind::Put)
        });
    }
}

fn changes_metadata(reply: &IndexReply) -> bool {
    matches!(
        reply,
        Err(IndexRejection::Append(AppendRejection::ChangesMetadata(_)))
    )
}

impl Replica {
    fn run_next(&mut self, build_command: impl FnOnce(CommandId) -> IndexCommand) -> IndexReply {
        let command_id = id(1, 100 + self.applied_index);
        self.run_command(command_id, build_command(command_id))
    }

    fn append_with(
        &mut self,
        key_name: &str,
        offset: u64,
        size: u64,
        change: impl FnOnce(&mut Append),
    ) -> IndexReply {
        let strict = Some(ExplicitHeaders::default());
        self.run_append(strict, key_name, offset, size, change)
    }

    /// Sends the command of level 5 if `strict` is `None`.
    fn run_append(
        &mut self,
        strict: Option<ExplicitHeaders>,
        key_name: &str,
        offset: u64,
        size: u64,
        change: impl FnOnce(&mut Append),
    ) -> IndexReply {
        self.run_next(|command_id| {
            let (stripes, extents) = stripes_with_extents(command_id, size);
            let mut append = Box::new(Append {
                offset,
                writer: None,
                precondition: Precondition::None,
                manifest: manifest(command_id, size, etag(1), Body::Extents(extents)),
                stripes,
                new_version: None,
                checksum_kind: None,
                crcs: Vec::new(),
            });
            change(&mut append);
            match strict {
                None => IndexCommand::Append {
                    bucket: BUCKET,
                    key: key(key_name),
                    append,
                },
                Some(explicit_headers) => IndexCommand::StrictAppend {
                    bucket: BUCKET,
                    key: key(key_name),
                    append,
                    explicit_headers,
                },
            }
        })
    }

    fn encrypt_log(&mut self) {
        let (source_manifest_version, size) = self.object_version_and_size("log").unwrap();
        let build_command = |command_id| {
            let (stripes, extents) = stripes_with_extents(command_id, size);
            IndexCommand::Encrypt {
                bucket: BUCKET,
                key: key("log"),
                version: VersionRef::Null,
                copy: EncryptedCopy {
                    source_manifest_version,
                    encryption: sse_s3(),
                    extents,
                    stripes,
                },
            }
        };
        self.run_next(build_command).unwrap();
        self.drain_release_queue();
    }

    fn append(&mut self, offset: u64, size: u64) -> IndexReply {
        self.append_with("log", offset, size, |_| {})
    }

    fn merge(&mut self, source_manifest_version: CommandId, offset: u64, size: u64) -> IndexReply {
        self.run_next(|command_id| {
            let (stripes, extents) = stripes_with_extents(command_id, size);
            let chunk = Chunk {
                offset,
                size,
                crc: None,
            };
            let copy = MergedChunk {
                source_manifest_version,
                chunk,
                extents,
                stripes,
            };
            IndexCommand::ReplaceChunks {
                bucket: BUCKET,
                key: key("log"),
                copy,
            }
        })
    }

    fn unmerged(&self) -> Vec<UnmergedObject> {
        match self.query(&IndexQuery::Unmerged { start: None }) {
            IndexResponse::Unmerged(page) => page.objects,
            other => panic!("{other:?}"),
        }
    }

    fn assert_everything_is_freed(&mut self) {
        self.drain_release_queue();
        for space in [
            Space::Stripes,
            Space::Parts,
            Space::Uploads,
            Space::ReplacedVersions,
        ] {
            assert_eq!(self.row_count(space), 0, "{space:?}");
        }
        let mut leftover_keys = Vec::new();
        let mut collect = |row_key: &[u8], _: &[u8]| {
            leftover_keys.push(row_key.to_vec());
            Ok(ScanControl::Continue)
        };
        self.table
            .scan(Space::State, &[tag::CHUNK], &mut collect)
            .unwrap();
        assert!(leftover_keys.is_empty(), "{leftover_keys:?}");
    }
}

#[test]
fn appends_beyond_ten_thousand_write_no_more_than_the_second() {
    let mut replica = Replica::new();
    let mut written_bytes = Vec::new();
    for offset in 0..10_010 {
        replica.append(offset, 1).unwrap();
        let changes = replica.changes_per_command.pop().unwrap();
        let row_sizes = changes
            .iter()
            .map(|(_, key, value)| key.len() + value.map_or(0, <[u8]>::len));
        written_bytes.push(row_sizes.sum::<usize>());
    }
    assert!(written_bytes[10_009] < written_bytes[1] * 11 / 10);
    replica.run_next(|_| delete_command("log")).unwrap();
    replica.assert_everything_is_freed();
}

#[test]
fn retry_is_recognized_after_other_appends_and_a_merge() {
    let mut replica = Replica::new();
    let original = replica.append_with("log", 0, 5, by(1)).unwrap();
    assert_eq!(replica.append_with("log", 0, 5, by(2)), WRONG_OFFSET);
    for offset in 5..50 {
        replica.append_with("log", offset, 1, by(2)).unwrap();
    }
    let (version, _) = replica.object_version_and_size("log").unwrap();
    replica.merge(version, 0, 50).unwrap();
    assert_eq!(replica.append_with("log", 0, 5, by(1)), Ok(original));
    assert_eq!(replica.append_with("log", 0, 6, by(1)), WRONG_OFFSET);
    assert_eq!(replica.object_version_and_size("log"), Some((version, 50)));
}

#[test]
fn retry_is_recognized_after_an_empty_append_encryption_and_versioning() {
    for size in [0, 7] {
        let mut replica = Replica::new();
        let original = replica.append_with("log", 0, size, by(1));
        assert!(original.is_ok());
        assert_eq!(replica.unmerged().is_empty(), size == 0);
        assert_eq!(replica.append_with("log", 0, size, by(1)), original);
        replica.encrypt_log();
        assert_eq!(replica.append_with("log", 0, size, by(1)), original);
        assert!(replica.append_with("log", 0, size, by(2)).is_err());
        let versioned_by = |writer| {
            move |append: &mut Append| {
                append.writer = Some(writer);
                append.new_version = Some(NewVersion {
                    versioning: Versioning::Enabled,
                    ..new_version_with_notification("hook", EventKind::Put)
                });
            }
        };
        assert_eq!(
            replica.append_with("log", 0, size, versioned_by(1)),
            original
        );
        assert_eq!(
            replica.append_with("log", size, 1, versioned_by(1)),
            Err(AppendRejection::VersionedBucket.into())
        );
        // The gateway has to look up the new data key.
        assert_eq!(
            replica.append(size, 1),
            Err(AppendRejection::DataKeyChanged.into())
        );
        replica.run_next(|_| delete_command("log")).unwrap();
        replica.assert_everything_is_freed();
    }
}

#[test]
fn level_5_appends_leave_no_rows_that_older_replicas_lack() {
    for size in [0, 7] {
        let mut replica = Replica::new();
        replica.run_append(None, "log", 0, size, by(1)).unwrap();
        replica.encrypt_log();
        assert!(replica.run_append(None, "log", 0, size, by(1)).is_err());
        assert_eq!(
            replica.run_append(None, "log", size, 1, |_| {}),
            Err(AppendRejection::EncryptionMismatch.into())
        );
    }
}

#[test]
fn explicit_acl_and_storage_class_must_be_the_objects() {
    let acl = |owner: Option<&str>, grants: Option<&str>| {
        let mut attributes = Attributes::default();
        attributes.set_access(owner.map(str::to_owned), grants.map(str::to_owned));
        attributes
    };
    let candidates = [
        acl(None, None),
        acl(Some("bob"), None),
        acl(None, Some("public")),
        acl(Some("bob"), Some("public")),
        Attributes {
            storage_class: Some("STANDARD_IA".to_owned()),
            ..Attributes::default()
        },
    ];
    let strict = Some(ExplicitHeaders {
        has_acl: true,
        has_storage_class: true,
    });
    for stored in &candidates {
        for requested in &candidates {
            let mut replica = Replica::new();
            replica
                .append_with("log", 0, 1, with_attributes(stored))
                .unwrap();
            replica.append(1, 1).unwrap();
            let reply = replica.run_append(strict, "log", 2, 1, with_attributes(requested));
            if requested == stored {
                reply.unwrap();
            } else {
                assert!(changes_metadata(&reply), "{requested:?} for {stored:?}");
            }
        }
    }
}

#[test]
fn only_a_writer_with_an_id_may_repeat_user_metadata() {
    let mut replica = Replica::new();
    let mut append = |strict, offset, writer, value: &str| {
        replica.run_append(strict, "log", offset, 1, |append| {
            append.writer = writer;
            append.manifest.headers.0 = vec![("x-amz-meta-a".to_owned(), value.to_owned())];
        })
    };
    let strict = Some(ExplicitHeaders::default());
    append(strict, 0, Some(1), "one").unwrap();
    assert!(changes_metadata(&append(strict, 1, None, "one")));
    assert!(changes_metadata(&append(strict, 1, Some(1), "two")));
    assert!(changes_metadata(&append(None, 1, Some(1), "one")));
    append(strict, 1, Some(2), "one").unwrap();
}

#[test]
fn merge_needs_chunk_boundaries_and_frees_the_old_stripes() {
    let mut replica = Replica::new();
    for number in 0..200 {
        replica.append(number * 10, 10).unwrap();
    }
    let listed = replica.unmerged().remove(0);
    let version = listed.manifest_version;
    replica.merge(version, 10, 1980).unwrap();
    for (offset, size) in [(0, 20), (20, 1980), (1990, 20), (2000, 10), (10, 0)] {
        assert_eq!(
            replica.merge(version, offset, size),
            Err(IndexRejection::PreconditionFailed)
        );
    }
    replica.drain_release_queue();
    assert_eq!(replica.row_count(Space::Stripes), 3);

    replica.append(2000, 10).unwrap();
    replica
        .run_next(|_| IndexCommand::RecordMerge(listed))
        .unwrap();
    let listed = replica.unmerged().remove(0);
    assert_eq!(listed.new_append_count, 1);
    replica
        .run_next(|_| IndexCommand::RecordMerge(listed))
        .unwrap();
    assert_eq!(replica.unmerged(), []);

    replica.run_next(|_| delete_command("log")).unwrap();
    assert_eq!(replica.readable_bytes("log", version), Some(2010));
    assert_eq!(
        replica.merge(version, 0, 2010),
        Err(IndexRejection::PreconditionFailed)
    );
    replica.assert_everything_is_freed();
}

#[test]
fn parts_of_an_appended_multipart_object_are_freed_with_it() {
    let mut replica = Replica::new();
    let upload = UploadId(id(1, 1));
    replica
        .run_command(upload.0, create_upload_command("log"))
        .unwrap();
    let parts = [(1, id(1, 2), 25 * MIB), (7, id(1, 3), 0)];
    for (number, command_id, size) in parts {
        let command = put_part_command(command_id, "log", upload, number, size);
        replica.run_command(command_id, command).unwrap();
    }
    replica
        .run_next(|command_id| complete_upload_command(command_id, "log", upload, &parts))
        .unwrap();
    replica.append(25 * MIB, 3).unwrap();
    assert_eq!(
        replica.object_version_and_size("log").unwrap().1,
        25 * MIB + 3
    );
    replica.run_next(|_| delete_command("log")).unwrap();
    replica.assert_everything_is_freed();
}

#[test]
fn appends_count_against_the_quota_and_raise_events() {
    let mut replica = Replica::new();
    replica.backfill_usage(u32::MAX);
    let share = QuotaShare {
        max_objects: Some(1),
        max_bytes: Some(10),
    };
    replica.apply_fence(Fence::QuotaShares {
        bucket: BUCKET,
        revision: 1,
        shares: vec![(GROUP, share)],
    });
    let notify = |append: &mut Append| {
        append.new_version = Some(NewVersion {
            versioning: Versioning::Off,
            ..new_version_with_notification("hook", EventKind::Put)
        });
    };
    replica.append_with("log", 0, 4, notify).unwrap();
    replica.append_with("log", 4, 6, notify).unwrap();
    assert_eq!(
        replica.append_with("log", 10, 1, notify),
        Err(IndexRejection::QuotaExceeded(Usage::of_parts(1)))
    );
    assert_eq!(replica.usage(), Some(Usage::of_object(10)));
    assert!(is_usage_consistent(&replica.table).unwrap());
    assert_eq!(query_events(&replica, "hook", 9).events.len(), 2);
}

#[test]
fn chunks_follow_their_object_in_a_split() {
    let mut parent = Replica::new();
    parent.backfill_usage(u32::MAX);
    let key_names = find_key_names(2, true);
    let key_name = &key_names[0];
    parent.append_with(key_name, 0, 4, |_| {}).unwrap();
    parent.append_with(&key_names[1], 0, 0, by(1)).unwrap();
    let mut child = split_off_child(&mut parent, |parent| {
        parent.append_with(key_name, 4, 4, |_| {}).unwrap();
    });
    assert_eq!(parent.unmerged(), []);
    for replica in [&mut parent, &mut child] {
        replica
            .run_next(|_| IndexCommand::TrimAfterSplit { limit: 9 })
            .unwrap();
    }
    parent.assert_everything_is_freed();
    child.append_with(key_name, 8, 4, |_| {}).unwrap();
    assert_eq!(child.object_version_and_size(key_name).unwrap().1, 12);
    child.append_with(&key_names[1], 0, 0, by(1)).unwrap();
    let usage = Usage::of_object(12).saturating_add(Usage::of_object(0));
    assert_eq!(child.usage(), Some(usage));
}

impl Replica {
    fn with_three_appends() -> Self {
        let mut replica = Self::new();
        replica.backfill_usage(u32::MAX);
        for offset in [0, 10, 20] {
            replica.append(offset, 10).unwrap();
        }
        replica
    }

    fn grow_and_merge(&mut self) -> CommandId {
        self.append(30, 10).unwrap();
        let (version, size) = self.object_version_and_size("log").unwrap();
        self.merge(version, 0, size).unwrap();
        version
    }

    fn relocate_log(&mut self, later: &Self) -> Option<Relocation> {
        let id = VersionId::default();
        relocate_version(&mut self.table, &later.table, (BUCKET, &key("log")), id).unwrap()
    }

    fn change_log_row(&mut self, change: impl FnOnce(&mut VersionRow)) {
        let row_key = keys::object(BUCKET, "log");
        let mut row = VersionRow::get(&self.table, &row_key).unwrap().unwrap();
        change(&mut row);
        row.put(&mut self.table, row_key).unwrap();
    }
}

fn mark_encrypted(row: &mut VersionRow) {
    row.attributes.encryption = Some(Box::new(sse_s3()));
}

fn sse_s3() -> Encryption {
    Encryption {
        kind: EncryptionKind::S3,
        data_key: vec![1],
        key_id: "default".to_owned(),
        context: None,
        bucket_key: false,
    }
}

#[test]
fn restored_log_uses_the_start_of_its_merged_copy() {
    let mut restored = Replica::with_three_appends();
    let mut later = Replica::with_three_appends();
    assert_eq!(restored.relocate_log(&later), None);
    let version = later.grow_and_merge();
    later.drain_release_queue();
    let relocation = restored.relocate_log(&later).unwrap();
    assert_eq!(relocation.freed_stripes.len(), 3);
    assert_eq!(restored.object_version_and_size("log"), Some((version, 30)));
    let merged_stripe = later.live_bytes_per_stripe()[0].0;
    assert_eq!(restored.live_bytes_per_stripe(), [(merged_stripe, 30)]);

    restored.applied_index = later.applied_index;
    restored.append(30, 5).unwrap();
    assert_eq!(restored.object_version_and_size("log"), Some((version, 35)));
    restored.run_next(|_| delete_command("log")).unwrap();
    restored.assert_everything_is_freed();
}

#[test]
fn restored_encrypted_log_keeps_the_appends_that_were_merged_with_it() {
    let mut restored = Replica::with_three_appends();
    let mut later = Replica::with_three_appends();
    let version = later.grow_and_merge();
    restored.change_log_row(mark_encrypted);
    later.change_log_row(mark_encrypted);
    assert!(restored.relocate_log(&later).unwrap().has_grown);
    assert_eq!(restored.object_version_and_size("log"), Some((version, 40)));
    assert_eq!(restored.usage(), Some(Usage::of_object(40)));
}

#[test]
fn restored_object_follows_rewrites_but_no_overwrite() {
    let put = |replica: &mut Replica| {
        let build_command = |id| put_command(id, "log", 100, etag(1), Precondition::None);
        replica.run_next(build_command).unwrap();
    };
    let [mut restored, mut later] = [Replica::new(), Replica::new()];
    put(&mut restored);
    put(&mut later);
    let command = repack_command(&later, id(1, 50), "log");
    later.run_command(id(1, 50), command).unwrap();
    later.drain_release_queue();
    assert!(!restored.relocate_log(&later).unwrap().is_newly_encrypted);
    assert_eq!(
        restored.live_bytes_per_stripe(),
        later.live_bytes_per_stripe()
    );

    put(&mut later);
    later.change_log_row(mark_encrypted);
    assert_eq!(restored.relocate_log(&later), None);
    // With the old date, the row looks as encryption in place leaves it.
    let mut modified_ms = 0;
    restored.change_log_row(|row| modified_ms = row.manifest.modified_ms);
    later.change_log_row(|row| row.manifest.modified_ms = modified_ms);
    assert!(restored.relocate_log(&later).unwrap().is_newly_encrypted);
    assert_eq!(
        restored.object_version_and_size("log"),
        later.object_version_and_size("log")
    );
}

#[test]
fn stripes_that_only_await_their_release_are_no_loss() {
    let mut replica = Replica::with_three_appends();
    replica.grow_and_merge();
    let live_bytes = replica.live_bytes_per_stripe().into_iter();
    let stripes: Vec<_> = live_bytes.map(|(stripe, _)| stripe).collect();
    let find = |unreadable_stripes| {
        let mut lost = Vec::new();
        let mut add = |data: crate::state::LostData, stripes| lost.push((data.key, stripes));
        find_lost_data(&replica.table, unreadable_stripes, &mut add).unwrap();
        lost
    };
    assert!(find(&stripes[..4]).is_empty());
    assert_eq!(find(&stripes[..]), [("log".to_owned(), vec![stripes[4]])]);
}
