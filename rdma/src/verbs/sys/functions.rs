//! Loads the libraries, and calls their functions.
//!
//! Every function here is unsafe in the way of its C counterpart. Call those of a library only
//! after [`load_libraries`] has succeeded.

use super::structs::{
    ibv_ah, ibv_ah_attr, ibv_async_event, ibv_comp_channel, ibv_context, ibv_cq, ibv_device,
    ibv_device_attr, ibv_gid, ibv_mr, ibv_mw, ibv_pd, ibv_port_attr, ibv_qp, ibv_qp_attr,
    ibv_qp_ex, ibv_qp_init_attr, ibv_recv_wr, ibv_send_wr, ibv_srq, ibv_srq_init_attr, ibv_wc,
    rdma_cm_event, rdma_cm_id, rdma_conn_param, rdma_event_channel,
};
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::NonNull;
use std::sync::LazyLock;

/// A shared library that is never unloaded.
#[derive(Clone, Copy)]
pub(in crate::verbs) struct Library {
    name: &'static CStr,
    handle: NonNull<c_void>,
}

impl Library {
    pub fn open(name: &'static CStr) -> Result<Self, String> {
        // SAFETY: the name is NUL-terminated. The text of an error is copied before the next call.
        unsafe {
            match NonNull::new(libc::dlopen(name.as_ptr(), libc::RTLD_NOW)) {
                Some(handle) => Ok(Self { name, handle }),
                None => Err(NonNull::new(libc::dlerror()).map_or_else(
                    || format!("failed to load {}", name.to_string_lossy()),
                    |text| CStr::from_ptr(text.as_ptr()).to_string_lossy().into_owned(),
                )),
            }
        }
    }

    /// Looks up a function. As with a linked library, a preloaded one (`LD_PRELOAD`) comes first.
    ///
    /// # Safety
    /// `F` must be the function's pointer type.
    pub unsafe fn function<F: Copy>(self, name: &str) -> Result<F, String> {
        const { assert!(size_of::<F>() == size_of::<*mut c_void>()) };
        let c_name = CString::new(name).unwrap_or_default();
        // SAFETY: the handles are valid, and the name is NUL-terminated.
        let find = |handle| NonNull::new(unsafe { libc::dlsym(handle, c_name.as_ptr()) });
        match find(libc::RTLD_DEFAULT).or_else(|| find(self.handle.as_ptr())) {
            // SAFETY: guaranteed by the caller.
            Some(address) => Ok(unsafe { std::mem::transmute_copy(&address) }),
            None => Err(format!(
                "{} is too old: it lacks {name}",
                self.name.to_string_lossy()
            )),
        }
    }
}

pub(in crate::verbs) const LIBIBVERBS: &CStr = c"libibverbs.so.1";
const LIBRDMACM: &CStr = c"librdmacm.so.1";

static FUNCTIONS: LazyLock<Result<Functions, String>> = LazyLock::new(Functions::load);

/// Loads both libraries, unless that was tried before. The error is the dynamic loader's.
pub(in crate::verbs) fn load_libraries() -> Result<(), &'static str> {
    FUNCTIONS.as_ref().map(drop).map_err(String::as_str)
}

/// Whether the process already has an implementation of libibverbs, such as a mock card.
pub(in crate::verbs) fn is_libibverbs_preloaded() -> bool {
    // SAFETY: this only looks up a symbol, whose name is NUL-terminated.
    !unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"ibv_get_device_list".as_ptr()) }.is_null()
}

macro_rules! library_functions {
    ($($library:ident { $(fn $name:ident($($parameter:ident: $type:ty),*) $(-> $result:ty)?;)+ })+) => {
        struct Functions {
            $($($name: unsafe extern "C" fn($($type),*) $(-> $result)?,)+)+
        }

        impl Functions {
            fn load() -> Result<Self, String> {
                // SAFETY: the types are those of the headers.
                unsafe {
                    Ok(Self {
                        $($($name: Library::open($library)?.function(stringify!($name))?,)+)+
                    })
                }
            }
        }

        $($(
            pub(in crate::verbs) unsafe fn $name($($parameter: $type),*) $(-> $result)? {
                let Ok(functions) = &*FUNCTIONS else {
                    unreachable!("an RDMA function was called without its library")
                };
                // SAFETY: guaranteed by the caller.
                unsafe { (functions.$name)($($parameter),*) }
            }
        )+)+

        /// Compares the sizes of all parameters and results.
        #[cfg(all(test, feature = "abi-reference"))]
        #[test]
        fn signatures_match_the_headers() {
            $($({
                #[allow(non_camel_case_types, clippy::extra_unused_type_parameters)]
                fn sizes<Output, $($parameter),*>(_: unsafe extern "C" fn($($parameter),*) -> Output) -> Vec<usize> {
                    vec![size_of::<Output>(), $(size_of::<$parameter>()),*]
                }
                let own_sizes = [0 $(+ size_of::<$result>())?, $(size_of::<$type>()),*];
                assert_eq!(sizes(rdma_sys::$name), own_sizes, stringify!($name));
            })+)+
        }
    };
}

