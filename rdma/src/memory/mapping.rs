//! A memfd that this process maps as writable and then seals. After that, it cannot be resized, and
//! no new mapping of it can be writable.
//!
//! Peers on the shared-memory (`shm`) transport map the same memfd. The seals prevent them from
//! truncating it or writing to it.
#![allow(unsafe_code)] // All registered memory comes from the mmap calls here.

use super::partitions::NumaPartition;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::{NonNull, null_mut};
use std::sync::Once;

/// The memfd seals that a peer requires before it maps this process's memory.
pub(crate) const REQUIRED_SEALS: SealFlags = SealFlags::SHRINK
    .union(SealFlags::GROW)
    .union(SealFlags::FUTURE_WRITE)
    .union(SealFlags::SEAL);

/// The huge page size that this module requests from the kernel.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Shared memory that only this process can write to.
#[derive(Debug)]
pub(crate) struct SealedMapping {
    base_address: NonNull<u8>,
    bytes: usize,
    /// `None` after `close_file`.
    memfd: Option<OwnedFd>,
}

// SAFETY: the mapping is plain memory, valid on every thread until `drop` unmaps it. The wrapping
// type, such as `Buffer`, `LocalControlBlock` or `PeerControlBlock`, controls access to each byte.
unsafe impl Send for SealedMapping {}
// SAFETY: as above; `SealedMapping` itself hands out only the base address.
unsafe impl Sync for SealedMapping {}

impl SealedMapping {
    /// Maps `bytes` bytes of zeroed memory. `bytes` must be a positive multiple of the page size.
    /// The mapping appears as `name` in `/proc/PID/maps`. Pages become resident on first access.
    pub(crate) fn create(name: &str, bytes: usize) -> io::Result<Self> {
        Self::create_with_flags(name, bytes, MemfdFlags::empty())
    }

    /// Like `create`, but requests transparent huge pages. By default, the kernel ignores this
    /// request for shared memory (see `shmem_enabled` in Linux's
    /// Documentation/admin-guide/mm/transhuge.rst).
    pub(crate) fn create_with_transparent_huge_pages(name: &str, bytes: usize) -> io::Result<Self> {
        let mapping = Self::create(name, bytes)?;
        mapping.advise_huge_pages();
        if bytes >= HUGE_PAGE_BYTES {
            static HUGE_PAGE_HINT_LOGGED: Once = Once::new();
            HUGE_PAGE_HINT_LOGGED.call_once(log_huge_page_hint);
        }
        Ok(mapping)
    }

    /// Like `create_with_transparent_huge_pages`, but also sets NUMA preferences. Each of
    /// `partitions` names a page range of the mapping and the NUMA node that should hold it.
    pub(super) fn create_on_numa_nodes(
        name: &str,
        bytes: usize,
        partitions: &[NumaPartition],
    ) -> io::Result<Self> {
        let mapping = Self::create_with_transparent_huge_pages(name, bytes)?;
        partitions
            .iter()
            .for_each(|partition| mapping.set_preferred_numa_node(partition));
        Ok(mapping)
    }

    /// Like `create_on_numa_nodes`, but uses reserved huge pages (hugetlb) if there are enough.
    /// They speed up address translation for RDMA devices and CPUs. A hugetlb mapping is fully
    /// resident from the start, and `shm` peers do not accept it.
    pub(super) fn create_preferring_hugetlb(
        name: &str,
        bytes: usize,
        partitions: &[NumaPartition],
    ) -> io::Result<Self> {
        Self::create_with_hugetlb(name, bytes, partitions).or_else(|error| {
            tracing::debug!(%error, "failed to allocate reserved huge pages; using ordinary shared memory instead");
            Self::create_on_numa_nodes(name, bytes, partitions)
        })
    }

