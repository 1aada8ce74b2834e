//! One page of all versions of one group's keys: current objects and kept versions, merged in the order of keys, the newest of a key first.
//!
//! Costs one seek in each for the page, and two for each common prefix in it: the versions under one are jumped over, but for a few that were read ahead.

use super::list::common_prefix;
use super::slots::{self, SlotMap};
use super::versions;
use crate::state::keys;
use crate::state::rows::{self, ManifestHead, VersionRow};
use crate::table::{Scan, Space, Table, TableError};
use std::collections::VecDeque;
use tenfour_metadata_client::api::index::{VersionEntry, VersionListEntry, VersionPage, VersionsRequest};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{Attributes, ObjectKey, VersionId, VersionRef};

/// A page ends when it has grown to this, bytes: tags may be long.
const PAGE_BYTES: usize = 1 << 20;
/// Rows that are read ahead where the next may be rolled up; more each time that they were not.
const INITIAL_READAHEAD: usize = 4;

/// One page.
pub(super) fn list(table: &dyn Table, request: &VersionsRequest) -> Result<VersionPage, TableError> {
    let limit = (request.limit as usize).min(LIST_KEYS_MAX);
    let mut page = VersionPage::default();
    if limit == 0 {
        return Ok(page);
    }
    let delimiter = request.delimiter.as_deref().filter(|delimiter| !delimiter.is_empty());
    let mut cursors =
        Cursors::new(table, request, if delimiter.is_some() { INITIAL_READAHEAD } else { limit + 1 })?;
    cursors.seek_to_start(delimiter)?;
    let (mut last_key, mut bytes) = (None, 0);
    while let Some(Row { key, mut attributes, head, .. }) = cursors.next()? {
        if page.entries.len() == limit || bytes >= PAGE_BYTES {
            page.is_truncated = true;
            break;
        }
        if let Some(common) = common_prefix(&key, &request.prefix, delimiter) {
            cursors.skip_prefix(common);
            bytes += common.len();
            page.entries.push(VersionListEntry::CommonPrefix(common.to_owned()));
            continue;
        }
        let is_latest = match &cursors.resume_at {
            Some((resume_at, newest)) if *resume_at == key => *newest == attributes.id,
            _ => last_key.as_ref() != Some(&key),
        };
        last_key = Some(key.clone());
        let tags = std::mem::take(&mut attributes.tags);
        let tags = if request.with_tags { tags } else { Vec::new() };
        bytes += key.len() + tags.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        let owner = attributes.owner().map(str::to_owned);
        attributes.set_access(owner, None);
        page.entries.push(VersionListEntry::Version(VersionEntry {
            key,
            is_latest,
            size: head.size,
            etag: head.etag,
            modified_ms: head.modified_ms,
            checksums: head.checksums.iter().map(|checksum| checksum.kind).collect(),
            version: head.version,
            attributes: Attributes { tags, ..attributes },
        }));
    }
    Ok(page)
}

/// A row of either kind.
struct Row {
    /// Where it is in the table.
    row_key: Vec<u8>,
    key: String,
    attributes: Attributes,
    head: ManifestHead,
}

/// Rows of one kind, in order, read ahead.
struct Cursor {
    /// All of them begin with this.
    key_prefix: Vec<u8>,
    start: Vec<u8>,
    buffered: VecDeque<Row>,
    /// So many are read next.
    readahead: usize,
    is_done: bool,
    key_of: fn(&[u8]) -> Option<String>,
}

impl Cursor {
    fn new(key_prefix: Vec<u8>, rows: usize, key_of: fn(&[u8]) -> Option<String>) -> Self {
        Self {
            start: key_prefix.clone(),
            key_prefix,
            buffered: VecDeque::new(),
            readahead: rows,
            is_done: false,
            key_of,
        }
    }

    fn peek(&mut self, table: &dyn Table, owned_slots: Option<&SlotMap>) -> Result<Option<&Row>, TableError> {
        if self.buffered.is_empty() && !self.is_done {
            let Self { key_prefix, start, buffered, readahead: limit, is_done, key_of } = self;
            *is_done = true;
            rows::scan_prefix(table, Space::Objects, key_prefix, start, &mut |row_key, value| {
                if owned_slots.is_some_and(|owned_slots| !owned_slots.owns_row(row_key)) {
                    return Ok(Scan::Continue);
                }
                let key = key_of(row_key).ok_or_else(|| TableError::Corrupt("invalid version key".into()))?;
                let (attributes, head) = VersionRow::decode_head(value)?;
                buffered.push_back(Row { row_key: row_key.to_vec(), key, attributes, head });
                *is_done = buffered.len() < *limit;
                Ok(if *is_done { Scan::Continue } else { Scan::Stop })
            })?;
            *limit = (*limit * INITIAL_READAHEAD).min(LIST_KEYS_MAX + 1);
            if let Some(last) = buffered.back() {
                *start = [last.row_key.as_slice(), &[0]].concat();
            }
        }
        Ok(self.buffered.front())
    }

