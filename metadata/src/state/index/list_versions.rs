//! Lists a page of the object versions in one metadata group. Merges current and noncurrent
//! versions in key order, newest first within a key.
//!
//! There is one cursor for current versions and one for noncurrent versions. Each cursor seeks once
//! per page, and once more per common prefix. The versions under a common prefix are skipped
//! without being read, except for a few that were already read ahead.

use super::list::common_prefix;
use super::slots::{self, KeySlotMap};
use super::versions;
use crate::state::keys;
use crate::state::rows::{self, ManifestHead, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError};
use std::collections::VecDeque;
use tenfour_metadata_client::api::index::{
    ListVersionsRequest, VersionEntry, VersionListEntry, VersionPage,
};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{Attributes, ObjectKey, VersionId, VersionRef};

/// Size in bytes at which a page is truncated. A limit on the number of entries is not enough,
/// because object tags can be long.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Number of rows in a cursor's first batch, when listing with a delimiter. It is small, because
/// rows under a common prefix are discarded. This constant is also the factor by which the batch
/// size grows after each batch. The batch size is reset at each common prefix.
const INITIAL_READAHEAD_ROWS: usize = 4;

pub(super) fn list_versions_page(
    table: &dyn Table,
    request: &ListVersionsRequest,
) -> Result<VersionPage, TableError> {
    let limit = (request.limit as usize).min(LIST_KEYS_MAX);
    let mut page = VersionPage::default();
    if limit == 0 {
        return Ok(page);
    }
    let delimiter = request
        .delimiter
        .as_deref()
        .filter(|delimiter| !delimiter.is_empty());
    let mut merging_cursor = MergingCursor::new(
        table,
        request,
        if delimiter.is_some() {
            INITIAL_READAHEAD_ROWS
        } else {
            limit + 1
        },
    )?;
    merging_cursor.seek_to_start(delimiter)?;
    let mut last_key = None;
    let mut page_bytes = 0;
    while let Some(ListedVersion {
        object_key,
        mut attributes,
        manifest_head,
        ..
    }) = merging_cursor.next()?
    {
        if page.entries.len() == limit || page_bytes >= PAGE_BYTES_MAX {
            page.has_more = true;
            break;
        }
        if let Some(rolled_up_prefix) = common_prefix(&object_key, &request.prefix, delimiter) {
            merging_cursor.skip_prefix(rolled_up_prefix);
            page_bytes += rolled_up_prefix.len();
            page.entries
                .push(VersionListEntry::CommonPrefix(rolled_up_prefix.to_owned()));
            continue;
        }
        let is_latest = match &merging_cursor.resumed_key_and_newest_id {
            Some((resumed_key, newest_id)) if *resumed_key == object_key => {
                *newest_id == attributes.id
            }
            _ => last_key.as_ref() != Some(&object_key),
        };
        last_key = Some(object_key.clone());
        let tags = std::mem::take(&mut attributes.tags);
        let tags = if request.with_tags { tags } else { Vec::new() };
        page_bytes += object_key.len()
            + tags
                .iter()
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>();
        let owner = attributes.owner().map(str::to_owned);
        attributes.set_access(owner, None);
        page.entries.push(VersionListEntry::Version(VersionEntry {
            key: object_key,
            is_latest,
            size: manifest_head.size,
            etag: manifest_head.etag,
            modified_ms: manifest_head.modified_ms,
            checksums: manifest_head
                .checksums
                .iter()
                .map(|checksum| checksum.kind)
                .collect(),
            command_id: manifest_head.version,
            attributes: Attributes { tags, ..attributes },
        }));
    }
    Ok(page)
}

/// A current or noncurrent version.
struct ListedVersion {
    /// The row's key in the table.
    row_key: Vec<u8>,
    object_key: String,
    attributes: Attributes,
    manifest_head: ManifestHead,
}

/// Iterates in order over either current or noncurrent versions, with readahead.
struct VersionCursor {
    row_key_prefix: Vec<u8>,
    next_batch_start_key: Vec<u8>,
    buffered_rows: VecDeque<ListedVersion>,
    /// Number of rows to read in the next batch.
    readahead_rows: usize,
    is_exhausted: bool,
    parse_object_key: fn(&[u8]) -> Option<String>,
}

