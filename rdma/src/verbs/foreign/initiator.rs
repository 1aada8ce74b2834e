//! A dynamically connected (DC) initiator: a queue pair without a fixed peer. Each work request
//! names a remote endpoint (a DC target), to which the device connects on demand.
//!
//! An initiator is created once and leased to one transfer at a time ([`super::initiator_pool`]). A
//! failure puts the initiator in the error state. It can be reused after `reset_or_destroy` has
//! reset it. The kernel defines the allowed state transitions (`modify_dci_qp_is_ok` in `mlx5_ib`).
//!
//! Invariant: while an initiator is not leased, `post` fails and the device moves no data for that
//! initiator.

use super::super::cm::{RNR_RETRY_COUNT, TRANSPORT_RETRY_COUNT, ack_timeout_exponent};
use super::super::context::Context;
use super::super::ffi::{CompletionQueue, ProtectionDomain};
use super::super::queue_pair::{WorkRequest, WorkRequestKind, enter_error_state};
use super::super::return_code::check_return_code;
use super::address::DcDestination;
use super::mlx5::{Mlx5Library, Mlx5QueuePairEx, QueuePairHandles};
use super::port::Port;
use crate::foreign::ForeignError;
use crate::verbs::sys::{
    ibv_destroy_qp, ibv_modify_qp, ibv_qp_attr, ibv_qp_attr_mask as mask, ibv_qp_state as state,
    ibv_send_flags, ibv_wr_complete, ibv_wr_rdma_read, ibv_wr_rdma_write, ibv_wr_set_sge,
    ibv_wr_start,
};
use parking_lot::RwLock;
use std::io;
use std::mem::zeroed;

/// Upper limit on outstanding READs. The device's own limit applies if it is lower.
const OUTSTANDING_READS_MAX: i32 = 16;

struct InitiatorState {
    handles: QueuePairHandles,
    phase: Phase,
    /// Set if the device failed to destroy the queue pair.
    is_leaked: bool,
}

// SAFETY: libibverbs is thread-safe.
unsafe impl Send for InitiatorState {}
// SAFETY: as above. The library locks the queue pair from `ibv_wr_start` to `ibv_wr_complete`.
unsafe impl Sync for InitiatorState {}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Newly created, or reset.
    Reset,
    /// Ready to send, and not leased.
    Idle,
    /// Leased to a transfer.
    Leased,
    Destroyed,
}

pub(super) struct InitiatorQueuePair {
    initiator_state: RwLock<InitiatorState>,
    qp_number: u32,
    max_outstanding_reads: u8,
}

impl InitiatorQueuePair {
    /// Creates an initiator for up to `max_requests` outstanding requests.
    pub(super) fn create(
        context: Context,
        protection_domain: &ProtectionDomain,
        completion_queue: &CompletionQueue,
        max_requests: u32,
    ) -> Result<Self, ForeignError> {
        let mlx5 = Mlx5Library::for_device(context)
            .map_err(|error| ForeignError::NotSupported(error.to_string()))?;
        let device_max_reads = context
            .query_attributes()
            .map_err(ForeignError::Device)?
            .max_qp_init_rd_atom;
        let handles = mlx5
            .create_dc_initiator(context, protection_domain, completion_queue, max_requests)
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
        let qp_number = unsafe { (*handles.pair.as_ptr()).qp_num };
        let initiator_state = RwLock::new(InitiatorState {
            handles,
            phase: Phase::Reset,
            is_leaked: false,
        });
        Ok(Self {
            initiator_state,
            qp_number,
            max_outstanding_reads: device_max_reads.clamp(1, OUTSTANDING_READS_MAX) as u8,
        })
    }

    pub(super) fn number(&self) -> u32 {
        self.qp_number
    }

    /// Marks the queue pair as leased to a transfer. If it is new or was reset, first moves it to
    /// the ready-to-send (RTS) state.
    pub(super) fn activate(&self, port: &Port) -> io::Result<()> {
        let mut initiator_state = self.initiator_state.write();
        match initiator_state.phase {
            Phase::Reset => self.transition_to_rts(&initiator_state, port)?,
            Phase::Idle => {}
            Phase::Leased | Phase::Destroyed => return Err(io::ErrorKind::NotConnected.into()),
        }
        initiator_state.phase = Phase::Leased;
        Ok(())
    }

