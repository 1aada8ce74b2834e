//! The stripe table, page by page, over all index groups: the rows that concern this node.

use tenfour_metadata_client::api::index::{Found, StripeSelector};
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{Level, MetaGroupId, StripeId, StripeRow};

/// Rows of one page.
const PAGE_ROWS: u32 = 512;
/// Of so many placement groups a page by selector is cheap, whatever part of all they are.
const GROUPS_FEW: usize = 256;

/// Why rows cannot be had now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowsError {
    #[error("metadata: {0}")]
    Metadata(#[from] MetadataError),
    #[error("metadata answered something else than was asked")]
    Answer,
}

/// After which id a stripe is the first that can come.
pub(crate) fn before(stripe: StripeId) -> Option<StripeId> {
    let before = u128::from_be_bytes(stripe.to_bytes()).checked_sub(1);
    before.map(|id| StripeId::from_bytes(id.to_be_bytes()))
}

/// One stripe's row, if there is still one.
pub(crate) async fn row_of(metadata: &Metadata, stripe: StripeId) -> Result<Option<StripeRow>, RowsError> {
    // It may hold objects of a group that came out of the one that it is named by.
    for group in metadata.groups_of_stripes(stripe.meta_group) {
        let query = IndexQuery::Stripes { after: before(stripe), most: 1 };
        let IndexAnswer::Stripes(page) = metadata.query(group, query).await?.answer else {
            return Err(RowsError::Answer);
        };
        if let Some(row) = page.into_iter().next().filter(|row| row.id == stripe) {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

/// Whether a walk over the whole table costs metadata less: for each page by selector it looks into every group, and finds
/// thousands of stripes too many.
fn are_too_many(selectors: &[StripeSelector], groups: usize) -> bool {
    let asked = selectors.iter().filter(|selector| matches!(selector, StripeSelector::Group(_))).count();
    asked > GROUPS_FEW && 8 * asked > groups
}

/// What is walked where metadata is not asked by selector. Rows that are not selected come too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fallback {
    All,
    /// Rows with overrides.
    Away,
}

/// A walk over the rows of some selectors in the order of their ids. Each page is a linearizable read of its own.
pub(crate) struct Rows {
    metadata: Metadata,
    selectors: Vec<StripeSelector>,
    fallback: Fallback,
    /// Those that are left.
    groups: Vec<MetaGroupId>,
    all: Vec<MetaGroupId>,
    after: Option<StripeId>,
}

impl Rows {
    pub(crate) fn at(metadata: &Metadata, selectors: Vec<StripeSelector>, fallback: Fallback) -> Self {
        let all = if selectors.is_empty() { Vec::new() } else { metadata.index_groups() };
        let groups = all.iter().rev().copied().collect();
        Self { metadata: metadata.clone(), selectors, fallback, groups, all, after: None }
    }

    /// The next rows, of one index group; `None` after the last. After an error it goes on where it was.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<StripeRow>>, RowsError> {
        while let Some(group) = self.next_group() {
            let page = match self.by_selectors(group).await? {
                Some(page) => page,
                None => self.walk(group).await?,
            };
            self.after = page.upto;
            if page.upto.is_none() {
                self.groups.pop();
            }
            if !page.found.is_empty() {
                return Ok(Some(page.found));
            }
        }
        Ok(None)
    }

    /// When a group was split meanwhile, rows may have been met in neither: all are walked through again.
    fn next_group(&mut self) -> Option<MetaGroupId> {
        if self.groups.is_empty() && !self.selectors.is_empty() {
            let now = self.metadata.index_groups();
            if now != self.all {
                (self.groups, self.all) = (now.iter().rev().copied().collect(), now);
            }
        }
        self.groups.last().copied()
    }

    /// `None` while the cluster is upgraded to the level at which tables have a secondary index, and until that is complete; and for too many
    /// placement groups.
    async fn by_selectors(&self, group: MetaGroupId) -> Result<Option<Found<StripeRow>>, RowsError> {
        if self.metadata.level() == Level::FIRST
            || are_too_many(&self.selectors, self.metadata.map().groups.len())
        {
            return Ok(None);
        }
        let (selectors, after, most) = (self.selectors.clone(), self.after, PAGE_ROWS);
        match self.metadata.query(group, IndexQuery::StripesAt { selectors, after, most }).await?.answer {
            IndexAnswer::StripesAt(page) => Ok(page),
            _ => Err(RowsError::Answer),
        }
    }

    async fn walk(&self, group: MetaGroupId) -> Result<Found<StripeRow>, RowsError> {
        let (after, most) = (self.after, PAGE_ROWS);
        let query = match self.fallback {
            Fallback::All => IndexQuery::Stripes { after, most },
            Fallback::Away => IndexQuery::StripesAway { after, most },
        };
        let IndexAnswer::Stripes(found) = self.metadata.query(group, query).await?.answer else {
            return Err(RowsError::Answer);
        };
        let upto = found.last().map(|row| row.id).filter(|_| found.len() == PAGE_ROWS as usize);
        Ok(Found { found, upto })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};
    use tenfour_metadata::{MetadataServer, MetadataServerConfig};
    use tenfour_metadata_client::MetadataConfig;
    use tenfour_metadata_client::api::cluster::ClusterDone;
    use tenfour_metadata_client::api::{ClusterCommand, Envelope, IndexCommand, Precondition, User};
    use tenfour_rdma::ClusterKey;
    use tenfour_types::{
        Body, BucketName, ClusterId, Digest, ETag, Epoch, Extent, GroupId, Headers, Manifest, ObjectKey,
        Override, ShardIndex, TargetId,
    };

    const WITHIN: Duration = Duration::from_secs(60);

    async fn served(folder: &std::path::Path) -> (MetadataServer, Metadata) {
        let listen = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (cluster, key) = (ClusterId([1; 16]), ClusterKey::from_bytes([3; 32]));
        let root = User {
            access_key: "root".to_owned(),
            secret_key: "secret".to_owned(),
            display_name: "root".to_owned(),
            enabled: true,
            root: true,
        };
        let replicas = [(1, listen)].into();
        let config = MetadataServerConfig::new(1, cluster, key.clone(), replicas, listen, folder.to_owned());
        let config = MetadataServerConfig { bootstrap: true, root_user: Some(root), ..config };
        let (server, began) = (MetadataServer::start(config).await.unwrap(), Instant::now());
        loop {
            match Metadata::connect(MetadataConfig::new(cluster, key.clone(), vec![listen])).await {
                Ok(metadata) if !metadata.index_groups().is_empty() => return (server, metadata),
                other => assert!(began.elapsed() < WITHIN, "{:?}", other.err()),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// An object of one stripe for each placement group; the shard 3 of every second one is on target 77.
    async fn put_into(metadata: &Metadata, groups: u32) {
        let name = BucketName::new("bucket").unwrap();
        let create = ClusterCommand::CreateBucket { name, owner: "root".to_owned(), created_ms: 1 };
        let Ok(ClusterDone::Bucket(bucket)) = metadata.cluster(create).await.unwrap() else { panic!() };
        let config = metadata.refresh_config().await.unwrap().version;
        let lease = metadata.lease("test").await.unwrap();
        for group in 0..groups {
            let key = ObjectKey::new(&format!("object-{group}")).unwrap();
            let meta_group = metadata.group_of(bucket.id, &key);
            let (mut ticket, command) = (lease.stripe(meta_group), lease.command());
            let away = Override { index: ShardIndex::new(3).unwrap(), target: TargetId(77) };
            let row = StripeRow {
                id: ticket.id(),
                group: GroupId(group),
                epoch: Epoch(0),
                data_bytes: 5,
                live_bytes: 0,
                digests: [Digest([7; 16]); 14],
                overrides: if group % 2 == 0 { vec![away] } else { Vec::new() },
            };
            let manifest = Manifest {
                version: command.id(),
                size: 5,
                etag: ETag { md5: [1; 16], parts: None },
                modified_ms: 1,
                checksums: Vec::new(),
                headers: Headers::default(),
                body: Body::Extents(vec![Extent { stripe: row.id, offset: 0, bytes: 5 }]),
            };
            let (bucket, precondition, stripes) = (bucket.id, Precondition::None, vec![row]);
            let put = IndexCommand::PutObject { bucket, key, precondition, manifest, stripes };
            ticket.named();
            let envelope = Envelope { id: command.id(), config, command: put };
            metadata.commit(meta_group, envelope).await.unwrap().unwrap();
            command.decided();
            ticket.committed();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_the_rows_of_the_places_come() {
        let folder = tempfile::tempdir().unwrap();
        let (server, metadata) = served(folder.path()).await;
        put_into(&metadata, 40).await;
        let groups_at = async |selectors: &[StripeSelector]| {
            let mut rows = Rows::at(&metadata, selectors.to_vec(), Fallback::All);
            let mut groups = Vec::new();
            while let Some(page) = rows.next().await.unwrap() {
                groups.extend(page.iter().map(|row| row.group.0));
            }
            groups.sort_unstable();
            groups
        };
        let [three, five] = [3, 5].map(|index| ShardIndex::new(index).unwrap());
        let away = [StripeSelector::AwayFrom(GroupId(8), three), StripeSelector::AwayFrom(GroupId(8), five)];
        let began = Instant::now();
        // Until the table is listed, which takes a moment, all of them come.
        while groups_at(&away).await != [8] {
            assert!(began.elapsed() < WITHIN);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(
            groups_at(&[StripeSelector::Group(GroupId(7)), StripeSelector::Group(GroupId(30))]).await,
            [7, 30]
        );
        assert_eq!(
            groups_at(&[StripeSelector::AwayOn(TargetId(77))]).await,
            (0..40).step_by(2).collect::<Vec<_>>()
        );
        assert_eq!(groups_at(&[]).await, []);
        // The map has no groups yet, so that any number is a large part of them.
        let from_seven =
            |count: u32| (7..7 + count).map(GroupId).map(StripeSelector::Group).collect::<Vec<_>>();
        assert_eq!(groups_at(&from_seven(256)).await, (7..40).collect::<Vec<_>>());
        assert_eq!(groups_at(&from_seven(257)).await, (0..40).collect::<Vec<_>>(), "by a walk over all");
        server.shutdown().await;
    }

    #[test]
    fn a_wiped_node_of_a_small_cluster_walks_the_whole_table() {
        let groups = |count| (0..count).map(GroupId).map(StripeSelector::Group).collect::<Vec<_>>();
        assert!(are_too_many(&groups(1433), 2048), "20 nodes with ten disks each");
        assert!(!are_too_many(&groups(143), 2048), "one disk of them");
        assert!(!are_too_many(&groups(573), 8192), "200 nodes");
        let index = ShardIndex::new(3).unwrap();
        let away: Vec<StripeSelector> =
            (0..1433).map(|group| StripeSelector::AwayFrom(GroupId(group), index)).collect();
        assert!(!are_too_many(&away, 2048), "nearly all of these are empty");
    }
}
