//! The Raft groups of this replica: group 0, and the index groups that it has. These come by splits and from other replicas, and go there.

use crate::raft::Group;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::INDEX_GROUPS_MAX;
use tenfour_types::MetaGroupId;

/// By their numbers.
pub(crate) struct Groups {
    /// Always there.
    cluster_group: Arc<Group>,
    index_groups: RwLock<BTreeMap<u16, Arc<Group>>>,
    absent: Mutex<AbsentGroups>,
    /// Held while one begins: its folder is its own.
    start_lock: tokio::sync::Mutex<()>,
}

/// Groups that do not run here.
#[derive(Default)]
struct AbsentGroups {
    /// Those that this replica had once.
    departed: BTreeSet<u16>,
    /// Of these, those of which nothing is left.
    cleaned_up: BTreeSet<u16>,
    /// Those for which their leaders take it for a member.
    requested: BTreeSet<u16>,
}

impl Groups {
    pub(super) fn new(cluster_group: Group, others: Vec<Group>, departed: BTreeSet<u16>) -> Self {
        let others = others.into_iter().map(|group| (group.id.0, Arc::new(group))).collect();
        let absent = AbsentGroups { departed, ..AbsentGroups::default() };
        Self {
            cluster_group: Arc::new(cluster_group),
            index_groups: RwLock::new(others),
            absent: Mutex::new(absent),
            start_lock: tokio::sync::Mutex::default(),
        }
    }

    /// How many numbers there can be.
    pub(super) fn capacity() -> usize {
        usize::from(INDEX_GROUPS_MAX) + 1
    }

    pub(super) fn cluster_group(&self) -> &Group {
        &self.cluster_group
    }

    pub(super) fn get(&self, number: u16) -> Option<Arc<Group>> {
        if number == 0 {
            Some(Arc::clone(&self.cluster_group))
        } else {
            self.index_groups.read().get(&number).cloned()
        }
    }

    /// The turn to begin a group, if it may begin here still.
    pub(super) async fn lock_for_start(&self, number: u16) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let guard = self.start_lock.lock().await;
        let is_free = {
            let absent = self.absent.lock();
            !absent.departed.contains(&number) || absent.cleaned_up.contains(&number)
        };
        (is_free && self.get(number).is_none()).then_some(guard)
    }

    /// One that has come.
    pub(super) fn add(&self, group: Group) {
        let (number, mut absent) = (group.id.0, self.absent.lock());
        absent.departed.remove(&number);
        absent.cleaned_up.remove(&number);
        absent.requested.remove(&number);
        self.index_groups.write().insert(number, Arc::new(group));
    }

    /// One that goes: nobody gets it any more.
    pub(super) fn remove(&self, number: u16) {
        let mut absent = self.absent.lock();
        absent.departed.insert(number);
        absent.requested.remove(&number);
        self.index_groups.write().remove(&number);
    }

    /// Nothing is left here of a group that has gone.
    pub(super) fn mark_cleaned_up(&self, number: u16) {
        self.absent.lock().cleaned_up.insert(number);
    }

    /// Groups that have gone, of which something is left.
    pub(super) fn pending_cleanup(&self) -> Vec<MetaGroupId> {
        let absent = self.absent.lock();
        absent.departed.difference(&absent.cleaned_up).map(|group| MetaGroupId(*group)).collect()
    }

    /// Whether this replica had a group that it has no more.
    pub(super) fn has_departed(&self, number: u16) -> bool {
        self.absent.lock().departed.contains(&number)
    }

    /// A leader speaks to this replica of a group that does not run here.
    pub(super) fn request_start(&self, number: u16) {
        self.absent.lock().requested.insert(number);
    }

    /// Those that can begin here anew.
    pub(super) fn startable(&self) -> Vec<MetaGroupId> {
        let absent = self.absent.lock();
        let can_start =
            |group: &&u16| !absent.departed.contains(*group) || absent.cleaned_up.contains(*group);
        absent.requested.iter().filter(can_start).map(|group| MetaGroupId(*group)).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Arc<Group>> {
        let others: Vec<Arc<Group>> = self.index_groups.read().values().cloned().collect();
        std::iter::once(Arc::clone(&self.cluster_group)).chain(others)
    }
}