impl VersionCursor {
    fn new(
        row_key_prefix: Vec<u8>,
        readahead_rows: usize,
        parse_object_key: fn(&[u8]) -> Option<String>,
    ) -> Self {
        Self {
            next_batch_start_key: row_key_prefix.clone(),
            row_key_prefix,
            buffered_rows: VecDeque::new(),
            readahead_rows,
            is_exhausted: false,
            parse_object_key,
        }
    }

    fn peek(
        &mut self,
        table: &dyn Table,
        owned_key_slots: Option<&KeySlotMap>,
    ) -> Result<Option<&ListedVersion>, TableError> {
        if self.buffered_rows.is_empty() && !self.is_exhausted {
            let Self {
                row_key_prefix,
                next_batch_start_key,
                buffered_rows,
                readahead_rows,
                is_exhausted,
                parse_object_key,
            } = self;
            *is_exhausted = true;
            rows::scan_prefix(
                table,
                Space::Objects,
                row_key_prefix,
                next_batch_start_key,
                &mut |row_key, value| {
                    if owned_key_slots.is_some_and(|slots| !slots.owns_object_row(row_key)) {
                        return Ok(ScanControl::Continue);
                    }
                    let object_key = parse_object_key(row_key).ok_or_else(|| {
                        TableError::Corrupt("an object version's row has an invalid key".into())
                    })?;
                    let (attributes, manifest_head) = VersionRow::decode_head(value)?;
                    buffered_rows.push_back(ListedVersion {
                        row_key: row_key.to_vec(),
                        object_key,
                        attributes,
                        manifest_head,
                    });
                    *is_exhausted = buffered_rows.len() < *readahead_rows;
                    Ok(if *is_exhausted {
                        ScanControl::Continue
                    } else {
                        ScanControl::Stop
                    })
                },
            )?;
            *readahead_rows = (*readahead_rows * INITIAL_READAHEAD_ROWS).min(LIST_KEYS_MAX + 1);
            if let Some(last_row) = buffered_rows.back() {
                *next_batch_start_key = [last_row.row_key.as_slice(), &[0]].concat();
            }
        }
        Ok(self.buffered_rows.front())
    }

    /// Advances the cursor to `target_row_key`. Never moves backwards.
    fn seek(&mut self, target_row_key: Vec<u8>) {
        while self
            .buffered_rows
            .front()
            .is_some_and(|row| row.row_key < target_row_key)
        {
            self.buffered_rows.pop_front();
        }
        self.next_batch_start_key =
            std::mem::take(&mut self.next_batch_start_key).max(target_row_key);
    }
}

struct MergingCursor<'a> {
    table: &'a dyn Table,
    request: &'a ListVersionsRequest,
    current_cursor: VersionCursor,
    noncurrent_cursor: VersionCursor,
    /// The object key at which the previous page ended, and the id of that key's newest version.
    /// Used to compute `is_latest` for the key's remaining versions. `None` if the page does not
    /// start within a key's versions.
    resumed_key_and_newest_id: Option<(String, VersionId)>,
    /// The key slots (hash partitions of the object keys) that this metadata group owns. Used to
    /// skip rows that a split has assigned to another group.
    owned_key_slots: Option<KeySlotMap>,
}

impl<'a> MergingCursor<'a> {
    fn new(
        table: &'a dyn Table,
        request: &'a ListVersionsRequest,
        readahead_rows: usize,
    ) -> Result<Self, TableError> {
        let bucket_id = request.bucket;
        let prefix = request.prefix.as_str();
        let parse_current_key = |row_key: &[u8]| {
            row_key
                .get(8..)
                .and_then(|key| String::from_utf8(key.to_vec()).ok())
        };
        let current_cursor = VersionCursor::new(
            keys::object(bucket_id, prefix),
            readahead_rows,
            parse_current_key,
        );
        let noncurrent_cursor = VersionCursor::new(
            keys::noncurrent_of_prefix(bucket_id, prefix),
            readahead_rows,
            keys::parse_noncurrent,
        );
        Ok(Self {
            table,
            request,
            current_cursor,
            noncurrent_cursor,
            resumed_key_and_newest_id: None,
            owned_key_slots: slots::ownership_filter(table)?,
        })
    }

