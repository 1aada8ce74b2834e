//! Functions for operators: the status of the metadata replicas, and Raft membership changes.

use crate::client::{GroupStatus, Metadata, MetadataError, MetadataStatus, ReplicaStatus};
use crate::net::{
    Frame, FrameKind, Link, LinkError, METRICS_REQUEST_BODY, MembersRequest, postcard_encoder,
};
use futures::future::{BoxFuture, join_all};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::level::HOST_NAMES_LEVEL;
use tenfour_types::metrics::ReplicaMetrics;
use tenfour_types::{HostPort, MetaGroupId, Scaled};

/// Timeout of a status request.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial delay before polling a lagging voter again. The delay doubles after each poll.
const LAG_POLL_INITIAL_BACKOFF: Duration = Duration::from_millis(8);
/// Timeout for connecting to a replica in order to learn its id.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request for a table digest. It is long, because the replica reads all of the
/// group's tables.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Time allowed for a new replica to catch up in one group. After a timeout, the caller must retry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a group's full memtables have been waiting to be flushed to disk on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlushWait {
    pub replica_id: u64,
    pub group: MetaGroupId,
    pub duration: Duration,
}

impl Metadata {
    /// Fetches the status of all known replicas concurrently. If a voter lags behind its leader's
    /// applied index, waits up to a second for it to catch up.
    #[inline(never)]
    pub fn status(&self) -> BoxFuture<'_, Result<MetadataStatus, MetadataError>> {
        Box::pin(async move {
            let deadline = Instant::now() + STATUS_TIMEOUT.scaled();
            let initial_links = self.inner.router.links();
            let fetch_status =
                async |link: &Link| (link.address().clone(), fetch_replica_status(link).await);
            let fetch_status_and_discover = async |link: &Link| {
                futures::join!(fetch_status(link), self.discover_replicas_from(link)).0
            };
            let mut responses = join_all(
                initial_links
                    .iter()
                    .map(|link| fetch_status_and_discover(link)),
            )
            .await;
            let links = self.inner.router.links();
            // Also query the replicas that were just discovered.
            let discovered_links = links.iter().filter(|link| {
                !initial_links
                    .iter()
                    .any(|initial_link| Arc::ptr_eq(initial_link, link))
            });
            responses.extend(join_all(discovered_links.map(|link| fetch_status(link))).await);
            let mut status = MetadataStatus {
                replicas: Vec::new(),
                unreachable_addresses: Vec::new(),
            };
            for (address, response) in responses {
                match response {
                    Some(replica_status) => status.replicas.push((address, replica_status)),
                    None => status.unreachable_addresses.push(address),
                }
            }
            // Ignore configured addresses that no longer belong to a member.
            let member_addresses = self.inner.replica_set_sender.borrow().addresses.clone();
            status.unreachable_addresses.retain(|address| {
                member_addresses.is_empty()
                    || member_addresses
                        .values()
                        .any(|member_address| member_address == address)
            });
            status
                .replicas
                .sort_by_key(|(_, replica_status)| replica_status.replica_id);
            if status.replicas.is_empty() {
                let addresses = status.unreachable_addresses.iter().map(ToString::to_string);
                return Err(MetadataError::Unavailable(format!(
                    "no replica responds at {}",
                    Vec::from_iter(addresses).join(", ")
                )));
            }
            let catch_up_targets = status.applied_index_and_voters_by_group();
            let catch_up_futures =
                status
                    .replicas
                    .iter_mut()
                    .filter_map(|(address, replica_status)| {
                        let link = links.iter().find(|link| *link.address() == *address)?;
                        Some(wait_for_catch_up(
                            link,
                            replica_status,
                            &catch_up_targets,
                            deadline,
                        ))
                    });
            join_all(catch_up_futures.collect::<Vec<_>>()).await;
            Ok(status)
        })
    }

    /// Returns how long full memtables have been waiting to be flushed, on each replica that
    /// reports this. Replicas sample the wait periodically, and it is normally near zero. A long
    /// wait means that flushing has stalled, and that the replica's memory and disk are filling up.
    pub async fn flush_waits(&self) -> Vec<FlushWait> {
        let links = self.inner.router.links();
        // Any non-empty request body makes the replica append the flush waits to its status.
        let response_futures = links.iter().map(|link| async move {
            let response: Option<(ReplicaStatus, Vec<(MetaGroupId, Duration)>)> =
                query_replica(link, FrameKind::Status, 0, &true, STATUS_TIMEOUT.scaled()).await;
            response
        });
        // Deduplicate replicas that have several addresses.
        let mut unique_waits = BTreeMap::new();
        for (status, group_waits) in join_all(response_futures).await.into_iter().flatten() {
            unique_waits.extend(
                group_waits
                    .into_iter()
                    .map(|(group, duration)| ((status.replica_id, group), duration)),
            );
        }
        unique_waits
            .into_iter()
            .map(|((replica_id, group), duration)| FlushWait {
                replica_id,
                group,
                duration,
            })
            .collect()
    }

    /// Returns the latency metrics of the replicas that respond, keyed by replica id.
    pub async fn replica_metrics(&self) -> BTreeMap<u64, ReplicaMetrics> {
        let links = self.inner.router.links();
        let response_futures = links.iter().map(|link| async move {
            let response = query_replica_undecoded(
                link,
                FrameKind::Status,
                0,
                &METRICS_REQUEST_BODY,
                STATUS_TIMEOUT.scaled(),
            )
            .await?;
            // A replica of an older release responds with a different type. Decoding then fails,
            // and the replica is omitted.
            response.decode::<(u64, ReplicaMetrics)>()
        });
        // The map deduplicates replicas that have several addresses.
        join_all(response_futures)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Asks every replica for a digest of the group's tables. Returns the address, applied index
    /// and digest of each replica that responds.
    ///
    /// Replicas at the same applied index must have equal digests. Each replica reads all its rows
    /// to compute the digest.
    pub async fn table_digests(&self, group: MetaGroupId) -> Vec<(HostPort, u64, [u8; 16])> {
        let links = self.inner.router.links();
        let response_futures = links.iter().map(|link| async move {
            let (applied_index, digest) = query_replica(
                link,
                FrameKind::Digest,
                group.0,
                &(),
                DIGEST_TIMEOUT.scaled(),
            )
            .await?;
            Some((link.address().clone(), applied_index, digest))
        });
        join_all(response_futures)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Returns the id of the replica at an address, whether or not it is a member.
    pub async fn replica_id_at(&self, address: impl Into<HostPort>) -> Result<u64, MetadataError> {
        let address = address.into();
        let link = self.inner.router.new_link_to(&address);
        let unavailable_error = |reason: String| MetadataError::Unavailable(reason);
        match tokio::time::timeout(HANDSHAKE_TIMEOUT.scaled(), link.get_or_connect()).await {
            Ok(Ok(connection)) => Ok(connection.replica_id),
            Ok(Err(LinkError::WrongPeer(_, reason))) => Err(MetadataError::ClusterMismatch(reason)),
            Ok(Err(error)) => Err(unavailable_error(error.to_string())),
            Err(_) => Err(unavailable_error(format!(
                "the metadata replica at {address} did not respond"
            ))),
        }
    }

    /// Adds a replica to all groups as a learner, and waits until it has caught up. The replica
    /// must be running with an empty directory and an unused id. Idempotent.
    pub async fn add_replica(
        &self,
        replica_id: u64,
        address: impl Into<HostPort>,
    ) -> Result<(), MetadataError> {
        let address = address.into();
        let mut next_group = Some(MetaGroupId(0));
        while let Some(group) = next_group {
            self.add_learner_to_groups(replica_id, address.clone(), &[group])
                .await?;
            next_group = self.next_group_after(group).await?;
        }
        Ok(())
    }

    /// Like [`Metadata::add_replica`], but only for the given groups.
    pub(super) async fn add_learner_to_groups(
        &self,
        replica_id: u64,
        address: HostPort,
        groups: &[MetaGroupId],
    ) -> Result<(), MetadataError> {
        let request = match address {
            HostPort::Ip(address) => MembersRequest::AddLearner {
                id: replica_id,
                address,
            },
            address @ HostPort::Name(_) if self.level() >= HOST_NAMES_LEVEL => {
                MembersRequest::AddLearnerByName {
                    id: replica_id,
                    address,
                }
            }
            HostPort::Name(name) => {
                let unavailable_error = |reason: String| MetadataError::Unavailable(reason);
                let resolved_addresses = tenfour_rdma::resolve(&name)
                    .await
                    .map_err(|error| unavailable_error(error.to_string()))?;
                let address = *resolved_addresses.first().ok_or_else(|| {
                    unavailable_error(format!("{name} does not resolve to any address"))
                })?;
                MembersRequest::AddLearner {
                    id: replica_id,
                    address,
                }
            }
        };
        for group in groups {
            self.change_members(*group, &request).await?;
        }
        Ok(())
    }

    /// Promotes a learner to voter and removes another replica, in every metadata group. Each group
    /// does both in a single membership change. Once this returns, the removed replica can be shut
    /// down. Idempotent.
    pub async fn change_voters(
        &self,
        added_voter_id: Option<u64>,
        removed_replica_id: Option<u64>,
    ) -> Result<(), MetadataError> {
        let mut next_group = Some(MetaGroupId(0));
        while let Some(group) = next_group {
            let request = MembersRequest::ChangeVoters {
                added_voter: added_voter_id,
                removed_replica: removed_replica_id,
            };
            self.change_members(group, &request).await?;
            next_group = self.next_group_after(group).await?;
        }
        Ok(())
    }

    /// Lets a replica that lost its database rejoin a group under the new id `replica_id`. The new
    /// id replaces the old member that has the same address. Idempotent.
    pub async fn rejoin_group(
        &self,
        group: MetaGroupId,
        replica_id: u64,
    ) -> Result<(), MetadataError> {
        self.change_members(group, &MembersRequest::Rejoin { id: replica_id })
            .await
    }

    /// Returns the group with the next higher id. Used to apply a membership change to every group
    /// in turn.
    ///
    /// If `group` is the last known group, refreshes the list of groups first. A concurrent group
    /// split may have created another group, which still has the old members. Groups created after
    /// the refresh inherit the new members from their parent group.
    pub(super) async fn next_group_after(
        &self,
        group: MetaGroupId,
    ) -> Result<Option<MetaGroupId>, MetadataError> {
        let next_group = || {
            self.index_groups()
                .into_iter()
                .find(|candidate_group| *candidate_group > group)
        };
        if next_group().is_none() {
            self.refresh_config().await?;
        }
        Ok(next_group())
    }

    #[inline(never)]
    pub(super) fn change_members<'a>(
        &'a self,
        group: MetaGroupId,
        request: &'a MembersRequest,
    ) -> BoxFuture<'a, Result<(), MetadataError>> {
        Box::pin(async move {
            let timeout_error = MetadataError::OutcomeUnknown;
            self.inner
                .router
                .send_to_leader(
                    FrameKind::Members,
                    group,
                    request,
                    CATCH_UP_TIMEOUT.scaled(),
                    timeout_error,
                )
                .await
        })
    }
}

