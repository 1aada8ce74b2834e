//! A read-only mapping of a shared-memory peer's memory. The peer may write to its memory pool at
//! any time, so the pool is read only through bounds-checked copies, never through a Rust
//! reference.

use crate::memory::REQUIRED_SEALS;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{fcntl_get_seals, fstat, fstatfs};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::ptr::{NonNull, null_mut};

/// The `statfs` file system type of a memfd backed by normal pages. A hugetlb memfd is rejected,
/// because accessing it can raise SIGBUS if huge pages run out.
const TMPFS_MAGIC: i128 = 0x0102_1994;
/// Limit on the resident size of one mapping. The peer's pages count toward this process's resident
/// set once it has read them. When they exceed this limit, they are all released. They are shared and cost only page
/// tables, whereas faulting them in again costs more than copying them. The limit therefore exceeds
/// the pools of gateways and nodes.
const RESIDENT_BYTES_MAX: usize = 1 << 30;
/// Number of bytes that Linux maps per page fault by default (its fault-around size).
const FAULT_AROUND_BYTES: usize = 64 << 10;

pub(super) struct PeerMapping {
    base_address: NonNull<u8>,
    bytes: usize,
    /// Indexes of the blocks that were read since the last `release_resident_pages`. A block is
    /// `FAULT_AROUND_BYTES` long.
    resident_block_indexes: Mutex<BTreeSet<usize>>,
}

// SAFETY: the mapping is valid on every thread until `drop`; it is only read, by raw copies and
// atomic loads.
unsafe impl Send for PeerMapping {}
// SAFETY: as above.
unsafe impl Sync for PeerMapping {}

impl PeerMapping {
    /// Maps a memfd after checking that it is exactly `bytes` long, sealed, and backed by normal
    /// pages. These checks ensure that accessing the mapping cannot raise SIGBUS.
    pub(super) fn map(memfd: BorrowedFd<'_>, bytes: usize) -> io::Result<Self> {
        let invalid_data = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
        if bytes == 0 || i128::from(fstat(memfd)?.st_size) != bytes as i128 {
            return Err(invalid_data(
                "the size of the peer's shared memory differs from the size that the peer announced",
            ));
        }
        if !fcntl_get_seals(memfd)?.contains(REQUIRED_SEALS)
            || i128::from(fstatfs(memfd)?.f_type) != TMPFS_MAGIC
        {
            return Err(invalid_data(
                "the peer's shared memory is not a sealed tmpfs memfd",
            ));
        }
        // SAFETY: a fresh read-only mapping at an address that the kernel chooses.
        let base_address = unsafe {
            mmap(
                null_mut(),
                bytes,
                ProtFlags::READ,
                MapFlags::SHARED,
                memfd,
                0,
            )?
        };
        let base_address =
            NonNull::new(base_address.cast::<u8>()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self {
            base_address,
            bytes,
            resident_block_indexes: Mutex::default(),
        })
    }

    pub(super) fn base_address(&self) -> NonNull<u8> {
        self.base_address
    }

    /// Copies a range of the peer's memory into `buffer`, or returns `false` if the range is out of
    /// bounds. The copy is not atomic. If the peer writes concurrently, `buffer` gets a mix of old
    /// and new bytes, which corrupts only the peer's own data.
    pub(super) fn copy_out(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let Ok(offset) = usize::try_from(offset) else {
            return false;
        };
        if offset
            .checked_add(buffer.len())
            .is_none_or(|end| end > self.bytes)
        {
            return false;
        }
        // SAFETY: the source range was just checked to lie in the mapping, which is sealed against
        // shrinking. The destination is a unique reference to our own memory, so it cannot overlap
        // the peer's file. No Rust reference to the source exists. Another process may write to the
        // source, but any value that we read is acceptable.
        unsafe {
            std::ptr::copy_nonoverlapping(
                self.base_address.as_ptr().add(offset),
                buffer.as_mut_ptr(),
                buffer.len(),
            );
        };
        if self.bytes <= RESIDENT_BYTES_MAX {
            return true;
        }
        let mut resident_block_indexes = self.resident_block_indexes.lock();
        resident_block_indexes.extend(
            offset / FAULT_AROUND_BYTES..(offset + buffer.len()).div_ceil(FAULT_AROUND_BYTES),
        );
        if resident_block_indexes.len() * FAULT_AROUND_BYTES > RESIDENT_BYTES_MAX {
            resident_block_indexes.clear();
            self.release_resident_pages();
        }
        true
    }

