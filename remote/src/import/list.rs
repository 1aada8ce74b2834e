//! Serves listings while a bucket is being imported from another S3 store (the source). Each
//! response merges the source's listing with the local one.
//!
//! The order of the reads matters:
//!
//! 1. a page of the source's listing;
//! 2. the local import state of that page's keys;
//! 3. a page of the local listing.
//!
//! A source key is omitted if step 2 shows that it is already imported. Because step 3 comes later,
//! that key appears in the local page.

use super::history::{KeyHistory, SourceScan, SourceVersion};
use super::{Import, ImportError};
use crate::client::ListQuery;
use std::cmp::Reverse;
use std::collections::HashSet;
use tenfour_metadata_client::api::index::{
    KeyImportState, ListVersionsRequest, VersionEntry, VersionListEntry, VersionPage,
};
use tenfour_metadata_client::api::{ListEntry, ListPage, ListRequest};
use tenfour_types::{
    Attributes, CommandId, ConfigVersion, ETag, LeaseId, ObjectKey, VersionId, VersionRef,
};

/// Maximum number of source pages read for one response, once it has at least one entry. The
/// response may then have fewer entries than the client asked for.
const SOURCE_PAGES_PER_RESPONSE_MAX: usize = 4;
/// A listing fails after reading this many source pages that contain only locally deleted keys.
const EMPTY_SOURCE_PAGES_MAX: usize = 1000;
/// A common prefix is listed only if a key under it has not been deleted locally. This is the
/// maximum number of source pages to search for such a key. If the search reaches the limit, the
/// prefix is listed anyway.
const PREFIX_PROBE_PAGES_MAX: usize = 10;

/// One page of a listing, as (cluster configuration version, entries, whether more entries follow).
type EntryPage<E> = (ConfigVersion, Vec<E>, bool);

/// An entry of an object or version listing.
#[async_trait::async_trait]
trait MergeableEntry: Clone + Send + Sync {
    const IS_VERSION_LISTING: bool;
    /// Returns the entry's sort position: its key or common prefix, and its version id.
    fn sort_position(&self) -> (&str, VersionId);
    fn from_common_prefix(prefix: String) -> Self;
    /// Returns the listing entries for a source key's versions. Omits versions that were deleted or
    /// replaced locally.
    fn from_source_history(history: &KeyHistory, key_state: KeyImportState) -> Vec<Self>;
    async fn list_local(
        import: &Import,
        request: ListVersionsRequest,
    ) -> Result<EntryPage<Self>, ImportError>;
}

#[async_trait::async_trait]
impl MergeableEntry for ListEntry {
    const IS_VERSION_LISTING: bool = false;

    fn sort_position(&self) -> (&str, VersionId) {
        (self.sort_key(), VersionId::default())
    }

    fn from_common_prefix(prefix: String) -> Self {
        Self::CommonPrefix(prefix)
    }

    fn from_source_history(history: &KeyHistory, key_state: KeyImportState) -> Vec<Self> {
        let current_version = history
            .versions
            .first()
            .filter(|_| !key_state.has_tombstone && !key_state.has_versions);
        let to_entry = |version: &SourceVersion| Self::Object {
            key: history.key.to_string(),
            size: version.size,
            etag: etag_or_zero(version),
            modified_ms: version.modified_ms,
            checksums: Vec::new(),
        };
        current_version.map(to_entry).into_iter().collect()
    }

    async fn list_local(
        import: &Import,
        request: ListVersionsRequest,
    ) -> Result<EntryPage<Self>, ImportError> {
        let ListVersionsRequest {
            bucket,
            prefix,
            delimiter,
            after,
            limit,
            ..
        } = request;
        let request = ListRequest {
            bucket,
            prefix,
            delimiter,
            after: after.map(|(key, _)| key),
            limit,
        };
        let (config_version, page) = import.metadata.list_objects(request).await?;
        Ok((config_version, page.entries, page.has_more))
    }
}

#[async_trait::async_trait]
impl MergeableEntry for VersionListEntry {
    const IS_VERSION_LISTING: bool = true;

    fn sort_position(&self) -> (&str, VersionId) {
        match self {
            Self::Version(version) => (&version.key, version.attributes.id),
            Self::CommonPrefix(prefix) => (prefix, VersionId::default()),
        }
    }

    fn from_common_prefix(prefix: String) -> Self {
        Self::CommonPrefix(prefix)
    }