    fn create_with_hugetlb(
        name: &str,
        bytes: usize,
        partitions: &[NumaPartition],
    ) -> io::Result<Self> {
        if !bytes.is_multiple_of(HUGE_PAGE_BYTES) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mapping =
            Self::create_with_flags(name, bytes, MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB)?;
        // Before Linux 5.13, a sealed hugetlb file could still be written through another mapping,
        // so check that the seal works.
        if !mapping.rejects_writable_mappings() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        partitions
            .iter()
            .for_each(|partition| mapping.set_preferred_numa_node(partition));
        mapping.prefault_pages()?;
        Ok(mapping)
    }

    /// Faults in all pages now, so that a shortage of huge pages is reported as an error.
    /// Otherwise, in a cgroup that allows no huge pages, the first access would raise SIGBUS.
    /// `fallocate` is not used, because it would ignore the preferred NUMA node.
    fn prefault_pages(&self) -> io::Result<()> {
        // SAFETY: the range is this mapping, and the advice changes no contents.
        unsafe {
            madvise(
                self.base_address.as_ptr().cast(),
                self.bytes,
                Advice::LinuxPopulateWrite,
            )?;
        };
        Ok(())
    }

    /// Returns whether the memfd's seals make a new writable mapping fail.
    fn rejects_writable_mappings(&self) -> bool {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: if the call succeeds, it creates a fresh mapping at an address that the kernel
        // chooses, and that mapping is never accessed.
        let Ok(writable_mapping) = (unsafe {
            mmap(
                null_mut(),
                self.bytes,
                protection,
                MapFlags::SHARED,
                self.file(),
                0,
            )
        }) else {
            return true;
        };
        // SAFETY: this is the mapping created above, to which there are no references.
        if let Err(error) = unsafe { munmap(writable_mapping, self.bytes) } {
            tracing::debug!(%error, "failed to unmap a temporary mapping after checking the memfd seals");
        }
        false
    }

    fn create_with_flags(name: &str, bytes: usize, extra_flags: MemfdFlags) -> io::Result<Self> {
        let memfd = memfd_create(
            name,
            MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | extra_flags,
        )?;
        ftruncate(&memfd, bytes as u64)?;
        // SAFETY: this creates a fresh mapping at an address that the kernel chooses, so no
        // existing mapping is replaced.
        let base_address = unsafe {
            mmap(
                null_mut(),
                bytes,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                &memfd,
                0,
            )?
        };
        let base_address =
            NonNull::new(base_address.cast::<u8>()).ok_or(io::ErrorKind::OutOfMemory)?;
        let mapping = Self {
            base_address,
            bytes,
            memfd: Some(memfd),
        };
        fcntl_add_seals(mapping.file(), REQUIRED_SEALS)?;
        Ok(mapping)
    }

    /// Requests transparent huge pages. Failure only costs performance.
    fn advise_huge_pages(&self) {
        // SAFETY: the range is this mapping, and the advice changes no contents.
        let result = unsafe {
            madvise(
                self.base_address.as_ptr().cast(),
                self.bytes,
                Advice::LinuxHugepage,
            )
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to enable huge pages for registered memory");
        }
    }

    /// Sets the preferred NUMA node for a partition. The partition's pages must not be resident
    /// yet. Failure only costs performance.
    fn set_preferred_numa_node(&self, partition: &NumaPartition) {
        const MPOL_PREFERRED: libc::c_long = 1; // From linux/mempolicy.h.
        let mut node_mask = [0u64; 16];
        let node_id = partition.node_id;
        let byte_range = partition.bytes();
        let Some(mask_word) = node_mask.get_mut(node_id / 64) else {
            return;
        };
        *mask_word = 1 << (node_id % 64);
        let mask_bit_count = node_mask.len() * 64 + 1;
        debug_assert!(byte_range.end <= self.bytes);
        let start_address = self.base_address.as_ptr().wrapping_add(byte_range.start);
        // SAFETY: the range is inside this mapping, `mask_bit_count` describes `node_mask`, and
        // setting a NUMA policy does not change the memory's contents.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mbind,
                start_address,
                byte_range.len(),
                MPOL_PREFERRED,
                node_mask.as_ptr(),
                mask_bit_count,
                0,
            )
        };
        if result != 0 {
            tracing::debug!(
                node = node_id,
                error = %io::Error::last_os_error(),
                "failed to set the preferred NUMA node"
            );
        }
    }

    pub(crate) fn base_address(&self) -> NonNull<u8> {
        self.base_address
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memfd, which is passed to `shm` peers.
    pub(crate) fn file(&self) -> BorrowedFd<'_> {
        let Some(memfd) = &self.memfd else {
            unreachable!("the memfd of a mapping was used after it was closed")
        };
        memfd.as_fd()
    }

    /// Frees the file descriptor, once the only peer has received it. The memory stays mapped.
    pub(crate) fn close_file(&mut self) {
        self.memfd = None;
    }
}

