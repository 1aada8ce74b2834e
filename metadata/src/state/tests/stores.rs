//! Tests that the same commands give the same replies and byte-identical snapshots on all three
//! storage engines (memory, fjall and sled).

use super::*;
use crate::table::{FjallStore, MemoryStore, SledStore, Store, digest, write_snapshot};
use std::sync::Arc;

fn apply_workload(store: &impl Store) -> Vec<IndexReply> {
    let mut replies = Vec::new();
    let mut log_index = 0;
    let mut apply_batch = |envelopes: Vec<Envelope<IndexCommand>>| {
        log_index += 1;
        let changes = store.read(|table| {
            let mut overlay = Overlay::new(table);
            if log_index == 1 {
                init_object_group_tables(&mut overlay, GROUP)?;
            }
            for command_envelope in &envelopes {
                replies.push(apply_object_group_command(
                    &mut overlay,
                    log_index,
                    command_envelope,
                )?);
            }
            Ok(overlay.into_changes())
        });
        store.commit(changes.unwrap()).unwrap();
    };
    let fence_envelope = |fence_number, fence| {
        envelope(
            id(0, 0),
            IndexCommand::Fence {
                fence_number,
                fence,
            },
        )
    };
    apply_batch(vec![
        fence_envelope(1, Fence::LeaseGranted(LeaseId(1))),
        fence_envelope(2, Fence::Config(ConfigVersion(0))),
    ]);
    for iteration in 0..40u64 {
        let puts = (0..8).map(|put_index| {
            let command_id = id(1, iteration * 8 + put_index + 1);
            put_envelope(
                command_id,
                &format!("key-{}", (iteration * 5 + put_index * 3) % 50),
                1 + put_index * 4 * MIB,
                etag(put_index),
            )
        });
        apply_batch(puts.collect());
        apply_batch(vec![envelope(
            id(1, 10_000 + iteration),
            delete_command(&format!("key-{iteration}")),
        )]);
        let watermark = Watermark {
            commands_below: iteration * 8,
            stripes_below: 0,
            reads_below: iteration * 2,
        };
        apply_batch(vec![envelope(
            id(0, 0),
            IndexCommand::AdvanceWatermark {
                lease: LeaseId(1),
                watermark,
            },
        )]);
    }
    let upload_id = UploadId(id(1, 20_000));
    apply_batch(vec![envelope(upload_id.0, create_upload_command("big"))]);
    let put_part_envelopes = (1..=900).map(|part_number| {
        let command_id = id(1, 20_000 + u64::from(part_number));
        envelope(
            command_id,
            put_part_command(command_id, "big", upload_id, part_number, 5 * MIB),
        )
    });
    apply_batch(put_part_envelopes.collect());
    // A manifest with 900 parts tests the storage of large row values.
    let listed_parts: Vec<_> = (1..=900)
        .map(|part_number| (part_number, id(1, 20_000 + u64::from(part_number)), 5 * MIB))
        .collect();
    apply_batch(vec![envelope(
        id(1, 30_000),
        complete_upload_command(id(1, 30_000), "big", upload_id, &listed_parts),
    )]);
    replies
}

fn snapshot_bytes(store: &impl Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_snapshot(&*store.freeze().unwrap(), &mut bytes).unwrap();
    bytes
}

fn open_sled_store(dir: &std::path::Path) -> SledStore {
    let database = sled::Config::default()
        .path(dir)
        .segment_size(16 << 20)
        .open()
        .unwrap();
    let db_file = std::fs::File::open(dir.join("db")).unwrap();
    SledStore::open(database, "cluster", Arc::new(move || db_file.sync_data())).unwrap()
}

#[test]
fn stores_produce_identical_replies_and_interchangeable_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let memory_store = MemoryStore::new();
    let fjall_store = FjallStore::open(&dir.path().join("fjall")).unwrap();
    let sled = open_sled_store(&dir.path().join("sled"));
    let replies = apply_workload(&memory_store);
    assert!(replies.iter().filter(|reply| reply.is_ok()).count() > 1000);
    assert!(replies == apply_workload(&fjall_store) && replies == apply_workload(&sled));
    let snapshot = snapshot_bytes(&memory_store);
    assert!(snapshot.len() > 200_000);
    assert!(snapshot == snapshot_bytes(&fjall_store) && snapshot == snapshot_bytes(&sled));

    let expected_digest = memory_store.read(|table| digest(table)).unwrap();
    for (engine_name, store) in [
        ("memory", &MemoryStore::new() as &dyn DynStore),
        ("fjall", &fjall_store),
        ("sled", &sled),
    ] {
        let installed_digest = store.install_snapshot(&mut snapshot.as_slice());
        assert_eq!(installed_digest, expected_digest, "{engine_name}");
        assert_eq!(store.digest(), expected_digest, "{engine_name}");
    }
    drop((fjall_store, sled));
    let fjall_store = FjallStore::open(&dir.path().join("fjall")).unwrap();
    let sled_store = open_sled_store(&dir.path().join("sled"));
    assert!(
        snapshot == snapshot_bytes(&fjall_store) && snapshot == snapshot_bytes(&sled_store),
        "the snapshots should be unchanged after a restart"
    );
    let blob_dir = dir.path().join("sled/blobs");
    assert_eq!(
        std::fs::read_dir(blob_dir).map_or(0, Iterator::count),
        0,
        "sled should not have stored any value in a separate blob file"
    );
}

/// A dyn-compatible subset of `Store`, so that the test can loop over different store types.
trait DynStore {
    fn install_snapshot(&self, snapshot: &mut &[u8]) -> [u8; 16];
    fn digest(&self) -> [u8; 16];
}

impl<S: Store> DynStore for S {
    fn install_snapshot(&self, snapshot: &mut &[u8]) -> [u8; 16] {
        self.install(snapshot).unwrap().digest
    }
    fn digest(&self) -> [u8; 16] {
        self.read(|table| digest(table)).unwrap()
    }
}
