//! Tests of metadata group 0, which holds the cluster configuration: buckets, users, leases
//! (gateway sessions) and the cluster map. Also tests the delivery of fences.

use super::*;
use crate::state::rows::GroupHead;
use crate::state::{
    apply_cluster_command, cluster_config, cluster_map, cluster_overview, pending_fences,
};
use tenfour_metadata_client::api::cluster::{
    BucketState, ClusterCommand, ClusterRejection, ClusterReply, ClusterSuccess, User,
};
use tenfour_placement::{DiskState, NodeState};
use tenfour_types::limits::ACCESS_KEY_BYTES_MAX;
use tenfour_types::{BucketName, ClusterId, DiskId, Level, NodeId};

fn user(name: &str) -> User {
    let [access_key, secret_key, display_name] = [name, "secret", name].map(str::to_owned);
    User {
        access_key,
        secret_key,
        display_name,
        enabled: true,
        root: false,
    }
}

pub(super) struct GroupZero {
    pub(super) table: MemoryTable,
    last_sequence: u64,
}

impl GroupZero {
    pub(super) fn new() -> Self {
        Self::at_feature_level(Level::NEWEST)
    }
    pub(super) fn at_feature_level(level: Level) -> Self {
        let mut group_0 = Self {
            table: MemoryTable::default(),
            last_sequence: 0,
        };
        let cluster_id = ClusterId([1; 16]);
        group_0.run(ClusterCommand::RaiseLevel { level }).unwrap();
        group_0
            .run(ClusterCommand::Bootstrap {
                cluster: cluster_id,
                metadata_group_count: 2,
                root_user: Some(user("root")),
            })
            .unwrap();
        group_0
    }
    pub(super) fn run(&mut self, command: ClusterCommand) -> ClusterReply {
        self.last_sequence += 1;
        self.run_command_with_sequence(self.last_sequence, &command)
    }
    fn run_command_with_sequence(
        &mut self,
        command_sequence: u64,
        command: &ClusterCommand,
    ) -> ClusterReply {
        apply_cluster_command(
            &mut self.table,
            Some(id(1 << 40, command_sequence)),
            command,
        )
        .unwrap()
        .reply
    }
    fn create_bucket(&mut self, name: &str, owner_access_key: &str) -> ClusterReply {
        let name = BucketName::new(name).unwrap();
        self.run(ClusterCommand::CreateBucket {
            name,
            owner_access_key: owner_access_key.into(),
            created_ms: 1,
        })
    }
    pub(super) fn register_node(&mut self, node_id: u32, disk_ids: &[u32]) -> ClusterReply {
        let disks = disk_ids.iter().map(|&disk| (DiskId(disk), 10)).collect();
        let endpoints = vec![format!("tcp:127.0.0.1:{node_id}")];
        self.run(ClusterCommand::RegisterNode {
            node: NodeId(node_id),
            endpoints,
            rack: "r".into(),
            disks,
        })
    }
    /// Applies the fences that are pending for `group` to `replica`, and acknowledges them in group
    /// 0.
    pub(super) fn deliver_pending_fences(&mut self, group: MetaGroupId, replica: &mut Replica) {
        loop {
            let fence_batch = pending_fences(&self.table, group, 3).unwrap();
            let Some(&(last_fence_number, _)) = fence_batch.last() else {
                break;
            };
            for (fence_number, fence) in fence_batch {
                replica
                    .run_command(
                        id(0, 0),
                        IndexCommand::Fence {
                            fence_number,
                            fence,
                        },
                    )
                    .unwrap();
            }
            self.run(ClusterCommand::FenceDone {
                group,
                fence_number: last_fence_number,
            })
            .unwrap();
        }
    }
}

pub(super) fn empty_replica(group: MetaGroupId) -> Replica {
    let mut table = MemoryTable::default();
    init_object_group_tables(&mut table, group).unwrap();
    Replica {
        table,
        applied_index: 0,
        changes_per_command: Vec::new(),
        last_fence_number: 0,
    }
}

