//! Tests that compare listings with a naive model, and that check the cost of a listing.

use super::*;
use crate::table::{RowVisitor, TableError};
use proptest::prelude::*;
use std::cell::Cell;
use std::collections::BTreeSet;
use tenfour_metadata_client::api::index::{ListEntry, ListPage, ListRequest};
use tenfour_types::Attributes;

fn table_with_keys<'a>(keys: impl IntoIterator<Item = &'a str>) -> MemoryTable {
    let mut table = MemoryTable::default();
    for (index, key_name) in keys.into_iter().enumerate() {
        let manifest = manifest(id(1, index as u64), 3, etag(1), Body::Extents(Vec::new()));
        let row_key = crate::state::keys::object(BUCKET, key_name);
        crate::state::rows::put(&mut table, Space::Objects, row_key, &manifest).unwrap();
    }
    table
}

fn query_list_page(table: &dyn Table, request: &ListRequest) -> ListPage {
    let IndexResponse::List(page) =
        query_object_group(table, 1, &IndexQuery::List(request.clone()))
            .unwrap()
            .response
    else {
        panic!("unexpected response type")
    };
    page
}

/// Computes the listing page that S3 prescribes, by brute force over all keys. Returns the page's
/// entries, and whether more follow.
fn naive_listing(keys: &BTreeSet<String>, request: &ListRequest) -> (Vec<String>, bool) {
    let to_listing_entry = |key: &String| {
        let key_after_prefix = key.strip_prefix(&request.prefix)?;
        let delimiter = request.delimiter.as_deref().unwrap_or_default();
        let delimiter_position = if delimiter.is_empty() {
            None
        } else {
            key_after_prefix.find(delimiter)
        };
        Some(delimiter_position.map_or(key.clone(), |position| {
            key[..request.prefix.len() + position + delimiter.len()].to_owned()
        }))
    };
    let entries: BTreeSet<String> = keys.iter().filter_map(to_listing_entry).collect();
    let is_after_cursor = |entry: &&String| {
        request
            .after
            .as_ref()
            .is_none_or(|start_after| *entry > start_after)
    };
    let entries: Vec<String> = entries.iter().filter(is_after_cursor).cloned().collect();
    let limit = request.limit as usize;
    (
        entries.iter().take(limit).cloned().collect(),
        limit > 0 && entries.len() > limit,
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn listing_page_matches_model(
        keys in prop::collection::btree_set("[ab/\\x00é]{1,6}", 0..40),
        prefix in "[ab/é]{0,3}",
        delimiter in prop::option::of("/|//|é|b|"),
        after in prop::option::of("[ab/\\x00é]{0,6}"),
        limit in 0..9u32,
    ) {
        let mut table = table_with_keys(keys.iter().map(String::as_str));
        // Keys in adjacent buckets must not be listed.
        for bucket in [BucketId(0), BucketId(2)] {
            let manifest = manifest(id(1, 1), 3, etag(1), Body::Extents(Vec::new()));
            crate::state::rows::put(&mut table, Space::Objects, crate::state::keys::object(bucket, "a/b"), &manifest).unwrap();
        }
        let request = ListRequest { bucket: BUCKET, prefix, delimiter, after, limit };
        let page = query_list_page(&table, &request);
        let listed_keys: Vec<String> = page.entries.iter().map(|entry| entry.sort_key().to_owned()).collect();
        prop_assert_eq!((listed_keys, page.has_more), naive_listing(&keys, &request));
        for entry in &page.entries {
            let is_common_prefix = matches!(entry, ListEntry::CommonPrefix(_));
            let is_stored_key = keys.contains(entry.sort_key());
            prop_assert!(is_common_prefix || is_stored_key);
        }
    }

    #[test]
    fn concatenated_pages_equal_full_listing(keys in prop::collection::btree_set("[ab/]{1,5}", 0..40), page_size in 1..5u32) {
        let table = table_with_keys(keys.iter().map(String::as_str));
        let mut request = ListRequest { bucket: BUCKET, prefix: String::new(), delimiter: Some("/".into()), after: None, limit: 1000 };
        let full_listing = query_list_page(&table, &request).entries;
        request.limit = page_size;
        let mut paged_entries = Vec::new();
        loop {
            let page = query_list_page(&table, &request);
            request.after = page.entries.last().map(|entry| entry.sort_key().to_owned());
            paged_entries.extend(page.entries);
            if !page.has_more {
                break;
            }
        }
        prop_assert_eq!(paged_entries, full_listing);
    }
}

/// Wraps a table, and counts its seeks (each `get` or `scan` call) and the rows that scans visit.
pub(super) struct CountingTable<'a> {
    pub(super) table: &'a MemoryTable,
    pub(super) seek_count: Cell<usize>,
    pub(super) visited_row_count: Cell<usize>,
}

