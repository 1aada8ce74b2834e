//! Lists an import's source (a bucket in another S3 store) key by key, and assigns each version its
//! local version id. A key's history is the list of all its versions and delete markers.

use super::{Import, ImportError};
use crate::client::{ListQuery, ListedVersion, ListingPage, Method, RemoteError};
use tenfour_types::bugs::{self, Bug};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{ETag, ForeignId, ObjectKey, VersionId};

/// A key's versions sort by sequence number. The number's high bits hold the version's timestamp in
/// milliseconds. This many low bits distinguish versions with the same timestamp.
const TIE_BREAK_BITS: u32 = 16;
/// Size of the first listing page when one key is looked up. The page is small, because any entries
/// that belong to other keys are discarded.
const FIRST_PAGE_ENTRIES: u32 = 8;
/// Maximum number of versions per key. A key's whole history is held in memory.
const VERSIONS_PER_KEY_MAX: usize = 1_000_000;

/// A version or delete marker at the source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SourceVersion {
    pub(super) id: VersionId,
    pub(super) is_delete_marker: bool,
    pub(super) size: u64,
    pub(super) etag: Option<ETag>,
    pub(super) modified_ms: u64,
    /// Modification time of the next newer version, or 0 for the newest version.
    pub(super) replaced_ms: u64,
}

/// A key at the source, with its versions, newest first.
#[derive(Clone, Debug)]
pub(super) struct KeyHistory {
    pub(super) key: ObjectKey,
    pub(super) versions: Vec<SourceVersion>,
}

impl KeyHistory {
    /// Builds a history from `listed_versions`, which must be newest first.
    ///
    /// Each version's sequence number is derived from its timestamp, so all gateways compute the
    /// same number. It also makes a version that is written to the source later sort as newer than
    /// those already copied.
    ///
    /// Versions with equal timestamps are numbered from the oldest, so that adding a version never
    /// changes the number of an older one.
    fn new(key: &str, listed_versions: &[ListedVersion]) -> Result<Self, ImportError> {
        let object_key =
            ObjectKey::new(key).map_err(|error| ImportError::Rejected(error.to_string()))?;
        let mut versions = Vec::new();
        let mut min_next_sequence = 0_u64;
        for (index, listed_version) in listed_versions.iter().enumerate().rev() {
            let ListedVersion {
                ref version_id,
                is_delete_marker,
                size,
                etag,
                modified_ms,
                ..
            } = *listed_version;
            let foreign_id: ForeignId = version_id.parse().map_err(|_| {
                ImportError::Rejected(
                    "unsupported version id at the source: expected 16 to 46 URL-safe characters"
                        .to_owned(),
                )
            })?;
            let sequence = modified_ms
                .saturating_mul(1 << TIE_BREAK_BITS)
                .max(min_next_sequence);
            let replaced_ms = listed_versions[..index]
                .last()
                .map_or(0, |newer| newer.modified_ms);
            versions.push(SourceVersion {
                id: VersionId::imported(sequence, foreign_id),
                is_delete_marker,
                size,
                etag,
                modified_ms,
                replaced_ms,
            });
            min_next_sequence = sequence.saturating_add(1);
        }
        versions.reverse();
        Ok(Self {
            key: object_key,
            versions,
        })
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.versions
            .iter()
            .fold(0, |bytes, version| bytes.saturating_add(version.size))
    }
}

/// One page of a source listing. Every key on the page has its complete history.
#[derive(Default)]
pub(super) struct SourcePage {
    pub(super) histories: Vec<KeyHistory>,
    /// Keys that this cluster cannot store, each with the reason.
    pub(super) rejected_keys: Vec<(String, ImportError)>,
    pub(super) common_prefixes: Vec<String>,
    /// The last key or common prefix that this page covers. `None` on the last page.
    pub(super) resume_after: Option<String>,
}

impl SourcePage {
    pub(super) fn keys(&self) -> Vec<ObjectKey> {
        self.histories
            .iter()
            .map(|history| history.key.clone())
            .collect()
    }
}

/// A listing of the source whose pages never split a key's history.
pub(super) struct SourceScan<'a> {
    import: &'a Import,
    query: ListQuery,
    /// The queries to run after `query`. One listing may need several (see
    /// [`split_at_directories`]).
    later_queries: std::vec::IntoIter<ListQuery>,
    /// Keys and common prefixes up to and including this one are skipped.
    start_after: Option<String>,
    /// Versions of the last key seen. They are held back, because the next page may have more
    /// versions of that key.
    pending_versions: Vec<ListedVersion>,
    /// The last key that `query` has returned.
    last_listed_key: Option<String>,
    page_count: u64,
}

