//! The object handles of one client session. A handle keeps one object version readable (*pins*
//! it), and counts against its user's limits until it is removed. It may also hold a `CopyLease`,
//! which gives the client access to an in-memory copy of the object.
//!
//! Removing a handle drops its lease and unpins the version. Reads that have already started keep
//! the version pinned until they finish.

use crate::copies::CopyLease;
use crate::handle_limits::HandleCharge;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use tenfour_ops::pinned::PinnedVersion;
use tenfour_ops::rejection::Rejection;
use tenfour_types::BucketName;
use tenfour_types::native::handles::NO_SUCH_HANDLE;
use tokio::sync::Notify;

/// A handle's id and the object version that it refers to.
pub(super) type HandleEntry = (u64, Arc<PinnedVersion>);

#[derive(Default)]
pub(super) struct HandleTable {
    state: Mutex<TableState>,
    opened_notify: Notify,
}

#[derive(Default)]
struct TableState {
    handles: BTreeMap<u64, (Arc<PinnedVersion>, HandleCharge)>,
    copy_leases: BTreeMap<u64, CopyLease>,
    last_id: u64,
}

pub(super) fn no_such_handle_error() -> Rejection {
    let message = "This session has no such handle for the object. It was closed, or its user lost \
                   the right to read the object. Open the object again.";
    Rejection::new(NO_SUCH_HANDLE, message)
}

impl HandleTable {
    pub(super) fn insert(&self, version: Arc<PinnedVersion>, charge: HandleCharge) -> u64 {
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.handles.insert(id, (version, charge));
        self.opened_notify.notify_waiters();
        id
    }

    /// Returns the handle's object version. Fails unless `bucket_name` and `key` name that object.
    /// The check ensures that the request's audit record names the right object.
    pub(super) fn get(
        &self,
        id: u64,
        bucket_name: &BucketName,
        key: &str,
    ) -> Result<Arc<PinnedVersion>, Rejection> {
        let state = self.state.lock();
        let version = state.handles.get(&id).map(|(version, _)| version);
        version
            .filter(|version| {
                version.access_request().bucket() == bucket_name && version.key.as_str() == key
            })
            .cloned()
            .ok_or_else(no_such_handle_error)
    }

    /// Gives a handle access to a loaded copy. Fails if the handle was closed during the load.
    pub(super) fn attach_lease(&self, id: u64, lease: CopyLease) -> Result<(), Rejection> {
        let mut state = self.state.lock();
        if !state.handles.contains_key(&id) {
            return Err(no_such_handle_error());
        }
        state.copy_leases.insert(id, lease);
        Ok(())
    }

    /// Closes a handle. Returns whether it was open.
    pub(super) fn remove(&self, id: u64) -> bool {
        let mut state = self.state.lock();
        let handle = state.handles.remove(&id);
        let _lease = state.copy_leases.remove(&id);
        // Release the lock before the lease is dropped, because unmapping a copy is slow.
        drop(state);
        handle.is_some()
    }

    pub(super) fn clear(&self) {
        let state = std::mem::take(&mut *self.state.lock());
        drop(state);
    }

    /// Drops the leases on evicted copies, and returns the ids of the affected handles.
    pub(super) fn release_evicted_copies(&self) -> Vec<u64> {
        let mut state = self.state.lock();
        let evicted_leases = state
            .copy_leases
            .extract_if(.., |_, lease| lease.copy.is_evicted());
        let (ids, _leases): (Vec<_>, Vec<_>) = evicted_leases.unzip();
        drop(state);
        ids
    }

    /// Ends a handle's access to its in-memory copy. Returns whether it had access.
    pub(super) fn release_copy(&self, id: u64) -> bool {
        let lease = self.state.lock().copy_leases.remove(&id);
        lease.is_some()
    }

    /// Returns the handles that have access to a copy.
    pub(super) fn loaded_handles(&self) -> Vec<HandleEntry> {
        let state = self.state.lock();
        let to_entry = |id: &u64| Some((*id, state.handles.get(id)?.0.clone()));
        state.copy_leases.keys().filter_map(to_entry).collect()
    }

    pub(super) fn last_id(&self) -> u64 {
        self.state.lock().last_id
    }

    /// Returns up to `limit` handles with ids above `after_id`, in order.
    pub(super) fn handles_after(&self, after_id: u64, limit: usize) -> Vec<HandleEntry> {
        let state = self.state.lock();
        let handles = state
            .handles
            .range((Bound::Excluded(after_id), Bound::Unbounded));
        let page = handles.take(limit);
        page.map(|(id, (version, _))| (*id, version.clone()))
            .collect()
    }

    pub(super) async fn wait_until_not_empty(&self) {
        loop {
            let opened = self.opened_notify.notified();
            if !self.state.lock().handles.is_empty() {
                return;
            }
            opened.await;
        }
    }
}
