//! Queries that are tied to the types of their responses.
//!
//! Each type here stands for the variant of [`ClusterQuery`] or [`IndexQuery`] of the same name,
//! which documents it and defines its encoding. The enums themselves are queries too, for the
//! callers that accept several kinds of response.

use super::backup::{BackupCatalog, BackupSeries as Series};
use super::cluster::{self, ClusterStatus, GroupLocations, RebalanceStatus, SplitStatus};
use super::endpoints::GatewayEndpoints;
use super::index::replication::{BucketBacklog, TaskPage, TaskState};
use super::index::{self, ListVersionsRequest, StripePage, StripeSelector};
use super::jobs::{JobReports, JobSettings};
use super::links::{LinkReport, Reporter};
use super::{ClusterQuery, ClusterResponse, IndexQuery, IndexResponse, ListRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_placement::ClusterMap;
use tenfour_types::{
    BucketId, CommandId, ConfigVersion, DiskId, Epoch, NodeId, ObjectKey, PlacementGroupId,
    StripeId, StripeRow, UploadId, VersionId,
};

/// A query whose response arrives as a `Wire`.
pub trait Query<Wire> {
    type Response;

    /// Returns `None` if the response belongs to another kind of query.
    fn extract(response: Wire) -> Option<Self::Response>;
}

/// A query of metadata group 0.
pub trait ClusterRead: Query<ClusterResponse> + Into<ClusterQuery> {}
impl<Q: Query<ClusterResponse> + Into<ClusterQuery>> ClusterRead for Q {}

/// A query of one of metadata groups 1..n.
pub trait IndexRead: Query<IndexResponse> + Into<IndexQuery> {}
impl<Q: Query<IndexResponse> + Into<IndexQuery>> IndexRead for Q {}

macro_rules! queries {
    ($query:ident, $wire:ident; $(
        $name:ident $({ $($field:ident: $field_type:ty),* })? $(($inner:ident: $inner_type:ty))?
            -> $response:ty: $pattern:pat => $value:expr;
    )*) => {
        impl Query<$wire> for $query {
            type Response = $wire;

            fn extract(response: $wire) -> Option<$wire> {
                Some(response)
            }
        }
        $(
            queries!(@declare $name $({ $($field: $field_type),* })? $(($inner_type))?);

            impl From<$name> for $query {
                fn from($name $({ $($field),* })? $(($inner))?: $name) -> Self {
                    Self::$name $({ $($field),* })? $(($inner))?
                }
            }

            impl Query<$wire> for $name {
                type Response = $response;

                fn extract(response: $wire) -> Option<$response> {
                    use $wire::*;
                    match response {
                        $pattern => Some($value),
                        _ => None,
                    }
                }
            }
        )*
    };
    (@declare $name:ident { $($field:ident: $field_type:ty),* }) => {
        #[derive(Clone)]
        pub struct $name { $(pub $field: $field_type),* }
    };
    (@declare $name:ident $(($inner_type:ty))?) => {
        #[derive(Clone)]
        pub struct $name $((pub $inner_type))?;
    };
}

queries! { ClusterQuery, ClusterResponse;
    Status -> ClusterStatus: Status(status) => status;
    Map { known_epoch: Epoch } -> Option<Arc<ClusterMap>>: Map(map) => map;
    Level -> super::LevelStatus: Level(status) => status;
    ConfigKeySlots -> cluster::ConfigBatch: ConfigBatch(Some(batch)) => batch;
    ConfigPage { after: Option<cluster::ConfigKey> } -> cluster::ConfigBatch: ConfigBatch(Some(batch)) => batch;
    ConfigUpdates { known_version: ConfigVersion } -> Option<cluster::ConfigBatch>: ConfigBatch(batch) => batch;
    StateMark -> Option<cluster::StateMark>: StateMark(mark) => mark;
    Backups -> BackupCatalog: Backups(catalog) => catalog;
    BackupSeries -> Series: BackupSeries(series) => series;
    BackupsBeforeRestore -> Option<u64>: BackupsBeforeRestore(number) => number;
    Rebalancing -> RebalanceStatus: Rebalancing(status) => status;
    WasRemoved { node: NodeId } -> bool: WasRemoved(was_removed) => was_removed;
    IsHostRecorded { node: NodeId, host: cluster::HostIdentity } -> bool: IsHostRecorded(is_recorded) => is_recorded;
    RemovedIds -> (Vec<NodeId>, Vec<DiskId>): RemovedIds { nodes, disks } => (nodes, disks);
    NodeClaim { node: NodeId } -> super::claims::ClaimStatus: NodeClaim(status) => status;
    Splits -> SplitStatus: Splits(status) => status;
    Locations -> Option<GroupLocations>: Locations(locations) => locations;
    ReportLinks { reporter: Reporter, report: LinkReport }
        -> Option<i64>: LinksReported { clock_offset_ms } => clock_offset_ms;
    ReportJobs { reporter: Reporter, reports: JobReports }
        -> JobSettings: JobSettings(settings) => settings;
    ReportEndpoints { gateway: String, endpoints: GatewayEndpoints } -> (): EndpointsReported => ();
    Endpoints -> BTreeMap<String, GatewayEndpoints>: Endpoints(gateways) => gateways;
}

queries! { IndexQuery, IndexResponse;
    List(request: ListRequest) -> index::ListPage: List(page) => page;
    Versions(request: ListVersionsRequest) -> index::VersionPage: Versions(page) => page;
    Uploads { bucket: BucketId, prefix: String, after: Option<(String, Option<UploadId>)>, limit: u32 }
        -> Vec<index::UploadView>: Uploads(uploads) => uploads;
    Parts { bucket: BucketId, key: ObjectKey, upload: UploadId, after_part_number: u32, limit: u32 }
        -> Option<index::UploadPartsPage>: Parts(page) => page;
    IsEmpty { bucket: BucketId } -> bool: IsEmpty(is_empty) => is_empty;
    Stripes { after: Option<StripeId>, limit: u32 } -> Vec<StripeRow>: Stripes(rows) => rows;
    StripesWithOverrides { after: Option<StripeId>, limit: u32 } -> Vec<StripeRow>: Stripes(rows) => rows;
    StripeStates { stripes: Vec<StripeId> } -> Vec<index::StripeState>: StripeStates(states) => states;
    StripesMatching { selectors: Vec<StripeSelector>, after: Option<StripeId>, limit: u32 }
        -> Option<StripePage<StripeRow>>: StripesMatching(page) => page;
    StripeIds { placement_groups: Vec<PlacementGroupId>, after: Option<StripeId>, up_to: Option<StripeId>, limit: u32 }
        -> Option<StripePage<(StripeId, PlacementGroupId)>>: StripeIds(page) => page;
    VersionSegments { bucket: BucketId, key: ObjectKey, version_command_id: CommandId, version_id: VersionId, range: (u64, u64) }
        -> Option<Vec<index::Segment>>: Segments(segments) => segments;
    ObjectParts { bucket: BucketId, key: ObjectKey, version_command_id: CommandId, version_id: VersionId, after_part_number: u32, limit: u32 }
        -> Option<index::PartPage>: ObjectParts(page) => page;
    Time -> u64: Time(now_ms) => now_ms;
    Events { notification_target: String, limit: u32 } -> index::EventPage: Events(page) => page;
    Lifecycle -> index::LifecycleScanProgress: Lifecycle(progress) => progress;
    Usage { buckets: Vec<BucketId> } -> Option<Vec<index::BucketUsage>>: Usage(usage) => usage;
    Repackable { after: Option<Vec<u8>>, limit: u32, bytes_max: u32 } -> index::RepackPage: Repackable(page) => page;
    Shapes -> Option<index::ShapeCounts>: Shapes(counts) => counts;
    ReplicationBacklogs { after: Option<BucketId> } -> Vec<BucketBacklog>: ReplicationBacklogs(page) => page;
    ReplicationTasks { bucket: BucketId, state: TaskState, after: Option<Vec<u8>> } -> TaskPage: ReplicationTasks(page) => page;
    ImportProgress { bucket: BucketId } -> Option<Box<index::ImportProgress>>: ImportProgress(progress) => progress;
    Chunks { bucket: BucketId, key: ObjectKey, version_command_id: CommandId, offset: u64 } -> Vec<index::Chunk>: Chunks(chunks) => chunks;
    Unmerged { start: Option<CommandId> } -> index::UnmergedPage: Unmerged(page) => page;
    FreedCacheStripes { start: u64 } -> (Vec<StripeId>, u64): FreedCacheStripes { stripes, next_start } => (stripes, next_start);
    Reclaimable { after: Option<Vec<u8>>, limit: u32, bytes_max: u32 } -> index::ReclaimPage: Reclaimable(page) => page;
}