#[test]
fn cluster_is_bootstrapped_once() {
    let mut table = MemoryTable::default();
    let grant_lease = ClusterCommand::GrantLease { holder: "x".into() };
    let outcome_before_bootstrap = apply_cluster_command(&mut table, None, &grant_lease).unwrap();
    assert_eq!(
        outcome_before_bootstrap.reply,
        Err(ClusterRejection::WrongBootstrapState)
    );
    let mut group_0 = GroupZero::new();
    let bootstrap_command = |cluster_id_byte| ClusterCommand::Bootstrap {
        cluster: ClusterId([cluster_id_byte; 16]),
        metadata_group_count: 2,
        root_user: None,
    };
    assert_eq!(group_0.run(bootstrap_command(1)), Ok(ClusterSuccess::Done));
    assert_eq!(
        group_0.run(bootstrap_command(2)),
        Err(ClusterRejection::WrongBootstrapState)
    );
    let config = cluster_config(&group_0.table).unwrap();
    assert_eq!(
        (config.key_slot_owners.len(), config.users.len()),
        (1024, 1)
    );
}

#[test]
fn bucket_names_are_unique_and_ids_are_not_reused() {
    let mut group_0 = GroupZero::new();
    group_0
        .run(ClusterCommand::PutUser { user: user("eve") })
        .unwrap();
    assert_eq!(
        group_0.create_bucket("photos", "nobody"),
        Err(ClusterRejection::NoSuchUser)
    );
    let Ok(ClusterSuccess::Bucket(bucket)) = group_0.create_bucket("photos", "root") else {
        panic!()
    };
    assert_eq!(
        group_0.create_bucket("photos", "root"),
        Err(ClusterRejection::BucketOwnedByYou)
    );
    assert_eq!(
        group_0.create_bucket("photos", "eve"),
        Err(ClusterRejection::BucketExists)
    );
    let version_before_close = cluster_config(&group_0.table).unwrap().version;

    let close_command = ClusterCommand::CloseBucket { bucket: bucket.id };
    let Ok(ClusterSuccess::Closing {
        deletion_attempt: first_attempt_number,
    }) = group_0.run(close_command.clone())
    else {
        panic!()
    };
    assert_eq!(
        group_0.run(close_command.clone()),
        Ok(ClusterSuccess::Closing {
            deletion_attempt: first_attempt_number
        }),
        "a second CloseBucket should join the deletion attempt in progress"
    );
    let config = cluster_config(&group_0.table).unwrap();
    assert_eq!(config.buckets[&bucket.name].state, BucketState::Closing);
    assert!(config.version > version_before_close);
    let finish_command = |attempt_number, is_empty| ClusterCommand::FinishCloseBucket {
        bucket: bucket.id,
        deletion_attempt: attempt_number,
        is_empty,
    };
    assert_eq!(
        group_0.run(finish_command(first_attempt_number, false)),
        Ok(ClusterSuccess::Done)
    );
    assert_eq!(
        group_0.run(finish_command(first_attempt_number, true)),
        Err(ClusterRejection::DeletionAttemptSuperseded),
        "the bucket should have been reopened"
    );
    let Ok(ClusterSuccess::Closing {
        deletion_attempt: second_attempt_number,
    }) = group_0.run(close_command)
    else {
        panic!()
    };
    assert_eq!(
        group_0.run(finish_command(first_attempt_number, true)),
        Err(ClusterRejection::DeletionAttemptSuperseded),
        "the result of an earlier deletion attempt should be rejected"
    );
    assert_eq!(
        group_0.run(finish_command(second_attempt_number, true)),
        Ok(ClusterSuccess::Done)
    );
    assert_eq!(
        group_0.run(finish_command(second_attempt_number, true)),
        Err(ClusterRejection::NoSuchBucket)
    );
    let Ok(ClusterSuccess::Bucket(recreated_bucket)) = group_0.create_bucket("photos", "eve")
    else {
        panic!()
    };
    assert_ne!(recreated_bucket.id, bucket.id);
}

