//! The RDMA server's state at three levels: per server, per session and per request. A session is
//! one logged-in client connection.
//!
//! Invariant: each request gets exactly one response, from [`SessionContext::finish_request`].
//! After that, the client may reuse the request's id.

use crate::channel::MessageSender;
use crate::copies::ObjectCopies;
use crate::direct::DirectSession;
use crate::follow_up::{FollowUp, FollowUpSender};
use crate::handle_limits::HandleUsageTracker;
use crate::handle_table::HandleTable;
use crate::memory::{ClientAllocator, MemoryPermit};
use crate::metrics::{RequestMetricsRecorder, RequestOutcome};
use crate::slots::RequestSlots;
use crate::users::{ConnectedUsers, UserConnection};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_kms::CustomerKey;
use tenfour_ops::audit::{AuditLog, AuditRecord, UNAVAILABLE_MESSAGE};
use tenfour_ops::counters::RequestCounters;
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_ops::rejection::{Rejection, Retry};
use tenfour_ops::requester::{RequestContext, Requester};
use tenfour_ops::transport::TransportSet;
use tenfour_ops::{Backend, now_ms};
use tenfour_outbound::percent::percent_encode;
use tenfour_rdma::{Buffer, Frozen, Remote};
use tenfour_types::native::{self, Operation, Request, Response, Target, ToClient};
use tokio::sync::{Semaphore, mpsc, watch};

/// State shared by all sessions of a server.
pub(super) struct ServerState {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) key_usage_recorder: KeyUsageRecorder,
    pub(super) users: ConnectedUsers,
    /// Each user's share of the memory pools for `shm` clients.
    pub(super) private_pool_shares: Arc<tenfour_ops::user_shares::UserShares>,
    pub(super) handle_usage_tracker: Arc<HandleUsageTracker>,
    pub(super) object_copies: Arc<ObjectCopies>,
    pub(super) idle_timeout: Duration,
    pub(super) shutdown_timeout: Duration,
    pub(super) audit_log: AuditLog,
    pub(super) request_counters: Arc<RequestCounters>,
}

/// State shared by the tasks of one session.
pub(super) struct SessionContext {
    pub(super) server: Arc<ServerState>,
    pub(super) requester: Requester,
    pub(super) sender: MessageSender,
    pub(super) allocator: ClientAllocator,
    /// Whether the client may use CRC-64 data digests instead of BLAKE3. The gateway tells the
    /// client this in its greeting message.
    pub(super) accepts_crc64: bool,
    /// Set if the client may use direct reads, in which storage nodes write straight into its
    /// memory.
    pub(super) direct_session: Option<DirectSession>,
    /// Limits how many CompleteUpload requests may be receiving their part lists at once.
    pub(super) part_list_permits: Semaphore,
    pub(super) request_slots: RequestSlots,
    pub(super) handles: HandleTable,
    /// Requests in flight, by id. If a request expects further messages from the client
    /// (follow-ups), the value is the queue for them.
    pub(super) in_flight_requests: Mutex<HashMap<u32, Option<FollowUpSender>>>,
    pub(super) user_connection: UserConnection,
    pub(super) is_stopping: watch::Sender<bool>,
}

/// A request slot that holds a request.
pub(super) struct OccupiedSlot {
    pub(super) index: u16,
    pub(super) buffer: Buffer,
    /// The range of the PUT's data in `buffer`.
    pub(super) content_range: std::ops::Range<usize>,
}

/// Per-request state.
pub(super) struct RequestState {
    pub(super) id: u32,
    pub(super) target: Target,
    pub(super) slot: Option<OccupiedSlot>,
    pub(super) follow_ups: Option<mpsc::Receiver<FollowUp>>,
    /// The body, if this request is an item of a `PutMany` batch.
    pub(super) item_body: Option<Frozen>,
    /// The SSE-C key for the object.
    pub(super) customer_key: Option<CustomerKey>,
    pub(super) wants_fast_etag: bool,
    pub(super) is_digest_last: bool,
    /// How long a read may wait for the object to grow.
    pub(super) wait_timeout: Duration,
    /// The transports that carried the object's shards to or from the storage nodes.
    pub(super) transports: TransportSet,
    pub(super) started_at: Instant,
    pub(super) audit: AuditInfo,
    pub(super) metrics: Option<RequestMetricsRecorder>,
}

