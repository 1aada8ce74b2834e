//! Sends commands and queries to a metadata group, which is one Raft group of the metadata service.
//!
//! The gateway authorizes each request against its cached configuration of buckets and users. If
//! the group has a newer configuration, the request must be authorized again before it takes
//! effect.
//!
//! Once sent, a command runs in its own task, so its outcome is processed even if the client
//! disconnects.
//!
//! The gateway allocates command ids and stripe ids under a lease from the metadata service. Each
//! command or stripe in flight has a ticket, which is a handle that records its outcome.
//!
//! A command is decided once it is known to have been applied or rejected. The lease's watermark is
//! the id below which all commands are decided.
//!
//! Invariant: a ticket is marked as decided only after the reply has arrived. If a command's
//! outcome is unknown, its ticket stays open until `PendingCommand::resolve_outcome` has determined
//! the result. Until then, the watermark cannot advance past the command.

use crate::failpoints;
use crate::gateway::Gateway;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::index::{
    IndexSuccess, TOMBSTONES_DOCUMENT, VersionedIndexResponse,
};
use tenfour_metadata_client::api::{
    Config, Envelope, IndexCommand, IndexQuery, IndexRejection, IndexReply, IndexResponse,
};
use tenfour_metadata_client::{CommandTicket, MetadataError, ReadTicket, StripeTicket};
use tenfour_ops::transfer::{AccessError, Authorize, AuthorizedBucket};
use tenfour_ops::{OpError, replication, trace};
use tenfour_remote::import::ImportPrerequisite;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{
    BucketId, CommandId, ConfigVersion, MetaGroupId, ObjectKey, Scaled as _, UploadId,
};
use thiserror::Error;
use tokio::time::sleep;

/// Maximum number of attempts of a command or query. A new attempt is needed only in these cases:
///
/// - Buckets or users changed concurrently.
/// - The metadata group had used up its share of the bucket's quota.
/// - The key first had to be imported from another store.
const ATTEMPTS_MAX: usize = 8;
/// Delay before the [`failpoints::COMMITTING`] failpoint fires, so that the commit can reach the
/// metadata service.
const COMMITTING_FAILPOINT_DELAY: Duration = Duration::from_millis(2);
/// Interval between attempts to resolve a command's unknown outcome.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Why a commit failed. Every variant except `OutcomeUnknown` means that nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommitError {
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The metadata group rejected the command.
    #[error(transparent)]
    Rejected(IndexRejection),
    /// The metadata service is unreachable.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
    /// No reply arrived. The command was applied either completely or not at all.
    #[error("the outcome of the commit is unknown: timed out waiting for the metadata service")]
    OutcomeUnknown,
}

impl CommitError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Metadata(_) | Self::OutcomeUnknown => true,
            Self::Rejected(error) => {
                matches!(
                    error,
                    IndexRejection::StaleEpoch { .. }
                        | IndexRejection::StaleConfig { .. }
                        | IndexRejection::LeaseEnded
                )
            }
            Self::Access(_) => false,
        }
    }
}

/// Error of a query to a metadata group.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum QueryError {
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The metadata service is unreachable.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
}

impl QueryError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Metadata(_))
    }
}

/// The configuration version that authorized a request, and the request's bucket.
#[derive(Clone)]
pub(crate) struct Authorization {
    pub(crate) config_version: ConfigVersion,
    pub(crate) bucket: AuthorizedBucket,
}

impl Gateway {
    /// Commits one command to the metadata group that owns `key`. If the authorization turns out to
    /// be stale, `build_command` is called again with a new command id.
    pub async fn commit<F>(
        &self,
        authorizer: &dyn Authorize,
        key: &ObjectKey,
        build_command: F,
    ) -> Result<IndexSuccess, CommitError>
    where
        F: Fn(&AuthorizedBucket, CommandId) -> IndexCommand + Send + Sync,
    {
        let authorization = self.authorize(authorizer).await?;
        self.commit_with_stripes(
            authorizer,
            authorization,
            key,
            None,
            Vec::new(),
            build_command,
        )
        .await
        .map(|(_, success)| success)
    }

