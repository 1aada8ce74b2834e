//! On-disk metadata groups without the rest of a replica, for benchmarks.
//!
//! `tenfour bench scale` fills such groups to measure how costs grow with size. `tenfour-chaos
//! split` uses this module to add objects to stopped replicas. When those replicas restart, their
//! Raft logs continue from the last entry applied here.
//!
//! The state machines, tables and failure detector are the production code. There is no Raft, log
//! or network, so millions of entries can be applied in minutes.

use crate::raft::{GroupTables, StateMachine, tables_dir};
use crate::raft_types::{BatchBuilder, Entry, LogId, Replies};
use crate::server::cluster::{ClusterGroupState, LastHeartbeat};
use crate::server::leader::detector::{HeartbeatTimeouts, detect};
use crate::state::{pending_fences, query_object_group};
use crate::store::{LogDatabase, StoreError};
use crate::table::{FjallStore, RowVisitor, ScanControl, Space, Table, TableError, write_snapshot};
use openraft::CommittedLeaderId;
use openraft::entry::EntryPayload;
use serde::Serialize;
use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::Heartbeat;
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterEnvelope, ClusterQuery, ClusterResponse, Envelope, IndexCommand,
    IndexQuery, IndexResponse,
};
use tenfour_types::limits::{NODE_DOWN_AFTER_MS, NODE_OUT_AFTER_MS, NODE_SUSPECT_AFTER_MS};
use tenfour_types::{CommandId, LeaseId, MetaGroupId};

/// The metadata group that the benchmarks fill with objects.
pub const OBJECT_GROUP_ID: MetaGroupId = MetaGroupId(1);
/// Commands per log entry, typical of batching under many concurrent writers.
const COMMANDS_PER_ENTRY: usize = 16;

/// A query's response, and the cost of producing it.
pub struct MeasuredResponse<A> {
    pub response: A,
    /// Time to read and encode the response.
    pub elapsed: Duration,
    /// Number of rows accessed, including lookups of missing rows.
    pub accessed_row_count: u64,
    /// Encoded size of the response.
    pub response_bytes: u64,
}

impl<A: Serialize> MeasuredResponse<A> {
    fn measure(
        table: &dyn Table,
        run_query: impl FnOnce(&dyn Table) -> Result<A, TableError>,
    ) -> Result<Self, TableError> {
        let started_at = Instant::now();
        let counting_table = CountingTable {
            table,
            accessed_row_count: Cell::new(0),
        };
        let response = run_query(&counting_table)?;
        let response_bytes = encode(&response)?.len() as u64;
        Ok(Self {
            response,
            elapsed: started_at.elapsed(),
            accessed_row_count: counting_table.accessed_row_count.get(),
            response_bytes,
        })
    }
}

/// A table wrapper that counts row accesses.
struct CountingTable<'a> {
    table: &'a dyn Table,
    accessed_row_count: Cell<u64>,
}

impl Table for CountingTable<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.accessed_row_count
            .set(self.accessed_row_count.get() + 1);
        self.table.get(space, key)
    }

    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError> {
        self.table.scan(
            space,
            start,
            &mut |key, value| -> Result<ScanControl, TableError> {
                self.accessed_row_count
                    .set(self.accessed_row_count.get() + 1);
                visit(key, value)
            },
        )
    }
}

/// The state machine and on-disk tables of a metadata group that stores objects.
pub struct ObjectGroup(AppliedState);

impl ObjectGroup {
    /// Opens the tables in `dir`, or creates empty ones. All methods of this type block.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let store =
            FjallStore::open(&tables_dir(dir, OBJECT_GROUP_ID.0)).map_err(io::Error::other)?;
        AppliedState::open(OBJECT_GROUP_ID, GroupTables::Index(store), dir).map(Self)
    }

    /// Applies commands and returns the time taken. Fails if any is rejected.
    pub fn apply_commands(&mut self, commands: &[Envelope<IndexCommand>]) -> io::Result<Duration> {
        self.0.apply_envelopes(commands)
    }

    /// Returns the path of the group's tables within `dir`.
    pub fn tables_path(dir: &Path) -> PathBuf {
        tables_dir(dir, OBJECT_GROUP_ID.0)
    }

    pub fn last_applied_index(&self) -> u64 {
        self.0.last_applied_log_id.map_or(0, |log_id| log_id.index)
    }

    /// Makes all applied entries durable.
    pub fn checkpoint(&self) -> io::Result<()> {
        self.0
            .state_machine
            .tables()
            .checkpoint()
            .map_err(io::Error::other)
    }

    /// Runs a query as a replica would, and measures it.
    pub fn query(&self, query: &IndexQuery) -> io::Result<MeasuredResponse<IndexResponse>> {
        let run_query = |table: &dyn Table, applied_index: u64| {
            MeasuredResponse::measure(table, |table| {
                query_object_group(table, applied_index, query).map(|response| response.response)
            })
        };
        self.0
            .state_machine
            .read(run_query)
            .map_err(io::Error::other)
    }

    /// Measures the cost of generating a backup snapshot. The output is discarded.
    pub fn measure_backup(&self) -> io::Result<MeasuredResponse<()>> {
        let started_at = Instant::now();
        let (table, _) = self.0.state_machine.freeze().map_err(io::Error::other)?;
        let summary = write_snapshot(&*table, &mut io::sink()).map_err(io::Error::other)?;
        Ok(MeasuredResponse {
            response: (),
            elapsed: started_at.elapsed(),
            accessed_row_count: summary.row_count,
            response_bytes: summary.stream_bytes,
        })
    }
}

