//! Recent changes to the cluster map and the config, so that clients can receive deltas instead of
//! full copies.
//!
//! Invariants:
//!
//! - Each retained delta starts at the version where the previous one ends.
//! - Together, the deltas take at most half as many bytes as the full map or config.

use serde::Serialize;
use std::collections::VecDeque;
use std::sync::Arc;
use tenfour_metadata_client::api::{Config, Delta};
use tenfour_placement::{ClusterMap, MapDelta};
use tenfour_types::{ConfigVersion, Epoch, Wire};

/// Maximum number of deltas retained. The limit applies to the map and to the config separately.
const DELTAS_MAX: usize = 256;

/// Deltas between the versions that this replica has seen.
#[derive(Default)]
pub(super) struct DeltaHistory {
    map_deltas: DeltaChain<MapDelta>,
    config_deltas: DeltaChain<Delta>,
}

struct DeltaChain<T>(VecDeque<VersionDelta<T>>);

struct VersionDelta<T> {
    from_version: u64,
    to_version: u64,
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
    pub(super) fn record_map_change(&mut self, old_map: &ClusterMap, new_map: &ClusterMap) {
        if !MapDelta::can_express(old_map, new_map) {
            // Clients fetch the whole map.
            self.map_deltas = DeltaChain::default();
        } else if old_map.epoch != new_map.epoch {
            let delta = MapDelta::between(old_map, new_map);
            self.map_deltas.push_and_trim(
                old_map.epoch.0,
                new_map.epoch.0,
                delta,
                new_map.to_bytes().len(),
            );
        }
    }

    /// Records a config change. Does nothing if the version is unchanged.
    pub(super) fn record_config_change(&mut self, old_config: &Config, new_config: &Config) {
        if old_config.version != new_config.version
            && let (Ok(old_bytes), Ok(new_bytes)) = (
                postcard::to_stdvec(old_config),
                postcard::to_stdvec(new_config),
            )
        {
            let delta = Delta::between(&old_bytes, &new_bytes);
            self.config_deltas.push_and_trim(
                old_config.version.0,
                new_config.version.0,
                delta,
                new_bytes.len(),
            );
        }
    }

    /// Returns the deltas from `epoch` to the newest epoch, or `None` if no retained delta starts
    /// at `epoch`.
    pub(super) fn map_deltas_since(&self, epoch: Epoch) -> Option<Vec<Arc<MapDelta>>> {
        self.map_deltas.deltas_since(epoch.0)
    }

    /// Like `map_deltas_since`, for the config.
    pub(super) fn config_deltas_since(&self, version: ConfigVersion) -> Option<Vec<Arc<Delta>>> {
        self.config_deltas.deltas_since(version.0)
    }
}

impl<T: Serialize> DeltaChain<T> {
    /// Appends a delta, and drops the oldest deltas until the count and size limits are met.
    /// `full_bytes` is the encoded size of the whole new map or config.
    fn push_and_trim(&mut self, from_version: u64, to_version: u64, delta: T, full_bytes: usize) {
        let Self(deltas) = self;
        if deltas
            .back()
            .is_some_and(|last_delta| last_delta.to_version != from_version)
        {
            deltas.clear();
        }
        let encoded_len: usize =
            postcard::to_stdvec(&delta).map_or(usize::MAX, |bytes| bytes.len());
        deltas.push_back(VersionDelta {
            from_version,
            to_version,
            encoded_len,
            delta: Arc::new(delta),
        });
        let total_bytes = |deltas: &VecDeque<VersionDelta<T>>| {
            deltas.iter().fold(0, |sum: usize, version_delta| {
                sum.saturating_add(version_delta.encoded_len)
            })
        };
        while deltas.len() > DELTAS_MAX || total_bytes(deltas) > full_bytes / 2 {
            deltas.pop_front();
        }
    }

    fn deltas_since(&self, version: u64) -> Option<Vec<Arc<T>>> {
        let first_index: usize = self
            .0
            .iter()
            .position(|version_delta| version_delta.from_version == version)?;
        Some(
            self.0
                .iter()
                .skip(first_index)
                .map(|version_delta| Arc::clone(&version_delta.delta))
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

    fn map_at_epoch(epoch: u64) -> ClusterMap {
        let make_node = |node_id: u32| {
            let state = if u64::from(node_id) == epoch % 200 {
                NodeState::Down
            } else {
                NodeState::Up
            };
            let endpoints = vec!["tcp:10.0.0.1:7000".to_owned()];
            (
                NodeId(node_id),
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
            history.record_map_change(&map_at_epoch(epoch - 1), &map_at_epoch(epoch));
            history.record_map_change(&map_at_epoch(epoch), &map_at_epoch(epoch));
        }
        for epoch in [40, 45, 49] {
            let deltas = history
                .map_deltas_since(Epoch(epoch))
                .expect("a recent epoch must be in the history");
            let deltas = deltas.iter().map(AsRef::as_ref);
            assert_eq!(
                MapDelta::apply_all(deltas, &map_at_epoch(epoch)),
                Ok(map_at_epoch(50))
            );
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
        history.record_map_change(&map_at_epoch(60), &map_at_epoch(61));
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
            let make_bucket = |bucket_number: u64| {
                let name = BucketName::new(&format!("bucket-{bucket_number:04}")).unwrap();
                let owner = "alice".to_owned();
                let state = BucketState::Open;
                let id = BucketId(bucket_number);
                (
                    name.clone(),
                    Bucket {
                        id,
                        name,
                        owner,
                        created_ms: 1_766_000_000_000 + bucket_number,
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
            history.record_config_change(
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
        let mut config_bytes = postcard::to_stdvec(&config_with_buckets(505)).unwrap();
        for delta in deltas {
            config_bytes = delta
                .apply(&config_bytes)
                .expect("the delta must apply to the previous version");
        }
        assert_eq!(
            postcard::from_bytes::<Config>(&config_bytes),
            Ok(config_with_buckets(510))
        );
    }
}