library_functions! {
    LIBIBVERBS {
        fn ibv_get_device_list(num_devices: *mut c_int) -> *mut *mut ibv_device;
        fn ibv_free_device_list(list: *mut *mut ibv_device);
        fn ibv_get_device_name(device: *mut ibv_device) -> *const c_char;
        fn ibv_query_device(context: *mut ibv_context, device_attr: *mut ibv_device_attr) -> c_int;
        fn ibv_query_port(context: *mut ibv_context, port_num: u8, port_attr: *mut ibv_port_attr) -> c_int;
        fn ibv_query_gid(context: *mut ibv_context, port_num: u8, index: c_int, gid: *mut ibv_gid) -> c_int;
        fn ibv_get_async_event(context: *mut ibv_context, event: *mut ibv_async_event) -> c_int;
        fn ibv_ack_async_event(event: *mut ibv_async_event);
        fn ibv_alloc_pd(context: *mut ibv_context) -> *mut ibv_pd;
        fn ibv_dealloc_pd(pd: *mut ibv_pd) -> c_int;
        fn ibv_reg_mr_iova(pd: *mut ibv_pd, addr: *mut c_void, length: usize, iova: u64, access: c_int) -> *mut ibv_mr;
        fn ibv_dereg_mr(mr: *mut ibv_mr) -> c_int;
        fn ibv_create_comp_channel(context: *mut ibv_context) -> *mut ibv_comp_channel;
        fn ibv_destroy_comp_channel(channel: *mut ibv_comp_channel) -> c_int;
        fn ibv_create_cq(context: *mut ibv_context, cqe: c_int, cq_context: *mut c_void, channel: *mut ibv_comp_channel, comp_vector: c_int) -> *mut ibv_cq;
        fn ibv_destroy_cq(cq: *mut ibv_cq) -> c_int;
        fn ibv_get_cq_event(channel: *mut ibv_comp_channel, cq: *mut *mut ibv_cq, cq_context: *mut *mut c_void) -> c_int;
        fn ibv_ack_cq_events(cq: *mut ibv_cq, nevents: u32);
        fn ibv_create_srq(pd: *mut ibv_pd, srq_init_attr: *mut ibv_srq_init_attr) -> *mut ibv_srq;
        fn ibv_destroy_srq(srq: *mut ibv_srq) -> c_int;
        fn ibv_create_qp(pd: *mut ibv_pd, qp_init_attr: *mut ibv_qp_init_attr) -> *mut ibv_qp;
        fn ibv_modify_qp(qp: *mut ibv_qp, attr: *mut ibv_qp_attr, attr_mask: c_int) -> c_int;
        fn ibv_query_qp(qp: *mut ibv_qp, attr: *mut ibv_qp_attr, attr_mask: c_int, init_attr: *mut ibv_qp_init_attr) -> c_int;
        fn ibv_destroy_qp(qp: *mut ibv_qp) -> c_int;
        fn ibv_qp_to_qp_ex(qp: *mut ibv_qp) -> *mut ibv_qp_ex;
        fn ibv_create_ah(pd: *mut ibv_pd, attr: *mut ibv_ah_attr) -> *mut ibv_ah;
        fn ibv_destroy_ah(ah: *mut ibv_ah) -> c_int;
    }
    LIBRDMACM {
        fn rdma_get_devices(num_devices: *mut c_int) -> *mut *mut ibv_context;
        fn rdma_free_devices(list: *mut *mut ibv_context);
        fn rdma_create_event_channel() -> *mut rdma_event_channel;
        fn rdma_destroy_event_channel(channel: *mut rdma_event_channel);
        fn rdma_get_cm_event(channel: *mut rdma_event_channel, event: *mut *mut rdma_cm_event) -> c_int;
        fn rdma_ack_cm_event(event: *mut rdma_cm_event) -> c_int;
        fn rdma_create_id(channel: *mut rdma_event_channel, id: *mut *mut rdma_cm_id, context: *mut c_void, ps: u32) -> c_int;
        fn rdma_destroy_id(id: *mut rdma_cm_id) -> c_int;
        fn rdma_migrate_id(id: *mut rdma_cm_id, channel: *mut rdma_event_channel) -> c_int;
        fn rdma_set_option(id: *mut rdma_cm_id, level: c_int, optname: c_int, optval: *mut c_void, optlen: usize) -> c_int;
        fn rdma_bind_addr(id: *mut rdma_cm_id, addr: *mut libc::sockaddr) -> c_int;
        fn rdma_get_src_port(id: *mut rdma_cm_id) -> u16;
        fn rdma_listen(id: *mut rdma_cm_id, backlog: c_int) -> c_int;
        fn rdma_resolve_addr(id: *mut rdma_cm_id, src_addr: *mut libc::sockaddr, dst_addr: *mut libc::sockaddr, timeout_ms: c_int) -> c_int;
        fn rdma_resolve_route(id: *mut rdma_cm_id, timeout_ms: c_int) -> c_int;
        fn rdma_create_qp(id: *mut rdma_cm_id, pd: *mut ibv_pd, qp_init_attr: *mut ibv_qp_init_attr) -> c_int;
        fn rdma_destroy_qp(id: *mut rdma_cm_id);
        fn rdma_connect(id: *mut rdma_cm_id, conn_param: *mut rdma_conn_param) -> c_int;
        fn rdma_accept(id: *mut rdma_cm_id, conn_param: *mut rdma_conn_param) -> c_int;
        fn rdma_reject(id: *mut rdma_cm_id, private_data: *const c_void, private_data_len: u8) -> c_int;
        fn rdma_disconnect(id: *mut rdma_cm_id) -> c_int;
    }
}

