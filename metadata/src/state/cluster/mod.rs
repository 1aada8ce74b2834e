//! State machine of the cluster configuration group (group 0). It holds the cluster's identity, the
//! cluster map, buckets, users and the gateways' leases. A lease is a gateway's session with the
//! metadata service.
//!
//! Group 0 propagates a change to the other groups through a queue of numbered records (*fences*),
//! which each group commits in order. The server withholds the reply until every group has
//! committed the change's fences. Once a caller has the reply, the change is therefore in effect in
//! every group.

mod backups;
mod bootstrap_mark;
mod buckets;
mod caches;
mod claims;
mod config;
mod entries;
mod fences;
mod growth;
mod hosts;
mod identities;
mod jobs;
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

pub use backups::{
    last_backup_before_restore, load_backup_catalog, load_backup_series, reset_series_after_restore,
};
pub use claims::{load_claim_serials, load_node_claim};
pub use config::{
    cluster_config, cluster_config_from_base, config_page, config_updates, key_slots_batch,
};
pub use fences::{pending_fences, resume_fence_forwarding};
pub use growth::{load_rebalance_rate, removed_ids, was_any_id_removed};
pub use hosts::HostRegistry;
pub use jobs::load_job_settings;
pub use locations::load_locations;
pub use restored::prepare_restored_state;
pub use splitting::load_split_status;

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

/// Number of recent commands whose replies are kept, so that a retried command is not applied
/// twice.
const RECORDED_REPLIES_MAX: u64 = 4096;

/// Outcome of a cluster command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterOutcome {
    pub reply: ClusterReply,
    /// The reply must be held back until every other metadata group has committed all fences up to
    /// this number. 0 means that the reply need not wait.
    pub awaited_fence_number: u64,
}

/// Applies a command to group 0's tables. A command with an id is applied at most once: a retry
/// gets the original reply. Replies are kept for the last `RECORDED_REPLIES_MAX` ids.
pub fn apply_cluster_command(
    table: &mut dyn TableMut,
    command_id: Option<CommandId>,
    command: &ClusterCommand,
) -> Result<ClusterOutcome, TableError> {
    if let Some(command_id) = command_id
        && let Some(recorded_outcome) =
            rows::get(table, Space::Replies, &keys::encode_command_id(command_id))?
    {
        return Ok(recorded_outcome);
    }
    let mut txn = ClusterTxn::load(table)?;
    let counters_before = txn.counters;
    let reply = txn.apply_command(command)?;
    if reply.is_err() {
        // A rejection may be caused by an earlier change that has not reached every group yet.
        // Withhold the rejection until all groups have that change, so that the caller can assume
        // that the change is in effect.
        txn.wait_for_all_fences();
    }
    let outcome = ClusterOutcome {
        reply,
        awaited_fence_number: txn.awaited_fence_number,
    };
    if let Some(command_id) = command_id {
        txn.record_reply(command_id, &outcome)?;
    }
    if txn.counters != counters_before {
        txn.counters.save(txn.table)?;
    }
    Ok(outcome)
}

/// The part of `ClusterStatus` that comes from group 0's tables. The server adds the data from the
/// storage nodes' heartbeats.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterOverview {
    /// `None` before bootstrap.
    pub cluster_id: Option<ClusterId>,
    pub object_groups: Vec<MetaGroupId>,
    /// Active leases, each with its holder's name.
    pub leases: Vec<(LeaseId, String)>,
    /// Metadata groups that have not committed the newest fence.
    pub groups_with_pending_fences: Vec<MetaGroupId>,
    pub last_fence_number: u64,
    /// The number of the last fence that each object metadata group (1..n) has committed.
    pub committed_fence_numbers: Vec<(MetaGroupId, u64)>,
    /// A random id that changes when the metadata is reset or restored. Storage nodes use it to
    /// detect those events.
    pub state_mark: Option<StateMark>,
    /// The cluster feature level, which determines the message and storage formats that may be
    /// used.
    pub feature_level: Level,
    /// Sequence number of the last scrub request; 0 if there has been none.
    pub last_scrub_request: u64,
    /// Cluster time in milliseconds since the Unix epoch; 0 if never set.
    pub time_ms: u64,
}