/// If huge pages are disabled for shared memory, logs how to enable them.
fn log_huge_page_hint() {
    let shmem_enabled =
        std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/shmem_enabled");
    if shmem_enabled.is_ok_and(|setting| setting.contains("[never]") || setting.contains("[deny]"))
    {
        tracing::info!(
            "registered memory is not using huge pages; enable them with: echo advise > \
             /sys/kernel/mm/transparent_hugepage/shmem_enabled"
        );
    }
}

impl Drop for SealedMapping {
    fn drop(&mut self) {
        // SAFETY: the memory was mapped in `create_with_flags` with this base and length. It is
        // unmapped only here, after all its buffers are gone.
        if let Err(error) = unsafe { munmap(self.base_address.as_ptr().cast(), self.bytes) } {
            tracing::error!(%error, "failed to unmap registered memory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_is_sealed_and_zeroed_with_or_without_huge_pages() {
        for bytes in [4096, HUGE_PAGE_BYTES, HUGE_PAGE_BYTES + 4096] {
            let mapping =
                SealedMapping::create_with_transparent_huge_pages("tenfour-test", bytes).unwrap();
            assert!(mapping.rejects_writable_mappings() && mapping.bytes() == bytes);
            // SAFETY: the address is inside the mapping, and there are no writers.
            assert_eq!(unsafe { mapping.base_address().add(bytes - 1).read() }, 0);
        }
        for bytes in [HUGE_PAGE_BYTES, HUGE_PAGE_BYTES + 4096] {
            let page_count = (bytes / 4096) as u32;
            let mapping = SealedMapping::create_preferring_hugetlb(
                "tenfour-test",
                bytes,
                &[NumaPartition {
                    node_id: 0,
                    page_range: 0..page_count,
                }],
            )
            .unwrap();
            assert!(mapping.rejects_writable_mappings() && mapping.bytes() == bytes);
            // SAFETY: the address is inside the mapping, and there are no writers.
            assert_eq!(unsafe { mapping.base_address().add(bytes - 1).read() }, 0);
        }
        // SAFETY: this creates a fresh mapping that is never accessed.
        let unsealed_mapping = unsafe {
            let memfd = memfd_create("tenfour-open", MemfdFlags::CLOEXEC).unwrap();
            ftruncate(&memfd, 4096).unwrap();
            let base_address = mmap(
                null_mut(),
                4096,
                ProtFlags::READ,
                MapFlags::SHARED,
                &memfd,
                0,
            )
            .unwrap();
            SealedMapping {
                base_address: NonNull::new(base_address.cast()).unwrap(),
                bytes: 4096,
                memfd: Some(memfd),
            }
        };
        assert!(
            !unsealed_mapping.rejects_writable_mappings(),
            "an unsealed mapping must be detected"
        );
    }

    #[test]
    fn sealed_memory_can_be_neither_truncated_nor_written_through_the_file() {
        let mapping = SealedMapping::create("tenfour-test", 8192).unwrap();
        assert!(ftruncate(mapping.file(), 4096).is_err());
        assert!(ftruncate(mapping.file(), 16384).is_err());
        assert!(rustix::io::pwrite(mapping.file(), b"x", 0).is_err());
        // SAFETY: the call should fail. If it succeeds, it creates a fresh mapping that is never
        // accessed.
        let mmap_result = unsafe {
            mmap(
                null_mut(),
                8192,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                mapping.file(),
                0,
            )
        };
        assert!(mmap_result.is_err());
    }
}
