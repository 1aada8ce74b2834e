//! One page of all versions of one group's keys: current objects and kept versions, merged in the order of keys, the newest of a key first.
//!
//! Costs one seek in each for the page, and two for each common prefix in it: the versions under one are jumped over, but for a few that were read ahead.

use super::list::common_prefix;
use super::slots::{self, Slots};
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
const FIRST_ROWS: usize = 4;

/// One page.
pub(super) fn list(table: &dyn Table, request: &VersionsRequest) -> Result<VersionPage, TableError> {
    let most = (request.most as usize).min(LIST_KEYS_MAX);
    let mut page = VersionPage::default();
    if most == 0 {
        return Ok(page);
    }
    let delimiter = request.delimiter.as_deref().filter(|delimiter| !delimiter.is_empty());
    let mut cursors = Cursors::new(table, request, if delimiter.is_some() { FIRST_ROWS } else { most + 1 })?;
    cursors.begin(delimiter)?;
    let (mut last_key, mut bytes) = (None, 0);
    while let Some(Row { key, mut attributes, head, .. }) = cursors.next()? {
        if page.entries.len() == most || bytes >= PAGE_BYTES {
            page.more = true;
            break;
        }
        if let Some(common) = common_prefix(&key, &request.prefix, delimiter) {
            cursors.pass_prefix(common);
            bytes += common.len();
            page.entries.push(VersionListEntry::CommonPrefix(common.to_owned()));
            continue;
        }
        let is_latest = match &cursors.cut {
            Some((cut, newest)) if *cut == key => *newest == attributes.id,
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
    at: Vec<u8>,
    key: String,
    attributes: Attributes,
    head: ManifestHead,
}

/// Rows of one kind, in order, read ahead.
struct Cursor {
    /// All of them begin with this.
    within: Vec<u8>,
    start: Vec<u8>,
    ahead: VecDeque<Row>,
    /// So many are read next.
    rows: usize,
    is_done: bool,
    key_of: fn(&[u8]) -> Option<String>,
}

impl Cursor {
    fn new(within: Vec<u8>, rows: usize, key_of: fn(&[u8]) -> Option<String>) -> Self {
        Self { start: within.clone(), within, ahead: VecDeque::new(), rows, is_done: false, key_of }
    }

    fn peek(&mut self, table: &dyn Table, own: Option<&Slots>) -> Result<Option<&Row>, TableError> {
        if self.ahead.is_empty() && !self.is_done {
            let Self { within, start, ahead, rows: most, is_done, key_of } = self;
            *is_done = true;
            rows::scan_prefix(table, Space::Objects, within, start, &mut |at, value| {
                if own.is_some_and(|own| !own.has_row(at)) {
                    return Ok(Scan::On);
                }
                let key = key_of(at).ok_or_else(|| TableError::Corrupt("a version's key".into()))?;
                let (attributes, head) = VersionRow::decode_head(value)?;
                ahead.push_back(Row { at: at.to_vec(), key, attributes, head });
                *is_done = ahead.len() < *most;
                Ok(if *is_done { Scan::On } else { Scan::Stop })
            })?;
            *most = (*most * FIRST_ROWS).min(LIST_KEYS_MAX + 1);
            if let Some(last) = ahead.back() {
                *start = [last.at.as_slice(), &[0]].concat();
            }
        }
        Ok(self.ahead.front())
    }

    /// Goes on from here, or from where it is when that is further.
    fn pass(&mut self, to: Vec<u8>) {
        while self.ahead.front().is_some_and(|row| row.at < to) {
            self.ahead.pop_front();
        }
        self.start = std::mem::take(&mut self.start).max(to);
    }
}

struct Cursors<'a> {
    table: &'a dyn Table,
    request: &'a VersionsRequest,
    current: Cursor,
    kept: Cursor,
    /// The key that the page before ended in, if it has versions still, and the newest of these.
    cut: Option<(String, VersionId)>,
    /// Others are left of a split.
    own: Option<Slots>,
}

impl<'a> Cursors<'a> {
    fn new(table: &'a dyn Table, request: &'a VersionsRequest, rows: usize) -> Result<Self, TableError> {
        let (bucket, prefix) = (request.bucket, request.prefix.as_str());
        let plain = |row: &[u8]| row.get(8..).and_then(|key| String::from_utf8(key.to_vec()).ok());
        let current = Cursor::new(keys::object(bucket, prefix), rows, plain);
        let kept = Cursor::new(keys::kept_of_prefix(bucket, prefix), rows, keys::parse_kept);
        Ok(Self { table, request, current, kept, cut: None, own: slots::own(table)? })
    }

    /// Goes to where the page begins.
    fn begin(&mut self, delimiter: Option<&str>) -> Result<(), TableError> {
        let request = self.request;
        let Some((key, version)) = &request.after else { return Ok(()) };
        if let Some(common) = common_prefix(key, &request.prefix, delimiter) {
            self.pass_prefix(common);
            return Ok(());
        }
        let bucket = request.bucket;
        let past_key = [keys::object(bucket, key), vec![0]].concat();
        let (Some(version), Ok(name)) = (*version, ObjectKey::new(key)) else {
            self.current.pass(past_key);
            self.kept.pass(keys::past_prefix(keys::kept_of_key(bucket, key)));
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
            self.current.pass(keys::object(bucket, key));
            self.kept.pass(keys::kept_of_key(bucket, key));
            return Ok(());
        };
        let is_older =
            |newest: &versions::Found| newest.is_current && newest.row.attributes.id.order < after.order;
        self.current.pass(if newest.as_ref().is_some_and(is_older) {
            keys::object(bucket, key)
        } else {
            past_key
        });
        self.kept.pass([keys::kept(bucket, key, after), vec![0]].concat());
        self.cut = newest.map(|newest| (key.clone(), newest.row.attributes.id));
        Ok(())
    }

    /// The next rows are those of other prefixes.
    fn pass_prefix(&mut self, prefix: &str) {
        let bucket = self.request.bucket;
        self.current.pass(keys::past_prefix(keys::object(bucket, prefix)));
        self.kept.pass(keys::past_prefix(keys::kept_of_prefix(bucket, prefix)));
        (self.current.rows, self.kept.rows) = (FIRST_ROWS, FIRST_ROWS);
    }

    /// The next version in order: a key's current object comes before those that are kept.
    fn next(&mut self) -> Result<Option<Row>, TableError> {
        let kept = self.kept.peek(self.table, self.own.as_ref())?.map(|row| row.key.as_str());
        let current = self.current.peek(self.table, self.own.as_ref())?.map(|row| row.key.as_str());
        let is_current = match (current, kept) {
            (Some(current), Some(kept)) => current <= kept,
            (current, _) => current.is_some(),
        };
        let cursor = if is_current { &mut self.current } else { &mut self.kept };
        Ok(cursor.ahead.pop_front())
    }
}
