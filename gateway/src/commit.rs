//! One command to an index group, or one question: authorised by a version of buckets and users that is not older than the answer.
//!
//! A command runs in a task of its own from the moment it is sent, so that a client that hangs up leaves no command whose
//! fate nobody asked for. Invariant: a ticket is decided only when the reply was seen. An unknown outcome stays open, and holds
//! the lease's watermark back, until [`Sent::settle`] has heard it.

use crate::gateway::Gateway;
use crate::points;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::index::{IndexAnswerAt, IndexDone};
use tenfour_metadata_client::api::{
    Config, Envelope, IndexAnswer, IndexCommand, IndexQuery, IndexRefusal, IndexReply,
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
/// At [`points::COMMITTING`] the process lives on for so long, so that the commit can reach metadata.
const COMMITTING_PAUSE: Duration = Duration::from_millis(2);
/// How often metadata is asked what came of a command that it did not answer.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);
/// Why a command was not done. Nothing happened, unless it says that the outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommitError {
    /// May not.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The group refused.
    #[error(transparent)]
    Refused(IndexRefusal),
    /// Metadata cannot be reached; nothing was changed.
    #[error("metadata cannot be reached: {0}")]
    Metadata(String),
    /// No answer came: done wholly or not at all.
    #[error("the outcome is unknown: the metadata service did not answer in time")]
    OutcomeUnknown,
}

impl CommitError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Metadata(_) | Self::OutcomeUnknown => true,
            Self::Refused(refusal) => {
                matches!(
                    refusal,
                    IndexRefusal::StaleEpoch { .. }
                        | IndexRefusal::StaleConfig { .. }
                        | IndexRefusal::LeaseEnded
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
    #[error("metadata cannot be reached: {0}")]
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
        who: &dyn Authorise,
        key: &ObjectKey,
        command: F,
    ) -> Result<IndexDone, CommitError>
    where
        F: Fn(&OpenBucket, CommandId) -> IndexCommand + Send + Sync,
    {
        let authorised = self.authorise(who).await?;
        self.commit_stripes(who, authorised, key, None, Vec::new(), command).await.map(|(_, done)| done)
    }

    /// The same, for stripes of a bucket's group that were written before: another incarnation of the bucket is another bucket.
    pub(crate) async fn commit_stripes<F>(
        &self,
        who: &dyn Authorise,
        mut authorised: Authorised,
        key: &ObjectKey,
        written_for: Option<BucketId>,
        mut stripes: Vec<StripeTicket>,
        command: F,
    ) -> Result<(CommandId, IndexDone), CommitError>
    where
        F: Fn(&OpenBucket, CommandId) -> IndexCommand + Send + Sync,
    {
        for _ in 0..ROUNDS_MAX {
            if written_for.is_some_and(|bucket| bucket != authorised.bucket.id) {
                return Err(AccessError::NoSuchBucket.into());
            }
            let ticket = self.lease().command();
            let id = ticket.id();
            let command = command(&authorised.bucket, id);
            let group = self.metadata().group_of(authorised.bucket.id, key);
            let envelope = Envelope { id, config: authorised.config, command };
            let place = (authorised.bucket.id, key.clone());
            let sent = Sent { gateway: self.clone(), group, place, ticket, stripes };
            match sent.decide(envelope).await {
                (Ok(done), _) => return Ok((id, done)),
                (Err(CommitError::Refused(IndexRefusal::StaleConfig { current })), open) => {
                    stripes = open;
                    authorised = self.authorise_again(who, current).await?;
                }
                (Err(CommitError::Refused(IndexRefusal::QuotaExceeded(more))), open) => {
                    stripes = open;
                    self.make_room(&authorised.bucket, group, more).await?;
                }
                (Err(error), _) => return Err(error),
            }
        }
        Err(CommitError::Metadata("buckets and users change too fast".to_owned()))
    }

    /// Asks an index group; the answer was authorised by a version of buckets and users not older than its own.
    pub async fn index_query<F>(&self, who: &dyn Authorise, query: F) -> Result<IndexAnswer, QueryError>
    where
        F: Fn(&OpenBucket) -> (MetaGroupId, IndexQuery) + Send + Sync,
    {
        self.query_at(who, query).await.map(|(_, answer, _)| answer.answer)
    }

    /// The same, with the ticket that keeps what was found readable.
    pub(crate) async fn query_at<F>(
        &self,
        who: &dyn Authorise,
        query: F,
    ) -> Result<(Authorised, IndexAnswerAt, ReadTicket), QueryError>
    where
        F: Fn(&OpenBucket) -> (MetaGroupId, IndexQuery) + Send + Sync,
    {
        let unreachable = |error: MetadataError| QueryError::Metadata(error.to_string());
        let mut authorised = self.authorise(who).await?;
        for _ in 0..ROUNDS_MAX {
            let (group, question) = query(&authorised.bucket);
            let asking = self.single_flight.query(&self.lease(), group, question).await;
            let (answer, ticket) = asking.map_err(unreachable)?;
            if answer.config <= authorised.config || is_planted(Bug::OldRights) {
                return Ok((authorised, answer, ticket));
            }
            let bucket = authorised.bucket.id;
            authorised = self.authorise_again(who, answer.config).await?;
            // The same incarnation of the bucket: what was answered is still the answer.
            if authorised.bucket.id == bucket && answer.config <= authorised.config {
                return Ok((authorised, answer, ticket));
            }
        }
        Err(QueryError::Metadata("buckets and users change too fast".to_owned()))
    }

    /// By the cached version, or, when that one refuses, by the newest.
    pub(crate) async fn authorise(&self, who: &dyn Authorise) -> Result<Authorised, QueryError> {
        match check(who, &self.metadata().config()) {
            Ok(authorised) => Ok(authorised),
            Err(_) => self.authorise_again(who, ConfigVersion(0)).await,
        }
    }

    /// By the newest version, which is at least `known`.
    async fn authorise_again(
        &self,
        who: &dyn Authorise,
        known: ConfigVersion,
    ) -> Result<Authorised, QueryError> {
        let mut config = self.metadata().config();
        if known == ConfigVersion(0) || config.version < known {
            let refreshed = self.metadata().refresh_config().await;
            config = refreshed.map_err(|error| QueryError::Metadata(error.to_string()))?;
        }
        Ok(check(who, &config)?)
    }
}

