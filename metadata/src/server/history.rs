//! Recent changes to the cluster map and the config, so that clients can receive deltas instead of
//! full copies.
//!
//! Invariants: each retained delta starts at the version where the previous one ends. Together, the
//! deltas take at most half as many bytes as the full map or config.

use serde::Serialize;
use std::collections::VecDeque;
use std::sync::Arc;
use tenfour_metadata_client::api::{Config, Delta};
use tenfour_placement::{ClusterMap, MapDelta};
use tenfour_types::{ConfigVersion, Epoch, Wire};

/// Maximum number of deltas retained, for the map and for the config separately.
const DELTAS_MAX: usize = 256;

/// Deltas between the versions that this replica has seen.
#[derive(Default)]
pub(super) struct DeltaHistory {
    map: DeltaChain<MapDelta>,
    config: DeltaChain<Delta>,
}

struct DeltaChain<T>(VecDeque<VersionDelta<T>>);

struct VersionDelta<T> {
    source_version: u64,
    target_version: u64,
    encoded_len: usize,
    delta: Arc<T>,
}

impl<T> Default for DeltaChain<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl DeltaHistory {
    /// Records a map change. Does nothing if the epoch is unchanged.
    pub(super) fn add_map(&mut self, old: &ClusterMap, new: &ClusterMap) {
        if old.target_node_tolerance != new.target_node_tolerance {
            // A delta cannot express a change of `target_node_tolerance`, so clients fetch the
            // whole map.
            self.map = DeltaChain::default();
        } else if old.epoch != new.epoch {
            let delta = MapDelta::between(old, new);
            self.map
                .add((old.epoch.0, new.epoch.0), delta, new.to_bytes().len());
        }
    }

    /// Records a config change. Does nothing if the version is unchanged.
    pub(super) fn add_config(&mut self, old_config: &Config, new_config: &Config) {
        if old_config.version != new_config.version
            && let (Ok(old_bytes), Ok(new_bytes)) = (
                postcard::to_stdvec(old_config),
                postcard::to_stdvec(new_config),
            )
        {
            let delta = Delta::between(&old_bytes, &new_bytes);
            self.config.add(
                (old_config.version.0, new_config.version.0),
                delta,
                new_bytes.len(),
            );
        }
    }

    /// Returns the deltas from `epoch` to the newest epoch, or `None` if no retained delta starts
    /// at `epoch`.
    pub(super) fn map_deltas_since(&self, epoch: Epoch) -> Option<Vec<Arc<MapDelta>>> {
        self.map.deltas_since(epoch.0)
    }

    /// Like `map_deltas_since`, for the config.
    pub(super) fn config_deltas_since(&self, version: ConfigVersion) -> Option<Vec<Arc<Delta>>> {
        self.config.deltas_since(version.0)
    }
}

impl<T: Serialize> DeltaChain<T> {
    /// Appends a delta, and drops the oldest deltas as the limits require. `full_bytes` is the
    /// encoded size of the new map or config.
    fn add(&mut self, (from_version, to_version): (u64, u64), delta: T, full_bytes: usize) {
        let Self(steps) = self;
        if steps
            .back()
            .is_some_and(|last_step| last_step.target_version != from_version)
        {
            steps.clear();
        }
        let encoded_len: usize =
            postcard::to_stdvec(&delta).map_or(usize::MAX, |bytes| bytes.len());
        steps.push_back(VersionDelta {
            source_version: from_version,
            target_version: to_version,
            encoded_len,
            delta: Arc::new(delta),
        });
        let total_bytes = |steps: &VecDeque<VersionDelta<T>>| {
            steps
                .iter()
                .fold(0, |sum: usize, step| sum.saturating_add(step.encoded_len))
        };
        while steps.len() > DELTAS_MAX || total_bytes(steps) > full_bytes / 2 {
            steps.pop_front();
        }
    }

    fn deltas_since(&self, version: u64) -> Option<Vec<Arc<T>>> {
        let first_index: usize = self
            .0
            .iter()
            .position(|step| step.source_version == version)?;
        Some(
            self.0
                .iter()
                .skip(first_index)
                .map(|step| Arc::clone(&step.delta))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::{Bucket, BucketState};
    use tenfour_placement::{Node, NodeState};
    use tenfour_types::{BucketId, BucketName, NodeId};

    fn map(epoch: u64) -> ClusterMap {
        let make_node = |id: u32| {
            let state = if u64::from(id) == epoch % 200 {
                NodeState::Down
            } else {
                NodeState::Up
            };
            let endpoints = vec!["tcp:10.0.0.1:7000".to_owned()];
            (
                NodeId(id),
                Node {
                    endpoints,
                    rack: "r".to_owned(),
                    state,
                },
            )
        };
        ClusterMap {
            epoch: Epoch(epoch),
            nodes: (0..200).map(make_node).collect(),
            ..ClusterMap::default()
        }
    }

    #[test]
    fn history_returns_map_deltas_only_for_recent_epochs() {
        let mut history = DeltaHistory::default();
        for epoch in 1..=50 {
            history.add_map(&map(epoch - 1), &map(epoch));
            history.add_map(&map(epoch), &map(epoch));
        }
        for epoch in [40, 45, 49] {
            let deltas = history
                .map_deltas_since(Epoch(epoch))
                .expect("a recent epoch must be in the history");
            let deltas = deltas.iter().map(AsRef::as_ref);
            assert_eq!(MapDelta::apply_all(deltas, &map(epoch)), Ok(map(50)));
        }
        assert_eq!(
            history.map_deltas_since(Epoch(50)),
            None,
            "the newest epoch has no deltas"
        );
        assert_eq!(
            history.map_deltas_since(Epoch(0)),
            None,
            "the deltas since epoch 0 exceed the history's size limit"
        );
        history.add_map(&map(60), &map(61));
        assert_eq!(
            history.map_deltas_since(Epoch(49)),
            None,
            "the history has a gap after epoch 50"
        );
        assert!(history.map_deltas_since(Epoch(60)).is_some());
    }

    #[test]
    fn new_bucket_delta_excludes_other_buckets() {
        let config_with_buckets = |bucket_count: u64| {
            let make_bucket = |number: u64| {
                let name = BucketName::new(&format!("bucket-{number:04}")).unwrap();
                let (owner, state) = ("alice".to_owned(), BucketState::Open);
                let id = BucketId(number);
                (
                    name.clone(),
                    Bucket {
                        id,
                        name,
                        owner,
                        created_ms: 1_766_000_000_000 + number,
                        state,
                    },
                )
            };
            let buckets_by_name = (0..bucket_count).map(make_bucket).collect();
            Config {
                version: ConfigVersion(bucket_count),
                buckets: buckets_by_name,
                ..Config::default()
            }
        };
        let mut history = DeltaHistory::default();
        for bucket_count in 500..510 {
            history.add_config(
                &config_with_buckets(bucket_count),
                &config_with_buckets(bucket_count + 1),
            );
        }
        let deltas = history
            .config_deltas_since(ConfigVersion(505))
            .expect("a recent version must be in the history");
        let encoded_bytes = postcard::to_stdvec(&deltas).unwrap().len();
        assert!(
            encoded_bytes < 5 * 200,
            "{encoded_bytes} bytes for five buckets"
        );
        let mut bytes = postcard::to_stdvec(&config_with_buckets(505)).unwrap();
        for delta in deltas {
            bytes = delta
                .apply(&bytes)
                .expect("the delta must apply to the previous version");
        }
        assert_eq!(
            postcard::from_bytes::<Config>(&bytes),
            Ok(config_with_buckets(510))
        );
    }
}
