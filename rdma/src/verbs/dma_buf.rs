//! Registration of device memory through DMA-BUF. The library function is resolved at run time,
//! since rdma-core has it only from version 34.

use super::ffi::{Access, ProtectionDomain, Region};
use crate::memory::DmaBuf;
use rdma_sys::{ibv_mr, ibv_pd};
use std::ffi::c_int;
use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, OnceLock};

/// `ibv_reg_dmabuf_mr`: domain, offset, length, remote address, descriptor, access.
type RegisterFn = unsafe extern "C" fn(*mut ibv_pd, u64, usize, u64, c_int, c_int) -> *mut ibv_mr;

fn resolve_register_fn() -> Option<RegisterFn> {
    static SYMBOL: OnceLock<Option<RegisterFn>> = OnceLock::new();
    *SYMBOL.get_or_init(|| {
        // SAFETY: this only looks up a symbol in the loaded libraries.
        let symbol = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"ibv_reg_dmabuf_mr".as_ptr()) };
        // SAFETY: if the symbol exists, it has this type (libibverbs/verbs.h).
        (!symbol.is_null())
            .then(|| unsafe { std::mem::transmute::<*mut libc::c_void, RegisterFn>(symbol) })
    })
}

/// Registers `bytes` bytes of `memory`, starting at offset `start`. Peers see them at `address`.
pub(super) fn register(
    domain: &Arc<ProtectionDomain>,
    memory: &DmaBuf,
    start: usize,
    bytes: usize,
    address: u64,
    access: Access,
) -> io::Result<Region> {
    let register_fn = resolve_register_fn()
        .ok_or_else(|| io::Error::other("libibverbs is older than rdma-core 34"))?;
    let (offset, fd) = (memory.offset + start as u64, memory.file.as_raw_fd());
    // SAFETY: a live domain and descriptor. The kernel checks the range, and keeps the memory as
    // long as the region.
    unsafe {
        let region = register_fn(domain.as_ptr(), offset, bytes, address, fd, access.flags());
        Region::from_raw(region, domain)
    }
}
