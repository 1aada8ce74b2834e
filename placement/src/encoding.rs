//! The encoding of the cluster map, which is nested in rows and responses of every feature level.
//!
//! Levels 1 to 3 encode the epoch, the nodes, the disks and the groups. A map with `node_losses`
//! has [`EXTENDED`] and that number in front of them.

use crate::map::ClusterMap;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use tenfour_types::Epoch;

/// Takes the place of the epoch (*stored*). No cluster reaches it.
const EXTENDED: Epoch = Epoch(u64::MAX);
/// Number of values in the longer encoding.
const VALUES_MAX: usize = 6;

impl Serialize for ClusterMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            epoch,
            nodes,
            disks,
            groups,
            node_losses,
        } = self;
        if *node_losses == 0 && *epoch != EXTENDED {
            (epoch, nodes, disks, groups).serialize(serializer)
        } else {
            (EXTENDED, node_losses, epoch, nodes, disks, groups).serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for ClusterMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // postcard stores no length for a tuple, so the visitor may read fewer values.
        deserializer.deserialize_tuple(VALUES_MAX, MapVisitor)
    }
}

struct MapVisitor;

impl<'de> Visitor<'de> for MapVisitor {
    type Value = ClusterMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a cluster map")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<ClusterMap, A::Error> {
        let (node_losses, epoch) = match next(&mut values)? {
            EXTENDED => (next(&mut values)?, next(&mut values)?),
            epoch => (0, epoch),
        };
        Ok(ClusterMap {
            epoch,
            nodes: next(&mut values)?,
            disks: next(&mut values)?,
            groups: next(&mut values)?,
            node_losses,
        })
    }
}

fn next<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(values: &mut A) -> Result<T, A::Error> {
    values
        .next_element()?
        .ok_or_else(|| Error::custom("truncated cluster map"))
}
