//! A link is one connection to a gateway, from login to close. It tracks each outstanding request
//! by id until the response arrives.
//!
//! Invariant: a request's grants stay valid until the gateway has responded or the connection is
//! dead. Revoking a grant that the gateway still uses would fail every other request on the
//! connection.

mod call;
mod encryption;
mod proof;
mod receive;

pub(super) use call::Call;

use super::config::ClientConfig;
use super::digest::DigestKind;
use super::error::{AttemptFailure, Error, permanent_error};
use super::node_links::NodeLinks;
use bytes::{BufMut as _, Bytes, BytesMut};
use rand::RngExt as _;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tenfour_rdma::{
    Buffer, ConnectError, ConnectOptions, Connection, DeviceGrant, Domain, Endpoint, Frozen, Grant,
    OperationError, ReadGrant, Received, Remote, Unsealed,
};
use tenfour_types::direct::Chunk;
use tenfour_types::native::batch::ItemResult;
use tenfour_types::native::login::{LoginSecrets, SigningKey, format_access_key, format_date};
use tenfour_types::native::{
    Capabilities, CustomerKey, Entry, FrameSigner, FrameVerifier, Greeting, HEADER_BYTES, Login,
    LoginResponse, OUTSTANDING_REQUESTS_MAX, Refusal, RequestSlot, Response, ToClient, ToGateway,
    VersionEntry, Welcome, response, slot_body_offset,
};
use tenfour_types::{Scaled, Wire as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

/// Lifetime of a request's grant. It is deliberately long, so that a grant never expires while the
/// gateway may still use it. Grants are normally revoked when the response arrives.
pub(super) const GRANT_TTL: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of one grant, in bytes.
pub(super) const GRANT_BYTES_MAX: usize = 1 << 30;
/// Maximum number of a connection's requests that wait for an object to grow.
pub(super) const WAITING_READS_MAX: usize = OUTSTANDING_REQUESTS_MAX / 2;
const SECONDS_PER_DAY: u64 = 24 * 3600;

/// An event for a pending request: a message from the gateway, or the loss of the connection.
pub(super) enum RequestEvent {
    /// In a `PutMode::Push` PUT, the gateway is ready for a chunk. Holds the chunk's index, and the
    /// gateway memory that the client must write it to.
    ChunkDestination(u32, Remote),
    /// The next entries of an object listing.
    ObjectEntries(Vec<Entry>),
    /// The next entries of a version listing.
    VersionEntries(Vec<VersionEntry>),
    /// The results of the next items of a batch.
    ItemResults(Vec<ItemResult>),
    /// The gateway has assigned these chunks of a read to storage nodes, which will write them
    /// straight to the client (a direct read). The client must reply with a grant for each chunk.
    ChunksAssigned(Vec<Chunk>),
    /// In a direct read, consecutive chunks have been written to the client's buffer. Holds the
    /// first chunk's offset, and each chunk's digest.
    ChunksDelivered(u64, Vec<[u8; 32]>),
    /// The final response, with the request's grants.
    Reply(Box<Reply>),
    /// The connection died, so no response will come. Returns the request's grants to the caller.
    Broken(RequestGrants),
}

pub(super) struct Reply {
    pub(super) node_transport: String,
    pub(super) result: Result<Response, Refusal>,
    pub(super) grants: RequestGrants,
}

/// The client memory that the gateway may access for one request.
#[derive(Default)]
pub(super) struct RequestGrants {
    pub(super) write_grant: Option<Grant<Unsealed>>,
    pub(super) read_grants: Vec<ReadGrant>,
    /// GPU memory, granted for reading or writing.
    pub(super) device_grants: Vec<DeviceGrant>,
}

impl RequestGrants {
    /// Revokes a GET's write grant, and returns its buffer.
    pub(super) async fn revoke_into_buffer(self) -> Option<Buffer> {
        match self.write_grant {
            Some(grant) => Some(grant.seal().await.into_buffer()),
            None => None,
        }
    }
}

/// Tracks a loaded copy, which is an object that the gateway holds in memory so that the client can
/// read it without sending requests. Dropping the guard sets `is_withdrawn`, so that reads stop
/// using the copy. The guard is dropped when the gateway withdraws the copy, the object handle is
/// closed, or the connection ends.
pub(super) struct LoadedCopyGuard {
    pub(super) is_withdrawn: Arc<AtomicBool>,
    /// Dropping this sender wakes the task that unmaps the copy.
    pub(super) _unmap_tx: oneshot::Sender<()>,
}

impl Drop for LoadedCopyGuard {
    fn drop(&mut self) {
        self.is_withdrawn.store(true, Ordering::Release);
    }
}

/// A request that failed before it was sent, with its grants.
pub(super) struct UnsentRequest {
    pub(super) failure: AttemptFailure,
    pub(super) grants: RequestGrants,
}

impl From<UnsentRequest> for AttemptFailure {
    fn from(unsent_request: UnsentRequest) -> Self {
        unsent_request.failure
    }
}

pub(super) struct PendingRequest {
    /// Sends events to the caller. The channel is unbounded, but the protocol limits how many
    /// events can be queued. Besides the final response, the limit is:
    ///
    /// - 4 chunk destinations for a PUT;
    /// - 16 messages for a listing;
    /// - the results of one batch;
    /// - one message per stripe in flight for a direct read.
    pub(super) event_tx: mpsc::UnboundedSender<RequestEvent>,
    pub(super) grants: RequestGrants,
    /// Counts against `WAITING_READS_MAX` until the response, even if the caller has given up.
    is_waiting_read: bool,
    pub(super) _request_permit: OwnedSemaphorePermit,
}

/// The part of a link that is shared between its calls and its receive task.
pub(super) struct LinkCore {
    pub(super) connection: Connection,
    state: Mutex<LinkState>,
    pub(super) transport_name: String,
    /// The connections to storage nodes for direct reads. `None` if the gateway does not offer
    /// direct reads, or this connection is encrypted.
    pub(super) node_links: Option<Arc<NodeLinks>>,
}

#[derive(Default)]
pub(super) struct LinkState {
    pub(super) pending_requests: HashMap<u32, PendingRequest>,
    pub(super) free_slots: Vec<RequestSlot>,
    pub(super) is_dead: bool,
    /// The gateway is shutting down: it completes requests in flight, but accepts no new ones.
    pub(super) is_stopping: bool,
    /// The time since which all of the gateway's responses have been `ServiceUnavailable`. `None`
    /// if its last response was something else.
    pub(super) unavailable_since: Option<Instant>,
    /// The gateway's in-memory copies that this client may currently read, keyed by object handle
    /// id.
    pub(super) loaded_copies: HashMap<u64, LoadedCopyGuard>,
    last_request_id: u32,
}

impl LinkCore {
    pub(super) fn lock_state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An authenticated connection to a gateway.
pub(crate) struct Link {
    pub(super) core: Arc<LinkCore>,
    pub(super) digest_kind: DigestKind,
    /// Empty for a gateway of release d580d240 or older.
    pub(super) capabilities: Capabilities,
    /// Whether the gateway supports batches. Without capabilities, the first batch call probes it.
    pub(super) supports_batches: tokio::sync::OnceCell<bool>,
    frame_signer: tokio::sync::Mutex<FrameSigner>,
    request_permits: Arc<Semaphore>,
    /// The SSE-C key that is sent with object requests. Never set on an unencrypted connection.
    customer_key: Option<CustomerKey>,
    receive_task: JoinHandle<()>,
    /// Never sends. Its receivers learn when the link is dropped.
    pub(super) drop_signal: watch::Sender<()>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.receive_task.abort();
        let pending_requests = {
            let mut state = self.core.lock_state();
            state.is_dead = true;
            std::mem::take(&mut state.pending_requests)
        };
        // Drop the grants only after closing the connection, so that the gateway never accesses
        // memory whose grant is revoked.
        let core = self.core.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                core.connection.close().await;
                drop(pending_requests);
            });
        }
    }
}