    /// Goes on from here, or from where it is when that is further.
    fn seek(&mut self, to: Vec<u8>) {
        while self.buffered.front().is_some_and(|row| row.row_key < to) {
            self.buffered.pop_front();
        }
        self.start = std::mem::take(&mut self.start).max(to);
    }
}

struct Cursors<'a> {
    table: &'a dyn Table,
    request: &'a VersionsRequest,
    current: Cursor,
    noncurrent: Cursor,
    /// The key that the page before ended in, if it has versions still, and the newest of these.
    resume_at: Option<(String, VersionId)>,
    /// Others are left of a split.
    owned_slots: Option<SlotMap>,
}

impl<'a> Cursors<'a> {
    fn new(table: &'a dyn Table, request: &'a VersionsRequest, rows: usize) -> Result<Self, TableError> {
        let (bucket, prefix) = (request.bucket, request.prefix.as_str());
        let plain = |row: &[u8]| row.get(8..).and_then(|key| String::from_utf8(key.to_vec()).ok());
        let current = Cursor::new(keys::object(bucket, prefix), rows, plain);
        let noncurrent =
            Cursor::new(keys::noncurrent_of_prefix(bucket, prefix), rows, keys::parse_noncurrent);
        Ok(Self {
            table,
            request,
            current,
            noncurrent,
            resume_at: None,
            owned_slots: slots::ownership_filter(table)?,
        })
    }

    /// Goes to where the page begins.
    fn seek_to_start(&mut self, delimiter: Option<&str>) -> Result<(), TableError> {
        let request = self.request;
        let Some((key, version)) = &request.after else { return Ok(()) };
        if let Some(common) = common_prefix(key, &request.prefix, delimiter) {
            self.skip_prefix(common);
            return Ok(());
        }
        let bucket = request.bucket;
        let past_key = [keys::object(bucket, key), vec![0]].concat();
        let (Some(version), Ok(name)) = (*version, ObjectKey::new(key)) else {
            self.current.seek(past_key);
            self.noncurrent.seek(keys::prefix_end(keys::noncurrent_of_key(bucket, key)));
            return Ok(());
        };
        let newest = versions::find(self.table, (bucket, &name), None)?;
        let after = match version {
            VersionRef::Id(id) => Some(id),
            VersionRef::Null => {
                versions::find(self.table, (bucket, &name), Some(version))?.map(|null| null.row.attributes.id)
            }
        };
        let Some(after) = after else {
            // Nobody knows where the null version was. Rather something twice than something not at all.
            self.current.seek(keys::object(bucket, key));
            self.noncurrent.seek(keys::noncurrent_of_key(bucket, key));
            return Ok(());
        };
        let is_older = |newest: &versions::FoundVersion| {
            newest.is_current && newest.row.attributes.id.order < after.order
        };
        self.current.seek(if newest.as_ref().is_some_and(is_older) {
            keys::object(bucket, key)
        } else {
            past_key
        });
        self.noncurrent.seek([keys::noncurrent(bucket, key, after), vec![0]].concat());
        self.resume_at = newest.map(|newest| (key.clone(), newest.row.attributes.id));
        Ok(())
    }

    /// The next rows are those of other prefixes.
    fn skip_prefix(&mut self, prefix: &str) {
        let bucket = self.request.bucket;
        self.current.seek(keys::prefix_end(keys::object(bucket, prefix)));
        self.noncurrent.seek(keys::prefix_end(keys::noncurrent_of_prefix(bucket, prefix)));
        (self.current.readahead, self.noncurrent.readahead) = (INITIAL_READAHEAD, INITIAL_READAHEAD);
    }

    /// The next version in order: a key's current object comes before those that are kept.
    fn next(&mut self) -> Result<Option<Row>, TableError> {
        let noncurrent =
            self.noncurrent.peek(self.table, self.owned_slots.as_ref())?.map(|row| row.key.as_str());
        let current = self.current.peek(self.table, self.owned_slots.as_ref())?.map(|row| row.key.as_str());
        let is_current = match (current, noncurrent) {
            (Some(current), Some(noncurrent)) => current <= noncurrent,
            (current, _) => current.is_some(),
        };
        let cursor = if is_current { &mut self.current } else { &mut self.noncurrent };
        Ok(cursor.buffered.pop_front())
    }
}
