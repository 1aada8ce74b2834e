//! Implements [`Backend`], the storage interface that the API front ends call. Each method
//! delegates to the gateway's PUT or GET pipeline or to its metadata client, and converts errors to
//! the types of that interface, such as [`OpError`].

use crate::Gateway;
use crate::commit::{CommitError, QueryError};
use std::sync::Arc;
use std::time::Duration;
use tenfour_kms::KeyManager;
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_metadata_client::api::index::{IndexSuccess, ListVersionsRequest, VersionPage};
use tenfour_metadata_client::api::{ClusterCommand, Config, IndexResponse, ListPage, ListRequest};
use tenfour_ops::NotReady;
use tenfour_ops::direct::DirectReadSettings;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::replication::DestinationValidator;
use tenfour_ops::share::AccountId;
use tenfour_ops::transfer::{
    AccessError, Authorize, AuthorizedBucket, BatchLookup, BodyStream, ObjectSource, OpenObject,
    PutResult, ReadError, ReadRange, WriteDestination, WriteError,
};
use tenfour_ops::{AdminHandles, Backend, CommandBuilder, GroupSelector, OpError, QueryBuilder};
use tenfour_outbound::events::EventTargets;
use tenfour_remote::replication::DestinationChecker;
use tenfour_types::direct::DirectReadTicket;
use tenfour_types::{ConfigVersion, Level, MetaGroupId, ObjectKey, VersionRef};

#[async_trait::async_trait]
impl Backend for Gateway {
    fn free_memory_bytes(&self) -> usize {
        self.free_bytes()
    }

    async fn check_ready(&self) -> Result<(), NotReady> {
        Gateway::readiness(self).await
    }

    fn is_draining(&self) -> bool {
        Gateway::is_draining(self)
    }

