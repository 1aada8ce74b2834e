//! Connects the gateway to bucket replication, which `tenfour_remote` implements.

use crate::gateway::Gateway;
use std::sync::Arc;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_remote::replication::{self, AbortOnDrop, ReplicationHost};
use tenfour_types::{LeaseId, MetaGroupId};

impl Gateway {
    /// Starts bucket replication, which runs until the returned guard is dropped.
    pub fn start_replication(&self) -> AbortOnDrop {
        replication::start(Arc::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl ReplicationHost for Gateway {
    fn metadata(&self) -> &Metadata {
        Gateway::metadata(self)
    }

    fn lease_id(&self) -> LeaseId {
        self.lease().id()
    }

    async fn assigned_groups(&self) -> Result<Vec<MetaGroupId>, MetadataError> {
        Gateway::assigned_groups(self).await
    }
}
