//! Object listings. Object keys are hashed across several metadata Raft groups, so a listing
//! fetches one page from each group and merges the pages in key order.

use crate::api::index::{ListVersionsRequest, VersionListEntry, VersionPage};
use crate::api::queries::{self, IndexRead};
use crate::api::{ListEntry, ListPage, ListRequest};
use crate::client::{Metadata, MetadataError};
use tenfour_types::ConfigVersion;

impl Metadata {
    /// Returns one page of the object listing, merged from all groups. The page reflects every
    /// write acknowledged before the call.
    ///
    /// Also returns the newest config version that any group has committed. The config holds the
    /// cluster's buckets and users.
    pub async fn list_objects(
        &self,
        request: ListRequest,
    ) -> Result<(ConfigVersion, ListPage), MetadataError> {
        let (config_version, pages) = self
            .query_page_from_each_group(&queries::List(request.clone()), |page| {
                (page.entries, page.has_more)
            })
            .await?;
        let (entries, has_more) = merge_pages(pages, request.limit as usize);
        Ok((config_version, ListPage { entries, has_more }))
    }

    /// Like `list_objects`, but lists all object versions.
    pub async fn list_versions(
        &self,
        request: ListVersionsRequest,
    ) -> Result<(ConfigVersion, VersionPage), MetadataError> {
        let (config_version, pages) = self
            .query_page_from_each_group(&queries::Versions(request.clone()), |page| {
                (page.entries, page.has_more)
            })
            .await?;
        let (entries, has_more) = merge_pages(pages, request.limit as usize);
        Ok((config_version, VersionPage { entries, has_more }))
    }

    async fn query_page_from_each_group<Q: IndexRead + Clone, P>(
        &self,
        query: &Q,
        extract_page: impl Fn(Q::Response) -> P,
    ) -> Result<(ConfigVersion, Vec<P>), MetadataError> {
        let mut config_version = ConfigVersion(0);
        let mut pages = Vec::new();
        for (_, response) in self.query_all_groups(query).await? {
            config_version = config_version.max(response.config_version);
            pages.push(extract_page(response.response));
        }
        Ok((config_version, pages))
    }
}

/// An entry of an object or version listing.
trait MergeableEntry: PartialEq {
    fn sort_key(&self) -> &str;
    fn is_common_prefix(&self) -> bool;
}

impl MergeableEntry for ListEntry {
    fn sort_key(&self) -> &str {
        self.sort_key()
    }
    fn is_common_prefix(&self) -> bool {
        matches!(self, Self::CommonPrefix(_))
    }
}

impl MergeableEntry for VersionListEntry {
    fn sort_key(&self) -> &str {
        self.sort_key()
    }
    fn is_common_prefix(&self) -> bool {
        matches!(self, Self::CommonPrefix(_))
    }
}

/// Merges one sorted page from each metadata group, and deduplicates common prefixes. In each page
/// and in the result, the `bool` says whether more entries follow. All versions of a key are in the
/// same page, so the stable sort keeps their order.
fn merge_pages<E: MergeableEntry>(pages: Vec<(Vec<E>, bool)>, limit: usize) -> (Vec<E>, bool) {
    // A group with a truncated page may have more entries after that page's last key. Cut the
    // merged list off at the smallest such key.
    let cutoff_key = pages
        .iter()
        .filter(|(_, has_more)| *has_more)
        .map(|(entries, _)| {
            entries
                .last()
                .map_or(String::new(), |entry| entry.sort_key().to_owned())
        })
        .min();
    let mut has_more = pages.iter().any(|(_, has_more)| *has_more);
    let mut entries: Vec<E> = pages.into_iter().flat_map(|(entries, _)| entries).collect();
    entries.sort_by(|a, b| a.sort_key().cmp(b.sort_key()));
    entries.dedup_by(|a, b| a.is_common_prefix() && a == b);
    if let Some(cutoff_key) = cutoff_key {
        entries.retain(|entry| entry.sort_key() <= cutoff_key.as_str());
    }
    if entries.len() > limit {
        entries.truncate(limit);
        has_more = true;
    }
    (entries, has_more)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn common_prefix_page(prefixes: &[&str], has_more: bool) -> (Vec<ListEntry>, bool) {
        (
            prefixes
                .iter()
                .map(|prefix| ListEntry::CommonPrefix((*prefix).to_owned()))
                .collect(),
            has_more,
        )
    }

    #[test]
    fn pages_merge_in_order_without_duplicates() {
        assert_eq!(
            merge_pages(
                vec![
                    common_prefix_page(&["a", "c"], false),
                    common_prefix_page(&["a", "b"], false)
                ],
                10
            ),
            common_prefix_page(&["a", "b", "c"], false)
        );
    }

    #[test]
    fn merge_stops_at_end_of_truncated_page() {
        assert_eq!(
            merge_pages(
                vec![
                    common_prefix_page(&["a", "b"], true),
                    common_prefix_page(&["c", "d"], false)
                ],
                10
            ),
            common_prefix_page(&["a", "b"], true)
        );
        assert_eq!(
            merge_pages(
                vec![
                    common_prefix_page(&["a", "d"], true),
                    common_prefix_page(&["b", "e"], true)
                ],
                10
            ),
            common_prefix_page(&["a", "b", "d"], true)
        );
    }

    #[test]
    fn merged_page_respects_limit() {
        assert_eq!(
            merge_pages(
                vec![
                    common_prefix_page(&["a", "b"], false),
                    common_prefix_page(&["c"], false)
                ],
                2
            ),
            common_prefix_page(&["a", "b"], true)
        );
    }
}
