//! Handles that own grants. A grant permits a peer to access a range of local memory. The owner of
//! a write grant must *seal* it before reading the memory. Sealing revokes the grant and waits for
//! any WRITE in progress.

use super::{ADDRESS_BASE, AccessRight, GrantHandle, GrantKeySource, GrantTable, GrantedMemory};
use crate::memory::{Buffer, DeviceRegion, Frozen};
use crate::wire::payload::EncryptedWrite;
use crate::{GrantError, Remote, WriteGrantError};
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::time::Duration;

/// Typestate of a [`Grant`]: the peer may write.
#[derive(Debug)]
pub struct Unsealed;

/// Allows the peer of one connection to WRITE to one range of a buffer, until the grant is sealed,
/// is dropped or expires.
///
/// The bytes are accessible only through [`Grant::seal`], so they are never read while the peer can
/// still modify them. Dropping the grant revokes it. The buffer then returns to its pool as soon as
/// no operation can access it.
pub struct Grant<S = Unsealed> {
    handle: GrantHandle,
    range: Range<usize>,
    typestate: PhantomData<S>,
}

impl Grant<Unsealed> {
    /// Returns the address, length and key that the peer needs for its WRITEs.
    pub fn remote(&self) -> Remote {
        self.handle.remote
    }

    /// Revokes the grant and returns the bytes. If a WRITE is in progress, which is unusual, waits
    /// for it to finish or be aborted.
    pub async fn seal(self) -> SealedBuffer {
        let Self {
            mut handle, range, ..
        } = self;
        let encrypted_writes = handle.take_encrypted_writes();
        let mut buffer = match handle.revoke(true) {
            Ok(Some(GrantedMemory::Writable(buffer))) => Some(buffer),
            // The sender is never dropped in practice. The grant table sends the buffer when the
            // WRITE in progress ends, or when the RDMA device has invalidated the key.
            Err(buffer_rx) => buffer_rx.await.ok(),
            Ok(_) => None,
        };
        if let Some(data) = buffer
            .as_mut()
            .and_then(|buffer| buffer.get_mut(range.clone()))
        {
            decrypt_writes(data, encrypted_writes).await;
        }
        SealedBuffer { buffer, range }
    }
}

impl fmt::Debug for Grant<Unsealed> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Grant({} bytes, open)", self.handle.remote.bytes)
    }
}

/// Number of bytes to decrypt before yielding to other tasks.
const DECRYPT_YIELD_BYTES: usize = 2 << 20;

async fn decrypt_writes(data: &mut [u8], writes: Vec<EncryptedWrite>) {
    let mut bytes_since_yield = 0;
    for write in writes {
        bytes_since_yield += write.bytes();
        if !write.open(data) {
            tracing::warn!(
                "an encrypted RDMA WRITE from a peer failed authentication: the data was modified in transit, and has been replaced with zeros"
            );
        }
        if bytes_since_yield >= DECRYPT_YIELD_BYTES {
            bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// The bytes of a sealed (revoked) write grant. The peer wrote them, and can no longer change them.
pub struct SealedBuffer {
    /// Always `Some` in practice, because the grant table always hands the buffer back.
    buffer: Option<Buffer>,
    range: Range<usize>,
}

impl SealedBuffer {
    /// Returns the whole underlying buffer for reuse.
    pub fn into_buffer(self) -> Buffer {
        match self.buffer {
            Some(buffer) => buffer,
            None => unreachable!("a grant keeps its buffer until it is sealed"),
        }
    }
}

impl Deref for SealedBuffer {
    type Target = [u8];

    /// The range that was granted.
    fn deref(&self) -> &[u8] {
        self.buffer
            .as_ref()
            .and_then(|buffer| buffer.get(self.range.clone()))
            .unwrap_or_default()
    }
}

impl fmt::Debug for SealedBuffer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Sealed({} bytes)", self.len())
    }
}

/// Allows the peer of one connection to READ one range of immutable memory, until the grant is
/// revoked, is dropped or expires.
pub struct ReadGrant {
    handle: GrantHandle,
}

impl ReadGrant {
    /// Returns the address, length and key that the peer needs for its READs.
    pub fn remote(&self) -> Remote {
        self.handle.remote
    }

    /// Rejects new READs. A READ in progress completes normally, and keeps the memory alive until
    /// it does.
    pub fn revoke(self) {}
}

impl fmt::Debug for ReadGrant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "ReadGrant({} bytes)", self.handle.remote.bytes)
    }
}

/// Allows the peer of one connection to READ or WRITE one range of GPU memory, until the grant is
/// revoked, is dropped or expires.
pub struct DeviceGrant {
    handle: GrantHandle,
}