    /// Converts the mapping of an export (memory that the peer no longer modifies) into `Bytes`.
    /// Faults in all pages now, so that later reads cause no page faults.
    pub(super) fn into_immutable_bytes(self) -> Bytes {
        let advice = Advice::LinuxPopulateRead;
        // SAFETY: the range is this mapping, and the advice changes no contents.
        let result = unsafe { madvise(self.base_address.as_ptr().cast(), self.bytes, advice) };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to prefault a shared buffer received from an shm peer");
        }
        Bytes::from_owner(ExportMapping(self))
    }

    fn release_resident_pages(&self) {
        // SAFETY: the range is this mapping. It is shared and read-only, so dropping its pages
        // loses nothing; the next access maps them again.
        let result = unsafe {
            madvise(
                self.base_address.as_ptr().cast(),
                self.bytes,
                Advice::LinuxDontNeed,
            )
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to release the resident pages of an shm peer's memory");
        }
    }
}

struct ExportMapping(PeerMapping);

impl AsRef<[u8]> for ExportMapping {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the mapping lives as long as `self`, and is sealed against shrinking and against
        // new writers. The authenticated peer that created the export never writes to it after
        // sending it.
        unsafe { std::slice::from_raw_parts(self.0.base_address.as_ptr(), self.0.bytes) }
    }
}

impl Drop for PeerMapping {
    fn drop(&mut self) {
        // SAFETY: mapped in `map` with this base and length, and unmapped only here.
        if let Err(error) = unsafe { munmap(self.base_address.as_ptr().cast(), self.bytes) } {
            tracing::error!(%error, "failed to unmap an shm peer's memory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Pool, SealedMapping};
    use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
    use std::os::fd::AsFd;

    #[test]
    fn only_sealed_memory_of_the_announced_size_is_mapped() {
        let sealed_mapping = SealedMapping::create("test", 8192).unwrap();
        assert!(PeerMapping::map(sealed_mapping.file(), 8192).is_ok());
        assert!(PeerMapping::map(sealed_mapping.file(), 4096).is_err());
        assert!(PeerMapping::map(sealed_mapping.file(), 1 << 40).is_err());
        let unsealed_memfd =
            memfd_create("test", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING).unwrap();
        ftruncate(&unsealed_memfd, 8192).unwrap();
        assert!(PeerMapping::map(unsealed_memfd.as_fd(), 8192).is_err());
        let pool = Pool::create("test", 2 << 20).unwrap();
        let map_result = PeerMapping::map(pool.mapping().file(), 2 << 20);
        assert!(
            map_result.is_ok(),
            "a pool must be mappable whether or not huge pages are reserved"
        );
        let dev_zero = std::fs::File::open("/dev/zero").unwrap();
        assert!(PeerMapping::map(dev_zero.as_fd(), 8192).is_err());
    }

    #[test]
    fn copies_are_bounds_checked() {
        let sealed_mapping = SealedMapping::create("test", 8192).unwrap();
        let peer_mapping = PeerMapping::map(sealed_mapping.file(), 8192).unwrap();
        assert!(peer_mapping.copy_out(8191, &mut [0; 1]) && peer_mapping.copy_out(8192, &mut []));
        assert!(
            !peer_mapping.copy_out(8191, &mut [0; 2])
                && !peer_mapping.copy_out(u64::MAX, &mut [0; 2])
        );
    }

    /// Copying from a peer's pool must not grow our resident set without bound.
    #[test]
    fn copied_pages_do_not_stay_resident() {
        const MAPPING_BYTES: usize = 64 << 20;
        let sealed_mapping = SealedMapping::create("test", MAPPING_BYTES).unwrap();
        let peer_mapping = PeerMapping::map(sealed_mapping.file(), MAPPING_BYTES).unwrap();
        let mut buffer = vec![0; 1 << 20];
        for offset in (0..MAPPING_BYTES).step_by(buffer.len()) {
            assert!(peer_mapping.copy_out(offset as u64, &mut buffer));
        }
        let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let address_prefix = format!("{:x}-", peer_mapping.base_address().as_ptr() as usize);
        let mut entry_lines = smaps
            .lines()
            .skip_while(|line| !line.starts_with(&address_prefix));
        let rss_line = entry_lines.find(|line| line.starts_with("Rss:")).unwrap();
        let rss_kib: usize = rss_line.split_whitespace().nth(1).unwrap().parse().unwrap();
        assert!(
            rss_kib << 10 <= RESIDENT_BYTES_MAX + (4 << 20),
            "{rss_kib} KiB of the peer's mapping are still resident"
        );
    }
}
