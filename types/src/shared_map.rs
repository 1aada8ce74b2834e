//! An ordered map with structural sharing: a copy-on-write B-tree whose clones share all unmodified
//! nodes.
//!
//! Cloning is O(1), a change is O(log n), and [`SharedMap::diff`] visits only the nodes that two
//! maps do not share. The map serializes like a `BTreeMap`.

use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, Index, RangeBounds};
use std::sync::Arc;

/// A tree node is split when it has more than this many slots. A slot is a key together with its
/// value or child node.
const NODE_SLOTS_MAX: usize = 32;
/// A node with fewer than this many slots is merged with a sibling.
const NODE_SLOTS_MIN: usize = NODE_SLOTS_MAX / 4;

/// An ordered map that is cheap to clone and to compare with its clones.
pub struct SharedMap<K, V> {
    root: Node<K, V>,
    len: usize,
}

/// A tree node: a list of slots sorted by key. In a leaf, every slot holds a value. In an inner
/// node, every slot holds a child node. Only the root may be empty.
type Node<K, V> = Arc<Vec<Slot<K, V>>>;

struct Slot<K, V> {
    /// The key of the value, or the smallest key in the subtree.
    key: Arc<K>,
    content: Content<K, V>,
}

enum Content<K, V> {
    Value(Arc<V>),
    Node(Node<K, V>),
}

impl<K, V> Clone for Slot<K, V> {
    fn clone(&self) -> Self {
        let content = match &self.content {
            Content::Value(value) => Content::Value(Arc::clone(value)),
            Content::Node(node) => Content::Node(Arc::clone(node)),
        };
        Self {
            key: Arc::clone(&self.key),
            content,
        }
    }
}

impl<K, V> Slot<K, V> {
    /// Packs `slots` into tree nodes, and returns the slots that link those nodes into their
    /// parent. Normally builds one node. Builds two if `slots` exceeds `NODE_SLOTS_MAX`, and none
    /// if it is empty.
    fn into_parent_slots(mut slots: Vec<Self>) -> impl Iterator<Item = Self> {
        let upper_half = if slots.len() > NODE_SLOTS_MAX {
            slots.split_off(slots.len() / 2)
        } else {
            Vec::new()
        };
        [slots, upper_half].into_iter().filter_map(|slots| {
            Some(Self {
                key: Arc::clone(&slots.first()?.key),
                content: Content::Node(Arc::new(slots)),
            })
        })
    }

    fn is_shared_with(&self, other: &Self) -> bool {
        match (&self.content, &other.content) {
            (Content::Value(this_value), Content::Value(other_value)) => {
                Arc::ptr_eq(this_value, other_value)
            }
            (Content::Node(this_node), Content::Node(other_node)) => {
                Arc::ptr_eq(this_node, other_node)
            }
            _ => false,
        }
    }
}

/// Returns the index of the only slot whose value or subtree can contain `key`.
fn find_slot_index<K: Borrow<Q>, V, Q: Ord + ?Sized>(slots: &[Slot<K, V>], key: &Q) -> usize {
    slots
        .partition_point(|slot| K::borrow(&slot.key) <= key)
        .saturating_sub(1)
}

/// Restores the B-tree invariants after the child at `child_index` has changed. Splits the child if
/// it is too large, and merges it with a sibling if it is too small. Otherwise only updates the
/// child's smallest key in `slots`.
fn rebalance_child<K, V>(slots: &mut Vec<Slot<K, V>>, child_index: usize) {
    let Slot {
        key,
        content: Content::Node(child),
    } = &mut slots[child_index]
    else {
        return;
    };
    let children_to_repack = match child.len() {
        NODE_SLOTS_MIN..=NODE_SLOTS_MAX => {
            *key = Arc::clone(&child[0].key);
            return;
        }
        0..NODE_SLOTS_MIN => {
            child_index.saturating_sub(1)..(child_index.saturating_sub(1) + 2).min(slots.len())
        }
        _ => child_index..child_index + 1,
    };
    let first_child_index = children_to_repack.start;
    let mut merged_slots = Vec::new();
    for slot in slots.drain(children_to_repack) {
        if let Content::Node(node) = slot.content {
            merged_slots.extend(Arc::unwrap_or_clone(node));
        }
    }
    slots.splice(
        first_child_index..first_child_index,
        Slot::into_parent_slots(merged_slots),
    );
}

