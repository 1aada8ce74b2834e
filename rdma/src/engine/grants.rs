//! The table of grants that this end of a connection has issued. A grant permits the peer to access
//! a range of local memory, and is identified by a key (rkey). Callers own grants through the types
//! in the `handles` module.
//!
//! *Sealing* a grant means revoking it in order to read what the peer wrote. It is unrelated to
//! encryption.
//!
//! On `shm` and `tcp` connections, the peer's READs and WRITEs are executed in software, by the
//! *engine* in this process. The engine checks them against this table. During an incoming WRITE,
//! the engine takes the buffer out of the grant's table entry, and puts it back afterwards. A
//! buffer therefore always has exactly one holder: the table, the engine or the grant's owner. If a
//! caller revokes the grant during the WRITE, the memory is not handed back or reused until the
//! engine is done.
//!
//! On `verbs` connections, the RDMA device checks the accesses, and the engine never takes the
//! memory out of its entry. The entry also has a revocation handle, which invalidates the key on
//! the device when the grant is revoked. The memory is not reused until the invalidation completes.
//!
//! Invariants:
//!
//! - After `seal`, `revoke` or drop returns, the engine starts no new access.
//! - After `seal` returns, no access of any kind is in progress or possible.
//! - After `revoke` or drop, an RDMA device may still allow access until it has invalidated the
//!   key. The memory is not reused until then.

mod handles;

pub use handles::{DeviceGrant, Grant, ReadGrant, SealedBuffer, Unsealed};
pub(crate) use handles::{grant_gpu_memory, grant_read, grant_write, random_key_source};

use super::guard::{DevicePermission, RevocationHandle};
use crate::config::GRANTS_MAX;
use crate::memory::{Buffer, Frozen, Keepalive};
use crate::wire::payload::{EncryptedWrite, WriteDecryptionKey, WriteNotice};
use crate::{GrantError, OperationError, Remote};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry as MapEntry;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};

/// Peers address local memory as this base plus the memory's offset in the registered memory pool.
/// The base is nonzero, so that a zeroed address field is invalid.
pub(crate) const ADDRESS_BASE: u64 = 1 << 32;

/// Maximum number of encrypted WRITEs per grant.
const ENCRYPTED_WRITES_MAX: usize = 4096;

/// The grants of one connection. A key that was issued on another connection is not valid in this
/// table.
#[derive(Default)]
pub(crate) struct GrantTable {
    state: Mutex<GrantTableState>,
    /// Tells an incoming WRITE to check whether it may continue. Notified when a grant is revoked
    /// during a WRITE, and when the table is closed.
    pub(crate) write_abort_notify: Notify,
}

#[derive(Default)]
struct GrantTableState {
    entries_by_key: HashMap<u64, GrantEntry>,
    is_closed: bool,
}

struct GrantEntry {
    address: u64,
    size_bytes: u32,
    /// `None` if the grant has no time limit.
    expires_at: Option<Instant>,
    /// Declared before `memory`, so that the peer's access is revoked before the memory is freed.
    revocation_handle: Option<RevocationHandle>,
    memory: GrantedMemory,
    /// The peer's encrypted WRITEs to this grant. Their data is decrypted when the grant is sealed.
    encrypted_writes: Vec<EncryptedWrite>,
}

impl GrantEntry {
    fn has_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|expires_at| expires_at <= now)
    }

    /// Takes the memory back from the peer. Must not be called with the table locked.
    ///
    /// Returns `Ok` with the memory if it is available now. Returns `Err` with a receiver if the
    /// RDMA device must invalidate the key first. After the invalidation, the receiver gets the
    /// buffer if this is a write grant that is being sealed. Otherwise the channel closes without a
    /// value.
    fn reclaim_memory(
        self,
        is_sealing: bool,
    ) -> Result<Option<GrantedMemory>, oneshot::Receiver<Buffer>> {
        let Self {
            revocation_handle: revocation,
            memory,
            ..
        } = self;
        let Some(revocation_handle) = revocation else {
            return Ok(Some(memory));
        };
        let (buffer_tx, buffer_rx) = oneshot::channel();
        revocation_handle.revoke(Box::new(move || match memory {
            // The send fails if the caller of `seal` has stopped waiting. The buffer is then
            // dropped, which returns it to its pool.
            GrantedMemory::Writable(buffer) if is_sealing => drop(buffer_tx.send(buffer)),
            memory => drop(memory),
        }));
        Err(buffer_rx)
    }
}

