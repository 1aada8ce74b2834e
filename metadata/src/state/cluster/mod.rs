//! State machine of the cluster configuration group (group 0): cluster identity, map, buckets,
//! users and leases.
//!
//! A change that affects the other metadata groups appends fences: records, numbered without gaps,
//! that each of those groups commits in order. The server withholds the reply until every group has
//! committed the change's fences, so a caller that has the reply may rely on the change everywhere.

mod backups;
mod bootstrap_mark;
mod buckets;
mod config;
mod entries;
mod fences;
mod growth;
mod identities;
mod locations;
mod map;
mod moving;
mod nodes;
mod owners;
mod replaced;
mod restored;
mod settings;
mod shares;
mod splitting;
mod users;

pub use backups::{backup_series, backups, last_backup_before_restore, restore_series};
pub use config::{cluster_config, cluster_config_after, config_page, config_slots, config_updates};
pub use fences::{pending_fences, resume_fences};
pub use growth::{rebalance_rate, removed_ids, was_removed};
pub use locations::locations;
pub use restored::prepare_restored_state;
pub use splitting::splits;

use super::keys::{self, tag};
use super::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{
    BucketSettings, ClusterCommand, ClusterRejection, ClusterReply, ClusterSuccess, ConfigKey,
    StateMark, User,
};
use tenfour_metadata_client::api::index::Fence;
use tenfour_placement::ClusterMap;
use tenfour_types::limits::KEY_SLOTS;
use tenfour_types::{ClusterId, CommandId, ConfigVersion, LeaseId, Level, MetaGroupId};

/// Number of command ids whose replies are kept for deduplication.
const REPLIES_MAX: u64 = 4096;

/// Outcome of a cluster command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterOutcome {
    pub reply: ClusterReply,
    /// The reply must be held back until every other metadata group has committed all fences up to
    /// this number; 0 for none.
    pub awaited_fence: u64,
}

/// Applies a command. A command with an id is applied at most once: a retry gets the original reply
/// (the last 4,096 ids are kept).
pub fn apply_cluster(
    table: &mut dyn TableMut,
    id: Option<CommandId>,
    command: &ClusterCommand,
) -> Result<ClusterOutcome, TableError> {
    if let Some(id) = id
        && let Some(recorded_outcome) = rows::get(table, Space::Replies, &keys::command(id))?
    {
        return Ok(recorded_outcome);
    }
    let mut cluster = ClusterTxn::load(table)?;
    let counters_before = cluster.counters;
    let reply = cluster.apply_command(command)?;
    if reply.is_err() {
        // A rejection reveals state whose fences may not have reached every group yet.
        cluster.wait_for_all_fences();
    }
    let outcome = ClusterOutcome {
        reply,
        awaited_fence: cluster.awaited_fence,
    };
    if let Some(id) = id {
        cluster.record_reply(id, &outcome)?;
    }
    if cluster.counters != counters_before {
        cluster.counters.save(cluster.table)?;
    }
    Ok(outcome)
}

/// The part of `ClusterStatus` that comes from group 0's tables. The server adds the last-heard
/// times.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterOverview {
    /// `None` before bootstrap.
    pub cluster: Option<ClusterId>,
    pub index_groups: Vec<MetaGroupId>,
    /// Live leases and their holders.
    pub leases: Vec<(LeaseId, String)>,
    /// Metadata groups that have not committed the newest fence.
    pub groups_with_pending_fences: Vec<MetaGroupId>,
    pub last_fence: u64,
    /// The last fence that each of metadata groups 1..n has committed.
    pub committed_fences: Vec<(MetaGroupId, u64)>,
    /// Identifies this metadata state to the nodes.
    pub state_mark: Option<StateMark>,
    /// The feature level, which determines what may be sent and stored.
    pub level: Level,
    /// Number of the last scrub request; 0 if there has been none.
    pub last_scrub_request: u64,
    /// Cluster time in milliseconds since the Unix epoch; 0 if never set.
    pub time_ms: u64,
}