    /// Like `commit`, for a command that references stripes that are already written. Fails with
    /// `NoSuchBucket` if the bucket's id differs from `expected_bucket_id`, which means that the
    /// bucket was deleted and recreated.
    pub(crate) async fn commit_with_stripes<F>(
        &self,
        authorizer: &dyn Authorize,
        mut authorization: Authorization,
        key: &ObjectKey,
        expected_bucket_id: Option<BucketId>,
        mut stripe_tickets: Vec<StripeTicket>,
        build_command: F,
    ) -> Result<(CommandId, IndexSuccess), CommitError>
    where
        F: Fn(&AuthorizedBucket, CommandId) -> IndexCommand + Send + Sync,
    {
        // If the bucket is being imported from another store, the key may have to be prepared
        // before the command runs. Preparation either imports the key's versions, or adds a
        // tombstone that prevents their later import. This variable holds the configuration version
        // under which the key was last prepared.
        let mut import_prepared_config_version = None;
        for _ in 0..ATTEMPTS_MAX {
            if expected_bucket_id.is_some_and(|bucket_id| bucket_id != authorization.bucket.id) {
                return Err(AccessError::NoSuchBucket.into());
            }
            let command_ticket = self.lease().allocate_command();
            let command_id = command_ticket.id();
            let command = build_command(&authorization.bucket, command_id);
            if import_prepared_config_version != Some(authorization.config_version)
                && let Some(prerequisite) = ImportPrerequisite::for_command(&command)
                && authorization
                    .bucket
                    .settings
                    .documents
                    .contains_key(TOMBSTONES_DOCUMENT)
            {
                command_ticket.abandon();
                if let Some(import) = self.import_for_bucket(authorization.bucket.id) {
                    Box::pin(import.satisfy_prerequisite(key, prerequisite)).await?;
                }
                prerequisite
                    .add_tombstone_if_needed(self, authorizer, key)
                    .await?;
                import_prepared_config_version = Some(authorization.config_version);
                continue;
            }
            let command = replication::apply_replication_rules(
                command,
                &authorization.bucket.settings,
                self.metadata().level(),
            );
            let group_id = self.metadata().group_of(authorization.bucket.id, key);
            let envelope = Envelope {
                id: command_id,
                config_version: authorization.config_version,
                command,
            };
            let bucket_and_key = (authorization.bucket.id, key.clone());
            let pending_command = PendingCommand {
                gateway: self.clone(),
                group_id,
                bucket_and_key,
                command_ticket,
                stripe_tickets,
            };
            match pending_command.send_in_own_task(envelope).await {
                (Ok(success), _) => return Ok((command_id, success)),
                (
                    Err(CommitError::Rejected(IndexRejection::StaleConfig { current })),
                    returned_tickets,
                ) => {
                    stripe_tickets = returned_tickets;
                    authorization = self.reauthorize(authorizer, current).await?;
                }
                (
                    Err(CommitError::Rejected(IndexRejection::QuotaExceeded(shortfall))),
                    returned_tickets,
                ) => {
                    stripe_tickets = returned_tickets;
                    self.rebalance_quota(&authorization.bucket, group_id, shortfall)
                        .await?;
                }
                (Err(error), _) => return Err(error),
            }
        }
        Err(CommitError::Metadata(
            "the commit ran out of retries: too many concurrent changes to buckets and users"
                .to_owned(),
        ))
    }

    /// Queries a metadata group. If the response shows that the group has a newer configuration,
    /// this method authorizes the request again before it returns.
    pub async fn query_group<F>(
        &self,
        authorizer: &dyn Authorize,
        build_query: F,
    ) -> Result<IndexResponse, QueryError>
    where
        F: Fn(&AuthorizedBucket) -> (MetaGroupId, IndexQuery) + Send + Sync,
    {
        self.query_with_ticket(authorizer, build_query)
            .await
            .map(|(_, response, _)| response.response)
    }

