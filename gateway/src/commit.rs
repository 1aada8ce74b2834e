//! One command to an index group, or one question: authorised by a version of buckets and users that is not older than the answer.
//!
//! A command runs in a task of its own from the moment it is sent, so that a client that hangs up leaves no command whose
//! fate nobody asked for. Invariant: a ticket is decided only when the reply was seen. An unknown outcome stays open, and holds
//! the lease's watermark back, until [`PendingCommand::resolve_outcome`] has heard it.

use crate::failpoints;
use crate::gateway::Gateway;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::index::{IndexDone, IndexResponseAt};
use tenfour_metadata_client::api::{
    Config, Envelope, IndexCommand, IndexQuery, IndexRejection, IndexReply, IndexResponse,
};
use tenfour_metadata_client::{CommandTicket, MetadataError, ReadTicket, StripeTicket};
use tenfour_ops::trace;
use tenfour_ops::transfer::{AccessError, Authorise, OpenBucket};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{BucketId, CommandId, ConfigVersion, MetaGroupId, ObjectKey, Scaled as _, UploadId};
use thiserror::Error;
use tokio::time::sleep;

/// Rounds of authorising again before a request is given up: each needs a change of buckets or users in between, or others who take the
/// room in a bucket with a quota.
const ROUNDS_MAX: usize = 8;
/// At [`failpoints::COMMITTING`] the process lives on for so long, so that the commit can reach metadata.
const COMMITTING_PAUSE: Duration = Duration::from_millis(2);
/// How often metadata is asked what came of a command that it did not answer.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Why a command was not done. Nothing happened, unless it says that the outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommitError {
    /// May not.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The group refused.
    #[error(transparent)]
    Rejected(IndexRejection),
    /// Metadata cannot be reached; nothing was changed.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
    /// No answer came: done wholly or not at all.
    #[error("the outcome is unknown: timed out waiting for the metadata service")]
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

/// Why a question was not answered.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum QueryError {
    /// May not.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// Metadata cannot be reached.
    #[error("metadata service unavailable: {0}")]
    Metadata(String),
}

impl QueryError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Metadata(_))
    }
}

/// What a request was authorised by, and for.
#[derive(Clone)]
pub(crate) struct Authorised {
    pub(crate) config: ConfigVersion,
    pub(crate) bucket: OpenBucket,
}

impl Gateway {
    /// Commits one command to the index group of a key. `command` is asked again, with a new id, when the authorisation
    /// turned out to be old.
    pub async fn commit<F>(
        &self,
        authoriser: &dyn Authorise,
        key: &ObjectKey,
        command: F,
    ) -> Result<IndexDone, CommitError>
    where
        F: Fn(&OpenBucket, CommandId) -> IndexCommand + Send + Sync,
    {
        let authorised = self.authorise(authoriser).await?;
        self.commit_stripes(authoriser, authorised, key, None, Vec::new(), command)
            .await
            .map(|(_, done)| done)
    }

    /// The same, for stripes of a bucket's group that were written before: another incarnation of the bucket is another bucket.
    pub(crate) async fn commit_stripes<F>(
        &self,
        authoriser: &dyn Authorise,
        mut authorised: Authorised,
        key: &ObjectKey,
        expected_bucket: Option<BucketId>,
        mut stripes: Vec<StripeTicket>,
        command: F,
    ) -> Result<(CommandId, IndexDone), CommitError>
    where
        F: Fn(&OpenBucket, CommandId) -> IndexCommand + Send + Sync,
    {
        for _ in 0..ROUNDS_MAX {
            if expected_bucket.is_some_and(|bucket| bucket != authorised.bucket.id) {
                return Err(AccessError::NoSuchBucket.into());
            }
            let ticket = self.lease().command();
            let id = ticket.id();
            let command = command(&authorised.bucket, id);
            let group = self.metadata().group_of(authorised.bucket.id, key);
            let envelope = Envelope { id, config: authorised.config, command };
            let object = (authorised.bucket.id, key.clone());
            let pending = PendingCommand { gateway: self.clone(), group, object, ticket, stripes };
            match pending.execute(envelope).await {
                (Ok(done), _) => return Ok((id, done)),
                (Err(CommitError::Rejected(IndexRejection::StaleConfig { current })), returned_stripes) => {
                    stripes = returned_stripes;
                    authorised = self.authorise_again(authoriser, current).await?;
                }
                (Err(CommitError::Rejected(IndexRejection::QuotaExceeded(more))), returned_stripes) => {
                    stripes = returned_stripes;
                    self.rebalance_quota(&authorised.bucket, group, more).await?;
                }
                (Err(error), _) => return Err(error),
            }
        }
        Err(CommitError::Metadata("too many concurrent changes to buckets and users".to_owned()))
    }

