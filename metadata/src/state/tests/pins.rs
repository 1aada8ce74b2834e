//! Tests of pins. A pin keeps the data of one overwritten or deleted object version readable. Each
//! pin belongs to a lease (a gateway's session), and is identified by the id of the command that
//! created it.

use super::splits::{find_key_names, split_off_child, trim_after_split};
use super::{BUCKET, MIB, Replica, delete_command, etag, id, key, put_envelope};
use crate::table::Space;
use tenfour_metadata_client::api::index::{Fence, IndexCommand, IndexRejection};
use tenfour_types::{CommandId, LeaseId};

fn pin_command(key_name: &str, version_command_id: CommandId) -> IndexCommand {
    IndexCommand::PinVersion {
        bucket: BUCKET,
        key: key(key_name),
        version_command_id,
    }
}

fn unpin_command(
    key_name: &str,
    version_command_id: CommandId,
    pin_command_id: CommandId,
) -> IndexCommand {
    IndexCommand::UnpinVersion {
        bucket: BUCKET,
        key: key(key_name),
        version_command_id,
        pin_command_id,
    }
}

/// Stores and deletes an object, using sequence numbers `sequence` and `sequence + 1` of lease 1.
/// Returns the id of the PUT command, which identifies the object's version.
fn put_and_delete(replica: &mut Replica, sequence: u64, key_name: &str, size: u64) -> CommandId {
    let version_command_id = id(1, sequence);
    replica
        .apply_envelope(&put_envelope(version_command_id, key_name, size, etag(1)))
        .unwrap();
    replica
        .run_command(id(1, sequence + 1), delete_command(key_name))
        .unwrap();
    version_command_id
}

fn total_live_bytes(replica: &Replica) -> u64 {
    let live_bytes_per_stripe = replica.live_bytes_per_stripe();
    live_bytes_per_stripe
        .iter()
        .map(|(_, bytes)| u64::from(*bytes))
        .sum()
}

#[test]
fn only_the_pinned_version_is_kept_until_its_last_pin_is_removed() {
    let mut replica = Replica::new();
    let pinned_version = put_and_delete(&mut replica, 1, "pinned", 25 * MIB);
    let unpinned_version = put_and_delete(&mut replica, 3, "other", 7);
    let first_pin = pin_command("pinned", pinned_version);
    replica.run_command(id(1, 5), first_pin).unwrap();
    replica.drain_release_queue();
    assert_eq!(
        replica.readable_bytes("pinned", pinned_version),
        Some(25 * MIB)
    );
    assert_eq!(total_live_bytes(&replica), 25 * MIB);
    for (sequence, key_name, version_command_id) in
        [(6, "other", unpinned_version), (7, "other", pinned_version)]
    {
        let reply = replica.run_command(id(1, sequence), pin_command(key_name, version_command_id));
        assert_eq!(reply, Err(IndexRejection::NoSuchVersion));
    }

    let second_pin = pin_command("pinned", pinned_version);
    replica.run_command(id(2, 1), second_pin).unwrap();
    let unpin = unpin_command("pinned", pinned_version, id(1, 5));
    replica.run_command(id(1, 8), unpin).unwrap();
    replica.drain_release_queue();
    assert_eq!(
        replica.readable_bytes("pinned", pinned_version),
        Some(25 * MIB)
    );

    replica.apply_fence(Fence::BucketRemoved(BUCKET));
    let unpin = unpin_command("pinned", pinned_version, id(2, 1));
    replica.run_command(id(2, 2), unpin).unwrap();
    replica.drain_release_queue();
    assert_eq!(total_live_bytes(&replica), 0);
    assert_eq!(replica.row_count(Space::ReplacedVersions), 0);
}

#[test]
fn pins_end_with_their_lease() {
    let mut replica = Replica::new();
    let version_pinned_by_lease_1 = put_and_delete(&mut replica, 1, "kept", 7);
    replica
        .run_command(id(1, 3), pin_command("kept", version_pinned_by_lease_1))
        .unwrap();
    // Create more pins under lease 2 than a single command can clean up once that lease ends.
    let version_pinned_by_lease_2 = put_and_delete(&mut replica, 4, "dropped", 100);
    for sequence in 1..=600 {
        let pin = pin_command("dropped", version_pinned_by_lease_2);
        replica.run_command(id(2, sequence), pin).unwrap();
    }
    replica.drain_release_queue();
    assert_eq!(total_live_bytes(&replica), 107);
    replica.apply_fence(Fence::LeaseEnded(LeaseId(2)));
    replica.drain_release_queue();
    assert_eq!(total_live_bytes(&replica), 7);
    assert_eq!(
        replica.readable_bytes("kept", version_pinned_by_lease_1),
        Some(7)
    );
}

#[test]
fn pins_follow_their_key_in_a_split() {
    let mut parent_replica = Replica::new();
    parent_replica.backfill_usage(u32::MAX);
    for (sequence, moves_to_child, size) in [(1, false, 7), (4, true, 100)] {
        let key_name = find_key_names(1, moves_to_child).remove(0);
        let version_command_id = put_and_delete(&mut parent_replica, sequence, &key_name, size);
        let pin = pin_command(&key_name, version_command_id);
        parent_replica
            .run_command(id(1, sequence + 2), pin)
            .unwrap();
    }
    let mut child_replica = split_off_child(&mut parent_replica, |_| {});
    for (replica, expected_bytes) in [(&mut parent_replica, 7), (&mut child_replica, 100)] {
        trim_after_split(replica);
        replica.drain_release_queue();
        assert_eq!(total_live_bytes(replica), expected_bytes);
    }
}