#[test]
fn access_key_length_is_limited() {
    let mut group_0 = GroupZero::new();
    let put_user = |group_0: &mut GroupZero, key_length: usize| {
        group_0.run(ClusterCommand::PutUser {
            user: user(&"k".repeat(key_length)),
        })
    };
    assert_eq!(
        put_user(&mut group_0, ACCESS_KEY_BYTES_MAX),
        Ok(ClusterSuccess::Done)
    );
    let version_before_rejections = cluster_config(&group_0.table).unwrap().version;
    for key_length in [0, ACCESS_KEY_BYTES_MAX + 1, 5000] {
        assert_eq!(
            put_user(&mut group_0, key_length),
            Err(ClusterRejection::InvalidAccessKeyLength),
            "key length {key_length}"
        );
    }
    let config = cluster_config(&group_0.table).unwrap();
    assert_eq!(
        (config.version, config.users.len()),
        (version_before_rejections, 2),
        "rejected commands should change nothing"
    );
    assert!(
        ClusterRejection::InvalidAccessKeyLength
            .to_string()
            .contains("1 to 128 bytes")
    );
    // A user with an overlong access key, stored by an older release, can still be disabled.
    let overlong_key = "k".repeat(ACCESS_KEY_BYTES_MAX + 1);
    let row_key = crate::state::keys::state_with_text(crate::state::keys::tag::USER, &overlong_key);
    crate::state::rows::put(
        &mut group_0.table,
        Space::State,
        row_key,
        &user(&overlong_key),
    )
    .unwrap();
    let disabled_user = User {
        enabled: false,
        ..user(&overlong_key)
    };
    assert_eq!(
        group_0.run(ClusterCommand::PutUser {
            user: disabled_user
        }),
        Ok(ClusterSuccess::Done)
    );
    assert!(!cluster_config(&group_0.table).unwrap().users[&overlong_key].enabled);
}

#[test]
fn buckets_of_removed_user_are_reassigned_to_root() {
    let mut group_0 = GroupZero::new();
    group_0
        .run(ClusterCommand::PutUser { user: user("eve") })
        .unwrap();
    group_0
        .run(ClusterCommand::PutUser {
            user: User {
                root: true,
                ..user("boss")
            },
        })
        .unwrap();
    group_0.create_bucket("photos", "eve").unwrap();
    group_0.create_bucket("others", "root").unwrap();
    group_0
        .run(ClusterCommand::RemoveUser {
            access_key: "eve".into(),
        })
        .unwrap();
    group_0
        .run(ClusterCommand::PutUser { user: user("eve") })
        .unwrap();
    let config = cluster_config(&group_0.table).unwrap();
    let owner_of = |name: &str| {
        config.buckets[&BucketName::new(name).unwrap()]
            .owner
            .as_str()
    };
    assert_eq!((owner_of("photos"), owner_of("others")), ("boss", "root"));
}

#[test]
fn buckets_per_owner_are_limited() {
    let mut group_0 = GroupZero::new();
    group_0
        .run(ClusterCommand::PutUser { user: user("eve") })
        .unwrap();
    for bucket_number in 0..1000 {
        group_0
            .create_bucket(&format!("bucket-{bucket_number}"), "root")
            .unwrap();
    }
    assert_eq!(
        group_0.create_bucket("one-more", "root"),
        Err(ClusterRejection::TooManyBuckets)
    );
    assert!(group_0.create_bucket("one-more", "eve").is_ok());
}

#[test]
fn duplicate_command_applies_once() {
    let mut group_0 = GroupZero::new();
    let grant_command = ClusterCommand::GrantLease {
        holder: "gateway".into(),
    };
    let first_reply = group_0.run_command_with_sequence(1000, &grant_command);
    assert_eq!(
        group_0.run_command_with_sequence(1000, &grant_command),
        first_reply
    );
    assert_eq!(
        cluster_overview(&group_0.table).unwrap().leases,
        [(LeaseId(1), "gateway".to_owned())]
    );
    // The recorded reply is discarded after 4,096 more commands, so a duplicate is then applied
    // again.
    for sequence in 2000..2000 + 4096 {
        group_0
            .run_command_with_sequence(
                sequence,
                &ClusterCommand::RemoveUser {
                    access_key: "none".into(),
                },
            )
            .unwrap_err();
    }
    assert_ne!(
        group_0.run_command_with_sequence(1000, &grant_command),
        first_reply
    );
    assert_eq!(group_0.table.len(Space::Replies), 4096);
}