    fn admin_handles(&self) -> Option<AdminHandles<'_>> {
        let metadata = self.metadata();
        let gateway_name = self.state.name.as_str();
        Some(AdminHandles {
            metadata,
            gateway_name,
            counters: self.counters(),
        })
    }

    fn event_targets(&self) -> Arc<EventTargets> {
        self.state.event_targets.clone()
    }

    fn replication_destination_validator(&self) -> Option<Arc<dyn DestinationValidator>> {
        Some(Arc::new(DestinationChecker {
            metadata: self.metadata().clone(),
            key_manager: self.state.key_manager.clone(),
        }))
    }

    fn keys(&self) -> Arc<KeyManager> {
        self.state.key_manager.clone()
    }

    fn direct_read_settings(&self) -> DirectReadSettings {
        self.state.direct_reads
    }

    fn issue_direct_read_ticket(
        &self,
        session_id: u64,
        expires_s: u64,
    ) -> Option<DirectReadTicket> {
        let cluster_key = self.state.cluster_key.expose_secret();
        Some(DirectReadTicket::issue(cluster_key, session_id, expires_s))
    }

    fn feature_level(&self) -> Level {
        self.metadata().level()
    }

    fn config(&self) -> Arc<Config> {
        self.metadata().config()
    }

    async fn refresh_config(&self) -> Result<Arc<Config>, OpError> {
        Ok(self.metadata().refresh_config().await?)
    }

    async fn check_quota_for_completion(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
    ) -> Result<(), WriteError> {
        let (headers, precondition) = Default::default();
        self.check_quotas(
            authorizer,
            &WriteDestination::Object {
                key: key.clone(),
                headers,
                precondition,
            },
            0,
        )
        .await
    }

    async fn wait_for_cluster_time(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        time_ms: u64,
    ) -> bool {
        let metadata = self.metadata();
        let Ok(bucket) = authorizer.check(&metadata.config()) else {
            return false;
        };
        metadata
            .wait_for_time(metadata.group_of(bucket.id, key), time_ms)
            .await
    }

    async fn wait_for_ceilings(
        &self,
        account: AccountId,
        request_count: usize,
    ) -> Result<(), Rejection> {
        self.state.shares.admit(account, request_count).await
    }

    async fn put(
        &self,
        authorizer: &dyn Authorize,
        destination: WriteDestination,
        source: &mut dyn ObjectSource,
    ) -> Result<PutResult, WriteError> {
        self.check_quotas(authorizer, &destination, source.size())
            .await?;
        Gateway::put(self, authorizer, destination, source).await
    }

    async fn get(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        version: Option<VersionRef>,
        range: ReadRange,
    ) -> Result<OpenObject, ReadError> {
        let mut may_read_import_source = true;
        loop {
            let result = self.get_version(authorizer, key, version, range).await;
            if may_read_import_source
                && matches!(result, Err(ReadError::NoSuchKey | ReadError::NoSuchVersion))
                && let Some(import) = self.import_for_request(authorizer)?
                && authorizer.may_read_import_source(&self.config())
            {
                match Box::pin(import.read_from_source(key, version, range)).await? {
                    Some(object) => return Ok(object),
                    None => may_read_import_source = false,
                }
            } else {
                return result.map(OpenObject::boxed);
            }
        }
    }

    async fn look_up_many(
        &self,
        authorizer: &dyn Authorize,
        reads: &[(&ObjectKey, ReadRange)],
    ) -> Result<BatchLookup, ReadError> {
        let mut lookup = Gateway::look_up_many(self, authorizer, reads).await?;
        if self.import_for_request(authorizer)?.is_some() {
            // The bucket is being imported from another store, so a missing key may still exist
            // there. Clear the result for each such key. The caller then reads the key separately,
            // which also checks the other store.
            for open_result in &mut lookup.open_results {
                open_result.take_if(|result| matches!(result, Err(ReadError::NoSuchKey)));
            }
        }
        Ok(lookup)
    }

    async fn ensure_version_imported(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        version: VersionRef,
    ) -> Result<(), AccessError> {
        match self.import_for_request(authorizer)? {
            Some(import) => Ok(import.import_version(key, Some(version)).await?),
            None => Ok(()),
        }
    }

    async fn prefetch_bodies(
        &self,
        bodies: Vec<&mut Box<dyn BodyStream>>,
    ) -> Vec<Result<(), ReadError>> {
        Gateway::prefetch_many(self, bodies).await
    }

    async fn commit(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        build_command: &CommandBuilder<'_>,
    ) -> Result<IndexSuccess, OpError> {
        Ok(Gateway::commit(self, authorizer, key, build_command).await?)
    }

    async fn query(
        &self,
        authorizer: &dyn Authorize,
        group_selector: GroupSelector<'_>,
        build_query: &QueryBuilder<'_>,
    ) -> Result<IndexResponse, OpError> {
        let build_group_and_query = |bucket: &AuthorizedBucket| {
            let group_id = match group_selector {
                GroupSelector::ForKey(key) => self.metadata().group_of(bucket.id, key),
                GroupSelector::Id(group_id) => group_id,
            };
            (group_id, build_query(bucket))
        };
        let response = self.query_group(authorizer, build_group_and_query).await?;
        if matches!(response, IndexResponse::ObjectParts(None))
            && let Some(import) = self.import_for_request(authorizer)?
        {
            let bucket = AuthorizedBucket::new(import.bucket.clone(), &self.config());
            return Box::pin(import.import_and_query_parts(build_query(&bucket))).await;
        }
        Ok(response)
    }

    async fn list(&self, request: ListRequest) -> Result<(ConfigVersion, ListPage), OpError> {
        match self.import_for_bucket(request.bucket) {
            Some(import) => Ok(Box::pin(import.list(request))
                .await
                .map_err(AccessError::from)?),
            None => Ok(self.metadata().list_objects(request).await?),
        }
    }

    async fn list_versions(
        &self,
        request: ListVersionsRequest,
    ) -> Result<(ConfigVersion, VersionPage), OpError> {
        match self.import_for_bucket(request.bucket) {
            Some(import) => Ok(Box::pin(import.list_versions(request))
                .await
                .map_err(AccessError::from)?),
            None => Ok(self.metadata().list_versions(request).await?),
        }
    }

    async fn commit_cluster_command(
        &self,
        command: ClusterCommand,
    ) -> Result<ClusterSuccess, OpError> {
        Ok(self.metadata().cluster_command(command).await??)
    }

    fn index_group_ids(&self) -> Vec<MetaGroupId> {
        self.metadata().index_groups()
    }

    fn lifecycle_day(&self) -> Duration {
        self.state.lifecycle_day_length
    }

    fn encryption_settings(&self) -> EncryptionSettings {
        self.state.encryption
    }
}

impl From<QueryError> for OpError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Access(error) => Self::Access(error),
            QueryError::Metadata(reason) => Self::Metadata(reason),
        }
    }
}

impl From<CommitError> for OpError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Access(error) => Self::Access(error),
            CommitError::Rejected(rejection) => rejection.into(),
            CommitError::Metadata(reason) => Self::Metadata(reason),
            CommitError::OutcomeUnknown => Self::OutcomeUnknown,
        }
    }
}