/// Returns the cluster's identity, leases and fence progress.
pub fn cluster_overview(table: &dyn Table) -> Result<ClusterOverview, TableError> {
    let index_groups: Vec<MetaGroupId> = (1..=splitting::group_count(table)?)
        .map(MetaGroupId)
        .collect();
    let last_fence = Counters::load(table)?.fence;
    let last_committed = |&group: &MetaGroupId| Ok((group, fences::last_committed(table, group)?));
    let fences_done = index_groups
        .iter()
        .map(last_committed)
        .collect::<Result<Vec<_>, TableError>>()?;
    let fences_pending = fences_done
        .iter()
        .filter(|(_, last_committed)| *last_committed < last_fence)
        .map(|(group, _)| *group)
        .collect();
    let mut leases = Vec::new();
    for_each_row(table, tag::LEASE_HOLDER, |key, holder: String| {
        leases.push((LeaseId(parse_key_number(key)?), holder));
        Ok(())
    })?;
    let cluster = ClusterIdentity::load(table)?.map(|identity| identity.cluster);
    let (state_mark, level, scrub) = (
        bootstrap_mark::load(table)?,
        cluster_level(table)?,
        last_scrub_request(table)?,
    );
    let time_ms = settings::cluster_time_ms(table)?;
    Ok(ClusterOverview {
        cluster,
        index_groups,
        leases,
        groups_with_pending_fences: fences_pending,
        last_fence,
        committed_fences: fences_done,
        state_mark,
        level,
        last_scrub_request: scrub,
        time_ms,
    })
}

pub fn cluster_level(table: &dyn Table) -> Result<Level, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::LEVEL))?.unwrap_or_default())
}

/// Returns the current map.
pub fn cluster_map(table: &dyn Table) -> Result<Arc<ClusterMap>, TableError> {
    Ok(Arc::new(map::load(table)?))
}

/// State for applying one command to the tables.
struct ClusterTxn<'a> {
    table: &'a mut dyn TableMut,
    counters: Counters,
    awaited_fence: u64,
    level: Level,
    /// Entries written since the last config version.
    changed_keys: BTreeSet<ConfigKey>,
}

impl<'a> ClusterTxn<'a> {
    fn load(table: &'a mut dyn TableMut) -> Result<Self, TableError> {
        let (counters, level) = (Counters::load(table)?, cluster_level(table)?);
        Ok(Self {
            table,
            counters,
            awaited_fence: 0,
            level,
            changed_keys: BTreeSet::new(),
        })
    }

