//! Lists a page of one group's object versions. Merges current and noncurrent versions in key
//! order, newest first within a key.
//!
//! Costs one seek per cursor for the page, plus two per common prefix. The versions under a common
//! prefix are skipped, except for a few that were read ahead.

use super::list::common_prefix;
use super::slots::{self, SlotMap};
use super::versions;
use crate::state::keys;
use crate::state::rows::{self, ManifestHead, VersionRow};
use crate::table::{ScanControl, Space, Table, TableError};
use std::collections::VecDeque;
use tenfour_metadata_client::api::index::{
    VersionEntry, VersionListEntry, VersionPage, VersionsRequest,
};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{Attributes, ObjectKey, VersionId, VersionRef};

/// Size at which a page is truncated. Needed because tags can be long.
const PAGE_BYTES: usize = 1 << 20;
/// Initial readahead in rows when the next key may roll up into a common prefix. The readahead
/// grows with each batch that has no common prefix.
const INITIAL_READAHEAD: usize = 4;

pub(super) fn list(
    table: &dyn Table,
    request: &VersionsRequest,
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
    let mut cursors = Cursors::new(
        table,
        request,
        if delimiter.is_some() {
            INITIAL_READAHEAD
        } else {
            limit + 1
        },
    )?;
    cursors.seek_to_start(delimiter)?;
    let (mut last_key, mut bytes) = (None, 0);
    while let Some(Row {
        key,
        mut attributes,
        head,
        ..
    }) = cursors.next()?
    {
        if page.entries.len() == limit || bytes >= PAGE_BYTES {
            page.is_truncated = true;
            break;
        }
        if let Some(rolled_up_prefix) = common_prefix(&key, &request.prefix, delimiter) {
            cursors.skip_prefix(rolled_up_prefix);
            bytes += rolled_up_prefix.len();
            page.entries
                .push(VersionListEntry::CommonPrefix(rolled_up_prefix.to_owned()));
            continue;
        }
        let is_latest = match &cursors.resume_point {
            Some((resume_key, newest_id)) if *resume_key == key => *newest_id == attributes.id,
            _ => last_key.as_ref() != Some(&key),
        };
        last_key = Some(key.clone());
        let tags = std::mem::take(&mut attributes.tags);
        let tags = if request.with_tags { tags } else { Vec::new() };
        bytes += key.len()
            + tags
                .iter()
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>();
        let owner = attributes.owner().map(str::to_owned);
        attributes.set_access(owner, None);
        page.entries.push(VersionListEntry::Version(VersionEntry {
            key,
            is_latest,
            size: head.size,
            etag: head.etag,
            modified_ms: head.modified_ms,
            checksums: head
                .checksums
                .iter()
                .map(|checksum| checksum.kind)
                .collect(),
            version: head.version,
            attributes: Attributes { tags, ..attributes },
        }));
    }
    Ok(page)
}

/// A current or noncurrent version.
struct Row {
    /// The row's key in the table.
    row_key: Vec<u8>,
    key: String,
    attributes: Attributes,
    head: ManifestHead,
}

/// Iterates in order over either current or noncurrent versions, with readahead.
struct Cursor {
    /// Prefix shared by all row keys.
    key_prefix: Vec<u8>,
    start: Vec<u8>,
    buffered_rows: VecDeque<Row>,
    /// Number of rows to read in the next batch.
    readahead: usize,
    is_exhausted: bool,
    parse_key: fn(&[u8]) -> Option<String>,
}

impl Cursor {
    fn new(key_prefix: Vec<u8>, readahead: usize, parse_key: fn(&[u8]) -> Option<String>) -> Self {
        Self {
            start: key_prefix.clone(),
            key_prefix,
            buffered_rows: VecDeque::new(),
            readahead,
            is_exhausted: false,
            parse_key,
        }
    }

    fn peek(
        &mut self,
        table: &dyn Table,
        owned_slots: Option<&SlotMap>,
    ) -> Result<Option<&Row>, TableError> {
        if self.buffered_rows.is_empty() && !self.is_exhausted {
            let Self {
                key_prefix,
                start,
                buffered_rows: buffered,
                readahead: readahead_rows,
                is_exhausted: is_done,
                parse_key,
            } = self;
            *is_done = true;
            rows::scan_prefix(
                table,
                Space::Objects,
                key_prefix,
                start,
                &mut |row_key, value| {
                    if owned_slots.is_some_and(|owned_slots| !owned_slots.owns_row(row_key)) {
                        return Ok(ScanControl::Continue);
                    }
                    let key = parse_key(row_key)
                        .ok_or_else(|| TableError::Corrupt("invalid version key".into()))?;
                    let (attributes, head) = VersionRow::decode_head(value)?;
                    buffered.push_back(Row {
                        row_key: row_key.to_vec(),
                        key,
                        attributes,
                        head,
                    });
                    *is_done = buffered.len() < *readahead_rows;
                    Ok(if *is_done {
                        ScanControl::Continue
                    } else {
                        ScanControl::Stop
                    })
                },
            )?;
            *readahead_rows = (*readahead_rows * INITIAL_READAHEAD).min(LIST_KEYS_MAX + 1);
            if let Some(last) = buffered.back() {
                *start = [last.row_key.as_slice(), &[0]].concat();
            }
        }
        Ok(self.buffered_rows.front())
    }

