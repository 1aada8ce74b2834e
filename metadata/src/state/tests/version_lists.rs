//! Tests of object version listings. They compare each page with a naive model, and check the cost
//! of a listing.

use super::listing::CountingTable;
use super::versions::{delete_version_command, list_all_versions, put_version_command};
use super::*;
use crate::state::keys;
use crate::state::rows::VersionRow;
use proptest::prelude::*;
use proptest::sample::Index;
use std::cell::Cell;
use tenfour_metadata_client::api::index::{
    ListRequest, ListVersionsRequest, VersionListEntry, VersionPage,
};
use tenfour_types::{Attributes, VersionId, VersionRef, Versioning};

/// Creates a replica and applies `steps`. Each step is an object key and a step kind: 0 writes a
/// null version, 1 adds a delete marker, and any other kind writes a new version.
fn replica_with_versions(steps: &[(String, u8)]) -> Replica {
    let mut replica = Replica::new();
    for (sequence, (key_name, step_kind)) in (1..).zip(steps) {
        let command_id = id(1, sequence);
        let versioning = if *step_kind == 0 {
            Versioning::Suspended
        } else {
            Versioning::Enabled
        };
        let command = match step_kind {
            1 => delete_version_command(key_name, None),
            _ => put_version_command(command_id, key_name, versioning, Attributes::default()),
        };
        replica.run_command(command_id, command).unwrap();
    }
    replica
}

fn list_versions(table: &dyn Table, request: &ListVersionsRequest) -> VersionPage {
    match query_object_group(table, 1, &IndexQuery::Versions(request.clone()))
        .unwrap()
        .response
    {
        IndexResponse::Versions(page) => page,
        other => panic!("{other:?}"),
    }
}

fn versions_request(delimiter: Option<&str>, limit: u32) -> ListVersionsRequest {
    let prefix = String::new();
    let delimiter = delimiter.map(str::to_owned);
    ListVersionsRequest {
        bucket: BUCKET,
        prefix,
        delimiter,
        after: None,
        limit,
        with_tags: true,
    }
}

fn common_prefix(key: &str, request: &ListVersionsRequest) -> Option<String> {
    let delimiter = request
        .delimiter
        .as_deref()
        .filter(|delimiter| !delimiter.is_empty())?;
    let delimiter_position = key.strip_prefix(&request.prefix)?.find(delimiter)?;
    Some(key[..request.prefix.len() + delimiter_position + delimiter.len()].to_owned())
}

/// Computes the listing page that S3 prescribes, by brute force over the ordered list of all
/// versions. Returns the page's entries, and whether more follow.
fn naive_listing(
    all_versions: &[VersionListEntry],
    request: &ListVersionsRequest,
) -> (Vec<VersionListEntry>, bool) {
    let is_after_pagination_marker = |key: &str, version_id: VersionId| {
        let Some((key_marker, version_marker)) = &request.after else {
            return true;
        };
        if let Some(marker_prefix) = common_prefix(key_marker, request) {
            return !key.starts_with(&marker_prefix) && key > key_marker.as_str();
        }
        let null_version_id = all_versions.iter().find_map(|entry| match entry {
            VersionListEntry::Version(entry)
                if entry.key == *key_marker && entry.attributes.id.is_null() =>
            {
                Some(entry.attributes.id)
            }
            _ => None,
        });
        let marker_sequence = match version_marker {
            None => None,
            Some(VersionRef::Id(marker_id)) => Some(marker_id.sequence),
            // If the pagination marker names a null version that no longer exists, all versions of
            // that key are listed again.
            Some(VersionRef::Null | VersionRef::Foreign(_)) => {
                Some(null_version_id.map_or(u64::MAX, |id| id.sequence))
            }
        };
        key > key_marker.as_str()
            || (key == key_marker
                && marker_sequence
                    .is_some_and(|marker_sequence| version_id.sequence < marker_sequence))
    };
    let mut entries = Vec::new();
    for entry in all_versions {
        let VersionListEntry::Version(version) = entry else {
            panic!("the full listing should have no common prefixes")
        };
        if !version.key.starts_with(&request.prefix)
            || !is_after_pagination_marker(&version.key, version.attributes.id)
        {
            continue;
        }
        let entry = common_prefix(&version.key, request)
            .map_or(entry.clone(), VersionListEntry::CommonPrefix);
        if entries.last() != Some(&entry) {
            entries.push(entry);
        }
    }
    let limit = request.limit as usize;
    let has_more = limit > 0 && entries.len() > limit;
    entries.truncate(limit);
    (entries, has_more)
}

