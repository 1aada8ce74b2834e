//! What this replica knows about the links between all replicas, and about their disks. The peer
//! probes (`server/peer_probes.rs`) keep it up to date.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;
use tenfour_metadata_client::api::cluster::HostIdentity;
use tenfour_metadata_client::api::links::{DiskSpace, ReplicaReport};

#[derive(Default)]
pub(crate) struct Reachability(Mutex<Reports>);

#[derive(Default)]
struct Reports {
    own: ReplicaReport,
    /// The last report of each peer that responds, and since when it has been responding.
    peers: BTreeMap<u64, (Instant, ReplicaReport)>,
    /// The hosts of this replica and of the peers that respond.
    hosts: BTreeMap<u64, HostIdentity>,
}

impl Reachability {
    pub(crate) fn own_report(&self) -> ReplicaReport {
        self.0.lock().own.clone()
    }

    pub(crate) fn set_rack(&self, rack: Option<String>) {
        self.0.lock().own.rack = rack;
    }

    pub(crate) fn set_host(&self, replica_id: u64, host: Option<HostIdentity>) {
        let hosts = &mut self.0.lock().hosts;
        match host {
            Some(host) => hosts.insert(replica_id, host),
            None => hosts.remove(&replica_id),
        };
    }

    pub(crate) fn hosts(&self) -> BTreeMap<u64, HostIdentity> {
        self.0.lock().hosts.clone()
    }

    pub(crate) fn set_disk_space(&self, disk: DiskSpace) {
        self.0.lock().own.disk = disk;
    }

    pub(crate) fn record_report(&self, peer_id: u64, report: ReplicaReport) {
        let mut reports = self.0.lock();
        reports.own.unreachable_replicas.remove(&peer_id);
        let previous = reports.peers.get(&peer_id);
        let responding_since = previous.map_or_else(Instant::now, |(since, _)| *since);
        reports.peers.insert(peer_id, (responding_since, report));
    }

    pub(crate) fn record_unreachable(&self, peer_id: u64) {
        let mut reports = self.0.lock();
        reports.peers.remove(&peer_id);
        reports.hosts.remove(&peer_id);
        reports.own.unreachable_replicas.insert(peer_id);
    }

    /// Forgets a peer that has left the cluster, or that runs a release without probes.
    pub(crate) fn forget(&self, peer_id: u64) {
        let mut reports = self.0.lock();
        reports.peers.remove(&peer_id);
        reports.hosts.remove(&peer_id);
        reports.own.unreachable_replicas.remove(&peer_id);
    }

    pub(crate) fn responding_since(&self, peer_id: u64) -> Option<Instant> {
        self.0.lock().peers.get(&peer_id).map(|(since, _)| *since)
    }

    /// Returns the reports of this replica and of the peers that respond.
    pub(crate) fn all_reports(&self, own_id: u64) -> BTreeMap<u64, ReplicaReport> {
        let reports = self.0.lock();
        let peer_reports = reports.peers.iter();
        peer_reports
            .map(|(id, (_, report))| (*id, report.clone()))
            .chain([(own_id, reports.own.clone())])
            .collect()
    }

    /// Returns the replicas whose disks are known to be full.
    pub(crate) fn full_replicas(&self, own_id: u64) -> BTreeSet<u64> {
        let reports = self.0.lock();
        let peer_disks = reports
            .peers
            .iter()
            .map(|(id, (_, report))| (*id, report.disk));
        peer_disks
            .chain([(own_id, reports.own.disk)])
            .filter(|(_, disk)| disk.is_full())
            .map(|(id, _)| id)
            .collect()
    }

    /// Whether another of the `voters` has more links that work in both directions than this one.
    /// A replica that probes no majority assumes so: its Raft heartbeats may still get through on
    /// old connections, while large messages and handshakes do not.
    pub(crate) fn has_better_connected_voter(&self, own_id: u64, voters: &BTreeSet<u64>) -> bool {
        let reports = self.0.lock();
        let report_of = |id: &u64| match reports.peers.get(id) {
            _ if *id == own_id => Some(&reports.own),
            peer => peer.map(|(_, report)| report),
        };
        let fails_to_reach = |from: &u64, to: &u64| {
            report_of(from).is_some_and(|report| report.unreachable_replicas.contains(to))
        };
        let link_count = |id: &u64| {
            let works = |other: &&u64| !fails_to_reach(id, other) && !fails_to_reach(other, id);
            voters.iter().filter(works).count()
        };
        let own_link_count = link_count(&own_id);
        own_link_count <= voters.len() / 2
            || voters
                .iter()
                .any(|id| report_of(id).is_some() && link_count(id) > own_link_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the view of replica 1 of three, given the links `(from, to)` that fail.
    fn is_another_voter_better(broken_links: &[(u64, u64)]) -> bool {
        let reachability = Reachability::default();
        for peer_id in [2, 3] {
            let links_of_peer = broken_links.iter().filter(|(from, _)| *from == peer_id);
            let report = ReplicaReport {
                unreachable_replicas: links_of_peer.map(|(_, to)| *to).collect(),
                ..ReplicaReport::default()
            };
            reachability.record_report(peer_id, report);
            if broken_links.contains(&(1, peer_id)) {
                reachability.record_unreachable(peer_id);
            }
        }
        reachability.has_better_connected_voter(1, &[1, 2, 3].into())
    }

    #[test]
    fn voter_with_more_working_links_is_better_connected() {
        assert!(!is_another_voter_better(&[]));
        assert!(!is_another_voter_better(&[(1, 3), (2, 3)]), "3 is dead");
        assert!(
            !is_another_voter_better(&[(2, 3), (3, 2)]),
            "1 is in the middle"
        );
        assert!(
            is_another_voter_better(&[(1, 3), (3, 1)]),
            "2 is in the middle"
        );
        assert!(
            is_another_voter_better(&[(2, 1), (3, 1)]),
            "1 has a firewall"
        );
        assert!(is_another_voter_better(&[(3, 1)]), "one direction is cut");
        assert!(
            is_another_voter_better(&[(1, 2), (1, 3)]),
            "1 gets no reports"
        );
    }
}
