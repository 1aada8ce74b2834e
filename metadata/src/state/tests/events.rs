//! Tests of S3 event notifications. Each notification target, such as a webhook, has its own
//! backlog of undelivered events.

use super::{BUCKET, Replica, id, key, manifest, stripes_with_extents};
use tenfour_metadata_client::api::index::{
    DeleteConditions, EventBacklog, EventKind, EventNotification, EventPage, IndexCommand,
    IndexQuery, IndexResponse, NewVersion, Precondition,
};
use tenfour_types::{Body, Versioning};

pub(super) fn new_version_with_notification(target_name: &str, kind: EventKind) -> NewVersion {
    let notification = EventNotification {
        kind,
        user: "alice".into(),
        client_address: "127.0.0.1".into(),
        request_id: "7".into(),
        timestamp_ms: 5,
        bucket_name: "photos".into(),
        bucket_owner: "alice".into(),
        rule_id: "all".into(),
        target_name: target_name.into(),
    };
    NewVersion {
        versioning: Versioning::Enabled,
        nonce: 9,
        notification: Some(notification),
        ..NewVersion::default()
    }
}

fn put_with_notification(
    replica: &mut Replica,
    command_sequence: u64,
    key_name: &str,
    target_name: &str,
) {
    let command_id = id(1, command_sequence);
    let (stripes, extents) = stripes_with_extents(command_id, 10);
    let manifest = manifest(command_id, 10, super::etag(1), Body::Extents(extents));
    let precondition = Precondition::None;
    let new_version = new_version_with_notification(target_name, EventKind::Put);
    let command = IndexCommand::PutVersion {
        bucket: BUCKET,
        key: key(key_name),
        precondition,
        manifest,
        stripes,
        new_version,
    };
    replica.run_command(command_id, command).unwrap();
}

pub(super) fn query_events(replica: &Replica, target_name: &str, limit: u32) -> EventPage {
    match replica.query(&IndexQuery::Events {
        notification_target: target_name.into(),
        limit,
    }) {
        IndexResponse::Events(page) => page,
        other => panic!("{other:?}"),
    }
}

fn remove_events(
    replica: &mut Replica,
    target_name: &str,
    delivered_below: u64,
    delivery_error: &str,
    dropped_event_numbers: &[u64],
) {
    let target_name = target_name.into();
    let error = delivery_error.into();
    let dropped_event_numbers = dropped_event_numbers.to_vec();
    let command = IndexCommand::RemoveEvents {
        notification_target: target_name,
        below_event_number: delivered_below,
        error,
        dropped_event_numbers,
    };
    replica.run_command(id(0, 0), command).unwrap();
}

#[test]
fn events_are_queued_per_target_in_commit_order() {
    let mut replica = Replica::new();
    for (sequence, (key_name, target_name)) in (1..).zip([
        ("a", "one"),
        ("b", "two"),
        ("a", "one"),
        ("c", "on"),
        ("a", "one"),
    ]) {
        put_with_notification(&mut replica, sequence, key_name, target_name);
    }
    let event_numbers = |page: EventPage| {
        page.events
            .iter()
            .map(|event| event.number)
            .collect::<Vec<_>>()
    };
    assert_eq!(event_numbers(query_events(&replica, "one", 9)), [0, 2, 4]);
    assert_eq!(event_numbers(query_events(&replica, "one", 2)), [0, 2]);
    assert_eq!(event_numbers(query_events(&replica, "on", 9)), [3]);

    // An event that was dropped instead of delivered is counted only once, even if the command that
    // removes it is repeated.
    remove_events(&mut replica, "one", 3, "", &[2, 4]);
    remove_events(&mut replica, "one", 3, "", &[2, 4]);
    remove_events(&mut replica, "two", 0, "target unreachable", &[1]);
    remove_events(&mut replica, "nobody", 9, "target unreachable", &[]);
    assert_eq!(event_numbers(query_events(&replica, "one", 9)), [4]);
    let backlogs = query_events(&replica, "", 0).backlogs;
    let backlog_with_one_event = |dropped_count, delivered_below, error: &str| EventBacklog {
        pending_count: 1,
        dropped_count,
        delivered_below,
        error: error.into(),
    };
    let expected_backlogs = [
        ("on", backlog_with_one_event(0, 0, "")),
        ("one", backlog_with_one_event(1, 3, "")),
        ("two", backlog_with_one_event(0, 0, "target unreachable")),
    ];
    assert_eq!(
        backlogs,
        expected_backlogs
            .map(|(target, backlog_with_one_event)| (target.to_owned(), backlog_with_one_event))
            .into()
    );
}

#[test]
fn delete_emits_event_unless_version_is_missing() {
    let mut replica = Replica::new();
    put_with_notification(&mut replica, 1, "a", "one");
    let delete_version_command = |version_ref| IndexCommand::DeleteVersion {
        bucket: BUCKET,
        key: key("a"),
        version: version_ref,
        conditions: DeleteConditions::default(),
        marker_params: new_version_with_notification("one", EventKind::Deleted),
        deleted_ms: 6,
        bypass_governance: false,
    };
    replica
        .run_command(id(1, 2), delete_version_command(None))
        .unwrap();
    replica
        .run_command(
            id(1, 3),
            delete_version_command(Some(tenfour_types::VersionRef::Null)),
        )
        .unwrap();
    // A duplicate command emits no second event.
    replica
        .run_command(id(1, 2), delete_version_command(None))
        .unwrap();
    let events = query_events(&replica, "one", 9).events;
    let event_summaries: Vec<_> = events
        .iter()
        .map(|event| (event.notification.kind, event.etag.is_some()))
        .collect();
    assert_eq!(
        event_summaries,
        [(EventKind::Put, true), (EventKind::MarkerCreated, false)]
    );
}