/// What a gateway announces while a client connects and logs in.
struct GatewayOffer {
    greeting: Greeting,
    capabilities: Capabilities,
    node_links: Option<Arc<NodeLinks>>,
    welcome: Welcome,
}

impl Link {
    /// Connects and logs in.
    pub(super) async fn connect(
        domain: &Domain,
        endpoint: &Endpoint,
        config: &ClientConfig,
    ) -> Result<Arc<Self>, Error> {
        let login_with_timeout = timeout(
            config.connect_deadline.scaled(),
            Self::log_in(domain, endpoint, config),
        );
        login_with_timeout
            .await
            .unwrap_or(Err(ConnectError::Timeout.into()))
    }

    async fn log_in(
        domain: &Domain,
        endpoint: &Endpoint,
        config: &ClientConfig,
    ) -> Result<Arc<Self>, Error> {
        let client_greeting = encryption::build_greeting(random_nonce(), config);
        let options = ConnectOptions {
            private_data: client_greeting.encode().to_vec(),
            timeout: config.connect_deadline,
        };
        let connection = domain.connect(endpoint, options).await?;
        let gateway_greeting = Greeting::decode(connection.peer_private_data());
        let gateway_greeting = gateway_greeting.map_err(|_| {
            Error::Untrusted("it is not a gateway, or uses another protocol version")
        })?;
        let days_since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs()
            / SECONDS_PER_DAY;
        let date = format_date(i64::try_from(days_since_epoch).unwrap_or(0));
        let signing_key = SigningKey::derive_for_s3(&config.secret_key, &date, &config.region);
        let access_key = format_access_key(&config.access_key, config.session_token.as_deref());
        let credential_scope = (access_key.as_str(), date.as_str(), config.region.as_str());
        let transport_binding = encryption::transport_binding(&connection, &gateway_greeting)?;
        let secrets = LoginSecrets::new(
            signing_key,
            &client_greeting,
            &gateway_greeting,
            transport_binding,
            credential_scope,
        );
        let login = Login {
            access_key: access_key.clone(),
            date: date.clone(),
            region: config.region.clone(),
            proof: secrets.client_proof(),
        };
        let to_broken_error = |_| Error::Broken;
        drop(
            connection
                .post_send(Bytes::from(login.to_bytes()))
                .await
                .map_err(to_broken_error)?,
        );
        let login_response_bytes = receive_message(&connection).await?;
        match LoginResponse::from_bytes(&login_response_bytes) {
            Ok(LoginResponse::Accepted(proof)) if secrets.verify_gateway_proof(proof) => {}
            Ok(LoginResponse::Accepted(_)) => {
                return Err(Error::Untrusted(
                    "it failed to prove that it knows this user's secret key",
                ));
            }
            Ok(LoginResponse::Rejected(rejection)) => return Err(Error::Refused(rejection)),
            Err(_) => return Err(Error::Untrusted("its login response is malformed")),
        }
        let session_keys = secrets.session_keys();
        let mut frame_verifier = FrameVerifier::new(session_keys.to_client);
        let mut message =
            verify_and_decode_frame(&mut frame_verifier, &receive_message(&connection).await?)?;
        let mut capabilities = Capabilities::default();
        if let ToClient::Capabilities(offered) = message {
            capabilities = offered;
            message =
                verify_and_decode_frame(&mut frame_verifier, &receive_message(&connection).await?)?;
        }
        let mut node_links = None;
        if let ToClient::DirectReads(offer) = message {
            node_links =
                (!connection.is_encrypted()).then(|| NodeLinks::new(domain.clone(), offer));
            message =
                verify_and_decode_frame(&mut frame_verifier, &receive_message(&connection).await?)?;
        }
        let welcome = match message {
            ToClient::Welcome(welcome) => welcome,
            ToClient::Closing(rejection) => return Err(Error::Refused(rejection)),
            _ => return Err(Error::Untrusted("it did not send a welcome message")),
        };
        let customer_key = encryption::customer_key_to_send(&connection, config)?;
        Ok(Self::start_after_login(
            connection,
            FrameSigner::new(session_keys.to_gateway),
            frame_verifier,
            customer_key,
            GatewayOffer {
                greeting: gateway_greeting,
                capabilities,
                node_links,
                welcome,
            },
        ))
    }