/// Data for the request's audit record, if auditing is enabled.
#[derive(Default)]
pub(super) struct AuditInfo {
    method: &'static str,
    path: String,
    /// Collects the authorization decisions.
    pub(super) request_context: Option<RequestContext>,
    is_audit_log_unavailable: bool,
    /// The position of an item in its batch.
    pub(super) item_index: usize,
}

impl RequestState {
    pub(super) fn new(id: u32, slot: Option<OccupiedSlot>) -> Self {
        Self {
            id,
            slot,
            target: Target::Object,
            follow_ups: None,
            item_body: None,
            customer_key: None,
            wants_fast_etag: false,
            is_digest_last: false,
            wait_timeout: Duration::ZERO,
            transports: TransportSet::default(),
            started_at: Instant::now(),
            audit: AuditInfo::default(),
            metrics: None,
        }
    }

    /// Reuses this state for the batch item at `item_index`. `item_context` holds that item's
    /// authorization decisions, or is `None` if the item is invalid.
    pub(super) fn switch_to_item(
        &mut self,
        item_index: usize,
        key: &str,
        item_context: Option<&RequestContext>,
    ) {
        let Some(metrics) = &mut self.metrics else {
            return;
        };
        let path = metrics.set_key(key);
        if let Some(audit_context) = &mut self.audit.request_context {
            *audit_context = match item_context {
                Some(item_context) => item_context.clone(),
                None => RequestContext::new(None, &audit_context.request_id),
            };
            self.audit.path = percent_encode(path);
            self.audit.item_index = item_index;
        }
    }
}

/// The last RDMA WRITE of a GET, which is posted together with the response. Holds the source
/// buffer, the destination in the client's memory, and the buffer's memory permit.
pub(super) type FinalWrite = Option<(Frozen, Remote, MemoryPermit)>;

impl SessionContext {
    /// Starts a request's metrics and audit record. Rejects the request if the audit log is
    /// required but unavailable.
    pub(super) fn start_request(
        &self,
        state: &mut RequestState,
        request: &Request,
    ) -> Result<(), Rejection> {
        self.server
            .key_usage_recorder
            .record_use(&self.requester, "s3");
        let config = self.server.backend.config();
        state.metrics = Some(RequestMetricsRecorder::new(
            &self.server.request_counters,
            request,
            &state.target,
            &config,
        ));
        if !self.server.audit_log.is_enabled() {
            return Ok(());
        }
        let bucket = &request.bucket;
        let key_suffix = if request.key.is_empty() {
            String::new()
        } else {
            format!("/{}", request.key)
        };
        let path = percent_encode(&format!("/{bucket}{key_suffix}"));
        let is_audit_log_unavailable = !self.server.audit_log.accepts_requests();
        // The client's address is not known here.
        let request_context = RequestContext::new(None, &self.request_id_for_logs(state.id));
        state.audit = AuditInfo {
            method: match state.target {
                Target::NewHandle(_) => "OPEN",
                _ => method_name(&request.operation),
            },
            path,
            request_context: Some(request_context),
            is_audit_log_unavailable,
            item_index: 0,
        };
        if is_audit_log_unavailable {
            return Err(
                Rejection::new("ServiceUnavailable", UNAVAILABLE_MESSAGE).with_retry(Retry::Later)
            );
        }
        Ok(())
    }

    fn request_id_for_logs(&self, client_request_id: u32) -> String {
        format!("{:08X}{client_request_id:08X}", self.sender.connection.id())
    }

