//! Bindings to libmlx5 for dynamically connected (DC) queue pairs. The library is loaded on first
//! use, so it is needed neither at build time nor on hosts with other devices. On a host with an
//! mlx5 device, libibverbs has already loaded libmlx5 as that device's driver.
//!
//! Each `#[repr(C)]` struct here declares only the leading fields of its counterpart in rdma-core's
//! `mlx5dv.h`. The `comp_mask` field says which of the other fields are valid.

use super::super::context::Context;
use super::super::ffi::{CompletionQueue, ProtectionDomain};
use crate::verbs::sys::{
    Library, ibv_ah, ibv_context, ibv_destroy_qp, ibv_device, ibv_qp,
    ibv_qp_create_send_ops_flags as operations, ibv_qp_ex, ibv_qp_init_attr_ex,
    ibv_qp_init_attr_mask as mask, ibv_qp_to_qp_ex, ibv_qp_type, ibv_srq,
};
use std::ffi::{CStr, c_uint};
use std::io;
use std::mem::zeroed;
use std::ptr::NonNull;
use std::sync::OnceLock;

const LIBRARY_NAME: &CStr = c"libmlx5.so.1";
/// `MLX5DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS` and `MLX5DV_QP_INIT_ATTR_MASK_DC`.
const COMP_MASK_CREATE_FLAGS: u64 = 1;
const COMP_MASK_DC: u64 = 1 << 1;
/// `MLX5DV_QP_CREATE_DISABLE_SCATTER_TO_CQE`. Without this flag, the data of a short READ arrives
/// inside its completion entry. The library would then copy the data to the buffer's device-visible
/// address, which is not a valid pointer in this process.
const DISABLE_SCATTER_TO_CQE: u32 = 1 << 3;
/// `MLX5DV_DCTYPE_DCI`.
const DC_TYPE_INITIATOR: c_uint = 2;
/// `MLX5DV_DCTYPE_DCT`.
const DC_TYPE_TARGET: c_uint = 1;

/// `mlx5dv_qp_init_attr`.
#[repr(C)]
struct Mlx5InitAttributes {
    comp_mask: u64,
    create_flags: u32,
    dc_attributes: DcInitAttributes,
    send_ops_flags: u64,
}

/// `mlx5dv_dc_init_attr`.
#[repr(C)]
struct DcInitAttributes {
    dc_type: c_uint,
    access_key: u64,
}

type SetDcAddressFn = unsafe extern "C" fn(*mut Mlx5QueuePairEx, *mut ibv_ah, u32, u64);

/// The leading fields of `mlx5dv_qp_ex`, up to the last one that this module uses.
#[repr(C)]
pub(super) struct Mlx5QueuePairEx {
    comp_mask: u64,
    set_dc_address_fn: Option<SetDcAddressFn>,
}

impl Mlx5QueuePairEx {
    /// Sets the remote endpoint (DC target) of the work request being built.
    ///
    /// # Safety
    /// `this` must belong to a live queue pair, and the call must come between `ibv_wr_start` and
    /// `ibv_wr_complete`. The address handle must be alive.
    pub(super) unsafe fn set_dc_address(
        this: NonNull<Self>,
        address_handle: *mut ibv_ah,
        target_number: u32,
        access_key: u64,
    ) {
        // SAFETY: guaranteed by the caller. `query_handles` has checked that `set_dc_address_fn` is
        // not null.
        unsafe {
            if let Some(set_address) = (*this.as_ptr()).set_dc_address_fn {
                set_address(this.as_ptr(), address_handle, target_number, access_key);
            }
        }
    }
}

type IsSupportedFn = unsafe extern "C" fn(*mut ibv_device) -> bool;
type CreateQueuePairFn = unsafe extern "C" fn(
    *mut ibv_context,
    *mut ibv_qp_init_attr_ex,
    *mut Mlx5InitAttributes,
) -> *mut ibv_qp;
type ToMlx5QueuePairExFn = unsafe extern "C" fn(*mut ibv_qp_ex) -> *mut Mlx5QueuePairEx;

