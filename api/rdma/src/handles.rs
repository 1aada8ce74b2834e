//! Opens object handles. A handle pins one object version, so that the client can read it
//! repeatedly.
//!
//! This module also *loads* a handle's object into gateway memory, where the client reads it with
//! one-sided RDMA READs. All other reads through a handle are served by the `objects` module, like
//! any GET.

use crate::context::{RequestState, SessionContext};
use crate::copies::{CopyLease, one_sided_unavailable_error};
use crate::digest::Digester;
use crate::encryption::with_customer_key_conditions;
use crate::objects::{
    access_request_for_operation, build_read_request, object_key, to_object_info,
};
use std::sync::Arc;
use std::time::Instant;
use tenfour_ops::OpError;
use tenfour_ops::pinned::PinnedVersion;
use tenfour_ops::reading::ReadOutcome;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::{AccessRequest, LookupAuthorizer};
use tenfour_ops::transfer::{AccessError, Authorize as _, OpenObject};
use tenfour_rdma::{Frozen, GRANT_TTL_UNLIMITED, Provider, ReadGrant, Remote};
use tenfour_types::native::block_table::BlockChecksumKind;
use tenfour_types::native::handles::{BYTES_PER_READ_GRANT, LoadedObjectAccess};
use tenfour_types::native::{
    HandleOperation, Operation, Range, Read, Request, Response, Target, VersionSelector,
};
use tenfour_types::{Headers, ObjectKey};