    fn transition_to_rts(&self, initiator_state: &InitiatorState, port: &Port) -> io::Result<()> {
        let modify = |attributes: &mut ibv_qp_attr, attribute_mask: mask| {
            // SAFETY: a live queue pair and a structure of the right type.
            check_return_code(unsafe {
                ibv_modify_qp(
                    initiator_state.handles.pair.as_ptr(),
                    attributes,
                    attribute_mask.0 as i32,
                )
            })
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
        attributes.ah_attr.sl = port.traffic_class_and_sl.1;
        let attribute_mask = mask::IBV_QP_STATE | mask::IBV_QP_PATH_MTU;
        // Older kernels reject a service level in this transition, so retry without it. Those
        // kernels use the service level in each request's address handle.
        modify(&mut attributes, attribute_mask | mask::IBV_QP_AV)
            .or_else(|_| modify(&mut attributes, attribute_mask))?;
        attributes.qp_state = state::IBV_QPS_RTS;
        attributes.timeout = ack_timeout_exponent();
        attributes.retry_cnt = TRANSPORT_RETRY_COUNT;
        attributes.rnr_retry = RNR_RETRY_COUNT;
        attributes.max_rd_atomic = self.max_outstanding_reads;
        let attribute_mask = mask::IBV_QP_STATE
            | mask::IBV_QP_SQ_PSN
            | mask::IBV_QP_TIMEOUT
            | mask::IBV_QP_RETRY_CNT
            | mask::IBV_QP_RNR_RETRY
            | mask::IBV_QP_MAX_QP_RD_ATOMIC;
        modify(&mut attributes, attribute_mask)
    }

    /// Posts one READ or WRITE. The caller must keep the request's memory alive until it completes.
    pub(super) fn post(
        &self,
        request: &WorkRequest,
        destination: &DcDestination,
    ) -> io::Result<()> {
        let initiator_state = self.initiator_state.read();
        if initiator_state.phase != Phase::Leased {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let (local_buffer, remote_address, remote_key, is_read) = match request.kind {
            WorkRequestKind::Write {
                local,
                address,
                key,
                immediate: None,
            } => (local, address, key, false),
            WorkRequestKind::Read {
                local,
                address,
                key,
            } => (local, address, key, true),
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        let qp_ex = initiator_state.handles.qp_ex.as_ptr();
        // SAFETY: the queue pair is live and ready to send. The caller keeps the request's memory
        // alive until the request completes or the queue pair is reset. `destination` keeps the
        // address handle alive.
        check_return_code(unsafe {
            ibv_wr_start(qp_ex);
            (*qp_ex).wr_id = request.id;
            (*qp_ex).wr_flags = ibv_send_flags::IBV_SEND_SIGNALED.0;
            if is_read {
                ibv_wr_rdma_read(qp_ex, remote_key, remote_address);
            } else {
                ibv_wr_rdma_write(qp_ex, remote_key, remote_address);
            }
            ibv_wr_set_sge(
                qp_ex,
                local_buffer.key,
                local_buffer.address,
                local_buffer.bytes,
            );
            Mlx5QueuePairEx::set_dc_address(
                initiator_state.handles.mlx5_qp_ex,
                destination.address.as_ptr(),
                destination.dc_target.number,
                destination.dc_target.key,
            );
            ibv_wr_complete(qp_ex)
        })
    }

    /// Ends a transfer that has no outstanding requests. The queue pair stays ready to send, so the
    /// next transfer needs no state transition.
    pub(super) fn set_idle(&self) {
        let mut initiator_state = self.initiator_state.write();
        if initiator_state.phase == Phase::Leased {
            initiator_state.phase = Phase::Idle;
        }
    }

    /// Ends a failed or cancelled transfer by resetting the queue pair, or by destroying it if the
    /// reset fails. Returns true if the device is guaranteed to move no more data for the transfer.
    pub(super) fn reset_or_destroy(&self) -> bool {
        {
            let initiator_state = self.initiator_state.read();
            if initiator_state.phase == Phase::Leased {
                // Enter the error state first, so that a concurrent `post` finishes sooner.
                // SAFETY: a live queue pair.
                unsafe { enter_error_state(initiator_state.handles.pair) };
            }
        }
        // Hold the write lock until the end, so that a concurrent call to this method cannot return
        // before the queue pair is reset.
        let mut initiator_state = self.initiator_state.write();
        if initiator_state.phase != Phase::Leased {
            return !initiator_state.is_leaked;
        }
        // SAFETY: a plain structure of numbers; zero is a valid value of each.
        let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
        attributes.qp_state = state::IBV_QPS_RESET;
        let attribute_mask = mask::IBV_QP_STATE.0 as i32;
        // SAFETY: a live queue pair and a structure of the right type.
        let reset_result = check_return_code(unsafe {
            ibv_modify_qp(
                initiator_state.handles.pair.as_ptr(),
                &raw mut attributes,
                attribute_mask,
            )
        });
        if reset_result.is_ok() {
            initiator_state.phase = Phase::Reset;
            return true;
        }
        destroy_queue_pair(&mut initiator_state)
    }

    /// Returns whether the queue pair can be leased again.
    pub(super) fn is_usable(&self) -> bool {
        self.initiator_state.read().phase != Phase::Destroyed
    }
}

fn destroy_queue_pair(initiator_state: &mut InitiatorState) -> bool {
    // SAFETY: a live queue pair; the phase ensures that it is destroyed only once.
    let result =
        check_return_code(unsafe { ibv_destroy_qp(initiator_state.handles.pair.as_ptr()) });
    initiator_state.phase = Phase::Destroyed;
    initiator_state.is_leaked = result.is_err();
    result
        .inspect_err(
            |error| tracing::error!(%error, "failed to destroy an RDMA DC initiator queue pair"),
        )
        .is_ok()
}

impl Drop for InitiatorQueuePair {
    fn drop(&mut self) {
        let initiator_state = self.initiator_state.get_mut();
        if initiator_state.phase != Phase::Destroyed {
            destroy_queue_pair(initiator_state);
        }
    }
}