impl<'a> SourceScan<'a> {
    pub(super) fn new(import: &'a Import, mut query: ListQuery) -> Self {
        query.with_versions &= import.settings.is_versioned;
        query.max_keys = query.max_keys.clamp(1, LIST_KEYS_MAX as u32);
        let start_after = query.start_after.clone();
        let (query, later_queries) = split_at_directories(query);
        Self {
            import,
            query,
            later_queries: later_queries.into_iter(),
            start_after,
            pending_versions: Vec::new(),
            last_listed_key: None,
            page_count: 0,
        }
    }

    /// Starts a scan of all versions of all keys after `start_after`.
    pub(super) fn of_all_versions(import: &'a Import, start_after: Option<String>) -> Self {
        Self::new(
            import,
            ListQuery {
                with_versions: true,
                start_after,
                max_keys: u32::MAX,
                ..ListQuery::default()
            },
        )
    }

    /// Returns the next page. Must not be called again after the last page.
    pub(super) async fn next_page(&mut self) -> Result<SourcePage, ImportError> {
        loop {
            let ListingPage {
                mut versions,
                mut common_prefixes,
                continuation_params,
            } = self.import.list_source(&self.query).await?;
            self.check_order(&versions)?;
            self.page_count += 1;
            if bugs::is_planted(Bug::ListingPageSkipped) && self.page_count == 2 {
                versions.clear();
            }
            versions.retain(|version| {
                !self
                    .pending_versions
                    .ends_with(std::slice::from_ref(version))
            });
            let is_after_start =
                |key: &String| self.start_after.as_ref().is_none_or(|after| key > after);
            common_prefixes.retain(is_after_start);
            let mut complete_versions = std::mem::take(&mut self.pending_versions);
            complete_versions.extend(
                versions
                    .into_iter()
                    .filter(|version| is_after_start(&version.key)),
            );
            let is_query_done = continuation_params.is_empty();
            let is_last_page = is_query_done && self.later_queries.as_slice().is_empty();
            self.query.continuation_params = continuation_params;
            if is_query_done && let Some(next_query) = self.later_queries.next() {
                self.query = next_query;
                self.last_listed_key = None;
            }
            if !is_query_done
                && self.query.with_versions
                && let Some(last_key) = complete_versions.last().map(|version| version.key.clone())
                && common_prefixes
                    .last()
                    .is_none_or(|prefix| *prefix < last_key)
            {
                let complete_version_count =
                    complete_versions.partition_point(|version| version.key < last_key);
                self.pending_versions = complete_versions.split_off(complete_version_count);
                check_version_count_limit(&self.pending_versions)?;
            }
            let last_entry = complete_versions
                .last()
                .map(|version| &version.key)
                .max(common_prefixes.last());
            if last_entry.is_none() && !is_last_page {
                if !is_query_done {
                    self.query.max_keys = LIST_KEYS_MAX as u32;
                }
                continue;
            }
            if is_query_done {
                // The next query may start before this query's last keys. Skip the keys that were
                // already returned.
                self.start_after = last_entry.cloned();
            }
            let mut page = SourcePage {
                resume_after: last_entry.filter(|_| !is_last_page).cloned(),
                common_prefixes,
                ..SourcePage::default()
            };
            for versions in complete_versions.chunk_by(|a, b| a.key == b.key) {
                let key = &versions[0].key;
                match KeyHistory::new(key, versions) {
                    Ok(history) => page.histories.push(history),
                    Err(error) => page.rejected_keys.push((key.clone(), error)),
                }
            }
            return Ok(page);
        }
    }

    /// Fails if a page starts before the previous one ended. A scan that is resumed after a key
    /// would miss objects in such a source.
    fn check_order(&mut self, versions: &[ListedVersion]) -> Result<(), RemoteError> {
        let (Some(first), Some(last)) = (versions.first(), versions.last()) else {
            return Ok(());
        };
        match self.last_listed_key.replace(last.key.clone()) {
            Some(previous_key) if first.key < previous_key && self.query.delimiter.is_none() => {
                Err(RemoteError::InvalidResponse(format!(
                    "the bucket listing is not sorted: {:?} follows {previous_key:?}",
                    first.key
                )))
            }
            _ => Ok(()),
        }
    }
}

impl Import {
    /// Returns the history to import for one key. It is empty if the source does not have the key.
    pub(super) async fn fetch_source_history(
        &self,
        key: &ObjectKey,
    ) -> Result<KeyHistory, ImportError> {
        let mut versions = self.list_key(key).await?;
        if versions.is_empty()
            && let Some(unlisted_version) = self.find_unlisted_object(key).await?
        {
            // The object may just have been written. The listing has its exact time.
            versions = self.list_key(key).await?;
            versions.extend(versions.is_empty().then_some(unlisted_version));
        }
        let mut history = KeyHistory::new(key.as_str(), &versions)?;
        self.remove_late_deletions(&mut history).await?;
        Ok(history)
    }

