//! Pins the version being read, without blocking garbage collection of other data that is deleted
//! during the read.
//!
//! A read ticket prevents the garbage collection of all data that the ticket's metadata group has
//! replaced or deleted since the ticket was taken. A client may read for hours, so one ticket could
//! keep a lot of garbage from being collected. The ticket is therefore periodically exchanged for a
//! new one, which is safe as long as the version is still current. Once the version is replaced,
//! the last ticket is kept for a limited time.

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
    /// The initial ticket, held here until the first bytes are delivered.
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

    /// Starts renewing the ticket if more data remains to be read, and otherwise releases the
    /// ticket. Called when data is delivered, because from that point a slow client can prolong the
    /// read.
    pub(super) fn start_renewal(
        &mut self,
        gateway: &Gateway,
        object: &ObjectVersion,
        has_more_data: bool,
    ) {
        if let Some(ticket) = self.ticket.take()
            && has_more_data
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
        match renew_ticket(&gateway, &object).await {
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
        "time limit reached for reading a replaced or deleted object; its data may be garbage collected although \
         the read continues"
    );
    drop(ticket);
}

/// Takes a new ticket. Returns `None` if the version has already been replaced or deleted.
async fn renew_ticket(
    gateway: &Gateway,
    object_version: &ObjectVersion,
) -> Result<Option<ReadTicket>, MetadataError> {
    let lease = gateway.lease();
    let (response, ticket) = gateway
        .single_flight
        .query(
            &lease,
            object_version.group,
            object_version.manifest_query(),
        )
        .await?;
    let is_current = matches!(
        response.response,
        IndexResponse::Object(Some(view)) if view.manifest.version == object_version.version_command_id
    );
    Ok(is_current.then_some(ticket))
}
