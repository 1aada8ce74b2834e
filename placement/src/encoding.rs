//! Serialization of the cluster map. The map is embedded in stored metadata and in responses, so
//! the encoding of earlier feature levels must remain valid.
//!
//! The *short encoding*, from feature levels 1 to 3, has four values: the epoch, the nodes, the
//! disks and the placement groups.
//!
//! The *extended encoding* is used if `target_node_tolerance` is not 0. It puts
//! [`EXTENDED_FORMAT_MARKER`] and `target_node_tolerance` in front of those four values.

use crate::map::ClusterMap;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use tenfour_types::Epoch;

/// Starts the extended encoding. It takes the place of the short encoding's epoch, and no cluster
/// ever reaches this epoch. The value is stored on disk, so it must not change.
const EXTENDED_FORMAT_MARKER: Epoch = Epoch(u64::MAX);
/// Number of values in the extended encoding.
const EXTENDED_VALUE_COUNT: usize = 6;

impl Serialize for ClusterMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            epoch,
            nodes,
            disks,
            groups,
            target_node_tolerance,
        } = self;
        if *target_node_tolerance == 0 && *epoch != EXTENDED_FORMAT_MARKER {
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
        // Requesting six values also works for the short encoding. postcard stores no length for a
        // tuple, so the visitor can stop after four.
        deserializer.deserialize_tuple(EXTENDED_VALUE_COUNT, ClusterMapVisitor)
    }
}

struct ClusterMapVisitor;

impl<'de> Visitor<'de> for ClusterMapVisitor {
    type Value = ClusterMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a cluster map")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<ClusterMap, A::Error> {
        let (target_node_tolerance, epoch) = match next_value(&mut values)? {
            EXTENDED_FORMAT_MARKER => (next_value(&mut values)?, next_value(&mut values)?),
            epoch => (0, epoch),
        };
        Ok(ClusterMap {
            epoch,
            nodes: next_value(&mut values)?,
            disks: next_value(&mut values)?,
            groups: next_value(&mut values)?,
            target_node_tolerance,
        })
    }
}

fn next_value<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(values: &mut A) -> Result<T, A::Error> {
    values
        .next_element()?
        .ok_or_else(|| Error::custom("truncated cluster map"))
}
