//! Scans the stripe table page by page. The table has one row per stripe, and is partitioned across
//! the metadata service's Raft groups (metadata groups).
//!
//! A *selector* picks the rows that this node needs, such as those with a shard on one of its
//! disks.

use tenfour_metadata_client::api::index::{StripePage, StripeSelector};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{Level, MetaGroupId, StripeId, StripeRow};

const ROWS_PER_PAGE: u32 = 512;
/// A query by selector is always preferred to a full scan if it selects at most this many placement
/// groups. This holds even if the cluster has few other placement groups.
const CHEAP_QUERY_PLACEMENT_GROUPS_MAX: usize = 256;

/// Returns the stripe id just before `stripe_id`. Used as the `after` cursor, it makes a scan start
/// at `stripe_id`.
pub(crate) fn previous_stripe_id(stripe_id: StripeId) -> Option<StripeId> {
    let previous_id = u128::from_be_bytes(stripe_id.to_bytes()).checked_sub(1);
    previous_id.map(|id| StripeId::from_bytes(id.to_be_bytes()))
}

/// Returns the stripe's row, if it still exists.
pub(crate) async fn fetch_stripe_row(
    metadata: &Metadata,
    stripe_id: StripeId,
) -> Result<Option<StripeRow>, MetadataError> {
    // The row may have moved to a metadata group that was split from the stripe's original group.
    for meta_group in metadata.group_with_descendants(stripe_id.meta_group) {
        let query = queries::Stripes {
            after: previous_stripe_id(stripe_id),
            limit: 1,
        };
        let page = metadata.query(meta_group, query).await?.response;
        if let Some(row) = page.into_iter().next().filter(|row| row.id == stripe_id) {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

/// Returns whether a full scan is cheaper for the metadata service than a query by selector.
///
/// For each page, a query by selector reads a secondary index for every selected placement group,
/// and keeps only the lowest stripe ids. If many placement groups are selected, it discards
/// thousands of index entries per page.
fn prefers_full_scan(selectors: &[StripeSelector], placement_group_count: usize) -> bool {
    let selected_placement_group_count = selectors
        .iter()
        .filter(|selector| matches!(selector, StripeSelector::PlacementGroup(_)))
        .count();
    selected_placement_group_count > CHEAP_QUERY_PLACEMENT_GROUPS_MAX
        && 8 * selected_placement_group_count > placement_group_count
}

/// Which rows to scan when a query by selector is not possible. The result then includes rows that
/// no selector matches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScanFallback {
    All,
    /// Only stripes with placement overrides. An override records that a shard is not stored on the
    /// disk that the cluster map assigns.
    WithOverrides,
}

/// Scans the stripe rows that match any of the selectors. It scans one metadata group at a time, in
/// stripe id order. Each page is a separate linearizable read.
pub(crate) struct StripeRowScan {
    metadata: Metadata,
    selectors: Vec<StripeSelector>,
    fallback: ScanFallback,
    /// Metadata groups that remain to be scanned, in reverse order.
    remaining_meta_groups: Vec<MetaGroupId>,
    known_meta_groups: Vec<MetaGroupId>,
    after_stripe_id: Option<StripeId>,
}

impl StripeRowScan {
    pub(crate) fn new(
        metadata: &Metadata,
        selectors: Vec<StripeSelector>,
        fallback: ScanFallback,
    ) -> Self {
        let known_meta_groups = if selectors.is_empty() {
            Vec::new()
        } else {
            metadata.index_groups()
        };
        let remaining_meta_groups = known_meta_groups.iter().rev().copied().collect();
        Self {
            metadata: metadata.clone(),
            selectors,
            fallback,
            remaining_meta_groups,
            known_meta_groups,
            after_stripe_id: None,
        }
    }

    /// Returns the next page, from a single metadata group, or `None` at the end. After an error,
    /// the next call resumes at the same position.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<StripeRow>>, MetadataError> {
        while let Some(meta_group) = self.next_meta_group() {
            let page = match self.scan_by_selectors(meta_group).await? {
                Some(page) => page,
                None => self.scan_fallback(meta_group).await?,
            };
            self.after_stripe_id = page.up_to;
            if page.up_to.is_none() {
                self.remaining_meta_groups.pop();
            }
            if !page.items.is_empty() {
                return Ok(Some(page.items));
            }
        }
        Ok(None)
    }

    /// Returns the metadata group to scan next.
    ///
    /// If a metadata group was split during the scan, the scan may have missed a row that moved to
    /// the new group. In that case, the scan starts over after the last group.
    fn next_meta_group(&mut self) -> Option<MetaGroupId> {
        if self.remaining_meta_groups.is_empty() && !self.selectors.is_empty() {
            let current_meta_groups = self.metadata.index_groups();
            if current_meta_groups != self.known_meta_groups {
                (self.remaining_meta_groups, self.known_meta_groups) = (
                    current_meta_groups.iter().rev().copied().collect(),
                    current_meta_groups,
                );
            }
        }
        self.remaining_meta_groups.last().copied()
    }

    /// Fetches a page through the metadata group's secondary index. Returns `None` if the caller
    /// must use `scan_fallback` instead. That happens if the cluster's feature level has no such
    /// index, if the index is incomplete, or if too many placement groups are selected.
    async fn scan_by_selectors(
        &self,
        meta_group: MetaGroupId,
    ) -> Result<Option<StripePage<StripeRow>>, MetadataError> {
        if self.metadata.level() == Level::FIRST
            || prefers_full_scan(&self.selectors, self.metadata.map().groups.len())
        {
            return Ok(None);
        }
        let selectors = self.selectors.clone();
        let after = self.after_stripe_id;
        let limit = ROWS_PER_PAGE;
        Ok(self
            .metadata
            .query(
                meta_group,
                queries::StripesMatching {
                    selectors,
                    after,
                    limit,
                },
            )
            .await?
            .response)
    }

    async fn scan_fallback(
        &self,
        meta_group: MetaGroupId,
    ) -> Result<StripePage<StripeRow>, MetadataError> {
        let after = self.after_stripe_id;
        let limit = ROWS_PER_PAGE;
        let response = match self.fallback {
            ScanFallback::All => {
                self.metadata
                    .query(meta_group, queries::Stripes { after, limit })
                    .await?
            }
            ScanFallback::WithOverrides => {
                self.metadata
                    .query(meta_group, queries::StripesWithOverrides { after, limit })
                    .await?
            }
        };
        let rows = response.response;
        let up_to = rows
            .last()
            .map(|row| row.id)
            .filter(|_| rows.len() == ROWS_PER_PAGE as usize);
        Ok(StripePage { items: rows, up_to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};
    use tenfour_metadata::{MetadataServer, MetadataServerConfig};
    use tenfour_metadata_client::MetadataClientOptions;
    use tenfour_metadata_client::api::cluster::ClusterSuccess;
    use tenfour_metadata_client::api::{
        ClusterCommand, Envelope, IndexCommand, Precondition, User,
    };
    use tenfour_rdma::ClusterKey;
    use tenfour_types::{
        Body, BucketName, ClusterId, Digest, DiskId, ETag, Epoch, Extent, Headers, Manifest,
        ObjectKey, PlacementGroupId, PlacementOverride, ShardIndex,
    };

    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn start_metadata_service(dir: &std::path::Path) -> (MetadataServer, Metadata) {
        let listen_address = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let cluster_id = ClusterId([1; 16]);
        let cluster_key = ClusterKey::from_bytes([3; 32]);
        let root_user = User {
            access_key: "root".to_owned(),
            secret_key: "secret".to_owned(),
            display_name: "root".to_owned(),
            enabled: true,
            root: true,
        };
        let replica_addresses = [(1, listen_address)].into();
        let config = MetadataServerConfig::new(
            1,
            cluster_id,
            cluster_key.clone(),
            replica_addresses,
            listen_address,
            dir.to_owned(),
        );
        let config = MetadataServerConfig {
            may_bootstrap: true,
            root_user: Some(root_user),
            ..config
        };
        let server = MetadataServer::start(config).await.unwrap();
        let started_at = Instant::now();
        loop {
            match Metadata::connect(MetadataClientOptions::new(
                cluster_id,
                cluster_key.clone(),
                vec![listen_address],
            ))
            .await
            {
                Ok(metadata) if !metadata.index_groups().is_empty() => return (server, metadata),
                result => assert!(started_at.elapsed() < TIMEOUT, "{:?}", result.err()),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Puts a single-stripe object into each placement group. In even-numbered placement groups,
    /// the stripe has an override that places shard 3 on disk 77.
    async fn put_object_per_placement_group(metadata: &Metadata, placement_group_count: u32) {
        let bucket_name = BucketName::new("bucket").unwrap();
        let create_bucket = ClusterCommand::CreateBucket {
            name: bucket_name,
            owner_access_key: "root".to_owned(),
            created_ms: 1,
        };
        let Ok(ClusterSuccess::Bucket(bucket)) =
            metadata.cluster_command(create_bucket).await.unwrap()
        else {
            panic!()
        };
        let config_version = metadata.refresh_config().await.unwrap().version;
        let lease = metadata.acquire_lease("test").await.unwrap();
        for placement_group_id in 0..placement_group_count {
            let key = ObjectKey::new(&format!("object-{placement_group_id}")).unwrap();
            let meta_group = metadata.group_of(bucket.id, &key);
            let mut stripe_ticket = lease.allocate_stripe(meta_group);
            let command_ticket = lease.allocate_command();
            let shard_override = PlacementOverride {
                index: ShardIndex::new(3).unwrap(),
                disk: DiskId(77),
            };
            let row = StripeRow {
                id: stripe_ticket.id(),
                group: PlacementGroupId(placement_group_id),
                epoch: Epoch(0),
                data_bytes: 5,
                live_bytes: 0,
                digests: [Digest([7; 16]); 14],
                overrides: if placement_group_id % 2 == 0 {
                    vec![shard_override]
                } else {
                    Vec::new()
                },
            };
            let manifest = Manifest {
                version: command_ticket.id(),
                size: 5,
                etag: ETag {
                    md5: [1; 16],
                    parts: None,
                },
                modified_ms: 1,
                checksums: Vec::new(),
                headers: Headers::default(),
                body: Body::Extents(vec![Extent {
                    stripe: row.id,
                    offset: 0,
                    bytes: 5,
                }]),
            };
            let bucket = bucket.id;
            let precondition = Precondition::None;
            let stripes = vec![row];
            let put_command = IndexCommand::PutObject {
                bucket,
                key,
                precondition,
                manifest,
                stripes,
            };
            stripe_ticket.mark_commit_sent();
            let envelope = Envelope {
                id: command_ticket.id(),
                config_version,
                command: put_command,
            };
            metadata
                .commit(meta_group, envelope)
                .await
                .unwrap()
                .unwrap();
            command_ticket.mark_decided();
            stripe_ticket.mark_committed();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn scan_returns_only_selected_rows() {
        let dir = tempfile::tempdir().unwrap();
        let (server, metadata) = start_metadata_service(dir.path()).await;
        put_object_per_placement_group(&metadata, 40).await;
        let placement_groups_of_scanned_rows = async |selectors: &[StripeSelector]| {
            let mut scan = StripeRowScan::new(&metadata, selectors.to_vec(), ScanFallback::All);
            let mut placement_group_ids = Vec::new();
            while let Some(page) = scan.next_page().await.unwrap() {
                placement_group_ids.extend(page.iter().map(|row| row.group.0));
            }
            placement_group_ids.sort_unstable();
            placement_group_ids
        };
        let [shard_3, shard_5] = [3, 5].map(|index| ShardIndex::new(index).unwrap());
        let override_selectors = [
            StripeSelector::OverridesOfSlot(PlacementGroupId(8), shard_3),
            StripeSelector::OverridesOfSlot(PlacementGroupId(8), shard_5),
        ];
        let started_at = Instant::now();
        // Until the secondary index is complete, the scan returns all rows.
        while placement_groups_of_scanned_rows(&override_selectors).await != [8] {
            assert!(started_at.elapsed() < TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(
            placement_groups_of_scanned_rows(&[
                StripeSelector::PlacementGroup(PlacementGroupId(7)),
                StripeSelector::PlacementGroup(PlacementGroupId(30))
            ])
            .await,
            [7, 30]
        );
        assert_eq!(
            placement_groups_of_scanned_rows(&[StripeSelector::OverridesToDisk(DiskId(77))]).await,
            (0..40).step_by(2).collect::<Vec<_>>()
        );
        assert_eq!(placement_groups_of_scanned_rows(&[]).await, []);
        // This test cluster's map has no placement groups. So only
        // `CHEAP_QUERY_PLACEMENT_GROUPS_MAX` decides when the scan falls back to reading all rows.
        let selectors_from_group_7 = |count: u32| {
            (7..7 + count)
                .map(PlacementGroupId)
                .map(StripeSelector::PlacementGroup)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            placement_groups_of_scanned_rows(&selectors_from_group_7(256)).await,
            (7..40).collect::<Vec<_>>()
        );
        assert_eq!(
            placement_groups_of_scanned_rows(&selectors_from_group_7(257)).await,
            (0..40).collect::<Vec<_>>(),
            "expected a full scan"
        );
        server.shutdown().await;
    }

    #[test]
    fn wiped_node_of_small_cluster_uses_full_scan() {
        let placement_group_selectors = |count| {
            (0..count)
                .map(PlacementGroupId)
                .map(StripeSelector::PlacementGroup)
                .collect::<Vec<_>>()
        };
        assert!(
            prefers_full_scan(&placement_group_selectors(1433), 2048),
            "a wiped node in a cluster of 20 nodes with ten disks each should use a full scan"
        );
        assert!(
            !prefers_full_scan(&placement_group_selectors(143), 2048),
            "a single lost disk in that cluster should not use a full scan"
        );
        assert!(
            !prefers_full_scan(&placement_group_selectors(573), 8192),
            "a wiped node in a cluster of 200 nodes should not use a full scan"
        );
        let shard_index = ShardIndex::new(3).unwrap();
        let override_selectors: Vec<StripeSelector> = (0..1433)
            .map(|placement_group_id| {
                StripeSelector::OverridesOfSlot(PlacementGroupId(placement_group_id), shard_index)
            })
            .collect();
        assert!(
            !prefers_full_scan(&override_selectors, 2048),
            "override selectors are cheap, since nearly all of them match no rows"
        );
    }
}
