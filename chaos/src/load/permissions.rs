//! A guest whose right to use its bucket is taken away and given back, again and again, while it asks every gateway for what is there.
//!
//! Where nobody knows whether a change happened, it may still do so much later: then the guest makes room for another one, with another name.

use crate::load::endpoint::BUCKET;
use crate::load::history::{Action, Outcome, Record};
use crate::load::versioned::code;
use crate::load::workload::Journal;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tenfour_client::{ClientError, S3};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tokio::time::{Instant, sleep, timeout};

/// For how long a right stays as it is, ms.
const HOLD_MS: std::ops::Range<u64> = 80..400;
/// Between two requests of the guest through one gateway, ms.
const PAUSE_MS: std::ops::Range<u64> = 5..40;
/// A request that took longer is given up.
const DEADLINE: Duration = Duration::from_secs(10);
/// The number of the client that changes rights; after it come the guest's, one for each gateway.
const FIRST_CLIENT: u16 = 3000;
/// The guest's secret key.
const SECRET: &str = "a-guest-and-no-more";

/// Goes on until then, with a guest at each of these gateways.
pub async fn run(metadata: Metadata, gateways: Vec<String>, journal: Journal, seed: u64, end: Instant) {
    // Which guest is there; 0: none yet.
    let guest = AtomicU32::new(0);
    let guest_clients = (1..).zip(&gateways).map(|(number, address)| {
        let random = StdRng::seed_from_u64(seed ^ u64::from(FIRST_CLIENT + number) << 40);
        let user = Guest { number, address, journal: &journal, random };
        user.run(&guest, end)
    });
    let random = StdRng::seed_from_u64(seed ^ u64::from(FIRST_CLIENT) << 40);
    let admin = Admin { metadata, gateways: &gateways, journal: &journal, random };
    tokio::join!(admin.run(&guest, end), join_all(guest_clients));
}

fn name(guest: u32) -> String {
    format!("guest-{guest}")
}

/// Who decides what the guest may do.
struct Admin<'a> {
    metadata: Metadata,
    gateways: &'a [String],
    journal: &'a Journal,
    random: StdRng,
}

impl Admin<'_> {
    async fn run(mut self, guest: &AtomicU32, end: Instant) {
        for next in 1.. {
            let mut is_certain = self.set_allowed(next, true).await && self.create_guest(next).await;
            if is_certain {
                guest.store(next, Ordering::Relaxed);
            }
            let mut is_allowed = true;
            while is_certain && Instant::now() < end {
                self.pause().await;
                is_allowed = !is_allowed;
                is_certain = self.set_allowed(next, is_allowed).await;
            }
            self.pause().await;
            if Instant::now() >= end {
                return;
            }
        }
    }

    async fn pause(&mut self) {
        sleep(Duration::from_millis(self.random.random_range(HOLD_MS))).await;
    }

    /// Makes the guest's bucket, which is its own.
    async fn create_guest(&mut self, guest: u32) -> bool {
        let Some(address) = self.gateways.iter().cycle().nth(guest as usize) else { return false };
        let name = name(guest);
        let Ok(s3) = S3::new(address, "us-east-1", &format!("{BUCKET}-{name}"), &name, SECRET) else {
            return false;
        };
        matches!(timeout(DEADLINE, s3.create_bucket()).await, Ok(Ok(_)))
    }

    /// Says whether it certainly happened.
    async fn set_allowed(&mut self, guest: u32, is_allowed: bool) -> bool {
        let (access_key, started) = (name(guest), self.journal.now());
        let user = User {
            access_key: access_key.clone(),
            secret_key: SECRET.to_owned(),
            display_name: access_key.clone(),
            enabled: is_allowed,
            root: false,
        };
        let outcome = match self.metadata.cluster(ClusterCommand::PutUser { user }).await {
            Ok(Ok(_)) => Outcome::Done,
            Ok(Err(rejection)) => Outcome::Unknown(rejection.to_string()),
            Err(error) => Outcome::Unknown(error.to_string()),
        };
        let is_done = outcome == Outcome::Done;
        self.journal.add(Record {
            client: FIRST_CLIENT,
            endpoint: "metadata".to_owned(),
            key: access_key,
            action: if is_allowed { Action::Allow } else { Action::Forbid },
            began: started,
            ended: self.journal.now(),
            outcome,
        });
        is_done
    }
}

/// The guest, at one gateway.
struct Guest<'a> {
    number: u16,
    address: &'a str,
    journal: &'a Journal,
    random: StdRng,
}

impl Guest<'_> {
    async fn run(mut self, guest: &AtomicU32, end: Instant) {
        while Instant::now() < end {
            sleep(Duration::from_millis(self.random.random_range(PAUSE_MS))).await;
            let guest = guest.load(Ordering::Relaxed);
            if guest > 0 {
                self.try_read(name(guest)).await;
            }
        }
    }

    async fn try_read(&self, name: String) {
        let Ok(s3) = S3::new(self.address, "us-east-1", &format!("{BUCKET}-{name}"), &name, SECRET) else {
            return;
        };
        let started = self.journal.now();
        let outcome = match timeout(DEADLINE, s3.ask("GET", Some("nothing"), &[], &[], String::new())).await {
            Ok(Ok(_)) => Outcome::Done,
            Ok(Err(error)) => classify_error(&error),
            Err(_) => Outcome::Failed("timed out".to_owned()),
        };
        self.journal.add(Record {
            client: FIRST_CLIENT + self.number,
            endpoint: format!("gateway-{}", self.number),
            key: name,
            action: Action::Use,
            began: started,
            ended: self.journal.now(),
            outcome,
        });
    }
}

/// Whoever learns that an object is not there was served.
fn classify_error(error: &ClientError) -> Outcome {
    match code(error) {
        "NoSuchKey" => Outcome::Done,
        "AccessDenied" | "InvalidAccessKeyId" => Outcome::Refused,
        _ => Outcome::Failed(error.to_string()),
    }
}