/// Returns the cluster's identity, leases and fence progress.
pub fn cluster_overview(table: &dyn Table) -> Result<ClusterOverview, TableError> {
    let object_groups: Vec<MetaGroupId> = (1..=splitting::object_group_count(table)?)
        .map(MetaGroupId)
        .collect();
    let last_fence_number = ClusterCounters::load(table)?.last_fence_number;
    let read_last_committed = |&group_id: &MetaGroupId| {
        Ok((
            group_id,
            fences::last_committed_fence_number(table, group_id)?,
        ))
    };
    let committed_fence_numbers = object_groups
        .iter()
        .map(read_last_committed)
        .collect::<Result<Vec<_>, TableError>>()?;
    let groups_with_pending_fences = committed_fence_numbers
        .iter()
        .filter(|(_, last_committed)| *last_committed < last_fence_number)
        .map(|(group_id, _)| *group_id)
        .collect();
    let mut leases = Vec::new();
    for_each_row(table, tag::LEASE_HOLDER, |key, holder_name: String| {
        leases.push((LeaseId(parse_key_number(key)?), holder_name));
        Ok(())
    })?;
    let cluster_id = ClusterIdentity::load(table)?.map(|identity| identity.cluster_id);
    let state_mark = bootstrap_mark::load_mark(table)?;
    let feature_level = cluster_level(table)?;
    let last_scrub_request_number = load_scrub_request_number(table)?;
    let time_ms = settings::cluster_time_ms(table)?;
    Ok(ClusterOverview {
        cluster_id,
        object_groups,
        leases,
        groups_with_pending_fences,
        last_fence_number,
        committed_fence_numbers,
        state_mark,
        feature_level,
        last_scrub_request: last_scrub_request_number,
        time_ms,
    })
}

pub fn cluster_level(table: &dyn Table) -> Result<Level, TableError> {
    Ok(rows::get_singleton(table, tag::FEATURE_LEVEL)?.unwrap_or_default())
}

pub fn cluster_map(table: &dyn Table) -> Result<Arc<ClusterMap>, TableError> {
    Ok(Arc::new(map::load(table)?))
}

/// Working state of group 0 while it applies one command to its tables.
struct ClusterTxn<'a> {
    table: &'a mut dyn TableMut,
    counters: ClusterCounters,
    awaited_fence_number: u64,
    cluster_feature_level: Level,
    /// Keys of the config entries written since the config version was last incremented.
    changed_keys: BTreeSet<ConfigKey>,
}

impl<'a> ClusterTxn<'a> {
    fn load(table: &'a mut dyn TableMut) -> Result<Self, TableError> {
        let counters = ClusterCounters::load(table)?;
        let feature_level = cluster_level(table)?;
        Ok(Self {
            table,
            counters,
            awaited_fence_number: 0,
            cluster_feature_level: feature_level,
            changed_keys: BTreeSet::new(),
        })
    }