    fn start_after_login(
        connection: Connection,
        frame_signer: FrameSigner,
        frame_verifier: FrameVerifier,
        customer_key: Option<CustomerKey>,
        offer: GatewayOffer,
    ) -> Arc<Self> {
        let GatewayOffer {
            greeting: gateway_greeting,
            capabilities,
            node_links,
            welcome,
        } = offer;
        let state = LinkState {
            free_slots: welcome.slots,
            ..LinkState::default()
        };
        let core = Arc::new(LinkCore {
            connection,
            state: Mutex::new(state),
            transport_name: welcome.transport,
            node_links,
        });
        let receive_task = tokio::spawn(receive::run_receive_loop(core.clone(), frame_verifier));
        let request_permits = Arc::new(Semaphore::new(welcome.requests_max as usize));
        Arc::new(Self {
            core,
            digest_kind: if gateway_greeting.accepts_crc64() {
                DigestKind::Crc64
            } else {
                DigestKind::Blake3
            },
            capabilities,
            supports_batches: tokio::sync::OnceCell::new(),
            frame_signer: tokio::sync::Mutex::new(frame_signer),
            request_permits,
            customer_key,
            receive_task,
            drop_signal: watch::Sender::new(()),
        })
    }

    /// Whether the link accepts new calls.
    pub(super) fn is_usable(&self) -> bool {
        let state = self.core.lock_state();
        !state.is_dead && !state.is_stopping && self.core.connection.is_connected()
    }