    /// Like `query_group`, but also returns the authorization and a read ticket. Holding the ticket
    /// prevents the stripes named in the response from being freed.
    pub(crate) async fn query_with_ticket<F>(
        &self,
        authorizer: &dyn Authorize,
        build_query: F,
    ) -> Result<(Authorization, VersionedIndexResponse, ReadTicket), QueryError>
    where
        F: Fn(&AuthorizedBucket) -> (MetaGroupId, IndexQuery) + Send + Sync,
    {
        let to_query_error = |error: MetadataError| QueryError::Metadata(error.to_string());
        let mut authorization = self.authorize(authorizer).await?;
        for _ in 0..ATTEMPTS_MAX {
            let (group_id, query) = build_query(&authorization.bucket);
            let result = self
                .single_flight
                .query(&self.lease(), group_id, query)
                .await;
            let (response, read_ticket) = result.map_err(to_query_error)?;
            if response.config_version <= authorization.config_version
                || is_planted(Bug::StalePermissions)
            {
                return Ok((authorization, response, read_ticket));
            }
            let bucket_id = authorization.bucket.id;
            authorization = self
                .reauthorize(authorizer, response.config_version)
                .await?;
            // The query identified the bucket by id, so the response is still valid unless the
            // bucket was recreated with a new id.
            if authorization.bucket.id == bucket_id
                && response.config_version <= authorization.config_version
            {
                return Ok((authorization, response, read_ticket));
            }
        }
        Err(QueryError::Metadata(
            "the query ran out of retries: too many concurrent changes to buckets and users"
                .to_owned(),
        ))
    }

    /// Authorizes against the cached configuration. If that fails, refreshes the configuration and
    /// tries again.
    pub(crate) async fn authorize(
        &self,
        authorizer: &dyn Authorize,
    ) -> Result<Authorization, QueryError> {
        match check_authorization(authorizer, &self.metadata().config()) {
            Ok(authorization) => Ok(authorization),
            Err(_) => self.reauthorize(authorizer, ConfigVersion(0)).await,
        }
    }

    /// Authorizes against a configuration whose version is at least `min_version`. Refreshes the
    /// cached configuration first if it is older, or if `min_version` is 0.
    async fn reauthorize(
        &self,
        authorizer: &dyn Authorize,
        min_version: ConfigVersion,
    ) -> Result<Authorization, QueryError> {
        let mut config = self.metadata().config();
        if min_version == ConfigVersion(0) || config.version < min_version {
            let refresh_result = self.metadata().refresh_config().await;
            config = refresh_result.map_err(|error| QueryError::Metadata(error.to_string()))?;
        }
        Ok(check_authorization(authorizer, &config)?)
    }
}

fn check_authorization(
    authorizer: &dyn Authorize,
    config: &Arc<Config>,
) -> Result<Authorization, AccessError> {
    Ok(Authorization {
        config_version: config.version,
        bucket: AuthorizedBucket::new(authorizer.check(config)?, config)
            .with_requester_details(authorizer, config),
    })
}

/// A command in flight, with the tickets in which its outcome must be recorded.
struct PendingCommand {
    gateway: Gateway,
    group_id: MetaGroupId,
    bucket_and_key: (BucketId, ObjectKey),
    command_ticket: CommandTicket,
    stripe_tickets: Vec<StripeTicket>,
}

impl PendingCommand {
    /// Runs the command in its own task. If the command is rejected for a reason that allows a
    /// retry, also returns the stripe tickets for the next attempt.
    async fn send_in_own_task(
        self,
        envelope: Envelope<IndexCommand>,
    ) -> (Result<IndexSuccess, CommitError>, Vec<StripeTicket>) {
        match trace::with_span("commit", tokio::spawn(self.send(envelope))).await {
            Ok(result) => result,
            // The task panicked or the runtime is shutting down, so the tickets were dropped
            // without an outcome.
            Err(_) => (Err(CommitError::OutcomeUnknown), Vec::new()),
        }
    }

    async fn send(
        mut self,
        envelope: Envelope<IndexCommand>,
    ) -> (Result<IndexSuccess, CommitError>, Vec<StripeTicket>) {
        self.stripe_tickets
            .iter_mut()
            .for_each(StripeTicket::mark_commit_sent);
        let gateway = &self.gateway;
        let commit_future = gateway
            .counters()
            .commit
            .time_future(gateway.metadata().commit(self.group_id, envelope));
        let reply = if failpoints::is_armed(failpoints::COMMITTING) {
            run_with_failpoint(commit_future).await
        } else {
            commit_future.await
        };
        self.handle_reply(reply)
    }