    fn from_source_history(history: &KeyHistory, key_state: KeyImportState) -> Vec<Self> {
        let is_visible = |version: &SourceVersion| {
            !(key_state.has_tombstone || (version.id.is_null() && key_state.null_version.is_some()))
        };
        let to_entry = |(index, version): (usize, &SourceVersion)| {
            Self::Version(VersionEntry {
                key: history.key.to_string(),
                is_latest: index == 0 && !key_state.has_versions,
                size: version.size,
                etag: etag_or_zero(version),
                modified_ms: version.modified_ms,
                checksums: Vec::new(),
                command_id: CommandId {
                    lease: LeaseId(0),
                    sequence: 0,
                },
                attributes: Attributes {
                    id: version.id,
                    is_marker: version.is_delete_marker,
                    replaced_ms: version.replaced_ms,
                    ..Attributes::default()
                },
            })
        };
        history
            .versions
            .iter()
            .enumerate()
            .filter(|(_, version)| is_visible(version))
            .map(to_entry)
            .collect()
    }

    async fn list_local(
        import: &Import,
        request: ListVersionsRequest,
    ) -> Result<EntryPage<Self>, ImportError> {
        let (config_version, page) = import.metadata.list_versions(request).await?;
        Ok((config_version, page.entries, page.has_more))
    }
}

impl Import {
    pub async fn list(
        &self,
        request: ListRequest,
    ) -> Result<(ConfigVersion, ListPage), ImportError> {
        let ListRequest {
            bucket,
            prefix,
            delimiter,
            after,
            limit,
        } = request;
        let request = ListVersionsRequest {
            bucket,
            prefix,
            delimiter,
            after: after.map(|key| (key, None)),
            limit,
            with_tags: false,
        };
        let (config_version, entries, has_more) = self.list_merged(request, Vec::new()).await?;
        Ok((config_version, ListPage { entries, has_more }))
    }

    pub async fn list_versions(
        &self,
        mut request: ListVersionsRequest,
    ) -> Result<(ConfigVersion, VersionPage), ImportError> {
        let mut source_entries = Vec::new();
        // The previous page may have ended partway through a key's versions. The source scan starts
        // after that key, so collect the key's remaining source versions here.
        if let Some((key, Some(version_id_marker))) = &mut request.after
            && let Some(key_suffix) = key.strip_prefix(&request.prefix)
            && request
                .delimiter
                .as_ref()
                .is_none_or(|delimiter| delimiter.is_empty() || !key_suffix.contains(delimiter))
            && let Ok(key) = ObjectKey::new(key)
        {
            let history = self.fetch_source_history(&key).await?;
            let key_state = self.query_key_import_state(&key).await?;
            let source_version_id = history
                .versions
                .iter()
                .map(|version| version.id)
                .find(|id| version_id_marker.matches(*id));
            let resume_after_id = match *version_id_marker {
                VersionRef::Null => key_state.null_version.or(source_version_id),
                VersionRef::Id(id) => source_version_id.or(Some(id)),
                VersionRef::Foreign(_) => source_version_id,
            };
            *version_id_marker = resume_after_id.map_or(*version_id_marker, VersionRef::Id);
            source_entries = VersionListEntry::from_source_history(&history, key_state);
            source_entries.retain(|entry| {
                resume_after_id.is_none_or(|marker_id| entry.sort_position().1 < marker_id)
            });
        }
        let (config_version, entries, has_more) = self.list_merged(request, source_entries).await?;
        Ok((config_version, VersionPage { entries, has_more }))
    }

    async fn list_merged<E: MergeableEntry>(
        &self,
        request: ListVersionsRequest,
        mut source_entries: Vec<E>,
    ) -> Result<EntryPage<E>, ImportError> {
        let query = ListQuery {
            with_versions: E::IS_VERSION_LISTING,
            prefix: request.prefix.clone(),
            delimiter: request
                .delimiter
                .clone()
                .filter(|delimiter| !delimiter.is_empty()),
            start_after: request.after.as_ref().map(|(key, _)| key.clone()),
            max_keys: request.limit.saturating_add(1),
            ..ListQuery::default()
        };
        let mut scan = SourceScan::new(self, query);
        let limit = request.limit as usize;
        for page_count in 1..=EMPTY_SOURCE_PAGES_MAX {
            let mut page = scan.next_page().await?;
            if let Some((_, error)) = page.rejected_keys.pop() {
                return Err(error);
            }
            let import_state = self
                .query_import_state(&page.keys(), &page.common_prefixes)
                .await?;
            for (history, key_state) in page.histories.iter().zip(import_state.keys) {
                source_entries.extend(E::from_source_history(history, key_state));
            }
            let (config_version, local_entries, has_more_local) =
                E::list_local(self, request.clone()).await?;
            for (prefix, has_deletions) in page
                .common_prefixes
                .into_iter()
                .zip(import_state.has_deletions)
            {
                let is_listed_locally = || {
                    local_entries
                        .iter()
                        .any(|entry| entry.sort_position().0 == prefix)
                };
                if !has_deletions
                    || is_listed_locally()
                    || self.prefix_has_entries::<E>(&prefix).await?
                {
                    source_entries.push(E::from_common_prefix(prefix));
                }
            }
            let (entries, has_more) = merge_listings(
                (local_entries, has_more_local),
                (&source_entries, page.resume_after.as_deref()),
                limit,
            );
            if page.resume_after.is_none()
                || entries.len() == limit
                || (page_count >= SOURCE_PAGES_PER_RESPONSE_MAX && !entries.is_empty())
            {
                return Ok((config_version, entries, has_more));
            }
        }
        Err(ImportError::Rejected(
            "the listing skipped too many deleted keys that still exist at the import source; list with a longer prefix".to_owned(),
        ))
    }

