//! Pins the version being read, without blocking garbage collection of other data that is deleted
//! during the read.
//!
//! A read ticket prevents the collection of all data that its metadata group has replaced or
//! deleted since the ticket was taken, and a client may read for hours. While the version is still
//! current, a new ticket protects it just as well, so the ticket is renewed periodically. Once the
//! version is replaced, the last ticket is kept for a bounded time.

use super::ObjectVersion;
use crate::gateway::Gateway;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_metadata_client::api::IndexResponse;
use tenfour_metadata_client::{MetadataError, ReadTicket};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Keeps a version readable until dropped.
pub(super) struct VersionPin {
    /// Held here until the first bytes are delivered.
    ticket: Option<ReadTicket>,
    renewal: Option<Renewal>,
}

struct Renewal {
    task: JoinHandle<()>,
    /// Set by the task before it releases a ticket.
    is_renewed: Arc<AtomicBool>,
}

impl VersionPin {
    pub(super) fn new(ticket: ReadTicket) -> Self {
        Self {
            ticket: Some(ticket),
            renewal: None,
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
            let is_renewed = Arc::<AtomicBool>::default();
            let task = tokio::spawn(renew_while_current(
                gateway.clone(),
                object.clone(),
                ticket,
                is_renewed.clone(),
            ));
            self.renewal = Some(Renewal { task, is_renewed });
        }
    }

    /// Whether the ticket was renewed since the last call. A new ticket pins only the data's current
    /// location, and the version may have been restriped since it was looked up.
    pub(super) fn take_renewed(&self) -> bool {
        self.renewal
            .as_ref()
            .is_some_and(|renewal| renewal.is_renewed.swap(false, Ordering::AcqRel))
    }
}

impl Drop for VersionPin {
    fn drop(&mut self) {
        if let Some(renewal) = &self.renewal {
            renewal.task.abort();
        }
    }
}

async fn renew_while_current(
    gateway: Gateway,
    object: ObjectVersion,
    mut ticket: ReadTicket,
    is_renewed: Arc<AtomicBool>,
) {
    loop {
        sleep(gateway.shared.read_renewal_interval).await;
        match renew(&gateway, &object).await {
            Ok(Some(new_ticket)) => {
                is_renewed.store(true, Ordering::Release);
                ticket = new_ticket;
            }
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