    pub(super) fn check_supports_appends(&self) -> Result<(), Error> {
        if self.capabilities.contains(Capabilities::APPENDS) {
            return Ok(());
        }
        let message = "This gateway supports neither appends nor waiting reads. Upgrade it.";
        Err(permanent_error("NotImplemented", message.to_owned()))
    }

    pub(super) fn served(&self, node_transport: String) -> super::Served {
        super::Served {
            carrier: self.transport_name().to_owned(),
            fabric: node_transport,
        }
    }

    pub(super) fn transport_name(&self) -> &str {
        &self.core.transport_name
    }

    /// Adds a request to the table of pending requests, without sending it. First waits until the
    /// number of requests in flight is below the gateway's limit.
    pub(super) async fn register_call(
        self: &Arc<Self>,
        grants: RequestGrants,
    ) -> Result<Call, UnsentRequest> {
        let permit = self.request_permits.clone().acquire_owned().await;
        let (event_tx, event_rx) = mpsc::unbounded_channel();
        let mut state = self.core.lock_state();
        let permit = match permit {
            Ok(permit) if !state.is_dead => permit,
            _ => {
                return Err(UnsentRequest {
                    failure: AttemptFailure::connection_broken(false),
                    grants,
                });
            }
        };
        let request_id = loop {
            state.last_request_id = state.last_request_id.wrapping_add(1);
            if !state.pending_requests.contains_key(&state.last_request_id) {
                break state.last_request_id;
            }
        };
        state.pending_requests.insert(
            request_id,
            PendingRequest {
                event_tx,
                grants,
                is_waiting_read: false,
                _request_permit: permit,
            },
        );
        drop(state);
        Ok(Call {
            link: self.clone(),
            request_id,
            event_rx,
            is_sent: false,
        })
    }

