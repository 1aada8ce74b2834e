//! Pages through the stripe rows that concern this node, across all metadata groups.

use tenfour_metadata_client::api::index::{StripePage, StripeSelector};
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{Level, MetaGroupId, StripeId, StripeRow};

/// Rows per page.
const PAGE_ROWS: u32 = 512;
/// Up to this many selected placement groups, a query by selector is cheap, whatever fraction of
/// all placement groups they are.
const SELECTOR_GROUPS_CHEAP: usize = 256;

/// Failure to fetch stripe rows.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowsError {
    #[error("metadata request failed: {0}")]
    Metadata(#[from] MetadataError),
    #[error("unexpected response type from the metadata service")]
    UnexpectedResponse,
}

/// Returns the `after` cursor with which a scan starts at `stripe`.
pub(crate) fn predecessor(stripe: StripeId) -> Option<StripeId> {
    let previous_id = u128::from_be_bytes(stripe.to_bytes()).checked_sub(1);
    previous_id.map(|id| StripeId::from_bytes(id.to_be_bytes()))
}

/// Returns the stripe's row, if it still exists.
pub(crate) async fn fetch_row(
    metadata: &Metadata,
    stripe: StripeId,
) -> Result<Option<StripeRow>, RowsError> {
    // The row may be in a group that was split from the stripe's original group.
    for group in metadata.groups_with_stripes_of(stripe.meta_group) {
        let query = IndexQuery::Stripes {
            after: predecessor(stripe),
            limit: 1,
        };
        let IndexResponse::Stripes(page) = metadata.query(group, query).await?.response else {
            return Err(RowsError::UnexpectedResponse);
        };
        if let Some(row) = page.into_iter().next().filter(|row| row.id == stripe) {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

/// Whether a full scan is cheaper for the metadata service. Each page by selector reads every
/// selected placement group, and would discard thousands of entries.
fn prefers_full_scan(selectors: &[StripeSelector], total_groups: usize) -> bool {
    let selected_groups = selectors
        .iter()
        .filter(|selector| matches!(selector, StripeSelector::Group(_)))
        .count();
    selected_groups > SELECTOR_GROUPS_CHEAP && 8 * selected_groups > total_groups
}

/// The rows to scan when querying by selector is not possible. The result then includes unselected
/// rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScanFallback {
    All,
    /// Rows with overrides.
    Overridden,
}

/// Scans the rows that match some selectors, in id order. Each page is a separate linearizable
/// read.
pub(crate) struct RowScan {
    metadata: Metadata,
    selectors: Vec<StripeSelector>,
    fallback: ScanFallback,
    /// Metadata groups that remain to be scanned.
    remaining_groups: Vec<MetaGroupId>,
    known_groups: Vec<MetaGroupId>,
    cursor: Option<StripeId>,
}

impl RowScan {
    pub(crate) fn new(
        metadata: &Metadata,
        selectors: Vec<StripeSelector>,
        fallback: ScanFallback,
    ) -> Self {
        let all_groups = if selectors.is_empty() {
            Vec::new()
        } else {
            metadata.index_groups()
        };
        let groups = all_groups.iter().rev().copied().collect();
        Self {
            metadata: metadata.clone(),
            selectors,
            fallback,
            remaining_groups: groups,
            known_groups: all_groups,
            cursor: None,
        }
    }

    /// Returns the next page, from a single metadata group, or `None` at the end. After an error,
    /// the next call resumes at the same position.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<StripeRow>>, RowsError> {
        while let Some(group) = self.next_group() {
            let page = match self.scan_by_selectors(group).await? {
                Some(page) => page,
                None => self.scan_fallback(group).await?,
            };
            self.cursor = page.up_to;
            if page.up_to.is_none() {
                self.remaining_groups.pop();
            }
            if !page.items.is_empty() {
                return Ok(Some(page.items));
            }
        }
        Ok(None)
    }

    /// Restarts the scan if a group was split during it, since rows may have been missed in both
    /// halves.
    fn next_group(&mut self) -> Option<MetaGroupId> {
        if self.remaining_groups.is_empty() && !self.selectors.is_empty() {
            let current_groups = self.metadata.index_groups();
            if current_groups != self.known_groups {
                (self.remaining_groups, self.known_groups) = (
                    current_groups.iter().rev().copied().collect(),
                    current_groups,
                );
            }
        }
        self.remaining_groups.last().copied()
    }

    /// Returns `None` if the cluster feature level has no secondary index, if the index is
    /// incomplete, or if too many placement groups are selected.
    async fn scan_by_selectors(
        &self,
        group: MetaGroupId,
    ) -> Result<Option<StripePage<StripeRow>>, RowsError> {
        if self.metadata.level() == Level::FIRST
            || prefers_full_scan(&self.selectors, self.metadata.map().groups.len())
        {
            return Ok(None);
        }
        let (selectors, after, limit) = (self.selectors.clone(), self.cursor, PAGE_ROWS);
        match self
            .metadata
            .query(
                group,
                IndexQuery::StripesAt {
                    selectors,
                    after,
                    limit,
                },
            )
            .await?
            .response
        {
            IndexResponse::StripesAt(page) => Ok(page),
            _ => Err(RowsError::UnexpectedResponse),
        }
    }

    async fn scan_fallback(&self, group: MetaGroupId) -> Result<StripePage<StripeRow>, RowsError> {
        let (after, limit) = (self.cursor, PAGE_ROWS);
        let query = match self.fallback {
            ScanFallback::All => IndexQuery::Stripes { after, limit },
            ScanFallback::Overridden => IndexQuery::StripesWithOverrides { after, limit },
        };
        let IndexResponse::Stripes(rows) = self.metadata.query(group, query).await?.response else {
            return Err(RowsError::UnexpectedResponse);
        };
        let up_to = rows
            .last()
            .map(|row| row.id)
            .filter(|_| rows.len() == PAGE_ROWS as usize);
        Ok(StripePage { items: rows, up_to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};
    use tenfour_metadata::{MetadataServer, MetadataServerConfig};
    use tenfour_metadata_client::MetadataConfig;
    use tenfour_metadata_client::api::cluster::ClusterSuccess;
    use tenfour_metadata_client::api::{
        ClusterCommand, Envelope, IndexCommand, Precondition, User,
    };
    use tenfour_rdma::ClusterKey;
    use tenfour_types::{
        Body, BucketName, ClusterId, Digest, DiskId, ETag, Epoch, Extent, Headers, Manifest,
        ObjectKey, Override, PlacementGroupId, ShardIndex,
    };

    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn start_metadata(dir: &std::path::Path) -> (MetadataServer, Metadata) {
        let listen_address = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let (cluster, key) = (ClusterId([1; 16]), ClusterKey::from_bytes([3; 32]));
        let root = User {
            access_key: "root".to_owned(),
            secret_key: "secret".to_owned(),
            display_name: "root".to_owned(),
            enabled: true,
            root: true,
        };
        let replicas = [(1, listen_address)].into();
        let config = MetadataServerConfig::new(
            1,
            cluster,
            key.clone(),
            replicas,
            listen_address,
            dir.to_owned(),
        );
        let config = MetadataServerConfig {
            bootstrap: true,
            root_user: Some(root),
            ..config
        };
        let (server, started) = (MetadataServer::start(config).await.unwrap(), Instant::now());
        loop {
            match Metadata::connect(MetadataConfig::new(
                cluster,
                key.clone(),
                vec![listen_address],
            ))
            .await
            {
                Ok(metadata) if !metadata.index_groups().is_empty() => return (server, metadata),
                other => assert!(started.elapsed() < TIMEOUT, "{:?}", other.err()),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Puts a single-stripe object into each placement group. In every second one, shard 3 is on
    /// disk 77.
    async fn put_object_per_group(metadata: &Metadata, group_count: u32) {
        let name = BucketName::new("bucket").unwrap();
        let create_bucket = ClusterCommand::CreateBucket {
            name,
            owner: "root".to_owned(),
            created_ms: 1,
        };
        let Ok(ClusterSuccess::Bucket(bucket)) =
            metadata.cluster_command(create_bucket).await.unwrap()
        else {
            panic!()
        };
        let config_version = metadata.refresh_config().await.unwrap().version;
        let lease = metadata.acquire_lease("test").await.unwrap();
        for group in 0..group_count {
            let key = ObjectKey::new(&format!("object-{group}")).unwrap();
            let meta_group = metadata.group_of(bucket.id, &key);
            let (mut ticket, command) =
                (lease.allocate_stripe(meta_group), lease.allocate_command());
            let shard_override = Override {
                index: ShardIndex::new(3).unwrap(),
                disk: DiskId(77),
            };
            let row = StripeRow {
                id: ticket.id(),
                group: PlacementGroupId(group),
                epoch: Epoch(0),
                data_bytes: 5,
                live_bytes: 0,
                digests: [Digest([7; 16]); 14],
                overrides: if group % 2 == 0 {
                    vec![shard_override]
                } else {
                    Vec::new()
                },
            };
            let manifest = Manifest {
                version: command.id(),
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
            let (bucket, precondition, stripes) = (bucket.id, Precondition::None, vec![row]);
            let put = IndexCommand::PutObject {
                bucket,
                key,
                precondition,
                manifest,
                stripes,
            };
            ticket.mark_commit_sent();
            let envelope = Envelope {
                id: command.id(),
                config: config_version,
                command: put,
            };
            metadata
                .commit(meta_group, envelope)
                .await
                .unwrap()
                .unwrap();
            command.mark_decided();
            ticket.mark_committed();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn scan_returns_only_selected_rows() {
        let dir = tempfile::tempdir().unwrap();
        let (server, metadata) = start_metadata(dir.path()).await;
        put_object_per_group(&metadata, 40).await;
        let scanned_groups = async |selectors: &[StripeSelector]| {
            let mut rows = RowScan::new(&metadata, selectors.to_vec(), ScanFallback::All);
            let mut groups = Vec::new();
            while let Some(page) = rows.next_page().await.unwrap() {
                groups.extend(page.iter().map(|row| row.group.0));
            }
            groups.sort_unstable();
            groups
        };
        let [shard_3, shard_5] = [3, 5].map(|index| ShardIndex::new(index).unwrap());
        let override_selectors = [
            StripeSelector::OverrideFrom(PlacementGroupId(8), shard_3),
            StripeSelector::OverrideFrom(PlacementGroupId(8), shard_5),
        ];
        let started = Instant::now();
        // Until the secondary index is complete, the scan returns all rows.
        while scanned_groups(&override_selectors).await != [8] {
            assert!(started.elapsed() < TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(
            scanned_groups(&[
                StripeSelector::Group(PlacementGroupId(7)),
                StripeSelector::Group(PlacementGroupId(30))
            ])
            .await,
            [7, 30]
        );
        assert_eq!(
            scanned_groups(&[StripeSelector::OverrideOn(DiskId(77))]).await,
            (0..40).step_by(2).collect::<Vec<_>>()
        );
        assert_eq!(scanned_groups(&[]).await, []);
        // The map has no groups yet, so any count is a large share of them.
        let selectors_from_group_7 = |count: u32| {
            (7..7 + count)
                .map(PlacementGroupId)
                .map(StripeSelector::Group)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            scanned_groups(&selectors_from_group_7(256)).await,
            (7..40).collect::<Vec<_>>()
        );
        assert_eq!(
            scanned_groups(&selectors_from_group_7(257)).await,
            (0..40).collect::<Vec<_>>(),
            "expected a full scan"
        );
        server.shutdown().await;
    }

    #[test]
    fn wiped_node_of_small_cluster_uses_full_scan() {
        let groups = |count| {
            (0..count)
                .map(PlacementGroupId)
                .map(StripeSelector::Group)
                .collect::<Vec<_>>()
        };
        assert!(
            prefers_full_scan(&groups(1433), 2048),
            "20 nodes with ten disks each"
        );
        assert!(
            !prefers_full_scan(&groups(143), 2048),
            "a single disk of that cluster"
        );
        assert!(!prefers_full_scan(&groups(573), 8192), "200 nodes");
        let index = ShardIndex::new(3).unwrap();
        let override_selectors: Vec<StripeSelector> = (0..1433)
            .map(|group| StripeSelector::OverrideFrom(PlacementGroupId(group), index))
            .collect();
        assert!(
            !prefers_full_scan(&override_selectors, 2048),
            "nearly all of these are empty"
        );
    }
}
