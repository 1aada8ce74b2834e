//! Checks that acknowledged Raft log entries survive a power cut.
//!
//! A child process appends entries of 1 B to 1 MiB to a log store, and prints each acknowledged
//! index. The store is on a loop-mounted ext4 image. The ext4 journal commits only every ten
//! minutes, so unsynced writes rarely reach the image. The test stops the child midway and copies
//! the image. It then mounts the copy and reads the log.
//!
//! The test needs root and loop devices. Without them, it prints a message and is skipped.

use crate::raft_types::{BatchBuilder, Entry, LogId, Vote};
use crate::store::{LogDatabase, LogStore, Writer};
use openraft::RaftLogReader;
use openraft::entry::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const IMAGE_BYTES: u64 = 256 << 20;
const CHILD_DIR_ENV: &str = "TENFOUR_POWER_CUT_FOLDER";
const GROUP_COUNT: u16 = 2;

/// Builds the payload of a log entry, from 1 B to 1 MiB and usually small. Its size and content are
/// derived from `group_id` and `index`.
fn build_batch(group_id: u16, index: u64) -> BatchBuilder {
    let payload_sizes = [
        1, 100, 700, 16_300, 40_000, 4_000, 300_000, 1, 1_048_000, 2_000,
    ];
    let size: usize =
        payload_sizes[(index as usize * 7 + usize::from(group_id)) % payload_sizes.len()];
    let mut batch = BatchBuilder::new();
    let bytes: Vec<u8> = (0..size)
        .map(|offset| (offset as u64 ^ index ^ u64::from(group_id) << 3) as u8)
        .collect();
    assert!(batch.try_push(&bytes));
    batch
}

fn entry(group_id: u16, index: u64) -> Entry {
    let log_id = LogId::new(openraft::CommittedLeaderId::new(1, 1), index);
    Entry {
        log_id,
        payload: EntryPayload::Normal(build_batch(group_id, index).build()),
    }
}

fn open_log_stores(dir: &Path) -> Vec<LogStore> {
    let database = Arc::new(LogDatabase::open(dir).unwrap());
    let mut loaded_logs = database.recover_logs().unwrap();
    let writer = Writer::start(Arc::clone(&database)).unwrap();
    let stores = (0..GROUP_COUNT).map(|group_id| {
        LogStore::new(
            group_id,
            Arc::clone(&database),
            writer.clone(),
            loaded_logs.remove(&group_id).unwrap_or_default(),
        )
    });
    stores.collect()
}

/// The child process of the power-cut test. Appends until it is killed, and prints the group and
/// index of each acknowledged entry.
#[test]
fn child_appends_until_killed() {
    let Some(dir) = std::env::var_os(CHILD_DIR_ENV) else {
        return;
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut tasks = Vec::new();
        for (group_id, mut store) in open_log_stores(Path::new(&dir)).into_iter().enumerate() {
            tasks.push(tokio::spawn(async move {
                store
                    .save_vote(&Vote::new(group_id as u64 + 5, 1))
                    .await
                    .unwrap();
                for index in 0.. {
                    store
                        .blocking_append([entry(group_id as u16, index)])
                        .await
                        .unwrap();
                    let line = format!("acked {group_id} {index}\n");
                    std::io::stdout().write_all(line.as_bytes()).unwrap();
                    if index % 50 == 49 {
                        let last_purged =
                            LogId::new(openraft::CommittedLeaderId::new(1, 1), index - 20);
                        store.purge(last_purged).await.unwrap();
                    }
                }
            }));
        }
        for task in tasks {
            task.await.unwrap();
        }
    });
}

struct MountGuard<'a>(&'a Path);

impl<'a> MountGuard<'a> {
    fn try_mount(image_path: &Path, mount_point: &'a Path) -> Option<Self> {
        std::fs::create_dir_all(mount_point).unwrap();
        try_run_program(
            "mount",
            &[
                "-o",
                "loop,commit=600",
                path_str(image_path),
                path_str(mount_point),
            ],
        )
        .then_some(Self(mount_point))
    }
}