    /// Asks an index group; the answer was authorised by a version of buckets and users not older than its own.
    pub async fn index_query<F>(
        &self,
        authoriser: &dyn Authorise,
        query: F,
    ) -> Result<IndexResponse, QueryError>
    where
        F: Fn(&OpenBucket) -> (MetaGroupId, IndexQuery) + Send + Sync,
    {
        self.query_at(authoriser, query).await.map(|(_, response, _)| response.response)
    }

    /// The same, with the ticket that keeps what was found readable.
    pub(crate) async fn query_at<F>(
        &self,
        authoriser: &dyn Authorise,
        query: F,
    ) -> Result<(Authorised, IndexResponseAt, ReadTicket), QueryError>
    where
        F: Fn(&OpenBucket) -> (MetaGroupId, IndexQuery) + Send + Sync,
    {
        let unreachable = |error: MetadataError| QueryError::Metadata(error.to_string());
        let mut authorised = self.authorise(authoriser).await?;
        for _ in 0..ROUNDS_MAX {
            let (group, request) = query(&authorised.bucket);
            let result = self.single_flight.query(&self.lease(), group, request).await;
            let (response, ticket) = result.map_err(unreachable)?;
            if response.config <= authorised.config || is_planted(Bug::StalePermissions) {
                return Ok((authorised, response, ticket));
            }
            let bucket = authorised.bucket.id;
            authorised = self.authorise_again(authoriser, response.config).await?;
            // The same incarnation of the bucket: what was answered is still the answer.
            if authorised.bucket.id == bucket && response.config <= authorised.config {
                return Ok((authorised, response, ticket));
            }
        }
        Err(QueryError::Metadata("too many concurrent changes to buckets and users".to_owned()))
    }

    /// By the cached version, or, when that one refuses, by the newest.
    pub(crate) async fn authorise(&self, authoriser: &dyn Authorise) -> Result<Authorised, QueryError> {
        match check(authoriser, &self.metadata().config()) {
            Ok(authorised) => Ok(authorised),
            Err(_) => self.authorise_again(authoriser, ConfigVersion(0)).await,
        }
    }

    /// By the newest version, which is at least `known`.
    async fn authorise_again(
        &self,
        authoriser: &dyn Authorise,
        min_version: ConfigVersion,
    ) -> Result<Authorised, QueryError> {
        let mut config = self.metadata().config();
        if min_version == ConfigVersion(0) || config.version < min_version {
            let refreshed = self.metadata().refresh_config().await;
            config = refreshed.map_err(|error| QueryError::Metadata(error.to_string()))?;
        }
        Ok(check(authoriser, &config)?)
    }
}

fn check(authoriser: &dyn Authorise, config: &Arc<Config>) -> Result<Authorised, AccessError> {
    Ok(Authorised {
        config: config.version,
        bucket: OpenBucket::new(authoriser.check(config)?, config).for_request(authoriser, config),
    })
}

/// A command on its way, with everything that its fate decides.
struct PendingCommand {
    gateway: Gateway,
    group: MetaGroupId,
    object: (BucketId, ObjectKey),
    ticket: CommandTicket,
    stripes: Vec<StripeTicket>,
}

