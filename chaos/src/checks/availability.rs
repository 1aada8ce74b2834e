//! Whether the cluster served while it had to (I7): with no more hurt than it must bear, a request through a gateway that is itself well is
//! answered; and when all is mended, everything is read again, and every endpoint takes an object.
//!
//! A gateway that was hurt is excused until it has had time to come back, and everybody is while more was broken than the cluster can bear.

use crate::checks::Violation;
use crate::faults::Done;
use crate::load::endpoint::Endpoint;
use crate::load::history::{Action, Condition, Outcome, Record};
use crate::load::value::Value;
use crate::load::versioned;
use crate::load::workload::{Journal, Worker, keys};
use crate::schedule::Kind;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// After the last fault, everything is served again within this time.
pub const HEALED_WITHIN: Duration = Duration::from_secs(60);
/// Where all together took longer, without a failure, a request that fails is still tried again for this.
const EACH_WITHIN: Duration = Duration::from_secs(10);
/// How long after a fault its victim may still fail, µs: a process that ended twice is started again after some seconds.
const BACK_WITHIN: u64 = 25_000_000;
/// How long a gateway may that ends once more in its next life, µs.
const BACK_TWICE_WITHIN: u64 = 60_000_000;
/// How long everybody may, after too much was broken, µs.
const ALL_BACK_WITHIN: u64 = 40_000_000;
/// Clients from this number on have a bad line, or are none of the load.
pub const BEHIND_A_BAD_LINE: u16 = 900;
/// The number of the first client that reads at the end, and of the first that writes.
const READER: u16 = 1000;
const WRITER: u16 = 1500;
/// What failed at the end is tried again after this.
const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The requests that should have been served, as one violation with the first of them.
pub fn check(history: &[Record], faults: &[Done]) -> Option<Violation> {
    let is_failure = |record: &&Record| {
        record.client < BEHIND_A_BAD_LINE
            && !matches!(record.action, Action::Expire(_))
            && matches!(record.outcome, Outcome::Failed(_) | Outcome::Unknown(_))
    };
    let failed: Vec<&Record> =
        history.iter().filter(is_failure).filter(|record| !is_excused(record, faults)).collect();
    let first = failed.iter().min_by_key(|record| record.began)?;
    let text = format!(
        "{} requests failed through gateways that were well; the first: {} {} through {}, {:?}",
        failed.len(),
        first.action.kind(),
        first.key,
        first.endpoint,
        first.outcome
    );
    Some(Violation { invariant: "I7", text, at: first.began })
}

fn is_excused(record: &Record, faults: &[Done]) -> bool {
    is_gateway_hurt(record, faults) || overlaps(record, faults.iter().filter(|done| done.kind.is_too_much()))
}

/// Whether the request's gateway was the victim of a fault, and may not have recovered yet.
pub fn is_gateway_hurt(record: &Record, faults: &[Done]) -> bool {
    let gateway = record.endpoint.split(' ').next().unwrap_or_default();
    overlaps(record, faults.iter().filter(|done| done.victim == gateway))
}

/// Whether the request overlaps one of these faults or the recovery from it.
fn overlaps<'a>(record: &Record, faults: impl Iterator<Item = &'a Done>) -> bool {
    faults.filter(|done| done.happened).any(|done| {
        let over = match done.kind {
            Kind::StopGateway => BACK_TWICE_WITHIN,
            kind if kind.is_too_much() => ALL_BACK_WITHIN,
            _ => BACK_WITHIN,
        };
        done.at <= record.ended && record.began <= done.until + over
    })
}

/// Reads every key and every version through every endpoint, and lists; returns how many reads went well, and what was not served in time.
pub async fn read_all(endpoints: &[Endpoint], journal: &Journal, seed: u64) -> (usize, Vec<Violation>) {
    let (mut verified, mut unread) = (0, Vec::new());
    let end = Instant::now() + HEALED_WITHIN;
    for (number, endpoint) in (0..).zip(endpoints) {
        let mut reader = Worker::new(READER + number, endpoint.clone(), journal.clone(), seed);
        let gets = keys().into_iter().map(|key| (key, Action::Get));
        let mut left: VecDeque<(String, Action)> = gets.chain([(String::new(), Action::List)]).collect();
        if endpoint.versioned.is_some() {
            left.extend(versioned::keys().into_iter().map(|key| (key, Action::Get)));
            left.extend([Action::ListLatest, Action::ListVersions].map(|action| (String::new(), action)));
        }
        while let Some((key, action)) = left.pop_front() {
            let until = end.max(Instant::now() + EACH_WITHIN);
            match insist(&mut reader, &key, |_| action.clone(), until).await {
                Ok(outcome) => {
                    verified += 1;
                    left.extend(versions_of(outcome));
                }
                Err(found) => unread.push(found),
            }
        }
    }
    (verified, unread)
}