/// The state machine and on-disk tables of the cluster configuration group (group 0), together with
/// the node heartbeats that its leader keeps in memory.
pub struct ClusterGroup {
    applied_state: AppliedState,
    leader_state: ClusterGroupState,
    /// Start of the simulated leadership.
    leadership_started_at: Instant,
}

impl ClusterGroup {
    /// Opens the tables in `dir`, or creates empty ones.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let log_database =
            Arc::new(LogDatabase::open(&dir.join("log")).map_err(StoreError::into_io_error)?);
        let tables = GroupTables::open(0, &log_database, dir).map_err(io::Error::other)?;
        let applied_state = AppliedState::open(MetaGroupId(0), tables, dir)?;
        let leader_state = ClusterGroupState::new(
            applied_state.state_machine.clone(),
            1,
            Arc::default(),
            Duration::from_millis(NODE_SUSPECT_AFTER_MS),
            None,
        );
        Ok(Self {
            applied_state,
            leader_state,
            leadership_started_at: Instant::now(),
        })
    }

    /// Applies commands and returns the time taken. Fails if any is rejected.
    pub fn apply_commands(&mut self, commands: &[ClusterCommand]) -> io::Result<Duration> {
        let to_envelope = |command: &ClusterCommand| ClusterEnvelope {
            id: None,
            command: command.clone(),
        };
        self.applied_state
            .apply_envelopes(&commands.iter().map(to_envelope).collect::<Vec<_>>())
    }

    /// Applies the pending fences to `object_group`, as the leader would. A fence is a change that
    /// group 0 forwards to the other groups. `object_group` must be the cluster's only other
    /// metadata group.
    pub fn apply_fences(&mut self, object_group: &mut ObjectGroup) -> io::Result<()> {
        let fences_result = self
            .applied_state
            .state_machine
            .read(|table, _| pending_fences(table, OBJECT_GROUP_ID, usize::MAX));
        let fences = fences_result.map_err(io::Error::other)?;
        let Some(&(last_fence_number, _)) = fences.last() else {
            return Ok(());
        };
        let to_envelope = |(fence_number, fence)| {
            Envelope::internal(
                CommandId {
                    lease: LeaseId(0),
                    sequence: fence_number,
                },
                IndexCommand::Fence {
                    fence_number,
                    fence,
                },
            )
        };
        object_group.apply_commands(&fences.into_iter().map(to_envelope).collect::<Vec<_>>())?;
        self.apply_commands(&[ClusterCommand::FenceDone {
            group: OBJECT_GROUP_ID,
            fence_number: last_fence_number,
        }])
        .map(drop)
    }

    /// Makes all applied entries durable.
    pub fn checkpoint(&self) -> io::Result<()> {
        self.applied_state
            .state_machine
            .tables()
            .checkpoint()
            .map_err(io::Error::other)
    }

    /// Measures the time to refresh the in-memory cluster map and config from the tables. Each
    /// replica does that after every log entry of group 0.
    pub fn measure_view_refresh(&self) -> io::Result<Duration> {
        let started_at = Instant::now();
        self.leader_state.local_view().map_err(io::Error::other)?;
        Ok(started_at.elapsed())
    }

    /// Runs a query as the leader would, and measures it.
    pub fn query(&self, query: ClusterQuery) -> io::Result<MeasuredResponse<ClusterResponse>> {
        let run_query = |table: &dyn Table, applied_index: u64| {
            MeasuredResponse::measure(table, |table| {
                self.leader_state
                    .evaluate_query(table, applied_index, query)
            })
        };
        self.applied_state
            .state_machine
            .read(run_query)
            .map_err(io::Error::other)
    }

    /// Records a storage node's heartbeat as if it arrived `leader_uptime` after the start of
    /// leadership. Returns the heartbeat's encoded size.
    pub fn record_heartbeat(
        &self,
        heartbeat: Heartbeat,
        leader_uptime: Duration,
    ) -> io::Result<u64> {
        let encoded_bytes = encode(&heartbeat).map_err(io::Error::other)?.len() as u64;
        let received_at = self.leadership_started_at + leader_uptime;
        let last_heartbeat = LastHeartbeat {
            received_at,
            last_serving_at: Some(received_at),
            poisoned_disks: heartbeat.poisoned_disks,
            repair: heartbeat.repair,
            gc: heartbeat.gc,
            scrub: heartbeat.scrub,
            disk_statuses: heartbeat.disks,
            offline_disks: heartbeat.offline_disks,
            disk_metrics: heartbeat.disk_metrics,
            clock_reading: Some((heartbeat.clock_ms, received_at)),
        };
        self.leader_state
            .node_heartbeats
            .lock()
            .insert(heartbeat.node, last_heartbeat);
        Ok(encoded_bytes)
    }

    /// Runs the failure detector once, `leader_uptime` after the start of leadership. Returns the
    /// commands that it would propose, and the time taken.
    pub fn run_failure_detector(
        &self,
        leader_uptime: Duration,
    ) -> io::Result<(Vec<ClusterCommand>, Duration)> {
        let timeouts = HeartbeatTimeouts {
            down_timeout: Duration::from_millis(NODE_DOWN_AFTER_MS),
            out_timeout: Some(Duration::from_millis(NODE_OUT_AFTER_MS)),
            lease_timeout: None,
        };
        let view = self.leader_state.local_view().map_err(io::Error::other)?;
        let started_at = Instant::now();
        let heartbeats = self.leader_state.node_heartbeats.lock();
        let commands = detect(
            &view.map,
            &heartbeats,
            self.leadership_started_at,
            self.leadership_started_at + leader_uptime,
            timeouts,
        );
        Ok((commands, started_at.elapsed()))
    }
}

