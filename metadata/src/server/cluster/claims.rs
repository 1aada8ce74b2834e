//! Separates the heartbeats of the process that holds a node's claim from those of its copies.

use super::ClusterGroupState;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::claims::{ClaimsReport, UnverifiedDisk};
use tenfour_metadata_client::api::cluster::Heartbeat;
use tenfour_types::{NodeId, Scaled};

/// A rejected copy is reported for this long after its last heartbeat.
const REJECTED_COPY_TTL: Duration = Duration::from_secs(10);

/// What a heartbeat's sender is to its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) enum HeartbeatSender {
    /// The heartbeat counts. `had_rival` is set once after a former holder was heard serving: that
    /// process may have repaired shards onto its own disks.
    Holder {
        had_rival: bool,
    },
    Other,
}

#[derive(Default)]
pub(in crate::server) struct ClaimMonitor {
    unverified_disks: BTreeMap<NodeId, Vec<UnverifiedDisk>>,
    rejected_copies: BTreeMap<(NodeId, IpAddr), Instant>,
    holder_ips: BTreeMap<NodeId, IpAddr>,
    nodes_with_rival: BTreeSet<NodeId>,
}

impl ClusterGroupState {
    /// What a former leader has heard would be out of date when it leads again.
    pub(in crate::server) fn reset_claim_monitor(&self) {
        *self.claim_monitor.lock() = ClaimMonitor::default();
    }
}

impl ClaimMonitor {
    /// `claim_serial` is that of the node's stored claim, or 0 if it has none.
    pub(in crate::server) fn record(
        &mut self,
        heartbeat: &Heartbeat,
        sender_ip: IpAddr,
        claim_serial: u64,
        now: Instant,
    ) -> HeartbeatSender {
        let node = heartbeat.node;
        if heartbeat.is_rejected_copy {
            self.rejected_copies
                .retain(|_, heard_at| is_recent(*heard_at, now));
            self.rejected_copies.insert((node, sender_ip), now);
            return HeartbeatSender::Other;
        }
        // A process claims its node only once it has locked the disks.
        let is_starting = heartbeat.is_opening && heartbeat.claim_serial == 0;
        if is_starting {
            return HeartbeatSender::Holder { had_rival: false };
        }
        if heartbeat.claim_serial < claim_serial {
            self.nodes_with_rival.insert(node);
            return HeartbeatSender::Other;
        }
        // A copy that was rejected has been restarted, and serves now. If the holder's address is
        // unchanged, a rejected copy at that address is a second process.
        if self.holder_ips.insert(node, sender_ip) != Some(sender_ip) {
            self.rejected_copies.remove(&(node, sender_ip));
        }
        self.unverified_disks.remove(&node);
        if !heartbeat.unverified_disks.is_empty() {
            self.unverified_disks
                .insert(node, heartbeat.unverified_disks.clone());
        }
        HeartbeatSender::Holder {
            had_rival: self.nodes_with_rival.remove(&node),
        }
    }

    pub(super) fn report(&self, now: Instant) -> ClaimsReport {
        let running_copies = self
            .rejected_copies
            .iter()
            .filter(|(_, heard_at)| is_recent(**heard_at, now));
        ClaimsReport {
            unverified_disks: self.unverified_disks.clone(),
            rejected_copies: running_copies
                .map(|((node, ip), _)| (*node, ip.to_string()))
                .collect(),
        }
    }
}

fn is_recent(heard_at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(heard_at) < REJECTED_COPY_TTL.scaled()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_holder_counts_and_it_learns_of_a_rival_once() {
        let mut monitor = ClaimMonitor::default();
        let now = Instant::now();
        let mut record = |claim_serial, is_rejected_copy| {
            let heartbeat = Heartbeat {
                node: NodeId(3),
                claim_serial,
                is_rejected_copy,
                ..Heartbeat::default()
            };
            monitor.record(&heartbeat, IpAddr::from([10, 0, 0, 4]), 5, now)
        };
        let holder = |had_rival| HeartbeatSender::Holder { had_rival };
        assert_eq!(record(5, false), holder(false));
        assert_eq!(record(0, true), HeartbeatSender::Other);
        assert_eq!(record(4, false), HeartbeatSender::Other);
        assert_eq!(record(6, false), holder(true));
        assert_eq!(record(6, false), holder(false));
        assert_eq!(
            monitor.report(now).rejected_copies,
            [(NodeId(3), "10.0.0.4".to_owned())].into()
        );
        let later = now + REJECTED_COPY_TTL;
        assert!(monitor.report(later).rejected_copies.is_empty());
    }

    #[test]
    fn copy_that_takes_over_is_no_longer_reported_as_rejected() {
        let mut monitor = ClaimMonitor::default();
        let now = Instant::now();
        let mut count_rejected_after = |host, is_rejected_copy| {
            let heartbeat = Heartbeat {
                is_rejected_copy,
                ..Heartbeat::default()
            };
            monitor.record(&heartbeat, IpAddr::from([10, 0, 0, host]), 0, now);
            monitor.report(now).rejected_copies.len()
        };
        assert_eq!(count_rejected_after(2, true), 1);
        assert_eq!(count_rejected_after(1, false), 1);
        assert_eq!(count_rejected_after(2, false), 0);
    }
}