/// The resolved libmlx5 functions.
pub(super) struct Mlx5Library {
    is_supported: IsSupportedFn,
    create_queue_pair: CreateQueuePairFn,
    to_mlx5_qp_ex: ToMlx5QueuePairExFn,
}

/// The basic, extended and mlx5-specific handles of one queue pair. The owner of this struct must
/// destroy the queue pair.
pub(super) struct QueuePairHandles {
    pub(super) pair: NonNull<ibv_qp>,
    pub(super) qp_ex: NonNull<ibv_qp_ex>,
    pub(super) mlx5_qp_ex: NonNull<Mlx5QueuePairEx>,
}

/// Why libmlx5 cannot be used for a device.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Mlx5Error {
    #[error("failed to load {}, which dynamically connected (DC) RDMA transfers require", LIBRARY_NAME.to_string_lossy())]
    NoLibrary,
    #[error("{0}")]
    MissingSymbol(String),
    #[error("{0} is not an mlx5 device")]
    NotMlx5Device(String),
}

impl Mlx5Library {
    /// Returns the loaded library, or an error if it cannot be loaded or does not support the
    /// device.
    pub(super) fn for_device(context: Context) -> Result<&'static Self, Mlx5Error> {
        static LOADED_LIBRARY: OnceLock<Result<Mlx5Library, Mlx5Error>> = OnceLock::new();
        let library = LOADED_LIBRARY
            .get_or_init(Self::load)
            .as_ref()
            .map_err(Clone::clone)?;
        // SAFETY: an open context, whose device is alive.
        let is_supported = unsafe { (library.is_supported)((*context.0.as_ptr()).device) };
        if is_supported {
            Ok(library)
        } else {
            Err(Mlx5Error::NotMlx5Device(context.name()))
        }
    }

    fn load() -> Result<Self, Mlx5Error> {
        let library = Library::open(LIBRARY_NAME).map_err(|_| Mlx5Error::NoLibrary)?;
        // SAFETY: the fields have the types that mlx5dv.h declares.
        let resolve_functions = || unsafe {
            Ok(Self {
                is_supported: library.function("mlx5dv_is_supported")?,
                create_queue_pair: library.function("mlx5dv_create_qp")?,
                to_mlx5_qp_ex: library.function("mlx5dv_qp_ex_from_ibv_qp_ex")?,
            })
        };
        resolve_functions().map_err(Mlx5Error::MissingSymbol)
    }

    /// Creates a DC initiator (the queue pair that sends requests) in the RESET state. It can have
    /// up to `max_requests` outstanding READs and WRITEs.
    pub(super) fn create_dc_initiator(
        &self,
        context: Context,
        protection_domain: &ProtectionDomain,
        completion_queue: &CompletionQueue,
        max_requests: u32,
    ) -> io::Result<QueuePairHandles> {
        // SAFETY: a plain structure of numbers and pointers; zero is a valid value of each.
        let mut attributes = unsafe { zeroed::<ibv_qp_init_attr_ex>() };
        attributes.send_cq = completion_queue.as_ptr();
        attributes.recv_cq = completion_queue.as_ptr();
        attributes.cap.max_send_wr = max_requests;
        attributes.cap.max_send_sge = 1;
        attributes.qp_type = ibv_qp_type::IBV_QPT_DRIVER;
        attributes.comp_mask =
            (mask::IBV_QP_INIT_ATTR_PD | mask::IBV_QP_INIT_ATTR_SEND_OPS_FLAGS).0;
        attributes.pd = protection_domain.as_ptr();
        attributes.send_ops_flags = u64::from(
            (operations::IBV_QP_EX_WITH_RDMA_WRITE | operations::IBV_QP_EX_WITH_RDMA_READ).0,
        );
        let mut mlx5_attributes = Mlx5InitAttributes {
            comp_mask: COMP_MASK_CREATE_FLAGS | COMP_MASK_DC,
            create_flags: DISABLE_SCATTER_TO_CQE,
            dc_attributes: DcInitAttributes {
                dc_type: DC_TYPE_INITIATOR,
                access_key: 0,
            },
            send_ops_flags: 0,
        };
        // SAFETY: the context is open, and this library supports its device. The domain and the
        // queue are live and belong to that device.
        let qp = unsafe {
            (self.create_queue_pair)(
                context.0.as_ptr(),
                &raw mut attributes,
                &raw mut mlx5_attributes,
            )
        };
        let qp = NonNull::new(qp).ok_or_else(io::Error::last_os_error)?;
        // SAFETY: the queue pair was just created, and has no other owner.
        unsafe {
            self.query_handles(qp).ok_or_else(|| {
                ibv_destroy_qp(qp.as_ptr());
                io::ErrorKind::Unsupported.into()
            })
        }
    }

    /// Creates a DC target in the RESET state.
    ///
    /// # Safety
    /// The receive queue must be live, and belong to `protection_domain`.
    pub(super) unsafe fn create_dc_target(
        &self,
        context: Context,
        protection_domain: &ProtectionDomain,
        completion_queue: &CompletionQueue,
        receive_queue: NonNull<ibv_srq>,
        access_key: u64,
    ) -> io::Result<NonNull<ibv_qp>> {
        // SAFETY: a plain structure of numbers and pointers; zero is a valid value of each.
        let mut attributes = unsafe { zeroed::<ibv_qp_init_attr_ex>() };
        attributes.send_cq = completion_queue.as_ptr();
        attributes.recv_cq = completion_queue.as_ptr();
        attributes.srq = receive_queue.as_ptr();
        attributes.qp_type = ibv_qp_type::IBV_QPT_DRIVER;
        attributes.comp_mask = mask::IBV_QP_INIT_ATTR_PD.0;
        attributes.pd = protection_domain.as_ptr();
        let mut mlx5_attributes = Mlx5InitAttributes {
            comp_mask: COMP_MASK_DC,
            create_flags: 0,
            dc_attributes: DcInitAttributes {
                dc_type: DC_TYPE_TARGET,
                access_key,
            },
            send_ops_flags: 0,
        };
        // SAFETY: the context is open, this library supports its device, and the other objects are live.
        let qp = unsafe {
            (self.create_queue_pair)(
                context.0.as_ptr(),
                &raw mut attributes,
                &raw mut mlx5_attributes,
            )
        };
        NonNull::new(qp).ok_or_else(io::Error::last_os_error)
    }

    /// # Safety
    /// `qp` must be a live queue pair created by this library.
    unsafe fn query_handles(&self, qp: NonNull<ibv_qp>) -> Option<QueuePairHandles> {
        // SAFETY: guaranteed by the caller; both structures live as long as the queue pair.
        unsafe {
            let qp_ex = NonNull::new(ibv_qp_to_qp_ex(qp.as_ptr()))?;
            let mlx5_qp_ex = NonNull::new((self.to_mlx5_qp_ex)(qp_ex.as_ptr()))?;
            (*mlx5_qp_ex.as_ptr())
                .set_dc_address_fn
                .map(|_| QueuePairHandles {
                    pair: qp,
                    qp_ex,
                    mlx5_qp_ex,
                })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::mem::offset_of;

    /// The expected sizes and offsets are those of the C structures in `mlx5dv.h`.
    #[test]
    fn struct_layout_matches_libmlx5() {
        assert_eq!(size_of::<Mlx5InitAttributes>(), 40);
        assert_eq!(
            offset_of!(Mlx5InitAttributes, dc_attributes)
                + offset_of!(DcInitAttributes, access_key),
            24
        );
        assert_eq!(offset_of!(Mlx5InitAttributes, send_ops_flags), 32);
        assert_eq!(offset_of!(Mlx5QueuePairEx, set_dc_address_fn), 8);
    }
}
