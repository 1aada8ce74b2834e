//! Reads and changes the queues of S3 bucket replication. Each metadata Raft group stores a queue
//! for the objects that it holds. A task is one queued object version.

use crate::api::index::replication::{
    BACKLOGS_MAX, BucketBacklog, QueueChange, TaskPage, TaskState,
};
use crate::api::queries;
use crate::api::{Envelope, IndexCommand, IndexReply};
use crate::client::{Metadata, MetadataError};
use tenfour_types::{BucketId, ConfigVersion, MetaGroupId};

impl Metadata {
    /// Returns the replication backlog of each bucket that has a queue in `group`.
    pub async fn replication_backlogs(
        &self,
        group: MetaGroupId,
    ) -> Result<Vec<BucketBacklog>, MetadataError> {
        let mut backlogs = Vec::<BucketBacklog>::new();
        loop {
            let last_bucket_id = backlogs.last().map(|backlog| backlog.bucket);
            let response = self.query(
                group,
                queries::ReplicationBacklogs {
                    after: last_bucket_id,
                },
            );
            let page = response.await?.response;
            let is_last_page = page.len() < BACKLOGS_MAX;
            backlogs.extend(page);
            if is_last_page {
                return Ok(backlogs);
            }
        }
    }

    /// Returns one page of a bucket's pending or failed tasks in `group`. Also returns the group's
    /// config version, which identifies the bucket settings in force when the group responded.
    pub async fn replication_tasks(
        &self,
        group: MetaGroupId,
        bucket: BucketId,
        state: TaskState,
        cursor: Option<Vec<u8>>,
    ) -> Result<(TaskPage, ConfigVersion), MetadataError> {
        let query = queries::ReplicationTasks {
            bucket,
            state,
            after: cursor,
        };
        let response = self.query(group, query).await?;
        let page = response.response;
        Ok((page, response.config_version))
    }

    /// Changes a bucket's replication queue in `group`. `config_version` identifies the bucket
    /// settings that the change is based on.
    pub async fn change_replication_queue(
        &self,
        group: MetaGroupId,
        config_version: ConfigVersion,
        bucket: BucketId,
        change: QueueChange,
    ) -> Result<IndexReply, MetadataError> {
        let envelope = Envelope {
            config_version,
            ..Envelope::without_lease(IndexCommand::ChangeReplicationQueue { bucket, change })
        };
        self.commit(group, envelope).await
    }
}
