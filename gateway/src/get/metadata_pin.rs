//! Protects an overwritten or deleted object version from garbage collection, with a pin stored in
//! its metadata group.
//!
//! Ordinary reads are protected by a read ticket instead, which the gateway holds in memory. A
//! ticket needs no commit, but it also delays the collection of unrelated data. A pin affects only
//! its version, but costs one commit to add and one to remove.

use super::version::ObjectVersion;
use crate::gateway::Gateway;
use std::time::Duration;
use tenfour_metadata_client::api::{Envelope, IndexCommand};
use tenfour_metadata_client::{Lease, MetadataError};
use tenfour_types::{CommandId, MetaGroupId, Scaled as _};
use tokio::sync::oneshot;
use tokio::time::sleep;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a replaced version readable until this value is dropped, or until the gateway's lease from
/// the metadata service ends.
pub(super) struct MetadataPin {
    _unpin_sender: oneshot::Sender<()>,
}

impl MetadataPin {
    /// The caller must hold a read ticket for the version. Returns `None` if the cluster's feature
    /// level is too low for pins, or the version's data was already freed.
    pub(super) async fn acquire(gateway: &Gateway, object_version: &ObjectVersion) -> Option<Self> {
        let (pin_sender, pin_receiver) = oneshot::channel();
        // Use a separate task, so that the pin is removed even if the caller is cancelled during
        // the commit.
        tokio::spawn(pin_until_dropped(
            gateway.clone(),
            object_version.clone(),
            pin_sender,
        ));
        pin_receiver.await.ok()
    }
}

async fn pin_until_dropped(
    gateway: Gateway,
    object_version: ObjectVersion,
    pin_sender: oneshot::Sender<MetadataPin>,
) {
    let lease = gateway.lease();
    let group_id = object_version.group_id;
    let Some(pin_command_id) =
        commit_with_retry(&gateway, &lease, group_id, object_version.pin_command()).await
    else {
        return;
    };
    let (unpin_sender, unpin_receiver) = oneshot::channel();
    drop(pin_sender.send(MetadataPin {
        _unpin_sender: unpin_sender,
    }));
    let _ = unpin_receiver.await;
    commit_with_retry(
        &gateway,
        &lease,
        group_id,
        object_version.unpin_command(pin_command_id),
    )
    .await;
}

/// Resends a command until it gets a reply or the gateway's lease ends. Returns the command's id if
/// the command succeeded.
async fn commit_with_retry(
    gateway: &Gateway,
    lease: &Lease,
    group_id: MetaGroupId,
    command: IndexCommand,
) -> Option<CommandId> {
    let _permit = gateway.state.pin_commit_permits.acquire().await.ok()?;
    let command_ticket = lease.allocate_command();
    let envelope = Envelope::internal(command_ticket.id(), command);
    while !lease.is_ended() {
        match gateway.metadata().commit(group_id, envelope.clone()).await {
            Ok(reply) => {
                command_ticket.mark_decided();
                return reply.is_ok().then_some(envelope.id);
            }
            Err(MetadataError::FeatureLevelTooLow { .. }) => break,
            Err(error) => tracing::debug!(%error, "failed to pin or unpin a version; will retry"),
        }
        sleep(RETRY_INTERVAL.scaled()).await;
    }
    command_ticket.abandon();
    None
}
