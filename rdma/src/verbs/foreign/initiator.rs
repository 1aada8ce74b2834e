//! A DC initiator: an unconnected queue pair. Each work request names a target, to which the device
//! connects on demand.
//!
//! It is created once, and leased to one transfer at a time ([`super::initiator_pool`]). A failure
//! puts it in the error state, after which it is reset. The kernel defines the allowed transitions
//! (`modify_dci_qp_is_ok` in `mlx5_ib`).
//!
//! Invariant: between transfers, nothing can be posted and no data moves.

use super::super::cm::{RETRIES, RNR_RETRIES, ack_timeout};
use super::super::context::Context;
use super::super::ffi::{CompletionQueue, ProtectionDomain};
use super::super::queue_pair::{WorkKind, WorkRequest, enter_error_state};
use super::super::return_code::check;
use super::address::Destination;
use super::mlx5::{Mlx5, Mlx5QueuePairEx, RawQueuePair};
use super::port::Port;
use crate::foreign::ForeignError;
use parking_lot::RwLock;
use rdma_sys::{
    ibv_destroy_qp, ibv_modify_qp, ibv_qp_attr, ibv_qp_attr_mask as mask, ibv_qp_state as state,
    ibv_send_flags, ibv_wr_complete, ibv_wr_rdma_read, ibv_wr_rdma_write, ibv_wr_set_sge,
    ibv_wr_start,
};
use std::io;
use std::mem::zeroed;

/// Maximum number of outstanding READs, if the device supports that many.
const READS_MAX: i32 = 16;

struct QueuePairState {
    raw: RawQueuePair,
    phase: Phase,
}

// SAFETY: libibverbs is thread-safe.
unsafe impl Send for QueuePairState {}
// SAFETY: as above; between `ibv_wr_start` and `ibv_wr_complete` the library holds a lock of the
// queue pair.
unsafe impl Sync for QueuePairState {}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Newly created, or reset.
    Reset,
    /// Ready to send, and not leased.
    Idle,
    /// Leased to a transfer.
    InUse,
    Destroyed,
}

pub(super) struct InitiatorQueuePair {
    handle: RwLock<QueuePairState>,
    number: u32,
    max_outstanding_reads: u8,
}

impl InitiatorQueuePair {
    /// Creates an initiator for up to `max_requests` outstanding requests.
    pub(super) fn create(
        context: Context,
        domain: &ProtectionDomain,
        queue: &CompletionQueue,
        max_requests: u32,
    ) -> Result<Self, ForeignError> {
        let library = Mlx5::for_device(context)
            .map_err(|error| ForeignError::NotSupported(error.to_string()))?;
        let device_max_reads = context
            .attributes()
            .map_err(ForeignError::Device)?
            .max_qp_init_rd_atom;
        let raw = library
            .create(context, domain, queue, max_requests)
            .map_err(|error| match error.kind() {
                // Devices and kernels without DC support return these errors.
                io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput => {
                    ForeignError::NotSupported(format!(
                        "{} does not support DC queue pairs: {error}",
                        context.name()
                    ))
                }
                _ => ForeignError::Device(error),
            })?;
        // SAFETY: a live queue pair, whose number never changes.
        let number = unsafe { (*raw.pair.as_ptr()).qp_num };
        let handle = RwLock::new(QueuePairState {
            raw,
            phase: Phase::Reset,
        });
        Ok(Self {
            handle,
            number,
            max_outstanding_reads: device_max_reads.clamp(1, READS_MAX) as u8,
        })
    }

    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Prepares the queue pair for a transfer.
    pub(super) fn activate(&self, port: &Port) -> io::Result<()> {
        let mut handle = self.handle.write();
        match handle.phase {
            Phase::Reset => self.transition_to_rts(&handle, port)?,
            Phase::Idle => {}
            Phase::InUse | Phase::Destroyed => return Err(io::ErrorKind::NotConnected.into()),
        }
        handle.phase = Phase::InUse;
        Ok(())
    }