    fn apply_command(&mut self, command: &ClusterCommand) -> Result<ClusterReply, TableError> {
        if let ClusterCommand::Bootstrap {
            cluster,
            index_groups,
            root,
        } = command
        {
            return self.bootstrap(*cluster, *index_groups, root.as_ref());
        }
        if let ClusterCommand::RaiseLevel { level } = command {
            return self.raise_level(*level);
        }
        if ClusterIdentity::load(self.table)?.is_none() {
            return Ok(Err(ClusterRejection::WrongBootstrapState));
        }
        match command {
            ClusterCommand::Bootstrap { .. } | ClusterCommand::RaiseLevel { .. } => {
                Ok(Err(ClusterRejection::WrongBootstrapState))
            }
            ClusterCommand::RegisterNode {
                node,
                endpoints,
                rack,
                disks,
            } => nodes::register(self, *node, endpoints, rack, disks),
            ClusterCommand::SetNodeState { node, state } => {
                nodes::set_node_state(self, *node, *state)
            }
            ClusterCommand::PoisonDisk { disk } => nodes::poison(self, *disk),
            ClusterCommand::BuildGroups { count } => map::build_groups(self, *count),
            ClusterCommand::CreateBucket {
                name,
                owner,
                created_ms,
            } => buckets::create(self, name, owner, *created_ms, &BucketSettings::default()),
            ClusterCommand::CreateBucketWithSettings {
                name,
                owner,
                created_ms,
                settings,
            } => buckets::create(self, name, owner, *created_ms, settings),
            ClusterCommand::ChangeBucket { bucket, change } => {
                buckets::change_settings(self, *bucket, change)
            }
            ClusterCommand::ChangeIdentities { change } => identities::change(self, change),
            ClusterCommand::DistributeQuota {
                bucket,
                quota,
                revision,
                shares,
            } => buckets::allocate_quota(self, *bucket, *quota, *revision, shares),
            ClusterCommand::SetTime { now_ms } => settings::set_time(self, *now_ms),
            ClusterCommand::CloseBucket { bucket } => buckets::close(self, *bucket),
            ClusterCommand::FinishCloseBucket {
                bucket,
                round,
                is_empty,
            } => buckets::finish_close(self, *bucket, *round, *is_empty),
            ClusterCommand::PutUser { user } => self.put_user(user),
            ClusterCommand::RemoveUser { access_key } => self.remove_user(access_key),
            ClusterCommand::GrantLease { holder } => self.grant_lease(holder),
            ClusterCommand::EndLease { lease } => self.end_lease(*lease),
            ClusterCommand::FenceDone { group, number } => {
                fences::mark_committed(self, *group, *number)
            }
            ClusterCommand::ReplaceDisk { node, disk } => {
                replaced::assign_replacement_id(self, *node, *disk)
            }
            ClusterCommand::SlotsRepaired { disk, epoch, slots } => {
                map::mark_slots_repaired(self, *disk, *epoch, slots)
            }
            ClusterCommand::SetStateMark {
                expected_mark: replaces,
                state_mark,
            } => bootstrap_mark::set_mark(self, *replaces, *state_mark),
            ClusterCommand::StartBackup {
                last_known_number: after,
            } => backups::start(self, *after),
            ClusterCommand::FinishBackup { backup } => backups::finish(self, backup),
            ClusterCommand::StartFullBackup {
                last_known_number: after,
            } => backups::start_full(self, *after),
            ClusterCommand::FinishSeriesBackup(finished_backup) => {
                backups::finish_in_series(self, finished_backup)
            }
            ClusterCommand::Scrub => self.request_scrub(),
            ClusterCommand::AdmitNodes { nodes } => growth::admit(self, nodes),
            ClusterCommand::DrainNode { node } => growth::drain(self, *node),
            ClusterCommand::ReplaceNode { from, to } => growth::replace(self, *from, *to),
            ClusterCommand::RemoveNode { node } => growth::remove(self, *node),
            ClusterCommand::MoveSlots { epoch, moves } => growth::move_slots(self, *epoch, moves),
            ClusterCommand::CloseNode { node } => growth::close(self, *node),
            ClusterCommand::SetRebalanceRate { rate } => growth::set_rebalance_rate(self, rate),
            ClusterCommand::SplitGroup { group } => splitting::start(self, *group),
            ClusterCommand::GroupCopied {
                group,
                replica,
                has_copy,
            } => splitting::set_has_copy(self, *group, *replica, *has_copy),
            ClusterCommand::DivideGroup { group, voters } => {
                splitting::divide(self, *group, voters)
            }
            ClusterCommand::SplitDone { group } => splitting::finish(self, *group),
            ClusterCommand::CancelSplit => splitting::cancel(self),
            ClusterCommand::SetSplitThreshold { objects } => {
                splitting::set_objects_max(self, *objects)
            }
            ClusterCommand::MoveGroup { group, from, to } => {
                moving::start(self, *group, *from, *to)
            }
            ClusterCommand::GroupLocated {
                group,
                replicas,
                membership_index: since,
            } => locations::record_location(self, *group, replicas, *since),
            ClusterCommand::CancelMove => moving::cancel(self),
            ClusterCommand::SpreadGroups { is_enabled } => {
                locations::set_auto_balance(self, *is_enabled)
            }
            ClusterCommand::SetNodeLosses { node_losses } => {
                map::set_node_losses(self, *node_losses)
            }
        }
    }

