//! Turns an empty bucket into a cache, or back.

use crate::api::cluster::{
    BucketState, ClusterCommand, ClusterRejection, ClusterReply, ClusterSuccess,
};
use crate::api::queries;
use crate::client::{Metadata, MetadataError, invalid_response_error};
use std::num::NonZeroU32;
use tenfour_types::level::CACHE_BUCKETS_LEVEL;
use tenfour_types::{BucketId, BucketName};

impl Metadata {
    /// Sets the expiry of a bucket's objects, or with `None` makes it an ordinary bucket.
    ///
    /// To change its kind, the bucket is closed and checked for objects, as for a deletion. If the
    /// caller crashes meanwhile, the bucket stays closed until the call is repeated.
    pub async fn set_cache(
        &self,
        name: &BucketName,
        expire_after_s: Option<NonZeroU32>,
    ) -> Result<ClusterReply, MetadataError> {
        self.require_level(CACHE_BUCKETS_LEVEL).await?;
        let config = self.refresh_config().await?;
        let Some(entry) = config.buckets.get(name) else {
            return Ok(Err(ClusterRejection::NoSuchBucket));
        };
        let bucket = entry.id;
        let set_cache = |deletion_attempt| {
            self.cluster_command(ClusterCommand::SetCache {
                bucket,
                expire_after_s,
                deletion_attempt,
            })
        };
        if bucket.is_cache() == expire_after_s.is_some() {
            return set_cache(None).await;
        }
        // Do not interrupt the writers of a bucket that cannot be converted anyway.
        if entry.state == BucketState::Open {
            if !config.bucket_settings(bucket).allows_cache() {
                return Ok(Err(ClusterRejection::CacheConflict));
            }
            if !self.is_empty_in_all_groups(bucket).await? {
                return Ok(Err(ClusterRejection::BucketNotEmpty));
            }
        }
        let deletion_attempt = match self
            .cluster_command(ClusterCommand::CloseBucket { bucket })
            .await?
        {
            Ok(ClusterSuccess::Closing { deletion_attempt }) => deletion_attempt,
            Ok(_) => return Err(invalid_response_error()),
            Err(rejection) => return Ok(Err(rejection)),
        };
        let result = match self.is_empty_in_all_groups(bucket).await {
            Ok(true) => set_cache(Some(deletion_attempt)).await,
            Ok(false) => Ok(Err(ClusterRejection::BucketNotEmpty)),
            Err(error) => Err(error),
        };
        if !matches!(result, Ok(Ok(_))) {
            let reopen = ClusterCommand::FinishCloseBucket {
                bucket,
                deletion_attempt,
                is_empty: false,
            };
            // A rejection means that the attempt has already ended.
            let _reply = self.cluster_command(reopen).await?;
        }
        result
    }

    async fn is_empty_in_all_groups(&self, bucket: BucketId) -> Result<bool, MetadataError> {
        let responses = self.query_all_groups(&queries::IsEmpty { bucket }).await?;
        Ok(responses.iter().all(|(_, is_empty)| is_empty.response))
    }
}