/// How a grant's key is obtained. The peer presents that key with every access.
pub(crate) enum GrantKeySource {
    /// Chosen at random, and checked in software by this process.
    Random,
    /// Assigned and checked by the RDMA device.
    Device(u64, Box<dyn DevicePermission>),
    /// A key that a test supplies. Unlike a `Device` key, it has no revocation handle.
    #[cfg(test)]
    Fixed(u64),
}

/// The access that a grant permits: reading or writing, never both.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AccessRight {
    Read,
    Write,
}

enum GrantedMemory {
    /// The peer may WRITE to it.
    Writable(Buffer),
    /// The peer may READ it.
    Readable(Frozen),
    /// An incoming WRITE has taken the buffer.
    WriteInProgress(NextOwner),
    /// GPU memory, which only the RDMA device can access. The entry's revocation handle keeps that
    /// memory registered with the RDMA device.
    Gpu { _keepalive: Option<Keepalive> },
}

/// The owner that receives the buffer when the incoming WRITE ends.
enum NextOwner {
    Grant,
    SealCaller(oneshot::Sender<Buffer>),
    Pool,
}

impl GrantTable {
    /// Adds a grant. On failure, returns the memory together with the error. Before that, revokes
    /// the key if the RDMA device issued it.
    fn insert(
        self: &Arc<Self>,
        memory: GrantedMemory,
        address: u64,
        size_bytes: u32,
        ttl: Duration,
        key_source: GrantKeySource,
    ) -> Result<GrantHandle, (GrantError, GrantedMemory)> {
        let expires_at = Instant::now().checked_add(ttl);
        let (assigned_key, permission) = match key_source {
            GrantKeySource::Random => (None, None),
            GrantKeySource::Device(device_key, permission) => (Some(device_key), Some(permission)),
            #[cfg(test)]
            GrantKeySource::Fixed(fixed_key) => (Some(fixed_key), None),
        };
        let mut state = self.state.lock();
        let error = match (state.is_closed, state.entries_by_key.len()) {
            (true, _) => GrantError::Disconnected,
            (false, GRANTS_MAX..) => GrantError::TooMany,
            _ => loop {
                let candidate_key = assigned_key.unwrap_or_else(rand::random::<u64>);
                match state.entries_by_key.entry(candidate_key) {
                    MapEntry::Vacant(vacant_entry) => {
                        let revocation_handle = permission.map(RevocationHandle::new);
                        vacant_entry.insert(GrantEntry {
                            address,
                            size_bytes,
                            expires_at,
                            revocation_handle,
                            memory,
                            encrypted_writes: Vec::new(),
                        });
                        let remote = Remote {
                            address,
                            bytes: size_bytes,
                            key: candidate_key,
                        };
                        return Ok(GrantHandle {
                            table: self.clone(),
                            remote,
                            is_revoked: false,
                        });
                    }
                    // An RDMA device should never reissue a key that is in use. If it does, the
                    // grant must fail. Retrying with a random key would not work, because the
                    // device would not accept that key.
                    MapEntry::Occupied(_) if assigned_key.is_some() => {
                        break GrantError::NoResources;
                    }
                    MapEntry::Occupied(_) => {}
                }
            },
        };
        drop(state);
        // Dropping `permission` revokes the key on the device. Do that before the caller gets the
        // memory back.
        drop(permission);
        Err((error, memory))
    }

