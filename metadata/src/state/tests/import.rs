//! Tests of object versions imported from another S3 store. Imported versions keep their original
//! version ids.
//!
//! Also tests import tombstones, which stop an import from bringing back deleted keys. A *deferred*
//! tombstone has no effect until a client changes its key.

use super::{BUCKET, Replica, delete_command, etag, id, key, put_command};
use crate::state::is_usage_consistent;
use crate::table::Space;
use tenfour_metadata_client::api::index::{
    AttributeChange, DeleteConditions, IndexCommand, IndexQuery, IndexRejection, IndexReply,
    IndexResponse, IndexSuccess, ListVersionsRequest, NewVersion, Precondition, VersionListEntry,
};
use tenfour_types::{Attributes, ForeignId, VersionId, VersionRef, Versioning};

const INSERT_REJECTED: IndexReply = Err(IndexRejection::PreconditionFailed);

/// A replica with helpers that change and list the versions of the key `k`.
struct SingleKeyFixture {
    replica: Replica,
    next_sequence: u64,
}

fn imported_version_id(version_sequence: u64) -> VersionId {
    VersionId::imported(
        version_sequence,
        format!("foreign-version-{version_sequence}")
            .parse()
            .unwrap(),
    )
}

impl SingleKeyFixture {
    fn new() -> Self {
        Self {
            replica: Replica::new(),
            next_sequence: 0,
        }
    }

    fn run(&mut self, command: IndexCommand) -> IndexReply {
        let reply = self.replica.run_command(id(1, self.next_sequence), command);
        self.next_sequence += 1;
        reply
    }

    fn next_put_command(&mut self) -> IndexCommand {
        put_command(
            id(1, self.next_sequence),
            "k",
            10,
            etag(1),
            Precondition::None,
        )
    }

    fn insert_imported_version(&mut self, version_id: VersionId) -> IndexReply {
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
        self.run(IndexCommand::InsertCopiedVersion {
            bucket,
            key,
            manifest,
            stripes,
            attributes,
        })
    }

    fn change_attributes(&mut self, change: AttributeChange) -> IndexReply {
        self.run(IndexCommand::ChangeAttributes {
            bucket: BUCKET,
            key: key("k"),
            version: None,
            change,
            notification: None,
        })
    }

    /// Deletes `version_ref`, or adds a delete marker if it is `None`. Returns the id of the
    /// deleted version or the new marker.
    fn delete_version(&mut self, version_ref: Option<VersionRef>) -> Option<VersionId> {
        let marker_params = NewVersion {
            versioning: Versioning::Enabled,
            nonce: 7,
            ..NewVersion::default()
        };
        let command = IndexCommand::DeleteVersion {
            bucket: BUCKET,
            key: key("k"),
            version: version_ref,
            conditions: DeleteConditions::default(),
            marker_params,
            deleted_ms: 0,
            bypass_governance: false,
        };
        match self.run(command) {
            Ok(IndexSuccess::VersionDeleted { version_id, .. }) => version_id,
            other => panic!("{other:?}"),
        }
    }

    /// Lists the key's version ids, one per page. Each page starts after the previous id, in the
    /// text form that an S3 client would send.
    fn list_version_ids(&self) -> Vec<VersionId> {
        let mut version_ids: Vec<VersionId> = Vec::new();
        loop {
            let after = version_ids
                .last()
                .map(|id| ("k".to_owned(), Some(id.to_string().parse().unwrap())));
            let request = ListVersionsRequest {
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
                return version_ids;
            };
            assert_eq!(entry.is_latest, version_ids.is_empty());
            version_ids.push(entry.attributes.id);
        }
    }
}

#[test]
fn imported_versions_are_sorted_by_id_and_inserted_only_once() {
    for insertion_order in [[1, 2, 3], [3, 2, 1], [2, 3, 1], [1, 3, 2]] {
        let mut fixture = SingleKeyFixture::new();
        fixture.replica.backfill_usage(100);
        for version_sequence in insertion_order {
            assert_eq!(
                fixture.insert_imported_version(imported_version_id(version_sequence)),
                Ok(IndexSuccess::Version(imported_version_id(version_sequence)))
            );
        }
        assert_eq!(
            insertion_order
                .map(|order| fixture.insert_imported_version(imported_version_id(order))),
            [INSERT_REJECTED, INSERT_REJECTED, INSERT_REJECTED]
        );
        assert_eq!(
            fixture.list_version_ids(),
            [3, 2, 1].map(imported_version_id)
        );
        assert!(is_usage_consistent(&fixture.replica.table).unwrap());
        for version_sequence in insertion_order {
            assert_eq!(
                fixture.delete_version(Some(imported_version_id(version_sequence).to_ref())),
                Some(imported_version_id(version_sequence))
            );
        }
        assert_eq!(fixture.replica.row_count(Space::Objects), 0);
    }
}