    fn apply_command(&mut self, command: &ClusterCommand) -> Result<ClusterReply, TableError> {
        if let ClusterCommand::Bootstrap {
            cluster,
            metadata_group_count: object_group_count,
            root_user,
        } = command
        {
            return self.bootstrap(*cluster, *object_group_count, root_user.as_ref());
        }
        if let ClusterCommand::RaiseLevel { level } = command {
            return self.raise_feature_level(*level);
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
            } => nodes::register_node(self, *node, endpoints, rack, disks),
            ClusterCommand::ClaimNode { node, claim } => claims::claim_node(self, *node, claim),
            ClusterCommand::SetNodeState { node, state } => {
                nodes::set_node_state(self, *node, *state)
            }
            ClusterCommand::PoisonDisk { disk } => nodes::poison_disk(self, *disk),
            ClusterCommand::ReturnDisks { node, disks } => nodes::return_disks(self, *node, disks),
            ClusterCommand::BuildPlacementGroups { count } => {
                map::create_placement_groups(self, *count)
            }
            ClusterCommand::CreateBucket {
                name,
                owner_access_key,
                created_ms,
            } => buckets::create(
                self,
                name,
                owner_access_key,
                *created_ms,
                &BucketSettings::default(),
            ),
            ClusterCommand::CreateBucketWithSettings {
                name,
                owner_access_key,
                created_ms,
                settings,
            } => buckets::create(self, name, owner_access_key, *created_ms, settings),
            ClusterCommand::ChangeBucket { bucket, change } => {
                buckets::change_settings(self, *bucket, change)
            }
            ClusterCommand::ChangeIdentities { change } => {
                identities::apply_identity_change(self, change)
            }
            ClusterCommand::DistributeQuota {
                bucket,
                expected_quota,
                expected_revision,
                shares,
            } => buckets::check_and_distribute_quota(
                self,
                *bucket,
                *expected_quota,
                *expected_revision,
                shares,
            ),
            ClusterCommand::SetTime { now_ms } => settings::advance_cluster_time(self, *now_ms),
            ClusterCommand::CloseBucket { bucket } => buckets::close_for_removal(self, *bucket),
            ClusterCommand::FinishCloseBucket {
                bucket,
                deletion_attempt,
                is_empty,
            } => buckets::remove_or_reopen(self, *bucket, *deletion_attempt, *is_empty),
            ClusterCommand::SetCache {
                bucket,
                expire_after_s,
                deletion_attempt,
            } => buckets::set_cache(self, *bucket, *expire_after_s, *deletion_attempt),
            ClusterCommand::PutUser { user } => self.put_user(user),
            ClusterCommand::RemoveUser { access_key } => self.remove_user(access_key),
            ClusterCommand::GrantLease { holder } => self.grant_lease(holder),
            ClusterCommand::EndLease { lease } => self.end_lease(*lease),
            ClusterCommand::FenceDone {
                group,
                fence_number,
            } => fences::mark_fences_committed(self, *group, *fence_number),
            ClusterCommand::ReplaceDisk { node, disk } => {
                replaced::assign_replacement_id(self, *node, *disk)
            }
            ClusterCommand::SlotsRepaired { disk, epoch, slots } => {
                map::mark_slots_repaired(self, *disk, *epoch, slots)
            }
            ClusterCommand::SetStateMark {
                expected_mark_id,
                state_mark,
            } => bootstrap_mark::compare_and_swap_mark(self, *expected_mark_id, *state_mark),
            ClusterCommand::StartBackup { last_known_number } => {
                backups::start_backup(self, *last_known_number)
            }
            ClusterCommand::FinishBackup { backup } => {
                backups::finish_standalone_backup(self, backup)
            }
            ClusterCommand::StartFullBackup { last_known_number } => {
                backups::start_full_backup(self, *last_known_number)
            }
            ClusterCommand::FinishSeriesBackup(finished_backup) => {
                backups::finish_backup_in_series(self, finished_backup)
            }
            ClusterCommand::RecordBackupAudit(audit) => backups::record_audit(self, audit),
            ClusterCommand::Scrub => self.request_scrub(),
            ClusterCommand::AdmitNodes { nodes } => growth::admit_nodes(self, nodes),
            ClusterCommand::DrainNode { node } => growth::drain_node(self, *node),
            ClusterCommand::ReplaceNode { old_node, new_node } => {
                growth::start_node_replacement(self, *old_node, *new_node)
            }
            ClusterCommand::RemoveNode { node } => growth::remove(self, *node),
            ClusterCommand::MoveSlots { epoch, moves } => growth::move_slots(self, *epoch, moves),
            ClusterCommand::CloseNodeToWrites { node } => growth::prepare_node_removal(self, *node),
            ClusterCommand::ChangeJobs { change } => jobs::change(self, change),
            ClusterCommand::SetRebalanceRate { rate } => growth::set_rebalance_rate(self, rate),
            ClusterCommand::SplitGroup { group } => splitting::start(self, *group),
            ClusterCommand::ReportSplitCopy {
                child_group: child_id,
                replica_id,
                has_copy,
            } => splitting::record_copy_status(self, *child_id, *replica_id, *has_copy),
            ClusterCommand::TransferKeysToChild {
                child_group: child_id,
                voters,
            } => splitting::divide_key_slots(self, *child_id, voters),
            ClusterCommand::SplitDone {
                child_group: child_id,
            } => splitting::finish_split(self, *child_id),
            ClusterCommand::CancelSplit => splitting::cancel_split(self),
            ClusterCommand::SetSplitThreshold { max_objects } => {
                splitting::set_split_threshold(self, *max_objects)
            }
            ClusterCommand::MoveGroup {
                group,
                source_replica,
                destination_replica,
            } => moving::start_move(self, *group, *source_replica, *destination_replica),
            ClusterCommand::GroupLocated {
                group,
                voters: voter_ids,
                membership_index,
            } => locations::record_location(self, *group, voter_ids, *membership_index),
            ClusterCommand::CancelGroupMove => moving::cancel_move(self),
            ClusterCommand::SetAutoSpread { is_enabled } => {
                locations::set_auto_spread(self, *is_enabled)
            }
            ClusterCommand::SetNodeHost { node, host } => nodes::set_node_host(self, *node, host),
            ClusterCommand::SpreadOverHosts => nodes::spread_over_hosts(self),
            ClusterCommand::SetToleratedNodeLosses { node_losses } => {
                map::set_node_tolerance(self, *node_losses)
            }
        }
    }

    fn bootstrap(
        &mut self,
        cluster_id: ClusterId,
        object_group_count: u16,
        root_user: Option<&User>,
    ) -> Result<ClusterReply, TableError> {
        match ClusterIdentity::load(self.table)? {
            Some(existing_identity) if existing_identity.cluster_id == cluster_id => {
                return Ok(Ok(ClusterSuccess::Done));
            }
            Some(_) => return Ok(Err(ClusterRejection::WrongBootstrapState)),
            None => {}
        }
        if !(1..=KEY_SLOTS).contains(&object_group_count) {
            return Ok(Err(ClusterRejection::InvalidGroupCount));
        }
        let identity = ClusterIdentity {
            cluster_id,
            initial_object_group_count: object_group_count,
        };
        rows::put_singleton(self.table, tag::CLUSTER_IDENTITY, &identity)?;
        self.append_fence(&Fence::KeySlotOwners(identity.initial_key_slot_owners()))?;
        self.changed_keys.insert(ConfigKey::KeySlots);
        if let Some(user) = root_user {
            self.save_user(user)?;
        }
        self.bump_config_version()?;
        Ok(Ok(ClusterSuccess::Done))
    }

    /// Raises the feature level. Also bumps the config version, because processes learn the new
    /// level when they refresh the config.
    fn raise_feature_level(&mut self, level: Level) -> Result<ClusterReply, TableError> {
        if level > self.cluster_feature_level {
            let was_tracking_entries = self.tracks_config_entries();
            self.cluster_feature_level = level;
            rows::put_singleton(self.table, tag::FEATURE_LEVEL, &level)?;
            if self.tracks_config_entries() && !was_tracking_entries {
                self.init_entry_count()?;
                buckets::index_and_count_all(self)?;
            }
            if ClusterIdentity::load(self.table)?.is_some() {
                self.bump_config_version()?;
                let _map_reply = map::on_feature_level_raised(self)?;
            }
        }
        Ok(Ok(ClusterSuccess::Done))
    }

    /// Requests a scrub of all disks. No fence is needed, because the storage nodes learn of the
    /// request from heartbeat responses.
    fn request_scrub(&mut self) -> Result<ClusterReply, TableError> {
        let request_number = load_scrub_request_number(self.table)? + 1;
        rows::put_singleton(self.table, tag::LAST_SCRUB_REQUEST, &request_number)?;
        Ok(Ok(ClusterSuccess::ScrubRequestNumber(request_number)))
    }

    fn grant_lease(&mut self, holder_name: &str) -> Result<ClusterReply, TableError> {
        for previous_lease_id in self.leases_held_by(holder_name)? {
            self.remove_lease(previous_lease_id)?;
        }
        self.counters.last_lease_id += 1;
        let lease_id = LeaseId(self.counters.last_lease_id);
        let key = keys::state_with_number(tag::LEASE_HOLDER, lease_id.0);
        rows::put(self.table, Space::State, key, &holder_name)?;
        self.append_fence(&Fence::LeaseGranted(lease_id))?;
        caches::announce_if_backup_lease(self, holder_name, lease_id)?;
        Ok(Ok(ClusterSuccess::Lease(lease_id)))
    }

    /// Returns the holder's active leases. An empty holder name matches no lease.
    fn leases_held_by(&self, holder_name: &str) -> Result<Vec<LeaseId>, TableError> {
        let mut lease_ids = Vec::new();
        if !holder_name.is_empty() {
            for_each_row(
                self.table,
                tag::LEASE_HOLDER,
                |key, stored_holder: String| {
                    if stored_holder == holder_name {
                        lease_ids.push(LeaseId(parse_key_number(key)?));
                    }
                    Ok(())
                },
            )?;
        }
        Ok(lease_ids)
    }

    fn end_lease(&mut self, lease_id: LeaseId) -> Result<ClusterReply, TableError> {
        let key = keys::state_with_number(tag::LEASE_HOLDER, lease_id.0);
        if self.table.get(Space::State, &key)?.is_none() {
            return Ok(Err(ClusterRejection::NoSuchLease));
        }
        self.remove_lease(lease_id)?;
        Ok(Ok(ClusterSuccess::Done))
    }

    fn remove_lease(&mut self, lease_id: LeaseId) -> Result<(), TableError> {
        self.table.remove(
            Space::State,
            &keys::state_with_number(tag::LEASE_HOLDER, lease_id.0),
        );
        self.append_fence(&Fence::LeaseEnded(lease_id))
    }

    /// Increments the config version after a config change, and sends the new version to every
    /// group in a fence.
    fn bump_config_version(&mut self) -> Result<(), TableError> {
        self.counters.config_version.0 += 1;
        self.log_changed_entries()?;
        self.append_fence(&Fence::Config(self.counters.config_version))
    }

    /// Appends a fence. The command's reply is held back until all groups have committed the fence.
    fn append_fence(&mut self, fence: &Fence) -> Result<(), TableError> {
        self.counters.last_fence_number += 1;
        self.awaited_fence_number = self.counters.last_fence_number;
        rows::put(
            self.table,
            Space::State,
            keys::state_with_number(tag::FENCE, self.counters.last_fence_number),
            fence,
        )
    }

    /// Records a reply for deduplication. Evicts the oldest reply if more than
    /// `RECORDED_REPLIES_MAX` are stored.
    fn record_reply(
        &mut self,
        command_id: CommandId,
        outcome: &ClusterOutcome,
    ) -> Result<(), TableError> {
        let reply_number = self.counters.recorded_reply_count;
        self.counters.recorded_reply_count += 1;
        rows::put(
            self.table,
            Space::Replies,
            keys::encode_command_id(command_id),
            outcome,
        )?;
        self.table.put(
            Space::State,
            keys::state_with_number(tag::REPLY_ORDER, reply_number),
            keys::encode_command_id(command_id),
        );
        if let Some(oldest_number) = reply_number.checked_sub(RECORDED_REPLIES_MAX) {
            let order_key = keys::state_with_number(tag::REPLY_ORDER, oldest_number);
            if let Some(evicted_reply_key) = self.table.get(Space::State, &order_key)? {
                self.table.remove(Space::Replies, &evicted_reply_key);
            }
            self.table.remove(Space::State, &order_key);
        }
        Ok(())
    }
}