/// To read each version that was listed.
fn versions_of(outcome: Outcome) -> Vec<(String, Action)> {
    let Outcome::ListedVersions(listed) = outcome else { return Vec::new() };
    let known = listed.into_iter().filter(|entry| entry.version != Value::default());
    known.map(|entry| (entry.key, Action::GetVersion(entry.version))).collect()
}

/// Stores an object through every endpoint; returns what was not taken in time. A cluster that only reads is not mended.
pub async fn write_all(endpoints: &[Endpoint], journal: &Journal, seed: u64) -> Vec<Violation> {
    let mut refused = Vec::new();
    let end = Instant::now() + HEALED_WITHIN;
    for ((number, endpoint), key) in (0..).zip(endpoints).zip(keys().iter().cycle()) {
        let mut writer = Worker::new(WRITER + number, endpoint.clone(), journal.clone(), seed);
        let put = |writer: &mut Worker| writer.put_small(Condition::None);
        refused.extend(insist(&mut writer, key, put, end.max(Instant::now() + EACH_WITHIN)).await.err());
    }
    refused
}

/// Asks until it is done, and until `end` at most.
async fn insist(
    worker: &mut Worker,
    key: &str,
    mut ask: impl FnMut(&mut Worker) -> Action,
    end: Instant,
) -> Result<Outcome, Violation> {
    loop {
        let action = ask(worker);
        match worker.perform(key, action.clone()).await {
            Outcome::Failed(_) | Outcome::Unknown(_) if Instant::now() < end => sleep(AGAIN_AFTER).await,
            Outcome::Failed(why) | Outcome::Unknown(why) => {
                let text = format!("{} {key} through {}: {why}", action.kind(), worker.endpoint.name);
                return Err(Violation::new("I7", text));
            }
            outcome => return Ok(outcome),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::sent::Versions;

    #[test]
    fn only_who_was_hurt_is_excused() {
        let record = |endpoint: &str, began| Record {
            client: 1,
            endpoint: endpoint.to_owned(),
            key: "k".to_owned(),
            action: Action::Get,
            began,
            ended: began + 10,
            outcome: Outcome::Failed("no".to_owned()),
        };
        let done = |kind: Kind, victim: &str| Done {
            kind,
            victim: victim.to_owned(),
            at: 1_000_000,
            until: 1_000_000,
            note: String::new(),
            happened: true,
        };
        let is_found = |endpoint, began, fault| check(&[record(endpoint, began)], &[fault]).is_some();
        assert!(!is_found("gateway-1 http", 2_000_000, done(Kind::KillGateway, "gateway-1")));
        assert!(is_found("gateway-2 http", 2_000_000, done(Kind::KillGateway, "gateway-1")));
        assert!(is_found("gateway-1 http", 40_000_000, done(Kind::KillGateway, "gateway-1")));
        assert!(is_found("gateway-1 http", 2_000_000, done(Kind::KillNode, "node-01")));
        assert!(!is_found("gateway-1 http", 2_000_000, done(Kind::KillMany, "node-01")));
        let intruder = Record { client: 2000, ..record("gateway-1 http", 1) };
        assert!(check(&[intruder], &[]).is_none());
    }

    #[tokio::test]
    async fn a_write_that_is_never_taken_breaks_a_promise() {
        // Nobody listens there any more.
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let address = format!("http://{closed}");
        let endpoint = Endpoint::open("gateway-1".to_owned(), &address, Versions::default()).await.unwrap();
        let mut writer = Worker::new(WRITER, endpoint, Journal::default(), 1);
        let put = |writer: &mut Worker| writer.put_small(Condition::None);
        let found = insist(&mut writer, "hot/0", put, Instant::now()).await.unwrap_err();
        assert!(
            found.invariant == "I7" && found.text.starts_with("PUT hot/0 through gateway-1: "),
            "{found:?}"
        );
    }
}
