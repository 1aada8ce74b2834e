//! Tests of how group 0 derives shared hosts from the nodes' reports.

use super::cluster::GroupZero;
use crate::state::{HostRegistry, cluster_map};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterCommand, HostIdentity};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::{Level, NodeId};

/// All machines have the same host name.
fn detected(boot_id: &str) -> HostIdentity {
    HostIdentity {
        name: "localhost".to_owned(),
        is_configured: false,
        boot_id: Some(boot_id.to_owned()),
    }
}

fn configured(name: &str, boot_id: &str) -> HostIdentity {
    HostIdentity {
        name: name.to_owned(),
        is_configured: true,
        ..detected(boot_id)
    }
}

fn report(group_0: &mut GroupZero, node_id: u32, host: HostIdentity) {
    let node = NodeId(node_id);
    group_0
        .run(ClusterCommand::SetNodeHost { node, host })
        .unwrap();
}

fn map(group_0: &GroupZero) -> Arc<ClusterMap> {
    cluster_map(&group_0.table).unwrap()
}

fn host_ids(group_0: &GroupZero) -> Vec<u32> {
    let map = map(group_0);
    map.nodes.keys().map(|id| map.host_of(*id).0).collect()
}

/// Returns a cluster with placement groups. A node whose host is `None` reports none.
fn cluster(hosts: impl IntoIterator<Item = Option<HostIdentity>>) -> GroupZero {
    let mut group_0 = GroupZero::new();
    for (node_id, host) in (1..).zip(hosts) {
        if let Some(host) = host {
            report(&mut group_0, node_id, host);
        }
        group_0.register_node(node_id, &[node_id]).unwrap();
    }
    group_0
        .run(ClusterCommand::BuildPlacementGroups { count: Some(8) })
        .unwrap();
    group_0
}

fn cluster_on_kernels(boot_ids: &str) -> GroupZero {
    cluster(boot_ids.split(' ').map(|boot_id| Some(detected(boot_id))))
}

#[test]
fn new_cluster_is_spread_over_hosts_if_it_has_three() {
    let map_of_three = map(&cluster_on_kernels("a b c a b c"));
    assert_eq!(
        map_of_three.current_host_tolerance(map_of_three.shape()),
        Some(1)
    );
    for boot_ids in ["a a a a a a", "a b a b a b"] {
        let mut group_0 = cluster_on_kernels(boot_ids);
        group_0.run(ClusterCommand::SpreadOverHosts).unwrap();
        let map = map(&group_0);
        assert!(map.has_shared_hosts() && !map.hosts.are_failure_domains);
        assert_eq!(map.groups, self::map(&cluster(vec![None; 6])).groups);
    }
    assert_eq!(
        map(&cluster_on_kernels("a b c")),
        map(&cluster(vec![None; 3]))
    );
}

#[test]
fn reboots_do_not_change_the_map() {
    let mut group_0 = cluster_on_kernels("a b c a b c a");
    let map_before = map(&group_0);
    // The second reboot comes before all nodes have started after the first.
    for (node_id, boot_id) in [
        (4, "a2"),
        (2, "b2"),
        (7, "a3"),
        (1, "a3"),
        (5, "b2"),
        (4, "a3"),
    ] {
        report(&mut group_0, node_id, detected(boot_id));
        assert_eq!(map(&group_0), map_before);
    }
}

#[test]
fn node_that_moves_to_another_machine_leaves_its_host() {
    let mut group_0 = cluster_on_kernels("a b c a b c a");
    report(&mut group_0, 7, detected("b"));
    assert_eq!(host_ids(&group_0), [1, 2, 3, 1, 2, 3, 2]);
    let is_node_2_recorded = |group_0: &GroupZero| {
        let registry = HostRegistry::load(&group_0.table).unwrap();
        registry.is_recorded(NodeId(2), &detected("b"))
    };
    assert!(is_node_2_recorded(&group_0));
    // A move to an unknown machine looks like a reboot, until a node that has stayed reports again.
    report(&mut group_0, 7, detected("d"));
    assert!(!is_node_2_recorded(&group_0));
    report(&mut group_0, 2, detected("b"));
    assert!(is_node_2_recorded(&group_0));
    assert_eq!(host_ids(&group_0), [1, 2, 3, 1, 2, 3, 7]);
}

#[test]
fn option_overrides_the_boot_id() {
    let unreadable = HostIdentity {
        boot_id: None,
        ..detected("")
    };
    let hosts = [
        configured("x", "a"),
        configured("y", "a"),
        configured("x", "b"),
        detected("b"),
        unreadable.clone(),
        unreadable,
    ];
    assert_eq!(host_ids(&cluster(hosts.map(Some))), [1, 2, 1, 1, 5, 6]);
}

#[test]
fn upgraded_cluster_waits_for_all_nodes_and_for_the_leader() {
    let mut group_0 = cluster(vec![None; 7]);
    let map_before = map(&group_0);
    for (node_id, boot_id) in (1..).zip(["a", "b", "c", "a", "b", "c"]) {
        report(&mut group_0, node_id, detected(boot_id));
        assert_eq!(map(&group_0), map_before);
    }
    let node = NodeId(7);
    let state = NodeState::Out;
    group_0
        .run(ClusterCommand::SetNodeState { node, state })
        .unwrap();
    assert_eq!(host_ids(&group_0), [1, 2, 3, 1, 2, 3, 7]);
    let map_with_hosts = map(&group_0);
    assert_eq!(map_with_hosts.shape().data_shard_count(), 10);
    group_0.run(ClusterCommand::SpreadOverHosts).unwrap();
    assert_eq!(map(&group_0).shape().data_shard_count(), 8);
    assert_eq!(map(&group_0).groups, map_with_hosts.groups);
}

#[test]
fn draining_the_third_host_returns_to_spreading_over_nodes() {
    let mut group_0 = cluster_on_kernels("a b c a b");
    assert!(map(&group_0).hosts.are_failure_domains);
    group_0
        .run(ClusterCommand::DrainNode { node: NodeId(3) })
        .unwrap();
    assert!(!map(&group_0).hosts.are_failure_domains && map(&group_0).has_spread_rule());
}

#[test]
fn nothing_about_hosts_is_stored_below_level_6() {
    let mut group_0 = GroupZero::at_feature_level(Level(5));
    for node_id in 1..=3 {
        group_0.register_node(node_id, &[node_id]).unwrap();
        let node = NodeId(node_id);
        let state = NodeState::Out;
        group_0
            .run(ClusterCommand::SetNodeState { node, state })
            .unwrap();
    }
    let registry = HostRegistry::load(&group_0.table).unwrap();
    assert_eq!(registry, HostRegistry::default());
}