impl PendingCommand {
    /// What came of it; and the stripes again, when the command was refused in a way that another one may name them.
    async fn execute(
        self,
        envelope: Envelope<IndexCommand>,
    ) -> (Result<IndexDone, CommitError>, Vec<StripeTicket>) {
        match trace::timed("commit", tokio::spawn(self.send(envelope))).await {
            Ok(decided) => decided,
            // A panic, or the runtime ends: the tickets went with it, undecided.
            Err(_) => (Err(CommitError::OutcomeUnknown), Vec::new()),
        }
    }

    async fn send(
        mut self,
        envelope: Envelope<IndexCommand>,
    ) -> (Result<IndexDone, CommitError>, Vec<StripeTicket>) {
        self.stripes.iter_mut().for_each(StripeTicket::mark_commit_sent);
        let gateway = &self.gateway;
        let commit = gateway.counters().commit.measure(gateway.metadata().commit(self.group, envelope));
        let reply = if failpoints::is_armed(failpoints::COMMITTING) {
            failpoint_during(commit).await
        } else {
            commit.await
        };
        self.handle_reply(reply)
    }

    /// What follows from an answer, or from none.
    fn handle_reply(
        mut self,
        reply: Result<IndexReply, MetadataError>,
    ) -> (Result<IndexDone, CommitError>, Vec<StripeTicket>) {
        match reply {
            Ok(Ok(done)) => {
                self.ticket.decided();
                self.stripes.into_iter().for_each(StripeTicket::committed);
                (Ok(done), Vec::new())
            }
            // An earlier sending of it may have happened.
            Ok(Err(IndexRejection::LeaseEnded)) => {
                self.gateway.shared.renew_lease(self.ticket.id().lease);
                (Err(CommitError::OutcomeUnknown), Vec::new())
            }
            Ok(Err(rejection @ (IndexRejection::StaleConfig { .. } | IndexRejection::QuotaExceeded(_)))) => {
                self.ticket.decided();
                // Here, since who sent it may have gone: then they are dropped, and that gives them up.
                self.stripes.iter_mut().for_each(StripeTicket::mark_commit_rejected);
                (Err(CommitError::Rejected(rejection)), self.stripes)
            }
            Ok(Err(rejection)) => {
                self.ticket.decided();
                self.stripes.into_iter().for_each(StripeTicket::abandon);
                (Err(CommitError::Rejected(rejection)), Vec::new())
            }
            Err(MetadataError::OutcomeUnknown) => {
                tokio::spawn(self.resolve_outcome());
                (Err(CommitError::OutcomeUnknown), Vec::new())
            }
            Err(error) => {
                self.ticket.abandon();
                self.stripes.into_iter().for_each(StripeTicket::abandon);
                (Err(CommitError::Metadata(error.to_string())), Vec::new())
            }
        }
    }

    /// Finds out what came of a command that nobody answered, for as long as that takes.
    ///
    /// A command of the same name is sent that changes nothing: it lets go of an upload that nobody began. Metadata answers a name once,
    /// so this is told what came of the first, or takes its place: then the first will not happen any more.
    async fn resolve_outcome(self) {
        let (id, (bucket, key)) = (self.ticket.id(), self.object.clone());
        let command = IndexCommand::AbortUpload { bucket, key, upload: UploadId(id) };
        // Whatever buckets and users there are.
        let envelope = Envelope { id, config: ConfigVersion(u64::MAX), command };
        loop {
            sleep(RESOLVE_RETRY_INTERVAL.scaled()).await;
            let lease = self.gateway.shared.lease.load_full();
            if lease.id() != id.lease || lease.is_ended() {
                return;
            }
            if let Ok(reply) = self.gateway.metadata().commit(self.group, envelope.clone()).await {
                drop(self.handle_reply(Ok(reply)));
                return;
            }
        }
    }
}

/// Lets the commit run for a moment, then counts this as the point reached.
async fn failpoint_during<F: Future>(commit: F) -> F::Output {
    let mut commit = std::pin::pin!(commit);
    tokio::select! {
        biased;
        reply = &mut commit => { failpoints::reached(failpoints::COMMITTING); reply }
        () = tokio::time::sleep(COMMITTING_PAUSE) => { failpoints::reached(failpoints::COMMITTING); commit.await }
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
