//! Connects the gateway's read and write paths to bucket imports. An import copies a bucket from
//! another S3 store ([`tenfour_remote::import`]).
//!
//! The overhead for buckets without an import is small. A listing, a conditional write or a read of
//! a missing key costs one extra lookup in the bucket's settings. A read of an existing key costs
//! nothing extra.

use crate::gateway::Gateway;
use std::sync::Arc;
use tenfour_metadata_client::api::index::IMPORT_DOCUMENT;
use tenfour_ops::transfer::{AccessError, Authorize};
use tenfour_remote::import::{Import, ImportSettings, Role};
use tenfour_types::BucketId;

impl Gateway {
    /// Returns the bucket's import, according to the cached configuration.
    pub fn import_for_bucket(&self, bucket_id: BucketId) -> Option<Import> {
        self.import_with_settings(
            bucket_id,
            ImportSettings::for_bucket(&self.metadata().config(), bucket_id)?,
        )
    }

    /// Creates an import of `bucket_id` with the given settings. They need not be stored in the
    /// bucket's configuration yet. Returns `None` if the bucket does not exist.
    pub fn import_with_settings(
        &self,
        bucket_id: BucketId,
        settings: ImportSettings,
    ) -> Option<Import> {
        Some(Import {
            backend: Arc::new(self.clone()),
            metadata: self.metadata().clone(),
            shared_state: self.state.import_state.clone(),
            bucket: self.metadata().config().bucket_by_id(bucket_id)?.clone(),
            settings: Arc::new(settings),
            role: Role::Request,
        })
    }

    /// Returns the import of a request's bucket, according to the cached configuration. Call this
    /// only after the request's metadata lookup has reported the key as missing. That lookup brings
    /// the cached configuration up to date.
    pub(crate) fn import_for_request(
        &self,
        authorizer: &dyn Authorize,
    ) -> Result<Option<Import>, AccessError> {
        let config = self.metadata().config();
        if config.buckets_with_document(IMPORT_DOCUMENT).is_empty() {
            return Ok(None);
        }
        Ok(self.import_for_bucket(authorizer.check(&config)?.id))
    }
}