    /// Advances the cursor to `target_key`. Never moves backwards.
    fn seek(&mut self, target_key: Vec<u8>) {
        while self
            .buffered_rows
            .front()
            .is_some_and(|row| row.row_key < target_key)
        {
            self.buffered_rows.pop_front();
        }
        self.start = std::mem::take(&mut self.start).max(target_key);
    }
}

struct Cursors<'a> {
    table: &'a dyn Table,
    request: &'a VersionsRequest,
    current: Cursor,
    noncurrent: Cursor,
    /// The object key at which the previous page ended, if that key still has versions, and its
    /// newest version.
    resume_point: Option<(String, VersionId)>,
    /// Filters out rows left over from a split.
    owned_slots: Option<SlotMap>,
}

impl<'a> Cursors<'a> {
    fn new(
        table: &'a dyn Table,
        request: &'a VersionsRequest,
        readahead: usize,
    ) -> Result<Self, TableError> {
        let (bucket, prefix) = (request.bucket, request.prefix.as_str());
        let parse_current = |row_key: &[u8]| {
            row_key
                .get(8..)
                .and_then(|key| String::from_utf8(key.to_vec()).ok())
        };
        let current = Cursor::new(keys::object(bucket, prefix), readahead, parse_current);
        let noncurrent = Cursor::new(
            keys::noncurrent_of_prefix(bucket, prefix),
            readahead,
            keys::parse_noncurrent,
        );
        Ok(Self {
            table,
            request,
            current,
            noncurrent,
            resume_point: None,
            owned_slots: slots::ownership_filter(table)?,
        })
    }

    /// Positions both cursors at the start of the page.
    fn seek_to_start(&mut self, delimiter: Option<&str>) -> Result<(), TableError> {
        let request = self.request;
        let Some((key, version)) = &request.after else {
            return Ok(());
        };
        if let Some(rolled_up_prefix) = common_prefix(key, &request.prefix, delimiter) {
            self.skip_prefix(rolled_up_prefix);
            return Ok(());
        }
        let bucket = request.bucket;
        let key_successor = [keys::object(bucket, key), vec![0]].concat();
        let (Some(version), Ok(object_key)) = (*version, ObjectKey::new(key)) else {
            self.current.seek(key_successor);
            self.noncurrent
                .seek(keys::prefix_end(keys::noncurrent_of_key(bucket, key)));
            return Ok(());
        };
        let newest = versions::find(self.table, (bucket, &object_key), None)?;
        let marker_id = match version {
            VersionRef::Id(id) => Some(id),
            VersionRef::Null => versions::find(self.table, (bucket, &object_key), Some(version))?
                .map(|null_version| null_version.row.attributes.id),
        };
        let Some(marker_id) = marker_id else {
            // The position of the deleted null version is unknown. Restart at the key: duplicates
            // are better than omissions.
            self.current.seek(keys::object(bucket, key));
            self.noncurrent.seek(keys::noncurrent_of_key(bucket, key));
            return Ok(());
        };
        let is_older_than_marker = |newest: &versions::FoundVersion| {
            newest.is_current && newest.row.attributes.id.order < marker_id.order
        };
        self.current
            .seek(if newest.as_ref().is_some_and(is_older_than_marker) {
                keys::object(bucket, key)
            } else {
                key_successor
            });
        self.noncurrent
            .seek([keys::noncurrent(bucket, key, marker_id), vec![0]].concat());
        self.resume_point = newest.map(|newest| (key.clone(), newest.row.attributes.id));
        Ok(())
    }

    /// Skips all rows under `prefix`.
    fn skip_prefix(&mut self, prefix: &str) {
        let bucket = self.request.bucket;
        self.current
            .seek(keys::prefix_end(keys::object(bucket, prefix)));
        self.noncurrent
            .seek(keys::prefix_end(keys::noncurrent_of_prefix(bucket, prefix)));
        (self.current.readahead, self.noncurrent.readahead) =
            (INITIAL_READAHEAD, INITIAL_READAHEAD);
    }

    /// Returns the next version. A key's current version precedes its noncurrent ones.
    fn next(&mut self) -> Result<Option<Row>, TableError> {
        let noncurrent_key = self
            .noncurrent
            .peek(self.table, self.owned_slots.as_ref())?
            .map(|row| row.key.as_str());
        let current_key = self
            .current
            .peek(self.table, self.owned_slots.as_ref())?
            .map(|row| row.key.as_str());
        let is_current = match (current_key, noncurrent_key) {
            (Some(current_key), Some(noncurrent_key)) => current_key <= noncurrent_key,
            (current_key, _) => current_key.is_some(),
        };
        let cursor = if is_current {
            &mut self.current
        } else {
            &mut self.noncurrent
        };
        Ok(cursor.buffered_rows.pop_front())
    }
}
