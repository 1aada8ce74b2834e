//! Stores which process serves each node, and the progress of its disks.

use super::{ClusterTxn, parse_key_number};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::ClusterReply;
use tenfour_metadata_client::api::claims::NodeClaim;
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterSuccess};
use tenfour_types::NodeId;

fn claim_key(node: NodeId) -> Vec<u8> {
    keys::state_with_number(tag::NODE_CLAIM, node.0.into())
}

/// Serial numbers may skip values, since a restore takes the stored claim back in time.
pub(super) fn claim_node(
    txn: &mut ClusterTxn<'_>,
    node: NodeId,
    claim: &NodeClaim,
) -> Result<ClusterReply, TableError> {
    let is_superseded = load_node_claim(txn.table, node)?.is_some_and(|stored| {
        stored.serial > claim.serial
            || (stored.serial == claim.serial && stored.nonce != claim.nonce)
    });
    if is_superseded {
        return Ok(Err(ClusterRejection::NodeClaimed(node)));
    }
    rows::put(txn.table, Space::State, claim_key(node), claim)?;
    Ok(Ok(ClusterSuccess::Done))
}

pub fn load_node_claim(table: &dyn Table, node: NodeId) -> Result<Option<NodeClaim>, TableError> {
    rows::get(table, Space::State, &claim_key(node))
}

/// Returns the serial number of each node's claim.
pub fn load_claim_serials(table: &dyn Table) -> Result<BTreeMap<NodeId, u64>, TableError> {
    let mut serials = BTreeMap::new();
    let prefix = keys::state(tag::NODE_CLAIM);
    rows::scan_prefix(table, Space::State, &prefix, &prefix, &mut |key, value| {
        let node = NodeId(parse_key_number(key)? as u32);
        serials.insert(node, rows::decode_leading_fields(value)?);
        Ok(ScanControl::Continue)
    })?;
    Ok(serials)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::MemoryTable;

    #[test]
    fn only_a_newer_claim_or_a_retransmission_is_accepted() {
        let mut table = MemoryTable::default();
        let mut txn = ClusterTxn::load(&mut table).unwrap();
        let mut claim = |node, serial, nonce| {
            let claim = NodeClaim {
                serial,
                nonce,
                ..NodeClaim::default()
            };
            claim_node(&mut txn, NodeId(node), &claim).unwrap().is_ok()
        };
        assert!(claim(1, 1, 70));
        assert!(claim(1, 1, 70), "a retransmission");
        assert!(!claim(1, 1, 71), "a rival that read the same claim");
        assert!(claim(1, 300, 72), "a holder that outlived a restore");
        assert!(!claim(1, 2, 70), "a holder that was replaced");
        assert!(claim(2, 1, 71), "another node");
        assert_eq!(
            load_claim_serials(&table).unwrap(),
            [(NodeId(1), 300), (NodeId(2), 1)].into()
        );
    }
}