fn load_scrub_request_number(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get_singleton(table, tag::LAST_SCRUB_REQUEST)?.unwrap_or(0))
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ClusterIdentity {
    cluster_id: ClusterId,
    initial_object_group_count: u16,
}

impl ClusterIdentity {
    fn load(table: &dyn Table) -> Result<Option<Self>, TableError> {
        rows::get_singleton(table, tag::CLUSTER_IDENTITY)
    }
    /// Returns the initial owner group of each key slot. A key slot is a hash partition of the
    /// object keys. The slots are assigned round-robin.
    fn initial_key_slot_owners(&self) -> Vec<MetaGroupId> {
        (0..KEY_SLOTS)
            .map(|key_slot| MetaGroupId(key_slot % self.initial_object_group_count + 1))
            .collect()
    }
}

/// The last value allocated from each sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct ClusterCounters {
    config_version: ConfigVersion,
    last_bucket_id: u64,
    last_lease_id: u64,
    last_fence_number: u64,
    last_bucket_deletion_attempt: u64,
    recorded_reply_count: u64,
}

impl ClusterCounters {
    fn load(table: &dyn Table) -> Result<Self, TableError> {
        Ok(rows::get_singleton(table, tag::COUNTERS)?.unwrap_or_default())
    }
    fn save(self, table: &mut dyn TableMut) -> Result<(), TableError> {
        rows::put_singleton(table, tag::COUNTERS, &self)
    }
}

/// Calls `visit` for every row whose key starts with the byte `tag`.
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

/// Parses the big-endian `u64` that follows the tag byte in a row's key.
fn parse_key_number(key: &[u8]) -> Result<u64, TableError> {
    let key_number = key
        .get(1..)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u64::from_be_bytes);
    key_number.ok_or_else(|| {
        TableError::Corrupt("a row of metadata group 0 has a key with an invalid number".into())
    })
}
