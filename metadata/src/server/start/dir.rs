//! Opens a metadata replica's data directory at startup. Checks that the directory belongs to this
//! replica, opens each Raft group's log and tables, and verifies that the two are consistent.

use crate::raft::{GroupTables, StateMachine, tables_dir};
use crate::raft_types::LogId;
use crate::server::start::error::StartError;
use crate::store::{IdentityError, LogDatabase, LogStore, ReplicaIdentity, StoreError, Writer};
use crate::table::TableError;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tenfour_types::MetaGroupId;

pub(in crate::server) struct ReplicaDirectory {
    pub(in crate::server) identity: ReplicaIdentity,
    pub(in crate::server) database: Arc<LogDatabase>,
    pub(in crate::server) log_writer: Writer,
    /// The Raft groups that this replica hosts. A group created by a split is included only once it
    /// has started on this replica.
    pub(in crate::server) groups: Vec<GroupStorage>,
    /// The groups that have moved off this replica.
    pub(in crate::server) departed_group_ids: BTreeSet<u16>,
}

/// A group's log and tables.
pub(in crate::server) struct GroupStorage {
    pub(in crate::server) group_id: MetaGroupId,
    pub(in crate::server) log_store: LogStore,
    pub(in crate::server) state_machine: StateMachine,
    /// The last entry applied to the tables.
    pub(in crate::server) last_applied: Option<LogId>,
}

impl ReplicaDirectory {
    /// Opens the directory, using blocking I/O. Damaged tables are an error, except for the groups
    /// in `tolerated_damaged_group_ids`.
    pub(in crate::server) fn open(
        dir: &Path,
        expected_identity: ReplicaIdentity,
        tolerated_damaged_group_ids: &BTreeSet<MetaGroupId>,
    ) -> Result<Self, StartError> {
        tenfour_metadata_client::dir::create_durably(dir)?;
        let log_dir = dir.join("log");
        let stored_identity = ReplicaIdentity::read_and_check(dir, &expected_identity)?;
        if stored_identity.is_some() && !log_dir.join("db").exists() {
            return Err(IdentityError::LogStoreMissing {
                dir: dir.to_owned(),
            }
            .into());
        }
        let database = Arc::new(LogDatabase::open(&log_dir)?);
        let identity = match stored_identity {
            Some(stored_identity) => {
                stored_identity.check_log_store(dir, &database)?;
                stored_identity
            }
            None => expected_identity.create(dir, &database)?,
        };
        let mut log_states = database.recover_logs()?;
        let log_writer = Writer::start(Arc::clone(&database))?;
        let mut groups = Vec::new();
        // A group created by a split counts as started once its Raft vote has been persisted.
        let has_started = |group_id: &&u16| {
            log_states
                .get(*group_id)
                .is_some_and(|log_state| log_state.vote.is_some())
        };
        let split_group_ids = log_states
            .keys()
            .filter(|group_id| **group_id > identity.object_group_count)
            .filter(has_started);
        let group_ids: Vec<u16> = (0..=identity.object_group_count)
            .chain(split_group_ids.copied())
            .collect();
        // A departure record is written when a group moves off this replica. The record remains if
        // the group later moves back. The group has moved back if its old data was cleaned up and
        // it has tables or a log again. A log without tables is enough, because the replica may
        // have acknowledged entries in that log.
        let has_moved_away = |group_id: &u16| {
            let Some(log_state) = log_states.get(group_id) else {
                return false;
            };
            let has_no_local_data = || {
                let has_log = log_state.last_log_id.is_some() || log_state.last_purged.is_some();
                !has_log && !tables_dir(dir, *group_id).exists()
            };
            log_state
                .departure
                .is_some_and(|departure| !departure.is_cleaned_up || has_no_local_data())
        };
        let (departed_group_ids, hosted_group_ids): (BTreeSet<u16>, BTreeSet<u16>) =
            group_ids.into_iter().partition(has_moved_away);
        for group_id in hosted_group_ids.into_iter().map(MetaGroupId) {
            let log_state = log_states.remove(&group_id.0).unwrap_or_default();
            let damaged_tables_error = |reason| StartError::DamagedTables {
                group: group_id,
                dir: dir.to_owned(),
                reason,
            };
            let open_result = open_state_machine(group_id, &database, dir, log_state.last_purged);
            let (state_machine, last_applied) =
                open_result.map_err(|error| match error {
                    StartError::Table(
                        TableError::Damaged(reason) | TableError::Corrupt(reason),
                    ) if group_id.0 > 0 => damaged_tables_error(reason),
                    error => error,
                })?;
            if let Some(reason) = state_machine
                .tables()
                .repairable_damage()
                .filter(|_| !tolerated_damaged_group_ids.contains(&group_id))
            {
                return Err(damaged_tables_error(reason));
            }
            let log_store = LogStore::new(
                group_id.0,
                Arc::clone(&database),
                log_writer.clone(),
                log_state,
            );
            groups.push(GroupStorage {
                group_id,
                log_store,
                state_machine,
                last_applied,
            });
        }
        Ok(Self {
            identity,
            database,
            log_writer,
            groups,
            departed_group_ids,
        })
    }
}

/// Opens a group's state machine, and checks that the log still holds every entry that has not been
/// applied. Also returns the id of the last applied entry. Uses blocking I/O.
fn open_state_machine(
    group_id: MetaGroupId,
    database: &Arc<LogDatabase>,
    dir: &Path,
    last_purged: Option<LogId>,
) -> Result<(StateMachine, Option<LogId>), StartError> {
    let state_machine =
        StateMachine::open(group_id, GroupTables::open(group_id.0, database, dir)?, dir)?;
    let last_applied = state_machine.last_applied_log_id()?;
    if last_applied.map(|id| id.index) >= last_purged.map(|id| id.index) {
        return Ok((state_machine, last_applied));
    }
    let reason = "the tables are older than the start of the retained log";
    Err(match group_id.0 {
        0 => StoreError::Damaged {
            dir: dir.to_owned(),
            reason: format!("in the tables of metadata group 0, {reason}"),
        }
        .into(),
        _ => TableError::Damaged(reason.to_owned()).into(),
    })
}
