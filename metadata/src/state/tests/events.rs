//! Tests of each notification target's backlog of undelivered events.

use super::{BUCKET, Replica, id, key, manifest, stripes};
use tenfour_metadata_client::api::index::{
    DeleteConditions, EventBacklog, EventKind, EventNotification, EventPage, IndexCommand,
    IndexQuery, IndexResponse, NewVersion, Precondition,
};
use tenfour_types::{Body, Versioning};

fn new_version_with_notification(target: &str, kind: EventKind) -> NewVersion {
    let notification = EventNotification {
        kind,
        user: "alice".into(),
        address: "127.0.0.1".into(),
        request_id: "7".into(),
        timestamp_ms: 5,
        bucket: "photos".into(),
        owner: "alice".into(),
        rule: "all".into(),
        target: target.into(),
    };
    NewVersion {
        versioning: Versioning::Enabled,
        nonce: 9,
        notification: Some(notification),
        ..NewVersion::default()
    }
}

fn put_with_notification(replica: &mut Replica, sequence: u64, name: &str, target: &str) {
    let id = id(1, sequence);
    let (stripes, extents) = stripes(id, 10);
    let manifest = manifest(id, 10, super::etag(1), Body::Extents(extents));
    let (precondition, new_version_options) = (
        Precondition::None,
        new_version_with_notification(target, EventKind::Put),
    );
    let command = IndexCommand::PutVersion {
        bucket: BUCKET,
        key: key(name),
        precondition,
        manifest,
        stripes,
        new_version: new_version_options,
    };
    replica.run(id, command).unwrap();
}

fn query_events(replica: &Replica, target: &str, limit: u32) -> EventPage {
    match replica.query(&IndexQuery::Events {
        target: target.into(),
        limit,
    }) {
        IndexResponse::Events(page) => page,
        other => panic!("{other:?}"),
    }
}

fn remove_events(
    replica: &mut Replica,
    target: &str,
    delivered_below: u64,
    error: &str,
    dropped_numbers: &[u64],
) {
    let (target, error, dropped_numbers) = (target.into(), error.into(), dropped_numbers.to_vec());
    let command = IndexCommand::RemoveEvents {
        notification_target: target,
        below: delivered_below,
        error,
        dropped: dropped_numbers,
    };
    replica.run(id(0, 0), command).unwrap();
}

#[test]
fn events_are_queued_per_target_in_commit_order() {
    let mut replica = Replica::new();
    for (sequence, (name, target)) in (1..).zip([
        ("a", "one"),
        ("b", "two"),
        ("a", "one"),
        ("c", "on"),
        ("a", "one"),
    ]) {
        put_with_notification(&mut replica, sequence, name, target);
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
    let backlog = |dropped_count, delivered_below, error: &str| EventBacklog {
        pending: 1,
        dropped: dropped_count,
        delivered_below,
        error: error.into(),
    };
    let expected = [
        ("on", backlog(0, 0, "")),
        ("one", backlog(1, 3, "")),
        ("two", backlog(0, 0, "target unreachable")),
    ];
    assert_eq!(
        backlogs,
        expected
            .map(|(target, backlog)| (target.to_owned(), backlog))
            .into()
    );
}

#[test]
fn delete_emits_event_unless_version_is_missing() {
    let mut replica = Replica::new();
    put_with_notification(&mut replica, 1, "a", "one");
    let delete = |version| IndexCommand::DeleteVersion {
        bucket: BUCKET,
        key: key("a"),
        version,
        conditions: DeleteConditions::default(),
        marker_params: new_version_with_notification("one", EventKind::Deleted),
        deleted_ms: 6,
        bypass_governance: false,
    };
    replica.run(id(1, 2), delete(None)).unwrap();
    replica
        .run(id(1, 3), delete(Some(tenfour_types::VersionRef::Null)))
        .unwrap();
    // A duplicate command emits no second event.
    replica.run(id(1, 2), delete(None)).unwrap();
    let events = query_events(&replica, "one", 9).events;
    let kind_and_has_etag_per_event: Vec<_> = events
        .iter()
        .map(|event| (event.notification.kind, event.etag.is_some()))
        .collect();
    assert_eq!(
        kind_and_has_etag_per_event,
        [(EventKind::Put, true), (EventKind::MarkerCreated, false)]
    );
}
