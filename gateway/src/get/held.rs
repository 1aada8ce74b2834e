//! Keeps the version that somebody reads readable, without all that is deleted meanwhile.
//!
//! A ticket holds back whatever its metadata group has replaced or deleted since it was taken, and a client may take hours. As long as
//! the version is the object's current one, a new ticket holds it as well as the old one does. Once it was replaced it has the
//! ticket from before that, for a bounded time.

use super::ObjectVersion;
use crate::gateway::Gateway;
use tenfour_metadata_client::api::IndexAnswer;
use tenfour_metadata_client::{MetadataError, ReadTicket};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Ends when it is dropped.
pub(super) struct Held {
    /// Until the first bytes leave.
    ticket: Option<ReadTicket>,
    keeping: Option<JoinHandle<()>>,
}

impl Held {
    pub(super) fn new(ticket: ReadTicket) -> Self {
        Self { ticket: Some(ticket), keeping: None }
    }

    /// Bytes leave, and whoever takes them may take long. `more`: others are still to be read.
    pub(super) fn keep(&mut self, gateway: &Gateway, place: &ObjectVersion, more: bool) {
        if let Some(ticket) = self.ticket.take()
            && more
        {
            self.keeping = Some(tokio::spawn(keep_current(gateway.clone(), place.clone(), ticket)));
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(keeping) = &self.keeping {
            keeping.abort();
        }
    }
}

async fn keep_current(gateway: Gateway, place: ObjectVersion, mut ticket: ReadTicket) {
    loop {
        sleep(gateway.shared.read_renewed_every).await;
        match renew(&gateway, &place).await {
            Ok(Some(newer)) => ticket = newer,
            Ok(None) => break,
            Err(error) => tracing::debug!(%error, "a read's ticket is renewed later"),
        }
    }
    sleep(gateway.shared.replaced_read_max).await;
    tracing::info!("an object that was replaced or deleted is still being read: it is let go all the same");
    drop(ticket);
}

/// Another ticket, if the version is still the current one as of that.
async fn renew(gateway: &Gateway, place: &ObjectVersion) -> Result<Option<ReadTicket>, MetadataError> {
    let lease = gateway.lease();
    let (answer, ticket) = gateway.single_flight.query(&lease, place.group, place.head()).await?;
    let is_current = matches!(
        answer.answer,
        IndexAnswer::Object(Some(view)) if view.manifest.version == place.version
    );
    Ok(is_current.then_some(ticket))
}
