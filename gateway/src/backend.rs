//! The gateway as the [`Backend`] of the operations: its pipelines and its metadata handle, and what their errors mean to them.

use crate::Gateway;
use crate::commit::{CommitError, QueryError};
use crate::events::EventTargets;
use crate::get::ObjectReader;
use crate::keys::Keys;
use crate::ops::encryption::EncryptionRules;
use crate::ops::{Backend, IndexGroup, OpError, Operated};
use crate::transfer::{
    Authorise, Destination, OpenBucket, ReadError, Reading, Source, Stored, Wanted, WriteError,
};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::cluster::ClusterDone;
use tenfour_metadata_client::api::index::{IndexDone, VersionPage, VersionsRequest};
use tenfour_metadata_client::api::{
    ClusterCommand, Config, IndexAnswer, IndexCommand, IndexQuery, IndexRefusal, ListPage, ListRequest,
};
use tenfour_types::{CommandId, ConfigVersion, Level, MetaGroupId, ObjectKey, VersionRef};

impl Backend for Gateway {
    type Body = ObjectReader;

    fn memory_bytes(&self) -> usize {
        self.free_bytes()
    }

    async fn readiness(&self) -> Result<(), String> {
        Gateway::readiness(self).await
    }

    fn is_ending(&self) -> bool {
        Gateway::is_ending(self)
    }

    fn operated(&self) -> Option<Operated<'_>> {
        let (metadata, gateway) = (self.metadata(), self.shared.name.as_str());
        Some(Operated { metadata, gateway, counters: self.counters() })
    }

    fn event_targets(&self) -> Arc<EventTargets> {
        self.shared.events.clone()
    }

    fn keys(&self) -> Arc<Keys> {
        self.shared.keys.clone()
    }

    fn level(&self) -> Level {
        self.metadata().level()
    }

    fn config(&self) -> Arc<Config> {
        self.metadata().config()
    }

    async fn refresh_config(&self) -> Result<Arc<Config>, OpError> {
        Ok(self.metadata().refresh_config().await?)
    }

    async fn admit_completion(&self, who: &dyn Authorise, key: &ObjectKey) -> Result<(), WriteError> {
        let (headers, precondition) = Default::default();
        self.admit(who, &Destination::Object { key: key.clone(), headers, precondition }, 0).await
    }

    async fn wait_for_time(&self, who: &dyn Authorise, key: &ObjectKey, at_ms: u64) -> bool {
        let metadata = self.metadata();
        let Ok(bucket) = who.check(&metadata.config()) else { return false };
        metadata.wait_for_time(metadata.group_of(bucket.id, key), at_ms).await
    }

    async fn put<S: Source>(
        &self,
        who: &dyn Authorise,
        to: Destination,
        source: &mut S,
    ) -> Result<Stored, WriteError> {
        self.admit(who, &to, source.size()).await?;
        Gateway::put(self, who, to, source).await
    }

    async fn get(
        &self,
        who: &dyn Authorise,
        key: &ObjectKey,
        version: Option<VersionRef>,
        wanted: Wanted,
    ) -> Result<Reading<ObjectReader>, ReadError> {
        self.get_version(who, key, version, wanted).await
    }

    async fn commit<F>(&self, who: &dyn Authorise, key: &ObjectKey, command: F) -> Result<IndexDone, OpError>
    where
        F: Fn(&OpenBucket, CommandId) -> IndexCommand + Send + Sync,
    {
        Ok(Gateway::commit(self, who, key, command).await?)
    }

    async fn query<F>(
        &self,
        who: &dyn Authorise,
        group: IndexGroup<'_>,
        query: F,
    ) -> Result<IndexAnswer, OpError>
    where
        F: Fn(&OpenBucket) -> IndexQuery + Send + Sync,
    {
        let ask = |bucket: &OpenBucket| {
            let group = match group {
                IndexGroup::OfKey(key) => self.metadata().group_of(bucket.id, key),
                IndexGroup::Id(group) => group,
            };
            (group, query(bucket))
        };
        Ok(self.index_query(who, ask).await?)
    }

    async fn list(&self, request: ListRequest) -> Result<(ConfigVersion, ListPage), OpError> {
        Ok(self.metadata().list(request).await?)
    }

    async fn list_versions(&self, request: VersionsRequest) -> Result<(ConfigVersion, VersionPage), OpError> {
        Ok(self.metadata().list_versions(request).await?)
    }

    async fn cluster(&self, command: ClusterCommand) -> Result<ClusterDone, OpError> {
        Ok(self.metadata().cluster(command).await??)
    }

    fn index_groups(&self) -> Vec<MetaGroupId> {
        self.metadata().index_groups()
    }

    fn lifecycle_day(&self) -> Duration {
        self.shared.lifecycle_day
    }

    fn encryption_rules(&self) -> EncryptionRules {
        self.shared.encryption
    }
}

impl From<MetadataError> for OpError {
    fn from(error: MetadataError) -> Self {
        match error {
            MetadataError::OutcomeUnknown => Self::OutcomeUnknown,
            MetadataError::Level { .. } => Self::NotYet(error.to_string()),
            other => Self::Metadata(other.to_string()),
        }
    }
}

impl From<QueryError> for OpError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Access(error) => Self::Access(error),
            QueryError::Metadata(why) => Self::Metadata(why),
        }
    }
}

impl From<CommitError> for OpError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Access(error) => Self::Access(error),
            CommitError::Refused(refusal) => refusal.into(),
            CommitError::Metadata(why) => Self::Metadata(why),
            CommitError::OutcomeUnknown => Self::OutcomeUnknown,
        }
    }
}

impl From<IndexRefusal> for OpError {
    fn from(refusal: IndexRefusal) -> Self {
        match refusal {
            IndexRefusal::PreconditionFailed => Self::PreconditionFailed,
            IndexRefusal::NoSuchKey => Self::NoSuchKey,
            IndexRefusal::NoSuchUpload => Self::NoSuchUpload,
            IndexRefusal::NoSuchVersion => Self::Read(ReadError::NoSuchVersion),
            IndexRefusal::IsMarker => Self::IsMarker,
            IndexRefusal::Locked => Self::Locked,
            IndexRefusal::InvalidPart(number) => Self::InvalidPart(number),
            IndexRefusal::InvalidPartOrder => Self::InvalidPartOrder,
            IndexRefusal::PartTooSmall(number) => Self::PartTooSmall(number),
            // It may open again, when it is found not to be empty.
            IndexRefusal::BucketClosed => Self::BucketClosing,
            // Its reply is no longer known.
            IndexRefusal::BelowWatermark => Self::OutcomeUnknown,
            other => Self::Metadata(other.to_string()),
        }
    }
}