#[test]
fn scrub_requests_are_numbered_and_deduplicated() {
    let mut group_0 = GroupZero::new();
    assert_eq!(
        cluster_overview(&group_0.table).unwrap().last_scrub_request,
        0
    );
    assert_eq!(
        group_0.run(ClusterCommand::Scrub),
        Ok(ClusterSuccess::ScrubRequestNumber(1))
    );
    let first_scrub_sequence = group_0.last_sequence;
    assert_eq!(
        group_0.run(ClusterCommand::Scrub),
        Ok(ClusterSuccess::ScrubRequestNumber(2))
    );
    assert_eq!(
        group_0.run_command_with_sequence(first_scrub_sequence, &ClusterCommand::Scrub),
        Ok(ClusterSuccess::ScrubRequestNumber(1)),
        "a duplicate should get the original reply"
    );
    assert_eq!(
        cluster_overview(&group_0.table).unwrap().last_scrub_request,
        2
    );
}

#[test]
fn new_lease_ends_only_leases_of_the_same_holder() {
    let mut group_0 = GroupZero::new();
    let mut replica = empty_replica(GROUP);
    let mut grant_lease = |holder: &str| match group_0.run(ClusterCommand::GrantLease {
        holder: holder.into(),
    }) {
        Ok(ClusterSuccess::Lease(lease_id)) => lease_id,
        other => panic!("{other:?}"),
    };
    let lease_ids = ["a", "b", "", "a", "", "a"].map(&mut grant_lease);
    let live_leases = [
        (lease_ids[1], "b"),
        (lease_ids[2], ""),
        (lease_ids[4], ""),
        (lease_ids[5], "a"),
    ];
    let live_leases = live_leases.map(|(lease, holder)| (lease, holder.to_owned()));
    assert_eq!(
        cluster_overview(&group_0.table).unwrap().leases,
        live_leases
    );
    // The other metadata groups reject commands under the ended leases.
    group_0.deliver_pending_fences(GROUP, &mut replica);
    let config_version = cluster_config(&group_0.table).unwrap().version;
    for (grant_index, lease) in lease_ids.into_iter().enumerate() {
        let mut put = put_envelope(CommandId { lease, sequence: 1 }, "k", 0, etag(1));
        put.config_version = config_version;
        let is_ended = replica.apply_envelope(&put)
            == Err(tenfour_metadata_client::api::IndexRejection::LeaseEnded);
        assert_eq!(
            is_ended,
            grant_index == 0 || grant_index == 3,
            "lease {lease}"
        );
    }
}

#[test]
fn fences_reach_all_groups_in_order_and_are_pruned() {
    let mut group_0 = GroupZero::new();
    let mut replica_1 = empty_replica(MetaGroupId(1));
    let mut replica_2 = empty_replica(MetaGroupId(2));
    let Ok(ClusterSuccess::Lease(lease)) =
        group_0.run(ClusterCommand::GrantLease { holder: "g".into() })
    else {
        panic!()
    };
    let Ok(ClusterSuccess::Bucket(bucket)) = group_0.create_bucket("photos", "root") else {
        panic!()
    };
    assert_eq!(
        cluster_overview(&group_0.table)
            .unwrap()
            .groups_with_pending_fences,
        [MetaGroupId(1), MetaGroupId(2)]
    );
    group_0.deliver_pending_fences(MetaGroupId(1), &mut replica_1);
    assert_eq!(
        cluster_overview(&group_0.table)
            .unwrap()
            .groups_with_pending_fences,
        [MetaGroupId(2)]
    );
    assert!(
        !pending_fences(&group_0.table, MetaGroupId(2), 99)
            .unwrap()
            .is_empty()
    );
    group_0.deliver_pending_fences(MetaGroupId(2), &mut replica_2);
    let overview = cluster_overview(&group_0.table).unwrap();
    assert_eq!(
        (
            overview.groups_with_pending_fences,
            overview.last_fence_number
        ),
        (Vec::new(), overview.committed_fence_numbers[0].1)
    );
    let config = cluster_config(&group_0.table).unwrap();
    for replica in [&mut replica_1, &mut replica_2] {
        assert_eq!(
            GroupHead::load(&replica.table).unwrap().config_version,
            config.version
        );
    }
    // Each object key belongs to exactly one metadata group, so only one group accepts the PUT.
    let key_in_group_1 = (0..)
        .map(|index| format!("k{index}"))
        .find(|name| {
            config.key_slot_owners[usize::from(tenfour_types::key_slot(bucket.id, name))]
                == MetaGroupId(1)
        })
        .unwrap();
    let mut put = put_envelope(
        CommandId { lease, sequence: 1 },
        &key_in_group_1,
        0,
        etag(1),
    );
    put.config_version = config.version;
    assert_eq!(bucket.id, BUCKET);
    assert!(replica_1.apply_envelope(&put).is_ok());
    assert!(replica_2.apply_envelope(&put).is_err());
    group_0.run(ClusterCommand::EndLease { lease }).unwrap();
    assert_eq!(
        group_0.run(ClusterCommand::EndLease { lease }),
        Err(ClusterRejection::NoSuchLease)
    );
    group_0.deliver_pending_fences(MetaGroupId(1), &mut replica_1);
    put.id.sequence = 2;
    assert_eq!(
        replica_1.apply_envelope(&put),
        Err(tenfour_metadata_client::api::IndexRejection::LeaseEnded)
    );
}

