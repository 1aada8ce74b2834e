//! Connects the gateway to bucket replication, which `tenfour_remote` implements.

use crate::gateway::Gateway;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_remote::replication::ReplicationHost;
use tenfour_types::{LeaseId, MetaGroupId};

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
