//! A dynamically connected (DC) target, set up as cuObject's clients do. Servers only initiate DC
//! transfers. This end exists so that `tenfour bench hardware` can test them without such a client.

use super::super::ffi::{Access, CompletionQueue, MemoryRegion};
use super::super::return_code::check_return_code;
use super::super::sys::{
    ibv_access_flags as access, ibv_create_srq, ibv_destroy_qp, ibv_destroy_srq, ibv_modify_qp,
    ibv_qp, ibv_qp_attr, ibv_qp_attr_mask as mask, ibv_qp_state as state, ibv_srq,
    ibv_srq_init_attr,
};
use super::ForeignDomain;
use super::mlx5::Mlx5Library;
use super::port::{Gid, Port};
use super::queue_pair::{HOP_LIMIT, RNR_TIMER_CODE};
use crate::foreign::{DcTarget, ForeignError, RemoteAddress};
use std::io;
use std::mem::zeroed;
use std::ptr::NonNull;

/// Zeroed memory that initiators with the target's key may read and write.
pub struct LocalDcTarget {
    pub target: DcTarget,
    pub address: RemoteAddress,
    // Each field is declared before those that it depends on.
    _queue_pair: TargetQueuePair,
    _receive_queue: SharedReceiveQueue,
    _completion_queue: CompletionQueue,
    _region: MemoryRegion,
    _memory: Vec<u8>,
}

struct TargetQueuePair(NonNull<ibv_qp>);
struct SharedReceiveQueue(NonNull<ibv_srq>);

impl Drop for TargetQueuePair {
    fn drop(&mut self) {
        // SAFETY: a live queue pair, destroyed only here.
        unsafe { ibv_destroy_qp(self.0.as_ptr()) };
    }
}

impl Drop for SharedReceiveQueue {
    fn drop(&mut self) {
        // SAFETY: a live queue, whose queue pair is already destroyed.
        unsafe { ibv_destroy_srq(self.0.as_ptr()) };
    }
}

impl ForeignDomain {
    /// Creates a DC target with `bytes` bytes of memory, on this domain's port.
    pub fn create_dc_target(&self, bytes: usize) -> Result<LocalDcTarget, ForeignError> {
        let mlx5 = Mlx5Library::for_device(*self.0.device)
            .map_err(|error| ForeignError::NotSupported(error.to_string()))?;
        self.create_dc_target_with(mlx5, bytes)
            .map_err(|error| match error.kind() {
                io::ErrorKind::Unsupported => ForeignError::NotSupported(format!(
                    "the device does not support DC queue pairs: {error}"
                )),
                _ => ForeignError::Device(error),
            })
    }

    fn create_dc_target_with(&self, mlx5: &Mlx5Library, bytes: usize) -> io::Result<LocalDcTarget> {
        let domain = &self.0;
        let gid = domain
            .port
            .select_source_gid(None)
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        let key = rand::random();
        let mut memory = vec![0; bytes];
        let address = memory.as_mut_ptr() as u64;
        // SAFETY: the memory outlives the region, and this process never accesses it.
        let region = unsafe {
            MemoryRegion::register(
                &domain.protection_domain,
                memory.as_mut_ptr(),
                bytes,
                address,
                Access::RemoteReadWrite,
            )?
        };
        // The queue is never armed, because READs and WRITEs cause no completion at their target.
        let completion_queue =
            CompletionQueue::create(*domain.device, 1, &domain.completion_channel, 0, 0)?;
        // SAFETY: zero is a valid value of each field, and the protection domain is live.
        let receive_queue = unsafe {
            let mut attributes = zeroed::<ibv_srq_init_attr>();
            attributes.attr.max_wr = 1;
            attributes.attr.max_sge = 1;
            ibv_create_srq(domain.protection_domain.as_ptr(), &raw mut attributes)
        };
        let receive_queue =
            SharedReceiveQueue(NonNull::new(receive_queue).ok_or_else(io::Error::last_os_error)?);
        // SAFETY: the receive queue was just created in this protection domain.
        let queue_pair = TargetQueuePair(unsafe {
            mlx5.create_dc_target(
                *domain.device,
                &domain.protection_domain,
                &completion_queue,
                receive_queue.0,
                key,
            )?
        });
        let number = queue_pair.start_receiving(&domain.port, gid)?;
        Ok(LocalDcTarget {
            target: DcTarget {
                number,
                key,
                gid: Some(gid.bytes),
                lid: domain.port.lid,
            },
            address: RemoteAddress {
                address,
                key: region.remote_key(),
            },
            _queue_pair: queue_pair,
            _receive_queue: receive_queue,
            _completion_queue: completion_queue,
            _region: region,
            _memory: memory,
        })
    }
}

impl TargetQueuePair {
    /// Moves the target to the ready-to-receive state, and returns the number that it gets there.
    fn start_receiving(&self, port: &Port, gid: Gid) -> io::Result<u32> {
        let modify = |attributes: &mut ibv_qp_attr, attribute_mask: mask| {
            // SAFETY: a live queue pair and a structure of the right type.
            check_return_code(unsafe {
                ibv_modify_qp(self.0.as_ptr(), attributes, attribute_mask.0 as i32)
            })
        };
        // SAFETY: a plain structure of numbers; zero is a valid value of each.
        let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
        attributes.qp_state = state::IBV_QPS_INIT;
        attributes.port_num = port.number;
        attributes.qp_access_flags =
            (access::IBV_ACCESS_REMOTE_READ | access::IBV_ACCESS_REMOTE_WRITE).0;
        modify(
            &mut attributes,
            mask::IBV_QP_STATE
                | mask::IBV_QP_PKEY_INDEX
                | mask::IBV_QP_PORT
                | mask::IBV_QP_ACCESS_FLAGS,
        )?;
        attributes.qp_state = state::IBV_QPS_RTR;
        attributes.path_mtu = port.mtu;
        attributes.min_rnr_timer = RNR_TIMER_CODE;
        attributes.ah_attr.port_num = port.number;
        attributes.ah_attr.is_global = port.is_ethernet.into();
        attributes.ah_attr.grh.sgid_index = gid.index;
        attributes.ah_attr.grh.hop_limit = HOP_LIMIT;
        modify(
            &mut attributes,
            mask::IBV_QP_STATE
                | mask::IBV_QP_MIN_RNR_TIMER
                | mask::IBV_QP_AV
                | mask::IBV_QP_PATH_MTU,
        )?;
        // SAFETY: a live queue pair.
        Ok(unsafe { (*self.0.as_ptr()).qp_num })
    }
}