    /// Takes a free slot for a small PUT, if there is one.
    pub(super) fn take_slot(&self) -> Option<SlotGuard<'_>> {
        let slot = self.core.lock_state().free_slots.pop()?;
        Some(SlotGuard {
            core: &self.core,
            slot,
            is_written: false,
        })
    }

    pub(super) async fn sign_and_send(&self, message: &ToGateway) -> Result<(), OperationError> {
        let message_bytes = message.to_bytes();
        let mut frame_signer = self.frame_signer.lock().await;
        let frame = build_signed_frame(&frame_signer, &message_bytes)?;
        self.core.connection.post_send(frame).await?;
        frame_signer.advance_sequence();
        Ok(())
    }

    async fn write_then_send(
        &self,
        data_to_write: Frozen,
        remote_region: Remote,
        message: &ToGateway,
    ) -> Result<(), OperationError> {
        let message_bytes = message.to_bytes();
        let mut frame_signer = self.frame_signer.lock().await;
        let frame = build_signed_frame(&frame_signer, &message_bytes)?;
        self.core
            .connection
            .post_write_then_send(data_to_write, remote_region, frame)
            .await?;
        frame_signer.advance_sequence();
        Ok(())
    }

    /// Writes a request message, followed by the object's data, to a slot in the gateway's memory.
    /// Both are first copied into `staging_buffer`. Its length must be exactly
    /// `slot_body_offset(message_bytes.len()) + object_data.len()`.
    async fn write_slot(
        &self,
        mut staging_buffer: Buffer,
        mut slot_guard: SlotGuard<'_>,
        message_bytes: &[u8],
        object_data: &[u8],
    ) -> Result<(), OperationError> {
        let body_offset = slot_body_offset(message_bytes.len());
        let staging_len = staging_buffer.len();
        let slot = slot_guard.slot;
        let remote_region = u32::try_from(staging_len)
            .ok()
            .and_then(|len| slot.remote.subrange(0, len));
        let remote_region = remote_region
            .filter(|_| staging_len == body_offset + object_data.len())
            .ok_or(OperationError::LocalProtection)?;
        let mut copy_to_staging = |range: std::ops::Range<usize>, source: &[u8]| {
            if let Some(destination) = staging_buffer
                .get_mut(range)
                .filter(|destination| destination.len() == source.len())
            {
                destination.copy_from_slice(source);
            }
        };
        copy_to_staging(
            HEADER_BYTES..HEADER_BYTES + message_bytes.len(),
            message_bytes,
        );
        copy_to_staging(
            HEADER_BYTES + message_bytes.len()..body_offset,
            &[0; 64][..body_offset - HEADER_BYTES - message_bytes.len()],
        );
        copy_to_staging(body_offset..staging_len, object_data);
        let mut frame_signer = self.frame_signer.lock().await;
        let header = frame_signer
            .header(message_bytes)
            .map_err(|_| OperationError::MessageTooLong)?;
        if let Some(destination) = staging_buffer.get_mut(..HEADER_BYTES) {
            destination.copy_from_slice(&header);
        }
        self.core
            .connection
            .post_write(
                staging_buffer.freeze(),
                remote_region,
                Some(u32::from(slot.index)),
            )
            .await?;
        frame_signer.advance_sequence();
        slot_guard.is_written = true;
        Ok(())
    }
}

/// Reserves a slot for one request. If the guard is dropped before the slot is written, it puts the
/// slot back on the free list. Once the slot is written, the gateway returns it with the response
/// to the request.
pub(super) struct SlotGuard<'a> {
    core: &'a LinkCore,
    slot: RequestSlot,
    is_written: bool,
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        if !self.is_written {
            self.core.lock_state().free_slots.push(self.slot);
        }
    }
}

async fn receive_message(connection: &Connection) -> Result<Bytes, Error> {
    match connection.recv().await {
        Ok(Received::Message(message)) => Ok(message),
        Ok(Received::Immediate { .. }) => Err(Error::Untrusted("it sent an unexpected RDMA write")),
        Err(_) => Err(Error::Broken),
    }
}

/// Authenticates and decodes a frame that contains exactly one message.
pub(super) fn verify_and_decode_frame(
    frame_verifier: &mut FrameVerifier,
    frame: &[u8],
) -> Result<ToClient, Error> {
    match frame_verifier.open(frame) {
        Ok((message, [])) => {
            response::decode(message).map_err(|_| Error::Untrusted("it sent a malformed message"))
        }
        _ => Err(Error::Untrusted(
            "it sent a message that is out of sequence or fails authentication",
        )),
    }
}

fn build_signed_frame(
    frame_signer: &FrameSigner,
    message_bytes: &[u8],
) -> Result<Bytes, OperationError> {
    let header = frame_signer
        .header(message_bytes)
        .map_err(|_| OperationError::MessageTooLong)?;
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + message_bytes.len());
    frame.put_slice(&header);
    frame.put_slice(message_bytes);
    Ok(frame.freeze())
}

/// Generates a nonce with the operating system's random number generator. With a user-space
/// generator, a forked child would repeat its parent's nonces.
fn random_nonce() -> [u8; 32] {
    UnwrapErr(SysRng).random()
}

#[cfg(test)]
mod tests;
