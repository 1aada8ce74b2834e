//! Keeps the version that somebody reads readable, without all that is deleted meanwhile.
//!
//! A ticket holds back whatever its metadata group has replaced or deleted since it was taken, and a client may take hours. As long as
//! the version is the object's current one, a new ticket holds it as well as the old one does. Once it was replaced it has the
//! ticket from before that, for a bounded time.

use super::ObjectVersion;
use crate::gateway::Gateway;
use tenfour_metadata_client::api::IndexResponse;
use tenfour_metadata_client::{MetadataError, ReadTicket};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Ends when it is dropped.
pub(super) struct VersionPin {
    /// Until the first bytes leave.
    ticket: Option<ReadTicket>,
    renewal_task: Option<JoinHandle<()>>,
}

impl VersionPin {
    pub(super) fn new(ticket: ReadTicket) -> Self {
        Self { ticket: Some(ticket), renewal_task: None }
    }

    /// Bytes leave, and whoever takes them may take long. `more`: others are still to be read.
    pub(super) fn start_renewal(&mut self, gateway: &Gateway, object: &ObjectVersion, has_more: bool) {
        if let Some(ticket) = self.ticket.take()
            && has_more
        {
            self.renewal_task =
                Some(tokio::spawn(renew_while_current(gateway.clone(), object.clone(), ticket)));
        }
    }
}

impl Drop for VersionPin {
    fn drop(&mut self) {
        if let Some(renewal_task) = &self.renewal_task {
            renewal_task.abort();
        }
    }
}

async fn renew_while_current(gateway: Gateway, object: ObjectVersion, mut ticket: ReadTicket) {
    loop {
        sleep(gateway.shared.read_renewal_interval).await;
        match renew(&gateway, &object).await {
            Ok(Some(newer)) => ticket = newer,
            Ok(None) => break,
            Err(error) => tracing::debug!(%error, "failed to renew a read ticket; will retry"),
        }
    }
    sleep(gateway.shared.replaced_read_max).await;
    tracing::info!(
        "time limit reached for reading a replaced or deleted object; releasing its data although the read continues"
    );
    drop(ticket);
}

/// Another ticket, if the version is still the current one as of that.
async fn renew(gateway: &Gateway, object: &ObjectVersion) -> Result<Option<ReadTicket>, MetadataError> {
    let lease = gateway.lease();
    let (response, ticket) = gateway.single_flight.query(&lease, object.group, object.head_query()).await?;
    let is_current = matches!(
        response.response,
        IndexResponse::Object(Some(view)) if view.manifest.version == object.version
    );
    Ok(is_current.then_some(ticket))
}
