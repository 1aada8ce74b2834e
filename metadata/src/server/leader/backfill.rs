//! One-time backfill of the derived data that older releases did not write to a metadata group's
//! tables. There are two kinds: the stripe table's secondary index, and the bucket usage counters.
//!
//! The group's leader commits one command per batch of rows until all rows are processed. Progress
//! is stored in the group's tables, so a new leader resumes where the old one stopped. In a new
//! cluster the tables are empty, and a backfill takes only a few commands.

use crate::raft::RaftGroup;
use crate::server::ReplicaCore;
use crate::state::{is_stripe_index_complete, is_usage_backfill_complete};
use crate::table::{Table, TableError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{Envelope, IndexCommand};
use tenfour_types::Scaled;
use tenfour_types::level::INDEX_COMMAND_COUNTS;
use tokio::task::JoinSet;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Rows per backfill command. Kept small, because client commands wait while a backfill command is
/// being applied.
const ROWS_PER_BATCH: u32 = 512;

#[derive(Clone, Copy)]
struct BackfillKind {
    is_done: fn(&dyn Table) -> Result<bool, TableError>,
    /// Builds the command that processes the next batch, given the maximum number of rows.
    make_command: fn(u32) -> IndexCommand,
}

const BACKFILLS: [(&str, BackfillKind); 2] = [
    (
        "stripe listing backfill",
        BackfillKind {
            is_done: is_stripe_index_complete,
            make_command: |max_rows| IndexCommand::BuildStripeIndex { limit: max_rows },
        },
    ),
    (
        "bucket usage backfill",
        BackfillKind {
            is_done: is_usage_backfill_complete,
            make_command: |max_rows| IndexCommand::CountUsage { limit: max_rows },
        },
    ),
];

pub(in crate::server) fn spawn_backfills(core: &Arc<ReplicaCore>, tasks: &mut JoinSet<()>) {
    for group_id in core.startup_object_groups() {
        for (task_name, backfill) in BACKFILLS {
            let task = backfill.run_until_done(Arc::clone(core), group_id.0);
            tasks.spawn(Arc::clone(core).run_with_panic_guard(task_name, task));
        }
    }
}

impl BackfillKind {
    async fn run_until_done(self, core: Arc<ReplicaCore>, group_id: u16) {
        let required_level = INDEX_COMMAND_COUNTS.level_of(&(self.make_command)(0));
        loop {
            // Wait until the cluster's feature level supports the command, since older replicas
            // cannot decode it.
            let is_supported = || {
                core.cluster_state
                    .local_view()
                    .is_ok_and(|view| view.overview.feature_level >= required_level)
            };
            // Look up the group on every iteration, since it may move to other replicas and back.
            let Some(group) = core
                .hosted_group(group_id)
                .filter(|_| core.is_leader(group_id) && is_supported())
            else {
                tokio::time::sleep(POLL_INTERVAL.scaled()).await;
                continue;
            };
            match self.is_done_in_group(&group).await {
                Some(true) => return,
                Some(false) => {
                    let batch_started_at = Instant::now();
                    if !self.commit_batch(&group).await {
                        tokio::time::sleep(POLL_INTERVAL.scaled()).await;
                    }
                    // Pause for twice as long as the batch took, so that the group spends two
                    // thirds of its time on client commands.
                    tokio::time::sleep(batch_started_at.elapsed() * 2).await;
                }
                None => tokio::time::sleep(POLL_INTERVAL.scaled()).await,
            }
        }
    }

    /// Returns whether the backfill is complete, or `None` if the table cannot be read. The local
    /// table may lag and wrongly report it as incomplete. The resulting redundant backfill command
    /// is harmless.
    async fn is_done_in_group(self, group: &RaftGroup) -> Option<bool> {
        let state_machine = group.state_machine.clone();
        let read_is_done = move || state_machine.read(|table, _| (self.is_done)(table));
        tokio::task::spawn_blocking(read_is_done).await.ok()?.ok()
    }

    async fn commit_batch(self, group: &RaftGroup) -> bool {
        let envelope = Envelope::without_lease((self.make_command)(ROWS_PER_BATCH));
        group.commit_and_wait(envelope.encode()).await.is_ok()
    }
}
