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
    zero: Arc<Group>,
    others: RwLock<BTreeMap<u16, Arc<Group>>>,
    away: Mutex<Away>,
    /// Held while one begins: its folder is its own.
    begins: tokio::sync::Mutex<()>,
}

/// Groups that do not run here.
#[derive(Default)]
struct Away {
    /// Those that this replica had once.
    left: BTreeSet<u16>,
    /// Of these, those of which nothing is left.
    clear: BTreeSet<u16>,
    /// Those for which their leaders take it for a member.
    wanted: BTreeSet<u16>,
}

impl Groups {
    pub(super) fn new(zero: Group, others: Vec<Group>, left: BTreeSet<u16>) -> Self {
        let others = others.into_iter().map(|group| (group.id.0, Arc::new(group))).collect();
        let away = Away { left, ..Away::default() };
        Self {
            zero: Arc::new(zero),
            others: RwLock::new(others),
            away: Mutex::new(away),
            begins: tokio::sync::Mutex::default(),
        }
    }

    /// How many numbers there can be.
    pub(super) fn numbers() -> usize {
        usize::from(INDEX_GROUPS_MAX) + 1
    }

    pub(super) fn zero(&self) -> &Group {
        &self.zero
    }

    pub(super) fn get(&self, number: u16) -> Option<Arc<Group>> {
        if number == 0 { Some(Arc::clone(&self.zero)) } else { self.others.read().get(&number).cloned() }
    }

    /// The turn to begin a group, if it may begin here still.
    pub(super) async fn turn_for(&self, number: u16) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let turn = self.begins.lock().await;
        let is_free = {
            let away = self.away.lock();
            !away.left.contains(&number) || away.clear.contains(&number)
        };
        (is_free && self.get(number).is_none()).then_some(turn)
    }

    /// One that has come.
    pub(super) fn add(&self, group: Group) {
        let (number, mut away) = (group.id.0, self.away.lock());
        away.left.remove(&number);
        away.clear.remove(&number);
        away.wanted.remove(&number);
        self.others.write().insert(number, Arc::new(group));
    }

    /// One that goes: nobody gets it any more.
    pub(super) fn remove(&self, number: u16) {
        let mut away = self.away.lock();
        away.left.insert(number);
        away.wanted.remove(&number);
        self.others.write().remove(&number);
    }

    /// Nothing is left here of a group that has gone.
    pub(super) fn is_gone(&self, number: u16) {
        self.away.lock().clear.insert(number);
    }

    /// Groups that have gone, of which something is left.
    pub(super) fn remains(&self) -> Vec<MetaGroupId> {
        let away = self.away.lock();
        away.left.difference(&away.clear).map(|group| MetaGroupId(*group)).collect()
    }

    /// Whether this replica had a group that it has no more.
    pub(super) fn was_left(&self, number: u16) -> bool {
        self.away.lock().left.contains(&number)
    }

    /// A leader speaks to this replica of a group that does not run here.
    pub(super) fn want(&self, number: u16) {
        self.away.lock().wanted.insert(number);
    }

    /// Those that can begin here anew.
    pub(super) fn wanted(&self) -> Vec<MetaGroupId> {
        let away = self.away.lock();
        let may_begin = |group: &&u16| !away.left.contains(*group) || away.clear.contains(*group);
        away.wanted.iter().filter(may_begin).map(|group| MetaGroupId(*group)).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Arc<Group>> {
        let others: Vec<Arc<Group>> = self.others.read().values().cloned().collect();
        std::iter::once(Arc::clone(&self.zero)).chain(others)
    }
}
