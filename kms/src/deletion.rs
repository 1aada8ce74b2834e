//! Deletes a key after a waiting time, which begins and ends by the cluster's time.

use crate::KeyError;
use crate::home::{Home, change};
use crate::keyring::{Documents, KeyState, Keyring, NOT_YET};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::{Instant, sleep};

/// The cluster's time goes on every half a minute, where most nodes are there.
const PATIENCE: Duration = Duration::from_secs(90);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Has a key refused from now on, and deleted after so long.
///
/// The cluster keeps its time only as long as somebody goes by it, and what it says until then may be of last year. So the key is marked first, and the
/// waiting time begins when the time has gone on. Cut off before that, the key is refused and stays.
pub async fn delete_after(home: &dyn Home, id: &str, wait: Duration) -> Result<(), KeyError> {
    delete(home, id, wait, PATIENCE.scaled()).await
}

async fn delete(home: &dyn Home, id: &str, wait: Duration, patience: Duration) -> Result<(), KeyError> {
    let before = home.time_s().await?;
    change(home, |ring| Ok(ring.put(&ring.find(id)?.doomed(NOT_YET)?))).await?;
    let now_s = gone_on(home, before, patience).await?;
    let at_s = now_s.saturating_add(wait.as_secs()).min(NOT_YET - 1);
    change(home, |ring| begin(ring, id, at_s)).await.map(drop)
}

fn begin(ring: &Keyring, id: &str, at_s: u64) -> Result<Documents, KeyError> {
    let key = ring.find(id)?;
    if (key.state, key.delete_at_s) != (KeyState::PendingDeletion, Some(NOT_YET)) {
        return Err(KeyError::Refused(format!(
            "somebody else has changed the key {id}: it is as they want it"
        )));
    }
    Ok(ring.put(&key.doomed(at_s)?))
}

async fn gone_on(home: &dyn Home, before: Option<u64>, patience: Duration) -> Result<u64, KeyError> {
    let deadline = Instant::now() + patience;
    loop {
        match home.time_s().await? {
            Some(now_s) if Some(now_s) > before => return Ok(now_s),
            _ if Instant::now() > deadline => {
                let why = "the cluster's time stands still, as it does while half of the nodes are away. The key is refused, and not deleted before this is done again";
                return Err(KeyError::Unavailable(why.to_owned()));
            }
            _ => sleep(LOOK_EVERY.scaled()).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::home::Transient;
    use async_trait::async_trait;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tenfour_metadata_client::api::Config;

    /// A cluster that says these times, one after the other, and the last one from then on.
    struct Clock(Transient, Mutex<Vec<Option<u64>>>);

    #[async_trait]
    impl Home for Clock {
        fn known(&self) -> Arc<Config> {
            self.0.known()
        }

        async fn newest(&self) -> Result<Arc<Config>, KeyError> {
            self.0.newest().await
        }

        async fn time_s(&self) -> Result<Option<u64>, KeyError> {
            let mut times = self.1.lock();
            Ok(if times.len() > 1 { times.remove(0) } else { times[0] })
        }

        async fn change(&self, revision: u64, documents: Documents) -> Result<bool, KeyError> {
            self.0.change(revision, documents).await
        }
    }

    #[tokio::test]
    async fn the_waiting_time_begins_when_the_clusters_time_has_gone_on() {
        let (wait, long) = (Duration::from_secs(100), Duration::from_secs(60));
        // Nobody went by it for a year, or ever; and it stands still.
        for (times, ends, patience) in [
            (vec![Some(1000), Some(1000), Some(90_000)], Some(90_100), long),
            (vec![None, None, Some(5000), Some(6000)], Some(5100), long),
            (vec![Some(1000)], None, Duration::ZERO),
        ] {
            let home = Clock(Transient::default(), Mutex::new(times));
            let key = ("key/a".to_owned(), Some("{\"id\":\"a\",\"state\":\"enabled\"}".to_owned()));
            assert!(home.change(0, vec![key]).await.unwrap());
            assert_eq!(delete(&home, "a", wait, patience).await.is_ok(), ends.is_some());
            let key = Keyring::of(&home.known()).find("a").unwrap().clone();
            assert_eq!((key.state, key.delete_at_s), (KeyState::PendingDeletion, ends.or(Some(NOT_YET))));
        }
    }
}