impl Drop for MountGuard<'_> {
    fn drop(&mut self) {
        if !try_run_program("umount", &[path_str(self.0)]) {
            try_run_program("umount", &["-l", path_str(self.0)]);
        }
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn try_run_program(program: &str, arguments: &[&str]) -> bool {
    let status_result = Command::new(program)
        .args(arguments)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status_result.is_ok_and(|status| status.success())
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn acknowledged_entries_survive_power_cut() {
    let dir = tempfile::tempdir().unwrap();
    let image_path = dir.path().join("disk");
    let image_copy_path = dir.path().join("copy");
    std::fs::File::create(&image_path)
        .unwrap()
        .set_len(IMAGE_BYTES)
        .unwrap();
    let mount_point = dir.path().join("mounted");
    let is_formatted = try_run_program("mkfs.ext4", &["-q", "-F", path_str(&image_path)]);
    let Some(mount_guard) = is_formatted
        .then(|| MountGuard::try_mount(&image_path, &mount_point))
        .flatten()
    else {
        let skip_reason = "the power-cut test needs root, mkfs.ext4 and loop devices; run it on a host that has them";
        assert!(
            std::env::var_os("TENFOUR_MUST_RUN").is_none(),
            "{skip_reason}"
        );
        eprintln!("SKIPPED: {skip_reason}");
        return;
    };
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "store::tests::power_cut::child_appends_until_killed",
            "--nocapture",
        ])
        .env(CHILD_DIR_ENV, mount_point.join("log"))
        .stdout(Stdio::piped())
        .spawn()
        .map(KillOnDrop)
        .unwrap();
    let mut lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
    let deadline = Instant::now() + Duration::from_millis(2500);
    let mut last_acked_indexes = [None; GROUP_COUNT as usize];
    let mut acked_count = 0;
    for line in lines.by_ref() {
        let line = line.unwrap();
        let mut words = line
            .split_whitespace()
            .skip_while(|word| !word.ends_with("acked"))
            .skip(1);
        let (Some(Ok(group_id)), Some(Ok(index))) = (
            words.next().map(str::parse::<usize>),
            words.next().map(str::parse::<u64>),
        ) else {
            continue;
        };
        last_acked_indexes[group_id] = Some(index);
        acked_count += 1;
        if Instant::now() > deadline {
            break;
        }
    }
    // Simulate the power cut: stop the child while the image is copied.
    assert!(try_run_program(
        "kill",
        &["-STOP", &child.0.id().to_string()]
    ));
    assert!(
        acked_count > 40,
        "only {acked_count} entries were acknowledged"
    );
    std::fs::copy(&image_path, &image_copy_path).unwrap();
    drop(child);
    drop(mount_guard);

    let copy_mount_point = dir.path().join("after");
    let _mount_guard = MountGuard::try_mount(&image_copy_path, &copy_mount_point)
        .expect("failed to mount the copy of the disk image");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    for (group_id, mut store) in open_log_stores(&copy_mount_point.join("log"))
        .into_iter()
        .enumerate()
    {
        runtime.block_on(async {
            let last_acked_index = last_acked_indexes[group_id].expect("the child acknowledged no entry for this group");
            assert_eq!(
                store.read_vote().await.unwrap(),
                Some(Vote::new(group_id as u64 + 5, 1))
            );
            let state = store.get_log_state().await.unwrap();
            let first_index = state.last_purged_log_id.map_or(0, |id| id.index + 1);
            assert!(
                first_index <= last_acked_index,
                "group {group_id}: the log was purged below index {first_index}, but the last acknowledged index is \
                 {last_acked_index}"
            );
            for index in first_index..=last_acked_index {
                let entries = store.try_get_log_entries(index..index + 1).await.unwrap();
                assert_eq!(
                    entries,
                    [entry(group_id as u16, index)],
                    "group {group_id}: acknowledged entry {index} was lost (the last acknowledged index is {last_acked_index})"
                );
            }
        });
    }
    eprintln!("{acked_count} acknowledged entries survived");
}