    /// Whether a listing of this prefix would have any entry. Also returns true if
    /// `PREFIX_PROBE_PAGES_MAX` source pages are not enough to tell.
    async fn prefix_has_entries<E: MergeableEntry>(
        &self,
        prefix: &str,
    ) -> Result<bool, ImportError> {
        let query = ListQuery {
            with_versions: E::IS_VERSION_LISTING,
            prefix: prefix.to_owned(),
            max_keys: u32::MAX,
            ..ListQuery::default()
        };
        let mut scan = SourceScan::new(self, query);
        for _ in 0..PREFIX_PROBE_PAGES_MAX {
            let page = scan.next_page().await?;
            let import_state = self.query_import_state(&page.keys(), &[]).await?;
            if page
                .histories
                .iter()
                .zip(import_state.keys)
                .any(|(history, key_state)| !E::from_source_history(history, key_state).is_empty())
            {
                return Ok(true);
            }
            if page.resume_after.is_none() {
                let request = ListVersionsRequest {
                    bucket: self.bucket.id,
                    prefix: prefix.to_owned(),
                    delimiter: None,
                    after: None,
                    limit: 1,
                    with_tags: false,
                };
                return Ok(!E::list_local(self, request).await?.1.is_empty());
            }
        }
        Ok(true)
    }
}

fn etag_or_zero(version: &SourceVersion) -> ETag {
    version.etag.unwrap_or(ETag {
        md5: [0; 16],
        parts: None,
    })
}

/// Merges the local and source entries, up to the last position that both listings cover. If both
/// list the same version, the local entry wins. Returns the entries, and whether more follow.
///
/// `source_end` is the last key or common prefix that `source_entries` covers. It is `None` if the
/// source's listing is complete.
fn merge_listings<E: MergeableEntry>(
    (local_entries, has_more_local): (Vec<E>, bool),
    (source_entries, source_end): (&[E], Option<&str>),
    limit: usize,
) -> (Vec<E>, bool) {
    fn sort_key<E: MergeableEntry>(entry: &E) -> (&str, Reverse<VersionId>) {
        let (key, id) = entry.sort_position();
        (key, Reverse(id))
    }
    let local_end = local_entries
        .last()
        .filter(|_| has_more_local)
        .map(sort_key);
    let local_version_identities: HashSet<_> = local_entries
        .iter()
        .map(E::sort_position)
        .map(|(key, id)| (key, id.foreign_id, id.is_null()))
        .collect();
    let source_only_entries = source_entries.iter().filter(|entry| {
        let (key, id) = entry.sort_position();
        !local_version_identities.contains(&(key, id.foreign_id, id.is_null()))
            && local_end.is_none_or(|end| sort_key(*entry) <= end)
    });
    let mut entries: Vec<E> = local_entries
        .iter()
        .chain(source_only_entries)
        .filter(|entry| source_end.is_none_or(|end| entry.sort_position().0 <= end))
        .cloned()
        .collect();
    entries.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
    let has_more = has_more_local || source_end.is_some() || entries.len() > limit;
    entries.truncate(limit);
    (entries, has_more)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix_entries(single_char_prefixes: &str) -> Vec<ListEntry> {
        single_char_prefixes
            .chars()
            .map(|name| ListEntry::from_common_prefix(name.to_string()))
            .collect()
    }

    #[test]
    fn merged_page_ends_where_either_side_is_incomplete() {
        for (
            local_names,
            has_more_local,
            source_names,
            source_end,
            limit,
            expected_names,
            expected_has_more,
        ) in [
            ("ac", false, "bcd", None, 9, "abcd", false),
            ("ac", true, "bd", None, 9, "abc", true),
            ("ad", false, "b", Some("c"), 9, "ab", true),
            ("ac", false, "b", None, 2, "ab", true),
        ] {
            assert_eq!(
                merge_listings(
                    (prefix_entries(local_names), has_more_local),
                    (&prefix_entries(source_names), source_end),
                    limit
                ),
                (prefix_entries(expected_names), expected_has_more)
            );
        }
    }
}