fn steps_strategy() -> impl Strategy<Value = Vec<(String, u8)>> {
    prop::collection::vec(("[ab/\\x00é]{1,3}", 0..4u8), 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn version_listing_page_matches_model(
        steps in steps_strategy(),
        prefix in "[ab/é]{0,2}",
        delimiter in prop::option::of("/|é|b|\\x00|"),
        after in prop::option::of((any::<Index>(), 0..5u8)),
        limit in 0..9u32,
    ) {
        let mut replica = replica_with_versions(&steps);
        let after = after.map(|(index, marker_kind)| {
            let all_versions = list_all_versions(&replica);
            let VersionListEntry::Version(entry) = index.get(&all_versions) else { unreachable!() };
            let version = VersionRef::Id(entry.attributes.id);
            if marker_kind == 4 {
                // Delete the version that the pagination marker names. This happens when a client
                // empties a bucket: it deletes each page of versions, then continues the listing
                // after the last deleted version.
                replica.run_command(id(1, 1000), delete_version_command(&entry.key, Some(version))).unwrap();
            }
            let version = match marker_kind {
                0 => None,
                1 => Some(VersionRef::Null),
                _ => Some(version),
            };
            (entry.key.clone(), version)
        });
        let request = ListVersionsRequest { prefix, delimiter, after, ..versions_request(None, limit) };
        let page = list_versions(&replica.table, &request);
        prop_assert_eq!((page.entries, page.has_more), naive_listing(&list_all_versions(&replica), &request));
    }

    #[test]
    fn concatenated_version_pages_equal_full_listing(steps in steps_strategy(), has_delimiter: bool, page_size in 1..5u32) {
        let replica = replica_with_versions(&steps);
        let delimiter = has_delimiter.then_some("/");
        let full_listing = list_versions(&replica.table, &versions_request(delimiter, 1000)).entries;
        let mut request = versions_request(delimiter, page_size);
        let mut paged_entries = Vec::new();
        loop {
            let page = list_versions(&replica.table, &request);
            request.after = page.entries.last().map(|entry| match entry {
                VersionListEntry::Version(version) => {
                    (version.key.clone(), Some(VersionRef::Id(version.attributes.id)))
                }
                VersionListEntry::CommonPrefix(prefix) => (prefix.clone(), None),
            });
            paged_entries.extend(page.entries);
            if !page.has_more {
                break;
            }
        }
        prop_assert_eq!(paged_entries, full_listing);
    }
}

#[test]
fn listing_skips_rows_under_common_prefixes_and_deleted_keys() {
    let mut table = MemoryTable::default();
    for key_number in 0..20_000u64 {
        let key_name = format!("p{}/{key_number:05}", key_number % 10);
        let command_id = id(1, key_number);
        let manifest = manifest(command_id, 0, etag(1), Body::Extents(Vec::new()));
        let attributes = Attributes {
            id: VersionId::new(key_number + 1, 5),
            is_marker: true,
            ..Attributes::default()
        };
        let row_key = keys::noncurrent_version(BUCKET, &key_name, attributes.id);
        VersionRow {
            attributes,
            manifest,
        }
        .put(&mut table, row_key)
        .unwrap();
    }
    let counting_table = CountingTable {
        table: &table,
        seek_count: Cell::new(0),
        visited_row_count: Cell::new(0),
    };
    let page = list_versions(&counting_table, &versions_request(Some("/"), 1000));
    assert_eq!((page.entries.len(), page.has_more), (10, false));
    let seek_count = counting_table.seek_count.take();
    let visited_row_count = counting_table.visited_row_count.take();
    assert!(
        seek_count <= 25 && visited_row_count <= 60,
        "{seek_count} seeks, {visited_row_count} rows"
    );

    let page = list_versions(&counting_table, &versions_request(None, 1000));
    assert_eq!((page.entries.len(), page.has_more), (1000, true));
    assert!(
        counting_table.seek_count.take() <= 5 && counting_table.visited_row_count.take() <= 1002
    );

    // An object listing does not read the rows of keys whose current version is a delete marker.
    let list_request = ListRequest {
        bucket: BUCKET,
        prefix: String::new(),
        delimiter: None,
        after: None,
        limit: 1000,
    };
    let IndexResponse::List(page) =
        query_object_group(&counting_table, 1, &IndexQuery::List(list_request))
            .unwrap()
            .response
    else {
        panic!("unexpected response type")
    };
    assert_eq!((page.entries.len(), page.has_more), (0, false));
    assert!(
        counting_table.visited_row_count.take() <= 1,
        "the cost should not depend on the number of delete markers"
    );
}
