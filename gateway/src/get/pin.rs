//! Pins the version being read, without blocking garbage collection of other data that is deleted
//! during the read.
//!
//! A read ticket prevents the collection of all data that its metadata group has replaced or
//! deleted since the ticket was taken, and a client may read for hours. While the version is still
//! current, a new ticket protects it just as well, so the ticket is renewed periodically. Once the
//! version is replaced, the last ticket is kept for a bounded time.

use super::ObjectVersion;
use crate::gateway::Gateway;
use tenfour_metadata_client::api::IndexResponse;
use tenfour_metadata_client::{MetadataError, ReadTicket};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Keeps a version readable until dropped.
pub(super) struct VersionPin {
    /// Held here until the first bytes are delivered.
    ticket: Option<ReadTicket>,
    renewal_task: Option<JoinHandle<()>>,
}

impl VersionPin {
    pub(super) fn new(ticket: ReadTicket) -> Self {
        Self {
            ticket: Some(ticket),
            renewal_task: None,
        }
    }

    /// Called when data is delivered, since the client may be slow from then on. Starts renewing
    /// the ticket if more data remains to be read, and otherwise releases it.
    pub(super) fn start_renewal(
        &mut self,
        gateway: &Gateway,
        object: &ObjectVersion,
        has_more: bool,
    ) {
        if let Some(ticket) = self.ticket.take()
            && has_more
        {
            self.renewal_task = Some(tokio::spawn(renew_while_current(
                gateway.clone(),
                object.clone(),
                ticket,
            )));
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
            Ok(Some(new_ticket)) => ticket = new_ticket,
            Ok(None) => break,
            Err(error) => tracing::debug!(%error, "failed to renew a read ticket; will retry"),
        }
    }
    sleep(gateway.shared.replaced_read_timeout).await;
    tracing::info!(
        "time limit reached for reading a replaced or deleted object; releasing its data although \
         the read continues"
    );
    drop(ticket);
}

/// Returns a new ticket, if the version is still current as of that ticket.
async fn renew(
    gateway: &Gateway,
    object: &ObjectVersion,
) -> Result<Option<ReadTicket>, MetadataError> {
    let lease = gateway.lease();
    let (response, ticket) = gateway
        .single_flight
        .query(&lease, object.group, object.head_query())
        .await?;
    let is_current = matches!(
        response.response,
        IndexResponse::Object(Some(view)) if view.manifest.version == object.version_command
    );
    Ok(is_current.then_some(ticket))
}