#[test]
fn placement_group_count_is_limited_by_feature_level() {
    let mut group_0 = GroupZero {
        table: MemoryTable::default(),
        last_sequence: 0,
    };
    let cluster_id = ClusterId([1; 16]);
    group_0
        .run(ClusterCommand::RaiseLevel { level: Level(2) })
        .unwrap();
    group_0
        .run(ClusterCommand::Bootstrap {
            cluster: cluster_id,
            metadata_group_count: 1,
            root_user: None,
        })
        .unwrap();
    group_0.register_node(1, &[1]).unwrap();
    let build_placement_groups_command =
        |count| ClusterCommand::BuildPlacementGroups { count: Some(count) };
    assert_eq!(
        group_0.run(build_placement_groups_command(16_385)),
        Err(ClusterRejection::InvalidGroupCount)
    );
    group_0
        .run(ClusterCommand::RaiseLevel { level: Level(3) })
        .unwrap();
    assert_eq!(
        group_0.run(build_placement_groups_command(131_073)),
        Err(ClusterRejection::InvalidGroupCount)
    );
    assert_eq!(
        group_0.run(build_placement_groups_command(0)),
        Err(ClusterRejection::InvalidGroupCount)
    );
    group_0.run(build_placement_groups_command(16_385)).unwrap();
    assert_eq!(cluster_map(&group_0.table).unwrap().groups.len(), 16_385);
}

