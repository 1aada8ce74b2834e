//! What the requests of a session work with: what they have in common, and what came with each.
//!
//! Invariant: a request is answered once, by [`Context::finish`]; from then on its id is free.

use crate::channel::Outgoing;
use crate::counted::{Counted, Outcome};
use crate::following::{Follower, Following};
use crate::memory::{Lender, Permit};
use crate::slots::Slots;
use crate::users::{Member, Users};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_kms::CustomerKey;
use tenfour_ops::audit::{AuditLog, Record, UNLOGGED};
use tenfour_ops::counters::Requests;
use tenfour_ops::key_uses::KeyUses;
use tenfour_ops::refusal::{Refusal, Retry};
use tenfour_ops::requester::{Arrival, Requester};
use tenfour_ops::transport::Transports;
use tenfour_ops::{Backend, now_ms};
use tenfour_outbound::percent::percent_encode;
use tenfour_rdma::{Buffer, Frozen, Remote};
use tenfour_types::native::{self, Answer, Operation, Request, ToClient, Versions};
use tokio::sync::{Semaphore, mpsc};

/// What all sessions of a door have in common.
pub(super) struct Shared {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) uses: KeyUses,
    pub(super) users: Users,
    pub(super) silence_max: Duration,
    pub(super) stop_within: Duration,
    pub(super) audit: AuditLog,
    pub(super) requests: Arc<Requests>,
}

/// What the tasks of a session have in common.
pub(super) struct Context {
    pub(super) shared: Arc<Shared>,
    pub(super) requester: Requester,
    pub(super) outgoing: Outgoing,
    pub(super) lender: Lender,
    /// Lists of parts that are incomplete.
    pub(super) part_lists: Semaphore,
    pub(super) slots: Slots,
    /// Requests that are not answered, and what may follow them.
    pub(super) running: Mutex<HashMap<u32, Option<Follower>>>,
    pub(super) member: Member,
}

/// A request that came in a slot.
pub(super) struct Arrived {
    pub(super) index: u16,
    pub(super) buffer: Buffer,
    /// The bytes of a PUT in it.
    pub(super) content: std::ops::Range<usize>,
}

/// What comes with a request.
pub(super) struct Asked {
    pub(super) id: u32,
    pub(super) arrived: Option<Arrived>,
    pub(super) following: Option<mpsc::Receiver<Following>>,
    /// The client's own, for the object (SSE-C).
    pub(super) customer_key: Option<CustomerKey>,
    /// What carried its shards.
    pub(super) transports: Transports,
    /// When it came.
    pub(super) begun: Instant,
    pub(super) about: About,
    pub(super) counted: Option<Counted>,
}

/// What is logged of a request, where requests are.
#[derive(Default)]
pub(super) struct About {
    method: &'static str,
    path: String,
    /// Keeps what is decided.
    pub(super) arrival: Option<Arrival>,
    is_turned_away: bool,
}

impl Asked {
    pub(super) fn refused(id: u32, arrived: Option<Arrived>) -> Self {
        Self {
            id,
            arrived,
            following: None,
            customer_key: None,
            transports: Transports::default(),
            begun: Instant::now(),
            about: About::default(),
            counted: None,
        }
    }
}

/// The last bytes of a GET, to be posted in one step with the answer.
pub(super) type Last = Option<(Frozen, Remote, Permit)>;

impl Context {
    /// Notes who sent a request and what it is for, and refuses it while it could not be logged, where that is wished.
    pub(super) fn audited(&self, asked: &mut Asked, request: &Request) -> Result<(), Refusal> {
        self.shared.uses.note(&self.requester, "s3");
        let config = self.shared.backend.config();
        asked.counted = Some(Counted::new(&self.shared.requests, request, &config));
        if !self.shared.audit.is_on() {
            return Ok(());
        }
        let (bucket, _) = Versions::split(&request.bucket);
        let bucket = native::buckets::named(bucket).unwrap_or(bucket);
        let key = if request.key.is_empty() { String::new() } else { format!("/{}", request.key) };
        let path = percent_encode(&format!("/{bucket}{key}"));
        let is_turned_away = !self.shared.audit.admits();
        // From where clients come is not known here.
        let arrival = Arrival::new(None, &self.request_id(asked.id));
        asked.about =
            About { method: method(&request.operation), path, arrival: Some(arrival), is_turned_away };
        if is_turned_away {
            return Err(Refusal::new("ServiceUnavailable", UNLOGGED).with_retry(Retry::Later));
        }
        Ok(())
    }

    fn request_id(&self, id: u32) -> String {
        format!("{:08X}{id:08X}", self.outgoing.connection.id())
    }

    /// Answers a request, and grants its slot again.
    pub(super) async fn finish(&self, asked: Asked, result: Result<Answer, Refusal>, last: Last) {
        if self.shared.audit.is_on() {
            self.log(&asked, &result);
        }
        let outcome = Outcome::of(&result, asked.begun);
        let Asked { id, arrived, transports, begun, counted, .. } = asked;
        let slot = arrived.and_then(|arrived| self.slots.grant_again(arrived.index, arrived.buffer));
        let fabric = transports.to_string();
        let reply = ToClient::Reply { id, slot, fabric, result: result.map_err(native::Refusal::from) };
        self.running.lock().remove(&id);
        let sent = match last {
            Some((source, to, permit)) => match self.outgoing.write_then_send(source, to, &reply).await {
                // The memory counts as the user's until the device has let go of it; a client's own pool sees to itself.
                Ok(placed) if permit.is_some() => placed.await,
                Ok(_) => Ok(()),
                Err(error) => Err(error),
            },
            None => self.outgoing.send(&reply).await,
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "an answer was not sent");
        }
        if let Some(counted) = counted {
            counted.ended(&self.shared.requests, begun, &outcome, || self.request_id(id));
        }
    }

    /// The native protocol has codes of errors, and no other status.
    fn log(&self, Asked { begun, about, .. }: &Asked, result: &Result<Answer, Refusal>) {
        let duration = begun.elapsed();
        let before_ms = u64::try_from(duration.as_millis()).unwrap_or_default();
        let sent = match result {
            Ok(Answer::Read { range: (first, end), .. }) => end - first,
            _ => 0,
        };
        let arrival = about.arrival.as_ref();
        let verdict = arrival.and_then(Arrival::verdict);
        self.shared.audit.write(&Record {
            time_ms: now_ms().saturating_sub(before_ms),
            request_id: arrival.map_or("", |arrival| &*arrival.id),
            source: None,
            transport: "rdma",
            access_key: Some(&self.requester.access_key),
            verdict: verdict.as_ref(),
            entry: 0,
            version_id: None,
            method: about.method,
            path: &about.path,
            status: result.is_ok().then_some(200),
            error: result.as_ref().err().map(Refusal::code),
            bytes_in: None,
            bytes_out: sent,
            duration,
            user_agent: None,
            is_turned_away: about.is_turned_away,
        });
    }
}

fn method(operation: &Operation) -> &'static str {
    match operation {
        Operation::Get { .. } => "GET",
        Operation::Head(_) => "HEAD",
        Operation::Put { .. } => "PUT",
        Operation::Delete { .. } => "DELETE",
        Operation::List { .. } => "LIST",
        Operation::CreateUpload { .. } => "CREATE UPLOAD",
        Operation::UploadPart { .. } => "UPLOAD PART",
        Operation::CompleteUpload { .. } => "COMPLETE UPLOAD",
        Operation::AbortUpload { .. } => "ABORT UPLOAD",
    }
}