    /// Checks an incoming WRITE against its grant, and takes the buffer out of the grant's entry
    /// for the duration of the WRITE.
    pub(crate) fn begin_write(
        self: &Arc<Self>,
        key: u64,
        address: u64,
        byte_count: u32,
    ) -> Result<IncomingWrite, OperationError> {
        let mut state = self.state.lock();
        let entry = state.check_access(key, address, byte_count)?;
        let grant_pool_offset = (entry.address - ADDRESS_BASE) as usize;
        match std::mem::replace(
            &mut entry.memory,
            GrantedMemory::WriteInProgress(NextOwner::Grant),
        ) {
            GrantedMemory::Writable(buffer) => {
                let offset_in_buffer =
                    grant_pool_offset - buffer.pool_offset() + (address - entry.address) as usize;
                let buffer = Some(buffer);
                let range = offset_in_buffer..offset_in_buffer + byte_count as usize;
                Ok(IncomingWrite {
                    table: self.clone(),
                    key,
                    buffer,
                    range,
                })
            }
            unwritable_memory => {
                entry.memory = unwritable_memory;
                Err(OperationError::RemoteAccess)
            }
        }
    }

    /// Checks an incoming READ against its grant, and returns the data to send. The data cannot
    /// change while the caller holds it.
    pub(crate) fn begin_read(
        &self,
        key: u64,
        address: u64,
        byte_count: u32,
    ) -> Result<Frozen, OperationError> {
        let mut state = self.state.lock();
        let entry = state.check_access(key, address, byte_count)?;
        let GrantedMemory::Readable(source) = &entry.memory else {
            return Err(OperationError::RemoteAccess);
        };
        let offset_in_grant = (address - entry.address) as usize;
        source
            .slice(offset_in_grant..offset_in_grant + byte_count as usize)
            .ok_or(OperationError::RemoteAccess)
    }

    /// Records an encrypted WRITE that the peer has reported in `write_notice`, so that its data is
    /// decrypted when the grant is sealed. Does nothing if the grant is no longer in the table.
    pub(crate) fn record_encrypted_write(
        &self,
        write_notice: &WriteNotice,
        decryption_key: WriteDecryptionKey,
    ) -> Result<(), OperationError> {
        let mut state = self.state.lock();
        let Some(entry) = state.entries_by_key.get_mut(&write_notice.key) else {
            return Ok(());
        };
        let offset = write_notice.address.checked_sub(entry.address);
        let offset = offset
            .filter(|offset| offset + u64::from(write_notice.bytes) <= u64::from(entry.size_bytes));
        let offset = offset.filter(|_| entry.encrypted_writes.len() < ENCRYPTED_WRITES_MAX);
        let offset = offset.ok_or(OperationError::RemoteOperation)? as usize;
        entry
            .encrypted_writes
            .push(decryption_key.into_encrypted_write(offset, write_notice));
        Ok(())
    }