#[test]
fn delete_marker_from_client_stays_current_when_versions_are_imported_later() {
    let mut fixture = SingleKeyFixture::new();
    let delete_marker_id = fixture.delete_version(None).unwrap();
    fixture
        .insert_imported_version(imported_version_id(u64::MAX))
        .unwrap();
    assert_eq!(
        fixture.list_version_ids(),
        [delete_marker_id, imported_version_id(u64::MAX)]
    );
    assert_eq!(fixture.replica.object_version_and_size("k"), None);
}

#[test]
fn imported_null_version_replaces_only_an_older_imported_null_version() {
    let mut fixture = SingleKeyFixture::new();
    let null_version_id = |version_sequence| VersionId::imported(version_sequence, ForeignId::NULL);
    fixture.insert_imported_version(null_version_id(5)).unwrap();
    assert_eq!(
        fixture.insert_imported_version(null_version_id(4)),
        INSERT_REJECTED
    );
    fixture.insert_imported_version(null_version_id(6)).unwrap();
    assert_eq!(fixture.list_version_ids(), [null_version_id(6)]);
    let put = fixture.next_put_command();
    fixture.run(put).unwrap();
    assert_eq!(
        fixture.insert_imported_version(null_version_id(7)),
        INSERT_REJECTED
    );
}

#[test]
fn deferred_tombstone_takes_effect_only_when_a_version_is_deleted() {
    let mut fixture = SingleKeyFixture::new();
    fixture
        .insert_imported_version(imported_version_id(1))
        .unwrap();
    let add_tombstone = IndexCommand::AddImportTombstone {
        bucket: BUCKET,
        key: key("k"),
        is_deferred: true,
    };
    fixture.run(add_tombstone.clone()).unwrap();
    let conditional_delete = IndexCommand::DeleteObject {
        bucket: BUCKET,
        key: key("k"),
        precondition: Precondition::Absent,
    };
    assert!(fixture.run(conditional_delete).is_err());
    assert_eq!(
        fixture.delete_version(Some(imported_version_id(9).to_ref())),
        None
    );
    fixture
        .insert_imported_version(imported_version_id(2))
        .unwrap();

    fixture
        .delete_version(Some(imported_version_id(2).to_ref()))
        .unwrap();
    assert_eq!(
        fixture.insert_imported_version(imported_version_id(2)),
        INSERT_REJECTED
    );
    fixture.run(add_tombstone).unwrap();
    assert_eq!(
        fixture.insert_imported_version(imported_version_id(2)),
        INSERT_REJECTED
    );
}

#[test]
fn import_updates_attributes_only_until_a_client_changes_them() {
    let imported_attribute_change = |legal_hold| AttributeChange::Imported {
        tags: Vec::new(),
        retention: None,
        legal_hold,
    };
    let rejected_reply = Err(IndexRejection::PreconditionFailed);
    let mut fixture = SingleKeyFixture::new();
    fixture
        .insert_imported_version(imported_version_id(1))
        .unwrap();
    fixture
        .run(IndexCommand::AddImportTombstone {
            bucket: BUCKET,
            key: key("k"),
            is_deferred: true,
        })
        .unwrap();
    for legal_hold in [true, false] {
        fixture
            .change_attributes(imported_attribute_change(legal_hold))
            .unwrap();
        let query = IndexQuery::Object {
            bucket: BUCKET,
            key: key("k"),
            range: None,
        };
        let IndexResponse::Object(Some(object_view)) = fixture.replica.query(&query) else {
            panic!("the object is missing");
        };
        assert_eq!(object_view.attributes.legal_hold, legal_hold);
    }
    fixture
        .change_attributes(AttributeChange::LegalHold(true))
        .unwrap();
    assert_eq!(
        fixture.change_attributes(imported_attribute_change(false)),
        rejected_reply
    );
    // New versions of the key are still imported.
    fixture
        .insert_imported_version(imported_version_id(2))
        .unwrap();

    let mut fixture = SingleKeyFixture::new();
    let put = fixture.next_put_command();
    fixture.run(put).unwrap();
    assert_eq!(
        fixture.change_attributes(imported_attribute_change(true)),
        rejected_reply
    );
}

#[test]
fn tombstone_keeps_a_key_deleted_until_it_is_cleared() {
    let mut fixture = SingleKeyFixture::new();
    fixture
        .run(IndexCommand::AddImportTombstone {
            bucket: BUCKET,
            key: key("k"),
            is_deferred: false,
        })
        .unwrap();
    fixture.run(delete_command("k")).unwrap();
    assert_eq!(
        fixture.insert_imported_version(imported_version_id(1)),
        INSERT_REJECTED
    );
    for existed in [true, false] {
        assert_eq!(
            fixture.run(IndexCommand::ClearImport { bucket: BUCKET }),
            Ok(IndexSuccess::Deleted { existed })
        );
    }
    assert_eq!(fixture.replica.row_count(Space::Objects), 0);
}
