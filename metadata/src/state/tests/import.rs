//! Tests of imported versions, which keep their version ids from the source store, and of the
//! tombstones that stop an import from restoring deleted keys.

use super::{BUCKET, Replica, delete_command, etag, id, key, put_command};
use crate::state::is_usage_consistent;
use crate::table::Space;
use tenfour_metadata_client::api::index::{
    AttributeChange, DeleteConditions, IndexCommand, IndexDone, IndexQuery, IndexRejection,
    IndexReply, IndexResponse, NewVersion, Precondition, VersionListEntry, VersionsRequest,
};
use tenfour_types::{Attributes, ForeignId, VersionId, VersionRef, Versioning};

const DUPLICATE: IndexReply = Err(IndexRejection::PreconditionFailed);

/// A replica with helpers that change and list the versions of the key `k`.
struct KeyHistory {
    replica: Replica,
    sequence: u64,
}

fn imported_id(order: u64) -> VersionId {
    VersionId::imported(order, format!("foreign-version-{order}").parse().unwrap())
}

impl KeyHistory {
    fn new() -> Self {
        Self {
            replica: Replica::new(),
            sequence: 0,
        }
    }

    fn run(&mut self, command: IndexCommand) -> IndexReply {
        let reply = self.replica.run(id(1, self.sequence), command);
        self.sequence += 1;
        reply
    }

    fn next_put_command(&mut self) -> IndexCommand {
        put_command(id(1, self.sequence), "k", 10, etag(1), Precondition::None)
    }

    fn place(&mut self, version_id: VersionId) -> IndexReply {
        let IndexCommand::PutObject {
            bucket,
            key,
            manifest,
            stripes,
            ..
        } = self.next_put_command()
        else {
            unreachable!()
        };
        let attributes = Attributes {
            id: version_id,
            ..Attributes::default()
        };
        self.run(IndexCommand::PlaceVersion {
            bucket,
            key,
            manifest,
            stripes,
            attributes,
        })
    }

    fn change(&mut self, change: AttributeChange) -> IndexReply {
        self.run(IndexCommand::ChangeAttributes {
            bucket: BUCKET,
            key: key("k"),
            version: None,
            change,
            notification: None,
        })
    }