    fn bootstrap(
        &mut self,
        cluster: ClusterId,
        index_groups: u16,
        root: Option<&User>,
    ) -> Result<ClusterReply, TableError> {
        match ClusterIdentity::load(self.table)? {
            Some(existing) if existing.cluster == cluster => return Ok(Ok(ClusterSuccess::Done)),
            Some(_) => return Ok(Err(ClusterRejection::WrongBootstrapState)),
            None => {}
        }
        if !(1..=KEY_SLOTS).contains(&index_groups) {
            return Ok(Err(ClusterRejection::InvalidGroupCount));
        }
        let identity = ClusterIdentity {
            cluster,
            index_groups,
        };
        rows::put(
            self.table,
            Space::State,
            keys::state(tag::IDENTITY),
            &identity,
        )?;
        self.append_fence(&Fence::Slots(identity.slots()))?;
        self.changed_keys.insert(ConfigKey::Slots);
        if let Some(user) = root {
            self.save_user(user)?;
        }
        self.bump_config_version()?;
        Ok(Ok(ClusterSuccess::Done))
    }

    /// Also bumps the config version, because config watchers pick up the level with it.
    fn raise_level(&mut self, level: Level) -> Result<ClusterReply, TableError> {
        if level > self.level {
            let was_tracking_entries = self.tracks_entries();
            self.level = level;
            rows::put(self.table, Space::State, keys::state(tag::LEVEL), &level)?;
            if self.tracks_entries() && !was_tracking_entries {
                self.count_entries()?;
                buckets::index_all(self)?;
            }
            if ClusterIdentity::load(self.table)?.is_some() {
                self.bump_config_version()?;
                let _epoch = map::apply_level(self)?;
            }
        }
        Ok(Ok(ClusterSuccess::Done))
    }

    /// Requests a scrub. Needs no fence: nodes learn of it from heartbeat responses.
    fn request_scrub(&mut self) -> Result<ClusterReply, TableError> {
        let request_number = last_scrub_request(self.table)? + 1;
        rows::put(
            self.table,
            Space::State,
            keys::state(tag::SCRUB),
            &request_number,
        )?;
        Ok(Ok(ClusterSuccess::Scrub(request_number)))
    }

    fn grant_lease(&mut self, holder: &str) -> Result<ClusterReply, TableError> {
        for previous_lease in self.leases_of(holder)? {
            self.remove_lease(previous_lease)?;
        }
        self.counters.lease += 1;
        let lease = LeaseId(self.counters.lease);
        let key = keys::state_number(tag::LEASE_HOLDER, lease.0);
        rows::put(self.table, Space::State, key, &holder)?;
        self.append_fence(&Fence::LeaseGranted(lease))?;
        Ok(Ok(ClusterSuccess::Lease(lease)))
    }

    /// Returns the holder's live leases. An empty holder name matches none.
    fn leases_of(&self, holder: &str) -> Result<Vec<LeaseId>, TableError> {
        let mut leases = Vec::new();
        if !holder.is_empty() {
            for_each_row(
                self.table,
                tag::LEASE_HOLDER,
                |key, stored_holder: String| {
                    if stored_holder == holder {
                        leases.push(LeaseId(parse_key_number(key)?));
                    }
                    Ok(())
                },
            )?;
        }
        Ok(leases)
    }

    fn end_lease(&mut self, lease: LeaseId) -> Result<ClusterReply, TableError> {
        let key = keys::state_number(tag::LEASE_HOLDER, lease.0);
        if self.table.get(Space::State, &key)?.is_none() {
            return Ok(Err(ClusterRejection::NoSuchLease));
        }
        self.remove_lease(lease)?;
        Ok(Ok(ClusterSuccess::Done))
    }

