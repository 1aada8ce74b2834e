//! Object handles: opens them, loads their objects for one-sided reads, and revokes a handle when
//! its user loses read permission. Other reads through a handle are served by `objects`, like any
//! GET.

use crate::context::{RequestState, SessionContext};
use crate::copies::{CopyLease, one_sided_unavailable_error};
use crate::digest::Digester;
use crate::encryption::with_customer_key_conditions;
use crate::objects::{access_request_for_operation, build_read_request, object_info, object_key};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::Config;
use tenfour_ops::OpError;
use tenfour_ops::counters::increment;
use tenfour_ops::pinned::PinnedVersion;
use tenfour_ops::reading::ReadOutcome;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::{AccessRequest, LookupAuthorizer};
use tenfour_ops::transfer::{AccessError, Authorize as _};
use tenfour_rdma::{Frozen, Provider, ReadGrant, Remote, WHILE_CONNECTED};
use tenfour_types::Headers;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::native::block_table::TableKind;
use tenfour_types::native::handles::{CopyAccess, GRANT_BYTES, WITHDRAWALS_PER_MESSAGE_MAX};
use tenfour_types::native::{
    HandleOperation, Operation, Range, Read, Request, Response, ToClient, VersionSelector,
};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Interval between checks for evicted copies and lost permissions. A permission can be lost
/// without a configuration change: through a time condition, or a change to the object's tags or
/// ACL.
const REVIEW_INTERVAL: Duration = Duration::from_millis(400);
/// Number of handles that are checked per interval. After a configuration change, all handles are
/// checked, with a yield after each page of this size.
const HANDLES_PER_REVIEW_PAGE: usize = 1024;
const CONCURRENT_LOOKUPS_MAX: usize = 16;
/// Timeout for looking up the tags and ACLs of one page of handles.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Rejects `?open` and `?handle=ID` on an operation that would ignore them, such as a delete.
pub(super) fn validate_selector(
    selector: VersionSelector<'_>,
    operation: &Operation,
) -> Result<(), Rejection> {
    let is_valid = match (selector, operation) {
        (VersionSelector::Open(_), operation) => matches!(operation, Operation::Head(_)),
        (VersionSelector::Handle(_), operation) => matches!(
            operation,
            Operation::Head(_)
                | Operation::Get { .. }
                | Operation::GetCrc64 { .. }
                | Operation::Handle(_)
        ),
        _ => true,
    };
    is_valid.then_some(()).ok_or_else(invalid_selector_error)
}

fn invalid_selector_error() -> Rejection {
    let message = "A handle is opened by Head with ?open. Only Head, Get, Load and Close use it, \
                   with ?handle=ID.";
    Rejection::new("InvalidRequest", message)
}

impl SessionContext {
    pub(super) async fn open_handle(
        &self,
        access: &AccessRequest,
        (key, version): (&str, Option<&str>),
        read: Read,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        if read.range != Range::All {
            let message = "A handle covers a whole object, so it is opened without a range.";
            return Err(Rejection::new("InvalidArgument", message));
        }
        let backend = &*self.shared.backend;
        let selector = version.map_or(VersionSelector::None, VersionSelector::Id);
        let headers = Headers::default();
        let access =
            access_request_for_operation(access, "GetObject", Some(key), selector, &headers);
        let access = &with_customer_key_conditions(access, state.customer_key.as_ref());
        let key = object_key(key)?;
        let request = build_read_request(read, selector, state.customer_key.take())?;
        let mut outcome = request.get(backend, access, &key).await?;
        // Only a version that this cluster stores can be pinned, so copy it from the import source
        // first.
        if let ReadOutcome::Open(_, object) = &outcome
            && object.is_passed_through()
        {
            let version = object.attributes.id.to_ref();
            drop(outcome);
            backend
                .fetch_imported(&LookupAuthorizer(access), &key, version)
                .await?;
            outcome = request.get(backend, access, &key).await?;
        }
        let object = match outcome {
            ReadOutcome::Open(_, object) => object,
            ReadOutcome::NotModified(metadata) => {
                let object = object_info(&metadata, None);
                return Ok(Response::NotModified { object });
            }
        };
        let accounts = &self.shared.handle_accounts;
        let charge = accounts.charge(access.account(), object.manifest.size)?;
        let version = Arc::new(PinnedVersion::new(backend, access, key, object)?);
        let handle = self.handles.insert(version.clone(), charge);
        // Check again: the review after a concurrent configuration change may have missed this
        // handle.
        if !version.is_allowed(backend) {
            self.handles.remove(handle);
            return Err(OpError::from(AccessError::Denied).into());
        }
        let metadata = version
            .metadata()
            .filter_for_requester(access, &backend.config());
        let object = object_info(&metadata, None);
        Ok(Response::Opened { handle, object })
    }

    /// Closes a handle as soon as the request arrives, so that the handle does not leak if the
    /// request is rejected because of overload.
    pub(super) fn close_handle_if_requested(&self, request: &Request) {
        if let Operation::Handle(HandleOperation::Close) = request.operation
            && let (_, VersionSelector::Handle(id)) = VersionSelector::split(&request.bucket)
        {
            self.handles.remove(id);
        }
    }