    /// Deletes `version`, or adds a delete marker if it is `None`. Returns the id of the deleted
    /// version or the new marker.
    fn delete(&mut self, version: Option<VersionRef>) -> Option<VersionId> {
        let marker = NewVersion {
            versioning: Versioning::Enabled,
            nonce: 7,
            ..NewVersion::default()
        };
        let command = IndexCommand::DeleteVersion {
            bucket: BUCKET,
            key: key("k"),
            version,
            conditions: DeleteConditions::default(),
            marker,
            deleted_ms: 0,
            bypass_governance: false,
        };
        match self.run(command) {
            Ok(IndexDone::VersionDeleted { id, .. }) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Lists one version at a time, using the client-visible version ids as pagination markers.
    fn list_version_ids(&self) -> Vec<VersionId> {
        let mut ids: Vec<VersionId> = Vec::new();
        loop {
            let after = ids
                .last()
                .map(|id| ("k".to_owned(), Some(id.to_string().parse().unwrap())));
            let request = VersionsRequest {
                bucket: BUCKET,
                prefix: String::new(),
                delimiter: None,
                after,
                limit: 1,
                with_tags: false,
            };
            let IndexResponse::Versions(page) = self.replica.query(&IndexQuery::Versions(request))
            else {
                unreachable!()
            };
            let Some(VersionListEntry::Version(entry)) = page.entries.first() else {
                return ids;
            };
            assert_eq!(entry.is_latest, ids.is_empty());
            ids.push(entry.attributes.id);
        }
    }
}

#[test]
fn imported_versions_are_sorted_by_id_and_inserted_only_once() {
    for orders in [[1, 2, 3], [3, 2, 1], [2, 3, 1], [1, 3, 2]] {
        let mut history = KeyHistory::new();
        history.replica.count_usage(100);
        for order in orders {
            assert_eq!(
                history.place(imported_id(order)),
                Ok(IndexDone::Version(imported_id(order)))
            );
        }
        assert_eq!(
            orders.map(|order| history.place(imported_id(order))),
            [DUPLICATE, DUPLICATE, DUPLICATE]
        );
        assert_eq!(history.list_version_ids(), [3, 2, 1].map(imported_id));
        assert!(is_usage_consistent(&history.replica.table).unwrap());
        for order in orders {
            assert_eq!(
                history.delete(Some(imported_id(order).to_ref())),
                Some(imported_id(order))
            );
        }
        assert_eq!(history.replica.row_count(Space::Objects), 0);
    }
}

#[test]
fn clients_delete_marker_stays_above_versions_that_arrive_later() {
    let mut history = KeyHistory::new();
    let marker = history.delete(None).unwrap();
    history.place(imported_id(u64::MAX)).unwrap();
    assert_eq!(history.list_version_ids(), [marker, imported_id(u64::MAX)]);
    assert_eq!(history.replica.object("k"), None);
}

#[test]
fn null_version_replaces_only_an_older_imported_one() {
    let (mut history, null_version) = (KeyHistory::new(), |order| {
        VersionId::imported(order, ForeignId::NULL)
    });
    history.place(null_version(5)).unwrap();
    assert_eq!(history.place(null_version(4)), DUPLICATE);
    history.place(null_version(6)).unwrap();
    assert_eq!(history.list_version_ids(), [null_version(6)]);
    let put = history.next_put_command();
    history.run(put).unwrap();
    assert_eq!(history.place(null_version(7)), DUPLICATE);
}

#[test]
fn deferred_tombstone_takes_effect_only_when_a_version_is_deleted() {
    let mut history = KeyHistory::new();
    history.place(imported_id(1)).unwrap();
    let add_tombstone = IndexCommand::AddImportTombstone {
        bucket: BUCKET,
        key: key("k"),
        is_deferred: true,
    };
    history.run(add_tombstone.clone()).unwrap();
    let conditional_delete = IndexCommand::DeleteObject {
        bucket: BUCKET,
        key: key("k"),
        precondition: Precondition::Absent,
    };
    assert!(history.run(conditional_delete).is_err());
    assert_eq!(history.delete(Some(imported_id(9).to_ref())), None);
    history.place(imported_id(2)).unwrap();

    history.delete(Some(imported_id(2).to_ref())).unwrap();
    assert_eq!(history.place(imported_id(2)), DUPLICATE);
    history.run(add_tombstone).unwrap();
    assert_eq!(history.place(imported_id(2)), DUPLICATE);
}

#[test]
fn source_attributes_apply_until_a_client_changes_them() {
    let from_source = |legal_hold| AttributeChange::Imported {
        tags: Vec::new(),
        retention: None,
        legal_hold,
    };
    let rejected = Err(IndexRejection::PreconditionFailed);
    let mut history = KeyHistory::new();
    history.place(imported_id(1)).unwrap();
    history
        .run(IndexCommand::AddImportTombstone {
            bucket: BUCKET,
            key: key("k"),
            is_deferred: true,
        })
        .unwrap();
    for legal_hold in [true, false] {
        history.change(from_source(legal_hold)).unwrap();
        let query = IndexQuery::Object {
            bucket: BUCKET,
            key: key("k"),
            range: None,
        };
        let IndexResponse::Object(Some(view)) = history.replica.query(&query) else {
            panic!("the object is missing");
        };
        assert_eq!(view.attributes.legal_hold, legal_hold);
    }
    history.change(AttributeChange::LegalHold(true)).unwrap();
    assert_eq!(history.change(from_source(false)), rejected);
    // New versions of the key are still imported.
    history.place(imported_id(2)).unwrap();

    let mut history = KeyHistory::new();
    let put = history.next_put_command();
    history.run(put).unwrap();
    assert_eq!(history.change(from_source(true)), rejected);
}

#[test]
fn tombstone_keeps_a_key_deleted_until_it_is_cleared() {
    let mut history = KeyHistory::new();
    history
        .run(IndexCommand::AddImportTombstone {
            bucket: BUCKET,
            key: key("k"),
            is_deferred: false,
        })
        .unwrap();
    history.run(delete_command("k")).unwrap();
    assert_eq!(history.place(imported_id(1)), DUPLICATE);
    for existed in [true, false] {
        assert_eq!(
            history.run(IndexCommand::ClearImport { bucket: BUCKET }),
            Ok(IndexDone::Deleted { existed })
        );
    }
    assert_eq!(history.replica.row_count(Space::Objects), 0);
}
