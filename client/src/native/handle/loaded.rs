//! Reads an object that a gateway has loaded into its memory (the loaded copy). These reads are
//! one-sided: they send no request, and use a shared mapping or RDMA READs. The gateway may
//! withdraw the copy, which ends the client's access to it.
//!
//! The loaded copy comes with a table that holds a checksum for each block. Every read is verified
//! against that table. A copy that fails this check is not used again.

use super::OpenOptions;
use crate::native::Client;
use crate::native::binding::SessionPin;
use crate::native::error::{Error, permanent_error, unexpected_response};
use crate::native::link::{Link, LinkCore, LoadedCopyGuard};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tenfour_rdma::{Connection, Provider, Remote};
use tenfour_types::native::block_table::{BlockChecksumKind, BlockChecksumTable};
use tenfour_types::native::handles::{
    BYTES_PER_READ_GRANT, LoadedObjectAccess, ONE_SIDED_UNAVAILABLE,
};
use tenfour_types::native::{HandleOperation, Response};
use tokio::sync::oneshot;

/// Maximum size of one RDMA READ.
const RDMA_READ_BYTES_MAX: usize = 1 << 20;
/// Maximum number of RDMA READs in flight while reading one range.
const READS_IN_FLIGHT_MAX: usize = 4;
/// Data from the mapping is copied and checksummed in chunks of this size, so that each chunk stays
/// in the CPU cache.
const COPY_CHUNK_BYTES: usize = 32 << 10;

pub(super) struct LoadedCopy {
    checksum_table: BlockChecksumTable<Bytes>,
    access_path: Source,
    is_withdrawn: Arc<AtomicBool>,
}

enum Source {
    Mapped(Bytes),
    /// The gateway connection, and the grants (remote access permissions) that allow RDMA READs of
    /// the copy. The grants cover consecutive ranges of the object, each `BYTES_PER_READ_GRANT`
    /// long.
    Granted(Arc<LinkCore>, Vec<Remote>),
}

fn unavailable_error(reason: impl std::fmt::Display) -> Error {
    let message = format!("One-sided RDMA reads are not available for this object: {reason}.");
    permanent_error(ONE_SIDED_UNAVAILABLE, message)
}

impl LoadedCopy {
    pub(super) async fn load(
        client: &Client,
        pin: &SessionPin,
        object_size: u64,
        options: &OpenOptions,
        unmap_tx: oneshot::Sender<()>,
    ) -> Result<Self, Error> {
        let link: &Link = &pin.link;
        let connection = &link.core.connection;
        if connection.provider() == Provider::Tcp && !options.emulates_one_sided {
            return Err(unavailable_error(
                "this read requires an shm or verbs connection, but the connection uses tcp",
            ));
        }
        // Register the copy in the connection's `loaded_copies` before sending the request. The
        // gateway may send `Withdrawn` right after its response, and that message must not be
        // missed.
        let is_withdrawn = Arc::new(AtomicBool::new(false));
        {
            let mut state = link.core.lock_state();
            if state.is_dead || pin.is_closed.load(Ordering::Relaxed) {
                return Err(Error::Broken);
            }
            let guard = LoadedCopyGuard {
                is_withdrawn: is_withdrawn.clone(),
                _unmap_tx: unmap_tx,
            };
            state.loaded_copies.insert(pin.handle_id, guard);
        }
        let timeout = client.response_timeout(object_size as usize);
        let response = pin.send_operation(HandleOperation::Load, timeout).await?;
        let Response::Loaded { kind, seed, access } = response else {
            return Err(unexpected_response().into());
        };
        let (object_size, table_bytes) =
            (object_size as usize, kind.table_bytes(object_size as usize));
        let (access_path, table_entries) = match access {
            LoadedObjectAccess::Mapped { token, bytes } => {
                let map_result = connection.map_export(token, bytes as usize).await;
                let mut mapping = map_result.map_err(unavailable_error)?;
                if kind != BlockChecksumKind::Crc64 || mapping.len() < object_size + table_bytes {
                    return Err(unexpected_response().into());
                }
                let checksum_entries = mapping.split_off(object_size).slice(..table_bytes);
                (Source::Mapped(mapping), checksum_entries)
            }
            LoadedObjectAccess::Granted {
                data,
                table_grants,
                table_digest,
            } => {
                let mut checksum_entries = Vec::with_capacity(table_bytes);
                rdma_read_granted_range(
                    (connection, &*is_withdrawn),
                    &table_grants,
                    0..table_bytes,
                    |_, chunk| {
                        checksum_entries.extend_from_slice(chunk);
                    },
                )
                .await
                .ok_or(Error::Broken)?;
                if link.digest_kind.digest(&checksum_entries).await != table_digest {
                    return Err(Error::Corrupt);
                }
                (
                    Source::Granted(link.core.clone(), data),
                    checksum_entries.into(),
                )
            }
        };
        Ok(Self {
            checksum_table: BlockChecksumTable {
                kind,
                seed,
                object_bytes: object_size,
                entries: table_entries,
            },
            access_path,
            is_withdrawn,
        })
    }

