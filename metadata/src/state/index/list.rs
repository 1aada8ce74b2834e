//! Lists a page of one metadata group's object keys in byte order, which is how S3 orders UTF-8
//! keys.
//!
//! A page costs one seek, plus one per common prefix: the keys under a common prefix are skipped,
//! not read.

use super::slots;
use crate::state::keys;
use crate::state::rows::{self, ManifestHead, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError};
use tenfour_metadata_client::api::index::{ListEntry, ListPage, ListRequest};
use tenfour_types::limits::LIST_KEYS_MAX;

pub(super) fn list_objects(
    table: &dyn Table,
    request: &ListRequest,
) -> Result<ListPage, TableError> {
    let limit = (request.limit as usize).min(LIST_KEYS_MAX);
    let mut page = ListPage::default();
    if limit == 0 {
        return Ok(page);
    }
    let delimiter = request
        .delimiter
        .as_deref()
        .filter(|delimiter| !delimiter.is_empty());
    let row_key_prefix = keys::object(request.bucket, &request.prefix);
    let mut scan_start_key = page_start_key(request, delimiter, &row_key_prefix);
    let owned_key_slots = slots::ownership_filter(table)?;
    loop {
        let mut seek_key = None;
        rows::scan_prefix(
            table,
            Space::Objects,
            &row_key_prefix,
            &scan_start_key,
            &mut |row_key, value| {
                if owned_key_slots
                    .as_ref()
                    .is_some_and(|slots| !slots.owns_object_row(row_key))
                {
                    return Ok(ScanControl::Continue);
                }
                if page.entries.len() == limit {
                    page.has_more = true;
                    return Ok(ScanControl::Stop);
                }
                let object_key = row_key
                    .get(8..)
                    .and_then(|key| std::str::from_utf8(key).ok());
                let object_key = object_key.ok_or_else(|| {
                    TableError::Corrupt("a row of the objects table has an invalid key".into())
                })?;
                if let Some(matched_common_prefix) =
                    common_prefix(object_key, &request.prefix, delimiter)
                {
                    seek_key = Some(keys::prefix_end(keys::object(
                        request.bucket,
                        matched_common_prefix,
                    )));
                    page.entries
                        .push(ListEntry::CommonPrefix(matched_common_prefix.to_owned()));
                    return Ok(ScanControl::Stop);
                }
                page.entries.push(decode_list_entry(object_key, value)?);
                Ok(ScanControl::Continue)
            },
        )?;
        match seek_key {
            Some(next_start_key) => scan_start_key = next_start_key,
            None => return Ok(page),
        }
    }
}

/// Returns the row key at which the scan starts. For the first page, that is the request's prefix.
/// Otherwise it is the key just past the previous page's last entry.
///
/// If `request.after` falls under a common prefix, all keys with that prefix are skipped. They
/// would only produce that common prefix, and a page must contain only entries that sort after
/// `request.after`.
fn page_start_key(
    request: &ListRequest,
    delimiter: Option<&str>,
    row_key_prefix: &[u8],
) -> Vec<u8> {
    let Some(start_after) = &request.after else {
        return row_key_prefix.to_vec();
    };
    let next_start_key = match common_prefix(start_after, &request.prefix, delimiter) {
        Some(matched_common_prefix) => {
            keys::prefix_end(keys::object(request.bucket, matched_common_prefix))
        }
        None => {
            let mut next_key = keys::object(request.bucket, start_after);
            next_key.push(0);
            next_key
        }
    };
    next_start_key.max(row_key_prefix.to_vec())
}

/// Returns the common prefix that a key rolls up into: the key up to and including the first
/// delimiter after `prefix`.
pub(super) fn common_prefix<'a>(
    key: &'a str,
    prefix: &str,
    delimiter: Option<&str>,
) -> Option<&'a str> {
    let delimiter = delimiter?;
    let rest = key.strip_prefix(prefix)?;
    let delimiter_position = rest.find(delimiter)?;
    key.get(..prefix.len() + delimiter_position + delimiter.len())
}

fn decode_list_entry(key: &str, encoded_row: &[u8]) -> Result<ListEntry, TableError> {
    let (
        attributes,
        ManifestHead {
            size,
            etag,
            modified_ms,
            checksums,
            ..
        },
    ) = VersionRow::decode_head(encoded_row)?;
    let key = key.to_owned();
    let checksum_kinds = checksums.iter().map(|checksum| checksum.kind).collect();
    Ok(match attributes.storage_class {
        None => ListEntry::Object {
            key,
            size,
            etag,
            modified_ms,
            checksums: checksum_kinds,
        },
        Some(storage_class) => ListEntry::ObjectWithStorageClass {
            key,
            size,
            etag,
            modified_ms,
            checksums: checksum_kinds,
            storage_class,
        },
    })
}
