//! Removes what has expired by the rules of its bucket: every gateway does a part of it, by itself and slowly.
//!
//! Each index group's rows are looked at in a round that begins at midnight, since nothing expires at another time. The group itself keeps how far
//! the round is, so that whoever comes next goes on there. Two gateways that work on the same group
//! read too much and do no harm: whatever is removed is removed on condition that it still is what had expired.
//!
//! What time it is the cluster says, and never a gateway's clock: while it does not, nothing expires.

mod removal;
mod round;

use crate::gateway::Gateway;
use crate::jobs::duties::unreadable;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use removal::Ruled;
use round::Round;
use std::time::Duration;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::index::LifecycleRound;
use tenfour_metadata_client::api::{IndexAnswer, IndexQuery};
use tenfour_ops::lifecycle::{KnownRules, midnight_before};
use tenfour_types::{BucketId, MetaGroupId, Scaled};
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Looks in a day, and the pause between two at least and at most.
const LOOKS: u32 = 50;
const LOOK: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(60));
/// A round that has not moved for this part of a day, within these bounds, is gone on with by any gateway: not everybody who has a lease works.
const PATIENCE: u32 = 24;
const PATIENCE_BOUNDS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(900));
/// Groups that one gateway looks through at once.
const ROUNDS_AT_ONCE: usize = 4;

/// Removes what has expired for as long as it is held.
pub struct LifecycleKeeper(JoinHandle<()>);

impl Drop for LifecycleKeeper {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Gateway {
    /// Removes what has expired, from now on: this gateway's part of it.
    pub fn keep_lifecycle(&self) -> LifecycleKeeper {
        let keeper = Keeper {
            gateway: self.clone(),
            day: self.shared.lifecycle_day,
            known: KnownRules::default(),
            turns: Semaphore::new(ROUNDS_AT_ONCE),
        };
        LifecycleKeeper(tokio::spawn(async move { keeper.run().await }))
    }
}

/// Why a round stops. What it has not looked at is looked at later.
#[derive(Debug, Error)]
enum Stop {
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error("the metadata service did not commit it: {0}")]
    Commit(String),
    #[error("the rules of the bucket have changed")]
    Changed,
    #[error("another gateway goes on with it")]
    Elsewhere,
}

struct Keeper {
    gateway: Gateway,
    day: Duration,
    known: KnownRules,
    turns: Semaphore,
}

impl Keeper {
    async fn run(&self) {
        let (mut known, mut followed) = (Vec::new(), FuturesUnordered::new());
        loop {
            for group in self.gateway.metadata().index_groups() {
                if !known.contains(&group) {
                    known.push(group);
                    followed.push(self.follow(group));
                }
            }
            // Others come by splits.
            tokio::select! {
                Some(()) = followed.next() => {}
                () = sleep(LOOK.1.scaled()) => {}
            }
        }
    }

    async fn follow(&self, group: MetaGroupId) {
        let mut seen = Seen::default();
        loop {
            sleep((self.day / LOOKS).clamp(LOOK.0, LOOK.1)).await;
            if self.next_ruled(BucketId(0)).is_none() {
                continue;
            }
            match self.look(group, &mut seen).await {
                Ok(()) => {}
                Err(Stop::Elsewhere) => tracing::debug!(%group, "another gateway goes on with the round"),
                Err(error) => tracing::warn!(%group, %error, "what has expired is removed later"),
            }
        }
    }

    /// Goes through the group's rows, when that is due and this gateway's part.
    async fn look(&self, group: MetaGroupId, seen: &mut Seen) -> Result<(), Stop> {
        // Closed with the gateway only.
        let Ok(_turn) = self.turns.acquire().await else { return Ok(()) };
        let now_ms = self.time(group).await?;
        // The local clock only prompts an update, which the next poll sees.
        if now_ms < midnight_before(tenfour_ops::now_ms(), self.day) {
            self.gateway.metadata().refresh_time().await;
        }
        if now_ms == 0 {
            return Ok(());
        }
        let (known, midnight_ms) = (self.progress(group).await?, midnight_before(now_ms, self.day));
        if known.is_done && known.midnight_ms >= midnight_ms {
            return Ok(());
        }
        let is_mine = self.gateway.is_part(group).await?;
        if !is_mine && !seen.stands_still(&known, Instant::now(), self.patience()) {
            return Ok(());
        }
        let begins = known.is_done || known.midnight_ms == 0;
        let progress = if begins { LifecycleRound { midnight_ms, ..Default::default() } } else { known };
        Round::new(self, group, is_mine, now_ms, progress).run().await
    }

    fn patience(&self) -> Duration {
        (self.day / PATIENCE).clamp(PATIENCE_BOUNDS.0, PATIENCE_BOUNDS.1).scaled()
    }

    /// The first bucket from this one on that has rules.
    fn next_ruled(&self, from: BucketId) -> Option<Ruled> {
        let config = self.gateway.metadata().config();
        let buckets = config.buckets_with(tenfour_ops::lifecycle::DOCUMENT);
        buckets.range(from..).find_map(|(bucket, ())| {
            let settings = config.settings.get(bucket)?;
            let rules = self.known.of(*bucket, settings)?;
            let is_in_force = rules.rules.iter().any(|rule| rule.is_enabled);
            let bucket = is_in_force.then(|| config.bucket_by_id(*bucket))??;
            Some(Ruled { bucket: bucket.clone(), settings: settings.clone(), rules })
        })
    }

    async fn time(&self, group: MetaGroupId) -> Result<u64, MetadataError> {
        match self.gateway.metadata().query(group, IndexQuery::Time).await?.answer {
            IndexAnswer::Time(now_ms) => Ok(now_ms),
            _ => Err(unreadable()),
        }
    }

    async fn progress(&self, group: MetaGroupId) -> Result<LifecycleRound, MetadataError> {
        match self.gateway.metadata().query(group, IndexQuery::Lifecycle).await?.answer {
            IndexAnswer::Lifecycle(round) => Ok(round),
            _ => Err(unreadable()),
        }
    }
}

/// What was seen of a group whose rounds are another gateway's part.
#[derive(Default)]
struct Seen(Option<(LifecycleRound, Instant)>);

impl Seen {
    /// Whether the round is where it was so long ago.
    fn stands_still(&mut self, known: &LifecycleRound, now: Instant, patience: Duration) -> bool {
        match &self.0 {
            Some((seen, since)) if seen == known => now - *since >= patience,
            _ => {
                self.0 = Some((known.clone(), now));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_stands_still_is_anybodys() {
        let (mut seen, patience, begun) = (Seen::default(), Duration::from_secs(900), Instant::now());
        let round = LifecycleRound { midnight_ms: 1, ..LifecycleRound::default() };
        let moved = LifecycleRound { rows: 7, ..round.clone() };
        for (known, seconds, stands) in [
            (&round, 0, false),
            (&round, 899, false),
            (&moved, 900, false),
            (&moved, 1799, false),
            (&moved, 1800, true),
        ] {
            assert_eq!(
                seen.stands_still(known, begun + Duration::from_secs(seconds), patience),
                stands,
                "{seconds}"
            );
        }
    }
}