fn insert_into_subtree<K: Ord, V>(node: &mut Node<K, V>, key: K, value: V) -> Option<Arc<V>> {
    let slots = Arc::make_mut(node);
    let insert_index = slots.partition_point(|slot| *slot.key <= key);
    let slot_index = insert_index.saturating_sub(1);
    match slots.get_mut(slot_index) {
        Some(Slot {
            content: Content::Node(child),
            ..
        }) => {
            let old_value = insert_into_subtree(child, key, value);
            rebalance_child(slots, slot_index);
            old_value
        }
        Some(Slot {
            key: existing_key,
            content: Content::Value(stored_value),
        }) if **existing_key == key => Some(std::mem::replace(stored_value, Arc::new(value))),
        _ => {
            slots.insert(
                insert_index,
                Slot {
                    key: Arc::new(key),
                    content: Content::Value(Arc::new(value)),
                },
            );
            None
        }
    }
}

/// Removes `key`, which must be in the subtree, and returns its value.
fn remove_from_subtree<K: Borrow<Q>, V, Q: Ord + ?Sized>(node: &mut Node<K, V>, key: &Q) -> Arc<V> {
    let slots = Arc::make_mut(node);
    let slot_index = find_slot_index(slots, key);
    match &mut slots[slot_index].content {
        Content::Node(child) => {
            let old_value = remove_from_subtree(child, key);
            rebalance_child(slots, slot_index);
            old_value
        }
        Content::Value(stored_value) => {
            let old_value = Arc::clone(stored_value);
            slots.remove(slot_index);
            old_value
        }
    }
}