    /// Records the outcome in the command's ticket and in the stripe tickets.
    fn handle_reply(
        mut self,
        reply: Result<IndexReply, MetadataError>,
    ) -> (Result<IndexSuccess, CommitError>, Vec<StripeTicket>) {
        match reply {
            Ok(Ok(success)) => {
                self.command_ticket.mark_decided();
                self.stripe_tickets
                    .into_iter()
                    .for_each(StripeTicket::mark_committed);
                (Ok(success), Vec::new())
            }
            // The outcome is unknown despite the rejection. The command may have been sent more
            // than once, and an earlier send may have been applied before the lease ended.
            Ok(Err(IndexRejection::LeaseEnded)) => {
                self.gateway
                    .state
                    .replace_ended_lease(self.command_ticket.id().lease);
                (Err(CommitError::OutcomeUnknown), Vec::new())
            }
            Ok(Err(
                rejection @ (IndexRejection::StaleConfig { .. } | IndexRejection::QuotaExceeded(_)),
            )) => {
                self.command_ticket.mark_decided();
                // Record the rejection in the stripe tickets here, because the caller may have been
                // cancelled. The caller can reuse the tickets for a retry. If it drops them
                // instead, their stripes are abandoned.
                self.stripe_tickets
                    .iter_mut()
                    .for_each(StripeTicket::mark_commit_rejected);
                (Err(CommitError::Rejected(rejection)), self.stripe_tickets)
            }
            Ok(Err(rejection)) => {
                self.command_ticket.mark_decided();
                self.stripe_tickets
                    .into_iter()
                    .for_each(StripeTicket::abandon);
                (Err(CommitError::Rejected(rejection)), Vec::new())
            }
            Err(MetadataError::OutcomeUnknown) => {
                tokio::spawn(self.resolve_outcome());
                (Err(CommitError::OutcomeUnknown), Vec::new())
            }
            Err(error) => {
                self.command_ticket.abandon();
                self.stripe_tickets
                    .into_iter()
                    .for_each(StripeTicket::abandon);
                (Err(CommitError::Metadata(error.to_string())), Vec::new())
            }
        }
    }

    /// Resolves the outcome of a command that got no reply, retrying for as long as the lease
    /// lasts.
    ///
    /// Sends a no-op with the same command id. The no-op is an `AbortUpload` for an upload that
    /// does not exist.
    ///
    /// The metadata service applies each id only once. If the original command was applied, the
    /// service returns the original reply. Otherwise the no-op uses up the id, so the original
    /// cannot be applied later.
    async fn resolve_outcome(self) {
        let command_id = self.command_ticket.id();
        let (bucket, key) = self.bucket_and_key.clone();
        let no_op_command = IndexCommand::AbortUpload {
            bucket,
            key,
            upload: UploadId(command_id),
        };
        // Use the highest possible configuration version, so that the no-op is never rejected as
        // stale.
        let envelope = Envelope::internal(command_id, no_op_command);
        loop {
            sleep(RESOLVE_RETRY_INTERVAL.scaled()).await;
            let lease = self.gateway.state.lease.load_full();
            if lease.id() != command_id.lease || lease.is_ended() {
                return;
            }
            if let Ok(reply) = self
                .gateway
                .metadata()
                .commit(self.group_id, envelope.clone())
                .await
            {
                drop(self.handle_reply(Ok(reply)));
                return;
            }
        }
    }
}

/// Runs the commit. Triggers [`failpoints::COMMITTING`] when the commit finishes or after a short
/// delay, whichever is first.
async fn run_with_failpoint<F: Future>(commit_future: F) -> F::Output {
    let mut commit_future = std::pin::pin!(commit_future);
    tokio::select! {
        biased;
        reply = &mut commit_future => { failpoints::trigger(failpoints::COMMITTING); reply }
        () = tokio::time::sleep(COMMITTING_FAILPOINT_DELAY) => { failpoints::trigger(failpoints::COMMITTING); commit_future.await }
    }
}

impl From<QueryError> for CommitError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Access(error) => Self::Access(error),
            QueryError::Metadata(error) => Self::Metadata(error),
        }
    }
}

impl From<OpError> for CommitError {
    fn from(error: OpError) -> Self {
        match error {
            OpError::Access(error) => Self::Access(error),
            OpError::PreconditionFailed => Self::Rejected(IndexRejection::PreconditionFailed),
            OpError::OutcomeUnknown => Self::OutcomeUnknown,
            OpError::Metadata(reason) => Self::Metadata(reason),
            error => Self::Metadata(error.to_string()),
        }
    }
}