    /// Positions both cursors at the start of the page.
    fn seek_to_start(&mut self, delimiter: Option<&str>) -> Result<(), TableError> {
        let request = self.request;
        let Some((key, version_ref)) = &request.after else {
            return Ok(());
        };
        if let Some(rolled_up_prefix) = common_prefix(key, &request.prefix, delimiter) {
            self.skip_prefix(rolled_up_prefix);
            return Ok(());
        }
        let bucket = request.bucket;
        let row_key_after_current = [keys::object(bucket, key), vec![0]].concat();
        let (Some(version_ref), Ok(object_key)) = (*version_ref, ObjectKey::new(key)) else {
            self.current_cursor.seek(row_key_after_current);
            self.noncurrent_cursor
                .seek(keys::prefix_end(keys::noncurrent_of_key(bucket, key)));
            return Ok(());
        };
        let newest_version = versions::find_version(self.table, (bucket, &object_key), None)?;
        let start_after_version =
            versions::find_version(self.table, (bucket, &object_key), Some(version_ref))?;
        let start_after_id = match (start_after_version, version_ref) {
            (Some(start_after_version), _) => Some(start_after_version.row.attributes.id),
            (None, VersionRef::Id(id)) => Some(id),
            (None, _) => None,
        };
        let Some(start_after_id) = start_after_id else {
            // `request.after` names a null or imported version that has since been deleted, so its
            // position in the listing is unknown. Restart at the key's newest version, because
            // duplicates are better than omissions.
            self.current_cursor.seek(keys::object(bucket, key));
            self.noncurrent_cursor
                .seek(keys::noncurrent_of_key(bucket, key));
            return Ok(());
        };
        let is_unlisted_current_version = |found_version: &versions::FoundVersion| {
            found_version.is_current
                && found_version.row.attributes.id.rank() < start_after_id.rank()
        };
        self.current_cursor.seek(
            if newest_version
                .as_ref()
                .is_some_and(is_unlisted_current_version)
            {
                keys::object(bucket, key)
            } else {
                row_key_after_current
            },
        );
        self.noncurrent_cursor.seek(
            [
                keys::noncurrent_version(bucket, key, start_after_id),
                vec![0],
            ]
            .concat(),
        );
        self.resumed_key_and_newest_id =
            newest_version.map(|found_version| (key.clone(), found_version.row.attributes.id));
        Ok(())
    }

    /// Skips all rows under `prefix`.
    fn skip_prefix(&mut self, prefix: &str) {
        let bucket = self.request.bucket;
        self.current_cursor
            .seek(keys::prefix_end(keys::object(bucket, prefix)));
        self.noncurrent_cursor
            .seek(keys::prefix_end(keys::noncurrent_of_prefix(bucket, prefix)));
        (
            self.current_cursor.readahead_rows,
            self.noncurrent_cursor.readahead_rows,
        ) = (INITIAL_READAHEAD_ROWS, INITIAL_READAHEAD_ROWS);
    }

    /// Returns the next version. A key's current version precedes its noncurrent ones.
    fn next(&mut self) -> Result<Option<ListedVersion>, TableError> {
        let noncurrent_key = self
            .noncurrent_cursor
            .peek(self.table, self.owned_key_slots.as_ref())?
            .map(|row| row.object_key.as_str());
        let current_key = self
            .current_cursor
            .peek(self.table, self.owned_key_slots.as_ref())?
            .map(|row| row.object_key.as_str());
        let is_current = match (current_key, noncurrent_key) {
            (Some(current_key), Some(noncurrent_key)) => current_key <= noncurrent_key,
            (current_key, _) => current_key.is_some(),
        };
        let cursor = if is_current {
            &mut self.current_cursor
        } else {
            &mut self.noncurrent_cursor
        };
        Ok(cursor.buffered_rows.pop_front())
    }
}
