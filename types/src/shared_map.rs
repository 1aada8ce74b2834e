//! An ordered map whose clones share all unmodified tree nodes, built on `immutable_chunkmap`.
//!
//! Cloning is O(1), a change is O(log n), and [`SharedMap::diff`] skips the subtrees that two maps
//! share. The map serializes like a `BTreeMap`.
//!
//! The library's own `diff` and `range` take linear time, so these walk its nodes instead.

use self::Unvisited::{Entry, Subtree};
use immutable_chunkmap::map::{Map, NodeRef};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, Index, RangeBounds};
use std::sync::Arc;

const NODE_ENTRIES_MAX: usize = 16;

/// An ordered map that is cheap to clone and to compare with its clones.
// A change clones neighbouring keys and values, which the `Arc`s make cheap.
pub struct SharedMap<K: Ord, V>(Map<Arc<K>, Arc<V>, NODE_ENTRIES_MAX>);

impl<K: Ord, V> SharedMap<K, V> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The entries, ordered by key.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(Vec::from_iter(self.0.root().map(Arc::new).map(Subtree)))
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// The values, ordered by key.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// The library cannot search by `Q`, because `Arc<K>` is not `Borrow<Q>`.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&Arc<K>, &Arc<V>)>
    where
        K: Borrow<Q>,
    {
        let mut next_node = self.0.root();
        let mut candidate = None;
        while let Some(node) = next_node {
            if key < K::borrow(node.pairs().next()?.0) {
                next_node = node.left();
            } else {
                next_node = node.right();
                candidate = Some(node.pairs());
            }
        }
        candidate?.find(|(stored_key, _)| K::borrow(stored_key) == key)
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.find(key).map(|(_, value)| &**value)
    }

    /// Returns the value of `key` for modification. A value that is shared with another map is
    /// copied first.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
        V: Clone,
    {
        let key = Arc::clone(self.find(key)?.0);
        self.0.get_mut_cow::<Arc<K>>(&key).map(Arc::make_mut)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Inserts `value`, and returns the previous value of `key`.
    pub fn insert(&mut self, key: K, value: V) -> Option<Arc<V>> {
        self.0.insert_cow(Arc::new(key), Arc::new(value))
    }

    /// Removes `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<Arc<V>>
    where
        K: Borrow<Q>,
    {
        let key = Arc::clone(self.find(key)?.0);
        self.0.remove_cow::<Arc<K>>(&key)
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
        let is_before_start = |key: &Q| match range.start_bound() {
            Bound::Included(start) => key < start,
            Bound::Excluded(start) => key <= start,
            Bound::Unbounded => false,
        };
        let mut iter = Iter::<K, V>(Vec::new());
        let mut next_node = self.0.root();
        while let Some(node) = next_node {
            let skipped_count = node
                .pairs()
                .take_while(|(key, _)| is_before_start(K::borrow(key)))
                .count();
            next_node = if skipped_count == node.len() {
                node.right()
            } else {
                iter.push_entries_and_right_subtree(&node, skipped_count);
                node.left()
            };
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
                let order = match (left.0.last(), right.0.last()) {
                    (Some(Subtree(left_node)), Some(Subtree(right_node)))
                        if left_node.identity() == right_node.identity() =>
                    {
                        left.0.pop();
                        right.0.pop();
                        continue;
                    }
                    (Some(Subtree(_)), _) | (_, Some(Subtree(_))) => {
                        left.descend();
                        right.descend();
                        continue;
                    }
                    (Some(Entry(left_key, _)), Some(Entry(right_key, _))) => {
                        K::cmp(left_key, right_key)
                    }
                    (Some(_), None) => Ordering::Less,
                    (None, _) => Ordering::Greater,
                };
                match order {
                    Ordering::Less => {
                        return left.next().map(|(key, value)| (key, Some(value), None));
                    }
                    Ordering::Greater => {
                        return right.next().map(|(key, value)| (key, None, Some(value)));
                    }
                    Ordering::Equal => {
                        let (key, left_value) = left.next()?;
                        let (_, right_value) = right.next()?;
                        if !std::ptr::eq(left_value, right_value) && left_value != right_value {
                            return Some((key, Some(left_value), Some(right_value)));
                        }
                    }
                }
            }
        })
    }
}

/// The entries of a [`SharedMap`], ordered by key.
// A stack, with the smallest keys on top.
pub struct Iter<'a, K: Ord, V>(Vec<Unvisited<'a, Arc<K>, Arc<V>>>);

#[derive(Clone)]
enum Unvisited<'a, K: Ord + Clone, V: Clone> {
    Entry(&'a K, &'a V),
    /// In an `Arc` because `NodeRef` is not `Clone`.
    Subtree(Arc<NodeRef<'a, K, V, NODE_ENTRIES_MAX>>),
}

impl<'a, K: Ord, V> Iter<'a, K, V> {
    fn push_entries_and_right_subtree(
        &mut self,
        node: &NodeRef<'a, Arc<K>, Arc<V>, NODE_ENTRIES_MAX>,
        skipped_count: usize,
    ) {
        self.0.extend(node.right().map(Arc::new).map(Subtree));
        let first_index = self.0.len();
        let entries = node.pairs().skip(skipped_count);
        self.0.extend(entries.map(|(key, value)| Entry(key, value)));
        self.0[first_index..].reverse();
    }

    /// If a subtree is next, replaces it by its root's entries and children.
    fn descend(&mut self) {
        if let Some(Subtree(node)) = self.0.pop_if(|next| matches!(next, Subtree(_))) {
            self.push_entries_and_right_subtree(&node, 0);
            self.0.extend(node.left().map(Arc::new).map(Subtree));
        }
    }
}

impl<'a, K: Ord, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Entry(key, value) = *self.0.last()? {
                self.0.pop();
                return Some((&**key, &**value));
            }
            self.descend();
        }
    }
}

impl<K: Ord, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: Ord, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Map::new())
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.diff(other).next().is_none()
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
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

impl<K: Ord + Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len()))?;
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

        /// Each step changes a range of consecutive keys, so that the tree grows by many levels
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
        // One comparison for each entry of the nodes on the changed paths.
        assert!(
            COMPARISONS.get() < 2_000,
            "{} comparisons",
            COMPARISONS.get()
        );
    }
}
