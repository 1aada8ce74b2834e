//! One RDMA client's session. It starts with the welcome message that follows the login, and lasts
//! until the connection ends.
//!
//! One task receives the client's frames, which are authenticated and numbered messages. It spawns
//! a task per request, and each request task sends its own response.
//!
//! A request arrives as an ordinary message, or as an RDMA WRITE into a request slot.
//!
//! A frame that is out of sequence or violates the protocol can only come from an impostor or a
//! faulty client. Such a frame ends the session without a response.

use crate::append::validate_wait;
use crate::channel::MessageSender;
use crate::context::{FinalWrite, OccupiedSlot, RequestState, ServerState, SessionContext};
use crate::direct::DirectSession;
use crate::follow_up::{FollowUp, FollowUpKind, FollowUpSender};
use crate::handle_table::HandleTable;
use crate::login::{AuthenticatedClient, expired_token_error};
use crate::memory::{ClientAllocator, ClientMemory};
use crate::slots::RequestSlots;
use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tenfour_ops::rejection::{Rejection, Retry, slow_down, slow_down_with_reason};
use tenfour_rdma::{Connection, ConnectionError, OperationError, Provider, Received};
use tenfour_types::Scaled;
use tenfour_types::native::request::RequestOptions;
use tenfour_types::native::suffixes::PROBE_BUCKET_NAME;
use tenfour_types::native::{
    self, Capabilities, FrameError, FrameVerifier, Greeting, OUTSTANDING_REQUESTS_MAX, Operation,
    Request, Response, SESSION_LIFETIME_MS_MAX, SHUTTING_DOWN_MESSAGE, SessionKeys, Target,
    TargetedRequest, ToClient, ToGateway, TransferMode, VersionSelector, Welcome, slot_body_offset,
};
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Maximum number of a session's requests that are running or waiting to send their response. At
/// this limit, no more frames are read.
const REQUEST_TASKS_MAX: usize = 2 * OUTSTANDING_REQUESTS_MAX;
/// Time that a client has to read the `Closing` message and disconnect.
const CLOSE_NOTICE_TIMEOUT: Duration = Duration::from_millis(200);