impl<K, V> SharedMap<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The entries, ordered by key.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter {
            unvisited_stack: vec![&self.root[..]],
        }
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// The values, ordered by key.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut slots = &self.root[..];
        loop {
            let slot = slots.get(find_slot_index(slots, key))?;
            match &slot.content {
                Content::Node(child) => slots = child,
                Content::Value(value) => return (K::borrow(&slot.key) == key).then_some(&**value),
            }
        }
    }

    /// Returns the value of `key` for modification. A value that is shared with another map is
    /// copied first.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
        V: Clone,
    {
        self.get(key)?;
        let mut node = &mut self.root;
        loop {
            let slots = Arc::make_mut(node);
            let slot_index = find_slot_index(slots, key);
            match &mut slots[slot_index].content {
                Content::Node(child) => node = child,
                Content::Value(value) => return Some(Arc::make_mut(value)),
            }
        }
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Inserts `value`, and returns the previous value of `key`.
    pub fn insert(&mut self, key: K, value: V) -> Option<Arc<V>> {
        let old_value = insert_into_subtree(&mut self.root, key, value);
        self.len += usize::from(old_value.is_none());
        if self.root.len() > NODE_SLOTS_MAX {
            let slots = Arc::unwrap_or_clone(std::mem::take(&mut self.root));
            self.root = Arc::new(Slot::into_parent_slots(slots).collect());
        }
        old_value
    }

    /// Removes `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<Arc<V>>
    where
        K: Borrow<Q>,
    {
        self.get(key)?;
        let old_value = remove_from_subtree(&mut self.root, key);
        self.len -= 1;
        while let [
            Slot {
                content: Content::Node(only_child),
                ..
            },
        ] = &self.root[..]
        {
            self.root = Arc::clone(only_child);
        }
        Some(old_value)
    }

    /// Inserts `value`, or removes `key` if `value` is `None`.
    pub fn insert_or_remove(&mut self, key: K, value: Option<V>) {
        match value {
            Some(value) => self.insert(key, value),
            None => self.remove(&key),
        };
    }

    /// Removes the entries for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        for (key, value) in &self.clone() {
            if !keep(key, value) {
                self.remove(key);
            }
        }
    }

    /// The entries within `range`, ordered by key.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(
        &self,
        range: R,
    ) -> impl Iterator<Item = (&K, &V)>
    where
        K: Borrow<Q>,
    {
        let mut iter = self.iter();
        if let Bound::Included(start) | Bound::Excluded(start) = range.start_bound() {
            while let Some(slots) = iter.unvisited_stack.pop() {
                let remaining_slots = &slots[find_slot_index(slots, start)..];
                iter.unvisited_stack.push(remaining_slots);
                match remaining_slots.first() {
                    Some(Slot {
                        content: Content::Node(_),
                        ..
                    }) => iter.descend(),
                    Some(slot) if !range.contains(K::borrow(&slot.key)) => {
                        iter.skip_slot();
                        break;
                    }
                    _ => break,
                }
            }
        }
        iter.take_while(move |(key, _)| range.contains(K::borrow(key)))
    }

    /// Returns the keys whose values differ, in order, each with its value in `self` and in
    /// `other`.
    pub fn diff<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)>
    where
        V: PartialEq,
    {
        let mut left = self.iter();
        let mut right = other.iter();
        std::iter::from_fn(move || {
            loop {
                let (left_slot, right_slot) = match (left.peek_slot(), right.peek_slot()) {
                    (None, None) => return None,
                    (Some(left_slot), Some(right_slot)) if left_slot.is_shared_with(right_slot) => {
                        left.skip_slot();
                        right.skip_slot();
                        continue;
                    }
                    // If the keys differ, process only the side with the smaller key.
                    (Some(left_slot), Some(right_slot)) => match left_slot.key.cmp(&right_slot.key)
                    {
                        Ordering::Less => (Some(left_slot), None),
                        Ordering::Equal => (Some(left_slot), Some(right_slot)),
                        Ordering::Greater => (None, Some(right_slot)),
                    },
                    unpaired_slots => unpaired_slots,
                };
                let holds_child_node = |slot: Option<&Slot<K, V>>| {
                    matches!(
                        slot,
                        Some(Slot {
                            content: Content::Node(_),
                            ..
                        })
                    )
                };
                if holds_child_node(left_slot) {
                    left.descend();
                }
                if holds_child_node(right_slot) {
                    right.descend();
                }
                if holds_child_node(left_slot) || holds_child_node(right_slot) {
                    continue;
                }
                let left_entry = left_slot.and_then(|_| left.next());
                let right_entry = right_slot.and_then(|_| right.next());
                let (key, _) = left_entry.or(right_entry)?;
                let left_value = left_entry.map(|(_, value)| value);
                let right_value = right_entry.map(|(_, value)| value);
                if left_value != right_value {
                    return Some((key, left_value, right_value));
                }
            }
        })
    }
}

/// The entries of a [`SharedMap`], ordered by key.
pub struct Iter<'a, K, V> {
    /// The unvisited slots at each depth of the tree, with the deepest level last.
    unvisited_stack: Vec<&'a [Slot<K, V>]>,
}

impl<'a, K, V> Iter<'a, K, V> {
    fn peek_slot(&mut self) -> Option<&'a Slot<K, V>> {
        loop {
            let slots: &'a [Slot<K, V>] = self.unvisited_stack.last()?;
            match slots.first() {
                Some(slot) => return Some(slot),
                None => self.unvisited_stack.pop(),
            };
        }
    }

    fn skip_slot(&mut self) {
        if let Some(slots) = self.unvisited_stack.last_mut() {
            slots.split_off_first();
        }
    }

    /// If the next slot holds a child node, moves the iterator into that node.
    fn descend(&mut self) {
        if let Some(Slot {
            content: Content::Node(child),
            ..
        }) = self.peek_slot()
        {
            self.skip_slot();
            self.unvisited_stack.push(child);
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let slot = self.peek_slot()?;
            self.skip_slot();
            match &slot.content {
                Content::Node(child) => self.unvisited_stack.push(child),
                Content::Value(value) => return Some((&*slot.key, &**value)),
            }
        }
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self {
            unvisited_stack: self.unvisited_stack.clone(),
        }
    }
}