    pub(super) fn is_mapped(&self) -> bool {
        matches!(self.access_path, Source::Mapped(_))
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::Acquire)
    }

    fn mapping(&self) -> Option<&Bytes> {
        match &self.access_path {
            Source::Mapped(data) => Some(data),
            Source::Granted(..) => None,
        }
    }

    fn stop_using_if_invalid(&self, is_valid: bool) -> bool {
        if !is_valid {
            self.is_withdrawn.store(true, Ordering::Release);
        }
        is_valid
    }

    /// Copies from the mapping at `offset` into `destination`. The range must lie within the
    /// object. Returns whether the data matches its checksums, or `None` if the copy is not mapped.
    pub(super) fn read_from_mapping(&self, offset: u64, destination: &mut [u8]) -> Option<bool> {
        let mapping = self.mapping()?;
        let range = offset as usize..offset as usize + destination.len();
        let block_aligned_range = self.checksum_table.align_to_blocks(range.clone());
        let mut crc_check = self
            .checksum_table
            .start_crc_check(block_aligned_range.clone())?;
        crc_check.update(&mapping[block_aligned_range.start..range.start]);
        let source_chunks = mapping[range.clone()].chunks(COPY_CHUNK_BYTES);
        for (chunk, source) in destination.chunks_mut(COPY_CHUNK_BYTES).zip(source_chunks) {
            chunk.copy_from_slice(source);
            crc_check.update(chunk);
        }
        crc_check.update(&mapping[range.end..block_aligned_range.end]);
        Some(self.stop_using_if_invalid(crc_check.matches()))
    }

    /// Returns `range` of the mapping, and whether it matches its checksums. The range must lie
    /// within the object. Returns `None` if the copy is not mapped.
    pub(super) fn verified_view(&self, range: Range<u64>) -> Option<(Bytes, bool)> {
        let mapping = self.mapping()?;
        let range = range.start as usize..range.end as usize;
        let block_aligned_range = self.checksum_table.align_to_blocks(range.clone());
        let is_valid = self
            .checksum_table
            .verify(block_aligned_range.start, &mapping[block_aligned_range]);
        Some((mapping.slice(range), self.stop_using_if_invalid(is_valid)))
    }

    /// Reads from `offset` into `destination` with RDMA READs. The range must lie within the
    /// object. Returns whether the data matches its checksums, or `None` if it could not be read.
    pub(super) async fn read_remote(&self, offset: u64, destination: &mut [u8]) -> Option<bool> {
        let Source::Granted(link_core, grants) = &self.access_path else {
            return None;
        };
        let range = offset as usize..offset as usize + destination.len();
        let block_aligned_range = self.checksum_table.align_to_blocks(range.clone());
        let mut is_valid = true;
        let verify_and_copy = |position: usize, chunk: &[u8]| {
            is_valid &= self.checksum_table.verify(position, chunk);
            let start = position.max(range.start);
            let end = (position + chunk.len()).min(range.end);
            destination[start - range.start..end - range.start]
                .copy_from_slice(&chunk[start - position..end - position]);
        };
        let connection_and_withdrawn_flag = (&link_core.connection, &*self.is_withdrawn);
        rdma_read_granted_range(
            connection_and_withdrawn_flag,
            grants,
            block_aligned_range,
            verify_and_copy,
        )
        .await?;
        Some(self.stop_using_if_invalid(is_valid))
    }
}

/// Reads `range` with RDMA READs, and passes each chunk with its offset to `on_chunk`, in order.
/// `grants` give read access to consecutive ranges of the gateway's memory.
///
/// Posts no READ after the gateway has withdrawn the copy. The gateway is then about to revoke the
/// grants, and a rejected READ would break the connection.
async fn rdma_read_granted_range(
    (connection, is_withdrawn): (&Connection, &AtomicBool),
    grants: &[Remote],
    range: Range<usize>,
    mut on_chunk: impl FnMut(usize, &[u8]),
) -> Option<()> {
    let pool = connection.pool();
    let mut position = range.start;
    let mut reads_in_flight = VecDeque::new();
    loop {
        while position < range.end && reads_in_flight.len() < READS_IN_FLIGHT_MAX {
            let offset_in_grant = position % BYTES_PER_READ_GRANT;
            let length = (range.end - position)
                .min(BYTES_PER_READ_GRANT - offset_in_grant)
                .min(RDMA_READ_BYTES_MAX.min(pool.capacity_bytes()));
            // Wait for pool memory only if this call holds no buffers. Otherwise it could deadlock
            // with other reads.
            let buffer = match pool.try_lease(length) {
                Some(buffer) => buffer,
                None if reads_in_flight.is_empty() => pool.lease(length).await.ok()?,
                None => break,
            };
            if is_withdrawn.load(Ordering::Acquire) {
                return None;
            }
            let grant = grants.get(position / BYTES_PER_READ_GRANT)?;
            let remote_range = grant.subrange(offset_in_grant as u32, length as u32)?;
            reads_in_flight.push_back((
                position,
                connection.post_read(buffer, remote_range).await.ok()?,
            ));
            position += length;
        }
        let Some((offset, completion)) = reads_in_flight.pop_front() else {
            return Some(());
        };
        on_chunk(offset, &completion.await.ok()?);
    }
}