    /// Looks for an object that the source serves but does not list. MinIO omits `a/b` from its
    /// listings while `a` has a version.
    async fn find_unlisted_object(
        &self,
        key: &ObjectKey,
    ) -> Result<Option<ListedVersion>, RemoteError> {
        // A store or proxy may resolve these segments, and respond with another key's object.
        let has_plain_segments = key
            .as_str()
            .split('/')
            .all(|segment| !matches!(segment.trim(), "" | "." | ".."));
        if !key.as_str().contains('/') || !has_plain_segments {
            return Ok(None);
        }
        let client = self.source_client().await?;
        let request = client.request(Method::HEAD, &self.settings.bucket, key.as_str());
        match request.send().await {
            Ok(response) => Ok(ListedVersion::from_head_response(key.as_str(), &response)),
            Err(error) if matches!(error.status(), Some(400 | 404 | 405)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// S3 cannot list a single key, so this uses the key as the listing prefix. The key's own
    /// versions then come first in the listing.
    async fn list_key(&self, key: &ObjectKey) -> Result<Vec<ListedVersion>, ImportError> {
        let mut query = ListQuery {
            with_versions: self.settings.is_versioned,
            prefix: key.to_string(),
            delimiter: Some("/".to_owned()),
            max_keys: FIRST_PAGE_ENTRIES,
            ..ListQuery::default()
        };
        let mut versions = Vec::new();
        loop {
            let listing = self.list_source(&query).await?;
            let is_past_key = !listing.common_prefixes.is_empty()
                || listing
                    .versions
                    .iter()
                    .any(|version| version.key != key.as_str());
            versions.extend(
                listing
                    .versions
                    .into_iter()
                    .filter(|version| version.key == key.as_str()),
            );
            if is_past_key || listing.continuation_params.is_empty() {
                return Ok(versions);
            }
            check_version_count_limit(&versions)?;
            (query.continuation_params, query.max_keys) =
                (listing.continuation_params, LIST_KEYS_MAX as u32);
        }
    }

    pub(super) async fn list_source(&self, query: &ListQuery) -> Result<ListingPage, RemoteError> {
        let mut query = ListQuery {
            is_for_import: true,
            ..query.clone()
        };
        // MinIO rejects a `start_after` key that does not begin with the prefix. If that key sorts
        // before the prefix, drop it. If it sorts after the prefix, nothing is left to list.
        if let Some(start_after) = query
            .start_after
            .take_if(|after| !after.starts_with(&query.prefix))
            && start_after > query.prefix
        {
            return Ok(ListingPage::default());
        }
        let client = self.source_client().await?;
        let bucket = &self.settings.bucket;
        let mut result = client.list(bucket, &query).await;
        if is_minio_name_rejection(&result)
            && let Some(start_after) = query.start_after.take()
        {
            // Retry with an earlier `start_after` that MinIO accepts. The caller skips the extra
            // keys.
            let earlier_start_after = truncate_at_dot_component(&start_after);
            query.start_after = (earlier_start_after.len() > query.prefix.len())
                .then(|| earlier_start_after.to_owned());
            result = client.list(bucket, &query).await;
        }
        // MinIO rejects a prefix only if it cannot store keys with that prefix, so the listing is
        // empty.
        if is_minio_name_rejection(&result) && !query.prefix.is_empty() {
            return Ok(ListingPage::default());
        }
        result
    }
}

/// Works around a MinIO bug by splitting a recursive listing into consecutive queries. Returns the
/// first query, and the others in order.
///
/// The bug appears if `start_after` has a slash after the listing's prefix, as in `logs/5`. MinIO
/// counts keys such as `logs-old/1` against the page size, although they precede `logs/5`. It then
/// silently omits that many later keys.
///
/// None of the returned queries has such a slash. The example is split into three queries:
///
/// 1. the rest of `logs/`;
/// 2. the keys with the prefix `logs0` (`0` follows `/` in ASCII);
/// 3. all keys after those.
fn split_at_directories(query: ListQuery) -> (ListQuery, Vec<ListQuery>) {
    let start_marker = match &query.start_after {
        Some(start_after)
            if query.delimiter.is_none() && start_after.starts_with(&query.prefix) =>
        {
            start_after
        }
        _ => return (query, Vec::new()),
    };
    let make_subquery = |prefix: &str, start_after: Option<String>| ListQuery {
        prefix: prefix.to_owned(),
        start_after,
        ..query.clone()
    };
    let mut directory = query.prefix.as_str();
    let mut later_queries = Vec::new();
    for (slash_offset, _) in start_marker.match_indices('/') {
        if slash_offset >= query.prefix.len() {
            let successor_prefix = format!("{}0", &start_marker[..slash_offset]);
            later_queries.push(make_subquery(
                directory,
                Some(format!("{successor_prefix}{}", char::MAX)),
            ));
            later_queries.push(make_subquery(&successor_prefix, None));
            directory = &start_marker[..=slash_offset];
        }
    }
    later_queries.reverse();
    (
        make_subquery(directory, Some(start_marker.clone())),
        later_queries,
    )
}

/// Whether MinIO rejected the listing's `prefix` or `start_after`, as it does for `a//b` or `../a`.
fn is_minio_name_rejection(result: &Result<ListingPage, RemoteError>) -> bool {
    matches!(result, Err(RemoteError::ErrorResponse { status: 400, code, .. })
        if ["XMinioInvalidObjectName", "XMinioInvalidResourceName"].contains(&code.as_str()))
}

/// Returns the part of `path` before its first `.` or `..` component.
fn truncate_at_dot_component(path: &str) -> &str {
    let components = path.split_inclusive('/');
    let length: usize = components
        .take_while(|component| !matches!(component.trim_end_matches('/').trim(), "." | ".."))
        .map(str::len)
        .sum();
    &path[..length]
}

fn check_version_count_limit(versions: &[ListedVersion]) -> Result<(), ImportError> {
    match versions.get(VERSIONS_PER_KEY_MAX) {
        Some(version) => Err(ImportError::Rejected(format!(
            "the key {:?} has more than {VERSIONS_PER_KEY_MAX} versions; delete some at the source",
            version.key
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assigned_version_ids(timestamps_ms: &[u64]) -> Vec<VersionId> {
        let listed_version = |(index, &modified_ms)| ListedVersion {
            key: "k".to_owned(),
            version_id: format!("{:020}", timestamps_ms.len() - index),
            is_latest: index == 0,
            is_delete_marker: false,
            size: 1,
            etag: None,
            modified_ms,
        };
        let versions: Vec<_> = timestamps_ms
            .iter()
            .enumerate()
            .map(listed_version)
            .collect();
        KeyHistory::new("k", &versions)
            .unwrap()
            .versions
            .iter()
            .map(|version| version.id)
            .collect()
    }

    #[test]
    fn split_queries_list_each_later_key_once_and_in_order() {
        let keys = [
            "a", "a-b/c", "a/", "a/b", "a/b-/c", "a/b/c", "a/b/d", "a/b0", "a/b00", "a/c", "a0",
            "a0/b", "a1", "b",
        ];
        let keys_matching = |query: &ListQuery| -> Vec<&str> {
            let is_listed = |key: &&str| {
                key.starts_with(&query.prefix) && Some(*key) > query.start_after.as_deref()
            };
            keys.into_iter().filter(is_listed).collect()
        };
        for prefix in ["", "a", "a/", "a/b"] {
            for start_after in keys.into_iter().filter(|key| key.starts_with(prefix)) {
                let query = ListQuery {
                    prefix: prefix.to_owned(),
                    start_after: Some(start_after.to_owned()),
                    ..ListQuery::default()
                };
                let (first_query, later_queries) = split_at_directories(query.clone());
                let mut listed_keys = Vec::new();
                for subquery in std::iter::once(first_query).chain(later_queries) {
                    if let Some(after) = &subquery.start_after {
                        assert!(
                            !after[subquery.prefix.len()..].contains('/'),
                            "{subquery:?}"
                        );
                    }
                    listed_keys.extend(keys_matching(&subquery));
                }
                assert_eq!(listed_keys, keys_matching(&query), "{query:?}");
            }
        }
    }

    #[test]
    fn start_after_is_truncated_at_dot_component() {
        for (start_after, expected) in [
            (".", ""),
            ("a/../b", "a/"),
            ("a/ ./b", "a/"),
            ("a/.b", "a/.b"),
        ] {
            assert_eq!(truncate_at_dot_component(start_after), expected);
        }
    }

    #[test]
    fn version_order_follows_listing_despite_unordered_timestamps() {
        assert!(
            assigned_version_ids(&[7, 7, 9, 3])
                .is_sorted_by(|newer, older| newer.sequence > older.sequence)
        );
    }

    #[test]
    fn new_source_version_does_not_change_order_of_older_versions() {
        for newest_ms in [8, 7, 6] {
            let ids = assigned_version_ids(&[newest_ms, 7, 7, 3]);
            assert_eq!(ids[1..], assigned_version_ids(&[7, 7, 3]));
            assert!(ids[0].sequence > ids[1].sequence);
        }
    }
}