impl<'a, K, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self {
            root: Arc::clone(&self.root),
            len: self.len,
        }
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self {
            root: Arc::default(),
            len: 0,
        }
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.diff(other).next().is_none()
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord + Borrow<Q>, V, Q: Ord + ?Sized> Index<&Q> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("no entry found for key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K: Ord, V> From<BTreeMap<K, V>> for SharedMap<K, V> {
    fn from(entries: BTreeMap<K, V>) -> Self {
        Self::from_iter(entries)
    }
}

impl<K: Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len))?;
        self.iter()
            .try_for_each(|(key, value)| map.serialize_entry(key, value))?;
        map.end()
    }
}

impl<'de, K: Ord + Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for SharedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::<K, V>::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::cell::Cell;
    use std::collections::BTreeSet;

    type ModelMap = BTreeMap<u16, u8>;

    fn expected_diff<'a>(
        old_model: &'a ModelMap,
        new_model: &'a ModelMap,
    ) -> Vec<(&'a u16, Option<&'a u8>, Option<&'a u8>)> {
        let keys: BTreeSet<&u16> = old_model.keys().chain(new_model.keys()).collect();
        keys.into_iter()
            .map(|key| (key, old_model.get(key), new_model.get(key)))
            .filter(|(_, old_value, new_value)| old_value != new_value)
            .collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// Each step changes a range of consecutive keys, so that the tree grows to three levels
        /// and shrinks again.
        #[test]
        fn all_versions_match_a_btree_map(
            steps in prop::collection::vec((0..2500u16, prop_oneof![1..4u16, 1..2500u16], 0..5u8), 1..10),
        ) {
            let mut versions = vec![(SharedMap::default(), ModelMap::new())];
            for (first_key, count, action) in steps {
                let (mut map, mut model) = versions[versions.len() - 1].clone();
                for key in first_key..first_key + count {
                    match action {
                        0 | 1 => assert_eq!(map.remove(&key).map(|old| *old), model.remove(&key)),
                        2 => {
                            let old_value = map.get_mut(&key).map(|value| std::mem::replace(value, 9));
                            assert_eq!(old_value, model.get_mut(&key).map(|value| std::mem::replace(value, 9)));
                        }
                        _ => assert_eq!(map.insert(key, action).map(|old| *old), model.insert(key, action)),
                    }
                }
                for key in [first_key, first_key + count / 2, first_key + count] {
                    assert_eq!(map.get(&key), model.get(&key));
                    assert!(map.range(key..).eq(model.range(key..)));
                    let range = (Bound::Excluded(key), Bound::Included(key + 40));
                    assert!(map.range::<u16, _>(range).eq(model.range::<u16, _>(range)));
                }
                versions.push((map, model));
            }
            let (last_map, last_model) = &versions[versions.len() - 1];
            for (map, model) in &versions {
                assert!(map.len() == model.len() && map.iter().eq(model));
                assert_eq!(map.diff(last_map).collect::<Vec<_>>(), expected_diff(model, last_model));
                assert_eq!(last_map.diff(map).collect::<Vec<_>>(), expected_diff(last_model, model));
            }
            let bytes = postcard::to_stdvec(last_map).unwrap();
            assert_eq!(bytes, postcard::to_stdvec(last_model).unwrap());
            assert_eq!(&postcard::from_bytes::<SharedMap<u16, u8>>(&bytes).unwrap(), last_map);
        }
    }

    thread_local! {
        static COMPARISONS: Cell<usize> = const { Cell::new(0) };
    }

    #[derive(PartialEq, Eq)]
    struct CountedKey(u32);

    impl Ord for CountedKey {
        fn cmp(&self, other: &Self) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountedKey {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    #[test]
    fn diff_skips_shared_nodes() {
        let old_map: SharedMap<_, _> = (0..20_000).map(|key| (CountedKey(2 * key), ())).collect();
        let mut new_map = old_map.clone();
        new_map.insert(CountedKey(7_001), ());
        new_map.remove(&CountedKey(0));
        COMPARISONS.set(0);
        assert_eq!(
            old_map
                .diff(&new_map)
                .map(|(key, ..)| key.0)
                .collect::<Vec<_>>(),
            [0, 7_001]
        );
        assert!(COMPARISONS.get() < 100, "{} comparisons", COMPARISONS.get());
    }
}
