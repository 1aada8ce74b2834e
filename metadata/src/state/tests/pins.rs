//! Tests of pins. A pin keeps the data of one overwritten or deleted object version readable.

use super::splits::{find_key_names, split, trim_until_done};
use super::{BUCKET, MIB, Replica, delete_command, etag, id, key, put_envelope};
use crate::table::Space;
use tenfour_metadata_client::api::index::{Fence, IndexCommand, IndexRejection};
use tenfour_types::{CommandId, LeaseId};

fn pin_command(name: &str, version: CommandId) -> IndexCommand {
    IndexCommand::PinVersion {
        bucket: BUCKET,
        key: key(name),
        version,
    }
}

fn unpin_command(name: &str, version: CommandId, pin: CommandId) -> IndexCommand {
    IndexCommand::UnpinVersion {
        bucket: BUCKET,
        key: key(name),
        version,
        pin,
    }
}

/// Stores and deletes an object, using sequence numbers `sequence` and `sequence + 1` of lease 1.
/// Returns the id of the PUT command, which identifies the object's version.
fn put_and_delete(replica: &mut Replica, sequence: u64, name: &str, size: u64) -> CommandId {
    let version = id(1, sequence);
    replica
        .apply(&put_envelope(version, name, size, etag(1)))
        .unwrap();
    replica
        .run(id(1, sequence + 1), delete_command(name))
        .unwrap();
    version
}

fn total_live_bytes(replica: &Replica) -> u64 {
    let stripes = replica.live_bytes();
    stripes.iter().map(|(_, bytes)| u64::from(*bytes)).sum()
}

#[test]
fn pins_hold_back_only_their_version_until_the_last_is_removed() {
    let mut replica = Replica::new();
    let pinned = put_and_delete(&mut replica, 1, "pinned", 25 * MIB);
    let other = put_and_delete(&mut replica, 3, "other", 7);
    let first_pin = pin_command("pinned", pinned);
    replica.run(id(1, 5), first_pin).unwrap();
    replica.release_all();
    assert_eq!(replica.readable_bytes("pinned", pinned), Some(25 * MIB));
    assert_eq!(total_live_bytes(&replica), 25 * MIB);
    for (sequence, name, version) in [(6, "other", other), (7, "other", pinned)] {
        let reply = replica.run(id(1, sequence), pin_command(name, version));
        assert_eq!(reply, Err(IndexRejection::NoSuchVersion));
    }

    let second_pin = pin_command("pinned", pinned);
    replica.run(id(2, 1), second_pin).unwrap();
    let unpin = unpin_command("pinned", pinned, id(1, 5));
    replica.run(id(1, 8), unpin).unwrap();
    replica.release_all();
    assert_eq!(replica.readable_bytes("pinned", pinned), Some(25 * MIB));

    replica.fence(Fence::BucketRemoved(BUCKET));
    let unpin = unpin_command("pinned", pinned, id(2, 1));
    replica.run(id(2, 2), unpin).unwrap();
    replica.release_all();
    assert_eq!(total_live_bytes(&replica), 0);
    assert_eq!(replica.row_count(Space::ReplacedVersions), 0);
}

#[test]
fn pins_end_with_their_lease() {
    let mut replica = Replica::new();
    let kept = put_and_delete(&mut replica, 1, "kept", 7);
    replica.run(id(1, 3), pin_command("kept", kept)).unwrap();
    // Create more pins under lease 2 than a single command can clean up once that lease ends.
    let dropped = put_and_delete(&mut replica, 4, "dropped", 100);
    for sequence in 1..=600 {
        let pin = pin_command("dropped", dropped);
        replica.run(id(2, sequence), pin).unwrap();
    }
    replica.release_all();
    assert_eq!(total_live_bytes(&replica), 107);
    replica.fence(Fence::LeaseEnded(LeaseId(2)));
    replica.release_all();
    assert_eq!(total_live_bytes(&replica), 7);
    assert_eq!(replica.readable_bytes("kept", kept), Some(7));
}

#[test]
fn pins_follow_their_key_in_a_split() {
    let mut parent = Replica::new();
    parent.count_usage(u32::MAX);
    for (sequence, is_moved, size) in [(1, false, 7), (4, true, 100)] {
        let name = find_key_names(1, is_moved).remove(0);
        let version = put_and_delete(&mut parent, sequence, &name, size);
        let pin = pin_command(&name, version);
        parent.run(id(1, sequence + 2), pin).unwrap();
    }
    let mut child = split(&mut parent, |_| {});
    for (replica, expected_bytes) in [(&mut parent, 7), (&mut child, 100)] {
        trim_until_done(replica);
        replica.release_all();
        assert_eq!(total_live_bytes(replica), expected_bytes);
    }
}