    fn transition_to_rts(&self, handle: &QueuePairState, port: &Port) -> io::Result<()> {
        let modify = |attributes: &mut ibv_qp_attr, fields: mask| {
            // SAFETY: a live queue pair and a structure of the right type.
            check(unsafe { ibv_modify_qp(handle.raw.pair.as_ptr(), attributes, fields.0 as i32) })
        };
        // SAFETY: a plain structure of numbers; zero is a valid value of each.
        let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
        attributes.qp_state = state::IBV_QPS_INIT;
        attributes.port_num = port.number;
        modify(
            &mut attributes,
            mask::IBV_QP_STATE | mask::IBV_QP_PKEY_INDEX | mask::IBV_QP_PORT,
        )?;
        attributes.qp_state = state::IBV_QPS_RTR;
        attributes.path_mtu = port.mtu;
        attributes.ah_attr.port_num = port.number;
        attributes.ah_attr.sl = port.qos.1;
        let fields = mask::IBV_QP_STATE | mask::IBV_QP_PATH_MTU;
        // Older kernels reject a service level here, and use the one in each request's address.
        modify(&mut attributes, fields | mask::IBV_QP_AV)
            .or_else(|_| modify(&mut attributes, fields))?;
        attributes.qp_state = state::IBV_QPS_RTS;
        attributes.timeout = ack_timeout();
        attributes.retry_cnt = RETRIES;
        attributes.rnr_retry = RNR_RETRIES;
        attributes.max_rd_atomic = self.max_outstanding_reads;
        let fields = mask::IBV_QP_STATE
            | mask::IBV_QP_SQ_PSN
            | mask::IBV_QP_TIMEOUT
            | mask::IBV_QP_RETRY_CNT
            | mask::IBV_QP_RNR_RETRY
            | mask::IBV_QP_MAX_QP_RD_ATOMIC;
        modify(&mut attributes, fields)
    }

    /// Posts one READ or WRITE. The pending operation owns its memory until it completes.
    pub(super) fn post(&self, request: &WorkRequest, destination: &Destination) -> io::Result<()> {
        let handle = self.handle.read();
        if handle.phase != Phase::InUse {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let (local, address, key, is_read) = match request.work {
            WorkKind::Write {
                local,
                address,
                key,
                immediate: None,
            } => (local, address, key, false),
            WorkKind::Read {
                local,
                address,
                key,
            } => (local, address, key, true),
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        let qp_ex = handle.raw.qp_ex.as_ptr();
        // SAFETY: a live queue pair, which is ready to send; the memory is owned by the pending
        // operation until its completion, or until the queue pair is reset, and the address handle
        // by the transfer.
        check(unsafe {
            ibv_wr_start(qp_ex);
            (*qp_ex).wr_id = request.id;
            (*qp_ex).wr_flags = ibv_send_flags::IBV_SEND_SIGNALED.0;
            if is_read {
                ibv_wr_rdma_read(qp_ex, key, address);
            } else {
                ibv_wr_rdma_write(qp_ex, key, address);
            }
            ibv_wr_set_sge(qp_ex, local.key, local.address, local.bytes);
            Mlx5QueuePairEx::set_dc_address(
                handle.raw.mlx5_qp_ex,
                destination.address.as_ptr(),
                destination.dc_target.number,
                destination.dc_target.key,
            );
            ibv_wr_complete(qp_ex)
        })
    }

    /// Ends a transfer that has no outstanding requests.
    pub(super) fn set_idle(&self) {
        let mut handle = self.handle.write();
        if handle.phase == Phase::InUse {
            handle.phase = Phase::Idle;
        }
    }

    /// Ends a failed or cancelled transfer. If this returns true, no more data moves for it.
    pub(super) fn reset(&self) -> bool {
        {
            let handle = self.handle.read();
            if handle.phase == Phase::InUse {
                // SAFETY: a live queue pair. The error state makes a post in progress finish
                // sooner.
                unsafe { enter_error_state(handle.raw.pair) };
            }
        }
        // Hold the lock until the reset is done, so that a concurrent caller cannot return earlier.
        let mut handle = self.handle.write();
        if handle.phase != Phase::InUse {
            return true;
        }
        // SAFETY: a plain structure of numbers; zero is a valid value of each.
        let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
        attributes.qp_state = state::IBV_QPS_RESET;
        let fields = mask::IBV_QP_STATE.0 as i32;
        // SAFETY: a live queue pair and a structure of the right type.
        let result =
            check(unsafe { ibv_modify_qp(handle.raw.pair.as_ptr(), &raw mut attributes, fields) });
        if result.is_ok() {
            handle.phase = Phase::Reset;
            return true;
        }
        destroy(&mut handle)
    }

    /// Returns whether the queue pair can be leased again.
    pub(super) fn is_usable(&self) -> bool {
        self.handle.read().phase != Phase::Destroyed
    }
}

fn destroy(handle: &mut QueuePairState) -> bool {
    // SAFETY: a live queue pair; the phase ensures that it is destroyed only once.
    let result = check(unsafe { ibv_destroy_qp(handle.raw.pair.as_ptr()) });
    handle.phase = Phase::Destroyed;
    result
        .inspect_err(|error| tracing::error!(%error, "failed to destroy a queue pair"))
        .is_ok()
}

impl Drop for InitiatorQueuePair {
    fn drop(&mut self) {
        let handle = self.handle.get_mut();
        if handle.phase != Phase::Destroyed {
            destroy(handle);
        }
    }
}
