//! A consistent cut through all Raft groups, as snapshots to be read piece by piece.
//!
//! **Why the cut is consistent.** The groups know of each other only by fences: group 0 numbers its decisions, and each index group commits
//! them in that order. First every index group is frozen, then group 0. An index group's last fence is never above group 0's, and both
//! only rise; so when an index group's is the same as that of group 0, which was frozen later, no fence was made or committed between the
//! two, and the states fit. When one differs (somebody came, went, or changed a bucket just then), all are frozen again.
//! Index groups share no keys, and of a stripe that two have since a split each has a row of its own. So the moments between them do not
//! matter: an object that is written meanwhile is in the cut wholly or not at all.

use crate::api::IndexQuery;
use crate::client::{Metadata, MetadataError, unreadable};
use crate::net::{Begun, ExportAt, ExportRequest, Kind, LinkError, Pipe};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::level::INCREMENTAL_BACKUPS;
use tenfour_types::{BucketId, MetaGroupId, Scaled};
use tokio::time::Instant;

/// A group is frozen, and a piece comes, within this.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Groups that fit each other are looked for so long.
const CUT_TIMEOUT: Duration = Duration::from_secs(30);
const CUT_AGAIN: Duration = Duration::from_millis(100);

/// One group's snapshot, frozen until this is dropped, or for a day after it was read last.
pub struct Export {
    /// The group.
    pub group: MetaGroupId,
    /// The log index that it was cut at.
    pub applied: u64,
    /// It has only what changed after this log index.
    pub since: Option<u64>,
    fence: u64,
    export: u64,
    pipe: Arc<Pipe>,
}

type Pipes = [Result<Arc<Pipe>, LinkError>];
/// Log indexes of index groups.
pub type Reached = BTreeMap<MetaGroupId, u64>;

impl Metadata {
    /// Freezes all groups such that they fit each other: group 0 first in the answer, then the index groups. Everything that was
    /// acknowledged before the call is in it. Index groups are frozen by a replica that does not lead them, where there is one.
    pub async fn cut(&self) -> Result<Vec<Export>, MetadataError> {
        self.cut_that_fits(None).await?.ok_or_else(unreadable)
    }

    /// The same, with no more of each index group than what has changed since; `None` when no replica knows that. Needs
    /// [`INCREMENTAL_BACKUPS`].
    pub async fn cut_since(&self, since: &Reached) -> Result<Option<Vec<Export>>, MetadataError> {
        self.cut_that_fits(Some(since)).await
    }

    /// Nobody will ask what changed before: replicas need not remember it. One that does not hear it remembers more for a while.
    pub async fn forget_changes(&self, before: &Reached) {
        for pipe in self.own_pipes().await.into_iter().flatten() {
            for (group, reached) in before {
                if ask(&pipe, *group, ExportRequest::Forget(*reached)).await.is_err() {
                    break;
                }
            }
        }
    }

    async fn cut_that_fits(&self, since: Option<&Reached>) -> Result<Option<Vec<Export>>, MetadataError> {
        let deadline = Instant::now() + CUT_TIMEOUT.scaled();
        self.refresh_config().await?;
        loop {
            let why = match self.cut_once(since).await {
                Ok(None) => return Ok(None),
                Ok(Some(cut))
                    if cut
                        .iter()
                        .all(|export| cut.first().is_some_and(|zero| zero.fence == export.fence)) =>
                {
                    // A group that was split before the cut has lost half of its keys to one that may have been unknown here.
                    self.refresh_config().await?;
                    let cut_groups = cut.iter().skip(1).map(|export| export.group);
                    if cut_groups.eq(self.index_groups()) {
                        return Ok(Some(cut));
                    }
                    "a metadata group was split while the groups were cut".to_owned()
                }
                Ok(Some(_)) => "the cluster changed while its groups were cut".to_owned(),
                Err(error) if error.is_retryable() => error.to_string(),
                Err(error) => return Err(error),
            };
            if Instant::now() > deadline {
                return Err(MetadataError::Unavailable(why));
            }
            tokio::time::sleep(CUT_AGAIN.scaled()).await;
        }
    }

    /// Freezes one group, once one of the replicas leads it that this handle knows.
    pub async fn export(&self, group: MetaGroupId) -> Result<Export, MetadataError> {
        freeze(&self.own_pipes().await, group).await
    }

    /// Connections of its own: a long backup does not end with the common ones, which are given up at the first stall.
    async fn own_pipes(&self) -> Vec<Result<Arc<Pipe>, LinkError>> {
        join_all(self.shared.router.all().iter().map(|link| link.own_pipe())).await
    }

