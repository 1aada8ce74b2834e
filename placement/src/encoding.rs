//! Serialization of the cluster map. The map is embedded in stored metadata and in responses, so
//! the encoding of earlier feature levels must remain valid.
//!
//! The *short encoding*, from feature levels 1 to 3, has four values: the epoch, the nodes, the
//! disks and the placement groups.
//!
//! The *extended encoding* is used if `target_node_tolerance` is not 0. It puts
//! [`EXTENDED_FORMAT_MARKER`] and `target_node_tolerance` in front of those four values.
//!
//! If nodes share hosts, which the map records from feature level 6 on, [`HOSTS_FORMAT_MARKER`] and
//! `hosts` take the place of [`EXTENDED_FORMAT_MARKER`].

use crate::map::{ClusterMap, SharedHosts};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use tenfour_types::Epoch;

/// Starts the extended encoding. It takes the place of the short encoding's epoch, and no cluster
/// ever reaches this epoch. The value is stored on disk, so it must not change.
const EXTENDED_FORMAT_MARKER: Epoch = Epoch(u64::MAX);
/// Like `EXTENDED_FORMAT_MARKER`, for a map with shared hosts.
const HOSTS_FORMAT_MARKER: Epoch = Epoch(u64::MAX - 1);
/// Number of values in the longest encoding.
const VALUE_COUNT_MAX: usize = 7;

impl Serialize for ClusterMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            epoch,
            nodes,
            disks,
            groups,
            target_node_tolerance,
            hosts,
        } = self;
        if *hosts != SharedHosts::default() {
            (
                HOSTS_FORMAT_MARKER,
                hosts,
                target_node_tolerance,
                epoch,
                nodes,
                disks,
                groups,
            )
                .serialize(serializer)
        } else if *target_node_tolerance == 0 && *epoch < HOSTS_FORMAT_MARKER {
            (epoch, nodes, disks, groups).serialize(serializer)
        } else {
            (
                EXTENDED_FORMAT_MARKER,
                target_node_tolerance,
                epoch,
                nodes,
                disks,
                groups,
            )
                .serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for ClusterMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // This also works for the shorter encodings. postcard stores no length for a tuple, so the
        // visitor can stop early.
        deserializer.deserialize_tuple(VALUE_COUNT_MAX, ClusterMapVisitor)
    }
}

struct ClusterMapVisitor;

impl<'de> Visitor<'de> for ClusterMapVisitor {
    type Value = ClusterMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a cluster map")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<ClusterMap, A::Error> {
        let first_value = next_value(&mut values)?;
        let hosts = match first_value {
            HOSTS_FORMAT_MARKER => next_value(&mut values)?,
            _ => SharedHosts::default(),
        };
        let (target_node_tolerance, epoch) = match first_value {
            EXTENDED_FORMAT_MARKER | HOSTS_FORMAT_MARKER => {
                (next_value(&mut values)?, next_value(&mut values)?)
            }
            epoch => (0, epoch),
        };
        Ok(ClusterMap {
            epoch,
            nodes: next_value(&mut values)?,
            disks: next_value(&mut values)?,
            groups: next_value(&mut values)?,
            target_node_tolerance,
            hosts,
        })
    }
}

fn next_value<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(values: &mut A) -> Result<T, A::Error> {
    values
        .next_element()?
        .ok_or_else(|| Error::custom("truncated cluster map"))
}