    fn remove_lease(&mut self, lease: LeaseId) -> Result<(), TableError> {
        self.table.remove(
            Space::State,
            &keys::state_number(tag::LEASE_HOLDER, lease.0),
        );
        self.append_fence(&Fence::LeaseEnded(lease))
    }

    /// Bumps the config version after a change to buckets or users, and sends it to every group in
    /// a fence.
    fn bump_config_version(&mut self) -> Result<(), TableError> {
        self.counters.config.0 += 1;
        self.log_changed_entries()?;
        self.append_fence(&Fence::Config(self.counters.config))
    }

    /// Appends a fence; the reply waits for it.
    fn append_fence(&mut self, fence: &Fence) -> Result<(), TableError> {
        self.counters.fence += 1;
        self.awaited_fence = self.counters.fence;
        rows::put(
            self.table,
            Space::State,
            keys::state_number(tag::FENCE, self.counters.fence),
            fence,
        )
    }

    /// Records a reply, and evicts the oldest beyond `REPLIES_MAX`.
    fn record_reply(&mut self, id: CommandId, outcome: &ClusterOutcome) -> Result<(), TableError> {
        let number = self.counters.replies;
        self.counters.replies += 1;
        rows::put(self.table, Space::Replies, keys::command(id), outcome)?;
        self.table.put(
            Space::State,
            keys::state_number(tag::REPLY_ORDER, number),
            keys::command(id),
        );
        if let Some(oldest_number) = number.checked_sub(REPLIES_MAX) {
            let key = keys::state_number(tag::REPLY_ORDER, oldest_number);
            if let Some(evicted_key) = self.table.get(Space::State, &key)? {
                self.table.remove(Space::Replies, &evicted_key);
            }
            self.table.remove(Space::State, &key);
        }
        Ok(())
    }
}

fn last_scrub_request(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::SCRUB))?.unwrap_or(0))
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ClusterIdentity {
    cluster: ClusterId,
    index_groups: u16,
}

impl ClusterIdentity {
    fn load(table: &dyn Table) -> Result<Option<Self>, TableError> {
        rows::get(table, Space::State, &keys::state(tag::IDENTITY))
    }
    /// Returns the initial round-robin assignment of key slots to groups.
    fn slots(&self) -> Vec<MetaGroupId> {
        (0..KEY_SLOTS)
            .map(|slot| MetaGroupId(slot % self.index_groups + 1))
            .collect()
    }
}

/// The last value allocated from each sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Counters {
    config: ConfigVersion,
    bucket: u64,
    lease: u64,
    fence: u64,
    closing_round: u64,
    replies: u64,
}

impl Counters {
    fn load(table: &dyn Table) -> Result<Self, TableError> {
        Ok(rows::get(table, Space::State, &keys::state(tag::COUNTERS))?.unwrap_or_default())
    }
    fn save(self, table: &mut dyn TableMut) -> Result<(), TableError> {
        rows::put(table, Space::State, keys::state(tag::COUNTERS), &self)
    }
}

/// Calls `visit` for every row with this tag.
fn for_each_row<T: serde::de::DeserializeOwned>(
    table: &dyn Table,
    tag: u8,
    mut visit: impl FnMut(&[u8], T) -> Result<(), TableError>,
) -> Result<(), TableError> {
    rows::scan_prefix(table, Space::State, &[tag], &[tag], &mut |key, value| {
        visit(key, rows::decode(value)?)?;
        Ok(ScanControl::Continue)
    })
}

/// Parses the number in a row's key.
fn parse_key_number(key: &[u8]) -> Result<u64, TableError> {
    let number = key
        .get(1..)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u64::from_be_bytes);
    number.ok_or_else(|| TableError::Corrupt("invalid key of a numbered row".into()))
}