/// Why a session ends.
#[derive(Debug, Error)]
enum SessionEndReason {
    #[error("protocol violation by the client: {0}")]
    ProtocolViolation(&'static str),
    #[error("the gateway panicked while handling a request from this client")]
    HandlerPanicked,
    #[error("invalid frame: {0}")]
    Frame(#[from] FrameError),
    #[error("connection error: {0}")]
    Connection(#[from] ConnectionError),
    #[error("RDMA operation failed: {0}")]
    Operation(#[from] OperationError),
    #[error("the gateway terminated the session: {}", .0.message())]
    TerminatedByGateway(Rejection),
}

/// The session of an authenticated client.
pub(super) struct ClientSession {
    context: Arc<SessionContext>,
    client: AuthenticatedClient,
    frame_verifier: FrameVerifier,
    request_tasks: JoinSet<()>,
    /// Whether the client was sent the capabilities.
    has_capabilities: bool,
}

/// Returns the policy condition keys that all requests on a connection share.
fn connection_condition_keys(connection: &Connection) -> Vec<(String, String)> {
    let source_ip = if connection.provider() == Provider::Shm {
        Some(IpAddr::from(Ipv4Addr::LOCALHOST))
    } else {
        let socket = connection
            .liveness_fd()
            .try_clone_to_owned()
            .map(TcpStream::from);
        socket
            .and_then(|socket| socket.peer_addr())
            .ok()
            .map(|peer| peer.ip().to_canonical())
    };
    // If the address is unknown, use a value that is not an IP address. Policies then fail closed:
    // an `Allow` with a source IP condition does not apply, and a `Deny` with one does.
    let source_ip =
        source_ip.map_or_else(|| "unknown".to_owned(), |source_ip| source_ip.to_string());
    vec![
        (
            "aws:SecureTransport".to_owned(),
            connection.is_encrypted().to_string(),
        ),
        ("aws:SourceIp".to_owned(), source_ip),
    ]
}

impl ClientSession {
    /// Sends the welcome message. Returns `None` if the client has disconnected, or its user has
    /// too many connections.
    pub(super) async fn start(
        server: Arc<ServerState>,
        connection: Connection,
        client: AuthenticatedClient,
        session_keys: SessionKeys,
        client_memory: &ClientMemory,
        accepts_crc64: bool,
        client_greeting: &Greeting,
    ) -> Option<Self> {
        let sender = MessageSender::new(connection.clone(), session_keys.to_client);
        let has_private_pool = connection.provider() == Provider::Shm;
        let config = server.backend.config();
        let user = client.requester.account_name(&config);
        let mut user_connection = server.users.register_connection(&user);
        if user_connection.is_none() {
            tenfour_rdma::notices::warn("an RDMA client was rejected, because its user has too many connections: raise `rdma_connections_per_user`".to_owned());
        }
        if has_private_pool && !client.requester.is_root(&config) {
            let pool_share = server.private_pool_shares.try_acquire(user);
            if pool_share.is_none() {
                tenfour_rdma::notices::warn("an RDMA client was rejected, because its user has used up its share of the memory for shm clients: raise `rdma_shm_memory`".to_owned());
            }
            user_connection = user_connection
                .zip(pool_share)
                .map(|(user_connection, share)| user_connection.with_private_pool(share));
        }
        let Some(user_connection) = user_connection else {
            let rejection = slow_down_with_reason("this user has too many RDMA connections");
            send_close_notice(&sender, rejection).await;
            return None;
        };
        let user_share_permits =
            (!has_private_pool).then(|| user_connection.memory_permits.clone());
        let allocator = ClientAllocator::new(client_memory.pool().clone(), user_share_permits);
        let (request_slots, granted_slots) =
            RequestSlots::create_and_grant(connection.clone(), &allocator);
        let welcome = Welcome {
            slots: granted_slots,
            requests_max: OUTSTANDING_REQUESTS_MAX as u32,
            transport: connection.provider().to_string(),
        };
        let has_capabilities = client_greeting.wants_capabilities();
        if has_capabilities {
            sender
                .send(&ToClient::Capabilities(Capabilities::ALL))
                .await
                .ok()?;
        }
        let direct_session = client_greeting
            .supports_direct_reads()
            .then(|| DirectSession::new(&*server.backend, &connection))
            .flatten();
        if let Some(direct_session) = &direct_session {
            sender
                .send(&ToClient::DirectReads(direct_session.offer))
                .await
                .ok()?;
        }
        sender.send(&ToClient::Welcome(welcome)).await.ok()?;
        let context = SessionContext {
            server,
            requester: client
                .requester
                .clone()
                .with_condition_keys(connection_condition_keys(&connection)),
            sender,
            allocator,
            accepts_crc64,
            direct_session,
            part_list_permits: Semaphore::new(super::uploads::CONCURRENT_PART_LISTS_MAX),
            request_slots,
            handles: HandleTable::default(),
            in_flight_requests: Mutex::default(),
            user_connection,
            is_stopping: watch::Sender::new(false),
        };
        let frame_verifier = FrameVerifier::new(session_keys.to_gateway);
        let context = Arc::new(context);
        Some(Self {
            context,
            client,
            frame_verifier,
            request_tasks: JoinSet::new(),
            has_capabilities,
        })
    }

    /// Serves the client until it disconnects, violates the protocol or loses its credentials, or
    /// the gateway stops.
    pub(super) async fn run(
        mut self,
        stop_receiver: watch::Receiver<bool>,
        config_updates: watch::Receiver<Arc<Config>>,
    ) {
        let connection_id = self.context.sender.connection.id();
        let mut handle_review_task = JoinSet::new();
        handle_review_task.spawn(self.context.clone().review_handles(config_updates.clone()));
        let end_reason = self.receive_loop(stop_receiver, config_updates).await;
        handle_review_task.shutdown().await;
        // Abort running requests. A metadata commit that was already sent is not affected, since it
        // runs in its own task.
        self.request_tasks.shutdown().await;
        self.context.handles.clear();
        match end_reason {
            SessionEndReason::TerminatedByGateway(rejection) => {
                tracing::info!(
                    connection = connection_id,
                    reason = rejection.message(),
                    "terminating an RDMA client's session"
                );
                send_close_notice(&self.context.sender, rejection).await;
            }
            end_reason @ (SessionEndReason::ProtocolViolation(_)
            | SessionEndReason::HandlerPanicked
            | SessionEndReason::Frame(_)) => {
                tracing::warn!(
                    connection = connection_id,
                    user = self.context.requester.access_key,
                    reason = %end_reason,
                    "closing an RDMA client's connection after a protocol error or a handler panic"
                );
            }
            end_reason => {
                tracing::debug!(connection = connection_id, reason = %end_reason, "an RDMA client's session ended");
            }
        }
    }

    async fn receive_loop(
        &mut self,
        mut stop_receiver: watch::Receiver<bool>,
        mut config_updates: watch::Receiver<Arc<Config>>,
    ) -> SessionEndReason {
        let connection = self.context.sender.connection.clone();
        let mut session_lifetime_timer =
            std::pin::pin!(sleep(Duration::from_millis(SESSION_LIFETIME_MS_MAX)));
        let mut shutdown_timer = std::pin::pin!(sleep(Duration::MAX));
        let mut credential_expiry_timer =
            std::pin::pin!(sleep(self.client.time_to_expiry().unwrap_or(Duration::MAX)));
        loop {
            let result = tokio::select! {
                received = connection.recv(), if self.request_tasks.len() < REQUEST_TASKS_MAX => match received {
                    Ok(Received::Message(frame)) => self.handle_frame(&frame),
                    Ok(Received::Immediate { value, bytes }) => self.handle_slot_write(value, bytes).await,
                    Err(error) => Err(error.into()),
                },
                Some(join_result) = self.request_tasks.join_next() => match join_result {
                    Err(error) if error.is_panic() => Err(SessionEndReason::HandlerPanicked),
                    _ => Ok(()),
                },
                // Check the credentials against the backend's current configuration. The
                // configuration in `config_updates` may predate this session's login.
                Ok(()) = config_updates.changed() => {
                    config_updates.mark_unchanged();
                    self.check_credentials_still_valid(&self.context.server.backend.config())
                }
                () = &mut session_lifetime_timer => Err(SessionEndReason::TerminatedByGateway(Rejection::new("ExpiredToken", "The session has reached its maximum age. Reconnect."))),
                () = &mut credential_expiry_timer => Err(SessionEndReason::TerminatedByGateway(expired_token_error())),
                () = wait_for_stop(&mut stop_receiver), if !self.is_stopping() => {
                    self.context.is_stopping.send_replace(true);
                    shutdown_timer.as_mut().reset(tokio::time::Instant::now() + self.context.server.shutdown_timeout.scaled());
                    Ok(())
                }
                () = &mut shutdown_timer, if self.is_stopping() => Err(SessionEndReason::TerminatedByGateway(shutting_down_error())),
            };
            if let Err(end_reason) = result {
                return end_reason;
            }
            if self.is_stopping() && self.request_tasks.is_empty() {
                return SessionEndReason::TerminatedByGateway(shutting_down_error());
            }
        }
    }

    fn is_stopping(&self) -> bool {
        *self.context.is_stopping.borrow()
    }

    /// Fails, which ends the session, if the client's credentials are no longer valid.
    fn check_credentials_still_valid(&self, config: &Config) -> Result<(), SessionEndReason> {
        self.client
            .check_still_valid(config)
            .map_err(|error| SessionEndReason::TerminatedByGateway(error.into()))
    }

    fn handle_frame(&mut self, frame: &[u8]) -> Result<(), SessionEndReason> {
        let (message, trailing_bytes) = self.frame_verifier.open(frame)?;
        if !trailing_bytes.is_empty() {
            return Err(SessionEndReason::ProtocolViolation(
                "trailing bytes after a message",
            ));
        }
        let Ok(decoded_message) = native::request::decode(message) else {
            return self.reject_unsupported_request(message, None);
        };
        match decoded_message {
            message @ (ToGateway::Request { .. }
            | ToGateway::RequestWithKey { .. }
            | ToGateway::RequestWithOptions { .. }
            | ToGateway::DirectRequest { .. }
            | ToGateway::Targeted(_)) => match message.into_request() {
                Some(targeted) if !has_inline_body(&targeted.request.operation) => {
                    self.spawn_request(targeted, None)
                }
                _ => Err(SessionEndReason::ProtocolViolation(
                    "a PUT declares inline data, but was not sent in a request slot",
                )),
            },
            ToGateway::Digest { request_id, digest } => {
                self.handle_follow_up(request_id, FollowUp::Digest(digest))
            }
            ToGateway::Grants { request_id, grants } => {
                self.handle_follow_up(request_id, FollowUp::DirectReadGrants(grants))
            }
            ToGateway::Written {
                request_id,
                chunk_number,
            } => self.handle_follow_up(request_id, FollowUp::ChunkWritten(chunk_number)),
            ToGateway::MoreParts { request_id, parts } => {
                self.handle_follow_up(request_id, FollowUp::Parts(parts))
            }
            ToGateway::ReadItems { request_id, items } => {
                self.handle_follow_up(request_id, FollowUp::ReadItems(items))
            }
            ToGateway::WriteItems { request_id, items } => {
                self.handle_follow_up(request_id, FollowUp::WriteItems(items))
            }
            ToGateway::MoreEntries {
                request_id,
                message_count: message_credits,
            } => self.handle_follow_up(request_id, FollowUp::ListingCredit(message_credits)),
        }
    }

    async fn handle_slot_write(
        &mut self,
        slot_index: u32,
        frame_len: u32,
    ) -> Result<(), SessionEndReason> {
        let sealed_slot = self.context.request_slots.seal(slot_index).await;
        let sealed_slot = sealed_slot.ok_or(SessionEndReason::ProtocolViolation(
            "the client wrote to a request slot that was not granted to it",
        ))?;
        let frame =
            sealed_slot
                .get(..frame_len as usize)
                .ok_or(SessionEndReason::ProtocolViolation(
                    "the client's write is larger than the request slot",
                ))?;
        let (message, _) = self.frame_verifier.open(frame)?;
        let body_start = slot_body_offset(message.len());
        let Ok(decoded_message) = native::request::decode(message) else {
            let message = message.to_vec();
            let occupied_slot = OccupiedSlot {
                index: slot_index as u16,
                buffer: sealed_slot.into_buffer(),
                content_range: 0..0,
            };
            return self.reject_unsupported_request(&message, Some(occupied_slot));
        };
        let targeted = decoded_message
            .into_request()
            .filter(|targeted| !targeted.allows_direct_read)
            .ok_or(SessionEndReason::ProtocolViolation(
                "the client wrote a message other than a request to a request slot",
            ))?;
        let content_range = if has_inline_body(&targeted.request.operation) {
            body_start..frame.len()
        } else {
            0..0
        };
        if content_range.start > content_range.end {
            return Err(SessionEndReason::ProtocolViolation(
                "the request in the slot is truncated",
            ));
        }
        let occupied_slot = OccupiedSlot {
            index: slot_index as u16,
            buffer: sealed_slot.into_buffer(),
            content_range,
        };
        self.spawn_request(targeted, Some(occupied_slot))
    }

    /// Responds to a message that this gateway cannot decode, such as an operation of a newer
    /// release. A client without capabilities sends none, and a running request cannot take one.
    fn reject_unsupported_request(
        &mut self,
        message: &[u8],
        occupied_slot: Option<OccupiedSlot>,
    ) -> Result<(), SessionEndReason> {
        let request_id = native::request::peek_request_id(message)
            .filter(|_| self.has_capabilities)
            .ok_or(SessionEndReason::ProtocolViolation("undecodable message"))?;
        self.register_request(request_id, None)?;
        let context = self.context.clone();
        self.request_tasks.spawn(async move {
            let state = RequestState::new(request_id, occupied_slot);
            let error = Rejection::new(
                "NotImplemented",
                "This gateway does not support the request. It may be older than the client.",
            );
            context.finish_request(state, Err(error), None).await;
        });
        Ok(())
    }

    fn register_request(
        &self,
        request_id: u32,
        follow_up_sender: Option<FollowUpSender>,
    ) -> Result<(), SessionEndReason> {
        let mut in_flight_requests = self.context.in_flight_requests.lock();
        if in_flight_requests.len() >= OUTSTANDING_REQUESTS_MAX {
            return Err(SessionEndReason::ProtocolViolation(
                "the client has more requests in flight than the welcome message allows",
            ));
        }
        match in_flight_requests.entry(request_id) {
            Entry::Occupied(_) => {
                return Err(SessionEndReason::ProtocolViolation(
                    "the request id is already in use",
                ));
            }
            Entry::Vacant(entry) => entry.insert(follow_up_sender),
        };
        Ok(())
    }

    fn spawn_request(
        &mut self,
        targeted: TargetedRequest,
        occupied_slot: Option<OccupiedSlot>,
    ) -> Result<(), SessionEndReason> {
        let TargetedRequest {
            request_id,
            request,
            target,
            options,
            allows_direct_read,
        } = targeted;
        let follow_up_kind = if options.flags & RequestOptions::DIGEST_LAST == 0 {
            let is_direct = allows_direct_read && options == RequestOptions::default();
            FollowUpKind::for_operation(&request.operation)
                .or(is_direct.then_some(FollowUpKind::DirectReadGrants))
        } else {
            Some(FollowUpKind::Digest)
        };
        let (follow_up_sender, follow_up_receiver) = match follow_up_kind {
            Some(kind) => {
                let (sender, follow_up_receiver) = mpsc::channel(kind.queue_capacity());
                (Some((kind, sender)), Some(follow_up_receiver))
            }
            None => (None, None),
        };
        self.register_request(request_id, follow_up_sender)?;
        self.context.close_handle_if_requested(&request, &target);
        let context = self.context.clone();
        let is_stopping = self.is_stopping();
        let task = async move {
            let mut state = RequestState {
                target,
                follow_ups: follow_up_receiver,
                ..RequestState::new(request_id, occupied_slot)
            };
            if state.target == Target::Object && request.bucket == PROBE_BUCKET_NAME {
                // The key is padding, with which the client proves its path in both directions.
                if !request.key.is_empty() {
                    let entries = vec![native::Entry::CommonPrefix(request.key)];
                    let echo = ToClient::Entries {
                        request_id,
                        entries,
                    };
                    // If the connection has failed, the session ends.
                    let _ = context.sender.send(&echo).await;
                }
                return context
                    .finish_request(state, Ok(Response::BatchDone), None)
                    .await;
            }
            if let Err(error) = context.start_request(&mut state, &request) {
                return context.finish_request(state, Err(error), None).await;
            }
            let Ok(request_permit) = context
                .user_connection
                .request_permits
                .clone()
                .try_acquire_owned()
            else {
                return context.finish_request(state, Err(slow_down()), None).await;
            };
            if is_stopping {
                return context
                    .finish_request(state, Err(shutting_down_error()), None)
                    .await;
            }
            if options.flags & !RequestOptions::flags_for(&request.operation) != 0 {
                let error = Rejection::new(
                    "NotImplemented",
                    "The request has an option that this gateway does not support for the operation.",
                );
                return context.finish_request(state, Err(error), None).await;
            }
            state.wants_fast_etag = options.flags & RequestOptions::FAST_ETAG != 0;
            state.is_digest_last = options.flags & RequestOptions::DIGEST_LAST != 0;
            match validate_wait(&request, &state.target, options.wait_ms) {
                Ok(wait_timeout) => state.wait_timeout = wait_timeout,
                Err(error) => return context.finish_request(state, Err(error), None).await,
            }
            match context.validate_customer_key(&request, &state.target, options.customer_key) {
                Ok(customer_key) => state.customer_key = customer_key,
                Err(error) => return context.finish_request(state, Err(error), None).await,
            }
            let (result, final_write) = match context.dispatch_request(request, &mut state).await {
                Ok((response, final_write)) => (Ok(response), final_write),
                Err(error) => (Err(error), None),
            };
            context.finish_request(state, result, final_write).await;
            drop(request_permit);
        };
        self.request_tasks.spawn(task);
        Ok(())
    }

    fn handle_follow_up(
        &self,
        request_id: u32,
        follow_up: FollowUp,
    ) -> Result<(), SessionEndReason> {
        match self.context.in_flight_requests.lock().get(&request_id) {
            Some(Some((kind, _))) if !kind.accepts(&follow_up) => {
                Err(SessionEndReason::ProtocolViolation(
                    "wrong kind of follow-up message for this request",
                ))
            }
            Some(Some((_, sender))) => match sender.try_send(follow_up) {
                // A closed queue means that the request needs no more input, and is about to
                // respond.
                Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
                Err(mpsc::error::TrySendError::Full(_)) => {
                    Err(SessionEndReason::ProtocolViolation(
                        "too many follow-up messages for a request",
                    ))
                }
            },
            Some(None) => Err(SessionEndReason::ProtocolViolation(
                "follow-up message for a request that accepts none",
            )),
            // The request is no longer in flight: it was rejected while the client was sending this
            // message.
            None => Ok(()),
        }
    }
}

impl SessionContext {
    async fn dispatch_request(
        &self,
        request: Request,
        state: &mut RequestState,
    ) -> Result<(Response, FinalWrite), Rejection> {
        self.admit(&request.operation).await?;
        let Request {
            bucket,
            key,
            expected_owner,
            operation,
        } = request;
        if state.target == Target::Bucket {
            let bucket_and_expected_owner = (bucket.as_str(), expected_owner.as_deref());
            let response =
                Box::pin(self.handle_bucket_request(bucket_and_expected_owner, operation, state));
            return Ok((response.await?, None));
        }
        let target = state.target.clone();
        let version_selector = target.selector();
        super::handles::validate_selector(version_selector, &operation)?;
        let access = super::objects::new_access_request(self, &bucket, expected_owner.as_deref())?
            .with_request_context(state.audit.request_context.as_ref());
        let uses_crc64 = self.accepts_crc64 && matches!(operation, Operation::GetCrc64 { .. });
        // Box each operation's future. Otherwise every request's task would be as large as the
        // largest of these futures.
        let result = match operation {
            Operation::Get { read, destination } | Operation::GetCrc64 { read, destination } => {
                let read_params = (read, destination, uses_crc64);
                return Box::pin(self.get(&access, &key, version_selector, read_params, state))
                    .await;
            }
            Operation::GetMany { count, .. } if version_selector == VersionSelector::Open(None) => {
                Box::pin(self.look_up_many(&access, version_selector, count, state)).await
            }
            Operation::HeadMany { count } => {
                Box::pin(self.look_up_many(&access, version_selector, count, state)).await
            }
            Operation::GetMany { count, destination } => {
                Box::pin(self.get_many(&access, version_selector, count, destination, state)).await
            }
            Operation::PutMany { count } => {
                Box::pin(self.put_many(&access, version_selector, count, state)).await
            }
            Operation::Head(read) => match version_selector {
                VersionSelector::Open(version_id) => {
                    Box::pin(self.open_handle(&access, &key, version_id, read, state)).await
                }
                _ => Box::pin(self.head(&access, (&key, version_selector), read, state)).await,
            },
            Operation::Handle(operation) => {
                Box::pin(self.load_or_close_handle(&access, &key, version_selector, operation))
                    .await
            }
            Operation::Put {
                headers,
                precondition,
                content,
            } => {
                Box::pin(self.put(
                    &access,
                    (&key, version_selector),
                    (headers, precondition),
                    content,
                    state,
                ))
                .await
            }
            Operation::Delete { precondition } => {
                Box::pin(self.delete(&access, &key, precondition, version_selector)).await
            }
            Operation::List {
                prefix,
                delimiter,
                start,
                limit,
                window,
            } => {
                let listing_params = super::listing::ListingParams {
                    prefix,
                    delimiter,
                    start,
                    limit,
                    initial_credit: window,
                };
                match version_selector {
                    VersionSelector::None => {
                        Box::pin(self.list(&access, listing_params, state)).await
                    }
                    _ => Box::pin(self.list_versions(&access, listing_params, state)).await,
                }
            }
            Operation::CreateUpload { headers, checksum } => {
                Box::pin(self.create_upload(&access, &key, headers, checksum, state)).await
            }
            Operation::UploadPart {
                upload,
                number,
                content,
            } => Box::pin(self.upload_part(&access, &key, &upload, number, content, state)).await,
            Operation::CompleteUpload {
                upload,
                count,
                parts,
                precondition,
                checksum,
                full_object: is_full_object_checksum,
                size,
            } => {
                let params = super::uploads::CompleteUploadParams {
                    part_count: count,
                    precondition,
                    checksum,
                    is_full_object_checksum,
                    size,
                };
                Box::pin(self.complete_upload(
                    &access,
                    (&key, version_selector),
                    &upload,
                    params,
                    parts,
                    state,
                ))
                .await
            }
            Operation::AbortUpload { upload } => {
                Box::pin(self.abort_upload(&access, &key, &upload)).await
            }
        };
        Ok((result?, None))
    }
}

fn has_inline_body(operation: &Operation) -> bool {
    match operation {
        Operation::Put { content, .. } | Operation::UploadPart { content, .. } => {
            content.mode == TransferMode::Inline
        }
        _ => false,
    }
}

fn shutting_down_error() -> Rejection {
    Rejection::new("ServiceUnavailable", SHUTTING_DOWN_MESSAGE).with_retry(Retry::Later)
}

async fn send_close_notice(sender: &MessageSender, rejection: Rejection) {
    let notice_future = timeout(CLOSE_NOTICE_TIMEOUT.scaled(), async {
        sender.send(&ToClient::Closing(rejection.into())).await?;
        // The client disconnects once it has read the notice.
        sender.connection.closed().await;
        Ok::<_, OperationError>(())
    });
    if !matches!(notice_future.await, Ok(Ok(()))) {
        tracing::debug!("failed to notify a client that its session has ended");
    }
}

/// Returns when the server is asked to stop, or is dropped.
pub(super) async fn wait_for_stop(stop_receiver: &mut watch::Receiver<bool>) {
    let _ = stop_receiver.wait_for(|should_stop| *should_stop).await;
}
