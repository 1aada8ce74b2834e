//! Registers device memory (such as a GPU's) with an RDMA NIC through DMA-BUF. `ibv_reg_dmabuf_mr`
//! is resolved at run time, since it exists only in rdma-core 34 and later.

use super::ffi::{Access, MemoryRegion, ProtectionDomain};
use crate::memory::DmaBuf;
use crate::verbs::sys::{LIBIBVERBS, Library, ibv_mr, ibv_pd};
use std::ffi::c_int;
use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, LazyLock};

/// The signature of `ibv_reg_dmabuf_mr`. Its parameters are the protection domain, offset, length,
/// I/O virtual address, file descriptor and access flags.
type RegisterFn = unsafe extern "C" fn(*mut ibv_pd, u64, usize, u64, c_int, c_int) -> *mut ibv_mr;

static REGISTER_FN: LazyLock<Result<RegisterFn, String>> = LazyLock::new(|| {
    // SAFETY: the type is that of libibverbs/verbs.h.
    unsafe { Library::open(LIBIBVERBS)?.function("ibv_reg_dmabuf_mr") }
});

/// Registers `length` bytes of `dma_buf`, starting at `start_offset`. Peers see them at
/// `remote_address`.
pub(super) fn register(
    protection_domain: &Arc<ProtectionDomain>,
    dma_buf: &DmaBuf,
    start_offset: usize,
    length: usize,
    remote_address: u64,
    access: Access,
) -> io::Result<MemoryRegion> {
    let register_fn = REGISTER_FN.as_ref().map_err(|error| {
        io::Error::other(format!(
            "DMA-BUF registration needs rdma-core 34 or later: {error}"
        ))
    })?;
    let dma_buf_offset = dma_buf.offset + start_offset as u64;
    let fd = dma_buf.file.as_raw_fd();
    MemoryRegion::register_relaxed(access, |flags| {
        // SAFETY: the protection domain and the file descriptor are live. The kernel checks the range,
        // and keeps the memory alive for as long as the region exists.
        unsafe {
            let raw_mr = register_fn(
                protection_domain.as_ptr(),
                dma_buf_offset,
                length,
                remote_address,
                fd,
                flags,
            );
            MemoryRegion::from_raw(raw_mr, protection_domain)
        }
    })
}