fn check(who: &dyn Authorise, config: &Arc<Config>) -> Result<Authorised, AccessError> {
    Ok(Authorised {
        config: config.version,
        bucket: OpenBucket::new(who.check(config)?, config).asked_by(who, config),
    })
}

/// A command on its way, with everything that its fate decides.
struct Sent {
    gateway: Gateway,
    group: MetaGroupId,
    place: (BucketId, ObjectKey),
    ticket: CommandTicket,
    stripes: Vec<StripeTicket>,
}

impl Sent {
    /// What came of it; and the stripes again, when the command was refused in a way that another one may name them.
    async fn decide(
        self,
        envelope: Envelope<IndexCommand>,
    ) -> (Result<IndexDone, CommitError>, Vec<StripeTicket>) {
        match trace::waited("commit", tokio::spawn(self.send(envelope))).await {
            Ok(decided) => decided,
            // A panic, or the runtime ends: the tickets went with it, undecided.
            Err(_) => (Err(CommitError::OutcomeUnknown), Vec::new()),
        }
    }

    async fn send(
        mut self,
        envelope: Envelope<IndexCommand>,
    ) -> (Result<IndexDone, CommitError>, Vec<StripeTicket>) {
        self.stripes.iter_mut().for_each(StripeTicket::named);
        let gateway = &self.gateway;
        let commit = gateway.counters().commit.measure(gateway.metadata().commit(self.group, envelope));
        let reply =
            if points::is_armed(points::COMMITTING) { stop_while(commit).await } else { commit.await };
        self.end(reply)
    }

    /// What follows from an answer, or from none.
    fn end(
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
            Ok(Err(IndexRefusal::LeaseEnded)) => {
                self.gateway.shared.renew_lease(self.ticket.id().lease);
                (Err(CommitError::OutcomeUnknown), Vec::new())
            }
            Ok(Err(refusal @ (IndexRefusal::StaleConfig { .. } | IndexRefusal::QuotaExceeded(_)))) => {
                self.ticket.decided();
                // Here, since who sent it may have gone: then they are dropped, and that gives them up.
                self.stripes.iter_mut().for_each(StripeTicket::unnamed);
                (Err(CommitError::Refused(refusal)), self.stripes)
            }
            Ok(Err(refusal)) => {
                self.ticket.decided();
                self.stripes.into_iter().for_each(StripeTicket::given_up);
                (Err(CommitError::Refused(refusal)), Vec::new())
            }
            Err(MetadataError::OutcomeUnknown) => {
                tokio::spawn(self.settle());
                (Err(CommitError::OutcomeUnknown), Vec::new())
            }
            Err(error) => {
                self.ticket.abandon();
                self.stripes.into_iter().for_each(StripeTicket::given_up);
                (Err(CommitError::Metadata(error.to_string())), Vec::new())
            }
        }
    }

    /// Finds out what came of a command that nobody answered, for as long as that takes.
    ///
    /// A command of the same name is sent that changes nothing: it lets go of an upload that nobody began. Metadata answers a name once,
    /// so this is told what came of the first, or takes its place: then the first will not happen any more.
    async fn settle(self) {
        let (id, (bucket, key)) = (self.ticket.id(), self.place.clone());
        let command = IndexCommand::AbortUpload { bucket, key, upload: UploadId(id) };
        // Whatever buckets and users there are.
        let envelope = Envelope { id, config: ConfigVersion(u64::MAX), command };
        loop {
            sleep(SETTLE_PAUSE.scaled()).await;
            let lease = self.gateway.shared.lease.load_full();
            if lease.id() != id.lease || lease.is_ended() {
                return;
            }
            if let Ok(reply) = self.gateway.metadata().commit(self.group, envelope.clone()).await {
                drop(self.end(Ok(reply)));
                return;
            }
        }
    }
}

/// Lets the commit run for a moment, then counts this as the point reached.
async fn stop_while<F: Future>(commit: F) -> F::Output {
    let mut commit = std::pin::pin!(commit);
    tokio::select! {
        biased;
        reply = &mut commit => { points::reached(points::COMMITTING); reply }
        () = tokio::time::sleep(COMMITTING_PAUSE) => { points::reached(points::COMMITTING); commit.await }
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