/// Waits for a lagging replica to catch up, so that normal lag is not reported as a problem. Under
/// load, every follower is a few entries behind. Only a follower that stays behind is unfit to take
/// over as leader.
///
/// `catch_up_targets` maps each group to the applied index of its leader and the ids of its
/// voters. This function polls until the replica has reached that index in every group where it
/// votes, or until `deadline`. A lagging replica is polled at least once. Each poll updates the log
/// indexes of the lagging groups in `replica_status`.
async fn wait_for_catch_up(
    replica_link: &Link,
    replica_status: &mut ReplicaStatus,
    catch_up_targets: &BTreeMap<MetaGroupId, (u64, Vec<u64>)>,
    deadline: Instant,
) {
    let replica_id = replica_status.replica_id;
    let mut backoff = LAG_POLL_INITIAL_BACKOFF.scaled();
    let is_lagging = |group_status: &GroupStatus| {
        catch_up_targets
            .get(&group_status.group)
            .is_some_and(|(leader_applied_index, voters)| {
                voters.contains(&replica_id) && group_status.applied_index < *leader_applied_index
            })
    };
    while replica_status.groups.iter().any(is_lagging) {
        tokio::time::sleep(backoff.min(deadline.saturating_duration_since(Instant::now()))).await;
        let Some(refreshed_status) = fetch_replica_status(replica_link)
            .await
            .filter(|status| status.replica_id == replica_id)
        else {
            return;
        };
        for group_status in replica_status
            .groups
            .iter_mut()
            .filter(|group_status| is_lagging(group_status))
        {
            if let Some(refreshed_group_status) = refreshed_status
                .groups
                .iter()
                .find(|candidate| candidate.group == group_status.group)
            {
                (group_status.last_log_index, group_status.applied_index) = (
                    refreshed_group_status.last_log_index,
                    refreshed_group_status.applied_index,
                );
            }
        }
        if Instant::now() >= deadline {
            return;
        }
        backoff *= 2;
    }
}

async fn fetch_replica_status(link: &Link) -> Option<ReplicaStatus> {
    query_replica(link, FrameKind::Status, 0, &(), STATUS_TIMEOUT.scaled()).await
}

/// Queries one replica, whether or not it is a leader.
pub(super) async fn query_replica<T: DeserializeOwned>(
    link: &Link,
    kind: FrameKind,
    group_id: u16,
    request: &impl Serialize,
    timeout: Duration,
) -> Option<T> {
    query_replica_undecoded(link, kind, group_id, request, timeout)
        .await?
        .decode()
}

async fn query_replica_undecoded(
    link: &Link,
    kind: FrameKind,
    group_id: u16,
    request: &impl Serialize,
    timeout: Duration,
) -> Option<Frame> {
    let encode_request = postcard_encoder(request);
    let response_future = async {
        link.get_or_connect()
            .await
            .ok()?
            .request_with_timeout(timeout, kind, group_id, encode_request)
            .await
            .ok()
    };
    let response = tokio::time::timeout(timeout, response_future)
        .await
        .ok()??;
    (response.kind == FrameKind::Success).then_some(response)
}