impl Table for CountingTable<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.seek_count.set(self.seek_count.get() + 1);
        self.table.get(space, key)
    }
    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError> {
        self.seek_count.set(self.seek_count.get() + 1);
        self.table.scan(space, start, &mut |key, value| {
            self.visited_row_count.set(self.visited_row_count.get() + 1);
            visit(key, value)
        })
    }
}

#[test]
fn delimited_listing_costs_one_seek_per_prefix() {
    let keys: Vec<String> = (0..100_000)
        .map(|index| format!("p{}/{index:06}", index % 10))
        .collect();
    let table = table_with_keys(keys.iter().map(String::as_str));
    let counting_table = CountingTable {
        table: &table,
        seek_count: Cell::new(0),
        visited_row_count: Cell::new(0),
    };
    let request = ListRequest {
        bucket: BUCKET,
        prefix: String::new(),
        delimiter: Some("/".into()),
        after: None,
        limit: 1000,
    };
    let page = query_list_page(&counting_table, &request);
    assert_eq!((page.entries.len(), page.has_more), (10, false));
    assert!(
        counting_table.seek_count.get() <= 14,
        "listing 10 common prefixes took {} seeks",
        counting_table.seek_count.get()
    );
    assert!(
        counting_table.visited_row_count.get() <= 12,
        "listing 10 common prefixes read {} rows",
        counting_table.visited_row_count.get()
    );

    // Listing a page of keys reads one more row than it returns.
    let seek_count = counting_table.seek_count.take();
    let visited_row_count = counting_table.visited_row_count.take();
    assert!(seek_count > 0 && visited_row_count > 0);
    let request = ListRequest {
        prefix: "p3/".into(),
        after: Some("p3/050003".into()),
        ..request
    };
    let page = query_list_page(&counting_table, &request);
    assert_eq!((page.entries.len(), page.has_more), (1000, true));
    assert!(counting_table.seek_count.get() <= 4 && counting_table.visited_row_count.get() <= 1001);
}

#[test]
fn listing_entry_matches_object_manifest() {
    let mut replica = Replica::new();
    replica
        .apply_envelope(&put_envelope(id(1, 1), "k", 300, etag(9)))
        .unwrap();
    let request = ListRequest {
        bucket: BUCKET,
        prefix: "k".into(),
        delimiter: None,
        after: None,
        limit: 5,
    };
    let expected_entry = ListEntry::Object {
        key: "k".into(),
        size: 300,
        etag: etag(9),
        modified_ms: 1,
        checksums: Vec::new(),
    };
    assert_eq!(
        query_list_page(&replica.table, &request).entries,
        [expected_entry]
    );
}

#[test]
fn listing_shows_storage_class_of_each_object() {
    let mut table = table_with_keys(["a"]);
    let attributes = Attributes {
        storage_class: Some("STANDARD_IA".into()),
        ..Attributes::default()
    };
    let manifest = manifest(id(1, 1), 3, etag(1), Body::Extents(Vec::new()));
    let row = crate::state::rows::VersionRow {
        attributes,
        manifest,
    };
    row.put(&mut table, crate::state::keys::object(BUCKET, "b"))
        .unwrap();
    let request = ListRequest {
        bucket: BUCKET,
        prefix: String::new(),
        delimiter: None,
        after: None,
        limit: 5,
    };
    let entries = query_list_page(&table, &request).entries;
    assert!(matches!(&entries[0], ListEntry::Object { key, .. } if key == "a"));
    assert!(
        matches!(&entries[1], ListEntry::ObjectWithStorageClass { key, storage_class: class, .. } if key == "b" && class == "STANDARD_IA")
    );
}