/// Declares the inline functions of `verbs.h`, which call the device's driver through a pointer.
/// `else` gives the result if the driver does not implement the function.
macro_rules! driver_functions {
    ($(fn $name:ident($($parameter:ident: $type:ty),*) $(-> $result:ty)? = $pointer:expr, else $missing:expr;)+) => {
        $(
            pub(in crate::verbs) unsafe fn $name($($parameter: $type),*) $(-> $result)? {
                // SAFETY: guaranteed by the caller.
                unsafe {
                    match $pointer {
                        Some(function) => function($($parameter),*),
                        None => $missing,
                    }
                }
            }
        )+
    };
}

driver_functions! {
    fn ibv_alloc_mw(pd: *mut ibv_pd, kind: u32) -> *mut ibv_mw
        = (*(*pd).context).ops.alloc_mw, else std::ptr::null_mut();
    fn ibv_dealloc_mw(mw: *mut ibv_mw) -> c_int
        = (*(*mw).context).ops.dealloc_mw, else libc::EOPNOTSUPP;
    fn ibv_poll_cq(cq: *mut ibv_cq, count: c_int, completions: *mut ibv_wc) -> c_int
        = (*(*cq).context).ops.poll_cq, else -1;
    fn ibv_req_notify_cq(cq: *mut ibv_cq, solicited_only: c_int) -> c_int
        = (*(*cq).context).ops.req_notify_cq, else libc::EOPNOTSUPP;
    fn ibv_post_send(qp: *mut ibv_qp, request: *mut ibv_send_wr, failed: *mut *mut ibv_send_wr) -> c_int
        = (*(*qp).context).ops.post_send, else libc::EOPNOTSUPP;
    fn ibv_post_recv(qp: *mut ibv_qp, request: *mut ibv_recv_wr, failed: *mut *mut ibv_recv_wr) -> c_int
        = (*(*qp).context).ops.post_recv, else libc::EOPNOTSUPP;
    fn ibv_wr_start(qp: *mut ibv_qp_ex) = (*qp).wr_start, else ();
    fn ibv_wr_rdma_read(qp: *mut ibv_qp_ex, rkey: u32, address: u64) = (*qp).wr_rdma_read, else ();
    fn ibv_wr_rdma_write(qp: *mut ibv_qp_ex, rkey: u32, address: u64) = (*qp).wr_rdma_write, else ();
    fn ibv_wr_set_sge(qp: *mut ibv_qp_ex, lkey: u32, address: u64, length: u32) = (*qp).wr_set_sge, else ();
    fn ibv_wr_complete(qp: *mut ibv_qp_ex) -> c_int = (*qp).wr_complete, else libc::EOPNOTSUPP;
}