#[test]
fn node_and_disk_changes_create_map_epochs_and_fences_carry_slot_moves() {
    let mut group_0 = GroupZero::new();
    assert_eq!(
        group_0.run(ClusterCommand::BuildPlacementGroups { count: None }),
        Err(ClusterRejection::NoDisks)
    );
    for node_id in 1..=14 {
        assert_eq!(
            group_0.register_node(node_id, &[node_id]),
            Ok(ClusterSuccess::Epoch(Epoch(u64::from(node_id))))
        );
    }
    assert_eq!(
        group_0.register_node(3, &[3]),
        Ok(ClusterSuccess::Epoch(Epoch(14))),
        "an unchanged registration should not create an epoch"
    );
    assert_eq!(
        group_0.register_node(3, &[4]),
        Err(ClusterRejection::UnknownOrForeignDisk(DiskId(4)))
    );
    assert_eq!(
        group_0.run(ClusterCommand::BuildPlacementGroups { count: Some(64) }),
        Ok(ClusterSuccess::Epoch(Epoch(15)))
    );
    assert_eq!(
        group_0.run(ClusterCommand::BuildPlacementGroups { count: Some(64) }),
        Err(ClusterRejection::PlacementGroupsExist)
    );
    let initial_map = cluster_map(&group_0.table).unwrap();
    assert_eq!(initial_map.healthy_group_count(), 64);

    // A slot assigns one shard position of a placement group to a disk. No slot moves when a node
    // is marked down, or when it registers again and thereby comes back up.
    let set_state_command = |node_id, state| ClusterCommand::SetNodeState {
        node: NodeId(node_id),
        state,
    };
    assert_eq!(
        group_0.run(set_state_command(99, NodeState::Down)),
        Err(ClusterRejection::NoSuchNode)
    );
    assert_eq!(
        group_0.run(set_state_command(5, NodeState::Down)),
        Ok(ClusterSuccess::Epoch(Epoch(16)))
    );
    assert_eq!(
        group_0.run(set_state_command(5, NodeState::Down)),
        Ok(ClusterSuccess::Epoch(Epoch(16)))
    );
    assert_eq!(
        group_0.register_node(5, &[5]),
        Ok(ClusterSuccess::Epoch(Epoch(17)))
    );
    assert_eq!(
        cluster_map(&group_0.table).unwrap().groups,
        initial_map.groups
    );

    // Node 15 registers, but an operator has not yet admitted it to the cluster. Then disk 2 is
    // poisoned (marked as failed). All its slots move to other disks, and fences report those moves
    // to the other metadata groups.
    let mut replica = empty_replica(GROUP);
    group_0.deliver_pending_fences(GROUP, &mut replica);
    group_0.register_node(15, &[15]).unwrap();
    group_0
        .run(ClusterCommand::PoisonDisk { disk: DiskId(2) })
        .unwrap();
    let map = cluster_map(&group_0.table).unwrap();
    assert_eq!(map.disks[&DiskId(2)].state, DiskState::Poisoned);
    assert!(map.groups.iter().all(|placement_group| {
        placement_group
            .slots
            .iter()
            .all(|slot| slot.disk != DiskId(2))
    }));
    let move_count: usize = pending_fences(&group_0.table, GROUP, 99)
        .unwrap()
        .iter()
        .map(|(_, fence)| {
            if let Fence::Moves { moves, .. } = fence {
                moves.len()
            } else {
                0
            }
        })
        .sum();
    assert!(
        move_count >= 64,
        "expected at least 64 slot moves in the fences, found {move_count}"
    );
    // A poisoned disk is not used again by itself. If its node lists it when registering, the node
    // rejoins with only its other disks. The new disk 16 gets no slots until an operator admits it.
    group_0.run(set_state_command(2, NodeState::Down)).unwrap();
    group_0.register_node(2, &[2, 16]).unwrap();
    let map = cluster_map(&group_0.table).unwrap();
    assert_eq!(map.nodes[&NodeId(2)].state, NodeState::Up);
    let disk_states = [2, 16].map(|disk| map.disks[&DiskId(disk)].state);
    assert_eq!(disk_states, [DiskState::Poisoned, DiskState::Held]);
    assert!(map.groups.iter().all(|placement_group| {
        placement_group
            .slots
            .iter()
            .all(|slot| slot.disk != DiskId(2))
    }));
    assert_eq!(
        group_0.register_node(3, &[2]),
        Err(ClusterRejection::UnknownOrForeignDisk(DiskId(2))),
        "registering another node's disk should be rejected"
    );
    let return_disk_2 = |node| ClusterCommand::ReturnDisks {
        node: NodeId(node),
        disks: vec![DiskId(2)],
    };
    assert_eq!(
        group_0.run(return_disk_2(3)),
        Err(ClusterRejection::UnknownOrForeignDisk(DiskId(2)))
    );
    group_0.run(return_disk_2(2)).unwrap();
    assert!(!cluster_map(&group_0.table).unwrap().is_lost(DiskId(2)));
    group_0.deliver_pending_fences(GROUP, &mut replica);

    // A node that was marked out stays out when it registers again.
    group_0.run(set_state_command(7, NodeState::Out)).unwrap();
    group_0.register_node(7, &[7]).unwrap();
    assert_eq!(
        cluster_map(&group_0.table).unwrap().nodes[&NodeId(7)].state,
        NodeState::Out
    );
}
