//! Tests version listings page by page against a naive model, and checks their cost.

use super::listing::CountingTable;
use super::versions::{delete_version, put_version, versions};
use super::*;
use crate::state::keys;
use crate::state::rows::VersionRow;
use proptest::prelude::*;
use proptest::sample::Index;
use std::cell::Cell;
use tenfour_metadata_client::api::index::{
    ListRequest, VersionListEntry, VersionPage, VersionsRequest,
};
use tenfour_types::{Attributes, VersionId, VersionRef, Versioning};

/// Creates a replica by writing versions and delete markers in the given order.
fn replica_of(steps: &[(String, u8)]) -> Replica {
    let mut replica = Replica::new();
    for (sequence, (name, step)) in (1..).zip(steps) {
        let id = id(1, sequence);
        let versioning = if *step == 0 {
            Versioning::Suspended
        } else {
            Versioning::Enabled
        };
        let command = match step {
            1 => delete_version(name, None),
            _ => put_version(id, name, versioning, Attributes::default()),
        };
        replica.run(id, command).unwrap();
    }
    replica
}

fn list(table: &dyn Table, request: &VersionsRequest) -> VersionPage {
    match query_index(table, 1, &IndexQuery::Versions(request.clone()))
        .unwrap()
        .response
    {
        IndexResponse::Versions(page) => page,
        other => panic!("{other:?}"),
    }
}

fn request(delimiter: Option<&str>, limit: u32) -> VersionsRequest {
    let (prefix, delimiter) = (String::new(), delimiter.map(str::to_owned));
    VersionsRequest {
        bucket: BUCKET,
        prefix,
        delimiter,
        after: None,
        limit,
        with_tags: true,
    }
}

fn common_prefix(key: &str, request: &VersionsRequest) -> Option<String> {
    let delimiter = request
        .delimiter
        .as_deref()
        .filter(|delimiter| !delimiter.is_empty())?;
    let offset = key.strip_prefix(&request.prefix)?.find(delimiter)?;
    Some(key[..request.prefix.len() + offset + delimiter.len()].to_owned())
}

/// Computes a page as S3 defines it, from the ordered list of all versions.
fn naive_listing(
    all_versions: &[VersionListEntry],
    request: &VersionsRequest,
) -> (Vec<VersionListEntry>, bool) {
    let is_after = |key: &str, id: VersionId| {
        let Some((after, version)) = &request.after else {
            return true;
        };
        if let Some(marker_prefix) = common_prefix(after, request) {
            return !key.starts_with(&marker_prefix) && key > after.as_str();
        }
        let null = all_versions.iter().find_map(|entry| match entry {
            VersionListEntry::Version(entry)
                if entry.key == *after && entry.attributes.id.is_null() =>
            {
                Some(entry.attributes.id)
            }
            _ => None,
        });
        let marker_order = match version {
            None => None,
            Some(VersionRef::Id(marker_order)) => Some(marker_order.order),
            // If the null version is gone, all versions of the key are listed again.
            Some(VersionRef::Null) => Some(null.map_or(u64::MAX, |null| null.order)),
        };
        key > after.as_str()
            || (key == after && marker_order.is_some_and(|marker_order| id.order < marker_order))
    };
    let mut entries = Vec::new();
    for entry in all_versions {
        let VersionListEntry::Version(version) = entry else {
            panic!("the full listing should have no common prefixes")
        };
        if !version.key.starts_with(&request.prefix)
            || !is_after(&version.key, version.attributes.id)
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

fn steps() -> impl Strategy<Value = Vec<(String, u8)>> {
    prop::collection::vec(("[ab/\\x00é]{1,3}", 0..4u8), 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn a_page_of_versions_is_what_s3_says(
        steps in steps(),
        prefix in "[ab/é]{0,2}",
        delimiter in prop::option::of("/|é|b|\\x00|"),
        after in prop::option::of((any::<Index>(), 0..5u8)),
        most in 0..9u32,
    ) {
        let mut replica = replica_of(&steps);
        let after = after.map(|(index, kind)| {
            let all = versions(&replica);
            let VersionListEntry::Version(entry) = index.get(&all) else { unreachable!() };
            let version = VersionRef::Id(entry.attributes.id);
            if kind == 4 {
                // A client that empties a bucket deletes the listed versions, and continues after
                // the last one.
                replica.run(id(1, 1000), delete_version(&entry.key, Some(version))).unwrap();
            }
            let version = match kind {
                0 => None,
                1 => Some(VersionRef::Null),
                _ => Some(version),
            };
            (entry.key.clone(), version)
        });
        let request = VersionsRequest { prefix, delimiter, after, ..request(None, most) };
        let page = list(&replica.table, &request);
        prop_assert_eq!((page.entries, page.is_truncated), naive_listing(&versions(&replica), &request));
    }

    #[test]
    fn pages_of_versions_put_together_are_the_whole(steps in steps(), is_rolled: bool, most in 1..5u32) {
        let replica = replica_of(&steps);
        let delimiter = is_rolled.then_some("/");
        let whole = list(&replica.table, &request(delimiter, 1000)).entries;
        let (mut request, mut pages) = (request(delimiter, most), Vec::new());
        loop {
            let page = list(&replica.table, &request);
            request.after = page.entries.last().map(|entry| match entry {
                VersionListEntry::Version(version) => {
                    (version.key.clone(), Some(VersionRef::Id(version.attributes.id)))
                }
                VersionListEntry::CommonPrefix(prefix) => (prefix.clone(), None),
            });
            pages.extend(page.entries);
            if !page.is_truncated {
                break;
            }
        }
        prop_assert_eq!(pages, whole);
    }
}

#[test]
fn rows_under_common_prefix_or_marker_are_skipped() {
    let mut table = MemoryTable::default();
    for offset in 0..20_000u64 {
        let (name, version) = (format!("p{}/{offset:05}", offset % 10), id(1, offset));
        let manifest = manifest(version, 0, etag(1), Body::Extents(Vec::new()));
        let attributes = Attributes {
            id: VersionId {
                order: offset + 1,
                nonce: 5,
            },
            is_marker: true,
            ..Attributes::default()
        };
        let key = keys::noncurrent(BUCKET, &name, attributes.id);
        VersionRow {
            attributes,
            manifest,
        }
        .put(&mut table, key)
        .unwrap();
    }
    let counting = CountingTable {
        table: &table,
        seeks: Cell::new(0),
        rows: Cell::new(0),
    };
    let page = list(&counting, &request(Some("/"), 1000));
    assert_eq!((page.entries.len(), page.is_truncated), (10, false));
    let (seeks, rows) = (counting.seeks.take(), counting.rows.take());
    assert!(seeks <= 25 && rows <= 60, "{seeks} seeks, {rows} rows");

    let page = list(&counting, &request(None, 1000));
    assert_eq!((page.entries.len(), page.is_truncated), (1000, true));
    assert!(counting.seeks.take() <= 5 && counting.rows.take() <= 1002);

    // An object listing skips deleted keys without reading them.
    let objects = ListRequest {
        bucket: BUCKET,
        prefix: String::new(),
        delimiter: None,
        after: None,
        limit: 1000,
    };
    let IndexResponse::List(page) = query_index(&counting, 1, &IndexQuery::List(objects))
        .unwrap()
        .response
    else {
        panic!("unexpected response type")
    };
    assert_eq!((page.entries.len(), page.has_more), (0, false));
    assert!(
        counting.rows.take() <= 1,
        "the cost should not depend on the number of markers"
    );
}
