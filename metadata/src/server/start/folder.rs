//! A replica's folder, as its start finds it: whose it is, the log, the tables, and whether they fit each other.

use crate::raft::{Machine, Tables, tables_folder};
use crate::raft_types::LogId;
use crate::server::start::error::StartError;
use crate::store::{Database, Identity, IdentityError, LogStore, StoreError, Writer};
use crate::table::TableError;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tenfour_types::MetaGroupId;

/// A replica's folder, open.
pub(in crate::server) struct ReplicaFolder {
    pub(in crate::server) identity: Identity,
    pub(in crate::server) database: Arc<Database>,
    pub(in crate::server) writer: Writer,
    /// Those of the founding, and those that have come by splits and begun here.
    pub(in crate::server) groups: Vec<OpenGroup>,
    /// Those that it has no more.
    pub(in crate::server) left: BTreeSet<u16>,
}

/// The log and the tables of a group.
pub(in crate::server) struct OpenGroup {
    pub(in crate::server) group: MetaGroupId,
    pub(in crate::server) log: LogStore,
    pub(in crate::server) machine: Machine,
    /// The last entry that was applied to the tables.
    pub(in crate::server) applied: Option<LogId>,
}

impl ReplicaFolder {
    /// `damaged_kept`: the groups whose tables are taken although they are damaged. Blocks.
    pub(in crate::server) fn open(
        folder: &Path,
        wanted: Identity,
        damaged_kept: &BTreeSet<MetaGroupId>,
    ) -> Result<Self, StartError> {
        tenfour_metadata_client::folder::create(folder)?;
        let log_folder = folder.join("log");
        let known = Identity::read(folder, &wanted)?;
        if known.is_some() && !log_folder.join("db").exists() {
            return Err(IdentityError::LostStore { folder: folder.to_owned() }.into());
        }
        let database = Arc::new(Database::open(&log_folder)?);
        let identity = match known {
            Some(known) => {
                known.check_store(folder, &database)?;
                known
            }
            None => wanted.create(folder, &database)?,
        };
        let mut loaded = database.load()?;
        let writer = Writer::start(Arc::clone(&database))?;
        let mut groups = Vec::new();
        // One that came by a split has begun once it has a vote.
        let has_begun = |group: &&u16| loaded.get(*group).is_some_and(|found| found.vote.is_some());
        let later = loaded.keys().filter(|group| **group > identity.index_groups).filter(has_begun);
        let numbers: Vec<u16> = (0..=identity.index_groups).chain(later.copied()).collect();
        // One that has come back has tables again, or a log: it may have acknowledged what is in that, whatever became of the tables.
        let has_left = |group: &u16| {
            let Some(found) = loaded.get(group) else { return false };
            let is_empty = || {
                let has_log = found.last.is_some() || found.purged.is_some();
                !has_log && !tables_folder(folder, *group).exists()
            };
            found.left.is_some_and(|left| !left.is_clear || is_empty())
        };
        let (left, numbers): (BTreeSet<u16>, BTreeSet<u16>) = numbers.into_iter().partition(has_left);
        for group in numbers.into_iter().map(MetaGroupId) {
            let found = loaded.remove(&group.0).unwrap_or_default();
            let damaged = |why| StartError::DamagedTables { group, folder: folder.to_owned(), why };
            let opened = open_tables(group, &database, folder, found.purged);
            let (machine, applied) = opened.map_err(|error| match error {
                StartError::Table(TableError::Damaged(why) | TableError::Corrupt(why)) if group.0 > 0 => {
                    damaged(why)
                }
                error => error,
            })?;
            if let Some(why) = machine.tables().damage().filter(|_| !damaged_kept.contains(&group)) {
                return Err(damaged(why));
            }
            let log = LogStore::new(group.0, Arc::clone(&database), writer.clone(), found);
            groups.push(OpenGroup { group, log, machine, applied });
        }
        Ok(Self { identity, database, writer, groups, left })
    }
}

/// The tables of a group, on which its log goes on, and the last entry that was applied to them. Blocks.
fn open_tables(
    group: MetaGroupId,
    database: &Arc<Database>,
    folder: &Path,
    purged: Option<LogId>,
) -> Result<(Machine, Option<LogId>), StartError> {
    let machine = Machine::open(group, Tables::open(group.0, database, folder)?, folder)?;
    let applied = machine.last_applied()?;
    if applied.map(|id| id.index) >= purged.map(|id| id.index) {
        return Ok((machine, applied));
    }
    let what = "they are older than what is left of the log";
    Err(match group.0 {
        0 => {
            StoreError::Damaged { folder: folder.to_owned(), what: format!("the tables of group 0: {what}") }
                .into()
        }
        _ => TableError::Damaged(what.to_owned()).into(),
    })
}
