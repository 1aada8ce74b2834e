//! The Raft groups that this replica hosts. Group 0 holds the cluster configuration, and the other
//! groups hold object metadata. A group is added when a split creates it, or when it moves to this
//! replica. It is removed when it moves away.

use crate::raft::RaftGroup;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::METADATA_GROUPS_MAX;
use tenfour_types::MetaGroupId;

/// The running groups, by id.
pub(crate) struct HostedGroups {
    cluster_group: Arc<RaftGroup>,
    object_metadata_groups: RwLock<BTreeMap<u16, Arc<RaftGroup>>>,
    absent_groups: Mutex<AbsentGroups>,
    /// Held while starting a group, so that no other task uses the group's directory.
    start_lock: tokio::sync::Mutex<()>,
}

/// The metadata groups that are not running on this replica.
#[derive(Default)]
struct AbsentGroups {
    /// Groups that this replica used to host, but that have moved to other replicas.
    departed_groups: BTreeSet<u16>,
    /// Departed groups whose data has been removed.
    cleaned_up_groups: BTreeSet<u16>,
    /// Groups that this replica must start. A message from each group's leader has shown that this
    /// replica is a member.
    groups_to_start: BTreeSet<u16>,
}

impl HostedGroups {
    pub(super) fn new(
        cluster_group: RaftGroup,
        object_metadata_groups: Vec<RaftGroup>,
        departed_groups: BTreeSet<u16>,
    ) -> Self {
        let object_metadata_groups = object_metadata_groups
            .into_iter()
            .map(|group| (group.id.0, Arc::new(group)))
            .collect();
        let absent_groups = AbsentGroups {
            departed_groups,
            ..AbsentGroups::default()
        };
        Self {
            cluster_group: Arc::new(cluster_group),
            object_metadata_groups: RwLock::new(object_metadata_groups),
            absent_groups: Mutex::new(absent_groups),
            start_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the maximum number of groups, including group 0.
    pub(super) fn max_group_count() -> usize {
        usize::from(METADATA_GROUPS_MAX) + 1
    }

    pub(super) fn cluster_group(&self) -> &RaftGroup {
        &self.cluster_group
    }

    pub(super) fn get(&self, group_id: u16) -> Option<Arc<RaftGroup>> {
        if group_id == 0 {
            Some(Arc::clone(&self.cluster_group))
        } else {
            self.object_metadata_groups.read().get(&group_id).cloned()
        }
    }

    /// Takes `start_lock` in order to start the group. Returns `None` if the group is already
    /// running, or if it has moved away and its old data has not been removed yet.
    pub(super) async fn lock_for_start(
        &self,
        group_id: u16,
    ) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let guard = self.start_lock.lock().await;
        let can_start = {
            let absent_groups = self.absent_groups.lock();
            !absent_groups.departed_groups.contains(&group_id)
                || absent_groups.cleaned_up_groups.contains(&group_id)
        };
        (can_start && self.get(group_id).is_none()).then_some(guard)
    }

    /// Registers a started group.
    pub(super) fn register(&self, group: RaftGroup) {
        let group_id = group.id.0;
        let mut absent_groups = self.absent_groups.lock();
        absent_groups.departed_groups.remove(&group_id);
        absent_groups.cleaned_up_groups.remove(&group_id);
        absent_groups.groups_to_start.remove(&group_id);
        self.object_metadata_groups
            .write()
            .insert(group_id, Arc::new(group));
    }

    /// Unregisters a group that has moved to other replicas, so that lookups no longer find it.
    pub(super) fn mark_departed(&self, group_id: u16) {
        let mut absent_groups = self.absent_groups.lock();
        absent_groups.departed_groups.insert(group_id);
        absent_groups.groups_to_start.remove(&group_id);
        self.object_metadata_groups.write().remove(&group_id);
    }

    /// Records that a departed group's data has been removed.
    pub(super) fn mark_cleaned_up(&self, group_id: u16) {
        self.absent_groups.lock().cleaned_up_groups.insert(group_id);
    }

    /// Returns the departed groups that still have data on this replica.
    pub(super) fn groups_pending_cleanup(&self) -> Vec<MetaGroupId> {
        let absent_groups = self.absent_groups.lock();
        absent_groups
            .departed_groups
            .difference(&absent_groups.cleaned_up_groups)
            .map(|group_id| MetaGroupId(*group_id))
            .collect()
    }

    /// Whether the group has moved off this replica, and has not returned.
    pub(super) fn has_departed(&self, group_id: u16) -> bool {
        self.absent_groups
            .lock()
            .departed_groups
            .contains(&group_id)
    }

    /// Requests the start of a group that is not running on this replica. Called when the group's
    /// leader sends this replica a message.
    pub(super) fn request_start(&self, group_id: u16) {
        self.absent_groups.lock().groups_to_start.insert(group_id);
    }

    /// Returns the groups whose start was requested, except those whose old data has not been
    /// removed yet.
    pub(super) fn startable_groups(&self) -> Vec<MetaGroupId> {
        let absent_groups = self.absent_groups.lock();
        let can_start = |group_id: &&u16| {
            !absent_groups.departed_groups.contains(*group_id)
                || absent_groups.cleaned_up_groups.contains(*group_id)
        };
        absent_groups
            .groups_to_start
            .iter()
            .filter(can_start)
            .map(|group_id| MetaGroupId(*group_id))
            .collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Arc<RaftGroup>> {
        let object_metadata_groups: Vec<Arc<RaftGroup>> = self
            .object_metadata_groups
            .read()
            .values()
            .cloned()
            .collect();
        std::iter::once(Arc::clone(&self.cluster_group)).chain(object_metadata_groups)
    }
}