/// Rejects a new or existing handle on an operation that would ignore it, such as a delete.
pub(super) fn validate_selector(
    selector: VersionSelector<'_>,
    operation: &Operation,
) -> Result<(), Rejection> {
    let is_valid = match (selector, operation) {
        (VersionSelector::Open(None), Operation::GetMany { destination, .. }) => {
            destination.is_none()
        }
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
    let message = "Invalid selector for this operation: only Head and GetMany accept ?open, and only Head, Get, Load and \
                   Close accept ?handle=ID.";
    Rejection::new("InvalidRequest", message)
}

impl SessionContext {
    pub(super) async fn open_handle(
        &self,
        access: &AccessRequest,
        key: &str,
        version_id: Option<&str>,
        wire_read: Read,
        state: &mut RequestState,
    ) -> Result<Response, Rejection> {
        if wire_read.range != Range::All {
            let message = "A request to open an object handle cannot specify a range: a handle covers the whole object.";
            return Err(Rejection::new("InvalidArgument", message));
        }
        let backend = &*self.server.backend;
        let selector = version_id.map_or(VersionSelector::None, VersionSelector::Id);
        let headers = Headers::default();
        let access =
            access_request_for_operation(access, "GetObject", Some(key), selector, &headers);
        let access = &with_customer_key_conditions(access, state.customer_key.as_ref());
        let key = object_key(key)?;
        let read_request = build_read_request(wire_read, selector, state.customer_key.take())?;
        let mut outcome = read_request.get(backend, access, &key).await?;
        // Only a version that this cluster stores can be pinned. If the bucket is being imported
        // from another S3 store and this object has not been copied yet, copy it first.
        if let ReadOutcome::Open(_, object) = &outcome
            && object.is_from_import_source()
        {
            let version_ref = object.attributes.id.to_ref();
            drop(outcome);
            backend
                .ensure_version_imported(&LookupAuthorizer(access), &key, version_ref)
                .await?;
            outcome = read_request.get(backend, access, &key).await?;
        }
        match outcome {
            ReadOutcome::Open(_, object) => self.add_handle(access, key, object, state.started_at),
            ReadOutcome::NotModified(metadata) => {
                let object_info = to_object_info(&metadata, None);
                Ok(Response::NotModified {
                    object: object_info,
                })
            }
        }
    }

    /// Creates a handle for an object that was opened with `access`. The object's metadata lookup
    /// must have started after `requested_at`.
    pub(super) fn add_handle(
        &self,
        access: &AccessRequest,
        key: ObjectKey,
        object: OpenObject,
        requested_at: Instant,
    ) -> Result<Response, Rejection> {
        let backend = &*self.server.backend;
        let usage_tracker = &self.server.handle_usage_tracker;
        let charge = usage_tracker.try_charge(
            &access.fair_queue_name(&backend.config()),
            object.manifest.size,
        )?;
        let version = PinnedVersion::new(backend, access, key, object, requested_at)?;
        let version = Arc::new(version);
        let handle_id = self.handles.insert(version.clone(), charge);
        // Authorize again. After a configuration change, all open handles are reauthorized. That
        // pass may have run just before this handle was inserted, and so missed it.
        if !version.is_still_authorized(backend) {
            self.handles.remove(handle_id);
            return Err(OpError::from(AccessError::Denied).into());
        }
        let metadata = version
            .metadata()
            .redact_for_requester(access, &backend.config());
        let object_info = to_object_info(&metadata, None);
        Ok(Response::Opened {
            handle: handle_id,
            object: object_info,
        })
    }

    /// If the request is a `Close`, closes its handle as soon as the request arrives. The handle
    /// then does not leak if the request is later rejected because of overload.
    pub(super) fn close_handle_if_requested(&self, request: &Request, target: &Target) {
        if let Operation::Handle(HandleOperation::Close) = request.operation
            && let Target::Handle(handle_id) = *target
        {
            self.handles.remove(handle_id);
        }
    }

    pub(super) async fn load_or_close_handle(
        &self,
        access: &AccessRequest,
        key: &str,
        selector: VersionSelector<'_>,
        operation: HandleOperation,
    ) -> Result<Response, Rejection> {
        let VersionSelector::Handle(handle_id) = selector else {
            return Err(invalid_selector_error());
        };
        match operation {
            HandleOperation::Close => Ok(Response::Closed),
            HandleOperation::Load => {
                let version = self
                    .authorize_handle(handle_id, access.bucket(), key)
                    .await?;
                self.load_for_one_sided_reads(handle_id, &version).await
            }
        }
    }

    async fn load_for_one_sided_reads(
        &self,
        handle_id: u64,
        version: &PinnedVersion,
    ) -> Result<Response, Rejection> {
        let connection = &self.sender.connection;
        if connection.is_encrypted() || version.needs_customer_key() {
            return Err(one_sided_unavailable_error(
                "the connection is encrypted, but RDMA READs would transfer the data unencrypted",
            ));
        }
        if self.has_ceiling() {
            return Err(one_sided_unavailable_error(
                "the user has a ceiling, and the gateway cannot count one-sided reads",
            ));
        }
        let object_copies = &self.server.object_copies;
        let config = self.server.backend.config();
        let user = version.access_request().fair_queue_name(&config);
        let copy = object_copies.get_or_reserve(&user, version).await?;
        let exported_memory = copy.load(&*self.server.backend, version).await?;
        let mut copy_lease = CopyLease {
            copy: copy.clone(),
            grants: Vec::new(),
        };
        let (checksum_kind, mut digester) = if self.accepts_crc64 {
            (BlockChecksumKind::Crc64, Digester::Crc64(0))
        } else {
            (BlockChecksumKind::Blake3, Digester::Blake3(Box::default()))
        };
        // Loading may take minutes, so authorize again before the client gets the data.
        let authorize = || {
            self.authorize_handle(
                handle_id,
                version.access_request().bucket(),
                version.key.as_str(),
            )
        };
        let copy_access = if connection.provider() == Provider::Shm {
            authorize().await?;
            self.handles.attach_lease(handle_id, copy_lease)?;
            LoadedObjectAccess::Mapped {
                token: connection
                    .send_export(exported_memory)
                    .await
                    .map_err(one_sided_unavailable_error)?,
                bytes: exported_memory.data().len() as u64,
            }
        } else {
            let checksum_table = copy.checksum_table(exported_memory, checksum_kind).await?;
            digester.update(&checksum_table);
            let size = version.manifest.size as usize;
            let granted_access = LoadedObjectAccess::Granted {
                data: self
                    .grant_read_access(exported_memory.data(), size, &mut copy_lease.grants)
                    .await?,
                table_grants: self
                    .grant_read_access(
                        &checksum_table,
                        checksum_table.len(),
                        &mut copy_lease.grants,
                    )
                    .await?,
                table_digest: digester.finish(),
            };
            authorize().await?;
            self.handles.attach_lease(handle_id, copy_lease)?;
            granted_access
        };
        let checksum_seed = copy.checksum_seed;
        Ok(Response::Loaded {
            kind: checksum_kind,
            seed: checksum_seed,
            access: copy_access,
        })
    }

    /// Grants the client read access to the first `len` bytes of `source`. Adds the grants to
    /// `grants`, and returns their remote addresses.
    async fn grant_read_access(
        &self,
        source: &Frozen,
        len: usize,
        grants: &mut Vec<ReadGrant>,
    ) -> Result<Vec<Remote>, Rejection> {
        let connection = &self.sender.connection;
        let mut remote_ranges = Vec::new();
        for start in (0..len).step_by(BYTES_PER_READ_GRANT) {
            let range = start..len.min(start + BYTES_PER_READ_GRANT);
            let grant = connection
                .grant_large_read(source.clone(), range, GRANT_TTL_UNLIMITED)
                .await;
            let grant = grant.map_err(one_sided_unavailable_error)?;
            remote_ranges.push(grant.remote());
            grants.push(grant);
        }
        Ok(remote_ranges)
    }
}