    /// Rejects all further accesses by the peer. The grants' owners keep their memory.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.write_abort_notify.notify_waiters();
    }

    /// Invalidates the keys of expired grants on the RDMA device. Returns the earliest expiry time
    /// among the remaining grants.
    pub(crate) fn invalidate_expired_device_keys(&self) -> Option<Instant> {
        let now = Instant::now();
        let state = self.state.lock();
        let grants_with_expiry = state
            .entries_by_key
            .values()
            .filter_map(|entry| Some((entry.expires_at?, entry.revocation_handle.as_ref()?)));
        let (expired_grants, live_grants): (Vec<_>, Vec<_>) = grants_with_expiry
            .filter(|(_, revocation)| revocation.is_active())
            .partition(|(expires_at, _)| *expires_at <= now);
        let next_expiry = live_grants.iter().map(|(expires_at, _)| *expires_at).min();
        let expired_handles: Vec<_> = expired_grants
            .into_iter()
            .map(|(_, revocation)| revocation.clone_handle())
            .collect();
        drop(state);
        expired_handles
            .iter()
            .for_each(|revocation| revocation.revoke(Box::new(|| {})));
        next_expiry
    }

    /// Invalidates the keys of all grants on the RDMA device. Called after the connection has
    /// closed. The grants' owners keep their memory.
    pub(crate) fn invalidate_all_device_keys(&self) {
        let state = self.state.lock();
        let revocation_handles: Vec<_> = state
            .entries_by_key
            .values()
            .filter_map(|entry| entry.revocation_handle.as_ref())
            .map(RevocationHandle::clone_handle)
            .collect();
        drop(state);
        revocation_handles
            .iter()
            .for_each(|revocation| revocation.revoke(Box::new(|| {})));
    }

    /// Revokes a grant. Returns:
    ///
    /// - `Ok(Some(memory))` if the grant's memory is idle;
    /// - `Ok(None)` if there is no such grant;
    /// - `Err(receiver)` if the engine or the RDMA device still uses the memory. When that use
    ///   ends, the receiver gets the buffer if `is_sealing` is set. Otherwise the channel just
    ///   closes.
    fn revoke(
        &self,
        key: u64,
        is_sealing: bool,
    ) -> Result<Option<GrantedMemory>, oneshot::Receiver<Buffer>> {
        let mut state = self.state.lock();
        let MapEntry::Occupied(mut occupied_entry) = state.entries_by_key.entry(key) else {
            return Ok(None);
        };
        if !matches!(
            occupied_entry.get().memory,
            GrantedMemory::WriteInProgress(_)
        ) {
            // `reclaim_memory` may have to revoke the key on the device, so unlock the table first.
            let entry = occupied_entry.remove();
            drop(state);
            return entry.reclaim_memory(is_sealing);
        }
        let (buffer_tx, buffer_rx) = oneshot::channel();
        let next_owner = if is_sealing {
            NextOwner::SealCaller(buffer_tx)
        } else {
            NextOwner::Pool
        };
        occupied_entry.get_mut().memory = GrantedMemory::WriteInProgress(next_owner);
        drop(state);
        self.write_abort_notify.notify_waiters();
        Err(buffer_rx)
    }

    /// A deliberate bug, which tests must detect. Returns a grant's memory to its pool without
    /// revoking the key.
    #[cfg(feature = "planted-bugs")]
    fn release_without_revoking(&self, key: u64) {
        let mut state = self.state.lock();
        let memory = state
            .entries_by_key
            .get_mut(&key)
            .map(|entry| &mut entry.memory);
        let Some(GrantedMemory::Writable(buffer)) = memory else {
            return;
        };
        let released_buffer = buffer
            .duplicate_unsound()
            .map(|alias| std::mem::replace(buffer, alias));
        drop(state);
        drop(released_buffer);
    }

    /// A deliberate bug, which tests must detect. If the grant's buffer is one part of a
    /// `BufferParts`, hands that part to the caller without revoking the key.
    #[cfg(feature = "planted-bugs")]
    fn take_part_without_revoking(&self, key: u64) -> Option<Buffer> {
        let mut state = self.state.lock();
        let GrantedMemory::Writable(buffer) = &mut state.entries_by_key.get_mut(&key)?.memory
        else {
            return None;
        };
        let aliased_buffer = buffer.duplicate_part_unsound()?;
        Some(std::mem::replace(buffer, aliased_buffer))
    }

    fn finish_write(&self, key: u64, buffer: Buffer) {
        let mut state = self.state.lock();
        let MapEntry::Occupied(mut occupied_entry) = state.entries_by_key.entry(key) else {
            return;
        };
        if matches!(
            occupied_entry.get().memory,
            GrantedMemory::WriteInProgress(NextOwner::Grant)
        ) {
            occupied_entry.get_mut().memory = GrantedMemory::Writable(buffer);
            return;
        }
        let entry = occupied_entry.remove();
        drop(state);
        if let GrantedMemory::WriteInProgress(NextOwner::SealCaller(buffer_tx)) = entry.memory {
            // The send fails if the caller of `seal` has stopped waiting. The buffer is then
            // dropped, which returns it to its pool.
            drop(buffer_tx.send(buffer));
        }
    }
}