    /// Sends the response, and records the request in the audit log and metrics. If the request
    /// arrived in a slot, gives the client write access to that slot again.
    pub(super) async fn finish_request(
        &self,
        mut state: RequestState,
        result: Result<Response, Rejection>,
        final_write: FinalWrite,
    ) {
        if matches!(result, Ok(Response::BatchDone)) {
            // Do not audit or count the batch itself, because each item was audited and counted.
            state.metrics = None;
        } else if self.server.audit_log.is_enabled() {
            self.write_audit_record(&state, &result);
        }
        let outcome = RequestOutcome::from_result(&result, state.started_at);
        let RequestState {
            id: request_id,
            slot,
            transports,
            started_at,
            metrics,
            ..
        } = state;
        let slot_grant =
            slot.and_then(|slot| self.request_slots.grant_slot(slot.index, slot.buffer));
        let transport_names = transports.to_string();
        let reply = ToClient::Reply {
            request_id,
            slot: slot_grant,
            fabric: transport_names,
            result: result.map_err(native::Refusal::from),
        };
        self.in_flight_requests.lock().remove(&request_id);
        let send_result = match final_write {
            Some((source, destination, permit)) => {
                let is_private_buffer = permit.is_none() && !source.is_externally_owned();
                match self
                    .sender
                    .write_then_send(source, destination, &reply)
                    .await
                {
                    // Only a shared-memory (`shm`) client has a pool of its own. Any other memory is
                    // limited, so keep the request and its permit until the WRITE completes.
                    Ok(_) if is_private_buffer => Ok(()),
                    Ok(completion) => completion.await,
                    Err(error) => Err(error),
                }
            }
            None => self.sender.send(&reply).await,
        };
        if let Err(error) = send_result {
            tracing::debug!(%error, "failed to send a response to an RDMA client");
        }
        if let Some(metrics) = metrics {
            metrics.record_completion(&self.server.request_counters, started_at, &outcome, || {
                self.request_id_for_logs(request_id)
            });
        }
    }

    /// Writes the audit record and metrics of a batch item, as for a single request.
    pub(super) fn finish_item(
        &self,
        item_state: &RequestState,
        result: &Result<Response, Rejection>,
    ) {
        if self.server.audit_log.is_enabled() {
            self.write_audit_record(item_state, result);
        }
        if let Some(metrics) = &item_state.metrics {
            let outcome = RequestOutcome::from_result(result, item_state.started_at);
            let get_request_id = || self.request_id_for_logs(item_state.id);
            metrics.record_completion(
                &self.server.request_counters,
                item_state.started_at,
                &outcome,
                get_request_id,
            );
        }
    }

    /// Writes the audit record. The RDMA protocol has no HTTP status, so a success is logged with
    /// status 200. A failure is logged with an error code and no status.
    fn write_audit_record(
        &self,
        RequestState {
            started_at, audit, ..
        }: &RequestState,
        result: &Result<Response, Rejection>,
    ) {
        let duration = started_at.elapsed();
        let duration_ms = u64::try_from(duration.as_millis()).unwrap_or_default();
        let bytes_sent = match result {
            Ok(Response::Read {
                range: (start, end),
                ..
            }) => end - start,
            _ => 0,
        };
        let request_context = audit.request_context.as_ref();
        let verdict =
            request_context.and_then(|context| context.audit_trail().take_first_verdict());
        self.server.audit_log.write_record(&AuditRecord {
            time_ms: now_ms().saturating_sub(duration_ms),
            request_id: request_context.map_or("", |context| &*context.request_id),
            client_ip: None,
            transport: "rdma",
            access_key: Some(&self.requester.access_key),
            verdict: verdict.as_ref(),
            entry_index: audit.item_index,
            version_id: None,
            admin_arguments: None,
            method: audit.method,
            path: &audit.path,
            status: result.is_ok().then_some(200),
            error_code: result.as_ref().err().map(Rejection::code),
            bytes_in: None,
            bytes_out: bytes_sent,
            duration,
            user_agent: None,
            is_rejected_because_log_unavailable: audit.is_audit_log_unavailable,
        });
    }
}

fn method_name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Get { .. } | Operation::GetCrc64 { .. } => "GET",
        Operation::GetMany { .. } => "GET MANY",
        Operation::PutMany { .. } => "PUT MANY",
        Operation::HeadMany { .. } => "HEAD MANY",
        Operation::Head(_) => "HEAD",
        Operation::Handle(native::HandleOperation::Load) => "LOAD",
        Operation::Handle(native::HandleOperation::Close) => "CLOSE",
        Operation::Put { .. } => "PUT",
        Operation::Delete { .. } => "DELETE",
        Operation::List { .. } => "LIST",
        Operation::CreateUpload { .. } => "CREATE UPLOAD",
        Operation::UploadPart { .. } => "UPLOAD PART",
        Operation::CompleteUpload { .. } => "COMPLETE UPLOAD",
        Operation::AbortUpload { .. } => "ABORT UPLOAD",
    }
}