    async fn cut_once(&self, since: Option<&Reached>) -> Result<Option<Vec<Export>>, MetadataError> {
        let pipes = self.own_pipes().await;
        let mut frozen = Vec::new();
        for group in self.index_groups() {
            let since = since.map(|since| since.get(&group).copied());
            // A group that there was not then.
            if since == Some(None) {
                return Ok(None);
            }
            frozen.push(self.freeze_index(&pipes, group, since.flatten()));
        }
        let mut cut = Vec::new();
        for export in join_all(frozen).await {
            match export? {
                Some(export) => cut.push(export),
                None => return Ok(None),
            }
        }
        cut.insert(0, freeze(&pipes, MetaGroupId(0)).await?);
        Ok(Some(cut))
    }

    /// Has an index group frozen by any replica, the leader last; `None` when none of them knows what has changed.
    async fn freeze_index(
        &self,
        pipes: &Pipes,
        group: MetaGroupId,
        since: Option<u64>,
    ) -> Result<Option<Export>, MetadataError> {
        if self.level() < INCREMENTAL_BACKUPS {
            return freeze(pipes, group).await.map(Some);
        }
        // All that is acknowledged by now is in what the leader has applied now.
        let reached = self.query(group, IndexQuery::IsEmpty { bucket: BucketId(0) }).await?.applied;
        // Another one each time: that one may be damaged.
        let first = rand::random_range(0..pipes.len().max(1));
        let (mut why, mut is_known) = ("no replica answers".to_owned(), true);
        for by_leader in [false, true] {
            let request = ExportRequest::BeginAt(ExportAt { reached, since, by_leader });
            for pipe in pipes.iter().cycle().skip(first).take(pipes.len()) {
                match begin(pipe, group, request).await {
                    Ok((_, Begun::NOT_KNOWN)) => is_known = false,
                    Ok((pipe, Begun { export, applied, fence })) => {
                        return Ok(Some(Export { group, applied, since, fence, export, pipe }));
                    }
                    Err(error) => why = error.to_string(),
                }
            }
        }
        if is_known { Err(MetadataError::Unavailable(why)) } else { Ok(None) }
    }
}

/// Asks one replica after the other, until the group's leader has frozen it.
async fn freeze(pipes: &Pipes, group: MetaGroupId) -> Result<Export, MetadataError> {
    let mut why = "no replica answers".to_owned();
    for pipe in pipes {
        match begin(pipe, group, ExportRequest::Begin).await {
            Ok((pipe, Begun { export, applied, fence })) => {
                return Ok(Export { group, applied, since: None, fence, export, pipe });
            }
            Err(error) => why = error.to_string(),
        }
    }
    Err(MetadataError::Unavailable(why))
}

/// Why a replica did not freeze a group.
#[derive(Debug, thiserror::Error)]
enum FreezeError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error("{0} has no leader")]
    NoLeader(MetaGroupId),
    #[error("{0}")]
    Rejected(String),
    #[error("the replica is busy")]
    Busy,
}

/// What a replica has frozen, or why it has not.
async fn begin(
    pipe: &Result<Arc<Pipe>, LinkError>,
    group: MetaGroupId,
    request: ExportRequest,
) -> Result<(Arc<Pipe>, Begun), FreezeError> {
    let pipe = pipe.clone()?;
    let answer = ask(&pipe, group, request).await?;
    match answer.kind {
        Kind::Done => {
            let begun = answer.decode().ok_or_else(unreadable)?;
            Ok((pipe, begun))
        }
        Kind::NotLeader => Err(FreezeError::NoLeader(group)),
        _ => Err(answer.decode().map_or(FreezeError::Busy, FreezeError::Rejected)),
    }
}

impl Export {
    /// The next bytes of the snapshot; `None` at its end. After an error the export is over.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, MetadataError> {
        let lost = |error: LinkError| MetadataError::Unavailable(format!("a snapshot broke off: {error}"));
        let answer = ask(&self.pipe, self.group, ExportRequest::Next(self.export)).await.map_err(lost)?;
        if answer.kind != Kind::Done {
            let why = answer.decode().unwrap_or_else(|| "the replica is busy".to_owned());
            return Err(MetadataError::Unavailable(why));
        }
        let bytes: Vec<u8> = answer.decode().ok_or_else(unreadable)?;
        Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        // Without the word it ends by itself, later.
        let _ = self.pipe.ask(Kind::Export, self.group.0, fill(ExportRequest::End(self.export)));
    }
}

fn fill(request: ExportRequest) -> impl FnOnce(&mut Vec<u8>) -> std::io::Result<()> {
    move |out| postcard::to_io(&request, out).map(drop).map_err(|_| ErrorKind::InvalidInput.into())
}

async fn ask(
    pipe: &Pipe,
    group: MetaGroupId,
    request: ExportRequest,
) -> Result<crate::net::Frame, LinkError> {
    pipe.ask_within(ANSWER_TIMEOUT.scaled(), Kind::Export, group.0, fill(request)).await
}