impl DeviceGrant {
    /// Returns the address, length and key that the peer needs to access the memory.
    pub fn remote(&self) -> Remote {
        self.handle.remote
    }

    /// Revokes the grant, and waits until the peer can no longer access the memory.
    pub async fn revoke(mut self) {
        if let Err(revocation_receiver) = self.handle.revoke(true) {
            // GPU grants have no buffer to send back. The channel closes once the key is revoked.
            let _ = revocation_receiver.await;
        }
    }
}

impl fmt::Debug for DeviceGrant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "DeviceGrant({} bytes)", self.handle.remote.bytes)
    }
}

/// Grants the peer access to a range of GPU memory. `allocate_key` takes the range's address,
/// length and access right, and obtains a key from the RDMA device.
pub(crate) fn grant_gpu_memory(
    table: &Arc<GrantTable>,
    region: &DeviceRegion,
    range: &Range<usize>,
    access: AccessRight,
    ttl: Duration,
    allocate_key: impl FnOnce(u64, u32, AccessRight) -> Result<GrantKeySource, GrantError>,
) -> Result<DeviceGrant, GrantError> {
    let (start_offset, range_bytes) = checked_start_and_length(range, region.bytes())?;
    let address = ADDRESS_BASE + region.adopted_memory().offset() as u64 + start_offset;
    let key_source = allocate_key(address, range_bytes, access)?;
    let insert_result = table.insert(
        GrantedMemory::Gpu {
            _keepalive: region.keepalive(),
        },
        address,
        range_bytes,
        ttl,
        key_source,
    );
    let handle = insert_result.map_err(|(error, _)| error)?;
    Ok(DeviceGrant { handle })
}

/// Grants a range of a buffer for writing. On failure, the buffer is handed back inside the error.
pub(crate) fn grant_write(
    table: &Arc<GrantTable>,
    buffer: Buffer,
    range: Range<usize>,
    ttl: Duration,
    allocate_key: impl FnOnce(u64, u32, AccessRight) -> Result<GrantKeySource, GrantError>,
) -> Result<Grant<Unsealed>, WriteGrantError> {
    let grant_params_result =
        checked_start_and_length(&range, buffer.len()).and_then(|(start_offset, range_bytes)| {
            let address = ADDRESS_BASE + buffer.pool_offset() as u64 + start_offset;
            Ok((
                address,
                range_bytes,
                allocate_key(address, range_bytes, AccessRight::Write)?,
            ))
        });
    let (address, range_bytes, key_source) = match grant_params_result {
        Ok(grant_params) => grant_params,
        Err(error) => return Err(WriteGrantError { error, buffer }),
    };
    match table.insert(
        GrantedMemory::Writable(buffer),
        address,
        range_bytes,
        ttl,
        key_source,
    ) {
        Ok(handle) => Ok(Grant {
            handle,
            range,
            typestate: PhantomData,
        }),
        Err((error, GrantedMemory::Writable(buffer))) => Err(WriteGrantError { error, buffer }),
        Err(_) => unreachable!("a failed insert returns its memory"),
    }
}

/// Grants a range of immutable memory for reading.
pub(crate) fn grant_read(
    table: &Arc<GrantTable>,
    source: &Frozen,
    range: Range<usize>,
    ttl: Duration,
    allocate_key: impl FnOnce(u64, u32, AccessRight) -> Result<GrantKeySource, GrantError>,
) -> Result<ReadGrant, GrantError> {
    let (_, range_bytes) = checked_start_and_length(&range, source.len())?;
    let source = source.slice(range).ok_or(GrantError::OutOfRange)?;
    let address = ADDRESS_BASE + source.pool_offset() as u64;
    let key_source = allocate_key(address, range_bytes, AccessRight::Read)?;
    let insert_result = table.insert(
        GrantedMemory::Readable(source),
        address,
        range_bytes,
        ttl,
        key_source,
    );
    let handle = insert_result.map_err(|(error, _)| error)?;
    Ok(ReadGrant { handle })
}

/// The `allocate_key` function for the transports that check accesses in software (`shm` and
/// `tcp`).
pub(crate) fn random_key_source(
    _address: u64,
    _bytes: u32,
    _access: AccessRight,
) -> Result<GrantKeySource, GrantError> {
    Ok(GrantKeySource::Random)
}

fn checked_start_and_length(
    range: &Range<usize>,
    buffer_len: usize,
) -> Result<(u64, u32), GrantError> {
    let range_bytes = range
        .end
        .checked_sub(range.start)
        .ok_or(GrantError::OutOfRange)?;
    let range_bytes = u32::try_from(range_bytes).map_err(|_| GrantError::OutOfRange)?;
    if range.end > buffer_len {
        return Err(GrantError::OutOfRange);
    }
    Ok((range.start as u64, range_bytes))
}