/// The state machine of an `ObjectGroup` or `ClusterGroup`, and its position in the simulated log.
struct AppliedState {
    state_machine: StateMachine,
    last_applied_log_id: Option<LogId>,
}

impl AppliedState {
    fn open(group: MetaGroupId, tables: GroupTables, dir: &Path) -> io::Result<Self> {
        let state_machine = StateMachine::open(group, tables, dir).map_err(io::Error::other)?;
        let last_applied_log_id = state_machine
            .last_applied_log_id()
            .map_err(io::Error::other)?;
        Ok(Self {
            state_machine,
            last_applied_log_id,
        })
    }

    /// Applies commands as log entries, and returns the time taken. The new entries continue from
    /// the last applied entry, in the same term.
    fn apply_envelopes(&mut self, envelopes: &[impl Serialize]) -> io::Result<Duration> {
        let entries = envelopes.chunks(COMMANDS_PER_ENTRY).map(|entry_envelopes| {
            let mut batch_builder = BatchBuilder::new();
            for envelope in entry_envelopes {
                if !batch_builder.try_push(&encode(envelope).map_err(io::Error::other)?) {
                    return Err(io::Error::other(
                        "the commands exceed the maximum log entry size",
                    ));
                }
            }
            let (leader_id, last_index) = self
                .last_applied_log_id
                .map_or((CommittedLeaderId::new(1, 1), 0), |log_id| {
                    (log_id.leader_id, log_id.index)
                });
            let log_id = LogId::new(leader_id, last_index + 1);
            self.last_applied_log_id = Some(log_id);
            Ok(Entry {
                log_id,
                payload: EntryPayload::Normal(batch_builder.build()),
            })
        });
        let entries = entries.collect::<io::Result<Vec<_>>>()?;
        let started_at = Instant::now();
        let replies = self
            .state_machine
            .tables()
            .apply_entries(entries)
            .map_err(io::Error::other)?;
        let elapsed = started_at.elapsed();
        replies.into_iter().try_for_each(ensure_none_rejected)?;
        Ok(elapsed)
    }
}

/// Fails if any command was rejected, since that would invalidate the measurement.
fn ensure_none_rejected(replies: Replies) -> io::Result<()> {
    match replies {
        Replies::None => Ok(()),
        Replies::Index(replies) => replies
            .into_iter()
            .try_for_each(|reply| reply.map(drop))
            .map_err(io::Error::other),
        Replies::Cluster(replies) => replies
            .into_iter()
            .try_for_each(|(reply, _)| reply.map(drop))
            .map_err(io::Error::other),
    }
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, TableError> {
    postcard::to_stdvec(value).map_err(|error| TableError::Store(error.to_string()))
}