impl GrantTableState {
    fn check_access(
        &mut self,
        key: u64,
        address: u64,
        byte_count: u32,
    ) -> Result<&mut GrantEntry, OperationError> {
        if self.is_closed {
            return Err(OperationError::Flushed);
        }
        let entry = self
            .entries_by_key
            .get_mut(&key)
            .ok_or(OperationError::RemoteAccess)?;
        let offset = address
            .checked_sub(entry.address)
            .ok_or(OperationError::RemoteAccess)?;
        let end_offset = offset
            .checked_add(u64::from(byte_count))
            .ok_or(OperationError::RemoteAccess)?;
        if end_offset > u64::from(entry.size_bytes) || entry.has_expired(Instant::now()) {
            return Err(OperationError::RemoteAccess);
        }
        Ok(entry)
    }
}

/// Holds the granted buffer while an incoming WRITE is in progress. Dropping this value ends the
/// WRITE's access.
pub(crate) struct IncomingWrite {
    table: Arc<GrantTable>,
    key: u64,
    buffer: Option<Buffer>,
    range: Range<usize>,
}

impl IncomingWrite {
    /// Returns the part of the buffer that the WRITE must fill.
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        match &mut self.buffer {
            Some(buffer) => buffer.get_mut(self.range.clone()).unwrap_or_default(),
            None => &mut [],
        }
    }

    /// Whether the WRITE may continue. That is the case until its grant is revoked or expires, or
    /// the table is closed.
    pub(crate) fn is_permitted(&self) -> bool {
        let state = self.table.state.lock();
        let entry = state
            .entries_by_key
            .get(&self.key)
            .filter(|_| !state.is_closed);
        entry.is_some_and(|entry| {
            matches!(
                entry.memory,
                GrantedMemory::WriteInProgress(NextOwner::Grant)
            ) && !entry.has_expired(Instant::now())
        })
    }
}

impl Drop for IncomingWrite {
    fn drop(&mut self) {
        if let Some(buffer) = self.buffer.take() {
            self.table.finish_write(self.key, buffer);
        }
    }
}

/// Ownership of one entry in a `GrantTable`. Dropping the handle revokes the grant.
struct GrantHandle {
    table: Arc<GrantTable>,
    remote: Remote,
    is_revoked: bool,
}

impl GrantHandle {
    /// Takes the list of encrypted WRITEs. The caller decrypts their data once the peer can no
    /// longer modify the memory.
    fn take_encrypted_writes(&self) -> Vec<EncryptedWrite> {
        let mut state = self.table.state.lock();
        let entry = state
            .entries_by_key
            .get_mut(&self.remote.key)
            .filter(|_| !self.is_revoked);
        entry
            .map(|entry| std::mem::take(&mut entry.encrypted_writes))
            .unwrap_or_default()
    }

    /// Revokes the grant. Later calls do nothing, because the RDMA device may have reused the key
    /// for a newer grant.
    fn revoke(
        &mut self,
        is_sealing: bool,
    ) -> Result<Option<GrantedMemory>, oneshot::Receiver<Buffer>> {
        #[cfg(feature = "planted-bugs")]
        if !self.is_revoked
            && tenfour_types::bugs::is_planted(tenfour_types::bugs::Bug::DirectGrantNotRevoked)
            && let Some(buffer_part) = self.table.take_part_without_revoking(self.remote.key)
        {
            self.is_revoked = true;
            return Ok(Some(GrantedMemory::Writable(buffer_part)));
        }
        match std::mem::replace(&mut self.is_revoked, true) {
            true => Ok(None),
            false => self.table.revoke(self.remote.key, is_sealing),
        }
    }
}

impl Drop for GrantHandle {
    fn drop(&mut self) {
        #[cfg(feature = "planted-bugs")]
        if !self.is_revoked
            && tenfour_types::bugs::is_planted(tenfour_types::bugs::Bug::BufferReuse)
        {
            return self.table.release_without_revoking(self.remote.key);
        }
        // If the memory is idle, it returns to its pool here. Otherwise it returns when the WRITE
        // in progress ends, or when the RDMA device has invalidated the key.
        drop(self.revoke(false));
    }
}

#[cfg(test)]
#[path = "grants_tests.rs"]
mod tests;