    pub(super) async fn handle_operation(
        &self,
        access: &AccessRequest,
        (key, selector): (&str, VersionSelector<'_>),
        operation: HandleOperation,
    ) -> Result<Response, Rejection> {
        let VersionSelector::Handle(id) = selector else {
            return Err(invalid_selector_error());
        };
        match operation {
            HandleOperation::Close => Ok(Response::Closed),
            HandleOperation::Load => {
                let version = self.handles.get(id, access.bucket(), key)?;
                self.load(id, &version).await
            }
        }
    }

    async fn load(&self, id: u64, version: &PinnedVersion) -> Result<Response, Rejection> {
        let connection = &self.sender.connection;
        if connection.is_encrypted() || version.needs_customer_key() {
            return Err(one_sided_unavailable_error(
                "the connection is encrypted, but RDMA READs would transfer the data unencrypted",
            ));
        }
        let copies = &self.shared.copies;
        let copy = copies.reserve(version.access().account(), version).await?;
        let export = copy.load(&*self.shared.backend, version).await?;
        let mut lease = CopyLease {
            copy: copy.clone(),
            grants: Vec::new(),
        };
        let (kind, mut digester) = if self.accepts_crc64 {
            (TableKind::Crc64, Digester::Crc64(0))
        } else {
            (TableKind::Blake3, Digester::Blake3(Box::default()))
        };
        let access = if connection.provider() == Provider::Shm {
            self.handles.attach_lease(id, lease)?;
            CopyAccess::Mapped {
                token: connection
                    .send_export(export)
                    .await
                    .map_err(one_sided_unavailable_error)?,
                bytes: export.data().len() as u64,
            }
        } else {
            let table = copy.table(export, kind).await?;
            digester.update(&table);
            let size = version.manifest.size as usize;
            let access = CopyAccess::Granted {
                data: self.grant(export.data(), size, &mut lease.grants)?,
                table: self.grant(&table, table.len(), &mut lease.grants)?,
                table_digest: digester.finish(),
            };
            self.handles.attach_lease(id, lease)?;
            access
        };
        let seed = copy.seed;
        Ok(Response::Loaded { kind, seed, access })
    }

    /// Grants the client read access to the first `bytes` of `source`.
    fn grant(
        &self,
        source: &Frozen,
        bytes: usize,
        grants: &mut Vec<ReadGrant>,
    ) -> Result<Vec<Remote>, Rejection> {
        let (connection, mut remotes) = (&self.sender.connection, Vec::new());
        for start in (0..bytes).step_by(GRANT_BYTES) {
            let range = start..bytes.min(start + GRANT_BYTES);
            let grant = connection.grant_read(source.clone(), range, WHILE_CONNECTED);
            let grant = grant.map_err(one_sided_unavailable_error)?;
            remotes.push(grant.remote());
            grants.push(grant);
        }
        Ok(remotes)
    }

    /// Revokes handles whose user has lost read permission, and withdraws access to evicted copies.
    /// Never returns.
    pub(super) async fn review_handles(
        self: Arc<Self>,
        mut config_updates: watch::Receiver<Arc<Config>>,
    ) {
        // This loop is separate from the periodic review, so that slow lookups there do not delay
        // revocations after a configuration change.
        let review_on_config_change = async {
            while config_updates.changed().await.is_ok() {
                let mut cursor = 0;
                loop {
                    let page = self.handles.page(cursor, HANDLES_PER_REVIEW_PAGE);
                    let Some((last_id, _)) = page.last() else {
                        break;
                    };
                    cursor = *last_id;
                    self.revoke_denied(&page);
                    tokio::task::yield_now().await;
                }
            }
        };
        tokio::join!(review_on_config_change, self.review_periodically());
    }

    async fn review_periodically(self: &Arc<Self>) {
        let (backend, mut cursor, mut round_end_id) = (&*self.shared.backend, 0, 0);
        loop {
            self.handles.wait_until_not_empty().await;
            sleep(REVIEW_INTERVAL).await;
            self.notify_withdrawn(self.handles.release_evicted_copies());
            // A round ends with the handles that were open at its start. Otherwise a client that
            // keeps opening objects would keep its older handles from being reviewed again.
            if cursor == 0 {
                round_end_id = self.handles.last_id();
            }
            let page = self.handles.page(cursor, HANDLES_PER_REVIEW_PAGE);
            let page_end_id = page.get(HANDLES_PER_REVIEW_PAGE - 1).map(|(id, _)| *id);
            cursor = page_end_id.filter(|id| *id < round_end_id).unwrap_or(0);
            let mut lookups = FuturesUnordered::new();
            let look_up_all = async {
                for (_, version) in &page {
                    if lookups.len() == CONCURRENT_LOOKUPS_MAX {
                        lookups.next().await;
                    }
                    lookups.push(version.refresh_attributes(backend));
                }
                while lookups.next().await.is_some() {}
            };
            if timeout(LOOKUP_TIMEOUT, look_up_all).await.is_err() {
                tracing::debug!("timed out looking up the tags and ACLs of open objects");
            }
            self.revoke_denied(&page);
        }
    }

    fn revoke_denied(self: &Arc<Self>, handles: &[(u64, Arc<PinnedVersion>)]) {
        if is_planted(Bug::HandleOutlivesRight) {
            return;
        }
        let mut revoked_ids = Vec::new();
        for (id, version) in handles {
            if !version.is_allowed(&*self.shared.backend) && self.handles.remove(*id) {
                increment(&self.shared.handle_accounts.counters.revocations);
                revoked_ids.push(*id);
            }
        }
        self.notify_withdrawn(revoked_ids);
    }

    /// Tells the client that these handles were withdrawn. Runs in the background, so that a client
    /// that stops receiving cannot delay revocations.
    fn notify_withdrawn(self: &Arc<Self>, ids: Vec<u64>) {
        if ids.is_empty() {
            return;
        }
        let context = self.clone();
        tokio::spawn(async move {
            for chunk in ids.chunks(WITHDRAWALS_PER_MESSAGE_MAX) {
                let handles = chunk.to_vec();
                if let Err(error) = context.sender.send(&ToClient::Withdrawn { handles }).await {
                    return tracing::debug!(%error, "failed to notify a client that object handles were withdrawn");
                }
            }
        });
    }
}
